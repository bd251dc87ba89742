//! Schedules the training steps: a scan that collects feature statistics, then rounds of
//! mini-batches, each round followed by an evaluation.
//!
//! A lane is a fixed slice of each batch, independent of the number of ranks and threads.

use std::ops::Range;

use super::SupervisedData;
use crate::geometry::split_range;
use crate::lanes::{Lane, apportion};
use crate::random::RandomPermutation;

/// Unless the job sets `epochs`, a round over a small table repeats epochs to reach about this many
/// updates.
const TARGET_UPDATES_PER_ROUND: u64 = 40;
/// The number of values read per step of the statistics scan.
const VALUES_PER_SCAN_STEP: f64 = 4e6;
/// Large tables are stored in a file, where reading one row costs as much as reading many. Rows are
/// therefore shuffled in runs of consecutive rows, provided that the table and each batch still
/// contain this many runs.
const MIN_RUNS_PER_TABLE: u64 = 1 << 16;
const MIN_RUNS_PER_BATCH: u64 = 64;
const MAX_RUN_LENGTH: u64 = 16;

/// The order in which the rows of one partition of a table are read.
#[derive(Clone, Debug)]
struct PartitionOrder {
    rows: u64,
    /// `None` if the rows are not shuffled.
    order: Option<RandomPermutation>,
    /// The number of consecutive rows that are shuffled as one unit.
    run_length: u64,
}

impl PartitionOrder {
    /// Returns the partition's row indices at the given positions.
    fn rows_at(&self, positions: Range<u64>) -> Vec<u64> {
        match &self.order {
            Some(order) if self.run_length == 1 => order.items(positions),
            Some(order) => {
                let run_length = self.run_length;
                let run_count = self.rows / self.run_length;
                // The rows after the last whole run stay at the end.
                let shuffled_run = |run_index| {
                    if run_index < run_count { order.item_at(run_index) } else { run_index }
                };
                positions
                    .map(|position| {
                        shuffled_run(position / run_length) * run_length + position % run_length
                    })
                    .collect()
            }
            None => positions.collect(),
        }
    }
}

/// A random sample of a table's rows, of limited size. Each of the table's partitions contributes
/// in proportion to its size, so the sample and its batches are representative of a sorted table.
#[derive(Clone, Debug)]
pub(crate) struct RowSample {
    pub rows: u64,
    /// The number of sampled rows in each partition. Positions count through them in order.
    pub sampled_rows_per_partition: Vec<u64>,
    orders: Vec<PartitionOrder>,
}

impl RowSample {
    /// Samples a table whose partitions have the given `sizes`.
    pub fn new(sizes: &[u64], max_rows: u64) -> Self {
        let table_rows: u64 = sizes.iter().sum();
        let orders = (0..).zip(sizes).map(|(index, &rows)| {
            let order = (max_rows < table_rows).then(|| RandomPermutation::new(index, 0, rows));
            PartitionOrder { rows, order, run_length: 1 }
        });

        let rows = table_rows.min(max_rows);
        Self {
            rows,
            sampled_rows_per_partition: apportion(rows, sizes).collect(),
            orders: orders.collect(),
        }
    }

    /// Returns all rows, shuffled for the given epoch.
    fn for_epoch(seed: u64, epoch: u64, sizes: &[u64], batch_size: u64) -> Self {
        let rows: u64 = sizes.iter().sum();
        let run_length = (rows / MIN_RUNS_PER_TABLE)
            .min(batch_size / MIN_RUNS_PER_BATCH)
            .clamp(1, MAX_RUN_LENGTH);
        let orders = (0..).zip(sizes).map(|(index, &rows)| {
            let order = RandomPermutation::new(seed.wrapping_add(index), epoch, rows / run_length);
            PartitionOrder { rows, order: Some(order), run_length }
        });
        Self { rows, sampled_rows_per_partition: sizes.to_vec(), orders: orders.collect() }
    }

    /// Returns the table row indices at the given sample positions, which must be in one partition.
    pub fn rows_at(&self, mut positions: Range<u64>) -> Vec<u64> {
        let mut first_row = 0;
        for (order, &sampled_rows) in self.orders.iter().zip(&self.sampled_rows_per_partition) {
            if positions.start < sampled_rows {
                assert!(positions.end <= sampled_rows, "the positions are in one partition");
                return order.rows_at(positions).into_iter().map(|row| first_row + row).collect();
            }
            positions = positions.start - sampled_rows..positions.end - sampled_rows;
            first_row += order.rows;
        }
        Vec::new()
    }

    /// Returns a lane's row indices at the `positions` of a pass over the sample, in chunks of
    /// at most `chunk_size`.
    pub fn row_chunks(
        &self,
        lane: Lane,
        positions: Range<u64>,
        chunk_size: u64,
    ) -> impl Iterator<Item = Vec<u64>> {
        let lane_positions = lane.partitioned_share(&self.sampled_rows_per_partition, positions);
        split_range(lane_positions, chunk_size as usize).map(|positions| self.rows_at(positions))
    }
}

/// The rows of one update.
pub(crate) struct MiniBatch {
    /// The number of earlier updates.
    pub completed_updates: u64,
    /// The fraction of all updates that remain, including this one.
    pub remaining_fraction: f32,
    /// The number of epochs completed after this batch.
    pub epoch: f64,
    positions: Range<u64>,
    order: RowSample,
}

impl MiniBatch {
    pub fn rows(&self) -> u64 {
        self.positions.end - self.positions.start
    }

    /// Returns the lane's row indices, in chunks of at most `chunk_size`.
    pub fn row_chunks(&self, lane: Lane, chunk_size: u64) -> impl Iterator<Item = Vec<u64>> {
        self.order.row_chunks(lane, self.positions.clone(), chunk_size)
    }
}

/// The work that a step performs.
pub(crate) enum StepPhase {
    /// Reads these positions of [`StepSchedule::statistics_sample`].
    Scan(Range<u64>),
    Update(MiniBatch),
    /// Ends a round, after this many epochs.
    Evaluate(f64),
}

pub(crate) struct StepSchedule {
    /// The rows used to compute feature statistics.
    pub statistics_sample: RowSample,
    seed: u64,
    rows: u64,
    partition_rows: Vec<u64>,
    rows_per_scan_step: u64,
    /// Batch sizes differ by at most one row.
    batches_per_epoch: u64,
    epochs_per_round: u64,
    rounds: u64,
}

impl StepSchedule {
    /// Creates a schedule with one round per epoch, or with `default_rounds` rounds if `epochs` is
    /// `None`.
    pub fn new(
        data: &SupervisedData,
        seed: u64,
        [batch_size, max_sample_rows]: [u64; 2],
        epochs: Option<u64>,
        default_rounds: u64,
    ) -> Self {
        let rows = data.train.rows();
        let batches_per_epoch = rows.div_ceil(batch_size);
        Self {
            statistics_sample: RowSample::new(data.train.partition_rows(), max_sample_rows),
            seed,
            rows,
            partition_rows: data.train.partition_rows().to_vec(),
            rows_per_scan_step: ((VALUES_PER_SCAN_STEP / data.mean_nonzeros_per_row()) as u64)
                .max(64),
            batches_per_epoch,
            epochs_per_round: epochs.map_or(Self::rows_per_round(rows, batch_size) / rows, |_| 1),
            rounds: epochs.unwrap_or(default_rounds),
        }
    }

    /// Returns the number of rows read per round when the job does not set `epochs`.
    pub fn rows_per_round(rows: u64, batch_size: u64) -> u64 {
        rows * (TARGET_UPDATES_PER_ROUND / rows.div_ceil(batch_size)).max(1)
    }

    pub fn steps(&self) -> u64 {
        self.statistics_sample.rows.div_ceil(self.rows_per_scan_step)
            + self.rounds * (self.epochs_per_round * self.batches_per_epoch + 1)
    }

    pub fn phase(&self, step: u64) -> StepPhase {
        let Some(step) =
            step.checked_sub(self.statistics_sample.rows.div_ceil(self.rows_per_scan_step))
        else {
            let start = step * self.rows_per_scan_step;
            return StepPhase::Scan(
                start..self.statistics_sample.rows.min(start + self.rows_per_scan_step),
            );
        };

        let updates_per_round = self.epochs_per_round * self.batches_per_epoch;
        let round = step / (updates_per_round + 1);
        if step % (updates_per_round + 1) == updates_per_round {
            return StepPhase::Evaluate(((round + 1) * self.epochs_per_round) as f64);
        }

        // Each earlier round spent one step on its evaluation.
        let completed_updates = step - round;
        let epoch = completed_updates / self.batches_per_epoch;
        let batch = completed_updates % self.batches_per_epoch;
        let batch_start = |batch_index| {
            (u128::from(batch_index) * u128::from(self.rows) / u128::from(self.batches_per_epoch))
                as u64
        };
        StepPhase::Update(MiniBatch {
            completed_updates,
            remaining_fraction: (1.0
                - completed_updates as f64 / (self.rounds * updates_per_round) as f64)
                as f32,
            epoch: (completed_updates + 1) as f64 / self.batches_per_epoch as f64,
            positions: batch_start(batch)..batch_start(batch + 1),
            order: RowSample::for_epoch(
                self.seed,
                epoch,
                &self.partition_rows,
                self.rows / self.batches_per_epoch,
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn epoch_shuffled_in_runs_visits_every_row_once() {
        let rows = 200_003;
        let order = super::RowSample::for_epoch(1, 2, &[200_003], 1000);
        let mut visited_rows = [order.rows_at(0..1000), order.rows_at(1000..rows)].concat();
        assert_eq!((order.orders[0].run_length, visited_rows.is_sorted()), (3, false));
        visited_rows.sort_unstable();
        assert!(visited_rows.into_iter().eq(0..rows));
    }

    #[test]
    fn each_lane_visits_every_row_of_its_partition_once() {
        let sizes = [150_001, 0, 2, 50_000];
        let order = super::RowSample::for_epoch(1, 2, &sizes, 1000);
        let mut visited_rows = vec![Vec::new(); sizes.len()];
        for batch in super::split_range(0..order.rows, 997) {
            for (index, rows) in (0..).zip(&mut visited_rows) {
                let lane = super::Lane { index, count: 4 };
                rows.extend(order.row_chunks(lane, batch.clone(), 64).flatten());
            }
            assert_eq!(visited_rows.iter().map(Vec::len).sum::<usize>() as u64, batch.end);
        }

        visited_rows.iter_mut().for_each(|rows| rows.sort_unstable());
        assert!(visited_rows.iter().map(|rows| rows.len() as u64).eq(sizes));
        assert!(visited_rows.concat().into_iter().eq(0..order.rows));
    }
}
