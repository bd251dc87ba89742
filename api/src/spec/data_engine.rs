//! Commands that run on a data processing engine. Each process of such a command is one *node* of
//! the engine. Process 0 is the *head*, which also runs the user's program.
//!
//! `python/cohort/engines` starts the nodes.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The variable that holds an [`EngineNode`] as JSON.
pub const NODE_VARIABLE: &str = "COHORT_ENGINE_NODE";
/// The variable with the secret by which a command's nodes authenticate each other.
pub const SECRET_VARIABLE: &str = "COHORT_ENGINE_SECRET";

/// A distributed data processing engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataEngine {
    /// Apache Spark, in standalone mode.
    Spark,
    /// Ray.
    Ray,
}

impl FromStr for DataEngine {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "spark" => Ok(Self::Spark),
            "ray" => Ok(Self::Ray),
            _ => Err("expected spark or ray"),
        }
    }
}

impl fmt::Display for DataEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Spark => "Spark",
            Self::Ray => "Ray",
        })
    }
}

/// What a worker tells one node of an engine.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct EngineNode {
    /// The engine to start.
    pub engine: DataEngine,
    /// The number of this process. The head has 0.
    pub rank: u32,
    /// The address at which the head tells the other nodes how to join.
    pub head: SocketAddr,
    /// The address at which the other nodes reach this one.
    pub ip: IpAddr,
    /// The number of nodes that start together.
    pub node_count: u32,
    /// Whether the program may start although some nodes have not joined.
    pub survives_lost_nodes: bool,
    /// Whether the program is one of Cohort's own modules.
    pub is_built_in: bool,
    /// The node's CPU cores.
    pub cpus: u32,
    /// The node's GPUs.
    pub gpus: u32,
    /// The node's memory, in bytes.
    pub memory: u64,
    /// A folder on a local disk for settings, logs and shuffle files.
    pub folder: PathBuf,
}
