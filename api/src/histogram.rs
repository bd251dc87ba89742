//! Duration histograms. Unlike percentiles, histograms from several replicas and intervals can be
//! summed.
//!
//! A histogram is reported as the metrics `histogram:NAME:sum`, `…:min`, `…:max` and `…:BUCKET`. Lists of metrics hide them.

use std::collections::BTreeMap;

/// The name prefix of histogram metrics.
pub const PREFIX: &str = "histogram:";
/// Buckets from one power of two to the next. The middle of a bucket is within 2.2 % of all its values.
const BUCKETS_PER_DOUBLING: f64 = 16.0;
/// Shorter durations are rounded up to this value when their bucket is chosen.
const MIN_SECONDS: f64 = 1e-6;

/// The durations of one interval.
#[derive(Clone, Debug, Default)]
pub struct Histogram {
    buckets: BTreeMap<i32, u64>,
    sum: f64,
    min_max: Option<(f64, f64)>,
}

/// The statistic that one of a histogram's metrics holds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum HistogramStatistic {
    /// The sum of all durations.
    Sum,
    /// The shortest or the longest duration.
    Extreme,
    /// The number of durations of about this many seconds.
    Bucket(f64),
}

impl Histogram {
    /// Adds a duration.
    pub fn add(&mut self, seconds: f64) {
        let bucket = (seconds.max(MIN_SECONDS).log2() * BUCKETS_PER_DOUBLING).round() as i32;
        *self.buckets.entry(bucket).or_default() += 1;
        self.sum += seconds;
        let (min, max) = self.min_max.unwrap_or((seconds, seconds));
        self.min_max = Some((min.min(seconds), max.max(seconds)));
    }

    /// Returns the histogram as named metrics. An empty histogram has none.
    pub fn to_metrics(&self, name: &str) -> Vec<(String, f64)> {
        let Some((min, max)) = self.min_max else { return Vec::new() };
        let summary_values = [("sum", self.sum), ("min", min), ("max", max)];
        let summary_values = summary_values.map(|(part, value)| (part.to_owned(), value));
        let buckets =
            self.buckets.iter().map(|(bucket, count)| (bucket.to_string(), *count as f64));
        let parts = summary_values.into_iter().chain(buckets);
        parts.map(|(part, value)| (format!("{PREFIX}{name}:{part}"), value)).collect()
    }

    /// Returns the pattern that selects a histogram's metrics.
    pub fn metric_pattern(name: &str) -> String {
        format!("{PREFIX}{name}:*")
    }

    /// Returns the statistic that `metric` holds, if it belongs to the histogram called `name`.
    pub fn parse_statistic(name: &str, metric: &str) -> Option<HistogramStatistic> {
        Some(match metric.strip_prefix(PREFIX)?.strip_prefix(name)?.strip_prefix(':')? {
            "sum" => HistogramStatistic::Sum,
            "min" | "max" => HistogramStatistic::Extreme,
            bucket => HistogramStatistic::Bucket(
                (f64::from(bucket.parse::<i32>().ok()?) / BUCKETS_PER_DOUBLING).exp2(),
            ),
        })
    }
}
