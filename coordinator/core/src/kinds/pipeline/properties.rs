//! Derives a step's outcome from its record, along with the properties that later steps can read as
//! `Steps.NAME.…`.

use std::collections::{BTreeMap, BTreeSet};

use api::json_path::Step as Part;
use api::protocol::session::ExitCause;
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL, Phase, Workload};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use super::check::not_among;
use super::definition::{Condition, Step, StepAction, Type};
use super::expression::{Root, references};
use super::graph::element;
use super::record::StepStatus;
use crate::kinds::optimization::KIND_OPTIMIZATION;
use crate::kinds::{Row, View, publish, run};
use crate::text::quoted;
use crate::transaction::RecordKey;

/// The property that holds the URIs of a step's files.
pub const FILES: &str = "PropertyFiles";
/// The property that holds a condition's result.
pub const OUTCOME: &str = "Outcome";
/// The property that holds the values from a callback response.
pub const ANSWERED: &str = "OutputParameters";
const KIND_TUNING: &str = "tuning";
const KIND_TRANSFORM: &str = "transform";
const KIND_ANALYSIS: &str = "analysis";
const KIND_MONITOR: &str = "monitor";

/// Returns the property names for a record of this kind.
pub fn of_kind(kind: &str) -> &'static [&'static str] {
    match kind {
        KIND_COMMAND => &["id", "output", "model", "metrics"],
        KIND_JOB => &["id", "model", "metrics"],
        KIND_TUNING => &["id", "best", "model", "parameters", "trial"],
        KIND_TRANSFORM => &["id", "output"],
        KIND_OPTIMIZATION => &["id", "model", "metrics"],
        KIND_ANALYSIS => &["id", "output", "metrics", "violations", "drifting"],
        KIND_MODEL => &["id", "model", "name", "version", "metrics"],
        KIND_ENDPOINT => &["id", "model"],
        _ => &["id"],
    }
}

/// Rejects a property path that the step cannot have. The SageMaker frontend checks the paths of
/// request steps.
pub(super) fn check(step: &Step, path: &[Part]) -> Result<(), String> {
    let among = |what: &str, at: usize, known: &[&str]| {
        let name = match path.get(at) {
            Some(Part::Name(name)) => name,
            _ => "",
        };
        match known.contains(&name) {
            true => Ok(()),
            false => Err(format!("in step `{}`, {}", step.name, not_among(what, name, known))),
        }
    };

    if path.first() == Some(&Part::Name(FILES.into())) {
        return among("file", 1, &step.files.keys().map(String::as_str).collect::<Vec<_>>());
    }
    match &step.action {
        StepAction::Request { .. } => return Ok(()),
        StepAction::Start { kind, .. } => among("property", 0, of_kind(kind))?,
        StepAction::Condition(_) => among("property", 0, &[OUTCOME])?,
        StepAction::Fail(_) => among("property", 0, &[])?,
        StepAction::Callback { outputs, .. } => {
            among("property", 0, &[ANSWERED])?;
            among("output", 1, &outputs.iter().map(|it| it.name.as_str()).collect::<Vec<_>>())?;
        }
    }

    match (path, own_type(step, &path[..1])) {
        ([Part::Name(name), _, ..], Some(_)) => {
            Err(format!("the property `{name}` of step `{}` has no parts", step.name))
        }
        _ => Ok(()),
    }
}

/// Returns a property's type, if it is known before a run.
pub(super) fn type_of(step: &Step, path: &[Part]) -> Option<Type> {
    if step.each.is_some() { Some(Type::List) } else { own_type(step, path) }
}

fn own_type(step: &Step, path: &[Part]) -> Option<Type> {
    match (&step.action, path) {
        (StepAction::Condition(_), _) => Some(Type::Boolean),
        (StepAction::Callback { outputs, .. }, [_, Part::Name(name)]) => {
            Some(outputs.iter().find(|it| it.name == *name)?.of)
        }
        (StepAction::Start { .. }, [Part::Name(name)]) => match name.as_str() {
            "metrics" | "parameters" => None,
            "best" | "version" | "violations" => Some(Type::Float),
            _ => Some(Type::String),
        },
        (StepAction::Start { .. }, [Part::Name(name), _]) if name == "metrics" => Some(Type::Float),
        _ => None,
    }
}

/// Returns the terminal phase and reason for a step's record, or `None` if the step must keep
/// waiting.
pub(super) fn end(kind: &str, row: &Row) -> Option<(Phase, String)> {
    if kind == KIND_ENDPOINT {
        let end = match row.columns.get("failure") {
            Some(failure) => (Phase::Failed, super::text(failure)),
            None if row.phase == Phase::Running => (Phase::Succeeded, String::new()),
            None if row.phase.is_terminal() => (Phase::Failed, row.reason.clone()),
            None => return None,
        };
        return (!row.columns.contains_key("changing")).then_some(end);
    }

    // A monitor is running once it has its baseline.
    if kind == KIND_MONITOR && row.phase == Phase::Running {
        return Some((Phase::Succeeded, String::new()));
    }
    // SageMaker accepts a model whose data are not there yet.
    if kind == KIND_MODEL && row.phase == Phase::Queued {
        return Some((Phase::Succeeded, String::new()));
    }

    row.phase.is_terminal().then(|| (row.phase, row.reason.clone()))
}

/// Returns whether a workload failed because of the cluster, not its own program.
pub(super) fn is_fault(view: &View<'_>, key: &RecordKey) -> bool {
    let is_workload = Spec::KINDS.contains(&key.kind.as_str());
    let found = is_workload.then(|| view.get::<Workload<IgnoredAny>>(&key.kind, &key.id));
    found.flatten().is_some_and(|Workload { status, .. }| {
        let cause = status.first_cause.as_ref().map(|failure| &failure.cause);
        let is_lost = matches!(
            cause,
            Some(
                ExitCause::WorkerLost { .. } | ExitCause::Killed { .. } | ExitCause::Signal { .. }
            )
        );
        is_lost || publish::has_failed(&status)
    })
}

/// Returns the suffix for a condition step's reason, which names the runs whose metrics it read.
pub(super) fn runs_read(
    view: &View<'_>,
    steps: &BTreeMap<String, StepStatus>,
    conditions: &[Condition],
) -> String {
    const METRICS: [&str; 4] = ["metrics", "best", "FinalMetricDataList", "BestTrainingJob"];
    let all = references(&json!(conditions)).unwrap_or_default().into_iter().filter(|get| {
        get.root == Root::Steps
            && matches!(get.path.first(), Some(Part::Name(name)) if METRICS.contains(&name.as_str()))
    });
    let names = BTreeSet::from_iter(all.map(|get| get.name)).into_iter().flat_map(|name| {
        let count = steps.get(&name).and_then(StepStatus::list).map_or(0, <[_]>::len);
        Vec::from_iter((0..count).map(|at| element(&name, at)).chain([name.clone()]))
    });

    let told = |StepStatus { record, properties, .. }: &StepStatus| {
        let (record, best) = (record.as_ref()?, &properties["BestTrainingJob"]["TrainingJobName"]);
        if let Some(trial) = properties["trial"].as_str().or(best.as_str()) {
            return Some(format!("`{trial}`, the best trial"));
        }

        let is_workload = Spec::KINDS.contains(&record.kind.as_str());
        let found = is_workload.then(|| view.get::<Workload<IgnoredAny>>(&record.kind, &record.id));
        let tracking = found.flatten().map(|it| it.status.tracking).unwrap_or_default();
        let title =
            tracking.title.as_ref().map(|it| format!(" ({})", quoted(it))).unwrap_or_default();
        let note =
            match tracking.details.get(run::ADOPTION).is_some_and(|it| it["has_others"] == true) {
                true => ", the first of several runs that its script has started with MLflow",
                false => "",
            };
        Some(format!("`{}`{title}{note}", record.id))
    };

    match Vec::from_iter(names.filter_map(|name| told(steps.get(&name)?))).join(" and ") {
        none if none.is_empty() => none,
        runs => format!("; read from {runs}"),
    }
}

/// Returns the properties of a record that succeeded. A command's final metrics are available once
/// its results are published.
pub(super) fn of_record(view: &View<'_>, key: &RecordKey, row: &Row) -> Value {
    let record: Value = view.get(&key.kind, &key.id).unwrap_or_default();
    let column = |name: &str| row.columns.get(name).cloned().unwrap_or_default();
    let value = |name: &str| match (name, key.kind.as_str()) {
        ("id", _) | ("model", KIND_MODEL) => json!(key.id),
        ("name", _) => record["name"].clone(),
        ("model", KIND_OPTIMIZATION) => column("result"),
        ("model", KIND_COMMAND | KIND_JOB) => {
            let version = record["status"]["model_version"].as_u64();
            json!(version.map(|version| format!("{}:{version}", super::text(&record["name"]))))
        }
        ("output", KIND_COMMAND) => record["spec"]["outputs"][0]["uri"].clone(),
        ("output", KIND_ANALYSIS) => record["spec"]["output"].clone(),
        ("drifting", _) => json!(column(name).as_str().unwrap_or_default()),
        ("output", _) => record["spec"]["batch"]["output"].clone(),
        ("parameters", _) => record["status"]["best"]["parameters"].clone(),
        ("trial", _) => record["status"]["best"]["run"]["id"].clone(),
        ("metrics", _) => {
            let metric = |(name, value): (&String, &Value)| {
                Some((name.strip_prefix("metrics.")?.to_owned(), value.clone()))
            };
            let all: Map<_, _> = row.columns.iter().filter_map(metric).collect();
            json!(Some(all).filter(|all| !all.is_empty()))
        }
        _ => column(name),
    };

    let all = of_kind(&key.kind).iter().map(|name| ((*name).to_owned(), value(name)));
    Value::Object(all.filter(|(_, value)| !value.is_null()).collect())
}
