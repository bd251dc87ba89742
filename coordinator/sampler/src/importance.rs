//! Estimates how much each hyperparameter affects the objective.

use api_job::space::{SampledTrial, SearchSpace};

use crate::cube::UnitCube;
use crate::gaussian_process::{GaussianProcess, MAX_GP_SAMPLES};
use crate::random::SplitMix64;

const MIN_SAMPLES: usize = 5;

/// Returns each parameter's share of the objective's variation, largest first. The list is empty
/// until five trials have results that are not all equal. The trials must belong to this space.
///
/// The shares are the total Sobol indices of a Gaussian process, so they include interactions. They add up to 1.
pub fn importance(space: &SearchSpace, trials: &[SampledTrial]) -> Vec<(String, f64)> {
    let cube = UnitCube::new(space);
    let mut rng = SplitMix64::new(0, 0);

    let mut samples: Vec<_> = trials.iter().filter_map(|trial| cube.observation(trial)).collect();
    // If there are too many samples, keep the earliest ones, which cover the space best, and a
    // random subset of the rest.
    if let Some(later_samples) = samples.get_mut(MAX_GP_SAMPLES / 2..) {
        rng.shuffle(later_samples);
    }
    samples.truncate(MAX_GP_SAMPLES);
    if samples.len() < MIN_SAMPLES || samples.iter().all(|it| it.loss == samples[0].loss) {
        return Vec::new();
    }

    let process = GaussianProcess::fit(&cube, &samples);
    let mut effects = vec![0.0; cube.axes.len()];
    // Aim for about 4,000 evaluations, from 100 to 500 random points.
    for _ in 0..(4000 / effects.len().max(1)).clamp(100, 500) {
        let point = cube.random_point(&mut rng);
        let mean = process.mean(&point);
        for (axis, effect) in effects.iter_mut().enumerate() {
            let mut perturbed_point = point.clone();
            perturbed_point[axis] = cube.snap(axis, rng.uniform());
            *effect += (process.mean(&perturbed_point) - mean).powi(2);
        }
    }

    let total: f64 = effects.iter().sum();
    let shares = space.ranges().keys().cloned().zip(effects.iter().map(|effect| effect / total));
    let mut shares: Vec<_> = shares.filter(|(_, share)| share.is_finite()).collect();
    shares.sort_by(|a, b| b.1.total_cmp(&a.1));
    shares
}
