//! Saves a rank's part of a checkpoint while training continues.
//!
//! The caller's thread only copies the state. Hashing, compression and upload run on the saver's own
//! threads, and their errors are returned by the next call. Shards are written first, each under a key
//! that no other write uses; the manifest is written when all shards are there, and only if there is
//! none yet. So a manifest always belongs to a complete checkpoint, whenever the process is killed.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use api::job::Compression;
use api::protocol::events::CheckpointFact;
use api::{Generation, Name, Rank, Step};
use bytes::{Bytes, BytesMut};
use sha2::{Digest, Sha256};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use crate::Dtype;
use crate::format::manifest::{Manifest, ManifestInfo, ShardEntry};
use crate::format::{self, FormatError, TensorEntry, TensorPiece, TensorSlice};
use crate::save::former::Former;
use crate::save::priority::lower_priority;
use crate::save::staging::{self, ARENAS_MAX, Staged};
use crate::save::write::{write_manifest, write_shard};
use store::upload::{Content, write_object, write_pieces};
use store::{Store, StoreError, keys, local, nonce};

/// Manifests that may be written at once; one more makes the caller wait. Each is small, and at most
/// two checkpoints are staged at a time.
const COMMITS_MAX: usize = 16;
/// How often a wait checks whether it should be abandoned.
const ABANDONED_POLL: Duration = Duration::from_millis(50);

/// Why a checkpoint or model was not saved.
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
        /// The step given.
        step: u64,
        /// The last one staged.
        last: u64,
    },
    /// The step was never staged or committed, or its result was returned before.
    #[error("nothing is being saved for step {0}")]
    UnknownStep(u64),
    /// The shards do not make a complete checkpoint.
    #[error("checkpoint at step {step} cannot be committed: {problem}")]
    Commit {
        /// The step.
        step: u64,
        /// What is wrong.
        problem: String,
    },
    /// Another writer committed this step of this generation.
    #[error(
        "`{0}` exists already and was written by another process: is this generation running twice?"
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
    /// The condition given to [`Saver::abandon_when`] ended a wait.
    #[error("the wait for the store was abandoned")]
    Abandoned,
}

impl SaveError {
    /// Whether saving again may succeed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Store(error) => error.is_retryable(),
            Self::Background(_) | Self::Abandoned => true,
            _ => false,
        }
    }
}

/// Whose checkpoints a saver writes, and how.
#[derive(Clone, Debug)]
pub struct SaverOptions {
    /// The job.
    pub job: Name,
    /// The gang's generation, which is part of every key.
    pub generation: Generation,
    /// This rank.
    pub rank: Rank,
    /// Ranks in the gang.
    pub world_size: u32,
    /// Compression of shards.
    pub compression: Compression,
    /// Refer to tensors that have not changed since the checkpoint before instead of writing them
    /// again. Every staged step must then be committed, in order.
    pub incremental: bool,
}

/// Saves the checkpoints of one rank. Its methods block and must not be called from async code.
/// Dropping it without [`finish`](Saver::finish) cancels what is still being written.
pub struct Saver {
    options: Arc<SaverOptions>,
    store: Store,
    writer: Arc<str>,
    last_staged: Option<Step>,
    /// What the previous shard holds, from the task that writes it. Only for incremental checkpoints.
    former: Option<oneshot::Receiver<Former>>,
    /// Keys of all shards of the previous checkpoint, from the task that commits it. Only for
    /// incremental checkpoints.
    known: Option<oneshot::Receiver<BTreeSet<String>>>,
    shared: Arc<Shared>,
    /// New tasks run on the last one.
    runtimes: Vec<Runtime>,
    /// Set when the saver is dropped.
    unwanted: Arc<AtomicBool>,
}

/// What the background tasks and the caller share.
#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    is_abandoned: OnceLock<IsAbandoned>,
}

/// Takes how long a wait has lasted and returns whether to abandon it.
type IsAbandoned = Box<dyn Fn(Duration) -> bool + Send + Sync>;

#[derive(Default)]
struct State {
    /// Memory for further copies. With the copies being written, there are at most [`ARENAS_MAX`].
    arenas: Vec<BytesMut>,
    /// Whether the first arena is being allocated. A copy waits for it, because another one would double the memory.
    is_reserving: bool,
    shards: Tasks<ShardEntry>,
    manifests: Tasks<CheckpointFact>,
    errors: VecDeque<SaveError>,
}

/// Background tasks of one kind, and the results that were not returned yet.
struct Tasks<T> {
    running: BTreeSet<Step>,
    done: BTreeMap<Step, T>,
}

impl<T> Default for Tasks<T> {
    fn default() -> Self {
        Self { running: BTreeSet::new(), done: BTreeMap::new() }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // No change of the state is left half done by a panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until `ready` returns something, or until there is an error of a background task.
    fn wait<T>(&self, mut ready: impl FnMut(&mut State) -> Option<T>) -> Result<T, SaveError> {
        let begun = Instant::now();
        let mut state = self.lock();
        loop {
            if let Some(found) = ready(&mut state) {
                return Ok(found);
            }
            if let Some(error) = state.errors.pop_front() {
                return Err(error);
            }
            if self.is_abandoned.get().is_some_and(|is_abandoned| is_abandoned(begun.elapsed())) {
                return Err(SaveError::Abandoned);
            }
            let waited = self.changed.wait_timeout(state, ABANDONED_POLL);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Waits for the result of a task.
    fn wait_for<T>(
        &self,
        step: Step,
        tasks: fn(&mut State) -> &mut Tasks<T>,
    ) -> Result<T, SaveError> {
        self.wait(|state| match tasks(state).done.remove(&step) {
            Some(done) => Some(Ok(done)),
            None if tasks(state).running.contains(&step) || !state.errors.is_empty() => None,
            None => Some(Err(SaveError::UnknownStep(step.0))),
        })?
    }

    /// Waits as long as the condition holds. Errors of background tasks are left for the next call.
    fn wait_while(&self, condition: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let waited = self.changed.wait_while(self.lock(), |state| condition(state));
        waited.unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.lock());
        self.changed.notify_all();
    }

    fn next_error(&self) -> Result<(), SaveError> {
        self.lock().errors.pop_front().map_or(Ok(()), Err)
    }
}

impl Saver {
    /// Starts the background threads. Sends no request to the store.
    pub fn with_store(store: Store, options: SaverOptions) -> Result<Self, SaveError> {
        if options.rank.0 >= options.world_size {
            let (rank, size) = (options.rank, options.world_size);
            return Err(SaveError::Background(format!("{rank} is not of a world size of {size}")));
        }
        if let Some(folder) = store.folder() {
            let checkpoints = folder.join(keys::checkpoints(&options.job));
            local::clean_superseded(&checkpoints, options.generation);
        }
        let incremental = options.incremental;
        Ok(Self {
            options: Arc::new(options),
            store,
            writer: nonce().into(),
            last_staged: None,
            former: incremental.then(|| ready(Former::default())),
            known: incremental.then(|| ready(BTreeSet::new())),
            shared: Arc::default(),
            runtimes: vec![runtime(true)?],
            unwanted: Arc::default(),
        })
    }

    /// Training has ended, so further tasks run with normal priority.
    pub fn hurry(&mut self) -> Result<(), SaveError> {
        // A thread's priority cannot be raised again, so this takes new threads.
        if self.runtimes.len() == 1 {
            self.runtimes.push(runtime(false)?);
        }
        Ok(())
    }

    /// Lets incremental checkpoints refer to this one, from which the job was restored. Must be called
    /// before anything is staged.
    pub fn base_on(&mut self, manifest: &Manifest) {
        if self.options.incremental && self.last_staged.is_none() {
            self.former = Some(ready(Former::of(&manifest.shards)));
            self.known = Some(ready(keys_of(manifest)));
        }
    }

    /// Allocates memory for `bytes` of tensors in the background, so that the first copy is as fast as
    /// the later ones.
    pub fn reserve(&self, bytes: usize) {
        let shared = self.shared.clone();
        shared.update(|state| state.is_reserving = true);
        self.runtime().spawn_blocking(move || {
            let arena = staging::provided(bytes);
            shared.update(|state| {
                state.is_reserving = false;
                if state.arenas.is_empty() && state.shards.running.is_empty() {
                    state.arenas.push(arena);
                }
            });
        });
    }

    /// Lets waits for the store end early, with [`SaveError::Abandoned`]. `is_abandoned` is called
    /// repeatedly with the duration of the wait so far and returns whether to end it. Writes continue
    /// anyway. Only the first call has an effect.
    pub fn abandon_when(
        &mut self,
        is_abandoned: impl Fn(Duration) -> bool + Send + Sync + 'static,
    ) {
        let _ = self.shared.is_abandoned.set(Box::new(is_abandoned));
    }

    /// Copies this rank's tensors; the shard is written in the background. If two copies are still
    /// being written, it waits for one of them, so that a slow store does not fill the memory. Returns
    /// how long it waited. `step` must be larger than the last one staged.
    pub fn stage(
        &mut self,
        step: Step,
        tensors: &[TensorSlice<'_>],
    ) -> Result<Duration, SaveError> {
        let pieces: Vec<TensorPiece<'_>> = tensors.iter().map(TensorPiece::from).collect();
        self.stage_pieces(step, &pieces)
    }

    /// The same for parts of tensors. The pieces of all ranks together must make whole tensors. Pieces
    /// that several ranks hold need be given by only one of them. Empty pieces are left out.
    pub fn stage_pieces(
        &mut self,
        step: Step,
        pieces: &[TensorPiece<'_>],
    ) -> Result<Duration, SaveError> {
        self.shared.next_error()?;
        if let Some(last) = self.last_staged.filter(|last| step <= *last) {
            return Err(SaveError::StepOrder { step: step.0, last: last.0 });
        }
        let begun = Instant::now();
        let arena = self.shared.wait(|state| {
            let is_free = !state.is_reserving && state.shards.running.len() < ARENAS_MAX;
            is_free.then(|| state.arenas.pop().unwrap_or_default())
        })?;
        let waited = begun.elapsed();
        // Parts of a compressed shard cannot be read, so it needs no checksums for them.
        let with_checks = self.options.compression == Compression::None;
        let mut staged = Staged::copy(pieces, arena, with_checks)?;
        self.last_staged = Some(step);
        let (store, options, writer) =
            (self.store.clone(), self.options.clone(), self.writer.clone());
        let (shared, unwanted) = (self.shared.clone(), self.unwanted.clone());
        let former = next_in_turn(&mut self.former);
        self.run(step, |state| &mut state.shards, async move {
            let (former, next) = received(former).await;
            let known = former.as_ref();
            let written =
                write_shard(&store, &options, &writer, step, &mut staged, known, unwanted).await;
            if let Some(next) = next {
                let held = written.as_ref().map(|entry| Former::of(std::slice::from_ref(entry)));
                // The receiver is gone if the saver was dropped.
                let _ = next.send(held.ok().or(former).unwrap_or_default());
            }
            shared.update(|state| state.arenas.push(staged.into_arena()));
            written
        });
        Ok(waited)
    }

    /// Shards written since the last call, by step.
    pub fn poll_shards(&mut self) -> Result<Vec<(Step, ShardEntry)>, SaveError> {
        self.shared.next_error()?;
        Ok(std::mem::take(&mut self.shared.lock().shards.done).into_iter().collect())
    }

    /// Waits until the shard of a staged step is written.
    pub fn wait_shard(&mut self, step: Step) -> Result<ShardEntry, SaveError> {
        self.shared.wait_for(step, |state| &mut state.shards)
    }

    /// Writes the manifest in the background. Only rank 0 calls this, when every rank has written its
    /// shard. The result is returned by [`poll_committed`](Self::poll_committed), or as an error by any
    /// call.
    pub fn commit(&mut self, step: Step, shards: Vec<ShardEntry>, info: ManifestInfo) {
        let manifest = manifest_of(&self.options, &self.writer, step, shards, info);
        drop(self.shared.wait_while(|state| state.manifests.running.len() >= COMMITS_MAX));
        let store = self.store.clone();
        let known = next_in_turn(&mut self.known);
        self.run(step, |state| &mut state.manifests, async move {
            let (known, next) = received(known).await;
            let mut known = known.unwrap_or_default();
            let written = async {
                let manifest = manifest?;
                let fact = write_manifest(&store, &manifest, &known).await?;
                Ok((fact, keys_of(&manifest)))
            };
            let written = written.await.map(|(fact, keys)| {
                known = keys;
                fact
            });
            // The receiver is gone if the saver was dropped.
            let _ = next.map(|next| next.send(known));
            written
        });
    }

    /// Checkpoints whose manifest was written since the last call.
    pub fn poll_committed(&mut self) -> Result<Vec<CheckpointFact>, SaveError> {
        self.shared.next_error()?;
        Ok(std::mem::take(&mut self.shared.lock().manifests.done).into_values().collect())
    }

    /// Waits until the manifest of a step is written.
    pub fn wait_committed(&mut self, step: Step) -> Result<CheckpointFact, SaveError> {
        self.shared.wait_for(step, |state| &mut state.manifests)
    }

    /// Fails if the folder [`keys::model`] has a finished model. A generation writes at most one, so another cluster wrote
    /// it, or this one before it was restored from a backup.
    pub fn check_model_absent(&self) -> Result<(), SaveError> {
        let folder = keys::model(&self.options.job, self.options.generation);
        let descriptor_key = format!("{folder}/{}", keys::MODEL_DESCRIPTOR);
        let lookup = store::retry(self.store.patience, || self.store.size(&descriptor_key));

        match self.runtime().block_on(lookup) {
            Ok(_) => Err(SaveError::ModelExists(folder)),
            // S3 answers 403 for a missing object if the caller may not list the bucket.
            Err(StoreError::NotFound { .. } | StoreError::Denied { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the finished model to the folder [`keys::model`] and waits until that is done. Returns
    /// the folder's key, and SHA-256 (hex) and size of the weights.
    ///
    /// `tensors` are names and shapes. `read` returns the elements of the one with an index, or nothing to give up. It
    /// is asked for one after another, and again if the upload is repeated: the model need not fit into memory.
    pub fn put_model(
        &mut self,
        tensors: &[(&str, &[usize])],
        read: impl Fn(usize) -> Option<Vec<f32>>,
        descriptor_json: &[u8],
    ) -> Result<(String, String, u64), SaveError> {
        self.shared.next_error()?;
        self.hurry()?;
        let mut order: Vec<usize> = (0..tensors.len()).collect();
        order.sort_by_key(|index| tensors[*index].0);
        let entry = |index: &usize| {
            let (name, shape) = tensors[*index];
            let shape: Vec<u64> = shape.iter().map(|extent| *extent as u64).collect();
            TensorEntry::new(name, Dtype::F32, &shape, None)
        };
        let (header, entries) = format::layout(order.iter().map(entry).collect())?;
        let bytes = header.len() as u64 + entries.iter().map(|entry| entry.bytes).sum::<u64>();
        let hasher = RefCell::new(Sha256::new());
        let pieces = || {
            hasher.replace(Sha256::new_with_prefix(&header));
            let tensors = order.iter().zip(&entries).map(|(index, entry)| {
                let values =
                    read(*index).filter(|values| size_of_val(&values[..]) as u64 == entry.bytes);
                let missing = || StoreError::Host {
                    path: entry.name.clone(),
                    problem: "its elements are missing".into(),
                };
                let piece =
                    Bytes::copy_from_slice(bytemuck::cast_slice(&values.ok_or_else(missing)?));
                hasher.borrow_mut().update(&piece);
                Ok(piece)
            });
            std::iter::once(Ok(Bytes::copy_from_slice(&header))).chain(tensors)
        };
        let folder = keys::model(&self.options.job, self.options.generation);
        let descriptor = Content::of(vec![Bytes::copy_from_slice(descriptor_json)]);
        let weights_key = format!("{folder}/{}", keys::MODEL_WEIGHTS);
        let descriptor_key = format!("{folder}/{}", keys::MODEL_DESCRIPTOR);
        let store = &self.store;
        self.runtime().block_on(async {
            store.check_key_once().await?;
            write_pieces(store, &weights_key, bytes, pieces).await?;
            write_object(store, &descriptor_key, &descriptor, Compression::None).await
        })?;
        Ok((folder, api::hex(hasher.into_inner().finalize()), bytes))
    }

    /// The store, and the runtime on which other work with it can run.
    pub fn access(&self) -> (&Store, &Runtime) {
        (&self.store, self.runtime())
    }

    /// Waits for all background tasks and returns the first error that no call has returned yet.
    pub fn finish(self) -> Result<(), SaveError> {
        let is_busy =
            |state: &State| !state.shards.running.is_empty() || !state.manifests.running.is_empty();
        self.shared.wait_while(is_busy).errors.pop_front().map_or(Ok(()), Err)
    }

    fn runtime(&self) -> &Runtime {
        &self.runtimes[self.runtimes.len() - 1]
    }

    /// Runs a task in the background and keeps its result.
    fn run<T: Send + 'static>(
        &self,
        step: Step,
        tasks: fn(&mut State) -> &mut Tasks<T>,
        work: impl Future<Output = Result<T, SaveError>> + Send + 'static,
    ) {
        let shared = self.shared.clone();
        shared.update(|state| {
            tasks(state).running.insert(step);
        });
        self.runtime().spawn(async move {
            // In a task of its own, so that a panic becomes an error and nobody waits forever.
            let done = tokio::spawn(work).await;
            let done = done.unwrap_or_else(|error| Err(SaveError::Background(error.to_string())));
            shared.update(|state| {
                tasks(state).running.remove(&step);
                match done {
                    Ok(done) => drop(tasks(state).done.insert(step, done)),
                    Err(error) => state.errors.push_back(error),
                }
            });
        });
    }
}

impl Drop for Saver {
    fn drop(&mut self) {
        self.unwanted.store(true, Ordering::Relaxed);
        for runtime in self.runtimes.drain(..) {
            runtime.shutdown_background();
        }
    }
}

/// The manifest for the shards of all ranks, if they make whole tensors.
pub(crate) fn manifest_of(
    options: &SaverOptions,
    writer: &str,
    step: Step,
    mut shards: Vec<ShardEntry>,
    info: ManifestInfo,
) -> Result<Manifest, SaveError> {
    shards.sort_by_key(|shard| shard.rank);
    let finite = |(name, value): (String, f64)| value.is_finite().then_some((name, value));
    let manifest = Manifest {
        version: Manifest::version_of(&shards),
        job: options.job.clone(),
        step,
        generation: options.generation,
        world_size: options.world_size,
        lanes: info.lanes,
        fingerprint: info.fingerprint,
        data_digest: info.data_digest,
        spec_digest: info.spec_digest,
        metrics: info.metrics.into_iter().filter_map(finite).collect(),
        samples: info.samples,
        writer: writer.to_owned(),
        shards,
    };
    manifest.validate().map_err(|problem| SaveError::Commit { step: step.0, problem })?;
    Ok(manifest)
}

/// A runtime with few threads, which have a lower priority than training if `is_background`.
fn runtime(is_background: bool) -> Result<Runtime, SaveError> {
    let mut builder = Builder::new_multi_thread();
    if is_background {
        builder.on_thread_start(lower_priority);
    }
    let built = builder.worker_threads(1).thread_name("checkpoint").enable_all().build();
    built.map_err(|error| SaveError::Background(error.to_string()))
}

/// Every shard that a checkpoint needs.
fn keys_of(manifest: &Manifest) -> BTreeSet<String> {
    manifest.objects().into_iter().map(|shard| shard.key).collect()
}

/// A value for the first of several tasks that run in turn.
fn ready<T>(value: T) -> oneshot::Receiver<T> {
    let (sender, receiver) = oneshot::channel();
    // Cannot fail: the receiver exists.
    let _ = sender.send(value);
    receiver
}

/// What connects a task to the one before it and the one after it.
type Turn<T> = Option<(oneshot::Receiver<T>, oneshot::Sender<T>)>;

/// Adds a task to those that run in turn: it receives a value from the task before and must send one to
/// the task after it.
fn next_in_turn<T>(last: &mut Option<oneshot::Receiver<T>>) -> Turn<T> {
    let previous = last.take()?;
    let (sender, receiver) = oneshot::channel();
    *last = Some(receiver);
    Some((previous, sender))
}

/// Waits for the task before. If that was cancelled, the value is empty, and everything is written
/// again.
async fn received<T: Default>(turn: Turn<T>) -> (Option<T>, Option<oneshot::Sender<T>>) {
    match turn {
        Some((previous, next)) => (Some(previous.await.unwrap_or_default()), Some(next)),
        None => (None, None),
    }
}
