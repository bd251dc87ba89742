//! A column holds one field's cells in one block: the sorted distinct values, each with the
//! positions of its records.
//!
//! A column is split into *chunks*, and stores each chunk's first and last key, so a search reads
//! only the relevant chunks. If there are several chunks, their trigram Bloom filters are stored
//! after the last one.

use std::ops::Range;

use rusqlite::{Connection, OptionalExtension, Result, params};

use super::value::{Put, Reader, Value, damaged};

/// A chunk ends at the first key boundary after its values reach this size.
const CHUNK_BYTES: usize = if cfg!(test) { 20 } else { 6_000 };
/// Bytes of text for each byte of a Bloom filter.
const TEXT_PER_FILTER_BYTE: usize = 16;

/// A cell, and the position of its record in the block.
pub(super) type Placed<'a> = (Value<'a>, u16);

pub(super) fn encode_positions(positions: &[u16]) -> Vec<u8> {
    positions.iter().flat_map(|position| position.to_le_bytes()).collect()
}

pub(super) fn decode_positions(bytes: &[u8]) -> Vec<u16> {
    bytes.as_chunks().0.iter().map(|pair| u16::from_le_bytes(*pair)).collect()
}

/// Returns the byte index and bit mask of each trigram of `text`, in a Bloom filter of `length`
/// bytes.
fn trigrams(text: &[u8], length: usize) -> impl Iterator<Item = (usize, u8)> {
    let hashes = text.iter().scan(0_u32, |last, byte| {
        *last = *last << 8 | u32::from(*byte);
        Some((*last & 0xff_ffff).wrapping_mul(0x9e37_79b1))
    });
    let bits =
        hashes.skip(2).map(move |hash| ((u64::from(hash) * 8 * length as u64) >> 32) as usize);
    bits.map(|bit| (bit / 8, 1 << (bit % 8)))
}

fn filter(cells: &[Placed<'_>]) -> Vec<u8> {
    let texts = || cells.chunk_by(|a, b| a.0 == b.0).filter_map(|same| same[0].0.searched());
    let length = texts().map(<[u8]>::len).sum::<usize>().div_ceil(TEXT_PER_FILTER_BYTE);
    let mut filter = vec![0; length];
    texts().flat_map(|text| trigrams(text, length)).for_each(|(byte, bit)| filter[byte] |= bit);
    filter
}

/// Writes a non-empty column. The chunks are numbered from `next_chunk` on.
pub(super) fn write(
    db: &Connection,
    field: i64,
    block: i64,
    mut cells: Vec<Placed<'_>>,
    next: &mut i64,
) -> Result<()> {
    cells.sort();
    let (first, mut bounds, mut parts) = (*next, Vec::new(), Vec::new());
    let mut insert = |bytes: &[u8]| {
        *next += 1;
        db.prepare_cached("INSERT INTO chunks VALUES (?, ?)")?.execute(params![*next - 1, bytes])
    };

    let (mut values, mut taken) = (Vec::new(), 0..0);
    for same in cells.chunk_by(|a, b| a.0 == b.0) {
        values.put_number(same.len());
        values.put_value(same[0].0);
        taken.end += same.len();
        let (key, following) = (same[0].0.key, cells.get(taken.end));
        if following.is_some_and(|(value, _)| values.len() < CHUNK_BYTES || value.key == key) {
            continue;
        }

        let part = &cells[taken.clone()];
        let mut chunk = Vec::new();
        chunk.put_bytes(&std::mem::take(&mut values));
        chunk.put_number(part.len());
        // Omit the positions if they are just 0, 1, 2, …: most fields have the same value in all
        // records of a block.
        if !part.iter().zip(0..).all(|(cell, position)| cell.1 == position) {
            chunk.extend(part.iter().flat_map(|cell| cell.1.to_le_bytes()));
        }
        insert(&chunk)?;

        bounds.put_bytes(part[0].0.key);
        bounds.put_bytes(key);
        parts.push(part);
        taken.start = taken.end;
    }

    if parts.len() > 1 {
        let mut filters = Vec::new();
        parts.iter().for_each(|part| filters.put_bytes(&filter(part)));
        insert(&filters)?;
    }

    let values = params![field, block, cells.len() as i64, first, bounds];
    db.prepare_cached("INSERT INTO columns VALUES (?, ?, ?, ?, ?)")?.execute(values).map(drop)
}

/// A column's metadata. The chunks are read on demand.
pub(super) struct Column<'a> {
    db: &'a Connection,
    /// The number of cells, including those of deleted records.
    pub(super) cells: usize,
    first_chunk: i64,
    bounds: Vec<u8>,
}

impl<'a> Column<'a> {
    /// Reads a column's metadata. Returns `None` if no record in the block has the field.
    pub(super) fn read(db: &'a Connection, field: i64, block: i64) -> Result<Option<Self>> {
        let text = "SELECT cells, first_chunk, bounds FROM columns WHERE field = ? AND block = ?";
        let column = |found: &rusqlite::Row<'_>| {
            let cells = found.get::<_, u16>(0)?.into();
            Ok(Self { db, cells, first_chunk: found.get(1)?, bounds: found.get(2)? })
        };
        db.prepare_cached(text)?.query_row([field, block], column).optional()
    }

    /// Returns the first and last key of each chunk.
    pub(super) fn bounds(&self) -> Result<Vec<(&[u8], &[u8])>> {
        Reader(&self.bounds).all(|reader| Some((reader.bytes()?, reader.bytes()?)))
    }

    fn bytes(&self, number: usize) -> Result<Vec<u8>> {
        let mut statement = self.db.prepare_cached("SELECT bytes FROM chunks WHERE chunk = ?")?;
        let result = statement.query_row([self.first_chunk + number as i64], |row| row.get(0));
        result.optional()?.ok_or_else(damaged)
    }

    pub(super) fn chunk(&self, number: usize) -> Result<Chunk> {
        let bytes = self.bytes(number)?;
        let mut reader = Reader(&bytes);
        let count = reader.bytes().and_then(|_| u16::try_from(reader.number()?).ok());
        let positions = match (count, reader.0) {
            (Some(count), []) => (0..count).collect(),
            (Some(count), all) if all.len() == 2 * usize::from(count) => decode_positions(all),
            _ => return Err(damaged()),
        };
        Ok(Chunk { bytes, positions })
    }

    pub(super) fn chunks(&self) -> Result<Vec<Chunk>> {
        (0..self.bounds()?.len()).map(|number| self.chunk(number)).collect()
    }

    /// Returns, for each chunk, whether one of its strings may contain `substring`.
    pub(super) fn may_contain(&self, chunks: usize, part: &str) -> Result<Vec<bool>> {
        if chunks == 1 {
            return Ok(vec![true]);
        }

        let has_part = |filter: &[u8]| {
            let mut bits = trigrams(part.as_bytes(), filter.len());
            !filter.is_empty() && bits.all(|(byte, bit)| filter[byte] & bit != 0)
        };
        let all = Reader(&self.bytes(chunks)?).all(|reader| reader.bytes().map(has_part))?;
        if all.len() == chunks { Ok(all) } else { Err(damaged()) }
    }
}

/// A run of a column's values. All values with the same key are in the same chunk.
pub(super) struct Chunk {
    bytes: Vec<u8>,
    /// The record positions, grouped by value and ascending within each group.
    pub(super) positions: Vec<u16>,
}

impl Chunk {
    /// Returns the sorted values, each with its range in `positions`.
    pub(super) fn values(&self) -> Result<Vec<(Value<'_>, Range<usize>)>> {
        let mut end = 0_usize;
        Reader(Reader(&self.bytes).bytes().ok_or_else(damaged)?).all(|reader| {
            let start = end;
            end = start.checked_add(reader.number()?).filter(|end| *end <= self.positions.len())?;
            Some((reader.value()?, start..end))
        })
    }
}
