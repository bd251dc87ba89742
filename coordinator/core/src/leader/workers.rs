//! Workers: sessions, leases and what each of them runs. Only `roster.rs` records something of it.
//!
//! The list of tasks in a worker's hello is the truth about what runs on it. A worker that sends nothing for
//! the time of its lease is lost: its tasks count as ended, and if it comes back with them they are killed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use api::ids::{Generation, Name, Rank, Step, TaskId};
use api::price::{HostPrice, SlotRate};
use api::protocol::session::{CoordinatorMessage, ExitCause, LeaveScope, TaskView, WorkerHello};
use api::protocol::tenant::{Isolation, WORKER_LABEL};
use api::records::{Placement, WorkerView};
use api::resources::{GrantedResources, HostResources};
use api::units::Span;

use super::Leader;
use super::cordon::SetupKey;
use super::gang::FailureReport;
use super::health::Health;
use super::index::Workload;
use super::leave::{self, Leave};
use crate::decision::{Effect, Millis, SessionId};
use crate::draft::Draft;
use crate::records::Records;
use crate::text::count;

/// Workers known at once; each keeps a stream open. More is a mistake or an attack.
pub(super) const WORKERS_MAX: usize = 4_096;
/// A worker that sent something within this many heartbeats is still connected: one may be late.
const HEARTBEATS_FRESH: u64 = 2;
/// How often in a row a pause of the leader may extend a worker's lease.
const EXCUSES_MAX: u32 = 16;
/// How long a lost worker is still listed, so that people can see what became of it.
const LOST_SHOWN_MS: u64 = 600_000;

/// How long a workload waits for what a worker still stores of a process that has ended.
const SAVING_WAIT_MS: u64 = 1_800_000;

/// How far a task has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// The order to start it was sent.
    #[default]
    Ordered,
    /// Its process runs.
    Started,
    /// It accepts connections from its peers, or requests.
    Listening,
    /// Its group is formed and its state restored.
    Running,
}

/// A task on a worker.
#[derive(Clone, Debug, Default)]
pub(super) struct Task {
    pub(super) stage: Stage,
    pub(super) address: Option<SocketAddr>,
    pub(super) fingerprint: Option<String>,
    pub(super) has_peers: bool,
    /// The generation it was last told to be in; stage, address and peers are of that one.
    pub(super) generation: Generation,
    /// It has run as a rank, so that it holds a state to go on from.
    pub(super) holds_state: bool,
    /// The step at which it last began to run.
    pub(super) step: Option<Step>,
    /// It has left its group between two steps, as ordered.
    pub(super) is_paused: bool,
    pub(super) pause_sent: bool,
    pub(super) stop_sent: bool,
    pub(super) kill_sent: bool,
    /// What it may use of its host.
    pub(super) granted: GrantedResources,
    /// The task's setup, once this leader has seen it succeed.
    pub(super) completed_setup: Option<SetupKey>,
}

impl Task {
    pub(super) fn new(stage: Stage, generation: Generation, granted: GrantedResources) -> Self {
        Self { stage, generation, granted, ..Self::default() }
    }

    /// It was ordered to join another generation.
    pub(super) fn joins(&mut self, generation: Generation) {
        // One whose process is not known to run yet must still be started.
        self.stage = self.stage.min(Stage::Started);
        (self.generation, self.address, self.has_peers) = (generation, None, false);
        // The order to join takes back orders to pause and to stop.
        (self.is_paused, self.pause_sent, self.stop_sent) = (false, false, false);
    }

    /// What a hello says of it, combined with what was known before. Orders may have been lost with the
    /// former session, so they count as not sent.
    fn from_view(view: &TaskView, known: Option<Self>) -> Self {
        let generation = view.generation();
        let mut known =
            known.unwrap_or_else(|| Self::new(Stage::Started, generation, view.resources.clone()));
        if known.generation != generation {
            known.joins(generation);
        }
        let address = view.address.or(known.address);
        let stage = if address.is_some() { Stage::Listening } else { Stage::Started };
        Self {
            stage: known.stage.max(stage),
            address,
            has_peers: view.has_peers,
            holds_state: view.holds_state || known.holds_state,
            stop_sent: false,
            pause_sent: false,
            kill_sent: false,
            ..known
        }
    }
}

/// Where a task runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskPlace {
    /// The rank or replica.
    pub rank: Rank,
    /// Its task.
    pub task: TaskId,
    /// Its worker.
    pub worker: Name,
    /// The worker's host.
    pub host: String,
    /// The worker's session, while there is one.
    pub session: Option<SessionId>,
}

/// A worker that this leader has heard of.
#[derive(Clone, Debug)]
pub(super) struct Worker {
    pub(super) host: String,
    pub(super) slots: u32,
    /// Whether its release can run the heavy tasks of the leader.
    pub(super) takes_offloads: bool,
    /// Whether its release lets programs be ranks.
    pub(super) has_rank_sockets: bool,
    /// The highest level of the commands that its release can read.
    pub(super) level: u32,
    pub(super) isolation: Isolation,
    pub(super) resources: Arc<HostResources>,
    price: HostPrice,
    pub(super) incarnation: u64,
    pub(super) session: Option<SessionId>,
    /// When it last sent something.
    pub(super) heard: Millis,
    /// How often since then this leader was paused.
    excused: u32,
    /// Its lease ran out, or it left without tasks. It has no tasks then.
    pub(super) is_lost: bool,
    /// It is leaving: nothing is placed on it.
    pub(super) is_leaving: bool,
    /// How and why.
    pub(super) leave: Leave,
    /// Whether its host may be given work.
    pub(super) health: Health,
    pub(super) tasks: BTreeMap<TaskId, Task>,
    /// Tasks that have ended and of which it still stores something, and since when. They use no slot.
    pub(super) saving: BTreeMap<TaskId, Millis>,
}

impl Worker {
    /// Whether it still stores something of a process of the workload that has ended.
    pub(super) fn is_saving(&self, workload: &Name) -> bool {
        !self.is_lost && self.saving.keys().any(|task| task.workload == *workload)
    }

    /// What one of its slots costs.
    pub(super) fn rate(&self) -> SlotRate {
        self.price.per_slot(self.slots)
    }
}

impl Leader {
    pub(super) fn hello(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        session: SessionId,
        hello: WorkerHello,
    ) {
        let now = self.now;
        if let Err(reason) = self.admit(now, &hello) {
            draft.because(format!("refused worker `{}`: {reason}", hello.name));
            return draft.effect(Effect::CloseSession { session, reason });
        }
        let WorkerHello {
            name, host, slots, mut resources, price, incarnation, tasks: views, ..
        } = hello;
        resources.labels.insert(WORKER_LABEL.to_owned(), name.to_string());
        let former = self.workers.remove(&name);
        // Thousands can take longer than the grace period, so it lasts while they keep coming.
        if former.is_none() && !self.is_past_grace(now) {
            let pause = self.options.lease_ms.min(self.options.grace_ms / 4);
            self.grace = (self.grace.0.max(now.plus(pause)), 0);
        }
        if let Some(replaced) = former.as_ref().and_then(|worker| worker.session) {
            self.sessions.remove(&replaced);
            let reason = format!("worker `{name}` opened a newer session");
            draft.effect(Effect::CloseSession { session: replaced, reason });
        }
        let (mut is_leaving, mut leave) = (false, Leave::default());
        if former.as_ref().is_none_or(|former| former.incarnation != incarnation) {
            leave = Self::recall(draft, records, &name, incarnation);
            // A worker that was told to accept tasks again may not know it yet.
            is_leaving = leave.is_asked();
        }
        let (mut health, mut known) = (Health::default(), BTreeMap::new());
        if let Some(former) = former {
            // A restarted worker is still on the same host.
            health = former.health;
            health.ask_again();
            if former.incarnation == incarnation {
                (is_leaving, leave) = (former.is_leaving, former.leave);
                known = former.tasks;
            } else {
                // An operator often restarts the worker after a repair.
                health.cordon.expire(now);
                let reason = format!("`{name}` was restarted");
                self.lost(draft, &name, former.tasks, &reason);
            }
        }
        let tasks = views.iter().map(|view| {
            let known = known.remove(&view.task);
            (view.task.clone(), Task::from_view(view, known))
        });
        let tasks: BTreeMap<TaskId, Task> = tasks.collect();
        // An order to start that was lost with the session is simply sent again.
        let unstarted = known.extract_if(.., |_, task| task.stage == Stage::Ordered);
        for (task, _) in unstarted.collect::<Vec<_>>() {
            if let Some(rank) = self.rank_of(&name, &task)
                && let Some(gang) = self.gangs.get_mut(&task.workload)
            {
                gang.lost_starts.insert(rank);
            }
        }
        self.lost(draft, &name, known, &format!("`{name}` came back without it"));
        if self.lost.remove(&name) {
            health.suspect("it was lost and is back", std::iter::empty(), now);
        }
        if let Some(why) = hello.unhealthy {
            let jobs = views.iter().map(|view| view.task.workload.clone());
            health.suspect(&why, jobs, now);
        }
        let (node, heartbeat) = (self.node, self.options.heartbeat);
        draft.send(session, CoordinatorMessage::Welcome { node, heartbeat });
        let tail = format!("{}, {}", count(slots as usize, "slot"), count(tasks.len(), "task"));
        draft.because(format!("worker `{name}` attached: {tail}"));
        self.sessions.insert(session, name.clone());
        let worker = Worker {
            host,
            slots,
            takes_offloads: hello.takes_offloads,
            has_rank_sockets: hello.has_rank_sockets,
            level: hello.level,
            isolation: hello.isolation,
            saving: hello.saving.into_iter().map(|task| (task, now)).collect(),
            resources: Arc::new(resources),
            price,
            incarnation,
            session: Some(session),
            heard: now,
            excused: 0,
            is_lost: false,
            is_leaving,
            leave,
            health,
            tasks,
        };
        self.workers.insert(name.clone(), worker);
        for view in views {
            let Some(workload) = self.index.get(&view.task.workload) else { continue };
            let Some(place) = workload.place_of(&name, &view.task) else { continue };
            let Some(gang) = self.gangs.get_mut(&workload.id) else { continue };
            // A rank that was lost with its worker lives, and goes on from what it holds.
            gang.is_back(place.rank);
            let task = &self.workers[&name].tasks[&view.task];
            if view.waits && !task.is_paused && task.generation == workload.generation() {
                // It reported why to a leader that is gone.
                let report = FailureReport {
                    message: "it waits for the next generation".into(),
                    retryable: true,
                    is_alive: true,
                    is_inferred: true,
                    ..FailureReport::default()
                };
                gang.failed(place.rank, &name, report, now);
            }
        }
        self.repeat_asked(draft, &name, now);
    }

    /// Why a worker may not attach.
    fn admit(&self, now: Millis, hello: &WorkerHello) -> Result<(), String> {
        let (found, expected) = (&hello.cluster_id, &self.options.cluster_id);
        if found != expected {
            return Err(format!(
                "it belongs to cluster `{found}`, expected `{expected}`: check cluster.id in its \
                 cluster.toml"
            ));
        }
        self.check_isolation(hello)?;
        let Some(former) = self.workers.get(&hello.name) else {
            if self.workers.len() >= WORKERS_MAX {
                return Err(format!("{WORKERS_MAX} workers are attached: no more are accepted"));
            }
            return Ok(());
        };
        let silence = now.since(former.heard);
        let is_here = former.session.is_some() && silence <= self.options.lease_ms;
        if is_here && former.host != hello.host {
            return Err(format!(
                "a worker named `{}` is attached from host `{}`: give each worker its own \
                 worker.name",
                hello.name, former.host
            ));
        }
        // A restarted worker has lost its former session with its former process. If that session is
        // still in use, there are two workers, and each would end the other's tasks in turn.
        let is_fresh = silence <= self.options.heartbeat.as_millis() * HEARTBEATS_FRESH;
        if is_here && is_fresh && former.incarnation != hello.incarnation {
            return Err(format!(
                "another worker named `{}` runs on host `{}` and reported {silence} ms ago: give each \
                 worker its own worker.name, or stop one; after a restart, the worker can attach as \
                 soon as the session of its former process has ended",
                hello.name, hello.host
            ));
        }
        Ok(())
    }

    /// A worker says that it is leaving: however its ranks end from here on, it is not a failure. Ranks of a
    /// worker that is only avoided go on.
    pub(super) fn leaving(
        &mut self,
        draft: &mut Draft,
        worker: &Name,
        scope: LeaveScope,
        cause: &str,
    ) {
        let Some(state) = self.workers.get_mut(worker) else { return };
        let (is_new, is_done) = state.hear_leaving(scope, cause);
        let leaves = state.leaves();
        if is_done {
            draft.delete(leave::key(worker));
        }
        if is_new {
            let tasks = count(state.tasks.len(), "task");
            draft.because(format!("worker `{worker}` with {tasks} {leaves}"));
        }
        if scope == LeaveScope::Avoided {
            return;
        }
        for workload in self.index.active() {
            let Some(gang) = self.gangs.get_mut(&workload.id) else { continue };
            for place in workload.gang().iter().filter(|place| place.worker == *worker) {
                if gang.mark_leaving(place.rank, worker) {
                    let text = format!("asked to stop because `{worker}` {leaves}");
                    draft.note(&workload.id, gang.generation, Some(place.rank), text);
                }
            }
        }
    }

    /// The session has ended; its worker keeps its lease.
    pub(super) fn detached(&mut self, draft: &mut Draft, session: SessionId) {
        let Some(name) = self.sessions.remove(&session) else { return };
        if let Some(worker) = self.workers.get_mut(&name)
            && worker.session == Some(session)
        {
            worker.session = None;
            // Without tasks there is nothing to wait for.
            worker.is_lost = worker.leave.is_end() && worker.tasks.is_empty();
            let lease = Span::millis(self.options.lease_ms);
            draft.because(match worker.is_lost {
                true => format!("worker `{name}` has left"),
                false => format!("worker `{name}` disconnected: its lease ends in {lease}"),
            });
        }
    }

    /// Any message renews the lease. The worker's name, if the session is known.
    pub(super) fn heard(&mut self, session: SessionId) -> Option<Name> {
        let name = self.sessions.get(&session)?.clone();
        let worker = self.workers.get_mut(&name)?;
        (worker.heard, worker.excused) = (self.now, 0);
        Some(name)
    }

    /// This leader was paused for a while, so that messages were not read: the time does not count against
    /// leases and other waits. After many pauses in a row it counts after all.
    pub(super) fn was_away(&mut self, milliseconds: u64) {
        let now = self.now;
        let shift = |then: &mut Millis| *then = then.plus(milliseconds).min(now);
        for worker in self.workers.values_mut().filter(|worker| !worker.is_lost) {
            if worker.excused < EXCUSES_MAX {
                worker.excused += 1;
                shift(&mut worker.heard);
            }
            worker.health.asked().into_iter().for_each(shift);
        }
        for gang in self.gangs.values_mut() {
            if gang.pace.is_excused(EXCUSES_MAX) {
                gang.times().for_each(shift);
            }
        }
        shift(&mut self.since);
        let (until, excused) = self.grace;
        if excused < EXCUSES_MAX && until.plus(milliseconds) > now {
            let longest = now.plus(self.options.grace_ms);
            self.grace = (until.plus(milliseconds).min(longest), excused + 1);
        }
    }

    /// Loses workers whose lease has run out.
    pub(super) fn expire(&mut self, draft: &mut Draft) {
        let now = self.now;
        let is_over = |w: &Worker| w.is_lost && now.since(w.heard) > LOST_SHOWN_MS;
        for (name, worker) in self.workers.extract_if(.., |_, w| is_over(w)).collect::<Vec<_>>() {
            if !worker.health.is_fit() {
                self.remember_lost(name);
            }
        }
        for worker in self.workers.values_mut() {
            worker.saving.retain(|_, since| now.since(*since) < SAVING_WAIT_MS);
        }
        let lease = self.options.lease_ms;
        let is_silent = |(_, w): &(&Name, &Worker)| !w.is_lost && now.since(w.heard) > lease;
        let silent = self.workers.iter().filter(is_silent).map(|(name, _)| name.clone());
        for name in silent.collect::<Vec<_>>() {
            let Some(worker) = self.workers.get_mut(&name) else { continue };
            worker.is_lost = true;
            let reason = format!("no message from `{name}` for {}", Span::millis(lease));
            worker.suspect(&format!("it was lost: {reason}"), now);
            let tasks = std::mem::take(&mut worker.tasks);
            if let Some(session) = worker.session.take() {
                self.sessions.remove(&session);
                draft.effect(Effect::CloseSession { session, reason: reason.clone() });
            }
            self.lost(draft, &name, tasks, &reason);
            draft.because(format!("lost worker `{name}`: {reason}"));
        }
    }

    /// Tasks that were taken off a worker's list are lost.
    fn lost(
        &mut self,
        draft: &mut Draft,
        worker: &Name,
        tasks: BTreeMap<TaskId, Task>,
        reason: &str,
    ) {
        for (task, state) in tasks {
            let cause = ExitCause::WorkerLost { reason: reason.to_owned() };
            self.ended(draft, worker, &task, Some(state), cause);
        }
    }

    /// A task has ended. If it is one of a current gang, that gang's ends have it from now on. `state`: what
    /// was known of it, which is no longer on the worker's list.
    pub(super) fn ended(
        &mut self,
        draft: &mut Draft,
        worker: &Name,
        task: &TaskId,
        state: Option<Task>,
        cause: ExitCause,
    ) {
        if state.as_ref().is_some_and(|state| !state.kill_sent && !state.stop_sent) {
            self.rank_died(worker, &task.workload, &cause);
        }
        self.spare_ended(draft, task, &cause);
        if let Some(rank) = self.rank_of(worker, task)
            && let Some(gang) = self.gangs.get_mut(&task.workload)
        {
            gang.exited(rank, worker, cause, self.now);
            for end in gang.ends.iter_mut().filter(|end| end.rank == rank) {
                end.held_state |= state.as_ref().is_some_and(|state| state.holds_state);
            }
        }
    }

    /// The rank of a task of this worker in the current generation of a live workload.
    pub(super) fn rank_of(&self, worker: &Name, task: &TaskId) -> Option<Rank> {
        let workload = self.index.get(&task.workload)?;
        workload.place_of(worker, task).map(|place| place.rank)
    }

    /// Kills every task that is not needed: of an older generation, of a workload that has ended or is
    /// between two generations, or unknown. The order is sent once per session. `only`: these workloads and
    /// those that were just written.
    pub(super) fn kill_unneeded(&mut self, draft: &mut Draft, only: Option<&BTreeSet<Name>>) {
        let concerns = |id| only.is_none_or(|only| only.contains(id) || self.changed.contains(id));
        for (name, worker) in &mut self.workers {
            let Some(session) = worker.session else { continue };
            for (task, state) in worker.tasks.iter_mut() {
                if state.kill_sent || !concerns(&task.workload) {
                    continue;
                }
                let gang = self.gangs.get(&task.workload);
                let reason = match self.index.get(&task.workload) {
                    Some(workload) => {
                        let place = workload.place_of(name, task);
                        let is_needed = workload.phase().is_active()
                            && gang.is_none_or(|gang| !gang.must_be_killed)
                            && (place.is_some() || gang.is_some_and(|gang| gang.has_spare(task)));
                        // One that hangs counts as ended: the job goes on without it, and its slot is
                        // needed.
                        match place.and_then(|place| gang?.exit_of(place.rank)) {
                            Some(cause) => cause.to_string(),
                            None if is_needed => continue,
                            None if place.is_some() || workload.generation() == task.generation => {
                                workload.status.reason.clone()
                            }
                            None => format!("superseded by {}", workload.generation()),
                        }
                    }
                    None => format!("`{}` has ended", task.workload),
                };
                state.kill_sent = true;
                let task = task.clone();
                draft.send(session, CoordinatorMessage::Kill { task, reason });
            }
        }
    }

    /// Places of current gangs whose tasks are not on their workers yet.
    pub(super) fn unstarted(&self) -> impl Iterator<Item = (&Workload, &Placement)> {
        let starting = self.starting.iter().filter_map(|id| self.index.get(id));
        starting.filter(|workload| workload.phase().is_active()).flat_map(move |workload| {
            let places = workload.gang().iter().map(move |place| (workload, place));
            places.filter(move |(workload, place)| {
                self.task(workload, place).is_none() && !self.has_ended(workload, place.rank)
            })
        })
    }

    /// Whether a rank of the current gang is known to have ended.
    pub(super) fn has_ended(&self, workload: &Workload, rank: Rank) -> bool {
        let gang = self.gangs.get(&workload.id);
        let gang = gang.filter(|gang| gang.generation == workload.generation());
        workload.status.completed.contains(&rank)
            || gang.is_some_and(|gang| gang.exit_of(rank).is_some())
    }

    /// Where the tasks of one generation of a workload run, by rank.
    pub fn places(&self, workload: &Name, generation: Generation) -> Vec<TaskPlace> {
        let mut places = Vec::new();
        let current =
            self.index.get(workload).filter(|workload| workload.generation() == generation);
        for (name, worker) in &self.workers {
            let rank_of = |task: &TaskId| match current {
                Some(workload) => workload.place_of(name, task).map(|place| place.rank),
                None => (task.generation == generation).then_some(task.rank),
            };
            let own = worker.tasks.keys().filter(|task| task.workload == *workload);
            places.extend(own.filter_map(|task| {
                Some(TaskPlace {
                    rank: rank_of(task)?,
                    task: task.clone(),
                    worker: name.clone(),
                    host: worker.host.clone(),
                    session: worker.session,
                })
            }));
        }
        places.sort_by_key(|place| place.rank);
        places
    }

    /// The workers as the leader sees them, by name.
    pub fn workers(&self, now: Millis) -> Vec<WorkerView> {
        let mut used: BTreeMap<&Name, u32> = BTreeMap::new();
        for (workload, place) in self.unstarted() {
            let worker = self.workers.get(&place.worker);
            let is_apart = worker.is_some_and(|it| self.has_endpoint_slot(it, &workload.id));
            *used.entry(&place.worker).or_default() += u32::from(!is_apart);
        }
        let view = |(name, worker): (&Name, &Worker)| {
            self.view_of(name, worker, used.get(name).map_or(0, |used| *used), now)
        };
        self.workers.iter().map(view).collect()
    }

    /// `unstarted`: the slots of tasks that it has not been told of.
    pub(super) fn view_of(
        &self,
        name: &Name,
        worker: &Worker,
        unstarted: u32,
        now: Millis,
    ) -> WorkerView {
        let (state, mut reason) = worker.state();
        if reason.is_empty() {
            reason = worker.health.cordon.probation().unwrap_or_default();
        }
        let in_slots =
            worker.tasks.keys().filter(|id| !self.has_endpoint_slot(worker, &id.workload));
        let mut resources = HostResources::clone(&worker.resources);
        resources.labels.remove(WORKER_LABEL);
        WorkerView {
            name: name.clone(),
            host: worker.host.clone(),
            slots: worker.slots,
            resources,
            used: unstarted + in_slots.count() as u32,
            attached: worker.session.is_some(),
            state,
            reason,
            lease_ms: match worker.is_lost {
                true => 0,
                false => self.options.lease_ms.saturating_sub(now.since(worker.heard)),
            },
            last_seen_ms: None,
            price: worker.price,
            // Only its session knows.
            has_identity: false,
            tasks: worker.tasks.keys().map(ToString::to_string).collect(),
        }
    }
}
