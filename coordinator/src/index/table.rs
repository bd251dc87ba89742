//! The SQLite tables for records and their *cells* (searchable field values). The live and the
//! archived records each have one such database.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use coordinator_core::filter::{Cell, Key, cells};
use coordinator_core::{RecordKey, Versioned, kinds};
use rusqlite::{Connection, OptionalExtension, Result, params};
use tracing::warn;

use super::block::{self, Block, Member, RECORDS_MAX};
use super::column::{Column, Placed};
use super::value::{Put, Reader, damaged, decode};

/// A field belongs to one kind, so a list never touches records of other kinds. A `place` is a
/// block number plus a position in that block.
const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS records (row INTEGER PRIMARY KEY, kind TEXT, id TEXT, version INTEGER, UNIQUE (kind, id));
    CREATE TABLE IF NOT EXISTS fields (field INTEGER PRIMARY KEY, kind TEXT, name TEXT, UNIQUE (kind, name));
    CREATE TABLE IF NOT EXISTS blocks (
        block INTEGER PRIMARY KEY, kind TEXT, size INTEGER, oldest INTEGER, newest INTEGER, first_chunk INTEGER,
        end_chunk INTEGER, deleted BLOB
    );
    CREATE INDEX IF NOT EXISTS blocks_of_kind ON blocks (kind);
    CREATE TABLE IF NOT EXISTS places (place INTEGER PRIMARY KEY, row INTEGER UNIQUE, created INTEGER, id TEXT);
    CREATE TABLE IF NOT EXISTS columns (
        field INTEGER, block INTEGER, cells INTEGER, first_chunk INTEGER, bounds BLOB, UNIQUE (field, block)
    );
    CREATE INDEX IF NOT EXISTS columns_of_block ON columns (block, field);
    CREATE TABLE IF NOT EXISTS chunks (chunk INTEGER PRIMARY KEY, bytes BLOB);";
/// The prepared statement cache size, which exceeds the number of distinct statements.
pub(super) const STATEMENTS_MAX: usize = 64;

/// Creates the tables that are missing.
pub(super) fn create(db: &Connection) -> Result<()> {
    db.execute_batch(SCHEMA)
}

/// Returns a record's row and version.
pub(super) fn find(db: &Connection, kind: &str, id: &str) -> Result<Option<(i64, u64)>> {
    db.prepare_cached("SELECT row, version FROM records WHERE kind = ? AND id = ?")?
        .query_row([kind, id], |found| Ok((found.get(0)?, found.get::<_, i64>(1)?.cast_unsigned())))
        .optional()
}

/// Returns a record's place, or `None` if it has no cells or was inserted in this transaction.
fn place(db: &Connection, row: i64) -> Result<Option<i64>> {
    let mut statement = db.prepare_cached("SELECT place FROM places WHERE row = ?")?;
    statement.query_row([row], |found| found.get(0)).optional()
}

/// Returns a field's id, if any record of this kind has ever had the field.
pub(super) fn field(db: &Connection, kind: &str, name: &str) -> Result<Option<i64>> {
    db.prepare_cached("SELECT field FROM fields WHERE kind = ? AND name = ?")?
        .query_row([kind, name], |found| found.get(0))
        .optional()
}

/// Returns up to 1,000 of a kind's field names that begin with `prefix`.
pub(super) fn fields(db: &Connection, kind: &str, prefix: &str) -> Result<Vec<String>> {
    db.prepare_cached("SELECT name FROM fields WHERE kind = ? AND instr(name, ?) = 1 LIMIT 1000")?
        .query_map([kind, prefix], |found| found.get(0))?
        .collect()
}

/// Returns the names of all fields that a current record of this kind has.
pub(super) fn used_fields(db: &Connection, kind: &str) -> Result<Vec<String>> {
    let blocks: HashMap<_, _> =
        Block::all(db, kind)?.into_iter().map(|it| (it.number, it)).collect();

    let is_used = |field: i64| -> Result<bool> {
        let mut statement = db.prepare_cached("SELECT block FROM columns WHERE field = ?")?;
        for number in statement.query_map([field], |found| found.get::<_, i64>(0))? {
            let block = blocks.get(&number?).ok_or_else(damaged)?;
            let column = Column::read(db, field, block.number)?.ok_or_else(damaged)?;
            if column.cells > block.deleted.len() {
                return Ok(true);
            }
            let (present, chunks) = (block.present(), column.chunks()?);
            if chunks.iter().flat_map(|chunk| &chunk.positions).any(|at| present.has(*at)) {
                return Ok(true);
            }
        }
        Ok(false)
    };

    let mut statement =
        db.prepare_cached("SELECT field, name FROM fields WHERE kind = ? AND name != 'created'")?;
    let (mut rows, mut names) = (statement.query([kind])?, Vec::new());
    while let Some(found) = rows.next()? {
        if is_used(found.get(0)?)? {
            names.push(found.get(1)?);
        }
    }
    Ok(names)
}

/// Counts a kind's records by state, leaving out `excluded_ids`.
pub(super) fn states<'a>(
    db: &Connection,
    kind: &str,
    hidden: impl Iterator<Item = &'a str>,
) -> Result<BTreeMap<String, u64>> {
    let (mut counts, mut blocks) = (BTreeMap::new(), Block::all(db, kind)?);
    let Some(state) = field(db, kind, "state")? else { return Ok(counts) };

    for id in hidden {
        let place = find(db, kind, id)?.map(|(row, _)| place(db, row)).transpose()?.flatten();
        place.map(|place| Block::delete(&mut blocks, place)).transpose()?;
    }

    for block in blocks {
        let (column, present) = (Column::read(db, state, block.number)?, block.present());
        for chunk in column.ok_or_else(damaged)?.chunks()? {
            for (value, part) in chunk.values()? {
                let count = match block.deleted.is_empty() {
                    true => part.len(),
                    false => chunk.positions[part].iter().filter(|at| present.has(**at)).count(),
                };
                if count > 0 {
                    *counts.entry(decode(value.key)?.written()).or_default() += count as u64;
                }
            }
        }
    }
    Ok(counts)
}

/// Returns the keys of all records.
pub(super) fn keys(db: &Connection) -> Result<Vec<RecordKey>> {
    db.prepare_cached("SELECT kind, id FROM records")?
        .query_map([], |found| Ok(RecordKey { kind: found.get(0)?, id: found.get(1)? }))?
        .collect()
}

/// Returns a record's creation time and cells. If a field has two cells, the first counts. A record
/// in an earlier format is upgraded in place first. Only the kinds in `KINDS` have cells.
pub(super) fn cells_of(
    key: &RecordKey,
    record: &mut Versioned,
) -> Option<(i64, Vec<(String, Cell)>)> {
    let kind = kinds::named(&key.kind)?;
    let mut listed = kind.listed(&record.json);
    // A record that cannot be upgraded is kept as it is, and its readers get the error.
    if !listed.as_ref().is_ok_and(|(envelope, _)| envelope.format == kind.format())
        && let Ok(Some(json)) = kind.upgrade(&record.json)
    {
        (listed, record.json) = (kind.listed(&json), json.into());
    }

    let (envelope, row) = listed
        .inspect_err(|error| warn!(%key, %error, "a record cannot be read, so no list has it"))
        .ok()?;
    Some((row.created_ms.cast_signed(), cells(&key.kind, &key.id, &envelope, row)))
}

/// A record's creation time, and its cells and field names encoded in one buffer.
pub(super) struct Listing {
    created: i64,
    cells: Vec<u8>,
}

impl Listing {
    pub(super) fn of(key: &RecordKey, record: &mut Versioned) -> Option<Self> {
        let ((created, all), mut cells) = (cells_of(key, record)?, Vec::with_capacity(1_024));
        let time = ("created".to_owned(), Cell { key: Key::Integer(created), text: None });
        for (name, cell) in [&time].into_iter().chain(&all) {
            cells.put_bytes(name.as_bytes());
            cells.put_cell(cell);
        }
        Some(Self { created, cells })
    }
}

/// One transaction's changes to the records of one kind.
#[derive(Default)]
struct Changes {
    /// The inserted records by row, each with its id.
    new: BTreeMap<i64, (String, Listing)>,
    deleted: Vec<i64>,
}

/// Changes records within one transaction. Call [`TableWriter::finish`] before committing.
pub(super) struct Writer<'a> {
    db: &'a Connection,
    kinds: BTreeMap<String, Changes>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(db: &'a Connection) -> Self {
        Self { db, kinds: BTreeMap::new() }
    }

    pub(super) fn remove(&mut self, kind: &str, row: i64) -> Result<()> {
        let changes = self.kinds.entry(kind.to_owned()).or_default();
        changes.new.remove(&row);
        changes.deleted.extend(place(self.db, row)?);
        self.db.prepare_cached("DELETE FROM places WHERE row = ?")?.execute([row])?;
        self.db.prepare_cached("DELETE FROM records WHERE row = ?")?.execute([row]).map(drop)
    }

    /// Inserts a record that does not exist yet, and returns its row.
    pub(super) fn insert(
        &mut self,
        RecordKey { kind, id }: RecordKey,
        version: u64,
        listing: Option<Listing>,
    ) -> Result<i64> {
        let row = self
            .db
            .prepare_cached("INSERT INTO records (kind, id, version) VALUES (?, ?, ?)")?
            .insert(params![kind, id, version.cast_signed()])?;
        if let Some(listing) = listing {
            self.kinds.entry(kind).or_default().new.insert(row, (id, listing));
        }
        Ok(row)
    }

    pub(super) fn finish(self) -> Result<()> {
        let db = self.db;
        for (kind, Changes { new, deleted }) in self.kinds {
            let mut blocks = Block::all(db, &kind)?;
            let changed = deleted.into_iter().map(|place| Block::delete(&mut blocks, place));
            let changed: BTreeSet<usize> = changed.collect::<Result<_>>()?;
            changed.into_iter().try_for_each(|at| blocks[at].save_deleted(db))?;

            let member =
                |(row, (id, Listing { created, cells }))| (Member { created, id, row }, cells);
            let mut new: Vec<_> = new.into_iter().map(member).collect();
            new.sort_unstable();

            let mut new = new.into_iter();
            loop {
                let (members, cells): (Vec<_>, Vec<_>) = new.by_ref().take(RECORDS_MAX).unzip();
                let former = block::absorbed(&mut blocks, members.len());
                if members.is_empty() && former.is_empty() {
                    break;
                }
                block::write(db, &kind, members, by_field(db, &kind, &cells)?, &former)?;
            }
        }
        Ok(())
    }
}

/// Groups the cells in [`EncodedCells`] buffers by field id.
fn by_field<'a>(
    db: &Connection,
    kind: &str,
    listings: &'a [Vec<u8>],
) -> Result<BTreeMap<i64, Vec<Placed<'a>>>> {
    let mut columns = HashMap::<&[u8], Vec<Placed<'a>>>::new();
    for (cells, position) in listings.iter().zip(0..) {
        Reader(cells).all(|reader| {
            let (column, value) = (columns.entry(reader.bytes()?).or_default(), reader.value()?);
            if column.last().is_none_or(|(_, last_position)| *last_position != position) {
                column.push((value, position));
            }
            Some(())
        })?;
    }

    let number = |name: &str| match field(db, kind, name)? {
        Some(number) => Ok(number),
        None => db.prepare_cached("INSERT INTO fields VALUES (NULL, ?, ?)")?.insert([kind, name]),
    };
    let named = columns.into_iter().map(|(name, cells)| (String::from_utf8_lossy(name), cells));
    named.map(|(name, cells)| Ok((number(&name)?, cells))).collect()
}
