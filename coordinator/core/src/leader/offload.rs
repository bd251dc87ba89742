//! Offloads the coordinator's heavy background tasks to workers, and limits their attempts.
//!
//! Invariant: the attempt count is committed before an attempt starts, so a task that crashes the
//! leader is not retried forever.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Leader;
use crate::decision::{
    BackgroundTask, Effect, EligibleWorkers, SessionId, TaskAttempt, TaskPlacement,
};
use crate::draft::DecisionBuilder;
use crate::records::Records;
use crate::transaction::RecordKey;

/// The record kind that stores [`TaskAttempts`]. Hidden from users.
const KIND_TASK_ATTEMPTS: &str = "task-attempts";
/// A task fails after this many interrupted attempts.
const MAX_ATTEMPTS: u32 = 5;
/// Up to this many leader changes do not count as attempts of a task that runs on a worker. Such a
/// task is unlikely to have crashed the leader.
const MAX_EXEMPT_ELECTIONS: u32 = 50;

/// How many times a heavy task has been started. `kind` and `id` identify the record that owns it.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct TaskAttempts {
    kind: String,
    id: String,
    task: String,
    count: u32,
    /// Attempts interrupted by a leader change, which are not included in `count`.
    #[serde(default)]
    elections: u32,
    /// Whether the latest attempt ran on a worker.
    #[serde(default)]
    on_worker: bool,
}

fn attempts_key(owner: &RecordKey) -> RecordKey {
    RecordKey::new(KIND_TASK_ATTEMPTS, owner.to_string())
}

/// The heavy tasks that have been started.
#[derive(Debug, Default)]
pub(super) struct OffloadedTasks {
    /// Attempt counts, by owning record.
    attempts: BTreeMap<RecordKey, TaskAttempts>,
    /// The session of the worker running each task, by owning record.
    sessions: BTreeMap<RecordKey, SessionId>,
}

impl OffloadedTasks {
    pub(super) fn new(records: &Records) -> Self {
        let entries = records.list_live(KIND_TASK_ATTEMPTS, "");
        let parsed_attempts =
            entries.filter_map(|(_, it)| serde_json::from_slice::<TaskAttempts>(&it.json).ok());
        let attempts = parsed_attempts.map(|it| (RecordKey::new(&it.kind, &it.id), it)).collect();
        Self { attempts, ..Self::default() }
    }

    pub(super) fn owners(&self) -> impl Iterator<Item = RecordKey> {
        self.attempts.keys().cloned()
    }

    /// Deletes the attempt count of a task that its owner no longer needs.
    pub(super) fn retain_desired(
        &mut self,
        draft: &mut DecisionBuilder,
        owner: &RecordKey,
        desired_tasks: &[BackgroundTask],
    ) {
        let is_unwanted = |it: &TaskAttempts| desired_tasks.iter().all(|task| task.name != it.task);
        if self.attempts.get(owner).is_some_and(is_unwanted) {
            self.attempts.remove(owner);
            self.sessions.remove(owner);
            draft.delete(attempts_key(owner));
        }
    }
}

impl Leader {
    /// Places the next attempt of a heavy task, or fails the task.
    pub(super) fn offload_task(
        &mut self,
        draft: &mut DecisionBuilder,
        ticket: u64,
        eligible_workers: &EligibleWorkers,
        attempt: &TaskAttempt,
    ) {
        let Some((owner, task)) = self.reconcile_tracker.find_task(ticket) else { return };
        self.reconcile_tracker.offloads.sessions.remove(&owner);

        let previous = self.reconcile_tracker.offloads.attempts.get(&owner);
        let (previous_count, elections) = previous.map_or((0, 0), |it| (it.count, it.elections));
        // `First` means the first under this leader, so a recorded attempt was interrupted by a
        // leader change.
        let is_exempt = *attempt == TaskAttempt::First
            && previous.is_some_and(|it| it.on_worker && it.elections < MAX_EXEMPT_ELECTIONS);
        let count = previous_count + u32::from(*attempt != TaskAttempt::AfterError && !is_exempt);
        if count > MAX_ATTEMPTS {
            let last_cause = match attempt {
                TaskAttempt::AfterLoss(reason) => reason,
                _ => "the leader changed",
            };
            let total_attempts = previous_count + elections;
            let reason = format!(
                "gave up after {total_attempts} interrupted attempts; the last time, {last_cause}"
            );
            self.reconcile_tracker.record_task_result(ticket, Err(reason));
            return draft.push_effect(Effect::CancelTask { ticket });
        }

        let placement = self.choose_offload_placement(eligible_workers);
        let offloads = &mut self.reconcile_tracker.offloads;
        if let TaskPlacement::Worker(session, _) = &placement {
            offloads.sessions.insert(owner.clone(), *session);
        }

        let RecordKey { kind, id } = owner.clone();
        let elections = elections + u32::from(is_exempt);
        let on_worker = matches!(placement, TaskPlacement::Worker(..));
        let attempts = TaskAttempts { kind, id, task, count, elections, on_worker };
        if placement != TaskPlacement::Later && offloads.attempts.get(&owner) != Some(&attempts) {
            draft.put(attempts_key(&owner), &attempts);
            offloads.attempts.insert(owner, attempts);
        }

        draft.push_effect(Effect::PlaceTask { ticket, placement });
    }

    /// Picks the worker with the fewest heavy tasks, breaking ties by most memory. Slots are
    /// ignored. Falls back to the coordinator.
    fn choose_offload_placement(&self, eligible: &EligibleWorkers) -> TaskPlacement {
        let candidates =
            self.workers.values().filter(|it| it.supports_offloading && it.accepts_tasks());
        let candidates = candidates.filter(|worker| self.project_restriction(worker).is_none());
        let candidates = candidates.filter(|worker| match eligible {
            EligibleWorkers::All => true,
            EligibleWorkers::OnHost(host) => worker.host == *host,
            EligibleWorkers::None => false,
        });

        let busy_sessions = self.reconcile_tracker.offloads.sessions.values();
        let best_worker = candidates.min_by_key(|worker| {
            let task_count =
                busy_sessions.clone().filter(|it| Some(**it) == worker.session).count();
            (task_count, Reverse(worker.resources.memory))
        });

        // Workers need a moment to find a new leader.
        let is_awaiting_workers = self.workers.is_empty()
            && self.now.since(self.leadership.started_at()) < self.options.lease_ms;
        match best_worker.and_then(|worker| Some((worker.session?, worker.host.clone()))) {
            Some((session, host)) => TaskPlacement::Worker(session, host),
            None if is_awaiting_workers => TaskPlacement::Later,
            None => TaskPlacement::Coordinator,
        }
    }
}
