//! Commands as a kind of records. The engine runs their processes.

use api::records::JobStatus;
use api::spec::command::{CommandSpec, KIND_COMMAND, SourceId};
use serde_json::Value;

use super::hooks::Hooks;
use super::kind::{Kind, Plan, RecordOf, Row};
use super::links::Links;
use super::publish::{self, Results};
use super::view::View;
use super::workload;

/// The column of the commands that a list of jobs has by default: those of algorithms, and all that have not ended.
pub const LISTED: &str = "listed";

/// Any program.
#[derive(Debug)]
pub struct Command;

impl Kind for Command {
    const NAME: &'static str = KIND_COMMAND;
    const COLUMNS: &'static [&'static str] = &[
        "title",
        "experiment",
        "discarded",
        "duration",
        "cost",
        "algorithm",
        "program",
        LISTED,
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
    // Most commands publish nothing. The engine names those that do.
    const IS_ACTIVE: bool = false;
    const HOOKS: &'static Hooks = &Hooks { keeps_sources: true, ..Hooks::NONE };
    type Spec = CommandSpec;
    type Status = JobStatus;

    fn row(record: &RecordOf<Self>) -> Row {
        let mut row = workload::row(record, workload::command_columns(&record.spec));
        row.columns.extend(request_column(&record.spec));
        let mut row = publish::amend(row, &record.spec.outputs, &record.status);
        // Such as `xgboost`, which a library trains.
        let algorithm = record.spec.module().and_then(|it| it.strip_prefix("algorithms."));
        row.columns.extend(algorithm.map(|it| ("algorithm".into(), it.replace('_', "-").into())));
        let is_listed = algorithm.is_some() || row.ended_ms.is_none();
        row.columns.extend(is_listed.then(|| (LISTED.into(), true.into())));
        workload::as_run(row, record)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let spec = &record.spec;
        // A rerun begins with the checkpoints of its original, but with an empty mirror.
        let checkpoints = spec.checkpoints.clone().filter(|_| spec.origin.repeats.is_none());
        let results = Results { outputs: spec.outputs.clone(), checkpoints, ..Results::default() };
        publish::reconcile(record, results, view)
    }

    fn links(record: &RecordOf<Self>) -> Links {
        Links::of_command(&record.spec, &record.status)
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        let copies =
            [&record.spec.source, &record.spec.checkpoints, &record.status.provenance.code];
        copies.into_iter().flatten().cloned().collect()
    }
}

/// Which of SageMaker's operations has created it, or could have.
fn request_column(spec: &CommandSpec) -> Option<(String, Value)> {
    if spec.transform.is_some() {
        return Some(("request".into(), "transform".into()));
    }
    // A script that stops all training jobs must not stop notebooks.
    if spec.app {
        return Some(("request".into(), "app".into()));
    }
    let kind = if spec.processing.is_some() { "processing" } else { "training" };
    spec.request.as_ref().map(|_| ("request".into(), kind.into()))
}
