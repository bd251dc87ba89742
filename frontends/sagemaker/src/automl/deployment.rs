//! Implements `ModelDeployConfig`. This frontend keeps no state, so it cannot wait for the job
//! itself. Instead, it starts a pipeline that runs the job and then deploys the model.

use api::protocol::command::Precondition;
use api::records::Workload;
use api::spec::WorkloadSpec;
use client::Optional;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::endpoint::{ALLOW_FAILED_CHECK_TAG, Endpoint};
use coordinator_core::kinds::pipeline::{
    KIND_PIPELINE_RUN, Pipeline, PipelineRun, PipelineRunSpec, PipelineSpec, PipelineStep,
    StepAction,
};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::request::{self, AutoMlRequest, NAME_FIELD};
use crate::context::{ApiContext, LONG_POLL_TIMEOUT, OperationCall};
use crate::error::{ApiError, Result};
use crate::instances;
use crate::values::{self, get_str, to_record_name};

/// The step that runs the AutoML job.
const SEARCH_STEP: &str = "search";

type PipelineRunRecord = RecordOf<PipelineRun>;

/// Starts the pipeline for a request, and waits until its job exists.
pub(super) async fn start(call: OperationCall<'_>, endpoint: &str) -> Result<()> {
    let OperationCall { api, caller, operation, request } = call;
    // Reject an existing endpoint, because the last step would replace its model.
    if api
        .client
        .for_name_check()
        .record::<Endpoint>(to_record_name(endpoint)?.as_str())
        .await
        .optional()?
        .is_some()
    {
        let message =
            format!("The endpoint {endpoint} already exists: choose another EndpointName.");
        return Err(ApiError::validation(message));
    }

    let job_name = get_str(request, NAME_FIELD);
    let mut spec = PipelineSpec {
        description: format!("Runs the AutoML job {job_name}, and deploys its best candidate."),
        sender: Some(caller.to_sender()),
        ..PipelineSpec::default()
    };
    spec.definition.steps = build_steps(operation, request, endpoint);
    let name = to_record_name(&format!("{job_name}-deployment"))?;
    let tags = values::parse_tags(request);
    api.client.apply::<Pipeline>(name.clone(), &spec, tags, Precondition::Absent).await?;
    let run =
        api.client.apply_request::<PipelineRun>(PipelineRunSpec::new(name).start_request()).await?;

    let has_job = |run: &PipelineRunRecord| {
        run.status.steps.get(SEARCH_STEP).is_some_and(|it| it.record.is_some())
    };
    let is_settled = |run: &PipelineRunRecord| has_job(run) || run.status.phase.is_terminal();
    match timeout(LONG_POLL_TIMEOUT, api.client.wait_until(KIND_PIPELINE_RUN, &run.id, is_settled))
        .await
    {
        Ok(Ok(Some(run))) if has_job(&run) => Ok(()),
        Ok(Ok(Some(run))) => Err(ApiError::validation(run.status.reason)),
        _ => Err(ApiError::validation(format!(
            "the job has not started yet: see `cluster pipeline show {}`",
            run.id
        ))),
    }
}

fn build_steps(operation: &str, request: &Value, endpoint: &str) -> Vec<PipelineStep> {
    let step_output = |path: &str| json!({ "Get": format!("Steps.{path}") });
    let step = |name: &str, operation: &str, name_field_name: Option<&str>, arguments: Value| {
        let operation = operation.to_owned();
        let name_field = name_field_name.map(str::to_owned);
        // The model, config and endpoint must outlive the pipeline run.
        let is_unowned = name != SEARCH_STEP;
        let action = StepAction::Request { operation, arguments, name_field, is_unowned };
        PipelineStep::new(name.to_owned(), action)
    };

    // For steps with a `name_field`, the name in that field is only the prefix of a generated name.
    // The model and config therefore never clash with the user's own.
    let model = json!({
        "ModelName": request[NAME_FIELD],
        "Containers": step_output("search.BestCandidate.InferenceContainers"),
        "ExecutionRoleArn": request["RoleArn"],
    });
    let variant = json!({
        "VariantName": "AllTraffic",
        "ModelName": step_output("model.ModelName"),
        "InitialInstanceCount": 1,
        "InstanceType": instances::UNIVERSAL_INSTANCE_TYPE,
    });
    let config =
        json!({ "EndpointConfigName": request[NAME_FIELD], "ProductionVariants": [variant] });
    let mut endpoint_request = json!({ "EndpointName": endpoint, "EndpointConfigName": step_output("config.EndpointConfigName") });
    if let Some(value) = values::parse_tags(request).get(ALLOW_FAILED_CHECK_TAG) {
        endpoint_request["Tags"] = json!([{ "Key": ALLOW_FAILED_CHECK_TAG, "Value": value }]);
    }

    vec![
        step(SEARCH_STEP, operation, None, request.clone()),
        step("model", "CreateModel", Some("ModelName"), model),
        step("config", "CreateEndpointConfig", Some("EndpointConfigName"), config),
        step("endpoint", "CreateEndpoint", None, endpoint_request),
    ]
}

/// Returns the pipeline run that deploys a job's model, if any.
pub(super) async fn find_run(
    api: &ApiContext,
    job: &Workload<WorkloadSpec>,
) -> Result<Option<PipelineRunRecord>> {
    match job
        .parent
        .as_ref()
        .filter(|_| AutoMlRequest::new(request::from_job(job)).endpoint_name().is_some())
    {
        Some(parent) => Ok(api.client.record::<PipelineRun>(&parent.id).await.optional()?),
        None => Ok(None),
    }
}
