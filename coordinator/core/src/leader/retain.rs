//! When checkpoints that are no longer needed are deleted from the store: after records were deleted, after a
//! generation has ended, when the job ends, and once more when its last rank has ended.
//!
//! Which ones may be deleted is decided in `retention.rs`, at the time of the deletion. If a leader is lost
//! before its deletions are done, the job's next collection makes up for it.
//!
//! [`Retention`] also finds the workloads whose records have expired, and paces the deletion of archived records.

use std::collections::{BTreeSet, VecDeque};

use api::ids::{Generation, Name, Step};
use api::protocol::events::CheckpointFact;
use api::records::{self, CheckpointRecord, KIND_CHECKPOINT};
use api::spec::Spec;
use serde::de::IgnoredAny;

use super::index::Workload;
use super::workers::WorkerRegistry;
use crate::decision::{Effect, Millis};
use crate::draft::Draft;
use crate::records::{Records, SOME};
use crate::retention::{best, policy};
use crate::transaction::RecordKey;
use crate::{kinds, names};

/// Ended jobs whose last ranks are waited for, the newest. Of one that is forgotten, an incomplete checkpoint
/// stays in the store until the job is resumed.
const UNCOLLECTED_MAX: usize = 256;
/// How often the archive is searched for records that are too old.
const EXPIRY_MS: u64 = 1_000;
/// Archived records are not deleted while Raft has so many of their kind, because their tombstones wait there.
const EXPIRY_RECORDS_MAX: usize = 25_000;
/// Pause between two portions of archived children that are deleted, so that other decisions get their turn.
const PORTION_MS: u64 = 100;

/// Decides when the checkpoints and records of ended workloads are deleted.
#[derive(Debug)]
pub(super) struct Retention {
    /// How long the record of an ended workload is kept. `None` keeps it for ever.
    period_ms: Option<u64>,
    /// Jobs that have ended while some of their ranks may still run.
    uncollected: VecDeque<Workload>,
    /// Workloads that have ended, by the time of their end, if records are deleted after a while.
    ended: BTreeSet<(u64, Name)>,
    /// When the archive is next searched for expired workloads.
    next_expiry: Millis,
    /// When further archived children may be deleted. It is `None` right after a full batch.
    next_batch: Option<Millis>,
}

impl Retention {
    pub(super) fn new(period_ms: Option<u64>, records: &Records, now: Millis) -> Self {
        Self {
            period_ms,
            uncollected: VecDeque::new(),
            ended: names::ended(records, period_ms.is_some()),
            next_expiry: now,
            next_batch: Some(now),
        }
    }

    /// Starts the workload's retention period if it has ended.
    pub(super) fn workload_written(&mut self, workload: &Workload) {
        if self.period_ms.is_some()
            && let Some(ended_ms) = workload.status.ended_ms
        {
            self.ended.insert((ended_ms, workload.id.clone()));
        }
    }

    /// Forgets workloads that have left Raft. The search of the archive finds them when they expire.
    pub(super) fn workloads_archived(&mut self, ids: &BTreeSet<String>) {
        self.ended.retain(|(_, id)| !ids.contains(id.as_str()));
    }

    /// Takes the next workload whose retention period is over. The caller deletes it.
    pub(super) fn pop_expired(&mut self, records: &Records, now: Millis) -> Option<Workload> {
        let kept = self.period_ms?;
        // With faults of its own: this can wait.
        let asked = records.clone();
        asked.whole().ok()?;

        let is_due = |(ended, _): &(u64, Name)| now.since(Millis(*ended)) >= kept;
        if now >= self.next_expiry && !self.ended.first().is_some_and(is_due) {
            let kinds = Spec::KINDS.iter().filter(|kind| asked.count(kind) < EXPIRY_RECORDS_MAX);
            let old = kinds.flat_map(|kind| asked.archived_before(kind, now.since(Millis(kept))));
            self.ended.extend(old.filter_map(|key| {
                let (_, found) =
                    asked.read::<records::Workload<IgnoredAny>>(&key.kind, &key.id).ok()??;
                Some((found.status.ended_ms?, found.id))
            }));
            if !self.ended.first().is_some_and(is_due) {
                self.next_expiry = now.plus(EXPIRY_MS);
            }
        }

        while self.ended.first().is_some_and(is_due)
            && let Some((ended, id)) = self.ended.pop_first()
        {
            let found = Spec::KINDS.iter().find_map(|kind| {
                let json = asked.get(kind, id.as_str())?.json;
                // Its results may still be on their way. Then it is written once more.
                kinds::named(kind)?.row(&json).ok()?.ended_ms?;
                serde_json::from_slice::<records::Workload<Spec>>(&json).ok()
            });
            let found = found.filter(|it| !kinds::parent_hooks(it.parent.as_ref()).keeps_command);
            // It may have been resumed, and have ended again later.
            if let Some(record) = found.filter(|record| record.status.ended_ms == Some(ended)) {
                return Some(record.into());
            }
        }
        None
    }

    /// Returns when the next batch of archived children may be deleted.
    ///
    /// The first call after a full batch starts the pause, so the time that the batch took does not shorten it.
    pub(super) fn schedule_deletion_batch(&mut self, now: Millis) -> Millis {
        *self.next_batch.get_or_insert(now.plus(PORTION_MS))
    }

    /// Notes that `size` archived children are being deleted. Only a full batch is followed by a pause.
    pub(super) fn deletion_batch_started(&mut self, size: usize) {
        if size >= SOME {
            self.next_batch = None;
        }
    }

    /// Cancels the garbage collection that waits for the job's last ranks.
    pub(super) fn cancel_collection(&mut self, id: &Name) {
        self.uncollected.retain(|job| job.id != *id);
    }

    /// The job is about to be recorded. If it has ended its garbage is collected, and again when its last ranks have
    /// ended.
    pub(super) fn collect_if_over(
        &mut self,
        draft: &mut Draft,
        workers: &WorkerRegistry,
        job: &Workload,
    ) {
        self.cancel_collection(&job.id);
        // Nothing was ever written for a job that was never placed.
        let was_placed = job.generation() > Generation(0);
        if !job.has_checkpoints() || !job.phase().is_terminal() || !was_placed {
            return;
        }
        if has_left(workers, job) {
            let ended = Some(job.generation());
            return draft.effect(Effect::CollectGarbage { job: job.id.clone(), ended });
        }
        draft.collect_garbage(&job.id);
        self.uncollected.push_back(job.clone());
        if self.uncollected.len() > UNCOLLECTED_MAX {
            self.uncollected.pop_front();
        }
    }

    /// Collects the garbage of ended jobs whose last rank has ended meanwhile.
    pub(super) fn collect_left(&mut self, draft: &mut Draft, workers: &WorkerRegistry) {
        self.uncollected.retain(|job| {
            let has_left = has_left(workers, job);
            if has_left {
                let ended = Some(job.generation());
                draft.effect(Effect::CollectGarbage { job: job.id.clone(), ended });
            }
            !has_left
        });
    }
}

/// Whether no rank of the job's generation runs any more. This is unknown, and thus false, while one of its
/// workers is not connected: a gang that is cut off there may still be writing.
fn has_left(workers: &WorkerRegistry, job: &Workload) -> bool {
    !workers.is_saving(&job.id)
        && job.gang().iter().all(|place| {
            let worker = workers.get(&place.worker).filter(|worker| !worker.is_lost);
            worker.is_some_and(|worker| !worker.tasks.contains_key(&job.task(place)))
        })
}

/// The recorded checkpoints of a job that has not ended, in order of their steps. `None`: the record cannot be read.
pub(super) fn checkpoints<'a>(
    records: &'a Records,
    job: &Name,
) -> Vec<(&'a RecordKey, Option<CheckpointRecord>)> {
    let prefix = format!("{job}/");
    let all = records.live(KIND_CHECKPOINT, &prefix);
    all.map(|(key, found)| (key, serde_json::from_slice(&found.json).ok())).collect()
}

/// Records beyond the newest `checkpoint.keep`, counting those of `written` that are about to be recorded.
/// Never those, nor the ones that `checkpoint.keep_every_steps` or `checkpoint.keep_best` keeps.
pub(super) fn surplus_checkpoints(
    records: &Records,
    job: &Workload,
    written: &[CheckpointFact],
) -> Vec<RecordKey> {
    let policy = policy(&job.spec);
    let written_ids: BTreeSet<String> =
        written.iter().map(|fact| CheckpointRecord::id(&job.id, fact.step)).collect();
    let mut all = checkpoints(records, &job.id);
    all.retain(|(key, _)| !written_ids.contains(&key.id));
    let is_damaged = |(_, record): &(_, Option<CheckpointRecord>)| {
        record.as_ref().is_some_and(|record| record.damaged.is_some())
    };
    let (damaged, former): (Vec<_>, Vec<_>) = all.into_iter().partition(is_damaged);
    let mut best_steps = BTreeSet::new();
    if let Some(policy) = &policy.keep_best {
        let value = |fact: &CheckpointFact| Some((fact.step, *fact.metrics.get(&policy.metric)?));
        let recorded = former.iter().filter_map(|(_, record)| Some(&record.as_ref()?.fact));
        best_steps = best(policy, recorded.chain(written).filter_map(value));
        // One that cannot be read may be the best.
        let unreadable = former.iter().filter(|(_, record)| record.is_none());
        best_steps.extend(unreadable.filter_map(|(key, _)| CheckpointRecord::step_of(&key.id)));
    }
    let is_kept = |key: &&RecordKey| {
        let step: Option<Step> = CheckpointRecord::step_of(&key.id);
        step.is_some_and(|step| policy.is_kept_for_good(step) || best_steps.contains(&step))
    };
    let kept = (policy.keep.get() as usize).saturating_sub(written_ids.len());
    let surplus = former.len().saturating_sub(kept);
    // Damaged ones do not count, and are deleted once all others of their age are.
    let oldest = former.get(surplus).map(|(key, _)| &key.id).or(written_ids.first());
    let damaged = damaged.iter().map(|(key, _)| *key).filter(|key| Some(&key.id) < oldest);
    let former = former.iter().map(|(key, _)| *key).take(surplus);
    former.chain(damaged).filter(|key| !is_kept(key)).cloned().collect()
}
