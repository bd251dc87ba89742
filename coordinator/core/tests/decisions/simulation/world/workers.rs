//! Simulated workers that behave like real ones: task events are kept until acknowledged and resent
//! after a reconnect, a task stays in the inventory until its exit is acknowledged, and orders
//! arrive in sequence or not at all.

use std::collections::{BTreeMap, VecDeque};

use api::ids::{Generation, Name, TaskId};
use api::protocol::session::{
    Assignment, CoordinatorMessage, ExitCause, LeaveScope, RankOrder, RankReport, SetupFailure,
    TaskEvent, TaskView, WorkerHello, WorkerMessage,
};
use api::resources::{GpuList, GrantedResources, HostResources};
use coordinator_core::{Input, Millis, SessionId};

use super::World;
use super::processes::{Process, Stage};
use crate::simulation::audit::host;
use crate::support::{LEASE_MS, hello};

/// A worker's processes, and the events that the leader has not acknowledged.
#[derive(Debug, Default)]
pub struct Worker {
    incarnation: u64,
    pub session: Option<SessionId>,
    pub is_frozen: bool,
    /// Whether the worker is shutting down. It starts no more tasks, and comes back as a new
    /// incarnation.
    pub is_leaving: bool,
    /// Whether the worker is draining. It starts no more tasks until it is undrained.
    pub is_draining: bool,
    /// A drain (`true`) or undrain (`false`) order that arrived while the worker was frozen. The
    /// order takes effect if the worker thaws in the same session.
    late: Option<bool>,
    /// Whether a client's drain request was acknowledged, with no undrain since.
    pub asked_to_drain: bool,
    /// Whether a leader has accepted this incarnation. Until then, requests refer to the previous
    /// one.
    pub is_known: bool,
    /// The failure message, if the last host check failed.
    unhealthy: Option<String>,
    /// When a leader last heard from the worker.
    heard: Option<Millis>,
    /// For each task, the generation that its workload had reached when the worker reconnected
    /// after its lease expired.
    missed: BTreeMap<TaskId, Generation>,
    pub tasks: BTreeMap<TaskId, Process>,
    pub facts: VecDeque<(TaskId, TaskEvent)>,
    /// The events delivered in this session. Their acknowledgements may be lost with the session.
    sent: Vec<(TaskId, TaskEvent)>,
    /// How many of `sent_events` were delivered before commits were delayed. The others cannot have
    /// been acknowledged.
    acknowledged: usize,
}

impl Worker {
    pub fn is_going(&self) -> bool {
        self.is_leaving || self.is_draining
    }

    pub fn process(&mut self, task: &TaskId) -> &mut Process {
        self.tasks.get_mut(task).expect("a process")
    }

    pub fn report(&mut self, task: &TaskId, report: RankReport) {
        let generation = self.process(task).generation;
        self.facts.push_back((task.clone(), TaskEvent::Report { generation, report }));
    }

    pub fn end(&mut self, task: &TaskId, cause: ExitCause) {
        // An error before a process has done anything is a setup failure.
        let is_new = self.tasks.get(task).is_some_and(Process::is_in_setup);
        let is_error = matches!(cause, ExitCause::Code { damaged: None, .. });
        let setup = (is_new && is_error).then_some(SetupFailure::Failed);

        let ended = self.tasks.remove(task).map(|process| process.assignment);
        let saving = matches!(ended, Some(Assignment::Command(_))) && cause != ExitCause::Completed;
        self.facts.push_back((task.clone(), TaskEvent::Exited { cause, saving, setup }));
        self.facts.extend(saving.then(|| (task.clone(), TaskEvent::Saved { fact: None })));
    }

    fn exits(&self) -> impl Iterator<Item = &TaskId> {
        let is_exit = |(_, event): &&(TaskId, TaskEvent)| matches!(event, TaskEvent::Exited { .. });
        self.facts.iter().filter(is_exit).map(|(task, _)| task)
    }

    fn inventory(&self) -> Vec<TaskView> {
        let dead = |task: &TaskId| TaskView {
            task: task.clone(),
            address: None,
            has_peers: false,
            generation: None,
            holds_state: false,
            waits: false,
            resources: Default::default(),
        };
        let live = self.tasks.iter().map(|(task, process)| TaskView {
            task: task.clone(),
            address: process.address,
            has_peers: process.has_peers,
            generation: Some(process.generation),
            holds_state: process.held.is_some(),
            waits: process.waits,
            resources: process.resources.clone(),
        });
        self.exits().map(dead).chain(live).collect()
    }
}

impl World {
    pub(super) fn add_worker(&mut self, name: &'static str) {
        self.workers.entry(name).or_insert_with(|| Worker { incarnation: 1, ..Worker::default() });
    }

    pub(super) fn worker(&mut self, name: &str) -> &mut Worker {
        self.workers.get_mut(name).expect("a worker")
    }

    pub(super) fn worker_names(&self) -> Vec<&'static str> {
        self.workers.keys().copied().collect()
    }

    pub(super) fn owner_of(&self, session: SessionId) -> Option<&'static str> {
        self.workers.iter().find(|(_, it)| it.session == Some(session)).map(|(name, _)| *name)
    }

    // ---- sessions ---------------------------------------------------------------------------

    pub(super) fn attach(&mut self, name: &'static str) {
        if self.worker(name).is_frozen {
            return;
        }

        self.cut(name);
        self.sessions += 1;
        let (session, now, host) = (SessionId(self.sessions), self.shell.now, host(name));
        if self.workers[name].heard.is_some_and(|it| now.since(it) > LEASE_MS) {
            let reached = |task: &TaskId| {
                Some((task.clone(), self.audit.book.workload(&task.workload)?.status.generation))
            };
            let missed = self.workers[name].tasks.keys().filter_map(reached).collect();
            self.worker(name).missed = missed;
        }

        let worker = self.worker(name);
        (worker.session, worker.heard) = (Some(session), Some(now));
        let hello = WorkerHello {
            unhealthy: worker.unhealthy.clone(),
            incarnation: worker.incarnation,
            tasks: worker.inventory(),
            price: host.price(),
            resources: HostResources {
                gpus: GpuList::Count(host.gpus).gpus(),
                ..HostResources::default()
            },
            ..hello(name, host.slots)
        };
        self.feed(Input::WorkerHello { session, hello });
        self.say_if_leaving(name);
    }

    /// Breaks the connection without the leader noticing. Events that may not have been
    /// acknowledged will be resent.
    pub(super) fn cut(&mut self, name: &'static str) -> Option<SessionId> {
        let worker = self.workers.get_mut(name).expect("a worker");
        let session = worker.session.take()?;
        let kept = self.dice.below(std::mem::take(&mut worker.acknowledged) as u64 + 1);
        for fact in worker.sent.drain(..).skip(kept as usize).rev() {
            worker.facts.push_front(fact);
        }
        worker.late = None;
        Some(session)
    }

    pub(super) fn detach(&mut self, name: &'static str) {
        self.cut(name).into_iter().for_each(|session| self.feed(Input::WorkerDetached { session }));
    }

    /// Sends a message once, without retries. Returns `false` if the worker is frozen or
    /// disconnected.
    pub(super) fn say(&mut self, name: &'static str, message: WorkerMessage) -> bool {
        let now = self.shell.now;
        let worker = self.worker(name);
        let Some(session) = worker.session.filter(|_| !worker.is_frozen) else { return false };
        worker.heard = Some(now);
        self.feed(Input::WorkerMessage { session, message });
        true
    }

    pub(super) fn send_heartbeats(&mut self) {
        for name in self.worker_names() {
            self.say(name, WorkerMessage::Heartbeat);
        }
    }

    /// Sends up to `limit` of the worker's unsent events.
    pub(super) fn deliver(&mut self, name: &'static str, most: usize) {
        for _ in 0..most {
            let is_prompt = self.commits.are_done();
            let worker = self.worker(name);
            if worker.is_frozen || worker.session.is_none() {
                return;
            }

            let Some((task, event)) = worker.facts.pop_front() else { return };
            worker.sent.push((task.clone(), event.clone()));
            if is_prompt {
                worker.acknowledged = worker.sent.len();
            }
            self.say(name, WorkerMessage::Task { task, event });
        }
    }

    /// Connects all workers, and sends up to `limit` events from each.
    pub(super) fn exchange(&mut self, most: usize) {
        for name in self.worker_names() {
            if self.worker(name).session.is_none() {
                self.attach(name);
            }
            self.deliver(name, most);
        }
    }

    // ---- faults -----------------------------------------------------------------------------

    /// Makes the host vanish with its processes, until it is thawed.
    pub(super) fn die(&mut self, name: &'static str) {
        let worker = self.worker(name);
        let (incarnation, unhealthy) = (worker.incarnation + 1, worker.unhealthy.take());
        *worker = Worker { incarnation, unhealthy, is_frozen: true, ..Worker::default() };
        self.audit.facts.finished.values_mut().for_each(|it| it.retain(|worker| *worker != name));
    }

    pub(super) fn restart(&mut self, name: &'static str) {
        self.detach(name);
        self.die(name);
        self.thaw(name);
        self.attach(name);
    }

    /// Unfreezes a worker, which then handles any deferred drain order.
    pub(super) fn thaw(&mut self, name: &'static str) {
        let worker = self.worker(name);
        worker.is_frozen = false;
        worker.late.take().into_iter().for_each(|drains| self.drain(name, drains));
    }

    /// Starts a worker's graceful shutdown.
    pub(super) fn leave(&mut self, name: &'static str) {
        let worker = self.worker(name);
        if !worker.is_frozen && !std::mem::replace(&mut worker.is_leaving, true) {
            self.reach.add("leaves", 1);
            self.stop_processes(name);
        }
    }

    /// Handles a drain or undrain order.
    fn drain(&mut self, name: &'static str, drains: bool) {
        let worker = self.worker(name);
        if worker.is_frozen || worker.is_leaving {
            worker.late = worker.is_frozen.then_some(drains);
            return;
        }

        worker.is_draining = drains;
        self.reach.note("drains", drains);
        match drains {
            true => self.stop_processes(name),
            false => _ = self.say(name, WorkerMessage::Staying),
        }
    }

    /// Stops a worker's processes, along with all other ranks in the same gangs.
    fn stop_processes(&mut self, name: &'static str) {
        let ranks = self.workers[name].tasks.iter().filter(|(_, process)| process.is_rank());
        let gangs: Vec<(Name, Generation)> =
            ranks.map(|(task, _)| (task.workload.clone(), task.generation)).collect();

        for (other, worker) in &mut self.workers {
            for (task, process) in &mut worker.tasks {
                let is_with = gangs.contains(&(task.workload.clone(), task.generation));
                process.is_stopping |= is_with || *other == name;
            }
        }
        self.say_if_leaving(name);
    }

    fn say_if_leaving(&mut self, name: &'static str) {
        let worker = self.worker(name);
        let scope = if worker.is_leaving { LeaveScope::Ends } else { LeaveScope::Drains };
        if worker.is_going() {
            self.say(name, WorkerMessage::Leaving { deadline_ms: None, cause: "".into(), scope });
        }
    }

    /// Runs a host check. One in four checks fails until fault injection ends.
    fn check_host(&mut self, name: &'static str, request: u64) {
        let is_fit = self.is_resting || !self.dice.one_in(4);
        let failure = (!is_fit).then(|| "it failed its last check".to_owned());
        self.reach.add("checks", 1);
        self.worker(name).unhealthy.clone_from(&failure);
        self.say(name, WorkerMessage::Checked { request, failed: Vec::from_iter(failure) });
    }

    // ---- orders -----------------------------------------------------------------------------

    pub(super) fn obey(&mut self, session: SessionId, message: CoordinatorMessage) {
        let Some(name) = self.owner_of(session) else { return };
        let worker = self.worker(name);
        match message {
            CoordinatorMessage::Start { task, assignment, resources, .. } => {
                self.start(name, task, *assignment, resources);
            }
            CoordinatorMessage::Deliver { task, order } => {
                let is_going = worker.is_going();
                let Some(process) = worker.tasks.get_mut(&task) else { return };
                match order {
                    RankOrder::Peers { generation, addresses } => {
                        assert!(process.is_rank() && process.rank.is_some(), "peers for `{task}`");
                        assert_eq!(generation, process.generation, "`{task}`");
                        assert_eq!(addresses.len(), process.world_size as usize);
                        process.has_peers = true;
                    }
                    RankOrder::Regroup(next) => {
                        assert!(next.generation > process.generation, "`{task}` goes back");
                        process.join(*next);
                        // An earlier stop order applied to the previous group. A departing worker
                        // repeats the order.
                        process.is_stopping = is_going;
                    }
                    RankOrder::Pause { .. } => process.is_pausing = true,
                    RankOrder::Stop { .. } => process.is_stopping = true,
                    _ => {}
                }
            }
            CoordinatorMessage::Kill { task, reason } => {
                if !worker.exits().any(|exited| *exited == task) {
                    worker.end(&task, ExitCause::Killed { reason });
                }
            }
            CoordinatorMessage::Drain { .. } => self.drain(name, true),
            CoordinatorMessage::Undrain => self.drain(name, false),
            CoordinatorMessage::Check { request, .. } => self.check_host(name, request),
            CoordinatorMessage::Welcome { .. } => worker.is_known = true,
            CoordinatorMessage::Stacks { .. } => {}
            CoordinatorMessage::Offload { .. } | CoordinatorMessage::Upload { .. } => {
                panic!("the core sends no such order")
            }
        }
    }

    fn start(
        &mut self,
        name: &'static str,
        task: TaskId,
        assignment: Assignment,
        resources: GrantedResources,
    ) {
        self.check_room(name, &task, &assignment, &resources);
        self.check_order(&task, &assignment);

        let job = self.audit.book.workload(&task.workload).expect("a workload").clone();
        let worker = self.worker(name);
        if worker.tasks.contains_key(&task) || worker.exits().any(|it| *it == task) {
            return;
        }
        if worker.is_going() {
            let reason = "the worker is leaving".to_owned();
            return worker.end(&task, ExitCause::NotStarted { reason });
        }

        let is_older = |(other, process): &(&TaskId, &Process)| {
            let is_spare = process.stage == Stage::Idle || process.rank.is_none();
            let is_older = process.generation < assignment.generation() && !is_spare;
            other.workload == task.workload && assignment.is_in_gang() && is_older
        };
        let older = worker.tasks.iter().filter(is_older).map(|(other, _)| other.clone());
        for other in Vec::from_iter(older) {
            let is_member = job.status.gang.iter().any(|place| {
                place.worker.as_str() == name && place.task(&job.id, job.status.generation) == other
            });
            assert!(
                worker.tasks[&other].held.is_none() || !is_member,
                "`{task}` is started before {other} hears that it goes on"
            );
            let reason = format!("superseded by {}", task.generation);
            worker.end(&other, ExitCause::Killed { reason });
        }

        worker.tasks.insert(task.clone(), Process::new(assignment, resources));
        worker.facts.push_back((task, TaskEvent::Started { pid: 1, is_set_up: false }));
    }

    /// Asserts that the worker really has capacity for the task, whatever the leader's accounting
    /// says.
    fn check_room(
        &self,
        name: &str,
        task: &TaskId,
        assignment: &Assignment,
        resources: &GrantedResources,
    ) {
        let worker = &self.workers[name];
        assert_eq!(worker.unhealthy, None, "`{task}` starts on {name}");

        let others = || worker.tasks.iter().filter(|(other, _)| *other != task);
        // A replica with a new model may share the slot of one with the old model.
        let is_former = |(other, _): (&TaskId, _)| other.workload == task.workload;
        let shares = matches!(assignment, Assignment::Serve(_)) && others().any(is_former);
        let slots = host(name).slots as usize + usize::from(shares);
        assert!(others().count() < slots, "no slot: `{task}` on {name}, {:?}", worker.tasks.keys());

        let is_taken = |gpu| others().any(|(_, process)| process.resources.gpus.contains(gpu));
        assert!(!resources.gpus.iter().any(is_taken), "no GPU: `{task}` on {name}");
    }

    /// Asserts that a task starts only once, from the newest state, and after the tasks of previous
    /// generations have ended.
    fn check_order(&self, task: &TaskId, assignment: &Assignment) {
        let status = &self.audit.book.workload(&task.workload).expect("a workload").status;
        let restore = match assignment {
            Assignment::Train(train) => &train.restore,
            Assignment::Command(command) => &command.restore,
            // Replicas are independent of one another.
            Assignment::Serve(_) => return,
        };

        let is_stored = restore.as_ref().is_none_or(|fact| self.store.has(&task.workload, fact));
        assert!(is_stored, "the state of `{task}` is gone");
        let has_finished = self.audit.facts.finished.get(task).is_some_and(|it| !it.is_empty());
        let is_known = self.workers.values().any(|it| it.exits().any(|exited| exited == task));
        assert!(!has_finished || is_known, "the work of `{task}` is done again");

        if !assignment.is_spare() {
            assert_eq!(*restore, status.checkpoint, "`{task}`: not the newest");
            assert_eq!(assignment.generation(), status.generation, "`{task}`");
        }

        // When survivors continue, every other old process is fenced off by its generation and
        // dies.
        if status.gang.iter().any(|place| place.started_as.is_some()) {
            return;
        }

        for (name, worker) in &self.workers {
            let is_guarded = worker.heard.is_some_and(|it| self.shell.now.since(it) <= LEASE_MS);
            // A generation that began while the worker was away may continue.
            let is_known = |older: &&TaskId| worker.missed.get(*older) != Some(&task.generation);
            for older in worker.tasks.keys().filter(|_| is_guarded).filter(is_known) {
                assert!(
                    older.workload != task.workload || older.generation >= task.generation,
                    "`{task}` starts while {older} still runs on {name}"
                );
            }
        }
    }
}
