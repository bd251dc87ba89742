//! Measures how far the leader is behind its input queue.
//!
//! This lag must not count against worker leases, because heartbeats wait in the same queue.
//! Healthy workers would otherwise lose their leases and reconnect, which would make the queue even
//! longer.

use std::time::Duration;

use coordinator_core::Millis;

/// A leader that is this far behind counts as paused. The leader also stops reading inputs while a
/// commit takes this long.
pub(super) const PAUSE_THRESHOLD: Duration = Duration::from_millis(500);

pub(super) struct InputLag {
    /// All inputs before this time have been read, or their delay has been reported as a pause.
    caught_up_to: Millis,
    /// When the queue length was last sampled.
    sampled_at: Millis,
    /// How many of the inputs that were queued at `sampled_at` are still unread.
    unread_count: usize,
}

impl InputLag {
    pub(super) fn new(now: Millis) -> Self {
        Self { caught_up_to: now, sampled_at: now, unread_count: 0 }
    }

    /// Records a poll of the input queue, which still holds `queue_len` inputs.
    pub(super) fn record_queue_poll(&mut self, now: Millis, queue_len: usize) {
        self.unread_count = self.unread_count.saturating_sub(1).min(queue_len);
        if self.unread_count == 0 && self.pause_ms(now).is_none() {
            self.caught_up_to =
                self.caught_up_to.max(if queue_len == 0 { now } else { self.sampled_at });
            self.sampled_at = now;
            self.unread_count = queue_len;
        }
    }

    /// Returns the pause in milliseconds that the leader must account for before its next decision,
    /// and resets the lag.
    pub(super) fn take_pause(&mut self, now: Millis) -> Option<u64> {
        self.pause_ms(now).inspect(|_| self.caught_up_to = now)
    }

    fn pause_ms(&self, now: Millis) -> Option<u64> {
        Some(now.since(self.caught_up_to))
            .filter(|lag_ms| u128::from(*lag_ms) > PAUSE_THRESHOLD.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the total pause reported over six seconds, if each input takes `input_ms`.
    fn total_pause_ms(input_ms: usize, queue_len: usize) -> u64 {
        let mut lag = InputLag::new(Millis(0));
        let pauses = (0..=6_000).step_by(input_ms).map(Millis).filter_map(|now| {
            lag.record_queue_poll(now, queue_len);
            lag.take_pause(now)
        });
        pauses.sum()
    }

    #[test]
    fn a_long_queue_counts_like_a_pause_and_a_short_one_does_not() {
        assert_eq!((total_pause_ms(200, 0), total_pause_ms(2, 100)), (0, 0));
        assert_eq!((total_pause_ms(3_000, 0), total_pause_ms(200, 15)), (6_000, 6_000));
        assert!(total_pause_ms(3, 1_000) > 5_500);
    }
}
