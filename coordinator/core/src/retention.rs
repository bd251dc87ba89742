//! Decides which checkpoints in the store can be deleted: those that are not recorded, are not being written,
//! and will never be recorded.
//!
//! Invariant: a checkpoint that can be deleted once can always be deleted, whatever is committed later.
//! Therefore nothing is lost if an earlier leader deletes checkpoints because of old records.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{Generation, Name, Step};
use api::job::{BestMode, CheckpointPolicy, KeepBest};
use api::protocol::events::CheckpointFact;
use api::records::{CheckpointRecord, JobStatus, KIND_CHECKPOINT, KIND_JOB, KIND_MODEL, Workload};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;

use crate::kinds::model;
use crate::records::{RecordError, Records};

/// Which checkpoints of a workload are kept.
pub(crate) fn policy(spec: &Spec) -> CheckpointPolicy {
    match spec {
        Spec::Job(job) => job.checkpoint.clone(),
        Spec::Command(command) => command.keep.as_deref().cloned().unwrap_or_default(),
        Spec::Replicas(_) => CheckpointPolicy::default(),
    }
}

/// The oldest generation of which a checkpoint may still be recorded. The workers of a command go on storing one while its ranks
/// regroup, so for it that is the generation in which its oldest process began.
pub(crate) fn oldest_open(spec: &Spec, status: &JobStatus) -> Generation {
    let began = status.gang.iter().filter_map(|place| Some(place.started_as?.generation));
    match spec {
        // Everything of the last generation is recorded.
        _ if status.gang.is_empty() => status.generation.next(),
        Spec::Command(_) => began.min().unwrap_or(status.generation),
        _ => status.generation,
    }
}

/// The steps of the best checkpoints, from the values of the policy's metric. Of equal ones, the older is
/// better, so that the best one only changes for a better one.
pub(crate) fn best(
    policy: &KeepBest,
    values: impl IntoIterator<Item = (Step, f64)>,
) -> BTreeSet<Step> {
    let mut values: Vec<(Step, f64)> =
        values.into_iter().filter(|(_, value)| value.is_finite()).collect();
    values.sort_by(|(step, value), (other_step, other)| {
        let order = match policy.mode {
            BestMode::Min => value.total_cmp(other),
            BestMode::Max => other.total_cmp(value),
        };
        order.then(step.cmp(other_step))
    });
    values.into_iter().take(policy.count.get() as usize).map(|(step, _)| step).collect()
}

/// The checkpoints and the model that one job needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The recorded checkpoints, with the key and the hash of their manifests.
    recorded: BTreeMap<(Step, Generation), (String, String)>,
    /// The newest checkpoint that is not damaged. The job never writes at earlier steps.
    newest: Option<(Step, Generation)>,
    /// The oldest checkpoint that `checkpoint.keep` keeps.
    window: Option<(Step, Generation)>,
    /// The folders of its recorded models. There are several if it was resumed after it had succeeded.
    /// Absent: it is a command, whose models all stay.
    models: Option<BTreeSet<String>>,
    /// Nothing that this generation or an earlier one wrote will be recorded any more.
    cleared: Generation,
    /// The newest generation in the records. A later generation may begin at an earlier step, if the newest
    /// checkpoint is damaged.
    known: Generation,
    /// Whether the job has ended.
    pub has_ended: bool,
}

impl Retention {
    /// The checkpoints that `job` needs according to `records`; `None` if there is no such job or command.
    ///
    /// # Errors
    /// If one of its records cannot be read. Then nothing can be deleted.
    pub fn of(records: &Records, job: &Name) -> Result<Option<Self>, RecordError> {
        // With faults of its own.
        let records = &records.clone();
        let found = match records.read::<Workload<Spec>>(KIND_JOB, job.as_str())? {
            None => records.read(KIND_COMMAND, job.as_str())?,
            found => found,
        };
        let Some((_, Workload::<Spec> { name, spec, status, .. })) = found else {
            return Ok(None);
        };
        let is_job = matches!(spec, Spec::Job(_));
        let cleared = Generation(oldest_open(&spec, &status).0.saturating_sub(1));
        let (mut recorded, mut sound) = (BTreeMap::new(), BTreeSet::new());
        let entry = |fact: &CheckpointFact| {
            (
                (fact.step, fact.generation),
                (fact.manifest_key.clone(), fact.manifest_digest.clone()),
            )
        };
        for (key, _) in records.list(KIND_CHECKPOINT, &format!("{job}/")) {
            if let Some((_, CheckpointRecord { fact, damaged, .. })) =
                records.read(KIND_CHECKPOINT, &key.id)?
            {
                recorded.extend([entry(&fact)]);
                if damaged.is_none() {
                    sound.insert((fact.step, fact.generation));
                }
            }
        }
        recorded.extend(status.checkpoint.as_ref().map(entry));
        sound.extend(status.checkpoint.map(|fact| (fact.step, fact.generation)));
        let keep = policy(&spec).keep.get() as usize;
        let window = sound.iter().rev().take(keep).next_back().copied();
        let (newest, known) = (sound.last().copied(), status.generation);
        let mut models: BTreeSet<String> =
            status.model.map(|model| model.key).into_iter().collect();
        // The name may have very many versions. They are not read if the status has every model that could go.
        let may_have_more =
            is_job && cleared > Generation(u64::from(known.0 == 1 && !models.is_empty()));
        let versions = may_have_more.then(|| records.list(KIND_MODEL, &format!("{name}:")));
        for (key, _) in versions.into_iter().flatten() {
            let found = records.read(KIND_MODEL, &key.id)?.map(|(_, it)| model::flat(&it));
            models.extend(found.filter(|model| model.job == *job).map(|model| model.fact.key));
        }
        if may_have_more {
            // The same as `store::keys::models`.
            let shared = model::shared::folders(records, &format!("jobs/{job}/model/"));
            models.extend(shared.into_iter().map(|(folder, _)| folder));
        }
        records.sound().map_err(|fault| fault.about(KIND_JOB, job.as_str()))?;
        let models = is_job.then_some(models);
        let has_ended = status.phase.is_terminal();
        Ok(Some(Self { recorded, newest, window, models, cleared, known, has_ended }))
    }

    /// The key and the hash of each recorded manifest.
    pub fn manifests(&self) -> impl Iterator<Item = (&str, &str)> {
        self.recorded.values().map(|(key, digest)| (key.as_str(), digest.as_str()))
    }

    /// Whether the model in `folder`, which a generation wrote, can be deleted.
    pub fn model_may_go(&self, folder: &str, generation: Generation) -> bool {
        generation <= self.cleared && self.models.as_ref().is_some_and(|it| !it.contains(folder))
    }

    /// Whether a checkpoint in the store can be deleted. `is_complete`: it has a manifest. `ended`: a generation
    /// whose ranks have all ended (see [`crate::Effect::CollectGarbage`]).
    pub fn may_go(
        &self,
        step: Step,
        generation: Generation,
        is_complete: bool,
        ended: Option<Generation>,
    ) -> bool {
        if self.recorded.contains_key(&(step, generation)) || generation > self.known {
            return false;
        }
        let is_before = |recorded: Option<&(Step, Generation)>| {
            recorded.is_some_and(|(recorded, _)| step < *recorded)
        };
        // Checkpoints before the oldest one that is kept were recorded and dropped.
        let is_dropped = is_before(self.window.as_ref());
        // After the end of its ranks, only a complete and newer checkpoint can still be recorded.
        let is_left_over = ended.is_some_and(|ended| generation <= ended)
            && (!is_complete || is_before(self.newest.as_ref()));
        generation <= self.cleared || is_dropped || is_left_over
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;

    #[test]
    fn the_best_have_the_smallest_or_largest_value_and_the_older_of_equal_ones_is_better() {
        let values = [(10, 3.0), (20, 1.0), (30, f64::NAN), (40, 1.0), (50, 2.0), (60, 3.0)];
        let steps = |mode, count| {
            let count = NonZeroU32::new(count).expect("not zero");
            let policy = KeepBest { metric: "validation:loss".into(), mode, count };
            let found = best(&policy, values.map(|(step, value)| (Step(step), value)));
            found.into_iter().map(|step| step.0).collect::<Vec<u64>>()
        };
        assert_eq!(steps(BestMode::Min, 1), [20]);
        assert_eq!(steps(BestMode::Min, 2), [20, 40]);
        assert_eq!(steps(BestMode::Min, 3), [20, 40, 50]);
        assert_eq!(steps(BestMode::Max, 1), [10]);
        assert_eq!(steps(BestMode::Max, 3), [10, 50, 60]);
        assert_eq!(steps(BestMode::Max, 99), [10, 20, 40, 50, 60]);
    }
}
