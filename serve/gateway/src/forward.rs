//! Sends a request to a replica.

use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use api::config::TlsSection;
use api::protocol::tls::TlsError;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use axum::response::Response;
use hyper::body::{Frame, Incoming, SizeHint};

use crate::breaks;
use crate::load::Place;
use crate::pool::Pool;

/// The header with the name of the workload, in each answer of a replica. Another replica may have
/// got the address since, and the answer of a different model would look right.
pub const ENDPOINT_HEADER: HeaderName = HeaderName::from_static("x-cohort-endpoint");
/// The header with the name of the container that has answered, if the model has several.
pub const CONTAINER_HEADER: HeaderName = HeaderName::from_static("x-cohort-container");
/// The header with the name of the replica, in each answer of the gateway.
pub(crate) const REPLICA_HEADER: HeaderName = HeaderName::from_static("x-cohort-replica");
/// The header with the name of the variant that has answered, as in SageMaker.
const VARIANT_HEADER: HeaderName = HeaderName::from_static("x-amzn-invoked-production-variant");
/// The header with which a caller chooses a variant, as in SageMaker.
const TARGET_HEADER: HeaderName = HeaderName::from_static("x-amzn-sagemaker-target-variant");

/// Longest refusal of a replica that is read.
const REFUSAL_BYTES_MAX: usize = 4 << 10;

/// Headers that belong to the connection and not to the request (RFC 9110, 7.6.1). The header
/// `connection` can name more.
const HOP_HEADERS: [HeaderName; 8] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// A request that can be sent again.
#[derive(Clone)]
pub(crate) struct Question {
    method: Method,
    /// Path and query at the replica.
    path: String,
    headers: HeaderMap,
    body: Bytes,
}

impl Question {
    pub(crate) fn new(method: Method, path: String, mut headers: HeaderMap, body: Bytes) -> Self {
        drop_hop_headers(&mut headers);
        // The token is only for the gateway. The others are set again for the new request.
        for name in [header::AUTHORIZATION, header::HOST, header::EXPECT, header::CONTENT_LENGTH] {
            headers.remove(name);
        }
        // The replica then says why an answer breaks off.
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        Self { method, path, headers, body }
    }

    /// The one of many models that the caller has chosen.
    pub(crate) fn model(&self) -> Option<&[u8]> {
        self.headers.get(api::spec::serving::TARGET_MODEL).map(HeaderValue::as_bytes)
    }

    /// Whether it only asks for the health of the endpoint.
    pub(crate) fn is_ping(&self) -> bool {
        self.path == "/ping"
    }

    /// The variant that the caller has chosen.
    pub(crate) fn target(&self) -> Option<&str> {
        target(&self.headers)
    }
}

/// The variant that a request with these headers has chosen.
pub(crate) fn target(headers: &HeaderMap) -> Option<&str> {
    Some(headers.get(TARGET_HEADER)?.to_str().unwrap_or_default())
}

/// Removes the headers that belong to the connection.
pub fn drop_hop_headers(headers: &mut HeaderMap) {
    let named: Vec<HeaderName> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in named.iter().chain(&HOP_HEADERS) {
        headers.remove(name);
    }
}

/// Why a replica gave no answer.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The request did not reach it.
    #[error("cannot be reached ({0})")]
    Unreachable(String),
    /// The request may have reached it.
    #[error("failed before it answered ({0})")]
    Broken(String),
    /// It is stopping, or its queue is full.
    #[error("refused the request ({0})")]
    Refused(String),
    /// Something else listens there.
    #[error("is not of this endpoint any more")]
    Stranger,
}

/// Sends requests to replicas.
pub(crate) struct Caller {
    pool: Pool,
}

impl Caller {
    /// Uses this host's certificate if there is one.
    pub(crate) fn new(tls: &TlsSection) -> Result<Self, TlsError> {
        Ok(Self { pool: Pool::new(tls)? })
    }

    /// Sends the request to the replica of `place`. The place is free again when the answer has
    /// ended.
    pub(crate) async fn ask(
        &self,
        place: Place,
        question: &Question,
    ) -> Result<Response, (Place, Failure)> {
        match self.send(&place, question).await {
            Ok(answer) => Ok(pass_on(answer, place)),
            Err(failure) => Err((place, failure)),
        }
    }

    async fn send(
        &self,
        place: &Place,
        question: &Question,
    ) -> Result<Response<Incoming>, Failure> {
        let address = place.replica.address;
        let path: Uri =
            question.path.parse().map_err(|error| Failure::Unreachable(format!("{error}")))?;
        let host = HeaderValue::from_str(&address.to_string())
            .map_err(|error| Failure::Unreachable(format!("{error}")))?;
        let request = || {
            let mut request = Request::new(Body::from(question.body.clone()));
            *request.method_mut() = question.method.clone();
            *request.uri_mut() = path.clone();
            *request.headers_mut() = question.headers.clone();
            request.headers_mut().insert(header::HOST, host.clone());
            request
        };
        let answer = self.pool.send(address, request).await?;
        // This refusal comes from the HTTP library, which does not add the header.
        let is_unread = answer.status() == StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
        let is_named = answer
            .headers()
            .get(ENDPOINT_HEADER)
            .is_some_and(|name| *name == place.replica.workload);
        if !is_named && !is_unread {
            return Err(Failure::Stranger);
        }
        if answer.status() == StatusCode::SERVICE_UNAVAILABLE {
            return Err(Failure::Refused(refusal(answer).await));
        }
        Ok(answer)
    }
}

/// Sends one request, which `request` makes, to a replica.
///
/// # Errors
/// Why there is no answer.
pub async fn ask_replica(
    tls: &TlsSection,
    address: SocketAddr,
    request: impl Fn() -> Request<Body>,
) -> Result<Response, ReplicaRequestError> {
    let pool = Pool::new(tls)?;
    let answer = pool.send(address, request).await?;
    Ok(answer.map(Body::new))
}

/// The message of a refusal.
async fn refusal(answer: Response<Incoming>) -> String {
    let body = Body::new(answer.into_body());
    let text = axum::body::to_bytes(body, REFUSAL_BYTES_MAX).await.unwrap_or_default();
    let text: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
    text["error"].as_str().or(text["error"]["message"].as_str()).unwrap_or("busy").to_owned()
}

fn pass_on(answer: Response<Incoming>, place: Place) -> Response {
    let (head, inner) = answer.into_parts();
    let mut headers = head.headers;
    drop_hop_headers(&mut headers);
    for (name, text) in
        [(REPLICA_HEADER, &place.replica.id), (VARIANT_HEADER, &place.replica.variant)]
    {
        if let Ok(value) = HeaderValue::from_str(text) {
            headers.insert(name, value);
        }
    }
    let mut response = Response::new(Body::new(AnswerBody { inner, error: None, _place: place }));
    *response.status_mut() = head.status;
    *response.headers_mut() = headers;
    response
}

/// The body of a replica's answer. Keeps the request's place until it has ended.
struct AnswerBody {
    inner: Incoming,
    /// Why it has broken off.
    error: Option<String>,
    _place: Place,
}

impl HttpBody for AnswerBody {
    type Data = Bytes;
    type Error = String;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, String>>> {
        if let Some(error) = &self.error {
            return Poll::Ready(Some(Err(error.clone())));
        }
        self.error = match ready!(Pin::new(&mut self.inner).poll_frame(context)) {
            None => return Poll::Ready(None),
            Some(Ok(frame)) => match breaks::reason(&frame) {
                None => return Poll::Ready(Some(Ok(frame))),
                reason => reason,
            },
            Some(Err(error)) => Some(format!("the connection to the replica has ended: {error}")),
        };
        // The parts before the error are sent first.
        context.waker().wake_by_ref();
        Poll::Pending
    }

    fn is_end_stream(&self) -> bool {
        self.error.is_none() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// A direct request to a replica got no response.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaRequestError {
    /// The TLS settings cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The request failed.
    #[error(transparent)]
    Send(#[from] Failure),
}

api::error_into_message!(ReplicaRequestError);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_of_the_connection_and_the_token_are_not_passed_on() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("connection", "close, X-Mine"),
            ("x-mine", "1"),
            ("authorization", "Bearer token"),
            ("transfer-encoding", "chunked"),
            ("expect", "100-continue"),
            ("content-encoding", "gzip"),
            ("accept", "text/csv"),
        ] {
            headers.insert(
                name.parse::<HeaderName>().expect("a name"),
                HeaderValue::from_static(value),
            );
        }
        let question = Question::new(Method::POST, "/".into(), headers, Bytes::new());
        let mut left: Vec<&str> = question.headers.keys().map(HeaderName::as_str).collect();
        left.sort_unstable();
        assert_eq!(left, ["accept", "content-encoding", "te"]);
    }
}
