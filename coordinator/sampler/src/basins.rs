//! Keeps a search from spending its remaining trials on the last digits of a local minimum.

use crate::cube::{Observation, UnitCube};
use crate::gaussian_process::GaussianProcess;

/// When the sample count is a multiple of this, the search refines the best point even if it has
/// converged.
const REFINEMENT_PERIOD: usize = 4;
/// A basin has converged once its three best losses differ by less than this fraction of the
/// typical spread of losses.
const CONVERGENCE_THRESHOLD: f64 = 0.001;
/// A basin consists of the points whose correlation with its best point exceeds this value.
const BASIN_CORRELATION: f64 = 0.3;

/// Fits the Gaussian process for the next proposals. If the best trials have converged, most fits
/// replace the losses in their basin with the median loss, which steers the search to the next best
/// basin.
pub fn fit(cube: &UnitCube, samples: &[Observation]) -> GaussianProcess {
    let process = GaussianProcess::fit(cube, samples);
    if samples.len().is_multiple_of(REFINEMENT_PERIOD) {
        return process;
    }

    let mut active_samples = samples.to_vec();
    active_samples.sort_by(|a, b| a.loss.total_cmp(&b.loss));
    let mut basin_samples = Vec::new();
    // The typical spread is the distance from the best loss to the upper quartile.
    let spread = active_samples[active_samples.len() * 3 / 4].loss - active_samples[0].loss;
    while let [best, _, third, ..] = &active_samples[..]
        // A warm start's best point may lie outside the ranges or come from other data. It is then
        // a starting point, not a converged minimum.
        && cube.snapped_point(|axis| best.point[axis]) == best.point
        && third.loss - best.loss < CONVERGENCE_THRESHOLD * spread
        // The best trials must also be at nearly the same point.
        && process.correlation(&best.point, &third.point) > 0.95
    {
        let centre = best.point.clone();
        basin_samples.extend(
            active_samples
                .extract_if(.., |it| process.correlation(&centre, &it.point) > BASIN_CORRELATION),
        );
    }

    // Keep the plain fit if nothing has converged, or too little data remains outside the basins.
    if basin_samples.is_empty()
        || active_samples.len() < 4
        || active_samples[0].loss == active_samples[active_samples.len() - 1].loss
    {
        return process;
    }

    let median_loss = active_samples[active_samples.len() / 2].loss;
    active_samples.extend(
        basin_samples.into_iter().map(|sample| Observation { loss: median_loss, ..sample }),
    );
    GaussianProcess::fit(cube, &active_samples)
}
