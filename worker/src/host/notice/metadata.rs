//! A minimal client for metadata servers: plain HTTP/1.1, a new connection per request, and limits
//! on time and size. It supports no proxies, redirects or TLS, because the response must come from
//! this host's hypervisor.

use std::pin::Pin;
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::header::{ETAG, HOST};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// The size limit for a response body.
const MAX_BODY_BYTES: usize = 64 << 10;
/// How many characters of an unexpected response appear in the error.
const MAX_EXCERPT_CHARS: usize = 80;

/// A failure to read a notice source.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct MetadataError(pub(crate) String);

impl MetadataError {
    pub(crate) fn unexpected(path: &str, actual: &str, expected: &str) -> Self {
        let actual: String = actual.chars().take(MAX_EXCERPT_CHARS).collect();
        Self(format!("`{path}` returned `{actual}`, expected {expected}"))
    }
}

/// A request to a metadata server.
pub(crate) struct MetadataRequest<'a> {
    pub(crate) method: Method,
    pub(crate) path: &'a str,
    pub(crate) headers: &'a [(&'static str, &'a str)],
    pub(crate) body: String,
    /// The timeout for the whole response.
    pub(crate) time_limit: Duration,
}

impl<'a> MetadataRequest<'a> {
    pub(crate) fn get(
        path: &'a str,
        headers: &'a [(&'static str, &'a str)],
        time_limit: Duration,
    ) -> Self {
        Self { method: Method::GET, path, headers, body: String::new(), time_limit }
    }
}

/// A response from a metadata server.
#[derive(Debug)]
pub(crate) struct MetadataResponse {
    pub(crate) status: u16,
    pub(crate) etag: Option<String>,
    pub(crate) body: String,
}

impl MetadataResponse {
    /// Returns the response if its status is 2xx, and otherwise an error that names `path`.
    pub(crate) fn error_for_status(self, path: &str) -> Result<Self, MetadataError> {
        match self.status {
            200..300 => Ok(self),
            status => {
                Err(MetadataError::unexpected(path, &format!("status {status}"), "status 200"))
            }
        }
    }
}

/// A metadata server.
#[derive(Clone, Debug)]
pub(crate) struct MetadataServer {
    /// Host and port.
    host: String,
}

impl MetadataServer {
    /// Uses `configured_endpoint`, falling back to the provider's `default_host` if none is
    /// configured.
    pub(crate) fn new(configured_endpoint: &str, default_host: &str) -> Self {
        let endpoint =
            if configured_endpoint.is_empty() { default_host } else { configured_endpoint };
        let host = endpoint.trim_start_matches("http://").trim_end_matches('/');
        let after_ipv6_literal = host.rsplit_once(']').map_or(host, |(_, port)| port);
        let has_port = after_ipv6_literal.contains(':');
        Self { host: if has_port { host.to_owned() } else { format!("{host}:80") } }
    }

    pub(crate) async fn send(
        &self,
        metadata_request: MetadataRequest<'_>,
    ) -> Result<MetadataResponse, MetadataError> {
        let time_limit = metadata_request.time_limit;
        let timeout_error =
            |_| MetadataError(format!("no response from {} within {time_limit:?}", self.host));
        timeout(time_limit, self.exchange(metadata_request)).await.map_err(timeout_error)?
    }

    async fn exchange(
        &self,
        metadata_request: MetadataRequest<'_>,
    ) -> Result<MetadataResponse, MetadataError> {
        let host = &self.host;
        let connect_error = |error| MetadataError(format!("cannot reach {host}: {error}"));
        let protocol_error =
            |error| MetadataError(format!("{host} does not respond in HTTP: {error}"));

        let stream = TcpStream::connect(host).await.map_err(connect_error)?;
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(protocol_error)?;
        // Closes the connection at the end of this request.
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));

        let mut request = Request::builder()
            .method(metadata_request.method)
            .uri(metadata_request.path)
            .header(HOST, host);
        for (name, value) in metadata_request.headers {
            request = request.header(*name, *value);
        }
        let request = request
            .body(metadata_request.body)
            .map_err(|error| MetadataError(error.to_string()))?;

        let response = sender.send_request(request).await;
        let (head, body) = response.map_err(protocol_error)?.into_parts();
        let bytes = read_body(body).await.map_err(protocol_error)?;
        let too_long =
            || format!("`{}` returned more than {MAX_BODY_BYTES} bytes", metadata_request.path);
        let bytes = bytes.ok_or_else(|| MetadataError(too_long()))?;

        let etag = head.headers.get(ETAG).and_then(|tag| tag.to_str().ok()).map(str::to_owned);
        let body = String::from_utf8_lossy(&bytes).trim().to_owned();
        Ok(MetadataResponse { status: head.status.as_u16(), etag, body })
    }
}

/// Reads the whole body. Returns `None` if it is too long.
async fn read_body(mut body: Incoming) -> Result<Option<Vec<u8>>, hyper::Error> {
    let mut bytes = Vec::new();
    while let Some(frame) =
        std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
    {
        if let Ok(data) = frame?.into_data() {
            bytes.extend_from_slice(&data);
        }
        if bytes.len() > MAX_BODY_BYTES {
            return Ok(None);
        }
    }
    Ok(Some(bytes))
}

#[cfg(test)]
mod tests {
    use super::MetadataServer;

    #[test]
    fn endpoint_defaults_to_port_80() {
        for (configured_endpoint, expected) in [
            ("", "169.254.169.254:80"),
            ("http://127.0.0.1:8099/", "127.0.0.1:8099"),
            ("http://metadata", "metadata:80"),
            ("http://[fd00:ec2::254]", "[fd00:ec2::254]:80"),
            ("http://[::1]:9", "[::1]:9"),
        ] {
            assert_eq!(MetadataServer::new(configured_endpoint, "169.254.169.254").host, expected);
        }
    }
}
