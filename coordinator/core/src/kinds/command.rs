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
        "program",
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
        workload::as_run(publish::amend(row, &record.spec.outputs, &record.status), record)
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
