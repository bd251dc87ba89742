//! Tracks each trial's run, and records its result.

use api::ids::ModelId;
use api::records::{Phase, Reference, Workload};
use api::shown::clip;
use api::spec::Spec;
use api::tracking::Number;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::{Tuning, TuningSpec, TuningStatus, completion, is_started, stopping};
use crate::kinds::task::TaskType;
use crate::kinds::{Action, Plan, RecordOf, View, publish, workload};
use crate::text::quoted;
use crate::transaction::RecordKey;

/// The task that reads the last point of a metric from a run's curves.
pub static READ_OBJECTIVE: TaskType<Reading, FinalValue> =
    TaskType::light("read the objective of a trial");
/// Maximum length of a trial's reason. Its run keeps the full text.
const REASON_CHARS_MAX: usize = 300;
/// How many improvements of the best value are kept.
const IMPROVEMENTS_MAX: usize = 100;
/// How many metric names are kept for the message about a missing objective.
const OTHER_METRICS_MAX: usize = 11;

/// A request for a metric's last point. A run's record may lack values logged in its last seconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Reading {
    /// A run that has ended.
    pub run: Reference,
    /// The name of the metric.
    pub metric: String,
}

/// The objective as a run reported it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FinalValue {
    /// The metric's last value, if the run reported one.
    pub value: Option<Number>,
    /// The names of the run's metrics, for when the objective is missing.
    pub names: Vec<String>,
}

/// Brings the trials up to date with their runs.
pub(super) fn follow(record: &mut RecordOf<Tuning>, view: &View<'_>, plan: &mut Plan) {
    let (spec, status) = (&record.spec, &mut record.status);
    identify(status, view);
    for at in 0..status.trials.len() {
        let trial = &status.trials[at];
        if trial.ended_ms.is_some() || trial.submitted_ms.is_none() {
            continue;
        }

        let (task, key) =
            (format!("read {}", trial.number), trial.run.as_ref().map(RecordKey::from));
        let is_due = |key| view.changed().any(|it| it == key) || is_started(view, &task);
        // A new leader knows nothing of a run that was deleted.
        let exists = |key: &RecordKey| view.records().get_live(&key.kind, &key.id).is_some();
        if key.as_ref().is_some_and(|key| !is_due(key) && exists(key)) {
            continue;
        }

        let Some(run) = key.and_then(|key| view.get::<Workload<Spec>>(&key.kind, &key.id)) else {
            fail(spec, status, at, "its run was deleted", view.now.0);
            continue;
        };

        let phase = publish::phase(run.spec.outputs(), &run.status);
        let verdict = stopping::judge(spec, status, at, &run.status);
        let trial = &mut status.trials[at];
        trial.started_ms = run.status.started_ms;
        trial.phase = if trial.started_ms.is_some() { Phase::Running } else { Phase::Queued };

        if phase.is_terminal() {
            finish(spec, status, at, &run, task, view, plan);
        } else if let Some(verdict) = verdict.filter(|_| !run.status.phase.is_terminal()) {
            (trial.reason, trial.is_cut_short) = verdict;
            plan.actions.extend(trial.run.iter().map(|run| Action::Stop(run.into())));
        }
    }
}

/// Finds the ids of the runs that were just submitted.
fn identify(status: &mut TuningStatus, view: &View<'_>) {
    let is_known = |key: &RecordKey| {
        status.trials.iter().any(|trial| trial.run.as_ref().is_some_and(|run| run.id == key.id))
    };
    if !status.trials.iter().any(|it| it.run.is_none() && it.ended_ms.is_none()) {
        return;
    }

    let new = view.changed().filter(|key| Spec::KINDS.contains(&key.kind.as_str()));
    for RecordKey { kind, id } in Vec::from_iter(new.filter(|key| !is_known(key)).cloned()) {
        let Some(run) = view.get::<Workload<IgnoredAny>>(&kind, &id) else { continue };
        let mut trials = status.trials.iter_mut();
        if let Some(trial) = trials.find(|it| it.name.eq_ignore_ascii_case(run.name.as_str())) {
            trial.run.get_or_insert(Reference { kind, id });
        }
    }
}

/// Returns the last value that the worker saw. The worker reports it before the process's exit.
fn reported(Workload { spec, status: run, .. }: &Workload<Spec>, metric: &str) -> Option<f64> {
    // Only the metrics saved with a job's model are certain to be final: a failing leader loses the
    // most recent others.
    if matches!(spec, Spec::Job(_)) && run.exceeded.is_some() && run.model.is_none() {
        return None;
    }
    let finite = run.model.as_ref().map_or(&run.metrics, |model| &model.metrics);
    finite.get(metric).copied().or_else(|| run.not_finite.get(metric)?.parse().ok())
}

/// Records the result of a run that has ended, as soon as its objective is known.
fn finish(
    spec: &TuningSpec,
    status: &mut TuningStatus,
    at: usize,
    run: &Workload<Spec>,
    task: String,
    view: &View<'_>,
    plan: &mut Plan,
) {
    let (trial, ran, phase) = (&mut status.trials[at], &run.status, run.status.phase);
    let Some(metric) = spec.definitions.get(trial.definition).map(|it| &it.objective) else {
        return;
    };

    let seen = reported(run, metric).map(Number);
    let has_not_run = phase == Phase::Stopped && ran.started_ms.is_none();
    let found = match READ_OBJECTIVE.result(view, &task) {
        _ if seen.is_some() || phase == Phase::Failed || has_not_run => {
            let logged = ran.tracking.metrics.get(metric).map(|last| last.value);
            let names = workload::metrics(ran).into_keys().collect();
            Ok(FinalValue { value: seen.or(logged), names })
        }
        Some(read) => read,
        None => {
            let reading = trial.run.clone().map(|run| Reading { run, metric: metric.clone() });
            return plan.tasks.extend(reading.map(|it| READ_OBJECTIVE.task(task, &it)));
        }
    };

    let FinalValue { value, names } = found.clone().unwrap_or_default();
    trial.objective = value;
    trial.model = ran.model_version.map(|it| ModelId { name: run.name.clone(), version: Some(it) });
    let was_stopped_here = phase == Phase::Stopped && !trial.reason.is_empty();
    if !was_stopped_here {
        trial.is_cut_short = phase == Phase::Stopped && ran.exceeded.is_none();
        let reason = match (found, value) {
            _ if phase != Phase::Succeeded => ran.reason.clone(),
            (Err(error), _) => format!("cannot read {}: {error}", quoted(metric)),
            (_, None) => format!("it did not report {}", quoted(metric)),
            (_, Some(Number(value))) if !value.is_finite() => format!("the objective is {value}"),
            _ => String::new(),
        };
        trial.reason = clip(&reason, REASON_CHARS_MAX);
    }

    let is_silent = phase == Phase::Succeeded && value.is_none();
    if status.counts.reported == 0 {
        let others = &mut status.other_metrics;
        others.extend(names.iter().map(|name| clip(name, 100)));
        others.sort_unstable();
        others.dedup();
        others.truncate(OTHER_METRICS_MAX);
        status.warning = match value {
            Some(_) => None,
            None if is_silent => {
                let found = completion::what_was_found(status);
                Some(format!("no trial has reported {} yet: {found}", quoted(metric)))
            }
            None => status.warning.take(),
        };
    }
    if value.is_some() {
        status.other_metrics.clear();
    }

    stopping::learn(spec, status, at, ran);
    conclude(spec, status, at, phase, ran.ended_ms.unwrap_or(view.now.0));
}

/// Fails a trial that has no run.
pub(super) fn fail(spec: &TuningSpec, status: &mut TuningStatus, at: usize, why: &str, now: u64) {
    status.trials[at].reason = clip(why, REASON_CHARS_MAX);
    conclude(spec, status, at, Phase::Failed, now);
}

/// Ends a trial, and updates the counts and the best trial.
pub(super) fn conclude(
    spec: &TuningSpec,
    status: &mut TuningStatus,
    at: usize,
    phase: Phase,
    ended_ms: u64,
) {
    let (trial, counts) = (&mut status.trials[at], &mut status.counts);
    (trial.phase, trial.ended_ms) = (phase, Some(ended_ms));
    match phase {
        Phase::Succeeded => counts.succeeded += 1,
        Phase::Stopped => counts.stopped += 1,
        _ => counts.failed += 1,
    }
    counts.reported += u32::from(trial.objective.is_some());

    let Some(value) = trial.value() else { return };
    counts.measured += 1;
    if status.best.as_ref().is_none_or(|best| spec.order(trial, best).is_lt()) {
        status.best = Some(trial.clone());
        if status.improvements.last().is_none_or(|(_, last)| *last != value) {
            status.improvements.push((counts.ended(), value));
        }
        status.improvements.drain(..status.improvements.len().saturating_sub(IMPROVEMENTS_MAX));
    }
}
