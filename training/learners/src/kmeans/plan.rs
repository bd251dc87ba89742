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
use crate::{JobContext, Lane, LaneExecutor, LearnError, RandomPermutation};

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
        let mut tables = JobTables::open(job, TargetKind::None)?;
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
        train.replicate(&sampled_indices)?;
        tables.replicate_plotted_rows()?;
        let blocks =
            sampled_indices.par_chunks(SAMPLE_BLOCK_ROWS).map(|rows| origin.read(train, rows));
        let sample_blocks = blocks.collect::<Result<_, _>>()?;

        if train.is_streamed() {
            let count = count_distinct_rows(train, sampled_indices.chunks(64), k)?;
            if count < k {
                tables.train.report_mut().warnings.push(format!(
                    "k is {k}, but a sample has only {count} distinct rows, so centres may be equal"
                ));
            }
        }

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
        let partition_rows = self.tables.train.partition_rows();
        let run_counts =
            Vec::from_iter(partition_rows.iter().map(|rows| rows.div_ceil(self.run_length)));
        let runs: u64 = run_counts.iter().sum();
        let batch_in_epoch = u128::from(batch_number % self.batches_per_epoch);
        let batch_start =
            |batch: u128| (batch * u128::from(runs) / u128::from(self.batches_per_epoch)) as u64;

        let partition = lane.partition(partition_rows);
        let first_row: u64 = partition_rows[..partition].iter().sum();
        let first_run: u64 = run_counts[..partition].iter().sum();
        let order = self.run_order(batch_number, partition, run_counts[partition]);

        let rows_at = |position: u64| -> Range<u64> {
            let start = order.item_at(position - first_run) * self.run_length;
            first_row + start..first_row + partition_rows[partition].min(start + self.run_length)
        };
        let positions = lane.partitioned_share(
            &run_counts,
            batch_start(batch_in_epoch)..batch_start(batch_in_epoch + 1),
        );
        positions.flat_map(rows_at).collect()
    }

    /// Returns the order of a partition's runs in the epoch of a mini-batch.
    fn run_order(&self, batch_number: u64, partition: usize, run_count: u64) -> RandomPermutation {
        let seed = self.seed.wrapping_add(partition as u64);
        let epoch = batch_number / self.batches_per_epoch;
        RandomPermutation::new(seed, epoch, run_count)
    }

    /// Calls `on_block` with a lane's rows.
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

    /// Returns the rows at `positions` within the sample, as dense points.
    pub fn sample_points(&self, positions: &[usize]) -> Vec<f32> {
        let mut points = vec![0.0; positions.len() * self.features()];
        for (index, point) in positions.iter().zip(points.chunks_mut(self.features())) {
            self.sample_blocks[index / SAMPLE_BLOCK_ROWS].add_row(index % SAMPLE_BLOCK_ROWS, point);
        }
        points
    }

    /// Returns the rows at `positions` within the lanes' concatenated rows, as dense points.
    pub fn gather_points(
        &self,
        rows: RowSelection,
        positions: &[usize],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<Vec<f32>, LearnError> {
        let RowSelection::Batch(batch) = rows else { return Ok(self.sample_points(positions)) };
        let count = lanes.count();
        let mut batch_rows = Vec::new();
        for lane in (0..count).map(|index| Lane { index, count }) {
            batch_rows.extend(self.batch_rows(batch, lane).into_iter().map(|row| (lane, row)));
        }

        // Every rank has the whole table, so no collective is needed.
        if !self.tables.train.is_streamed() {
            let mut points = vec![0.0; positions.len() * self.features()];
            for (&position, point) in positions.iter().zip(points.chunks_mut(self.features())) {
                let (_, row) = batch_rows[position];
                self.origin.read(&self.tables.train, row..row + 1)?.add_row(0, point);
            }
            return Ok(points);
        }

        // In a streamed table, only a row's own lane can read it. The other lanes add zeros.
        lanes.sum(positions.len() * self.features(), |lane, points: &mut [f32]| {
            for (&position, point) in positions.iter().zip(points.chunks_mut(self.features())) {
                let (owner, row) = batch_rows[position];
                if owner == lane {
                    self.origin.read(&self.tables.train, row..row + 1)?.add_row(0, point);
                }
            }
            Ok(())
        })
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

    // No rank has all rows of a streamed table, so its sample is checked instead.
    if table.is_streamed() {
        return Ok(());
    }

    let count = count_distinct_rows(table, split_range(0..table.rows(), 64), k)?;
    if count < k { reject(count as u64, "distinct rows") } else { Ok(()) }
}

/// Counts the distinct rows in `chunks`, up to `limit`.
fn count_distinct_rows<'a>(
    table: &Table,
    chunks: impl Iterator<Item = impl Into<tables::RowSelection<'a>>>,
    limit: usize,
) -> Result<usize, LearnError> {
    let mut row_hashes = BTreeSet::new();
    for chunk in chunks {
        let rows = table.read_sparse(chunk)?;
        for (keys, values) in (0..rows.rows).map(|index| rows.row(index)) {
            let hash = blake3::hash(&[cast_slice::<_, u8>(keys), cast_slice(values)].concat());
            row_hashes.insert(*hash.as_bytes());
            if row_hashes.len() == limit {
                return Ok(limit);
            }
        }
    }

    Ok(row_hashes.len())
}
