//! Gives every request an id and a span, and logs those that fail. `connection` does this for all listeners.

use std::convert::Infallible;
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

use crate::refusal::Message;

const HEADER: HeaderName = HeaderName::from_static(REQUEST_ID_KEY);

tokio::task_local! {
    static CURRENT: RequestId;
}

/// The id of a request: 16 hexadecimal digits.
#[derive(Clone, Copy, Debug)]
pub struct RequestId(u64);

impl RequestId {
    /// That of the request which this task answers.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|id| *id).ok()
    }

    /// Each process counts from a random number. The step is odd, so that no id comes twice.
    fn next() -> Self {
        static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| RandomState::new().hash_one(0).into());
        Self(NEXT.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed))
    }

    fn parse(header: &HeaderValue) -> Option<Self> {
        let text = header.to_str().ok().filter(|text| text.len() == 16)?;
        u64::from_str_radix(text, 16).ok().map(Self)
    }

    /// As the value of a header.
    pub fn header(self) -> HeaderValue {
        HeaderValue::from_str(&self.to_string()).expect("digits are legal in a header")
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Answers a request. It keeps the id that it comes with, so that the gateway and a replica log the same one.
pub(crate) async fn answer(router: Router, mut request: Request) -> Result<Response, Infallible> {
    let id =
        request.headers().get(HEADER).and_then(RequestId::parse).unwrap_or_else(RequestId::next);
    let (header, method, uri) = (id.header(), request.method().clone(), request.uri().clone());
    request.headers_mut().insert(HEADER, header.clone());
    // Recording a span takes a tenth of a small prediction's time. So at other levels, the log asks for the id.
    let span = tracing::debug_span!("request", %id);
    let mut response = CURRENT.scope(id, router.oneshot(request)).instrument(span).await?;
    if response.status().as_u16() >= 400 || grpc_code(&response).is_some() {
        CURRENT.sync_scope(id, || log_failure(&method, &uri, &response));
    }
    // An answer that the leader has given keeps the id of the leader's log.
    response.headers_mut().entry(HEADER).or_insert(header);
    Ok(response)
}

/// The code of a gRPC call that has failed before its first message.
fn grpc_code(response: &Response) -> Option<&str> {
    response.headers().get("grpc-status")?.to_str().ok().filter(|code| *code != "0")
}

/// Only faults of the server are warnings: callers with mistakes, or too many callers, must not fill the log.
fn log_failure(method: &Method, uri: &Uri, response: &Response) {
    let (status, grpc) = (response.status().as_u16(), grpc_code(response));
    let header = |name: &str| response.headers().get(name)?.to_str().ok();
    let own = response.extensions().get::<Message>().map(|it| it.0.as_str());
    let error = own.or_else(|| header("grpc-message")).or_else(|| header("x-amzn-errortype"));
    // The query can hold a signature or a ticket.
    let path = uri.path();
    // gRPC's codes are Unknown, Internal and DataLoss.
    if matches!(status, 500 | 502 | 504) || matches!(grpc, Some("2" | "13" | "15")) {
        tracing::warn!(status, grpc, error, "{method} {path:.200} failed");
    } else {
        tracing::info!(status, grpc, error, "{method} {path:.200} was refused");
    }
}
