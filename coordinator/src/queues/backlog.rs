//! The metrics of a queue.
//!
//! The leader stores each point at once, except a zero that follows a zero: it holds those for an hour. If it is lost meanwhile,
//! the next leader restores them. The queue was empty from the last stored zero until its oldest request came, because any other
//! point would have been stored, and no request ends without a leader.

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
/// Longest wait for the store when zeros are restored.
const STORE_WAIT: Duration = Duration::from_secs(10);

/// The endpoints whose last stored point is a zero, and the workload that has it.
#[derive(Default)]
pub(super) struct Idle(Mutex<BTreeMap<Name, Name>>);

impl Idle {
    /// Adds points to the metrics of an endpoint.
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

/// Gives the journal the zeros that former leaders have held. It must have read their objects, and no request may have been
/// answered in this term.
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
    let last = all.chain(stored.map(|point| (point.time_ms, point.value))).max_by_key(|it| it.0);
    let Some((last_ms, _)) = last.filter(|last| last.1 == 0.0) else { return Ok(()) };
    let oldest_ms = in_time(STORE_WAIT, queue.oldest_ms()).await?;
    for time_ms in held_times(last_ms, oldest_ms, now_ms()) {
        journal.hold(points(workload, time_ms, Figures::default(), 0));
    }
    Ok(())
}

/// When a queue was empty after its last stored zero, for as long as a leader can have held that.
fn held_times(last_ms: u64, oldest_ms: Option<u64>, now_ms: u64) -> impl Iterator<Item = u64> {
    let longest_ms = last_ms.saturating_add(HELD_MS + 3 * MEASURE_MS);
    let end_ms = oldest_ms.unwrap_or(now_ms).min(now_ms).min(longest_ms);
    (last_ms..end_ms).step_by(MEASURE_MS as usize).skip(1)
}

/// The variants share one queue, so the first one has its points.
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
        // The clock of this leader is behind.
        assert!(times(None, 0).is_empty());
        // The cluster was stopped for days.
        assert_eq!(times(None, 100 * HELD_MS).last(), Some(&(HELD_MS + 25_000)));
    }
}
