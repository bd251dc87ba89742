//! The K-Means training loop.
//!
//! Each *trial* seeds new centres on a sample and runs Lloyd's algorithm on that sample.
//! Mini-batches from the whole table then refine the best trial's centres (Sculley, 2010). A centre
//! is a weighted mean of its assigned rows, in which recent rows count more.

use std::ops::Range;

use api_job::data_report::ChannelReport;
use ops::vectorized;
use tables::Table;

use super::centres::{CentreSearch, Centres};
use super::plan::{KMeansPlan, RowSelection};
use super::{model, seeding};
use crate::geometry::overflow_message;
use crate::{
    LaneExecutor, LearnError, Learner, RandomPermutation, StateLayout, StepOutcome, TrainedModel,
};

/// The weight of the n-th mini-batch is roughly n to this power.
const RECENCY_EXPONENT: f64 = 4.0;

// Indices into `KMeansLearner::progress`.
const COMPLETED_TRIALS: usize = 0;
/// Centres seeded so far in the current trial.
const SEEDED_CENTRES: usize = 1;
/// Lloyd iterations so far in the current trial.
const ITERATION: usize = 2;
/// The loss of the last iteration.
const LOSS: usize = 3;
/// The loss of the best trial.
const BEST_LOSS: usize = 4;
/// Total steps taken by the completed trials.
const TRIAL_STEPS: usize = 5;
/// 1 after the last mini-batch.
const IS_DONE: usize = 6;

pub(super) struct KMeansLearner {
    plan: KMeansPlan,
    layout: StateLayout,
    /// The progress counters, which come first in the state.
    progress: Range<usize>,
    /// The centres, relative to a point near the data's mean. `weights` follows directly in the
    /// state.
    centres: Range<usize>,
    /// The total weight of the rows assigned to each centre.
    weights: Range<usize>,
    /// `centres` and `weights` of the best trial, if there are several.
    best_trial: Range<usize>,
    /// 1 for each centre that has been assigned a row in this epoch.
    has_rows: Range<usize>,
    /// Each sample row's squared distance to its nearest centre, during seeding.
    nearest_distances: Range<usize>,
}

/// The result of assigning rows to their nearest centres.
struct Assignments {
    /// The sum of the rows assigned to each centre.
    sums: Vec<f32>,
    counts: Vec<f32>,
    rows: u64,
    /// The mean squared distance.
    loss: f32,
    /// Centres that got no rows, and move to `relocation_targets`.
    relocated_centres: Vec<usize>,
    relocation_targets: Vec<f32>,
}

impl KMeansLearner {
    pub fn new(plan: KMeansPlan) -> Self {
        let k = plan.settings.k;
        let features = plan.features();
        let mut layout = StateLayout::default();
        Self {
            progress: layout.add("progress", &[IS_DONE + 1]),
            centres: layout.add("centres", &[k, features]),
            weights: layout.add("weights", &[k]),
            best_trial: layout.add("best", &[usize::from(plan.trials > 1) * k * (features + 1)]),
            has_rows: layout.add("has_won", &[k]),
            nearest_distances: layout.add("gaps", &[plan.sample_rows]),
            layout,
            plan,
        }
    }

    fn random_centres(&self, trial: u64) -> Vec<f32> {
        let order = RandomPermutation::new(!self.plan.seed, trial, self.plan.sample_rows as u64);
        let rows = (0..self.plan.settings.k as u64).map(|index| order.item_at(index) as usize);
        self.plan.sample_points(&rows.collect::<Vec<_>>())
    }

    fn seeding_step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let plan = &self.plan;
        let trial = state[COMPLETED_TRIALS] as u64;
        let seeded_count = state[SEEDED_CENTRES] as usize;
        let mut nearest_distances = state[self.nearest_distances.clone()].to_vec();
        let new_centres = match plan.settings.init_method.as_str() {
            "random" => self.random_centres(trial),
            _ => seeding::run_round(plan, trial, seeded_count, &mut nearest_distances, lanes)?,
        };

        Ok(StepOutcome::new(plan.sample_rows as u64, 0.0, move |state| {
            state[self.centres.start + seeded_count * plan.features()..][..new_centres.len()]
                .copy_from_slice(&new_centres);
            state[self.nearest_distances.clone()].copy_from_slice(&nearest_distances);
            state[SEEDED_CENTRES] += (new_centres.len() / plan.features()) as f32;
            if plan.max_iterations == 0 && state[SEEDED_CENTRES] as usize == plan.settings.k {
                state[self.weights.clone()].fill(1.0);
                self.finish_trial(state, step);
            }
        }))
    }

    fn lloyd_step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let assignments = self.assign(state, RowSelection::Sample, |_| true, lanes)?;
        let improvement = state[LOSS] - assignments.loss;
        let has_converged = state[ITERATION] > 0.0
            && assignments.relocated_centres.is_empty()
            && improvement <= self.plan.settings.local_lloyd_tol * assignments.loss;

        let rows = assignments.rows;
        let loss = Some(assignments.loss.into());
        let apply = move |state: &mut [f32]| {
            // A decay of 0 discards the previous assignments.
            self.update_centres(state, &assignments, 0.0);
            (state[ITERATION], state[LOSS]) = (state[ITERATION] + 1.0, assignments.loss);
            if has_converged || state[ITERATION] as u64 == self.plan.max_iterations {
                self.finish_trial(state, step);
            }
        };
        Ok(StepOutcome { loss, ..StepOutcome::new(rows, 0.0, apply) })
    }

    fn finish_trial(&self, state: &mut [f32], step: u64) {
        if self.plan.trials > 1
            && (state[COMPLETED_TRIALS] == 0.0 || state[LOSS] < state[BEST_LOSS])
        {
            state[BEST_LOSS] = state[LOSS];
            state.copy_within(self.centres.start..self.weights.end, self.best_trial.start);
        }

        state.copy_within(self.best_trial.clone(), self.centres.start);
        state[self.has_rows.clone()].fill(0.0);
        (state[COMPLETED_TRIALS], state[SEEDED_CENTRES], state[ITERATION]) =
            (state[COMPLETED_TRIALS] + 1.0, 0.0, 0.0);
        state[TRIAL_STEPS] = (step + 1) as f32;
    }

    fn minibatch_step(
        &self,
        state: &[f32],
        batch: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let KMeansPlan { batches_per_epoch: batches, epochs, .. } = self.plan;
        let ends_epoch = (batch + 1).is_multiple_of(batches);
        // A small cluster can be absent from many batches, so wait for the end of the epoch before
        // moving its centre.
        let is_unused = |centre: usize| {
            state[self.weights.start + centre] == 0.0
                || ends_epoch && state[self.has_rows.start + centre] == 0.0
        };
        let assignments = self.assign(state, RowSelection::Batch(batch), is_unused, lanes)?;

        let decay = match self.plan.settings.half_life_time_size {
            0 => (batch + 1) as f64 / ((batch + 1) as f64 + RECENCY_EXPONENT),
            half_life => libm::exp2(-(assignments.rows as f64) / half_life as f64),
        };

        let rows = assignments.rows;
        let loss = Some(assignments.loss.into());
        let apply = move |state: &mut [f32]| {
            self.update_centres(state, &assignments, decay as f32);
            if ends_epoch {
                state[self.has_rows.clone()].fill(0.0);
            }
            state[IS_DONE] = f32::from(batch + 1 == epochs * batches);
        };
        Ok(StepOutcome {
            loss,
            ..StepOutcome::new(rows, (batch + 1) as f64 / batches as f64, apply)
        })
    }

    /// Assigns each row to its nearest centre. A centre without rows is relocated if `is_unused`
    /// returns true for it.
    fn assign(
        &self,
        state: &[f32],
        rows: RowSelection,
        is_unused: impl Fn(usize) -> bool,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<Assignments, LearnError> {
        let k = self.plan.settings.k;
        let features = self.plan.features();
        let centres = Centres::new(state[self.centres.clone()].to_vec(), features);
        let search = centres.search(&self.plan.origin);

        // Each lane (fixed share of the rows) fills a buffer with the row sum per centre, the row
        // count per centre, and the loss.
        let mut sums = lanes.sum(k * features + k + 1, |lane, buffer: &mut [f32]| {
            let (sums, counts) = buffer.split_at_mut(k * features);
            let mut loss = 0.0;
            self.plan.for_each_block(rows, lane, |block| {
                let nearest = search.nearest(block);
                vectorized!(for (row, &(centre, distance)) in nearest.iter().enumerate() {
                    block.add_row(row, &mut sums[centre * features..][..features]);
                    counts[centre] += 1.0;
                    loss += f64::from(distance);
                });
            })?;
            counts[k] = loss as f32;
            Ok(())
        })?;

        let mut counts = sums.split_off(k * features);
        let loss = counts.pop().filter(|loss| loss.is_finite()).ok_or_else(overflow_message)?;
        let count: f32 = counts.iter().sum();

        let mut empty_centres: Vec<usize> =
            (0..k).filter(|&index| counts[index] == 0.0 && is_unused(index)).collect();
        let mut new_positions = Vec::new();
        if !empty_centres.is_empty() {
            new_positions = self.farthest_rows(&search, rows, empty_centres.len(), lanes)?;
            empty_centres.truncate(new_positions.len() / features);
        }
        Ok(Assignments {
            sums,
            counts,
            rows: count as u64,
            loss: loss / count,
            relocated_centres: empty_centres,
            relocation_targets: new_positions,
        })
    }

    /// Returns up to `max_rows` distinct rows that are farthest from their centres.
    fn farthest_rows(
        &self,
        search: &CentreSearch<'_>,
        rows: RowSelection,
        max_rows: usize,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<Vec<f32>, LearnError> {
        let nearest_distances = lanes.gather(|lane| {
            let mut nearest_distances = Vec::new();
            let add =
                |block: &_| nearest_distances.extend(search.nearest(block).iter().map(|it| it.1));
            self.plan.for_each_block(rows, lane, add).map(|()| nearest_distances)
        })?;
        let nearest_distances = nearest_distances.concat();

        let mut order: Vec<usize> =
            (0..nearest_distances.len()).filter(|&index| nearest_distances[index] > 0.0).collect();
        order.sort_by(|&a, &b| nearest_distances[b].total_cmp(&nearest_distances[a]));
        order.dedup_by_key(|index| nearest_distances[*index]);
        self.plan.gather_points(rows, &order[..max_rows.min(order.len())], lanes)
    }

    /// Moves the centres toward their assigned rows. The weight of earlier rows is multiplied by
    /// `decay`.
    fn update_centres(&self, state: &mut [f32], assignments: &Assignments, decay: f32) {
        let features = self.plan.features();
        let centre_range = |centre: usize| {
            self.centres.start + centre * features..self.centres.start + (centre + 1) * features
        };

        for (centre, (sum, &count)) in
            assignments.sums.chunks(features).zip(&assignments.counts).enumerate()
        {
            let previous_weight = state[self.weights.start + centre];
            // Prevent underflow, because a weight of 0 marks a centre that has never had a row.
            let decayed_weight = if decay > 0.0 {
                (previous_weight * decay).max(previous_weight.min(1e-20))
            } else {
                0.0
            };
            state[self.weights.start + centre] = decayed_weight + count;
            if count > 0.0 {
                state[self.has_rows.start + centre] = 1.0;
                let pairs = state[centre_range(centre)].iter_mut().zip(sum);
                pairs.for_each(|(value, sum)| {
                    *value = (decayed_weight * *value + sum) / (decayed_weight + count)
                });
            }
        }

        for (&centre, row) in assignments
            .relocated_centres
            .iter()
            .zip(assignments.relocation_targets.chunks(features))
        {
            state[centre_range(centre)].copy_from_slice(row);
            (state[self.weights.start + centre], state[self.has_rows.start + centre]) = (1.0, 1.0);
        }
    }
}

impl Learner for KMeansLearner {
    fn reports(&self) -> Vec<ChannelReport> {
        self.plan.tables.reports()
    }

    fn digest(&self) -> String {
        self.plan.tables.train.digest().into()
    }

    fn partitioned_tables(&self) -> Vec<&Table> {
        self.plan.tables.by_channel().map(|(_, table)| table).collect()
    }

    fn layout(&self) -> &StateLayout {
        &self.layout
    }

    /// Starts with random centres, so that a job stopped during seeding still has `k` of them.
    fn initialize_state(&self, state: &mut [f32]) -> Result<(), LearnError> {
        state[self.centres.clone()].copy_from_slice(&self.random_centres(0));
        Ok(())
    }

    fn total_steps(&self) -> u64 {
        let KMeansPlan {
            trials,
            max_iterations: iterations,
            epochs,
            batches_per_epoch: batches,
            ..
        } = self.plan;
        trials * (seeding::round_count(self.plan.settings.k) + iterations) + epochs * batches
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        if state[COMPLETED_TRIALS] as u64 == self.plan.trials {
            self.minibatch_step(state, step - state[TRIAL_STEPS] as u64, lanes)
        } else if (state[SEEDED_CENTRES] as usize) < self.plan.settings.k {
            self.seeding_step(state, step, lanes)
        } else {
            self.lloyd_step(state, step, lanes)
        }
    }

    fn is_done(&self, state: &[f32]) -> bool {
        let progress = &state[self.progress.clone()];
        progress[IS_DONE] > 0.0
            || self.plan.epochs == 0 && progress[COMPLETED_TRIALS] as u64 == self.plan.trials
    }

    fn finish(
        &self,
        state: &[f32],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<TrainedModel, LearnError> {
        // An interrupted trial is worse than the best completed one.
        let is_interrupted = (1..self.plan.trials).contains(&(state[COMPLETED_TRIALS] as u64));
        let start = if is_interrupted { self.best_trial.start } else { self.centres.start };
        let centres = &state[start..][..self.centres.len()];
        model::build_trained_model(centres, &self.plan.origin, &self.plan.tables, lanes)
    }
}
