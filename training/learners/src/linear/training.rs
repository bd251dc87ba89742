//! Linear Learner's training state and steps. It trains several *candidates* (hyperparameter
//! variants) at once, as columns of one weight matrix.

use std::ops::Range;

use api_job::data_report::ChannelReport;
use tables::Table;

use super::candidates::{Candidate, build_candidates};
use super::loss::{LossFunction, Objective};
use super::scorer::LinearScorer;
use super::settings::{InitMethod, LinearSettings};
use crate::error::LearnError;
use crate::job::JobContext;
use crate::lanes::LaneExecutor;
use crate::learner::{Learner, StepOutcome, TrainedModel};
use crate::random::SeededRng;
use crate::state::StateLayout;
use crate::supervised::{
    FeatureStatistics, PredictionHead, PredictionTask, StepPhase, StepSchedule, SupervisedData,
};

/// A feature is rare if it is nonzero in less than this fraction of the rows. A rare feature is not
/// centred, and is scaled as if it had this frequency. Otherwise, dividing by its small standard
/// deviation would make its few values huge.
const RARE_FEATURE_FRACTION: f64 = 1.0 / 16.0;
/// With lazy updates, which skip features that are absent from the batch, only this many leading
/// features can be centred. A table's numeric columns come first.
const MAX_LAZY_CENTRED_FEATURES: usize = 4096;

/// The location of each part of the flat training state.
pub(super) struct StateRanges {
    /// One row of weights per feature, and a final row of intercepts for centred inputs.
    pub weights: Range<usize>,
    /// The optimizer's moments, in the same layout as `weights`.
    pub first_moments: Range<usize>,
    pub second_moments: Range<usize>,
    /// Each candidate's weights at its lowest loss so far.
    pub best_weights: Range<usize>,
    pub best_losses: Range<usize>,
    /// For each feature: its centre, its scale factor, and the number of its last update.
    pub scaler: Range<usize>,
    /// The label's centre and divisor.
    pub label_scaler: Range<usize>,
    /// The state index of the early stopping counter: consecutive evaluations without improvement.
    pub stale_epochs: usize,
}

pub(super) struct LinearTrainer {
    pub settings: LinearSettings,
    pub data: SupervisedData,
    pub head: PredictionHead,
    pub candidates: Vec<Candidate>,
    pub objective: Objective,
    pub ranges: StateRanges,
    /// Whether batches use dense matrix products.
    pub is_dense: bool,
    /// Whether an update touches only the features that occur in its batch.
    pub uses_lazy_updates: bool,
    seed: u64,
    plan: StepSchedule,
    statistics: FeatureStatistics,
    layout: StateLayout,
}

impl LinearTrainer {
    pub fn open(job: &JobContext<'_>) -> Result<Self, LearnError> {
        let settings: LinearSettings = job.settings()?;
        let loss = LossFunction::from_settings(&settings)?;
        let data = SupervisedData::open(job, settings.predictor_type, settings.num_classes)?;
        let head = PredictionHead {
            raw_scores: loss == LossFunction::Hinge,
            ..PredictionHead::new(&data)
        };
        let candidates = build_candidates(&settings, &data, head.output_count())?;
        let features = data.train.features();
        let columns = candidates.len() * head.output_count();
        data.check_model_size(columns, "lower `num_models`, or use fewer features or classes")?;

        let mut layout = StateLayout::default();
        let [weights, first_moments, second_moments, best_weights] =
            ["weights", "first", "second", "kept"]
                .map(|name| layout.add(name, &[features + 1, columns]));
        let ranges = StateRanges {
            weights,
            first_moments,
            second_moments,
            best_weights,
            best_losses: layout.add("losses", &[candidates.len()]),
            scaler: layout.add("scaler", &[features, 3]),
            label_scaler: layout.add("label", &[2]),
            stale_epochs: layout.add("stale", &[1]).start,
        };

        let batch_size = settings.mini_batch_size.min(data.train.rows());
        let is_dense = data.is_dense();
        let scaler_rows = settings.num_point_for_scaler.unwrap_or(u64::MAX);
        Ok(Self {
            is_dense,
            uses_lazy_updates: !is_dense
                && features as f64
                    > (data.mean_nonzeros_per_row() * batch_size as f64 / 2.0).max(2048.0),
            seed: job.seed(),
            plan: StepSchedule::new(
                &data,
                job.seed(),
                [batch_size, scaler_rows],
                settings.epochs,
                15,
            ),
            objective: Objective::new(loss, &settings, data.train.class_rows(), &candidates),
            statistics: FeatureStatistics::new(&mut layout, features),
            settings,
            data,
            head,
            candidates,
            ranges,
            layout,
        })
    }

    pub fn features(&self) -> usize {
        self.data.train.features()
    }

    pub fn columns(&self) -> usize {
        self.candidates.len() * self.head.output_count()
    }

    /// Returns how many rows to read at once, so that they and their scores stay in cache.
    pub fn rows_per_read(&self) -> u64 {
        let width = self.columns() + if self.is_dense { self.features() } else { 0 };
        ((1 << 20) / width as u64).clamp(1, 128)
    }

    fn centred_feature_limit(&self) -> usize {
        if self.uses_lazy_updates {
            self.features().min(MAX_LAZY_CENTRED_FEATURES)
        } else {
            self.features()
        }
    }

    /// Returns each feature that has a nonzero centre, with that centre.
    pub fn centres<'a>(&self, state: &'a [f32]) -> impl Iterator<Item = (usize, f32)> + use<'a> {
        let scaler = state[self.ranges.scaler.clone()].chunks(3).take(self.centred_feature_limit());
        scaler.map(|it| it[0]).enumerate().filter(|(_, centre)| *centre != 0.0)
    }

    /// Builds a scorer from the current or best `weights`, folding the centring into the bias.
    pub fn scorer<'a>(&self, state: &[f32], weights: &'a [f32]) -> LinearScorer<'a> {
        let (weights, bias) = weights.split_at(self.features() * self.columns());
        let mut offsets = vec![0.0; bias.len()];
        ops::vectorized!(for (feature, centre) in self.centres(state) {
            ops::add_scaled(&mut offsets, -centre, &weights[feature * bias.len()..][..bias.len()]);
        });
        ops::add_scaled(&mut offsets, 1.0, bias);
        LinearScorer::new(weights, offsets, self.is_dense)
    }

    /// Normalises labels in place.
    pub fn normalize_labels<'a>(&self, state: &[f32], labels: &'a mut [f32]) -> &'a [f32] {
        let label_scaler = &state[self.ranges.label_scaler.clone()];
        labels.iter_mut().for_each(|value| *value = (*value - label_scaler[0]) / label_scaler[1]);
        labels
    }

    /// Sets the scaler and the initial weights, once the statistics are complete.
    fn initialize_weights(&self, state: &mut [f32]) {
        let settings = &self.settings;
        let rows = self.plan.statistics_sample.rows;
        let columns = self.columns();
        if self.data.task == PredictionTask::Regression {
            let label_stats = self.statistics.label_moments(state);
            let centre = if settings.unbias_label.unwrap_or(settings.use_bias) {
                label_stats.mean
            } else {
                0.0
            };
            let spread = Some(label_stats.rms_distance(centre))
                .filter(|it| settings.normalize_label && *it > 0.0);
            state[self.ranges.label_scaler.clone()]
                .copy_from_slice(&[centre as f32, spread.unwrap_or(1.0) as f32]);
        }

        let init_method = settings.init_method.or(settings.init_scale.map(|_| InitMethod::Uniform));
        let init_method = init_method.or(settings.init_sigma.map(|_| InitMethod::Normal));
        let mut rng = SeededRng::new(self.seed, "weights", &[]);
        for feature in 0..self.features() {
            let nonzero_stats = self.statistics.feature_moments(state, feature);
            let all_row_stats = nonzero_stats.pad_with_zeros(rows);
            let nonzero_fraction = nonzero_stats.count / rows as f64;
            let is_centred = settings.unbias_data.unwrap_or(settings.use_bias)
                && nonzero_fraction >= RARE_FEATURE_FRACTION
                && feature < self.centred_feature_limit();
            let centre = if is_centred { all_row_stats.mean } else { 0.0 };
            let scale = match all_row_stats.rms_distance(centre) {
                // A constant feature carries no information, so its weight stays 0. But if only a
                // sample was scanned, the feature may vary elsewhere.
                0.0 => f64::from(u8::from(rows < self.data.train.rows())),
                spread if settings.normalize_data => {
                    (nonzero_fraction / RARE_FEATURE_FRACTION).min(1.0).sqrt() / spread
                }
                _ => 1.0,
            };
            state[self.ranges.scaler.start + 3 * feature..][..2]
                .copy_from_slice(&[centre as f32, scale as f32]);

            let Some(init_method) = init_method else { continue };
            state[self.ranges.weights.start + feature * columns..][..columns].fill_with(|| {
                let weight = match init_method {
                    InitMethod::Uniform => {
                        (2.0 * rng.uniform() - 1.0) * settings.init_scale.unwrap_or(0.07)
                    }
                    InitMethod::Normal => rng.normal() * settings.init_sigma.unwrap_or(0.01),
                };
                (scale * weight) as f32
            });
        }

        if settings.use_bias {
            for (column, bias) in
                state[self.ranges.weights.end - columns..][..columns].iter_mut().enumerate()
            {
                *bias = settings.init_bias.unwrap_or_else(|| self.initial_bias(column));
            }
        }
    }

    /// Returns the optimal intercept for a model whose weights are all zero.
    fn initial_bias(&self, column: usize) -> f32 {
        let candidate = column / self.head.output_count();
        let output = column % self.head.output_count();
        let log_frequency = |class: usize| {
            let rows = self.data.train.class_rows()[class] as f32;
            let weight = self.objective.class_weights[class * self.candidates.len() + candidate];
            libm::logf((weight * rows + 0.5) / self.data.train.rows() as f32)
        };

        match self.objective.loss {
            LossFunction::Logistic => log_frequency(1) - log_frequency(0),
            LossFunction::Softmax => log_frequency(output),
            _ => 0.0,
        }
    }
}

impl Learner for LinearTrainer {
    fn reports(&self) -> Vec<ChannelReport> {
        self.data.reports()
    }

    fn digest(&self) -> String {
        let tables = [Some(&self.data.train), self.data.validation.as_ref()];
        tables.into_iter().flatten().map(|table| table.digest()).collect()
    }

    fn partitioned_tables(&self) -> Vec<&Table> {
        self.data.named_tables().map(|(_, table)| table).collect()
    }

    fn layout(&self) -> &StateLayout {
        &self.layout
    }

    fn initialize_state(&self, state: &mut [f32]) -> Result<(), LearnError> {
        // Start with a label divisor of 1, which leaves labels unchanged.
        state[self.ranges.label_scaler.start + 1] = 1.0;
        state[self.ranges.best_losses.clone()].fill(f32::MAX);
        Ok(())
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
            StepPhase::Evaluate(epoch) => self.evaluate_epoch(state, epoch, lanes),
        }
    }

    fn is_done(&self, state: &[f32]) -> bool {
        state[self.ranges.stale_epochs] >= self.settings.early_stopping_patience as f32
    }

    fn finish(
        &self,
        state: &[f32],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<TrainedModel, LearnError> {
        self.build_trained_model(state, lanes)
    }
}
