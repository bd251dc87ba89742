//! Keeps a search from spending its remaining trials on the last digits of a local minimum.

use crate::cube::{Cube, Sample};
use crate::gaussian_process::GaussianProcess;

/// One in this many trials still refines the best point.
const REFINING: usize = 4;
/// A basin has converged once its three best losses differ by less than this fraction of the
/// typical spread of losses.
const CONVERGED: f64 = 0.001;
/// A basin consists of the points whose correlation with its best point exceeds this value.
const BASIN_CORRELATION: f64 = 0.3;

/// Fits the Gaussian process for the next proposals. If the best trials have converged, most fits
/// treat their basin as filled in, which steers the search to the next best basin.
pub fn fit(cube: &Cube, samples: &[Sample]) -> GaussianProcess {
    let process = GaussianProcess::fit(cube, samples);
    if samples.len().is_multiple_of(REFINING) {
        return process;
    }

    let mut open = samples.to_vec();
    open.sort_by(|a, b| a.loss.total_cmp(&b.loss));
    let (mut filled, spread) = (Vec::new(), open[open.len() * 3 / 4].loss - open[0].loss);
    while let [best, _, third, ..] = &open[..]
        // A warm start's best point may lie outside the ranges or come from other data. It is then
        // a starting point, not a converged minimum.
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
