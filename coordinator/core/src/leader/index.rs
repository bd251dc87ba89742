//! The workloads that have not ended.
//!
//! A new leader reads them from the records. After that its own writes keep the index up to date: it is the
//! only writer while it leads.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use api::ids::{Generation, Name, TaskId};
use api::job::{Determinism, JobSpec, Recovery};
use api::records::{self, Phase, Placement, Processes};
use api::spec::Spec;
use api::spec::command::CommandSpec;

use super::asks::Asks;
use crate::kinds::publish::is_unpublished;
use crate::records::Records;
use crate::transaction::RecordKey;

/// A workload of any kind; a clone shares it.
#[derive(Clone, Debug)]
pub(super) struct Workload(Arc<Shared>);

/// A record, and what each scheduling cycle would compute from it again.
#[derive(Debug)]
struct Shared {
    record: records::Workload<Spec>,
    digest: u64,
    asks: OnceLock<Asks>,
}

impl Deref for Workload {
    type Target = records::Workload<Spec>;
    fn deref(&self) -> &Self::Target {
        &self.0.record
    }
}

impl From<records::Workload<Spec>> for Workload {
    fn from(record: records::Workload<Spec>) -> Self {
        let status = &record.status;
        let text = format!("{} {} {}", record.id, status.submitted_ms, status.generation.0);
        let hash = blake3::hash(text.as_bytes());
        // Six bytes are a number that every reader of JSON keeps whole.
        let digest = hash.as_bytes()[..6].iter().fold(0, |all, byte| all << 8 | u64::from(*byte));
        Self(Arc::new(Shared { record, digest, asks: OnceLock::new() }))
    }
}

impl Workload {
    /// The record, to be changed.
    pub(super) fn to_record(&self) -> records::Workload<Spec> {
        self.0.record.clone()
    }

    /// What each of its tasks needs of its host.
    pub(super) fn asks(&self) -> &Asks {
        self.0.asks.get_or_init(|| self.read_asks())
    }

    /// Stands for its present generation in the records of others, which must not have its name.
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

    /// Whether it has tasks, or places for them.
    pub(super) fn is_placed(&self) -> bool {
        self.phase().is_active() || self.phase() == Phase::Queued && !self.gang().is_empty()
    }

    /// The task of a place of the current gang.
    pub(super) fn task(&self, place: &Placement) -> TaskId {
        place.task(&self.id, self.generation())
    }

    /// The place of a task of this worker in the current gang, if it has one.
    pub(super) fn place_of(&self, worker: &Name, task: &TaskId) -> Option<&Placement> {
        self.gang().iter().find(|place| place.worker == *worker && self.task(place) == *task)
    }

    /// Whether it has outputs whose last publication has not ended.
    pub(super) fn has_results_to_publish(&self) -> bool {
        is_unpublished(self.spec.outputs(), &self.status)
    }

    /// The gang of ranks, if it is a training job or a command whose processes are ranks.
    pub(super) fn job(&self) -> Option<Job<'_>> {
        let spec = match &self.spec {
            Spec::Job(spec) => Some(spec),
            Spec::Command(_) if self.status.processes == Processes::Ranks => None,
            _ => return None,
        };
        Some(Job { workload: self, spec })
    }

    /// Whether the store may have checkpoints of it that the leader keeps records of.
    pub(super) fn has_checkpoints(&self) -> bool {
        matches!(self.spec, Spec::Job(_))
            || self.status.processes != Processes::Plain
            || self.status.checkpoint.is_some()
    }
}

/// A workload whose tasks are ranks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Job<'a> {
    workload: &'a Workload,
    /// Absent: it is a command.
    pub(super) spec: Option<&'a JobSpec>,
}

impl Job<'_> {
    /// Whether its ranks run a user's program.
    pub(super) fn is_program(&self) -> bool {
        self.spec.is_none()
    }

    pub(super) fn recovery(&self) -> &Recovery {
        match &self.workload.spec {
            Spec::Job(spec) => &spec.recovery,
            Spec::Command(CommandSpec { recovery: Some(recovery), .. }) => recovery,
            _ => &CommandSpec::USUAL_RECOVERY,
        }
    }

    /// Whether all its ranks must have one numeric fingerprint.
    pub(super) fn is_strict(&self) -> bool {
        self.spec.is_some_and(|spec| spec.parallel.determinism == Determinism::Strict)
    }

    /// Whether its ranks have written the model, and only have to end. A program may save one at any time.
    pub(super) fn has_finished(&self) -> bool {
        !self.is_program() && self.status.model.is_some()
    }
}

impl Deref for Job<'_> {
    type Target = Workload;
    fn deref(&self) -> &Workload {
        self.workload
    }
}

/// Queued workloads by their priority, and then in the order in which they were submitted.
type Queue = BTreeMap<(Reverse<i32>, u64, Name), Workload>;

#[derive(Debug, Default)]
pub(super) struct Index {
    live: BTreeMap<Name, Workload>,
    /// Workloads with tasks, or with places for them.
    placed: BTreeMap<Name, Workload>,
    /// The endpoints among them.
    endpoints: BTreeSet<Name>,
    /// Those among them with more tasks than they need.
    grown: BTreeSet<Name>,
    /// Those among them that give way to some workload of the usual priority, or have been preempted.
    yielding: BTreeSet<Name>,
    /// Those that wait for slots, by their projects.
    queues: BTreeMap<String, Queue>,
    /// The workloads that had results to publish when the records were read, also those that had ended.
    unpublished: Vec<RecordKey>,
    unreadable: Option<String>,
}

impl Index {
    pub(super) fn new(records: &Records) -> Self {
        let mut index = Self::default();
        for (key, found) in Spec::KINDS.iter().flat_map(|kind| records.live(kind, "")) {
            match serde_json::from_slice::<records::Workload<Spec>>(&found.json) {
                Ok(record) => {
                    let found = Workload::from(record);
                    index.unpublished.extend(found.has_results_to_publish().then(|| found.key()));
                    index.set(found);
                }
                Err(error) => {
                    index.unreadable = Some(format!("cannot read record `{key}`: {error}"))
                }
            }
        }
        index
    }

    /// Notes a workload as it is about to be recorded. If that fails, the leader is dropped.
    pub(super) fn set(&mut self, workload: Workload) {
        let (status, priority) = (&workload.status, workload.priority());
        let key = (Reverse(priority), status.submitted_ms, workload.id.clone());
        let queue = self.queues.entry(workload.project().to_owned()).or_default();
        match workload.phase() {
            Phase::Queued => queue.insert(key, workload.clone()),
            _ => queue.remove(&key),
        };
        if queue.is_empty() {
            self.queues.remove(workload.project());
        }
        let yields = priority < 0 || !status.overtook.is_empty() || status.preempted.is_some();
        match yields && workload.is_placed() {
            true => self.yielding.insert(workload.id.clone()),
            false => self.yielding.remove(&workload.id),
        };
        match workload.gang().len() > workload.tasks().0 as usize && workload.is_placed() {
            true => self.grown.insert(workload.id.clone()),
            false => self.grown.remove(&workload.id),
        };
        if workload.is_placed() {
            self.placed.insert(workload.id.clone(), workload.clone());
            if let Spec::Replicas(_) = workload.spec {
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

    /// Those that have a gang, or tasks of a former one.
    pub(super) fn placed(&self) -> impl Iterator<Item = &Workload> {
        self.placed.values()
    }

    /// Whether it is an endpoint that has a gang.
    pub(super) fn is_endpoint(&self, id: &Name) -> bool {
        self.endpoints.contains(id)
    }

    /// Those whose tasks run or are about to.
    pub(super) fn active(&self) -> impl Iterator<Item = &Workload> {
        self.placed().filter(|workload| workload.phase().is_active())
    }

    /// Those that are placed with more tasks than they need.
    pub(super) fn grown(&self) -> impl Iterator<Item = &Workload> {
        self.grown.iter().filter_map(|id| self.placed.get(id))
    }

    pub(super) fn has_yielding(&self) -> bool {
        !self.yielding.is_empty()
    }

    /// Those that wait for slots.
    pub(super) fn queue(&self) -> impl Iterator<Item = &Workload> {
        self.queues.values().flat_map(BTreeMap::values)
    }

    /// The same for each project that has some, in the project's own order.
    pub(super) fn queues(&self) -> impl Iterator<Item = (&str, impl Iterator<Item = &Workload>)> {
        self.queues.iter().map(|(project, queue)| (project.as_str(), queue.values()))
    }

    pub(super) fn len(&self) -> usize {
        self.live.len()
    }

    /// A record that this binary cannot read, if any.
    pub(super) fn unreadable(&self) -> Option<&str> {
        self.unreadable.as_deref()
    }
}
