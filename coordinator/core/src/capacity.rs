//! The autoscaler: decides which machines of a pool to start, drain and stop, so that the workers
//! match the queue. `cluster capacity` gets the current state from the leader and from the pool's
//! *hook*, which lists, starts and stops machines, and then carries out the actions.
//!
//! Invariants: a pool never has more than `max` machines, and a worker with tasks is never stopped.
//! Only timestamps are remembered, so a new process continues where the previous one left off.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::queue::{Cause, Waiting};
use api::records::{KIND_REPLICAS, WorkerState, WorkerView};
use api::resources::HostResources;

use crate::decision::Millis;

/// How long a hook's listing may lag behind a machine being started or stopped.
const LAG_MS: u64 = 120_000;
/// The initial backoff after a machine fails to start. It doubles up to `BACKOFF_MAX_MS`.
const PAUSE_MS: u64 = 30_000;
const PAUSE_MAX_MS: u64 = 1_800_000;
/// Number of hexadecimal digits that follow the pool's name in a machine's name.
const DIGITS: usize = 11;

/// A pool of identical machines.
#[derive(Clone, Debug)]
pub struct Pool {
    /// The name prefix of the pool's machines and their workers.
    pub name: Name,
    /// The number of machines kept even without work.
    pub min: usize,
    /// The maximum number of machines.
    pub max: usize,
    /// The slots per machine.
    pub slots: u32,
    /// The resources per machine.
    pub host: HostResources,
    /// A machine without work is released after this time.
    pub idle_ms: u64,
    /// A machine without a usable worker is released after this time.
    pub start_ms: u64,
}

/// An action that the autoscaler has decided on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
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
    started: Option<Millis>,
    stopped: Option<Millis>,
    has_joined: bool,
    /// Since when the machine has had no usable worker.
    absent: Option<Millis>,
    /// Since when the machine has had no work, and none waiting for it.
    unneeded: Option<Millis>,
}

/// Makes the scaling decisions for one pool.
#[derive(Debug)]
pub struct Scaler {
    pool: Pool,
    machines: BTreeMap<Name, Machine>,
    number: u64,
    failures: u32,
    paused_until: Millis,
}

/// The free capacity of a worker, or the expected capacity of a machine.
#[derive(Clone, Debug)]
struct Room<'a> {
    /// `None` if the machine has yet to be started.
    name: Option<&'a Name>,
    host: &'a HostResources,
    slots: u32,
    cpus: f64,
    memory: u64,
    gpus: u32,
    is_needed: bool,
}

impl<'a> Room<'a> {
    fn new(name: Option<&'a Name>, slots: u32, host: &'a HostResources) -> Self {
        let cpus = if host.cpus == 0 { f64::INFINITY } else { f64::from(host.cpus) };
        let memory = if host.memory.0 == 0 { u64::MAX } else { host.memory.0 };
        Self { name, host, slots, cpus, memory, gpus: host.gpus.len() as u32, is_needed: false }
    }

    /// The leader does not report the resources that a busy worker's tasks use, so only its free
    /// slots count.
    fn of(worker: &'a WorkerView) -> Self {
        let slots = worker.slots.saturating_sub(worker.used);
        let room = Self::new(Some(&worker.name), slots, &worker.resources);
        if worker.used == 0 { room } else { Self { cpus: 0.0, memory: 0, gpus: 0, ..room } }
    }

    fn fits(&self, work: &Waiting) -> u32 {
        let cpus = work.each.cpus.map(|cpus| (self.cpus / cpus) as u64);
        let memory = work.each.memory.and_then(|memory| self.memory.checked_div(memory.0));
        let gpus = self.gpus.checked_div(work.each.gpus).map(u64::from);
        let most = [cpus, memory, gpus].into_iter().flatten().fold(self.slots.into(), u64::min);
        if most > 0 && work.hosts.allows(self.host) { most as u32 } else { 0 }
    }

    fn take(&mut self, work: &Waiting, tasks: u32) {
        self.slots -= tasks;
        self.cpus -= work.each.cpus.unwrap_or(0.0) * f64::from(tasks);
        self.memory -= work.each.memory.map_or(0, |memory| memory.0) * u64::from(tasks);
        self.gpus -= work.each.gpus * tasks;
        self.is_needed |= tasks > 0;
    }
}

/// Places the workloads that wait for capacity, using first fit. A gang that does not fit as a
/// whole reserves nothing.
fn pack(rooms: &mut [Room<'_>], waiting: &[Waiting]) {
    for work in waiting.iter().filter(|work| work.cause == Cause::Capacity) {
        let fit: u64 = rooms.iter().map(|room| u64::from(room.fits(work))).sum();
        // Each replica is useful on its own.
        if fit >= u64::from(work.tasks) || work.kind == KIND_REPLICAS {
            let mut left = work.tasks;
            for room in &mut *rooms {
                let tasks = room.fits(work).min(left);
                room.take(work, tasks);
                left -= tasks;
            }
        }
    }
}

fn is_usable(worker: &WorkerView) -> bool {
    matches!(worker.state, WorkerState::Attached | WorkerState::Checking)
}

impl Scaler {
    /// Creates a scaler that knows no machines yet.
    pub fn new(pool: Pool) -> Self {
        Self { pool, machines: BTreeMap::new(), number: 0, failures: 0, paused_until: Millis(0) }
    }

    /// Returns whether a machine with this name belongs to the pool.
    pub fn owns(&self, name: &str) -> bool {
        let suffix = name.strip_prefix(self.pool.name.as_str());
        let number = suffix.and_then(|suffix| suffix.strip_prefix('-'));
        number.is_some_and(|digits| digits.len() == DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
    }

    /// Records that the hook failed to start a machine. If the machine exists anyway, the hook will
    /// list it.
    pub fn start_failed(&mut self, name: &Name, now: Millis) {
        self.machines.remove(name);
        self.pause(now);
    }

    /// Records that the leader did not respond. Workers keep running without one, and need time to
    /// find the next.
    pub fn leader_failed(&mut self) {
        self.machines.values_mut().for_each(|machine| machine.absent = None);
    }

    fn pause(&mut self, now: Millis) {
        if now >= self.paused_until {
            self.paused_until = now.plus((PAUSE_MS << self.failures.min(8)).min(PAUSE_MAX_MS));
            self.failures += 1;
        }
    }

    /// Returns the next actions. `listed` holds the machines that the hook knows, and `waiting` is
    /// the queue in order.
    pub fn decide(
        &mut self,
        listed: &BTreeSet<Name>,
        workers: &[WorkerView],
        waiting: &[Waiting],
        now: Millis,
    ) -> Vec<Step> {
        let workers: BTreeMap<&Name, &WorkerView> =
            workers.iter().map(|it| (&it.name, it)).collect();
        self.observe(listed, &workers, now);
        let (needed, new) = self.needs(&workers, waiting);

        let is_leaving = |name: &Name| {
            let states = [WorkerState::Draining, WorkerState::Drained, WorkerState::Leaving];
            workers.get(name).is_some_and(|worker| states.contains(&worker.state))
        };
        let stays = |(name, it): &(&Name, &Machine)| it.stopped.is_none() && !is_leaving(name);
        let (mut staying, mut has_failed) = (self.machines.iter().filter(stays).count(), false);

        let mut steps = Vec::new();
        for (name, machine) in &mut self.machines {
            let worker = workers.get(name);
            let is_busy = worker.is_some_and(|it| it.used > 0 || !it.tasks.is_empty());
            let is_needed = is_busy || needed.contains(name);
            machine.unneeded = (!is_needed).then(|| machine.unneeded.unwrap_or(now));
            let has_lasted =
                |since: Option<Millis>, ms| since.is_some_and(|it| now.since(it) >= ms);
            let is_spare =
                has_lasted(machine.unneeded, self.pool.idle_ms) && staying > self.pool.min;

            let why = match worker.map(|worker| worker.state) {
                _ if is_busy => continue,
                _ if has_lasted(machine.stopped, LAG_MS) => {
                    "it is still listed after it was stopped"
                }
                _ if machine.stopped.is_some() => continue,
                Some(WorkerState::Drained) => "its worker is drained",
                _ if has_lasted(machine.absent, self.pool.start_ms) => {
                    has_failed |= !machine.has_joined;
                    "it has had no usable worker for too long"
                }
                _ if !is_spare || is_leaving(name) => continue,
                Some(WorkerState::Attached | WorkerState::Avoided) => {
                    staying -= 1;
                    steps.push(Step::Drain(name.clone()));
                    continue;
                }
                // Only a machine that never joined: a worker that is merely reconnecting may have
                // tasks.
                None if machine.started.is_some() && !machine.has_joined => {
                    "it is no longer needed"
                }
                _ => continue,
            };

            staying -= usize::from(machine.stopped.is_none() && !is_leaving(name));
            machine.stopped = Some(now);
            steps.push(Step::Stop(name.clone(), why));
        }

        if has_failed {
            self.pause(now);
        }

        let free = self.pool.max.saturating_sub(self.machines.len());
        let new = new.max(self.pool.min.saturating_sub(staying)).min(free);
        for _ in 0..if now < self.paused_until { 0 } else { new } {
            self.number = now.0.max(self.number + 1);
            let name = format!("{}-{:0DIGITS$x}", self.pool.name, self.number).parse::<Name>();
            let Ok(name) = name else { break };
            let machine = Machine { started: Some(now), absent: Some(now), ..Machine::default() };
            self.machines.insert(name.clone(), machine);
            steps.push(Step::Start(name));
        }

        steps
    }

    fn observe(
        &mut self,
        listed: &BTreeSet<Name>,
        workers: &BTreeMap<&Name, &WorkerView>,
        now: Millis,
    ) {
        for name in listed {
            if self.owns(name.as_str()) {
                self.machines.entry(name.clone()).or_default();
            }
        }

        let mut has_failed = false;
        self.machines.retain(|name, it| {
            let is_expected = !it.has_joined && it.stopped.is_none();
            let is_new = is_expected && it.started.is_some_and(|then| now.since(then) < LAG_MS);
            let is_connected =
                it.stopped.is_none() && workers.get(name).is_some_and(|worker| worker.attached);
            let exists = listed.contains(name) || is_new || is_connected;
            has_failed |= !exists && is_expected;
            exists
        });

        for (name, machine) in &mut self.machines {
            let worker = workers.get(name).filter(|it| is_usable(it) || it.used > 0);
            machine.absent = worker.is_none().then(|| machine.absent.unwrap_or(now));
            let Some(worker) = worker.filter(|_| !machine.has_joined) else { continue };
            (machine.has_joined, self.failures) = (true, 0);
            // Adopt the real worker's resources: if the user described them wrongly, more machines
            // would not help.
            (self.pool.slots, self.pool.host) = (worker.slots, worker.resources.clone());
        }

        if has_failed {
            self.pause(now);
        }
    }

    /// Returns the workers and machines that queued work needs, and how many more machines to
    /// start.
    fn needs(
        &self,
        workers: &BTreeMap<&Name, &WorkerView>,
        waiting: &[Waiting],
    ) -> (BTreeSet<Name>, usize) {
        let Pool { slots, host, max, .. } = &self.pool;
        let mut rooms: Vec<Room<'_>> =
            workers.values().filter(|it| is_usable(it)).map(|it| Room::of(it)).collect();
        // The pool's workers come last, so that they are the ones that become idle.
        rooms.sort_by_key(|room| room.name.is_some_and(|name| self.machines.contains_key(name)));

        let starting =
            self.machines.iter().filter(|(_, it)| !it.has_joined && it.stopped.is_none());
        rooms.extend(starting.map(|(name, _)| Room::new(Some(name), *slots, host)));
        let free = max.saturating_sub(self.machines.len());
        rooms.extend(std::iter::repeat_n(Room::new(None, *slots, host), free));

        pack(&mut rooms, waiting);
        rooms.retain(|room| room.is_needed);
        let new = rooms.iter().filter(|room| room.name.is_none()).count();
        (rooms.iter().filter_map(|room| room.name.cloned()).collect(), new)
    }
}

#[cfg(test)]
mod tests;
