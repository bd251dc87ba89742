//! Implements SageMaker's MLflow tracking servers. The cluster has one built-in MLflow server, and
//! every tracking server is an alias for it. An alias is stored as an artifact record with no
//! source URI. `sdk.py` makes the `sagemaker-mlflow` plugin resolve these ARNs to the cluster.

use api::caller::AuthMethod;
use api::protocol::query::{Condition, Operator};
use client::Optional;
use coordinator_core::kinds::artifact::{Artifact, ArtifactSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};
use store::TicketKind;

use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::{self, ApiResource, NOT_FOUND, TagLookup, VALIDATION_ERROR, without_tags};
use crate::values::{self, get_str, is_in_time_range, to_epoch_seconds, to_record_id};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 5] = [
    "CreateMlflowTrackingServer",
    "CreatePresignedMlflowTrackingServerUrl",
    "DeleteMlflowTrackingServer",
    "DescribeMlflowTrackingServer",
    "ListMlflowTrackingServers",
];
const SERVER: ApiResource<Artifact> = ApiResource {
    not_found_error: (NOT_FOUND, "Tracking server {name} does not exist."),
    name_taken_error: Some((
        VALIDATION_ERROR,
        "Tracking server {name} already exists: choose another name.",
    )),
    ..ApiResource::new("TrackingServer", "mlflow-tracking-server", "TrackingServerSummaries")
};
const RECORD_NAME_PREFIX: &str = "mlflow-server-";
/// How long a presigned URL stays valid unless the request specifies otherwise.
const DEFAULT_URL_TTL_SECONDS: u64 = 300;

type ServerRecord = RecordOf<Artifact>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let name = SERVER.name_from_request(request);
    match operation {
        "CreateMlflowTrackingServer" => {
            let id = record_id(name)?;
            let spec = ArtifactSpec { request: without_tags(request) };
            SERVER
                .submit_apply(
                    call,
                    resources::build_create_apply::<Artifact>(
                        &id,
                        &spec,
                        values::parse_tags(request),
                    )?,
                )
                .await
        }
        "CreatePresignedMlflowTrackingServerUrl" => {
            find_server(api, caller, name).await?;
            let user = api.client.caller();
            if matches!(user.auth_method, AuthMethod::Job(_)) {
                let message =
                    "a job cannot sign in to the console: request the URL with your own key";
                return Err(ApiError::denied("AccessDeniedException", message));
            }

            let ttl_seconds =
                request["ExpiresInSeconds"].as_u64().unwrap_or(DEFAULT_URL_TTL_SECONDS);
            let expires_ms = api::now_ms() + ttl_seconds * 1000;
            let ticket =
                TicketKind::ConsoleLink.issue(&api.options.keys.current_token(), user, expires_ms);
            Ok(json!({ "AuthorizedUrl": format!("{}/sign-in?ticket={ticket}", caller.url) }))
        }
        "DeleteMlflowTrackingServer" => {
            api.client.delete(Artifact::NAME, &find_server(api, caller, name).await?.id).await?;
            Ok(json!({ "TrackingServerArn": caller.arn(SERVER.arn_type, name) }))
        }
        "DescribeMlflowTrackingServer" => {
            let server = find_server(api, caller, name).await?;
            let mut response = values::non_null_fields(server.spec.request.clone());
            response.extend(summarize_server(caller, &server));
            response.insert("TrackingServerUrl".into(), caller.url.as_str().into());
            response.insert("CreatedBy".into(), json!({ "UserProfileName": server.owner }));
            Ok(response.into())
        }
        _ => list_servers(api, caller, request).await,
    }
}

pub(crate) async fn find_tags(
    api: &ApiContext,
    caller: &ApiCaller,
    arn_type: &str,
    name: &str,
) -> TagLookup {
    if arn_type != SERVER.arn_type {
        return Ok(None);
    }
    find_server(api, caller, name).await.map(|it| Some((Artifact::NAME, it.id, it.tags)))
}

/// Returns whether an artifact record represents a tracking server.
pub(crate) fn is_server(artifact: &ServerRecord) -> bool {
    !SERVER.name_from_request(&artifact.spec.request).is_empty()
}

fn record_id(name: &str) -> Result<String> {
    Ok(to_record_id(&format!("{RECORD_NAME_PREFIX}{name}"))?.to_string())
}

async fn find_server(api: &ApiContext, caller: &ApiCaller, name: &str) -> Result<ServerRecord> {
    let server = api.client.record::<Artifact>(&record_id(name)?).await.optional()?;
    server.filter(is_server).ok_or_else(|| SERVER.not_found(caller, name))
}

fn summarize_server(caller: &ApiCaller, server: &ServerRecord) -> Map<String, Value> {
    let extra_fields = json!({
        "TrackingServerStatus": "Created",
        "IsActive": "Active",
        "MlflowVersion": server.spec.request["MlflowVersion"],
        "LastModifiedTime": to_epoch_seconds(server.created_ms),
    });
    SERVER.summary(
        caller,
        SERVER.name_from_request(&server.spec.request),
        server.created_ms,
        extra_fields,
    )
}

async fn list_servers(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let filter = vec![Condition::new("name", Operator::Contains, RECORD_NAME_PREFIX)];
    let mut entries = Vec::new();
    for server in api.client.records::<ServerRecord>(Artifact::NAME, filter).await? {
        let entry = Value::from(summarize_server(caller, &server));
        let field_matches =
            |field: &&str| request[field].is_null() || request[field] == entry[field];
        if is_server(&server)
            && ["TrackingServerStatus", "MlflowVersion"].iter().all(field_matches)
            && is_in_time_range(request, "Created", server.created_ms as f64 / 1e3)?
        {
            let sort_name = if get_str(request, "SortBy") == "Name" {
                SERVER.name_from_request(&entry)
            } else {
                ""
            };
            entries.push((format!("{sort_name} {:020} {}", server.created_ms, server.id), entry));
        }
    }

    values::paginate_entries(
        request,
        SERVER.list_field,
        entries,
        request["SortOrder"] == "Ascending",
        // The default page size.
        10,
    )
}
