//! The life of every workload: queued, placed, started, watched, stopped, ended.
//!
//! Each step is derived from the record and from what the workers run, so that a new leader can continue from
//! any state. A *queued* workload with a gang waits until the tasks of its former generation have ended; one
//! without may be placed. What happens while tasks run depends on the kind: `train.rs`, `replicas.rs`,
//! `policy/command.rs`.

use std::collections::BTreeSet;

use api::ids::{Generation, Name, Rank, TaskId};
use api::protocol::events::{JobEvent, ModelFact};
use api::protocol::session::{Assignment, ExitCause, RankOrder};
use api::records::{self, JobStatus, Phase, Placement, Processes, SetupAttempts};
use api::resources::GrantedResources;
use api::spec::Spec;

use super::Leader;
use super::gang::{Gang, Verdict};
use super::index::{Job, Workload};
use super::room;
use super::train::saved_at;
use crate::decision::{Effect, Millis};
use crate::draft::Draft;
use crate::kinds;
use crate::records::Records;

/// How long tasks may take to finish their work after they were asked to stop.
pub(super) const STOP_WAIT_MS: u64 = 600_000;

impl Leader {
    /// Records a workload as it is about to be.
    pub(super) fn put(
        &mut self,
        draft: &mut Draft,
        mut record: records::Workload<Spec>,
    ) -> Workload {
        self.rate_gang(&mut record.status);
        self.remember(&mut record);
        let status = &record.status;
        draft.decided(format!("`{}` {}: {}", record.id, status.phase, status.reason));
        let workload = self.put_quietly(draft, record);
        self.retention.collect_if_over(draft, &self.workers, &workload);
        workload
    }

    /// Records a workload without a reason for the log or its history.
    pub(super) fn put_quietly(
        &mut self,
        draft: &mut Draft,
        mut record: records::Workload<Spec>,
    ) -> Workload {
        let is_served = matches!(record.spec, Spec::Replicas(_));
        let status = &mut record.status;
        status.wait.take_if(|wait| wait.reason != status.reason);
        status.settle_rules(record.spec.rules(), self.now.0);
        status.unconfirmed.retain(|rank| status.replicas.contains_key(rank));
        if status.phase.is_terminal() {
            status.setup = SetupAttempts::default();
        }
        if !status.phase.is_active() {
            status.overtook.clear();
            status.preempted.take_if(|_| status.phase.is_terminal() || status.gang.is_empty());
        }
        let ranks = status.gang.iter().map(|place| place.rank.0 + 1).max().unwrap_or(0);
        status.ranks_most = status.ranks_most.max(ranks);
        if let Some(before) = self.index.get(&record.id).filter(|_| !is_served) {
            status.keep_gang(&before.status);
            // A stop of the ranks must not end the publication's wait for the store, too.
            let has_just_ended = status.phase.is_terminal() && !before.phase().is_terminal();
            if has_just_ended && !record.spec.outputs().is_empty() {
                status.stop_asked = false;
            }
        }
        // Events are kept in memory, and what was logged can be large.
        let tracking = std::mem::take(&mut status.tracking);
        draft.publish(&record.id, JobEvent::Status(Box::new(status.clone())));
        status.tracking = tracking;
        self.put_unannounced(draft, record)
    }

    /// The same without an event for those who follow it.
    pub(super) fn put_unannounced(
        &mut self,
        draft: &mut Draft,
        record: records::Workload<Spec>,
    ) -> Workload {
        let workload = Workload::from(record);
        draft.put(workload.key(), &*workload);
        self.charge(draft, &workload);
        self.scheduler.workload_written(self.index.get(&workload.id), &workload);
        self.index.set(workload.clone());
        self.retention.workload_written(&workload);
        self.owners.link(workload.key(), workload.parent.as_ref());
        self.work_queue.workload_written(workload.id.clone());
        if workload.has_results_to_publish() {
            self.owners.look_at(workload.key());
        }
        workload
    }

    /// Records a change of a workload's status.
    pub(super) fn change(
        &mut self,
        draft: &mut Draft,
        workload: &Workload,
        change: impl FnOnce(&mut JobStatus),
    ) {
        let mut record = self.accounted(workload);
        let was_running = record.status.phase == Phase::Running;
        change(&mut record.status);
        if was_running && matches!(record.status.phase, Phase::Queued | Phase::Failed) {
            self.count_broken(&mut record.status, &record.id);
        }
        self.put(draft, record);
    }

    /// Records the ranks that have completed, so that no later leader starts them again. True when there
    /// were new ones.
    pub(super) fn record_completed(&mut self, draft: &mut Draft, workload: &Workload) -> bool {
        let known = workload.status.completed.iter().copied();
        let found = self.gangs.get(&workload.id).into_iter().flat_map(Gang::completed);
        let completed: BTreeSet<Rank> = known.chain(found).collect();
        if completed.len() == workload.status.completed.len() {
            return false;
        }
        let (ended, all) = (completed.len(), workload.gang().len());
        let text = format!("{ended} of {all} {} have finished", workload.tasks_name());
        self.change(draft, workload, |status| {
            status.completed = completed.into_iter().collect();
            status.reason = text;
        });
        true
    }

    /// Moves a workload one step further, if there is something to do.
    pub(super) fn advance(&mut self, draft: &mut Draft, records: &Records, workload: &Workload) {
        match workload.phase() {
            Phase::Queued if workload.gang().is_empty() => {
                self.leave_queue_if_idle(draft, workload)
            }
            Phase::Queued => self.clear(draft, workload),
            Phase::Stopping => self.advance_stop(draft, records, workload),
            Phase::Starting | Phase::Running => self.advance_gang(draft, records, workload),
            Phase::Stopped | Phase::Succeeded | Phase::Failed => {}
        }
        if !draft.has_writes() {
            self.stop_at_limit(draft, workload);
        }
        if !draft.has_writes() {
            self.review_exclusions(draft, workload);
        }
        self.charge_daily(draft, workload);
    }

    /// Waits until no task of the former generation is left. Then the store is searched for checkpoints.
    fn clear(&mut self, draft: &mut Draft, workload: &Workload) {
        let now = self.now;
        let left = self.left_over(workload, now);
        let Some(gang) = self.gangs.get_mut(&workload.id) else { return };
        gang.clearing_since.get_or_insert(now);
        match left {
            Some(left) => draft.waits(&workload.id, &format!("waiting for {left}")),
            None if workload.has_checkpoints() => self.adopt(draft, workload),
            None => self.change(draft, workload, |status| status.gang.clear()),
        }
    }

    // ---- placed -----------------------------------------------------------------------------

    /// Starts the next generation of a queued workload. `overtook`: those that it starts ahead of.
    pub(super) fn begin(
        &mut self,
        draft: &mut Draft,
        workload: &Workload,
        gang: Vec<Placement>,
        overtook: BTreeSet<u64>,
    ) {
        let (name, generation) = (workload.id.clone(), workload.generation().next());
        let reason = workload.begins(&gang);
        let mut record = self.accounted(workload);
        self.gangs.begin_generation(name.clone(), Gang::new(generation, Some(self.now)));
        let status = &mut record.status;
        status.restarts += u64::from(status.generation > Generation(0));
        status.generation = generation;
        status.phase = Phase::Starting;
        status.reason = reason.clone();
        (status.gang, status.overtook) = (gang, overtook);
        if let Spec::Replicas(spec) = &record.spec {
            status.gang.iter_mut().for_each(|place| spec.mark(place));
        }
        status.completed.clear();
        status.replicas.clear();
        status.app = None;
        status.progress.clear();
        status.spares_started = 0;
        status.processes = Processes::Plain;
        if let Spec::Command(_) = &record.spec {
            status.model = None;
        }
        // Steps after the checkpoint are computed again.
        status.furthest = status.checkpoint.as_ref().map(|fact| fact.step).unwrap_or_default();
        let workload = self.put(draft, record);
        draft.note(&name, generation, None, reason);
        if let Some(warning) = self.scheduler.budget_warning(workload.project()) {
            let text = format!("warning: {warning}");
            draft.publish(&name, JobEvent::Note { generation, rank: None, text, is_warning: true });
        }
        for place in workload.gang() {
            self.start(draft, &workload, place);
        }
    }

    /// Orders a worker to start the task of a place, if it is attached.
    pub(super) fn start(&mut self, draft: &mut Draft, workload: &Workload, place: &Placement) {
        if let Some(assignment) = self.assignment(workload, place) {
            let granted = room::granted(workload.asks(), place);
            self.start_task(draft, workload.task(place), &place.worker, granted, assignment);
        }
    }

    pub(super) fn start_task(
        &mut self,
        draft: &mut Draft,
        task: TaskId,
        worker: &Name,
        resources: GrantedResources,
        assignment: Assignment,
    ) {
        let may_decline = self
            .index
            .get(&task.workload)
            .is_some_and(|workload| self.may_decline(workload, worker));
        self.workers.start_task(draft, worker, task, resources, assignment, may_decline);
    }

    // ---- stopped ----------------------------------------------------------------------------

    /// A user, a rule or a time limit stops a workload. What the ranks of a job hold is saved first.
    pub(super) fn stop(&mut self, draft: &mut Draft, workload: &Workload) {
        let now = self.now;
        let is_broken = self.gangs.get(&workload.id).is_some_and(Gang::is_broken);
        let holds_state = workload.job().is_some_and(|job| self.holds_state(job));
        let why = workload.limit_reached().map(|why| format!("; it {why}")).unwrap_or_default();
        match workload.phase() {
            // The ranks must form their group again before they can save.
            Phase::Starting | Phase::Running
                if holds_state && (workload.phase() == Phase::Starting || is_broken) =>
            {
                if !workload.status.stop_asked {
                    self.change(draft, workload, |status| {
                        status.stop_asked = true;
                        status.reason =
                            "the ranks reconnect to save a checkpoint, then stop".into();
                    });
                }
            }
            // The tasks hold nothing that must be saved: they are killed right after.
            phase @ (Phase::Queued | Phase::Starting) => {
                let reason = format!("stopped while {phase}{why}");
                self.change(draft, workload, |status| {
                    leave_gang(status, Phase::Stopped, reason, now);
                });
                if phase == Phase::Starting {
                    self.forget_secret(draft, workload);
                }
            }
            Phase::Running => {
                self.change(draft, workload, |status| {
                    status.phase = Phase::Stopping;
                    status.reason = format!("{}{why}", workload.last_work());
                });
                self.repeat_stop(draft, workload);
            }
            Phase::Stopping | Phase::Stopped | Phase::Succeeded | Phase::Failed => {}
        }
    }

    /// Tells the last publication of an ended workload not to wait for the store. One that works still runs to its end.
    pub(super) fn stop_publication_wait(&mut self, draft: &mut Draft, workload: &Workload) {
        let is_publishing = workload.phase().is_terminal() && workload.has_results_to_publish();
        if is_publishing && !workload.status.stop_asked {
            let mut record = workload.to_record();
            record.status.stop_asked = true;
            draft.decided(format!("`{}` no longer waits for the store", workload.id));
            self.put_unannounced(draft, record);
        }
    }

    fn advance_stop(&mut self, draft: &mut Draft, records: &Records, workload: &Workload) {
        let (now, is_saving) = (self.now, self.workers.is_saving(&workload.id));
        let mut presence = self.presence(workload, now);
        let Some(gang) = self.gangs.get_mut(&workload.id) else { return };
        // A task that ended while no coordinator was leading had been asked to.
        presence.note_ends(gang, &ExitCause::Completed, now);
        if let Some(job) = workload.job().filter(Job::has_finished) {
            return self.advance_finish(draft, job, &presence);
        }
        // Once tasks are killed, every end looks like a failure. Only one before that is a cause.
        let failure = match gang.verdict(&[], now, 0) {
            Verdict::Cause(failure) if !matches!(failure.cause, ExitCause::Killed { .. }) => {
                Some(failure)
            }
            _ => None,
        };
        // The algorithm of a library leaves its model at a stop, and one of its processes may still write it.
        let is_library = matches!(&workload.spec, Spec::Command(it)
            if it.module().is_some_and(|name| name.starts_with("algorithms.")));
        let has_obeyed = is_library
            && failure.as_ref().is_some_and(|it| {
                matches!(
                    it.cause,
                    ExitCause::Signal { signal: 15, .. } | ExitCause::Code { code: 143, .. }
                )
            });
        let failure = failure.filter(|_| !has_obeyed);
        if !presence.is_empty() || is_saving {
            let since = *gang.ending_since.get_or_insert(now);
            gang.must_be_killed |= failure.is_some() || now.since(since) >= STOP_WAIT_MS;
            return self.repeat_stop(draft, workload);
        }
        let model = workload.status.model.clone();
        let model = model.filter(|_| is_library && workload.status.fails_with.is_none());
        let model = model.map(|it| ModelFact { metrics: workload.status.metrics.clone(), ..it });
        let version = model.clone().and_then(|it| self.register(draft, records, workload, it));
        let at = workload.has_checkpoints().then(|| format!(" {}", saved_at(&workload.status)));
        let at = at.unwrap_or_default();
        let how = failure.as_ref().map(|failure| format!("; {}", workload.describe(failure)));
        let how =
            workload.limit_reached().map(|why| format!("; it {why}")).or(how).unwrap_or_default();
        self.change(draft, workload, |status| {
            let (phase, reason) = match &status.fails_with {
                Some(reason) => (Phase::Failed, format!("{reason}; ended{at}{how}")),
                None => (Phase::Stopped, format!("stopped{at}{how}")),
            };
            leave_gang(status, phase, reason, now);
            if is_library {
                (status.model, status.model_version) = (version.and(model), version);
            }
            failure.iter().for_each(|failure| status.add_failure(failure));
            status.first_cause = failure.or(status.first_cause.take());
        });
        self.forget_secret(draft, workload);
    }

    /// Orders the tasks of a workload that stops to do so, for the reason that it has.
    pub(super) fn repeat_stop(&mut self, draft: &mut Draft, workload: &Workload) {
        let why = workload.status.fails_with.clone().or_else(|| workload.limit_reached());
        let by = kinds::parent_hooks(workload.parent.as_ref()).stopped_by;
        // SageMaker's clients expect the model of a job that was stopped.
        let with_model = matches!(&workload.spec, Spec::Job(job) if job.requested.is_some())
            && workload.status.fails_with.is_none();
        let reason = why.unwrap_or_else(|| by.to_owned());
        self.send_stop(draft, workload, &RankOrder::Stop { reason, with_model });
    }

    /// Orders every present task of the current generation to stop, once per session.
    pub(super) fn order_stop(&mut self, draft: &mut Draft, workload: &Workload, reason: &str) {
        self.send_stop(draft, workload, &RankOrder::stop(reason));
    }

    fn send_stop(&mut self, draft: &mut Draft, workload: &Workload, order: &RankOrder) {
        if let Some(gang) = self.gangs.get_mut(&workload.id) {
            gang.is_stop_ordered = true;
        }
        self.workers.stop_workload(draft, workload, order);
    }

    /// The secret of the current generation is no longer needed.
    pub(super) fn forget_secret(&self, draft: &mut Draft, workload: &Workload) {
        if workload.is_group() {
            let (job, generation) = (workload.id.clone(), workload.generation());
            draft.effect(Effect::ForgetSecret { job, generation });
        }
    }
}

/// The tasks of the gang no longer run. A job that was asked to stop ends instead of being queued again.
pub(super) fn leave_gang(status: &mut JobStatus, phase: Phase, reason: String, now: Millis) {
    stop_clock(status, now);
    status.phase = match (phase, status.stop_asked, &status.fails_with) {
        (Phase::Queued, true, Some(_)) => Phase::Failed,
        (Phase::Queued, true, None) => Phase::Stopped,
        _ => phase,
    };
    status.reason = reason;
    // It was too late.
    status.stopped_by.take_if(|_| status.phase == Phase::Succeeded);
    status.completed.clear();
    status.replicas.clear();
    status.app = None;
    status.ended_ms = status.phase.is_terminal().then_some(now.0);
}

/// Adds the time that the gang ran to the workload's.
pub(super) fn stop_clock(status: &mut JobStatus, now: Millis) {
    if let Some(since) = status.running_since_ms.take() {
        status.elapsed_ms = status.elapsed_ms.saturating_add(now.since(Millis(since)));
    }
}
