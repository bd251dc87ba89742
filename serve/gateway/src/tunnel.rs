//! A loopback port whose connections lead to a coordinator that answers. A program keeps one address for its whole life,
//! and needs no certificates.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use api::Address;
use api::config::TlsSection;
use api::protocol::tls::member_name;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;

use crate::tls::caller_tls;

/// Connections at the same time. Further ones wait.
const CONNECTIONS_MAX: usize = 2_048;
/// Time for one coordinator to accept a connection.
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
    /// If there is no free port, or the certificate authority cannot be read.
    pub async fn open(
        tls: &TlsSection,
        coordinators: impl Fn() -> Vec<Address> + Send + 'static,
    ) -> io::Result<Self> {
        // Any program can connect, so the certificate of this host is not shown.
        let anonymous = TlsSection { ca: tls.ca.clone(), ..TlsSection::default() };
        let config = tls.is_enabled().then(|| caller_tls(&anonymous));
        let config = config.transpose().map_err(|error| io::Error::other(error.to_string()))?;
        let tls = config.map(|config| TlsConnector::from(Arc::new(config)));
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

async fn connect(
    address: &Address,
    tls: Option<&TlsConnector>,
) -> io::Result<Either<TcpStream, TlsStream<TcpStream>>> {
    let stream = TcpStream::connect(address.to_string()).await?;
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_RETRIES))?;
    SockRef::from(&stream).set_tcp_user_timeout(Some(KEEPALIVE * (KEEPALIVE_RETRIES + 1)))?;
    Ok(match tls {
        Some(tls) => Either::Right(tls.connect(member_name(), stream).await?),
        None => Either::Left(stream),
    })
}
