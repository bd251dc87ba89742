//! What answers the requests of a replica, and the HTTP server around it.
//!
//! If a program ends, this server ends at once, without an answer to the requests that it has. So the gateway sends them to
//! other replicas, and the leader starts a new one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use api::config::{ServeSection, StoreSection};
use api::protocol::events::ModelFact;
use api::spec::command::NETWORK_MODULE;
use api::spec::serving::Serving;
use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use cuda::Gpu;
use futures::future::BoxFuture;
use gateway::{HeldBody, Intake, refuse};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::chain::Containers;
use crate::error::ServeError;
use crate::example::Examples;
use crate::front::Front;
use crate::many::Many;
use crate::metrics::{Attended, Metrics, Waiting};
use crate::model;
use crate::program::Program;
use crate::queue::Refusal;
use crate::server::{BuiltIn, refuse_queue};
use crate::transform::Preferences;

/// A model that is ready for requests.
pub(crate) trait Container: Send + Sync {
    /// Answers `POST /invocations`.
    fn answer(&self, head: Parts, body: Payload) -> BoxFuture<'_, Response>;

    /// How a transform should ask it.
    fn preferences(&self) -> BoxFuture<'_, Preferences>;

    /// The requests that wait for it.
    fn depth(&self) -> usize {
        0
    }
}

/// The body of a request.
pub(crate) enum Payload {
    /// It is in memory.
    Held(HeldBody),
    /// It is still to be read, and has this many bytes.
    Streamed(Body, u64),
}

/// Marks a request whose body is too large for the memory. It has a `Content-Length`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unbuffered;

/// What a container needs of its replica.
#[derive(Clone)]
pub(crate) struct Around {
    pub(crate) section: ServeSection,
    pub(crate) serving: Serving,
    pub(crate) store: StoreSection,
    pub(crate) metrics: Arc<Metrics>,
    /// For a built-in model.
    pub(crate) gpu: Option<Gpu>,
    /// Is told why the container has ended. That ends the replica.
    pub(crate) failed: mpsc::Sender<ServeError>,
}

/// Starts a model, and waits until it is ready. `exec`: what `cluster exec` reads, or a list of that for several containers.
pub(crate) fn start<'a>(
    fact: &'a ModelFact,
    exec: Option<Value>,
    around: &'a Around,
) -> BoxFuture<'a, Result<Box<dyn Container>, ServeError>> {
    Box::pin(async move {
        let container: Box<dyn Container> = match (exec, &fact.chain) {
            (Some(exec), Some(chain)) => Box::new(Containers::start(chain, exec, around).await?),
            (Some(exec), None) if exec["module"]["name"] == NETWORK_MODULE => {
                Box::new(crate::network::start(fact, exec, around).await?)
            }
            (Some(exec), None) => match &fact.many {
                Some(prefix) => Box::new(Many::start((prefix, fact), exec, around).await?),
                None => Box::new(Program::start(exec, around).await?),
            },
            (None, _) => {
                let model = model::load(&around.store, fact, around.gpu).await?;
                let model = BuiltIn::start(model, &around.section, Arc::clone(&around.metrics))?;
                model.report_failure(around.failed.clone());
                Box::new(model)
            }
        };
        Ok(container)
    })
}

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
        front: Front,
        (fact, exec): (&ModelFact, Value),
        around: Around,
        mut failed: mpsc::Receiver<ServeError>,
    ) -> Result<Self, ServeError> {
        let container = tokio::select! {
            // It knows more about a failure.
            biased;
            started = start(fact, Some(exec), &around) => started?,
            Some(error) = failed.recv() => return Err(error),
        };
        let Around { section, metrics, .. } = around;
        let intake = Intake::new(section.body_max.0, section.queue_bytes.0);
        let (stopping, examples) = (front.stopping().clone(), Arc::clone(front.examples()));
        let state = Arc::new(ContainerState { container, intake, metrics, examples, stopping });
        Ok(Self { front, state, failed })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.front.address()
    }

    /// How a transform should ask it.
    pub(crate) async fn preferences(&self) -> Preferences {
        self.state.container.preferences().await
    }

    /// Answers until `shutdown`, or until a program ends, which is an error.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) -> Result<(), ServeError> {
        let router = Router::new()
            .route("/ping", get(ping))
            .route("/invocations", post(invoke))
            .route("/metrics", get(render_metrics))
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
                Payload::Held(body) => state.examples.copy(&head.headers, &body.bytes),
                Payload::Streamed(..) => None,
            };
            let response = state.container.answer(head, body).await;
            state.examples.answered(example, response.status());
            response
        }
        Err(unread) => unread.into_response(),
    };
    attended.answered(response.status(), begin.elapsed());
    response
}

fn unbuffered_length(head: &Parts) -> Option<u64> {
    head.extensions.get::<Unbuffered>()?;
    length_of(&head.headers)
}

/// The value of `Content-Length`.
pub(crate) fn length_of(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}
