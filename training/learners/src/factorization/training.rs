//! A factorization machine's training state, its initialization, and the priors that are refitted
//! between epochs.

use std::ops::Range;

use api_job::data_report::ChannelReport;
use rayon::prelude::*;
use tables::Table;

use super::gradient::{
    INPUT_SCALE, LINEAR_MEAN, LINEAR_VARIANCE, ROW_COUNT, record_width, split_record,
    split_record_mut,
};
use super::settings::{CROSS_ENTROPY, FactorizationSettings, WeightGroupSettings};
use super::{FactorizationConfig, score_rows};
use crate::error::LearnError;
use crate::job::JobContext;
use crate::lanes::LaneExecutor;
use crate::learner::{Learner, Metrics, StepOutcome, Tensor, TrainedModel};
use crate::random::SeededRng;
use crate::state::StateLayout;
use crate::supervised::{
    FeatureStatistics, MetricSettings, PredictionHead, PredictionTask, RowSample, ScoredRows,
    StepPhase, StepSchedule, SupervisedData, logistic_loss,
};

// Indices into the state's global scalars.
/// The bias, followed by the running mean of its squared gradients.
pub(super) const BIAS: usize = 0;
/// The variance of the normalised label around its prediction. Always 1 for binary classification.
pub(super) const NOISE_VARIANCE: usize = 2;
/// The sum of the batches' expected squared errors since the priors were last fitted, followed by
/// the batch count.
pub(super) const ERROR_SUM: usize = 3;
/// The mean number of values in a row.
pub(super) const MEAN_ROW_LENGTH: usize = 5;

/// When a prior is refitted, its initial variance gets this weight and the new estimate gets the
/// rest. Without this blending, variational inference prunes useful factors.
const INITIAL_PRIOR_WEIGHT: f64 = 0.15;
/// The number of multiplications (feature value times factor) that training aims for if `epochs` is
/// unset. Training still runs for at least 5 epochs.
const TRAINING_WORK_BUDGET: f64 = 1e9;
/// Limits the multiplications spent on validation after each epoch.
const VALIDATION_WORK_BUDGET: f64 = 1e8;

pub(super) struct FactorizationLearner {
    pub settings: FactorizationSettings,
    /// Settings for the bias, the linear weights and the factors, in that order.
    pub weight_groups: [WeightGroupSettings; 3],
    pub data: SupervisedData,
    /// The state range that holds one record per feature.
    pub records: Range<usize>,
    /// The prior precision (1 / variance) of each factor, and finally of the linear weights.
    pub precisions: Range<usize>,
    /// The state range that holds the global scalars, such as `BIAS`.
    pub scalars: Range<usize>,
    head: PredictionHead,
    seed: u64,
    plan: StepSchedule,
    statistics: FeatureStatistics,
    layout: StateLayout,
}

impl FactorizationLearner {
    pub fn open(job: &JobContext<'_>) -> Result<Self, LearnError> {
        let settings: FactorizationSettings = job.settings()?;
        let weight_groups = [
            WeightGroupSettings::from_job(job, "bias_")?,
            WeightGroupSettings::from_job(job, "linear_")?,
            WeightGroupSettings::from_job(job, "factors_")?,
        ];
        let data = SupervisedData::open(job, settings.predictor_type, None)?;
        let features = data.train.features();
        let factors = settings.num_factors;
        let mut layout = StateLayout::default();
        data.check_model_size(factors, "lower `num_factors`, or use fewer features")?;

        let round_rows =
            StepSchedule::rows_per_round(data.train.rows(), settings.mini_batch_size) as f64;
        let rounds = (TRAINING_WORK_BUDGET
            / (round_rows * data.mean_nonzeros_per_row() * factors as f64))
            .clamp(5.0, 60.0) as u64;

        Ok(Self {
            records: layout.add("features", &[features, record_width(factors)]),
            precisions: layout.add("precisions", &[factors + 1]),
            scalars: layout.add("scalars", &[6]),
            statistics: FeatureStatistics::new(&mut layout, features),
            plan: StepSchedule::new(
                &data,
                job.seed(),
                [settings.mini_batch_size, u64::MAX],
                settings.epochs,
                rounds,
            ),
            head: PredictionHead::new(&data),
            seed: job.seed(),
            settings,
            weight_groups,
            data,
            layout,
        })
    }

    pub fn width(&self) -> usize {
        record_width(self.settings.num_factors)
    }

    /// Returns the offset and scale that normalize the label.
    pub fn label_normalization(&self, state: &[f32]) -> [f32; 2] {
        let label_stats = self.statistics.label_moments(state);
        match (self.data.task, label_stats.rms_distance(label_stats.mean)) {
            (PredictionTask::Binary, _) => [0.0, 1.0],
            (_, 0.0) => [label_stats.mean as f32, 1.0],
            (_, label_std) => [label_stats.mean as f32, label_std as f32],
        }
    }

    /// Returns the initial prior variances for factors and linear weights, chosen so that scores
    /// vary about as much as labels.
    fn initial_prior_variances(&self) -> [f64; 2] {
        let mean_row_length = self.data.mean_nonzeros_per_row().max(2.0);
        [
            1.15 / (mean_row_length * (self.settings.num_factors as f64).sqrt()),
            0.4 / mean_row_length,
        ]
    }

    /// Initializes the features that occur in the data, once the statistics are complete. Other
    /// features keep zero weights.
    fn initialize_weights(&self, state: &mut [f32]) {
        let [factor_prior, linear_prior] = self.initial_prior_variances();
        let factors = self.settings.num_factors;
        for feature in 0..self.data.train.features() {
            let feature_stats = self.statistics.feature_moments(state, feature);
            if feature_stats.rms_distance(0.0) > 0.0 {
                let (_, _, feature_scalars) = split_record_mut(
                    &mut state[self.records.start + feature * self.width()..][..self.width()],
                );
                [feature_scalars[ROW_COUNT], feature_scalars[INPUT_SCALE]] =
                    [feature_stats.count, 1.0 / feature_stats.rms_distance(0.0)]
                        .map(|it| it as f32);
            }
        }

        let records = state[self.records.clone()].par_chunks_mut(self.width()).enumerate();
        records.filter(|(_, record)| split_record(record).2[ROW_COUNT] > 0.0).for_each(
            |(feature, record)| {
                let (means, variances, feature_scalars) = split_record_mut(record);
                let [_, linear_group, factor_group] = &self.weight_groups;
                let rng = &mut SeededRng::new(self.seed, "weights", &[feature as u64]);
                let rows = f64::from(feature_scalars[ROW_COUNT]);
                // A weight with an explicit L2 penalty has no prior, and so no variance.
                let variance = |group: &WeightGroupSettings, prior: f64| {
                    group.wd.map_or((prior / (1.0 + prior * rows)) as f32, |_| 0.0)
                };
                [feature_scalars[LINEAR_MEAN], feature_scalars[LINEAR_VARIANCE]] = [
                    linear_group.sample_initial_value(rng).unwrap_or(0.0),
                    variance(linear_group, linear_prior),
                ];
                variances.as_flattened_mut()[..factors].fill(variance(factor_group, factor_prior));
                means.as_flattened_mut()[..factors].fill_with(|| {
                    factor_group
                        .sample_initial_value(rng)
                        .unwrap_or_else(|| (0.13 * factor_prior.sqrt() * rng.normal()) as f32)
                });
            },
        );

        state[self.precisions.clone()].fill((1.0 / factor_prior) as f32);
        state[self.precisions.end - 1] = (1.0 / linear_prior) as f32;

        let log_odds = match self.data.train.class_rows() {
            &[negative, positive] => libm::log(positive as f64 / negative as f64) as f32,
            _ => 0.0,
        };
        let scalars = &mut state[self.scalars.clone()];
        scalars[BIAS] = self.weight_groups[0]
            .sample_initial_value(&mut SeededRng::new(self.seed, "bias", &[]))
            .unwrap_or(log_odds);
        [scalars[NOISE_VARIANCE], scalars[MEAN_ROW_LENGTH]] =
            [1.0, self.data.mean_nonzeros_per_row() as f32];
    }

    /// Runs one expectation-maximisation step, fitting the priors to the weights and the noise to
    /// the errors.
    fn fit_priors(&self, state: &mut [f32]) {
        let factors = self.settings.num_factors;
        let mut second_moments = vec![0.0; factors + 1];
        let mut count = 0.0_f64;
        let records = state[self.records.clone()].chunks(self.width()).enumerate();
        for (_, record) in records
            .filter(|(feature, _)| self.statistics.feature_moments(state, *feature).count > 0.0)
        {
            let (means, variances, feature_scalars) = split_record(record);
            let factor_moments =
                means.as_flattened()[..factors].iter().zip(variances.as_flattened());
            for (sum, (mean, variance)) in second_moments.iter_mut().zip(
                factor_moments
                    .chain([(&feature_scalars[LINEAR_MEAN], &feature_scalars[LINEAR_VARIANCE])]),
            ) {
                *sum += f64::from(mean * mean + variance);
            }
            count += 1.0;
        }

        for (index, (precision, sum)) in
            state[self.precisions.clone()].iter_mut().zip(second_moments).enumerate()
        {
            let initial_variance = self.initial_prior_variances()[usize::from(index == factors)];
            *precision =
                (1.0 / (INITIAL_PRIOR_WEIGHT * initial_variance
                    + (1.0 - INITIAL_PRIOR_WEIGHT) * sum / count.max(1.0))) as f32;
        }

        let scalars = &mut state[self.scalars.clone()];
        if self.data.task == PredictionTask::Regression {
            scalars[NOISE_VARIANCE] =
                (scalars[ERROR_SUM] / scalars[ERROR_SUM + 1]).clamp(1e-6, 1.0);
        }
        scalars[ERROR_SUM..][..2].fill(0.0);
    }

    fn metric_options(&self) -> MetricSettings {
        MetricSettings {
            loss_metric: (self.data.task == PredictionTask::Binary).then_some(CROSS_ENTROPY),
            f_beta: 1.0,
            top_k: 1,
        }
    }

    fn score_batch(
        &self,
        state: &[f32],
        table: &Table,
        rows: &[u64],
    ) -> Result<ScoredRows, LearnError> {
        let rows = table.read_sparse(rows)?;
        let [label_mean, label_std] = self.label_normalization(state);
        let width = self.width();
        let mut scores = score_rows(
            &rows,
            state[self.scalars.start + BIAS],
            self.settings.num_factors,
            |feature| {
                let (means, _, feature_scalars) =
                    split_record(&state[self.records.start + feature * width..][..width]);
                (feature_scalars[INPUT_SCALE], feature_scalars[LINEAR_MEAN], means.as_flattened())
            },
        );
        scores.iter_mut().for_each(|score| *score = *score * label_std + label_mean);

        let loss = scores
            .iter()
            .zip(&rows.labels)
            .map(|(score, label)| f64::from(logistic_loss(*score, *label).0))
            .sum();
        Ok(ScoredRows { scores, labels: rows.labels, loss_sum: loss })
    }

    fn finish_epoch(
        &self,
        state: &[f32],
        epoch: f64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let mut metrics = Metrics::new();
        if let Some(table) = &self.data.validation {
            let max_rows = VALIDATION_WORK_BUDGET
                / (self.data.mean_nonzeros_per_row() * self.settings.num_factors.max(16) as f64);
            let sample = RowSample::new(table.partition_rows(), max_rows as u64 + 100);
            let options = self.metric_options();
            metrics = self
                .head
                .evaluate_sample("validation", &sample, &options, lanes, &|rows| {
                    self.score_batch(state, table, rows)
                })?
                .0;
        }

        Ok(StepOutcome { metrics, ..StepOutcome::new(0, epoch, |state| self.fit_priors(state)) })
    }
}

impl Learner for FactorizationLearner {
    fn reports(&self) -> Vec<ChannelReport> {
        self.data.reports()
    }

    fn digest(&self) -> String {
        self.data.train.digest().into()
    }

    fn partitioned_tables(&self) -> Vec<&Table> {
        self.data.named_tables().map(|(_, table)| table).collect()
    }

    fn layout(&self) -> &StateLayout {
        &self.layout
    }

    fn total_steps(&self) -> u64 {
        self.plan.steps()
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        match self.plan.phase(step) {
            StepPhase::Scan(positions) => {
                let sample = &self.plan.statistics_sample;
                self.statistics.scan(&self.data, sample, positions, lanes, |state| {
                    self.initialize_weights(state)
                })
            }
            StepPhase::Update(batch) => self.update(state, &batch, lanes),
            StepPhase::Evaluate(epoch) => self.finish_epoch(state, epoch, lanes),
        }
    }

    fn finish(
        &self,
        state: &[f32],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<TrainedModel, LearnError> {
        let score = |table: &Table, rows: &[u64]| self.score_batch(state, table, rows);
        let trained =
            self.head.evaluate_all_channels(&self.data, &self.metric_options(), lanes, score)?;

        // Fold the normalization into the weights, so that the model maps raw values to raw labels.
        let [label_mean, label_std] = self.label_normalization(state);
        let num_factors = self.settings.num_factors;
        let features = self.data.train.features();
        let mut linear = Vec::with_capacity(features);
        let mut factors = Vec::with_capacity(features * num_factors);
        for (means, _, feature_scalars) in
            state[self.records.clone()].chunks(self.width()).map(split_record)
        {
            linear.push(feature_scalars[LINEAR_MEAN] * feature_scalars[INPUT_SCALE] * label_std);
            factors.extend(
                means.as_flattened()[..num_factors]
                    .iter()
                    .map(|it| it * feature_scalars[INPUT_SCALE] * label_std.sqrt()),
            );
        }

        let tensors = vec![
            Tensor::new("bias", &[1], [state[self.scalars.start + BIAS] * label_std + label_mean]),
            Tensor::new("linear", &[features], linear),
            Tensor::new("factors", &[features, num_factors], factors),
        ];
        let parameters =
            serde_json::json!(FactorizationConfig { head: self.head.clone(), num_factors });
        Ok(TrainedModel { tensors, parameters, ..trained })
    }
}
