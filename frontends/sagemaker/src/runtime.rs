//! SageMaker Runtime: requests for endpoints. The gateway chooses the variant and sends them to a replica.

mod events;

use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use gateway::{CONTAINER_HEADER, Fault};
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::context::{ACCOUNT, Caller};
use crate::error::{ApiError, Result};
use crate::values::name_of;

/// The gateway names the replica in its answers, but not in its own errors.
const REPLICA_HEADER: &str = "x-cohort-replica";
/// The end of the path at which a model describes its columns and its answers.
const LAYOUT: &str = "/layout";
/// The end of the path of `InvokeEndpointWithResponseStream`.
const STREAM: &str = "-response-stream";
/// `Accept` and `Content-Type` of the model, if the answer is a stream of events.
const STREAM_ACCEPT: HeaderName = HeaderName::from_static("x-amzn-sagemaker-accept");
const STREAM_TYPE: HeaderName = HeaderName::from_static("x-amzn-sagemaker-content-type");
/// Longest text of an error that is passed on.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// Largest request, whatever `serve.body_max` is.
const BODY_BYTES_MAX: usize = 25 << 20;
/// How long the rest of a larger one is read. Until it is sent, its caller reads no answer.
const DISCARD_TIME: Duration = Duration::from_secs(30);
/// So much of an answer in parts is held back, so that its failure is still an error of `InvokeEndpoint`.
const HELD_BYTES_MAX: usize = 25 << 20;

/// The endpoint that a path such as `/endpoints/NAME/invocations` names. Monitors also ask for `/endpoints/NAME/layout`.
pub(crate) fn endpoint_of(path: &str) -> Option<&str> {
    let rest = path.strip_prefix("/endpoints/")?;
    let invoked = rest.strip_suffix(STREAM).unwrap_or(rest).strip_suffix("/invocations");
    invoked.or_else(|| rest.strip_suffix(LAYOUT))
}

/// Reads the body of a request for an endpoint.
pub(crate) async fn read(body: Body) -> Result<Bytes> {
    let (mut chunks, mut all) = (body.into_data_stream(), Vec::new());
    while let Some(chunk) = chunks.next().await {
        let unread = |error| invalid(format!("cannot read the request: {error}"));
        all.extend_from_slice(&chunk.map_err(unread)?);
        if all.len() > BODY_BYTES_MAX {
            drop(all);
            let rest = async { while let Some(Ok(_)) = chunks.next().await {} };
            let _ = tokio::time::timeout(DISCARD_TIME, rest).await;
            return Err(oversized(&format!("it is larger than {BODY_BYTES_MAX} bytes")));
        }
    }
    Ok(all.into())
}

/// Sends a request to an endpoint.
pub(crate) async fn invoke(
    caller: &Caller,
    name: &str,
    head: Parts,
    body: Bytes,
) -> Result<Response> {
    let gateway = head.extensions.get::<Router>().cloned();
    let gateway = gateway.ok_or_else(|| ApiError::validation("there is no gateway"))?;
    let root = format!("/endpoints/{}", name_of(name).map_err(|_| missing(name))?);
    let request = match head.uri.path().ends_with(LAYOUT) {
        true => Request::get(format!("{root}{LAYOUT}")),
        false => Request::post(format!("{root}/invocations")).extension(gateway::MayProbe),
    };
    let mut request = request.body(Body::from(body)).unwrap_or_default();
    let (is_stream, mut headers) = (head.uri.path().ends_with(STREAM), head.headers);
    headers.remove(header::AUTHORIZATION);
    if is_stream {
        rename(&mut headers, &STREAM_ACCEPT, header::ACCEPT);
        // Events cannot say that their content is compressed.
        headers.remove(header::ACCEPT_ENCODING);
    }
    *request.headers_mut() = headers;
    let answer = gateway.oneshot(request).await.unwrap_or_else(|never| match never {});
    Ok(match answer.status().is_success() {
        false => error_of(caller, name, answer).await,
        true if is_stream => as_events(answer),
        true => whole(caller, name, answer).await,
    })
}

/// Gives a header another name. If it is missing, so is the other.
fn rename(headers: &mut HeaderMap, from: &HeaderName, to: HeaderName) {
    match headers.remove(from) {
        Some(value) => headers.insert(to, value),
        None => headers.remove(to),
    };
}

/// The answer of `InvokeEndpointWithResponseStream`.
fn as_events(answer: Response) -> Response {
    let (mut head, body) = answer.into_parts();
    let broken = format!("The answer from {} has broken off", container(&head.headers));
    rename(&mut head.headers, &header::CONTENT_TYPE, STREAM_TYPE);
    head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(events::CONTENT_TYPE));
    head.headers.remove(header::CONTENT_LENGTH);
    head.status = StatusCode::OK;
    Response::from_parts(head, events::of(body, broken))
}

/// The answer of `InvokeEndpoint`.
async fn whole(caller: &Caller, name: &str, answer: Response) -> Response {
    if answer.body().size_hint().exact().is_some() {
        return answer;
    }
    let (head, body) = answer.into_parts();
    let (mut chunks, mut held) = (body.into_data_stream(), Vec::new());
    while held.len() <= HELD_BYTES_MAX {
        match chunks.next().await {
            Some(Ok(chunk)) => held.extend_from_slice(&chunk),
            Some(Err(error)) => {
                let text = format!("the answer has broken off: {error}");
                let status = StatusCode::INTERNAL_SERVER_ERROR;
                return model_error(caller, name, &head.headers, status, &text);
            }
            None => return Response::from_parts(head, held.into()),
        }
    }
    Response::from_parts(head, Body::from_stream(stream::iter([Ok(held.into())]).chain(chunks)))
}

/// SageMaker's error for an answer of the gateway that is no success. `name`: that of the endpoint.
pub(crate) async fn error_of(caller: &Caller, name: &str, answer: Response) -> Response {
    let (head, body) = answer.into_parts();
    let (mut chunks, mut text) = (body.into_data_stream(), Vec::new());
    while text.len() < ERROR_BYTES_MAX
        && let Some(Ok(chunk)) = chunks.next().await
    {
        text.extend_from_slice(&chunk);
    }
    text.truncate(ERROR_BYTES_MAX);
    let (text, fault) = (String::from_utf8_lossy(&text), Fault::of(&head.headers));
    if fault.is_none() && head.headers.contains_key(REPLICA_HEADER) {
        return model_error(caller, name, &head.headers, head.status, &text);
    }
    let refusal: Value = serde_json::from_str(&text).unwrap_or_default();
    let text = refusal["error"].as_str().unwrap_or(&text);
    let with = |fault: Fault, status| ApiError { status, ..ApiError::new(fault.name(), text) };
    let error = match (fault, head.status) {
        (_, StatusCode::PAYLOAD_TOO_LARGE) => oversized(text),
        (None, StatusCode::NOT_FOUND) => missing(name),
        // Asking again does not help.
        (None, StatusCode::SERVICE_UNAVAILABLE)
            if !head.headers.contains_key(header::RETRY_AFTER) =>
        {
            invalid(format!("Endpoint {name} is not found or not in service: {text}."))
        }
        (Some(Fault::Invalid), _) | (None, StatusCode::BAD_REQUEST) => invalid(text),
        (Some(Fault::Unavailable), _) => ApiError::unavailable(&text),
        (Some(fault), _) => with(fault, StatusCode::TOO_MANY_REQUESTS),
        (None, status @ StatusCode::TOO_MANY_REQUESTS) => with(Fault::Throttled, status),
        (None, status) => with(Fault::Unavailable, status),
    };
    error.into_response()
}

pub(crate) fn invalid(text: impl Into<String>) -> ApiError {
    ApiError::new(Fault::Invalid.name(), text)
}

pub(crate) fn missing(name: &str) -> ApiError {
    invalid(format!("Endpoint {name} of account {ACCOUNT} not found."))
}

fn oversized(why: &str) -> ApiError {
    let text =
        format!("Request has oversized body: {why}. An asynchronous endpoint takes larger ones.");
    ApiError { status: StatusCode::PAYLOAD_TOO_LARGE, ..invalid(text) }
}

/// The container that has answered.
fn container(headers: &HeaderMap) -> &str {
    headers.get(CONTAINER_HEADER).and_then(|name| name.to_str().ok()).unwrap_or("primary")
}

/// A `ModelError`. `headers`, `status`, `text`: the answer of the model.
fn model_error(
    caller: &Caller,
    name: &str,
    headers: &HeaderMap,
    status: StatusCode,
    text: &str,
) -> Response {
    let replica = headers.get(REPLICA_HEADER).and_then(|task| task.to_str().ok());
    let workload = replica.and_then(|task| task.split('/').next()).unwrap_or(name);
    let logs = format!(
        "arn:aws:logs:{}:{ACCOUNT}:log-group:/aws/sagemaker/Endpoints/{name}",
        caller.region
    );
    let code = status.as_u16();
    let message = format!(
        "Received {} error ({code}) from {} with message \"{text}\". `cluster logs {workload}` shows more.",
        if status.is_client_error() { "client" } else { "server" },
        container(headers),
    );
    let body = json!({
        "Message": message, "OriginalStatusCode": code, "OriginalMessage": text, "LogStreamArn": logs,
    });
    let headers = [("x-amzn-errortype", "ModelError"), ("content-type", "application/json")];
    (StatusCode::FAILED_DEPENDENCY, headers, body.to_string()).into_response()
}
