//! The socket options of connections between ranks.

use std::ffi::OsString;
use std::net::IpAddr;
use std::time::Duration;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::TcpCongestion;
use socket2::{SockRef, TcpKeepalive};

use crate::error::CollectiveError;
use crate::tcp::wire::{PeerConnections, PeerSocket};

/// Keepalives on the idle failure notice connection detect a lost host after 30 s: this idle time,
/// then 4 probes 5 s apart. A suspended process does not count as dead, because its kernel still
/// responds.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 4;
/// A congestion control algorithm without pacing that every Linux kernel offers to every process.
const UNPACED_CONGESTION_CONTROL: &str = "reno";

/// Sets the socket options of the connections to a peer.
pub(crate) fn configure_connections(
    connections: &PeerConnections,
    local_ip: IpAddr,
) -> Result<(), CollectiveError> {
    let sockets = connections.data.iter().chain([&connections.notices]);
    for stream in sockets.map(PeerSocket::socket) {
        let socket_error =
            |source| CollectiveError::socket("set up a connection to a peer", source);
        stream.set_nodelay(true).map_err(socket_error)?;
        if stream.peer_addr().is_ok_and(|peer| peer.ip() == local_ip) {
            // Pacing slows down connections within a host. Disabling it is best effort.
            let _ = setsockopt(stream, TcpCongestion, &OsString::from(UNPACED_CONGESTION_CONTROL));
        }

        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_IDLE)
            .with_interval(KEEPALIVE_INTERVAL)
            .with_retries(KEEPALIVE_RETRIES);
        SockRef::from(stream).set_tcp_keepalive(&keepalive).map_err(socket_error)?;
    }
    Ok(())
}
