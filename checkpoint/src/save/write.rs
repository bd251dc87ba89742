//! Writes a checkpoint's objects: one shard per rank, and the manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use api::Step;
use api::job::Compression;
use api::protocol::events::CheckpointInfo;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt, stream};
use tokio::task::JoinError;

use crate::format::manifest::{self, Manifest, ShardEntry};
use crate::save::incremental::PreviousCheckpoint;
use crate::save::saver::{SaveError, SaverOptions};
use crate::save::staging::StagedShard;
use store::upload::{UploadContent, write_object};
use store::{Store, StoreError, keys, retry_for};

/// The number of shards checked concurrently before a manifest is written.
const MAX_CONCURRENT_LOOKUPS: usize = 16;

/// Writes a shard, omitting tensors that are unchanged from `previous`. Stops when `cancelled` is
/// set.
pub(crate) async fn write_shard(
    store: &Store,
    options: &SaverOptions,
    writer_id: &str,
    step: Step,
    staged: &mut StagedShard,
    previous: Option<&PreviousCheckpoint>,
    cancelled: Arc<AtomicBool>,
) -> Result<ShardEntry, SaveError> {
    let mut key = keys::shard(&options.job, step, options.generation, options.rank, writer_id);
    if options.compression == Compression::Zstd {
        key.push_str(".zst");
    }

    let reused_shards = match previous {
        Some(previous) => tokio::task::block_in_place(|| previous.reuse_unchanged(staged))?,
        None => Vec::new(),
    };

    store.check_encryption_key_once().await?;
    let path = key.clone();
    let join_error = |error: JoinError| StoreError::Host { path, problem: error.to_string() };
    let checksums = tokio::task::spawn_blocking(staged.checksum_task()).map_err(join_error);
    let checksums = checksums.boxed().shared();
    let content = UploadContent {
        chunks: staged.file_segments(),
        checksum_bytes: staged.checksum_bytes(),
        checksums: checksums.clone().map(|trailer| Ok(trailer?.bytes)).boxed().shared(),
        is_cancelled: cancelled,
    };

    let stored_object = write_object(store, &key, &content, options.compression).await?;
    staged.record_checksums(&checksums.await?);
    Ok(ShardEntry {
        rank: options.rank,
        key,
        bytes: staged.bytes(),
        stored_bytes: stored_object.bytes,
        blake3: stored_object.blake3,
        compression: options.compression,
        tensors: staged.tensors.clone(),
        used_indices: None,
        reused_shards,
    })
}

/// Checks that every shard exists, then writes the manifest with put-if-absent. The manifest may
/// reuse only the shards in `previous_keys`, which are those of the previous checkpoint.
pub(crate) async fn write_manifest(
    store: &Store,
    manifest: &Manifest,
    previous_keys: &BTreeSet<String>,
) -> Result<CheckpointInfo, SaveError> {
    let step = manifest.step.0;
    store.check_encryption_key_once().await?;
    let commit_error = |problem| SaveError::Commit { step, problem };
    if let Some(key) =
        manifest.referenced_keys().into_iter().find(|key| !previous_keys.contains(*key))
    {
        return Err(commit_error(format!(
            "it refers to `{key}`, which the previous checkpoint does not contain: commit every \
             staged step, in order"
        )));
    }

    let mut shards: BTreeMap<&str, &ShardEntry> = BTreeMap::new();
    for own_shard in &manifest.shards {
        for shard in own_shard.reused_shards.iter().chain([own_shard]) {
            shards.insert(&shard.key, shard);
        }
    }
    let lookups: Vec<_> =
        shards.into_values().map(|shard| check_shard_exists(store, step, shard).boxed()).collect();
    stream::iter(lookups).buffer_unordered(MAX_CONCURRENT_LOOKUPS).try_collect::<()>().await?;

    let bytes = manifest.to_bytes().map_err(commit_error)?;
    let manifest_digest = manifest::digest(&bytes);
    let manifest_key = manifest.key();
    let bytes = Bytes::from(bytes);
    let created =
        retry_for(store.retry_window, || store.put_if_absent(&manifest_key, bytes.clone())).await?;
    if !created {
        return Err(SaveError::Superseded(manifest_key));
    }
    Ok(manifest.to_record(manifest_digest))
}

async fn check_shard_exists(store: &Store, step: u64, shard: &ShardEntry) -> Result<(), SaveError> {
    let mismatch = match retry_for(store.retry_window, || store.size(&shard.key)).await {
        Ok(bytes) if bytes == shard.stored_bytes => return Ok(()),
        Ok(bytes) => format!("has {bytes} bytes, expected {}", shard.stored_bytes),
        Err(StoreError::NotFound { .. }) => "is not in the store".to_owned(),
        Err(error) => return Err(SaveError::Store(error)),
    };

    let problem = format!(
        "the shard of {}, `{}`, {mismatch}: do all hosts use the same store? a `file://` store must be \
         a shared folder",
        shard.rank, shard.key
    );
    Err(SaveError::Commit { step, problem })
}
