//! Takes a gang (the ranks of a job) from placed to running: starts all ranks, compares their
//! numeric fingerprints, and sends each rank its peers' addresses. Also takes over a start from a
//! previous leader.
//!
//! Ranks compute bit-identical results only if they have the same numeric fingerprint. A generation
//! is one incarnation of the gang.

use std::net::SocketAddr;

use api::fingerprint::{FingerprintChange, compare};
use api::ids::{Generation, Name, Step};
use api::protocol::session::ExitCause;
use api::records::{Phase, Placement};

use super::Leader;
use super::engine::finish_generation;
use super::gang::RegroupReason;
use super::goodput::count_redone_steps;
use super::index::Job;
use super::presence::TaskPresence;
use super::train::{LEADER_CHANGED_REASON, describe_stop_point};
use super::workers::{TaskStage, TaskState};
use crate::draft::DecisionBuilder;
use crate::text::training_status_reason;

impl Leader {
    /// Takes over a gang that a previous leader was starting. The gang continues if every rank has
    /// its peers' addresses. Otherwise it starts over, which does not count as a failure.
    pub(super) fn take_over_start(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        presence: &TaskPresence,
    ) {
        if let Some(placement) = presence.disconnected.first() {
            let text = format!("waiting for `{}` to connect to the new leader", placement.worker);
            return draft.explain_wait(&job.id, &text);
        }

        let all_known = presence.missing.is_empty() && presence.lost.is_empty();
        if all_known && self.have_current_peers(job, &presence.present) {
            return self.mark_job_running(draft, job, None);
        }

        self.start_over(draft, job, LEADER_CHANGED_REASON);
    }

    /// Returns whether all these ranks have their peers' addresses. The peers of an older
    /// generation do not count, because that rank never received the order to join this one.
    fn have_current_peers(&self, job: Job<'_>, placements: &[Placement]) -> bool {
        placements.iter().all(|placement| {
            let task = self.workers.task(&job, placement);
            task.is_some_and(|task| task.has_peers && task.generation == job.generation())
        })
    }

    /// Forms a new group from the ranks, or requeues the job if no rank holds the training state.
    fn start_over(&mut self, draft: &mut DecisionBuilder, job: Job<'_>, explanation: &str) {
        if self.regroup_job(draft, job, RegroupReason::Broken(explanation.to_owned())) {
            return;
        }

        let reason = match job.status.stop_requested {
            true => format!("{explanation}; stopped {}", describe_stop_point(&job.status)),
            false => format!("{explanation}; the ranks are restarting"),
        };
        let now = self.now;
        self.update_status(draft, &job, |status| {
            finish_generation(status, Phase::Queued, reason.clone(), now)
        });
        draft.publish_note(&job.id, job.generation(), None, reason);
        self.forget_generation_secret(draft, &job);
    }

    /// Advances a gang that this leader is starting by one step.
    pub(super) fn advance_start(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        presence: &TaskPresence,
    ) {
        let is_group_formed = presence.unstarted.is_empty()
            && presence.disconnected.is_empty()
            && self.have_current_peers(job, &presence.present);
        if !is_group_formed && self.start_over_if_survivor_finished(draft, job) {
            return;
        }

        let now = self.now;
        // Send the regroup orders first, which move surviving ranks to the new generation. A start
        // order makes a worker kill all tasks that are still in an older generation.
        self.resend_regroup_orders(draft, job);
        for placement in &presence.unstarted {
            self.start_placed_task(draft, &job, placement);
        }

        if self.drop_unresponsive_rank(job, presence)
            || !presence.unstarted.is_empty()
            || !presence.disconnected.is_empty()
        {
            return;
        }

        let tasks = presence.present.iter().map(|placement| self.workers.task(&job, placement));
        let Some(ranks) = tasks.collect::<Option<Vec<&TaskState>>>() else { return };
        let is_running = |rank: &&TaskState| {
            rank.stage == TaskStage::Running && rank.generation == job.generation()
        };
        if ranks.iter().all(is_running) {
            let step = ranks.iter().filter_map(|rank| rank.step).max();
            return self.mark_job_running(draft, job, step);
        }
        if ranks.len() < job.gang().len() || ranks.iter().all(|rank| rank.has_peers) {
            return;
        }

        let addresses: Vec<SocketAddr> = ranks.iter().filter_map(|rank| rank.address).collect();
        if addresses.len() < ranks.len() {
            let text = format!("{} of {} ranks are ready to connect", addresses.len(), ranks.len());
            return draft.explain_wait(&job.id, &text);
        }

        let incompatible_ranks = find_incompatible_ranks(job, &presence.present, &ranks);
        let fingerprint_check = compare_fingerprints(job, &ranks);
        if !incompatible_ranks.is_empty() {
            // The job continues without these ranks and their hosts.
            for (placement, reason) in incompatible_ranks {
                self.exclude_worker(draft, &job.id, &placement.worker, &reason);
                if let Some(gang) = self.gangs.get_mut(&job.id) {
                    let cause = ExitCause::not_started(reason);
                    gang.record_exit(placement.rank, &placement.worker, cause, now);
                }
            }
            return;
        }

        match fingerprint_check {
            FingerprintCheck::Rejected(reason) => {
                self.update_status(draft, &job, |status| {
                    finish_generation(status, Phase::Failed, reason, now)
                });
                self.forget_generation_secret(draft, &job);
            }
            FingerprintCheck::Unknown => self.await_fingerprints(draft, job),
            FingerprintCheck::Accepted { fingerprint, note } => {
                draft.explain_decision(format!("`{}`: all ranks are ready to connect", job.id));
                if job.status.fingerprint.is_none() && !job.is_user_program() {
                    self.update_status(draft, &job, |status| {
                        status.fingerprint = Some(fingerprint)
                    });
                }
                if let Some(note) = note {
                    draft.publish_note(&job.id, job.generation(), None, note);
                }
                self.workers.send_peers(draft, job, &presence.present, &addresses);
            }
        }
    }

    /// Starts over if a rank from the previous generation has exited without an error, and returns
    /// whether it did. A rank that is past its last collective never reads the order to regroup.
    pub(super) fn start_over_if_survivor_finished(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
    ) -> bool {
        let Some(gang) = self.gangs.get(&job.id).filter(|_| job.is_built_in_job()) else {
            return false;
        };
        let is_finished_survivor = |placement: &&Placement| {
            placement.started_as.is_some() && gang.completed_ranks().any(|it| it == placement.rank)
        };
        let Some(survivor) = job.gang().iter().find(is_finished_survivor) else { return false };

        let explanation =
            format!("a rank on `{}` finished before it could reconnect", survivor.worker);
        self.start_over(draft, job, &explanation);
        true
    }

    /// Waits for missing fingerprints, and starts over on timeout.
    ///
    /// When a worker reconnects, its hello message says that a rank is ready to connect, but omits
    /// the fingerprint. The worker resends the fingerprint only if it was not delivered before. If
    /// it was delivered in a session that this leader does not know, it never arrives.
    fn await_fingerprints(&mut self, draft: &mut DecisionBuilder, job: Job<'_>) {
        let now = self.now;
        let Some(gang) = self.gangs.get_mut(&job.id) else { return };
        let since = *gang.awaiting_fingerprints_since.get_or_insert(now);
        if now.since(since) < self.options.lease_ms {
            return draft.explain_wait(&job.id, "waiting for the numeric fingerprint of a rank");
        }
        self.start_over(draft, job, "the numeric fingerprint of a rank was lost");
    }

    /// Resends regroup orders that were lost with a worker's session.
    fn resend_regroup_orders(&mut self, draft: &mut DecisionBuilder, job: Job<'_>) {
        for placement in job.gang().iter().filter(|placement| placement.started_as.is_some()) {
            let has_session =
                self.workers.get(&placement.worker).is_some_and(|w| w.session.is_some());
            let task = self.workers.task(&job, placement).filter(|_| has_session);
            if task.is_some_and(|task| task.generation != job.generation()) {
                self.order_regroup(draft, job, placement, &job.status.reason);
            }
        }
    }

    /// Drops a rank that is still not ready to connect long after the regroup order. A healthy rank
    /// checks for orders after every block of the model, so this rank must be hung. Returns true if
    /// a rank was dropped.
    fn drop_unresponsive_rank(&mut self, job: Job<'_>, presence: &TaskPresence) -> bool {
        let now = self.now;
        let min_timeout_ms = job.recovery().hang_min.as_millis();
        let Some(gang) = self.gangs.get(&job.id) else { return false };
        let waited_ms = gang.placed_at.map_or(0, |placed_at| now.since(placed_at));
        if min_timeout_ms == 0
            || waited_ms
                < gang.progress_monitor.reconnect_timeout_ms(min_timeout_ms, job.is_user_program())
        {
            return false;
        }

        let is_hung = |placement: &&Placement| {
            let task =
                self.workers.task(&job, placement).filter(|_| placement.started_as.is_some());
            task.is_some_and(|task| task.stage < TaskStage::Listening && task.holds_state)
        };
        let Some(placement) = presence.present.iter().find(is_hung) else { return false };

        let reason = format!("it did not reconnect as requested within {} s", waited_ms / 1000);
        if let Some(gang) = self.gangs.get_mut(&job.id) {
            gang.record_exit(placement.rank, &placement.worker, ExitCause::Killed { reason }, now);
        }
        true
    }

    /// Stops using `worker` for this job, and reports the reason to clients that follow the job.
    pub(super) fn exclude_worker(
        &mut self,
        draft: &mut DecisionBuilder,
        job: &Name,
        worker: &Name,
        explanation: &str,
    ) {
        let Some(gang) = self.gangs.get_mut(job) else { return };
        if gang.excluded_workers.mark_incompatible(worker) {
            let text = format!("`{worker}` is no longer used for this job: {explanation}");
            draft.publish_note(job, gang.generation, None, text);
        }
    }

    fn mark_job_running(&mut self, draft: &mut DecisionBuilder, job: Job<'_>, step: Option<Step>) {
        let now = self.now;
        let must_stop = job.status.stop_requested;
        self.update_status(draft, &job, |status| {
            status.phase = if must_stop { Phase::Stopping } else { Phase::Running };
            status.reason = match (&status.pending_failure, must_stop) {
                (Some(_), _) => {
                    "too many failures; saving a checkpoint before the job fails".into()
                }
                (None, true) => job.describe_shutdown().into(),
                (None, false) => training_status_reason(status.gang.len()),
            };

            if let Some(step) = step {
                count_redone_steps(status, step);
            }
            if let Some(step) = step.filter(|step| *step > status.highest_start_step) {
                // There was progress before the last failure.
                status.highest_start_step = step;
                status.failures = 0;
            }

            status.started_ms.get_or_insert(now.0);
            status.running_since_ms = Some(now.0);
        });

        if job.generation() > Generation(1) {
            // The previous generation has stopped writing, so its incomplete checkpoints can be
            // deleted.
            draft.collect_garbage(&job.id);
        }
        if must_stop {
            self.send_stop_orders(draft, &job);
        }
    }
}

/// Returns the joining ranks whose fingerprint differs from that of the ranks holding the job's
/// state, each with an explanation.
fn find_incompatible_ranks<'a>(
    job: Job<'_>,
    placements: &'a [Placement],
    ranks: &[&TaskState],
) -> Vec<(&'a Placement, String)> {
    let is_strict = job.is_strictly_deterministic();
    let is_fresh_start = ranks.iter().all(|task| !task.holds_state);
    let Some(expected) = job.status.fingerprint.as_ref().filter(|_| is_strict && !is_fresh_start)
    else {
        return Vec::new();
    };

    let find_mismatch = |(placement, task): (&'a Placement, &&TaskState)| {
        let actual = task.fingerprint.as_ref().filter(|_| !task.holds_state);
        let actual =
            actual.filter(|actual| compare(expected, actual) == FingerprintChange::Other)?;
        Some((placement, describe_fingerprint_mismatch(actual, expected)))
    };
    placements.iter().zip(ranks).filter_map(find_mismatch).collect()
}

/// Explains why a process with a different fingerprint cannot be a rank of the job.
pub(super) fn describe_fingerprint_mismatch(actual: &str, expected: &str) -> String {
    format!(
        "its numeric fingerprint is `{actual}`, but the job began with `{expected}`: the result would no \
         longer be bit-identical"
    )
}

/// Whether the ranks' fingerprints allow them to train together.
enum FingerprintCheck {
    Accepted { fingerprint: String, note: Option<String> },
    Rejected(String),
    Unknown,
}

/// Compares the ranks' numeric fingerprints with each other and with the job's: results are bit-identical only
/// within one fingerprint.
fn compare_fingerprints(job: Job<'_>, ranks: &[&TaskState]) -> FingerprintCheck {
    let fingerprints = ranks.iter().map(|rank| rank.fingerprint.as_deref());
    let Some(fingerprints) = fingerprints.collect::<Option<Vec<&str>>>() else {
        return FingerprintCheck::Unknown;
    };
    let Some(first) = fingerprints.first().copied() else { return FingerprintCheck::Unknown };

    let find_difference = |kind: FingerprintChange| {
        let differing_rank =
            fingerprints.iter().zip(0..).find(|(it, _)| compare(first, it) == kind);
        let job_fingerprint =
            job.status.fingerprint.as_deref().filter(|it| compare(it, first) == kind);
        match (differing_rank, job_fingerprint) {
            (Some((other, rank)), _) => Some(format!(
                "the numeric fingerprints of ranks 0 and {rank} differ: `{first}` and `{other}`"
            )),
            (None, job_fingerprint) => job_fingerprint.map(|job_fingerprint| {
                format!("the numeric fingerprint is `{first}`, but the job began with `{job_fingerprint}`")
            }),
        }
    };

    let Some(difference) = find_difference(FingerprintChange::Other) else {
        let note = find_difference(FingerprintChange::Upgrade).map(|it| {
            format!("{it}; an upgrade has changed the least significant bits of the result")
        });
        return FingerprintCheck::Accepted { fingerprint: first.to_owned(), note };
    };

    match job.is_strictly_deterministic() {
        false => FingerprintCheck::Accepted {
            fingerprint: first.to_owned(),
            note: Some(format!("{difference}; the result is no longer bit-identical")),
        },
        true => FingerprintCheck::Rejected(format!(
            "{difference}; the result would not be bit-identical: use hosts of the same type and \
             the same precision settings, or set parallel.determinism = \"relaxed\""
        )),
    }
}
