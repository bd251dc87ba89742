//! Where a workload's processes run, and which of them failed first.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, ModelId, Name, Rank, TaskId};
use crate::protocol::exit_cause::ExitCause;
use crate::spec::serving::ServingOptions;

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
    pub started_as: Option<InitialRank>,
    /// Number of the process among the workload's processes on the same worker. It selects the device
    /// and never changes.
    #[serde(default)]
    pub local_rank: u32,
    /// The ids of the process's GPUs. They are exclusive, except that a replica may share them with
    /// its replacement.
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
    pub serving: Option<Box<ServingOptions>>,
}

/// The generation and rank that a process was started as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialRank {
    /// The generation.
    pub generation: Generation,
    /// The rank in that generation.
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
        let InitialRank { generation, rank } =
            self.started_as.unwrap_or(InitialRank { generation, rank: self.rank });
        TaskId { workload: workload.clone(), generation, rank }
    }
}

/// The first failure of a generation, without the failures of other ranks that followed from it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GenerationFailure {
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
