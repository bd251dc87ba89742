//! Moves a workload to another worker when its setup (preparing data, code, packages and image)
//! fails, without consuming a retry. A worker can also *decline* a workload without trying the
//! setup.
//!
//! The workload's record lists the failed workers, so the queue and the next leader avoid them too.
//! When no worker is left, the failure counts like any other, and a retry starts with an empty
//! list. `cordon.rs` decides whether a host is at fault and should be cordoned (closed to new
//! tasks).

use std::collections::BTreeSet;

use api::display::truncate;
use api::ids::{Name, TaskId};
use api::protocol::session::{ExitCause, SetupFailure};
use api::records::{FailedSetup, GenerationFailure, JobStatus, Phase, Placement, SetupAttempts};
use api::spec::WorkloadSpec;

use super::Leader;
use super::cordon::SetupKey;
use super::engine::finish_generation;
use super::index::Workload;
use super::resource_request::ResourceRequest;
use super::shared_folder::allow_missing_folder;
use super::workers::{TaskStage, Worker};
use crate::decision::Millis;
use crate::draft::DecisionBuilder;

/// After failing on this many workers, the workload is assumed to be at fault. This stops a typo
/// from being tried on a thousand hosts.
const MAX_WORKERS_TRIED: usize = 16;
/// A running workload may grow onto a worker again this long after a failure there.
const EXCLUSION_MS: u64 = 600_000;
/// Maximum length of the error message stored for each worker.
const MAX_REASON_CHARS: usize = 400;

/// The decision to try a workload on other workers.
pub(super) struct Relocation {
    failure: GenerationFailure,
    attempts: SetupAttempts,
    /// The error and its consequence, as shown to users.
    pub(super) reason: String,
}

impl Relocation {
    /// Records the relocation without incrementing the failure count. `status` must still contain
    /// the failed placements.
    pub(super) fn record(&self, status: &mut JobStatus) {
        status.add_failure(&self.failure);
        status.setup.clone_from(&self.attempts);
    }
}

impl Workload {
    pub(super) fn setup_key(&self) -> SetupKey {
        let requirements = match &self.spec {
            WorkloadSpec::Job(job) => format!(
                "{:?}",
                (&job.algorithm, job.channel_uris(), &job.hyperparameters, &job.resources)
            ),
            WorkloadSpec::Replicas(replicas) => {
                format!("{:?}", (&replicas.model, replicas.listen, replicas.gpus))
            }
            WorkloadSpec::Command(command) => format!(
                "{:?}",
                (
                    (command.argv.first(), command.module(), &command.folder, &command.source),
                    (&command.channels, &command.python, &command.image, &command.model),
                )
            ),
        };
        blake3::hash(format!("{} {requirements}", self.project()).as_bytes())
    }

    /// Returns a suffix such as "; its setup failed on `w2`: …" for a workload that waits for other
    /// workers.
    pub(super) fn describe_failed_setup(&self) -> String {
        let latest_failure =
            self.status.setup.failures.iter().max_by_key(|(_, failed_setup)| failed_setup.time_ms);
        latest_failure
            .map(|(worker, failed_setup)| {
                format!("; its setup failed on `{worker}`: {}", failed_setup.reason)
            })
            .unwrap_or_default()
    }

    /// Returns a suffix such as "; on `w1`: …" if the setup failed differently on another worker,
    /// so that a problem on the last host does not hide the user's mistake.
    pub(super) fn describe_other_cause(&self, last_cause: &ExitCause) -> String {
        let last_message = error_message(last_cause);
        let different_failure = self
            .status
            .setup
            .failures
            .iter()
            .find(|(_, failed_setup)| failed_setup.reason != last_message);
        different_failure
            .map(|(worker, failed_setup)| format!("; on `{worker}`: {}", failed_setup.reason))
            .unwrap_or_default()
    }

    /// Returns whether the workload is waiting to be placed, or lacks a replica of its current
    /// model.
    fn needs_placement(&self) -> bool {
        match &self.spec {
            WorkloadSpec::Replicas(spec) => {
                self.gang().iter().filter(|placement| spec.matches_placement(placement)).count()
                    < spec.replicas() as usize
            }
            WorkloadSpec::Job(_) | WorkloadSpec::Command(_) => self.phase() == Phase::Queued,
        }
    }
}

fn error_message(cause: &ExitCause) -> String {
    match cause {
        ExitCause::Code { message: text, .. } | ExitCause::NotStarted { reason: text, .. }
            if !text.is_empty() =>
        {
            truncate(text, MAX_REASON_CHARS)
        }
        _ => truncate(&cause.to_string(), MAX_REASON_CHARS),
    }
}

fn has_tried_and_failed(attempts: &SetupAttempts) -> bool {
    attempts.failures.values().any(|failed_setup| failed_setup.kind == SetupFailure::Failed)
}

fn is_available(worker: &Worker) -> bool {
    !worker.health.has_failed()
}

fn is_available_or_cordoned(worker: &Worker) -> bool {
    !worker.health.has_failed_check()
}

impl Leader {
    /// Handles a task that exited during its setup.
    pub(super) fn handle_setup_failure(
        &mut self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        task: &TaskId,
        kind: SetupFailure,
        cause: &ExitCause,
    ) {
        let Some(workload) = self.index.get(&task.workload) else { return };
        let Some(placement) = workload.placement_of(worker, task) else { return };
        if let Some(gang) = self.gangs.get_mut(&workload.id) {
            gang.failed_setups.insert(placement.rank, kind);
        }

        // The host lacks the command's working folder, but the command might not need it, so this
        // does not count against the host.
        if cause.lacks_folder() && !workload.needs_shared_folder() {
            return;
        }

        self.workers.record_setup_failure(draft, worker, workload, error_message(cause), self.now);
    }

    /// Handles a successful setup. This clears the host's own failures, and shows that the hosts
    /// where the same setup failed were at fault.
    pub(super) fn handle_setup_success(
        &mut self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        task: &TaskId,
    ) {
        let Some(workload) = self.index.get(&task.workload) else { return };
        self.workers.record_setup_success(draft, worker, task, workload, self.now);
    }

    /// Decides whether a failure should only move the workload to other workers. Returns `None` if
    /// no setup failed or no worker is left.
    pub(super) fn decide_relocation(&mut self, workload: &Workload) -> Option<Relocation> {
        let gang = self.gangs.get(&workload.id)?;
        let mut attempts = workload.status.setup.clone();
        let mut first_failure = None;
        for failure in gang.failures() {
            let Some(&kind) = failure.rank.and_then(|rank| gang.failed_setups.get(&rank)) else {
                continue;
            };
            let failed_setup = FailedSetup {
                kind,
                lacks_folder: failure.cause.lacks_folder(),
                reason: error_message(&failure.cause),
                time_ms: failure.time_ms,
            };
            attempts.failures.insert(failure.worker.clone(), failed_setup);
            first_failure.get_or_insert(failure);
        }
        let failure = first_failure?;

        let Some(attempts) = self.next_attempt(workload, attempts) else {
            self.workers.forget_setup_failures(&workload.id);
            return None;
        };

        let next_step = if attempts.failures.contains_key(&failure.worker) {
            "trying another host"
        } else {
            "starting again"
        };
        let reason = format!(
            "setup failed on `{}`: {}; {next_step}",
            failure.worker,
            error_message(&failure.cause)
        );
        Some(Relocation { failure, attempts, reason })
    }

    /// Requeues a job or command so that it is placed on other workers.
    pub(super) fn requeue_elsewhere(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
        relocation: &Relocation,
    ) {
        let now = self.now;
        draft.publish_note(&workload.id, workload.generation(), None, relocation.reason.clone());
        self.update_status(draft, workload, |status| {
            relocation.record(status);
            finish_generation(status, Phase::Queued, relocation.reason.clone(), now);
            status.model = None;
        });
        self.forget_generation_secret(draft, workload);
    }

    /// Returns whether a task of the current generation exited during its setup.
    pub(super) fn has_failed_setup(&self, workload: &Workload) -> bool {
        self.gangs.get(&workload.id).is_some_and(|gang| !gang.failed_setups.is_empty())
    }

    /// Returns the worker exclusions for the next attempt, or `None` if no worker is left to try.
    /// If the workers only declined the workload, the next attempt forces them to try it.
    fn next_attempt(&self, workload: &Workload, attempts: SetupAttempts) -> Option<SetupAttempts> {
        let has_workers_left =
            self.fits_excluding(workload, attempts.excluded_workers(), is_available_or_cordoned)
                || self.workers.awaits_workers(self.now);
        if has_workers_left && attempts.failures.len() < MAX_WORKERS_TRIED {
            return Some(attempts);
        }

        if let Some(relaxed_attempts) = allow_missing_folder(&attempts) {
            return self.next_attempt(workload, relaxed_attempts);
        }
        (!has_tried_and_failed(&attempts))
            .then(|| SetupAttempts { is_forced: true, ..SetupAttempts::default() })
    }

    /// Returns whether `worker` may decline the workload: either it fits elsewhere, or another
    /// worker already tried it and failed.
    pub(super) fn may_decline(&self, workload: &Workload, worker: &Name) -> bool {
        let attempts = &workload.status.setup;
        let mut excluded = attempts.excluded_workers();
        excluded.insert(worker.clone());
        !attempts.is_forced
            && (has_tried_and_failed(attempts)
                || self.fits_excluding(workload, excluded, is_available_or_cordoned))
    }

    /// Returns whether the workload fits on the usable, non-excluded workers once their jobs have
    /// finished.
    fn fits_excluding(
        &self,
        workload: &Workload,
        excluded: BTreeSet<Name>,
        is_usable: fn(&Worker) -> bool,
    ) -> bool {
        let request =
            ResourceRequest { excluded_workers: excluded, ..workload.resource_request().clone() };
        let is_candidate =
            |worker: &&Worker| !worker.is_lost && !worker.is_leaving && is_usable(worker);

        // A new replica can share the slot of the one that it replaces.
        if let WorkloadSpec::Replicas(spec) = &workload.spec {
            let outdated_replicas =
                workload.gang().iter().filter(|placement| !spec.matches_placement(placement));
            let mut workers = outdated_replicas
                .filter_map(|placement| self.workers.get(&placement.worker))
                .filter(is_candidate);
            if workers.any(|worker| self.worker_capacity(worker).task_capacity(&request) > 0) {
                return true;
            }
        }

        let mut unplaced_tasks = workload.task_count_range().0;
        self.worker_resources_excluding_endpoints(self.workers.values().filter(is_candidate)).any(
            |resources| {
                unplaced_tasks = unplaced_tasks.saturating_sub(resources.task_capacity(&request));
                unplaced_tasks == 0
            },
        )
    }

    /// Lifts exclusions and cordons that are outdated, or that would keep the workload waiting for ever.
    pub(super) fn review_exclusions(&mut self, draft: &mut DecisionBuilder, workload: &Workload) {
        let fits = |is_usable: fn(&Worker) -> bool| {
            self.fits_excluding(workload, workload.status.setup.excluded_workers(), is_usable)
        };
        if workload.needs_placement()
            && self.workers.has_cordons()
            && !fits(is_available)
            && fits(is_available_or_cordoned)
        {
            let has_lifted_cordons = self.workers.suspend_cordons(draft, workload);
            if has_lifted_cordons {
                self.scheduler.request_cycle();
            }
        }

        if workload.status.setup == SetupAttempts::default() {
            return;
        }

        let is_listening = |placement: &Placement| {
            self.workers
                .task(workload, placement)
                .is_some_and(|task| task.stage >= TaskStage::Listening)
        };
        let is_steady =
            workload.phase() == Phase::Running && workload.gang().iter().all(is_listening);

        let mut attempts = workload.status.setup.clone();
        attempts.is_forced &= !is_steady || workload.needs_placement();
        attempts.failures.retain(|worker, failed_setup| {
            let failed_at = Millis(failed_setup.time_ms);
            let probation_started_at =
                self.workers.get(worker).and_then(|host| host.health.cordon.probation_started_at);
            let is_expired = is_steady && self.now.since(failed_at) >= EXCLUSION_MS;
            !is_expired
                && probation_started_at
                    .is_none_or(|probation_started_at| probation_started_at <= failed_at)
        });

        if workload.needs_placement()
            && workload.gang().is_empty()
            && let Some(relaxed_attempts) = allow_missing_folder(&attempts)
            && !workload.needs_shared_folder()
            && !self.fits_on_other_hosts(workload, &attempts)
        {
            attempts = relaxed_attempts;
        }
        if workload.needs_placement() && !attempts.failures.is_empty() {
            attempts = self.next_attempt(workload, attempts).unwrap_or_default();
        }

        if attempts != workload.status.setup {
            draft.explain_decision(format!(
                "`{}` may retry workers where its setup failed",
                workload.id
            ));
            let mut record = self.record_with_current_usage(workload);
            record.status.setup = attempts;
            self.write_workload_without_history(draft, record);
        }
    }
}
