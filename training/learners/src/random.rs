//! Deterministic random numbers and permutations, keyed by a seed and a purpose.

const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

#[inline(always)]
fn mix(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

/// SplitMix64 (Steele, Lea and Flood, 2014), which is cheap enough to create for every sample.
#[derive(Clone, Debug)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates an independent stream for each `purpose` and `key`. A key can be a step number, for
    /// example.
    pub fn new(seed: u64, purpose: &str, key: &[u64]) -> Self {
        let words = purpose.bytes().map(u64::from).chain(key.iter().copied());
        Self(words.fold(mix(seed), |state, word| mix(state.wrapping_add(GOLDEN_GAMMA) ^ word)))
    }

    /// Returns 64 random bits.
    #[inline(always)]
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN_GAMMA);
        mix(self.0)
    }

    /// Draws a uniform integer in `0..bound`.
    #[inline(always)]
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }

    /// Draws a uniform number in [0, 1).
    #[inline(always)]
    pub fn uniform(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Draws from the standard normal distribution.
    pub fn normal(&mut self) -> f64 {
        let radius = (-2.0 * libm::log(1.0 - self.uniform())).sqrt();
        radius * libm::cos(std::f64::consts::TAU * self.uniform())
    }
}

/// A random permutation of `0..len` in constant memory: a Feistel network, reapplied until the
/// result is in range.
#[derive(Clone, Debug)]
pub struct RandomPermutation {
    len: u64,
    /// The width of each half of the Feistel network.
    half_bits: u32,
    keys: [u64; 4],
}

impl RandomPermutation {
    /// Creates the permutation for `epoch`.
    pub fn new(seed: u64, epoch: u64, len: u64) -> Self {
        let mut rng = SeededRng::new(seed, "shuffle", &[epoch]);
        let half_bits = (len.max(2) - 1).ilog2() / 2 + 1;
        Self { len, half_bits, keys: std::array::from_fn(|_| rng.next_u64()) }
    }

    /// Returns the item at `position`.
    ///
    /// # Panics
    /// Panics if `position` is not below `len`.
    #[inline]
    pub fn item_at(&self, position: u64) -> u64 {
        assert!(position < self.len, "the position is in range");

        let mask = (1 << self.half_bits) - 1;
        let mut item = position;
        loop {
            let mut left = item >> self.half_bits;
            let mut right = item & mask;
            for key in self.keys {
                (left, right) = (right, left ^ (mix(right ^ key) & mask));
            }
            item = left << self.half_bits | right;
            if item < self.len {
                return item;
            }
        }
    }

    /// Returns the items at `positions`.
    pub fn items(&self, positions: std::ops::Range<u64>) -> Vec<u64> {
        positions.map(|position| self.item_at(position)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permutation_has_every_item_once_and_changes_with_the_epoch() {
        for len in (1..70).chain([1000, 4096, 4097]) {
            let mut items = RandomPermutation::new(7, 0, len).items(0..len);
            assert!(len < 20 || items != RandomPermutation::new(7, 1, len).items(0..len));
            items.sort_unstable();
            assert!(items.into_iter().eq(0..len), "{len}");
        }
    }
}
