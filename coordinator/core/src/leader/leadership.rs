//! The state of one coordinator's term as leader: its start time, the IDs it has allocated, and
//! whether it must step down.

use api::ids::NodeId;

use crate::decision::Millis;
use crate::records::{ArchiveUnavailable, Records};

#[derive(Debug)]
pub(super) struct LeaderTerm {
    node: NodeId,
    started_at: Millis,
    /// The highest number allocated for a workload ID.
    last_id_number: u64,
    archive_error: Option<ArchiveUnavailable>,
}

impl LeaderTerm {
    pub(super) fn new(node: NodeId, now: Millis) -> Self {
        Self { node, started_at: now, last_id_number: 0, archive_error: None }
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the start of the term, shifted forward by any time that the leader was paused.
    pub(super) fn started_at(&self) -> Millis {
        self.started_at
    }

    /// Excludes a pause from the length of the term.
    pub(super) fn discount_pause(&mut self, pause_ms: u64, now: Millis) {
        self.started_at = self.started_at.plus(pause_ms).min(now);
    }

    /// Returns an unused ID number, greater than the applied log index and every number allocated
    /// in this term.
    pub(super) fn allocate_id_number(
        &mut self,
        records: &Records,
        is_taken: impl Fn(u64) -> bool,
    ) -> u64 {
        self.last_id_number = self.last_id_number.max(records.applied_index()) + 1;
        while is_taken(self.last_id_number) {
            self.last_id_number += 1;
        }
        self.last_id_number
    }

    /// Records that a decision was discarded because it could not read archived records. The
    /// leader's in-memory state no longer matches the log.
    pub(super) fn record_archive_error(&mut self, error: ArchiveUnavailable) {
        self.archive_error = Some(error);
    }

    pub(super) fn archive_error(&self) -> Option<&ArchiveUnavailable> {
        self.archive_error.as_ref()
    }
}
