//! What only a gateway can measure: its own refusals, the time that it adds, and how shadows compare. It reports them by the
//! id of the workload of replicas, to whose curves they belong.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::histogram::Histogram;
use api::lock;
use axum::http::HeaderName;
use axum::response::Response;
use tokio::sync::mpsc;

use crate::forward::REPLICA_HEADER;

/// The header in which a replica tells the gateway how many microseconds it took to begin its answer.
pub const TOOK_HEADER: HeaderName = HeaderName::from_static("x-cohort-took");
/// Each report is a write to the store.
const INTERVAL: Duration = Duration::from_secs(5);

/// The values of one interval, by the ids of workloads and the names of curves.
pub type Report = Vec<(String, BTreeMap<String, f64>)>;

/// What was measured for one workload since the last report.
#[derive(Default)]
pub(crate) struct Measures {
    counts: BTreeMap<&'static str, u64>,
    times: BTreeMap<&'static str, Histogram>,
}

impl Measures {
    pub(crate) fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    pub(crate) fn time(&mut self, name: &'static str, took: Duration) {
        self.times.entry(name).or_default().add(took.as_secs_f64());
    }

    fn values(self) -> BTreeMap<String, f64> {
        let counts = self.counts.into_iter().map(|(name, count)| (name.to_owned(), count as f64));
        counts.chain(self.times.iter().flat_map(|(name, all)| all.report(name))).collect()
    }
}

/// Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Meter(Arc<Mutex<HashMap<String, Measures>>>);

impl Meter {
    pub(crate) fn note(&self, workload: &str, add: impl FnOnce(&mut Measures)) {
        let mut all = lock(&self.0);
        match all.get_mut(workload) {
            Some(known) => add(known),
            None => add(all.entry(workload.to_owned()).or_default()),
        }
    }

    /// Notes the answer to an invocation. `meant`: the workload for which it was, if no replica has answered.
    pub(crate) fn answered(
        &self,
        answer: &mut Response,
        took: Duration,
        meant: impl FnOnce() -> Option<String>,
    ) {
        let own = answer.headers_mut().remove(TOOK_HEADER);
        let own =
            own.and_then(|micros| micros.to_str().ok()?.parse().ok()).map(Duration::from_micros);
        let replica = answer.headers().get(REPLICA_HEADER).and_then(|task| task.to_str().ok());
        if let Some((workload, _)) = replica.and_then(|task| task.split_once('/')) {
            let overhead = own.map(|own| took.saturating_sub(own));
            overhead
                .into_iter()
                .for_each(|time| self.note(workload, |it| it.time("overhead", time)));
        } else if let Some(workload) = meant() {
            let name =
                if answer.status().is_server_error() { "gateway:5xx" } else { "gateway:4xx" };
            self.note(&workload, |it| it.count(name));
        }
    }

    /// Reports for as long as anybody listens. While the last report is not taken, the next one grows.
    pub(crate) async fn report(self, to: mpsc::Sender<Report>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let Ok(room) = to.reserve().await else { return };
            let all = std::mem::take(&mut *lock(&self.0));
            if !all.is_empty() {
                room.send(all.into_iter().map(|(workload, it)| (workload, it.values())).collect());
            }
        }
    }
}
