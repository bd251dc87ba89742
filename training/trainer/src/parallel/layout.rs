//! Which elements of the job's state a rank holds.
//!
//! All parameters of a model lie one after another in one flat buffer ([`Table`]). A rank holds some
//! ranges of it, and keeps only these, one after another. Everything that a rank does with its state
//! (update, norm, save, restore, send to others) is a pass over [`Part`]s, so no pass needs to know
//! why a rank holds what it holds.

use std::ops::Range;

use algorithms::{Entry, Table};
use serde::{Deserialize, Serialize};

/// Some elements of the job's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// Whose flat buffers: a place in the tensor group. Ranks that divide matrices have tables with the
    /// same ranges, but other elements in them.
    pub tensor: u32,
    /// Ranges of the flat buffers, ascending and apart.
    ranges: Vec<Range<usize>>,
}

/// A run of elements of one parameter.
#[derive(Clone, Debug)]
pub struct Part<'a> {
    /// The parameter.
    pub entry: &'a Entry,
    /// Its elements, counted from the parameter's first.
    pub inside: Range<usize>,
    /// Where the rank's own buffers hold them.
    pub local: Range<usize>,
}

impl Part<'_> {
    /// Its elements in the model's flat buffer.
    pub fn range(&self) -> Range<usize> {
        self.entry.range.start + self.inside.start..self.entry.range.start + self.inside.end
    }
}

impl Layout {
    /// A layout of ranges that are ascending and do not overlap. Adjacent ones become one.
    pub fn new(tensor: u32, ranges: impl IntoIterator<Item = Range<usize>>) -> Self {
        let mut merged: Vec<Range<usize>> = Vec::new();
        for range in ranges.into_iter().filter(|range| !range.is_empty()) {
            match merged.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => merged.push(range),
            }
        }
        Self { tensor, ranges: merged }
    }

    /// Whether this rank is the first of its tensor group that has these elements of a parameter.
    pub fn is_first(&self, entry: &Entry) -> bool {
        self.tensor == 0 || entry.ranks > 1
    }

    /// Number of elements.
    pub fn len(&self) -> usize {
        self.ranges.iter().map(Range::len).sum()
    }

    /// The ranges of the flat buffers.
    pub fn ranges(&self) -> &[Range<usize>] {
        &self.ranges
    }

    /// Where the rank's buffers hold a range; none if it does not hold all of it.
    pub fn local(&self, range: &Range<usize>) -> Option<Range<usize>> {
        self.within(range.clone()).find(|(held, _)| held == range).map(|(_, local)| local)
    }

    /// The held parts of a range, each with its place in the rank's buffers.
    pub fn within(
        &self,
        range: Range<usize>,
    ) -> impl Iterator<Item = (Range<usize>, Range<usize>)> {
        let starts = self.ranges.iter().scan(0, |start, held| {
            *start += held.len();
            Some((held, *start - held.len()))
        });
        starts.filter_map(move |(held, start)| {
            let common = held.start.max(range.start)..held.end.min(range.end);
            let first = start + common.start.saturating_sub(held.start);
            (!common.is_empty()).then(|| (common.clone(), first..first + common.len()))
        })
    }

    /// Its elements by parameter, in order.
    pub fn parts<'a>(&'a self, table: &'a Table) -> impl Iterator<Item = Part<'a>> {
        table.entries.iter().flat_map(|entry| {
            self.within(entry.range.clone()).map(move |(held, local)| {
                let inside = held.start - entry.range.start..held.end - entry.range.start;
                Part { entry, inside, local }
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use algorithms::{Init, ParamSpec};

    use super::*;

    impl Layout {
        /// A layout of one range.
        pub fn of(range: Range<usize>) -> Self {
            Self::new(0, [range])
        }
    }

    #[test]
    fn parts_are_the_held_elements_of_each_parameter() {
        let spec = |name: &str, length| ParamSpec::vector(name.into(), length, Init::Zeros);
        let table = Table::new([vec![spec("a", 10), spec("b", 5)], vec![spec("c", 20)]]);
        let layout = Layout::new(0, [3..8, 8..12, 15..15, 20..22]);
        assert_eq!((layout.ranges(), layout.len()), (&[3..12, 20..22][..], 11));
        let parts: Vec<String> = layout
            .parts(&table)
            .map(|part| format!("{} {:?} {:?}", part.entry.spec.name, part.inside, part.local))
            .collect();
        assert_eq!(parts, ["a 3..10 0..7", "b 0..2 7..9", "c 5..7 9..11"]);
        assert_eq!(layout.local(&(20..21)), Some(9..10));
        assert_eq!(layout.local(&(11..13)), None);
    }
}
