use std::collections::BTreeSet;

use super::*;

const MIB: u64 = 1 << 20;

fn model_key(number: u64) -> ModelKey {
    [number as u8; 16]
}

/// Carries out the cache's actions in random order, and checks its invariants.
struct CacheSimulation {
    cache: ModelCache<u64>,
    rng_state: u64,
    /// The container rejects models beyond this number.
    container_capacity: usize,
    /// Actions that have started but not finished.
    pending_actions: Vec<CacheAction<u64>>,
    loaded_models: BTreeSet<ModelKey>,
    models_on_disk: BTreeSet<ModelKey>,
    running_requests: Vec<ModelKey>,
    waiting_requests: BTreeMap<u64, ModelKey>,
    request_count: u64,
}

impl CacheSimulation {
    fn new(seed: u64, limit: Footprint) -> Self {
        Self {
            cache: ModelCache::new(limit, 1 + seed as usize % 3),
            rng_state: seed,
            container_capacity: if seed.is_multiple_of(3) { seed as usize % 4 } else { usize::MAX },
            pending_actions: Vec::new(),
            loaded_models: BTreeSet::new(),
            models_on_disk: BTreeSet::new(),
            running_requests: Vec::new(),
            waiting_requests: BTreeMap::new(),
            request_count: 0,
        }
    }

    fn random_below(&mut self, end: usize) -> usize {
        self.rng_state = self.rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.rng_state >> 33) as usize % end
    }

    fn request_model(&mut self, key: ModelKey) {
        self.request_count += 1;
        self.waiting_requests.insert(self.request_count, key);
        match self.cache.try_acquire(&key) {
            true => self.start_requests(key, vec![self.request_count]),
            false => {
                self.cache.add_waiter(key, u64::from(key[0] % 4 + 1) * MIB, self.request_count)
            }
        }
        self.apply_actions();
    }

    fn start_requests(&mut self, key: ModelKey, requests: Vec<u64>) {
        assert!(self.loaded_models.contains(&key), "it is not loaded");
        for request in requests {
            assert_eq!(
                self.waiting_requests.remove(&request),
                Some(key),
                "another model was asked for"
            );
            self.running_requests.push(key);
        }
    }

    fn apply_actions(&mut self) {
        let total_before = self.cache.total();
        for action in self.cache.next_actions() {
            let has_pending_action = |key| {
                self.pending_actions.iter().any(|other| match other {
                    CacheAction::Load { key: pending_key, .. }
                    | CacheAction::Unload(pending_key)
                    | CacheAction::Delete(pending_key) => pending_key == key,
                    CacheAction::Serve(..) => false,
                })
            };

            match &action {
                CacheAction::Serve(key, requests) => {
                    self.start_requests(*key, requests.clone());
                    continue;
                }
                CacheAction::Load { key, has_files } => {
                    assert!(
                        !has_pending_action(key) && !self.loaded_models.contains(key),
                        "it is loaded twice"
                    );
                    assert_eq!(*has_files, self.models_on_disk.contains(key));
                    let total = self.cache.total();
                    let limit = self.cache.limit();
                    assert!(total.memory <= limit.memory, "it has no memory");
                    assert!(total.disk <= limit.disk.max(total_before.disk), "it has no disk");
                }
                CacheAction::Unload(key) => {
                    assert!(!self.running_requests.contains(key), "a request uses it");
                    assert!(!has_pending_action(key) && self.loaded_models.remove(key));
                }
                CacheAction::Delete(key) => {
                    assert!(
                        !has_pending_action(key)
                            && !self.loaded_models.contains(key)
                            && self.models_on_disk.remove(key)
                    );
                }
            }
            self.pending_actions.push(action);
        }

        let loads = self.pending_actions.iter().filter(|it| matches!(it, CacheAction::Load { .. }));
        assert!(loads.count() <= self.cache.max_concurrent_loads);
    }

    /// Finishes one random request or action.
    fn step(&mut self, may_fail: bool) {
        let index = self.random_below(self.running_requests.len() + self.pending_actions.len());
        // The lower indices select a running request, and the others select a pending action.
        let Some(index) = index.checked_sub(self.running_requests.len()) else {
            let key = self.running_requests.swap_remove(index);
            if self.random_below(2) == 0 {
                self.cache.on_measured(&key, u64::from(key[0] % 5 + 1) * 8 * MIB, true);
                self.apply_actions();
            }
            if self.cache.release(&key) {
                self.apply_actions();
            }
            return;
        };

        match self.pending_actions.swap_remove(index) {
            CacheAction::Load { key, .. } => self.finish_load(key, may_fail),
            CacheAction::Unload(key) => self.cache.on_unloaded(&key),
            CacheAction::Delete(key) => self.cache.on_deleted(&key),
            CacheAction::Serve(..) => unreachable!(),
        }
        self.apply_actions();
    }

    fn finish_load(&mut self, key: ModelKey, may_fail: bool) {
        self.models_on_disk.insert(key);
        self.cache.on_fetched(&key, u64::from(key[0] % 7 + 1) * MIB);

        let is_full = self.loaded_models.len() >= self.container_capacity;
        if is_full && self.cache.on_out_of_memory(&key) {
            return;
        }

        assert!(!is_full || self.container_capacity == 0, "others could have made room");
        if is_full || (may_fail && self.random_below(10) == 0) {
            self.models_on_disk.remove(&key);
            for request in self.cache.on_load_failed(&key) {
                assert_eq!(self.waiting_requests.remove(&request), Some(key));
            }
            return;
        }

        self.loaded_models.insert(key);
        let requests = self.cache.on_loaded(&key);
        self.start_requests(key, requests);
    }

    fn is_busy(&self) -> bool {
        !self.running_requests.is_empty() || !self.pending_actions.is_empty()
    }

    fn run_until_idle(&mut self) {
        for _ in 0..10_000 {
            if !self.is_busy() {
                return;
            }
            self.step(false);
        }
        panic!("it does not come to rest");
    }
}

#[test]
fn every_request_gets_its_model_and_no_limit_stays_exceeded() {
    run_simulations(0..120);
}

#[test]
fn every_request_gets_its_model_in_more_rounds() {
    run_simulations(120..300);
}

fn run_simulations(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let limit =
            Footprint { memory: (40 + seed % 7 * 30) * MIB, disk: (7 + seed % 5 * 12) * MIB };
        let mut simulation = CacheSimulation::new(seed, limit);
        for _ in 0..300 {
            let key = model_key(simulation.random_below(2 + seed as usize % 15) as u64);
            match simulation.random_below(40) {
                0 => {
                    simulation.cache.on_exited(&key);
                    simulation.apply_actions();
                }
                1 => {
                    simulation.cache.retain_waiters(|request| request % 2 == 0);
                    simulation.waiting_requests.retain(|request, _| request % 2 == 0);
                }
                2..16 => simulation.request_model(key),
                _ if simulation.is_busy() => simulation.step(true),
                _ => {}
            }
        }

        simulation.run_until_idle();
        assert_eq!(simulation.waiting_requests, BTreeMap::new(), "seed {seed}");
        let total = simulation.cache.total();
        assert!(total.memory <= limit.memory && total.disk <= limit.disk, "seed {seed}: {total:?}");
    }
}

/// Creates a simulation with memory for `model_count` models of 8 MiB. Callers use model numbers
/// that are multiples of 20, because those models get a 1 MiB artifact and use 8 MiB.
fn simulation_with_capacity(model_count: u64) -> CacheSimulation {
    let mut simulation =
        CacheSimulation::new(1, Footprint { memory: model_count * 8 * MIB, disk: 1 << 40 });
    simulation.cache.samples.push_front((MIB, Footprint { memory: 8 * MIB, disk: MIB }));
    simulation
}

#[test]
fn least_recently_used_model_is_unloaded_but_stays_on_disk() {
    let mut simulation = simulation_with_capacity(3);
    for number in [0, 20, 40, 0, 60, 0, 80] {
        simulation.request_model(model_key(number));
        simulation.run_until_idle();
    }

    assert_eq!(simulation.loaded_models, [0, 60, 80].map(model_key).into());
    assert_eq!(simulation.models_on_disk.len(), 5);
}

#[test]
fn busy_model_does_not_starve_others() {
    let mut simulation = simulation_with_capacity(1);
    simulation.request_model(model_key(0));
    simulation.step(false);
    simulation.request_model(model_key(20));
    simulation.request_model(model_key(0));
    assert_eq!(
        (simulation.running_requests.len(), simulation.pending_actions.len()),
        (1, 0),
        "the second request waits"
    );

    // Finish the first request, the unload and the load.
    (0..3).for_each(|_| simulation.step(false));
    assert_eq!(simulation.running_requests, [model_key(20)]);

    simulation.run_until_idle();
    assert!(simulation.waiting_requests.is_empty());
}
