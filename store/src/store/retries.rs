//! Repeats operations that have failed for a reason that may pass.

use std::pin::pin;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use crate::error::StoreError;

/// Attempts at an operation without patience. The library retries within each.
const ATTEMPTS_MAX: u32 = 3;
/// Half the pause after the first failed attempt; doubled after each further one.
pub(super) const BACKOFF: Duration = Duration::from_millis(100);
/// Doublings of BACKOFF, so that the longest pause is 3.2 seconds.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;
/// How often an outage is reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Tells that this process waits for the store.
pub(super) struct OutageReporter(pub(super) Box<dyn Fn() + Send + Sync>);

/// Set in a process that waits out outages.
pub(super) static OUTAGE_REPORTER: OnceLock<OutageReporter> = OnceLock::new();

/// Repeats an operation that failed for a reason that may pass, a few times.
pub async fn with_retries<T, Work>(work: impl FnMut() -> Work) -> Result<T, StoreError>
where
    Work: Future<Output = Result<T, StoreError>>,
{
    retry(Duration::ZERO, work).await
}

/// Repeats an operation that failed for a reason that may pass, a few times and at least for the
/// duration `patience`. See also [`Store::wait_out_outages`](crate::Store::wait_out_outages).
pub async fn retry<T, Work>(
    patience: Duration,
    mut work: impl FnMut() -> Work,
) -> Result<T, StoreError>
where
    Work: Future<Output = Result<T, StoreError>>,
{
    let begun = Instant::now();
    let mut attempts: u32 = 0;
    let mut reporter = None;

    loop {
        attempts = attempts.saturating_add(1);
        let error = match reporting(reporter, pin!(work())).await {
            Err(error) if error.is_retryable() => error,
            outcome => return outcome,
        };

        reporter = OUTAGE_REPORTER.get().filter(|_| error.is_outage() && !patience.is_zero());
        if reporter.is_none() && attempts >= ATTEMPTS_MAX && begun.elapsed() >= patience {
            return Err(error);
        }

        // A long outage must not flood the log.
        if attempts.is_power_of_two() {
            tracing::warn!(%error, attempts, "the store failed, trying again");
        }
        let pause = BACKOFF * (1 << attempts.min(BACKOFF_DOUBLINGS_MAX));
        reporting(reporter, pin!(sleep(pause))).await;
    }
}

/// Calls the reporter regularly until the future is ready.
async fn reporting<F: Future + Unpin>(
    reporter: Option<&'static OutageReporter>,
    mut future: F,
) -> F::Output {
    let Some(reporter) = reporter else { return future.await };
    loop {
        (reporter.0)();
        if let Ok(output) = timeout(REPORT_INTERVAL, &mut future).await {
            return output;
        }
    }
}
