//! The connections of a rank to all others, and the calls over them that do not reduce. Reductions
//! are in `reduce`, the state of each connection is in `link`.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use api::Rank;

use crate::abort::AbortHandle;
use crate::call::{Call, CallSite, Operation};
use crate::checks::Outcome;
use crate::error::CollectiveError;
use crate::meter::Meter;
use crate::spin::SpinTime;
use crate::sums::chunk::chunk_range;
use crate::sums::combination::Combination;
use crate::sums::element::Element;
use crate::tcp::exchange::{Exchange, Pending, Ready};
use crate::tcp::frame::{FrameCodec, FrameError, FrameKind, failure_notice};
use crate::tcp::link::{Link, LinkError, Waiting};
use crate::tcp::payload::{Payload, Sink, Transfers};
use crate::tcp::tcp_options::TcpOptions;

/// How long a rank that leaves waits for the others to leave.
const LINGER: Duration = Duration::from_millis(500);
/// A root sends a buffer of up to so many bytes to every rank. Of a larger buffer each rank gets a
/// chunk from the root, and the ranks exchange their chunks, so that the root's network is not the
/// bottleneck.
const BROADCAST_DIRECT_BYTES: usize = 256 << 10;
/// Most collectives that are remembered, for the message of a mismatch.
const RECENT_CALLS: usize = 16;
/// Most bytes that a rank sends in one step of setting up the group.
const SETUP_BYTES_MAX: usize = 4096;
/// Most bytes that a rank may give to `gather_bytes`.
const GATHER_BYTES_MAX: usize = 4 << 20;
/// Most bytes that a rank may get from one `gather_bytes`, from all ranks together.
const GATHER_TOTAL_BYTES_MAX: usize = 256 << 20;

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

    /// Every rank sends its own chunk of `output` to all, except to a rank that already has all
    /// chunks.
    pub(crate) fn gather<T: Element>(
        &mut self,
        site: CallSite,
        phase: u16,
        output: &mut [T],
        except: Option<u32>,
    ) -> Outcome<()> {
        let len = output.len();
        let mut transfers = Transfers::none(self.world);
        let mut own: &[T] = &[];
        let mut rest = output;
        for rank in 0..self.world {
            let chunk = chunk_range(len, self.world, rank);
            let (part, tail) = std::mem::take(&mut rest).split_at_mut(chunk.len());
            rest = tail;
            if rank == self.rank {
                own = part;
            } else if except != Some(self.rank) {
                let sink = Sink::Exact(bytemuck::cast_slice_mut(part));
                transfers.receive[rank as usize] = Some(sink);
            }
        }
        for rank in self.peers().filter(|rank| except != Some(*rank)) {
            transfers.send[rank as usize] = Some(bytemuck::cast_slice(own));
        }
        Exchange::run(self, site, phase, &mut transfers)
    }

    /// Copies the root's buffer to every rank.
    pub(crate) fn broadcast<T: Element>(
        &mut self,
        site: CallSite,
        buffer: &mut [T],
        root: u32,
    ) -> Outcome<()> {
        let (len, world) = (buffer.len(), self.world);
        let direct = size_of_val(buffer) <= BROADCAST_DIRECT_BYTES;
        let range = |rank| if direct { 0..len } else { chunk_range(len, world, rank) };
        let mut transfers = Transfers::none(self.world);
        if self.rank == root {
            for rank in self.peers() {
                let part = bytemuck::cast_slice(&buffer[range(rank)]);
                transfers.send[rank as usize] = Some(part);
            }
        } else {
            let part = bytemuck::cast_slice_mut(&mut buffer[range(self.rank)]);
            transfers.receive[root as usize] = Some(Sink::Exact(part));
        }
        Exchange::run(self, site, 0, &mut transfers)?;
        if direct { Ok(()) } else { self.gather(site, 1, buffer, Some(root)) }
    }

    /// Copies every rank's chunk of `output` to all.
    pub(crate) fn all_gather<T: Element>(
        &mut self,
        site: CallSite,
        output: &mut [T],
    ) -> Outcome<()> {
        self.gather(site, 0, output, None)
    }

    /// Returns when every rank has called it.
    pub(crate) fn barrier(&mut self, site: CallSite) -> Outcome<()> {
        self.gather_bytes(site, &[], 0).map(|_| ())
    }

    /// Exchanges one equal part between any two ranks.
    pub(crate) fn all_to_all<T: Element>(
        &mut self,
        site: CallSite,
        input: &[T],
        mut output: &mut [T],
    ) -> Outcome<()> {
        let len = input.len() / self.world as usize;
        let mut transfers = Transfers::none(self.world);
        for rank in 0..self.world as usize {
            let send = &input[rank * len..(rank + 1) * len];
            let (receive, rest) = std::mem::take(&mut output).split_at_mut(len);
            output = rest;
            if rank == self.rank as usize {
                receive.copy_from_slice(send);
            } else {
                transfers.send[rank] = Some(bytemuck::cast_slice(send));
                transfers.receive[rank] = Some(Sink::Exact(bytemuck::cast_slice_mut(receive)));
            }
        }
        Exchange::run(self, site, 0, &mut transfers)
    }

    /// Sends one frame to one rank.
    pub(crate) fn send(&mut self, site: CallSite, bytes: &[u8], to: u32) -> Outcome<()> {
        let mut transfers = Transfers::none(self.world);
        transfers.send[to as usize] = Some(bytes);
        self.send_payload(site, &mut transfers)
    }

    /// Sends the frame of a payload to one rank. The frame's `phase` is the number of collectives
    /// that this rank has called: so the peer can find out that it expects a collective before the
    /// message.
    pub(crate) fn send_payload(
        &mut self,
        site: CallSite,
        payload: &mut dyn Payload,
    ) -> Outcome<()> {
        let phase = self.collectives() as u16;
        Exchange::run(self, site, phase, payload)
    }

    /// Receives one frame from one rank.
    pub(crate) fn recv(&mut self, site: CallSite, bytes: &mut [u8], from: u32) -> Outcome<()> {
        let mut transfers = Transfers::none(self.world);
        transfers.receive[from as usize] = Some(Sink::Exact(bytes));
        Exchange::run(self, site, 0, &mut transfers)
    }

    /// Gives every rank the bytes of all; without bytes this is a barrier.
    pub(crate) fn gather_bytes(
        &mut self,
        site: CallSite,
        mine: &[u8],
        most: usize,
    ) -> Outcome<Vec<Vec<u8>>> {
        let mut all = vec![Vec::new(); self.world as usize];
        all[self.rank as usize] = mine.to_vec();
        let mut transfers = Transfers::none(self.world);
        for (rank, bytes) in all.iter_mut().enumerate() {
            if rank != self.rank as usize {
                transfers.send[rank] = Some(mine);
                transfers.receive[rank] = Some(Sink::Bounded(bytes, most));
            }
        }
        Exchange::run(self, site, 0, &mut transfers)?;
        Ok(all)
    }

    /// Exchanges a few bytes while the group is set up, before any call.
    pub(crate) fn exchange_setup(&mut self, number: u64, mine: &[u8]) -> Outcome<Vec<Vec<u8>>> {
        let site = CallSite { call: Call::plain(Operation::Join), number };
        self.gather_bytes(site, mine, SETUP_BYTES_MAX)
    }

    /// Most bytes of one rank in `gather_bytes`.
    pub(crate) fn gather_bytes_max(&self) -> usize {
        GATHER_BYTES_MAX.min(GATHER_TOTAL_BYTES_MAX / self.world as usize)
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

    fn peers(&self) -> impl Iterator<Item = u32> + use<> {
        let own = self.rank;
        (0..self.world).filter(move |rank| *rank != own)
    }
}
