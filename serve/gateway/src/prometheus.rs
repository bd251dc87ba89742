//! `/metrics` in the text format of Prometheus (version 0.0.4), for coordinators, workers and replicas.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use api::lock;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::future::{BoxFuture, FutureExt};

/// Upper edges of the latency buckets, in seconds.
const LATENCY_EDGES: [f64; 12] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

/// What a scraper reads. Several sources can add to the same metric, with different labels.
#[derive(Debug, Default)]
pub struct Exposition {
    /// The lines of each metric, by its name.
    families: BTreeMap<String, String>,
}

/// The samples of one metric.
#[derive(Debug)]
pub struct Family<'a> {
    name: &'a str,
    lines: &'a mut String,
}

impl Exposition {
    /// A value that can rise and fall.
    pub fn gauge<'a>(&'a mut self, name: &'a str, help: &str) -> Family<'a> {
        self.family(name, "gauge", help)
    }

    /// A value that only rises. Its name ends with `_total`.
    pub fn counter<'a>(&'a mut self, name: &'a str, help: &str) -> Family<'a> {
        self.family(name, "counter", help)
    }

    fn family<'a>(&'a mut self, name: &'a str, kind: &str, help: &str) -> Family<'a> {
        let head = || format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        Family { name, lines: self.families.entry(name.to_owned()).or_insert_with(head) }
    }
}

impl Family<'_> {
    /// Adds a sample. The values of labels can be any text.
    pub fn add(&mut self, labels: &[(&str, &str)], value: impl fmt::Display) {
        self.add_part("", labels, value);
    }

    fn add_part(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl fmt::Display) {
        let label = |(name, text): &(&str, &str)| {
            let text = text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            format!("{name}=\"{text}\"")
        };
        let labels = match labels {
            [] => String::new(),
            _ => format!("{{{}}}", labels.iter().map(label).collect::<Vec<_>>().join(",")),
        };
        self.lines.push_str(&format!("{}{suffix}{labels} {value}\n", self.name));
    }
}

impl fmt::Display for Exposition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.families.values().try_for_each(|lines| f.write_str(lines))
    }
}

impl IntoResponse for Exposition {
    fn into_response(self) -> Response {
        ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], self.to_string()).into_response()
    }
}

/// Counts durations by their length.
#[derive(Debug, Default)]
pub struct Latencies {
    buckets: [u64; LATENCY_EDGES.len()],
    count: u64,
    seconds: f64,
}

impl Latencies {
    /// Counts one.
    pub fn add(&mut self, took: Duration) {
        self.count += 1;
        self.seconds += took.as_secs_f64();
        for (bucket, edge) in self.buckets.iter_mut().zip(LATENCY_EDGES) {
            *bucket += u64::from(took.as_secs_f64() <= edge);
        }
    }

    /// Adds them as a histogram.
    pub fn expose(&self, name: &str, help: &str, to: &mut Exposition) {
        let mut latency = to.family(name, "histogram", help);
        for (edge, count) in LATENCY_EDGES.iter().zip(self.buckets) {
            latency.add_part("_bucket", &[("le", &edge.to_string())], count);
        }
        latency.add_part("_bucket", &[("le", "+Inf")], self.count);
        latency.add_part("_sum", &[], self.seconds);
        latency.add_part("_count", &[], self.count);
    }
}

/// Counts the answers of a server by their status and their latency.
#[derive(Debug, Default)]
pub struct Responses {
    by_status: BTreeMap<u16, u64>,
    latencies: Latencies,
}

impl Responses {
    /// One request was answered.
    pub fn add(&mut self, status: u16, took: Duration) {
        *self.by_status.entry(status).or_default() += 1;
        self.latencies.add(took);
    }

    /// Adds `PREFIX_responses_total` and `PREFIX_latency_seconds`.
    pub fn expose(&self, prefix: &str, to: &mut Exposition) {
        let name = format!("{prefix}_responses_total");
        let mut responses = to.counter(&name, "Answered requests.");
        for (status, count) in &self.by_status {
            responses.add(&[("status", &status.to_string())], count);
        }
        self.latencies.expose(&format!("{prefix}_latency_seconds"), "Time until the answer.", to);
    }
}

type Collect = Arc<dyn Fn() -> BoxFuture<'static, Exposition> + Send + Sync>;

/// Where a gateway gets the numbers of its coordinator. Clones share the source.
#[derive(Clone, Default)]
pub struct Collector(Arc<Mutex<Option<Collect>>>);

impl fmt::Debug for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Collector")
    }
}

impl Collector {
    /// Replaces the source, because the port stays open while a coordinator restarts.
    pub fn set<F: Future<Output = Exposition> + Send + 'static>(
        &self,
        collect: impl Fn() -> F + Send + Sync + 'static,
    ) {
        let collect: Collect = Arc::new(move || collect().boxed());
        *lock(&self.0) = Some(collect);
    }

    /// The numbers of the source, and those of the workers in this process.
    pub(crate) async fn collect(&self) -> Exposition {
        let collect = lock(&self.0).clone();
        let mut all = match collect {
            Some(collect) => collect().await,
            None => Exposition::default(),
        };
        let workers = lock(&WORKERS);
        workers.iter().filter_map(Weak::upgrade).for_each(|expose| expose(&mut all));
        all
    }
}

/// Adds the numbers of a worker.
pub type Expose = dyn Fn(&mut Exposition) + Send + Sync;

static WORKERS: Mutex<Vec<Weak<Expose>>> = Mutex::new(Vec::new());

/// Shows the numbers of a worker at the coordinators in the same process, until `expose` is dropped.
pub fn register_worker(expose: &Arc<Expose>) {
    let mut workers = lock(&WORKERS);
    workers.retain(|known| known.strong_count() > 0);
    workers.push(Arc::downgrade(expose));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_has_one_head_and_labels_stay_text() {
        let mut page = Exposition::default();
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
