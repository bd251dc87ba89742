//! The round protocol that synchronizes ranks over shared memory.
//!
//! A round has three stages, each with its own counter. A rank writes data to its window (its
//! region of the shared memory) and publishes it (*staged*). It then reads the other ranks' data
//! (*reduced*). If the call has results for all ranks, it finally reads their results (*copied*).
//!
//! Data and results are both double-buffered. A rank can start round `n` once all ranks have
//! reduced round `n - 2`, and write its result once all have copied round `n - 2`. Ranks are
//! therefore at most one round apart, and none waits for a window while data is available. All
//! ranks count the same rounds, and counters never go back.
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
    pub previous_call: NumberedCall,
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
            .copy_from_slice(&self.previous_call.encode());
        bytes[48..56].copy_from_slice(&self.history_digest.to_le_bytes());
        bytes[56..64].copy_from_slice(&self.rounds.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        let read_u64 = |offset: usize| Some(u64::from_le_bytes(*bytes[offset..].first_chunk()?));
        let numbered_call = NumberedCall::decode(bytes)?;
        let previous_call = NumberedCall::decode(&bytes[NUMBERED_CALL_BYTES..])?;
        Some(Self {
            site: numbered_call,
            previous_call,
            history_digest: read_u64(48)?,
            rounds: read_u64(56)?,
        })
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
        numbered_call: NumberedCall,
    ) -> CollectiveResult<()> {
        // The counter holds the number of reduced rounds, so it is `n - 1` after round `n - 2`.
        self.wait_for_all_ranks(
            peers,
            numbered_call,
            CounterId::REDUCED,
            self.round.wrapping_sub(1),
        )
    }

    /// Publishes this rank's data for the current round.
    pub(super) fn publish(&self, numbered_call: NumberedCall, rounds: u64) {
        let header = RoundHeader {
            site: numbered_call,
            previous_call: self.previous_call,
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
        numbered_call: NumberedCall,
        rank: usize,
    ) -> CollectiveResult<RoundHeader> {
        self.wait_for_rank(
            peers,
            numbered_call,
            rank,
            CounterId::STAGED,
            self.round.wrapping_add(1),
        )?;
        let header = self.staged_header(peers, rank)?;

        for (peer_call, local_call) in
            [(header.previous_call, self.previous_call), (header.site, numbered_call)]
        {
            if peer_call != local_call {
                return Err(peers.corresponding_call_mismatch(
                    self.first_rank + rank,
                    local_call,
                    peer_call,
                ));
            }
        }
        if header.history_digest != self.history_digest {
            let message = "its earlier calls differ from this rank's";
            return Err(peers.protocol_error(self.first_rank + rank, message));
        }

        self.check_no_unread_message(peers, numbered_call, rank)?;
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
            let message = "its shared-memory round refers to an unknown call";
            peers.protocol_error(self.first_rank + rank, message)
        })
    }

    /// Waits until all other ranks have published their data.
    pub(super) fn await_all_staged(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
    ) -> CollectiveResult<()> {
        self.other_ranks()
            .try_for_each(|rank| self.await_staged(peers, numbered_call, rank).map(|_| ()))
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
    pub(super) fn advance_counter(&self, counter_id: CounterId, round: u32) {
        self.segment.counter(self.segment.control_block(self.rank), counter_id).advance(round);
    }

    /// Records a finished call in the history.
    pub(crate) fn finish_call(&mut self, numbered_call: NumberedCall) {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.history_digest.to_le_bytes());
        hasher.update(&self.previous_call.call.encode());
        self.history_digest = hash_prefix_u64(hasher.finalize());
        self.previous_call = numbered_call;
    }

    /// Waits until all other ranks have reached a round.
    pub(super) fn wait_for_all_ranks(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        counter_id: CounterId,
        round: u32,
    ) -> CollectiveResult<()> {
        self.other_ranks()
            .try_for_each(|rank| self.wait_for_rank(peers, numbered_call, rank, counter_id, round))
    }

    /// Waits until a rank has reached a round.
    pub(super) fn wait_for_rank(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        rank: usize,
        counter_id: CounterId,
        round: u32,
    ) -> CollectiveResult<()> {
        let counter = (self.segment.control_block(rank), counter_id);
        self.wait_for_counter(peers, numbered_call, rank, counter, round, |shared, peers, _| {
            shared.check_no_unread_message(peers, numbered_call, rank)
        })
    }

    /// Waits for a peer to advance a counter to `value`, first spinning and then sleeping. Between
    /// sleeps, checks the connections and calls `check` to detect other reasons why the peer will
    /// never arrive.
    pub(super) fn wait_for_counter(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        peer: usize,
        (control, counter_id): (ControlBlock, CounterId),
        value: u32,
        mut check: impl FnMut(&mut Self, &mut PeerMesh, Duration) -> CollectiveResult<()>,
    ) -> CollectiveResult<()> {
        let counter = self.segment.counter(control, counter_id);
        if counter.has_reached(value) || counter.spin(value, &mut self.spin_budget) {
            return Ok(());
        }

        let started_at = Instant::now();
        let mut sleep_time = INITIAL_SLEEP;
        loop {
            let counter = self.segment.counter(control, counter_id);
            counter.sleep(value, sleep_time);
            if counter.has_reached(value) {
                return Ok(());
            }

            peers.check_connections(numbered_call)?;
            let waited = started_at.elapsed();
            let check_result = peers
                .check_peer_can_arrive(numbered_call, self.first_rank + peer, waited)
                .and_then(|()| check(self, peers, waited));
            match check_result {
                // The peer arrived in the meantime, so the error concerns something it did later.
                Err(CollectiveError::PeerLeft { .. } | CollectiveError::Mismatch { .. })
                    if self.segment.counter(control, counter_id).has_reached(value) =>
                {
                    return Ok(());
                }
                check_result => check_result?,
            }

            sleep_time = (sleep_time * 2).min(MAX_SLEEP);
        }
    }
}
