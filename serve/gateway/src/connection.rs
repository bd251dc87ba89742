//! Accepts connections, for every listener of the coordinators and of the replicas. Limits their number, and
//! the time that a peer may take to send a request or to read an answer.
//!
//! Replicas accept HTTP/1.1 only, the gateway also HTTP/2. gRPC uses HTTP/2. The time to read a body is
//! limited in `body`.

use std::convert::Infallible;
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

use crate::places::{Place, Places, Running};
use crate::request_id;

/// Time limit for the handshake of a new connection, which with TLS or HTTP/2 must send something at once.
const OPEN_DEADLINE: Duration = Duration::from_secs(10);
/// Time limit for the head of a request. It includes the pause between two requests on a
/// connection, and load balancers commonly keep idle connections for this long.
const HEAD_DEADLINE: Duration = Duration::from_secs(60);
/// A peer that reads nothing of its answer for this long loses its connection.
const STALL_MAX: Duration = Duration::from_secs(30);
/// An HTTP/2 connection of this age accepts no more requests. There is no time limit for the next
/// head in HTTP/2, so an idle connection would stay open for ever. The client opens a new one and
/// loses nothing.
const HTTP2_AGE_MAX: Duration = Duration::from_secs(600);
/// How often the peer of an HTTP/2 connection is asked for a sign of life, and how long it may take to answer.
const HTTP2_PROBE_INTERVAL: Duration = Duration::from_secs(20);
/// Requests at the same time on an HTTP/2 connection. Another coordinator forwards the commands of all its
/// clients over one.
const HTTP2_STREAMS_MAX: u32 = 1024;
/// Read buffer of a connection. A longer head is refused.
const READ_BUFFER_BYTES: usize = 64 << 10;
/// Pause after an error because file descriptors or memory are short. Other connections must end
/// first.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// The limits of a server's connections.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    /// Connections at the same time. If there are more, idle ones are closed.
    pub connections_max: usize,
    /// Time that running requests get when the server stops.
    pub drain_timeout: Duration,
    /// Time limit for the head of a request.
    pub head_deadline: Duration,
    /// A caller that reads nothing of its answer for this long loses its connection.
    pub stall_max: Duration,
    /// Certificates. Without them connections are plain text.
    pub tls: Option<Arc<ServerConfig>>,
    /// Age at which an HTTP/2 connection accepts no more requests. `None`: it never ends.
    pub http2_age_max: Option<Duration>,
    /// How often the peer of an HTTP/2 connection is asked for a sign of life, and how long it may take to
    /// answer.
    pub http2_probe_interval: Duration,
    /// Whether plain-text connections may use HTTP/2. With TLS, the TLS configuration decides.
    pub http2: bool,
}

impl ConnectionLimits {
    /// HTTP/1.1 in plain text, with the usual time limits.
    pub fn new(connections_max: usize, drain_timeout: Duration) -> Self {
        Self {
            connections_max,
            drain_timeout,
            head_deadline: HEAD_DEADLINE,
            stall_max: STALL_MAX,
            tls: None,
            http2_age_max: Some(HTTP2_AGE_MAX),
            http2_probe_interval: HTTP2_PROBE_INTERVAL,
            http2: false,
        }
    }
}

/// Serves until `finish`. Then running requests get the drain time to finish, and a new connection
/// gets one more answer. Handlers find the address of the caller as [`ConnectInfo`].
pub fn serve(
    listener: TcpListener,
    router: Router,
    limits: ConnectionLimits,
    finish: CancellationToken,
) -> future::BoxFuture<'static, ()> {
    // Boxed, so that the HTTP server is compiled once, and at the level of this crate.
    Box::pin(listen(listener, router, limits, finish))
}

async fn listen(
    listener: TcpListener,
    router: Router,
    limits: ConnectionLimits,
    finish: CancellationToken,
) {
    // Otherwise axum builds the layers of a handler again for each request.
    let router = router.with_state(());
    let places = Places::new(limits.connections_max);
    // Kept between the turns of the loop: it may hold a connection that waits for a place.
    let mut accepting = pin!(accept(Some(listener), &places));
    // Connections accepted after `finish` are counted separately. The listener closes when the
    // older ones have ended: if it also waited for the new ones, it would never close under load.
    let (mut connections, mut late) = (JoinSet::new(), JoinSet::new());
    let mut drained_by = None;
    loop {
        if drained_by.is_some() && connections.is_empty() {
            // Closes the listener.
            accepting.set(accept(None, &places));
            if late.is_empty() {
                return;
            }
        }
        tokio::select! {
            (listener, stream, peer, place) = &mut accepting => {
                accepting.set(accept(Some(listener), &places));
                let connection = Connection { stream, peer, finish: finish.clone(), place };
                let group = if drained_by.is_some() { &mut late } else { &mut connections };
                group.spawn(connection.serve(router.clone(), limits.clone()));
            }
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            Some(_) = late.join_next(), if !late.is_empty() => {}
            () = finish.cancelled(), if drained_by.is_none() => {
                drained_by = Some(Instant::now() + limits.drain_timeout);
            }
            () = sleep_until(drained_by.unwrap_or_else(Instant::now)), if drained_by.is_some() => {
                tracing::warn!(
                    connections = connections.len(),
                    "stopped although requests were still running: the drain time is over"
                );
                return;
            }
        }
    }
}

async fn accept(
    listener: Option<TcpListener>,
    places: &Arc<Places>,
) -> (TcpListener, TcpStream, SocketAddr, Arc<Place>) {
    let Some(listener) = listener else { return std::future::pending().await };
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                let place = places.enter(peer.ip()).await;
                return (listener, stream, peer, Arc::new(place));
            }
            Err(error) if is_of_one_connection(&error) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn is_of_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}

/// An extension of a request whose sender has shown a certificate of the cluster, and not that of a worker.
#[derive(Clone, Copy, Debug)]
pub struct Certified;

/// An extension of a request whose sender has shown the certificate of a worker, here in DER. It proves nothing by itself:
/// tasks can read it, and it may be revoked.
#[derive(Clone, Debug)]
pub struct WorkerCertificate(pub Arc<[u8]>);

/// An extension of a request that has come over TLS.
#[derive(Clone, Copy, Debug)]
pub struct Encrypted;

struct Connection {
    stream: TcpStream,
    peer: SocketAddr,
    /// Cancelled when the server stops.
    finish: CancellationToken,
    place: Arc<Place>,
}

impl Connection {
    async fn serve(self, router: Router, limits: ConnectionLimits) {
        let Self { stream, peer, finish, place } = self;
        // A connection accepted while the server stops gets one answer.
        let is_last = finish.is_cancelled();
        let opened = tokio::select! {
            opened = timeout(OPEN_DEADLINE.min(limits.head_deadline), open(stream, &limits)) => opened,
            () = finish.cancelled(), if !is_last => return,
            () = place.closing.cancelled() => return,
        };
        let (stream, is_http2) = match opened {
            Ok(Ok(opened)) => opened,
            Ok(Err(error)) => return tracing::debug!(%error, "cannot open a connection"),
            Err(_) => return,
        };
        let shown = match &stream {
            Either::Right(tls) => tls.get_ref().1.peer_certificates().and_then(<[_]>::first),
            Either::Left(_) => None,
        };
        let of_worker = shown.filter(|it| api::protocol::tls::is_of_worker(it));
        let of_worker = of_worker.map(|it| WorkerCertificate(Arc::from(&it[..])));
        let is_certified = shown.is_some() && of_worker.is_none();
        let is_encrypted = matches!(&stream, Either::Right(_));
        let own_place = place.clone();
        let answer = service_fn(move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(ConnectInfo(peer));
            if is_encrypted {
                request.extensions_mut().insert(Encrypted);
            }
            if is_certified {
                request.extensions_mut().insert(Certified);
            }
            if let Some(certificate) = &of_worker {
                request.extensions_mut().insert(certificate.clone());
            }
            let (mut running, router) = (place.request(), router.clone());
            async move {
                let answer = request_id::answer(router, request.map(Body::new)).await?;
                running.answers(true);
                Ok::<_, Infallible>(answer.map(|body| Answer { body, running }))
            }
        });
        let age_max = limits.http2_age_max.unwrap_or_default();
        let stream = TokioIo::new(stream);
        let exchange = match is_http2 {
            true => future::Either::Left(
                http2::Builder::new(TokioExecutor::new())
                    .timer(TokioTimer::new())
                    .max_concurrent_streams(HTTP2_STREAMS_MAX)
                    .keep_alive_interval(limits.http2_probe_interval)
                    .keep_alive_timeout(limits.http2_probe_interval)
                    .serve_connection(stream, answer),
            ),
            false => future::Either::Right(
                http1::Builder::new()
                    .timer(TokioTimer::new())
                    .header_read_timeout(limits.head_deadline)
                    .max_buf_size(READ_BUFFER_BYTES)
                    .keep_alive(!is_last)
                    .serve_connection(stream, answer)
                    .with_upgrades(),
            ),
        };
        let mut exchange = pin!(exchange);
        let ended = tokio::select! {
            ended = exchange.as_mut() => ended,
            () = finish.cancelled(), if !is_last => {
                match exchange.as_mut().as_pin_mut() {
                    future::Either::Left(exchange) => exchange.graceful_shutdown(),
                    future::Either::Right(exchange) => exchange.graceful_shutdown(),
                }
                tokio::select! {
                    ended = exchange => ended,
                    () = own_place.evicted() => Ok(()),
                }
            }
            () = own_place.evicted() => Ok(()),
            () = tokio::time::sleep(age_max), if is_http2 && limits.http2_age_max.is_some() => {
                if let future::Either::Left(exchange) = exchange.as_mut().as_pin_mut() {
                    exchange.graceful_shutdown();
                }
                tokio::select! {
                    ended = exchange => ended,
                    () = own_place.evicted() => Ok(()),
                    // An answer whose caller does not read never ends.
                    () = tokio::time::sleep(age_max) => Ok(()),
                }
            }
        };
        if let Err(error) = ended {
            // Always because of the peer: it has left, reads nothing or does not speak HTTP.
            tracing::debug!(%error, "a connection failed");
        }
    }
}

/// The body of an answer. It is dropped when it has been sent.
struct Answer {
    body: Body,
    running: Running,
}

impl hyper::body::Body for Answer {
    type Data = Bytes;
    type Error = axum::Error;

    /// Called when the caller can take more.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        self.running.answers(frame.is_ready());
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Prepares a connection, with TLS if there are certificates. Also says whether the peer uses
/// HTTP/2.
async fn open(
    stream: TcpStream,
    limits: &ConnectionLimits,
) -> io::Result<(Either<TcpStream, TlsStream<TcpStream>>, bool)> {
    // Small parts of a streamed answer are sent at once. It also works without.
    let _ = stream.set_nodelay(true);
    // The kernel closes the connection when the peer reads nothing for this long.
    SockRef::from(&stream).set_tcp_user_timeout(Some(limits.stall_max))?;
    if let Some(tls) = &limits.tls {
        let stream = TlsAcceptor::from(Arc::clone(tls)).accept(stream).await?;
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        return Ok((Either::Right(stream), is_http2));
    }
    // HTTP/2 begins with `PRI`, and no method of HTTP/1.1 does.
    let mut start = [0; 3];
    let is_http2 = limits.http2 && stream.peek(&mut start).await? == 3 && start == *b"PRI";
    Ok((Either::Left(stream), is_http2))
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use futures::StreamExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Time limit, so that a test that hangs fails.
    const GUARD: Duration = Duration::from_secs(30);

    struct Running {
        address: SocketAddr,
        finish: CancellationToken,
        served: tokio::task::JoinHandle<()>,
    }

    impl Running {
        async fn finish(self) {
            self.finish.cancel();
            timeout(GUARD, self.served).await.expect("in time").expect("no panic");
        }
    }

    async fn start(router: Router, limits: ConnectionLimits) -> Running {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("bound");
        let finish = CancellationToken::new();
        let served = tokio::spawn(serve(listener, router, limits, finish.clone()));
        Running { address, finish, served }
    }

    /// One connection at a time, and short time limits.
    fn strict() -> ConnectionLimits {
        ConnectionLimits {
            head_deadline: Duration::from_millis(100),
            stall_max: Duration::from_millis(100),
            ..ConnectionLimits::new(1, GUARD)
        }
    }

    async fn ask(address: SocketAddr) -> String {
        let asked = async {
            let mut stream = TcpStream::connect(address).await.expect("connected");
            stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("sent");
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.expect("closed after a while");
            answer
        };
        timeout(GUARD, asked).await.expect("in time")
    }

    #[tokio::test]
    async fn whoever_sends_no_head_makes_room_for_the_next() {
        let running = start(Router::new().route("/", get(|| async { "hello" })), strict()).await;
        let silent = TcpStream::connect(running.address).await.expect("connected");
        let mut half = TcpStream::connect(running.address).await.expect("connected");
        half.write_all(b"GET / HTTP/1.1\r\nho").await.expect("sent");
        assert!(ask(running.address).await.ends_with("hello"));
        drop((silent, half));
        running.finish().await;
    }

    #[tokio::test]
    async fn whoever_stops_reading_loses_the_stream() {
        // Much more than the buffers of the two sockets hold.
        let endless = || async {
            let chunk = Bytes::from(vec![b'x'; 64 << 10]);
            Body::from_stream(futures::stream::repeat(chunk).map(Ok::<_, io::Error>))
        };
        let router =
            Router::new().route("/", get(|| async { "hello" })).route("/endless", get(endless));
        let running = start(router, strict()).await;
        let mut stalled = TcpStream::connect(running.address).await.expect("connected");
        stalled.write_all(b"GET /endless HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("sent");
        assert!(
            ask(running.address).await.ends_with("hello"),
            "there is room for the next connection"
        );
        drop(stalled);
        running.finish().await;
    }

    #[tokio::test]
    async fn a_plain_connection_may_be_http2_and_ends_when_it_is_old() {
        let router = Router::new().route("/", get(|| async { "hello" }));
        for age_max in [GUARD * 2, Duration::from_millis(10)] {
            let limits = ConnectionLimits {
                http2: true,
                http2_age_max: Some(age_max),
                ..ConnectionLimits::new(1, GUARD)
            };
            let running = start(router.clone(), limits).await;
            let address = running.address;
            let stream = TokioIo::new(TcpStream::connect(address).await.expect("connected"));
            let begun = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await;
            let (mut sender, connection) = begun.expect("connected with HTTP/2");
            let connection = tokio::spawn(connection);
            if age_max > GUARD {
                let request = Request::get(format!("http://{address}/")).body(Body::empty());
                let answer = sender.send_request(request.expect("a request")).await;
                assert_eq!(answer.expect("an answer").status(), 200);
                running.finish.cancel();
            }
            // The idle connection is closed because of its age or because the server stops.
            let ended = timeout(GUARD, connection).await.expect("in time").expect("no panic");
            ended.expect("closed without an error");
            running.finish().await;
        }
    }
}
