//! The record kinds for training jobs and replicas, and helpers shared by all workloads (jobs,
//! commands and replicas). The leader's engine runs their processes.

use std::collections::BTreeMap;

use api::JobSpec;
use api::records::{JobStatus, KIND_JOB, KIND_REPLICAS, Record, ReplicasSpec};
use api::spec::command::CommandSpec;
use serde_json::Value;

use super::kind::{Kind, Plan, RecordOf, Row};
use super::links::Links;
use super::publish::{self, Results};
use super::view::View;
use super::{options, run};

/// Builds the list row for any workload, with extra `columns`.
pub(super) fn row<S>(
    record: &Record<S, JobStatus>,
    columns: impl IntoIterator<Item = (String, Value)>,
) -> Row {
    let status = &record.status;
    let mut columns: BTreeMap<String, Value> = columns.into_iter().collect();
    columns.extend(metrics(status).iter().map(|(name, value)| run::metric_column(name, *value)));
    if let Some(version) = status.model_version {
        columns.insert("model".into(), record.name.as_str().into());
        columns.insert("model_version".into(), version.into());
    }

    Row::new(status.phase, &status.reason, status.submitted_ms, status.ended_ms).with(columns)
}

/// Adds the columns that a job or command has as an experiment run.
pub(super) fn as_run<S>(mut row: Row, record: &Record<S, JobStatus>) -> Row {
    let cost = record.status.cost.total();
    row.columns.extend((cost.priced_ms > 0).then(|| ("cost".into(), cost.paid.into())));

    let rules = &record.status.rules;
    let findings = record.status.findings().count();
    row.columns.extend((!rules.is_empty()).then(|| ("findings".into(), findings.into())));
    let states = rules.iter().map(|it| (format!("rule.{}", it.rule), it.state.to_string().into()));
    row.columns.extend(states);

    run::tracked(row, record.name.as_str(), &record.status.tracking)
}

/// Returns the last value of each metric that a workload's processes reported.
pub fn metrics(status: &JobStatus) -> BTreeMap<String, f64> {
    let mut all = status.metrics.clone();
    all.extend(status.model.iter().flat_map(|model| model.metrics.clone()));
    api::metrics::join(all, &status.not_finite)
}

/// Formats the image, program and arguments, with secrets redacted.
pub fn program(spec: &CommandSpec) -> String {
    let image = spec.image.iter().map(|image| image.name.as_str());
    let argv = options::without_secrets(&spec.argv);
    image.chain(argv.iter().map(String::as_str)).collect::<Vec<_>>().join(" ")
}

/// Returns a command's SageMaker hyperparameters, or else the parameters on its command line.
pub fn parameters(spec: &CommandSpec) -> BTreeMap<String, String> {
    let written = || options::by_name(&spec.argv).into_iter().map(|(name, it)| (name, it.value));
    spec.hyperparameters.clone().unwrap_or_else(|| written().collect())
}

/// Returns the columns derived from a command's specification.
pub(super) fn command_columns(spec: &CommandSpec) -> Vec<(String, Value)> {
    let mut columns =
        vec![("program".into(), program(spec).into()), ("ranks".into(), spec.ranks.max().into())];
    for (name, text) in parameters(spec) {
        // SageMaker's SDK passes strings in quotes.
        let text = serde_json::from_str::<String>(&text).unwrap_or(text);
        let text = if options::is_secret(&name, &text) { options::HIDDEN } else { &text };
        columns.push((format!("hyperparameters.{name}"), text.into()));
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
    const IS_ACTIVE: bool = false;
    type Spec = JobSpec;
    type Status = JobStatus;

    fn links(record: &RecordOf<Self>) -> Links {
        Links::of_job(&record.spec, &record.status)
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let spec = &record.spec;
        let own = [
            ("algorithm", spec.algorithm.as_str().into()),
            ("ranks", spec.resources.ranks.max().into()),
        ];
        let named = |(name, value)| (format!("hyperparameters.{name}"), serde_json::json!(value));
        let request = spec.requested.as_ref().map(|_| ("request", "training".into()));
        let own = own.into_iter().chain(request).map(|(name, value)| (name.to_owned(), value));

        let row = row(record, own.chain(spec.hyperparameters.iter().map(named)));
        as_run(publish::amend(row, spec.outputs(), &record.status), record)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let model = record.status.model.as_ref().map(|model| model.key.clone());
        let results =
            Results { outputs: record.spec.outputs().into(), model, ..Results::default() };
        publish::reconcile(record, results, view)
    }
}

/// The record kind for the processes that serve one model.
#[derive(Debug)]
pub struct Replicas;

impl Kind for Replicas {
    const NAME: &'static str = KIND_REPLICAS;
    const COLUMNS: &'static [&'static str] = &["ranks", "model", "model_version", "metrics."];
    const IS_ACTIVE: bool = false;
    type Spec = ReplicasSpec;
    type Status = JobStatus;

    fn row(record: &RecordOf<Self>) -> Row {
        let spec = &record.spec;
        let own = [
            ("ranks", spec.replicas().into()),
            ("model", spec.model.name.as_str().into()),
            ("model_version", spec.model.version.into()),
        ];
        row(record, own.map(|(name, value)| (name.to_owned(), value)))
    }
}
