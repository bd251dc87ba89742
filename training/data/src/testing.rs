//! Files for the tests of readers.

use std::io::Write;
use std::path::PathBuf;

use crate::{Channel, ImageDataset, ImageGeometry, ImageOptions, open_images};

/// A folder that is removed at the end of the test.
pub(crate) struct Folder(tempfile::TempDir);

impl Folder {
    /// With these files.
    pub(crate) fn of(files: &[(&str, &[u8])]) -> Self {
        let folder = Self(tempfile::tempdir().expect("a folder"));
        files.iter().for_each(|(name, content)| drop(folder.write(name, content)));
        folder
    }

    /// The path of a name below the folder; empty: its own.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Writes a file and the folders that it lies in; gives its path.
    pub(crate) fn write(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("creates");
        std::fs::write(&path, content).expect("writes");
        path
    }

    /// Opens a file or folder as a channel of images.
    pub(crate) fn images(
        &self,
        name: &str,
        channel: &str,
        expect: Option<&ImageGeometry>,
    ) -> Result<ImageDataset, String> {
        let path = self.path(name);
        let images = open_images(&Channel::new(channel, &path), expect, ImageOptions::default());
        images.map_err(|error| error.to_string())
    }
}

/// Packs a file.
pub(crate) fn gzip(content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    gzip.write_all(content.as_ref()).expect("in memory");
    gzip.finish().expect("in memory")
}
