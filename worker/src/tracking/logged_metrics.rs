//! Passes the metrics that a program logs to MLflow on to the job's rules (checks such as for
//! overfitting). The worker only evaluates these points, and the leader stores them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use api::TaskId;
use api::lock;
use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::extract::Request;
use serde_json::Value;

use crate::output::metrics::MetricsRecorder;

/// Exceeds the largest batch that MLflow clients send.
const MAX_BODY_BYTES: usize = 4 << 20;

/// The tasks whose metrics the worker evaluates, because they have rules or milestones.
#[derive(Clone, Default)]
pub(crate) struct WatchedTasks(Arc<Mutex<BTreeMap<TaskId, MetricsRecorder>>>);

/// The task is watched until this is dropped.
pub(crate) struct WatchGuard(WatchedTasks, TaskId);

/// A copy of an MLflow request that logs metrics.
pub(super) struct LoggedMetrics {
    task: TaskId,
    recorder: MetricsRecorder,
    body: Bytes,
}

impl WatchedTasks {
    pub(crate) fn add(&self, task: TaskId, recorder: MetricsRecorder) -> WatchGuard {
        lock(&self.0).insert(task.clone(), recorder);
        WatchGuard(self.clone(), task)
    }

    /// Copies a request if a watched task logs metrics with it.
    pub(super) async fn capture_metrics(
        &self,
        task: TaskId,
        request: &mut Request,
    ) -> Option<LoggedMetrics> {
        let (_, operation) = request.uri().path().rsplit_once("/runs/")?;
        let is_small = request.body().size_hint().upper()? <= MAX_BODY_BYTES as u64;
        let should_capture = is_small && matches!(operation, "log-metric" | "log-batch");
        let recorder = lock(&self.0).get(&task).filter(|_| should_capture)?.clone();

        // If the body is cut off, the request is forwarded empty and the leader rejects it.
        let body = to_bytes(std::mem::take(request.body_mut()), MAX_BODY_BYTES).await.ok()?;
        *request.body_mut() = Body::from(body.clone());
        Some(LoggedMetrics { task, recorder, body })
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        lock(&self.0.0).remove(&self.1);
    }
}

impl LoggedMetrics {
    /// Passes the metrics to the rules. Call this after the leader accepts the request, so that a
    /// retried request counts once.
    pub(super) fn evaluate_rules(self) {
        let request: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        // Points from nested runs do not belong to the job.
        if ["run_id", "run_uuid"].iter().all(|key| request[key] != self.task.workload.as_str()) {
            return;
        }

        // NaN and large numbers are sent as strings.
        let parse_number = |value: &Value| value.as_f64().or_else(|| value.as_str()?.parse().ok());
        let batch = request["metrics"].as_array().map(Vec::as_slice);
        for metric in batch.unwrap_or(std::slice::from_ref(&request)) {
            if let Some((name, value)) = metric["key"].as_str().zip(parse_number(&metric["value"]))
            {
                // Clients send 0 if the program gave no step.
                let step = parse_number(&metric["step"]).filter(|step| *step > 0.0);
                self.recorder.check_logged_point(name, step.map(|step| step as u64), value);
            }
        }
    }
}
