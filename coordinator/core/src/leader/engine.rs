//! The lifecycle shared by all workloads: queueing, placement, startup, stopping and completion.
//!
//! A gang is the group of tasks that are scheduled together, and each placement of it is a new
//! generation. Every transition is derived from the workload's record and from what the workers are
//! running, so a new leader can continue from any state. A queued workload that still has a gang
//! waits for the tasks of its previous generation to exit; one without a gang may be placed. The
//! handling of running tasks depends on the workload kind: see `train.rs`, `replicas.rs` and
//! `policy/command.rs`.

use std::collections::BTreeSet;

use api::ids::{Generation, Name, Rank, TaskId};
use api::protocol::events::{JobEvent, ModelArtifact};
use api::protocol::session::{Assignment, ExitCause, RankOrder};
use api::records::{self, JobStatus, Phase, Placement, ProcessMode, SetupAttempts};
use api::resources::GrantedResources;
use api::spec::WorkloadSpec;

use super::Leader;
use super::free_resources;
use super::gang::{FailureDiagnosis, Gang};
use super::index::{Job, Workload};
use super::train::describe_stop_point;
use crate::decision::{Effect, Millis};
use crate::draft::DecisionBuilder;
use crate::kinds;
use crate::records::Records;

/// How long tasks may take to finish their work after being asked to stop.
pub(super) const STOP_TIMEOUT_MS: u64 = 600_000;

impl Leader {
    /// Adds a workload's new record to the draft transaction, logs the reason and updates its
    /// history.
    pub(super) fn write_workload(
        &mut self,
        draft: &mut DecisionBuilder,
        mut record: records::Workload<WorkloadSpec>,
    ) -> Workload {
        self.update_slot_rates(&mut record.status);
        self.update_history(&mut record);
        let status = &record.status;
        draft.explain_decision(format!("`{}` {}: {}", record.id, status.phase, status.reason));

        let workload = self.write_workload_without_history(draft, record);
        self.retention.collect_if_finished(draft, &self.workers, &workload);
        workload
    }

    /// Writes a workload's record and publishes its status, without a log or history entry.
    pub(super) fn write_workload_without_history(
        &mut self,
        draft: &mut DecisionBuilder,
        mut record: records::Workload<WorkloadSpec>,
    ) -> Workload {
        let is_replicas = matches!(record.spec, WorkloadSpec::Replicas(_));
        let status = &mut record.status;
        status.wait.take_if(|wait| wait.reason != status.reason);
        status.finalize_rule_verdicts(record.spec.rules(), self.now.0);
        status.unconfirmed_replicas.retain(|rank| status.replicas.contains_key(rank));

        if status.phase.is_terminal() {
            status.setup = SetupAttempts::default();
        }
        if !status.phase.is_active() {
            status.overtaken_workloads.clear();
            status
                .preemption_reason
                .take_if(|_| status.phase.is_terminal() || status.gang.is_empty());
        }

        let rank_count =
            status.gang.iter().map(|placement| placement.rank.0 + 1).max().unwrap_or(0);
        status.peak_ranks = status.peak_ranks.max(rank_count);
        if let Some(previous) = self.index.get(&record.id).filter(|_| !is_replicas) {
            status.retain_last_gang(&previous.status);
            // The stop request was meant for the ranks, so clear it. On an ended workload, the same
            // flag tells output publication to give up waiting for an unavailable store.
            let has_just_ended = status.phase.is_terminal() && !previous.phase().is_terminal();
            if has_just_ended && !record.spec.outputs().is_empty() {
                status.stop_requested = false;
            }
        }

        // Omit tracking data from the event: it can be large, and events are held in memory.
        let tracking = std::mem::take(&mut status.tracking);
        draft.publish(&record.id, JobEvent::Status(Box::new(status.clone())));
        status.tracking = tracking;
        self.write_workload_without_event(draft, record)
    }

    /// Writes a workload's record and updates the leader's indexes, without notifying the clients
    /// that are watching the workload.
    pub(super) fn write_workload_without_event(
        &mut self,
        draft: &mut DecisionBuilder,
        record: records::Workload<WorkloadSpec>,
    ) -> Workload {
        let workload = Workload::from(record);
        draft.put(workload.key(), &*workload);

        self.charge_usage(draft, &workload);
        self.scheduler.on_workload_written(self.index.get(&workload.id), &workload);
        self.index.upsert(workload.clone());
        self.retention.on_workload_written(&workload);
        self.reconcile_tracker.link_to_parent(workload.key(), workload.parent.as_ref());
        self.work_queue.on_workload_written(workload.id.clone());
        if workload.has_results_to_publish() {
            self.reconcile_tracker.mark_due(workload.key());
        }
        workload
    }

    /// Applies `update` to a workload's status and writes the record.
    pub(super) fn update_status(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
        update: impl FnOnce(&mut JobStatus),
    ) {
        let mut record = self.record_with_current_usage(workload);
        let was_running = record.status.phase == Phase::Running;
        update(&mut record.status);
        if was_running && matches!(record.status.phase, Phase::Queued | Phase::Failed) {
            self.account_for_lost_work(&mut record.status, &record.id);
        }
        self.write_workload(draft, record);
    }

    /// Records the ranks that have completed, so that a later leader does not restart them. Returns
    /// whether any were new.
    pub(super) fn record_completed_ranks(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
    ) -> bool {
        let recorded_ranks = workload.status.completed_ranks.iter().copied();
        let reported_ranks =
            self.gangs.get(&workload.id).into_iter().flat_map(Gang::completed_ranks);
        let completed: BTreeSet<Rank> = recorded_ranks.chain(reported_ranks).collect();
        if completed.len() == workload.status.completed_ranks.len() {
            return false;
        }

        let completed_count = completed.len();
        let task_count = workload.gang().len();
        let message = format!(
            "{completed_count} of {task_count} {} have finished",
            workload.task_noun_plural()
        );
        self.update_status(draft, workload, |status| {
            status.completed_ranks = completed.into_iter().collect();
            status.reason = message;
        });
        true
    }

    /// Advances a workload by one lifecycle step, if there is anything to do.
    pub(super) fn advance_workload(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        workload: &Workload,
    ) {
        match workload.phase() {
            Phase::Queued if workload.gang().is_empty() => {
                self.leave_queue_if_idle(draft, workload)
            }
            Phase::Queued => self.clear_previous_generation(draft, workload),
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

    /// Waits for all tasks of the previous generation to exit, then searches the store for
    /// unrecorded checkpoints.
    fn clear_previous_generation(&mut self, draft: &mut DecisionBuilder, workload: &Workload) {
        let now = self.now;
        let blocker = self.describe_cleanup_blocker(workload, now);
        let Some(gang) = self.gangs.get_mut(&workload.id) else { return };
        gang.awaiting_cleanup_since.get_or_insert(now);

        match blocker {
            Some(blocker) => draft.explain_wait(&workload.id, &format!("waiting for {blocker}")),
            None if workload.has_checkpoints() => {
                self.search_unrecorded_checkpoints(draft, workload)
            }
            None => self.update_status(draft, workload, |status| status.gang.clear()),
        }
    }

    /// Starts the next generation of a queued workload. `overtaken` holds the digests of the queued
    /// workloads it jumps ahead of.
    pub(super) fn start_generation(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
        gang: Vec<Placement>,
        overtaken: BTreeSet<u64>,
    ) {
        let id = workload.id.clone();
        let generation = workload.generation().next();
        let reason = workload.describe_start(&gang);
        let mut record = self.record_with_current_usage(workload);
        let new_gang = Gang::new(generation, Some(self.now)).with_workers(&gang);
        self.gangs.begin_generation(id.clone(), new_gang);

        let status = &mut record.status;
        status.restarts += u64::from(status.generation > Generation(0));
        status.generation = generation;
        status.phase = Phase::Starting;
        status.reason = reason.clone();
        status.gang = gang;
        status.overtaken_workloads = overtaken;
        if let WorkloadSpec::Replicas(spec) = &record.spec {
            status.gang.iter_mut().for_each(|placement| spec.apply_to_placement(placement));
        }

        status.completed_ranks.clear();
        status.replicas.clear();
        status.app = None;
        status.progress.clear();
        status.spares_started = 0;
        status.process_mode = ProcessMode::Plain;
        if let WorkloadSpec::Command(_) = &record.spec {
            status.model = None;
        }
        // Steps after the checkpoint are computed again.
        status.highest_start_step =
            status.checkpoint.as_ref().map(|checkpoint| checkpoint.step).unwrap_or_default();

        let workload = self.write_workload(draft, record);
        draft.publish_note(&id, generation, None, reason);
        if let Some(warning) = self.scheduler.budget_warning(workload.project()) {
            let message = format!("warning: {warning}");
            draft.publish(
                &id,
                JobEvent::Note { generation, rank: None, text: message, is_warning: true },
            );
        }

        for placement in workload.gang() {
            self.start_placed_task(draft, &workload, placement);
        }
    }

    /// Orders the placement's worker to start its task, if that worker is connected.
    pub(super) fn start_placed_task(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
        placement: &Placement,
    ) {
        if let Some(assignment) = self.build_assignment(workload, placement) {
            let resources =
                free_resources::granted_resources(workload.resource_request(), placement);
            self.start_task(
                draft,
                workload.task_id(placement),
                &placement.worker,
                resources,
                assignment,
            );
        }
    }

    pub(super) fn start_task(
        &mut self,
        draft: &mut DecisionBuilder,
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

    /// Stops a workload on behalf of a user, a rule or a time limit. A training job saves a
    /// checkpoint first.
    pub(super) fn stop_workload(&mut self, draft: &mut DecisionBuilder, workload: &Workload) {
        let now = self.now;
        let is_broken = self.gangs.get(&workload.id).is_some_and(Gang::is_broken);
        let holds_state = workload.as_job().is_some_and(|job| self.holds_state(job));
        let limit_reason = workload
            .describe_limit_reached()
            .map(|limit_reason| format!("; it {limit_reason}"))
            .unwrap_or_default();

        match workload.phase() {
            // The ranks must re-form their process group before they can save a checkpoint.
            Phase::Starting | Phase::Running
                if holds_state && (workload.phase() == Phase::Starting || is_broken) =>
            {
                if !workload.status.stop_requested {
                    self.update_status(draft, workload, |status| {
                        status.stop_requested = true;
                        status.reason =
                            "the ranks are reconnecting to save a checkpoint before stopping"
                                .into();
                    });
                }
            }
            // The tasks have no state to save, so they are killed right after this change.
            phase @ (Phase::Queued | Phase::Starting) => {
                let reason = format!("stopped while {phase}{limit_reason}");
                self.update_status(draft, workload, |status| {
                    finish_generation(status, Phase::Stopped, reason, now);
                });
                if phase == Phase::Starting {
                    self.forget_generation_secret(draft, workload);
                }
            }
            Phase::Running => {
                self.update_status(draft, workload, |status| {
                    status.phase = Phase::Stopping;
                    status.reason = format!("{}{limit_reason}", workload.describe_shutdown());
                });
                self.send_stop_orders(draft, workload);
            }
            Phase::Stopping | Phase::Stopped | Phase::Succeeded | Phase::Failed => {}
        }
    }

    /// Makes a finished workload's final output publication stop waiting for the store. A
    /// publication that is making progress still completes.
    pub(super) fn stop_publication_wait(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
    ) {
        let is_publishing = workload.phase().is_terminal() && workload.has_results_to_publish();
        if is_publishing && !workload.status.stop_requested {
            let mut record = workload.to_record();
            record.status.stop_requested = true;
            draft.explain_decision(format!("`{}` is no longer waiting for the store", workload.id));
            self.write_workload_without_event(draft, record);
        }
    }

    fn advance_stop(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        workload: &Workload,
    ) {
        let now = self.now;
        let is_saving = self.workers.is_uploading(&workload.id);
        let mut presence = self.locate_tasks(workload, now);
        let Some(gang) = self.gangs.get_mut(&workload.id) else { return };

        // A task that exited while there was no leader had been asked to stop, so treat it as
        // completed.
        presence.record_exits(gang, &ExitCause::Completed, now);
        if let Some(job) = workload.as_job().filter(Job::has_finished_training) {
            return self.advance_finish(draft, job, &presence);
        }

        // Every killed task looks like a failure, so only failures from before the kill count as a
        // cause.
        let failure = match gang.diagnose_failure(&[], now, 0) {
            FailureDiagnosis::RootCause(failure)
                if !matches!(failure.cause, ExitCause::Killed { .. }) =>
            {
                Some(failure)
            }
            _ => None,
        };

        // Algorithms from the Python `algorithms` package save their model when stopped. If one
        // process exits on SIGTERM (signal 15, or exit code 143), another may still be writing the
        // model and must not be killed.
        let is_library_algorithm = matches!(&workload.spec, WorkloadSpec::Command(command)
            if command.module().is_some_and(|name| name.starts_with("algorithms.")));
        // The same holds for a program whose processes each save a shard of its checkpoint.
        let saves_shards = !workload.is_process_group() && workload.status.checkpoint.is_some();
        let exited_on_sigterm = failure.as_ref().is_some_and(|failure| match failure.cause {
            ExitCause::Signal { signal: 15, .. } => is_library_algorithm,
            ExitCause::Code { code: 143, .. } => is_library_algorithm || saves_shards,
            _ => false,
        });
        let failure = failure.filter(|_| !exited_on_sigterm);

        if !presence.is_empty() || is_saving {
            let stop_started_at = *gang.awaiting_exit_since.get_or_insert(now);
            gang.must_be_killed |=
                failure.is_some() || now.since(stop_started_at) >= STOP_TIMEOUT_MS;
            self.limit_wait_after_rank_zero(workload);
            return self.send_stop_orders(draft, workload);
        }

        let model = workload.status.model.clone();
        let model =
            model.filter(|_| is_library_algorithm && workload.status.pending_failure.is_none());
        let model =
            model.map(|it| ModelArtifact { metrics: workload.status.metrics.clone(), ..it });
        let version =
            model.clone().and_then(|it| self.register_model_version(draft, records, workload, it));

        let checkpoint_note = workload
            .has_checkpoints()
            .then(|| format!(" {}", describe_stop_point(&workload.status)));
        let checkpoint_note = checkpoint_note.unwrap_or_default();
        let cause_note =
            failure.as_ref().map(|failure| format!("; {}", workload.describe_failure(failure)));
        let cause_note = workload
            .describe_limit_reached()
            .map(|limit_reason| format!("; it {limit_reason}"))
            .or(cause_note)
            .unwrap_or_default();

        self.update_status(draft, workload, |status| {
            let (phase, reason) = match &status.pending_failure {
                Some(reason) => {
                    (Phase::Failed, format!("{reason}; ended{checkpoint_note}{cause_note}"))
                }
                None => (Phase::Stopped, format!("stopped{checkpoint_note}{cause_note}")),
            };
            finish_generation(status, phase, reason, now);
            if is_library_algorithm {
                status.model = version.and(model);
                status.model_version = version;
            }
            failure.iter().for_each(|failure| status.add_failure(failure));
            status.first_cause = failure.or(status.first_cause.take());
        });
        self.forget_generation_secret(draft, workload);
    }

    /// Orders a stopping workload's tasks to stop, with the reason derived from its status.
    pub(super) fn send_stop_orders(&mut self, draft: &mut DecisionBuilder, workload: &Workload) {
        let failure_or_limit =
            workload.status.pending_failure.clone().or_else(|| workload.describe_limit_reached());
        let default_reason = kinds::parent_hooks(workload.parent.as_ref()).stop_reason;
        // SageMaker clients expect a stopped job to produce a model.
        let with_model = matches!(&workload.spec, WorkloadSpec::Job(job) if job.requested.is_some())
            && workload.status.pending_failure.is_none();
        let reason = failure_or_limit.unwrap_or_else(|| default_reason.to_owned());
        let order = RankOrder::Stop { reason, with_model, peer_failed: false };
        self.broadcast_stop(draft, workload, &order);
    }

    /// Orders every running task of the current generation to stop, once per worker session.
    pub(super) fn send_stop_with_reason(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
        reason: &str,
    ) {
        self.broadcast_stop(draft, workload, &RankOrder::stop(reason));
    }

    pub(super) fn broadcast_stop(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
        order: &RankOrder,
    ) {
        if let Some(gang) = self.gangs.get_mut(&workload.id) {
            gang.is_stop_ordered = true;
            if !workload.is_process_group() {
                // Standbys have nothing to save. Once they are off the list, they are killed.
                gang.spares.clear();
            }
        }
        self.workers.stop_workload(draft, workload, order);
    }

    /// Discards the secret that the current generation's ranks share, which is no longer needed.
    pub(super) fn forget_generation_secret(
        &self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
    ) {
        if workload.is_process_group() {
            let job = workload.id.clone();
            let generation = workload.generation();
            draft.push_effect(Effect::ForgetSecret { job, generation });
        }
    }
}

/// Updates the status once a gang is no longer running. A job that was asked to stop finishes
/// instead of being requeued.
pub(super) fn finish_generation(status: &mut JobStatus, phase: Phase, reason: String, now: Millis) {
    accumulate_running_time(status, now);
    status.phase = match (phase, status.stop_requested, &status.pending_failure) {
        (Phase::Queued, true, Some(_)) => Phase::Failed,
        (Phase::Queued, true, None) => Phase::Stopped,
        _ => phase,
    };
    status.reason = reason;

    // A job that succeeded finished before the stop could take effect.
    status.stopped_by.take_if(|_| status.phase == Phase::Succeeded);
    status.completed_ranks.clear();
    status.replicas.clear();
    status.app = None;
    status.ended_ms = status.phase.is_terminal().then_some(now.0);
}

/// Adds the current gang's running time to the workload's total, and stops counting.
pub(super) fn accumulate_running_time(status: &mut JobStatus, now: Millis) {
    if let Some(started_at) = status.running_since_ms.take() {
        status.elapsed_ms = status.elapsed_ms.saturating_add(now.since(Millis(started_at)));
    }
}
