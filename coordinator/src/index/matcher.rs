//! Finds the records in an index block that pass a filter test.

use coordinator_core::filter::{Key, Predicate, contains};
use rusqlite::{Connection, Result};

use super::block::{Block, Set};
use super::column::Column;
use super::value::{NAN, NUMBER, TEXT, Value, encode};

/// A half-open range of encoded keys.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Span<'a> {
    from: Vec<u8>,
    before: Vec<u8>,
    /// If set, a cell that has a string must have exactly this one.
    text: Option<&'a [u8]>,
}

/// A filter test on one field, compiled to key ranges.
pub(super) struct Matcher<'a> {
    pub(super) field: i64,
    pub(super) is_negated: bool,
    /// The matching ranges. Both their starts and their ends are in ascending order.
    spans: Vec<Span<'a>>,
    /// The substring that the cell's string must contain.
    part: Option<&'a str>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(field: i64, predicate: &'a Predicate, is_negated: bool) -> Self {
        let behind = |key: &Key| [encode(key), vec![0]].concat();
        let span = |from, before| Span { from, before, text: None };
        let only = |key: &Key| span(encode(key), behind(key));

        let mut spans = match predicate {
            Predicate::Present | Predicate::Contains(_) => vec![span(vec![NUMBER], vec![NAN + 1])],
            Predicate::Sortable => vec![span(vec![NUMBER], vec![NAN])],
            Predicate::OneOf(cells) => (cells.iter())
                .map(|it| Span { text: it.text.as_deref().map(str::as_bytes), ..only(&it.key) })
                .collect(),
            Predicate::Among(numbers) => {
                numbers.iter().map(|it| only(&Key::Integer(*it))).collect()
            }
            Predicate::Compares(sign, key) => {
                let first = if matches!(key, Key::Text(_)) { TEXT } else { NUMBER };
                vec![match *sign {
                    "<" => span(vec![first], encode(key)),
                    "<=" => span(vec![first], behind(key)),
                    ">" => span(behind(key), vec![first + 1]),
                    _ => span(encode(key), vec![first + 1]),
                }]
            }
            Predicate::Between(first, last) => {
                vec![span(encode(&Key::Integer(*first)), behind(&Key::Integer(*last)))]
            }
        };

        spans.sort();
        let part =
            if let Predicate::Contains(part) = predicate { Some(part.as_str()) } else { None };
        Self { field, is_negated, spans, part }
    }

    /// Returns two keys that enclose all matching keys, or `None` for a negated test.
    pub(super) fn limits(&self) -> Option<(&[u8], &[u8])> {
        let (first, last) = (self.spans.first()?, self.spans.last()?);
        (!self.is_negated).then_some((&first.from, &last.before))
    }

    /// Removes the records that fail the test from `set`.
    pub(super) fn narrow(&self, db: &Connection, block: &Block, set: &mut Set) -> Result<()> {
        let mut found = Set::empty(block);
        if let Some(column) = Column::read(db, self.field, block.number)? {
            let bounds = column.bounds()?;
            let ends = bounds.first().zip(bounds.last());
            if column.cells == block.size && ends.is_some_and(|(a, b)| self.takes_all(a.0, b.1)) {
                set.keep(&found, !self.is_negated);
                return Ok(());
            }

            let possible =
                self.part.map(|part| column.may_contain(bounds.len(), part)).transpose()?;
            for (number, (first, last)) in bounds.into_iter().enumerate() {
                if self.spans(first, last).next().is_none()
                    || possible.as_ref().is_some_and(|it| !it[number])
                {
                    continue;
                }

                let chunk = column.chunk(number)?;
                if self.takes_all(first, last) {
                    found.insert(&chunk.positions);
                    continue;
                }
                for (_, range) in chunk.values()?.into_iter().filter(|(value, _)| self.takes(*value)) {
                    found.insert(&chunk.positions[range]);
                }
            }
        }

        set.keep(&found, self.is_negated);
        Ok(())
    }

    /// Returns the ranges that overlap the keys from `first` to `last`.
    fn spans(&self, first: &[u8], last: &[u8]) -> impl Iterator<Item = &Span<'a>> {
        let from = self.spans.partition_point(|span| *span.before <= *first);
        self.spans[from..].iter().take_while(move |span| *span.from <= *last)
    }

    fn takes_all(&self, first: &[u8], last: &[u8]) -> bool {
        let covers = |it: &Span<'_>| it.text.is_none() && *it.from <= *first && *last < *it.before;
        self.part.is_none() && self.spans(first, last).any(covers)
    }

    fn takes(&self, value: Value<'_>) -> bool {
        match self.part {
            Some(part) => value.searched().is_some_and(|text| contains(text, part)),
            None => (self.spans(value.key, value.key))
                .any(|span| span.text.zip(value.text).is_none_or(|(a, b)| a == b)),
        }
    }
}
