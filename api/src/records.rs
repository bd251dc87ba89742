//! The records of jobs, checkpoints, models and endpoints in the transaction log.
//!
//! Records are stored as JSON. Every status field has a default, so that records from older
//! versions can still be read.
//!
//! A record's *kind* is its type. A *command* is a workload that runs a user's own program. A
//! workload's *gang* is its current group of processes, and each new gang is a *generation*. A
//! *spare* is a standby process that can replace a lost rank.

pub(crate) mod checkpoint;
mod envelope;
mod goodput;
mod gpu_use;
pub(crate) mod phase;
mod placement;
mod replicas;
mod setup;
mod timeline;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

pub use self::checkpoint::CheckpointInfo;
pub use self::envelope::{
    AnyRecord, DEFAULT_PROJECT, DesiredState, Record, RecordRef, project_folder, project_name,
    stored_project_name,
};
pub use self::goodput::Goodput;
pub use self::gpu_use::GpuUse;
pub use self::phase::Phase;
pub use self::placement::{GenerationFailure, InitialRank, Placement};
pub use self::replicas::ReplicasSpec;
pub use self::setup::{FailedSetup, SetupAttempts};
pub use self::timeline::{Incident, Timeline};
pub use self::worker::{DrainRecord, WorkerState, WorkerView};
use crate::cost::Cost;
use crate::data_report::ChannelReport;
use crate::ids::{Generation, ModelId, Name, Rank, Step};
use crate::job::JobSpec;
pub use crate::job::KIND_JOB;
use crate::price::SlotRate;
use crate::provenance::Provenance;
use crate::queue::WaitCause;
use crate::rules::{Milestone, RuleState, RuleVerdict, Rules};
use crate::spec::buckets::PublishOutcome;
use crate::spec::limit::{ResumeTimes, TimeLimit};
use crate::spec::model::ModelArtifact;
use crate::spec::transform::TransformProgress;
use crate::tracking::RunTracking;

/// Kind of [`CheckpointRecord`]s; the id is `<job>/<step, 12 digits>`.
pub const KIND_CHECKPOINT: &str = "checkpoint";
/// Kind of model records; the key is a [`ModelId`] with its version.
pub const KIND_MODEL: &str = "model";
/// Kind of [`ReplicasRecord`]s; the key is the workload's id.
pub const KIND_REPLICAS: &str = "replicas";
/// Kind of endpoint records, which own the replicas records; the id is the endpoint's name.
/// Releases up to 2e51e9c used this kind for the replicas themselves.
pub const KIND_ENDPOINT: &str = "endpoint";
/// Kind of [`NameRecord`]s; the key is `<kind>/<name>`.
pub const KIND_NAME: &str = "name";
/// Kind of [`DrainRecord`]s; the id is the worker's name.
pub const KIND_DRAIN: &str = "drain";
/// The kind reported for workers in responses. Workers have no record.
pub const KIND_WORKER: &str = "worker";
/// The kind that requests use to mean any workload; no record has this kind.
pub const KIND_WORKLOAD: &str = "workload";

/// Returns the user-facing name of a record kind.
pub fn kind_display_name(kind: &str) -> &str {
    if kind == KIND_REPLICAS { KIND_ENDPOINT } else { kind }
}

/// Anything that runs on the cluster: a training job, the replicas of a model, a command.
pub type Workload<S> = Record<S, JobStatus, Name>;

impl JobRecord {
    /// Creates the record of a job whose name has not been used before.
    pub fn new(spec: JobSpec, status: JobStatus) -> Self {
        let id = spec.name.clone();
        let name = spec.name.clone();
        let tags = spec.tags.clone();
        Self { tags, ..Self::from_parts(id, name, spec, status) }
    }
}

/// A training job.
pub type JobRecord = Workload<JobSpec>;
/// The replicas of one variant of an endpoint.
pub type ReplicasRecord = Workload<ReplicasSpec>;

/// Tracks a name: which record used it last, and how many model versions it has had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NameRecord {
    /// The id of the newest workload with this name, or of the run or experiment with this name.
    #[serde(rename = "newest")]
    pub newest_id: String,
    /// Number of versions that a model of this name has had, including deleted ones.
    pub versions: u32,
}

/// Why a workload is waiting. The value is outdated once the status's `reason` differs from the
/// `reason` here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitReason {
    /// The machine-readable cause.
    pub cause: WaitCause,
    /// The human-readable reason.
    pub reason: String,
}

/// How a command's processes interact with the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProcessMode {
    /// The processes are unaware of the cluster. If one is lost, all restart.
    #[default]
    Plain,
    /// The processes act like a job's ranks: they pause, regroup and stop when their worker says
    /// so.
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
    pub wait: Option<WaitReason>,
    /// Number of the current or last group of processes; 0 before the first.
    pub generation: Generation,
    /// For a run that was taken over from another cluster, the last generation that ran there. The
    /// logs and metrics up to that generation remain on the other cluster. 0 for all other runs.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub adopted_generation: Generation,
    /// The processes of the current generation. Once the workload is queued again or has ended,
    /// this holds the last generation's processes until they have all exited and their output is
    /// recorded.
    pub gang: Vec<Placement>,
    /// Ranks of the current generation that have completed while others still run.
    #[serde(rename = "completed")]
    pub completed_ranks: Vec<Rank>,
    /// Failures since the job last made progress. Progress is a new checkpoint, or steps that the
    /// remaining ranks had in memory.
    pub failures: u32,
    /// Number of `retries` that a command has used. Progress does not reset this count.
    #[serde(skip_serializing_if = "crate::is_default")]
    #[serde(rename = "retried")]
    pub retries_used: u32,
    /// The workers to avoid because setup failed there.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub setup: SetupAttempts,
    /// The mode of a command's processes in the current or last generation.
    #[serde(skip_serializing_if = "crate::is_default")]
    #[serde(rename = "processes")]
    pub process_mode: ProcessMode,
    /// The process counts with which a command's program can keep its global batch. Empty if any
    /// count will do.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub fitting_sizes: BTreeSet<u32>,
    /// The last generation before a user resumed a command. In-memory checkpoints up to that
    /// generation are not restored.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub generation_at_resume: Generation,
    /// A user stopped the job while its ranks were not connected. They connect once more to write a
    /// checkpoint.
    #[serde(default)]
    #[serde(rename = "stop_asked")]
    pub stop_requested: bool,
    /// The error with which the job will fail as soon as its ranks have written a checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "fails_with")]
    pub pending_failure: Option<String>,
    /// Why the workload is being preempted. Set until its tasks have ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "preempted")]
    pub preemption_reason: Option<String>,
    /// Number of times the workload was preempted.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub preemptions: u32,
    /// Hashes that identify the queued workloads that this workload overtook, possibly from other
    /// projects. This workload must yield its resources to them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "overtook")]
    pub overtaken_workloads: BTreeSet<u64>,
    /// Number of generations after the first.
    pub restarts: u64,
    /// Number of restarts that continued from the ranks' in-memory state.
    pub regroups: u64,
    /// Number of spares started in the current generation, so that each gets its own task id.
    pub spares_started: u32,
    /// The largest number of ranks or replicas so far.
    #[serde(rename = "ranks_most")]
    pub peak_ranks: u32,
    /// Largest number of spares started in one generation. Their tasks and logs are numbered after
    /// the ranks.
    #[serde(rename = "spares_most")]
    pub peak_spares: u32,
    /// The highest step at which a generation started to train.
    #[serde(rename = "furthest")]
    pub highest_start_step: Step,
    /// The last step that was reported before the record was written.
    #[serde(rename = "reported")]
    pub last_reported_step: Step,
    /// How the workload's time was used.
    pub goodput: Goodput,
    /// How well the last reported step used the GPUs. Only for jobs on GPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu: Option<Box<GpuUse>>,
    /// The cost of the workload's ranks.
    pub cost: Cost,
    /// The price of a slot on each current worker.
    pub rates: BTreeMap<Name, SlotRate>,
    /// Time up to which `goodput` and `cost` are counted, in milliseconds since the Unix epoch.
    pub accounted_ms: Option<u64>,
    /// The most recent phase changes.
    pub history: Vec<PhaseChange>,
    /// The most recent failures and checkpoints.
    #[serde(skip_serializing_if = "Timeline::is_empty")]
    pub timeline: Timeline,
    /// The ranks' report on each data channel.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data: Vec<ChannelReport>,
    /// The numeric fingerprint of the job's first ranks: everything that can affect bit-exact
    /// results, such as the CPU type. With `determinism = "strict"`, only ranks with the same
    /// fingerprint can continue the job.
    pub fingerprint: Option<String>,
    /// Whether the ranks avoid hierarchical collectives, because a GPU ran out of memory with them.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub flat_collectives: bool,
    /// Whether the job was last resumed with `--allow-changed-data`. Its ranks then accept a
    /// checkpoint with which they cannot compare their data.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub allow_unverified_data: bool,
    /// The newest checkpoint.
    pub checkpoint: Option<CheckpointInfo>,
    /// The last metrics that the processes reported.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, f64>,
    /// The metrics whose last value is NaN or infinite. These are not in `metrics`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "not_finite")]
    pub non_finite_metrics: crate::metrics::NonFiniteMetrics,
    /// Why some metrics are not kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The first distinct warnings that rank 0 has printed, without the prefix `warning: `.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "warnings")]
    pub printed_warnings: Vec<String>,
    /// The verdict of each rule.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<RuleVerdict>,
    /// The rule that stopped, or is stopping, the workload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopped_by: Option<String>,
    /// The metric values recorded so far for a tuning job to compare its trials, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "marks")]
    pub milestones: Vec<Milestone>,
    /// The finished model.
    pub model: Option<ModelArtifact>,
    /// The version of the finished model in the registry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model_version: Option<u32>,
    /// Addresses of the replicas of an endpoint that accept requests.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(deserialize_with = "replicas::deserialize_addresses")]
    pub replicas: BTreeMap<Rank, SocketAddr>,
    /// The replicas whose workers have not connected to a new leader yet. They still get requests, but may be dead.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "unconfirmed")]
    pub unconfirmed_replicas: BTreeSet<Rank>,
    /// The address at which the coordinators reach an app, such as a notebook. Set from when the
    /// app is ready until it exits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app: Option<SocketAddr>,
    /// The requests that replicas have reported, up to the last write of the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests: Option<u64>,
    /// The progress of each batch transform process in the current generation.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub progress: Vec<TransformProgress>,
    /// The first failure of the last generation that failed.
    pub first_cause: Option<GenerationFailure>,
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
    #[serde(rename = "resumed")]
    pub last_resume: Option<ResumeTimes>,
    /// The time limit that stopped, or is stopping, the workload.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "exceeded")]
    pub exceeded_limit: Option<TimeLimit>,
    /// When the workload ended.
    pub ended_ms: Option<u64>,
    /// The outcome of publishing a command's outputs after it ended. `None` if that is still to
    /// come, or there are no outputs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "published")]
    pub publish_outcome: Option<PublishOutcome>,
    /// The code and environment that the workload ran with.
    #[serde(skip_serializing_if = "Provenance::is_empty")]
    pub provenance: Provenance,
    /// The workload's experiment, and the data that its programs have logged.
    #[serde(skip_serializing_if = "RunTracking::is_empty")]
    pub tracking: RunTracking,
}

impl JobStatus {
    /// The maximum length of `printed_warnings`.
    pub const MAX_PRINTED_WARNINGS: usize = 20;

    /// Records what the workload is waiting for, and makes that its reason.
    pub fn wait_for(&mut self, wait: WaitReason) {
        self.reason.clone_from(&wait.reason);
        self.wait = Some(wait);
    }

    /// Returns the replicas that the current leader knows to accept requests.
    pub fn ready_replicas(&self) -> impl Iterator<Item = Rank> {
        self.replicas.keys().copied().filter(|rank| !self.unconfirmed_replicas.contains(rank))
    }

    /// Returns the milestone at the `count`-th value, if the workload has reached it.
    pub fn milestone_at(&self, count: u64) -> Option<&Milestone> {
        self.milestones.iter().find(|milestone| milestone.count == count)
    }

    /// Adds the time of the current gang to `cost`.
    pub fn charge_gang(&self, cost: &mut Cost, milliseconds: u64) {
        for placement in &self.gang {
            cost.charge(
                &self.rates.get(&placement.worker).copied().unwrap_or_default(),
                milliseconds,
            );
        }
    }

    /// Returns the verdicts of the rules that found a problem.
    pub fn findings(&self) -> impl Iterator<Item = &RuleVerdict> {
        self.rules.iter().filter(|verdict| verdict.state == RuleState::Found)
    }

    /// Gives each rule a verdict, and makes them final if the workload has ended.
    pub fn finalize_rule_verdicts(&mut self, rules: &Rules, time_ms: u64) {
        if self.rules.is_empty() {
            let text = "no values were reported";
            let initial_verdict = |rule: &String| RuleVerdict {
                rule: rule.clone(),
                state: RuleState::Waiting,
                text: text.into(),
                time_ms,
            };
            self.rules = rules.keys().map(initial_verdict).collect();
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

/// A change of a job's phase or generation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PhaseChange {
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
    pub fact: CheckpointInfo,
    /// When the leader recorded it.
    pub committed_ms: u64,
    /// Why the checkpoint could not be restored, so that the job continued from an earlier one.
    /// `None` if no damage is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "damaged")]
    pub damage_reason: Option<String>,
}

impl CheckpointRecord {
    /// Returns the record id of a job's checkpoint at `step`.
    pub fn id(job: &Name, step: Step) -> String {
        format!("{job}/{:012}", step.0)
    }

    /// Returns the step in a checkpoint record's id.
    pub fn step_from_id(id: &str) -> Option<Step> {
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
    pub fact: ModelArtifact,
    /// When the leader recorded it.
    pub created_ms: u64,
}

impl ModelRecord {
    /// Returns the model's name and version.
    pub fn id(&self) -> ModelId {
        ModelId { name: self.name.clone(), version: Some(self.version) }
    }
}
