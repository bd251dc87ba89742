//! Splits a flat buffer into one contiguous chunk per rank. All ranks compute the same split.

use std::ops::Range;

/// The length of a block, in elements. Blocks are never split between ranks if the buffer is long
/// enough.
///
/// Norms are summed block by block. A shard boundary inside a block would change the order of
/// additions, and so the exact result.
pub const CHUNK_ALIGNMENT: usize = 4096;

/// Returns `rank`'s chunk when `len` elements are sharded across `world_size` ranks.
///
/// The chunks cover `0..len` in rank order. If every rank can have at least one block of
/// [`CHUNK_ALIGNMENT`] elements (the last may be shorter), chunks consist of whole blocks. A
/// shorter buffer is split by element. In an uneven split, the first ranks get one extra block or
/// element.
///
/// # Panics
/// If `rank` is not below `world_size`.
pub fn chunk_range(len: usize, world_size: u32, rank: u32) -> Range<usize> {
    assert!(rank < world_size, "a chunk belongs to a rank below the world size");

    let rank = rank as usize;
    let world = world_size as usize;
    let blocks = len.div_ceil(CHUNK_ALIGNMENT);
    let (units, unit_len) = if blocks >= world { (blocks, CHUNK_ALIGNMENT) } else { (len, 1) };
    let chunk_start = |rank: usize| {
        (units / world * rank + (units % world).min(rank)).saturating_mul(unit_len).min(len)
    };
    chunk_start(rank)..chunk_start(rank + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_cover_buffer_and_are_block_aligned_when_possible() {
        for len in [0usize, 1, 2, 7, 4095, 4096, 4097, 8192, 20_000, 65_536, 100_001] {
            for world in [1u32, 2, 3, 4, 5, 7, 8, 13] {
                let mut next_start = 0;
                let aligned = len.div_ceil(CHUNK_ALIGNMENT) >= world as usize;
                let unit_len = if aligned { CHUNK_ALIGNMENT } else { 1 };
                let mut sizes = Vec::new();
                for rank in 0..world {
                    let chunk = chunk_range(len, world, rank);
                    assert_eq!(chunk.start, next_start, "len {len}, world {world}, rank {rank}");
                    assert!(chunk.start == len || chunk.start.is_multiple_of(unit_len));
                    sizes.push(chunk.len().div_ceil(unit_len));
                    next_start = chunk.end;
                }

                assert_eq!(next_start, len);
                let min_size = sizes.iter().min().unwrap();
                let max_size = sizes.iter().max().unwrap();
                assert!(max_size - min_size <= 1, "len {len}, world {world}: {sizes:?}");
            }
        }
    }
}
