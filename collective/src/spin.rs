//! Decides how long a rank busy-waits for data before it sleeps.
//!
//! A small message between two running ranks takes less time than sleeping and waking up. Spinning
//! only helps if every rank on the host has its own core. Otherwise the spinning rank takes the
//! core from the sender.

use std::time::{Duration, Instant};

/// Long enough for several small messages, and negligible in longer waits.
const MAX_SPIN: Duration = Duration::from_micros(100);
/// The lower bound after repeated timeouts: long enough for a few polls.
const MIN_SPIN: Duration = Duration::from_micros(4);

/// How long a rank spins. The limit grows when data arrives in time and shrinks when it does not.
#[derive(Debug)]
pub(crate) struct SpinBudget {
    /// `None` disables spinning, when there are more ranks than cores.
    limit: Option<Duration>,
}

impl SpinBudget {
    /// Creates the budget for a host with `ranks` ranks.
    pub(crate) fn new(ranks: usize) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self { limit: (ranks <= cores).then_some(MAX_SPIN) }
    }

    /// Returns the deadline for a spin that starts now.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.limit.map(|limit| Instant::now() + limit)
    }

    /// Records that data arrived in time, and returns the deadline for a new spin.
    pub(crate) fn record_success(&mut self) -> Option<Instant> {
        self.limit = self.limit.map(|limit| (limit * 2).min(MAX_SPIN));
        self.deadline()
    }

    /// Records that no data arrived in time.
    pub(crate) fn record_timeout(&mut self) {
        self.limit = self.limit.map(|limit| (limit / 2).max(MIN_SPIN));
    }
}
