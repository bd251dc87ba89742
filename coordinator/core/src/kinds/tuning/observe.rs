//! Tracks each trial's run, and records its result.

use api::display::truncate;
use api::ids::ModelId;
use api::records::{Phase, RecordRef, Workload};
use api::spec::WorkloadSpec;
use api::tracking::Number;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::{Tuning, TuningSpec, TuningStatus, completion, is_task_started, stopping};
use crate::kinds::task::TaskType;
use crate::kinds::{ChildAction, ReconcilePlan, ReconcileView, RecordOf, publish, workload};
use crate::text::quoted;
use crate::transaction::RecordKey;

/// The task that reads the last point of a metric from a run's curves.
pub static READ_OBJECTIVE_TASK: TaskType<ObjectiveRequest, FinalObjective> =
    TaskType::light("read the objective of a trial");
/// Maximum length of a trial's reason. Its run keeps the full text.
const MAX_REASON_CHARS: usize = 300;
/// How many improvements of the best value are kept.
const MAX_IMPROVEMENTS: usize = 100;
/// How many metric names are kept for the message about a missing objective.
const MAX_OTHER_METRICS: usize = 11;

/// A request for a metric's last point. The run's record is not enough, because it may lack values
/// logged in the run's final seconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ObjectiveRequest {
    /// A run that has ended.
    pub run: RecordRef,
    /// The name of the metric.
    pub metric: String,
}

/// The objective as a run reported it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FinalObjective {
    /// The metric's last value, if the run reported one.
    pub value: Option<Number>,
    /// The names of the run's metrics, for when the objective is missing.
    #[serde(rename = "names")]
    pub metric_names: Vec<String>,
}

/// Brings the trials up to date with their runs.
pub(super) fn update_trials(
    record: &mut RecordOf<Tuning>,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) {
    let spec = &record.spec;
    let status = &mut record.status;
    link_new_runs(status, view);
    for trial_index in 0..status.trials.len() {
        let trial = &status.trials[trial_index];
        if trial.ended_ms.is_some() || trial.submitted_ms.is_none() {
            continue;
        }

        let task_name = format!("read {}", trial.number);
        let key = trial.run.as_ref().map(RecordKey::from);
        let needs_update =
            |key| view.changed_children().any(|it| it == key) || is_task_started(view, &task_name);
        // A run deleted before this leader took over is not among the changed children, so check
        // that it still exists.
        let exists = |key: &RecordKey| view.records().get_live(&key.kind, &key.id).is_some();
        if key.as_ref().is_some_and(|key| !needs_update(key) && exists(key)) {
            continue;
        }

        let Some(run) = key.and_then(|key| view.get::<Workload<WorkloadSpec>>(&key.kind, &key.id))
        else {
            fail_trial(spec, status, trial_index, "its run was deleted", view.now.0);
            continue;
        };

        let phase = publish::effective_phase(run.spec.outputs(), &run.status);
        let stop_decision = stopping::check_early_stopping(spec, status, trial_index, &run.status);
        let trial = &mut status.trials[trial_index];
        trial.started_ms = run.status.started_ms;
        trial.phase = if trial.started_ms.is_some() { Phase::Running } else { Phase::Queued };

        if phase.is_terminal() {
            record_trial_result(spec, status, trial_index, &run, task_name, view, plan);
        } else if let Some(stop_decision) =
            stop_decision.filter(|_| !run.status.phase.is_terminal())
        {
            (trial.reason, trial.was_stopped_early) = stop_decision;
            plan.actions.extend(trial.run.iter().map(|run| ChildAction::Stop(run.into())));
        }
    }
}

/// Finds the ids of the runs that were just submitted.
fn link_new_runs(status: &mut TuningStatus, view: &ReconcileView<'_>) {
    let is_known = |key: &RecordKey| {
        status.trials.iter().any(|trial| trial.run.as_ref().is_some_and(|run| run.id == key.id))
    };
    if !status.trials.iter().any(|it| it.run.is_none() && it.ended_ms.is_none()) {
        return;
    }

    let changed_runs =
        view.changed_children().filter(|key| WorkloadSpec::KINDS.contains(&key.kind.as_str()));
    for RecordKey { kind, id } in Vec::from_iter(changed_runs.filter(|key| !is_known(key)).cloned())
    {
        let Some(run) = view.get::<Workload<IgnoredAny>>(&kind, &id) else { continue };
        let mut trials = status.trials.iter_mut();
        if let Some(trial) = trials.find(|it| it.name.eq_ignore_ascii_case(run.name.as_str())) {
            trial.run.get_or_insert(RecordRef { kind, id });
        }
    }
}

/// Returns the last value that the worker saw. The worker reports it before the process's exit.
fn last_reported_value(
    Workload { spec, status: run, .. }: &Workload<WorkloadSpec>,
    metric: &str,
) -> Option<f64> {
    // A job that hit a limit without saving a model has no reliable last value. Only metrics saved
    // with a model are certain to be final; other recent values are lost if the leader fails.
    if matches!(spec, WorkloadSpec::Job(_)) && run.exceeded_limit.is_some() && run.model.is_none() {
        return None;
    }
    let finite_metrics = run.model.as_ref().map_or(&run.metrics, |model| &model.metrics);
    finite_metrics.get(metric).copied().or_else(|| run.non_finite_metrics.get(metric)?.parse().ok())
}

/// Records the result of a run that has ended, as soon as its objective is known.
fn record_trial_result(
    spec: &TuningSpec,
    status: &mut TuningStatus,
    trial_index: usize,
    run: &Workload<WorkloadSpec>,
    task_name: String,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) {
    let trial = &mut status.trials[trial_index];
    let run_status = &run.status;
    let phase = run.status.phase;
    let Some(metric) = spec.definitions.get(trial.definition).map(|it| &it.objective) else {
        return;
    };

    let reported_value = last_reported_value(run, metric).map(Number);
    let never_started = phase == Phase::Stopped && run_status.started_ms.is_none();
    let objective_result = match READ_OBJECTIVE_TASK.result(view, &task_name) {
        _ if reported_value.is_some() || phase == Phase::Failed || never_started => {
            let logged_value = run_status.tracking.metrics.get(metric).map(|last| last.value);
            let metric_names = workload::latest_metrics(run_status).into_keys().collect();
            Ok(FinalObjective { value: reported_value.or(logged_value), metric_names })
        }
        Some(task_result) => task_result,
        None => {
            let request =
                trial.run.clone().map(|run| ObjectiveRequest { run, metric: metric.clone() });
            return plan.tasks.extend(request.map(|it| READ_OBJECTIVE_TASK.task(task_name, &it)));
        }
    };

    let FinalObjective { value, metric_names } = objective_result.clone().unwrap_or_default();
    trial.objective = value;
    trial.model =
        run_status.model_version.map(|it| ModelId { name: run.name.clone(), version: Some(it) });
    let was_stopped_by_search = phase == Phase::Stopped && !trial.reason.is_empty();
    if !was_stopped_by_search {
        trial.was_stopped_early = phase == Phase::Stopped && run_status.exceeded_limit.is_none();
        let reason = match (objective_result, value) {
            _ if phase != Phase::Succeeded => run_status.reason.clone(),
            (Err(error), _) => format!("cannot read {}: {error}", quoted(metric)),
            (_, None) => format!("it did not report {}", quoted(metric)),
            (_, Some(Number(value))) if !value.is_finite() => format!("the objective is {value}"),
            _ => String::new(),
        };
        trial.reason = truncate(&reason, MAX_REASON_CHARS);
    }

    let succeeded_without_objective = phase == Phase::Succeeded && value.is_none();
    if status.counts.with_objective == 0 {
        let other_metrics = &mut status.other_metrics;
        other_metrics.extend(metric_names.iter().map(|name| truncate(name, 100)));
        other_metrics.sort_unstable();
        other_metrics.dedup();
        other_metrics.truncate(MAX_OTHER_METRICS);
        status.warning = match value {
            Some(_) => None,
            None if succeeded_without_objective => {
                let reported_metrics = completion::describe_reported_metrics(status);
                Some(format!("no trial has reported {} yet: {reported_metrics}", quoted(metric)))
            }
            None => status.warning.take(),
        };
    }
    if value.is_some() {
        status.other_metrics.clear();
    }

    stopping::record_finished_trial(spec, status, trial_index, run_status);
    finish_trial(spec, status, trial_index, phase, run_status.ended_ms.unwrap_or(view.now.0));
}

/// Fails a trial that has no run.
pub(super) fn fail_trial(
    spec: &TuningSpec,
    status: &mut TuningStatus,
    trial_index: usize,
    reason: &str,
    now: u64,
) {
    status.trials[trial_index].reason = truncate(reason, MAX_REASON_CHARS);
    finish_trial(spec, status, trial_index, Phase::Failed, now);
}

/// Ends a trial, and updates the counts and the best trial.
pub(super) fn finish_trial(
    spec: &TuningSpec,
    status: &mut TuningStatus,
    trial_index: usize,
    phase: Phase,
    ended_ms: u64,
) {
    let trial = &mut status.trials[trial_index];
    let counts = &mut status.counts;
    trial.phase = phase;
    trial.ended_ms = Some(ended_ms);
    match phase {
        Phase::Succeeded => counts.succeeded += 1,
        Phase::Stopped => counts.stopped += 1,
        _ => counts.failed += 1,
    }
    counts.with_objective += u32::from(trial.objective.is_some());

    let Some(value) = trial.value() else { return };
    counts.with_usable_value += 1;
    if status.best.as_ref().is_none_or(|best| spec.compare_trials(trial, best).is_lt()) {
        status.best = Some(trial.clone());
        if status.improvements.last().is_none_or(|(_, last)| *last != value) {
            status.improvements.push((counts.finished_count(), value));
        }
        status.improvements.drain(..status.improvements.len().saturating_sub(MAX_IMPROVEMENTS));
    }
}
