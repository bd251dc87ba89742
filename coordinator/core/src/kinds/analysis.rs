//! Analyses: a single run of a program that describes or checks data, such as a baseline, a monitor
//! execution or a SageMaker Clarify job. An analysis gathers its files, and deploys a model if the
//! program needs to query one. It then runs the program as a command (a workload for arbitrary
//! programs) and reads the findings.

mod findings;
mod reconcile;
mod window;

use api::ids::Name;
use api::records::Phase;
use api::spec::command::{CommandSpec, SourceId};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::findings::{
    AnalysisOutcome, Findings, MAX_VIOLATIONS, READ_FINDINGS, ReadFindingsInput, UntestedColumn,
    Violation,
};
pub use self::window::{
    CAPTURE_FLUSH_MS, CaptureSource, CaptureWindow, DATA_CHANNEL, FileSelection, GATHER_INPUTS,
    GatherRequest, GatheredInputs, HOUR_MS, LABELS_CHANNEL, WindowCursor, hour_folder,
};
use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::links::{LineageLink, LineageLinks, LineageNode};
use super::model::{self, Model};
use super::schedule::format_utc;
use super::view::ReconcileView;
use crate::decision::Rejection;

/// The `python/cohort` module that analyses data and model quality.
pub const ANALYZER_MODULE: &str = "monitor.analyzer";
/// The module that computes bias and explanations.
pub const CLARIFY_MODULE: &str = "monitor.clarify";
/// The module that computes only bias, without the packages that explanations need.
pub const BIAS_MODULE: &str = "monitor.bias";

/// The `analysis` record kind.
#[derive(Debug)]
pub struct Analysis;

/// The program that an analysis runs, and its inputs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AnalysisSpec {
    /// The command to run, which takes the analysis's name.
    pub command: CommandSpec,
    /// The folder to publish the results to. With `None`, the command's own outputs apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "api::spec::address::written")]
    pub output: Option<String>,
    /// A model that the program queries. It is deployed just for this analysis, so that the queries
    /// do not end up in the captured requests of an existing endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// Whether the program gets its owner's access keys, to query a monitor's endpoint. This needs
    /// the cluster to have an HTTP port.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "wants_keys")]
    pub needs_access_keys: bool,
    /// The captured requests to check, if this is a monitor execution.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<CaptureWindow>,
    /// Whether a violation makes the analysis fail.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_pass: bool,
    /// The SageMaker API request behind the analysis.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

impl AnalysisSpec {
    /// Creates an analysis that only runs a command.
    pub fn from_command(command: CommandSpec) -> Self {
        Self {
            command,
            output: None,
            model: None,
            needs_access_keys: false,
            window: None,
            must_pass: false,
            request: None,
        }
    }
}

/// The progress and result of an analysis.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AnalysisStatus {
    /// The current phase.
    pub phase: Phase,
    /// The reason for the phase.
    pub reason: String,
    /// Whether the endpoint for its model was created.
    pub is_deployed: bool,
    /// Whether its command was submitted.
    pub is_submitted: bool,
    /// The id of that command.
    pub command: Option<Name>,
    /// The number of captured files that the analysis checks.
    pub files: Option<u64>,
    /// Where the monitor's next window of captured files begins, if the monitor accepts this window
    /// as checked.
    pub cursor: Option<WindowCursor>,
    /// The findings. A failed analysis has them only if they caused the failure.
    pub findings: Option<Findings>,
    /// When the analysis ended.
    pub ended_ms: Option<u64>,
}

impl AnalysisStatus {
    /// Returns the outcome, or `None` if the analysis has not ended.
    pub fn outcome(&self) -> Option<AnalysisOutcome> {
        self.ended_ms?;
        Some(self.findings.as_ref().map_or(AnalysisOutcome::Failed, |findings| findings.outcome))
    }
}

impl Kind for Analysis {
    const NAME: &'static str = "analysis";
    const COLUMNS: &'static [&'static str] =
        &["monitor", "window", "outcome", "rows", "violations", "drifting", "command", "metrics."];
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "An analysis compares two tables, measures bias or explains a model. Each run of a monitor is one, too.",
        "cluster monitor compare train.csv today.csv\ncluster clarify MODEL --data test.csv --label LABEL",
    ];
    const PLURAL: Option<&'static str> = Some("analyses");
    type Spec = AnalysisSpec;
    type Status = AnalysisStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        if previous.is_some() {
            let message = format!("analysis `{}` already exists: choose another name", record.name);
            return Err(Rejection::Exists(message));
        }

        // A window with a cursor names a store folder in which the leader writes and deletes files.
        // Users must not choose that folder, so only a monitor may create such a window.
        let has_cursor =
            record.spec.window.as_ref().is_some_and(|it| it.selection != FileSelection::Hours);
        if has_cursor && record.parent.as_ref().is_none_or(|it| it.kind != "monitor") {
            let message = "only a monitor can select new files: select `hours`";
            return Err(Rejection::Invalid(message.into()));
        }

        if let Some(name) = &mut record.spec.model {
            let model_record = model::find(view.records(), name)?;
            model::check_approved(view.records(), &model_record)?;
            *name = model_record.id;
        }
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let window = record.spec.window.as_ref();
        let status = &record.status;
        let findings = status.findings.as_ref();
        let checked_findings = findings.filter(|it| it.outcome.is_verdict());

        let columns = [
            ("monitor", json!(window.map(|it| &it.monitor))),
            ("window", json!(window.and_then(|it| format_utc(it.time_ms)))),
            ("outcome", json!(status.outcome())),
            ("rows", json!(findings.and_then(|it| it.rows))),
            ("violations", json!(checked_findings.map(|it| it.violation_count))),
            (
                "drifting",
                json!(findings.map(Findings::violation_names).filter(|it| !it.is_empty())),
            ),
            ("command", json!(status.command)),
        ];
        let columns = columns.into_iter().filter(|(_, value)| !value.is_null());

        let metrics = findings.iter().flat_map(|it| &it.metrics);
        let metrics = metrics.map(|(name, value)| (format!("metrics.{name}"), json!(value)));
        let row = ListRow::new(status.phase, &status.reason, record.created_ms, status.ended_ms);
        row.with_columns(columns).with_columns(metrics)
    }

    /// Links only the model, because the command's record links the data.
    fn links(record: &RecordOf<Self>) -> LineageLinks {
        let model = record.spec.model.iter();
        let inputs = model
            .map(|id| LineageLink::new(LineageNode::record(Model::NAME, id), "model"))
            .collect();
        LineageLinks { inputs, ..LineageLinks::default() }
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        Vec::from_iter(record.spec.command.source.clone())
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        reconcile::reconcile(record, view)
    }
}
