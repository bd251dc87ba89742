//! Uploads the checkpoints that a program has copied to shared memory, and reads them back for it.
//!
//! A program hands over a buffer only once it is complete, and does not modify it until the upload
//! finishes. The memory outlives the program, so the upload continues after a crash. The client is
//! `python/cohort/torch/transfer.py`.
//!
//! A generation is one run of a job with a fixed set of ranks.

mod connection;
mod mapping;
mod request;
mod snapshot_requests;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::protocol::events::CheckpointInfo;
use api::protocol::session::{RankMessage, RankReport};
use api::{Generation, Step, TaskId, lock};
use checkpoint::{Manifest, RestoreError, SaveError, SharedMemoryShard};
use store::{Store, run_off_runtime};
use tokio::net::UnixStream;
use tokio::sync::{Mutex as AsyncMutex, Semaphore, watch};
use tokio::time::timeout;
use tracing::warn;

use crate::host::cgroup::TaskGroup;
use crate::snapshots::CommandSnapshots;
use crate::tasks::context::WorkerContext;
use crate::tasks::ledger::Ledger;
use crate::tasks::run_folder::LogNotes;

/// Maximum number of open connections per task. Each process needs up to five.
const MAX_CONNECTIONS: usize = 256;
/// Maximum bytes of requests and responses that the worker holds per task. Enough for 400,000
/// tensors.
const MAX_REQUEST_BYTES: usize = 64 << 20;
/// Maximum number of concurrent reads per task. Each uses about 32 MiB.
const MAX_CONCURRENT_READS: usize = 8;
/// The time between two attempts to upload a checkpoint.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Uploads and restores one task's checkpoints. A task has several connections if a launcher starts
/// its ranks.
#[derive(Clone)]
pub(crate) struct StagedCheckpoints(Arc<StagingContext>);

struct StagingContext {
    id: TaskId,
    pid: u32,
    cgroup: TaskGroup,
    store: Store,
    ledger: Arc<Ledger>,
    notes: LogNotes,
    /// `None` if this worker keeps no snapshots for the command.
    snapshots: Option<Arc<CommandSnapshots>>,
    state: Mutex<StagingState>,
    /// The number of unfinished uploads.
    pending_uploads: watch::Sender<usize>,
    connection_permits: Arc<Semaphore>,
    /// Holds a permit for each byte of requests and responses.
    byte_budget: Arc<Semaphore>,
    read_permits: Semaphore,
    /// The most recently read manifest, shared by all connections.
    cached_manifest: AsyncMutex<Option<Arc<Manifest>>>,
}

#[derive(Default)]
struct StagingState {
    generation: Generation,
    restore: Option<CheckpointInfo>,
    has_exited: bool,
    /// The newest checkpoint that completed after the process exited.
    unreported_checkpoint: Option<CheckpointInfo>,
    damaged_step: Option<Step>,
    has_warned: bool,
}

impl StagedCheckpoints {
    pub(crate) fn new(
        id: TaskId,
        generation: Generation,
        restore_checkpoint: Option<CheckpointInfo>,
        pid: u32,
        cgroup: &TaskGroup,
        context: &WorkerContext,
    ) -> Self {
        Self(Arc::new(StagingContext {
            pid,
            cgroup: cgroup.clone(),
            store: context.folders.stores.for_task(&id),
            ledger: context.ledger.clone(),
            notes: context.folders.notes(&id).unwrap_or_default(),
            snapshots: context.snapshots.command(&id.workload),
            state: Mutex::new(StagingState {
                generation,
                restore: restore_checkpoint,
                ..StagingState::default()
            }),
            pending_uploads: watch::Sender::new(0),
            connection_permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            byte_budget: Arc::new(Semaphore::new(MAX_REQUEST_BYTES)),
            read_permits: Semaphore::new(MAX_CONCURRENT_READS),
            cached_manifest: AsyncMutex::default(),
            id,
        }))
    }

    /// Serves a connection in the background.
    pub(crate) fn serve(&self, stream: UnixStream) {
        let task = self.0.clone();
        let Ok(permit) = task.connection_permits.clone().try_acquire_owned() else {
            return task.notes.add(format!(
                "a checkpoint connection is closed, because {MAX_CONNECTIONS} are already open: use fewer readers"
            ));
        };

        tokio::spawn(async move {
            connection::serve(task, stream).await;
            drop(permit);
        });
    }

    /// Records that the process has joined another generation.
    pub(crate) fn join_generation(
        &self,
        generation: Generation,
        restore_checkpoint: Option<CheckpointInfo>,
    ) {
        let mut state = lock(&self.0.state);
        state.generation = generation;
        state.restore = restore_checkpoint;
    }

    /// Records that the process has exited. Returns whether an upload is still pending or
    /// unreported.
    pub(crate) fn mark_exited(&self) -> bool {
        let mut state = lock(&self.0.state);
        state.has_exited = true;
        *self.0.pending_uploads.borrow() > 0 || state.unreported_checkpoint.is_some()
    }

    /// Waits for the uploads, and returns the newest checkpoint completed since
    /// [`Self::mark_exited`].
    pub(crate) async fn wait_for_final_checkpoint(&self) -> Option<CheckpointInfo> {
        self.0.wait_for_uploads().await;
        lock(&self.0.state).unreported_checkpoint.take()
    }

    /// Returns the step of the damaged checkpoint that the program could not load, if any.
    pub(crate) fn damaged_step(&self) -> Option<Step> {
        lock(&self.0.state).damaged_step
    }
}

impl StagingContext {
    fn report(&self, report: RankReport) {
        let generation = lock(&self.state).generation;
        self.ledger.report(&self.id, RankMessage { generation, report });
    }

    async fn wait_for_uploads(&self) {
        // Cannot fail, because `self` holds the sender.
        let _ = self
            .pending_uploads
            .subscribe()
            .wait_for(|pending_uploads| *pending_uploads == 0)
            .await
            .is_ok();
    }

    /// Writes a line to both the task log and the worker log.
    fn log_warning(&self, message: String) {
        warn!(task = %self.id, "{message}");
        self.notes.add(message);
    }

    fn warn_duplicate_step(&self, step: u64) {
        self.log_warning(format!("step {step} is not saved again: its first checkpoint is kept"));
    }

    /// Logs that a checkpoint was not saved. The first such message also becomes the command's
    /// warning.
    fn warn_not_saved(&self, message: String) {
        self.log_warning(message.clone());
        let has_warned = std::mem::replace(&mut lock(&self.state).has_warned, true);
        if !has_warned {
            self.report(RankReport::Warning { text: message });
        }
    }

    /// Uploads a shard, waiting out store outages. Other store errors are retried until the store's
    /// retry timeout expires. The returned error is a single line.
    async fn upload(&self, step: Step, mut shard: SharedMemoryShard) -> Result<(), String> {
        // Disable the store's own retries, so that the first failure is logged immediately.
        let mut store_without_retries = self.store.clone();
        store_without_retries.retry_window = Duration::ZERO;
        let step = step.0;
        let mut first_failure_at = None;
        let mut is_outage = false;

        let outcome = loop {
            let store = store_without_retries.clone();
            let mut attempt = std::pin::pin!(run_off_runtime(move || async move {
                let outcome = shard.write(&store).await;
                (shard, outcome)
            }));
            let outcome;
            (shard, outcome) = loop {
                if is_outage {
                    self.report(RankReport::waiting_for_store());
                }
                if let Ok(result) = timeout(RETRY_DELAY, &mut attempt).await {
                    break result;
                }
            };

            let Err(SaveError::Store(error)) = &outcome else { break outcome };
            let failing_since: Instant = *first_failure_at.get_or_insert_with(|| {
                self.log_warning(format!(
                    "cannot store the checkpoint of step {step}, retrying: {error}"
                ));
                Instant::now()
            });
            is_outage = error.is_outage() && !self.store.retry_window.is_zero();
            if !is_outage && failing_since.elapsed() >= self.store.retry_window {
                break outcome;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };

        // Dropping the shard is slow if the program has exited, because it frees all pages.
        drop(tokio::task::spawn_blocking(move || drop(shard)).await);
        match outcome {
            Ok(checkpoint_info) => {
                if first_failure_at.is_some() {
                    self.log_warning(format!(
                        "the store has accepted the checkpoint of step {step} now"
                    ));
                }
                checkpoint_info
                    .into_iter()
                    .for_each(|checkpoint_info| self.record_checkpoint(checkpoint_info));
                Ok(())
            }
            // The program saved a step twice, or a launcher restarted the program.
            Err(SaveError::Superseded(_)) => {
                self.warn_duplicate_step(step);
                Ok(())
            }
            Err(error) => {
                let message = format!("the checkpoint of step {step} is not saved: {error}");
                self.warn_not_saved(message.clone());
                Err(message)
            }
        }
    }

    fn record_checkpoint(&self, checkpoint_info: CheckpointInfo) {
        let mut state = lock(&self.state);
        if !state.has_exited {
            // Report while holding the lock, so that the checkpoint precedes the exit event.
            let generation = state.generation;
            let report = RankReport::Checkpoint(checkpoint_info);
            self.ledger.report(&self.id, RankMessage { generation, report });
        } else if state
            .unreported_checkpoint
            .as_ref()
            .is_none_or(|previous| previous.step < checkpoint_info.step)
        {
            state.unreported_checkpoint = Some(checkpoint_info);
        }
    }

    /// Returns the manifest of the checkpoint to resume from. That is the leader's choice, unless
    /// this generation has saved a newer checkpoint, as happens when a launcher restarts the
    /// program.
    async fn open_latest_manifest(&self) -> Result<Option<Arc<Manifest>>, RequestError> {
        // Wait for pending uploads, or the task's processes could find different steps and repeat
        // saved work.
        let _ = timeout(self.store.retry_window, self.wait_for_uploads()).await;
        let mut cached_manifest = self.cached_manifest.lock().await;
        let (generation, restore_checkpoint) = {
            let state = lock(&self.state);
            (state.generation, state.restore.clone())
        };

        let store = self.store.clone();
        let job = self.id.workload.clone();
        let generation_checkpoint = run_off_runtime(move || async move {
            let find = || checkpoint::find_complete(&store, &job, Some(generation));
            store::with_retries(find).await
        });
        let generation_checkpoint = generation_checkpoint
            .await
            .map_err(|error| self.handle_restore_error(None, &error.into()))?;
        let Some(checkpoint_info) = generation_checkpoint
            .into_iter()
            .chain(restore_checkpoint)
            .max_by_key(|checkpoint_info| checkpoint_info.step)
        else {
            return Ok(None);
        };

        if cached_manifest
            .as_ref()
            .is_none_or(|previous| previous.key() != checkpoint_info.manifest_key)
        {
            let store = self.store.clone();
            let step = checkpoint_info.step;
            let read = run_off_runtime(move || async move {
                checkpoint::read_committed_manifest(&store, &checkpoint_info).await
            });
            *cached_manifest = Some(Arc::new(
                read.await.map_err(|error| self.handle_restore_error(Some(step), &error))?,
            ));
        }
        Ok(cached_manifest.clone())
    }

    /// Converts a restore error. A damaged checkpoint is reported to the leader, which falls back
    /// to the previous one.
    fn handle_restore_error(&self, step: Option<Step>, error: &RestoreError) -> RequestError {
        let Some(step) = step.filter(|_| error.is_corruption()) else {
            let message = format!("cannot load the checkpoint: {error}");
            return RequestError { message, is_retryable: error.is_retryable() };
        };

        let message = format!("the checkpoint of step {} is damaged: {error}", step.0);
        if lock(&self.state).damaged_step.replace(step).is_none() {
            let message = message.clone();
            let damaged_step = Some(step);
            self.report(RankReport::Failed {
                message,
                retryable: false,
                culprit_rank: None,
                damaged_checkpoint: damaged_step,
                out_of_gpu_memory: false,
            });
        }
        RequestError { message, is_retryable: true }
    }
}

/// The reason why a request was rejected.
struct RequestError {
    message: String,
    is_retryable: bool,
}

impl From<String> for RequestError {
    fn from(message: String) -> Self {
        Self { message, is_retryable: false }
    }
}
