//! S3. If the store of the cluster is a folder, each bucket is a folder in it, each object a file, and this API is the server.
//! If the store is S3, the buckets are those of that server. Clients use it directly, with the keys of the cluster.

mod checksums;
mod listing;
mod objects;
mod server;
mod uploads;

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use api::config::{S3Section, StoreSection};
use store::{Bucket, Entry, Object, Store, Tree, copy_file_to_store};

use crate::error::ApiError;
pub(crate) use objects::find_keys;
pub(crate) use server::{serve, service};

/// So much of an object is read at once.
const PART_BYTES: u64 = 16 << 20;

/// Where the buckets are.
#[derive(Clone, Debug)]
pub enum Buckets {
    /// The folder with one folder for each bucket. All coordinators share it.
    Folder(PathBuf),
    /// The server of the cluster's store.
    Server(S3Section),
}

impl Buckets {
    /// Whether objects can be written at an address.
    pub(crate) fn accepts(&self, uri: &str) -> bool {
        match self {
            Self::Folder(folder) => {
                let place = path_of(folder, uri);
                place.is_some_and(|place| !place.ancestors().any(Path::is_file))
            }
            Self::Server(_) => split(uri).is_some(),
        }
    }

    /// An object, or a folder of objects, as a file or a folder of this host. `copy`: an empty folder, in case it must be
    /// copied.
    pub(crate) async fn read(&self, uri: &str, copy: &Path) -> Result<Option<PathBuf>, ApiError> {
        let section = match self {
            Self::Folder(folder) => {
                return Ok(path_of(folder, uri).filter(|path| path.is_file() || has_files(path)));
            }
            Self::Server(section) => section,
        };
        let Some((name, key)) = split(uri) else { return Ok(None) };
        let bucket = Bucket::open(section, name)?;
        let (object, below) = bucket.at(key).await?;
        if let Some(object) = object.filter(|object| object.bytes > 0 || below.is_empty()) {
            let path = copy.join("object");
            fetch(&bucket, &object, &path).await?;
            return Ok(Some(path));
        }
        let (folder, mut is_found) = (copy.join("folder"), false);
        for object in below {
            if let Some(path) = path_in(key, &object.key) {
                fetch(&bucket, &object, &folder.join(path)).await?;
                is_found = true;
            }
        }
        Ok(is_found.then_some(folder))
    }

    /// Moves a file to an address.
    pub(crate) async fn write(&self, file: &Path, uri: &str) -> Result<(), ApiError> {
        let gone = || ApiError::validation(format!("{uri}: the bucket is gone"));
        match self {
            Self::Folder(folder) => {
                let to = path_of(folder, uri).ok_or_else(gone)?;
                if has_files(&to) || to.ancestors().skip(1).any(Path::is_file) {
                    return Err(ApiError::validation(format!("{uri}: {}", objects::CONFLICT)));
                }
                objects::make_room(&to)?;
                // Readers never see a part of it.
                Ok(fs::rename(file, to)?)
            }
            Self::Server(section) => {
                let (name, key) = split(uri).ok_or_else(gone)?;
                let section = StoreSection { s3: section.clone(), ..StoreSection::default() };
                let bucket = Store::open(&section, &format!("s3://{name}"))?;
                Ok(copy_file_to_store(&bucket, key, file, &|_| ()).await?)
            }
        }
    }

    /// Copies files of the store to a folder of a bucket. Other objects there stay.
    pub(crate) async fn copy(
        &self,
        store: &Store,
        mut tree: Tree,
        uri: &str,
        staging: &Path,
    ) -> Result<(), ApiError> {
        // They could lead to any file of this host, and the S3 server would follow them.
        tree.entries.retain(|_, entry| !matches!(entry, Entry::Link { .. }));
        if let Self::Folder(folder) = self {
            let to = path_of(folder, uri);
            let to =
                to.ok_or_else(|| ApiError::validation(format!("{uri}: the bucket is gone")))?;
            return Ok(tree.restore(store, &to, true).await?);
        }
        let staging = tempfile::tempdir_in(staging)?;
        let files = staging.path().join("files");
        tree.restore(store, &files, false).await?;
        for (path, _) in tree.files() {
            let to = format!("{}/{path}", uri.trim_end_matches('/'));
            self.write(&files.join(path), &to).await?;
        }
        Ok(())
    }
}

async fn fetch(bucket: &Bucket, object: &Object, to: &Path) -> Result<(), ApiError> {
    fs::create_dir_all(to.parent().unwrap_or(to))?;
    let (mut file, mut begin) = (File::create(to)?, 0);
    while begin < object.bytes {
        let end = object.bytes.min(begin + PART_BYTES);
        file.write_all(&bucket.read(object, begin..end).await?)?;
        begin = end;
    }
    Ok(())
}

/// The bucket and the key in an address.
fn split(uri: &str) -> Option<(&str, &str)> {
    let path = uri.strip_prefix("s3://")?.trim_end_matches('/');
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    is_path(path).then_some((bucket, key))
}

/// The path of an object in a folder of its bucket. An empty `folder` is the bucket itself.
fn path_in<'a>(folder: &str, key: &'a str) -> Option<&'a str> {
    let path = match folder {
        "" => Some(key),
        _ => key.strip_prefix(folder).and_then(|rest| rest.strip_prefix('/')),
    };
    path.filter(|path| is_path(path))
}

pub(crate) fn is_path(key: &str) -> bool {
    key.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

pub(crate) fn has_files(folder: &Path) -> bool {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).any(|path| !path.is_dir() || has_files(&path))
}

/// The path of an object or of a folder of objects. `None` if the address is not for S3, or the bucket is not here.
pub(crate) fn path_of(buckets: &Path, uri: &str) -> Option<PathBuf> {
    let (bucket, key) = split(uri).filter(|(bucket, _)| !bucket.starts_with('.'))?;
    buckets.join(bucket).is_dir().then(|| buckets.join(bucket).join(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_a_folder_too() {
        for (folder, key, path) in [
            ("", "last.pt", Some("last.pt")),
            ("", "run/last.pt", Some("run/last.pt")),
            ("run", "run/last.pt", Some("last.pt")),
            ("run", "runs/last.pt", None),
            ("run", "run/../last.pt", None),
        ] {
            assert_eq!(path_in(folder, key), path, "`{key}` in `{folder}`");
        }
        assert_eq!(split("s3://mine"), Some(("mine", "")));
    }
}
