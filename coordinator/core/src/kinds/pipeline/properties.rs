//! Derives a step's outcome from its record, along with the properties that later steps can read as
//! `Steps.NAME.…`.

use std::collections::{BTreeMap, BTreeSet};

use api::json_path::PathStep as Part;
use api::protocol::session::ExitCause;
use api::records::{KIND_ENDPOINT, KIND_JOB, KIND_MODEL, Phase, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use super::check::unknown_name_error;
use super::definition::{Condition, ParameterType, PipelineStep, StepAction};
use super::expression::{PathRoot, references};
use super::graph::element_name;
use super::record::StepStatus;
use crate::kinds::optimization::KIND_OPTIMIZATION;
use crate::kinds::{ListRow, ReconcileView, publish, run};
use crate::text::quoted;
use crate::transaction::RecordKey;

/// The property that holds the URIs of a step's files.
pub const FILES_PROPERTY: &str = "PropertyFiles";
/// The property that holds a condition's result.
pub const OUTCOME_PROPERTY: &str = "Outcome";
/// The property that holds the values from a callback response.
pub const CALLBACK_OUTPUTS_PROPERTY: &str = "OutputParameters";
const KIND_TUNING: &str = "tuning";
const KIND_TRANSFORM: &str = "transform";
const KIND_ANALYSIS: &str = "analysis";
const KIND_MONITOR: &str = "monitor";

/// Returns the property names for a record of this kind.
pub fn names_for_kind(kind: &str) -> &'static [&'static str] {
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

/// Rejects a property path that the step cannot have. For `StepAction::Request` steps, the
/// SageMaker frontend checks the path instead.
pub(super) fn check_path(step: &PipelineStep, path: &[Part]) -> Result<(), String> {
    let check_segment = |noun: &str, index: usize, known_names: &[&str]| {
        let name = match path.get(index) {
            Some(Part::Name(name)) => name,
            _ => "",
        };
        match known_names.contains(&name) {
            true => Ok(()),
            false => Err(format!(
                "in step `{}`, {}",
                step.name,
                unknown_name_error(noun, name, known_names)
            )),
        }
    };

    if path.first() == Some(&Part::Name(FILES_PROPERTY.into())) {
        return check_segment(
            "file",
            1,
            &step.files.keys().map(String::as_str).collect::<Vec<_>>(),
        );
    }
    match &step.action {
        StepAction::Request { .. } => return Ok(()),
        StepAction::Start { kind, .. } => check_segment("property", 0, names_for_kind(kind))?,
        StepAction::Condition(_) => check_segment("property", 0, &[OUTCOME_PROPERTY])?,
        StepAction::Fail(_) => check_segment("property", 0, &[])?,
        StepAction::Callback { outputs, .. } => {
            check_segment("property", 0, &[CALLBACK_OUTPUTS_PROPERTY])?;
            check_segment(
                "output",
                1,
                &outputs.iter().map(|it| it.name.as_str()).collect::<Vec<_>>(),
            )?;
        }
    }

    match (path, single_result_type(step, &path[..1])) {
        ([Part::Name(name), _, ..], Some(_)) => {
            Err(format!("the property `{name}` of step `{}` has no fields", step.name))
        }
        _ => Ok(()),
    }
}

/// Returns a property's type, if it is known before a run.
pub(super) fn type_of(step: &PipelineStep, path: &[Part]) -> Option<ParameterType> {
    if step.each.is_some() { Some(ParameterType::List) } else { single_result_type(step, path) }
}

/// Returns a property's type for one execution of the step, ignoring `each`.
fn single_result_type(step: &PipelineStep, path: &[Part]) -> Option<ParameterType> {
    match (&step.action, path) {
        (StepAction::Condition(_), _) => Some(ParameterType::Boolean),
        (StepAction::Callback { outputs, .. }, [_, Part::Name(name)]) => {
            Some(outputs.iter().find(|it| it.name == *name)?.value_type)
        }
        (StepAction::Start { .. }, [Part::Name(name)]) => match name.as_str() {
            "metrics" | "parameters" => None,
            "best" | "version" | "violations" => Some(ParameterType::Float),
            _ => Some(ParameterType::String),
        },
        (StepAction::Start { .. }, [Part::Name(name), _]) if name == "metrics" => {
            Some(ParameterType::Float)
        }
        _ => None,
    }
}

/// Returns the terminal phase and reason for a step's record, or `None` if the step must keep
/// waiting.
pub(super) fn terminal_state(kind: &str, row: &ListRow) -> Option<(Phase, String)> {
    if kind == KIND_ENDPOINT {
        let outcome = match row.columns.get("failure") {
            Some(failure) => (Phase::Failed, super::to_plain_string(failure)),
            None if row.phase == Phase::Running => (Phase::Succeeded, String::new()),
            None if row.phase.is_terminal() => (Phase::Failed, row.reason.clone()),
            None => return None,
        };
        return (!row.columns.contains_key("changing")).then_some(outcome);
    }

    // A monitor never finishes. Its step succeeds once the monitor is running, which means that it
    // has its baseline.
    if kind == KIND_MONITOR && row.phase == Phase::Running {
        return Some((Phase::Succeeded, String::new()));
    }
    // A queued model is waiting for its data to appear in S3. SageMaker accepts such a model, so
    // the step succeeds.
    if kind == KIND_MODEL && row.phase == Phase::Queued {
        return Some((Phase::Succeeded, String::new()));
    }

    row.phase.is_terminal().then(|| (row.phase, row.reason.clone()))
}

/// Returns whether a workload failed because of the cluster, not its own program.
pub(super) fn is_infrastructure_error(view: &ReconcileView<'_>, key: &RecordKey) -> bool {
    let is_workload = WorkloadSpec::KINDS.contains(&key.kind.as_str());
    let workload = is_workload.then(|| view.get::<Workload<IgnoredAny>>(&key.kind, &key.id));
    workload.flatten().is_some_and(|Workload { status, .. }| {
        let cause = status.first_cause.as_ref().map(|failure| &failure.cause);
        let is_lost = matches!(
            cause,
            Some(
                ExitCause::WorkerLost { .. } | ExitCause::Killed { .. } | ExitCause::Signal { .. }
            )
        );
        is_lost || publish::failed_to_publish(&status)
    })
}

/// Returns the suffix for a condition step's reason, which names the runs whose metrics it read.
pub(super) fn describe_metric_sources(
    view: &ReconcileView<'_>,
    steps: &BTreeMap<String, StepStatus>,
    conditions: &[Condition],
) -> String {
    const METRICS: [&str; 4] = ["metrics", "best", "FinalMetricDataList", "BestTrainingJob"];
    let metric_references = references(&json!(conditions)).unwrap_or_default().into_iter().filter(|reference| {
        reference.root == PathRoot::Steps
            && matches!(reference.path.first(), Some(Part::Name(name)) if METRICS.contains(&name.as_str()))
    });
    let names = BTreeSet::from_iter(metric_references.map(|reference| reference.name))
        .into_iter()
        .flat_map(|name| {
            let count = steps.get(&name).and_then(StepStatus::each_items).map_or(0, <[_]>::len);
            Vec::from_iter((0..count).map(|index| element_name(&name, index)).chain([name.clone()]))
        });

    let describe_run = |StepStatus { record, properties, .. }: &StepStatus| {
        let record = record.as_ref()?;
        let best = &properties["BestTrainingJob"]["TrainingJobName"];
        if let Some(trial) = properties["trial"].as_str().or(best.as_str()) {
            return Some(format!("`{trial}`, the best trial"));
        }

        let is_workload = WorkloadSpec::KINDS.contains(&record.kind.as_str());
        let workload =
            is_workload.then(|| view.get::<Workload<IgnoredAny>>(&record.kind, &record.id));
        let tracking = workload.flatten().map(|it| it.status.tracking).unwrap_or_default();
        let title =
            tracking.title.as_ref().map(|it| format!(" ({})", quoted(it))).unwrap_or_default();
        let note = match tracking
            .details
            .get(run::ADOPTION_DETAIL_KEY)
            .is_some_and(|it| it["has_others"] == true)
        {
            true => ", the first of several runs that its script has started with MLflow",
            false => "",
        };
        Some(format!("`{}`{title}{note}", record.id))
    };

    match Vec::from_iter(names.filter_map(|name| describe_run(steps.get(&name)?))).join(" and ") {
        empty if empty.is_empty() => empty,
        runs => format!("; read from {runs}"),
    }
}

/// Returns the properties of a record that succeeded. A command's final metrics are available once
/// its results are published.
pub(super) fn properties_from_record(
    view: &ReconcileView<'_>,
    key: &RecordKey,
    row: &ListRow,
) -> Value {
    let record: Value = view.get(&key.kind, &key.id).unwrap_or_default();
    let column = |name: &str| row.columns.get(name).cloned().unwrap_or_default();
    let property_value =
        |name: &str| match (name, key.kind.as_str()) {
            ("id", _) | ("model", KIND_MODEL) => json!(key.id),
            ("name", _) => record["name"].clone(),
            ("model", KIND_OPTIMIZATION) => column("result"),
            ("model", KIND_COMMAND | KIND_JOB) => {
                let version = record["status"]["model_version"].as_u64();
                json!(version.map(|version| format!(
                    "{}:{version}",
                    super::to_plain_string(&record["name"])
                )))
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
                let metrics: Map<_, _> = row.columns.iter().filter_map(metric).collect();
                json!(Some(metrics).filter(|metrics| !metrics.is_empty()))
            }
            _ => column(name),
        };

    let properties =
        names_for_kind(&key.kind).iter().map(|name| ((*name).to_owned(), property_value(name)));
    Value::Object(properties.filter(|(_, value)| !value.is_null()).collect())
}
