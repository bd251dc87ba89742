//! Starts and stops this worker's tasks on the leader's commands.
//!
//! A *generation* numbers each (re)start of a workload. A *gang* is a set of ranks that must run in
//! the same generation, and a *spare* is a standby process that can join one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::diagnosis::profile::ProfileResponse;
use api::protocol::session::{
    Assignment, CoordinatorMessage, ExitCause, RankOrder, SetupFailure, TaskSecrets, WorkerMessage,
};
use api::protocol::tenant::Tenant;
use api::resources::GrantedResources;
use api::{ExitClass, Generation, TaskId};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::host::folder::WorkerFolder;
use crate::setup::{TaskSetup, reason_to_decline};
use crate::tasks::context::WorkerContext;
use crate::tasks::plaintext::{PLAINTEXT_ERROR, needs_plaintext_data};
use crate::tasks::program::TaskProgram;
use crate::tasks::task::{Task, TaskHandle};

/// Explains why a task's flight log (its recent collective operations) and stacks are unavailable.
const NOT_RUNNING_REASON: &str =
    "it is not on its worker: it is waiting to start, or has just finished";

/// The leader's request to start a task.
struct StartRequest {
    task: TaskId,
    assignment: Box<Assignment>,
    resources: GrantedResources,
    tenant: Option<Box<Tenant>>,
    secrets: Box<TaskSecrets>,
    may_decline: bool,
}

impl StartRequest {
    /// Returns whether `other` must exit before this task starts.
    fn supersedes(&self, other: &TaskId, handle: &TaskHandle) -> bool {
        let generation = self.assignment.generation();
        let is_older = match &*self.assignment {
            Assignment::Command(command) if command.is_joining => {
                handle.is_older_than(generation) && !handle.is_exit_reported()
            }
            // The command's folders are recreated, so even a spare cannot stay.
            Assignment::Command(_) => {
                handle.is_older_than(generation) || other.generation < self.task.generation
            }
            assignment => assignment.is_in_gang() && handle.is_older_than(generation),
        };
        is_older && other.workload == self.task.workload
    }
}

/// The tasks of a worker.
pub(crate) struct TaskManager {
    folder: WorkerFolder,
    slots: usize,
    context: Arc<WorkerContext>,
    running_tasks: BTreeMap<TaskId, TaskHandle>,
    /// Starts that are waiting for killed tasks to exit, in arrival order.
    pending_starts: Vec<StartRequest>,
    supervisors: JoinSet<TaskId>,
    /// Watched because a task can release its slot before it exits.
    ledger_changes: watch::Receiver<u64>,
    /// Why no more tasks are started.
    closed_reason: Option<String>,
}

impl TaskManager {
    pub(crate) fn new(folder: WorkerFolder, slots: u32, context: Arc<WorkerContext>) -> Self {
        Self {
            folder,
            slots: slots as usize,
            ledger_changes: context.ledger.subscribe(),
            context,
            running_tasks: BTreeMap::new(),
            pending_starts: Vec::new(),
            supervisors: JoinSet::new(),
            closed_reason: None,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.running_tasks.is_empty() && self.pending_starts.is_empty()
    }

    /// Waits for a task to exit, then starts any tasks that were waiting for it. Never returns if
    /// there are no tasks.
    pub(crate) async fn wait_for_task_exit(&mut self) {
        let joined = tokio::select! {
            joined = self.supervisors.join_next() => joined,
            Ok(()) = self.ledger_changes.changed(), if !self.pending_starts.is_empty() => return self.start_pending(),
        };

        match joined {
            Some(Ok(task)) => {
                self.running_tasks.remove(&task);
            }
            Some(Err(error)) => {
                // The code that supervises a task has panicked. Its guard has killed the process.
                warn!(%error, "the supervision of a task failed");
                self.report_unsupervised();
            }
            None => std::future::pending().await,
        }

        self.start_pending();
    }

    /// Reports the exit of tasks whose supervision has failed before it could do so.
    fn report_unsupervised(&mut self) {
        let unsupervised = self.running_tasks.extract_if(.., |_, handle| handle.has_finished());
        for (task, handle) in unsupervised {
            if handle.is_exit_reported() {
                self.context.ledger.record_saved(&task, None);
                continue;
            }
            let reason = "its supervision in the worker failed".to_owned();
            self.context.ledger.record_exit(&task, ExitCause::Killed { reason });
        }
    }

    pub(crate) fn handle_message(&mut self, message: CoordinatorMessage) {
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
                let secrets = secrets.unwrap_or_default();
                self.start(StartRequest {
                    task,
                    assignment,
                    resources,
                    tenant,
                    secrets,
                    may_decline,
                });
            }
            CoordinatorMessage::Deliver { task, order } => self.deliver(task, order),
            CoordinatorMessage::Kill { task, reason } => self.kill(task, &reason),
            CoordinatorMessage::Stacks { request, task, save_to_store: should_store } => {
                self.report_stacks(request, task, should_store);
            }
            CoordinatorMessage::Upload { request, workload } => {
                let context = Arc::clone(&self.context);
                tokio::spawn(async move {
                    context.archive.flush_idle_metrics(workload).await;
                    context.ledger.queue_response(&WorkerMessage::Uploaded { request });
                });
            }
            // These are for the worker and not for its tasks.
            CoordinatorMessage::Drain { .. }
            | CoordinatorMessage::Undrain
            | CoordinatorMessage::Offload { .. }
            | CoordinatorMessage::Check { .. } => {}
        }
    }

    fn start(&mut self, start: StartRequest) {
        let StartRequest { task, assignment, resources, .. } = &start;
        // Ignore duplicates: the task is running or pending, or its exit is not yet acknowledged.
        if !self.context.ledger.accept(task, resources) {
            return;
        }

        // A spare may have joined a newer generation before starting, so this can differ from the
        // generation in the task's ID.
        let generation = assignment.generation();
        if generation != task.generation {
            self.context.ledger.set_generation(task, generation);
        }

        // Only gang members replace older generations. An endpoint's old and new replicas run side
        // by side.
        let replaces_older = assignment.is_in_gang();
        let newest = self.workload_generations(task).max().filter(|_| replaces_older);
        if let Some(newer) = newest.filter(|newest| *newest > generation) {
            return self.reject(task, format!("superseded: {newer} is on this worker already"));
        }
        if let Some(reason) = self.closed_reason.clone() {
            return self.reject(task, reason);
        }
        if self.running_tasks.contains_key(task) {
            return self.reject(task, "it has already run on this worker".into());
        }

        let reason = format!("superseded by {generation}");
        for (other, handle) in &self.running_tasks {
            if start.supersedes(other, handle) {
                handle.kill(&reason);
            }
        }

        let is_older = |other: &mut StartRequest| {
            let is_gang_member = replaces_older
                && other.task.workload == task.workload
                && !other.assignment.is_spare();
            is_gang_member && other.assignment.generation() < generation
        };
        let superseded = self.pending_starts.extract_if(.., is_older).collect::<Vec<_>>();
        for other in superseded {
            self.context
                .ledger
                .record_exit(&other.task, ExitCause::Killed { reason: reason.clone() });
        }

        let active_count = self
            .running_tasks
            .values()
            .filter(|it| !it.is_kill_requested() && !it.is_exit_reported())
            .count();
        let used_slots = active_count + self.pending_starts.len();
        if used_slots >= self.slots && !start.assignment.shares_slot() {
            return self
                .reject(task, format!("no free slot: {used_slots} of {} are taken", self.slots));
        }

        self.pending_starts.push(start);
        self.start_pending();
    }

    fn workload_generations(&self, task: &TaskId) -> impl Iterator<Item = Generation> {
        let pending_starts =
            self.pending_starts.iter().map(|other| (&other.task, other.assignment.generation()));
        let running = self.running_tasks.iter().map(|(other, handle)| (other, handle.generation()));
        let all_tasks = running.chain(pending_starts);
        all_tasks
            .filter(|(other, _)| other.workload == task.workload)
            .map(|(_, generation)| generation)
    }

    fn reject(&self, task: &TaskId, reason: String) {
        info!(%task, reason, "task not started");
        self.context.ledger.record_exit(task, ExitCause::not_started(reason));
    }

    /// Starts waiting tasks that have a free slot, once all older generations of their workload
    /// have ended.
    fn start_pending(&mut self) {
        let mut still_pending = Vec::new();
        for start in std::mem::take(&mut self.pending_starts) {
            let has_older =
                self.running_tasks.iter().any(|(other, it)| start.supersedes(other, it));
            let used_slots =
                self.running_tasks.values().filter(|handle| !handle.is_exit_reported()).count();
            let is_full = used_slots >= self.slots && !start.assignment.shares_slot();
            if has_older || is_full {
                still_pending.push(start);
                continue;
            }
            if let Assignment::Command(command) = &*start.assignment
                && needs_plaintext_data(&command.spec, &self.context.data_plane)
            {
                // Report a user's error, so that the leader does not suspect the host.
                let cause = ExitCause::Code {
                    code: ExitClass::Usage.code().into(),
                    message: PLAINTEXT_ERROR.into(),
                    retryable: false,
                    damaged_checkpoint: None,
                };
                self.context.ledger.record_exit(&start.task, cause);
                continue;
            }
            if !self.begin_setup(&start) {
                continue;
            }

            let StartRequest { task, assignment, resources, tenant, secrets, .. } = start;
            let record_path = self.folder.rank_record_path(&task);
            let program = TaskProgram::from_assignment(
                &task,
                assignment,
                tenant.map(|it| *it),
                &secrets,
                &self.context,
            );
            let (supervisor, handle) =
                Task::new(task.clone(), program, resources, record_path, self.context.clone());
            self.supervisors.spawn(supervisor.run());
            self.running_tasks.insert(task, handle);
        }
        self.pending_starts = still_pending;
    }

    /// Returns false if this worker declines the task.
    fn begin_setup(&self, start: &StartRequest) -> bool {
        let reason = reason_to_decline(&start.assignment, &self.context.folders.root());
        let mut setup = TaskSetup::new(&start.assignment);
        // Never decline while this host has results to upload, because another host would start
        // without them.
        let holds_results = self.context.folders.has_pending_upload(&start.task.workload);
        match reason {
            Some(cause) if start.may_decline && !holds_results => {
                setup.failure = Some(SetupFailure::Declined);
                self.context.ledger.begin_setup(&start.task, setup);
                info!(task = %start.task, %cause, "task declined");
                self.context.ledger.record_exit(&start.task, cause);
                false
            }
            reason => {
                setup.is_degraded = reason.is_some();
                self.context.ledger.begin_setup(&start.task, setup);
                true
            }
        }
    }

    fn deliver(&mut self, task: TaskId, order: RankOrder) {
        if let RankOrder::Flight { request, .. } = order
            && let Some(missing_reason) = self.unresponsive_reason(&task)
        {
            let response = WorkerMessage::Flight { request, task, log: None, missing_reason };
            return self.context.ledger.queue_response(&response);
        }
        if let RankOrder::Profile { request, .. } = order
            && let Some(reason) = self.unresponsive_reason(&task)
        {
            let response = ProfileResponse::Refused(reason);
            let message = WorkerMessage::Profile { request, task, response };
            return self.context.ledger.queue_response(&message);
        }

        if let Some(handle) = self.running_tasks.get(&task) {
            match &order {
                RankOrder::Peers { .. } => self.context.ledger.mark_peers_sent(&task),
                RankOrder::Regroup(regroup) => {
                    handle.join_generation(regroup);
                    self.context.ledger.set_generation(&task, regroup.generation);
                }
                _ => {}
            }
            return handle.deliver(order);
        }

        let pending_start = self.pending_starts.iter_mut().find(|other| other.task == task);
        if let RankOrder::Regroup(regroup) = &order
            && let Some(start) = pending_start
            && start.assignment.is_in_gang()
        {
            // The task will start as a rank of the newer generation.
            start.assignment.apply_regroup(regroup);
            return self.context.ledger.set_generation(&task, regroup.generation);
        }

        match order {
            RankOrder::Stop { reason, .. } => self.handle_missing_task(&task, &reason),
            _ => self.handle_missing_task(&task, "it is not running on this worker"),
        }
    }

    fn report_stacks(&self, request: u64, task: TaskId, should_store: bool) {
        let context = Arc::clone(&self.context);
        let Some(handle) = self.running_tasks.get(&task).filter(|it| !it.is_exit_reported()) else {
            let missing_reason = NOT_RUNNING_REASON.into();
            let response = WorkerMessage::Stacks { request, task, dump: None, missing_reason };
            return context.ledger.queue_response(&response);
        };

        let storage =
            should_store.then(|| (context.diagnostics_writer.clone(), task.workload.clone()));
        handle.request_stacks(storage, move |result| {
            let (dump, missing_reason) = match result {
                Ok(dump) => (Some(Box::new(dump)), String::new()),
                Err(missing_reason) => (None, missing_reason),
            };
            context.ledger.queue_response(&WorkerMessage::Stacks {
                request,
                task,
                dump,
                missing_reason,
            });
        });
    }

    /// Returns why a task cannot respond to a query, or `None` if it probably can.
    fn unresponsive_reason(&self, task: &TaskId) -> Option<String> {
        let Some(handle) = self.running_tasks.get(task).filter(|it| !it.is_exit_reported()) else {
            return Some(NOT_RUNNING_REASON.into());
        };
        handle.suspended_pid().map(|pid| {
            format!(
                "its process {pid} is stopped by a signal or a debugger; `kill -CONT {pid}` on \
                 its host resumes it"
            )
        })
    }

    fn kill(&mut self, task: TaskId, reason: &str) {
        match self.running_tasks.get(&task) {
            Some(handle) => handle.kill(reason),
            None => self.handle_missing_task(&task, reason),
        }
    }

    /// Handles a command for a task that is not running here. Cancels its pending start, if any,
    /// and reports its exit unless that was already done.
    fn handle_missing_task(&mut self, task: &TaskId, reason: &str) {
        let count_before = self.pending_starts.len();
        self.pending_starts.retain(|other| other.task != *task);
        if count_before != self.pending_starts.len() || !self.context.ledger.contains(task) {
            self.context.ledger.record_exit(task, ExitCause::Killed { reason: reason.to_owned() });
        }
    }

    /// Asks all tasks to save a checkpoint and exit within `grace_period`. No more tasks are
    /// started.
    pub(crate) fn stop(&mut self, reason: &str, grace_period: Duration) {
        self.closed_reason = Some(reason.to_owned());
        for start in std::mem::take(&mut self.pending_starts) {
            self.reject(&start.task, reason.to_owned());
        }
        for handle in self.running_tasks.values() {
            handle.stop(reason, grace_period);
        }
    }

    /// Accepts new tasks again. Tasks that were already asked to stop still do.
    pub(crate) fn reopen(&mut self) {
        self.closed_reason = None;
    }

    pub(crate) fn kill_all(&self, reason: &str) {
        self.running_tasks.values().for_each(|handle| handle.kill(reason));
    }
}
