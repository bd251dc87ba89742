//! Samples future paths from a DeepAR model, and summarizes them as means and quantiles.

use ops::RightOperand;

use super::likelihood::Likelihood;
use super::network::{ActivationTape, LstmNetwork};
use super::series::TimeSeries;
use super::window::{DeepArConfig, ForecastWindow};
use crate::random::SeededRng;

/// Number of sample paths that run through the network together.
const PATHS_PER_BATCH: usize = 120;

pub(super) struct Forecaster<'a> {
    shape: &'a DeepArConfig,
    network: LstmNetwork,
    packed_weights: Vec<RightOperand<'a>>,
    embeddings: &'a [f32],
}

impl<'a> Forecaster<'a> {
    pub fn new(config: &'a DeepArConfig, weights: &'a [f32]) -> Self {
        let network = config.network();
        Self {
            shape: config,
            packed_weights: network.pack(weights),
            embeddings: &weights[network.weight_count()..],
            network,
        }
    }

    /// Forecasts the values from `split` onward. The random numbers depend only on the model and
    /// the series.
    pub fn forecast(&self, series: &TimeSeries, split: usize, samples: usize) -> Forecast {
        let &DeepArConfig { context, horizon, likelihood, seed, .. } = self.shape;
        let packed_weights = &self.packed_weights;
        let window = ForecastWindow::new(self.shape, series, split);
        // One batch row, keeping only the latest time step.
        let mut context_tape = ActivationTape::new(&self.network, 1, 1);
        for time in 0..context {
            window.write_features(time, self.embeddings, context_tape.features_mut(time, 0));
            context_tape.forward(packed_weights, time);
        }

        let rng_key =
            [split as u64, window.scaling.centre.to_bits(), window.scaling.scale.to_bits()];
        let mut rng = SeededRng::new(seed, "forecast", &rng_key);
        let path_count = if likelihood == Likelihood::DeterministicL1 { 1 } else { samples };
        let mut paths = vec![0.0; path_count * horizon];
        let mut shared_features = vec![0.0; self.shape.feature_count()];

        for paths in paths.chunks_mut(PATHS_PER_BATCH * horizon) {
            let mut tape = context_tape.broadcast(paths.len() / horizon);
            for time in 0..horizon {
                window.write_features(context + time, self.embeddings, &mut shared_features);
                for (row, path) in paths.chunks_exact(horizon).enumerate() {
                    let features = tape.features_mut(time, row);
                    features.copy_from_slice(&shared_features);
                    window.apply_sampled_path(&path[..time], features);
                }
                tape.forward(packed_weights, time);
                for (row, path) in paths.chunks_exact_mut(horizon).enumerate() {
                    path[time] =
                        likelihood.sample(tape.outputs_mut(time, row), window.scaling, &mut rng);
                }
            }
        }

        // A deterministic model has only one path, which is repeated for every sample.
        Forecast::new(paths.repeat(samples / path_count), horizon)
    }
}

pub(super) struct Forecast {
    /// The sample paths, as a row-major `[samples, horizon]` matrix.
    pub paths: Vec<f32>,
    /// The samples for each time step, in ascending order.
    sorted_samples: Vec<Vec<f32>>,
}

impl Forecast {
    fn new(paths: Vec<f32>, horizon: usize) -> Self {
        let sorted_at = |time: usize| {
            let mut samples: Vec<f32> = paths[time..].iter().step_by(horizon).copied().collect();
            samples.sort_unstable_by(f32::total_cmp);
            samples
        };
        Self { sorted_samples: (0..horizon).map(sorted_at).collect(), paths }
    }

    pub fn mean(&self) -> Vec<f32> {
        let sum = |samples: &[f32]| samples.iter().copied().map(f64::from).sum::<f64>();
        self.sorted_samples
            .iter()
            .map(|samples| (sum(samples) / samples.len() as f64) as f32)
            .collect()
    }

    /// Returns the nearest-rank quantile at each step. Not interpolating means that counts stay
    /// integers.
    pub fn quantile(&self, level: f64) -> Vec<f32> {
        let rank = |count: usize| {
            libm::round(level * (count + 1) as f64).clamp(1.0, count as f64) as usize
        };
        self.sorted_samples.iter().map(|samples| samples[rank(samples.len()) - 1]).collect()
    }
}
