//! The HTTP server of one model: `GET /ping`, `POST /invocations`, `GET /metrics`.
//!
//! A caller's mistake is answered with 4xx and a JSON body that says what was found and expected; a
//! full queue is 503 with Retry-After; while stopping, running requests finish and new ones are
//! answered 503, so that a gateway sends them elsewhere. A model that fails on a request answers it
//! 500, and then the server ends: `/ping` is 500 until it has.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use algorithms::{GenerateInput, Request};
use api::Name;
use api::config::{ServeSection, TlsSection};
use axum::Router;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::from_fn;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use gateway::{HeldBody, Intake, openai_errors, refuse, retry_later};
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::answer::{AnswerForm, write_answers};
use crate::chat::{self, Chat};
use crate::container::{Container, Payload};
use crate::error::ServeError;
use crate::example::Examples;
use crate::front::Front;
use crate::metrics::{Attended, Metrics, Waiting};
use crate::model::LoadedModel;
use crate::queue::{Piece, Queue, QueueOptions, Refusal, Refused};
use crate::request::{BodyError, REQUESTS_MAX, check_tokens, parse_body, prompt_json};
use crate::transform::Preferences;

/// Where conversations in the form of OpenAI's API are continued.
const CHAT_PATH: &str = "/v1/chat/completions";
/// Most prompts in a request of a transform.
const PROMPTS_AT_ONCE: u32 = 4;

/// How a server runs.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// Where to listen; port 0: any free one.
    pub listen: SocketAddr,
    /// Batching, bounds and time-outs.
    pub section: ServeSection,
}

/// A bound server, ready to run.
pub struct Server {
    front: Front,
    state: Arc<ServerState>,
}

struct ServerState {
    model: BuiltIn,
    intake: Intake,
    metrics: Arc<Metrics>,
    examples: Arc<Examples>,
    description: Value,
    stopping: CancellationToken,
}

/// A model of a built-in algorithm, with the thread that computes.
pub(crate) struct BuiltIn {
    queue: Arc<Queue>,
    types: Vec<String>,
    answers_with_list: bool,
    /// The model reads whole bodies, one at a time.
    is_learned: bool,
    /// If it reads tables: whether it finds their columns by their names.
    has_names: Option<bool>,
    body_max: u64,
}

impl BuiltIn {
    pub(crate) fn start(
        mut model: LoadedModel,
        section: &ServeSection,
        metrics: Arc<Metrics>,
    ) -> Result<Self, ServeError> {
        if section.threads > 0 {
            // This fails if the pool has already been started in this process, which then keeps its
            // size.
            let threads = section.threads as usize;
            let _ = rayon::ThreadPoolBuilder::new().num_threads(threads).build_global();
        }
        let types = model.predictor.request_types();
        let answers_with_list = model.descriptor.answers_with_list;
        let is_learned = model.predictor.learned().is_some();
        let options = QueueOptions {
            batch_max: if is_learned { 1 } else { section.batch_max.max(1) as usize },
            batch_wait: section.batch_wait.0,
            queue_max: section.queue_max as usize,
        };
        let queue = Queue::start(model.predictor, options, metrics)
            .map_err(|e| ServeError::Server(format!("cannot start the computing thread: {e}")))?;
        Ok(Self {
            queue: Arc::new(queue),
            types,
            answers_with_list,
            is_learned,
            has_names: has_names(&model.descriptor.parameters),
            body_max: section.body_max.0,
        })
    }

    /// Cancelled when the model fails on a request.
    pub(crate) fn broken(&self) -> &CancellationToken {
        self.queue.broken()
    }

    /// Tells `failed` if the model fails on a request.
    pub(crate) fn report_failure(&self, failed: mpsc::Sender<ServeError>) {
        let queue = Arc::clone(&self.queue);
        tokio::spawn(async move {
            queue.broken().cancelled().await;
            let reason = queue.broken_reason().unwrap_or_default().to_owned();
            let _ = failed.send(ServeError::Model(reason)).await;
        });
    }

    fn limits(&self) -> Preferences {
        // A language model writes for a long time, and the tokens of a request are limited.
        let writes = !self.is_learned && self.types.iter().any(|kind| kind == "text/plain");
        let records_max = Some(if writes { PROMPTS_AT_ONCE } else { REQUESTS_MAX as u32 });
        Preferences {
            concurrency: Some(8),
            records_max,
            reads_header: self.has_names == Some(true),
            reads_tables: self.has_names.is_some(),
            ..Preferences::default()
        }
    }
}

/// If the parameters of a model hold the preparation of a table: whether that had a header.
fn has_names(parameters: &Value) -> Option<bool> {
    let deeper = || parameters.as_object()?.values().find_map(has_names);
    parameters["has_names"].as_bool().or_else(deeper)
}

impl Container for BuiltIn {
    fn answer(&self, head: Parts, body: Payload) -> BoxFuture<'_, Response> {
        Box::pin(async move {
            let read = match body {
                Payload::Held(held) => Ok(held),
                Payload::Streamed(body, _) => {
                    Intake::new(self.body_max, self.body_max).read_packed(&head.headers, body).await
                }
            };
            match read {
                Ok(held) => answer(self, &head.headers, held).await,
                Err(unread) => unread.into_response(),
            }
        })
    }

    fn preferences(&self) -> BoxFuture<'_, Preferences> {
        Box::pin(async { self.limits() })
    }

    fn depth(&self) -> usize {
        self.queue.depth()
    }
}

impl Server {
    /// Binds and starts the computing thread.
    pub async fn bind(options: ServerOptions, model: LoadedModel) -> Result<Self, ServeError> {
        let front = Front::bind(options.listen, &options.section).await?;
        Self::start(front, options.section, model)
    }

    /// Starts the computing thread behind an open port.
    pub(crate) fn start(
        front: Front,
        section: ServeSection,
        model: LoadedModel,
    ) -> Result<Self, ServeError> {
        let metrics = front.metrics();
        let description = json!({
            "status": "ok", "algorithm": model.descriptor.algorithm, "sha256": model.sha256,
            "device": if model.gpu.is_some() { "cuda" } else { "cpu" },
            "gpu": model.gpu.map(|gpu| &gpu.properties().name),
        });
        let model = BuiltIn::start(model, &section, Arc::clone(&metrics))?;
        let intake = Intake::new(section.body_max.0, section.queue_bytes.0);
        let (stopping, examples) = (front.stopping().clone(), Arc::clone(front.examples()));
        let state = ServerState { model, intake, metrics, examples, description, stopping };
        Ok(Self { front, state: Arc::new(state) })
    }

    /// Makes it a replica of an endpoint: every answer names the endpoint, and with certificates it
    /// answers only callers of this cluster.
    ///
    /// # Errors
    /// [`ServeError::Tls`] where the certificates cannot be used.
    pub fn of_endpoint(self, name: &Name, tls: Option<&TlsSection>) -> Result<Self, ServeError> {
        Ok(Self { front: self.front.of_endpoint(name, tls)?, ..self })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.front.address()
    }

    /// How a transform should ask it.
    pub(crate) fn preferences(&self) -> Preferences {
        self.state.model.limits()
    }

    /// Answers until `shutdown`, or until the model fails, which is an error; then running requests
    /// get the drain time to finish.
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), ServeError> {
        let router = Router::new()
            .route("/ping", get(ping))
            .route("/invocations", post(invoke))
            .route(CHAT_PATH, post(invoke))
            .route("/metrics", get(render_metrics))
            .layer(from_fn(openai_errors))
            .with_state(Arc::clone(&self.state));
        let ended = async {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = self.state.model.queue.broken().cancelled() => {}
            }
        };
        self.front.run(router, ended).await;
        match self.state.model.queue.broken_reason() {
            Some(reason) => Err(ServeError::Model(reason.to_owned())),
            None => Ok(()),
        }
    }
}

async fn ping(State(state): State<Arc<ServerState>>) -> Response {
    if let Some(reason) = state.model.queue.broken_reason() {
        let text = format!("the model failed on a request and the server ends: it {reason}");
        return refuse(StatusCode::INTERNAL_SERVER_ERROR, &text);
    }
    if state.stopping.is_cancelled() {
        return refuse(StatusCode::SERVICE_UNAVAILABLE, "the server is stopping");
    }
    axum::Json(&state.description).into_response()
}

async fn render_metrics(State(state): State<Arc<ServerState>>) -> Response {
    let waiting = Waiting { depth: state.model.queue.depth(), bytes: state.intake.held_bytes() };
    state.metrics.response(waiting)
}

async fn invoke(
    State(state): State<Arc<ServerState>>,
    request: axum::extract::Request,
) -> Response {
    let attended = Attended::new(&state.metrics);
    // Requests that came before the server began to stop are still answered.
    let is_late = state.stopping.is_cancelled();
    let (head, body) = request.into_parts();
    let read = state.intake.read(&head.headers, body).await;
    let begin = Instant::now();
    let response = match read {
        Ok(_) if is_late => refuse_queue(Refused::Closed),
        Ok(body) if head.uri.path() == CHAT_PATH => converse(&state, body).await,
        Ok(body) => {
            let example = state.examples.copy(&head.headers, &body.bytes);
            let response = answer(&state.model, &head.headers, body).await;
            state.examples.answered(example, response.status());
            response
        }
        Err(unread) => unread.into_response(),
    };
    attended.answered(response.status(), begin.elapsed());
    response
}

/// Gives a whole body to the model of a learner.
async fn answer_whole(state: &BuiltIn, headers: &HeaderMap, body: HeldBody) -> Response {
    let [content_type, accept] =
        [header::CONTENT_TYPE, header::ACCEPT].map(|name| header_text(headers, name).to_string());
    let request = Request::Body { content_type, accept, bytes: body.bytes };
    let answers = match state.queue.ask(vec![request], body.share) {
        Ok(answers) => answers.await.unwrap_or(Err(Refusal::Broken)),
        Err(refused) => return refuse_queue(refused),
    };
    match answers.map(|mut answers| answers.pop()) {
        Ok(Some(algorithms::Response::Body(Ok(answer)))) => {
            ([(header::CONTENT_TYPE, answer.content_type)], answer.body).into_response()
        }
        Ok(Some(algorithms::Response::Body(Err(refusal)))) => {
            let status = match refusal {
                learners::Refusal::WrongType(_) => StatusCode::UNSUPPORTED_MEDIA_TYPE,
                learners::Refusal::NotAcceptable(_) => StatusCode::NOT_ACCEPTABLE,
                learners::Refusal::Mistake(_) => StatusCode::BAD_REQUEST,
            };
            refuse(status, &refusal.to_string())
        }
        other => refuse_job(&other.err().unwrap_or(Refusal::Broken), false),
    }
}

async fn answer(state: &BuiltIn, headers: &HeaderMap, body: HeldBody) -> Response {
    if state.is_learned {
        return answer_whole(state, headers, body).await;
    }
    let HeldBody { bytes, share } = body;
    let parsed = match parse_body(&header_text(headers, header::CONTENT_TYPE), &bytes, &state.types)
    {
        Ok(parsed) => parsed,
        Err(error @ BodyError::WrongType(_)) => {
            return refuse(StatusCode::UNSUPPORTED_MEDIA_TYPE, &error.to_string());
        }
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    // From here on, the share is for the parsed requests.
    drop(bytes);
    if let Err(error) = check_tokens(&parsed.requests) {
        return refuse(StatusCode::BAD_REQUEST, &error);
    }
    if parsed.stream
        && let [Request::Generate(input)] = parsed.requests.as_slice()
    {
        return stream_text(state, input.clone(), share, plain_parts).await;
    }
    let form = match parsed.form.accepted_by(&header_text(headers, header::ACCEPT)) {
        Ok(form) => form,
        Err(error) => return refuse(StatusCode::NOT_ACCEPTABLE, &error),
    };
    let several = parsed.requests.len() > 1;
    let is_plain = form == AnswerForm::Single && !several;
    let form = if state.answers_with_list && is_plain { AnswerForm::List } else { form };
    let answers = match state.queue.ask(parsed.requests, share) {
        Ok(answers) => answers,
        Err(refused) => return refuse_queue(refused),
    };
    match answers.await.unwrap_or(Err(Refusal::Broken)) {
        Ok(answers) => {
            let (content_type, body) = write_answers(form, &answers);
            ([(header::CONTENT_TYPE, content_type)], body).into_response()
        }
        Err(refusal) => refuse_job(&refusal, several),
    }
}

/// Answers as OpenAI's API does.
async fn converse(state: &ServerState, HeldBody { bytes, share }: HeldBody) -> Response {
    let Chat { input, stream, mut style } = match chat::parse(&bytes) {
        Ok(chat) => chat,
        Err(error) => return refuse(StatusCode::BAD_REQUEST, &error),
    };
    drop(bytes);
    // In the form in which another replica takes it at its other address.
    let json = HeaderValue::from_static("application/json");
    let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, json)]);
    let example = state.examples.copy(&headers, prompt_json(&input).as_bytes());
    if stream {
        let response =
            stream_text(&state.model, input, share, move |piece| style.parts(piece)).await;
        state.examples.answered(example, response.status());
        return response;
    }
    let answers = match state.model.queue.ask(vec![Request::Generate(input)], share) {
        Ok(answers) => answers,
        Err(refused) => return refuse_queue(refused),
    };
    let answers = answers.await.unwrap_or(Err(Refusal::Broken));
    if answers.is_ok() {
        state.examples.answered(example, StatusCode::OK);
    }
    match answers {
        Ok(answers) => {
            axum::Json(answers.first().map(|answer| style.whole(answer))).into_response()
        }
        Err(refusal) => refuse_job(&refusal, false),
    }
}

/// A header's values, which may come in several lines; empty if there is none.
pub(crate) fn header_text(headers: &HeaderMap, name: HeaderName) -> String {
    let values =
        headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    values.collect::<Vec<_>>().join(",")
}

/// A part of a streamed answer: `{"text": …}`, and the finish at the end.
fn plain_parts(piece: &Piece) -> Vec<Value> {
    vec![match piece {
        Piece::Text(text) => json!({ "text": text }),
        Piece::End(Ok(answer)) => {
            let mut end = json!(answer);
            end.as_object_mut().and_then(|keys| keys.remove("text"));
            end
        }
        Piece::End(Err(refusal)) => json!({ "error": describe(refusal, false) }),
    }]
}

/// Server-sent events: what `parts` makes of each piece, then `[DONE]` unless the model has failed.
async fn stream_text(
    state: &BuiltIn,
    input: GenerateInput,
    share: OwnedSemaphorePermit,
    mut parts: impl FnMut(&Piece) -> Vec<Value> + Send + 'static,
) -> Response {
    let mut pieces = match state.queue.stream(input, share) {
        Ok(pieces) => pieces,
        Err(refused) => return refuse_queue(refused),
    };
    // The first piece decides between an answer and an error.
    let first = match pieces.recv().await {
        Some(Piece::End(Err(refusal))) => return refuse_job(&refusal, false),
        Some(first) => first,
        None => return refuse_job(&Refusal::Broken, false),
    };
    let pieces = stream::iter([first]).chain(ReceiverStream::new(pieces));
    let events = pieces.flat_map(move |piece| {
        let end = matches!(piece, Piece::End(Ok(_))).then(|| "[DONE]".to_owned());
        let data = parts(&piece).into_iter().map(|value| value.to_string()).chain(end);
        stream::iter(data.map(|data| Ok::<_, Infallible>(Event::default().data(data))))
    });
    Sse::new(events).into_response()
}

pub(crate) fn refuse_queue(refused: Refused) -> Response {
    let message = match refused {
        Refused::Full => "the queue is full: try again in a moment",
        Refused::Closed => "the server is stopping",
    };
    retry_later(refuse(StatusCode::SERVICE_UNAVAILABLE, message))
}

fn refuse_job(refusal: &Refusal, several: bool) -> Response {
    let message = describe(refusal, several);
    match refusal {
        Refusal::Mistake { .. } => refuse(StatusCode::BAD_REQUEST, &message),
        Refusal::Broken | Refusal::Gpu(_) => refuse(StatusCode::INTERNAL_SERVER_ERROR, &message),
        Refusal::Closed => retry_later(refuse(StatusCode::SERVICE_UNAVAILABLE, &message)),
    }
}

pub(crate) fn describe(refusal: &Refusal, several: bool) -> String {
    match refusal {
        Refusal::Mistake { at, error } if several => format!("request {}: {error}", at + 1),
        Refusal::Mistake { error, .. } => error.to_string(),
        Refusal::Broken => {
            "the model failed while it computed this request: the server ends".into()
        }
        Refusal::Gpu(error @ cuda::Error::OutOfMemory { .. }) => {
            format!("{error}; send a shorter text or fewer images, or use a GPU with more memory")
        }
        Refusal::Gpu(error) => error.to_string(),
        Refusal::Closed => "the server is stopping".into(),
    }
}
