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
