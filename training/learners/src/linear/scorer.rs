//! The products of rows and weights. Weights have a row for each feature, and a column for each output of each candidate.

use ops::{Factor, Matrix, Plus};
use tables::{Sparse, Table};

use crate::error::LearnError;
use crate::geometry::Block;

impl Block {
    /// Adds the gradient of the weights, from the slopes of the scores.
    pub fn add_gradient(&self, slopes: &[f32], columns: usize, gradient: &mut [f32]) {
        let Self::Sparse(rows) = self else { return self.add_product(slopes, gradient) };
        ops::vectorized!(for (at, slopes) in slopes.chunks(columns).enumerate() {
            let (mut done, row) = (0, rows.row(at));
            scatter::<16>(row, slopes, gradient, &mut done);
            scatter::<4>(row, slopes, gradient, &mut done);
            scatter::<1>(row, slopes, gradient, &mut done);
        });
    }
}

/// Weights and intercepts for raw rows.
pub(super) struct Scorer<'a> {
    weights: &'a [f32],
    pub bias: Vec<f32>,
    /// Present for dense rows.
    packed: Option<Factor<'a>>,
}

impl<'a> Scorer<'a> {
    pub fn new(weights: &'a [f32], bias: Vec<f32>, is_dense: bool) -> Self {
        let packed = is_dense.then(|| Factor::kept(Matrix::dense(weights, bias.len())));
        Self { weights, bias, packed }
    }

    /// Reads some rows, and returns them with their scores.
    pub fn read(&self, table: &Table, rows: &[u64]) -> Result<(Block, Vec<f32>), LearnError> {
        let Some(packed) = &self.packed else {
            let rows = table.sparse(rows)?;
            let scores = self.sparse(&rows);
            return Ok((Block::Sparse(rows), scores));
        };
        let rows = table.dense(rows)?;
        let mut scores = vec![0.0; rows.rows * self.bias.len()];
        let mut out: Vec<_> = scores.chunks_mut(self.bias.len()).collect();
        packed.multiply(
            &Matrix::dense(&rows.values, rows.features),
            Plus::Bias(&self.bias),
            &mut out,
        );
        Ok((Block::Dense(rows), scores))
    }

    /// The scores of sparse rows.
    pub fn sparse(&self, rows: &Sparse) -> Vec<f32> {
        let mut scores = self.bias.repeat(rows.rows);
        ops::vectorized!(for (at, scores) in scores.chunks_mut(self.bias.len()).enumerate() {
            let (mut done, row) = (0, rows.row(at));
            collect::<16>(row, self.weights, scores, &mut done);
            collect::<4>(row, self.weights, scores, &mut done);
            collect::<1>(row, self.weights, scores, &mut done);
        });
        scores
    }
}

/// Adds to the scores after the first `done`, in blocks of `N` that stay in registers.
#[inline(always)]
fn collect<const N: usize>(
    (keys, values): (&[u32], &[f32]),
    weights: &[f32],
    scores: &mut [f32],
    done: &mut usize,
) {
    let columns = scores.len();
    for block in scores[*done..].as_chunks_mut::<N>().0 {
        let mut sums = *block;
        for (&key, &value) in keys.iter().zip(values) {
            ops::add_scaled(&mut sums, value, &weights[key as usize * columns + *done..][..N]);
        }
        (*block, *done) = (sums, *done + N);
    }
}

/// The gradient of [`collect`].
#[inline(always)]
fn scatter<const N: usize>(
    (keys, values): (&[u32], &[f32]),
    slopes: &[f32],
    gradient: &mut [f32],
    done: &mut usize,
) {
    for &block in slopes[*done..].as_chunks::<N>().0 {
        for (&key, &value) in keys.iter().zip(values) {
            ops::add_scaled(
                &mut gradient[key as usize * slopes.len() + *done..][..N],
                value,
                &block,
            );
        }
        *done += N;
    }
}
