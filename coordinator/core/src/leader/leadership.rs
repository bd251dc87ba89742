//! One coordinator's term as leader: when it began, which ids it has given out, and whether it must end.

use api::ids::NodeId;

use crate::decision::Millis;
use crate::records::{Records, Unavailable};

#[derive(Debug)]
pub(super) struct Leadership {
    node: NodeId,
    since: Millis,
    /// The largest number that was used in an id.
    last_id_number: u64,
    archive_fault: Option<Unavailable>,
}

impl Leadership {
    pub(super) fn new(node: NodeId, now: Millis) -> Self {
        Self { node, since: now, last_id_number: 0, archive_fault: None }
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    /// When the term began, moved forward by the leader's pauses.
    pub(super) fn since(&self) -> Millis {
        self.since
    }

    /// Keeps a pause of the leader from counting as time in which it has led.
    pub(super) fn discount_pause(&mut self, pause_ms: u64, now: Millis) {
        self.since = self.since.plus(pause_ms).min(now);
    }

    /// Returns a free number for an id. It is above the applied log index and all earlier numbers of this term.
    pub(super) fn allocate_id_number(
        &mut self,
        records: &Records,
        is_taken: impl Fn(u64) -> bool,
    ) -> u64 {
        self.last_id_number = self.last_id_number.max(records.applied()) + 1;
        while is_taken(self.last_id_number) {
            self.last_id_number += 1;
        }
        self.last_id_number
    }

    /// Notes that a decision missed archived records and was dropped. The leader's memory now differs from the log.
    pub(super) fn record_archive_fault(&mut self, fault: Unavailable) {
        self.archive_fault = Some(fault);
    }

    pub(super) fn archive_fault(&self) -> Option<&Unavailable> {
        self.archive_fault.as_ref()
    }
}
