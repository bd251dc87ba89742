//! Plans the range requests that a reader sends for each shard. Performs no I/O.
//!
//! A *tile* is a box of a tensor with its own checksum. Readers fetch whole tiles so that they can
//! verify every byte. To save requests, gaps between needed ranges are fetched too, smallest first,
//! up to a tenth (by default) of the needed bytes. Reading a few columns of long rows still takes
//! one request per row, so `max_requests` caps the total.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::format::TensorEntry;
use crate::format::manifest::ShardEntry;
use crate::format::slice::{Slice, StridedCopy};
use crate::format::tiles;
use crate::restore::read::ReadOptions;
use crate::restore::reshard::PieceSource;

/// The number of bytes fetched, verified and copied as one batch, excluding gaps.
const BATCH_BYTES: u64 = 8 << 20;
/// Largest gap between checksums that are fetched with one request.
const MAX_CHECKSUM_GAP_BYTES: u64 = 4 << 10;
/// Largest gap that is fetched to save a request. Fetching a larger gap takes longer than sending
/// another request.
const MAX_GAP_BYTES: u64 = 1 << 20;

/// The reads needed for a restore.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct FetchPlan {
    /// The index of each shard that is read completely, with the pieces needed from it.
    pub whole_shards: Vec<(usize, Vec<PieceSource>)>,
    /// The tile checksums of the partially read shards, one request per group.
    pub checksum_groups: Vec<ChecksumGroup>,
    /// The tensor data of the partially read shards.
    pub batches: Vec<FetchBatch>,
    /// Bytes that the caller needs.
    pub needed_bytes: u64,
}

/// The (tensor, tiling) indices, and the byte range of their checksums in the shard.
pub(crate) type ChecksumLocation = ((usize, usize), Range<u64>);

/// Checksums that are near each other in a shard.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ChecksumGroup {
    /// Index of the shard.
    pub shard: usize,
    pub locations: Vec<ChecksumLocation>,
}

impl ChecksumGroup {
    /// Returns the size of the range that spans all checksums in the group.
    pub fn bytes(&self) -> u64 {
        let ends = (self.locations.first(), self.locations.last());
        ends.0.zip(ends.1).map_or(0, |((_, first), (_, last))| last.end - first.start)
    }
}

/// Parts of one shard that are read together.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FetchBatch {
    /// Index of the shard.
    pub shard: usize,
    pub parts: Vec<TileRegion>,
    /// Bytes to fetch, one request each, in ascending order.
    pub ranges: Vec<Range<u64>>,
}

/// Whole tiles of a stored piece, and what is needed from them.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct TileRegion {
    /// The tensor's index in the shard. `tiling` selects one of its tilings.
    pub tensor: usize,
    pub tiling: usize,
    /// The tile-aligned box to fetch.
    pub cover: Slice,
    /// The index of each target, with the elements to copy to it.
    pub copies: Vec<(usize, Slice)>,
}

/// Plans the reads for all sources. `read_whole_shards` forces shards to be read in full. Shards
/// reused from earlier checkpoints are exempt, because this checkpoint may use only part of them.
pub(crate) fn plan_fetches(
    shards: &[ShardEntry],
    sources: Vec<PieceSource>,
    options: &ReadOptions,
    read_whole_shards: bool,
) -> FetchPlan {
    let mut by_shard: BTreeMap<usize, Vec<PieceSource>> = BTreeMap::new();
    let mut plan = FetchPlan::default();
    for source in sources {
        by_shard.entry(source.shard).or_default().push(source);
    }

    let with_overhead =
        |bytes: u64| bytes.saturating_add(bytes.saturating_mul(options.extra_percent) / 100);
    let mut partial_needed_bytes = 0;
    let mut partial_fetched_bytes = 0;
    for (shard, sources) in by_shard {
        let entry = &shards[shard];
        let requested_bytes: u64 = sources.iter().map(|source| source_bytes(entry, source)).sum();
        plan.needed_bytes += requested_bytes;
        let supports_partial_reads =
            sources.iter().all(|s| !entry.tensors[s.tensor].tilings.is_empty());
        let must_read_whole = read_whole_shards && entry.used_indices.is_none();
        if must_read_whole
            || entry.stored_bytes <= with_overhead(requested_bytes)
            || !supports_partial_reads
        {
            plan.whole_shards.push((shard, sources));
            continue;
        }

        let parts = tile_regions(entry, sources);
        let checksum_groups = group_checksums(shard, entry, &parts);
        partial_needed_bytes += requested_bytes;
        partial_fetched_bytes += parts.iter().map(|part| cover_bytes(entry, part)).sum::<u64>();
        partial_fetched_bytes += checksum_groups.iter().map(ChecksumGroup::bytes).sum::<u64>();
        plan.checksum_groups.extend(checksum_groups);
        plan.batches.extend(group_into_batches(shard, entry, parts));
    }

    close_gaps(
        &mut plan.batches,
        with_overhead(partial_needed_bytes).saturating_sub(partial_fetched_bytes),
        options.max_requests,
    );
    plan
}

fn source_bytes(entry: &ShardEntry, source: &PieceSource) -> u64 {
    source.slice.elements() * entry.tensors[source.tensor].dtype.bytes()
}

fn cover_bytes(entry: &ShardEntry, part: &TileRegion) -> u64 {
    part.cover.elements() * entry.tensors[part.tensor].dtype.bytes()
}

fn tiling_checksum_bytes(entry: &ShardEntry, tensor: usize, tiling: usize) -> u64 {
    let piece = &entry.tensors[tensor];
    piece.tilings[tiling].bytes(&piece.stored_slice().length)
}

/// Finds the checksums for parts of one shard, and groups those that are near each other.
fn group_checksums(shard: usize, entry: &ShardEntry, parts: &[TileRegion]) -> Vec<ChecksumGroup> {
    let used_tilings: BTreeSet<_> = parts.iter().map(|part| (part.tensor, part.tiling)).collect();
    let mut position = entry.tensors.last().map_or(0, |last| last.offset + last.bytes);
    let mut groups: Vec<ChecksumGroup> = Vec::new();
    for (tensor, piece) in entry.tensors.iter().enumerate() {
        let length = piece.stored_slice().length;
        for (tiling, checksums) in piece.tilings.iter().enumerate() {
            let location = ((tensor, tiling), position..position + checksums.bytes(&length));
            position = location.1.end;
            if !used_tilings.contains(&(tensor, tiling)) {
                continue;
            }

            let group = groups.last_mut().filter(|group| {
                let last = group.locations.last();
                last.is_some_and(|(_, last)| location.1.start - last.end <= MAX_CHECKSUM_GAP_BYTES)
            });
            match group {
                Some(group) => group.locations.push(location),
                None => groups.push(ChecksumGroup { shard, locations: vec![location] }),
            }
        }
    }
    groups
}

/// Returns disjoint, tile-aligned boxes that contain the sources, each no larger than a batch where
/// possible.
fn tile_regions(entry: &ShardEntry, sources: Vec<PieceSource>) -> Vec<TileRegion> {
    let mut by_tensor: BTreeMap<usize, Vec<PieceSource>> = BTreeMap::new();
    for source in sources {
        by_tensor.entry(source.tensor).or_default().push(source);
    }

    let mut parts = Vec::new();
    for (tensor, mut sources) in by_tensor {
        let piece = &entry.tensors[tensor];
        // Cover the largest sources first, so that the others add little.
        sources.sort_by_key(|source| Reverse(source.slice.elements()));
        let candidates = (0..piece.tilings.len())
            .map(|tiling| (tiling, covering_boxes(piece, tiling, &sources)));
        let cost = |(tiling, covers): &(usize, Vec<Slice>)| {
            let elements: u64 = covers.iter().map(Slice::elements).sum();
            elements * piece.dtype.bytes() + tiling_checksum_bytes(entry, tensor, *tiling)
        };
        let Some((tiling, covers)) = candidates.min_by_key(cost) else { continue };

        let tile = &piece.tilings[tiling].tile;
        let max_elements = BATCH_BYTES / piece.dtype.bytes();
        let covers = covers.into_iter().flat_map(|cover| split_box(cover, tile, max_elements));
        parts.extend(covers.map(|cover| {
            let copy = |s: &PieceSource| Some((s.target_index, s.slice.intersection(&cover)?));
            let copies = sources.iter().filter_map(copy).collect();
            TileRegion { tensor, tiling, cover, copies }
        }));
    }
    parts
}

/// Returns disjoint boxes, aligned to `tiling`, that contain all sources of one piece.
fn covering_boxes(piece: &TensorEntry, tiling: usize, sources: &[PieceSource]) -> Vec<Slice> {
    let stored_slice = piece.stored_slice();
    let tile = &piece.tilings[tiling].tile;
    let mut covers: Vec<Slice> = Vec::new();
    for source in sources {
        let mut uncovered = vec![tiles::expand_to_tiles(&source.slice, &stored_slice, tile)];
        for cover in &covers {
            uncovered = uncovered.iter().flat_map(|slice| slice.subtract(cover)).collect();
        }
        covers.extend(uncovered);
    }
    covers
}

/// Splits a box at tile boundaries, along the first dimension that spans several tiles.
fn split_box(cover: Slice, tile: &[u64], max_elements: u64) -> Vec<Slice> {
    let elements = cover.elements();
    let dim = (0..tile.len()).find(|dim| cover.length[*dim] > tile[*dim]);
    let (Some(dim), true) = (dim, elements > max_elements) else { return vec![cover] };

    let length = cover.length[dim];
    let tile_length = tile[dim];
    let elements_per_tile_layer = elements / length * tile_length;
    let step = (max_elements / elements_per_tile_layer.max(1)).max(1) * tile_length;
    let slice_at = |start: u64| {
        let mut slice = cover.clone();
        slice.offset[dim] += start;
        slice.length[dim] = step.min(length - start);
        slice
    };
    let slices = (0..length.div_ceil(step)).map(|index| slice_at(index * step));
    // A box that is one tile wide may still be too large.
    slices
        .flat_map(|slice| {
            if slice.length[dim] < length {
                split_box(slice, tile, max_elements)
            } else {
                vec![slice]
            }
        })
        .collect()
}

/// Returns a region's byte ranges in the shard, in the region's row-major order.
pub(crate) fn byte_ranges<'a>(
    entry: &'a ShardEntry,
    part: &TileRegion,
) -> impl Iterator<Item = Range<u64>> + use<'a> {
    let piece = &entry.tensors[part.tensor];
    let offset = piece.offset;
    let element_bytes = piece.dtype.bytes();
    let runs = StridedCopy::between(&part.cover, &piece.stored_slice(), &part.cover);
    let length = runs.length * element_bytes;
    runs.iter().map(move |(position, _)| {
        offset + position * element_bytes..offset + position * element_bytes + length
    })
}

/// Groups parts that are near each other into batches.
fn group_into_batches(shard: usize, entry: &ShardEntry, parts: Vec<TileRegion>) -> Vec<FetchBatch> {
    let start_offset =
        |part: &TileRegion| byte_ranges(entry, part).next().map_or(0, |range| range.start);
    let mut parts: Vec<(u64, TileRegion)> =
        parts.into_iter().map(|part| (start_offset(&part), part)).collect();
    parts.sort_by_key(|(start, _)| *start);

    let mut batches: Vec<FetchBatch> = Vec::new();
    let mut batch_bytes = 0;
    for (_, part) in parts {
        let bytes = cover_bytes(entry, &part);
        batch_bytes += bytes;
        match batches.last_mut() {
            Some(batch) if batch_bytes <= BATCH_BYTES => batch.parts.push(part),
            _ => {
                batch_bytes = bytes;
                batches.push(FetchBatch { shard, parts: vec![part], ranges: Vec::new() });
            }
        }
    }

    for batch in &mut batches {
        let part_ranges = batch.parts.iter().flat_map(|part| byte_ranges(entry, part));
        batch.ranges = part_ranges.filter(|range| !range.is_empty()).collect();
        batch.ranges.sort_by_key(|range| range.start);
        merge_ranges(&mut batch.ranges, |gap, _| gap == 0);
    }
    batches
}

/// Merges neighbouring ranges if `should_fetch_gap` returns true. It receives the gap's size and
/// the index of the range after the gap.
fn merge_ranges(
    ranges: &mut Vec<Range<u64>>,
    mut should_fetch_gap: impl FnMut(u64, usize) -> bool,
) {
    let mut merged: Vec<Range<u64>> = Vec::with_capacity(ranges.len());
    for (index, range) in ranges.drain(..).enumerate() {
        match merged.last_mut() {
            Some(last) if should_fetch_gap(range.start - last.end, index) => last.end = range.end,
            _ => merged.push(range),
        }
    }
    *ranges = merged;
}

/// Merges requests across gaps, smallest first, until `byte_budget` is spent. Exceeds the budget
/// while there are more than `max_requests` requests.
fn close_gaps(batches: &mut [FetchBatch], mut byte_budget: u64, max_requests: usize) {
    // Each gap is (size in bytes, batch index, index of the range after the gap).
    let mut gaps: Vec<(u64, usize, usize)> = Vec::new();
    let mut requests = 0;
    for (batch, FetchBatch { ranges, .. }) in batches.iter().enumerate() {
        let pairs = ranges.windows(2).enumerate();
        gaps.extend(pairs.map(|(index, pair)| (pair[1].start - pair[0].end, batch, index + 1)));
        requests += ranges.len();
    }
    gaps.sort_unstable();

    let gaps_to_close = gaps.iter().take_while(|(gap, ..)| {
        let should_close =
            requests > max_requests || (*gap <= byte_budget && *gap <= MAX_GAP_BYTES);
        byte_budget = byte_budget.saturating_sub(*gap);
        requests -= usize::from(should_close);
        should_close
    });

    let mut gaps_by_batch: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (_, batch, index) in gaps_to_close {
        gaps_by_batch.entry(*batch).or_default().push(*index);
    }
    for (batch, mut indices) in gaps_by_batch {
        indices.sort_unstable();
        merge_ranges(&mut batches[batch].ranges, |_, index| indices.binary_search(&index).is_ok());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(starts: &[u64]) -> FetchBatch {
        let ranges = starts.iter().map(|start| *start..start + 10).collect();
        FetchBatch { shard: 0, parts: Vec::new(), ranges }
    }

    #[test]
    fn small_gaps_are_fetched_up_to_the_limit_or_if_there_are_too_many_requests() {
        // The first batch has gaps of 5, 40 and 20 bytes, the second of 5 and 7, and the third has
        // none.
        let initial_batches = [batch(&[0, 15, 65, 95]), batch(&[200, 215, 232]), batch(&[900])];
        let request_counts = |byte_budget, max_requests| {
            let mut batches = initial_batches.clone();
            close_gaps(&mut batches, byte_budget, max_requests);
            batches.map(|batch| batch.ranges.len())
        };

        assert_eq!(request_counts(0, 100), [4, 3, 1]);
        assert_eq!(request_counts(9, 100), [3, 3, 1]);
        assert_eq!(request_counts(17, 100), [3, 1, 1]);
        assert_eq!(request_counts(37, 100), [2, 1, 1]);
        assert_eq!(request_counts(1000, 100), [1, 1, 1]);
        assert_eq!(request_counts(0, 4), [2, 1, 1]);
        assert_eq!(request_counts(0, 1), [1, 1, 1], "batches are not joined");
    }

    #[test]
    fn large_box_is_split_at_tile_boundaries() {
        let cover = Slice { offset: vec![8, 0], length: vec![30, 100] };
        let parts = split_box(cover.clone(), &[4, 10], 900);
        assert_eq!(parts.len(), 4);
        assert!(parts.iter().all(|part| part.elements() <= 900 && part.offset[0] % 4 == 0));
        assert_eq!(parts.iter().map(Slice::elements).sum::<u64>(), cover.elements());

        // A row of tiles is too large, so it is cut along the next dimension, too.
        let parts = split_box(cover.clone(), &[4, 10], 100);
        assert!(parts.iter().all(|part| part.elements() <= 100 && part.offset[1] % 10 == 0));
        assert_eq!(parts.iter().map(Slice::elements).sum::<u64>(), cover.elements());
        assert_eq!(split_box(cover.clone(), &[40, 100], 100), [cover], "one tile");
    }
}
