//! The environment variables of a task: those that torchrun sets, and those with which PyTorch, TensorFlow and JAX
//! find the other processes.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde_json::json;

use crate::ids::{Rank, TaskId};

/// The worker's folder for copies of training data.
pub const SCRATCH_VARIABLE: &str = "COHORT_SCRATCH";
/// The value of `worker.stream_cache_size` in bytes, if it is set.
pub const STREAM_CACHE_VARIABLE: &str = "COHORT_STREAM_CACHE_BYTES";

/// Set for a program with a private working folder, where changes stay private until the program
/// ends. The value is a folder that contains the five `PRIVATE_*` entries below.
pub const PRIVATE_DIR_VARIABLE: &str = "COHORT_APART";
/// A symlink to the program's working folder.
pub const PRIVATE_FOLDER_LINK: &str = "folder";
/// The files that the program has written, if the working folder is an overlay.
pub const PRIVATE_WRITES_DIR: &str = "upper";
/// A symlink to the location for copies that outlive the program.
pub const PRIVATE_COPIES_LINK: &str = "copies";
/// A folder for requests to the worker. A client creates an empty file with the extension
/// [`SYNC_PUBLISH`] or [`SYNC_REFRESH`]. The worker writes the response into that file, and then
/// unlinks the file. The response is the JSON of a `Result<Vec<String>, String>`, with the relative
/// paths that could not be published (copied to the user's folder).
pub const PRIVATE_REQUESTS_DIR: &str = "requests";
/// A marker file that exists once changes have been published while the program was still running.
pub const PRIVATE_PUBLISHED_MARKER: &str = "published";
/// Requests that the program's changes be copied to the user's folder now.
pub const SYNC_PUBLISH: &str = "publish";
/// Requests a refresh of the private folder, so that the program sees the files that its jobs have
/// written to the user's folder.
pub const SYNC_REFRESH: &str = "refresh";

/// The metric that a hyperparameter search minimizes. Set for trials with a private working folder.
pub const MINIMIZE_VARIABLE: &str = "COHORT_MINIMIZE";
/// The metric that a hyperparameter search maximizes. Set for trials with a private working folder.
pub const MAXIMIZE_VARIABLE: &str = "COHORT_MAXIMIZE";

/// Maximum length of `TF_CONFIG`. Linux limits one environment variable to 128 KiB.
const MAX_TF_CONFIG_BYTES: usize = 100_000;

/// A task's position in its workload, from which its environment variables are derived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskPlacement<'a> {
    /// The task.
    pub task: &'a TaskId,
    /// Number of ranks of the workload.
    pub world_size: u32,
    /// Number of this rank among those on the same worker, from 0.
    pub local_rank: u32,
    /// Number of ranks of the workload on the same worker.
    pub local_world_size: u32,
    /// Number of threads with which the task computes.
    pub threads: u32,
}

/// Returns the variables that a task gets in addition to the worker's own. They never contain a
/// secret.
pub fn task_environment(placement: &TaskPlacement<'_>) -> BTreeMap<&'static str, String> {
    let threads = placement.threads.to_string();
    BTreeMap::from([
        ("RANK", placement.task.rank.0.to_string()),
        ("WORLD_SIZE", placement.world_size.to_string()),
        ("LOCAL_RANK", placement.local_rank.to_string()),
        ("LOCAL_WORLD_SIZE", placement.local_world_size.to_string()),
        ("COHORT_JOB", placement.task.workload.to_string()),
        ("COHORT_GENERATION", placement.task.generation.0.to_string()),
        ("OMP_NUM_THREADS", threads.clone()),
        ("RAYON_NUM_THREADS", threads),
    ])
}

/// Returns the variables with which the processes of a user's program find each other. `peers`
/// holds their addresses in rank order.
///
/// torchrun reads its arguments from the `PET_*` variables. A plain `torchrun train.py` on each
/// host therefore joins one shared process group.
pub fn rendezvous_environment(peers: &[SocketAddr], rank: Rank) -> BTreeMap<&'static str, String> {
    let Some(master) = peers.first() else { return BTreeMap::new() };
    let host = master.ip().to_string();
    let port = master.port().to_string();
    let mut variables = BTreeMap::from([
        ("MASTER_ADDR", host.clone()),
        ("MASTER_PORT", port.clone()),
        ("PET_MASTER_ADDR", host),
        ("PET_MASTER_PORT", port),
        ("PET_NNODES", peers.len().to_string()),
        ("PET_NODE_RANK", rank.0.to_string()),
        ("JAX_COORDINATOR_ADDRESS", master.to_string()),
    ]);

    let task = json!({ "type": "worker", "index": rank.0 });
    let tf_config = json!({ "cluster": { "worker": peers }, "task": task }).to_string();
    if peers.len() > 1 && tf_config.len() <= MAX_TF_CONFIG_BYTES {
        variables.insert("TF_CONFIG", tf_config);
    }
    variables
}
