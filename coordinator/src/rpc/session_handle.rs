//! The handle through which the leader sends *orders* (its messages) and acknowledgements to one
//! connected worker.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use api::protocol::offload::{OffloadOutcome, OffloadedTask};
use api::protocol::session::CoordinatorMessage;
use api::{Name, lock};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::rpc::identity::WorkerClaim;
use crate::rpc::status::leadership_lost;

/// The number of orders that can be queued for a slow worker.
pub(crate) const OUTBOX_CAPACITY: usize = 256;

/// Closes a session, and keeps the reason to send to the worker.
#[derive(Clone)]
pub(crate) struct SessionCloser {
    pub(crate) token: CancellationToken,
    status: Arc<OnceLock<Status>>,
}

impl SessionCloser {
    pub(crate) fn new(term_ended: &CancellationToken) -> Self {
        Self { token: term_ended.child_token(), status: Arc::default() }
    }

    pub(crate) fn close(&self, status: Status) {
        // Only the first reason counts.
        let _ = self.status.set(status);
        self.token.cancel();
    }

    pub(crate) fn status(&self) -> Status {
        self.status.get().cloned().unwrap_or_else(leadership_lost)
    }
}

/// The latest sequence number at each stage of frame handling.
#[derive(Default)]
struct FrameProgress {
    /// The last frame that was passed on to the leader.
    forwarded: u64,
    /// The last frame whose changes are committed.
    committed: u64,
    /// The last frame with log lines, which need no commit.
    logged: u64,
}

/// Tracks which of a session's frames can be acknowledged. The worker keeps each frame until then.
/// Log lines are acknowledged once all earlier frames are committed.
pub(crate) struct AckTracker {
    progress: Mutex<FrameProgress>,
    acknowledged: watch::Sender<u64>,
}

impl AckTracker {
    pub(crate) fn new() -> (Arc<Self>, watch::Receiver<u64>) {
        let (acknowledged, receiver) = watch::channel(0);
        (Arc::new(Self { progress: Mutex::default(), acknowledged }), receiver)
    }

    fn update(&self, change: impl FnOnce(&mut FrameProgress)) {
        // The progress stays valid even if a thread panics while holding the lock.
        let mut progress = lock(&self.progress);
        change(&mut progress);

        let is_fully_committed = progress.committed >= progress.forwarded;
        let logged = if is_fully_committed { progress.logged } else { 0 };
        let sequence = progress.committed.max(logged);
        self.acknowledged.send_if_modified(|value| {
            let is_newer = sequence > *value;
            *value = sequence.max(*value);
            is_newer
        });
    }

    pub(crate) fn mark_forwarded(&self, sequence: u64) {
        self.update(|progress| progress.forwarded = sequence);
    }

    fn mark_committed(&self, sequence: u64) {
        self.update(|progress| progress.committed = progress.committed.max(sequence));
    }

    pub(crate) fn mark_logged(&self, sequence: u64) {
        self.update(|progress| progress.logged = sequence);
    }
}

/// Sends orders and acknowledgements through a session.
#[derive(Clone)]
pub(crate) struct SessionHandle {
    pub(crate) outbox: mpsc::Sender<CoordinatorMessage>,
    pub(crate) acknowledgements: Arc<AckTracker>,
    pub(crate) closer: SessionCloser,
    pub(crate) offloads: Arc<Mutex<PendingOffloads>>,
    pub(crate) uploads: Arc<PendingUploads>,
    /// The worker's own credentials, or `None` if it uses the cluster token.
    pub(crate) claim: Option<WorkerClaim>,
}

/// The metric upload requests that the worker has not confirmed yet.
#[derive(Default)]
pub(crate) struct PendingUploads {
    last_request_id: AtomicU64,
    reply_channels: Mutex<BTreeMap<u64, oneshot::Sender<()>>>,
}

/// The expensive background tasks that the leader has offloaded to a worker.
#[derive(Default)]
pub(crate) struct PendingOffloads {
    last_request_id: u64,
    reply_channels: BTreeMap<u64, oneshot::Sender<OffloadOutcome>>,
}

/// Cancels an unfinished offload request when dropped.
struct OffloadCancelGuard<'a>(&'a SessionHandle, u64);

impl Drop for OffloadCancelGuard<'_> {
    fn drop(&mut self) {
        let Self(session, request_id) = *self;
        if lock(&session.offloads).reply_channels.remove(&request_id).is_some() {
            // An offload message without a task cancels the request.
            session.send(CoordinatorMessage::Offload { request: request_id, task: None });
        }
    }
}

impl SessionHandle {
    /// Runs a heavy task on the worker. Returns `None` if the session ends first.
    pub(crate) async fn offload(&self, task: OffloadedTask) -> Option<OffloadOutcome> {
        let (reply, outcome) = oneshot::channel();
        let request_id = {
            let offloads = &mut *lock(&self.offloads);
            offloads.last_request_id += 1;
            offloads.reply_channels.insert(offloads.last_request_id, reply);
            offloads.last_request_id
        };

        let _cancel = OffloadCancelGuard(self, request_id);
        self.send(CoordinatorMessage::Offload { request: request_id, task: Some(Box::new(task)) });
        self.closer.token.run_until_cancelled(outcome).await?.ok()
    }

    /// Delivers the worker's response to [`Self::offload`].
    pub(crate) fn complete_offload(&self, request_id: u64, outcome: OffloadOutcome) {
        if let Some(reply) = lock(&self.offloads).reply_channels.remove(&request_id) {
            let _ = reply.send(outcome);
        }
    }

    /// Requests an upload of the metric points of a workload's idle replicas. Returns once the
    /// worker has tried, or the session has ended.
    pub(crate) async fn request_upload(self, workload: Name) {
        let uploads = &self.uploads;
        let request_id = uploads.last_request_id.fetch_add(1, Ordering::Relaxed);
        let (reply, done_rx) = oneshot::channel();
        lock(&uploads.reply_channels).insert(request_id, reply);
        self.send(CoordinatorMessage::Upload { request: request_id, workload });
        let _ = self.closer.token.run_until_cancelled(done_rx).await;
    }

    /// Delivers the worker's response to [`Self::request_upload`].
    pub(crate) fn complete_upload(&self, request_id: u64) {
        if let Some(reply) = lock(&self.uploads.reply_channels).remove(&request_id) {
            let _ = reply.send(());
        }
    }

    /// Queues an order, or closes the session if the outbox is full.
    pub(crate) fn send(&self, message: CoordinatorMessage) {
        if let Err(mpsc::error::TrySendError::Full(_)) = self.outbox.try_send(message) {
            self.close(Status::resource_exhausted(format!(
                "the worker did not read its last {OUTBOX_CAPACITY} commands: reconnect"
            )));
        }
    }

    /// Acknowledges all frames up to `sequence`, because their changes are committed.
    pub(crate) fn acknowledge(&self, sequence: u64) {
        self.acknowledgements.mark_committed(sequence);
    }

    /// Ends the session.
    pub(crate) fn close(&self, status: Status) {
        self.closer.close(status);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_are_acknowledged_after_the_frames_before_them() {
        let (acknowledgements, acknowledged) = AckTracker::new();
        let last_acknowledged = || *acknowledged.borrow();

        acknowledgements.mark_forwarded(1);
        acknowledgements.mark_logged(2);
        assert_eq!(last_acknowledged(), 0, "the frame before the lines is not committed yet");

        acknowledgements.mark_committed(1);
        assert_eq!(last_acknowledged(), 2, "all frames are committed");
        acknowledgements.mark_logged(3);
        assert_eq!(last_acknowledged(), 3);

        acknowledgements.mark_forwarded(4);
        acknowledgements.mark_logged(5);
        acknowledgements.mark_forwarded(6);
        acknowledgements.mark_committed(4);
        assert_eq!(last_acknowledged(), 4, "frame 6 still waits");
        acknowledgements.mark_committed(6);
        assert_eq!(last_acknowledged(), 6);
    }
}
