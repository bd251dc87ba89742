//! Serves a container over HTTP.
//!
//! If the model's process exits, this server stops immediately and drops its in-flight requests.
//! The gateway then retries them on other replicas, and the leader starts a replacement.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use api::exec::ModelPlans;
use api::protocol::events::ModelArtifact;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use gateway::{BodyReader, reject};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::container::{
    BatchPreferences, Container, Payload, ReplicaContext, UnbufferedBody, content_length,
    layout_response,
};
use crate::error::ServeError;
use crate::explain::{self, Explainer};
use crate::frontend::Frontend;
use crate::metrics::{QueueStats, RequestTracker, ServerMetrics};
use crate::queue::InferenceError;
use crate::server::{CHAT_PATH, COMPLETIONS_PATH, EMBEDDINGS_PATH, queue_error_response};
use crate::smoke_test::ExampleRecorder;
use crate::start::start_container;

/// The HTTP server for one container.
pub(crate) struct ContainerServer {
    frontend: Frontend,
    state: Arc<ContainerState>,
    failure_receiver: mpsc::Receiver<ServeError>,
}

struct ContainerState {
    container: Box<dyn Container>,
    explainer: Option<Arc<Explainer>>,
    body_reader: BodyReader,
    metrics: Arc<ServerMetrics>,
    examples: Arc<ExampleRecorder>,
    stop_signal: CancellationToken,
}

impl ContainerServer {
    /// Starts a model and waits until it is ready. `failure_receiver` is paired with the sender in
    /// `context`.
    pub(crate) async fn start(
        mut frontend: Frontend,
        model: &ModelArtifact,
        exec: ModelPlans,
        context: ReplicaContext,
        mut failure_receiver: mpsc::Receiver<ServeError>,
    ) -> Result<Self, ServeError> {
        let container = tokio::select! {
            // Prefer the startup error, which has more detail.
            biased;
            result = start_container(model, Some(exec), &context) => result?,
            Some(error) = failure_receiver.recv() => return Err(error),
        };

        frontend.is_triton = crate::triton::is_triton_model(model);
        let ReplicaContext { config, metrics, .. } = context;
        let body_reader = BodyReader::new(config.body_max.0, config.queue_bytes.0);
        let stop_signal = frontend.stop_signal.clone();
        let examples = Arc::clone(&frontend.examples);
        let explainer = frontend.explainer.clone();
        let state = Arc::new(ContainerState {
            container,
            explainer,
            body_reader,
            metrics,
            examples,
            stop_signal,
        });
        Ok(Self { frontend, state, failure_receiver })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.frontend.address
    }

    /// Returns how a batch transform should send its requests.
    pub(crate) async fn batch_preferences(&self) -> BatchPreferences {
        let container_preferences = self.state.container.batch_preferences().await;
        // For Triton, each record is a whole request.
        BatchPreferences {
            max_records: self.frontend.is_triton.then_some(1).or(container_preferences.max_records),
            ..container_preferences
        }
    }

    /// Serves until `shutdown`. Fails if the model's process exits.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) -> Result<(), ServeError> {
        let mut router = Router::new();
        if self.frontend.is_triton {
            router =
                router.route("/v2", get(triton_metadata)).route("/v2/health/{state}", get(ping));
            router = router.route("/v2/{*rest}", get(triton_metadata).post(invoke));
        }

        let router = router
            .route("/ping", get(ping))
            .route("/invocations", post(invoke))
            .route("/layout", get(get_layout))
            .route("/metrics", get(render_metrics))
            .route(CHAT_PATH, post(handle_openai))
            .route(COMPLETIONS_PATH, post(handle_openai))
            .route(EMBEDDINGS_PATH, post(handle_openai))
            .route("/v1/models", get(handle_openai))
            .route("/v1/models/{*id}", get(handle_openai))
            .layer(axum::middleware::from_fn(gateway::format_openai_errors))
            .with_state(self.state);

        tokio::select! {
            () = self.frontend.run(router, shutdown.cancelled()) => Ok(()),
            Some(error) = self.failure_receiver.recv() => Err(error),
        }
    }
}

async fn ping(State(state): State<Arc<ContainerState>>) -> Response {
    if state.stop_signal.is_cancelled() {
        return reject(StatusCode::SERVICE_UNAVAILABLE, "the server is stopping");
    }
    axum::Json(serde_json::json!({ "status": "ok" })).into_response()
}

/// Serves Triton's metadata. These requests do not count as invocations.
async fn triton_metadata(State(state): State<Arc<ContainerState>>, head: Parts) -> Response {
    let body = gateway::BufferedBody { bytes: Vec::new(), permit: BodyReader::empty_permit() };
    state.container.invoke(head, Payload::Buffered(body)).await
}

async fn handle_openai(State(state): State<Arc<ContainerState>>, request: Request) -> Response {
    let path = request.uri().path();
    match (state.container.openai_models(path), path.strip_prefix("/v1/models")) {
        (None, _) => StatusCode::NOT_FOUND.into_response(),
        (Some(models), Some("")) => axum::Json(models.to_json()).into_response(),
        (Some(models), Some(id)) => axum::Json(models.find(&id[1..])).into_response(),
        (Some(_), None) => invoke(State(state), request).await,
    }
}

async fn get_layout(State(state): State<Arc<ContainerState>>) -> Response {
    layout_response(&*state.container).await
}

async fn render_metrics(State(state): State<Arc<ContainerState>>) -> Response {
    let queue_stats = QueueStats {
        depth: state.container.queue_depth(),
        bytes: state.body_reader.reserved_bytes(),
    };
    state.metrics.render(queue_stats)
}

async fn invoke(State(state): State<Arc<ContainerState>>, request: Request) -> Response {
    let request_tracker = RequestTracker::new(&state.metrics);
    // Requests that arrived before shutdown started are still served.
    let arrived_during_shutdown = state.stop_signal.is_cancelled();
    let (head, body) = request.into_parts();
    let payload = match unbuffered_length(&head) {
        Some(bytes) => Ok(Payload::Streamed(body, bytes)),
        None => state.body_reader.read(&head.headers, body).await.map(Payload::Buffered),
    };

    let started_at = Instant::now();
    let response = match payload {
        Ok(_) if arrived_during_shutdown => queue_error_response(InferenceError::Closed),
        Ok(body) => {
            let example = match &body {
                // Sampled requests are later replayed at `/invocations` as smoke tests, so OpenAI
                // requests are unsuitable.
                _ if head.uri.path().starts_with("/v1/") => None,
                Payload::Buffered(body) => state.examples.sample(&head.headers, &body.bytes),
                Payload::Streamed(..) => None,
            };
            let explainer = state.explainer.as_deref();
            let response = explain::invoke(&*state.container, explainer, head, body).await;
            state.examples.record_outcome(example, response.status());
            response
        }
        Err(read_error) => read_error.into_response(),
    };

    request_tracker.finish(&response, started_at.elapsed());
    response
}

fn unbuffered_length(head: &Parts) -> Option<u64> {
    head.extensions.get::<UnbufferedBody>()?;
    content_length(&head.headers)
}
