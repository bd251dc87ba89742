//! The `[coordinator]` section of cluster.toml.

use serde::{Deserialize, Serialize};

use super::{ConfigError, loopback};
use crate::address::Address;
use crate::ids::NodeId;
use crate::units::{ByteSize, TimeSpan};

/// The coordinators.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CoordinatorSection {
    /// Id of this coordinator in `members`. If the coordinator's data folder is lost, never reuse
    /// its id.
    pub node: NodeId,
    /// The id and address of every coordinator: one, three or five. An address is an IP address or
    /// a DNS name, with a port. After `cluster coordinator add` or `remove`, the list only needs
    /// this coordinator.
    pub members: Vec<CoordinatorMember>,
    /// If the data folder is empty, wait for `cluster coordinator add` instead of starting a new
    /// cluster with `members`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub join: bool,
    /// Time without a heartbeat from the leader after which the others elect a new one.
    pub election_timeout: TimeSpan,
    /// Time between two heartbeats of the leader.
    pub heartbeat_interval: TimeSpan,
    /// Time without a message from a worker after which its tasks count as lost.
    pub worker_lease: TimeSpan,
    /// Time that a new leader waits for workers to connect before it counts them as lost.
    pub grace_period: TimeSpan,
    /// Number of log entries after which a snapshot replaces the older ones.
    pub snapshot_entries: u64,
    /// Time after which jobs and endpoints that have ended are deleted with their checkpoints and
    /// logs, such as "90d". Models are kept. "0s": never; delete them with `cluster delete`.
    pub retention: TimeSpan,
    /// Time after which the records of finished work move from the Raft log to the object store.
    /// They move sooner if there are thousands. CLI commands still find archived records.
    pub archive_after: TimeSpan,
    /// Memory for each model import, result publication and load test, such as "8GiB". Each runs in
    /// its own process, on a worker if there is one. "0B" means half of that host's memory.
    pub task_memory: ByteSize,
    /// With access roles enabled, a coordinator that has had no leader for this long rejects users'
    /// keys and sessions, even in requests to endpoints. Without a leader, it cannot learn whether
    /// they were revoked. "0s" disables this. Defaults to "5m" with `cluster roles on --strict`,
    /// and otherwise to "0s".
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cut_off_after: Option<TimeSpan>,
    /// Refuse requests for protections that Cohort cannot give, such as KMS keys and VPCs; false:
    /// accept them, and report them as ignored. Must be the same on all coordinators.
    #[serde(skip_serializing_if = "Clone::clone")]
    pub refuse_ignored_protections: bool,
}

/// One coordinator's id and address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CoordinatorMember {
    /// The coordinator's id, which is never 0.
    pub node: NodeId,
    /// Where the coordinator listens for clients, workers and its peers: an IP address or a DNS
    /// name, with a port.
    pub address: Address,
}

impl CoordinatorSection {
    /// Returns the addresses of all coordinators.
    pub fn addresses(&self) -> Vec<Address> {
        self.members.iter().map(|member| member.address.clone()).collect()
    }
}

impl Default for CoordinatorSection {
    fn default() -> Self {
        Self {
            node: NodeId(1),
            members: vec![CoordinatorMember { node: NodeId(1), address: loopback(7070).into() }],
            join: false,
            election_timeout: TimeSpan::seconds(1),
            heartbeat_interval: TimeSpan::millis(100),
            worker_lease: TimeSpan::millis(2_500),
            grace_period: TimeSpan::seconds(10),
            snapshot_entries: 10_000,
            retention: TimeSpan::seconds(0),
            archive_after: TimeSpan::seconds(300),
            task_memory: ByteSize(0),
            cut_off_after: None,
            refuse_ignored_protections: true,
        }
    }
}

impl CoordinatorSection {
    /// Checks the values of this section.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let fail = |message: String| Err(ConfigError::InvalidValue(message));

        let mut nodes: Vec<NodeId> = self.members.iter().map(|m| m.node).collect();
        nodes.sort();
        nodes.dedup();
        if nodes.len() != self.members.len() || nodes.first() == Some(&NodeId(0)) {
            return fail("coordinator.members: every id must be unique and nonzero".into());
        }
        if !nodes.contains(&self.node) {
            let node = self.node.0;
            return fail(format!("coordinator.node = {node} is missing from coordinator.members"));
        }

        let heartbeat = self.heartbeat_interval;
        if heartbeat.0.is_zero() || heartbeat.0.saturating_mul(4) > self.election_timeout.0 {
            return fail(format!(
                "coordinator.heartbeat_interval = {heartbeat} must be more than 0 and at most a \
                 quarter of coordinator.election_timeout = {}",
                self.election_timeout
            ));
        }

        if self.snapshot_entries < MIN_SNAPSHOT_ENTRIES {
            return fail(format!(
                "coordinator.snapshot_entries = {}: expected at least {MIN_SNAPSHOT_ENTRIES}",
                self.snapshot_entries
            ));
        }

        Ok(())
    }

    /// Checks that the members can bootstrap a new cluster, which needs an odd number. Later the
    /// number may be even, while a member is being replaced.
    pub fn validate_bootstrap(&self) -> Result<(), ConfigError> {
        if self.join || !self.members.len().is_multiple_of(2) {
            return Ok(());
        }
        Err(ConfigError::InvalidValue(format!(
            "coordinator.members has {} entries: expected an odd number, because one more coordinator would not \
             protect against more failures; to add this one to a running cluster, start it with --join",
            self.members.len()
        )))
    }
}

/// Smallest `coordinator.snapshot_entries`.
const MIN_SNAPSHOT_ENTRIES: u64 = 2;
