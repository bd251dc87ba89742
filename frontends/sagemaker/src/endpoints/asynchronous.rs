//! Translates `AsyncInferenceConfig` and `InvokeEndpointAsync`.

use api::spec::serving::{Asynchronous, Topics};
use axum::body::{Body, Bytes, to_bytes};
use axum::http::request::Parts;
use axum::http::{Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use coordinator_core::kinds::endpoint::EndpointRecord;
use gateway::Trusted;
use queue::header::{FAILURE, INPUT, OUTPUT, TTL};
use queue::{Accepted, Region};
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::context::{ACCOUNT, Api, Caller};
use crate::error::{ApiError, Result};
use crate::values::{name_of, text};
use crate::{runtime, topics};

/// The values of `IncludeInferenceResponseIn`.
const INCLUDED: [&str; 2] = ["SUCCESS_NOTIFICATION_TOPIC", "ERROR_NOTIFICATION_TOPIC"];
/// Largest payload in the request itself.
const BODY_BYTES_MAX: usize = 128_000;

/// The settings in an endpoint configuration.
pub(crate) fn settings(config: &Value) -> Option<Asynchronous> {
    let config = Some(&config["AsyncInferenceConfig"]).filter(|config| config.is_object())?;
    let (output, client) = (&config["OutputConfig"], &config["ClientConfig"]);
    let notifications = &output["NotificationConfig"];
    let topic = |member: &str| {
        Some(text(notifications, member).rsplit(':').next()?.to_owned()).filter(|it| !it.is_empty())
    };
    let included = notifications["IncludeInferenceResponseIn"].as_array();
    let [with_output, with_failure] =
        INCLUDED.map(|one| included.is_some_and(|all| all.contains(&one.into())));
    let concurrency =
        client["MaxConcurrentInvocationsPerInstance"].as_u64().and_then(|it| it.try_into().ok());
    Some(Asynchronous {
        output: text(output, "S3OutputPath").to_owned(),
        failures: Some(text(output, "S3FailurePath").to_owned()).filter(|uri| !uri.is_empty()),
        concurrency: concurrency.unwrap_or(Asynchronous::CONCURRENCY),
        topics: Topics {
            success: topic("SuccessTopic"),
            error: topic("ErrorTopic"),
            with_output,
            with_failure,
        },
        ..Asynchronous::default()
    })
}

/// The reverse, as a member of `DescribeEndpoint`.
pub(crate) fn summary(
    api: &Api,
    caller: &Caller,
    endpoint: &EndpointRecord,
) -> Option<(String, Value)> {
    let settings =
        endpoint.status.routes().iter().find_map(|it| it.spec.serving.asynchronous.clone())?;
    let settings =
        &queue::filled(settings, &api.options.store.uri, endpoint.project(), &endpoint.name);
    let Asynchronous { output, failures, concurrency, topics, .. } = settings;
    let present = |mut object: Value| {
        object
            .as_object_mut()
            .into_iter()
            .for_each(|all| all.retain(|_, member| !member.is_null()));
        object
    };
    let arn = |topic: &Option<String>| topic.as_ref().map(|name| topics::arn(caller, name));
    let included = INCLUDED.into_iter().zip([topics.with_output, topics.with_failure]);
    let included: Vec<&str> =
        included.filter_map(|(name, is_included)| is_included.then_some(name)).collect();
    let notifications = (*topics != Topics::default()).then(|| {
        present(json!({
            "SuccessTopic": arn(&topics.success), "ErrorTopic": arn(&topics.error), "IncludeInferenceResponseIn": included,
        }))
    });
    let config = json!({
        "ClientConfig": { "MaxConcurrentInvocationsPerInstance": concurrency },
        "OutputConfig": present(json!({ "S3OutputPath": output, "S3FailurePath": failures, "NotificationConfig": notifications })),
    });
    Some(("AsyncInferenceConfig".into(), config))
}

/// The endpoint that a path such as `/endpoints/NAME/async-invocations` names.
pub(crate) fn endpoint_of(path: &str) -> Option<&str> {
    path.strip_prefix("/endpoints/")?.strip_suffix("/async-invocations")
}

/// `InvokeEndpointAsync`.
pub(crate) async fn invoke(
    caller: &Caller,
    pass: &gate::Pass,
    name: &str,
    head: Parts,
    body: Bytes,
) -> Result<Response> {
    let invalid = |text: String| ApiError::new("ValidationError", text);
    let ttl = head.headers.get(TTL).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    if let Some(seconds @ ..60) = ttl {
        return Err(invalid(format!("RequestTTLSeconds is {seconds}: expected at least 60")));
    }
    if body.len() > BODY_BYTES_MAX {
        let bytes = body.len();
        return Err(invalid(format!(
            "Body has {bytes} bytes, expected at most {BODY_BYTES_MAX}: use InputLocation"
        )));
    }
    if body.is_empty() && !head.headers.contains_key(INPUT) {
        return Err(invalid("the request has no payload: give InputLocation or Body".into()));
    }
    let gateway = head.extensions.get::<Router>().cloned();
    let gateway = gateway.ok_or_else(|| ApiError::validation("there is no gateway"))?;
    let id = name_of(name)
        .map_err(|_| invalid(format!("Endpoint {name} of account {ACCOUNT} not found.")))?;
    let request = Request::post(format!("/endpoints/{id}/async-invocations"));
    let request = request.extension(Region(caller.region.clone()));
    let mut request = request.body(Body::from(body)).unwrap_or_default();
    *request.headers_mut() = head.headers;
    // A key for one endpoint must not choose where the output goes, and so replace that of another caller.
    if pass.rights().endpoint.is_none() {
        request.extensions_mut().insert(Trusted);
    }
    // These describe the call, not the payload.
    for name in [header::ACCEPT, header::CONTENT_TYPE, header::AUTHORIZATION] {
        request.headers_mut().remove(name);
    }
    let answer = gateway.oneshot(request).await.unwrap_or_else(|never| match never {});
    if !answer.status().is_success() {
        return Ok(runtime::error_of(caller, name, answer).await);
    }
    let accepted = to_bytes(answer.into_body(), usize::MAX).await.unwrap_or_default();
    let Accepted { inference_id, output, failure, .. } =
        serde_json::from_slice(&accepted).map_err(|error| ApiError::unavailable(&error))?;
    let headers = [(OUTPUT, output), (FAILURE, failure)];
    Ok((StatusCode::ACCEPTED, headers, Json(json!({ "InferenceId": inference_id })))
        .into_response())
}
