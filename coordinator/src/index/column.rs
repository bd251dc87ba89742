//! The cells of one field in one block: the distinct values in their order, each with the positions of its records.
//!
//! A column is cut into *chunks*, and knows the first and the last key of each, so a search reads only those that matter.
//! If there are several, a Bloom filter of trigrams for each follows the last one.

use std::ops::Range;

use rusqlite::{Connection, OptionalExtension, Result, params};

use super::value::{Put, Reader, Value, damaged};

/// A chunk ends with the key at which its values have so many bytes.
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

/// The bytes and bits of a filter with `length` bytes that stand for the trigrams of a text.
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

/// Writes a column that has cells. Its chunks get the numbers from `next` on.
pub(super) fn write(
    db: &Connection,
    (field, block): (i64, i64),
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
        if following.is_some_and(|it| values.len() < CHUNK_BYTES || it.0.key == key) {
            continue;
        }
        let part = &cells[taken.clone()];
        let mut chunk = Vec::new();
        chunk.put_bytes(&std::mem::take(&mut values));
        chunk.put_number(part.len());
        // Most fields have one value in all records of a block.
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

/// A column before any of its chunks is read.
pub(super) struct Column<'a> {
    db: &'a Connection,
    /// With those of deleted records.
    pub(super) cells: usize,
    first_chunk: i64,
    bounds: Vec<u8>,
}

impl<'a> Column<'a> {
    /// `None`: no record of the block has the field.
    pub(super) fn read(db: &'a Connection, field: i64, block: i64) -> Result<Option<Self>> {
        let text = "SELECT cells, first_chunk, bounds FROM columns WHERE field = ? AND block = ?";
        let column = |found: &rusqlite::Row<'_>| {
            let cells = found.get::<_, u16>(0)?.into();
            Ok(Self { db, cells, first_chunk: found.get(1)?, bounds: found.get(2)? })
        };
        db.prepare_cached(text)?.query_row([field, block], column).optional()
    }

    /// The first and the last key of each chunk.
    pub(super) fn bounds(&self) -> Result<Vec<(&[u8], &[u8])>> {
        Reader(&self.bounds).all(|reader| Some((reader.bytes()?, reader.bytes()?)))
    }

    fn bytes(&self, number: usize) -> Result<Vec<u8>> {
        let mut statement = self.db.prepare_cached("SELECT bytes FROM chunks WHERE chunk = ?")?;
        let found = statement.query_row([self.first_chunk + number as i64], |found| found.get(0));
        found.optional()?.ok_or_else(damaged)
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

    /// For each of its `chunks`, whether one of its texts may contain a part.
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

/// Some values of a column. Those with one key are in one chunk.
pub(super) struct Chunk {
    bytes: Vec<u8>,
    /// Those of each value are ascending.
    pub(super) positions: Vec<u16>,
}

impl Chunk {
    /// The values in their order, each with its part of `positions`.
    pub(super) fn values(&self) -> Result<Vec<(Value<'_>, Range<usize>)>> {
        let mut end = 0_usize;
        Reader(Reader(&self.bytes).bytes().ok_or_else(damaged)?).all(|reader| {
            let start = end;
            end = start.checked_add(reader.number()?).filter(|end| *end <= self.positions.len())?;
            Some((reader.value()?, start..end))
        })
    }
}
