//! Ranges of the model's flat buffer that lie in memory of their own, such as the gradient of each parameter, or the
//! shards of a block that ranks have exchanged.

use std::collections::BTreeMap;
use std::ops::Range;

use ops::Device;
use ops::Flat;

use crate::train::norm::NORM_BLOCK;

/// Buffers by the flat index of their first element. They do not overlap.
#[derive(Clone, Debug, Default)]
pub struct Pieces(BTreeMap<usize, Flat>);

impl Pieces {
    /// Buffers that follow one another from the flat index `start` on.
    pub fn new(mut start: usize, buffers: impl IntoIterator<Item = Flat>) -> Self {
        let place = |buffer: Flat| {
            start += buffer.len();
            (start - buffer.len(), buffer)
        };
        Self(buffers.into_iter().filter(|buffer| !buffer.is_empty()).map(place).collect())
    }

    /// Takes over the pieces of other ranges.
    pub fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Adds pieces of the same ranges, element by element.
    pub fn accumulate(&mut self, other: Self) {
        other
            .0
            .into_iter()
            .for_each(|(start, piece)| self.0.entry(start).or_default().accumulate(piece));
    }

    /// The elements of a range. They are copied only if they lie in several pieces.
    ///
    /// # Panics
    /// If some are missing.
    pub fn get(&self, range: Range<usize>) -> Flat {
        let found = Flat::joined(self.within(range.clone()));
        assert_eq!(found.len(), range.len(), "the pieces cover {range:?}");
        found
    }

    /// Pieces that follow one another, as one.
    pub fn joined(self) -> Self {
        let start = self.0.keys().next().copied().unwrap_or_default();
        let end = self.0.last_key_value().map_or(0, |(start, piece)| start + piece.len());
        Self::new(start, [self.get(start..end)])
    }

    /// Groups the pieces for exchanges. Each piece of at least `large` elements stays by itself, and is not copied. All
    /// others are joined. Returns each buffer with the ranges that it holds, for [`Self::ungrouped`].
    pub fn grouped(self, large: usize) -> Vec<(Vec<Range<usize>>, Flat)> {
        let (alone, small): (Vec<_>, Vec<_>) =
            self.0.into_iter().partition(|(_, piece)| piece.len() >= large);
        let groups = alone.into_iter().map(|piece| vec![piece]).chain([small]);
        let join = |group: Vec<(usize, Flat)>| {
            let ranges = group.iter().map(|(start, piece)| *start..start + piece.len()).collect();
            (ranges, Flat::joined(group.into_iter().map(|(_, piece)| piece)))
        };
        groups.filter(|group| !group.is_empty()).map(join).collect()
    }

    /// Views of a buffer that holds `ranges`, one after another.
    pub fn ungrouped(ranges: &[Range<usize>], buffer: &Flat) -> Self {
        let mut end = 0;
        let view = |run: &[Range<usize>]| {
            let length = run[run.len() - 1].end - run[0].start;
            end += length;
            (run[0].start, buffer.view(end - length..end))
        };
        Self(ranges.chunk_by(|a, b| a.end == b.start).map(view).collect())
    }

    /// The shards between `edges`, each filled up with zeros to `length` elements.
    pub fn padded(&self, edges: &[usize], length: usize, device: &Device) -> Flat {
        if edges.windows(2).all(|edge| edge[1] - edge[0] == length) {
            return self.get(edges[0]..edges[edges.len() - 1]);
        }
        let lacking = |edge: &[usize]| length - (edge[1] - edge[0]);
        let zeros = Flat::zeros(edges.windows(2).map(lacking).max().unwrap_or(0), device);
        Flat::joined(
            edges.windows(2).flat_map(|edge| {
                self.within(edge[0]..edge[1]).chain([zeros.view(0..lacking(edge))])
            }),
        )
    }

    fn within(&self, range: Range<usize>) -> impl Iterator<Item = Flat> {
        let first =
            self.0.range(..=range.start).next_back().map_or(range.start, |(start, _)| *start);
        self.0.range(first..range.end).map(move |(start, piece)| {
            piece.view(range.start.saturating_sub(*start)..piece.len().min(range.end - start))
        })
    }
}

/// Elements that each rank contributes when the shards between `edges` are exchanged: those of the largest shard. Whole
/// blocks of [`NORM_BLOCK`], because collectives divide a buffer only between such blocks.
pub fn part_length(edges: &[usize]) -> usize {
    let largest = edges.windows(2).map(|edge| edge[1] - edge[0]).max().unwrap_or(0);
    largest.next_multiple_of(NORM_BLOCK)
}

/// The elements without the zeros that [`Pieces::padded`] has added.
pub fn unpadded(padded: Flat, edges: &[usize]) -> Flat {
    if padded.len() == edges[edges.len() - 1] - edges[0] {
        return padded;
    }
    let starts = (0..).step_by(part_length(edges));
    Flat::joined(
        edges
            .windows(2)
            .zip(starts)
            .map(|(edge, start)| padded.view(start..start + edge[1] - edge[0])),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_pieces_are_not_joined() {
        let pieces = Pieces::new(10, [1, 2, 5, 6, 0, 4].map(|len| vec![len as f32; len].into()));
        let (expected, address) = (pieces.get(10..28), pieces.0[&13].read().as_ptr());
        let mut groups = pieces.grouped(5);
        assert_eq!(groups.iter().map(|(_, buffer)| buffer.len()).collect::<Vec<_>>(), [5, 6, 7]);
        assert_eq!(groups[0].1.on_host().as_ptr(), address, "it can be summed in place");

        let mut found = Pieces::default();
        groups.iter().for_each(|(ranges, buffer)| found.extend(Pieces::ungrouped(ranges, buffer)));
        assert_eq!(found.get(10..28).read(), expected.read());
        assert!(Pieces::default().grouped(5).is_empty());
    }
}
