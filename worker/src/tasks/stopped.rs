//! Notices when the process of a task is stopped by a signal. It then neither ends nor answers, and
//! the other ranks would wait for ever.
//!
//! If the worker was stopped itself, perhaps with its host, that time does not count. A process
//! that has used CPU time between two checks was not stopped all the time, so the count begins
//! again.

use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::tasks::strays::stopped_by_signal;

/// Checks per time-out …
const LOOKS: u32 = 4;
/// … but not more often than this.
const LOOK_MIN: Duration = Duration::from_millis(10);

/// Checks one process.
pub(crate) struct StopWatch {
    pid: u32,
    timeout: Duration,
    looks: tokio::time::Interval,
    looked: Instant,
    /// CPU time in ticks at the last check, if it was stopped then.
    ticks: Option<u64>,
    /// How long it has been stopped.
    stopped: Duration,
}

impl StopWatch {
    pub(crate) fn new(pid: u32, timeout: Duration) -> Self {
        let mut looks = interval((timeout / LOOKS).max(LOOK_MIN));
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { pid, timeout, looks, looked: Instant::now(), ticks: None, stopped: Duration::ZERO }
    }

    /// Returns a message when the process has been stopped for the time-out, and never if that is
    /// zero. It can be cancelled and called again.
    pub(crate) async fn stopped(&mut self) -> String {
        if self.timeout.is_zero() {
            std::future::pending::<()>().await;
        }
        while self.stopped < self.timeout {
            self.looks.tick().await;
            self.look(stopped_by_signal(self.pid), Instant::now());
        }
        let time = match self.timeout.subsec_millis() {
            0 => format!("{} s", self.timeout.as_secs()),
            _ => format!("{} ms", self.timeout.as_millis()),
        };
        format!("its process {} was stopped by a signal for {time}", self.pid)
    }

    /// `ticks` is the CPU time that the process has used, if it is stopped.
    fn look(&mut self, ticks: Option<u64>, now: Instant) {
        let passed = now.saturating_duration_since(std::mem::replace(&mut self.looked, now));
        let former = std::mem::replace(&mut self.ticks, ticks);
        self.stopped = match (ticks, former) {
            // It has stopped at some time after the last check.
            (Some(_), None) => passed.min(self.looks.period()),
            (Some(ticks), Some(former)) if ticks == former => {
                self.stopped + passed.min(2 * self.looks.period())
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
        let mut watch = StopWatch::new(1, Duration::from_secs(2));
        let begin = watch.looked;
        let mut look = |ticks, at| {
            watch.look(ticks, begin + Duration::from_millis(at));
            watch.stopped.as_millis()
        };
        assert_eq!(look(Some(7), 500), 500);
        assert_eq!(look(Some(7), 1_000), 1_000);
        // It continued for a moment, and a check noticed it …
        assert_eq!(look(None, 1_500), 0);
        assert_eq!(look(Some(7), 2_000), 500);
        // … and once more between two checks.
        assert_eq!(look(Some(8), 2_500), 0);
        assert_eq!(look(Some(8), 3_000), 500);
        // The worker itself was stopped.
        assert_eq!(look(Some(8), 60_000), 1_500);
        assert_eq!(look(Some(8), 60_500), 2_000);
    }
}
