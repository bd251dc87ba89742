//! Timeouts for object store requests, and retries after transient failures.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use coordinator_core::RecordError;
use store::StoreError;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// The delays between attempts, which are enough to outlast a short store outage.
const BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(Duration::from_millis(250)).with_max_times(4);

/// The reason that a store operation failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreRequestError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the object store did not respond within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Index(#[from] coordinator_core::ArchiveUnavailable),
}

impl StoreRequestError {
    pub(crate) fn is_retryable(&self) -> bool {
        match self {
            // A listed object can disappear because another leader has just deleted it.
            Self::Store(error) => error.is_retryable() || error.is_not_found(),
            Self::Timeout(_) | Self::Index(_) => true,
            Self::Record(_) => false,
        }
    }
}

/// Waits for a request for at most `time_limit`.
pub(crate) async fn with_timeout<T>(
    time_limit: Duration,
    request: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreRequestError> {
    match tokio::time::timeout(time_limit, request).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(StoreRequestError::Timeout(time_limit)),
    }
}

/// Repeats `attempt` until it succeeds, fails permanently, or `shutdown` is cancelled.
/// `description` is for the log, such as "delete old checkpoints of `digits`".
pub(crate) async fn retry<T, Work: Future<Output = Result<T, StoreRequestError>>>(
    description: &str,
    shutdown: &CancellationToken,
    attempt: impl Fn() -> Work,
) -> Result<T, StoreRequestError> {
    let mut delays = BACKOFF.build();
    let mut attempts: u32 = 1;
    loop {
        let error = match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };

        warn!(attempts, %error, "cannot {description}");
        let Some(delay) = delays.next().filter(|_| error.is_retryable()) else { return Err(error) };

        tokio::select! {
            () = shutdown.cancelled() => return Err(error),
            () = tokio::time::sleep(delay) => {}
        }
        attempts += 1;
    }
}
