//! `/metrics` in the text format of Prometheus (version 0.0.4), for coordinators, workers and replicas.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use api::lock;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::future::{BoxFuture, FutureExt};

/// Upper bounds of the latency buckets, in seconds.
const LATENCY_BOUNDS: [f64; 12] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

/// The body of a `/metrics` response. Several sources can add to the same metric, with different
/// labels.
#[derive(Debug, Default)]
pub struct MetricsPage {
    /// The lines of each metric, by its name.
    families: BTreeMap<String, String>,
}

/// The samples of one metric.
#[derive(Debug)]
pub struct MetricFamily<'a> {
    name: &'a str,
    lines: &'a mut String,
}

impl MetricsPage {
    /// Declares a metric that can rise and fall.
    pub fn gauge<'a>(&'a mut self, name: &'a str, help: &str) -> MetricFamily<'a> {
        self.family(name, "gauge", help)
    }

    /// Declares a metric that only rises. Its name ends with `_total`.
    pub fn counter<'a>(&'a mut self, name: &'a str, help: &str) -> MetricFamily<'a> {
        self.family(name, "counter", help)
    }

    fn family<'a>(&'a mut self, name: &'a str, kind: &str, help: &str) -> MetricFamily<'a> {
        let header_lines = || format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        MetricFamily {
            name,
            lines: self.families.entry(name.to_owned()).or_insert_with(header_lines),
        }
    }
}

impl MetricFamily<'_> {
    /// Adds a sample. Label values are escaped.
    pub fn add(&mut self, labels: &[(&str, &str)], value: impl fmt::Display) {
        self.add_with_suffix("", labels, value);
    }

    fn add_with_suffix(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl fmt::Display) {
        let format_label = |(name, text): &(&str, &str)| {
            let text = text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            format!("{name}=\"{text}\"")
        };

        let labels = match labels {
            [] => String::new(),
            _ => format!("{{{}}}", labels.iter().map(format_label).collect::<Vec<_>>().join(",")),
        };
        self.lines.push_str(&format!("{}{suffix}{labels} {value}\n", self.name));
    }
}

impl fmt::Display for MetricsPage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.families.values().try_for_each(|lines| f.write_str(lines))
    }
}

impl IntoResponse for MetricsPage {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], self.to_string()).into_response()
    }
}

/// A histogram of durations, with cumulative buckets.
#[derive(Debug, Default)]
pub struct LatencyHistogram {
    buckets: [u64; LATENCY_BOUNDS.len()],
    count: u64,
    total_seconds: f64,
}

impl LatencyHistogram {
    /// Records one duration.
    pub fn record(&mut self, duration: Duration) {
        self.count += 1;
        self.total_seconds += duration.as_secs_f64();
        for (bucket, bound) in self.buckets.iter_mut().zip(LATENCY_BOUNDS) {
            *bucket += u64::from(duration.as_secs_f64() <= bound);
        }
    }

    /// Adds the histogram to `page`.
    pub fn write_to(&self, name: &str, help: &str, page: &mut MetricsPage) {
        let mut latency = page.family(name, "histogram", help);
        for (bound, count) in LATENCY_BOUNDS.iter().zip(self.buckets) {
            latency.add_with_suffix("_bucket", &[("le", &bound.to_string())], count);
        }
        latency.add_with_suffix("_bucket", &[("le", "+Inf")], self.count);
        latency.add_with_suffix("_sum", &[], self.total_seconds);
        latency.add_with_suffix("_count", &[], self.count);
    }
}

/// Counts a server's responses by status and latency.
#[derive(Debug, Default)]
pub struct ResponseMetrics {
    by_status: BTreeMap<u16, u64>,
    latencies: LatencyHistogram,
}

impl ResponseMetrics {
    /// Records one response.
    pub fn record(&mut self, status: u16, duration: Duration) {
        *self.by_status.entry(status).or_default() += 1;
        self.latencies.record(duration);
    }

    /// Adds `PREFIX_responses_total` and `PREFIX_latency_seconds`.
    pub fn write_to(&self, prefix: &str, page: &mut MetricsPage) {
        let name = format!("{prefix}_responses_total");
        let mut responses = page.counter(&name, "Completed requests.");
        for (status, count) in &self.by_status {
            responses.add(&[("status", &status.to_string())], count);
        }
        self.latencies.write_to(&format!("{prefix}_latency_seconds"), "Response latency.", page);
    }
}

type CollectFn = Arc<dyn Fn() -> BoxFuture<'static, MetricsPage> + Send + Sync>;

/// Supplies the coordinator's metrics to its gateway. Clones share the source.
#[derive(Clone, Default)]
pub struct MetricsCollector(Arc<Mutex<Option<CollectFn>>>);

impl fmt::Debug for MetricsCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Collector")
    }
}

impl MetricsCollector {
    /// Sets or replaces the metrics source. The gateway outlives a coordinator restart, so the
    /// restarted coordinator must replace it.
    pub fn set_source<F: Future<Output = MetricsPage> + Send + 'static>(
        &self,
        collect: impl Fn() -> F + Send + Sync + 'static,
    ) {
        let collect: CollectFn = Arc::new(move || collect().boxed());
        *lock(&self.0) = Some(collect);
    }

    /// Collects the metrics of the source and of the workers in this process.
    pub(crate) async fn collect(&self) -> MetricsPage {
        let collect = lock(&self.0).clone();
        let mut page = match collect {
            Some(collect) => collect().await,
            None => MetricsPage::default(),
        };

        let workers = lock(&WORKER_SOURCES);
        workers.iter().filter_map(Weak::upgrade).for_each(|write_metrics| write_metrics(&mut page));
        page
    }
}

/// A callback that adds a worker's metrics to a page.
pub type WriteMetricsFn = dyn Fn(&mut MetricsPage) + Send + Sync;

static WORKER_SOURCES: Mutex<Vec<Weak<WriteMetricsFn>>> = Mutex::new(Vec::new());

/// Publishes a worker's metrics through the coordinators in this process, until `write_metrics` is
/// dropped.
pub fn register_worker(write_metrics: &Arc<WriteMetricsFn>) {
    let mut workers = lock(&WORKER_SOURCES);
    workers.retain(|source| source.strong_count() > 0);
    workers.push(Arc::downgrade(write_metrics));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_has_one_header_and_labels_are_escaped() {
        let mut page = MetricsPage::default();
        page.gauge("a", "First.").add(&[("worker", "w1")], 1);
        page.counter("b_total", "Second.").add(&[], 0.5);
        page.gauge("a", "First.").add(&[("worker", "\"} 7\n\\")], 2);

        let expected = r#"# HELP a First.
# TYPE a gauge
a{worker="w1"} 1
a{worker="\"} 7\n\\"} 2
# HELP b_total Second.
# TYPE b_total counter
b_total 0.5
"#;
        assert_eq!(page.to_string(), expected);
    }
}
