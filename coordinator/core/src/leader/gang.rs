//! The leader's in-memory state for one generation of a gang: which leader placed it, how its tasks
//! exited, and which failure was the root cause.
//!
//! A gang is the group of tasks that are scheduled together, and each placement of it is a new
//! generation. This state is not persisted: a new leader starts empty and rebuilds it from worker
//! reports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use api::ids::{Generation, Name, Rank, Step, TaskId};
use api::protocol::session::{ExitCause, SetupFailure, StopCause};
use api::records::{GenerationFailure, Placement};

use super::excluded::ExcludedWorkers;
use super::goodput::PendingStats;
use super::watchdog::ProgressMonitor;
use crate::decision::Millis;
use crate::text::truncate_for_record;

/// How long a task may take from placement to running before it is considered hung. Restoring a
/// large checkpoint over a slow network takes minutes.
pub(super) const START_TIMEOUT_MS: u64 = 1_800_000;

/// The error that a rank reported before exiting, or when its process group broke.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FailureReport {
    pub(super) message: String,
    pub(super) retryable: bool,
    /// The peer that the reporting rank holds responsible.
    pub(super) blamed_rank: Option<Rank>,
    /// Whether the process still holds its state and is waiting for the next generation.
    pub(super) is_alive: bool,
    /// The step of the corrupt checkpoint that the rank could not restore.
    pub(super) damaged_step: Option<Step>,
    pub(super) out_of_gpu_memory: bool,
    /// Whether the leader inferred this report because the worker lists the rank as waiting. The
    /// rank itself has not reported yet.
    pub(super) is_inferred: bool,
}

/// A standby process that may become a rank of the next generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SpareProcess {
    pub(super) task: TaskId,
    pub(super) worker: Name,
    pub(super) local_rank: u32,
    /// Whether the process has loaded its data and built its model.
    pub(super) is_ready: bool,
    /// The error that the process reported, if any.
    pub(super) error: Option<String>,
    /// Where the spare's replica group meets, which also identifies that group.
    pub(super) group_address: Option<SocketAddr>,
    /// The spare's position in its replica group.
    pub(super) group_position: usize,
}

/// A task's exit, its failure report, or both.
#[derive(Clone, Debug)]
pub(super) struct TaskOutcome {
    pub(super) rank: Rank,
    pub(super) worker: Name,
    /// When the leader first learned of the exit or failure.
    pub(super) observed_at: Millis,
    pub(super) report: Option<FailureReport>,
    pub(super) exit: Option<ExitCause>,
    /// Whether the task held the job's training state.
    pub(super) held_state: bool,
    /// Whether the task was lost to a hardware error.
    pub(super) is_hardware_error: bool,
    /// Whether the leader ended the task because another process of its replica group was gone.
    pub(super) has_lost_group: bool,
}

impl TaskOutcome {
    /// Returns whether the process is still running although its group is broken.
    fn is_alive(&self) -> bool {
        self.exit.is_none() && self.report.as_ref().is_some_and(|report| report.is_alive)
    }

    fn is_failure(&self) -> bool {
        self.report.is_some()
            || self.exit.as_ref().is_some_and(|cause| *cause != ExitCause::Completed)
    }

    fn is_inferred(&self) -> bool {
        self.exit.is_none() && self.report.as_ref().is_some_and(|report| report.is_inferred)
    }

    fn blamed_rank(&self) -> Option<Rank> {
        self.report.as_ref()?.blamed_rank.filter(|blamed_rank| *blamed_rank != self.rank)
    }

    /// Returns the exit cause. Prefers the rank's own report, which says whether a retry can help.
    pub(super) fn cause(&self) -> ExitCause {
        let Some(report) = &self.report else {
            return self.exit.clone().unwrap_or(ExitCause::Completed);
        };
        let FailureReport { message, retryable, damaged_step: damaged_checkpoint, .. } =
            report.clone();
        if self.is_alive() {
            return ExitCause::GroupBroken { message };
        }

        match &self.exit {
            Some(ExitCause::Signal { signal, .. }) => {
                ExitCause::Signal { signal: *signal, message }
            }
            Some(ExitCause::Code { code, .. }) => {
                ExitCause::Code { code: *code, message, retryable, damaged_checkpoint }
            }
            Some(ExitCause::Completed | ExitCause::Killed { .. }) | None => {
                ExitCause::Code { code: 1, message, retryable, damaged_checkpoint }
            }
            Some(other) => other.clone(),
        }
    }
}

/// The conclusion drawn from a generation's task outcomes.
#[derive(Clone, Debug)]
pub(super) enum FailureDiagnosis {
    /// Nothing has failed.
    Healthy,
    /// A task has failed and the root cause will be known soon. The string says what the leader is
    /// waiting for.
    Pending(String),
    /// The failure that happened first.
    RootCause(GenerationFailure),
    /// All ranks are alive and waiting for the next generation. Only a previous leader knew why.
    AllRanksWaiting,
}

/// The in-memory state of one generation of a workload.
#[derive(Clone, Debug, Default)]
pub(super) struct Gang {
    pub(super) generation: Generation,
    /// When this leader placed the gang. `None` if a previous leader placed it, in which case this
    /// leader does not know the secret that the generation's ranks share.
    pub(super) placed_at: Option<Millis>,
    /// Task exits and failures, in the order the leader learned of them.
    pub(super) outcomes: Vec<TaskOutcome>,
    /// Whether the tasks must be killed even though the workload is still active.
    pub(super) must_be_killed: bool,
    /// When the leader started waiting for the tasks to exit on their own.
    pub(super) awaiting_exit_since: Option<Millis>,
    /// When the leader first saw that rank 0 had exited after a stop order.
    pub(super) rank_zero_exited_at: Option<Millis>,
    /// When the ranks started reconnecting just to save their state and exit.
    pub(super) final_save_since: Option<Millis>,
    /// Whether the user has been notified that the ranks are slow to connect.
    pub(super) has_reported_slow_connect: bool,
    /// When the next generation started waiting for this one's remaining tasks.
    pub(super) awaiting_cleanup_since: Option<Millis>,
    /// When the leader requested a search of the store for unrecorded checkpoints.
    pub(super) checkpoint_search_started_at: Option<Millis>,
    /// When the leader started waiting for missing numeric fingerprints, which show whether the
    /// ranks compute identical results. Set once all ranks are ready to connect.
    pub(super) awaiting_fingerprints_since: Option<Millis>,
    /// When each replica started accepting requests.
    pub(super) ready_since: BTreeMap<Rank, Millis>,
    /// Whether a replica has been retired since the last one was added, as far as this leader
    /// knows.
    pub(super) has_retired_replica: bool,
    /// Ranks that exited during setup.
    pub(super) failed_setups: BTreeMap<Rank, SetupFailure>,
    /// Ranks whose start order was lost when a worker session closed.
    pub(super) lost_starts: BTreeSet<Rank>,
    /// Ranks on workers that are leaving the cluster. Their exits never count as failures.
    pub(super) leaving_ranks: BTreeMap<Rank, Name>,
    /// Whether the gang is being preempted. If so, a task that does not exit in time is not counted
    /// as a failure.
    pub(super) is_preempted: bool,
    /// Whether this leader has ordered the tasks to stop.
    pub(super) is_stop_ordered: bool,
    /// Why all ranks saved their state and exited before the last step, as reported by rank 0.
    pub(super) stop_cause: Option<StopCause>,
    /// Processes that may become ranks of the next generation.
    pub(super) spares: Vec<SpareProcess>,
    /// Whether a command's program has saved anything in this generation.
    pub(super) has_saved: bool,
    /// The workers of this generation's processes and spares.
    pub(super) warm_workers: BTreeSet<Name>,
    /// The workers of this and earlier generations, as far as this leader knows them.
    pub(super) used_workers: BTreeSet<Name>,
    /// Why the ranks were asked to leave their process group between steps, if they were.
    pub(super) pause_reason: Option<String>,
    /// Workers that the job currently avoids.
    pub(super) excluded_workers: ExcludedWorkers,
    /// When the leader learned of the first lost rank since the gang was last running.
    pub(super) incident_started_at: Option<Millis>,
    /// Step report times and straggler tracking.
    pub(super) progress_monitor: ProgressMonitor,
    /// A slow rank that is to be replaced.
    pub(super) straggler_to_replace: Option<Rank>,
    /// Step timings accumulated since the job's record was last written.
    pub(super) pending_stats: PendingStats,
}

impl Gang {
    pub(super) fn new(generation: Generation, placed_at: Option<Millis>) -> Self {
        Self { generation, placed_at, ..Self::default() }
    }

    /// Remembers the workers of this generation's processes.
    pub(super) fn with_workers(mut self, placements: &[Placement]) -> Self {
        self.warm_workers = placements.iter().map(|placement| placement.worker.clone()).collect();
        self.used_workers.clone_from(&self.warm_workers);
        self
    }

    /// Returns the start times of pending waits. They are shifted after a leader pause, so that no
    /// timeout fires early.
    pub(super) fn timestamps_mut(&mut self) -> impl Iterator<Item = &mut Millis> {
        let outcome_times = self.outcomes.iter_mut().map(|outcome| &mut outcome.observed_at);
        let task_times = outcome_times.chain(self.ready_since.values_mut());
        let wait_starts = [
            &mut self.placed_at,
            &mut self.awaiting_exit_since,
            &mut self.rank_zero_exited_at,
            &mut self.final_save_since,
            &mut self.checkpoint_search_started_at,
            &mut self.awaiting_fingerprints_since,
            &mut self.incident_started_at,
        ];
        task_times
            .chain(wait_starts.into_iter().flatten())
            .chain(self.progress_monitor.timestamps_mut())
    }

    /// Returns whether the task is one of this gang's spares.
    pub(super) fn has_spare(&self, task: &TaskId) -> bool {
        self.spares.iter().any(|spare| spare.task == *task)
    }

    /// Returns whether the rank's worker is leaving the cluster.
    pub(super) fn is_leaving(&self, rank: Rank) -> bool {
        self.leaving_ranks.contains_key(&rank)
    }

    /// Records that the rank's worker is leaving. Returns false if that was already known.
    pub(super) fn mark_leaving(&mut self, rank: Rank, worker: &Name) -> bool {
        self.leaving_ranks.insert(rank, worker.clone()).is_none()
    }

    /// Returns a worker that is leaving or has already left, if any.
    pub(super) fn leaving_worker(&self) -> Option<&Name> {
        self.leaving_ranks.values().next()
    }

    /// Returns the ranks that have exited or are about to, and so cannot join the next generation.
    pub(super) fn terminated_ranks(&self) -> impl Iterator<Item = Rank> {
        self.outcomes.iter().filter(|outcome| !outcome.is_alive()).map(|outcome| outcome.rank)
    }

    /// Returns whether a process has died from an outside cause, even on a leaving worker.
    pub(super) fn has_lost_process(&self) -> bool {
        self.outcomes.iter().filter_map(|outcome| outcome.exit.as_ref()).any(is_external_cause)
    }

    /// Returns whether any rank is alive and waiting for the next generation.
    pub(super) fn has_waiting_rank(&self) -> bool {
        self.outcomes.iter().any(TaskOutcome::is_alive)
    }

    /// Returns the failure of a process that found its checkpoint corrupt, regardless of how it
    /// then exited.
    pub(super) fn damaged_checkpoint_failure(&self) -> Option<GenerationFailure> {
        self.outcomes.iter().find_map(|outcome| {
            let mut failure = self.build_failure(outcome);
            if let Some(FailureReport {
                message,
                retryable,
                damaged_step: damaged_checkpoint @ Some(_),
                ..
            }) = outcome.report.clone()
            {
                failure.cause = ExitCause::Code { code: 1, message, retryable, damaged_checkpoint };
            }
            matches!(failure.cause, ExitCause::Code { damaged_checkpoint: Some(_), .. })
                .then_some(failure)
        })
    }

    /// Returns the ranks that surviving ranks blame for breaking the process group.
    pub(super) fn ranks_blamed_by_survivors(&self) -> Vec<Rank> {
        self.outcomes
            .iter()
            .filter(|outcome| outcome.is_alive())
            .filter_map(TaskOutcome::blamed_rank)
            .collect()
    }

    /// Returns the rank blamed most often. Used when the group broke but every rank is alive.
    pub(super) fn most_blamed_rank(&self) -> Option<Rank> {
        let blamed_ranks: Vec<Rank> =
            self.outcomes.iter().filter_map(TaskOutcome::blamed_rank).collect();
        let votes = |rank: Rank| blamed_ranks.iter().filter(|other| **other == rank).count();
        blamed_ranks.iter().copied().max_by_key(|rank| (votes(*rank), std::cmp::Reverse(*rank)))
    }

    /// Returns whether an outcome is only a side effect of preemption or of a worker leaving. This
    /// covers ranks on that worker, ranks that blame them, and every rank once the gang has saved
    /// its state after a stop order. The remaining ranks of a broken replica group count too.
    fn is_expected_exit(&self, outcome: &TaskOutcome) -> bool {
        // A non-retryable failure counts even if it blames a leaving rank.
        let is_permanent = outcome.report.as_ref().is_some_and(|report| !report.retryable);
        self.is_leaving(outcome.rank)
            || outcome.has_lost_group
            || !is_permanent
                && outcome.blamed_rank().is_some_and(|blamed_rank| self.is_leaving(blamed_rank))
            || !is_permanent && self.is_preempted
            || self.stop_cause == Some(StopCause::Order)
    }

    /// Returns whether a rank has failed, so that the others cannot continue.
    pub(super) fn is_broken(&self) -> bool {
        self.outcomes.iter().any(TaskOutcome::is_failure)
    }

    /// Returns whether the gang was placed by this leader rather than inherited.
    pub(super) fn is_placed_by_this_leader(&self) -> bool {
        self.placed_at.is_some()
    }

    /// Fails the task at `placement` if the gang has been starting for longer than the start
    /// timeout plus `extra_ms`. The timeout restarts whenever a task reports progress.
    pub(super) fn fail_if_start_timed_out(
        &mut self,
        placement: &Placement,
        now: Millis,
        extra_ms: u64,
    ) {
        let timeout_ms = START_TIMEOUT_MS.saturating_add(extra_ms);
        let is_overdue = |since: Millis| now.since(since) >= timeout_ms;
        if self.placed_at.is_some_and(is_overdue)
            && self.progress_monitor.last_report_at().is_none_or(is_overdue)
        {
            let minutes = timeout_ms / 60_000;
            let reason = format!("it did not run within {minutes} minutes");
            self.record_exit(
                placement.rank,
                &placement.worker,
                ExitCause::not_started(reason),
                now,
            );
        }
    }

    /// Returns the outcome of `rank`, inserting an empty one if needed.
    fn get_or_insert_outcome(
        &mut self,
        rank: Rank,
        worker: &Name,
        now: Millis,
    ) -> &mut TaskOutcome {
        let index =
            self.outcomes.iter().position(|outcome| outcome.rank == rank).unwrap_or_else(|| {
                let worker = worker.clone();
                let report = None;
                let exit = None;
                self.outcomes.push(TaskOutcome {
                    rank,
                    worker,
                    observed_at: now,
                    report,
                    exit,
                    held_state: false,
                    is_hardware_error: false,
                    has_lost_group: false,
                });
                self.outcomes.len() - 1
            });
        &mut self.outcomes[index]
    }

    /// Records a task's exit. The first reported cause wins.
    pub(super) fn record_exit(&mut self, rank: Rank, worker: &Name, cause: ExitCause, now: Millis) {
        self.get_or_insert_outcome(rank, worker, now)
            .exit
            .get_or_insert_with(|| truncate_cause_message(cause));
    }

    /// Records that a rank must end with its replica group, which is not a failure of its own.
    pub(super) fn record_group_loss(&mut self, placement: &Placement, now: Millis) {
        let outcome = self.get_or_insert_outcome(placement.rank, &placement.worker, now);
        let reason = "its replica group has lost a process".to_owned();
        outcome.exit = Some(ExitCause::Killed { reason });
        outcome.has_lost_group = true;
    }

    /// Records a task's report that it cannot continue. Only an inferred report is overwritten.
    pub(super) fn record_failure(
        &mut self,
        rank: Rank,
        worker: &Name,
        report: FailureReport,
        now: Millis,
    ) {
        let report = FailureReport { message: truncate_for_record(&report.message), ..report };
        let existing_report = &mut self.get_or_insert_outcome(rank, worker, now).report;
        if existing_report.as_ref().is_none_or(|existing_report| existing_report.is_inferred) {
            *existing_report = Some(report);
        }
    }

    /// Forgets ranks that are no longer in the record.
    pub(super) fn remove_ranks(&mut self, ranks: &BTreeSet<Rank>) {
        self.outcomes.retain(|outcome| !ranks.contains(&outcome.rank));
        self.leaving_ranks.retain(|rank, _| !ranks.contains(rank));
        self.failed_setups.retain(|rank, _| !ranks.contains(rank));
        self.lost_starts.retain(|rank| !ranks.contains(rank));
    }

    /// Clears the outcome of a rank that was presumed lost with its worker but is still running.
    pub(super) fn mark_reconnected(&mut self, rank: Rank) {
        let is_lost =
            |outcome: &TaskOutcome| matches!(outcome.exit, Some(ExitCause::WorkerLost { .. }));
        self.outcomes.retain(|outcome| outcome.rank != rank || !is_lost(outcome));
    }

    /// Returns how the rank exited, if it has.
    pub(super) fn exit_cause(&self, rank: Rank) -> Option<&ExitCause> {
        self.outcomes.iter().find(|outcome| outcome.rank == rank)?.exit.as_ref()
    }

    /// Returns the ranks that exited without an error.
    pub(super) fn completed_ranks(&self) -> impl Iterator<Item = Rank> {
        let has_completed = |outcome: &&TaskOutcome| {
            !outcome.is_failure() && outcome.exit == Some(ExitCause::Completed)
        };
        self.outcomes.iter().filter(has_completed).map(|outcome| outcome.rank)
    }

    /// Returns task failures in the order the leader learned of them, omitting those caused by a
    /// worker leaving.
    pub(super) fn failures(&self) -> impl Iterator<Item = GenerationFailure> {
        let is_real_failure =
            |outcome: &&TaskOutcome| outcome.is_failure() && !self.is_expected_exit(outcome);
        self.outcomes.iter().filter(is_real_failure).map(|outcome| self.build_failure(outcome))
    }

    /// Determines which failure came first, ignoring those caused by a worker leaving.
    ///
    /// A rank that blames a peer is probably not the root cause, so the leader waits up to
    /// `timeout_ms` for the peer to exit. If the peer's worker has vanished, its lease expires
    /// within that time, and the peer is reported as lost. The leader likewise waits for the exit
    /// of a rank that reported a failure of its own.
    pub(super) fn diagnose_failure(
        &self,
        running_placements: &[Placement],
        now: Millis,
        timeout_ms: u64,
    ) -> FailureDiagnosis {
        let is_real_failure =
            |outcome: &&TaskOutcome| outcome.is_failure() && !self.is_expected_exit(outcome);
        let (inferred_failures, failures): (Vec<&TaskOutcome>, Vec<&TaskOutcome>) =
            self.outcomes.iter().filter(is_real_failure).partition(|outcome| outcome.is_inferred());
        let has_timed_out = |outcome: &TaskOutcome| now.since(outcome.observed_at) >= timeout_ms;
        let are_all_waiting = self.outcomes.iter().filter(|outcome| outcome.is_alive()).count()
            == running_placements.len();

        let Some(first_failure) = failures.first() else {
            return match inferred_failures.first() {
                None => FailureDiagnosis::Healthy,
                Some(first_failure) if are_all_waiting || has_timed_out(first_failure) => {
                    FailureDiagnosis::AllRanksWaiting
                }
                Some(_) => FailureDiagnosis::Pending(
                    "some ranks stopped training; waiting to learn why".into(),
                ),
            };
        };

        // Prefer a dead process over a live rank that reported earlier. Peers may notice a crash
        // before the crashed process's worker reports it.
        let failures_without_blame =
            failures.iter().filter(|outcome| outcome.blamed_rank().is_none());
        if let Some(primary_failure) =
            failures_without_blame.min_by_key(|outcome| outcome.is_alive())
        {
            // Unless all ranks are waiting, another one may have exited and caused this failure.
            let is_confirmed = primary_failure.exit.is_some()
                || primary_failure.is_alive() && are_all_waiting
                || has_timed_out(primary_failure);
            return match is_confirmed {
                true => FailureDiagnosis::RootCause(self.build_failure(primary_failure)),
                false if primary_failure.is_alive() => {
                    let rank = primary_failure.rank.0;
                    FailureDiagnosis::Pending(format!(
                        "rank {rank} lost its group; waiting to learn why"
                    ))
                }
                false => {
                    let rank = primary_failure.rank.0;
                    FailureDiagnosis::Pending(format!(
                        "rank {rank} failed; waiting for its process to exit"
                    ))
                }
            };
        }

        // A blamed rank that is itself waiting has nothing more to report.
        let has_exited_or_is_waiting = |rank| {
            let outcome = self.outcomes.iter().find(|outcome| outcome.rank == rank);
            outcome.is_some_and(|outcome| outcome.exit.is_some() || outcome.is_alive())
        };
        let is_awaited = |rank: &Rank| {
            !has_exited_or_is_waiting(*rank)
                && running_placements.iter().any(|placement| placement.rank == *rank)
        };
        let unresolved_blame = failures.iter().find_map(|outcome| {
            Some((outcome.rank.0, outcome.blamed_rank().filter(is_awaited)?.0))
        });

        match unresolved_blame {
            Some((reporting_rank, blamed_rank)) if !has_timed_out(first_failure) => {
                FailureDiagnosis::Pending(format!(
                    "rank {reporting_rank} lost rank {blamed_rank}; waiting to learn what happened to it"
                ))
            }
            _ => FailureDiagnosis::RootCause(self.build_failure(first_failure)),
        }
    }

    fn build_failure(&self, outcome: &TaskOutcome) -> GenerationFailure {
        let cause = outcome.cause();
        let is_lost = |other: &&TaskOutcome| {
            other.worker == outcome.worker
                && matches!(other.exit, Some(ExitCause::WorkerLost { .. }))
        };
        let lost_multiple_ranks = matches!(cause, ExitCause::WorkerLost { .. })
            && self.outcomes.iter().filter(is_lost).count() > 1;

        GenerationFailure {
            generation: self.generation,
            rank: (!lost_multiple_ranks).then_some(outcome.rank),
            worker: outcome.worker.clone(),
            cause,
            time_ms: outcome.observed_at.0,
        }
    }
}

/// Returns whether the process died from an outside cause: a lost worker or SIGKILL.
pub(super) fn is_external_cause(cause: &ExitCause) -> bool {
    matches!(cause, ExitCause::WorkerLost { .. } | ExitCause::Signal { signal: 9, .. })
}

fn truncate_cause_message(mut cause: ExitCause) -> ExitCause {
    match &mut cause {
        ExitCause::Completed | ExitCause::OutOfMemory { .. } => {}
        ExitCause::Code { message: text, .. }
        | ExitCause::Signal { message: text, .. }
        | ExitCause::GroupBroken { message: text }
        | ExitCause::Killed { reason: text }
        | ExitCause::WorkerLost { reason: text }
        | ExitCause::NotStarted { reason: text, .. } => *text = truncate_for_record(text),
    }
    cause
}

/// Why a gang forms a new process group.
pub(super) enum RegroupReason {
    /// A rank was lost, or the group broke.
    Failed(GenerationFailure),
    /// The group does not exist, or a worker left. Not counted as a failure.
    Broken(String),
    /// The group is healthy, but there is capacity for more ranks or a worker is about to leave.
    Reshape(String),
}
