//! Shows rules the metrics that a program logs to its own run with MLflow. The leader stores these points, not the worker.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use api::TaskId;
use api::lock;
use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::extract::Request;
use serde_json::Value;

use crate::output::metrics::Recorder;

/// More than a batch of MLflow's clients can have.
const BODY_BYTES_MAX: usize = 4 << 20;

/// The tasks that have rules or marks.
#[derive(Clone, Default)]
pub(crate) struct Watched(Arc<Mutex<BTreeMap<TaskId, Recorder>>>);

/// The task is watched until this is dropped.
pub(crate) struct Watching(Watched, TaskId);

/// A request with metrics.
pub(super) struct Logged {
    task: TaskId,
    recorder: Recorder,
    body: Bytes,
}

impl Watched {
    pub(crate) fn add(&self, task: TaskId, recorder: Recorder) -> Watching {
        lock(&self.0).insert(task.clone(), recorder);
        Watching(self.clone(), task)
    }

    /// Copies a request if a watched task logs metrics with it.
    pub(super) async fn copy(&self, task: TaskId, request: &mut Request) -> Option<Logged> {
        let (_, operation) = request.uri().path().rsplit_once("/runs/")?;
        let is_small = request.body().size_hint().upper()? <= BODY_BYTES_MAX as u64;
        let is_wanted = is_small && matches!(operation, "log-metric" | "log-batch");
        let recorder = lock(&self.0).get(&task).filter(|_| is_wanted)?.clone();
        // If it breaks off, the leader refuses the empty request.
        let body = to_bytes(std::mem::take(request.body_mut()), BODY_BYTES_MAX).await.ok()?;
        *request.body_mut() = Body::from(body.clone());
        Some(Logged { task, recorder, body })
    }
}

impl Drop for Watching {
    fn drop(&mut self) {
        lock(&self.0.0).remove(&self.1);
    }
}

impl Logged {
    /// Called when the leader has accepted it, so that a request that is repeated counts once.
    pub(super) fn judge(self) {
        let request: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        // The points of nested runs are not those of the job.
        if ["run_id", "run_uuid"].iter().all(|key| request[key] != self.task.workload.as_str()) {
            return;
        }
        // NaN and large numbers are texts.
        let number = |value: &Value| value.as_f64().or_else(|| value.as_str()?.parse().ok());
        let batch = request["metrics"].as_array().map(Vec::as_slice);
        for metric in batch.unwrap_or(std::slice::from_ref(&request)) {
            if let Some((name, value)) = metric["key"].as_str().zip(number(&metric["value"])) {
                // Clients send 0 if the program has named no step.
                let step = number(&metric["step"]).filter(|step| *step > 0.0);
                self.recorder.saw_logged(name, step.map(|step| step as u64), value);
            }
        }
    }
}
