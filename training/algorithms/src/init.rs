//! Initial parameter values: a pure function of (seed, parameter name). They do not depend on the
//! machine, the rank, or what was initialised before.

use std::f64::consts::TAU;
use std::ops::Range;

use cuda::Buffer;
use ops::gpu::loading::{self, Distribution};
use ops::random;
use rayon::prelude::*;

use crate::block::{Init, ParamSpec};

/// Each uniform sample takes two of the generator's 32-bit words.
const WORDS_PER_SAMPLE: u128 = 2;
/// Values that one thread generates at a time.
const CHUNK_LEN: usize = 1 << 14;
const RNG_DOMAIN: &str = "cohort initial values";

/// Returns a parameter's initial values in `ranges`, concatenated. The RNG is ChaCha8, keyed by the
/// BLAKE3 hash of the seed and name, and can seek to any element. Normal samples use Box–Muller in
/// `f64` with `libm`, whose results are identical on every machine.
pub(crate) fn initial_values(seed: u64, spec: &ParamSpec, ranges: &[Range<usize>]) -> Vec<f32> {
    let mut values = vec![0.0; ranges.iter().map(Range::len).sum()];
    let rng = random::derive_rng(RNG_DOMAIN, &[&seed.to_le_bytes(), spec.name.as_bytes()]);

    let mut chunks = Vec::new();
    let mut rest = &mut values[..];
    for range in ranges {
        let run = rest.split_off_mut(..range.len()).expect("the lengths add up");
        chunks.extend(range.clone().step_by(CHUNK_LEN).zip(run.chunks_mut(CHUNK_LEN)));
    }

    chunks.into_par_iter().for_each(|(start, chunk)| {
        let mut rng = rng.clone();
        match spec.init {
            Init::Zeros => {}
            Init::Ones => chunk.fill(1.0),
            Init::Uniform { bound } => {
                rng.set_word_pos(start as u128 * WORDS_PER_SAMPLE);
                let sample = || (2.0 * random::sample_unit_interval(&mut rng) - 1.0) as f32 * bound;
                chunk.fill_with(sample);
            }
            Init::Normal { std } => {
                // Two uniform samples give two values, so start at an even element.
                let skipped = start % 2;
                rng.set_word_pos((start - skipped) as u128 * WORDS_PER_SAMPLE);
                let pairs = std::iter::repeat_with(|| {
                    let radius = (-2.0 * libm::log(random::sample_unit_interval(&mut rng))).sqrt();
                    let angle = TAU * random::sample_unit_interval(&mut rng);
                    [radius * libm::cos(angle), radius * libm::sin(angle)]
                });
                for (value, normal) in chunk.iter_mut().zip(pairs.flatten().skip(skipped)) {
                    *value = (normal * f64::from(std)) as f32;
                }
            }
        }
    });
    values
}

/// Generates [`initial_values`] on a GPU. It has its own logarithm and sine in `f64`, so a normal
/// value can differ from the CPU's in its last bit. It is the same in whichever range it lies.
pub(crate) fn initialize_on_gpu(
    seed: u64,
    spec: &ParamSpec,
    ranges: &[Range<usize>],
    out: &Buffer,
) {
    let distribution = match spec.init {
        Init::Zeros => return loading::fill_values(out, 0.0),
        Init::Ones => return loading::fill_values(out, 1.0),
        Init::Uniform { bound } => Distribution::Uniform(bound),
        Init::Normal { std } => Distribution::Normal(std),
    };
    let rng = random::derive_rng(RNG_DOMAIN, &[&seed.to_le_bytes(), spec.name.as_bytes()]);
    loading::sample_values(out, rng.get_seed(), ranges, distribution);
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
    fn chunks_continue_the_sequence() {
        let seam = CHUNK_LEN - 3..CHUNK_LEN + 3;
        for init in [Init::Uniform { bound: 0.5 }, Init::Normal { std: 2.0 }] {
            let spec = ParamSpec::vector("w".into(), 2 * CHUNK_LEN, init);
            let values = |range| initial_values(7, &spec, &[range]);
            assert_eq!(values(0..2 * CHUNK_LEN)[seam.clone()], values(seam.clone()));
        }
    }

    #[test]
    fn a_gpu_generates_the_values_of_the_cpu() {
        let gpu = cuda::testing::mock_gpu();
        let ranges = [0..1, 3..1030, 1031..1040, (1 << 40) + 5..(1 << 40) + 30];
        for init in
            [Init::Zeros, Init::Ones, Init::Uniform { bound: 0.5 }, Init::Normal { std: 2.0 }]
        {
            let spec = ParamSpec::vector("w".into(), 1 << 41, init);
            let expected = initial_values(7, &spec, &ranges);
            let out = gpu.alloc_uninit(expected.len());
            initialize_on_gpu(7, &spec, &ranges, &out);

            for (actual, expected) in out.read().into_iter().zip(expected) {
                assert!(actual.to_bits().abs_diff(expected.to_bits()) <= 1, "{actual} {expected}");
            }
        }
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
