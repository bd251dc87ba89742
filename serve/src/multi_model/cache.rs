//! Decides which models of a multi-model endpoint stay in memory and on disk. The cache is a pure
//! state machine: callers report events, and [`ModelCache::next_actions`] says what to do.
//!
//! Models load in the order requested. Before a load, the least recently used models are evicted.
//! If idle models do not free enough, busy ones are drained, so that no request waits forever.

use std::collections::{BTreeMap, VecDeque};

#[cfg(test)]
mod tests;

/// How many recent measurements are used to estimate a new model's footprint.
const MAX_SAMPLES: usize = 64;
/// The memory assumed on top of a model's files, if no similar model has been measured.
const DEFAULT_MEMORY_OVERHEAD: u64 = 16 << 20;
/// When estimating a footprint, all artifacts below this size count as similar in size.
const SMALL_ARTIFACT_BYTES: u64 = 256 << 10;

/// Identifies a model, and changes with its content.
pub(super) type ModelKey = [u8; 16];

/// Bytes of memory and of disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Footprint {
    pub(super) memory: u64,
    pub(super) disk: u64,
}

/// Work for the caller to carry out. `W` is a waiting request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CacheAction<W> {
    /// Report the result with [`ModelCache::on_loaded`], [`ModelCache::on_load_failed`] or
    /// [`ModelCache::on_out_of_memory`].
    Load { key: ModelKey, has_files: bool },
    /// Call [`ModelCache::release`] after each of these requests.
    Serve(ModelKey, Vec<W>),
    /// Report completion with [`ModelCache::on_unloaded`].
    Unload(ModelKey),
    /// Report completion with [`ModelCache::on_deleted`].
    Delete(ModelKey),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ModelState {
    /// Not in memory, though its files may be on disk.
    Unloaded,
    Loading,
    Serving,
    /// Takes no new requests, because its memory is needed.
    Draining,
    /// Takes no new requests, because its process has exited.
    Exited,
    Unloading,
    Deleting,
}

#[derive(Debug)]
struct CacheEntry<W> {
    state: ModelState,
    /// The size of the model's object in the store.
    artifact_bytes: u64,
    /// The resources in use or reserved.
    footprint: Footprint,
    /// Memory use after the latest response, if there has been one.
    measured_memory: Option<u64>,
    /// The logical time at which the latest request started.
    last_used: u64,
    active_requests: usize,
    waiters: Vec<W>,
}

/// The models of a replica.
#[derive(Debug)]
pub(super) struct ModelCache<W> {
    limit: Footprint,
    max_concurrent_loads: usize,
    entries: BTreeMap<ModelKey, CacheEntry<W>>,
    /// Requested models that have not started loading, oldest first.
    load_queue: VecDeque<ModelKey>,
    /// Artifact sizes and the footprints measured for them.
    samples: VecDeque<(u64, Footprint)>,
    /// A logical clock that advances with each use.
    clock: u64,
    /// The container rejected a load, so a model must be evicted regardless of the estimates.
    must_evict: bool,
    /// Whether a model has been unloaded since the latest load started.
    has_unloaded_since_load: bool,
    /// Whether the last call of `next_actions` had to free memory or disk space.
    is_short_of_space: bool,
}

impl<W> ModelCache<W> {
    pub(super) fn new(limit: Footprint, max_concurrent_loads: usize) -> Self {
        Self {
            limit,
            max_concurrent_loads,
            entries: BTreeMap::new(),
            load_queue: VecDeque::new(),
            samples: VecDeque::new(),
            clock: 0,
            must_evict: false,
            has_unloaded_since_load: false,
            is_short_of_space: false,
        }
    }

    pub(super) fn limit(&self) -> Footprint {
        self.limit
    }

    /// Updates the limit after the libraries shared by all models have grown or shrunk.
    pub(super) fn set_memory_limit(&mut self, memory: u64) {
        self.limit.memory = memory;
    }

    /// Returns the combined footprint of all models.
    pub(super) fn total(&self) -> Footprint {
        self.total_where(|_| true)
    }

    pub(super) fn contains(&self, key: &ModelKey) -> bool {
        self.entries.contains_key(key)
    }

    /// Starts a request if its model is ready. Finish it with [`Self::release`].
    pub(super) fn try_acquire(&mut self, key: &ModelKey) -> bool {
        let serving_entry =
            self.entries.get_mut(key).filter(|entry| entry.state == ModelState::Serving);
        let Some(entry) = serving_entry else { return false };
        self.clock += 1;
        (entry.last_used, entry.active_requests) = (self.clock, entry.active_requests + 1);
        true
    }

    /// Queues a request for a model that is not ready.
    pub(super) fn add_waiter(&mut self, key: ModelKey, artifact_bytes: u64, request: W) {
        let entry = self.entries.entry(key).or_insert_with(|| CacheEntry {
            state: ModelState::Unloaded,
            artifact_bytes,
            footprint: Footprint::default(),
            measured_memory: None,
            last_used: 0,
            active_requests: 0,
            waiters: Vec::new(),
        });

        entry.waiters.push(request);
        if entry.state == ModelState::Unloaded && !self.load_queue.contains(&key) {
            self.load_queue.push_back(key);
        }
    }

    /// Drops requests whose clients have disconnected. Their models still get loaded, ready for a
    /// retry.
    pub(super) fn retain_waiters(&mut self, is_waiting: impl Fn(&W) -> bool) {
        self.entries.values_mut().for_each(|entry| entry.waiters.retain(&is_waiting));
    }

    /// Finishes a request. Returns whether there may be new actions.
    pub(super) fn release(&mut self, key: &ModelKey) -> bool {
        let Some(entry) = self.entries.get_mut(key) else { return false };
        entry.active_requests -= 1;
        entry.active_requests == 0 && (self.is_short_of_space || entry.state != ModelState::Serving)
    }

    /// Records that a loading model's files have been downloaded.
    pub(super) fn on_fetched(&mut self, key: &ModelKey, disk: u64) {
        if let Some(entry) = self.entries.get_mut(key) {
            // Zero would mean that the model has no files.
            entry.footprint.disk = disk.max(1);
        }
    }

    /// Records a model's memory use. The use is expected to grow until the model has served a
    /// request, so until then its footprint is never lowered.
    pub(super) fn on_measured(&mut self, key: &ModelKey, memory: u64, has_served: bool) {
        let is_resident = |state| {
            matches!(state, ModelState::Loading | ModelState::Serving | ModelState::Draining)
        };
        let Some(entry) = self.entries.get_mut(key).filter(|it| is_resident(it.state)) else {
            return;
        };
        if !has_served || entry.state == ModelState::Loading {
            entry.footprint.memory = entry.footprint.memory.max(memory);
            return;
        }

        entry.footprint.memory = memory;
        if entry.measured_memory.replace(memory).is_none() {
            self.samples.truncate(MAX_SAMPLES - 1);
            self.samples.push_front((entry.artifact_bytes, entry.footprint));
        }
    }

    /// Marks a model as ready, and returns its waiting requests. These count as active at once, so
    /// that the model cannot be evicted before it serves them.
    pub(super) fn on_loaded(&mut self, key: &ModelKey) -> Vec<W> {
        let Some(entry) = self.entries.get_mut(key) else { return Vec::new() };
        self.clock += 1;
        entry.start_serving(self.clock)
    }

    /// Removes a model that failed to load and left no files. Returns its waiters.
    pub(super) fn on_load_failed(&mut self, key: &ModelKey) -> Vec<W> {
        self.entries.remove(key).map_or_else(Vec::new, |entry| entry.waiters)
    }

    /// Records that the container has no memory for a model. Returns whether the load will be
    /// retried after evicting others.
    pub(super) fn on_out_of_memory(&mut self, key: &ModelKey) -> bool {
        let is_resident =
            |entry: &CacheEntry<W>| entry.is_loaded() || entry.state == ModelState::Unloading;
        if !self.has_unloaded_since_load && !self.entries.values().any(is_resident) {
            return false;
        }

        if let Some(entry) = self.entries.get_mut(key) {
            entry.state = ModelState::Unloaded;
            entry.footprint.memory = 0;
            self.load_queue.push_front(*key);
            self.must_evict = !self.has_unloaded_since_load;
        }
        true
    }

    /// Records that a model can no longer serve. Returns whether its state changed.
    pub(super) fn on_exited(&mut self, key: &ModelKey) -> bool {
        let entry = self.entries.get_mut(key).filter(|entry| entry.is_loaded());
        entry.is_some_and(|entry| {
            std::mem::replace(&mut entry.state, ModelState::Exited) != ModelState::Exited
        })
    }

    /// Records that a model's memory has been freed.
    pub(super) fn on_unloaded(&mut self, key: &ModelKey) {
        self.must_evict = false;
        self.has_unloaded_since_load = true;
        let Some(entry) = self.entries.get_mut(key) else { return };
        entry.state = ModelState::Unloaded;
        entry.footprint.memory = 0;
        self.load_queue.extend((!entry.waiters.is_empty()).then_some(*key));
    }

    /// Records that a model's files have been deleted.
    pub(super) fn on_deleted(&mut self, key: &ModelKey) {
        match self.entries.get_mut(key).filter(|entry| !entry.waiters.is_empty()) {
            Some(entry) => {
                entry.state = ModelState::Unloaded;
                entry.footprint.disk = 0;
                self.load_queue.push_back(*key);
            }
            None => drop(self.entries.remove(key)),
        }
    }

    /// Returns the actions to carry out now.
    pub(super) fn next_actions(&mut self) -> Vec<CacheAction<W>> {
        let mut actions = Vec::new();
        for (key, entry) in &mut self.entries {
            if entry.state == ModelState::Exited && entry.active_requests == 0 {
                entry.state = ModelState::Unloading;
                actions.push(CacheAction::Unload(*key));
            }
        }

        let required = self.start_loads(&mut actions);
        self.evict_to_fit(required, &mut actions);
        actions
    }

    fn total_where(&self, is_included: impl Fn(&CacheEntry<W>) -> bool) -> Footprint {
        let sizes =
            self.entries.values().filter(|entry| is_included(entry)).map(|entry| entry.footprint);
        sizes.fold(Footprint::default(), Footprint::plus)
    }

    /// Estimates the additional resources needed to load a model. The estimate is capped at the
    /// limit, so that an overestimate cannot prevent the model from ever loading.
    fn estimate_footprint(&self, entry: &CacheEntry<W>) -> Footprint {
        // A sample is similar if its artifact's size is within a factor of two. If this model's
        // artifact is larger, add twice the difference.
        let reference_bytes = entry.artifact_bytes.max(SMALL_ARTIFACT_BYTES);
        let similar_samples =
            self.samples.iter().filter_map(|&(artifact_bytes, Footprint { memory, disk })| {
                let extra_bytes =
                    entry.artifact_bytes.saturating_sub(artifact_bytes).saturating_mul(2);
                let footprint = Footprint { memory, disk }
                    .plus(Footprint { memory: extra_bytes, disk: extra_bytes });
                (reference_bytes / 2..=reference_bytes.saturating_mul(2))
                    .contains(&artifact_bytes.max(SMALL_ARTIFACT_BYTES))
                    .then_some(footprint)
            });
        let mut similar_samples: Vec<Footprint> = similar_samples.collect();
        similar_samples.sort_unstable();

        let twice_artifact_bytes = entry.artifact_bytes.saturating_mul(2);
        let fallback = Footprint {
            memory: twice_artifact_bytes.saturating_add(DEFAULT_MEMORY_OVERHEAD),
            disk: twice_artifact_bytes,
        };
        // Use the median, because the first model's sample is too high: it includes libraries that
        // later models share.
        let median = similar_samples
            .get(similar_samples.len().saturating_sub(1) / 2)
            .map_or(fallback, |it| *it);
        Footprint {
            memory: entry.measured_memory.unwrap_or(median.memory).min(self.limit.memory),
            disk: if entry.footprint.disk > 0 { 0 } else { median.disk.min(self.limit.disk) },
        }
    }

    /// Starts the loads that fit. Returns the next load's footprint, if only space is blocking it.
    fn start_loads(&mut self, actions: &mut Vec<CacheAction<W>>) -> Footprint {
        let mut active_loads =
            self.entries.values().filter(|it| it.state == ModelState::Loading).count();
        while let Some(key) =
            self.load_queue.front().copied().filter(|_| active_loads < self.max_concurrent_loads)
        {
            let Some(estimate) = self.entries.get(&key).map(|entry| self.estimate_footprint(entry))
            else {
                break;
            };
            let projected_total = self.total().plus(estimate);
            let fits_on_disk = estimate.disk == 0 || projected_total.disk <= self.limit.disk;
            if self.must_evict || projected_total.memory > self.limit.memory || !fits_on_disk {
                return estimate;
            }

            if let Some(entry) = self.entries.get_mut(&key) {
                actions.push(CacheAction::Load { key, has_files: entry.footprint.disk > 0 });
                (entry.state, entry.footprint) =
                    (ModelState::Loading, entry.footprint.plus(estimate));
            }
            self.load_queue.pop_front();
            active_loads += 1;
            self.has_unloaded_since_load = false;
        }
        Footprint::default()
    }

    /// Unloads and deletes models until `required` fits.
    fn evict_to_fit(&mut self, required: Footprint, actions: &mut Vec<CacheAction<W>>) {
        let is_being_unloaded =
            |it: &CacheEntry<W>| matches!(it.state, ModelState::Exited | ModelState::Unloading);
        let shortfall_for = |total: Footprint| total.plus(required).minus(self.limit);
        let mut shortfall = Footprint {
            memory: shortfall_for(self.total_where(|entry| !is_being_unloaded(entry))).memory,
            disk: shortfall_for(self.total_where(|entry| entry.state != ModelState::Deleting)).disk,
        };
        let mut needs_forced_eviction =
            self.must_evict && !self.entries.values().any(is_being_unloaded);
        self.is_short_of_space = shortfall != Footprint::default() || needs_forced_eviction;

        let next_to_load = self.load_queue.front().copied();
        let mut candidates: Vec<(&ModelKey, &mut CacheEntry<W>)> = match self.is_short_of_space {
            true => self.entries.iter_mut().collect(),
            false => {
                self.entries.iter_mut().filter(|(_, it)| it.state == ModelState::Draining).collect()
            }
        };
        // Visit unloaded models first, then idle models, then busy ones, each least recently used
        // first.
        candidates.sort_by_key(|(_, it)| (it.is_loaded(), it.active_requests > 0, it.last_used));

        for (key, entry) in candidates {
            match entry.state {
                ModelState::Unloaded
                    if shortfall.disk > 0
                        && entry.footprint.disk > 0
                        && next_to_load != Some(*key) =>
                {
                    shortfall.disk = shortfall.disk.saturating_sub(entry.footprint.disk);
                    entry.state = ModelState::Deleting;
                    self.load_queue.retain(|other| other != key);
                    actions.push(CacheAction::Delete(*key));
                }
                // This model's files can be deleted once it is unloaded.
                ModelState::Exited | ModelState::Unloading => {
                    shortfall.disk = shortfall.disk.saturating_sub(entry.footprint.disk);
                }
                ModelState::Serving | ModelState::Draining
                    if shortfall != Footprint::default() || needs_forced_eviction =>
                {
                    shortfall = shortfall.minus(entry.footprint);
                    needs_forced_eviction = false;
                    entry.state = if entry.active_requests > 0 {
                        ModelState::Draining
                    } else {
                        ModelState::Unloading
                    };
                    actions
                        .extend((entry.active_requests == 0).then_some(CacheAction::Unload(*key)));
                }
                // This model's space is no longer needed, so it can serve again.
                ModelState::Draining => {
                    self.clock += 1;
                    actions.push(CacheAction::Serve(*key, entry.start_serving(self.clock)));
                }
                _ => {}
            }
        }
    }
}

impl<W> CacheEntry<W> {
    fn is_loaded(&self) -> bool {
        matches!(self.state, ModelState::Serving | ModelState::Draining | ModelState::Exited)
    }

    /// Starts and returns the waiting requests.
    fn start_serving(&mut self, now: u64) -> Vec<W> {
        self.state = ModelState::Serving;
        self.last_used = now;
        self.active_requests += self.waiters.len();
        std::mem::take(&mut self.waiters)
    }
}

impl Footprint {
    fn plus(self, other: Self) -> Self {
        let memory = self.memory.saturating_add(other.memory);
        Self { memory, disk: self.disk.saturating_add(other.disk) }
    }

    fn minus(self, other: Self) -> Self {
        let memory = self.memory.saturating_sub(other.memory);
        Self { memory, disk: self.disk.saturating_sub(other.disk) }
    }
}
