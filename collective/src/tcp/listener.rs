//! The socket on which a rank waits for its peers.

use std::net::{IpAddr, SocketAddr, TcpListener};

use api_job::Rank;
use socket2::SockRef;

use crate::abort::AbortHandle;
use crate::backend::TransportBackend;
use crate::communicator::GroupOptions;
use crate::error::CollectiveError;
use crate::group::ProcessGroup;
use crate::tcp::connect::GroupConnector;
use crate::tcp::connect::on_demand::OnDemandConnector;
use crate::tcp::handshake::RankIdentity;
use crate::tcp::link::PeerLink;
use crate::tcp::peers::PeerMesh;
use crate::tcp::socket_options::configure_connections;
use crate::tcp::sparse::{initial_peers, is_sparse};
use crate::tcp::sparse_links::SparseLinks;
use crate::tcp::tcp_options::{MAX_STREAMS, TcpOptions};
use crate::tcp::wire::PeerConnections;

/// Limited because a rank needs at least two file descriptors per peer.
const MAX_WORLD_SIZE: u32 = 480;
/// File descriptor budget of a group that connects every pair. A process is usually limited to
/// 1,024 and needs some for other uses.
const MAX_DESCRIPTORS: usize = 960;
/// All peers may connect at once. A connection that overflows the backlog is delayed by a second.
const LISTEN_BACKLOG: i32 = 4096;
const MAX_GROUP_NAME_CHARS: usize = 256;
const MAX_HOST_NAME_BYTES: usize = 1024;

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
        SockRef::from(&socket).listen(LISTEN_BACKLOG).map_err(socket_error)?;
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
        let codec = identity.codec();

        let links = if options.world_size == 1 {
            vec![None]
        } else {
            let connections = self.establish_connections(&options, peers)?;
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

        let mut mesh = PeerMesh::new(options.rank.0, codec, links, abort, tcp, address.ip(), peers);
        if is_sparse(&options) {
            let connector = OnDemandConnector::spawn(
                identity,
                peers.to_vec(),
                self.socket,
                self.abort,
                self.tcp.tls,
            )
            .map_err(|source| CollectiveError::socket("start accepting peers", source))
            .inspect_err(|error| mesh.fail_and_disconnect(error))?;
            mesh.sparse = Some(SparseLinks::new(connector, peers, options.connect_timeout));
        } else {
            drop(self.socket);
        }

        // Report any error to the peers, which may be waiting for this rank.
        let transport = TransportBackend::negotiate(&mut mesh, &options)
            .inspect_err(|error| mesh.fail_and_disconnect(error))?;
        Ok(ProcessGroup::new(mesh, transport, options, address.ip()))
    }

    /// Returns the authenticated connections with which the group forms, indexed by rank.
    pub(crate) fn establish_connections(
        &self,
        options: &GroupOptions,
        peers: &[SocketAddr],
    ) -> Result<Vec<Option<PeerConnections>>, CollectiveError> {
        let identity = RankIdentity::new(options, &self.tcp);
        let tls = self.tcp.tls.as_deref();
        let timeout = options.connect_timeout;
        let connector =
            GroupConnector::new(&identity, peers, &self.socket, &self.abort, tls, timeout);
        let connections = connector.run(&initial_peers(options))?;

        for peer_connections in connections.iter().flatten() {
            configure_connections(peer_connections, self.address.ip())?;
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
    } else if !is_sparse(options) && world_size as usize * (1 + tcp.streams) > MAX_DESCRIPTORS {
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
