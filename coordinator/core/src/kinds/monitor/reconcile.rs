//! The monitor reconciler: starts analyses, records their results, and updates the monitor's alarm.
//!
//! Each run checks a *window* of captured request files. The *cursor* marks where the last window
//! ended.

use std::collections::BTreeSet;

use api::ids::Name;
use api::protocol::command::{ApplyRequest, Precondition};
use api::records::{DesiredState, KIND_ENDPOINT, Phase};
use serde_json::json;

use super::record::{
    BASELINE_CHANNEL, MonitorInput, MonitorSpec, MonitorStatus, MonitorSubject, RunResult,
};
use super::{MAX_ALERT_RUNS, Monitor};
use crate::decision::Millis;
use crate::kinds::alarm::{Alarm, AlarmState, AlarmVerdict, Metric};
use crate::kinds::analysis::{
    ANALYZER_MODULE, Analysis, AnalysisOutcome, AnalysisSpec, CaptureSource, CaptureWindow,
    DATA_CHANNEL, FileSelection, Findings, HOUR_MS, hour_folder,
};
use crate::kinds::endpoint::EndpointRecord;
use crate::kinds::kind::{ChildAction, Envelope, Kind, ReconcilePlan, RecordOf};
use crate::kinds::model;
use crate::kinds::schedule::format_utc;
use crate::kinds::starter::{OverlapPolicy, ParameterBindings};
use crate::kinds::trigger::{self, RecordWatch, Trigger, TriggerSpec, TriggerTarget};
use crate::kinds::view::ReconcileView;
use crate::ownership::cluster_tag;
use crate::store_move::default_folder_uri;
use crate::text::truncate_for_record;
use crate::transaction::RecordKey;

/// Maximum number of variant capture folders that a monitor remembers.
const MAX_CAPTURE_FOLDERS: usize = 100;

pub(super) fn reconcile(record: &mut RecordOf<Monitor>, view: &ReconcileView<'_>) -> ReconcilePlan {
    let mut plan = ReconcilePlan::default();
    let now = view.now.0;
    collect_finished_analysis(record, view);

    if record.desired_state != DesiredState::Running {
        plan.folder_to_delete = Some(state_folder(record));
        let status = &mut record.status;
        (status.phase, status.reason) = match status.running_analysis {
            Some(_) => (Phase::Stopping, "stopping its analysis".into()),
            None => (Phase::Stopped, "stopped".into()),
        };
        (status.next_ms, status.ended_ms) = (None, status.ended_ms.or(Some(now)));
        status.alarm = AlarmState::InsufficientData;
        return plan;
    }

    let endpoint = record.spec.input.endpoint().map(|name| name.as_str());
    let endpoint = endpoint.and_then(|name| view.get::<EndpointRecord>(KIND_ENDPOINT, name));
    update_capture_source(&record.spec, endpoint.as_ref(), &mut record.status);
    if record.spec.paused {
        record.status.next_ms = None;
    }

    // Submit one action at a time, so that a rejection can be attributed to its cause.
    let verdict = evaluate_alarm(&record.spec, &record.status);
    record.status.alarm = verdict.state;
    let pending_action = match std::mem::take(&mut record.status.trigger_needs_update) {
        true => sync_trigger_action(record, view),
        false => None,
    };
    let pending_action = pending_action.or_else(|| {
        let needs_update = std::mem::take(&mut record.status.alarm_needs_update);
        needs_update.then(|| ChildAction::Apply(verdict.into_request(record.name.clone())))
    });

    match (pending_action, &view.rejection) {
        (Some(_), Some(reason)) => record.status.problem = Some(truncate_for_record(reason)),
        (Some(action), None) => plan.actions.push(action),
        (None, _) if record.status.running_analysis.is_none() => {
            if let Some(mut request) = next_analysis_request(record, endpoint.as_ref(), view) {
                request.ignored_settings.add.clone_from(&record.ignored_settings);
                plan.actions.push(ChildAction::Apply(request));
            }
        }
        (None, _) => {}
    }

    let spec = &record.spec;
    let status = &mut record.status;
    plan.wake_at = status.next_ms.filter(|next| *next > now).map(Millis);
    (status.phase, status.reason) = phase_and_reason(spec, status);
    plan
}

/// Returns the store folder that holds the monitor's list of already checked files.
fn state_folder(monitor: &RecordOf<Monitor>) -> String {
    format!("monitors/{}-{}", monitor.id, monitor.created_ms)
}

/// Returns a suffix that keeps the monitor's folders apart from another cluster's. Empty if the
/// output was set explicitly.
fn cluster_suffix(monitor: &RecordOf<Monitor>, view: &ReconcileView<'_>) -> String {
    let is_default =
        monitor.spec.output == default_folder_uri(view.store_uri, &monitor.project, "monitors");
    let tag = cluster_tag(view.records());
    if is_default && !tag.is_empty() { format!("-{tag}") } else { String::new() }
}

fn lacks_baseline(spec: &MonitorSpec, status: &MonitorStatus) -> bool {
    spec.baseline.is_some() && status.baseline.is_none()
}

/// Records the result of the running analysis, if it has ended.
fn collect_finished_analysis(record: &mut RecordOf<Monitor>, view: &ReconcileView<'_>) {
    let Some(id) = record.status.running_analysis.clone() else { return };
    let analysis = view.get::<RecordOf<Analysis>>(Analysis::NAME, &id);
    let (outcome, reason) = match &analysis {
        None => (AnalysisOutcome::Failed, format!("its analysis `{id}` was deleted")),
        Some(analysis) => {
            let Some(outcome) = analysis.status.outcome() else { return };
            (outcome, analysis.status.reason.clone())
        }
    };

    let spec = &record.spec;
    let status = &mut record.status;
    status.running_analysis = None;
    if std::mem::take(&mut status.is_outdated) {
        // If a user requested the outdated run, run it again.
        status.requests_started = status.requests_completed;
    } else if lacks_baseline(spec, status) {
        match analysis.filter(|it| it.status.phase == Phase::Succeeded) {
            Some(analysis) => status.baseline = analysis.spec.output.map(|uri| (id, uri)),
            // The baseline is computed again when the monitor restarts.
            None if record.desired_state != DesiredState::Running => {}
            None => status.failure = Some(reason),
        }
    } else {
        let (analysis_status, output) =
            analysis.map(|it| (it.status, it.spec.output)).unwrap_or_default();
        // If the run failed or had too few rows, the cursor does not advance, so the next run
        // checks the same rows again.
        let window_was_checked =
            !matches!(outcome, AnalysisOutcome::NoData | AnalysisOutcome::Failed);
        if let Some(cursor) = analysis_status
            .cursor
            .filter(|_| window_was_checked || analysis_status.files == Some(0))
        {
            status.cursor = cursor;
        }

        if outcome.is_verdict() {
            status.drifting_columns = analysis_status
                .findings
                .as_ref()
                .map(Findings::violation_names)
                .unwrap_or_default();
            if analysis_status.findings.as_ref().is_some_and(|it| it.is_reference) {
                status.reference = output;
            }
            status.recent_violations.push(outcome == AnalysisOutcome::Violations);
            status
                .recent_violations
                .drain(..status.recent_violations.len().saturating_sub(MAX_ALERT_RUNS));
        }
        record_run(status, RunResult { analysis: Some(id), outcome, reason, ended_ms: view.now.0 });
    }
}

fn record_run(status: &mut MonitorStatus, last_run: RunResult) {
    (status.last_run, status.requests_completed, status.alarm_needs_update) =
        (Some(last_run), status.requests_started, true);
    status.runs += 1;
}

/// Decides the alarm state. A run without a result neither clears an alarm nor counts as OK.
fn evaluate_alarm(spec: &MonitorSpec, status: &MonitorStatus) -> AlarmVerdict {
    let threshold = spec.alert.violations;
    let runs = spec.alert.of_last;
    let violation_count =
        status.recent_violations.iter().rev().take(runs).filter(|it| **it).count();
    let (state, reason) = match &status.last_run {
        None => (AlarmState::InsufficientData, "its monitor has not checked anything yet".into()),
        Some(last_run)
            if violation_count >= threshold && last_run.outcome == AnalysisOutcome::Violations =>
        {
            (AlarmState::Alarm, last_run.reason.clone())
        }
        Some(last_run) if violation_count >= threshold => (
            AlarmState::Alarm,
            format!("earlier runs have found violations; the last one: {}", last_run.reason),
        ),
        Some(last_run) if last_run.outcome.is_verdict() => {
            (AlarmState::Ok, last_run.reason.clone())
        }
        Some(last_run) => {
            (AlarmState::InsufficientData, format!("the last run: {}", last_run.reason))
        }
    };
    AlarmVerdict { state, reason, value: None }
}

/// Returns the action that brings the monitor's trigger up to date.
fn sync_trigger_action(
    monitor: &RecordOf<Monitor>,
    view: &ReconcileView<'_>,
) -> Option<ChildAction> {
    let name = monitor.name.clone();
    let key = RecordKey::new(Trigger::NAME, &monitor.id);
    let Some(run) = monitor.spec.on_violation.clone() else {
        // Only stop the trigger, because deleting it would delete its runs.
        let is_owned_by_monitor =
            |it: &Envelope| it.parent.as_ref().is_some_and(|parent| parent.kind == Monitor::NAME);
        return view
            .get(&key.kind, &key.id)
            .filter(is_owned_by_monitor)
            .map(|_| ChildAction::Stop(key));
    };

    let filter = Some(format!("name = '{name}' and alarm = {}", AlarmState::Alarm));
    let watch = RecordWatch { kinds: vec![Alarm::NAME.into()], filter, changes: Vec::new() };
    let target = TriggerTarget::Start {
        run,
        bindings: ParameterBindings::new(),
        overlap: OverlapPolicy::Skip,
    };
    let spec =
        TriggerSpec { source: trigger::TriggerSource::Records(watch), target, paused: false };
    Some(ChildAction::Apply(ApplyRequest::new(Trigger::NAME, name, json!(spec))))
}

/// Remembers where requests are captured, so that the last requests of a removed variant or
/// endpoint are still checked.
fn update_capture_source(
    spec: &MonitorSpec,
    endpoint: Option<&EndpointRecord>,
    status: &mut MonitorStatus,
) {
    if let MonitorInput::Batches(uri) = &spec.input {
        // Labels are matched by ids that are in the responses, so a monitor with labels reads
        // `output`.
        let folders = [if spec.labels.is_some() { "output" } else { "input" }.to_owned()].into();
        status.source = Some(CaptureSource { uri: uri.clone(), folders, is_batch: true });
    }

    let Some(EndpointRecord { status: endpoint_status, .. }) = endpoint else { return };
    for variant in endpoint_status.newest_variants().iter().chain(&endpoint_status.variants) {
        let Some(capture) = &variant.spec.serving.capture else { continue };
        let source = status.source.get_or_insert_default();
        if source.uri != capture.uri {
            *source = CaptureSource { uri: capture.uri.clone(), ..CaptureSource::default() };
        }
        if source.folders.len() >= MAX_CAPTURE_FOLDERS {
            source.folders.clear();
        }
        source.folders.insert(capture.folder.clone());
    }
}

/// Returns the request that starts the next due analysis: the baseline, or a regular run.
fn next_analysis_request(
    record: &mut RecordOf<Monitor>,
    endpoint: Option<&EndpointRecord>,
    view: &ReconcileView<'_>,
) -> Option<ApplyRequest> {
    let suffix = cluster_suffix(record, view);
    let seen_files_folder = state_folder(record);
    let now = view.now.0;
    let spec = &record.spec;
    let status = &mut record.status;

    // The `r` keeps the name from ending in `-NUMBER`. With such a name, the analysis's workload
    // would get an id that differs from the name.
    let name_prefix = format!("{:.44}", record.id);
    let name =
        format!("{}-r{}", name_prefix.trim_end_matches('-'), view.records().applied_index() + 1);
    let name: Name = name.parse().ok()?;

    let schedule_name = spec.request.as_ref().and_then(|it| it["MonitoringScheduleName"].as_str());
    let schedule_name = schedule_name.unwrap_or(&record.id);
    // Take the endpoint name from the capture folder, which keeps its letter case, unlike the id.
    let first_folder =
        status.source.as_ref().filter(|it| !it.is_batch).and_then(|it| it.folders.first());
    let endpoint_name = first_folder.and_then(|folder| folder.split('/').next());
    let parts = [Some(spec.output.trim_end_matches('/')), endpoint_name, Some(schedule_name)];
    let output_root = Vec::from_iter(parts.into_iter().flatten()).join("/");

    let model_to_query = |queries_model: bool| {
        let variants = endpoint.iter().flat_map(|it| it.status.routed_variants());
        let main_variant = variants.max_by(|a, b| a.spec.weight.total_cmp(&b.spec.weight));
        let main_model = main_variant.map(|it| it.spec.model.to_string());
        let missing_endpoint_error =
            || "the endpoint no longer exists, so there is no model to query".to_owned();
        queries_model.then(|| main_model.ok_or_else(missing_endpoint_error)).transpose()
    };

    let is_baseline = lacks_baseline(spec, status);
    let analysis = if let Some(baseline) = spec.baseline.as_ref().filter(|_| is_baseline) {
        // Do not retry a failed baseline.
        status.failure.is_none().then_some(())?;
        let output = Some(format!("{output_root}/baselines/{name}{suffix}"));
        let base_spec = AnalysisSpec::from_command(baseline.command.clone());
        model_to_query(baseline.queries_model).map(|model| AnalysisSpec {
            model,
            output,
            ..base_spec
        })
    } else {
        let scope = if endpoint_name.is_some() { "Endpoints" } else { "ModelMonitoring" };
        let dimensions = endpoint_name.map(|it| ("Endpoint", it)).into_iter();
        let dimensions = Vec::from_iter(dimensions.chain([("MonitoringSchedule", schedule_name)]));
        let namespace = format!("aws/sagemaker/{scope}/{}", spec.subject.namespace());
        let metric = Metric::new(&namespace, "violations", &dimensions);

        let time_ms = start_due_run(spec, status, now)?;
        let (start_ms, end_ms, selection) = match spec.offsets {
            Some(offsets) => {
                let time_before =
                    |span: api::units::TimeSpan| time_ms.saturating_sub(span.as_millis());
                (time_before(offsets.start), time_before(offsets.end), FileSelection::Hours)
            }
            None => {
                let cursor = status.cursor.clone();
                let labels_within_ms = spec.labels_within.as_millis();
                let start_ms = cursor.time_ms;
                (
                    start_ms,
                    time_ms,
                    FileSelection::New { cursor, folder: seen_files_folder, labels_within_ms },
                )
            }
        };

        let window = CaptureWindow {
            monitor: record.name.clone(),
            time_ms,
            start_ms,
            end_ms,
            source: status.source.clone().unwrap_or_default(),
            labels: spec.labels.clone(),
            selection,
            manifests: format!("{output_root}/windows{suffix}"),
            metric,
        };

        let mut command = spec.command.clone();
        command
            .channels
            .extend(status.baseline.clone().map(|(_, uri)| (BASELINE_CHANNEL.into(), uri)));
        let output = Some(format!("{output_root}/{}", results_folder(time_ms, &suffix)));
        let window = Some(window);
        let base_spec = AnalysisSpec { output, window, ..AnalysisSpec::from_command(command) };
        model_to_query(spec.queries_model).map(|model| AnalysisSpec { model, ..base_spec })
    };

    match view.rejection.clone().map_or(analysis, Err) {
        Ok(mut analysis) => {
            if spec.subject == MonitorSubject::Data
                && analysis.command.module() == Some(ANALYZER_MODULE)
            {
                // The analyzer queries the live endpoint, because running a copy of the model would
                // need a free worker slot.
                let baseline_data_uri =
                    spec.baseline.as_ref().and_then(|it| it.command.channels.get(DATA_CHANNEL));
                let variables = [
                    ("watched_endpoint", endpoint.map(|it| it.id.clone())),
                    ("reference_uri", status.reference.clone()),
                    // Needed for baselines computed by earlier releases. The data may have been
                    // deleted, so it is passed as a variable rather than as a required input
                    // channel.
                    ("baseline_data_uri", baseline_data_uri.cloned()),
                ];
                let set_variables =
                    variables.into_iter().filter_map(|(name, value)| Some((name.into(), value?)));
                analysis.command.environment.extend(set_variables);
                analysis.needs_access_keys = true;
            }
            if analysis.command.module().is_some_and(|it| it.starts_with("monitor.")) {
                analysis.command.environment.extend(model_variables(endpoint, status, view));
            }

            status.running_analysis = Some(name.to_string());
            let apply = ApplyRequest::new(Analysis::NAME, name, json!(analysis));
            return Some(ApplyRequest { expected: Precondition::Absent, ..apply });
        }
        Err(reason) if is_baseline => status.failure = Some(truncate_for_record(&reason)),
        Err(reason) => {
            let reason = truncate_for_record(&format!("it could not start: {reason}"));
            record_run(
                status,
                RunResult {
                    analysis: None,
                    outcome: AnalysisOutcome::Failed,
                    reason,
                    ended_ms: now,
                },
            );
        }
    }
    None
}

/// Returns the environment variables that let a run tell whether the endpoint still serves the
/// baseline's models.
fn model_variables(
    endpoint: Option<&EndpointRecord>,
    status: &MonitorStatus,
    view: &ReconcileView<'_>,
) -> Vec<(String, String)> {
    let variants = endpoint.iter().flat_map(|it| it.status.routed_variants());
    let serving_models =
        variants.filter(|it| it.spec.weight > 0.0).map(|it| it.spec.model.to_string());
    let models = Vec::from_iter(BTreeSet::from_iter(serving_models));
    let records = models.iter().filter_map(|it| model::find(view.records(), it).ok());

    let variables = [
        ("watched_model", Some(models.join(", ")).filter(|it| !it.is_empty())),
        // If the baseline names no model, these times show whether the model is newer than it.
        ("watched_model_time", records.map(|it| it.created_ms).max().and_then(format_utc)),
        ("baseline_time", format_utc(status.baseline_ms)),
    ];
    variables.into_iter().filter_map(|(name, value)| Some((name.into(), value?))).collect()
}

/// Returns the time of the next due run, if any, and marks that run as started.
fn start_due_run(spec: &MonitorSpec, status: &mut MonitorStatus, now: u64) -> Option<u64> {
    let due = status.next_ms.filter(|next| *next <= now).zip(spec.parse_schedule().ok().flatten());
    if let Some((first_due, times)) = due {
        // Without `offsets`, a run checks all new files, so a single run makes up for all missed
        // runs. With `offsets`, each missed time has its own window and needs its own run.
        let newest = times.iter_backwards(first_due, now).next().filter(|_| spec.offsets.is_none());
        let time = newest.unwrap_or(first_due);
        status.next_ms = times.next_after(time);
        return Some(time);
    }

    // No scheduled run is due. Start a run now if a user has requested one since the last start.
    (std::mem::replace(&mut status.requests_started, status.runs_requested) < status.runs_requested)
        .then_some(now)
}

/// Returns the folder for a run's results: `DAY/HH`, as in SageMaker, for a run on the hour
/// without a suffix. Other runs get `DAY/THHMMSS.mmm` and the suffix.
fn results_folder(time_ms: u64, suffix: &str) -> String {
    let hour = hour_folder(time_ms);
    let ms_in_hour = time_ms % HOUR_MS;
    match hour.rsplit_once('/') {
        Some((day, hour)) if ms_in_hour > 0 || !suffix.is_empty() => {
            format!(
                "{day}/T{hour}{:02}{:02}.{:03}{suffix}",
                ms_in_hour / 60_000,
                ms_in_hour / 1_000 % 60,
                ms_in_hour % 1_000
            )
        }
        _ => hour,
    }
}

fn phase_and_reason(spec: &MonitorSpec, status: &MonitorStatus) -> (Phase, String) {
    if let Some(reason) = &status.failure {
        return (Phase::Failed, format!("it has no baseline: {reason}"));
    } else if lacks_baseline(spec, status) {
        return (Phase::Starting, "computing its baseline".into());
    }

    let last_run = status.last_run.as_ref().map(|last_run| match last_run.outcome {
        AnalysisOutcome::Failed => format!("the last run has failed: {}", last_run.reason),
        _ => last_run.reason.clone(),
    });
    let next = match (&status.running_analysis, status.next_ms.and_then(format_utc)) {
        (Some(_), _) => "checking".to_owned(),
        (None, Some(next)) => format!("the next run is at {next}"),
        (None, None) if spec.paused => "paused".to_owned(),
        (None, None) => "it runs on request".to_owned(),
    };

    let problem =
        status.problem.as_ref().map(|reason| format!("its alarm or trigger was refused: {reason}"));
    (Phase::Running, Vec::from_iter(last_run.into_iter().chain([next]).chain(problem)).join("; "))
}
