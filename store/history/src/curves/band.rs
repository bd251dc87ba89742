//! Computes the mean and range (the band) of several curves from all their points.
//!
//! The x axis is divided into bins of equal width. Each curve is binned first, so the curves need
//! not be in memory together, and each has the same weight however often it logged.

use std::collections::BTreeMap;

use super::types::{Curve, CurveGap, CurvePoint};

/// Statistics of one or more curves within one bin of the x axis.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CurveBin {
    /// The bin's position along the axis.
    pub bin_index: i64,
    /// The mean x of the bin's points.
    pub x: f64,
    /// The mean of the finite values; NaN if there are none.
    pub mean: f64,
    /// The smallest finite value.
    pub low: f64,
    /// The largest finite value.
    pub high: f64,
    /// The number of points or curves in the mean.
    pub count: u64,
    /// Whether NaN or an infinite value was left out.
    pub is_partial: bool,
    /// Whether points may be missing after this bin.
    pub precedes_gap: bool,
}

impl CurveBin {
    fn new(bin_index: i64, x: f64) -> Self {
        let mean = f64::NAN;
        let low = f64::NAN;
        let high = f64::NAN;
        Self { bin_index, x, mean, low, high, count: 0, is_partial: false, precedes_gap: false }
    }

    fn add(&mut self, value: f64, low: f64, high: f64) {
        self.count += 1;
        self.mean = running_mean(self.mean, value, self.count);
        (self.low, self.high) = (self.low.min(low), self.high.max(high));
    }
}

/// Updates a mean with its `count`-th value. Avoids a sum, which could overflow.
fn running_mean(mean: f64, value: f64, count: u64) -> f64 {
    if count == 1 { value } else { mean + (value / count as f64 - mean / count as f64) }
}

/// Returns a point's milliseconds since `origin_ms`, or its step if there is no origin.
pub fn x_value(point: &CurvePoint, origin_ms: Option<u64>) -> i64 {
    origin_ms.map_or(point.step, |origin| point.time_ms.wrapping_sub(origin) as i64)
}

/// Returns a curve's non-empty bins in order. `gaps` are the gaps of the curve's run.
pub fn bin_curve(
    curve: &Curve,
    gaps: &[CurveGap],
    origin_ms: Option<u64>,
    bin_width: i64,
) -> Vec<CurveBin> {
    let mut bins = BTreeMap::new();
    for (index, point) in curve.points.iter().enumerate() {
        let x = x_value(point, origin_ms);
        let bin_index = x.div_euclid(bin_width.max(1));
        let (bin, point_count) =
            bins.entry(bin_index).or_insert((CurveBin::new(bin_index, 0.0), 0));
        *point_count += 1;
        bin.x = running_mean(bin.x, x as f64, *point_count);
        match point.value.is_finite() {
            true => bin.add(point.value, point.value, point.value),
            false => bin.is_partial = true,
        }

        let next = curve.points.get(index + 1);
        bin.precedes_gap |= gaps.iter().any(|gap| gap.follows_point(curve, point, next));
    }
    bins.into_values().map(|(bin, _)| bin).collect()
}

/// Combines curves that were binned with the same width. Each is linearly interpolated between its
/// bins, but not beyond its ends, across a gap, or next to NaN.
pub fn combine_into_band(curves: &[Vec<CurveBin>]) -> Vec<CurveBin> {
    let mut bin_positions = BTreeMap::new();
    for bin in curves.iter().flatten() {
        let (x, count) = bin_positions.entry(bin.bin_index).or_insert((0.0, 0));
        *count += 1;
        *x = running_mean(*x, bin.x, *count);
    }

    let combine_bin = |(bin_index, (x, _))| {
        let mut combined = CurveBin { precedes_gap: true, ..CurveBin::new(bin_index, x) };
        for curve in curves {
            let (before, rest) =
                curve.split_at(curve.partition_point(|bin| bin.bin_index < bin_index));
            match (before.last(), rest.first()) {
                (_, Some(bin)) if bin.bin_index == bin_index => {
                    if bin.count > 0 {
                        combined.add(bin.mean, bin.low, bin.high);
                    }
                    combined.is_partial |= bin.is_partial;
                    combined.precedes_gap &= bin.precedes_gap;
                }
                (Some(from), Some(to)) if !from.precedes_gap && from.count.min(to.count) > 0 => {
                    let fraction = if to.x > from.x { (x - from.x) / (to.x - from.x) } else { 0.0 };
                    let value = from.mean * (1.0 - fraction) + to.mean * fraction;
                    combined.add(value, value, value);
                    combined.precedes_gap = false;
                }
                _ => {}
            }
        }
        combined
    };
    bin_positions.into_iter().map(combine_bin).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binned(points: &[(i64, f64)], gaps: &[CurveGap], bin_width: i64) -> Vec<CurveBin> {
        let point = |&(step, value): &(i64, f64)| CurvePoint {
            step,
            time_ms: step.unsigned_abs(),
            value,
            ..CurvePoint::default()
        };
        let curve = Curve { points: points.iter().map(point).collect(), ..Curve::default() };
        bin_curve(&curve, gaps, None, bin_width)
    }

    fn statistics(band: &[CurveBin]) -> Vec<(f64, f64, f64, f64, u64)> {
        band.iter().map(|it| (it.x, it.mean, it.low, it.high, it.count)).collect()
    }

    #[test]
    fn every_curve_has_the_same_weight_and_spikes_are_in_the_range() {
        let frequent = binned(&[(0, 1.0), (1, 1.0), (2, 9.0), (3, 1.0)], &[], 4);
        let single_point = binned(&[(2, 5.0)], &[], 4);
        assert_eq!(
            statistics(&combine_into_band(&[frequent, single_point])),
            [(1.75, 4.0, 1.0, 9.0, 2)]
        );
    }

    #[test]
    fn curves_are_interpolated_but_not_extrapolated() {
        let short = binned(&[(4, 8.0), (0, 0.0)], &[], 1);
        let long = binned(&[(-1, 4.0), (1, 4.0), (5, 4.0)], &[], 1);
        let expected = [
            (-1.0, 4.0, 4.0, 4.0, 1),
            (0.0, 2.0, 0.0, 4.0, 2),
            (1.0, 3.0, 2.0, 4.0, 2),
            (4.0, 6.0, 4.0, 8.0, 2),
            (5.0, 4.0, 4.0, 4.0, 1),
        ];
        assert_eq!(statistics(&combine_into_band(&[short, long])), expected);
    }

    #[test]
    fn no_interpolation_across_gaps_or_nan() {
        let gap = CurveGap { from_ms: Some(0), to_ms: Some(4), ..CurveGap::default() };
        let with_gap = binned(&[(0, 9.0), (4, 9.0)], &[gap], 1);
        let diverged = binned(&[(0, 6.0), (4, f64::NAN)], &[], 1);
        let steady = binned(&[(0, 3.0), (2, 3.0), (4, 3.0)], &[], 1);
        assert!(combine_into_band(std::slice::from_ref(&with_gap))[0].precedes_gap);

        let combined = combine_into_band(&[with_gap, diverged, steady]);
        let actual: Vec<_> = combined.iter().map(|it| (it.mean, it.count, it.is_partial)).collect();
        assert_eq!(actual, [(6.0, 3, false), (3.0, 1, false), (6.0, 2, true)]);
    }

    #[test]
    fn the_mean_of_huge_values_is_finite() {
        let huge = binned(&[(0, f64::MAX), (1, -f64::MAX)], &[], 2);
        assert_eq!(huge[0].mean, 0.0);
    }
}
