//! A column holds one field's cells (values) for one block of records: the sorted distinct values,
//! each with the positions of its records in the block. A value's *key* is its sortable encoding.
//!
//! A column is split into *chunks*, and stores each chunk's first and last key, so a search reads
//! only the relevant chunks. If there are several chunks, an extra one at the end holds a trigram
//! Bloom filter for each, for substring searches.

use std::ops::Range;

use rusqlite::{Connection, OptionalExtension, Result, params};

use super::value::{BufferReader, BufferWriter, CellRef, corruption_error};

/// A chunk ends at the first key boundary after its values reach this size.
const CHUNK_BYTES: usize = if cfg!(test) { 20 } else { 6_000 };
/// Bytes of text for each byte of a Bloom filter.
const TEXT_PER_FILTER_BYTE: usize = 16;

/// A cell, and the position of its record in the block.
pub(super) type PositionedCell<'a> = (CellRef<'a>, u16);

pub(super) fn encode_positions(positions: &[u16]) -> Vec<u8> {
    positions.iter().flat_map(|position| position.to_le_bytes()).collect()
}

pub(super) fn decode_positions(bytes: &[u8]) -> Vec<u16> {
    bytes.as_chunks().0.iter().map(|pair| u16::from_le_bytes(*pair)).collect()
}

/// Returns the byte index and bit mask of each trigram of `text`, in a Bloom filter of `length`
/// bytes.
fn trigram_bits(text: &[u8], length: usize) -> impl Iterator<Item = (usize, u8)> {
    // Hash a sliding window of three bytes. The first two windows are incomplete and skipped.
    let hashes = text.iter().scan(0_u32, |window, byte| {
        *window = *window << 8 | u32::from(*byte);
        Some((*window & 0xff_ffff).wrapping_mul(0x9e37_79b1))
    });
    let bits =
        hashes.skip(2).map(move |hash| ((u64::from(hash) * 8 * length as u64) >> 32) as usize);
    bits.map(|bit| (bit / 8, 1 << (bit % 8)))
}

fn build_bloom_filter(cells: &[PositionedCell<'_>]) -> Vec<u8> {
    let strings = || {
        cells
            .chunk_by(|a, b| a.0 == b.0)
            .filter_map(|equal_cells| equal_cells[0].0.searchable_text())
    };
    let length = strings().map(<[u8]>::len).sum::<usize>().div_ceil(TEXT_PER_FILTER_BYTE);
    let mut filter = vec![0; length];
    strings()
        .flat_map(|text| trigram_bits(text, length))
        .for_each(|(byte, bit)| filter[byte] |= bit);
    filter
}

/// Writes a non-empty column. The chunks are numbered from `next_chunk` on.
pub(super) fn write(
    db: &Connection,
    field: i64,
    block: i64,
    mut cells: Vec<PositionedCell<'_>>,
    next_chunk: &mut i64,
) -> Result<()> {
    cells.sort();
    let first_chunk = *next_chunk;
    let mut bounds = Vec::new();
    let mut cells_per_chunk = Vec::new();
    let mut insert = |bytes: &[u8]| {
        *next_chunk += 1;
        db.prepare_cached("INSERT INTO chunks VALUES (?, ?)")?
            .execute(params![*next_chunk - 1, bytes])
    };

    let mut values = Vec::new();
    let mut chunk_range = 0..0;
    for equal_cells in cells.chunk_by(|a, b| a.0 == b.0) {
        values.put_varint(equal_cells.len());
        values.put_value(equal_cells[0].0);
        chunk_range.end += equal_cells.len();
        let key = equal_cells[0].0.key;
        let next_cell = cells.get(chunk_range.end);
        if next_cell.is_some_and(|(value, _)| values.len() < CHUNK_BYTES || value.key == key) {
            continue;
        }

        let chunk_cells = &cells[chunk_range.clone()];
        let mut chunk = Vec::new();
        chunk.put_bytes(&std::mem::take(&mut values));
        chunk.put_varint(chunk_cells.len());
        // Omit the positions if they are just 0, 1, 2, …. This happens whenever a field has the
        // same value in all records of the block, as most fields do.
        if !chunk_cells.iter().zip(0..).all(|(cell, position)| cell.1 == position) {
            chunk.extend(chunk_cells.iter().flat_map(|cell| cell.1.to_le_bytes()));
        }
        insert(&chunk)?;

        bounds.put_bytes(chunk_cells[0].0.key);
        bounds.put_bytes(key);
        cells_per_chunk.push(chunk_cells);
        chunk_range.start = chunk_range.end;
    }

    if cells_per_chunk.len() > 1 {
        let mut filters = Vec::new();
        cells_per_chunk
            .iter()
            .for_each(|chunk_cells| filters.put_bytes(&build_bloom_filter(chunk_cells)));
        insert(&filters)?;
    }

    let values = params![field, block, cells.len() as i64, first_chunk, bounds];
    db.prepare_cached("INSERT INTO columns VALUES (?, ?, ?, ?, ?)")?.execute(values).map(drop)
}

/// A column's metadata. The chunks are read on demand.
pub(super) struct IndexColumn<'a> {
    db: &'a Connection,
    /// The number of cells, including those of deleted records.
    pub(super) cell_count: usize,
    first_chunk: i64,
    bounds: Vec<u8>,
}

impl<'a> IndexColumn<'a> {
    /// Reads a column's metadata. Returns `None` if no record in the block has the field.
    pub(super) fn read(db: &'a Connection, field: i64, block: i64) -> Result<Option<Self>> {
        let sql = "SELECT cells, first_chunk, bounds FROM columns WHERE field = ? AND block = ?";
        let column = |row: &rusqlite::Row<'_>| {
            let cell_count = row.get::<_, u16>(0)?.into();
            Ok(Self { db, cell_count, first_chunk: row.get(1)?, bounds: row.get(2)? })
        };
        db.prepare_cached(sql)?.query_row([field, block], column).optional()
    }

    /// Returns the first and last key of each chunk.
    pub(super) fn bounds(&self) -> Result<Vec<(&[u8], &[u8])>> {
        BufferReader(&self.bounds)
            .read_all(|reader| Some((reader.read_bytes()?, reader.read_bytes()?)))
    }

    fn read_chunk_bytes(&self, chunk_index: usize) -> Result<Vec<u8>> {
        let mut statement = self.db.prepare_cached("SELECT bytes FROM chunks WHERE chunk = ?")?;
        let result = statement.query_row([self.first_chunk + chunk_index as i64], |row| row.get(0));
        result.optional()?.ok_or_else(corruption_error)
    }

    pub(super) fn chunk(&self, chunk_index: usize) -> Result<ColumnChunk> {
        let bytes = self.read_chunk_bytes(chunk_index)?;
        let mut reader = BufferReader(&bytes);
        let count = reader.read_bytes().and_then(|_| u16::try_from(reader.read_varint()?).ok());
        let positions = match (count, reader.0) {
            (Some(count), []) => (0..count).collect(),
            (Some(count), encoded_positions)
                if encoded_positions.len() == 2 * usize::from(count) =>
            {
                decode_positions(encoded_positions)
            }
            _ => return Err(corruption_error()),
        };
        Ok(ColumnChunk { bytes, positions })
    }

    pub(super) fn chunks(&self) -> Result<Vec<ColumnChunk>> {
        (0..self.bounds()?.len()).map(|chunk_index| self.chunk(chunk_index)).collect()
    }

    /// Returns, for each chunk, whether one of its strings may contain `substring`.
    pub(super) fn may_contain(&self, chunk_count: usize, substring: &str) -> Result<Vec<bool>> {
        if chunk_count == 1 {
            return Ok(vec![true]);
        }

        let has_substring = |filter: &[u8]| {
            let mut bits = trigram_bits(substring.as_bytes(), filter.len());
            !filter.is_empty() && bits.all(|(byte, bit)| filter[byte] & bit != 0)
        };
        let matches = BufferReader(&self.read_chunk_bytes(chunk_count)?)
            .read_all(|reader| reader.read_bytes().map(has_substring))?;
        if matches.len() == chunk_count { Ok(matches) } else { Err(corruption_error()) }
    }
}

/// A contiguous range of a column's values. All values with the same key are in the same chunk.
pub(super) struct ColumnChunk {
    bytes: Vec<u8>,
    /// The record positions, grouped by value and ascending within each group.
    pub(super) positions: Vec<u16>,
}

impl ColumnChunk {
    /// Returns the sorted values, each with its range in `positions`.
    pub(super) fn values(&self) -> Result<Vec<(CellRef<'_>, Range<usize>)>> {
        let mut end = 0_usize;
        BufferReader(BufferReader(&self.bytes).read_bytes().ok_or_else(corruption_error)?).read_all(
            |reader| {
                let start = end;
                end = start
                    .checked_add(reader.read_varint()?)
                    .filter(|end| *end <= self.positions.len())?;
                Some((reader.read_value()?, start..end))
            },
        )
    }
}
