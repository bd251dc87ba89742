//! `ModelDeployConfig`. The API keeps no state, so a pipeline runs the job and then deploys its model.

use api::protocol::command::Expected;
use api::records::Workload;
use api::spec::Spec;
use client::Optional;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::endpoint::Endpoint;
use coordinator_core::kinds::pipeline::{
    KIND_PIPELINE_RUN, Pipeline, PipelineRun, PipelineSpec, RunSpec, Step, StepAction,
};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::request::{self, Asked, NAME};
use crate::context::{Api, Call, HOLD};
use crate::error::{ApiError, Result};
use crate::instances;
use crate::values::{self, name_of, text};

/// The step with the job.
const SEARCH: &str = "search";

type Run = RecordOf<PipelineRun>;

/// Starts the pipeline for a request, and waits until its job exists.
pub(super) async fn start(call: Call<'_>, endpoint: &str) -> Result<()> {
    let Call { api, caller, operation, request } = call;
    // The last step would replace its model.
    if api
        .client
        .probing()
        .record::<Endpoint>(name_of(endpoint)?.as_str())
        .await
        .optional()?
        .is_some()
    {
        let text = format!("The endpoint {endpoint} exists already: choose another EndpointName.");
        return Err(ApiError::validation(text));
    }
    let job = text(request, NAME);
    let mut spec = PipelineSpec {
        description: format!("Runs the AutoML job {job}, and deploys its best candidate."),
        sender: Some(caller.sender()),
        ..PipelineSpec::default()
    };
    spec.definition.steps = steps(operation, request, endpoint);
    let (name, tags) = (name_of(&format!("{job}-deployment"))?, values::tags(request));
    api.client.apply::<Pipeline>(name.clone(), &spec, tags, Expected::Absent).await?;
    let run = api.client.applied::<PipelineRun>(RunSpec::new(name).start()).await?;
    let has_job = |run: &Run| run.status.steps.get(SEARCH).is_some_and(|it| it.record.is_some());
    let is_settled = |run: &Run| has_job(run) || run.status.phase.is_terminal();
    match timeout(HOLD, api.client.wait_until(KIND_PIPELINE_RUN, &run.id, is_settled)).await {
        Ok(Ok(Some(run))) if has_job(&run) => Ok(()),
        Ok(Ok(Some(run))) => Err(ApiError::validation(run.status.reason)),
        _ => Err(ApiError::validation(format!(
            "the job has not started yet: see `cluster pipeline show {}`",
            run.id
        ))),
    }
}

fn steps(operation: &str, request: &Value, endpoint: &str) -> Vec<Step> {
    let get = |path: &str| json!({ "Get": format!("Steps.{path}") });
    let step = |name: &str, operation: &str, member: Option<&str>, arguments: Value| {
        let (operation, name_member) = (operation.to_owned(), member.map(str::to_owned));
        let is_unowned = name != SEARCH;
        let action = StepAction::Request { operation, arguments, name_member, is_unowned };
        Step::new(name.to_owned(), action)
    };
    // With a name member, the name is only a prefix. So these two never clash with the user's names.
    let model = json!({
        "ModelName": request[NAME],
        "Containers": get("search.BestCandidate.InferenceContainers"),
        "ExecutionRoleArn": request["RoleArn"],
    });
    let variant = json!({
        "VariantName": "AllTraffic",
        "ModelName": get("model.ModelName"),
        "InitialInstanceCount": 1,
        "InstanceType": instances::COMMON,
    });
    let config = json!({ "EndpointConfigName": request[NAME], "ProductionVariants": [variant] });
    let served =
        json!({ "EndpointName": endpoint, "EndpointConfigName": get("config.EndpointConfigName") });
    vec![
        step(SEARCH, operation, None, request.clone()),
        step("model", "CreateModel", Some("ModelName"), model),
        step("config", "CreateEndpointConfig", Some("EndpointConfigName"), config),
        step("endpoint", "CreateEndpoint", None, served),
    ]
}

/// The run that deploys the model of a job, if there is one.
pub(super) async fn run(api: &Api, job: &Workload<Spec>) -> Result<Option<Run>> {
    match job.parent.as_ref().filter(|_| Asked::of(request::of(job)).endpoint().is_some()) {
        Some(parent) => Ok(api.client.record::<PipelineRun>(&parent.id).await.optional()?),
        None => Ok(None),
    }
}
