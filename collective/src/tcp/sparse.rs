//! Sparse groups, in which a rank connects only to the peers that it uses.
//!
//! The group forms with links between *neighbours*: ranks whose distance around the ring is a power
//! of two. Small collectives need few others (see `bruck`). Any other link is added by the first
//! exchange that needs it, and stays.
//!
//! A failure spreads along the links: each rank that sees it during a call passes on the first
//! cause. A blocked rank is linked to every peer that it waits for, so the failure reaches it no
//! later than those peers' next calls.

use std::time::{Duration, Instant};

use api_job::Rank;

use crate::call::NumberedCall;
use crate::communicator::{GroupOptions, Protocol};
use crate::error::CollectiveResult;
use crate::tcp::connect::on_demand::ConnectorEvent;
use crate::tcp::link::PeerLink;
use crate::tcp::peers::PeerMesh;

/// Groups up to this size connect every pair: about half of all pairs would be neighbours anyway,
/// and small collectives take a single round.
pub(crate) const MAX_FULL_MESH_RANKS: u32 = 16;
/// How often a rank that waits for connections checks its deadlines.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn is_sparse(options: &GroupOptions) -> bool {
    options.protocol != Protocol::Flat && options.world_size > MAX_FULL_MESH_RANKS
}

/// Lists the peers that a rank connects to when its group forms. The relation is symmetric.
pub(crate) fn initial_peers(options: &GroupOptions) -> Vec<usize> {
    let rank = options.rank.0 as usize;
    let world_size = options.world_size as usize;
    let is_neighbour = |peer: usize| {
        let distance = peer.abs_diff(rank);
        distance.is_power_of_two() || (world_size - distance).is_power_of_two()
    };
    (0..world_size)
        .filter(|peer| *peer != rank && (!is_sparse(options) || is_neighbour(*peer)))
        .collect()
}

impl PeerMesh {
    pub(crate) fn is_sparse(&self) -> bool {
        self.sparse.is_some()
    }

    /// Blocks until this rank has a link to every peer that `is_needed` selects.
    pub(crate) fn ensure_links(
        &mut self,
        call: NumberedCall,
        is_needed: impl Fn(usize) -> bool,
    ) -> CollectiveResult<()> {
        let Some(sparse) = &self.sparse else { return Ok(()) };
        let mut missing_peers: Vec<usize> = self
            .peer_ranks()
            .map(|rank| rank as usize)
            .filter(|peer| self.links[*peer].is_none() && is_needed(*peer))
            .collect();
        for peer in &missing_peers {
            sparse.connector.connect(*peer);
        }

        let started_at = Instant::now();
        while !missing_peers.is_empty() {
            self.watch_connections(call, DEADLINE_CHECK_INTERVAL)?;
            missing_peers.retain(|peer| self.links[*peer].is_none());

            if let Some(sparse) = &self.sparse {
                for peer in &missing_peers {
                    sparse.check_deadlines(call, *peer, started_at.elapsed())?;
                }
            }
        }
        Ok(())
    }

    /// Adds the links that the connector has established, and returns their peers.
    pub(crate) fn add_new_links(&mut self) -> CollectiveResult<Vec<usize>> {
        let mut new_peers = Vec::new();
        let Some(sparse) = &mut self.sparse else { return Ok(new_peers) };

        for event in sparse.connector.take_events() {
            match event {
                // Never replace a link: it may be in the middle of a frame.
                ConnectorEvent::Connected { peer, .. } if self.links[peer].is_some() => {}
                ConnectorEvent::Connected { peer, connections } => {
                    let link =
                        PeerLink::new(Rank(peer as u32), sparse.addresses[peer], connections);
                    self.links[peer] = Some(link);
                    new_peers.push(peer);
                }
                ConnectorEvent::Unreachable { peer, cause } => {
                    sparse.unreachable[peer] = Some((Instant::now(), cause));
                }
                ConnectorEvent::Failed(error) => return Err(error),
            }
        }
        Ok(new_peers)
    }

    /// Stops accepting peers. Those that have just connected get a link, so that they too learn why
    /// this rank is going away.
    pub(crate) fn stop_connecting(&mut self) {
        if let Some(sparse) = &mut self.sparse {
            sparse.connector.stop();
        }
        // The group is closing, so the connector's own failure no longer matters.
        let _ = self.add_new_links();
    }
}
