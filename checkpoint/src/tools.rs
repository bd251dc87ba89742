//! Finds, lists, verifies and deletes checkpoints, for the coordinator and the command line.

use std::collections::{BTreeMap, HashMap};

use api::protocol::events::CheckpointInfo;
use api::{Generation, Name, Step};
use serde::{Deserialize, Serialize};

use crate::format::manifest::{self, MAX_MANIFEST_BYTES, Manifest};
use crate::references::ShardReferences;
use crate::restore::decode::read_shard;
use store::{Store, StoreError, keys, local};

/// The result of [`verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyReport {
    /// Whether the checkpoint is intact.
    pub ok: bool,
    /// A sentence for each problem found.
    pub problems: Vec<String>,
    /// The number of shards, including those reused from earlier checkpoints.
    pub shards: u64,
    /// The number of tensors.
    pub tensors: u64,
    /// Bytes of the shards in the store.
    pub bytes: u64,
}

/// Returns a job's complete checkpoints, oldest step first, optionally for one generation (launch
/// of the job). A checkpoint is complete if its manifest is valid and all shards exist with the
/// right size. Shard contents are not read.
pub async fn find_complete(
    store: &Store,
    job: &Name,
    generation: Option<Generation>,
) -> Result<Vec<CheckpointInfo>, StoreError> {
    let objects = store.list(&keys::checkpoints(job)).await?;
    let sizes: HashMap<&str, u64> = objects.iter().map(|o| (o.key.as_str(), o.bytes)).collect();

    let mut records = Vec::new();
    for object in &objects {
        let Some((_, _, manifest_generation)) = keys::parse_manifest(&object.key) else { continue };
        if generation.is_some_and(|generation| generation != manifest_generation) {
            continue;
        }

        let bytes = store.get_bounded(&object.key, MAX_MANIFEST_BYTES).await;
        let parsed =
            bytes.and_then(|bytes| Ok((Manifest::parse_outline(&object.key, &bytes)?, bytes)));
        let (manifest, bytes) = match parsed {
            Ok(parsed) => parsed,
            // The manifest was deleted after it was listed.
            Err(StoreError::NotFound { .. }) => continue,
            Err(error @ (StoreError::TooLarge { .. } | StoreError::Corrupt { .. })) => {
                tracing::warn!(%error, "a checkpoint is not usable");
                continue;
            }
            Err(error) => return Err(error),
        };

        let missing_shard = manifest
            .all_shards()
            .into_iter()
            .find(|shard| sizes.get(shard.key.as_str()) != Some(&shard.stored_bytes));
        if let Some(shard) = missing_shard {
            tracing::warn!(key = object.key, shard = shard.key, "a checkpoint is missing a shard");
            continue;
        }
        records.push(manifest.to_record(manifest::digest(&bytes)));
    }

    records.sort_by_key(|record| (record.step, record.generation));
    Ok(records)
}

/// The folder of a checkpoint, which may be incomplete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredCheckpoint {
    /// The number of completed training steps.
    pub step: Step,
    /// The generation that started writing the checkpoint.
    pub generation: Generation,
    /// The key of its manifest, for [`delete_checkpoint`].
    pub manifest_key: String,
    /// Whether the manifest exists.
    pub is_complete: bool,
}

/// Lists all of a job's checkpoints, oldest step first. Includes incomplete ones left by killed
/// writers and interrupted deletions.
pub async fn list_checkpoints(
    store: &Store,
    job: &Name,
) -> Result<Vec<StoredCheckpoint>, StoreError> {
    let root = keys::checkpoints(job);
    let mut folders: BTreeMap<String, bool> = BTreeMap::new();
    for object in store.list(&root).await? {
        let Some((folder, file)) = object.key.rsplit_once('/') else { continue };
        *folders.entry(folder.to_owned()).or_default() |= file == keys::MANIFEST;
    }

    // A writer that was killed early leaves an empty folder.
    if let Some(folder) = store.folder() {
        for name in local::subfolders(&folder.join(&root))? {
            folders.entry(format!("{root}/{name}")).or_default();
        }
    }

    let parse = |(folder, is_complete): (String, bool)| {
        let manifest_key = format!("{folder}/{}", keys::MANIFEST);
        let (_, step, generation) = keys::parse_manifest(&manifest_key)?;
        Some(StoredCheckpoint { step, generation, manifest_key, is_complete })
    };
    let mut checkpoints: Vec<StoredCheckpoint> = folders.into_iter().filter_map(parse).collect();
    checkpoints.sort_by_key(|checkpoint| (checkpoint.step, checkpoint.generation));
    Ok(checkpoints)
}

/// Reads a whole checkpoint and reports what is wrong with it. An error means that the store failed,
/// has no such manifest, or is encrypted under another key.
pub async fn verify(
    store: &Store,
    manifest_key: &str,
    expected_digest: Option<&str>,
) -> Result<VerifyReport, StoreError> {
    let mut report = VerifyReport::default();
    let bytes = match store.get_bounded(manifest_key, MAX_MANIFEST_BYTES).await {
        Err(error @ (StoreError::TooLarge { .. } | StoreError::Corrupt { .. })) => {
            report.problems.push(error.to_string());
            return Ok(report);
        }
        bytes => bytes?,
    };

    let actual_digest = manifest::digest(&bytes);
    if let Some(expected) = expected_digest.filter(|expected| *expected != actual_digest) {
        report.problems.push(format!(
            "manifest `{manifest_key}` is not the one that was recorded: BLAKE3 {actual_digest}, expected \
             {expected}"
        ));
    }

    let manifest = match Manifest::parse(manifest_key, &bytes) {
        Ok(manifest) => manifest,
        Err(error) => {
            report.problems.push(error.to_string());
            return Ok(report);
        }
    };

    let shards = manifest.all_shards();
    report.shards = shards.len() as u64;
    report.tensors = manifest.tensors().count() as u64;
    report.bytes = shards.iter().map(|shard| shard.stored_bytes).sum();

    for shard in &shards {
        match read_shard(store, shard, &mut |_, _, _| Ok(())).await {
            Ok(()) => {}
            Err(error @ (StoreError::Corrupt { .. } | StoreError::NotFound { .. })) => {
                report.problems.push(error.to_string());
            }
            Err(error) => return Err(error),
        }
    }

    report.ok = report.problems.is_empty();
    Ok(report)
}

/// Deletes a checkpoint, except for the shards in `references`. Returns whether there was anything
/// to delete. Missing objects are not an error.
///
/// The manifest is deleted first, so that it never exists without its shards. To keep that
/// guarantee, no writer of this checkpoint may still be running. When deleting several checkpoints,
/// start with the newest, because it may reuse shards of older ones.
pub async fn delete_checkpoint(
    store: &Store,
    manifest_key: &str,
    references: &ShardReferences,
) -> Result<bool, StoreError> {
    let Some(folder) = keys::manifest_folder(manifest_key) else {
        return Err(StoreError::Key {
            key: manifest_key.to_owned(),
            problem: "expected the key of a checkpoint's manifest".into(),
        });
    };

    store.delete(manifest_key).await?;
    store.delete_prefix(folder, |key| references.contains(key)).await
}
