//! The order of the steps: a scan for statistics, then rounds of mini-batches, each followed by a review.

use std::ops::Range;

use super::Data;
use crate::geometry::pieces;
use crate::lanes::Lane;
use crate::random::Shuffle;

/// A round of a small table has several epochs, unless the job sets `epochs`: it needs about this many updates.
const ROUND_UPDATES: u64 = 40;
/// The values that one step of the scan reads.
const SCAN_VALUES: f64 = 4e6;
/// A large table is in a file, where reading one row costs as much as reading many. So its rows are shuffled in runs of
/// neighbours, as long as the table and a batch have this many runs.
const TABLE_RUNS_MIN: u64 = 1 << 16;
const BATCH_RUNS_MIN: u64 = 64;
const RUN_MAX: u64 = 16;

/// Up to a number of random rows of a table.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub rows: u64,
    /// Absent if the sample is the whole table.
    order: Option<Shuffle>,
    /// The rows in each item of the order.
    run: u64,
}

impl Sample {
    pub fn new(rows: u64, most: u64) -> Self {
        let order = (most < rows).then(|| Shuffle::new(0, 0, rows));
        Self { rows: rows.min(most), order, run: 1 }
    }

    /// All rows, in the order of an epoch.
    fn epoch(seed: u64, epoch: u64, [rows, batch]: [u64; 2]) -> Self {
        let run = (rows / TABLE_RUNS_MIN).min(batch / BATCH_RUNS_MIN).clamp(1, RUN_MAX);
        Self { rows, order: Some(Shuffle::new(seed, epoch, rows / run)), run }
    }

    /// The rows at some positions of the sample.
    pub fn at(&self, positions: Range<u64>) -> Vec<u64> {
        match &self.order {
            Some(order) if self.run == 1 => order.items(positions),
            Some(order) => {
                let (run, runs) = (self.run, self.rows / self.run);
                // The rows after the last whole run stay at the end.
                let moved = |at| if at < runs { order.at(at) } else { at };
                positions.map(|at| moved(at / run) * run + at % run).collect()
            }
            None => positions.collect(),
        }
    }

    /// The same, in lists of at most `piece` rows.
    pub fn pieces(&self, positions: Range<u64>, piece: u64) -> impl Iterator<Item = Vec<u64>> {
        pieces(positions, piece as usize).map(|positions| self.at(positions))
    }
}

/// The rows of one update.
pub(crate) struct Batch {
    /// The number of earlier updates.
    pub updates: u64,
    /// The share of all updates that are still to come, with this one.
    pub left: f32,
    /// Epochs after it.
    pub epoch: f64,
    positions: Range<u64>,
    order: Sample,
}

impl Batch {
    pub fn rows(&self) -> u64 {
        self.positions.end - self.positions.start
    }

    /// The rows of a lane, in lists of at most `piece`.
    pub fn pieces(&self, lane: Lane, piece: u64) -> impl Iterator<Item = Vec<u64>> {
        self.order.pieces(lane.share(self.positions.clone()), piece)
    }
}

/// What a step does.
pub(crate) enum Phase {
    /// Reads these positions of [`Plan::scanned`].
    Scan(Range<u64>),
    Update(Batch),
    /// Ends a round, after this many epochs.
    Review(f64),
}

pub(crate) struct Plan {
    /// The rows from which the statistics come.
    pub scanned: Sample,
    seed: u64,
    rows: u64,
    scan_rows: u64,
    /// The batches of an epoch. Their sizes differ by at most one row.
    batches: u64,
    round_epochs: u64,
    rounds: u64,
}

impl Plan {
    /// Without `epochs`, there are `rounds` rounds.
    pub fn new(
        data: &Data,
        seed: u64,
        [batch, scanned]: [u64; 2],
        (epochs, rounds): (Option<u64>, u64),
    ) -> Self {
        let rows = data.train.rows();
        let batches = rows.div_ceil(batch);
        Self {
            scanned: Sample::new(rows, scanned),
            seed,
            rows,
            scan_rows: ((SCAN_VALUES / data.row_length()) as u64).max(64),
            batches,
            round_epochs: epochs.map_or(Self::round_rows(rows, batch) / rows, |_| 1),
            rounds: epochs.unwrap_or(rounds),
        }
    }

    /// The rows that a round reads, unless the job sets `epochs`.
    pub fn round_rows(rows: u64, batch: u64) -> u64 {
        rows * (ROUND_UPDATES / rows.div_ceil(batch)).max(1)
    }

    pub fn steps(&self) -> u64 {
        self.scanned.rows.div_ceil(self.scan_rows)
            + self.rounds * (self.round_epochs * self.batches + 1)
    }

    pub fn phase(&self, step: u64) -> Phase {
        let Some(step) = step.checked_sub(self.scanned.rows.div_ceil(self.scan_rows)) else {
            let start = step * self.scan_rows;
            return Phase::Scan(start..self.scanned.rows.min(start + self.scan_rows));
        };
        let round_updates = self.round_epochs * self.batches;
        let round = step / (round_updates + 1);
        if step % (round_updates + 1) == round_updates {
            return Phase::Review(((round + 1) * self.round_epochs) as f64);
        }
        let updates = step - round;
        let (epoch, batch) = (updates / self.batches, updates % self.batches);
        let edge = |at| (u128::from(at) * u128::from(self.rows) / u128::from(self.batches)) as u64;
        Phase::Update(Batch {
            updates,
            left: (1.0 - updates as f64 / (self.rounds * round_updates) as f64) as f32,
            epoch: (updates + 1) as f64 / self.batches as f64,
            positions: edge(batch)..edge(batch + 1),
            order: Sample::epoch(self.seed, epoch, [self.rows, self.rows / self.batches]),
        })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_epoch_in_runs_has_every_row_once() {
        let (rows, order) = (200_003, super::Sample::epoch(1, 2, [200_003, 1000]));
        let mut found = [order.at(0..1000), order.at(1000..rows)].concat();
        assert_eq!((order.run, found.is_sorted()), (3, false));
        found.sort_unstable();
        assert!(found.into_iter().eq(0..rows));
    }
}
