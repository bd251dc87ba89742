//! Reads parts of tensors into the caller's memory, whatever mesh wrote them.
//!
//! A few ranges are fetched at a time and copied after their checksums were compared. The checksums are
//! at the end of the shard, and their own checksums are in the manifest. A shard is read completely and
//! checked as a whole if most of it is needed, if it is compressed, or if it has no such checksums.

use std::collections::BTreeMap;
use std::io;
use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;

use api::Rank;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};

use crate::format::manifest::{Manifest, ShardEntry};
use crate::format::slice::{Runs, Slice};
use crate::format::tiles::{self, CHECKSUM_BYTES, TileSums};
use crate::format::{Dtype, TensorEntry};
use crate::restore::RestoreError;
use crate::restore::decode::read_shard;
use crate::restore::fetch::{self, Batch, CheckGroup, Part, Plan};
use crate::restore::reshard::{self, Source};
use store::{Store, StoreError, with_retries};

/// Batches fetched ahead. They are the memory that reading takes.
const BATCHES_AT_ONCE: usize = 4;
/// Requests of one batch at once. With all batches these are at most 64 connections.
const REQUESTS_AT_ONCE: usize = 16;

/// Where a part of a tensor is to be read to.
#[derive(Debug)]
pub struct PieceTarget<'a> {
    /// The tensor's name in the checkpoint.
    pub name: &'a str,
    /// Type of its elements, which must be the saved one.
    pub dtype: Dtype,
    /// Shape of the whole tensor, which must be the saved one.
    pub shape: Vec<u64>,
    /// The part.
    pub slice: Slice,
    /// Memory for the part's elements, row-major, little-endian.
    pub out: &'a mut [u8],
}

impl<'a> PieceTarget<'a> {
    /// A target for a whole tensor.
    pub fn whole(name: &'a str, shape: &[usize], out: &'a mut [f32]) -> Self {
        let shape: Vec<u64> = shape.iter().map(|extent| *extent as u64).collect();
        let (slice, out) = (Slice::whole(&shape), bytemuck::cast_slice_mut(out));
        Self { name, dtype: Dtype::F32, shape, slice, out }
    }
}

/// How many bytes may be read without need, to save requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadOptions {
    /// This rank, which decides what replicas are read.
    pub reader: Rank,
    /// How much more than needed may be fetched, in percent. Small gaps between needed ranges are
    /// fetched too, which saves requests. The edges of tiles are included.
    pub extra_percent: u64,
    /// Most requests. If more were needed, the smallest gaps are fetched even beyond that percentage.
    pub requests_max: usize,
}

impl ReadOptions {
    /// At most 1.1 times the bytes needed, and 65,536 requests, which take S3 about 30 seconds.
    pub fn of(reader: Rank) -> Self {
        Self { reader, extra_percent: 10, requests_max: 1 << 16 }
    }
}

/// What was read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadStats {
    /// Bytes of the parts asked for.
    pub needed: u64,
    /// Bytes of shards fetched, without the checksums of parts.
    pub fetched: u64,
    /// Bytes of checksums of parts fetched.
    pub checks: u64,
    /// Requests for both.
    pub requests: u64,
}

/// Fills the targets, whose lengths must be right. With `all`, shards are read completely, except
/// former ones of which little is used.
pub(crate) async fn read(
    store: &Store,
    manifest: &Manifest,
    targets: &mut [PieceTarget<'_>],
    options: &ReadOptions,
    all: bool,
) -> Result<ReadStats, RestoreError> {
    let want = |target: &PieceTarget<'_>| {
        TensorEntry::new(target.name, target.dtype, &target.shape, Some(target.slice.clone()))
    };
    let wants: Vec<TensorEntry> = targets.iter().map(want).collect();
    let shards: Arc<[ShardEntry]> = manifest.objects().into();
    let shards = &shards;
    let sources = reshard::sources(shards, &wants, options.reader)
        .map_err(|problem| RestoreError::Tensors { key: manifest.key(), problem })?;
    let Plan { whole, checks, batches, needed } = fetch::plan(shards, sources, options, all);
    let mut stats = ReadStats { needed, ..ReadStats::default() };
    for (shard, sources) in whole {
        let entry = &shards[shard];
        let write = |want: usize, at: u64, bytes: &[u8]| {
            let place = usize::try_from(at).ok().and_then(|at| targets[want].out.get_mut(at..));
            let place = place.and_then(|out| out.get_mut(..bytes.len()));
            let place =
                place.ok_or_else(|| io::Error::other("a tensor is larger than its target"))?;
            place.copy_from_slice(bytes);
            Ok(())
        };
        stats.fetched += entry.stored_bytes;
        stats.requests += 1;
        read_shard(store, entry, &mut scatter(entry, &sources, &wants, write)).await?;
    }
    stats.checks = checks.iter().map(CheckGroup::bytes).sum();
    stats.requests += checks.len() as u64;
    let checks: Vec<_> =
        checks.into_iter().map(|group| fetch_checks(store, shards, group).boxed()).collect();
    let checks: Vec<Checksums> =
        stream::iter(checks).buffered(REQUESTS_AT_ONCE).try_collect().await?;
    let checks: Arc<Checksums> = Arc::new(checks.into_iter().flatten().collect());
    for batch in &batches {
        stats.fetched += batch.ranges.iter().map(|range| range.end - range.start).sum::<u64>();
        stats.requests += batch.ranges.len() as u64;
    }
    let fetches = batches.into_iter().map(|batch| {
        let (task_store, task_shards, shard) = (store.clone(), shards.clone(), batch.shard);
        let checks = checks.clone();
        let task = async move {
            let entry = &task_shards[shard];
            let fetched = Fetched::fetch(&task_store, entry, batch).await?;
            fetched.check(entry, &checks)?;
            Ok::<_, StoreError>(fetched)
        };
        // In a task of its own, so that batches are fetched and checked while others are copied.
        let task = tokio::spawn(task);
        async move { store.attempt("read", &shards[shard].key).joined(task).await? }
    });
    let mut fetches = stream::iter(fetches).buffered(BATCHES_AT_ONCE);
    while let Some(fetched) = fetches.next().await {
        fetched?.copy(shards, &wants, targets)?;
    }
    Ok(stats)
}

/// The checksums of tiles, by shard, tensor and way to divide it.
type Checksums = BTreeMap<(usize, usize, usize), Bytes>;

/// Reads and checks a group of checksums with one request.
async fn fetch_checks(
    store: &Store,
    shards: &[ShardEntry],
    group: CheckGroup,
) -> Result<Checksums, StoreError> {
    let CheckGroup { shard, places } = group;
    let (Some((_, first)), Some((_, last))) = (places.first(), places.last()) else {
        return Ok(Checksums::new());
    };
    let (entry, range) = (&shards[shard], first.start..last.end);
    let bytes = fetch_range(store, entry, range.clone()).await?;
    let mut found = Checksums::new();
    for ((tensor, way), place) in places {
        let (start, end) = (place.start - range.start, place.end - range.start);
        let own = bytes.slice(start as usize..end as usize);
        let piece = &entry.tensors[tensor];
        if piece.checks[way].crc32c != crc32c::crc32c(&own) {
            return Err(damaged(entry, piece, "the checksums"));
        }
        found.insert((shard, tensor, way), own);
    }
    Ok(found)
}

async fn fetch_range(
    store: &Store,
    entry: &ShardEntry,
    range: Range<u64>,
) -> Result<Bytes, StoreError> {
    with_retries(|| store.get_range(&entry.key, range.clone(), entry.stored_bytes)).await
}

fn damaged(entry: &ShardEntry, piece: &TensorEntry, what: &str) -> StoreError {
    let (rank, place, name) = (entry.rank, piece.place(), &piece.name);
    let problem = format!(
        "the shard of {rank} is damaged: {what} of tensor `{name}` (part {place}) are not those that \
         were written"
    );
    StoreError::corrupt(&entry.key, problem)
}

/// A batch and its bytes, one buffer per request.
struct Fetched {
    batch: Batch,
    buffers: Vec<Bytes>,
}

impl Fetched {
    async fn fetch(store: &Store, entry: &ShardEntry, batch: Batch) -> Result<Self, StoreError> {
        let fetches: Vec<_> = batch
            .ranges
            .iter()
            .map(|range| fetch_range(store, entry, range.clone()).boxed())
            .collect();
        let buffers = stream::iter(fetches).buffered(REQUESTS_AT_ONCE).try_collect().await?;
        Ok(Self { batch, buffers })
    }

    /// Bytes of the shard, which must be part of one request.
    fn bytes(&self, range: Range<u64>) -> Option<&[u8]> {
        let index = self.batch.ranges.partition_point(|fetched| fetched.end <= range.start);
        let start = range.start.checked_sub(self.batch.ranges.get(index)?.start)?;
        let end = start + (range.end - range.start);
        self.buffers.get(index)?.get(start as usize..end as usize)
    }

    /// Compares every tile with its checksum.
    fn check(&self, entry: &ShardEntry, checks: &Checksums) -> Result<(), StoreError> {
        for part in &self.batch.parts {
            let piece = &entry.tensors[part.tensor];
            let sums = self.sums(entry, part);
            if sums.is_none() || sums != self.expected_sums(piece, part, checks) {
                return Err(damaged(entry, piece, &format!("elements {}", part.cover)));
            }
        }
        Ok(())
    }

    fn sums(&self, entry: &ShardEntry, part: &Part) -> Option<Vec<u32>> {
        let piece = &entry.tensors[part.tensor];
        let tile = &piece.checks.get(part.way)?.tile;
        let mut sums = TileSums::new(&part.cover.length, tile, piece.dtype.bytes());
        for range in fetch::ranges(entry, part) {
            sums.update(self.bytes(range)?);
        }
        Some(sums.finish())
    }

    /// The stored checksums of a part's tiles.
    fn expected_sums(
        &self,
        piece: &TensorEntry,
        part: &Part,
        checks: &Checksums,
    ) -> Option<Vec<u32>> {
        let tile = &piece.checks.get(part.way)?.tile;
        let (tiles, all) = tiles::in_tiles(&part.cover, &piece.place(), tile);
        let bytes = checks.get(&(self.batch.shard, part.tensor, part.way))?;
        let runs = Runs::between(&tiles, &all, &tiles);
        let mut sums = Vec::with_capacity(tiles.elements() as usize);
        for (at, _) in runs.iter() {
            let (start, end) = (at * CHECKSUM_BYTES, (at + runs.length) * CHECKSUM_BYTES);
            for sum in bytes.get(start as usize..end as usize)?.chunks_exact(4) {
                sums.push(u32::from_le_bytes(sum.try_into().ok()?));
            }
        }
        Some(sums)
    }

    fn copy(
        &self,
        shards: &[ShardEntry],
        wants: &[TensorEntry],
        targets: &mut [PieceTarget<'_>],
    ) -> Result<(), StoreError> {
        let entry = &shards[self.batch.shard];
        for part in &self.batch.parts {
            let piece = &entry.tensors[part.tensor];
            let element = piece.dtype.bytes();
            for (want, slice) in &part.copies {
                let runs = Runs::between(slice, &piece.place(), &wants[*want].place());
                let length = runs.length * element;
                for (from, to) in runs.iter() {
                    let (from, to) = (piece.offset + from * element, to * element);
                    let out = targets[*want].out.get_mut(to as usize..(to + length) as usize);
                    let (Some(bytes), Some(out)) = (self.bytes(from..from + length), out) else {
                        return Err(damaged(entry, piece, &format!("elements {slice}")));
                    };
                    out.copy_from_slice(bytes);
                }
            }
        }
        Ok(())
    }
}

/// What one wanted piece takes from a tensor: runs of `length` bytes, with their positions in both.
struct Tap {
    want: usize,
    length: u64,
    runs: Peekable<Box<dyn Iterator<Item = (u64, u64)> + Send>>,
}

/// Copies wanted pieces from a shard that [`read_shard`] reads. `write` gets the index of a wanted
/// piece, the position in it, and the bytes.
pub(crate) fn scatter(
    entry: &ShardEntry,
    sources: &[Source],
    wants: &[TensorEntry],
    mut write: impl FnMut(usize, u64, &[u8]) -> io::Result<()> + Send,
) -> impl FnMut(usize, u64, &[u8]) -> io::Result<()> + Send {
    let mut taps: Vec<Vec<Tap>> = entry.tensors.iter().map(|_| Vec::new()).collect();
    for source in sources {
        let piece = &entry.tensors[source.tensor];
        let element = piece.dtype.bytes();
        let runs = Runs::between(&source.slice, &piece.place(), &wants[source.want].place());
        let length = runs.length * element;
        let bytes = runs.iter().map(move |(from, to)| (from * element, to * element));
        let runs: Box<dyn Iterator<Item = (u64, u64)> + Send> = Box::new(bytes);
        taps[source.tensor].push(Tap { want: source.want, length, runs: runs.peekable() });
    }
    move |tensor, offset, bytes| {
        let end = offset + bytes.len() as u64;
        for tap in taps.get_mut(tensor).into_iter().flatten() {
            while let Some((from, to)) = tap.runs.peek().copied() {
                let (start, stop) = (from.max(offset), (from + tap.length).min(end));
                if start < stop {
                    let run = &bytes[(start - offset) as usize..(stop - offset) as usize];
                    write(tap.want, to + (start - from), run)?;
                }
                if from + tap.length > end {
                    break;
                }
                tap.runs.next();
            }
        }
        Ok(())
    }
}
