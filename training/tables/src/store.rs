//! The packed rows of a table: in memory while they are few, otherwise in a temporary file.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use crate::packed::Row;

/// Most bytes of rows in memory.
const MEMORY_BYTES: usize = if cfg!(test) { 1 << 12 } else { 8 << 20 };
/// The index is halved at this length, until its groups of rows fill a page.
const INDEX_LENGTH: usize = if cfg!(test) { 1 << 6 } else { 1 << 17 };
const PAGE_BYTES: u64 = 4096;
/// Bytes of a range that are read at once. They stay in the processor's cache.
const READ_BYTES: u64 = 1 << 17;

/// Bytes that are written once and read often, by any thread.
#[derive(Debug, Default)]
pub struct Spool {
    memory: Vec<u8>,
    /// It has no name, so it disappears with the process.
    file: Option<File>,
    length: u64,
}

impl Spool {
    /// Adds bytes. Beyond 8 MB, all of them move to a temporary file.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.file.is_none() && self.memory.len() + bytes.len() > MEMORY_BYTES {
            let file = self.file.insert(tempfile::tempfile()?);
            file.write_all(&std::mem::take(&mut self.memory))?;
        }
        self.length += bytes.len() as u64;
        match &mut self.file {
            Some(file) => file.write_all(bytes),
            None => self.memory.write_all(bytes),
        }
    }

    /// The number of bytes.
    pub fn len(&self) -> u64 {
        self.length
    }

    /// Whether it has none.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Fills `into` with the bytes from `offset` on.
    pub fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        match &self.file {
            Some(file) => file.read_exact_at(into, offset),
            None => self.memory.get(offset as usize..).unwrap_or_default().read_exact(into),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Store {
    /// The number of codes in each row.
    pub(crate) codes: usize,
    pub(crate) rows: u64,
    bytes: u64,
    pub(crate) spool: Spool,
    /// Where each group of `1 << shift` rows begins.
    index: Vec<u64>,
    shift: u32,
}

impl Store {
    /// Counts a row of this size, whose bytes the spool gets afterwards.
    #[inline]
    pub(crate) fn count(&mut self, size: usize) {
        if self.rows.trailing_zeros() >= self.shift {
            let length = self.index.len();
            if length >= INDEX_LENGTH
                && length.is_multiple_of(2)
                && self.bytes < length as u64 * PAGE_BYTES / 2
            {
                (0..length / 2).for_each(|at| self.index[at] = self.index[2 * at]);
                self.index.truncate(length / 2);
                self.shift += 1;
            }
            self.index.push(self.bytes);
        }
        self.rows += 1;
        self.bytes += size as u64;
    }

    /// Loads rows into the processor's cache, all at once instead of one after another.
    pub(crate) fn prefetch(&self, rows: &[u64]) {
        let starts = rows.iter().filter_map(|row| self.index.get((row >> self.shift) as usize));
        let bytes = starts.flat_map(|start| [*start as usize, *start as usize + 63]);
        std::hint::black_box(
            bytes.filter_map(|at| self.spool.memory.get(at)).fold(0, |a, b| a ^ b),
        );
    }

    /// Calls `each` for these rows. `buffer` is for reading.
    #[inline(always)]
    pub(crate) fn read(
        &self,
        mut rows: Range<u64>,
        buffer: &mut Vec<u8>,
        each: &mut impl FnMut(Row<'_>),
    ) -> io::Result<()> {
        assert!(rows.end <= self.rows, "rows of the table");
        while !rows.is_empty() {
            let first = (rows.start >> self.shift) as usize;
            let wanted = &self.index[first..=((rows.end - 1) >> self.shift) as usize];
            let (from, end) = (wanted[0], wanted[0] + READ_BYTES);
            let next = first + wanted.partition_point(|start| *start < end);
            let to = self.index.get(next).copied().unwrap_or(self.bytes);
            let mut bytes = match &self.spool.file {
                None => &self.spool.memory[from as usize..to as usize],
                Some(file) => {
                    let size = (to - from) as usize;
                    buffer.resize(size.max(buffer.len()), 0);
                    file.read_exact_at(&mut buffer[..size], from)?;
                    &buffer[..size]
                }
            };
            let end = rows.end.min((next as u64) << self.shift);
            for at in (first as u64) << self.shift..end {
                let row = Row::take(&mut bytes, self.codes);
                if at >= rows.start {
                    (*each)(row);
                }
            }
            rows.start = end;
        }
        Ok(())
    }
}

/// The message for a fault of the temporary file.
pub(crate) fn failed(error: &io::Error) -> String {
    let folder = std::env::temp_dir();
    format!(
        "cannot keep the rows in a temporary file in `{}`: {error}; make room there, or set TMPDIR",
        folder.display()
    )
}
