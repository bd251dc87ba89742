//! Runs one exchange, in which every rank sends and receives frames concurrently.
//!
//! A single thread drives non-blocking sockets. Sending never waits for receiving, so two ranks
//! cannot deadlock, however large the payloads are. A waiting rank polls all its connections, so it
//! notices immediately when a peer exits, fails or makes a different call, even if it exchanges
//! nothing with that peer. The `validation` module checks the frames.
//!
//! Two ranks may wait for each other in mismatched calls (`recv` and `recv`, or `recv` and
//! `barrier`) without sending anything that could be compared. A rank that has been blocked for
//! [`WAITING_NOTICE_DELAY`] therefore sends a *waiting notice* that names the frame it needs.
//!
//! If the peer has not sent that frame and is itself waiting for this rank, it reports a deadlock.
//! If the peer is in a later collective, it reports that the call order differs. Longer cycles of
//! point-to-point calls are not detected, and last until an abort.

use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::call::{NumberedCall, Operation};
use crate::error::{CollectiveError, CollectiveResult};
use crate::tcp::frame::FrameHeader;
use crate::tcp::link::{IncomingFrame, LinkError, PeerLink, READS_PER_TURN};
use crate::tcp::payload::{EmptyPayload, ExchangePayload};
use crate::tcp::peers::{PeerMesh, PeerProgress, PeerReadiness};

/// How long a rank is blocked before it sends a waiting notice. This is short enough to report a
/// deadlock within 100 ms, and long enough that the extra frames cost little compared with the
/// wait.
pub(crate) const WAITING_NOTICE_DELAY: Duration = Duration::from_millis(40);
/// How often a blocked rank rechecks its peers' waiting notices.
const DEADLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of descriptors that can be polled without allocating: enough for up to eight ranks.
const MAX_STACK_DESCRIPTORS: usize = 17;

/// An exchange in progress.
pub(crate) struct FrameExchange<'m> {
    pub(crate) peers: &'m mut PeerMesh,
    pub(crate) site: NumberedCall,
    /// The index of this exchange within the call.
    pub(crate) phase: u16,
    pub(crate) payload: &'m mut dyn ExchangePayload,
    /// The progress with each peer, indexed by rank.
    pub(crate) pending: Vec<PeerProgress>,
    ready_peers: Vec<PeerReadiness>,
    /// Whether newly received bytes allow more data to be sent or received.
    has_unblocked_work: bool,
}

impl<'m> FrameExchange<'m> {
    /// Sends and receives the frames of a payload.
    pub(crate) fn run(
        peers: &'m mut PeerMesh,
        numbered_call: NumberedCall,
        phase: u16,
        payload: &'m mut dyn ExchangePayload,
    ) -> CollectiveResult<()> {
        peers.ensure_links(numbered_call, |peer| {
            payload.outgoing_len(peer).is_some() || payload.incoming_len(peer).is_some()
        })?;

        let mut exchange = Self::new(peers, numbered_call, phase, payload);
        exchange.start()?;
        exchange.finish()?;

        let Self { peers, pending, ready_peers: ready, .. } = exchange;
        peers.peer_progress = pending;
        peers.ready_peers = ready;
        Ok(())
    }

    pub(crate) fn new(
        peers: &'m mut PeerMesh,
        numbered_call: NumberedCall,
        phase: u16,
        payload: &'m mut dyn ExchangePayload,
    ) -> Self {
        // Reuse the previous exchange's allocations, because most exchanges are short.
        let mut pending = std::mem::take(&mut peers.peer_progress);
        let ready = std::mem::take(&mut peers.ready_peers);
        pending.clear();
        pending.resize(peers.links.len(), PeerProgress::default());
        Self {
            peers,
            site: numbered_call,
            phase,
            payload,
            pending,
            ready_peers: ready,
            has_unblocked_work: false,
        }
    }

    /// Checks frames that arrived early, and sends what the kernel accepts.
    fn start(&mut self) -> CollectiveResult<()> {
        for peer in 0..self.pending.len() {
            self.pending[peer].is_receiving = self.payload.incoming_len(peer).is_some();
            let Some(link) = self.peers.links[peer].as_ref() else { continue };
            if let Some(header) = link.peek_data_header().copied() {
                self.check_calls_match(peer, &header, self.pending[peer].is_receiving)?;
            }
        }

        let codec = self.peers.codec;
        let numbered_call = self.site;
        let phase = self.phase;
        for peer in 0..self.pending.len() {
            let Some(link) = self.peers.links[peer].as_mut() else { continue };
            let outgoing = self.payload.outgoing_len(peer);
            if link.has_left && (outgoing.is_some() || self.pending[peer].is_receiving) {
                // The peer may have sent its frame before it left.
                self.consume_early_frame(peer)?;
                if outgoing.is_some() || self.pending[peer].is_receiving {
                    return Err(self.peer_left_error(peer));
                }
                continue;
            }

            if let Some(bytes) = outgoing {
                link.start_data_frame(&codec, numbered_call, phase, bytes);
            }
            self.write(peer)?;
        }

        for peer in 0..self.pending.len() {
            self.consume_early_frame(peer)?;
            self.read_buffered(peer)?;
        }
        self.resume_unblocked_transfers()
    }

    pub(crate) fn is_done(&self, peer: usize) -> bool {
        !self.pending[peer].is_receiving
            && self.peers.links[peer].as_ref().is_none_or(|link| !link.is_sending())
    }

    fn finish(&mut self) -> CollectiveResult<()> {
        let mut timeout = WAITING_NOTICE_DELAY;
        let mut spin_deadline = self.peers.spin_budget.deadline();

        while !(0..self.pending.len()).all(|peer| self.is_done(peer)) {
            if let Some(abort_error) = self.peers.abort.abort_error() {
                return Err(abort_error);
            }

            if let Some(deadline) = spin_deadline {
                if self.try_all_peers()? {
                    spin_deadline = self.peers.spin_budget.record_success();
                } else if Instant::now() >= deadline {
                    self.peers.spin_budget.record_timeout();
                    spin_deadline = None;
                }
                continue;
            }

            let recheck_after = self.payload.before_wait(self.peers)?;
            self.poll_connections(recheck_after.unwrap_or(timeout).min(timeout))?;
            if let Some(abort_error) = self.peers.abort.abort_error() {
                return Err(abort_error);
            }

            if self.ready_peers.is_empty() {
                self.send_waiting_notices()?;
                timeout = DEADLOCK_CHECK_INTERVAL;
                continue;
            }

            self.handle_ready_peers()?;
            spin_deadline = self.peers.spin_budget.deadline();
        }
        Ok(())
    }

    /// Reads and writes without polling. Returns whether any progress was made.
    fn try_all_peers(&mut self) -> CollectiveResult<bool> {
        let mut made_progress = false;
        for peer in 0..self.pending.len() {
            if self.pending[peer].is_receiving {
                made_progress |= self.read(peer)?;
            }
            if self.peers.links[peer].as_ref().is_some_and(PeerLink::is_sending) {
                self.write(peer)?;
                made_progress |= self.is_done(peer);
            }
        }
        self.resume_unblocked_transfers()?;
        Ok(made_progress)
    }

    /// Handles poll events. Failure notices come first, because they explain broken connections.
    fn handle_ready_peers(&mut self) -> CollectiveResult<()> {
        let mut ready_peers = std::mem::take(&mut self.ready_peers);
        for ready in ready_peers.iter().filter(|ready| ready.has_notice) {
            self.check_notice(ready.peer)?;
        }

        for event in ready_peers.drain(..) {
            self.handle_peer_events(event.peer, event.data_events)?;
            self.resume_unblocked_transfers()?;
        }
        self.ready_peers = ready_peers;
        Ok(())
    }

    /// Resumes the sends and receives that newly received bytes have unblocked.
    fn resume_unblocked_transfers(&mut self) -> CollectiveResult<()> {
        while std::mem::take(&mut self.has_unblocked_work) {
            for peer in 0..self.pending.len() {
                self.pending[peer].stalled_streams = 0;
                self.consume_early_frame(peer)?;
                if self.pending[peer].is_receiving {
                    self.read_buffered(peer)?;
                }
                if self.peers.links[peer].as_ref().is_some_and(PeerLink::is_sending) {
                    self.write(peer)?;
                }
            }
        }
        Ok(())
    }

    /// Waits until a connection is ready, the group is aborted, or the timeout expires.
    fn poll_connections(&mut self, timeout: Duration) -> CollectiveResult<()> {
        self.ready_peers.clear();
        self.peers.meter.flush();

        let wake_descriptor = self.peers.abort.wake_descriptor();
        let placeholder = PollFd::new(wake_descriptor, PollFlags::empty());
        let links = || self.peers.links.iter().enumerate();
        // The first descriptor signals an abort. In a sparse group, the last one signals new links.
        let descriptor_count = 1
            + usize::from(self.peers.is_sparse())
            + links().flat_map(|(_, link)| link).map(|link| link.stream_count() + 1).sum::<usize>();
        let mut stack_descriptors: [PollFd<'_>; MAX_STACK_DESCRIPTORS] =
            std::array::from_fn(|_| placeholder.clone());
        let mut heap_descriptors = Vec::new();
        let descriptors = if descriptor_count <= stack_descriptors.len() {
            &mut stack_descriptors[..descriptor_count]
        } else {
            heap_descriptors.resize(descriptor_count, placeholder);
            heap_descriptors.as_mut_slice()
        };

        descriptors[0] = PollFd::new(wake_descriptor, PollFlags::POLLIN);
        let mut index = 1;
        for (peer, link) in links() {
            let Some(link) = link else { continue };
            for stream in 0..link.stream_count() {
                let mut flags = PollFlags::empty();
                flags.set(PollFlags::POLLIN, self.wants_read(peer, link, stream));
                flags.set(PollFlags::POLLOUT, self.wants_write(link, stream));
                // A descriptor polled without flags still reports a hang-up. Watching one stream is
                // enough to detect it.
                if !flags.is_empty() || (stream == 0 && !link.has_hung_up) {
                    descriptors[index] = PollFd::new(link.descriptor(stream), flags);
                }
                index += 1;
            }
            if !link.notices_closed {
                descriptors[index] = PollFd::new(link.notice_descriptor(), PollFlags::POLLIN);
            }
            index += 1;
        }
        if let Some(sparse) = &self.peers.sparse {
            descriptors[index] =
                PollFd::new(sparse.connector.event_descriptor(), PollFlags::POLLIN);
        }

        let has_unread_data = self.pending.iter().any(|pending| pending.may_have_more_data);
        let timeout = if has_unread_data { Duration::ZERO } else { timeout };
        match poll(descriptors, PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX)) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(CollectiveError::socket("wait for peers", error)),
        }

        let mut index = 1;
        for (peer, link) in links() {
            let Some(link) = link else { continue };
            let (streams, notice) =
                descriptors[index..=index + link.stream_count()].split_at(link.stream_count());
            index += link.stream_count() + 1;
            let mut data_events = streams
                .iter()
                .map(|stream| stream.revents().unwrap_or(PollFlags::POLLERR))
                .fold(PollFlags::empty(), PollFlags::union);
            data_events.set(
                PollFlags::POLLIN,
                data_events.contains(PollFlags::POLLIN) || self.pending[peer].may_have_more_data,
            );

            let has_notice = notice[0].any().unwrap_or(true);
            if has_notice || !data_events.is_empty() {
                self.ready_peers.push(PeerReadiness { peer, data_events, has_notice });
            }
        }

        if self.peers.is_sparse() && descriptors[index].any().unwrap_or(true) {
            for peer in self.peers.add_new_links()? {
                // TLS may have buffered frames during the handshake, which `poll` would not report.
                let data_events = PollFlags::POLLIN;
                self.ready_peers.push(PeerReadiness { peer, data_events, has_notice: true });
            }
        }
        Ok(())
    }

    fn wants_read(&self, peer: usize, link: &PeerLink, stream: usize) -> bool {
        let PeerProgress { is_receiving: receiving, stalled_streams: stalled, .. } =
            self.pending[peer];
        if (link.has_hung_up && !receiving) || !link.expects_data(stream) {
            return false;
        }

        match link.current_frame {
            None => true,
            // `stalled` has one bit for each stream whose data the payload has no room for yet.
            Some(_) if receiving => stalled & (1 << stream) == 0,
            Some(_) => link.may_read_ahead(self.site.call.operation == Operation::Send),
        }
    }

    fn wants_write(&self, link: &PeerLink, stream: usize) -> bool {
        !link.has_hung_up && link.wants_write(stream)
    }

    fn handle_peer_events(&mut self, peer: usize, flags: PollFlags) -> CollectiveResult<()> {
        let Some(link) = self.peers.links[peer].as_ref() else { return Ok(()) };
        let is_broken = flags.intersects(PollFlags::POLLERR | PollFlags::POLLHUP);
        let is_sending = link.is_sending();
        let should_read =
            (0..link.stream_count()).any(|stream| self.wants_read(peer, link, stream));

        if should_read && (is_broken || flags.contains(PollFlags::POLLIN)) {
            self.read(peer)?;
        }
        if flags.contains(PollFlags::POLLOUT) || (is_broken && is_sending) {
            self.write(peer)?;
        }

        if is_broken
            && !should_read
            && let Some(link) = self.peers.links[peer].as_mut()
        {
            link.has_hung_up = true;
        }
        Ok(())
    }

    /// Processes data that is already buffered, which `poll` would not report.
    fn read_buffered(&mut self, peer: usize) -> CollectiveResult<()> {
        if self.peers.links[peer].as_ref().is_some_and(PeerLink::has_buffered_input) {
            self.read(peer)?;
        }
        Ok(())
    }

    /// Reads a bounded number of full or partial frames from a peer. Returns whether any data
    /// arrived.
    fn read(&mut self, peer: usize) -> CollectiveResult<bool> {
        let is_send_call = self.site.call.operation == Operation::Send;
        let codec = self.peers.codec;
        let mut made_progress = false;
        self.pending[peer].may_have_more_data = false;

        for _ in 0..READS_PER_TURN {
            let Some(link) = self.peers.links[peer].as_mut() else { return Ok(made_progress) };
            if let Some(header) = link.current_frame {
                let is_expected = self.pending[peer].is_receiving && link.early_frames.is_empty();
                if is_expected && !link.is_reading_ahead() {
                    let received_any = self.read_payload(peer, &header)?;
                    made_progress |= received_any;
                    let is_complete = !self.pending[peer].is_receiving;
                    let Some(link) = self.peers.links[peer].as_ref() else {
                        return Ok(made_progress);
                    };
                    // The frames after the expected one can wait, unless they were already read.
                    if !received_any || (is_complete && !link.has_buffered_input()) {
                        return Ok(made_progress);
                    }
                } else if link.may_read_ahead(is_send_call) {
                    let is_frame_complete = link
                        .read_ahead(&codec)
                        .map_err(|error| self.diagnose_link_error(peer, error))?;
                    if !is_frame_complete {
                        return Ok(made_progress);
                    }
                    made_progress = true;
                    self.consume_early_frame(peer)?;
                } else {
                    return Ok(made_progress);
                }
                continue;
            }

            match link.read_next_frame(&codec) {
                Ok(IncomingFrame::Pending) => return Ok(made_progress),
                Ok(IncomingFrame::Data(header)) => {
                    made_progress = true;
                    self.check_calls_match(peer, &header, self.pending[peer].is_receiving)?;
                }
                Ok(IncomingFrame::Control(header, payload)) => {
                    self.handle_control_frame(peer, &header, &payload)?
                }
                Ok(IncomingFrame::Eof) if link.has_left => {
                    link.has_hung_up = true;
                    return Ok(made_progress);
                }
                Ok(IncomingFrame::Eof) => {
                    let error = LinkError::Broken("it closed the connection".to_owned());
                    return Err(self.diagnose_link_error(peer, error));
                }
                Err(error) => return Err(self.diagnose_link_error(peer, error)),
            }
        }

        // The read limit was reached. Read again without waiting, unless the payload has no room.
        self.pending[peer].may_have_more_data = self.pending[peer].stalled_streams == 0;
        Ok(made_progress)
    }

    /// Continues reading the expected payload. Returns whether any data arrived.
    fn read_payload(&mut self, peer: usize, header: &FrameHeader) -> CollectiveResult<bool> {
        if !self.pending[peer].is_validated {
            self.accept_frame(peer, header)?;
        }

        let codec = self.peers.codec;
        let mut made_progress = false;
        let Some(link) = self.peers.links[peer].as_mut() else { return Ok(false) };
        for stream in 0..link.current_frame_stream_count() {
            let range = match link.next_read_range(stream, &codec) {
                Ok(Some(range)) => range,
                Ok(None) => continue,
                Err(error) => return Err(self.diagnose_link_error(peer, error)),
            };

            let buffer = self.payload.receive_buffer(peer, range.clone());
            if buffer.is_empty() {
                self.pending[peer].stalled_streams |= 1 << stream;
                continue;
            }

            match link.read_stripe(stream, buffer) {
                Ok(0) => {}
                Ok(bytes_read) => {
                    made_progress = true;
                    self.peers.meter.add_bytes(bytes_read);
                    self.has_unblocked_work |=
                        self.payload.on_received(peer, range.start..range.start + bytes_read);
                }
                Err(error) => return Err(self.diagnose_link_error(peer, error)),
            }
        }

        if link.try_finish_frame() {
            self.pending[peer].is_receiving = false;
            made_progress = true;
        }
        Ok(made_progress)
    }

    /// If the expected frame arrived early, copies as much of it as the payload has space for.
    fn consume_early_frame(&mut self, peer: usize) -> CollectiveResult<()> {
        if !self.pending[peer].is_receiving {
            return Ok(());
        }
        let Some(header) = self.peers.links[peer]
            .as_ref()
            .and_then(|link| link.early_frames.front().map(|early_frame| early_frame.header))
        else {
            return Ok(());
        };

        if !self.pending[peer].is_validated {
            self.accept_frame(peer, &header)?;
        }

        let Some(link) = self.peers.links[peer].as_mut() else { return Ok(()) };
        let Some(early_frame) = link.early_frames.front_mut() else { return Ok(()) };
        while early_frame.consumed_bytes < early_frame.payload.len() {
            let rest = &early_frame.payload[early_frame.consumed_bytes..];
            let buffer = self
                .payload
                .receive_buffer(peer, early_frame.consumed_bytes..early_frame.payload.len());
            let bytes = buffer.len().min(rest.len());
            if bytes == 0 {
                return Ok(());
            }

            buffer[..bytes].copy_from_slice(&rest[..bytes]);
            let range = early_frame.consumed_bytes..early_frame.consumed_bytes + bytes;
            early_frame.consumed_bytes = range.end;
            self.has_unblocked_work |= self.payload.on_received(peer, range);
        }

        link.pop_early_frame();
        self.pending[peer].is_receiving = false;
        Ok(())
    }

    fn write(&mut self, peer: usize) -> CollectiveResult<()> {
        let Some(link) = self.peers.links[peer].as_mut() else { return Ok(()) };
        link.write(peer, self.payload).map_err(|error| self.diagnose_link_error(peer, error))
    }

    /// Checks for deadlocks, and sends a waiting notice to each peer that this rank is blocked on.
    fn send_waiting_notices(&mut self) -> CollectiveResult<()> {
        for peer in 0..self.pending.len() {
            self.check_call_order(peer)?;
            if !self.is_blocked_on(peer) {
                continue;
            }

            self.check_deadlock(peer)?;
            if self.pending[peer].sent_waiting_notice {
                continue;
            }
            match self.peers.send_waiting_notice(self.site, peer) {
                Ok(was_sent) => self.pending[peer].sent_waiting_notice = was_sent,
                Err(error) => return Err(self.diagnose_link_error(peer, error)),
            }
        }
        Ok(())
    }
}

impl PeerMesh {
    /// Checks all connections once, without blocking, for failure notices, exited peers and frames
    /// of a mismatched call. Ranks call this while they wait on shared memory.
    pub(crate) fn check_connections(
        &mut self,
        numbered_call: NumberedCall,
    ) -> CollectiveResult<()> {
        self.watch_connections(numbered_call, Duration::ZERO)
    }

    /// Like [`PeerMesh::check_connections`], but waits up to `timeout` for something to happen.
    pub(crate) fn watch_connections(
        &mut self,
        numbered_call: NumberedCall,
        timeout: Duration,
    ) -> CollectiveResult<()> {
        if let Some(abort_error) = self.abort.abort_error() {
            return Err(abort_error);
        }

        let mut empty_payload = EmptyPayload;
        let mut exchange = FrameExchange::new(self, numbered_call, 0, &mut empty_payload);
        exchange.poll_connections(timeout)?;
        exchange.handle_ready_peers()?;

        let FrameExchange { pending, ready_peers: ready, .. } = exchange;
        self.peer_progress = pending;
        self.ready_peers = ready;
        Ok(())
    }
}
