//! Rolls a job back to an older checkpoint when the one it should resume from is corrupt.
//!
//! A corrupt checkpoint is marked rather than deleted, because the cause may be a transient store
//! error. A job that has checkpoints never restarts from scratch. If none can be restored, the job
//! fails, and resuming it tries the newest checkpoint again.

use api::ids::Rank;
use api::protocol::session::ExitCause;
use api::records::{CheckpointRecord, GenerationFailure, KIND_CHECKPOINT, Phase, Placement};

use super::Leader;
use super::engine::finish_generation;
use super::gang::{START_TIMEOUT_MS, TaskOutcome};
use super::index::{Job, Workload};
use super::retain::recorded_checkpoints;
use crate::decision::Millis;
use crate::draft::DecisionBuilder;
use crate::records::Records;
use crate::text::format_count;
use crate::transaction::RecordKey;

impl Leader {
    /// Handles a failure to restore a checkpoint: requeues the job from an older one, or fails it
    /// if there is none. This does not count towards the failure limit, since each attempt leaves
    /// one checkpoint fewer to try.
    ///
    /// Returns the failure unhandled in all other cases, for example when other ranks did restore
    /// the checkpoint (so the host is to blame), or when the job is stopping anyway.
    pub(super) fn fall_back_to_older_checkpoint(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        job: &Workload,
        mut failure: GenerationFailure,
    ) -> Option<GenerationFailure> {
        let now = self.now;
        let ExitCause::Code { damaged_checkpoint: Some(step), .. } = failure.cause else {
            return Some(failure);
        };
        if job.status.checkpoint.as_ref().is_none_or(|checkpoint| checkpoint.step != step)
            || job.status.stop_requested
        {
            return Some(failure);
        }

        let description = job.describe_failure(&failure);
        // Check whether another rank restored the checkpoint, which would show that it is intact.
        // Skip this for user programs, where not every process reads the checkpoint.
        if let Some(job) = job.as_job().filter(|job| !job.is_user_program()) {
            // A rank drops its in-memory state before reading a checkpoint, so having held state
            // earlier does not show that the read succeeded. Count only ranks that have since
            // exited or reported.
            let has_restored = |outcome: &TaskOutcome| {
                self.has_held_state(job, outcome.rank)
                    && !matches!(
                        outcome.cause(),
                        ExitCause::Code { damaged_checkpoint: Some(_), .. }
                    )
            };
            if self.gangs.get(&job.id).is_some_and(|gang| gang.outcomes.iter().any(has_restored)) {
                // Retry the same checkpoint, unless the other ranks can continue without this
                // rank's host.
                if (self.surviving_ranks(job, failure.rank).state_holders == 0
                    || failure.rank.is_some_and(|rank| self.has_held_state(job, rank)))
                    && let ExitCause::Code { retryable, damaged_checkpoint, .. } =
                        &mut failure.cause
                {
                    *retryable = true;
                    *damaged_checkpoint = None;
                }
                return Some(failure);
            }

            let is_within_timeout = now.since(Millis(failure.time_ms)) < START_TIMEOUT_MS;
            if let Some(restoring_rank) =
                self.find_restoring_rank(job, failure.rank, now).filter(|_| is_within_timeout)
            {
                let message = format!(
                    "{description}; waiting to see whether rank {} can restore the checkpoint",
                    restoring_rank.0
                );
                draft.explain_wait(&job.id, &message);
                return None;
            }
        }

        let checkpoint_records = recorded_checkpoints(records, &job.id);
        let checkpoint_records: Vec<CheckpointRecord> =
            checkpoint_records.into_iter().filter_map(|(_, record)| record).collect();
        let is_older =
            |record: &&CheckpointRecord| record.damage_reason.is_none() && record.fact.step < step;
        let (phase, resume_from, reason) = match checkpoint_records.iter().rev().find(is_older) {
            Some(older_record) => {
                let damage_reason = Some(failure.cause.to_string());
                let failed_records =
                    checkpoint_records.iter().filter(|record| record.fact.step == step);
                failed_records
                    .for_each(|record| set_checkpoint_damage(draft, record, damage_reason.clone()));
                let older_step = older_record.fact.step.0;
                let reason =
                    format!("{description}; falling back to the checkpoint at step {older_step}");
                (Phase::Queued, Some(older_record.fact.clone()), reason)
            }
            None => {
                let damaged_records: Vec<_> = checkpoint_records
                    .iter()
                    .filter(|record| record.damage_reason.is_some())
                    .collect();
                damaged_records
                    .iter()
                    .for_each(|record| set_checkpoint_damage(draft, record, None));
                let others_note = match damaged_records.len() {
                    0 => String::new(),
                    damaged_count => format!(
                        "; {} failed in the same way",
                        format_count(damaged_count, "newer checkpoint")
                    ),
                };
                let reason = format!(
                    "{description}{others_note}: repair the store and continue with `cluster resume {}`, or submit \
                     the job under another name",
                    job.id
                );
                let latest_checkpoint = checkpoint_records.last().map(|record| record.fact.clone());
                (Phase::Failed, latest_checkpoint.or(job.status.checkpoint.clone()), reason)
            }
        };

        let generation = failure.generation;
        self.update_status(draft, job, |status| {
            finish_generation(status, phase, reason.clone(), now);
            status.checkpoint = resume_from;
            status.add_failure(&failure);
            status.first_cause = Some(failure);
        });
        draft.publish_note(&job.id, generation, None, reason);
        self.forget_generation_secret(draft, job);
        None
    }

    /// Returns a rank other than `excluded_rank` that has neither exited nor reported whether it
    /// can restore the checkpoint.
    fn find_restoring_rank(
        &self,
        job: Job<'_>,
        excluded_rank: Option<Rank>,
        now: Millis,
    ) -> Option<Rank> {
        let disconnected_worker = self.find_unconnected_worker(job, now);
        let gang = self.gangs.get(&job.id)?;

        let is_restoring = |placement: &&Placement| {
            let may_be_running = self.workers.task(&job, placement).is_some()
                || Some(&placement.worker) == disconnected_worker.as_ref();
            let has_reported = gang.outcomes.iter().any(|outcome| outcome.rank == placement.rank);
            may_be_running && !has_reported && Some(placement.rank) != excluded_rank
        };
        job.gang().iter().find(is_restoring).map(|placement| placement.rank)
    }
}

/// Records why a checkpoint cannot be restored. `None` allows it to be tried again.
fn set_checkpoint_damage(
    draft: &mut DecisionBuilder,
    record: &CheckpointRecord,
    damage_reason: Option<String>,
) {
    let id = CheckpointRecord::id(&record.job, record.fact.step);
    let record = CheckpointRecord { damage_reason, ..record.clone() };
    draft.put(RecordKey::new(KIND_CHECKPOINT, id), &record);
}
