//! Assignments: the leader's description of the work that a task does.
//!
//! A *gang* is a group of processes that start together. Its *generation* increases each time the
//! ranks form a new process group. A *spare* is a standby process that can replace a lost rank. A
//! *command* is a workload that runs a user's own program.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Name, Rank, Secret};
use crate::ignored::IgnoredSetting;
use crate::job::JobSpec;
use crate::protocol::events::{CheckpointInfo, ModelArtifact};
use crate::rules::MetricWatch;
use crate::spec::command::CommandAssignment;
use crate::spec::serving::ServingOptions;
use crate::spec::transform::TransformShard;
use crate::units::TimeSpan;

/// The work that a task does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Assignment {
    /// Be one rank of a training job.
    Train(TrainAssignment),
    /// Serve a model.
    Serve(ServeAssignment),
    /// Run a program.
    Command(CommandAssignment),
}

impl Assignment {
    /// Returns the generation in which the task starts.
    pub fn generation(&self) -> Generation {
        match self {
            Self::Train(train) => train.generation,
            Self::Serve(serve) => serve.generation,
            Self::Command(command) => command.generation,
        }
    }

    /// Returns whether the task belongs to a gang. A worker runs only one generation of a gang at a
    /// time.
    pub fn is_in_gang(&self) -> bool {
        matches!(self, Self::Train(_) | Self::Command(_))
    }

    /// Returns whether the task needs no slot of its own, because it replaces a replica that ends
    /// soon.
    pub fn shares_slot(&self) -> bool {
        let Self::Serve(serve) = self else { return false };
        // Leaders of earlier releases set only `previous_replicas`.
        serve.replaces_local_replica || !serve.previous_replicas.is_empty()
    }

    /// Returns whether the task starts as a spare.
    pub fn is_spare(&self) -> bool {
        matches!(self, Self::Train(train) if train.spare)
            || matches!(self, Self::Command(command) if command.spare)
    }

    /// Removes and returns the ignored settings, with which the task's log begins.
    pub fn take_ignored_settings(&mut self) -> Vec<IgnoredSetting> {
        std::mem::take(match self {
            Self::Train(train) => &mut train.spec.origin.ignored_settings,
            Self::Serve(serve) => &mut serve.ignored_settings,
            Self::Command(command) => &mut command.spec.origin.ignored_settings,
        })
    }

    /// Moves a rank or spare whose process has not started yet to a newer generation.
    pub fn apply_regroup(&mut self, regroup: &Regroup) {
        match self {
            Self::Train(train) => train.apply_regroup(regroup),
            Self::Command(command) => command.apply_regroup(regroup),
            Self::Serve(_) => {}
        }
    }
}

impl CommandAssignment {
    /// Moves the assignment to a newer generation. `peers` is left unchanged.
    pub fn apply_regroup(&mut self, regroup: &Regroup) {
        self.generation = regroup.generation;
        self.rank = regroup.rank;
        self.world_size = regroup.world_size;
        self.restore = regroup.restore.clone();
        self.secret = Some(regroup.secret.clone());
        self.spare = false;
    }

    /// Returns the process's position as a rank. Returns `None` for a spare. Also returns `None` if
    /// the leader sent no secret, which means that it cannot treat a command's processes as ranks.
    pub fn rank_placement(&self) -> Option<Regroup> {
        Some(Regroup {
            generation: self.generation,
            rank: self.rank,
            world_size: self.world_size,
            restore: self.restore.clone(),
            secret: self.secret.clone().filter(|_| !self.spare)?,
            elapsed: TimeSpan::millis(0),
            reason: "the process has started".into(),
        })
    }
}

impl TrainAssignment {
    /// Moves a process that has not started yet to a newer generation.
    pub fn apply_regroup(&mut self, regroup: &Regroup) {
        self.generation = regroup.generation;
        self.rank = regroup.rank;
        self.world_size = regroup.world_size;
        self.restore = regroup.restore.clone();
        self.secret = regroup.secret.clone();
        self.elapsed = regroup.elapsed;
        self.spare = false;
    }
}

/// The assignment of one rank.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TrainAssignment {
    /// The job, with its id in place of its name.
    pub spec: JobSpec,
    /// The generation of the job's ranks.
    pub generation: Generation,
    /// The rank of this process.
    pub rank: Rank,
    /// Number of ranks of the job.
    pub world_size: u32,
    /// Number of this process among the job's processes on the same worker, from 0.
    pub local_rank: u32,
    /// Number of the job's processes on the same worker.
    pub local_world_size: u32,
    /// The checkpoint to restore. With `None`, training starts at step 0.
    pub restore: Option<CheckpointInfo>,
    /// The secret with which the ranks of this generation authenticate each other.
    pub secret: Secret,
    /// Running time since the job was submitted or resumed; it counts for `stop.max_time`.
    pub elapsed: TimeSpan,
    /// Whether the process is a spare, which reads the data, builds the model, reports that it is
    /// ready, and waits for a [`Regroup`]. `rank` and `world_size` have no meaning for a spare.
    #[serde(default)]
    pub spare: bool,
    /// The conditions that the worker watches for in the metric points. Not part of `spec`, because
    /// workers of level 8 read them here.
    #[serde(default, skip_serializing_if = "MetricWatch::is_empty")]
    pub watch: MetricWatch,
    /// The store key of the project's prepared data, such as tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prepared_folder: Option<String>,
    /// The channels that the job's earlier ranks have streamed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub streamed_channels: Vec<String>,
    /// Whether to accept a checkpoint with which the data cannot be compared.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_unverified_data: bool,
    /// The digest of the files that each channel had when the job began, if a worker recorded one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub first_file_digests: BTreeMap<String, String>,
}

/// A running process's position in the next generation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Regroup {
    /// The next generation.
    pub generation: Generation,
    /// The process's rank in that generation.
    pub rank: Rank,
    /// Number of ranks.
    pub world_size: u32,
    /// The checkpoint to restore if no rank has a newer state in memory.
    pub restore: Option<CheckpointInfo>,
    /// The secret with which the ranks of that generation authenticate each other.
    pub secret: Secret,
    /// As in [`TrainAssignment`].
    pub elapsed: TimeSpan,
    /// The reason for regrouping, for logs.
    pub reason: String,
}

/// The assignment of one replica of an endpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServeAssignment {
    /// The endpoint.
    pub endpoint: Name,
    /// The generation of the replicas.
    pub generation: Generation,
    /// The model to serve.
    pub model: ModelArtifact,
    /// The address to listen on. Port 0 picks any free port.
    pub listen: SocketAddr,
    /// The replicas that serve the previous model. The new replica is tested with a request that
    /// they have served.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "former")]
    pub previous_replicas: Vec<SocketAddr>,
    /// Whether an outdated replica on the same worker ends once this one serves.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaces_local_replica: bool,
    /// Number of GPUs granted to the replica.
    #[serde(default)]
    pub gpus: u32,
    /// Number of replicas that are expected to share its host, including this one.
    #[serde(default)]
    #[serde(rename = "per_host")]
    pub replicas_per_host: u32,
    /// Set for a batch transform process, which queries the model itself and ends when it has all
    /// responses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "share")]
    pub transform_shard: Option<Box<TransformShard>>,
    /// The serving options.
    #[serde(default, skip_serializing_if = "ServingOptions::is_default")]
    pub serving: ServingOptions,
    /// The key of the folder with the endpoint's requests, if the endpoint is asynchronous and
    /// roles are enabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "queue")]
    pub queue_key: Option<String>,
    /// The endpoint's ignored settings, for the replica's log.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ignored_settings: Vec<IgnoredSetting>,
}
