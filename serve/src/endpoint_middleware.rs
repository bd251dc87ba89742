//! Middleware that an endpoint's replica applies to every request, whatever the model.

use std::sync::Arc;

use api::protocol::events::ModelArtifact;
use api::spec::model::TARGET_CONTAINER_HEADER;
use api::spec::serving::TARGET_MODEL_HEADER;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use gateway::{ENDPOINT_HEADER, RejectionKind};

/// Whether a request may select a target model or a target container.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SupportedTargets {
    is_multi_model: bool,
    has_direct_containers: bool,
}

impl SupportedTargets {
    pub(crate) fn from_model(model: &ModelArtifact) -> Self {
        Self {
            is_multi_model: model.multi_model_uris().next().is_some(),
            has_direct_containers: model.chain.as_ref().is_some_and(|chain| chain.is_direct),
        }
    }

    /// Explains why the request's target header is unsupported, if it is. Ignoring the header would
    /// let the wrong model respond.
    fn unsupported_target_reason(self, headers: &HeaderMap) -> Option<&'static str> {
        if !self.is_multi_model && headers.contains_key(TARGET_MODEL_HEADER) {
            return Some("is not a multi-model endpoint and does not support target model header.");
        }
        (!self.has_direct_containers && headers.contains_key(TARGET_CONTAINER_HEADER)).then_some(
            "has no containers that can be invoked directly: remove TargetContainerHostname.",
        )
    }
}

/// Rejects unsupported targets, names the endpoint in each response, and reports to the gateway why
/// a response was cut short.
pub(crate) async fn wrap_request(
    State(state): State<Arc<(HeaderValue, SupportedTargets)>>,
    request: Request,
    next: Next,
) -> Response {
    let (endpoint, targets) = &*state;
    let started_at = std::time::Instant::now();
    let accepts_trailers = request.headers().get(header::TE).is_some_and(|it| it == "trailers");

    let mut response = match targets.unsupported_target_reason(request.headers()) {
        Some(reason) => {
            let message = format!("Endpoint {} {reason}", endpoint.to_str().unwrap_or_default());
            RejectionKind::Invalid.reject(StatusCode::BAD_REQUEST, &message)
        }
        None => next.run(request).await,
    };

    response.headers_mut().insert(ENDPOINT_HEADER, endpoint.clone());
    response
        .headers_mut()
        .insert(gateway::LATENCY_HEADER, (started_at.elapsed().as_micros() as u64).into());
    if accepts_trailers { gateway::report_errors_in_trailer(response) } else { response }
}
