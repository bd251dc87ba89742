//! The connections to the replicas. They are kept for the next request.
//!
//! The pool of `hyper-util` can't be used: if a replica closes a connection in the moment in which
//! a request gets it, the request can wait for ever. The cause is that a channel of tokio can keep a
//! message that arrives while its receiver is dropped. Here no request outlives its connection.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::config::TlsSection;
use api::lock;
use api::protocol::tls::{TlsError, member_name};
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

use crate::forward::Failure;
use crate::tls::caller_tls;

/// Time limit for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The same with TLS. A host may accept connections while the replica does nothing.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// An answer may take any time, so TCP checks whether the replica's host still exists after a
/// silence of this length …
const KEEPALIVE: Duration = Duration::from_secs(5);
/// … and so many times before the connection counts as broken.
const KEEPALIVE_RETRIES: u32 = 3;
/// Time after which idle connections are not used again. The replica closes them after 60 seconds.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// Idle connections to each replica.
const IDLE_CONNECTIONS_MAX: usize = 32;

type Idle = HashMap<SocketAddr, Vec<Connection>>;

/// Sends requests to replicas.
pub struct Pool {
    connector: HttpsConnector<HttpConnector>,
    idle: Arc<Mutex<Idle>>,
}

impl Pool {
    /// Uses this host's certificate if there is one.
    pub fn new(tls: &TlsSection) -> Result<Self, TlsError> {
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_keepalive(Some(KEEPALIVE));
        connector.set_keepalive_interval(Some(KEEPALIVE));
        connector.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
        connector.set_tcp_user_timeout(Some(KEEPALIVE * (KEEPALIVE_RETRIES + 1)));
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(caller_tls(tls)?)
            .https_or_http()
            .with_server_name_resolver(FixedServerNameResolver::new(member_name()))
            .enable_http1()
            .wrap_connector(connector);
        Ok(Self { connector, idle: Arc::default() })
    }

    /// Sends the request that `request` makes. It is made again if an idle connection was closed
    /// before the request was sent.
    pub async fn send(
        &self,
        address: SocketAddr,
        request: impl Fn() -> Request<Body>,
    ) -> Result<Response<Incoming>, Failure> {
        loop {
            let idle = self.take(address);
            let is_new = idle.is_none();
            let mut connection = match idle {
                Some(connection) => connection,
                None => self.connect(address).await?,
            };
            match connection.send(request()).await {
                Some(Ok(answer)) => {
                    self.keep(address, connection);
                    return Ok(answer);
                }
                Some(Err(error)) => return Err(Failure::Broken(innermost(&error))),
                None if is_new => {
                    return Err(Failure::Unreachable("it closed the connection".to_owned()));
                }
                None => {}
            }
        }
    }

    /// Sends a request that cannot be made again, on a connection of its own.
    pub(crate) async fn send_once(
        &self,
        address: SocketAddr,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, Failure> {
        let mut connection = self.connect(address).await?;
        let answer = connection.send(request).await;
        let answer =
            answer.ok_or_else(|| Failure::Unreachable("it closed the connection".to_owned()))?;
        answer.map_err(|error| Failure::Broken(innermost(&error)))
    }

    fn take(&self, address: SocketAddr) -> Option<Connection> {
        let mut idle = lock(&self.idle);
        let connections = idle.get_mut(&address)?;
        std::iter::from_fn(|| connections.pop()).find(Connection::is_usable)
    }

    async fn connect(&self, address: SocketAddr) -> Result<Connection, Failure> {
        lock(&self.idle).retain(|_, connections| {
            connections.retain(Connection::is_usable);
            !connections.is_empty()
        });
        let scheme = if address.ip().is_loopback() { "http" } else { "https" };
        let uri: Uri = format!("{scheme}://{address}")
            .parse()
            .map_err(|error| Failure::Unreachable(format!("{error}")))?;
        let stream = timeout(HANDSHAKE_TIMEOUT, self.connector.clone().oneshot(uri)).await;
        let stream = stream
            .map_err(|_| Failure::Unreachable("it does not answer".to_owned()))?
            .map_err(|error| Failure::Unreachable(innermost(&*error)))?;
        let unreachable = |error| Failure::Unreachable(innermost(&error));
        let (mut sender, connection) = handshake(stream).await.map_err(unreachable)?;
        let closed = CancellationToken::new();
        let guard = closed.clone().drop_guard();
        tokio::spawn(async move {
            // The request gets the error.
            let _ = connection.with_upgrades().await;
            drop(guard);
        });
        sender.ready().await.map_err(unreachable)?;
        Ok(Connection { sender, closed, last_use: Instant::now() })
    }

    /// Keeps the connection when the answer has been read.
    fn keep(&self, address: SocketAddr, mut connection: Connection) {
        let put_back = move |idle: &Mutex<Idle>, mut connection: Connection| {
            connection.last_use = Instant::now();
            let mut idle = lock(idle);
            let connections = idle.entry(address).or_default();
            if connections.len() < IDLE_CONNECTIONS_MAX {
                connections.push(connection);
            }
        };
        // A short answer has arrived whole with its head.
        if connection.sender.is_ready() {
            return put_back(&self.idle, connection);
        }
        let idle = Arc::clone(&self.idle);
        tokio::spawn(async move {
            if connection.sender.ready().await.is_ok() {
                put_back(&idle, connection);
            }
        });
    }
}

struct Connection {
    sender: SendRequest<Body>,
    /// Cancelled after the last answer or error was delivered.
    closed: CancellationToken,
    last_use: Instant,
}

impl Connection {
    fn is_usable(&self) -> bool {
        !self.sender.is_closed() && self.last_use.elapsed() < IDLE_MAX
    }

    /// `None`: the connection was closed before the request was sent.
    async fn send(
        &mut self,
        request: Request<Body>,
    ) -> Option<Result<Response<Incoming>, hyper::Error>> {
        let mut answer = pin!(unconstrained(self.sender.send_request(request)));
        let answer = tokio::select! {
            biased;
            answer = &mut answer => answer,
            () = self.closed.cancelled() => answer.now_or_never()?,
        };
        match answer {
            Err(error) if error.is_canceled() => None,
            answer => Some(answer),
        }
    }
}

fn innermost(error: &dyn std::error::Error) -> String {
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
    async fn a_connection_is_kept_for_the_next_request() {
        const REQUESTS: usize = 3;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("an address");
        let serve = async {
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
        let _ = rustls::crypto::ring::default_provider().install_default();
        let pool = Pool::new(&TlsSection::default()).expect("no certificates");
        let ask = async {
            for _ in 0..REQUESTS {
                let answer = pool.send(address, || Request::new(Body::empty())).await;
                assert_eq!(answer.expect("an answer").status(), 204);
                while pool.idle.lock().expect("no panic").get(&address).is_none_or(Vec::is_empty) {
                    tokio::task::yield_now().await;
                }
            }
        };
        let both = async { tokio::join!(serve, ask) };
        timeout(Duration::from_secs(60), both).await.expect("one connection");
    }
}
