//! Accepts connections for every coordinator and replica listener. Limits their number, and how
//! long a peer may take to send a request or read a response.
//!
//! Replicas accept HTTP/1.1 only, the gateway also HTTP/2. gRPC uses HTTP/2. The time to read a body is
//! limited in `body`.

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::ConnectInfo;
use futures::future;
use hyper::Request;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ServerConfig;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use crate::connection_slots::{ConnectionSlot, ConnectionSlots, RequestGuard};
use crate::local_peer::ConnectionEnds;
use crate::request_body::discard_on_drop;
use crate::request_id;

/// The time limit for a new connection's TLS handshake or HTTP/2 detection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for a request's headers. It includes the idle time between requests, and load
/// balancers commonly keep idle connections for this long.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// A peer that reads none of its response for this long is disconnected.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// An HTTP/2 connection accepts no more requests after this age. HTTP/2 has no header timeout, so
/// an idle connection would otherwise stay open forever. The client reconnects without losing
/// requests.
const HTTP2_MAX_AGE: Duration = Duration::from_secs(600);
/// The interval and timeout of HTTP/2 keep-alive pings.
const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(20);
/// Limits concurrent requests per HTTP/2 connection. The limit is high because a coordinator
/// forwards all its clients' commands over a single connection.
const HTTP2_MAX_STREAMS: u32 = 1024;
/// The size of a connection's read buffer. Longer headers are rejected.
const READ_BUFFER_BYTES: usize = 64 << 10;
/// The delay after `accept` runs out of file descriptors or memory, which gives other connections
/// time to close.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The limits of a server's connections.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    /// The maximum number of connections. Beyond it, idle ones are closed.
    pub max_connections: usize,
    /// How long running requests may continue once the server stops.
    pub drain_timeout: Duration,
    /// The time limit for a request's headers.
    pub header_timeout: Duration,
    /// A caller that reads none of its response for this long is disconnected.
    pub stall_timeout: Duration,
    /// Certificates. Without them connections are plain text.
    pub tls: Option<Arc<ServerConfig>>,
    /// The age after which an HTTP/2 connection accepts no more requests. `None` means no limit.
    pub http2_max_age: Option<Duration>,
    /// The interval and timeout of HTTP/2 keep-alive pings.
    pub http2_ping_interval: Duration,
    /// Whether plain-text connections may use HTTP/2. With TLS, the TLS configuration decides.
    pub http2: bool,
}

impl ConnectionLimits {
    /// Creates limits for plaintext HTTP/1.1 with the default timeouts.
    pub fn new(max_connections: usize, drain_timeout: Duration) -> Self {
        Self {
            max_connections,
            drain_timeout,
            header_timeout: HEADER_TIMEOUT,
            stall_timeout: STALL_TIMEOUT,
            tls: None,
            http2_max_age: Some(HTTP2_MAX_AGE),
            http2_ping_interval: HTTP2_PING_INTERVAL,
            http2: false,
        }
    }
}

/// Serves until `shutdown` is cancelled. Running requests then get the drain timeout to finish, and
/// each new connection gets a single response. Handlers receive the caller's address as
/// [`ConnectInfo`].
pub fn serve(
    listener: TcpListener,
    router: Router,
    limits: ConnectionLimits,
    shutdown: CancellationToken,
) -> future::BoxFuture<'static, ()> {
    // Boxing compiles the HTTP server only once, at this crate's optimisation level.
    Box::pin(accept_loop(listener, router, limits, shutdown))
}

async fn accept_loop(
    listener: TcpListener,
    router: Router,
    limits: ConnectionLimits,
    shutdown: CancellationToken,
) {
    // Finalize the router once. Otherwise axum rebuilds each handler's layers for every request.
    let router = router.with_state(());
    let slots = ConnectionSlots::new(limits.max_connections);
    // This future persists across iterations, because it may hold a connection that is waiting for
    // a slot.
    let mut next_connection = pin!(accept(Some(listener), &slots));

    // Connections accepted after `shutdown` are tracked separately. The listener closes once the
    // older ones finish; waiting for the new ones too would keep it open forever under load.
    let mut connections = JoinSet::new();
    let mut late_connections = JoinSet::new();
    let mut drain_deadline = None;

    loop {
        if drain_deadline.is_some() && connections.is_empty() {
            // Closes the listener.
            next_connection.set(accept(None, &slots));
            if late_connections.is_empty() {
                return;
            }
        }

        tokio::select! {
            (listener, stream, peer, slot) = &mut next_connection => {
                next_connection.set(accept(Some(listener), &slots));
                let connection = Connection { stream, peer, shutdown: shutdown.clone(), slot };
                let group = if drain_deadline.is_some() { &mut late_connections } else { &mut connections };
                group.spawn(connection.serve(router.clone(), limits.clone()));
            }
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            Some(_) = late_connections.join_next(), if !late_connections.is_empty() => {}
            () = shutdown.cancelled(), if drain_deadline.is_none() => {
                drain_deadline = Some(Instant::now() + limits.drain_timeout);
            }
            () = sleep_until(drain_deadline.unwrap_or_else(Instant::now)), if drain_deadline.is_some() => {
                tracing::warn!(
                    connections = connections.len(),
                    "stopped while requests were still running: the drain timeout expired"
                );
                return;
            }
        }
    }
}

/// Accepts a connection, waits for a free slot, and hands the listener back. Never completes if
/// `listener` is `None`.
async fn accept(
    listener: Option<TcpListener>,
    slots: &Arc<ConnectionSlots>,
) -> (TcpListener, TcpStream, SocketAddr, Arc<ConnectionSlot>) {
    let Some(listener) = listener else { return std::future::pending().await };
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                let slot = slots.acquire(peer.ip()).await;
                return (listener, stream, peer, Arc::new(slot));
            }
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}

/// A request extension: the sender presented a cluster certificate other than a worker's.
#[derive(Clone, Copy, Debug)]
pub struct ClusterCertified;

/// A request extension with the DER-encoded worker certificate that the sender presented. It does
/// not prove that the sender is a worker: tasks running on the worker can read the certificate, and
/// it may be revoked.
#[derive(Clone, Debug)]
pub struct WorkerCertificate(pub Arc<[u8]>);

/// A request extension: the request arrived over TLS.
#[derive(Clone, Copy, Debug)]
pub struct EncryptedTransport;

struct Connection {
    stream: TcpStream,
    peer: SocketAddr,
    /// Cancelled when the server stops.
    shutdown: CancellationToken,
    slot: Arc<ConnectionSlot>,
}

impl Connection {
    async fn serve(self, router: Router, limits: ConnectionLimits) {
        let Self { stream, peer, shutdown, slot } = self;
        let Ok(own_address) = stream.local_addr() else { return };
        let ends = ConnectionEnds::new(peer, own_address);
        // A connection accepted during shutdown gets a single response.
        let is_draining = shutdown.is_cancelled();
        let handshake_result = tokio::select! {
            handshake_result = timeout(HANDSHAKE_TIMEOUT.min(limits.header_timeout), handshake(stream, &limits)) => handshake_result,
            () = shutdown.cancelled(), if !is_draining => return,
            () = slot.close_signal.cancelled() => return,
        };
        let (stream, is_http2) = match handshake_result {
            Ok(Ok(negotiated)) => negotiated,
            Ok(Err(error)) => return tracing::debug!(%error, "cannot open a connection"),
            Err(_) => return,
        };

        let peer_certificate = match &stream {
            Either::Right(tls) => tls.get_ref().1.peer_certificates().and_then(<[_]>::first),
            Either::Left(_) => None,
        };
        let worker_certificate =
            peer_certificate.filter(|it| api::protocol::tls::is_worker_certificate(it));
        let worker_certificate = worker_certificate.map(|it| WorkerCertificate(Arc::from(&it[..])));
        let has_cluster_certificate = peer_certificate.is_some() && worker_certificate.is_none();
        let is_encrypted = matches!(&stream, Either::Right(_));

        let connection_slot = slot.clone();
        let service = service_fn(move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(ConnectInfo(peer));
            request.extensions_mut().insert(ends.clone());
            if is_encrypted {
                request.extensions_mut().insert(EncryptedTransport);
            }
            if has_cluster_certificate {
                request.extensions_mut().insert(ClusterCertified);
            }
            if let Some(certificate) = &worker_certificate {
                request.extensions_mut().insert(certificate.clone());
            }

            let mut request_guard = slot.start_request();
            let router = router.clone();
            async move {
                let (request, pending_continue) = discard_on_drop(request);
                let mut response = request_id::handle_request(router, request).await?;
                pending_continue.close_if_pending(&mut response);

                // The response now has data to send.
                request_guard.record_progress(true);
                Ok::<_, !>(response.map(|body| TrackedBody { body, request_guard }))
            }
        });

        let max_age = limits.http2_max_age.unwrap_or_default();
        let stream = TokioIo::new(stream);
        let http_connection = match is_http2 {
            true => future::Either::Left(
                http2::Builder::new(TokioExecutor::new())
                    .timer(TokioTimer::new())
                    .max_concurrent_streams(HTTP2_MAX_STREAMS)
                    .keep_alive_interval(limits.http2_ping_interval)
                    .keep_alive_timeout(limits.http2_ping_interval)
                    .serve_connection(stream, service),
            ),
            false => future::Either::Right(
                http1::Builder::new()
                    .timer(TokioTimer::new())
                    .header_read_timeout(limits.header_timeout)
                    .max_buf_size(READ_BUFFER_BYTES)
                    .keep_alive(!is_draining)
                    .serve_connection(stream, service)
                    .with_upgrades(),
            ),
        };

        let mut http_connection = pin!(http_connection);
        let result = tokio::select! {
            result = http_connection.as_mut() => result,
            () = shutdown.cancelled(), if !is_draining => {
                match http_connection.as_mut().as_pin_mut() {
                    future::Either::Left(http_connection) => http_connection.graceful_shutdown(),
                    future::Either::Right(http_connection) => http_connection.graceful_shutdown(),
                }
                tokio::select! {
                    result = http_connection => result,
                    () = connection_slot.wait_for_eviction() => Ok(()),
                }
            }
            () = connection_slot.wait_for_eviction() => Ok(()),
            () = tokio::time::sleep(max_age), if is_http2 && limits.http2_max_age.is_some() => {
                if let future::Either::Left(http_connection) = http_connection.as_mut().as_pin_mut() {
                    http_connection.graceful_shutdown();
                }
                tokio::select! {
                    result = http_connection => result,
                    () = connection_slot.wait_for_eviction() => Ok(()),
                    // A response that the caller does not read would never finish.
                    () = tokio::time::sleep(max_age) => Ok(()),
                }
            }
        };

        if let Err(error) = result {
            // The peer is always the cause: it disconnected, stopped reading or does not speak
            // HTTP.
            tracing::debug!(%error, "a connection failed");
        }
    }
}

/// A response body that keeps its request marked as running until it has been sent.
struct TrackedBody {
    body: Body,
    request_guard: RequestGuard,
}

impl hyper::body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    /// Hyper calls this when the peer can accept more data.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        self.request_guard.record_progress(frame.is_ready());
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Configures the socket and performs the TLS handshake, if enabled. Also returns whether the peer
/// uses HTTP/2.
async fn handshake(
    stream: TcpStream,
    limits: &ConnectionLimits,
) -> io::Result<(Either<TcpStream, TlsStream<TcpStream>>, bool)> {
    // Send small chunks of a streamed response immediately. A failure only affects latency.
    let _ = stream.set_nodelay(true);
    // The kernel closes the connection when the peer reads nothing for this long.
    SockRef::from(&stream).set_tcp_user_timeout(Some(limits.stall_timeout))?;

    if let Some(tls) = &limits.tls {
        let stream = TlsAcceptor::from(Arc::clone(tls)).accept(stream).await?;
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        return Ok((Either::Right(stream), is_http2));
    }

    // The HTTP/2 preface starts with `PRI`, unlike any HTTP/1.1 method.
    let mut preface = [0; 3];
    let is_http2 = limits.http2 && stream.peek(&mut preface).await? == 3 && preface == *b"PRI";
    Ok((Either::Left(stream), is_http2))
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;
    use axum::routing::{get, post};
    use futures::StreamExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Time limit, so that a test that hangs fails.
    const TEST_TIMEOUT: Duration = Duration::from_secs(30);
    /// More than the buffers of two sockets hold.
    const LARGE_BODY_BYTES: usize = 32 << 20;

    struct TestServer {
        address: SocketAddr,
        shutdown: CancellationToken,
        task: tokio::task::JoinHandle<()>,
    }

    impl TestServer {
        async fn stop(self) {
            self.shutdown.cancel();
            timeout(TEST_TIMEOUT, self.task).await.expect("in time").expect("no panic");
        }
    }

    async fn start(router: Router, limits: ConnectionLimits) -> TestServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("bound");
        let shutdown = CancellationToken::new();
        let task = tokio::spawn(serve(listener, router, limits, shutdown.clone()));
        TestServer { address, shutdown, task }
    }

    /// Returns limits with a single connection and short timeouts.
    fn strict_limits() -> ConnectionLimits {
        ConnectionLimits {
            header_timeout: Duration::from_millis(100),
            stall_timeout: Duration::from_millis(100),
            ..ConnectionLimits::new(1, TEST_TIMEOUT)
        }
    }

    async fn get_root(address: SocketAddr) -> String {
        let request = async {
            let mut stream = TcpStream::connect(address).await.expect("connected");
            stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("sent");
            let mut response = String::new();
            stream.read_to_string(&mut response).await.expect("closed after a while");
            response
        };
        timeout(TEST_TIMEOUT, request).await.expect("in time")
    }

    /// Connects to a server that refuses each `POST /` unread, and echoes each `POST /echo`.
    async fn connect_to_refusing_server() -> (TestServer, TcpStream) {
        let router = Router::new()
            .route("/", post(|| async { StatusCode::FORBIDDEN }))
            .route("/echo", post(|body: Bytes| async { body }));
        let server = start(router, ConnectionLimits::new(1, TEST_TIMEOUT)).await;
        let client = TcpStream::connect(server.address).await.expect("connected");
        (server, client)
    }

    /// Sends the head of a POST request, and returns the head of the next response.
    async fn post_head(client: &mut TcpStream, path: &str, headers: &str) -> String {
        let head = format!("POST {path} HTTP/1.1\r\nhost: x\r\n{headers}\r\n\r\n");
        client.write_all(head.as_bytes()).await.expect("sent");
        read_head(client).await
    }

    async fn read_head(client: &mut TcpStream) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            let byte = timeout(TEST_TIMEOUT, client.read_u8()).await.expect("in time");
            head.push(byte.expect("the connection is open").into());
        }
        head
    }

    #[tokio::test]
    async fn connection_stays_open_if_a_body_arrives_after_its_response() {
        let (server, mut client) = connect_to_refusing_server().await;
        let large_body = "x".repeat(LARGE_BODY_BYTES);
        let large_length = format!("content-length: {LARGE_BODY_BYTES}");

        for (headers, body) in [
            ("content-length: 5", "hello"),
            ("transfer-encoding: chunked", "5\r\nhello\r\n0\r\n\r\n"),
            (large_length.as_str(), large_body.as_str()),
            ("content-length: 0", ""),
        ] {
            let response = post_head(&mut client, "/", headers).await;
            assert!(response.starts_with("HTTP/1.1 403"), "{response}");
            assert!(!response.contains("connection: close"), "{response}");
            client.write_all(body.as_bytes()).await.expect("the server takes the body");
        }

        drop(client);
        server.stop().await;
    }

    #[tokio::test]
    async fn connection_is_closed_with_notice_if_its_body_was_never_requested() {
        let (server, mut client) = connect_to_refusing_server().await;
        let headers = "expect: 100-continue\r\ncontent-length: 5";

        let invitation = post_head(&mut client, "/echo", headers).await;
        assert!(invitation.starts_with("HTTP/1.1 100"), "{invitation}");
        client.write_all(b"hello").await.expect("sent");
        let response = read_head(&mut client).await;
        assert!(!response.contains("connection: close"), "{response}");

        let mut echo = [0; 5];
        client.read_exact(&mut echo).await.expect("the response's body");
        assert_eq!(&echo, b"hello");

        let refusal = post_head(&mut client, "/", headers).await;
        assert!(refusal.starts_with("HTTP/1.1 403"), "{refusal}");
        assert!(refusal.contains("connection: close"), "{refusal}");

        client = TcpStream::connect(server.address).await.expect("connected");
        let empty_upload = "expect: 100-continue\r\ncontent-length: 0";
        let response = post_head(&mut client, "/echo", empty_upload).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(response.contains("connection: close"), "{response}");

        drop(client);
        server.stop().await;
    }

    #[tokio::test]
    async fn client_that_does_not_wait_for_continue_can_finish_sending() {
        let (server, mut client) = connect_to_refusing_server().await;
        let body = vec![b'x'; LARGE_BODY_BYTES];
        let headers = format!("expect: 100-continue\r\ncontent-length: {LARGE_BODY_BYTES}");

        let refusal = post_head(&mut client, "/", &headers).await;
        assert!(refusal.starts_with("HTTP/1.1 403"), "{refusal}");
        client.write_all(&body).await.expect("the server takes the body");

        let mut rest = Vec::new();
        let read = timeout(TEST_TIMEOUT, client.read_to_end(&mut rest)).await;
        read.expect("in time").expect("closed without a reset");
        assert_eq!(rest, b"", "no `100 Continue` follows the response");
        server.stop().await;
    }

    #[tokio::test]
    async fn client_that_sends_no_headers_frees_its_slot() {
        let server =
            start(Router::new().route("/", get(|| async { "hello" })), strict_limits()).await;
        let silent_client = TcpStream::connect(server.address).await.expect("connected");
        let mut partial_client = TcpStream::connect(server.address).await.expect("connected");
        partial_client.write_all(b"GET / HTTP/1.1\r\nho").await.expect("sent");

        assert!(get_root(server.address).await.ends_with("hello"));
        drop((silent_client, partial_client));
        server.stop().await;
    }

    #[tokio::test]
    async fn client_that_stops_reading_is_disconnected() {
        // Much more than the buffers of the two sockets hold.
        let endless = || async {
            let chunk = Bytes::from(vec![b'x'; 64 << 10]);
            Body::from_stream(futures::stream::repeat(chunk).map(Ok::<_, io::Error>))
        };
        let router =
            Router::new().route("/", get(|| async { "hello" })).route("/endless", get(endless));
        let server = start(router, strict_limits()).await;

        let mut stalled_client = TcpStream::connect(server.address).await.expect("connected");
        stalled_client.write_all(b"GET /endless HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("sent");
        assert!(
            get_root(server.address).await.ends_with("hello"),
            "there is room for the next connection"
        );
        drop(stalled_client);
        server.stop().await;
    }

    #[tokio::test]
    async fn plaintext_http2_works_and_closes_at_its_max_age() {
        let router = Router::new().route("/", get(|| async { "hello" }));
        for max_age in [TEST_TIMEOUT * 2, Duration::from_millis(10)] {
            let limits = ConnectionLimits {
                http2: true,
                http2_max_age: Some(max_age),
                ..ConnectionLimits::new(1, TEST_TIMEOUT)
            };
            let server = start(router.clone(), limits).await;
            let address = server.address;
            let stream = TokioIo::new(TcpStream::connect(address).await.expect("connected"));
            let client = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await;
            let (mut sender, connection) = client.expect("connected with HTTP/2");
            let connection = tokio::spawn(connection);

            if max_age > TEST_TIMEOUT {
                let request = Request::get(format!("http://{address}/")).body(Body::empty());
                let response = sender.send_request(request.expect("a request")).await;
                assert_eq!(response.expect("an answer").status(), 200);
                server.shutdown.cancel();
            }

            // The idle connection is closed because of its age or because the server stops.
            let result =
                timeout(TEST_TIMEOUT, connection).await.expect("in time").expect("no panic");
            result.expect("closed without an error");
            server.stop().await;
        }
    }
}
