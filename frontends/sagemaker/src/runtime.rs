//! Implements SageMaker Runtime, which invokes endpoints. The gateway picks a variant and forwards
//! each request to a replica.

mod events;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use gateway::{CONTAINER_HEADER, RejectionKind};
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::context::{AWS_ACCOUNT_ID, ApiCaller};
use crate::error::{ApiError, Result};
use crate::values::to_record_name;

/// The gateway sets this header on a replica's responses, but not on its own errors.
const REPLICA_HEADER: &str = "x-cohort-replica";
/// The path suffix at which a model describes its input columns and outputs.
const LAYOUT_SUFFIX: &str = "/layout";
/// The path suffix of `InvokeEndpointWithResponseStream`.
const STREAM_SUFFIX: &str = "-response-stream";
/// These two headers carry the model's `Accept` and `Content-Type` when the response is an event
/// stream.
const STREAM_ACCEPT: HeaderName = HeaderName::from_static("x-amzn-sagemaker-accept");
const STREAM_CONTENT_TYPE: HeaderName = HeaderName::from_static("x-amzn-sagemaker-content-type");
/// Error bodies are truncated to this size.
const MAX_ERROR_BYTES: usize = 64 << 10;
/// The request size limit, regardless of `serve.body_max`.
const MAX_BODY_BYTES: usize = 25 << 20;
/// How much of a streamed response `InvokeEndpoint` buffers, so that a mid-stream failure can still
/// be reported as an error.
const MAX_BUFFERED_BYTES: usize = 25 << 20;

/// Extracts the endpoint name from a path such as `/endpoints/NAME/invocations`. Monitors also
/// request `/endpoints/NAME/layout`.
pub(crate) fn endpoint_from_path(path: &str) -> Option<&str> {
    let rest = path.strip_prefix("/endpoints/")?;
    let invoked_endpoint =
        rest.strip_suffix(STREAM_SUFFIX).unwrap_or(rest).strip_suffix("/invocations");
    invoked_endpoint.or_else(|| rest.strip_suffix(LAYOUT_SUFFIX))
}

/// Reads the body of a request for an endpoint.
pub(crate) async fn read_body(body: Body) -> Result<Bytes> {
    let mut chunks = body.into_data_stream();
    let mut buffer = Vec::new();
    while let Some(chunk) = chunks.next().await {
        let read_error = |error| invalid_request(format!("cannot read the request: {error}"));
        buffer.extend_from_slice(&chunk.map_err(read_error)?);
        if buffer.len() > MAX_BODY_BYTES {
            return Err(body_too_large(&format!(
                "it is larger than {MAX_BODY_BYTES} bytes, and serve.body_max may allow less"
            )));
        }
    }
    Ok(buffer.into())
}

/// Sends a request to an endpoint.
pub(crate) async fn invoke(
    caller: &ApiCaller,
    name: &str,
    parts: Parts,
    body: Bytes,
) -> Result<Response> {
    let gateway = parts.extensions.get::<Router>().cloned();
    let gateway = gateway.ok_or_else(|| ApiError::validation("there is no gateway"))?;

    let endpoint_path =
        format!("/endpoints/{}", to_record_name(name).map_err(|_| endpoint_not_found(name))?);
    let request = match parts.uri.path().ends_with(LAYOUT_SUFFIX) {
        true => Request::get(format!("{endpoint_path}{LAYOUT_SUFFIX}")),
        false => Request::post(format!("{endpoint_path}/invocations"))
            .extension(gateway::ProbePermission),
    };
    let mut request = request.body(Body::from(body)).unwrap_or_default();

    let is_stream = parts.uri.path().ends_with(STREAM_SUFFIX);
    let mut headers = parts.headers;
    headers.remove(header::AUTHORIZATION);
    if is_stream {
        rename_header(&mut headers, &STREAM_ACCEPT, header::ACCEPT);
        // Disable compression, because the event stream format cannot declare a content encoding.
        headers.remove(header::ACCEPT_ENCODING);
    }
    *request.headers_mut() = headers;

    let response = gateway.oneshot(request).await.unwrap_or_else(|never| match never {});
    Ok(match response.status().is_success() {
        false => translate_error(caller, name, response).await,
        true if is_stream => into_event_stream(response),
        true => buffer_response(caller, name, response).await,
    })
}

/// Renames a header. If `from` is absent, removes `to`.
fn rename_header(headers: &mut HeaderMap, from: &HeaderName, to: HeaderName) {
    match headers.remove(from) {
        Some(value) => headers.insert(to, value),
        None => headers.remove(to),
    };
}

/// Builds the response for `InvokeEndpointWithResponseStream`.
fn into_event_stream(response: Response) -> Response {
    let (mut parts, body) = response.into_parts();
    let error_prefix =
        format!("The response from {} was interrupted", container_name(&parts.headers));
    rename_header(&mut parts.headers, &header::CONTENT_TYPE, STREAM_CONTENT_TYPE);
    parts.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(events::CONTENT_TYPE));
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.status = StatusCode::OK;
    Response::from_parts(parts, events::encode_stream(body, error_prefix))
}

/// Builds the response for `InvokeEndpoint`, buffering a streamed body up to the limit.
async fn buffer_response(caller: &ApiCaller, name: &str, response: Response) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }

    let (parts, body) = response.into_parts();
    let mut chunks = body.into_data_stream();
    let mut buffer = Vec::new();
    while buffer.len() <= MAX_BUFFERED_BYTES {
        match chunks.next().await {
            Some(Ok(chunk)) => buffer.extend_from_slice(&chunk),
            Some(Err(error)) => {
                let message = format!("the response was interrupted: {error}");
                let status = StatusCode::INTERNAL_SERVER_ERROR;
                return model_error(caller, name, &parts.headers, status, &message);
            }
            None => return Response::from_parts(parts, buffer.into()),
        }
    }

    Response::from_parts(parts, Body::from_stream(stream::iter([Ok(buffer.into())]).chain(chunks)))
}

/// Converts a failed gateway response into a SageMaker error. `name` is the endpoint name.
pub(crate) async fn translate_error(
    caller: &ApiCaller,
    name: &str,
    response: Response,
) -> Response {
    let (parts, body) = response.into_parts();
    let mut chunks = body.into_data_stream();
    let mut text = Vec::new();
    while text.len() < MAX_ERROR_BYTES
        && let Some(Ok(chunk)) = chunks.next().await
    {
        text.extend_from_slice(&chunk);
    }
    text.truncate(MAX_ERROR_BYTES);

    let text = String::from_utf8_lossy(&text);
    let error_kind = RejectionKind::from_headers(&parts.headers);
    if error_kind.is_none() && parts.headers.contains_key(REPLICA_HEADER) {
        return model_error(caller, name, &parts.headers, parts.status, &text);
    }

    let error_body: Value = serde_json::from_str(&text).unwrap_or_default();
    let text = error_body["error"].as_str().unwrap_or(&text);
    let error_with_status = |error_kind: RejectionKind, status| ApiError {
        status,
        ..ApiError::new(error_kind.name(), text)
    };
    let error = match (error_kind, parts.status) {
        (_, StatusCode::PAYLOAD_TOO_LARGE) => body_too_large(text),
        (None, StatusCode::NOT_FOUND) => endpoint_not_found(name),
        // Without `Retry-After`, the failure is permanent.
        (None, StatusCode::SERVICE_UNAVAILABLE)
            if !parts.headers.contains_key(header::RETRY_AFTER) =>
        {
            invalid_request(format!("Endpoint {name} is not found or not in service: {text}."))
        }
        (Some(RejectionKind::Invalid), _) | (None, StatusCode::BAD_REQUEST) => {
            invalid_request(text)
        }
        (Some(RejectionKind::Unavailable), _) => ApiError::unavailable(&text),
        (Some(error_kind), _) => error_with_status(error_kind, StatusCode::TOO_MANY_REQUESTS),
        (None, status @ StatusCode::TOO_MANY_REQUESTS) => {
            error_with_status(RejectionKind::Throttled, status)
        }
        (None, status) => error_with_status(RejectionKind::Unavailable, status),
    };
    error.into_response()
}

pub(crate) fn invalid_request(message: impl Into<String>) -> ApiError {
    ApiError::new(RejectionKind::Invalid.name(), message)
}

pub(crate) fn endpoint_not_found(name: &str) -> ApiError {
    invalid_request(format!("Endpoint {name} of account {AWS_ACCOUNT_ID} not found."))
}

fn body_too_large(reason: &str) -> ApiError {
    let message = format!(
        "Request has oversized body: {reason}. An asynchronous endpoint accepts larger requests."
    );
    ApiError { status: StatusCode::PAYLOAD_TOO_LARGE, ..invalid_request(message) }
}

/// Returns the name of the container that produced a response.
fn container_name(headers: &HeaderMap) -> &str {
    headers.get(CONTAINER_HEADER).and_then(|name| name.to_str().ok()).unwrap_or("primary")
}

/// Builds a `ModelError` from the headers, status and body of the model's response.
fn model_error(
    caller: &ApiCaller,
    name: &str,
    headers: &HeaderMap,
    status: StatusCode,
    text: &str,
) -> Response {
    let replica = headers.get(REPLICA_HEADER).and_then(|task| task.to_str().ok());
    let workload = replica.and_then(|task| task.split('/').next()).unwrap_or(name);
    let log_group_arn = format!(
        "arn:aws:logs:{}:{AWS_ACCOUNT_ID}:log-group:/aws/sagemaker/Endpoints/{name}",
        caller.region
    );

    let code = status.as_u16();
    let message = format!(
        "Received {} error ({code}) from {} with message \"{text}\". `cluster logs {workload}` shows more.",
        if status.is_client_error() { "client" } else { "server" },
        container_name(headers),
    );

    let body = json!({
        "Message": message, "OriginalStatusCode": code, "OriginalMessage": text, "LogStreamArn": log_group_arn,
    });
    let headers = [("x-amzn-errortype", "ModelError"), ("content-type", "application/json")];
    (StatusCode::FAILED_DEPENDENCY, headers, body.to_string()).into_response()
}
