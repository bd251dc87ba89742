//! Stores a table's packed rows in memory, spilling to a temporary file when they grow large.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use crate::packed::PackedRow;

/// The size above which rows spill to a file.
const MAX_MEMORY_BYTES: usize = if cfg!(test) { 1 << 12 } else { 8 << 20 };
/// When the row index reaches this length, every second entry is dropped, which doubles the rows
/// per entry. This stops once an entry covers about a page of data.
const INDEX_COMPACTION_LENGTH: usize = if cfg!(test) { 1 << 6 } else { 1 << 17 };
const PAGE_BYTES: u64 = 4096;
/// The number of bytes read at a time, small enough to stay in the CPU cache.
const READ_BYTES: u64 = 1 << 17;

/// Bytes that are written once and read often, by any thread.
#[derive(Debug, Default)]
pub struct Spool {
    memory: Vec<u8>,
    /// An unnamed file, which disappears when the process exits.
    file: Option<File>,
    length: u64,
}

impl Spool {
    /// Adds bytes. Beyond 8 MB, all of them move to a temporary file.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.file.is_none() && self.memory.len() + bytes.len() > MAX_MEMORY_BYTES {
            let file = self.file.insert(tempfile::tempfile()?);
            file.write_all(&std::mem::take(&mut self.memory))?;
        }

        self.length += bytes.len() as u64;
        match &mut self.file {
            Some(file) => file.write_all(bytes),
            None => self.memory.write_all(bytes),
        }
    }

    /// Returns the number of bytes.
    pub fn len(&self) -> u64 {
        self.length
    }

    /// Returns whether the spool is empty.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Fills `output` with the bytes starting at `offset`.
    pub fn read(&self, offset: u64, output: &mut [u8]) -> io::Result<()> {
        match &self.file {
            Some(file) => file.read_exact_at(output, offset),
            None => self.memory.get(offset as usize..).unwrap_or_default().read_exact(output),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct RowStore {
    /// The number of category codes in each row.
    pub(crate) codes_per_row: usize,
    pub(crate) rows: u64,
    bytes: u64,
    pub(crate) spool: Spool,
    /// The byte offset of each group of `1 << group_shift` rows.
    index: Vec<u64>,
    group_shift: u32,
}

impl RowStore {
    /// Indexes a row of `size` bytes. The caller appends its bytes to the spool afterwards.
    #[inline]
    pub(crate) fn register_row(&mut self, size: usize) {
        // Only the first row of each group gets an index entry.
        if self.rows.trailing_zeros() >= self.group_shift {
            let length = self.index.len();
            if length >= INDEX_COMPACTION_LENGTH
                && length.is_multiple_of(2)
                && self.bytes < length as u64 * PAGE_BYTES / 2
            {
                (0..length / 2)
                    .for_each(|position| self.index[position] = self.index[2 * position]);
                self.index.truncate(length / 2);
                self.group_shift += 1;
            }
            self.index.push(self.bytes);
        }

        self.rows += 1;
        self.bytes += size as u64;
    }

    /// Loads rows into the CPU cache up front, so that the cache misses overlap.
    pub(crate) fn prefetch(&self, rows: &[u64]) {
        let starts =
            rows.iter().filter_map(|row| self.index.get((row >> self.group_shift) as usize));
        let bytes = starts.flat_map(|start| [*start as usize, *start as usize + 63]);
        std::hint::black_box(
            bytes.filter_map(|position| self.spool.memory.get(position)).fold(0, |a, b| a ^ b),
        );
    }

    /// Calls `visit` for each row in the range. `buffer` is scratch space for file reads.
    #[inline(always)]
    pub(crate) fn read(
        &self,
        mut rows: Range<u64>,
        buffer: &mut Vec<u8>,
        mut visit: impl FnMut(PackedRow<'_>),
    ) -> io::Result<()> {
        assert!(rows.end <= self.rows, "rows of the table");
        while !rows.is_empty() {
            let first_group = (rows.start >> self.group_shift) as usize;
            let group_offsets =
                &self.index[first_group..=((rows.end - 1) >> self.group_shift) as usize];
            let start_offset = group_offsets[0];
            let read_limit = group_offsets[0] + READ_BYTES;
            let next_group =
                first_group + group_offsets.partition_point(|start| *start < read_limit);
            let end_offset = self.index.get(next_group).copied().unwrap_or(self.bytes);

            let mut bytes = match &self.spool.file {
                None => &self.spool.memory[start_offset as usize..end_offset as usize],
                Some(file) => {
                    let size = (end_offset - start_offset) as usize;
                    buffer.resize(size.max(buffer.len()), 0);
                    file.read_exact_at(&mut buffer[..size], start_offset)?;
                    &buffer[..size]
                }
            };

            let end_row = rows.end.min((next_group as u64) << self.group_shift);
            for position in (first_group as u64) << self.group_shift..end_row {
                let row = PackedRow::read_next(&mut bytes, self.codes_per_row);
                if position >= rows.start {
                    visit(row);
                }
            }
            rows.start = end_row;
        }
        Ok(())
    }
}

const SPOOL_ERROR: &str = "cannot store the rows in a temporary file";

/// Returns whether a parser failed because of the temporary file, rather than the data.
pub(crate) fn is_spool_error(message: &str) -> bool {
    message.contains(SPOOL_ERROR)
}

/// Formats an I/O error on the temporary file.
pub(crate) fn spool_error_message(error: &io::Error) -> String {
    let dir = std::env::temp_dir();
    format!("{SPOOL_ERROR} in `{}`: {error}; free some space there, or set TMPDIR", dir.display())
}
