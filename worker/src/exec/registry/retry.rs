//! Decides whether and when to repeat a failed request to a registry.

use std::io;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

/// Retries for a host that may not be reachable at all, which the user should learn quickly.
pub(super) const QUICK_RETRIES: u32 = 2;
/// Retries that bridge a leader election in the cluster.
pub(super) const CLUSTER_RETRIES: u32 = 6;
/// Retries for a registry that is known to be reachable. Their delays add up to a minute.
pub(super) const PATIENT_RETRIES: u32 = 8;
/// The delays between attempts. The number of retries depends on the kind of failure.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(250))
    .with_max_delay(Duration::from_secs(30))
    .without_max_times();
/// The longest total wait without progress that a registry can request. This is well below the 30
/// minutes in which a replica must start or make progress.
const MAX_TOTAL_WAIT: Duration = Duration::from_secs(600);

/// Why one attempt failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// Another attempt would fail in the same way.
    Permanent(io::Error),
    Transient(io::Error),
    /// The registry is rate-limiting or overloaded. It may have said how long to wait.
    Busy {
        error: io::Error,
        retry_after: Option<Duration>,
    },
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Permanent(error)
    }
}

impl Failure {
    pub(super) fn into_error(self) -> io::Error {
        let (Self::Permanent(error) | Self::Transient(error) | Self::Busy { error, .. }) = self;
        error
    }
}

/// Counts the failures since a download last made progress.
pub(super) struct RetryBudget {
    max_retries: u32,
    retries: u32,
    delays: ExponentialBackoff,
    total_wait: Duration,
}

impl RetryBudget {
    pub(super) fn new(max_retries: u32) -> Self {
        Self { max_retries, retries: 0, delays: BACKOFF.build(), total_wait: Duration::ZERO }
    }

    /// Returns the delay before the next attempt, or `None` to give up.
    pub(super) fn next_delay(&mut self, failure: &Failure) -> Option<Duration> {
        let backoff = self.delays.next()?;
        let delay = match failure {
            Failure::Busy { retry_after: Some(requested), .. } => backoff.max(*requested),
            Failure::Busy { .. } if self.retries < PATIENT_RETRIES => backoff,
            Failure::Transient(_) if self.retries < self.max_retries => backoff,
            _ => return None,
        };

        self.retries += 1;
        self.total_wait = self.total_wait.saturating_add(delay);
        (self.total_wait <= MAX_TOTAL_WAIT).then_some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds that a download waits if it always fails in the same way.
    fn delays(max_retries: u32, failure: &Failure) -> Vec<f64> {
        let mut budget = RetryBudget::new(max_retries);
        std::iter::from_fn(|| budget.next_delay(failure)).map(|it| it.as_secs_f64()).collect()
    }

    fn busy(seconds: Option<u64>) -> Failure {
        let retry_after = seconds.map(Duration::from_secs);
        Failure::Busy { error: io::Error::other("busy"), retry_after }
    }

    #[test]
    fn failures_are_retried_with_a_bounded_backoff() {
        let transient = Failure::Transient(io::Error::other("cut"));
        let patient_delays = [0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 30.0];
        assert_eq!(delays(QUICK_RETRIES, &transient), [0.25, 0.5]);
        assert_eq!(delays(PATIENT_RETRIES, &transient), patient_delays);
        assert_eq!(delays(QUICK_RETRIES, &busy(None)), patient_delays);
        assert!(delays(PATIENT_RETRIES, &io::Error::other("denied").into()).is_empty());
    }

    #[test]
    fn retry_after_is_obeyed_for_up_to_ten_minutes() {
        assert_eq!(delays(QUICK_RETRIES, &busy(Some(200))), [200.0; 3]);
        assert_eq!(delays(QUICK_RETRIES, &busy(Some(0))).len(), 25);
        assert!(delays(QUICK_RETRIES, &busy(Some(601))).is_empty());
        assert!(delays(QUICK_RETRIES, &busy(Some(u64::MAX))).is_empty());
    }
}
