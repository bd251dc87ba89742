//! Random number generators that depend only on their purpose and parameters, not on the rank, the
//! time or earlier draws.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

/// Derives a generator from `domain` and `parts`. Each purpose has its own domain, so two purposes
/// never share numbers. Parts are length-prefixed, so different lists cannot collide.
pub fn derive_rng(domain: &str, parts: &[&[u8]]) -> ChaCha8Rng {
    let mut hasher = blake3::Hasher::new_derive_key(domain);
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    ChaCha8Rng::from_seed(*hasher.finalize().as_bytes())
}

/// Samples a multiple of 2^-53 uniformly from (0, 1].
pub fn sample_unit_interval(rng: &mut ChaCha8Rng) -> f64 {
    // The divisor is 2^53.
    ((rng.next_u64() >> 11) + 1) as f64 / 9_007_199_254_740_992.0
}
