//! The steps of an execution, and the answers to its callbacks.

use std::collections::BTreeMap;

use api::records::Reference;
use api::spec::command::KIND_COMMAND;
use coordinator_core::kinds::function::INVOKE;
use coordinator_core::kinds::pipeline::{
    self, ANSWERED, Answer, OUTCOME, PipelineAnswer, PipelineRun, PipelineSpec, Step, StepAction,
    StepState, StepStatus,
};
use serde_json::{Value, json};

use super::executions::{self, Run, refusal};
use super::{kept, present, properties, title};
use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::jobs;
use crate::monitors::checks;
use crate::values::{self, name_of, seconds, text};

/// For each kind of records: its member in `Metadata`, and its kind in resource names.
const RESOURCES: [(&str, &str, &str); 7] = [
    (KIND_COMMAND, "TrainingJob", "training-job"),
    ("job", "TrainingJob", "training-job"),
    ("tuning", "TuningJob", "hyper-parameter-tuning-job"),
    ("transform", "TransformJob", "transform-job"),
    ("model", "RegisterModel", "model-package"),
    ("endpoint-config", "EndpointConfig", "endpoint-config"),
    ("endpoint", "Endpoint", "endpoint"),
];

/// A parameter as the API writes it.
pub(super) fn named((name, value): (&String, &Value)) -> Value {
    json!({ "Name": name, "Value": pipeline::text(value) })
}

/// The parameters in a member of a request.
pub(super) fn by_name(list: &Value) -> Result<BTreeMap<String, Value>> {
    let mut all = BTreeMap::new();
    for one in list.as_array().into_iter().flatten() {
        let name = text(one, "Name");
        if all.insert(name.to_owned(), one["Value"].clone()).is_some() {
            return Err(ApiError::validation(format!("the parameter `{name}` is given twice")));
        }
    }
    Ok(all)
}

/// Answers a callback, and returns its run.
pub(super) async fn answer(api: &Api, request: &Value, failure: Option<&str>) -> Result<Run> {
    let answer = Answer {
        failure: failure.map(str::to_owned),
        outputs: by_name(&request["OutputParameters"])?,
        ..Answer::default()
    };
    let apply = answer.to(name_of(text(request, "CallbackToken"))?);
    let answered = api.client.applied::<PipelineAnswer>(apply).await.map_err(refusal)?;
    Ok(api.client.record::<PipelineRun>(&answered.spec.run).await?)
}

/// The steps that have begun, the latest first.
pub(super) async fn list(call: Call<'_>, run: &Run, copy: &PipelineSpec) -> Result<Value> {
    let Call { api, caller, request, .. } = call;
    let (pipeline, steps) = (title(copy, run.spec.pipeline.as_str()), &copy.definition.steps);
    let known: BTreeMap<&str, _> =
        steps.iter().zip(0..).map(|(step, number)| (step.name.as_str(), (step, number))).collect();
    let mut statuses = run.status.steps.clone();
    // This API knows its own jobs by their names, and those of `cluster` by their ids.
    for step in steps.iter().filter(|step| matches!(step.action, StepAction::Request { .. })) {
        let record = statuses.get_mut(&step.name).and_then(|status| status.record.as_mut());
        if let Some(job) = record.filter(|record| jobs::KINDS.contains(&record.kind.as_str())) {
            job.id = properties::name_of(api, job).await?;
        }
    }
    // A check that has failed has no properties, but its metadata name the violations.
    for status in statuses.values_mut().filter(|status| status.properties.is_null()) {
        if let Some(record) = status.record.as_ref().filter(|it| it.kind == "analysis") {
            status.properties = checks::describe(api, &record.id).await.unwrap_or_default();
        }
    }
    let listed = statuses.iter().filter_map(|(name, status)| {
        // The elements of a list are `NAME[INDEX]`.
        let (step, number): (&Step, u32) = *known.get(name.split('[').next()?)?;
        let started_ms = status.started_ms.or(status.ended_ms).unwrap_or(run.created_ms);
        let source = |state| {
            let id = status.from_run.as_ref().filter(|_| status.state == state)?;
            Some(json!({ "SourcePipelineExecutionArn": executions::arn(caller, pipeline, id) }))
        };
        let members = present(json!({
            "StepName": name,
            "StepDisplayName": Some(&step.title).filter(|it| !it.is_empty()),
            "StepDescription": Some(&step.description).filter(|it| !it.is_empty()),
            "StepStatus": step_status(run, status.state)?,
            "StartTime": seconds(started_ms),
            "EndTime": status.ended_ms.map(seconds),
            "AttemptCount": status.attempts,
            "FailureReason": (status.state == StepState::Failed).then(|| jobs::failure(&status.reason)),
            "CacheHitResult": source(StepState::Cached),
            "SelectiveExecutionResult": source(StepState::Reused),
            "Metadata": metadata(caller, copy, step, status),
        }));
        Some((format!("{started_ms:020} {number:010} {name}"), members.into()))
    });
    // The SDK reads only the first page, also to find the result of a function.
    let (is_ascending, all) = (request["SortOrder"] == "Ascending", u32::MAX.into());
    values::cut(request, "PipelineExecutionSteps", listed.collect(), is_ascending, all)
}

fn step_status(run: &Run, state: StepState) -> Option<&'static str> {
    Some(match state {
        StepState::Pending | StepState::Skipped => return None,
        StepState::Succeeded | StepState::Cached | StepState::Reused => "Succeeded",
        StepState::Failed => "Failed",
        StepState::Stopped => "Stopped",
        StepState::Running | StepState::Waiting | StepState::Retrying => executions::status(run),
    })
}

fn metadata(caller: &Caller, copy: &PipelineSpec, step: &Step, status: &StepStatus) -> Value {
    let found = match &step.action {
        // Only this one has the capitals of its group.
        _ if status.properties["ModelPackageArn"].is_string() => {
            Some(json!({ "RegisterModel": { "Arn": status.properties["ModelPackageArn"] } }))
        }
        StepAction::Start { .. } => status.record.as_ref().and_then(|it| resource(caller, "", it)),
        StepAction::Request { operation, arguments, .. } if operation == INVOKE => {
            let outputs = status.properties[ANSWERED].as_object().into_iter().flatten();
            let arn = crate::functions::arn(caller, text(arguments, "FunctionName"));
            Some(
                json!({ "Lambda": { "Arn": arn, ANSWERED: outputs.map(named).collect::<Value>() } }),
            )
        }
        StepAction::Request { operation, .. } => {
            status.record.as_ref().and_then(|it| resource(caller, operation, it))
        }
        StepAction::Condition(_) => status.properties[OUTCOME].as_bool().map(
            |outcome| json!({ "Condition": { "Outcome": if outcome { "True" } else { "False" } } }),
        ),
        StepAction::Fail(_) => Some(json!({ "Fail": { "ErrorMessage": status.reason } })),
        StepAction::Callback { .. } => {
            let outputs = status.properties[ANSWERED].as_object().into_iter().flatten();
            let members = present(json!({
                "CallbackToken": status.token,
                "SqsQueueUrl": kept(copy.request.as_ref())["SqsQueueUrls"][&step.name],
                "OutputParameters": outputs.map(named).collect::<Value>(),
            }));
            Some(json!({ "Callback": members }))
        }
    };
    checks::metadata(&status.properties).or(found).unwrap_or_else(|| json!({}))
}

/// `operation`: the one that has created the record, if any.
fn resource(caller: &Caller, operation: &str, record: &Reference) -> Option<Value> {
    let (member, kind, name) = match operation {
        "CreateProcessingJob" => ("ProcessingJob", "processing-job", record.id.clone()),
        "CreateAutoMLJob" | "CreateAutoMLJobV2" => ("AutoMLJob", "automl-job", record.id.clone()),
        "CreateModel" => ("Model", "model", record.id.split(':').next()?.to_owned()),
        _ => {
            let (_, member, kind) = RESOURCES.iter().find(|(kind, ..)| *kind == record.kind)?;
            (*member, *kind, record.id.replace(':', "/"))
        }
    };
    Some(json!({ member: { "Arn": caller.arn(kind, &name) } }))
}
