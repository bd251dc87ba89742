//! Tree-structured Parzen estimators (Bergstra et al., 2011): the next point is one where the best trials are
//! dense and the others are not. The time is linear in the number of trials.

use std::collections::BTreeSet;

use crate::cube::{Cube, Sample, bits};
use crate::random::Random;

const GOOD_MAX: usize = 25;
const CANDIDATES: usize = 48;

/// Proposes the next point. `samples` must not be empty. Pending points count as bad ones, which
/// keeps parallel trials apart.
pub fn propose(
    cube: &Cube,
    samples: &[Sample],
    pending: &[Vec<f64>],
    tried: &BTreeSet<Vec<u64>>,
    random: &mut Random,
) -> Vec<f64> {
    let mut sorted: Vec<_> = samples.iter().collect();
    // Losses on other data are not comparable, so foreign trials count only until this search has
    // enough of its own.
    let is_foreign = |sample: &Sample| sample.point.last() != Some(&0.0);
    if sorted.iter().filter(|sample| !is_foreign(sample)).count() >= GOOD_MAX {
        sorted.retain(|sample| !is_foreign(sample));
    }

    sorted.sort_by(|a, b| a.loss.total_cmp(&b.loss));
    let good_count = sorted.len().div_ceil(10).min(GOOD_MAX);
    let points: Vec<_> = sorted.iter().map(|it| &it.point).chain(pending).collect();
    let (good, bad) = points.split_at(good_count);

    let kernel = Kernel::of(cube, good);
    let mut best_score = f64::NEG_INFINITY;
    let mut best_point = cube.random(random);
    for _ in 0..CANDIDATES {
        // Better trials are chosen more often.
        let centre = good[random.below(good.len()).min(random.below(good.len()))];
        let point = kernel.draw(centre, random);
        let score = kernel.log_density(good, &point) - kernel.log_density(bad, &point);
        if score > best_score && !tried.contains(&bits(&point)) {
            best_score = score;
            best_point = point;
        }
    }
    best_point
}

/// A kernel that is Gaussian on numeric axes. On categorical axes, it keeps the category or redraws
/// it.
struct Kernel<'a> {
    cube: &'a Cube<'a>,
    /// For each axis, the standard deviation (numeric) or the probability of a redraw
    /// (categorical).
    widths: Vec<f64>,
}

impl<'a> Kernel<'a> {
    fn of(cube: &'a Cube<'a>, good: &[&Vec<f64>]) -> Self {
        let (count, axes) = (good.len() as f64, cube.axes.len() as f64);
        let width = |axis: usize| {
            if cube.is_categorical(axis) {
                return 1.0 / (axes + 1.0);
            }
            let mean = good.iter().map(|point| point[axis]).sum::<f64>() / count;
            let squares = good.iter().map(|point| (point[axis] - mean).powi(2)).sum::<f64>();
            let least = cube.axes[axis].count().map_or(0.0, |count| 0.4 / count as f64);
            // Scott's rule.
            ((squares / count).sqrt() * count.powf(-1.0 / (axes + 4.0))).max(least).max(0.01)
        };
        Self { cube, widths: (0..cube.axes.len()).map(width).collect() }
    }

    fn draw(&self, centre: &[f64], random: &mut Random) -> Vec<f64> {
        self.cube.point(|axis| match self.cube.is_categorical(axis) {
            true if centre[axis] < 0.0 || random.uniform() < self.widths[axis] => random.uniform(),
            true => centre[axis],
            false => centre[axis] + self.widths[axis] * random.normal(),
        })
    }

    /// Returns the log density, up to a constant. The uniform distribution counts as one more
    /// centre.
    fn log_density(&self, centres: &[&Vec<f64>], point: &[f64]) -> f64 {
        let axes = self.widths.iter().enumerate();
        // For each axis: the height of the kernel at its centre, and at another category.
        let heights: Vec<_> = axes
            .map(|(axis, width)| match self.cube.axes[axis].count() {
                Some(count) if self.cube.is_categorical(axis) => {
                    (((1.0 - width) * count as f64 + width).ln(), Some(width.ln()))
                }
                _ => (-(width * std::f64::consts::TAU.sqrt()).ln(), None),
            })
            .collect();

        let term = |centre: &&Vec<f64>| {
            let along = |(axis, &(same, other)): (usize, &(f64, Option<f64>))| match other {
                Some(other) if centre[axis] != point[axis] => other,
                _ => same - 0.5 * ((centre[axis] - point[axis]) / self.widths[axis]).powi(2),
            };
            heights.iter().enumerate().map(along).sum::<f64>().exp()
        };
        centres.iter().map(term).sum::<f64>().ln_1p()
    }
}
