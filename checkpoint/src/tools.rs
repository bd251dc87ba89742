//! Finds, lists, verifies and deletes checkpoints, for the coordinator and the command line.

use std::collections::{BTreeMap, HashMap};

use api::protocol::events::CheckpointFact;
use api::{Generation, Name, Step};
use serde::{Deserialize, Serialize};

use crate::format::manifest::{self, MANIFEST_BYTES_MAX, Manifest};
use crate::references::References;
use crate::restore::decode::read_shard;
use store::{Store, StoreError, keys, local};

/// The result of [`verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyReport {
    /// Whether nothing is wrong.
    pub ok: bool,
    /// What is wrong, one sentence each.
    pub problems: Vec<String>,
    /// Shards in the manifest, including former ones.
    pub shards: u64,
    /// Tensors in them.
    pub tensors: u64,
    /// Bytes of the shards in the store.
    pub bytes: u64,
}

/// Complete checkpoints of a job (of one generation, if given), oldest step first. Complete means that
/// the manifest is valid and that all shards exist with the right length; shards are not read.
pub async fn find_complete(
    store: &Store,
    job: &Name,
    generation: Option<Generation>,
) -> Result<Vec<CheckpointFact>, StoreError> {
    let objects = store.list(&keys::checkpoints(job)).await?;
    let sizes: HashMap<&str, u64> = objects.iter().map(|o| (o.key.as_str(), o.bytes)).collect();
    let mut facts = Vec::new();
    for object in &objects {
        let Some((_, _, writer)) = keys::parse_manifest(&object.key) else { continue };
        if generation.is_some_and(|generation| generation != writer) {
            continue;
        }
        let bytes = store.get_bounded(&object.key, MANIFEST_BYTES_MAX).await;
        let found = bytes.and_then(|bytes| Ok((Manifest::parse(&object.key, &bytes)?, bytes)));
        let (manifest, bytes) = match found {
            Ok(found) => found,
            // Deleted since it was listed.
            Err(StoreError::NotFound { .. }) => continue,
            Err(error @ (StoreError::TooLarge { .. } | StoreError::Corrupt { .. })) => {
                tracing::warn!(%error, "a checkpoint is not usable");
                continue;
            }
            Err(error) => return Err(error),
        };
        let lacking = manifest
            .objects()
            .into_iter()
            .find(|shard| sizes.get(shard.key.as_str()) != Some(&shard.stored_bytes));
        if let Some(shard) = lacking {
            tracing::warn!(key = object.key, shard = shard.key, "a checkpoint lacks a shard");
            continue;
        }
        facts.push(manifest.fact(manifest::digest(&bytes)));
    }
    facts.sort_by_key(|fact| (fact.step, fact.generation));
    Ok(facts)
}

/// The folder of a checkpoint, which may be incomplete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredCheckpoint {
    /// Steps applied in it.
    pub step: Step,
    /// The generation that began to write it.
    pub generation: Generation,
    /// The key of its manifest, for [`delete_checkpoint`].
    pub manifest_key: String,
    /// Whether the manifest exists.
    pub is_complete: bool,
}

/// The folders of all checkpoints of a job, oldest step first. They include incomplete ones that killed
/// writers and interrupted deletions have left.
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
    let mut found: Vec<StoredCheckpoint> = folders.into_iter().filter_map(parse).collect();
    found.sort_by_key(|found| (found.step, found.generation));
    Ok(found)
}

/// Reads a whole checkpoint and reports what is wrong with it. An error means that the store failed,
/// has no such manifest, or is encrypted under another key.
pub async fn verify(
    store: &Store,
    manifest_key: &str,
    expected_digest: Option<&str>,
) -> Result<VerifyReport, StoreError> {
    let mut report = VerifyReport::default();
    let bytes = match store.get_bounded(manifest_key, MANIFEST_BYTES_MAX).await {
        Err(error @ (StoreError::TooLarge { .. } | StoreError::Corrupt { .. })) => {
            report.problems.push(error.to_string());
            return Ok(report);
        }
        bytes => bytes?,
    };
    let found = manifest::digest(&bytes);
    if let Some(expected) = expected_digest.filter(|expected| *expected != found) {
        report.problems.push(format!(
            "manifest `{manifest_key}` is not the one that was recorded: BLAKE3 {found}, expected \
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
    let shards = manifest.objects();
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

/// Deletes a checkpoint, except shards that `kept` refers to. Returns whether there was anything to
/// delete; it is no error if parts or all of it are gone.
///
/// The manifest is deleted first, so that it never exists without its shards. For the same reason no
/// writer of this checkpoint may be running, and of several checkpoints the newest must be deleted
/// first.
pub async fn delete_checkpoint(
    store: &Store,
    manifest_key: &str,
    kept: &References,
) -> Result<bool, StoreError> {
    let Some(folder) = keys::folder_of(manifest_key) else {
        return Err(StoreError::Key {
            key: manifest_key.to_owned(),
            problem: "expected the key of a checkpoint's manifest".into(),
        });
    };
    store.delete(manifest_key).await?;
    store.delete_below(folder, |key| kept.contains(key)).await
}
