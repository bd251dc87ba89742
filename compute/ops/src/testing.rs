//! Test helpers for operations and for the models built from them.

use crate::random;

/// Returns pseudorandom numbers between -1 and 1, seeded by `name`.
pub fn seeded_noise(name: &str, length: usize) -> Vec<f32> {
    let mut rng = random::derive_rng("test noise", &[name.as_bytes()]);
    (0..length).map(|_| (2.0 * random::sample_unit_interval(&mut rng) - 1.0) as f32).collect()
}

/// Asserts that the loss and gradients are bit-identical for different thread counts.
pub fn assert_thread_count_invariant(compute: impl Fn() -> (f64, Vec<f32>) + Sync) {
    let run_with_threads = |threads| {
        let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build().expect("threads");
        pool.install(&compute)
    };

    let single_thread_result = run_with_threads(1);
    for threads in [2, 3, 16] {
        assert!(run_with_threads(threads) == single_thread_result, "{threads} threads");
    }
}

/// Returns the largest difference relative to the largest expected value, or infinity if the
/// lengths differ or a value is not finite.
pub(crate) fn max_relative_error(actual: &[f32], expected: &[f32]) -> f32 {
    if actual.len() != expected.len()
        || actual.iter().chain(expected).any(|value| !value.is_finite())
    {
        return f32::INFINITY;
    }

    // The floor of 1e-3 avoids dividing by a value near zero.
    let magnitude = expected.iter().fold(1e-3f32, |magnitude, value| magnitude.max(value.abs()));
    actual.iter().zip(expected).fold(0f32, |largest, (a, b)| largest.max((a - b).abs())) / magnitude
}
