//! Drives an analysis through its steps: gather the files, deploy the model, run the command (the
//! workload that runs the analysis program), and read the findings. If a monitor started the
//! analysis, its *window* is the set of captured requests to check.

use api::ids::{ModelId, Name};
use api::protocol::command::{ApplyRequest, Precondition};
use api::protocol::session::ExitCause;
use api::records::{DesiredState, KIND_ENDPOINT, Phase, Workload};
use api::spec::buckets::{OutputFormat, OutputSpec, PublishTime, SAVED_OUTPUT};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use serde_json::{Value, json};

use super::findings::{AnalysisOutcome, Findings, READ_FINDINGS, ReadFindingsInput};
use super::window::{CAPTURE_FLUSH_MS, GATHER_INPUTS, GatherRequest, GatheredInputs};
use super::{Analysis, AnalysisSpec};
use crate::decision::Millis;
use crate::kinds::endpoint::{EndpointRecord, EndpointSpec, EndpointStatus};
use crate::kinds::kind::{ChildAction, ReconcilePlan, RecordOf};
use crate::kinds::schedule::format_utc;
use crate::kinds::task::TaskType;
use crate::kinds::view::ReconcileView;
use crate::kinds::{pipeline, publish};
use crate::store_move::{StoreBase, default_folder_uri};
use crate::text::truncate_for_record;
use crate::transaction::RecordKey;

/// `Ok(None)` means that the analysis continues. An error ends it without findings, with this phase
/// and reason.
type StepResult = Result<Option<Findings>, (Phase, String)>;

pub(super) fn reconcile(
    record: &mut RecordOf<Analysis>,
    view: &ReconcileView<'_>,
) -> ReconcilePlan {
    let mut plan = ReconcilePlan::default();
    let endpoint = view.children::<EndpointRecord>(KIND_ENDPOINT).pop();
    if record.status.ended_ms.is_none() {
        // The command's record may be archived while its findings are being read, so also look it
        // up by id.
        let find_archived = || view.get(KIND_COMMAND, record.status.command.as_ref()?.as_str());
        let command =
            view.children::<Workload<CommandSpec>>(KIND_COMMAND).pop().or_else(find_archived);
        let progress = match command {
            Some(command) => track_command(record, &command, view, &mut plan),
            None => submit_command(record, endpoint.as_ref(), view, &mut plan),
        };
        let Some(result) = progress.transpose() else { return plan };

        let spec = &record.spec;
        let status = &mut record.status;
        let is_failure = |outcome| match outcome {
            AnalysisOutcome::Violations => spec.must_pass,
            // Having no data is a failure only outside a monitor.
            AnalysisOutcome::NoData => spec.window.is_none(),
            other => other == AnalysisOutcome::Failed,
        };
        (status.phase, status.reason) = match &result {
            Ok(findings) if is_failure(findings.outcome) => {
                (Phase::Failed, truncate_for_record(&findings.to_string()))
            }
            Ok(findings) => (Phase::Succeeded, truncate_for_record(&findings.to_string())),
            Err((phase, reason)) => (*phase, truncate_for_record(reason)),
        };
        status.findings = result.ok();
        status.ended_ms = Some(view.now.0);
        plan = ReconcilePlan::default();
    }

    let live_endpoint = endpoint.filter(|it| it.desired_state != DesiredState::Deleted);
    plan.actions
        .extend(live_endpoint.map(|it| ChildAction::Delete(RecordKey::new(KIND_ENDPOINT, &it.id))));
    plan
}

fn fail<T>(reason: impl ToString) -> Result<T, (Phase, String)> {
    Err((Phase::Failed, reason.to_string()))
}

/// Adds a task to the plan, and returns its result if it has ended.
fn request_task<In, Out>(
    task_type: &TaskType<In, Out>,
    input: &In,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) -> Result<Option<Out>, (Phase, String)> {
    plan.tasks.push(task_type.task(task_type.description, input));
    task_type
        .result(view, task_type.description)
        .transpose()
        .or_else(|error| fail(format!("cannot {task_type}: {error}")))
}

/// Submits the command, as soon as it has its files and its model.
fn submit_command(
    record: &mut RecordOf<Analysis>,
    endpoint: Option<&EndpointRecord>,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) -> StepResult {
    let spec = &record.spec;
    let status = &mut record.status;
    if record.desired_state != DesiredState::Running {
        return Err((Phase::Stopped, "stopped by a user".into()));
    } else if let Some(rejection) = &view.rejection {
        return fail(rejection);
    } else if status.is_submitted {
        // This function runs only if the command does not exist.
        return fail("its command was deleted");
    }

    status.phase = Phase::Starting;
    let endpoint_window = spec.window.as_ref().filter(|it| !it.source.is_batch);
    let capture_flushed_ms = endpoint_window.map(|window| window.end_ms + CAPTURE_FLUSH_MS);
    if let Some(time) = capture_flushed_ms.filter(|time| *time > view.now.0) {
        status.reason = "waiting for the last requests".into();
        plan.wake_at = Some(Millis(time));
        return Ok(None);
    }

    let needs_keys =
        (spec.model.is_some() || spec.needs_access_keys) && spec.command.secrets.is_empty();
    let window = spec.window.clone();
    let output = spec.output.clone();
    let mut channels = spec.command.channels.clone();
    channels.retain(|name, uri| {
        uri.starts_with("s3://") && !spec.command.selections.contains_key(name)
    });
    let user = needs_keys.then(|| record.owner.clone());
    let are_keys_optional = needs_keys && spec.model.is_none();

    // In the default capture folder, select only the files that carry this cluster's marker. An
    // explicit URI is not filtered, because clusters may share it on purpose.
    let default_capture = default_folder_uri(view.store_uri, &record.project, "capture");
    let reads_default = window.as_ref().is_some_and(|window| window.source.uri == default_capture);
    let cluster_marker =
        StoreBase::from_records(view.records()).filter(|_| reads_default).map(|base| base.marker);

    let gather_request =
        GatherRequest { window, cluster_marker, channels, user, are_keys_optional, output };
    let Some(gathered_inputs) = request_task(&GATHER_INPUTS, &gather_request, view, plan)? else {
        status.reason = "gathering its inputs".into();
        return Ok(None);
    };

    status.files = spec.window.as_ref().map(|_| gathered_inputs.files);
    status.cursor.clone_from(&gathered_inputs.cursor);
    if let Some(message) = gathered_inputs.missing_data_reason {
        return Ok(Some(Findings {
            outcome: AnalysisOutcome::NoData,
            message,
            ..Findings::default()
        }));
    }

    if let Some(model) = &spec.model {
        status.reason = format!("starting the model `{model}`");
        let Some(EndpointRecord { status: endpoint_status, .. }) = endpoint else {
            if std::mem::replace(&mut status.is_deployed, true) {
                return fail("the endpoint for its model was stopped");
            }
            plan.actions
                .push(ChildAction::Apply(build_deploy_request(&record.id, model).or_else(fail)?));
            return Ok(None);
        };
        if let Some(error) = endpoint_status
            .failure
            .as_ref()
            .or(endpoint_status.phase.is_terminal().then_some(&endpoint_status.reason))
        {
            return fail(format!("the model `{model}` has not started: {error}"));
        } else if endpoint_status.phase != Phase::Running || endpoint_status.is_changing() {
            return Ok(None);
        }
    }

    let mut command = build_command(spec, &record.name, gathered_inputs);
    command.environment.extend(endpoint.map(|it| ("endpoint_name".into(), it.id.clone())));
    plan.actions.push(ChildAction::Submit(command.into()));
    status.is_submitted = true;
    status.reason = "submitted".into();
    Ok(None)
}

/// Builds the request for the endpoint that serves the model of the analysis with this id.
fn build_deploy_request(id: &str, model: &str) -> Result<ApplyRequest, String> {
    let name = format!("analysis-{:.12}", pipeline::digest(&id.into()));
    let name = name.parse::<Name>().map_err(|error| error.to_string())?;
    let model = model.parse::<ModelId>().map_err(|error| error.to_string())?;

    // An analysis may be what explains why a model failed its check.
    let mut spec = EndpointSpec { allow_failed_check: true, ..EndpointSpec::default() };
    spec.deploy(&EndpointStatus::default(), model, None, None);
    Ok(ApplyRequest {
        expected: Precondition::Absent,
        ..ApplyRequest::new(KIND_ENDPOINT, name, json!(spec))
    })
}

/// Fills in the spec's command template with this analysis's name, inputs and output.
fn build_command(spec: &AnalysisSpec, name: &Name, gathered_inputs: GatheredInputs) -> CommandSpec {
    let mut command = CommandSpec { name: name.clone(), ..spec.command.clone() };
    command.secrets.extend(gathered_inputs.secrets);

    if let Some(window) = &spec.window {
        let times = [("start_time", window.start_ms), ("end_time", window.end_ms)];
        let times =
            times.map(|(name, time)| (name.to_owned(), format_utc(time).unwrap_or_default()));
        command.environment.extend(times);
    }

    if let Some(uri) = &spec.output {
        let folder = command.outputs.first().map_or(SAVED_OUTPUT, |it| &it.folder).to_owned();
        let output = OutputSpec {
            folder,
            uri: uri.clone(),
            form: OutputFormat::Objects,
            when: PublishTime::AtEnd,
        };
        command.outputs = vec![output];
    }

    // Update the processing job request too, because the program and SageMaker clients read it.
    if let Some((request, paths)) = command.request.as_mut().zip(command.processing.as_ref())
        && spec.window.is_some()
    {
        let arn = request["ProcessingJobArn"].as_str().and_then(|arn| arn.rsplit_once('/'));
        request["ProcessingJobArn"] = format!("{}/{name}", arn.unwrap_or_default().0).into();
        request["ProcessingJobName"] = name.as_str().into();
        request["Environment"] = json!(command.environment);
        if let Some(uri) = request.pointer_mut("/ProcessingOutputConfig/Outputs/0/S3Output/S3Uri") {
            *uri = json!(spec.output);
        }

        let inputs = gathered_inputs.channels.iter().filter_map(|(channel, (uri, _))| {
            let path = format!("/opt/ml/{}", paths.inputs.get(channel)?.display());
            let s3_input = json!({
                "S3Uri": uri, "LocalPath": path, "S3DataType": "ManifestFile", "S3InputMode": "File",
                "S3DataDistributionType": "FullyReplicated", "S3CompressionType": "None",
            });
            Some(json!({ "InputName": channel, "S3Input": s3_input }))
        });
        if let Value::Array(processing_inputs) = &mut request["ProcessingInputs"] {
            processing_inputs.extend(inputs);
        }
    }

    for (channel, (uri, selection)) in gathered_inputs.channels {
        command.channels.insert(channel.clone(), uri);
        command.selections.insert(channel, selection);
    }
    command
}

/// Mirrors the command's state, and reads its findings once it has succeeded.
fn track_command(
    record: &mut RecordOf<Analysis>,
    Workload { id, spec, status: command_status, .. }: &Workload<CommandSpec>,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) -> StepResult {
    let status = &mut record.status;
    status.command = Some(id.clone());

    // Ignore a failure from an earlier generation (an earlier attempt to run the command).
    let current_failure =
        command_status.first_cause.as_ref().filter(|it| it.generation == command_status.generation);
    match (
        publish::effective_phase(&spec.outputs, command_status),
        current_failure.map(|failure| &failure.cause),
    ) {
        (Phase::Succeeded, _) => {
            let metric = record.spec.window.as_ref().map(|it| (it.metric.clone(), it.time_ms));
            request_task(
                &READ_FINDINGS,
                &ReadFindingsInput { command: id.clone(), metric, project: String::new() },
                view,
                plan,
            )
        }
        (Phase::Failed, Some(ExitCause::Code { message, .. })) if !message.is_empty() => {
            fail(message)
        }
        (phase, _) if phase.is_terminal() => Err((phase, command_status.reason.clone())),
        (Phase::Running, _) => {
            status.phase = Phase::Running;
            status.reason = "analysing".into();
            Ok(None)
        }
        (phase, _) => {
            status.phase = phase;
            status.reason = command_status.reason.clone();
            Ok(None)
        }
    }
}
