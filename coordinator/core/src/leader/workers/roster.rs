//! Maintains the roster: one persisted record per worker, so that a lost worker stays listed even
//! if the leader was lost with it.
//!
//! A record is written when its worker attaches, is lost or leaves, never for a heartbeat. The
//! leader's decisions use the roster only to learn whether more workers are expected.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::{KIND_WORKER, WorkerState, WorkerView};

use super::{MAX_WORKERS, WorkerRegistry};
use crate::decision::{Millis, Rejection};
use crate::draft::DecisionBuilder;
use crate::records::Records;
use crate::transaction::{RecordKey, Transaction};

const KIND_ROSTER: &str = "roster";
/// How long a worker that is gone stays listed.
const ABSENT_RETENTION_MS: u64 = 7 * 86_400_000;
/// Limit on the roster records changed in one transaction.
const MAX_CHANGES_PER_TRANSACTION: usize = 100;

/// The roster records by worker name. Each is in state `Attached`, `Lost` or `Left`.
pub(super) type Roster = BTreeMap<Name, WorkerView>;

/// Reads the roster. An unreadable record is skipped, and replaced when its worker attaches.
pub(super) fn load_roster(records: &Records) -> Roster {
    let entries = records.list_live(KIND_ROSTER, "");
    let views =
        entries.filter_map(|(_, entry)| serde_json::from_slice::<WorkerView>(&entry.json).ok());
    views.map(|view| (view.name.clone(), view)).collect()
}

fn roster_key(name: &Name) -> RecordKey {
    RecordKey::new(KIND_ROSTER, name.as_str())
}

/// Builds a roster record from `view`, clearing the fields that change while a worker runs.
fn to_roster_entry(
    view: WorkerView,
    state: WorkerState,
    last_seen: Option<Millis>,
    reason: &str,
) -> WorkerView {
    WorkerView {
        state,
        reason: reason.to_owned(),
        last_seen_ms: last_seen.map(|last_seen| last_seen.0),
        is_connected: false,
        used_slots: 0,
        lease_ms: 0,
        tasks: Vec::new(),
        ..view
    }
}

impl WorkerRegistry {
    /// Updates the roster, and returns the transaction that records the changes.
    pub(in crate::leader) fn update_roster(
        &mut self,
        leadership_started_at: Millis,
        now: Millis,
    ) -> Option<Transaction> {
        let mut draft = DecisionBuilder::default();
        for view in self.roster_changes(leadership_started_at, now) {
            draft.put(roster_key(&view.name), &view);
            self.roster.insert(view.name.clone(), view);
        }

        if !draft.has_writes() {
            for name in self.entries_to_evict(now) {
                draft.delete(roster_key(&name));
                self.roster.remove(&name);
            }
        }

        draft.finish().transaction
    }

    fn roster_changes(&self, leadership_started_at: Millis, now: Millis) -> Vec<WorkerView> {
        let is_attached = |view: &WorkerView| view.state == WorkerState::Attached;
        let mut changes = Vec::new();
        for (name, worker) in &self.workers {
            let attached_entry = self.roster.get(name).filter(|it| is_attached(it));
            let is_unchanged =
                attached_entry.is_some_and(|it| it.host == worker.host && it.slots == worker.slots);

            // Record a shutdown at once, because the cluster may stop before the session closes.
            let is_gone = worker.is_lost || worker.leave_state.is_shutting_down();
            let (state, reason) = match is_gone {
                true if attached_entry.is_none() => continue,
                true if worker.leave_state.is_departure_announced() => {
                    (WorkerState::Left, worker.leave_state.cause())
                }
                true => (WorkerState::Lost, "it has stopped responding"),
                false if is_unchanged => continue,
                false => (WorkerState::Attached, ""),
            };
            let last_seen = is_gone.then_some(worker.last_heard_at);
            // The 0 is the number of used slots, which the roster does not store.
            changes.push(to_roster_entry(
                self.build_view(name, worker, 0, now),
                state,
                last_seen,
                reason,
            ));
        }

        if self.is_past_grace(now) {
            let reason = "it did not connect to a new leader, so it may have been lost earlier";
            let missing_workers = self
                .roster
                .values()
                .filter(|it| is_attached(it) && !self.workers.contains_key(&it.name));
            changes.extend(missing_workers.map(|it| {
                to_roster_entry(it.clone(), WorkerState::Lost, Some(leadership_started_at), reason)
            }));
        }

        changes.truncate(MAX_CHANGES_PER_TRANSACTION);
        changes
    }

    /// Returns the absent workers that have expired or exceed the roster's size limit. Workers that
    /// left are evicted before lost ones.
    fn entries_to_evict(&self, now: Millis) -> Vec<Name> {
        let is_expired = |last_seen: u64| now.since(Millis(last_seen)) > ABSENT_RETENTION_MS;
        let excess = self.roster.len().saturating_sub(MAX_WORKERS);
        let absent_workers = self.roster.values().filter_map(|view| {
            let last_seen =
                view.last_seen_ms.filter(|last_seen| excess > 0 || is_expired(*last_seen))?;
            // The tuple sorts in eviction order: expired first, then left before lost, then oldest
            // first.
            Some((!is_expired(last_seen), view.state == WorkerState::Lost, last_seen, &view.name))
        });
        let mut absent_workers = Vec::from_iter(absent_workers);
        absent_workers.sort();

        let expired_count = absent_workers.iter().filter(|(is_recent, ..)| !is_recent).count();
        let eviction_count = expired_count.max(excess).min(MAX_CHANGES_PER_TRANSACTION);
        absent_workers
            .into_iter()
            .take(eviction_count)
            .map(|(_, _, _, name)| name.clone())
            .collect()
    }

    /// Returns the live workers in `views`, plus the workers that appear only in the roster.
    pub(in crate::leader) fn merge_with_roster(&self, views: Vec<WorkerView>) -> Vec<WorkerView> {
        let mut merged_views = self.roster.clone();
        for view in merged_views.values_mut().filter(|it| it.state == WorkerState::Attached) {
            view.state = WorkerState::Away;
        }

        for view in views {
            if let Some(worker) = self.workers.get(&view.name).filter(|it| !it.is_lost) {
                merged_views.insert(
                    view.name.clone(),
                    WorkerView { last_seen_ms: Some(worker.last_heard_at.0), ..view },
                );
            }
        }
        merged_views.into_values().collect()
    }

    /// Returns whether a worker of the previous leader may still connect.
    pub(in crate::leader) fn awaits_workers(&self, now: Millis) -> bool {
        let is_awaited = |view: &WorkerView| {
            view.state == WorkerState::Attached && !self.workers.contains_key(&view.name)
        };
        !self.is_past_grace(now) && self.roster.values().any(is_awaited)
    }

    /// Notes that an autoscaler can add workers until `deadline`.
    pub(in crate::leader) fn expect_pool_until(&mut self, deadline: Millis) {
        self.pool_expected_until = self.pool_expected_until.max(deadline);
    }

    /// Returns whether other workers than the present ones may connect: those of an autoscaler's
    /// pool, those that are gone and may return, and those that this leader has not met yet.
    pub(in crate::leader) fn may_gain_workers(&self, now: Millis) -> bool {
        let may_return =
            |view: &WorkerView| self.workers.get(&view.name).is_none_or(|worker| worker.is_lost);
        now < self.pool_expected_until || self.roster.values().any(may_return)
    }

    /// Removes an absent worker from the roster, at a user's request.
    pub(in crate::leader) fn forget_worker(
        &mut self,
        draft: &mut DecisionBuilder,
        name: &Name,
    ) -> Result<RecordKey, Rejection> {
        let is_present = self.workers.get(name).is_some_and(|it| !it.is_lost);
        if is_present {
            let text = format!("worker `{name}` is not lost and has not left: stop it first");
            return Err(Rejection::Conflict(text));
        }

        if self.roster.remove(name).is_none() {
            let text = format!("no worker `{name}`: `cluster workers --all` lists them");
            return Err(Rejection::NotFound(text));
        }

        draft.delete(roster_key(name));
        draft.explain_decision(format!("a user removed worker `{name}` from the list"));
        Ok(RecordKey::new(KIND_WORKER, name.as_str()))
    }
}
