//! Tracks the workloads that are due, meaning that the leader must process them next. The
//! scheduling queue of workloads waiting for slots is in `queue.rs`.
//!
//! Invariant: a workload written by one leader decision is due in the next.

use std::collections::BTreeSet;

use api::ids::Name;
use api::records::Phase;

use super::index::WorkloadIndex;

#[derive(Debug, Default)]
pub(super) struct WorkQueue {
    /// Workloads waiting to be processed.
    due: BTreeSet<Name>,
    /// Workloads that were written since the last decision.
    recently_written: BTreeSet<Name>,
    /// Workloads that needed a free slot for another task when they were last processed.
    awaiting_slot: BTreeSet<Name>,
    /// Workloads whose replicas were ready under the previous leader and have not been marked as
    /// unconfirmed yet.
    inherited_workloads: Vec<Name>,
}

impl WorkQueue {
    pub(super) fn new(index: &WorkloadIndex) -> Self {
        let serving_workloads = index.placed().filter(|workload| {
            workload.phase() == Phase::Running && !workload.status.replicas.is_empty()
        });
        let inherited_workloads = serving_workloads.map(|workload| workload.id.clone()).collect();
        Self { inherited_workloads, ..Self::default() }
    }

    pub(super) fn push(&mut self, id: Name) {
        self.due.insert(id);
    }

    pub(super) fn extend(&mut self, ids: impl Iterator<Item = Name>) {
        self.due.extend(ids);
    }

    /// Takes the due workload with the smallest id.
    pub(super) fn pop(&mut self) -> Option<Name> {
        self.due.pop_first()
    }

    pub(super) fn due(&self) -> &BTreeSet<Name> {
        &self.due
    }

    pub(super) fn on_workload_written(&mut self, id: Name) {
        self.recently_written.insert(id);
    }

    /// Returns whether the current decision has written the workload.
    pub(super) fn was_just_written(&self, id: &Name) -> bool {
        self.recently_written.contains(id)
    }

    /// Marks the workloads written by the previous decision as due, and returns them.
    pub(super) fn requeue_written(&mut self) -> BTreeSet<Name> {
        self.due.extend(self.recently_written.iter().cloned());
        std::mem::take(&mut self.recently_written)
    }

    /// Makes a workload due at the next call of [`Self::on_slot_freed`].
    pub(super) fn wait_for_slot(&mut self, id: Name) {
        self.awaiting_slot.insert(id);
    }

    pub(super) fn on_slot_freed(&mut self) {
        self.due.append(&mut self.awaiting_slot);
    }

    /// Takes the next workload whose replicas this leader knows only from the records.
    pub(super) fn pop_inherited_workload(&mut self) -> Option<Name> {
        self.inherited_workloads.pop()
    }
}
