//! Exact PCA: one pass accumulates the covariance matrix, whose eigenvectors are the components.

use std::ops::Range;

use ops::vectorized;
use tables::Table;

use super::{PcaSolver, PrincipalComponents, eigen};
use crate::geometry::{Origin, overflow_message, split_range};
use crate::{LaneExecutor, LearnError, StateLayout, StepOutcome};

/// Multiplications per step.
const STEP_WORK_BUDGET: usize = 20_000_000_000;
/// Each step sums in f32, so longer sums would lose precision.
const MAX_ROWS_PER_STEP: usize = 32_768;

pub(super) struct ExactSolver {
    /// An estimate of the mean, subtracted from the rows as they are read to preserve precision.
    origin: Origin,
    subtracts_mean: bool,
    rows: u64,
    rows_per_step: u64,
    /// The lower triangle of the sum of `row rowᵀ`, then the sum of the rows, then the row count.
    /// Each value is a (high, low) pair of f32, for extra precision.
    sums: Range<usize>,
}

impl ExactSolver {
    pub fn new(
        table: &Table,
        subtracts_mean: bool,
        layout: &mut StateLayout,
    ) -> Result<Self, LearnError> {
        let origin = Origin::near_mean(table)?;
        let features = table.features();
        let rows_per_step =
            (2 * STEP_WORK_BUDGET / origin.row_size(table).pow(2)).min(MAX_ROWS_PER_STEP) as u64;
        let sums = layout.add("sums", &[(features + 1) * (features + 2) / 2, 2]);
        Ok(Self { origin, subtracts_mean, rows: table.rows(), rows_per_step, sums })
    }
}

fn pair_to_f64([high, low]: [f32; 2]) -> f64 {
    f64::from(high) + f64::from(low)
}

impl PcaSolver for ExactSolver {
    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn total_steps(&self) -> u64 {
        self.rows.div_ceil(self.rows_per_step)
    }

    fn step(
        &self,
        table: &Table,
        _: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let rows = step * self.rows_per_step..self.rows.min((step + 1) * self.rows_per_step);
        let count = rows.end - rows.start;
        let features = table.features();
        let sums = lanes.sum((features + 1) * features, |lane, sums: &mut [f32]| {
            let (scatter, row_sum) = sums.split_at_mut(features * features);
            let lane_rows = lane.partitioned_share(table.partition_rows(), rows.clone());
            for row_range in split_range(lane_rows, 192) {
                let block = self.origin.read(table, row_range)?;
                vectorized!((0..block.rows()).for_each(|index| block.add_row(index, row_sum)));
                block.add_scatter_matrix(scatter);
            }
            Ok(())
        })?;

        Ok(StepOutcome::new(count, rows.end as f64 / self.rows as f64, move |state| {
            let triangle = sums.chunks(features).zip(1..).flat_map(|(row, n)| row.iter().take(n));
            let mut pairs = state[self.sums.clone()].as_chunks_mut().0.iter_mut();
            triangle.chain(&[count as f32]).for_each(|&value| {
                let pair = pairs.next().expect("a place for each sum");
                let sum = pair_to_f64(*pair) + f64::from(value);
                *pair = [sum as f32, (sum - f64::from(sum as f32)) as f32];
            });
        }))
    }

    fn finish(
        &self,
        table: &Table,
        state: &[f32],
        component_count: usize,
        _: &mut LaneExecutor<'_>,
    ) -> Result<PrincipalComponents, LearnError> {
        let pairs = state[self.sums.clone()].as_chunks().0;
        let features = table.features();
        if !pairs.as_flattened().iter().all(|value| value.is_finite()) {
            return Err(overflow_message().into());
        }

        let rows = pair_to_f64(pairs[pairs.len() - 1]).max(1.0);
        let means =
            |row: usize| pairs[row * (row + 1) / 2..].iter().map(|it| pair_to_f64(*it) / rows);
        let mean_offset: Vec<f64> = means(features).take(features).collect();
        let mean = mean_offset.iter().zip(&self.origin.values).map(|(a, b)| a + f64::from(*b));
        let mut mean: Vec<f64> = mean.collect();
        // Without `subtract_mean`, the model's mean is zero, and the data's mean is added back into
        // the matrix.
        let mut unsubtracted_mean = vec![0.0; features];
        if !self.subtracts_mean {
            std::mem::swap(&mut mean, &mut unsubtracted_mean);
        }

        let mut covariance = vec![0.0; features * features];
        for (i, row) in covariance.chunks_mut(features).enumerate() {
            for (j, (value, product)) in row[..=i].iter_mut().zip(means(i)).enumerate() {
                *value = product - mean_offset[i] * mean_offset[j]
                    + unsubtracted_mean[i] * unsubtracted_mean[j];
            }
        }

        let total_variance = covariance.iter().step_by(features + 1).sum();
        let (variances, components) = eigen::top_eigenpairs(covariance, features, component_count);
        let mean = mean.into_iter().map(|value| value as f32).collect();
        Ok(PrincipalComponents { mean, components, variances, total_variance })
    }
}
