//! The subset of CodeBuild that `sm-docker build` uses. A CodeBuild project is stored as an
//! artifact record that has no source URI. A build runs the same program as `cluster build`. That
//! program reads its options from `buildspec.yml` in the uploaded source code.

use api::records::{Phase, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::{BUILD_MODULE, CommandSpec, KIND_COMMAND};
use client::Optional;
use coordinator_core::kinds::artifact::{Artifact, ArtifactSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use crate::channels::InputChannels;
use crate::context::{AWS_ACCOUNT_ID, ApiContext, OperationCall, remaining_wait};
use crate::error::{ApiError, Result};
use crate::resources;
use crate::values::{get_str, to_epoch_seconds, to_record_id, to_record_name};

/// Until a build is this old, a status request blocks until the build finishes. Otherwise even a
/// quick build would take 30 seconds, which is how often `sm-docker` polls.
const LONG_POLL_WINDOW_MS: u64 = 20_000;
/// The field of the artifact's request that holds the project.
const PROJECT_FIELD: &str = "codebuild";
/// The module whose requirements hold the parser for `buildspec.yml`.
const BUILDSPEC_PACKAGES: &str = "build.codebuild";

pub(crate) async fn answer(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = get_str(request, if operation == "StartBuild" { "projectName" } else { "name" });
    let id = to_record_id(&format!("codebuild-{name}0"))?.to_string();

    match operation {
        "CreateProject" => {
            if request["source"]["type"] != "S3" || !request["source"]["buildspec"].is_null() {
                return Err(invalid_input(
                    "expected the source that `sm-docker build` uploads to S3",
                ));
            }

            let spec = ArtifactSpec { request: json!({ PROJECT_FIELD: request }) };
            let create_request =
                resources::build_create_apply::<Artifact>(&id, &spec, Default::default())?;
            api.client.apply_request::<Artifact>(create_request).await?;
            let arn =
                format!("arn:aws:codebuild:{}:{AWS_ACCOUNT_ID}:project/{name}", caller.region);
            Ok(json!({ "project": { "name": name, "arn": arn } }))
        }
        "DeleteProject" => {
            if let Some(record) = find_project(api, &id).await? {
                api.client.delete(Artifact::NAME, &record.id).await?;
            }
            Ok(json!({}))
        }
        "StartBuild" => {
            let mut members = request.as_object().into_iter().flatten();
            if let Some((override_name, _)) = members.find(|it| it.0.ends_with("Override")) {
                return Err(invalid_input(format!(
                    "{override_name:.80} is not available: change the project"
                )));
            }

            let message = format!("there is no project `{name:.300}`");
            let not_found = || ApiError::new("ResourceNotFoundException", message);
            start_build(api, find_project(api, &id).await?.ok_or_else(not_found)?).await
        }
        "BatchGetBuilds" => {
            let mut builds = Vec::new();
            let mut missing_ids = Vec::new();
            let ids = request["ids"].as_array().into_iter().flatten().filter_map(Value::as_str);
            for id in ids.take(100) {
                match describe_build(api, id).await? {
                    Some(build) => builds.push(build),
                    None => missing_ids.push(id),
                }
            }
            Ok(json!({ "builds": builds, "buildsNotFound": missing_ids }))
        }
        other => Err(ApiError::new(
            "UnknownOperationException",
            format!("the CodeBuild operation `{other:.80}` is not available here"),
        )),
    }
}

/// Returns whether an artifact record represents a CodeBuild project.
pub(crate) fn is_project(artifact: &RecordOf<Artifact>) -> bool {
    artifact.spec.request[PROJECT_FIELD].is_object()
}

async fn find_project(api: &ApiContext, id: &str) -> Result<Option<RecordOf<Artifact>>> {
    Ok(api.client.record::<Artifact>(id).await.optional()?.filter(is_project))
}

fn invalid_input(message: impl Into<String>) -> ApiError {
    ApiError::new("InvalidInputException", message)
}

async fn start_build(api: &ApiContext, record: RecordOf<Artifact>) -> Result<Value> {
    let project = &record.spec.request[PROJECT_FIELD];
    let uri = format!("s3://{}", get_str(&project["source"], "location"));
    if let Some(authorization) = api
        .authorization
        .as_ref()
        .filter(|authorization| !authorization.permissions().is_administrator)
    {
        crate::buckets::authorize_read(authorization, &api.options.store.uri, &uri).await?;
    }

    let mut channels = InputChannels::default();
    channels.add(api, "source", &json!({ "S3Uri": uri })).await?;
    let variables = project["environment"]["environmentVariables"].as_array().into_iter().flatten();
    let variables =
        variables.map(|it| (get_str(it, "name").to_owned(), get_str(it, "value").to_owned()));
    let suffix = api::random::random_hex::<4>().map_err(|error| ApiError::unavailable(&error))?;
    let mut spec = CommandSpec {
        channels: channels.uris,
        selections: channels.selections,
        environment: variables.filter(|(name, _)| name.starts_with("IMAGE_")).collect(),
        ..CommandSpec::from_module(
            to_record_name(&format!("build-{suffix}"))?,
            BUILD_MODULE,
            // No arguments.
            [""; 0],
        )
    };
    spec.origin.ignored_settings = record.ignored_settings;
    spec.add_packages(BUILDSPEC_PACKAGES);

    let id = format!("{}:{}", get_str(project, "name"), api.client.submit(&spec).await?.id);
    let build = json!({ "id": id, "projectName": project["name"], "buildStatus": "IN_PROGRESS" });
    Ok(json!({ "build": build }))
}

async fn describe_build(api: &ApiContext, id: &str) -> Result<Option<Value>> {
    let Some((project, command_id)) = id.rsplit_once(':') else { return Ok(None) };
    let record = api.client.workload(KIND_COMMAND, &format!("@{command_id}")).await.optional()?;
    let is_build = |it: &Workload<WorkloadSpec>| matches!(&it.spec, WorkloadSpec::Command(command) if command.module() == Some(BUILD_MODULE));
    let Some(mut build) = record.filter(is_build) else { return Ok(None) };

    let has_finished = |it: &Workload<WorkloadSpec>| it.status.phase.is_terminal();
    let max_wait = remaining_wait(build.status.submitted_ms, LONG_POLL_WINDOW_MS);
    if let Ok(Ok(Some(finished_build))) = tokio::time::timeout(
        max_wait,
        api.client.wait_until(KIND_COMMAND, command_id, has_finished),
    )
    .await
    {
        build = finished_build;
    }

    let status = &build.status;
    let state = match status.phase {
        Phase::Succeeded => "SUCCEEDED",
        Phase::Failed => "FAILED",
        Phase::Stopped => "STOPPED",
        _ => "IN_PROGRESS",
    };
    let mut logs = json!({ "deepLink": format!("`cluster logs {}`", build.name) });
    // A log stream exists only once a process has started.
    if status.peak_ranks > 0 {
        logs["groupName"] = format!("/aws/codebuild/{project}").into();
        logs["streamName"] = format!("{}/algo-1-{}", build.name, status.submitted_ms / 1000).into();
    }

    Ok(Some(json!({
        "id": id, "projectName": project, "buildStatus": state, "buildComplete": has_finished(&build),
        "startTime": to_epoch_seconds(status.submitted_ms), "logs": logs,
    })))
}
