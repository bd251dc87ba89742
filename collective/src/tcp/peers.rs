//! The connections of a rank to all others. The state of each connection is in `link`.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use api_job::Rank;
use nix::poll::PollFlags;

use crate::abort::AbortHandle;
use crate::call::CallSite;
use crate::error::CollectiveError;
use crate::meter::Meter;
use crate::spin::SpinTime;
use crate::sums::combination::Combination;
use crate::sums::element::Element;
use crate::tcp::frame::{FrameCodec, FrameError, FrameKind, failure_notice};
use crate::tcp::link::{Link, LinkError, Waiting};
use crate::tcp::tcp_options::TcpOptions;

/// How long a rank that leaves waits for the others to leave.
const LINGER: Duration = Duration::from_millis(500);
/// Most collectives that are remembered, for the message of a mismatch.
const RECENT_CALLS: usize = 16;

/// Scratch memory, aligned for every element type. It grows to the largest call and is kept.
#[derive(Debug, Default)]
pub(crate) struct Scratch(Vec<u64>);

impl Scratch {
    /// Memory for so many elements, with values from earlier calls.
    pub(crate) fn elements<T: Element>(&mut self, count: usize) -> &mut [T] {
        let words = (count * size_of::<T>()).div_ceil(size_of::<u64>());
        if self.0.len() < words {
            self.0.resize(words, 0);
        }
        &mut bytemuck::cast_slice_mut(&mut self.0[..words])[..count]
    }
}

/// Which connections of a peer are ready.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ready {
    pub peer: usize,
    pub data: PollFlags,
    pub notice: bool,
}

/// The progress of the exchange with one peer. Its link knows whether the frame for it is sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pending {
    /// The peer's frame has not completely arrived.
    pub receiving: bool,
    /// The call and the length of the peer's frame were checked.
    pub accepted: bool,
    /// The peer was told that this rank is blocked.
    pub told: bool,
    /// The streams, as bits, whose next bytes have no memory yet.
    pub stalled: u8,
    /// There may be more to read, but the other peers were to be served first.
    pub more: bool,
}

/// All connections of a rank.
#[derive(Debug)]
pub(crate) struct Peers {
    pub rank: u32,
    pub world: u32,
    pub codec: FrameCodec,
    /// By rank; none for this rank, and none at all after the group has failed.
    pub links: Vec<Option<Link>>,
    pub abort: AbortHandle,
    /// The options of the connections, which subgroups use too.
    pub tcp: TcpOptions,
    /// How long an exchange checks for data before it sleeps.
    pub spin_time: SpinTime,
    /// How the partials of the last reduction were combined.
    pub combination: Option<Combination>,
    /// Partials from peers.
    pub received: Scratch,
    /// A result, while the caller's buffer still holds this rank's partial.
    pub reduced: Scratch,
    /// Memory of the last exchange.
    pub pending: Vec<Pending>,
    pub ready: Vec<Ready>,
    /// Counts the bytes of the current call.
    pub meter: Meter,
    /// The last collectives, the newest last. A peer may report a mismatch with one that has
    /// already ended here.
    recent: VecDeque<CallSite>,
}

impl Peers {
    /// `address` is where this rank listens: peers with the same address share its cores.
    pub(crate) fn new(
        rank: u32,
        codec: FrameCodec,
        links: Vec<Option<Link>>,
        abort: AbortHandle,
        tcp: TcpOptions,
        address: IpAddr,
    ) -> Self {
        let here = |link: &&Link| link.address.ip() == address || address.is_loopback();
        let spin_time = SpinTime::new(1 + links.iter().flatten().filter(here).count());
        Self {
            rank,
            world: links.len() as u32,
            codec,
            links,
            abort,
            tcp,
            spin_time,
            combination: None,
            received: Scratch::default(),
            reduced: Scratch::default(),
            pending: Vec::new(),
            ready: Vec::new(),
            meter: Meter::default(),
            recent: VecDeque::new(),
        }
    }

    /// Remembers a collective that begins.
    pub(crate) fn remember(&mut self, site: CallSite) {
        if self.recent.len() == RECENT_CALLS {
            self.recent.pop_front();
        }
        self.recent.push_back(site);
    }

    /// Collectives called so far.
    pub(crate) fn collectives(&self) -> u64 {
        self.recent.back().map_or(0, |site| site.number + 1)
    }

    /// Says to a peer that this rank is blocked until it sends something; false if that cannot be
    /// sent now.
    pub(crate) fn say_waiting(&mut self, site: CallSite, peer: usize) -> Result<bool, LinkError> {
        let (codec, collectives) = (self.codec, self.collectives());
        let Some(link) = self.links[peer].as_mut() else { return Ok(false) };
        let waiting = Waiting { site, frame: link.frames_received, collectives };
        link.send_control(&waiting.encode(&codec))
    }

    /// The collective of this rank with the number of a peer's, if it is remembered; otherwise
    /// `site`.
    pub(crate) fn counterpart(&self, site: CallSite, theirs: CallSite) -> CallSite {
        if theirs.call.operation.is_point_to_point() {
            return site;
        }
        self.collective(theirs.number).unwrap_or(site)
    }

    /// The collective of that number, if it is one of the last.
    pub(crate) fn collective(&self, number: u64) -> Option<CallSite> {
        self.recent.iter().find(|site| site.number == number).copied()
    }

    /// The connection to a rank, if it is a peer and the group has not failed.
    pub(crate) fn link(&mut self, rank: Rank) -> Option<&mut Link> {
        self.links.get_mut(rank.0 as usize)?.as_mut()
    }

    /// A peer's rank and address.
    ///
    /// # Panics
    /// If there is no connection to it.
    pub(crate) fn peer(&self, peer: usize) -> (Rank, SocketAddr) {
        let link = self.links[peer].as_ref().expect("only connected peers have errors");
        (link.rank, link.address)
    }

    /// The error for a peer that called something else than this rank, whose current call is
    /// `site`.
    pub(crate) fn differs(&self, peer: usize, site: CallSite, theirs: CallSite) -> CollectiveError {
        self.mismatch(peer, self.counterpart(site, theirs), theirs)
    }

    pub(crate) fn mismatch(
        &self,
        peer: usize,
        ours: CallSite,
        theirs: CallSite,
    ) -> CollectiveError {
        let ((rank, address), own) = (self.peer(peer), Rank(self.rank));
        CollectiveError::Mismatch { own, rank, address, ours, theirs }
    }

    /// The error for a peer that does not follow the protocol.
    pub(crate) fn protocol(&self, peer: usize, message: impl Into<String>) -> CollectiveError {
        let (rank, address) = self.peer(peer);
        CollectiveError::Protocol { rank, address, message: message.into() }
    }

    /// The error for a peer that sent something else than a frame of this group.
    pub(crate) fn frame_error(&self, peer: usize, error: &FrameError) -> CollectiveError {
        match *error {
            FrameError::Generation { found, expected } => {
                let (rank, address) = self.peer(peer);
                CollectiveError::WrongGeneration { rank, address, found, expected }
            }
            _ => self.protocol(peer, error.to_string()),
        }
    }

    /// Tells all peers why this rank failed, and closes the connections.
    pub(crate) fn give_up(&mut self, error: &CollectiveError) {
        let failed = failure_notice(&self.codec, error.peer(), &error.to_string());
        for link in self.links.iter_mut().flatten() {
            match error {
                CollectiveError::Mismatch { rank, ours, theirs, .. } if *rank == link.rank => {
                    let frame = self.codec.control(FrameKind::Mismatch, *ours, &theirs.encode());
                    link.send_notice(&frame);
                }
                _ => link.send_notice(&failed),
            }
        }
        self.abort.unwatch();
        self.links.iter_mut().for_each(|link| *link = None);
    }

    /// Tells all peers that this rank leaves as planned.
    pub(crate) fn leave(&mut self, site: CallSite) {
        let frame = self.codec.control(FrameKind::Leave, site, &[]);
        for link in self.links.iter_mut().flatten() {
            if link.send_control(&frame).is_ok() {
                link.shut_writing();
            }
        }
        self.linger();
        self.abort.unwatch();
    }

    /// Reads what peers still send until they leave, too. If this rank closed a connection with
    /// unread data, the connection would be reset, and a slower peer would report this rank as
    /// lost.
    fn linger(&self) {
        let until = Instant::now() + LINGER;
        for link in self.links.iter().flatten() {
            link.discard(until);
        }
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = u32> + use<> {
        let own = self.rank;
        (0..self.world).filter(move |rank| *rank != own)
    }
}
