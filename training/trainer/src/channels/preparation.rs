//! Divides the tasks of [`StreamedFiles::prepare`] among all processes that need their results.
//! They coordinate through the store, because ranks read their data before they connect.

#[cfg(test)]
mod tests;

use std::io::{self, Write};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{fmt, mem, thread};

use api::lock;
use data::{DataError, PendingRead, PrepareTask, StreamedFile, StreamedFiles};
use store::prepared::{BLOCK_BYTES, PreparedDataset};
use store::{Store, StoreError};
use tokio::runtime::Runtime;

use super::store_files::stream_runtime;
use super::task_queue::{CLAIM_TIMEOUT, TaskQueue};

/// Bounds the memory of a rank with many threads. Tasks can use the others through rayon.
const MAX_CONCURRENT_TASKS: usize = 4;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(CLAIM_TIMEOUT.as_secs() / 5);
/// How long a task is left to the rank that needs its input anyway, once no other rank is working.
const OWNER_WAIT: Duration = Duration::from_secs(60);
/// After this long without progress, a process lets its claims and the start deadline expire.
const STUCK_AFTER: Duration = Duration::from_secs(30 * 60);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Polls and progress lines become rarer: their interval is the elapsed time divided by this.
const BACKOFF_DIVISOR: u32 = 10;

/// A rank's access to its project's prepared data.
#[derive(Clone)]
pub(crate) struct SharedPreparation {
    pub(crate) store: Store,
    /// The store key of the project's prepared data.
    pub(crate) folder: String,
    /// This rank's lanes when it starts, or `None` if this process reads all lanes.
    pub(crate) own_lanes: Option<Range<u32>>,
    pub(crate) prints_progress: bool,
    /// How many tasks run at once. `None` derives that from the rank's compute threads.
    pub(crate) threads: Option<usize>,
    /// Called regularly while some process works on the tasks.
    pub(crate) on_progress: Arc<dyn Fn() + Send + Sync>,
}

impl fmt::Debug for SharedPreparation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "SharedPreparation({})", self.folder)
    }
}

impl SharedPreparation {
    /// Works on the tasks of the dataset at `uri` until all have results. `label` starts messages.
    /// `bytes_read` counts the tasks' input, which shows that they advance.
    pub(super) fn run(
        &self,
        label: &str,
        uri: &str,
        keys: &[String],
        own_tasks: Range<usize>,
        compute: PrepareTask<'_>,
        bytes_read: &(dyn Fn() -> u64 + Sync),
    ) -> Result<Arc<dyn StreamedFiles>, DataError> {
        let task_id = |key: &String| blake3::hash(key.as_bytes()).to_hex()[..32].to_owned();
        let runner = TaskRunner {
            label,
            compute,
            bytes_read,
            runtime: stream_runtime().map_err(|error| preparation_error(label, error))?,
            dataset: PreparedDataset::new(self.store.clone(), &self.folder, uri),
            task_ids: keys.iter().map(task_id).collect(),
            own_tasks,
            queue: Mutex::default(),
            polling: Mutex::default(),
            first_error: OnceLock::new(),
            started_at: Instant::now(),
        };

        runner.refresh_queue()?;
        let reused_count = runner.finished_count();
        if reused_count < keys.len() {
            runner.request(runner.dataset.register())?;
            runner.run_threads(self);
        }

        let TaskRunner { runtime, dataset, task_ids, queue, first_error, .. } = runner;
        if let Some(error) = first_error.into_inner() {
            return Err(error);
        }
        if self.prints_progress {
            eprintln!("{label}: done, reused {reused_count} of {} parts", keys.len());
        }

        let sizes = lock(&queue).result_sizes.values().copied().collect();
        Ok(Arc::new(StoredResults { runtime, dataset: Arc::new(dataset), task_ids, sizes }))
    }
}

fn preparation_error(label: &str, error: impl fmt::Display) -> DataError {
    DataError::Preparation(format!("{label}: {error}"))
}

/// Runs this process's share of the tasks.
struct TaskRunner<'a> {
    label: &'a str,
    compute: PrepareTask<'a>,
    bytes_read: &'a (dyn Fn() -> u64 + Sync),
    runtime: &'static Runtime,
    dataset: PreparedDataset,
    task_ids: Vec<String>,
    /// The tasks that this process may start before [`OWNER_WAIT`] has passed.
    own_tasks: Range<usize>,
    queue: Mutex<TaskQueue>,
    /// Held while looking for a task, so that only one thread polls the store.
    polling: Mutex<()>,
    first_error: OnceLock<DataError>,
    started_at: Instant,
}

impl TaskRunner<'_> {
    fn run_threads(&self, preparation: &SharedPreparation) {
        let (exit_guard, all_exited) = mpsc::channel();
        let default_threads = rayon::current_num_threads().min(MAX_CONCURRENT_TASKS);
        thread::scope(|scope| {
            for _ in 0..preparation.threads.unwrap_or(default_threads) {
                let exit_guard = exit_guard.clone();
                scope.spawn(move || {
                    // After a panic, the other threads would wait for this one's task forever.
                    let result = catch_unwind(AssertUnwindSafe(|| self.run_tasks()))
                        .unwrap_or_else(|_| Err(preparation_error(self.label, "a task panicked")));
                    if let Err(error) = result {
                        self.first_error.get_or_init(|| error);
                    }
                    drop(exit_guard);
                });
            }

            drop(exit_guard);
            self.send_heartbeats(preparation, &all_exited);
        });
    }

    /// Renews this process's claims and reports progress, until the other threads have exited.
    fn send_heartbeats(&self, preparation: &SharedPreparation, all_exited: &Receiver<()>) {
        let mut printed_at = self.started_at;
        let mut renewal = 0;
        let mut last_progress = (0, 0);
        let mut advanced_at = self.started_at;
        while all_exited.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let running = lock(&self.queue).running.clone();
            let progress = ((self.bytes_read)(), self.finished_count());
            if mem::replace(&mut last_progress, progress) != progress || running.is_empty() {
                advanced_at = Instant::now();
            } else if advanced_at.elapsed() >= STUCK_AFTER {
                continue;
            }

            renewal += 1;
            for (task, attempt) in running {
                // At worst, another process repeats the task.
                let _ = self.request(self.dataset.renew(&self.task_ids[task], attempt, renewal));
            }

            (preparation.on_progress)();
            let is_due = printed_at.elapsed() >= self.started_at.elapsed() / BACKOFF_DIVISOR;
            if preparation.prints_progress && is_due {
                printed_at = Instant::now();
                self.print_progress();
            }
        }
    }

    fn print_progress(&self) {
        // The queue knows little about the other ranks' progress. A slow listing must not delay
        // the next renewal.
        let listing =
            async { tokio::time::timeout(2 * RENEWAL_INTERVAL, self.dataset.result_sizes()).await };
        let finished_count = match self.runtime.block_on(listing) {
            Ok(Ok(results)) => self.task_ids.iter().filter(|id| results.contains_key(*id)).count(),
            _ => self.finished_count(),
        };
        eprintln!("{}: {finished_count} of {} parts", self.label, self.task_ids.len());
    }

    fn run_tasks(&self) -> Result<(), DataError> {
        while let Some((task, attempt)) = self.claim_next()? {
            let result = self.run_task(task);
            let mut queue = lock(&self.queue);
            queue.running.remove(&task);
            queue.result_sizes.extend(result.as_ref().ok().map(|bytes| (task, *bytes)));
            drop(queue);

            // A claim that stays behind times out.
            let _ = self.request(self.dataset.release(&self.task_ids[task], attempt));
            result?;
        }
        Ok(())
    }

    /// Waits until this process has claimed a task. Returns `None` if none is left for this thread.
    fn claim_next(&self) -> Result<Option<(usize, u64)>, DataError> {
        let _polling = lock(&self.polling);
        let mut delay = Duration::ZERO;
        loop {
            let mut queue = lock(&self.queue);
            let is_taken =
                |task| queue.result_sizes.contains_key(&task) || queue.running.contains_key(&task);
            let is_finished = queue.available.is_empty() && (0..self.task_ids.len()).all(is_taken);
            if is_finished || self.first_error.get().is_some() {
                return Ok(None);
            }
            let candidate = queue.available.pop_front();
            drop(queue);

            match candidate {
                Some((task, attempt)) => {
                    if self.request(self.dataset.claim(&self.task_ids[task], attempt))? {
                        lock(&self.queue).running.insert(task, attempt);
                        return Ok(Some((task, attempt)));
                    }
                }
                None => thread::sleep(delay),
            }
            self.refresh_queue()?;
            delay = (self.started_at.elapsed() / BACKOFF_DIVISOR)
                .clamp(MIN_POLL_INTERVAL, RENEWAL_INTERVAL);
        }
    }

    /// Stores a claimed task's result, and returns its size.
    fn run_task(&self, task: usize) -> Result<u64, DataError> {
        let id = &self.task_ids[task];
        if let Some(bytes) = self.request(self.dataset.result_size(id))? {
            // Another process has finished this task since the listing, and probably the next too.
            lock(&self.queue).available.clear();
            return Ok(bytes);
        }

        let mut writer = ResultWriter { runner: self, id, stored_bytes: 0, block: Vec::new() };
        (self.compute)(task, &mut writer)?;
        if self.first_error.get().is_some() {
            // The task may have ignored a failed write, which would leave its result incomplete.
            return Err(preparation_error(self.label, "a task has failed"));
        }

        writer.store_block().map_err(|error| preparation_error(self.label, error))?;
        Ok(writer.stored_bytes)
    }

    fn refresh_queue(&self) -> Result<(), DataError> {
        let claims = self.request(self.dataset.claims())?;
        let result_sizes = self.request(self.dataset.result_sizes())?;

        let mut queue = lock(&self.queue);
        queue.update(&self.task_ids, &result_sizes, &claims, Instant::now());
        let is_own = |(task, _): &(usize, u64)| self.own_tasks.contains(task);
        let idle_since = queue.last_claim_change().unwrap_or(self.started_at);
        if idle_since.elapsed() < OWNER_WAIT || queue.available.iter().any(is_own) {
            queue.available.retain(is_own);
        }
        Ok(())
    }

    fn finished_count(&self) -> usize {
        lock(&self.queue).result_sizes.len()
    }

    fn request<T>(
        &self,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, DataError> {
        self.runtime.block_on(request).map_err(|error| preparation_error(self.label, error))
    }
}

/// Uploads a task's output block by block.
struct ResultWriter<'a> {
    runner: &'a TaskRunner<'a>,
    id: &'a str,
    stored_bytes: u64,
    /// Never full between calls.
    block: Vec<u8>,
}

impl ResultWriter<'_> {
    fn store_block(&mut self) -> Result<(), StoreError> {
        let block = mem::take(&mut self.block);
        let offset = self.stored_bytes;
        self.stored_bytes += block.len() as u64;
        self.runner.runtime.block_on(self.runner.dataset.write_block(self.id, offset, block))
    }
}

impl Write for ResultWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.runner.first_error.get().is_some() {
            return Err(io::Error::other("another task has failed"));
        }

        let length = bytes.len().min(BLOCK_BYTES as usize - self.block.len());
        self.block.extend_from_slice(&bytes[..length]);
        if self.block.len() as u64 == BLOCK_BYTES
            && let Err(error) = self.store_block()
        {
            self.runner.first_error.get_or_init(|| preparation_error(self.runner.label, &error));
            return Err(io::Error::other(error));
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The results of all tasks.
#[derive(Debug)]
struct StoredResults {
    runtime: &'static Runtime,
    dataset: Arc<PreparedDataset>,
    task_ids: Vec<String>,
    sizes: Vec<u64>,
}

impl StreamedFiles for StoredResults {
    fn file_count(&self) -> usize {
        self.sizes.len()
    }

    fn file(&self, file: usize) -> StreamedFile {
        let version = self.task_ids[file].clone();
        StreamedFile { path: "prepared data".into(), bytes: self.sizes[file], version }
    }

    fn start_read(&self, file: usize, range: Range<u64>) -> PendingRead {
        let dataset = Arc::clone(&self.dataset);
        let id = self.task_ids[file].clone();
        let result_bytes = self.sizes[file];
        let add_advice = |error: StoreError| {
            io::Error::other(format!(
                "{error}; if they are damaged, delete them with `cluster store prepared`, and \
                 resume the job"
            ))
        };

        let (sender, receiver) = mpsc::sync_channel(1);
        let task = self.runtime.spawn(async move {
            let result = dataset.read(&id, result_bytes, range).await;
            // Sending fails if the range is no longer needed.
            let _ = sender.send(result.map_err(add_advice));
        });
        PendingRead::new(receiver, move || task.abort())
    }
}
