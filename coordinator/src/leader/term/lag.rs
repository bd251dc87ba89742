//! Measures how far the leader is behind its input queue. That time must not count against worker
//! leases: heartbeats wait in the same queue, and expired workers reconnect, which makes the queue
//! even longer.

use std::time::Duration;

use coordinator_core::Millis;

/// A leader that is this far behind counts as paused. The leader also stops reading inputs while a
/// commit takes this long.
pub(super) const AWAY: Duration = Duration::from_millis(500);

pub(super) struct Lag {
    /// All inputs before this time have been read, or their delay has been reported to the core.
    read: Millis,
    /// When the queue length was last sampled.
    marked: Millis,
    /// How many of the inputs that were queued at `sampled_at` are still unread.
    left: usize,
}

impl Lag {
    pub(super) fn new(now: Millis) -> Self {
        Self { read: now, marked: now, left: 0 }
    }

    /// Records a poll of the input queue, which still holds `queue_len` inputs.
    pub(super) fn reads(&mut self, now: Millis, waiting: usize) {
        self.left = self.left.saturating_sub(1).min(waiting);
        if self.left == 0 && self.excess(now).is_none() {
            self.read = self.read.max(if waiting == 0 { now } else { self.marked });
            (self.marked, self.left) = (now, waiting);
        }
    }

    /// Returns the pause to report to the core before its next decision, and resets the lag.
    pub(super) fn take(&mut self, now: Millis) -> Option<u64> {
        self.excess(now).inspect(|_| self.read = now)
    }

    fn excess(&self, now: Millis) -> Option<u64> {
        Some(now.since(self.read)).filter(|it| u128::from(*it) > AWAY.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the total pause reported over six seconds, if each input takes `input_ms`.
    fn excused(step: usize, waiting: usize) -> u64 {
        let mut lag = Lag::new(Millis(0));
        let each = (0..=6_000).step_by(step).map(Millis).filter_map(|now| {
            lag.reads(now, waiting);
            lag.take(now)
        });
        each.sum()
    }

    #[test]
    fn a_long_queue_counts_like_a_pause_and_a_short_one_does_not() {
        assert_eq!((excused(200, 0), excused(2, 100)), (0, 0));
        assert_eq!((excused(3_000, 0), excused(200, 15)), (6_000, 6_000));
        assert!(excused(3, 1_000) > 5_500);
    }
}
