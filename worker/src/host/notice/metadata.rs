//! Requests to a metadata server: plain HTTP/1.1 on a new connection each time, limited in time and
//! size. No proxy, redirect or TLS: the answer must come from the hypervisor of this host.

use std::pin::Pin;
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::header::{ETAG, HOST};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// Largest answer.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Number of characters of an unexpected answer that are shown.
const FOUND_CHARS_MAX: usize = 80;

/// Why a source of notices cannot be read now.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Trouble(pub(crate) String);

impl Trouble {
    pub(crate) fn unexpected(path: &str, found: &str, expected: &str) -> Self {
        let found: String = found.chars().take(FOUND_CHARS_MAX).collect();
        Self(format!("`{path}` answers `{found}`, expected {expected}"))
    }
}

/// A request.
pub(crate) struct Question<'a> {
    pub(crate) method: Method,
    pub(crate) path: &'a str,
    pub(crate) headers: &'a [(&'static str, &'a str)],
    pub(crate) body: String,
    /// Time for the whole answer.
    pub(crate) limit: Duration,
}

impl<'a> Question<'a> {
    pub(crate) fn get(
        path: &'a str,
        headers: &'a [(&'static str, &'a str)],
        limit: Duration,
    ) -> Self {
        Self { method: Method::GET, path, headers, body: String::new(), limit }
    }
}

/// An answer.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) etag: Option<String>,
    pub(crate) body: String,
}

impl Answer {
    /// The body, if the request to `path` succeeded.
    pub(crate) fn success(self, path: &str) -> Result<Self, Trouble> {
        match self.status {
            200..300 => Ok(self),
            status => Err(Trouble::unexpected(path, &format!("status {status}"), "status 200")),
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
    /// The configured endpoint, or the provider's own.
    pub(crate) fn new(configured: &str, own: &str) -> Self {
        let endpoint = if configured.is_empty() { own } else { configured };
        let host = endpoint.trim_start_matches("http://").trim_end_matches('/');
        let behind_address = host.rsplit_once(']').map_or(host, |(_, port)| port);
        let has_port = behind_address.contains(':');
        Self { host: if has_port { host.to_owned() } else { format!("{host}:80") } }
    }

    pub(crate) async fn ask(&self, question: Question<'_>) -> Result<Answer, Trouble> {
        let limit = question.limit;
        let late = |_| Trouble(format!("no answer from {} within {limit:?}", self.host));
        timeout(limit, self.exchange(question)).await.map_err(late)?
    }

    async fn exchange(&self, question: Question<'_>) -> Result<Answer, Trouble> {
        let host = &self.host;
        let unreachable = |error| Trouble(format!("cannot reach {host}: {error}"));
        let protocol = |error| Trouble(format!("{host} does not answer in HTTP: {error}"));
        let stream = TcpStream::connect(host).await.map_err(unreachable)?;
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(protocol)?;
        // Closes the connection at the end of this request.
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let mut request =
            Request::builder().method(question.method).uri(question.path).header(HOST, host);
        for (name, value) in question.headers {
            request = request.header(*name, *value);
        }
        let request = request.body(question.body).map_err(|error| Trouble(error.to_string()))?;
        let response = sender.send_request(request).await;
        let (head, body) = response.map_err(protocol)?.into_parts();
        let bytes = read(body).await.map_err(protocol)?;
        let too_long = || format!("`{}` answers more than {BODY_BYTES_MAX} bytes", question.path);
        let bytes = bytes.ok_or_else(|| Trouble(too_long()))?;
        let etag = head.headers.get(ETAG).and_then(|tag| tag.to_str().ok()).map(str::to_owned);
        let body = String::from_utf8_lossy(&bytes).trim().to_owned();
        Ok(Answer { status: head.status.as_u16(), etag, body })
    }
}

/// The whole body; `None` if it is too long.
async fn read(mut body: Incoming) -> Result<Option<Vec<u8>>, hyper::Error> {
    let mut bytes = Vec::new();
    while let Some(frame) =
        std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
    {
        if let Ok(data) = frame?.into_data() {
            bytes.extend_from_slice(&data);
        }
        if bytes.len() > BODY_BYTES_MAX {
            return Ok(None);
        }
    }
    Ok(Some(bytes))
}

#[cfg(test)]
mod tests {
    use super::MetadataServer;

    #[test]
    fn an_endpoint_has_a_port() {
        for (configured, expected) in [
            ("", "169.254.169.254:80"),
            ("http://127.0.0.1:8099/", "127.0.0.1:8099"),
            ("http://metadata", "metadata:80"),
            ("http://[fd00:ec2::254]", "[fd00:ec2::254]:80"),
            ("http://[::1]:9", "[::1]:9"),
        ] {
            assert_eq!(MetadataServer::new(configured, "169.254.169.254").host, expected);
        }
    }
}
