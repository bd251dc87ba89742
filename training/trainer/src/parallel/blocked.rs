//! Measures how long exchanges between CPUs block the thread that computes.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The time for which a thread has been blocked since its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct BlockedTime {
    /// By any exchange.
    pub total: Duration,
    /// By the exchanges of groups that span hosts.
    pub between_hosts: Duration,
}

thread_local! {
    static BLOCKED_TIME: Cell<BlockedTime> = Cell::default();
}

/// Returns this thread's blocked time.
pub fn blocked_time() -> BlockedTime {
    BLOCKED_TIME.get()
}

/// Runs `wait`, and adds its duration to this thread's blocked time.
pub(super) fn count_as_blocked<R>(spans_hosts: bool, wait: impl FnOnce() -> R) -> R {
    let started_at = Instant::now();
    let result = wait();
    let elapsed = started_at.elapsed();

    let mut time = blocked_time();
    time.total += elapsed;
    if spans_hosts {
        time.between_hosts += elapsed;
    }
    BLOCKED_TIME.set(time);
    result
}
