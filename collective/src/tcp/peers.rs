//! The connections of a rank to its peers. The state of each connection is in `link`.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use api_job::Rank;
use nix::poll::PollFlags;

use crate::abort::AbortHandle;
use crate::call::NumberedCall;
use crate::communicator::Protocol;
use crate::error::CollectiveError;
use crate::meter::ByteMeter;
use crate::spin::SpinBudget;
use crate::sums::combination::PartialCombiner;
use crate::sums::element::Element;
use crate::tcp::frame::{FrameCodec, FrameError, FrameKind, encode_failure_notice};
use crate::tcp::link::{LinkError, PeerLink, WaitingNotice};
use crate::tcp::sparse_links::SparseLinks;
use crate::tcp::tcp_options::TcpOptions;

/// How long a departing rank waits for its peers to leave too.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of past collectives retained for mismatch error messages.
const MAX_RECENT_COLLECTIVES: usize = 16;

/// Reusable memory, aligned for every element type, that grows to fit the largest call.
#[derive(Debug, Default)]
pub(crate) struct ScratchBuffer(Vec<u64>);

impl ScratchBuffer {
    /// Returns space for `count` elements, which may hold stale values from earlier calls.
    pub(crate) fn elements<T: Element>(&mut self, count: usize) -> &mut [T] {
        let words = (count * size_of::<T>()).div_ceil(size_of::<u64>());
        if self.0.len() < words {
            self.0.resize(words, 0);
        }
        &mut bytemuck::cast_slice_mut(&mut self.0[..words])[..count]
    }
}

/// The poll result for one peer's connections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerReadiness {
    pub peer: usize,
    pub data_events: PollFlags,
    pub has_notice: bool,
}

/// The receive progress of an exchange with one peer. The peer's link tracks the send progress.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerProgress {
    /// The peer's frame has not completely arrived.
    pub is_receiving: bool,
    /// The call and the length of the peer's frame were checked.
    pub is_validated: bool,
    /// The peer was notified that this rank is blocked.
    pub sent_waiting_notice: bool,
    /// Bitmask of the streams that are waiting for buffer space.
    pub stalled_streams: u8,
    /// Reading stopped early to give the other peers a turn.
    pub may_have_more_data: bool,
}

/// All connections of a rank.
#[derive(Debug)]
pub(crate) struct PeerMesh {
    pub rank: u32,
    pub world_size: u32,
    /// Each rank's host. Until the ranks have exchanged host names, each is on its own host.
    pub host_ids: Vec<u32>,
    /// The group's protocol. The setup exchanges before it is set are the same in all of them.
    pub protocol: Protocol,
    pub codec: FrameCodec,
    /// Indexed by rank. `None` for this rank, for peers that a sparse group has not used, and for
    /// all ranks once the group has failed.
    pub links: Vec<Option<PeerLink>>,
    /// `None` if every pair of ranks connected when the group formed.
    pub sparse: Option<SparseLinks>,
    pub abort: AbortHandle,
    /// Connection options, which subgroups inherit.
    pub tcp: TcpOptions,
    /// How long an exchange checks for data before it sleeps.
    pub spin_budget: SpinBudget,
    /// The plan for combining partial results, cached from the last reduction.
    pub cached_combiner: Option<PartialCombiner>,
    /// Holds partial results received from peers.
    pub receive_scratch: ScratchBuffer,
    /// Holds the result of an in-place reduction while the caller's buffer is still the input.
    pub result_scratch: ScratchBuffer,
    /// Indexed by rank. This vector and `ready_peers` are retained between exchanges to reuse their
    /// allocations.
    pub peer_progress: Vec<PeerProgress>,
    pub ready_peers: Vec<PeerReadiness>,
    /// Counts the bytes of the current call.
    pub meter: ByteMeter,
    /// The latest collectives, oldest first. They are retained because a peer may report a mismatch
    /// with a collective that has already finished on this rank.
    recent_collectives: VecDeque<NumberedCall>,
}

impl PeerMesh {
    /// Creates the mesh. Peers that listen on this rank's `address` are assumed to share its CPUs.
    pub(crate) fn new(
        rank: u32,
        codec: FrameCodec,
        links: Vec<Option<PeerLink>>,
        abort: AbortHandle,
        tcp: TcpOptions,
        address: IpAddr,
        peer_addresses: &[SocketAddr],
    ) -> Self {
        let local_peers = peer_addresses.iter().enumerate().filter(|(peer, peer_address)| {
            *peer != rank as usize && (peer_address.ip() == address || address.is_loopback())
        });
        let spin_budget = SpinBudget::new(1 + local_peers.count());
        Self {
            rank,
            world_size: links.len() as u32,
            host_ids: (0..links.len() as u32).collect(),
            protocol: Protocol::Flat,
            codec,
            links,
            sparse: None,
            abort,
            tcp,
            spin_budget,
            cached_combiner: None,
            receive_scratch: ScratchBuffer::default(),
            result_scratch: ScratchBuffer::default(),
            peer_progress: Vec::new(),
            ready_peers: Vec::new(),
            meter: ByteMeter::default(),
            recent_collectives: VecDeque::new(),
        }
    }

    /// Records the start of a collective.
    pub(crate) fn record_collective(&mut self, call: NumberedCall) {
        if self.recent_collectives.len() == MAX_RECENT_COLLECTIVES {
            self.recent_collectives.pop_front();
        }
        self.recent_collectives.push_back(call);
    }

    /// Returns the number of collectives called so far.
    pub(crate) fn collective_count(&self) -> u64 {
        self.recent_collectives.back().map_or(0, |call| call.number + 1)
    }

    /// Notifies a peer that this rank is blocked on it. Returns `false` if the notice cannot be
    /// sent now.
    pub(crate) fn send_waiting_notice(
        &mut self,
        call: NumberedCall,
        peer: usize,
    ) -> Result<bool, LinkError> {
        let codec = self.codec;
        let collective_count = self.collective_count();
        let Some(link) = self.links[peer].as_mut() else { return Ok(false) };
        let notice =
            WaitingNotice { site: call, awaited_frame: link.frames_received, collective_count };
        link.send_control(&notice.encode(&codec))
    }

    /// Returns this rank's recent collective with the same sequence number as `peer_call`, falling
    /// back to `current_call`.
    pub(crate) fn corresponding_call(
        &self,
        current_call: NumberedCall,
        peer_call: NumberedCall,
    ) -> NumberedCall {
        if peer_call.call.operation.is_point_to_point() {
            return current_call;
        }
        self.find_recent_collective(peer_call.number).unwrap_or(current_call)
    }

    pub(crate) fn find_recent_collective(&self, number: u64) -> Option<NumberedCall> {
        self.recent_collectives.iter().find(|call| call.number == number).copied()
    }

    /// Returns the link to `rank`, if it is a peer and the group has not failed.
    pub(crate) fn link_mut(&mut self, rank: Rank) -> Option<&mut PeerLink> {
        self.links.get_mut(rank.0 as usize)?.as_mut()
    }

    /// Returns a peer's rank and address.
    ///
    /// # Panics
    /// If there is no connection to it.
    pub(crate) fn peer_identity(&self, peer: usize) -> (Rank, SocketAddr) {
        let link = self.links[peer].as_ref().expect("only connected peers have errors");
        (link.rank, link.address)
    }

    /// Builds the error for a peer whose call differs from this rank's call with the same sequence
    /// number.
    pub(crate) fn corresponding_call_mismatch(
        &self,
        peer: usize,
        current_call: NumberedCall,
        peer_call: NumberedCall,
    ) -> CollectiveError {
        self.mismatch_error(peer, self.corresponding_call(current_call, peer_call), peer_call)
    }

    pub(crate) fn mismatch_error(
        &self,
        peer: usize,
        local_call: NumberedCall,
        peer_call: NumberedCall,
    ) -> CollectiveError {
        let (rank, address) = self.peer_identity(peer);
        let local_rank = Rank(self.rank);
        CollectiveError::Mismatch { local_rank, rank, address, local_call, peer_call }
    }

    /// Builds the error for a peer that violated the protocol.
    pub(crate) fn protocol_error(
        &self,
        peer: usize,
        message: impl Into<String>,
    ) -> CollectiveError {
        let (rank, address) = self.peer_identity(peer);
        CollectiveError::Protocol { rank, address, message: message.into() }
    }

    /// Builds the error for a peer that sent an invalid frame.
    pub(crate) fn frame_error(&self, peer: usize, error: &FrameError) -> CollectiveError {
        match *error {
            FrameError::Generation { found, expected } => {
                let (rank, address) = self.peer_identity(peer);
                CollectiveError::WrongGeneration { rank, address, actual: found, expected }
            }
            _ => self.protocol_error(peer, error.to_string()),
        }
    }

    /// Sends a failure notice to all peers and closes the connections.
    pub(crate) fn fail_and_disconnect(&mut self, error: &CollectiveError) {
        self.stop_connecting();

        let message = match error {
            // A notice can take many hops. If each added its name, the cause would be cut off.
            CollectiveError::PeerFailed { culprit: Some(_), message, .. } if self.is_sparse() => {
                message.clone()
            }
            _ => error.to_string(),
        };
        let failure_frame = encode_failure_notice(&self.codec, error.peer(), &message);
        for link in self.links.iter_mut().flatten() {
            match error {
                CollectiveError::Mismatch { rank, local_call, peer_call, .. }
                    if *rank == link.rank =>
                {
                    let frame = self.codec.encode_control(
                        FrameKind::Mismatch,
                        *local_call,
                        &peer_call.encode(),
                    );
                    link.send_notice(&frame);
                }
                _ => link.send_notice(&failure_frame),
            }
        }

        self.abort.clear_connections();
        self.links.iter_mut().for_each(|link| *link = None);
    }

    /// Notifies all peers that this rank is leaving normally.
    pub(crate) fn leave(&mut self, call: NumberedCall) {
        let frame = self.codec.encode_control(FrameKind::Leave, call, &[]);
        for link in self.links.iter_mut().flatten() {
            if link.send_control(&frame).is_ok() {
                link.shutdown_write();
            }
        }

        self.linger();
        self.abort.clear_connections();
    }

    /// Drains the connections until the peers leave too. Closing a socket with unread data resets
    /// the connection, and a slower peer would then report this rank as lost.
    fn linger(&self) {
        let deadline = Instant::now() + LINGER_TIMEOUT;
        for link in self.links.iter().flatten() {
            link.drain(deadline);
        }
    }

    pub(crate) fn peer_ranks(&self) -> impl Iterator<Item = u32> + use<> {
        let local_rank = self.rank;
        (0..self.world_size).filter(move |rank| *rank != local_rank)
    }
}
