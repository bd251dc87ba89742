//! Adapts download concurrency to the speed of the network.
//!
//! A fast link needs many concurrent requests. On a slow link they would starve each other, and an
//! interruption would lose everything in flight.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

const MIN_CONCURRENCY: usize = 2;
const INITIAL_CONCURRENCY: usize = 8;
pub(crate) const MAX_CONCURRENCY: usize = 64;
/// A request that is faster than this raises the concurrency limit by one. A request that takes
/// over twice this long lowers the limit by one.
const TARGET_LATENCY: Duration = Duration::from_secs(5);

/// Limits the number of concurrent requests.
pub(crate) struct AdaptiveLimiter {
    permits: Semaphore,
    limit: AtomicUsize,
}

impl AdaptiveLimiter {
    pub(crate) fn new() -> Self {
        Self {
            permits: Semaphore::new(INITIAL_CONCURRENCY),
            limit: AtomicUsize::new(INITIAL_CONCURRENCY),
        }
    }

    /// Runs a request once a permit is available.
    pub(crate) async fn run<T>(&self, request: impl Future<Output = T>) -> T {
        // The semaphore is never closed.
        let Ok(permit) = self.permits.acquire().await else { return request.await };
        let started_at = Instant::now();
        let outcome = request.await;
        self.adjust_limit(permit, started_at.elapsed());
        outcome
    }

    fn adjust_limit(&self, permit: SemaphorePermit<'_>, latency: Duration) {
        // A single task polls all requests, so the load and store cannot race.
        let limit = self.limit.load(Ordering::Relaxed);
        if latency < TARGET_LATENCY && limit < MAX_CONCURRENCY {
            self.limit.store(limit + 1, Ordering::Relaxed);
            self.permits.add_permits(1);
        } else if latency > 2 * TARGET_LATENCY && limit > MIN_CONCURRENCY {
            self.limit.store(limit - 1, Ordering::Relaxed);
            permit.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrency_shrinks_on_slow_links_and_grows_on_fast_ones() {
        let limiter = AdaptiveLimiter::new();
        for (seconds, limit) in [(30, MIN_CONCURRENCY), (1, MAX_CONCURRENCY), (7, MAX_CONCURRENCY)]
        {
            for _ in 0..100 {
                limiter.adjust_limit(
                    limiter.permits.try_acquire().expect("free"),
                    Duration::from_secs(seconds),
                );
            }
            assert_eq!(limiter.permits.available_permits(), limit);
        }
    }
}
