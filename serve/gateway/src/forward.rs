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

use crate::load::ReplicaSlot;
use crate::pool::ConnectionPool;
use crate::stream_errors;

/// Names the workload (a variant's group of replicas) in every replica response. The gateway checks
/// it, because a replica of a different model may have taken over the address.
pub const ENDPOINT_HEADER: HeaderName = HeaderName::from_static("x-cohort-endpoint");
/// Names the container that responded, if the model has several.
pub const CONTAINER_HEADER: HeaderName = HeaderName::from_static("x-cohort-container");
/// Names the replica in every gateway response.
pub(crate) const REPLICA_HEADER: HeaderName = HeaderName::from_static("x-cohort-replica");
/// Names the variant that responded, as in SageMaker.
const VARIANT_HEADER: HeaderName = HeaderName::from_static("x-amzn-invoked-production-variant");
/// The header with which a caller chooses a variant, as in SageMaker.
const TARGET_HEADER: HeaderName = HeaderName::from_static("x-amzn-sagemaker-target-variant");

/// How much of a replica's rejection body is read.
const MAX_REJECTION_BYTES: usize = 4 << 10;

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
pub(crate) struct ReplicaRequest {
    method: Method,
    /// Path and query at the replica.
    path: String,
    headers: HeaderMap,
    body: Bytes,
}

impl ReplicaRequest {
    pub(crate) fn new(method: Method, path: String, mut headers: HeaderMap, body: Bytes) -> Self {
        drop_hop_headers(&mut headers);
        // `Authorization` is meant only for the gateway. The other headers apply only to the
        // incoming request.
        for name in [header::AUTHORIZATION, header::HOST, header::EXPECT, header::CONTENT_LENGTH] {
            headers.remove(name);
        }
        // Accept trailers, so that the replica can report why a response was cut off.
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        Self { method, path, headers, body }
    }

    /// Returns the model that the caller selected on a multi-model endpoint.
    pub(crate) fn target_model(&self) -> Option<&[u8]> {
        self.headers.get(api::spec::serving::TARGET_MODEL_HEADER).map(HeaderValue::as_bytes)
    }

    /// Returns whether the request is a health check.
    pub(crate) fn is_ping(&self) -> bool {
        self.path == "/ping"
    }

    /// Returns the variant that the caller selected.
    pub(crate) fn target_variant(&self) -> Option<&str> {
        target_variant(&self.headers)
    }
}

/// Returns the variant selected by these headers.
pub(crate) fn target_variant(headers: &HeaderMap) -> Option<&str> {
    Some(headers.get(TARGET_HEADER)?.to_str().unwrap_or_default())
}

/// Removes the headers that belong to the connection.
pub fn drop_hop_headers(headers: &mut HeaderMap) {
    let listed_headers: Vec<HeaderName> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in listed_headers.iter().chain(&HOP_HEADERS) {
        headers.remove(name);
    }
}

/// The reason why a replica did not handle a request.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// The request did not reach the replica.
    #[error("cannot be reached ({0})")]
    Unreachable(String),
    /// The connection failed, and the request may have reached the replica.
    #[error("failed before it responded ({0})")]
    Interrupted(String),
    /// The replica is stopping, or its queue is full.
    #[error("refused the request ({0})")]
    Rejected(String),
    /// A different workload is listening at the replica's address.
    #[error("is not of this endpoint any more")]
    WrongWorkload,
}

/// Sends requests to replicas.
pub(crate) struct ReplicaClient {
    pool: ConnectionPool,
}

impl ReplicaClient {
    /// Uses this host's certificate if there is one.
    pub(crate) fn new(tls: &TlsSection) -> Result<Self, TlsError> {
        Ok(Self { pool: ConnectionPool::new(tls)? })
    }

    /// Sends the request to `slot`'s replica. The slot is released when the response body finishes.
    #[expect(clippy::result_large_err, reason = "the response is about as large")]
    pub(crate) async fn forward(
        &self,
        slot: ReplicaSlot,
        replica_request: &ReplicaRequest,
    ) -> Result<Response, (ReplicaSlot, ReplicaError)> {
        match self.send(&slot, replica_request).await {
            Ok(response) => Ok(into_client_response(response, slot)),
            Err(failure) => Err((slot, failure)),
        }
    }

    async fn send(
        &self,
        slot: &ReplicaSlot,
        replica_request: &ReplicaRequest,
    ) -> Result<Response<Incoming>, ReplicaError> {
        let address = slot.replica.address;
        let path: Uri = replica_request
            .path
            .parse()
            .map_err(|error| ReplicaError::Unreachable(format!("{error}")))?;
        let host = HeaderValue::from_str(&address.to_string())
            .map_err(|error| ReplicaError::Unreachable(format!("{error}")))?;
        let build_request = || {
            let mut request = Request::new(Body::from(replica_request.body.clone()));
            *request.method_mut() = replica_request.method.clone();
            *request.uri_mut() = path.clone();
            *request.headers_mut() = replica_request.headers.clone();
            request.headers_mut().insert(header::HOST, host.clone());
            request
        };

        let response = self.pool.send(address, build_request).await?;
        // This rejection comes from the HTTP library, which does not add the workload header.
        let is_header_overflow = response.status() == StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
        let is_expected_workload = response
            .headers()
            .get(ENDPOINT_HEADER)
            .is_some_and(|name| *name == slot.replica.workload);
        if !is_expected_workload && !is_header_overflow {
            return Err(ReplicaError::WrongWorkload);
        }
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            return Err(ReplicaError::Rejected(read_rejection_message(response).await));
        }
        Ok(response)
    }
}

/// Sends a single request, built by `request`, to a replica.
///
/// # Errors
/// Returns the reason if the replica does not respond.
pub async fn send_to_replica(
    tls: &TlsSection,
    address: SocketAddr,
    request: impl Fn() -> Request<Body>,
) -> Result<Response, ReplicaRequestError> {
    let pool = ConnectionPool::new(tls)?;
    let response = pool.send(address, request).await?;
    Ok(response.map(Body::new))
}

async fn read_rejection_message(response: Response<Incoming>) -> String {
    let body = Body::new(response.into_body());
    let bytes = axum::body::to_bytes(body, MAX_REJECTION_BYTES).await.unwrap_or_default();
    let json: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
    json["error"].as_str().or(json["error"]["message"].as_str()).unwrap_or("busy").to_owned()
}

fn into_client_response(replica_response: Response<Incoming>, slot: ReplicaSlot) -> Response {
    let (head, inner) = replica_response.into_parts();
    let mut headers = head.headers;
    drop_hop_headers(&mut headers);
    for (name, text) in
        [(REPLICA_HEADER, &slot.replica.id), (VARIANT_HEADER, &slot.replica.variant)]
    {
        if let Ok(value) = HeaderValue::from_str(text) {
            headers.insert(name, value);
        }
    }

    let mut response =
        Response::new(Body::new(ReplicaResponseBody { inner, error: None, _slot: slot }));
    *response.status_mut() = head.status;
    *response.headers_mut() = headers;
    response
}

/// A replica's response body, which holds the request's slot until it finishes.
struct ReplicaResponseBody {
    inner: Incoming,
    /// The reason, if the body was cut off.
    error: Option<String>,
    _slot: ReplicaSlot,
}

impl HttpBody for ReplicaResponseBody {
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
            Some(Ok(frame)) => match stream_errors::trailer_reason(&frame) {
                None => return Poll::Ready(Some(Ok(frame))),
                reason => reason,
            },
            Some(Err(error)) => Some(format!("the connection to the replica was closed: {error}")),
        };
        // Yield once, so that the data before the error is flushed first.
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
    Send(#[from] ReplicaError),
}

api::error_into_message!(ReplicaRequestError);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hop_by_hop_headers_and_the_token_are_not_forwarded() {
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

        let replica_request = ReplicaRequest::new(Method::POST, "/".into(), headers, Bytes::new());
        let mut remaining: Vec<&str> =
            replica_request.headers.keys().map(HeaderName::as_str).collect();
        remaining.sort_unstable();
        assert_eq!(remaining, ["accept", "content-encoding", "te"]);
    }
}
