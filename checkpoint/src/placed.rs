//! Checkpoints of users' programs, which place their tensors in memory that they share with a worker.
//!
//! A shard is uploaded from that memory without a copy. The program may be gone by then, so the shards of several
//! ranks meet in the store: each writer adds a receipt for its shard, and then lists the receipts. At least the last one
//! finds all, and writes the manifest. If several do, they write the same bytes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use api::protocol::events::CheckpointFact;
use api::{Rank, Step};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::format::manifest::{self, MANIFEST_BYTES_MAX, Manifest, ManifestInfo, ShardEntry};
use crate::format::slice::Slice;
use crate::format::{DIMENSIONS_MAX, Dtype, FormatError, TensorPiece, elements};
use crate::restore::RestoreError;
use crate::restore::read::{PieceTarget, ReadOptions, read};
use crate::save::saver::{SaveError, SaverOptions, manifest_of};
use crate::save::staging::Staged;
use crate::save::write::{write_manifest, write_shard};
use store::{Store, StoreError, keys, nonce, with_retries};

/// Receipts read at once.
const READS_AT_ONCE: usize = 16;

/// A part of a tensor, and where its elements are in the memory. A program has written it, so it may be wrong.
#[derive(Clone, Debug, Deserialize)]
pub struct PlacedPiece {
    name: String,
    dtype: Dtype,
    shape: Vec<u64>,
    slice: Slice,
    /// The position of its first byte.
    at: usize,
}

/// The bytes of each piece. They must follow one another, so that they are not more than the memory.
fn spans(pieces: &[PlacedPiece], bytes: usize) -> Result<Vec<Range<usize>>, FormatError> {
    let mut spans: Vec<Range<usize>> = Vec::with_capacity(pieces.len());
    for PlacedPiece { name, dtype, shape, slice, at } in pieces {
        let wrong = |problem: &str| FormatError(format!("tensor `{name:.200}` {problem}"));
        if shape.len() > DIMENSIONS_MAX {
            return Err(wrong(&format!("has more than {DIMENSIONS_MAX} dimensions")));
        }
        if !slice.fits(shape) {
            return Err(wrong(&format!("of shape {shape:?} has a part that is not inside it")));
        }
        let length = elements(&slice.length).and_then(|count| count.checked_mul(dtype.bytes()));
        let end = length.and_then(|length| at.checked_add(usize::try_from(length).ok()?));
        let is_next = spans.last().is_none_or(|last| last.end <= *at);
        let Some(end) = end.filter(|end| *end <= bytes && is_next) else {
            return Err(wrong("overlaps another one, or is not inside the shared memory"));
        };
        spans.push(*at..end);
    }
    Ok(spans)
}

/// Fills `memory` with parts of a checkpoint's tensors. It computes between its waits, so it needs a thread of its own.
///
/// # Errors
/// As for a restore. The memory's content is undefined then.
pub async fn read_placed(
    store: &Store,
    manifest: &Manifest,
    pieces: &[PlacedPiece],
    memory: &mut [u8],
) -> Result<(), RestoreError> {
    let spans = spans(pieces, memory.len())
        .map_err(|error| RestoreError::Tensors { key: manifest.key(), problem: error.0 })?;
    let (mut targets, mut rest, mut taken) = (Vec::new(), memory, 0);
    for (piece, span) in pieces.iter().zip(spans) {
        let (head, tail) = rest.split_at_mut(span.end - taken);
        let out = &mut head[span.start - taken..];
        (rest, taken) = (tail, span.end);
        let (shape, slice) = (piece.shape.clone(), piece.slice.clone());
        targets.push(PieceTarget { name: &piece.name, dtype: piece.dtype, shape, slice, out });
    }
    read(store, manifest, &mut targets, &ReadOptions::of(Rank(0)), false).await.map(drop)
}

/// Says that a shard is in the store.
#[derive(Clone, Serialize, Deserialize)]
struct Receipt {
    shard: ShardEntry,
    metrics: BTreeMap<String, f64>,
}

/// One rank's part of a checkpoint, in the memory of its program.
pub struct PlacedShard {
    staged: Staged,
    options: SaverOptions,
    step: Step,
    /// The same for all shards that belong together.
    writer: String,
    metrics: BTreeMap<String, f64>,
    /// Set when the shard is in the store.
    written: Option<ShardEntry>,
}

impl PlacedShard {
    /// Checks the pieces, and reads none of their bytes. `writer` is any text that the ranks have agreed on: it keeps
    /// their shards apart from those of an earlier attempt at the same step. The metrics of rank 0 count.
    ///
    /// # Errors
    /// If the pieces cannot be written.
    pub fn new(
        (pieces, memory): (&[PlacedPiece], Bytes),
        options: SaverOptions,
        step: Step,
        writer: &str,
        metrics: BTreeMap<String, f64>,
    ) -> Result<Self, FormatError> {
        let spans = spans(pieces, memory.len())?;
        let mut borrowed = Vec::with_capacity(pieces.len());
        for (piece, span) in pieces.iter().zip(&spans) {
            let (name, dtype, data) = (piece.name.as_str(), piece.dtype, &memory[span.clone()]);
            let (shape, slice) = (piece.shape.clone(), piece.slice.clone());
            borrowed.push(TensorPiece { name, dtype, shape, slice, data });
        }
        let staged = Staged::in_place(&borrowed, &spans, memory.clone())?;
        // It becomes part of keys.
        let mut writer = manifest::digest(format!("{} {writer}", options.world_size).as_bytes());
        writer.truncate(16);
        Ok(Self { staged, options, step, writer, metrics, written: None })
    }

    /// Writes the shard, and the manifest if all shards are there. `None`: others are still missing. After an error, the
    /// next call continues. It computes between its waits, so it needs a thread of its own.
    ///
    /// # Errors
    /// Those of the store, and if the shards do not make whole tensors or the step has another manifest.
    pub async fn write(&mut self, store: &Store) -> Result<Option<CheckpointFact>, SaveError> {
        let shard = match self.written.clone() {
            Some(shard) => shard,
            None => {
                let (options, staged, name) = (&self.options, &mut self.staged, nonce());
                write_shard(store, options, &name, self.step, staged, None, Arc::default()).await?
            }
        };
        self.written = Some(shard.clone());
        let own = Receipt { shard, metrics: self.metrics.clone() };
        if self.options.world_size == 1 {
            return self.commit(store, vec![own]).await.map(Some);
        }
        let folder = keys::checkpoint(&self.options.job, self.step, self.options.generation);
        let prefix = format!("{folder}/receipt-{}-", self.writer);
        let key = format!("{prefix}{:05}.json", self.options.rank.0);
        let json = Bytes::from(serde_json::to_vec(&own).map_err(|error| self.refused(error))?);
        with_retries(|| store.put(&key, json.clone())).await?;

        let mut listed = with_retries(|| store.list(&folder)).await?;
        let is_committed = listed.iter().any(|it| keys::parse_manifest(&it.key).is_some());
        listed.retain(|object| object.key.starts_with(&prefix));
        if !is_committed && listed.len() < self.options.world_size as usize {
            return Ok(None);
        }
        if listed.iter().map(|object| object.bytes).sum::<u64>() > MANIFEST_BYTES_MAX {
            return Err(self.refused("its shards have too many tensors"));
        }
        let receipts: Vec<String> = listed.into_iter().map(|object| object.key).collect();
        let fact = match is_committed {
            true => self.committed(store).await?,
            false => match read_receipts(store, &receipts).await {
                // Another writer was quicker, and has deleted them.
                Err(StoreError::NotFound { .. }) => self.committed(store).await?,
                all => self.commit(store, all?).await?,
            },
        };
        // What stays is deleted with the checkpoint.
        drop(store.delete_all(receipts).await);
        Ok(Some(fact))
    }

    fn refused(&self, problem: impl ToString) -> SaveError {
        SaveError::Commit { step: self.step.0, problem: problem.to_string() }
    }

    async fn commit(&self, store: &Store, all: Vec<Receipt>) -> Result<CheckpointFact, SaveError> {
        let metrics = all.first().map(|first| first.metrics.clone()).unwrap_or_default();
        let shards = all.into_iter().map(|receipt| receipt.shard).collect();
        let info = ManifestInfo { metrics, ..ManifestInfo::default() };
        let manifest = manifest_of(&self.options, &self.writer, self.step, shards, info)?;
        match write_manifest(store, &manifest, &Default::default()).await {
            Err(SaveError::Superseded(_)) => self.committed(store).await,
            written => written,
        }
    }

    /// The manifest that is in the store already. An earlier call may have written it without getting an answer.
    async fn committed(&self, store: &Store) -> Result<CheckpointFact, SaveError> {
        let key = keys::manifest(&self.options.job, self.step, self.options.generation);
        let bytes = with_retries(|| store.get_bounded(&key, MANIFEST_BYTES_MAX)).await?;
        let found = Manifest::parse(&key, &bytes)?;
        if found.writer == self.writer {
            return Ok(found.fact(manifest::digest(&bytes)));
        }
        // Another attempt has won, so nothing refers to this shard.
        let own: Vec<String> = self.written.iter().map(|shard| shard.key.clone()).collect();
        drop(store.delete_all(own).await);
        Err(SaveError::Superseded(key))
    }
}

async fn read_receipts(store: &Store, keys: &[String]) -> Result<Vec<Receipt>, StoreError> {
    let reads = keys.iter().map(|key| async move {
        let bytes = with_retries(|| store.get_bounded(key, MANIFEST_BYTES_MAX)).await?;
        serde_json::from_slice::<Receipt>(&bytes)
            .map_err(|error| StoreError::corrupt(key, error.to_string()))
    });
    stream::iter(reads).buffered(READS_AT_ONCE).try_collect().await
}
