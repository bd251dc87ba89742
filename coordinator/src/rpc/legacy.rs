//! Supports clients of earlier releases. Releases up to 2e51e9c send commands without a user.
//! Release ffd6ef9 calls separate gRPC methods, each of which maps to one `Execute` command.

use api::caller::Caller;
use api::protocol::command::{Command, RecordWithVersion};
use api::records::{CheckpointRecord, KIND_CHECKPOINT, KIND_ENDPOINT, KIND_MODEL, KIND_REPLICAS};
use api::{Name, Step, pb, retired};
use coordinator_core::kinds::model;
use pb::cluster_server::Cluster;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tonic::{Request, Response, Status};

/// Executes a request without a user, translating record kinds and responses for release 2e51e9c.
pub(crate) async fn translate_request(
    service: &impl Cluster,
    mut request: Request<pb::ExecuteRequest>,
) -> Result<Response<pb::ExecuteReply>, Status> {
    let message = request.get_mut();
    message.user = Some(String::new());
    let Ok(mut command) = serde_json::from_slice::<Value>(&message.command_json) else {
        return service.execute(request).await;
    };
    if command["kind"] == KIND_ENDPOINT {
        command["kind"] = KIND_REPLICAS.into();
        message.command_json = command.to_string().into_bytes();
    }

    let reply = service.execute(request).await?;
    let is_model = command["kind"] == KIND_MODEL || command["command"] == "register";
    // Only models and endpoints need translating. A spec with `listen` is an endpoint's.
    if !is_model && command["kind"] != KIND_REPLICAS && command["spec"]["listen"].is_null() {
        return Ok(reply);
    }

    let translate_record = |mut entry: Value| {
        match entry.get_mut("record") {
            Some(record) if is_model => *record = model::to_legacy_json(record)?,
            // Old clients reject a spec with unknown fields.
            Some(record) => record["spec"].as_object_mut()?.retain(|field, value| {
                // Old clients also reject 0 replicas.
                ["name", "model", "listen", "replicas"].contains(&field.as_str()) && *value != 0
            }),
            None => {}
        }
        Some(entry)
    };

    let response = match serde_json::from_slice(&reply.get_ref().json).map_err(internal_error)? {
        Value::Array(entries) => entries.into_iter().filter_map(translate_record).collect(),
        entry => {
            translate_record(entry).ok_or_else(|| Status::not_found("the model is not ready"))?
        }
    };
    Ok(Response::new(pb::ExecuteReply {
        json: response.to_string().into_bytes(),
        notices: Vec::new(),
    }))
}

/// The service and the caller of a legacy method.
pub(crate) struct LegacyCall<'a, S>(&'a S, Caller);

/// Splits a request into its call context and its message.
pub(crate) fn split_request<S, T>(
    service: &S,
    request: Request<T>,
) -> Result<(LegacyCall<'_, S>, T), Status> {
    Ok((LegacyCall(service, super::authenticator::caller_of(&request)?), request.into_inner()))
}

/// Runs a command through `Execute`. Generates a request id for the methods that have none.
pub(crate) async fn execute<T: DeserializeOwned>(
    LegacyCall(service, caller): LegacyCall<'_, impl Cluster>,
    request_id: Option<String>,
    command: Command,
) -> Result<T, Status> {
    let request_id =
        request_id.map_or_else(api::random::random_hex::<16>, Ok).map_err(internal_error)?;
    let command_json = serde_json::to_vec(&command).map_err(internal_error)?;
    let mut request = Request::new(pb::ExecuteRequest { request_id, command_json, user: None });
    request.extensions_mut().insert(caller);
    serde_json::from_slice(&service.execute(request).await?.into_inner().json)
        .map_err(internal_error)
}

fn internal_error(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

/// Builds the command that submits a job or an endpoint.
pub(crate) fn submit_command<S: DeserializeOwned + Into<api::WorkloadSpec>>(
    json: &[u8],
) -> Result<Command, Status> {
    let spec: S = serde_json::from_slice(json)
        .map_err(|error| Status::invalid_argument(format!("spec_json: {error}")))?;
    Ok(Command::Submit { owner: String::new(), spec: spec.into() })
}

pub(crate) fn parse_worker_name(name: &str) -> Result<Name, Status> {
    name.parse().map_err(|error| Status::invalid_argument(format!("worker: {error}")))
}

/// Encodes a worker in the legacy format.
pub(crate) fn worker_json(view: &Value) -> Vec<u8> {
    retired::worker_with_legacy_fields(view).to_string().into_bytes()
}

/// Encodes a record in the legacy format.
pub(crate) fn record(kind: &str, entry: RecordWithVersion<Value>) -> pb::Record {
    let RecordWithVersion { version, record } = entry;
    let string_field = |key: &str| record[key].as_str();
    let checkpoint_id = || {
        let step = Step(record["fact"]["step"].as_u64()?);
        Some(CheckpointRecord::id(&string_field("job")?.parse().ok()?, step))
    };
    let id = match kind {
        KIND_CHECKPOINT => checkpoint_id(),
        _ => string_field("id").or(string_field("name")).map(str::to_owned),
    };

    let json = retired::workload_with_legacy_fields(&record).to_string().into_bytes();
    pb::Record { kind: kind.to_owned(), id: id.unwrap_or_default(), version, json }
}

/// Executes a command that returns one record of this kind.
pub(crate) async fn execute_for_record(
    call: LegacyCall<'_, impl Cluster>,
    kind: &str,
    request_id: Option<String>,
    command: Command,
) -> Result<Response<pb::Record>, Status> {
    Ok(Response::new(record(kind, execute(call, request_id, command).await?)))
}
