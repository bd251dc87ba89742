//! Removes output files that an earlier run wrote but this run did not, such as a data flow's
//! `validation.csv`.
//!
//! A program opts in by writing an [`OutputClaim`] to `.published.json` in its output. At the
//! destination, `.published.json` is instead an index of what each run has published. A file is
//! deleted only if this index shows that an earlier run wrote exactly its current content.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::ErrorKind;

use serde::Deserialize;
use tempfile::TempDir;

use super::{PublishTarget, Publisher, READ_CHUNK_BYTES, join_key};
use crate::confined;
use crate::encryption::bucket_files::BucketFileReader;
use crate::error::StoreError;
use crate::store::with_retries;
use crate::trees::tree::FileTree;

/// Written by `python/cohort/flows`.
const PUBLISHED_INDEX_FILE: &str = ".published.json";

/// A run's set of output files, which replaces the set of any run that has the same name or shares
/// a file.
#[derive(Deserialize)]
struct OutputClaim {
    name: String,
    files: BTreeSet<String>,
    /// Files at the destination that the run read, which must not be deleted. An empty name stands
    /// for the whole destination.
    #[serde(rename = "kept")]
    input_files: BTreeSet<String>,
}

/// Maps each run name to its files and their hashes.
type PublishedIndex = BTreeMap<String, BTreeMap<String, String>>;

impl Publisher {
    /// Publishes the staged files. If they include a claim, deletes the files that it supersedes.
    pub(super) async fn publish_staged(
        &self,
        tree: &FileTree,
        staging_folder: &TempDir,
        uri: &str,
    ) -> Result<(), StoreError> {
        let index_path = staging_folder.path().join("files").join(PUBLISHED_INDEX_FILE);
        let claim = fs::read(&index_path)
            .ok()
            .and_then(|it| serde_json::from_slice::<OutputClaim>(&it).ok());
        let Some(claim) = claim else { return self.move_objects(tree, staging_folder, uri).await };

        // The new files go first, so that a failed upload deletes nothing. The index goes last, so
        // that a retry still finds the stale files in the previous index.
        let (index_entries, output_entries) =
            tree.entries.clone().into_iter().partition(|(name, _)| name == PUBLISHED_INDEX_FILE);
        self.move_objects(&FileTree { entries: output_entries }, staging_folder, uri).await?;

        let target = self.open_target(uri)?;
        let index_json = target.read_file(PUBLISHED_INDEX_FILE).await?.unwrap_or_default();
        let previous_index: PublishedIndex =
            serde_json::from_slice(&index_json).unwrap_or_default();
        let (replaced_runs, mut index): (PublishedIndex, PublishedIndex) =
            previous_index.into_iter().partition(|(name, files)| {
                *name == claim.name || files.keys().any(|it| claim.files.contains(it))
            });

        // These are `(path, is_file)` pairs.
        let mut stale_files = Vec::new();
        for (name, hash) in replaced_runs.into_values().flatten() {
            let is_used = claim.files.contains(&name)
                || tree.entries.contains_key(&name)
                || claim.input_files.contains(&name)
                || claim.input_files.contains("");
            if !is_used && !name.contains('/') && target.hash_file(&name).await? == Some(hash) {
                stale_files.push((name, true));
            }
        }
        self.delete_paths(&target, stale_files).await?;

        let claimed_files = tree.files().filter(|(name, _)| claim.files.contains(*name));
        let file_hashes =
            claimed_files.map(|(name, file)| (name.clone(), file.hash().to_owned())).collect();
        index.insert(claim.name, file_hashes);
        let result = fs::write(&index_path, serde_json::json!(index).to_string());
        result.map_err(|error| StoreError::from_local_io(&index_path, &error))?;
        self.move_objects(&FileTree { entries: index_entries }, staging_folder, uri).await
    }
}

impl PublishTarget {
    async fn read_file(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        match self {
            Self::Folder(root, sandbox) => {
                let path = root.join(name);
                confined::check_path(&path)?;
                match sandbox.run_blocking(|| File::open(&path)) {
                    Err(error)
                        if matches!(
                            error.kind(),
                            ErrorKind::NotFound | ErrorKind::NotADirectory
                        ) =>
                    {
                        Ok(None)
                    }
                    file => file
                        .and_then(|file| BucketFileReader::from_file(file, &path))
                        .and_then(|reader| reader.read(0..reader.bytes))
                        .map(|bytes| Some(bytes.to_vec()))
                        .map_err(|error| StoreError::from_local_io(&path, &error)),
                }
            }
            Self::Server(bucket, key) => {
                let key = join_key(key, name);
                match with_retries(|| bucket.get_bounded(&key, READ_CHUNK_BYTES)).await {
                    Err(error) if error.is_not_found() => Ok(None),
                    result => result.map(|bytes| Some(bytes.to_vec())),
                }
            }
        }
    }

    /// Hashes a file the same way as a [`FileTree`] does. Returns `None` if the file does not exist.
    async fn hash_file(&self, name: &str) -> Result<Option<String>, StoreError> {
        let mut hasher = blake3::Hasher::new();
        match self {
            Self::Folder(root, sandbox) => {
                let path = root.join(name);
                if confined::check_path(&path).is_err() || !path.is_file() {
                    return Ok(None);
                }
                let file = sandbox.run_blocking(|| File::open(&path));
                let result = file.and_then(|file| {
                    BucketFileReader::from_file(file, &path)?.for_each_chunk(|chunk| {
                        hasher.update(&chunk);
                        Ok(())
                    })
                });
                result.map_err(|error| StoreError::from_local_io(&path, &error))?;
            }
            Self::Server(bucket, key) => {
                let key = join_key(key, name);
                let bytes = match with_retries(|| bucket.size(&key)).await {
                    Err(error) if error.is_not_found() => return Ok(None),
                    size => size?,
                };
                for offset in (0..bytes).step_by(READ_CHUNK_BYTES as usize) {
                    let end = bytes.min(offset + READ_CHUNK_BYTES);
                    let chunk = with_retries(|| bucket.get_range(&key, offset..end, bytes)).await?;
                    hasher.update(&chunk);
                }
            }
        }
        Ok(Some(hasher.finalize().to_hex().to_string()))
    }
}
