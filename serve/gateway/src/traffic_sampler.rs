//! Assigns an endpoint's requests evenly spaced numbers between 0 and 1. Unlike random sampling,
//! this gives a variant its traffic share in any window of requests.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering};

/// 2^64 divided by the golden ratio. Its multiples are evenly spread modulo 2^64. So is every n-th
/// multiple, which matters when endpoints share a counter.
const GOLDEN_RATIO_STEP: u64 = 0x9E37_79B9_7F4A_7C15;
/// Endpoint names are hashed onto this many counters. Clients can send any name, so one counter per
/// name would use unbounded memory.
const COUNTER_COUNT: usize = 4_096;

pub(crate) struct TrafficSampler(Vec<AtomicU64>);

impl Default for TrafficSampler {
    fn default() -> Self {
        Self((0..COUNTER_COUNT).map(|_| AtomicU64::new(0)).collect())
    }
}

impl TrafficSampler {
    /// Returns a number in `[0, 1)` for the next request to `name`.
    pub(crate) fn next_sample(&self, name: &str) -> f64 {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(name) as usize;
        let position = self.0[hash % COUNTER_COUNT].fetch_add(GOLDEN_RATIO_STEP, Ordering::Relaxed);
        // Use the top 53 bits, which is the precision of an `f64`.
        (position >> 11) as f64 / (1_u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_holds_in_every_window_regardless_of_other_endpoints() {
        let sampler = TrafficSampler::default();
        for window in 0..200 {
            let is_in_share = |request: &u32| {
                (0..request % 7 + window % 3).for_each(|_| _ = sampler.next_sample("other"));
                sampler.next_sample("digits") >= 0.9
            };
            let count = (0..1_000).filter(is_in_share).count();
            assert!((97..=103).contains(&count), "{count}");
        }
    }
}
