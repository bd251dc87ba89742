//! Logic shared by training and processing jobs. Each is either a native job (a built-in algorithm)
//! or a command (an external program), and stores the original request. `Describe…` operations
//! return that request plus the current status.

use std::collections::BTreeMap;
use std::path::Path;

use api::ignored::IgnoredSetting;
use api::protocol::query::{Condition, Operator, Query};
use api::records::{KIND_JOB, Phase, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::{CommandSpec, KIND_COMMAND, SourceId};
use api::{JobSpec, Name, Secret};
use client::{ClientError, Optional};
use coordinator_core::full_name::is_same_name;
use coordinator_core::kinds::publish;
use serde_json::{Map, Value};
use store::{FileTree, save_source, seal_secret};

use crate::context::{ApiCaller, ApiContext, PollingStyle, remaining_wait};
use crate::error::{ApiError, Result};
use crate::experiments::trials::ExperimentAssignment;
use crate::images::ImageEnvironment;
use crate::keys::{client_variables, endpoint_variables};
use crate::packages;
use crate::resources::TagLookup;
use crate::values::{get_str, to_epoch_seconds, to_record_name};

/// Responses wait for a job's outputs to be published for up to this long after its processes exit.
const PUBLISH_WAIT_MS: u64 = 10_000;
/// The record kinds that back SageMaker jobs.
pub(crate) const RECORD_KINDS: [&str; 2] = [KIND_COMMAND, KIND_JOB];
/// The maximum length of `FailureReason`.
pub(crate) const MAX_FAILURE_REASON_CHARS: usize = 1024;
/// Maps each SageMaker job status to the cluster phases that it covers.
pub(crate) const STATUSES: &[(&str, &[Phase])] = &[
    ("Completed", &[Phase::Succeeded]),
    ("Failed", &[Phase::Failed]),
    ("InProgress", &[Phase::Queued, Phase::Starting, Phase::Running]),
    ("Stopped", &[Phase::Stopped]),
    ("Stopping", &[Phase::Stopping]),
];

/// Finds a job by name. `name_field`, such as `TrainingJobName`, selects the job type.
///
/// Jobs and commands created with the `cluster` CLI also count as training jobs. For these, `name`
/// is tried as an ID first, and then as a name, which selects the newest match.
pub(crate) async fn find_job(
    api: &ApiContext,
    name_field: &str,
    name: &str,
) -> Result<Workload<WorkloadSpec>> {
    let not_found = || ApiError::validation("Requested resource not found.");
    let name = to_record_name(name)?;
    let has_name_field = |job: &Workload<WorkloadSpec>| {
        original_request(job).is_some_and(|request| request[name_field].is_string())
    };
    if let Some(job) = find_api_job(api, &name).await?.filter(has_name_field) {
        return Ok(job);
    }

    for name in
        [format!("@{name}"), name.to_string()].iter().filter(|_| name_field == "TrainingJobName")
    {
        for kind in [KIND_JOB, KIND_COMMAND] {
            let candidate = get_workload(api, kind, name).await?;
            if let Some(job) =
                candidate.filter(|job| original_request(job).is_none() && is_training(job))
            {
                return Ok(job);
            }
        }
    }

    Err(not_found())
}

pub(crate) async fn find_tags(
    api: &ApiContext,
    _: &ApiCaller,
    arn_type: &str,
    name: &str,
) -> TagLookup {
    let job = match arn_type {
        "training-job" => find_job(api, "TrainingJobName", name).await?,
        "processing-job" => find_job(api, "ProcessingJobName", name).await?,
        _ => return Ok(None),
    };
    Ok(Some((job.spec.kind(), format!("@{}", job.id), job.tags)))
}

/// Returns whether a workload is a training job. The commands that the cluster runs internally for
/// labeling, compilation, monitors, data flows and feature groups are not training jobs.
pub(crate) fn is_training(job: &Workload<WorkloadSpec>) -> bool {
    let WorkloadSpec::Command(command) = &job.spec else { return true };
    let is_user_module =
        |module: &str| module.starts_with("algorithms.") || module == "notebook.run";
    let is_other_job_type =
        command.app || command.transform.is_some() || command.processing.is_some();
    original_request(job).is_some_and(|request| request["TrainingJobName"].is_string())
        || (!is_other_job_type && command.module().is_none_or(is_user_module))
}

/// Returns a query filter for the jobs and commands that may satisfy [`is_training`].
pub(crate) fn training_filter() -> Condition {
    Condition::new("request", Operator::NotIn, vec!["app", "processing", "transform"])
}

/// Finds the job or command with this name that was created through the SageMaker API.
pub(crate) async fn find_api_job(
    api: &ApiContext,
    name: &Name,
) -> Result<Option<Workload<WorkloadSpec>>> {
    for kind in RECORD_KINDS {
        let newest = get_workload(api, kind, name.as_str()).await?;
        if let Some(job) =
            newest.filter(|job| is_same_name(&job.name, name) && original_request(job).is_some())
        {
            return Ok(Some(job));
        }
    }

    // A lookup by name returns only the newest workload, so also search the older ones with this
    // name.
    let filter = vec![
        Condition::new("name", Operator::Equal, name.as_str()),
        Condition::new("request", Operator::In, vec!["training", "processing"]),
    ];
    let query = Query { kinds: RECORD_KINDS.map(str::to_owned).into(), filter, ..Query::default() };
    let rows = api.client.query::<Workload<WorkloadSpec>>(&query).await?.records.into_iter();
    Ok(rows.map(|row| row.record).rfind(|job| is_same_name(&job.name, name)))
}

async fn get_workload(
    api: &ApiContext,
    kind: &str,
    name: &str,
) -> Result<Option<Workload<WorkloadSpec>>> {
    Ok(api.client.workload(kind, name).await.optional()?)
}

/// Returns the API request that created a job.
pub(crate) fn original_request(job: &Workload<WorkloadSpec>) -> Option<&Value> {
    job.spec.sagemaker_request()
}

/// Returns the container's entrypoint followed by its arguments.
pub(crate) fn container_argv(container_spec: &Value) -> Vec<String> {
    let args = ["ContainerEntrypoint", "ContainerArguments"].into_iter();
    let args = args.filter_map(|name| container_spec[name].as_array()).flatten();
    args.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Returns the phase to report. A job counts as finished only once its outputs are published,
/// because clients then fetch them immediately.
pub(crate) fn reported_phase(job: &Workload<WorkloadSpec>) -> Phase {
    publish::effective_phase(job.spec.outputs(), &job.status)
}

/// Returns the job's SageMaker status, such as `InProgress`.
pub(crate) fn job_status(job: &Workload<WorkloadSpec>) -> &'static str {
    status_for_phase(reported_phase(job))
}

/// Maps a cluster phase to a SageMaker status.
pub(crate) fn status_for_phase(phase: Phase) -> &'static str {
    let entry = STATUSES.iter().find(|(_, phases)| phases.contains(&phase));
    entry.map_or("InProgress", |(status, _)| status)
}

/// Truncates a reason to fit in `FailureReason`.
pub(crate) fn truncate_failure_reason(reason: &str) -> String {
    reason.chars().take(MAX_FAILURE_REASON_CHARS).collect()
}

/// Builds a job's entry in a list response. `job_type` is a field prefix such as "Training".
pub(crate) fn summarize_job(
    caller: &ApiCaller,
    job: &Workload<WorkloadSpec>,
    job_type: &str,
) -> Map<String, Value> {
    let status = &job.status;
    let name = original_request(job)
        .map_or(job.id.as_str(), |request| get_str(request, &format!("{job_type}JobName")));
    let last_change_ms =
        status.history.last().map_or(status.submitted_ms, |transition| transition.time_ms);
    let times = [
        ("CreationTime".to_owned(), Some(status.submitted_ms)),
        (format!("{job_type}StartTime"), status.started_ms),
        (
            format!("{job_type}EndTime"),
            status.ended_ms.filter(|_| reported_phase(job).is_terminal()),
        ),
        (
            "LastModifiedTime".to_owned(),
            status.publish_outcome.as_ref().map(|it| it.time_ms).max(Some(last_change_ms)),
        ),
    ];

    let arn = caller.arn(&format!("{}-job", job_type.to_lowercase()), name);
    let identity_fields = [("Name", name), ("Arn", &arn), ("Status", job_status(job))];
    let identity_fields =
        identity_fields.map(|(suffix, value)| (format!("{job_type}Job{suffix}"), value.into()));
    let times = times.into_iter().filter_map(|(name, time)| Some((name, to_epoch_seconds(time?))));
    identity_fields.into_iter().chain(times).collect()
}

/// Returns the fields shared by all `Describe…` responses, other than the summary.
pub(crate) fn common_description(job: &Workload<WorkloadSpec>) -> Map<String, Value> {
    let mut response =
        original_request(job).and_then(Value::as_object).cloned().unwrap_or_default();
    response.remove("Tags");
    if reported_phase(job) == Phase::Failed {
        let reason = &job.status.reason;
        let error_class =
            if publish::failed_to_publish(&job.status) { "ClientError" } else { "AlgorithmError" };
        response.insert(
            "FailureReason".into(),
            truncate_failure_reason(&format!("{error_class}: {reason}")).into(),
        );
    }
    response
}

/// Submits a job. `job_type`, such as "Training", appears in the error for a duplicate name.
pub(crate) async fn submit(api: &ApiContext, mut spec: WorkloadSpec, job_type: &str) -> Result<()> {
    let name = spec.name().clone();
    // The coordinator also rejects duplicate names, but it misses an older job if a newer workload
    // has the same name.
    if find_api_job(&api.for_name_check(), &name).await?.is_none() {
        let config = spec.sagemaker_request().map_or(&Value::Null, |it| &it["ExperimentConfig"]);
        let assignment = ExperimentAssignment::from_config(api, config).await?;
        if let WorkloadSpec::Job(JobSpec { experiment, tags, origin, .. })
        | WorkloadSpec::Command(CommandSpec { experiment, tags, origin, .. }) = &mut spec
        {
            if experiment.is_some()
                && assignment.experiment.is_some()
                && *experiment != assignment.experiment
            {
                origin.ignored_settings.push(IgnoredSetting::new(
                    "MlflowConfig.MlflowExperimentName",
                    "a job has one experiment, and ExperimentConfig selects another",
                ));
            }
            *experiment = assignment.experiment.clone().or(experiment.take());
            tags.extend(assignment.run.clone().map(|id| ("mlflow.parentRunId".to_owned(), id)));
        }

        match api.client.submit(&spec).await {
            Err(ClientError::Exists(_) | ClientError::Conflict(_))
                if get_workload(api, spec.kind(), name.as_str()).await?.is_some() => {}
            result => return assignment.add_job_to_trial(api, result?.id.as_str()).await,
        }
    }

    let message = format!(
        "{job_type} job names must be unique within an AWS account and region, and cannot be reused."
    );
    Err(ApiError::new("ResourceInUse", message))
}

/// Stops a job.
pub(crate) async fn stop(api: &ApiContext, job: &Workload<WorkloadSpec>) -> Result<()> {
    Ok(api.client.stop::<WorkloadSpec>(job.spec.kind(), &format!("@{}", job.id)).await.map(drop)?)
}

/// Finds a job, and waits for it to finish if the caller's next poll would come much later.
pub(crate) async fn wait_for_completion(
    api: &ApiContext,
    caller: &ApiCaller,
    name_field: &str,
    name: &str,
) -> Result<Workload<WorkloadSpec>> {
    let job = find_job(api, name_field, name).await?;
    let max_wait = match job.status.ended_ms.filter(|_| caller.polling != PollingStyle::Waiter) {
        Some(ended_ms) => remaining_wait(ended_ms, PUBLISH_WAIT_MS),
        None => caller.long_poll_duration(job.status.submitted_ms),
    };

    let has_finished = |job: &Workload<WorkloadSpec>| reported_phase(job).is_terminal();
    if has_finished(&job) || max_wait.is_zero() {
        return Ok(job);
    }

    let completion = api.client.wait_until(job.spec.kind(), job.id.as_str(), has_finished);
    match tokio::time::timeout(max_wait, completion).await {
        Ok(Ok(Some(finished_job))) => Ok(finished_job),
        _ => find_job(api, name_field, name).await,
    }
}

/// Returns the encrypted environment variables that let the user's script call this API. Only the
/// script receives them: input data is fetched with the worker's credentials. When roles are
/// enabled, the worker adds the job's credentials.
pub(crate) fn sealed_api_variables(
    api: &ApiContext,
    caller: &ApiCaller,
) -> BTreeMap<String, String> {
    let token = &api.options.keys.current_token();
    let variables = match api.are_roles_on {
        true => endpoint_variables(&caller.url, &caller.region),
        false => client_variables(&api.options.store, token, &caller.user, &caller.url),
    };

    let seal = |(name, value): (&str, String)| {
        let value = if name.ends_with("REGION") { caller.region.clone() } else { value };
        Some((
            name.to_owned(),
            seal_secret(&api.options.keys.current_key(), name, &Secret::new(value))?,
        ))
    };
    variables.into_iter().filter_map(seal).collect()
}

/// Writes the package requirements into the source folder, then stores the folder.
pub(crate) async fn store_source(
    api: &ApiContext,
    folder: &Path,
    runtime: &ImageEnvironment,
) -> Result<SourceId> {
    packages::write_environment(folder, runtime, folder)?;
    store_folder(api, folder).await
}

/// Stores a folder unmodified.
pub(crate) async fn store_folder(api: &ApiContext, folder: &Path) -> Result<SourceId> {
    let prefix = if api.are_roles_on { api.client.store_prefix().await? } else { String::new() };
    let store = api.store()?.for_project(&prefix);
    let tree = FileTree::scan_folder(folder)?;
    Ok(save_source(&store, folder, tree, |_| (), &mut |_| ()).await?)
}
