//! Finds the records in an index block that match a field filter. A *cell* is a field value, and
//! its *key* is a sortable encoding that starts with a type tag: numbers, then strings, then NaN.

use coordinator_core::filter::{CellKey, Predicate, contains};
use rusqlite::{Connection, Result};

use super::block::{IndexBlock, PositionSet};
use super::column::IndexColumn;
use super::value::{CellRef, NAN_TAG, NUMBER_TAG, TEXT_TAG, encode_key};

/// A half-open range of encoded keys.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct KeyRange<'a> {
    start: Vec<u8>,
    end: Vec<u8>,
    /// If set, a cell that stores its original text next to its key must have exactly this text.
    text: Option<&'a [u8]>,
}

/// A filter on one field, compiled to key ranges.
pub(super) struct FieldMatcher<'a> {
    pub(super) field: i64,
    pub(super) is_negated: bool,
    /// The matching ranges. Both their starts and their ends are in ascending order.
    ranges: Vec<KeyRange<'a>>,
    /// The substring that the cell's string must contain.
    substring: Option<&'a str>,
}

impl<'a> FieldMatcher<'a> {
    pub(super) fn new(field: i64, predicate: &'a Predicate, is_negated: bool) -> Self {
        // The smallest byte string that sorts after the key.
        let successor = |key: &CellKey| [encode_key(key), vec![0]].concat();
        let key_range = |start, end| KeyRange { start, end, text: None };
        let exact = |key: &CellKey| key_range(encode_key(key), successor(key));

        let mut ranges = match predicate {
            Predicate::Present | Predicate::Contains(_) => {
                vec![key_range(vec![NUMBER_TAG], vec![NAN_TAG + 1])]
            }
            Predicate::Sortable => vec![key_range(vec![NUMBER_TAG], vec![NAN_TAG])],
            Predicate::OneOf(cells) => (cells.iter())
                .map(|it| KeyRange {
                    text: it.text.as_deref().map(str::as_bytes),
                    ..exact(&it.key)
                })
                .collect(),
            Predicate::InIntegers(numbers) => {
                numbers.iter().map(|it| exact(&CellKey::Integer(*it))).collect()
            }
            Predicate::Comparison(operator, key) => {
                let type_tag = if matches!(key, CellKey::Text(_)) { TEXT_TAG } else { NUMBER_TAG };
                vec![match *operator {
                    "<" => key_range(vec![type_tag], encode_key(key)),
                    "<=" => key_range(vec![type_tag], successor(key)),
                    ">" => key_range(successor(key), vec![type_tag + 1]),
                    _ => key_range(encode_key(key), vec![type_tag + 1]),
                }]
            }
            Predicate::Between(first, last) => {
                vec![key_range(
                    encode_key(&CellKey::Integer(*first)),
                    successor(&CellKey::Integer(*last)),
                )]
            }
        };

        ranges.sort();
        let substring = if let Predicate::Contains(substring) = predicate {
            Some(substring.as_str())
        } else {
            None
        };
        Self { field, is_negated, ranges, substring }
    }

    /// Returns two keys that enclose all matching keys, or `None` for a negated filter.
    pub(super) fn key_bounds(&self) -> Option<(&[u8], &[u8])> {
        let first = self.ranges.first()?;
        let last = self.ranges.last()?;
        (!self.is_negated).then_some((&first.start, &last.end))
    }

    /// Removes the records that do not match the filter from `set`.
    pub(super) fn retain_matching(
        &self,
        db: &Connection,
        block: &IndexBlock,
        set: &mut PositionSet,
    ) -> Result<()> {
        let mut matches = PositionSet::empty(block);
        if let Some(column) = IndexColumn::read(db, self.field, block.number)? {
            let bounds = column.bounds()?;
            let outer_bounds = bounds.first().zip(bounds.last());
            if column.cell_count == block.size
                && outer_bounds.is_some_and(|(a, b)| self.matches_all(a.0, b.1))
            {
                // Every record matches. `matches` is still empty, so its complement stands for all
                // records.
                set.intersect(&matches, !self.is_negated);
                return Ok(());
            }

            let bloom_hits = self
                .substring
                .map(|substring| column.may_contain(bounds.len(), substring))
                .transpose()?;
            for (chunk_index, (first, last)) in bounds.into_iter().enumerate() {
                if self.overlapping_ranges(first, last).next().is_none()
                    || bloom_hits.as_ref().is_some_and(|it| !it[chunk_index])
                {
                    continue;
                }

                let chunk = column.chunk(chunk_index)?;
                if self.matches_all(first, last) {
                    matches.insert(&chunk.positions);
                    continue;
                }
                for (_, range) in
                    chunk.values()?.into_iter().filter(|(value, _)| self.matches_value(*value))
                {
                    matches.insert(&chunk.positions[range]);
                }
            }
        }

        set.intersect(&matches, self.is_negated);
        Ok(())
    }

    /// Returns the ranges that overlap the keys from `first` to `last`.
    fn overlapping_ranges(&self, first: &[u8], last: &[u8]) -> impl Iterator<Item = &KeyRange<'a>> {
        let first_index = self.ranges.partition_point(|key_range| *key_range.end <= *first);
        self.ranges[first_index..].iter().take_while(move |key_range| *key_range.start <= *last)
    }

    fn matches_all(&self, first: &[u8], last: &[u8]) -> bool {
        let covers =
            |it: &KeyRange<'_>| it.text.is_none() && *it.start <= *first && *last < *it.end;
        self.substring.is_none() && self.overlapping_ranges(first, last).any(covers)
    }

    fn matches_value(&self, value: CellRef<'_>) -> bool {
        match self.substring {
            Some(substring) => {
                value.searchable_text().is_some_and(|text| contains(text, substring))
            }
            None => (self.overlapping_ranges(value.key, value.key))
                .any(|key_range| key_range.text.zip(value.text).is_none_or(|(a, b)| a == b)),
        }
    }
}
