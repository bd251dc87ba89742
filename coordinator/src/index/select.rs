//! Selects one page of records of one kind from one database.
//!
//! Records are stored in blocks, each with one sorted column per field, split into chunks. The
//! block whose records could come first in the list is searched first. In each block, the filters
//! select a set of records, and the sort column is read from the cursor until nothing more can
//! enter the page. Listing the newest records therefore reads one block, and any other order about
//! one chunk per block.

use std::cmp::Ordering;

use coordinator_core::filter::{CellKey, FieldFilter, Predicate};
use rusqlite::{Connection, Result};

use super::block::{BlockMember, IndexBlock, PositionSet};
use super::column::IndexColumn;
use super::matcher::FieldMatcher;
use super::table;
use super::value::{NAN_TAG, corruption_error, decode_key, encode_key};

/// How many documents can be read in the time that it takes to scan one *wide* column (one with
/// many distinct values) of a block.
const DOCUMENTS_PER_COLUMN: usize = 8;

/// A record's position in a sorted list, which is the same on every coordinator.
#[derive(Clone, Debug)]
pub(super) struct SortPosition {
    /// The sort value. `None` if the list is sorted by `created`, or the field is missing or NaN.
    pub(super) value: Option<CellKey>,
    pub(super) created_ms: i64,
    pub(super) id: String,
    pub(super) kind: String,
}

impl SortPosition {
    pub(super) fn compare(&self, other: &Self, descending: bool) -> Ordering {
        let by_value = match (&self.value, &other.value) {
            (Some(a), Some(b)) => a.compare(b),
            (None, None) => Ordering::Equal,
            (a, b) => return a.is_none().cmp(&b.is_none()),
        };

        let tie_breaker = || (self.created_ms, &self.id, &self.kind);
        let order =
            by_value.then_with(|| tie_breaker().cmp(&(other.created_ms, &other.id, &other.kind)));
        if descending { order.reverse() } else { order }
    }
}

/// A filter and sort order over the records of one kind.
pub(super) struct RecordSelection<'a> {
    pub(super) kind: &'a str,
    pub(super) tests: Vec<&'a FieldFilter>,
    /// The field to sort by. `None` sorts by `created`.
    pub(super) order: Option<&'a str>,
    pub(super) descending: bool,
}

impl<'a> RecordSelection<'a> {
    /// Selects the records that match one filter, oldest first.
    pub(super) fn matching(kind: &'a str, field_filter: &'a FieldFilter) -> Self {
        Self { kind, tests: vec![field_filter], order: None, descending: false }
    }

    /// Returns the first `limit` records that follow `after`.
    pub(super) fn run(
        &self,
        db: &Connection,
        after: Option<&SortPosition>,
        limit: usize,
    ) -> Result<Vec<SortPosition>> {
        let blocks = IndexBlock::load_all(db, self.kind)?;
        if blocks.is_empty() || limit == 0 {
            return Ok(Vec::new());
        }

        let mut matchers = Vec::new();
        // Apply the slow substring filters last, because the others may already have eliminated a
        // block's records.
        let mut filters = self.tests.clone();
        filters
            .sort_by_key(|field_filter| matches!(field_filter.predicate, Predicate::Contains(_)));
        for FieldFilter { field, predicate, is_negated } in filters {
            match table::field_id(db, self.kind, field)? {
                Some(field) => matchers.push(FieldMatcher::new(field, predicate, *is_negated)),
                None if *is_negated => {}
                None => return Ok(Vec::new()),
            }
        }

        let order =
            self.order.map(|name| table::field_id(db, self.kind, name)).transpose()?.flatten();
        let cursor_key =
            after.and_then(|after| after.value.as_ref()).map(encode_key).unwrap_or_default();
        let mut search = PageSearch {
            db,
            selection: self,
            matchers,
            after,
            cursor_key,
            limit,
            page: Vec::new(),
        };

        let mut results = Vec::new();
        // Records with a sort value come first. Skip them if the cursor is already past them.
        if after.is_none_or(|after| after.value.is_some()) {
            if let Some(field) = order {
                search.search_by_value(&blocks, field)?;
                results = search.take_page()?;
            }
            search.after = None;
        }

        if results.len() < limit {
            // Fill the rest of the page with records that have no sort value.
            search.limit = limit - results.len();
            search.cursor_key = Vec::new();
            let lacks_sort_value =
                order.map(|field| FieldMatcher::new(field, &Predicate::Sortable, true));
            search.matchers.splice(0..0, lacks_sort_value);
            search.search_by_time(&blocks)?;
            results.extend(search.take_page()?);
        }
        Ok(results)
    }

    /// Splits off the filters that would scan a wide column in many blocks only to let most records
    /// pass. It is faster to apply them to a page's documents. Returns those filters and the
    /// selection without them.
    pub(super) fn split_unselective_filters(
        &self,
        db: &Connection,
        limit: usize,
    ) -> Result<(Vec<&'a FieldFilter>, Self)> {
        let mut unselective_filters = Vec::new();
        let mut base_selection = Self { tests: Vec::new(), ..*self };
        let blocks =
            if self.order.is_some() { IndexBlock::load_all(db, self.kind)? } else { Vec::new() };
        let has_many_blocks = blocks.len() * DOCUMENTS_PER_COLUMN >= limit;
        let sample_block = blocks.iter().max_by_key(|block| block.size).filter(|_| has_many_blocks);

        for field_filter in self.tests.iter().copied() {
            // Always keep time filters, which exclude whole blocks, and filters on the sort field,
            // which determine where the scan starts.
            let scans_wide_column = matches!(
                field_filter.predicate,
                Predicate::Comparison(..) | Predicate::Contains(_)
            ) && ![Some("created"), Some("ended"), self.order]
                .contains(&Some(field_filter.field.as_str()));
            if let Some(block) = sample_block.filter(|_| scans_wide_column)
                && let Some(field) = table::field_id(db, self.kind, &field_filter.field)?
            {
                let matcher =
                    FieldMatcher::new(field, &field_filter.predicate, field_filter.is_negated);
                let mut set = block.live_positions();
                matcher.retain_matching(db, block, &mut set)?;
                // A filter is unselective if at least two thirds of the sample pass.
                if 3 * set.len() >= 2 * block.size {
                    unselective_filters.push(field_filter);
                    continue;
                }
            }
            base_selection.tests.push(field_filter);
        }
        Ok((unselective_filters, base_selection))
    }

    fn compare<T: Ord>(&self, a: T, b: T) -> Ordering {
        if self.descending { b.cmp(&a) } else { a.cmp(&b) }
    }

    /// Orders a (minimum, maximum) pair as (first, last) in the list's direction.
    fn orient<T>(&self, (min_bound, max_bound): (T, T)) -> (T, T) {
        if self.descending { (max_bound, min_bound) } else { (min_bound, max_bound) }
    }

    fn in_list_order<T>(&self, mut ascending: Vec<T>) -> Vec<T> {
        if self.descending {
            ascending.reverse();
        }
        ascending
    }
}

/// A search for one page, either among the records that have a sort value or among those that have
/// none. The latter use an empty key.
struct PageSearch<'a> {
    db: &'a Connection,
    selection: &'a RecordSelection<'a>,
    matchers: Vec<FieldMatcher<'a>>,
    after: Option<&'a SortPosition>,
    /// The encoded sort key of `after`.
    cursor_key: Vec<u8>,
    limit: usize,
    /// The page so far, with each record's sort key.
    page: Vec<(Vec<u8>, BlockMember)>,
}

impl PageSearch<'_> {
    fn take_page(&mut self) -> Result<Vec<SortPosition>> {
        let kind = self.selection.kind;
        let to_position = |(key, BlockMember { created_ms, id, .. }): (Vec<u8>, BlockMember)| {
            let value = (!key.is_empty()).then(|| decode_key(&key)).transpose()?;
            Ok(SortPosition { value, created_ms, id, kind: kind.to_owned() })
        };
        self.page.drain(..).map(to_position).collect()
    }

    fn search_by_time(&mut self, blocks: &[IndexBlock]) -> Result<()> {
        let selection = self.selection;
        let mut blocks = Vec::from_iter(blocks);
        blocks.sort_by(|a, b| {
            selection
                .compare(selection.orient(a.created_range).0, selection.orient(b.created_range).0)
        });
        for block in blocks {
            if self.is_past_page(block, &[]) {
                break;
            }
            if !self.is_before_cursor(block, &[]) {
                let positions = self.matching_positions(block)?.positions();
                self.add_to_page(block, &[], positions)?;
            }
        }
        Ok(())
    }

    fn search_by_value(&mut self, blocks: &[IndexBlock], field: i64) -> Result<()> {
        let selection = self.selection;
        // Find the first key that can be on the page, from the filters on the sort field and the
        // cursor.
        let key_bounds = self
            .matchers
            .iter()
            .filter(|it| it.field == field)
            .filter_map(FieldMatcher::key_bounds);
        let starts = key_bounds
            .chain([(&[][..], &[NAN_TAG][..])])
            .map(|key_bounds| selection.orient(key_bounds).0);
        let starts = starts.chain(self.after.map(|_| &self.cursor_key[..]));
        let start = starts.max_by(|a, b| selection.compare(a, b)).unwrap_or_default().to_vec();

        let mut columns = Vec::new();
        for block in blocks {
            let Some(column) = IndexColumn::read(self.db, field, block.number)? else { continue };
            let bounds = column.bounds()?;
            let (min_bound, max_bound) =
                bounds.first().zip(bounds.last()).ok_or_else(corruption_error)?;
            let (first, last) = selection.orient((min_bound.0, max_bound.1));
            if selection.compare(last, &start[..]).is_ge() {
                let first =
                    std::cmp::max_by(first, &start[..], |a, b| selection.compare(a, b)).to_vec();
                columns.push(((first, selection.orient(block.created_range).0), block, column));
            }
        }

        columns.sort_by(|a, b| selection.compare(&a.0, &b.0));
        for ((first, _), block, column) in columns {
            if self.is_past_page(block, &first) {
                break;
            }
            self.scan_column(block, &column, &start)?;
        }
        Ok(())
    }

    /// Offers a block's records to the page in column order, starting at the key `start`.
    fn scan_column(
        &mut self,
        block: &IndexBlock,
        column: &IndexColumn<'_>,
        start: &[u8],
    ) -> Result<()> {
        let selection = self.selection;
        let matches = self.matching_positions(block)?;
        let mut remaining = matches.len();
        for (chunk_index, bounds) in
            selection.in_list_order(Vec::from_iter(column.bounds()?.into_iter().enumerate()))
        {
            let (first, last) = selection.orient(bounds);
            if remaining == 0 || self.is_past_page(block, first) {
                break;
            }
            if selection.compare(last, start).is_lt() {
                continue;
            }

            let chunk = column.chunk(chunk_index)?;
            if !chunk.positions.iter().any(|position| matches.contains(*position)) {
                continue;
            }
            for same_key_values in
                selection.in_list_order(chunk.values()?).chunk_by(|a, b| a.0.key == b.0.key)
            {
                let key = same_key_values[0].0.key;
                if key == [NAN_TAG]
                    || selection.compare(key, start).is_lt()
                    || self.is_before_cursor(block, key)
                {
                    continue;
                }
                if self.is_past_page(block, key) {
                    return Ok(());
                }

                let same_key_positions =
                    same_key_values.iter().flat_map(|(_, range)| &chunk.positions[range.clone()]);
                let mut positions: Vec<u16> = same_key_positions
                    .copied()
                    .filter(|position| matches.contains(*position))
                    .collect();
                positions.sort();
                remaining = remaining.saturating_sub(positions.len());
                self.add_to_page(block, key, positions)?;
            }
        }
        Ok(())
    }

    fn matching_positions(&self, block: &IndexBlock) -> Result<PositionSet> {
        let mut set = block.live_positions();
        for matcher in &self.matchers {
            if set.len() > 0 {
                matcher.retain_matching(self.db, block, &mut set)?;
            }
        }
        Ok(set)
    }

    /// Returns whether all of a block's records with this key come before the cursor.
    fn is_before_cursor(&self, block: &IndexBlock, key: &[u8]) -> bool {
        let last = (key, self.selection.orient(block.created_range).1);
        self.after.is_some_and(|after| {
            self.selection.compare(last, (&self.cursor_key[..], after.created_ms)).is_lt()
        })
    }

    /// Returns whether the page is full, and ends before any of the block's records with this key
    /// or a later one.
    fn is_past_page(&self, block: &IndexBlock, key: &[u8]) -> bool {
        let first = (key, self.selection.orient(block.created_range).0);
        let last = self.page.get(self.limit - 1);
        last.is_some_and(|(key, last)| {
            self.selection.compare(first, (&key[..], last.created_ms)).is_gt()
        })
    }

    /// Adds records that share one key to the page, as far as they fit. `positions` must be
    /// ascending.
    fn add_to_page(&mut self, block: &IndexBlock, key: &[u8], positions: Vec<u16>) -> Result<()> {
        let selection = self.selection;
        let positions = self.selection.in_list_order(positions);
        let mut start = 0;
        // If the key equals the cursor's, binary search for the first record after the cursor.
        if let Some(after) = self.after.filter(|_| key == self.cursor_key)
            && selection.compare(selection.orient(block.created_range).0, after.created_ms).is_le()
        {
            let cursor = (after.created_ms, &after.id, &*after.kind);
            let mut end = positions.len();
            while start < end {
                let middle = start.midpoint(end);
                let BlockMember { created_ms, id, .. } =
                    block.member(self.db, positions[middle])?;
                match selection.compare((created_ms, &id, selection.kind), cursor) {
                    Ordering::Greater => end = middle,
                    _ => start = middle + 1,
                }
            }
        }

        for position in &positions[start..] {
            let candidate = (key.to_vec(), block.member(self.db, *position)?);
            let insert_index =
                self.page.partition_point(|other| selection.compare(other, &candidate).is_lt());
            if insert_index == self.limit {
                break;
            }
            self.page.insert(insert_index, candidate);
            self.page.truncate(self.limit);
        }
        Ok(())
    }
}
