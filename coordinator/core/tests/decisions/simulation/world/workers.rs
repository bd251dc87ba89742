//! Simulated workers that behave like real ones: task events are kept until acknowledged and resent
//! after a reconnect, a task stays in the inventory until its exit is acknowledged, and orders
//! arrive in sequence or not at all.

use std::collections::{BTreeMap, VecDeque};

use api::ids::{Generation, Name, TaskId};
use api::protocol::session::{
    Assignment, Collectives, CoordinatorMessage, ExitCause, LeaveScope, RankOrder, RankReport,
    SetupFailure, TaskEvent, TaskView, WorkerHello, WorkerMessage,
};
use api::resources::{GpuList, GrantedResources, HostResources};
use coordinator_core::{LeaderInput, Millis, SessionId};

use super::World;
use super::processes::{ProcessStage, SimulatedProcess};
use crate::simulation::audit::find_host;
use crate::support::{LEASE_MS, worker_hello};

/// A worker's processes, and the events that the leader has not acknowledged.
#[derive(Debug, Default)]
pub struct SimulatedWorker {
    /// Identifies the worker process, and increases on each restart.
    incarnation: u64,
    pub session: Option<SessionId>,
    /// Whether the worker is suspended: it sends no messages and its processes make no progress.
    pub is_frozen: bool,
    /// Whether the worker is shutting down. It starts no more tasks, and comes back as a new
    /// incarnation.
    pub is_leaving: bool,
    /// Whether the worker is draining. It starts no more tasks until it is undrained.
    pub is_draining: bool,
    /// A drain (`true`) or undrain (`false`) order that arrived while the worker was frozen. The
    /// order takes effect if the worker thaws in the same session.
    deferred_drain: Option<bool>,
    /// Whether a client's drain request was acknowledged, with no undrain since.
    pub is_drain_requested: bool,
    /// Whether a leader has accepted this incarnation. Until then, drain requests apply to the
    /// previous incarnation.
    pub is_registered: bool,
    /// The failure message, if the last host check failed.
    unhealthy: Option<String>,
    /// When a leader last heard from the worker.
    last_heard_at: Option<Millis>,
    /// Whether the worker reconnected after its lease expired, and no leader has welcomed it since.
    is_returning: bool,
    /// For each task, the generation that its workload had reached when the worker reconnected
    /// after its lease expired.
    missed_generations: BTreeMap<TaskId, Generation>,
    pub tasks: BTreeMap<TaskId, SimulatedProcess>,
    pub unsent_events: VecDeque<(TaskId, TaskEvent)>,
    /// The events delivered in this session. Their acknowledgements may be lost with the session.
    sent_events: Vec<(TaskId, TaskEvent)>,
    /// How many of `sent_events` were delivered before commits were delayed. The others cannot have
    /// been acknowledged.
    acknowledgeable_count: usize,
}

impl SimulatedWorker {
    pub fn is_departing(&self) -> bool {
        self.is_leaving || self.is_draining
    }

    pub fn process(&mut self, task: &TaskId) -> &mut SimulatedProcess {
        self.tasks.get_mut(task).expect("a process")
    }

    pub fn report(&mut self, task: &TaskId, report: RankReport) {
        let generation = self.process(task).generation;
        self.unsent_events.push_back((task.clone(), TaskEvent::Report { generation, report }));
    }

    pub fn exit_process(&mut self, task: &TaskId, cause: ExitCause) {
        // An error before a process has done anything is a setup failure.
        let is_in_setup = self.tasks.get(task).is_some_and(SimulatedProcess::is_in_setup);
        let is_error = matches!(cause, ExitCause::Code { damaged_checkpoint: None, .. });
        let setup_failure = (is_in_setup && is_error).then_some(SetupFailure::Failed);

        let assignment = self.tasks.remove(task).map(|process| process.assignment);
        let is_uploading =
            matches!(assignment, Some(Assignment::Command(_))) && cause != ExitCause::Completed;
        self.unsent_events
            .push_back((task.clone(), TaskEvent::Exited { cause, is_uploading, setup_failure }));
        self.unsent_events
            .extend(is_uploading.then(|| (task.clone(), TaskEvent::Saved { checkpoint: None })));
    }

    fn unreported_exits(&self) -> impl Iterator<Item = &TaskId> {
        let is_exit = |(_, event): &&(TaskId, TaskEvent)| matches!(event, TaskEvent::Exited { .. });
        self.unsent_events.iter().filter(is_exit).map(|(task, _)| task)
    }

    fn inventory(&self) -> Vec<TaskView> {
        let exited_view = |task: &TaskId| TaskView {
            task: task.clone(),
            address: None,
            has_peers: false,
            generation: None,
            holds_state: false,
            awaits_regroup: false,
            resources: Default::default(),
        };
        let live_views = self.tasks.iter().map(|(task, process)| TaskView {
            task: task.clone(),
            address: process.address,
            has_peers: process.has_peers,
            generation: Some(process.generation),
            holds_state: process.state_step.is_some(),
            awaits_regroup: process.is_waiting,
            resources: process.resources.clone(),
        });
        self.unreported_exits().map(exited_view).chain(live_views).collect()
    }
}

impl World {
    pub(super) fn add_worker(&mut self, name: &'static str) {
        self.workers
            .entry(name)
            .or_insert_with(|| SimulatedWorker { incarnation: 1, ..SimulatedWorker::default() });
    }

    pub(super) fn worker(&mut self, name: &str) -> &mut SimulatedWorker {
        self.workers.get_mut(name).expect("a worker")
    }

    pub(super) fn worker_names(&self) -> Vec<&'static str> {
        self.workers.keys().copied().collect()
    }

    pub(super) fn worker_for_session(&self, session: SessionId) -> Option<&'static str> {
        self.workers.iter().find(|(_, it)| it.session == Some(session)).map(|(name, _)| *name)
    }

    /// Returns the newest generation that the leader has decided on, even if it is not committed.
    fn decided_generation(&self, workload: &Name) -> Option<Generation> {
        let kind = self.audit.mirror.workload(workload)?.spec.kind();
        let record = self.harness.records.get(kind, workload.as_str())?;
        let json: serde_json::Value = serde_json::from_slice(&record.json).ok()?;
        serde_json::from_value(json["status"]["generation"].clone()).ok()
    }

    // Sessions.

    pub(super) fn attach_worker(&mut self, name: &'static str) {
        if self.worker(name).is_frozen {
            return;
        }

        self.drop_connection(name);
        self.session_count += 1;
        let session = SessionId(self.session_count);
        let now = self.harness.now;
        let host = find_host(name);
        let worker = self.worker(name);
        worker.is_returning |= worker.last_heard_at.is_some_and(|it| now.since(it) > LEASE_MS);
        if worker.is_returning {
            let current_generation =
                |task: &TaskId| Some((task.clone(), self.decided_generation(&task.workload)?));
            let missed_generations =
                self.workers[name].tasks.keys().filter_map(current_generation).collect();
            self.worker(name).missed_generations = missed_generations;
        }

        let worker = self.worker(name);
        worker.session = Some(session);
        worker.last_heard_at = Some(now);
        let hello = WorkerHello {
            unhealthy_reason: worker.unhealthy.clone(),
            incarnation: worker.incarnation,
            tasks: worker.inventory(),
            price: host.price(),
            resources: HostResources {
                gpus: GpuList::Count(host.gpus).gpus(),
                ..HostResources::default()
            },
            ..worker_hello(name, host.slots)
        };
        self.feed(LeaderInput::WorkerHello { session, hello });
        self.report_if_leaving(name);
    }

    /// Breaks the connection without the leader noticing. Events that may not have been
    /// acknowledged will be resent.
    pub(super) fn drop_connection(&mut self, name: &'static str) -> Option<SessionId> {
        let worker = self.workers.get_mut(name).expect("a worker");
        let session = worker.session.take()?;
        let acknowledged_count =
            self.rng.below(std::mem::take(&mut worker.acknowledgeable_count) as u64 + 1);
        for event in worker.sent_events.drain(..).skip(acknowledged_count as usize).rev() {
            worker.unsent_events.push_front(event);
        }
        worker.deferred_drain = None;
        Some(session)
    }

    pub(super) fn detach_worker(&mut self, name: &'static str) {
        self.drop_connection(name)
            .into_iter()
            .for_each(|session| self.feed(LeaderInput::WorkerDetached { session }));
    }

    /// Sends a message once, without retries. Returns `false` if the worker is frozen or
    /// disconnected.
    pub(super) fn send_worker_message(
        &mut self,
        name: &'static str,
        message: WorkerMessage,
    ) -> bool {
        let now = self.harness.now;
        let worker = self.worker(name);
        let Some(session) = worker.session.filter(|_| !worker.is_frozen) else { return false };
        worker.last_heard_at = Some(now);
        self.feed(LeaderInput::WorkerMessage { session, message });
        true
    }

    pub(super) fn send_heartbeats(&mut self) {
        for name in self.worker_names() {
            self.send_worker_message(name, WorkerMessage::Heartbeat);
        }
    }

    /// Sends up to `limit` of the worker's unsent events.
    pub(super) fn deliver_events(&mut self, name: &'static str, limit: usize) {
        for _ in 0..limit {
            let commits_immediately = self.commits.is_immediate();
            let worker = self.worker(name);
            if worker.is_frozen || worker.session.is_none() {
                return;
            }

            let Some((task, event)) = worker.unsent_events.pop_front() else { return };
            worker.sent_events.push((task.clone(), event.clone()));
            if commits_immediately {
                worker.acknowledgeable_count = worker.sent_events.len();
            }
            self.send_worker_message(name, WorkerMessage::Task { task, event });
        }
    }

    /// Connects all workers, and sends up to `limit` events from each.
    pub(super) fn deliver_from_all_workers(&mut self, limit: usize) {
        for name in self.worker_names() {
            if self.worker(name).session.is_none() {
                self.attach_worker(name);
            }
            self.deliver_events(name, limit);
        }
    }

    // Fault injection.

    /// Makes the host vanish with its processes, until it is thawed.
    pub(super) fn kill_worker(&mut self, name: &'static str) {
        let worker = self.worker(name);
        let incarnation = worker.incarnation + 1;
        let unhealthy_reason = worker.unhealthy.take();
        *worker = SimulatedWorker {
            incarnation,
            unhealthy: unhealthy_reason,
            is_frozen: true,
            ..SimulatedWorker::default()
        };
        self.audit
            .ground_truth
            .finished_tasks
            .values_mut()
            .for_each(|it| it.retain(|worker| *worker != name));
    }

    pub(super) fn restart_worker(&mut self, name: &'static str) {
        self.detach_worker(name);
        self.kill_worker(name);
        self.thaw_worker(name);
        self.attach_worker(name);
    }

    /// Unfreezes a worker, which then handles any deferred drain order.
    pub(super) fn thaw_worker(&mut self, name: &'static str) {
        let worker = self.worker(name);
        worker.is_frozen = false;
        worker
            .deferred_drain
            .take()
            .into_iter()
            .for_each(|should_drain| self.handle_drain_order(name, should_drain));
    }

    /// Starts a worker's graceful shutdown.
    pub(super) fn shut_down_worker(&mut self, name: &'static str) {
        let worker = self.worker(name);
        if !worker.is_frozen && !std::mem::replace(&mut worker.is_leaving, true) {
            self.coverage.add("leaves", 1);
            self.stop_processes(name);
        }
    }

    /// Handles a drain or undrain order.
    fn handle_drain_order(&mut self, name: &'static str, should_drain: bool) {
        let worker = self.worker(name);
        if worker.is_frozen || worker.is_leaving {
            worker.deferred_drain = worker.is_frozen.then_some(should_drain);
            return;
        }

        worker.is_draining = should_drain;
        self.coverage.count_if("drains", should_drain);
        match should_drain {
            true => self.stop_processes(name),
            false => _ = self.send_worker_message(name, WorkerMessage::Staying),
        }
    }

    /// Stops a worker's processes, along with the other ranks of the same jobs and generations.
    fn stop_processes(&mut self, name: &'static str) {
        let ranks = self.workers[name].tasks.iter().filter(|(_, process)| process.is_rank());
        let gangs: Vec<(Name, Generation)> =
            ranks.map(|(task, _)| (task.workload.clone(), task.generation)).collect();

        for (worker_name, worker) in &mut self.workers {
            for (task, process) in &mut worker.tasks {
                let is_in_same_gang = gangs.contains(&(task.workload.clone(), task.generation));
                process.is_stopping |= is_in_same_gang || *worker_name == name;
            }
        }
        self.report_if_leaving(name);
    }

    fn report_if_leaving(&mut self, name: &'static str) {
        let worker = self.worker(name);
        let scope = if worker.is_leaving { LeaveScope::Exit } else { LeaveScope::Drain };
        if worker.is_departing() {
            self.send_worker_message(
                name,
                WorkerMessage::Leaving { deadline_ms: None, cause: "".into(), scope },
            );
        }
    }

    /// Runs a host check. A quarter of the checks fail until fault injection ends.
    fn check_host(&mut self, name: &'static str, request: u64) {
        let is_healthy = self.is_settling || !self.rng.one_in(4);
        let failure = (!is_healthy).then(|| "it failed its last check".to_owned());
        self.coverage.add("checks", 1);
        self.worker(name).unhealthy.clone_from(&failure);
        self.send_worker_message(
            name,
            WorkerMessage::Checked { request, failures: Vec::from_iter(failure) },
        );
    }

    // Orders from the leader.

    pub(super) fn handle_leader_message(
        &mut self,
        session: SessionId,
        message: CoordinatorMessage,
    ) {
        let Some(name) = self.worker_for_session(session) else { return };
        let worker = self.worker(name);
        match message {
            CoordinatorMessage::Start { task, assignment, resources, .. } => {
                self.start_process(name, task, *assignment, resources);
            }
            CoordinatorMessage::Deliver { task, order } => {
                let is_departing = worker.is_departing();
                let Some(process) = worker.tasks.get_mut(&task) else { return };
                match order {
                    RankOrder::Peers { generation, addresses, collectives } => {
                        assert!(process.is_rank() && process.rank.is_some(), "peers for `{task}`");
                        assert_eq!(generation, process.generation, "`{task}`");
                        assert_eq!(addresses.len(), process.world_size as usize);
                        process.has_peers = true;
                        process.has_flat_collectives = collectives == Collectives::Flat;
                    }
                    RankOrder::Regroup(regroup) => {
                        assert!(regroup.generation > process.generation, "`{task}` goes back");
                        process.join_generation(*regroup);
                        // An earlier stop order applied to the previous group. A departing worker
                        // repeats the order.
                        process.is_stopping = is_departing;
                    }
                    RankOrder::Pause { .. } => process.is_pausing = true,
                    RankOrder::Stop { .. } => process.is_stopping = true,
                    _ => {}
                }
            }
            CoordinatorMessage::Kill { task, reason } => {
                if !worker.unreported_exits().any(|exited| *exited == task) {
                    worker.exit_process(&task, ExitCause::Killed { reason });
                }
            }
            CoordinatorMessage::Drain { .. } => self.handle_drain_order(name, true),
            CoordinatorMessage::Undrain => self.handle_drain_order(name, false),
            CoordinatorMessage::Check { request, .. } => self.check_host(name, request),
            CoordinatorMessage::Welcome { .. } => {
                worker.is_registered = true;
                worker.is_returning = false;
            }
            CoordinatorMessage::Stacks { .. } => {}
            CoordinatorMessage::Offload { .. } | CoordinatorMessage::Upload { .. } => {
                panic!("the core sends no such order")
            }
        }
    }

    fn start_process(
        &mut self,
        name: &'static str,
        task: TaskId,
        assignment: Assignment,
        resources: GrantedResources,
    ) {
        self.check_capacity(name, &task, &assignment, &resources);
        self.check_start_order(&task, &assignment);

        let job = self.audit.mirror.workload(&task.workload).expect("a workload").clone();
        let worker = self.worker(name);
        if worker.tasks.contains_key(&task) || worker.unreported_exits().any(|it| *it == task) {
            return;
        }
        if worker.is_departing() {
            let reason = "the worker is leaving".to_owned();
            return worker.exit_process(&task, ExitCause::not_started(reason));
        }

        let is_older = |(other, process): &(&TaskId, &SimulatedProcess)| {
            let is_spare = process.stage == ProcessStage::Idle || process.rank.is_none();
            let is_older = process.generation < assignment.generation() && !is_spare;
            other.workload == task.workload && assignment.is_in_gang() && is_older
        };
        let superseded_tasks = worker.tasks.iter().filter(is_older).map(|(other, _)| other.clone());
        for other in Vec::from_iter(superseded_tasks) {
            let is_member = job.status.gang.iter().any(|placement| {
                placement.worker.as_str() == name
                    && placement.task(&job.id, job.status.generation) == other
            });
            assert!(
                worker.tasks[&other].state_step.is_none() || !is_member,
                "`{task}` is started before {other} hears that it continues"
            );
            let reason = format!("superseded by {}", task.generation);
            worker.exit_process(&other, ExitCause::Killed { reason });
        }

        worker.tasks.insert(task.clone(), SimulatedProcess::new(assignment, resources));
        worker.unsent_events.push_back((task, TaskEvent::Started { pid: 1, is_set_up: false }));
    }

    /// Asserts that the worker really has capacity for the task, whatever the leader's accounting
    /// says.
    fn check_capacity(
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
        let is_same_workload = |(other, _): (&TaskId, _)| other.workload == task.workload;
        let shares_slot = assignment.shares_slot() && others().any(is_same_workload);
        let needed_slots = match shares_slot {
            true => count_slots_after_updates(others(), &task.workload),
            false => others().count() + 1,
        };
        let slots = find_host(name).slots as usize;
        assert!(needed_slots <= slots, "no slot: `{task}` on {name}, {:?}", worker.tasks.keys());

        let is_taken = |gpu| others().any(|(_, process)| process.resources.gpus.contains(gpu));
        assert!(!resources.gpus.iter().any(is_taken), "no GPU: `{task}` on {name}");
    }

    /// Asserts that a task starts only once, from the newest state, and after the tasks of previous
    /// generations have ended.
    fn check_start_order(&self, task: &TaskId, assignment: &Assignment) {
        let status = &self.audit.mirror.workload(&task.workload).expect("a workload").status;
        let restore = match assignment {
            Assignment::Train(train) => &train.restore,
            Assignment::Command(command) => &command.restore,
            // Replicas are independent of one another.
            Assignment::Serve(_) => return,
        };

        let is_stored = restore
            .as_ref()
            .is_none_or(|checkpoint| self.store.has_checkpoint(&task.workload, checkpoint));
        assert!(is_stored, "the state of `{task}` is gone");
        let has_finished =
            self.audit.ground_truth.finished_tasks.get(task).is_some_and(|it| !it.is_empty());
        let has_unreported_exit =
            self.workers.values().any(|it| it.unreported_exits().any(|exited| exited == task));
        assert!(!has_finished || has_unreported_exit, "the work of `{task}` is done again");

        if !assignment.is_spare() {
            assert_eq!(*restore, status.checkpoint, "`{task}`: not the newest");
            assert_eq!(assignment.generation(), status.generation, "`{task}`");
        }

        // If the new generation keeps surviving processes, it need not wait for the other old ones.
        // Their outdated generation excludes them from the group, and they die.
        if status.gang.iter().any(|placement| placement.started_as.is_some()) {
            return;
        }

        for (name, worker) in &self.workers {
            // A hello renews no lease if the leader was deposed before it could commit the welcome.
            let is_still_lost = worker.is_returning && worker.session.is_none();
            let has_valid_lease = !is_still_lost
                && worker.last_heard_at.is_some_and(|it| self.harness.now.since(it) <= LEASE_MS);
            // Exempt a generation that started while this worker's lease had expired, because the
            // leader then considered the worker's tasks lost.
            let was_visible = |other_task: &&TaskId| {
                let missed_generation = worker.missed_generations.get(*other_task);
                missed_generation.is_none_or(|missed| *missed < task.generation)
            };
            for other_task in worker.tasks.keys().filter(|_| has_valid_lease).filter(was_visible) {
                assert!(
                    other_task.workload != task.workload
                        || other_task.generation >= task.generation,
                    "`{task}` starts while {other_task} still runs on {name}"
                );
            }
        }
    }
}

/// Counts the slots that `tasks` keep once all updates have ended. The new replica of `own_workload`
/// is not among `tasks`: the replica that it replaces is counted instead.
fn count_slots_after_updates<'a>(
    tasks: impl Iterator<Item = (&'a TaskId, &'a SimulatedProcess)>,
    own_workload: &Name,
) -> usize {
    let mut processes_by_workload: BTreeMap<&Name, Vec<&SimulatedProcess>> = BTreeMap::new();
    for (task, process) in tasks.filter(|(_, process)| !process.is_stopping) {
        processes_by_workload.entry(&task.workload).or_default().push(process);
    }

    let mut slots = 0;
    for (workload, processes) in processes_by_workload {
        let oldest_generation = processes.iter().map(|it| it.assignment.generation()).min();
        let is_updating = processes.iter().any(|it| {
            matches!(&it.assignment, Assignment::Serve(serve) if serve.replaces_local_replica)
                && Some(it.assignment.generation()) > oldest_generation
        });
        slots += processes.len() - usize::from(is_updating && workload != own_workload);
    }
    slots
}
