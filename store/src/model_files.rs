//! Finds and downloads the files of a built-in algorithm's model.
//!
//! Such a model has a descriptor, and either one weight file or an index with shards.

#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use api::weight_index::{INDEX_FILE, MAX_INDEX_BYTES, WeightIndex, is_shard_name};
use futures::TryStreamExt;
use nix::sys::statvfs::statvfs;
use sha2::{Digest, Sha256};

use crate::keys::{MODEL_DESCRIPTOR, MODEL_WEIGHTS};
use crate::{ObjectReader, Store, StoreError, with_retries};

/// Identifies [`StoreError::DiskTooSmall`] in the JSON error of a `cluster` process.
pub const DISK_TOO_SMALL_CODE: &str = "disk_too_small";

/// The weights of a model in the store.
#[derive(Debug)]
pub struct StoredWeights {
    /// The index, if the model is sharded.
    pub index: Option<WeightIndex>,
    /// The single weight file or the shards, each with its file name.
    pub files: Vec<(String, ObjectReader)>,
}

impl StoredWeights {
    /// Opens the weights in the store folder `key`, without reading them.
    ///
    /// # Errors
    /// Fails on a store error, or if a shard is missing or has another size than the index says.
    pub async fn open(store: &Store, key: &str) -> Result<Self, StoreError> {
        let missing_error = match store.open_object(&format!("{key}/{MODEL_WEIGHTS}")).await {
            Ok(file) => return Ok(Self { index: None, files: vec![(MODEL_WEIGHTS.into(), file)] }),
            Err(error) if error.is_not_found() => error,
            Err(error) => return Err(error),
        };

        let index_key = format!("{key}/{INDEX_FILE}");
        let json = with_retries(|| store.get_bounded(&index_key, MAX_INDEX_BYTES as u64)).await;
        let json =
            json.map_err(|error| if error.is_not_found() { missing_error } else { error })?;
        let index = WeightIndex::parse(&json)
            .map_err(|error| StoreError::corrupt(key, error.to_string()))?;

        let mut files = Vec::new();
        for (name, shard) in &index.metadata.shards {
            let problem = match store.open_object(&format!("{key}/{name}")).await {
                Ok(file) if file.bytes == shard.bytes => {
                    files.push((name.clone(), file));
                    continue;
                }
                Ok(file) => format!("has {} bytes, but the index says {}", file.bytes, shard.bytes),
                Err(error) if error.is_not_found() => "is missing".to_owned(),
                Err(error) => return Err(error),
            };
            return Err(StoreError::corrupt(key, format!("shard {name} {problem}: restore it")));
        }
        Ok(Self { index: Some(index), files })
    }

    /// Returns the total size of the weight files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|(_, file)| file.bytes).sum()
    }
}

/// Downloads the model in the store folder `key` into an existing folder, and verifies its weights.
/// `on_progress` receives the size of each chunk.
///
/// # Errors
/// Fails if the model is incomplete or damaged, or if the disk is too small for it.
pub async fn download_model(
    store: &Store,
    key: &str,
    expected_sha256: Option<&str>,
    folder: &Path,
    on_progress: &(dyn Fn(u64) + Sync),
) -> Result<(), StoreError> {
    let descriptor = store.open_object(&format!("{key}/{MODEL_DESCRIPTOR}")).await?;
    let weights = StoredWeights::open(store, key).await?;
    check_free_space(folder, weights.bytes() + descriptor.bytes, "the model")?;

    if let Some(index) = &weights.index {
        check_sha256(&format!("{key}/{INDEX_FILE}"), &index_sha256(index), expected_sha256)?;
        let path = folder.join(INDEX_FILE);
        fs::write(&path, index.to_json())
            .map_err(|error| StoreError::from_local_io(&path, &error))?;
    }

    for (name, file) in &weights.files {
        let actual = download_file(file, &folder.join(name), on_progress).await?;
        let expected = match &weights.index {
            Some(index) => Some(index.metadata.shards[name].sha256.as_str()),
            None => expected_sha256,
        };
        check_sha256(&format!("{key}/{name}"), &actual, expected)?;
    }

    // The descriptor comes last, so that an interrupted download does not look like a model.
    download_file(&descriptor, &folder.join(MODEL_DESCRIPTOR), &|_| ()).await?;
    Ok(())
}

/// Copies an object to `path`, and returns its SHA-256.
async fn download_file(
    object: &ObjectReader,
    path: &Path,
    on_progress: &(dyn Fn(u64) + Sync),
) -> Result<String, StoreError> {
    let io_error = |error| StoreError::from_local_io(path, &error);
    let mut file = File::create(path).map_err(io_error)?;
    let mut hasher = Sha256::new();

    let mut chunks = object.read_concurrently();
    while let Some(chunk) = chunks.try_next().await? {
        file.write_all(&chunk).map_err(io_error)?;
        hasher.update(&chunk);
        on_progress(chunk.len() as u64);
    }
    Ok(api::hex(hasher.finalize()))
}

pub(crate) fn check_sha256(
    name: &str,
    actual: &str,
    expected: Option<&str>,
) -> Result<(), StoreError> {
    match expected {
        Some(expected) if expected != actual => {
            Err(StoreError::corrupt(name, format!("its SHA-256 is {actual}, expected {expected}")))
        }
        _ => Ok(()),
    }
}

/// Returns the digest of a sharded model.
pub fn index_sha256(index: &WeightIndex) -> String {
    api::hex(Sha256::digest(index.to_json()))
}

/// Returns whether a file of this name belongs to a built-in algorithm's model.
pub fn is_model_file(name: &str) -> bool {
    [MODEL_DESCRIPTOR, MODEL_WEIGHTS, INDEX_FILE].contains(&name) || is_shard_name(name)
}

/// Returns the name of the file that a model's SHA-256 refers to.
pub fn weights_name(is_sharded: bool) -> &'static str {
    if is_sharded { INDEX_FILE } else { MODEL_WEIGHTS }
}

/// Returns the path of a local model's single weight file, or of its index if it is sharded.
pub fn weights_path(folder: &Path) -> PathBuf {
    let is_sharded = !folder.join(MODEL_WEIGHTS).exists() && folder.join(INDEX_FILE).exists();
    folder.join(weights_name(is_sharded))
}

/// Returns whether a folder has a single weight file or an index.
pub fn has_weights(folder: &Path) -> bool {
    weights_path(folder).exists()
}

/// Reads the index of a local model. Returns `None` if the model is not sharded.
///
/// # Errors
/// If the index cannot be read or is damaged.
pub fn read_index(folder: &Path) -> Result<Option<WeightIndex>, StoreError> {
    let path = weights_path(folder);
    if !path.ends_with(INDEX_FILE) {
        return Ok(None);
    }

    let mut json = Vec::new();
    crate::broker::open(&path)
        .and_then(|file| file.take(MAX_INDEX_BYTES as u64 + 1).read_to_end(&mut json))
        .map_err(|error| StoreError::from_local_io(&path, &error))?;
    WeightIndex::parse(&json)
        .map(Some)
        .map_err(|error| StoreError::corrupt(&folder.to_string_lossy(), error.to_string()))
}

/// Returns the first of a local model's files that is missing or is not a regular file. A symlink
/// in a user's archive could point to any file on this host.
///
/// # Errors
/// If the index cannot be read or is damaged.
pub fn find_missing_file(folder: &Path) -> Result<Option<PathBuf>, StoreError> {
    let is_missing = |path: &PathBuf| !path.symlink_metadata().is_ok_and(|entry| entry.is_file());
    let main_files = [weights_path(folder), folder.join(MODEL_DESCRIPTOR)];
    if let Some(path) = main_files.into_iter().find(is_missing) {
        return Ok(Some(path));
    }

    let shards = read_index(folder)?.unwrap_or_default().metadata.shards;
    Ok(shards.keys().map(|name| folder.join(name)).find(is_missing))
}

/// Checks that the disk of `folder` has room for `purpose`, such as "the export". The folder need
/// not exist yet.
///
/// # Errors
/// If fewer than `bytes` are free. A file system that does not report its size passes.
pub fn check_free_space(folder: &Path, bytes: u64, purpose: &str) -> Result<(), StoreError> {
    let anchored_folder = Path::new(".").join(folder);
    let disk = anchored_folder.ancestors().find_map(|path| statvfs(path).ok());
    let Some(disk) = disk.filter(|disk| disk.blocks() > 0) else { return Ok(()) };

    let free_bytes = disk.blocks_available().saturating_mul(disk.fragment_size());
    if bytes <= free_bytes {
        return Ok(());
    }

    Err(StoreError::DiskTooSmall {
        path: folder.display().to_string(),
        purpose: purpose.to_owned(),
        needed_bytes: bytes,
        free_bytes,
    })
}
