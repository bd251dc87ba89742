//! Splits a channel's files into blocks, and decides which blocks to fetch before the program asks
//! for them. This module does no I/O.

use std::collections::HashMap;
use std::ops::Range;

/// Bytes per request. Larger blocks would waste more of each random access.
pub(super) const BLOCK_BYTES: u64 = 2 << 20;
/// The most data that are fetched ahead of the program.
pub(super) const MAX_BYTES_AHEAD: u64 = 48 << 20;
/// The most data that are kept in memory.
const MAX_BYTES_IN_MEMORY: u64 = 128 << 20;
/// Every block counts as at least this large, so up to 128 small files are fetched ahead.
const MIN_CHARGED_BYTES: u64 = MAX_BYTES_AHEAD / 128;

/// Numbers the blocks of all files consecutively.
pub(super) struct BlockIndex {
    file_sizes: Vec<u64>,
    /// The first block of each file, followed by the total number of blocks.
    first_blocks: Vec<u64>,
}

impl BlockIndex {
    pub(super) fn new(file_sizes: impl IntoIterator<Item = u64>) -> Self {
        let file_sizes = Vec::from_iter(file_sizes);
        let mut first_blocks = vec![0];
        for (file, bytes) in file_sizes.iter().enumerate() {
            first_blocks.push(first_blocks[file] + bytes.div_ceil(BLOCK_BYTES));
        }
        Self { file_sizes, first_blocks }
    }

    pub(super) fn blocks_of(&self, file: usize) -> Range<u64> {
        self.first_blocks[file]..self.first_blocks[file + 1]
    }

    /// Returns a block's file, and its byte range in that file.
    pub(super) fn locate(&self, block: u64) -> (usize, Range<u64>) {
        let file = self.first_blocks.partition_point(|first| *first <= block) - 1;
        let start = (block - self.first_blocks[file]) * BLOCK_BYTES;
        (file, start..self.file_sizes[file].min(start + BLOCK_BYTES))
    }

    /// Returns how much a block counts towards the memory limits.
    pub(super) fn charged_bytes(&self, block: u64) -> u64 {
        let (_, range) = self.locate(block);
        MIN_CHARGED_BYTES.max(range.end - range.start)
    }

    /// Returns the blocks worth prefetching once the program has read the consecutive blocks `run`.
    fn blocks_after(&self, run: Range<u64>) -> Range<u64> {
        let (file, _) = self.locate(run.end - 1);
        let file_blocks = self.blocks_of(file);

        // A program that picks files at random would never use blocks from the next file.
        let reads_files_in_order = run.start < file_blocks.start;
        let limit = match reads_files_in_order {
            true => self.first_blocks[self.file_sizes.len()],
            false => file_blocks.end,
        };
        let count = 2 * (run.end - run.start - 1);
        run.end..limit.min(run.end + count)
    }
}

/// The blocks in memory. `Fetch` is a handle to a block that may still be on its way.
pub(super) struct ReadAhead<Fetch> {
    blocks: HashMap<u64, HeldBlock<Fetch>>,
    /// Counts the blocks that the program has started to read.
    clock: u64,
}

struct HeldBlock<Fetch> {
    fetch: Fetch,
    charged_bytes: u64,
    /// The first of the consecutive blocks that the program read up to this one. `None` while this
    /// block is only prefetched.
    run_start: Option<u64>,
    last_used: u64,
}

impl<Fetch: Clone> ReadAhead<Fetch> {
    pub(super) fn new() -> Self {
        Self { blocks: HashMap::new(), clock: 0 }
    }

    /// Returns a block that the program reads now. Calls `start_fetch` for it and for the blocks to
    /// prefetch, unless they are in memory.
    pub(super) fn read(
        &mut self,
        index: &BlockIndex,
        block: u64,
        mut start_fetch: impl FnMut(u64) -> Fetch,
    ) -> Fetch {
        let previous = block.checked_sub(1).and_then(|previous| self.blocks.get(&previous));
        let run_start = previous.and_then(|previous| previous.run_start).unwrap_or(block);

        let held = self.hold(index, block, &mut start_fetch);
        let fetch = held.fetch.clone();
        if held.run_start.is_some() {
            return fetch;
        }
        held.run_start = Some(run_start);
        self.clock += 1;

        // Concurrent readers divide the memory, or they would evict each other's prefetched blocks.
        let mut budget = MAX_BYTES_AHEAD / self.reader_count().max(1) as u64;
        for next in index.blocks_after(run_start..block + 1) {
            if budget < BLOCK_BYTES {
                break;
            }
            budget -= self.hold(index, next, &mut start_fetch).charged_bytes;
        }
        self.evict();
        fetch
    }

    /// Forgets a block whose fetch has failed, so that the next read tries again.
    pub(super) fn forget(&mut self, block: u64) {
        self.blocks.remove(&block);
    }

    fn hold(
        &mut self,
        index: &BlockIndex,
        block: u64,
        start_fetch: &mut impl FnMut(u64) -> Fetch,
    ) -> &mut HeldBlock<Fetch> {
        let new_block = || HeldBlock {
            fetch: start_fetch(block),
            charged_bytes: index.charged_bytes(block),
            run_start: None,
            last_used: 0,
        };
        let held = self.blocks.entry(block).or_insert_with(new_block);
        held.last_used = self.clock;
        held
    }

    /// Counts the sequential readers: the blocks that were read, and whose successor is prefetched.
    fn reader_count(&self) -> usize {
        let was_read =
            |block: u64| self.blocks.get(&block).is_some_and(|held| held.run_start.is_some());
        let prefetched = self.blocks.iter().filter(|(_, held)| held.run_start.is_none());
        prefetched.filter(|(block, _)| block.checked_sub(1).is_some_and(was_read)).count()
    }

    fn held_bytes(&self) -> u64 {
        self.blocks.values().map(|held| held.charged_bytes).sum()
    }

    fn evict(&mut self) {
        while self.held_bytes() > MAX_BYTES_IN_MEMORY {
            let ages = self.blocks.iter().map(|(block, held)| (held.last_used, *block));
            let Some((_, oldest)) = ages.min() else { return };
            self.blocks.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads blocks of equal files. Returns the number of fetches, and of reads that had to wait.
    fn simulate(blocks_per_file: u64, reads: impl Iterator<Item = u64>) -> (u64, u64) {
        let index = BlockIndex::new([blocks_per_file * BLOCK_BYTES; 1000]);
        let mut read_ahead = ReadAhead::new();
        let mut fetches = 0;
        let mut waits = 0;

        for block in reads {
            let returned = read_ahead.read(&index, block, |fetched| {
                fetches += 1;
                waits += u64::from(fetched == block);
                fetched
            });
            assert_eq!(returned, block);
            assert!(read_ahead.held_bytes() <= MAX_BYTES_IN_MEMORY);
        }
        (fetches, waits)
    }

    #[test]
    fn blocks_cover_every_byte_and_skip_empty_files() {
        let index = BlockIndex::new([0, BLOCK_BYTES + 1, 0, 0, 5, 0]);
        let blocks = (0..6).flat_map(|file| index.blocks_of(file));

        assert_eq!(
            Vec::from_iter(blocks.map(|block| index.locate(block))),
            [(1, 0..BLOCK_BYTES), (1, BLOCK_BYTES..BLOCK_BYTES + 1), (4, 0..5)]
        );
    }

    #[test]
    fn a_sequential_reader_waits_only_at_the_start() {
        assert_eq!(simulate(500, 0..500), (500, 2));
        assert_eq!(simulate(1, 0..1000), (1000, 2));
    }

    #[test]
    fn more_small_files_than_full_blocks_are_fetched_ahead() {
        for (file_bytes, expected) in [(BLOCK_BYTES, 24), (20_000, 123)] {
            let index = BlockIndex::new([file_bytes; 1000]);
            let mut read_ahead = ReadAhead::new();
            let mut fetches = 0;
            for block in 0..500 {
                read_ahead.read(&index, block, |_| fetches += 1);
            }
            assert_eq!(fetches, 500 + expected);
        }
    }

    #[test]
    fn random_reads_and_shuffled_files_fetch_nothing_extra() {
        assert_eq!(simulate(10, (0..200).map(|read| read * 37)), (200, 200));

        let shuffled_files = (0..20).map(|read| read * 37);
        let blocks = shuffled_files.flat_map(|file| file * 10..file * 10 + 10);
        assert_eq!(simulate(10, blocks), (200, 40));
    }

    #[test]
    fn concurrent_readers_do_not_evict_each_other() {
        for readers in [2, 4, 8, 16] {
            let in_turns =
                (0..100).flat_map(|offset| (0..readers).map(move |it| it * 200 + offset));

            assert_eq!(simulate(100, in_turns), (100 * readers, 2 * readers));
        }
    }
}
