//! The HTTP server for one built-in model: `GET /ping`, `POST /invocations`, `GET /layout`,
//! `GET /metrics`, and OpenAI's routes under `/v1/`.
//!
//! - Client errors get 4xx, with a JSON body that says what was found and expected.
//! - A full queue gives 503 with `Retry-After`.
//! - During shutdown, running requests finish and new ones get 503, so that the gateway retries
//!   them elsewhere.
//! - If the model fails, the request gets 500 and the server exits. Until then `/ping` returns 500.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use algorithms::{InferenceRequest, RequestPreprocessor};
use api::Name;
use api::config::{ServeSection, TlsSection};
use axum::Router;
use axum::extract::{Path, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::from_fn;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures::future::BoxFuture;
use gateway::{BodyReader, BufferedBody, format_openai_errors, reject};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::container::{BatchPreferences, Container, Payload, join_header_values, layout_response};
use crate::content::decode_text;
use crate::dialect::ApiDialect;
use crate::error::ServeError;
use crate::explain::{self, Explainer};
use crate::frontend::Frontend;
use crate::generation::{
    GenerationError, GenerationRequest, NativeReply, StreamFraming, generate_response,
};
use crate::metrics::{QueueStats, RequestTracker, ServerMetrics};
use crate::model::LoadedModel;
use crate::openai::models::ModelList;
use crate::openai::{chat, completions};
use crate::queue::{InferenceError, InferenceQueue, QueueOptions};
use crate::request::{BodyError, MAX_REQUESTS, check_tokens, parse_body, prompt_json};
use crate::request_fields::RequestFields;
use crate::response_format::{ResponseFormat, encode_responses};
use crate::smoke_test::ExampleRecorder;

/// OpenAI's chat route.
pub(crate) const CHAT_PATH: &str = "/v1/chat/completions";
/// OpenAI's text completion route.
pub(crate) const COMPLETIONS_PATH: &str = "/v1/completions";
/// OpenAI's embeddings route.
pub(crate) const EMBEDDINGS_PATH: &str = "/v1/embeddings";
const PROMPTS_PER_TRANSFORM_REQUEST: u32 = 4;

/// Settings for a model server.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// The listen address. Port 0 picks any free port.
    pub listen: SocketAddr,
    /// Batching, limits and timeouts.
    pub config: ServeSection,
    /// Whether to answer Unix users other than this process's user and root.
    pub allows_other_users: bool,
}

/// A bound server, ready to run.
pub struct ModelServer {
    frontend: Frontend,
    state: Arc<ServerState>,
}

struct ServerState {
    model: BuiltInModel,
    explainer: Option<Arc<Explainer>>,
    body_reader: BodyReader,
    metrics: Arc<ServerMetrics>,
    examples: Arc<ExampleRecorder>,
    description: Value,
    models: ModelList,
    stop_signal: CancellationToken,
}

/// A built-in algorithm's model and its compute thread.
pub(crate) struct BuiltInModel {
    queue: Arc<InferenceQueue>,
    content_types: Vec<String>,
    /// Whether the response for a single image is a plain list of class probabilities.
    responds_with_list: bool,
    /// Whether the model is a learner: a built-in algorithm for tables, sentences or time series. A
    /// learner parses whole bodies itself, one at a time.
    is_learner: bool,
    /// The column layout of a tabular model.
    layout: Option<Value>,
    /// The format of `/invocations`, if it emulates another server's.
    dialect: Option<ApiDialect>,
    max_body_bytes: u64,
}

impl BuiltInModel {
    pub(crate) fn start(
        mut model: LoadedModel,
        config: &ServeSection,
        metrics: Arc<ServerMetrics>,
    ) -> Result<Self, ServeError> {
        if config.threads > 0 {
            // Ignore the error if this process has already started the pool. The pool then keeps
            // its size.
            let threads = config.threads as usize;
            let _ = rayon::ThreadPoolBuilder::new().num_threads(threads).build_global();
        }

        let content_types = model.predictor.request_types();
        let responds_with_list = model.descriptor.responds_with_list;
        let is_learner = model.predictor.learner_model().is_some();
        let layout = model.predictor.learner_model().and_then(|model| model.layout());

        let options = QueueOptions::from_config(config, is_learner);
        let queue = InferenceQueue::start(model.predictor, options, metrics)
            .map_err(|e| ServeError::Server(format!("cannot start the compute thread: {e}")))?;

        Ok(Self {
            queue: Arc::new(queue),
            content_types,
            responds_with_list,
            is_learner,
            layout,
            dialect: model.dialect,
            max_body_bytes: config.body_max.0,
        })
    }

    /// Returns a token that is cancelled when the model fails on a request.
    pub(crate) fn failure_signal(&self) -> &CancellationToken {
        self.queue.failure_signal()
    }

    /// Notifies `failure_sender` if the model fails on a request.
    pub(crate) fn forward_failures_to(&self, failure_sender: mpsc::Sender<ServeError>) {
        let queue = Arc::clone(&self.queue);
        tokio::spawn(async move {
            queue.failure_signal().cancelled().await;
            let reason = queue.failure_reason().unwrap_or_default().to_owned();
            let _ = failure_sender.send(ServeError::Model(reason)).await;
        });
    }

    fn transform_preferences(&self) -> BatchPreferences {
        // Generation is slow and each request has a token limit, so language models get few records
        // at once.
        let generates_text =
            !self.is_learner && self.content_types.iter().any(|kind| kind == "text/plain");
        let max_prompts = if self.dialect.is_some() { 1 } else { PROMPTS_PER_TRANSFORM_REQUEST };
        let max_records = Some(if generates_text { max_prompts } else { MAX_REQUESTS as u32 });
        BatchPreferences {
            concurrency: Some(8),
            max_records,
            reads_header: self.layout.as_ref().is_some_and(|it| it["layout"]["has_header"] == true),
            reads_tables: self.layout.is_some(),
            ..BatchPreferences::default()
        }
    }
}

impl Container for BuiltInModel {
    fn invoke(&self, head: Parts, body: Payload) -> BoxFuture<'_, Response> {
        Box::pin(async move {
            let read_result = match body {
                Payload::Buffered(buffered) => Ok(buffered),
                Payload::Streamed(body, _) => {
                    BodyReader::new(self.max_body_bytes, self.max_body_bytes).read_raw(body).await
                }
            };
            match read_result {
                Ok(buffered) => invoke_built_in(self, &head.headers, buffered).await,
                Err(read_error) => read_error.into_response(),
            }
        })
    }

    fn batch_preferences(&self) -> BoxFuture<'_, BatchPreferences> {
        Box::pin(async { self.transform_preferences() })
    }

    fn layout(&self) -> BoxFuture<'_, Option<Value>> {
        Box::pin(async { self.layout.clone() })
    }

    fn queue_depth(&self) -> usize {
        self.queue.depth()
    }
}

impl ModelServer {
    /// Binds the port and starts the compute thread.
    pub async fn bind(options: ServerOptions, model: LoadedModel) -> Result<Self, ServeError> {
        let mut frontend = Frontend::bind(options.listen, &options.config).await?;
        frontend.allows_other_users = options.allows_other_users;
        Self::start(frontend, options.config, model)
    }

    /// Starts the compute thread behind an already bound port.
    pub(crate) fn start(
        frontend: Frontend,
        config: ServeSection,
        model: LoadedModel,
    ) -> Result<Self, ServeError> {
        let metrics = Arc::clone(&frontend.metrics);
        let mut ping_response = json!({
            "status": "ok", "algorithm": model.descriptor.algorithm, "sha256": model.sha256,
            "device": if model.gpu.is_some() { "cuda" } else { "cpu" },
            "gpu": model.gpu.map(|gpu| &gpu.properties().name),
        });
        let rejected_kernels =
            model.gpu.into_iter().flat_map(|gpu| gpu.rejected_kernels()).map(|it| it.to_string());
        let rejected_kernels: Vec<String> = rejected_kernels.collect();
        if !rejected_kernels.is_empty() {
            ping_response["refused_kernels"] = rejected_kernels.into();
        }

        let model = BuiltInModel::start(model, &config, Arc::clone(&metrics))?;
        let body_reader = BodyReader::new(config.body_max.0, config.queue_bytes.0);
        let stop_signal = frontend.stop_signal.clone();
        let example_recorder = Arc::clone(&frontend.examples);
        let models = ModelList::from_preprocessor(model.queue.reader());
        let state = ServerState {
            model,
            explainer: frontend.explainer.clone(),
            body_reader,
            metrics,
            examples: example_recorder,
            description: ping_response,
            models,
            stop_signal,
        };
        Ok(Self { frontend, state: Arc::new(state) })
    }

    /// Makes the server a replica of an endpoint: every response names the endpoint, and with TLS
    /// only clients from this cluster are served.
    ///
    /// # Errors
    /// [`ServeError::Tls`] where the certificates cannot be used.
    pub fn for_endpoint(self, name: &Name, tls: Option<&TlsSection>) -> Result<Self, ServeError> {
        Ok(Self { frontend: self.frontend.for_endpoint(name, tls)?, ..self })
    }

    /// Returns the listening address.
    pub fn address(&self) -> SocketAddr {
        self.frontend.address
    }

    /// Returns how a batch transform should send its requests.
    pub(crate) fn batch_preferences(&self) -> BatchPreferences {
        self.state.model.transform_preferences()
    }

    /// Serves until `shutdown` or a model failure, which is returned as an error. Running requests
    /// then get the drain timeout to finish.
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), ServeError> {
        let router = Router::new()
            .route("/ping", get(ping))
            .route("/invocations", post(invoke))
            .route(CHAT_PATH, post(invoke))
            .route(COMPLETIONS_PATH, post(invoke))
            .route("/v1/models", get(list_models))
            .route("/v1/models/{*id}", get(get_model))
            .route("/layout", get(get_layout))
            .route("/metrics", get(render_metrics))
            .layer(from_fn(format_openai_errors))
            .with_state(Arc::clone(&self.state));

        let stop_condition = async {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = self.state.model.queue.failure_signal().cancelled() => {}
            }
        };
        self.frontend.run(router, stop_condition).await;

        match self.state.model.queue.failure_reason() {
            Some(reason) => Err(ServeError::Model(reason.to_owned())),
            None => Ok(()),
        }
    }
}

async fn ping(State(state): State<Arc<ServerState>>) -> Response {
    if let Some(reason) = state.model.queue.failure_reason() {
        let message =
            format!("the model failed on a request and the server is exiting: it {reason}");
        return reject(StatusCode::INTERNAL_SERVER_ERROR, &message);
    }
    if state.stop_signal.is_cancelled() {
        return reject(StatusCode::SERVICE_UNAVAILABLE, "the server is stopping");
    }
    axum::Json(&state.description).into_response()
}

async fn list_models(State(state): State<Arc<ServerState>>) -> Response {
    axum::Json(state.models.to_json()).into_response()
}

async fn get_model(State(state): State<Arc<ServerState>>, Path(id): Path<String>) -> Response {
    match state
        .model
        .queue
        .reader()
        .and_then(|preprocessor| preprocessor.removed_adapter_message(&id))
    {
        Some(message) => reject(StatusCode::NOT_FOUND, &message),
        None => axum::Json(state.models.find(&id)).into_response(),
    }
}

async fn get_layout(State(state): State<Arc<ServerState>>) -> Response {
    layout_response(&state.model).await
}

async fn render_metrics(State(state): State<Arc<ServerState>>) -> Response {
    let queue_stats =
        QueueStats { depth: state.model.queue.depth(), bytes: state.body_reader.reserved_bytes() };
    state.metrics.render(queue_stats)
}

async fn invoke(
    State(state): State<Arc<ServerState>>,
    request: axum::extract::Request,
) -> Response {
    let request_tracker = RequestTracker::new(&state.metrics);
    // Requests that arrived before shutdown started are still served.
    let arrived_during_shutdown = state.stop_signal.is_cancelled();
    let (head, body) = request.into_parts();
    let read_result = state.body_reader.read(&head.headers, body).await;

    let started_at = Instant::now();
    let response = match read_result {
        Ok(_) if arrived_during_shutdown => queue_error_response(InferenceError::Closed),
        Ok(body) if head.uri.path() == CHAT_PATH => {
            invoke_openai(&state, body, chat::parse_request).await
        }
        Ok(body) if head.uri.path() == COMPLETIONS_PATH => {
            invoke_openai(&state, body, completions::parse_request).await
        }
        Ok(body) => {
            let example = state.examples.sample(&head.headers, &body.bytes);
            let explainer = state.explainer.as_deref();
            let response =
                explain::invoke(&state.model, explainer, head, Payload::Buffered(body)).await;
            state.examples.record_outcome(example, response.status());
            response
        }
        Err(read_error) => read_error.into_response(),
    };

    request_tracker.finish(&response, started_at.elapsed());
    response
}

/// Passes an unparsed body to a learner's model, which does its own parsing.
async fn invoke_learner(model: &BuiltInModel, headers: &HeaderMap, body: BufferedBody) -> Response {
    let [content_type, accept] = [header::CONTENT_TYPE, header::ACCEPT]
        .map(|name| join_header_values(headers, name).to_string());
    let request = InferenceRequest::Body { content_type, accept, bytes: body.bytes };
    let responses = model.queue.predict(vec![request], body.permit).await;

    match responses.map(|mut responses| responses.pop()) {
        Ok(Some(algorithms::InferenceResponse::Body(Ok(output)))) => {
            let mut response =
                ([(header::CONTENT_TYPE, output.content_type)], output.body).into_response();
            crate::remarks::write_headers(&output.parse_notes, response.headers_mut());
            response
        }
        Ok(Some(algorithms::InferenceResponse::Body(Err(error)))) => {
            let status = match error {
                learners::InferenceError::UnsupportedContentType(_) => {
                    StatusCode::UNSUPPORTED_MEDIA_TYPE
                }
                learners::InferenceError::NotAcceptable(_) => StatusCode::NOT_ACCEPTABLE,
                learners::InferenceError::BadRequest(_) => StatusCode::BAD_REQUEST,
            };
            reject(status, &error.to_string())
        }
        other => queue_error_response(other.err().unwrap_or(InferenceError::ModelFailed)),
    }
}

async fn invoke_built_in(
    model: &BuiltInModel,
    headers: &HeaderMap,
    body: BufferedBody,
) -> Response {
    if model.is_learner {
        return invoke_learner(model, headers, body).await;
    }

    let BufferedBody { bytes, permit: memory_permit } = body;
    if let Some(dialect) = model.dialect {
        let request = parse_generation_request(model, bytes, move |fields, preprocessor| {
            dialect.parse_request(fields, preprocessor)
        });
        let generation =
            async { generate_response(&model.queue, request.await?, memory_permit).await };
        return generation.await.unwrap_or_else(|failure| dialect.error_response(failure));
    }

    let parsed = match parse_body(
        &join_header_values(headers, header::CONTENT_TYPE),
        &bytes,
        &model.content_types,
    ) {
        Ok(parsed) => parsed,
        Err(error @ BodyError::UnsupportedType(_)) => {
            return reject(StatusCode::UNSUPPORTED_MEDIA_TYPE, &error.to_string());
        }
        Err(error) => return reject(StatusCode::BAD_REQUEST, &error.to_string()),
    };

    // From here on, the memory permit covers the parsed requests.
    drop(bytes);
    if let Err(error) = check_tokens(parsed.prompts()) {
        return reject(StatusCode::BAD_REQUEST, &error);
    }

    if parsed.stream
        && let [InferenceRequest::Generate(input)] = parsed.requests.as_slice()
    {
        let inputs = vec![input.clone()];
        let framing = Some(StreamFraming::EventsAndDone);
        let request = GenerationRequest { inputs, framing, formatter: Box::new(NativeReply) };
        return generate_response(&model.queue, request, memory_permit).await.into_response();
    }

    let format = match parsed.format.negotiate(&join_header_values(headers, header::ACCEPT)) {
        Ok(format) => format,
        Err(error) => return reject(StatusCode::NOT_ACCEPTABLE, &error),
    };
    let is_batch = parsed.requests.len() > 1;
    let is_single = format == ResponseFormat::Single && !is_batch;
    let format = if model.responds_with_list && is_single { ResponseFormat::List } else { format };

    match model.queue.predict(parsed.requests, memory_permit).await {
        Ok(responses) => {
            let (content_type, body) = encode_responses(format, &responses);
            let mut response = ([(header::CONTENT_TYPE, content_type)], body).into_response();
            let remarks = learners::ParseNotes { notes: parsed.notes, ..Default::default() };
            crate::remarks::write_headers(&remarks, response.headers_mut());
            response
        }
        Err(error) => GenerationError::from_inference_error(&error, is_batch).into_response(),
    }
}

/// Parses a body in the OpenAI, TGI or DJL format. Runs on a blocking thread, because compiling a
/// JSON schema can take a second.
async fn parse_generation_request(
    model: &BuiltInModel,
    bytes: Vec<u8>,
    parse: impl FnOnce(RequestFields, Option<&RequestPreprocessor>) -> Result<GenerationRequest, String>
    + Send
    + 'static,
) -> Result<GenerationRequest, GenerationError> {
    let queue = Arc::clone(&model.queue);
    let work =
        move || parse(RequestFields::parse("the body", &decode_text("", &bytes)?)?, queue.reader());
    Ok(model
        .queue
        .run_blocking(work)
        .await
        .map_err(|error| GenerationError::from_inference_error(&error, false))??)
}

/// Handles a request to an OpenAI route.
async fn invoke_openai(
    state: &ServerState,
    BufferedBody { bytes, permit: memory_permit }: BufferedBody,
    parse: fn(RequestFields, Option<&RequestPreprocessor>) -> Result<GenerationRequest, String>,
) -> Response {
    let request = match parse_generation_request(&state.model, bytes, parse).await {
        Ok(request) => request,
        Err(failure) => return failure.into_response(),
    };

    // This request may be recorded as the example with which new replicas test their model. They
    // send it to `/invocations`, so convert it to that route's format.
    let json = HeaderValue::from_static("application/json");
    let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, json)]);
    let example = request.inputs.first().and_then(prompt_json);
    let example = example.and_then(|body| state.examples.sample(&headers, body.as_bytes()));

    let response =
        generate_response(&state.model.queue, request, memory_permit).await.into_response();
    state.examples.record_outcome(example, response.status());
    response
}

pub(crate) fn queue_error_response(error: InferenceError) -> Response {
    GenerationError::from_inference_error(&error, false).into_response()
}
