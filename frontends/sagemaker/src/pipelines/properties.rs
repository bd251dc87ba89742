//! Resolves and validates step properties: the fields of the `Describe…` response for the resource
//! that a step created.

use api::json_path::PathStep as Part;
use api::protocol::offload::TaskError;
use api::records::RecordRef;
use client::ClientError;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::analysis::Analysis;
use coordinator_core::kinds::function::INVOKE_OPERATION;
use coordinator_core::kinds::pipeline::{
    CALLBACK_OUTPUTS_PROPERTY, DescribeRequest, FILES_PROPERTY, PathRoot, PipelineStep, StepAction,
    references,
};
use serde_json::{Value, json};

use crate::automl::candidates::report_paths;
use crate::context::{ApiCaller, ApiContext, ApiOptions, OperationCall};
use crate::error::Result;
use crate::experiments::trials::ExperimentAssignment;
use crate::model::{self, ShapeLayout};
use crate::monitors::checks;
use crate::values::{array_items, get_str};
use crate::{jobs, operations};

/// A tuning step's properties also include this operation's response.
const LIST_TRIALS_OPERATION: &str = "ListTrainingJobsForHyperParameterTuningJob";
const TUNING_JOB: &str = "HyperParameterTuningJob";
/// An AutoML step's properties also include the URIs of its reports.
const REPORTS_PROPERTY: &str = "BestCandidateProperties";
const AUTO_ML_JOB: &str = "AutoMLJob";
/// The number of top training jobs in a tuning step's properties, as on AWS.
const MAX_TRIALS: u32 = 50;

/// Handles the [`DESCRIBE`](coordinator_core::kinds::pipeline::DESCRIBE_TASK) task. Blocks the calling
/// thread.
///
/// # Errors
/// Returns the reason why the record cannot be described.
pub async fn describe_step(
    options: ApiOptions,
    input: DescribeRequest,
) -> Result<Value, TaskError> {
    let DescribeRequest { operation, record, sender } = input;
    let api = ApiContext::for_sender(options, &sender).await?;
    Ok(describe_record(
        &api,
        &ApiCaller::from_sender(sender),
        created_resource(&operation),
        &record,
    )
    .await?)
}

/// Returns the resource that an operation creates, such as `TrainingJob`.
fn created_resource(operation: &str) -> &str {
    operation.trim_start_matches("Create").trim_end_matches("V2")
}

/// Returns the name that a step's request gave to its record. The record's ID can differ from this
/// name: a model ID appends a version, and a job ID may append a number.
pub(super) async fn requested_name(api: &ApiContext, record: &RecordRef) -> Result<String> {
    let id = &record.id;
    let has_number_suffix = id.trim_end_matches(|it: char| it.is_ascii_digit()).ends_with('-');
    if jobs::RECORD_KINDS.contains(&record.kind.as_str()) && has_number_suffix {
        match api.client.workload(&record.kind, &format!("@{id}")).await {
            Err(ClientError::NotFound(_)) => {}
            result => return Ok(result?.name.to_string()),
        }
    }
    Ok(id.split(':').take(1).collect())
}

async fn describe_record(
    api: &ApiContext,
    caller: &ApiCaller,
    resource: &str,
    record: &RecordRef,
) -> Result<Value> {
    let id = record.id.as_str();
    if record.kind == Analysis::NAME {
        return checks::describe_check(api, id).await;
    }
    if resource == INVOKE_OPERATION {
        return crate::functions::invocation::describe_step(api, id).await;
    }
    if resource == "ModelPackage" {
        return crate::registry::describe_package(api, caller, id).await;
    }

    let mut request = json!({ format!("{resource}Name"): requested_name(api, record).await? });
    let operation = format!("Describe{resource}");
    let mut response =
        operations::handle_operation(OperationCall::new(api, caller, &operation, &request)).await?;

    if resource == TUNING_JOB {
        let objective = &response["BestTrainingJob"]["FinalHyperParameterTuningJobObjectiveMetric"];
        let order = if objective["Type"] == "Minimize" { "Ascending" } else { "Descending" };
        request["SortBy"] = "FinalObjectiveMetricValue".into();
        (request["SortOrder"], request["MaxResults"]) = (order.into(), MAX_TRIALS.into());
        let mut best_trials = operations::handle_operation(OperationCall::new(
            api,
            caller,
            LIST_TRIALS_OPERATION,
            &request,
        ))
        .await?;
        response["TrainingJobSummaries"] = best_trials["TrainingJobSummaries"].take();
    }

    if resource == AUTO_ML_JOB {
        response[REPORTS_PROPERTY] = report_paths(&response);
    }

    if matches!(resource, "TrainingJob" | "ProcessingJob") {
        // Add the job to its trial now, because the job did not exist when its request was
        // prepared. Trials only group jobs, so an error here does not fail the step.
        let join_trial = async {
            ExperimentAssignment::from_config(api, &response["ExperimentConfig"])
                .await?
                .add_job_to_trial(api, id)
                .await
        };
        if let Err(error) = join_trial.await {
            tracing::warn!(job = id, error = error.message, "cannot add a job to its trial");
        }
    }

    Ok(response)
}

/// Checks that each step property referenced in `value` exists in SageMaker's service model. The
/// pipeline engine itself validates step names, and the properties of steps that make no API
/// request.
pub(super) fn validate_references(value: &Value, steps: &[PipelineStep]) -> Result<(), String> {
    let all_references = references(value).map_err(|error| error.to_string())?;
    for reference in all_references.iter().filter(|reference| reference.root == PathRoot::Steps) {
        let step = steps.iter().find(|step| step.name == reference.name);
        let Some(StepAction::Request { operation, arguments, .. }) = step.map(|it| &it.action)
        else {
            continue;
        };

        let unknown_property =
            |problem| format!("unknown property of the step `{}`: {problem}", reference.name);
        let keys: Vec<&str> = reference.path.iter().map_while(segment_name).collect();
        if operation == INVOKE_OPERATION {
            let names = Vec::from_iter(
                array_items(&arguments[CALLBACK_OUTPUTS_PROPERTY])
                    .iter()
                    .map(|it| get_str(it, "OutputName")),
            );
            if reference.path.len() == 2
                && matches!(keys[..], [CALLBACK_OUTPUTS_PROPERTY, name] if names.contains(&name))
            {
                continue;
            }
            return Err(unknown_property(format!(
                "expected one of its {CALLBACK_OUTPUTS_PROPERTY} [{}]",
                names.join(", ")
            )));
        }

        match keys[..] {
            [FILES_PROPERTY, ..] => continue,
            [REPORTS_PROPERTY, name]
                if created_resource(operation) == AUTO_ML_JOB
                    && report_paths(&Value::Null)[name].is_string() =>
            {
                continue;
            }
            [name]
                if arguments[checks::CHECK_FIELD].is_object()
                    && checks::CHECK_PROPERTIES.contains(&name) =>
            {
                continue;
            }
            _ if arguments[checks::CHECK_FIELD].is_object() => {
                return Err(unknown_property(format!(
                    "expected one of {}",
                    checks::CHECK_PROPERTIES.join(", ")
                )));
            }
            ["ProcessingOutputConfig", "Outputs", name, ..] => {
                find_output_index(arguments, name).map_err(unknown_property)?;
            }
            _ => {}
        }

        let describe_operation = match (created_resource(operation), keys.first()) {
            (TUNING_JOB, Some(&"TrainingJobSummaries")) => LIST_TRIALS_OPERATION.to_owned(),
            (resource, _) => format!("Describe{resource}"),
        };
        validate_path(model::output_shape(&describe_operation), &reference.path)
            .map_err(unknown_property)?;
    }
    Ok(())
}

fn segment_name(segment: &Part) -> Option<&str> {
    match segment {
        Part::Name(key) => Some(key),
        _ => None,
    }
}

/// Returns the index of a processing job's output. Returns `None` if any output name is an
/// expression.
pub(super) fn find_output_index(arguments: &Value, name: &str) -> Result<Option<usize>, String> {
    let outputs = arguments["ProcessingOutputConfig"]["Outputs"].as_array().into_iter().flatten();
    let names: Option<Vec<&str>> = outputs.map(|output| output["OutputName"].as_str()).collect();
    let Some(names) = names else { return Ok(None) };
    let index = names.iter().position(|output_name| *output_name == name);
    let format_names = || if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    index
        .map(Some)
        .ok_or_else(|| format!("it has no output `{name}`; its outputs: {}", format_names()))
}

fn validate_path(mut shape: &'static str, path: &[Part]) -> Result<(), String> {
    for segment in path {
        let name = match segment {
            Part::Name(key) => key.clone(),
            Part::Index(index) => format!("[{index}]"),
            _ => return Err("found a selection of several values, expected one".into()),
        };

        shape = match (model::shape_layout(shape), segment) {
            (ShapeLayout::List(inner), _) | (ShapeLayout::Map(inner), Part::Name(_)) => inner,
            (ShapeLayout::Structure(members), _) => {
                let entry = members.iter().find(|(member, _)| *member == name);
                entry.map(|(_, inner)| *inner).ok_or_else(|| {
                    let member_names: Vec<&str> =
                        members.iter().map(|(member, _)| *member).collect();
                    format!("found `{name}`, expected one of {}", member_names.join(", "))
                })?
            }
            _ => return Err(format!("found `{name}` after a value that has no such property")),
        };
    }
    Ok(())
}
