//! Manages the lifecycle of a training job's gang (its set of ranks): which ranks exited, what that
//! means for the others, and how the job finishes.
//!
//! [`Leader::advance_job`] is the entry point. When a rank dies, the leader first identifies the
//! root failure. It then starts the next generation (incarnation of the gang), which either
//! continues from the surviving ranks' in-memory state (`regroup.rs`) or starts from the last
//! checkpoint.
//!
//! The same applies to a user program: a workload that runs a user's command line, and whose
//! processes act as ranks (`program.rs`). The `draft` parameters collect the writes and side
//! effects of the leader's current decision.

use std::collections::BTreeMap;

use api::ids::{Name, Rank, Secret};
use api::job::JobSpec;
use api::protocol::session::{ExitCause, StopCause, TrainAssignment};
use api::records::{GenerationFailure, JobStatus, Phase, Placement, SetupAttempts};
use api::spec::limit::TimeLimit;
use api::tracking::Dataset;
use api::units::TimeSpan;

use super::Leader;
use super::engine::finish_generation;
use super::gang::{FailureDiagnosis, Gang, RegroupReason};
use super::index::{Job, Workload};
use super::presence::{PENDING_UPLOAD_REASON, TaskPresence, unobserved_exit_cause};
use crate::decision::{Effect, Millis};
use crate::draft::DecisionBuilder;
use crate::records::Records;
use crate::text::format_count;

/// How long the search for unrecorded checkpoints may take before the job continues without it.
const CHECKPOINT_SEARCH_TIMEOUT_MS: u64 = 10_000;
/// How long ranks may take to exit after the model is recorded, or after rank 0 has stopped.
/// They have nothing left to save by then.
const EXIT_TIMEOUT_MS: u64 = 60_000;
/// Why ranks form a new group after a change of leader.
pub(super) const LEADER_CHANGED_REASON: &str =
    "another coordinator took over before the ranks had connected";

impl Leader {
    /// Makes the next lifecycle decision for a starting or running job.
    pub(super) fn advance_job(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        job: Job<'_>,
    ) {
        let Some(presence) = self.locate_ranks(job) else { return };
        if job.has_finished_training() {
            return self.advance_finish(draft, job, &presence);
        }
        if self.handle_clean_exit(draft, job, &presence)
            || self.recover_job(draft, records, job, &presence)
        {
            return;
        }

        let is_starting = job.phase() == Phase::Starting;
        if is_starting && job.status.stop_requested {
            // Ranks without state are not needed for the final checkpoint.
            let state_holders = self.surviving_ranks(job, None).state_holders;
            let regroup_cause =
                RegroupReason::Broken("the ranks are connecting to save a checkpoint".into());
            let only_some_hold_state = (1..job.gang().len()).contains(&state_holders);
            if only_some_hold_state && self.regroup_job(draft, job, regroup_cause) {
                return;
            }
        }

        if self.is_inherited_start(job) {
            return self.take_over_start(draft, job, &presence);
        }
        if presence.is_empty() {
            return self.handle_exit_without_model(draft, job);
        }
        if is_starting && job.status.preemption_reason.is_some() && !self.holds_state(job) {
            return self.requeue_job(draft, job);
        }

        if !is_starting {
            self.monitor_gang(draft, job, &presence);
        } else if !self.check_program_start(draft, job, &presence) {
            self.advance_start(draft, job, &presence);
        }
    }

    /// Returns whether a previous leader was starting the gang. This leader does not know the
    /// gang's secret, and cannot distinguish a rank that never started from one that has exited.
    fn is_inherited_start(&self, job: Job<'_>) -> bool {
        let gang = self.gangs.get(&job.id);
        job.phase() == Phase::Starting && gang.is_some_and(|gang| !gang.is_placed_by_this_leader())
    }

    /// Finds which ranks are present on their workers, and records the lost ones as exited.
    fn locate_ranks(&mut self, job: Job<'_>) -> Option<TaskPresence> {
        let now = self.now;
        let mut presence = self.locate_tasks(&job, now);
        let slowest_placement =
            self.slowest_starting_rank(&job, &presence).filter(|_| job.phase() == Phase::Starting);
        let is_inherited_start = self.is_inherited_start(job);
        let gang = self.gangs.get_mut(&job.id)?;

        if job.has_finished_training() {
            presence.record_exits(gang, &ExitCause::Completed, now);
            return Some(presence);
        }
        if !is_inherited_start {
            presence.record_exits(gang, &unobserved_exit_cause(), now);
        }

        // Only the user knows how long a program may take to start, so its start times out only if
        // `hang_min` is nonzero.
        let extra_wait_ms =
            if job.is_user_program() { job.recovery().hang_min.as_millis() } else { 0 };
        if let Some(placement) =
            slowest_placement.filter(|_| !job.is_user_program() || extra_wait_ms > 0)
        {
            gang.fail_if_start_timed_out(&placement, now, extra_wait_ms);
        }

        // If a worker has no session and the other ranks cannot reach it either, treat it as lost
        // without waiting for its lease to expire.
        let is_disconnected =
            |name: &&Name| self.workers.get(name).is_some_and(|w| w.session.is_none());
        let blamed_ranks = match job.is_user_program() && gang.has_waiting_rank() {
            // PyTorch does not say which peer it has lost, so every rank is a suspect.
            true => job.gang().iter().map(|placement| placement.rank).collect(),
            false => gang.ranks_blamed_by_survivors(),
        };
        for blamed_rank in blamed_ranks {
            let placement = job.gang().iter().find(|placement| placement.rank == blamed_rank);
            let Some(worker) = placement.map(|placement| &placement.worker).filter(is_disconnected)
            else {
                continue;
            };
            for placement in job.gang().iter().filter(|placement| placement.worker == *worker) {
                let reason = "neither the coordinator nor the other ranks can reach it".to_owned();
                gang.record_exit(placement.rank, worker, ExitCause::WorkerLost { reason }, now);
            }
        }
        Some(presence)
    }

    /// Handles failures and departing workers. The job continues from its ranks' in-memory state if
    /// possible, and otherwise restarts from its last checkpoint or terminates. Returns false if
    /// the gang can continue unchanged for now.
    fn recover_job(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        job: Job<'_>,
        presence: &TaskPresence,
    ) -> bool {
        let Some(gang) = self.gangs.get(&job.id) else { return true };
        let is_broken = gang.is_broken();
        let was_stopped = gang.stop_cause.is_some();
        let diagnosis = match gang.damaged_checkpoint_failure().filter(|_| job.is_user_program()) {
            Some(failure) => FailureDiagnosis::RootCause(failure),
            None => gang.diagnose_failure(&presence.present, self.now, self.options.lease_ms),
        };

        match diagnosis {
            FailureDiagnosis::Pending(text) => draft.explain_wait(&job.id, &text),
            FailureDiagnosis::RootCause(failure) => {
                if let Some(failure) =
                    self.fall_back_to_older_checkpoint(draft, records, &job, failure)
                    && !self.fall_back_to_flat_collectives(draft, job, &failure)
                {
                    self.fail_job(draft, job, failure);
                }
            }
            FailureDiagnosis::AllRanksWaiting => {
                if !self.regroup_job(
                    draft,
                    job,
                    RegroupReason::Broken(LEADER_CHANGED_REASON.into()),
                ) {
                    self.requeue_job(draft, job);
                }
            }
            // A departing worker is not a failure. A gang that is starting without state has
            // nothing to save, so there is no need to wait for its ranks.
            FailureDiagnosis::Healthy => {
                let leaving_worker = gang.leaving_worker().cloned();
                let is_starting = job.phase() == Phase::Starting;
                if !is_broken && (!is_starting || leaving_worker.is_none()) {
                    return false;
                }

                let departure_reason =
                    leaving_worker.map(|worker| self.workers.describe_departure(&worker));
                let reason = departure_reason
                    .or_else(|| job.status.preemption_reason.clone())
                    .unwrap_or_default();
                if !was_stopped && self.regroup_job(draft, job, RegroupReason::Broken(reason)) {
                    return true;
                }

                // Only ranks on departing workers hold the state. Let the gang finish starting, so
                // that they can save a checkpoint.
                if !is_broken && !was_stopped && self.holds_state(job) {
                    return false;
                }
                self.requeue_job(draft, job);
            }
        }
        true
    }

    /// Checks a running gang's progress and size, and records the ranks that have completed.
    fn monitor_gang(&mut self, draft: &mut DecisionBuilder, job: Job<'_>, presence: &TaskPresence) {
        self.limit_wait_after_rank_zero(&job);

        let all_ranks_present = presence.present.len() == job.gang().len();
        // A rank can hang after the others have finished.
        let all_ranks_accounted_for =
            presence.present.len() + job.status.completed_ranks.len() == job.gang().len();
        if all_ranks_accounted_for && self.check_progress(draft, job)
            || all_ranks_present && self.resize_job(draft, job)
        {
            return;
        }

        if !self.update_wait_reason(draft, job) && !self.flush_goodput_if_due(draft, &job) {
            self.record_completed_ranks(draft, &job);
        }
    }

    /// Kills the ranks of a built-in job that outlive rank 0 for too long after a stop order. Their
    /// workers would not: a rank that waits for rank 0 keeps extending its stop timeout.
    pub(super) fn limit_wait_after_rank_zero(&mut self, workload: &Workload) {
        if !workload.is_built_in_job() || !self.gangs.has_rank_exited(workload, Rank(0)) {
            return;
        }

        let now = self.now;
        let Some(gang) = self.gangs.get_mut(&workload.id) else { return };
        // A previous leader may have sent the stop orders of a preemption.
        if gang.is_stop_ordered || workload.status.preemption_reason.is_some() {
            let exited_at = *gang.rank_zero_exited_at.get_or_insert(now);
            gang.must_be_killed |= now.since(exited_at) >= EXIT_TIMEOUT_MS;
        }
    }

    /// Once the previous gang has exited, searches the store for checkpoints that it wrote but the
    /// coordinator never recorded.
    pub(super) fn search_unrecorded_checkpoints(
        &mut self,
        draft: &mut DecisionBuilder,
        job: &Workload,
    ) {
        let now = self.now;
        let job_id = job.id.clone();
        let generation = job.generation();
        let Some(gang) = self.gangs.get_mut(&job_id) else { return };

        match gang.checkpoint_search_started_at {
            None => {
                gang.checkpoint_search_started_at = Some(now);
                let after_step = job.status.checkpoint.as_ref().map(|checkpoint| checkpoint.step);
                draft.explain_wait(&job_id, "searching the store for unrecorded checkpoints");
                draft.push_effect(Effect::Adopt { job: job_id, generation, after: after_step });
            }
            Some(requested_at) if now.since(requested_at) >= CHECKPOINT_SEARCH_TIMEOUT_MS => {
                let timeout = TimeSpan::millis(CHECKPOINT_SEARCH_TIMEOUT_MS);
                let text = format!(
                    "the store did not list the checkpoints within {timeout}: training continues from the \
                     last recorded one"
                );
                draft.publish_note(&job_id, generation, None, text);
                self.update_status(draft, job, |status| status.gang.clear());
                draft.collect_garbage(&job_id);
            }
            Some(_) => {}
        }
    }

    /// Returns whether any live task of the job holds training state, even on a departing worker.
    pub(super) fn holds_state(&self, job: Job<'_>) -> bool {
        let tasks = job.gang().iter().filter_map(|placement| self.workers.task(&job, placement));
        tasks.into_iter().any(|task| task.holds_state && !task.kill_sent)
    }

    /// Handles a job whose ranks all exited cleanly before the last step, although no user stopped
    /// it.
    fn handle_exit_without_model(&mut self, draft: &mut DecisionBuilder, job: Job<'_>) {
        let now = self.now;
        let Some(gang) = self.gangs.get(&job.id) else { return };

        // Neither check below applies to a user program. If it had finished, it would no longer be
        // treated as a job, and its time limits are enforced by the leader instead of its ranks.
        if job.is_user_program() {
            return self.requeue_job(draft, job);
        }

        if gang.stop_cause == Some(StopCause::MaxTime) || job.has_reached(TimeLimit::Running, now) {
            let reason = format!("reached stop.max_time {}", describe_stop_point(&job.status));
            self.update_status(draft, &job, |status| {
                finish_generation(status, Phase::Stopped, reason, now);
                status.exceeded_limit = Some(TimeLimit::Running);
            });
            return self.forget_generation_secret(draft, &job);
        }

        // If a previous leader placed the gang, that leader may have requested the exit. This
        // leader only knows that there was no error.
        let was_stop_requested = gang.stop_cause.is_some()
            || gang.is_preempted
            || gang.leaving_worker().is_some()
            || !gang.is_placed_by_this_leader();
        if was_stop_requested {
            return self.requeue_job(draft, job);
        }
        if job.phase() == Phase::Starting && self.start_over_if_survivor_finished(draft, job) {
            return;
        }

        // Count this as a failure, or the job could restart forever.
        let Some(placement) = job.gang().first() else { return };
        let message = "it exited before the last step without being stopped".to_owned();
        let failure = GenerationFailure {
            generation: job.generation(),
            rank: Some(placement.rank),
            worker: placement.worker.clone(),
            cause: ExitCause::Code { code: 0, message, retryable: true, damaged_checkpoint: None },
            time_ms: now.0,
        };
        self.fail_job(draft, job, failure);
    }

    /// Requeues a job because a worker is leaving or the job is preempted. This does not count as a
    /// failure.
    fn requeue_job(&mut self, draft: &mut DecisionBuilder, job: Job<'_>) {
        let now = self.now;
        let leaving_worker = self.gangs.get(&job.id).and_then(Gang::leaving_worker);
        let stop_description = match leaving_worker {
            Some(worker) => match self.workers.get(worker).map_or("", |w| w.leave_state.cause()) {
                "" => format!("worker `{worker}` left"),
                cause => format!("worker `{worker}` left ({cause})"),
            },
            None => job
                .status
                .preemption_reason
                .clone()
                .unwrap_or_else(|| "the ranks were stopped".into()),
        };
        let text = match job.status.stop_requested {
            true => format!("{stop_description}; stopped {}", describe_stop_point(&job.status)),
            false => format!(
                "{stop_description}; training will continue {}",
                describe_resume_point(&job.status)
            ),
        };

        self.update_status(draft, &job, |status| {
            finish_generation(status, Phase::Queued, text.clone(), now);
        });
        draft.publish_note(&job.id, job.generation(), None, text);
        self.forget_generation_secret(draft, &job);
    }

    fn fail_job(&mut self, draft: &mut DecisionBuilder, job: Job<'_>, failure: GenerationFailure) {
        let now = self.now;
        let description = job.describe_failure(&failure);
        let failure_count = self.failure_count_including(job, &failure);
        let retries = job.program().map_or(0, |command| command.retries);
        let max_failures = job.recovery().max_failures.max(retries);

        if let Some(placement) = self.joining_rank_at_fault(job, &failure) {
            self.exclude_worker(draft, &job.id, &placement.worker, &failure.cause.to_string());
            if self.regroup_job(draft, job, RegroupReason::Broken(description.clone())) {
                return;
            }
        }

        if self.relocate_job(draft, job) || self.fail_program(draft, job, &failure) {
            return;
        }

        if let ExitCause::Code { .. } | ExitCause::NotStarted { .. } = failure.cause
            && let Some(gang) = self.gangs.get_mut(&job.id)
        {
            gang.excluded_workers.record_failure(&failure.worker, now);
        }

        // One incident can kill several ranks but counts as one failure. Its later losses must not
        // abort the job or its final checkpoint.
        let is_already_counted = failure_count == job.status.failures;
        let is_retryable = failure.cause.is_retryable();
        if is_retryable
            && (failure_count <= max_failures || is_already_counted)
            && self.regroup_job(draft, job, RegroupReason::Failed(failure.clone()))
        {
            return;
        }

        let describe_too_many_failures = || {
            let setting = job.spec.map(|_| format!(" (recovery.max_failures = {max_failures})"));
            let setting = setting.unwrap_or_default();
            format!(
                "{description}; {} without progress{}{setting}",
                format_count(failure_count as usize, "failure"),
                // `last_reported_step` covers the latest generation. `highest_start_step` reflects
                // that generation's progress only once the next generation has started.
                match job.status.highest_start_step.max(job.status.last_reported_step).0 {
                    0 => String::new(),
                    step => format!(" beyond step {step}"),
                }
            )
        };

        // Before the job fails, the surviving ranks get one attempt to save their state.
        let is_final_failure =
            is_retryable && failure_count > max_failures && job.status.pending_failure.is_none();
        if is_final_failure && self.surviving_ranks(job, None).state_holders > 0 {
            let mut stopping_record = job.to_record();
            stopping_record.status.stop_requested = true;
            stopping_record.status.pending_failure = Some(describe_too_many_failures());
            let stopping_workload = Workload::from(stopping_record);
            let regroup_cause = RegroupReason::Failed(failure.clone());
            if stopping_workload
                .as_job()
                .is_some_and(|stopping_job| self.regroup_job(draft, stopping_job, regroup_cause))
            {
                return;
            }
        }

        // A checkpoint that is still uploading may show progress and reset the failure count.
        let job_terminates =
            !is_retryable || failure_count > max_failures || job.status.stop_requested;
        if job_terminates && self.workers.is_uploading(&job.id) {
            return draft.explain_wait(
                &job.id,
                &format!("{description}; waiting for {PENDING_UPLOAD_REASON}"),
            );
        }

        let (phase, mut reason) = if let Some(reason) = &job.status.pending_failure {
            (Phase::Failed, format!("{reason}; its state could not be saved: {description}"))
        } else if !is_retryable {
            (Phase::Failed, format!("{description}: retrying would fail the same way"))
        } else if failure_count > max_failures {
            (Phase::Failed, describe_too_many_failures())
        } else {
            (
                Phase::Queued,
                format!("{description}; training restarts {}", describe_resume_point(&job.status)),
            )
        };
        let generation = failure.generation;
        let has_failed_setup = self.has_failed_setup(&job);
        if has_failed_setup {
            reason += &job.describe_other_cause(&failure.cause);
        }

        self.update_status(draft, &job, |status| {
            finish_generation(status, phase, reason.clone(), now);
            status.add_failure(&failure);
            if failure_count > status.failures {
                status.first_cause = Some(failure);
            }
            status.failures = failure_count;
            if has_failed_setup {
                status.setup = SetupAttempts::default();
            }
        });
        draft.publish_note(&job.id, generation, None, reason);
        self.forget_generation_secret(draft, &job);
    }

    /// Continues on other workers if a rank's setup has failed. Returns false if the failure must
    /// be counted instead.
    fn relocate_job(&mut self, draft: &mut DecisionBuilder, job: Job<'_>) -> bool {
        if job.status.stop_requested {
            return false;
        }
        let Some(relocation) = self.decide_relocation(&job) else { return false };

        // Surviving ranks keep their state and regroup. Record the relocation first, so that the
        // new group avoids the failed worker.
        let mut record = job.to_record();
        relocation.record(&mut record.status);
        let relocated_workload = Workload::from(record);
        let regroup_cause = RegroupReason::Broken(relocation.reason.clone());
        if !relocated_workload
            .as_job()
            .is_some_and(|relocated_job| self.regroup_job(draft, relocated_job, regroup_cause))
        {
            self.requeue_elsewhere(draft, &job, &relocation);
        }
        true
    }

    /// Returns the job's failure count including `failure`.
    ///
    /// An incident that kills several ranks counts as one failure. A lost rank belongs to the
    /// current incident if it held the job's state, the loss was detected within about one lease
    /// period of the incident's start, and the gang has not run again since.
    pub(super) fn failure_count_including(&self, job: Job<'_>, failure: &GenerationFailure) -> u32 {
        let incident_start = self.gangs.get(&job.id).and_then(|gang| gang.incident_started_at);
        // A lease expires at most one heartbeat after the first missed message.
        let window_ms = self.options.lease_ms.saturating_add(self.options.heartbeat.as_millis());
        let detected_at = Millis(failure.time_ms);
        let is_within_window = incident_start
            .is_some_and(|incident_start| detected_at.since(incident_start) <= window_ms);

        let is_loss =
            matches!(failure.cause, ExitCause::WorkerLost { .. } | ExitCause::Signal { .. });
        let rank_held_state = job.gang().iter().any(|placement| {
            placement.worker == failure.worker
                && failure.rank.is_none_or(|rank| rank == placement.rank)
                && self.has_held_state(job, placement.rank)
        });

        let is_same_incident =
            job.phase() == Phase::Starting && is_within_window && is_loss && rank_held_state;
        job.status.failures.saturating_add(u32::from(!is_same_incident))
    }

    /// Returns the placement of a rank that failed before receiving the job's state and can never
    /// join, because its host has different data or its device is unusable.
    fn joining_rank_at_fault(
        &self,
        job: Job<'_>,
        failure: &GenerationFailure,
    ) -> Option<Placement> {
        let placement = job.gang().iter().find(|placement| Some(placement.rank) == failure.rank)?;
        let is_permanent = !failure.cause.is_retryable()
            || matches!(failure.cause, ExitCause::NotStarted { .. })
                && !self.gangs.get(&job.id)?.excluded_workers.is_compatible(&placement.worker);
        let others_hold_state = self.surviving_ranks(job, Some(placement.rank)).state_holders > 0;
        let is_joining = !self.has_held_state(job, placement.rank);
        (is_permanent && is_joining && others_hold_state).then(|| placement.clone())
    }

    /// Returns whether the rank holds the job's state, or held it when it exited.
    pub(super) fn has_held_state(&self, job: Job<'_>, rank: Rank) -> bool {
        let mut exits = self.gangs.get(&job.id).into_iter().flat_map(|gang| &gang.outcomes);
        let placement = job.gang().iter().find(|placement| placement.rank == rank);
        let task = placement.and_then(|placement| self.workers.task(&job, placement));
        exits.any(|rank_exit| rank_exit.rank == rank && rank_exit.held_state)
            || task.is_some_and(|task| task.holds_state)
    }

    /// Finishes a job whose model is recorded, once its ranks have exited. The job succeeds unless
    /// the model was written because of a stop.
    pub(super) fn advance_finish(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        presence: &TaskPresence,
    ) {
        let now = self.now;
        let Some(gang) = self.gangs.get_mut(&job.id) else { return };
        let has_failed = |rank_exit: &&super::gang::TaskOutcome| {
            rank_exit.exit.as_ref().is_some_and(|e| *e != ExitCause::Completed)
        };
        let failed_rank = gang.outcomes.iter().find(has_failed).map(|rank_exit| rank_exit.rank.0);

        if presence.is_empty() {
            let step = job.status.model.as_ref().map(|model| model.step).unwrap_or_default();
            let failure_note = failed_rank.map(|rank| format!(" (rank {rank} failed after that)"));
            let step = step.0;
            let failure_note = failure_note.unwrap_or_default();
            let (phase, reason) = match job.phase() == Phase::Stopping
                && job.spec.is_some_and(|spec| spec.requested.is_some())
            {
                true => {
                    let limit_note = job
                        .describe_limit_reached()
                        .map(|limit| format!("; it {limit}"))
                        .unwrap_or_default();
                    (
                        Phase::Stopped,
                        format!("stopped at step {step}, model saved{limit_note}{failure_note}"),
                    )
                }
                false => (Phase::Succeeded, format!("finished at step {step}{failure_note}")),
            };

            self.update_status(draft, &job, |status| {
                finish_generation(status, phase, reason, now);
                status.gang.clear();
            });
            return self.forget_generation_secret(draft, &job);
        }

        let exit_wait_started_at = *gang.awaiting_exit_since.get_or_insert(now);
        gang.must_be_killed |=
            failed_rank.is_some() || now.since(exit_wait_started_at) >= EXIT_TIMEOUT_MS;
    }
}

/// Builds the assignment for a new process that becomes a rank of a training job.
pub(super) fn rank_assignment(
    job: &Workload,
    spec: &JobSpec,
    placement: &Placement,
) -> TrainAssignment {
    let local_world_size =
        job.gang().iter().filter(|other| other.worker == placement.worker).count();
    let streamed_reports = job.status.data.iter().filter(|report| report.streamed);
    // These fields are cleared in the copy of the spec that the rank receives.
    let (rules, marks, queue) = Default::default();
    let ignored_settings = job.ignored_settings_to_log(placement);
    let origin = api::provenance::Origin { ignored_settings, ..Default::default() };
    TrainAssignment {
        // Ranks store their output under the job id, which is never reused.
        spec: JobSpec { name: job.id.clone(), origin, rules, marks, queue, ..spec.clone() },
        generation: job.generation(),
        rank: placement.rank,
        world_size: job.gang().len() as u32,
        local_rank: placement.local_rank,
        local_world_size: local_world_size as u32,
        restore: job.status.checkpoint.clone(),
        secret: Secret::new(""),
        elapsed: TimeSpan::millis(time_budget_used_ms(&job.status)),
        spare: false,
        watch: spec.metric_watch(),
        prepared_folder: None,
        streamed_channels: streamed_reports.map(|report| report.channel.clone()).collect(),
        allow_unverified_data: job.status.allow_unverified_data,
        first_file_digests: first_file_digests(&job.status.tracking.datasets),
    }
}

/// Returns the first recorded digest of each channel. A later one may be from a resume that was
/// refused.
fn first_file_digests(datasets: &[Dataset]) -> BTreeMap<String, String> {
    let mut digests = BTreeMap::new();
    for dataset in datasets.iter().filter(|it| it.digest_coverage().is_some()) {
        digests.entry(dataset.name.clone()).or_insert_with(|| dataset.digest.clone());
    }
    digests
}

/// Returns "from step 100" or "from the beginning".
pub(super) fn describe_resume_point(status: &JobStatus) -> String {
    match &status.checkpoint {
        Some(checkpoint) => format!("from step {}", checkpoint.step.0),
        None => "from the beginning".into(),
    }
}

/// Returns "at step 100, checkpoint saved" or "before its first checkpoint".
pub(super) fn describe_stop_point(status: &JobStatus) -> String {
    match &status.checkpoint {
        Some(checkpoint) => format!("at step {}, checkpoint saved", checkpoint.step.0),
        None => "before its first checkpoint".into(),
    }
}

/// Returns how much of `stop.max_time` earlier generations have used.
pub(super) fn time_budget_used_ms(status: &JobStatus) -> u64 {
    status.elapsed_ms.saturating_sub(status.elapsed_at_resume_ms)
}

#[cfg(test)]
mod tests {
    use api::provenance::{DataDigest, DigestCoverage};

    use super::*;

    #[test]
    fn ranks_get_the_digests_that_the_job_began_with() {
        let datasets = ["first", "second"].map(|digest| {
            let coverage = DigestCoverage::Content;
            let digest = DataDigest { digest: digest.to_owned(), coverage, files: 1, bytes: 1 };
            Dataset::from_channel("train", "file:///images", Some(digest))
        });
        let expected = BTreeMap::from([("train".to_owned(), "first".to_owned())]);
        assert_eq!(first_file_digests(&datasets), expected);
    }
}
