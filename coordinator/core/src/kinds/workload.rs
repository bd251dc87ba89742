//! The record kinds for training jobs and replicas, and helpers shared by all workloads. A workload
//! is a job, a command (a user program) or a set of replicas. The leader's engine runs their
//! processes.

use std::collections::BTreeMap;

use api::JobSpec;
use api::records::{JobStatus, KIND_JOB, KIND_REPLICAS, Record, ReplicasSpec};
use api::spec::command::CommandSpec;
use serde_json::Value;

use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::links::LineageLinks;
use super::publish::{self, WorkloadResults};
use super::view::ReconcileView;
use super::{options, run};

/// Builds the list row for any workload, with extra `columns`.
pub(super) fn workload_row<S>(
    record: &Record<S, JobStatus>,
    columns: impl IntoIterator<Item = (String, Value)>,
) -> ListRow {
    let status = &record.status;
    let mut columns: BTreeMap<String, Value> = columns.into_iter().collect();
    columns.extend(
        latest_metrics(status).iter().map(|(name, value)| run::metric_column(name, *value)),
    );
    if let Some(version) = status.model_version {
        columns.insert("model".into(), record.name.as_str().into());
        columns.insert("model_version".into(), version.into());
    }

    ListRow::new(status.phase, &status.reason, status.submitted_ms, status.ended_ms)
        .with_columns(columns)
}

/// Adds the columns that a job or command has as an experiment run.
pub(super) fn with_run_columns<S>(mut row: ListRow, record: &Record<S, JobStatus>) -> ListRow {
    let cost = record.status.cost.total();
    row.columns.extend((cost.priced_ms > 0).then(|| ("cost".into(), cost.paid.into())));

    let rules = &record.status.rules;
    let finding_count = record.status.findings().count();
    row.columns.extend((!rules.is_empty()).then(|| ("findings".into(), finding_count.into())));
    let rule_states =
        rules.iter().map(|it| (format!("rule.{}", it.rule), it.state.to_string().into()));
    row.columns.extend(rule_states);

    run::add_tracking_columns(row, record.name.as_str(), &record.status.tracking)
}

/// Returns the last value of each metric that a workload's processes reported.
pub fn latest_metrics(status: &JobStatus) -> BTreeMap<String, f64> {
    let mut finite_metrics = status.metrics.clone();
    finite_metrics.extend(status.model.iter().flat_map(|model| model.metrics.clone()));
    api::metrics::merge_non_finite(finite_metrics, &status.non_finite_metrics)
}

/// Formats the image, program and arguments, with secrets redacted.
pub fn format_command_line(spec: &CommandSpec) -> String {
    let image = spec.image.iter().map(|image| image.name.as_str());
    let argv = options::redact_secrets(&spec.argv);
    image.chain(argv.iter().map(String::as_str)).collect::<Vec<_>>().join(" ")
}

/// Returns a command's SageMaker hyperparameters, or else the parameters on its command line.
pub fn command_parameters(spec: &CommandSpec) -> BTreeMap<String, String> {
    let argv_parameters =
        || options::by_name(&spec.argv).into_iter().map(|(name, it)| (name, it.value));
    spec.hyperparameters.clone().unwrap_or_else(|| argv_parameters().collect())
}

/// Returns the columns derived from a command's specification.
pub(super) fn command_columns(spec: &CommandSpec) -> Vec<(String, Value)> {
    let mut columns = vec![
        ("program".into(), format_command_line(spec).into()),
        ("ranks".into(), spec.ranks.max().into()),
    ];
    for (name, value) in command_parameters(spec) {
        // SageMaker's SDK passes strings in quotes.
        let value = serde_json::from_str::<String>(&value).unwrap_or(value);
        let value = if options::is_secret(&name, &value) { options::REDACTED } else { &value };
        columns.push((format!("hyperparameters.{name}"), value.into()));
    }
    columns
}

/// The record kind for training jobs that use a built-in algorithm.
#[derive(Debug)]
pub struct Job;

impl Kind for Job {
    const NAME: &'static str = KIND_JOB;
    const COLUMNS: &'static [&'static str] = &[
        "title",
        "experiment",
        "discarded",
        "duration",
        "cost",
        "algorithm",
        "ranks",
        "model",
        "model_version",
        "request",
        "findings",
        "rule.",
        "hyperparameters.",
        "metrics.",
        "details.",
    ];
    const IS_RECONCILED: bool = false;
    type Spec = JobSpec;
    type Status = JobStatus;

    fn links(record: &RecordOf<Self>) -> LineageLinks {
        LineageLinks::for_job(&record.spec, &record.status)
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let spec = &record.spec;
        let columns = [
            ("algorithm", spec.algorithm.as_str().into()),
            ("ranks", spec.resources.ranks.max().into()),
        ];
        let hyperparameter_column =
            |(name, value)| (format!("hyperparameters.{name}"), serde_json::json!(value));
        let request = spec.requested.as_ref().map(|_| ("request", "training".into()));
        let columns =
            columns.into_iter().chain(request).map(|(name, value)| (name.to_owned(), value));

        let row = workload_row(
            record,
            columns.chain(spec.hyperparameters.iter().map(hyperparameter_column)),
        );
        with_run_columns(publish::adjust_row(row, spec.outputs(), &record.status), record)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let model = record.status.model.as_ref().map(|model| model.key.clone());
        let results = WorkloadResults {
            outputs: record.spec.outputs().into(),
            model,
            ..WorkloadResults::default()
        };
        publish::reconcile(record, results, view)
    }
}

/// The record kind for the processes that serve one model.
#[derive(Debug)]
pub struct Replicas;

impl Kind for Replicas {
    const NAME: &'static str = KIND_REPLICAS;
    const COLUMNS: &'static [&'static str] = &["ranks", "model", "model_version", "metrics."];
    const IS_RECONCILED: bool = false;
    type Spec = ReplicasSpec;
    type Status = JobStatus;

    fn row(record: &RecordOf<Self>) -> ListRow {
        let spec = &record.spec;
        let columns = [
            ("ranks", spec.replicas().into()),
            ("model", spec.model.name.as_str().into()),
            ("model_version", spec.model.version.into()),
        ];
        workload_row(record, columns.map(|(name, value)| (name.to_owned(), value)))
    }
}
