//! Handles the requests on one checkpoint connection, in order.

use std::fs::{self, File};
use std::path::Path;
use std::sync::{Arc, Mutex};

use api::display::format_bytes as shown;
use api::job::Compression;
use api::{Generation, Rank, Step, lock};
use bytes::Bytes;
use checkpoint::{Manifest, SaverOptions, SharedMemoryShard, read_into_shared_memory};
use serde_json::{Value, json};
use store::{nonce, run_off_runtime};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};

use super::mapping::SharedMemoryMapping;
use super::request::{CheckpointRequest, ReceivedRequest, RequestKind, receive_request};
use super::{RequestError, StagingContext};
use crate::host::cgroup::{TaskGroup, available_memory};
use crate::host::resources::parse_kilobytes;
use crate::tasks::memory;

/// Memory that a buffer must leave free, for its page tables and the program's next allocations.
const HEADROOM_BYTES: u64 = 32 << 20;
/// Responses up to this size do not count against the task's byte budget.
const UNBUDGETED_RESPONSE_BYTES: usize = 1 << 20;
/// A checkpoint's metrics are stored in its record, which holds at most this many.
const MAX_METRICS: usize = 256;
const MAX_METRIC_NAME_BYTES: usize = 256;

/// A buffer that the program has handed over.
struct QueuedUpload {
    step: Step,
    /// `None` if the step already has a checkpoint. The entry is still queued, so that buffers are
    /// released in order.
    shard: Option<SharedMemoryShard>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Clone, Default)]
struct UploadProgress {
    pending: usize,
    /// The error from the last upload, if it failed.
    last_error: Option<String>,
}

struct CheckpointConnection {
    task: Arc<StagingContext>,
    uploads: mpsc::UnboundedSender<QueuedUpload>,
    progress: watch::Sender<UploadProgress>,
    /// The newest checkpoint submitted on this connection.
    latest_submitted: Option<(Generation, Step)>,
    open_manifest: Option<Arc<Manifest>>,
    /// The last buffer of a snapshot request. The mutex only makes the connection `Sync`.
    snapshot_buffer: Mutex<Option<SharedMemoryMapping>>,
}

pub(super) async fn serve(task: Arc<StagingContext>, mut stream: UnixStream) {
    // The channel can be unbounded, because each queued upload holds part of the task's limited
    // byte budget.
    let (uploads, queue) = mpsc::unbounded_channel();
    let progress = watch::Sender::new(UploadProgress::default());
    tokio::spawn(upload_in_order(task.clone(), queue, progress.clone()));

    let budget = task.byte_budget.clone();
    let mut connection = CheckpointConnection {
        task,
        uploads,
        progress,
        latest_submitted: None,
        open_manifest: None,
        snapshot_buffer: Mutex::default(),
    };
    loop {
        let (response, should_close) = match receive_request(&stream, &budget).await {
            Ok(None) => return,
            Ok(Some(received)) => (connection.handle_request(received).await, false),
            Err(reason) => (Err(reason.into()), true),
        };
        let response = response.unwrap_or_else(
            |error| json!({ "error": error.message, "retryable": error.is_retryable }),
        );
        let mut line = format!("{response}\n");
        drop(response);

        // Charge large responses to the budget, because the program may never read them.
        let budgeted_bytes = line.len().saturating_sub(UNBUDGETED_RESPONSE_BYTES);
        let permit = budget.try_acquire_many(u32::try_from(budgeted_bytes).unwrap_or(u32::MAX));
        if permit.is_err() {
            let error = "too many tensor lists are waiting for the program to read them";
            line = format!("{}\n", json!({ "error": error, "retryable": false }));
        }

        if stream.write_all(line.as_bytes()).await.is_err() || should_close {
            return;
        }
    }
}

/// Uploads the queued shards in order, and drains the queue even after the connection closes.
async fn upload_in_order(
    task: Arc<StagingContext>,
    mut queue: mpsc::UnboundedReceiver<QueuedUpload>,
    progress: watch::Sender<UploadProgress>,
) {
    while let Some(QueuedUpload { step, shard, _permit }) = queue.recv().await {
        if let Some(shard) = shard {
            // Spawn the upload, so that a panic becomes an error instead of blocking waiters
            // forever.
            let task_context = task.clone();
            let result = tokio::spawn(async move { task_context.upload(step, shard).await }).await;
            let last_error = result.unwrap_or_else(|error| Err(error.to_string())).err();
            progress.send_modify(|progress| progress.last_error = last_error);
        }
        progress.send_modify(|progress| progress.pending -= 1);
        task.pending_uploads.send_modify(|pending| *pending -= 1);
    }
}

impl CheckpointConnection {
    async fn handle_request(&mut self, received: ReceivedRequest) -> Result<Value, RequestError> {
        let ReceivedRequest { request, buffer, permit } = received;
        match request.kind {
            RequestKind::AvailableMemory => {
                let pid = self.task.pid;
                let cgroup = self.task.cgroup.clone();
                Ok(run_off_runtime(move || async move { available_memory_response(pid, &cgroup) })
                    .await)
            }
            RequestKind::Save => self.queue_upload(request, buffer, permit).await,
            RequestKind::Wait => {
                let UploadProgress { pending, last_error } =
                    self.wait_for_uploads(request.pending).await;
                Ok(json!({ "pending": pending, "failed": last_error }))
            }
            RequestKind::Open => {
                self.open_manifest = self.task.open_latest_manifest().await?;
                let Some(manifest) = &self.open_manifest else {
                    return Ok(json!({ "step": null }));
                };
                let tensors: Vec<Value> =
                    manifest.tensors().map(|it| json!([it.name, it.dtype, it.shape])).collect();
                Ok(json!({ "step": manifest.step, "tensors": tensors }))
            }
            RequestKind::Read => self.read_pieces(request, buffer).await,
            RequestKind::StoredStep => {
                let state = lock(&self.task.state);
                let step = state.restore.as_ref().map(|checkpoint| checkpoint.step);
                Ok(json!({ "step": step, "generation": state.generation }))
            }
            RequestKind::Snapshot => Ok(self.handle_snapshot_request(request, buffer).await?),
        }
    }

    async fn handle_snapshot_request(
        &self,
        request: CheckpointRequest,
        buffer: Option<File>,
    ) -> Result<Value, String> {
        let request = request.snapshot.ok_or("the request has no `snapshot`")?;
        let snapshots = self.task.snapshots.clone().ok_or(
            "the worker keeps none; check worker.snapshot_memory, its log, and the coordinators' release",
        )?;
        let generation = lock(&self.task.state).generation;
        let mut snapshot_buffer = lock(&self.snapshot_buffer).take();

        let (response, snapshot_buffer) = run_off_runtime(move || async move {
            let response =
                request.handle(&snapshots, generation, buffer, &mut snapshot_buffer).await;
            (response, snapshot_buffer)
        })
        .await;
        *lock(&self.snapshot_buffer) = snapshot_buffer;
        response.map_err(|error| error.to_string())
    }

    async fn wait_for_uploads(&self, max_pending: usize) -> UploadProgress {
        let mut changes = self.progress.subscribe();
        // Cannot fail, because `self` holds the sender.
        let result = changes.wait_for(|progress| progress.pending <= max_pending).await;
        result.map(|progress| progress.clone()).unwrap_or_default()
    }

    async fn queue_upload(
        &mut self,
        request: CheckpointRequest,
        buffer: Option<File>,
        _permit: OwnedSemaphorePermit,
    ) -> Result<Value, RequestError> {
        let CheckpointRequest { pieces, step, metrics, shard, shards, writer, .. } = request;
        let save_error = move |reason: String| format!("cannot save step {}: {reason}", step.0);
        let world_size = shards.unwrap_or(1);
        if shard >= world_size {
            return Err(save_error(format!("found shard {shard} of {world_size}")).into());
        }

        let valid_metrics =
            metrics.into_iter().filter(|(name, _)| name.len() <= MAX_METRIC_NAME_BYTES);
        let metrics = valid_metrics.take(MAX_METRICS).collect();
        let (generation, restored_step) = {
            let state = lock(&self.task.state);
            (state.generation, state.restore.as_ref().map(|checkpoint_info| checkpoint_info.step))
        };
        let options = SaverOptions {
            job: self.task.id.workload.clone(),
            generation,
            rank: Rank(shard),
            world_size,
            compression: Compression::None,
            incremental: false,
        };

        let shard_future = run_off_runtime(move || async move {
            let memory = Bytes::from_owner(map_buffer(buffer, false)?);
            let writer = writer.unwrap_or_else(nonce);
            SharedMemoryShard::new((&pieces[..], memory), options, step, &writer, metrics)
                .map_err(|error| error.to_string())
        });
        let mut shard_to_upload = Some(shard_future.await.map_err(save_error)?);

        let submitted_step = self
            .latest_submitted
            .filter(|(submitted_generation, _)| *submitted_generation == generation)
            .map(|(_, step)| step);
        // The program may retry a step after a failed upload. A sharded save may always be retried,
        // because this connection cannot see whether another shard failed.
        let may_repeat = shards.is_some() || self.progress.borrow().last_error.is_some();
        let submitted_step =
            submitted_step.filter(|submitted_step| *submitted_step != step || !may_repeat);
        match submitted_step.max(restored_step).filter(|latest_step| step <= *latest_step) {
            // Skip without a warning: Python's `Run` saves when it finishes, even if that step
            // already has a periodic checkpoint.
            Some(latest_step) if latest_step == step && shards.is_none() => shard_to_upload = None,
            Some(latest_step) if latest_step == step => {
                shard_to_upload = None;
                self.task.warn_duplicate_step(step.0);
            }
            Some(latest_step) => {
                shard_to_upload = None;
                self.task.warn_not_saved(format!(
                    "step {} is not saved, because step {} already has a checkpoint: steps must increase",
                    step.0, latest_step.0
                ));
            }
            None => self.latest_submitted = Some((generation, step)),
        }

        // Hold the lock, so that a process exit either counts this upload or prevents it.
        let state = lock(&self.task.state);
        if state.has_exited {
            return Err(save_error("the command's process has exited".into()).into());
        }

        self.task.pending_uploads.send_modify(|pending| *pending += 1);
        self.progress.send_modify(|progress| progress.pending += 1);
        // Cannot fail: the receiver outlives this sender.
        let _ = self.uploads.send(QueuedUpload { step, shard: shard_to_upload, _permit });
        Ok(json!({}))
    }

    async fn read_pieces(
        &self,
        request: CheckpointRequest,
        buffer: Option<File>,
    ) -> Result<Value, RequestError> {
        let manifest =
            self.open_manifest.clone().ok_or_else(|| "no checkpoint is open".to_owned())?;
        let store = self.task.store.clone();
        let step = manifest.step;
        let _read_permit = self.task.read_permits.acquire().await;

        let read = run_off_runtime(move || async move {
            let mut memory = map_buffer(buffer, true)?;
            let read =
                read_into_shared_memory(&store, &manifest, &request.pieces, memory.as_mut_slice())
                    .await;
            Ok::<_, String>(read)
        });
        read.await?.map_err(|error| self.task.handle_restore_error(Some(step), &error))?;
        Ok(json!({}))
    }
}

fn map_buffer(buffer: Option<File>, is_writable: bool) -> Result<SharedMemoryMapping, String> {
    let buffer = buffer.ok_or("the request has no buffer")?;
    SharedMemoryMapping::from_memfd(&buffer, is_writable)
        .map_err(|error| format!("cannot use the buffer: {error}"))
}

/// Returns how much more memory a task can allocate, which limit applies, and advice on getting
/// more.
fn available_memory_response(pid: u32, cgroup: &TaskGroup) -> Value {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let host_free_bytes =
        parse_kilobytes(&meminfo, "MemAvailable:").map_or(u64::MAX, |size| size.0);
    let sharding_advice = "or shard the state over more hosts";
    // (free bytes, where the limit applies, advice).
    let mut tightest_limit =
        (host_free_bytes, "on this host".to_owned(), format!("free memory, {sharding_advice}"));

    if let Some(remaining_bytes) = available_memory(Path::new("/"))
        .filter(|remaining_bytes| *remaining_bytes < tightest_limit.0)
    {
        let scope = "within the limit of the worker's container or service".to_owned();
        tightest_limit = (remaining_bytes, scope, format!("raise that limit, {sharding_advice}"));
    }

    let task_memory = cgroup
        .memory_limit_and_usage()
        .or_else(|| Some((cgroup.polled_memory_limit?, memory::group_usage(pid))));
    if let Some((limit, used)) = task_memory
        && limit.0.saturating_sub(used) < tightest_limit.0
    {
        let scope = format!("within the memory limit of {}", shown(limit.0));
        tightest_limit = (limit.0.saturating_sub(used), scope, "raise --memory".to_owned());
    }

    let (bytes, scope, advice) = tightest_limit;
    json!({ "bytes": bytes.saturating_sub(HEADROOM_BYTES), "place": scope, "advice": advice })
}
