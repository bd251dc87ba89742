//! Detects when a task's process is suspended by a signal. Such a process neither exits nor
//! responds, so the other ranks would wait forever.
//!
//! Time during which the worker itself (or its host) was suspended does not count. A process that
//! used CPU time between two polls was not suspended throughout, so the timer restarts.

use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::tasks::strays::cpu_ticks_if_suspended;

/// How many times the process is polled within one timeout.
const POLLS_PER_TIMEOUT: u32 = 4;
/// The lower bound on the time between polls.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Tracks how long one process has been suspended.
pub(crate) struct SuspensionWatcher {
    pid: u32,
    timeout: Duration,
    poll_interval: tokio::time::Interval,
    last_polled_at: Instant,
    /// The process's CPU time at the last poll, if it was suspended then.
    cpu_ticks: Option<u64>,
    suspended_for: Duration,
}

impl SuspensionWatcher {
    pub(crate) fn new(pid: u32, timeout: Duration) -> Self {
        let mut poll_interval = interval((timeout / POLLS_PER_TIMEOUT).max(MIN_POLL_INTERVAL));
        poll_interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            pid,
            timeout,
            poll_interval,
            last_polled_at: Instant::now(),
            cpu_ticks: None,
            suspended_for: Duration::ZERO,
        }
    }

    /// Returns a message once the process has been suspended for the whole timeout. Never returns
    /// if the timeout is zero. Cancel-safe.
    pub(crate) async fn wait_for_timeout(&mut self) -> String {
        if self.timeout.is_zero() {
            std::future::pending::<()>().await;
        }

        while self.suspended_for < self.timeout {
            self.poll_interval.tick().await;
            self.record_poll(cpu_ticks_if_suspended(self.pid), Instant::now());
        }

        let timeout_text = match self.timeout.subsec_millis() {
            0 => format!("{} s", self.timeout.as_secs()),
            _ => format!("{} ms", self.timeout.as_millis()),
        };
        format!("its process {} was stopped by a signal for {timeout_text}", self.pid)
    }

    /// Updates the suspended time. `cpu_ticks` is the process's CPU time, or `None` if it is not
    /// suspended.
    fn record_poll(&mut self, cpu_ticks: Option<u64>, now: Instant) {
        let elapsed =
            now.saturating_duration_since(std::mem::replace(&mut self.last_polled_at, now));
        let previous_ticks = std::mem::replace(&mut self.cpu_ticks, cpu_ticks);
        self.suspended_for = match (cpu_ticks, previous_ticks) {
            // The process was suspended at some point since the last poll.
            (Some(_), None) => elapsed.min(self.poll_interval.period()),
            (Some(cpu_ticks), Some(previous_ticks)) if cpu_ticks == previous_ticks => {
                // Cap the elapsed time, because a late poll means that the worker itself was
                // suspended.
                self.suspended_for + elapsed.min(2 * self.poll_interval.period())
            }
            (Some(_), Some(_)) | (None, _) => Duration::ZERO,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_observed_time_counts() {
        let mut watcher = SuspensionWatcher::new(1, Duration::from_secs(2));
        let start = watcher.last_polled_at;
        let mut record_poll = |cpu_ticks, at_ms| {
            watcher.record_poll(cpu_ticks, start + Duration::from_millis(at_ms));
            watcher.suspended_for.as_millis()
        };

        assert_eq!(record_poll(Some(7), 500), 500);
        assert_eq!(record_poll(Some(7), 1_000), 1_000);
        // The process resumed briefly, and a poll saw it running.
        assert_eq!(record_poll(None, 1_500), 0);
        assert_eq!(record_poll(Some(7), 2_000), 500);
        // The process resumed again, this time between two polls.
        assert_eq!(record_poll(Some(8), 2_500), 0);
        assert_eq!(record_poll(Some(8), 3_000), 500);
        // The worker itself was stopped.
        assert_eq!(record_poll(Some(8), 60_000), 1_500);
        assert_eq!(record_poll(Some(8), 60_500), 2_000);
    }
}
