//! The arithmetic between the products of matrices. Every function works on one row, and every sum
//! has a fixed shape, so neither the batch nor the instruction set changes a bit.

use crate::{Pool, vectorised};

/// Partial sums of a reduction.
pub(crate) const LANES: usize = 16;

/// Numbers that are worth a task of their own.
const TASK_VALUES: usize = 6 << 10;

/// The first `length` elements of a buffer that only grows, with whatever they held before.
pub(crate) fn room<T: Clone + Default>(buffer: &mut Vec<T>, length: usize) -> &mut [T] {
    if buffer.len() < length {
        buffer.resize(length, T::default());
    }
    &mut buffer[..length]
}

/// Calls `change` with the number and the values of every row. Mark it `#[inline(always)]`.
pub(crate) fn each_row(
    pool: &Pool,
    rows: &mut [f32],
    width: usize,
    change: impl Fn(usize, &mut [f32]) + Sync,
) {
    let together = TASK_VALUES.div_ceil(width);
    pool.chunks(rows, together * width, |task, rows| {
        vectorised(
            #[inline(always)]
            || {
                for (index, row) in rows.chunks_exact_mut(width).enumerate() {
                    change(task * together + index, row);
                }
            },
        );
    });
}

/// Adds up partial sums.
#[inline(always)]
pub(crate) fn fold(mut partial: [f32; LANES]) -> f32 {
    for width in [8, 4, 2, 1] {
        for lane in 0..width {
            partial[lane] += partial[lane + width];
        }
    }
    partial[0]
}

#[inline(always)]
fn mean_of(values: &[f32], term: impl Fn(f32) -> f32) -> f32 {
    let mut partial = [0.0; LANES];
    let (chunks, rest) = values.as_chunks::<LANES>();
    for chunk in chunks {
        for lane in 0..LANES {
            partial[lane] += term(chunk[lane]);
        }
    }
    (fold(partial) + rest.iter().fold(0.0, |sum, &x| sum + term(x))) / values.len() as f32
}

/// e^x within 2 units in the last place, and 0 below -60: smaller numbers would lead to subnormal
/// ones, which are slow. NaN stays NaN.
#[inline(always)]
pub(crate) fn exp(x: f32) -> f32 {
    // 1.5 · 2^23 + 127: the low bits of a sum with it are the exponent of the nearest power of 2.
    const ROUND: f32 = 12_583_039.0;
    let x = if x > 60.0 { 60.0 } else { x };
    let rounded = x.mul_add(std::f32::consts::LOG2_E, ROUND);
    let whole = rounded - ROUND;
    let rest = whole.mul_add(2.121_944_4e-4, whole.mul_add(-0.693_359_4, x));
    let mut power = 1.987_569_2e-4_f32;
    for factor in [1.398_2e-3, 8.333_452e-3, 4.166_579_6e-2, 1.666_666_5e-1, 0.5, 1.0, 1.0] {
        power = power.mul_add(rest, factor);
    }
    let power = power * f32::from_bits(rounded.to_bits() << 23);
    if x < -60.0 { 0.0 } else { power }
}

/// `row += factor · other`.
#[inline(always)]
pub(crate) fn add(row: &mut [f32], factor: f32, other: &[f32]) {
    for (x, other) in row.iter_mut().zip(other) {
        *x += factor * other;
    }
}

/// Turns each feature of a head with the one half a head after it. `angles` has the cosines, then the sines.
#[inline(always)]
pub(crate) fn rotate(head: &mut [f32], angles: &[f32]) {
    let (first, second) = head.split_at_mut(head.len() / 2);
    let (cosines, sines) = angles.split_at(angles.len() / 2);
    for ((a, b), (cosine, sine)) in first.iter_mut().zip(second).zip(cosines.iter().zip(sines)) {
        (*a, *b) = (*a * cosine - *b * sine, *b * cosine + *a * sine);
    }
}

/// A layer norm if it has a bias, else an RMS norm.
#[derive(Clone, Debug)]
pub struct Norm {
    /// The factor of every feature.
    pub weight: Vec<f32>,
    /// What is added to every feature.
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
            add(row, 1.0, bias);
        }
    }
}

/// The function inside a perceptron.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activation {
    /// GELU in its tanh form.
    Gelu,
    /// The first half of the features, through SiLU, times the second half.
    SwiGlu,
}

impl Activation {
    #[inline(always)]
    pub(crate) fn apply(self, row: &[f32], out: &mut [f32]) {
        match self {
            Self::Gelu => {
                for (y, x) in out.iter_mut().zip(row) {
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
