//! The largest eigenvalues of a symmetric matrix, and their vectors (Golub and Van Loan, section 8.3).
//!
//! Householder reflections make the matrix tridiagonal, and QR steps make it diagonal. All reflections and rotations are
//! recorded, and applied backwards to only the vectors that are wanted. Equal eigenvalues need no special care that way.

use std::ops::Range;

use ops::vectorized;
use rayon::prelude::*;

/// So many vectors are computed at once.
const GROUP: usize = 16;

/// The `count` largest eigenvalues in descending order, and their vectors as rows. Reads only the lower triangle, which
/// must be finite.
pub(super) fn largest(mut matrix: Vec<f64>, size: usize, count: usize) -> (Vec<f64>, Vec<f32>) {
    let (mut diagonal, beside) = vectorized!(tridiagonalize(&mut matrix, size));
    let (sweeps, rotations) = diagonalize(&mut diagonal, beside);
    let mut order: Vec<usize> = (0..size).collect();
    order.sort_by(|&a, &b| diagonal[b].total_cmp(&diagonal[a]));
    order.truncate(count);

    let mut vectors = vec![0.0; count * size];
    vectors.par_chunks_mut(GROUP * size).zip(order.par_chunks(GROUP)).for_each(|(out, wanted)| {
        // Not 0, from which the rotations would make subnormal numbers. These are slow.
        let mut group = vec![[1e-100; GROUP]; size];
        wanted.iter().enumerate().for_each(|(vector, &at)| group[at][vector] = 1.0);
        vectorized!({
            rotate_back(&mut group, &sweeps, &rotations);
            for row in 1..size {
                reflect(&mut group, &matrix[row * size..][..row]);
            }
        });
        for (vector, out) in out.chunks_mut(size).enumerate() {
            out.iter_mut().zip(&group).for_each(|(out, values)| *out = values[vector] as f32);
        }
    });
    (order.iter().map(|&at| diagonal[at]).collect(), vectors)
}

/// Like `array::from_fn`, which is not always inlined.
#[inline(always)]
fn each<const N: usize>(value: impl Fn(usize) -> f64) -> [f64; N] {
    let mut values = [0.0; N];
    let mut at = 0;
    while at < N {
        values[at] = value(at);
        at += 1;
    }
    values
}

#[inline(always)]
fn dot(a: &[f64], b: &[f64]) -> f64 {
    let ((a, a_rest), (b, b_rest)) = (a.as_chunks::<GROUP>(), b[..a.len()].as_chunks::<GROUP>());
    let mut sums = [0.0; GROUP];
    for (a, b) in a.iter().zip(b) {
        sums = each(|at| sums[at] + a[at] * b[at]);
    }
    // Without this store, the compiler keeps the loop above scalar.
    let sums = std::hint::black_box(sums);
    let quarters: [f64; 4] = each(|at| (sums[at] + sums[at + 4]) + (sums[at + 8] + sums[at + 12]));
    quarters.iter().sum::<f64>() + a_rest.iter().zip(b_rest).map(|(a, b)| a * b).sum::<f64>()
}

/// Returns the diagonal and the values beside it. Leaves the vector `v` of each reflection `I − v vᵀ` in its row.
#[inline(always)]
fn tridiagonalize(matrix: &mut [f64], size: usize) -> (Vec<f64>, Vec<f64>) {
    let (mut diagonal, mut beside) = (vec![0.0; size], vec![0.0; size - 1]);
    // A reflection subtracts `v wᵀ + w vᵀ`. That waits for the next one, so that both share a pass over the matrix.
    let (mut v, mut w) = (vec![0.0; size], vec![0.0; size]);
    for last in (0..size).rev() {
        let (above, row) = matrix.split_at_mut(last * size);
        subtract(&mut row[..=last], &v, &w);
        diagonal[last] = row[last];
        if last == 0 {
            break;
        }
        let next = &mut row[..last];
        let length = dot(next, next).sqrt().copysign(next[last - 1]);
        beside[last - 1] = -length;
        next[last - 1] += length;
        let half = length * next[last - 1];
        let scale = if half > f64::MIN_POSITIVE { 1.0 / half.sqrt() } else { 0.0 };
        next.iter_mut().for_each(|value| *value *= scale);

        let mut image = vec![0.0; last];
        for (at, row) in above.chunks_exact_mut(size).enumerate() {
            subtract(&mut row[..=at], &v, &w);
            let factor = next[at];
            image.iter_mut().zip(&row[..at]).for_each(|(sum, value)| *sum += factor * value);
            image[at] += dot(&row[..=at], next);
        }
        let along = dot(&image, next) / 2.0;
        image.iter_mut().zip(&*next).for_each(|(value, next)| *value -= along * next);
        (v, w) = (next.to_vec(), image);
    }
    (diagonal, beside)
}

/// Subtracts `v wᵀ + w vᵀ` from a row that ends on the diagonal.
#[inline(always)]
fn subtract(row: &mut [f64], v: &[f64], w: &[f64]) {
    let (own_v, own_w) = (v[row.len() - 1], w[row.len() - 1]);
    for ((value, v), w) in row.iter_mut().zip(v).zip(w) {
        *value -= own_v * w + own_w * v;
    }
}

/// Implicit QR steps with Wilkinson's shift. Returns the rows of each step, and the cosine and sine of each rotation.
fn diagonalize(diagonal: &mut [f64], mut beside: Vec<f64>) -> (Vec<Range<usize>>, Vec<[f64; 2]>) {
    let norm = diagonal.iter().chain(&beside).fold(0.0, |most: f64, value| most.max(value.abs()));
    let is_zero = |value: &f64| value.abs() <= norm * f64::EPSILON;
    let (mut sweeps, mut rotations, mut end) = (Vec::new(), Vec::new(), beside.len());
    while let Some(last) = beside[..end].iter().rposition(|value| !is_zero(value)) {
        end = last + 1;
        let start = beside[..end].iter().rposition(is_zero).map_or(0, |zero| zero + 1);
        let (gap, square) = ((diagonal[last] - diagonal[end]) / 2.0, beside[last] * beside[last]);
        let shift = diagonal[end] - square / (gap + (gap * gap + square).sqrt().copysign(gap));
        let (mut x, mut bulge) = (diagonal[start] - shift, beside[start]);
        for at in start..end {
            let length = (x * x + bulge * bulge).sqrt();
            let [cos, sin] =
                if length > 1e-150 { [x / length, bulge / length] } else { [1.0, 0.0] };
            if at > start {
                beside[at - 1] = length;
            }
            let (difference, coupling) = (diagonal[at + 1] - diagonal[at], beside[at]);
            let turned = sin * difference + 2.0 * cos * coupling;
            diagonal[at] += sin * turned;
            diagonal[at + 1] -= sin * turned;
            x = cos * turned - coupling;
            beside[at] = x;
            if at < last {
                bulge = sin * beside[at + 1];
                beside[at + 1] *= cos;
            }
            rotations.push([cos, sin]);
        }
        sweeps.push(start..end);
    }
    (sweeps, rotations)
}

#[inline(always)]
fn rotate_back(group: &mut [[f64; GROUP]], sweeps: &[Range<usize>], rotations: &[[f64; 2]]) {
    let mut rotations = rotations.iter().rev();
    for sweep in sweeps.iter().rev() {
        let mut lower = group[sweep.end];
        for (at, &[cos, sin]) in sweep.clone().rev().zip(&mut rotations) {
            let upper = group[at];
            group[at + 1] = each(|i| sin * upper[i] + cos * lower[i]);
            lower = each(|i| cos * upper[i] - sin * lower[i]);
        }
        group[sweep.start] = lower;
    }
}

#[inline(always)]
fn reflect(group: &mut [[f64; GROUP]], v: &[f64]) {
    let mut along = [0.0; GROUP];
    for (values, v) in group.iter().zip(v) {
        along = each(|i| along[i] + v * values[i]);
    }
    for (values, v) in group.iter_mut().zip(v) {
        *values = each(|i| values[i] - v * along[i]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    /// Few rows of zeros and ones give repeated eigenvalues, a low rank and empty columns.
    #[test]
    fn vectors_are_orthonormal_and_are_only_stretched_by_the_matrix() {
        for seed in 0..300 {
            let (mut random, size) = (Random::new(seed, "test", &[]), 1 + seed as usize % 41);
            let mut matrix = vec![0.0; size * size];
            for _ in 0..random.below(60) {
                let value = |at: usize| match seed % 3 {
                    0 => random.normal(),
                    1 => f64::from(random.below(size as u64) == 0),
                    _ => random.normal() * 0.3_f64.powi(at as i32),
                };
                let row: Vec<f64> = (0..size).map(value).collect();
                (0..size * size).for_each(|at| matrix[at] += row[at / size] * row[at % size]);
            }
            let (values, vectors) = largest(matrix.clone(), size, size);
            assert!(values.is_sorted_by(|a, b| a >= b), "{seed}");
            let vectors: Vec<f64> = vectors.into_iter().map(f64::from).collect();
            for (i, vector) in vectors.chunks(size).enumerate() {
                for (j, (other, row)) in vectors.chunks(size).zip(matrix.chunks(size)).enumerate() {
                    assert!((dot(vector, other) - f64::from(i == j)).abs() < 1e-6, "{seed}");
                    let error = dot(row, vector) - values[i] * vector[j];
                    assert!(error.abs() <= 1e-6 * values[0], "{seed}");
                }
            }
        }
    }
}
