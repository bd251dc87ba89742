//! How far the leader is behind its inputs. That time must not count against leases: heartbeats wait among these inputs,
//! and workers that are given up connect again, which makes the queue longer still.

use std::time::Duration;

use coordinator_core::Millis;

/// A leader that is this far behind counts as paused. It reads nothing while a commit is that slow.
pub(super) const AWAY: Duration = Duration::from_millis(500);

pub(super) struct Lag {
    /// Until when all inputs were read, or the leader was told that they were not.
    read: Millis,
    /// A later time, and how many of the inputs that waited then are left.
    marked: Millis,
    left: usize,
}

impl Lag {
    pub(super) fn new(now: Millis) -> Self {
        Self { read: now, marked: now, left: 0 }
    }

    /// An input is read, or there is none. So many others are `waiting`.
    pub(super) fn reads(&mut self, now: Millis, waiting: usize) {
        self.left = self.left.saturating_sub(1).min(waiting);
        if self.left == 0 && self.excess(now).is_none() {
            self.read = self.read.max(if waiting == 0 { now } else { self.marked });
            (self.marked, self.left) = (now, waiting);
        }
    }

    /// The milliseconds of which the leader must be told before its next decision.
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

    /// What is excused of six seconds, in which each input takes `step` milliseconds.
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
