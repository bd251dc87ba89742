//! Bruck's all-gather, which carries the small collectives of a sparse group.
//!
//! In round k, each member sends the blocks that it has to the member 2ᵏ places before it, and
//! receives as many from the member 2ᵏ places after it. After ⌈log₂ n⌉ rounds, every member has
//! every block. Blocks are only copied, so a reduction adds them in its usual order.

use crate::call::NumberedCall;
use crate::error::CollectiveResult;
use crate::tcp::exchange::FrameExchange;
use crate::tcp::payload::{BufferTransfers, ExpectedLength, ReceiveTarget};
use crate::tcp::peers::PeerMesh;

/// Size of the length that precedes each block.
const LENGTH_BYTES: usize = size_of::<u32>();

impl PeerMesh {
    /// Gathers one block from each member, in rank order. The members are this rank and those with
    /// an entry in `member_indices`, or all ranks if that is `None`. `block_len` maps a member's
    /// index to the length of its block.
    pub(crate) fn bruck_gather(
        &mut self,
        call: NumberedCall,
        member_indices: Option<&[Option<usize>]>,
        local_block: Vec<u8>,
        block_len: impl Fn(usize) -> ExpectedLength,
    ) -> CollectiveResult<Vec<Vec<u8>>> {
        let local_rank = self.rank as usize;
        let is_member = |rank: &usize| {
            *rank == local_rank || member_indices.is_none_or(|indices| indices[*rank].is_some())
        };
        let ranks: Vec<usize> = (0..self.world_size as usize).filter(is_member).collect();
        let local_index = ranks.partition_point(|rank| *rank < local_rank);
        let member_after = |distance: usize| (local_index + distance) % ranks.len();

        // Block i belongs to the member i places after this one.
        let mut blocks = vec![local_block];
        while blocks.len() < ranks.len() {
            let distance = blocks.len();
            let block_count = distance.min(ranks.len() - distance);
            let to = ranks[member_after(ranks.len() - distance)];
            let from = ranks[member_after(distance)];
            let lengths: Vec<ExpectedLength> =
                (0..block_count).map(|index| block_len(member_after(distance + index))).collect();

            let outgoing = encode_blocks(&blocks[..block_count]);
            let mut incoming = Vec::new();
            let mut transfers = BufferTransfers::empty(self.world_size);
            transfers.send[to] = Some(outgoing.as_slice());
            transfers.receive[from] =
                Some(ReceiveTarget::Bounded(&mut incoming, max_encoded_bytes(&lengths)));
            let round = distance.ilog2() as u16;
            FrameExchange::run(self, call, round, &mut transfers)?;

            let Some(received_blocks) = decode_blocks(&incoming, &lengths) else {
                let message = format!("part {round} of `{call}` has blocks of the wrong length");
                return Err(self.protocol_error(from, message));
            };
            blocks.extend(received_blocks);
        }

        blocks.rotate_right(local_index);
        Ok(blocks)
    }

    /// Copies `buffer` from the member with index `root` to the others. All other blocks are empty,
    /// so each member receives the buffer once.
    pub(crate) fn bruck_broadcast(
        &mut self,
        call: NumberedCall,
        member_indices: Option<&[Option<usize>]>,
        buffer: &mut [u8],
        local_index: usize,
        root: usize,
    ) -> CollectiveResult<()> {
        let buffer_len = buffer.len();
        let block_len = |member: usize| if member == root { buffer_len } else { 0 };
        let local_block = buffer[..block_len(local_index)].to_vec();

        let blocks = self.bruck_gather(call, member_indices, local_block, |member| {
            ExpectedLength::Exactly(block_len(member))
        })?;
        buffer.copy_from_slice(&blocks[root]);
        Ok(())
    }
}

fn max_encoded_bytes(lengths: &[ExpectedLength]) -> usize {
    let encoded_bytes = |length: &ExpectedLength| match *length {
        ExpectedLength::Exactly(bytes) | ExpectedLength::AtMost(bytes) => LENGTH_BYTES + bytes,
    };
    lengths.iter().map(encoded_bytes).sum()
}

fn encode_blocks(blocks: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for block in blocks {
        bytes.extend_from_slice(&(block.len() as u32).to_le_bytes());
        bytes.extend_from_slice(block);
    }
    bytes
}

/// Returns `None` unless `bytes` holds exactly one block of each expected length.
fn decode_blocks(mut bytes: &[u8], lengths: &[ExpectedLength]) -> Option<Vec<Vec<u8>>> {
    let mut blocks = Vec::new();
    for expected in lengths {
        let (prefix, rest) = bytes.split_first_chunk::<LENGTH_BYTES>()?;
        let (block, rest) = rest.split_at_checked(u32::from_le_bytes(*prefix) as usize)?;
        let is_expected = match *expected {
            ExpectedLength::Exactly(len) => block.len() == len,
            ExpectedLength::AtMost(max_len) => block.len() <= max_len,
        };
        if !is_expected {
            return None;
        }

        blocks.push(block.to_vec());
        bytes = rest;
    }
    bytes.is_empty().then_some(blocks)
}

#[cfg(test)]
mod tests {
    use chaos::Random;

    use super::*;

    #[test]
    fn blocks_round_trip_and_wrong_lengths_are_rejected() {
        let mut rng = Random::new(1);
        for _ in 0..200 {
            let blocks: Vec<Vec<u8>> =
                (0..4).map(|value| vec![value; rng.below(9) as usize]).collect();
            let mut lengths: Vec<_> = blocks.iter().map(|_| ExpectedLength::AtMost(8)).collect();
            let bytes = encode_blocks(&blocks);
            assert!(bytes.len() <= max_encoded_bytes(&lengths));
            assert_eq!(decode_blocks(&bytes, &lengths), Some(blocks));

            let truncated_len = rng.below(bytes.len() as u64) as usize;
            assert_eq!(decode_blocks(&bytes[..truncated_len], &lengths), None);
            assert_eq!(decode_blocks(&bytes, &lengths[1..]), None);

            lengths[rng.below(4) as usize] = ExpectedLength::Exactly(9);
            assert_eq!(decode_blocks(&bytes, &lengths), None);
        }
    }
}
