//! The roster: one record for each worker, so that a lost worker stays known, also if the leader was lost with it.
//!
//! A record is written when its worker attaches, is lost or leaves, never for a heartbeat. Decisions only
//! ask it whether more workers are expected.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::{KIND_WORKER, WorkerState, WorkerView};

use super::{WORKERS_MAX, WorkerRegistry};
use crate::decision::{Millis, Refusal};
use crate::draft::Draft;
use crate::records::Records;
use crate::transaction::{RecordKey, Transaction};

const KIND: &str = "roster";
/// How long a worker that is gone stays listed.
const KEPT_MS: u64 = 7 * 86_400_000;
/// Records that one transaction changes.
const CHANGES_MAX: usize = 100;

/// The records. Their states are `Attached`, `Lost` and `Left`.
pub(super) type Roster = BTreeMap<Name, WorkerView>;

/// A record that cannot be read is left out, and replaced when its worker attaches.
pub(super) fn read(records: &Records) -> Roster {
    let all = records.live(KIND, "");
    let all = all.filter_map(|(_, found)| serde_json::from_slice::<WorkerView>(&found.json).ok());
    all.map(|view| (view.name.clone(), view)).collect()
}

fn key(name: &Name) -> RecordKey {
    RecordKey::new(KIND, name.as_str())
}

/// Without what changes while a worker runs.
fn recorded(view: WorkerView, state: WorkerState, seen: Option<Millis>, why: &str) -> WorkerView {
    WorkerView {
        state,
        reason: why.to_owned(),
        last_seen_ms: seen.map(|seen| seen.0),
        attached: false,
        used: 0,
        lease_ms: 0,
        tasks: Vec::new(),
        ..view
    }
}

impl WorkerRegistry {
    /// Updates the roster, and returns the transaction that records the changes.
    pub(in crate::leader) fn update_roster(
        &mut self,
        leader_since: Millis,
        now: Millis,
    ) -> Option<Transaction> {
        let mut draft = Draft::default();
        for view in self.changes_of_roster(leader_since, now) {
            draft.put(key(&view.name), &view);
            self.roster.insert(view.name.clone(), view);
        }
        if !draft.has_writes() {
            for name in self.overdue_in_roster(now) {
                draft.delete(key(&name));
                self.roster.remove(&name);
            }
        }
        draft.finish().transaction
    }

    fn changes_of_roster(&self, leader_since: Millis, now: Millis) -> Vec<WorkerView> {
        let is_here = |view: &WorkerView| view.state == WorkerState::Attached;
        let mut changes = Vec::new();
        for (name, worker) in &self.workers {
            let entry = self.roster.get(name).filter(|it| is_here(it));
            let is_known =
                entry.is_some_and(|it| it.host == worker.host && it.slots == worker.slots);
            // The cluster may be stopped before the session has ended.
            let is_gone = worker.is_lost || worker.leave.is_end();
            let (state, why) = match is_gone {
                true if entry.is_none() => continue,
                true if worker.leave.is_announced() => (WorkerState::Left, worker.leave.cause()),
                true => (WorkerState::Lost, "it has stopped answering"),
                false if is_known => continue,
                false => (WorkerState::Attached, ""),
            };
            let seen = is_gone.then_some(worker.heard);
            changes.push(recorded(self.view_of(name, worker, 0, now), state, seen, why));
        }
        if self.is_past_grace(now) {
            let why = "it did not connect to a new leader, so it may have been lost earlier";
            let missing = self
                .roster
                .values()
                .filter(|it| is_here(it) && !self.workers.contains_key(&it.name));
            changes.extend(
                missing.map(|it| recorded(it.clone(), WorkerState::Lost, Some(leader_since), why)),
            );
        }
        changes.truncate(CHANGES_MAX);
        changes
    }

    /// Those that have been gone for too long, or are too many. Those that have left make room first.
    fn overdue_in_roster(&self, now: Millis) -> Vec<Name> {
        let is_old = |seen: u64| now.since(Millis(seen)) > KEPT_MS;
        let excess = self.roster.len().saturating_sub(WORKERS_MAX);
        let gone = self.roster.values().filter_map(|it| {
            let seen = it.last_seen_ms.filter(|seen| excess > 0 || is_old(*seen))?;
            Some((!is_old(seen), it.state == WorkerState::Lost, seen, &it.name))
        });
        let mut gone = Vec::from_iter(gone);
        gone.sort();
        let old = gone.iter().filter(|(is_recent, ..)| !is_recent).count();
        gone.into_iter().take(old.max(excess).min(CHANGES_MAX)).map(|it| it.3.clone()).collect()
    }

    /// Completes the views of the known workers with the absent workers of the roster.
    pub(in crate::leader) fn merge_with_roster(&self, views: Vec<WorkerView>) -> Vec<WorkerView> {
        let mut all = self.roster.clone();
        for view in all.values_mut().filter(|it| it.state == WorkerState::Attached) {
            view.state = WorkerState::Away;
        }
        for view in views {
            if let Some(worker) = self.workers.get(&view.name).filter(|it| !it.is_lost) {
                all.insert(
                    view.name.clone(),
                    WorkerView { last_seen_ms: Some(worker.heard.0), ..view },
                );
            }
        }
        all.into_values().collect()
    }

    /// Whether a worker of the former leader may still connect.
    pub(in crate::leader) fn awaits_workers(&self, now: Millis) -> bool {
        let is_awaited = |view: &WorkerView| {
            view.state == WorkerState::Attached && !self.workers.contains_key(&view.name)
        };
        !self.is_past_grace(now) && self.roster.values().any(is_awaited)
    }

    /// A user takes a worker that is gone off the roster.
    pub(in crate::leader) fn forget_worker(
        &mut self,
        draft: &mut Draft,
        name: &Name,
    ) -> Result<RecordKey, Refusal> {
        let is_here = self.workers.get(name).is_some_and(|it| !it.is_lost);
        if is_here {
            let text = format!("worker `{name}` is not lost and has not left: stop it first");
            return Err(Refusal::Conflict(text));
        }
        if self.roster.remove(name).is_none() {
            let text = format!("no worker `{name}`: `cluster workers --all` lists them");
            return Err(Refusal::NotFound(text));
        }
        draft.delete(key(name));
        draft.decided(format!("a user removes worker `{name}` from the list"));
        Ok(RecordKey::new(KIND_WORKER, name.as_str()))
    }
}
