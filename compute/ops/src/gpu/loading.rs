//! Fills parameters on a GPU at the start of a job, with random values or with blocks of a stored
//! model.

use std::ops::Range;

use cuda::{Buffer, Grid, Source};

pub(super) const SOURCE: Source = cuda::source!("loading.cu");

/// A distribution of initial values.
#[derive(Clone, Copy, Debug)]
pub enum Distribution {
    /// Normal with mean 0 and this standard deviation, by the Box–Muller transform.
    Normal(f32),
    /// Uniform up to this absolute value.
    Uniform(f32),
}

/// Fills `out` with the elements in `runs` of a random sequence, back to back. `key` is the seed of
/// a [`crate::random::derive_rng`], whose samples are used in order, one per element.
///
/// # Panics
/// If the runs do not fill `out`.
pub fn sample_values(out: &Buffer, key: [u8; 32], runs: &[Range<usize>], from: Distribution) {
    let mut table: Vec<i64> = Vec::with_capacity(2 * runs.len());
    let mut len = 0;
    for run in runs {
        table.extend([len as i64, run.start as i64]);
        len += run.len();
    }
    assert_eq!(len, out.len(), "the runs fill the buffer");

    let [k0, k1, k2, k3] = [0, 1, 2, 3].map(|i| u64::from_le_bytes(key.as_chunks().0[i]));
    let (is_normal, scale) = match from {
        Distribution::Normal(std) => (true, std),
        Distribution::Uniform(bound) => (false, bound),
    };
    let gpu = out.gpu();
    gpu.launch(
        &SOURCE,
        "sample_values",
        Grid::elementwise(len),
        &[out, &len, &gpu.upload(&table), &runs.len(), &k0, &k1, &k2, &k3, &is_normal, &scale],
    );
}

/// Sets every element of `out` to `value`.
pub fn fill_values(out: &Buffer, value: f32) {
    let len = out.len();
    out.gpu().launch(&SOURCE, "fill_values", Grid::elementwise(len), &[out, &len, &value]);
}

/// Uploads a row-major `block` with `width` columns into `out`, whose rows are `stride` long. The
/// block's first element goes to index `first`. Elements that fall outside of `out` are dropped.
pub fn place_block(out: &Buffer, block: &[f32], width: usize, stride: usize, first: i64) {
    let gpu = out.gpu();
    gpu.launch(
        &SOURCE,
        "place_block",
        Grid::elementwise(block.len()),
        &[out, &out.len(), &gpu.upload(block), &block.len(), &width, &stride, &first],
    );
}
