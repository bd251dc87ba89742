//! Buckets as people browse them: one folder at a time, in pages.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{ATTRIBUTES, Found, Objects, blocking, failed, version};
use crate::buckets::{Buckets, has_files, split};
use crate::channels::bucket::{Bucket, Listed, Listing};
use crate::encryption::bucket_files;
use crate::error::StoreError;
use crate::store::with_retries;

impl Objects {
    /// The names of the buckets, if they are folders. Those of a server are not all the cluster's.
    pub fn buckets(&self) -> Result<Option<Vec<String>>, StoreError> {
        let Buckets::Folder(all) = &self.buckets else { return Ok(None) };
        let mut names = crate::local::subfolders(all)?;
        names.retain(|name| !name.starts_with('.'));
        Ok(Some(names))
    }

    /// At most `most` of the objects and folders directly in a folder. `page`: the `next` of the page before.
    pub async fn list(
        &self,
        uri: &str,
        page: Option<&str>,
        most: usize,
    ) -> Result<Listing, StoreError> {
        match self.find(uri)? {
            Found::File(path, all) => {
                let after = page.unwrap_or_default().to_owned();
                let listed = blocking(move || list(&path, &after, most)).await;
                listed.map_err(|error| failed(&all, "list", uri, &error))
            }
            Found::Server(_, key) => {
                let bucket = Bucket::open(&self.section, split(uri).unwrap_or_default().0)?;
                let prefix = if key.is_empty() { key } else { key + "/" };
                bucket.folder(&prefix, page, most).await
            }
        }
    }

    /// Deletes an object. It is no error if there is none.
    pub async fn delete(&self, uri: &str) -> Result<(), StoreError> {
        let (path, all) = match self.find(uri)? {
            Found::File(path, all) => (path, all),
            Found::Server(bucket, key) => return with_retries(|| bucket.delete(&key)).await,
        };
        let root = all.clone();
        // Its folder stays, because another request may be about to write there.
        let remove = move || {
            let attributes = all.join(ATTRIBUTES).join(version(&all, &path, &path.metadata()?));
            fs::remove_file(&path)?;
            fs::remove_file(attributes)
        };
        match blocking(remove).await {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(failed(&root, "delete", uri, &error))
            }
            _ => Ok(()),
        }
    }

    /// The file of an object, if it is one and is not encrypted.
    pub fn plain_file(&self, uri: &str) -> Option<PathBuf> {
        match self.find(uri).ok()? {
            Found::File(path, _) if !bucket_files::is_encrypted(&path) => Some(path),
            _ => None,
        }
    }
}

fn list(folder: &Path, after: &str, most: usize) -> io::Result<Listing> {
    let entries = match fs::read_dir(folder) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(Listing::default());
        }
        entries => entries?,
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry?.file_name().into_string().ok().filter(|name| name.as_str() > after));
    }
    names.sort();
    let described = |name: String| {
        let path = folder.join(&name);
        let found = path.metadata().ok()?;
        if found.is_dir() {
            // Deleted objects leave empty folders.
            return has_files(&path).then_some(Listed { name, bytes: None, modified_ms: None });
        }
        let modified_ms = u64::try_from(found.mtime().saturating_mul(1_000)).ok();
        Some(Listed { name, bytes: Some(bucket_files::size(&path, &found)), modified_ms })
    };
    let mut found = names.into_iter().filter_map(described);
    let entries = Vec::from_iter(found.by_ref().take(most));
    let next = found.next().and(entries.last()).map(|last| last.name.clone());
    Ok(Listing { entries, next })
}
