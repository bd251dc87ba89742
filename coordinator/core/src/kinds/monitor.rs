//! Monitors, which periodically run an analysis that compares a model's requests and responses with
//! a baseline.
//!
//! A monitor owns its analyses, an alarm with the monitor's name, and a trigger that starts a
//! pipeline when the alarm is raised.
//!
//! Each run checks a *window* of captured request files. The *cursor* marks where the last window
//! ended.
//!
//! Invariant: one analysis runs at a time, and the cursor advances in the transaction that records
//! its result. So each file is checked once even if the leader changes, and a failed run's files
//! fall into the next window.

mod reconcile;
mod record;

use api::records::{KIND_ENDPOINT, Phase};
use api::spec::buckets::object_path;
use api::spec::command::SourceId;
use serde_json::json;

pub use self::record::{
    AlertThreshold, BASELINE_CHANNEL, BaselineSpec, MonitorInput, MonitorSpec, MonitorStatus,
    MonitorSubject, RunResult, WindowOffsets,
};
use super::alarm::{Alarm, AlarmRecord};
use super::endpoint::EndpointRecord;
use super::endpoint_config::EndpointConfigSpec;
use super::kind::{Envelope, Kind, ListRow, ReconcilePlan, RecordOf};
use super::links::{LineageLink, LineageLinks, LineageNode};
use super::schedule::format_utc;
use super::starter::{self, ParameterBindings};
use super::trigger::Trigger;
use super::view::ReconcileView;
use crate::decision::Rejection;
use crate::text::quoted;

/// Maximum number of recent runs that an alert can consider, as in SageMaker.
const MAX_ALERT_RUNS: usize = 100;
/// The lookback is limited because each hour of a window can have thousands of files.
const MAX_LOOKBACK_MS: u64 = 90 * 86_400_000;

/// The record kind for monitors.
#[derive(Debug)]
pub struct Monitor;

impl Kind for Monitor {
    const NAME: &'static str = "monitor";
    const COLUMNS: &'static [&'static str] =
        &["watches", "endpoint", "alarm", "last", "drifting", "runs", "next"];
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "A monitor compares the requests of an endpoint with a baseline, and raises an alarm if they drift.",
        "cluster deploy MODEL --capture 100\ncluster monitor create MODEL --baseline train.csv",
    ];
    type Spec = MonitorSpec;
    type Status = MonitorStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let name = record.name.clone();
        let invalid = |reason| Rejection::Invalid(format!("monitor `{name}`: {reason}"));
        let spec = &mut record.spec;
        let status = &mut record.status;
        let now = view.now.0;
        let previous_spec = previous.map(|it| &it.spec);
        validate_spec(spec).map_err(invalid)?;

        if let MonitorInput::Endpoint(endpoint) = &mut spec.input
            && let Some(endpoint_record) = view.get::<Envelope>(KIND_ENDPOINT, endpoint.as_str())
        {
            *endpoint = endpoint_record.name;
        }

        let input_changed =
            previous_spec.is_none_or(|it| (&it.input, &it.labels) != (&spec.input, &spec.labels));
        if input_changed {
            check_input(&spec.input, view).map_err(invalid)?;
            status.source = None;
            status.cursor = MonitorStatus::first_cursor(now);
        }

        if previous_spec.is_none() && view.get::<AlarmRecord>(Alarm::NAME, name.as_str()).is_some()
        {
            return Err(invalid("an alarm already has this name: choose another one".into()));
        }
        // Validate only on change, so that a monitor whose pipeline was deleted can still be
        // paused.
        if let Some(run) = &spec.on_violation
            && previous_spec.is_none_or(|it| it.on_violation != spec.on_violation)
        {
            starter::check_template(run, &ParameterBindings::new(), |_| Ok(()), view)?;
            let trigger = view.get::<Envelope>(Trigger::NAME, name.as_str());
            if trigger.is_some_and(|it| it.parent.is_none_or(|parent| parent.kind != Self::NAME)) {
                return Err(invalid("a trigger already has this name: choose another one".into()));
            }
        }

        let needs_new_baseline = std::mem::take(&mut spec.renews_baseline)
            || previous_spec.is_none_or(|it| it.baseline != spec.baseline)
            || (input_changed && spec.baseline.is_some());
        if needs_new_baseline
            || input_changed
            || previous_spec.is_some_and(|it| it.command != spec.command)
        {
            status.clear_results(now);
            status.is_outdated = status.running_analysis.is_some();
        }
        if needs_new_baseline {
            status.baseline = None;
            status.failure = None;
        }

        let times = spec.parse_schedule().map_err(|error| invalid(error.to_string()))?;
        if previous_spec.is_none_or(|it| it.timing() != spec.timing()) || status.next_ms.is_none() {
            status.next_ms = times.as_ref().and_then(|times| times.next_after(now));
            if times.is_some() && status.next_ms.is_none() {
                return Err(invalid(format!("{} has no future run time", spec.timing())));
            }
        }

        status.runs_requested += u64::from(std::mem::take(&mut spec.runs_now));
        let was_stopped = status.ended_ms.take().is_some();
        status.trigger_needs_update |=
            was_stopped || previous_spec.is_none_or(|it| it.on_violation != spec.on_violation);
        status.alarm_needs_update |=
            was_stopped || previous_spec.is_none_or(|it| it.alert != spec.alert);
        if status.problem.take().is_some() {
            status.trigger_needs_update = true;
            status.alarm_needs_update = true;
        }

        status.modified_ms = now;
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let spec = &record.spec;
        let status = &record.status;
        let columns = [
            ("watches", json!(spec.subject)),
            ("endpoint", json!(spec.input.endpoint())),
            ("alarm", json!(status.alarm)),
            ("last", json!(status.last_run.as_ref().map(|it| it.outcome))),
            ("drifting", json!(Some(&status.drifting_columns).filter(|it| !it.is_empty()))),
            ("runs", json!(status.runs)),
            ("next", json!(status.next_ms.and_then(format_utc))),
        ];
        let columns = columns.into_iter().filter(|(_, value)| !value.is_null());

        // A failed monitor has not ended: it waits for the user to change it.
        let ended_ms = status.ended_ms.filter(|_| status.phase == Phase::Stopped);
        ListRow::new(status.phase, &status.reason, record.created_ms, ended_ms)
            .with_columns(columns)
    }

    fn links(record: &RecordOf<Self>) -> LineageLinks {
        let node = match &record.spec.input {
            MonitorInput::Endpoint(name) => LineageNode::record(KIND_ENDPOINT, name),
            MonitorInput::Batches(uri) => LineageNode::data(uri),
        };
        LineageLinks { inputs: vec![LineageLink::new(node, "watches")], ..LineageLinks::default() }
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        let on_violation_sources = record
            .spec
            .on_violation
            .iter()
            .flat_map(|on_violation_sources| on_violation_sources.sources());
        record.spec.command.source.iter().cloned().chain(on_violation_sources).collect()
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        reconcile::reconcile(record, view)
    }
}

/// Validates everything that does not depend on cluster state.
fn validate_spec(spec: &MonitorSpec) -> Result<(), String> {
    let batch_uri = match &spec.input {
        MonitorInput::Batches(uri) => Some(uri),
        MonitorInput::Endpoint(_) => None,
    };
    for uri in [&spec.output].into_iter().chain(&spec.labels).chain(batch_uri) {
        let path = object_path(uri).unwrap_or_default().trim_end_matches('/');
        if path.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return Err(format!("found {}, expected s3://BUCKET/PREFIX", quoted(uri)));
        }
    }

    if batch_uri.is_some() && spec.labels.is_some() && spec.request.is_none() {
        return Err(
            "labels for batch transforms need SageMaker's API, which assigns ids to their records"
                .into(),
        );
    }
    if batch_uri.is_some() && spec.queries_model {
        return Err(
            "attributions for batch transforms need SageMaker's API, which specifies their model"
                .into(),
        );
    }

    let AlertThreshold { violations, of_last } = spec.alert;
    if !(1..=MAX_ALERT_RUNS).contains(&of_last) || !(1..=of_last).contains(&violations) {
        return Err(format!(
            "an alarm for violations in {violations} of the last {of_last} runs: expected 1 to {MAX_ALERT_RUNS} runs, and \
             no more violations than runs"
        ));
    }

    if spec.offsets.is_some_and(|it| it.start <= it.end) {
        return Err(
            "its windows end before they begin: the start must be further back than the end".into(),
        );
    }
    let lookback = spec.offsets.map(|it| it.start).into_iter().chain([spec.labels_within]).max();
    match lookback.filter(|lookback| lookback.as_millis() > MAX_LOOKBACK_MS) {
        Some(lookback) => Err(format!("it would look back for {lookback}, expected at most 90d")),
        None => Ok(()),
    }
}

fn check_input(input: &MonitorInput, view: &ReconcileView<'_>) -> Result<(), String> {
    let Some(name) = input.endpoint() else { return Ok(()) };
    let endpoint_record = view.get::<EndpointRecord>(KIND_ENDPOINT, name.as_str());
    let endpoint_record =
        endpoint_record.ok_or_else(|| format!("there is no endpoint `{name}`"))?;
    let mut variants = endpoint_record.status.newest_variants().iter();
    match variants.any(|variant| variant.spec.serving.capture.is_some()) {
        true => Ok(()),
        false => Err(format!(
            "the endpoint `{name}` captures no requests: deploy it with --capture 100, or with a DataCaptureConfig"
        )),
    }
}

/// The record kind for SageMaker monitoring job definitions. These records only store settings,
/// which a monitor copies.
#[derive(Debug)]
pub struct MonitorDefinition;

impl Kind for MonitorDefinition {
    const NAME: &'static str = "monitor-definition";
    const IS_RECONCILED: bool = false;
    /// The request that created the definition. `EndpointConfigSpec` is reused because it only
    /// wraps a request.
    type Spec = EndpointConfigSpec;
    type Status = ();
}
