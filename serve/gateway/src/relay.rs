//! Passes requests and WebSockets on to one server as they are. Coordinators and workers reach apps with it.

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

use crate::forward::{Failure, drop_hop_headers};
use crate::pool::Pool;

/// WebSockets at the same time. They no longer count as connections of their listener.
const SOCKETS_MAX: usize = 1_024;

/// The way to servers on this host, and over TLS to those on others.
pub struct Relay {
    pool: Pool,
    sockets: Arc<Semaphore>,
}

impl Relay {
    /// Uses this host's certificate if there is one.
    ///
    /// # Errors
    /// If it cannot be used.
    pub fn new(tls: &TlsSection) -> Result<Self, TlsError> {
        Ok(Self { pool: Pool::new(tls)?, sockets: Arc::new(Semaphore::new(SOCKETS_MAX)) })
    }

    /// Sends a request once. Both bodies are streamed.
    ///
    /// # Errors
    /// Why there is no answer.
    pub async fn pass(&self, to: SocketAddr, mut request: Request) -> Result<Response, Failure> {
        let wanted = request.headers().get(header::UPGRADE);
        let is_socket = wanted.is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket"));
        let caller = request.extensions_mut().remove::<OnUpgrade>().filter(|_| is_socket);
        let place = caller.as_ref().map(|_| Arc::clone(&self.sockets).try_acquire_owned());
        let place = place.transpose().map_err(|_| {
            Failure::Refused(format!("{SOCKETS_MAX} WebSockets are open: close some tabs"))
        })?;
        // HTTP/2 has the host in the address.
        let host = request.uri().authority().and_then(|it| HeaderValue::from_str(it.as_str()).ok());
        let host = host.unwrap_or(HeaderValue::from_static("localhost"));
        request.headers_mut().entry(header::HOST).or_insert(host);
        *request.uri_mut() =
            request.uri().path_and_query().cloned().map(Uri::from).unwrap_or_default();
        *request.version_mut() = Version::HTTP_11;
        // This server has answered it.
        request.headers_mut().remove(header::EXPECT);
        set_hop_headers(request.headers_mut(), caller.is_some());

        let mut answer = self.pool.send_once(to, request).await?;
        *answer.version_mut() = Version::HTTP_11;
        let is_switching = answer.status() == StatusCode::SWITCHING_PROTOCOLS;
        set_hop_headers(answer.headers_mut(), is_switching);
        if let Some(caller) = caller.filter(|_| is_switching) {
            let server = hyper::upgrade::on(&mut answer);
            tokio::spawn(async move {
                if let (Ok(caller), Ok(server)) = (caller.await, server.await) {
                    let (mut caller, mut server) = (TokioIo::new(caller), TokioIo::new(server));
                    // If one side fails, the other sees its connection end.
                    let _ = tokio::io::copy_bidirectional(&mut caller, &mut server).await;
                }
                drop(place);
            });
        }
        Ok(answer.map(Body::new))
    }
}

fn set_hop_headers(headers: &mut HeaderMap, is_socket: bool) {
    drop_hop_headers(headers);
    if is_socket {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    }
}
