//! Decides which workload runs next and where. A gang (all tasks of a workload) is placed whole or
//! not at all.
//!
//! `queue.rs` orders the queue, and `cycle.rs` determines what each workload can do. While the head
//! of the queue waits for resources, the others get only what `backfill.rs` allows, so that small
//! workloads cannot starve a large one.
//!
//! A workload that would not fit even with only endpoints running gains nothing by blocking the
//! queue, so others may pass it.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::queue::WaitCause;
use api::records::{Placement, WaitReason};

use super::Leader;
use super::cycle::{SchedulingAction, SchedulingCycle};
use super::free_resources;
use super::index::Workload;
use super::preempt::PreemptionVictim;
use super::scheduler::{CycleOutcome, CycleScope};
use crate::decision::Millis;
use crate::draft::DecisionBuilder;

/// Number of queued workloads per project that are examined between two ticks.
const QUEUE_FRONT_LENGTH: usize = 16;
/// Recording a wait reason ends the pass over the queue, so each reason costs a full pass. Above
/// this many workloads, each tick therefore records only one reason beyond the front of the queue.
const WAIT_REASON_THROTTLE_THRESHOLD: usize = 1_024;

/// Returns whether the recorded reason would be misleading for a workload that is merely waiting
/// its turn.
fn is_wait_reason_stale(wait: &WaitReason) -> bool {
    wait.cause != WaitCause::Capacity
}

/// A scheduling decision about a queued workload.
enum ScheduleAction {
    /// Start with these placements. The set holds the digests of the workloads being overtaken.
    Start(Vec<Placement>, BTreeSet<u64>),
    Preempt(PreemptionVictim),
    /// Stop the workload, because it has reached its queue time limit. Holds the free slots per
    /// worker, and the reason if a quota or budget blocks the workload.
    GiveUp(BTreeMap<Name, u32>, Option<String>),
    Wait(WaitReason),
}

/// The result of one pass over the queue.
#[derive(Default)]
struct QueueScan {
    action: Option<(Workload, ScheduleAction)>,
    /// Workloads waiting for the tasks of their previous generation to exit.
    awaiting_cleanup: Vec<Name>,
    outcome: CycleOutcome,
}

impl Leader {
    /// Places the first queued workload that can run, preempts another workload for it, or records
    /// why it waits. Produces at most one transaction.
    ///
    /// Between ticks, only the front of the queue is examined, because the queue may hold thousands
    /// of workloads.
    pub(super) fn schedule(&mut self, draft: &mut DecisionBuilder) {
        let Some(scope) = self.scheduler.begin_cycle(&self.index) else { return };
        let now = self.now;
        let is_full_cycle = scope == CycleScope::WholeQueue;
        let has_queued = self.index.queued().next().is_some();

        if is_full_cycle || has_queued {
            let starting_ids =
                self.unstarted_placements().map(|(workload, _)| workload.id.clone()).collect();
            self.scheduler.set_starting_workloads(starting_ids);
        }
        if !has_queued {
            return;
        }

        let scan = self.scan_queue(
            draft,
            now,
            if is_full_cycle { usize::MAX } else { QUEUE_FRONT_LENGTH },
        );
        self.scheduler.finish_cycle(scope, scan.outcome);
        for id in &scan.awaiting_cleanup {
            if let Some(gang) = self.gangs.get_mut(id) {
                gang.awaiting_cleanup_since.get_or_insert(now);
            }
        }

        let Some((workload, action)) = scan.action else {
            self.scheduler.mark_settled();
            return;
        };
        if is_full_cycle && !self.is_throttled_wait_update(&action) {
            self.scheduler.continue_full_cycle();
        }

        match action {
            ScheduleAction::Start(mut gang, overtaken) => {
                self.assign_addresses(&workload, &mut gang);
                self.start_generation(draft, &workload, gang, overtaken);
            }
            ScheduleAction::Preempt(victim) => {
                self.scheduler.add_reservation(workload.id.clone());
                self.preempt(draft, victim);
            }
            ScheduleAction::GiveUp(free_slots, blocking_reason) => {
                self.stop_at_queue_limit(draft, &workload, &free_slots, blocking_reason)
            }
            ScheduleAction::Wait(wait) => {
                self.update_status(draft, &workload, |status| status.wait_for(wait))
            }
        }
    }

    fn is_throttled_wait_update(&self, action: &ScheduleAction) -> bool {
        matches!(action, ScheduleAction::Wait(_))
            && self.index.len() > WAIT_REASON_THROTTLE_THRESHOLD
    }

    /// Walks the queue until it finds an action to commit.
    fn scan_queue(
        &self,
        draft: &mut DecisionBuilder,
        now: Millis,
        max_per_project: usize,
    ) -> QueueScan {
        let usage = self.usage_for_queue();
        let mut cycle = SchedulingCycle::new(self, usage);
        let mut scan = QueueScan::default();
        let queue = self.ordered_queue(usage, &mut cycle.capacity, max_per_project, now);
        let mut reported_projects = BTreeSet::new();

        for entry in &queue {
            let workload = entry.workload;
            let mut lacks_resources = workload.gang().is_empty();
            let mut reason = None;
            // Thousands of workloads may be waiting behind others, so that reason is not stored in
            // their records. A quota or budget reason is stored for one workload per project.
            let action = if entry.is_blocked() {
                reason = (lacks_resources && reported_projects.insert(workload.project()))
                    .then(|| entry.blocking_reason(self));
                None
            } else {
                match cycle.next_action(entry, now) {
                    SchedulingAction::Start(gang, overtaken) => {
                        Some(ScheduleAction::Start(gang, overtaken))
                    }
                    SchedulingAction::Preempt(victim) => Some(ScheduleAction::Preempt(victim)),
                    SchedulingAction::Wait(wait_info) => {
                        scan.awaiting_cleanup
                            .extend(wait_info.has_leftover_tasks.then(|| workload.id.clone()));
                        lacks_resources = wait_info.cause != WaitCause::Soon;
                        draft.explain_wait(&workload.id, &wait_info.message);
                        reason =
                            wait_info.is_recorded.then_some((wait_info.cause, wait_info.message));
                        None
                    }
                    SchedulingAction::WaitBehindOthers => {
                        reason = (workload.status.wait.as_ref().is_some_and(is_wait_reason_stale))
                            .then(|| (WaitCause::Capacity, "waiting for its turn".into()));
                        None
                    }
                }
            };

            if action.is_none()
                && lacks_resources
                && self.scheduler.reservations().contains(&workload.id)
            {
                scan.outcome.lost_reservations.push(workload.id.clone());
            }

            let give_up = || {
                (lacks_resources && self.has_exceeded_queue_limit(workload, now)).then(|| {
                    let blocking_reason = entry.is_blocked().then(|| entry.blocking_reason(self).1);
                    ScheduleAction::GiveUp(
                        free_resources::task_capacity_by_worker(
                            &cycle.free_now,
                            workload.resource_request(),
                        ),
                        blocking_reason,
                    )
                })
            };
            let wait = reason.map(|(cause, reason)| WaitReason { cause, reason });
            let wait = wait
                .filter(|it| workload.status.wait.as_ref() != Some(it))
                .map(ScheduleAction::Wait);

            if let Some(action) = action.or_else(give_up).or(wait) {
                // Recording thousands of wait reasons must not delay a later workload that can
                // start.
                if self.is_throttled_wait_update(&action) {
                    scan.action.get_or_insert((workload.clone(), action));
                    continue;
                }
                scan.action = Some((workload.clone(), action));
                break;
            }
        }

        if self.scheduler.projects_with_limits().next().is_some() {
            let blocked_entries = queue.iter().filter(|entry| entry.is_blocked());
            let mut blocked_projects: BTreeSet<&str> =
                blocked_entries.map(|entry| entry.workload.project()).collect();
            for entry in queue.iter().filter(|entry| !entry.is_blocked()) {
                blocked_projects.remove(entry.workload.project());
            }
            scan.outcome.blocked_projects =
                blocked_projects.into_iter().map(str::to_owned).collect();
        }

        scan.outcome.queue_heads = cycle.heads.iter().map(|head| head.workload.clone()).collect();
        scan.outcome.pending_rank_releases = cycle.ranks_to_release;
        scan
    }
}
