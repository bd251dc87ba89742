//! `cluster predict --async` sends a request to an endpoint's queue, fetches a result, or lists the
//! backlog.

use std::path::Path;
use std::time::{Duration, Instant};

use api::spec::model::TARGET_CONTAINER_HEADER;
use api::spec::serving::TARGET_MODEL_HEADER;
use api::units::TimeSpan;
use api::{ExitClass, display};
use queue::header::{TIMEOUT, TTL};
use queue::{AcceptedResponse, BacklogResponse, MAX_PAYLOAD_BYTES, PendingRequest, RequestId};
use reqwest::{Body, Method, RequestBuilder, Response, StatusCode, header};
use serde_json::{Value, json};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio_util::io::ReaderStream;

use super::{content_type_for, endpoint_url, request_body};
use crate::args::{AsyncRequestFlags, GlobalArgs, PredictArgs};
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::{http, output, waiting};

/// The first interval between polls for a result. Each later interval is doubled, up to the
/// maximum.
const INITIAL_POLL_INTERVAL: Duration = Duration::from_millis(25);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to keep retrying while no coordinator responds.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const READ_CHUNK_BYTES: usize = 256 << 10;
/// The approximate limit on how much of a failed request's error body is shown.
const MAX_FAILURE_BYTES: usize = 16 << 10;

impl AsyncRequestFlags {
    /// Returns whether any flag selects the endpoint's request queue.
    pub fn uses_queue(&self) -> bool {
        self.is_async || self.backlog || self.result.is_some()
    }
}

pub(super) async fn predict(global: &GlobalArgs, args: &PredictArgs) -> Result<()> {
    let flags = &args.queued;
    let name = &args.model;
    let url = queue_url(global, name).await?;
    if flags.backlog {
        return list_backlog(global, name, &url).await;
    }

    let should_wait = flags.wait || flags.output.is_some();
    if let Some(id) = flags.result {
        return fetch_result(global, args, url, id, should_wait).await;
    }

    let receipt = enqueue_request(global, args, &url).await?;
    let AcceptedResponse { id, output, failure, .. } = &receipt;
    if !should_wait {
        let message = format!(
            "request {id} is queued; its output will be at {output}\nfetch it with `cluster predict {name} --result {id} --wait`"
        );
        output::print_result(global, &json!(receipt), &message);
        return Ok(());
    }

    if !global.json {
        eprintln!("request {id} is queued");
    }
    // `true` is `should_wait`.
    fetch_result(global, args, url, *id, true).await.map_err(|error| match error.class() {
        ExitClass::JobFailed => error,
        _ => error.with_hint(format!("its result is or will be at {output} or {failure}")),
    })
}

async fn queue_url(global: &GlobalArgs, name: &str) -> Result<String> {
    let url = endpoint_url(global, name.trim_end_matches("/async-invocations")).await?;
    let not_running_error = || {
        CliError::usage(format!("there is no running endpoint `{name}`"))
            .with_hint("`cluster deploy MODEL --async` starts one")
    };
    Ok(format!(
        "{}async-invocations",
        url.ok_or_else(not_running_error)?.trim_end_matches("invocations")
    ))
}

/// Builds a request with the cluster's token, unless the token would be sent over plain HTTP to a
/// URL that the user typed.
fn build_request(
    global: &GlobalArgs,
    name: &str,
    method: Method,
    url: &str,
) -> Result<RequestBuilder> {
    let connection_error = |error| http::no_response_error(url, &error);
    if name.starts_with("http:") {
        return Ok(reqwest::Client::builder()
            .build()
            .map_err(connection_error)?
            .request(method, url));
    }

    let access = ClusterAccess::find(global)?.0;
    let (client, request) = http::post(&access, url)?.build_split();
    let mut request = request.map_err(connection_error)?;
    *request.method_mut() = method;
    Ok(RequestBuilder::from_parts(client, request))
}

/// Sends a request, and converts a rejection into an error. Status 424 is returned as is, because
/// it carries the result of a failed inference.
async fn send_checked(url: &str, request: RequestBuilder) -> Result<Response> {
    let response = request.send().await.map_err(|error| http::no_response_error(url, &error))?;
    let status = response.status();
    if status.is_success() || status == StatusCode::FAILED_DEPENDENCY {
        return Ok(response);
    }

    let class = if status.is_client_error() { ExitClass::Usage } else { ExitClass::Unavailable };
    let error_body: Value = response.json().await.unwrap_or_default();
    let reason = error_body["error"]
        .as_str()
        .map_or_else(|| format!("{url} returned {status}"), str::to_owned);
    Err(CliError::new(class, reason))
}

async fn enqueue_request(
    global: &GlobalArgs,
    args: &PredictArgs,
    url: &str,
) -> Result<AcceptedResponse> {
    let mut request = build_request(global, &args.model, Method::POST, url)?;
    for (name, time) in [(TTL, args.queued.ttl), (TIMEOUT, args.queued.timeout)] {
        if let Some(TimeSpan(time)) = time {
            request = request.header(name, time.as_secs_f64().ceil().to_string());
        }
    }
    for (name, target) in
        [(TARGET_CONTAINER_HEADER, &args.container), (TARGET_MODEL_HEADER, &args.target_model)]
    {
        if let Some(target) = target {
            request = request.header(name, target);
        }
    }

    let (media_type, body) = match args.input.as_deref() {
        None => request_body(args).map(|(media_type, body)| (media_type, body.into()))?,
        Some(path) if path == Path::new("-") => (
            content_type_for(path),
            Body::wrap_stream(ReaderStream::with_capacity(tokio::io::stdin(), READ_CHUNK_BYTES)),
        ),
        Some(path) => {
            let read_error = || format!("cannot read `{}`", path.display());
            let file = tokio::fs::File::open(path).await.or_usage(read_error())?;
            let metadata = file.metadata().await.or_usage(read_error())?;
            if metadata.is_dir() || metadata.len() > MAX_PAYLOAD_BYTES {
                let limit = output::format_bytes(MAX_PAYLOAD_BYTES);
                return Err(CliError::usage(format!(
                    "{}: expected a file of at most {limit}",
                    read_error()
                )));
            }

            if metadata.is_file() {
                request = request.header(header::CONTENT_LENGTH, metadata.len());
            }
            (
                content_type_for(path),
                Body::wrap_stream(ReaderStream::with_capacity(file, READ_CHUNK_BYTES)),
            )
        }
    };

    let response =
        send_checked(url, request.header(header::CONTENT_TYPE, media_type).body(body)).await?;
    response.json().await.map_err(|error| http::no_response_error(url, &error))
}

async fn fetch_result(
    global: &GlobalArgs,
    args: &PredictArgs,
    mut url: String,
    id: RequestId,
    should_wait: bool,
) -> Result<()> {
    let name = &args.model;
    let mut poll_interval = INITIAL_POLL_INTERVAL;
    let mut last_response_at = Instant::now();
    let polling = async {
        loop {
            match send_checked(
                &url,
                build_request(global, name, Method::GET, &format!("{url}/{id}"))?,
            )
            .await
            {
                Ok(response) if response.status() != StatusCode::ACCEPTED => return Ok(response),
                Ok(_) if should_wait => last_response_at = Instant::now(),
                Ok(_) => {
                    let error = CliError::new(
                        ExitClass::Unavailable,
                        format!("request {id} has not ended"),
                    );
                    return Err(error.with_hint("pass --wait to wait for the result"));
                }
                Err(error)
                    if should_wait
                        && error.class() == ExitClass::Unavailable
                        && last_response_at.elapsed() < RECONNECT_TIMEOUT =>
                {
                    // Look the URL up again, in case another coordinator is reachable.
                    if let Ok(current_url) = queue_url(global, name).await {
                        url = current_url;
                    }
                }
                Err(error) => return Err(error),
            }

            tokio::time::sleep(poll_interval).await;
            poll_interval = (poll_interval * 2).min(MAX_POLL_INTERVAL);
        }
    };

    let mut response =
        waiting::announce_if_slow(&format!("the response to request {id}"), polling).await?;
    let connection_error = |error| http::no_response_error(&url, &error);

    if !response.status().is_success() {
        let mut text = Vec::new();
        while text.len() < MAX_FAILURE_BYTES
            && let Some(chunk) = response.chunk().await.map_err(connection_error)?
        {
            text.extend(chunk.iter().take(MAX_FAILURE_BYTES));
        }
        let text = String::from_utf8_lossy(&text);
        let text = worker::strip_escapes(text.trim());
        return Err(CliError::new(
            ExitClass::JobFailed,
            format!("request {id} has failed: {text}"),
        ));
    }

    let path = args.queued.output.as_ref();
    let write_error = format!(
        "cannot write {}",
        path.map_or("the output".into(), |it| format!("`{}`", it.display()))
    );
    let mut writer: Box<dyn AsyncWrite + Unpin + Send> = match path {
        Some(path) => Box::new(tokio::fs::File::create(path).await.or_usage(&write_error)?),
        None => Box::new(tokio::io::stdout()),
    };

    let media_type = response
        .headers()
        .get(header::CONTENT_TYPE)
        .and_then(|media_type| media_type.to_str().ok());
    let is_text = media_type
        .is_some_and(|media_type| media_type.starts_with("text/") || media_type.contains("json"));
    let mut bytes_written = 0;
    let mut last_byte = b'\n';
    while let Some(chunk) = response.chunk().await.map_err(connection_error)? {
        bytes_written += chunk.len() as u64;
        last_byte = *chunk.last().unwrap_or(&last_byte);
        writer.write_all(&chunk).await.or_usage(&write_error)?;
    }
    if path.is_none() && is_text && last_byte != b'\n' {
        writer.write_all(b"\n").await.or_usage(&write_error)?;
    }
    writer.flush().await.or_usage(&write_error)?;

    if let Some(path) = path {
        let message =
            format!("wrote {} to `{}`", output::format_bytes(bytes_written), path.display());
        output::print_result(
            global,
            &json!({ "id": id, "file": path, "bytes": bytes_written }),
            &message,
        );
    }
    Ok(())
}

async fn list_backlog(global: &GlobalArgs, name: &str, url: &str) -> Result<()> {
    let response = send_checked(url, build_request(global, name, Method::GET, url)?).await?;
    let listing: BacklogResponse =
        response.json().await.map_err(|error| http::no_response_error(url, &error))?;
    if global.json {
        output::print_json(&listing);
        return Ok(());
    }

    let time_left = |time_ms: u64| {
        display::format_duration(Duration::from_millis(time_ms.saturating_sub(api::now_ms())))
    };
    let format_row = |pending: &PendingRequest| {
        vec![
            pending.id.to_string(),
            display::format_ago(pending.received_ms),
            time_left(pending.expires_ms),
        ]
    };
    output::print_table(
        &["request", "received", "expires in"],
        listing.requests.iter().map(format_row).collect(),
        "no request is waiting",
    );

    if listing.backlog > listing.requests.len() {
        output::print_line(&format!("and {} more", listing.backlog - listing.requests.len()));
    }
    if listing.notifications > 0 {
        let reason = listing.problem.map(|problem| format!("; {problem}")).unwrap_or_default();
        output::print_line(&format!(
            "{} not delivered yet{reason}",
            api::format_count(listing.notifications, "notification")
        ));
    }
    Ok(())
}
