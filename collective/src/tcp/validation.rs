//! Validates the frames of an exchange, and diagnoses deadlocks and broken connections. An exchange
//! is one round of sending and receiving frames, and its phase is its index within the call. The
//! I/O itself is in `exchange`.

use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::call::{CallSignature, NumberedCall, Operation};
use crate::error::{CollectiveError, CollectiveResult};
use crate::tcp::exchange::{FrameExchange, WAITING_NOTICE_DELAY};
use crate::tcp::frame::{FrameError, FrameHeader, FrameKind, decode_failure_notice};
use crate::tcp::link::{LinkError, NoticeStatus, PeerLink, WaitingNotice};
use crate::tcp::payload::{EmptyPayload, ExpectedLength};
use crate::tcp::peers::PeerMesh;

/// How long to wait for a failure notice after a peer's data connection breaks. A killed process
/// closes both connections at once, so the wait only occurs if its host disappears at that moment.
const FAILURE_NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

impl FrameExchange<'_> {
    /// Checks the call and the length of the expected frame.
    pub(crate) fn accept_frame(
        &mut self,
        peer: usize,
        header: &FrameHeader,
    ) -> CollectiveResult<()> {
        self.check_calls_match(peer, header, true)?;

        let payload_bytes = usize::try_from(header.payload_bytes).unwrap_or(usize::MAX);
        let length_error = match self.payload.incoming_len(peer) {
            Some(ExpectedLength::Exactly(bytes)) if bytes != payload_bytes => {
                Some(format!("expected {bytes}"))
            }
            Some(ExpectedLength::AtMost(max_bytes)) if payload_bytes > max_bytes => {
                Some(format!("at most {max_bytes} are allowed"))
            }
            _ => None,
        };
        if let Some(expected) = length_error {
            let message = format!(
                "`{}` came with a payload of {payload_bytes} bytes, {expected}",
                header.site
            );
            return Err(self.peers.protocol_error(peer, message));
        }

        self.payload.on_frame_start(peer, payload_bytes);
        self.pending[peer].is_validated = true;
        Ok(())
    }

    /// Checks that the calls of two ranks match, given the peer's next data frame. `is_expected` is
    /// true if this exchange is waiting for that frame, and false if the frame arrived early.
    pub(crate) fn check_calls_match(
        &mut self,
        peer: usize,
        header: &FrameHeader,
        is_expected: bool,
    ) -> CollectiveResult<()> {
        let peer_call = header.site;
        let is_point_to_point = peer_call.call.operation.is_point_to_point();
        let calls_match = match (self.site.call.operation, is_expected) {
            (Operation::Recv, true) => {
                peer_call.call == self.matching_send_call() && peer_call.number == self.site.number
            }
            (_, true) => peer_call == self.site,
            (Operation::Send | Operation::Recv | Operation::Join, false) => true,
            (_, false) => {
                // An early frame must not belong to a collective or phase that this rank has
                // finished.
                is_point_to_point
                    || peer_call.number > self.site.number
                    || (peer_call == self.site && header.phase >= self.phase)
            }
        };

        if !calls_match {
            // If both ranks made the same call, the frame itself is out of order.
            if self.peers.corresponding_call(self.site, peer_call) == peer_call {
                let message = format!(
                    "part {} of `{peer_call}` arrived during `{}`",
                    header.phase, self.site
                );
                return Err(self.peers.protocol_error(peer, message));
            }
            return Err(self.diagnose_mismatch(peer, peer_call));
        }

        if is_expected && !is_send(peer_call) && header.phase != self.phase {
            let message = format!(
                "part {} of `{peer_call}` arrived, expected part {}",
                header.phase, self.phase
            );
            return Err(self.peers.protocol_error(peer, message));
        }
        Ok(())
    }

    /// Returns the `send` call that matches the current `recv`.
    fn matching_send_call(&self) -> CallSignature {
        // For a `send`, `detail` is the destination rank.
        CallSignature { operation: Operation::Send, detail: self.peers.rank, ..self.site.call }
    }

    pub(crate) fn handle_control_frame(
        &mut self,
        peer: usize,
        header: &FrameHeader,
        payload: &[u8],
    ) -> CollectiveResult<()> {
        match header.kind {
            FrameKind::Leave if !self.is_done(peer) => Err(self.peer_left_error(peer)),
            FrameKind::Waiting => {
                let Some(notice) = WaitingNotice::decode(header.site, payload) else {
                    let message = "it reported waiting but did not specify a frame";
                    return Err(self.peers.protocol_error(peer, message));
                };

                if let Some(link) = self.peers.links[peer].as_mut() {
                    link.waiting_notice = Some(notice);
                }
                self.check_call_order(peer)?;
                self.check_deadlock(peer)
            }
            FrameKind::Leave => Ok(()),
            FrameKind::Mismatch | FrameKind::Failed | FrameKind::Data | FrameKind::Stripe => {
                Err(self.peers.protocol_error(peer, "unexpected failure notice among call frames"))
            }
        }
    }

    /// Converts a peer's failure notice into an error.
    fn error_from_notice(
        &self,
        peer: usize,
        header: &FrameHeader,
        payload: &[u8],
    ) -> CollectiveError {
        match (header.kind, NumberedCall::decode(payload)) {
            (FrameKind::Mismatch, Some(local_call))
                if local_call.call.operation.is_point_to_point() =>
            {
                self.peers.mismatch_error(peer, local_call, header.site)
            }
            // Prefer this rank's own record of the collective over the peer's.
            (FrameKind::Mismatch, Some(local_call)) => {
                self.peers.corresponding_call_mismatch(peer, local_call, header.site)
            }
            _ => {
                let (rank, address) = self.peers.peer_identity(peer);
                let (culprit, message) = decode_failure_notice(payload);
                CollectiveError::PeerFailed { rank, address, culprit, message }
            }
        }
    }

    /// Returns whether this rank has sent everything to the peer, but has received no part of the
    /// expected frame.
    pub(crate) fn is_blocked_on(&self, peer: usize) -> bool {
        let is_idle = |link: &PeerLink| !link.is_sending() && link.has_no_incoming_data();
        self.pending[peer].is_receiving && self.peers.links[peer].as_ref().is_some_and(is_idle)
    }

    /// Fails if this rank and the peer are each waiting for a frame that the other has not sent.
    pub(crate) fn check_deadlock(&mut self, peer: usize) -> CollectiveResult<()> {
        let Some(link) = self.peers.links[peer].as_ref() else { return Ok(()) };
        match link.unsatisfied_waiting_notice() {
            Some(notice) if self.is_blocked_on(peer) => {
                Err(self.diagnose_mismatch(peer, notice.site))
            }
            _ => Ok(()),
        }
    }

    /// Fails if the two ranks ordered their calls differently: this rank has called a collective,
    /// but the peer cannot reach it, because it is blocked in a `send` to or a `recv` from this
    /// rank. No other rank can detect this, so the check applies even if this rank is not waiting
    /// for the peer.
    pub(crate) fn check_call_order(&self, peer: usize) -> CollectiveResult<()> {
        let Some(link) = self.peers.links[peer].as_ref() else { return Ok(()) };
        let collective_count = self.peers.collective_count();
        let is_in_recv = |notice: &WaitingNotice| notice.site.call.operation == Operation::Recv;
        if let Some(notice) = link.unsatisfied_waiting_notice().filter(is_in_recv)
            && notice.collective_count < collective_count
        {
            return Err(self.call_order_error(peer, notice.site, notice.collective_count));
        }

        // `false` selects the normal read-ahead limit, not the higher one used during a `send`.
        let is_send_blocked = !self.pending[peer].is_receiving && !link.may_read_ahead(false);
        match link.current_frame {
            Some(FrameHeader { site, phase, .. }) if is_send_blocked && is_send(site) => {
                // In a `send` frame, `phase` is the peer's collective count modulo 2¹⁶. A peer can
                // only be a few collectives ahead, so the sign of the difference is reliable.
                let collectives_behind = (collective_count as u16).wrapping_sub(phase);
                match i16::try_from(collectives_behind) {
                    Ok(1..) => Err(self.call_order_error(
                        peer,
                        site,
                        collective_count - u64::from(collectives_behind),
                    )),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    /// Builds the error for a peer that made a point-to-point call where this rank called the
    /// collective numbered `collective_number`.
    fn call_order_error(
        &self,
        peer: usize,
        peer_call: NumberedCall,
        collective_number: u64,
    ) -> CollectiveError {
        let local_call = self.peers.find_recent_collective(collective_number).unwrap_or(self.site);
        self.peers.mismatch_error(peer, local_call, peer_call)
    }

    /// Fails if a peer that this rank awaits in shared memory will never reach the same call.
    fn check_peer_can_arrive(
        &self,
        awaited_peer: usize,
        wait_time: Duration,
    ) -> CollectiveResult<()> {
        let Some(link) = self.peers.links[awaited_peer].as_ref() else { return Ok(()) };
        if link.has_left {
            return Err(self.peer_left_error(awaited_peer));
        }
        if wait_time < WAITING_NOTICE_DELAY {
            return Ok(());
        }

        (0..self.pending.len()).try_for_each(|peer| self.check_call_order(peer))?;
        // Check whether the peer is in a call over TCP, or blocked in a send that this rank is not
        // receiving.
        let is_send_blocked = link.current_frame.is_some() && !link.may_read_ahead(false);
        let sent_call = link
            .peek_data_header()
            .filter(|header| is_send_blocked || !header.site.call.operation.is_point_to_point())
            .map(|header| header.site);
        match sent_call.or(link.unsatisfied_waiting_notice().map(|notice| notice.site)) {
            // Avoid `diagnose_mismatch`, which may notify the peer: if the peer has arrived in the
            // meantime, there is no error.
            Some(peer_call) => {
                Err(self.peers.corresponding_call_mismatch(awaited_peer, self.site, peer_call))
            }
            None => Ok(()),
        }
    }

    /// Checks for a failure notice from a peer.
    pub(crate) fn check_notice(&mut self, peer: usize) -> CollectiveResult<()> {
        match self.read_notice(peer) {
            Ok(NoticeStatus::Pending) => Ok(()),
            Ok(NoticeStatus::Failure(header, payload)) => {
                Err(self.error_from_notice(peer, &header, &payload))
            }
            // The peer either left normally or died. Its data connection will show which.
            Ok(NoticeStatus::Closed) => {
                if let Some(link) = self.peers.links[peer].as_mut() {
                    link.notices_closed = true;
                }
                Ok(())
            }
            // This connection is idle, so TCP keepalive probes it. A break means that the peer's
            // host is gone.
            Ok(NoticeStatus::Broken(cause)) => {
                let (rank, address) = self.peers.peer_identity(peer);
                Err(CollectiveError::PeerLost { rank, address, during: self.site, cause })
            }
            Err(error) => Err(self.peers.frame_error(peer, &error)),
        }
    }

    fn read_notice(&mut self, peer: usize) -> Result<NoticeStatus, FrameError> {
        let codec = self.peers.codec;
        match self.peers.links[peer].as_mut() {
            Some(link) => link.read_notice(&codec),
            None => Ok(NoticeStatus::Pending),
        }
    }

    /// Returns the error from the peer's failure notice, or reports the peer as lost if it sent
    /// none.
    pub(crate) fn diagnose_link_error(&mut self, peer: usize, error: LinkError) -> CollectiveError {
        let cause = match error {
            LinkError::Frame(error) => return self.peers.frame_error(peer, &error),
            LinkError::Broken(cause) => cause,
        };

        if let Some(reported_error) = self.await_notice(peer, FAILURE_NOTICE_TIMEOUT) {
            return reported_error;
        }
        let (rank, address) = self.peers.peer_identity(peer);
        CollectiveError::PeerLost { rank, address, during: self.site, cause }
    }

    /// Returns the error from the peer's failure notice, if one arrives within `max_wait`.
    fn await_notice(&mut self, peer: usize, max_wait: Duration) -> Option<CollectiveError> {
        let deadline = Instant::now() + max_wait;
        loop {
            match self.read_notice(peer) {
                Ok(NoticeStatus::Failure(header, payload)) => {
                    return Some(self.error_from_notice(peer, &header, &payload));
                }
                Ok(NoticeStatus::Closed | NoticeStatus::Broken(_)) => return None,
                Ok(NoticeStatus::Pending) => {}
                Err(error) => return Some(self.peers.frame_error(peer, &error)),
            }

            let remaining_time = deadline.saturating_duration_since(Instant::now());
            if remaining_time.is_zero() || self.peers.abort.abort_error().is_some() {
                return None;
            }

            let link = self.peers.links[peer].as_ref()?;
            let mut descriptors = [
                PollFd::new(self.peers.abort.wake_descriptor(), PollFlags::POLLIN),
                PollFd::new(link.notice_descriptor(), PollFlags::POLLIN),
            ];
            let max_wait = remaining_time + Duration::from_millis(1);
            let timeout = PollTimeout::try_from(max_wait).unwrap_or(PollTimeout::MAX);
            match poll(&mut descriptors, timeout) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Some(CollectiveError::socket("wait for a peer", error)),
            }
        }
    }

    /// Builds the error for mismatched calls. If the peer is in a later collective, the calls first
    /// diverged earlier, in a call that this rank may not have seen. In that case this rank
    /// notifies the peer and waits for its response, which names the earlier call.
    fn diagnose_mismatch(&mut self, peer: usize, peer_call: NumberedCall) -> CollectiveError {
        let error = self.peers.corresponding_call_mismatch(peer, self.site, peer_call);
        let is_collective =
            |numbered_call: NumberedCall| !numbered_call.call.operation.is_point_to_point();
        if is_collective(self.site)
            && is_collective(peer_call)
            && peer_call.number > self.site.number
        {
            let codec = self.peers.codec;
            let local_call = self.site;
            let mismatch_notice =
                codec.encode_control(FrameKind::Mismatch, local_call, &peer_call.encode());
            if let Some(link) = self.peers.links[peer].as_ref() {
                link.send_notice(&mismatch_notice);
            }
            return self.await_notice(peer, WAITING_NOTICE_DELAY).unwrap_or(error);
        }
        error
    }

    pub(crate) fn peer_left_error(&self, peer: usize) -> CollectiveError {
        let (rank, address) = self.peers.peer_identity(peer);
        CollectiveError::PeerLeft { rank, address, during: self.site }
    }
}

impl PeerMesh {
    /// Fails if the TCP link shows that a peer awaited in shared memory will never arrive: the peer
    /// has left, is waiting for a frame that this rank will not send, or is sending a message that
    /// this rank is not receiving.
    pub(crate) fn check_peer_can_arrive(
        &mut self,
        call: NumberedCall,
        peer: usize,
        wait_time: Duration,
    ) -> CollectiveResult<()> {
        FrameExchange::new(self, call, 0, &mut EmptyPayload).check_peer_can_arrive(peer, wait_time)
    }
}

fn is_send(call: NumberedCall) -> bool {
    call.call.operation == Operation::Send
}
