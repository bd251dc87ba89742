//! Random choices. Each step has its own generator, so its choices stay the same when shrinking
//! removes other steps.

use std::hash::{DefaultHasher, Hash, Hasher};

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

pub struct SimulationRng(ChaCha8Rng);

impl SimulationRng {
    pub fn new(seed: u64) -> Self {
        Self(ChaCha8Rng::seed_from_u64(seed))
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.0.next_u64() % bound
    }

    pub fn one_in(&mut self, odds: u64) -> bool {
        self.below(odds) == 0
    }

    /// Picks one candidate. The choice stays the same if other candidates are removed.
    pub fn choose<T: Hash>(&mut self, candidates: impl IntoIterator<Item = T>) -> Option<T> {
        let salt = self.0.next_u64();
        candidates.into_iter().min_by_key(|candidate| {
            let mut hasher = DefaultHasher::new();
            (salt, candidate).hash(&mut hasher);
            hasher.finish()
        })
    }
}
