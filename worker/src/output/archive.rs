//! Uploads task logs and metric points to the object store, so that they survive the loss of this
//! host or the leader. While the store is down, they wait on disk.
//!
//! Each object's name starts with the sequence number of its first line or point. After a crash a
//! chunk may be uploaded again, possibly longer, and readers skip the duplicates. Small objects are
//! merged in the background, so an upload never waits for a listing.
//!
//! The metric points of an idle serving replica are deferred: they are uploaded only rarely, or
//! when the leader wants to read them. The *spool* is the on-disk buffer that holds a task's
//! output.

mod folders;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::lock;
use api::{Name, TaskId};
use bytes::Bytes;
use history::logs::{MIN_CHUNKS_TO_MERGE, merge};
use history::metrics::{MIN_SEGMENTS_TO_MERGE, compact};
use store::{Store, StoreError, keys};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use self::folders::{prune, tasks_on_disk};
use crate::host::folder::log_folder;
use crate::output::metrics::MetricsRecorder;
use crate::output::spool::SpoolStream;
use crate::output::tail::{SpoolReader, persist_merge_watermark};
use crate::stores::TaskStores;

/// The longest time between uploads while the store is up.
const UPLOAD_INTERVAL: Duration = Duration::from_secs(5);
/// An upload is retried after this time plus its transfer time on a slow link.
const PUT_TIMEOUT: Duration = Duration::from_secs(30);
const SLOW_BYTES_PER_SECOND: u64 = 8 << 10;
/// A merge is cut off after this time. The next one continues with what is left.
const MERGE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_CONCURRENT_MERGES: usize = 4;
/// How long a flush waits for the merges of finished tasks, whose workloads may be deleted right
/// afterwards.
const FINAL_MERGE_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum number of chunks worth merging when a task has finished.
const MIN_FINAL_MERGE_CHUNKS: usize = 3;
/// Longest pause between two attempts while the store is down.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
const COMMAND_QUEUE_CAPACITY: usize = 1_024;
/// How many folders of finished tasks can wait for the store. Beyond this, the oldest are deleted.
const MAX_WAITING_FOLDERS: usize = 1_024;

/// How many chunks are uploaded for one task (its *turn*) before moving to the next task. Together
/// they match a task's default disk quota. The limit keeps a task that prints very fast from
/// starving the others.
const CHUNKS_PER_TURN: usize = 64;

enum UploadCommand {
    Follow(TaskId, MetricsRecorder),
    TaskFinished(TaskId),
    Flush { done: oneshot::Sender<()>, is_forced: bool },
    FlushIdleMetrics { done: oneshot::Sender<()>, workload: Name },
}

/// A handle to the background uploader, which stops when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct OutputArchiver {
    commands: mpsc::Sender<UploadCommand>,
}

impl OutputArchiver {
    /// Starts the uploader, which also uploads any output that the previous worker left in
    /// `logs_dir`.
    pub(crate) fn start(
        stores: impl Into<TaskStores>,
        logs_dir: PathBuf,
        spool_grew: Arc<Notify>,
    ) -> Self {
        let (commands, inbox) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let uploader = Uploader {
            stores: stores.into(),
            logs_dir,
            uploads: BTreeMap::new(),
            finished_tasks: VecDeque::new(),
            is_store_down: false,
            has_backlog: false,
            merges: MergeScheduler {
                slots: Arc::new(Semaphore::new(MAX_CONCURRENT_MERGES)),
                final_merges: TaskTracker::new(),
            },
        };

        // `TaskTracker::wait` only returns once the tracker is closed.
        uploader.merges.final_merges.close();
        tokio::spawn(uploader.run(inbox, spool_grew));
        Self { commands }
    }

    /// Starts uploading a task's output.
    pub(crate) async fn follow(&self, task: &TaskId, recorder: MetricsRecorder) {
        // Sending fails only during shutdown.
        let _ = self.commands.send(UploadCommand::Follow(task.clone(), recorder)).await;
    }

    pub(crate) async fn mark_finished(&self, task: &TaskId) {
        let _ = self.commands.send(UploadCommand::TaskFinished(task.clone())).await;
    }

    /// Makes one attempt to upload everything on disk. While the store is down, the attempt is
    /// skipped unless `is_forced` is set.
    pub(crate) async fn flush(&self, is_forced: bool) {
        let (done, flush_ack) = oneshot::channel();
        if self.commands.send(UploadCommand::Flush { done, is_forced }).await.is_ok() {
            let _ = flush_ack.await;
        }
    }

    /// Tries once to upload the points that idle replicas of a workload have on disk.
    pub(crate) async fn flush_idle_metrics(&self, workload: Name) {
        let (done, idle_flush_ack) = oneshot::channel();
        if self.commands.send(UploadCommand::FlushIdleMetrics { done, workload }).await.is_ok() {
            let _ = idle_flush_ack.await;
        }
    }
}

/// The cause of a failed upload.
enum UploadError {
    Disk(String),
    Store(String),
    Denied(String),
}

/// The upload state of a task's log lines or metric points.
struct StreamUpload {
    reader: Arc<std::sync::Mutex<SpoolReader>>,
    /// Objects uploaded since the latest merge started.
    unmerged_objects: usize,
    /// The latest merge, unless it was the final one.
    merge_task: Option<JoinHandle<()>>,
}

impl StreamUpload {
    /// Returns whether to merge now. The thresholds count objects, for a running task and for its final merge.
    fn needs_merge(&self, is_final: bool, min_while_running: usize, min_at_end: usize) -> bool {
        match is_final {
            true => self.merge_task.is_some() || self.unmerged_objects >= min_at_end,
            false => {
                self.unmerged_objects >= min_while_running
                    && self.merge_task.as_ref().is_none_or(JoinHandle::is_finished)
            }
        }
    }
}

/// Runs the merges of all tasks. A failed merge loses nothing, since the next one includes its
/// objects.
struct MergeScheduler {
    slots: Arc<Semaphore>,
    /// The merges of finished tasks.
    final_merges: TaskTracker,
}

impl MergeScheduler {
    /// Schedules a merge to run after the stream's previous one.
    fn start(
        &self,
        task: &TaskId,
        upload: &mut StreamUpload,
        is_final: bool,
        merge: impl Future<Output = Result<(), String>> + Send + 'static,
    ) {
        let task = task.clone();
        let previous_merge = upload.merge_task.take();
        let slots = Arc::clone(&self.slots);
        let run = async move {
            if let Some(previous_merge) = previous_merge {
                let _ = previous_merge.await;
            }
            let _slot = slots.acquire().await;
            let timeout_error = |_| Err(format!("it took more than {} s", MERGE_TIMEOUT.as_secs()));
            if let Err(error) = timeout(MERGE_TIMEOUT, merge).await.unwrap_or_else(timeout_error) {
                warn!(%task, error, "cannot merge the output or the metrics of a task in the store");
            }
        };

        upload.unmerged_objects = 0;
        match is_final {
            true => drop(self.final_merges.spawn(run)),
            false => upload.merge_task = Some(tokio::spawn(run)),
        }
    }
}

/// The upload state of a task.
struct TaskUploads {
    /// The task's log folder on disk.
    folder: PathBuf,
    lines: StreamUpload,
    points: StreamUpload,
    /// `None` for a task left by the previous worker.
    recorder: Option<MetricsRecorder>,
    /// When the last complete upload of points started. `None` forces the next upload to include
    /// them.
    points_uploaded_at: Option<Instant>,
    /// When the store last denied access for this task's workload.
    denied_at: Option<Instant>,
}

impl TaskUploads {
    fn holds_points(&self) -> bool {
        let recorder_and_time = self.recorder.as_ref().zip(self.points_uploaded_at);
        recorder_and_time.is_some_and(|(recorder, uploaded_at)| {
            recorder.can_defer_upload(uploaded_at.into_std())
        })
    }
}

struct Uploader {
    stores: TaskStores,
    logs_dir: PathBuf,
    uploads: BTreeMap<TaskId, TaskUploads>,
    /// Oldest first.
    finished_tasks: VecDeque<TaskId>,
    is_store_down: bool,
    /// Some tasks have more lines than were uploaded in their turn.
    has_backlog: bool,
    merges: MergeScheduler,
}

impl Uploader {
    async fn run(mut self, mut inbox: mpsc::Receiver<UploadCommand>, spool_grew: Arc<Notify>) {
        for task in tasks_on_disk(&self.logs_dir) {
            self.follow(task.clone(), None);
            self.finished_tasks.push_back(task);
        }

        let mut delay = UPLOAD_INTERVAL;
        let mut next_upload_at = Instant::now();
        loop {
            let mut flush_ack = None;
            let mut idle_flush_ack = None;
            let mut has_finished = false;
            let mut ignore_backoff = false;
            tokio::select! {
                command = inbox.recv() => match command {
                    None => return,
                    Some(UploadCommand::Follow(task, recorder)) => {
                        self.follow(task, Some(recorder));
                        continue;
                    }
                    Some(UploadCommand::TaskFinished(task)) => {
                        self.finished_tasks.push_back(task);
                        has_finished = true;
                    }
                    Some(UploadCommand::Flush { done, is_forced }) => {
                        if is_forced {
                            self.release_deferred_points(None);
                        }
                        ignore_backoff = is_forced;
                        flush_ack = Some(done);
                    }
                    Some(UploadCommand::FlushIdleMetrics { done, workload }) => {
                        if !self.release_deferred_points(Some(&workload)) {
                            let _ = done.send(());
                            continue;
                        }
                        idle_flush_ack = Some(done);
                    }
                },
                () = spool_grew.notified() => {}
                () = sleep_until(next_upload_at) => {}
            }

            // While the store is down, new lines do not cause an upload.
            if !self.is_store_down || ignore_backoff || Instant::now() >= next_upload_at {
                self.is_store_down = !self.upload().await;
                delay =
                    if self.is_store_down { (delay * 2).min(MAX_BACKOFF) } else { UPLOAD_INTERVAL };
                next_upload_at =
                    Instant::now() + if self.has_backlog { Duration::ZERO } else { delay };
            }

            if has_finished {
                self.prune_finished().await;
            }

            if let Some(done) = idle_flush_ack {
                let _ = done.send(());
            }
            if let Some(done) = flush_ack {
                let final_merges = self.merges.final_merges.clone();
                tokio::spawn(async move {
                    let _ = timeout(FINAL_MERGE_TIMEOUT, final_merges.wait()).await;
                    let _ = done.send(());
                });
            }
        }
    }

    fn follow(&mut self, task: TaskId, recorder: Option<MetricsRecorder>) {
        let [lines, points] = [SpoolStream::Lines, SpoolStream::Points].map(|stream| {
            let reader = SpoolReader::open(stream.folder(&self.logs_dir, &task), stream);
            StreamUpload {
                reader: Arc::new(std::sync::Mutex::new(reader)),
                unmerged_objects: 0,
                merge_task: None,
            }
        });
        let folder = log_folder(&self.logs_dir, &task);
        let uploads = TaskUploads {
            folder,
            lines,
            points,
            recorder,
            points_uploaded_at: None,
            denied_at: None,
        };
        self.uploads.insert(task, uploads);
    }

    /// Makes the next upload include the points of one workload, or of all. Returns whether any
    /// were released.
    fn release_deferred_points(&mut self, workload_filter: Option<&Name>) -> bool {
        let mut released_any = false;
        for (task, uploads) in &mut self.uploads {
            if workload_filter.is_none_or(|workload| *workload == task.workload) {
                // Check the time of the last upload rather than idleness, because a replica that
                // has just become busy may still have deferred points.
                let is_due = uploads
                    .points_uploaded_at
                    .is_none_or(|uploaded_at| uploaded_at.elapsed() > UPLOAD_INTERVAL);
                if is_due || workload_filter.is_none() {
                    uploads.points_uploaded_at = None;
                    released_any = true;
                }
            }
        }
        released_any
    }

    /// Uploads each task's new output. Returns false if the store failed.
    async fn upload(&mut self) -> bool {
        self.has_backlog = false;
        let mut drained_tasks = Vec::new();
        let mut has_backlog = false;
        for (task, uploads) in &mut self.uploads {
            if uploads.denied_at.is_some_and(|denied_at| denied_at.elapsed() < MAX_BACKOFF) {
                continue;
            }

            let has_finished = self.finished_tasks.contains(task);
            match upload_task(
                &self.stores.for_task(task),
                &self.merges,
                task,
                uploads,
                has_finished,
            )
            .await
            {
                Ok(true) => drained_tasks.push(task.clone()),
                Ok(false) => has_backlog = true,
                Err(UploadError::Disk(error)) => {
                    // The next upload tries it again.
                    warn!(%task, error, "cannot read the output of a task from disk");
                }
                // One workload's missing permissions must not block the others.
                Err(UploadError::Denied(error)) if self.stores.has_scoped_keys() => {
                    if uploads.denied_at.replace(Instant::now()).is_none() {
                        warn!(%task, error, "cannot upload a task's output: keeping it on disk for now");
                    }
                }
                Err(UploadError::Store(error) | UploadError::Denied(error)) => {
                    if !self.is_store_down {
                        warn!(%task, error, "cannot upload task output: keeping it on disk for now");
                    }
                    return false;
                }
            }
        }

        self.has_backlog = has_backlog;
        if self.is_store_down {
            info!("task output uploads have resumed");
        }

        for task in drained_tasks {
            if let Some(index) = self.finished_tasks.iter().position(|finished| *finished == task) {
                self.finished_tasks.remove(index);
                self.uploads.remove(&task);
            }
        }
        true
    }

    /// Deletes old folders of ended tasks if there are too many.
    async fn prune_finished(&mut self) {
        while self.finished_tasks.len() > MAX_WAITING_FOLDERS {
            let Some(task) = self.finished_tasks.pop_front() else { break };
            self.uploads.remove(&task);
            warn!(%task, "the output of a finished task is lost: the store was down for too long");
        }

        let logs_dir = self.logs_dir.clone();
        let live_tasks = self.uploads.keys().cloned().collect::<Vec<_>>();
        let prune_result = tokio::task::spawn_blocking(move || prune(&logs_dir, &live_tasks)).await;
        if let Err(error) = prune_result {
            warn!(%error, "cannot remove old task output");
        }
    }
}

/// Uploads one turn of a task's output. Returns whether everything due was uploaded.
async fn upload_task(
    store: &Store,
    merges: &MergeScheduler,
    task: &TaskId,
    uploads: &mut TaskUploads,
    has_finished: bool,
) -> Result<bool, UploadError> {
    let TaskId { workload, generation, rank } = task;
    let folder = keys::logs(workload, *generation, *rank);
    let count_object = |_| uploads.lines.unmerged_objects += 1;
    let lines_drained = upload_stream(store, &folder, &uploads.lines.reader, count_object).await?;

    let is_final = has_finished && lines_drained;
    // Never merge a previous worker's output, which has no recorder. An older Cohort release may
    // have left more objects than the merge can list.
    if uploads.lines.needs_merge(is_final, MIN_CHUNKS_TO_MERGE, MIN_FINAL_MERGE_CHUNKS)
        && uploads.recorder.is_some()
    {
        let (store, end, spool_dir) =
            (store.clone(), lock(&uploads.lines.reader).next_sequence(), uploads.folder.clone());
        merges.start(task, &mut uploads.lines, is_final, async move {
            let watermark_result =
                tokio::task::spawn_blocking(move || persist_merge_watermark(&spool_dir, end)).await;
            watermark_result
                .map_err(|error| error.to_string())?
                .map_err(|error| error.to_string())?;
            merge(&store, &folder, end, is_final).await.map_err(|error| error.to_string())
        });
    }

    if !has_finished && uploads.holds_points() {
        return Ok(lines_drained);
    }

    let started_at = Instant::now();
    let folder = keys::task_metrics(workload, *generation, *rank);
    // The first segment alone needs no merge.
    let count_object =
        |first_sequence| uploads.points.unmerged_objects += usize::from(first_sequence > 0);
    let points_drained =
        upload_stream(store, &folder, &uploads.points.reader, count_object).await?;
    uploads.points_uploaded_at = points_drained.then_some(started_at);

    let is_final = has_finished && points_drained;
    if uploads.points.needs_merge(is_final, MIN_SEGMENTS_TO_MERGE, 1) {
        let (store, end, task_id) =
            (store.clone(), lock(&uploads.points.reader).next_sequence(), task.clone());
        merges.start(task, &mut uploads.points, is_final, async move {
            compact(&store, &task_id, end, is_final).await.map_err(|error| error.to_string())
        });
    }
    Ok(lines_drained && points_drained)
}

/// Uploads one turn of chunks, calling `on_uploaded` with each chunk's first sequence number.
/// Returns whether the stream is drained.
async fn upload_stream(
    store: &Store,
    folder: &str,
    reader: &Arc<std::sync::Mutex<SpoolReader>>,
    mut on_uploaded: impl FnMut(u64),
) -> Result<bool, UploadError> {
    for _ in 0..CHUNKS_PER_TURN {
        let chunk = with_reader(reader, |reader| reader.next_chunk()).await?;
        let Some(mut chunk) = chunk else { return Ok(true) };

        let key = format!("{folder}/{}", chunk.name);
        let bytes = Bytes::from(std::mem::take(&mut chunk.bytes));
        let time_limit =
            PUT_TIMEOUT + Duration::from_secs(bytes.len() as u64 / SLOW_BYTES_PER_SECOND);
        match timeout(time_limit, store.put(&key, bytes)).await {
            Ok(Ok(())) => on_uploaded(chunk.first_sequence),
            Ok(Err(error @ StoreError::Denied { .. })) => {
                return Err(UploadError::Denied(error.to_string()));
            }
            Ok(Err(error)) => return Err(UploadError::Store(error.to_string())),
            Err(_) => {
                return Err(UploadError::Store(format!(
                    "no response within {} s",
                    time_limit.as_secs()
                )));
            }
        }

        with_reader(reader, move |reader| reader.advance(&chunk)).await?;
    }
    Ok(false)
}

async fn with_reader<T: Send + 'static>(
    reader: &Arc<std::sync::Mutex<SpoolReader>>,
    operation: impl FnOnce(&mut SpoolReader) -> std::io::Result<T> + Send + 'static,
) -> Result<T, UploadError> {
    let reader = reader.clone();
    let blocking_task = tokio::task::spawn_blocking(move || operation(&mut lock(&reader)));
    let result = blocking_task.await.map_err(|error| UploadError::Disk(error.to_string()))?;
    result.map_err(|error| UploadError::Disk(error.to_string()))
}

#[cfg(test)]
mod tests;
