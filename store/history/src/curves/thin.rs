//! Downsamples a curve without hiding spikes or NaN.

use super::selection::MIN_THINNED_POINTS;
use super::types::CurvePoint;

/// Returns at most `max_points` points, in order: the first, the last, and from each bin in between
/// the minimum, the maximum and the first non-finite value.
pub(super) fn thin_points(points: Vec<CurvePoint>, max_points: u32) -> Vec<CurvePoint> {
    let max_points = max_points.max(MIN_THINNED_POINTS) as usize;
    if points.len() <= max_points {
        return points;
    }

    let interior = &points[1..points.len() - 1];
    let points_per_bin = if interior.iter().all(|point| point.value.is_finite()) { 2 } else { 3 };
    let bin_count = (max_points - 2) / points_per_bin;

    let mut thinned = Vec::with_capacity(max_points);
    thinned.push(points[0]);
    let bin_edge =
        |index: usize| (index as u64 * interior.len() as u64 / bin_count as u64) as usize;
    for index in 0..bin_count {
        let bin = &interior[bin_edge(index)..bin_edge(index + 1)];
        const NONE: usize = usize::MAX;
        let mut min = f64::INFINITY;
        let mut max = f64::NEG_INFINITY;
        // The offsets of the minimum, the maximum and the first non-finite value.
        let mut selected_offsets = [NONE; 3];
        for (offset, point) in bin.iter().enumerate() {
            if !point.value.is_finite() {
                selected_offsets[2] = selected_offsets[2].min(offset);
                continue;
            }
            if point.value < min {
                (min, selected_offsets[0]) = (point.value, offset);
            }
            if point.value >= max {
                (max, selected_offsets[1]) = (point.value, offset);
            }
        }

        if selected_offsets[0] == selected_offsets[1] {
            selected_offsets[1] = NONE;
        }
        selected_offsets.sort_unstable();
        thinned.extend(selected_offsets.iter().filter_map(|offset| bin.get(*offset)));
    }

    thinned.push(points[points.len() - 1]);
    thinned
}
