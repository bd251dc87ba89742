//! Index blocks: up to [`BLOCK_RECORDS_MAX`] records of one kind, in creation order, with a column
//! for each field. A record's *position* is its offset in the block, and its *place* is the block
//! number plus that position.
//!
//! A block never changes, except that records are marked as deleted. New records form a new block,
//! which absorbs the small blocks. Each record is therefore rewritten only a few times, and loading
//! does not slow down as the index grows.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use rusqlite::{Connection, OptionalExtension, Result, params};

use super::column::{self, Column, Placed, decode_positions, encode_positions};
use super::value::damaged;

pub(super) const RECORDS_MAX: usize = if cfg!(test) { 12 } else { 16_384 };

/// A bit set of positions in a block.
#[derive(Clone)]
pub(super) struct Set(Vec<u64>);

impl Set {
    pub(super) fn empty(block: &Block) -> Self {
        Self(vec![0; block.size.div_ceil(64)])
    }

    pub(super) fn insert(&mut self, positions: &[u16]) {
        for position in positions {
            if let Some(word) = self.0.get_mut(usize::from(position / 64)) {
                *word |= 1 << (position % 64);
            }
        }
    }

    pub(super) fn has(&self, position: u16) -> bool {
        self.0.get(usize::from(position / 64)).is_some_and(|word| word >> (position % 64) & 1 == 1)
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Keeps the positions that are in `other`, or with `is_negated` those that are not.
    pub(super) fn keep(&mut self, other: &Self, is_negated: bool) {
        let flipped = if is_negated { u64::MAX } else { 0 };
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= other ^ flipped);
    }

    pub(super) fn positions(&self) -> Vec<u16> {
        let mut positions = Vec::new();
        for (at, mut word) in self.0.iter().copied().enumerate() {
            while word != 0 {
                positions.push((at * 64) as u16 + word.trailing_zeros() as u16);
                word &= word - 1;
            }
        }
        positions
    }
}

/// A record in a block.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member {
    pub(super) created: i64,
    pub(super) id: String,
    pub(super) row: i64,
}

pub(super) struct Block {
    /// The block number, which is also the place of its first record.
    pub(super) number: i64,
    /// The number of records, including deleted ones.
    pub(super) size: usize,
    /// The creation times of the block's first and last record.
    pub(super) times: (i64, i64),
    chunks: Range<i64>,
    pub(super) deleted: Vec<u16>,
}

impl Block {
    /// Returns a kind's blocks, ordered by number.
    pub(super) fn all(db: &Connection, kind: &str) -> Result<Vec<Self>> {
        let text = "SELECT block, size, oldest, newest, first_chunk, end_chunk, deleted FROM blocks WHERE kind = ? \
                    ORDER BY block";
        let block = |found: &rusqlite::Row<'_>| {
            Ok(Self {
                number: found.get(0)?,
                size: found.get::<_, u16>(1)?.into(),
                times: (found.get(2)?, found.get(3)?),
                chunks: found.get(4)?..found.get(5)?,
                deleted: decode_positions(found.get_ref(6)?.as_blob()?),
            })
        };
        db.prepare_cached(text)?.query_map([kind], block)?.collect()
    }

    /// Marks a place as deleted, in memory only. Returns the index of its block in `blocks`, which
    /// must come from [`IndexBlock::load_all`].
    pub(super) fn delete(all: &mut [Self], place: i64) -> Result<usize> {
        let at = all.partition_point(|it| it.number <= place).checked_sub(1).ok_or_else(damaged)?;
        all[at].deleted.push((place - all[at].number) as u16);
        Ok(at)
    }

    pub(super) fn save_deleted(&self, db: &Connection) -> Result<()> {
        let values = params![encode_positions(&self.deleted), self.number];
        db.prepare_cached("UPDATE blocks SET deleted = ? WHERE block = ?")?
            .execute(values)
            .map(drop)
    }

    fn count(&self) -> usize {
        self.size.saturating_sub(self.deleted.len())
    }

    /// Returns the positions of the records that are not deleted.
    pub(super) fn present(&self) -> Set {
        let (mut all, mut deleted) = (Set(vec![u64::MAX; self.size / 64]), Set::empty(self));
        all.0.extend((!self.size.is_multiple_of(64)).then(|| (1 << (self.size % 64)) - 1));
        deleted.insert(&self.deleted);
        all.keep(&deleted, true);
        all
    }

    /// Returns the record at `position`, which must not be deleted.
    pub(super) fn member(&self, db: &Connection, position: u16) -> Result<Member> {
        let mut statement =
            db.prepare_cached("SELECT created, id, row FROM places WHERE place = ?")?;
        let found = statement.query_row([self.number + i64::from(position)], member);
        found.optional()?.ok_or_else(damaged)
    }

    /// Deletes the block's rows from the `places` table, and returns its records in order.
    fn take_members(&self, db: &Connection) -> Result<Vec<Member>> {
        let places = [self.number, self.number + self.size as i64];
        let text =
            "SELECT created, id, row FROM places WHERE place >= ? AND place < ? ORDER BY place";
        let all: Vec<_> =
            db.prepare_cached(text)?.query_map(places, member)?.collect::<Result<_>>()?;
        db.prepare_cached("DELETE FROM places WHERE place >= ? AND place < ?")?.execute(places)?;
        if all.len() == self.count() { Ok(all) } else { Err(damaged()) }
    }

    fn fields(&self, db: &Connection) -> Result<Vec<i64>> {
        let mut statement = db.prepare_cached("SELECT field FROM columns WHERE block = ?")?;
        statement.query_map([self.number], |found| found.get(0))?.collect()
    }

    fn remove(&self, db: &Connection) -> Result<()> {
        let chunks = [self.chunks.start, self.chunks.end];
        db.prepare_cached("DELETE FROM chunks WHERE chunk >= ? AND chunk < ?")?.execute(chunks)?;
        db.prepare_cached("DELETE FROM columns WHERE block = ?")?.execute([self.number])?;
        db.prepare_cached("DELETE FROM blocks WHERE block = ?")?.execute([self.number]).map(drop)
    }
}

fn member(found: &rusqlite::Row<'_>) -> Result<Member> {
    Ok(Member { created: found.get(0)?, id: found.get(1)?, row: found.get(2)? })
}

/// Removes and returns the blocks to merge with `count` new records: those that are at most twice
/// as large, and those that have lost half of their records.
pub(super) fn absorbed(blocks: &mut Vec<Block>, mut count: usize) -> Vec<Block> {
    blocks.sort_by_key(Block::count);
    let is_absorbed = |block: &mut Block| {
        let own = block.count();
        let is_absorbed = count + own <= RECORDS_MAX && (own <= 2 * count || 2 * own <= block.size);
        count += if is_absorbed { own } else { 0 };
        is_absorbed
    };
    blocks.extract_if(.., is_absorbed).collect()
}

/// Replaces `old_blocks` with one block that also contains `new_members`. `cells` holds the new
/// members' cells by field, each with its position in `new_members`.
pub(super) fn write(
    db: &Connection,
    kind: &str,
    new: Vec<Member>,
    mut cells: BTreeMap<i64, Vec<Placed<'_>>>,
    former: &[Block],
) -> Result<()> {
    let text = "SELECT block + size, end_chunk FROM blocks ORDER BY block DESC LIMIT 1";
    let last = db.prepare_cached(text)?.query_row([], |found| Ok((found.get(0)?, found.get(1)?)));
    let (number, first_chunk): (i64, i64) = last.optional()?.unwrap_or_default();

    // Maps old positions to new ones: one list per old block, followed by one for the new members.
    let mut moved: Vec<Vec<Option<u16>>> = former.iter().map(|it| vec![None; it.size]).collect();
    moved.push(vec![None; new.len()]);
    let mut all: Vec<_> = new.into_iter().zip(0..).map(|(it, at)| (it, former.len(), at)).collect();
    let mut fields: BTreeSet<i64> = cells.keys().copied().collect();
    for (source, block) in former.iter().enumerate() {
        let members = block.take_members(db)?.into_iter().zip(block.present().positions());
        all.extend(members.map(|(member, at)| (member, source, at)));
        if block.count() > 0 {
            fields.extend(block.fields(db)?);
        }
    }

    all.sort();
    let mut insert = db.prepare_cached("INSERT INTO places VALUES (?, ?, ?, ?)")?;
    for ((Member { created, id, row }, source, at), position) in all.iter().zip(0_u16..) {
        insert.execute(params![number + i64::from(position), row, created, id])?;
        moved[*source][usize::from(*at)] = Some(position);
    }
    let now = |source: usize, at: u16| *moved[source].get(usize::from(at))?;

    // Merge one column at a time, because runs can have thousands of fields.
    let mut next_chunk = first_chunk;
    for field in fields {
        let mut chunks = Vec::new();
        for (source, block) in former.iter().enumerate().filter(|(_, it)| it.count() > 0) {
            let Some(column) = Column::read(db, field, block.number)? else { continue };
            chunks.extend(column.chunks()?.into_iter().map(|chunk| (source, chunk)));
        }

        let own = cells.remove(&field).unwrap_or_default().into_iter();
        let mut merged: Vec<Placed<'_>> =
            own.filter_map(|(value, at)| Some((value, now(former.len(), at)?))).collect();
        for (source, chunk) in &chunks {
            for (value, part) in chunk.values()? {
                let positions = chunk.positions[part].iter().filter_map(|at| now(*source, *at));
                merged.extend(positions.map(|position| (value, position)));
            }
        }
        if !merged.is_empty() {
            column::write(db, field, number, merged, &mut next_chunk)?;
        }
    }

    former.iter().try_for_each(|block| block.remove(db))?;
    if let Some(((oldest, ..), (newest, ..))) = all.first().zip(all.last()) {
        let size = all.len() as i64;
        let oldest = oldest.created;
        let newest = newest.created;
        let values = params![number, kind, size, oldest, newest, first_chunk, next_chunk];
        db.prepare_cached("INSERT INTO blocks VALUES (?, ?, ?, ?, ?, ?, ?, x'')")?
            .execute(values)?;
    }
    Ok(())
}
