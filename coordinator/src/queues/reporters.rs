//! Receives the reports in which other coordinators announce newly queued inference requests (see
//! `reports.rs`). Notifies the affected queues, and detects coordinators that have stopped
//! reporting.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use api::{NodeId, lock};
use queue::QueueUpdate;

use crate::raft_node::RaftHandle;

/// A coordinator is silent after this time without a report.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);

/// The time of each coordinator's last report.
#[derive(Default)]
pub(crate) struct QueueReportTracker(Mutex<BTreeMap<NodeId, Instant>>);

impl QueueReportTracker {
    pub(crate) fn record_report(&self, node: NodeId, folders: &BTreeSet<String>) {
        folders.iter().for_each(|folder| QueueUpdate::Reported(folder.clone()).publish());
        let mut last_reports = lock(&self.0);
        last_reports.retain(|_, reported_at| reported_at.elapsed() < SILENCE_TIMEOUT);
        last_reports.insert(node, Instant::now());
    }

    pub(super) fn all_are_reporting(&self, raft: &RaftHandle) -> bool {
        let local_node = raft.status().node;
        let members = raft.members().members;
        let last_reports = lock(&self.0);
        let is_reporting = |node: NodeId| {
            last_reports
                .get(&node)
                .is_some_and(|reported_at| reported_at.elapsed() < SILENCE_TIMEOUT)
        };
        members.iter().all(|member| member.node == local_node || is_reporting(member.node))
    }
}
