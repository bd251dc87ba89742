//! SageMaker's AutoML jobs. Each runs as a training job of the `automl` algorithm, with the AutoML
//! request embedded in the training request.

pub(crate) mod candidates;
pub(crate) mod containers;
mod deployment;
mod objective;
pub(crate) mod request;

use api::protocol::query::{Condition, Operator};
use api::records::{Phase, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;
use coordinator_core::kinds::pipeline::KIND_PIPELINE_RUN;
use futures::future::try_join_all;
use serde_json::{Map, Value, json};

use self::candidates::AutoMlResults;
use self::request::{AutoMlRequest, NAME_FIELD};
use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::experiments::trials::ExperimentAssignment;
use crate::jobs;
use crate::model::{self, ShapeLayout};
use crate::resources::{self, IN_USE, NOT_FOUND, TagLookup};
use crate::values::{
    self, ListOperation, array_items, get_str, non_null_fields, to_epoch_seconds, to_record_name,
};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 7] = [
    "CreateAutoMLJob",
    "CreateAutoMLJobV2",
    "DescribeAutoMLJob",
    "DescribeAutoMLJobV2",
    "ListAutoMLJobs",
    "ListCandidatesForAutoMLJob",
    "StopAutoMLJob",
];
const ARN_TYPE: &str = "automl-job";
const TRAINING_NAME_FIELD: &str = "TrainingJobName";
/// The response field that lists problems in a job that did not fail.
const PARTIAL_FAILURES_FIELD: &str = "PartialFailureReasons";
const MAX_PARTIAL_FAILURES: usize = 5;
/// The phases that each SageMaker status can correspond to. `InProgress` includes `Succeeded`,
/// because a job that has finished training is in progress until its model is deployed.
const STATUSES: &[(&str, &[Phase])] = &[
    ("Completed", &[Phase::Succeeded]),
    ("Failed", &[Phase::Failed]),
    ("InProgress", &[Phase::Queued, Phase::Starting, Phase::Running, Phase::Succeeded]),
    ("Stopped", &[Phase::Stopped]),
    ("Stopping", &[Phase::Stopping]),
];

type Job = Workload<WorkloadSpec>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = get_str(request, NAME_FIELD);
    match operation {
        "CreateAutoMLJob" | "CreateAutoMLJobV2" => create(call).await,
        "ListAutoMLJobs" => list(call).await,
        "ListCandidatesForAutoMLJob" => {
            let job = find(api, name).await?;
            let results = AutoMlResults::read(api, &job).await?;
            candidates::list_page(
                request,
                results.map(|it| it.candidates(caller)).unwrap_or_default(),
            )
        }
        "StopAutoMLJob" => {
            let job = find(api, name).await?;
            match deployment::find_run(api, &job).await? {
                _ if !jobs::reported_phase(&job).is_terminal() => jobs::stop(api, &job).await?,
                Some(run) if !run.status.phase.is_terminal() => {
                    resources::stop_record(api, KIND_PIPELINE_RUN, &run.id).await?;
                }
                _ => {}
            }
            Ok(json!({}))
        }
        // `DescribeAutoMLJob` and `DescribeAutoMLJobV2`.
        _ => {
            find(api, name).await?;
            let job = jobs::wait_for_completion(api, caller, TRAINING_NAME_FIELD, name).await?;
            let mut response = describe(api, caller, &job).await?;
            // The SDK mixes API versions, so either version must describe any job. The response has
            // the fields of both, so keep only those of the requested version.
            if let ShapeLayout::Structure(members) =
                model::shape_layout(model::output_shape(operation))
            {
                response
                    .retain(|name, _| members.iter().any(|(member_name, _)| member_name == name));
            }
            Ok(response.into())
        }
    }
}

pub(crate) async fn find_tags(
    api: &ApiContext,
    _: &ApiCaller,
    arn_type: &str,
    name: &str,
) -> TagLookup {
    if arn_type != ARN_TYPE {
        return Ok(None);
    }
    find(api, name).await.map(|job| Some((KIND_COMMAND, format!("@{}", job.id), job.tags)))
}

async fn find(api: &ApiContext, name: &str) -> Result<Job> {
    let not_found = || ApiError::new(NOT_FOUND, format!("Cannot find the AutoML job {name}."));
    let record = jobs::find_api_job(api, &to_record_name(name)?).await?;
    record.filter(|job| request::from_job(job).is_object()).ok_or_else(not_found)
}

async fn create(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, request, .. } = call;
    let name = get_str(request, NAME_FIELD);
    let spec = request::build_workload(api, caller, request).await?;
    if jobs::find_api_job(&api.for_name_check(), spec.name()).await?.is_some() {
        let message = format!("A job with the name {name} already exists: choose another name.");
        return Err(ApiError::new(IN_USE, message));
    }

    match AutoMlRequest::new(request).endpoint_name() {
        Some(endpoint) => deployment::start(call, &endpoint).await?,
        None => jobs::submit(api, spec, "AutoML").await?,
    }

    // Create the experiment that AWS would, because user scripts delete it during cleanup.
    let names = json!({
        "ExperimentName": format!("{name}-aws-auto-ml-job"),
        "TrialName": format!("{name}-aws-trial"),
    });
    let job = find(api, name).await?;
    ExperimentAssignment::from_config(api, &names)
        .await?
        .add_job_to_trial(api, job.id.as_str())
        .await?;
    Ok(json!({ "AutoMLJobArn": caller.arn(ARN_TYPE, name) }))
}

async fn list(OperationCall { api, caller, request, .. }: OperationCall<'_>) -> Result<Value> {
    let filter = [("algorithm", "automl"), ("request", "training")];
    let listing = ListOperation {
        filter: filter.map(|(field, value)| Condition::new(field, Operator::Equal, value)).into(),
        statuses: STATUSES,
        ..ListOperation::unfiltered("AutoMLJob", &[KIND_COMMAND], "AutoMLJobSummaries")
    };

    let summaries = |mut page: Vec<Job>| async move {
        page.retain(|job| request::from_job(job).is_object());
        try_join_all(Vec::from_iter(page.iter().map(|job| summarize(api, caller, job)))).await
    };
    values::list_pages(api, request, &listing, summaries).await
}

fn secondary_status(job: &Job) -> &'static str {
    match jobs::reported_phase(job) {
        Phase::Queued | Phase::Starting => "Starting",
        // No metrics exist until the first trial reports.
        Phase::Running if job.status.metrics.is_empty() => "AnalyzingData",
        Phase::Running => "ModelTuning",
        Phase::Succeeded if AutoMlRequest::new(request::from_job(job)).is_definitions_only => {
            "CandidateDefinitionsGenerated"
        }
        phase => jobs::status_for_phase(phase),
    }
}

fn partial_failure(reason: &str) -> Value {
    json!({ "PartialFailureMessage": jobs::truncate_failure_reason(reason) })
}

/// Returns the fields shared by list and describe responses.
async fn summarize(api: &ApiContext, caller: &ApiCaller, job: &Job) -> Result<Map<String, Value>> {
    let name = get_str(request::from_job(job), NAME_FIELD);
    let training_summary = jobs::summarize_job(caller, job, "Training");
    let mut status = jobs::job_status(job);
    let mut secondary_state = secondary_status(job);
    let mut end_time = training_summary.get("TrainingEndTime").cloned();
    let mut modified_time = training_summary.get("LastModifiedTime").cloned();
    let mut partial_failures = None;

    let run = deployment::find_run(api, job).await?;
    if let Some(run) = run.filter(|_| jobs::reported_phase(job) == Phase::Succeeded) {
        end_time = run.status.ended_ms.map(to_epoch_seconds);
        modified_time = end_time.clone().or(modified_time);
        match run.status.phase {
            Phase::Succeeded => {}
            Phase::Failed | Phase::Stopped => {
                let reason = format!("the pipeline `{}`: {}", run.spec.pipeline, run.status.reason);
                partial_failures = Some([partial_failure(&reason)]);
                secondary_state = "ModelDeploymentError";
            }
            _ => (status, secondary_state) = ("InProgress", "DeployingModel"),
        }
    }

    Ok(non_null_fields(json!({
        NAME_FIELD: name,
        "AutoMLJobArn": caller.arn(ARN_TYPE, name),
        "AutoMLJobStatus": status,
        "AutoMLJobSecondaryStatus": secondary_state,
        "CreationTime": training_summary.get("CreationTime"),
        "EndTime": end_time,
        "LastModifiedTime": modified_time,
        "FailureReason": jobs::common_description(job).get("FailureReason"),
        PARTIAL_FAILURES_FIELD: partial_failures,
    })))
}

/// Returns the describe response, with the fields of both API versions.
async fn describe(api: &ApiContext, caller: &ApiCaller, job: &Job) -> Result<Map<String, Value>> {
    let request = request::from_job(job);
    let summary = summarize(api, caller, job).await?;
    let automl_request = AutoMlRequest::new(request);
    let mut response = automl_request.description_fields();
    if summary["AutoMLJobSecondaryStatus"] == "Completed"
        && let Some(name) = automl_request.endpoint_name()
    {
        response.insert("ModelDeployResult".into(), json!({ "EndpointName": name }));
    }
    response.extend(summary);

    if let Some(results) = AutoMlResults::read(api, job).await? {
        response.extend(results.description_fields(caller));
        let mut failures =
            array_items(response.get(PARTIAL_FAILURES_FIELD).unwrap_or(&Value::Null)).to_vec();
        failures.extend(results.warnings().map(|it| partial_failure(&it)));
        failures.truncate(MAX_PARTIAL_FAILURES);
        response.extend(
            (!failures.is_empty())
                .then(|| (PARTIAL_FAILURES_FIELD.to_owned(), Value::from(failures))),
        );
    }
    Ok(response)
}
