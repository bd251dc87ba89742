//! Counts and limits the requests for autoscaled endpoint variants. The counts are reported to the
//! leading coordinator, which scales the variants.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::Name;
use api::lock;
use api::spec::serving::RequestLoad;
use tokio::sync::Notify;

/// The minimum load reported for an interval that had any request, however short.
const MIN_REPORTED_LOAD: f64 = 0.001;

/// Tracks one gateway's requests by workload name. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct DemandTracker(Arc<TrackerState>);

#[derive(Debug, Default)]
struct TrackerState {
    counters: Mutex<BTreeMap<Name, WorkloadCounter>>,
    urgent_signal: Notify,
}

#[derive(Debug)]
struct WorkloadCounter {
    /// The number of waiting and running requests.
    in_flight: u32,
    running: u32,
    /// The total request running time from the last report until `counted_at`.
    busy_time: Duration,
    counted_at: Instant,
    reported_at: Instant,
    /// Whether a request has arrived since the last report.
    had_request: bool,
    /// Whether the last report included waiting requests.
    reported_waiting: bool,
}

impl WorkloadCounter {
    fn new(now: Instant) -> Self {
        let (in_flight, running, busy_time, had_request, reported_waiting) = Default::default();
        Self {
            in_flight,
            running,
            busy_time,
            counted_at: now,
            reported_at: now,
            had_request,
            reported_waiting,
        }
    }

    fn accumulate_until(&mut self, now: Instant) {
        self.busy_time += now.saturating_duration_since(self.counted_at) * self.running;
        self.counted_at = now;
    }

    fn take_report(&mut self, now: Instant) -> RequestLoad {
        self.accumulate_until(now);
        let interval = now.saturating_duration_since(std::mem::replace(&mut self.reported_at, now));
        let mean_running =
            std::mem::take(&mut self.busy_time).as_secs_f64() / interval.as_secs_f64().max(1e-3);

        let had_request = std::mem::take(&mut self.had_request) || self.running > 0;
        let waiting = self.in_flight.saturating_sub(self.running);
        self.reported_waiting = waiting > 0;
        RequestLoad {
            waiting: waiting.into(),
            running: if had_request { mean_running.max(MIN_REPORTED_LOAD) } else { mean_running },
        }
    }
}

impl DemandTracker {
    /// Returns the demand since the last report. A workload is dropped after it has been reported
    /// idle once.
    pub fn take_report(&self) -> BTreeMap<Name, RequestLoad> {
        let mut report = BTreeMap::new();
        let mut counters = lock(&self.0.counters);
        let now = Instant::now();
        counters.retain(|workload, counter| {
            let demand = counter.take_report(now);
            report.insert(workload.clone(), demand);
            demand != RequestLoad::default()
        });
        report
    }

    /// Waits until a report is urgent: a request found no replica, or is the first in a while.
    pub async fn wait_until_urgent(&self) {
        self.0.urgent_signal.notified().await;
    }

    /// Counts a new request. Returns `None` if the workload already has `limit` requests.
    pub(crate) fn admit(&self, workload: &Name, limit: Option<u32>) -> Option<Arc<DemandGuard>> {
        let mut counters = lock(&self.0.counters);
        let counter = counters.entry(workload.clone()).or_insert_with(|| {
            self.0.urgent_signal.notify_one();
            WorkloadCounter::new(Instant::now())
        });
        if limit.is_some_and(|limit| counter.in_flight >= limit) {
            return None;
        }

        counter.in_flight += 1;
        counter.had_request = true;
        Some(Arc::new(DemandGuard { workload: workload.clone(), tracker: self.clone() }))
    }
}

/// Counts as one request until it is dropped.
pub(crate) struct DemandGuard {
    pub(crate) workload: Name,
    tracker: DemandTracker,
}

impl DemandGuard {
    /// Records that the request found no replica.
    pub(crate) fn mark_waiting(&self) {
        self.update(|counter| {
            if !counter.reported_waiting {
                self.tracker.0.urgent_signal.notify_one();
            }
        });
    }

    /// Records that the request is being sent to a replica.
    pub(crate) fn mark_running(self: &Arc<Self>) -> RunningGuard {
        self.update(|counter| counter.running += 1);
        RunningGuard(Arc::clone(self))
    }

    fn update(&self, update: impl FnOnce(&mut WorkloadCounter)) {
        if let Some(counter) = lock(&self.tracker.0.counters).get_mut(&self.workload) {
            counter.accumulate_until(Instant::now());
            update(counter);
        }
    }
}

impl Drop for DemandGuard {
    fn drop(&mut self) {
        self.update(|counter| counter.in_flight -= 1);
    }
}

/// Counts a request as running on a replica until dropped.
pub(crate) struct RunningGuard(Arc<DemandGuard>);

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.0.update(|counter| counter.running -= 1);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn requests_are_limited_and_reported_until_there_are_none() {
        let tracker = DemandTracker::default();
        let name = "web".parse::<Name>().expect("a name");
        let is_urgent = || tracker.wait_until_urgent().now_or_never().is_some();
        let [first, second] = [(); 2].map(|()| tracker.admit(&name, Some(2)).expect("room"));
        assert!(tracker.admit(&name, Some(2)).is_none());
        assert!(is_urgent(), "the first request");

        let running = first.mark_running();
        drop(first);
        assert!(tracker.admit(&name, Some(2)).is_none(), "the answer has not finished");
        assert_eq!(tracker.take_report()[&name].waiting, 1);

        second.mark_waiting();
        assert!(!is_urgent(), "the leader knows");
        drop(second);
        assert!(tracker.take_report()[&name].running > 0.0);

        tracker.admit(&name, Some(2)).expect("room").mark_waiting();
        assert!(is_urgent(), "the leader knows of none that waits");

        drop(running);
        assert!(tracker.take_report()[&name].running > 0.0);
        assert_eq!(tracker.take_report()[&name], RequestLoad::default());
        assert!(tracker.take_report().is_empty());
    }

    #[test]
    fn running_requests_are_a_mean_over_time() {
        let start = Instant::now();
        let mut counter =
            WorkloadCounter { in_flight: 4, running: 4, ..WorkloadCounter::new(start) };
        counter.accumulate_until(start + Duration::from_millis(500));
        counter.running = 1;
        assert_eq!(
            counter.take_report(start + Duration::from_secs(1)),
            RequestLoad { waiting: 3, running: 2.5 }
        );
    }
}
