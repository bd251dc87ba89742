//! Trains DeepAR with Adam on random windows of the series. The final model is a moving average of
//! the weights.

use std::ops::Range;

use api_job::data_report::ChannelReport;
use ops::{RightOperand, add_scaled, dot, vectorized};

use super::dataset::SeriesDataset;
use super::evaluate::{evaluate, plot_forecasts};
use super::forecast::Forecaster;
use super::network::{ActivationTape, LstmNetwork};
use super::setup::{DeepArSettings, load_training_data};
use super::window::{DeepArConfig, ForecastWindow};
use crate::adam::AdamStep;
use crate::error::LearnError;
use crate::job::JobContext;
use crate::lanes::LaneExecutor;
use crate::learner::{Learner, Metrics, StepOutcome, Tensor, TrainedModel};
use crate::random::SeededRng;
use crate::state::StateLayout;

/// Number of windows that run through the network together.
const WINDOWS_PER_PASS: usize = 24;
/// Gradients are clipped to this norm.
const MAX_GRADIENT_NORM: f32 = 10.0;
/// Context values also contribute to the loss, but only if at least this many are observed. The
/// window is scaled by their mean, which would reveal the targets if there were only a few.
const MIN_OBSERVED_CONTEXT: usize = 16;

/// Per-epoch bookkeeping, stored as f32 at the start of the training state.
#[derive(Clone, Copy)]
struct EpochProgress {
    /// The mean loss of the current epoch so far.
    loss: f32,
    /// Number of batches that have contributed to `loss`.
    batches: f32,
    /// The lowest epoch loss so far or, without early stopping, the loss of the latest epoch.
    best_loss: f32,
    /// 1 once the first epoch has ended, and 0 before.
    has_best: f32,
    epochs_since_best: f32,
}

impl EpochProgress {
    const SIZE: usize = 5;

    fn read(state: &[f32]) -> Self {
        let [loss, batches, best_loss, has_best, epochs_since_best] =
            std::array::from_fn(|index| state[index]);
        Self { loss, batches, best_loss, has_best, epochs_since_best }
    }

    fn write(self, state: &mut [f32]) {
        state[..Self::SIZE].copy_from_slice(&[
            self.loss,
            self.batches,
            self.best_loss,
            self.has_best,
            self.epochs_since_best,
        ]);
    }
}

pub(super) struct DeepArLearner {
    settings: DeepArSettings,
    config: DeepArConfig,
    network: LstmNetwork,
    train: SeriesDataset,
    test: Option<SeriesDataset>,
    /// The running total of windows, up to and including each series.
    cumulative_windows: Vec<u64>,
    batches_per_epoch: u64,
    layout: StateLayout,
    weights: Range<usize>,
    averaged_weights: Range<usize>,
    /// The averaged weights after the best epoch. Empty without early stopping.
    best_weights: Range<usize>,
}

impl DeepArLearner {
    pub fn open(job: &JobContext<'_>) -> Result<Self, LearnError> {
        let settings: DeepArSettings = job.settings()?;
        settings.quantiles()?;
        let (config, train, test) = load_training_data(job, &settings)?;

        let running_totals = train.series.iter().scan(0, |sum, (series, _)| {
            *sum += series.length.saturating_sub(config.horizon).max(1) as u64;
            Some(*sum)
        });
        let cumulative_windows: Vec<_> = running_totals.collect();
        let network = config.network();
        let batches_to_cover_series =
            (cumulative_windows.len() as u64).div_ceil(settings.mini_batch_size);
        let batches_per_epoch =
            settings.num_batches_per_epoch.unwrap_or(batches_to_cover_series.max(25));

        let size = network.weight_count() + config.category_count() * config.embedding_size;
        let mut layout = StateLayout::default();
        layout.add("progress", &[EpochProgress::SIZE]);
        let weights = layout.add("weights", &[size]);
        layout.add("moments", &[2, size]);
        let averaged_weights = layout.add("average", &[size]);
        let best_weights =
            layout.add("best", &[settings.early_stopping_patience.map_or(0, |_| size)]);

        Ok(Self {
            settings,
            config,
            network,
            train,
            test,
            cumulative_windows,
            batches_per_epoch,
            layout,
            weights,
            averaged_weights,
            best_weights,
        })
    }

    /// Samples `rows` random windows and adds their gradient to `sums`. The last two elements of
    /// `sums` accumulate the loss and the target count. `packed_weights` holds the forward and the
    /// transposed matrices.
    pub fn accumulate_gradient(
        &self,
        weights: &[f32],
        packed_weights: &[Vec<RightOperand<'_>>; 2],
        rows: usize,
        rng: &mut SeededRng,
        sums: &mut [f32],
    ) -> Result<(), LearnError> {
        let config = &self.config;
        let embeddings_start = self.network.weight_count();
        let sample_window = |_| {
            let window = rng.below(self.cumulative_windows[self.cumulative_windows.len() - 1]);
            let series = self.cumulative_windows.partition_point(|end| *end <= window);
            let split = (self.cumulative_windows[series] - window) as usize;
            self.train.read_range(series, config.window_range(split)).map(|series| (series, split))
        };
        let sampled_slices = (0..rows).map(sample_window).collect::<Result<Vec<_>, _>>()?;
        let windows: Vec<_> = sampled_slices
            .iter()
            .map(|(series, split)| ForecastWindow::new(config, series, *split))
            .collect();

        let time_steps = config.context + config.horizon;
        let mut loss = 0.0;
        let mut count = 0.0;
        let mut tape = ActivationTape::new(&self.network, rows, time_steps);
        tape.sample_dropout(self.settings.dropout_rate, rng);
        for time in 0..time_steps {
            for (row, window) in windows.iter().enumerate() {
                window.write_features(
                    time,
                    &weights[embeddings_start..],
                    tape.features_mut(time, row),
                );
            }
            tape.forward(&packed_weights[0], time);
            for (row, window) in windows.iter().enumerate() {
                let target = window.target(time);
                let outputs = tape.outputs_mut(time, row);
                if target.is_nan()
                    || time < config.context && window.observed_count < MIN_OBSERVED_CONTEXT
                {
                    outputs.fill(0.0);
                } else {
                    loss += config.likelihood.loss(outputs, window.scaling, target);
                    count += 1.0;
                }
            }
        }

        let embedding_gradients =
            tape.backward(&packed_weights[1], config.embedding_feature_count(), sums);
        let embedding_ranges =
            windows.iter().flat_map(|window| config.embedding_ranges(&window.series.cat));
        for (range, gradient) in
            embedding_ranges.zip(embedding_gradients.chunks_exact(config.embedding_size))
        {
            add_scaled(&mut sums[embeddings_start..][range], 1.0, gradient);
        }
        add_scaled(&mut sums[weights.len()..], 1.0, &[loss as f32, count]);
        Ok(())
    }
}

impl Learner for DeepArLearner {
    fn reports(&self) -> Vec<ChannelReport> {
        [&self.train].into_iter().chain(&self.test).map(|dataset| dataset.report.clone()).collect()
    }

    fn digest(&self) -> String {
        self.train.digest.clone()
    }

    fn layout(&self) -> &StateLayout {
        &self.layout
    }

    /// Initializes the network. The embeddings stay zero, so that a category without series is
    /// neutral.
    fn initialize_state(&self, state: &mut [f32]) -> Result<(), LearnError> {
        let rng = &mut SeededRng::new(self.config.seed, "weights", &[]);
        self.network.initialize(&mut state[self.weights.clone()], rng);
        Ok(())
    }

    fn total_steps(&self) -> u64 {
        self.settings.epochs * self.batches_per_epoch
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let weights = &state[self.weights.clone()];
        let batch_size = self.settings.mini_batch_size;
        let packed_weights = [self.network.pack(weights), self.network.pack_transposed(weights)];
        // A lane is a fixed share of the batch. `lanes` runs them across ranks and sums the
        // results.
        let mut gradient = lanes.sum(weights.len() + 2, |lane, sums| {
            let lane_windows = lane.share(0..batch_size);
            let rng_key = [step, lane.index.into()];
            let rng = &mut SeededRng::new(self.config.seed, "windows", &rng_key);
            lane_windows.clone().step_by(WINDOWS_PER_PASS).try_for_each(|first| {
                self.accumulate_gradient(
                    weights,
                    &packed_weights,
                    WINDOWS_PER_PASS.min((lane_windows.end - first) as usize),
                    rng,
                    sums,
                )
            })
        })?;

        let loss = gradient[weights.len()];
        let count = gradient[weights.len() + 1];
        gradient.truncate(weights.len());
        let loss = (count > 0.0).then(|| loss / count);
        let mut progress = EpochProgress::read(state);
        if let Some(loss) = loss {
            progress.batches += 1.0;
            progress.loss += (loss - progress.loss) / progress.batches;
        }

        let mut metrics = Metrics::new();
        let mut is_best = false;
        if (step + 1).is_multiple_of(self.batches_per_epoch) && progress.batches > 0.0 {
            metrics.insert("train:epoch_loss".into(), progress.loss.into());
            is_best = self.best_weights.is_empty()
                || progress.has_best == 0.0
                || progress.loss < progress.best_loss;
            let (best_loss, epochs_since_best) = if is_best {
                (progress.loss, 0.0)
            } else {
                (progress.best_loss, progress.epochs_since_best + 1.0)
            };
            progress = EpochProgress {
                loss: 0.0,
                batches: 0.0,
                best_loss,
                has_best: 1.0,
                epochs_since_best,
            };
        }

        let apply = move |state: &mut [f32]| {
            progress.write(state);
            let (weights, rest) = state[self.weights.start..].split_at_mut(self.weights.len());
            let (moments, rest) = rest.split_at_mut(2 * weights.len());
            let (averaged_weights, best_weights) = rest.split_at_mut(weights.len());

            let norm = vectorized!(dot(&gradient, &gradient)).sqrt();
            // Learning rate, gradient scale (which averages and clips) and weight decay.
            let rates = [
                self.settings.learning_rate,
                1.0 / count.max(norm / MAX_GRADIENT_NORM).max(1.0),
                0.0,
            ];
            AdamStep::new(AdamStep::BETAS, step).update(weights, moments, &gradient, rates);

            let averaging_rate = (20.0 / (step + 20) as f32).max(0.005);
            averaged_weights
                .iter_mut()
                .zip(weights)
                .for_each(|(mean, weight)| *mean += averaging_rate * (*weight - *mean));
            if is_best && !best_weights.is_empty() {
                best_weights.copy_from_slice(averaged_weights);
            }
        };

        let epoch = (step + 1) as f64 / self.batches_per_epoch as f64;
        Ok(StepOutcome {
            loss: loss.map(f64::from),
            metrics,
            ..StepOutcome::new(batch_size, epoch, apply)
        })
    }

    fn is_done(&self, state: &[f32]) -> bool {
        self.settings
            .early_stopping_patience
            .is_some_and(|it| EpochProgress::read(state).epochs_since_best >= it as f32)
    }

    fn finish(
        &self,
        state: &[f32],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<TrainedModel, LearnError> {
        let progress = EpochProgress::read(state);
        let config = &self.config;
        let has_best = progress.has_best > 0.0;
        let weights = if has_best && !self.best_weights.is_empty() {
            &self.best_weights
        } else {
            &self.averaged_weights
        };
        let mut weights = &state[weights.clone()];
        let forecaster = Forecaster::new(config, weights);

        let levels = self.settings.quantiles()?;
        let samples = self.settings.num_eval_samples;
        let test_metrics = self
            .test
            .as_ref()
            .map(|test| evaluate(config, &forecaster, test, &levels, samples, lanes));
        let mut metrics = test_metrics.transpose()?.unwrap_or_default();
        metrics.insert(
            "train:final_loss".into(),
            if has_best { progress.best_loss } else { progress.loss }.into(),
        );

        let charts =
            plot_forecasts(config, &forecaster, self.test.as_ref().unwrap_or(&self.train))?;
        let tensors = super::model::tensor_shapes(config).into_iter().map(|(name, dimensions)| {
            let values = weights.split_off(..dimensions[0] * dimensions[1]).unwrap_or_default();
            Tensor::new(&name, &dimensions, values)
        });
        Ok(TrainedModel {
            tensors: tensors.collect(),
            parameters: serde_json::json!(config),
            metrics,
            charts,
        })
    }
}
