//! A loopback port whose connections lead to a coordinator that answers. A program keeps one address for its whole life,
//! and needs no certificates.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use api::Address;
use api::config::TlsSection;
use api::protocol::connect::{CERTIFICATE_NAME, HTTP_PROBE_PATH};
use api::protocol::tls::{Certificates, member_name};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;

/// Connections at the same time. Further ones wait.
const CONNECTIONS_MAX: usize = 2_048;
/// Longest answer to the probe.
const PROBE_BYTES_MAX: u64 = 4_096;
/// Time for one coordinator to accept a connection, and to answer the probe.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// After a silence of this length, TCP checks whether the coordinator's host still exists.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// So many checks may fail.
const KEEPALIVE_RETRIES: u32 = 3;
/// Pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The port. It closes when this is dropped.
pub struct Tunnel {
    /// Such as `http://127.0.0.1:40001`.
    pub url: String,
    _serving: AbortOnDropHandle<()>,
}

impl Tunnel {
    /// `coordinators` is asked for each connection, and its addresses are tried in order.
    ///
    /// # Errors
    /// If there is no free port, or the certificates cannot be read.
    pub async fn open(
        tls: &TlsSection,
        coordinators: impl Fn() -> Vec<Address> + Send + 'static,
    ) -> io::Result<Self> {
        let config = tls.is_enabled().then(|| Certificates::load(tls)?.client());
        let config = config.transpose().map_err(|error| io::Error::other(error.to_string()))?;
        let tls = config.map(|mut config| {
            // Any program can connect. Over HTTP/1.1, the host's certificate does not open the services for workers.
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            TlsConnector::from(Arc::new(config))
        });
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let url = format!("http://{}", listener.local_addr()?);
        let serving = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                while connections.try_join_next().is_some() {}
                if connections.len() >= CONNECTIONS_MAX {
                    connections.join_next().await;
                }
                match listener.accept().await {
                    Ok((caller, _)) => {
                        connections.spawn(carry(caller, coordinators(), tls.clone()));
                    }
                    Err(_) => sleep(ACCEPT_PAUSE).await,
                }
            }
        });
        Ok(Self { url, _serving: AbortOnDropHandle::new(serving) })
    }
}

/// If no coordinator answers, the connection closes, and AWS's clients try again.
async fn carry(mut caller: TcpStream, coordinators: Vec<Address>, tls: Option<TlsConnector>) {
    let _ = caller.set_nodelay(true);
    for address in &coordinators {
        if let Ok(Ok(mut server)) = timeout(CONNECT_TIMEOUT, connect(address, tls.as_ref())).await {
            // If one side fails, the other sees its connection end.
            let _ = tokio::io::copy_bidirectional(&mut caller, &mut server).await;
            return;
        }
    }
    tracing::warn!("a request of a program has failed: no coordinator answers");
}

/// A connection to a coordinator that serves HTTP.
async fn connect(
    address: &Address,
    tls: Option<&TlsConnector>,
) -> io::Result<Either<TcpStream, TlsStream<TcpStream>>> {
    let stream = TcpStream::connect(address.to_string()).await?;
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_RETRIES))?;
    SockRef::from(&stream).set_tcp_user_timeout(Some(KEEPALIVE * (KEEPALIVE_RETRIES + 1)))?;
    let mut stream = match tls {
        Some(tls) => Either::Right(tls.connect(member_name(), stream).await?),
        None => Either::Left(stream),
    };
    // It may be frozen or stopping, or another program may have its HTTP port.
    let probe = format!("GET {HTTP_PROBE_PATH} HTTP/1.1\r\nhost: {CERTIFICATE_NAME}\r\n\r\n");
    stream.write_all(probe.as_bytes()).await?;
    stream.flush().await?;
    let (mut head, mut answer) = (Vec::new(), (&mut stream).take(PROBE_BYTES_MAX));
    while !head.ends_with(b"\r\n\r\n") && answer.read_buf(&mut head).await? > 0 {}
    let head = String::from_utf8_lossy(&head);
    match head.starts_with("HTTP/1.1 204") && !head.contains("connection: close") {
        true => Ok(stream),
        false => Err(io::ErrorKind::ConnectionRefused.into()),
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::StatusCode;
    use axum::routing::get;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::ConnectionLimits;

    #[tokio::test]
    async fn coordinators_that_serve_no_http_are_passed_over() {
        let mut all = Vec::<Address>::new();
        for (status, name) in
            [(StatusCode::SERVICE_UNAVAILABLE, "first"), (StatusCode::NO_CONTENT, "second")]
        {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            all.push(listener.local_addr().expect("open").to_string().parse().expect("an address"));
            let router = Router::new().route(HTTP_PROBE_PATH, get(move || async move { status }));
            let router = router.route("/", get(move || async move { name }));
            let limits = ConnectionLimits::new(4, Duration::ZERO);
            tokio::spawn(crate::serve(listener, router, limits, CancellationToken::new()));
        }
        let tunnel = Tunnel::open(&TlsSection::default(), move || all.clone()).await.expect("open");
        let mut stream =
            TcpStream::connect(&tunnel.url["http://".len()..]).await.expect("connected");
        stream
            .write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
            .await
            .expect("sent");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.expect("an answer");
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("second"), "{answer}");
    }
}
