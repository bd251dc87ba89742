//! Invokes a Lambda function for a client or a pipeline step. Each invocation is a command (a
//! program that the cluster runs on a worker). It runs `python/cohort/function` and saves the
//! response.

use api::Name;
use api::records::{Phase, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::{CommandSpec, FUNCTION_MODULE, KIND_COMMAND};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use coordinator_core::kinds::pipeline::CALLBACK_OUTPUTS_PROPERTY;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use store::FileTree;

use super::{FunctionRecord, LATEST_VERSION, find_function, function_arn, invalid_parameter};
use crate::context::{ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::jobs;
use crate::values::{get_str, to_record_name};

/// The field in a step's request that holds the command name.
pub(crate) const INVOCATION_NAME_FIELD: &str = "InvocationName";
/// The event is passed in an environment variable, which Linux limits to 128 KiB.
const MAX_EVENT_BYTES: usize = 120 << 10;
/// The largest response that the Python module writes.
const MAX_RESPONSE_BYTES: u64 = 6 << 20;

/// Builds the command that runs the function. `outputs` lists the outputs declared by the pipeline
/// step, if any.
fn build_command_spec(
    api: &ApiContext,
    caller: &ApiCaller,
    function: &FunctionRecord,
    name: Name,
    event: &str,
    outputs: &Value,
) -> Result<WorkloadSpec> {
    if event.len() > MAX_EVENT_BYTES {
        let message = format!(
            "the event has {} bytes, expected at most {MAX_EVENT_BYTES}: pass large data in a bucket",
            event.len()
        );
        let status = StatusCode::PAYLOAD_TOO_LARGE;
        return Err(ApiError { status, ..ApiError::new("RequestTooLargeException", message) });
    }

    let settings = &function.spec.request;
    let arn = function_arn(caller, get_str(settings, "FunctionName"));
    let call_json = json!({ "settings": settings, "arn": arn, "outputs": outputs }).to_string();
    let variables = [("COHORT_CALL", call_json), ("COHORT_EVENT", event.to_owned())];

    let command = CommandSpec {
        source: Some(function.spec.source.clone()),
        environment: variables.map(|(name, value)| (name.to_owned(), value)).into(),
        secrets: jobs::sealed_api_variables(api, caller),
        ..CommandSpec::from_module(name, FUNCTION_MODULE, [function.id.as_str()])
    };
    let mut spec = WorkloadSpec::from(command);
    spec.add_ignored_settings(function.ignored_settings.clone());
    Ok(spec)
}

/// Builds the workload spec for a Lambda pipeline step.
pub(crate) async fn build_step_spec(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<WorkloadSpec> {
    let function = find_function(api, caller, get_str(request, "FunctionName")).await?;
    let name = to_record_name(get_str(request, INVOCATION_NAME_FIELD))?;
    let event = request["Payload"].to_string();
    build_command_spec(api, caller, &function, name, &event, &request[CALLBACK_OUTPUTS_PROPERTY])
}

/// Returns the properties of a step whose command has succeeded.
pub(crate) async fn describe_step(api: &ApiContext, id: &str) -> Result<Value> {
    let outputs = read_output_file(api, &to_record_name(id)?, "outputs.json").await?;
    let outputs = outputs.and_then(|it| serde_json::from_slice::<Value>(&it).ok());
    let missing_response =
        || ApiError::validation(format!("the command `{id}` did not save a response"));
    Ok(json!({ CALLBACK_OUTPUTS_PROPERTY: outputs.ok_or_else(missing_response)? }))
}

/// Reads a file from a command's output folder.
async fn read_output_file(api: &ApiContext, id: &Name, name: &str) -> Result<Option<Vec<u8>>> {
    let store = api.store()?;
    let path = format!("output/{name}");
    let tree = FileTree::load_saved(&store, id).await?;
    let entry = tree
        .files()
        .find(|(file_path, file)| **file_path == path && file.bytes <= MAX_RESPONSE_BYTES);
    let Some((_, file)) = entry else { return Ok(None) };
    Ok(Some(store.get(&file.key).await?.to_vec()))
}

/// Handles the `Invoke` operation.
pub(super) async fn invoke(
    api: &ApiContext,
    caller: &ApiCaller,
    function: &FunctionRecord,
    request_parts: &Parts,
    body: &[u8],
) -> Result<Response> {
    let event = if body.is_empty() { Some("{}") } else { str::from_utf8(body).ok() };
    let event =
        event.filter(|it| serde_json::from_str::<IgnoredAny>(it).is_ok()).ok_or_else(|| {
            ApiError::new("InvalidRequestContentException", "the payload is not valid JSON")
        })?;

    let nonce = api::random::random_hex::<4>().map_err(|error| ApiError::unavailable(&error))?;
    // A client that times out retries with the same ID, so the retry waits for the same command.
    let invocation_id =
        request_parts.headers.get("amz-sdk-invocation-id").and_then(|it| it.to_str().ok());
    let invocation_id = invocation_id
        .map(|it| it.replace('-', ""))
        .filter(|it| u128::from_str_radix(it, 16).is_ok());
    let name =
        to_record_name(&format!("{:.40}-{:.16}", function.id, invocation_id.unwrap_or(nonce)))?;

    let spec = build_command_spec(api, caller, function, name.clone(), event, &Value::Null)?;
    let start_command = async {
        match api.client.workload(KIND_COMMAND, name.as_str()).await {
            Ok(existing_command) => Ok(existing_command.id),
            Err(_) => api.client.submit(&spec).await.map(|it| it.id),
        }
    };

    match request_parts.headers.get("x-amz-invocation-type").map(HeaderValue::as_bytes) {
        None | Some(b"RequestResponse") => {}
        Some(b"DryRun") => return Ok(StatusCode::NO_CONTENT.into_response()),
        Some(b"Event") => {
            start_command.await?;
            return Ok(StatusCode::ACCEPTED.into_response());
        }
        Some(_) => {
            return Err(invalid_parameter(
                "expected the InvocationType RequestResponse, Event or DryRun",
            ));
        }
    }

    let id = start_command.await?;
    let has_finished = |it: &Workload<IgnoredAny>| it.status.phase.is_terminal();
    // Report a client error, because a server error would make the client invoke the function
    // again.
    let wait_error = |reason: String| {
        ApiError::validation(format!("cannot follow the command `{id}`: {reason}"))
    };
    let finished_command = api.client.wait_until(KIND_COMMAND, id.as_str(), has_finished).await;
    let finished_command = finished_command.map_err(|it| wait_error(it.to_string()))?;
    let status = finished_command.ok_or_else(|| wait_error("it was deleted".into()))?.status;

    let file_name = if status.phase == Phase::Succeeded { "answer.json" } else { "error.json" };
    let payload =
        read_output_file(api, &id, file_name).await.map_err(|it| wait_error(it.message))?;
    let has_failed = status.phase != Phase::Succeeded || payload.is_none();
    let payload = payload.unwrap_or_else(|| {
        let message =
            format!("the command `{id}` has no answer ({}): {}", status.phase, status.reason);
        json!({ "errorType": "Runtime.ExitError", "errorMessage": message }).to_string().into()
    });

    let mut response = ([(header::CONTENT_TYPE, "application/json")], payload).into_response();
    let headers = response.headers_mut();
    headers.insert("x-amz-executed-version", HeaderValue::from_static(LATEST_VERSION));
    if has_failed {
        headers.insert("x-amz-function-error", HeaderValue::from_static("Unhandled"));
    }
    Ok(response)
}
