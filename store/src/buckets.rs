//! Locates and reads user buckets.
//!
//! If the cluster's store is a folder, each bucket is a subfolder and each object a file. If the
//! store is on S3, the buckets are that server's buckets. A store on Google Cloud or Azure has a
//! single bucket, `cohort`.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::spec::buckets::{ObjectSelection, bucket_and_key, is_outside_s3, object_path};

use crate::channels::bucket::{BucketObject, BucketReader};
pub use crate::default_bucket::{DEFAULT_BUCKET, default_uri, internal_key};
use crate::encryption::bucket_files::{self, BucketFileReader};
use crate::error::StoreError;

/// The error message for a key that is also the parent folder of another key.
pub const KEY_CONFLICT_MESSAGE: &str =
    "objects are files here, so the keys `a` and `a/b` cannot both exist";

pub(crate) fn key_conflict_error(uri: &str) -> StoreError {
    StoreError::InvalidAddress(format!("{uri}: {KEY_CONFLICT_MESSAGE}"))
}

/// Bytes read from an object per request.
const READ_CHUNK_BYTES: u64 = 16 << 20;

/// The storage behind user buckets.
#[derive(Clone, Debug)]
pub enum BucketBackend {
    /// A folder, shared by all hosts, with one subfolder per bucket.
    Folder(PathBuf),
    /// The object storage servers in this configuration.
    Server(Box<StoreSection>),
}

impl BucketBackend {
    /// Returns the backend for the store's own buckets.
    pub fn from_config(store: &StoreSection) -> Self {
        match store.uri.strip_prefix("file://") {
            Some(folder) => {
                let buckets_root = Path::new(folder).join("buckets");
                bucket_files::register_root(&buckets_root, &store.encryption);
                Self::Folder(buckets_root)
            }
            None => Self::Server(Box::new(store.clone())),
        }
    }

    /// Returns the backend that serves `uri`. Google Cloud and Azure buckets are always remote.
    pub fn for_uri(store: &StoreSection, uri: &str) -> Self {
        if is_outside_s3(uri) {
            Self::Server(Box::new(store.clone()))
        } else {
            Self::from_config(store)
        }
    }

    /// Returns whether objects can be written to `uri`.
    pub fn can_write_to(&self, uri: &str) -> bool {
        match self {
            Self::Folder(folder) => {
                let path = object_local_path(folder, uri);
                path.is_some_and(|path| !path.ancestors().any(Path::is_file))
            }
            Self::Server(_) => split_uri(uri).is_some(),
        }
    }

    /// Rejects Google Cloud and Azure URIs on the folder backend, where they would wrongly appear
    /// to be missing.
    fn check_uri_supported(&self, uri: &str) -> Result<(), StoreError> {
        match self {
            Self::Folder(_) if is_outside_s3(uri) => Err(StoreError::InvalidAddress(format!(
                "{uri}: the store is a folder, so only the cluster's own buckets can be used here: copy it to s3://{DEFAULT_BUCKET}/"
            ))),
            _ => Ok(()),
        }
    }

    /// Lists the object at `uri` and all objects under it.
    pub async fn list_objects(&self, uri: &str) -> Result<Vec<BucketObject>, StoreError> {
        self.check_uri_supported(uri)?;
        match (self, split_uri(uri)) {
            (_, None) => Ok(Vec::new()),
            (Self::Server(config), Some((name, key))) => {
                let (object, children) =
                    BucketReader::open(config, name)?.object_and_children(key).await?;
                Ok(object.into_iter().chain(children).collect())
            }
            (Self::Folder(folder), _) => {
                let Some(path) = object_local_path(folder, uri) else { return Ok(Vec::new()) };
                let listing = tokio::task::spawn_blocking(move || list_files(&path, String::new()));
                listing
                    .await
                    .map_err(|error| StoreError::from_local_io(folder, &io::Error::other(error)))
            }
        }
    }

    /// Returns a local path for an object or a folder of objects. `scratch_folder` must be empty,
    /// and is used if the data has to be copied.
    pub async fn materialize(
        &self,
        uri: &str,
        scratch_folder: &Path,
    ) -> Result<Option<PathBuf>, StoreError> {
        self.check_uri_supported(uri)?;

        let config = match self {
            Self::Folder(folder) => {
                let existing_path =
                    object_local_path(folder, uri).filter(|path| path.is_file() || has_files(path));
                let Some(path) =
                    existing_path.clone().filter(|path| bucket_files::is_encrypted(path))
                else {
                    return Ok(existing_path);
                };

                let destination = scratch_folder.join(path.file_name().unwrap_or_default());
                let decrypt_task = tokio::task::spawn_blocking(move || {
                    copy_decrypted(&path, &destination).map(|()| destination)
                });
                let result = decrypt_task.await.map_err(io::Error::other).flatten();
                return result
                    .map(Some)
                    .map_err(|error| StoreError::from_local_io(Path::new(uri), &error));
            }
            Self::Server(config) => config,
        };

        let Some((name, key)) = split_uri(uri) else { return Ok(None) };
        let bucket = BucketReader::open(config, name)?;
        let (object, children) = bucket.object_and_children(key).await?;
        if let Some(object) = object.filter(|object| object.bytes > 0 || children.is_empty()) {
            let path = scratch_folder.join("object");
            download_object(&bucket, &object, &path).await?;
            return Ok(Some(path));
        }

        let folder = scratch_folder.join("folder");
        let mut has_objects = false;
        for object in children {
            if let Some(path) = relative_key(key, &object.key) {
                download_object(&bucket, &object, &folder.join(path)).await?;
                has_objects = true;
            }
        }
        Ok(has_objects.then_some(folder))
    }
}

/// Copies the plaintext of a file, or of all files under a folder.
fn copy_decrypted(source: &Path, destination: &Path) -> io::Result<()> {
    list_files(source, String::new()).iter().try_for_each(|BucketObject { key, .. }| {
        let [source, destination] = [source, destination]
            .map(|root| key.split('/').skip(1).fold(root.to_owned(), |path, part| path.join(part)));
        fs::create_dir_all(destination.parent().unwrap_or(&destination))?;
        BucketFileReader::open(&source)?.copy_to(&destination)
    })
}

/// Lists the files at or under `path`, sorted. `key` is the key of `path` itself.
fn list_files(path: &Path, key: String) -> Vec<BucketObject> {
    let Ok(metadata) = path.metadata() else { return Vec::new() };
    // Nested symlinks are not followed, because they may form a cycle.
    if !metadata.is_dir() || (path.is_symlink() && !key.is_empty()) {
        // Include the inode, because an upload can replace the file within one clock tick.
        let etag = format!("{} {} {}", metadata.ino(), metadata.mtime(), metadata.mtime_nsec());
        return vec![BucketObject {
            key,
            bytes: bucket_files::plaintext_size(path, &metadata),
            etag,
        }];
    }

    let entries = crate::nfs::read_dir(path).into_iter().flatten().flatten();
    let list_entry = |entry: fs::DirEntry| {
        list_files(&entry.path(), format!("{key}/{}", entry.file_name().display()))
    };
    let mut objects: Vec<BucketObject> = entries.flat_map(list_entry).collect();
    objects.sort();
    objects
}

async fn download_object(
    bucket: &BucketReader,
    object: &BucketObject,
    destination: &Path,
) -> Result<(), StoreError> {
    let to_store_error = |error| StoreError::from_local_io(destination, &error);
    fs::create_dir_all(destination.parent().unwrap_or(destination)).map_err(to_store_error)?;
    let mut file = File::create(destination).map_err(to_store_error)?;
    let mut offset = 0;

    while offset < object.bytes {
        let end = object.bytes.min(offset + READ_CHUNK_BYTES);
        file.write_all(&bucket.read(object, offset..end).await?).map_err(to_store_error)?;
        offset = end;
    }
    Ok(())
}

/// Splits a URI into its bucket and key.
pub fn split_uri(uri: &str) -> Option<(&str, &str)> {
    let uri = uri.trim_end_matches('/');
    bucket_and_key(uri).filter(|_| object_path(uri).is_some_and(is_valid_path))
}

/// Returns `key` relative to `folder`. An empty `folder` means the bucket root.
fn relative_key<'a>(folder: &str, key: &'a str) -> Option<&'a str> {
    let path = match folder {
        "" => Some(key),
        _ => key.strip_prefix(folder).and_then(|rest| rest.strip_prefix('/')),
    };
    path.filter(|path| is_valid_path(path))
}

/// Returns whether a key is usable as a relative file path.
pub fn is_valid_path(key: &str) -> bool {
    key.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

/// Returns whether a folder contains a file at any depth.
pub fn has_files(folder: &Path) -> bool {
    let entries = crate::nfs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).any(|path| !path.is_dir() || has_files(&path))
}

/// Returns the local path of an object or a folder of objects, or `None` if `uri` is not an S3 URI
/// or its bucket is not local.
pub fn object_local_path(buckets_root: &Path, uri: &str) -> Option<PathBuf> {
    let (bucket, key) =
        split_uri(uri).filter(|(bucket, _)| !bucket.starts_with('.') && !is_outside_s3(uri))?;
    buckets_root.join(bucket).is_dir().then(|| buckets_root.join(bucket).join(key))
}

/// Returns the folder that holds the cluster's buckets, if the bucket in `uri` is one of them.
pub fn buckets_root_for(uri: &str, store: &StoreSection) -> Option<PathBuf> {
    let BucketBackend::Folder(buckets_root) = BucketBackend::from_config(store) else {
        return None;
    };
    let name = uri.strip_prefix("s3://")?.split('/').next()?;

    // Create the default bucket's folder, so that its name never resolves to someone else's bucket
    // on AWS. If creating the folder fails, the first access reports the error.
    if name == DEFAULT_BUCKET {
        let _ = fs::create_dir_all(buckets_root.join(name));
        return Some(buckets_root);
    }
    object_local_path(&buckets_root, &format!("s3://{name}")).map(|_| buckets_root)
}

/// Returns the local file or folder for a data channel's URI, or `None` if the data is on a server.
///
/// # Errors
/// Fails if the bucket is local and the key is not a valid file path.
pub fn local_path(uri: &str, store: &StoreSection) -> Result<Option<PathBuf>, StoreError> {
    let Some(buckets_root) = buckets_root_for(uri, store) else {
        return Ok(uri.strip_prefix("file://").map(PathBuf::from));
    };

    let (bucket, key) = split_uri(uri).ok_or_else(|| {
        StoreError::InvalidAddress(format!(
            "{uri}: this bucket is a folder of the cluster, so its keys cannot have `//`, `.` or `..`"
        ))
    })?;
    Ok(Some(buckets_root.join(bucket).join(key).components().collect()))
}

/// Sets `selection.buckets` to the folder that holds the local buckets. Looking it up now also
/// finds a bucket that was created after the request.
pub(crate) fn resolve_selection(
    selection: &ObjectSelection,
    uri: &str,
    store: &StoreSection,
) -> ObjectSelection {
    // Called for its side effect of registering whether the folder is encrypted.
    BucketBackend::from_config(store);

    // Ignore a folder supplied by a project member, who could point it anywhere.
    let requested_root = selection
        .buckets
        .clone()
        .filter(|_| !crate::access_scope::is_restricted() && !is_outside_s3(uri));
    let buckets_root = requested_root.or_else(|| buckets_root_for(uri, store));
    ObjectSelection { rule: selection.rule, buckets: buckets_root }
}

/// Appends the keys under `folder` that start with `prefix`. `folder_key` is the common prefix of
/// all keys in `folder`.
pub fn find_keys(
    folder: &Path,
    folder_key: &str,
    prefix: &str,
    keys: &mut Vec<String>,
) -> io::Result<()> {
    let entries = match crate::nfs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };

    for entry in entries {
        let entry = entry?;
        let key = format!("{folder_key}{}", entry.file_name().to_string_lossy());
        if !entry.file_type()?.is_dir() {
            keys.extend(key.starts_with(prefix).then_some(key));
        } else if key.starts_with(prefix) || prefix.starts_with(&key) {
            find_keys(&entry.path(), &format!("{key}/"), prefix, keys)?;
        }
    }
    Ok(())
}

/// Creates an object's parent folder, and removes empty folders that deleted objects left at its
/// path.
pub fn prepare_object_path(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    if path.is_dir() { remove_empty_tree(path) } else { Ok(()) }
}

/// Removes a folder that contains only folders.
pub fn remove_empty_tree(folder: &Path) -> io::Result<()> {
    fs::read_dir(folder)?.try_for_each(|entry| remove_empty_tree(&entry?.path()))?;
    fs::remove_dir(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_buckets_resolve_to_a_server() {
        let folder = tempfile::tempdir().expect("a folder");
        let buckets_root = folder.path().join("buckets");
        fs::create_dir_all(buckets_root.join("mine")).expect("created");
        let uri = format!("file://{}", folder.path().display());
        let store = StoreSection { uri, ..StoreSection::default() };

        let path = |uri| local_path(uri, &store).expect("valid");
        assert_eq!(path("s3://mine/a b/"), Some(buckets_root.join("mine/a b")));
        assert_eq!(path("s3://cohort/new"), Some(buckets_root.join("cohort/new")));
        assert_eq!(path("file:///data"), Some("/data".into()));
        assert_eq!(path("s3://far/a//b"), None);
        assert_eq!(path("gs://mine/a"), None);
        assert!(BucketBackend::for_uri(&store, "az://mine/a").can_write_to("az://mine/a"));
        assert!(local_path("s3://mine/../../x", &store).is_err());
    }

    #[test]
    fn bucket_root_is_treated_as_a_folder() {
        for (folder, key, path) in [
            ("", "last.pt", Some("last.pt")),
            ("", "run/last.pt", Some("run/last.pt")),
            ("run", "run/last.pt", Some("last.pt")),
            ("run", "runs/last.pt", None),
            ("run", "run/../last.pt", None),
        ] {
            assert_eq!(relative_key(folder, key), path, "`{key}` in `{folder}`");
        }
        assert_eq!(split_uri("s3://mine"), Some(("mine", "")));
    }
}
