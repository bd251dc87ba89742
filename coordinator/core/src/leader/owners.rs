//! Tracks parent-child links between records, their background tasks, and which records are due for
//! reconciliation.
//!
//! All of this state can either be rebuilt from the records or safely lost.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use api::ids::Name;
use api::records::{DesiredState, Record, RecordRef};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::claims::NameClaims;
use super::offload::OffloadedTasks;
use crate::decision::{BackgroundTask, Effect, Millis};
use crate::draft::DecisionBuilder;
use crate::kinds::demand::DemandTracker;
use crate::kinds::view::{Observation, ReconcileMemory, StartedTask};
use crate::kinds::{self, KINDS};
use crate::records::Records;
use crate::transaction::{RecordKey, RecordWrite};

/// How long metrics reported by children are retained.
const OBSERVATION_RETENTION_MS: u64 = 120_000;

static EMPTY_STATE: ReconcileMemory = ReconcileMemory {
    children: BTreeSet::new(),
    changed_children: BTreeSet::new(),
    tasks: BTreeMap::new(),
    observations: VecDeque::new(),
    demands: BTreeMap::new(),
};

#[derive(Debug, Default)]
pub(super) struct ReconcileTracker {
    record_states: BTreeMap<RecordKey, ReconcileMemory>,
    parents: BTreeMap<RecordKey, RecordKey>,
    /// For each record, the records that have read it since it last changed. An empty ID stands for
    /// all records of that kind.
    readers: BTreeMap<RecordKey, BTreeSet<RecordKey>>,
    /// Writes in the current decision that must not make their readers due. For example, a new
    /// endpoint writes a serving period to its model's record, which would otherwise wake every
    /// other endpoint of that model.
    pub(super) silent_writes: Vec<RecordKey>,
    due_records: BTreeSet<RecordKey>,
    wake_times: BTreeMap<RecordKey, Millis>,
    /// Records whose last reconciliation plan was not applied.
    awaiting_retry: BTreeSet<RecordKey>,
    /// The record that owns each running task, keyed by the task's id (its *ticket*).
    task_owners: BTreeMap<u64, RecordKey>,
    last_ticket: u64,
    pub(super) offloads: OffloadedTasks,
    pub(super) claims: NameClaims,
}

impl ReconcileTracker {
    /// Rebuilds the links from `records`, and marks every record that needs reconciling as due.
    pub(super) fn new(records: &Records) -> Self {
        let offloads = OffloadedTasks::new(records);
        let mut tracker =
            Self { due_records: offloads.owners().collect(), offloads, ..Self::default() };

        for kind in KINDS {
            for (key, entry) in records.list_live(kind.name(), "") {
                let record = serde_json::from_slice::<Record<IgnoredAny, IgnoredAny>>(&entry.json);
                let is_deleted =
                    record.as_ref().is_ok_and(|it| it.desired_state == DesiredState::Deleted);
                tracker.link_to_parent(
                    key.clone(),
                    record.ok().and_then(|record| record.parent).as_ref(),
                );
                tracker
                    .due_records
                    .extend((kind.is_reconciled() || is_deleted).then(|| key.clone()));
            }
        }
        tracker
    }

    pub(super) fn link_to_parent(&mut self, child: RecordKey, parent: Option<&RecordRef>) {
        let Some(parent) = parent.map(RecordKey::from) else { return };
        let state = self.record_states.entry(parent.clone()).or_default();
        state.children.insert(child.clone());
        state.changed_children.insert(child.clone());
        self.parents.insert(child, parent);
    }

    pub(super) fn record_state(&self, key: &RecordKey) -> &ReconcileMemory {
        self.record_states.get(key).unwrap_or(&EMPTY_STATE)
    }

    /// Marks the records affected by a decision's writes as due.
    pub(super) fn on_records_written(&mut self, writes: &[RecordWrite]) {
        let mut silent_writes = std::mem::take(&mut self.silent_writes);
        for write in writes {
            let (RecordWrite::Put { key, .. } | RecordWrite::Delete { key }) = write else {
                continue;
            };
            let Some(kind) = kinds::by_name(&key.kind) else { continue };

            if let Some(position) = silent_writes.iter().position(|silent_key| silent_key == key) {
                silent_writes.swap_remove(position);
            } else {
                for dependency in [key, &RecordKey::new(&key.kind, "")] {
                    self.due_records.extend(self.readers.remove(dependency).into_iter().flatten());
                }
            }

            self.due_records.extend(self.parents.get(key).cloned());
            // Even a deleted record is reconciled once more, so that its tasks are cancelled.
            self.due_records.extend(kind.is_reconciled().then(|| key.clone()));
            if write.is_delete() {
                self.unlink_from_parent(key);
            }
        }
    }

    fn unlink_from_parent(&mut self, key: &RecordKey) {
        let Some(parent) = self.parents.remove(key) else { return };
        let Some(state) = self.record_states.get_mut(&parent) else { return };
        state.children.remove(key);
        if state.children.is_empty() && state.tasks.is_empty() {
            self.record_states.remove(&parent);
        }
    }

    /// Stops tracking a finished record if it has no pending work and its parent has seen it.
    /// Returns whether tracking stopped.
    pub(super) fn try_untrack(&mut self, key: &RecordKey) -> bool {
        let is_busy =
            |key: &RecordKey| self.due_records.contains(key) || self.awaiting_retry.contains(key);
        let is_needed = is_busy(key)
            || self.wake_times.contains_key(key)
            || self.record_states.contains_key(key)
            || self.parents.get(key).is_some_and(is_busy);
        if !is_needed {
            self.unlink_from_parent(key);
        }
        !is_needed
    }

    /// Removes readers that are no longer in Raft. An entry is normally removed when the record
    /// that was read changes, which may never happen.
    pub(super) fn prune_readers(&mut self, records: &Records) {
        self.readers.retain(|_, readers| {
            readers.retain(|reader| records.entry(&reader.kind, &reader.id).is_some());
            !readers.is_empty()
        });
    }

    /// Marks the records whose wake time has passed as due.
    pub(super) fn fire_timers(&mut self, now: Millis) {
        self.due_records
            .extend(self.wake_times.extract_if(.., |_, time| *time <= now).map(|(key, _)| key));
    }

    /// Marks a record as due for reconciliation. This also works for kinds that are not reconciled
    /// on every write.
    pub(super) fn mark_due(&mut self, key: RecordKey) {
        self.due_records.insert(key);
    }

    pub(super) fn pop_due(&mut self) -> Option<RecordKey> {
        self.due_records.pop_first()
    }

    /// Makes a record due again when one of `dependencies` changes, or at `wake_at`.
    pub(super) fn wait_for_change(
        &mut self,
        key: &RecordKey,
        dependencies: BTreeSet<RecordKey>,
        wake_at: Option<Millis>,
    ) {
        self.awaiting_retry.remove(key);
        // Skip children: they wake their parent anyway, and a finished child's entry would never be
        // removed.
        for dependency in
            dependencies.into_iter().filter(|dependency| self.parents.get(dependency) != Some(key))
        {
            self.readers.entry(dependency).or_default().insert(key.clone());
        }

        match wake_at {
            Some(time) => self.wake_times.insert(key.clone(), time),
            None => self.wake_times.remove(key),
        };
    }

    /// Like `wait_for_change`, for a record whose plan was not applied.
    pub(super) fn schedule_retry(
        &mut self,
        key: &RecordKey,
        dependencies: BTreeSet<RecordKey>,
        wake_at: Millis,
    ) {
        self.wait_for_change(key, dependencies, Some(wake_at));
        self.awaiting_retry.insert(key.clone());
    }

    /// Starts and cancels background tasks so that the record has exactly `desired_tasks`. Called
    /// when its plan is applied.
    pub(super) fn set_tasks(
        &mut self,
        draft: &mut DecisionBuilder,
        key: &RecordKey,
        desired_tasks: Vec<BackgroundTask>,
    ) {
        self.offloads.retain_desired(draft, key, &desired_tasks);
        let state = self.record_states.entry(key.clone()).or_default();
        state.changed_children.clear();

        let is_unwanted =
            |name: &String, _: &mut _| desired_tasks.iter().all(|task| task.name != *name);
        for (_, StartedTask { ticket, .. }) in state.tasks.extract_if(.., is_unwanted) {
            if self.task_owners.remove(&ticket).is_some() {
                draft.push_effect(Effect::CancelTask { ticket });
            }
        }

        for task in desired_tasks {
            if !state.tasks.contains_key(&task.name) {
                self.last_ticket += 1;
                let ticket = self.last_ticket;
                state.tasks.insert(task.name.clone(), StartedTask { ticket, result: None });
                self.task_owners.insert(ticket, key.clone());
                draft.push_effect(Effect::StartTask { ticket, owner: key.clone(), task });
            }
        }

        if state.children.is_empty() && state.tasks.is_empty() {
            self.record_states.remove(key);
        }
    }

    /// Returns the owner and name of a running task.
    pub(super) fn find_task(&self, ticket: u64) -> Option<(RecordKey, String)> {
        let owner = self.task_owners.get(&ticket)?;
        let (name, _) =
            self.record_state(owner).tasks.iter().find(|(_, it)| it.ticket == ticket)?;
        Some((owner.clone(), name.clone()))
    }

    pub(super) fn record_task_result(&mut self, ticket: u64, result: Result<Value, String>) {
        let Some(key) = self.task_owners.remove(&ticket) else { return };
        let mut tasks =
            self.record_states.get_mut(&key).into_iter().flat_map(|it| it.tasks.values_mut());
        if let Some(task) = tasks.find(|task| task.ticket == ticket) {
            task.result = Some(result);
        }
        self.due_records.insert(key);
    }

    /// Returns the request demand that `child`'s parent tracks for the named replicas.
    pub(super) fn demand_tracker_mut(
        &mut self,
        child: &RecordKey,
        name: &Name,
    ) -> Option<&mut DemandTracker> {
        let state = self.record_states.get_mut(self.parents.get(child)?)?;
        Some(state.demands.entry(name.clone()).or_default())
    }

    /// Stores metrics reported by a child, for its parent's next reconciliation.
    pub(super) fn record_observation(
        &mut self,
        child: &RecordKey,
        time: Millis,
        values: BTreeMap<String, f64>,
    ) {
        let state = self.parents.get(child).and_then(|parent| self.record_states.get_mut(parent));
        let Some(ReconcileMemory { observations, .. }) = state else { return };
        while observations
            .pop_front_if(|oldest| time.since(oldest.time) > OBSERVATION_RETENTION_MS)
            .is_some()
        {}
        observations.push_back(Observation { time, child: child.id.clone(), values });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::Transaction;

    #[test]
    fn readers_no_longer_in_raft_are_pruned() {
        let [live_reader, evicted_reader] =
            ["staying", "gone"].map(|id| RecordKey::new("pipeline-run", id));
        let [shared_model, unshared_model] =
            ["shared:1", "own:1"].map(|id| RecordKey::new("model", id));
        let mut tracker = ReconcileTracker::default();
        let mut records = Records::default();
        let writes = vec![RecordWrite::Put { key: live_reader.clone(), json: b"{}".to_vec() }];
        records.apply(1, &Transaction { writes, ..Transaction::default() });
        tracker.wait_for_change(&live_reader, [shared_model.clone()].into(), None);
        tracker.wait_for_change(
            &evicted_reader,
            [shared_model.clone(), unshared_model].into(),
            None,
        );

        tracker.prune_readers(&records);
        assert_eq!(
            tracker.readers,
            BTreeMap::from([(shared_model, BTreeSet::from([live_reader]))])
        );
    }
}
