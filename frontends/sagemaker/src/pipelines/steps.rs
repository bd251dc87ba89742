//! Lists an execution's steps and completes its callback steps.

use std::collections::{BTreeMap, BTreeSet};

use api::records::RecordRef;
use api::spec::command::KIND_COMMAND;
use coordinator_core::kinds::function::INVOKE_OPERATION;
use coordinator_core::kinds::pipeline::{
    self, CALLBACK_OUTPUTS_PROPERTY, CallbackResponse, CallbackResponseKind, OUTCOME_PROPERTY,
    PipelineRun, PipelineSpec, PipelineStep, StepAction, StepState, StepStatus,
};
use serde_json::{Value, json};

use super::executions::{self, RunRecord, map_execution_error};
use super::{display_name, non_null_fields, properties, stored_request};
use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::jobs;
use crate::monitors::checks;
use crate::values::{self, get_str, to_epoch_seconds, to_record_name};

/// Each entry is `(record kind, field in Metadata, ARN resource type)`.
const RESOURCE_TYPES: [(&str, &str, &str); 7] = [
    (KIND_COMMAND, "TrainingJob", "training-job"),
    ("job", "TrainingJob", "training-job"),
    ("tuning", "TuningJob", "hyper-parameter-tuning-job"),
    ("transform", "TransformJob", "transform-job"),
    ("model", "RegisterModel", "model-package"),
    ("endpoint-config", "EndpointConfig", "endpoint-config"),
    ("endpoint", "Endpoint", "endpoint"),
];

/// Formats a parameter as a `Name`/`Value` object.
pub(super) fn parameter_to_json((name, value): (&String, &Value)) -> Value {
    json!({ "Name": name, "Value": pipeline::to_plain_string(value) })
}

/// Parses a list of `Name`/`Value` objects, rejecting duplicate names.
pub(super) fn parse_parameters(list: &Value) -> Result<BTreeMap<String, Value>> {
    let mut parameters = BTreeMap::new();
    for parameter in list.as_array().into_iter().flatten() {
        let name = get_str(parameter, "Name");
        if parameters.insert(name.to_owned(), parameter["Value"].clone()).is_some() {
            return Err(ApiError::validation(format!("the parameter `{name}` is given twice")));
        }
    }
    Ok(parameters)
}

/// Reports a callback step's result and returns its run.
pub(super) async fn complete_callback(
    api: &ApiContext,
    request: &Value,
    failure: Option<&str>,
) -> Result<RunRecord> {
    let callback_result = CallbackResponse {
        failure: failure.map(str::to_owned),
        outputs: parse_parameters(&request["OutputParameters"])?,
        ..CallbackResponse::default()
    };
    let apply = callback_result.to_request(to_record_name(get_str(request, "CallbackToken"))?);
    let result_record = api
        .client
        .apply_request::<CallbackResponseKind>(apply)
        .await
        .map_err(map_execution_error)?;
    Ok(api.client.record::<PipelineRun>(&result_record.spec.run).await?)
}

/// Lists the steps that have started, newest first by default.
pub(super) async fn list_steps(
    call: OperationCall<'_>,
    run: &RunRecord,
    pipeline_snapshot: &PipelineSpec,
) -> Result<Value> {
    let OperationCall { api, caller, request, .. } = call;
    let pipeline = display_name(pipeline_snapshot, run.spec.pipeline.as_str());
    let steps = &pipeline_snapshot.definition.steps;
    let steps_by_name: BTreeMap<&str, _> =
        steps.iter().zip(0..).map(|(step, index)| (step.name.as_str(), (step, index))).collect();

    let mut statuses = run.status.steps.clone();
    // The ARN of a job created through this API contains the job's name rather than its ID, so
    // substitute the name.
    for step in steps.iter().filter(|step| matches!(step.action, StepAction::Request { .. })) {
        let record = statuses.get_mut(&step.name).and_then(|status| status.record.as_mut());
        if let Some(job) =
            record.filter(|record| jobs::RECORD_KINDS.contains(&record.kind.as_str()))
        {
            job.id = properties::requested_name(api, job).await?;
        }
    }

    for status in statuses.values_mut() {
        describe_check_result(api, status).await;
    }

    let end_times = statuses.values().filter_map(|status| status.ended_ms).collect();
    let entries = statuses.iter().filter_map(|(name, status)| {
        // A step that runs once per list element has statuses named `NAME[INDEX]`.
        let (step, index): (&PipelineStep, u32) = *steps_by_name.get(name.split('[').next()?)?;
        let started_ms = status.started_ms.or(status.ended_ms).unwrap_or(run.created_ms);
        let source_execution = |state| {
            let id = status.from_run.as_ref().filter(|_| status.state == state)?;
            Some(json!({ "SourcePipelineExecutionArn": executions::execution_arn(caller, pipeline, id) }))
        };
        let has_failure_reason = status.state == StepState::Failed && !status.reason.is_empty();
        let fields = non_null_fields(json!({
            "StepName": name,
            "StepDisplayName": Some(&step.title).filter(|it| !it.is_empty()),
            "StepDescription": Some(&step.description).filter(|it| !it.is_empty()),
            "StepStatus": step_status(run, status.state)?,
            "StartTime": to_epoch_seconds(reported_start_ms(status, started_ms, &end_times)),
            "EndTime": status.ended_ms.map(to_epoch_seconds),
            "AttemptCount": status.attempts,
            "FailureReason": has_failure_reason.then(|| jobs::truncate_failure_reason(&status.reason)),
            "CacheHitResult": source_execution(StepState::Cached),
            "SelectiveExecutionResult": source_execution(StepState::Reused),
            "Metadata": build_metadata(caller, pipeline_snapshot, step, status),
        }));
        Some((format!("{started_ms:020} {index:010} {name}"), fields.into()))
    });

    // Default to a single page, because the SDK reads only the first page, even when it looks up a
    // step's result.
    let is_ascending = request["SortOrder"] == "Ascending";
    let page_size = u32::MAX.into();
    values::paginate_entries(
        request,
        "PipelineExecutionSteps",
        entries.collect(),
        is_ascending,
        page_size,
    )
}

/// Programs read the order of steps from their times, but the leader starts a step in the same
/// millisecond in which it sees the previous one end. So such a step is reported as starting in
/// the next millisecond.
fn reported_start_ms(status: &StepStatus, started_ms: u64, end_times: &BTreeSet<u64>) -> u64 {
    let has_ended_at_once = status.ended_ms == Some(started_ms);
    started_ms + u64::from(end_times.contains(&started_ms) && !has_ended_at_once)
}

fn step_status(run: &RunRecord, state: StepState) -> Option<&'static str> {
    Some(match state {
        StepState::Pending | StepState::Skipped => return None,
        StepState::Succeeded | StepState::Cached | StepState::Reused => "Succeeded",
        StepState::Failed => "Failed",
        StepState::Stopped => "Stopped",
        StepState::Running | StepState::Waiting | StepState::Retrying => {
            executions::execution_status(run)
        }
    })
}

/// Makes a check step's status point to a violation report only if the check found violations.
async fn describe_check_result(api: &ApiContext, status: &mut StepStatus) {
    let Some(analysis) = status.record.as_ref().filter(|it| it.kind == "analysis") else { return };

    // A failed check has no properties.
    let lacks_properties = status.properties.is_null();
    if lacks_properties {
        status.properties = checks::describe_check(api, &analysis.id).await.unwrap_or_default();
    }

    match checks::describe_violation(api, &analysis.id).await {
        Ok(Some(violation)) if lacks_properties => {
            status.reason = format!("{violation} ({})", status.reason);
        }
        Ok(None) => {
            if let Some(properties) = status.properties.as_object_mut() {
                properties.remove("ViolationReport");
            }
        }
        _ => {}
    }
}

fn build_metadata(
    caller: &ApiCaller,
    pipeline_snapshot: &PipelineSpec,
    step: &PipelineStep,
    status: &StepStatus,
) -> Value {
    let action_metadata = match &step.action {
        // Prefer the ARN in the step's properties. Unlike one built from the record ID, it
        // preserves the group name's capitalization.
        _ if status.properties["ModelPackageArn"].is_string() => {
            Some(json!({ "RegisterModel": { "Arn": status.properties["ModelPackageArn"] } }))
        }
        StepAction::Start { .. } => {
            status.record.as_ref().and_then(|it| resource_metadata(caller, "", it))
        }
        StepAction::Request { operation, arguments, .. } if operation == INVOKE_OPERATION => {
            let outputs =
                status.properties[CALLBACK_OUTPUTS_PROPERTY].as_object().into_iter().flatten();
            let arn = crate::functions::function_arn(caller, get_str(arguments, "FunctionName"));
            Some(
                json!({ "Lambda": { "Arn": arn, CALLBACK_OUTPUTS_PROPERTY: outputs.map(parameter_to_json).collect::<Value>() } }),
            )
        }
        StepAction::Request { operation, .. } => {
            status.record.as_ref().and_then(|it| resource_metadata(caller, operation, it))
        }
        StepAction::Condition(_) => status.properties[OUTCOME_PROPERTY].as_bool().map(
            |outcome| json!({ "Condition": { "Outcome": if outcome { "True" } else { "False" } } }),
        ),
        StepAction::Fail(_) => Some(json!({ "Fail": { "ErrorMessage": status.reason } })),
        StepAction::Callback { .. } => {
            let outputs =
                status.properties[CALLBACK_OUTPUTS_PROPERTY].as_object().into_iter().flatten();
            let fields = non_null_fields(json!({
                "CallbackToken": status.token,
                "SqsQueueUrl": stored_request(pipeline_snapshot.request.as_ref())["SqsQueueUrls"][&step.name],
                "OutputParameters": outputs.map(parameter_to_json).collect::<Value>(),
            }));
            Some(json!({ "Callback": fields }))
        }
    };

    checks::step_metadata(&status.properties).or(action_metadata).unwrap_or_else(|| json!({}))
}

/// Builds the metadata that links a step to its record. `operation` is the API operation that
/// created the record, or empty.
fn resource_metadata(caller: &ApiCaller, operation: &str, record: &RecordRef) -> Option<Value> {
    let (field, arn_type, name) = match operation {
        "CreateProcessingJob" => ("ProcessingJob", "processing-job", record.id.clone()),
        "CreateAutoMLJob" | "CreateAutoMLJobV2" => ("AutoMLJob", "automl-job", record.id.clone()),
        "CreateModel" => ("Model", "model", record.id.split(':').next()?.to_owned()),
        _ => {
            let (_, field, kind) = RESOURCE_TYPES.iter().find(|(kind, ..)| *kind == record.kind)?;
            (*field, *kind, record.id.replace(':', "/"))
        }
    };
    Some(json!({ field: { "Arn": caller.arn(arn_type, &name) } }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_starts_after_the_previous_one_and_not_after_its_own_end() {
        let end_times = BTreeSet::from([100, 200]);
        let start = |started_ms, ended_ms| {
            let status = StepStatus { ended_ms, ..StepStatus::default() };
            reported_start_ms(&status, started_ms, &end_times)
        };

        assert_eq!(start(50, Some(100)), 50);
        assert_eq!(start(100, Some(200)), 101);
        assert_eq!(start(200, None), 201);
        assert_eq!(start(200, Some(200)), 200);
    }
}
