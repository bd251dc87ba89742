//! Approximate components by subspace iteration (Halko, Martinsson and Tropp, 2011).
//!
//! Each pass multiplies a few random directions by the covariance matrix, without forming it, and makes them orthonormal
//! again. They turn towards the largest components. A last pass finds the best components in their span.

use std::ops::Range;

use ops::{Matrix, add_scaled, dot, product, vectorized};
use tables::{Dense, Table};

use super::{Found, Mode, eigen};
use crate::geometry::{Block, Map, Origin, orthonormalize, pieces, too_large, transposed};
use crate::{Lanes, Layout, LearnError, Random, Step};

/// Multiplications in a step.
const STEP_WORK: usize = 2_000_000_000;
/// Lanes add in f32, which longer sums would make inexact.
const STEP_ROWS_MAX: usize = 131_072;

pub(super) struct Randomized {
    origin: Origin,
    subtracts_mean: bool,
    seed: u64,
    /// The number of directions.
    size: usize,
    passes: u64,
    step_rows: u64,
    /// So many directions are made orthonormal in a step.
    step_directions: usize,
    /// A pass first has steps for the directions, then for the rows.
    steps: [u64; 2],
    /// The directions, as rows.
    basis: Range<usize>,
    /// The sum of this pass: the product as columns, then the sum of the rows.
    sums: Range<usize>,
}

impl Randomized {
    pub fn new(
        table: &Table,
        subtracts_mean: bool,
        (size, passes): (usize, u64),
        seed: u64,
        layout: &mut Layout,
    ) -> Result<Self, LearnError> {
        let origin = if subtracts_mean { Origin::near_mean(table)? } else { Origin::zero(table) };
        let features = table.features();
        // Matrix products are much faster than the loops over sparse rows.
        let work = if origin.is_sparse { STEP_WORK } else { 10 * STEP_WORK };
        let step_rows = (work / (size * origin.row_size(table))).min(STEP_ROWS_MAX) as u64;
        let step_directions = STEP_WORK / (2 * size * features);
        Ok(Self {
            origin,
            subtracts_mean,
            seed,
            size,
            passes,
            step_rows,
            step_directions,
            steps: [size.div_ceil(step_directions) as u64, table.rows().div_ceil(step_rows)],
            basis: layout.add("basis", &[size, features]),
            sums: layout.add("sums", &[features * (size + 1)]),
        })
    }

    /// Has the lanes `add` the rows of a step and their coordinates in a basis to `width` sums. The sum of the rows follows.
    fn sum(
        &self,
        (table, step): (&Table, u64),
        basis: &Map<'_>,
        (lanes, width): (&mut Lanes<'_>, usize),
        add: impl Fn(&Block, Vec<f32>, &mut [f32]) + Sync,
    ) -> Result<Vec<f32>, LearnError> {
        let sums = lanes.sum(width + table.features(), |lane, sums: &mut [f32]| {
            let (sums, sum) = sums.split_at_mut(width);
            for piece in pieces(lane.share(self.rows(table, step)), self.origin.block_rows()) {
                let block = self.origin.read(table, piece)?;
                if self.subtracts_mean {
                    vectorized!((0..block.rows()).for_each(|at| block.add_row(at, sum)));
                }
                add(&block, basis.of(&block, &vec![0.0; self.size]), sums);
            }
            Ok(())
        })?;
        if sums.iter().all(|sum| sum.is_finite()) { Ok(sums) } else { Err(too_large().into()) }
    }

    fn rows(&self, table: &Table, step: u64) -> Range<u64> {
        step * self.step_rows..table.rows().min((step + 1) * self.step_rows)
    }

    /// Replaces the directions by their product with the covariance matrix.
    fn end_pass(&self, state: &mut [f32], rows: u64) {
        let (basis, sums) = state.split_at_mut(self.basis.end);
        let features = self.origin.values.len();
        let (products, sum) = sums.split_at(basis.len());
        let mut next = transposed(products, self.size);
        // The origin is not quite the mean.
        for (next, old) in next.chunks_mut(features).zip(basis.chunks(features)) {
            add_scaled(next, -dot(sum, old) / rows as f32, sum);
        }
        basis.copy_from_slice(&next);
        sums.fill(0.0);
    }
}

impl Mode for Randomized {
    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn begin(&self, state: &mut [f32]) {
        let mut random = Random::new(self.seed, "directions", &[]);
        state[self.basis.clone()].fill_with(|| random.unit() as f32 - 0.5);
    }

    fn steps(&self) -> u64 {
        self.passes * (self.steps[0] + self.steps[1])
    }

    fn step(
        &self,
        table: &Table,
        state: &[f32],
        step: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        let (features, all, steps) =
            (table.features(), table.rows(), self.steps[0] + self.steps[1]);
        let (pass, step) = ((step / steps) as f64, step % steps);
        let Some(step) = step.checked_sub(self.steps[0]) else {
            let first = step as usize * self.step_directions;
            let which = first..self.size.min(first + self.step_directions);
            let apply = move |state: &mut [f32]| {
                orthonormalize(&mut state[self.basis.clone()], features, which);
            };
            return Ok(Step::new(0, pass, apply));
        };
        let columns = transposed(&state[self.basis.clone()], features);
        let basis = Map::new(&columns, self.size, &self.origin);
        let sums =
            self.sum((table, step), &basis, (lanes, columns.len()), |block, along, sums| {
                block.add_product(&along, sums);
            })?;
        let rows = self.rows(table, step);
        Ok(Step::new(rows.end - rows.start, pass + rows.end as f64 / all as f64, move |state| {
            add_scaled(&mut state[self.sums.clone()], 1.0, &sums);
            if rows.end == all {
                self.end_pass(state, all);
            }
        }))
    }

    fn finish(
        &self,
        table: &Table,
        state: &[f32],
        count: usize,
        lanes: &mut Lanes<'_>,
    ) -> Result<Found, LearnError> {
        let (features, size, mut basis) =
            (table.features(), self.size, state[self.basis.clone()].to_vec());
        orthonormalize(&mut basis, features, 0..size);
        let columns = transposed(&basis, features);
        let map = Map::new(&columns, size, &self.origin);
        // The products of the coordinates, the squared length of the rows, and the rows.
        let mut means = vec![0.0; size * size + 1 + features];
        for step in 0..self.steps[1] {
            let sums =
                self.sum((table, step), &map, (lanes, size * size + 1), |block, along, sums| {
                    let (scatter, squares) = sums.split_at_mut(size * size);
                    let rows = block.rows();
                    squares[0] += vectorized!((0..rows).map(|at| block.square(at)).sum::<f32>());
                    let along = Dense { rows, features: size, values: along, labels: Vec::new() };
                    Block::Dense(along).add_scatter(scatter);
                })?;
            for (mean, sum) in means.iter_mut().zip(sums) {
                *mean += f64::from(sum) / table.rows() as f64;
            }
        }
        let offset = means.split_off(size * size + 1);
        let along = |row: &[f32]| row.iter().zip(&offset).map(|(a, b)| f64::from(*a) * b).sum();
        let along: Vec<f64> = basis.chunks(features).map(along).collect();
        let total = means[size * size] - offset.iter().map(|it| it * it).sum::<f64>();
        let matrix = (0..size * size).map(|at| means[at] - along[at / size] * along[at % size]);
        let (variances, mix) = eigen::largest(matrix.collect(), size, count);
        let components =
            product(&Matrix::dense(&mix, size), &Matrix::dense(&basis, features), None);
        let mean = offset.iter().zip(&self.origin.values).map(|(a, b)| (a + f64::from(*b)) as f32);
        Ok(Found { mean: mean.collect(), components, variances, total })
    }
}
