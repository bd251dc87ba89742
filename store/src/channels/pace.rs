//! Adapts the number of requests of a download to the link.
//!
//! A fast link needs many requests at once. On a slow one they would starve each other, and an
//! interruption would lose all that is under way.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Requests at once: the least, the first and the largest number.
const REQUESTS_MIN: usize = 2;
const REQUESTS_FIRST: usize = 8;
pub(crate) const REQUESTS_MAX: usize = 64;
/// A request that takes less adds one, and one that takes twice as long removes one.
const QUICK: Duration = Duration::from_secs(5);

/// Limits the requests that run at once.
pub(crate) struct Pace {
    free: Semaphore,
    width: AtomicUsize,
}

impl Pace {
    pub(crate) fn new() -> Self {
        Self { free: Semaphore::new(REQUESTS_FIRST), width: AtomicUsize::new(REQUESTS_FIRST) }
    }

    /// Runs a request when it is its turn.
    pub(crate) async fn run<T>(&self, request: impl Future<Output = T>) -> T {
        // It is never closed.
        let Ok(turn) = self.free.acquire().await else { return request.await };
        let begun = Instant::now();
        let outcome = request.await;
        self.adapt(turn, begun.elapsed());
        outcome
    }

    fn adapt(&self, turn: SemaphorePermit<'_>, took: Duration) {
        // One task polls all requests, so nothing changes between reading and writing.
        let width = self.width.load(Ordering::Relaxed);
        if took < QUICK && width < REQUESTS_MAX {
            self.width.store(width + 1, Ordering::Relaxed);
            self.free.add_permits(1);
        } else if took > 2 * QUICK && width > REQUESTS_MIN {
            self.width.store(width - 1, Ordering::Relaxed);
            turn.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_link_gets_few_requests_and_a_fast_one_many() {
        let pace = Pace::new();
        for (seconds, width) in [(30, REQUESTS_MIN), (1, REQUESTS_MAX), (7, REQUESTS_MAX)] {
            for _ in 0..100 {
                pace.adapt(pace.free.try_acquire().expect("free"), Duration::from_secs(seconds));
            }
            assert_eq!(pace.free.available_permits(), width);
        }
    }
}
