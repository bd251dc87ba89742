//! Retries store operations after transient errors.

use std::pin::pin;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use api::lock;
use backon::{BackoffBuilder, ExponentialBuilder};
use tokio::time::{sleep, timeout};

use crate::error::StoreError;

/// Attempts made even with a zero retry window. `object_store` also retries within each attempt.
const MIN_ATTEMPTS: u32 = 3;
/// The delays between attempts.
pub(super) const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(200))
    .with_max_delay(Duration::from_millis(3200))
    .without_max_times();
/// How often an outage is reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A callback that reports that this process is waiting for the store.
pub(super) struct OutageReporter {
    callback: Box<dyn Fn() + Send + Sync>,
    last_report_at: Mutex<Option<Instant>>,
}

impl OutageReporter {
    pub(super) fn new(callback: Box<dyn Fn() + Send + Sync>) -> Self {
        Self { callback, last_report_at: Mutex::new(None) }
    }

    /// Calls the callback, unless another waiting request has just done so.
    fn report(&self) {
        let mut last_report_at = lock(&self.last_report_at);
        if last_report_at.is_none_or(|time| time.elapsed() >= REPORT_INTERVAL / 2) {
            *last_report_at = Some(Instant::now());
            (self.callback)();
        }
    }
}

/// Set in a process that waits out outages.
pub(super) static OUTAGE_REPORTER: OnceLock<OutageReporter> = OnceLock::new();

/// Reports that this process is waiting for the store, if it waits out outages.
pub(crate) fn report_outage() {
    if let Some(reporter) = OUTAGE_REPORTER.get() {
        reporter.report();
    }
}

/// Runs `work`, retrying transient errors a few times.
pub async fn with_retries<T, Work>(work: impl FnMut() -> Work) -> Result<T, StoreError>
where
    Work: Future<Output = Result<T, StoreError>>,
{
    retry_for(Duration::ZERO, work).await
}

/// Runs `work`, retrying transient errors a few times and for at least `retry_window`. See also
/// [`Store::wait_out_outages`](crate::Store::wait_out_outages).
pub async fn retry_for<T, Work>(
    retry_window: Duration,
    mut work: impl FnMut() -> Work,
) -> Result<T, StoreError>
where
    Work: Future<Output = Result<T, StoreError>>,
{
    let started_at = Instant::now();
    let mut attempts: u32 = 0;
    let mut delays = BACKOFF.build();
    let mut reporter = None;

    loop {
        attempts = attempts.saturating_add(1);
        let error = match with_outage_reports(reporter, pin!(work())).await {
            Err(error) if error.is_retryable() => error,
            outcome => return outcome,
        };

        reporter = OUTAGE_REPORTER.get().filter(|_| error.is_outage() && !retry_window.is_zero());
        if reporter.is_none() && attempts >= MIN_ATTEMPTS && started_at.elapsed() >= retry_window {
            return Err(error);
        }

        // A long outage must not flood the log.
        if attempts.is_power_of_two() {
            tracing::warn!(%error, attempts, "the store failed, trying again");
        }
        let Some(delay) = delays.next() else { return Err(error) };
        with_outage_reports(reporter, pin!(sleep(delay))).await;
    }
}

/// Calls the reporter regularly until the future is ready.
async fn with_outage_reports<F: Future + Unpin>(
    reporter: Option<&'static OutageReporter>,
    mut future: F,
) -> F::Output {
    let Some(reporter) = reporter else { return future.await };
    loop {
        reporter.report();
        if let Ok(output) = timeout(REPORT_INTERVAL, &mut future).await {
            return output;
        }
    }
}
