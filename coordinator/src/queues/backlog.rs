//! Records the backlog metrics of an asynchronous endpoint's queue.
//!
//! The leader stores each point immediately, except for a zero that follows a zero, which it
//! buffers for an hour. If the leader dies meanwhile, the next one reconstructs those zeros. The
//! queue must have been empty from the last stored zero until its oldest request arrived, because
//! any other point would have been stored, and no request completes without a leader.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use api::{Name, lock, now_ms, pb};
use history::metrics::logged;
use queue::{Endpoint, Figures, MEASURE, Queue};
use store::Store;
use tracing::warn;

use crate::journal::{HELD_MS, Journal};
use crate::leader::attempts::{AttemptError, in_time};

const SIZE: &str = "backlog:size";
const MEASURE_MS: u64 = MEASURE.as_millis() as u64;
/// Time limit for each store request while zeros are restored.
const STORE_WAIT: Duration = Duration::from_secs(10);

/// Writes backlog metrics. Maps each endpoint whose last stored point is zero to the workload that
/// holds its metrics.
#[derive(Default)]
pub(super) struct Idle(Mutex<BTreeMap<Name, Name>>);

impl Idle {
    /// Records one sample of an endpoint's backlog.
    pub(super) async fn measure(&self, journal: &Journal, endpoint: &Endpoint, figures: Figures) {
        let Some(workload) = workload(endpoint) else { return };
        let was_idle = lock(&self.0).remove(&endpoint.name).is_some_and(|it| it == *workload);
        let replicas = endpoint.variants.iter().map(|variant| variant.replicas.len()).sum();
        let run = points(workload, now_ms(), figures, replicas);

        let is_idle = figures == Figures::default();
        if is_idle && was_idle {
            journal.hold(run);
        } else if let Err(status) = journal.append(pb::LogPointsRequest { runs: vec![run] }).await {
            return warn!(endpoint = %endpoint.name, "cannot store the metrics of a backlog: {}", status.message());
        }
        if is_idle {
            lock(&self.0).insert(endpoint.name.clone(), workload.clone());
        }
    }
}

/// Adds the zeros that previous leaders had buffered to the journal. Call this after the journal is
/// replayed, and before any request completes in this term.
pub(super) async fn restore(
    journal: &Journal,
    store: &Store,
    endpoint: &Endpoint,
    queue: &Queue,
) -> Result<(), AttemptError> {
    let Some(workload) = workload(endpoint) else { return Ok(()) };
    let unwritten = journal.unwritten(workload.as_str()).remove(SIZE).unwrap_or_default();
    let stored = in_time(STORE_WAIT, logged::last(store, workload, SIZE)).await?;
    let all = unwritten.into_iter().map(|point| (point.time_ms.cast_unsigned(), point.value.0));
    let last = all.chain(stored.map(|point| (point.time_ms, point.value))).max_by_key(|(time_ms, _)| *time_ms);
    let Some((last_ms, _)) = last.filter(|(_, size)| *size == 0.0) else { return Ok(()) };

    let oldest_ms = in_time(STORE_WAIT, queue.oldest_ms()).await?;
    for time_ms in held_times(last_ms, oldest_ms, now_ms()) {
        journal.hold(points(workload, time_ms, Figures::default(), 0));
    }
    Ok(())
}

/// Returns the sample times after the last stored zero at which the queue was still empty, limited
/// to how long a leader buffers points.
fn held_times(last_ms: u64, oldest_ms: Option<u64>, now_ms: u64) -> impl Iterator<Item = u64> {
    let longest_ms = last_ms.saturating_add(HELD_MS + 3 * MEASURE_MS);
    let end_ms = oldest_ms.unwrap_or(now_ms).min(now_ms).min(longest_ms);
    (last_ms..end_ms).step_by(MEASURE_MS as usize).skip(1)
}

/// Returns the workload that holds an endpoint's backlog metrics. All variants share one queue, so
/// this is the first variant's.
fn workload(endpoint: &Endpoint) -> Option<&Name> {
    endpoint.variants.iter().find_map(|variant| variant.id.as_ref())
}

fn points(workload: &Name, time_ms: u64, figures: Figures, replicas: usize) -> pb::RunPoints {
    let size = figures.size as f64;
    let age_ms = time_ms.saturating_sub(figures.oldest_ms.unwrap_or(time_ms));
    let values = [
        (SIZE, size),
        ("backlog:per_replica", size / replicas.max(1) as f64),
        ("backlog:without_capacity", f64::from(figures.size > 0 && replicas == 0)),
        ("backlog:age", age_ms as f64 / 1e3),
        ("backlog:expired", figures.expired as f64),
    ];

    let time_ms = time_ms.cast_signed();
    let point = |(metric, value): (&str, f64)| pb::LoggedPoint {
        metric: metric.into(),
        step: time_ms / 1000,
        time_ms,
        value_bits: value.to_bits(),
    };
    pb::RunPoints { run: workload.to_string(), points: values.map(point).into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_are_restored_until_the_oldest_request_and_for_at_most_an_hour() {
        let times = |oldest_ms, now_ms| Vec::from_iter(held_times(5_000, oldest_ms, now_ms));
        assert_eq!(times(None, 36_000), [15_000, 25_000, 35_000]);
        assert_eq!(times(Some(25_000), 36_000), [15_000]);
        // This leader's clock is behind.
        assert!(times(None, 0).is_empty());
        // The cluster was stopped for days.
        assert_eq!(times(None, 100 * HELD_MS).last(), Some(&(HELD_MS + 25_000)));
    }
}
