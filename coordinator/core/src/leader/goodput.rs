//! Goodput accounting: how a job's ranks spent their time and what it cost. Also maintains the
//! job's history.
//!
//! Steps are not persisted individually. Their times accumulate here and are written with the job's
//! next change, or after ten seconds. If the leader dies first, that time counts as `other`.

use std::collections::BTreeMap;

use api::ids::{Name, Step};
use api::price::SlotRate;
use api::protocol::events::StepTime;
use api::records::{self, Goodput, GpuUse, JobStatus, Phase, PhaseChange};
use api::spec::WorkloadSpec;

use super::Leader;
use super::index::Workload;
use crate::decision::Millis;
use crate::draft::DecisionBuilder;

/// How many of the newest history entries a record retains. Each restart adds two.
const MAX_HISTORY_ENTRIES: usize = 512;
/// The history limit for replicas. They can run for years, and each update or scaling event writes
/// their record several times.
const MAX_REPLICA_HISTORY_ENTRIES: usize = 64;
/// How often a running job's step times are written to its record.
const FLUSH_INTERVAL_MS: u64 = 10_000;
/// Maximum length of a history entry's text, in bytes.
const MAX_HISTORY_TEXT_BYTES: usize = 512;

/// Statistics accumulated since the record was last written. Step times are in seconds per rank.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingStats {
    steps: u64,
    useful_secs: f64,
    communication_secs: f64,
    network_secs: f64,
    checkpoint_secs: f64,
    /// The last step that was reported, and when.
    last_step: Option<(Step, Millis)>,
    /// The time since the last reported step, summed over ranks, as of the last write. That write
    /// counted it as `other_ms`, but it may turn out to belong to the step that was in progress.
    provisional_ms: u64,
    /// The latest value of each newly reported metric, shown in job listings.
    pub(super) metrics: BTreeMap<String, f64>,
    /// How well the newest step used the GPUs.
    pub(super) gpu: Option<Box<GpuUse>>,
    /// The number of newly reported requests to replicas.
    pub(super) requests: u64,
}

impl PendingStats {
    /// Adds the timings of a reported step.
    pub(super) fn step(&mut self, step: Step, time: &StepTime, now: Millis) {
        self.steps += 1;
        // The times are rank 0's own, except for the communication mean, which covers all ranks.
        let total_secs = sanitize_seconds(time.compute)
            + sanitize_seconds(time.data)
            + sanitize_seconds(time.communication);
        let wait_secs =
            sanitize_seconds(time.communication_mean.unwrap_or(time.communication)).min(total_secs);
        self.useful_secs += total_secs - wait_secs;
        self.communication_secs += wait_secs;
        self.network_secs += sanitize_seconds(time.network.unwrap_or(0.0)).min(wait_secs);
        self.checkpoint_secs += sanitize_seconds(time.checkpoint);
        self.last_step = Some((step, now));
    }
}

/// Replaces a negative or non-finite duration with zero.
fn sanitize_seconds(seconds: f64) -> f64 {
    if seconds.is_finite() { seconds.max(0.0) } else { 0.0 }
}

impl Leader {
    /// Returns a copy of the workload's record with time and cost accounted up to now, consuming
    /// the pending statistics. Every record change must start from this.
    pub(super) fn record_with_current_usage(
        &mut self,
        workload: &Workload,
    ) -> records::Workload<WorkloadSpec> {
        let now = self.now;
        let mut record = workload.to_record();
        let Some(gang) = self.gangs.get_mut(&record.id) else {
            account_elapsed_time(&mut record.status, &PendingStats::default(), now);
            return record;
        };

        let provisional_ms = account_elapsed_time(&mut record.status, &gang.pending_stats, now);
        if !gang.pending_stats.metrics.is_empty() {
            let JobStatus { metrics, non_finite_metrics, .. } = &mut record.status;
            let mut merged_metrics =
                api::metrics::merge_non_finite(std::mem::take(metrics), non_finite_metrics);
            merged_metrics.append(&mut gang.pending_stats.metrics);
            (*metrics, *non_finite_metrics) = api::metrics::split_non_finite(merged_metrics);
        }
        if gang.pending_stats.steps > 0 {
            record.status.gpu = gang.pending_stats.gpu.take();
        }
        if gang.pending_stats.requests > 0 {
            add_saturating(record.status.requests.get_or_insert(0), gang.pending_stats.requests);
        }

        gang.pending_stats = PendingStats {
            last_step: gang.pending_stats.last_step,
            provisional_ms,
            ..PendingStats::default()
        };
        record
    }

    /// Writes pending step times if the job's record has not been written recently. Returns whether
    /// it wrote.
    pub(super) fn flush_goodput_if_due(
        &mut self,
        draft: &mut DecisionBuilder,
        job: &Workload,
    ) -> bool {
        let is_due = job
            .status
            .accounted_ms
            .is_none_or(|accounted_ms| self.now.since(Millis(accounted_ms)) >= FLUSH_INTERVAL_MS);
        let has_stepped = self.gangs.get(&job.id).is_some_and(|gang| gang.pending_stats.steps > 0);
        if !is_due || !has_stepped {
            return false;
        }

        draft.explain_inaction(format!("`{}`: recorded its time breakdown", job.id));
        let record = self.record_with_current_usage(job);
        self.write_workload_without_history(draft, record);
        true
    }

    /// Counts the work lost when a running job's rank failed. Nothing is lost if the ranks saved
    /// their state.
    pub(super) fn account_for_lost_work(&self, status: &mut JobStatus, name: &Name) {
        let gang = self.gangs.get(name);
        if let Some(gang) = gang.filter(|gang| gang.is_broken() && gang.stop_cause.is_none()) {
            account_for_interrupted_step(status, &gang.pending_stats, self.now);
        }
    }

    /// Appends the deferred history entries, followed by a new one if the phase or generation
    /// changed.
    pub(super) fn update_history(&mut self, record: &mut records::Workload<WorkloadSpec>) {
        let name = &record.id;
        let status = &mut record.status;
        // A longer history written by an earlier release is not shortened.
        let replica_history_limit = status.history.len().max(MAX_REPLICA_HISTORY_ENTRIES);
        let mut entries = self.gangs.take_deferred_history(name);
        let previous_state =
            self.index.get(name).map(|workload| (workload.phase(), workload.generation()));
        if previous_state != Some((status.phase, status.generation)) {
            let time_ms = self.now.0;
            let generation = status.generation;
            let phase = status.phase;
            entries.push(PhaseChange { time_ms, generation, phase, text: status.reason.clone() });
        }

        entries.into_iter().for_each(|entry| push_history_entry(&mut status.history, entry));
        if let WorkloadSpec::Replicas(_) = record.spec {
            status.history.drain(..status.history.len().saturating_sub(replica_history_limit));
        }
    }

    /// Stores the slot prices of the job's current workers. A new leader needs them for workers
    /// that have not reconnected yet.
    pub(super) fn update_slot_rates(&self, status: &mut JobStatus) {
        let rate = |name: &Name| {
            let current_rate = self.workers.get(name).map(|worker| worker.slot_rate());
            current_rate.or_else(|| status.rates.get(name).copied()).unwrap_or_default()
        };
        let workers = status.gang.iter().map(|placement| &placement.worker);
        let rates: BTreeMap<Name, SlotRate> =
            workers.map(|worker| (worker.clone(), rate(worker))).collect();
        status.rates = rates;
    }
}

/// Appends a history entry. The history is bounded because it is part of a frequently written
/// record.
pub(super) fn push_history_entry(history: &mut Vec<PhaseChange>, mut entry: PhaseChange) {
    entry.text.truncate(entry.text.floor_char_boundary(MAX_HISTORY_TEXT_BYTES));
    history.push(entry);
    history.drain(..history.len().saturating_sub(MAX_HISTORY_ENTRIES));
}

/// Attributes the time since `accounted_ms` to goodput categories, according to the phase. Returns
/// the rank-milliseconds that count as time between steps until the current step is reported.
fn account_elapsed_time(status: &mut JobStatus, pending_stats: &PendingStats, now: Millis) -> u64 {
    let since = status.accounted_ms.map_or(now, Millis);
    status.accounted_ms = Some(now.0);
    let elapsed_ms = now.since(since);

    if status.phase.is_active() {
        let mut cost = status.cost;
        status.charge_gang(&mut cost, elapsed_ms);
        status.cost = cost;
    }

    let ranks = status.gang.len() as u64;
    let mut remaining_ms = elapsed_ms.saturating_mul(ranks);
    let goodput = &mut status.goodput;
    if matches!(status.phase, Phase::Running | Phase::Stopping) {
        // Take back the provisional time, so that it can be attributed to the step that was then in
        // progress.
        let reclaimed_ms = pending_stats.provisional_ms.min(goodput.other_ms);
        goodput.other_ms -= reclaimed_ms;
        remaining_ms = remaining_ms.saturating_add(reclaimed_ms);
    }

    // Reported times cannot exceed the time that has passed.
    let mut take_rank_ms = |seconds: f64| {
        let rank_ms = ((seconds * 1e3 * ranks as f64) as u64).min(remaining_ms);
        remaining_ms -= rank_ms;
        rank_ms
    };
    if status.phase.is_active() {
        // Include the starting phase: some ranks report steps before the leader knows that all are
        // running.
        add_saturating(&mut goodput.useful_ms, take_rank_ms(pending_stats.useful_secs));
        let communication_ms = take_rank_ms(pending_stats.communication_secs);
        let network_ms = (pending_stats.network_secs * 1e3 * ranks as f64) as u64;
        add_saturating(&mut goodput.communication_ms, communication_ms);
        add_saturating(&mut goodput.network_ms, network_ms.min(communication_ms));
        add_saturating(&mut goodput.checkpoint_ms, take_rank_ms(pending_stats.checkpoint_secs));
        add_saturating(&mut goodput.steps, pending_stats.steps);
    }

    match status.phase {
        Phase::Queued => add_saturating(&mut goodput.queued_ms, elapsed_ms),
        Phase::Starting if status.regroups > 0 || status.restarts > 0 => {
            add_saturating(&mut goodput.recovery_ms, remaining_ms);
        }
        Phase::Starting => add_saturating(&mut goodput.starting_ms, remaining_ms),
        Phase::Running | Phase::Stopping => {
            add_saturating(&mut goodput.other_ms, remaining_ms);
            // During startup, `last_reported_step` must still show how far the previous attempt
            // got, so update it only here.
            if let Some((step, _)) = pending_stats.last_step {
                status.last_reported_step = status.last_reported_step.max(step);
            }
        }
        Phase::Stopped | Phase::Succeeded | Phase::Failed => {}
    }

    match (status.phase, pending_stats.last_step) {
        (Phase::Running, Some((_, reported_at))) => {
            remaining_ms.min(now.since(reported_at).saturating_mul(ranks))
        }
        _ => 0,
    }
}

fn add_saturating(sum: &mut u64, amount: u64) {
    *sum = sum.saturating_add(amount);
}

/// Reclassifies a user program's running time so far as startup, once its processes turn out to be
/// training ranks.
pub(super) fn reclassify_as_startup(status: &mut JobStatus, now: Millis) {
    let running_ms = status.running_since_ms.map_or(0, |since| now.since(Millis(since)));
    let goodput = &mut status.goodput;
    let startup_ms = running_ms.saturating_mul(status.gang.len() as u64).min(goodput.other_ms);
    goodput.other_ms -= startup_ms;
    add_saturating(
        if status.restarts > 0 { &mut goodput.recovery_ms } else { &mut goodput.starting_ms },
        startup_ms,
    );
}

/// Counts the time since the last reported step as lost.
fn account_for_interrupted_step(status: &mut JobStatus, pending_stats: &PendingStats, now: Millis) {
    if let Some((_, reported_at)) = pending_stats.last_step {
        let lost_ms = now
            .since(reported_at)
            .saturating_mul(status.gang.len() as u64)
            .min(status.goodput.other_ms);
        status.goodput.other_ms -= lost_ms;
        add_saturating(&mut status.goodput.lost_ms, lost_ms);
    }
}

/// Counts the reported steps after `step` as lost, because the job restarts from there.
pub(super) fn count_redone_steps(status: &mut JobStatus, step: Step) {
    let Goodput { steps, steps_redone, useful_ms, .. } = status.goodput;
    // Steps that were lost before are no longer part of the useful time.
    let useful_steps = steps.saturating_sub(steps_redone);
    let redone_steps = status.last_reported_step.0.saturating_sub(step.0).min(useful_steps);
    status.last_reported_step = step;

    if redone_steps > 0 {
        let lost_ms = (useful_ms / useful_steps).saturating_mul(redone_steps).min(useful_ms);
        status.goodput.useful_ms -= lost_ms;
        add_saturating(&mut status.goodput.lost_ms, lost_ms);
        add_saturating(&mut status.goodput.steps_redone, redone_steps);
    }
}

#[cfg(test)]
mod tests {
    use api::ids::Rank;
    use api::protocol::events::StepTime;
    use api::records::Placement;

    use super::*;

    /// Returns the status of a two-rank job that was last accounted at time zero.
    fn two_rank_status(phase: Phase) -> JobStatus {
        let placement = |rank| Placement::new(Rank(rank), "w1".parse().expect("a name"), rank);
        let gang = vec![placement(0), placement(1)];
        JobStatus { phase, gang, accounted_ms: Some(0), ..JobStatus::default() }
    }

    fn stats_for_steps(times: &[StepTime]) -> PendingStats {
        let mut pending_stats = PendingStats::default();
        for (time, step) in times.iter().zip(1..) {
            pending_stats.step(Step(step), time, Millis(9_000));
        }
        pending_stats
    }

    #[test]
    fn reported_time_is_capped_at_elapsed_time() {
        let extreme_times = [
            StepTime { compute: 1e300, data: f64::INFINITY, ..StepTime::default() },
            StepTime { compute: 1.0, communication: f64::MAX, ..StepTime::default() },
            StepTime { checkpoint: f64::NAN, data: -1e300, ..StepTime::default() },
        ];
        let mut status = two_rank_status(Phase::Running);
        for now in [10_000, 20_000] {
            account_elapsed_time(&mut status, &stats_for_steps(&extreme_times), Millis(now));
        }
        let goodput = status.goodput;
        assert_eq!((goodput.useful_ms, goodput.total_ms(), goodput.steps), (40_000, 40_000, 6));

        let negative_time = StepTime { compute: -5.0, communication: 2.0, ..StepTime::default() };
        let mut status = two_rank_status(Phase::Running);
        account_elapsed_time(&mut status, &stats_for_steps(&[negative_time]), Millis(10_000));
        let goodput = status.goodput;
        assert_eq!(
            (goodput.useful_ms, goodput.communication_ms, goodput.other_ms),
            (0, 4_000, 16_000)
        );

        status.goodput.other_ms = u64::MAX;
        account_elapsed_time(&mut status, &PendingStats::default(), Millis(20_000));
        assert_eq!(status.goodput.other_ms, u64::MAX);
    }

    #[test]
    fn communication_time_uses_the_mean_across_ranks() {
        let mut status = two_rank_status(Phase::Running);
        let slow_step = StepTime { compute: 2.0, communication: 0.0, ..StepTime::default() };
        let step_with_mean = StepTime { communication_mean: Some(0.75), ..slow_step };
        // The reporting rank is the slower of the two and never waits. The other rank waits 1.5 s
        // per step, so the mean is 0.75 s.
        account_elapsed_time(
            &mut status,
            &stats_for_steps(&[step_with_mean, step_with_mean]),
            Millis(10_000),
        );
        let goodput = status.goodput;
        assert_eq!(
            (goodput.useful_ms, goodput.communication_ms, goodput.other_ms),
            (5_000, 3_000, 12_000)
        );
    }

    #[test]
    fn step_spanning_a_flush_is_counted_when_reported() {
        let mut status = two_rank_status(Phase::Running);
        status.accounted_ms = Some(0);
        let mut pending_stats = PendingStats::default();
        let mut now = 0;

        // Run six-second steps back to back, and write the record every ten seconds.
        for step in 1..=10 {
            let time = StepTime { compute: 6.0, ..StepTime::default() };
            for second in 1..=6 {
                now += 1_000;
                if second == 6 {
                    pending_stats.step(Step(step), &time, Millis(now));
                }
                if now % 10_000 == 0 {
                    let provisional_ms =
                        account_elapsed_time(&mut status, &pending_stats, Millis(now));
                    let last_step = pending_stats.last_step;
                    pending_stats =
                        PendingStats { last_step, provisional_ms, ..PendingStats::default() };
                }
            }
        }

        let goodput = status.goodput;
        assert_eq!((goodput.useful_ms, goodput.other_ms, goodput.steps), (120_000, 0, 10));
    }

    #[test]
    fn steps_reported_during_startup_are_counted() {
        let mut status = two_rank_status(Phase::Starting);
        status.last_reported_step = Step(7);
        let one_second_step = StepTime { compute: 1.0, ..StepTime::default() };
        let pending_stats = stats_for_steps(&[one_second_step, one_second_step]);
        account_elapsed_time(&mut status, &pending_stats, Millis(10_000));
        let goodput = status.goodput;
        assert_eq!((goodput.steps, goodput.useful_ms, goodput.starting_ms), (2, 4_000, 16_000));
        assert_eq!(status.last_reported_step, Step(7), "of the generation before");

        status.phase = Phase::Running;
        count_redone_steps(&mut status, Step(0));
        let flushed_stats =
            PendingStats { last_step: pending_stats.last_step, ..PendingStats::default() };
        account_elapsed_time(&mut status, &flushed_stats, Millis(11_000));
        assert_eq!(status.last_reported_step, Step(2));
    }

    #[test]
    fn redone_steps_are_charged_at_the_mean_step_time() {
        let mut status = JobStatus { last_reported_step: Step(100), ..JobStatus::default() };
        status.goodput = Goodput { steps: 100, useful_ms: 100_000, ..Goodput::default() };
        count_redone_steps(&mut status, Step(50));
        let goodput = status.goodput;
        assert_eq!(
            (goodput.useful_ms, goodput.lost_ms, goodput.steps_redone),
            (50_000, 50_000, 50)
        );

        // The job repeats those fifty steps and fails at the same point.
        status.last_reported_step = Step(100);
        status.goodput.steps = 150;
        status.goodput.useful_ms += 50_000;
        count_redone_steps(&mut status, Step(50));
        let goodput = status.goodput;
        assert_eq!(
            (goodput.useful_ms, goodput.lost_ms, goodput.steps_redone),
            (50_000, 100_000, 100)
        );

        // Redone steps cannot exceed the counted steps, whatever was reported.
        status.last_reported_step = Step(u64::MAX);
        count_redone_steps(&mut status, Step(0));
        assert_eq!((status.goodput.useful_ms, status.goodput.steps_redone), (0, 150));
    }
}
