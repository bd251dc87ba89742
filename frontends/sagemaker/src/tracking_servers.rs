//! MLflow's tracking servers. The cluster has one server, so each is only a name for it, kept as an artifact without a source.
//! `sdk.py` leads the plugin `sagemaker-mlflow` from such an ARN to the cluster.

use api::caller::Proof;
use api::protocol::query::{Condition, Operator};
use client::Optional;
use coordinator_core::kinds::artifact::{Artifact, ArtifactSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};
use store::Ticket;

use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::lineage::is_within;
use crate::resources::{self, INVALID, NOT_FOUND, Resource, Tagged, without_tags};
use crate::values::{self, id_of, seconds, text};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 5] = [
    "CreateMlflowTrackingServer",
    "CreatePresignedMlflowTrackingServerUrl",
    "DeleteMlflowTrackingServer",
    "DescribeMlflowTrackingServer",
    "ListMlflowTrackingServers",
];
const SERVER: Resource<Artifact> = Resource {
    missing: (NOT_FOUND, "Tracking server {name} does not exist."),
    taken: Some((INVALID, "Tracking server {name} already exists: choose another name.")),
    ..Resource::new("TrackingServer", "mlflow-tracking-server", "TrackingServerSummaries")
};
/// How the names of their records begin.
const PREFIX: &str = "mlflow-server-";
/// How long a presigned URL can be opened, unless the request says it.
const LINK_SECONDS: u64 = 300;

type Server = RecordOf<Artifact>;

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = SERVER.name(request);
    match operation {
        "CreateMlflowTrackingServer" => {
            let (id, spec) = (id(name)?, ArtifactSpec { request: without_tags(request) });
            SERVER.send(call, resources::new::<Artifact>(&id, &spec, values::tags(request))?).await
        }
        "CreatePresignedMlflowTrackingServerUrl" => {
            find(api, caller, name).await?;
            let user = api.client.caller();
            if matches!(user.proof, Proof::Job(_)) {
                let text = "a job cannot sign in to the console: ask for the URL with your own key";
                return Err(ApiError::denied("AccessDeniedException", text));
            }
            let life = request["ExpiresInSeconds"].as_u64().unwrap_or(LINK_SECONDS);
            let until_ms = api::now_ms() + life * 1000;
            let ticket = Ticket::ConsoleLink.issue(&api.options.keys.token(), user, until_ms);
            Ok(json!({ "AuthorizedUrl": format!("{}/sign-in?ticket={ticket}", caller.url) }))
        }
        "DeleteMlflowTrackingServer" => {
            api.client.delete(Artifact::NAME, &find(api, caller, name).await?.id).await?;
            Ok(json!({ "TrackingServerArn": caller.arn(SERVER.arn, name) }))
        }
        "DescribeMlflowTrackingServer" => {
            let found = find(api, caller, name).await?;
            let mut reply = values::present(found.spec.request.clone());
            reply.extend(summary(caller, &found));
            reply.insert("TrackingServerUrl".into(), caller.url.as_str().into());
            reply.insert("CreatedBy".into(), json!({ "UserProfileName": found.owner }));
            Ok(reply.into())
        }
        _ => list(api, caller, request).await,
    }
}

pub(crate) async fn tagged(api: &Api, caller: &Caller, arn: &str, name: &str) -> Tagged {
    if arn != SERVER.arn {
        return Ok(None);
    }
    find(api, caller, name).await.map(|it| Some((Artifact::NAME, it.id, it.tags)))
}

/// Whether an artifact stands for a server.
pub(crate) fn is_server(artifact: &Server) -> bool {
    !SERVER.name(&artifact.spec.request).is_empty()
}

fn id(name: &str) -> Result<String> {
    Ok(id_of(&format!("{PREFIX}{name}"))?.to_string())
}

async fn find(api: &Api, caller: &Caller, name: &str) -> Result<Server> {
    let found = api.client.record::<Artifact>(&id(name)?).await.optional()?;
    found.filter(is_server).ok_or_else(|| SERVER.missing(caller, name))
}

fn summary(caller: &Caller, server: &Server) -> Map<String, Value> {
    let more = json!({
        "TrackingServerStatus": "Created",
        "IsActive": "Active",
        "MlflowVersion": server.spec.request["MlflowVersion"],
        "LastModifiedTime": seconds(server.created_ms),
    });
    SERVER.summary(caller, SERVER.name(&server.spec.request), server.created_ms, more)
}

async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let filter = vec![Condition::new("name", Operator::Contains, PREFIX)];
    let mut all = Vec::new();
    for server in api.client.records::<Server>(Artifact::NAME, filter).await? {
        let one = Value::from(summary(caller, &server));
        let fits = |member: &&str| request[member].is_null() || request[member] == one[member];
        if is_server(&server)
            && ["TrackingServerStatus", "MlflowVersion"].iter().all(fits)
            && is_within(request, "Created", server.created_ms as f64 / 1e3)?
        {
            let first = if text(request, "SortBy") == "Name" { SERVER.name(&one) } else { "" };
            all.push((format!("{first} {:020} {}", server.created_ms, server.id), one));
        }
    }
    values::cut(request, SERVER.list, all, request["SortOrder"] == "Ascending", 10)
}
