//! The leader's side of `reports.rs`: passes queue reports on to the queues, and detects
//! coordinators that have stopped reporting.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use api::{NodeId, lock};
use queue::News;

use crate::raft_node::RaftHandle;

/// A coordinator is silent after this time without a report.
const SILENCE: Duration = Duration::from_secs(4);

/// The time of each coordinator's last report.
#[derive(Default)]
pub(crate) struct Reporters(Mutex<BTreeMap<NodeId, Instant>>);

impl Reporters {
    pub(crate) fn hear(&self, node: NodeId, folders: &BTreeSet<String>) {
        folders.iter().for_each(|folder| News::Reported(folder.clone()).publish());
        let mut heard = lock(&self.0);
        heard.retain(|_, at| at.elapsed() < SILENCE);
        heard.insert(node, Instant::now());
    }

    pub(super) fn hears_all(&self, raft: &RaftHandle) -> bool {
        let (own, seats, heard) = (raft.status().node, raft.members().seats, lock(&self.0));
        let is_heard = |node: NodeId| heard.get(&node).is_some_and(|at| at.elapsed() < SILENCE);
        seats.iter().all(|seat| seat.node == own || is_heard(seat.node))
    }
}
