//! Messages between two ranks of a host, sent in pieces through a mailbox with two slots.
//!
//! Each ordered pair of ranks has a mailbox. While a sender waits for a free slot, it buffers its
//! incoming messages, so two ranks can send to each other at the same time.
//!
//! Every piece carries its call, which exposes two kinds of mismatch: waiting for a message from a
//! peer that is in another call, and entering a collective with an unreceived message.

#![allow(unsafe_code, reason = "copies to and from memory that other processes share")]

use std::collections::VecDeque;

use super::SharedMemory;
use super::segment::{CounterId, HEADER_BYTES};
use crate::call::{CallSignature, NUMBERED_CALL_BYTES, NumberedCall, Operation};
use crate::error::CollectiveResult;
use crate::tcp::exchange::WAITING_NOTICE_DELAY;
use crate::tcp::link::MAX_READ_AHEAD_MESSAGE_BYTES;
use crate::tcp::peers::PeerMesh;

/// The metadata sent with each piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PieceHeader {
    site: NumberedCall,
    /// The number of collectives that the sender had called before this message.
    collective_count: u64,
    /// The size of the whole message.
    message_bytes: u64,
}

/// A whole or partial message that was read before its `recv`.
#[derive(Debug)]
struct BufferedMessage {
    header: PieceHeader,
    bytes: Vec<u8>,
}

/// This rank's message state for each rank of the host.
#[derive(Debug, Default)]
pub(super) struct MailboxState {
    /// Indexed by rank, like the next two fields.
    pieces_sent: Vec<u32>,
    pieces_received: Vec<u32>,
    buffered_messages: Vec<VecDeque<BufferedMessage>>,
    buffered_bytes: usize,
}

impl MailboxState {
    pub(super) fn new(ranks: usize) -> Self {
        let buffered_messages = (0..ranks).map(|_| VecDeque::new()).collect();
        Self {
            pieces_sent: vec![0; ranks],
            pieces_received: vec![0; ranks],
            buffered_messages,
            buffered_bytes: 0,
        }
    }
}

impl PieceHeader {
    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..NUMBERED_CALL_BYTES].copy_from_slice(&self.site.encode());
        bytes[24..32].copy_from_slice(&self.collective_count.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.message_bytes.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let read_u64 = |offset: usize| Some(u64::from_le_bytes(*bytes[offset..].first_chunk()?));
        let numbered_call = NumberedCall::decode(bytes)?;
        Some(Self {
            site: numbered_call,
            collective_count: read_u64(24)?,
            message_bytes: read_u64(32)?,
        })
    }
}

impl SharedMemory {
    /// Sends a message to a rank on this host. Returns once every piece has been written to the
    /// mailbox.
    pub(crate) fn send(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        bytes: &[u8],
        to: u32,
    ) -> CollectiveResult<()> {
        let slot_bytes = self.segment.slot_bytes();
        let to = to as usize - self.first_rank;
        // Without mailbox slots, messages go over TCP.
        if slot_bytes == 0 {
            return peers.send(numbered_call, bytes, (self.first_rank + to) as u32);
        }

        let header = PieceHeader {
            site: numbered_call,
            collective_count: peers.collective_count(),
            message_bytes: bytes.len() as u64,
        };
        // Count the message now, so that deadlock detection no longer sees it as unsent.
        peers.links[self.first_rank + to].iter_mut().for_each(|link| link.frames_sent += 1);

        let mut offset = 0;
        loop {
            let end = (offset + slot_bytes).min(bytes.len());
            self.write_piece(peers, to, &header, &bytes[offset..end])?;
            offset = end;
            if offset == bytes.len() {
                return Ok(());
            }
        }
    }

    /// Writes the next piece of a message to its slot when the slot is free.
    fn write_piece(
        &mut self,
        peers: &mut PeerMesh,
        to: usize,
        header: &PieceHeader,
        bytes: &[u8],
    ) -> CollectiveResult<()> {
        let piece = self.mailboxes.pieces_sent[to];
        let mailbox = self.segment.mailbox(self.rank, to);
        // With two slots, this slot is free once the piece before the previous one has been
        // received.
        let required_count = piece.wrapping_sub(1);
        if !self.segment.counter(mailbox, CounterId::RECEIVED).has_reached(required_count) {
            self.buffer_incoming_messages(peers)?;
            let received_counter = (mailbox, CounterId::RECEIVED);
            self.wait_for_counter(
                peers,
                header.site,
                to,
                received_counter,
                required_count,
                |shared, peers, _| shared.buffer_incoming_messages(peers),
            )?;
        }

        assert!(bytes.len() <= self.segment.slot_bytes(), "the piece must fit in the slot");
        let slot_ptr = self.segment.mailbox_slot(self.rank, to, piece as usize);
        // SAFETY: the write is within the slot (asserted above), and the receiver has consumed the
        // piece that last used it.
        unsafe {
            slot_ptr.as_ptr().copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
            self.segment.write_header(mailbox, piece as usize, &header.encode());
        }

        let sent_count = piece.wrapping_add(1);
        self.mailboxes.pieces_sent[to] = sent_count;
        self.segment.counter(mailbox, CounterId::SENT).advance(sent_count);
        Ok(())
    }

    /// Receives a message from a rank of this host.
    pub(crate) fn recv(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        bytes: &mut [u8],
        from: u32,
    ) -> CollectiveResult<()> {
        let slot_bytes = self.segment.slot_bytes();
        let from = from as usize - self.first_rank;
        if slot_bytes == 0 {
            return peers.recv(numbered_call, bytes, (self.first_rank + from) as u32);
        }

        let mut offset = 0;
        let mut is_complete = false;
        if let Some(message) = self.mailboxes.buffered_messages[from].pop_front() {
            self.check_message(peers, numbered_call, from, &message.header, bytes.len())?;
            self.mailboxes.buffered_bytes -= message.bytes.len();
            offset = message.bytes.len();
            bytes[..offset].copy_from_slice(&message.bytes);
            is_complete = offset == bytes.len();
        }

        while !is_complete {
            self.await_piece(peers, numbered_call, from)?;
            let header = self.piece_header(peers, from)?;
            self.check_message(peers, numbered_call, from, &header, bytes.len())?;
            let end = (offset + slot_bytes).min(bytes.len());
            self.read_piece(from, &mut bytes[offset..end]);
            peers.meter.add_bytes(end - offset);
            offset = end;
            is_complete = offset == bytes.len();
        }

        // Count the message as received only once it is complete. Until then the peer's sent count
        // is ahead, which tells deadlock detection that the peer has already started sending.
        peers.links[self.first_rank + from].iter_mut().for_each(|link| link.frames_received += 1);
        Ok(())
    }

    /// Waits for the next piece from a peer.
    fn await_piece(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        from: usize,
    ) -> CollectiveResult<()> {
        let sent_counter = (self.segment.mailbox(from, self.rank), CounterId::SENT);
        let required_count = self.mailboxes.pieces_received[from].wrapping_add(1);
        let mut notified_peer = false;

        self.wait_for_counter(
            peers,
            numbered_call,
            from,
            sent_counter,
            required_count,
            |shared, peers, waited| {
                let control = shared.segment.control_block(from);
                let round = shared.round.wrapping_add(1);
                if shared.segment.counter(control, CounterId::STAGED).has_reached(round) {
                    // The peer is in a collective, which cannot finish without this rank.
                    let peer_call = shared.staged_header(peers, from)?.site;
                    return Err(peers.corresponding_call_mismatch(
                        shared.first_rank + from,
                        numbered_call,
                        peer_call,
                    ));
                }

                if waited >= WAITING_NOTICE_DELAY && !std::mem::replace(&mut notified_peer, true) {
                    // If the connection is broken, the next connection check reports why.
                    let _ = peers.send_waiting_notice(numbered_call, shared.first_rank + from);
                }
                Ok(())
            },
        )
    }

    /// Fails if the peer sent a message before the current collective. This rank should have
    /// received it, and the peer may be blocked sending it.
    pub(super) fn check_no_unread_message(
        &self,
        peers: &PeerMesh,
        numbered_call: NumberedCall,
        from: usize,
    ) -> CollectiveResult<()> {
        if self.segment.slot_bytes() == 0 {
            return Ok(());
        }

        let header = match self.mailboxes.buffered_messages[from].front() {
            Some(message) => message.header,
            None if self.has_piece(from) => self.piece_header(peers, from)?,
            None => return Ok(()),
        };

        // The peer sent the message before it entered this collective.
        if header.collective_count <= numbered_call.number {
            return Err(peers.corresponding_call_mismatch(
                self.first_rank + from,
                numbered_call,
                header.site,
            ));
        }
        Ok(())
    }

    /// Returns whether a peer has sent a piece that this rank has not read.
    fn has_piece(&self, from: usize) -> bool {
        let mailbox = self.segment.mailbox(from, self.rank);
        let next = self.mailboxes.pieces_received[from].wrapping_add(1);
        self.segment.counter(mailbox, CounterId::SENT).has_reached(next)
    }

    /// Returns the header of a peer's next piece, which must already have been sent.
    fn piece_header(&self, peers: &PeerMesh, from: usize) -> CollectiveResult<PieceHeader> {
        let piece = self.mailboxes.pieces_received[from];
        let mailbox = self.segment.mailbox(from, self.rank);
        // SAFETY: the caller has checked that the piece is published, and its slot has not been
        // freed yet.
        let bytes = unsafe { self.segment.read_header(mailbox, piece as usize) };
        PieceHeader::decode(&bytes).ok_or_else(|| {
            let message = "its shared-memory message refers to an unknown call";
            peers.protocol_error(self.first_rank + from, message)
        })
    }

    /// Checks that a message is the one that a `recv` waits for.
    fn check_message(
        &self,
        peers: &PeerMesh,
        numbered_call: NumberedCall,
        from: usize,
        header: &PieceHeader,
        len: usize,
    ) -> CollectiveResult<()> {
        let call =
            CallSignature { operation: Operation::Send, detail: peers.rank, ..numbered_call.call };
        if header.site == (NumberedCall { call, ..numbered_call })
            && header.message_bytes == len as u64
        {
            return Ok(());
        }
        Err(peers.corresponding_call_mismatch(self.first_rank + from, numbered_call, header.site))
    }

    /// Reads the next piece, which must have arrived, and frees its slot.
    fn read_piece(&mut self, from: usize, bytes: &mut [u8]) {
        let piece = self.mailboxes.pieces_received[from];
        assert!(bytes.len() <= self.segment.slot_bytes(), "the read must fit in the slot");
        let slot_ptr = self.segment.mailbox_slot(from, self.rank, piece as usize);
        // SAFETY: the range fits in the slot (asserted above), and the sender does not write to the
        // slot until it is freed.
        unsafe {
            slot_ptr.as_ptr().copy_to_nonoverlapping(bytes.as_mut_ptr(), bytes.len());
        }

        let received_count = piece.wrapping_add(1);
        self.mailboxes.pieces_received[from] = received_count;
        let mailbox = self.segment.mailbox(from, self.rank);
        self.segment.counter(mailbox, CounterId::RECEIVED).advance(received_count);
    }

    /// Buffers the pieces that have arrived, to unblock their senders.
    pub(crate) fn buffer_incoming_messages(&mut self, peers: &PeerMesh) -> CollectiveResult<()> {
        if self.segment.slot_bytes() == 0 {
            return Ok(());
        }

        for from in self.other_ranks() {
            while self.has_piece(from) {
                let header = self.piece_header(peers, from)?;
                let continues_message =
                    self.mailboxes.buffered_messages[from].back().is_some_and(|message| {
                        (message.bytes.len() as u64) < message.header.message_bytes
                    });
                let message_bytes = usize::try_from(header.message_bytes).unwrap_or(usize::MAX);
                if !continues_message {
                    if message_bytes
                        > MAX_READ_AHEAD_MESSAGE_BYTES.saturating_sub(self.mailboxes.buffered_bytes)
                    {
                        break;
                    }
                    self.mailboxes.buffered_messages[from]
                        .push_back(BufferedMessage { header, bytes: Vec::new() });
                }

                let Some(mut message) = self.mailboxes.buffered_messages[from].pop_back() else {
                    break;
                };
                let offset = message.bytes.len();
                let end = (offset + self.segment.slot_bytes()).min(message_bytes);
                message.bytes.resize(end, 0);
                self.read_piece(from, &mut message.bytes[offset..]);
                self.mailboxes.buffered_bytes += end - offset;
                self.mailboxes.buffered_messages[from].push_back(message);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Barrier};
    use std::thread;
    use std::time::Instant;

    use api_job::Rank;

    use super::*;
    use crate::backend::TransportBackend;
    use crate::tests::{HANG_TIMEOUT, TRANSPORT, run_group};
    use crate::{Communicator, ElementType, ProcessGroup, ReduceOp, Transport};

    fn shared_transport(communicator: &mut ProcessGroup) -> (&mut PeerMesh, &mut SharedMemory) {
        match communicator.transport_parts() {
            (peers, TransportBackend::SharedMemory(shared)) => (peers, shared),
            (_, other) => panic!("expected shared memory, found {}", other.name()),
        }
    }

    #[test]
    fn waiting_mid_message_is_not_reported_as_deadlock() {
        TRANSPORT.set(Transport::Shared);
        run_group(2, |rank, communicator| {
            let len = 2 * shared_transport(communicator).1.segment.slot_bytes();
            let message = vec![7u8; len];
            if rank == 0 {
                // Pause the sender between two pieces, until the receiver reports that it is
                // waiting.
                let (peers, shared) = shared_transport(communicator);
                let call = CallSignature::with_elements(Operation::Send, ElementType::U8, len)
                    .with_detail(1);
                let numbered_call = NumberedCall { call, number: 0 };
                let header = PieceHeader {
                    site: numbered_call,
                    collective_count: 0,
                    message_bytes: len as u64,
                };
                peers.links[1].iter_mut().for_each(|link| link.frames_sent += 1);
                let (first, second) = message.split_at(len / 2);
                shared.write_piece(peers, 1, &header, first).unwrap();

                let started_at = Instant::now();
                while peers.links[1].as_ref().is_some_and(|link| link.waiting_notice.is_none()) {
                    assert!(
                        started_at.elapsed() < HANG_TIMEOUT,
                        "the receiver does not say that it waits"
                    );
                    peers.check_connections(numbered_call).unwrap();
                    thread::yield_now();
                }
                shared.write_piece(peers, 1, &header, second).unwrap();

                // The receiver is now computing. Even after the detection delay, it must not count
                // as blocked.
                let barrier = NumberedCall {
                    call: CallSignature::without_data(Operation::Barrier),
                    number: 0,
                };
                peers.check_peer_can_arrive(barrier, 1, WAITING_NOTICE_DELAY).unwrap();
            } else {
                let mut buffer = vec![0u8; len];
                communicator.recv((&mut buffer).into(), Rank(0)).unwrap();
                assert_eq!(buffer, message);
            }
            communicator.barrier().unwrap();
        });
    }

    #[test]
    fn counters_wrap() {
        const NEAR_WRAP: u32 = u32::MAX - 2;
        TRANSPORT.set(Transport::Shared);
        let counters_ready = Arc::new(Barrier::new(2));
        run_group(2, move |rank, communicator| {
            let (_, shared) = shared_transport(communicator);
            let local_rank = shared.rank;
            let peer_rank = 1 - shared.rank;
            let segment = &shared.segment;
            for counter_id in [CounterId::STAGED, CounterId::REDUCED, CounterId::COPIED] {
                segment.counter(segment.control_block(local_rank), counter_id).advance(NEAR_WRAP);
            }
            segment
                .counter(segment.mailbox(local_rank, peer_rank), CounterId::SENT)
                .advance(NEAR_WRAP);
            segment
                .counter(segment.mailbox(peer_rank, local_rank), CounterId::RECEIVED)
                .advance(NEAR_WRAP);
            shared.round = NEAR_WRAP;
            (
                shared.mailboxes.pieces_sent[peer_rank],
                shared.mailboxes.pieces_received[peer_rank],
            ) = (NEAR_WRAP, NEAR_WRAP);
            let slot_bytes = segment.slot_bytes();
            let window = segment.window_bytes();
            counters_ready.wait();

            for round in 0..4u8 {
                let mut sum = vec![1i32; window];
                communicator.all_reduce((&mut sum).into(), ReduceOp::Sum).unwrap();
                assert!(sum.iter().all(|value| *value == 2));

                let message = vec![round + rank as u8; 2 * slot_bytes + 1];
                let mut buffer = vec![0u8; message.len()];
                communicator.send((&message).into(), Rank(1 - rank)).unwrap();
                communicator.recv((&mut buffer).into(), Rank(1 - rank)).unwrap();
                assert!(buffer.iter().all(|byte| *byte == round + 1 - rank as u8));
            }
        });
    }
}
