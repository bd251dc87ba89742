//! The autoscaler: decides which machines of a pool to start, drain and stop, so that the workers
//! match the queue. The `cluster capacity` command fetches the current state and carries out the
//! actions. It talks to the leader and to the pool's *hook*, which lists, starts and stops
//! machines.
//!
//! Invariants: a pool never has more than `max` machines, and a worker with tasks is never stopped.
//! The autoscaler remembers only timestamps and reads everything else afresh, so a new process can
//! take over from the previous one.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::protocol::capabilities::Capability;
use api::queue::{QueueEntry, WaitCause};
use api::records::{KIND_REPLICAS, WorkerState, WorkerView};
use api::resources::HostResources;
use serde::{Deserialize, Serialize};

use crate::decision::Millis;

/// How long a hook's listing may lag behind a machine being started or stopped.
const LISTING_LAG_MS: u64 = 120_000;
/// The initial backoff after a machine fails to start. It doubles up to `MAX_BACKOFF_MS`.
const INITIAL_BACKOFF_MS: u64 = 30_000;
const MAX_BACKOFF_MS: u64 = 1_800_000;
/// Number of hexadecimal digits that follow the pool's name in a machine's name.
const NAME_SUFFIX_DIGITS: usize = 11;

/// A pool of identical machines.
#[derive(Clone, Debug)]
pub struct MachinePool {
    /// The name prefix of the pool's machines and their workers.
    pub name: Name,
    /// The number of machines kept even without work.
    pub min: usize,
    /// The maximum number of machines.
    pub max: usize,
    /// The number of tasks that each machine can run at once.
    pub slots: u32,
    /// The resources per machine.
    pub host: HostResources,
    /// A machine without work is released after this time.
    pub idle_timeout_ms: u64,
    /// A machine without a usable worker is released after this time.
    pub start_timeout_ms: u64,
}

/// The capabilities that workloads require and that workers lack. Empty lists are left out.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CapabilityReport {
    /// The required capabilities of each unfinished workload, by its id.
    pub required: BTreeMap<Name, Vec<Capability>>,
    /// The missing capabilities of each worker, by its name.
    pub missing: BTreeMap<Name, Vec<Capability>>,
}

impl CapabilityReport {
    fn missing_on(&self, worker: &Name) -> &[Capability] {
        self.missing.get(worker).map_or(&[], Vec::as_slice)
    }

    /// Returns whether a host that lacks `missing` can run the workload.
    fn allows(&self, missing: &[Capability], workload: &Name) -> bool {
        let mut required = self.required.get(workload).into_iter().flatten();
        !required.any(|capability| missing.contains(capability))
    }
}

/// An action that the autoscaler has decided on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScalingAction {
    /// The hook starts a machine.
    Start(Name),
    /// The leader drains a worker, unless it has got a task meanwhile.
    Drain(Name),
    /// The hook stops a machine, for this reason.
    Stop(Name, &'static str),
}

#[derive(Clone, Debug, Default)]
struct Machine {
    /// When this process started the machine.
    started_at: Option<Millis>,
    stopped_at: Option<Millis>,
    /// Whether the machine's worker has ever been usable.
    has_joined: bool,
    /// Since when the machine has had no usable worker.
    absent_since: Option<Millis>,
    /// Since when the machine has had no work, and none waiting for it.
    idle_since: Option<Millis>,
}

/// Makes the scaling decisions for one pool.
#[derive(Debug)]
pub struct Autoscaler {
    pool: MachinePool,
    machines: BTreeMap<Name, Machine>,
    last_machine_number: u64,
    failures: u32,
    backoff_until: Millis,
    capabilities: CapabilityReport,
    /// The pool's worker that joined last. It stands for the machines that have yet to join.
    newest_worker: Option<Name>,
    /// The capabilities that `newest_worker` lacked when it was last seen.
    pool_missing: Vec<Capability>,
}

/// The free capacity of a worker, or the expected capacity of a machine.
#[derive(Clone, Debug)]
struct FreeCapacity<'a> {
    /// `None` if the machine has yet to be started.
    name: Option<&'a Name>,
    host: &'a HostResources,
    missing: &'a [Capability],
    slots: u32,
    cpus: f64,
    memory: u64,
    gpus: u32,
    /// Whether queued work has been placed here.
    is_needed: bool,
}

impl<'a> FreeCapacity<'a> {
    fn new(
        name: Option<&'a Name>,
        slots: u32,
        host: &'a HostResources,
        missing: &'a [Capability],
    ) -> Self {
        // A host that reports 0 CPUs or 0 memory counts as unlimited.
        let cpus = if host.cpus == 0 { f64::INFINITY } else { f64::from(host.cpus) };
        let memory = if host.memory.0 == 0 { u64::MAX } else { host.memory.0 };
        Self {
            name,
            host,
            missing,
            slots,
            cpus,
            memory,
            gpus: host.gpus.len() as u32,
            is_needed: false,
        }
    }

    /// Returns a worker's free capacity. The leader does not report what a busy worker's tasks use,
    /// so such a worker offers only its free slots, and no CPUs, memory or GPUs.
    fn from_worker(worker: &'a WorkerView, missing: &'a [Capability]) -> Self {
        let slots = worker.slots.saturating_sub(worker.used_slots);
        let capacity = Self::new(Some(&worker.name), slots, &worker.resources, missing);
        if worker.used_slots == 0 {
            capacity
        } else {
            Self { cpus: 0.0, memory: 0, gpus: 0, ..capacity }
        }
    }

    fn fitting_tasks(&self, workload: &QueueEntry) -> u32 {
        let cpus = workload.task_resources.cpus.map(|cpus| (self.cpus / cpus) as u64);
        let memory =
            workload.task_resources.memory.and_then(|memory| self.memory.checked_div(memory.0));
        let gpus = self.gpus.checked_div(workload.task_resources.gpus).map(u64::from);
        let max_tasks =
            [cpus, memory, gpus].into_iter().flatten().fold(self.slots.into(), u64::min);
        if max_tasks > 0 && workload.hosts.allows(self.host) { max_tasks as u32 } else { 0 }
    }

    fn reserve(&mut self, workload: &QueueEntry, tasks: u32) {
        self.slots -= tasks;
        self.cpus -= workload.task_resources.cpus.unwrap_or(0.0) * f64::from(tasks);
        self.memory -=
            workload.task_resources.memory.map_or(0, |memory| memory.0) * u64::from(tasks);
        self.gpus -= workload.task_resources.gpus * tasks;
        self.is_needed |= tasks > 0;
    }
}

/// Places the workloads that wait for capacity, using first fit. A workload whose tasks must run
/// together reserves nothing unless they all fit.
fn pack_first_fit(
    capacities: &mut [FreeCapacity<'_>],
    queue: &[QueueEntry],
    capabilities: &CapabilityReport,
) {
    for workload in queue.iter().filter(|workload| workload.cause == WaitCause::Capacity) {
        let fitting_tasks = |capacity: &FreeCapacity<'_>| {
            let is_capable = capabilities.allows(capacity.missing, &workload.id);
            if is_capable { capacity.fitting_tasks(workload) } else { 0 }
        };
        let fitting_total: u64 = capacities.iter().map(fitting_tasks).map(u64::from).sum();
        // Serving replicas are the exception, because each is useful on its own.
        if fitting_total >= u64::from(workload.tasks) || workload.kind == KIND_REPLICAS {
            let mut remaining_tasks = workload.tasks;
            for capacity in &mut *capacities {
                let tasks = fitting_tasks(capacity).min(remaining_tasks);
                capacity.reserve(workload, tasks);
                remaining_tasks -= tasks;
            }
        }
    }
}

fn is_usable(worker: &WorkerView) -> bool {
    matches!(worker.state, WorkerState::Attached | WorkerState::Checking)
}

impl Autoscaler {
    /// Creates a scaler that knows no machines yet.
    pub fn new(pool: MachinePool) -> Self {
        Self {
            pool,
            machines: BTreeMap::new(),
            last_machine_number: 0,
            failures: 0,
            backoff_until: Millis(0),
            capabilities: CapabilityReport::default(),
            newest_worker: None,
            pool_missing: Vec::new(),
        }
    }

    /// Takes the leader's latest report. It must be newer than the workers and the queue that
    /// [`Self::decide`] gets next.
    pub fn set_capabilities(&mut self, report: CapabilityReport) {
        self.capabilities = report;
    }

    /// Returns a capability that an unfinished workload needs and the pool's machines lack.
    pub fn unmet_capability(&self) -> Option<Capability> {
        let required = self.capabilities.required.values().flatten();
        required.copied().filter(|capability| self.pool_missing.contains(capability)).min()
    }

    /// Returns whether a machine with this name belongs to the pool.
    pub fn owns_machine(&self, name: &str) -> bool {
        let suffix = name.strip_prefix(self.pool.name.as_str());
        let number = suffix.and_then(|suffix| suffix.strip_prefix('-'));
        number.is_some_and(|digits| {
            digits.len() == NAME_SUFFIX_DIGITS
                && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
        })
    }

    /// Records that the hook failed to start a machine. If the machine exists anyway, the hook will
    /// list it.
    pub fn record_start_failure(&mut self, name: &Name, now: Millis) {
        self.machines.remove(name);
        self.back_off(now);
    }

    /// Records that the leader did not respond, and restarts the timers of absent workers. Workers
    /// keep running without a leader, and need time to find the next one.
    pub fn record_leader_failure(&mut self) {
        self.machines.values_mut().for_each(|machine| machine.absent_since = None);
    }

    fn back_off(&mut self, now: Millis) {
        if now >= self.backoff_until {
            self.backoff_until =
                now.plus((INITIAL_BACKOFF_MS << self.failures.min(8)).min(MAX_BACKOFF_MS));
            self.failures += 1;
        }
    }

    /// Returns the next actions. `listed_machines` holds the machines that the hook knows, and
    /// `queue` the waiting workloads in order.
    pub fn decide(
        &mut self,
        listed_machines: &BTreeSet<Name>,
        workers: &[WorkerView],
        queue: &[QueueEntry],
        now: Millis,
    ) -> Vec<ScalingAction> {
        let workers: BTreeMap<&Name, &WorkerView> =
            workers.iter().map(|it| (&it.name, it)).collect();
        self.sync_machines(listed_machines, &workers, now);
        let (needed_machines, required_starts) = self.compute_demand(&workers, queue);

        let is_leaving = |name: &Name| {
            let states = [WorkerState::Draining, WorkerState::Drained, WorkerState::Leaving];
            workers.get(name).is_some_and(|worker| states.contains(&worker.state))
        };
        let is_active =
            |(name, machine): &(&Name, &Machine)| machine.stopped_at.is_none() && !is_leaving(name);
        let mut active_count = self.machines.iter().filter(is_active).count();
        let mut has_start_failed = false;

        let mut actions = Vec::new();
        for (name, machine) in &mut self.machines {
            let worker = workers.get(name);
            let is_busy = worker.is_some_and(|it| it.used_slots > 0 || !it.tasks.is_empty());
            let is_needed = is_busy || needed_machines.contains(name);
            machine.idle_since = (!is_needed).then(|| machine.idle_since.unwrap_or(now));
            let has_elapsed =
                |since: Option<Millis>, ms| since.is_some_and(|it| now.since(it) >= ms);
            let is_surplus = has_elapsed(machine.idle_since, self.pool.idle_timeout_ms)
                && active_count > self.pool.min;

            let stop_reason = match worker.map(|worker| worker.state) {
                _ if is_busy => continue,
                _ if has_elapsed(machine.stopped_at, LISTING_LAG_MS) => {
                    "it is still listed after it was stopped"
                }
                _ if machine.stopped_at.is_some() => continue,
                Some(WorkerState::Drained) => "its worker is drained",
                _ if has_elapsed(machine.absent_since, self.pool.start_timeout_ms) => {
                    has_start_failed |= !machine.has_joined;
                    "it has had no usable worker for too long"
                }
                _ if !is_surplus || is_leaving(name) => continue,
                Some(WorkerState::Attached | WorkerState::Avoided) => {
                    active_count -= 1;
                    actions.push(ScalingAction::Drain(name.clone()));
                    continue;
                }
                // Stop a machine without a worker only if it never joined. Otherwise its worker may
                // merely be reconnecting, and still have tasks.
                None if machine.started_at.is_some() && !machine.has_joined => {
                    "it is no longer needed"
                }
                _ => continue,
            };

            active_count -= usize::from(machine.stopped_at.is_none() && !is_leaving(name));
            machine.stopped_at = Some(now);
            actions.push(ScalingAction::Stop(name.clone(), stop_reason));
        }

        if has_start_failed {
            self.back_off(now);
        }

        let headroom = self.pool.max.saturating_sub(self.machines.len());
        let start_count =
            required_starts.max(self.pool.min.saturating_sub(active_count)).min(headroom);
        for _ in 0..if now < self.backoff_until { 0 } else { start_count } {
            // Numbering by the clock keeps names unique across restarts of this process.
            self.last_machine_number = now.0.max(self.last_machine_number + 1);
            let name =
                format!("{}-{:0NAME_SUFFIX_DIGITS$x}", self.pool.name, self.last_machine_number)
                    .parse::<Name>();
            let Ok(name) = name else { break };
            let machine =
                Machine { started_at: Some(now), absent_since: Some(now), ..Machine::default() };
            self.machines.insert(name.clone(), machine);
            actions.push(ScalingAction::Start(name));
        }

        actions
    }

    fn sync_machines(
        &mut self,
        listed_machines: &BTreeSet<Name>,
        workers: &BTreeMap<&Name, &WorkerView>,
        now: Millis,
    ) {
        for name in listed_machines {
            if self.owns_machine(name.as_str()) {
                self.machines.entry(name.clone()).or_default();
            }
        }

        let mut has_start_failed = false;
        self.machines.retain(|name, machine| {
            let is_expected_to_join = !machine.has_joined && machine.stopped_at.is_none();
            let is_new = is_expected_to_join
                && machine
                    .started_at
                    .is_some_and(|start_time| now.since(start_time) < LISTING_LAG_MS);
            let is_connected = machine.stopped_at.is_none()
                && workers.get(name).is_some_and(|worker| worker.is_connected);
            let exists = listed_machines.contains(name) || is_new || is_connected;
            has_start_failed |= !exists && is_expected_to_join;
            exists
        });

        for (name, machine) in &mut self.machines {
            let worker = workers.get(name).filter(|it| is_usable(it) || it.used_slots > 0);
            machine.absent_since = worker.is_none().then(|| machine.absent_since.unwrap_or(now));
            let Some(worker) = worker.filter(|_| !machine.has_joined) else { continue };
            machine.has_joined = true;
            self.failures = 0;
            // Replace the configured resources with the real worker's. If the user described them
            // wrongly, the pool would otherwise keep starting machines that cannot run the work.
            self.pool.slots = worker.slots;
            self.pool.host = worker.resources.clone();
            self.newest_worker = Some(name.clone());
        }

        if let Some(name) = &self.newest_worker
            && workers.get(name).is_some_and(|worker| is_usable(worker))
        {
            self.pool_missing = self.capabilities.missing_on(name).to_vec();
        }

        if has_start_failed {
            self.back_off(now);
        }
    }

    /// Returns the workers and machines that queued work needs, and how many more machines to
    /// start.
    fn compute_demand(
        &self,
        workers: &BTreeMap<&Name, &WorkerView>,
        queue: &[QueueEntry],
    ) -> (BTreeSet<Name>, usize) {
        let MachinePool { slots, host, max, .. } = &self.pool;
        let mut capacities: Vec<FreeCapacity<'_>> = workers
            .values()
            .filter(|it| is_usable(it))
            .map(|it| FreeCapacity::from_worker(it, self.capabilities.missing_on(&it.name)))
            .collect();
        // Fill workers outside the pool first, so that the pool's own workers become idle and can
        // be released.
        capacities.sort_by_key(|capacity| {
            capacity.name.is_some_and(|name| self.machines.contains_key(name))
        });

        let new_machine = FreeCapacity::new(None, *slots, host, &self.pool_missing);
        let starting_machines =
            self.machines.iter().filter(|(_, it)| !it.has_joined && it.stopped_at.is_none());
        capacities.extend(
            starting_machines.map(|(name, _)| FreeCapacity { name: Some(name), ..new_machine }),
        );
        let headroom = max.saturating_sub(self.machines.len());
        capacities.extend(std::iter::repeat_n(new_machine, headroom));

        pack_first_fit(&mut capacities, queue, &self.capabilities);
        capacities.retain(|capacity| capacity.is_needed);
        let start_count = capacities.iter().filter(|capacity| capacity.name.is_none()).count();
        (capacities.iter().filter_map(|capacity| capacity.name.cloned()).collect(), start_count)
    }
}

#[cfg(test)]
mod tests;
