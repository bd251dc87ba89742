//! The simulated object store's checkpoints, and the leader's background work on stored files.

use std::collections::{BTreeSet, VecDeque};

use api::ids::{Generation, Name, Step};
use api::protocol::events::CheckpointInfo;
use api::records::{CheckpointRecord, KIND_CHECKPOINT};
use coordinator_core::{CheckpointRetention, LeaderInput, RecordKey, Records};

use super::World;

#[derive(Default)]
pub struct SimulatedStore {
    /// Whether the store is unavailable. Everything that needs it then waits, except for claims,
    /// which time out.
    pub is_down: bool,
    /// The names that the current leader wants to claim for the children of records.
    pub pending_claims: Vec<Name>,
    /// Each checkpoint's job, generation and step, and whether it is complete.
    checkpoints: BTreeSet<(Name, Generation, u64, bool)>,
    /// The leader's pending searches for checkpoints.
    pub searches: VecDeque<(Name, Generation, Option<Step>)>,
    /// The job generations for which the leader has requested a hang diagnosis.
    pub diagnoses: VecDeque<(Name, Generation)>,
    /// Pending garbage collections, as `(job, exited generation, stale records)`. Stale records
    /// date from the time of the request, and simulate a partitioned leader.
    collections: VecDeque<(Name, Option<Generation>, Option<Records>)>,
}

impl SimulatedStore {
    pub fn write_checkpoint(
        &mut self,
        job: &Name,
        generation: Generation,
        step: u64,
        is_complete: bool,
    ) -> CheckpointInfo {
        self.checkpoints.insert((job.clone(), generation, step, is_complete));
        checkpoint_info(job, generation, step)
    }

    pub fn has_checkpoint(&self, job: &Name, checkpoint: &CheckpointInfo) -> bool {
        self.checkpoints.contains(&(job.clone(), checkpoint.generation, checkpoint.step.0, true))
    }
}

fn checkpoint_info(job: &Name, generation: Generation, step: u64) -> CheckpointInfo {
    // An arbitrary loss that goes up and down with the step.
    let metrics = [("validation:loss".into(), (step * 7 % 5) as f64)].into();
    CheckpointInfo {
        metrics,
        ..crate::support::test_checkpoint(job.as_str(), generation, step, "aa")
    }
}

impl World {
    pub(super) fn run_checkpoint_search(&mut self) {
        if self.store.is_down {
            return;
        }

        let Some((job, generation, after)) = self.store.searches.pop_front() else { return };
        let found_checkpoints = self.store.checkpoints.iter().filter(
            |(name, written_generation, step, is_complete)| {
                let is_new = after.is_none_or(|after| *step > after.0);
                *is_complete && *name == job && *written_generation == generation && is_new
            },
        );
        let found_checkpoints = found_checkpoints
            .map(|(name, written_generation, step, _)| {
                checkpoint_info(name, *written_generation, *step)
            })
            .collect();
        self.feed(LeaderInput::Adopted { job, generation, checkpoints: found_checkpoints });
    }

    pub(super) fn schedule_garbage_collection(
        &mut self,
        job: Name,
        exited_generation: Option<Generation>,
    ) {
        let stale_records = self.rng.one_in(2).then(|| self.harness.records.clone());
        self.store.collections.push_back((job, exited_generation, stale_records));
    }

    /// Runs one pending garbage collection, and asserts that every recorded checkpoint survives it.
    pub(super) fn collect_garbage(&mut self) {
        if !self.commits.is_immediate() || self.store.is_down {
            return;
        }

        let Some((job, exited_generation, stale_records)) = self.store.collections.pop_front()
        else {
            return;
        };
        let records = &self.harness.records;
        let checkpoints = &mut self.store.checkpoints;
        let retention =
            CheckpointRetention::for_job(stale_records.as_ref().unwrap_or(records), &job)
                .expect("readable");
        let Some(retention) = retention else { return };

        let deleted = checkpoints.extract_if(.., |(name, generation, step, is_complete)| {
            *name == job
                && retention.can_delete_checkpoint(
                    Step(*step),
                    *generation,
                    *is_complete,
                    exited_generation,
                )
        });
        self.coverage.add("collected", deleted.count() as u64);

        for (key, stored_record) in records.list(KIND_CHECKPOINT, &format!("{job}/")) {
            let record: CheckpointRecord =
                serde_json::from_slice(&stored_record.json).expect("readable");
            assert!(self.store.has_checkpoint(&job, &record.fact), "`{key}` was collected");
        }
    }

    /// Deletes a record's files, and asserts that the record was deleted first.
    pub(super) fn delete_files(
        &mut self,
        owner: &RecordKey,
        workload: &Name,
        model_key: Option<&str>,
    ) {
        assert!(self.audit.mirror.get(owner).is_none(), "the files of `{owner}` are deleted");
        if model_key.is_none() {
            let is_used = self.audit.mirror.workload(workload).is_some();
            assert!(!is_used, "`{owner}` deletes the files of the workload `{workload}`");
            self.store.checkpoints.retain(|(job, ..)| job != workload);
        }
    }
}
