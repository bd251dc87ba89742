//! Rounds: every call over shared memory consists of them.
//!
//! In a round each rank writes data to its window and publishes it (it has *staged* the round). It
//! reads the data of the others (*reduced*), and if the call has results for all ranks, it reads
//! those (*copied*). There are two windows for data and two for results, which are used in turn: a
//! rank can begin a round when all have reduced the round before the last, and write a result when
//! all have copied it. So ranks are at most one round apart, and nobody waits for a window while
//! data are available. All ranks count the same rounds, and counters never go back.
//!
//! A round that is published carries its call. A rank compares it with its own before it uses any
//! data: if the calls differ, both ranks get an error at once.

use std::time::{Duration, Instant};

use super::Shared;
use super::segment::{Control, Count, HEADER_BYTES};
use crate::call::{CallSite, SITE_BYTES};
use crate::error::{CollectiveError, Outcome};
use crate::tcp::frame::first_eight;
use crate::tcp::peers::Peers;

/// First and longest sleep between two checks of the connections.
const SLEEP_FIRST: Duration = Duration::from_millis(1);
const SLEEP_MOST: Duration = Duration::from_millis(20);

/// What a rank publishes with a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RoundHeader {
    pub site: CallSite,
    /// The call before this one.
    pub last: CallSite,
    /// A digest of all calls before.
    pub history: u64,
    /// Rounds that this rank needs for the call, if the others cannot know it.
    pub rounds: u64,
}

impl RoundHeader {
    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..SITE_BYTES].copy_from_slice(&self.site.encode());
        bytes[SITE_BYTES..2 * SITE_BYTES].copy_from_slice(&self.last.encode());
        bytes[48..56].copy_from_slice(&self.history.to_le_bytes());
        bytes[56..64].copy_from_slice(&self.rounds.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let number = |at: usize| Some(u64::from_le_bytes(*bytes[at..].first_chunk()?));
        let (site, last) = (CallSite::decode(bytes)?, CallSite::decode(&bytes[SITE_BYTES..])?);
        Some(Self { site, last, history: number(48)?, rounds: number(56)? })
    }
}

impl Shared {
    /// Which of two windows this round uses.
    pub(super) fn half(&self) -> usize {
        self.round as usize % 2
    }

    /// The other ranks.
    pub(super) fn others(&self) -> impl Iterator<Item = usize> + use<> {
        let own = self.rank;
        (0..self.ranks).filter(move |rank| *rank != own)
    }

    /// Waits until this rank can write its data: all have reduced the round before the last.
    pub(super) fn begin(&mut self, peers: &mut Peers, site: CallSite) -> Outcome<()> {
        self.wait_all(peers, site, Count::REDUCED, self.round.wrapping_sub(1))
    }

    /// Publishes this rank's data of the round.
    pub(super) fn publish(&self, site: CallSite, rounds: u64) {
        let header = RoundHeader { site, last: self.last, history: self.history, rounds };
        #[allow(unsafe_code, reason = "shared memory")]
        // SAFETY: `begin` has seen that all have reduced the round before the last.
        unsafe {
            let control = self.segment.control(self.rank);
            self.segment.write_header(control, self.half(), &header.encode());
        }
        self.count(Count::STAGED, self.round.wrapping_add(1));
    }

    /// Waits until a rank has published its data, and compares its call with this one.
    pub(super) fn await_staged(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        rank: usize,
    ) -> Outcome<RoundHeader> {
        self.wait(peers, site, rank, Count::STAGED, self.round.wrapping_add(1))?;
        let header = self.staged_header(peers, rank)?;
        for (theirs, ours) in [(header.last, self.last), (header.site, site)] {
            if theirs != ours {
                return Err(peers.differs(self.first + rank, ours, theirs));
            }
        }
        if header.history != self.history {
            let message = "its calls before the last differ from this rank's";
            return Err(peers.protocol(self.first + rank, message));
        }
        self.find_unread(peers, site, rank)?;
        Ok(header)
    }

    /// The header of the round that this rank is in or comes to next; the other rank has published
    /// it.
    pub(super) fn staged_header(&self, peers: &Peers, rank: usize) -> Outcome<RoundHeader> {
        #[allow(unsafe_code, reason = "shared memory")]
        // SAFETY: the caller has seen that the rank has published it, and this rank has not yet
        // counted the round as reduced.
        let bytes = unsafe { self.segment.header(self.segment.control(rank), self.half()) };
        RoundHeader::decode(&bytes).ok_or_else(|| {
            let message = "its round in shared memory names no known call";
            peers.protocol(self.first + rank, message)
        })
    }

    /// Waits until all other ranks have published their data.
    pub(super) fn await_all_staged(&mut self, peers: &mut Peers, site: CallSite) -> Outcome<()> {
        self.others().try_for_each(|rank| self.await_staged(peers, site, rank).map(|_| ()))
    }

    /// Says that this rank has read the data of the others, and published its result.
    pub(super) fn reduced(&self) {
        self.count(Count::REDUCED, self.round.wrapping_add(1));
    }

    /// Ends a round that has no results to copy.
    pub(super) fn end_round(&mut self) {
        self.reduced();
        self.round = self.round.wrapping_add(1);
        self.count(Count::COPIED, self.round);
    }

    /// Sets one of this rank's counters.
    pub(super) fn count(&self, count: Count, round: u32) {
        self.segment.counter(self.segment.control(self.rank), count).advance(round);
    }

    /// Remembers a call that has ended.
    pub(crate) fn end_call(&mut self, site: CallSite) {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.history.to_le_bytes());
        hasher.update(&self.last.call.encode());
        self.history = first_eight(hasher.finalize());
        self.last = site;
    }

    /// Waits until all other ranks have reached a round.
    pub(super) fn wait_all(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        count: Count,
        round: u32,
    ) -> Outcome<()> {
        self.others().try_for_each(|rank| self.wait(peers, site, rank, count, round))
    }

    /// Waits until a rank has reached a round.
    pub(super) fn wait(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        rank: usize,
        count: Count,
        round: u32,
    ) -> Outcome<()> {
        let counter = (self.segment.control(rank), count);
        self.wait_for(peers, site, rank, counter, round, |own, peers, _| {
            own.find_unread(peers, site, rank)
        })
    }

    /// Waits until a counter has reached a value, which a peer sets: it spins, then sleeps. Between
    /// two sleeps it checks the connections, and `check` looks for other reasons why the peer will
    /// not come.
    pub(super) fn wait_for(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        peer: usize,
        (control, count): (Control, Count),
        value: u32,
        mut check: impl FnMut(&mut Self, &mut Peers, Duration) -> Outcome<()>,
    ) -> Outcome<()> {
        let counter = self.segment.counter(control, count);
        if counter.has_reached(value) || counter.spin(value, &mut self.spin_time) {
            return Ok(());
        }
        let begin = Instant::now();
        let mut sleep = SLEEP_FIRST;
        loop {
            let counter = self.segment.counter(control, count);
            counter.sleep(value, sleep);
            if counter.has_reached(value) {
                return Ok(());
            }
            peers.check_connections(site)?;
            let waited = begin.elapsed();
            let found = peers
                .find_blocked(site, self.first + peer, waited)
                .and_then(|()| check(self, peers, waited));
            match found {
                // The peer has come meanwhile, and the error is about what it did after that.
                Err(CollectiveError::PeerLeft { .. } | CollectiveError::Mismatch { .. })
                    if self.segment.counter(control, count).has_reached(value) =>
                {
                    return Ok(());
                }
                found => found?,
            }
            sleep = (sleep * 2).min(SLEEP_MOST);
        }
    }
}
