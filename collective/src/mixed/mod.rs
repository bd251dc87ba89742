//! Groups that span hosts with several ranks each: shared memory inside a host, connections between
//! hosts.
//!
//! A reduction has three phases. The ranks of a host reduce in memory, each its share of the
//! buffer. Then rank i of every host reduces that share with rank i of the other hosts over their
//! connections; such ranks form a *rail*. Then the ranks of a host exchange the results in memory.
//! So the network of a host carries only what one rank alone would send, and all its ranks take
//! part in sending it. A host brings to a rail the sums of the largest subtrees that its ranks own
//! together, so the order of sums is that of every other transport.
//!
//! Calls that only exchange data between pairs of ranks (`all_to_all`, `gather_bytes`) cannot save
//! anything between hosts and use the connections of all pairs.

mod moves;
mod rail;
mod reduce;

use crate::hosts::Hosts;
use crate::shared::Shared;
use crate::tcp::peers::Scratch;
pub(crate) use rail::Rail;

/// This rank's part of its host's memory, and its place among the hosts.
#[derive(Debug)]
pub(crate) struct Mixed {
    pub shared: Shared,
    hosts: Hosts,
    /// By rank: the number of its host, for the ranks of this rank's rail.
    rail: Vec<Option<usize>>,
    /// This host's sums of this rank's share.
    sums: Scratch,
    /// The result for this host, if the caller has no memory for all of it.
    region: Scratch,
}

impl Mixed {
    pub(crate) fn new(shared: Shared, hosts: Hosts) -> Self {
        let rail = hosts.others_on_rail();
        Self { shared, hosts, rail, sums: Scratch::default(), region: Scratch::default() }
    }

    /// The other ranks of this rank's rail.
    fn on_rail(&self) -> impl Iterator<Item = usize> {
        (0..self.rail.len()).filter(move |rank| self.rail[*rank].is_some())
    }
}
