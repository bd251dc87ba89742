//! Serves a language model through vLLM or `transformers` in a Python process. Requests and
//! responses use the built-in engine's formats; `python/cohort/serving/hub/engine.py` describes the
//! wire protocol.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use algorithms::{
    Completion, CompletionDelta, GenerateInput, InferenceRequest, InferenceResponse as Prediction,
    Prompt, RequestError, ScoredToken,
};
use api::exec::ExecPlan;
use api::lock;
use api::protocol::events::ModelArtifact;
use api::spec::command::PING_VARIABLE;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt};
use gateway::{BufferedBody, reject};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::sync::mpsc;

use crate::container::{BatchPreferences, Container, Payload, ReplicaContext, join_header_values};
use crate::content::decode_text;
use crate::converted_model::{self, ConvertedAdapters};
use crate::dialect::ApiDialect;
use crate::error::ServeError;
use crate::generation::{
    GenerationError, GenerationRequest, NativeReply, StreamFraming, streaming_response,
};
use crate::handlers::{encode_message, read_head, spawn_handler};
use crate::metrics::ServerMetrics;
use crate::openai::models::ModelList;
use crate::openai::{chat, completions};
use crate::queue::{InferenceError, StreamEvent};
use crate::request::{check_tokens, parse_body};
use crate::request_fields::RequestFields;
use crate::response_format::encode_responses;
use crate::server::{CHAT_PATH, COMPLETIONS_PATH};

/// A handle to the model's process, which exits when this is dropped.
pub(crate) struct PythonEngine {
    model: EngineHandshake,
    adapters: ConvertedAdapters,
    dialect: Option<ApiDialect>,
    channel: Arc<EngineChannel>,
    max_jobs: usize,
}

/// Sends commands to the process, and routes its events to jobs. A job is the work for one HTTP
/// request.
struct EngineChannel {
    commands: mpsc::UnboundedSender<Value>,
    jobs: Mutex<HashMap<u64, mpsc::UnboundedSender<EngineEvent>>>,
    next_job_id: AtomicU64,
    metrics: Arc<ServerMetrics>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct EngineHandshake {
    error: Option<String>,
    #[serde(rename = "window")]
    context_length: usize,
    has_chat: bool,
    /// Whether the engine applies LoRA adapters per request.
    has_adapters: bool,
    /// Whether the output continues the prompt. False for encoder-decoder models.
    #[serde(rename = "continues")]
    continues_prompt: bool,
    /// Request options that the engine accepts beyond those of the built-in engine.
    #[serde(rename = "settings")]
    extra_options: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct EngineEvent {
    job: u64,
    #[serde(rename = "at")]
    input_index: usize,
    /// Set if the request is invalid. A failure of the model sets `error` instead.
    #[serde(rename = "mistake")]
    request_error: Option<String>,
    error: Option<String>,
    text: String,
    token: Option<EngineToken>,
    /// Set on the last event of a completion.
    #[serde(rename = "reason")]
    finish_reason: Option<String>,
    /// Whether the token is an end token.
    is_end: bool,
    stop: Option<String>,
    prompt_tokens: u32,
    seed: u64,
}

/// A token's id, text, special flag, log probability and top alternatives.
#[derive(Deserialize)]
struct EngineToken(u32, String, bool, f32, Vec<EngineToken>);

impl From<EngineToken> for ScoredToken {
    fn from(EngineToken(id, text, special, logprob, top): EngineToken) -> Self {
        let bytes = text.clone().into_bytes();
        let top = top.into_iter().map(Self::from).collect();
        Self { id, text, bytes, special, logprob: Some(logprob), top }
    }
}

/// The generations of one request. Dropping the job cancels them.
struct GenerationJob {
    id: u64,
    channel: Arc<EngineChannel>,
    events: mpsc::UnboundedReceiver<EngineEvent>,
    completions: Vec<Completion>,
    unfinished_count: usize,
}

impl GenerationJob {
    /// Waits for the process's next event, and converts it to events for the response stream.
    async fn next_stream_events(&mut self) -> Option<Vec<StreamEvent>> {
        let event = if self.unfinished_count == 0 { None } else { self.events.recv().await }?;
        let EngineEvent { input_index, text, is_end, stop, prompt_tokens, seed, .. } = event;
        let request_error = event.request_error.map(|it| InferenceError::InvalidRequest {
            index: input_index,
            error: classify_engine_error(it),
        });
        if let Some(rejection) = request_error.or(event.error.map(InferenceError::EngineFailed)) {
            self.unfinished_count = 0;
            return Some(vec![StreamEvent::Failed(rejection)]);
        }

        let completion = self.completions.get_mut(input_index)?;
        let mut token = event.token.map(ScoredToken::from);
        completion.end_token = token.take_if(|_| is_end);
        completion.tokens += u32::from(!is_end);
        completion.text.push_str(&text);
        completion.logprobs.extend(token.clone());

        let part =
            CompletionDelta { text, logprobs: Vec::from_iter(token), ..CompletionDelta::default() };
        let mut stream_events = vec![StreamEvent::Chunk { index: input_index, part }];
        if let Some(finish_reason) = event.finish_reason {
            let completion = Completion {
                finish_reason,
                stop,
                prompt_tokens,
                seed,
                ..std::mem::take(completion)
            };
            self.channel.metrics.record_completion(&completion);
            self.unfinished_count -= 1;
            stream_events.push(StreamEvent::Finished { index: input_index, completion });
        }
        Some(stream_events)
    }
}

impl Drop for GenerationJob {
    fn drop(&mut self) {
        lock(&self.channel.jobs).remove(&self.id);
        // A command without inputs cancels the job.
        let _ = self.channel.commands.send(json!({ "job": self.id }));
    }
}

impl PythonEngine {
    /// Starts the Python process that `exec` describes, and waits until it has loaded the model.
    pub(crate) async fn start(
        artifact: &ModelArtifact,
        exec: &ExecPlan,
        context: &ReplicaContext,
    ) -> Result<Self, ServeError> {
        let mut variables =
            artifact.program.as_ref().map(|it| it.environment.clone()).unwrap_or_default();
        variables.extend(artifact.environment.clone());
        let dialect = ApiDialect::from_environment(&variables)
            .map_err(|message| ServeError::Malformed { file: "Environment".into(), message })?;

        let mut adapters = converted_model::inspect(artifact, exec, context).await?;

        // There is only one process, so its index is 0.
        let socket = spawn_handler(exec, 0, Vec::new(), &context.failure_sender)
            .map_err(|error| ServeError::Server(format!("cannot start Python: {error}")))?;
        let (reader, mut writer) = socket.into_split();
        let mut reader = BufReader::new(reader);

        // `cluster exec` sends strings while it downloads and converts the model. Python then sends
        // `null` before it loads the model. Start the timeout only then, so that setup does not
        // count towards it.
        while let Ok(Value::String(activity)) = read_head::<Value>(&mut reader).await {
            if let Some(progress_sender) = &context.progress_sender {
                // If the channel is full, a report is pending anyway.
                let _ = progress_sender.try_send(activity);
            }
        }
        let seconds =
            crate::program::numeric_variable(exec, PING_VARIABLE).unwrap_or(u32::MAX.into());
        let handshake = tokio::time::timeout(Duration::from_secs(seconds), read_head(&mut reader));
        let problem = "the model is still being loaded".to_owned();
        let model = match handshake.await.map_err(|_| ServeError::Unhealthy { seconds, problem })? {
            Ok(EngineHandshake { error: Some(error), .. }) => {
                return Err(ServeError::Handler(error));
            }
            Ok(handshake) => handshake,
            // The process has exited. The thread that waits for it sends the reason to
            // `failure_sender`, so do not return a less specific error here.
            Err(_) => std::future::pending().await,
        };

        adapters.are_unmerged = model.has_adapters;
        if let Some(warning) = adapters.warning() {
            eprintln!("cluster: warning: {warning}");
        }

        let (commands, mut command_receiver) = mpsc::unbounded_channel::<Value>();
        tokio::spawn(async move {
            while let Some(command) = command_receiver.recv().await {
                writer.write_all(&encode_message(&command)?).await?;
            }
            io::Result::Ok(())
        });

        let next_job_id = AtomicU64::new(0);
        let metrics = Arc::clone(&context.metrics);
        let channel =
            Arc::new(EngineChannel { commands, jobs: Mutex::default(), next_job_id, metrics });
        let weak_channel = Arc::downgrade(&channel);
        tokio::spawn(async move {
            while let Ok(events) = read_head::<Vec<EngineEvent>>(&mut reader).await {
                let Some(channel) = weak_channel.upgrade() else { break };
                let active_jobs = lock(&channel.jobs);
                for event in events {
                    let _ = active_jobs.get(&event.job).map(|job| job.send(event).is_ok());
                }
            }
        });

        let dialect = dialect
            .map(|it| if model.continues_prompt { it } else { it.without_prompt_in_output() });
        let max_jobs = context.config.request_limit();
        Ok(Self { model, adapters, dialect, channel, max_jobs })
    }

    /// Starts generating. Waits for the first event, so that a rejection can still set the HTTP
    /// status.
    async fn generate_stream(
        &self,
        inputs: &[GenerateInput],
        engine_options: Map<String, Value>,
    ) -> Result<BoxStream<'static, StreamEvent>, GenerationError> {
        check_tokens(inputs.iter())?;

        let mut encoded_inputs = Vec::new();
        for input in inputs {
            let adapter = self.adapters.select(&input.adapter)?;
            encoded_inputs.push(encode_input(input, adapter.as_deref())?);
        }

        if self.queue_depth() >= self.max_jobs {
            return Err(GenerationError::from_inference_error(&InferenceError::QueueFull, false));
        }

        let channel = Arc::clone(&self.channel);
        let (sender, events) = mpsc::unbounded_channel();
        let id = channel.next_job_id.fetch_add(1, Ordering::Relaxed);
        let unfinished_count = inputs.len();
        lock(&channel.jobs).insert(id, sender);
        let _ = channel
            .commands
            .send(json!({ "job": id, "inputs": encoded_inputs, "own": engine_options }));
        let job = GenerationJob {
            id,
            channel,
            events,
            completions: vec![Completion::default(); unfinished_count],
            unfinished_count,
        };

        let advance = |mut job: GenerationJob| async move {
            Some((stream::iter(job.next_stream_events().await?), job))
        };
        let mut stream_events = stream::unfold(job, advance).flatten().fuse().boxed();
        match stream_events.next().await {
            Some(StreamEvent::Failed(rejection)) => {
                Err(GenerationError::from_inference_error(&rejection, inputs.len() > 1))
            }
            first => Ok(stream::iter(first).chain(stream_events).boxed()),
        }
    }

    async fn generate_all(
        &self,
        inputs: &[GenerateInput],
        engine_options: Map<String, Value>,
    ) -> Result<Vec<Completion>, GenerationError> {
        let mut stream_events = self.generate_stream(inputs, engine_options).await?;
        let mut completions = vec![Completion::default(); inputs.len()];
        while let Some(stream_event) = stream_events.next().await {
            match stream_event {
                StreamEvent::Chunk { .. } => {}
                StreamEvent::Finished { index: input_index, completion } => {
                    completions[input_index] = completion
                }
                StreamEvent::Failed(rejection) => {
                    return Err(GenerationError::from_inference_error(
                        &rejection,
                        inputs.len() > 1,
                    ));
                }
            }
        }

        Ok(completions)
    }

    async fn generate_response(
        &self,
        request: GenerationRequest,
        engine_options: Map<String, Value>,
    ) -> Result<Response, GenerationError> {
        let GenerationRequest { inputs, framing, formatter: mut reply } = request;
        Ok(match framing {
            Some(framing) => streaming_response(
                self.generate_stream(&inputs, engine_options).await?,
                inputs.len(),
                framing,
                reply,
            ),
            None => {
                axum::Json(reply.format_response(self.generate_all(&inputs, engine_options).await?))
                    .into_response()
            }
        })
    }

    /// Handles a request in the OpenAI, TGI or DJL format, which `parse` reads.
    async fn invoke_with_parser(
        &self,
        bytes: &[u8],
        parse: impl FnOnce(RequestFields) -> Result<GenerationRequest, String> + Send + 'static,
    ) -> Result<Response, GenerationError> {
        let mut fields = RequestFields::parse("the body", &decode_text("", bytes)?)?;
        let engine_options = fields.extract(&self.model.extra_options)?;
        self.adapters.resolve_model_field(&mut fields)?;

        // Parse on a blocking thread, because compiling the request's JSON schema can take a
        // second.
        let request = tokio::task::spawn_blocking(|| parse(fields)).await;
        self.generate_response(request.map_err(|error| error.to_string())??, engine_options).await
    }

    /// Handles a request in Cohort's own format.
    async fn invoke_native(&self, head: &Parts, bytes: &[u8]) -> Result<Response, GenerationError> {
        let content_types =
            ["application/json", "application/jsonlines", "text/plain"].map(String::from);
        let body = parse_body(
            &join_header_values(&head.headers, header::CONTENT_TYPE),
            bytes,
            &content_types,
        );
        let body = body.map_err(|error| error.to_string())?;
        let inputs = body
            .requests
            .into_iter()
            .map(InferenceRequest::into_generate_input)
            .collect::<Result<Vec<_>, _>>();
        let inputs = inputs.map_err(|error| error.to_string())?;

        if body.stream {
            let request = GenerationRequest {
                inputs,
                framing: Some(StreamFraming::EventsAndDone),
                formatter: Box::new(NativeReply),
            };
            return self.generate_response(request, Map::new()).await;
        }

        let format = body.format.negotiate(&join_header_values(&head.headers, header::ACCEPT));
        let format = format.map_err(|message| GenerationError {
            status: StatusCode::NOT_ACCEPTABLE,
            message,
            code: None,
        })?;

        let completions =
            self.generate_all(&inputs, Map::new()).await?.into_iter().map(Prediction::Text);
        let (content_type, body) = encode_responses(format, &Vec::from_iter(completions));
        Ok(([(header::CONTENT_TYPE, content_type)], body).into_response())
    }
}

/// Classifies an exception of the Python engine. vLLM's exceptions have no codes, so this looks for OpenAI's wording.
fn classify_engine_error(message: String) -> RequestError {
    if message.contains("maximum context length") {
        RequestError::ContextLengthExceeded(message)
    } else {
        RequestError::Invalid(message)
    }
}

/// Encodes an input for the process. Rejects features that only the built-in engine has.
fn encode_input(input: &GenerateInput, adapter: Option<&str>) -> Result<Value, String> {
    input.check()?;

    let uses_tools =
        matches!(&input.prompt, Prompt::Chat(conversation) if conversation.uses_tools());
    let unsupported_features = [
        ("tools", uses_tools),
        ("a schema or a grammar", input.grammar.is_some()),
        ("`echo` or `decoder_input_details`", input.echo),
        (
            "`separate_reasoning`",
            input.response_parsing.as_ref().is_some_and(|it| it.separates_reasoning),
        ),
    ];
    if let Some((feature, _)) = unsupported_features.iter().find(|(_, is_requested)| *is_requested)
    {
        return Err(format!(
            "only the built-in engine supports {feature}, and it does not serve this model: remove that option"
        ));
    }

    let mut fields = json!({
        "truncate": input.truncate, "max_tokens": (!input.is_unlimited).then_some(input.max_tokens),
        "min_tokens": input.min_tokens, "ignore_eos": input.ignore_eos, "stop": input.stop,
        "stop_token_ids": input.stop_tokens, "temperature": input.temperature, "top_k": input.top_k,
        "shaping": input.sampling_options, "logit_bias": input.logit_bias, "seed": input.seed, "logprobs": input.logprobs,
    });
    fields["adapter"] = json!(adapter);
    fields["prompt"] = match &input.prompt {
        Prompt::Text(text) => json!(text),
        Prompt::Tokens(tokens) => json!(tokens),
        Prompt::Chat(conversation) => {
            json!({ "messages": conversation.messages, "variables": conversation.variables })
        }
    };
    Ok(fields)
}

impl Container for PythonEngine {
    fn invoke(&self, head: Parts, body: Payload) -> BoxFuture<'_, Response> {
        Box::pin(async move {
            let Payload::Buffered(BufferedBody { bytes, permit: _memory_permit }) = body else {
                return reject(StatusCode::PAYLOAD_TOO_LARGE, "the body is too large for a prompt");
            };

            let response = match (head.uri.path(), self.dialect) {
                (CHAT_PATH, _) => {
                    self.invoke_with_parser(&bytes, |it| chat::parse_request(it, None)).await
                }
                (COMPLETIONS_PATH, _) => {
                    self.invoke_with_parser(&bytes, |it| completions::parse_request(it, None)).await
                }
                (_, None) => self.invoke_native(&head, &bytes).await,
                (_, Some(dialect)) => {
                    let response = self
                        .invoke_with_parser(&bytes, move |it| dialect.parse_request(it, None))
                        .await;
                    return response.unwrap_or_else(|failure| dialect.error_response(failure));
                }
            };
            response.into_response()
        })
    }

    fn batch_preferences(&self) -> BoxFuture<'_, BatchPreferences> {
        Box::pin(async {
            BatchPreferences {
                concurrency: Some(8),
                max_records: Some(1),
                ..BatchPreferences::default()
            }
        })
    }

    fn openai_models(&self, path: &str) -> Option<ModelList> {
        let is_supported = path != crate::server::EMBEDDINGS_PATH;
        is_supported.then(|| {
            ModelList::with_adapters(
                &self.adapters.listed_names(),
                Some(self.model.context_length),
                self.model.has_chat,
            )
        })
    }

    fn queue_depth(&self) -> usize {
        lock(&self.channel.jobs).len()
    }
}
