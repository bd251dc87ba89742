//! Bucket browsing: lists one folder at a time, in pages.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{
    ATTRIBUTES_FOLDER, ObjectClient, ObjectLocation, convert_io_error, run_blocking, version_id,
};
use crate::buckets::{BucketBackend, has_files, split_uri};
use crate::channels::bucket::{BucketReader, FolderEntry, FolderListing};
use crate::encryption::bucket_files;
use crate::error::StoreError;
use crate::store::with_retries;

impl ObjectClient {
    /// Returns the names of the local buckets, or `None` for a remote store, where not every bucket
    /// belongs to the cluster.
    pub fn local_bucket_names(&self) -> Result<Option<Vec<String>>, StoreError> {
        let BucketBackend::Folder(buckets_root) = &self.backend else { return Ok(None) };
        let mut names = crate::local::subfolders(buckets_root)?;
        names.retain(|name| !name.starts_with('.'));
        Ok(Some(names))
    }

    /// Lists up to `max_entries` direct children of a folder. `page_token` comes from the previous
    /// page.
    pub async fn list(
        &self,
        uri: &str,
        page_token: Option<&str>,
        max_entries: usize,
    ) -> Result<FolderListing, StoreError> {
        match self.locate(uri)? {
            ObjectLocation::File(path, buckets_root) => {
                let start_after = page_token.unwrap_or_default().to_owned();
                let result =
                    run_blocking(move || list_local_folder(&path, &start_after, max_entries)).await;
                result.map_err(|error| convert_io_error(&buckets_root, "list", uri, &error))
            }
            ObjectLocation::Server(_, key) => {
                let bucket =
                    BucketReader::open(&self.config, split_uri(uri).unwrap_or_default().0)?;
                let prefix = if key.is_empty() { key } else { key + "/" };
                bucket.list_folder(&prefix, page_token, max_entries).await
            }
        }
    }

    /// Deletes an object. A missing object is not an error.
    pub async fn delete(&self, uri: &str) -> Result<(), StoreError> {
        let (path, buckets_root) = match self.locate(uri)? {
            ObjectLocation::File(path, buckets_root) => (path, buckets_root),
            ObjectLocation::Server(bucket, key) => {
                return with_retries(|| bucket.delete(&key)).await;
            }
        };

        let root = buckets_root.clone();
        // Keep the parent folder, because another request may be about to write there.
        let remove = move || {
            let attributes = buckets_root.join(ATTRIBUTES_FOLDER).join(version_id(
                &buckets_root,
                &path,
                &path.metadata()?,
            ));
            fs::remove_file(&path)?;
            fs::remove_file(attributes)
        };
        match run_blocking(remove).await {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(convert_io_error(&root, "delete", uri, &error))
            }
            _ => Ok(()),
        }
    }

    /// Returns an object's path if it is a local, unencrypted file.
    pub fn unencrypted_path(&self, uri: &str) -> Option<PathBuf> {
        match self.locate(uri).ok()? {
            ObjectLocation::File(path, _) if !bucket_files::is_encrypted(&path) => Some(path),
            _ => None,
        }
    }
}

fn list_local_folder(
    folder: &Path,
    start_after: &str,
    max_entries: usize,
) -> io::Result<FolderListing> {
    let entries = match crate::nfs::read_dir(folder) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(FolderListing::default());
        }
        entries => entries?,
    };

    let mut names = Vec::new();
    for entry in entries {
        names.extend(
            entry?.file_name().into_string().ok().filter(|name| name.as_str() > start_after),
        );
    }
    names.sort();

    let to_entry = |name: String| {
        let path = folder.join(&name);
        let metadata = path.metadata().ok()?;
        if metadata.is_dir() {
            // Hide empty folders, which deleted objects leave behind.
            return has_files(&path).then_some(FolderEntry {
                name,
                bytes: None,
                modified_ms: None,
            });
        }
        let modified_ms = u64::try_from(metadata.mtime().saturating_mul(1_000)).ok();
        Some(FolderEntry {
            name,
            bytes: Some(bucket_files::plaintext_size(&path, &metadata)),
            modified_ms,
        })
    };

    let mut remaining_entries = names.into_iter().filter_map(to_entry);
    let entries = Vec::from_iter(remaining_entries.by_ref().take(max_entries));
    let next_token = remaining_entries.next().and(entries.last()).map(|last| last.name.clone());
    Ok(FolderListing { entries, next_token })
}
