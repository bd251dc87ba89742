//! Archives: the source of a job, its model and its other output.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use store::{Entry, Store, Tree};

use crate::error::ApiError;

/// Largest unpacked archive.
const ARCHIVE_BYTES_MAX: u64 = 256 << 30;

/// Unpacks a `.tar.gz`.
pub(crate) async fn unpack(archive: PathBuf, folder: PathBuf) -> io::Result<()> {
    let unpacking = tokio::task::spawn_blocking(move || {
        let unpacked = GzDecoder::new(File::open(archive)?).take(ARCHIVE_BYTES_MAX);
        tar::Archive::new(unpacked).unpack(folder)
    });
    unpacking.await.map_err(io::Error::other)?
}

/// Copies a folder, except its links.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for (path, entry) in Tree::of_folder(from).map_err(io::Error::other)?.entries {
        match entry {
            Entry::Folder => fs::create_dir_all(to.join(path))?,
            Entry::File(_) => drop(fs::copy(from.join(&path), to.join(path))?),
            Entry::Link { .. } => {}
        }
    }
    Ok(())
}

/// Writes a folder of the store as a `.tar.gz` to `folder`. Returns its path.
pub(crate) async fn pack(store: &Store, tree: &Tree, folder: &Path) -> Result<PathBuf, ApiError> {
    let files = folder.join("files");
    tree.restore(store, &files, false).await?;
    let archive = folder.join("archive");
    let packing = tokio::task::spawn_blocking(move || {
        let mut builder =
            tar::Builder::new(GzEncoder::new(File::create(&archive)?, Compression::fast()));
        builder.follow_symlinks(false);
        if files.is_dir() {
            builder.append_dir_all("", &files)?;
        }
        builder.into_inner()?.finish()?;
        Ok(archive)
    });
    Ok(packing.await.map_err(io::Error::other).and_then(|packed| packed)?)
}
