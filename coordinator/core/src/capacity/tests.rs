use api::resources::{GpuList, TaskResources};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use super::*;

const MINUTE_MS: u64 = 60_000;

fn host_with_gpus(gpus: u32) -> HostResources {
    HostResources { gpus: GpuList::Count(gpus).gpus(), ..HostResources::default() }
}

fn waiting_workload(tasks: u32, gpus: u32) -> QueueEntry {
    let name: Name = "work".parse().expect("a name");
    QueueEntry {
        position: 1,
        id: name.clone(),
        name,
        kind: String::new(),
        project: String::new(),
        user: String::new(),
        priority: 0,
        waited_ms: 0,
        tasks,
        task_resources: TaskResources { gpus, ..TaskResources::default() },
        hosts: Default::default(),
        cause: WaitCause::Capacity,
        reason: String::new(),
    }
}

/// A pool of machines with 4 slots and 2 GPUs each, whose mock hook and leader carry out every
/// action.
struct MockPool {
    scaler: Autoscaler,
    listed_machines: BTreeSet<Name>,
    workers: Vec<WorkerView>,
    now: Millis,
}

impl MockPool {
    fn new(min: usize, max: usize) -> Self {
        let name = "gpu".parse().expect("a name");
        let idle_ms = 10 * MINUTE_MS;
        let start_ms = 30 * MINUTE_MS;
        let scaler = Autoscaler::new(MachinePool {
            name,
            min,
            max,
            slots: 4,
            host: host_with_gpus(2),
            idle_timeout_ms: idle_ms,
            start_timeout_ms: start_ms,
        });
        Self {
            scaler,
            listed_machines: BTreeSet::new(),
            workers: Vec::new(),
            // 2026-01-01, UTC.
            now: Millis(1_767_225_600_000),
        }
    }

    /// Advances the clock, and returns how many machines were started, drained and stopped.
    fn advance(&mut self, minutes: u64, queue: &[QueueEntry]) -> [usize; 3] {
        self.now = self.now.plus(minutes * MINUTE_MS);

        let mut counts = [0; 3];
        for action in self.scaler.decide(&self.listed_machines, &self.workers, queue, self.now) {
            match action {
                ScalingAction::Start(name) => {
                    counts[0] += usize::from(self.listed_machines.insert(name))
                }
                ScalingAction::Drain(name) => {
                    let worker =
                        self.workers.iter_mut().find(|it| it.name == name).expect("a worker");
                    assert_eq!(worker.used_slots, 0);
                    (worker.state, counts[1]) = (WorkerState::Drained, counts[1] + 1);
                }
                ScalingAction::Stop(name, _) => {
                    assert!(self.workers.iter().all(|it| it.name != name || it.used_slots == 0));
                    self.workers.retain(|it| it.name != name);
                    counts[2] += usize::from(self.listed_machines.remove(&name));
                }
            }
        }

        counts
    }

    fn attach(&mut self, name: Name, gpus: u32) {
        let worker = serde_json::json!({
            "name": name, "host": name, "slots": 4, "used": 0, "resources": host_with_gpus(gpus), "attached": true,
            "lease_ms": 1, "tasks": [],
        });
        if self.workers.iter().all(|existing| existing.name != name) {
            self.workers.push(serde_json::from_value(worker).expect("a worker"));
        }
    }

    fn attach_all(&mut self, gpus: u32) {
        self.listed_machines.clone().into_iter().for_each(|name| self.attach(name, gpus));
    }
}

#[test]
fn machines_start_for_queued_work_and_stop_when_idle() {
    let mut pool = MockPool::new(1, 8);
    let queue = [waiting_workload(3, 1), waiting_workload(1, 1), waiting_workload(5, 0)];
    // Results are [started, drained, stopped].
    assert_eq!(pool.advance(0, &queue), [3, 0, 0], "4 GPUs and 9 slots");
    assert_eq!(pool.advance(20, &queue), [0, 0, 0], "they are on their way");

    pool.attach_all(2);
    pool.workers[0].used_slots = 1;
    assert_eq!(pool.advance(1, &[]), [0, 0, 0]);
    assert_eq!(pool.advance(10, &[]), [0, 2, 0]);
    assert_eq!(pool.advance(0, &[]), [0, 0, 2]);

    pool.workers[0].used_slots = 0;
    assert_eq!([1, 60].map(|minutes| pool.advance(minutes, &[])), [[0; 3]; 2], "the minimum stays");
}

#[test]
fn no_machine_starts_for_work_it_cannot_run() {
    let mut pool = MockPool::new(0, 2);
    let mut other_zone = waiting_workload(1, 0);
    other_zone.hosts.labels.insert("zone".into(), "b".into());
    let over_budget = QueueEntry { cause: WaitCause::Budget, ..waiting_workload(1, 0) };
    assert_eq!(
        pool.advance(0, &[waiting_workload(5, 1), waiting_workload(1, 4), other_zone, over_budget]),
        [0, 0, 0]
    );

    let replicas = QueueEntry { kind: KIND_REPLICAS.into(), ..waiting_workload(5, 1) };
    assert_eq!(
        MockPool::new(0, 2).advance(0, &[replicas]),
        [2, 0, 0],
        "four of five replicas help"
    );

    // Add a worker with the fifth GPU that the workload needs. Its name starts like the pool's, but
    // it does not belong to the pool.
    pool.attach("gpu-big".parse().expect("a name"), 1);
    assert_eq!(pool.advance(0, &[waiting_workload(5, 1)]), [2, 0, 0]);

    // The new machines turn out to have no GPUs.
    pool.attach_all(0);
    assert_eq!(
        [1, 10, 1, 60].map(|minutes| pool.advance(minutes, &[waiting_workload(5, 1)])),
        [[0; 3], [0, 2, 0], [0, 0, 2], [0; 3]]
    );
}

#[test]
fn machines_that_never_join_are_stopped_and_backoff_grows() {
    let mut pool = MockPool::new(0, 4);
    let queue = [waiting_workload(1, 0)];
    assert_eq!(
        [0, 30, 0, 1].map(|minutes| pool.advance(minutes, &queue)),
        [[1, 0, 0], [0, 0, 1], [0; 3], [1, 0, 0]]
    );

    let mut starts = 0;
    for _ in 0..180 {
        pool.listed_machines.clear();
        starts += pool.advance(1, &queue)[0];
    }
    assert!((5..=12).contains(&starts), "{starts} in three hours");
}

#[test]
fn time_without_a_leader_does_not_count_against_a_worker() {
    let mut pool = MockPool::new(1, 1);
    pool.advance(0, &[]);
    pool.attach_all(2);
    pool.advance(1, &[]);

    pool.workers.clear();
    assert_eq!(pool.advance(1, &[]), [0; 3], "it has not found the new leader yet");

    pool.scaler.record_leader_failure();
    assert_eq!([60, 30].map(|minutes| pool.advance(minutes, &[])), [[0; 3], [0, 0, 1]]);
}

#[test]
fn in_random_histories_a_pool_keeps_its_limits_and_ends_at_its_minimum() {
    for seed in 0..20 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut pool = MockPool::new(1, 5);
        let mut random_below = |limit: u32| rng.next_u32() % limit;

        for _ in 0..200 {
            let queue: Vec<QueueEntry> = (0..random_below(3))
                .map(|_| waiting_workload(1 + random_below(9), random_below(3)))
                .collect();
            pool.advance(random_below(8).into(), &queue);
            assert!(pool.listed_machines.len() <= 5, "seed {seed}");

            match random_below(12) {
                0..=3 => pool.attach_all(2),
                // Simulate a restart of the autoscaler.
                4 => pool.scaler = Autoscaler::new(pool.scaler.pool.clone()),
                _ => {}
            }
            let usable_workers = pool.workers.iter_mut().filter(|worker| is_usable(worker));
            usable_workers.for_each(|worker| worker.used_slots = random_below(8).saturating_sub(4));
        }

        pool.workers.iter_mut().for_each(|worker| worker.used_slots = 0);
        for _ in 0..60 {
            pool.attach_all(2);
            pool.advance(1, &[]);
        }
        assert_eq!((pool.listed_machines.len(), pool.workers.len()), (1, 1), "seed {seed}");
    }
}

#[test]
fn an_idle_worker_that_cannot_run_the_work_does_not_keep_the_pool_from_growing() {
    let view = serde_json::json!({
        "name": "laptop", "host": "laptop", "slots": 4, "used": 0, "attached": true, "lease_ms": 1, "tasks": [],
    });
    let worker: WorkerView = serde_json::from_value(view).expect("a worker");
    let work = waiting_workload(1, 0);

    for (lacking, expected_starts) in [(Capability::Fuse, 0), (Capability::Mounts, 1)] {
        let MockPool { mut scaler, now, .. } = MockPool::new(0, 3);
        scaler.set_capabilities(CapabilityReport {
            required: [(work.id.clone(), vec![Capability::Mounts])].into(),
            missing: [(worker.name.clone(), vec![lacking])].into(),
        });

        let workers = std::slice::from_ref(&worker);
        let actions = scaler.decide(&BTreeSet::new(), workers, std::slice::from_ref(&work), now);
        assert_eq!(actions.len(), expected_starts, "{actions:?}");
    }
}

#[test]
fn a_pool_whose_machines_cannot_run_the_work_releases_them_and_starts_no_more() {
    let mut pool = MockPool::new(0, 3);
    let queue = [waiting_workload(1, 0)];
    let required = BTreeMap::from([(queue[0].id.clone(), vec![Capability::Mounts])]);
    let report = CapabilityReport { required, missing: BTreeMap::new() };
    pool.scaler.set_capabilities(report.clone());
    assert_eq!(pool.advance(0, &queue), [1, 0, 0]);
    assert_eq!(pool.scaler.unmet_capability(), None);

    pool.attach_all(2);
    let missing = [(pool.workers[0].name.clone(), vec![Capability::Mounts])].into();
    pool.scaler.set_capabilities(CapabilityReport { missing, ..report.clone() });
    assert_eq!(pool.advance(1, &queue), [0, 0, 0]);
    assert_eq!(pool.advance(10, &queue), [0, 1, 0]);
    assert_eq!(pool.advance(1, &queue), [0, 0, 1]);

    // The leader has forgotten the worker, but the pool has not.
    pool.scaler.set_capabilities(report);
    assert_eq!(pool.advance(60, &queue), [0, 0, 0]);
    assert_eq!(pool.scaler.unmet_capability(), Some(Capability::Mounts));

    // Other work gets a machine, which shows that the hosts have been repaired.
    let other_work = QueueEntry { id: "other".parse().expect("a name"), ..waiting_workload(1, 0) };
    assert_eq!(pool.advance(1, &[other_work]), [1, 0, 0]);
    pool.attach_all(2);
    pool.advance(1, &queue);
    assert_eq!(pool.scaler.unmet_capability(), None);
}
