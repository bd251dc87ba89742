//! Counters of a model server: in Prometheus' text format (version 0.0.4), and by interval for the cluster.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use algorithms::Written;
use api::histogram::Histogram;
use api::lock;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use gateway::{Exposition, Latencies, Responses};
use inference::Load;

use crate::remarks::{UNKNOWN, remarks_of};

/// The percentiles of an interval are those of this many requests, the latest ones.
const LATENCIES_MAX: usize = 65_536;
/// Most columns whose unknown categories are counted. A user's server could name any number.
const COLUMNS_MAX: usize = 1000;

/// All counters of one server.
#[derive(Debug, Default)]
pub struct Metrics {
    inner: Mutex<Counters>,
}

#[derive(Debug, Default)]
struct Counters {
    responses: Responses,
    batches: u64,
    batched: u64,
    abandoned: u64,
    /// Cells with a category that the model does not know, by their columns.
    unknown: BTreeMap<String, u64>,
    /// Only if a language model is served.
    texts: Option<Texts>,
    interval: Interval,
    /// Values that every report has.
    levels: BTreeMap<&'static str, f64>,
}

/// Sums over the language models of a server.
#[derive(Debug, Default)]
struct Texts {
    /// Pages that are used, kept and free; texts that run and wait; texts that were preempted.
    load: [u64; 6],
    /// Of prompts, those of them from the cache, and generated ones.
    tokens: [u64; 3],
    first_token: Latencies,
}

impl Texts {
    fn expose(&self, page: &mut Exposition) {
        let [used, kept, free, running, waiting, preemptions] = self.load;
        let mut pages = page.gauge("cohort_serve_cache_pages", "Pages of 16 tokens.");
        for (state, count) in [("used", used), ("kept", kept), ("free", free)] {
            pages.add(&[("state", state)], count);
        }
        let mut texts = page.gauge("cohort_serve_texts", "Texts that are not complete.");
        texts.add(&[("state", "running")], running);
        texts.add(&[("state", "waiting")], waiting);
        let help = "Texts that had to give up their pages.";
        page.counter("cohort_serve_preemptions_total", help).add(&[], preemptions);
        let mut tokens = page.counter("cohort_serve_tokens_total", "Tokens of complete texts.");
        for (kind, count) in ["prompt", "cached", "generated"].into_iter().zip(self.tokens) {
            tokens.add(&[("kind", kind)], count);
        }
        let help = "Time until the first token of a text.";
        self.first_token.expose("cohort_serve_first_token_seconds", help, page);
    }
}

/// The requests since the last report.
#[derive(Debug, Default)]
struct Interval {
    answered: usize,
    abandoned: usize,
    /// Answers with 503. A gateway or a queue sends these requests again, and they count where they end.
    busy: usize,
    /// By their names: how often other things have happened, and their seconds if they take time.
    events: BTreeMap<&'static str, (f64, Option<f64>)>,
    /// Answers with 4xx and with 5xx.
    errors: [usize; 2],
    latency_sum: f64,
    latencies: Vec<f64>,
    histogram: Histogram,
}

impl Interval {
    fn add(&mut self, status: u16, seconds: f64) {
        if status == StatusCode::SERVICE_UNAVAILABLE.as_u16() {
            self.busy += 1;
            return;
        }
        match self.latencies.get_mut(self.answered % LATENCIES_MAX) {
            Some(oldest) => *oldest = seconds,
            None => self.latencies.push(seconds),
        }
        self.answered += 1;
        self.latency_sum += seconds;
        self.histogram.add(seconds);
        if status >= 400 {
            self.errors[usize::from(status >= 500)] += 1;
        }
    }

    fn metrics(mut self) -> BTreeMap<String, f64> {
        let mut all = vec![
            ("requests", (self.answered + self.abandoned) as f64),
            ("errors:4xx", self.errors[0] as f64),
            ("errors:5xx", self.errors[1] as f64),
        ];
        if self.answered > 0 {
            self.latencies.sort_unstable_by(f64::total_cmp);
            let count = self.latencies.len();
            let at = |percent: usize| self.latencies[(count * percent).div_ceil(100).max(1) - 1];
            all.extend([
                ("latency:mean", self.latency_sum / self.answered as f64),
                ("latency:min", at(0)),
                ("latency:p50", at(50)),
                ("latency:p90", at(90)),
                ("latency:p99", at(99)),
                ("latency:max", at(100)),
            ]);
        }
        all.extend((self.abandoned > 0).then_some(("abandoned", self.abandoned as f64)));
        all.extend((self.busy > 0).then_some(("busy", self.busy as f64)));
        let all = all.into_iter().map(|(name, value)| (name.to_owned(), value));
        all.chain(self.histogram.report("latency")).collect()
    }
}

/// Counts a caller who leaves: then the handler is dropped while it waits.
pub struct Attended<'a> {
    metrics: &'a Metrics,
    is_answered: bool,
}

impl<'a> Attended<'a> {
    /// A request that was not answered yet.
    pub fn new(metrics: &'a Metrics) -> Self {
        Self { metrics, is_answered: false }
    }

    /// It was answered.
    pub fn answered(mut self, response: &Response, took: Duration) {
        self.is_answered = true;
        self.metrics.answered(response.status().as_u16(), took);
        if response.headers().contains_key(UNKNOWN) {
            self.metrics.unknown(remarks_of(response.headers()).unknown);
        }
    }
}

impl Drop for Attended<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.metrics.abandoned();
        }
    }
}

/// What is waiting now.
#[derive(Clone, Copy, Debug)]
pub struct Waiting {
    /// Bodies that wait for the model.
    pub depth: usize,
    /// Bytes of bodies that are held.
    pub bytes: u64,
}

impl Metrics {
    /// The answer to `GET /metrics`.
    pub fn response(&self, waiting: Waiting) -> Response {
        let counters = lock(&self.inner);
        let mut page = Exposition::default();
        counters.responses.expose("cohort_serve", &mut page);
        for (name, help, value) in [
            ("cohort_serve_batches_total", "Computed batches.", counters.batches),
            ("cohort_serve_batched_requests_total", "Requests in them.", counters.batched),
            ("cohort_serve_abandoned_total", "Callers who left early.", counters.abandoned),
        ] {
            page.counter(name, help).add(&[], value);
        }
        let help = "Cells with a category that training lacked.";
        let mut unknown = page.counter("cohort_serve_unknown_categories_total", help);
        counters.unknown.iter().for_each(|(name, count)| unknown.add(&[("column", name)], count));
        page.gauge("cohort_serve_queue_depth", "Requests waiting now.").add(&[], waiting.depth);
        let help = "Bytes of request bodies held now.";
        page.gauge("cohort_serve_queue_bytes", help).add(&[], waiting.bytes);
        counters.texts.iter().for_each(|texts| texts.expose(&mut page));
        page.into_response()
    }

    /// One invocation was answered.
    pub fn answered(&self, status: u16, took: Duration) {
        let mut counters = lock(&self.inner);
        counters.responses.add(status, took);
        counters.interval.add(status, took.as_secs_f64());
    }

    /// A request had so many unknown categories in these columns.
    fn unknown(&self, found: BTreeMap<String, u64>) {
        let mut counters = lock(&self.inner);
        for (name, count) in found {
            counters.interval.events.entry("unknown_categories").or_default().0 += count as f64;
            if counters.unknown.len() < COLUMNS_MAX || counters.unknown.contains_key(&name) {
                let sum = counters.unknown.entry(name).or_default();
                *sum = sum.saturating_add(count);
            }
        }
    }

    /// A batch of `size` requests was computed.
    pub fn batch(&self, size: usize) {
        let mut counters = lock(&self.inner);
        counters.batches += 1;
        counters.batched += size as u64;
    }

    fn with_texts(&self, change: impl FnOnce(&mut Texts)) {
        let mut counters = lock(&self.inner);
        change(counters.texts.get_or_insert_default());
    }

    /// The pages and texts of one language model have changed.
    pub(crate) fn load(&self, before: Load, now: Load) {
        let [before, now] = [before, now].map(|it| {
            let Load { pages_used, pages_kept, pages_free, running, waiting, preemptions, .. } = it;
            [pages_used, pages_kept, pages_free, running, waiting, preemptions as usize]
        });
        self.with_texts(|texts| {
            for (sum, (before, now)) in texts.load.iter_mut().zip(before.into_iter().zip(now)) {
                *sum = *sum + now as u64 - before as u64;
            }
        });
    }

    /// The prompt of a text has been read.
    pub(crate) fn first_token(&self, took: Duration) {
        self.with_texts(|texts| texts.first_token.add(took));
    }

    /// A text is complete.
    pub(crate) fn written(&self, written: &Written) {
        let counts = [written.prompt_tokens, written.cached_tokens, written.tokens];
        self.with_texts(|texts| {
            texts.tokens.iter_mut().zip(counts).for_each(|(sum, count)| *sum += u64::from(count));
        });
    }

    /// Something has happened. The report says how often.
    pub(crate) fn count(&self, name: &'static str) {
        let mut counters = lock(&self.inner);
        counters.interval.events.entry(name).or_default().0 += 1.0;
    }

    /// Something has taken time. The report has the mean, and the count under the name with an `s`.
    pub(crate) fn observe(&self, name: &'static str, took: Duration) {
        let mut counters = lock(&self.inner);
        let (count, seconds) = counters.interval.events.entry(name).or_default();
        (*count, *seconds) = (*count + 1.0, Some(seconds.unwrap_or(0.0) + took.as_secs_f64()));
    }

    /// Sets a value that every report has.
    pub(crate) fn set(&self, name: &'static str, value: f64) {
        lock(&self.inner).levels.insert(name, value);
    }

    /// A caller left before its answer.
    pub fn abandoned(&self) {
        let mut counters = lock(&self.inner);
        counters.abandoned += 1;
        counters.interval.abandoned += 1;
    }

    /// Requests, errors and latency in seconds since the last call.
    pub(crate) fn take_interval(&self) -> BTreeMap<String, f64> {
        let mut counters = lock(&self.inner);
        let (mut interval, levels) =
            (std::mem::take(&mut counters.interval), counters.levels.clone());
        drop(counters);
        let events = std::mem::take(&mut interval.events);
        let mut all = interval.metrics();
        all.extend(levels.into_iter().map(|(name, value)| (name.to_owned(), value)));
        for (name, (count, seconds)) in events {
            all.insert(name.to_owned(), seconds.map_or(count, |seconds| seconds / count));
            all.extend(seconds.map(|_| (format!("{name}s"), count)));
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_has_the_requests_since_the_last_one() {
        let metrics = Metrics::default();
        for seconds in (1..=200).rev() {
            let status = [500, 404, 429].get(seconds as usize - 1).unwrap_or(&200);
            metrics.answered(*status, Duration::from_secs(seconds));
        }
        metrics.abandoned();
        metrics.answered(503, Duration::ZERO);
        let found = metrics.take_interval();
        assert_eq!(found["busy"], 1.0, "it is no request, no error and no latency");
        let names = ["requests", "errors:4xx", "errors:5xx"];
        assert_eq!(names.map(|name| found[name]), [201.0, 2.0, 1.0]);
        let latency =
            ["mean", "min", "p50", "p99", "max"].map(|it| found[&format!("latency:{it}")]);
        assert_eq!(latency, [100.5, 1.0, 100.0, 198.0, 200.0]);
        assert_eq!(metrics.take_interval(), names.map(|name| (name.to_owned(), 0.0)).into());
    }
}
