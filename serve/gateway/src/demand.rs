//! Counts the requests for variants that scale, so that the leader can be told of them, and limits their number.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::Name;
use api::lock;
use api::spec::serving::Demand;
use tokio::sync::Notify;

/// The least that is reported if there was a request, however short it was.
const RUNNING_MIN: f64 = 0.001;

/// The requests of one gateway, by the names of the workloads; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Demands(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    counts: Mutex<BTreeMap<Name, Count>>,
    urgent: Notify,
}

#[derive(Debug)]
struct Count {
    /// Requests that wait or run.
    open: u32,
    running: u32,
    /// The time that requests have run from the last report until `counted`.
    busy: Duration,
    counted: Instant,
    reported: Instant,
    /// A request has come since the last report.
    is_used: bool,
    /// The last report has said that requests wait.
    is_told: bool,
}

impl Count {
    fn new(now: Instant) -> Self {
        let (open, running, busy, is_used, is_told) = Default::default();
        Self { open, running, busy, counted: now, reported: now, is_used, is_told }
    }

    fn count_until(&mut self, now: Instant) {
        self.busy += now.saturating_duration_since(self.counted) * self.running;
        self.counted = now;
    }

    fn take(&mut self, now: Instant) -> Demand {
        self.count_until(now);
        let interval = now.saturating_duration_since(std::mem::replace(&mut self.reported, now));
        let mean = std::mem::take(&mut self.busy).as_secs_f64() / interval.as_secs_f64().max(1e-3);
        let is_used = std::mem::take(&mut self.is_used) || self.running > 0;
        let waiting = self.open.saturating_sub(self.running);
        self.is_told = waiting > 0;
        Demand {
            waiting: waiting.into(),
            running: if is_used { mean.max(RUNNING_MIN) } else { mean },
        }
    }
}

impl Demands {
    /// What the leader is to be told. A workload is left out after it was reported once without requests.
    pub fn take(&self) -> BTreeMap<Name, Demand> {
        let (mut all, mut counts, now) = (BTreeMap::new(), lock(&self.0.counts), Instant::now());
        counts.retain(|workload, count| {
            let demand = count.take(now);
            all.insert(workload.clone(), demand);
            demand != Demand::default()
        });
        all
    }

    /// Returns when the leader must be told at once: a request finds no replica, or is the first one for a while.
    pub async fn urgent(&self) {
        self.0.urgent.notified().await;
    }

    /// Counts a request. `None`: the workload has `limit` of them already.
    pub(crate) fn enter(&self, workload: &Name, limit: Option<u32>) -> Option<Arc<Ticket>> {
        let mut counts = lock(&self.0.counts);
        let count = counts.entry(workload.clone()).or_insert_with(|| {
            self.0.urgent.notify_one();
            Count::new(Instant::now())
        });
        if limit.is_some_and(|limit| count.open >= limit) {
            return None;
        }
        (count.open, count.is_used) = (count.open + 1, true);
        Some(Arc::new(Ticket { workload: workload.clone(), demands: self.clone() }))
    }
}

/// Counts as one request until it is dropped.
pub(crate) struct Ticket {
    pub(crate) workload: Name,
    demands: Demands,
}

impl Ticket {
    /// The request has found no replica.
    pub(crate) fn waits(&self) {
        self.change(|count| {
            if !count.is_told {
                self.demands.0.urgent.notify_one();
            }
        });
    }

    /// The request goes to a replica.
    pub(crate) fn run(self: &Arc<Self>) -> Running {
        self.change(|count| count.running += 1);
        Running(Arc::clone(self))
    }

    fn change(&self, change: impl FnOnce(&mut Count)) {
        if let Some(count) = lock(&self.demands.0.counts).get_mut(&self.workload) {
            count.count_until(Instant::now());
            change(count);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.change(|count| count.open -= 1);
    }
}

/// A request is at a replica until this is dropped.
pub(crate) struct Running(Arc<Ticket>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.change(|count| count.running -= 1);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn requests_are_limited_and_reported_until_there_are_none() {
        let (demands, name) = (Demands::default(), "web".parse::<Name>().expect("a name"));
        let is_urgent = || demands.urgent().now_or_never().is_some();
        let [first, second] = [(); 2].map(|()| demands.enter(&name, Some(2)).expect("room"));
        assert!(demands.enter(&name, Some(2)).is_none());
        assert!(is_urgent(), "the first request");
        let running = first.run();
        drop(first);
        assert!(demands.enter(&name, Some(2)).is_none(), "the answer has not ended");
        assert_eq!(demands.take()[&name].waiting, 1);
        second.waits();
        assert!(!is_urgent(), "the leader knows");
        drop(second);
        assert!(demands.take()[&name].running > 0.0);
        demands.enter(&name, Some(2)).expect("room").waits();
        assert!(is_urgent(), "the leader knows of none that waits");
        drop(running);
        assert!(demands.take()[&name].running > 0.0);
        assert_eq!(demands.take()[&name], Demand::default());
        assert!(demands.take().is_empty());
    }

    #[test]
    fn running_requests_are_a_mean_over_time() {
        let begin = Instant::now();
        let mut count = Count { open: 4, running: 4, ..Count::new(begin) };
        count.count_until(begin + Duration::from_millis(500));
        count.running = 1;
        assert_eq!(count.take(begin + Duration::from_secs(1)), Demand { waiting: 3, running: 2.5 });
    }
}
