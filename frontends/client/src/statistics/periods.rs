//! CloudWatch's statistics of the values in each period.

use std::collections::BTreeMap;
use std::ops::Range;

use api::histogram::{Histogram, Part};
use coordinator_core::kinds::alarm::{Datapoint, Statistic};
use history::curves::{Curve, Gap};

/// The samples of one period.
#[derive(Debug, Default)]
pub struct Period {
    count: f64,
    sum: f64,
    extremes: Option<(f64, f64)>,
    /// Values, each with the number of samples that are equal or close to it.
    values: Vec<(f64, f64)>,
}

impl Period {
    /// Adds `count` equal samples.
    pub(super) fn add(&mut self, value: f64, count: f64) {
        self.add_spread(value, count, &[(value, 1.0)]);
    }

    /// Adds samples of which the mean is known, and some values with the parts for which they stand.
    pub(super) fn add_spread(&mut self, mean: f64, count: f64, parts: &[(f64, f64)]) {
        if count > 0.0 {
            self.sum += mean * count;
            self.count += count;
            for &(value, part) in parts {
                self.include(value);
                self.push(value, part * count);
            }
        }
    }

    pub(super) fn include(&mut self, value: f64) {
        let (min, max) = self.extremes.unwrap_or((value, value));
        self.extremes = Some((min.min(value), max.max(value)));
    }

    fn push(&mut self, value: f64, count: f64) {
        match self.values.last_mut().filter(|(last, _)| *last == value) {
            Some((_, all)) => *all += count,
            None => self.values.push((value, count)),
        }
    }

    /// 0 if there are no samples, as for an endpoint without requests.
    pub fn get(&mut self, statistic: Statistic) -> f64 {
        let (min, max) = self.extremes.unwrap_or_default();
        let value = match statistic {
            Statistic::Minimum | Statistic::Percentile(..=0.0) => min,
            Statistic::Maximum | Statistic::Percentile(100.0..) => max,
            Statistic::Sum => self.sum,
            Statistic::SampleCount => self.count,
            Statistic::Average if self.count > 0.0 => self.sum / self.count,
            Statistic::Average => 0.0,
            Statistic::Percentile(percent) => {
                self.values.sort_by(|a, b| a.0.total_cmp(&b.0));
                // The margin is for the rounding of the parts.
                let mut left = self.count * (percent / 100.0 - 1e-12);
                let reached = self.values.iter().find(|(_, count)| {
                    left -= count;
                    left <= 0.0
                });
                reached.map_or(max, |(value, _)| value.clamp(min, max))
            }
        };
        value.clamp(f64::MIN, f64::MAX)
    }
}

/// A metric over some time.
#[derive(Debug)]
pub struct Periods {
    /// The time.
    pub times_ms: Range<u64>,
    /// The unit of the values.
    pub unit: String,
    /// Those of which anything is known, by their start in milliseconds.
    pub by_start: BTreeMap<u64, Period>,
    /// What the curves lack.
    pub gaps: Vec<Gap>,
    /// False for a job that has no curves at all.
    pub has_curves: bool,
    length_ms: u64,
    /// A period begins at this time.
    origin_ms: u64,
    not_finite: u64,
}

impl Periods {
    /// Periods that begin at multiples of their length.
    pub fn new(times_ms: Range<u64>, seconds: u64) -> Self {
        let (by_start, gaps, not_finite, origin_ms) = Default::default();
        let (unit, length_ms) = ("None".to_owned(), seconds.max(1).saturating_mul(1_000));
        Self { times_ms, unit, by_start, gaps, has_curves: true, length_ms, origin_ms, not_finite }
    }

    /// So many periods up to a time.
    pub fn ending(end_ms: u64, seconds: u64, count: u32) -> Self {
        let whole = seconds.saturating_mul(1_000).saturating_mul(count.into());
        let origin_ms = end_ms.saturating_sub(whole);
        Self { origin_ms, ..Self::new(origin_ms..end_ms, seconds) }
    }

    fn start_of(&self, time_ms: u64) -> u64 {
        time_ms - time_ms.saturating_sub(self.origin_ms) % self.length_ms
    }

    /// The period that contains a time.
    pub(super) fn at(&mut self, time_ms: u64) -> &mut Period {
        self.by_start.entry(self.start_of(time_ms)).or_default()
    }

    /// Adds one sample. CloudWatch has only finite values.
    pub fn add(&mut self, time_ms: u64, value: f64) {
        match value.is_finite() {
            true => self.at(time_ms).add(value, 1.0),
            false => self.not_finite += 1,
        }
    }

    /// Adds the durations of a histogram, in microseconds.
    pub(super) fn add_histogram(&mut self, name: &str, curves: &[Curve]) {
        for curve in curves {
            let Some(part) = Histogram::part(name, &curve.metric) else { continue };
            for point in &curve.points {
                let period = self.at(point.time_ms);
                match part {
                    Part::Sum => period.sum += point.value * 1e6,
                    Part::Extreme => period.include(point.value * 1e6),
                    Part::Bucket(seconds) => {
                        period.count += point.value;
                        period.push(seconds * 1e6, point.value);
                    }
                }
            }
        }
    }

    /// Every period with its start. Without samples, only a sum or a count is known, and only if replicas have reported.
    pub fn datapoints(&mut self, statistic: Statistic) -> Vec<(u64, Option<Datapoint>)> {
        let is_total = matches!(statistic, Statistic::Sum | Statistic::SampleCount);
        let starts = self.start_of(self.times_ms.start)..self.times_ms.end;
        let each = starts.step_by(self.length_ms as usize).map(|start| {
            let period = self.by_start.get_mut(&start).filter(|it| it.count > 0.0 || is_total);
            (start, period.map(|it| Datapoint { value: it.get(statistic), samples: it.count }))
        });
        each.collect()
    }

    /// What the statistics lack.
    pub fn messages(&self) -> impl Iterator<Item = String> {
        let is_in_time = |gap: &&Gap| {
            gap.from_ms.is_none_or(|from| from < self.times_ms.end)
                && gap.to_ms.is_none_or(|to| to >= self.times_ms.start)
        };
        let values = api::count(self.not_finite, "value");
        let left_out =
            (self.not_finite > 0).then(|| format!("left out as NaN or infinite: {values}"));
        self.gaps.iter().filter(is_in_time).map(Gap::to_string).chain(left_out)
    }
}

#[cfg(test)]
mod tests {
    use history::curves::Point;

    use super::*;

    fn get<const N: usize>(period: &mut Period, names: [&str; N]) -> [f64; N] {
        names.map(|name| period.get(name.parse().expect("a statistic")))
    }

    #[test]
    fn statistics_weigh_each_value_by_its_samples() {
        let mut period = Period::default();
        let names = ["SampleCount", "Sum", "Average", "Minimum", "Maximum", "p75", "p75.1"];
        period.add(7.0, 0.0);
        assert_eq!(get(&mut period, names), [0.0; 7]);
        period.add(5.0, 1.0);
        period.add(1.0, 3.0);
        assert_eq!(get(&mut period, names), [4.0, 8.0, 2.0, 1.0, 5.0, 1.0, 5.0]);
        assert!(["p101", "pNaN", "tm99", ""].iter().all(|it| it.parse::<Statistic>().is_err()));
    }

    #[test]
    fn percentiles_over_unequal_replicas_and_intervals_are_those_of_all_requests() {
        let (mut all, mut curves, mut seed) = (Vec::new(), Vec::new(), 1_u64);
        for report in 1..=40_u64 {
            let mut histogram = Histogram::default();
            // Few slow requests in some reports, and many fast ones in the others.
            let (count, scale) = if report % 7 == 0 { (9, 3.0) } else { (report * 20, 0.002) };
            for _ in 0..count {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let seconds = scale * ((seed >> 40) as f64 / f64::from(1 << 22)).exp2();
                histogram.add(seconds);
                all.push(seconds * 1e6);
            }
            curves.extend(histogram.report("latency").into_iter().map(|(metric, value)| Curve {
                metric,
                points: vec![Point { time_ms: report, value, ..Point::default() }],
                ..Curve::default()
            }));
        }
        all.sort_by(f64::total_cmp);
        let mut periods = Periods::ending(1_000, 1, 1);
        periods.add_histogram("latency", &curves);
        let period = periods.at(0);
        for percent in [1.0, 25.0, 50.0, 90.0, 99.0, 99.9] {
            let exact = all[(all.len() as f64 * percent / 100.0).ceil() as usize - 1];
            let found = period.get(Statistic::Percentile(percent));
            assert!((found / exact - 1.0).abs() < 0.022, "p{percent}: {found}, expected {exact}");
        }
        let exact = [all.len() as f64, all[0], all[all.len() - 1]];
        assert_eq!(get(period, ["SampleCount", "Minimum", "p100"]), exact);
        assert!((period.get(Statistic::Sum) / all.iter().sum::<f64>() - 1.0).abs() < 1e-9);
    }
}
