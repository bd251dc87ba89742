//! Implements training jobs. These include both the workloads created by `CreateTrainingJob` and
//! those created with the `cluster` CLI.

mod from_spec;
mod mlflow;
pub(crate) mod request;
pub(crate) mod rules;

use api::Name;
use api::records::{JobStatus, KIND_JOB, Phase, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;
use api::spec::limit::TimeLimit;
use serde_json::{Map, Value, json};
use store::SAVED_MODEL;

pub(crate) use self::request::script::format_argument;
use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::{IN_USE, NOT_FOUND, VALIDATION_ERROR};
use crate::values::{self, ListOperation, get_str, to_epoch_seconds, to_record_name};
use crate::{built_in, images, instances, jobs};

const JOB_NAME_FIELD: &str = "TrainingJobName";
/// The secondary status of a job that has already run and is waiting to resume.
const INTERRUPTED: &str = "Interrupted";
/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 5] = [
    "CreateTrainingJob",
    "DeleteTrainingJob",
    "DescribeTrainingJob",
    "ListTrainingJobs",
    "StopTrainingJob",
];

pub(crate) async fn handle_operation(
    OperationCall { api, caller, operation, request }: OperationCall<'_>,
) -> Result<Value> {
    match operation {
        "CreateTrainingJob" => {
            let name = get_str(request, JOB_NAME_FIELD);
            let spec = build_workload(api, caller, to_record_name(name)?, request).await?;
            jobs::submit(api, spec, "Training").await?;
            Ok(json!({ "TrainingJobArn": caller.arn("training-job", name) }))
        }
        "DescribeTrainingJob" => {
            let job = jobs::wait_for_completion(
                api,
                caller,
                JOB_NAME_FIELD,
                get_str(request, JOB_NAME_FIELD),
            )
            .await?;
            Ok(describe_job(api, caller, &job))
        }
        "DeleteTrainingJob" => {
            delete_job(api, get_str(request, JOB_NAME_FIELD)).await.map(|()| json!({}))
        }
        "StopTrainingJob" => {
            let job = jobs::find_job(api, JOB_NAME_FIELD, get_str(request, JOB_NAME_FIELD)).await?;
            if jobs::reported_phase(&job).is_terminal() {
                let status = jobs::job_status(&job);
                let message = format!(
                    "The request was rejected because the training job is in status {status}."
                );
                return Err(ApiError::validation(message));
            }
            jobs::stop(api, &job).await.map(|()| json!({}))
        }
        // `ListTrainingJobs` is the only remaining operation.
        _ => {
            let listing = ListOperation {
                filter: vec![jobs::training_filter()],
                statuses: jobs::STATUSES,
                ..ListOperation::unfiltered(
                    "TrainingJob",
                    &[KIND_JOB, KIND_COMMAND],
                    "TrainingJobSummaries",
                )
            };
            let summaries = |page: Vec<Workload<WorkloadSpec>>| {
                let training_jobs = page.iter().filter(|job| jobs::is_training(job));
                std::future::ready(Ok(training_jobs
                    .map(|job| summarize_job(caller, job))
                    .collect()))
            };
            values::list_pages(api, request, &listing, summaries).await
        }
    }
}

/// Deletes a finished job. Its output in S3 is left in place.
async fn delete_job(api: &ApiContext, name: &str) -> Result<()> {
    // AWS documents `ResourceNotFound` for this operation, unlike for the others.
    let job =
        jobs::find_job(api, JOB_NAME_FIELD, name).await.map_err(|error| match error.kind {
            VALIDATION_ERROR => ApiError { kind: NOT_FOUND, ..error },
            _ => error,
        })?;
    if !jobs::reported_phase(&job).is_terminal() {
        let status = jobs::job_status(&job);
        let message = format!(
            "Training job {name} is {status}, expected Completed, Failed or Stopped: stop it, or wait for it to finish."
        );
        return Err(ApiError::new(IN_USE, message));
    }

    Ok(api.client.delete(job.spec.kind(), &format!("@{}", job.id)).await.map(drop)?)
}

/// Builds the workload for a `CreateTrainingJob` request: a native job for a natively implemented
/// algorithm, and otherwise a command that runs an external program.
pub(crate) async fn build_workload(
    api: &ApiContext,
    caller: &ApiCaller,
    name: Name,
    request: &Value,
) -> Result<WorkloadSpec> {
    let output = get_str(&request["OutputDataConfig"], "S3OutputPath");
    if !api.options.buckets.can_write_to(output) {
        let message = format!(
            "S3OutputPath {output}: there is no such bucket here, or an existing object conflicts with the path"
        );
        return Err(ApiError::validation(message));
    }

    let mut spec = match built_in::native_schema(api, request) {
        Some(schema) => built_in::build_job(api, schema, name, request).await?.into(),
        None => request::build_command(api, caller, name, request).await?.into(),
    };
    mlflow::apply_config(&mut spec, request);
    Ok(spec)
}

/// Builds a job's document for `Describe…` and `Search`.
pub(crate) fn describe_job(
    api: &ApiContext,
    caller: &ApiCaller,
    job: &Workload<WorkloadSpec>,
) -> Value {
    let status = &job.status;
    let mut response = jobs::common_description(job);
    response.extend(summarize_job(caller, job));
    response.extend(rules::statuses(job));
    response.extend(mlflow::describe(job).map(|details| ("MlflowDetails".to_owned(), details)));
    if let Some(resource_config) = response.get_mut("ResourceConfig") {
        instances::describe_selection(resource_config);
    }

    let model_uri = match &job.spec {
        spec if spec.sagemaker_request().is_some() => {
            spec.outputs().iter().find(|it| it.folder == SAVED_MODEL).map(|it| it.uri.clone())
        }
        spec => {
            response.extend(from_spec::equivalent_request(spec));
            let store = api.options.store.uri.trim_end_matches('/');
            status.model.as_ref().map(|model| format!("{store}/{}", model.key))
        }
    };

    let image_environment =
        images::find_environment(get_str(&response["AlgorithmSpecification"], "TrainingImage"));
    let mut set_field = |name: &str, value: Value| drop(response.insert(name.to_owned(), value));
    set_field("ModelArtifacts", json!({ "S3ModelArtifacts": model_uri.unwrap_or_default() }));
    set_field(
        "SecondaryStatusTransitions",
        status_transitions(status, secondary_status(job).into()),
    );
    set_field("FinalMetricDataList", final_metrics(&job.spec, status));
    if let (Some(start), Some(end)) = (status.started_ms, status.ended_ms) {
        let duration_seconds = end.saturating_sub(start).div_ceil(1000).max(1);
        set_field("TrainingTimeInSeconds", duration_seconds.into());
        set_field("BillableTimeInSeconds", duration_seconds.into());
    }

    if let Some(algorithm) = image_environment.and_then(|image| image.algorithm)
        && let Some(algorithm_spec) = response.get_mut("AlgorithmSpecification")
        && algorithm_spec["MetricDefinitions"].is_null()
    {
        // Report the algorithm's metrics as if the user had defined them.
        let names = status.metrics.keys();
        let definitions =
            names.map(|name| json!({ "Name": name, "Regex": algorithm.metric_regex(name) }));
        algorithm_spec["MetricDefinitions"] = definitions.collect();
    }

    if let Some(schema) =
        jobs::original_request(job).and_then(|it| built_in::native_schema(api, it))
        && let Some(algorithm_spec) = response.get_mut("AlgorithmSpecification")
        && algorithm_spec["MetricDefinitions"].is_null()
    {
        algorithm_spec["MetricDefinitions"] = built_in::metric_definitions(schema);
    }

    if let Some(config) = response.get_mut("OutputDataConfig").and_then(Value::as_object_mut) {
        // The SDK expects this field.
        config.entry("KmsKeyId").or_insert_with(|| "".into());
    }
    response.into()
}

/// Returns the fields shared by list and describe responses.
fn summarize_job(caller: &ApiCaller, job: &Workload<WorkloadSpec>) -> Map<String, Value> {
    let mut summary = jobs::summarize_job(caller, job, "Training");
    summary.insert("SecondaryStatus".into(), secondary_status(job).into());
    summary
}

fn secondary_status(job: &Workload<WorkloadSpec>) -> &'static str {
    match (job.status.phase, job.status.exceeded_limit) {
        // The job has exited, but its outputs are still being published.
        (phase, _) if phase != jobs::reported_phase(job) => "Uploading",
        (Phase::Stopped, Some(TimeLimit::Running | TimeLimit::SinceStart)) => "MaxRuntimeExceeded",
        (Phase::Stopped, Some(_)) => "MaxWaitTimeExceeded",
        (Phase::Queued, _) if job.status.started_ms.is_some() => INTERRUPTED,
        (phase, _) => secondary_status_for_phase(phase),
    }
}

fn secondary_status_for_phase(phase: Phase) -> &'static str {
    match phase {
        Phase::Queued => "Pending",
        Phase::Starting => "Starting",
        Phase::Running => "Training",
        Phase::Stopping => "Stopping",
        Phase::Succeeded => "Completed",
        Phase::Failed => "Failed",
        Phase::Stopped => "Stopped",
    }
}

/// Builds `SecondaryStatusTransitions`. The last entry has `current_status`.
fn status_transitions(status: &JobStatus, current_status: Value) -> Value {
    let mut history: Vec<_> = status.history.iter().collect();
    // The generation increases each time the job's processes are started.
    history.dedup_by_key(|event| (event.phase, event.generation));

    let end_times = history.iter().skip(1).map(|next| Some(next.time_ms)).chain([None]);
    let transitions = history.iter().zip(end_times).map(|(event, end)| {
        let has_run =
            event.generation.0 > 0 && status.started_ms.is_some_and(|start| start <= event.time_ms);
        let name = match event.phase {
            _ if end.is_none() => current_status.clone(),
            Phase::Queued if has_run => INTERRUPTED.into(),
            phase => secondary_status_for_phase(phase).into(),
        };

        let has_wait_reason =
            end.is_none() && event.phase == Phase::Queued && !status.reason.is_empty();
        let mut transition = json!({
            "Status": name,
            "StartTime": to_epoch_seconds(event.time_ms),
            "StatusMessage": if has_wait_reason { &status.reason } else { &event.text },
        });
        if let Some(end) = end {
            transition["EndTime"] = to_epoch_seconds(end);
        }
        transition
    });
    transitions.collect()
}

fn final_metrics(spec: &WorkloadSpec, status: &JobStatus) -> Value {
    let mut metrics = status.model.as_ref().map_or(&status.metrics, |model| &model.metrics).clone();
    let native_metrics = metrics.clone();
    for (name, pattern) in
        built_in::user_metric_patterns(spec).filter(|(name, _)| !native_metrics.contains_key(*name))
    {
        metrics.extend(
            built_in::match_last_metric(pattern, &native_metrics)
                .map(|value| (name.to_owned(), value)),
        );
    }

    let tracked_metrics =
        status.tracking.metrics.iter().filter(|(_, last_point)| last_point.value.0.is_finite());
    metrics.extend(tracked_metrics.map(|(name, last_point)| (name.clone(), last_point.value.0)));

    let time = to_epoch_seconds(status.ended_ms.unwrap_or(status.submitted_ms));
    let to_json = |(name, value): (&String, &f64)| json!({ "MetricName": name, "Value": value, "Timestamp": time });
    metrics.iter().map(to_json).collect()
}
