//! Logs and reads the metric points of runs.
//!
//! A client has one request in flight per caller identity. `log_points` calls that arrive meanwhile
//! are batched into the next request. The leader would store them in a single write anyway.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use api::caller::Caller;
use api::lock;
use api::pb;
use api::pb::cluster_client::ClusterClient as Rpc;
use api::tracking::{LoggedPoint, Measurement, Number};
use history::curves::{CurveDetail, CurvePoint, CurveSelection};
use history::metrics::logged;
use tokio::sync::oneshot;
use tonic::Status;

use crate::client::ClusterClient;
use crate::coordinators::CoordinatorPool;
use crate::error::{ClientError, Result};

/// The maximum size of one `log_points` call (1.5 MiB). Calls are added to a request until it
/// reaches this size, so a request is always smaller than twice this limit.
const MAX_CALL_BYTES: usize = 3 << 19;
/// An upper bound on the encoded size of a point or a run, excluding its name.
const OVERHEAD_BYTES: usize = 40;

/// The queued calls of each caller that has a request in flight. A client's clones share the
/// outbox.
pub(crate) type Outbox = HashMap<Arc<Caller>, VecDeque<PendingCall>>;

pub(crate) struct PendingCall {
    points: pb::RunPoints,
    bytes: usize,
    reply: oneshot::Sender<Result<()>>,
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Adds points atomically to the run with this id. On return they are durable and visible to
    /// every read. Duplicate points are ignored. Fails with `Conflict` if the run is discarded.
    pub async fn log_points(&self, run: &str, points: Vec<LoggedPoint>) -> Result<()> {
        let name_bytes: usize = points.iter().map(|point| point.metric.len()).sum();
        let bytes = run.len() + name_bytes + (points.len() + 1) * OVERHEAD_BYTES;
        if bytes > MAX_CALL_BYTES {
            return Err(ClientError::Invalid(format!(
                "the points total {bytes} bytes: expected at most {MAX_CALL_BYTES}; log them in smaller batches"
            )));
        }

        let to_proto =
            |LoggedPoint { metric, measurement: Measurement { step, time_ms, value } }| {
                pb::LoggedPoint { metric, step, time_ms, value_bits: value.0.to_bits() }
            };
        let points = points.into_iter().map(to_proto).collect();
        let points = pb::RunPoints { run: run.to_owned(), points };

        let (reply, receiver) = oneshot::channel();
        {
            let mut outbox = lock(&self.outbox);
            let calls = outbox.entry(Arc::clone(&self.coordinators.caller)).or_insert_with(|| {
                tokio::spawn(drain_outbox(self.coordinators.clone(), Arc::clone(&self.outbox)));
                VecDeque::new()
            });
            calls.push_back(PendingCall { points, bytes, reply });
        }

        receiver
            .await
            .unwrap_or_else(|_| Err(ClientError::Unavailable("the client is shutting down".into())))
    }

    /// Returns all points logged for a metric of the run with this id, sorted by step, time and
    /// value. If there are none, returns the points that the worker captured from the first rank.
    pub async fn logged_points(&self, run: &str, metric: &str) -> Result<Vec<Measurement>> {
        let selection = CurveSelection {
            runs: vec![format!("@{run}")],
            metrics: vec![metric.to_owned()],
            detail: CurveDetail::Surviving,
            keeps_zero_steps: true,
            ..CurveSelection::default()
        };

        let run = self.metrics(&selection).await?.pop().unwrap_or_default();
        // Logged points are stored under a reserved generation (restart number). A gap there means
        // that some of them are missing.
        if let Some(gap) = run.gaps.iter().find(|gap| gap.generation == logged::GENERATION.0) {
            return Err(ClientError::Protocol(gap.to_string()));
        }

        let curves = run.curves.into_iter().filter(|curve| curve.metric == metric);
        // Prefer a logged curve over a captured one, and then the lowest rank.
        let preferred_curve =
            curves.min_by_key(|it| (!it.last.is_some_and(|it| it.is_logged()), it.rank));
        let to_measurement = |point: CurvePoint| Measurement {
            step: point.step,
            time_ms: point.time_ms.cast_signed(),
            value: Number(point.value),
        };
        Ok(preferred_curve.unwrap_or_default().points.into_iter().map(to_measurement).collect())
    }
}

/// Sends requests until the caller's queue is empty.
async fn drain_outbox(coordinators: CoordinatorPool, outbox: Arc<Mutex<Outbox>>) {
    let caller = &coordinators.caller;
    loop {
        let mut runs = Vec::new();
        let mut replies = Vec::new();
        let mut bytes = 0;
        {
            let mut outbox = lock(&outbox);
            while bytes < MAX_CALL_BYTES
                && let Some(call) = outbox.get_mut(caller).and_then(VecDeque::pop_front)
            {
                bytes += call.bytes;
                runs.push(call.points);
                replies.push(call.reply);
            }
            if runs.is_empty() {
                outbox.remove(caller);
                return;
            }
        }

        let send_rpc = async |mut rpc: Rpc<_>, request| rpc.log_points(request).await;
        let response = coordinators.call(pb::LogPointsRequest { runs }, send_rpc).await;
        if response.is_err() {
            // The request was already retried for a long time. Fail the queued calls too, so that
            // they do not pile up.
            let queued_calls =
                lock(&outbox).get_mut(caller).map(std::mem::take).unwrap_or_default();
            replies.extend(queued_calls.into_iter().map(|call| call.reply));
        }

        for (index, reply) in (0..).zip(replies) {
            let result = match &response {
                Ok(response) => response.refusals.get(&index).map_or(Ok(()), |rejection| {
                    Err(ClientError::from_status(
                        &[],
                        &Status::new(rejection.code.into(), &rejection.message),
                    ))
                }),
                Err(ClientError::Denied(message)) => Err(ClientError::Denied(message.clone())),
                Err(ClientError::Unavailable(message)) => {
                    Err(ClientError::Unavailable(message.clone()))
                }
                Err(error) => Err(ClientError::Unavailable(error.to_string())),
            };
            // The caller may have stopped waiting.
            let _ = reply.send(result);
        }
    }
}
