//! Finds the point where a Gaussian process expects the largest improvement.

use std::collections::BTreeSet;
use std::f64::consts::{SQRT_2, TAU};

use api_job::space::Range;

use crate::cube::{Cube, bits};
use crate::gaussian_process::GaussianProcess;
use crate::random::Random;

/// A Gaussian process is least certain at the edges, but users centre their ranges on the values
/// that they expect to be good. Edges are therefore penalised at first, and the trials soon
/// outweigh the penalty.
const EDGE_PENALTY: f64 = 20.0;

/// Scores random points and neighbours of the best trials, and hill-climbs from the best of both.
pub fn maximize(
    cube: &Cube,
    process: &GaussianProcess,
    tried: &BTreeSet<Vec<u64>>,
    random: &mut Random,
) -> Vec<f64> {
    // Use predicted losses: they are noise-free, and also exist for the valid points nearest to
    // trials from other searches.
    let own = process.points().iter().map(|point| cube.point(|axis| point[axis]));
    let known = best_first(own.map(|point| (-process.mean(&point), point)).collect());
    let best = -known[0].0;

    let score = |point: Vec<f64>| {
        if tried.contains(&bits(&point)) {
            return (f64::NEG_INFINITY, point);
        }
        let (mean, deviation) = process.predict(&point);
        let numbers = (0..cube.axes.len()).filter(|axis| !cube.is_categorical(*axis));
        let outward = numbers.map(|axis| (2.0 * point[axis] - 1.0).powi(2)).sum::<f64>();
        let penalty = EDGE_PENALTY * outward / process.points().len() as f64;
        (deviation.ln() + log_improvement((best - mean) / deviation) - penalty, point)
    };

    let far = best_first((0..300).map(|_| score(cube.random(random))).collect());
    let mut neighbour = || {
        let centre = &known[random.below(known.len().min(5))].1;
        let radius = 0.3 * 0.01_f64.powf(random.uniform());
        cube.point(|axis| match cube.is_categorical(axis) {
            true if random.uniform() < radius => random.uniform(),
            true => centre[axis],
            false => centre[axis] + radius * random.normal(),
        })
    };
    let near = best_first((0..100).map(|_| score(neighbour())).collect());

    let starts = far.into_iter().take(3).chain(near.into_iter().take(2));
    best_first(starts.map(|start| climb(cube, start, &score, random)).collect()).swap_remove(0).1
}

type Scored = (f64, Vec<f64>);

fn best_first(mut points: Vec<Scored>) -> Vec<Scored> {
    points.sort_by(|a, b| b.0.total_cmp(&a.0));
    points
}

/// Changes one coordinate at a time. A step grows if it helps, and otherwise reverses and shrinks.
fn climb(
    cube: &Cube,
    mut best: Scored,
    score: &impl Fn(Vec<f64>) -> Scored,
    random: &mut Random,
) -> Scored {
    let mut steps = vec![0.05_f64; cube.axes.len()];
    for _ in 0..(600 / cube.axes.len()).clamp(8, 24) {
        for (axis, step) in steps.iter_mut().enumerate() {
            let now = best.1[axis];
            let mut point = best.1.clone();
            point[axis] = match cube.axes[axis] {
                Range::Categories(_) => cube.snap(axis, random.uniform()),
                Range::Numbers(it) if it.is_integer && cube.snap(axis, now + *step) == now => {
                    it.position((it.number(now) + step.signum()).clamp(it.min, it.max))
                }
                Range::Numbers(_) => cube.snap(axis, now + *step),
            };
            match (point[axis] != now).then(|| score(point)).filter(|moved| moved.0 > best.0) {
                Some(moved) => (best, *step) = (moved, *step * 1.5),
                None => *step *= -0.6,
            }
        }
    }
    best
}

/// Returns the logarithm of the expected value of `max(0, z + X)` for a standard normal `X`. The
/// logarithm keeps a usable gradient where the value itself would underflow to 0.
fn log_improvement(z: f64) -> f64 {
    let log_density = -0.5 * (z * z + TAU.ln());
    match z > -25.0 {
        true => (log_density.exp() + 0.5 * z * libm::erfc(-z / SQRT_2)).ln(),
        false => log_density - (z * z + 3.0).ln(),
    }
}
