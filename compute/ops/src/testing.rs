//! Helpers for the tests of operations, and of the models that are made of them.

use crate::random;

/// Numbers in ±1, a function of the name.
pub fn noise(name: &str, length: usize) -> Vec<f32> {
    let mut generator = random::stream("test noise", &[name.as_bytes()]);
    (0..length).map(|_| (2.0 * random::unit(&mut generator) - 1.0) as f32).collect()
}

/// Asserts that loss and gradients have the same bits with any number of threads.
pub fn check_threads(compute: impl Fn() -> (f64, Vec<f32>) + Sync) {
    let with = |threads| {
        let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build().expect("threads");
        pool.install(&compute)
    };
    let one = with(1);
    for threads in [2, 3, 16] {
        assert!(with(threads) == one, "{threads} threads");
    }
}
