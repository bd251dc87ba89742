//! Forwards a loopback port to any responsive coordinator, so that user code has one stable address
//! and needs no certificates.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use api::Address;
use api::config::TlsSection;
use api::protocol::connect::{CERTIFICATE_NAME, HTTP_PROBE_PATH};
use api::protocol::tls::{Certificates, cluster_server_name};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;

/// Connections beyond this limit wait.
const MAX_CONNECTIONS: usize = 2_048;
const MAX_PROBE_RESPONSE_BYTES: u64 = 4_096;
/// Time for one coordinator to accept a connection, and to answer the probe.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// After a silence of this length, TCP checks whether the coordinator's host still exists.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of keepalive probes that may fail.
const KEEPALIVE_RETRIES: u32 = 3;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The forwarded port, closed on drop.
pub struct CoordinatorTunnel {
    /// The local URL, such as `http://127.0.0.1:40001`.
    pub url: String,
    _accept_task: AbortOnDropHandle<()>,
}

impl CoordinatorTunnel {
    /// Opens the port. Calls `coordinators` for each connection, and tries the addresses in order.
    ///
    /// # Errors
    /// If there is no free port, or the certificates cannot be read.
    pub async fn open(
        tls: &TlsSection,
        coordinators: impl Fn() -> Vec<Address> + Send + 'static,
    ) -> io::Result<Self> {
        let config = tls.is_enabled().then(|| Certificates::load(tls)?.client_config());
        let config = config.transpose().map_err(|error| io::Error::other(error.to_string()))?;
        let tls = config.map(|mut config| {
            // Any local process can connect, and would be using this host's certificate. The
            // worker-only services use gRPC, which needs HTTP/2, so allowing only HTTP/1.1 keeps
            // them out of reach.
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            TlsConnector::from(Arc::new(config))
        });

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let url = format!("http://{}", listener.local_addr()?);

        let accept_task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                while connections.try_join_next().is_some() {}
                if connections.len() >= MAX_CONNECTIONS {
                    connections.join_next().await;
                }

                match listener.accept().await {
                    Ok((client, _)) => {
                        connections.spawn(proxy_connection(client, coordinators(), tls.clone()));
                    }
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                }
            }
        });

        Ok(Self { url, _accept_task: AbortOnDropHandle::new(accept_task) })
    }
}

/// Proxies to the first responsive coordinator. If there is none, the connection closes and AWS
/// clients retry.
async fn proxy_connection(
    mut client: TcpStream,
    coordinators: Vec<Address>,
    tls: Option<TlsConnector>,
) {
    let _ = client.set_nodelay(true);
    for address in &coordinators {
        if let Ok(Ok(mut server)) = timeout(CONNECT_TIMEOUT, connect(address, tls.as_ref())).await {
            // If one side fails, the other sees its connection end.
            let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            return;
        }
    }

    tracing::warn!("a request from a program failed: no coordinator is responding");
}

/// Connects to a coordinator and checks that it serves HTTP.
async fn connect(
    address: &Address,
    tls: Option<&TlsConnector>,
) -> io::Result<Either<TcpStream, TlsStream<TcpStream>>> {
    let stream = TcpStream::connect(address.to_string()).await?;
    stream.set_nodelay(true)?;
    let keepalive =
        TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_RETRIES))?;
    SockRef::from(&stream)
        .set_tcp_user_timeout(Some(KEEPALIVE_INTERVAL * (KEEPALIVE_RETRIES + 1)))?;

    let mut stream = match tls {
        Some(tls) => Either::Right(tls.connect(cluster_server_name(), stream).await?),
        None => Either::Left(stream),
    };

    // The coordinator may be frozen or stopping, or another process may hold its HTTP port.
    let probe = format!("GET {HTTP_PROBE_PATH} HTTP/1.1\r\nhost: {CERTIFICATE_NAME}\r\n\r\n");
    stream.write_all(probe.as_bytes()).await?;
    stream.flush().await?;

    let mut head = Vec::new();
    let mut response = (&mut stream).take(MAX_PROBE_RESPONSE_BYTES);
    while !head.ends_with(b"\r\n\r\n") && response.read_buf(&mut head).await? > 0 {}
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
    async fn skips_coordinators_that_do_not_serve_http() {
        let mut addresses = Vec::<Address>::new();
        for (status, name) in
            [(StatusCode::SERVICE_UNAVAILABLE, "first"), (StatusCode::NO_CONTENT, "second")]
        {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            addresses.push(
                listener.local_addr().expect("open").to_string().parse().expect("an address"),
            );
            let router = Router::new().route(HTTP_PROBE_PATH, get(move || async move { status }));
            let router = router.route("/", get(move || async move { name }));
            let limits = ConnectionLimits::new(4, Duration::ZERO);
            tokio::spawn(crate::serve(listener, router, limits, CancellationToken::new()));
        }

        let tunnel = CoordinatorTunnel::open(&TlsSection::default(), move || addresses.clone())
            .await
            .expect("open");
        let mut stream =
            TcpStream::connect(&tunnel.url["http://".len()..]).await.expect("connected");
        stream
            .write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
            .await
            .expect("sent");

        let mut response = String::new();
        stream.read_to_string(&mut response).await.expect("an answer");
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("second"), "{response}");
    }
}
