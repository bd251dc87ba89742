//! Saves a rank's part of a checkpoint while training continues.
//!
//! The caller's thread only copies ("stages") the state. Hashing, compression and upload run on the
//! saver's threads, and the next call returns their errors. Shards are written first, each under a
//! unique key. The manifest follows once all shards exist, with put-if-absent. A manifest therefore
//! always describes a complete checkpoint, no matter when the process is killed.
//!
//! A *generation* is one launch of a job's ranks.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use api::job::Compression;
use api::protocol::events::CheckpointInfo;
use api::{Generation, Name, Rank, Step};
use bytes::{Bytes, BytesMut};
use sha2::{Digest, Sha256};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use crate::Dtype;
use crate::format::manifest::{Manifest, ManifestInfo, ShardEntry};
use crate::format::{self, FormatError, TensorEntry, TensorPiece, TensorRef};
use crate::save::incremental::PreviousCheckpoint;
use crate::save::priority::lower_priority;
use crate::save::staging::{self, MAX_ARENAS, StagedShard};
use crate::save::write::{write_manifest, write_shard};
use crate::shared_memory::{SharedMemoryPiece, stage_in_place};
use store::upload::{UploadContent, write_chunks, write_object};
use store::{Store, StoreError, keys, local, nonce};

/// Beyond this many concurrent manifest writes, the caller blocks. Manifests are small, and at most
/// two checkpoints are staged at a time.
const MAX_CONCURRENT_COMMITS: usize = 16;
/// How often a wait checks whether it should be abandoned.
const ABANDON_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A failure to save a checkpoint or model.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SaveError {
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The tensors cannot be written.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// Steps must be staged in ascending order.
    #[error("step {step} cannot be staged after step {last}")]
    StepOrder {
        /// The rejected step.
        step: u64,
        /// The most recently staged step.
        last: u64,
    },
    /// The step was never staged or committed, or its result was returned before.
    #[error("nothing is being saved for step {0}")]
    UnknownStep(u64),
    /// The shards do not form a complete checkpoint.
    #[error("checkpoint at step {step} cannot be committed: {problem}")]
    Commit {
        /// The step.
        step: u64,
        /// The reason.
        problem: String,
    },
    /// Another writer committed this step of this generation.
    #[error(
        "`{0}` already exists and was written by another process: is this generation running twice?"
    )]
    Superseded(String),
    /// The folder of this generation has a finished model already.
    #[error(
        "`{0}` already contains a model, from another cluster or from before a restore: \
         a retry or `cluster resume` writes this job's model to a new folder"
    )]
    ModelExists(String),
    /// The saver itself failed.
    #[error("saving failed: {0}")]
    Background(String),
    /// The predicate passed to [`CheckpointSaver::abandon_when`] ended a wait.
    #[error("stopped waiting for the store")]
    Abandoned,
}

impl SaveError {
    /// Returns whether a retry may succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Store(error) => error.is_retryable(),
            Self::Background(_) | Self::Abandoned => true,
            _ => false,
        }
    }
}

/// Identifies the saving rank and configures the checkpoint format.
#[derive(Clone, Debug)]
pub struct SaverOptions {
    /// The job.
    pub job: Name,
    /// The job's generation, which is part of every key.
    pub generation: Generation,
    /// This rank.
    pub rank: Rank,
    /// The number of ranks in the job.
    pub world_size: u32,
    /// Compression of shards.
    pub compression: Compression,
    /// Whether to reference unchanged tensors in the previous checkpoint instead of rewriting them.
    /// Every staged step must then be committed, in order.
    pub incremental: bool,
}

/// Saves the checkpoints of one rank. Its methods block and must not be called from async code.
/// Dropping it without [`finish`](CheckpointSaver::finish) cancels pending writes.
pub struct CheckpointSaver {
    options: Arc<SaverOptions>,
    store: Store,
    writer_id: Arc<str>,
    last_staged: Option<Step>,
    /// The previous shard's contents, sent by the task that writes it. Only for incremental
    /// checkpoints.
    previous_pieces: Option<oneshot::Receiver<PreviousCheckpoint>>,
    /// Keys of all shards of the previous checkpoint, from the task that commits it. Only for
    /// incremental checkpoints.
    previous_keys: Option<oneshot::Receiver<BTreeSet<String>>>,
    shared: Arc<SaverShared>,
    /// The low-priority runtime, followed by a normal-priority runtime once training has finished.
    /// New tasks run on the last one.
    runtimes: Vec<Runtime>,
    /// Set when the saver is dropped.
    cancelled: Arc<AtomicBool>,
}

/// State shared between the caller and the background tasks.
#[derive(Default)]
struct SaverShared {
    state: Mutex<SaverState>,
    changed: Condvar,
    should_abandon: OnceLock<AbandonPredicate>,
}

/// Takes how long a wait has lasted and returns whether to abandon it.
type AbandonPredicate = Box<dyn Fn(Duration) -> bool + Send + Sync>;

#[derive(Default)]
struct SaverState {
    /// Free staging buffers, called arenas. Including those in use, there are at most
    /// [`MAX_ARENAS`].
    arenas: Vec<BytesMut>,
    /// Whether the first arena is being allocated. Staging waits for it, because a second
    /// allocation would double memory use.
    is_reserving: bool,
    shards: StepTasks<ShardEntry>,
    manifests: StepTasks<CheckpointInfo>,
    errors: VecDeque<SaveError>,
}

/// Background tasks of one kind, and the results that were not returned yet.
struct StepTasks<T> {
    running: BTreeSet<Step>,
    results: BTreeMap<Step, T>,
}

impl<T> Default for StepTasks<T> {
    fn default() -> Self {
        Self { running: BTreeSet::new(), results: BTreeMap::new() }
    }
}

impl SaverShared {
    fn lock(&self) -> MutexGuard<'_, SaverState> {
        // A panic never leaves the state partially updated.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks until `poll` returns a value or a background task fails.
    fn wait<T>(&self, mut poll: impl FnMut(&mut SaverState) -> Option<T>) -> Result<T, SaveError> {
        let started_at = Instant::now();
        let mut state = self.lock();
        loop {
            if let Some(value) = poll(&mut state) {
                return Ok(value);
            }
            if let Some(error) = state.errors.pop_front() {
                return Err(error);
            }
            if self
                .should_abandon
                .get()
                .is_some_and(|should_abandon| should_abandon(started_at.elapsed()))
            {
                return Err(SaveError::Abandoned);
            }

            let wait_result = self.changed.wait_timeout(state, ABANDON_POLL_INTERVAL);
            state = wait_result.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Waits for the result of a task.
    fn wait_for<T>(
        &self,
        step: Step,
        tasks: fn(&mut SaverState) -> &mut StepTasks<T>,
    ) -> Result<T, SaveError> {
        self.wait(|state| match tasks(state).results.remove(&step) {
            Some(result) => Some(Ok(result)),
            None if tasks(state).running.contains(&step) || !state.errors.is_empty() => None,
            None => Some(Err(SaveError::UnknownStep(step.0))),
        })?
    }

    /// Waits as long as the condition holds. Errors of background tasks are left for the next call.
    fn wait_while(&self, condition: impl Fn(&SaverState) -> bool) -> MutexGuard<'_, SaverState> {
        let wait_result = self.changed.wait_while(self.lock(), |state| condition(state));
        wait_result.unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, change: impl FnOnce(&mut SaverState)) {
        change(&mut self.lock());
        self.changed.notify_all();
    }

    fn take_error(&self) -> Result<(), SaveError> {
        self.lock().errors.pop_front().map_or(Ok(()), Err)
    }
}

impl CheckpointSaver {
    /// Starts the background threads. Sends no request to the store.
    pub fn with_store(store: Store, options: SaverOptions) -> Result<Self, SaveError> {
        if options.rank.0 >= options.world_size {
            let rank = options.rank;
            let size = options.world_size;
            return Err(SaveError::Background(format!(
                "{rank} is out of range for a world size of {size}"
            )));
        }

        if let Some(folder) = store.folder() {
            let checkpoints = folder.join(keys::checkpoints(&options.job));
            local::remove_superseded_staging_files(&checkpoints, options.generation);
        }

        let incremental = options.incremental;
        Ok(Self {
            options: Arc::new(options),
            store,
            writer_id: nonce().into(),
            last_staged: None,
            previous_pieces: incremental.then(|| ready_receiver(PreviousCheckpoint::default())),
            previous_keys: incremental.then(|| ready_receiver(BTreeSet::new())),
            shared: Arc::default(),
            // `true` gives the threads a lower priority than training.
            runtimes: vec![build_runtime(true)?],
            cancelled: Arc::default(),
        })
    }

    /// Runs further tasks at normal priority. Call this when training has finished.
    pub fn use_normal_priority(&mut self) -> Result<(), SaveError> {
        // A thread's priority cannot be raised again, so start new threads.
        if self.runtimes.len() == 1 {
            self.runtimes.push(build_runtime(false)?);
        }
        Ok(())
    }

    /// Lets incremental checkpoints reuse the checkpoint that the job was restored from. Must be
    /// called before anything is staged.
    pub fn set_base_checkpoint(&mut self, manifest: &Manifest) {
        if self.options.incremental && self.last_staged.is_none() {
            self.previous_pieces =
                Some(ready_receiver(PreviousCheckpoint::from_shards(&manifest.shards)));
            self.previous_keys = Some(ready_receiver(shard_keys(manifest)));
        }
    }

    /// Allocates memory for `bytes` of tensors in the background, so that the first copy is as fast as
    /// the later ones.
    pub fn reserve(&self, bytes: usize) {
        let shared = self.shared.clone();
        shared.update(|state| state.is_reserving = true);
        self.runtime().spawn_blocking(move || {
            let arena = staging::prefaulted_arena(bytes);
            shared.update(|state| {
                state.is_reserving = false;
                if state.arenas.is_empty() && state.shards.running.is_empty() {
                    state.arenas.push(arena);
                }
            });
        });
    }

    /// Lets waits for the store end early, with [`SaveError::Abandoned`]. `should_abandon` is
    /// called repeatedly with the duration of the wait so far. Abandoning a wait does not cancel
    /// the writes. Only the first predicate that is set takes effect.
    pub fn abandon_when(
        &mut self,
        should_abandon: impl Fn(Duration) -> bool + Send + Sync + 'static,
    ) {
        let _ = self.shared.should_abandon.set(Box::new(should_abandon));
    }

    /// Copies this rank's tensors, and writes the shard in the background. `step` must be later
    /// than the last staged step.
    ///
    /// If two earlier copies are still being written, this call waits until one is done, so that a
    /// slow store does not fill the memory. Returns the time spent waiting.
    pub fn stage(&mut self, step: Step, tensors: &[TensorRef<'_>]) -> Result<Duration, SaveError> {
        let pieces: Vec<TensorPiece<'_>> = tensors.iter().map(TensorPiece::from).collect();
        self.stage_pieces(step, &pieces)
    }

    /// Stages parts of tensors, like `stage`. The pieces of all ranks together must cover each
    /// tensor. Only one rank needs to pass a replicated piece. Empty pieces are skipped.
    pub fn stage_pieces(
        &mut self,
        step: Step,
        pieces: &[TensorPiece<'_>],
    ) -> Result<Duration, SaveError> {
        let started_at = Instant::now();
        let arena = self.wait_for_arena(step)?;
        let wait_time = started_at.elapsed();

        let staged = StagedShard::copy(pieces, arena, self.writes_checksums())?;
        self.write_in_background(step, std::future::ready(Ok(staged)));
        Ok(wait_time)
    }

    /// Stages pieces that are still being copied, as from a GPU. One of the saver's threads calls
    /// `wait_for_copy`, and writes the shard straight from the memory that it returns. If it fails,
    /// nothing is written.
    pub fn stage_when_copied<M: AsRef<[u8]> + Send + 'static>(
        &mut self,
        step: Step,
        pieces: Vec<SharedMemoryPiece>,
        wait_for_copy: impl FnOnce() -> Result<M, SaveError> + Send + 'static,
    ) -> Result<(), SaveError> {
        self.wait_for_arena(step)?;
        let with_checksums = self.writes_checksums();
        self.write_in_background(step, async move {
            let memory = tokio::task::spawn_blocking(wait_for_copy).await;
            let memory = memory.map_err(|error| SaveError::Background(error.to_string()))??;
            Ok(stage_in_place(&pieces, Bytes::from_owner(memory), with_checksums)?)
        });
        Ok(())
    }

    /// Compressed shards cannot be read partially, so they need no tile checksums.
    fn writes_checksums(&self) -> bool {
        self.options.compression == Compression::None
    }

    /// Waits until `step` may be staged, and returns a free arena, which may be empty.
    fn wait_for_arena(&self, step: Step) -> Result<BytesMut, SaveError> {
        self.shared.take_error()?;
        if let Some(last) = self.last_staged.filter(|last| step <= *last) {
            return Err(SaveError::StepOrder { step: step.0, last: last.0 });
        }

        self.shared.wait(|state| {
            let is_free = !state.is_reserving && state.shards.running.len() < MAX_ARENAS;
            is_free.then(|| state.arenas.pop().unwrap_or_default())
        })
    }

    fn write_in_background(
        &mut self,
        step: Step,
        staged: impl Future<Output = Result<StagedShard, SaveError>> + Send + 'static,
    ) {
        self.last_staged = Some(step);

        let store = self.store.clone();
        let options = self.options.clone();
        let writer_id = self.writer_id.clone();
        let shared = self.shared.clone();
        let cancelled = self.cancelled.clone();
        let handoff = chain_handoff(&mut self.previous_pieces);
        self.spawn_task(step, |state| &mut state.shards, async move {
            let mut staged = staged.await?;
            let (previous_pieces, successor) = await_handoff(handoff).await;
            let reusable_pieces = previous_pieces.as_ref();
            let result = write_shard(
                &store,
                &options,
                &writer_id,
                step,
                &mut staged,
                reusable_pieces,
                cancelled,
            )
            .await;

            // Tell the next save which pieces it can reuse. If this write failed, the previous
            // pieces still apply.
            if let Some(successor) = successor {
                let stored_pieces = result
                    .as_ref()
                    .map(|entry| PreviousCheckpoint::from_shards(std::slice::from_ref(entry)));
                // The receiver is gone if the saver was dropped.
                let _ = successor.send(stored_pieces.ok().or(previous_pieces).unwrap_or_default());
            }
            shared.update(|state| state.arenas.push(staged.into_arena()));
            result
        });
    }

    /// Returns the shards written since the last call, in step order.
    pub fn poll_shards(&mut self) -> Result<Vec<(Step, ShardEntry)>, SaveError> {
        self.shared.take_error()?;
        Ok(std::mem::take(&mut self.shared.lock().shards.results).into_iter().collect())
    }

    /// Waits until the shard of a staged step is written.
    pub fn wait_shard(&mut self, step: Step) -> Result<ShardEntry, SaveError> {
        self.shared.wait_for(step, |state| &mut state.shards)
    }

    /// Writes the manifest in the background. Only rank 0 calls this, once every rank has written
    /// its shard. [`poll_committed`](Self::poll_committed) reports success. A failure is returned
    /// by a later call on this saver.
    pub fn commit(&mut self, step: Step, shards: Vec<ShardEntry>, info: ManifestInfo) {
        drop(
            self.shared.wait_while(|state| state.manifests.running.len() >= MAX_CONCURRENT_COMMITS),
        );

        let store = self.store.clone();
        let options = self.options.clone();
        let writer_id = self.writer_id.clone();
        let handoff = chain_handoff(&mut self.previous_keys);
        self.spawn_task(step, |state| &mut state.manifests, async move {
            let (previous_keys, successor) = await_handoff(handoff).await;
            let mut previous_keys = previous_keys.unwrap_or_default();
            let commit_future = async {
                // Validating the entries of a thousand ranks would hold up training for seconds.
                let manifest = build_manifest(&options, &writer_id, step, shards, info)?;
                let record = write_manifest(&store, &manifest, &previous_keys).await?;
                Ok((record, shard_keys(&manifest)))
            };
            let result = commit_future.await.map(|(record, keys)| {
                previous_keys = keys;
                record
            });

            // The receiver is gone if the saver was dropped.
            let _ = successor.map(|successor| successor.send(previous_keys));
            result
        });
    }

    /// Returns the checkpoints committed since the last call.
    pub fn poll_committed(&mut self) -> Result<Vec<CheckpointInfo>, SaveError> {
        self.shared.take_error()?;
        Ok(std::mem::take(&mut self.shared.lock().manifests.results).into_values().collect())
    }

    /// Waits until the manifest of a step is written.
    pub fn wait_committed(&mut self, step: Step) -> Result<CheckpointInfo, SaveError> {
        self.shared.wait_for(step, |state| &mut state.manifests)
    }

    /// Fails if the folder [`keys::model`] already has a finished model.
    ///
    /// A generation writes at most one model. An existing model must therefore come from another
    /// cluster, or from this cluster before it was restored from a backup.
    pub fn check_model_absent(&self) -> Result<(), SaveError> {
        let folder = self.model_folder();
        let descriptor_key = format!("{folder}/{}", keys::MODEL_DESCRIPTOR);
        let lookup = store::retry_for(self.store.retry_window, || self.store.size(&descriptor_key));

        match self.runtime().block_on(lookup) {
            Ok(_) => Err(SaveError::ModelExists(folder)),
            // S3 returns 403 for a missing object if the caller may not list the bucket.
            Err(StoreError::NotFound { .. } | StoreError::Denied { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the finished model to [`keys::model`], blocking until it is stored. Returns the
    /// directory's key, and the SHA-256 (hex) and size of the weights.
    ///
    /// `tensors` lists names and shapes. `read_tensor` returns the elements of the tensor at an
    /// index, or `None` to abort. Tensors are read one at a time, and again if the upload is
    /// retried, so the model need not fit in memory.
    pub fn put_model(
        &mut self,
        tensors: &[(&str, &[usize])],
        read_tensor: impl Fn(usize) -> Option<Vec<f32>>,
        descriptor_json: &[u8],
    ) -> Result<(String, String, u64), SaveError> {
        self.shared.take_error()?;
        self.use_normal_priority()?;

        let mut order: Vec<usize> = (0..tensors.len()).collect();
        order.sort_by_key(|index| tensors[*index].0);
        let entry = |index: &usize| {
            let (name, shape) = tensors[*index];
            let shape: Vec<u64> = shape.iter().map(|extent| *extent as u64).collect();
            TensorEntry::new(name, Dtype::F32, &shape, None)
        };
        let (header, entries) = format::compute_layout(order.iter().map(entry).collect())?;
        let bytes = header.len() as u64 + entries.iter().map(|entry| entry.bytes).sum::<u64>();

        let hasher = RefCell::new(Sha256::new());
        // Called once per upload attempt, so the hash restarts each time.
        let create_chunks = || {
            hasher.replace(Sha256::new_with_prefix(&header));
            let tensors = order.iter().zip(&entries).map(|(index, entry)| {
                let values = read_tensor(*index)
                    .filter(|values| size_of_val(&values[..]) as u64 == entry.bytes);
                let missing_error = || StoreError::Host {
                    path: entry.name.clone(),
                    problem: "its elements are missing".into(),
                };
                let chunk = Bytes::from_owner(TensorBytes(values.ok_or_else(missing_error)?));
                hasher.borrow_mut().update(&chunk);
                Ok(chunk)
            });
            std::iter::once(Ok(Bytes::copy_from_slice(&header))).chain(tensors)
        };

        let folder = self.model_folder();
        let descriptor = UploadContent::from_chunks(vec![Bytes::copy_from_slice(descriptor_json)]);
        let weights_key = format!("{folder}/{}", keys::MODEL_WEIGHTS);
        let descriptor_key = format!("{folder}/{}", keys::MODEL_DESCRIPTOR);
        let store = &self.store;
        self.runtime().block_on(async {
            store.check_encryption_key_once().await?;
            write_chunks(store, &weights_key, bytes, create_chunks).await?;
            write_object(store, &descriptor_key, &descriptor, Compression::None).await
        })?;
        Ok((folder, api::hex(hasher.into_inner().finalize()), bytes))
    }

    /// Returns the key of the folder for this generation's model.
    pub fn model_folder(&self) -> String {
        keys::model(&self.options.job, self.options.generation)
    }

    /// Returns the store, and a runtime for other operations on it.
    pub fn store_and_runtime(&self) -> (&Store, &Runtime) {
        (&self.store, self.runtime())
    }

    /// Waits for all background tasks and returns the first error that no call has returned yet.
    pub fn finish(self) -> Result<(), SaveError> {
        let is_busy = |state: &SaverState| {
            !state.shards.running.is_empty() || !state.manifests.running.is_empty()
        };
        self.shared.wait_while(is_busy).errors.pop_front().map_or(Ok(()), Err)
    }

    fn runtime(&self) -> &Runtime {
        &self.runtimes[self.runtimes.len() - 1]
    }

    /// Runs a task in the background and records its result.
    fn spawn_task<T: Send + 'static>(
        &self,
        step: Step,
        tasks: fn(&mut SaverState) -> &mut StepTasks<T>,
        work: impl Future<Output = Result<T, SaveError>> + Send + 'static,
    ) {
        let shared = self.shared.clone();
        shared.update(|state| {
            tasks(state).running.insert(step);
        });

        self.runtime().spawn(async move {
            // Use a nested task, so that a panic becomes an error and no waiter hangs.
            let result = tokio::spawn(work).await;
            let result =
                result.unwrap_or_else(|error| Err(SaveError::Background(error.to_string())));
            shared.update(|state| {
                tasks(state).running.remove(&step);
                match result {
                    Ok(result) => drop(tasks(state).results.insert(step, result)),
                    Err(error) => state.errors.push_back(error),
                }
            });
        });
    }
}

impl Drop for CheckpointSaver {
    fn drop(&mut self) {
        self.cancelled.store(true, Ordering::Relaxed);
        for runtime in self.runtimes.drain(..) {
            runtime.shutdown_background();
        }
    }
}

/// Lets a tensor be uploaded without a copy.
struct TensorBytes(Vec<f32>);

impl AsRef<[u8]> for TensorBytes {
    fn as_ref(&self) -> &[u8] {
        bytemuck::cast_slice(&self.0)
    }
}

/// Builds the manifest for the shards of all ranks. Fails if they do not cover every tensor.
pub(crate) fn build_manifest(
    options: &SaverOptions,
    writer_id: &str,
    step: Step,
    mut shards: Vec<ShardEntry>,
    info: ManifestInfo,
) -> Result<Manifest, SaveError> {
    shards.sort_by_key(|shard| shard.rank);
    let keep_finite = |(name, value): (String, f64)| value.is_finite().then_some((name, value));
    let manifest = Manifest {
        version: Manifest::required_version(&shards),
        job: options.job.clone(),
        step,
        generation: options.generation,
        world_size: options.world_size,
        lanes: info.lanes,
        fingerprint: info.fingerprint,
        data_digest: info.data_digest,
        spec_digest: info.spec_digest,
        metrics: info.metrics.into_iter().filter_map(keep_finite).collect(),
        samples: info.samples,
        writer: writer_id.to_owned(),
        shards,
    };

    manifest.validate().map_err(|problem| SaveError::Commit { step: step.0, problem })?;
    Ok(manifest)
}

/// Builds a small runtime. If `is_background`, its threads have lower priority than training.
fn build_runtime(is_background: bool) -> Result<Runtime, SaveError> {
    let mut builder = Builder::new_multi_thread();
    if is_background {
        builder.on_thread_start(lower_priority);
    }
    let result = builder.worker_threads(1).thread_name("checkpoint").enable_all().build();
    result.map_err(|error| SaveError::Background(error.to_string()))
}

/// Returns the keys of all shards that a checkpoint needs.
fn shard_keys(manifest: &Manifest) -> BTreeSet<String> {
    let own_keys = manifest.shards.iter().map(|shard| shard.key.as_str());
    own_keys.chain(manifest.referenced_keys()).map(str::to_owned).collect()
}

/// Returns a receiver that already holds `value`, to start a chain of tasks.
fn ready_receiver<T>(value: T) -> oneshot::Receiver<T> {
    let (sender, receiver) = oneshot::channel();
    // Cannot fail: the receiver exists.
    let _ = sender.send(value);
    receiver
}

/// The channels from a task's predecessor and to its successor.
type Handoff<T> = Option<(oneshot::Receiver<T>, oneshot::Sender<T>)>;

/// Appends a task to a sequential chain. The task receives a value from its predecessor and must
/// send one to its successor.
fn chain_handoff<T>(last: &mut Option<oneshot::Receiver<T>>) -> Handoff<T> {
    let previous = last.take()?;
    let (sender, receiver) = oneshot::channel();
    *last = Some(receiver);
    Some((previous, sender))
}

/// Waits for the predecessor's value. If that task was cancelled, yields an empty value. No tensor
/// then counts as reusable, so all are written again.
async fn await_handoff<T: Default>(handoff: Handoff<T>) -> (Option<T>, Option<oneshot::Sender<T>>) {
    match handoff {
        Some((previous, successor)) => (Some(previous.await.unwrap_or_default()), Some(successor)),
        None => (None, None),
    }
}
