//! Multiplies a few rows by a matrix, which is most of the work of generating a token. The
//! operation is limited by memory bandwidth, so all threads read the matrix and nothing is copied.

use pulp::bytemuck::cast_slice;
use pulp::{Simd, WithSimd};
use rayon::prelude::*;

use crate::cpu::arch;
use crate::matmul::{BLOCK_DEPTH, split_columns};

/// Above this many rows, [`crate::matmul::product`] is just as fast.
pub(crate) const MAX_ROWS: usize = 20;

/// Smaller matrices use one thread, which reads them in less time than a second thread needs to
/// start.
const MIN_PARALLEL_ELEMENTS: usize = 1 << 17;
/// Limits a task's output elements so that they fit in the cache.
const MAX_TASK_ELEMENTS: usize = 1 << 14;

/// Computes `x · weight`, where `x` has `input_size` columns. `weight` is
/// `[input_size, output_size]`, or the reverse if `is_transposed`. Each output row is bit-identical
/// regardless of the thread count and the other rows.
pub(crate) fn multiply_few_rows(
    x: &[f32],
    input_size: usize,
    weight: &[f32],
    is_transposed: bool,
) -> Vec<f32> {
    let x = x.chunks_exact(input_size).collect::<Vec<_>>();
    let output_size = weight.len() / input_size;
    let mut out = vec![0f32; x.len() * output_size];
    let threads =
        if weight.len() < MIN_PARALLEL_ELEMENTS { 1 } else { rayon::current_num_threads() };
    let width = output_size.div_ceil(threads).min(MAX_TASK_ELEMENTS / x.len());

    let mut rows: Vec<_> = out.chunks_exact_mut(output_size).collect();
    let column_blocks = split_columns(&mut rows, width).into_par_iter().enumerate();
    column_blocks.for_each(|(index, mut out)| {
        let first_column = index * width;
        arch().dispatch(ColumnTask { x: &x, weight, is_transposed, first_column, out: &mut out });
    });
    out
}

/// Computes a range of output columns, starting at `first_column`.
struct ColumnTask<'a, 'b> {
    x: &'a [&'a [f32]],
    weight: &'a [f32],
    is_transposed: bool,
    first_column: usize,
    out: &'a mut [&'b mut [f32]],
}

impl WithSimd for ColumnTask<'_, '_> {
    type Output = ();

    #[inline(always)]
    fn with_simd<S: Simd>(self, simd: S) {
        // The constant is the number of registers that hold 16 partial sums.
        match S::F32_LANES {
            _ if !self.is_transposed => self.sum_scaled_rows(simd),
            16 => self.compute_dot_products::<S, 1>(simd),
            8 => self.compute_dot_products::<S, 2>(simd),
            4 => self.compute_dot_products::<S, 4>(simd),
            _ => self.compute_dot_products::<S, 16>(simd),
        }
    }
}

impl ColumnTask<'_, '_> {
    /// Sums the weight rows, each scaled by its element of `x`, in the same order as
    /// [`crate::matmul`].
    #[inline(always)]
    fn sum_scaled_rows<S: Simd>(self, simd: S) {
        let Self { x, weight, first_column, out, .. } = self;
        let input_size = x[0].len();
        let width = out[0].len();
        let weight_row =
            |index: usize| &weight[index * (weight.len() / input_size) + first_column..][..width];

        let mut sums = vec![0f32; x.len() * width];
        for block_start in (0..input_size).step_by(BLOCK_DEPTH) {
            sums.fill(0.0);
            let block_end = input_size.min(block_start + BLOCK_DEPTH);
            // Process four rows at a time, so the sums are written less often.
            for index in (block_start..block_end).step_by(4) {
                let rows =
                    [0, 1, 2, 3].map(|offset| weight_row((index + offset).min(block_end - 1)));
                for (sums, x) in sums.chunks_exact_mut(width).zip(x) {
                    let factor =
                        |offset| x[..block_end].get(index + offset).copied().unwrap_or(0.0);
                    add_scaled_rows(simd, sums, [0, 1, 2, 3].map(factor), rows);
                }
            }

            for (out, sums) in out.iter_mut().zip(sums.chunks_exact(width)) {
                out.iter_mut().zip(sums).for_each(|(out, sum)| *out += sum);
            }
        }
    }

    /// Computes each output element as a dot product, accumulated in `N` registers.
    #[inline(always)]
    fn compute_dot_products<S: Simd, const N: usize>(self, simd: S) {
        let Self { x, weight, first_column, out, .. } = self;
        let input_size = x[0].len();
        let weight = &weight[first_column * input_size..][..out[0].len() * input_size];

        // Process eight columns at a time, so that they stay in the L1 cache along with four rows.
        for (block, weight) in weight.chunks(8 * input_size).enumerate() {
            for (out, x) in out.chunks_mut(4).zip(x.chunks(4)) {
                for (column, weight) in weight.chunks_exact(input_size).enumerate() {
                    let column = 8 * block + column;
                    if let Ok(x) = x.try_into() {
                        let sums = dot_products::<S, N, 4>(simd, x, weight);
                        out.iter_mut().zip(sums).for_each(|(out, sum)| out[column] = sum);
                    } else {
                        for (out, x) in out.iter_mut().zip(x) {
                            [out[column]] = dot_products::<S, N, 1>(simd, [x], weight);
                        }
                    }
                }
            }
        }
    }
}

#[inline(always)]
fn add_scaled_rows<S: Simd>(simd: S, sums: &mut [f32], factors: [f32; 4], rows: [&[f32]; 4]) {
    let factors = factors.map(|factor| simd.splat_f32s(factor));
    let (sums, tail_sums) = S::as_mut_simd_f32s(sums);
    let rows = rows.map(|row| S::as_simd_f32s(row));
    let [a, b, c, d] = rows.map(|(row, _)| &row[..sums.len()]);
    for (i, sum) in sums.iter_mut().enumerate() {
        *sum = add_products(simd, *sum, factors, [a[i], b[i], c[i], d[i]]);
    }

    let tail = rows.map(|(_, tail)| simd.partial_load_f32s(tail));
    let sum = add_products(simd, simd.partial_load_f32s(tail_sums), factors, tail);
    simd.partial_store_f32s(tail_sums, sum);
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

/// Returns the dot product of each row with `column`. Each uses 16 partial sums, so the rounding
/// does not depend on the register width.
#[inline(always)]
fn dot_products<S: Simd, const N: usize, const R: usize>(
    simd: S,
    rows: [&[f32]; R],
    column: &[f32],
) -> [f32; R] {
    let mut sums = [[simd.splat_f32s(0.0); N]; R];
    let (chunks, tail) = column.as_chunks::<16>();
    let rows = rows.map(|row| row.as_chunks::<16>());
    let full_chunks = rows.map(|(row, _)| &row[..chunks.len()]);
    for (i, chunk) in chunks.iter().enumerate() {
        add_chunk_products(simd, &mut sums, full_chunks.map(|row| &row[i]), chunk);
    }

    let zero_pad = |tail: &[f32]| std::array::from_fn(|i| tail.get(i).copied().unwrap_or(0.0));
    add_chunk_products(
        simd,
        &mut sums,
        rows.map(|(_, tail)| zero_pad(tail)).each_ref(),
        &zero_pad(tail),
    );

    sums.map(|sums| {
        let sums = cast_slice::<_, f32>(&sums);
        let eight_sums: [f32; 8] = std::array::from_fn(|i| sums[i] + sums[i + 8]);
        let four_sums: [f32; 4] = std::array::from_fn(|i| eight_sums[i] + eight_sums[i + 4]);
        four_sums[0] + four_sums[2] + (four_sums[1] + four_sums[3])
    })
}

#[inline(always)]
fn add_chunk_products<S: Simd, const N: usize, const R: usize>(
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
    use super::multiply_few_rows;
    use crate::matmul::{self, Matrix};
    use crate::testing::seeded_noise;

    #[test]
    fn batching_rows_does_not_change_results() {
        // The second shape is large enough for several threads. No size is a multiple of a block
        // size.
        for (input_size, output_size) in [(13, 21), (501, 703)] {
            let x = seeded_noise("x", 7 * input_size);
            let weight = seeded_noise("weight", input_size * output_size);
            let rows = Matrix::dense(&x, input_size);
            for is_transposed in [false, true] {
                let batched_output = multiply_few_rows(&x, input_size, &weight, is_transposed);
                let single_rows = x.chunks(input_size);
                let unbatched_output = single_rows
                    .flat_map(|x| multiply_few_rows(x, input_size, &weight, is_transposed));
                assert_eq!(batched_output, unbatched_output.collect::<Vec<_>>());

                let tiled_output = match is_transposed {
                    true => matmul::product(
                        &rows,
                        &Matrix::dense(&weight, input_size).transposed(),
                        None,
                    ),
                    false => matmul::product(&rows, &Matrix::dense(&weight, output_size), None),
                };
                let is_close = |(a, b): (&f32, &f32)| {
                    if is_transposed { (a - b).abs() < 1e-4 } else { a == b }
                };
                assert!(batched_output.iter().zip(&tiled_output).all(is_close));
            }
        }
    }
}
