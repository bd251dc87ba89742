//! The life of a training job's gang: which ranks ended, what that means for the others, and how the job
//! ends.
//!
//! [`Leader::advance_job`] follows the order of events: a rank dies, the first failure is found, and the next
//! generation continues with what the surviving ranks hold (`regroup.rs`), or a new gang starts from the last
//! checkpoint. The same holds for a command while its processes are ranks (`program.rs`).

use api::ids::{Name, Rank, Secret};
use api::job::JobSpec;
use api::protocol::session::{ExitCause, StopCause, TrainAssignment};
use api::records::{Failure, JobStatus, Phase, Placement, SetupAttempts};
use api::spec::limit::Limit;
use api::units::Span;

use super::Leader;
use super::engine::leave_gang;
use super::gang::{Gang, Verdict, Why};
use super::index::{Job, Workload};
use super::presence::{Presence, SAVING, ended_unseen};
use crate::decision::{Effect, Millis};
use crate::draft::Draft;
use crate::records::Records;
use crate::text::count;

/// How long the search for unrecorded checkpoints may take before the job continues without it.
const ADOPT_WAIT_MS: u64 = 10_000;
/// How long ranks may take to end after the model is recorded. They hold nothing that is still needed.
const FINISH_WAIT_MS: u64 = 60_000;
/// Why ranks form a new group after a change of leader.
pub(super) const LEADER_CHANGED: &str =
    "another coordinator took over before the ranks had connected";

impl Leader {
    /// Moves a job whose ranks start or run one step further.
    pub(super) fn advance_job(&mut self, draft: &mut Draft, records: &Records, job: Job<'_>) {
        let Some(presence) = self.locate_ranks(job) else { return };
        if job.has_finished() {
            return self.advance_finish(draft, job, &presence);
        }
        if self.follow_exit(draft, job, &presence) || self.recover(draft, records, job, &presence) {
            return;
        }
        let is_starting = job.phase() == Phase::Starting;
        if is_starting && job.status.stop_asked {
            // Ranks that hold nothing are not needed to save what the others hold.
            let holders = self.members(job, None).holders;
            let why = Why::Broken("the ranks connect to save a checkpoint".into());
            let is_mixed = (1..job.gang().len()).contains(&holders);
            if is_mixed && self.regroup_job(draft, job, why) {
                return;
            }
        }
        if self.is_inherited(job) {
            return self.take_over(draft, job, &presence);
        }
        if presence.is_empty() {
            return self.end_without_model(draft, job);
        }
        if is_starting && job.status.preempted.is_some() && !self.holds_state(job) {
            return self.requeue_job(draft, job);
        }
        if !is_starting {
            self.watch_gang(draft, job, &presence);
        } else if !self.watch_start(draft, job, &presence) {
            self.advance_start(draft, job, &presence);
        }
    }

    /// Whether an earlier leader was starting the gang. This one does not know its secret, and cannot
    /// distinguish a rank that never started from one that has ended.
    fn is_inherited(&self, job: Job<'_>) -> bool {
        let gang = self.gangs.get(&job.id);
        job.phase() == Phase::Starting && gang.is_some_and(|gang| !gang.is_mine())
    }

    /// Where the ranks are. Notes the ends of those that are lost.
    fn locate_ranks(&mut self, job: Job<'_>) -> Option<Presence> {
        let now = self.now;
        let mut presence = self.presence(&job, now);
        let slowest = self.slowest(&job, &presence).filter(|_| job.phase() == Phase::Starting);
        let is_inherited = self.is_inherited(job);
        let gang = self.gangs.get_mut(&job.id)?;
        if job.has_finished() {
            presence.note_ends(gang, &ExitCause::Completed, now);
            return Some(presence);
        }
        if !is_inherited {
            presence.note_ends(gang, &ended_unseen(), now);
        }
        // Only the user knows how long a program may take to start.
        let more = if job.is_program() { job.recovery().hang_min.as_millis() } else { 0 };
        if let Some(place) = slowest.filter(|_| !job.is_program() || more > 0) {
            gang.give_up_if_overdue(&place, now, more);
        }
        // If a worker has no session and the other ranks have lost its ranks, too, then it is not only out of
        // the leader's reach: the end of its lease is not waited for.
        let is_cut = |name: &&Name| self.workers.get(name).is_some_and(|w| w.session.is_none());
        let blamed = match job.is_program() && gang.has_waiting() {
            // PyTorch does not say which peer it has lost.
            true => job.gang().iter().map(|place| place.rank).collect(),
            false => gang.all_blamed(),
        };
        for blamed in blamed {
            let place = job.gang().iter().find(|place| place.rank == blamed);
            let Some(worker) = place.map(|place| &place.worker).filter(is_cut) else { continue };
            for place in job.gang().iter().filter(|place| place.worker == *worker) {
                let reason = "neither the coordinator nor the other ranks can reach it".to_owned();
                gang.exited(place.rank, worker, ExitCause::WorkerLost { reason }, now);
            }
        }
        Some(presence)
    }

    /// Deals with failures and with workers that leave: ranks that hold the job's state continue from it, else
    /// the job continues from its last checkpoint, or ends. False when the gang can go on as it is for now.
    fn recover(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        job: Job<'_>,
        presence: &Presence,
    ) -> bool {
        let Some(gang) = self.gangs.get(&job.id) else { return true };
        let (is_broken, was_stopped) = (gang.is_broken(), gang.stopped.is_some());
        let verdict = match gang.damage().filter(|_| job.is_program()) {
            Some(failure) => Verdict::Cause(failure),
            None => gang.verdict(&presence.present, self.now, self.options.lease_ms),
        };
        match verdict {
            Verdict::Await(text) => draft.waits(&job.id, &text),
            Verdict::Cause(failure) => {
                if let Some(failure) = self.go_back(draft, records, &job, failure) {
                    self.fail_job(draft, job, failure);
                }
            }
            Verdict::AllWait => {
                if !self.regroup_job(draft, job, Why::Broken(LEADER_CHANGED.into())) {
                    self.requeue_job(draft, job);
                }
            }
            // A worker leaves. That is not a failure. A gang that starts without a state has nothing to save,
            // so its ranks are not waited for.
            Verdict::Fine => {
                let leaving = gang.leaving_worker().cloned();
                let is_starting = job.phase() == Phase::Starting;
                if !is_broken && (!is_starting || leaving.is_none()) {
                    return false;
                }
                let why = leaving.map(|worker| self.workers.how_it_leaves(&worker));
                let why = why.or_else(|| job.status.preempted.clone()).unwrap_or_default();
                if !was_stopped && self.regroup_job(draft, job, Why::Broken(why)) {
                    return true;
                }
                // Only ranks on workers that leave hold the state: they run first, then they save it.
                if !is_broken && !was_stopped && self.holds_state(job) {
                    return false;
                }
                self.requeue_job(draft, job);
            }
        }
        true
    }

    /// Watches a running gang: whether it makes progress, has the right size, and which ranks have completed.
    fn watch_gang(&mut self, draft: &mut Draft, job: Job<'_>, presence: &Presence) {
        let is_whole = presence.present.len() == job.gang().len();
        // A rank can hang after the others have finished.
        let is_watched = presence.present.len() + job.status.completed.len() == job.gang().len();
        if is_watched && self.watch_pace(draft, job) || is_whole && self.reshape_job(draft, job) {
            return;
        }
        if !self.show_wait(draft, job) && !self.write_ledger(draft, &job) {
            self.record_completed(draft, &job);
        }
    }

    /// The former gang is gone: asks the store for its checkpoints that are not recorded.
    pub(super) fn adopt(&mut self, draft: &mut Draft, job: &Workload) {
        let now = self.now;
        let (name, generation) = (job.id.clone(), job.generation());
        let Some(gang) = self.gangs.get_mut(&name) else { return };
        match gang.adopt_asked {
            None => {
                gang.adopt_asked = Some(now);
                let after = job.status.checkpoint.as_ref().map(|fact| fact.step);
                draft.waits(&name, "searching the store for unrecorded checkpoints");
                draft.effect(Effect::Adopt { job: name, generation, after });
            }
            Some(asked) if now.since(asked) >= ADOPT_WAIT_MS => {
                let wait = Span::millis(ADOPT_WAIT_MS);
                let text = format!(
                    "the store did not list the checkpoints within {wait}: training continues from the \
                     last recorded one"
                );
                draft.note(&name, generation, None, text);
                self.change(draft, job, |status| status.gang.clear());
                draft.collect_garbage(&name);
            }
            Some(_) => {}
        }
    }

    /// Whether a living task of the job's gang holds a state, also if its worker is leaving.
    pub(super) fn holds_state(&self, job: Job<'_>) -> bool {
        let tasks = job.gang().iter().filter_map(|place| self.workers.task(&job, place));
        tasks.into_iter().any(|task| task.holds_state && !task.kill_sent)
    }

    // ---- ends -------------------------------------------------------------------------------

    /// Every rank has ended without an error before the last step, and no user stopped the job.
    fn end_without_model(&mut self, draft: &mut Draft, job: Job<'_>) {
        let now = self.now;
        let Some(gang) = self.gangs.get(&job.id) else { return };
        // Otherwise it would have been released, and the leader keeps its time limits.
        if job.is_program() {
            return self.requeue_job(draft, job);
        }
        if gang.stopped == Some(StopCause::MaxTime) || job.has_reached(Limit::Running, now) {
            let reason = format!("reached stop.max_time {}", saved_at(&job.status));
            self.change(draft, &job, |status| {
                leave_gang(status, Phase::Stopped, reason, now);
                status.exceeded = Some(Limit::Running);
            });
            return self.forget_secret(draft, &job);
        }
        // An earlier leader may have known why; this one only knows that there was no error.
        let was_asked = gang.stopped.is_some()
            || gang.is_preempted
            || gang.leaving_worker().is_some()
            || !gang.is_mine();
        if was_asked {
            return self.requeue_job(draft, job);
        }
        // This counts as a failure: otherwise the job could start again without end.
        let Some(place) = job.gang().first() else { return };
        let message = "it ended before the last step although nobody had stopped it".to_owned();
        let failure = Failure {
            generation: job.generation(),
            rank: Some(place.rank),
            worker: place.worker.clone(),
            cause: ExitCause::Code { code: 0, message, retryable: true, damaged: None },
            time_ms: now.0,
        };
        self.fail_job(draft, job, failure);
    }

    /// Ends a generation because a worker leaves, or the job is preempted. That is not a failure: the job continues elsewhere.
    fn requeue_job(&mut self, draft: &mut Draft, job: Job<'_>) {
        let now = self.now;
        let leaving = self.gangs.get(&job.id).and_then(Gang::leaving_worker);
        let who = match leaving {
            Some(worker) => match self.workers.get(worker).map_or("", |w| w.leave.cause()) {
                "" => format!("worker `{worker}` left"),
                cause => format!("worker `{worker}` left ({cause})"),
            },
            None => job.status.preempted.clone().unwrap_or_else(|| "the ranks were stopped".into()),
        };
        let text = match job.status.stop_asked {
            true => format!("{who}; stopped {}", saved_at(&job.status)),
            false => format!("{who}; training will continue {}", begins_at(&job.status)),
        };
        self.change(draft, &job, |status| {
            leave_gang(status, Phase::Queued, text.clone(), now);
        });
        draft.note(&job.id, job.generation(), None, text);
        self.forget_secret(draft, &job);
    }

    fn fail_job(&mut self, draft: &mut Draft, job: Job<'_>, failure: Failure) {
        let now = self.now;
        let what = job.describe(&failure);
        let failures = self.failures_with(job, &failure);
        let retries = job.program().map_or(0, |command| command.retries);
        let allowed = job.recovery().max_failures.max(retries);
        if let Some(place) = self.joining_rank_at_fault(job, &failure) {
            self.exclude(draft, &job.id, &place.worker, &failure.cause.to_string());
            if self.regroup_job(draft, job, Why::Broken(what.clone())) {
                return;
            }
        }
        if self.relocate_job(draft, job) || self.fail_program(draft, job, &failure) {
            return;
        }
        if let ExitCause::Code { .. } | ExitCause::NotStarted { .. } = failure.cause
            && let Some(gang) = self.gangs.get_mut(&job.id)
        {
            gang.excluded.failed(&failure.worker, now);
        }
        // Further losses of an incident that was counted do not end the job, nor its last save.
        let is_counted = failures == job.status.failures;
        let is_retryable = failure.cause.is_retryable();
        if is_retryable
            && (failures <= allowed || is_counted)
            && self.regroup_job(draft, job, Why::Failed(failure.clone()))
        {
            return;
        }
        let too_many = || {
            let setting = job.spec.map(|_| format!(" (recovery.max_failures = {allowed})"));
            let setting = setting.unwrap_or_default();
            format!(
                "{what}; {} without progress{}{setting}",
                count(failures as usize, "failure"),
                // If no generation has begun since, the last step of the one before.
                match job.status.furthest.max(job.status.reported).0 {
                    0 => String::new(),
                    step => format!(" beyond step {step}"),
                }
            )
        };
        // Before the job fails, the surviving ranks save what they hold. This is tried once.
        let is_last = is_retryable && failures > allowed && job.status.fails_with.is_none();
        if is_last && self.members(job, None).holders > 0 {
            let mut last = job.to_record();
            last.status.stop_asked = true;
            last.status.fails_with = Some(too_many());
            let last = Workload::from(last);
            let why = Why::Failed(failure.clone());
            if last.job().is_some_and(|last| self.regroup_job(draft, last, why)) {
                return;
            }
        }
        // What its workers still store may be the progress that it lacks.
        let ends = !is_retryable || failures > allowed || job.status.stop_asked;
        if ends && self.workers.is_saving(&job.id) {
            return draft.waits(&job.id, &format!("{what}; waiting for {SAVING}"));
        }
        let (phase, mut reason) = if let Some(reason) = &job.status.fails_with {
            (Phase::Failed, format!("{reason}; its state could not be saved: {what}"))
        } else if !is_retryable {
            (Phase::Failed, format!("{what}: trying again would end the same way"))
        } else if failures > allowed {
            (Phase::Failed, too_many())
        } else {
            (Phase::Queued, format!("{what}; training restarts {}", begins_at(&job.status)))
        };
        let generation = failure.generation;
        let has_failed_setup = self.has_failed_setup(&job);
        if has_failed_setup {
            reason += &job.describe_other_cause(&failure.cause);
        }
        self.change(draft, &job, |status| {
            leave_gang(status, phase, reason.clone(), now);
            status.add_failure(&failure);
            if failures > status.failures {
                status.first_cause = Some(failure);
            }
            status.failures = failures;
            if has_failed_setup {
                status.setup = SetupAttempts::default();
            }
        });
        draft.note(&job.id, generation, None, reason);
        self.forget_secret(draft, &job);
    }

    /// Continues on other workers if a rank's setup has failed. Returns false if the failure counts.
    fn relocate_job(&mut self, draft: &mut Draft, job: Job<'_>) -> bool {
        if job.status.stop_asked {
            return false;
        }
        let Some(relocation) = self.decide_relocation(&job) else { return false };

        // Ranks that hold the state keep it, and their next group must already avoid the worker.
        let mut record = job.to_record();
        relocation.record(&mut record.status);
        let moved = Workload::from(record);
        let why = Why::Broken(relocation.reason.clone());
        if !moved.job().is_some_and(|moved| self.regroup_job(draft, moved, why)) {
            self.requeue_elsewhere(draft, &job, &relocation);
        }
        true
    }

    /// The number of failures including this one. All losses of one incident count once: those of ranks that
    /// were there before it, found within the time in which every loss is found, and before the gang has run
    /// again.
    pub(super) fn failures_with(&self, job: Job<'_>, failure: &Failure) -> u32 {
        let since = self.gangs.get(&job.id).and_then(|gang| gang.incident);
        // A lease ends at the latest one heartbeat after the first message that did not come.
        let window = self.options.lease_ms.saturating_add(self.options.heartbeat.as_millis());
        let found = Millis(failure.time_ms);
        let is_near = since.is_some_and(|since| found.since(since) <= window);
        let is_loss =
            matches!(failure.cause, ExitCause::WorkerLost { .. } | ExitCause::Signal { .. });
        let was_there = job.gang().iter().any(|place| {
            place.worker == failure.worker
                && failure.rank.is_none_or(|rank| rank == place.rank)
                && self.has_held(job, place.rank)
        });
        let is_same = job.phase() == Phase::Starting && is_near && is_loss && was_there;
        job.status.failures.saturating_add(u32::from(!is_same))
    }

    /// The place of a rank that failed before it had the job's state, and cannot be a rank of this job: its
    /// host has other data, or its device cannot be used.
    fn joining_rank_at_fault(&self, job: Job<'_>, failure: &Failure) -> Option<Placement> {
        let place = job.gang().iter().find(|place| Some(place.rank) == failure.rank)?;
        let is_final = !failure.cause.is_retryable()
            || matches!(failure.cause, ExitCause::NotStarted { .. })
                && !self.gangs.get(&job.id)?.excluded.fits(&place.worker);
        let others_hold_it = self.members(job, Some(place.rank)).holders > 0;
        let is_joining = !self.has_held(job, place.rank);
        (is_final && is_joining && others_hold_it).then(|| place.clone())
    }

    /// Whether the rank has held the job's state.
    pub(super) fn has_held(&self, job: Job<'_>, rank: Rank) -> bool {
        let mut ends = self.gangs.get(&job.id).into_iter().flat_map(|gang| &gang.ends);
        let place = job.gang().iter().find(|place| place.rank == rank);
        let task = place.and_then(|place| self.workers.task(&job, place));
        ends.any(|end| end.rank == rank && end.held_state)
            || task.is_some_and(|task| task.holds_state)
    }

    /// The model is recorded: the job has succeeded as soon as its ranks have ended, unless they have written it at a stop.
    pub(super) fn advance_finish(&mut self, draft: &mut Draft, job: Job<'_>, presence: &Presence) {
        let now = self.now;
        let Some(gang) = self.gangs.get_mut(&job.id) else { return };
        let has_failed =
            |end: &&super::gang::End| end.exit.as_ref().is_some_and(|e| *e != ExitCause::Completed);
        let failed = gang.ends.iter().find(has_failed).map(|end| end.rank.0);
        if presence.is_empty() {
            let step = job.status.model.as_ref().map(|model| model.step).unwrap_or_default();
            let remark = failed.map(|rank| format!(" (rank {rank} failed after that)"));
            let (step, remark) = (step.0, remark.unwrap_or_default());
            let (phase, reason) = match job.phase() == Phase::Stopping
                && job.spec.is_some_and(|spec| spec.requested.is_some())
            {
                true => {
                    let why =
                        job.limit_reached().map(|why| format!("; it {why}")).unwrap_or_default();
                    (Phase::Stopped, format!("stopped at step {step}, model saved{why}{remark}"))
                }
                false => (Phase::Succeeded, format!("finished at step {step}{remark}")),
            };
            self.change(draft, &job, |status| {
                leave_gang(status, phase, reason, now);
                status.gang.clear();
            });
            return self.forget_secret(draft, &job);
        }
        let since = *gang.ending_since.get_or_insert(now);
        gang.must_be_killed |= failed.is_some() || now.since(since) >= FINISH_WAIT_MS;
    }
}

/// The assignment of a new process that becomes a rank of a training job.
pub(super) fn rank_assignment(
    job: &Workload,
    spec: &JobSpec,
    place: &Placement,
) -> TrainAssignment {
    let here = job.gang().iter().filter(|other| other.worker == place.worker).count();
    let (origin, rules, marks, queue) = Default::default();
    TrainAssignment {
        // Ranks store what they write under the id, which no other job ever has.
        spec: JobSpec { name: job.id.clone(), origin, rules, marks, queue, ..spec.clone() },
        generation: job.generation(),
        rank: place.rank,
        world_size: job.gang().len() as u32,
        local_rank: place.local_rank,
        local_world_size: here as u32,
        restore: job.status.checkpoint.clone(),
        secret: Secret::new(""),
        elapsed: Span::millis(budget_used(&job.status)),
        spare: false,
        watch: spec.watch(),
    }
}

/// "from step 100" or "from the beginning".
pub(super) fn begins_at(status: &JobStatus) -> String {
    match &status.checkpoint {
        Some(fact) => format!("from step {}", fact.step.0),
        None => "from the beginning".into(),
    }
}

/// "at step 100, checkpoint saved" or "before its first checkpoint".
pub(super) fn saved_at(status: &JobStatus) -> String {
    match &status.checkpoint {
        Some(fact) => format!("at step {}, checkpoint saved", fact.step.0),
        None => "before its first checkpoint".into(),
    }
}

/// Milliseconds of `stop.max_time` that earlier generations used up.
pub(super) fn budget_used(status: &JobStatus) -> u64 {
    status.elapsed_ms.saturating_sub(status.elapsed_at_resume_ms)
}
