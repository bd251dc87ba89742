//! Groups a metric's samples into fixed-length periods, and computes CloudWatch statistics for
//! each.

use std::collections::BTreeMap;
use std::ops::Range;

use api::histogram::{Histogram, HistogramStatistic};
use coordinator_core::kinds::alarm::{Datapoint, Statistic};
use history::curves::{Curve, CurveGap};

/// The samples of one period.
#[derive(Debug, Default)]
pub struct PeriodSamples {
    count: f64,
    sum: f64,
    min_max: Option<(f64, f64)>,
    /// Values, each with the number of samples that are equal or close to it.
    values: Vec<(f64, f64)>,
}

impl PeriodSamples {
    /// Adds `count` equal samples.
    pub(super) fn add(&mut self, value: f64, count: f64) {
        self.add_distribution(value, count, &[(value, 1.0)]);
    }

    /// Adds `count` samples with a known mean. `weighted_values` approximates their distribution as
    /// `(value, fraction)` pairs.
    pub(super) fn add_distribution(
        &mut self,
        mean: f64,
        count: f64,
        weighted_values: &[(f64, f64)],
    ) {
        if count > 0.0 {
            self.sum += mean * count;
            self.count += count;
            for &(value, fraction) in weighted_values {
                self.update_extremes(value);
                self.push(value, fraction * count);
            }
        }
    }

    pub(super) fn update_extremes(&mut self, value: f64) {
        let (min, max) = self.min_max.unwrap_or((value, value));
        self.min_max = Some((min.min(value), max.max(value)));
    }

    fn push(&mut self, value: f64, count: f64) {
        match self.values.last_mut().filter(|(last, _)| *last == value) {
            Some((_, total)) => *total += count,
            None => self.values.push((value, count)),
        }
    }

    /// Computes a statistic. Returns 0 if there are no samples, as for an endpoint without
    /// requests.
    pub fn compute(&mut self, statistic: Statistic) -> f64 {
        let (min, max) = self.min_max.unwrap_or_default();
        let value = match statistic {
            Statistic::Minimum | Statistic::Percentile(..=0.0) => min,
            Statistic::Maximum | Statistic::Percentile(100.0..) => max,
            Statistic::Sum => self.sum,
            Statistic::SampleCount => self.count,
            Statistic::Average if self.count > 0.0 => self.sum / self.count,
            Statistic::Average => 0.0,
            Statistic::Percentile(percent) => {
                self.values.sort_by(|a, b| a.0.total_cmp(&b.0));
                // The small margin absorbs rounding errors in fractional counts.
                let mut remaining = self.count * (percent / 100.0 - 1e-12);
                let percentile_entry = self.values.iter().find(|(_, count)| {
                    remaining -= count;
                    remaining <= 0.0
                });
                percentile_entry.map_or(max, |(value, _)| value.clamp(min, max))
            }
        };
        value.clamp(f64::MIN, f64::MAX)
    }
}

/// A metric's samples over a time range, grouped into periods.
#[derive(Debug)]
pub struct PeriodSeries {
    /// The time range.
    pub times_ms: Range<u64>,
    /// The unit of the values.
    pub unit: String,
    /// The periods that have data, keyed by start time in milliseconds.
    pub by_start: BTreeMap<u64, PeriodSamples>,
    /// The intervals in which the underlying curves may be missing points.
    pub gaps: Vec<CurveGap>,
    /// False for a job that has no curves at all.
    pub has_curves: bool,
    length_ms: u64,
    /// The time to which period starts are aligned.
    origin_ms: u64,
    non_finite_count: u64,
}

impl PeriodSeries {
    /// Creates a series whose periods start at multiples of their length.
    pub fn new(times_ms: Range<u64>, period_seconds: u64) -> Self {
        let (by_start, gaps, non_finite_count, origin_ms) = Default::default();
        let unit = "None".to_owned();
        let length_ms = period_seconds.max(1).saturating_mul(1_000);
        Self {
            times_ms,
            unit,
            by_start,
            gaps,
            has_curves: true,
            length_ms,
            origin_ms,
            non_finite_count,
        }
    }

    /// Creates a series of `count` periods that ends at `end_ms`.
    pub fn ending_at(end_ms: u64, period_seconds: u64, count: u32) -> Self {
        let total_ms = period_seconds.saturating_mul(1_000).saturating_mul(count.into());
        let origin_ms = end_ms.saturating_sub(total_ms);
        Self { origin_ms, ..Self::new(origin_ms..end_ms, period_seconds) }
    }

    fn period_start(&self, time_ms: u64) -> u64 {
        time_ms - time_ms.saturating_sub(self.origin_ms) % self.length_ms
    }

    /// Returns the period that contains `time_ms`, creating it if necessary.
    pub(super) fn period_at(&mut self, time_ms: u64) -> &mut PeriodSamples {
        self.by_start.entry(self.period_start(time_ms)).or_default()
    }

    /// Adds one sample. Non-finite values are only counted, because CloudWatch does not support
    /// them.
    pub fn add(&mut self, time_ms: u64, value: f64) {
        match value.is_finite() {
            true => self.period_at(time_ms).add(value, 1.0),
            false => self.non_finite_count += 1,
        }
    }

    /// Adds the durations of a histogram, in microseconds.
    pub(super) fn add_histogram(&mut self, name: &str, curves: &[Curve]) {
        for curve in curves {
            let Some(statistic) = Histogram::parse_statistic(name, &curve.metric) else { continue };
            for point in &curve.points {
                let period = self.period_at(point.time_ms);
                match statistic {
                    HistogramStatistic::Sum => period.sum += point.value * 1e6,
                    HistogramStatistic::Extreme => period.update_extremes(point.value * 1e6),
                    HistogramStatistic::Bucket(seconds) => {
                        period.count += point.value;
                        period.push(seconds * 1e6, point.value);
                    }
                }
            }
        }
    }

    /// Returns each period's start and datapoint. A period without samples has no datapoint, with
    /// one exception: if replicas reported during it, its sum and sample count are zero.
    pub fn datapoints(&mut self, statistic: Statistic) -> Vec<(u64, Option<Datapoint>)> {
        let is_total = matches!(statistic, Statistic::Sum | Statistic::SampleCount);
        let starts = self.period_start(self.times_ms.start)..self.times_ms.end;
        let datapoints = starts.step_by(self.length_ms as usize).map(|start| {
            let period = self.by_start.get_mut(&start).filter(|it| it.count > 0.0 || is_total);
            (start, period.map(|it| Datapoint { value: it.compute(statistic), samples: it.count }))
        });
        datapoints.collect()
    }

    /// Returns warnings about data that is missing from the statistics.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let overlaps_range = |gap: &&CurveGap| {
            gap.from_ms.is_none_or(|from| from < self.times_ms.end)
                && gap.to_ms.is_none_or(|to| to >= self.times_ms.start)
        };

        let values = api::format_count(self.non_finite_count, "value");
        let skipped_warning =
            (self.non_finite_count > 0).then(|| format!("skipped as NaN or infinite: {values}"));
        self.gaps.iter().filter(overlaps_range).map(CurveGap::to_string).chain(skipped_warning)
    }
}

#[cfg(test)]
mod tests {
    use history::curves::CurvePoint;

    use super::*;

    fn compute_all<const N: usize>(period: &mut PeriodSamples, names: [&str; N]) -> [f64; N] {
        names.map(|name| period.compute(name.parse().expect("a statistic")))
    }

    #[test]
    fn statistics_weigh_each_value_by_its_samples() {
        let mut period = PeriodSamples::default();
        let names = ["SampleCount", "Sum", "Average", "Minimum", "Maximum", "p75", "p75.1"];
        period.add(7.0, 0.0);
        assert_eq!(compute_all(&mut period, names), [0.0; 7]);

        period.add(5.0, 1.0);
        period.add(1.0, 3.0);
        assert_eq!(compute_all(&mut period, names), [4.0, 8.0, 2.0, 1.0, 5.0, 1.0, 5.0]);
        assert!(["p101", "pNaN", "tm99", ""].iter().all(|it| it.parse::<Statistic>().is_err()));
    }

    #[test]
    fn merged_histograms_give_the_percentiles_of_all_requests() {
        let mut latencies = Vec::new();
        let mut curves = Vec::new();
        let mut seed = 1_u64;
        for report in 1..=40_u64 {
            let mut histogram = Histogram::default();
            // Few slow requests in some reports, and many fast ones in the others.
            let (count, scale) = if report % 7 == 0 { (9, 3.0) } else { (report * 20, 0.002) };
            for _ in 0..count {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let seconds = scale * ((seed >> 40) as f64 / f64::from(1 << 22)).exp2();
                histogram.add(seconds);
                latencies.push(seconds * 1e6);
            }
            curves.extend(histogram.to_metrics("latency").into_iter().map(|(metric, value)| {
                Curve {
                    metric,
                    points: vec![CurvePoint { time_ms: report, value, ..CurvePoint::default() }],
                    ..Curve::default()
                }
            }));
        }

        latencies.sort_by(f64::total_cmp);
        let mut periods = PeriodSeries::ending_at(1_000, 1, 1);
        periods.add_histogram("latency", &curves);
        let period = periods.period_at(0);

        for percent in [1.0, 25.0, 50.0, 90.0, 99.0, 99.9] {
            let exact = latencies[(latencies.len() as f64 * percent / 100.0).ceil() as usize - 1];
            let actual = period.compute(Statistic::Percentile(percent));
            assert!((actual / exact - 1.0).abs() < 0.022, "p{percent}: {actual}, expected {exact}");
        }

        let exact = [latencies.len() as f64, latencies[0], latencies[latencies.len() - 1]];
        assert_eq!(compute_all(period, ["SampleCount", "Minimum", "p100"]), exact);
        assert!(
            (period.compute(Statistic::Sum) / latencies.iter().sum::<f64>() - 1.0).abs() < 1e-9
        );
    }
}
