//! The right factor of matrix products, in the order in which they read it.
//!
//! It is cut into strips of [`DEPTH`] rows and [`STRIP`] columns. A strip consists of panels, each as wide as a tile.

use std::sync::LazyLock;

use rayon::prelude::*;

use super::kernel::{Multiply, panel_width};
use super::panels::pack;
use super::{DEPTH, Matrix, rounds_factors};
use crate::processor::l2_bytes;
use crate::vector::add_rows;
use crate::vectorized;

/// Columns of a strip on this processor. No bit depends on them.
static STRIP: LazyLock<usize> = LazyLock::new(|| strip_for(l2_bytes().unwrap_or(1 << 20)));
/// The left factor is cut into parts of this many rows. An idle thread steals parts from a busy one.
const ROWS: usize = 96;

/// Whole panels of any width, which fill little more than half of the L2 cache. More than three gain nothing.
fn strip_for(l2_bytes: usize) -> usize {
    64 * (l2_bytes * 9 / 16 / (64 * DEPTH * size_of::<f32>())).clamp(1, 3)
}

/// What is added to a product.
#[derive(Clone, Copy)]
pub enum Plus<'a> {
    /// Nothing.
    Nothing,
    /// The values that the output has so far.
    Output,
    /// The same values for every row.
    Bias(&'a [f32]),
}

/// The right factor of products.
pub struct Factor<'a> {
    matrix: Matrix<'a>,
    /// Columns of a strip.
    strip: usize,
    /// The strips that [`Self::kept`] has copied, in row-major order.
    kept: Vec<Vec<f32>>,
}

impl<'a> Factor<'a> {
    /// For one product. Each strip is copied just before its use, so the copy never leaves the cache.
    pub fn new(matrix: Matrix<'a>) -> Self {
        Self { matrix, strip: *STRIP, kept: Vec::new() }
    }

    /// For several products. All strips are copied now.
    pub fn kept(matrix: Matrix<'a>) -> Self {
        let mut factor = Self::new(matrix);
        for top in (0..factor.matrix.rows.len()).step_by(DEPTH) {
            for first in (0..factor.matrix.columns.len()).step_by(factor.strip) {
                let mut strip = Vec::new();
                factor.copy(top, first, &mut strip);
                factor.kept.push(strip);
            }
        }
        factor
    }

    /// Writes the product of `a` and this matrix, plus a summand, to the rows of `out`. If `a` or `out` are narrower
    /// than this matrix allows, only its top left corner is used. For bf16, such a corner needs an even number of rows.
    pub fn multiply(&self, a: &Matrix<'_>, plus: Plus<'_>, out: &mut [&mut [f32]]) {
        let Some(width) = out.first().map(|row| row.len()) else { return };
        let (rows, columns) = (self.matrix.rows.len(), self.matrix.columns.len());
        assert!(
            a.rows.len() == out.len() && (1..=rows).contains(&a.columns.len()) && width <= columns,
            "sizes fit"
        );
        let (mut packed, mut buffer) = (vec![Vec::new(); out.len().div_ceil(ROWS)], Vec::new());
        for top in (0..a.columns.len()).step_by(DEPTH) {
            let end = a.columns.len().min(top + DEPTH);
            let is_last = end == a.columns.len();
            for first in (0..width).step_by(self.strip) {
                let kept =
                    self.kept.get(top / DEPTH * columns.div_ceil(self.strip) + first / self.strip);
                let strip = kept.unwrap_or_else(|| {
                    self.copy(top, first, &mut buffer);
                    &buffer
                });
                let columns = || first..width.min(first + self.strip);
                let parts = out.par_chunks_mut(ROWS).zip(&mut packed).enumerate();
                parts.with_max_len(1).for_each(|(index, (out, packed))| {
                    let a = a.part(index * ROWS..index * ROWS + out.len(), top..end);
                    let (panel, pairs) = (
                        [DEPTH.min(rows - top), panel_width(self.matrix.columns.len())],
                        rounds_factors(),
                    );
                    let adds = top > 0 || matches!(plus, Plus::Output);
                    Multiply { a, packed, strip, columns: columns(), panel, pairs, out, adds }
                        .compute();
                    if let Plus::Bias(bias) = plus
                        && is_last
                    {
                        vectorized!(for row in out {
                            add_rows(&mut row[columns()], &bias[columns()]);
                        });
                    }
                });
            }
        }
    }

    /// Copies the strip that begins at row `top` and column `first`.
    fn copy(&self, top: usize, first: usize, out: &mut Vec<f32>) {
        let Matrix { values, rows, columns } = &self.matrix;
        let rows = &rows[top..rows.len().min(top + DEPTH)];
        let columns = &columns[first..columns.len().min(first + self.strip)];
        match panel_width(self.matrix.columns.len()) {
            16 => pack::<16>(out, (values, columns, rows), rounds_factors()),
            32 => pack::<32>(out, (values, columns, rows), rounds_factors()),
            _ => pack::<64>(out, (values, columns, rows), rounds_factors()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strips_follow_the_cache_and_change_no_bit() {
        let strips = [128, 256, 384, 512, 2048].map(|kib| strip_for(kib << 10));
        assert_eq!(strips, [64, 64, 128, 192, 192]);
        let values: Vec<f32> = (0..400 * 300).map(|at| (at as f32).sin()).collect();
        let product = |strip| {
            let mut out = vec![0f32; 7 * 300];
            Factor { strip, ..Factor::new(Matrix::dense(&values, 300)) }.multiply(
                &Matrix::strided(&values, [7, 400], [1, 7]),
                Plus::Bias(&values[..300]),
                &mut out.chunks_mut(300).collect::<Vec<_>>(),
            );
            out
        };
        assert!(product(64) == product(192) && product(128) == product(192));
    }
}
