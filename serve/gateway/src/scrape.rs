//! Serves a worker's `/metrics`. Clients normally authenticate with the cluster token, as on a
//! coordinator's port. A worker that has its own key must never see that token, so its clients
//! present a host certificate instead.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::Secret;
use api::config::TlsSection;
use api::protocol::tls::TlsError;
use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::get;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::access;
use crate::connection::{self, ClusterCertified, ConnectionLimits, EncryptedTransport};
use crate::prometheus::{MetricsPage, WriteMetricsFn};
use crate::tls::{coordinator_tls, frontend_tls};

/// Several ports are tried because workers on the same host share their settings.
const MAX_PORT_ATTEMPTS: u16 = 64;
const MAX_CONNECTIONS: usize = 32;

/// Serves in the background until `shutdown`, on `listen_address` or the next free port. Returns
/// the bound address.
///
/// # Errors
/// Fails if TLS cannot be set up or no port can be bound.
pub async fn serve_metrics(
    listen_address: SocketAddr,
    tls: &TlsSection,
    token: Secret,
    write_metrics: Arc<WriteMetricsFn>,
    shutdown: CancellationToken,
) -> Result<SocketAddr, MetricsServerError> {
    let has_worker_key = store::WorkerKey::parse(token.reveal()).is_some();
    let mut limits = ConnectionLimits::new(MAX_CONNECTIONS, Duration::ZERO);
    if !listen_address.ip().is_loopback() {
        let config = if has_worker_key { coordinator_tls(tls) } else { frontend_tls(tls) };
        limits.tls = Some(config?);
    }

    let listener = bind_free_port(listen_address).await?;
    let address = listener.local_addr()?;

    let metrics = move || {
        let mut page = MetricsPage::default();
        write_metrics(&mut page);
        std::future::ready(page)
    };
    let router = Router::new().route("/metrics", get(metrics));
    let router = match has_worker_key {
        true => router.layer(from_fn(require_certificate)),
        false => router.layer(from_fn_with_state(
            Arc::new((
                store::SigningKeys::from_token(token),
                None::<Arc<dyn crate::EndpointDirectory>>,
            )),
            access::authorize_request,
        )),
    };

    tokio::spawn(connection::serve(listener, router, limits, shutdown));
    Ok(address)
}

/// Requires a certificate on TLS connections. Only loopback listeners have no TLS.
async fn require_certificate(request: Request, next: Next) -> Response {
    let extensions = request.extensions();
    match extensions.get::<EncryptedTransport>().is_none()
        || extensions.get::<ClusterCertified>().is_some()
    {
        true => next.run(request).await,
        false => access::unauthorized(
            "this worker has no token: present a certificate from `cluster certs --hosts`",
        ),
    }
}

async fn bind_free_port(listen_address: SocketAddr) -> Result<TcpListener, MetricsServerError> {
    let last_port = listen_address.port().saturating_add(MAX_PORT_ATTEMPTS - 1);
    for port in listen_address.port()..=last_port {
        match TcpListener::bind((listen_address.ip(), port)).await {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            result => return Ok(result?),
        }
    }
    Err(MetricsServerError::PortsInUse { last_port })
}

/// The Prometheus metrics server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum MetricsServerError {
    /// The TLS settings cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The socket cannot be opened.
    #[error(transparent)]
    Listen(#[from] std::io::Error),
    /// Every port in the range is taken.
    #[error("all ports up to {last_port} are in use")]
    PortsInUse {
        /// The last port that was tried.
        last_port: u16,
    },
}
