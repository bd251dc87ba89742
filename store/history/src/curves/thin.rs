//! Leaves out points without hiding spikes or NaN.

use super::selection::THINNED_MIN;
use super::types::Point;

/// At most `max` of the points, in their order: the first, the last, and of each stretch in between the smallest and
/// the largest finite value and the first other one.
pub(super) fn thin(points: Vec<Point>, max: u32) -> Vec<Point> {
    let max = max.max(THINNED_MIN) as usize;
    if points.len() <= max {
        return points;
    }
    let inner = &points[1..points.len() - 1];
    let per_stretch = if inner.iter().all(|point| point.value.is_finite()) { 2 } else { 3 };
    let stretches = (max - 2) / per_stretch;
    let mut kept = Vec::with_capacity(max);
    kept.push(points[0]);
    let edge = |index: usize| (index as u64 * inner.len() as u64 / stretches as u64) as usize;
    for index in 0..stretches {
        let stretch = &inner[edge(index)..edge(index + 1)];
        const NONE: usize = usize::MAX;
        let (mut min, mut max, mut places) = (f64::INFINITY, f64::NEG_INFINITY, [NONE; 3]);
        for (place, point) in stretch.iter().enumerate() {
            if !point.value.is_finite() {
                places[2] = places[2].min(place);
                continue;
            }
            if point.value < min {
                (min, places[0]) = (point.value, place);
            }
            if point.value >= max {
                (max, places[1]) = (point.value, place);
            }
        }
        if places[0] == places[1] {
            places[1] = NONE;
        }
        places.sort_unstable();
        kept.extend(places.iter().filter_map(|place| stretch.get(*place)));
    }
    kept.push(points[points.len() - 1]);
    kept
}
