//! Keeps a search from spending its remaining trials on the last digits of a local minimum.

use crate::cube::{Cube, Sample};
use crate::gaussian_process::GaussianProcess;

/// One of so many trials still refines the best point.
const REFINING: usize = 4;
/// The three best trials of a basin differ by less than this share of the usual spread of the losses.
const CONVERGED: f64 = 0.001;
/// A basin has the points that correlate so much with its best one.
const BASIN_CORRELATION: f64 = 0.3;

/// A process for the next proposals. If the best trials have converged, it mostly sees their basin as filled up, and so
/// leads to the next best one.
pub fn fit(cube: &Cube, samples: &[Sample]) -> GaussianProcess {
    let process = GaussianProcess::fit(cube, samples);
    if samples.len().is_multiple_of(REFINING) {
        return process;
    }
    let mut open = samples.to_vec();
    open.sort_by(|a, b| a.loss.total_cmp(&b.loss));
    let (mut filled, spread) = (Vec::new(), open[open.len() * 3 / 4].loss - open[0].loss);
    while let [best, _, third, ..] = &open[..]
        // The best point of a warm start may be outside the ranges, or of other data. Then it is no end, but a start.
        && cube.point(|axis| best.point[axis]) == best.point
        && third.loss - best.loss < CONVERGED * spread
        && process.correlation(&best.point, &third.point) > 0.95
    {
        let centre = best.point.clone();
        filled.extend(
            open.extract_if(.., |it| process.correlation(&centre, &it.point) > BASIN_CORRELATION),
        );
    }
    if filled.is_empty() || open.len() < 4 || open[0].loss == open[open.len() - 1].loss {
        return process;
    }
    let level = open[open.len() / 2].loss;
    open.extend(filled.into_iter().map(|sample| Sample { loss: level, ..sample }));
    GaussianProcess::fit(cube, &open)
}
