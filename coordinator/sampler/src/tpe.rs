//! Tree-structured Parzen estimators (Bergstra et al., 2011): the next point is one where the best trials are
//! dense and the others are not. The time is linear in the number of trials.

use std::collections::BTreeSet;

use crate::cube::{Observation, UnitCube, point_key};
use crate::random::SplitMix64;

const MAX_GOOD_TRIALS: usize = 25;
const CANDIDATE_COUNT: usize = 48;

/// Proposes the next point. `samples` must not be empty. Pending points count as bad ones, which
/// keeps parallel trials apart.
pub fn propose(
    cube: &UnitCube,
    samples: &[Observation],
    pending: &[Vec<f64>],
    tried_points: &BTreeSet<Vec<u64>>,
    rng: &mut SplitMix64,
) -> Vec<f64> {
    let mut ranked_samples: Vec<_> = samples.iter().collect();
    // A foreign trial comes from another search, and has a nonzero last coordinate. Its loss may
    // not be comparable, so it counts only until this search has enough trials of its own.
    let is_foreign = |sample: &Observation| sample.point.last() != Some(&0.0);
    if ranked_samples.iter().filter(|sample| !is_foreign(sample)).count() >= MAX_GOOD_TRIALS {
        ranked_samples.retain(|sample| !is_foreign(sample));
    }

    ranked_samples.sort_by(|a, b| a.loss.total_cmp(&b.loss));
    let good_count = ranked_samples.len().div_ceil(10).min(MAX_GOOD_TRIALS);
    let points: Vec<_> = ranked_samples.iter().map(|it| &it.point).chain(pending).collect();
    let (good_points, bad_points) = points.split_at(good_count);

    let kernel = ParzenKernel::fit(cube, good_points);
    let mut best_score = f64::NEG_INFINITY;
    let mut best_point = cube.random_point(rng);
    for _ in 0..CANDIDATE_COUNT {
        // Taking the smaller of two random indexes favours better trials.
        let centre = good_points[rng.below(good_points.len()).min(rng.below(good_points.len()))];
        let point = kernel.draw(centre, rng);
        let score =
            kernel.log_density(good_points, &point) - kernel.log_density(bad_points, &point);
        if score > best_score && !tried_points.contains(&point_key(&point)) {
            best_score = score;
            best_point = point;
        }
    }
    best_point
}

/// A kernel that is Gaussian on numeric axes. On categorical axes, it keeps the category or redraws
/// it.
struct ParzenKernel<'a> {
    cube: &'a UnitCube<'a>,
    /// For each axis, the standard deviation (numeric) or the probability of a redraw
    /// (categorical).
    widths: Vec<f64>,
}

impl<'a> ParzenKernel<'a> {
    fn fit(cube: &'a UnitCube<'a>, good_points: &[&Vec<f64>]) -> Self {
        let count = good_points.len() as f64;
        let axis_count = cube.axes.len() as f64;
        let width = |axis: usize| {
            if cube.is_categorical(axis) {
                return 1.0 / (axis_count + 1.0);
            }
            let mean = good_points.iter().map(|point| point[axis]).sum::<f64>() / count;
            let squares = good_points.iter().map(|point| (point[axis] - mean).powi(2)).sum::<f64>();
            let min_width = cube.axes[axis].value_count().map_or(0.0, |count| 0.4 / count as f64);
            // Scott's rule.
            ((squares / count).sqrt() * count.powf(-1.0 / (axis_count + 4.0)))
                .max(min_width)
                .max(0.01)
        };
        Self { cube, widths: (0..cube.axes.len()).map(width).collect() }
    }

    fn draw(&self, centre: &[f64], rng: &mut SplitMix64) -> Vec<f64> {
        self.cube.snapped_point(|axis| match self.cube.is_categorical(axis) {
            // A negative position means that the trial has no valid category on this axis.
            true if centre[axis] < 0.0 || rng.uniform() < self.widths[axis] => rng.uniform(),
            true => centre[axis],
            false => centre[axis] + self.widths[axis] * rng.normal(),
        })
    }

    /// Returns the log density, up to a constant. The uniform distribution counts as one more
    /// centre.
    fn log_density(&self, centres: &[&Vec<f64>], point: &[f64]) -> f64 {
        let axes = self.widths.iter().enumerate();
        // For each axis: the log height of the kernel at its centre and, if the axis is
        // categorical, at any other category.
        let heights: Vec<_> = axes
            .map(|(axis, width)| match self.cube.axes[axis].value_count() {
                Some(count) if self.cube.is_categorical(axis) => {
                    (((1.0 - width) * count as f64 + width).ln(), Some(width.ln()))
                }
                _ => (-(width * std::f64::consts::TAU.sqrt()).ln(), None),
            })
            .collect();

        let density_from_centre = |centre: &&Vec<f64>| {
            let axis_log_density =
                |(axis, &(peak_height, mismatch_height)): (usize, &(f64, Option<f64>))| {
                    match mismatch_height {
                        Some(mismatch_height) if centre[axis] != point[axis] => mismatch_height,
                        _ => {
                            peak_height
                                - 0.5 * ((centre[axis] - point[axis]) / self.widths[axis]).powi(2)
                        }
                    }
                };
            heights.iter().enumerate().map(axis_log_density).sum::<f64>().exp()
        };
        centres.iter().map(density_from_centre).sum::<f64>().ln_1p()
    }
}
