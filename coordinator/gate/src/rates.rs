//! Per-key limits on requests per second. A key may send one second's worth of requests in a burst.

use std::collections::HashMap;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// With more keys than this, the idle ones are forgotten.
const KEYS_MAX: usize = 4_096;

/// For each key, the time by which its rate will have covered all its past requests.
#[derive(Default)]
pub(crate) struct Rates(HashMap<String, Duration>);

impl Rates {
    /// Counts a request and returns `true`, unless it would exceed the limit.
    pub(crate) fn take(&mut self, key: &str, rate: u32, now: Duration) -> bool {
        let paid = self.0.get(key).map_or(now, |paid| now.max(*paid)) + SECOND / rate.max(1);
        if paid > now + SECOND {
            return false;
        }

        if self.0.len() >= KEYS_MAX {
            self.0.retain(|_, paid| *paid > now);
        }
        self.0.insert(key.to_owned(), paid);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_gets_its_rate_and_saves_up_one_second() {
        for rate in [1, 3, 50] {
            let mut rates = Rates::default();
            let mut passed = |key: &str, times: std::ops::Range<u64>| {
                times.filter(|ms| rates.take(key, rate, Duration::from_millis(*ms))).count()
            };
            assert_eq!(passed("a", 0..10_001), 11 * rate as usize, "{rate}");
            assert_eq!(passed("b", 10_000..10_001), 1);

            let later = Duration::from_secs(3_600);
            assert_eq!((0..100).filter(|_| rates.take("a", rate, later)).count(), rate as usize);
        }
    }
}
