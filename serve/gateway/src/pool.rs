//! Pools HTTP connections to replicas.
//!
//! The `hyper-util` pool is unsuitable: if a replica closes a connection just as a request checks
//! it out, the request can hang forever, because a tokio channel can retain a message that arrives
//! while its receiver is being dropped. Here no request outlives its connection.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::config::TlsSection;
use api::lock;
use api::protocol::tls::{TlsError, cluster_server_name};
use axum::body::Body;
use axum::http::{Request, Response, Uri};
use futures::FutureExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use tokio::task::unconstrained;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use crate::forward::ReplicaError;
use crate::tls::replica_client_tls;

/// Time limit for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit including the TLS handshake. A host may accept connections while the replica hangs.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Responses have no time limit, so TCP probes the replica's host after this much silence.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of failed probes after which the connection counts as broken.
const KEEPALIVE_RETRIES: u32 = 3;
/// Connections idle for longer are not reused. The replica closes them after 60 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of idle connections per replica.
const MAX_IDLE_CONNECTIONS: usize = 32;

type IdleConnections = HashMap<SocketAddr, Vec<Connection>>;

/// Sends requests to replicas.
pub struct ConnectionPool {
    connector: HttpsConnector<HttpConnector>,
    idle_connections: Arc<Mutex<IdleConnections>>,
}

impl ConnectionPool {
    /// Creates a pool that uses this host's certificate, if there is one.
    pub fn new(tls: &TlsSection) -> Result<Self, TlsError> {
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_keepalive(Some(KEEPALIVE_INTERVAL));
        connector.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
        connector.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
        connector.set_tcp_user_timeout(Some(KEEPALIVE_INTERVAL * (KEEPALIVE_RETRIES + 1)));

        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(replica_client_tls(tls)?)
            .https_or_http()
            .with_server_name_resolver(FixedServerNameResolver::new(cluster_server_name()))
            .enable_http1()
            .wrap_connector(connector);
        Ok(Self { connector, idle_connections: Arc::default() })
    }

    /// Sends a request. Calls `build_request` again if an idle connection closed before the request
    /// was sent.
    pub async fn send(
        &self,
        address: SocketAddr,
        build_request: impl Fn() -> Request<Body>,
    ) -> Result<Response<Incoming>, ReplicaError> {
        loop {
            let idle_connection = self.take_idle(address);
            let is_new = idle_connection.is_none();
            let mut connection = match idle_connection {
                Some(connection) => connection,
                None => self.connect(address).await?,
            };

            match connection.send(build_request()).await {
                Some(Ok(response)) => {
                    self.release(address, connection);
                    return Ok(response);
                }
                Some(Err(error)) => {
                    return Err(ReplicaError::Interrupted(root_cause_message(&error)));
                }
                None if is_new => {
                    return Err(ReplicaError::Unreachable("it closed the connection".to_owned()));
                }
                None => {}
            }
        }
    }

    /// Sends a request that cannot be replayed, on a dedicated connection.
    pub(crate) async fn send_once(
        &self,
        address: SocketAddr,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, ReplicaError> {
        let mut connection = self.connect(address).await?;
        let response = connection.send(request).await;
        let response = response
            .ok_or_else(|| ReplicaError::Unreachable("it closed the connection".to_owned()))?;
        response.map_err(|error| ReplicaError::Interrupted(root_cause_message(&error)))
    }

    fn take_idle(&self, address: SocketAddr) -> Option<Connection> {
        let mut idle_connections = lock(&self.idle_connections);
        let connections = idle_connections.get_mut(&address)?;
        std::iter::from_fn(|| connections.pop()).find(Connection::is_usable)
    }

    async fn connect(&self, address: SocketAddr) -> Result<Connection, ReplicaError> {
        lock(&self.idle_connections).retain(|_, connections| {
            connections.retain(Connection::is_usable);
            !connections.is_empty()
        });

        let scheme = if address.ip().is_loopback() { "http" } else { "https" };
        let uri: Uri = format!("{scheme}://{address}")
            .parse()
            .map_err(|error| ReplicaError::Unreachable(format!("{error}")))?;
        let stream = timeout(HANDSHAKE_TIMEOUT, self.connector.clone().oneshot(uri)).await;
        let stream = stream
            .map_err(|_| ReplicaError::Unreachable("it does not respond".to_owned()))?
            .map_err(|error| ReplicaError::Unreachable(root_cause_message(&*error)))?;

        let unreachable_error = |error| ReplicaError::Unreachable(root_cause_message(&error));
        let (mut sender, connection) = handshake(stream).await.map_err(unreachable_error)?;
        let closed_signal = CancellationToken::new();
        let guard = closed_signal.clone().drop_guard();
        tokio::spawn(async move {
            // A connection error is also reported to the pending request, so it can be ignored
            // here.
            let _ = connection.with_upgrades().await;
            drop(guard);
        });

        sender.ready().await.map_err(unreachable_error)?;
        Ok(Connection { sender, closed_signal, last_used_at: Instant::now() })
    }

    /// Returns the connection to the pool once the response has been read.
    fn release(&self, address: SocketAddr, mut connection: Connection) {
        let put_back = move |idle_connections: &Mutex<IdleConnections>,
                             mut connection: Connection| {
            connection.last_used_at = Instant::now();
            let mut idle_connections = lock(idle_connections);
            let connections = idle_connections.entry(address).or_default();
            if connections.len() < MAX_IDLE_CONNECTIONS {
                connections.push(connection);
            }
        };

        // A short response arrives in full together with its headers.
        if connection.sender.is_ready() {
            return put_back(&self.idle_connections, connection);
        }

        let idle_connections = Arc::clone(&self.idle_connections);
        tokio::spawn(async move {
            if connection.sender.ready().await.is_ok() {
                put_back(&idle_connections, connection);
            }
        });
    }
}

struct Connection {
    sender: SendRequest<Body>,
    /// Cancelled after the last response or error has been delivered.
    closed_signal: CancellationToken,
    last_used_at: Instant,
}

impl Connection {
    fn is_usable(&self) -> bool {
        !self.sender.is_closed() && self.last_used_at.elapsed() < IDLE_TIMEOUT
    }

    /// Returns `None` if the connection closed before the request was sent.
    async fn send(
        &mut self,
        request: Request<Body>,
    ) -> Option<Result<Response<Incoming>, hyper::Error>> {
        let mut response = pin!(unconstrained(self.sender.send_request(request)));
        let response = tokio::select! {
            biased;
            response = &mut response => response,
            () = self.closed_signal.cancelled() => response.now_or_never()?,
        };

        match response {
            Err(error) if error.is_canceled() => None,
            response => Some(response),
        }
    }
}

fn root_cause_message(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn connection_is_reused() {
        const REQUESTS: usize = 3;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("an address");
        let server = async {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            for _ in 0..REQUESTS {
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(stream.read_u8().await.expect("a request"));
                }
                stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.expect("written");
            }
            stream
        };

        api::protocol::tls::install_crypto_provider();
        let pool = ConnectionPool::new(&TlsSection::default()).expect("no certificates");
        let client = async {
            for _ in 0..REQUESTS {
                let response = pool.send(address, || Request::new(Body::empty())).await;
                assert_eq!(response.expect("an answer").status(), 204);
                while pool
                    .idle_connections
                    .lock()
                    .expect("no panic")
                    .get(&address)
                    .is_none_or(Vec::is_empty)
                {
                    tokio::task::yield_now().await;
                }
            }
        };

        let exchange = async { tokio::join!(server, client) };
        timeout(Duration::from_secs(60), exchange).await.expect("one connection");
    }
}
