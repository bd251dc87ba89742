//! The records of jobs, checkpoints, models and endpoints in the transaction log.
//!
//! Records are stored as JSON. Every status field has a default, so that records from older
//! versions can still be read.
//!
//! A workload's *gang* is its current group of processes, and each new gang is a *generation*.

pub(crate) mod checkpoint;
mod envelope;
pub(crate) mod phase;
mod setup;
mod timeline;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

pub use self::checkpoint::CheckpointFact;
pub use self::envelope::{
    AnyRecord, DEFAULT_PROJECT, Desired, Record, Reference, place, project_name, stored_project,
};
pub use self::phase::Phase;
pub use self::setup::{FailedSetup, SetupAttempts};
pub use self::timeline::{Incident, Timeline};
use crate::cost::Cost;
use crate::data_report::ChannelReport;
use crate::ids::{Generation, ModelId, Name, Rank, Step, TaskId};
use crate::job::JobSpec;
pub use crate::job::KIND_JOB;
use crate::price::{HostPrice, SlotRate};
use crate::protocol::exit_cause::ExitCause;
use crate::provenance::Provenance;
use crate::queue::Cause;
use crate::resources::{HostResources, Instance};
use crate::rules::{Mark, RuleState, Rules, Verdict};
use crate::spec::buckets::Published;
use crate::spec::limit::{Limit, Resumed};
use crate::spec::model::ModelFact;
use crate::spec::serving::Serving;
use crate::spec::transform::Progress;
use crate::tracking::Tracking;

/// Kind of [`CheckpointRecord`]s; the id is `<job>/<step, 12 digits>`.
pub const KIND_CHECKPOINT: &str = "checkpoint";
/// Kind of the records of models; the key is a [`ModelId`] with its version.
pub const KIND_MODEL: &str = "model";
/// Kind of [`ReplicasRecord`]s; the key is the workload's id.
pub const KIND_REPLICAS: &str = "replicas";
/// Kind of the records that own replicas; the id is the name. Releases up to 2e51e9c used this kind
/// for the replicas themselves.
pub const KIND_ENDPOINT: &str = "endpoint";
/// Kind of [`NameRecord`]s; the key is `<kind>/<name>`.
pub const KIND_NAME: &str = "name";
/// Kind of [`DrainRecord`]s; the id is the worker's name.
pub const KIND_DRAIN: &str = "drain";
/// Used for workers in responses. Workers have no record.
pub const KIND_WORKER: &str = "worker";
/// Used in requests for a workload of any kind; no record has it.
pub const KIND_WORKLOAD: &str = "workload";

/// Returns the user-facing name of a record kind.
pub fn noun(kind: &str) -> &str {
    if kind == KIND_REPLICAS { KIND_ENDPOINT } else { kind }
}

/// The worker and the process of one rank.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The rank (train) or replica (serve).
    pub rank: Rank,
    /// The worker that runs the process.
    pub worker: Name,
    /// The generation and rank that the process started as, or `None` for the current ones. A
    /// process that continues in a later generation keeps its task id, even if its rank changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_as: Option<StartedAs>,
    /// Number of the process among the workload's processes on the same worker. It selects the device
    /// and never changes.
    #[serde(default)]
    pub local_rank: u32,
    /// The ids of the process's GPUs. Only a replica that replaces it may share them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gpus: Vec<u32>,
    /// An address at which this process of a command may listen. No other process gets its port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    /// The model that a replica serves. The endpoint's current model may be a newer one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<ModelId>,
    /// The instance type that a replica was started for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The settings that a replica was started with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serving: Option<Box<Serving>>,
}

/// The generation and rank that a process was started as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartedAs {
    /// The generation.
    pub generation: Generation,
    /// The rank in it.
    pub rank: Rank,
}

impl Placement {
    /// Creates the placement of a new process.
    pub fn new(rank: Rank, worker: Name, local_rank: u32) -> Self {
        Self {
            rank,
            worker,
            started_as: None,
            local_rank,
            gpus: Vec::new(),
            address: None,
            model: None,
            instance: None,
            serving: None,
        }
    }

    /// Returns the process's task id. `generation` is the workload's current generation.
    pub fn task(&self, workload: &Name, generation: Generation) -> TaskId {
        let StartedAs { generation, rank } =
            self.started_as.unwrap_or(StartedAs { generation, rank: self.rank });
        TaskId { workload: workload.clone(), generation, rank }
    }
}

/// The first failure of a generation, without the failures of other ranks that followed from it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    /// The generation that failed.
    pub generation: Generation,
    /// The rank that failed first. `None` if a worker with several ranks was lost.
    pub rank: Option<Rank>,
    /// The worker of the rank.
    pub worker: Name,
    /// How the process ended.
    pub cause: ExitCause,
    /// Milliseconds since the Unix epoch, by the leader's clock.
    pub time_ms: u64,
}

/// Anything that runs on the cluster: a training job, the replicas of a model, a command.
pub type Workload<S> = Record<S, JobStatus, Name>;

impl JobRecord {
    /// Creates the record of a job whose name has not been used before.
    pub fn new(spec: JobSpec, status: JobStatus) -> Self {
        let (id, name, tags) = (spec.name.clone(), spec.name.clone(), spec.tags.clone());
        Self { tags, ..Self::of(id, name, spec, status) }
    }
}

/// A training job.
pub type JobRecord = Workload<JobSpec>;
/// The replicas of one variant of an endpoint.
pub type ReplicasRecord = Workload<ReplicasSpec>;

/// The newest use of a name, and the number of model versions under it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NameRecord {
    /// The id of the newest workload of this name, or of the run or experiment that has it.
    pub newest: String,
    /// Number of versions that a model of this name has had, including deleted ones.
    pub versions: u32,
}

/// Why a workload is waiting. This applies only until the workload's status gets a different
/// reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// The machine-readable cause.
    pub cause: Cause,
    /// The human-readable reason.
    pub reason: String,
}

impl JobStatus {
    /// Records what the workload is waiting for, and makes that its reason.
    pub fn wait_for(&mut self, wait: Wait) {
        self.reason.clone_from(&wait.reason);
        self.wait = Some(wait);
    }
}

/// How a command's processes interact with the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Processes {
    /// The processes are unaware of the cluster. If one is lost, all restart.
    #[default]
    Plain,
    /// The processes follow the same orders as a job's ranks.
    Ranks,
    /// The processes were ranks, and their training loop has ended.
    Released,
}

/// The status of a workload. Fields that only matter for training are empty for other workloads.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobStatus {
    /// The phase.
    pub phase: Phase,
    /// Why the workload is in this phase, in one sentence.
    pub reason: String,
    /// The cause of the wait, if `reason` is about waiting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait: Option<Wait>,
    /// Number of the current or last group of processes; 0 before the first.
    pub generation: Generation,
    /// The last generation that ran on another cluster, which has its logs and metrics. 0 unless
    /// the run was adopted.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub adopted_generation: Generation,
    /// The processes of the current generation. Once the workload is queued again or has ended,
    /// this holds the last generation's processes until they have all exited and their output is
    /// recorded.
    pub gang: Vec<Placement>,
    /// Ranks of the current generation that have completed while others still run.
    pub completed: Vec<Rank>,
    /// Failures since the job last made progress. Progress is a new checkpoint, or steps that the
    /// remaining ranks had in memory.
    pub failures: u32,
    /// How many of its `retries` a command has used. Progress does not give them back.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub retried: u32,
    /// The workers to avoid because setup failed there.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub setup: SetupAttempts,
    /// The mode of a command's processes in the current or last generation.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub processes: Processes,
    /// A user stopped the job while its ranks were not connected. They connect once more to write a
    /// checkpoint.
    #[serde(default)]
    pub stop_asked: bool,
    /// The error with which the job will fail as soon as its ranks have written a checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fails_with: Option<String>,
    /// Why the workload is being preempted. Set until its tasks have ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preempted: Option<String>,
    /// Number of times the workload was preempted.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub preemptions: u32,
    /// Digests of the queued workloads, possibly from other projects, that this one started ahead
    /// of. It yields to them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub overtook: BTreeSet<u64>,
    /// Number of generations after the first.
    pub restarts: u64,
    /// Number of restarts that continued from the ranks' in-memory state.
    pub regroups: u64,
    /// Number of spares started in the current generation, so that each gets its own task id.
    pub spares_started: u32,
    /// Number of different ranks or replicas so far.
    pub ranks_most: u32,
    /// Largest number of spares started in one generation. Their tasks and logs are numbered after
    /// the ranks.
    pub spares_most: u32,
    /// The highest step at which a generation started to train.
    pub furthest: Step,
    /// The last step that was reported before the record was written.
    pub reported: Step,
    /// How the workload's time was used.
    pub goodput: Goodput,
    /// The cost of the workload's ranks.
    pub cost: Cost,
    /// The price of a slot on each current worker.
    pub rates: BTreeMap<Name, SlotRate>,
    /// Time up to which `goodput` and `cost` are counted, in milliseconds since the Unix epoch.
    pub accounted_ms: Option<u64>,
    /// The most recent phase changes.
    pub history: Vec<Moment>,
    /// The most recent failures and checkpoints.
    #[serde(skip_serializing_if = "Timeline::is_empty")]
    pub timeline: Timeline,
    /// The ranks' report on each data channel.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data: Vec<ChannelReport>,
    /// Numeric fingerprint of the first ranks. With `determinism = "strict"`, only ranks with the same
    /// one can continue the job.
    pub fingerprint: Option<String>,
    /// The newest checkpoint.
    pub checkpoint: Option<CheckpointFact>,
    /// The last metrics that the processes reported.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, f64>,
    /// The metrics whose last value is NaN or infinite. These are not in `metrics`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub not_finite: crate::metrics::NotFinite,
    /// Why some metrics are not kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The verdict of each rule.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<Verdict>,
    /// The rule that stopped, or is stopping, the workload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopped_by: Option<String>,
    /// The metric milestones reached so far, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub marks: Vec<Mark>,
    /// The finished model.
    pub model: Option<ModelFact>,
    /// The version of the finished model in the registry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model_version: Option<u32>,
    /// Addresses of the replicas of an endpoint that accept requests.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub replicas: BTreeMap<Rank, SocketAddr>,
    /// The replicas whose workers have not connected to a new leader yet. They still get requests, but may be dead.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unconfirmed: BTreeSet<Rank>,
    /// Where the coordinators reach an app, from when its program is ready until it has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<SocketAddr>,
    /// The requests that replicas have reported, up to the last write of the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests: Option<u64>,
    /// The progress of each batch transform process in the current generation.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub progress: Vec<Progress>,
    /// The first failure of the last generation that failed.
    pub first_cause: Option<Failure>,
    /// Milliseconds since the Unix epoch.
    pub submitted_ms: u64,
    /// When the workload first ran.
    pub started_ms: Option<u64>,
    /// When the current generation started running. `None` if it is not running.
    pub running_since_ms: Option<u64>,
    /// Running time of earlier generations.
    pub elapsed_ms: u64,
    /// `elapsed_ms` when a user last resumed the job. Only later time counts for `stop.max_time`.
    pub elapsed_at_resume_ms: u64,
    /// `goodput.queued_ms` at the same time. Only later time counts for `stop.max_wait`.
    pub queued_at_resume_ms: u64,
    /// When a user last resumed a command that has time limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resumed: Option<Resumed>,
    /// The time limit that stopped, or is stopping, the workload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exceeded: Option<Limit>,
    /// When the workload ended.
    pub ended_ms: Option<u64>,
    /// The outcome of publishing a command's outputs after it ended. `None` if that is still to
    /// come, or there are no outputs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub published: Option<Published>,
    /// The code and environment that the workload ran with.
    #[serde(skip_serializing_if = "Provenance::is_empty")]
    pub provenance: Provenance,
    /// The workload's experiment, and the data that its programs have logged.
    #[serde(skip_serializing_if = "Tracking::is_empty")]
    pub tracking: Tracking,
}

impl JobStatus {
    /// Returns the replicas that the current leader knows to accept requests.
    pub fn ready_replicas(&self) -> impl Iterator<Item = Rank> {
        self.replicas.keys().copied().filter(|rank| !self.unconfirmed.contains(rank))
    }

    /// Returns the milestone at the `count`-th value, if the workload has reached it.
    pub fn mark(&self, count: u64) -> Option<&Mark> {
        self.marks.iter().find(|mark| mark.count == count)
    }

    /// Adds the time of the current gang to `cost`.
    pub fn charge_gang(&self, cost: &mut Cost, milliseconds: u64) {
        for place in &self.gang {
            cost.charge(&self.rates.get(&place.worker).copied().unwrap_or_default(), milliseconds);
        }
    }

    /// Returns the verdicts of the rules that found a problem.
    pub fn findings(&self) -> impl Iterator<Item = &Verdict> {
        self.rules.iter().filter(|verdict| verdict.state == RuleState::Found)
    }

    /// Gives each rule a verdict, and makes them final if the workload has ended.
    pub fn settle_rules(&mut self, rules: &Rules, time_ms: u64) {
        if self.rules.is_empty() {
            let text = "it has seen no values";
            let first = |rule: &String| Verdict {
                rule: rule.clone(),
                state: RuleState::Waiting,
                text: text.into(),
                time_ms,
            };
            self.rules = rules.keys().map(first).collect();
        }

        for verdict in self.rules.iter_mut().filter(|_| self.phase.is_terminal()) {
            verdict.state = match verdict.state {
                RuleState::Waiting => RuleState::Unjudged,
                RuleState::Watching => RuleState::Passed,
                state => state,
            };
        }
    }
}

/// A user's request to drain or undrain a worker. It is kept until the worker has confirmed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainRecord {
    /// The incarnation of the worker. The request no longer holds after a restart of the worker.
    pub incarnation: u64,
    /// True to drain the worker, false to undrain it.
    pub drains: bool,
    /// The deadline for the worker's tasks, in milliseconds since the Unix epoch. With `None`, the
    /// worker's own limit applies.
    pub until_ms: Option<u64>,
}

/// How a job's time was used, in rank-milliseconds: one rank for one millisecond. It is counted up to
/// the last write of the record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Goodput {
    /// Number of reported steps, including repeated ones.
    pub steps: u64,
    /// Number of steps that were computed again.
    pub steps_redone: u64,
    /// Reading samples, forward pass, backward pass and optimiser, without repeated steps.
    pub useful_ms: u64,
    /// Communication between ranks that did not overlap with computation.
    pub communication_ms: u64,
    /// Time for which training waited for checkpoints.
    pub checkpoint_ms: u64,
    /// From the first placement until training started.
    pub starting_ms: u64,
    /// From a failure or a change of the ranks until training continued.
    pub recovery_ms: u64,
    /// Lost work: repeated steps, and the unfinished step at each failure.
    pub lost_ms: u64,
    /// Time between steps, such as validation and the last checkpoint, and time that was not recorded
    /// because the leader failed.
    pub other_ms: u64,
    /// Milliseconds in the queue, without ranks.
    pub queued_ms: u64,
}

impl Goodput {
    /// Returns each time category with its name, excluding the time in the queue.
    pub fn parts(&self) -> [(&'static str, u64); 7] {
        [
            ("steps", self.useful_ms),
            ("communication", self.communication_ms),
            ("checkpoints", self.checkpoint_ms),
            ("starting", self.starting_ms),
            ("recovery", self.recovery_ms),
            ("lost work", self.lost_ms),
            ("between steps", self.other_ms),
        ]
    }

    /// Returns the sum of the breakdown.
    pub fn total_ms(&self) -> u64 {
        self.parts().into_iter().map(|(_, ms)| ms).fold(0, u64::saturating_add)
    }

    /// Returns the fraction of the total spent on steps and their communication, excluding repeated
    /// steps. Returns `None` if the total is 0.
    pub fn fraction(&self) -> Option<f64> {
        let total = self.total_ms();
        let good = self.useful_ms.saturating_add(self.communication_ms);
        (total > 0).then(|| good as f64 / total as f64)
    }
}

/// A change of a job's phase or generation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Moment {
    /// Milliseconds since the Unix epoch, by the leader's clock.
    pub time_ms: u64,
    /// The generation from then on.
    pub generation: Generation,
    /// The phase from then on.
    pub phase: Phase,
    /// The reason for the change.
    pub text: String,
}

/// A committed checkpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CheckpointRecord {
    /// The job that the checkpoint belongs to.
    pub job: Name,
    /// The checkpoint's location and contents.
    pub fact: CheckpointFact,
    /// When the leader recorded it.
    pub committed_ms: u64,
    /// Why the checkpoint could not be restored, so that the job continued from an earlier one.
    /// `None` if no damage is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged: Option<String>,
}

impl CheckpointRecord {
    /// Returns the record id of a job's checkpoint at `step`.
    pub fn id(job: &Name, step: Step) -> String {
        format!("{job}/{:012}", step.0)
    }

    /// Returns the step in a checkpoint record's id.
    pub fn step_of(id: &str) -> Option<Step> {
        id.rsplit_once('/')?.1.parse().ok().map(Step)
    }
}

/// A version of a model as `cluster models` prints it, and as the releases up to 2e51e9c recorded it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelRecord {
    /// The name of the model and of the job that trained it.
    pub name: Name,
    /// The version, which is 1 for the first model with this name.
    pub version: u32,
    /// The id of the job that trained it.
    pub job: Name,
    /// The model's algorithm. Empty if the model consists of files saved by a command.
    pub algorithm: String,
    /// The model's location and metrics.
    pub fact: ModelFact,
    /// When the leader recorded it.
    pub created_ms: u64,
}

impl ModelRecord {
    /// Returns the model's name and version.
    pub fn id(&self) -> ModelId {
        ModelId { name: self.name.clone(), version: Some(self.version) }
    }
}

/// The processes that serve one variant of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicasSpec {
    /// The workload's name. The first variant uses its endpoint's name.
    pub name: Name,
    /// The model. Without a version, this means the newest at the time of the request.
    pub model: ModelId,
    /// The address on which a replica listens. Port 0 picks any free port.
    pub listen: SocketAddr,
    /// Number of replicas. Defaults to the current number, or 1 for a new endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
    /// The name of the variant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
    /// The preferred instance type of each replica. Defaults to that of the model's program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<Instance>,
    /// The time within which the model's program must be ready, unless the program names one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ping_seconds: Option<u64>,
    /// The GPUs that each replica needs. By default, the instance type or the model's program
    /// decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpus: Option<u32>,
    /// The serving options.
    #[serde(default, skip_serializing_if = "Serving::is_plain")]
    pub serving: Serving,
}

impl ReplicasSpec {
    /// Creates a spec with defaults for all optional settings.
    pub fn new(name: Name, model: ModelId, listen: SocketAddr) -> Self {
        Self {
            name,
            model,
            listen,
            replicas: None,
            variant: None,
            instance: None,
            ping_seconds: None,
            gpus: None,
            serving: Serving::default(),
        }
    }

    /// Records this spec's model, instance type and serving options in a new replica's placement.
    pub fn mark(&self, place: &mut Placement) {
        place.model = Some(self.model.clone());
        place.instance = self.instance.as_ref().map(|instance| instance.name.clone());
        place.serving = (!self.serving.is_plain()).then(|| Box::new(self.serving.clone()));
    }

    /// Returns whether a replica has this spec's model, instance type, serving options and GPU
    /// count. Replicas that do not are replaced.
    pub fn is_for(&self, place: &Placement) -> bool {
        place.model.as_ref() == Some(&self.model)
            && place.instance.as_ref() == self.instance.as_ref().map(|instance| &instance.name)
            && place.serving.as_deref().map_or(self.serving.is_plain(), |it| *it == self.serving)
            && self.gpus.is_none_or(|gpus| place.gpus.len() == gpus as usize)
    }

    /// Returns the number of replicas.
    pub fn replicas(&self) -> u32 {
        self.replicas.unwrap_or(1)
    }
}

/// Whether a worker takes tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WorkerState {
    /// The worker accepts tasks.
    #[default]
    Attached,
    /// The worker is not connected.
    Away,
    /// The worker exits as soon as its tasks have ended.
    Leaving,
    /// A user is draining the worker, and its tasks are ending.
    Draining,
    /// The worker has no tasks, and gets none until it is undrained.
    Drained,
    /// The host may be reclaimed soon. Running tasks continue, but no new ones start.
    Avoided,
    /// The host is being checked. Running tasks continue, but no new ones start.
    Checking,
    /// The worker's host failed its check, or is cordoned because setups keep failing there. It is tried again later.
    Unhealthy,
    /// The worker stopped responding without notice. Appears only in the list of all workers.
    Lost,
    /// The worker exited after announcing it, or after a drain. Appears only in the list of all
    /// workers.
    Left,
}

api_job::displayed_as_written!(WorkerState);

/// The state of a worker. The leader's roster stores it, so a new field needs a default.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WorkerView {
    /// The worker's name.
    pub name: Name,
    /// The host's name.
    pub host: String,
    /// Number of tasks that the worker can run at the same time.
    pub slots: u32,
    /// Number of slots in use.
    pub used: u32,
    /// The host's CPUs, memory and GPUs.
    #[serde(default)]
    pub resources: HostResources,
    /// Whether the worker is connected.
    pub attached: bool,
    /// Whether the worker accepts tasks.
    #[serde(default)]
    pub state: WorkerState,
    /// Why the worker is leaving, draining, avoided, being checked, unhealthy or on probation.
    /// Otherwise empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Milliseconds until the worker counts as lost if it sends nothing.
    pub lease_ms: u64,
    /// When the worker last sent a message. Set only in the list of all workers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seen_ms: Option<u64>,
    /// Market and prices of its host.
    #[serde(default)]
    pub price: HostPrice,
    /// The worker's tasks.
    pub tasks: Vec<String>,
    /// Whether the worker has its own certificate and key, instead of the cluster token.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_identity: bool,
}
