//! Gives every request an id and a tracing span, and logs failed requests. The `connection` module
//! applies this to all listeners.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use api::protocol::connect::REQUEST_ID_KEY;
use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, Method, Uri};
use axum::response::Response;
use tower::ServiceExt;
use tracing::Instrument;

use crate::rejection::ErrorMessage;

const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static(REQUEST_ID_KEY);

tokio::task_local! {
    static CURRENT: RequestId;
}

/// The id of a request: 16 hexadecimal digits.
#[derive(Clone, Copy, Debug)]
pub struct RequestId(u64);

impl RequestId {
    /// Returns the id of the request that this task is handling.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|id| *id).ok()
    }

    /// Counts up from a random start per process. An odd step visits all 2^64 values before any id
    /// repeats.
    fn generate() -> Self {
        static NEXT_ID: LazyLock<AtomicU64> =
            LazyLock::new(|| RandomState::new().hash_one(0).into());
        Self(NEXT_ID.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed))
    }

    fn parse(header: &HeaderValue) -> Option<Self> {
        let text = header.to_str().ok().filter(|text| text.len() == 16)?;
        u64::from_str_radix(text, 16).ok().map(Self)
    }

    /// Formats the id as a header value.
    pub fn to_header_value(self) -> HeaderValue {
        HeaderValue::from_str(&self.to_string()).expect("digits are legal in a header")
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Handles a request. An incoming id is reused, so that the gateway and the replica log the same
/// one.
pub(crate) async fn handle_request(router: Router, mut request: Request) -> Result<Response, !> {
    let id = request
        .headers()
        .get(REQUEST_ID_HEADER)
        .and_then(RequestId::parse)
        .unwrap_or_else(RequestId::generate);
    let header = id.to_header_value();
    let method = request.method().clone();
    let uri = request.uri().clone();
    request.headers_mut().insert(REQUEST_ID_HEADER, header.clone());

    // Recording a span costs a tenth of a small prediction's time, so it is debug-only. At other
    // levels the logger reads the task-local id.
    let span = tracing::debug_span!("request", %id);
    let mut response = CURRENT.scope(id, router.oneshot(request)).instrument(span).await?;
    if response.status().as_u16() >= 400 || grpc_code(&response).is_some() {
        CURRENT.sync_scope(id, || log_failure(&method, &uri, &response));
    }

    // A response forwarded from the leader keeps the id that appears in the leader's log.
    response.headers_mut().entry(REQUEST_ID_HEADER).or_insert(header);
    Ok(response)
}

/// Returns the status code of a gRPC call that failed before its first message.
fn grpc_code(response: &Response) -> Option<&str> {
    response.headers().get("grpc-status")?.to_str().ok().filter(|code| *code != "0")
}

/// Logs a failed request. Only server errors are warnings, so that client errors and overload
/// cannot flood the log.
fn log_failure(method: &Method, uri: &Uri, response: &Response) {
    let status = response.status().as_u16();
    let grpc = grpc_code(response);
    let header = |name: &str| response.headers().get(name)?.to_str().ok();
    let local_message = response.extensions().get::<ErrorMessage>().map(|it| it.0.as_str());
    let error =
        local_message.or_else(|| header("grpc-message")).or_else(|| header("x-amzn-errortype"));
    // Log only the path, because the query can hold a signature or a sign-in ticket.
    let path = uri.path();

    // The gRPC codes 2, 13 and 15 are Unknown, Internal and DataLoss.
    if matches!(status, 500 | 502 | 504) || matches!(grpc, Some("2" | "13" | "15")) {
        tracing::warn!(status, grpc, error, "{method} {path:.200} failed");
    } else {
        tracing::info!(status, grpc, error, "{method} {path:.200} was refused");
    }
}
