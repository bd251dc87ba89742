//! Writes what a checkpoint consists of: a shard per rank, and the manifest.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use api::Step;
use api::job::Compression;
use api::protocol::events::CheckpointFact;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt, stream};
use tokio::task::JoinError;

use crate::format::manifest::{self, Manifest, ShardEntry};
use crate::save::former::Former;
use crate::save::saver::{SaveError, SaverOptions};
use crate::save::staging::Staged;
use store::upload::{Content, write_object};
use store::{Store, StoreError, keys, retry};

/// Shards looked up at once before a manifest is written.
const LOOKUPS_AT_ONCE: usize = 16;

/// Writes a shard without the tensors that `former` holds. Stops when `unwanted` is set.
pub(crate) async fn write_shard(
    store: &Store,
    options: &SaverOptions,
    writer: &str,
    step: Step,
    staged: &mut Staged,
    former: Option<&Former>,
    unwanted: Arc<AtomicBool>,
) -> Result<ShardEntry, SaveError> {
    let mut key = keys::shard(&options.job, step, options.generation, options.rank, writer);
    if options.compression == Compression::Zstd {
        key.push_str(".zst");
    }
    let former = match former {
        Some(former) => tokio::task::block_in_place(|| former.reuse(staged))?,
        None => Vec::new(),
    };
    store.check_key_once().await?;
    let path = key.clone();
    let failed = |error: JoinError| StoreError::Host { path, problem: error.to_string() };
    let checksums = tokio::task::spawn_blocking(staged.checksums()).map_err(failed);
    let checksums = checksums.boxed().shared();
    let content = Content {
        pieces: staged.pieces(),
        checksum_bytes: staged.checksum_bytes(),
        checksums: checksums.clone().map(|sums| Ok(sums?.bytes)).boxed().shared(),
        unwanted,
    };
    let stored = write_object(store, &key, &content, options.compression).await?;
    staged.note(&checksums.await?);
    Ok(ShardEntry {
        rank: options.rank,
        key,
        bytes: staged.bytes(),
        stored_bytes: stored.bytes,
        blake3: stored.blake3,
        compression: options.compression,
        tensors: staged.tensors.clone(),
        used: None,
        former,
    })
}

/// Checks that every shard exists, and writes the manifest unless there is one. It may refer only to
/// the former shards in `known`.
pub(crate) async fn write_manifest(
    store: &Store,
    manifest: &Manifest,
    known: &BTreeSet<String>,
) -> Result<CheckpointFact, SaveError> {
    let step = manifest.step.0;
    store.check_key_once().await?;
    let failed = |problem| SaveError::Commit { step, problem };
    if let Some(key) = manifest.references().into_iter().find(|key| !known.contains(*key)) {
        return Err(failed(format!(
            "it refers to `{key}`, which the checkpoint before it does not hold: commit every \
             step that is staged, in order"
        )));
    }
    let objects = manifest.objects();
    let lookups: Vec<_> = objects.iter().map(|shard| look_up(store, step, shard).boxed()).collect();
    stream::iter(lookups).buffer_unordered(LOOKUPS_AT_ONCE).try_collect::<()>().await?;
    let bytes = manifest.to_bytes().map_err(failed)?;
    let manifest_digest = manifest::digest(&bytes);
    let manifest_key = manifest.key();
    let bytes = Bytes::from(bytes);
    let created =
        retry(store.patience, || store.put_if_absent(&manifest_key, bytes.clone())).await?;
    if !created {
        return Err(SaveError::Superseded(manifest_key));
    }
    Ok(manifest.fact(manifest_digest))
}

async fn look_up(store: &Store, step: u64, shard: &ShardEntry) -> Result<(), SaveError> {
    let found = match retry(store.patience, || store.size(&shard.key)).await {
        Ok(bytes) if bytes == shard.stored_bytes => return Ok(()),
        Ok(bytes) => format!("has {bytes} bytes, expected {}", shard.stored_bytes),
        Err(StoreError::NotFound { .. }) => "is not in the store".to_owned(),
        Err(error) => return Err(SaveError::Store(error)),
    };
    let problem = format!(
        "the shard of {}, `{}`, {found}: do all hosts use the same store? a `file://` store must be \
         a shared folder",
        shard.rank, shard.key
    );
    Err(SaveError::Commit { step, problem })
}
