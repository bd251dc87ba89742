//! The buckets of users. If the store of the cluster is a folder, each bucket is a folder in it and each object a file. If the
//! store is S3, the buckets are those of that server. A store at Google or Azure has the one bucket `cohort`.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::spec::buckets::{Selection, bucket_and_key, is_outside_s3, object_path};

use crate::channels::bucket::{Bucket, Object};
use crate::encryption::bucket_files::{self, Reader};
use crate::error::StoreError;
pub use crate::own_bucket::{OWN, default_uri, in_store};

/// The error for a key that is the folder of another key.
pub const CONFLICT: &str = "objects are files here, so the keys `a` and `a/b` cannot both exist";

pub(crate) fn conflict(uri: &str) -> StoreError {
    StoreError::Address(format!("{uri}: {CONFLICT}"))
}

/// So much of an object is read at once.
const PART_BYTES: u64 = 16 << 20;

/// Where the buckets are.
#[derive(Clone, Debug)]
pub enum Buckets {
    /// The folder with one folder for each bucket. All hosts share it.
    Folder(PathBuf),
    /// The servers that these settings name.
    Server(Box<StoreSection>),
}

impl Buckets {
    /// Those that belong to a store.
    pub fn of(store: &StoreSection) -> Self {
        match store.uri.strip_prefix("file://") {
            Some(folder) => {
                let all = Path::new(folder).join("buckets");
                bucket_files::note(&all, &store.encryption);
                Self::Folder(all)
            }
            None => Self::Server(Box::new(store.clone())),
        }
    }

    /// Those among which an address is. The buckets of Google and Azure are never folders.
    pub fn at(store: &StoreSection, uri: &str) -> Self {
        if is_outside_s3(uri) { Self::Server(Box::new(store.clone())) } else { Self::of(store) }
    }

    /// Whether objects can be written at an address.
    pub fn accepts(&self, uri: &str) -> bool {
        match self {
            Self::Folder(folder) => {
                let place = path_of(folder, uri);
                place.is_some_and(|place| !place.ancestors().any(Path::is_file))
            }
            Self::Server(_) => split(uri).is_some(),
        }
    }

    /// An object at Google or Azure must not seem to be missing from the folders.
    fn check_service(&self, uri: &str) -> Result<(), StoreError> {
        match self {
            Self::Folder(_) if is_outside_s3(uri) => Err(StoreError::Address(format!(
                "{uri}: the store is a folder, so only the cluster's own buckets can be used here: copy it to s3://{OWN}/"
            ))),
            _ => Ok(()),
        }
    }

    /// The object at an address, and those below it.
    pub async fn objects(&self, uri: &str) -> Result<Vec<Object>, StoreError> {
        self.check_service(uri)?;
        match (self, split(uri)) {
            (_, None) => Ok(Vec::new()),
            (Self::Server(section), Some((name, key))) => {
                let (object, below) = Bucket::open(section, name)?.at(key).await?;
                Ok(object.into_iter().chain(below).collect())
            }
            (Self::Folder(folder), _) => {
                let Some(path) = path_of(folder, uri) else { return Ok(Vec::new()) };
                let listing = tokio::task::spawn_blocking(move || files(&path, String::new()));
                listing.await.map_err(|error| StoreError::host(folder, &io::Error::other(error)))
            }
        }
    }

    /// An object, or a folder of objects, as a file or a folder of this host. `copy`: an empty folder, in case it must be
    /// copied.
    pub async fn read(&self, uri: &str, copy: &Path) -> Result<Option<PathBuf>, StoreError> {
        self.check_service(uri)?;
        let section = match self {
            Self::Folder(folder) => {
                let found = path_of(folder, uri).filter(|path| path.is_file() || has_files(path));
                let Some(path) = found.clone().filter(|path| bucket_files::is_encrypted(path))
                else {
                    return Ok(found);
                };
                let to = copy.join(path.file_name().unwrap_or_default());
                let copying = tokio::task::spawn_blocking(move || decrypt(&path, &to).map(|()| to));
                let copied = copying.await.map_err(io::Error::other).flatten();
                return copied.map(Some).map_err(|error| StoreError::host(Path::new(uri), &error));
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
}

/// Copies the content of a file, or of the files below a folder.
fn decrypt(from: &Path, to: &Path) -> io::Result<()> {
    files(from, String::new()).iter().try_for_each(|Object { key, .. }| {
        let [from, to] = [from, to]
            .map(|root| key.split('/').skip(1).fold(root.to_owned(), |all, part| all.join(part)));
        fs::create_dir_all(to.parent().unwrap_or(&to))?;
        Reader::open(&from)?.copy_to(&to)
    })
}

/// The files at or below a path, sorted. `key`: what the path is called.
fn files(path: &Path, key: String) -> Vec<Object> {
    let Ok(found) = path.metadata() else { return Vec::new() };
    // Links below the path can lead in a circle.
    if !found.is_dir() || (path.is_symlink() && !key.is_empty()) {
        // An upload replaces the file, perhaps within one tick of the clock.
        let etag = format!("{} {} {}", found.ino(), found.mtime(), found.mtime_nsec());
        return vec![Object { key, bytes: bucket_files::size(path, &found), etag }];
    }
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let below = |entry: fs::DirEntry| {
        files(&entry.path(), format!("{key}/{}", entry.file_name().display()))
    };
    let mut all: Vec<Object> = entries.flat_map(below).collect();
    all.sort();
    all
}

async fn fetch(bucket: &Bucket, object: &Object, to: &Path) -> Result<(), StoreError> {
    let failed = |error| StoreError::host(to, &error);
    fs::create_dir_all(to.parent().unwrap_or(to)).map_err(failed)?;
    let (mut file, mut begin) = (File::create(to).map_err(failed)?, 0);
    while begin < object.bytes {
        let end = object.bytes.min(begin + PART_BYTES);
        file.write_all(&bucket.read(object, begin..end).await?).map_err(failed)?;
        begin = end;
    }
    Ok(())
}

/// The bucket and the key in an address.
pub fn split(uri: &str) -> Option<(&str, &str)> {
    let uri = uri.trim_end_matches('/');
    bucket_and_key(uri).filter(|_| object_path(uri).is_some_and(is_path))
}

/// The path of an object in a folder of its bucket. An empty `folder` is the bucket itself.
fn path_in<'a>(folder: &str, key: &'a str) -> Option<&'a str> {
    let path = match folder {
        "" => Some(key),
        _ => key.strip_prefix(folder).and_then(|rest| rest.strip_prefix('/')),
    };
    path.filter(|path| is_path(path))
}

/// Whether a key can be the path of a file.
pub fn is_path(key: &str) -> bool {
    key.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

/// Whether there is a file anywhere below a folder.
pub fn has_files(folder: &Path) -> bool {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).any(|path| !path.is_dir() || has_files(&path))
}

/// The path of an object or of a folder of objects. `None` if the address is not for S3, or the bucket is not here.
pub fn path_of(buckets: &Path, uri: &str) -> Option<PathBuf> {
    let (bucket, key) =
        split(uri).filter(|(bucket, _)| !bucket.starts_with('.') && !is_outside_s3(uri))?;
    buckets.join(bucket).is_dir().then(|| buckets.join(bucket).join(key))
}

/// The folder with the cluster's buckets, if that of an address is among them.
pub fn folder_of(uri: &str, store: &StoreSection) -> Option<PathBuf> {
    let Buckets::Folder(all) = Buckets::of(store) else { return None };
    let name = uri.strip_prefix("s3://")?.split('/').next()?;
    // It must never be mistaken for a stranger's bucket in AWS. If it cannot be created, using it says why.
    if name == OWN {
        let _ = fs::create_dir_all(all.join(name));
        return Some(all);
    }
    path_of(&all, &format!("s3://{name}")).map(|_| all)
}

/// The file or folder that the address of a channel names. `None`: it is on a server.
///
/// # Errors
/// If its bucket is a folder, and no file there can have its key.
pub fn local_path(uri: &str, store: &StoreSection) -> Result<Option<PathBuf>, StoreError> {
    let Some(all) = folder_of(uri, store) else {
        return Ok(uri.strip_prefix("file://").map(PathBuf::from));
    };
    let (bucket, key) = split(uri).ok_or_else(|| {
        StoreError::Address(format!(
            "{uri}: this bucket is a folder of the cluster, so its keys cannot have `//`, `.` or `..`"
        ))
    })?;
    Ok(Some(all.join(bucket).join(key).components().collect()))
}

/// A selection that finds the cluster's bucket, even if that was created after the request.
pub(crate) fn located(selection: &Selection, uri: &str, store: &StoreSection) -> Selection {
    // This notes whether the folder is encrypted.
    Buckets::of(store);
    // A member of a project could name any folder there.
    let given =
        selection.buckets.clone().filter(|_| !crate::reach::is_limited() && !is_outside_s3(uri));
    let buckets = given.or_else(|| folder_of(uri, store));
    Selection { rule: selection.rule, buckets }
}

/// Adds the keys below a folder that begin with `prefix`. `start`: what all keys in this folder begin with.
pub fn find_keys(
    folder: &Path,
    start: &str,
    prefix: &str,
    keys: &mut Vec<String>,
) -> io::Result<()> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let key = format!("{start}{}", entry.file_name().to_string_lossy());
        if !entry.file_type()?.is_dir() {
            keys.extend(key.starts_with(prefix).then_some(key));
        } else if key.starts_with(prefix) || prefix.starts_with(&key) {
            find_keys(&entry.path(), &format!("{key}/"), prefix, keys)?;
        }
    }
    Ok(())
}

/// Creates the folder of an object. Deleted objects may have left empty folders in its place.
pub fn make_room(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    if path.is_dir() { remove_empty(path) } else { Ok(()) }
}

/// Removes a folder that contains only folders.
pub fn remove_empty(folder: &Path) -> io::Result<()> {
    fs::read_dir(folder)?.try_for_each(|entry| remove_empty(&entry?.path()))?;
    fs::remove_dir(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_buckets_that_the_cluster_lacks_are_on_a_server() {
        let folder = tempfile::tempdir().expect("a folder");
        let all = folder.path().join("buckets");
        fs::create_dir_all(all.join("mine")).expect("created");
        let uri = format!("file://{}", folder.path().display());
        let store = StoreSection { uri, ..StoreSection::default() };
        let path = |uri| local_path(uri, &store).expect("valid");
        assert_eq!(path("s3://mine/a b/"), Some(all.join("mine/a b")));
        assert_eq!(path("s3://cohort/new"), Some(all.join("cohort/new")));
        assert_eq!(path("file:///data"), Some("/data".into()));
        assert_eq!(path("s3://far/a//b"), None);
        assert_eq!(path("gs://mine/a"), None);
        assert!(Buckets::at(&store, "az://mine/a").accepts("az://mine/a"));
        assert!(local_path("s3://mine/../../x", &store).is_err());
    }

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
