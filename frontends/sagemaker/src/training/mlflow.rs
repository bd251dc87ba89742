//! Applies a training job's `MlflowConfig`. Every job is a run in the cluster's MLflow server, and
//! every tracking server's ARN is an alias for that server.

use api::JobSpec;
use api::records::Workload;
use api::spec::WorkloadSpec;
use api::spec::command::CommandSpec;
use api::tracking::{DEFAULT_EXPERIMENT, TITLE_TAG};
use serde_json::{Value, json};

use crate::jobs;

const CONFIG_FIELD: &str = "MlflowConfig";

/// Gives the job's run the experiment and the name that the request asks for.
pub(super) fn apply_config(spec: &mut WorkloadSpec, request: &Value) {
    let (WorkloadSpec::Job(JobSpec { experiment, tags, .. })
    | WorkloadSpec::Command(CommandSpec { experiment, tags, .. })) = spec
    else {
        return;
    };

    let config = &request[CONFIG_FIELD];
    if let Some(experiment_name) = config["MlflowExperimentName"].as_str() {
        *experiment = Some(experiment_name.to_owned());
    }
    if let Some(run_name) = config["MlflowRunName"].as_str() {
        tags.insert(TITLE_TAG.to_owned(), run_name.to_owned());
    }
}

/// Returns the `MlflowDetails` of a job that has an `MlflowConfig`.
pub(super) fn describe(job: &Workload<WorkloadSpec>) -> Option<Value> {
    jobs::original_request(job)?.get(CONFIG_FIELD)?;

    let experiment_id = job.status.tracking.experiment.as_deref().unwrap_or(DEFAULT_EXPERIMENT);
    Some(json!({ "MlflowExperimentId": experiment_id, "MlflowRunId": job.id }))
}
