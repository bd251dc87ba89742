//! The handle through which the leader sends *orders* (its messages) and acknowledgements to one
//! connected worker.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use api::protocol::offload::{Offload, Outcome};
use api::protocol::session::CoordinatorMessage;
use api::{Name, lock};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::rpc::identity::Claim;
use crate::rpc::status::leadership_lost;

/// The number of orders that can be queued for a slow worker.
pub(crate) const OUTBOX_MAX: usize = 256;

/// Closes a session, and keeps the reason to send to the worker.
#[derive(Clone)]
pub(crate) struct Closing {
    pub(crate) token: CancellationToken,
    status: Arc<OnceLock<Status>>,
}

impl Closing {
    pub(crate) fn new(over: &CancellationToken) -> Self {
        Self { token: over.child_token(), status: Arc::default() }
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
struct Progress {
    /// The last frame that was passed on to the leader.
    forwarded: u64,
    /// The last frame whose changes are committed.
    committed: u64,
    /// The last frame with log lines, which need no commit.
    logged: u64,
}

/// Tracks which of a session's frames can be acknowledged. The worker keeps each frame until then.
/// Log lines are acknowledged once all earlier frames are committed.
pub(crate) struct Acknowledgements {
    progress: Mutex<Progress>,
    acknowledged: watch::Sender<u64>,
}

impl Acknowledgements {
    pub(crate) fn new() -> (Arc<Self>, watch::Receiver<u64>) {
        let (acknowledged, receiver) = watch::channel(0);
        (Arc::new(Self { progress: Mutex::default(), acknowledged }), receiver)
    }

    fn update(&self, change: impl FnOnce(&mut Progress)) {
        // The progress stays valid even if a thread panics while holding the lock.
        let mut progress = lock(&self.progress);
        change(&mut progress);

        let is_idle = progress.committed >= progress.forwarded;
        let logged = if is_idle { progress.logged } else { 0 };
        let sequence = progress.committed.max(logged);
        self.acknowledged.send_if_modified(|value| {
            let is_newer = sequence > *value;
            *value = sequence.max(*value);
            is_newer
        });
    }

    pub(crate) fn forwarded(&self, sequence: u64) {
        self.update(|progress| progress.forwarded = sequence);
    }

    fn committed(&self, sequence: u64) {
        self.update(|progress| progress.committed = progress.committed.max(sequence));
    }

    pub(crate) fn logged(&self, sequence: u64) {
        self.update(|progress| progress.logged = sequence);
    }
}

/// Sends orders and acknowledgements through a session.
#[derive(Clone)]
pub(crate) struct SessionHandle {
    pub(crate) outbox: mpsc::Sender<CoordinatorMessage>,
    pub(crate) acknowledgements: Arc<Acknowledgements>,
    pub(crate) closing: Closing,
    pub(crate) offloads: Arc<Mutex<Offloads>>,
    /// `None` if the worker does not buffer metric points.
    pub(crate) uploads: Option<Arc<Uploads>>,
    /// `None` if the worker uses the cluster token.
    pub(crate) claim: Option<Claim>,
}

/// The metric upload requests that the worker has not confirmed yet.
#[derive(Default)]
pub(crate) struct Uploads {
    last_request: AtomicU64,
    waiting: Mutex<BTreeMap<u64, oneshot::Sender<()>>>,
}

/// The heavy tasks that a worker runs for the leader.
#[derive(Default)]
pub(crate) struct Offloads {
    last_request: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Outcome>>,
}

/// Cancels an unfinished offload request when dropped.
struct Cancel<'a>(&'a SessionHandle, u64);

impl Drop for Cancel<'_> {
    fn drop(&mut self) {
        let Self(session, request) = *self;
        if lock(&session.offloads).waiting.remove(&request).is_some() {
            session.send(CoordinatorMessage::Offload { request, task: None });
        }
    }
}

impl SessionHandle {
    /// Runs a heavy task on the worker. Returns `None` if the session ends first.
    pub(crate) async fn offload(&self, task: Offload) -> Option<Outcome> {
        let (reply, outcome) = oneshot::channel();
        let request = {
            let offloads = &mut *lock(&self.offloads);
            offloads.last_request += 1;
            offloads.waiting.insert(offloads.last_request, reply);
            offloads.last_request
        };

        let _cancel = Cancel(self, request);
        self.send(CoordinatorMessage::Offload { request, task: Some(Box::new(task)) });
        self.closing.token.run_until_cancelled(outcome).await?.ok()
    }

    /// Delivers the worker's response to [`Self::offload`].
    pub(crate) fn offloaded(&self, request: u64, outcome: Outcome) {
        if let Some(reply) = lock(&self.offloads).waiting.remove(&request) {
            let _ = reply.send(outcome);
        }
    }

    /// Requests an upload of the metric points of a workload's idle replicas. Returns once the
    /// worker has tried, or the session has ended.
    pub(crate) async fn upload(self, workload: Name) {
        let Some(uploads) = &self.uploads else { return };
        let request = uploads.last_request.fetch_add(1, Ordering::Relaxed);
        let (reply, done) = oneshot::channel();
        lock(&uploads.waiting).insert(request, reply);
        self.send(CoordinatorMessage::Upload { request, workload });
        let _ = self.closing.token.run_until_cancelled(done).await;
    }

    /// Delivers the worker's response to [`Self::request_upload`].
    pub(crate) fn uploaded(&self, request: u64) {
        if let Some(reply) = self.uploads.as_ref().and_then(|it| lock(&it.waiting).remove(&request))
        {
            let _ = reply.send(());
        }
    }

    /// Queues an order, or closes the session if the outbox is full.
    pub(crate) fn send(&self, message: CoordinatorMessage) {
        if let Err(mpsc::error::TrySendError::Full(_)) = self.outbox.try_send(message) {
            self.close(Status::resource_exhausted(format!(
                "the worker did not read its last {OUTBOX_MAX} orders: connect again"
            )));
        }
    }

    /// Acknowledges all frames up to `sequence`, because their changes are committed.
    pub(crate) fn acknowledge(&self, sequence: u64) {
        self.acknowledgements.committed(sequence);
    }

    /// Ends the session.
    pub(crate) fn close(&self, status: Status) {
        self.closing.close(status);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_are_acknowledged_after_the_frames_before_them() {
        let (acknowledgements, acknowledged) = Acknowledgements::new();
        let now = || *acknowledged.borrow();

        acknowledgements.forwarded(1);
        acknowledgements.logged(2);
        assert_eq!(now(), 0, "the frame before the lines is not committed yet");

        acknowledgements.committed(1);
        assert_eq!(now(), 2, "all frames are committed");
        acknowledgements.logged(3);
        assert_eq!(now(), 3);

        acknowledgements.forwarded(4);
        acknowledgements.logged(5);
        acknowledgements.forwarded(6);
        acknowledgements.committed(4);
        assert_eq!(now(), 4, "frame 6 still waits");
        acknowledgements.committed(6);
        assert_eq!(now(), 6);
    }
}
