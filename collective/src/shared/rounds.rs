//! The round protocol that synchronizes ranks over shared memory.
//!
//! In a round, each rank writes data to its window (its region of the shared memory) and publishes
//! it: the round is *staged*. The rank then reads the other ranks' data (*reduced*) and, if the
//! call has results for all ranks, reads their results (*copied*). Data and results are both
//! double-buffered: a rank can start round `n` once all ranks have reduced round `n - 2`, and write
//! its result once all have copied round `n - 2`. Ranks are therefore at most one round apart, and
//! none waits for a window while data is available. All ranks count the same rounds, and counters
//! never go back.
//!
//! A published round identifies its call. A rank compares that call with its own before using any
//! data, so a mismatch fails on both ranks immediately.

use std::time::{Duration, Instant};

use super::SharedMemory;
use super::segment::{ControlBlock, CounterId, HEADER_BYTES};
use crate::call::{NUMBERED_CALL_BYTES, NumberedCall};
use crate::error::{CollectiveError, CollectiveResult};
use crate::tcp::frame::hash_prefix_u64;
use crate::tcp::peers::PeerMesh;

/// The bounds of the backoff between connection checks.
const INITIAL_SLEEP: Duration = Duration::from_millis(1);
const MAX_SLEEP: Duration = Duration::from_millis(20);

/// The metadata that a rank publishes with each round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RoundHeader {
    pub site: NumberedCall,
    /// The call before this one.
    pub previous_site: NumberedCall,
    /// A digest of all earlier calls.
    pub history_digest: u64,
    /// The number of rounds this rank needs, for calls where the other ranks cannot compute it.
    pub rounds: u64,
}

impl RoundHeader {
    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..NUMBERED_CALL_BYTES].copy_from_slice(&self.site.encode());
        bytes[NUMBERED_CALL_BYTES..2 * NUMBERED_CALL_BYTES]
            .copy_from_slice(&self.previous_site.encode());
        bytes[48..56].copy_from_slice(&self.history_digest.to_le_bytes());
        bytes[56..64].copy_from_slice(&self.rounds.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let read_u64 = |offset: usize| Some(u64::from_le_bytes(*bytes[offset..].first_chunk()?));
        let site = NumberedCall::decode(bytes)?;
        let previous_site = NumberedCall::decode(&bytes[NUMBERED_CALL_BYTES..])?;
        Some(Self { site, previous_site, history_digest: read_u64(48)?, rounds: read_u64(56)? })
    }
}

impl SharedMemory {
    /// Returns which of the two alternating windows this round uses.
    pub(super) fn round_parity(&self) -> usize {
        self.round as usize % 2
    }

    pub(super) fn other_ranks(&self) -> impl Iterator<Item = usize> + use<> {
        let local_rank = self.rank;
        (0..self.ranks).filter(move |rank| *rank != local_rank)
    }

    /// Waits until this rank may write its data, which is when all ranks have reduced the previous
    /// round that used this window.
    pub(super) fn start_round(
        &mut self,
        peers: &mut PeerMesh,
        site: NumberedCall,
    ) -> CollectiveResult<()> {
        self.wait_for_all_ranks(peers, site, CounterId::REDUCED, self.round.wrapping_sub(1))
    }

    /// Publishes this rank's data for the current round.
    pub(super) fn publish(&self, site: NumberedCall, rounds: u64) {
        let header = RoundHeader {
            site,
            previous_site: self.previous_site,
            history_digest: self.history_digest,
            rounds,
        };
        #[allow(unsafe_code, reason = "shared memory")]
        // SAFETY: `start_round` waited until all ranks had reduced the previous round that used
        // this header.
        unsafe {
            let control = self.segment.control_block(self.rank);
            self.segment.write_header(control, self.round_parity(), &header.encode());
        }
        self.advance_counter(CounterId::STAGED, self.round.wrapping_add(1));
    }

    /// Waits until a rank has published its data, and compares its call with this one.
    pub(super) fn await_staged(
        &mut self,
        peers: &mut PeerMesh,
        site: NumberedCall,
        rank: usize,
    ) -> CollectiveResult<RoundHeader> {
        self.wait_for_rank(peers, site, rank, CounterId::STAGED, self.round.wrapping_add(1))?;
        let header = self.staged_header(peers, rank)?;

        for (peer_site, local_site) in
            [(header.previous_site, self.previous_site), (header.site, site)]
        {
            if peer_site != local_site {
                return Err(peers.corresponding_call_mismatch(
                    self.first_rank + rank,
                    local_site,
                    peer_site,
                ));
            }
        }
        if header.history_digest != self.history_digest {
            let message = "its calls before the last differ from this rank's";
            return Err(peers.protocol_error(self.first_rank + rank, message));
        }

        self.check_no_unread_message(peers, site, rank)?;
        Ok(header)
    }

    /// Reads `rank`'s header for this rank's current or upcoming round. The header must already be
    /// published.
    pub(super) fn staged_header(
        &self,
        peers: &PeerMesh,
        rank: usize,
    ) -> CollectiveResult<RoundHeader> {
        #[allow(unsafe_code, reason = "shared memory")]
        // SAFETY: the caller has seen that the rank has published it, and this rank has not yet
        // counted the round as reduced.
        let bytes = unsafe {
            self.segment.read_header(self.segment.control_block(rank), self.round_parity())
        };
        RoundHeader::decode(&bytes).ok_or_else(|| {
            let message = "its round in shared memory names no known call";
            peers.protocol_error(self.first_rank + rank, message)
        })
    }

    /// Waits until all other ranks have published their data.
    pub(super) fn await_all_staged(
        &mut self,
        peers: &mut PeerMesh,
        site: NumberedCall,
    ) -> CollectiveResult<()> {
        self.other_ranks().try_for_each(|rank| self.await_staged(peers, site, rank).map(|_| ()))
    }

    /// Signals that this rank has read the other ranks' data and published its result.
    pub(super) fn mark_reduced(&self) {
        self.advance_counter(CounterId::REDUCED, self.round.wrapping_add(1));
    }

    /// Finishes a round that has no results to copy.
    pub(super) fn finish_round(&mut self) {
        self.mark_reduced();
        self.round = self.round.wrapping_add(1);
        self.advance_counter(CounterId::COPIED, self.round);
    }

    /// Sets one of this rank's counters.
    pub(super) fn advance_counter(&self, count: CounterId, round: u32) {
        self.segment.counter(self.segment.control_block(self.rank), count).advance(round);
    }

    /// Records a finished call in the history.
    pub(crate) fn finish_call(&mut self, site: NumberedCall) {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.history_digest.to_le_bytes());
        hasher.update(&self.previous_site.call.encode());
        self.history_digest = hash_prefix_u64(hasher.finalize());
        self.previous_site = site;
    }

    /// Waits until all other ranks have reached a round.
    pub(super) fn wait_for_all_ranks(
        &mut self,
        peers: &mut PeerMesh,
        site: NumberedCall,
        count: CounterId,
        round: u32,
    ) -> CollectiveResult<()> {
        self.other_ranks().try_for_each(|rank| self.wait_for_rank(peers, site, rank, count, round))
    }

    /// Waits until a rank has reached a round.
    pub(super) fn wait_for_rank(
        &mut self,
        peers: &mut PeerMesh,
        site: NumberedCall,
        rank: usize,
        count: CounterId,
        round: u32,
    ) -> CollectiveResult<()> {
        let counter = (self.segment.control_block(rank), count);
        self.wait_for_counter(peers, site, rank, counter, round, |shared, peers, _| {
            shared.check_no_unread_message(peers, site, rank)
        })
    }

    /// Waits for a peer to advance a counter to `value`, first spinning and then sleeping. Between
    /// sleeps, checks the connections and calls `check` to detect other reasons why the peer will
    /// never arrive.
    pub(super) fn wait_for_counter(
        &mut self,
        peers: &mut PeerMesh,
        site: NumberedCall,
        peer: usize,
        (control, count): (ControlBlock, CounterId),
        value: u32,
        mut check: impl FnMut(&mut Self, &mut PeerMesh, Duration) -> CollectiveResult<()>,
    ) -> CollectiveResult<()> {
        let counter = self.segment.counter(control, count);
        if counter.has_reached(value) || counter.spin(value, &mut self.spin_budget) {
            return Ok(());
        }

        let started_at = Instant::now();
        let mut sleep = INITIAL_SLEEP;
        loop {
            let counter = self.segment.counter(control, count);
            counter.sleep(value, sleep);
            if counter.has_reached(value) {
                return Ok(());
            }

            peers.check_connections(site)?;
            let waited = started_at.elapsed();
            let check_result = peers
                .check_peer_can_arrive(site, self.first_rank + peer, waited)
                .and_then(|()| check(self, peers, waited));
            match check_result {
                // The peer arrived in the meantime, so the error concerns something it did later.
                Err(CollectiveError::PeerLeft { .. } | CollectiveError::Mismatch { .. })
                    if self.segment.counter(control, count).has_reached(value) =>
                {
                    return Ok(());
                }
                check_result => check_result?,
            }

            sleep = (sleep * 2).min(MAX_SLEEP);
        }
    }
}
