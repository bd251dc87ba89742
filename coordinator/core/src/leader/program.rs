//! Manages commands (workloads that run a user's program) whose processes act as training ranks,
//! such as scripts that use `cohort.torch`.
//!
//! A gang (all processes of a workload) always starts as a plain command. Once the first process
//! listens for its peers, `train.rs` takes over and drives the processes like the ranks of a job.
//! Control returns to `policy/command.rs` when the training loop finishes or the program itself
//! fails.

use api::ids::Step;
use api::protocol::events::JobEvent;
use api::protocol::session::{ExitCause, StopCause};
use api::records::{GenerationFailure, Phase, ProcessMode};
use api::spec::WorkloadSpec;
use api::units::TimeSpan;

use super::Leader;
use super::engine::{STOP_TIMEOUT_MS, accumulate_running_time, finish_generation};
use super::gang::FailureReport;
use super::goodput::reclassify_as_startup;
use super::index::{Job, Workload};
use super::presence::TaskPresence;
use super::train::{describe_resume_point, describe_stop_point};
use super::workers::TaskStage;
use crate::draft::DecisionBuilder;
use crate::text::format_count;

/// Time after which the user is warned about the rank that the others are waiting for.
const SLOW_START_WARNING_MS: u64 = 600_000;

impl Leader {
    /// Starts treating a command's processes as ranks, because one of them is listening for its
    /// peers.
    pub(super) fn promote_to_ranks(&mut self, draft: &mut DecisionBuilder, command: &Workload) {
        let now = self.now;
        let is_plain_command = matches!(command.spec, WorkloadSpec::Command(_))
            && command.status.process_mode == ProcessMode::Plain;
        let Some(gang) = self.gangs.get_mut(&command.id).filter(|_| is_plain_command) else {
            return;
        };

        // The processes have not trained yet, so they have nothing to save.
        gang.must_be_killed |= command.phase() == Phase::Stopping;
        if !matches!(command.phase(), Phase::Starting | Phase::Running) {
            return;
        }

        // Restart the startup timer, because the program's own setup may take arbitrarily long.
        gang.placed_at = gang.placed_at.and(Some(now));
        gang.awaiting_exit_since = None;
        // Standbys do not run the program, so they cannot become ranks.
        gang.spares.clear();

        self.update_status(draft, command, |status| {
            reclassify_as_startup(status, now);
            accumulate_running_time(status, now);
            status.phase = Phase::Starting;
            status.process_mode = ProcessMode::Ranks;
            status.fitting_sizes.clear();
            status.reason =
                format!("waiting for {} to connect", format_count(status.gang.len(), "rank"));
            status.started_ms.get_or_insert(now.0);
            if let Some(resume_info) = &mut status.last_resume {
                resume_info.started_ms.get_or_insert(now.0);
            }
        });
    }

    /// Warns about ranks that are slow to connect, and gives up on them if they delay a stop or a
    /// preemption. Otherwise a program may take arbitrarily long to connect. Returns true if the
    /// job's record changed.
    pub(super) fn check_program_start(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        presence: &TaskPresence,
    ) -> bool {
        if !job.is_user_program() {
            return false;
        }

        let now = self.now;
        let generation = job.generation();
        let slowest_placement = self.slowest_starting_rank(&job, presence);
        let late_placement = slowest_placement.filter(|placement| {
            self.workers.task(&job, placement).is_some_and(|task| task.stage < TaskStage::Listening)
        });

        let Some(gang) = self.gangs.get_mut(&job.id) else { return false };
        let is_start_slow =
            gang.placed_at.is_some_and(|placed_at| now.since(placed_at) >= SLOW_START_WARNING_MS);
        if let Some(late_placement) =
            late_placement.filter(|_| is_start_slow && !gang.has_reported_slow_connect)
        {
            gang.has_reported_slow_connect = true;
            let wait_time = TimeSpan::millis(SLOW_START_WARNING_MS);
            let rank = late_placement.rank;
            let worker = late_placement.worker;
            let text = format!(
                "warning: the ranks have waited {wait_time} for rank {} on `{worker}` to connect",
                rank.0
            );
            draft.publish(
                &job.id,
                JobEvent::Note { generation, rank: Some(rank), text, is_warning: true },
            );
        }

        let must_stop = job.status.stop_requested || job.status.preemption_reason.is_some();
        gang.final_save_since = must_stop.then(|| gang.final_save_since.unwrap_or(now));
        if gang.final_save_since.is_none_or(|since| now.since(since) < STOP_TIMEOUT_MS) {
            return false;
        }

        let next_step = match (&job.status.pending_failure, job.status.stop_requested) {
            (Some(failure_reason), _) => failure_reason.clone(),
            (None, true) => format!("stopped {}", describe_stop_point(&job.status)),
            (None, false) => {
                format!("training will continue {}", describe_resume_point(&job.status))
            }
        };
        let timeout = TimeSpan::millis(STOP_TIMEOUT_MS);
        let reason =
            format!("the ranks did not connect within {timeout} to save their state; {next_step}");

        draft.publish_note(&job.id, generation, None, reason.clone());
        self.update_status(draft, &job, |status| {
            finish_generation(status, Phase::Queued, reason, now)
        });
        true
    }

    /// Handles a rank's report that the training loop has finished.
    pub(super) fn handle_training_loop_end(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        step: Step,
    ) {
        // A stop order that arrives after the loop is delivered as SIGTERM, and may interrupt the
        // program's remaining work. Record the stop, so that this exit counts as neither a failure
        // nor a completion.
        let gang = self.gangs.get_mut(&job.id).filter(|_| job.phase() == Phase::Running);
        if let Some(gang) = gang.filter(|gang| gang.is_stop_ordered) {
            gang.stop_cause.get_or_insert(StopCause::Order);
        }

        self.demote_to_plain_processes(
            draft,
            job,
            format!("the training loop finished at step {}", step.0),
        );
    }

    /// Turns the ranks back into the ordinary processes of a command.
    fn demote_to_plain_processes(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        reason: String,
    ) {
        let now = self.now;
        if let Some(gang) = self.gangs.get_mut(&job.id) {
            gang.spares.clear();
        }

        self.update_status(draft, &job, |status| {
            status.process_mode = ProcessMode::Released;
            if status.phase == Phase::Starting {
                status.phase = if status.stop_requested { Phase::Stopping } else { Phase::Running };
                status.running_since_ms = Some(now.0);
            }
            status.reason = reason;
        });
    }

    /// Requeues the job because some processes have left the training loop and can no longer form a
    /// group. This does not count as a failure.
    pub(super) fn restart_all_processes(&mut self, draft: &mut DecisionBuilder, job: Job<'_>) {
        let now = self.now;
        if !matches!(job.phase(), Phase::Starting | Phase::Running) {
            return;
        }

        let reason = "some ranks exited before the others could join them; starting again";
        self.update_status(draft, &job, |status| {
            finish_generation(status, Phase::Queued, reason.into(), now)
        });
        draft.publish_note(&job.id, job.generation(), None, reason);
    }

    /// Handles a rank that exited with code 0, which a program may do at any point. Unless the exit
    /// was requested, training is over. Returns true if a decision was made.
    pub(super) fn handle_clean_exit(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        presence: &TaskPresence,
    ) -> bool {
        let now = self.now;
        let Some(gang) = self.gangs.get(&job.id).filter(|_| job.is_user_program()) else {
            return false;
        };
        let Some(rank) = gang.completed_ranks().next() else { return false };

        // A previous leader may have requested the exit.
        if gang.leaving_worker().is_some() || !gang.is_placed_by_this_leader() {
            return false;
        }

        let was_stop_requested =
            gang.stop_cause.is_some() || gang.is_preempted || gang.is_stop_ordered;
        let is_waiting_for_peers =
            |placement| self.workers.task(&job, placement).is_some_and(|task| !task.has_peers);
        let has_missing_ranks = !presence.unstarted.is_empty() || !presence.disconnected.is_empty();

        match (
            was_stop_requested,
            has_missing_ranks || presence.present.iter().any(is_waiting_for_peers),
        ) {
            (true, false) => return false,
            (true, true) => self.restart_all_processes(draft, job),
            (false, false) => {
                self.demote_to_plain_processes(draft, job, "the training loop has finished".into())
            }
            (false, true) => {
                let message = "it exited before joining the other ranks".to_owned();
                let report = FailureReport { message, ..FailureReport::default() };
                let placement = job.gang().iter().find(|placement| placement.rank == rank);
                if let Some((gang, placement)) = self.gangs.get_mut(&job.id).zip(placement) {
                    gang.record_failure(rank, &placement.worker, report, now);
                }
                return false;
            }
        }
        true
    }

    /// Kills all processes if the program itself has failed; `--retries` then decides what follows.
    ///
    /// Returns false for a lost process, or for an error during recovery. The ranks that still hold
    /// the training state can continue after those.
    pub(super) fn fail_program(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        failure: &GenerationFailure,
    ) -> bool {
        let is_program_error = match failure.cause {
            // SIGKILL (9) comes from outside the program.
            ExitCause::Signal { signal, .. } => signal != 9,
            ExitCause::Code { .. } | ExitCause::OutOfMemory { .. } => true,
            _ => false,
        };

        // An exception breaks the group before its process exits, so the others may already be
        // regrouping. It is the program's error either way.
        let gang = self.gangs.get(&job.id);
        let exit = failure.rank.and_then(|rank| gang?.exit_cause(rank));
        let has_raised_in_training = matches!(exit, Some(ExitCause::Code { .. }))
            && failure.rank.is_some_and(|rank| self.has_held_state(job, rank));
        let is_recovering = job.phase() == Phase::Starting
            && !has_raised_in_training
            && failure.cause.is_retryable()
            && self.surviving_ranks(job, None).state_holders > 0;
        if !job.is_user_program()
            || !is_program_error
            || is_recovering
            || job.status.pending_failure.is_some()
        {
            return false;
        }

        let Some(gang) = self.gangs.get_mut(&job.id) else { return false };
        // The other ranks are only waiting for a new group.
        gang.must_be_killed = true;
        // Move the failed rank first, so that it is reported as the cause.
        gang.outcomes.sort_by_key(|outcome| Some(outcome.rank) != failure.rank);
        self.demote_to_plain_processes(draft, job, job.describe_failure(failure));
        true
    }
}
