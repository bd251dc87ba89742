//! What is fixed before training: the sample on which it starts, and the mini-batches that follow.

use std::collections::BTreeSet;
use std::ops::Range;

use bytemuck::cast_slice;
use rayon::prelude::*;
use tables::{Table, Target};

use super::Settings;
use crate::geometry::{Block, Origin, Tables, check_size, pieces, sample};
use crate::{Job, Lane, LearnError, Shuffle};

/// Rows in a block of the sample.
const BLOCK: usize = 96;
/// Lloyd's algorithm is left out if an iteration has more multiplications, because a step would take too long.
const ITERATION_WORK_MAX: usize = 200_000_000_000;

pub(super) struct Plan {
    pub settings: Settings,
    pub seed: u64,
    pub tables: Tables,
    pub origin: Origin,
    sample: Vec<Block>,
    pub sample_rows: usize,
    pub trials: u64,
    /// Most iterations in a trial.
    pub iterations: u64,
    /// 0 if the sample is the whole table.
    pub epochs: u64,
    /// Mini-batches in an epoch.
    pub batches: u64,
    /// So many consecutive rows stay together in the order of an epoch, because they are read at once.
    run: u64,
}

/// The rows of a step.
#[derive(Clone, Copy)]
pub(super) enum Rows {
    Sample,
    /// Counted over all epochs.
    Batch(u64),
}

impl Plan {
    pub fn new(job: &Job<'_>) -> Result<Self, LearnError> {
        let (settings, seed): (Settings, _) = (job.settings()?, job.seed());
        let tables = Tables::open(job, Target::None)?;
        let (train, k, rows) = (&tables.train, settings.k, tables.train.rows());
        check_rows(train, k)?;
        check_size("k", k, train.features())?;
        let origin = Origin::near_mean(train)?;

        // Multiplications for a row. Those of sparse rows take much longer.
        let row_size = origin.row_size(train);
        let work = k * (row_size + 16) * if origin.is_sparse { 10 } else { 1 };
        let wanted = (20_000_000 / work).clamp(4096, 16_384).max(20 * k);
        let picked = sample(train, wanted.min((1 << 25) / row_size).max(2 * k), seed);
        let blocks = picked.par_chunks(BLOCK).map(|rows| origin.read(train, rows));
        let sample = blocks.collect::<Result<_, _>>()?;

        let work = work * picked.len();
        let iterations = if work > ITERATION_WORK_MAX { 0 } else { settings.local_lloyd_max_iter };
        let trials =
            settings.local_lloyd_num_trials.unwrap_or((100_000_000 / work).clamp(1, 10) as u64);
        let batches = rows.div_ceil(settings.mini_batch_size);
        let enough = (3000 * k as u64).div_ceil(rows).max(60_u64.div_ceil(batches)).min(30);
        let is_whole = picked.len() as u64 == rows && iterations > 0;
        Ok(Self {
            trials: if iterations == 0 { 1 } else { trials },
            epochs: if is_whole { 0 } else { settings.epochs.unwrap_or(enough) },
            run: (rows / batches / 512).clamp(1, 16),
            sample_rows: picked.len(),
            settings,
            seed,
            tables,
            origin,
            sample,
            iterations,
            batches,
        })
    }

    pub fn features(&self) -> usize {
        self.origin.values.len()
    }

    /// The rows of the table in a lane's part of a mini-batch.
    fn batch(&self, batch: u64, lane: Lane) -> Vec<u64> {
        let rows = self.tables.train.rows();
        let (runs, at) = (rows.div_ceil(self.run), u128::from(batch % self.batches));
        let edge = |at: u128| (at * u128::from(runs) / u128::from(self.batches)) as u64;
        let order = Shuffle::new(self.seed, batch / self.batches, runs);
        let run = |run: u64| -> Range<u64> { run * self.run..rows.min((run + 1) * self.run) };
        order.items(lane.share(edge(at)..edge(at + 1))).into_iter().flat_map(run).collect()
    }

    /// Shows a lane's blocks. Those of all lanes, in their order, do not depend on the number of lanes.
    pub fn visit(
        &self,
        rows: Rows,
        lane: Lane,
        mut each: impl FnMut(&Block),
    ) -> Result<(), LearnError> {
        match rows {
            Rows::Sample => {
                let share = lane.share(0..self.sample.len() as u64);
                self.sample[share.start as usize..share.end as usize].iter().for_each(each);
            }
            Rows::Batch(batch) => {
                for rows in self.batch(batch, lane).chunks(self.origin.block_rows()) {
                    each(&self.origin.read(&self.tables.train, rows)?);
                }
            }
        }
        Ok(())
    }

    /// Some of the rows of a step, by their positions in it, as dense ones.
    pub fn points(&self, rows: Rows, positions: &[usize]) -> Result<Vec<f32>, LearnError> {
        let mut points = vec![0.0; positions.len() * self.features()];
        let pairs = positions.iter().zip(points.chunks_mut(self.features()));
        match rows {
            Rows::Sample => {
                pairs.for_each(|(at, point)| self.sample[at / BLOCK].add_row(at % BLOCK, point));
            }
            Rows::Batch(batch) => {
                let rows = self.batch(batch, Lane { index: 0, count: 1 });
                for (&at, point) in pairs {
                    self.origin.read(&self.tables.train, &rows[at..=at])?.add_row(0, point);
                }
            }
        }
        Ok(points)
    }
}

/// Refuses a table with fewer than `k` different rows. The first few rows usually show that it has enough.
fn check_rows(table: &Table, k: usize) -> Result<(), LearnError> {
    let refuse = |found: u64, what: &str| {
        Err(format!("k is {k}, but train has only {found} {what}; set k to at most {found}").into())
    };
    if table.rows() < k as u64 {
        return refuse(table.rows(), "rows");
    }
    let mut seen = BTreeSet::new();
    for piece in pieces(0..table.rows(), 64) {
        let rows = table.sparse(piece)?;
        for (keys, values) in (0..rows.rows).map(|at| rows.row(at)) {
            let hash = blake3::hash(&[cast_slice::<_, u8>(keys), cast_slice(values)].concat());
            seen.insert(*hash.as_bytes());
            if seen.len() == k {
                return Ok(());
            }
        }
    }
    refuse(seen.len() as u64, "different rows")
}
