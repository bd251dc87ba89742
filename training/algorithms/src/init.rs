//! Initial parameter values: a pure function of (seed, parameter name). They do not depend on the
//! machine, the rank, or what was initialised before.

use std::f64::consts::TAU;
use std::ops::Range;

use crate::block::{Init, ParamSpec};
use ops::random;

/// Each uniform sample takes two of the generator's 32-bit words.
const WORDS_PER_SAMPLE: u128 = 2;

/// Returns a parameter's initial values in `ranges`, concatenated. The RNG is ChaCha8, keyed by the
/// BLAKE3 hash of the seed and name, and can seek to any element. Normal samples use Box–Muller in
/// `f64` with `libm`, whose results are identical on every machine.
pub(crate) fn initial_values(seed: u64, spec: &ParamSpec, ranges: &[Range<usize>]) -> Vec<f32> {
    let mut values = Vec::with_capacity(ranges.iter().map(Range::len).sum());
    let parts: [&[u8]; 2] = [&seed.to_le_bytes(), spec.name.as_bytes()];
    let mut rng = random::derive_rng("cohort initial values", &parts);

    for range in ranges {
        let new_len = values.len() + range.len();
        match spec.init {
            Init::Zeros => values.resize(new_len, 0.0),
            Init::Ones => values.resize(new_len, 1.0),
            Init::Uniform { bound } => {
                rng.set_word_pos(range.start as u128 * WORDS_PER_SAMPLE);
                let sample = || (2.0 * random::sample_unit_interval(&mut rng) - 1.0) as f32 * bound;
                values.resize_with(new_len, sample);
            }
            Init::Normal { std } => {
                // Two uniform samples give two values, so start at an even element.
                let skipped = range.start % 2;
                rng.set_word_pos((range.start - skipped) as u128 * WORDS_PER_SAMPLE);
                let pairs = std::iter::repeat_with(|| {
                    let radius = (-2.0 * libm::log(random::sample_unit_interval(&mut rng))).sqrt();
                    let angle = TAU * random::sample_unit_interval(&mut rng);
                    [radius * libm::cos(angle), radius * libm::sin(angle)]
                });
                let samples = pairs.flatten().skip(skipped).take(range.len());
                values.extend(samples.map(|normal| (normal * f64::from(std)) as f32));
            }
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normal_values(seed: u64, name: &str, std: f32, length: usize) -> Vec<f32> {
        let spec = ParamSpec::vector(name.into(), length, Init::Normal { std });
        initial_values(seed, &spec, std::slice::from_ref(&(0..length)))
    }

    #[test]
    fn values_depend_on_seed_and_name_alone() {
        let first = normal_values(7, "a", 0.02, 1001);
        assert_eq!(first, normal_values(7, "a", 0.02, 1001));
        assert_ne!(first, normal_values(8, "a", 0.02, 1001));
        assert_ne!(first, normal_values(7, "b", 0.02, 1001));
        // A shorter tensor of the same name has the same first values: a resized model stays
        // comparable.
        assert_eq!(first[..100], normal_values(7, "a", 0.02, 100));
    }

    #[test]
    fn values_have_the_requested_mean_and_std() {
        let samples = normal_values(1, "w", 2.0, 100_000);
        let mean = samples.iter().map(|&x| f64::from(x)).sum::<f64>() / 1e5;
        let variance = samples.iter().map(|&x| f64::from(x).powi(2)).sum::<f64>() / 1e5;
        assert!(mean.abs() < 0.02 && (variance - 4.0).abs() < 0.06, "{mean} {variance}");
    }

    #[test]
    fn initial_values_are_pinned() {
        // Changing these values would make every recorded result irreproducible.
        let samples: [f32; 4] =
            normal_values(42, "head.output.weight", 1.0, 4).try_into().expect("four");
        assert_eq!(
            samples.map(f32::to_bits),
            [3_179_470_170, 1_035_653_267, 1_070_370_102, 3_210_410_020]
        );
    }
}
