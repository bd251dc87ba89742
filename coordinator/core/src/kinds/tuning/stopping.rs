//! Early stopping of trials. Trials are compared at the n-th objective value that each reports.
//!
//! Hyperband is asynchronous successive halving (Li et al., 2020), in the variant that stops trials
//! and never pauses them. So it works for any program, and does not disturb a learning rate
//! schedule.

use api::records::{JobStatus, Phase};
use api::rules::{Mark, Marks};
use api::shown::metric;

use super::{Strategy, TuningSpec, TuningStatus};
use crate::text::{count, quoted};

/// One in this many trials passes a rung, and each rung is this many times the previous one.
const REDUCTION: u64 = 3;
/// The upper bound for rungs. They are stored in a trial's job, and TOML integers have at most 63
/// bits.
const RUNG_MAX: u64 = 1 << 40;
/// How many recent trials Hyperband compares against.
const RUNG_TRIALS_MAX: usize = 150;
/// How many earlier trials the median rule needs, and how many it uses at most.
const MEDIAN_TRIALS_MIN: usize = 3;
const MEDIAN_TRIALS_MAX: usize = 25;

fn rungs(spec: &TuningSpec) -> impl Iterator<Item = u64> {
    let all = std::iter::successors(spec.resource.min.or(Some(1)), |it| it.checked_mul(REDUCTION));
    all.take_while(|rung| *rung < spec.resource.max.unwrap_or(RUNG_MAX))
}

/// Returns the points at which a running trial must report its objective to the search.
pub(super) fn marks(spec: &TuningSpec, objective: &str) -> Option<Marks> {
    if spec.strategy == Strategy::Hyperband {
        let beyond = spec.resource.max.map(|max| max.saturating_add(1));
        return Some(Marks { metric: objective.into(), at: rungs(spec).chain(beyond).collect() });
    }
    spec.early_stopping.then(|| Marks::dense(objective))
}

/// If the trial should be stopped, returns the reason and whether that cuts the trial short.
pub(super) fn judge(
    spec: &TuningSpec,
    status: &mut TuningStatus,
    at: usize,
    run: &JobStatus,
) -> Option<(String, bool)> {
    if !status.trials[at].reason.is_empty() {
        return None;
    }
    if spec.strategy == Strategy::Hyperband {
        return halve(spec, status, at, run);
    }

    let why = below_median(spec, status, run.marks.last().filter(|_| spec.early_stopping)?)?;
    Some((why, true))
}

fn halve(
    spec: &TuningSpec,
    status: &mut TuningStatus,
    at: usize,
    run: &JobStatus,
) -> Option<(String, bool)> {
    let reached = status.trials[at].rung;
    for mark in run.marks.iter().filter(|mark| Some(mark.count) > reached) {
        if let Some(max) = spec.resource.max.filter(|max| mark.count > *max) {
            return Some((format!("it used max-resource = {max}"), false));
        }

        status.trials[at].rung = Some(mark.count);
        let place = format!("at rung {}", mark.count);
        let Some(value) = mark.value else {
            return Some((format!("the objective is not finite {place}"), true));
        };

        let (losses, loss) = (status.rungs.entry(mark.count).or_default(), spec.loss(value));
        remember(losses, loss, RUNG_TRIALS_MAX);
        let (better, all) = (losses.iter().filter(|other| **other < loss).count(), losses.len());
        if better >= (all / REDUCTION as usize).max(1) {
            let rank = format!("{} is number {} of {all}", metric(value), better + 1);
            return Some((format!("{rank} {place}"), true));
        }
    }
    None
}

/// Applies the median rule: a trial stops if even its best value is worse than the median of
/// earlier trials' running means.
fn below_median(spec: &TuningSpec, status: &TuningStatus, mark: &Mark) -> Option<String> {
    let mut means = status.rungs.get(&mark.count).filter(|means| means.len() >= MEDIAN_TRIALS_MIN)?.clone();
    // If no earlier trial went further, this one has probably finished and is saving its model.
    status.rungs.keys().next_back().filter(|last| **last > mark.count)?;

    means.sort_by(f64::total_cmp);
    let median = f64::midpoint(means[(means.len() - 1) / 2], means[means.len() / 2]);
    let after = format!("after {}", count(mark.count, "value"));
    let ends = mark.least.into_iter().chain(mark.most);
    let Some(best) = ends.map(|value| spec.loss(value)).min_by(f64::total_cmp) else {
        return Some(format!("the objective is not finite {after}"));
    };

    let [own, others] = [best, median].map(|loss| metric(spec.loss(loss)));
    (best > median).then(|| format!("{own} is worse than the median {others} {after}"))
}

/// Records a finished trial's values for comparison with later trials, and warns if it reported too
/// few.
pub(super) fn learn(spec: &TuningSpec, status: &mut TuningStatus, at: usize, run: &JobStatus) {
    if spec.early_stopping && run.phase != Phase::Failed {
        for (count, mean) in run.marks.iter().filter_map(|mark| Some((mark.count, mark.mean?))) {
            remember(status.rungs.entry(count).or_default(), spec.loss(mean), MEDIAN_TRIALS_MAX);
        }
    }

    let needed = match spec.strategy {
        Strategy::Hyperband => 1,
        _ if spec.early_stopping => 2,
        _ => return,
    };
    let trial = &status.trials[at];
    if run.phase == Phase::Succeeded && trial.objective.is_some() && run.marks.len() < needed {
        status.warning.get_or_insert_with(|| {
            format!(
                "early stopping saw too few values of {} from trial {}: report it regularly, such as after each epoch",
                quoted(&spec.objective()),
                trial.number
            )
        });
    }
}

fn remember(losses: &mut Vec<f64>, loss: f64, most: usize) {
    losses.push(loss);
    losses.drain(..losses.len().saturating_sub(most));
}
