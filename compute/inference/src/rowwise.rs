//! Row-wise operations between the matmuls. Each works on a single row and sums in a fixed order,
//! so results are bit-identical for any batch and instruction set.

use crate::{ThreadPool, with_best_simd};

/// Number of partial sums in a reduction.
pub(crate) const LANES: usize = 16;

/// Smaller tasks are not worth scheduling.
const MIN_VALUES_PER_TASK: usize = 6 << 10;

/// Returns the first `length` elements of `buffer`, growing it if needed. Existing contents are not
/// cleared.
pub(crate) fn scratch_slice<T: Clone + Default>(buffer: &mut Vec<T>, length: usize) -> &mut [T] {
    if buffer.len() < length {
        buffer.resize(length, T::default());
    }
    &mut buffer[..length]
}

/// Calls `update_row` in parallel with each row's index and values. Mark the closure
/// `#[inline(always)]`, so that it is compiled for the CPU's best instruction set.
pub(crate) fn par_for_each_row(
    pool: &ThreadPool,
    rows: &mut [f32],
    width: usize,
    update_row: impl Fn(usize, &mut [f32]) + Sync,
) {
    let rows_per_task = MIN_VALUES_PER_TASK.div_ceil(width);
    pool.for_each_chunk(rows, rows_per_task * width, |task, rows| {
        with_best_simd(
            #[inline(always)]
            || {
                for (index, row) in rows.chunks_exact_mut(width).enumerate() {
                    update_row(task * rows_per_task + index, row);
                }
            },
        );
    });
}

/// Adds up partial sums.
#[inline(always)]
pub(crate) fn sum_lanes(mut partial_sums: [f32; LANES]) -> f32 {
    for width in [8, 4, 2, 1] {
        for lane in 0..width {
            partial_sums[lane] += partial_sums[lane + width];
        }
    }
    partial_sums[0]
}

#[inline(always)]
fn mean_of(values: &[f32], term: impl Fn(f32) -> f32) -> f32 {
    let mut partial_sums = [0.0; LANES];
    let (chunks, remainder) = values.as_chunks::<LANES>();
    for chunk in chunks {
        for lane in 0..LANES {
            partial_sums[lane] += term(chunk[lane]);
        }
    }
    (sum_lanes(partial_sums) + remainder.iter().fold(0.0, |sum, &x| sum + term(x)))
        / values.len() as f32
}

/// Computes e^x to within 2 ULP. Returns 0 for `x` below -60, to avoid slow subnormals downstream.
/// NaN propagates.
#[inline(always)]
pub(crate) fn exp(x: f32) -> f32 {
    // 1.5 · 2^23 + 127. Adding this leaves the biased exponent of the nearest power of 2 in the low
    // bits.
    const ROUNDING_BIAS: f32 = 12_583_039.0;
    let x = if x > 60.0 { 60.0 } else { x };
    let rounded = x.mul_add(std::f32::consts::LOG2_E, ROUNDING_BIAS);
    let exponent = rounded - ROUNDING_BIAS;
    // Subtract `exponent · ln 2`, with ln 2 split into two constants for precision.
    let remainder = exponent.mul_add(2.121_944_4e-4, exponent.mul_add(-0.693_359_4, x));

    // Approximate e^remainder with a polynomial, then multiply by 2^exponent.
    let mut power = 1.987_569_2e-4_f32;
    for coefficient in [1.398_2e-3, 8.333_452e-3, 4.166_579_6e-2, 1.666_666_5e-1, 0.5, 1.0, 1.0] {
        power = power.mul_add(remainder, coefficient);
    }

    let power = power * f32::from_bits(rounded.to_bits() << 23);
    if x < -60.0 { 0.0 } else { power }
}

/// `row += factor · other`.
#[inline(always)]
pub(crate) fn add_scaled(row: &mut [f32], factor: f32, other: &[f32]) {
    for (x, other) in row.iter_mut().zip(other) {
        *x += factor * other;
    }
}

/// Rotates each feature in the first half of a head with its counterpart in the second half.
/// `angles` holds the cosines, then the sines.
#[inline(always)]
pub(crate) fn apply_rope(head: &mut [f32], angles: &[f32]) {
    let (first_half, second_half) = head.split_at_mut(head.len() / 2);
    let (cosines, sines) = angles.split_at(angles.len() / 2);
    for ((a, b), (cosine, sine)) in
        first_half.iter_mut().zip(second_half).zip(cosines.iter().zip(sines))
    {
        (*a, *b) = (*a * cosine - *b * sine, *b * cosine + *a * sine);
    }
}

/// Layer normalisation if there is a bias, and RMS normalisation otherwise.
#[derive(Clone, Debug)]
pub struct Norm {
    /// Per-feature scale.
    pub weight: Vec<f32>,
    /// Per-feature bias.
    pub bias: Option<Vec<f32>>,
    /// Added to the variance.
    pub epsilon: f32,
}

impl Norm {
    #[inline(always)]
    pub(crate) fn apply(&self, row: &mut [f32]) {
        let mean = if self.bias.is_some() { mean_of(row, |x| x) } else { 0.0 };
        let factor = 1.0 / (mean_of(row, |x| (x - mean) * (x - mean)) + self.epsilon).sqrt();
        for (x, weight) in row.iter_mut().zip(&self.weight) {
            *x = (*x - mean) * factor * weight;
        }
        if let Some(bias) = &self.bias {
            add_scaled(row, 1.0, bias);
        }
    }
}

/// An MLP activation function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activation {
    /// The tanh approximation of GELU.
    Gelu,
    /// SiLU of the first half of the features, multiplied by the second half.
    SwiGlu,
}

impl Activation {
    #[inline(always)]
    pub(crate) fn apply(self, row: &[f32], out: &mut [f32]) {
        match self {
            Self::Gelu => {
                for (y, x) in out.iter_mut().zip(row) {
                    // The tanh form, rewritten as a sigmoid. 1.595769 is 2·√(2/π).
                    *y = x / (1.0 + exp(-1.595_769 * (x + 0.044_715 * x * x * x)));
                }
            }
            Self::SwiGlu => {
                let (gates, row) = row.split_at(out.len());
                for (y, (gate, x)) in out.iter_mut().zip(gates.iter().zip(row)) {
                    *y = gate * x / (1.0 + exp(-gate));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exp_is_within_two_units_in_the_last_place() {
        for x in (-60_000..=60_000).map(|x| x as f32 / 1000.0) {
            let exact = f64::from(x).exp();
            assert!((f64::from(exp(x)) / exact - 1.0).abs() < 2.4e-7, "exp({x}) = {}", exp(x));
        }
        assert!(exp(f32::NAN).is_nan());
        assert_eq!([-61.0, -1e30, f32::NEG_INFINITY].map(exp), [0.0; 3]);
    }
}
