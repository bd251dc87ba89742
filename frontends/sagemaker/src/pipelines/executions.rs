//! Implements pipeline executions. Each is a cluster pipeline run, whose ID is the last segment of
//! the execution ARN.

use api::Name;
use api::protocol::command::{ApplyRequest, Command};
use api::records::{AnyRecord, DesiredState, Phase};
use client::{ClientError, Optional};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::pipeline::{
    KIND_PIPELINE_RUN, PipelineCopy, PipelineRun, PipelineRunSpec, PipelineSpec, RunContext,
    StepState,
};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use super::{
    copy_fields, display_name, non_null_fields, normalize_list_request, not_found,
    parallelism_config, parse_max_parallel_steps, steps, stored_request,
};
use crate::context::{ApiCaller, ApiContext, LONG_POLL_TIMEOUT, OperationCall, PollingStyle};
use crate::error::{ApiError, Result};
use crate::experiments::documents::audit_fields;
use crate::jobs;
use crate::values::{self, ListOperation, get_str, to_epoch_seconds, to_record_id, to_record_name};

pub(super) type RunRecord = RecordOf<PipelineRun>;

const EXECUTION_ARN_FIELD: &str = "PipelineExecutionArn";
/// The fields that hold an execution's display name and description.
const DISPLAY_FIELDS: [&str; 2] = ["PipelineExecutionDisplayName", "PipelineExecutionDescription"];
/// The length of an execution ID, as on AWS.
const ID_CHARS: usize = 12;

pub(super) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let run = match operation {
        "ListPipelineExecutions" => return list_executions(api, caller, request).await,
        "StartPipelineExecution" => start_execution(api, caller, request).await?,
        "SendPipelineExecutionStepSuccess" => steps::complete_callback(api, request, None).await?,
        "SendPipelineExecutionStepFailure" => {
            steps::complete_callback(api, request, Some(get_str(request, "FailureReason"))).await?
        }
        _ => find_execution(api, get_str(request, EXECUTION_ARN_FIELD)).await?,
    };

    let pipeline_snapshot = api.client.record::<PipelineCopy>(&run.id).await?.spec;
    let name = display_name(&pipeline_snapshot, run.spec.pipeline.as_str());
    match operation {
        "DescribePipelineExecution" => {
            return describe_execution(api, caller, run, &pipeline_snapshot).await;
        }
        "ListPipelineExecutionSteps" => {
            return steps::list_steps(call, &run, &pipeline_snapshot).await;
        }
        "DescribePipelineDefinitionForExecution" => {
            let definition_json = super::original_definition(&pipeline_snapshot);
            let time = to_epoch_seconds(run.created_ms);
            return Ok(non_null_fields(
                json!({ "PipelineDefinition": definition_json, "CreationTime": time }),
            )
            .into());
        }
        "ListPipelineParametersForExecution" => {
            let parameters =
                run.spec.parameters.iter().map(|it| (it.0.clone(), steps::parameter_to_json(it)));
            return values::paginate_entries(
                request,
                "PipelineParameters",
                parameters.collect(),
                // Ascending order.
                true,
                super::DEFAULT_PAGE_SIZE,
            );
        }
        "StopPipelineExecution" => stop_execution(api, &run).await?,
        "RetryPipelineExecution" => retry_execution(api, caller, request, &run).await?,
        "UpdatePipelineExecution" => {
            let change = |run: &mut RunRecord| {
                // Address the run by ID, because applying it under its pipeline's name would start
                // a new run.
                run.name = to_record_name(&run.id)?;
                copy_fields(&mut run.spec.request, request, &DISPLAY_FIELDS);
                run.spec.parallel = parse_max_parallel_steps(request).or(run.spec.parallel);
                Ok(())
            };
            api.client.update::<PipelineRun, ApiError>(&run.id, change).await?;
        }
        _ => {}
    }

    Ok(json!({ EXECUTION_ARN_FIELD: execution_arn(caller, name, &run.id) }))
}

pub(super) fn execution_arn(caller: &ApiCaller, pipeline: &str, id: &str) -> String {
    caller.arn("pipeline", &format!("{pipeline}/execution/{id}"))
}

/// Finds a run by its execution ARN.
pub(super) async fn find_execution(api: &ApiContext, arn: &str) -> Result<RunRecord> {
    let execution_not_found = || not_found("Pipeline execution", arn);
    let names = arn.split_once(":pipeline/").and_then(|(_, rest)| rest.split_once("/execution/"));
    let (pipeline, id) = names.ok_or_else(execution_not_found)?;
    let id = to_record_name(id).map_err(|_| execution_not_found())?;

    match api.client.record::<PipelineRun>(id.as_str()).await {
        Ok(run)
            if coordinator_core::full_name::is_same_name(&run.id, &id)
                && to_record_id(pipeline).is_ok_and(|it| {
                    coordinator_core::full_name::is_same_name(it, &run.spec.pipeline)
                }) =>
        {
            Ok(run)
        }
        Ok(_) | Err(ClientError::NotFound(_)) => Err(execution_not_found()),
        Err(error) => Err(error.into()),
    }
}

/// Builds the `Apply` command for `StartPipelineExecution`. Without a `ClientRequestToken`, the
/// command starts a new run every time it is executed.
pub(crate) async fn build_start_apply(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<ApplyRequest> {
    let pipeline = super::find_pipeline(api, caller, get_str(request, "PipelineName")).await?;
    super::check_version(&pipeline, request)?;

    let mut spec = PipelineRunSpec {
        revision: request["PipelineVersionId"].as_u64(),
        parallel: parse_max_parallel_steps(request),
        sender: Some(caller.to_sender()),
        ..PipelineRunSpec::new(pipeline.name.clone())
    };
    spec.parameters = steps::parse_parameters(&request["PipelineParameters"])?;

    let selective_config = &request["SelectiveExecutionConfig"];
    let selected_steps = selective_config["SelectedSteps"].as_array().into_iter().flatten();
    spec.selected_steps = selected_steps.map(|step| get_str(step, "StepName").to_owned()).collect();
    if let Some(source) = selective_config["SourcePipelineExecutionArn"].as_str() {
        spec.source_run = Some(find_execution(api, source).await?.id);
    }

    copy_fields(&mut spec.request, request, &DISPLAY_FIELDS);
    let mut apply = ApplyRequest { tags: pipeline.tags, ..spec.start_request() };
    if let Some(token) = request["ClientRequestToken"].as_str() {
        // A repeated request gets the same ID, which the leader accepts only once.
        apply.name =
            derive_execution_id(&format!("{} {} {token}", pipeline.id, pipeline.created_ms))?;
    }
    Ok(apply)
}

fn derive_execution_id(seed: &str) -> Result<Name> {
    let digest = Sha256::digest(seed);
    let digits = digest.iter().filter_map(|byte| char::from_digit(u32::from(*byte) % 36, 36));
    to_record_name(&digits.take(ID_CHARS).collect::<String>())
}

async fn start_execution(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<RunRecord> {
    let apply = build_start_apply(api, caller, request).await?;
    let id = apply.name.clone();
    match api.client.apply_request::<PipelineRun>(apply).await {
        Err(conflict @ (ClientError::Exists(_) | ClientError::Conflict(_))) => {
            let existing_run = api.client.record::<PipelineRun>(id.as_str()).await.optional()?;
            existing_run.ok_or_else(|| map_execution_error(conflict))
        }
        result => result.map_err(map_execution_error),
    }
}

/// Maps conflicts to validation errors, because execution operations never return `ResourceInUse`.
pub(super) fn map_execution_error(error: ClientError) -> ApiError {
    match error {
        ClientError::Exists(message) | ClientError::Conflict(message) => {
            ApiError::validation(message)
        }
        error => error.into(),
    }
}

async fn stop_execution(api: &ApiContext, run: &RunRecord) -> Result<()> {
    match execution_status(run) {
        "Executing" => {
            let stop = Command::Stop { kind: KIND_PIPELINE_RUN.into(), name: run.id.clone() };
            api.client
                .execute::<serde::de::IgnoredAny>(&stop)
                .await
                .map(drop)
                .map_err(map_execution_error)
        }
        "Stopping" | "Stopped" => Ok(()),
        other => Err(ApiError::validation(format!(
            "Only pipelines with 'Executing' status can be stopped. This one has status '{other}'."
        ))),
    }
}

async fn retry_execution(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
    run: &RunRecord,
) -> Result<()> {
    // The same token means that the client resent a request that was already handled.
    if stored_request(run.spec.request.as_ref())["ClientRequestToken"]
        == request["ClientRequestToken"]
    {
        return Ok(());
    }

    let mut spec = run.spec.clone();
    copy_fields(&mut spec.request, request, &["ClientRequestToken"]);
    spec.parallel = parse_max_parallel_steps(request).or(spec.parallel);
    spec.sender = Some(caller.to_sender());
    let apply = spec.retry_request(to_record_name(&run.id)?, run.revision);
    api.client.apply_request::<PipelineRun>(apply).await.map(drop).map_err(map_execution_error)
}

pub(super) fn execution_status(run: &RunRecord) -> &'static str {
    match run.status.phase {
        Phase::Succeeded => "Succeeded",
        Phase::Failed => "Failed",
        Phase::Stopped => "Stopped",
        _ if run.desired_state != DesiredState::Running => "Stopping",
        // This includes a run that is stopping its remaining steps after a failure.
        _ => "Executing",
    }
}

/// Builds an execution summary, with any failure reason in the field `reason_field`.
fn summarize_execution(
    caller: &ApiCaller,
    pipeline: &str,
    run: &RunRecord,
    reason_field: &str,
) -> Map<String, Value> {
    let stored_fields = stored_request(run.spec.request.as_ref());
    let default_name = format!("execution-{}", run.created_ms);
    non_null_fields(json!({
        EXECUTION_ARN_FIELD: execution_arn(caller, pipeline, &run.id),
        "PipelineExecutionStatus": execution_status(run),
        DISPLAY_FIELDS[0]: stored_fields[DISPLAY_FIELDS[0]].as_str().unwrap_or(&default_name),
        DISPLAY_FIELDS[1]: stored_fields[DISPLAY_FIELDS[1]],
        reason_field: (run.status.phase == Phase::Failed).then(|| failure_reason(run)),
    }))
}

/// Starts with SageMaker's wording if a step has failed, because programs look for it.
fn failure_reason(run: &RunRecord) -> String {
    let reason = &run.status.reason;
    if run.status.steps.values().any(|step| step.state == StepState::Failed) {
        let reason = format!("Step failure: One or multiple steps failed. ({reason})");
        return jobs::truncate_failure_reason(&reason);
    }
    jobs::truncate_failure_reason(reason)
}

async fn describe_execution(
    api: &ApiContext,
    caller: &ApiCaller,
    mut run: RunRecord,
    pipeline_snapshot: &PipelineSpec,
) -> Result<Value> {
    // Long-poll only for boto3 waiters. This covers the SageMaker SDK, whose `wait` method uses
    // one.
    if caller.polling == PollingStyle::Waiter && !run.status.phase.is_terminal() {
        let has_finished = |run: &AnyRecord| !run.status["ended_ms"].is_null();
        let completion = api.client.wait_until(KIND_PIPELINE_RUN, &run.id, has_finished);
        drop(tokio::time::timeout(LONG_POLL_TIMEOUT, completion).await);
        run = api.client.record::<PipelineRun>(&run.id).await?;
    }

    let name = display_name(pipeline_snapshot, run.spec.pipeline.as_str());
    let stored_fields = stored_request(pipeline_snapshot.request.as_ref());
    let times = run.status.steps.values().map(|step| step.ended_ms.or(step.started_ms));
    let changed_ms = times.chain([run.status.ended_ms]).flatten().max().unwrap_or_default();
    let mut response = audit_fields(&run.owner, run.created_ms, changed_ms);
    response.extend(summarize_execution(caller, name, &run, "FailureReason"));

    let context = RunContext::for_run(&run, &pipeline_snapshot.variables, run.created_ms);
    let selected_steps: Vec<_> =
        run.spec.selected_steps.iter().map(|step| json!({ "StepName": step })).collect();
    let selective_config = non_null_fields(json!({
        "SourcePipelineExecutionArn": run.spec.source_run.as_ref().map(|id| execution_arn(caller, name, id)),
        "SelectedSteps": selected_steps,
    }));
    response.extend(non_null_fields(json!({
        "PipelineArn": caller.arn("pipeline", name),
        "PipelineVersionId": run.spec.revision,
        "PipelineExperimentConfig": context.scope().resolve(&stored_fields["PipelineExperimentConfig"]).ok(),
        "ParallelismConfiguration": parallelism_config(run.spec.parallel.or(pipeline_snapshot.definition.parallel)),
        "SelectiveExecutionConfig": (!run.spec.selected_steps.is_empty()).then_some(selective_config),
        "RoleArn": stored_fields["RoleArn"],
    })));
    Ok(response.into())
}

async fn list_executions(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let pipeline = super::find_pipeline(api, caller, get_str(request, "PipelineName")).await?;
    super::reject_version_aliases(request)?;

    let listing = ListOperation {
        filter: super::run_filter(&pipeline),
        ..ListOperation::unfiltered(
            "PipelineExecution",
            &[KIND_PIPELINE_RUN],
            "PipelineExecutionSummaries",
        )
    };
    let summarize = |run: RunRecord| {
        let name = display_name(&pipeline.spec, &pipeline.id);
        let mut fields = summarize_execution(caller, name, &run, "PipelineExecutionFailureReason");
        fields.insert("StartTime".into(), to_epoch_seconds(run.created_ms));
        fields
    };

    values::list_records(api, &normalize_list_request(request), &listing, summarize).await
}
