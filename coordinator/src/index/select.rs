//! Selects one page of records of one kind from one database.
//!
//! Blocks are searched in order of the earliest position that each could have on the page. The
//! filter gives a set of positions, and the sort column is read from the cursor on, until nothing
//! more can enter the page. Listing the newest records therefore costs one block, and any other
//! order about one chunk per block.

use std::cmp::Ordering;

use coordinator_core::filter::{Key, Predicate, Test};
use rusqlite::{Connection, Result};

use super::block::{Block, Member, Set};
use super::column::Column;
use super::matcher::Matcher;
use super::table;
use super::value::{NAN, damaged, decode, encode};

/// How many documents can be read in the time that it takes to scan one wide column of a block.
const DOCUMENTS_PER_COLUMN: usize = 8;

/// A record's position in a sorted list, which is the same on every coordinator.
#[derive(Clone, Debug)]
pub(super) struct Place {
    /// The sort value. `None` if the list is sorted by `created`, or the field is missing or NaN.
    pub(super) value: Option<Key>,
    pub(super) created: i64,
    pub(super) id: String,
    pub(super) kind: String,
}

impl Place {
    pub(super) fn compare(&self, other: &Self, descending: bool) -> Ordering {
        let by_value = match (&self.value, &other.value) {
            (Some(a), Some(b)) => a.compare(b),
            (None, None) => Ordering::Equal,
            (a, b) => return a.is_none().cmp(&b.is_none()),
        };

        let rest = || (self.created, &self.id, &self.kind);
        let order = by_value.then_with(|| rest().cmp(&(other.created, &other.id, &other.kind)));
        if descending { order.reverse() } else { order }
    }
}

/// A filter and sort order over the records of one kind.
pub(super) struct Selection<'a> {
    pub(super) kind: &'a str,
    pub(super) tests: Vec<&'a Test>,
    /// The field to sort by. `None` sorts by `created`.
    pub(super) order: Option<&'a str>,
    pub(super) descending: bool,
}

impl<'a> Selection<'a> {
    /// Selects the records that pass one test, oldest first.
    pub(super) fn of(kind: &'a str, test: &'a Test) -> Self {
        Self { kind, tests: vec![test], order: None, descending: false }
    }

    /// Returns the first `limit` records that follow `after`.
    pub(super) fn run(
        &self,
        db: &Connection,
        after: Option<&Place>,
        limit: usize,
    ) -> Result<Vec<Place>> {
        let blocks = Block::all(db, self.kind)?;
        if blocks.is_empty() || limit == 0 {
            return Ok(Vec::new());
        }

        let mut matchers = Vec::new();
        // Run the slow tests last, when a block may have no records left.
        let mut tests = self.tests.clone();
        tests.sort_by_key(|test| matches!(test.predicate, Predicate::Contains(_)));
        for Test { field, predicate, is_negated } in tests {
            match table::field(db, self.kind, field)? {
                Some(field) => matchers.push(Matcher::new(field, predicate, *is_negated)),
                None if *is_negated => {}
                None => return Ok(Vec::new()),
            }
        }

        let order = self.order.map(|name| table::field(db, self.kind, name)).transpose()?.flatten();
        let key = after.and_then(|after| after.value.as_ref()).map(encode).unwrap_or_default();
        let mut search = Search { db, of: self, matchers, after, key, limit, best: Vec::new() };

        let mut found = Vec::new();
        if after.is_none_or(|after| after.value.is_some()) {
            if let Some(field) = order {
                search.by_value(&blocks, field)?;
                found = search.take()?;
            }
            search.after = None;
        }

        if found.len() < limit {
            // Fill the rest of the page with records that have no sort value.
            (search.limit, search.key) = (limit - found.len(), Vec::new());
            let has_none = order.map(|field| Matcher::new(field, &Predicate::Sortable, true));
            search.matchers.splice(0..0, has_none);
            search.by_time(&blocks)?;
            found.extend(search.take()?);
        }
        Ok(found)
    }

    /// Splits off the tests that would scan a wide column in many blocks only to let most records
    /// pass. Returns those tests, which are faster to apply to a page's documents, and the
    /// selection without them.
    pub(super) fn split_lenient(
        &self,
        db: &Connection,
        limit: usize,
    ) -> Result<(Vec<&'a Test>, Self)> {
        let (mut lenient, mut rest) = (Vec::new(), Self { tests: Vec::new(), ..*self });
        let blocks = if self.order.is_some() { Block::all(db, self.kind)? } else { Vec::new() };
        let is_long = blocks.len() * DOCUMENTS_PER_COLUMN >= limit;
        let sample = blocks.iter().max_by_key(|block| block.size).filter(|_| is_long);

        for test in self.tests.iter().copied() {
            // Time tests exclude whole blocks, and a test on the sort field determines where to
            // start.
            let is_wide =
                matches!(test.predicate, Predicate::Compares(..) | Predicate::Contains(_))
                    && ![Some("created"), Some("ended"), self.order]
                        .contains(&Some(test.field.as_str()));
            if let Some(block) = sample.filter(|_| is_wide)
                && let Some(field) = table::field(db, self.kind, &test.field)?
            {
                let (matcher, mut set) =
                    (Matcher::new(field, &test.predicate, test.is_negated), block.present());
                matcher.narrow(db, block, &mut set)?;
                if 3 * set.len() >= 2 * block.size {
                    lenient.push(test);
                    continue;
                }
            }
            rest.tests.push(test);
        }
        Ok((lenient, rest))
    }

    fn compare<T: Ord>(&self, a: T, b: T) -> Ordering {
        if self.descending { b.cmp(&a) } else { a.cmp(&b) }
    }

    /// Orders a (least, greatest) pair as (first, last) in the list's direction.
    fn ends<T>(&self, (least, greatest): (T, T)) -> (T, T) {
        if self.descending { (greatest, least) } else { (least, greatest) }
    }

    fn turn<T>(&self, mut ascending: Vec<T>) -> Vec<T> {
        if self.descending {
            ascending.reverse();
        }
        ascending
    }
}

/// A search for one page, either among the records that have a sort value or among those that have
/// none. The latter use an empty key.
struct Search<'a> {
    db: &'a Connection,
    of: &'a Selection<'a>,
    matchers: Vec<Matcher<'a>>,
    after: Option<&'a Place>,
    /// The encoded sort key of `after`.
    key: Vec<u8>,
    limit: usize,
    /// The page so far, with each record's sort key.
    best: Vec<(Vec<u8>, Member)>,
}

impl Search<'_> {
    fn take(&mut self) -> Result<Vec<Place>> {
        let kind = self.of.kind;
        let place = |(key, Member { created, id, .. }): (Vec<u8>, Member)| {
            let value = (!key.is_empty()).then(|| decode(&key)).transpose()?;
            Ok(Place { value, created, id, kind: kind.to_owned() })
        };
        self.best.drain(..).map(place).collect()
    }

    fn by_time(&mut self, blocks: &[Block]) -> Result<()> {
        let (of, mut blocks) = (self.of, Vec::from_iter(blocks));
        blocks.sort_by(|a, b| of.compare(of.ends(a.times).0, of.ends(b.times).0));
        for block in blocks {
            if self.is_late(block, &[]) {
                break;
            }
            if !self.is_early(block, &[]) {
                let positions = self.passing(block)?.positions();
                self.offer(block, &[], positions)?;
            }
        }
        Ok(())
    }

    fn by_value(&mut self, blocks: &[Block], field: i64) -> Result<()> {
        let of = self.of;
        // No key before this one can be on the page.
        let limits =
            self.matchers.iter().filter(|it| it.field == field).filter_map(Matcher::limits);
        let starts = limits.chain([(&[][..], &[NAN][..])]).map(|limits| of.ends(limits).0);
        let starts = starts.chain(self.after.map(|_| &self.key[..]));
        let start = starts.max_by(|a, b| of.compare(a, b)).unwrap_or_default().to_vec();

        let mut columns = Vec::new();
        for block in blocks {
            let Some(column) = Column::read(self.db, field, block.number)? else { continue };
            let bounds = column.bounds()?;
            let (least, greatest) = bounds.first().zip(bounds.last()).ok_or_else(damaged)?;
            let (first, last) = of.ends((least.0, greatest.1));
            if of.compare(last, &start[..]).is_ge() {
                let first = std::cmp::max_by(first, &start[..], |a, b| of.compare(a, b)).to_vec();
                columns.push(((first, of.ends(block.times).0), block, column));
            }
        }

        columns.sort_by(|a, b| of.compare(&a.0, &b.0));
        for ((first, _), block, column) in columns {
            if self.is_late(block, &first) {
                break;
            }
            self.walk(block, &column, &start)?;
        }
        Ok(())
    }

    /// Offers a block's records to the page in column order, starting at the key `start`.
    fn walk(&mut self, block: &Block, column: &Column<'_>, start: &[u8]) -> Result<()> {
        let (of, passing) = (self.of, self.passing(block)?);
        let mut left = passing.len();
        for (number, bounds) in of.turn(Vec::from_iter(column.bounds()?.into_iter().enumerate())) {
            let (first, last) = of.ends(bounds);
            if left == 0 || self.is_late(block, first) {
                break;
            }
            if of.compare(last, start).is_lt() {
                continue;
            }

            let chunk = column.chunk(number)?;
            if !chunk.positions.iter().any(|at| passing.has(*at)) {
                continue;
            }
            for same in of.turn(chunk.values()?).chunk_by(|a, b| a.0.key == b.0.key) {
                let key = same[0].0.key;
                if key == [NAN] || of.compare(key, start).is_lt() || self.is_early(block, key) {
                    continue;
                }
                if self.is_late(block, key) {
                    return Ok(());
                }

                let all = same.iter().flat_map(|(_, part)| &chunk.positions[part.clone()]);
                let mut positions: Vec<u16> = all.copied().filter(|at| passing.has(*at)).collect();
                positions.sort();
                left = left.saturating_sub(positions.len());
                self.offer(block, key, positions)?;
            }
        }
        Ok(())
    }

    fn passing(&self, block: &Block) -> Result<Set> {
        let mut set = block.present();
        for matcher in &self.matchers {
            if set.len() > 0 {
                matcher.narrow(self.db, block, &mut set)?;
            }
        }
        Ok(set)
    }

    /// Returns whether all of a block's records with this key come before the cursor.
    fn is_early(&self, block: &Block, key: &[u8]) -> bool {
        let last = (key, self.of.ends(block.times).1);
        self.after
            .is_some_and(|after| self.of.compare(last, (&self.key[..], after.created)).is_lt())
    }

    /// Returns whether the page is full, and ends before any of the block's records with this key
    /// or a later one.
    fn is_late(&self, block: &Block, key: &[u8]) -> bool {
        let first = (key, self.of.ends(block.times).0);
        let last = self.best.get(self.limit - 1);
        last.is_some_and(|(key, last)| self.of.compare(first, (&key[..], last.created)).is_gt())
    }

    /// Adds records that share one key to the page, as far as they fit. `positions` must be
    /// ascending.
    fn offer(&mut self, block: &Block, key: &[u8], positions: Vec<u16>) -> Result<()> {
        let (of, positions, mut from) = (self.of, self.of.turn(positions), 0);
        if let Some(after) = self.after.filter(|_| key == self.key)
            && of.compare(of.ends(block.times).0, after.created).is_le()
        {
            let (cursor, mut end) = ((after.created, &after.id, &*after.kind), positions.len());
            while from < end {
                let middle = from.midpoint(end);
                let Member { created, id, .. } = block.member(self.db, positions[middle])?;
                match of.compare((created, &id, of.kind), cursor) {
                    Ordering::Greater => end = middle,
                    _ => from = middle + 1,
                }
            }
        }

        for position in &positions[from..] {
            let found = (key.to_vec(), block.member(self.db, *position)?);
            let at = self.best.partition_point(|other| of.compare(other, &found).is_lt());
            if at == self.limit {
                break;
            }
            self.best.insert(at, found);
            self.best.truncate(self.limit);
        }
        Ok(())
    }
}
