//! Decides which checkpoints in the store can be deleted: those that are not recorded, are not
//! being written, and will never be recorded.
//!
//! A generation is one incarnation of a job's ranks, and is *open* while its checkpoints may still
//! be recorded. A command is a workload that runs a user's command line.
//!
//! Invariant: a deletable checkpoint stays deletable, whatever is committed later. So nothing is
//! lost if a previous leader deletes checkpoints based on stale records.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{Generation, Name, Step};
use api::job::{BestMode, CheckpointPolicy, KeepBest};
use api::protocol::events::CheckpointInfo;
use api::records::{CheckpointRecord, JobStatus, KIND_CHECKPOINT, KIND_JOB, KIND_MODEL, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;

use crate::kinds::model;
use crate::records::{RecordError, Records};

/// Returns a workload's checkpoint retention policy.
pub(crate) fn checkpoint_policy(spec: &WorkloadSpec) -> CheckpointPolicy {
    match spec {
        WorkloadSpec::Job(job) => job.checkpoint.clone(),
        WorkloadSpec::Command(command) => {
            command.checkpoint_retention.as_deref().cloned().unwrap_or_default()
        }
        WorkloadSpec::Replicas(_) => CheckpointPolicy::default(),
    }
}

/// Returns the oldest generation whose checkpoints may still be recorded. A command's workers
/// continue uploading while its ranks regroup, so for a command this is the generation in which its
/// oldest process started.
pub(crate) fn oldest_open_generation(spec: &WorkloadSpec, status: &JobStatus) -> Generation {
    let start_generations =
        status.gang.iter().filter_map(|placement| Some(placement.started_as?.generation));
    match spec {
        // The placements are cleared only once all checkpoints of the last generation are recorded.
        _ if status.gang.is_empty() => status.generation.next(),
        WorkloadSpec::Command(_) => start_generations.min().unwrap_or(status.generation),
        _ => status.generation,
    }
}

/// Returns the steps of the best checkpoints by the policy's metric. Ties go to the older
/// checkpoint, so the best changes only on a real improvement.
pub(crate) fn select_best_steps(
    policy: &KeepBest,
    values: impl IntoIterator<Item = (Step, f64)>,
) -> BTreeSet<Step> {
    let mut values: Vec<(Step, f64)> =
        values.into_iter().filter(|(_, value)| value.is_finite()).collect();
    values.sort_by(|(step, value), (other_step, other_value)| {
        let order = match policy.mode {
            BestMode::Min => value.total_cmp(other_value),
            BestMode::Max => other_value.total_cmp(value),
        };
        order.then(step.cmp(other_step))
    });

    values.into_iter().take(policy.count.get() as usize).map(|(step, _)| step).collect()
}

/// The checkpoints and the model that one job needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointRetention {
    /// The recorded checkpoints, with the key and the hash of their manifests.
    recorded_checkpoints: BTreeMap<(Step, Generation), (String, String)>,
    /// The newest checkpoint that is not damaged. The job never writes at earlier steps.
    newest_intact: Option<(Step, Generation)>,
    /// The oldest checkpoint that `checkpoint.keep` keeps.
    oldest_retained: Option<(Step, Generation)>,
    /// The folders of the job's recorded models. There are several if it was resumed after
    /// succeeding. `None` for a command, whose models are all retained.
    model_folders: Option<BTreeSet<String>>,
    /// Nothing that this generation or an earlier one wrote will be recorded any more.
    closed_through: Generation,
    /// The newest generation in the records. A later generation may begin at an earlier step, if the newest
    /// checkpoint is damaged.
    latest_generation: Generation,
    /// Whether the job has ended.
    pub has_ended: bool,
}

impl CheckpointRetention {
    /// Computes the checkpoints that `job` needs. Returns `None` if there is no such job or
    /// command.
    ///
    /// # Errors
    /// If one of its records cannot be read. Then nothing can be deleted.
    pub fn for_job(records: &Records, job: &Name) -> Result<Option<Self>, RecordError> {
        // Use a clone, so that `check_archive_reads` below reports only this function's reads.
        let records = &records.clone();
        let workload = match records.read::<Workload<WorkloadSpec>>(KIND_JOB, job.as_str())? {
            None => records.read(KIND_COMMAND, job.as_str())?,
            workload => workload,
        };
        let Some((_, Workload::<WorkloadSpec> { name, spec, status, .. })) = workload else {
            return Ok(None);
        };

        let is_job = matches!(spec, WorkloadSpec::Job(_));
        let closed_through = Generation(oldest_open_generation(&spec, &status).0.saturating_sub(1));

        let mut recorded_checkpoints = BTreeMap::new();
        let mut intact_checkpoints = BTreeSet::new();
        let manifest_entry = |checkpoint: &CheckpointInfo| {
            (
                (checkpoint.step, checkpoint.generation),
                (checkpoint.manifest_key.clone(), checkpoint.manifest_digest.clone()),
            )
        };
        for (key, _) in records.list(KIND_CHECKPOINT, &format!("{job}/")) {
            if let Some((_, CheckpointRecord { fact, damage_reason, .. })) =
                records.read(KIND_CHECKPOINT, &key.id)?
            {
                recorded_checkpoints.extend([manifest_entry(&fact)]);
                if damage_reason.is_none() {
                    intact_checkpoints.insert((fact.step, fact.generation));
                }
            }
        }

        recorded_checkpoints.extend(status.checkpoint.as_ref().map(manifest_entry));
        intact_checkpoints
            .extend(status.checkpoint.map(|checkpoint| (checkpoint.step, checkpoint.generation)));
        let keep_count = checkpoint_policy(&spec).keep.get() as usize;
        let oldest_retained = intact_checkpoints.iter().rev().take(keep_count).next_back().copied();
        let newest_intact = intact_checkpoints.last().copied();
        let latest_generation = status.generation;

        let mut model_folders: BTreeSet<String> =
            status.model.map(|model| model.key).into_iter().collect();
        // Listing a name's model versions can be expensive. Skip it if no generation is closed, or
        // if there was only one generation and the status already names its model.
        let may_have_other_models = is_job
            && closed_through
                > Generation(u64::from(latest_generation.0 == 1 && !model_folders.is_empty()));
        let versions = may_have_other_models.then(|| records.list(KIND_MODEL, &format!("{name}:")));
        for (key, _) in versions.into_iter().flatten() {
            let model_version =
                records.read(KIND_MODEL, &key.id)?.map(|(_, it)| model::to_flat_record(&it));
            model_folders.extend(
                model_version.filter(|model| model.job == *job).map(|model| model.fact.key),
            );
        }
        if may_have_other_models {
            // This path must match `store::keys::models`.
            let shared_folders = model::shared::folders(records, &format!("jobs/{job}/model/"));
            model_folders.extend(shared_folders.into_iter().map(|(folder, _)| folder));
        }

        records
            .check_archive_reads()
            .map_err(|error| error.into_record_error(KIND_JOB, job.as_str()))?;
        let model_folders = is_job.then_some(model_folders);
        let has_ended = status.phase.is_terminal();
        Ok(Some(Self {
            recorded_checkpoints,
            newest_intact,
            oldest_retained,
            model_folders,
            closed_through,
            latest_generation,
            has_ended,
        }))
    }

    /// Returns the key and digest of each recorded manifest.
    pub fn manifests(&self) -> impl Iterator<Item = (&str, &str)> {
        self.recorded_checkpoints.values().map(|(key, digest)| (key.as_str(), digest.as_str()))
    }

    /// Returns whether the model that `generation` wrote to `folder` can be deleted.
    pub fn can_delete_model(&self, folder: &str, generation: Generation) -> bool {
        generation <= self.closed_through
            && self.model_folders.as_ref().is_some_and(|it| !it.contains(folder))
    }

    /// Returns whether a stored checkpoint can be deleted. `is_complete` means that it has a
    /// manifest. `exited_generation` is a generation whose ranks have all exited (see
    /// [`crate::Effect::CollectGarbage`]).
    pub fn can_delete_checkpoint(
        &self,
        step: Step,
        generation: Generation,
        is_complete: bool,
        exited_generation: Option<Generation>,
    ) -> bool {
        if self.recorded_checkpoints.contains_key(&(step, generation))
            || generation > self.latest_generation
        {
            return false;
        }

        let is_before = |checkpoint: Option<&(Step, Generation)>| {
            checkpoint.is_some_and(|(checkpoint_step, _)| step < *checkpoint_step)
        };
        // Checkpoints before the oldest retained one were recorded and then dropped.
        let is_dropped = is_before(self.oldest_retained.as_ref());
        // Once a generation's ranks have exited, its checkpoint can still be recorded only if it is
        // complete and not older than the newest intact one.
        let is_left_over = exited_generation
            .is_some_and(|exited_generation| generation <= exited_generation)
            && (!is_complete || is_before(self.newest_intact.as_ref()));
        generation <= self.closed_through || is_dropped || is_left_over
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;

    #[test]
    fn best_steps_follow_the_mode_and_prefer_older_on_ties() {
        let values = [(10, 3.0), (20, 1.0), (30, f64::NAN), (40, 1.0), (50, 2.0), (60, 3.0)];
        let steps = |mode, count| {
            let count = NonZeroU32::new(count).expect("not zero");
            let policy = KeepBest { metric: "validation:loss".into(), mode, count };
            let selected_steps =
                select_best_steps(&policy, values.map(|(step, value)| (Step(step), value)));
            selected_steps.into_iter().map(|step| step.0).collect::<Vec<u64>>()
        };

        assert_eq!(steps(BestMode::Min, 1), [20]);
        assert_eq!(steps(BestMode::Min, 2), [20, 40]);
        assert_eq!(steps(BestMode::Min, 3), [20, 40, 50]);
        assert_eq!(steps(BestMode::Max, 1), [10]);
        assert_eq!(steps(BestMode::Max, 3), [10, 50, 60]);
        assert_eq!(steps(BestMode::Max, 99), [10, 20, 40, 50, 60]);
    }
}
