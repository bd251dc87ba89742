//! Proxies requests and WebSockets to one server unchanged. Coordinators and workers use this to
//! reach apps, such as notebook servers.

use std::net::SocketAddr;
use std::sync::Arc;

use api::config::TlsSection;
use api::protocol::tls::TlsError;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, Version, header};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::sync::Semaphore;

use crate::forward::{ReplicaError, drop_hop_headers};
use crate::pool::ConnectionPool;

/// WebSockets need their own limit, because an upgraded connection no longer counts towards its
/// listener's limit.
const MAX_WEBSOCKETS: usize = 1_024;

/// Forwards to servers on this host, and over TLS to servers on other hosts.
pub struct ReverseProxy {
    pool: ConnectionPool,
    websocket_permits: Arc<Semaphore>,
}

impl ReverseProxy {
    /// Uses this host's certificate if there is one.
    ///
    /// # Errors
    /// Fails if the certificate cannot be used.
    pub fn new(tls: &TlsSection) -> Result<Self, TlsError> {
        Ok(Self {
            pool: ConnectionPool::new(tls)?,
            websocket_permits: Arc::new(Semaphore::new(MAX_WEBSOCKETS)),
        })
    }

    /// Sends a request once. Both bodies are streamed.
    ///
    /// # Errors
    /// Fails if there is no response, or too many WebSockets are open.
    pub async fn forward(
        &self,
        address: SocketAddr,
        mut request: Request,
    ) -> Result<Response, ReplicaError> {
        let upgrade_header = request.headers().get(header::UPGRADE);
        let is_websocket =
            upgrade_header.is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket"));
        let client_upgrade =
            request.extensions_mut().remove::<OnUpgrade>().filter(|_| is_websocket);
        let permit = client_upgrade
            .as_ref()
            .map(|_| Arc::clone(&self.websocket_permits).try_acquire_owned());
        let permit = permit.transpose().map_err(|_| {
            ReplicaError::Rejected(format!("{MAX_WEBSOCKETS} WebSockets are open: close some tabs"))
        })?;

        // HTTP/2 carries the host in the URI.
        let host = request.uri().authority().and_then(|it| HeaderValue::from_str(it.as_str()).ok());
        let host = host.unwrap_or(HeaderValue::from_static("localhost"));
        request.headers_mut().entry(header::HOST).or_insert(host);
        *request.uri_mut() =
            request.uri().path_and_query().cloned().map(Uri::from).unwrap_or_default();
        *request.version_mut() = Version::HTTP_11;
        // This server has already handled `Expect`.
        request.headers_mut().remove(header::EXPECT);
        set_hop_headers(request.headers_mut(), client_upgrade.is_some());

        let mut response = self.pool.send_once(address, request).await?;
        *response.version_mut() = Version::HTTP_11;
        let is_switching = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        set_hop_headers(response.headers_mut(), is_switching);

        if let Some(client) = client_upgrade.filter(|_| is_switching) {
            let server = hyper::upgrade::on(&mut response);
            tokio::spawn(async move {
                if let (Ok(client), Ok(server)) = (client.await, server.await) {
                    let mut client = TokioIo::new(client);
                    let mut server = TokioIo::new(server);
                    // If one side fails, the other sees its connection end.
                    let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                }
                drop(permit);
            });
        }

        Ok(response.map(Body::new))
    }
}

fn set_hop_headers(headers: &mut HeaderMap, is_websocket: bool) {
    drop_hop_headers(headers);
    if is_websocket {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    }
}
