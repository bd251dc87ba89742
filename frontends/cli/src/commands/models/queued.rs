//! `cluster predict --async`: sends a request to the queue of an endpoint, fetches a result, or lists the backlog.

use std::path::Path;
use std::time::{Duration, Instant};

use api::spec::model::TARGET_CONTAINER;
use api::spec::serving::TARGET_MODEL;
use api::units::Span;
use api::{ExitClass, shown};
use queue::header::{TIMEOUT, TTL};
use queue::{Accepted, Id, Listed, PAYLOAD_BYTES_MAX, Waiting};
use reqwest::{Body, Method, RequestBuilder, Response, StatusCode, header};
use serde_json::{Value, json};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio_util::io::ReaderStream;

use super::{content_type, endpoint_url, request_body};
use crate::args::{Global, Predict, Queued};
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::{http, output, waiting};

/// The pause between two questions for a result doubles from the first to the longest one.
const PAUSES: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(1));
/// For so long it waits for a coordinator that answers.
const PATIENCE: Duration = Duration::from_secs(60);
const READ_BYTES: usize = 256 << 10;
/// So much of a failure is shown.
const FAILURE_BYTES_MAX: usize = 16 << 10;

impl Queued {
    /// Whether the command is about a queue.
    pub fn is_asked(&self) -> bool {
        self.is_async || self.backlog || self.result.is_some()
    }
}

pub(super) async fn predict(global: &Global, args: &Predict) -> Result<()> {
    let (queued, name) = (&args.queued, &args.model);
    let url = queue_url(global, name).await?;
    if queued.backlog {
        return list(global, name, &url).await;
    }
    let waits = queued.wait || queued.output.is_some();
    if let Some(id) = queued.result {
        return fetch(global, args, url, id, waits).await;
    }
    let accepted = send(global, args, &url).await?;
    let Accepted { id, output, failure, .. } = &accepted;
    if !waits {
        let text = format!(
            "request {id} is queued; its output will be at {output}\nfetch it with `cluster predict {name} --result {id} --wait`"
        );
        output::result(global, &json!(accepted), &text);
        return Ok(());
    }
    if !global.json {
        eprintln!("request {id} is queued");
    }
    fetch(global, args, url, *id, true).await.map_err(|error| match error.class() {
        ExitClass::JobFailed => error,
        _ => error.with_hint(format!("its result is or will be at {output} or {failure}")),
    })
}

async fn queue_url(global: &Global, name: &str) -> Result<String> {
    let url = endpoint_url(global, name.trim_end_matches("/async-invocations")).await?;
    let missing = || {
        CliError::usage(format!("there is no endpoint `{name}` that runs"))
            .with_hint("`cluster deploy MODEL --async` starts one")
    };
    Ok(format!("{}async-invocations", url.ok_or_else(missing)?.trim_end_matches("invocations")))
}

/// A request with the cluster's token, unless that would go in plain text to an address that the user has typed.
fn request(global: &Global, name: &str, method: Method, url: &str) -> Result<RequestBuilder> {
    let failed = |error| http::no_answer(url, &error);
    if name.starts_with("http:") {
        return Ok(reqwest::Client::builder().build().map_err(failed)?.request(method, url));
    }
    let access = Access::find(global)?.0;
    let (client, request) = http::post(&access, url)?.build_split();
    let mut request = request.map_err(failed)?;
    *request.method_mut() = method;
    Ok(RequestBuilder::from_parts(client, request))
}

/// The answer, unless it is a refusal.
async fn answer(url: &str, request: RequestBuilder) -> Result<Response> {
    let answer = request.send().await.map_err(|error| http::no_answer(url, &error))?;
    let status = answer.status();
    if status.is_success() || status == StatusCode::FAILED_DEPENDENCY {
        return Ok(answer);
    }
    let class = if status.is_client_error() { ExitClass::Usage } else { ExitClass::Unavailable };
    let refusal: Value = answer.json().await.unwrap_or_default();
    let why =
        refusal["error"].as_str().map_or_else(|| format!("{url} answered {status}"), str::to_owned);
    Err(CliError::new(class, why))
}

async fn send(global: &Global, args: &Predict, url: &str) -> Result<Accepted> {
    let mut request = request(global, &args.model, Method::POST, url)?;
    for (name, time) in [(TTL, args.queued.ttl), (TIMEOUT, args.queued.timeout)] {
        if let Some(Span(time)) = time {
            request = request.header(name, time.as_secs_f64().ceil().to_string());
        }
    }
    for (name, target) in [(TARGET_CONTAINER, &args.container), (TARGET_MODEL, &args.target_model)]
    {
        if let Some(target) = target {
            request = request.header(name, target);
        }
    }
    let (kind, body) = match args.input.as_deref() {
        None => request_body(args).map(|(kind, body)| (kind, body.into()))?,
        Some(path) if path == Path::new("-") => (
            content_type(path),
            Body::wrap_stream(ReaderStream::with_capacity(tokio::io::stdin(), READ_BYTES)),
        ),
        Some(path) => {
            let unreadable = || format!("cannot read `{}`", path.display());
            let file = tokio::fs::File::open(path).await.or_usage(unreadable())?;
            let found = file.metadata().await.or_usage(unreadable())?;
            if found.is_dir() || found.len() > PAYLOAD_BYTES_MAX {
                let limit = output::bytes(PAYLOAD_BYTES_MAX);
                return Err(CliError::usage(format!(
                    "{}: expected a file of at most {limit}",
                    unreadable()
                )));
            }
            if found.is_file() {
                request = request.header(header::CONTENT_LENGTH, found.len());
            }
            (content_type(path), Body::wrap_stream(ReaderStream::with_capacity(file, READ_BYTES)))
        }
    };
    let answer = answer(url, request.header(header::CONTENT_TYPE, kind).body(body)).await?;
    answer.json().await.map_err(|error| http::no_answer(url, &error))
}

async fn fetch(
    global: &Global,
    args: &Predict,
    mut url: String,
    id: Id,
    waits: bool,
) -> Result<()> {
    let (name, mut pause, mut answered) = (&args.model, PAUSES.0, Instant::now());
    let polling = async {
        loop {
            match answer(&url, request(global, name, Method::GET, &format!("{url}/{id}"))?).await {
                Ok(answer) if answer.status() != StatusCode::ACCEPTED => return Ok(answer),
                Ok(_) if waits => answered = Instant::now(),
                Ok(_) => {
                    let error = CliError::new(
                        ExitClass::Unavailable,
                        format!("request {id} has not ended"),
                    );
                    return Err(error.with_hint("--wait waits for it"));
                }
                Err(error)
                    if waits
                        && error.class() == ExitClass::Unavailable
                        && answered.elapsed() < PATIENCE =>
                {
                    if let Ok(current) = queue_url(global, name).await {
                        url = current;
                    }
                }
                Err(error) => return Err(error),
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSES.1);
        }
    };
    let mut answer = waiting::announce(&format!("the response to request {id}"), polling).await?;
    let broken = |error| http::no_answer(&url, &error);
    if !answer.status().is_success() {
        let mut text = Vec::new();
        while text.len() < FAILURE_BYTES_MAX
            && let Some(chunk) = answer.chunk().await.map_err(broken)?
        {
            text.extend(chunk.iter().take(FAILURE_BYTES_MAX));
        }
        let text = String::from_utf8_lossy(&text);
        let text = worker::plain(text.trim());
        return Err(CliError::new(
            ExitClass::JobFailed,
            format!("request {id} has failed: {text}"),
        ));
    }
    let path = args.queued.output.as_ref();
    let unwritten = format!(
        "cannot write {}",
        path.map_or("the output".into(), |it| format!("`{}`", it.display()))
    );
    let mut target: Box<dyn AsyncWrite + Unpin + Send> = match path {
        Some(path) => Box::new(tokio::fs::File::create(path).await.or_usage(&unwritten)?),
        None => Box::new(tokio::io::stdout()),
    };
    let kind = answer.headers().get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    let is_text = kind.is_some_and(|kind| kind.starts_with("text/") || kind.contains("json"));
    let (mut bytes, mut last) = (0, b'\n');
    while let Some(chunk) = answer.chunk().await.map_err(broken)? {
        (bytes, last) = (bytes + chunk.len() as u64, *chunk.last().unwrap_or(&last));
        target.write_all(&chunk).await.or_usage(&unwritten)?;
    }
    if path.is_none() && is_text && last != b'\n' {
        target.write_all(b"\n").await.or_usage(&unwritten)?;
    }
    target.flush().await.or_usage(&unwritten)?;
    if let Some(path) = path {
        let text = format!("wrote {} to `{}`", output::bytes(bytes), path.display());
        output::result(global, &json!({ "id": id, "file": path, "bytes": bytes }), &text);
    }
    Ok(())
}

async fn list(global: &Global, name: &str, url: &str) -> Result<()> {
    let answer = answer(url, request(global, name, Method::GET, url)?).await?;
    let listed: Listed = answer.json().await.map_err(|error| http::no_answer(url, &error))?;
    if global.json {
        output::json(&listed);
        return Ok(());
    }
    let left =
        |time_ms: u64| shown::span(Duration::from_millis(time_ms.saturating_sub(api::now_ms())));
    let row =
        |it: &Waiting| vec![it.id.to_string(), shown::ago(it.received_ms), left(it.expires_ms)];
    output::table(
        &["request", "received", "expires in"],
        listed.requests.iter().map(row).collect(),
        "no request waits",
    );
    if listed.backlog > listed.requests.len() {
        output::line(&format!("and {} more", listed.backlog - listed.requests.len()));
    }
    if listed.notifications > 0 {
        let why = listed.problem.map(|problem| format!("; {problem}")).unwrap_or_default();
        output::line(&format!(
            "{} not delivered yet{why}",
            api::count(listed.notifications, "notification")
        ));
    }
    Ok(())
}
