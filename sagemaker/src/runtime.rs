//! SageMaker Runtime: requests for endpoints. The gateway sends them to the replicas.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::random::random_hex;
use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::json;
use tokio::time::timeout;
use tower::ServiceExt;

use crate::endpoints::{Variant, state};
use crate::error::ApiError;
use crate::front::{Api, Caller};
use crate::resources::ENDPOINT;

/// How long the variants of an endpoint count as known.
pub(crate) const VARIANTS_STAY: Duration = Duration::from_secs(1);
/// How long they are kept in case no coordinator leads.
const VARIANTS_KEPT: Duration = Duration::from_secs(3600);
/// The gateway names the replica in its answers, but not in its own errors.
const REPLICA_HEADER: &str = "x-cohort-replica";
/// A caller may choose the variant.
const TARGET_HEADER: &str = "x-amzn-sagemaker-target-variant";
/// The variant that has answered.
const VARIANT_HEADER: HeaderName = HeaderName::from_static("x-amzn-invoked-production-variant");
/// Longest text of an error that is passed on.
const ERROR_BYTES_MAX: usize = 64 << 10;

/// The variants of an endpoint, and when they were read.
pub(crate) type Known = (Instant, Arc<Vec<Variant>>);

/// The endpoint that a path such as `/endpoints/NAME/invocations` names.
pub(crate) fn endpoint_of(path: &str) -> Option<&str> {
    path.strip_prefix("/endpoints/")?.strip_suffix("/invocations")
}

/// Sends a request to a variant of an endpoint.
pub(crate) async fn invoke(
    api: &Api,
    caller: &Caller,
    name: &str,
    head: Parts,
    body: Bytes,
) -> Result<Response, ApiError> {
    let variants = variants(api, caller, name).await?;
    if head.headers.contains_key("x-amzn-sagemaker-target-model") {
        let text = format!("Endpoint {name} is not a multi-model endpoint: leave out TargetModel.");
        return Err(ApiError::new("ValidationError", text));
    }
    let target = head.headers.get(TARGET_HEADER).and_then(|name| name.to_str().ok());
    let chosen = match target {
        Some(target) => variants.iter().find(|variant| variant.name == target),
        None => choose(&variants),
    };
    let variant = chosen.ok_or_else(|| {
        let problem = match variants.is_empty() {
            true => "is not in service: see its EndpointStatus and FailureReason",
            false => "has no such variant",
        };
        ApiError::new("ValidationError", format!("Endpoint {name} {problem}."))
    })?;
    api.invocations.count(&variant.endpoint);
    let gateway = head.extensions.get::<Router>().cloned();
    let gateway = gateway.ok_or_else(|| ApiError::validation("there is no gateway"))?;
    let path = format!("/endpoints/{}/invocations", variant.endpoint);
    let mut request = Request::post(path).body(Body::from(body)).unwrap_or_default();
    *request.headers_mut() = head.headers;
    request.headers_mut().remove(header::AUTHORIZATION);
    let mut answer = gateway.oneshot(request).await.unwrap_or_else(|never| match never {});
    if let Ok(name) = HeaderValue::from_str(&variant.name) {
        answer.headers_mut().insert(VARIANT_HEADER, name);
    }
    let status = answer.status();
    if status.is_success() {
        return Ok(answer);
    }
    let is_of_model = answer.headers().contains_key(REPLICA_HEADER);
    let text = to_bytes(answer.into_body(), ERROR_BYTES_MAX).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    if !is_of_model {
        let kind =
            if status == StatusCode::NOT_FOUND { "ValidationError" } else { "ServiceUnavailable" };
        return Err(ApiError { status, ..ApiError::new(kind, text) });
    }
    let logs = format!(
        "arn:aws:logs:{}:{}:log-group:/aws/sagemaker/Endpoints/{name}",
        caller.region,
        crate::front::ACCOUNT
    );
    let code = status.as_u16();
    let message = format!(
        "Received {} error ({code}) from primary with message \"{text}\". `cluster logs {}` shows more.",
        if status.is_client_error() { "client" } else { "server" },
        variant.endpoint,
    );
    let body = json!({
        "Message": message, "OriginalStatusCode": code, "OriginalMessage": text, "LogStreamArn": logs,
    });
    let headers = [("x-amzn-errortype", "ModelError"), ("content-type", "application/json")];
    Ok((StatusCode::FAILED_DEPENDENCY, headers, body.to_string()).into_response())
}

/// The variants of an endpoint. They are read once a second. While no coordinator leads, the last known ones count.
async fn variants(api: &Api, caller: &Caller, name: &str) -> Result<Arc<Vec<Variant>>, ApiError> {
    let last = {
        let mut known = api.variants.lock().await;
        known.retain(|_, (read, _)| read.elapsed() < VARIANTS_KEPT);
        // One that was not ready may be ready now.
        known.get(name).filter(|(_, variants)| !variants.is_empty()).cloned()
    };
    if let Some((read, variants)) = &last
        && read.elapsed() < VARIANTS_STAY
    {
        return Ok(Arc::clone(variants));
    }
    let begun = Instant::now();
    let wait = last.as_ref().map_or(Duration::MAX, |_| VARIANTS_STAY);
    let found = timeout(wait, ENDPOINT.find(api, caller, name)).await;
    let variants = match (found.unwrap_or_else(|late| Err(ApiError::unavailable(&late))), last) {
        (Ok(found), _) => Arc::new(state(&found)?.variants),
        (Err(error), Some((_, variants))) if error.is_temporary() => variants,
        (Err(error), None) if error.is_temporary() => return Err(error),
        (Err(_), _) => {
            let text = format!("Endpoint {name} of account {} not found.", crate::front::ACCOUNT);
            return Err(ApiError::new("ValidationError", text));
        }
    };
    api.variants.lock().await.insert(name.to_owned(), (begun, Arc::clone(&variants)));
    Ok(variants)
}

/// Chooses a variant at random, by their weights.
fn choose(variants: &[Variant]) -> Option<&Variant> {
    if let [one] = variants {
        return Some(one);
    }
    let total: f64 = variants.iter().map(|variant| variant.weight).sum();
    let random = random_hex::<4>().ok().and_then(|digits| u32::from_str_radix(&digits, 16).ok());
    let mut left = f64::from(random.unwrap_or_default()) / f64::from(u32::MAX) * total;
    let chosen = variants.iter().find(|variant| {
        left -= variant.weight;
        left <= 0.0 && variant.weight > 0.0
    });
    chosen.or(variants.last())
}
