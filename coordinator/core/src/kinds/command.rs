//! The `command` record kind: a workload that runs an arbitrary program. The workload engine runs
//! its processes. This file defines its list columns and publishes its outputs.

use api::records::JobStatus;
use api::spec::command::{CommandSpec, KIND_COMMAND, SourceId};
use serde_json::Value;

use super::hooks::KindHooks;
use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::links::LineageLinks;
use super::publish::{self, WorkloadResults};
use super::view::ReconcileView;
use super::workload;

/// The column that marks the commands included in job lists by default: built-in algorithms, and
/// any command that has not ended.
pub const LISTED_COLUMN: &str = "listed";

/// The `command` record kind: a workload that runs an arbitrary program.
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
        LISTED_COLUMN,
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
    // Most commands publish no outputs and need no reconciling. The workload engine requests
    // reconciling for a command that has outputs.
    const IS_RECONCILED: bool = false;
    const HOOKS: &'static KindHooks = &KindHooks { keeps_sources: true, ..KindHooks::NONE };
    type Spec = CommandSpec;
    type Status = JobStatus;

    fn row(record: &RecordOf<Self>) -> ListRow {
        let mut row = workload::workload_row(record, workload::command_columns(&record.spec));
        row.columns.extend(request_column(&record.spec));
        let mut row = publish::adjust_row(row, &record.spec.outputs, &record.status);

        // Algorithms that a library trains, such as `xgboost`, run as Python modules.
        let algorithm = record.spec.module().and_then(|it| it.strip_prefix("algorithms."));
        row.columns.extend(algorithm.map(|it| ("algorithm".into(), it.replace('_', "-").into())));

        let is_listed = algorithm.is_some() || row.ended_ms.is_none();
        row.columns.extend(is_listed.then(|| (LISTED_COLUMN.into(), true.into())));
        workload::with_run_columns(row, record)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let spec = &record.spec;
        // A rerun starts from the original run's checkpoints. The bucket folder that mirrors its
        // checkpoints starts empty, so they are not passed on here.
        let checkpoints = spec.checkpoints.clone().filter(|_| spec.origin.repeats.is_none());
        let results = WorkloadResults {
            outputs: spec.outputs.clone(),
            checkpoints,
            ..WorkloadResults::default()
        };
        publish::reconcile(record, results, view)
    }

    fn links(record: &RecordOf<Self>) -> LineageLinks {
        LineageLinks::for_command(&record.spec, &record.status)
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        let copies =
            [&record.spec.source, &record.spec.checkpoints, &record.status.provenance.code];
        copies.into_iter().flatten().cloned().collect()
    }
}

/// Returns the `request` column: the type of SageMaker operation that created the command, or that
/// corresponds to it.
fn request_column(spec: &CommandSpec) -> Option<(String, Value)> {
    if spec.transform.is_some() {
        return Some(("request".into(), "transform".into()));
    }

    // Apps such as notebooks get their own type, so that a script that stops all training jobs does
    // not stop them.
    if spec.app {
        return Some(("request".into(), "app".into()));
    }

    let request_type = if spec.processing.is_some() { "processing" } else { "training" };
    spec.request.as_ref().map(|_| ("request".into(), request_type.into()))
}
