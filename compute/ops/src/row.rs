//! A few rows times a matrix, which is most of the work of generating a token. It takes about as long as reading
//! the matrix from memory, so that all threads read, and nothing is copied.

use pulp::bytemuck::cast_slice;
use pulp::{Simd, WithSimd};
use rayon::prelude::*;

use crate::matmul::{DEPTH, columns_of};
use crate::processor::arch;

/// With more rows, [`crate::matmul::product`] is as fast.
pub(crate) const ROWS: usize = 20;

/// A smaller matrix is read before another thread has begun.
const PARALLEL_ELEMENTS: usize = 1 << 17;
/// Elements of the result that a task computes: more would not fit into the cache.
const ELEMENTS: usize = 1 << 14;

/// `x · weight`, where `x` has `inputs` columns; `weight` holds `[inputs, outputs]`, or `[outputs, inputs]` if it is
/// `transposed`. The bits of a row depend neither on the number of threads nor on the other rows.
pub(crate) fn few_rows_product(
    x: &[f32],
    inputs: usize,
    weight: &[f32],
    transposed: bool,
) -> Vec<f32> {
    let (x, outputs) = (x.chunks_exact(inputs).collect::<Vec<_>>(), weight.len() / inputs);
    let mut out = vec![0f32; x.len() * outputs];
    let threads = if weight.len() < PARALLEL_ELEMENTS { 1 } else { rayon::current_num_threads() };
    let width = outputs.div_ceil(threads).min(ELEMENTS / x.len());
    let mut rows: Vec<_> = out.chunks_exact_mut(outputs).collect();
    let parts = columns_of(&mut rows, width).into_par_iter().enumerate();
    parts.for_each(|(index, mut out)| {
        let first = index * width;
        arch().dispatch(Part { x: &x, weight, transposed, first, out: &mut out });
    });
    out
}

/// Some columns of the result, from `first` on.
struct Part<'a, 'b> {
    x: &'a [&'a [f32]],
    weight: &'a [f32],
    transposed: bool,
    first: usize,
    out: &'a mut [&'b mut [f32]],
}

impl WithSimd for Part<'_, '_> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, simd: S) {
        match S::F32_LANES {
            _ if !self.transposed => self.add_rows(simd),
            16 => self.dots::<S, 1>(simd),
            8 => self.dots::<S, 2>(simd),
            4 => self.dots::<S, 4>(simd),
            _ => self.dots::<S, 16>(simd),
        }
    }
}

impl Part<'_, '_> {
    /// Adds up the rows of the matrix, each times its element of `x`, in the order of [`crate::matmul`].
    #[inline(always)]
    fn add_rows<S: Simd>(self, simd: S) {
        let Self { x, weight, first, out, .. } = self;
        let (inputs, width) = (x[0].len(), out[0].len());
        let row = |index: usize| &weight[index * (weight.len() / inputs) + first..][..width];
        let mut sums = vec![0f32; x.len() * width];
        for block in (0..inputs).step_by(DEPTH) {
            sums.fill(0.0);
            let end = inputs.min(block + DEPTH);
            // Four rows at a time, so that the sums are written less often.
            for index in (block..end).step_by(4) {
                let rows = [0, 1, 2, 3].map(|offset| row((index + offset).min(end - 1)));
                for (sums, x) in sums.chunks_exact_mut(width).zip(x) {
                    let factor = |offset| x[..end].get(index + offset).copied().unwrap_or(0.0);
                    add_scaled(simd, sums, [0, 1, 2, 3].map(factor), rows);
                }
            }
            for (out, sums) in out.iter_mut().zip(sums.chunks_exact(width)) {
                out.iter_mut().zip(sums).for_each(|(out, sum)| *out += sum);
            }
        }
    }

    /// With `N` registers for the sums of an element.
    #[inline(always)]
    fn dots<S: Simd, const N: usize>(self, simd: S) {
        let Self { x, weight, first, out, .. } = self;
        let inputs = x[0].len();
        let weight = &weight[first * inputs..][..out[0].len() * inputs];
        // Some columns at a time, because they and four rows stay in the first cache.
        for (block, weight) in weight.chunks(8 * inputs).enumerate() {
            for (out, x) in out.chunks_mut(4).zip(x.chunks(4)) {
                for (column, weight) in weight.chunks_exact(inputs).enumerate() {
                    let column = 8 * block + column;
                    if let Ok(x) = x.try_into() {
                        let sums = dots::<S, N, 4>(simd, x, weight);
                        out.iter_mut().zip(sums).for_each(|(out, sum)| out[column] = sum);
                    } else {
                        for (out, x) in out.iter_mut().zip(x) {
                            [out[column]] = dots::<S, N, 1>(simd, [x], weight);
                        }
                    }
                }
            }
        }
    }
}

#[inline(always)]
fn add_scaled<S: Simd>(simd: S, sums: &mut [f32], factors: [f32; 4], rows: [&[f32]; 4]) {
    let factors = factors.map(|factor| simd.splat_f32s(factor));
    let (sums, last_sums) = S::as_mut_simd_f32s(sums);
    let rows = rows.map(|row| S::as_simd_f32s(row));
    let [a, b, c, d] = rows.map(|(row, _)| &row[..sums.len()]);
    for (i, sum) in sums.iter_mut().enumerate() {
        *sum = add_products(simd, *sum, factors, [a[i], b[i], c[i], d[i]]);
    }
    let last = rows.map(|(_, last)| simd.partial_load_f32s(last));
    let sum = add_products(simd, simd.partial_load_f32s(last_sums), factors, last);
    simd.partial_store_f32s(last_sums, sum);
}

#[inline(always)]
fn add_products<S: Simd, const K: usize>(
    simd: S,
    mut sum: S::f32s,
    a: [S::f32s; K],
    b: [S::f32s; K],
) -> S::f32s {
    for k in 0..K {
        sum = simd.mul_add_e_f32s(a[k], b[k], sum);
    }
    sum
}

/// The scalar products of some rows with a column. Each has 16 partial sums, so that its bits do not depend on the
/// width of the registers.
#[inline(always)]
fn dots<S: Simd, const N: usize, const R: usize>(
    simd: S,
    rows: [&[f32]; R],
    column: &[f32],
) -> [f32; R] {
    let mut sums = [[simd.splat_f32s(0.0); N]; R];
    let (chunks, last) = column.as_chunks::<16>();
    let rows = rows.map(|row| row.as_chunks::<16>());
    let whole = rows.map(|(row, _)| &row[..chunks.len()]);
    for (i, chunk) in chunks.iter().enumerate() {
        add_chunks(simd, &mut sums, whole.map(|row| &row[i]), chunk);
    }
    let padded = |last: &[f32]| std::array::from_fn(|i| last.get(i).copied().unwrap_or(0.0));
    add_chunks(simd, &mut sums, rows.map(|(_, last)| padded(last)).each_ref(), &padded(last));
    sums.map(|sums| {
        let sums = cast_slice::<_, f32>(&sums);
        let eight: [f32; 8] = std::array::from_fn(|i| sums[i] + sums[i + 8]);
        let four: [f32; 4] = std::array::from_fn(|i| eight[i] + eight[i + 4]);
        four[0] + four[2] + (four[1] + four[3])
    })
}

#[inline(always)]
fn add_chunks<S: Simd, const N: usize, const R: usize>(
    simd: S,
    sums: &mut [[S::f32s; N]; R],
    rows: [&[f32; 16]; R],
    column: &[f32; 16],
) {
    let (column, _) = S::as_simd_f32s(column);
    for (sums, row) in sums.iter_mut().zip(rows) {
        let (row, _) = S::as_simd_f32s(row);
        for i in 0..N {
            sums[i] = add_products(simd, sums[i], [row[i]], [column[i]]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::few_rows_product;
    use crate::matmul::{self, Matrix};
    use crate::testing::noise;

    #[test]
    fn few_rows_give_the_same_alone_and_together() {
        // Large enough for several threads, and no multiple of anything.
        for (inputs, outputs) in [(13, 21), (501, 703)] {
            let (x, weight) = (noise("x", 7 * inputs), noise("weight", inputs * outputs));
            let rows = Matrix::dense(&x, inputs);
            for transposed in [false, true] {
                let together = few_rows_product(&x, inputs, &weight, transposed);
                let rows_alone = x.chunks(inputs);
                let alone =
                    rows_alone.flat_map(|x| few_rows_product(x, inputs, &weight, transposed));
                assert_eq!(together, alone.collect::<Vec<_>>());
                let tiled = match transposed {
                    true => {
                        matmul::product(&rows, &Matrix::dense(&weight, inputs).transposed(), None)
                    }
                    false => matmul::product(&rows, &Matrix::dense(&weight, outputs), None),
                };
                let is_close =
                    |(a, b): (&f32, &f32)| if transposed { (a - b).abs() < 1e-4 } else { a == b };
                assert!(together.iter().zip(&tiled).all(is_close));
            }
        }
    }
}
