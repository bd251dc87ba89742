//! The options of a Raft node.

use std::path::PathBuf;

use api::config::{CoordinatorSection, TlsSection};
use store::SigningKeys;

/// Largest election timeout in heartbeats. It keeps calculations with it far from an overflow.
const ELECTION_TICKS_MAX: u128 = 1 << 20;

/// How one coordinator takes part in the Raft group.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// This node, the first members and the intervals.
    pub section: CoordinatorSection,
    /// Folder of the log. It is created if it does not exist. Only one process can use it.
    pub dir: PathBuf,
    /// Name of the cluster. Nodes of another cluster are refused.
    pub cluster_id: String,
    /// Seed of the election timeouts. The same seed gives the same timeouts for each node and term.
    pub seed: u64,
    /// Certificates for connections to the other nodes.
    pub tls: TlsSection,
    /// All nodes must show one of its tokens. The node keeps it as current as the records.
    pub keys: SigningKeys,
}

impl RaftOptions {
    /// The ids of the members with which a new folder begins, sorted.
    pub(super) fn voters(&self) -> Vec<u64> {
        if self.section.join {
            return Vec::new();
        }
        let mut voters: Vec<u64> = self.section.members.iter().map(|m| m.node.0).collect();
        voters.sort_unstable();
        voters
    }

    /// The election timeout in heartbeats, rounded up.
    pub(super) fn election_ticks(&self) -> usize {
        let heartbeat = self.section.heartbeat_interval.0.as_nanos().max(1);
        let ticks = self.section.election_timeout.0.as_nanos().div_ceil(heartbeat);
        ticks.min(ELECTION_TICKS_MAX) as usize
    }
}
