//! Spreads the requests of an endpoint evenly over the numbers from 0 to 1. So a variant gets its share of any stretch of
//! them, which chance would not give it.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering};

/// 2^64 divided by the golden ratio. Its multiples are spread evenly, also if only every n-th is for one endpoint.
const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;
/// Names come from callers, so they share a fixed number of counters.
const COUNTERS: usize = 4_096;

pub(crate) struct Spread(Vec<AtomicU64>);

impl Default for Spread {
    fn default() -> Self {
        Self((0..COUNTERS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl Spread {
    /// The number of the next request for this name: at least 0, and below 1.
    pub(crate) fn next(&self, name: &str) -> f64 {
        let place = BuildHasherDefault::<DefaultHasher>::default().hash_one(name) as usize;
        let turn = self.0[place % COUNTERS].fetch_add(GOLDEN, Ordering::Relaxed);
        (turn >> 11) as f64 / (1_u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_met_in_any_stretch_whatever_other_endpoints_get() {
        let spread = Spread::default();
        for stretch in 0..200 {
            let is_in_share = |request: &u32| {
                (0..request % 7 + stretch % 3).for_each(|_| _ = spread.next("other"));
                spread.next("digits") >= 0.9
            };
            let count = (0..1_000).filter(is_in_share).count();
            assert!((97..=103).contains(&count), "{count}");
        }
    }
}
