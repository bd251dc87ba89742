//! Does what the cache decides, and gives requests their models.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::lock;
use api::shown;
use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::cache::{Action, Cache, Key, Size};
use super::failure::Failure;
use super::runner::{Loaded, Runner};
use super::source::{Found, Source, no_disk};
use crate::container::Around;

/// How often the models that have answered are measured again.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// The part of the memory that is left for what models grow by between two measurements.
const SPARE_PART: u64 = 20;
/// How long a model that does not fit is refused without another attempt. Each one unloads the others.
const REFUSAL_TIME: Duration = Duration::from_secs(60);

type Waiter = oneshot::Sender<Result<Lease, Failure>>;

/// The models of a replica.
pub(super) struct Models {
    pub(super) source: Source,
    pub(super) runner: Runner,
    pub(super) around: Around,
    /// It has a folder for each model.
    folder: PathBuf,
    /// For the program and its models together.
    memory: u64,
    runtime: Handle,
    state: Mutex<State>,
}

struct State {
    cache: Cache<Waiter>,
    /// What the keys in the cache stand for, and the bytes of their files.
    known: HashMap<Key, (Found, u64)>,
    loaded: HashMap<Key, Arc<Model>>,
    refused: HashMap<Key, (Instant, Failure)>,
}

/// A model in memory.
pub(super) struct Model {
    pub(super) found: Found,
    pub(super) loaded: Loaded,
    has_answered: AtomicBool,
    /// Since it was last measured.
    is_used: AtomicBool,
}

/// Keeps a model in memory.
pub(super) struct Lease {
    models: Arc<Models>,
    pub(super) model: Arc<Model>,
}

/// What a request gets at once.
pub(super) enum Claim {
    Ready(Lease),
    Later(oneshot::Receiver<Result<Lease, Failure>>),
}

impl Lease {
    /// The first answer shows what a model really needs.
    pub(super) fn has_answered(&self) {
        if !self.model.has_answered.swap(true, Ordering::Relaxed) {
            let (models, model) = (Arc::clone(&self.models), Arc::clone(&self.model));
            self.models.runtime.spawn_blocking(move || models.measure(&[model]));
        }
    }

    /// If the model has ended, the caller's next request must not get it again.
    pub(super) fn has_failed(&self) {
        if let Some(why) = self.model.loaded.ended().now_or_never() {
            self.models.end(&self.model, &why);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.model.is_used.store(true, Ordering::Relaxed);
        let has_news = lock(&self.models.state).cache.release(&self.model.found.key);
        if has_news {
            self.models.change(|_| ());
        }
    }
}

impl Models {
    pub(super) fn start(
        (source, runner): (Source, Runner),
        around: Around,
        folder: PathBuf,
        limit: Size,
    ) -> Arc<Self> {
        let loads_max = match runner {
            Runner::Server(..) => 1,
            Runner::Python(_) => std::thread::available_parallelism().map_or(1, usize::from).max(8),
        };
        let room = Size { memory: room(limit.memory, runner.base()), ..limit };
        let (known, loaded, refused) = Default::default();
        let state =
            Mutex::new(State { cache: Cache::new(room, loads_max), known, loaded, refused });
        let (memory, runtime) = (limit.memory, Handle::current());
        let models = Arc::new(Self { source, runner, around, folder, memory, runtime, state });
        tokio::spawn(Arc::clone(&models).watch());
        models
    }

    /// Asks for a model. It is loaded even if the caller leaves. `None`: it is not ready, and the request must not wait.
    pub(super) fn claim(
        self: &Arc<Self>,
        found: Found,
        may_wait: bool,
    ) -> Result<Option<Claim>, Failure> {
        let mut state = lock(&self.state);
        if let Some(model) = state.loaded.get(&found.key).cloned()
            && state.cache.hit(&found.key)
        {
            return Ok(Some(Claim::Ready(Lease { models: Arc::clone(self), model })));
        }
        if let Some((_, failure)) = state.refused.get(&found.key) {
            return Err(failure.clone());
        }
        if found.bytes > state.cache.limit().disk {
            return Err(no_disk(&found.name, state.cache.limit().disk));
        }
        if !may_wait {
            return Ok(None);
        }
        let (waiter, lease) = oneshot::channel();
        state.cache.wait(found.key, found.bytes, waiter);
        state.known.entry(found.key).or_insert((found, 0));
        drop(state);
        self.change(|_| ());
        Ok(Some(Claim::Later(lease)))
    }

    /// Tells the cache something, and begins what follows from that.
    fn change<T>(self: &Arc<Self>, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = lock(&self.state);
        let result = change(&mut state);
        let mut served = Vec::new();
        for action in state.cache.decide() {
            let models = Arc::clone(self);
            match action {
                Action::Serve(key, waiters) => {
                    served.extend(state.loaded.get(&key).cloned().map(|model| (model, waiters)));
                }
                Action::Load { key, has_files } => {
                    if let Some((found, disk)) = state.known.get(&key).cloned() {
                        self.runtime.spawn(models.load(found, has_files.then_some(disk)));
                    }
                }
                Action::Unload(key) => {
                    if let Some(model) = state.loaded.remove(&key) {
                        self.runtime.spawn(models.unload(model));
                    }
                }
                Action::Delete(key) => drop(self.runtime.spawn(models.discard(key))),
            }
        }
        // A lease that nobody takes ends at once, which needs the lock.
        drop(state);
        for (model, waiters) in served {
            self.serve(&model, waiters);
        }
        result
    }

    fn serve(self: &Arc<Self>, model: &Arc<Model>, waiters: Vec<Waiter>) {
        for waiter in waiters {
            drop(waiter.send(Ok(Lease { models: Arc::clone(self), model: Arc::clone(model) })));
        }
    }

    fn folder(&self, key: &Key) -> PathBuf {
        self.folder.join(api::hex(key))
    }

    async fn delete(&self, key: &Key) {
        let folder = self.folder(key);
        if let Err(error) = tokio::fs::remove_dir_all(&folder).await
            && folder.exists()
        {
            eprintln!("cluster: cannot delete {}: {error}", folder.display());
        }
    }

    async fn discard(self: Arc<Self>, key: Key) {
        self.delete(&key).await;
        self.change(|state| state.cache.deleted(&key));
    }

    /// `disk`: the bytes of its files, if they are here.
    async fn load(self: Arc<Self>, found: Found, disk: Option<u64>) {
        let key = found.key;
        let failure = match self.try_load(&found, disk).await {
            Ok(loaded) => return self.keep(found, loaded).await,
            Err(Failure::Crowded(_)) if self.change(|state| state.cache.crowded(&key)) => return,
            Err(failure) => failure,
        };
        eprintln!("cluster: {failure}");
        self.delete(&key).await;
        let waiters = self.change(|state| {
            if matches!(failure, Failure::TooLarge(_) | Failure::Crowded(_)) {
                state.refused.insert(key, (Instant::now(), failure.clone()));
            }
            state.cache.failed(&key)
        });
        for waiter in waiters {
            drop(waiter.send(Err(failure.clone())));
        }
    }

    async fn try_load(
        self: &Arc<Self>,
        found: &Found,
        disk: Option<u64>,
    ) -> Result<Loaded, Failure> {
        let (key, metrics, folder) = (&found.key, &self.around.metrics, self.folder(&found.key));
        let disk = match disk {
            Some(disk) => disk,
            None => {
                let (begin, limit) = (Instant::now(), lock(&self.state).cache.limit().disk);
                let disk = self.source.fetch(found, &folder, limit).await?;
                metrics.observe("models:download", begin.elapsed());
                self.change(|state| {
                    state.known.insert(*key, (found.clone(), disk));
                    state.cache.fetched(key, disk);
                });
                disk
            }
        };
        let watcher = |memory| self.grow(found, memory);
        loop {
            let (begin, base) = (Instant::now(), self.runner.base());
            match self.runner.load(found, (&folder, disk), &self.around, &watcher).await {
                // It has imported libraries, which it shares in the next attempt.
                Err(Failure::TooLarge(_)) if self.runner.base() > base + (1 << 20) => {}
                Err(failure) => return Err(failure),
                Ok(loaded) => {
                    metrics.observe("models:load", begin.elapsed());
                    return Ok(loaded);
                }
            }
        }
    }

    /// Makes room for a model that is being loaded, or refuses it.
    fn grow(self: &Arc<Self>, found: &Found, memory: u64) -> Result<(), Failure> {
        let room = room(self.memory, self.runner.base());
        if memory > room {
            let [memory, room, limit] = [memory, room, self.memory].map(shown::bytes);
            return Err(Failure::TooLarge(format!(
                "model `{}` does not fit: it needs at least {memory} of memory, but models can have {room} of the \
                 replica's {limit}; raise --model-memory, or choose a larger instance type",
                found.name
            )));
        }
        self.change(|state| {
            state.cache.set_memory_limit(room);
            state.cache.measured(&found.key, memory, false);
        });
        Ok(())
    }

    /// Gives a model to those who wait for it, and notices its end.
    async fn keep(self: &Arc<Self>, found: Found, loaded: Loaded) {
        let (key, (has_answered, is_used)) = (found.key, Default::default());
        let model = Arc::new(Model { found, loaded, has_answered, is_used });
        let waiters = self.change(|state| {
            state.loaded.insert(key, Arc::clone(&model));
            state.cache.loaded(&key)
        });
        self.serve(&model, waiters);
        self.end(&model, &model.loaded.ended().await);
    }

    /// A model cannot answer any more. That is no news if it was unloaded.
    fn end(self: &Arc<Self>, model: &Arc<Model>, why: &str) {
        if self.change(|state| state.has(model) && state.cache.ended(&model.found.key)) {
            eprintln!("cluster: model `{}`: {why}", model.found.name);
        }
    }

    async fn unload(self: Arc<Self>, model: Arc<Model>) {
        let (begin, key, metrics) = (Instant::now(), model.found.key, &self.around.metrics);
        self.runner.unload(&model.loaded).await;
        drop(model);
        metrics.observe("models:unload", begin.elapsed());
        self.change(|state| state.cache.unloaded(&key));
    }

    /// Tells the cache what these models have now. It blocks.
    fn measure(self: &Arc<Self>, models: &[Arc<Model>]) {
        let measured: Vec<_> = models.iter().map(|model| (model, model.loaded.memory())).collect();
        let base = self.runner.base();
        self.change(|state| {
            state.cache.set_memory_limit(room(self.memory, base));
            for (model, memory) in measured {
                if memory > 0 && state.has(model) {
                    let has_answered = model.has_answered.load(Ordering::Relaxed);
                    state.cache.measured(&model.found.key, memory, has_answered);
                }
            }
        });
    }

    /// Measures the models that may have grown, forgets what is gone, and reports.
    async fn watch(self: Arc<Self>) {
        loop {
            let (begin, models) = (Instant::now(), Arc::clone(&self));
            let is_used = |model: &&Arc<Model>| model.is_used.swap(false, Ordering::Relaxed);
            let used: Vec<_> = lock(&self.state).loaded.values().filter(is_used).cloned().collect();
            let _ = tokio::task::spawn_blocking(move || models.measure(&used)).await;
            self.tidy();
            // Hundreds of busy models must not keep a core busy with this.
            tokio::time::sleep(MEASURE_INTERVAL.max(begin.elapsed() * 20)).await;
        }
    }

    fn tidy(&self) {
        let base = self.runner.base();
        let State { cache, known, loaded, refused } = &mut *lock(&self.state);
        cache.retain(|waiter| !waiter.is_closed());
        known.retain(|key, _| cache.contains(key));
        refused.retain(|_, (since, _)| since.elapsed() < REFUSAL_TIME);
        self.source.retain(|key| cache.contains(key));
        let (metrics, total) = (&self.around.metrics, cache.total());
        metrics.set("models:loaded", loaded.len() as f64);
        metrics.set("models:memory", (base + total.memory) as f64);
        metrics.set("models:memory_limit", self.memory as f64);
        metrics.set("models:disk", total.disk as f64);
    }
}

impl State {
    /// Whether this is still the model of its key.
    fn has(&self, model: &Arc<Model>) -> bool {
        self.loaded.get(&model.found.key).is_some_and(|its| Arc::ptr_eq(its, model))
    }
}

/// The memory for models. `base`: that of the program itself.
pub(super) fn room(limit: u64, base: u64) -> u64 {
    let rest = limit.saturating_sub(base);
    rest - rest / SPARE_PART
}
