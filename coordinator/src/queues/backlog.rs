//! Records the backlog metrics of an asynchronous endpoint's queue.
//!
//! The leader stores each point immediately, with one exception: while the backlog stays at zero,
//! it buffers the repeated zeros for an hour. If the leader dies meanwhile, the next leader
//! reconstructs them.
//!
//! This is possible because the queue must have been empty from the last stored zero until its
//! oldest request arrived. The previous leader would have stored any non-zero point, and no request
//! can leave the queue while there is no leader.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use api::{Name, lock, now_ms, pb};
use history::metrics::logged;
use queue::{BacklogStats, Endpoint, METRICS_INTERVAL, Queue};
use store::Store;
use tracing::warn;

use crate::journal::{MAX_BUFFER_MS, MetricsJournal};
use crate::leader::attempts::{StoreRequestError, with_timeout};

const BACKLOG_SIZE_METRIC: &str = "backlog:size";
const SAMPLE_INTERVAL_MS: u64 = METRICS_INTERVAL.as_millis() as u64;
/// Time limit for each store request while zeros are restored.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes backlog metrics. Maps each endpoint whose last stored point is zero to the workload that
/// holds its metrics.
#[derive(Default)]
pub(super) struct BacklogRecorder(Mutex<BTreeMap<Name, Name>>);

impl BacklogRecorder {
    /// Records one sample of an endpoint's backlog.
    pub(super) async fn record_sample(
        &self,
        journal: &MetricsJournal,
        endpoint: &Endpoint,
        stats: BacklogStats,
    ) {
        let Some(workload) = metrics_workload(endpoint) else { return };
        let was_idle = lock(&self.0).remove(&endpoint.name).is_some_and(|it| it == *workload);
        let replica_count = endpoint.variants.iter().map(|variant| variant.replicas.len()).sum();
        let run_points = backlog_points(workload, now_ms(), stats, replica_count);

        let is_idle = stats == BacklogStats::default();
        if is_idle && was_idle {
            journal.buffer_points(run_points);
        } else if let Err(status) =
            journal.append(pb::LogPointsRequest { runs: vec![run_points] }).await
        {
            return warn!(endpoint = %endpoint.name, "cannot store the metrics of a backlog: {}", status.message());
        }
        if is_idle {
            lock(&self.0).insert(endpoint.name.clone(), workload.clone());
        }
    }
}

/// Reconstructs the zeros that previous leaders buffered and lost, and adds them to the metrics
/// journal. Call this after the journal is replayed, and before any request completes in this term.
pub(super) async fn restore_buffered_zeros(
    journal: &MetricsJournal,
    store: &Store,
    endpoint: &Endpoint,
    queue: &Queue,
) -> Result<(), StoreRequestError> {
    let Some(workload) = metrics_workload(endpoint) else { return Ok(()) };
    let journal_points =
        journal.unflushed_points(workload.as_str()).remove(BACKLOG_SIZE_METRIC).unwrap_or_default();
    let stored_point =
        with_timeout(STORE_TIMEOUT, logged::last_point(store, workload, BACKLOG_SIZE_METRIC))
            .await?;
    let samples =
        journal_points.into_iter().map(|point| (point.time_ms.cast_unsigned(), point.value.0));
    let last_sample = samples
        .chain(stored_point.map(|point| (point.time_ms, point.value)))
        .max_by_key(|(time_ms, _)| *time_ms);
    let Some((last_zero_ms, _)) = last_sample.filter(|(_, size)| *size == 0.0) else {
        return Ok(());
    };

    let oldest_request_ms = with_timeout(STORE_TIMEOUT, queue.oldest_ms()).await?;
    for time_ms in buffered_sample_times(last_zero_ms, oldest_request_ms, now_ms()) {
        // The replica count (0) makes no difference for an empty backlog.
        journal.buffer_points(backlog_points(workload, time_ms, BacklogStats::default(), 0));
    }
    Ok(())
}

/// Returns the sample times after the last stored zero at which the queue was still empty. They
/// span no more than the time for which a leader buffers points, plus a few samples.
fn buffered_sample_times(
    last_zero_ms: u64,
    oldest_request_ms: Option<u64>,
    now_ms: u64,
) -> impl Iterator<Item = u64> {
    let latest_possible_ms = last_zero_ms.saturating_add(MAX_BUFFER_MS + 3 * SAMPLE_INTERVAL_MS);
    let end_ms = oldest_request_ms.unwrap_or(now_ms).min(now_ms).min(latest_possible_ms);
    (last_zero_ms..end_ms).step_by(SAMPLE_INTERVAL_MS as usize).skip(1)
}

/// Returns the workload that holds an endpoint's backlog metrics. All of the endpoint's model
/// variants share one queue, so the first variant's workload holds them.
fn metrics_workload(endpoint: &Endpoint) -> Option<&Name> {
    endpoint.variants.iter().find_map(|variant| variant.id.as_ref())
}

fn backlog_points(
    workload: &Name,
    time_ms: u64,
    stats: BacklogStats,
    replica_count: usize,
) -> pb::RunPoints {
    let size = stats.size as f64;
    let age_ms = time_ms.saturating_sub(stats.oldest_ms.unwrap_or(time_ms));
    let values = [
        (BACKLOG_SIZE_METRIC, size),
        ("backlog:per_replica", size / replica_count.max(1) as f64),
        ("backlog:without_capacity", f64::from(stats.size > 0 && replica_count == 0)),
        ("backlog:age", age_ms as f64 / 1e3),
        ("backlog:expired", stats.expired as f64),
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
        let times = |oldest_request_ms, now_ms| {
            Vec::from_iter(buffered_sample_times(5_000, oldest_request_ms, now_ms))
        };
        assert_eq!(times(None, 36_000), [15_000, 25_000, 35_000]);
        assert_eq!(times(Some(25_000), 36_000), [15_000]);
        // This leader's clock is behind.
        assert!(times(None, 0).is_empty());
        // The cluster was stopped for days.
        assert_eq!(times(None, 100 * MAX_BUFFER_MS).last(), Some(&(MAX_BUFFER_MS + 25_000)));
    }
}
