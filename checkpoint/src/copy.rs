//! Copies a checkpoint to another job, which can then outlive the original.

use api::Name;
use api::protocol::events::CheckpointFact;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use store::{Store, StoreError, keys, with_retries};

use crate::format::manifest::{self, MANIFEST_BYTES_MAX, Manifest};

/// Shards that are copied at the same time. Each holds a few parts of its upload in memory.
const SHARDS_AT_ONCE: usize = 4;

/// Copies a checkpoint, with the earlier shards that it refers to, and verifies every byte. `on_progress` is told the size of
/// each piece. Returns the copy.
///
/// # Errors
/// `Corrupt` or `NotFound` if the checkpoint is damaged, and those of the store.
pub async fn copy_checkpoint(
    store: &Store,
    original: &CheckpointFact,
    job: &Name,
    on_progress: &(dyn Fn(u64) + Sync),
) -> Result<CheckpointFact, StoreError> {
    let key = &original.manifest_key;
    let bytes = with_retries(|| store.get_bounded(key, MANIFEST_BYTES_MAX)).await?;
    if manifest::digest(&bytes) != original.manifest_digest {
        return Err(StoreError::corrupt(key, "it is not the manifest that was committed"));
    }
    let mut manifest = Manifest::parse(key, &bytes)?;

    let old_folder = keys::checkpoints(&manifest.job);
    let new_folder = keys::checkpoints(job);
    let new_key = |key: &str| key.replacen(&old_folder, &new_folder, 1);

    let mut copies = Vec::new();
    for shard in manifest.objects() {
        let to = new_key(&shard.key);
        let copy =
            async move { store.copy_verified(&shard.key, &to, &shard.blake3, on_progress).await };
        copies.push(copy.boxed());
    }
    stream::iter(copies).buffer_unordered(SHARDS_AT_ONCE).boxed().try_collect::<()>().await?;

    manifest.job = job.clone();
    for shard in &mut manifest.shards {
        shard.key = new_key(&shard.key);
        for former in &mut shard.former {
            former.key = new_key(&former.key);
        }
    }

    // The manifest comes last, so that no reader sees half a checkpoint.
    let manifest_key = manifest.key();
    let bytes = manifest.to_bytes().map_err(|problem| StoreError::corrupt(key, problem))?;
    with_retries(|| store.put(&manifest_key, bytes.clone().into())).await?;
    Ok(CheckpointFact {
        manifest_key,
        manifest_digest: manifest::digest(&bytes),
        ..original.clone()
    })
}
