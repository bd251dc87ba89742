//! Tracks the request load on a workload's replicas. Gateways and request queues (the *sources*)
//! report the load repeatedly, so the leader holds it only in memory.

use std::collections::{BTreeMap, VecDeque};

use api::spec::serving::RequestLoad;

use crate::decision::Millis;

/// How long a source's report stays valid.
const REPORT_TTL_MS: u64 = 5_000;
/// How far [`DemandTracker::peak`] can look back.
const HISTORY_MS: u64 = 60_000;

/// The request load on one workload, across all reporting sources.
#[derive(Clone, Debug, Default)]
pub struct DemandTracker {
    sources: BTreeMap<String, (Millis, RequestLoad)>,
    /// The total in-flight requests after each report, oldest first. An entry is dropped when a
    /// later total is at least as high, so the first entry in any time window is its maximum.
    peaks: VecDeque<(Millis, f64)>,
    /// When the workload last had a request, as far as this leader knows.
    pub last_used: Millis,
}

impl DemandTracker {
    pub(crate) const EMPTY: Self =
        Self { sources: BTreeMap::new(), peaks: VecDeque::new(), last_used: Millis(0) };

    pub(crate) fn record_report(&mut self, source: &str, demand: RequestLoad, now: Millis) {
        self.sources.retain(|_, (time, _)| now.since(*time) < REPORT_TTL_MS);
        self.sources.insert(source.to_owned(), (now, demand));
        if demand != RequestLoad::default() {
            self.last_used = now;
        }

        let running = self.current(now).running;
        self.peaks.retain(|(time, peak)| *peak > running && now.since(*time) < HISTORY_MS);
        self.peaks.push_back((now, running));
    }

    /// Returns the sum of the reports that are still valid.
    pub fn current(&self, now: Millis) -> RequestLoad {
        let fresh_reports =
            self.sources.values().filter(|(time, _)| now.since(*time) < REPORT_TTL_MS);
        fresh_reports.fold(RequestLoad::default(), |sum, (_, demand)| RequestLoad {
            waiting: sum.waiting.saturating_add(demand.waiting),
            running: sum.running + demand.running.max(0.0),
        })
    }

    /// Returns the highest number of concurrent requests in the last `window_ms`.
    pub fn peak(&self, now: Millis, window_ms: u64) -> f64 {
        let mut peaks = self.peaks.iter();
        peaks.find(|(time, _)| now.since(*time) < window_ms).map_or(0.0, |(_, peak)| *peak)
    }
}
