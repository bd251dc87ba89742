//! Executions of pipelines. Each is a run, whose id ends its resource name.

use api::Name;
use api::protocol::command::{Apply, Command};
use api::records::{AnyRecord, Desired, Phase};
use client::{ClientError, Optional};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::pipeline::{
    Context, KIND_PIPELINE_RUN, PipelineCopy, PipelineRun, PipelineSpec, RunSpec,
};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use super::{for_listing, keep, kept, missing, parallel, parallelism, present, steps, title};
use crate::context::{Api, Asks, Call, Caller, HOLD};
use crate::error::{ApiError, Result};
use crate::experiments::documents::history;
use crate::jobs;
use crate::values::{self, Listing, id_of, name_of, seconds, text};

pub(super) type Run = RecordOf<PipelineRun>;

const ARN: &str = "PipelineExecutionArn";
/// The members that describe an execution for people.
const LABELS: [&str; 2] = ["PipelineExecutionDisplayName", "PipelineExecutionDescription"];
/// The length of the ids of executions, as on AWS.
const ID_CHARS: usize = 12;

pub(super) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let run = match operation {
        "ListPipelineExecutions" => return list(api, caller, request).await,
        "StartPipelineExecution" => create(api, caller, request).await?,
        "SendPipelineExecutionStepSuccess" => steps::answer(api, request, None).await?,
        "SendPipelineExecutionStepFailure" => {
            steps::answer(api, request, Some(text(request, "FailureReason"))).await?
        }
        _ => find(api, text(request, ARN)).await?,
    };
    let copy = api.client.record::<PipelineCopy>(&run.id).await?.spec;
    let name = title(&copy, run.spec.pipeline.as_str());
    match operation {
        "DescribePipelineExecution" => return describe(api, caller, run, &copy).await,
        "ListPipelineExecutionSteps" => {
            return steps::list(call, &run, &copy).await;
        }
        "DescribePipelineDefinitionForExecution" => {
            let (text, time) = (super::original(&copy), seconds(run.created_ms));
            return Ok(present(json!({ "PipelineDefinition": text, "CreationTime": time })).into());
        }
        "ListPipelineParametersForExecution" => {
            let all = run.spec.parameters.iter().map(|it| (it.0.clone(), steps::named(it)));
            return values::cut(request, "PipelineParameters", all.collect(), true, super::PAGE);
        }
        "StopPipelineExecution" => stop(api, &run).await?,
        "RetryPipelineExecution" => retry(api, caller, request, &run).await?,
        "UpdatePipelineExecution" => {
            let change = |run: &mut Run| {
                // With the name of its pipeline, it would be a new run.
                run.name = name_of(&run.id)?;
                keep(&mut run.spec.request, request, &LABELS);
                run.spec.parallel = parallel(request).or(run.spec.parallel);
                Ok(())
            };
            api.client.update::<PipelineRun, ApiError>(&run.id, change).await?;
        }
        _ => {}
    }
    Ok(json!({ ARN: arn(caller, name, &run.id) }))
}

pub(super) fn arn(caller: &Caller, pipeline: &str, id: &str) -> String {
    caller.arn("pipeline", &format!("{pipeline}/execution/{id}"))
}

/// A run by its resource name.
pub(super) async fn find(api: &Api, arn: &str) -> Result<Run> {
    let missing = || missing("Pipeline execution", arn);
    let names = arn.split_once(":pipeline/").and_then(|(_, rest)| rest.split_once("/execution/"));
    let (pipeline, id) = names.ok_or_else(missing)?;
    let id = name_of(id).map_err(|_| missing())?;
    match api.client.record::<PipelineRun>(id.as_str()).await {
        Ok(run)
            if coordinator_core::full_name::same(&run.id, &id)
                && id_of(pipeline)
                    .is_ok_and(|it| coordinator_core::full_name::same(it, &run.spec.pipeline)) =>
        {
            Ok(run)
        }
        Ok(_) | Err(ClientError::NotFound(_)) => Err(missing()),
        Err(error) => Err(error.into()),
    }
}

/// What starts a run as `StartPipelineExecution` asks for it. Without a `ClientRequestToken` it starts another one each time.
pub(crate) async fn start(api: &Api, caller: &Caller, request: &Value) -> Result<Apply> {
    let saved = super::find(api, caller, text(request, "PipelineName")).await?;
    super::check_version(&saved, request)?;
    let mut spec = RunSpec {
        revision: request["PipelineVersionId"].as_u64(),
        parallel: parallel(request),
        sender: Some(caller.sender()),
        ..RunSpec::new(saved.name.clone())
    };
    spec.parameters = steps::by_name(&request["PipelineParameters"])?;
    let selective = &request["SelectiveExecutionConfig"];
    let selected = selective["SelectedSteps"].as_array().into_iter().flatten();
    spec.only = selected.map(|step| text(step, "StepName").to_owned()).collect();
    if let Some(source) = selective["SourcePipelineExecutionArn"].as_str() {
        spec.reuse = Some(find(api, source).await?.id);
    }
    keep(&mut spec.request, request, &LABELS);
    let mut apply = Apply { tags: saved.tags, ..spec.start() };
    if let Some(token) = request["ClientRequestToken"].as_str() {
        // The same request gets the same id, which the leader accepts only once.
        apply.name = id(&format!("{} {} {token}", saved.id, saved.created_ms))?;
    }
    Ok(apply)
}

fn id(seed: &str) -> Result<Name> {
    let digest = Sha256::digest(seed);
    let digits = digest.iter().filter_map(|byte| char::from_digit(u32::from(*byte) % 36, 36));
    name_of(&digits.take(ID_CHARS).collect::<String>())
}

async fn create(api: &Api, caller: &Caller, request: &Value) -> Result<Run> {
    let apply = start(api, caller, request).await?;
    let id = apply.name.clone();
    match api.client.applied::<PipelineRun>(apply).await {
        Err(conflict @ (ClientError::Exists(_) | ClientError::Conflict(_))) => {
            let found = api.client.record::<PipelineRun>(id.as_str()).await.optional()?;
            found.ok_or_else(|| refusal(conflict))
        }
        started => started.map_err(refusal),
    }
}

/// The operations on executions report no `ResourceInUse`.
pub(super) fn refusal(error: ClientError) -> ApiError {
    match error {
        ClientError::Exists(text) | ClientError::Conflict(text) => ApiError::validation(text),
        error => error.into(),
    }
}

async fn stop(api: &Api, run: &Run) -> Result<()> {
    match status(run) {
        "Executing" => {
            let stop = Command::Stop { kind: KIND_PIPELINE_RUN.into(), name: run.id.clone() };
            api.client.execute::<serde::de::IgnoredAny>(&stop).await.map(drop).map_err(refusal)
        }
        "Stopping" | "Stopped" => Ok(()),
        other => Err(ApiError::validation(format!(
            "Only pipelines with 'Executing' status can be stopped. This one has status '{other}'."
        ))),
    }
}

async fn retry(api: &Api, caller: &Caller, request: &Value, run: &Run) -> Result<()> {
    if kept(run.spec.request.as_ref())["ClientRequestToken"] == request["ClientRequestToken"] {
        return Ok(());
    }
    let mut spec = run.spec.clone();
    keep(&mut spec.request, request, &["ClientRequestToken"]);
    (spec.parallel, spec.sender) = (parallel(request).or(spec.parallel), Some(caller.sender()));
    let apply = spec.retry(name_of(&run.id)?, run.revision);
    api.client.applied::<PipelineRun>(apply).await.map(drop).map_err(refusal)
}

pub(super) fn status(run: &Run) -> &'static str {
    match run.status.phase {
        Phase::Succeeded => "Succeeded",
        Phase::Failed => "Failed",
        Phase::Stopped => "Stopped",
        _ if run.desired != Desired::Running => "Stopping",
        // Also while it stops its other steps, because one has failed.
        _ => "Executing",
    }
}

/// `reason`: the name of the member that says why it has failed.
fn summary(caller: &Caller, pipeline: &str, run: &Run, reason: &str) -> Map<String, Value> {
    let kept = kept(run.spec.request.as_ref());
    let name = format!("execution-{}", run.created_ms);
    present(json!({
        ARN: arn(caller, pipeline, &run.id),
        "PipelineExecutionStatus": status(run),
        LABELS[0]: kept[LABELS[0]].as_str().unwrap_or(&name),
        LABELS[1]: kept[LABELS[1]],
        reason: (run.status.phase == Phase::Failed).then(|| jobs::failure(&run.status.reason)),
    }))
}

async fn describe(api: &Api, caller: &Caller, mut run: Run, copy: &PipelineSpec) -> Result<Value> {
    // The SDK's `wait` is a waiter, too.
    if caller.asks == Asks::Waiter && !run.status.phase.is_terminal() {
        let has_ended = |run: &AnyRecord| !run.status["ended_ms"].is_null();
        let ended = api.client.wait_until(KIND_PIPELINE_RUN, &run.id, has_ended);
        drop(tokio::time::timeout(HOLD, ended).await);
        run = api.client.record::<PipelineRun>(&run.id).await?;
    }
    let (name, kept) = (title(copy, run.spec.pipeline.as_str()), kept(copy.request.as_ref()));
    let times = run.status.steps.values().map(|step| step.ended_ms.or(step.started_ms));
    let changed_ms = times.chain([run.status.ended_ms]).flatten().max().unwrap_or_default();
    let mut reply = history(&run.owner, run.created_ms, changed_ms);
    reply.extend(summary(caller, name, &run, "FailureReason"));
    let context = Context::of(&run, &copy.variables, run.created_ms);
    let selected: Vec<_> = run.spec.only.iter().map(|step| json!({ "StepName": step })).collect();
    let selective = present(json!({
        "SourcePipelineExecutionArn": run.spec.reuse.as_ref().map(|id| arn(caller, name, id)),
        "SelectedSteps": selected,
    }));
    reply.extend(present(json!({
        "PipelineArn": caller.arn("pipeline", name),
        "PipelineVersionId": run.spec.revision,
        "PipelineExperimentConfig": context.scope().resolve(&kept["PipelineExperimentConfig"]).ok(),
        "ParallelismConfiguration": parallelism(run.spec.parallel.or(copy.definition.parallel)),
        "SelectiveExecutionConfig": (!run.spec.only.is_empty()).then_some(selective),
        "RoleArn": kept["RoleArn"],
    })));
    Ok(reply.into())
}

async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let saved = super::find(api, caller, text(request, "PipelineName")).await?;
    super::refuse_aliases(request)?;
    let listing = Listing {
        filter: super::runs_of(&saved),
        ..Listing::plain("PipelineExecution", &[KIND_PIPELINE_RUN], "PipelineExecutionSummaries")
    };
    let summary = |run: Run| {
        let name = title(&saved.spec, &saved.id);
        let mut members = summary(caller, name, &run, "PipelineExecutionFailureReason");
        members.insert("StartTime".into(), seconds(run.created_ms));
        members
    };
    values::list(api, &for_listing(request), &listing, summary).await
}
