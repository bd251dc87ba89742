//! Random numbers and orders that depend only on the seed and on their purpose.

const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

#[inline(always)]
fn mix(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

/// SplitMix64 (Steele, Lea and Flood, 2014). It is cheap enough to make one for every sample.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// The stream for a `purpose` and a place, such as the step and the lane.
    pub fn new(seed: u64, purpose: &str, place: &[u64]) -> Self {
        let words = purpose.bytes().map(u64::from).chain(place.iter().copied());
        Self(words.fold(mix(seed), |state, word| mix(state.wrapping_add(GOLDEN) ^ word)))
    }

    /// 64 random bits.
    #[inline(always)]
    pub fn word(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN);
        mix(self.0)
    }

    /// Uniform in `0..bound`.
    #[inline(always)]
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.word()) * u128::from(bound)) >> 64) as u64
    }

    /// Uniform in [0, 1).
    #[inline(always)]
    pub fn unit(&mut self) -> f64 {
        (self.word() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Normal with mean 0 and variance 1.
    pub fn normal(&mut self) -> f64 {
        let radius = (-2.0 * libm::log(1.0 - self.unit())).sqrt();
        radius * libm::cos(std::f64::consts::TAU * self.unit())
    }
}

/// A random order of `0..len` that needs no memory: a Feistel network, repeated until its result is in range.
#[derive(Clone, Debug)]
pub struct Shuffle {
    len: u64,
    /// Bits of each half.
    half: u32,
    keys: [u64; 4],
}

impl Shuffle {
    /// The order of an epoch.
    pub fn new(seed: u64, epoch: u64, len: u64) -> Self {
        let mut random = Random::new(seed, "shuffle", &[epoch]);
        let half = (len.max(2) - 1).ilog2() / 2 + 1;
        Self { len, half, keys: std::array::from_fn(|_| random.word()) }
    }

    /// The item at a position.
    ///
    /// # Panics
    /// If the position is not below `len`.
    #[inline]
    pub fn at(&self, position: u64) -> u64 {
        assert!(position < self.len, "a position of the order");
        let (mask, mut item) = ((1 << self.half) - 1, position);
        loop {
            let (mut left, mut right) = (item >> self.half, item & mask);
            for key in self.keys {
                (left, right) = (right, left ^ (mix(right ^ key) & mask));
            }
            item = left << self.half | right;
            if item < self.len {
                return item;
            }
        }
    }

    /// The items at some positions.
    pub fn items(&self, positions: std::ops::Range<u64>) -> Vec<u64> {
        positions.map(|position| self.at(position)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_has_every_item_once_and_changes_with_the_epoch() {
        for len in (1..70).chain([1000, 4096, 4097]) {
            let mut items = Shuffle::new(7, 0, len).items(0..len);
            assert!(len < 20 || items != Shuffle::new(7, 1, len).items(0..len));
            items.sort_unstable();
            assert!(items.into_iter().eq(0..len), "{len}");
        }
    }
}
