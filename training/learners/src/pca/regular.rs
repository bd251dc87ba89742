//! Exact components: one pass sums the covariance matrix, and its eigenvectors are the components.

use std::ops::Range;

use ops::vectorized;
use tables::Table;

use super::{Found, Mode, eigen};
use crate::geometry::{Origin, pieces, too_large};
use crate::{Lanes, Layout, LearnError, Step};

/// Multiplications in a step.
const STEP_WORK: usize = 20_000_000_000;
/// Lanes add in f32, which longer sums would make inexact.
const STEP_ROWS_MAX: usize = 32_768;

pub(super) struct Regular {
    origin: Origin,
    subtracts_mean: bool,
    rows: u64,
    step_rows: u64,
    /// The lower triangle of the sum of `row rowᵀ`, then the sum of the rows, then their number. Each is the sum of two f32.
    sums: Range<usize>,
}

impl Regular {
    pub fn new(
        table: &Table,
        subtracts_mean: bool,
        layout: &mut Layout,
    ) -> Result<Self, LearnError> {
        let (origin, features) = (Origin::near_mean(table)?, table.features());
        let step_rows = (2 * STEP_WORK / origin.row_size(table).pow(2)).min(STEP_ROWS_MAX) as u64;
        let sums = layout.add("sums", &[(features + 1) * (features + 2) / 2, 2]);
        Ok(Self { origin, subtracts_mean, rows: table.rows(), step_rows, sums })
    }
}

fn joined([high, low]: [f32; 2]) -> f64 {
    f64::from(high) + f64::from(low)
}

impl Mode for Regular {
    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn steps(&self) -> u64 {
        self.rows.div_ceil(self.step_rows)
    }

    fn step(
        &self,
        table: &Table,
        _: &[f32],
        step: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        let rows = step * self.step_rows..self.rows.min((step + 1) * self.step_rows);
        let (count, features) = (rows.end - rows.start, table.features());
        let sums = lanes.sum((features + 1) * features, |lane, sums: &mut [f32]| {
            let (scatter, sum) = sums.split_at_mut(features * features);
            for piece in pieces(lane.share(rows.clone()), 192) {
                let block = self.origin.read(table, piece)?;
                vectorized!((0..block.rows()).for_each(|at| block.add_row(at, sum)));
                block.add_scatter(scatter);
            }
            Ok(())
        })?;
        Ok(Step::new(count, rows.end as f64 / self.rows as f64, move |state| {
            let triangle = sums.chunks(features).zip(1..).flat_map(|(row, n)| row.iter().take(n));
            let mut pairs = state[self.sums.clone()].as_chunks_mut().0.iter_mut();
            triangle.chain(&[count as f32]).for_each(|&value| {
                let pair = pairs.next().expect("a place for each sum");
                let sum = joined(*pair) + f64::from(value);
                *pair = [sum as f32, (sum - f64::from(sum as f32)) as f32];
            });
        }))
    }

    fn finish(
        &self,
        table: &Table,
        state: &[f32],
        count: usize,
        _: &mut Lanes<'_>,
    ) -> Result<Found, LearnError> {
        let (pairs, features) = (state[self.sums.clone()].as_chunks().0, table.features());
        if !pairs.as_flattened().iter().all(|value| value.is_finite()) {
            return Err(too_large().into());
        }
        let rows = joined(pairs[pairs.len() - 1]).max(1.0);
        let means = |row: usize| pairs[row * (row + 1) / 2..].iter().map(|it| joined(*it) / rows);
        let offset: Vec<f64> = means(features).take(features).collect();
        let mean = offset.iter().zip(&self.origin.values).map(|(a, b)| a + f64::from(*b));
        let (mut mean, mut kept): (Vec<f64>, _) = (mean.collect(), vec![0.0; features]);
        if !self.subtracts_mean {
            std::mem::swap(&mut mean, &mut kept);
        }
        let mut matrix = vec![0.0; features * features];
        for (i, row) in matrix.chunks_mut(features).enumerate() {
            for (j, (value, product)) in row[..=i].iter_mut().zip(means(i)).enumerate() {
                *value = product - offset[i] * offset[j] + kept[i] * kept[j];
            }
        }
        let total = matrix.iter().step_by(features + 1).sum();
        let (variances, components) = eigen::largest(matrix, features, count);
        let mean = mean.into_iter().map(|value| value as f32).collect();
        Ok(Found { mean, components, variances, total })
    }
}
