//! Drives an analysis through its steps: gather the files, deploy the model, run the command, and
//! read the findings.

use api::ids::{ModelId, Name};
use api::protocol::command::{Apply, Expected};
use api::protocol::session::ExitCause;
use api::records::{Desired, KIND_ENDPOINT, Phase, Workload};
use api::spec::buckets::{Form, Output, SAVED_OUTPUT, When};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use serde_json::{Value, json};

use super::findings::{Findings, Outcome, READ_FINDINGS, Read};
use super::window::{GATHER, Gather, Gathered, SETTLE_MS};
use super::{Analysis, AnalysisSpec};
use crate::decision::Millis;
use crate::kinds::endpoint::{EndpointRecord, EndpointSpec, EndpointStatus};
use crate::kinds::kind::{Action, Plan, RecordOf};
use crate::kinds::schedule::in_utc;
use crate::kinds::task::TaskType;
use crate::kinds::view::View;
use crate::kinds::{pipeline, publish};
use crate::moved::{Base, default_folder_uri};
use crate::text::clip;
use crate::transaction::RecordKey;

/// `Ok(None)` means that the analysis continues. An error ends it without findings, with this phase
/// and reason.
type Progress = Result<Option<Findings>, (Phase, String)>;

pub(super) fn reconcile(record: &mut RecordOf<Analysis>, view: &View<'_>) -> Plan {
    let mut plan = Plan::default();
    let endpoint = view.children::<EndpointRecord>(KIND_ENDPOINT).pop();
    if record.status.ended_ms.is_none() {
        // The command may be archived while its findings are being read.
        let archived = || view.get(KIND_COMMAND, record.status.command.as_ref()?.as_str());
        let command = view.children::<Workload<CommandSpec>>(KIND_COMMAND).pop().or_else(archived);
        let progress = match command {
            Some(command) => follow(record, &command, view, &mut plan),
            None => start(record, endpoint.as_ref(), view, &mut plan),
        };
        let Some(end) = progress.transpose() else { return plan };

        let (spec, status) = (&record.spec, &mut record.status);
        let is_failure = |outcome| match outcome {
            Outcome::Violations => spec.must_pass,
            Outcome::NoData => spec.window.is_none(),
            other => other == Outcome::Failed,
        };
        (status.phase, status.reason) = match &end {
            Ok(found) if is_failure(found.outcome) => (Phase::Failed, clip(&found.to_string())),
            Ok(found) => (Phase::Succeeded, clip(&found.to_string())),
            Err((phase, reason)) => (*phase, clip(reason)),
        };
        (status.findings, status.ended_ms, plan) = (end.ok(), Some(view.now.0), Plan::default());
    }

    let served = endpoint.filter(|it| it.desired != Desired::Deleted);
    plan.actions.extend(served.map(|it| Action::Delete(RecordKey::new(KIND_ENDPOINT, &it.id))));
    plan
}

fn failed<T>(reason: impl ToString) -> Result<T, (Phase, String)> {
    Err((Phase::Failed, reason.to_string()))
}

/// Adds a task to the plan, and returns its result if it has ended.
fn ask<In, Out>(
    work: &TaskType<In, Out>,
    input: &In,
    view: &View<'_>,
    plan: &mut Plan,
) -> Result<Option<Out>, (Phase, String)> {
    plan.tasks.push(work.task(work.work, input));
    work.result(view, work.work).transpose().or_else(|why| failed(format!("cannot {work}: {why}")))
}

/// Submits the command, as soon as it has its files and its model.
fn start(
    record: &mut RecordOf<Analysis>,
    endpoint: Option<&EndpointRecord>,
    view: &View<'_>,
    plan: &mut Plan,
) -> Progress {
    let (spec, status) = (&record.spec, &mut record.status);
    if record.desired != Desired::Running {
        return Err((Phase::Stopped, "stopped by a user".into()));
    } else if let Some(refusal) = &view.refusal {
        return failed(refusal);
    } else if status.is_submitted {
        return failed("its command was deleted");
    }

    status.phase = Phase::Starting;
    let of_endpoint = spec.window.as_ref().filter(|it| !it.source.is_batch);
    let settle_time = of_endpoint.map(|window| window.end_ms + SETTLE_MS);
    if let Some(time) = settle_time.filter(|time| *time > view.now.0) {
        (status.reason, plan.wake) = ("waiting for the last requests".into(), Some(Millis(time)));
        return Ok(None);
    }

    let gets_keys = (spec.model.is_some() || spec.wants_keys) && spec.command.secrets.is_empty();
    let (window, output) = (spec.window.clone(), spec.output.clone());
    let mut channels = spec.command.channels.clone();
    channels
        .retain(|name, it| it.starts_with("s3://") && !spec.command.selections.contains_key(name));
    let user = gets_keys.then(|| record.owner.clone());
    let are_keys_optional = gets_keys && spec.model.is_none();

    // Filter by cluster only in the default folder, because clusters may share an explicit URI on
    // purpose.
    let default_capture = default_folder_uri(view.store, &record.project, "capture");
    let reads_default = window.as_ref().is_some_and(|window| window.source.uri == default_capture);
    let mark = Base::of(view.records()).filter(|_| reads_default).map(|base| base.mark);

    let gather = Gather { window, mark, channels, user, are_keys_optional, output };
    let Some(gathered) = ask(&GATHER, &gather, view, plan)? else {
        status.reason = "gathering its inputs".into();
        return Ok(None);
    };

    status.files = spec.window.as_ref().map(|_| gathered.files);
    status.cursor.clone_from(&gathered.cursor);
    if let Some(message) = gathered.lacks {
        return Ok(Some(Findings { outcome: Outcome::NoData, message, ..Findings::default() }));
    }

    if let Some(model) = &spec.model {
        status.reason = format!("starting the model `{model}`");
        let Some(EndpointRecord { status: of, .. }) = endpoint else {
            if std::mem::replace(&mut status.is_deployed, true) {
                return failed("the endpoint for its model was stopped");
            }
            plan.actions.push(Action::Apply(deployment(&record.id, model).or_else(failed)?));
            return Ok(None);
        };
        if let Some(why) = of.failure.as_ref().or(of.phase.is_terminal().then_some(&of.reason)) {
            return failed(format!("the model `{model}` has not started: {why}"));
        } else if of.phase != Phase::Running || of.is_changing() {
            return Ok(None);
        }
    }

    let mut command = command_of(spec, &record.name, gathered);
    command.environment.extend(endpoint.map(|it| ("endpoint_name".into(), it.id.clone())));
    plan.actions.push(Action::Submit(command.into()));
    (status.is_submitted, status.reason) = (true, "submitted".into());
    Ok(None)
}

/// Builds the request for the endpoint that serves the model of the analysis with this id.
fn deployment(id: &str, model: &str) -> Result<Apply, String> {
    let name = format!("analysis-{:.12}", pipeline::digest(&id.into()));
    let name = name.parse::<Name>().map_err(|error| error.to_string())?;
    let model = model.parse::<ModelId>().map_err(|error| error.to_string())?;

    let mut spec = EndpointSpec::default();
    spec.deploy(&EndpointStatus::default(), model, None, None);
    Ok(Apply { expected: Expected::Absent, ..Apply::new(KIND_ENDPOINT, name, json!(spec)) })
}

/// Fills in the spec's command template with this analysis's name, inputs and output.
fn command_of(spec: &AnalysisSpec, name: &Name, gathered: Gathered) -> CommandSpec {
    let mut command = CommandSpec { name: name.clone(), ..spec.command.clone() };
    command.secrets.extend(gathered.secrets);

    if let Some(window) = &spec.window {
        let times = [("start_time", window.start_ms), ("end_time", window.end_ms)];
        let times = times.map(|(name, time)| (name.to_owned(), in_utc(time).unwrap_or_default()));
        command.environment.extend(times);
    }

    if let Some(uri) = &spec.output {
        let folder = command.outputs.first().map_or(SAVED_OUTPUT, |it| &it.folder).to_owned();
        let output = Output { folder, uri: uri.clone(), form: Form::Objects, when: When::AtEnd };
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

        let inputs = gathered.channels.iter().filter_map(|(channel, (uri, _))| {
            let path = format!("/opt/ml/{}", paths.inputs.get(channel)?.display());
            let from = json!({
                "S3Uri": uri, "LocalPath": path, "S3DataType": "ManifestFile", "S3InputMode": "File",
                "S3DataDistributionType": "FullyReplicated", "S3CompressionType": "None",
            });
            Some(json!({ "InputName": channel, "S3Input": from }))
        });
        if let Value::Array(all) = &mut request["ProcessingInputs"] {
            all.extend(inputs);
        }
    }

    for (channel, (uri, selection)) in gathered.channels {
        command.channels.insert(channel.clone(), uri);
        command.selections.insert(channel, selection);
    }
    command
}

/// Mirrors the command's state, and reads its findings once it has succeeded.
fn follow(
    record: &mut RecordOf<Analysis>,
    Workload { id, spec, status: of, .. }: &Workload<CommandSpec>,
    view: &View<'_>,
    plan: &mut Plan,
) -> Progress {
    let status = &mut record.status;
    status.command = Some(id.clone());

    let last = of.first_cause.as_ref().filter(|it| it.generation == of.generation);
    match (publish::phase(&spec.outputs, of), last.map(|failure| &failure.cause)) {
        (Phase::Succeeded, _) => {
            let metric = record.spec.window.as_ref().map(|it| (it.metric.clone(), it.time_ms));
            ask(
                &READ_FINDINGS,
                &Read { command: id.clone(), metric, project: String::new() },
                view,
                plan,
            )
        }
        (Phase::Failed, Some(ExitCause::Code { message, .. })) if !message.is_empty() => {
            failed(message)
        }
        (phase, _) if phase.is_terminal() => Err((phase, of.reason.clone())),
        (Phase::Running, _) => {
            (status.phase, status.reason) = (Phase::Running, "analysing".into());
            Ok(None)
        }
        (phase, _) => {
            (status.phase, status.reason) = (phase, of.reason.clone());
            Ok(None)
        }
    }
}
