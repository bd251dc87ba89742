//! Reads parts of tensors into the caller's memory, regardless of how they were sharded when saved.
//!
//! Each *tile* (a small box of a tensor) has a checksum at the end of the shard, and the manifest
//! has a checksum of those checksums. A few ranges are fetched at a time, verified tile by tile,
//! and then copied.
//!
//! A shard is instead read and verified as a whole if most of it is needed, if it is compressed, or
//! if it has no tile checksums.

use std::collections::BTreeMap;
use std::io;
use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;

use api::Rank;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};

use crate::format::manifest::{Manifest, ShardEntry};
use crate::format::slice::{Slice, StridedCopy};
use crate::format::tiles::{self, CHECKSUM_BYTES, TileHasher};
use crate::format::{Dtype, TensorEntry};
use crate::restore::RestoreError;
use crate::restore::decode::read_shard;
use crate::restore::fetch::{self, ChecksumGroup, FetchBatch, FetchPlan, TileRegion};
use crate::restore::reshard::{self, PieceSource};
use store::{Store, StoreError, with_retries};

/// The number of batches fetched ahead, which bounds memory use.
const MAX_CONCURRENT_BATCHES: usize = 4;
/// Concurrent requests per batch, for at most 64 connections in total.
const MAX_CONCURRENT_REQUESTS: usize = 16;

/// A part of a tensor to restore, with its destination buffer.
#[derive(Debug)]
pub struct PieceTarget<'a> {
    /// The tensor's name in the checkpoint.
    pub name: &'a str,
    /// The element type, which must match the checkpoint.
    pub dtype: Dtype,
    /// The shape of the whole tensor, which must match the checkpoint.
    pub shape: Vec<u64>,
    /// The part to read.
    pub slice: Slice,
    /// Memory for the part's elements, row-major, little-endian.
    pub out: &'a mut [u8],
}

impl<'a> PieceTarget<'a> {
    /// Creates a target for a whole tensor.
    pub fn whole(name: &'a str, shape: &[usize], out: &'a mut [f32]) -> Self {
        let shape: Vec<u64> = shape.iter().map(|extent| *extent as u64).collect();
        let slice = Slice::whole(&shape);
        let out = bytemuck::cast_slice_mut(out);
        Self { name, dtype: Dtype::F32, shape, slice, out }
    }
}

/// Controls the trade-off between extra bytes fetched and the number of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadOptions {
    /// The reading rank. If several shards hold the same piece, the rank determines which copy is
    /// read.
    pub reader: Rank,
    /// The allowed over-read, as a percentage of the needed bytes. Covers gaps fetched to save
    /// requests, and rounding up to whole tiles.
    pub extra_percent: u64,
    /// A read that needs more byte ranges than this fetches small gaps even beyond `extra_percent`.
    pub max_ranges: usize,
}

impl ReadOptions {
    /// Returns the defaults: at most 1.1 times the needed bytes, for up to 65,536 ranges (about 30
    /// seconds on S3).
    pub fn for_rank(reader: Rank) -> Self {
        Self { reader, extra_percent: 10, max_ranges: 1 << 16 }
    }
}

/// I/O statistics of a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadStats {
    /// The size of the requested parts.
    pub needed_bytes: u64,
    /// Shard bytes fetched, excluding tile checksums.
    pub fetched_bytes: u64,
    /// Tile checksum bytes fetched.
    pub checksum_bytes: u64,
    /// The number of requests for data and checksums.
    pub requests: u64,
}

/// Fills the targets, whose buffers must have the correct size. With `read_whole_shards`, this
/// checkpoint's own shards are read in full. A shard reused from an earlier checkpoint may still be
/// read in part.
pub(crate) async fn read_targets(
    store: &Store,
    manifest: &Manifest,
    targets: &mut [PieceTarget<'_>],
    options: &ReadOptions,
    read_whole_shards: bool,
) -> Result<ReadStats, RestoreError> {
    let to_entry = |target: &PieceTarget<'_>| {
        TensorEntry::new(target.name, target.dtype, &target.shape, Some(target.slice.clone()))
    };
    let requested_pieces: Vec<TensorEntry> = targets.iter().map(to_entry).collect();
    let shards: Arc<[ShardEntry]> = manifest.all_shards().into();
    let shards = &shards;
    let sources = reshard::find_sources(shards, &requested_pieces, options.reader)
        .map_err(|problem| RestoreError::Tensors { key: manifest.key(), problem })?;
    let FetchPlan { whole_shards, checksum_groups, batches, needed_bytes } =
        fetch::plan_fetches(shards, sources, options, read_whole_shards);

    let mut stats = ReadStats { needed_bytes, ..ReadStats::default() };
    for (shard, sources) in whole_shards {
        let entry = &shards[shard];
        let write = |target_index: usize, offset: u64, bytes: &[u8]| {
            let destination = usize::try_from(offset)
                .ok()
                .and_then(|offset| targets[target_index].out.get_mut(offset..));
            let destination = destination.and_then(|out| out.get_mut(..bytes.len()));
            let destination = destination
                .ok_or_else(|| io::Error::other("a tensor is larger than its target"))?;
            destination.copy_from_slice(bytes);
            Ok(())
        };
        stats.fetched_bytes += entry.stored_bytes;
        stats.requests += 1;
        read_shard(store, entry, &mut scatter(entry, &sources, &requested_pieces, write)).await?;
    }

    stats.checksum_bytes = checksum_groups.iter().map(ChecksumGroup::bytes).sum();
    stats.requests += checksum_groups.len() as u64;
    let checksums: Vec<_> = checksum_groups
        .into_iter()
        .map(|group| fetch_checksums(store, shards, group).boxed())
        .collect();
    let checksums: Vec<Checksums> =
        stream::iter(checksums).buffered(MAX_CONCURRENT_REQUESTS).try_collect().await?;
    let checksums: Arc<Checksums> = Arc::new(checksums.into_iter().flatten().collect());

    for batch in &batches {
        stats.fetched_bytes += batch.bytes();
        stats.requests += batch.ranges.len() as u64;
    }
    let fetches = batches.into_iter().map(|batch| {
        let task_store = store.clone();
        let task_shards = shards.clone();
        let shard = batch.shard;
        let checksums = checksums.clone();
        let task = async move {
            let entry = &task_shards[shard];
            let fetched = FetchedBatch::fetch(&task_store, entry, batch).await?;
            fetched.verify(entry, &checksums)?;
            Ok::<_, StoreError>(fetched)
        };
        // Spawn a task, so that batches are fetched and verified while others are copied.
        let task = tokio::spawn(task);
        async move { store.error_context("read", &shards[shard].key).join_task(task).await? }
    });

    let mut fetches = stream::iter(fetches).buffered(MAX_CONCURRENT_BATCHES);
    while let Some(fetched) = fetches.next().await {
        fetched?.copy_to_targets(shards, &requested_pieces, targets)?;
        api::progress::record_chunk();
    }
    Ok(stats)
}

/// Tile checksums, keyed by (shard, tensor, tiling).
type Checksums = BTreeMap<(usize, usize, usize), Bytes>;

/// Reads and checks a group of checksums with one request.
async fn fetch_checksums(
    store: &Store,
    shards: &[ShardEntry],
    group: ChecksumGroup,
) -> Result<Checksums, StoreError> {
    let ChecksumGroup { shard, locations } = group;
    let (Some((_, first)), Some((_, last))) = (locations.first(), locations.last()) else {
        return Ok(Checksums::new());
    };
    let entry = &shards[shard];
    let range = first.start..last.end;
    let bytes = fetch_range(store, entry, range.clone()).await?;

    let mut checksums = Checksums::new();
    for ((tensor, tiling), byte_range) in locations {
        let start = byte_range.start - range.start;
        let end = byte_range.end - range.start;
        // Copy the checksums, so that the gaps between them do not stay in memory.
        let tiling_bytes = Bytes::copy_from_slice(&bytes[start as usize..end as usize]);
        let piece = &entry.tensors[tensor];
        if piece.tilings[tiling].crc32c != crc32c::crc32c(&tiling_bytes) {
            return Err(corruption_error(entry, piece, "the checksums"));
        }
        checksums.insert((shard, tensor, tiling), tiling_bytes);
    }
    Ok(checksums)
}

async fn fetch_range(
    store: &Store,
    entry: &ShardEntry,
    range: Range<u64>,
) -> Result<Bytes, StoreError> {
    with_retries(|| store.get_range(&entry.key, range.clone(), entry.stored_bytes)).await
}

fn corruption_error(entry: &ShardEntry, piece: &TensorEntry, subject: &str) -> StoreError {
    let rank = entry.rank;
    let stored_slice = piece.stored_slice();
    let name = &piece.name;
    let problem = format!(
        "the shard of {rank} is damaged: {subject} of tensor `{name}` (part {stored_slice}) are not those that \
         were written"
    );
    StoreError::corrupt(&entry.key, problem)
}

/// A batch and its bytes, one buffer per request.
struct FetchedBatch {
    batch: FetchBatch,
    buffers: Vec<Bytes>,
}

impl FetchedBatch {
    async fn fetch(
        store: &Store,
        entry: &ShardEntry,
        batch: FetchBatch,
    ) -> Result<Self, StoreError> {
        let fetches: Vec<_> = batch
            .ranges
            .iter()
            .map(|range| fetch_range(store, entry, range.clone()).boxed())
            .collect();
        let buffers = stream::iter(fetches).buffered(MAX_CONCURRENT_REQUESTS).try_collect().await?;
        Ok(Self { batch, buffers })
    }

    /// Returns a range of the shard's bytes, which must lie within a single request.
    fn bytes(&self, range: Range<u64>) -> Option<&[u8]> {
        let index = self.batch.ranges.partition_point(|fetched| fetched.end <= range.start);
        let start = range.start.checked_sub(self.batch.ranges.get(index)?.start)?;
        let end = start + (range.end - range.start);
        self.buffers.get(index)?.get(start as usize..end as usize)
    }

    /// Compares every tile with its checksum.
    fn verify(&self, entry: &ShardEntry, checksums: &Checksums) -> Result<(), StoreError> {
        for part in &self.batch.parts {
            let piece = &entry.tensors[part.tensor];
            let actual = self.compute_checksums(entry, part);
            if actual.is_none() || actual != self.stored_checksums(piece, part, checksums) {
                return Err(corruption_error(entry, piece, &format!("elements {}", part.cover)));
            }
        }
        Ok(())
    }

    fn compute_checksums(&self, entry: &ShardEntry, part: &TileRegion) -> Option<Vec<u32>> {
        let piece = &entry.tensors[part.tensor];
        let tile = &piece.tilings.get(part.tiling)?.tile;
        let mut hasher = TileHasher::new(&part.cover.length, tile, piece.dtype.bytes());
        for range in fetch::byte_ranges(entry, part) {
            hasher.update(self.bytes(range)?);
        }
        Some(hasher.finish())
    }

    /// Returns the stored checksums of a region's tiles.
    fn stored_checksums(
        &self,
        piece: &TensorEntry,
        part: &TileRegion,
        checksums: &Checksums,
    ) -> Option<Vec<u32>> {
        let tile = &piece.tilings.get(part.tiling)?.tile;
        let (tiles, all_tiles) =
            tiles::to_tile_coordinates(&part.cover, &piece.stored_slice(), tile);
        let bytes = checksums.get(&(self.batch.shard, part.tensor, part.tiling))?;
        let runs = StridedCopy::between(&tiles, &all_tiles, &tiles);

        let mut expected = Vec::with_capacity(tiles.elements() as usize);
        for (offset, _) in runs.iter() {
            let start = offset * CHECKSUM_BYTES;
            let end = (offset + runs.length) * CHECKSUM_BYTES;
            let (checksums, _) = bytes.get(start as usize..end as usize)?.as_chunks();
            expected.extend(checksums.iter().copied().map(u32::from_le_bytes));
        }
        Some(expected)
    }

    fn copy_to_targets(
        &self,
        shards: &[ShardEntry],
        requested_pieces: &[TensorEntry],
        targets: &mut [PieceTarget<'_>],
    ) -> Result<(), StoreError> {
        let entry = &shards[self.batch.shard];
        for part in &self.batch.parts {
            let piece = &entry.tensors[part.tensor];
            let element_bytes = piece.dtype.bytes();
            for (target_index, slice) in &part.copies {
                let runs = StridedCopy::between(
                    slice,
                    &piece.stored_slice(),
                    &requested_pieces[*target_index].stored_slice(),
                );
                let length = runs.length * element_bytes;
                for (from, to) in runs.iter() {
                    let from = piece.offset + from * element_bytes;
                    let to = to * element_bytes;
                    let out =
                        targets[*target_index].out.get_mut(to as usize..(to + length) as usize);
                    let (Some(bytes), Some(out)) = (self.bytes(from..from + length), out) else {
                        return Err(corruption_error(entry, piece, &format!("elements {slice}")));
                    };
                    out.copy_from_slice(bytes);
                }
            }
        }
        Ok(())
    }
}

/// The remaining copies from a stored tensor to one target: runs of `length` bytes, as (source,
/// destination) offsets.
struct CopyCursor {
    target_index: usize,
    length: u64,
    runs: Peekable<Box<dyn Iterator<Item = (u64, u64)> + Send>>,
}

/// Returns a sink for [`read_shard`] that routes tensor data to the requested pieces. `write`
/// receives the piece's index, the offset within it, and the bytes.
pub(crate) fn scatter(
    entry: &ShardEntry,
    sources: &[PieceSource],
    requested_pieces: &[TensorEntry],
    mut write: impl FnMut(usize, u64, &[u8]) -> io::Result<()> + Send,
) -> impl FnMut(usize, u64, &[u8]) -> io::Result<()> + Send {
    let mut cursors: Vec<Vec<CopyCursor>> = entry.tensors.iter().map(|_| Vec::new()).collect();
    for source in sources {
        let piece = &entry.tensors[source.tensor];
        let element_bytes = piece.dtype.bytes();
        let runs = StridedCopy::between(
            &source.slice,
            &piece.stored_slice(),
            &requested_pieces[source.target_index].stored_slice(),
        );
        let length = runs.length * element_bytes;
        let byte_offsets =
            runs.iter().map(move |(from, to)| (from * element_bytes, to * element_bytes));
        let runs: Box<dyn Iterator<Item = (u64, u64)> + Send> = Box::new(byte_offsets);
        cursors[source.tensor].push(CopyCursor {
            target_index: source.target_index,
            length,
            runs: runs.peekable(),
        });
    }

    move |tensor, offset, bytes| {
        let end = offset + bytes.len() as u64;
        for cursor in cursors.get_mut(tensor).into_iter().flatten() {
            while let Some((from, to)) = cursor.runs.peek().copied() {
                let start = from.max(offset);
                let stop = (from + cursor.length).min(end);
                if start < stop {
                    let run = &bytes[(start - offset) as usize..(stop - offset) as usize];
                    write(cursor.target_index, to + (start - from), run)?;
                }
                // The run continues in the next chunk, so keep it for the next call.
                if from + cursor.length > end {
                    break;
                }
                cursor.runs.next();
            }
        }
        Ok(())
    }
}
