//! Decides when a hyperparameter search ends, and sets its phase and reason.

use api::display;
use api::records::{DesiredState, Phase};

use super::observe::finish_trial;
use super::{SearchEndReason, SearchStrategy, Trial, Tuning, TuningSpec, TuningStatus};
use crate::decision::Millis;
use crate::kinds::{ChildAction, ReconcilePlan, RecordOf};
use crate::text::{format_count, format_name_list, quoted, truncate_for_record};

/// If no trial has reported the objective, the search fails after this many have succeeded.
const MAX_SUCCESSES_WITHOUT_OBJECTIVE: u32 = 3;
/// If no trial has reported the objective, the search also fails once its first this many trials
/// have ended, whatever their outcome.
const MAX_TRIALS_WITHOUT_OBJECTIVE: u32 = 10;
/// A search has converged if its best value improved by at most this fraction over the convergence
/// window.
const CONVERGENCE_THRESHOLD: f64 = 0.01;
/// The convergence window has this many trials per parameter, counting at least two parameters.
const CONVERGENCE_TRIALS_PER_PARAMETER: u32 = 5;

/// Returns when the search reaches its time limit.
pub(super) fn deadline(record: &RecordOf<Tuning>) -> Option<u64> {
    Some(record.created_ms.saturating_add(record.spec.completion.max_time?.as_millis()))
}

/// Decides whether the search should start more trials, and stops those that are no longer needed.
pub(super) fn apply_completion_criteria(
    record: &mut RecordOf<Tuning>,
    now: Millis,
    plan: &mut ReconcilePlan,
) {
    let end_reason = match record.status.end_reason.clone() {
        Some(end_reason) if trial_stop_reason(&end_reason).is_some() => Some(end_reason),
        end_reason => immediate_end_reason(record, now)
            .or(end_reason)
            .or_else(|| graceful_end_reason(&record.spec, &record.status)),
    };

    let spec = &record.spec;
    let status = &mut record.status;
    status.end_reason = end_reason;

    let Some(stop_reason) = status.end_reason.as_ref().and_then(trial_stop_reason) else { return };
    for trial_index in 0..status.trials.len() {
        let trial = &mut status.trials[trial_index];
        // An unfinished trial that has a reason is already being stopped.
        if trial.ended_ms.is_some() || !trial.reason.is_empty() {
            continue;
        }

        trial.reason = stop_reason.into();
        trial.was_stopped_early = true;
        match &trial.run {
            Some(run) => plan.actions.push(ChildAction::Stop(run.into())),
            None => finish_trial(spec, status, trial_index, Phase::Stopped, now.0),
        }
    }
}

/// Returns the reason given to running trials when they are stopped, or `None` if they may finish.
pub(super) fn trial_stop_reason(end_reason: &SearchEndReason) -> Option<&'static str> {
    match end_reason {
        SearchEndReason::Trials
        | SearchEndReason::Exhausted
        | SearchEndReason::Patience
        | SearchEndReason::Convergence => None,
        SearchEndReason::Target => Some("another trial reached the target"),
        SearchEndReason::Time => Some("the search reached its time limit"),
        SearchEndReason::Stopped => Some("the search was stopped"),
        SearchEndReason::Error(_) => Some("the search failed"),
    }
}

/// Returns a reason to end the search without waiting for running trials.
fn immediate_end_reason(record: &RecordOf<Tuning>, now: Millis) -> Option<SearchEndReason> {
    let spec = &record.spec;
    let status = &record.status;
    if record.desired_state != DesiredState::Running {
        return Some(SearchEndReason::Stopped);
    }

    // Crashing trials end sooner than healthy ones, so the ended trials are a biased sample. Count
    // only those before the earliest unfinished trial.
    let unfinished_trials = status.trials.iter().filter(|trial| trial.ended_ms.is_none());
    let finished_prefix_len =
        unfinished_trials.map(|trial| trial.number - 1).min().unwrap_or(status.counts.created);
    // A grid's first trials share most parameter values, so one bad value can make them all fail
    // while later trials would work.
    let has_enough_trials = finished_prefix_len >= MAX_TRIALS_WITHOUT_OBJECTIVE
        && spec.strategy != SearchStrategy::Grid;
    let has_enough_evidence = has_enough_trials
        || finished_prefix_len.min(status.counts.succeeded) >= MAX_SUCCESSES_WITHOUT_OBJECTIVE;
    if status.counts.with_objective == 0 && has_enough_evidence {
        return Some(SearchEndReason::Error(explain_missing_objective(spec, status)));
    }

    let best = status.best.as_ref().filter(|best| !best.was_stopped_early).and_then(Trial::value);
    if best
        .zip(spec.completion.target)
        .is_some_and(|(value, target)| spec.to_loss(value) <= spec.to_loss(target))
    {
        return Some(SearchEndReason::Target);
    }
    deadline(record).filter(|time| *time <= now.0).map(|_| SearchEndReason::Time)
}

/// Returns a reason to start no more trials, while letting running ones finish.
fn graceful_end_reason(spec: &TuningSpec, status: &TuningStatus) -> Option<SearchEndReason> {
    match status.counts.created {
        created if created >= spec.trials => Some(SearchEndReason::Trials),
        created if created >= spec.planned_trials() => Some(SearchEndReason::Exhausted),
        _ if spec
            .completion
            .patience
            .is_some_and(|patience| status.trials_since_improvement() >= patience) =>
        {
            Some(SearchEndReason::Patience)
        }
        _ => (spec.completion.convergence && has_converged(spec, status))
            .then_some(SearchEndReason::Convergence),
    }
}

/// Returns the number of trials over which convergence is judged.
fn convergence_window(spec: &TuningSpec) -> u32 {
    let parameter_count: usize = spec.definitions.iter().map(|it| it.space.ranges().len()).sum();
    CONVERGENCE_TRIALS_PER_PARAMETER * parameter_count.max(2) as u32
}

fn has_converged(spec: &TuningSpec, status: &TuningStatus) -> bool {
    let finished_count = status.counts.finished_count();
    let window = convergence_window(spec);
    let before_window = status
        .improvements
        .iter()
        .rfind(|(finished_at_improvement, _)| finished_at_improvement + window <= finished_count);
    let window_bounds =
        before_window.zip(status.improvements.last()).filter(|_| finished_count >= 2 * window);
    window_bounds.is_some_and(|((_, earlier_best), (_, current_best))| {
        (current_best - earlier_best).abs() <= CONVERGENCE_THRESHOLD * earlier_best.abs()
    })
}

/// Sets the search's phase and reason.
pub(super) fn update_phase_and_reason(record: &mut RecordOf<Tuning>, now: Millis) {
    let spec = &record.spec;
    let status = &mut record.status;
    let counts = status.counts;
    let running_count = status.counts.running_count();
    status.decided_ms = status.decided_ms.or(status.end_reason.as_ref().map(|_| now.0));

    let best = status.best.as_ref().and_then(|best| {
        let name = &spec.definitions.get(best.definition)?.objective;
        let value = best.value()?;
        Some(format!("; best {name} {} in trial {}", display::format_metric(value), best.number))
    });
    let failed_suffix = (counts.failed > 0).then(|| format!(", {} failed", counts.failed));
    let has_best = best.is_some();
    let best_suffix = best.unwrap_or_default();
    let failed_suffix = failed_suffix.unwrap_or_default();
    let summary = format!(
        "after {}{failed_suffix}{best_suffix}",
        format_count(counts.finished_count(), "trial")
    );

    (status.phase, status.reason) = match &status.end_reason {
        Some(end_reason) if running_count > 0 && trial_stop_reason(end_reason).is_some() => (
            Phase::Stopping,
            format!("stopping {}{best_suffix}", format_count(running_count, "trial")),
        ),
        end_reason if running_count > 0 || end_reason.is_none() => {
            let total = if end_reason.is_some() { counts.created } else { spec.planned_trials() };
            let warning = status.warning.iter().map(|it| format!("; {it}")).collect::<String>();
            let progress =
                format!("{} of {} finished", counts.finished_count(), format_count(total, "trial"));
            (Phase::Running, format!("{progress}{failed_suffix}{best_suffix}{warning}"))
        }
        Some(SearchEndReason::Stopped) => (Phase::Stopped, format!("stopped {summary}")),
        Some(SearchEndReason::Error(reason)) => (Phase::Failed, reason.clone()),
        _ if !has_best => (Phase::Failed, explain_missing_objective(spec, status)),
        Some(SearchEndReason::Exhausted) => {
            (Phase::Succeeded, format!("ran out of combinations {summary}"))
        }
        Some(SearchEndReason::Target) => {
            (Phase::Succeeded, format!("reached the target {summary}"))
        }
        Some(SearchEndReason::Time) => {
            (Phase::Succeeded, format!("reached its time limit {summary}"))
        }
        Some(SearchEndReason::Patience) => {
            (Phase::Succeeded, format!("stopped improving {summary}"))
        }
        Some(SearchEndReason::Convergence) => (Phase::Succeeded, format!("converged {summary}")),
        Some(SearchEndReason::Trials) | None => (Phase::Succeeded, format!("finished {summary}")),
    };

    if status.phase.is_terminal() {
        status.ended_ms = Some(now.0);
        status.rungs.clear();
    }
}

fn explain_missing_objective(spec: &TuningSpec, status: &TuningStatus) -> String {
    let objective = quoted(&spec.objective_name());
    let counts = status.counts;
    let last_with_reason =
        status.trials.iter().rfind(|it| it.ended_ms.is_some() && !it.reason.is_empty());
    let last_reason = last_with_reason.map(|it| format!("; trial {}: {}", it.number, it.reason));
    let last_reason = last_reason.unwrap_or_default();
    let trials = format_count(counts.finished_count(), "trial");

    truncate_for_record(&match counts {
        _ if counts.created == 0 && status.end_reason == Some(SearchEndReason::Exhausted) => {
            "the searches in its warm start have already tried every combination".into()
        }
        _ if counts.with_objective > 0 || counts.succeeded == 0 => {
            format!("no value of {objective} after {trials}{last_reason}")
        }
        _ => format!(
            "no trial reported the objective {objective}: {}",
            describe_reported_metrics(status)
        ),
    })
}

/// Describes the metrics that the trials reported instead of the objective.
pub(super) fn describe_reported_metrics(status: &TuningStatus) -> String {
    let names: Vec<String> = status.other_metrics.iter().map(|name| quoted(name)).collect();
    match names.is_empty() {
        true => "no metric was found; print it and set its pattern, write it to \
                 $CLUSTER_METRICS_FILE, or log it with MLflow"
            .into(),
        false => format!(
            "found only {}",
            format_name_list(&Vec::from_iter(names.iter().map(String::as_str)))
        ),
    }
}
