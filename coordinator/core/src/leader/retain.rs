//! Schedules the garbage collection of checkpoints in the store. A collection runs after checkpoint
//! records are deleted, after a generation (one incarnation of the job's processes) finishes, when
//! the job finishes, and once more when its last rank has exited.
//!
//! `retention.rs` decides at deletion time which checkpoints may go. If a leader is lost before its
//! deletions are done, the job's next collection catches up.
//!
//! [`RetentionManager`] also finds the workloads whose records have expired, and paces the deletion
//! of archived records.

use std::collections::{BTreeSet, VecDeque};

use api::ids::{Generation, Name, Step};
use api::protocol::events::CheckpointInfo;
use api::records::{self, CheckpointRecord, KIND_CHECKPOINT};
use api::spec::WorkloadSpec;
use serde::de::IgnoredAny;

use super::index::Workload;
use super::workers::WorkerRegistry;
use crate::decision::{Effect, Millis};
use crate::draft::DecisionBuilder;
use crate::records::{ARCHIVE_DELETE_BATCH_SIZE, Records};
use crate::retention::{checkpoint_policy, select_best_steps};
use crate::transaction::RecordKey;
use crate::{kinds, names};

/// Limit on the finished jobs tracked until their last ranks exit. Beyond it the oldest job is
/// dropped, and its incomplete checkpoint stays in the store until the job is resumed.
const MAX_PENDING_COLLECTIONS: usize = 256;
/// How often the archive is searched for records that are too old.
const EXPIRY_SCAN_INTERVAL_MS: u64 = 1_000;
/// Archived records do not expire while Raft holds this many records of their kind, because each
/// deletion adds a tombstone to Raft.
const MAX_RAFT_RECORDS_FOR_EXPIRY: usize = 25_000;
/// Pause between deletion batches of archived children, so that other decisions are not starved.
const DELETION_BATCH_PAUSE_MS: u64 = 100;

/// Decides when the checkpoints and records of finished workloads are deleted.
#[derive(Debug)]
pub(super) struct RetentionManager {
    /// How long a finished workload's record is retained. `None` retains it forever.
    retention_ms: Option<u64>,
    /// Finished jobs that may still have running ranks.
    pending_collections: VecDeque<Workload>,
    /// Finished workloads, ordered by finish time. Empty if records never expire.
    finished_workloads: BTreeSet<(u64, Name)>,
    /// When the archive is next searched for expired workloads.
    next_expiry_scan: Millis,
    /// When further archived children may be deleted. It is `None` right after a full batch.
    next_batch_at: Option<Millis>,
}

impl RetentionManager {
    pub(super) fn new(retention_ms: Option<u64>, records: &Records, now: Millis) -> Self {
        Self {
            retention_ms,
            pending_collections: VecDeque::new(),
            finished_workloads: names::finished_workloads(records, retention_ms.is_some()),
            next_expiry_scan: now,
            next_batch_at: Some(now),
        }
    }

    /// Starts the workload's retention period if it has ended.
    pub(super) fn on_workload_written(&mut self, workload: &Workload) {
        if self.retention_ms.is_some()
            && let Some(ended_ms) = workload.status.ended_ms
        {
            self.finished_workloads.insert((ended_ms, workload.id.clone()));
        }
    }

    /// Stops tracking workloads that moved from Raft to the archive. The archive scan finds them
    /// when they expire.
    pub(super) fn on_workloads_archived(&mut self, ids: &BTreeSet<String>) {
        self.finished_workloads.retain(|(_, id)| !ids.contains(id.as_str()));
    }

    /// Takes the next workload whose retention period is over. The caller deletes it.
    pub(super) fn pop_expired(&mut self, records: &Records, now: Millis) -> Option<Workload> {
        let retention_ms = self.retention_ms?;
        // Read through a clone, so that an archive read error does not fail the whole decision.
        // Expiry is simply retried later.
        let records_clone = records.clone();
        records_clone.check_archive_available().ok()?;

        let is_expired = |(ended_ms, _): &(u64, Name)| now.since(Millis(*ended_ms)) >= retention_ms;
        if now >= self.next_expiry_scan && !self.finished_workloads.first().is_some_and(is_expired)
        {
            let kinds = WorkloadSpec::KINDS
                .iter()
                .filter(|kind| records_clone.count(kind) < MAX_RAFT_RECORDS_FOR_EXPIRY);
            let expired_keys = kinds.flat_map(|kind| {
                records_clone.archived_before(kind, now.since(Millis(retention_ms)))
            });
            self.finished_workloads.extend(expired_keys.filter_map(|key| {
                let (_, workload) = records_clone
                    .read::<records::Workload<IgnoredAny>>(&key.kind, &key.id)
                    .ok()??;
                Some((workload.status.ended_ms?, workload.id))
            }));
            if !self.finished_workloads.first().is_some_and(is_expired) {
                self.next_expiry_scan = now.plus(EXPIRY_SCAN_INTERVAL_MS);
            }
        }

        while self.finished_workloads.first().is_some_and(is_expired)
            && let Some((ended_ms, id)) = self.finished_workloads.pop_first()
        {
            let workload = WorkloadSpec::KINDS.iter().find_map(|kind| {
                let json = records_clone.get(kind, id.as_str())?.json;
                // Skip a workload whose results are not published yet. Publishing writes its record
                // again, which puts it back on this list.
                kinds::by_name(kind)?.row(&json).ok()?.ended_ms?;
                serde_json::from_slice::<records::Workload<WorkloadSpec>>(&json).ok()
            });
            let workload = workload
                .filter(|it| !kinds::parent_hooks(it.parent.as_ref()).preserves_child_command);
            // The workload may have been resumed and have finished again later.
            if let Some(record) = workload.filter(|record| record.status.ended_ms == Some(ended_ms))
            {
                return Some(record.into());
            }
        }
        None
    }

    /// Returns when the next batch of archived children may be deleted.
    ///
    /// The first call after a full batch starts the pause, so the time that the batch took does not shorten it.
    pub(super) fn schedule_deletion_batch(&mut self, now: Millis) -> Millis {
        *self.next_batch_at.get_or_insert(now.plus(DELETION_BATCH_PAUSE_MS))
    }

    /// Notes that `size` archived children are being deleted. Only a full batch is followed by a pause.
    pub(super) fn on_deletion_batch_started(&mut self, size: usize) {
        if size >= ARCHIVE_DELETE_BATCH_SIZE {
            self.next_batch_at = None;
        }
    }

    /// Cancels the garbage collection that waits for the job's last ranks.
    pub(super) fn cancel_collection(&mut self, id: &Name) {
        self.pending_collections.retain(|job| job.id != *id);
    }

    /// Garbage-collects a finished job's checkpoints, now and again once its last ranks have
    /// exited. Called just before the job's record is written.
    pub(super) fn collect_if_finished(
        &mut self,
        draft: &mut DecisionBuilder,
        workers: &WorkerRegistry,
        job: &Workload,
    ) {
        self.cancel_collection(&job.id);

        // Nothing was ever written for a job that was never placed.
        let was_placed = job.generation() > Generation(0);
        if !job.has_checkpoints() || !job.phase().is_terminal() || !was_placed {
            return;
        }

        if have_all_ranks_exited(workers, job) {
            let finished_generation = Some(job.generation());
            return draft.push_effect(Effect::CollectGarbage {
                job: job.id.clone(),
                ended_generation: finished_generation,
            });
        }

        draft.collect_garbage(&job.id);
        self.pending_collections.push_back(job.clone());
        if self.pending_collections.len() > MAX_PENDING_COLLECTIONS {
            self.pending_collections.pop_front();
        }
    }

    /// Garbage-collects the finished jobs whose last rank has since exited.
    pub(super) fn collect_exited_jobs(
        &mut self,
        draft: &mut DecisionBuilder,
        workers: &WorkerRegistry,
    ) {
        self.pending_collections.retain(|job| {
            let has_exited = have_all_ranks_exited(workers, job);
            if has_exited {
                let finished_generation = Some(job.generation());
                draft.push_effect(Effect::CollectGarbage {
                    job: job.id.clone(),
                    ended_generation: finished_generation,
                });
            }
            !has_exited
        });
    }
}

/// Returns whether all ranks of the job's generation have exited. Returns false while one of its
/// workers is disconnected, because ranks that are cut off may still be writing.
fn have_all_ranks_exited(workers: &WorkerRegistry, job: &Workload) -> bool {
    !workers.is_uploading(&job.id)
        && job.gang().iter().all(|placement| {
            let worker = workers.get(&placement.worker).filter(|worker| !worker.is_lost);
            worker.is_some_and(|worker| !worker.tasks.contains_key(&job.task_id(placement)))
        })
}

/// Returns the checkpoint records of an unfinished job, ordered by step. An unreadable record is
/// `None`.
pub(super) fn recorded_checkpoints<'a>(
    records: &'a Records,
    job: &Name,
) -> Vec<(&'a RecordKey, Option<CheckpointRecord>)> {
    let prefix = format!("{job}/");
    let entries = records.list_live(KIND_CHECKPOINT, &prefix);
    entries.map(|(key, entry)| (key, serde_json::from_slice(&entry.json).ok())).collect()
}

/// Returns the checkpoint records beyond the newest `checkpoint.keep`.
///
/// `new_checkpoints` are about to be recorded: they count towards the limit but are never returned.
/// Neither are checkpoints protected by `checkpoint.keep_every_steps` or `checkpoint.keep_best`.
pub(super) fn surplus_checkpoints(
    records: &Records,
    job: &Workload,
    new_checkpoints: &[CheckpointInfo],
) -> Vec<RecordKey> {
    let policy = checkpoint_policy(&job.spec);
    let new_ids: BTreeSet<String> = new_checkpoints
        .iter()
        .map(|checkpoint| CheckpointRecord::id(&job.id, checkpoint.step))
        .collect();
    let mut entries = recorded_checkpoints(records, &job.id);
    entries.retain(|(key, _)| !new_ids.contains(&key.id));

    let is_damaged = |(_, record): &(_, Option<CheckpointRecord>)| {
        record.as_ref().is_some_and(|record| record.damage_reason.is_some())
    };
    let (damaged_entries, intact_entries): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(is_damaged);

    let mut best_steps = BTreeSet::new();
    if let Some(policy) = &policy.keep_best {
        let step_and_metric = |checkpoint: &CheckpointInfo| {
            Some((checkpoint.step, *checkpoint.metrics.get(&policy.metric)?))
        };
        let recorded_infos =
            intact_entries.iter().filter_map(|(_, record)| Some(&record.as_ref()?.fact));
        best_steps = select_best_steps(
            policy,
            recorded_infos.chain(new_checkpoints).filter_map(step_and_metric),
        );
        // An unreadable record might be the best checkpoint.
        let unreadable = intact_entries.iter().filter(|(_, record)| record.is_none());
        best_steps
            .extend(unreadable.filter_map(|(key, _)| CheckpointRecord::step_from_id(&key.id)));
    }

    let is_protected = |key: &&RecordKey| {
        let step: Option<Step> = CheckpointRecord::step_from_id(&key.id);
        step.is_some_and(|step| policy.is_kept_permanently(step) || best_steps.contains(&step))
    };

    let retain_count = (policy.keep.get() as usize).saturating_sub(new_ids.len());
    let surplus_count = intact_entries.len().saturating_sub(retain_count);
    // Damaged checkpoints do not count towards the limit. They are deleted once they are older than
    // every retained checkpoint.
    let oldest_retained_id =
        intact_entries.get(surplus_count).map(|(key, _)| &key.id).or(new_ids.first());
    let damaged_keys = damaged_entries
        .iter()
        .map(|(key, _)| *key)
        .filter(|key| Some(&key.id) < oldest_retained_id);
    let surplus_keys = intact_entries.iter().map(|(key, _)| *key).take(surplus_count);
    surplus_keys.chain(damaged_keys).filter(|key| !is_protected(key)).cloned().collect()
}
