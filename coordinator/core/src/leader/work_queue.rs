//! The workloads that the leader has to look at next. The queue of those that wait for slots is in `queue.rs`.
//!
//! Invariant: a workload that one decision writes is due in the next one.

use std::collections::BTreeSet;

use api::ids::Name;
use api::records::Phase;

use super::index::Index;

#[derive(Debug, Default)]
pub(super) struct WorkQueue {
    /// Workloads that are to be looked at.
    due: BTreeSet<Name>,
    /// Workloads that were written since the last decision.
    written: BTreeSet<Name>,
    /// Workloads that lacked a task when they were last looked at.
    awaiting_slot: BTreeSet<Name>,
    /// Workloads whose replicas were ready under the former leader, until they are marked as unconfirmed.
    inherited_replicas: Vec<Name>,
}

impl WorkQueue {
    pub(super) fn new(index: &Index) -> Self {
        let serving = index.placed().filter(|workload| {
            workload.phase() == Phase::Running && !workload.status.replicas.is_empty()
        });
        let inherited_replicas = serving.map(|workload| workload.id.clone()).collect();
        Self { inherited_replicas, ..Self::default() }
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

    pub(super) fn workload_written(&mut self, id: Name) {
        self.written.insert(id);
    }

    /// Whether the current decision has written the workload.
    pub(super) fn was_just_written(&self, id: &Name) -> bool {
        self.written.contains(id)
    }

    /// Makes the workloads due that the previous decision wrote, and returns them.
    pub(super) fn requeue_written(&mut self) -> BTreeSet<Name> {
        self.due.extend(self.written.iter().cloned());
        std::mem::take(&mut self.written)
    }

    /// Makes a workload due at the next call of [`Self::slot_freed`].
    pub(super) fn wait_for_slot(&mut self, id: Name) {
        self.awaiting_slot.insert(id);
    }

    pub(super) fn slot_freed(&mut self) {
        self.due.append(&mut self.awaiting_slot);
    }

    /// Takes the next workload whose replicas this leader knows only from the records.
    pub(super) fn pop_inherited_replicas(&mut self) -> Option<Name> {
        self.inherited_replicas.pop()
    }
}
