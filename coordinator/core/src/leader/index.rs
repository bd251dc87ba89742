//! The leader's in-memory index of unfinished workloads: training jobs, commands (user programs)
//! and endpoint replicas.
//!
//! A new leader builds the index from the records. From then on it is the only writer, so its own
//! writes keep the index current. A workload's gang is the group of tasks that are scheduled
//! together, and each placement of it is a new generation.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use api::ids::{Generation, Name, TaskId};
use api::job::{Determinism, JobSpec, RecoveryPolicy};
use api::protocol::events::ModelArtifact;
use api::records::{self, JobStatus, Phase, Placement, ProcessMode};
use api::spec::WorkloadSpec;
use api::spec::command::CommandSpec;

use super::resource_request::ResourceRequest;
use crate::kinds::publish::is_unpublished;
use crate::records::Records;
use crate::transaction::RecordKey;

/// A cheaply cloneable handle to a workload of any kind.
#[derive(Clone, Debug)]
pub(super) struct Workload(Arc<WorkloadInner>);

/// A workload record, with cached values that every scheduling cycle needs.
#[derive(Debug)]
struct WorkloadInner {
    record: records::Workload<WorkloadSpec>,
    digest: u64,
    resource_request: OnceLock<ResourceRequest>,
}

impl Deref for Workload {
    type Target = records::Workload<WorkloadSpec>;
    fn deref(&self) -> &Self::Target {
        &self.0.record
    }
}

impl From<records::Workload<WorkloadSpec>> for Workload {
    fn from(record: records::Workload<WorkloadSpec>) -> Self {
        let status = &record.status;
        let identity = format!("{} {} {}", record.id, status.submitted_ms, status.generation.0);
        let hash = blake3::hash(identity.as_bytes());
        // Use 48 bits, which every JSON parser can represent exactly.
        let digest =
            hash.as_bytes()[..6].iter().fold(0, |value, byte| value << 8 | u64::from(*byte));
        Self(Arc::new(WorkloadInner { record, digest, resource_request: OnceLock::new() }))
    }
}

impl Workload {
    /// Builds the workload that `spec` would create. `model` is the model that it serves, if any.
    pub(super) fn from_spec(spec: &WorkloadSpec, model: Option<&ModelArtifact>) -> Self {
        let name = spec.name();
        let status = JobStatus { model: model.cloned(), ..JobStatus::default() };
        Self::from(records::Record::from_parts(name.clone(), name.clone(), spec.clone(), status))
    }

    /// Returns a copy of the record for modification.
    pub(super) fn to_record(&self) -> records::Workload<WorkloadSpec> {
        self.0.record.clone()
    }

    /// Returns the resources that each task needs from its host.
    pub(super) fn resource_request(&self) -> &ResourceRequest {
        self.0.resource_request.get_or_init(|| self.compute_resource_request())
    }

    /// Returns an opaque ID for this workload's current generation. Other workloads' records use it
    /// to refer to this workload without revealing its name.
    pub(super) fn digest(&self) -> u64 {
        self.0.digest
    }

    pub(super) fn key(&self) -> RecordKey {
        RecordKey::new(self.spec.kind(), self.id.as_str())
    }

    pub(super) fn phase(&self) -> Phase {
        self.status.phase
    }

    pub(super) fn generation(&self) -> Generation {
        self.status.generation
    }

    pub(super) fn gang(&self) -> &[Placement] {
        &self.status.gang
    }

    /// Returns whether the workload has tasks or placements.
    pub(super) fn is_placed(&self) -> bool {
        self.phase().is_active() || self.phase() == Phase::Queued && !self.gang().is_empty()
    }

    /// Returns the ID of the task at a placement in the current gang.
    pub(super) fn task_id(&self, placement: &Placement) -> TaskId {
        placement.task(&self.id, self.generation())
    }

    /// Returns the placement of `task` if it is part of the current gang and assigned to `worker`.
    pub(super) fn placement_of(&self, worker: &Name, task: &TaskId) -> Option<&Placement> {
        self.gang()
            .iter()
            .find(|placement| placement.worker == *worker && self.task_id(placement) == *task)
    }

    /// Returns whether the final publication of the workload's outputs is still pending.
    pub(super) fn has_results_to_publish(&self) -> bool {
        is_unpublished(self.spec.outputs(), &self.status)
    }

    /// Returns a job view if this is a training job, or a command whose processes are training
    /// ranks.
    pub(super) fn as_job(&self) -> Option<Job<'_>> {
        let spec = match &self.spec {
            WorkloadSpec::Job(spec) => Some(spec),
            WorkloadSpec::Command(_) if self.status.process_mode == ProcessMode::Ranks => None,
            _ => return None,
        };
        Some(Job { workload: self, spec })
    }

    /// Returns whether this workload is a training job that runs a built-in algorithm.
    pub(super) fn is_built_in_job(&self) -> bool {
        matches!(self.spec, WorkloadSpec::Job(_))
    }

    pub(super) fn recovery(&self) -> &RecoveryPolicy {
        match &self.spec {
            WorkloadSpec::Job(spec) => &spec.recovery,
            WorkloadSpec::Command(CommandSpec { recovery: Some(recovery), .. }) => recovery,
            _ => &CommandSpec::DEFAULT_RECOVERY,
        }
    }

    /// Returns whether the store may hold leader-tracked checkpoints for this workload.
    pub(super) fn has_checkpoints(&self) -> bool {
        matches!(self.spec, WorkloadSpec::Job(_))
            || self.status.process_mode != ProcessMode::Plain
            || self.status.checkpoint.is_some()
    }
}

/// A workload whose tasks are ranks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Job<'a> {
    workload: &'a Workload,
    /// `None` if the workload is a command.
    pub(super) spec: Option<&'a JobSpec>,
}

impl Job<'_> {
    /// Returns whether the ranks run user code rather than a built-in algorithm.
    pub(super) fn is_user_program(&self) -> bool {
        self.spec.is_none()
    }

    /// Returns whether all ranks must compute bit-identical results, which is checked by comparing
    /// their numeric fingerprints.
    pub(super) fn is_strictly_deterministic(&self) -> bool {
        self.spec.is_some_and(|spec| spec.parallel.determinism == Determinism::Strict)
    }

    /// Returns whether the ranks have written the final model and only need to exit. Always false
    /// for user code, which may save a model at any time.
    pub(super) fn has_finished_training(&self) -> bool {
        !self.is_user_program() && self.status.model.is_some()
    }
}

impl Deref for Job<'_> {
    type Target = Workload;
    fn deref(&self) -> &Workload {
        self.workload
    }
}

/// Queued workloads, ordered by descending priority and then by submission time.
type ProjectQueue = BTreeMap<(Reverse<i32>, u64, Name), Workload>;

#[derive(Debug, Default)]
pub(super) struct WorkloadIndex {
    live: BTreeMap<Name, Workload>,
    /// Workloads that have tasks or placements.
    placed: BTreeMap<Name, Workload>,
    /// Placed workloads that are endpoint replicas.
    endpoints: BTreeSet<Name>,
    /// Placed workloads with more than their minimum number of tasks.
    above_min_size: BTreeSet<Name>,
    /// Placed workloads that have a negative priority, have overtaken queued workloads, or are
    /// already being preempted.
    preemption_candidates: BTreeSet<Name>,
    /// Workloads waiting for slots, by project.
    project_queues: BTreeMap<String, ProjectQueue>,
    /// Workloads, including finished ones, that had unpublished results when the index was built.
    unpublished: Vec<RecordKey>,
    read_error: Option<String>,
}

impl WorkloadIndex {
    pub(super) fn new(records: &Records) -> Self {
        let mut index = Self::default();
        for (key, entry) in WorkloadSpec::KINDS.iter().flat_map(|kind| records.list_live(kind, ""))
        {
            match serde_json::from_slice::<records::Workload<WorkloadSpec>>(&entry.json) {
                Ok(record) => {
                    let workload = Workload::from(record);
                    index
                        .unpublished
                        .extend(workload.has_results_to_publish().then(|| workload.key()));
                    index.upsert(workload);
                }
                Err(error) => {
                    index.read_error = Some(format!("cannot read record `{key}`: {error}"))
                }
            }
        }
        index
    }

    /// Indexes a workload record that is about to be committed. If the commit fails, the whole
    /// leader is dropped.
    pub(super) fn upsert(&mut self, workload: Workload) {
        let status = &workload.status;
        let priority = workload.priority();
        let key = (Reverse(priority), status.submitted_ms, workload.id.clone());
        let queue = self.project_queues.entry(workload.project().to_owned()).or_default();
        match workload.phase() {
            Phase::Queued => queue.insert(key, workload.clone()),
            _ => queue.remove(&key),
        };
        if queue.is_empty() {
            self.project_queues.remove(workload.project());
        }

        let is_preemption_candidate = priority < 0
            || !status.overtaken_workloads.is_empty()
            || status.preemption_reason.is_some();
        match is_preemption_candidate && workload.is_placed() {
            true => self.preemption_candidates.insert(workload.id.clone()),
            false => self.preemption_candidates.remove(&workload.id),
        };
        match workload.gang().len() > workload.task_count_range().0 as usize && workload.is_placed()
        {
            true => self.above_min_size.insert(workload.id.clone()),
            false => self.above_min_size.remove(&workload.id),
        };

        if workload.is_placed() {
            self.placed.insert(workload.id.clone(), workload.clone());
            if let WorkloadSpec::Replicas(_) = workload.spec {
                self.endpoints.insert(workload.id.clone());
            }
        } else {
            self.placed.remove(&workload.id);
            self.endpoints.remove(&workload.id);
        }

        if workload.phase().is_terminal() {
            self.live.remove(&workload.id);
        } else {
            self.live.insert(workload.id.clone(), workload);
        }
    }

    pub(super) fn take_unpublished(&mut self) -> Vec<RecordKey> {
        std::mem::take(&mut self.unpublished)
    }

    pub(super) fn get(&self, id: &Name) -> Option<&Workload> {
        self.live.get(id)
    }

    pub(super) fn live(&self) -> impl Iterator<Item = &Workload> {
        self.live.values()
    }

    /// Returns the workloads that have a gang, or tasks left from a previous one.
    pub(super) fn placed(&self) -> impl Iterator<Item = &Workload> {
        self.placed.values()
    }

    /// Returns whether `id` is a placed workload of endpoint replicas.
    pub(super) fn is_endpoint(&self, id: &Name) -> bool {
        self.endpoints.contains(id)
    }

    /// Returns the workloads whose tasks are running or about to run.
    pub(super) fn active(&self) -> impl Iterator<Item = &Workload> {
        self.placed().filter(|workload| workload.phase().is_active())
    }

    /// Returns the placed workloads with more than their minimum number of tasks.
    pub(super) fn above_min_size(&self) -> impl Iterator<Item = &Workload> {
        self.above_min_size.iter().filter_map(|id| self.placed.get(id))
    }

    pub(super) fn has_preemption_candidates(&self) -> bool {
        !self.preemption_candidates.is_empty()
    }

    /// Returns all workloads that are waiting for slots.
    pub(super) fn queued(&self) -> impl Iterator<Item = &Workload> {
        self.project_queues.values().flat_map(BTreeMap::values)
    }

    /// Returns each non-empty project queue, with its workloads in order.
    pub(super) fn project_queues(
        &self,
    ) -> impl Iterator<Item = (&str, impl Iterator<Item = &Workload>)> {
        self.project_queues.iter().map(|(project, queue)| (project.as_str(), queue.values()))
    }

    pub(super) fn len(&self) -> usize {
        self.live.len()
    }

    /// Returns the error for a record that this binary cannot parse, if any.
    pub(super) fn read_error(&self) -> Option<&str> {
        self.read_error.as_deref()
    }
}
