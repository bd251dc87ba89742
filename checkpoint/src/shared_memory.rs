//! Saves and restores checkpoints for user code, which puts its tensors in memory shared with the
//! worker.
//!
//! Shards are uploaded directly from that memory. The user's process may have exited by then, so
//! the writers coordinate through the store. Each writer uploads a small receipt for its shard, and
//! then lists all receipts. A writer that sees every receipt writes the manifest, and the last
//! writer always sees them all. If several writers write the manifest, its bytes are identical.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use api::protocol::events::CheckpointInfo;
use api::{Rank, Step};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::format::manifest::{self, MAX_MANIFEST_BYTES, Manifest, ManifestInfo, ShardEntry};
use crate::format::slice::Slice;
use crate::format::{Dtype, FormatError, MAX_DIMENSIONS, TensorPiece, element_count};
use crate::restore::RestoreError;
use crate::restore::read::{PieceTarget, ReadOptions, read_targets};
use crate::save::saver::{SaveError, SaverOptions, build_manifest};
use crate::save::staging::StagedShard;
use crate::save::write::{write_manifest, write_shard};
use store::{Store, StoreError, keys, nonce, with_retries};

const MAX_CONCURRENT_READS: usize = 16;

/// A part of a tensor and its location in memory that user code or a GPU has filled. It may come
/// from user code, so it must be validated.
#[derive(Clone, Debug, Deserialize)]
pub struct SharedMemoryPiece {
    name: String,
    dtype: Dtype,
    shape: Vec<u64>,
    slice: Slice,
    /// The byte offset in shared memory.
    #[serde(rename = "at")]
    offset: usize,
}

impl SharedMemoryPiece {
    /// Describes the part of a tensor that starts at byte `offset`.
    pub fn new(name: String, dtype: Dtype, shape: Vec<u64>, slice: Slice, offset: usize) -> Self {
        Self { name, dtype, shape, slice, offset }
    }
}

/// Returns each piece's byte range. Pieces must be ordered and disjoint, so that their total cannot
/// exceed the memory size.
fn byte_ranges(
    pieces: &[SharedMemoryPiece],
    memory_size: usize,
) -> Result<Vec<Range<usize>>, FormatError> {
    let mut spans: Vec<Range<usize>> = Vec::with_capacity(pieces.len());
    for SharedMemoryPiece { name, dtype, shape, slice, offset } in pieces {
        let invalid_piece = |problem: &str| FormatError(format!("tensor `{name:.200}` {problem}"));
        if shape.len() > MAX_DIMENSIONS {
            return Err(invalid_piece(&format!("has more than {MAX_DIMENSIONS} dimensions")));
        }
        if !slice.fits(shape) {
            return Err(invalid_piece(&format!(
                "of shape {shape:?} has a part that is not inside it"
            )));
        }

        let length =
            element_count(&slice.length).and_then(|count| count.checked_mul(dtype.bytes()));
        let end = length.and_then(|length| offset.checked_add(usize::try_from(length).ok()?));
        let follows_previous = spans.last().is_none_or(|last| last.end <= *offset);
        let Some(end) = end.filter(|end| *end <= memory_size && follows_previous) else {
            return Err(invalid_piece("overlaps another one, or is not inside the shared memory"));
        };
        spans.push(*offset..end);
    }
    Ok(spans)
}

/// Stages the pieces where they lie in `memory`.
pub(crate) fn stage_in_place(
    pieces: &[SharedMemoryPiece],
    memory: Bytes,
    with_checksums: bool,
) -> Result<StagedShard, FormatError> {
    let spans = byte_ranges(pieces, memory.len())?;
    let mut tensor_pieces = Vec::with_capacity(pieces.len());
    for (piece, span) in pieces.iter().zip(&spans) {
        let name = piece.name.as_str();
        let dtype = piece.dtype;
        let data = &memory[span.clone()];
        let shape = piece.shape.clone();
        let slice = piece.slice.clone();
        tensor_pieces.push(TensorPiece { name, dtype, shape, slice, data });
    }
    StagedShard::in_place(&tensor_pieces, &spans, memory.clone(), with_checksums)
}

/// Fills `memory` with parts of a checkpoint's tensors. Does CPU-heavy work between awaits, so run
/// it on a dedicated thread.
///
/// # Errors
/// Fails for the same reasons as a restore, leaving the memory's contents undefined.
pub async fn read_into_shared_memory(
    store: &Store,
    manifest: &Manifest,
    pieces: &[SharedMemoryPiece],
    memory: &mut [u8],
) -> Result<(), RestoreError> {
    let spans = byte_ranges(pieces, memory.len())
        .map_err(|error| RestoreError::Tensors { key: manifest.key(), problem: error.0 })?;

    let mut targets = Vec::new();
    let mut rest = memory;
    let mut consumed = 0;
    for (piece, span) in pieces.iter().zip(spans) {
        let (head, tail) = rest.split_at_mut(span.end - consumed);
        let out = &mut head[span.start - consumed..];
        rest = tail;
        consumed = span.end;
        let shape = piece.shape.clone();
        let slice = piece.slice.clone();
        targets.push(PieceTarget { name: &piece.name, dtype: piece.dtype, shape, slice, out });
    }

    // `false` allows partial reads, instead of forcing whole shards to be read.
    read_targets(store, manifest, &mut targets, &ReadOptions::for_rank(Rank(0)), false)
        .await
        .map(drop)
}

/// A marker that a shard has been uploaded.
#[derive(Clone, Serialize, Deserialize)]
struct ShardReceipt {
    shard: ShardEntry,
    metrics: BTreeMap<String, f64>,
}

/// One rank's part of a checkpoint, in memory shared with user code.
pub struct SharedMemoryShard {
    staged: StagedShard,
    options: SaverOptions,
    step: Step,
    /// Shared by all shards of one save attempt.
    writer_id: String,
    metrics: BTreeMap<String, f64>,
    /// Set when the shard is in the store.
    uploaded_shard: Option<ShardEntry>,
}

impl SharedMemoryShard {
    /// Validates the pieces without reading their data. `writer_id` is any string that the ranks
    /// agree on; it separates their shards from those of an earlier attempt at the same step. Only
    /// rank 0's metrics are recorded.
    ///
    /// # Errors
    /// Fails if the pieces are invalid.
    pub fn new(
        (pieces, memory): (&[SharedMemoryPiece], Bytes),
        options: SaverOptions,
        step: Step,
        writer_id: &str,
        metrics: BTreeMap<String, f64>,
    ) -> Result<Self, FormatError> {
        let staged = stage_in_place(pieces, memory, true)?;

        // The id comes from user code and becomes part of object keys, so reduce it to 16
        // hexadecimal digits.
        let mut writer_id =
            manifest::digest(format!("{} {writer_id}", options.world_size).as_bytes());
        writer_id.truncate(16);
        Ok(Self { staged, options, step, writer_id, metrics, uploaded_shard: None })
    }

    /// Uploads the shard, and writes the manifest if all shards are present. Returns `None` if some
    /// are still missing. After an error, the next call resumes. Does CPU-heavy work between
    /// awaits, so run it on a dedicated thread.
    ///
    /// # Errors
    /// Fails on store errors, if the shards do not form whole tensors, or if the step already has a
    /// different manifest.
    pub async fn write(&mut self, store: &Store) -> Result<Option<CheckpointInfo>, SaveError> {
        let shard = match self.uploaded_shard.clone() {
            Some(shard) => shard,
            None => {
                let options = &self.options;
                let staged = &mut self.staged;
                let unique_suffix = nonce();
                // No earlier checkpoint is reused (`None`), and the cancellation flag is never set.
                write_shard(store, options, &unique_suffix, self.step, staged, None, Arc::default())
                    .await?
            }
        };
        self.uploaded_shard = Some(shard.clone());

        let receipt = ShardReceipt { shard, metrics: self.metrics.clone() };
        if self.options.world_size == 1 {
            return self.commit(store, vec![receipt]).await.map(Some);
        }

        let folder = keys::checkpoint(&self.options.job, self.step, self.options.generation);
        let prefix = format!("{folder}/receipt-{}-", self.writer_id);
        let key = format!("{prefix}{:05}.json", self.options.rank.0);
        let json =
            Bytes::from(serde_json::to_vec(&receipt).map_err(|error| self.commit_error(error))?);
        with_retries(|| store.put(&key, json.clone())).await?;

        let mut objects = with_retries(|| store.list(&folder)).await?;
        let is_committed = objects.iter().any(|it| keys::parse_manifest(&it.key).is_some());
        objects.retain(|object| object.key.starts_with(&prefix));
        if !is_committed && objects.len() < self.options.world_size as usize {
            return Ok(None);
        }
        if objects.iter().map(|object| object.bytes).sum::<u64>() > MAX_MANIFEST_BYTES {
            return Err(self.commit_error("its shards have too many tensors"));
        }

        let receipt_keys: Vec<String> = objects.into_iter().map(|object| object.key).collect();
        let checkpoint = match is_committed {
            true => self.read_existing_commit(store).await?,
            false => match read_receipts(store, &receipt_keys).await {
                // Another writer committed first and deleted the receipts.
                Err(StoreError::NotFound { .. }) => self.read_existing_commit(store).await?,
                receipts => self.commit(store, receipts?).await?,
            },
        };

        // Any leftover receipts are deleted with the checkpoint.
        drop(store.delete_all(receipt_keys).await);
        Ok(Some(checkpoint))
    }

    fn commit_error(&self, problem: impl ToString) -> SaveError {
        SaveError::Commit { step: self.step.0, problem: problem.to_string() }
    }

    async fn commit(
        &self,
        store: &Store,
        receipts: Vec<ShardReceipt>,
    ) -> Result<CheckpointInfo, SaveError> {
        let metrics = receipts.first().map(|first| first.metrics.clone()).unwrap_or_default();
        let shards = receipts.into_iter().map(|receipt| receipt.shard).collect();
        let info = ManifestInfo { metrics, ..ManifestInfo::default() };
        let manifest = build_manifest(&self.options, &self.writer_id, self.step, shards, info)?;
        match write_manifest(store, &manifest, &Default::default()).await {
            Err(SaveError::Superseded(_)) => self.read_existing_commit(store).await,
            result => result,
        }
    }

    /// Reads the manifest that already exists, and checks that it belongs to this save attempt.
    /// Another rank may have written it, or an earlier call whose response was lost.
    async fn read_existing_commit(&self, store: &Store) -> Result<CheckpointInfo, SaveError> {
        let key = keys::manifest(&self.options.job, self.step, self.options.generation);
        let bytes = with_retries(|| store.get_bounded(&key, MAX_MANIFEST_BYTES)).await?;
        let existing_manifest = Manifest::parse(&key, &bytes)?;
        if existing_manifest.writer == self.writer_id {
            return Ok(existing_manifest.to_record(manifest::digest(&bytes)));
        }

        // Another attempt has won, so nothing refers to this shard.
        let unused_keys: Vec<String> =
            self.uploaded_shard.iter().map(|shard| shard.key.clone()).collect();
        drop(store.delete_all(unused_keys).await);
        Err(SaveError::Superseded(key))
    }
}

async fn read_receipts(store: &Store, keys: &[String]) -> Result<Vec<ShardReceipt>, StoreError> {
    let reads = keys.iter().map(|key| async move {
        let bytes = with_retries(|| store.get_bounded(key, MAX_MANIFEST_BYTES)).await?;
        serde_json::from_slice::<ShardReceipt>(&bytes)
            .map_err(|error| StoreError::corrupt(key, error.to_string()))
    });
    stream::iter(reads).buffered(MAX_CONCURRENT_READS).try_collect().await
}
