//! Translates `AsyncInferenceConfig` and `InvokeEndpointAsync`.

use api::spec::serving::{AsyncInferenceConfig, NotificationTopics};
use axum::body::{Body, Bytes, to_bytes};
use axum::http::request::Parts;
use axum::http::{Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use coordinator_core::kinds::endpoint::EndpointRecord;
use gateway::TrustedCaller;
use queue::header::{FAILURE, INPUT, OUTPUT, TTL};
use queue::{AcceptedResponse, Region};
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::context::{AWS_ACCOUNT_ID, ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::values::{get_str, to_record_name};
use crate::{runtime, topics};

/// The values of `IncludeInferenceResponseIn`.
const RESPONSE_TOPICS: [&str; 2] = ["SUCCESS_NOTIFICATION_TOPIC", "ERROR_NOTIFICATION_TOPIC"];
/// The largest payload that can be sent in the request body.
const MAX_INLINE_BYTES: usize = 128_000;

/// Reads the asynchronous inference settings from an endpoint configuration.
pub(crate) fn parse_settings(config: &Value) -> Option<AsyncInferenceConfig> {
    let config = Some(&config["AsyncInferenceConfig"]).filter(|config| config.is_object())?;
    let output = &config["OutputConfig"];
    let client_config = &config["ClientConfig"];
    let notifications = &output["NotificationConfig"];
    let topic_name = |member: &str| {
        Some(get_str(notifications, member).rsplit(':').next()?.to_owned())
            .filter(|it| !it.is_empty())
    };
    let response_topics = notifications["IncludeInferenceResponseIn"].as_array();
    let [with_output, with_failure] = RESPONSE_TOPICS
        .map(|name| response_topics.is_some_and(|names| names.contains(&name.into())));
    let concurrency = client_config["MaxConcurrentInvocationsPerInstance"]
        .as_u64()
        .and_then(|it| it.try_into().ok());

    Some(AsyncInferenceConfig {
        output: get_str(output, "S3OutputPath").to_owned(),
        failures: Some(get_str(output, "S3FailurePath").to_owned()).filter(|uri| !uri.is_empty()),
        concurrency: concurrency.unwrap_or(AsyncInferenceConfig::DEFAULT_CONCURRENCY),
        topics: NotificationTopics {
            success: topic_name("SuccessTopic"),
            error: topic_name("ErrorTopic"),
            with_output,
            with_failure,
        },
        ..AsyncInferenceConfig::default()
    })
}

/// Returns the `AsyncInferenceConfig` field of a `DescribeEndpoint` response.
pub(crate) fn describe(
    api: &ApiContext,
    caller: &ApiCaller,
    endpoint: &EndpointRecord,
) -> Option<(String, Value)> {
    let settings = endpoint
        .status
        .routed_variants()
        .iter()
        .find_map(|it| it.spec.serving.asynchronous.clone())?;
    let settings = &queue::with_default_output(
        settings,
        &api.options.store.uri,
        endpoint.project(),
        &endpoint.name,
    );
    let AsyncInferenceConfig { output, failures, concurrency, topics, .. } = settings;

    let without_nulls = |mut object: Value| {
        object
            .as_object_mut()
            .into_iter()
            .for_each(|fields| fields.retain(|_, member| !member.is_null()));
        object
    };
    let arn = |topic: &Option<String>| topic.as_ref().map(|name| topics::topic_arn(caller, name));
    let response_topics =
        RESPONSE_TOPICS.into_iter().zip([topics.with_output, topics.with_failure]);
    let response_topics: Vec<&str> =
        response_topics.filter_map(|(name, is_included)| is_included.then_some(name)).collect();
    let notifications = (*topics != NotificationTopics::default()).then(|| {
        without_nulls(json!({
            "SuccessTopic": arn(&topics.success), "ErrorTopic": arn(&topics.error), "IncludeInferenceResponseIn": response_topics,
        }))
    });

    let config = json!({
        "ClientConfig": { "MaxConcurrentInvocationsPerInstance": concurrency },
        "OutputConfig": without_nulls(json!({ "S3OutputPath": output, "S3FailurePath": failures, "NotificationConfig": notifications })),
    });
    Some(("AsyncInferenceConfig".into(), config))
}

/// Extracts the endpoint name from `/endpoints/NAME/async-invocations`.
pub(crate) fn endpoint_from_path(path: &str) -> Option<&str> {
    path.strip_prefix("/endpoints/")?.strip_suffix("/async-invocations")
}

/// Handles `InvokeEndpointAsync`.
pub(crate) async fn invoke(
    caller: &ApiCaller,
    authorization: &gate::AuthorizedRequest,
    name: &str,
    head: Parts,
    body: Bytes,
) -> Result<Response> {
    let invalid = |message: String| ApiError::new("ValidationError", message);
    let ttl = head.headers.get(TTL).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    if let Some(seconds @ ..60) = ttl {
        return Err(invalid(format!("RequestTTLSeconds is {seconds}: expected at least 60")));
    }
    if body.len() > MAX_INLINE_BYTES {
        let bytes = body.len();
        return Err(invalid(format!(
            "Body has {bytes} bytes, expected at most {MAX_INLINE_BYTES}: use InputLocation"
        )));
    }
    if body.is_empty() && !head.headers.contains_key(INPUT) {
        return Err(invalid("the request has no payload: set InputLocation or Body".into()));
    }

    let gateway = head.extensions.get::<Router>().cloned();
    let gateway = gateway.ok_or_else(|| ApiError::validation("there is no gateway"))?;
    let id = to_record_name(name)
        .map_err(|_| invalid(format!("Endpoint {name} of account {AWS_ACCOUNT_ID} not found.")))?;

    let request = Request::post(format!("/endpoints/{id}/async-invocations"));
    let request = request.extension(Region(caller.region.clone()));
    let mut request = request.body(Body::from(body)).unwrap_or_default();
    *request.headers_mut() = head.headers;
    // `TrustedCaller` lets the caller choose the output location. A key restricted to one endpoint
    // does not get it, because it could then overwrite another caller's output.
    if authorization.permissions().endpoint.is_none() {
        request.extensions_mut().insert(TrustedCaller);
    }
    // These headers describe the API call, not the payload.
    for name in [header::ACCEPT, header::CONTENT_TYPE, header::AUTHORIZATION] {
        request.headers_mut().remove(name);
    }

    let response = gateway.oneshot(request).await.unwrap_or_else(|never| match never {});
    if !response.status().is_success() {
        return Ok(runtime::translate_error(caller, name, response).await);
    }

    let response_body = to_bytes(response.into_body(), usize::MAX).await.unwrap_or_default();
    let AcceptedResponse { inference_id, output, failure, .. } =
        serde_json::from_slice(&response_body).map_err(|error| ApiError::unavailable(&error))?;
    let headers = [(OUTPUT, output), (FAILURE, failure)];
    Ok((StatusCode::ACCEPTED, headers, Json(json!({ "InferenceId": inference_id })))
        .into_response())
}
