//! Estimates how much each hyperparameter affects the objective.

use api_job::space::{Space, Trial};

use crate::cube::Cube;
use crate::gaussian_process::{GaussianProcess, SAMPLES_MAX};
use crate::random::Random;

const SAMPLES_MIN: usize = 5;

/// Returns each parameter's share of the objective's variation, largest first. The list is empty
/// until five trials have results that are not all equal. The trials must belong to this space.
///
/// The shares are the total Sobol indices of a Gaussian process, so they include interactions. They add up to 1.
pub fn importance(space: &Space, trials: &[Trial]) -> Vec<(String, f64)> {
    let cube = Cube::new(space);
    let mut random = Random::new(0, 0);

    let mut samples: Vec<_> = trials.iter().filter_map(|trial| cube.sample(trial)).collect();
    // The first trials cover the space best.
    if let Some(later) = samples.get_mut(SAMPLES_MAX / 2..) {
        random.shuffle(later);
    }
    samples.truncate(SAMPLES_MAX);
    if samples.len() < SAMPLES_MIN || samples.iter().all(|it| it.loss == samples[0].loss) {
        return Vec::new();
    }

    let process = GaussianProcess::fit(&cube, &samples);
    let mut effects = vec![0.0; cube.axes.len()];
    for _ in 0..(4000 / effects.len().max(1)).clamp(100, 500) {
        let point = cube.random(&mut random);
        let mean = process.mean(&point);
        for (axis, effect) in effects.iter_mut().enumerate() {
            let mut changed = point.clone();
            changed[axis] = cube.snap(axis, random.uniform());
            *effect += (process.mean(&changed) - mean).powi(2);
        }
    }

    let total: f64 = effects.iter().sum();
    let shares = space.ranges().keys().cloned().zip(effects.iter().map(|effect| effect / total));
    let mut shares: Vec<_> = shares.filter(|(_, share)| share.is_finite()).collect();
    shares.sort_by(|a, b| b.1.total_cmp(&a.1));
    shares
}
