//! The K-Means training plan: the sample used for initialization, and the mini-batches that follow.
//!
//! A *trial* is one attempt to cluster the sample, from new initial centres. A *lane* is a fixed
//! share of a step's work, independent of the number of ranks.

use std::collections::BTreeSet;
use std::ops::Range;

use bytemuck::cast_slice;
use rayon::prelude::*;
use tables::{Table, TargetKind};

use super::KMeansSettings;
use crate::geometry::{JobTables, Origin, RowBlock, check_matrix_size, sample_rows, split_range};
use crate::{JobContext, Lane, LearnError, RandomPermutation};

const SAMPLE_BLOCK_ROWS: usize = 96;
/// Lloyd's algorithm is skipped if one iteration needs more multiplications than this, because a
/// step would take too long.
const MAX_ITERATION_WORK: usize = 200_000_000_000;

pub(super) struct KMeansPlan {
    pub settings: KMeansSettings,
    pub seed: u64,
    pub tables: JobTables,
    pub origin: Origin,
    sample_blocks: Vec<RowBlock>,
    pub sample_rows: usize,
    pub trials: u64,
    /// The limit on Lloyd iterations per trial.
    pub max_iterations: u64,
    /// Mini-batch epochs. 0 if the sample is the whole table.
    pub epochs: u64,
    /// The number of mini-batches that cover the table.
    pub batches_per_epoch: u64,
    /// Rows are shuffled in runs of this length, so that each run can be read at once.
    run_length: u64,
}

/// The rows that a step processes.
#[derive(Clone, Copy)]
pub(super) enum RowSelection {
    Sample,
    /// A mini-batch, numbered across all epochs.
    Batch(u64),
}

impl KMeansPlan {
    pub fn new(job: &JobContext<'_>) -> Result<Self, LearnError> {
        let settings: KMeansSettings = job.settings()?;
        let seed = job.seed();
        let tables = JobTables::open(job, TargetKind::None)?;
        let train = &tables.train;
        let k = settings.k;
        let rows = tables.train.rows();
        check_distinct_rows(train, k)?;
        check_matrix_size("k", k, train.features())?;
        let origin = Origin::near_mean(train)?;

        // Count multiplications, weighting sparse ones more because they are much slower.
        let row_size = origin.row_size(train);
        let work_per_row = k * (row_size + 16) * if origin.is_sparse { 10 } else { 1 };
        let target_rows = (20_000_000 / work_per_row).clamp(4096, 16_384).max(20 * k);
        let sampled_indices =
            sample_rows(train, target_rows.min((1 << 25) / row_size).max(2 * k), seed);
        let blocks =
            sampled_indices.par_chunks(SAMPLE_BLOCK_ROWS).map(|rows| origin.read(train, rows));
        let sample_blocks = blocks.collect::<Result<_, _>>()?;

        let work_per_iteration = work_per_row * sampled_indices.len();
        let max_iterations =
            if work_per_iteration > MAX_ITERATION_WORK { 0 } else { settings.local_lloyd_max_iter };
        let trials = settings
            .local_lloyd_num_trials
            .unwrap_or((100_000_000 / work_per_iteration).clamp(1, 10) as u64);

        let batches_per_epoch = rows.div_ceil(settings.mini_batch_size);
        let default_epochs =
            (3000 * k as u64).div_ceil(rows).max(60_u64.div_ceil(batches_per_epoch)).min(30);
        let sample_covers_table = sampled_indices.len() as u64 == rows && max_iterations > 0;

        Ok(Self {
            trials: if max_iterations == 0 { 1 } else { trials },
            epochs: if sample_covers_table { 0 } else { settings.epochs.unwrap_or(default_epochs) },
            run_length: (rows / batches_per_epoch / 512).clamp(1, 16),
            sample_rows: sampled_indices.len(),
            settings,
            seed,
            tables,
            origin,
            sample_blocks,
            max_iterations,
            batches_per_epoch,
        })
    }

    pub fn features(&self) -> usize {
        self.origin.values.len()
    }

    /// Returns the row indices in a lane's share of a mini-batch.
    fn batch_rows(&self, batch_number: u64, lane: Lane) -> Vec<u64> {
        let rows = self.tables.train.rows();
        let runs = rows.div_ceil(self.run_length);
        let index = u128::from(batch_number % self.batches_per_epoch);
        let batch_start =
            |index: u128| (index * u128::from(runs) / u128::from(self.batches_per_epoch)) as u64;

        let order = RandomPermutation::new(self.seed, batch_number / self.batches_per_epoch, runs);
        let rows_of_run = |run: u64| -> Range<u64> {
            run * self.run_length..rows.min((run + 1) * self.run_length)
        };
        order
            .items(lane.share(batch_start(index)..batch_start(index + 1)))
            .into_iter()
            .flat_map(rows_of_run)
            .collect()
    }

    /// Calls `on_block` with a lane's rows. Concatenated over all lanes, the rows do not depend on
    /// the lane count.
    pub fn for_each_block(
        &self,
        rows: RowSelection,
        lane: Lane,
        mut on_block: impl FnMut(&RowBlock),
    ) -> Result<(), LearnError> {
        match rows {
            RowSelection::Sample => {
                let lane_blocks = lane.share(0..self.sample_blocks.len() as u64);
                self.sample_blocks[lane_blocks.start as usize..lane_blocks.end as usize]
                    .iter()
                    .for_each(on_block);
            }
            RowSelection::Batch(batch) => {
                for rows in self.batch_rows(batch, lane).chunks(self.origin.block_rows()) {
                    on_block(&self.origin.read(&self.tables.train, rows)?);
                }
            }
        }
        Ok(())
    }

    /// Returns the rows at `positions` within the selection, as dense points.
    pub fn dense_points(
        &self,
        rows: RowSelection,
        positions: &[usize],
    ) -> Result<Vec<f32>, LearnError> {
        let mut points = vec![0.0; positions.len() * self.features()];
        let pairs = positions.iter().zip(points.chunks_mut(self.features()));
        match rows {
            RowSelection::Sample => {
                pairs.for_each(|(index, point)| {
                    self.sample_blocks[index / SAMPLE_BLOCK_ROWS]
                        .add_row(index % SAMPLE_BLOCK_ROWS, point)
                });
            }
            RowSelection::Batch(batch) => {
                // With a single lane, the lane's share is the whole batch.
                let rows = self.batch_rows(batch, Lane { index: 0, count: 1 });
                for (&index, point) in pairs {
                    self.origin.read(&self.tables.train, &rows[index..=index])?.add_row(0, point);
                }
            }
        }
        Ok(points)
    }
}

/// Rejects a table with fewer than `k` distinct rows. This usually stops after the first few rows.
fn check_distinct_rows(table: &Table, k: usize) -> Result<(), LearnError> {
    let reject = |count: u64, unit: &str| {
        Err(format!("k is {k}, but train has only {count} {unit}; set k to at most {count}").into())
    };
    if table.rows() < k as u64 {
        return reject(table.rows(), "rows");
    }

    let mut row_hashes = BTreeSet::new();
    for row_range in split_range(0..table.rows(), 64) {
        let rows = table.read_sparse(row_range)?;
        for (keys, values) in (0..rows.rows).map(|index| rows.row(index)) {
            let hash = blake3::hash(&[cast_slice::<_, u8>(keys), cast_slice(values)].concat());
            row_hashes.insert(*hash.as_bytes());
            if row_hashes.len() == k {
                return Ok(());
            }
        }
    }

    reject(row_hashes.len() as u64, "distinct rows")
}
