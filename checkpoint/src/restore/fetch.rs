//! Plans the range requests that a reader sends for each shard. Performs no I/O.
//!
//! A *tile* is a box of a tensor with its own checksum. Readers fetch whole tiles so that they can
//! verify every byte. To save requests, gaps between needed ranges are fetched too, smallest first,
//! up to a tenth (by default) of the needed bytes. Some columns of a matrix are one range per row,
//! so a read with more than `max_ranges` ranges fetches all small gaps, whatever their total size.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::format::TensorEntry;
use crate::format::manifest::ShardEntry;
use crate::format::slice::{Slice, StridedCopy};
use crate::format::tiles;
use crate::restore::read::ReadOptions;
use crate::restore::reshard::PieceSource;

/// The number of bytes fetched, verified and copied as one batch, including gaps. A batch can
/// reach twice this size, to keep the regions of the same rows together.
const BATCH_BYTES: u64 = 8 << 20;
/// Reading this many bytes more is cheaper than another request.
const SMALL_GAP_BYTES: u64 = 256 << 10;
/// Checksums this close together share a request, whatever the options say.
const SMALL_CHECKSUM_GAP_BYTES: u64 = 4 << 10;
/// A request for checksums is not extended once it has this size.
const CHECKSUM_GROUP_BYTES: u64 = 2 << 20;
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

impl FetchBatch {
    /// Returns the total size of the requests.
    pub fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.end - range.start).sum()
    }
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
    let mut partial_shards = Vec::new();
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

        partial_needed_bytes += requested_bytes;
        partial_shards.push((shard, tile_regions(entry, sources)));
    }

    let has_many_ranges = partial_shards
        .iter()
        .flat_map(|(shard, parts)| parts.iter().flat_map(|part| byte_ranges(&shards[*shard], part)))
        .nth(options.max_ranges)
        .is_some();
    let small_gap_bytes = if has_many_ranges { SMALL_GAP_BYTES } else { 0 };

    let mut partial_fetched_bytes = 0;
    for (shard, parts) in partial_shards {
        let entry = &shards[shard];
        let checksum_groups = group_checksums(shard, entry, &parts, small_gap_bytes);
        let batches = group_into_batches(shard, entry, parts, small_gap_bytes);
        partial_fetched_bytes += batches.iter().map(FetchBatch::bytes).sum::<u64>();
        partial_fetched_bytes += checksum_groups.iter().map(ChecksumGroup::bytes).sum::<u64>();
        plan.checksum_groups.extend(checksum_groups);
        plan.batches.extend(batches);
    }

    close_gaps(
        &mut plan.batches,
        with_overhead(partial_needed_bytes).saturating_sub(partial_fetched_bytes),
    );
    plan
}

fn source_bytes(entry: &ShardEntry, source: &PieceSource) -> u64 {
    source.slice.elements() * entry.tensors[source.tensor].dtype.bytes()
}

fn tiling_checksum_bytes(entry: &ShardEntry, tensor: usize, tiling: usize) -> u64 {
    let piece = &entry.tensors[tensor];
    piece.tilings[tiling].bytes(&piece.stored_slice().length)
}

/// Finds the checksums for parts of one shard, and groups those that are near each other.
fn group_checksums(
    shard: usize,
    entry: &ShardEntry,
    parts: &[TileRegion],
    small_gap_bytes: u64,
) -> Vec<ChecksumGroup> {
    let max_gap = small_gap_bytes.max(SMALL_CHECKSUM_GAP_BYTES);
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
                last.is_some_and(|(_, last)| location.1.start - last.end <= max_gap)
                    && group.bytes() < CHECKSUM_GROUP_BYTES
            });
            match group {
                Some(group) => group.locations.push(location),
                None => groups.push(ChecksumGroup { shard, locations: vec![location] }),
            }
        }
    }
    groups
}

/// Returns disjoint, tile-aligned boxes that contain the sources. Each lies within one *band*:
/// consecutive rows of the stored piece that fit into a batch.
fn tile_regions(entry: &ShardEntry, sources: Vec<PieceSource>) -> Vec<TileRegion> {
    let mut by_tensor: BTreeMap<usize, Vec<PieceSource>> = BTreeMap::new();
    for source in sources {
        by_tensor.entry(source.tensor).or_default().push(source);
    }

    let mut parts = Vec::new();
    for (tensor, mut sources) in by_tensor {
        let piece = &entry.tensors[tensor];
        let stored_slice = piece.stored_slice();
        let max_elements = BATCH_BYTES / piece.dtype.bytes();

        // Cover the largest sources first, so that the others add little.
        sources.sort_by_key(|source| Reverse(source.slice.elements()));
        let candidates = (0..piece.tilings.len())
            .map(|tiling| (tiling, covering_boxes(piece, tiling, &sources)));
        let cost = |(tiling, covers): &(usize, Vec<Slice>)| {
            let elements: u64 = covers.iter().map(Slice::elements).sum();
            let bytes =
                elements * piece.dtype.bytes() + tiling_checksum_bytes(entry, tensor, *tiling);
            let tile = &piece.tilings[*tiling].tile;
            let exceeds_batch = min_band_elements(&stored_slice.length, tile) > max_elements;
            (exceeds_batch, bytes)
        };
        let Some((tiling, covers)) = candidates.min_by_key(cost) else { continue };

        let bands = split_box(stored_slice, &piece.tilings[tiling].tile, max_elements);
        let regions = bands
            .iter()
            .flat_map(|band| covers.iter().filter_map(move |cover| cover.intersection(band)));
        parts.extend(regions.map(|cover| {
            let copy = |s: &PieceSource| Some((s.target_index, s.slice.intersection(&cover)?));
            let copies = sources.iter().filter_map(copy).collect();
            TileRegion { tensor, tiling, cover, copies }
        }));
    }
    parts
}

/// Returns the size of the shortest contiguous run of a piece that consists of whole tiles.
fn min_band_elements(length: &[u64], tile: &[u64]) -> u64 {
    let Some(dim) = tile.iter().position(|extent| *extent > 1) else { return 1 };
    tile[dim].saturating_mul(length.iter().skip(dim + 1).product())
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

/// Returns the range from a region's first byte in the shard to its last.
fn byte_span(entry: &ShardEntry, part: &TileRegion) -> Range<u64> {
    byte_ranges(entry, part).reduce(|span, range| span.start..range.end).unwrap_or_default()
}

/// Groups parts that are near each other into batches, and merges requests across small gaps.
fn group_into_batches(
    shard: usize,
    entry: &ShardEntry,
    parts: Vec<TileRegion>,
    small_gap_bytes: u64,
) -> Vec<FetchBatch> {
    let mut parts: Vec<(Range<u64>, TileRegion)> =
        parts.into_iter().map(|part| (byte_span(entry, &part), part)).collect();
    parts.sort_by_key(|(span, _)| span.start);

    let mut batches: Vec<FetchBatch> = Vec::new();
    let mut batch_bytes = 0;
    let mut batch_end: u64 = 0;
    for (span, part) in parts {
        // In separate batches, parts of the same rows would each fetch those rows.
        let is_interleaved = span.start < batch_end;
        let may_fetch_gap = span.start <= batch_end + MAX_GAP_BYTES;
        let fetch_start = if may_fetch_gap { batch_end } else { span.start };
        batch_end = batch_end.max(span.end);
        batch_bytes += batch_end - fetch_start;

        match batches.last_mut() {
            Some(batch) if is_interleaved || batch_bytes <= BATCH_BYTES => batch.parts.push(part),
            _ => {
                batch_bytes = span.end - span.start;
                batches.push(FetchBatch { shard, parts: vec![part], ranges: Vec::new() });
            }
        }
    }

    for batch in &mut batches {
        let part_ranges = batch.parts.iter().flat_map(|part| byte_ranges(entry, part));
        batch.ranges = part_ranges.filter(|range| !range.is_empty()).collect();
        batch.ranges.sort_by_key(|range| range.start);
        merge_ranges(&mut batch.ranges, |gap, _| gap <= small_gap_bytes);
    }
    batches
}

/// Merges neighbouring ranges if `should_fetch_gap` returns true. It receives the gap's size and
/// the index of the range after the gap.
fn merge_ranges(
    ranges: &mut Vec<Range<u64>>,
    mut should_fetch_gap: impl FnMut(u64, usize) -> bool,
) {
    let mut merged: Vec<Range<u64>> = Vec::new();
    for (index, range) in ranges.drain(..).enumerate() {
        match merged.last_mut() {
            Some(last) if should_fetch_gap(range.start - last.end, index) => last.end = range.end,
            _ => merged.push(range),
        }
    }
    *ranges = merged;
}

/// Merges requests across gaps, smallest first, until `byte_budget` is spent.
fn close_gaps(batches: &mut [FetchBatch], mut byte_budget: u64) {
    // Each gap is (size in bytes, batch index, index of the range after the gap).
    let mut gaps: Vec<(u64, usize, usize)> = Vec::new();
    for (batch, FetchBatch { ranges, .. }) in batches.iter().enumerate() {
        let pairs = ranges.windows(2).enumerate();
        gaps.extend(pairs.map(|(index, pair)| (pair[1].start - pair[0].end, batch, index + 1)));
    }
    gaps.sort_unstable();

    let gaps_to_close = gaps.iter().take_while(|(gap, ..)| {
        let should_close = *gap <= byte_budget && *gap <= MAX_GAP_BYTES;
        byte_budget = byte_budget.saturating_sub(*gap);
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
    use api::Rank;
    use api::job::Compression;

    use super::*;
    use crate::format::compute_layout;
    use crate::{Dtype, TileChecksums};

    fn batch(starts: &[u64]) -> FetchBatch {
        let ranges = starts.iter().map(|start| *start..start + 10).collect();
        FetchBatch { shard: 0, parts: Vec::new(), ranges }
    }

    #[test]
    fn small_gaps_are_fetched_up_to_the_limit() {
        // The first batch has gaps of 5, 40 and 20 bytes, the second of 5 and 7, and the third has
        // none.
        let initial_batches = [batch(&[0, 15, 65, 95]), batch(&[200, 215, 232]), batch(&[900])];
        let request_counts = |byte_budget| {
            let mut batches = initial_batches.clone();
            close_gaps(&mut batches, byte_budget);
            batches.map(|batch| batch.ranges.len())
        };

        assert_eq!(request_counts(0), [4, 3, 1]);
        assert_eq!(request_counts(9), [3, 3, 1]);
        assert_eq!(request_counts(17), [3, 1, 1]);
        assert_eq!(request_counts(37), [2, 1, 1]);
        assert_eq!(request_counts(1000), [1, 1, 1], "batches are not joined");
    }

    #[test]
    fn columns_of_a_large_matrix_are_fetched_once_in_bounded_batches() {
        // Five fused gate and up projections of Llama 3 70B, for one of eight tensor-parallel ranks.
        let shape = [5 * 8_192, 57_344];
        let sources = [0..3_584, 28_672..32_256].map(|columns| {
            let slice = Slice::along_dimension(&shape, 1, columns);
            PieceSource { target_index: 0, shard: 0, tensor: 0, slice }
        });

        let tilings = tiles::choose_tilings(&shape, 4);
        let tilings = tilings.into_iter().map(|tile| TileChecksums { tile, crc32c: 0 }).collect();
        let piece = TensorEntry { tilings, ..TensorEntry::new("w", Dtype::F32, &shape, None) };
        let bytes = shape[0] * shape[1] * 4;
        let shard = ShardEntry {
            rank: Rank(0),
            key: String::new(),
            bytes,
            stored_bytes: bytes,
            blake3: String::new(),
            compression: Compression::None,
            used_indices: None,
            reused_shards: Vec::new(),
            tensors: compute_layout(vec![piece]).expect("a layout").1,
        };

        let plan = plan_fetches(&[shard], sources.into(), &ReadOptions::for_rank(Rank(0)), false);
        let fetched_bytes: u64 = plan.batches.iter().map(FetchBatch::bytes).sum();
        assert!((plan.needed_bytes..=bytes).contains(&fetched_bytes), "{fetched_bytes}");
        assert!(plan.batches.len() as u64 <= 2 * bytes / BATCH_BYTES);
        for batch in &plan.batches {
            assert_eq!(batch.ranges.len(), 1);
            assert!(batch.bytes() <= 2 * BATCH_BYTES);
        }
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
