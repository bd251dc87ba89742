//! Separately allocated segments of the model's flat buffer, such as per-parameter gradients or a
//! block's exchanged shards.

use std::collections::BTreeMap;
use std::ops::Range;

use ops::Device;
use ops::FlatBuffer;

use crate::train::norm::NORM_BLOCK;

/// Non-overlapping buffers, keyed by the flat index of their first element.
#[derive(Clone, Debug, Default)]
pub struct FlatSegments(BTreeMap<usize, FlatBuffer>);

impl FlatSegments {
    /// Places `buffers` consecutively, starting at the flat index `start`.
    pub fn new(mut start: usize, buffers: impl IntoIterator<Item = FlatBuffer>) -> Self {
        let with_offset = |buffer: FlatBuffer| {
            start += buffer.len();
            (start - buffer.len(), buffer)
        };
        Self(buffers.into_iter().filter(|buffer| !buffer.is_empty()).map(with_offset).collect())
    }

    /// Inserts segments that cover other ranges.
    pub fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Computes `a + (b + (c + …))` for terms whose segments cover the same ranges.
    pub fn sum_from_right(terms: Vec<Self>) -> Self {
        let mut terms_by_start: BTreeMap<usize, Vec<FlatBuffer>> = BTreeMap::new();
        for (start, segment) in terms.into_iter().flat_map(|term| term.0) {
            terms_by_start.entry(start).or_default().push(segment);
        }
        let (starts, sums): (Vec<usize>, Vec<Vec<FlatBuffer>>) = terms_by_start.into_iter().unzip();
        Self(starts.into_iter().zip(FlatBuffer::sum_from_right(sums)).collect())
    }

    /// Returns the segments, in order.
    pub fn segments_mut(&mut self) -> impl Iterator<Item = &mut FlatBuffer> {
        self.0.values_mut()
    }

    /// Returns the elements in `range`. Copies only if they span several segments.
    ///
    /// # Panics
    /// Panics if the segments do not cover the range.
    pub fn get(&self, range: Range<usize>) -> FlatBuffer {
        let elements = FlatBuffer::concat(self.views_within(range.clone()));
        assert_eq!(elements.len(), range.len(), "the pieces cover {range:?}");
        elements
    }

    /// Concatenates adjacent segments into one.
    pub fn into_contiguous(self) -> Self {
        let start = self.0.keys().next().copied().unwrap_or_default();
        let end = self.0.last_key_value().map_or(0, |(start, segment)| start + segment.len());
        Self::new(start, [self.get(start..end)])
    }

    /// Groups the segments for exchanges. A segment with at least `min_standalone_len` elements
    /// stays alone and is not copied; the rest are concatenated. Returns each buffer with its
    /// ranges, for [`Self::from_group`].
    pub fn into_groups(self, min_standalone_len: usize) -> Vec<(Vec<Range<usize>>, FlatBuffer)> {
        let (standalone, small): (Vec<_>, Vec<_>) =
            self.0.into_iter().partition(|(_, segment)| segment.len() >= min_standalone_len);
        let groups = standalone.into_iter().map(|segment| vec![segment]).chain([small]);
        let join = |group: Vec<(usize, FlatBuffer)>| {
            let ranges =
                group.iter().map(|(start, segment)| *start..start + segment.len()).collect();
            (ranges, FlatBuffer::concat(group.into_iter().map(|(_, segment)| segment)))
        };
        groups.filter(|group| !group.is_empty()).map(join).collect()
    }

    /// Creates views into a buffer that holds `ranges` back to back.
    pub fn from_group(ranges: &[Range<usize>], buffer: &FlatBuffer) -> Self {
        let mut end = 0;
        let view = |adjacent: &[Range<usize>]| {
            let length = adjacent[adjacent.len() - 1].end - adjacent[0].start;
            end += length;
            (adjacent[0].start, buffer.view(end - length..end))
        };
        Self(ranges.chunk_by(|a, b| a.end == b.start).map(view).collect())
    }

    /// Concatenates the shards between `edges`, each zero-padded to `length` elements.
    pub fn pad_shards(&self, edges: &[usize], length: usize, device: &Device) -> FlatBuffer {
        if edges.windows(2).all(|edge| edge[1] - edge[0] == length) {
            return self.get(edges[0]..edges[edges.len() - 1]);
        }

        let padding_len = |edge: &[usize]| length - (edge[1] - edge[0]);
        let zeros = FlatBuffer::zeros(edges.windows(2).map(padding_len).max().unwrap_or(0), device);
        FlatBuffer::concat(edges.windows(2).flat_map(|edge| {
            self.views_within(edge[0]..edge[1]).chain([zeros.view(0..padding_len(edge))])
        }))
    }

    fn views_within(&self, range: Range<usize>) -> impl Iterator<Item = FlatBuffer> {
        let first =
            self.0.range(..=range.start).next_back().map_or(range.start, |(start, _)| *start);
        self.0.range(first..range.end).map(move |(start, segment)| {
            segment.view(range.start.saturating_sub(*start)..segment.len().min(range.end - start))
        })
    }
}

/// Returns how many elements each rank contributes when exchanging the shards between `edges`: the
/// largest shard's length, rounded up to [`NORM_BLOCK`] because collectives split buffers only at
/// such boundaries.
pub fn padded_shard_len(edges: &[usize]) -> usize {
    let largest = edges.windows(2).map(|edge| edge[1] - edge[0]).max().unwrap_or(0);
    largest.next_multiple_of(NORM_BLOCK)
}

/// Removes the zeros that [`FlatSegments::pad_shards`] added.
pub fn strip_padding(mut padded: FlatBuffer, edges: &[usize]) -> FlatBuffer {
    let shard_len = padded_shard_len(edges);
    let total_len = edges[edges.len() - 1] - edges[0];
    let is_padded_only_at_end = edges
        .iter()
        .enumerate()
        .all(|(shard, edge)| edge - edges[0] == total_len.min(shard * shard_len));
    if is_padded_only_at_end {
        return padded.view(0..total_len);
    }

    let starts = (0..).step_by(shard_len);
    let shards = edges.windows(2).zip(starts).map(|(edge, start)| start..start + edge[1] - edge[0]);
    if padded.is_on_device() {
        return FlatBuffer::concat(shards.map(|shard| padded.view(shard)));
    }

    // Moving the shards in place saves a second copy of the block.
    let values = padded.host_slice_mut();
    for (shard, edge) in shards.zip(edges) {
        values.copy_within(shard, edge - edges[0]);
    }
    padded.view(0..total_len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padding_is_stripped_in_place() {
        let values = Vec::from_iter((1..=20).map(|value| value as f32));
        let edges = [10, 13, 13, 24, 30];
        let segments = FlatSegments::new(10, [values.clone().into()]);
        let padded = segments.pad_shards(&edges, NORM_BLOCK, &Device::Cpu);
        let address = padded.read().as_ptr();

        let stripped = strip_padding(padded, &edges);
        assert_eq!(stripped.read(), values);
        assert_eq!(stripped.read().as_ptr(), address);
    }

    #[test]
    fn large_segments_are_not_concatenated() {
        let segments =
            FlatSegments::new(10, [1, 2, 5, 6, 0, 4].map(|len| vec![len as f32; len].into()));
        let expected = segments.get(10..28);
        let address = segments.0[&13].read().as_ptr();
        let mut groups = segments.into_groups(5);
        assert_eq!(groups.iter().map(|(_, buffer)| buffer.len()).collect::<Vec<_>>(), [5, 6, 7]);
        assert_eq!(groups[0].1.host_slice_mut().as_ptr(), address, "it can be summed in place");

        let mut restored = FlatSegments::default();
        groups
            .iter()
            .for_each(|(ranges, buffer)| restored.extend(FlatSegments::from_group(ranges, buffer)));
        assert_eq!(restored.get(10..28).read(), expected.read());
        assert!(FlatSegments::default().into_groups(5).is_empty());
    }
}
