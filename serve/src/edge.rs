//! What a replica of an endpoint does around every request, whatever its model is.

use std::sync::Arc;

use api::protocol::events::ModelFact;
use api::spec::model::TARGET_CONTAINER;
use api::spec::serving::TARGET_MODEL;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use futures::StreamExt;
use gateway::{ENDPOINT_HEADER, Fault};

/// What a request can choose.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Targets {
    has_models: bool,
    has_containers: bool,
}

impl Targets {
    pub(crate) fn of(fact: &ModelFact) -> Self {
        Self {
            has_models: fact.places().next().is_some(),
            has_containers: fact.chain.as_ref().is_some_and(|chain| chain.is_direct),
        }
    }

    /// What the endpoint is not, if a request needs that. Otherwise another model than the chosen one would answer.
    fn lacks(self, headers: &HeaderMap) -> Option<&'static str> {
        if !self.has_models && headers.contains_key(TARGET_MODEL) {
            return Some("is not a multi-model endpoint and does not support target model header.");
        }
        (!self.has_containers && headers.contains_key(TARGET_CONTAINER)).then_some(
            "has no containers that are called directly: leave out TargetContainerHostname.",
        )
    }
}

/// Middleware that names the endpoint in each answer, refuses a choice that the model does not offer, and tells the gateway
/// why an answer has broken off.
pub(crate) async fn surround(
    State(state): State<Arc<(HeaderValue, Targets)>>,
    request: Request,
    next: Next,
) -> Response {
    let ((endpoint, targets), begun) = (&*state, std::time::Instant::now());
    let reads_trailers = request.headers().get(header::TE).is_some_and(|it| it == "trailers");
    let mut response = match targets.lacks(request.headers()) {
        Some(lack) => {
            // The caller reads the answer when it has sent all.
            let mut body = request.into_body().into_data_stream();
            while let Some(Ok(_)) = body.next().await {}
            let text = format!("Endpoint {} {lack}", endpoint.to_str().unwrap_or_default());
            Fault::Invalid.refuse(StatusCode::BAD_REQUEST, &text)
        }
        None => next.run(request).await,
    };
    response.headers_mut().insert(ENDPOINT_HEADER, endpoint.clone());
    response
        .headers_mut()
        .insert(gateway::TOOK_HEADER, (begun.elapsed().as_micros() as u64).into());
    if reads_trailers { gateway::explain_breaks(response) } else { response }
}
