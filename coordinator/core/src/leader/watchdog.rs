//! Detects hung gangs and stragglers. A gang is the set of a job's ranks, and each restart or
//! regrouping of it is a new generation.
//!
//! There is no fixed step timeout, because a step may take minutes or milliseconds. A gang is hung
//! if it has been silent for many times its longest interval between steps. The ranks' flight logs
//! (records of their recent operations) are then compared, and the rank that the others wait for is
//! replaced. A rank that is slower than the others for many steps is reported, and replaced if the
//! job's policy says so.
//!
//! A user's program may do anything between two steps, so its hangs are only reported unless the
//! user has set a timeout.

use std::collections::BTreeSet;

use api::ids::{Generation, Name, Rank};
use api::job::{RecoveryPolicy, StragglerPolicy};
use api::protocol::events::{JobEvent, StepMetrics};
use api::protocol::session::{ExitCause, RankReport};
use api::queue::WaitCause;
use api::records::{Phase, PhaseChange, WaitReason};

use super::Leader;
use super::gang::{FailureReport, Gang};
use super::goodput::push_history_entry;
use super::index::{Job, Workload};
use crate::decision::{Effect, Millis};
use crate::draft::DecisionBuilder;
use crate::text::{format_count, training_status_reason};

/// A gang is hung after this multiple of its longest interval between steps.
const HANG_INTERVAL_FACTOR: u64 = 10;
/// Validation and the final save get this multiple of `recovery.hang_min`, because step times do
/// not predict their duration.
const BUSY_TIMEOUT_FACTOR: u64 = 60;
/// A rank gets this multiple of the hang timeout to obey a reconnect order.
const RECONNECT_TIMEOUT_FACTOR: u64 = 4;
/// Number of step intervals to observe before the timeout is based on them.
const MIN_INTERVAL_SAMPLES: u64 = 3;
/// Waits between two steps that last this long are shown in the job's status.
const MIN_REPORTED_WAIT_MS: u64 = 2_000;
/// A task stops counting as waiting for the object store if it has not reported the wait for this
/// long.
const STORE_REPORT_VALID_MS: u64 = 15_000;
/// How long the comparison of the flight logs may take before the gang restarts without it.
const DIAGNOSIS_WAIT_MS: u64 = 15_000;
/// A rank is slow if its microbatches take this multiple of the median over all ranks.
const STRAGGLER_RATIO: f64 = 1.5;
/// A rank is a straggler once it has been slow for this many consecutive steps, and for at least
/// `recovery.straggler_min`.
const STRAGGLER_MIN_STEPS: u64 = 20;
/// The activity that rank 0 of a built-in job reports before it validates.
const BUSY_WITH_VALIDATION: &str = "validation";

/// Tracks the timing of a gang's step reports.
#[derive(Clone, Debug, Default)]
pub(super) struct ProgressMonitor {
    last_progress_at: Option<Millis>,
    longest_interval_ms: u64,
    interval_count: u64,
    /// The gang's current activity other than training steps, such as validation.
    busy_with: Option<String>,
    /// Whether a validation is in progress. Unlike `busy_with`, this outlasts a wait for the store.
    is_validating: bool,
    /// When a task last reported that it waits for the store, unless a step has followed.
    store_wait_reported_at: Option<Millis>,
    /// Like `store_wait_reported_at`, but ignores waits for input, which risk no unsaved results.
    save_wait_reported_at: Option<Millis>,
    /// Whether the gang was busy when the previous generation stopped.
    was_busy: bool,
    /// Whether the user has been warned about the current hang.
    is_hang_reported: bool,
    /// When the flight logs were requested.
    diagnosis_requested_at: Option<Millis>,
    /// How often the hang deadline has been extended since the last step because the leader process
    /// itself was paused.
    extension_count: u32,
    straggler: Option<Straggler>,
    /// Slow ranks of this generation that were reported.
    reported_stragglers: BTreeSet<Rank>,
    /// The rank that is to be replaced, and for how many steps in a row it has not been slow.
    pending_replacement: Option<(Rank, u64)>,
}

/// The slowest rank of the last steps.
#[derive(Clone, Debug)]
struct Straggler {
    rank: Rank,
    since: Millis,
    /// The number of consecutive steps in which the rank was slow.
    steps: u64,
    /// The rank's latest microbatch time divided by the median over all ranks.
    ratio: f64,
}

impl ProgressMonitor {
    /// Records that a step or a validation was reported.
    pub(super) fn record_progress(&mut self, now: Millis) {
        self.store_wait_reported_at = None;
        self.save_wait_reported_at = None;
        self.is_validating = false;
        let was_busy = self.busy_with.take().is_some();
        if let Some(last_progress_at) = self.last_progress_at.replace(now).filter(|_| !was_busy) {
            self.longest_interval_ms = self.longest_interval_ms.max(now.since(last_progress_at));
            self.interval_count += 1;
        }
        self.diagnosis_requested_at = None;
        self.extension_count = 0;
        self.is_hang_reported = false;
        self.was_busy = false;
    }

    /// Returns whether another leader pause may extend the deadline, and counts it if so. Allows at
    /// most `max_extensions` in a row.
    pub(super) fn try_extend_deadline(&mut self, max_extensions: u32) -> bool {
        let can_extend = self.extension_count < max_extensions;
        self.extension_count += u32::from(can_extend);
        can_extend
    }

    /// Returns the timestamps from which deadlines are measured, so that the caller can shift them.
    pub(super) fn timestamps_mut(&mut self) -> impl IntoIterator<Item = &mut Millis> {
        self.last_progress_at
            .iter_mut()
            .chain(&mut self.diagnosis_requested_at)
            .chain(&mut self.store_wait_reported_at)
            .chain(&mut self.save_wait_reported_at)
    }

    /// Records the start of `activity`, which may take much longer than a step.
    pub(super) fn record_busy(&mut self, now: Millis, activity: String) {
        let is_store_wait =
            activity == RankReport::BUSY_WITH_STORE || activity == RankReport::BUSY_WITH_INPUT;
        if !is_store_wait {
            self.is_validating = activity == BUSY_WITH_VALIDATION;
        }
        if !is_store_wait || !self.waits_for_store(now) {
            self.last_progress_at = Some(now);
        }
        self.store_wait_reported_at = is_store_wait.then_some(now);
        if activity != RankReport::BUSY_WITH_INPUT {
            self.save_wait_reported_at = self.store_wait_reported_at;
        }
        self.diagnosis_requested_at = None;
        self.busy_with = Some(activity);
    }

    /// Returns when a task last reported progress, or that it is waiting for the store.
    pub(super) fn last_report_at(&self) -> Option<Millis> {
        self.last_progress_at.max(self.store_wait_reported_at)
    }

    pub(super) fn waits_to_save(&self, now: Millis) -> bool {
        self.save_wait_reported_at
            .is_some_and(|reported_at| now.since(reported_at) < STORE_REPORT_VALID_MS)
    }

    fn waits_for_store(&self, now: Millis) -> bool {
        self.store_wait_reported_at
            .is_some_and(|reported_at| now.since(reported_at) < STORE_REPORT_VALID_MS)
    }

    /// Returns the activity that delays the next step, once it has lasted long enough to report.
    fn blocking_activity(&self, now: Millis) -> Option<&str> {
        let is_worth_reporting = self
            .last_progress_at
            .is_some_and(|last_progress_at| now.since(last_progress_at) >= MIN_REPORTED_WAIT_MS);
        self.busy_with.as_deref().filter(|_| is_worth_reporting)
    }

    /// Returns a monitor that keeps the observed step intervals but ignores the gap between
    /// generations.
    pub(super) fn for_next_generation(&self) -> Self {
        let was_busy = self.was_busy || self.busy_with.is_some();
        Self {
            longest_interval_ms: self.longest_interval_ms,
            interval_count: self.interval_count,
            was_busy,
            ..Self::default()
        }
    }

    /// Returns how long the gang has been silent, if it counts as hung.
    fn hang_duration_ms(&self, now: Millis, hang_min_ms: u64) -> Option<u64> {
        let silent_ms = now.since(self.last_report_at()?);
        // Use the long timeout while the gang is busy or too few intervals are known, as at the
        // start or after a leader change.
        let timeout_ms = match self.busy_with.is_some()
            || self.interval_count < MIN_INTERVAL_SAMPLES
        {
            true => hang_min_ms.saturating_mul(BUSY_TIMEOUT_FACTOR),
            false => hang_min_ms.max(self.longest_interval_ms.saturating_mul(HANG_INTERVAL_FACTOR)),
        };
        (hang_min_ms > 0 && silent_ms >= timeout_ms && !self.is_hang_reported).then_some(silent_ms)
    }

    /// Returns how long a rank may take to obey a reconnect order. A user's program finishes its
    /// current activity first.
    pub(super) fn reconnect_timeout_ms(&self, hang_min_ms: u64, is_program: bool) -> u64 {
        let factor = if is_program && self.was_busy {
            BUSY_TIMEOUT_FACTOR
        } else {
            RECONNECT_TIMEOUT_FACTOR
        };
        hang_min_ms
            .max(self.longest_interval_ms.saturating_mul(HANG_INTERVAL_FACTOR))
            .saturating_mul(factor)
    }

    /// Notes which rank was the slowest in a step.
    pub(super) fn track_straggler(&mut self, metrics: &StepMetrics, now: Millis) {
        let slow_rank = metrics.slowest.filter(|slowest| slowest.ratio >= STRAGGLER_RATIO);
        if let Some((rank, fast_steps)) = &mut self.pending_replacement {
            *fast_steps = match slow_rank.is_some_and(|slow_rank| slow_rank.rank == *rank) {
                true => 0,
                false => fast_steps.saturating_add(1),
            };
        }

        let Some(slow_rank) = slow_rank else { return self.straggler = None };
        match &mut self.straggler {
            Some(straggler) if straggler.rank == slow_rank.rank => {
                straggler.steps += 1;
                straggler.ratio = slow_rank.ratio;
            }
            tracked_straggler => {
                let rank = slow_rank.rank;
                let ratio = slow_rank.ratio;
                *tracked_straggler = Some(Straggler { rank, since: now, steps: 1, ratio });
            }
        }
    }
}

impl Gang {
    /// Returns whether a stop is waiting for a validation. The ranks report that as a wait for the
    /// store, because no other report makes their workers extend the stop timeout.
    fn validates_before_stop(&self, workload: &Workload) -> bool {
        let is_asked_to_stop = self.is_stop_ordered || self.leaving_worker().is_some();
        is_asked_to_stop && workload.is_built_in_job() && self.progress_monitor.is_validating
    }

    /// Returns whether the rank marked for replacement has caught up before its replacement
    /// started.
    fn has_straggler_recovered(&self) -> bool {
        let rank_to_replace = self.straggler_to_replace.filter(|_| self.pause_reason.is_none());
        let is_fast = |(rank, fast_steps): (Rank, u64)| {
            Some(rank) == rank_to_replace && fast_steps >= STRAGGLER_MIN_STEPS
        };
        self.progress_monitor.pending_replacement.is_some_and(is_fast)
    }
}

impl Job<'_> {
    fn only_reports_hangs(&self) -> bool {
        self.is_user_program() && self.recovery().hang_min.as_millis() == 0
    }
}

impl Leader {
    /// Checks a running gang for hangs and stragglers. Returns true if the job's record changed.
    pub(super) fn check_progress(&mut self, draft: &mut DecisionBuilder, job: Job<'_>) -> bool {
        let now = self.now;
        let hang_min = match job.only_reports_hangs() {
            true => RecoveryPolicy::default().hang_min,
            false => job.recovery().hang_min,
        };
        let job_id = &job.id;
        let hang_min_ms = hang_min.as_millis();
        let Some(gang) = self.gangs.get_mut(job_id) else { return false };

        // A new leader has no step history, so it measures from now.
        gang.progress_monitor.last_progress_at.get_or_insert(now);
        let generation = gang.generation;
        let Some(silent_ms) = gang.progress_monitor.hang_duration_ms(now, hang_min_ms) else {
            return self.report_straggler(draft, job);
        };

        match gang.progress_monitor.diagnosis_requested_at {
            None => {
                gang.progress_monitor.diagnosis_requested_at = Some(now);
                let text = format!(
                    "no step for {} s (the longest previous pause was {} ms): comparing the \
                     flight logs of the ranks",
                    silent_ms / 1000,
                    gang.progress_monitor.longest_interval_ms
                );
                draft.explain_wait(job_id, &text);
                draft.publish_note(job_id, generation, None, text);
                draft.push_effect(Effect::Diagnose { job: job_id.clone(), generation });
            }
            Some(diagnosis_requested_at)
                if now.since(diagnosis_requested_at) >= DIAGNOSIS_WAIT_MS =>
            {
                let text = "the flight logs could not be compared in time".to_owned();
                self.handle_diagnosis(draft, job_id, generation, None, text);
            }
            Some(_) => {}
        }
        false
    }

    /// Updates a running job's status when it starts or stops waiting. Returns true if the record
    /// changed.
    pub(super) fn update_wait_reason(&mut self, draft: &mut DecisionBuilder, job: Job<'_>) -> bool {
        let now = self.now;
        let blocking_activity = self.gangs.get(&job.id).and_then(|gang| {
            let activity = gang.progress_monitor.blocking_activity(now)?;
            Some(if gang.validates_before_stop(&job) { BUSY_WITH_VALIDATION } else { activity })
        });
        let reason = match blocking_activity {
            Some(activity) => format!("waiting for {activity}"),
            None if job.status.wait.is_some() => training_status_reason(job.gang().len()),
            None => return false,
        };
        if job.phase() != Phase::Running || job.status.reason == reason {
            return false;
        }

        let wait = blocking_activity
            .map(|_| WaitReason { cause: WaitCause::Soon, reason: reason.clone() });
        if wait.is_some() {
            // The job may be waiting because the store is full, so delete its obsolete checkpoints.
            draft.collect_garbage(&job.id);
        }
        self.update_status(draft, &job, |status| (status.reason, status.wait) = (reason, wait));
        true
    }

    /// Shows in the workload's status that a task is waiting for the store. Returns whether time
    /// limits are suspended, because the task may hold the only copy of its results.
    pub(super) fn update_store_wait(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
    ) -> bool {
        if workload.phase() == Phase::Starting && workload.as_job().is_some() {
            self.update_start_reason(draft, workload);
        }

        let now = self.now;
        let gang = self.gangs.get_mut(&workload.id).filter(|_| workload.phase().is_active());
        let Some(gang) = gang else { return false };

        let is_stopping = workload.phase() == Phase::Stopping;
        let shown_activity = workload.status.reason.strip_prefix("waiting for ");
        let shows_validation = is_stopping && shown_activity == Some(BUSY_WITH_VALIDATION);
        if gang.progress_monitor.store_wait_reported_at.is_none() && !shows_validation {
            return false;
        }

        let is_waiting = gang.progress_monitor.waits_for_store(now);
        let is_validating = is_waiting && gang.validates_before_stop(workload);
        let suspends_limits = gang.progress_monitor.waits_to_save(now);
        // A built-in job cannot complete a save without rank 0, whatever the others report.
        let has_lost_rank_zero = workload.is_built_in_job()
            && gang.outcomes.iter().any(|it| it.rank == Rank(0) && it.exit.is_some());
        if is_stopping && suspends_limits && !has_lost_rank_zero {
            // Restart the shutdown timeout, so that the task is not killed while it waits.
            gang.awaiting_exit_since = Some(now);
        }

        // Leave the reason alone in two cases: `update_wait_reason` sets it for a running training
        // job, and a gang that is shutting down after a failure must keep showing that failure.
        let sets_reason =
            is_stopping || workload.as_job().is_none() && gang.awaiting_exit_since.is_none();
        let is_reason_outdated =
            is_waiting != workload.status.wait.is_some() || is_validating != shows_validation;
        if sets_reason && is_reason_outdated {
            let reason = match (is_waiting, is_stopping) {
                (true, _) if is_validating => format!("waiting for {BUSY_WITH_VALIDATION}"),
                (true, _) => format!("waiting for {}", RankReport::BUSY_WITH_STORE),
                (false, true) => workload.describe_shutdown().to_string(),
                (false, false) => format_count(workload.gang().len(), "process"),
            };
            self.update_status(draft, workload, |status| {
                status.wait = is_waiting
                    .then(|| WaitReason { cause: WaitCause::Soon, reason: reason.clone() });
                status.reason = reason;
            });
        }
        suspends_limits
    }

    /// Shows whether a starting job waits for the store, as it may while it prepares its data.
    /// Any other reason, such as a lost rank, stays.
    fn update_start_reason(&mut self, draft: &mut DecisionBuilder, job: &Workload) {
        let gang = self.gangs.get(&job.id);
        let is_waiting = gang.is_some_and(|gang| gang.progress_monitor.waits_for_store(self.now));
        let wait_reason = format!("waiting for {}", RankReport::BUSY_WITH_STORE);

        if is_waiting && job.status.reason == job.describe_start(job.gang()) {
            self.update_status(draft, job, |status| {
                status.reason.clone_from(&wait_reason);
                status.wait = Some(WaitReason { cause: WaitCause::Soon, reason: wait_reason });
            });
        } else if !is_waiting && job.status.reason == wait_reason {
            self.update_status(draft, job, |status| status.reason = job.describe_start(job.gang()));
        }
    }

    /// Reports a persistently slow rank, and marks it for replacement if the policy says so.
    /// Returns true if the job's record changed.
    fn report_straggler(&mut self, draft: &mut DecisionBuilder, job: Job<'_>) -> bool {
        let now = self.now;
        let job_id = &job.id;
        let policy = job.recovery().stragglers;
        let Some(gang) = self.gangs.get_mut(job_id) else { return false };
        let generation = gang.generation;

        if gang.has_straggler_recovered() {
            let rank = gang.straggler_to_replace.take();
            gang.progress_monitor.pending_replacement = None;
            // Allow a new report if the rank becomes slow again.
            gang.progress_monitor
                .reported_stragglers
                .retain(|reported_rank| Some(*reported_rank) != rank);
            let text = format!(
                "it has been as fast as the others for {STRAGGLER_MIN_STEPS} steps: it will not be replaced"
            );
            draft.publish_note(job_id, generation, rank, text);
        }

        let Some(Straggler { rank, since, steps, ratio }) = gang.progress_monitor.straggler.clone()
        else {
            return false;
        };
        let min_duration_ms = job.recovery().straggler_min.as_millis();
        let is_persistent = now.since(since) >= min_duration_ms && steps >= STRAGGLER_MIN_STEPS;
        if !is_persistent
            || policy == StragglerPolicy::Ignore
            || !gang.progress_monitor.reported_stragglers.insert(rank)
        {
            return false;
        }

        let worker = job.gang().iter().find(|placement| placement.rank == rank);
        let worker = worker.map(|placement| placement.worker.to_string()).unwrap_or_default();
        let advice = match policy {
            StragglerPolicy::Replace => "it is replaced as soon as another process is ready",
            _ if job.is_user_program() => "drain its worker to move it",
            _ => "set recovery.stragglers = \"replace\" to replace such ranks",
        };
        let text = format!(
            "rank {} on `{worker}` has been {ratio:.1} times as slow as the median rank for \
             {steps} steps: {advice}",
            rank.0
        );

        if policy == StragglerPolicy::Replace {
            gang.straggler_to_replace = Some(rank);
            gang.progress_monitor.pending_replacement = Some((rank, 0));
        }
        draft.publish_note(job_id, generation, Some(rank), text.clone());
        self.update_status(draft, &job, |status| {
            let time_ms = now.0;
            let phase = status.phase;
            push_history_entry(
                &mut status.history,
                PhaseChange { time_ms, generation, phase, text },
            );
        });
        true
    }

    /// Handles the result of comparing a hung gang's flight logs, by replacing the rank that the
    /// others wait for.
    pub(super) fn handle_diagnosis(
        &mut self,
        draft: &mut DecisionBuilder,
        job_id: &Name,
        generation: Generation,
        suspect: Option<Rank>,
        text: String,
    ) {
        let now = self.now;
        let workload = self.index.get(job_id).filter(|job| job.generation() == generation);
        let placements =
            Vec::from_iter(workload.into_iter().flat_map(|job| job.active_placements().cloned()));

        // The comparison may blame a finished rank, because it has no flight log. No rank waits for
        // a finished one, so blame the first rank that is still running instead.
        let is_exit_stalled = workload.is_some_and(|job| !job.status.completed_ranks.is_empty())
            && placements.iter().all(|placement| Some(placement.rank) != suspect);
        let (suspect, text) = match placements.first().filter(|_| is_exit_stalled) {
            Some(stalled_placement) => (
                Some(stalled_placement.rank),
                "it is still running after other ranks have finished".into(),
            ),
            None => (suspect, text),
        };

        let is_report_only =
            workload.is_some_and(|it| it.as_job().is_none_or(|job| job.only_reports_hangs()));
        let awaits_diagnosis = |gang: &&mut Gang| {
            gang.progress_monitor.diagnosis_requested_at.is_some() && gang.generation == generation
        };
        let Some(gang) =
            self.gangs.get_mut(job_id).filter(awaits_diagnosis).filter(|_| !placements.is_empty())
        else {
            return draft
                .explain_inaction(format!("ignored a stale flight log comparison for `{job_id}`"));
        };

        if is_report_only {
            gang.progress_monitor.diagnosis_requested_at = None;
            gang.progress_monitor.is_hang_reported = true;
            let silent_seconds = gang
                .progress_monitor
                .last_progress_at
                .map_or(0, |last_progress_at| now.since(last_progress_at))
                / 1000;
            let text = format!(
                "warning: no step for {silent_seconds} s: {text}; with --hang-min, a rank that hangs is replaced"
            );
            let note = JobEvent::Note { generation, rank: suspect, text, is_warning: true };
            return draft.publish(job_id, note);
        }

        gang.progress_monitor.diagnosis_requested_at = None;
        gang.progress_monitor.last_progress_at = None;
        draft.publish_note(job_id, generation, suspect, format!("training hangs: {text}"));
        // A suspect that is not a rank of the gang is ignored.
        match placements.iter().find(|placement| Some(placement.rank) == suspect) {
            Some(placement) => {
                let reason = format!("training hangs because of this rank: {text}");
                let cause = ExitCause::Killed { reason: reason.clone() };
                gang.record_exit(placement.rank, &placement.worker, cause, now);
                self.workers.record_suspicious_exit(&placement.worker, job_id, &reason, self.now);
            }
            // Without a suspect, make all ranks reconnect. If the hang keeps recurring, the job
            // eventually fails for lack of progress.
            None => {
                let report = FailureReport {
                    message: format!("training hangs: {text}"),
                    retryable: true,
                    is_alive: true,
                    ..FailureReport::default()
                };
                for placement in &placements {
                    gang.record_failure(placement.rank, &placement.worker, report.clone(), now);
                }
            }
        }
    }
}
