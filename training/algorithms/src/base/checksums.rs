//! Hashes a base model in independent tasks, each of which returns the checksums of its pages.
//!
//! A single file is cut into subtrees of its BLAKE3 tree, whose hashes combine into the hash of the
//! whole file. SHA-256 cannot be divided like that, so each shard of a sharded model is one task.

use std::ops::Range;

use api_job::weight_index::WeightIndex;
use blake3::hazmat::{
    ChainingValue, HasherExt, Mode, merge_subtrees_non_root, merge_subtrees_root,
};
use sha2::{Digest, Sha256};

use super::files::{MAX_REQUEST_BYTES, ModelFile, ModelFolder, PAGE_BYTES};
use crate::error::AlgorithmError;
use crate::weights::{SINGLE_FILE, shards};

const ACTIVITY: &str = "verifying";
/// Starts each task's key. Change it whenever the format of the results changes.
const KEY_PREFIX: &str = "page checksums 1";
const CHECKSUM_BYTES: usize = 8;
/// Every rank fetches the result of every task.
const MAX_TASKS: usize = 256;
/// A task reads whole windows.
pub(super) const MIN_TASK_BYTES: usize = MAX_REQUEST_BYTES;

/// A file with the checksum of each page.
pub(super) struct VerifiedFile {
    pub(super) source: ModelFile,
    checksums: Vec<u8>,
}

impl VerifiedFile {
    /// Fails unless `content` is what page number `page` held when the file was hashed.
    pub(super) fn check_page(&self, page: usize, content: &[u8]) -> Result<(), AlgorithmError> {
        let (checksums, _) = self.checksums.as_chunks::<CHECKSUM_BYTES>();
        if checksums.get(page) == Some(&page_checksum(content)) {
            return Ok(());
        }
        Err(self.source.changed_error())
    }
}

/// Opens `model.safetensors`, and also returns its BLAKE3 hash.
pub(super) fn hash_single_file(
    folder: &ModelFolder,
) -> Result<(String, VerifiedFile), AlgorithmError> {
    let file = folder.open(SINGLE_FILE)?;
    let file_key = folder.cache_key(SINGLE_FILE);
    let task_bytes = file.bytes.div_ceil(MAX_TASKS).next_power_of_two().max(MIN_TASK_BYTES);
    let task_count = file.bytes.div_ceil(task_bytes).max(1);
    let task_range = |task: usize| task * task_bytes..file.bytes.min((task + 1) * task_bytes);
    let task_key = |task| format!("{KEY_PREFIX} {:?} {file_key}", task_range(task));

    let keys = Vec::from_iter((0..task_count).map(task_key));
    let results = folder.run_tasks(ACTIVITY, &keys, |task| {
        let range = task_range(task);
        let mut hasher = blake3::Hasher::new();
        hasher.set_input_offset(range.start as u64);
        let mut result = checksum_pages(folder, &file, range, |bytes| {
            hasher.update(bytes);
        })?;

        let is_root = task_count == 1;
        let hash = if is_root { *hasher.finalize().as_bytes() } else { hasher.finalize_non_root() };
        result.extend(hash);
        Ok(result)
    })?;

    let mut subtrees: Vec<ChainingValue> = Vec::new();
    let mut checksums = Vec::new();
    for result in results {
        let parts = result.split_last_chunk::<{ blake3::OUT_LEN }>();
        let (task_checksums, subtree) = parts.ok_or_else(|| file.changed_error())?;
        checksums.extend_from_slice(task_checksums);
        subtrees.push(*subtree);
    }

    let digest = root_hash(subtrees).to_hex().to_string();
    Ok((digest, VerifiedFile { source: file, checksums }))
}

/// Opens all shards, and checks their SHA-256 against the index.
pub(super) fn hash_shards(
    folder: &ModelFolder,
    index: &WeightIndex,
) -> Result<Vec<VerifiedFile>, AlgorithmError> {
    let listed_shards = Vec::from_iter(&index.metadata.shards);
    let mut keys = Vec::new();
    for (name, shard) in &listed_shards {
        let file_key = folder.cache_key(name);
        keys.push(format!("{KEY_PREFIX} {} {file_key}", shard.sha256));
    }

    let results = folder.run_tasks(ACTIVITY, &keys, |task| {
        let (name, shard) = listed_shards[task];
        let file = folder.open(name)?;
        let mut hasher = Sha256::new();
        let checksums = checksum_pages(folder, &file, 0..file.bytes, |bytes| hasher.update(bytes))?;
        shards::check_sha256(&file.path, &shards::hex_digest(hasher), &shard.sha256)?;
        Ok(checksums)
    })?;

    let mut files = Vec::new();
    for (name, checksums) in index.metadata.shards.keys().zip(results) {
        files.push(VerifiedFile { source: folder.open(name)?, checksums });
    }
    Ok(files)
}

/// Returns the checksums of the pages in `range`, and passes their bytes to `visit`. The range must
/// consist of whole windows.
fn checksum_pages(
    folder: &ModelFolder,
    file: &ModelFile,
    range: Range<usize>,
    mut visit: impl FnMut(&[u8]),
) -> Result<Vec<u8>, AlgorithmError> {
    let window_bytes = file.window_bytes();
    let mut checksums = Vec::new();
    for window in file.read_windows(range.step_by(window_bytes).collect(), window_bytes) {
        let window = window?;
        visit(&window);
        checksums.extend(window.chunks(PAGE_BYTES).flat_map(page_checksum));
    }

    // Other ranks and later jobs take these for the checksums of the listed version.
    folder.check_version(file)?;
    Ok(checksums)
}

fn page_checksum(page: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = blake3::hash(page);
    std::array::from_fn(|index| hash.as_bytes()[index])
}

/// Merges subtrees in pairs, level by level. A single one must already be finalized as the root.
fn root_hash(mut subtrees: Vec<ChainingValue>) -> blake3::Hash {
    let merge = |pair: &[ChainingValue]| match pair {
        [left, right] => merge_subtrees_non_root(left, right, Mode::Hash),
        _ => pair[0],
    };
    while subtrees.len() > 2 {
        subtrees = subtrees.chunks(2).map(merge).collect();
    }

    match subtrees.as_slice() {
        [left, right] => merge_subtrees_root(left, right, Mode::Hash),
        _ => blake3::Hash::from_bytes(subtrees[0]),
    }
}
