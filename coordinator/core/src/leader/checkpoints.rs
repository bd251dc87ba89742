//! Commits the checkpoints that ranks report, and those that a search of the store finds.

use api::ids::{Generation, Name, Rank, Step};
use api::protocol::events::{CheckpointInfo, JobEvent};
use api::records::{CheckpointRecord, KIND_CHECKPOINT, Phase};

use super::Leader;
use super::index::Workload;
use super::reports::{MAX_KEY_BYTES, sanitize_metrics};
use super::retain::surplus_checkpoints;
use crate::decision::Millis;
use crate::draft::DecisionBuilder;
use crate::records::Records;
use crate::retention::{checkpoint_policy, oldest_open_generation};
use crate::transaction::RecordKey;

/// When unrecorded checkpoints are found in the store, at most this many of the newest are
/// recorded, whatever the retention policy. They must fit in one transaction.
const MAX_ADOPTED_CHECKPOINTS: usize = 64;

impl Leader {
    /// Records a complete checkpoint, from which the job may be resumed. Older ones that the job's policy does
    /// not keep are deleted in the same transaction.
    pub(super) fn handle_checkpoint(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        job: &Workload,
        rank: Rank,
        checkpoint: CheckpointInfo,
    ) {
        let now = self.now;
        let job_id = &job.id;
        let step = checkpoint.step;
        let checkpoint =
            CheckpointInfo { metrics: sanitize_metrics(checkpoint.metrics), ..checkpoint };

        if let Err(problem) = check_checkpoint(job, rank, &checkpoint) {
            return draft
                .explain_inaction(format!("refused a checkpoint of `{job_id}`: {problem}"));
        }
        if let Some(newest) = job.status.checkpoint.as_ref().filter(|newest| newest.step >= step) {
            let newest = newest.step.0;
            return draft.explain_inaction(format!(
                "ignored the checkpoint of `{job_id}` at step {}: step {newest} is already recorded",
                step.0
            ));
        }

        draft.explain_decision(format!("recorded the checkpoint of `{job_id}` at step {}", step.0));
        // After rolling back from a damaged checkpoint, a job repeats earlier steps. Only a step
        // beyond all recorded checkpoints counts as progress.
        let made_progress = is_newer_than_recorded(records, job_id, step);
        self.update_status(draft, job, |status| {
            status.checkpoint = Some(checkpoint.clone());
            status.timeline.add_checkpoint(now.0, step);
            if made_progress {
                status.failures = 0;
            }
        });

        record_checkpoint(draft, job_id, &checkpoint, now);
        let surplus_keys = surplus_checkpoints(records, job, std::slice::from_ref(&checkpoint));
        draft.publish(job_id, JobEvent::Checkpoint(checkpoint));
        if !surplus_keys.is_empty() {
            surplus_keys.into_iter().for_each(|key| draft.delete(key));
            draft.collect_garbage(job_id);
        }
    }

    /// Records checkpoints found by searching the store: complete checkpoints of the generation
    /// that just finished, which no leader has recorded yet.
    pub(super) fn adopt_checkpoints(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        job_id: &Name,
        generation: Generation,
        checkpoints: Vec<CheckpointInfo>,
    ) {
        let now = self.now;
        let gang =
            self.gangs.get(job_id).filter(|gang| gang.checkpoint_search_started_at.is_some());
        let is_awaited = gang.is_some_and(|gang| gang.generation == generation);
        let is_waiting =
            |job: &&Workload| is_awaited && job.phase() == Phase::Queued && !job.gang().is_empty();
        let workload = self.index.get(job_id).filter(is_waiting).cloned();
        let Some(job) = &workload else {
            return draft
                .explain_inaction(format!("`{job_id}` is no longer waiting for a store scan"));
        };

        let newest = job.status.checkpoint.as_ref().map(|checkpoint| checkpoint.step);
        let is_new = |checkpoint: &CheckpointInfo| {
            check_checkpoint(job, Rank(0), checkpoint).is_ok()
                && newest.is_none_or(|newest| checkpoint.step > newest)
        };
        let mut checkpoints: Vec<CheckpointInfo> = checkpoints.into_iter().filter(is_new).collect();
        checkpoints.sort_by_key(|checkpoint| checkpoint.step);
        checkpoints.dedup_by_key(|checkpoint| checkpoint.step);

        let retain_count =
            MAX_ADOPTED_CHECKPOINTS.min(checkpoint_policy(&job.spec).keep.get() as usize);
        let checkpoints = checkpoints.split_off(checkpoints.len().saturating_sub(retain_count));
        let surplus_keys = surplus_checkpoints(records, job, &checkpoints);
        let text = checkpoints.last().map(|newest| {
            format!("found a newer checkpoint in the store, at step {}", newest.step.0)
        });

        self.update_status(draft, job, |status| {
            status.gang.clear();
            if let Some((newest, text)) = checkpoints.last().zip(text.clone()) {
                status.checkpoint = Some(newest.clone());
                status.timeline.add_checkpoint(now.0, newest.step);
                status.reason = text;
                // The job has made progress up to this checkpoint: only the last failure counts.
                status.failures = status.failures.min(1);
            }
        });

        for checkpoint in checkpoints {
            record_checkpoint(draft, job_id, &checkpoint, now);
            draft.publish(job_id, JobEvent::Checkpoint(checkpoint));
        }

        surplus_keys.into_iter().for_each(|key| draft.delete(key));
        draft.collect_garbage(job_id);
        if let Some(text) = text {
            draft.publish_note(job_id, generation, None, text);
        }
    }
}

/// Returns whether `step` is later than every recorded checkpoint of the job.
fn is_newer_than_recorded(records: &Records, job: &Name, step: Step) -> bool {
    let prefix = format!("{job}/");
    let newest = records.list_live(KIND_CHECKPOINT, &prefix).map(|(key, _)| &key.id).max();
    newest.is_none_or(|newest| *newest < CheckpointRecord::id(job, step))
}

fn check_checkpoint(job: &Workload, rank: Rank, checkpoint: &CheckpointInfo) -> Result<(), String> {
    let generation = job.generation();
    if !(oldest_open_generation(&job.spec, &job.status)..=generation)
        .contains(&checkpoint.generation)
    {
        return Err(format!("found {}, expected {generation}", checkpoint.generation));
    }
    if rank != Rank(0) {
        return Err(format!("found rank {}, expected rank 0", rank.0));
    }

    let length = checkpoint.manifest_key.len().max(checkpoint.manifest_digest.len());
    if length > MAX_KEY_BYTES {
        return Err(format!("found a key of {length} bytes, expected at most {MAX_KEY_BYTES}"));
    }
    Ok(())
}

fn record_checkpoint(
    draft: &mut DecisionBuilder,
    job: &Name,
    checkpoint: &CheckpointInfo,
    now: Millis,
) {
    let key = RecordKey::new(KIND_CHECKPOINT, CheckpointRecord::id(job, checkpoint.step));
    let record = CheckpointRecord {
        job: job.clone(),
        // The checkpoint's location and contents.
        fact: checkpoint.clone(),
        committed_ms: now.0,
        damage_reason: None,
    };
    draft.put(key, &record);
}
