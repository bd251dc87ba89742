//! The state of a factorization machine, its start, and the priors that it learns between epochs.

use std::ops::Range;

use api_job::data_report::ChannelReport;
use rayon::prelude::*;
use tables::Table;

use super::gradient::{LINEAR, LINEAR_VARIANCE, ROWS, SCALE, parts, parts_mut, width};
use super::settings::{CROSS_ENTROPY, Group, Settings};
use super::{Parameters, scores};
use crate::error::LearnError;
use crate::job::Job;
use crate::lanes::Lanes;
use crate::learner::{Learner, Metrics, Step, Tensor, Trained};
use crate::random::Random;
use crate::state::Layout;
use crate::supervised::{
    Data, Grading, Head, Phase, Plan, Sample, Scored, Statistics, Task, logistic,
};

// The scalars of the state.
/// The bias, and the mean square of its gradients.
pub(super) const BIAS: usize = 0;
/// The variance of the normalised label around its prediction; 1 for two classes.
pub(super) const NOISE: usize = 2;
/// The sum of the expected squared errors of this round's batches, and their number.
pub(super) const ERRORS: usize = 3;
/// The mean number of values in a row.
pub(super) const LENGTH: usize = 5;

/// A prior's variance keeps this share of its first value. Without it, variational inference drops useful factors.
const HYPERPRIOR: f64 = 0.15;
/// Without `epochs`, training stops at about this many products of values and factors, but after 5 epochs at the earliest.
const WORK: f64 = 1e9;
/// Most values of `validation` times factors that are read after an epoch.
const REVIEW_WORK: f64 = 1e8;

pub(super) struct Training {
    pub settings: Settings,
    /// Of the bias, the linear weights and the factors.
    pub groups: [Group; 3],
    pub data: Data,
    /// A record for each feature.
    pub records: Range<usize>,
    /// 1 / the variance of the prior of each factor, and last of the linear weights.
    pub precisions: Range<usize>,
    pub scalars: Range<usize>,
    head: Head,
    seed: u64,
    plan: Plan,
    statistics: Statistics,
    layout: Layout,
}

impl Training {
    pub fn open(job: &Job<'_>) -> Result<Self, LearnError> {
        let settings: Settings = job.settings()?;
        let groups =
            [Group::of(job, "bias_")?, Group::of(job, "linear_")?, Group::of(job, "factors_")?];
        let data = Data::open(job, settings.predictor_type, None)?;
        let (features, factors, mut layout) =
            (data.train.features(), settings.num_factors, Layout::default());
        data.check_size(factors, "lower `num_factors`, or use fewer features")?;
        let round_rows = Plan::round_rows(data.train.rows(), settings.mini_batch_size) as f64;
        let rounds =
            (WORK / (round_rows * data.row_length() * factors as f64)).clamp(5.0, 60.0) as u64;
        Ok(Self {
            records: layout.add("features", &[features, width(factors)]),
            precisions: layout.add("precisions", &[factors + 1]),
            scalars: layout.add("scalars", &[6]),
            statistics: Statistics::new(&mut layout, features),
            plan: Plan::new(
                &data,
                job.seed(),
                [settings.mini_batch_size, u64::MAX],
                (settings.epochs, rounds),
            ),
            head: Head::new(&data),
            seed: job.seed(),
            settings,
            groups,
            data,
            layout,
        })
    }

    pub fn width(&self) -> usize {
        width(self.settings.num_factors)
    }

    /// What is subtracted from the label, and what it is divided by.
    pub fn label(&self, state: &[f32]) -> [f32; 2] {
        let label = self.statistics.label(state);
        match (self.data.task, label.spread(label.mean)) {
            (Task::Binary, _) => [0.0, 1.0],
            (_, 0.0) => [label.mean as f32, 1.0],
            (_, spread) => [label.mean as f32, spread as f32],
        }
    }

    /// The first variances of the priors of a factor and of a linear weight. With them, a score varies about as the label.
    fn first_priors(&self) -> [f64; 2] {
        let length = self.data.row_length().max(2.0);
        [1.15 / (length * (self.settings.num_factors as f64).sqrt()), 0.4 / length]
    }

    /// Starts the features that occur, once the statistics are complete. The others keep weights of 0.
    fn prepare(&self, state: &mut [f32]) {
        let ([factor_prior, linear_prior], factors) =
            (self.first_priors(), self.settings.num_factors);
        for feature in 0..self.data.train.features() {
            let values = self.statistics.feature(state, feature);
            if values.spread(0.0) > 0.0 {
                let (_, _, own) = parts_mut(
                    &mut state[self.records.start + feature * self.width()..][..self.width()],
                );
                [own[ROWS], own[SCALE]] =
                    [values.count, 1.0 / values.spread(0.0)].map(|it| it as f32);
            }
        }
        let records = state[self.records.clone()].par_chunks_mut(self.width()).enumerate();
        records.filter(|(_, record)| parts(record).2[ROWS] > 0.0).for_each(|(feature, record)| {
            let ((means, variances, own), [_, linear, pairs]) = (parts_mut(record), &self.groups);
            let random = &mut Random::new(self.seed, "weights", &[feature as u64]);
            let rows = f64::from(own[ROWS]);
            // A weight with the job's own penalty has no prior, and so no variance.
            let variance = |group: &Group, prior: f64| {
                group.wd.map_or((prior / (1.0 + prior * rows)) as f32, |_| 0.0)
            };
            [own[LINEAR], own[LINEAR_VARIANCE]] =
                [linear.initial(random).unwrap_or(0.0), variance(linear, linear_prior)];
            variances.as_flattened_mut()[..factors].fill(variance(pairs, factor_prior));
            means.as_flattened_mut()[..factors].fill_with(|| {
                pairs
                    .initial(random)
                    .unwrap_or_else(|| (0.13 * factor_prior.sqrt() * random.normal()) as f32)
            });
        });
        state[self.precisions.clone()].fill((1.0 / factor_prior) as f32);
        state[self.precisions.end - 1] = (1.0 / linear_prior) as f32;
        let odds = match self.data.train.class_rows() {
            &[negative, positive] => libm::log(positive as f64 / negative as f64) as f32,
            _ => 0.0,
        };
        let scalars = &mut state[self.scalars.clone()];
        scalars[BIAS] =
            self.groups[0].initial(&mut Random::new(self.seed, "bias", &[])).unwrap_or(odds);
        [scalars[NOISE], scalars[LENGTH]] = [1.0, self.data.row_length() as f32];
    }

    /// Fits the priors and the noise to the weights and the errors: a step of expectation maximisation.
    fn fit_priors(&self, state: &mut [f32]) {
        let factors = self.settings.num_factors;
        let (mut squares, mut count) = (vec![0.0; factors + 1], 0.0_f64);
        let records = state[self.records.clone()].chunks(self.width()).enumerate();
        for (_, record) in
            records.filter(|(feature, _)| self.statistics.feature(state, *feature).count > 0.0)
        {
            let (means, variances, own) = parts(record);
            let pairs = means.as_flattened()[..factors].iter().zip(variances.as_flattened());
            for (sum, (mean, variance)) in
                squares.iter_mut().zip(pairs.chain([(&own[LINEAR], &own[LINEAR_VARIANCE])]))
            {
                *sum += f64::from(mean * mean + variance);
            }
            count += 1.0;
        }
        for (at, (precision, sum)) in
            state[self.precisions.clone()].iter_mut().zip(squares).enumerate()
        {
            let first = self.first_priors()[usize::from(at == factors)];
            *precision =
                (1.0 / (HYPERPRIOR * first + (1.0 - HYPERPRIOR) * sum / count.max(1.0))) as f32;
        }
        let scalars = &mut state[self.scalars.clone()];
        if self.data.task == Task::Regression {
            scalars[NOISE] = (scalars[ERRORS] / scalars[ERRORS + 1]).clamp(1e-6, 1.0);
        }
        scalars[ERRORS..][..2].fill(0.0);
    }

    fn grading(&self) -> Grading {
        Grading {
            loss: (self.data.task == Task::Binary).then_some(CROSS_ENTROPY),
            f_beta: 1.0,
            top_k: 1,
        }
    }

    fn scored(&self, state: &[f32], table: &Table, rows: &[u64]) -> Result<Scored, LearnError> {
        let (rows, [centre, spread], width) =
            (table.sparse(rows)?, self.label(state), self.width());
        let mut scores =
            scores(&rows, state[self.scalars.start + BIAS], self.settings.num_factors, |feature| {
                let (means, _, own) =
                    parts(&state[self.records.start + feature * width..][..width]);
                (own[SCALE], own[LINEAR], means.as_flattened())
            });
        scores.iter_mut().for_each(|score| *score = *score * spread + centre);
        let loss = scores
            .iter()
            .zip(&rows.labels)
            .map(|(score, label)| f64::from(logistic(*score, *label).0))
            .sum();
        Ok(Scored { scores, labels: rows.labels, loss })
    }

    fn review(
        &self,
        state: &[f32],
        epoch: f64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        let mut metrics = Metrics::new();
        if let Some(table) = &self.data.validation {
            let most =
                REVIEW_WORK / (self.data.row_length() * self.settings.num_factors.max(16) as f64);
            let rows =
                ("validation", &Sample::new(table.rows(), most as u64 + 100), &self.grading());
            metrics = self.head.grade(rows, lanes, &|rows| self.scored(state, table, rows))?.0;
        }
        Ok(Step { metrics, ..Step::new(0, epoch, |state| self.fit_priors(state)) })
    }
}

impl Learner for Training {
    fn reports(&self) -> Vec<ChannelReport> {
        self.data.reports()
    }

    fn digest(&self) -> String {
        self.data.train.digest().into()
    }

    fn layout(&self) -> &Layout {
        &self.layout
    }

    fn steps(&self) -> u64 {
        self.plan.steps()
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        match self.plan.phase(step) {
            Phase::Scan(positions) => {
                let rows = (&self.data, &self.plan.scanned, positions);
                self.statistics.scan(rows, lanes, |state| self.prepare(state))
            }
            Phase::Update(batch) => self.update(state, &batch, lanes),
            Phase::Review(epoch) => self.review(state, epoch, lanes),
        }
    }

    fn finish(&self, state: &[f32], lanes: &mut Lanes<'_>) -> Result<Trained, LearnError> {
        let score = |table: &Table, rows: &[u64]| self.scored(state, table, rows);
        let trained = self.head.conclude((&self.data, &self.grading()), lanes, score)?;
        // The model takes raw values and predicts raw labels.
        let ([centre, spread], num_factors) = (self.label(state), self.settings.num_factors);
        let features = self.data.train.features();
        let (mut linear, mut factors) =
            (Vec::with_capacity(features), Vec::with_capacity(features * num_factors));
        for (means, _, own) in state[self.records.clone()].chunks(self.width()).map(parts) {
            linear.push(own[LINEAR] * own[SCALE] * spread);
            factors.extend(
                means.as_flattened()[..num_factors]
                    .iter()
                    .map(|it| it * own[SCALE] * spread.sqrt()),
            );
        }
        let tensors = vec![
            Tensor::new("bias", &[1], [state[self.scalars.start + BIAS] * spread + centre]),
            Tensor::new("linear", &[features], linear),
            Tensor::new("factors", &[features, num_factors], factors),
        ];
        let parameters = serde_json::json!(Parameters { head: self.head.clone(), num_factors });
        Ok(Trained { tensors, parameters, ..trained })
    }
}
