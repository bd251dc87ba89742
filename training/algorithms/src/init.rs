//! Initial parameter values: a pure function of (seed, parameter name). They do not depend on the
//! machine, the rank, or what was initialised before.

use std::f64::consts::TAU;

use crate::block::{Init, ParamSpec};
use ops::random;

/// The initial values of a parameter. ChaCha8 keyed by BLAKE3 of (seed, name); normal numbers by
/// Box–Muller in 64-bit floats with the logarithm, sine and cosine of `libm`, which are the same on
/// every machine.
pub(crate) fn initial_values(seed: u64, spec: &ParamSpec) -> Vec<f32> {
    let mut values = vec![0.0; spec.elements()];
    let parts: [&[u8]; 2] = [&seed.to_le_bytes(), spec.name.as_bytes()];
    let mut generator = random::stream("cohort initial values", &parts);
    match spec.init {
        Init::Zeros => {}
        Init::Ones => values.fill(1.0),
        Init::Uniform { bound } => {
            values.fill_with(|| (2.0 * random::unit(&mut generator) - 1.0) as f32 * bound);
        }
        Init::Normal { std } => {
            for pair in values.chunks_mut(2) {
                let radius = (-2.0 * libm::log(random::unit(&mut generator))).sqrt();
                let angle = TAU * random::unit(&mut generator);
                let both = [radius * libm::cos(angle), radius * libm::sin(angle)];
                for (value, normal) in pair.iter_mut().zip(both) {
                    *value = (normal * f64::from(std)) as f32;
                }
            }
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(seed: u64, name: &str, std: f32, length: usize) -> Vec<f32> {
        initial_values(seed, &ParamSpec::vector(name.into(), length, Init::Normal { std }))
    }

    #[test]
    fn values_depend_on_seed_and_name_alone() {
        let first = values(7, "a", 0.02, 1001);
        assert_eq!(first, values(7, "a", 0.02, 1001));
        assert_ne!(first, values(8, "a", 0.02, 1001));
        assert_ne!(first, values(7, "b", 0.02, 1001));
        // A shorter tensor of the same name has the same first values: a resized model stays
        // comparable.
        assert_eq!(first[..100], values(7, "a", 0.02, 100));
    }

    #[test]
    fn values_have_the_mean_and_deviation_asked_for() {
        let drawn = values(1, "w", 2.0, 100_000);
        let mean = drawn.iter().map(|&x| f64::from(x)).sum::<f64>() / 1e5;
        let variance = drawn.iter().map(|&x| f64::from(x).powi(2)).sum::<f64>() / 1e5;
        assert!(mean.abs() < 0.02 && (variance - 4.0).abs() < 0.06, "{mean} {variance}");
    }

    #[test]
    fn the_numbers_are_pinned() {
        // Changing them would make every recorded result irreproducible.
        let drawn: [f32; 4] = values(42, "head.output.weight", 1.0, 4).try_into().expect("four");
        assert_eq!(
            drawn.map(f32::to_bits),
            [3_179_470_170, 1_035_653_267, 1_070_370_102, 3_210_410_020]
        );
    }
}
