//! Draws paths of the future, and sums them up.

use ops::Factor;

use super::likelihood::Likelihood;
use super::network::{Network, Tape};
use super::series::Series;
use super::window::{Shape, Window};
use crate::random::Random;

/// The paths that go through the network together.
const PATHS: usize = 120;

pub(super) struct Forecaster<'a> {
    shape: &'a Shape,
    network: Network,
    factors: Vec<Factor<'a>>,
    embeddings: &'a [f32],
}

impl<'a> Forecaster<'a> {
    pub fn new(shape: &'a Shape, weights: &'a [f32]) -> Self {
        let network = shape.network();
        Self {
            shape,
            factors: network.pack(weights),
            embeddings: &weights[network.weights()..],
            network,
        }
    }

    /// Forecasts the values from `split` on. The random numbers depend only on the model and on the series.
    pub fn forecast(&self, series: &Series, split: usize, samples: usize) -> Forecast {
        let (&Shape { context, horizon, likelihood, seed, .. }, factors) =
            (self.shape, &self.factors);
        let (window, mut past) =
            (Window::new(self.shape, series, split), Tape::new(&self.network, 1, 1));
        for time in 0..context {
            window.features(time, self.embeddings, past.features(time, 0));
            past.forward(factors, time);
        }
        let place = [split as u64, window.scaling.centre.to_bits(), window.scaling.scale.to_bits()];
        let mut random = Random::new(seed, "forecast", &place);
        let drawn = if likelihood == Likelihood::DeterministicL1 { 1 } else { samples };
        let (mut paths, mut shared) =
            (vec![0.0; drawn * horizon], vec![0.0; self.shape.features()]);
        for paths in paths.chunks_mut(PATHS * horizon) {
            let mut tape = past.repeated(paths.len() / horizon);
            for time in 0..horizon {
                window.features(context + time, self.embeddings, &mut shared);
                for (row, path) in paths.chunks_exact(horizon).enumerate() {
                    let features = tape.features(time, row);
                    features.copy_from_slice(&shared);
                    window.follow(&path[..time], features);
                }
                tape.forward(factors, time);
                for (row, path) in paths.chunks_exact_mut(horizon).enumerate() {
                    path[time] =
                        likelihood.sample(tape.outputs(time, row), window.scaling, &mut random);
                }
            }
        }
        Forecast::new(paths.repeat(samples / drawn), horizon)
    }
}

pub(super) struct Forecast {
    /// One path after another.
    pub paths: Vec<f32>,
    /// The samples of each time, in rising order.
    sorted: Vec<Vec<f32>>,
}

impl Forecast {
    fn new(paths: Vec<f32>, horizon: usize) -> Self {
        let of_time = |time: usize| {
            let mut samples: Vec<f32> = paths[time..].iter().step_by(horizon).copied().collect();
            samples.sort_unstable_by(f32::total_cmp);
            samples
        };
        Self { sorted: (0..horizon).map(of_time).collect(), paths }
    }

    pub fn mean(&self) -> Vec<f32> {
        let sum = |samples: &[f32]| samples.iter().copied().map(f64::from).sum::<f64>();
        self.sorted.iter().map(|samples| (sum(samples) / samples.len() as f64) as f32).collect()
    }

    /// The sample nearest to the level, so that counts stay whole.
    pub fn quantile(&self, level: f64) -> Vec<f32> {
        let rank = |count: usize| {
            libm::round(level * (count + 1) as f64).clamp(1.0, count as f64) as usize
        };
        self.sorted.iter().map(|samples| samples[rank(samples.len()) - 1]).collect()
    }
}
