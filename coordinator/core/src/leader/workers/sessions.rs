//! Opens and closes the sessions of workers, and renews and expires their leases.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::ids::{Name, TaskId};
use api::protocol::session::{TaskView, WorkerHello};
use api::protocol::tenant::WORKER_LABEL;
use api::units::Span;

use super::health::Health;
use super::leave::Leave;
use super::{EXCUSES_MAX, Stage, Task, WORKERS_MAX, Worker, WorkerRegistry};
use crate::decision::{Effect, Millis, SessionId};
use crate::draft::Draft;
use crate::records::Records;

/// A worker that sent something within this many heartbeats is still connected: one may be late.
const HEARTBEATS_FRESH: u64 = 2;
/// How long a lost worker is still listed, so that people can see what became of it.
const LOST_SHOWN_MS: u64 = 600_000;
/// How long a workload waits for what a worker still stores of a process that has ended.
const SAVING_WAIT_MS: u64 = 1_800_000;

/// Tasks that were taken off a worker's list although it never reported their exit.
pub(in crate::leader) struct LostTasks {
    pub(in crate::leader) tasks: BTreeMap<TaskId, Task>,
    pub(in crate::leader) reason: String,
}

/// What a worker's hello has revealed about its tasks.
pub(in crate::leader) struct Attachment {
    pub(in crate::leader) reported_tasks: Vec<TaskView>,
    /// The number of distinct tasks that the worker runs.
    pub(in crate::leader) task_count: usize,
    /// Tasks whose start order never reached the worker.
    pub(in crate::leader) lost_starts: Vec<TaskId>,
    pub(in crate::leader) lost_tasks: LostTasks,
}

impl WorkerRegistry {
    /// Refuses a worker if the registry is full, or if another live worker has its name.
    pub(in crate::leader) fn check_admission(
        &self,
        hello: &WorkerHello,
        now: Millis,
    ) -> Result<(), String> {
        let Some(former) = self.workers.get(&hello.name) else {
            if self.workers.len() >= WORKERS_MAX {
                return Err(format!("{WORKERS_MAX} workers are attached: no more are accepted"));
            }
            return Ok(());
        };
        let silence = now.since(former.heard);
        let is_here = former.session.is_some() && silence <= self.lease_ms;
        if is_here && former.host != hello.host {
            return Err(format!(
                "a worker named `{}` is attached from host `{}`: give each worker its own \
                 worker.name",
                hello.name, former.host
            ));
        }
        // A restarted worker has lost its former session with its former process. If that session is
        // still in use, there are two workers, and each would end the other's tasks in turn.
        let is_fresh = silence <= self.heartbeat_ms * HEARTBEATS_FRESH;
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

    /// Opens a worker's session, and replaces its list of tasks with the one in its hello.
    pub(in crate::leader) fn attach(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        session: SessionId,
        hello: WorkerHello,
        now: Millis,
    ) -> Attachment {
        let WorkerHello {
            name, host, slots, mut resources, price, incarnation, tasks: views, ..
        } = hello;
        resources.labels.insert(WORKER_LABEL.to_owned(), name.to_string());

        let former = self.workers.remove(&name);
        // Thousands can take longer than the grace period, so it lasts while they keep coming.
        if former.is_none() && !self.is_past_grace(now) {
            let pause = self.lease_ms.min(self.grace.length_ms / 4);
            self.grace.deadline = self.grace.deadline.max(now.plus(pause));
            self.grace.extensions = 0;
        }
        if let Some(replaced) = former.as_ref().and_then(|worker| worker.session) {
            self.sessions.remove(&replaced);
            let reason = format!("worker `{name}` opened a newer session");
            draft.effect(Effect::CloseSession { session: replaced, reason });
        }

        let mut is_leaving = false;
        let mut leave = Leave::default();
        if former.as_ref().is_none_or(|former| former.incarnation != incarnation) {
            leave = Self::recall(draft, records, &name, incarnation);
            // A worker that was told to accept tasks again may not know it yet.
            is_leaving = leave.is_asked();
        }

        let mut health = Health::default();
        let mut known = BTreeMap::new();
        let mut lost_in_restart = None;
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
                lost_in_restart = Some(LostTasks { tasks: former.tasks, reason });
            }
        }

        let tasks = views.iter().map(|view| {
            let known = known.remove(&view.task);
            (view.task.clone(), Task::from_view(view, known))
        });
        let tasks: BTreeMap<TaskId, Task> = tasks.collect();
        let unstarted = known.extract_if(.., |_, task| task.stage == Stage::Ordered);
        let lost_starts = unstarted.map(|(task, _)| task).collect();
        let lost_tasks = lost_in_restart.unwrap_or_else(|| LostTasks {
            tasks: known,
            reason: format!("`{name}` came back without it"),
        });

        if self.lost.remove(&name) {
            health.suspect("it was lost and is back", std::iter::empty(), now);
        }
        if let Some(why) = hello.unhealthy {
            let jobs = views.iter().map(|view| view.task.workload.clone());
            health.suspect(&why, jobs, now);
        }

        let task_count = tasks.len();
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
        self.workers.insert(name, worker);

        Attachment { reported_tasks: views, task_count, lost_starts, lost_tasks }
    }

    /// The session has ended; its worker keeps its lease.
    pub(in crate::leader) fn detached(&mut self, draft: &mut Draft, session: SessionId) {
        let Some(name) = self.sessions.remove(&session) else { return };
        if let Some(worker) = self.workers.get_mut(&name)
            && worker.session == Some(session)
        {
            worker.session = None;
            // Without tasks there is nothing to wait for.
            worker.is_lost = worker.leave.is_end() && worker.tasks.is_empty();
            let lease = Span::millis(self.lease_ms);
            draft.because(match worker.is_lost {
                true => format!("worker `{name}` has left"),
                false => format!("worker `{name}` disconnected: its lease ends in {lease}"),
            });
        }
    }

    /// Any message renews the lease. The worker's name, if the session is known.
    pub(in crate::leader) fn heard(&mut self, session: SessionId, now: Millis) -> Option<Name> {
        let name = self.sessions.get(&session)?.clone();
        let worker = self.workers.get_mut(&name)?;
        (worker.heard, worker.excused) = (now, 0);
        Some(name)
    }

    /// Extends the leases, the running health checks and the grace period by a pause of the leader.
    pub(in crate::leader) fn extend_deadlines(&mut self, pause_ms: u64, now: Millis) {
        let shift = |then: &mut Millis| *then = then.plus(pause_ms).min(now);
        for worker in self.workers.values_mut().filter(|worker| !worker.is_lost) {
            if worker.excused < EXCUSES_MAX {
                worker.excused += 1;
                shift(&mut worker.heard);
            }
            worker.health.asked().into_iter().for_each(shift);
        }

        let extended_deadline = self.grace.deadline.plus(pause_ms);
        if self.grace.extensions < EXCUSES_MAX && extended_deadline > now {
            self.grace.deadline = extended_deadline.min(now.plus(self.grace.length_ms));
            self.grace.extensions += 1;
        }
    }

    /// Forgets workers that were lost long ago, and stops waiting for overdue uploads.
    pub(in crate::leader) fn prune(&mut self, now: Millis) {
        let is_over = |w: &Worker| w.is_lost && now.since(w.heard) > LOST_SHOWN_MS;
        for (name, worker) in self.workers.extract_if(.., |_, w| is_over(w)).collect::<Vec<_>>() {
            if !worker.health.is_fit() {
                self.remember_lost(name);
            }
        }

        for worker in self.workers.values_mut() {
            worker.saving.retain(|_, since| now.since(*since) < SAVING_WAIT_MS);
        }
    }

    /// Remembers a worker that is no longer listed and whose host must be checked when it comes back.
    fn remember_lost(&mut self, name: Name) {
        if self.lost.len() >= WORKERS_MAX {
            self.lost.pop_first();
        }
        self.lost.insert(name);
    }

    /// The workers whose lease has run out, and that are not marked as lost yet.
    pub(in crate::leader) fn expired_workers(&self, now: Millis) -> Vec<Name> {
        self.workers
            .iter()
            .filter(|(_, worker)| !worker.is_lost && now.since(worker.heard) > self.lease_ms)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Closes the session of a worker whose lease has run out, and takes its tasks off its list.
    pub(in crate::leader) fn mark_lost(
        &mut self,
        draft: &mut Draft,
        name: &Name,
        now: Millis,
    ) -> Option<LostTasks> {
        let worker = self.workers.get_mut(name)?;
        let reason = format!("no message from `{name}` for {}", Span::millis(self.lease_ms));
        worker.is_lost = true;
        worker.suspect(&format!("it was lost: {reason}"), now);

        if let Some(session) = worker.session.take() {
            self.sessions.remove(&session);
            draft.effect(Effect::CloseSession { session, reason: reason.clone() });
        }

        Some(LostTasks { tasks: std::mem::take(&mut worker.tasks), reason })
    }
}
