//! The options of a Raft node.

use std::path::PathBuf;

use api::config::{CoordinatorSection, TlsSection};
use store::SigningKeys;

/// Caps the election timeout, in heartbeats, so that arithmetic on it cannot overflow.
const MAX_ELECTION_TICKS: u128 = 1 << 20;

/// How one coordinator takes part in the Raft group.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// The `[coordinator]` settings: this node's id, the initial members and the timing.
    pub section: CoordinatorSection,
    /// The log's folder, which is created if needed. Only one process can use it.
    pub dir: PathBuf,
    /// Name of the cluster. Nodes of another cluster are rejected.
    pub cluster_id: String,
    /// Seed of the election timeouts. The same seed gives the same timeouts for each node and term.
    pub seed: u64,
    /// Certificates for connections to the other nodes.
    pub tls: TlsSection,
    /// The cluster's tokens and signing keys, which the node keeps in sync with the records. Peers
    /// must present one of the tokens.
    pub keys: SigningKeys,
}

impl RaftOptions {
    /// Returns the sorted ids of the members that a new folder starts with.
    pub(super) fn initial_voters(&self) -> Vec<u64> {
        if self.section.join {
            return Vec::new();
        }
        let mut voters: Vec<u64> = self.section.members.iter().map(|m| m.node.0).collect();
        voters.sort_unstable();
        voters
    }

    /// Returns the election timeout in heartbeats, rounded up.
    pub(super) fn election_ticks(&self) -> usize {
        let heartbeat = self.section.heartbeat_interval.0.as_nanos().max(1);
        let ticks = self.section.election_timeout.0.as_nanos().div_ceil(heartbeat);
        ticks.min(MAX_ELECTION_TICKS) as usize
    }
}
