//! The steps of K-Means.
//!
//! Each trial seeds centres on a sample and runs Lloyd's algorithm on it. Mini-batches of all rows then move the centres of
//! the best trial (Sculley, 2010): a centre is a mean of the rows it has won, in which recent ones weigh more.

use std::ops::Range;

use api_job::data_report::ChannelReport;
use ops::vectorized;

use super::centres::{Centres, Search};
use super::plan::{Plan, Rows};
use super::{model, seeding};
use crate::geometry::too_large;
use crate::{Lanes, Layout, LearnError, Learner, Shuffle, Step, Trained};

/// The weight of a mini-batch grows with this power of its number.
const FORGETTING: f64 = 4.0;

// The places in `Clustering::progress`.
/// Trials that have ended.
const TRIAL: usize = 0;
/// Centres that this trial has seeded.
const CHOSEN: usize = 1;
/// Iterations of this trial.
const ITERATION: usize = 2;
/// The loss of the last iteration.
const LOSS: usize = 3;
/// The loss of the best trial.
const BEST_LOSS: usize = 4;
/// Steps that all trials took.
const TRIAL_STEPS: usize = 5;
/// 1 after the last mini-batch.
const IS_DONE: usize = 6;

pub(super) struct Clustering {
    plan: Plan,
    layout: Layout,
    /// Comes first in the state.
    progress: Range<usize>,
    /// The centres relative to the origin, followed by `weights`.
    centres: Range<usize>,
    /// The weight of the rows that each centre stands for.
    weights: Range<usize>,
    /// `centres` and `weights` of the best trial, if there are several.
    best: Range<usize>,
    /// 1 for a centre that has won a row in this epoch.
    has_won: Range<usize>,
    /// See [`seeding::round`].
    gaps: Range<usize>,
}

/// What the centres have won of some rows.
struct Won {
    /// The sum of the rows of each centre.
    sums: Vec<f32>,
    counts: Vec<f32>,
    rows: u64,
    /// The mean squared distance.
    loss: f32,
    /// New places for centres without rows.
    moved: (Vec<usize>, Vec<f32>),
}

impl Clustering {
    pub fn new(plan: Plan) -> Self {
        let (k, features, mut layout) = (plan.settings.k, plan.features(), Layout::default());
        Self {
            progress: layout.add("progress", &[IS_DONE + 1]),
            centres: layout.add("centres", &[k, features]),
            weights: layout.add("weights", &[k]),
            best: layout.add("best", &[usize::from(plan.trials > 1) * k * (features + 1)]),
            has_won: layout.add("has_won", &[k]),
            gaps: layout.add("gaps", &[plan.sample_rows]),
            layout,
            plan,
        }
    }

    fn random_centres(&self, trial: u64) -> Result<Vec<f32>, LearnError> {
        let order = Shuffle::new(!self.plan.seed, trial, self.plan.sample_rows as u64);
        let rows = (0..self.plan.settings.k as u64).map(|at| order.at(at) as usize);
        self.plan.points(Rows::Sample, &rows.collect::<Vec<_>>())
    }

    fn seed(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        let (plan, trial, chosen) = (&self.plan, state[TRIAL] as u64, state[CHOSEN] as usize);
        let mut gaps = state[self.gaps.clone()].to_vec();
        let new = match plan.settings.init_method.as_str() {
            "random" => self.random_centres(trial)?,
            _ => seeding::round(plan, (trial, chosen), &mut gaps, lanes)?,
        };
        Ok(Step::new(plan.sample_rows as u64, 0.0, move |state| {
            state[self.centres.start + chosen * plan.features()..][..new.len()]
                .copy_from_slice(&new);
            state[self.gaps.clone()].copy_from_slice(&gaps);
            state[CHOSEN] += (new.len() / plan.features()) as f32;
            if plan.iterations == 0 && state[CHOSEN] as usize == plan.settings.k {
                state[self.weights.clone()].fill(1.0);
                self.end_trial(state, step);
            }
        }))
    }

    fn iterate(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        let won = self.assign(state, Rows::Sample, |_| true, lanes)?;
        let gain = state[LOSS] - won.loss;
        let is_still = state[ITERATION] > 0.0
            && won.moved.0.is_empty()
            && gain <= self.plan.settings.local_lloyd_tol * won.loss;
        let (rows, loss) = (won.rows, Some(won.loss.into()));
        let apply = move |state: &mut [f32]| {
            self.update(state, &won, 0.0);
            (state[ITERATION], state[LOSS]) = (state[ITERATION] + 1.0, won.loss);
            if is_still || state[ITERATION] as u64 == self.plan.iterations {
                self.end_trial(state, step);
            }
        };
        Ok(Step { loss, ..Step::new(rows, 0.0, apply) })
    }

    fn end_trial(&self, state: &mut [f32], step: u64) {
        if self.plan.trials > 1 && (state[TRIAL] == 0.0 || state[LOSS] < state[BEST_LOSS]) {
            state[BEST_LOSS] = state[LOSS];
            state.copy_within(self.centres.start..self.weights.end, self.best.start);
        }
        state.copy_within(self.best.clone(), self.centres.start);
        state[self.has_won.clone()].fill(0.0);
        (state[TRIAL], state[CHOSEN], state[ITERATION]) = (state[TRIAL] + 1.0, 0.0, 0.0);
        state[TRIAL_STEPS] = (step + 1) as f32;
    }

    fn batch(
        &self,
        state: &[f32],
        batch: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        let Plan { batches, epochs, .. } = self.plan;
        let ends_epoch = (batch + 1).is_multiple_of(batches);
        // The centre of a small cluster can miss many batches.
        let is_unused = |centre: usize| {
            state[self.weights.start + centre] == 0.0
                || ends_epoch && state[self.has_won.start + centre] == 0.0
        };
        let won = self.assign(state, Rows::Batch(batch), is_unused, lanes)?;
        let kept = match self.plan.settings.half_life_time_size {
            0 => (batch + 1) as f64 / ((batch + 1) as f64 + FORGETTING),
            half_life => libm::exp2(-(won.rows as f64) / half_life as f64),
        };
        let (rows, loss) = (won.rows, Some(won.loss.into()));
        let apply = move |state: &mut [f32]| {
            self.update(state, &won, kept as f32);
            if ends_epoch {
                state[self.has_won.clone()].fill(0.0);
            }
            state[IS_DONE] = f32::from(batch + 1 == epochs * batches);
        };
        Ok(Step { loss, ..Step::new(rows, (batch + 1) as f64 / batches as f64, apply) })
    }

    /// Gives each row to its nearest centre. A centre that wins none moves if it `is_unused`.
    fn assign(
        &self,
        state: &[f32],
        rows: Rows,
        is_unused: impl Fn(usize) -> bool,
        lanes: &mut Lanes<'_>,
    ) -> Result<Won, LearnError> {
        let (k, features) = (self.plan.settings.k, self.plan.features());
        let centres = Centres::new(state[self.centres.clone()].to_vec(), features);
        let search = centres.search(&self.plan.origin);
        let mut sums = lanes.sum(k * features + k + 1, |lane, all: &mut [f32]| {
            let ((sums, counts), mut loss) = (all.split_at_mut(k * features), 0.0);
            self.plan.visit(rows, lane, |block| {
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
        let loss = counts.pop().filter(|loss| loss.is_finite()).ok_or_else(too_large)?;
        let count: f32 = counts.iter().sum();
        let mut empty: Vec<usize> =
            (0..k).filter(|&at| counts[at] == 0.0 && is_unused(at)).collect();
        let mut places = Vec::new();
        if !empty.is_empty() {
            places = self.farthest(&search, rows, empty.len(), lanes)?;
            empty.truncate(places.len() / features);
        }
        Ok(Won { sums, counts, rows: count as u64, loss: loss / count, moved: (empty, places) })
    }

    /// At most `most` different rows that are farthest from their centres.
    fn farthest(
        &self,
        search: &Search<'_>,
        rows: Rows,
        most: usize,
        lanes: &mut Lanes<'_>,
    ) -> Result<Vec<f32>, LearnError> {
        let gaps = lanes.gather(|lane| {
            let mut gaps = Vec::new();
            let add = |block: &_| gaps.extend(search.nearest(block).iter().map(|it| it.1));
            self.plan.visit(rows, lane, add).map(|()| gaps)
        })?;
        let gaps = gaps.concat();
        let mut order: Vec<usize> = (0..gaps.len()).filter(|&at| gaps[at] > 0.0).collect();
        order.sort_by(|&a, &b| gaps[b].total_cmp(&gaps[a]));
        order.dedup_by_key(|at| gaps[*at]);
        self.plan.points(rows, &order[..most.min(order.len())])
    }

    /// Moves the centres. Earlier rows keep the share `kept` of their weight.
    fn update(&self, state: &mut [f32], won: &Won, kept: f32) {
        let features = self.plan.features();
        let place = |centre: usize| {
            self.centres.start + centre * features..self.centres.start + (centre + 1) * features
        };
        for (centre, (sum, &count)) in won.sums.chunks(features).zip(&won.counts).enumerate() {
            let before = state[self.weights.start + centre];
            // Only a centre that has never won a row has the weight 0.
            let old = if kept > 0.0 { (before * kept).max(before.min(1e-20)) } else { 0.0 };
            state[self.weights.start + centre] = old + count;
            if count > 0.0 {
                state[self.has_won.start + centre] = 1.0;
                let pairs = state[place(centre)].iter_mut().zip(sum);
                pairs.for_each(|(value, sum)| *value = (old * *value + sum) / (old + count));
            }
        }
        for (&centre, row) in won.moved.0.iter().zip(won.moved.1.chunks(features)) {
            state[place(centre)].copy_from_slice(row);
            (state[self.weights.start + centre], state[self.has_won.start + centre]) = (1.0, 1.0);
        }
    }
}

impl Learner for Clustering {
    fn reports(&self) -> Vec<ChannelReport> {
        self.plan.tables.reports()
    }

    fn digest(&self) -> String {
        self.plan.tables.train.digest().into()
    }

    fn layout(&self) -> &Layout {
        &self.layout
    }

    /// So that a job that is stopped during the seeding has `k` centres, too.
    fn begin(&self, state: &mut [f32]) -> Result<(), LearnError> {
        state[self.centres.clone()].copy_from_slice(&self.random_centres(0)?);
        Ok(())
    }

    fn steps(&self) -> u64 {
        let Plan { trials, iterations, epochs, batches, .. } = self.plan;
        trials * (seeding::rounds(self.plan.settings.k) + iterations) + epochs * batches
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        if state[TRIAL] as u64 == self.plan.trials {
            self.batch(state, step - state[TRIAL_STEPS] as u64, lanes)
        } else if (state[CHOSEN] as usize) < self.plan.settings.k {
            self.seed(state, step, lanes)
        } else {
            self.iterate(state, step, lanes)
        }
    }

    fn is_done(&self, state: &[f32]) -> bool {
        let progress = &state[self.progress.clone()];
        progress[IS_DONE] > 0.0
            || self.plan.epochs == 0 && progress[TRIAL] as u64 == self.plan.trials
    }

    fn finish(&self, state: &[f32], lanes: &mut Lanes<'_>) -> Result<Trained, LearnError> {
        // A trial that was cut short is worse than the best that has ended.
        let is_cut = (1..self.plan.trials).contains(&(state[TRIAL] as u64));
        let start = if is_cut { self.best.start } else { self.centres.start };
        let centres = &state[start..][..self.centres.len()];
        model::conclude(centres, &self.plan.origin, &self.plan.tables, lanes)
    }
}
