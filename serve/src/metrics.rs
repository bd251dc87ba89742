//! A model server's metrics, exposed in Prometheus' text format (version 0.0.4) and as per-interval
//! reports to the cluster.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use algorithms::Completion;
use api::histogram::Histogram;
use api::lock;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use gateway::{LatencyHistogram, MetricsPage, ResponseMetrics};
use inference::SchedulerLoad;

use crate::remarks::{UNKNOWN_CATEGORIES_HEADER, parse_remarks};

/// An interval's percentiles use at most this many of its latest requests.
const MAX_LATENCY_SAMPLES: usize = 65_536;
/// Bounds the per-column counts of unknown categories, since a user's server could report any
/// number of columns.
const MAX_TRACKED_COLUMNS: usize = 1000;

/// All counters of one server.
#[derive(Debug, Default)]
pub struct ServerMetrics {
    inner: Mutex<Counters>,
}

#[derive(Debug, Default)]
struct Counters {
    responses: ResponseMetrics,
    batches: u64,
    batched_requests: u64,
    abandoned_requests: u64,
    /// Per column, the number of cells with a category that the model does not know.
    unknown_categories: BTreeMap<String, u64>,
    /// Present only when serving a language model.
    generation: Option<GenerationMetrics>,
    interval: IntervalMetrics,
    /// Values included in every report.
    gauges: BTreeMap<&'static str, f64>,
}

/// Sums over the language models of a server.
#[derive(Debug, Default)]
struct GenerationMetrics {
    /// In order: used, cached and free KV cache pages, then running, waiting and preempted
    /// sequences.
    load: [u64; 6],
    /// Prompt tokens, cached prompt tokens and generated tokens.
    tokens: [u64; 3],
    time_to_first_token: LatencyHistogram,
}

impl GenerationMetrics {
    fn write_to(&self, page: &mut MetricsPage) {
        let [used, cached, free, running, waiting, preemptions] = self.load;
        let mut pages = page.gauge("cohort_serve_cache_pages", "Pages of 16 tokens.");
        for (state, count) in [("used", used), ("kept", cached), ("free", free)] {
            pages.add(&[("state", state)], count);
        }

        let mut sequences =
            page.gauge("cohort_serve_texts", "Sequences that are running or waiting.");
        sequences.add(&[("state", "running")], running);
        sequences.add(&[("state", "waiting")], waiting);
        let help = "Sequences evicted from the KV cache.";
        page.counter("cohort_serve_preemptions_total", help).add(&[], preemptions);

        let mut tokens = page.counter("cohort_serve_tokens_total", "Tokens of finished sequences.");
        for (kind, count) in ["prompt", "cached", "generated"].into_iter().zip(self.tokens) {
            tokens.add(&[("kind", kind)], count);
        }

        let help = "Time until the first token of a text.";
        self.time_to_first_token.write_to("cohort_serve_first_token_seconds", help, page);
    }
}

/// The requests since the last report.
#[derive(Debug, Default)]
struct IntervalMetrics {
    completed_requests: usize,
    abandoned_requests: usize,
    /// The number of 503 responses. A gateway or a queue retries these requests, so only the
    /// replica that finally serves them counts them as requests.
    busy_responses: usize,
    /// The count of each named event, and the total seconds for timed ones.
    events: BTreeMap<&'static str, (f64, Option<f64>)>,
    /// The numbers of 4xx and 5xx responses.
    errors: [usize; 2],
    latency_sum: f64,
    latencies: Vec<f64>,
    histogram: Histogram,
}

impl IntervalMetrics {
    fn record(&mut self, status: u16, seconds: f64) {
        if status == StatusCode::SERVICE_UNAVAILABLE.as_u16() {
            self.busy_responses += 1;
            return;
        }

        match self.latencies.get_mut(self.completed_requests % MAX_LATENCY_SAMPLES) {
            Some(oldest) => *oldest = seconds,
            None => self.latencies.push(seconds),
        }
        self.completed_requests += 1;
        self.latency_sum += seconds;
        self.histogram.add(seconds);
        if status >= 400 {
            self.errors[usize::from(status >= 500)] += 1;
        }
    }

    fn into_report(mut self) -> BTreeMap<String, f64> {
        let mut report = vec![
            ("requests", (self.completed_requests + self.abandoned_requests) as f64),
            ("errors:4xx", self.errors[0] as f64),
            ("errors:5xx", self.errors[1] as f64),
        ];

        if self.completed_requests > 0 {
            self.latencies.sort_unstable_by(f64::total_cmp);
            let count = self.latencies.len();
            let percentile =
                |percent: usize| self.latencies[(count * percent).div_ceil(100).max(1) - 1];
            report.extend([
                ("latency:mean", self.latency_sum / self.completed_requests as f64),
                ("latency:min", percentile(0)),
                ("latency:p50", percentile(50)),
                ("latency:p90", percentile(90)),
                ("latency:p99", percentile(99)),
                ("latency:max", percentile(100)),
            ]);
        }

        report.extend(
            (self.abandoned_requests > 0).then_some(("abandoned", self.abandoned_requests as f64)),
        );
        report.extend((self.busy_responses > 0).then_some(("busy", self.busy_responses as f64)));
        let report = report.into_iter().map(|(name, value)| (name.to_owned(), value));
        report.chain(self.histogram.to_metrics("latency")).collect()
    }
}

/// Counts a request as abandoned if dropped unfinished, which happens when the client disconnects.
pub struct RequestTracker<'a> {
    metrics: &'a ServerMetrics,
    is_finished: bool,
}

impl<'a> RequestTracker<'a> {
    /// Starts tracking a request.
    pub fn new(metrics: &'a ServerMetrics) -> Self {
        Self { metrics, is_finished: false }
    }

    /// Records the request's response.
    pub fn finish(mut self, response: &Response, duration: Duration) {
        self.is_finished = true;
        self.metrics.record_response(response.status().as_u16(), duration);
        if response.headers().contains_key(UNKNOWN_CATEGORIES_HEADER) {
            self.metrics
                .record_unknown_categories(parse_remarks(response.headers()).unknown_categories);
        }
    }
}

impl Drop for RequestTracker<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.metrics.record_abandoned();
        }
    }
}

/// The current size of the request queue.
#[derive(Clone, Copy, Debug)]
pub struct QueueStats {
    /// The number of requests waiting for the model.
    pub depth: usize,
    /// The total size of buffered request bodies.
    pub bytes: u64,
}

impl ServerMetrics {
    /// Builds the response to `GET /metrics`.
    pub fn render(&self, queue: QueueStats) -> Response {
        let counters = lock(&self.inner);
        let mut page = MetricsPage::default();
        counters.responses.write_to("cohort_serve", &mut page);
        for (name, help, value) in [
            ("cohort_serve_batches_total", "Computed batches.", counters.batches),
            (
                "cohort_serve_batched_requests_total",
                "Requests computed in batches.",
                counters.batched_requests,
            ),
            (
                "cohort_serve_abandoned_total",
                "Requests whose client disconnected early.",
                counters.abandoned_requests,
            ),
        ] {
            page.counter(name, help).add(&[], value);
        }

        let help = "Cells with a category not seen in training.";
        let mut unknown_categories = page.counter("cohort_serve_unknown_categories_total", help);
        counters
            .unknown_categories
            .iter()
            .for_each(|(name, count)| unknown_categories.add(&[("column", name)], count));

        page.gauge("cohort_serve_queue_depth", "Requests waiting now.").add(&[], queue.depth);
        let help = "Bytes of request bodies held now.";
        page.gauge("cohort_serve_queue_bytes", help).add(&[], queue.bytes);
        counters.generation.iter().for_each(|generation| generation.write_to(&mut page));
        page.into_response()
    }

    /// Records a completed invocation.
    pub fn record_response(&self, status: u16, duration: Duration) {
        let mut counters = lock(&self.inner);
        counters.responses.record(status, duration);
        counters.interval.record(status, duration.as_secs_f64());
    }

    /// Records a request's unknown categories, counted per column.
    fn record_unknown_categories(&self, counts: BTreeMap<String, u64>) {
        let mut counters = lock(&self.inner);
        for (name, count) in counts {
            counters.interval.events.entry("unknown_categories").or_default().0 += count as f64;
            if counters.unknown_categories.len() < MAX_TRACKED_COLUMNS
                || counters.unknown_categories.contains_key(&name)
            {
                let sum = counters.unknown_categories.entry(name).or_default();
                *sum = sum.saturating_add(count);
            }
        }
    }

    /// Records a batch of `size` requests.
    pub fn record_batch(&self, size: usize) {
        let mut counters = lock(&self.inner);
        counters.batches += 1;
        counters.batched_requests += size as u64;
    }

    fn update_generation_metrics(&self, update: impl FnOnce(&mut GenerationMetrics)) {
        let mut counters = lock(&self.inner);
        update(counters.generation.get_or_insert_default());
    }

    /// Applies a change in one language model's page and sequence counts.
    pub(crate) fn update_load(&self, previous: SchedulerLoad, current: SchedulerLoad) {
        let [previous, current] = [previous, current].map(|it| {
            let SchedulerLoad {
                pages_used,
                pages_cached: pages_kept,
                pages_free,
                running,
                waiting,
                preemptions,
                ..
            } = it;
            [pages_used, pages_kept, pages_free, running, waiting, preemptions as usize]
        });

        self.update_generation_metrics(|generation| {
            for (sum, (previous, current)) in
                generation.load.iter_mut().zip(previous.into_iter().zip(current))
            {
                *sum = *sum + current as u64 - previous as u64;
            }
        });
    }

    /// Records a sequence's time to first token.
    pub(crate) fn record_first_token(&self, duration: Duration) {
        self.update_generation_metrics(|generation| {
            generation.time_to_first_token.record(duration)
        });
    }

    /// Records the token counts of a finished sequence.
    pub(crate) fn record_completion(&self, completion: &Completion) {
        let counts = [completion.prompt_tokens, completion.cached_tokens, completion.tokens];
        self.update_generation_metrics(|generation| {
            generation
                .tokens
                .iter_mut()
                .zip(counts)
                .for_each(|(sum, count)| *sum += u64::from(count));
        });
    }

    /// Counts an event for the next report.
    pub(crate) fn increment(&self, name: &'static str) {
        let mut counters = lock(&self.inner);
        counters.interval.events.entry(name).or_default().0 += 1.0;
    }

    /// Records a timed event. The report has the mean duration under `name`, such as `models:wait`,
    /// and the count under its plural, `models:waits`.
    pub(crate) fn observe_duration(&self, name: &'static str, duration: Duration) {
        let mut counters = lock(&self.inner);
        let (count, seconds) = counters.interval.events.entry(name).or_default();
        *count += 1.0;
        *seconds = Some(seconds.unwrap_or(0.0) + duration.as_secs_f64());
    }

    /// Sets a value that is included in every report.
    pub(crate) fn set_gauge(&self, name: &'static str, value: f64) {
        lock(&self.inner).gauges.insert(name, value);
    }

    /// Records a client that disconnected before its response.
    pub fn record_abandoned(&self) {
        let mut counters = lock(&self.inner);
        counters.abandoned_requests += 1;
        counters.interval.abandoned_requests += 1;
    }

    /// Returns the request count, errors and latency in seconds since the last call.
    pub(crate) fn take_interval_report(&self) -> BTreeMap<String, f64> {
        let mut counters = lock(&self.inner);
        let mut interval = std::mem::take(&mut counters.interval);
        let gauges = counters.gauges.clone();
        drop(counters);

        let events = std::mem::take(&mut interval.events);
        let mut report = interval.into_report();
        report.extend(gauges.into_iter().map(|(name, value)| (name.to_owned(), value)));
        for (name, (count, seconds)) in events {
            report.insert(name.to_owned(), seconds.map_or(count, |seconds| seconds / count));
            report.extend(seconds.map(|_| (format!("{name}s"), count)));
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_covers_requests_since_the_previous_report() {
        let metrics = ServerMetrics::default();
        for seconds in (1..=200).rev() {
            let status = [500, 404, 429].get(seconds as usize - 1).unwrap_or(&200);
            metrics.record_response(*status, Duration::from_secs(seconds));
        }
        metrics.record_abandoned();
        metrics.record_response(503, Duration::ZERO);

        let report = metrics.take_interval_report();
        assert_eq!(report["busy"], 1.0, "it is no request, no error and no latency");
        let names = ["requests", "errors:4xx", "errors:5xx"];
        assert_eq!(names.map(|name| report[name]), [201.0, 2.0, 1.0]);
        let latency =
            ["mean", "min", "p50", "p99", "max"].map(|it| report[&format!("latency:{it}")]);
        assert_eq!(latency, [100.5, 1.0, 100.0, 198.0, 200.0]);
        assert_eq!(metrics.take_interval_report(), names.map(|name| (name.to_owned(), 0.0)).into());
    }
}
