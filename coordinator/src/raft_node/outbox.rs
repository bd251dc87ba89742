//! The queue of outgoing messages for one peer. The Raft thread adds messages without blocking, and
//! the peer's task sends them.
//!
//! A full queue drops its oldest message, since raft-rs resends whatever is still needed. raft-rs
//! must always learn whether a snapshot was sent or lost, or it would never send to this peer
//! again. Delivery reports are therefore flags, which cannot overflow.

use std::collections::VecDeque;
use std::sync::Mutex;

use api::lock;
use tokio::sync::Notify;

use super::service::FRAME_BYTES_MAX;

/// More than raft-rs sends without an acknowledgement, so a healthy peer never loses a message.
const MESSAGES_MAX: usize = 512;
/// Enough for one snapshot and the entries after it.
const BYTES_MAX: usize = 2 * FRAME_BYTES_MAX;

/// One encoded Raft message.
pub(super) struct Outgoing {
    /// The message in the raft-rs encoding.
    pub(super) bytes: Vec<u8>,
    /// A snapshot's delivery or loss must be reported to raft-rs.
    pub(super) is_snapshot: bool,
}

/// Delivery events for one peer that the Raft thread has not handled yet.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Reports {
    /// A message may have been lost.
    pub(super) unreachable: bool,
    /// A snapshot was sent.
    pub(super) snapshot_sent: bool,
    /// A snapshot was dropped.
    pub(super) snapshot_lost: bool,
    /// The peer's error message, if it knows this node under a different folder identity.
    pub(super) folder_refused: Option<String>,
    /// The peer reports that this node is no longer a member.
    pub(super) is_removed: bool,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Outgoing>,
    bytes: usize,
    reports: Reports,
}

impl State {
    fn drop_oldest(&mut self) {
        if let Some(oldest) = self.queue.pop_front() {
            self.bytes -= oldest.bytes.len();
            self.reports.unreachable = true;
            self.reports.snapshot_lost |= oldest.is_snapshot;
        }
    }
}

/// The queue of one peer.
#[derive(Default)]
pub(super) struct Outbox {
    /// No method can panic between two changes, so the queue is always valid.
    state: Mutex<State>,
    filled: Notify,
}

impl Outbox {
    /// Adds a message, and drops the oldest ones if the queue is full.
    pub(super) fn push(&self, message: Outgoing) {
        let mut state = lock(&self.state);
        state.bytes += message.bytes.len();
        state.queue.push_back(message);
        while state.queue.len() > MESSAGES_MAX || state.bytes > BYTES_MAX {
            state.drop_oldest();
        }
        drop(state);
        self.filled.notify_one();
    }

    pub(super) async fn filled(&self) {
        while lock(&self.state).queue.is_empty() {
            self.filled.notified().await;
        }
    }

    /// Waits for a message and takes the oldest one.
    pub(super) async fn pop(&self) -> Vec<u8> {
        loop {
            self.filled().await;
            if let Some(bytes) = self.take() {
                return bytes;
            }
        }
    }

    fn take(&self) -> Option<Vec<u8>> {
        let mut state = lock(&self.state);
        let message = state.queue.pop_front()?;
        state.bytes -= message.bytes.len();
        state.reports.snapshot_sent |= message.is_snapshot;
        Some(message.bytes)
    }

    /// Drops all messages, because the peer cannot be reached and will need newer ones.
    pub(super) fn clear(&self) {
        let mut state = lock(&self.state);
        while !state.queue.is_empty() {
            state.drop_oldest();
        }
        state.reports.unreachable = true;
    }

    /// Remembers that the peer refuses this node because of its folder.
    pub(super) fn refuse_folder(&self, message: String) {
        lock(&self.state).reports.folder_refused = Some(message);
    }

    /// Remembers that the peer knows of this node's removal.
    pub(super) fn note_removal(&self) {
        lock(&self.state).reports.is_removed = true;
    }

    /// Returns the pending delivery reports and resets them.
    pub(super) fn reports(&self) -> Reports {
        std::mem::take(&mut lock(&self.state).reports)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(first: u8, length: usize) -> Outgoing {
        let mut bytes = vec![0; length];
        bytes[0] = first;
        Outgoing { bytes, is_snapshot: false }
    }

    #[test]
    fn a_full_queue_drops_the_oldest_and_says_so() {
        let outbox = Outbox::default();
        outbox.push(Outgoing { bytes: vec![1], is_snapshot: true });
        for _ in 0..MESSAGES_MAX - 1 {
            outbox.push(message(2, 1));
        }
        assert_eq!(outbox.reports(), Reports::default());

        outbox.push(message(3, 1));
        let lost = Reports { unreachable: true, snapshot_lost: true, ..Reports::default() };
        assert_eq!(outbox.reports(), lost);
        assert_eq!(outbox.take().map(|bytes| bytes[0]), Some(2));

        // Only two maximum-size messages fit, so the third evicts the first.
        for first in [4, 5, 6] {
            outbox.push(message(first, FRAME_BYTES_MAX));
        }
        assert_eq!(outbox.take().map(|bytes| bytes[0]), Some(5));

        outbox.clear();
        assert!(outbox.take().is_none());
        assert!(outbox.reports().unreachable);
    }

    #[test]
    fn a_snapshot_that_was_taken_is_reported_as_sent() {
        let outbox = Outbox::default();
        outbox.push(Outgoing { bytes: vec![1], is_snapshot: true });
        assert!(outbox.take().is_some());
        assert_eq!(outbox.reports(), Reports { snapshot_sent: true, ..Reports::default() });
    }
}
