//! The socket on which a rank waits for its peers.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::time::Duration;

use api_job::Rank;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::TcpCongestion;
use socket2::{SockRef, TcpKeepalive};

use crate::abort::AbortHandle;
use crate::backend::TransportBackend;
use crate::communicator::GroupOptions;
use crate::error::CollectiveError;
use crate::group::ProcessGroup;
use crate::tcp::connect::GroupConnector;
use crate::tcp::frame::FrameCodec;
use crate::tcp::handshake::RankIdentity;
use crate::tcp::link::PeerLink;
use crate::tcp::peers::PeerMesh;
use crate::tcp::tcp_options::{MAX_STREAMS, TcpOptions};
use crate::tcp::wire::{PeerConnections, PeerSocket};

/// Limited because a rank needs at least two file descriptors per peer.
const MAX_WORLD_SIZE: u32 = 480;
/// File descriptor budget of one group. A process is usually limited to 1,024 and needs some for
/// other uses.
const MAX_DESCRIPTORS: usize = 960;
const MAX_GROUP_NAME_CHARS: usize = 256;
const MAX_HOST_NAME_BYTES: usize = 1024;
/// Keepalives on the idle failure notice connection detect a lost host after 30 s: this idle time,
/// then 4 probes 5 s apart. A suspended process does not count as dead, because its kernel still
/// responds.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 4;
/// A congestion control algorithm without pacing that every Linux kernel offers to every process.
const UNPACED_CONGESTION_CONTROL: &str = "reno";

/// A bound socket. The peers must know its address before the group can form.
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
    address: SocketAddr,
    abort: AbortHandle,
    tcp: TcpOptions,
}

impl Listener {
    /// Listens on a free port of an address.
    ///
    /// # Errors
    /// If the address does not belong to this host, or no port or descriptor is free.
    pub fn bind(address: IpAddr) -> Result<Self, CollectiveError> {
        Self::bind_to((address, 0).into())
    }

    /// Listens on a port that the peers already know. Port 0 selects a free port.
    ///
    /// # Errors
    /// As [`Listener::bind`], or if the port is in use.
    pub fn bind_to(address: SocketAddr) -> Result<Self, CollectiveError> {
        let display_address =
            if address.port() == 0 { address.ip().to_string() } else { address.to_string() };
        let socket_error =
            |source| CollectiveError::socket(format!("listen on `{display_address}`"), source);
        let socket = TcpListener::bind(address).map_err(socket_error)?;
        socket.set_nonblocking(true).map_err(socket_error)?;
        let address = socket.local_addr().map_err(socket_error)?;
        Ok(Self { socket, address, abort: AbortHandle::new()?, tcp: TcpOptions::default() })
    }

    /// Sets the options for connections.
    pub fn with_tcp(self, tcp: TcpOptions) -> Self {
        Self { tcp, ..self }
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns a handle with which any thread can abort the group before, during or after
    /// [`Listener::connect`].
    pub fn abort_handle(&self) -> AbortHandle {
        self.abort.clone()
    }

    /// Forms the group. `peers` lists every listener's address in rank order, including this
    /// rank's. A single-rank group opens no connections.
    ///
    /// # Errors
    /// [`CollectiveError::WrongSecret`] or [`CollectiveError::Rejected`] if another process has the
    /// address of a lower rank; [`CollectiveError::ConnectTimeout`], which names the missing ranks;
    /// [`CollectiveError::InvalidOptions`]; [`CollectiveError::Aborted`].
    pub fn connect(
        self,
        options: GroupOptions,
        peers: &[SocketAddr],
    ) -> Result<ProcessGroup, CollectiveError> {
        validate_options(&options, &self.tcp, peers)?;

        let abort = self.abort.clone();
        let address = self.address;
        let tcp = self.tcp.clone();
        let identity = RankIdentity::new(&options, &tcp);
        let codec = FrameCodec { generation: options.generation, group_id: identity.group_id };

        let links = if options.world_size == 1 {
            vec![None]
        } else {
            let connections =
                self.establish_connections(&identity, peers, options.connect_timeout)?;
            abort.register_connections(codec, connections.iter().flatten().cloned().collect())?;
            connections
                .into_iter()
                .zip(peers)
                .enumerate()
                .map(|(rank, (connection, address))| {
                    connection
                        .map(|connection| PeerLink::new(Rank(rank as u32), *address, connection))
                })
                .collect()
        };

        let mut mesh = PeerMesh::new(options.rank.0, codec, links, abort, tcp, address.ip());
        // Report any error to the peers, which may be waiting for this rank.
        let transport = TransportBackend::negotiate(&mut mesh, &options)
            .inspect_err(|error| mesh.fail_and_disconnect(error))?;
        Ok(ProcessGroup::new(mesh, transport, options, address.ip()))
    }

    /// Returns authenticated connections indexed by rank, with `None` for this rank.
    pub(crate) fn establish_connections(
        self,
        identity: &RankIdentity,
        peers: &[SocketAddr],
        timeout: Duration,
    ) -> Result<Vec<Option<PeerConnections>>, CollectiveError> {
        let tls = self.tcp.tls.as_deref();
        let connector =
            GroupConnector::new(identity, peers, &self.socket, &self.abort, tls, timeout);
        let connections = connector.run()?;

        let sockets = connections
            .iter()
            .flatten()
            .flat_map(|connection| connection.data.iter().chain([&connection.notices]));
        for stream in sockets.map(PeerSocket::socket) {
            let socket_error =
                |source| CollectiveError::socket("set up a connection to a peer", source);
            stream.set_nodelay(true).map_err(socket_error)?;
            if stream.peer_addr().is_ok_and(|peer| peer.ip() == self.address.ip()) {
                // Pacing slows down connections within a host. Disabling it is best effort.
                let _ =
                    setsockopt(stream, TcpCongestion, &OsString::from(UNPACED_CONGESTION_CONTROL));
            }

            let keepalive = TcpKeepalive::new()
                .with_time(KEEPALIVE_IDLE)
                .with_interval(KEEPALIVE_INTERVAL)
                .with_retries(KEEPALIVE_RETRIES);
            SockRef::from(stream).set_tcp_keepalive(&keepalive).map_err(socket_error)?;
        }

        Ok(connections)
    }
}

fn validate_options(
    options: &GroupOptions,
    tcp: &TcpOptions,
    peers: &[SocketAddr],
) -> Result<(), CollectiveError> {
    let world_size = options.world_size;
    let message = if world_size == 0 || world_size > MAX_WORLD_SIZE {
        format!("a world of {world_size} ranks, expected 1 to {MAX_WORLD_SIZE}")
    } else if tcp.streams == 0 || tcp.streams > MAX_STREAMS {
        format!("{} streams per peer, expected 1 to {MAX_STREAMS}", tcp.streams)
    // Each peer needs one connection for failure notices, plus the data streams.
    } else if world_size as usize * (1 + tcp.streams) > MAX_DESCRIPTORS {
        format!(
            "{} streams to each of {world_size} ranks need more than {MAX_DESCRIPTORS} file descriptors",
            tcp.streams
        )
    } else if options.rank.0 >= world_size {
        format!("{} is not below the world size of {world_size}", options.rank)
    } else if peers.len() != world_size as usize {
        format!("{} peer addresses, expected one for each of {world_size} ranks", peers.len())
    } else if options.group.chars().count() > MAX_GROUP_NAME_CHARS {
        format!("its name is longer than {MAX_GROUP_NAME_CHARS} characters")
    } else if options.host.as_ref().is_some_and(|host| host.len() > MAX_HOST_NAME_BYTES) {
        format!("its hostname is longer than {MAX_HOST_NAME_BYTES} bytes")
    } else if world_size > 1 && options.secret.reveal().is_empty() {
        "the secret is empty".to_owned()
    } else {
        return Ok(());
    };

    let group = options.group.chars().take(MAX_GROUP_NAME_CHARS).collect();
    Err(CollectiveError::InvalidOptions { group, message })
}
