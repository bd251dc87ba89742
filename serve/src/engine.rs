//! A language model that vLLM or `transformers` computes. Requests and answers have the formats of the built-in engine;
//! `python/cohort/serving/hub/engine.py` describes the messages.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use algorithms::{
    Adapter, GenerateInput, Part, Prompt, Request, RequestError, Response as Answer, Scored,
    Written,
};
use api::exec::ExecPlan;
use api::lock;
use api::protocol::events::ModelFact;
use api::spec::command::PING_VARIABLE;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt};
use gateway::{HeldBody, refuse};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::sync::mpsc;

use crate::answer::write_answers;
use crate::container::{Around, Container, Payload, Preferences, header_text};
use crate::content::text;
use crate::dialect::Dialect;
use crate::error::ServeError;
use crate::handlers::{message, read_head, spawn};
use crate::metrics::Metrics;
use crate::openai::models::Models;
use crate::openai::{chat, completions};
use crate::queue::{Piece, Refusal};
use crate::request::{check_tokens, parse_body};
use crate::server::{CHAT_PATH, COMPLETIONS_PATH};
use crate::settings::Settings;
use crate::writing::{Failure, Framing, Order, Plain, streamed};

/// The process with the model. It ends when this is dropped.
pub(crate) struct Engine {
    model: Hello,
    dialect: Option<Dialect>,
    link: Arc<Link>,
    jobs_max: usize,
}

/// The ways to and from the process.
struct Link {
    orders: mpsc::UnboundedSender<Value>,
    jobs: Mutex<HashMap<u64, mpsc::UnboundedSender<Event>>>,
    count: AtomicU64,
    metrics: Arc<Metrics>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Hello {
    error: Option<String>,
    window: usize,
    has_chat: bool,
    /// Whether its text continues the prompt. That of an encoder and a decoder does not.
    continues: bool,
    /// What it takes beyond the settings of the built-in engine.
    settings: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Event {
    job: u64,
    at: usize,
    /// What is wrong with the request, or else with the model.
    mistake: Option<String>,
    error: Option<String>,
    text: String,
    token: Option<Token>,
    /// Why the text ends here.
    reason: Option<String>,
    /// Whether the token is an end token.
    is_end: bool,
    stop: Option<String>,
    prompt_tokens: u32,
    seed: u64,
}

#[derive(Deserialize)]
struct Token(u32, String, bool, f32, Vec<Token>);

impl From<Token> for Scored {
    fn from(Token(id, text, special, logprob, top): Token) -> Self {
        let (bytes, top) = (text.clone().into_bytes(), top.into_iter().map(Self::from).collect());
        Self { id, text, bytes, special, logprob: Some(logprob), top }
    }
}

/// The texts of a request. Their work stops when this is dropped.
struct Job {
    id: u64,
    link: Arc<Link>,
    events: mpsc::UnboundedReceiver<Event>,
    texts: Vec<Written>,
    running: usize,
}

impl Job {
    /// The pieces of the next event.
    async fn next(&mut self) -> Option<Vec<Piece>> {
        let event = if self.running == 0 { None } else { self.events.recv().await }?;
        let Event { at, text, is_end, stop, prompt_tokens, seed, .. } = event;
        let mistake =
            event.mistake.map(|it| Refusal::Mistake { at, error: classify_engine_error(it) });
        if let Some(refusal) = mistake.or(event.error.map(Refusal::Failed)) {
            self.running = 0;
            return Some(vec![Piece::Failed(refusal)]);
        }
        let written = self.texts.get_mut(at)?;
        let mut token = event.token.map(Scored::from);
        written.end = token.take_if(|_| is_end);
        written.tokens += u32::from(!is_end);
        written.text.push_str(&text);
        written.logprobs.extend(token.clone());
        let part = Part { text, logprobs: Vec::from_iter(token), ..Part::default() };
        let mut pieces = vec![Piece::Part { at, part }];
        if let Some(finish_reason) = event.reason {
            let written =
                Written { finish_reason, stop, prompt_tokens, seed, ..std::mem::take(written) };
            self.link.metrics.written(&written);
            self.running -= 1;
            pieces.push(Piece::End { at, written });
        }
        Some(pieces)
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        lock(&self.link.jobs).remove(&self.id);
        let _ = self.link.orders.send(json!({ "job": self.id }));
    }
}

impl Engine {
    /// Starts it, and waits until it has loaded the model. `exec`: what `cluster exec` reads.
    pub(crate) async fn start(
        fact: &ModelFact,
        exec: &ExecPlan,
        around: &Around,
    ) -> Result<Self, ServeError> {
        let mut variables =
            fact.program.as_ref().map(|it| it.environment.clone()).unwrap_or_default();
        variables.extend(fact.environment.clone());
        let dialect = Dialect::of(&variables)
            .map_err(|message| ServeError::Malformed { file: "Environment".into(), message })?;
        let socket = spawn(exec, 0, Vec::new(), &around.failed)
            .map_err(|error| ServeError::Server(format!("cannot start Python: {error}")))?;
        let (reader, mut writer) = socket.into_split();
        let mut reader = BufReader::new(reader);
        // The time for the packages does not count: the process greets before it loads the model.
        let _ = read_head::<Value>(&mut reader).await;
        let seconds = crate::program::number(exec, PING_VARIABLE).unwrap_or(u32::MAX.into());
        let hello = tokio::time::timeout(Duration::from_secs(seconds), read_head(&mut reader));
        let problem = "the model is still being loaded".to_owned();
        let model = match hello.await.map_err(|_| ServeError::Unhealthy { seconds, problem })? {
            Ok(Hello { error: Some(error), .. }) => return Err(ServeError::Handler(error)),
            Ok(hello) => hello,
            // Whoever waits for the process knows how it has ended.
            Err(_) => std::future::pending().await,
        };
        let (orders, mut ordered) = mpsc::unbounded_channel::<Value>();
        tokio::spawn(async move {
            while let Some(order) = ordered.recv().await {
                writer.write_all(&message(&order)?).await?;
            }
            io::Result::Ok(())
        });
        let (count, metrics) = (AtomicU64::new(0), Arc::clone(&around.metrics));
        let link = Arc::new(Link { orders, jobs: Mutex::default(), count, metrics });
        let weak = Arc::downgrade(&link);
        tokio::spawn(async move {
            while let Ok(events) = read_head::<Vec<Event>>(&mut reader).await {
                let Some(link) = weak.upgrade() else { break };
                let open = lock(&link.jobs);
                for event in events {
                    let _ = open.get(&event.job).map(|job| job.send(event).is_ok());
                }
            }
        });
        let dialect = dialect.map(|it| if model.continues { it } else { it.without_prompt() });
        let jobs_max = (around.section.queue_max + around.section.batch_max.max(1)) as usize;
        Ok(Self { model, dialect, link, jobs_max })
    }

    /// Has texts written. It returns with the first piece, so that a refusal can still be a status.
    async fn stream(
        &self,
        inputs: &[GenerateInput],
        own: Map<String, Value>,
    ) -> Result<BoxStream<'static, Piece>, Failure> {
        check_tokens(inputs.iter())?;
        let described = inputs.iter().map(describe).collect::<Result<Vec<_>, _>>()?;
        if self.depth() >= self.jobs_max {
            return Err(Failure::of(&Refusal::Full, false));
        }
        let (link, (sender, events)) = (Arc::clone(&self.link), mpsc::unbounded_channel());
        let (id, running) = (link.count.fetch_add(1, Ordering::Relaxed), inputs.len());
        lock(&link.jobs).insert(id, sender);
        let _ = link.orders.send(json!({ "job": id, "inputs": described, "own": own }));
        let job = Job { id, link, events, texts: vec![Written::default(); running], running };
        let next = |mut job: Job| async move { Some((stream::iter(job.next().await?), job)) };
        let mut open = stream::unfold(job, next).flatten().fuse().boxed();
        match open.next().await {
            Some(Piece::Failed(refusal)) => Err(Failure::of(&refusal, inputs.len() > 1)),
            first => Ok(stream::iter(first).chain(open).boxed()),
        }
    }

    async fn texts(
        &self,
        inputs: &[GenerateInput],
        own: Map<String, Value>,
    ) -> Result<Vec<Written>, Failure> {
        let (mut pieces, mut texts) =
            (self.stream(inputs, own).await?, vec![Written::default(); inputs.len()]);
        while let Some(piece) = pieces.next().await {
            match piece {
                Piece::Part { .. } => {}
                Piece::End { at, written } => texts[at] = written,
                Piece::Failed(refusal) => return Err(Failure::of(&refusal, inputs.len() > 1)),
            }
        }
        Ok(texts)
    }

    async fn write(&self, order: Order, own: Map<String, Value>) -> Result<Response, Failure> {
        let Order { inputs, framing, mut reply } = order;
        Ok(match framing {
            Some(framing) => {
                streamed(self.stream(&inputs, own).await?, inputs.len(), framing, reply)
            }
            None => axum::Json(reply.whole(self.texts(&inputs, own).await?)).into_response(),
        })
    }

    /// Answers in the format of another server.
    async fn translate(
        &self,
        bytes: &[u8],
        read: impl FnOnce(Settings) -> Result<Order, String> + Send + 'static,
    ) -> Result<Response, Failure> {
        let mut settings = Settings::read("the body", &text("", bytes)?)?;
        let own = settings.extract(&self.model.settings)?;
        // A schema can take a second.
        let order = tokio::task::spawn_blocking(|| read(settings)).await;
        self.write(order.map_err(|error| error.to_string())??, own).await
    }

    /// Answers in our own format.
    async fn invoke(&self, head: &Parts, bytes: &[u8]) -> Result<Response, Failure> {
        let types = ["application/json", "application/jsonlines", "text/plain"].map(String::from);
        let body = parse_body(&header_text(&head.headers, header::CONTENT_TYPE), bytes, &types);
        let body = body.map_err(|error| error.to_string())?;
        let inputs =
            body.requests.into_iter().map(Request::into_text).collect::<Result<Vec<_>, _>>();
        let inputs = inputs.map_err(|error| error.to_string())?;
        if body.stream {
            let order =
                Order { inputs, framing: Some(Framing::EventsAndDone), reply: Box::new(Plain) };
            return self.write(order, Map::new()).await;
        }
        let form = body.form.accepted_by(&header_text(&head.headers, header::ACCEPT));
        let form = form.map_err(|message| Failure {
            status: StatusCode::NOT_ACCEPTABLE,
            message,
            code: None,
        })?;
        let texts = self.texts(&inputs, Map::new()).await?.into_iter().map(Answer::Text);
        let (content_type, body) = write_answers(form, &Vec::from_iter(texts));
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

/// A request as the process reads it. What only the built-in engine can do is refused.
fn describe(input: &GenerateInput) -> Result<Value, String> {
    input.check()?;
    let uses_tools = matches!(&input.prompt, Prompt::Chat(talk) if talk.uses_tools());
    let lacking = [
        ("tools", uses_tools),
        ("a schema or a grammar", input.grammar.is_some()),
        ("`echo` or `decoder_input_details`", input.echo),
        ("`separate_reasoning`", input.splitting.as_ref().is_some_and(|it| it.separates_thought)),
        ("adapters", matches!(&input.adapter, Adapter::Named(name) if name != "base")),
    ];
    if let Some((what, _)) = lacking.iter().find(|(_, is_asked)| *is_asked) {
        return Err(format!(
            "only the built-in engine supports {what}, and it lacks this architecture: leave that out"
        ));
    }
    let mut all = json!({
        "truncate": input.truncate, "max_tokens": (!input.is_unlimited).then_some(input.max_tokens),
        "min_tokens": input.min_tokens, "ignore_eos": input.ignore_eos, "stop": input.stop,
        "stop_token_ids": input.stop_tokens, "temperature": input.temperature, "top_k": input.top_k,
        "shaping": input.shaping, "logit_bias": input.logit_bias, "seed": input.seed, "logprobs": input.logprobs,
    });
    all["prompt"] = match &input.prompt {
        Prompt::Text(text) => json!(text),
        Prompt::Tokens(tokens) => json!(tokens),
        Prompt::Chat(talk) => json!({ "messages": talk.messages, "variables": talk.variables }),
    };
    Ok(all)
}

impl Container for Engine {
    fn answer(&self, head: Parts, body: Payload) -> BoxFuture<'_, Response> {
        Box::pin(async move {
            let Payload::Held(HeldBody { bytes, share: _share }) = body else {
                return refuse(StatusCode::PAYLOAD_TOO_LARGE, "the body is too large for a prompt");
            };
            let answer = match (head.uri.path(), self.dialect) {
                (CHAT_PATH, _) => self.translate(&bytes, |it| chat::read(it, None)).await,
                (COMPLETIONS_PATH, _) => {
                    self.translate(&bytes, |it| completions::read(it, None)).await
                }
                (_, None) => self.invoke(&head, &bytes).await,
                (_, Some(dialect)) => {
                    let answer = self.translate(&bytes, move |it| dialect.read(it, None)).await;
                    return answer.unwrap_or_else(|failure| dialect.refuse(failure));
                }
            };
            answer.into_response()
        })
    }

    fn preferences(&self) -> BoxFuture<'_, Preferences> {
        Box::pin(async {
            Preferences { concurrency: Some(8), records_max: Some(1), ..Preferences::default() }
        })
    }

    fn models(&self, path: &str) -> Option<Models> {
        let is_ours = path != crate::server::EMBEDDINGS_PATH;
        is_ours.then(|| Models::one(Some(self.model.window), self.model.has_chat))
    }

    fn depth(&self) -> usize {
        lock(&self.link.jobs).len()
    }
}
