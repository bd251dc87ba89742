//! Opens and closes worker sessions, and renews and expires worker leases.
//!
//! A worker opens each session with a hello message. Its `incarnation` identifies the worker
//! process and changes on restart. The grace period is the time that a new leader gives workers to
//! connect.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::ids::{Name, TaskId};
use api::protocol::session::{TaskView, WorkerHello};
use api::protocol::tenant::WORKER_LABEL;
use api::units::TimeSpan;

use super::health::HostHealth;
use super::leave::LeaveState;
use super::{MAX_DEADLINE_EXTENSIONS, MAX_WORKERS, TaskStage, TaskState, Worker, WorkerRegistry};
use crate::decision::{Effect, Millis, SessionId};
use crate::draft::DecisionBuilder;
use crate::records::Records;

/// A worker counts as alive if it sent a message within this many heartbeats, which tolerates one
/// late heartbeat.
const LIVENESS_HEARTBEATS: u64 = 2;
/// How long a lost worker is still listed, so that people can see what became of it.
const LOST_WORKER_RETENTION_MS: u64 = 600_000;
/// How long a workload waits for a worker to upload the files of an exited process.
const UPLOAD_TIMEOUT_MS: u64 = 1_800_000;

/// Tasks that were taken off a worker's list although it never reported their exit.
pub(in crate::leader) struct LostTasks {
    pub(in crate::leader) tasks: BTreeMap<TaskId, TaskState>,
    pub(in crate::leader) reason: String,
}

/// The result of comparing a worker's hello message with the leader's list of its tasks.
pub(in crate::leader) struct AttachOutcome {
    pub(in crate::leader) reported_tasks: Vec<TaskView>,
    /// The number of distinct tasks that the worker runs.
    pub(in crate::leader) task_count: usize,
    /// Tasks whose start order never reached the worker.
    pub(in crate::leader) lost_starts: Vec<TaskId>,
    pub(in crate::leader) lost_tasks: LostTasks,
}

impl WorkerRegistry {
    /// Rejects a worker if the registry is full, or if another live worker has its name.
    pub(in crate::leader) fn check_admission(
        &self,
        hello: &WorkerHello,
        now: Millis,
    ) -> Result<(), String> {
        let Some(previous) = self.workers.get(&hello.name) else {
            if self.workers.len() >= MAX_WORKERS {
                return Err(format!("{MAX_WORKERS} workers are attached: no more are accepted"));
            }
            return Ok(());
        };

        let silence_ms = now.since(previous.last_heard_at);
        let is_connected = previous.session.is_some() && silence_ms <= self.lease_ms;
        if is_connected && previous.host != hello.host {
            return Err(format!(
                "a worker named `{}` is attached from host `{}`: give each worker its own \
                 worker.name",
                hello.name, previous.host
            ));
        }

        // A restart closes the old process's session. If that session is still active, two worker
        // processes share this name, and each attach would kill the other's tasks.
        let has_recent_heartbeat = silence_ms <= self.heartbeat_ms * LIVENESS_HEARTBEATS;
        if is_connected && has_recent_heartbeat && previous.incarnation != hello.incarnation {
            return Err(format!(
                "another worker named `{}` runs on host `{}` and reported {silence_ms} ms ago: \
                 give each worker its own worker.name, or stop one; after a restart, the worker \
                 can attach as soon as the session of its previous process has ended",
                hello.name, hello.host
            ));
        }
        Ok(())
    }

    /// Opens a worker's session, and replaces its list of tasks with the one in its hello.
    pub(in crate::leader) fn attach(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        session: SessionId,
        hello: WorkerHello,
        now: Millis,
    ) -> AttachOutcome {
        let WorkerHello {
            name,
            host,
            slots,
            mut resources,
            price,
            incarnation,
            tasks: reported_tasks,
            ..
        } = hello;
        resources.labels.insert(WORKER_LABEL.to_owned(), name.to_string());

        let previous = self.workers.remove(&name);
        // Thousands of workers can take longer than the grace period to connect, so extend it while
        // they keep arriving.
        if previous.is_none() && !self.is_past_grace(now) {
            let extension_ms = self.lease_ms.min(self.grace.length_ms / 4);
            self.grace.deadline = self.grace.deadline.max(now.plus(extension_ms));
            self.grace.extensions = 0;
        }
        if let Some(old_session) = previous.as_ref().and_then(|worker| worker.session) {
            self.sessions.remove(&old_session);
            let reason = format!("worker `{name}` opened a newer session");
            draft.push_effect(Effect::CloseSession { session: old_session, reason });
        }

        let mut is_leaving = false;
        let mut leave_state = LeaveState::default();
        if previous.as_ref().is_none_or(|previous| previous.incarnation != incarnation) {
            leave_state = Self::restore_leave_state(draft, records, &name, incarnation);
            // This includes a pending undrain request, because the worker stays drained until it
            // receives that request.
            is_leaving = leave_state.has_pending_request();
        }

        let mut health = HostHealth::default();
        let mut known_tasks = BTreeMap::new();
        let mut lost_in_restart = None;
        if let Some(previous) = previous {
            // Keep the host's health state, even if the worker process has restarted.
            health = previous.health;
            health.reset_check_request();
            if previous.incarnation == incarnation {
                is_leaving = previous.is_leaving;
                leave_state = previous.leave_state;
                known_tasks = previous.tasks;
            } else {
                // A restart often follows a repair, so end the cordon (the host's temporary
                // exclusion from new tasks) early.
                health.cordon.expire(now);
                let reason = format!("`{name}` was restarted");
                lost_in_restart = Some(LostTasks { tasks: previous.tasks, reason });
            }
        }

        let tasks = reported_tasks.iter().map(|view| {
            let previous_state = known_tasks.remove(&view.task);
            (view.task.clone(), TaskState::from_view(view, previous_state))
        });
        let tasks: BTreeMap<TaskId, TaskState> = tasks.collect();
        // `known_tasks` now holds only the tasks that the worker did not report.
        let unstarted_tasks =
            known_tasks.extract_if(.., |_, task| task.stage == TaskStage::StartRequested);
        let lost_starts = unstarted_tasks.map(|(task, _)| task).collect();
        let lost_tasks = lost_in_restart.unwrap_or_else(|| LostTasks {
            tasks: known_tasks,
            reason: format!("`{name}` reconnected without it"),
        });

        if self.unlisted_lost_workers.remove(&name) {
            health.require_check("it was lost and is back", std::iter::empty(), now);
        }
        if let Some(reason) = hello.unhealthy_reason {
            let jobs = reported_tasks.iter().map(|view| view.task.workload.clone());
            health.require_check(&reason, jobs, now);
        }

        let task_count = tasks.len();
        self.sessions.insert(session, name.clone());
        let worker = Worker {
            host,
            slots,
            supports_offloading: hello.supports_offloads,
            feature_level: hello.level,
            isolation: hello.isolation,
            missing_capabilities: hello.missing_capabilities,
            pending_uploads: hello.uploading_tasks.into_iter().map(|task| (task, now)).collect(),
            resources: Arc::new(resources),
            price,
            incarnation,
            session: Some(session),
            disconnected_at: None,
            snapshot_address: hello.snapshot_address,
            last_heard_at: now,
            lease_extensions: 0,
            is_lost: false,
            is_leaving,
            leave_state,
            health,
            tasks,
        };
        self.workers.insert(name, worker);

        AttachOutcome { reported_tasks, task_count, lost_starts, lost_tasks }
    }

    /// Handles a closed session. The worker keeps its lease.
    pub(in crate::leader) fn detach(
        &mut self,
        draft: &mut DecisionBuilder,
        session: SessionId,
        now: Millis,
    ) {
        let Some(name) = self.sessions.remove(&session) else { return };
        if let Some(worker) = self.workers.get_mut(&name)
            && worker.session == Some(session)
        {
            worker.session = None;
            worker.disconnected_at = Some(now);
            // If the worker shut down with no tasks left, there is no need to wait for its lease to
            // expire.
            worker.is_lost = worker.leave_state.is_shutting_down() && worker.tasks.is_empty();
            let lease = TimeSpan::millis(self.lease_ms);
            draft.explain_inaction(match worker.is_lost {
                true => format!("worker `{name}` has left"),
                false => format!("worker `{name}` disconnected: its lease expires in {lease}"),
            });
        }
    }

    /// Renews the lease on any message. Returns the worker's name if the session is known.
    pub(in crate::leader) fn renew_lease(
        &mut self,
        session: SessionId,
        now: Millis,
    ) -> Option<Name> {
        let name = self.sessions.get(&session)?.clone();
        let worker = self.workers.get_mut(&name)?;
        worker.last_heard_at = now;
        worker.lease_extensions = 0;
        Some(name)
    }

    /// Extends the leases, the running health checks and the grace period by the time for which the
    /// leader process was paused.
    pub(in crate::leader) fn extend_deadlines(&mut self, pause_ms: u64, now: Millis) {
        let shift = |timestamp: &mut Millis| *timestamp = timestamp.plus(pause_ms).min(now);
        for worker in self.workers.values_mut().filter(|worker| !worker.is_lost) {
            if worker.lease_extensions < MAX_DEADLINE_EXTENSIONS {
                worker.lease_extensions += 1;
                shift(&mut worker.last_heard_at);
            }
            worker.health.check_requested_at_mut().into_iter().for_each(shift);
        }

        let extended_deadline = self.grace.deadline.plus(pause_ms);
        if self.grace.extensions < MAX_DEADLINE_EXTENSIONS && extended_deadline > now {
            self.grace.deadline = extended_deadline.min(now.plus(self.grace.length_ms));
            self.grace.extensions += 1;
        }
    }

    /// Forgets workers that were lost long ago, and stops waiting for overdue uploads.
    pub(in crate::leader) fn prune(&mut self, now: Millis) {
        let is_expired =
            |w: &Worker| w.is_lost && now.since(w.last_heard_at) > LOST_WORKER_RETENTION_MS;
        for (name, worker) in self.workers.extract_if(.., |_, w| is_expired(w)).collect::<Vec<_>>()
        {
            if !worker.health.is_healthy() {
                self.remember_lost(name);
            }
        }

        for worker in self.workers.values_mut() {
            worker.pending_uploads.retain(|_, since| now.since(*since) < UPLOAD_TIMEOUT_MS);
        }
    }

    /// Remembers a worker that is no longer listed and whose host must be checked when it comes back.
    fn remember_lost(&mut self, name: Name) {
        if self.unlisted_lost_workers.len() >= MAX_WORKERS {
            self.unlisted_lost_workers.pop_first();
        }
        self.unlisted_lost_workers.insert(name);
    }

    /// Returns the workers whose lease has expired but that are not marked as lost yet.
    pub(in crate::leader) fn expired_workers(&self, now: Millis) -> Vec<Name> {
        self.workers
            .iter()
            .filter(|(_, worker)| {
                !worker.is_lost && now.since(worker.last_heard_at) > self.lease_ms
            })
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Closes the session of a worker whose lease has run out, and takes its tasks off its list.
    pub(in crate::leader) fn mark_lost(
        &mut self,
        draft: &mut DecisionBuilder,
        name: &Name,
        now: Millis,
    ) -> Option<LostTasks> {
        let worker = self.workers.get_mut(name)?;
        let reason = format!("no message from `{name}` for {}", TimeSpan::millis(self.lease_ms));
        worker.is_lost = true;
        worker.require_check(&format!("it was lost: {reason}"), now);

        if let Some(session) = worker.session.take() {
            self.sessions.remove(&session);
            draft.push_effect(Effect::CloseSession { session, reason: reason.clone() });
        }

        Some(LostTasks { tasks: std::mem::take(&mut worker.tasks), reason })
    }
}
