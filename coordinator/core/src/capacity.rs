//! Which machines of a pool are started, drained and stopped, so that the workers follow the queue. `cluster capacity` asks the
//! leader and the pool's hook what there is, and carries the steps out.
//!
//! Invariants: a pool never has more than `max` machines, and a worker with tasks is never stopped. Only times are remembered,
//! so a new process continues where the former one ended.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::queue::{Cause, Waiting};
use api::records::{KIND_REPLICAS, WorkerState, WorkerView};
use api::resources::HostResources;

use crate::decision::Millis;

/// A hook may list a machine so much later than it was started, or still list it after it was stopped.
const LAG_MS: u64 = 120_000;
/// The pause after a machine has failed to start. It doubles up to the second value.
const PAUSE_MS: u64 = 30_000;
const PAUSE_MAX_MS: u64 = 1_800_000;
/// Hexadecimal digits after the pool's name in that of a machine.
const DIGITS: usize = 11;

/// Machines that are alike.
#[derive(Clone, Debug)]
pub struct Pool {
    /// The names of its machines, and of their workers, begin with it.
    pub name: Name,
    /// It keeps so many, even without work.
    pub min: usize,
    /// The most machines.
    pub max: usize,
    /// The slots of each.
    pub slots: u32,
    /// What each has.
    pub host: HostResources,
    /// A machine without work is given back after this time.
    pub idle_ms: u64,
    /// A machine without a usable worker is given back after this time.
    pub start_ms: u64,
}

/// What is to be done.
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
    /// When this process started it.
    started: Option<Millis>,
    stopped: Option<Millis>,
    has_joined: bool,
    /// Since when it has no usable worker.
    absent: Option<Millis>,
    /// Since when it has no work, and none waits for it.
    unneeded: Option<Millis>,
}

/// Decides for one pool.
#[derive(Debug)]
pub struct Scaler {
    pool: Pool,
    machines: BTreeMap<Name, Machine>,
    number: u64,
    failures: u32,
    paused_until: Millis,
}

/// What is free on a worker, or will be on a machine.
#[derive(Clone, Debug)]
struct Room<'a> {
    /// Absent: the machine would have to be started.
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

    /// The leader does not say what the tasks of a busy worker have, so only its free slots count.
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

/// Puts the work that lacks room into the first rooms that have some. A gang that does not fit as a whole takes none.
fn pack(rooms: &mut [Room<'_>], waiting: &[Waiting]) {
    for work in waiting.iter().filter(|work| work.cause == Cause::Capacity) {
        let fit: u64 = rooms.iter().map(|room| u64::from(room.fits(work))).sum();
        // Each replica is of use by itself.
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
    /// One that knows no machine yet.
    pub fn new(pool: Pool) -> Self {
        Self { pool, machines: BTreeMap::new(), number: 0, failures: 0, paused_until: Millis(0) }
    }

    /// Whether a machine with this name is one of the pool's.
    pub fn owns(&self, name: &str) -> bool {
        let number = name.strip_prefix(self.pool.name.as_str()).and_then(|it| it.strip_prefix('-'));
        number.is_some_and(|it| it.len() == DIGITS && it.bytes().all(|it| it.is_ascii_hexdigit()))
    }

    /// The hook has failed to start a machine. If it exists all the same, the hook lists it.
    pub fn start_failed(&mut self, name: &Name, now: Millis) {
        self.machines.remove(name);
        self.pause(now);
    }

    /// The leader has not answered. Workers go on without one, and need time to find the next.
    pub fn leader_failed(&mut self) {
        self.machines.values_mut().for_each(|machine| machine.absent = None);
    }

    fn pause(&mut self, now: Millis) {
        if now >= self.paused_until {
            self.paused_until = now.plus((PAUSE_MS << self.failures.min(8)).min(PAUSE_MAX_MS));
            self.failures += 1;
        }
    }

    /// The next steps. `listed`: the machines that the hook knows. `waiting`: the queue, in its order.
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
                // A worker that only reconnects may have tasks.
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
                it.stopped.is_none() && workers.get(name).is_some_and(|it| it.attached);
            let exists = listed.contains(name) || is_new || is_connected;
            has_failed |= !exists && is_expected;
            exists
        });
        for (name, machine) in &mut self.machines {
            let worker = workers.get(name).filter(|it| is_usable(it) || it.used > 0);
            machine.absent = worker.is_none().then(|| machine.absent.unwrap_or(now));
            let Some(worker) = worker.filter(|_| !machine.has_joined) else { continue };
            (machine.has_joined, self.failures) = (true, 0);
            // If the user has described them wrongly, no further machine would help.
            (self.pool.slots, self.pool.host) = (worker.slots, worker.resources.clone());
        }
        if has_failed {
            self.pause(now);
        }
    }

    /// The workers and machines for which work waits, and how many more it needs.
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
