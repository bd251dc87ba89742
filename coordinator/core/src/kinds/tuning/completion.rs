//! Decides when a hyperparameter search ends, and sets its phase and reason.

use api::records::{Desired, Phase};
use api::shown;

use super::observe::conclude;
use super::{End, Strategy, Trial, Tuning, TuningSpec, TuningStatus};
use crate::decision::Millis;
use crate::kinds::{Action, Plan, RecordOf};
use crate::text::{clip, count, list, quoted};

/// If no trial has reported the objective, the search fails after this many have succeeded.
const SILENT_SUCCESSES: u32 = 3;
/// Such a search also fails once this many of its first trials have ended in any way.
const SILENT_TRIALS: u32 = 10;
/// A search has converged if its best value improved by at most this fraction over the convergence
/// window.
const CONVERGED_GAIN: f64 = 0.01;
/// The convergence window has this many trials per parameter, counting at least two parameters.
const CONVERGED_TRIALS: u32 = 5;

/// Returns when the search reaches its time limit.
pub(super) fn deadline(record: &RecordOf<Tuning>) -> Option<u64> {
    Some(record.created_ms.saturating_add(record.spec.completion.max_time?.as_millis()))
}

/// Decides whether the search should start more trials, and stops those that are no longer needed.
pub(super) fn decide(record: &mut RecordOf<Tuning>, now: Millis, plan: &mut Plan) {
    let end = match record.status.end.clone() {
        Some(end) if why_trials_stop(&end).is_some() => Some(end),
        end => sudden_end(record, now).or(end).or_else(|| calm_end(&record.spec, &record.status)),
    };

    let (spec, status) = (&record.spec, &mut record.status);
    status.end = end;

    let Some(why) = status.end.as_ref().and_then(why_trials_stop) else { return };
    for at in 0..status.trials.len() {
        let trial = &mut status.trials[at];
        if trial.ended_ms.is_some() || !trial.reason.is_empty() {
            continue;
        }

        (trial.reason, trial.is_cut_short) = (why.into(), true);
        match &trial.run {
            Some(run) => plan.actions.push(Action::Stop(run.into())),
            None => conclude(spec, status, at, Phase::Stopped, now.0),
        }
    }
}

pub(super) fn why_trials_stop(end: &End) -> Option<&'static str> {
    match end {
        End::Trials | End::Exhausted | End::Patience | End::Convergence => None,
        End::Target => Some("another trial reached the target"),
        End::Time => Some("the search reached its time limit"),
        End::Stopped => Some("the search was stopped"),
        End::Error(_) => Some("the search failed"),
    }
}

/// Returns a reason to end the search without waiting for running trials.
fn sudden_end(record: &RecordOf<Tuning>, now: Millis) -> Option<End> {
    let (spec, status) = (&record.spec, &record.status);
    if record.desired != Desired::Running {
        return Some(End::Stopped);
    }

    // Crashing trials end first, so count only the trials before the earliest unfinished one.
    let unfinished = status.trials.iter().filter(|trial| trial.ended_ms.is_none());
    let settled = unfinished.map(|trial| trial.number - 1).min().unwrap_or(status.counts.created);
    // The first trials of a grid share values, so their failures say nothing about the others.
    let has_tried = settled >= SILENT_TRIALS && spec.strategy != Strategy::Grid;
    let is_enough = has_tried || settled.min(status.counts.succeeded) >= SILENT_SUCCESSES;
    if status.counts.reported == 0 && is_enough {
        return Some(End::Error(why_no_value(spec, status)));
    }

    let best = status.best.as_ref().filter(|best| !best.is_cut_short).and_then(Trial::value);
    if best.zip(spec.completion.target).is_some_and(|(it, goal)| spec.loss(it) <= spec.loss(goal)) {
        return Some(End::Target);
    }
    deadline(record).filter(|time| *time <= now.0).map(|_| End::Time)
}

/// Returns a reason to start no more trials, while letting running ones finish.
fn calm_end(spec: &TuningSpec, status: &TuningStatus) -> Option<End> {
    match status.counts.created {
        created if created >= spec.trials => Some(End::Trials),
        created if created >= spec.total() => Some(End::Exhausted),
        _ if spec.completion.patience.is_some_and(|most| status.not_improving() >= most) => {
            Some(End::Patience)
        }
        _ => {
            (spec.completion.convergence && has_converged(spec, status)).then_some(End::Convergence)
        }
    }
}

/// Returns the number of trials over which convergence is judged.
fn window(spec: &TuningSpec) -> u32 {
    let parameters: usize = spec.definitions.iter().map(|it| it.space.ranges().len()).sum();
    CONVERGED_TRIALS * parameters.max(2) as u32
}

fn has_converged(spec: &TuningSpec, status: &TuningStatus) -> bool {
    let (ended, window) = (status.counts.ended(), window(spec));
    let before = status.improvements.iter().rfind(|(then, _)| then + window <= ended);
    let both = before.zip(status.improvements.last()).filter(|_| ended >= 2 * window);
    both.is_some_and(|((_, then), (_, now))| (now - then).abs() <= CONVERGED_GAIN * then.abs())
}

/// Sets the search's phase and reason.
pub(super) fn describe(record: &mut RecordOf<Tuning>, now: Millis) {
    let (spec, status) = (&record.spec, &mut record.status);
    let (counts, running) = (status.counts, status.counts.running());
    status.decided_ms = status.decided_ms.or(status.end.as_ref().map(|_| now.0));

    let best = status.best.as_ref().and_then(|best| {
        let (name, value) = (&spec.definitions.get(best.definition)?.objective, best.value()?);
        Some(format!("; best {name} {} in trial {}", shown::metric(value), best.number))
    });
    let failed = (counts.failed > 0).then(|| format!(", {} failed", counts.failed));
    let (has_best, best, failed) =
        (best.is_some(), best.unwrap_or_default(), failed.unwrap_or_default());
    let after = format!("after {}{failed}{best}", count(counts.ended(), "trial"));

    (status.phase, status.reason) = match &status.end {
        Some(end) if running > 0 && why_trials_stop(end).is_some() => {
            (Phase::Stopping, format!("stopping {}{best}", count(running, "trial")))
        }
        end if running > 0 || end.is_none() => {
            let total = if end.is_some() { counts.created } else { spec.total() };
            let warning = status.warning.iter().map(|it| format!("; {it}")).collect::<String>();
            let ended = format!("{} of {} ended", counts.ended(), count(total, "trial"));
            (Phase::Running, format!("{ended}{failed}{best}{warning}"))
        }
        Some(End::Stopped) => (Phase::Stopped, format!("stopped {after}")),
        Some(End::Error(reason)) => (Phase::Failed, reason.clone()),
        _ if !has_best => (Phase::Failed, why_no_value(spec, status)),
        Some(End::Exhausted) => (Phase::Succeeded, format!("no combination is left {after}")),
        Some(End::Target) => (Phase::Succeeded, format!("reached the target {after}")),
        Some(End::Time) => (Phase::Succeeded, format!("reached its time limit {after}")),
        Some(End::Patience) => (Phase::Succeeded, format!("no longer improved {after}")),
        Some(End::Convergence) => (Phase::Succeeded, format!("converged {after}")),
        Some(End::Trials) | None => (Phase::Succeeded, format!("finished {after}")),
    };

    if status.phase.is_terminal() {
        status.ended_ms = Some(now.0);
        status.rungs.clear();
    }
}

fn why_no_value(spec: &TuningSpec, status: &TuningStatus) -> String {
    let (objective, counts) = (quoted(&spec.objective()), status.counts);
    let explained = status.trials.iter().rfind(|it| it.ended_ms.is_some() && !it.reason.is_empty());
    let last = explained.map(|it| format!("; trial {}: {}", it.number, it.reason));
    let (last, trials) = (last.unwrap_or_default(), count(counts.ended(), "trial"));

    clip(&match counts {
        _ if counts.created == 0 && status.end == Some(End::Exhausted) => {
            "the searches of its warm start have tried every combination".into()
        }
        _ if counts.reported > 0 || counts.succeeded == 0 => {
            format!("no value of {objective} after {trials}{last}")
        }
        _ => format!("no trial reported the objective {objective}: {}", what_was_found(status)),
    })
}

/// Describes the metrics that the trials reported instead of the objective.
pub(super) fn what_was_found(status: &TuningStatus) -> String {
    let names: Vec<String> = status.other_metrics.iter().map(|name| quoted(name)).collect();
    match names.is_empty() {
        true => "no metric was found; print it and give its pattern, write it to $CLUSTER_METRICS_FILE, or log it \
                 with MLflow"
            .into(),
        false => format!("found only {}", list(&Vec::from_iter(names.iter().map(String::as_str)))),
    }
}
