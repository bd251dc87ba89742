//! Validates queued metric requests, writes them as one journal object, and acknowledges them.

use std::collections::HashMap;
use std::time::Duration;

use api::lock;
use api::pb;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::Status;

use super::runs::PointValidator;
use super::{MAX_QUEUED_APPENDS, MetricsJournal, objects};
use crate::leader::attempts::with_timeout;
use crate::leader::leadership::LeaderHandle;
use crate::rpc::status::leadership_lost;

/// The journal size that triggers an early flush.
pub(super) const FLUSH_THRESHOLD_BYTES: usize = 16 << 20;
/// The journal size at which new points are rejected until a flush succeeds.
const MAX_JOURNAL_BYTES: usize = 128 << 20;
/// The timeout for writing an object.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Cached run validators are dropped after this time, which bounds their memory.
const VALIDATOR_CACHE_TTL: Duration = Duration::from_secs(10);

/// A request to log points, and the channel for its response.
pub(super) struct AppendRequest {
    request: pb::LogPointsRequest,
    reply: oneshot::Sender<Result<pb::LogPointsReply, Status>>,
}

impl MetricsJournal {
    /// Logs points, and returns once all accepted points are in the store.
    pub(crate) async fn append(
        &self,
        request: pb::LogPointsRequest,
    ) -> Result<pb::LogPointsReply, Status> {
        self.wait_for_replay().await?;

        let overloaded_error = || {
            Status::unavailable(
                "metric points are being logged faster than the store can accept them: try again",
            )
        };
        if lock(&self.pending).bytes() >= MAX_JOURNAL_BYTES {
            return Err(overloaded_error());
        }

        let (reply, response) = oneshot::channel();
        self.appends.try_send(AppendRequest { request, reply }).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => overloaded_error(),
            mpsc::error::TrySendError::Closed(_) => leadership_lost(),
        })?;
        response.await.map_err(|_| leadership_lost())?
    }

    /// Buffers points without journaling them, so they may be lost with this leader. Readers see
    /// them at once, and they reach the store later.
    pub(crate) fn buffer_points(&self, points: pb::RunPoints) {
        lock(&self.pending).buffer_points(points, api::now_ms());
    }

    fn validate_points(
        &self,
        validators: &mut HashMap<String, PointValidator>,
        points: &pb::RunPoints,
    ) -> Result<(), Status> {
        let run = &points.run;
        // Read the pending values before the record, so that values which a concurrent flush moves
        // into the record are not missed.
        let new_validator = || PointValidator::new(lock(&self.pending).latest_of(run));
        let validator = validators.entry(run.clone()).or_insert_with(new_validator);
        validator.check_run_active(&self.raft.records(), run)?;
        validator.accept_points(points)
    }

    async fn write_object(
        &self,
        leadership: &LeaderHandle,
        points: pb::LogPointsRequest,
    ) -> Result<(), Status> {
        let folder = || objects::folder(&self.raft.records());
        if folder().is_none() {
            leadership.assign_journal_folder().await?;
        }

        let key = objects::new_key(&folder().ok_or_else(leadership_lost)?, self.term);
        let object = objects::encode(&points);
        let bytes = object.len();
        let write_result = with_timeout(WRITE_TIMEOUT, self.store.put(&key, object.into())).await;
        write_result.map_err(|error| {
            Status::unavailable(format!("cannot store the metric points: {error}"))
        })?;

        lock(&self.pending).add_object(key, bytes, points.runs);
        if lock(&self.pending).bytes() >= FLUSH_THRESHOLD_BYTES {
            self.flush_requested.notify_one();
        }

        // If a new leader has taken over, it may have replayed the journal before this object was
        // written. Fail in that case, so that the client resends the points to the new leader.
        self.raft.confirm_leadership().await.map_err(|_| leadership_lost())?;
        let status = self.raft.status();
        (status.is_leader && status.term == self.term).then_some(()).ok_or_else(leadership_lost)
    }
}

/// Handles append requests until the queue closes.
pub(super) async fn run(leadership: LeaderHandle, mut appends: mpsc::Receiver<AppendRequest>) {
    let journal = &*leadership.journal;
    let mut validators = HashMap::new();
    let mut cache_created_at = Instant::now();
    let mut batch = Vec::new();

    while appends.recv_many(&mut batch, MAX_QUEUED_APPENDS).await > 0 {
        if cache_created_at.elapsed() > VALIDATOR_CACHE_TTL {
            validators = HashMap::new();
            cache_created_at = Instant::now();
        }

        let mut runs = Vec::new();
        let mut responses = Vec::new();
        for AppendRequest { request, reply } in batch.drain(..) {
            let mut response = pb::LogPointsReply::default();
            for (run_index, points) in (0..).zip(request.runs) {
                match journal.validate_points(&mut validators, &points) {
                    Ok(()) if points.points.is_empty() => {}
                    Ok(()) => runs.push(points),
                    Err(status) => {
                        let code = status.code().into();
                        let message = status.message().to_owned();
                        response.refusals.insert(run_index, pb::Refusal { code, message });
                    }
                }
            }
            responses.push((reply, response));
        }

        let write_result = match runs.is_empty() {
            true => Ok(()),
            false => journal.write_object(&leadership, pb::LogPointsRequest { runs }).await,
        };
        for (reply, response) in responses {
            // The caller may have disconnected.
            let _ = reply.send(write_result.clone().map(|()| response));
        }
    }
}
