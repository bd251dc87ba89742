//! Index blocks: up to [`MAX_BLOCK_RECORDS`] records of one kind, in creation order, with a column
//! of *cells* (values) for each field. A record's *position* is its offset in the block. Its
//! *place* identifies it across all blocks, and is the block number plus the position.
//!
//! A block never changes, except that records are marked as deleted. New records form a new block,
//! which is merged with existing blocks of a similar or smaller size. Block sizes thus grow
//! geometrically, so each record is rewritten only a few times and loading does not slow down as
//! the index grows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use rusqlite::{Connection, OptionalExtension, Result, params};

use super::column::{self, IndexColumn, PositionedCell, decode_positions, encode_positions};
use super::value::corruption_error;

pub(super) const MAX_BLOCK_RECORDS: usize = if cfg!(test) { 12 } else { 16_384 };

/// A bit set of positions in a block.
#[derive(Clone)]
pub(super) struct PositionSet(Vec<u64>);

impl PositionSet {
    pub(super) fn empty(block: &IndexBlock) -> Self {
        Self(vec![0; block.size.div_ceil(64)])
    }

    pub(super) fn insert(&mut self, positions: &[u16]) {
        for position in positions {
            if let Some(word) = self.0.get_mut(usize::from(position / 64)) {
                *word |= 1 << (position % 64);
            }
        }
    }

    pub(super) fn contains(&self, position: u16) -> bool {
        self.0.get(usize::from(position / 64)).is_some_and(|word| word >> (position % 64) & 1 == 1)
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Keeps the positions that are in `other`, or with `is_negated` those that are not.
    pub(super) fn intersect(&mut self, other: &Self, is_negated: bool) {
        let flip_mask = if is_negated { u64::MAX } else { 0 };
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= other ^ flip_mask);
    }

    pub(super) fn positions(&self) -> Vec<u16> {
        let mut positions = Vec::new();
        for (word_index, mut word) in self.0.iter().copied().enumerate() {
            while word != 0 {
                positions.push((word_index * 64) as u16 + word.trailing_zeros() as u16);
                // Clear the lowest set bit.
                word &= word - 1;
            }
        }
        positions
    }
}

/// A record in a block.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlockMember {
    pub(super) created_ms: i64,
    pub(super) id: String,
    /// The record's row id in the `records` table.
    pub(super) row: i64,
}

pub(super) struct IndexBlock {
    /// The block number, which is also the place of its first record.
    pub(super) number: i64,
    /// The number of records, including deleted ones.
    pub(super) size: usize,
    /// The creation times of the block's first and last record.
    pub(super) created_range: (i64, i64),
    /// The ids of the rows in the `chunks` table that hold this block's columns.
    chunks: Range<i64>,
    pub(super) deleted: Vec<u16>,
}

impl IndexBlock {
    /// Returns a kind's blocks, ordered by number.
    pub(super) fn load_all(db: &Connection, kind: &str) -> Result<Vec<Self>> {
        let sql = "SELECT block, size, oldest, newest, first_chunk, end_chunk, deleted FROM blocks WHERE kind = ? \
                    ORDER BY block";
        let block = |sql_row: &rusqlite::Row<'_>| {
            Ok(Self {
                number: sql_row.get(0)?,
                size: sql_row.get::<_, u16>(1)?.into(),
                created_range: (sql_row.get(2)?, sql_row.get(3)?),
                chunks: sql_row.get(4)?..sql_row.get(5)?,
                deleted: decode_positions(sql_row.get_ref(6)?.as_blob()?),
            })
        };
        db.prepare_cached(sql)?.query_map([kind], block)?.collect()
    }

    /// Marks a place as deleted, in memory only. Returns the index of its block in `blocks`, which
    /// must come from [`IndexBlock::load_all`].
    pub(super) fn mark_deleted(blocks: &mut [Self], place: i64) -> Result<usize> {
        let index = blocks
            .partition_point(|it| it.number <= place)
            .checked_sub(1)
            .ok_or_else(corruption_error)?;
        blocks[index].deleted.push((place - blocks[index].number) as u16);
        Ok(index)
    }

    pub(super) fn save_deleted(&self, db: &Connection) -> Result<()> {
        let values = params![encode_positions(&self.deleted), self.number];
        db.prepare_cached("UPDATE blocks SET deleted = ? WHERE block = ?")?
            .execute(values)
            .map(drop)
    }

    fn live_count(&self) -> usize {
        self.size.saturating_sub(self.deleted.len())
    }

    /// Returns the positions of the records that are not deleted.
    pub(super) fn live_positions(&self) -> PositionSet {
        let mut live_set = PositionSet(vec![u64::MAX; self.size / 64]);
        let mut deleted = PositionSet::empty(self);
        live_set.0.extend((!self.size.is_multiple_of(64)).then(|| (1 << (self.size % 64)) - 1));
        deleted.insert(&self.deleted);
        // `true` negates the intersection, which removes the deleted positions.
        live_set.intersect(&deleted, true);
        live_set
    }

    /// Returns the record at `position`, which must not be deleted.
    pub(super) fn member(&self, db: &Connection, position: u16) -> Result<BlockMember> {
        let mut statement =
            db.prepare_cached("SELECT created, id, row FROM places WHERE place = ?")?;
        let result = statement.query_row([self.number + i64::from(position)], member_from_row);
        result.optional()?.ok_or_else(corruption_error)
    }

    /// Deletes the block's rows from the `places` table, and returns its records in order.
    fn take_members(&self, db: &Connection) -> Result<Vec<BlockMember>> {
        let places = [self.number, self.number + self.size as i64];
        let sql =
            "SELECT created, id, row FROM places WHERE place >= ? AND place < ? ORDER BY place";
        let members: Vec<_> =
            db.prepare_cached(sql)?.query_map(places, member_from_row)?.collect::<Result<_>>()?;
        db.prepare_cached("DELETE FROM places WHERE place >= ? AND place < ?")?.execute(places)?;
        if members.len() == self.live_count() { Ok(members) } else { Err(corruption_error()) }
    }

    fn fields(&self, db: &Connection) -> Result<Vec<i64>> {
        let mut statement = db.prepare_cached("SELECT field FROM columns WHERE block = ?")?;
        statement.query_map([self.number], |sql_row| sql_row.get(0))?.collect()
    }

    fn remove(&self, db: &Connection) -> Result<()> {
        let chunks = [self.chunks.start, self.chunks.end];
        db.prepare_cached("DELETE FROM chunks WHERE chunk >= ? AND chunk < ?")?.execute(chunks)?;
        db.prepare_cached("DELETE FROM columns WHERE block = ?")?.execute([self.number])?;
        db.prepare_cached("DELETE FROM blocks WHERE block = ?")?.execute([self.number]).map(drop)
    }
}

fn member_from_row(sql_row: &rusqlite::Row<'_>) -> Result<BlockMember> {
    Ok(BlockMember { created_ms: sql_row.get(0)?, id: sql_row.get(1)?, row: sql_row.get(2)? })
}

/// Removes and returns the blocks to merge with `count` new records: those that are at most twice
/// as large, and those that have lost half of their records.
pub(super) fn take_blocks_to_merge(
    blocks: &mut Vec<IndexBlock>,
    mut count: usize,
) -> Vec<IndexBlock> {
    blocks.sort_by_key(IndexBlock::live_count);
    let should_merge = |block: &mut IndexBlock| {
        let block_len = block.live_count();
        let should_merge = count + block_len <= MAX_BLOCK_RECORDS
            && (block_len <= 2 * count || 2 * block_len <= block.size);
        count += if should_merge { block_len } else { 0 };
        should_merge
    };
    blocks.extract_if(.., should_merge).collect()
}

/// Replaces `old_blocks` with one block that also contains `new_members`. `cells` holds the new
/// members' cells by field, each with its position in `new_members`.
pub(super) fn write_merged(
    db: &Connection,
    kind: &str,
    new_members: Vec<BlockMember>,
    mut cells: BTreeMap<i64, Vec<PositionedCell<'_>>>,
    old_blocks: &[IndexBlock],
) -> Result<()> {
    let sql = "SELECT block + size, end_chunk FROM blocks ORDER BY block DESC LIMIT 1";
    let last_block =
        db.prepare_cached(sql)?.query_row([], |sql_row| Ok((sql_row.get(0)?, sql_row.get(1)?)));
    let (block_number, first_chunk): (i64, i64) = last_block.optional()?.unwrap_or_default();

    // Maps old positions to new ones: one list per old block, followed by one for the new members.
    let mut position_map: Vec<Vec<Option<u16>>> =
        old_blocks.iter().map(|it| vec![None; it.size]).collect();
    position_map.push(vec![None; new_members.len()]);
    let mut merged_members: Vec<_> = new_members
        .into_iter()
        .zip(0..)
        .map(|(it, old_position)| (it, old_blocks.len(), old_position))
        .collect();
    let mut fields: BTreeSet<i64> = cells.keys().copied().collect();
    for (source, block) in old_blocks.iter().enumerate() {
        let members = block.take_members(db)?.into_iter().zip(block.live_positions().positions());
        merged_members.extend(members.map(|(member, old_position)| (member, source, old_position)));
        if block.live_count() > 0 {
            fields.extend(block.fields(db)?);
        }
    }

    merged_members.sort();
    let mut insert = db.prepare_cached("INSERT INTO places VALUES (?, ?, ?, ?)")?;
    for ((BlockMember { created_ms, id, row }, source, old_position), position) in
        merged_members.iter().zip(0_u16..)
    {
        insert.execute(params![block_number + i64::from(position), row, created_ms, id])?;
        position_map[*source][usize::from(*old_position)] = Some(position);
    }
    let new_position =
        |source: usize, old_position: u16| *position_map[source].get(usize::from(old_position))?;

    // Merge one column at a time to limit memory use, because runs can have thousands of fields.
    let mut next_chunk = first_chunk;
    for field in fields {
        let mut chunks = Vec::new();
        for (source, block) in old_blocks.iter().enumerate().filter(|(_, it)| it.live_count() > 0) {
            let Some(column) = IndexColumn::read(db, field, block.number)? else { continue };
            chunks.extend(column.chunks()?.into_iter().map(|chunk| (source, chunk)));
        }

        let new_cells = cells.remove(&field).unwrap_or_default().into_iter();
        let mut merged_cells: Vec<PositionedCell<'_>> = new_cells
            .filter_map(|(value, old_position)| {
                Some((value, new_position(old_blocks.len(), old_position)?))
            })
            .collect();
        for (source, chunk) in &chunks {
            for (value, range) in chunk.values()? {
                let positions = chunk.positions[range]
                    .iter()
                    .filter_map(|old_position| new_position(*source, *old_position));
                merged_cells.extend(positions.map(|position| (value, position)));
            }
        }
        if !merged_cells.is_empty() {
            column::write(db, field, block_number, merged_cells, &mut next_chunk)?;
        }
    }

    old_blocks.iter().try_for_each(|block| block.remove(db))?;
    if let Some(((oldest, ..), (newest, ..))) = merged_members.first().zip(merged_members.last()) {
        let size = merged_members.len() as i64;
        let oldest = oldest.created_ms;
        let newest = newest.created_ms;
        let values = params![block_number, kind, size, oldest, newest, first_chunk, next_chunk];
        db.prepare_cached("INSERT INTO blocks VALUES (?, ?, ?, ?, ?, ?, ?, x'')")?
            .execute(values)?;
    }
    Ok(())
}
