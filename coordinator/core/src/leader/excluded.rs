//! Tracks the workers that a job currently avoids: those whose numerics or data differ from what
//! the job started with, and those on which its processes keep failing.
//!
//! This state is not persisted. The leader retains it across job restarts, and a new leader
//! rediscovers it.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;

use crate::decision::Millis;

/// How long a worker is avoided after its first failure. Doubles with each further failure.
const INITIAL_BACKOFF_MS: u64 = 10_000;
/// Caps the backoff at about 21 minutes.
const MAX_BACKOFF_DOUBLINGS: u32 = 7;
/// After this time without a failure, earlier ones no longer count.
const FAILURE_RESET_MS: u64 = 3_600_000;

#[derive(Clone, Debug, Default)]
pub(super) struct ExcludedWorkers {
    /// Workers that can never run a rank of this job.
    incompatible: BTreeSet<Name>,
    /// Each worker's consecutive failure count and the time of its latest failure.
    failure_history: BTreeMap<Name, (u32, Millis)>,
}

fn backoff_ms(failures: u32) -> u64 {
    INITIAL_BACKOFF_MS << failures.saturating_sub(1).min(MAX_BACKOFF_DOUBLINGS)
}

impl ExcludedWorkers {
    /// Returns whether the job may use the worker now.
    pub(super) fn allows(&self, worker: &Name, now: Millis) -> bool {
        let failure_history = self.failure_history.get(worker);
        let is_backing_off = failure_history.is_some_and(|(failure_count, last_failed_at)| {
            now.since(*last_failed_at) < backoff_ms(*failure_count)
        });
        !is_backing_off && self.is_compatible(worker)
    }

    /// Returns whether the worker can run this job's ranks, ignoring any backoff.
    pub(super) fn is_compatible(&self, worker: &Name) -> bool {
        !self.incompatible.contains(worker)
    }

    /// Excludes the worker permanently. Returns false if it was already excluded.
    pub(super) fn mark_incompatible(&mut self, worker: &Name) -> bool {
        self.incompatible.insert(worker.clone())
    }

    /// Records a process failure on the worker. Returns the backoff in milliseconds.
    pub(super) fn record_failure(&mut self, worker: &Name, now: Millis) -> u64 {
        let (failure_count, last_failed_at) =
            self.failure_history.entry(worker.clone()).or_insert((0, now));
        if now.since(*last_failed_at) >= FAILURE_RESET_MS {
            *failure_count = 0;
        }
        *failure_count = failure_count.saturating_add(1);
        *last_failed_at = now;
        backoff_ms(*failure_count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_per_failure_and_resets_after_an_hour() {
        let worker: Name = "w1".parse().expect("a name");
        let mut excluded = ExcludedWorkers::default();
        assert!(excluded.allows(&worker, Millis(0)));

        assert_eq!(excluded.record_failure(&worker, Millis(0)), 10_000);
        assert!(!excluded.allows(&worker, Millis(9_999)));
        assert!(excluded.allows(&worker, Millis(10_000)));

        assert_eq!(excluded.record_failure(&worker, Millis(10_000)), 20_000);
        let backoffs: Vec<u64> =
            (0..9).map(|_| excluded.record_failure(&worker, Millis(0))).collect();
        assert_eq!(backoffs.last(), Some(&1_280_000));
        assert_eq!(excluded.record_failure(&worker, Millis(3_600_000)), 10_000);

        assert!(excluded.mark_incompatible(&worker) && !excluded.mark_incompatible(&worker));
        assert!(!excluded.allows(&worker, Millis(u64::MAX)));
    }
}
