//! When checkpoints that are no longer needed are deleted from the store: after records were deleted, after a
//! generation has ended, when the job ends, and once more when its last rank has ended.
//!
//! Which ones may be deleted is decided in `retention.rs`, at the time of the deletion. If a leader is lost
//! before its deletions are done, the job's next collection makes up for it.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{Generation, Name, Step};
use api::protocol::events::CheckpointFact;
use api::records::{CheckpointRecord, KIND_CHECKPOINT};

use super::Leader;
use super::index::Workload;
use super::workers::Worker;
use crate::decision::Effect;
use crate::draft::Draft;
use crate::records::Records;
use crate::retention::{best, policy};
use crate::transaction::RecordKey;

/// Ended jobs whose last ranks are waited for, the newest. Of one that is forgotten, an incomplete checkpoint
/// stays in the store until the job is resumed.
const UNCOLLECTED_MAX: usize = 256;

impl Leader {
    /// The job is about to be recorded. If it has ended its garbage is collected, and again when its last ranks have
    /// ended.
    pub(super) fn collect_if_over(&mut self, draft: &mut Draft, job: &Workload) {
        self.uncollected.retain(|other| other.id != job.id);
        // Nothing was ever written for a job that was never placed.
        let was_placed = job.generation() > Generation(0);
        if !job.has_checkpoints() || !job.phase().is_terminal() || !was_placed {
            return;
        }
        if has_left(&self.workers, job) {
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
    pub(super) fn collect_left(&mut self, draft: &mut Draft) {
        self.uncollected.retain(|job| {
            let has_left = has_left(&self.workers, job);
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
fn has_left(workers: &BTreeMap<Name, Worker>, job: &Workload) -> bool {
    !workers.values().any(|worker| worker.is_saving(&job.id))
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
