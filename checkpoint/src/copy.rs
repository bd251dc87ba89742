//! Copies a checkpoint to another job, so that the new job does not depend on the original job's
//! files.

use api::Name;
use api::protocol::events::CheckpointInfo;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use store::{Store, StoreError, keys, with_retries};

use crate::format::manifest::{self, MAX_MANIFEST_BYTES, Manifest};

/// Each shard being copied buffers a few upload parts in memory.
const MAX_CONCURRENT_SHARDS: usize = 4;

/// Copies a checkpoint, including the shards that it reuses from earlier checkpoints, and verifies
/// every byte. Calls `on_progress` with the size of each chunk. Returns the record of the copy.
///
/// # Errors
/// Returns `Corrupt` or `NotFound` if the checkpoint is damaged, or any other store error.
pub async fn copy_checkpoint(
    store: &Store,
    original: &CheckpointInfo,
    job: &Name,
    on_progress: &(dyn Fn(u64) + Sync),
) -> Result<CheckpointInfo, StoreError> {
    let key = &original.manifest_key;
    let bytes = with_retries(|| store.get_bounded(key, MAX_MANIFEST_BYTES)).await?;
    if manifest::digest(&bytes) != original.manifest_digest {
        return Err(StoreError::corrupt(key, "it is not the manifest that was committed"));
    }
    let mut manifest = Manifest::parse(key, &bytes)?;

    let old_prefix = keys::checkpoints(&manifest.job);
    let new_prefix = keys::checkpoints(job);
    let new_key = |key: &str| key.replacen(&old_prefix, &new_prefix, 1);

    let mut copies = Vec::new();
    for shard in manifest.all_shards() {
        let destination_key = new_key(&shard.key);
        let copy = async move {
            store.copy_verified(&shard.key, &destination_key, &shard.blake3, on_progress).await
        };
        copies.push(copy.boxed());
    }
    stream::iter(copies)
        .buffer_unordered(MAX_CONCURRENT_SHARDS)
        .boxed()
        .try_collect::<()>()
        .await?;

    manifest.job = job.clone();
    for shard in &mut manifest.shards {
        shard.key = new_key(&shard.key);
        for reused_shard in &mut shard.reused_shards {
            reused_shard.key = new_key(&reused_shard.key);
        }
    }

    // The manifest comes last, so that no reader sees half a checkpoint.
    let manifest_key = manifest.key();
    let bytes = manifest.to_bytes().map_err(|problem| StoreError::corrupt(key, problem))?;
    with_retries(|| store.put(&manifest_key, bytes.clone().into())).await?;
    Ok(CheckpointInfo {
        manifest_key,
        manifest_digest: manifest::digest(&bytes),
        ..original.clone()
    })
}
