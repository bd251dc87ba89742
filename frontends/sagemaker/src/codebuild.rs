//! CodeBuild, as far as `sm-docker build` uses it. A project is kept as an artifact without a source. A build is the command
//! of `cluster build`, which finds its options in the `buildspec.yml` of the source.

use api::records::{Phase, Workload};
use api::spec::Spec;
use api::spec::command::{BUILD_MODULE, CommandSpec, KIND_COMMAND};
use client::Optional;
use coordinator_core::kinds::artifact::{Artifact, ArtifactSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use crate::channels::Channels;
use crate::context::{ACCOUNT, Api, Call, left};
use crate::error::{ApiError, Result};
use crate::resources;
use crate::values::{id_of, name_of, seconds, text};

/// `sm-docker` asks again only after half a minute. So an answer waits for a young build, in milliseconds.
const YOUNG_MS: u64 = 20_000;
/// The member of an artifact's request that holds a project.
const PROJECT: &str = "codebuild";

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = text(request, if operation == "StartBuild" { "projectName" } else { "name" });
    let id = id_of(&format!("codebuild-{name}0"))?.to_string();
    match operation {
        "CreateProject" => {
            if request["source"]["type"] != "S3" || !request["source"]["buildspec"].is_null() {
                return Err(invalid("expected the source that `sm-docker build` puts into S3"));
            }
            let spec = ArtifactSpec { request: json!({ PROJECT: request }) };
            let new = resources::new::<Artifact>(&id, &spec, Default::default())?;
            api.client.applied::<Artifact>(new).await?;
            let arn = format!("arn:aws:codebuild:{}:{ACCOUNT}:project/{name}", caller.region);
            Ok(json!({ "project": { "name": name, "arn": arn } }))
        }
        "DeleteProject" => {
            if let Some(found) = find(api, &id).await? {
                api.client.delete(Artifact::NAME, &found.id).await?;
            }
            Ok(json!({}))
        }
        "StartBuild" => {
            let mut members = request.as_object().into_iter().flatten();
            if let Some((other, _)) = members.find(|it| it.0.ends_with("Override")) {
                return Err(invalid(format!("{other:.80} is not available: change the project")));
            }
            let missing = format!("there is no project `{name:.300}`");
            let missing = || ApiError::new("ResourceNotFoundException", missing);
            start(api, &find(api, &id).await?.ok_or_else(missing)?.spec.request[PROJECT]).await
        }
        "BatchGetBuilds" => {
            let (mut builds, mut missing) = (Vec::new(), Vec::new());
            let ids = request["ids"].as_array().into_iter().flatten().filter_map(Value::as_str);
            for id in ids.take(100) {
                match describe(api, id).await? {
                    Some(build) => builds.push(build),
                    None => missing.push(id),
                }
            }
            Ok(json!({ "builds": builds, "buildsNotFound": missing }))
        }
        other => Err(ApiError::new(
            "UnknownOperationException",
            format!("the operation `{other:.80}` of CodeBuild is not available here"),
        )),
    }
}

/// Whether an artifact stands for a project.
pub(crate) fn is_project(artifact: &RecordOf<Artifact>) -> bool {
    artifact.spec.request[PROJECT].is_object()
}

async fn find(api: &Api, id: &str) -> Result<Option<RecordOf<Artifact>>> {
    Ok(api.client.record::<Artifact>(id).await.optional()?.filter(is_project))
}

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new("InvalidInputException", message)
}

async fn start(api: &Api, project: &Value) -> Result<Value> {
    let uri = format!("s3://{}", text(&project["source"], "location"));
    if let Some(pass) = api.pass.as_ref().filter(|pass| !pass.rights().is_administrator) {
        crate::buckets::allow_reading(pass, &api.options.store.uri, &uri).await?;
    }
    let mut channels = Channels::default();
    channels.add(api, "source", &json!({ "S3Uri": uri })).await?;
    let variables = project["environment"]["environmentVariables"].as_array().into_iter().flatten();
    let variables = variables.map(|it| (text(it, "name").to_owned(), text(it, "value").to_owned()));
    let number = api::random::random_hex::<4>().map_err(|error| ApiError::unavailable(&error))?;
    let spec = CommandSpec {
        channels: channels.uris,
        selections: channels.selections,
        environment: variables.filter(|(name, _)| name.starts_with("IMAGE_")).collect(),
        ..CommandSpec::of_module(name_of(&format!("build-{number}"))?, BUILD_MODULE, [""; 0])
    };
    let id = format!("{}:{}", text(project, "name"), api.client.submit(&spec).await?.id);
    let build = json!({ "id": id, "projectName": project["name"], "buildStatus": "IN_PROGRESS" });
    Ok(json!({ "build": build }))
}

async fn describe(api: &Api, id: &str) -> Result<Option<Value>> {
    let Some((project, own)) = id.rsplit_once(':') else { return Ok(None) };
    let found = api.client.workload(KIND_COMMAND, &format!("@{own}")).await.optional()?;
    let is_build = |it: &Workload<Spec>| matches!(&it.spec, Spec::Command(command) if command.module() == Some(BUILD_MODULE));
    let Some(mut build) = found.filter(is_build) else { return Ok(None) };
    let has_ended = |it: &Workload<Spec>| it.status.phase.is_terminal();
    let hold = left(build.status.submitted_ms, YOUNG_MS);
    if let Ok(Ok(Some(ended))) =
        tokio::time::timeout(hold, api.client.wait_until(KIND_COMMAND, own, has_ended)).await
    {
        build = ended;
    }
    let status = &build.status;
    let state = match status.phase {
        Phase::Succeeded => "SUCCEEDED",
        Phase::Failed => "FAILED",
        Phase::Stopped => "STOPPED",
        _ => "IN_PROGRESS",
    };
    let mut logs = json!({ "deepLink": format!("`cluster logs {}`", build.name) });
    if status.ranks_most > 0 {
        logs["groupName"] = format!("/aws/codebuild/{project}").into();
        logs["streamName"] = format!("{}/algo-1-{}", build.name, status.submitted_ms / 1000).into();
    }
    Ok(Some(json!({
        "id": id, "projectName": project, "buildStatus": state, "buildComplete": has_ended(&build),
        "startTime": seconds(status.submitted_ms), "logs": logs,
    })))
}
