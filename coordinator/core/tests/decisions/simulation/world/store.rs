//! The simulated object store's checkpoints, and the leader's background work on stored files.

use std::collections::{BTreeSet, VecDeque};

use api::ids::{Generation, Name, Step};
use api::protocol::events::CheckpointFact;
use api::records::{CheckpointRecord, KIND_CHECKPOINT};
use coordinator_core::{Input, RecordKey, Records, Retention};

use super::World;

#[derive(Default)]
pub struct Store {
    /// Each checkpoint's job, generation and step, and whether it is complete.
    checkpoints: BTreeSet<(Name, Generation, u64, bool)>,
    /// The leader's pending searches for checkpoints.
    pub searches: VecDeque<(Name, Generation, Option<Step>)>,
    /// The gangs whose flight logs the leader has requested.
    pub diagnoses: VecDeque<(Name, Generation)>,
    /// Pending garbage collections. Some use the records from the time of the request, as a
    /// partitioned leader would.
    collections: VecDeque<(Name, Option<Generation>, Option<Records>)>,
}

impl Store {
    pub fn write(
        &mut self,
        job: &Name,
        generation: Generation,
        step: u64,
        is_complete: bool,
    ) -> CheckpointFact {
        self.checkpoints.insert((job.clone(), generation, step, is_complete));
        fact(job, generation, step)
    }

    pub fn has(&self, job: &Name, fact: &CheckpointFact) -> bool {
        self.checkpoints.contains(&(job.clone(), fact.generation, fact.step.0, true))
    }
}

fn fact(job: &Name, generation: Generation, step: u64) -> CheckpointFact {
    let metrics = [("validation:loss".into(), (step * 7 % 5) as f64)].into();
    CheckpointFact { metrics, ..crate::support::fact(job.as_str(), generation, step, "aa") }
}

impl World {
    pub(super) fn adopt(&mut self) {
        let Some((job, generation, after)) = self.store.searches.pop_front() else { return };
        let facts = self.store.checkpoints.iter().filter(|(name, written, step, is_complete)| {
            let is_new = after.is_none_or(|after| *step > after.0);
            *is_complete && *name == job && *written == generation && is_new
        });
        let facts = facts.map(|(name, written, step, _)| fact(name, *written, *step)).collect();
        self.feed(Input::Adopted { job, generation, facts });
    }

    pub(super) fn plan_collection(&mut self, job: Name, ended: Option<Generation>) {
        let old = self.dice.one_in(2).then(|| self.shell.records.clone());
        self.store.collections.push_back((job, ended, old));
    }

    /// Runs one pending garbage collection, and asserts that every recorded checkpoint survives it.
    pub(super) fn collect_garbage(&mut self) {
        if !self.commits.are_done() {
            return;
        }

        let Some((job, ended, old)) = self.store.collections.pop_front() else { return };
        let (records, all) = (&self.shell.records, &mut self.store.checkpoints);
        let retention = Retention::of(old.as_ref().unwrap_or(records), &job).expect("readable");
        let Some(retention) = retention else { return };

        let gone = all.extract_if(.., |(name, generation, step, is_complete)| {
            *name == job && retention.may_go(Step(*step), *generation, *is_complete, ended)
        });
        self.reach.add("collected", gone.count() as u64);

        for (key, found) in records.list(KIND_CHECKPOINT, &format!("{job}/")) {
            let record: CheckpointRecord = serde_json::from_slice(&found.json).expect("readable");
            assert!(self.store.has(&job, &record.fact), "`{key}` was collected");
        }
    }

    /// Files are deleted only after their record.
    pub(super) fn delete_files(&mut self, owner: &RecordKey, workload: &Name, key: Option<&str>) {
        assert!(self.audit.book.get(owner).is_none(), "the files of `{owner}` are deleted");
        if key.is_none() {
            let is_used = self.audit.book.workload(workload).is_some();
            assert!(!is_used, "`{owner}` deletes the files of the workload `{workload}`");
            self.store.checkpoints.retain(|(job, ..)| job != workload);
        }
    }
}
