//! The HTTP server around a container.
//!
//! If a program ends, this server ends at once, without an answer to the requests that it has. So the gateway sends them to
//! other replicas, and the leader starts a new one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use api::exec::ModelPlans;
use api::protocol::events::ModelFact;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use gateway::{Intake, refuse};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::container::{
    Around, Container, Payload, Preferences, Unbuffered, length_of, show_layout,
};
use crate::error::ServeError;
use crate::example::Examples;
use crate::front::Front;
use crate::metrics::{Attended, Metrics, Waiting};
use crate::queue::Refusal;
use crate::server::{CHAT_PATH, COMPLETIONS_PATH, EMBEDDINGS_PATH, refuse_queue};
use crate::start::start;

/// The server of a container.
pub(crate) struct ContainerServer {
    front: Front,
    state: Arc<ContainerState>,
    failed: mpsc::Receiver<ServeError>,
}

struct ContainerState {
    container: Box<dyn Container>,
    intake: Intake,
    metrics: Arc<Metrics>,
    examples: Arc<Examples>,
    stopping: CancellationToken,
}

impl ContainerServer {
    /// Starts a model, and returns when it is ready. `failed` receives from `around`.
    pub(crate) async fn start(
        mut front: Front,
        (fact, exec): (&ModelFact, ModelPlans),
        around: Around,
        mut failed: mpsc::Receiver<ServeError>,
    ) -> Result<Self, ServeError> {
        let container = tokio::select! {
            // It knows more about a failure.
            biased;
            started = start(fact, Some(exec), &around) => started?,
            Some(error) = failed.recv() => return Err(error),
        };
        front.is_triton = crate::triton::is_served(fact);
        let Around { section, metrics, .. } = around;
        let intake = Intake::new(section.body_max.0, section.queue_bytes.0);
        let (stopping, examples) = (front.stopping.clone(), Arc::clone(&front.examples));
        let state = Arc::new(ContainerState { container, intake, metrics, examples, stopping });
        Ok(Self { front, state, failed })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.front.address
    }

    /// How a transform should ask it.
    pub(crate) async fn preferences(&self) -> Preferences {
        let own = self.state.container.preferences().await;
        // For Triton, each record is a whole request.
        Preferences { records_max: self.front.is_triton.then_some(1).or(own.records_max), ..own }
    }

    /// Answers until `shutdown`, or until a program ends, which is an error.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) -> Result<(), ServeError> {
        let mut router = Router::new();
        if self.front.is_triton {
            router = router.route("/v2", get(describe)).route("/v2/health/{state}", get(ping));
            router = router.route("/v2/{*rest}", get(describe).post(invoke));
        }
        let router = router
            .route("/ping", get(ping))
            .route("/invocations", post(invoke))
            .route("/layout", get(layout))
            .route("/metrics", get(render_metrics))
            .route(CHAT_PATH, post(openai))
            .route(COMPLETIONS_PATH, post(openai))
            .route(EMBEDDINGS_PATH, post(openai))
            .route("/v1/models", get(openai))
            .route("/v1/models/{*id}", get(openai))
            .layer(axum::middleware::from_fn(gateway::openai_errors))
            .with_state(self.state);
        tokio::select! {
            () = self.front.run(router, shutdown.cancelled()) => Ok(()),
            Some(error) = self.failed.recv() => Err(error),
        }
    }
}

async fn ping(State(state): State<Arc<ContainerState>>) -> Response {
    if state.stopping.is_cancelled() {
        return refuse(StatusCode::SERVICE_UNAVAILABLE, "the server is stopping");
    }
    axum::Json(serde_json::json!({ "status": "ok" })).into_response()
}

/// Triton's metadata. Such a request does not count as an invocation.
async fn describe(State(state): State<Arc<ContainerState>>, head: Parts) -> Response {
    let body = gateway::HeldBody { bytes: Vec::new(), share: Intake::no_share() };
    state.container.answer(head, Payload::Held(body)).await
}

async fn openai(State(state): State<Arc<ContainerState>>, request: Request) -> Response {
    let path = request.uri().path();
    match (state.container.models(path), path.strip_prefix("/v1/models")) {
        (None, _) => StatusCode::NOT_FOUND.into_response(),
        (Some(models), Some("")) => axum::Json(models.list()).into_response(),
        (Some(models), Some(id)) => axum::Json(models.find(&id[1..])).into_response(),
        (Some(_), None) => invoke(State(state), request).await,
    }
}

async fn layout(State(state): State<Arc<ContainerState>>) -> Response {
    show_layout(&*state.container).await
}

async fn render_metrics(State(state): State<Arc<ContainerState>>) -> Response {
    let waiting = Waiting { depth: state.container.depth(), bytes: state.intake.held_bytes() };
    state.metrics.response(waiting)
}

async fn invoke(State(state): State<Arc<ContainerState>>, request: Request) -> Response {
    let attended = Attended::new(&state.metrics);
    // Requests that came before the server began to stop are still answered.
    let is_late = state.stopping.is_cancelled();
    let (head, body) = request.into_parts();
    let read = match unbuffered_length(&head) {
        Some(bytes) => Ok(Payload::Streamed(body, bytes)),
        None => state.intake.read(&head.headers, body).await.map(Payload::Held),
    };
    let begin = Instant::now();
    let response = match read {
        Ok(_) if is_late => refuse_queue(Refusal::Closed),
        Ok(body) => {
            let example = match &body {
                // Another replica would get it at `/invocations`.
                _ if head.uri.path().starts_with("/v1/") => None,
                Payload::Held(body) => state.examples.copy(&head.headers, &body.bytes),
                Payload::Streamed(..) => None,
            };
            let response = state.container.answer(head, body).await;
            state.examples.answered(example, response.status());
            response
        }
        Err(unread) => unread.into_response(),
    };
    attended.answered(&response, begin.elapsed());
    response
}

fn unbuffered_length(head: &Parts) -> Option<u64> {
    head.extensions.get::<Unbuffered>()?;
    length_of(&head.headers)
}
