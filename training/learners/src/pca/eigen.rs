//! Computes the largest eigenvalues of a symmetric matrix, and their eigenvectors (Golub and Van
//! Loan, section 8.3).
//!
//! Householder reflections make the matrix tridiagonal, and QR steps make it diagonal. All
//! reflections and rotations are recorded, and then applied in reverse to only the requested
//! vectors. This needs no special handling of repeated eigenvalues.

use std::ops::Range;

use ops::vectorized;
use rayon::prelude::*;

/// Number of eigenvectors computed together.
const VECTORS_PER_BATCH: usize = 16;

/// Returns the `count` largest eigenvalues in descending order, and their eigenvectors as rows.
/// Reads only the lower triangle, which must be finite.
pub(super) fn top_eigenpairs(
    mut matrix: Vec<f64>,
    size: usize,
    count: usize,
) -> (Vec<f64>, Vec<f32>) {
    let (mut diagonal, off_diagonal) = vectorized!(tridiagonalize(&mut matrix, size));
    let (sweeps, rotations) = diagonalize(&mut diagonal, off_diagonal);
    let mut order: Vec<usize> = (0..size).collect();
    order.sort_by(|&a, &b| diagonal[b].total_cmp(&diagonal[a]));
    order.truncate(count);

    let mut vectors = vec![0.0; count * size];
    vectors
        .par_chunks_mut(VECTORS_PER_BATCH * size)
        .zip(order.par_chunks(VECTORS_PER_BATCH))
        .for_each(|(out, eigen_indices)| {
            // Start from a tiny value instead of 0. With zeros, the rotations would produce
            // subnormal numbers, which are slow.
            let mut batch = vec![[1e-100; VECTORS_PER_BATCH]; size];
            eigen_indices
                .iter()
                .enumerate()
                .for_each(|(vector, &index)| batch[index][vector] = 1.0);
            vectorized!({
                undo_rotations(&mut batch, &sweeps, &rotations);
                for row in 1..size {
                    apply_reflection(&mut batch, &matrix[row * size..][..row]);
                }
            });

            for (vector, out) in out.chunks_mut(size).enumerate() {
                out.iter_mut().zip(&batch).for_each(|(out, values)| *out = values[vector] as f32);
            }
        });
    (order.iter().map(|&index| diagonal[index]).collect(), vectors)
}

/// Works like `array::from_fn`, but is always inlined.
#[inline(always)]
fn inline_from_fn<const N: usize>(value: impl Fn(usize) -> f64) -> [f64; N] {
    let mut values = [0.0; N];
    let mut index = 0;
    while index < N {
        values[index] = value(index);
        index += 1;
    }
    values
}

#[inline(always)]
fn dot(a: &[f64], b: &[f64]) -> f64 {
    let ((a, a_rest), (b, b_rest)) =
        (a.as_chunks::<VECTORS_PER_BATCH>(), b[..a.len()].as_chunks::<VECTORS_PER_BATCH>());
    let mut sums = [0.0; VECTORS_PER_BATCH];
    for (a, b) in a.iter().zip(b) {
        sums = inline_from_fn(|index| sums[index] + a[index] * b[index]);
    }

    // `black_box` forces the sums to be stored. Otherwise the compiler does not vectorize the loop
    // above.
    let sums = std::hint::black_box(sums);
    let quarters: [f64; 4] = inline_from_fn(|index| {
        (sums[index] + sums[index + 4]) + (sums[index + 8] + sums[index + 12])
    });
    quarters.iter().sum::<f64>() + a_rest.iter().zip(b_rest).map(|(a, b)| a * b).sum::<f64>()
}

/// Returns the diagonal and off-diagonal. Stores the vector `v` of each reflection `I − v vᵀ` in
/// its row of `matrix`.
#[inline(always)]
fn tridiagonalize(matrix: &mut [f64], size: usize) -> (Vec<f64>, Vec<f64>) {
    let mut diagonal = vec![0.0; size];
    let mut off_diagonal = vec![0.0; size - 1];
    // A reflection subtracts `v wᵀ + w vᵀ`. This is deferred to the next iteration, so that two
    // reflections share one pass over the matrix.
    let mut v = vec![0.0; size];
    let mut w = vec![0.0; size];
    for last in (0..size).rev() {
        let (above, row) = matrix.split_at_mut(last * size);
        subtract_rank_two(&mut row[..=last], &v, &w);
        diagonal[last] = row[last];
        if last == 0 {
            break;
        }

        let householder = &mut row[..last];
        let length = dot(householder, householder).sqrt().copysign(householder[last - 1]);
        off_diagonal[last - 1] = -length;
        householder[last - 1] += length;
        let half_squared_norm = length * householder[last - 1];
        let scale = if half_squared_norm > f64::MIN_POSITIVE {
            1.0 / half_squared_norm.sqrt()
        } else {
            0.0
        };
        householder.iter_mut().for_each(|value| *value *= scale);

        let mut product = vec![0.0; last];
        for (index, row) in above.chunks_exact_mut(size).enumerate() {
            subtract_rank_two(&mut row[..=index], &v, &w);
            let factor = householder[index];
            product.iter_mut().zip(&row[..index]).for_each(|(sum, value)| *sum += factor * value);
            product[index] += dot(&row[..=index], householder);
        }

        let projection = dot(&product, householder) / 2.0;
        product
            .iter_mut()
            .zip(&*householder)
            .for_each(|(value, householder)| *value -= projection * householder);
        v = householder.to_vec();
        w = product;
    }
    (diagonal, off_diagonal)
}

/// Subtracts `v wᵀ + w vᵀ` from a row that ends on the diagonal.
#[inline(always)]
fn subtract_rank_two(row: &mut [f64], v: &[f64], w: &[f64]) {
    let row_v = v[row.len() - 1];
    let row_w = w[row.len() - 1];
    for ((value, v), w) in row.iter_mut().zip(v).zip(w) {
        *value -= row_v * w + row_w * v;
    }
}

/// Runs implicit QR steps with Wilkinson's shift. Returns each step's row range, and each
/// rotation's cosine and sine.
fn diagonalize(
    diagonal: &mut [f64],
    mut off_diagonal: Vec<f64>,
) -> (Vec<Range<usize>>, Vec<[f64; 2]>) {
    let norm =
        diagonal.iter().chain(&off_diagonal).fold(0.0, |max: f64, value| max.max(value.abs()));
    let is_zero = |value: &f64| value.abs() <= norm * f64::EPSILON;
    let mut sweeps = Vec::new();
    let mut rotations = Vec::new();
    let mut end = off_diagonal.len();

    while let Some(last) = off_diagonal[..end].iter().rposition(|value| !is_zero(value)) {
        end = last + 1;
        let start = off_diagonal[..end].iter().rposition(is_zero).map_or(0, |zero| zero + 1);
        let gap = (diagonal[last] - diagonal[end]) / 2.0;
        let square = off_diagonal[last] * off_diagonal[last];
        let shift = diagonal[end] - square / (gap + (gap * gap + square).sqrt().copysign(gap));

        let mut x = diagonal[start] - shift;
        let mut bulge = off_diagonal[start];
        for index in start..end {
            let length = (x * x + bulge * bulge).sqrt();
            let [cos, sin] =
                if length > 1e-150 { [x / length, bulge / length] } else { [1.0, 0.0] };
            if index > start {
                off_diagonal[index - 1] = length;
            }

            let difference = diagonal[index + 1] - diagonal[index];
            let coupling = off_diagonal[index];
            let rotation_term = sin * difference + 2.0 * cos * coupling;
            diagonal[index] += sin * rotation_term;
            diagonal[index + 1] -= sin * rotation_term;
            x = cos * rotation_term - coupling;
            off_diagonal[index] = x;
            if index < last {
                bulge = sin * off_diagonal[index + 1];
                off_diagonal[index + 1] *= cos;
            }
            rotations.push([cos, sin]);
        }
        sweeps.push(start..end);
    }
    (sweeps, rotations)
}

#[inline(always)]
fn undo_rotations(
    batch: &mut [[f64; VECTORS_PER_BATCH]],
    sweeps: &[Range<usize>],
    rotations: &[[f64; 2]],
) {
    let mut rotations = rotations.iter().rev();
    for sweep in sweeps.iter().rev() {
        let mut lower = batch[sweep.end];
        for (index, &[cos, sin]) in sweep.clone().rev().zip(&mut rotations) {
            let upper = batch[index];
            batch[index + 1] = inline_from_fn(|i| sin * upper[i] + cos * lower[i]);
            lower = inline_from_fn(|i| cos * upper[i] - sin * lower[i]);
        }
        batch[sweep.start] = lower;
    }
}

#[inline(always)]
fn apply_reflection(batch: &mut [[f64; VECTORS_PER_BATCH]], v: &[f64]) {
    let mut projection = [0.0; VECTORS_PER_BATCH];
    for (values, v) in batch.iter().zip(v) {
        projection = inline_from_fn(|i| projection[i] + v * values[i]);
    }
    for (values, v) in batch.iter_mut().zip(v) {
        *values = inline_from_fn(|i| values[i] - v * projection[i]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::SeededRng;

    /// The matrices are built from random rows. Those built from a few 0/1 rows have repeated
    /// eigenvalues, low rank and empty columns.
    #[test]
    fn results_are_orthonormal_eigenvectors() {
        for seed in 0..300 {
            let mut rng = SeededRng::new(seed, "test", &[]);
            let size = 1 + seed as usize % 41;
            let mut matrix = vec![0.0; size * size];
            for _ in 0..rng.below(60) {
                let value = |index: usize| match seed % 3 {
                    0 => rng.normal(),
                    1 => f64::from(rng.below(size as u64) == 0),
                    _ => rng.normal() * 0.3_f64.powi(index as i32),
                };
                let row: Vec<f64> = (0..size).map(value).collect();
                (0..size * size)
                    .for_each(|index| matrix[index] += row[index / size] * row[index % size]);
            }

            let (values, vectors) = top_eigenpairs(matrix.clone(), size, size);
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
