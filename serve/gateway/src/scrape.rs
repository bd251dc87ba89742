//! The port at which a worker answers `/metrics`, with the same rules for callers as the port of a coordinator. A worker
//! with its own identity must never be sent the token, so its callers show the certificate of a host instead.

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
use crate::connection::{self, Certified, ConnectionLimits, Encrypted};
use crate::prometheus::{Expose, Exposition};
use crate::tls::{coordinator_tls, front_tls};

/// Number of ports that are tried. Workers on the same host have the same settings.
const PORTS_MAX: u16 = 64;
const CONNECTIONS_MAX: usize = 32;

/// Answers in the background until `shutdown`, at `listen` or the next free port. Returns the address.
///
/// # Errors
/// The reason why it cannot listen.
pub async fn serve_metrics(
    listen: SocketAddr,
    tls: &TlsSection,
    token: Secret,
    expose: Arc<Expose>,
    shutdown: CancellationToken,
) -> Result<SocketAddr, MetricsServerError> {
    let has_identity = store::WorkerKey::parse(token.reveal()).is_some();
    let mut limits = ConnectionLimits::new(CONNECTIONS_MAX, Duration::ZERO);
    if !listen.ip().is_loopback() {
        let config = if has_identity { coordinator_tls(tls) } else { front_tls(tls) };
        limits.tls = Some(config?);
    }
    let listener = bind(listen).await?;
    let address = listener.local_addr()?;
    let metrics = move || {
        let mut page = Exposition::default();
        expose(&mut page);
        std::future::ready(page)
    };
    let router = Router::new().route("/metrics", get(metrics));
    let router = match has_identity {
        true => router.layer(from_fn(ask_for_certificate)),
        false => router.layer(from_fn_with_state(
            Arc::new((store::SigningKeys::of_token(token), None::<Arc<dyn crate::Directory>>)),
            access::check,
        )),
    };
    tokio::spawn(connection::serve(listener, router, limits, shutdown));
    Ok(address)
}

/// Only on loopback is there no TLS.
async fn ask_for_certificate(request: Request, next: Next) -> Response {
    let shown = request.extensions();
    match shown.get::<Encrypted>().is_none() || shown.get::<Certified>().is_some() {
        true => next.run(request).await,
        false => access::unauthorized(
            "this worker has no token: show a certificate of `cluster certs --hosts`",
        ),
    }
}

async fn bind(listen: SocketAddr) -> Result<TcpListener, MetricsServerError> {
    let last = listen.port().saturating_add(PORTS_MAX - 1);
    for port in listen.port()..=last {
        match TcpListener::bind((listen.ip(), port)).await {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            bound => return Ok(bound?),
        }
    }
    Err(MetricsServerError::PortsInUse { last_port: last })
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
