//! Monitors, which periodically run an analysis that compares a model's requests and responses with
//! a baseline.
//!
//! A monitor owns its analyses, an alarm with the same name, and the trigger through which that
//! alarm starts a pipeline.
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
    Alert, BASELINE, Baseline, Input, Last, MonitorSpec, MonitorStatus, Offsets, Subject,
};
use super::alarm::{Alarm, AlarmRecord};
use super::endpoint::EndpointRecord;
use super::endpoint_config::EndpointConfigSpec;
use super::kind::{Envelope, Kind, Plan, RecordOf, Row};
use super::links::{Link, Links, Node};
use super::schedule::in_utc;
use super::starter::{self, Pass};
use super::trigger::Trigger;
use super::view::View;
use crate::decision::Refusal;
use crate::text::quoted;

/// Maximum number of recent runs that an alert can consider, as in SageMaker.
const PERIODS_MAX: usize = 100;
/// The lookback is limited because each hour of a window can have thousands of files.
const LOOKS_BACK_MS_MAX: u64 = 90 * 86_400_000;

/// The record kind for monitors.
#[derive(Debug)]
pub struct Monitor;

impl Kind for Monitor {
    const NAME: &'static str = "monitor";
    const COLUMNS: &'static [&'static str] =
        &["watches", "endpoint", "alarm", "last", "drifting", "runs", "next"];
    const FIRST: [&'static str; 2] = [
        "A monitor compares the requests of an endpoint with a baseline, and raises an alarm if they drift.",
        "cluster deploy MODEL --capture 100\ncluster monitor create MODEL --baseline train.csv",
    ];
    type Spec = MonitorSpec;
    type Status = MonitorStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let name = record.name.clone();
        let invalid = |why| Refusal::Invalid(format!("monitor `{name}`: {why}"));
        let (spec, status, now) = (&mut record.spec, &mut record.status, view.now.0);
        let old = former.map(|it| &it.spec);
        check(spec).map_err(invalid)?;

        if let Input::Endpoint(endpoint) = &mut spec.input
            && let Some(found) = view.get::<Envelope>(KIND_ENDPOINT, endpoint.as_str())
        {
            *endpoint = found.name;
        }

        let is_moved = old.is_none_or(|it| (&it.input, &it.labels) != (&spec.input, &spec.labels));
        if is_moved {
            check_input(&spec.input, view).map_err(invalid)?;
            (status.source, status.cursor) = (None, MonitorStatus::first_cursor(now));
        }

        if old.is_none() && view.get::<AlarmRecord>(Alarm::NAME, name.as_str()).is_some() {
            return Err(invalid("an alarm has this name: choose another one".into()));
        }
        // Validate only on change, so that a monitor whose pipeline was deleted can still be
        // paused.
        if let Some(run) = &spec.on_violation
            && old.is_none_or(|it| it.on_violation != spec.on_violation)
        {
            starter::check(run, &Pass::new(), |_| Ok(()), view)?;
            let trigger = view.get::<Envelope>(Trigger::NAME, name.as_str());
            if trigger.is_some_and(|it| it.parent.is_none_or(|of| of.kind != Self::NAME)) {
                return Err(invalid("a trigger has this name: choose another one".into()));
            }
        }

        let is_new = std::mem::take(&mut spec.renews_baseline)
            || old.is_none_or(|it| it.baseline != spec.baseline)
            || (is_moved && spec.baseline.is_some());
        if is_new || is_moved || old.is_some_and(|it| it.command != spec.command) {
            status.forget_results(now);
            status.is_outdated = status.running.is_some();
        }
        if is_new {
            (status.baseline, status.failure) = (None, None);
        }

        let times = spec.times().map_err(|error| invalid(error.to_string()))?;
        if old.is_none_or(|it| it.timing() != spec.timing()) || status.next_ms.is_none() {
            status.next_ms = times.as_ref().and_then(|times| times.after(now));
            if times.is_some() && status.next_ms.is_none() {
                return Err(invalid(format!("{} is never in the future", spec.timing())));
            }
        }

        status.asked += u64::from(std::mem::take(&mut spec.runs_now));
        let was_stopped = status.ended_ms.take().is_some();
        status.owes_trigger |=
            was_stopped || old.is_none_or(|it| it.on_violation != spec.on_violation);
        status.owes_alarm |= was_stopped || old.is_none_or(|it| it.alert != spec.alert);
        if status.problem.take().is_some() {
            (status.owes_trigger, status.owes_alarm) = (true, true);
        }

        status.modified_ms = now;
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let (spec, status) = (&record.spec, &record.status);
        let columns = [
            ("watches", json!(spec.subject)),
            ("endpoint", json!(spec.input.endpoint())),
            ("alarm", json!(status.alarm)),
            ("last", json!(status.last.as_ref().map(|it| it.outcome))),
            ("drifting", json!(Some(&status.drifting).filter(|it| !it.is_empty()))),
            ("runs", json!(status.runs)),
            ("next", json!(status.next_ms.and_then(in_utc))),
        ];
        let columns = columns.into_iter().filter(|(_, value)| !value.is_null());

        // A failed monitor has not ended: it waits for the user to change it.
        let ended_ms = status.ended_ms.filter(|_| status.phase == Phase::Stopped);
        Row::new(status.phase, &status.reason, record.created_ms, ended_ms).with(columns)
    }

    fn links(record: &RecordOf<Self>) -> Links {
        let node = match &record.spec.input {
            Input::Endpoint(name) => Node::record(KIND_ENDPOINT, name),
            Input::Batches(uri) => Node::data(uri),
        };
        Links { inputs: vec![Link::new(node, "watches")], ..Links::default() }
    }

    fn sources(record: &RecordOf<Self>) -> Vec<SourceId> {
        let run = record.spec.on_violation.iter().flat_map(|run| run.sources());
        record.spec.command.source.iter().cloned().chain(run).collect()
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        reconcile::reconcile(record, view)
    }
}

/// Validates everything that does not depend on cluster state.
fn check(spec: &MonitorSpec) -> Result<(), String> {
    let batches = match &spec.input {
        Input::Batches(uri) => Some(uri),
        Input::Endpoint(_) => None,
    };
    for uri in [&spec.output].into_iter().chain(&spec.labels).chain(batches) {
        let path = object_path(uri).unwrap_or_default().trim_end_matches('/');
        if path.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return Err(format!("found {}, expected s3://BUCKET/PREFIX", quoted(uri)));
        }
    }

    if batches.is_some() && spec.labels.is_some() && spec.request.is_none() {
        return Err(
            "labels for batch transforms need SageMaker's API, which gives their records ids"
                .into(),
        );
    }
    if batches.is_some() && spec.asks_model {
        return Err(
            "the attributions of batch transforms need SageMaker's API, which names their model"
                .into(),
        );
    }

    let Alert { violations, of_last } = spec.alert;
    if !(1..=PERIODS_MAX).contains(&of_last) || !(1..=of_last).contains(&violations) {
        return Err(format!(
            "an alarm for violations in {violations} of the last {of_last} runs: expected 1 to {PERIODS_MAX} runs, and \
             no more violations than runs"
        ));
    }

    if spec.offsets.is_some_and(|it| it.start <= it.end) {
        return Err(
            "its windows end before they begin: the start must be further back than the end".into(),
        );
    }
    let back = spec.offsets.map(|it| it.start).into_iter().chain([spec.labels_within]).max();
    match back.filter(|back| back.as_millis() > LOOKS_BACK_MS_MAX) {
        Some(back) => Err(format!("it would look back for {back}, expected at most 90d")),
        None => Ok(()),
    }
}

fn check_input(input: &Input, view: &View<'_>) -> Result<(), String> {
    let Some(name) = input.endpoint() else { return Ok(()) };
    let found = view.get::<EndpointRecord>(KIND_ENDPOINT, name.as_str());
    let found = found.ok_or_else(|| format!("there is no endpoint `{name}`"))?;
    let mut variants = found.status.newest_variants().iter();
    match variants.any(|variant| variant.spec.serving.capture.is_some()) {
        true => Ok(()),
        false => Err(format!(
            "the endpoint `{name}` captures no requests: deploy it with --capture 100, or with a DataCaptureConfig"
        )),
    }
}

/// The record kind for SageMaker monitoring job definitions. These records are passive: a monitor
/// copies what it needs.
#[derive(Debug)]
pub struct MonitorDefinition;

impl Kind for MonitorDefinition {
    const NAME: &'static str = "monitor-definition";
    const IS_ACTIVE: bool = false;
    /// The request that created the definition.
    type Spec = EndpointConfigSpec;
    type Status = ();
}
