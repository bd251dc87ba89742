//! Approximates principal components by subspace iteration (Halko, Martinsson and Tropp, 2011).
//!
//! Each pass multiplies a few initially random directions by the covariance matrix, without forming
//! it, and orthonormalizes them again. The directions converge toward the largest components. A
//! final pass finds the best components in their span.

use std::ops::Range;

use ops::{Matrix, add_scaled, dot, product, vectorized};
use tables::{DenseRows, Table};

use super::{PcaSolver, PrincipalComponents, eigen};
use crate::geometry::{
    LinearMap, Origin, RowBlock, orthonormalize, overflow_message, split_range, transpose,
};
use crate::{LaneExecutor, LearnError, SeededRng, StateLayout, StepOutcome};

/// Multiplications per step.
const STEP_WORK_BUDGET: usize = 2_000_000_000;
/// Each step sums in f32, so longer sums would lose precision.
const MAX_ROWS_PER_STEP: usize = 131_072;

pub(super) struct RandomizedSolver {
    /// An estimate of the mean, subtracted from the rows as they are read. Zero without
    /// `subtracts_mean`.
    origin: Origin,
    subtracts_mean: bool,
    seed: u64,
    /// The number of directions.
    subspace_size: usize,
    passes: u64,
    rows_per_step: u64,
    /// Number of directions orthonormalized in one step.
    directions_per_step: usize,
    /// The step counts of a pass's two phases: orthonormalizing the directions, then reading the
    /// rows.
    steps_per_phase: [u64; 2],
    /// The directions, as rows.
    basis: Range<usize>,
    /// The running sums for this pass: the covariance product as columns, then the sum of the rows.
    sums: Range<usize>,
}

impl RandomizedSolver {
    pub fn new(
        table: &Table,
        subtracts_mean: bool,
        subspace_size: usize,
        passes: u64,
        seed: u64,
        layout: &mut StateLayout,
    ) -> Result<Self, LearnError> {
        let origin = if subtracts_mean { Origin::near_mean(table)? } else { Origin::zero(table) };
        let features = table.features();

        // Matrix products are much faster than the loops over sparse rows.
        let work = if origin.is_sparse { STEP_WORK_BUDGET } else { 10 * STEP_WORK_BUDGET };
        let rows_per_step =
            (work / (subspace_size * origin.row_size(table))).min(MAX_ROWS_PER_STEP) as u64;
        let directions_per_step = STEP_WORK_BUDGET / (2 * subspace_size * features);

        Ok(Self {
            origin,
            subtracts_mean,
            seed,
            subspace_size,
            passes,
            rows_per_step,
            directions_per_step,
            steps_per_phase: [
                subspace_size.div_ceil(directions_per_step) as u64,
                table.rows().div_ceil(rows_per_step),
            ],
            basis: layout.add("basis", &[subspace_size, features]),
            sums: layout.add("sums", &[features * (subspace_size + 1)]),
        })
    }

    /// Calls `add` with each block of the step's rows, the block's coordinates in `basis`, and a
    /// buffer of `width` sums. Returns these sums, followed by the sum of the rows.
    fn accumulate_step(
        &self,
        table: &Table,
        step: u64,
        basis: &LinearMap<'_>,
        lanes: &mut LaneExecutor<'_>,
        width: usize,
        add: impl Fn(&RowBlock, Vec<f32>, &mut [f32]) + Sync,
    ) -> Result<Vec<f32>, LearnError> {
        let sums = lanes.sum(width + table.features(), |lane, sums: &mut [f32]| {
            let (sums, row_sum) = sums.split_at_mut(width);
            let lane_rows =
                lane.partitioned_share(table.partition_rows(), self.rows_of_step(table, step));
            for row_range in split_range(lane_rows, self.origin.block_rows()) {
                let block = self.origin.read(table, row_range)?;
                if self.subtracts_mean {
                    vectorized!((0..block.rows()).for_each(|index| block.add_row(index, row_sum)));
                }
                add(&block, basis.apply(&block, &vec![0.0; self.subspace_size]), sums);
            }
            Ok(())
        })?;

        if sums.iter().all(|sum| sum.is_finite()) {
            Ok(sums)
        } else {
            Err(overflow_message().into())
        }
    }

    fn rows_of_step(&self, table: &Table, step: u64) -> Range<u64> {
        step * self.rows_per_step..table.rows().min((step + 1) * self.rows_per_step)
    }

    /// Replaces the directions by their product with the covariance matrix.
    fn finish_pass(&self, state: &mut [f32], rows: u64) {
        let (basis, sums) = state.split_at_mut(self.basis.end);
        let features = self.origin.values.len();
        let (products, row_sum) = sums.split_at(basis.len());
        let mut new_basis = transpose(products, self.subspace_size);
        // Correct for the rows being centred on the origin, which only approximates the mean.
        for (new_basis, old_direction) in new_basis.chunks_mut(features).zip(basis.chunks(features))
        {
            add_scaled(new_basis, -dot(row_sum, old_direction) / rows as f32, row_sum);
        }

        basis.copy_from_slice(&new_basis);
        sums.fill(0.0);
    }
}

impl PcaSolver for RandomizedSolver {
    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn initialize_state(&self, state: &mut [f32]) {
        let mut rng = SeededRng::new(self.seed, "directions", &[]);
        state[self.basis.clone()].fill_with(|| rng.uniform() as f32 - 0.5);
    }

    fn total_steps(&self) -> u64 {
        self.passes * (self.steps_per_phase[0] + self.steps_per_phase[1])
    }

    fn step(
        &self,
        table: &Table,
        state: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let features = table.features();
        let total_rows = table.rows();
        let steps_per_pass = self.steps_per_phase[0] + self.steps_per_phase[1];
        let pass = (step / steps_per_pass) as f64;
        let step = step % steps_per_pass;
        let Some(step) = step.checked_sub(self.steps_per_phase[0]) else {
            let first = step as usize * self.directions_per_step;
            let direction_range = first..self.subspace_size.min(first + self.directions_per_step);
            let apply = move |state: &mut [f32]| {
                orthonormalize(&mut state[self.basis.clone()], features, direction_range);
            };
            return Ok(StepOutcome::new(0, pass, apply));
        };

        let columns = transpose(&state[self.basis.clone()], features);
        let basis = LinearMap::new(&columns, self.subspace_size, &self.origin);
        let sums = self.accumulate_step(
            table,
            step,
            &basis,
            lanes,
            columns.len(),
            |block, coordinates, sums| {
                block.add_transposed_product(&coordinates, sums);
            },
        )?;

        let rows = self.rows_of_step(table, step);
        Ok(StepOutcome::new(
            rows.end - rows.start,
            pass + rows.end as f64 / total_rows as f64,
            move |state| {
                add_scaled(&mut state[self.sums.clone()], 1.0, &sums);
                if rows.end == total_rows {
                    self.finish_pass(state, total_rows);
                }
            },
        ))
    }

    fn finish(
        &self,
        table: &Table,
        state: &[f32],
        count: usize,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<PrincipalComponents, LearnError> {
        let features = table.features();
        let subspace_size = self.subspace_size;
        let mut basis = state[self.basis.clone()].to_vec();
        orthonormalize(&mut basis, features, 0..subspace_size);
        let columns = transpose(&basis, features);
        let map = LinearMap::new(&columns, subspace_size, &self.origin);

        // `means` averages the coordinates' outer products, the rows' squared norms, and the rows
        // themselves.
        let mut means = vec![0.0; subspace_size * subspace_size + 1 + features];
        for step in 0..self.steps_per_phase[1] {
            let sums = self.accumulate_step(
                table,
                step,
                &map,
                lanes,
                subspace_size * subspace_size + 1,
                |block, coordinates, sums| {
                    let (scatter, squares) = sums.split_at_mut(subspace_size * subspace_size);
                    let rows = block.rows();
                    squares[0] +=
                        vectorized!((0..rows).map(|index| block.squared_norm(index)).sum::<f32>());
                    let coordinates = DenseRows {
                        rows,
                        features: subspace_size,
                        values: coordinates,
                        labels: Vec::new(),
                    };
                    RowBlock::Dense(coordinates).add_scatter_matrix(scatter);
                },
            )?;
            for (mean, sum) in means.iter_mut().zip(sums) {
                *mean += f64::from(sum) / table.rows() as f64;
            }
        }

        let mean_offset = means.split_off(subspace_size * subspace_size + 1);
        let project_offset =
            |row: &[f32]| row.iter().zip(&mean_offset).map(|(a, b)| f64::from(*a) * b).sum();
        let offset_coordinates: Vec<f64> = basis.chunks(features).map(project_offset).collect();
        let total_variance = means[subspace_size * subspace_size]
            - mean_offset.iter().map(|it| it * it).sum::<f64>();
        let matrix = (0..subspace_size * subspace_size).map(|index| {
            means[index]
                - offset_coordinates[index / subspace_size]
                    * offset_coordinates[index % subspace_size]
        });

        let (variances, eigenvectors) =
            eigen::top_eigenpairs(matrix.collect(), subspace_size, count);
        let components = product(
            &Matrix::dense(&eigenvectors, subspace_size),
            &Matrix::dense(&basis, features),
            None,
        );
        let mean =
            mean_offset.iter().zip(&self.origin.values).map(|(a, b)| (a + f64::from(*b)) as f32);
        Ok(PrincipalComponents { mean: mean.collect(), components, variances, total_variance })
    }
}
