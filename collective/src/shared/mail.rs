//! Messages between two ranks of a host, sent in pieces through a mailbox with two slots.
//!
//! Each ordered pair of ranks has a mailbox. While a sender waits for a free slot, it takes the
//! messages that others have sent to it, so two ranks can send to each other at the same time.
//! Every piece carries its call. So a rank finds out when it waits for a message of a peer that is
//! in another call, and when it comes to a collective although a message was not received: the two
//! made different calls.

#![allow(unsafe_code, reason = "copies to and from memory that other processes share")]

use std::collections::VecDeque;

use super::Shared;
use super::segment::{Count, HEADER_BYTES};
use crate::call::{Call, CallSite, Operation, SITE_BYTES};
use crate::error::Outcome;
use crate::tcp::exchange::WAITING_AFTER;
use crate::tcp::link::AHEAD_MESSAGE_BYTES_MAX;
use crate::tcp::peers::Peers;

/// What the sender publishes with a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PieceHeader {
    site: CallSite,
    /// Collectives that the sender had called before.
    collectives: u64,
    /// Bytes of the whole message.
    total: u64,
}

/// A message, or its beginning, that was taken before its `recv`.
#[derive(Debug)]
struct Early {
    header: PieceHeader,
    bytes: Vec<u8>,
}

/// What this rank has sent to and taken from each rank of the host.
#[derive(Debug, Default)]
pub(super) struct Post {
    /// Pieces, by rank.
    sent: Vec<u32>,
    taken: Vec<u32>,
    /// Messages, by rank.
    early: Vec<VecDeque<Early>>,
    early_bytes: usize,
}

impl Post {
    pub(super) fn new(ranks: usize) -> Self {
        let early = (0..ranks).map(|_| VecDeque::new()).collect();
        Self { sent: vec![0; ranks], taken: vec![0; ranks], early, early_bytes: 0 }
    }
}

impl PieceHeader {
    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..SITE_BYTES].copy_from_slice(&self.site.encode());
        bytes[24..32].copy_from_slice(&self.collectives.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.total.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let number = |at: usize| Some(u64::from_le_bytes(*bytes[at..].first_chunk()?));
        let site = CallSite::decode(bytes)?;
        Some(Self { site, collectives: number(24)?, total: number(32)? })
    }
}

impl Shared {
    /// Sends a message to a rank of this host; returns when all of it is in the mailbox or was
    /// taken from it.
    pub(crate) fn send(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        bytes: &[u8],
        to: u32,
    ) -> Outcome<()> {
        let (slot, to) = (self.segment.slot(), to as usize - self.first);
        if slot == 0 {
            return peers.send(site, bytes, (self.first + to) as u32);
        }
        let header =
            PieceHeader { site, collectives: peers.collectives(), total: bytes.len() as u64 };
        // From here on the peer does not wait for a message that this rank has yet to send.
        peers.links[self.first + to].iter_mut().for_each(|link| link.frames_sent += 1);
        let mut at = 0;
        loop {
            let end = (at + slot).min(bytes.len());
            self.put_piece(peers, to, &header, &bytes[at..end])?;
            at = end;
            if at == bytes.len() {
                return Ok(());
            }
        }
    }

    /// Writes the next piece of a message to its slot when the slot is free.
    fn put_piece(
        &mut self,
        peers: &mut Peers,
        to: usize,
        header: &PieceHeader,
        bytes: &[u8],
    ) -> Outcome<()> {
        let (piece, mailbox) = (self.post.sent[to], self.segment.mailbox(self.rank, to));
        let free = piece.wrapping_sub(1);
        if !self.segment.counter(mailbox, Count::TAKEN).has_reached(free) {
            self.take_early(peers)?;
            let taken = (mailbox, Count::TAKEN);
            self.wait_for(peers, header.site, to, taken, free, |own, peers, _| {
                own.take_early(peers)
            })?;
        }
        assert!(bytes.len() <= self.segment.slot(), "a slot holds a piece");
        let place = self.segment.mail(self.rank, to, piece as usize);
        // SAFETY: inside the slot (just asserted), and the receiver has taken the piece before the
        // last.
        unsafe {
            place.as_ptr().copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
            self.segment.write_header(mailbox, piece as usize, &header.encode());
        }
        let sent = piece.wrapping_add(1);
        self.post.sent[to] = sent;
        self.segment.counter(mailbox, Count::SENT).advance(sent);
        Ok(())
    }

    /// Receives a message from a rank of this host.
    pub(crate) fn recv(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        bytes: &mut [u8],
        from: u32,
    ) -> Outcome<()> {
        let (slot, from) = (self.segment.slot(), from as usize - self.first);
        if slot == 0 {
            return peers.recv(site, bytes, (self.first + from) as u32);
        }
        let (mut at, mut whole) = (0, false);
        if let Some(early) = self.post.early[from].pop_front() {
            self.check_message(peers, site, from, &early.header, bytes.len())?;
            self.post.early_bytes -= early.bytes.len();
            at = early.bytes.len();
            bytes[..at].copy_from_slice(&early.bytes);
            whole = at == bytes.len();
        }
        while !whole {
            self.await_piece(peers, site, from)?;
            let header = self.piece_header(peers, from)?;
            self.check_message(peers, site, from, &header, bytes.len())?;
            let end = (at + slot).min(bytes.len());
            self.take_piece(from, &mut bytes[at..end]);
            peers.meter.count(end - at);
            at = end;
            whole = at == bytes.len();
        }
        // Not earlier: while this rank waits for the rest of a message, its peer has already begun
        // to send what it waits for.
        peers.links[self.first + from].iter_mut().for_each(|link| link.frames_received += 1);
        Ok(())
    }

    /// Waits for the next piece from a peer.
    fn await_piece(&mut self, peers: &mut Peers, site: CallSite, from: usize) -> Outcome<()> {
        let sent = (self.segment.mailbox(from, self.rank), Count::SENT);
        let piece = self.post.taken[from].wrapping_add(1);
        let mut told = false;
        self.wait_for(peers, site, from, sent, piece, |own, peers, waited| {
            let control = own.segment.control(from);
            let round = own.round.wrapping_add(1);
            if own.segment.counter(control, Count::STAGED).has_reached(round) {
                // It is in a collective, which cannot end before this rank comes to it.
                let theirs = own.staged_header(peers, from)?.site;
                return Err(peers.differs(own.first + from, site, theirs));
            }
            if waited >= WAITING_AFTER && !std::mem::replace(&mut told, true) {
                // If the connection is broken, the next check of the connections finds out why.
                let _ = peers.say_waiting(site, own.first + from);
            }
            Ok(())
        })
    }

    /// Finds a message that a peer sent before it came to the collective that this rank is in. This
    /// rank should have received it, and the peer may be unable to finish it.
    pub(super) fn find_unread(&self, peers: &Peers, site: CallSite, from: usize) -> Outcome<()> {
        if self.segment.slot() == 0 {
            return Ok(());
        }
        let header = match self.post.early[from].front() {
            Some(early) => early.header,
            None if self.has_piece(from) => self.piece_header(peers, from)?,
            None => return Ok(()),
        };
        if header.collectives <= site.number {
            return Err(peers.differs(self.first + from, site, header.site));
        }
        Ok(())
    }

    /// Whether there is a piece from a peer that this rank has not taken.
    fn has_piece(&self, from: usize) -> bool {
        let mailbox = self.segment.mailbox(from, self.rank);
        let next = self.post.taken[from].wrapping_add(1);
        self.segment.counter(mailbox, Count::SENT).has_reached(next)
    }

    /// The header of the next piece from a peer, which has sent it.
    fn piece_header(&self, peers: &Peers, from: usize) -> Outcome<PieceHeader> {
        let (piece, mailbox) = (self.post.taken[from], self.segment.mailbox(from, self.rank));
        // SAFETY: the caller has seen that the sender has published the piece, and it is not yet
        // taken.
        let bytes = unsafe { self.segment.header(mailbox, piece as usize) };
        PieceHeader::decode(&bytes).ok_or_else(|| {
            let message = "its message in shared memory names no known call";
            peers.protocol(self.first + from, message)
        })
    }

    /// Checks that a message is the one that a `recv` waits for.
    fn check_message(
        &self,
        peers: &Peers,
        site: CallSite,
        from: usize,
        header: &PieceHeader,
        len: usize,
    ) -> Outcome<()> {
        let call = Call { operation: Operation::Send, detail: peers.rank, ..site.call };
        if header.site == (CallSite { call, ..site }) && header.total == len as u64 {
            return Ok(());
        }
        Err(peers.differs(self.first + from, site, header.site))
    }

    /// Reads the next piece, which is there, and frees its slot.
    fn take_piece(&mut self, from: usize, bytes: &mut [u8]) {
        let piece = self.post.taken[from];
        assert!(bytes.len() <= self.segment.slot(), "a slot holds what is read");
        let place = self.segment.mail(from, self.rank, piece as usize);
        // SAFETY: inside the slot (just asserted); the sender does not write to it until it is
        // taken.
        unsafe {
            place.as_ptr().copy_to_nonoverlapping(bytes.as_mut_ptr(), bytes.len());
        }
        let taken = piece.wrapping_add(1);
        self.post.taken[from] = taken;
        let mailbox = self.segment.mailbox(from, self.rank);
        self.segment.counter(mailbox, Count::TAKEN).advance(taken);
    }

    /// Takes all pieces that have arrived, so that their senders can go on.
    pub(crate) fn take_early(&mut self, peers: &Peers) -> Outcome<()> {
        if self.segment.slot() == 0 {
            return Ok(());
        }
        for from in self.others() {
            while self.has_piece(from) {
                let header = self.piece_header(peers, from)?;
                let open = self.post.early[from]
                    .back()
                    .is_some_and(|early| (early.bytes.len() as u64) < early.header.total);
                let total = usize::try_from(header.total).unwrap_or(usize::MAX);
                if !open {
                    if total > AHEAD_MESSAGE_BYTES_MAX.saturating_sub(self.post.early_bytes) {
                        break;
                    }
                    self.post.early[from].push_back(Early { header, bytes: Vec::new() });
                }
                let Some(mut early) = self.post.early[from].pop_back() else { break };
                let at = early.bytes.len();
                let end = (at + self.segment.slot()).min(total);
                early.bytes.resize(end, 0);
                self.take_piece(from, &mut early.bytes[at..]);
                self.post.early_bytes += end - at;
                self.post.early[from].push_back(early);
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
    use crate::carrier::Carrier;
    use crate::tests::{HANG, TRANSPORT, group};
    use crate::{Communicator, ElementType, ProcessGroup, ReduceOp, Transport};

    fn memory(communicator: &mut ProcessGroup) -> (&mut Peers, &mut Shared) {
        match communicator.parts() {
            (peers, Carrier::Memory(shared)) => (peers, shared),
            (_, other) => panic!("expected shared memory, found {}", other.name()),
        }
    }

    #[test]
    fn a_rank_that_waited_for_the_rest_of_a_message_is_not_taken_for_blocked() {
        TRANSPORT.set(Transport::Shared);
        group(2, |rank, communicator| {
            let len = 2 * memory(communicator).1.segment.slot();
            let message = vec![7u8; len];
            if rank == 0 {
                // A sender that is delayed between two pieces, until its peer says that it waits.
                let (peers, shared) = memory(communicator);
                let call = Call::over(Operation::Send, ElementType::U8, len).with_detail(1);
                let site = CallSite { call, number: 0 };
                let header = PieceHeader { site, collectives: 0, total: len as u64 };
                peers.links[1].iter_mut().for_each(|link| link.frames_sent += 1);
                let (first, second) = message.split_at(len / 2);
                shared.put_piece(peers, 1, &header, first).unwrap();
                let begun = Instant::now();
                while peers.links[1].as_ref().is_some_and(|link| link.waiting.is_none()) {
                    assert!(begun.elapsed() < HANG, "the receiver does not say that it waits");
                    peers.check_connections(site).unwrap();
                    thread::yield_now();
                }
                shared.put_piece(peers, 1, &header, second).unwrap();
                // The receiver computes, and this rank has waited for it long enough to judge.
                let barrier = CallSite { call: Call::plain(Operation::Barrier), number: 0 };
                peers.find_blocked(barrier, 1, WAITING_AFTER).unwrap();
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
        const BEFORE: u32 = u32::MAX - 2;
        TRANSPORT.set(Transport::Shared);
        let set = Arc::new(Barrier::new(2));
        group(2, move |rank, communicator| {
            let (_, shared) = memory(communicator);
            let (own, other, segment) = (shared.rank, 1 - shared.rank, &shared.segment);
            for count in [Count::STAGED, Count::REDUCED, Count::COPIED] {
                segment.counter(segment.control(own), count).advance(BEFORE);
            }
            segment.counter(segment.mailbox(own, other), Count::SENT).advance(BEFORE);
            segment.counter(segment.mailbox(other, own), Count::TAKEN).advance(BEFORE);
            shared.round = BEFORE;
            (shared.post.sent[other], shared.post.taken[other]) = (BEFORE, BEFORE);
            let (slot, window) = (segment.slot(), segment.window());
            set.wait();
            for round in 0..4u8 {
                let mut sum = vec![1i32; window];
                communicator.all_reduce((&mut sum).into(), ReduceOp::Sum).unwrap();
                assert!(sum.iter().all(|value| *value == 2));
                let message = vec![round + rank as u8; 2 * slot + 1];
                let mut buffer = vec![0u8; message.len()];
                communicator.send((&message).into(), Rank(1 - rank)).unwrap();
                communicator.recv((&mut buffer).into(), Rank(1 - rank)).unwrap();
                assert!(buffer.iter().all(|byte| *byte == round + 1 - rank as u8));
            }
        });
    }
}
