//! The transport for groups that span hosts with several ranks each: shared memory within a host,
//! TCP between hosts.
//!
//! A reduction has three phases. First, each rank reduces its share of the buffer within its host.
//! Next, the i-th ranks of all hosts, which form a *rail*, reduce that share over TCP. Finally,
//! each host's ranks exchange the results in memory. A host thus sends only as much as a single
//! rank would, and all its ranks share the work.
//!
//! All transports add values in the same fixed binary tree. To keep that order, a host adds only
//! the complete subtrees that its ranks own, and contributes one sum per subtree.
//!
//! Pairwise exchanges (`all_to_all`, `gather_bytes`) gain nothing from these phases, and use only
//! TCP.

mod rail;
mod reduce;
mod transfers;

use crate::hosts::HostTopology;
use crate::shared::SharedMemory;
use crate::tcp::peers::ScratchBuffer;
pub(crate) use rail::RailPayload;

/// A rank's shared-memory transport, together with the host topology.
#[derive(Debug)]
pub(crate) struct MixedTransport {
    pub shared: SharedMemory,
    hosts: HostTopology,
    /// For each rank, its host index if it is a peer on this rank's rail.
    rail_peer_hosts: Vec<Option<usize>>,
    /// Holds the host-level sums for this rank's share.
    sums_scratch: ScratchBuffer,
    /// Holds this host's result when the caller's buffer covers only part of it.
    region_scratch: ScratchBuffer,
}

impl MixedTransport {
    pub(crate) fn new(shared: SharedMemory, hosts: HostTopology) -> Self {
        let rail_peer_hosts = hosts.rail_peer_hosts();
        Self {
            shared,
            hosts,
            rail_peer_hosts,
            sums_scratch: ScratchBuffer::default(),
            region_scratch: ScratchBuffer::default(),
        }
    }

    /// Iterates over the other ranks on this rank's rail.
    fn rail_peers(&self) -> impl Iterator<Item = usize> {
        (0..self.rail_peer_hosts.len()).filter(move |rank| self.rail_peer_hosts[*rank].is_some())
    }
}
