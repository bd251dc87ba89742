//! The mean and the range of several curves, computed from all their points.
//!
//! The x axis is cut into stretches of one width. Each curve is first reduced to its stretches, so the curves need not be in
//! memory together, and each has the same weight, however often it has logged.

use std::collections::BTreeMap;

use super::types::{Curve, Gap, Point};

/// What one curve or several have in a stretch of the x axis.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Stretch {
    /// Its number on the axis.
    pub place: i64,
    /// The mean x of its points.
    pub x: f64,
    /// The mean of the finite values; NaN if there are none.
    pub mean: f64,
    /// The smallest finite value.
    pub low: f64,
    /// The largest one.
    pub high: f64,
    /// The number of points or curves in the mean.
    pub count: u64,
    /// Whether NaN or an infinite value was left out.
    pub is_partial: bool,
    /// Whether points may be missing after it.
    pub precedes_gap: bool,
}

impl Stretch {
    fn new(place: i64, x: f64) -> Self {
        let (mean, low, high) = (f64::NAN, f64::NAN, f64::NAN);
        Self { place, x, mean, low, high, count: 0, is_partial: false, precedes_gap: false }
    }

    fn add(&mut self, value: f64, (low, high): (f64, f64)) {
        self.count += 1;
        self.mean = mean_with(self.mean, value, self.count);
        (self.low, self.high) = (self.low.min(low), self.high.max(high));
    }
}

/// The mean after value number `count`. A sum could overflow.
fn mean_with(mean: f64, value: f64, count: u64) -> f64 {
    if count == 1 { value } else { mean + (value / count as f64 - mean / count as f64) }
}

/// The x of a point: the milliseconds since `origin_ms`, or without it the step.
pub fn x_of(point: &Point, origin_ms: Option<u64>) -> i64 {
    origin_ms.map_or(point.step, |origin| point.time_ms.wrapping_sub(origin) as i64)
}

/// The stretches in which a curve has points, in their order. `gaps`: those of its run.
pub fn stretches(curve: &Curve, gaps: &[Gap], origin_ms: Option<u64>, width: i64) -> Vec<Stretch> {
    let mut found = BTreeMap::new();
    for (index, point) in curve.points.iter().enumerate() {
        let x = x_of(point, origin_ms);
        let place = x.div_euclid(width.max(1));
        let (stretch, points) = found.entry(place).or_insert((Stretch::new(place, 0.0), 0));
        *points += 1;
        stretch.x = mean_with(stretch.x, x as f64, *points);
        match point.value.is_finite() {
            true => stretch.add(point.value, (point.value, point.value)),
            false => stretch.is_partial = true,
        }
        let next = curve.points.get(index + 1);
        stretch.precedes_gap |= gaps.iter().any(|gap| gap.follows(curve, point, next));
    }
    found.into_values().map(|(stretch, _)| stretch).collect()
}

/// Joins curves whose stretches have the same width. Between two of its stretches a curve counts with the straight line
/// from one to the other. It does not count before its first point, after its last one, in a gap, or where it is NaN.
pub fn band(curves: &[Vec<Stretch>]) -> Vec<Stretch> {
    let mut places = BTreeMap::new();
    for own in curves.iter().flatten() {
        let (x, count) = places.entry(own.place).or_insert((0.0, 0));
        *count += 1;
        *x = mean_with(*x, own.x, *count);
    }
    let join = |(place, (x, _))| {
        let mut all = Stretch { precedes_gap: true, ..Stretch::new(place, x) };
        for curve in curves {
            let (before, rest) = curve.split_at(curve.partition_point(|own| own.place < place));
            match (before.last(), rest.first()) {
                (_, Some(own)) if own.place == place => {
                    if own.count > 0 {
                        all.add(own.mean, (own.low, own.high));
                    }
                    all.is_partial |= own.is_partial;
                    all.precedes_gap &= own.precedes_gap;
                }
                (Some(from), Some(to)) if !from.precedes_gap && from.count.min(to.count) > 0 => {
                    let share = if to.x > from.x { (x - from.x) / (to.x - from.x) } else { 0.0 };
                    let value = from.mean * (1.0 - share) + to.mean * share;
                    all.add(value, (value, value));
                    all.precedes_gap = false;
                }
                _ => {}
            }
        }
        all
    };
    places.into_iter().map(join).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reduced(points: &[(i64, f64)], gaps: &[Gap], width: i64) -> Vec<Stretch> {
        let point = |&(step, value): &(i64, f64)| Point {
            step,
            time_ms: step.unsigned_abs(),
            value,
            ..Point::default()
        };
        let curve = Curve { points: points.iter().map(point).collect(), ..Curve::default() };
        stretches(&curve, gaps, None, width)
    }

    fn figures(band: &[Stretch]) -> Vec<(f64, f64, f64, f64, u64)> {
        band.iter().map(|it| (it.x, it.mean, it.low, it.high, it.count)).collect()
    }

    #[test]
    fn every_curve_has_the_same_weight_and_spikes_are_in_the_range() {
        let often = reduced(&[(0, 1.0), (1, 1.0), (2, 9.0), (3, 1.0)], &[], 4);
        let once = reduced(&[(2, 5.0)], &[], 4);
        assert_eq!(figures(&band(&[often, once])), [(1.75, 4.0, 1.0, 9.0, 2)]);
    }

    #[test]
    fn a_curve_counts_between_its_points_but_not_beyond_them() {
        let short = reduced(&[(4, 8.0), (0, 0.0)], &[], 1);
        let long = reduced(&[(-1, 4.0), (1, 4.0), (5, 4.0)], &[], 1);
        let expected = [
            (-1.0, 4.0, 4.0, 4.0, 1),
            (0.0, 2.0, 0.0, 4.0, 2),
            (1.0, 3.0, 2.0, 4.0, 2),
            (4.0, 6.0, 4.0, 8.0, 2),
            (5.0, 4.0, 4.0, 4.0, 1),
        ];
        assert_eq!(figures(&band(&[short, long])), expected);
    }

    #[test]
    fn nothing_is_invented_in_a_gap_or_beside_nan() {
        let gap = Gap { from_ms: Some(0), to_ms: Some(4), ..Gap::default() };
        let lost = reduced(&[(0, 9.0), (4, 9.0)], &[gap], 1);
        let diverged = reduced(&[(0, 6.0), (4, f64::NAN)], &[], 1);
        let steady = reduced(&[(0, 3.0), (2, 3.0), (4, 3.0)], &[], 1);
        assert!(band(std::slice::from_ref(&lost))[0].precedes_gap);
        let all = band(&[lost, diverged, steady]);
        let found: Vec<_> = all.iter().map(|it| (it.mean, it.count, it.is_partial)).collect();
        assert_eq!(found, [(6.0, 3, false), (3.0, 1, false), (6.0, 2, true)]);
    }

    #[test]
    fn the_mean_of_huge_values_is_finite() {
        let huge = reduced(&[(0, f64::MAX), (1, -f64::MAX)], &[], 2);
        assert_eq!(huge[0].mean, 0.0);
    }
}
