//! A workload whose setup fails on one worker moves to another, without using a retry.
//!
//! Its record lists the workers that have failed, so the queue and the next leader avoid them too. When no worker is left,
//! the failure counts like any other, and a retry starts with an empty list. `cordon.rs` judges the hosts.

use std::collections::BTreeSet;

use api::ids::{Name, TaskId};
use api::protocol::session::{ExitCause, SetupFailure};
use api::records::{FailedSetup, Failure, JobStatus, Phase, Placement, SetupAttempts};
use api::shown::clip;
use api::spec::Spec;

use super::Leader;
use super::asks::Asks;
use super::cordon::SetupKey;
use super::engine::leave_gang;
use super::index::Workload;
use super::shared_folder::{allow_missing_folder, is_missing_folder};
use super::workers::{Stage, Worker};
use crate::decision::Millis;
use crate::draft::Draft;

/// After so many workers, the workload itself must be wrong. A typo must not visit a thousand hosts.
const WORKERS_TRIED_MAX: usize = 16;
/// A running workload may grow onto a worker again this long after a failure there.
const EXCLUSION_MS: u64 = 600_000;
/// Longest error message that is kept for each worker.
const REASON_CHARS_MAX: usize = 400;

/// The decision to try a workload on other workers.
pub(super) struct Relocation {
    failure: Failure,
    attempts: SetupAttempts,
    /// The error and its consequence, as shown to users.
    pub(super) reason: String,
}

impl Relocation {
    /// Records it without counting a failure. The status must still have the gang that failed.
    pub(super) fn record(&self, status: &mut JobStatus) {
        status.add_failure(&self.failure);
        status.setup.clone_from(&self.attempts);
    }
}

impl Workload {
    pub(super) fn setup_key(&self) -> SetupKey {
        let needs = match &self.spec {
            Spec::Job(job) => format!(
                "{:?}",
                (&job.algorithm, job.channel_uris(), &job.hyperparameters, &job.resources)
            ),
            Spec::Replicas(replicas) => {
                format!("{:?}", (&replicas.model, replicas.listen, replicas.gpus))
            }
            Spec::Command(command) => format!(
                "{:?}",
                (
                    (command.argv.first(), command.module(), &command.folder, &command.source),
                    (&command.channels, &command.python, &command.image, &command.model),
                )
            ),
        };
        blake3::hash(format!("{} {needs}", self.project()).as_bytes())
    }

    /// Such as "; its setup failed on `w2`: …", for a workload that waits for other workers.
    pub(super) fn describe_failed_setup(&self) -> String {
        let newest = self.status.setup.failed.iter().max_by_key(|(_, failed)| failed.time_ms);
        newest
            .map(|(worker, failed)| format!("; its setup failed on `{worker}`: {}", failed.reason))
            .unwrap_or_default()
    }

    /// Such as "; on `w1`: …", if the setup failed differently there. The last host's own fault must not hide the user's mistake.
    pub(super) fn describe_other_cause(&self, last: &ExitCause) -> String {
        let last = error_message(last);
        let other = self.status.setup.failed.iter().find(|(_, failed)| failed.reason != last);
        other
            .map(|(worker, failed)| format!("; on `{worker}`: {}", failed.reason))
            .unwrap_or_default()
    }

    /// Whether it waits to be placed, or to get a replica of its current model.
    fn needs_place(&self) -> bool {
        match &self.spec {
            Spec::Replicas(spec) => {
                self.gang().iter().filter(|place| spec.is_for(place)).count()
                    < spec.replicas() as usize
            }
            Spec::Job(_) | Spec::Command(_) => self.phase() == Phase::Queued,
        }
    }
}

fn error_message(cause: &ExitCause) -> String {
    match cause {
        ExitCause::Code { message: text, .. } | ExitCause::NotStarted { reason: text }
            if !text.is_empty() =>
        {
            clip(text, REASON_CHARS_MAX)
        }
        _ => clip(&cause.to_string(), REASON_CHARS_MAX),
    }
}

fn has_real_failure(attempts: &SetupAttempts) -> bool {
    attempts.failed.values().any(|failed| failed.kind == SetupFailure::Failed)
}

fn is_available(worker: &Worker) -> bool {
    !worker.health.has_failed()
}

fn is_available_or_cordoned(worker: &Worker) -> bool {
    !worker.health.has_failed_check()
}

impl Leader {
    /// A task has ended during its setup.
    pub(super) fn setup_failed(
        &mut self,
        draft: &mut Draft,
        worker: &Name,
        task: &TaskId,
        kind: SetupFailure,
        cause: &ExitCause,
    ) {
        let Some(workload) = self.index.get(&task.workload) else { return };
        let Some(place) = workload.place_of(worker, task) else { return };
        if let Some(gang) = self.gangs.get_mut(&workload.id) {
            gang.failed_setups.insert(place.rank, kind);
        }

        // The command might have worked without its folder, so the host is not to blame.
        if is_missing_folder(kind, &error_message(cause)) && !workload.needs_shared_folder() {
            return;
        }

        self.workers.record_setup_failure(draft, worker, workload, error_message(cause), self.now);
    }

    /// A task is set up. That clears its host, and counts against those on which the same setup has failed.
    pub(super) fn setup_succeeded(&mut self, draft: &mut Draft, worker: &Name, task: &TaskId) {
        let Some(workload) = self.index.get(&task.workload) else { return };
        self.workers.record_setup_success(draft, worker, task, workload, self.now);
    }

    /// Decides whether the failure of a generation only moves the workload. `None`: no setup has failed, or no worker is left.
    pub(super) fn decide_relocation(&mut self, workload: &Workload) -> Option<Relocation> {
        let gang = self.gangs.get(&workload.id)?;
        let mut attempts = workload.status.setup.clone();
        let mut first = None;
        for failure in gang.failures() {
            let Some(&kind) = failure.rank.and_then(|rank| gang.failed_setups.get(&rank)) else {
                continue;
            };
            let failed = FailedSetup {
                kind,
                reason: error_message(&failure.cause),
                time_ms: failure.time_ms,
            };
            attempts.failed.insert(failure.worker.clone(), failed);
            first.get_or_insert(failure);
        }
        let failure = first?;

        let Some(attempts) = self.next_attempt(workload, attempts) else {
            self.workers.forget_setup_failures(&workload.id);
            return None;
        };
        let next = if attempts.failed.contains_key(&failure.worker) {
            "trying another host"
        } else {
            "starting again"
        };
        let reason = format!(
            "setup failed on `{}`: {}; {next}",
            failure.worker,
            error_message(&failure.cause)
        );
        Some(Relocation { failure, attempts, reason })
    }

    /// Ends the generation of a job or command that moves.
    pub(super) fn requeue_elsewhere(
        &mut self,
        draft: &mut Draft,
        workload: &Workload,
        relocation: &Relocation,
    ) {
        let now = self.now;
        draft.note(&workload.id, workload.generation(), None, relocation.reason.clone());
        self.change(draft, workload, |status| {
            relocation.record(status);
            leave_gang(status, Phase::Queued, relocation.reason.clone(), now);
            status.model = None;
        });
        self.forget_secret(draft, workload);
    }

    /// Whether a task of the current generation has ended during its setup.
    pub(super) fn has_failed_setup(&self, workload: &Workload) -> bool {
        self.gangs.get(&workload.id).is_some_and(|gang| !gang.failed_setups.is_empty())
    }

    /// The exclusions with which the workload can still be placed. If all workers have only declined it, they must try.
    fn next_attempt(&self, workload: &Workload, attempts: SetupAttempts) -> Option<SetupAttempts> {
        let has_workers_left =
            self.fits_without(workload, attempts.excluded_workers(), is_available_or_cordoned)
                || self.workers.awaits_workers(self.now);
        if has_workers_left && attempts.failed.len() < WORKERS_TRIED_MAX {
            return Some(attempts);
        }
        if let Some(relaxed) = allow_missing_folder(&attempts) {
            return self.next_attempt(workload, relaxed);
        }
        (!has_real_failure(&attempts))
            .then(|| SetupAttempts { is_forced: true, ..SetupAttempts::default() })
    }

    /// Whether the workload could do without this worker, or has failed on a worker that did not decline it.
    pub(super) fn may_decline(&self, workload: &Workload, worker: &Name) -> bool {
        let attempts = &workload.status.setup;
        let mut excluded = attempts.excluded_workers();
        excluded.insert(worker.clone());
        !attempts.is_forced
            && (has_real_failure(attempts)
                || self.fits_without(workload, excluded, is_available_or_cordoned))
    }

    /// Whether the workload fits on the usable workers that are not excluded, once their jobs have ended.
    fn fits_without(
        &self,
        workload: &Workload,
        excluded: BTreeSet<Name>,
        is_usable: fn(&Worker) -> bool,
    ) -> bool {
        let asks = Asks { excluded, ..workload.asks().clone() };
        let is_candidate =
            |worker: &&Worker| !worker.is_lost && !worker.is_leaving && is_usable(worker);

        // A new replica can share the slot of the one that it replaces.
        if let Spec::Replicas(spec) = &workload.spec {
            let outdated = workload.gang().iter().filter(|place| !spec.is_for(place));
            let mut workers =
                outdated.filter_map(|place| self.workers.get(&place.worker)).filter(is_candidate);
            if workers.any(|worker| self.room_of(worker).fits(&asks) > 0) {
                return true;
            }
        }

        let mut missing = workload.tasks().0;
        self.rooms_beside_endpoints_of(self.workers.values().filter(is_candidate)).any(|room| {
            missing = missing.saturating_sub(room.fits(&asks));
            missing == 0
        })
    }

    /// Lifts exclusions and cordons that are outdated, or that would keep the workload waiting for ever.
    pub(super) fn review_exclusions(&mut self, draft: &mut Draft, workload: &Workload) {
        let fits = |is_usable: fn(&Worker) -> bool| {
            self.fits_without(workload, workload.status.setup.excluded_workers(), is_usable)
        };
        if workload.needs_place()
            && self.workers.has_cordons()
            && !fits(is_available)
            && fits(is_available_or_cordoned)
        {
            let has_opened_hosts = self.workers.suspend_cordons(draft, workload);
            if has_opened_hosts {
                self.scheduler.request_cycle();
            }
        }

        if workload.status.setup == SetupAttempts::default() {
            return;
        }
        let is_listening = |place: &Placement| {
            self.workers.task(workload, place).is_some_and(|task| task.stage >= Stage::Listening)
        };
        let is_steady =
            workload.phase() == Phase::Running && workload.gang().iter().all(is_listening);

        let mut attempts = workload.status.setup.clone();
        attempts.is_forced &= !is_steady || workload.needs_place();
        attempts.failed.retain(|worker, failed| {
            let failed_at = Millis(failed.time_ms);
            let probed_at = self.workers.get(worker).and_then(|host| host.health.cordon.probed_at);
            let is_expired = is_steady && self.now.since(failed_at) >= EXCLUSION_MS;
            !is_expired && probed_at.is_none_or(|probed_at| probed_at <= failed_at)
        });

        if workload.needs_place()
            && workload.gang().is_empty()
            && let Some(relaxed) = allow_missing_folder(&attempts)
            && !workload.needs_shared_folder()
            && !self.fits_on_other_hosts(workload, &attempts)
        {
            attempts = relaxed;
        }
        if workload.needs_place() && !attempts.failed.is_empty() {
            attempts = self.next_attempt(workload, attempts).unwrap_or_default();
        }
        if attempts != workload.status.setup {
            draft.decided(format!(
                "`{}` may use workers again on which its setup has failed",
                workload.id
            ));
            let mut record = self.accounted(workload);
            record.status.setup = attempts;
            self.put_quietly(draft, record);
        }
    }
}
