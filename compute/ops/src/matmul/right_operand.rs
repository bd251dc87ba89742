//! The right operand of a matrix product, packed in the order in which the kernel reads it.
//!
//! The matrix is split into strips of [`BLOCK_DEPTH`] rows and [`STRIP_WIDTH`] columns. A strip
//! consists of panels, each as wide as an output tile.

use std::sync::LazyLock;

use rayon::prelude::*;

use super::kernel::{StripProduct, panel_width};
use super::panels::pack_panels;
use super::{BLOCK_DEPTH, Matrix, is_bf16_enabled};
use crate::cpu::l2_cache_bytes;
use crate::vector::add_rows;
use crate::vectorized;

/// The number of columns in a strip on this CPU. Results do not depend on this value.
static STRIP_WIDTH: LazyLock<usize> =
    LazyLock::new(|| strip_width_for_cache(l2_cache_bytes().unwrap_or(1 << 20)));
/// The left operand is split into chunks of this many rows, which idle threads steal from busy
/// ones.
const ROWS_PER_CHUNK: usize = 96;

/// Returns a strip width that fills little more than half of the L2 cache. The width is a multiple
/// of 64, so it holds whole panels of any width. More than 3 × 64 columns are no faster.
fn strip_width_for_cache(l2_bytes: usize) -> usize {
    64 * (l2_bytes * 9 / 16 / (64 * BLOCK_DEPTH * size_of::<f32>())).clamp(1, 3)
}

/// The term that is added to a product.
#[derive(Clone, Copy)]
pub enum Addend<'a> {
    /// Adds nothing.
    Zero,
    /// Adds the values that are already in the output.
    ExistingOutput,
    /// Adds the same vector to every row.
    Bias(&'a [f32]),
}

/// The right operand of one or more matrix products.
pub struct RightOperand<'a> {
    matrix: Matrix<'a>,
    /// The number of columns in a strip.
    strip_width: usize,
    /// The strips packed by [`Self::prepacked`], in row-major order.
    packed_strips: Vec<Vec<f32>>,
}

impl<'a> RightOperand<'a> {
    /// Creates an operand for a single product. Each strip is packed just before use, so the copy
    /// never leaves the cache.
    pub fn new(matrix: Matrix<'a>) -> Self {
        Self { matrix, strip_width: *STRIP_WIDTH, packed_strips: Vec::new() }
    }

    /// Creates an operand for several products by packing all strips up front.
    pub fn prepacked(matrix: Matrix<'a>) -> Self {
        let mut operand = Self::new(matrix);
        for first_row in (0..operand.matrix.row_offsets.len()).step_by(BLOCK_DEPTH) {
            for first_column in
                (0..operand.matrix.column_offsets.len()).step_by(operand.strip_width)
            {
                let mut strip = Vec::new();
                operand.pack_strip(first_row, first_column, &mut strip);
                operand.packed_strips.push(strip);
            }
        }
        operand
    }

    /// Writes `a · self + addend` to the rows of `out`. `a` may have fewer columns than this matrix
    /// has rows, and `out` may have fewer columns than this matrix. Only the matching top left
    /// corner of the matrix is then used. In bf16, that corner needs an even number of rows.
    pub fn multiply(&self, a: &Matrix<'_>, addend: Addend<'_>, out: &mut [&mut [f32]]) {
        let Some(width) = out.first().map(|row| row.len()) else { return };
        let rows = self.matrix.row_offsets.len();
        let columns = self.matrix.column_offsets.len();
        assert!(
            a.row_offsets.len() == out.len()
                && (1..=rows).contains(&a.column_offsets.len())
                && width <= columns,
            "sizes fit"
        );

        let mut packed_chunks = vec![Vec::new(); out.len().div_ceil(ROWS_PER_CHUNK)];
        let mut strip_buffer = Vec::new();
        for first_row in (0..a.column_offsets.len()).step_by(BLOCK_DEPTH) {
            let end_row = a.column_offsets.len().min(first_row + BLOCK_DEPTH);
            let is_last_block = end_row == a.column_offsets.len();
            for first_column in (0..width).step_by(self.strip_width) {
                let prepacked_strip = self.packed_strips.get(
                    first_row / BLOCK_DEPTH * columns.div_ceil(self.strip_width)
                        + first_column / self.strip_width,
                );
                let strip = prepacked_strip.unwrap_or_else(|| {
                    self.pack_strip(first_row, first_column, &mut strip_buffer);
                    &strip_buffer
                });

                let strip_columns = || first_column..width.min(first_column + self.strip_width);
                let chunks = out.par_chunks_mut(ROWS_PER_CHUNK).zip(&mut packed_chunks).enumerate();
                chunks.with_max_len(1).for_each(|(index, (out, packed_left))| {
                    let a = a.submatrix(
                        index * ROWS_PER_CHUNK..index * ROWS_PER_CHUNK + out.len(),
                        first_row..end_row,
                    );
                    let panel_shape = [
                        BLOCK_DEPTH.min(rows - first_row),
                        panel_width(self.matrix.column_offsets.len()),
                    ];
                    let use_bf16 = is_bf16_enabled();
                    let accumulate = first_row > 0 || matches!(addend, Addend::ExistingOutput);
                    StripProduct {
                        a,
                        packed_left,
                        strip,
                        columns: strip_columns(),
                        panel_shape,
                        use_bf16,
                        out,
                        accumulate,
                    }
                    .compute();

                    if let Addend::Bias(bias) = addend
                        && is_last_block
                    {
                        vectorized!(for row in out {
                            add_rows(&mut row[strip_columns()], &bias[strip_columns()]);
                        });
                    }
                });
            }
        }
    }

    /// Packs the strip that starts at `first_row` and `first_column`.
    fn pack_strip(&self, first_row: usize, first_column: usize, out: &mut Vec<f32>) {
        let Matrix { values, row_offsets: rows, column_offsets: columns } = &self.matrix;
        let rows = &rows[first_row..rows.len().min(first_row + BLOCK_DEPTH)];
        let columns = &columns[first_column..columns.len().min(first_column + self.strip_width)];

        match panel_width(self.matrix.column_offsets.len()) {
            16 => pack_panels::<16>(out, values, columns, rows, is_bf16_enabled()),
            32 => pack_panels::<32>(out, values, columns, rows, is_bf16_enabled()),
            _ => pack_panels::<64>(out, values, columns, rows, is_bf16_enabled()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strip_width_depends_on_cache_size_but_results_do_not() {
        let strip_widths = [128, 256, 384, 512, 2048].map(|kib| strip_width_for_cache(kib << 10));
        assert_eq!(strip_widths, [64, 64, 128, 192, 192]);

        let values: Vec<f32> = (0..400 * 300).map(|index| (index as f32).sin()).collect();
        let product = |strip_width| {
            let mut out = vec![0f32; 7 * 300];
            RightOperand { strip_width, ..RightOperand::new(Matrix::dense(&values, 300)) }
                .multiply(
                    &Matrix::strided(&values, [7, 400], [1, 7]),
                    Addend::Bias(&values[..300]),
                    &mut out.chunks_mut(300).collect::<Vec<_>>(),
                );
            out
        };
        assert!(product(64) == product(192) && product(128) == product(192));
    }
}
