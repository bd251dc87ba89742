//! Multiplies rows by the weight matrix, which has one row per feature and one column per output of
//! each candidate model.

use ops::{Addend, Matrix, RightOperand};
use tables::{SparseRows, Table};

use crate::error::LearnError;
use crate::geometry::RowBlock;

impl RowBlock {
    /// Accumulates the weight gradient, given the gradients of the scores.
    pub fn add_gradient(&self, score_gradients: &[f32], columns: usize, gradient: &mut [f32]) {
        let Self::Sparse(rows) = self else {
            return self.add_transposed_product(score_gradients, gradient);
        };
        ops::vectorized!(for (row_index, score_gradients) in
            score_gradients.chunks(columns).enumerate()
        {
            let (keys, values) = rows.row(row_index);
            let mut column_offset = 0;
            scatter_gradient::<16>(keys, values, score_gradients, gradient, &mut column_offset);
            scatter_gradient::<4>(keys, values, score_gradients, gradient, &mut column_offset);
            scatter_gradient::<1>(keys, values, score_gradients, gradient, &mut column_offset);
        });
    }
}

/// Scores unnormalized rows with a weight matrix and intercepts.
pub(super) struct LinearScorer<'a> {
    weights: &'a [f32],
    pub bias: Vec<f32>,
    /// The weights packed for dense products. `None` for sparse rows.
    packed: Option<RightOperand<'a>>,
}

impl<'a> LinearScorer<'a> {
    pub fn new(weights: &'a [f32], bias: Vec<f32>, is_dense: bool) -> Self {
        let packed = is_dense.then(|| RightOperand::prepacked(Matrix::dense(weights, bias.len())));
        Self { weights, bias, packed }
    }

    /// Reads some rows, and returns them with their scores.
    pub fn read_and_score(
        &self,
        table: &Table,
        rows: &[u64],
    ) -> Result<(RowBlock, Vec<f32>), LearnError> {
        let Some(packed) = &self.packed else {
            let rows = table.read_sparse(rows)?;
            let scores = self.score_sparse(&rows);
            return Ok((RowBlock::Sparse(rows), scores));
        };

        let rows = table.read_dense(rows)?;
        let mut scores = vec![0.0; rows.rows * self.bias.len()];
        let mut out: Vec<_> = scores.chunks_mut(self.bias.len()).collect();
        packed.multiply(
            &Matrix::dense(&rows.values, rows.features),
            Addend::Bias(&self.bias),
            &mut out,
        );
        Ok((RowBlock::Dense(rows), scores))
    }

    /// Returns the scores of sparse rows.
    pub fn score_sparse(&self, rows: &SparseRows) -> Vec<f32> {
        let mut scores = self.bias.repeat(rows.rows);
        ops::vectorized!(
            for (row_index, scores) in scores.chunks_mut(self.bias.len()).enumerate() {
                let (keys, values) = rows.row(row_index);
                let mut column_offset = 0;
                accumulate_scores::<16>(keys, values, self.weights, scores, &mut column_offset);
                accumulate_scores::<4>(keys, values, self.weights, scores, &mut column_offset);
                accumulate_scores::<1>(keys, values, self.weights, scores, &mut column_offset);
            }
        );
        scores
    }
}

/// Adds a sparse row's products to the scores from `column_offset` onward, in blocks of `N` that
/// stay in registers.
#[inline(always)]
fn accumulate_scores<const N: usize>(
    keys: &[u32],
    values: &[f32],
    weights: &[f32],
    scores: &mut [f32],
    column_offset: &mut usize,
) {
    let columns = scores.len();
    for block in scores[*column_offset..].as_chunks_mut::<N>().0 {
        let mut sums = *block;
        for (&key, &value) in keys.iter().zip(values) {
            ops::add_scaled(
                &mut sums,
                value,
                &weights[key as usize * columns + *column_offset..][..N],
            );
        }
        *block = sums;
        *column_offset += N;
    }
}

/// Runs the backward pass of [`accumulate_scores`].
#[inline(always)]
fn scatter_gradient<const N: usize>(
    keys: &[u32],
    values: &[f32],
    score_gradients: &[f32],
    gradient: &mut [f32],
    column_offset: &mut usize,
) {
    for &block in score_gradients[*column_offset..].as_chunks::<N>().0 {
        for (&key, &value) in keys.iter().zip(values) {
            ops::add_scaled(
                &mut gradient[key as usize * score_gradients.len() + *column_offset..][..N],
                value,
                &block,
            );
        }
        *column_offset += N;
    }
}
