//! Per-key limits on requests per second. A key may send one second's worth of requests in a burst.

use std::collections::HashMap;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// With more keys than this, the idle ones are forgotten.
const MAX_TRACKED_KEYS: usize = 4_096;

/// For each key, the time at which its full burst is available again. Each request moves that time
/// forward by `1 / rate` seconds.
#[derive(Default)]
pub(crate) struct RateLimiter(HashMap<String, Duration>);

impl RateLimiter {
    /// Counts a request and returns `true`, unless it would exceed the limit.
    pub(crate) fn try_acquire(&mut self, key: &str, rate: u32, now: Duration) -> bool {
        let refilled_at =
            self.0.get(key).map_or(now, |refilled_at| now.max(*refilled_at)) + SECOND / rate.max(1);
        if refilled_at > now + SECOND {
            return false;
        }

        if self.0.len() >= MAX_TRACKED_KEYS {
            self.0.retain(|_, refilled_at| *refilled_at > now);
        }
        self.0.insert(key.to_owned(), refilled_at);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_gets_its_rate_plus_a_one_second_burst() {
        for rate in [1, 3, 50] {
            let mut limiter = RateLimiter::default();
            let mut count_allowed = |key: &str, times: std::ops::Range<u64>| {
                times
                    .filter(|ms| limiter.try_acquire(key, rate, Duration::from_millis(*ms)))
                    .count()
            };
            // Ten seconds at the rate, plus the initial burst.
            assert_eq!(count_allowed("a", 0..10_001), 11 * rate as usize, "{rate}");
            assert_eq!(count_allowed("b", 10_000..10_001), 1);

            let later = Duration::from_secs(3_600);
            assert_eq!(
                (0..100).filter(|_| limiter.try_acquire("a", rate, later)).count(),
                rate as usize
            );
        }
    }
}
