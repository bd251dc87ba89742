//! Carries out the model cache's decisions, and leases models to requests. A lease keeps a model
//! loaded while a request uses it. The *shared process* is the Python fork server or model server
//! that hosts the models.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::display;
use api::lock;
use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::cache::{CacheAction, Footprint, ModelCache, ModelKey};
use super::failure::ModelLoadError;
use super::runner::{ModelInstance, ModelRunner};
use super::source::{ModelArtifact, ModelSource, disk_limit_error};
use crate::container::ReplicaContext;

/// How often recently used models are measured again.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// One twentieth of the available memory is held back, because models can grow between two
/// measurements.
const HEADROOM_DIVISOR: u64 = 20;
/// How long an oversized model is rejected without trying to load it again. Attempts are costly,
/// because each evicts the other models.
const REJECTION_TTL: Duration = Duration::from_secs(60);

type Waiter = oneshot::Sender<Result<ModelLease, ModelLoadError>>;

/// The models of a replica.
pub(super) struct ModelManager {
    pub(super) source: ModelSource,
    pub(super) runner: ModelRunner,
    pub(super) context: ReplicaContext,
    /// Contains one subfolder per model.
    folder: PathBuf,
    /// Covers the shared process and all its models.
    memory_limit: u64,
    runtime: Handle,
    state: Mutex<ManagerState>,
}

struct ManagerState {
    cache: ModelCache<Waiter>,
    /// The artifact and the size on disk for each cache key.
    artifacts: HashMap<ModelKey, (ModelArtifact, u64)>,
    loaded_models: HashMap<ModelKey, Arc<ResidentModel>>,
    rejections: HashMap<ModelKey, (Instant, ModelLoadError)>,
}

/// A model in memory.
pub(super) struct ResidentModel {
    pub(super) artifact: ModelArtifact,
    pub(super) instance: ModelInstance,
    has_served: AtomicBool,
    /// Whether the model has been used since it was last measured.
    was_used: AtomicBool,
}

/// Keeps a model in memory.
pub(super) struct ModelLease {
    manager: Arc<ModelManager>,
    pub(super) model: Arc<ResidentModel>,
}

/// A lease, or a channel that delivers it once the model has loaded.
pub(super) enum LeaseStatus {
    Ready(ModelLease),
    Pending(oneshot::Receiver<Result<ModelLease, ModelLoadError>>),
}

impl ModelLease {
    /// Measures the model after its first response, which reveals its real memory use.
    pub(super) fn record_success(&self) {
        if !self.model.has_served.swap(true, Ordering::Relaxed) {
            let manager = Arc::clone(&self.manager);
            let model = Arc::clone(&self.model);
            self.manager.runtime.spawn_blocking(move || manager.measure(&[model]));
        }
    }

    /// Checks at once whether the model has exited, so that the client's next request does not
    /// reach it.
    pub(super) fn record_failure(&self) {
        if let Some(reason) = self.model.instance.wait_for_exit().now_or_never() {
            self.manager.mark_exited(&self.model, &reason);
        }
    }
}

impl Drop for ModelLease {
    fn drop(&mut self) {
        self.model.was_used.store(true, Ordering::Relaxed);
        let may_have_actions = lock(&self.manager.state).cache.release(&self.model.artifact.key);
        if may_have_actions {
            self.manager.update(|_| ());
        }
    }
}

impl ModelManager {
    pub(super) fn start(
        source: ModelSource,
        runner: ModelRunner,
        context: ReplicaContext,
        folder: PathBuf,
        limit: Footprint,
    ) -> Arc<Self> {
        let max_concurrent_loads = match runner {
            // A model's memory is measured as the server's growth, so loads must not overlap.
            ModelRunner::Server(..) => 1,
            ModelRunner::Python(_) => {
                std::thread::available_parallelism().map_or(1, usize::from).max(8)
            }
        };

        let budget =
            Footprint { memory: model_memory_budget(limit.memory, runner.base_memory()), ..limit };
        let (artifacts, loaded_models, rejections) = Default::default();
        let state = Mutex::new(ManagerState {
            cache: ModelCache::new(budget, max_concurrent_loads),
            artifacts,
            loaded_models,
            rejections,
        });

        let memory_limit = limit.memory;
        let runtime = Handle::current();
        let manager =
            Arc::new(Self { source, runner, context, folder, memory_limit, runtime, state });
        tokio::spawn(Arc::clone(&manager).monitor());
        manager
    }

    /// Requests a model, which is loaded even if the client disconnects. Returns `None` if it is
    /// not ready and `may_wait` is false.
    pub(super) fn request_lease(
        self: &Arc<Self>,
        artifact: ModelArtifact,
        may_wait: bool,
    ) -> Result<Option<LeaseStatus>, ModelLoadError> {
        let mut state = lock(&self.state);
        if let Some(model) = state.loaded_models.get(&artifact.key).cloned()
            && state.cache.try_acquire(&artifact.key)
        {
            return Ok(Some(LeaseStatus::Ready(ModelLease { manager: Arc::clone(self), model })));
        }

        if let Some((_, failure)) = state.rejections.get(&artifact.key) {
            return Err(failure.clone());
        }
        if artifact.bytes > state.cache.limit().disk {
            return Err(disk_limit_error(&artifact.name, state.cache.limit().disk));
        }
        if !may_wait {
            return Ok(None);
        }

        let (waiter, lease_receiver) = oneshot::channel();
        state.cache.add_waiter(artifact.key, artifact.bytes, waiter);
        state.artifacts.entry(artifact.key).or_insert((artifact, 0));
        drop(state);

        self.update(|_| ());
        Ok(Some(LeaseStatus::Pending(lease_receiver)))
    }

    /// Updates the state, and starts the cache actions that result.
    fn update<T>(self: &Arc<Self>, update: impl FnOnce(&mut ManagerState) -> T) -> T {
        let mut state = lock(&self.state);
        let result = update(&mut state);

        let mut grants = Vec::new();
        for action in state.cache.next_actions() {
            let manager = Arc::clone(self);
            match action {
                CacheAction::Serve(key, waiters) => {
                    grants.extend(
                        state.loaded_models.get(&key).cloned().map(|model| (model, waiters)),
                    );
                }
                CacheAction::Load { key, has_files } => {
                    if let Some((artifact, disk_bytes)) = state.artifacts.get(&key).cloned() {
                        self.runtime.spawn(manager.load(artifact, has_files.then_some(disk_bytes)));
                    }
                }
                CacheAction::Unload(key) => {
                    if let Some(model) = state.loaded_models.remove(&key) {
                        self.runtime.spawn(manager.unload(model));
                    }
                }
                CacheAction::Delete(key) => drop(self.runtime.spawn(manager.evict_from_disk(key))),
            }
        }

        // Unlock before granting leases. If a client has disconnected, its lease is dropped at
        // once, and dropping a lease takes this lock.
        drop(state);
        for (model, waiters) in grants {
            self.grant_leases(&model, waiters);
        }
        result
    }

    fn grant_leases(self: &Arc<Self>, model: &Arc<ResidentModel>, waiters: Vec<Waiter>) {
        for waiter in waiters {
            drop(
                waiter.send(Ok(ModelLease { manager: Arc::clone(self), model: Arc::clone(model) })),
            );
        }
    }

    fn model_folder(&self, key: &ModelKey) -> PathBuf {
        self.folder.join(api::hex(key))
    }

    async fn delete_files(&self, key: &ModelKey) {
        let folder = self.model_folder(key);
        if let Err(error) = tokio::fs::remove_dir_all(&folder).await
            && folder.exists()
        {
            eprintln!("cluster: cannot delete {}: {error}", folder.display());
        }
    }

    async fn evict_from_disk(self: Arc<Self>, key: ModelKey) {
        self.delete_files(&key).await;
        self.update(|state| state.cache.on_deleted(&key));
    }

    /// Loads a model. `disk_bytes` is set if its files are already on disk.
    async fn load(self: Arc<Self>, artifact: ModelArtifact, disk_bytes: Option<u64>) {
        let key = artifact.key;
        let failure = match self.try_load(&artifact, disk_bytes).await {
            Ok(instance) => return self.serve_until_exit(artifact, instance).await,
            Err(ModelLoadError::ContainerFull(_))
                if self.update(|state| state.cache.on_out_of_memory(&key)) =>
            {
                return;
            }
            Err(failure) => failure,
        };

        eprintln!("cluster: {failure}");
        self.delete_files(&key).await;
        let waiters = self.update(|state| {
            if matches!(failure, ModelLoadError::TooLarge(_) | ModelLoadError::ContainerFull(_)) {
                state.rejections.insert(key, (Instant::now(), failure.clone()));
            }
            state.cache.on_load_failed(&key)
        });

        for waiter in waiters {
            drop(waiter.send(Err(failure.clone())));
        }
    }

    async fn try_load(
        self: &Arc<Self>,
        artifact: &ModelArtifact,
        disk_bytes: Option<u64>,
    ) -> Result<ModelInstance, ModelLoadError> {
        let key = &artifact.key;
        let metrics = &self.context.metrics;
        let folder = self.model_folder(&artifact.key);
        let disk_bytes = match disk_bytes {
            Some(disk_bytes) => disk_bytes,
            None => {
                let started_at = Instant::now();
                let limit = lock(&self.state).cache.limit().disk;
                let disk_bytes = self.source.fetch(artifact, &folder, limit).await?;
                metrics.observe_duration("models:download", started_at.elapsed());
                self.update(|state| {
                    state.artifacts.insert(*key, (artifact.clone(), disk_bytes));
                    state.cache.on_fetched(key, disk_bytes);
                });
                disk_bytes
            }
        };

        let on_memory = |memory| self.reserve_memory(artifact, memory);
        loop {
            let started_at = Instant::now();
            let base_memory = self.runner.base_memory();
            match self.runner.load(artifact, &folder, disk_bytes, &self.context, &on_memory).await {
                // The shared process grew by over 1 MiB, because it imported the model's libraries.
                // Retry, since the model now needs less private memory.
                Err(ModelLoadError::TooLarge(_))
                    if self.runner.base_memory() > base_memory + (1 << 20) => {}
                Err(failure) => return Err(failure),
                Ok(instance) => {
                    metrics.observe_duration("models:load", started_at.elapsed());
                    return Ok(instance);
                }
            }
        }
    }

    /// Reserves memory for a loading model, or rejects it if it cannot fit.
    fn reserve_memory(
        self: &Arc<Self>,
        artifact: &ModelArtifact,
        memory: u64,
    ) -> Result<(), ModelLoadError> {
        let budget = model_memory_budget(self.memory_limit, self.runner.base_memory());
        if memory > budget {
            let [memory, budget, limit] =
                [memory, budget, self.memory_limit].map(display::format_bytes);
            return Err(ModelLoadError::TooLarge(format!(
                "model `{}` does not fit: it needs at least {memory} of memory, but models can \
                 only use {budget} of the replica's {limit}; raise --model-memory, or choose a \
                 larger instance type",
                artifact.name
            )));
        }

        self.update(|state| {
            state.cache.set_memory_limit(budget);
            // `false`: the model has not served a request yet.
            state.cache.on_measured(&artifact.key, memory, false);
        });
        Ok(())
    }

    /// Leases a newly loaded model to its waiters, then waits for it to exit.
    async fn serve_until_exit(self: &Arc<Self>, artifact: ModelArtifact, instance: ModelInstance) {
        let key = artifact.key;
        let (has_served, was_used) = Default::default();
        let model = Arc::new(ResidentModel { artifact, instance, has_served, was_used });
        let waiters = self.update(|state| {
            state.loaded_models.insert(key, Arc::clone(&model));
            state.cache.on_loaded(&key)
        });

        self.grant_leases(&model, waiters);
        self.mark_exited(&model, &model.instance.wait_for_exit().await);
    }

    /// Records that a model can no longer serve. Does nothing if it was unloaded on purpose.
    fn mark_exited(self: &Arc<Self>, model: &Arc<ResidentModel>, reason: &str) {
        if self
            .update(|state| state.is_current(model) && state.cache.on_exited(&model.artifact.key))
        {
            eprintln!("cluster: model `{}`: {reason}", model.artifact.name);
        }
    }

    async fn unload(self: Arc<Self>, model: Arc<ResidentModel>) {
        let started_at = Instant::now();
        let key = model.artifact.key;
        let metrics = &self.context.metrics;
        self.runner.unload(&model.instance).await;
        drop(model);
        metrics.observe_duration("models:unload", started_at.elapsed());
        self.update(|state| state.cache.on_unloaded(&key));
    }

    /// Reports these models' current memory use to the cache. Blocks the thread.
    fn measure(self: &Arc<Self>, resident_models: &[Arc<ResidentModel>]) {
        let measurements: Vec<_> =
            resident_models.iter().map(|model| (model, model.instance.memory())).collect();
        let base_memory = self.runner.base_memory();

        self.update(|state| {
            state.cache.set_memory_limit(model_memory_budget(self.memory_limit, base_memory));
            for (model, memory) in measurements {
                if memory > 0 && state.is_current(model) {
                    let has_served = model.has_served.load(Ordering::Relaxed);
                    state.cache.on_measured(&model.artifact.key, memory, has_served);
                }
            }
        });
    }

    /// Periodically measures recently used models, prunes stale state and updates metrics.
    async fn monitor(self: Arc<Self>) {
        loop {
            let started_at = Instant::now();
            let manager = Arc::clone(&self);
            let was_used =
                |model: &&Arc<ResidentModel>| model.was_used.swap(false, Ordering::Relaxed);
            let used_models: Vec<_> =
                lock(&self.state).loaded_models.values().filter(was_used).cloned().collect();
            let _ = tokio::task::spawn_blocking(move || manager.measure(&used_models)).await;
            self.prune_and_report();
            // Sleep at least 20 times as long as measuring took, so that hundreds of busy models do
            // not occupy a core.
            tokio::time::sleep(MEASURE_INTERVAL.max(started_at.elapsed() * 20)).await;
        }
    }

    fn prune_and_report(&self) {
        let base_memory = self.runner.base_memory();
        let ManagerState { cache, artifacts, loaded_models, rejections } = &mut *lock(&self.state);
        cache.retain_waiters(|waiter| !waiter.is_closed());
        artifacts.retain(|key, _| cache.contains(key));
        rejections.retain(|_, (rejected_at, _)| rejected_at.elapsed() < REJECTION_TTL);
        self.source.retain(|key| cache.contains(key));

        let metrics = &self.context.metrics;
        let total = cache.total();
        metrics.set_gauge("models:loaded", loaded_models.len() as f64);
        metrics.set_gauge("models:memory", (base_memory + total.memory) as f64);
        metrics.set_gauge("models:memory_limit", self.memory_limit as f64);
        metrics.set_gauge("models:disk", total.disk as f64);
    }
}

impl ManagerState {
    /// Returns whether this instance is still the loaded model for its key.
    fn is_current(&self, model: &Arc<ResidentModel>) -> bool {
        self.loaded_models
            .get(&model.artifact.key)
            .is_some_and(|current| Arc::ptr_eq(current, model))
    }
}

/// Returns the memory available to models. `base_memory` is used by the shared process.
pub(super) fn model_memory_budget(limit: u64, base_memory: u64) -> u64 {
    let available = limit.saturating_sub(base_memory);
    available - available / HEADROOM_DIVISOR
}
