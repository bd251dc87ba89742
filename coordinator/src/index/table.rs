//! The SQLite tables for records and their *cells* (searchable field values). The live and the
//! archived records each have one such database.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use coordinator_core::filter::{Cell, CellKey, build_cells};
use coordinator_core::{RecordKey, VersionedRecord, kinds};
use rusqlite::{Connection, OptionalExtension, Result, params};
use tracing::warn;

use super::block::{self, BlockMember, IndexBlock, MAX_BLOCK_RECORDS};
use super::column::{IndexColumn, PositionedCell};
use super::value::{BufferReader, BufferWriter, corruption_error, decode_key};

/// A field belongs to one record kind, so a list never touches records of other kinds. Records are
/// grouped into blocks (`block.rs`). A record's `place` is its block's number plus its position in
/// that block.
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
pub(super) const STATEMENT_CACHE_SIZE: usize = 64;

/// Creates the tables that are missing.
pub(super) fn create(db: &Connection) -> Result<()> {
    db.execute_batch(SCHEMA)
}

/// Returns a record's row and version.
pub(super) fn find(db: &Connection, kind: &str, id: &str) -> Result<Option<(i64, u64)>> {
    db.prepare_cached("SELECT row, version FROM records WHERE kind = ? AND id = ?")?
        .query_row([kind, id], |sql_row| {
            Ok((sql_row.get(0)?, sql_row.get::<_, i64>(1)?.cast_unsigned()))
        })
        .optional()
}

/// Returns a record's place, or `None` if it has no cells or was inserted in this transaction.
fn place_of_row(db: &Connection, row: i64) -> Result<Option<i64>> {
    let mut statement = db.prepare_cached("SELECT place FROM places WHERE row = ?")?;
    statement.query_row([row], |sql_row| sql_row.get(0)).optional()
}

/// Returns a field's id, if any record of this kind has ever had the field.
pub(super) fn field_id(db: &Connection, kind: &str, name: &str) -> Result<Option<i64>> {
    db.prepare_cached("SELECT field FROM fields WHERE kind = ? AND name = ?")?
        .query_row([kind, name], |sql_row| sql_row.get(0))
        .optional()
}

/// Returns up to 1,000 of a kind's field names that begin with `prefix`.
pub(super) fn field_names_with_prefix(
    db: &Connection,
    kind: &str,
    prefix: &str,
) -> Result<Vec<String>> {
    db.prepare_cached("SELECT name FROM fields WHERE kind = ? AND instr(name, ?) = 1 LIMIT 1000")?
        .query_map([kind, prefix], |sql_row| sql_row.get(0))?
        .collect()
}

/// Returns the names of all fields that a current record of this kind has.
pub(super) fn used_fields(db: &Connection, kind: &str) -> Result<Vec<String>> {
    let blocks: HashMap<_, _> =
        IndexBlock::load_all(db, kind)?.into_iter().map(|it| (it.number, it)).collect();

    let is_used = |field: i64| -> Result<bool> {
        let mut statement = db.prepare_cached("SELECT block FROM columns WHERE field = ?")?;
        for number in statement.query_map([field], |sql_row| sql_row.get::<_, i64>(0))? {
            let block = blocks.get(&number?).ok_or_else(corruption_error)?;
            let column =
                IndexColumn::read(db, field, block.number)?.ok_or_else(corruption_error)?;
            // With more cells than deleted records, at least one cell belongs to a live record.
            if column.cell_count > block.deleted.len() {
                return Ok(true);
            }
            let live_positions = block.live_positions();
            let chunks = column.chunks()?;
            if chunks
                .iter()
                .flat_map(|chunk| &chunk.positions)
                .any(|position| live_positions.contains(*position))
            {
                return Ok(true);
            }
        }
        Ok(false)
    };

    let mut statement =
        db.prepare_cached("SELECT field, name FROM fields WHERE kind = ? AND name != 'created'")?;
    let mut rows = statement.query([kind])?;
    let mut names = Vec::new();
    while let Some(sql_row) = rows.next()? {
        if is_used(sql_row.get(0)?)? {
            names.push(sql_row.get(1)?);
        }
    }
    Ok(names)
}

/// Counts a kind's records by state, leaving out `excluded_ids`.
pub(super) fn count_by_state<'a>(
    db: &Connection,
    kind: &str,
    excluded_ids: impl Iterator<Item = &'a str>,
) -> Result<BTreeMap<String, u64>> {
    let mut counts = BTreeMap::new();
    let mut blocks = IndexBlock::load_all(db, kind)?;
    let Some(state_field) = field_id(db, kind, "state")? else { return Ok(counts) };

    // Hide the excluded records by marking them as deleted, in memory only.
    for id in excluded_ids {
        let place =
            find(db, kind, id)?.map(|(row, _)| place_of_row(db, row)).transpose()?.flatten();
        place.map(|place| IndexBlock::mark_deleted(&mut blocks, place)).transpose()?;
    }

    for block in blocks {
        let column = IndexColumn::read(db, state_field, block.number)?;
        let live_positions = block.live_positions();
        for chunk in column.ok_or_else(corruption_error)?.chunks()? {
            for (value, range) in chunk.values()? {
                let count = match block.deleted.is_empty() {
                    true => range.len(),
                    false => chunk.positions[range]
                        .iter()
                        .filter(|position| live_positions.contains(**position))
                        .count(),
                };
                if count > 0 {
                    *counts.entry(decode_key(value.key)?.to_text()).or_default() += count as u64;
                }
            }
        }
    }
    Ok(counts)
}

/// Returns the keys of all records.
pub(super) fn keys(db: &Connection) -> Result<Vec<RecordKey>> {
    db.prepare_cached("SELECT kind, id FROM records")?
        .query_map([], |sql_row| Ok(RecordKey { kind: sql_row.get(0)?, id: sql_row.get(1)? }))?
        .collect()
}

/// Returns a record's creation time and cells. If a field has two cells, the first counts. A record
/// in an earlier format is upgraded in place first. Only the kinds in `KINDS` have cells.
pub(super) fn cells_of(
    key: &RecordKey,
    record: &mut VersionedRecord,
) -> Option<(i64, Vec<(String, Cell)>)> {
    let kind = kinds::by_name(&key.kind)?;
    let mut parsed_record = kind.envelope_and_row(&record.json);
    // A record that cannot be upgraded is kept as it is, and its readers get the error.
    if !parsed_record.as_ref().is_ok_and(|(envelope, _)| envelope.format == kind.format())
        && let Ok(Some(json)) = kind.upgrade(&record.json)
    {
        parsed_record = kind.envelope_and_row(&json);
        record.json = json.into();
    }

    let (envelope, row) = parsed_record
        .inspect_err(
            |error| warn!(%key, %error, "a record cannot be read, so it is omitted from lists"),
        )
        .ok()?;
    Some((row.created_ms.cast_signed(), build_cells(&key.kind, &key.id, &envelope, row)))
}

/// A record's creation time, and its cells and field names encoded in one buffer.
pub(super) struct EncodedCells {
    created_ms: i64,
    cells: Vec<u8>,
}

impl EncodedCells {
    pub(super) fn from_record(key: &RecordKey, record: &mut VersionedRecord) -> Option<Self> {
        let (created_ms, record_cells) = cells_of(key, record)?;
        let mut cells = Vec::with_capacity(1_024);
        let created_cell =
            ("created".to_owned(), Cell { key: CellKey::Integer(created_ms), text: None });
        for (name, cell) in [&created_cell].into_iter().chain(&record_cells) {
            cells.put_bytes(name.as_bytes());
            cells.put_cell(cell);
        }
        Some(Self { created_ms, cells })
    }
}

/// A transaction's changes to the records of one kind.
#[derive(Default)]
struct KindChanges {
    /// The inserted records by row, each with its id.
    inserted_records: BTreeMap<i64, (String, EncodedCells)>,
    deleted_places: Vec<i64>,
}

/// Changes records within one transaction. Call [`TableWriter::finish`] before committing.
pub(super) struct TableWriter<'a> {
    db: &'a Connection,
    kinds: BTreeMap<String, KindChanges>,
}

impl<'a> TableWriter<'a> {
    pub(super) fn new(db: &'a Connection) -> Self {
        Self { db, kinds: BTreeMap::new() }
    }

    pub(super) fn remove(&mut self, kind: &str, row: i64) -> Result<()> {
        let changes = self.kinds.entry(kind.to_owned()).or_default();
        changes.inserted_records.remove(&row);
        changes.deleted_places.extend(place_of_row(self.db, row)?);
        self.db.prepare_cached("DELETE FROM places WHERE row = ?")?.execute([row])?;
        self.db.prepare_cached("DELETE FROM records WHERE row = ?")?.execute([row]).map(drop)
    }

    /// Inserts a record that does not exist yet, and returns its row.
    pub(super) fn insert(
        &mut self,
        RecordKey { kind, id }: RecordKey,
        version: u64,
        encoded_cells: Option<EncodedCells>,
    ) -> Result<i64> {
        let row = self
            .db
            .prepare_cached("INSERT INTO records (kind, id, version) VALUES (?, ?, ?)")?
            .insert(params![kind, id, version.cast_signed()])?;
        if let Some(encoded_cells) = encoded_cells {
            self.kinds.entry(kind).or_default().inserted_records.insert(row, (id, encoded_cells));
        }
        Ok(row)
    }

    pub(super) fn finish(self) -> Result<()> {
        let db = self.db;
        for (kind, KindChanges { inserted_records: new_records, deleted_places }) in self.kinds {
            let mut blocks = IndexBlock::load_all(db, &kind)?;
            let changed_blocks = deleted_places
                .into_iter()
                .map(|place| IndexBlock::mark_deleted(&mut blocks, place));
            let changed_blocks: BTreeSet<usize> = changed_blocks.collect::<Result<_>>()?;
            changed_blocks.into_iter().try_for_each(|index| blocks[index].save_deleted(db))?;

            let member = |(row, (id, EncodedCells { created_ms, cells }))| {
                (BlockMember { created_ms, id, row }, cells)
            };
            let mut new_members: Vec<_> = new_records.into_iter().map(member).collect();
            new_members.sort_unstable();

            let mut new_members = new_members.into_iter();
            loop {
                let (members, cells): (Vec<_>, Vec<_>) =
                    new_members.by_ref().take(MAX_BLOCK_RECORDS).unzip();
                let old_blocks = block::take_blocks_to_merge(&mut blocks, members.len());
                if members.is_empty() && old_blocks.is_empty() {
                    break;
                }
                block::write_merged(
                    db,
                    &kind,
                    members,
                    group_cells_by_field(db, &kind, &cells)?,
                    &old_blocks,
                )?;
            }
        }
        Ok(())
    }
}

/// Groups the cells in [`EncodedCells`] buffers by field id.
fn group_cells_by_field<'a>(
    db: &Connection,
    kind: &str,
    buffers: &'a [Vec<u8>],
) -> Result<BTreeMap<i64, Vec<PositionedCell<'a>>>> {
    let mut columns = HashMap::<&[u8], Vec<PositionedCell<'a>>>::new();
    for (cells, position) in buffers.iter().zip(0..) {
        BufferReader(cells).read_all(|reader| {
            let column = columns.entry(reader.read_bytes()?).or_default();
            let value = reader.read_value()?;
            // Keep only a record's first cell for each field.
            if column.last().is_none_or(|(_, last_position)| *last_position != position) {
                column.push((value, position));
            }
            Some(())
        })?;
    }

    let get_or_create_field = |name: &str| match field_id(db, kind, name)? {
        Some(number) => Ok(number),
        None => db.prepare_cached("INSERT INTO fields VALUES (NULL, ?, ?)")?.insert([kind, name]),
    };
    let named_columns =
        columns.into_iter().map(|(name, cells)| (String::from_utf8_lossy(name), cells));
    named_columns.map(|(name, cells)| Ok((get_or_create_field(&name)?, cells))).collect()
}
