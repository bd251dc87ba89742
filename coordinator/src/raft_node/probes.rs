//! Keeps a leader from sending the same entries hundreds of times to a follower that was paused.
//!
//! Such a follower responds to all missed heartbeats at once. While raft-rs is probing for the end
//! of the follower's log, each response makes it resend the entries.

use std::collections::BTreeSet;

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, Raft, Storage};

/// The probed peers that have responded to a heartbeat since the last tick.
#[derive(Default)]
pub(super) struct ProbeThrottle(BTreeSet<u64>);

impl ProbeThrottle {
    /// Returns whether a message is a repeated heartbeat response from a probed peer. Dropping it
    /// is safe, since Raft tolerates message loss. At worst, a linearizable read that needs this
    /// peer's confirmation waits for the next tick.
    pub(super) fn is_repeated_response(
        &mut self,
        raft: &Raft<impl Storage>,
        message: &Message,
    ) -> bool {
        message.get_msg_type() == MessageType::MsgHeartbeatResponse
            && message.term == raft.term
            && raft.prs().get(message.from).is_some_and(|peer| {
                // An up-to-date peer gets no entries anyway, and reads may be waiting for its
                // responses.
                peer.state == ProgressState::Probe && peer.matched < raft.raft_log.last_index()
            })
            && !self.0.insert(message.from)
    }

    pub(super) fn tick(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use raft::storage::MemStorage;

    use super::*;

    #[test]
    fn late_responses_cause_one_probe_per_tick() {
        let store = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut raft = Raft::new(&raft::Config::new(1), store, &logger).expect("valid");
        raft.become_candidate();
        raft.become_leader();

        let mut response = Message { from: 2, to: 1, term: raft.term, ..Message::default() };
        response.set_msg_type(MessageType::MsgHeartbeatResponse);
        let mut throttle = ProbeThrottle::default();
        for ticks in 1..=2 {
            for _ in 0..100 {
                if !throttle.is_repeated_response(&raft, &response) {
                    raft.step(response.clone()).expect("a known peer");
                }
            }
            assert_eq!(raft.msgs.len(), ticks);
            throttle.tick();
        }

        raft.mut_prs().get_mut(2).expect("a known peer").become_replicate();
        assert!(!(0..100).any(|_| throttle.is_repeated_response(&raft, &response)));
    }
}
