//! Updates workloads when a worker attaches, leaves, is lost or finishes a health check.
//!
//! The registry (`workers.rs`) updates the worker itself. This file applies the consequences to
//! each workload's gang (its set of tasks) in the current generation (incarnation of the gang).

use std::collections::BTreeSet;

use api::ids::{Name, Rank, TaskId};
use api::protocol::session::{CoordinatorMessage, ExitCause, LeaveScope, WorkerHello};

use super::Leader;
use super::gang::FailureReport;
use super::workers::{HealthNotice, LostTasks, TaskState};
use crate::decision::{Effect, Millis, SessionId};
use crate::draft::DecisionBuilder;
use crate::records::Records;
use crate::text::format_count;
use crate::transaction::Transaction;

impl Leader {
    pub(super) fn handle_worker_hello(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        session: SessionId,
        hello: WorkerHello,
    ) {
        let now = self.now;
        if let Err(reason) = self.admit_worker(now, &hello) {
            draft.explain_inaction(format!("refused worker `{}`: {reason}", hello.name));
            return draft.push_effect(Effect::CloseSession { session, reason });
        }

        let name = hello.name.clone();
        let slots = hello.slots as usize;
        let attach_outcome = self.workers.attach(draft, records, session, hello, now);

        // Start orders that were lost with the session are resent.
        for task in attach_outcome.lost_starts {
            if let Some(rank) = self.rank_of(&name, &task)
                && let Some(gang) = self.gangs.get_mut(&task.workload)
            {
                gang.lost_starts.insert(rank);
            }
        }
        self.handle_lost_tasks(draft, &name, attach_outcome.lost_tasks);

        let node = self.leadership.node();
        let heartbeat = self.options.heartbeat;
        draft.send(session, CoordinatorMessage::Welcome { node, heartbeat });
        let summary = format!(
            "{}, {}",
            format_count(slots, "slot"),
            format_count(attach_outcome.task_count, "task")
        );
        draft.explain_inaction(format!("worker `{name}` attached: {summary}"));

        for reported_task in attach_outcome.reported_tasks {
            let Some(workload) = self.index.get(&reported_task.task.workload) else { continue };
            let Some(placement) = workload.placement_of(&name, &reported_task.task) else {
                continue;
            };
            let Some(gang) = self.gangs.get_mut(&workload.id) else { continue };

            // A rank presumed lost with its worker is alive, and continues from its in-memory
            // state.
            gang.mark_reconnected(placement.rank);
            let Some(task) = self.workers.task(workload, placement) else { continue };
            if reported_task.awaits_regroup
                && !task.is_paused
                && task.generation == workload.generation()
            {
                // The rank is waiting to regroup after a failure that it reported to a previous
                // leader. Substitute a generic report.
                let report = FailureReport {
                    message: "it waits for the next generation".into(),
                    retryable: true,
                    is_alive: true,
                    is_inferred: true,
                    ..FailureReport::default()
                };
                gang.record_failure(placement.rank, &name, report, now);
            }
        }
        self.workers.resend_drain_request(draft, &name, now);
    }

    /// Checks that a worker may attach, and returns the reason if it may not.
    fn admit_worker(&self, now: Millis, hello: &WorkerHello) -> Result<(), String> {
        let actual = &hello.cluster_id;
        let expected = &self.options.cluster_id;
        if actual != expected {
            return Err(format!(
                "it belongs to cluster `{actual}`, expected `{expected}`: check cluster.id in its \
                 cluster.toml"
            ));
        }

        self.check_isolation(hello)?;
        self.workers.check_admission(hello, now)
    }

    /// Handles a worker's notice that it is leaving. From now on, no exit of its ranks counts as a
    /// failure. With `LeaveScope::Cordon`, the worker only stops getting new tasks, and its ranks
    /// keep running.
    pub(super) fn handle_worker_leaving(
        &mut self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        scope: LeaveScope,
        cause: &str,
    ) {
        let Some(departure) = self.workers.mark_leaving(draft, worker, scope, cause) else {
            return;
        };
        if scope == LeaveScope::Cordon {
            return;
        }

        for workload in self.index.active() {
            let Some(gang) = self.gangs.get_mut(&workload.id) else { continue };
            for placement in workload.gang().iter().filter(|placement| placement.worker == *worker)
            {
                if gang.mark_leaving(placement.rank, worker) {
                    let text = format!("asked to stop because `{worker}` {departure}");
                    draft.publish_note(&workload.id, gang.generation, Some(placement.rank), text);
                }
            }
        }
    }

    /// Extends leases and other deadlines after this leader's process was paused and could not read
    /// messages. The number of consecutive extensions is limited.
    pub(super) fn compensate_for_pause(&mut self, pause_ms: u64) {
        self.workers.extend_deadlines(pause_ms, self.now);
        self.gangs.extend_deadlines(pause_ms, self.now);
        self.leadership.discount_pause(pause_ms, self.now);
    }

    /// Marks workers whose lease has expired as lost.
    pub(super) fn expire_leases(&mut self, draft: &mut DecisionBuilder) {
        self.workers.prune(self.now);

        for name in self.workers.expired_workers(self.now) {
            let Some(lost_tasks) = self.workers.mark_lost(draft, &name, self.now) else { continue };
            let reason = format!("lost worker `{name}`: {}", lost_tasks.reason);
            self.handle_lost_tasks(draft, &name, lost_tasks);
            draft.explain_inaction(reason);
        }
    }

    /// Treats the tasks that were removed from a worker's list as lost.
    fn handle_lost_tasks(
        &mut self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        lost_tasks: LostTasks,
    ) {
        for (task, state) in lost_tasks.tasks {
            let cause = ExitCause::WorkerLost { reason: lost_tasks.reason.clone() };
            self.handle_task_exit(draft, worker, &task, Some(state), cause);
        }
    }

    /// Handles a task's exit, and records it in the gang if the task belongs to the current
    /// generation. `state` is the entry that was just removed from the worker's task list.
    pub(super) fn handle_task_exit(
        &mut self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        task: &TaskId,
        state: Option<TaskState>,
        cause: ExitCause,
    ) {
        if state.as_ref().is_some_and(|state| !state.kill_sent && !state.stop_sent) {
            self.workers.record_unexpected_exit(worker, &task.workload, &cause, self.now);
        }
        self.handle_spare_exit(draft, task, &cause);

        if let Some(rank) = self.rank_of(worker, task)
            && let Some(gang) = self.gangs.get_mut(&task.workload)
        {
            // A hardware error is a loss, however the process then exited.
            let hardware_error = state.as_ref().and_then(|state| state.hardware_error.as_ref());
            let cause = match hardware_error {
                Some(error) => ExitCause::WorkerLost { reason: format!("hardware error: {error}") },
                None => cause,
            };

            gang.record_exit(rank, worker, cause, self.now);
            for rank_exit in gang.outcomes.iter_mut().filter(|rank_exit| rank_exit.rank == rank) {
                rank_exit.held_state |= state.as_ref().is_some_and(|state| state.holds_state);
                rank_exit.is_hardware_error |= hardware_error.is_some();
            }
        }
    }

    /// Returns the task's rank in the current generation of a live workload.
    pub(super) fn rank_of(&self, worker: &Name, task: &TaskId) -> Option<Rank> {
        let workload = self.index.get(&task.workload)?;
        workload.placement_of(worker, task).map(|placement| placement.rank)
    }

    /// Kills tasks that are unknown, belong to an older generation, or belong to a workload that
    /// has finished or is between generations. Each order is sent once per session.
    ///
    /// If `scope` is given, only those workloads and the ones just written are considered.
    pub(super) fn kill_unneeded_tasks(
        &mut self,
        draft: &mut DecisionBuilder,
        scope: Option<&BTreeSet<Name>>,
    ) {
        self.workers.kill_tasks(draft, |worker, task| {
            let is_in_scope = scope.is_none_or(|scope| {
                scope.contains(&task.workload) || self.work_queue.was_just_written(&task.workload)
            });
            if !is_in_scope {
                return None;
            }

            let gang = self.gangs.get(&task.workload);
            let reason = match self.index.get(&task.workload) {
                Some(workload) => {
                    let placement = workload.placement_of(worker, task);
                    let is_needed = workload.phase().is_active()
                        && gang.is_none_or(|gang| !gang.must_be_killed)
                        && (placement.is_some() || gang.is_some_and(|gang| gang.has_spare(task)));
                    // A task can still be alive although an exit was recorded for it, if it hung.
                    // Kill it, because the job continues without it and needs its slot.
                    match placement.and_then(|placement| gang?.exit_cause(placement.rank)) {
                        Some(cause) => cause.to_string(),
                        None if is_needed => return None,
                        None if placement.is_some() || workload.generation() == task.generation => {
                            workload.status.reason.clone()
                        }
                        None => format!("superseded by {}", workload.generation()),
                    }
                }
                None => format!("`{}` has ended", task.workload),
            };
            Some(reason)
        });
    }

    /// Starts the health checks that are due, and abandons those that have timed out.
    pub(super) fn check_hosts(&mut self, draft: &mut DecisionBuilder) {
        self.workers.expire_cordons(self.now);

        for name in self.workers.unhealthy_workers() {
            if let Some(notice) = self.workers.advance_check(draft, &name, self.now) {
                self.notify_jobs(draft, &notice);
            }
        }
    }

    /// Handles the result of a health check. Returns true if it may unblock workloads.
    pub(super) fn handle_health_check_result(
        &mut self,
        draft: &mut DecisionBuilder,
        name: &Name,
        request_id: u64,
        failed_checks: &[String],
    ) -> bool {
        if !self.workers.awaits_check(name, request_id) {
            draft.explain_inaction(format!("ignored a stale host check for `{name}`"));
            return false;
        }

        if let Some(notice) = self.workers.finish_check(draft, name, failed_checks, self.now) {
            self.notify_jobs(draft, &notice);
        }
        true
    }

    /// Notifies the clients that follow the jobs affected by a health check. The message enters
    /// each job's history with the next change to its record.
    fn notify_jobs(&mut self, draft: &mut DecisionBuilder, notice: &HealthNotice) {
        for job in &notice.jobs {
            let Some(workload) = self.index.get(job) else { continue };
            draft.publish_note(job, workload.generation(), None, &notice.text);
            self.gangs.defer_history_entry(workload, &notice.text, self.now);
        }
    }

    /// Updates the roster, which is the persisted list of workers. The caller commits the
    /// transaction.
    pub fn update_roster(&mut self, now: Millis) -> Option<Transaction> {
        if !self.options.should_reconcile {
            return None;
        }
        self.workers.update_roster(self.leadership.started_at(), now)
    }
}
