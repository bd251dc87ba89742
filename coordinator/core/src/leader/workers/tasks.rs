//! Tracks the tasks on each worker: what they have reported, and which orders they were sent.
//!
//! An order is a message from the leader to a task. The method that sends an order also marks it as
//! sent. Reports about tasks that are not in the worker's task list are ignored.

use std::net::SocketAddr;

use api::ids::{Name, Step, TaskId};
use api::protocol::session::{Assignment, Collectives, CoordinatorMessage, RankOrder, Regroup};
use api::records::Placement;
use api::resources::GrantedResources;

use super::{TaskStage, TaskState, WorkerRegistry};
use crate::decision::{Millis, SessionId};
use crate::draft::DecisionBuilder;
use crate::leader::index::{Job, Workload};

/// Reports from tasks.
impl WorkerRegistry {
    pub(in crate::leader) fn mark_task_started(&mut self, worker: &Name, task: &TaskId) {
        self.advance_stage(worker, task, TaskStage::Started);
    }

    /// Records that a spare (a standby process that can become a rank) is ready.
    pub(in crate::leader) fn mark_spare_ready(
        &mut self,
        worker: &Name,
        task: &TaskId,
        fingerprint: String,
    ) {
        if let Some(state) = self.advance_stage(worker, task, TaskStage::Started) {
            state.fingerprint = Some(fingerprint);
        }
    }

    pub(in crate::leader) fn mark_task_listening(
        &mut self,
        worker: &Name,
        task: &TaskId,
        address: SocketAddr,
        fingerprint: String,
    ) {
        if let Some(state) = self.advance_stage(worker, task, TaskStage::Listening) {
            state.address = Some(address);
            state.fingerprint = Some(fingerprint);
        }
    }

    pub(in crate::leader) fn mark_task_running(
        &mut self,
        worker: &Name,
        task: &TaskId,
        step: Step,
    ) {
        if let Some(state) = self.advance_stage(worker, task, TaskStage::Running) {
            state.holds_state = true;
            state.step = Some(step);
        }
    }

    /// Notes that the task has training state in memory, from which its job can continue.
    pub(in crate::leader) fn mark_task_holds_state(&mut self, worker: &Name, task: &TaskId) {
        if let Some(state) = self.task_mut(worker, task) {
            state.holds_state = true;
        }
    }

    pub(in crate::leader) fn mark_task_paused(&mut self, worker: &Name, task: &TaskId) {
        if let Some(state) = self.task_mut(worker, task) {
            state.is_paused = true;
        }
    }

    /// Frees the task's slot and returns its last state. `is_uploading` means that the worker is
    /// still uploading the task's files.
    pub(in crate::leader) fn remove_exited_task(
        &mut self,
        worker: &Name,
        task: &TaskId,
        is_uploading: bool,
        now: Millis,
    ) -> Option<TaskState> {
        let worker = self.workers.get_mut(worker)?;
        if is_uploading {
            worker.pending_uploads.insert(task.clone(), now);
        }
        worker.tasks.remove(task)
    }

    /// Notes that the worker has finished the uploads of an exited task.
    pub(in crate::leader) fn mark_uploads_finished(&mut self, worker: &Name, task: &TaskId) {
        if let Some(worker) = self.workers.get_mut(worker) {
            worker.pending_uploads.remove(task);
        }
    }

    /// Advances a task to `stage` unless it is already further, and returns its state.
    fn advance_stage(
        &mut self,
        worker: &Name,
        task: &TaskId,
        stage: TaskStage,
    ) -> Option<&mut TaskState> {
        let state = self.task_mut(worker, task)?;
        state.stage = state.stage.max(stage);
        Some(state)
    }

    pub(super) fn task_mut(&mut self, worker: &Name, task: &TaskId) -> Option<&mut TaskState> {
        self.workers.get_mut(worker)?.tasks.get_mut(task)
    }
}

/// Orders to tasks. Nothing is sent to a worker without a session.
impl WorkerRegistry {
    /// Orders a worker to start a task, which occupies a slot from now on.
    pub(in crate::leader) fn start_task(
        &mut self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        task: TaskId,
        resources: GrantedResources,
        assignment: Assignment,
        may_decline: bool,
    ) {
        let Some(worker) = self.workers.get_mut(worker) else { return };
        let Some(session) = worker.session else { return };

        let state =
            TaskState::new(TaskStage::StartRequested, assignment.generation(), resources.clone());
        worker.tasks.insert(task.clone(), state);

        let order = CoordinatorMessage::Start {
            task,
            assignment: Box::new(assignment),
            resources,
            tenant: None,
            secrets: None,
            may_decline,
        };
        draft.send(session, order);
    }

    /// Sends the peer addresses to each rank that has not received them yet.
    pub(in crate::leader) fn send_peers(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        placements: &[Placement],
        addresses: &[SocketAddr],
    ) {
        let collectives =
            if job.status.flat_collectives { Collectives::Flat } else { Collectives::Hierarchical };

        for placement in placements {
            let task = job.task_id(placement);
            if let Some(worker) = self.workers.get_mut(&placement.worker)
                && let Some(session) = worker.session
                && let Some(state) = worker.tasks.get_mut(&task)
                && !state.has_peers
            {
                state.has_peers = true;
                let generation = job.generation();
                let addresses = addresses.to_vec();
                let order = RankOrder::Peers { generation, addresses, collectives };
                draft.deliver(session, &task, order);
            }
        }
    }

    /// Orders a live task to join another generation (incarnation of the job's group of ranks).
    pub(in crate::leader) fn regroup_task(
        &mut self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        task: &TaskId,
        order: Regroup,
    ) {
        let Some((session, state)) = self.connected_task(worker, task) else { return };

        state.join_generation(order.generation);
        draft.deliver(session, task, RankOrder::Regroup(Box::new(order)));
    }

    /// Orders the running ranks to pause, once per session. Returns true when all have paused.
    pub(in crate::leader) fn pause_ranks(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        reason: &str,
    ) -> bool {
        let mut all_paused = true;
        for placement in job.gang() {
            let task = job.task_id(placement);
            let Some(worker) = self.workers.get_mut(&placement.worker) else { return false };
            let Some(state) = worker.tasks.get_mut(&task) else { return false };
            all_paused &= state.is_paused;
            if let Some(session) = worker.session.filter(|_| !state.is_paused && !state.pause_sent)
            {
                state.pause_sent = true;
                draft.deliver(session, &task, RankOrder::Pause { reason: reason.to_owned() });
            }
        }
        all_paused
    }

    /// Asks one task to stop. Returns whether the order was sent.
    pub(in crate::leader) fn stop_task(
        &mut self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        task: &TaskId,
        reason: &str,
    ) -> bool {
        let Some((session, state)) = self.connected_task(worker, task) else { return false };

        state.stop_sent = true;
        draft.deliver(session, task, RankOrder::stop(reason));
        true
    }

    /// Sends a stop order to each task of the workload's current generation, once per session.
    /// It is repeated if a peer fails meanwhile, because the tasks can no longer save together.
    pub(in crate::leader) fn stop_workload(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
        order: &RankOrder,
    ) {
        let generation = workload.generation();
        let peer_failed = matches!(order, RankOrder::Stop { peer_failed: true, .. });
        let is_due =
            |state: &TaskState| !state.stop_sent || peer_failed && !state.peer_failure_sent;

        for (name, worker) in &mut self.workers {
            let Some(session) = worker.session else { continue };
            for (task, state) in worker.tasks.iter_mut().filter(|(_, state)| is_due(state)) {
                let is_member = task.workload == workload.id
                    && (state.generation == generation
                        || workload.placement_of(name, task).is_some());
                if is_member {
                    state.peer_failure_sent = peer_failed;
                    state.stop_sent = true;
                    draft.deliver(session, task, order.clone());
                }
            }
        }
    }

    /// Kills each task for which `kill_reason(worker, task)` returns a reason, once per session.
    pub(in crate::leader) fn kill_tasks(
        &mut self,
        draft: &mut DecisionBuilder,
        kill_reason: impl Fn(&Name, &TaskId) -> Option<String>,
    ) {
        for (name, worker) in &mut self.workers {
            let Some(session) = worker.session else { continue };
            for (task, state) in &mut worker.tasks {
                if !state.kill_sent
                    && let Some(reason) = kill_reason(name, task)
                {
                    state.kill_sent = true;
                    draft.send(session, CoordinatorMessage::Kill { task: task.clone(), reason });
                }
            }
        }
    }

    /// Kills a task that is missing from its worker's list, in case it exists anyway. Listed tasks
    /// are handled by `kill_tasks`.
    pub(in crate::leader) fn kill_unknown_task(
        &self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        task: &TaskId,
    ) {
        let Some(host) = self.workers.get(worker) else { return };
        if let Some(session) = host.session
            && !host.tasks.contains_key(task)
            && !host.pending_uploads.contains_key(task)
        {
            let task = task.clone();
            let reason = "it is not needed".to_owned();
            draft.send(session, CoordinatorMessage::Kill { task, reason });
        }
    }

    fn connected_task(
        &mut self,
        worker: &Name,
        task: &TaskId,
    ) -> Option<(SessionId, &mut TaskState)> {
        let worker = self.workers.get_mut(worker)?;
        Some((worker.session?, worker.tasks.get_mut(task)?))
    }
}
