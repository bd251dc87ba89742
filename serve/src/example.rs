//! A real request as a test for the next model. A replica keeps one request that it has answered. If an endpoint changes its
//! model, the new replicas send it to themselves before they get others. A new model that fails then serves nobody.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::Secret;
use api::config::TlsSection;
use api::lock;
use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, HeaderName, Method, Request, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use gateway::ask_replica;
use tokio::time::timeout;

use crate::container::ATTRIBUTES;
use crate::error::ServeError;

/// Larger requests are not kept.
const BODY_BYTES_MAX: usize = 1 << 20;
/// How often another request takes the place of the kept one. Each is a copy.
const INTERVAL: Duration = Duration::from_secs(1);
/// Longest text of an error that is read.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// How long a former replica may take to show its request.
const SHOW_WAIT: Duration = Duration::from_secs(10);
/// How long the new replica may take to answer it. Language models can write for minutes.
const ANSWER_WAIT: Duration = Duration::from_secs(600);
/// The headers that belong to the content. Others can be secrets of a user, such as cookies and keys.
const HEADERS: [HeaderName; 6] = [
    header::CONTENT_TYPE,
    header::ACCEPT,
    ATTRIBUTES,
    crate::triton::ROUTE,
    HeaderName::from_static(api::spec::serving::TARGET_MODEL),
    HeaderName::from_static(api::spec::model::TARGET_CONTAINER),
];

/// A request: its headers and its decompressed body.
#[derive(Clone, Debug)]
pub(crate) struct Example {
    headers: HeaderMap,
    body: Bytes,
    /// When it came.
    since: Instant,
}

/// Keeps a request that was answered.
#[derive(Debug, Default)]
pub(crate) struct Examples {
    /// When a request was copied last, and the last one that was answered well.
    kept: Mutex<(Option<Instant>, Option<Example>)>,
}

impl Examples {
    /// A copy of a request, if it could be the next to be kept.
    pub(crate) fn copy(&self, headers: &HeaderMap, body: &[u8]) -> Option<Example> {
        if body.len() > BODY_BYTES_MAX {
            return None;
        }
        let mut kept = lock(&self.kept);
        if kept.0.is_some_and(|since| since.elapsed() < INTERVAL) {
            return None;
        }
        kept.0 = Some(Instant::now());
        drop(kept);
        let (headers, body) = (of_content(headers), Bytes::copy_from_slice(body));
        Some(Example { headers, body, since: Instant::now() })
    }

    /// Keeps a request if its answer was good. An asynchronous one can take so long that every new model would fail.
    pub(crate) fn answered(&self, example: Option<Example>, status: StatusCode) {
        let is_good = |it: &Example| status.is_success() && it.since.elapsed() < ANSWER_WAIT / 2;
        if let Some(example) = example.filter(is_good) {
            lock(&self.kept).1 = Some(example);
        }
    }

    /// The kept request as an answer.
    fn show(&self) -> Response {
        let kept = lock(&self.kept).1.clone();
        match kept {
            Some(example) => (example.headers, example.body).into_response(),
            None => StatusCode::NO_CONTENT.into_response(),
        }
    }
}

/// The headers of a request that are kept.
fn of_content(headers: &HeaderMap) -> HeaderMap {
    let value = |name: HeaderName| headers.get(&name).cloned().map(|value| (name, value));
    HEADERS.into_iter().filter_map(value).collect()
}

/// Where replicas show their requests to each other. Other programs on the host do not know the secret.
fn path(secret: &Secret) -> String {
    format!("/example/{}", secret.reveal())
}

/// Adds the route for other replicas.
pub(crate) fn show(examples: Arc<Examples>, secret: &Secret) -> Router {
    Router::new().route(&path(secret), get(move || async move { examples.show() }))
}

/// Sends a request that one of the `former` replicas has answered to the new replica at `own`. If there is none, the log says
/// that the model was not checked.
///
/// # Errors
/// If the new replica does not answer it with success.
pub(crate) async fn check(
    former: &[SocketAddr],
    own: SocketAddr,
    tls: Option<&TlsSection>,
    secret: &Secret,
) -> Result<(), ServeError> {
    let tls = tls.cloned().unwrap_or_default();
    let mut missing = Vec::new();
    for address in former {
        let shown = timeout(SHOW_WAIT, fetch(&tls, *address, secret)).await;
        let Example { headers, body, .. } = match shown.unwrap_or_else(|_| Err("is silent".into()))
        {
            Ok(example) => example,
            Err(why) => {
                missing.push(format!("{address} {why}"));
                continue;
            }
        };
        let request = || {
            let mut request = Request::new(Body::from(body.clone()));
            *request.method_mut() = Method::POST;
            *request.uri_mut() = Uri::from_static("/invocations");
            *request.headers_mut() = headers.clone();
            gateway::mark_as_own(request.headers_mut());
            request
        };
        let answer = async {
            let answer = ask_replica(&tls, own, request).await?;
            let status = answer.status();
            if status.is_success() {
                return Ok(());
            }
            let text = to_bytes(answer.into_body(), ERROR_BYTES_MAX).await.unwrap_or_default();
            // The rest can quote the request, which is not for everybody.
            Err(match exception(&String::from_utf8_lossy(&text)) {
                Some(name) => format!("{status} ({name})"),
                None => status.to_string(),
            })
        };
        let late = |_| Err(format!("no answer after {} s", ANSWER_WAIT.as_secs()));
        let answered = timeout(ANSWER_WAIT, answer).await.unwrap_or_else(late);
        return answered.map_err(ServeError::Example);
    }
    if !missing.is_empty() {
        println!("the new model was not checked with a request: {}", missing.join("; "));
    }
    Ok(())
}

/// The request that a replica has kept, or why there is none.
async fn fetch(tls: &TlsSection, address: SocketAddr, secret: &Secret) -> Result<Example, String> {
    let read = || Request::get(path(secret)).body(Body::empty()).unwrap_or_default();
    let shown = ask_replica(tls, address, read).await?;
    if shown.status() != StatusCode::OK {
        return Err("has answered no request of up to 1 MiB".into());
    }
    let (head, body) = shown.into_parts();
    let body = to_bytes(body, BODY_BYTES_MAX).await.map_err(|error| error.to_string())?;
    Ok(Example { headers: of_content(&head.headers), body, since: Instant::now() })
}

/// The type of the exception in a traceback of Python.
fn exception(text: &str) -> Option<&str> {
    let mut lines = text.lines().skip_while(|line| !line.starts_with("Traceback ")).skip(1);
    let (name, _) = lines.find(|line| !line.starts_with(' '))?.split_once(':')?;
    name.chars().all(|c| c.is_alphanumeric() || "_.".contains(c)).then_some(name)
}

#[cfg(test)]
mod tests {
    use axum::routing::post;
    use tokio::net::TcpListener;

    use super::*;

    async fn listen(router: Router) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        tokio::spawn(async { axum::serve(listener, router).await });
        address
    }

    #[tokio::test]
    async fn a_new_model_must_answer_with_success_and_its_error_quotes_no_request() {
        let (examples, secret) = (Arc::<Examples>::default(), Secret::new("s"));
        let former = [listen(show(Arc::clone(&examples), &secret)).await];
        let answers = |status: u16, text: &'static str| {
            let status = StatusCode::from_u16(status).expect("a status");
            let answer = async move |headers: HeaderMap| {
                assert!(!headers.contains_key(header::COOKIE), "{headers:?}");
                assert_eq!(headers[header::CONTENT_TYPE], "text/csv");
                (status, text)
            };
            listen(Router::new().route("/invocations", post(answer)))
        };
        let fails =
            answers(500, "Traceback (most recent call last):\n  f()\nOSError: no 2\n").await;
        check(&former, fails, None, &secret).await.expect("no request was answered yet");

        let headers = [(header::CONTENT_TYPE, "text/csv"), (header::COOKIE, "mine")];
        let headers = headers.map(|(name, value)| (name, value.parse().expect("valid")));
        let example = examples.copy(&headers.into_iter().collect(), b"2");
        examples.answered(example, StatusCode::OK);
        let error = check(&former, fails, None, &secret).await.expect_err("it fails").to_string();
        assert!(error.contains("(OSError)") && !error.contains("no 2"), "{error}");
        let refuses = answers(422, "no 2").await;
        let error = check(&former, refuses, None, &secret).await.expect_err("it refuses");
        assert!(
            error.to_string().contains("422") && !error.to_string().contains("no 2"),
            "{error}"
        );
        check(&former, answers(200, "").await, None, &secret).await.expect("it answers");
    }
}
