//! Smoke-tests a new model with a real request. Each replica retains one request that succeeded.
//! When an endpoint changes its model, the new replicas replay that request before taking traffic,
//! so a broken model never serves users.

mod error_text;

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
use gateway::send_to_replica;
use tokio::time::timeout;

use crate::container::CUSTOM_ATTRIBUTES_HEADER;
use crate::error::ServeError;

/// Larger requests are not retained.
const MAX_BODY_BYTES: usize = 1 << 20;
/// How often the retained request is replaced. Each replacement copies a body.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_ERROR_BYTES: usize = 64 << 10;
/// The time limit for fetching the example from a previous replica.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for the new replica's response. Language models can generate for minutes.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(600);
/// The only headers that are retained. Others may hold user secrets, such as cookies and keys.
const CONTENT_HEADERS: [HeaderName; 6] = [
    header::CONTENT_TYPE,
    header::ACCEPT,
    CUSTOM_ATTRIBUTES_HEADER,
    crate::triton::TRITON_ROUTE_HEADER,
    HeaderName::from_static(api::spec::serving::TARGET_MODEL_HEADER),
    HeaderName::from_static(api::spec::model::TARGET_CONTAINER_HEADER),
];

/// A request: its headers and its decompressed body.
#[derive(Clone, Debug)]
pub(crate) struct ExampleRequest {
    headers: HeaderMap,
    body: Bytes,
    received_at: Instant,
}

/// Retains one recent successful request.
#[derive(Debug, Default)]
pub(crate) struct ExampleRecorder {
    /// The time of the last sample, and the last sampled request that succeeded.
    state: Mutex<(Option<Instant>, Option<ExampleRequest>)>,
}

impl ExampleRecorder {
    /// Copies a request if it is small enough and a new sample is due.
    pub(crate) fn sample(&self, headers: &HeaderMap, body: &[u8]) -> Option<ExampleRequest> {
        if body.len() > MAX_BODY_BYTES {
            return None;
        }

        let mut state = lock(&self.state);
        if state.0.is_some_and(|sampled_at| sampled_at.elapsed() < SAMPLE_INTERVAL) {
            return None;
        }
        state.0 = Some(Instant::now());
        drop(state);

        let headers = content_headers(headers);
        let body = Bytes::copy_from_slice(body);
        Some(ExampleRequest { headers, body, received_at: Instant::now() })
    }

    /// Retains a request if it succeeded within half of `REPLAY_TIMEOUT`. A slower request, such as
    /// an asynchronous one, could make every replay time out.
    pub(crate) fn record_outcome(&self, example: Option<ExampleRequest>, status: StatusCode) {
        let is_suitable = |it: &ExampleRequest| {
            status.is_success() && it.received_at.elapsed() < REPLAY_TIMEOUT / 2
        };
        if let Some(example) = example.filter(is_suitable) {
            lock(&self.state).1 = Some(example);
        }
    }

    /// Returns the retained request's headers and body as a response.
    fn to_response(&self) -> Response {
        let latest_example = lock(&self.state).1.clone();
        match latest_example {
            Some(example) => (example.headers, example.body).into_response(),
            None => StatusCode::NO_CONTENT.into_response(),
        }
    }
}

fn content_headers(headers: &HeaderMap) -> HeaderMap {
    let value = |name: HeaderName| headers.get(&name).cloned().map(|value| (name, value));
    CONTENT_HEADERS.into_iter().filter_map(value).collect()
}

/// Returns the path at which replicas share examples. The secret hides it from other processes on
/// the host.
fn example_path(secret: &Secret) -> String {
    format!("/example/{}", secret.reveal())
}

/// Builds the route that serves the example to other replicas.
pub(crate) fn example_routes(recorder: Arc<ExampleRecorder>, secret: &Secret) -> Router {
    Router::new().route(&example_path(secret), get(move || async move { recorder.to_response() }))
}

/// Replays an example from one of `previous_replicas` on `new_replica`. If none has an example,
/// logs that the model was not checked.
///
/// # Errors
/// Fails if the new replica does not respond with success.
pub(crate) async fn run_smoke_test(
    previous_replicas: &[SocketAddr],
    new_replica: SocketAddr,
    tls: Option<&TlsSection>,
    secret: &Secret,
) -> Result<(), ServeError> {
    let tls = tls.cloned().unwrap_or_default();
    let mut fetch_failures = Vec::new();
    for address in previous_replicas {
        let fetch_result = timeout(FETCH_TIMEOUT, fetch_example(&tls, *address, secret)).await;
        let ExampleRequest { headers, body, .. } =
            match fetch_result.unwrap_or_else(|_| Err("is silent".into())) {
                Ok(example) => example,
                Err(reason) => {
                    fetch_failures.push(format!("{address} {reason}"));
                    continue;
                }
            };

        let build_request = || {
            let mut request = Request::new(Body::from(body.clone()));
            *request.method_mut() = Method::POST;
            *request.uri_mut() = Uri::from_static("/invocations");
            *request.headers_mut() = headers.clone();
            gateway::mark_self_request(request.headers_mut());
            request
        };

        let replay = async {
            let response = send_to_replica(&tls, new_replica, build_request).await?;
            let status = response.status();
            if status.is_success() {
                return Ok(());
            }

            let text = to_bytes(response.into_body(), MAX_ERROR_BYTES).await.unwrap_or_default();
            Err(error_text::describe_failure(status, &text, &body))
        };

        let timeout_error = |_| Err(format!("no response after {} s", REPLAY_TIMEOUT.as_secs()));
        let result = timeout(REPLAY_TIMEOUT, replay).await.unwrap_or_else(timeout_error);
        return result.map_err(ServeError::SmokeTest);
    }

    if !fetch_failures.is_empty() {
        println!("the new model was not checked with a request: {}", fetch_failures.join("; "));
    }
    Ok(())
}

/// Fetches a replica's retained request. The error says why there is none.
async fn fetch_example(
    tls: &TlsSection,
    address: SocketAddr,
    secret: &Secret,
) -> Result<ExampleRequest, String> {
    let build_request =
        || Request::get(example_path(secret)).body(Body::empty()).unwrap_or_default();
    let response = send_to_replica(tls, address, build_request).await?;
    if response.status() != StatusCode::OK {
        return Err("has answered no request of up to 1 MiB".into());
    }

    let (head, body) = response.into_parts();
    let body = to_bytes(body, MAX_BODY_BYTES).await.map_err(|error| error.to_string())?;
    Ok(ExampleRequest {
        headers: content_headers(&head.headers),
        body,
        received_at: Instant::now(),
    })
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
    async fn new_model_must_succeed_and_errors_do_not_leak_the_request() {
        let recorder = Arc::<ExampleRecorder>::default();
        let secret = Secret::new("s");
        let previous_replicas = [listen(example_routes(Arc::clone(&recorder), &secret)).await];
        let start_mock_replica = |status: u16, text: &'static str| {
            let status = StatusCode::from_u16(status).expect("a status");
            let handler = async move |headers: HeaderMap| {
                assert!(!headers.contains_key(header::COOKIE), "{headers:?}");
                assert_eq!(headers[header::CONTENT_TYPE], "text/csv");
                (status, text)
            };
            listen(Router::new().route("/invocations", post(handler)))
        };

        let failing_replica =
            start_mock_replica(500, "Traceback (most recent call last):\n  f()\nOSError: no 2\n")
                .await;
        run_smoke_test(&previous_replicas, failing_replica, None, &secret)
            .await
            .expect("no request was answered yet");

        let headers = [(header::CONTENT_TYPE, "text/csv"), (header::COOKIE, "mine")];
        let headers = headers.map(|(name, value)| (name, value.parse().expect("valid")));
        let example = recorder.sample(&headers.into_iter().collect(), b"2");
        recorder.record_outcome(example, StatusCode::OK);
        let error = run_smoke_test(&previous_replicas, failing_replica, None, &secret)
            .await
            .expect_err("it fails")
            .to_string();
        assert!(error.contains("(OSError): no …") && !error.contains("no 2"), "{error}");

        let rejecting_replica = start_mock_replica(422, "no 2").await;
        let error = run_smoke_test(&previous_replicas, rejecting_replica, None, &secret)
            .await
            .expect_err("it refuses");
        assert!(
            error.to_string().contains("422") && !error.to_string().contains("no 2"),
            "{error}"
        );

        run_smoke_test(&previous_replicas, start_mock_replica(200, "").await, None, &secret)
            .await
            .expect("it answers");
    }
}
