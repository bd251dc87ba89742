//! Backs up the parts of a file system store's buckets that copying the objects would lose: empty
//! folders and modification times.
//!
//! The times matter because an object's attributes are tied to its modification time, and because
//! triggers treat an object with a different time as new.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Component, Path};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::folder::ObjectChecksum;
use crate::error::{ErrorContext, Result};
use crate::output;

/// A file that is being written changes or is renamed within this time.
const WRITE_PAUSE: Duration = Duration::from_secs(3);

/// The empty folders and modification times in the buckets, identified by store key.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct BucketMetadata {
    #[serde(rename = "empty")]
    empty_folders: Vec<String>,
    #[serde(rename = "modified")]
    modification_times: BTreeMap<String, SystemTime>,
}

impl BucketMetadata {
    /// Collects the metadata of `copied_objects` from the store in `root`. Adds the files that
    /// cannot be copied to `missing`.
    pub(super) async fn collect(
        root: &Path,
        copied_objects: &BTreeMap<String, ObjectChecksum>,
        missing: &mut Vec<String>,
    ) -> Result<Self> {
        let mut metadata = Self::default();
        let mut skipped_files = Vec::new();
        let mut pending_keys = vec!["buckets".to_owned()];
        while let Some(key) = pending_keys.pop() {
            let path = root.join(&key);
            let mut visit = || -> io::Result<()> {
                let file_metadata = path.symlink_metadata()?;
                if file_metadata.is_dir() {
                    let previous_len = pending_keys.len();
                    for entry in path.read_dir()? {
                        pending_keys
                            .push(format!("{key}/{}", entry?.file_name().to_string_lossy()));
                    }
                    metadata
                        .empty_folders
                        .extend((pending_keys.len() == previous_len).then(|| key.clone()));
                } else if copied_objects.contains_key(&key) {
                    metadata.modification_times.insert(key.clone(), path.metadata()?.modified()?);
                } else if key
                    .rsplit_once('#')
                    .is_some_and(|(_, suffix)| suffix.parse::<u64>().is_ok())
                {
                    // A name that ends in `#NUMBER` marks an unfinished write, and such files are
                    // not copied.
                    skipped_files.push((key.clone(), file_metadata.modified()?));
                }
                Ok(())
            };

            match visit() {
                // The path was deleted during the walk.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result.or_usage(format!("cannot read `{}`", path.display()))?,
            }
        }

        if !skipped_files.is_empty() {
            tokio::time::sleep(WRITE_PAUSE).await;
        }
        for (key, modified) in skipped_files {
            let current = root.join(&key).symlink_metadata().and_then(|it| it.modified());
            if current.is_ok_and(|it| it == modified) {
                missing.push(format!(
                    "`{}` (named like a partially written file: rename or delete it)",
                    output::sanitize(&key)
                ));
            }
        }
        Ok(metadata)
    }

    /// Applies the metadata to the store in `root`. Skips the objects in `existing_keys`, which the
    /// store had before the restore.
    pub(super) fn restore(&self, root: &Path, existing_keys: &BTreeSet<String>) -> Result<()> {
        let is_inside_root =
            |key: &str| Path::new(key).components().all(|it| matches!(it, Component::Normal(_)));

        for key in self.empty_folders.iter().filter(|key| is_inside_root(key)) {
            fs::create_dir_all(root.join(key)).or_usage(format!("cannot create `{key}`"))?;
        }

        for (key, time) in self
            .modification_times
            .iter()
            .filter(|(key, _)| is_inside_root(key) && !existing_keys.contains(*key))
        {
            let result = File::open(root.join(key)).and_then(|file| file.set_modified(*time));
            result.or_usage(format!("cannot set the modification time of `{key}`"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_that_cannot_be_copied_makes_the_backup_incomplete() {
        let root = tempfile::tempdir().expect("a folder");
        fs::create_dir_all(root.path().join("buckets/data")).expect("created");
        fs::write(root.path().join("buckets/data/run#1"), "rows").expect("written");

        let mut missing = Vec::new();
        assert!(BucketMetadata::collect(root.path(), &BTreeMap::new(), &mut missing).await.is_ok());
        assert!(missing.concat().contains("buckets/data/run#1"), "{missing:?}");
    }
}
