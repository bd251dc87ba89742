//! Describes which elements of the training state a rank holds.
//!
//! A model's parameters are laid out contiguously in one flat buffer ([`ParamTable`]). A rank stores
//! only some ranges of it, packed together. Every operation on the state (update, norm, save,
//! restore, transfer) iterates over [`ParamSlice`]s, so none needs to know how the state is
//! sharded.

use std::ops::Range;

use algorithms::{ParamEntry, ParamTable};
use serde::{Deserialize, Serialize};

/// A subset of the elements of the training state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateLayout {
    /// The holder's tensor-parallel rank. All tensor-parallel ranks use the same ranges, but each
    /// stores its own slice of the sharded matrices there.
    #[serde(rename = "tensor")]
    pub tensor_rank: u32,
    /// Ascending, non-adjacent ranges of the flat buffer.
    ranges: Vec<Range<usize>>,
}

/// A contiguous range of one parameter's elements.
#[derive(Clone, Debug)]
pub struct ParamSlice<'a> {
    /// The parameter.
    pub entry: &'a ParamEntry,
    /// The range relative to the parameter's first element.
    pub param_range: Range<usize>,
    /// The range in the rank's own buffers.
    pub local_range: Range<usize>,
}

impl ParamSlice<'_> {
    /// Returns the range in the model's flat buffer.
    pub fn global_range(&self) -> Range<usize> {
        self.entry.range.start + self.param_range.start
            ..self.entry.range.start + self.param_range.end
    }
}

impl StateLayout {
    /// Creates a layout from ascending, non-overlapping ranges, merging adjacent ones.
    pub fn new(tensor_rank: u32, ranges: impl IntoIterator<Item = Range<usize>>) -> Self {
        let mut merged: Vec<Range<usize>> = Vec::new();
        for range in ranges.into_iter().filter(|range| !range.is_empty()) {
            match merged.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => merged.push(range),
            }
        }
        Self { tensor_rank, ranges: merged }
    }

    /// Returns whether this rank is the first in its tensor group to hold these elements of a
    /// parameter.
    pub fn is_first_holder(&self, entry: &ParamEntry) -> bool {
        // A sharded parameter has different elements on every rank. Any other parameter is
        // replicated.
        self.tensor_rank == 0 || entry.ranks > 1
    }

    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        self.ranges.iter().map(Range::len).sum()
    }

    /// Returns the held ranges of the flat buffer.
    pub fn ranges(&self) -> &[Range<usize>] {
        &self.ranges
    }

    /// Maps a global range to the rank's buffers. Returns `None` unless the rank holds all of it.
    pub fn local_range(&self, range: &Range<usize>) -> Option<Range<usize>> {
        self.intersect(range.clone())
            .find(|(held_range, _)| held_range == range)
            .map(|(_, local_range)| local_range)
    }

    /// Returns the held parts of `range`, each as a global and a local range.
    pub fn intersect(
        &self,
        range: Range<usize>,
    ) -> impl Iterator<Item = (Range<usize>, Range<usize>)> {
        let starts = self.ranges.iter().scan(0, |start, held_range| {
            *start += held_range.len();
            Some((held_range, *start - held_range.len()))
        });
        starts.filter_map(move |(held_range, start)| {
            let overlap = held_range.start.max(range.start)..held_range.end.min(range.end);
            let local_start = start + overlap.start.saturating_sub(held_range.start);
            (!overlap.is_empty())
                .then(|| (overlap.clone(), local_start..local_start + overlap.len()))
        })
    }

    /// Returns the held elements of each parameter, in order.
    pub fn param_slices<'a>(
        &'a self,
        table: &'a ParamTable,
    ) -> impl Iterator<Item = ParamSlice<'a>> {
        table.entries.iter().flat_map(|entry| {
            self.intersect(entry.range.clone()).map(move |(held_range, local_range)| {
                let param_range =
                    held_range.start - entry.range.start..held_range.end - entry.range.start;
                ParamSlice { entry, param_range, local_range }
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use algorithms::{Init, ParamSpec};

    use super::*;

    impl StateLayout {
        /// Creates a layout with a single range.
        pub fn from_range(range: Range<usize>) -> Self {
            Self::new(0, [range])
        }
    }

    #[test]
    fn param_slices_cover_the_held_elements() {
        let spec = |name: &str, length| ParamSpec::vector(name.into(), length, Init::Zeros);
        let table = ParamTable::new([vec![spec("a", 10), spec("b", 5)], vec![spec("c", 20)]]);
        let layout = StateLayout::new(0, [3..8, 8..12, 15..15, 20..22]);
        assert_eq!((layout.ranges(), layout.len()), (&[3..12, 20..22][..], 11));

        let param_slices: Vec<String> = layout
            .param_slices(&table)
            .map(|slice| {
                format!("{} {:?} {:?}", slice.entry.spec.name, slice.param_range, slice.local_range)
            })
            .collect();
        assert_eq!(param_slices, ["a 3..10 0..7", "b 0..2 7..9", "c 5..7 9..11"]);

        assert_eq!(layout.local_range(&(20..21)), Some(9..10));
        assert_eq!(layout.local_range(&(11..13)), None);
    }
}
