//! The points that programs log for runs.
//!
//! A client sends one request at a time for each caller. Calls that come meanwhile share the next one, as they would share the leader's
//! next write anyway.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use api::caller::Caller;
use api::lock;
use api::pb;
use api::pb::cluster_client::ClusterClient as Rpc;
use api::tracking::{LoggedPoint, Measured, Number};
use history::curves::{Detail, Point, Selection};
use history::metrics::logged;
use tokio::sync::oneshot;
use tonic::Status;

use crate::client::ClusterClient;
use crate::coordinators::Coordinators;
use crate::error::{ClientError, Result};

/// Largest size of one call. A request ends when it has reached this size, so it has less than twice as much.
const BYTES_MAX: usize = 3 << 19;
/// What a point or a run needs in a request at most, besides its name.
const OVERHEAD_BYTES: usize = 40;

/// The calls that wait, by the callers for whom a request is under way. Clones of a client share it.
pub(crate) type Outbox = HashMap<Arc<Caller>, VecDeque<Call>>;

pub(crate) struct Call {
    points: pb::RunPoints,
    bytes: usize,
    reply: oneshot::Sender<Result<()>>,
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Adds points to the run with this id, all or none. They are durable when this returns, and every read sees them.
    /// A point that the run has already changes nothing. `Conflict` if the run is discarded.
    pub async fn log_points(&self, run: &str, points: Vec<LoggedPoint>) -> Result<()> {
        let names: usize = points.iter().map(|point| point.metric.len()).sum();
        let bytes = run.len() + names + (points.len() + 1) * OVERHEAD_BYTES;
        if bytes > BYTES_MAX {
            return Err(ClientError::Invalid(format!(
                "the points have {bytes} bytes: expected at most {BYTES_MAX}; log them in smaller batches"
            )));
        }
        let point = |LoggedPoint { metric, measured: Measured { step, time_ms, value } }| {
            pb::LoggedPoint { metric, step, time_ms, value_bits: value.0.to_bits() }
        };
        let points = points.into_iter().map(point).collect();
        let points = pb::RunPoints { run: run.to_owned(), points };
        let (reply, answer) = oneshot::channel();
        {
            let mut outbox = lock(&self.outbox);
            let calls = outbox.entry(Arc::clone(&self.coordinators.caller)).or_insert_with(|| {
                tokio::spawn(send(self.coordinators.clone(), Arc::clone(&self.outbox)));
                VecDeque::new()
            });
            calls.push_back(Call { points, bytes, reply });
        }
        answer.await.unwrap_or_else(|_| Err(ClientError::Unavailable("the client stops".into())))
    }

    /// All points that were logged for a metric of the run with this id, sorted by step, time and value. If there are
    /// none, those that the worker has captured of the first rank.
    pub async fn logged_points(&self, run: &str, metric: &str) -> Result<Vec<Measured>> {
        let selection = Selection {
            runs: vec![format!("@{run}")],
            metrics: vec![metric.to_owned()],
            detail: Detail::Surviving,
            keeps_steps: true,
            ..Selection::default()
        };
        let run = self.metrics(&selection).await?.pop().unwrap_or_default();
        if let Some(gap) = run.gaps.iter().find(|gap| gap.generation == logged::GENERATION.0) {
            return Err(ClientError::Protocol(gap.to_string()));
        }
        let curves = run.curves.into_iter().filter(|curve| curve.metric == metric);
        let best = curves.min_by_key(|it| (!it.last.is_some_and(|it| it.is_logged()), it.rank));
        let measured = |point: Point| Measured {
            step: point.step,
            time_ms: point.time_ms.cast_signed(),
            value: Number(point.value),
        };
        Ok(best.unwrap_or_default().points.into_iter().map(measured).collect())
    }
}

/// Sends requests until no call waits.
async fn send(coordinators: Coordinators, outbox: Arc<Mutex<Outbox>>) {
    let caller = &coordinators.caller;
    loop {
        let (mut runs, mut replies, mut bytes) = (Vec::new(), Vec::new(), 0);
        {
            let mut outbox = lock(&outbox);
            while bytes < BYTES_MAX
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
        let ask = async |mut rpc: Rpc<_>, request| rpc.log_points(request).await;
        let answer = coordinators.call(pb::LogPointsRequest { runs }, ask).await;
        if answer.is_err() {
            // It was tried for a long time. Calls must not pile up behind it.
            let waiting = lock(&outbox).get_mut(caller).map(std::mem::take).unwrap_or_default();
            replies.extend(waiting.into_iter().map(|call| call.reply));
        }
        for (place, reply) in (0..).zip(replies) {
            let result = match &answer {
                Ok(answer) => answer.refusals.get(&place).map_or(Ok(()), |refusal| {
                    Err(ClientError::new(&[], &Status::new(refusal.code.into(), &refusal.message)))
                }),
                Err(ClientError::Denied(text)) => Err(ClientError::Denied(text.clone())),
                Err(ClientError::Unavailable(text)) => Err(ClientError::Unavailable(text.clone())),
                Err(error) => Err(ClientError::Unavailable(error.to_string())),
            };
            // The caller may have left.
            let _ = reply.send(result);
        }
    }
}
