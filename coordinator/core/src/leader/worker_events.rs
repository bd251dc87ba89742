//! What it means for workloads when a worker attaches, leaves, is lost or is checked.
//!
//! The registry (`workers.rs`) updates the worker. This file passes the consequences on to the gangs.

use std::collections::BTreeSet;

use api::ids::{Name, Rank, TaskId};
use api::protocol::session::{CoordinatorMessage, ExitCause, LeaveScope, WorkerHello};

use super::Leader;
use super::gang::FailureReport;
use super::workers::{HealthNotice, LostTasks, Task};
use crate::decision::{Effect, Millis, SessionId};
use crate::draft::Draft;
use crate::records::Records;
use crate::text::count;
use crate::transaction::Transaction;

impl Leader {
    pub(super) fn hello(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        session: SessionId,
        hello: WorkerHello,
    ) {
        let now = self.now;
        if let Err(reason) = self.admit(now, &hello) {
            draft.because(format!("refused worker `{}`: {reason}", hello.name));
            return draft.effect(Effect::CloseSession { session, reason });
        }

        let name = hello.name.clone();
        let slots = hello.slots as usize;
        let attachment = self.workers.attach(draft, records, session, hello, now);

        // An order to start that was lost with the session is simply sent again.
        for task in attachment.lost_starts {
            if let Some(rank) = self.rank_of(&name, &task)
                && let Some(gang) = self.gangs.get_mut(&task.workload)
            {
                gang.lost_starts.insert(rank);
            }
        }
        self.lost(draft, &name, attachment.lost_tasks);

        let node = self.leadership.node();
        let heartbeat = self.options.heartbeat;
        draft.send(session, CoordinatorMessage::Welcome { node, heartbeat });
        let tail = format!("{}, {}", count(slots, "slot"), count(attachment.task_count, "task"));
        draft.because(format!("worker `{name}` attached: {tail}"));

        for view in attachment.reported_tasks {
            let Some(workload) = self.index.get(&view.task.workload) else { continue };
            let Some(place) = workload.place_of(&name, &view.task) else { continue };
            let Some(gang) = self.gangs.get_mut(&workload.id) else { continue };
            // A rank that was lost with its worker lives, and goes on from what it holds.
            gang.is_back(place.rank);
            let Some(task) = self.workers.task(workload, place) else { continue };
            if view.waits && !task.is_paused && task.generation == workload.generation() {
                // It reported why to a leader that is gone.
                let report = FailureReport {
                    message: "it waits for the next generation".into(),
                    retryable: true,
                    is_alive: true,
                    is_inferred: true,
                    ..FailureReport::default()
                };
                gang.failed(place.rank, &name, report, now);
            }
        }
        self.workers.repeat_asked(draft, &name, now);
    }

    /// Why a worker may not attach.
    fn admit(&self, now: Millis, hello: &WorkerHello) -> Result<(), String> {
        let (found, expected) = (&hello.cluster_id, &self.options.cluster_id);
        if found != expected {
            return Err(format!(
                "it belongs to cluster `{found}`, expected `{expected}`: check cluster.id in its \
                 cluster.toml"
            ));
        }
        self.check_isolation(hello)?;
        self.workers.check_admission(hello, now)
    }

    /// A worker says that it is leaving: however its ranks end from here on, it is not a failure. Ranks of a
    /// worker that is only avoided go on.
    pub(super) fn leaving(
        &mut self,
        draft: &mut Draft,
        worker: &Name,
        scope: LeaveScope,
        cause: &str,
    ) {
        let Some(leaves) = self.workers.mark_leaving(draft, worker, scope, cause) else { return };
        if scope == LeaveScope::Avoided {
            return;
        }
        for workload in self.index.active() {
            let Some(gang) = self.gangs.get_mut(&workload.id) else { continue };
            for place in workload.gang().iter().filter(|place| place.worker == *worker) {
                if gang.mark_leaving(place.rank, worker) {
                    let text = format!("asked to stop because `{worker}` {leaves}");
                    draft.note(&workload.id, gang.generation, Some(place.rank), text);
                }
            }
        }
    }

    /// This leader was paused for a while, so that messages were not read: the time does not count against
    /// leases and other waits. After many pauses in a row it counts after all.
    pub(super) fn was_away(&mut self, milliseconds: u64) {
        self.workers.extend_deadlines(milliseconds, self.now);
        self.gangs.extend_deadlines(milliseconds, self.now);
        self.leadership.discount_pause(milliseconds, self.now);
    }

    /// Loses workers whose lease has run out.
    pub(super) fn expire(&mut self, draft: &mut Draft) {
        self.workers.prune(self.now);

        for name in self.workers.expired_workers(self.now) {
            let Some(lost_tasks) = self.workers.mark_lost(draft, &name, self.now) else { continue };
            let reason = format!("lost worker `{name}`: {}", lost_tasks.reason);
            self.lost(draft, &name, lost_tasks);
            draft.because(reason);
        }
    }

    /// Tasks that were taken off a worker's list are lost.
    fn lost(&mut self, draft: &mut Draft, worker: &Name, lost_tasks: LostTasks) {
        for (task, state) in lost_tasks.tasks {
            let cause = ExitCause::WorkerLost { reason: lost_tasks.reason.clone() };
            self.ended(draft, worker, &task, Some(state), cause);
        }
    }

    /// A task has ended. If it is one of a current gang, that gang's ends have it from now on. `state`: what
    /// was known of it, which is no longer on the worker's list.
    pub(super) fn ended(
        &mut self,
        draft: &mut Draft,
        worker: &Name,
        task: &TaskId,
        state: Option<Task>,
        cause: ExitCause,
    ) {
        if state.as_ref().is_some_and(|state| !state.kill_sent && !state.stop_sent) {
            self.workers.rank_died(worker, &task.workload, &cause, self.now);
        }
        self.spare_ended(draft, task, &cause);
        if let Some(rank) = self.rank_of(worker, task)
            && let Some(gang) = self.gangs.get_mut(&task.workload)
        {
            gang.exited(rank, worker, cause, self.now);
            for end in gang.ends.iter_mut().filter(|end| end.rank == rank) {
                end.held_state |= state.as_ref().is_some_and(|state| state.holds_state);
            }
        }
    }

    /// The rank of a task of this worker in the current generation of a live workload.
    pub(super) fn rank_of(&self, worker: &Name, task: &TaskId) -> Option<Rank> {
        let workload = self.index.get(&task.workload)?;
        workload.place_of(worker, task).map(|place| place.rank)
    }

    /// Kills every task that is not needed: of an older generation, of a workload that has ended or is
    /// between two generations, or unknown. The order is sent once per session. `only`: these workloads and
    /// those that were just written.
    pub(super) fn kill_unneeded(&mut self, draft: &mut Draft, only: Option<&BTreeSet<Name>>) {
        self.workers.kill_tasks(draft, |name, task| {
            let is_concerned = only.is_none_or(|only| {
                only.contains(&task.workload) || self.work_queue.was_just_written(&task.workload)
            });
            if !is_concerned {
                return None;
            }

            let gang = self.gangs.get(&task.workload);
            let reason = match self.index.get(&task.workload) {
                Some(workload) => {
                    let place = workload.place_of(name, task);
                    let is_needed = workload.phase().is_active()
                        && gang.is_none_or(|gang| !gang.must_be_killed)
                        && (place.is_some() || gang.is_some_and(|gang| gang.has_spare(task)));
                    // One that hangs counts as ended: the job goes on without it, and its slot is
                    // needed.
                    match place.and_then(|place| gang?.exit_of(place.rank)) {
                        Some(cause) => cause.to_string(),
                        None if is_needed => return None,
                        None if place.is_some() || workload.generation() == task.generation => {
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

    /// Begins the checks that are due, and gives up those that take too long.
    pub(super) fn check_hosts(&mut self, draft: &mut Draft) {
        self.workers.expire_cordons(self.now);

        for name in self.workers.unfit_workers() {
            if let Some(notice) = self.workers.advance_check(draft, &name, self.now) {
                self.tell_jobs(draft, &notice);
            }
        }
    }

    /// The result of a check. True when that may let workloads go on.
    pub(super) fn checked(
        &mut self,
        draft: &mut Draft,
        name: &Name,
        request: u64,
        failed: &[String],
    ) -> bool {
        if !self.workers.awaits_check(name, request) {
            draft.because(format!("ignored an old check of the host of `{name}`"));
            return false;
        }

        if let Some(notice) = self.workers.finish_check(draft, name, failed, self.now) {
            self.tell_jobs(draft, &notice);
        }
        true
    }

    /// Tells the followers of the jobs that a check concerns. The jobs' history gets the text with the next change
    /// of their record.
    fn tell_jobs(&mut self, draft: &mut Draft, notice: &HealthNotice) {
        for job in &notice.jobs {
            let Some(workload) = self.index.get(job) else { continue };
            draft.note(job, workload.generation(), None, &notice.text);
            self.gangs.defer_moment(workload, &notice.text, self.now);
        }
    }

    /// Brings the roster up to date. The caller commits the transaction.
    pub fn call_roll(&mut self, now: Millis) -> Option<Transaction> {
        if !self.options.reconciles {
            return None;
        }
        self.workers.update_roster(self.leadership.since(), now)
    }
}
