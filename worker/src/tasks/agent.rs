//! Starts and ends the tasks of this worker as the leader orders.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::protocol::session::{
    Assignment, CoordinatorMessage, ExitCause, RankOrder, SetupFailure, TaskSecrets, WorkerMessage,
};
use api::protocol::tenant::Tenant;
use api::resources::GrantedResources;
use api::{Generation, TaskId};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::host::folder::Folder;
use crate::setup::{Setup, reason_to_decline};
use crate::tasks::program::Program;
use crate::tasks::surroundings::Surroundings;
use crate::tasks::task::{Task, TaskHandle};

/// Why a task has no flight log and no stacks.
const NOT_HERE: &str = "it is not on its worker: it waits to be started, or has just ended";

/// An order to start a task.
struct Start {
    task: TaskId,
    assignment: Box<Assignment>,
    resources: GrantedResources,
    tenant: Option<Box<Tenant>>,
    secrets: Box<TaskSecrets>,
    may_decline: bool,
}

impl Start {
    /// Whether another task has to end before this one starts.
    fn supersedes(&self, other: &TaskId, handle: &TaskHandle) -> bool {
        let generation = self.assignment.generation();
        let is_older = match &*self.assignment {
            Assignment::Command(own) if own.is_joining => {
                handle.is_older(generation) && !handle.has_left()
            }
            // Its folders are filled anew, so not even a spare can stay.
            Assignment::Command(_) => {
                handle.is_older(generation) || other.generation < self.task.generation
            }
            assignment => assignment.is_in_gang() && handle.is_older(generation),
        };
        is_older && other.workload == self.task.workload
    }
}

/// The tasks of a worker.
pub(crate) struct Agent {
    folder: Folder,
    slots: usize,
    shared: Arc<Surroundings>,
    running: BTreeMap<TaskId, TaskHandle>,
    /// Starts that wait until killed tasks have ended, in the order of their arrival.
    waiting: Vec<Start>,
    ends: JoinSet<TaskId>,
    /// Those of the ledger. A task can give up its slot before it ends.
    changes: watch::Receiver<u64>,
    /// Why no more tasks are started.
    closed: Option<String>,
}

impl Agent {
    pub(crate) fn new(folder: Folder, slots: u32, shared: Arc<Surroundings>) -> Self {
        Self {
            folder,
            slots: slots as usize,
            changes: shared.ledger.subscribe(),
            shared,
            running: BTreeMap::new(),
            waiting: Vec::new(),
            ends: JoinSet::new(),
            closed: None,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.running.is_empty() && self.waiting.is_empty()
    }

    /// Waits for the end of a task, and starts tasks that waited for it. Never returns if there is
    /// no task.
    pub(crate) async fn task_ended(&mut self) {
        let ended = tokio::select! {
            ended = self.ends.join_next() => ended,
            Ok(()) = self.changes.changed(), if !self.waiting.is_empty() => return self.start_waiting(),
        };
        match ended {
            Some(Ok(task)) => {
                self.running.remove(&task);
            }
            Some(Err(error)) => {
                // The code that supervises a task has panicked. Its guard has killed the process.
                warn!(%error, "the supervision of a task failed");
                self.report_unsupervised();
            }
            None => std::future::pending().await,
        }
        self.start_waiting();
    }

    /// Reports the exit of tasks whose supervision has failed before it could do so.
    fn report_unsupervised(&mut self) {
        let gone = self.running.extract_if(.., |_, handle| handle.is_gone());
        for (task, handle) in gone {
            if handle.has_left() {
                self.shared.ledger.saved(&task, None);
                continue;
            }
            let reason = "its supervision in the worker failed".to_owned();
            self.shared.ledger.exited(&task, ExitCause::Killed { reason });
        }
    }

    pub(crate) fn order(&mut self, message: CoordinatorMessage) {
        match message {
            CoordinatorMessage::Welcome { .. } => {}
            CoordinatorMessage::Start {
                task,
                assignment,
                resources,
                tenant,
                secrets,
                may_decline,
            } => {
                // The session adds them if the leader has not.
                let secrets = secrets.unwrap_or_default();
                self.start(Start { task, assignment, resources, tenant, secrets, may_decline });
            }
            CoordinatorMessage::Deliver { task, order } => self.deliver(task, order),
            CoordinatorMessage::Kill { task, reason } => self.kill(task, &reason),
            CoordinatorMessage::Stacks { request, task, keep } => {
                self.tell_stacks(request, task, keep);
            }
            CoordinatorMessage::Upload { request, workload } => {
                let shared = Arc::clone(&self.shared);
                tokio::spawn(async move {
                    shared.archive.release(workload).await;
                    shared.ledger.answer(&WorkerMessage::Uploaded { request });
                });
            }
            // These are for the worker and not for its tasks.
            CoordinatorMessage::Drain { .. }
            | CoordinatorMessage::Undrain
            | CoordinatorMessage::Offload { .. }
            | CoordinatorMessage::Check { .. } => {}
        }
    }

    fn start(&mut self, start: Start) {
        let Start { task, assignment, resources, .. } = &start;
        // It is known if it runs or waits, or if the leader has not acknowledged its exit yet.
        if !self.shared.ledger.accept(task, resources) {
            return;
        }
        // This can be a later generation than that in its id: a spare may join one before it is
        // started.
        let generation = assignment.generation();
        if generation != task.generation {
            self.shared.ledger.joins(task, generation);
        }
        // Replicas of different generations of an endpoint run at the same time.
        let replaces = assignment.is_in_gang();
        let newest = self.generations(task).max().filter(|_| replaces);
        if let Some(newer) = newest.filter(|newest| *newest > generation) {
            return self.refuse(task, format!("superseded: {newer} is on this worker already"));
        }
        if let Some(reason) = self.closed.clone() {
            return self.refuse(task, reason);
        }
        if self.running.contains_key(task) {
            return self.refuse(task, "it has already run on this worker".into());
        }
        let reason = format!("superseded by {generation}");
        for (other, handle) in &self.running {
            if start.supersedes(other, handle) {
                handle.kill(&reason);
            }
        }
        let is_older = |other: &mut Start| {
            let is_rank =
                replaces && other.task.workload == task.workload && !other.assignment.is_spare();
            is_rank && other.assignment.generation() < generation
        };
        let older = self.waiting.extract_if(.., is_older).collect::<Vec<_>>();
        for other in older {
            self.shared.ledger.exited(&other.task, ExitCause::Killed { reason: reason.clone() });
        }
        let lasting = self.running.values().filter(|it| !it.is_dying() && !it.has_left()).count();
        let taken = lasting + self.waiting.len();
        if taken >= self.slots && !start.assignment.shares_slot() {
            return self.refuse(task, format!("no free slot: {taken} of {} are taken", self.slots));
        }
        self.waiting.push(start);
        self.start_waiting();
    }

    fn generations(&self, task: &TaskId) -> impl Iterator<Item = Generation> {
        let waiting = self.waiting.iter().map(|other| (&other.task, other.assignment.generation()));
        let running = self.running.iter().map(|(other, handle)| (other, handle.generation()));
        let mine = running.chain(waiting);
        mine.filter(|(other, _)| other.workload == task.workload).map(|(_, generation)| generation)
    }

    fn refuse(&self, task: &TaskId, reason: String) {
        info!(%task, reason, "task not started");
        self.shared.ledger.exited(task, ExitCause::NotStarted { reason });
    }

    /// Starts waiting tasks that have a free slot, once all older generations of their workload
    /// have ended.
    fn start_waiting(&mut self) {
        let mut still = Vec::new();
        for start in std::mem::take(&mut self.waiting) {
            let has_older = self.running.iter().any(|(other, it)| start.supersedes(other, it));
            let taken = self.running.values().filter(|handle| !handle.has_left()).count();
            let is_full = taken >= self.slots && !start.assignment.shares_slot();
            if has_older || is_full {
                still.push(start);
                continue;
            }
            if !self.begin_setup(&start) {
                continue;
            }
            let Start { task, assignment, resources, tenant, secrets, .. } = start;
            let record = self.folder.rank_record(&task);
            let program =
                Program::of(&task, assignment, tenant.map(|it| *it), &secrets, &self.shared);
            let (run, handle) =
                Task::new(task.clone(), program, resources, record, self.shared.clone());
            self.ends.spawn(run.run());
            self.running.insert(task, handle);
        }
        self.waiting = still;
    }

    /// Returns false if this worker declines the task.
    fn begin_setup(&self, start: &Start) -> bool {
        let reason = reason_to_decline(&start.assignment, &self.shared.folders.root());
        let mut setup = Setup::new(&start.assignment);
        // Another host would start without the results that this one has yet to upload.
        let holds_results = self.shared.folders.has_pending_upload(&start.task.workload);
        match reason {
            Some(reason) if start.may_decline && !holds_results => {
                setup.failure = Some(SetupFailure::Declined);
                self.shared.ledger.begin_setup(&start.task, setup);
                self.refuse(&start.task, reason);
                false
            }
            reason => {
                setup.is_degraded = reason.is_some();
                self.shared.ledger.begin_setup(&start.task, setup);
                true
            }
        }
    }

    fn deliver(&mut self, task: TaskId, order: RankOrder) {
        if let RankOrder::Flight { request, .. } = order
            && let Some(why) = self.cannot_tell(&task)
        {
            let answer = WorkerMessage::Flight { request, task, log: None, why };
            return self.shared.ledger.answer(&answer);
        }
        if let Some(handle) = self.running.get(&task) {
            match &order {
                RankOrder::Peers { .. } => self.shared.ledger.peers_given(&task),
                RankOrder::Regroup(regroup) => {
                    handle.joins(regroup);
                    self.shared.ledger.joins(&task, regroup.generation);
                }
                _ => {}
            }
            return handle.deliver(order);
        }
        let waiting = self.waiting.iter_mut().find(|other| other.task == task);
        if let RankOrder::Regroup(regroup) = &order
            && let Some(start) = waiting
            && start.assignment.is_in_gang()
        {
            // It will be started as a rank of the newer generation.
            start.assignment.joins(regroup);
            return self.shared.ledger.joins(&task, regroup.generation);
        }
        match order {
            RankOrder::Stop { reason, .. } => self.absent(&task, &reason),
            _ => self.absent(&task, "it does not run on this worker"),
        }
    }

    fn tell_stacks(&self, request: u64, task: TaskId, keep: bool) {
        let shared = Arc::clone(&self.shared);
        let Some(handle) = self.running.get(&task).filter(|it| !it.has_left()) else {
            let why = NOT_HERE.into();
            let answer = WorkerMessage::Stacks { request, task, dump: None, why };
            return shared.ledger.answer(&answer);
        };
        let keep = keep.then(|| (shared.flights.clone(), task.workload.clone()));
        handle.tell_stacks(keep, move |told| {
            let (dump, why) = match told {
                Ok(dump) => (Some(Box::new(dump)), String::new()),
                Err(why) => (None, why),
            };
            shared.ledger.answer(&WorkerMessage::Stacks { request, task, dump, why });
        });
    }

    /// Why a task cannot send its flight log. `None` if it probably can.
    fn cannot_tell(&self, task: &TaskId) -> Option<String> {
        let Some(handle) = self.running.get(task).filter(|it| !it.has_left()) else {
            return Some(NOT_HERE.into());
        };
        handle.stopped().map(|pid| {
            format!(
                "its process {pid} is stopped by a signal or a debugger; `kill -CONT {pid}` on its \
                 host continues it"
            )
        })
    }

    fn kill(&mut self, task: TaskId, reason: &str) {
        match self.running.get(&task) {
            Some(handle) => handle.kill(reason),
            None => self.absent(&task, reason),
        }
    }

    /// Handles an order for a task that does not run here. Reports its exit, so that the leader
    /// knows, unless this has been done already. A task that waits to start is not started any
    /// more.
    fn absent(&mut self, task: &TaskId, reason: &str) {
        let before = self.waiting.len();
        self.waiting.retain(|other| other.task != *task);
        if before != self.waiting.len() || !self.shared.ledger.knows(task) {
            self.shared.ledger.exited(task, ExitCause::Killed { reason: reason.to_owned() });
        }
    }

    /// Asks all tasks to save a checkpoint and end within `limit`. No more tasks are started.
    pub(crate) fn stop(&mut self, reason: &str, limit: Duration) {
        self.closed = Some(reason.to_owned());
        for start in std::mem::take(&mut self.waiting) {
            self.refuse(&start.task, reason.to_owned());
        }
        for handle in self.running.values() {
            handle.stop(reason, limit);
        }
    }

    /// Accepts new tasks again. Tasks that were asked to end still do.
    pub(crate) fn reopen(&mut self) {
        self.closed = None;
    }

    pub(crate) fn kill_all(&self, reason: &str) {
        self.running.values().for_each(|handle| handle.kill(reason));
    }
}
