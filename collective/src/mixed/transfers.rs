//! Calls that move data without reducing it, within and between hosts. A *rail* consists of the
//! i-th rank of every host, and a rank's *share* is the part of a buffer that its rail carries.

use std::ops::Range;
use std::time::Duration;

use super::MixedTransport;
use crate::call::NumberedCall;
use crate::error::CollectiveResult;
use crate::shared::SharedMemory;
use crate::sums::chunk::chunk_range;
use crate::sums::element::Element;
use crate::tcp::exchange::FrameExchange;
use crate::tcp::payload::{
    BufferTransfers, ExchangePayload, ExpectedLength, ReceiveTarget, WriteSlices,
};
use crate::tcp::peers::PeerMesh;
use crate::tcp::transfers::MAX_DIRECT_BROADCAST_BYTES;

impl MixedTransport {
    /// Waits for all ranks, with a barrier within each host, then across hosts, then within each
    /// host again.
    pub(crate) fn barrier(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
    ) -> CollectiveResult<()> {
        self.shared.barrier(peers, numbered_call)?;

        let is_on_first_rail = self.hosts.rail() == Some(0);
        if is_on_first_rail && peers.is_sparse() {
            let rail = Some(self.rail_peer_hosts.as_slice());
            peers.bruck_gather(numbered_call, rail, Vec::new(), |_| ExpectedLength::Exactly(0))?;
        } else if is_on_first_rail {
            let mut transfers = BufferTransfers::empty(peers.world_size);
            for rank in self.rail_peers() {
                transfers.send[rank] = Some(&[]);
                transfers.receive[rank] = Some(ReceiveTarget::Exact(&mut []));
            }
            // A call with a single TCP exchange numbers it 0.
            FrameExchange::run(peers, numbered_call, 0, &mut transfers)?;
        }

        self.shared.barrier(peers, numbered_call)
    }

    /// Copies the root's buffer to every rank. Each rank on the root's host sends a share to the
    /// other hosts.
    pub(crate) fn broadcast<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        buffer: &mut [T],
        root: u32,
    ) -> CollectiveResult<()> {
        let local_ranks = self.hosts.local_ranks();
        let is_root_host = local_ranks.contains(&root);
        let shares = self.hosts.shares(buffer.len());
        if is_root_host {
            self.shared.broadcast(peers, numbered_call, buffer, root)?;
        }

        let is_on_rail = self.hosts.rail().is_some();
        let is_small = size_of_val(buffer) <= MAX_DIRECT_BROADCAST_BYTES;
        let share = &mut buffer[shares[self.hosts.local_rank as usize].clone()];
        if is_on_rail && is_small && peers.is_sparse() {
            let rail = Some(self.rail_peer_hosts.as_slice());
            let root_host = self.hosts.rank_ranges.partition_point(|ranks| ranks.end <= root);
            let bytes = bytemuck::cast_slice_mut(share);
            peers.bruck_broadcast(numbered_call, rail, bytes, self.hosts.host_index, root_host)?;
        } else if is_on_rail {
            let mut transfers = BufferTransfers::empty(peers.world_size);
            if is_root_host {
                let share: &[u8] = bytemuck::cast_slice(share);
                self.rail_peers().for_each(|rank| transfers.send[rank] = Some(share));
            } else if let Some(from) = self.rail_peer_on_host_of(root) {
                let share = ReceiveTarget::Exact(bytemuck::cast_slice_mut(share));
                transfers.receive[from] = Some(share);
            }
            FrameExchange::run(peers, numbered_call, 0, &mut transfers)?;
        }

        if is_root_host {
            Ok(())
        } else {
            self.shared.all_gather_ranges(peers, numbered_call, buffer, &shares)
        }
    }

    /// Copies each rank's chunk of `output` to all ranks.
    pub(crate) fn all_gather<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        output: &mut [T],
    ) -> CollectiveResult<()> {
        let len = output.len();
        let chunks: Vec<_> =
            self.hosts.local_ranks().map(|rank| chunk_range(len, peers.world_size, rank)).collect();
        self.shared.all_gather_ranges(peers, numbered_call, output, &chunks)?;

        let host_count = self.hosts.rank_ranges.len();
        if self.hosts.rail().is_some() {
            let mut transfers = BufferTransfers::empty(peers.world_size);
            let mut local_share: &[T] = &[];
            let mut rest = &mut *output;
            for host in 0..host_count {
                let region = self.hosts.host_region(host, len);
                let (region, tail) = std::mem::take(&mut rest).split_at_mut(region.len());
                rest = tail;
                let share = self.hosts.shares(region.len())[self.hosts.local_rank as usize].clone();
                let share = &mut region[share];
                match self.rail_peer_hosts.iter().position(|member| *member == Some(host)) {
                    Some(from) => {
                        let share = ReceiveTarget::Exact(bytemuck::cast_slice_mut(share));
                        transfers.receive[from] = Some(share);
                    }
                    None => local_share = share,
                }
            }

            let local_share: &[u8] = bytemuck::cast_slice(local_share);
            self.rail_peers().for_each(|rank| transfers.send[rank] = Some(local_share));
            FrameExchange::run(peers, numbered_call, 0, &mut transfers)?;
        }

        for host in (0..host_count).filter(|host| *host != self.hosts.host_index) {
            let region = self.hosts.host_region(host, len);
            let shares = self.hosts.shares(region.len());
            self.shared.all_gather_ranges(peers, numbered_call, &mut output[region], &shares)?;
        }
        Ok(())
    }

    /// Gathers every rank's bytes over TCP, since they are small. A local barrier first detects
    /// mismatched calls and unreceived messages.
    pub(crate) fn gather_bytes(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        local_payload: &[u8],
        max_bytes: usize,
    ) -> CollectiveResult<Vec<Vec<u8>>> {
        self.shared.barrier(peers, numbered_call)?;
        peers.gather_bytes(numbered_call, local_payload, max_bytes)
    }

    /// Exchanges equal parts between all pairs of ranks over TCP, after a local barrier.
    pub(crate) fn all_to_all<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        input: &[T],
        output: &mut [T],
    ) -> CollectiveResult<()> {
        self.shared.barrier(peers, numbered_call)?;
        peers.all_to_all(numbered_call, input, output)
    }

    /// Sends a message to a rank.
    pub(crate) fn send(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        bytes: &[u8],
        to: u32,
    ) -> CollectiveResult<()> {
        if self.hosts.local_ranks().contains(&to) {
            return self.shared.send(peers, numbered_call, bytes, to);
        }
        peers.send_payload(
            numbered_call,
            &mut CrossHostSend { to: to as usize, bytes, shared: &mut self.shared },
        )
    }

    /// Receives a message from a rank.
    pub(crate) fn recv(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        bytes: &mut [u8],
        from: u32,
    ) -> CollectiveResult<()> {
        if self.hosts.local_ranks().contains(&from) {
            return self.shared.recv(peers, numbered_call, bytes, from);
        }
        peers.recv(numbered_call, bytes, from)
    }

    /// Returns this rank's rail peer on the host of `rank`.
    fn rail_peer_on_host_of(&self, rank: u32) -> Option<usize> {
        let host =
            self.hosts.rank_ranges.iter().position(|rank_range| rank_range.contains(&rank))?;
        self.rail_peer_hosts.iter().position(|member| *member == Some(host))
    }
}

/// How often a rank that is blocked in a send to another host checks its mailboxes, the
/// shared-memory queues for messages from local ranks.
const MAILBOX_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A message to a rank on another host. While blocked, the sender drains its local mailboxes.
/// Otherwise a local rank that sends to it would block too, which could deadlock.
struct CrossHostSend<'a> {
    to: usize,
    bytes: &'a [u8],
    shared: &'a mut SharedMemory,
}

impl ExchangePayload for CrossHostSend<'_> {
    fn outgoing_len(&self, peer: usize) -> Option<usize> {
        (peer == self.to).then_some(self.bytes.len())
    }

    fn collect_sendable<'b>(&'b self, _: usize, range: Range<usize>, slices: &mut WriteSlices<'b>) {
        slices.push(&self.bytes[range]);
    }

    fn before_wait(&mut self, peers: &PeerMesh) -> CollectiveResult<Option<Duration>> {
        self.shared.buffer_incoming_messages(peers)?;
        Ok(Some(MAILBOX_POLL_INTERVAL))
    }
}
