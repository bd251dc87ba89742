//! Early stopping of trials. Trials are compared at the n-th objective value that each reports.
//!
//! Hyperband is asynchronous successive halving (Li et al., 2020), in the variant that stops trials
//! and never pauses them. Programs therefore need no support for resuming, and their learning rate
//! schedules run uninterrupted. A *rung* is a report count at which trials are compared.

use api::display::format_metric;
use api::records::{JobStatus, Phase};
use api::rules::{Milestone, MilestoneSchedule};

use super::{SearchStrategy, TuningSpec, TuningStatus};
use crate::text::{format_count, quoted};

/// The best 1 in this many trials pass a rung, and each rung is this many times the previous one.
const REDUCTION_FACTOR: u64 = 3;
/// The upper bound for rungs. They are stored in a trial's job, and TOML integers have at most 63
/// bits.
const MAX_RUNG: u64 = 1 << 40;
/// How many recent trials Hyperband compares against.
const MAX_TRIALS_PER_RUNG: usize = 150;
/// How many earlier trials the median rule needs, and how many it uses at most.
const MIN_MEDIAN_TRIALS: usize = 3;
const MAX_MEDIAN_TRIALS: usize = 25;

fn rungs(spec: &TuningSpec) -> impl Iterator<Item = u64> {
    let all_rungs =
        std::iter::successors(spec.resource.min.or(Some(1)), |it| it.checked_mul(REDUCTION_FACTOR));
    all_rungs.take_while(|rung| *rung < spec.resource.max.unwrap_or(MAX_RUNG))
}

/// Returns the points at which a running trial must report its objective to the search.
pub(super) fn report_schedule(spec: &TuningSpec, objective: &str) -> Option<MilestoneSchedule> {
    if spec.strategy == SearchStrategy::Hyperband {
        let past_max_resource = spec.resource.max.map(|max| max.saturating_add(1));
        return Some(MilestoneSchedule {
            metric: objective.into(),
            positions: rungs(spec).chain(past_max_resource).collect(),
        });
    }
    spec.early_stopping.then(|| MilestoneSchedule::dense(objective))
}

/// If the trial should be stopped, returns the reason and whether it counts as stopped early.
pub(super) fn check_early_stopping(
    spec: &TuningSpec,
    status: &mut TuningStatus,
    trial_index: usize,
    run: &JobStatus,
) -> Option<(String, bool)> {
    if !status.trials[trial_index].reason.is_empty() {
        return None;
    }
    if spec.strategy == SearchStrategy::Hyperband {
        return apply_successive_halving(spec, status, trial_index, run);
    }

    let reason =
        apply_median_rule(spec, status, run.milestones.last().filter(|_| spec.early_stopping)?)?;
    Some((reason, true))
}

fn apply_successive_halving(
    spec: &TuningSpec,
    status: &mut TuningStatus,
    trial_index: usize,
    run: &JobStatus,
) -> Option<(String, bool)> {
    let last_rung = status.trials[trial_index].rung;
    for report in run.milestones.iter().filter(|report| Some(report.count) > last_rung) {
        if let Some(max) = spec.resource.max.filter(|max| report.count > *max) {
            return Some((format!("it reached max-resource = {max}"), false));
        }

        status.trials[trial_index].rung = Some(report.count);
        let rung_suffix = format!("at rung {}", report.count);
        let Some(value) = report.value else {
            return Some((format!("the objective is not finite {rung_suffix}"), true));
        };

        let losses = status.rungs.entry(report.count).or_default();
        let loss = spec.to_loss(value);
        push_bounded(losses, loss, MAX_TRIALS_PER_RUNG);
        let better_count = losses.iter().filter(|other| **other < loss).count();
        let trial_count = losses.len();
        if better_count >= (trial_count / REDUCTION_FACTOR as usize).max(1) {
            let rank =
                format!("{} ranks {} of {trial_count}", format_metric(value), better_count + 1);
            return Some((format!("{rank} {rung_suffix}"), true));
        }
    }
    None
}

/// Applies the median rule: a trial stops if even its best value is worse than the median of
/// earlier trials' running means.
fn apply_median_rule(
    spec: &TuningSpec,
    status: &TuningStatus,
    report: &Milestone,
) -> Option<String> {
    let mut means =
        status.rungs.get(&report.count).filter(|means| means.len() >= MIN_MEDIAN_TRIALS)?.clone();
    // If no earlier trial reported more values, this trial has probably finished training and is
    // saving its model, so let it finish.
    status.rungs.keys().next_back().filter(|last| **last > report.count)?;

    means.sort_by(f64::total_cmp);
    let median = f64::midpoint(means[(means.len() - 1) / 2], means[means.len() / 2]);
    let count_suffix = format!("after {}", format_count(report.count, "value"));
    let extremes = report.min.into_iter().chain(report.max);
    let Some(best) = extremes.map(|value| spec.to_loss(value)).min_by(f64::total_cmp) else {
        return Some(format!("the objective is not finite {count_suffix}"));
    };

    // `to_loss` is its own inverse, so this converts back to objective values.
    let [best_label, median_label] = [best, median].map(|loss| format_metric(spec.to_loss(loss)));
    (best > median)
        .then(|| format!("{best_label} is worse than the median {median_label} {count_suffix}"))
}

/// Records a finished trial's values for comparison with later trials, and warns if it reported too
/// few.
pub(super) fn record_finished_trial(
    spec: &TuningSpec,
    status: &mut TuningStatus,
    trial_index: usize,
    run: &JobStatus,
) {
    if spec.early_stopping && run.phase != Phase::Failed {
        for (count, mean) in
            run.milestones.iter().filter_map(|report| Some((report.count, report.mean?)))
        {
            push_bounded(
                status.rungs.entry(count).or_default(),
                spec.to_loss(mean),
                MAX_MEDIAN_TRIALS,
            );
        }
    }

    let min_reports = match spec.strategy {
        SearchStrategy::Hyperband => 1,
        _ if spec.early_stopping => 2,
        _ => return,
    };
    let trial = &status.trials[trial_index];
    if run.phase == Phase::Succeeded
        && trial.objective.is_some()
        && run.milestones.len() < min_reports
    {
        status.warning.get_or_insert_with(|| {
            format!(
                "early stopping saw too few values of {} from trial {}: report it regularly, such as after each epoch",
                quoted(&spec.objective_name()),
                trial.number
            )
        });
    }
}

fn push_bounded(losses: &mut Vec<f64>, loss: f64, max_len: usize) {
    losses.push(loss);
    losses.drain(..losses.len().saturating_sub(max_len));
}
