use std::collections::BTreeSet;

use super::*;

const MIB: u64 = 1 << 20;

fn key(number: u64) -> Key {
    [number as u8; 16]
}

/// Does what the cache says, in any order, and checks it.
struct World {
    cache: Cache<u64>,
    random: u64,
    /// The container refuses further models.
    places: usize,
    /// What has begun and not ended.
    pending: Vec<Action<u64>>,
    loaded: BTreeSet<Key>,
    files: BTreeSet<Key>,
    running: Vec<Key>,
    waiting: BTreeMap<u64, Key>,
    requests: u64,
}

impl World {
    fn new(seed: u64, limit: Size) -> Self {
        Self {
            cache: Cache::new(limit, 1 + seed as usize % 3),
            random: seed,
            places: if seed.is_multiple_of(3) { seed as usize % 4 } else { usize::MAX },
            pending: Vec::new(),
            loaded: BTreeSet::new(),
            files: BTreeSet::new(),
            running: Vec::new(),
            waiting: BTreeMap::new(),
            requests: 0,
        }
    }

    fn below(&mut self, end: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) as usize % end
    }

    fn ask(&mut self, key: Key) {
        self.requests += 1;
        self.waiting.insert(self.requests, key);
        match self.cache.hit(&key) {
            true => self.begin(key, vec![self.requests]),
            false => self.cache.wait(key, u64::from(key[0] % 4 + 1) * MIB, self.requests),
        }
        self.decide();
    }

    fn begin(&mut self, key: Key, requests: Vec<u64>) {
        assert!(self.loaded.contains(&key), "it is not loaded");
        for request in requests {
            assert_eq!(self.waiting.remove(&request), Some(key), "another model was asked for");
            self.running.push(key);
        }
    }

    fn decide(&mut self) {
        let before = self.cache.total();
        for action in self.cache.decide() {
            let is_busy = |key| {
                self.pending.iter().any(|other| match other {
                    Action::Load { key: its, .. } | Action::Unload(its) | Action::Delete(its) => {
                        its == key
                    }
                    Action::Serve(..) => false,
                })
            };
            match &action {
                Action::Serve(key, requests) => {
                    self.begin(*key, requests.clone());
                    continue;
                }
                Action::Load { key, has_files } => {
                    assert!(!is_busy(key) && !self.loaded.contains(key), "it is loaded twice");
                    assert_eq!(*has_files, self.files.contains(key));
                    let (total, limit) = (self.cache.total(), self.cache.limit());
                    assert!(total.memory <= limit.memory, "it has no memory");
                    assert!(total.disk <= limit.disk.max(before.disk), "it has no disk");
                }
                Action::Unload(key) => {
                    assert!(!self.running.contains(key), "a request uses it");
                    assert!(!is_busy(key) && self.loaded.remove(key));
                }
                Action::Delete(key) => {
                    assert!(!is_busy(key) && !self.loaded.contains(key) && self.files.remove(key));
                }
            }
            self.pending.push(action);
        }
        let loads = self.pending.iter().filter(|it| matches!(it, Action::Load { .. }));
        assert!(loads.count() <= self.cache.loads_max);
    }

    /// Ends one request or action.
    fn step(&mut self, may_fail: bool) {
        let chosen = self.below(self.running.len() + self.pending.len());
        let Some(chosen) = chosen.checked_sub(self.running.len()) else {
            let key = self.running.swap_remove(chosen);
            if self.below(2) == 0 {
                self.cache.measured(&key, u64::from(key[0] % 5 + 1) * 8 * MIB, true);
                self.decide();
            }
            if self.cache.release(&key) {
                self.decide();
            }
            return;
        };
        match self.pending.swap_remove(chosen) {
            Action::Load { key, .. } => self.load(key, may_fail),
            Action::Unload(key) => self.cache.unloaded(&key),
            Action::Delete(key) => self.cache.deleted(&key),
            Action::Serve(..) => unreachable!(),
        }
        self.decide();
    }

    fn load(&mut self, key: Key, may_fail: bool) {
        self.files.insert(key);
        self.cache.fetched(&key, u64::from(key[0] % 7 + 1) * MIB);
        let is_full = self.loaded.len() >= self.places;
        if is_full && self.cache.crowded(&key) {
            return;
        }
        assert!(!is_full || self.places == 0, "others could have made room");
        if is_full || (may_fail && self.below(10) == 0) {
            self.files.remove(&key);
            for request in self.cache.failed(&key) {
                assert_eq!(self.waiting.remove(&request), Some(key));
            }
            return;
        }
        self.loaded.insert(key);
        let requests = self.cache.loaded(&key);
        self.begin(key, requests);
    }

    fn is_busy(&self) -> bool {
        !self.running.is_empty() || !self.pending.is_empty()
    }

    fn settle(&mut self) {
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
    check_histories(0..120);
}

#[test]
fn every_request_gets_its_model_in_more_rounds() {
    check_histories(120..300);
}

fn check_histories(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let limit = Size { memory: (40 + seed % 7 * 30) * MIB, disk: (7 + seed % 5 * 12) * MIB };
        let mut world = World::new(seed, limit);
        for _ in 0..300 {
            let key = key(world.below(2 + seed as usize % 15) as u64);
            match world.below(40) {
                0 => {
                    world.cache.ended(&key);
                    world.decide();
                }
                1 => {
                    world.cache.retain(|request| request % 2 == 0);
                    world.waiting.retain(|request, _| request % 2 == 0);
                }
                2..16 => world.ask(key),
                _ if world.is_busy() => world.step(true),
                _ => {}
            }
        }
        world.settle();
        assert_eq!(world.waiting, BTreeMap::new(), "seed {seed}");
        let total = world.cache.total();
        assert!(total.memory <= limit.memory && total.disk <= limit.disk, "seed {seed}: {total:?}");
    }
}

/// Room for so many models whose numbers are multiples of 20.
fn with_room(models: u64) -> World {
    let mut world = World::new(1, Size { memory: models * 8 * MIB, disk: 1 << 40 });
    world.cache.samples.push_front((MIB, Size { memory: 8 * MIB, disk: MIB }));
    world
}

#[test]
fn the_model_that_was_not_used_for_longest_leaves_and_keeps_its_files() {
    let mut world = with_room(3);
    for number in [0, 20, 40, 0, 60, 0, 80] {
        world.ask(key(number));
        world.settle();
    }
    assert_eq!(world.loaded, [0, 60, 80].map(key).into());
    assert_eq!(world.files.len(), 5);
}

#[test]
fn a_model_that_always_has_requests_does_not_keep_another_one_out() {
    let mut world = with_room(1);
    world.ask(key(0));
    world.step(false);
    world.ask(key(20));
    world.ask(key(0));
    assert_eq!((world.running.len(), world.pending.len()), (1, 0), "the second request waits");
    // The first request, the unloading and the loading end.
    (0..3).for_each(|_| world.step(false));
    assert_eq!(world.running, [key(20)]);
    world.settle();
    assert!(world.waiting.is_empty());
}
