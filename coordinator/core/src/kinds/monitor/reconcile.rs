//! The monitor reconciler: starts analyses, records their results, and updates the monitor's alarm.

use std::collections::BTreeSet;

use api::ids::Name;
use api::protocol::command::{Apply, Expected};
use api::records::{Desired, KIND_ENDPOINT, Phase};
use serde_json::json;

use super::record::{BASELINE, Input, Last, MonitorSpec, MonitorStatus, Subject};
use super::{Monitor, PERIODS_MAX};
use crate::decision::Millis;
use crate::kinds::alarm::{Alarm, Metric, State, Verdict};
use crate::kinds::analysis::{
    ANALYZER, Analysis, AnalysisSpec, DATA, Findings, HOUR_MS, Outcome, Selects, Source, Window,
    hour_folder,
};
use crate::kinds::endpoint::EndpointRecord;
use crate::kinds::kind::{Action, Envelope, Kind, Plan, RecordOf};
use crate::kinds::model;
use crate::kinds::schedule::in_utc;
use crate::kinds::starter::{Overlap, Pass};
use crate::kinds::trigger::{self, Target, Trigger, TriggerSpec, Watch};
use crate::kinds::view::View;
use crate::moved::default_folder_uri;
use crate::ownership::cluster_tag;
use crate::text::clip;
use crate::transaction::RecordKey;

/// Maximum number of variant capture folders that a monitor remembers.
const FOLDERS_MAX: usize = 100;

pub(super) fn reconcile(record: &mut RecordOf<Monitor>, view: &View<'_>) -> Plan {
    let (mut plan, now) = (Plan::default(), view.now.0);
    follow(record, view);

    if record.desired != Desired::Running {
        plan.folder = Some(folder(record));
        let status = &mut record.status;
        (status.phase, status.reason) = match status.running {
            Some(_) => (Phase::Stopping, "stopping its analysis".into()),
            None => (Phase::Stopped, "stopped".into()),
        };
        (status.next_ms, status.ended_ms) = (None, status.ended_ms.or(Some(now)));
        status.alarm = State::InsufficientData;
        return plan;
    }

    let endpoint = record.spec.input.endpoint().map(|name| name.as_str());
    let endpoint = endpoint.and_then(|name| view.get::<EndpointRecord>(KIND_ENDPOINT, name));
    note_source(&record.spec, endpoint.as_ref(), &mut record.status);
    if record.spec.paused {
        record.status.next_ms = None;
    }

    // One action at a time, so that a refusal names its cause.
    let verdict = judge(&record.spec, &record.status);
    record.status.alarm = verdict.state;
    let owed = match std::mem::take(&mut record.status.owes_trigger) {
        true => trigger(record, view),
        false => None,
    };
    let owed = owed.or_else(|| {
        let is_owed = std::mem::take(&mut record.status.owes_alarm);
        is_owed.then(|| Action::Apply(verdict.of(record.name.clone())))
    });

    match (owed, &view.refusal) {
        (Some(_), Some(why)) => record.status.problem = Some(clip(why)),
        (Some(action), None) => plan.actions.push(action),
        (None, _) if record.status.running.is_none() => {
            plan.actions.extend(start(record, endpoint.as_ref(), view).map(Action::Apply));
        }
        (None, _) => {}
    }

    let (spec, status) = (&record.spec, &mut record.status);
    plan.wake = status.next_ms.filter(|next| *next > now).map(Millis);
    (status.phase, status.reason) = describe(spec, status);
    plan
}

/// Returns the store folder that lists the files that the monitor has already seen.
fn folder(monitor: &RecordOf<Monitor>) -> String {
    format!("monitors/{}-{}", monitor.id, monitor.created_ms)
}

/// Returns a suffix that keeps the monitor's folders apart from another cluster's. Empty if the
/// output was set explicitly.
fn cluster_suffix(monitor: &RecordOf<Monitor>, view: &View<'_>) -> String {
    let is_default =
        monitor.spec.output == default_folder_uri(view.store, &monitor.project, "monitors");
    let tag = cluster_tag(view.records());
    if is_default && !tag.is_empty() { format!("-{tag}") } else { String::new() }
}

fn lacks_baseline(spec: &MonitorSpec, status: &MonitorStatus) -> bool {
    spec.baseline.is_some() && status.baseline.is_none()
}

/// Records the result of the running analysis, if it has ended.
fn follow(record: &mut RecordOf<Monitor>, view: &View<'_>) {
    let Some(id) = record.status.running.clone() else { return };
    let found = view.get::<RecordOf<Analysis>>(Analysis::NAME, &id);
    let (outcome, reason) = match &found {
        None => (Outcome::Failed, format!("its analysis `{id}` was deleted")),
        Some(found) => {
            let Some(outcome) = found.status.outcome() else { return };
            (outcome, found.status.reason.clone())
        }
    };

    let (spec, status) = (&record.spec, &mut record.status);
    status.running = None;
    if std::mem::take(&mut status.is_outdated) {
        // If a user requested the outdated run, run it again.
        status.taken = status.answered;
    } else if lacks_baseline(spec, status) {
        match found.filter(|it| it.status.phase == Phase::Succeeded) {
            Some(found) => status.baseline = found.spec.output.map(|uri| (id, uri)),
            // The baseline is computed again when the monitor restarts.
            None if record.desired != Desired::Running => {}
            None => status.failure = Some(reason),
        }
    } else {
        let (of, output) = found.map(|it| (it.status, it.spec.output)).unwrap_or_default();
        // With too few rows the cursor stays, so that they are checked once more have arrived.
        let is_read = !matches!(outcome, Outcome::NoData | Outcome::Failed);
        if let Some(cursor) = of.cursor.filter(|_| is_read || of.files == Some(0)) {
            status.cursor = cursor;
        }

        if outcome.is_verdict() {
            status.drifting = of.findings.as_ref().map(Findings::names).unwrap_or_default();
            if of.findings.as_ref().is_some_and(|it| it.is_reference) {
                status.reference = output;
            }
            status.recent.push(outcome == Outcome::Violations);
            status.recent.drain(..status.recent.len().saturating_sub(PERIODS_MAX));
        }
        count(status, Last { analysis: Some(id), outcome, reason, ended_ms: view.now.0 });
    }
}

fn count(status: &mut MonitorStatus, last: Last) {
    (status.last, status.answered, status.owes_alarm) = (Some(last), status.taken, true);
    status.runs += 1;
}

/// Decides the alarm state. A run without a result neither clears an alarm nor counts as OK.
fn judge(spec: &MonitorSpec, status: &MonitorStatus) -> Verdict {
    let (needed, runs) = (spec.alert.violations, spec.alert.of_last);
    let found = status.recent.iter().rev().take(runs).filter(|it| **it).count();
    let (state, reason) = match &status.last {
        None => (State::InsufficientData, "its monitor has checked nothing yet".into()),
        Some(last) if found >= needed && last.outcome == Outcome::Violations => {
            (State::Alarm, last.reason.clone())
        }
        Some(last) if found >= needed => (
            State::Alarm,
            format!("earlier runs have found violations; the last one: {}", last.reason),
        ),
        Some(last) if last.outcome.is_verdict() => (State::Ok, last.reason.clone()),
        Some(last) => (State::InsufficientData, format!("the last run: {}", last.reason)),
    };
    Verdict { state, reason, value: None }
}

/// Returns the action that brings the monitor's trigger up to date.
fn trigger(monitor: &RecordOf<Monitor>, view: &View<'_>) -> Option<Action> {
    let (name, key) = (monitor.name.clone(), RecordKey::new(Trigger::NAME, &monitor.id));
    let Some(run) = monitor.spec.on_violation.clone() else {
        // Only stop the trigger, because deleting it would delete its runs.
        let is_own = |it: &Envelope| it.parent.as_ref().is_some_and(|of| of.kind == Monitor::NAME);
        return view.get(&key.kind, &key.id).filter(is_own).map(|_| Action::Stop(key));
    };

    let filter = Some(format!("name = '{name}' and alarm = {}", State::Alarm));
    let watch = Watch { kinds: vec![Alarm::NAME.into()], filter, changes: Vec::new() };
    let target = Target::Start { run, pass: Pass::new(), overlap: Overlap::Skip };
    let spec = TriggerSpec { source: trigger::Source::Records(watch), target, paused: false };
    Some(Action::Apply(Apply::new(Trigger::NAME, name, json!(spec))))
}

/// Remembers where requests are captured, so that the last requests of a removed variant or
/// endpoint are still checked.
fn note_source(spec: &MonitorSpec, endpoint: Option<&EndpointRecord>, status: &mut MonitorStatus) {
    if let Input::Batches(uri) = &spec.input {
        // Labels refer to ids that are in the responses.
        let folders = [if spec.labels.is_some() { "output" } else { "input" }.to_owned()].into();
        status.source = Some(Source { uri: uri.clone(), folders, is_batch: true });
    }

    let Some(EndpointRecord { status: of, .. }) = endpoint else { return };
    for variant in of.newest_variants().iter().chain(&of.variants) {
        let Some(capture) = &variant.spec.serving.capture else { continue };
        let source = status.source.get_or_insert_default();
        if source.uri != capture.uri {
            *source = Source { uri: capture.uri.clone(), ..Source::default() };
        }
        if source.folders.len() >= FOLDERS_MAX {
            source.folders.clear();
        }
        source.folders.insert(capture.folder.clone());
    }
}

/// Returns the request that starts the next due analysis: the baseline, or a regular run.
fn start(
    record: &mut RecordOf<Monitor>,
    endpoint: Option<&EndpointRecord>,
    view: &View<'_>,
) -> Option<Apply> {
    let suffix = cluster_suffix(record, view);
    let (seen, now) = (folder(record), view.now.0);
    let (spec, status) = (&record.spec, &mut record.status);

    // A command whose name ends with a number would get another id.
    let start = format!("{:.44}", record.id);
    let name = format!("{}-r{}", start.trim_end_matches('-'), view.records().applied() + 1);
    let name: Name = name.parse().ok()?;

    let title = spec.request.as_ref().and_then(|it| it["MonitoringScheduleName"].as_str());
    let title = title.unwrap_or(&record.id);
    // Take the endpoint name from the capture folder, which preserves its capitals.
    let first = status.source.as_ref().filter(|it| !it.is_batch).and_then(|it| it.folders.first());
    let of = first.and_then(|folder| folder.split('/').next());
    let parts = [Some(spec.output.trim_end_matches('/')), of, Some(title)];
    let root = Vec::from_iter(parts.into_iter().flatten()).join("/");

    let model = |is_asked: bool| {
        let variants = endpoint.iter().flat_map(|it| it.status.routes());
        let main = variants.max_by(|a, b| a.spec.weight.total_cmp(&b.spec.weight));
        let main = main.map(|it| it.spec.model.to_string());
        let gone = || "the endpoint is gone, so there is no model to ask".to_owned();
        is_asked.then(|| main.ok_or_else(gone)).transpose()
    };

    let is_baseline = lacks_baseline(spec, status);
    let analysis = if let Some(baseline) = spec.baseline.as_ref().filter(|_| is_baseline) {
        status.failure.is_none().then_some(())?;
        let output = Some(format!("{root}/baselines/{name}{suffix}"));
        let plain = AnalysisSpec::of(baseline.command.clone());
        model(baseline.asks_model).map(|model| AnalysisSpec { model, output, ..plain })
    } else {
        let scope = if of.is_some() { "Endpoints" } else { "ModelMonitoring" };
        let dimensions = of.map(|it| ("Endpoint", it)).into_iter();
        let dimensions = Vec::from_iter(dimensions.chain([("MonitoringSchedule", title)]));
        let namespace = format!("aws/sagemaker/{scope}/{}", spec.subject.namespace());
        let metric = Metric::new(&namespace, "violations", &dimensions);

        let time_ms = take_due(spec, status, now)?;
        let (start_ms, end_ms, selects) = match spec.offsets {
            Some(offsets) => {
                let before = |span: api::units::Span| time_ms.saturating_sub(span.as_millis());
                (before(offsets.start), before(offsets.end), Selects::Hours)
            }
            None => {
                let (cursor, labels_within_ms) =
                    (status.cursor.clone(), spec.labels_within.as_millis());
                let start_ms = cursor.time_ms;
                (start_ms, time_ms, Selects::New { cursor, folder: seen, labels_within_ms })
            }
        };

        let window = Window {
            monitor: record.name.clone(),
            time_ms,
            start_ms,
            end_ms,
            source: status.source.clone().unwrap_or_default(),
            labels: spec.labels.clone(),
            selects,
            manifests: format!("{root}/windows{suffix}"),
            metric,
        };

        let mut command = spec.command.clone();
        command.channels.extend(status.baseline.clone().map(|(_, uri)| (BASELINE.into(), uri)));
        let output = Some(format!("{root}/{}", place(time_ms, &suffix)));
        let window = Some(window);
        let plain = AnalysisSpec { output, window, ..AnalysisSpec::of(command) };
        model(spec.asks_model).map(|model| AnalysisSpec { model, ..plain })
    };

    match view.refusal.clone().map_or(analysis, Err) {
        Ok(mut analysis) => {
            if spec.subject == Subject::Data && analysis.command.module() == Some(ANALYZER) {
                // Query the endpoint itself, because a copy of its model would need a free slot.
                let data = spec.baseline.as_ref().and_then(|it| it.command.channels.get(DATA));
                let variables = [
                    ("watched_endpoint", endpoint.map(|it| it.id.clone())),
                    ("reference_uri", status.reference.clone()),
                    // For baselines from earlier releases. Passed as a variable, not a channel,
                    // because the data may be gone.
                    ("baseline_data_uri", data.cloned()),
                ];
                let given = variables.into_iter().filter_map(|(name, it)| Some((name.into(), it?)));
                analysis.command.environment.extend(given);
                analysis.wants_keys = true;
            }
            if analysis.command.module().is_some_and(|it| it.starts_with("monitor.")) {
                analysis.command.environment.extend(about_models(endpoint, status, view));
            }

            status.running = Some(name.to_string());
            let apply = Apply::new(Analysis::NAME, name, json!(analysis));
            return Some(Apply { expected: Expected::Absent, ..apply });
        }
        Err(why) if is_baseline => status.failure = Some(clip(&why)),
        Err(why) => {
            let reason = clip(&format!("it could not start: {why}"));
            count(status, Last { analysis: None, outcome: Outcome::Failed, reason, ended_ms: now });
        }
    }
    None
}

/// Returns the environment variables that let a run tell whether the endpoint still serves the
/// baseline's models.
fn about_models(
    endpoint: Option<&EndpointRecord>,
    status: &MonitorStatus,
    view: &View<'_>,
) -> Vec<(String, String)> {
    let variants = endpoint.iter().flat_map(|it| it.status.routes());
    let used = variants.filter(|it| it.spec.weight > 0.0).map(|it| it.spec.model.to_string());
    let models = Vec::from_iter(BTreeSet::from_iter(used));
    let records = models.iter().filter_map(|it| model::find(view.records(), it).ok());

    let variables = [
        ("watched_model", Some(models.join(", ")).filter(|it| !it.is_empty())),
        // For a baseline that does not name its model.
        ("watched_model_time", records.map(|it| it.created_ms).max().and_then(in_utc)),
        ("baseline_time", in_utc(status.baseline_ms)),
    ];
    variables.into_iter().filter_map(|(name, it)| Some((name.into(), it?))).collect()
}

/// Returns the time of the next due run, if any, and marks that run as started.
fn take_due(spec: &MonitorSpec, status: &mut MonitorStatus, now: u64) -> Option<u64> {
    let due = status.next_ms.filter(|next| *next <= now).zip(spec.times().ok().flatten());
    if let Some((first, times)) = due {
        // One window of new files covers all missed times. Fixed-hour windows need one run each.
        let newest = times.back(first, now).next().filter(|_| spec.offsets.is_none());
        let time = newest.unwrap_or(first);
        status.next_ms = times.after(time);
        return Some(time);
    }

    (std::mem::replace(&mut status.taken, status.asked) < status.asked).then_some(now)
}

/// Returns the folder for a run's results: the hour's folder as in SageMaker, or one with the exact
/// time.
fn place(time_ms: u64, suffix: &str) -> String {
    let (hour, rest) = (hour_folder(time_ms), time_ms % HOUR_MS);
    match hour.rsplit_once('/') {
        Some((day, hour)) if rest > 0 || !suffix.is_empty() => {
            format!(
                "{day}/T{hour}{:02}{:02}.{:03}{suffix}",
                rest / 60_000,
                rest / 1_000 % 60,
                rest % 1_000
            )
        }
        _ => hour,
    }
}

fn describe(spec: &MonitorSpec, status: &MonitorStatus) -> (Phase, String) {
    if let Some(why) = &status.failure {
        return (Phase::Failed, format!("it has no baseline: {why}"));
    } else if lacks_baseline(spec, status) {
        return (Phase::Starting, "computing its baseline".into());
    }

    let last = status.last.as_ref().map(|last| match last.outcome {
        Outcome::Failed => format!("the last run has failed: {}", last.reason),
        _ => last.reason.clone(),
    });
    let next = match (&status.running, status.next_ms.and_then(in_utc)) {
        (Some(_), _) => "checking".to_owned(),
        (None, Some(next)) => format!("the next run is at {next}"),
        (None, None) if spec.paused => "paused".to_owned(),
        (None, None) => "it runs on request".to_owned(),
    };

    let problem =
        status.problem.as_ref().map(|why| format!("its alarm or trigger was refused: {why}"));
    (Phase::Running, Vec::from_iter(last.into_iter().chain([next]).chain(problem)).join("; "))
}
