//! Experiment-tracking runs of programs outside the cluster. `Command::Log` requests create and
//! update them. The helpers here also serve the cluster's own workloads, which count as runs too.

mod attributes;
mod compare;
pub(crate) mod log;
mod summary;

use std::collections::BTreeMap;

use api::records::{DesiredState, Phase, Record};
use api::tracking::{DEFAULT_EXPERIMENT, KIND_RUN, RUN_KINDS, RunTracking};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::attributes::{AttributeSection, RunAttribute};
pub use self::compare::{ComparisonRow, compare, is_same_value};
pub use self::summary::Run;
use super::experiment::{self, detail_columns};
use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::links::LineageLinks;
use super::view::ReconcileView;
use crate::decision::Rejection;
use crate::names;
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::RecordKey;

/// A key in a job's tracking `details`. The entry records whether the job adopted the first MLflow
/// run that its script started (so that both are one run), and whether the script started more
/// runs.
pub const ADOPTION_DETAIL_KEY: &str = "mlflow.adoption";

/// The record kind for runs outside the cluster.
#[derive(Debug)]
pub struct ExternalRun;

/// The state that an external run's program has reported. The field names match a workload's
/// status.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExternalRunStatus {
    /// The run's phase.
    pub phase: Phase,
    /// When the run started.
    pub started_ms: u64,
    /// When the run ended.
    pub ended_ms: Option<u64>,
    /// The logged parameters, metrics and other tracking data.
    pub tracking: RunTracking,
}

impl Kind for ExternalRun {
    const NAME: &'static str = KIND_RUN;
    const COLUMNS: &'static [&'static str] = &[
        "title",
        "experiment",
        "discarded",
        "duration",
        "hyperparameters.",
        "metrics.",
        "details.",
    ];
    const IS_RECONCILED: bool = false;
    // A crashed program never reports its end, so waiting for the end would keep its run in Raft
    // forever.
    const IS_ARCHIVED_WHEN_IDLE: bool = true;
    type Spec = ();
    type Status = ExternalRunStatus;

    fn links(run: &RecordOf<Self>) -> LineageLinks {
        LineageLinks::for_run(&BTreeMap::new(), &run.status.tracking, None)
    }

    fn row(run: &RecordOf<Self>) -> ListRow {
        let ExternalRunStatus { phase, started_ms, ended_ms, .. } = run.status;
        let row = ListRow { phase, created_ms: started_ms, ended_ms, ..ListRow::default() };
        add_tracking_columns(row, run.name.as_str(), &run.status.tracking)
    }

    fn admit(
        _: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        _: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        Err(Rejection::Invalid("a run is logged, not applied".into()))
    }

    fn reconcile(run: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        if run.desired_state != DesiredState::Running {
            log::stop(run, view.now);
        }
        ReconcilePlan { owns_folders: true, ..ReconcilePlan::default() }
    }
}

/// Adds the columns that all kinds of runs have. Logged values override existing columns.
pub(super) fn add_tracking_columns(
    mut row: ListRow,
    name: &str,
    tracking: &RunTracking,
) -> ListRow {
    let RunTracking { title, experiment, parameters, metrics, details, .. } = tracking;
    let duration = row.ended_ms.map(|ended| ended.saturating_sub(row.created_ms));
    let base_columns = [
        ("title", Some(title.as_deref().unwrap_or(name).into())),
        ("experiment", Some(experiment.as_deref().unwrap_or(DEFAULT_EXPERIMENT).into())),
        ("discarded", tracking.is_discarded.then_some(Value::Bool(true))),
        ("duration", duration.map(Value::from)),
    ];
    let parameter =
        |(name, text): (_, &String)| (format!("hyperparameters.{name}"), text.as_str().into());

    let columns = &mut row.columns;
    columns.extend(
        base_columns.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))),
    );
    columns.extend(parameters.iter().map(parameter));
    columns.extend(metrics.iter().map(|(name, last)| metric_column(name, last.value.0)));
    columns.extend(detail_columns(details));
    row
}

/// Builds the column for a metric. NaN and infinity become strings, because JSON lacks them.
pub(super) fn metric_column(name: &str, value: f64) -> (String, Value) {
    (
        format!("metrics.{name}"),
        if value.is_finite() { value.into() } else { value.to_string().into() },
    )
}

/// Returns whether a string looks like an external run's id. No new workload gets such an id.
pub fn is_external_run_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Finds a run of any kind by name or id; `@ID` matches only ids. If several share a name, returns
/// the newest.
///
/// # Errors
/// `NotFound`, or `Unavailable` if the archive of ended records must be read first.
pub fn find(records: &Records, text: &str) -> Result<RecordKey, Rejection> {
    let id = text.strip_prefix('@');
    // Avoid reading the archive if possible.
    let live_key = id.and_then(|id| {
        let kind = RUN_KINDS.iter().find(|kind| records.get_live(kind, id).is_some())?;
        Some(RecordKey::new(*kind, id))
    });

    let submitted_ms = |key: &RecordKey| {
        let (_, record) = records.read::<Record<IgnoredAny, Value>>(&key.kind, &key.id).ok()??;
        record.status["submitted_ms"].as_u64()
    };
    let run_key = live_key.or_else(|| {
        let candidates =
            RUN_KINDS.iter().filter_map(|kind| names::locate_record(records, kind, text));
        candidates.reduce(|newest, candidate| {
            if submitted_ms(&candidate) > submitted_ms(&newest) { candidate } else { newest }
        })
    });

    records.check_archive_reads()?;
    run_key.ok_or_else(|| Rejection::NotFound(format!("no run {}", quoted(id.unwrap_or(text)))))
}

/// Checks that a run accepts changes.
///
/// # Errors
/// `Conflict` if the run or its experiment is discarded.
pub fn check_active(records: &Records, id: &str, tracking: &RunTracking) -> Result<(), Rejection> {
    if tracking.is_discarded {
        return Err(Rejection::Conflict(format!(
            "run `{id}` was deleted with MLflow: `mlflow runs restore --run-id {id}` restores it"
        )));
    }
    tracking.experiment.iter().try_for_each(|id| experiment::check_active(records, id))
}

/// Returns whether the run's experiment is discarded, which discards the run too.
///
/// # Errors
/// `Unavailable` if the experiment is archived and the archive cannot be read now.
pub fn is_experiment_discarded(records: &Records, json: &[u8]) -> Result<bool, Rejection> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Status {
        tracking: ExperimentRef,
    }
    #[derive(Default, Deserialize)]
    struct ExperimentRef {
        experiment: Option<String>,
    }

    let run = serde_json::from_slice::<Record<IgnoredAny, Status>>(json).ok();
    let Some(id) = run.and_then(|run| run.status.tracking.experiment) else { return Ok(false) };
    match experiment::read(records, &id) {
        Err(Rejection::NotFound(_)) => Ok(false),
        result => Ok(result?.spec.is_discarded),
    }
}
