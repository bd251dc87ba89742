//! The resources and placement constraints that a task needs in addition to a worker slot.

use std::collections::BTreeSet;

use api::ids::Name;
use api::protocol::capabilities::CapabilitySet;
use api::queue::HostSelector;
use api::units::ByteSize;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ResourceRequest {
    pub(super) cpus: Option<f64>,
    pub(super) memory: Option<ByteSize>,
    pub(super) gpus: u32,
    pub(super) hosts: HostSelector,
    /// Whether this is a replica or app that requests none of the resources above. Such tasks use
    /// the slots reserved for endpoints, where those exist.
    pub(super) prefers_endpoint_slot: bool,
    /// The task's project, or `None` to ignore project restrictions and check only resources.
    pub(super) project: Option<String>,
    /// The lowest compatibility level that a worker needs to read the task's spec.
    pub(super) min_worker_level: u32,
    /// The capabilities that the task's programs require.
    pub(super) capabilities: CapabilitySet,
    /// Workers on which the workload's setup has failed.
    pub(super) excluded_workers: BTreeSet<Name>,
}
