//! TCP operations that only move data: broadcast, gather, all-to-all, send and receive. See
//! `reduce` for reductions.
//!
//! A call consists of one or more exchanges of frames, called phases and numbered from 0. The phase
//! is the third argument of `FrameExchange::run`.

use crate::call::{CallSignature, NumberedCall, Operation};
use crate::error::CollectiveResult;
use crate::sums::chunk::chunk_range;
use crate::sums::element::Element;
use crate::tcp::exchange::FrameExchange;
use crate::tcp::payload::{BufferTransfers, ExchangePayload, ExpectedLength, ReceiveTarget};
use crate::tcp::peers::PeerMesh;

/// The root sends buffers up to this size to every rank in full. Larger buffers are scattered and
/// then all-gathered, so that the root's bandwidth is not the bottleneck.
pub(crate) const MAX_DIRECT_BROADCAST_BYTES: usize = 256 << 10;
/// Limit on one rank's message in each step of group setup.
const MAX_SETUP_BYTES: usize = 4096;
/// Limit on one rank's input to `gather_bytes`.
const MAX_GATHER_BYTES: usize = 4 << 20;
/// Limit on the combined output of `gather_bytes`.
const MAX_GATHER_TOTAL_BYTES: usize = 256 << 20;

impl PeerMesh {
    /// Sends each rank's chunk of `output` to all ranks except `excluded_receiver`, which already
    /// has every chunk.
    pub(crate) fn gather_chunks<T: Element>(
        &mut self,
        call: NumberedCall,
        phase: u16,
        output: &mut [T],
        excluded_receiver: Option<u32>,
    ) -> CollectiveResult<()> {
        let len = output.len();
        let mut transfers = BufferTransfers::empty(self.world_size);
        let mut local_chunk: &[T] = &[];
        let mut rest = output;

        for rank in 0..self.world_size {
            let chunk = chunk_range(len, self.world_size, rank);
            let (part, tail) = std::mem::take(&mut rest).split_at_mut(chunk.len());
            rest = tail;
            if rank == self.rank {
                local_chunk = part;
            } else if excluded_receiver != Some(self.rank) {
                let target = ReceiveTarget::Exact(bytemuck::cast_slice_mut(part));
                transfers.receive[rank as usize] = Some(target);
            }
        }

        for rank in self.peer_ranks().filter(|rank| excluded_receiver != Some(*rank)) {
            transfers.send[rank as usize] = Some(bytemuck::cast_slice(local_chunk));
        }

        FrameExchange::run(self, call, phase, &mut transfers)
    }

    /// Copies the root's buffer to every rank.
    pub(crate) fn broadcast<T: Element>(
        &mut self,
        call: NumberedCall,
        buffer: &mut [T],
        root: u32,
    ) -> CollectiveResult<()> {
        let len = buffer.len();
        let world_size = self.world_size;
        let is_direct = size_of_val(buffer) <= MAX_DIRECT_BROADCAST_BYTES;
        if is_direct && self.is_sparse() {
            let bytes = bytemuck::cast_slice_mut(buffer);
            return self.bruck_broadcast(call, None, bytes, self.rank as usize, root as usize);
        }

        let range_for_rank =
            |rank| if is_direct { 0..len } else { chunk_range(len, world_size, rank) };

        let mut transfers = BufferTransfers::empty(self.world_size);
        if self.rank == root {
            for rank in self.peer_ranks() {
                let part = bytemuck::cast_slice(&buffer[range_for_rank(rank)]);
                transfers.send[rank as usize] = Some(part);
            }
        } else {
            let part = bytemuck::cast_slice_mut(&mut buffer[range_for_rank(self.rank)]);
            transfers.receive[root as usize] = Some(ReceiveTarget::Exact(part));
        }

        // Phase 0 sends from the root. If that only scattered the buffer, phase 1 all-gathers it.
        FrameExchange::run(self, call, 0, &mut transfers)?;
        if is_direct { Ok(()) } else { self.gather_chunks(call, 1, buffer, Some(root)) }
    }

    /// Copies every rank's chunk of `output` to all.
    pub(crate) fn all_gather<T: Element>(
        &mut self,
        call: NumberedCall,
        output: &mut [T],
    ) -> CollectiveResult<()> {
        self.gather_chunks(call, 0, output, None)
    }

    /// Blocks until every rank has reached the barrier.
    pub(crate) fn barrier(&mut self, call: NumberedCall) -> CollectiveResult<()> {
        // Gather an empty message, with a size limit of 0, from every rank.
        self.gather_bytes(call, &[], 0).map(|_| ())
    }

    /// Exchanges an equal-sized part between every pair of ranks.
    pub(crate) fn all_to_all<T: Element>(
        &mut self,
        call: NumberedCall,
        input: &[T],
        mut output: &mut [T],
    ) -> CollectiveResult<()> {
        let len = input.len() / self.world_size as usize;
        let mut transfers = BufferTransfers::empty(self.world_size);

        for rank in 0..self.world_size as usize {
            let send_part = &input[rank * len..(rank + 1) * len];
            let (receive_part, rest) = std::mem::take(&mut output).split_at_mut(len);
            output = rest;
            if rank == self.rank as usize {
                receive_part.copy_from_slice(send_part);
            } else {
                transfers.send[rank] = Some(bytemuck::cast_slice(send_part));
                transfers.receive[rank] =
                    Some(ReceiveTarget::Exact(bytemuck::cast_slice_mut(receive_part)));
            }
        }

        FrameExchange::run(self, call, 0, &mut transfers)
    }

    /// Sends one frame to one rank.
    pub(crate) fn send(
        &mut self,
        call: NumberedCall,
        bytes: &[u8],
        to: u32,
    ) -> CollectiveResult<()> {
        let mut transfers = BufferTransfers::empty(self.world_size);
        transfers.send[to as usize] = Some(bytes);
        self.send_payload(call, &mut transfers)
    }

    /// Sends a payload as a point-to-point message. The frame's `phase` carries this rank's
    /// collective count, so that the peer can detect a mismatch in call order.
    pub(crate) fn send_payload(
        &mut self,
        call: NumberedCall,
        payload: &mut dyn ExchangePayload,
    ) -> CollectiveResult<()> {
        let phase = self.collective_count() as u16;
        FrameExchange::run(self, call, phase, payload)
    }

    /// Receives one frame from one rank.
    pub(crate) fn recv(
        &mut self,
        call: NumberedCall,
        bytes: &mut [u8],
        from: u32,
    ) -> CollectiveResult<()> {
        let mut transfers = BufferTransfers::empty(self.world_size);
        transfers.receive[from as usize] = Some(ReceiveTarget::Exact(bytes));
        FrameExchange::run(self, call, 0, &mut transfers)
    }

    /// Gathers every rank's bytes on all ranks. With empty input, this is a barrier.
    pub(crate) fn gather_bytes(
        &mut self,
        call: NumberedCall,
        local_bytes: &[u8],
        max_bytes: usize,
    ) -> CollectiveResult<Vec<Vec<u8>>> {
        if self.is_sparse() {
            let block_len = |_| ExpectedLength::AtMost(max_bytes);
            return self.bruck_gather(call, None, local_bytes.to_vec(), block_len);
        }

        let mut bytes_by_rank = vec![Vec::new(); self.world_size as usize];
        bytes_by_rank[self.rank as usize] = local_bytes.to_vec();

        let mut transfers = BufferTransfers::empty(self.world_size);
        for (rank, bytes) in bytes_by_rank.iter_mut().enumerate() {
            if rank != self.rank as usize {
                transfers.send[rank] = Some(local_bytes);
                transfers.receive[rank] = Some(ReceiveTarget::Bounded(bytes, max_bytes));
            }
        }

        FrameExchange::run(self, call, 0, &mut transfers)?;
        Ok(bytes_by_rank)
    }

    /// Exchanges a few bytes while the group is set up, before any call.
    pub(crate) fn exchange_setup(
        &mut self,
        setup_step: u64,
        local_bytes: &[u8],
    ) -> CollectiveResult<Vec<Vec<u8>>> {
        let call =
            NumberedCall { call: CallSignature::without_data(Operation::Join), number: setup_step };
        self.gather_bytes(call, local_bytes, MAX_SETUP_BYTES)
    }

    /// Returns the limit on one rank's input to `gather_bytes`.
    pub(crate) fn max_gather_bytes(&self) -> usize {
        MAX_GATHER_BYTES.min(MAX_GATHER_TOTAL_BYTES / self.world_size as usize)
    }
}
