//! What the leader tells a task to do.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Name, Rank, Secret};
use crate::job::JobSpec;
use crate::protocol::events::{CheckpointFact, ModelFact};
use crate::rules::Watch;
use crate::spec::command::CommandAssignment;
use crate::spec::serving::Serving;
use crate::spec::transform::Share;
use crate::units::Span;

/// What a task does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Assignment {
    /// Be one rank of a train gang.
    Train(TrainAssignment),
    /// Serve a model.
    Serve(ServeAssignment),
    /// Run a program.
    Command(CommandAssignment),
}

impl Assignment {
    /// The generation in which the task starts.
    pub fn generation(&self) -> Generation {
        match self {
            Self::Train(train) => train.generation,
            Self::Serve(serve) => serve.generation,
            Self::Command(command) => command.generation,
        }
    }

    /// Whether the task belongs to a group that starts together. A worker runs only one generation of such a group at a
    /// time.
    pub fn is_in_gang(&self) -> bool {
        matches!(self, Self::Train(_) | Self::Command(_))
    }

    /// Whether it needs no slot of its own, because it replaces a replica that ends soon.
    pub fn shares_slot(&self) -> bool {
        matches!(self, Self::Serve(serve) if !serve.former.is_empty())
    }

    /// Whether it starts as a spare.
    pub fn is_spare(&self) -> bool {
        matches!(self, Self::Train(train) if train.spare)
            || matches!(self, Self::Command(command) if command.spare)
    }

    /// Changes the assignment of a rank or a spare whose process has not started yet to a newer generation.
    pub fn joins(&mut self, regroup: &Regroup) {
        match self {
            Self::Train(train) => train.joins(regroup),
            Self::Command(command) => command.joins(regroup),
            Self::Serve(_) => {}
        }
    }
}

impl CommandAssignment {
    /// Changes it to a newer generation. `peers` stay those of the former one.
    pub fn joins(&mut self, regroup: &Regroup) {
        self.generation = regroup.generation;
        self.rank = regroup.rank;
        self.world_size = regroup.world_size;
        self.restore = regroup.restore.clone();
        self.secret = Some(regroup.secret.clone());
        self.spare = false;
    }

    /// Its place as a rank. `None`: it is a spare, or its leader knows no such ranks.
    pub fn place(&self) -> Option<Regroup> {
        Some(Regroup {
            generation: self.generation,
            rank: self.rank,
            world_size: self.world_size,
            restore: self.restore.clone(),
            secret: self.secret.clone().filter(|_| !self.spare)?,
            elapsed: Span::millis(0),
            reason: "the process has started".into(),
        })
    }
}

impl TrainAssignment {
    /// Changes the assignment of a process that has not started yet to a newer generation.
    pub fn joins(&mut self, regroup: &Regroup) {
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
    /// The checkpoint to restore; absent: start at step 0.
    pub restore: Option<CheckpointFact>,
    /// The secret with which the ranks of this generation authenticate each other.
    pub secret: Secret,
    /// Running time since the job was submitted or resumed; it counts for `stop.max_time`.
    pub elapsed: Span,
    /// Whether it is a spare: it reads the data, builds the model, reports that it is ready, and
    /// waits for a [`Regroup`]. `rank` and `world_size` have no meaning for a spare.
    #[serde(default)]
    pub spare: bool,
    /// What the worker looks for in its points. It is not in `spec`, which earlier releases would refuse.
    #[serde(default, skip_serializing_if = "Watch::is_empty")]
    pub watch: Watch,
}

/// The place of a running process in the next generation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Regroup {
    /// The next generation.
    pub generation: Generation,
    /// Its rank in that generation.
    pub rank: Rank,
    /// Number of ranks.
    pub world_size: u32,
    /// The checkpoint to restore if no rank has a newer state in memory.
    pub restore: Option<CheckpointFact>,
    /// The secret with which the ranks of that generation authenticate each other.
    pub secret: Secret,
    /// As in [`TrainAssignment`].
    pub elapsed: Span,
    /// Why, for logs.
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
    pub model: ModelFact,
    /// Address to listen on; port 0: any free port.
    pub listen: SocketAddr,
    /// Replicas of the former model. The new one must be able to answer a request that they have answered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<SocketAddr>,
    /// Number of GPUs that it was granted.
    #[serde(default)]
    pub gpus: u32,
    /// Number of replicas that are expected to share its host, including this one.
    #[serde(default)]
    pub per_host: u32,
    /// If it is a process of a transform: it asks the model itself, and ends when it has all answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<Box<Share>>,
    /// How it serves.
    #[serde(default, skip_serializing_if = "Serving::is_plain")]
    pub serving: Serving,
    /// The key of the folder with the requests of its endpoint, if that is asynchronous and roles are on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
}
