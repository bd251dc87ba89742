//! The queue of outgoing messages for one peer. The Raft thread adds messages without blocking, and
//! the peer's task sends them.
//!
//! A full queue drops its oldest message, since raft-rs resends whatever is still needed. However,
//! raft-rs must always learn whether a snapshot was sent or lost, or it would never send to this
//! peer again. Delivery reports are therefore stored as flags, and not in a queue that could drop
//! them.

use std::collections::VecDeque;
use std::sync::Mutex;

use api::lock;
use tokio::sync::Notify;

use super::service::MAX_FRAME_BYTES;

/// More than raft-rs sends without an acknowledgement, so a healthy peer never loses a message.
const MAX_QUEUED_MESSAGES: usize = 512;
/// Enough for one snapshot and the entries after it.
const MAX_QUEUED_BYTES: usize = 2 * MAX_FRAME_BYTES;

/// One encoded Raft message.
pub(super) struct OutgoingMessage {
    /// The message in the raft-rs encoding.
    pub(super) bytes: Vec<u8>,
    /// A snapshot's delivery or loss must be reported to raft-rs.
    pub(super) is_snapshot: bool,
}

/// Delivery events for one peer that the Raft thread has not handled yet.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DeliveryReports {
    /// A message may have been lost.
    pub(super) unreachable: bool,
    /// A snapshot was sent.
    pub(super) snapshot_sent: bool,
    /// A snapshot was dropped.
    pub(super) snapshot_lost: bool,
    /// The peer's error message, if it has detected that this node's Raft data folder was replaced.
    pub(super) folder_rejection: Option<String>,
    /// The peer reports that this node is no longer a member.
    pub(super) is_removed: bool,
}

#[derive(Default)]
struct OutboxState {
    queue: VecDeque<OutgoingMessage>,
    bytes: usize,
    reports: DeliveryReports,
}

impl OutboxState {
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
    /// No method can panic halfway through an update, so lock poisoning can be ignored.
    state: Mutex<OutboxState>,
    message_added: Notify,
}

impl Outbox {
    /// Adds a message, and drops the oldest ones if the queue is full.
    pub(super) fn push(&self, message: OutgoingMessage) {
        let mut state = lock(&self.state);
        state.bytes += message.bytes.len();
        state.queue.push_back(message);
        while state.queue.len() > MAX_QUEUED_MESSAGES || state.bytes > MAX_QUEUED_BYTES {
            state.drop_oldest();
        }
        drop(state);
        self.message_added.notify_one();
    }

    pub(super) async fn wait_for_message(&self) {
        while lock(&self.state).queue.is_empty() {
            self.message_added.notified().await;
        }
    }

    /// Waits for a message and takes the oldest one.
    pub(super) async fn pop(&self) -> Vec<u8> {
        loop {
            self.wait_for_message().await;
            if let Some(bytes) = self.try_pop() {
                return bytes;
            }
        }
    }

    fn try_pop(&self) -> Option<Vec<u8>> {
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

    /// Records that the peer rejects this node because the node's data folder was replaced.
    pub(super) fn report_folder_rejection(&self, message: String) {
        lock(&self.state).reports.folder_rejection = Some(message);
    }

    /// Remembers that the peer knows of this node's removal.
    pub(super) fn report_removal(&self) {
        lock(&self.state).reports.is_removed = true;
    }

    /// Returns the pending delivery reports and resets them.
    pub(super) fn take_reports(&self) -> DeliveryReports {
        std::mem::take(&mut lock(&self.state).reports)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(first_byte: u8, length: usize) -> OutgoingMessage {
        let mut bytes = vec![0; length];
        bytes[0] = first_byte;
        OutgoingMessage { bytes, is_snapshot: false }
    }

    #[test]
    fn full_queue_drops_the_oldest_message_and_reports_the_loss() {
        let outbox = Outbox::default();
        outbox.push(OutgoingMessage { bytes: vec![1], is_snapshot: true });
        for _ in 0..MAX_QUEUED_MESSAGES - 1 {
            outbox.push(message(2, 1));
        }
        assert_eq!(outbox.take_reports(), DeliveryReports::default());

        outbox.push(message(3, 1));
        let expected = DeliveryReports {
            unreachable: true,
            snapshot_lost: true,
            ..DeliveryReports::default()
        };
        assert_eq!(outbox.take_reports(), expected);
        assert_eq!(outbox.try_pop().map(|bytes| bytes[0]), Some(2));

        // Only two maximum-size messages fit, so the third evicts the first.
        for first_byte in [4, 5, 6] {
            outbox.push(message(first_byte, MAX_FRAME_BYTES));
        }
        assert_eq!(outbox.try_pop().map(|bytes| bytes[0]), Some(5));

        outbox.clear();
        assert!(outbox.try_pop().is_none());
        assert!(outbox.take_reports().unreachable);
    }

    #[test]
    fn a_snapshot_that_was_taken_is_reported_as_sent() {
        let outbox = Outbox::default();
        outbox.push(OutgoingMessage { bytes: vec![1], is_snapshot: true });
        assert!(outbox.try_pop().is_some());
        assert_eq!(
            outbox.take_reports(),
            DeliveryReports { snapshot_sent: true, ..DeliveryReports::default() }
        );
    }
}
