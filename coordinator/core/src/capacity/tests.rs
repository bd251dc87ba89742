use api::resources::{GpuList, TaskResources};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use super::*;

const MINUTE: u64 = 60_000;

fn host(gpus: u32) -> HostResources {
    HostResources { gpus: GpuList::Count(gpus).gpus(), ..HostResources::default() }
}

fn work(tasks: u32, gpus: u32) -> Waiting {
    let name: Name = "work".parse().expect("a name");
    Waiting {
        position: 1,
        id: name.clone(),
        name,
        kind: String::new(),
        project: String::new(),
        user: String::new(),
        priority: 0,
        waited_ms: 0,
        tasks,
        each: TaskResources { gpus, ..TaskResources::default() },
        hosts: Default::default(),
        cause: Cause::Capacity,
        reason: String::new(),
    }
}

/// A pool of machines with 4 slots and 2 GPUs each, whose mock hook and leader carry out every
/// action.
struct World {
    scaler: Scaler,
    listed: BTreeSet<Name>,
    workers: Vec<WorkerView>,
    now: Millis,
}

impl World {
    fn new(min: usize, max: usize) -> Self {
        let (name, idle_ms, start_ms) = ("gpu".parse().expect("a name"), 10 * MINUTE, 30 * MINUTE);
        let scaler =
            Scaler::new(Pool { name, min, max, slots: 4, host: host(2), idle_ms, start_ms });
        Self {
            scaler,
            listed: BTreeSet::new(),
            workers: Vec::new(),
            now: Millis(1_767_225_600_000),
        }
    }

    /// Advances the clock, and returns how many machines were started, drained and stopped.
    fn after(&mut self, minutes: u64, waiting: &[Waiting]) -> [usize; 3] {
        self.now = self.now.plus(minutes * MINUTE);

        let mut counts = [0; 3];
        for step in self.scaler.decide(&self.listed, &self.workers, waiting, self.now) {
            match step {
                Step::Start(name) => counts[0] += usize::from(self.listed.insert(name)),
                Step::Drain(name) => {
                    let worker =
                        self.workers.iter_mut().find(|it| it.name == name).expect("a worker");
                    assert_eq!(worker.used, 0);
                    (worker.state, counts[1]) = (WorkerState::Drained, counts[1] + 1);
                }
                Step::Stop(name, _) => {
                    assert!(self.workers.iter().all(|it| it.name != name || it.used == 0));
                    self.workers.retain(|it| it.name != name);
                    counts[2] += usize::from(self.listed.remove(&name));
                }
            }
        }

        counts
    }

    fn attach(&mut self, name: Name, gpus: u32) {
        let worker = serde_json::json!({
            "name": name, "host": name, "slots": 4, "used": 0, "resources": host(gpus), "attached": true,
            "lease_ms": 1, "tasks": [],
        });
        if self.workers.iter().all(|known| known.name != name) {
            self.workers.push(serde_json::from_value(worker).expect("a worker"));
        }
    }

    fn join(&mut self, gpus: u32) {
        self.listed.clone().into_iter().for_each(|name| self.attach(name, gpus));
    }
}

#[test]
fn machines_come_for_what_waits_and_go_when_they_are_idle() {
    let (mut world, waiting) = (World::new(1, 8), [work(3, 1), work(1, 1), work(5, 0)]);
    assert_eq!(world.after(0, &waiting), [3, 0, 0], "4 GPUs and 9 slots");
    assert_eq!(world.after(20, &waiting), [0, 0, 0], "they are on their way");

    world.join(2);
    world.workers[0].used = 1;
    assert_eq!(world.after(1, &[]), [0, 0, 0]);
    assert_eq!(world.after(10, &[]), [0, 2, 0]);
    assert_eq!(world.after(0, &[]), [0, 0, 2]);

    world.workers[0].used = 0;
    assert_eq!([1, 60].map(|minutes| world.after(minutes, &[])), [[0; 3]; 2], "the minimum stays");
}

#[test]
fn nothing_is_started_that_would_not_help() {
    let mut world = World::new(0, 2);
    let mut elsewhere = work(1, 0);
    elsewhere.hosts.labels.insert("zone".into(), "b".into());
    let held = Waiting { cause: Cause::Budget, ..work(1, 0) };
    assert_eq!(world.after(0, &[work(5, 1), work(1, 4), elsewhere, held]), [0, 0, 0]);

    let replicas = Waiting { kind: KIND_REPLICAS.into(), ..work(5, 1) };
    assert_eq!(World::new(0, 2).after(0, &[replicas]), [2, 0, 0], "four of five replicas help");

    // Another worker has the fifth GPU. Despite its name, it does not belong to the pool.
    world.attach("gpu-big".parse().expect("a name"), 1);
    assert_eq!(world.after(0, &[work(5, 1)]), [2, 0, 0]);

    // The new machines turn out to have no GPUs.
    world.join(0);
    assert_eq!(
        [1, 10, 1, 60].map(|it| world.after(it, &[work(5, 1)])),
        [[0; 3], [0, 2, 0], [0, 0, 2], [0; 3]]
    );
}

#[test]
fn machines_that_never_join_are_stopped_and_the_pause_grows() {
    let (mut world, waiting) = (World::new(0, 4), [work(1, 0)]);
    assert_eq!(
        [0, 30, 0, 1].map(|it| world.after(it, &waiting)),
        [[1, 0, 0], [0, 0, 1], [0; 3], [1, 0, 0]]
    );

    let mut starts = 0;
    for _ in 0..180 {
        world.listed.clear();
        starts += world.after(1, &waiting)[0];
    }
    assert!((5..=12).contains(&starts), "{starts} in three hours");
}

#[test]
fn time_without_a_leader_does_not_count_against_a_worker() {
    let mut world = World::new(1, 1);
    world.after(0, &[]);
    world.join(2);
    world.after(1, &[]);

    world.workers.clear();
    assert_eq!(world.after(1, &[]), [0; 3], "it has not found the new leader yet");

    world.scaler.leader_failed();
    assert_eq!([60, 30].map(|it| world.after(it, &[])), [[0; 3], [0, 0, 1]]);
}

#[test]
fn in_random_histories_a_pool_keeps_its_limits_and_ends_at_its_minimum() {
    for seed in 0..20 {
        let (mut random, mut world) = (ChaCha8Rng::seed_from_u64(seed), World::new(1, 5));
        let mut below = |limit: u32| random.next_u32() % limit;

        for _ in 0..200 {
            let waiting: Vec<Waiting> =
                (0..below(3)).map(|_| work(1 + below(9), below(3))).collect();
            world.after(below(8).into(), &waiting);
            assert!(world.listed.len() <= 5, "seed {seed}");

            match below(12) {
                0..=3 => world.join(2),
                4 => world.scaler = Scaler::new(world.scaler.pool.clone()),
                _ => {}
            }
            let usable = world.workers.iter_mut().filter(|worker| is_usable(worker));
            usable.for_each(|worker| worker.used = below(8).saturating_sub(4));
        }

        world.workers.iter_mut().for_each(|worker| worker.used = 0);
        for _ in 0..60 {
            world.join(2);
            world.after(1, &[]);
        }
        assert_eq!((world.listed.len(), world.workers.len()), (1, 1), "seed {seed}");
    }
}
