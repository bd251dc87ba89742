//! Random choices. Each step has its own generator, so its choices stay the same when shrinking
//! removes other steps.

use std::hash::{DefaultHasher, Hash, Hasher};

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

pub struct Dice(ChaCha8Rng);

impl Dice {
    pub fn new(seed: u64) -> Self {
        Self(ChaCha8Rng::seed_from_u64(seed))
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.0.next_u64() % bound
    }

    pub fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }

    /// Picks one candidate. The choice stays the same if other candidates are removed.
    pub fn among<T: Hash>(&mut self, all: impl IntoIterator<Item = T>) -> Option<T> {
        let salt = self.0.next_u64();
        all.into_iter().min_by_key(|one| {
            let mut hasher = DefaultHasher::new();
            (salt, one).hash(&mut hasher);
            hasher.finish()
        })
    }
}
