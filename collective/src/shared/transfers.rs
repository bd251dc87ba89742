//! Shared-memory calls that move data without reducing it. In each *round*, ranks write to their
//! own fixed-size *window* and read the others' windows.

#![allow(unsafe_code, reason = "copies to and from memory that other processes share")]

use std::ops::Range;

use super::SharedMemory;
use crate::call::NumberedCall;
use crate::error::CollectiveResult;
use crate::sums::chunk::chunk_range;
use crate::sums::element::Element;
use crate::tcp::peers::PeerMesh;

/// The space before each piece in which `gather_bytes` stores the total length.
const LENGTH_PREFIX_BYTES: usize = 16;

impl SharedMemory {
    /// Waits for all ranks on this host, using a round without data.
    pub(crate) fn barrier(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
    ) -> CollectiveResult<()> {
        self.start_round(peers, numbered_call)?;
        self.publish(numbered_call, 1);
        self.await_all_staged(peers, numbered_call)?;
        self.finish_round();
        Ok(())
    }

    /// Copies the root's buffer to every rank on this host. The root must be on this host.
    pub(crate) fn broadcast<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        buffer: &mut [T],
        root: u32,
    ) -> CollectiveResult<()> {
        let bytes: &mut [u8] = bytemuck::cast_slice_mut(buffer);
        let root = root as usize - self.first_rank;
        let window_bytes = self.segment.window_bytes();
        let rounds = bytes.len().div_ceil(window_bytes).max(1);

        for round in 0..rounds {
            let start = round * window_bytes;
            let end = (start + window_bytes).min(bytes.len());
            self.start_round(peers, numbered_call)?;
            if self.rank == root {
                self.stage(0, &bytes[start..end]);
            }
            self.publish(numbered_call, rounds as u64);

            if self.rank != root {
                self.await_staged(peers, numbered_call, root)?;
                self.read_window(root, 0, &mut bytes[start..end]);
                peers.meter.add_bytes(end - start);
            }
            self.finish_round();
        }
        Ok(())
    }

    /// Copies each rank's chunk of `output` to all ranks.
    pub(crate) fn all_gather<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        output: &mut [T],
    ) -> CollectiveResult<()> {
        let len = output.len();
        let ranks = self.ranks as u32;
        let chunks: Vec<_> = (0..ranks).map(|rank| chunk_range(len, ranks, rank)).collect();
        self.all_gather_ranges(peers, numbered_call, output, &chunks)
    }

    /// Copies each local rank's range of `output` to all the other local ranks.
    pub(crate) fn all_gather_ranges<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        output: &mut [T],
        ranges: &[Range<usize>],
    ) -> CollectiveResult<()> {
        let piece_len = self.segment.window_bytes() / size_of::<T>();
        let max_range_len = ranges.iter().map(Range::len).max().unwrap_or(0);
        let rounds = max_range_len.div_ceil(piece_len).max(1);
        let piece_range = |rank: usize, round: usize| {
            let chunk = &ranges[rank];
            let start = (chunk.start + round * piece_len).min(chunk.end);
            start..(start + piece_len).min(chunk.end)
        };

        for round in 0..rounds {
            self.start_round(peers, numbered_call)?;
            self.stage(0, bytemuck::cast_slice(&output[piece_range(self.rank, round)]));
            self.publish(numbered_call, rounds as u64);

            for rank in self.other_ranks() {
                self.await_staged(peers, numbered_call, rank)?;
                let destination = bytemuck::cast_slice_mut(&mut output[piece_range(rank, round)]);
                self.read_window(rank, 0, destination);
                peers.meter.add_bytes(destination.len());
            }
            self.finish_round();
        }
        Ok(())
    }

    /// Exchanges equal parts between all pairs of ranks.
    pub(crate) fn all_to_all<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        input: &[T],
        output: &mut [T],
    ) -> CollectiveResult<()> {
        let input: &[u8] = bytemuck::cast_slice(input);
        let output: &mut [u8] = bytemuck::cast_slice_mut(output);
        let local_rank = self.rank;
        let part_bytes = input.len() / self.ranks;
        output[local_rank * part_bytes..(local_rank + 1) * part_bytes]
            .copy_from_slice(&input[local_rank * part_bytes..(local_rank + 1) * part_bytes]);

        let slot_bytes = self.segment.window_bytes() / self.ranks;
        let rounds = part_bytes.div_ceil(slot_bytes).max(1);
        for round in 0..rounds {
            let piece_range = |rank: usize| {
                let start = rank * part_bytes + round * slot_bytes;
                let end = (rank + 1) * part_bytes;
                start..(start + slot_bytes).min(end)
            };

            self.start_round(peers, numbered_call)?;
            for rank in self.other_ranks() {
                self.stage(rank * slot_bytes, &input[piece_range(rank)]);
            }
            self.publish(numbered_call, rounds as u64);

            for rank in self.other_ranks() {
                self.await_staged(peers, numbered_call, rank)?;
                peers.meter.add_bytes(piece_range(rank).len());
                self.read_window(rank, local_rank * slot_bytes, &mut output[piece_range(rank)]);
            }
            self.finish_round();
        }
        Ok(())
    }

    /// Gathers up to `max_bytes` from every rank, on every rank.
    pub(crate) fn gather_bytes(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        local_payload: &[u8],
        max_bytes: usize,
    ) -> CollectiveResult<Vec<Vec<u8>>> {
        let piece_len = self.segment.window_bytes() - LENGTH_PREFIX_BYTES;
        let mut payloads = vec![Vec::new(); self.ranks];
        payloads[self.rank] = local_payload.to_vec();
        let piece_range = |len: usize, round: u64| {
            let start = (round as usize).saturating_mul(piece_len).min(len);
            start..(start + piece_len).min(len)
        };

        // Payload lengths differ, so each rank publishes the rounds that it needs, and all run the
        // maximum.
        let mut rounds = local_payload.len().div_ceil(piece_len).max(1) as u64;
        let mut round = 0;
        while round < rounds {
            self.start_round(peers, numbered_call)?;
            self.stage(0, &(local_payload.len() as u64).to_le_bytes());
            self.stage(
                LENGTH_PREFIX_BYTES,
                &local_payload[piece_range(local_payload.len(), round)],
            );
            self.publish(numbered_call, rounds);

            let mut max_rounds = rounds;
            for rank in self.other_ranks() {
                max_rounds = max_rounds.max(self.await_staged(peers, numbered_call, rank)?.rounds);
                let mut length_prefix = [0; 8];
                self.read_window(rank, 0, &mut length_prefix);
                let payload_len =
                    usize::try_from(u64::from_le_bytes(length_prefix)).unwrap_or(usize::MAX);
                if payload_len > max_bytes {
                    let message = format!(
                        "`{numbered_call}` came with a payload of {payload_len} bytes, at most {max_bytes} are allowed"
                    );
                    return Err(peers.protocol_error(self.first_rank + rank, message));
                }

                let bytes = &mut payloads[rank];
                bytes.resize(payload_len, 0);
                self.read_window(
                    rank,
                    LENGTH_PREFIX_BYTES,
                    &mut bytes[piece_range(payload_len, round)],
                );
            }

            rounds = max_rounds;
            round += 1;
            self.finish_round();
        }
        Ok(payloads)
    }

    /// Copies bytes into this rank's window. Call this between `start_round` and `publish`.
    pub(super) fn stage(&self, offset: usize, bytes: &[u8]) {
        assert!(
            offset + bytes.len() <= self.segment.window_bytes(),
            "staged data must fit in the window"
        );
        let window = self.segment.data_window(self.rank, self.round_parity());
        // SAFETY: the write is within the window (asserted above). No rank is reading it, because
        // `start_round` waited for all of them to finish reducing the round that last used it.
        unsafe {
            window.as_ptr().add(offset).copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
        }
    }

    /// Copies bytes from another rank's window. Call this between `await_staged` and
    /// `mark_reduced`.
    fn read_window(&self, rank: usize, offset: usize, bytes: &mut [u8]) {
        assert!(
            offset + bytes.len() <= self.segment.window_bytes(),
            "the read must fit in the window"
        );
        let window = self.segment.data_window(rank, self.round_parity());
        // SAFETY: the range is inside the window (asserted above), and the owner does not write to
        // it until this rank has reduced the round.
        unsafe {
            window.as_ptr().add(offset).copy_to_nonoverlapping(bytes.as_mut_ptr(), bytes.len());
        }
    }
}
