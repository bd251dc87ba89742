//! Collects the metrics that only a gateway can measure: its own rejections, its overhead, and
//! shadow comparisons. They are reported under the ID of the replicas' workload.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::histogram::Histogram;
use api::lock;
use axum::http::HeaderName;
use axum::response::Response;
use tokio::sync::mpsc;

use crate::forward::REPLICA_HEADER;

/// The header in which a replica reports how many microseconds it took to start its response.
pub const LATENCY_HEADER: HeaderName = HeaderName::from_static("x-cohort-took");
/// How often metrics are reported. Each report costs a write to the store.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// One interval's values, by workload ID and metric name.
pub type MetricsReport = Vec<(String, BTreeMap<String, f64>)>;

/// One workload's metrics since the last report.
#[derive(Default)]
pub(crate) struct WorkloadMetrics {
    counts: BTreeMap<&'static str, u64>,
    times: BTreeMap<&'static str, Histogram>,
}

impl WorkloadMetrics {
    pub(crate) fn increment(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    pub(crate) fn record_time(&mut self, name: &'static str, elapsed: Duration) {
        self.times.entry(name).or_default().add(elapsed.as_secs_f64());
    }

    fn into_values(self) -> BTreeMap<String, f64> {
        let counts = self.counts.into_iter().map(|(name, count)| (name.to_owned(), count as f64));
        counts
            .chain(self.times.iter().flat_map(|(name, histogram)| histogram.to_metrics(name)))
            .collect()
    }
}

/// Accumulates metrics by workload. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct GatewayMeter(Arc<Mutex<HashMap<String, WorkloadMetrics>>>);

impl GatewayMeter {
    pub(crate) fn update(&self, workload: &str, add: impl FnOnce(&mut WorkloadMetrics)) {
        let mut by_workload = lock(&self.0);
        match by_workload.get_mut(workload) {
            Some(metrics) => add(metrics),
            None => add(by_workload.entry(workload.to_owned()).or_default()),
        }
    }

    /// Records the response to an invocation. `target_workload` identifies the workload if no
    /// replica responded.
    pub(crate) fn record_response(
        &self,
        response: &mut Response,
        elapsed: Duration,
        target_workload: impl FnOnce() -> Option<String>,
    ) {
        let replica_latency = response.headers_mut().remove(LATENCY_HEADER);
        let replica_latency = replica_latency
            .and_then(|micros| micros.to_str().ok()?.parse().ok())
            .map(Duration::from_micros);

        // A replica's ID starts with `WORKLOAD/`.
        let replica =
            response.headers().get(REPLICA_HEADER).and_then(|replica_id| replica_id.to_str().ok());
        if let Some((workload, _)) = replica.and_then(|replica_id| replica_id.split_once('/')) {
            let overhead =
                replica_latency.map(|replica_latency| elapsed.saturating_sub(replica_latency));
            overhead.into_iter().for_each(|duration| {
                self.update(workload, |it| it.record_time("overhead", duration))
            });
        } else if let Some(workload) = target_workload() {
            let name =
                if response.status().is_server_error() { "gateway:5xx" } else { "gateway:4xx" };
            self.update(&workload, |it| it.increment(name));
        }
    }

    /// Sends reports until the receiver is dropped. While the channel is full, metrics keep
    /// accumulating.
    pub(crate) async fn report_loop(self, sender: mpsc::Sender<MetricsReport>) {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let Ok(permit) = sender.reserve().await else { return };
            let by_workload = std::mem::take(&mut *lock(&self.0));
            if !by_workload.is_empty() {
                permit.send(
                    by_workload
                        .into_iter()
                        .map(|(workload, it)| (workload, it.into_values()))
                        .collect(),
                );
            }
        }
    }
}
