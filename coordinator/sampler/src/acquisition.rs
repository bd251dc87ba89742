//! Finds the point where a Gaussian process expects the largest improvement.

use std::collections::BTreeSet;
use std::f64::consts::{SQRT_2, TAU};

use api_job::space::ParameterRange;

use crate::cube::{UnitCube, point_key};
use crate::gaussian_process::GaussianProcess;
use crate::random::SplitMix64;

/// A Gaussian process is least certain at the edges and would favour them, but users centre their
/// ranges on the values that they expect to be good. Edges therefore get this penalty, divided by
/// the number of trials so that it fades.
const EDGE_PENALTY: f64 = 20.0;

/// Scores random points and neighbours of the best trials, and hill-climbs from the best of both.
pub fn maximize(
    cube: &UnitCube,
    process: &GaussianProcess,
    tried_points: &BTreeSet<Vec<u64>>,
    rng: &mut SplitMix64,
) -> Vec<f64> {
    // Rank the trials by predicted rather than observed loss. Predictions are noise-free. They also
    // work for trials from other searches, which must first be moved to the nearest valid point.
    let valid_points = process.points().iter().map(|point| cube.snapped_point(|axis| point[axis]));
    let ranked_points =
        sort_best_first(valid_points.map(|point| (-process.mean(&point), point)).collect());
    let best_loss = -ranked_points[0].0;

    let score = |point: Vec<f64>| {
        if tried_points.contains(&point_key(&point)) {
            return (f64::NEG_INFINITY, point);
        }
        let (mean, deviation) = process.predict(&point);
        let numeric_axes = (0..cube.axes.len()).filter(|axis| !cube.is_categorical(*axis));
        let off_centre = numeric_axes.map(|axis| (2.0 * point[axis] - 1.0).powi(2)).sum::<f64>();
        let penalty = EDGE_PENALTY * off_centre / process.points().len() as f64;
        (deviation.ln() + log_expected_improvement((best_loss - mean) / deviation) - penalty, point)
    };

    let global_candidates =
        sort_best_first((0..300).map(|_| score(cube.random_point(rng))).collect());
    // Perturb one of the five best trials, with a log-uniform radius between 0.003 and 0.3.
    let mut neighbour = || {
        let centre = &ranked_points[rng.below(ranked_points.len().min(5))].1;
        let radius = 0.3 * 0.01_f64.powf(rng.uniform());
        cube.snapped_point(|axis| match cube.is_categorical(axis) {
            true if rng.uniform() < radius => rng.uniform(),
            true => centre[axis],
            false => centre[axis] + radius * rng.normal(),
        })
    };
    let local_candidates = sort_best_first((0..100).map(|_| score(neighbour())).collect());

    let starts = global_candidates.into_iter().take(3).chain(local_candidates.into_iter().take(2));
    sort_best_first(starts.map(|start| hill_climb(cube, start, &score, rng)).collect())
        .swap_remove(0)
        .1
}

/// A score (higher is better) and its point.
type ScoredPoint = (f64, Vec<f64>);

fn sort_best_first(mut points: Vec<ScoredPoint>) -> Vec<ScoredPoint> {
    points.sort_by(|a, b| b.0.total_cmp(&a.0));
    points
}

/// Changes one coordinate at a time. A step grows if it helps, and otherwise reverses and shrinks.
fn hill_climb(
    cube: &UnitCube,
    mut best: ScoredPoint,
    score: &impl Fn(Vec<f64>) -> ScoredPoint,
    rng: &mut SplitMix64,
) -> ScoredPoint {
    let mut steps = vec![0.05_f64; cube.axes.len()];
    // Aim for about 600 evaluations, in 8 to 24 sweeps over the axes.
    for _ in 0..(600 / cube.axes.len()).clamp(8, 24) {
        for (axis, step) in steps.iter_mut().enumerate() {
            let current = best.1[axis];
            let mut point = best.1.clone();
            point[axis] = match cube.axes[axis] {
                ParameterRange::Categories(_) => cube.snap(axis, rng.uniform()),
                // If the step is too small to change an integer, move to the adjacent integer.
                ParameterRange::Numbers(range)
                    if range.is_integer && cube.snap(axis, current + *step) == current =>
                {
                    range.position(
                        (range.number_at(current) + step.signum()).clamp(range.min, range.max),
                    )
                }
                ParameterRange::Numbers(_) => cube.snap(axis, current + *step),
            };
            match (point[axis] != current)
                .then(|| score(point))
                .filter(|candidate| candidate.0 > best.0)
            {
                Some(candidate) => (best, *step) = (candidate, *step * 1.5),
                None => *step *= -0.6,
            }
        }
    }
    best
}

/// Returns the logarithm of the expected value of `max(0, z + X)` for a standard normal `X`. The
/// logarithm keeps a usable gradient where the value itself would underflow to 0.
fn log_expected_improvement(z: f64) -> f64 {
    let log_density = -0.5 * (z * z + TAU.ln());
    match z > -25.0 {
        true => (log_density.exp() + 0.5 * z * libm::erfc(-z / SQRT_2)).ln(),
        // An asymptotic approximation for very negative `z`.
        false => log_density - (z * z + 3.0).ln(),
    }
}
