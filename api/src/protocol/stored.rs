//! Run descriptions in the object store, and the messages that another cluster uses to find and
//! *adopt* (take over and continue) those runs.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Name, Step};
use crate::provenance::Provenance;
use crate::records::{CheckpointInfo, Phase};
use crate::spec::WorkloadSpec;
use crate::spec::model::ModelArtifact;
use crate::tracking::Dataset;

/// The tag of an adopted run. Its value is the id of the run that it continues.
pub const ADOPTED_FROM_TAG: &str = "adopted-from";

/// Everything that a cluster needs to continue a run, apart from the run's files. A run is a
/// training job or a user's own program.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoredRun {
    /// The format of this document.
    pub format: u32,
    /// Identifies the cluster that owns the run, by the marker that the cluster keeps in the store.
    pub cluster: String,
    /// The store to which the URIs in this document belong.
    pub store_uri: String,
    /// The id under which its files are stored.
    pub id: Name,
    /// The run's name within its project.
    pub name: Name,
    /// The run's project.
    pub project: String,
    /// The user who submitted it.
    pub user: String,
    /// The run's tags.
    pub tags: BTreeMap<String, String>,
    /// How the run ended, or `Running` if it has not ended, even while it is queued.
    pub state: Phase,
    /// Milliseconds since the Unix epoch.
    pub submitted_ms: u64,
    /// The run's specification, without secrets.
    pub spec: WorkloadSpec,
    /// The names of the secrets that must be given again.
    pub secrets: BTreeSet<String>,
    /// The run's last generation. The generation increases each time the ranks form a new process
    /// group.
    pub generation: Generation,
    /// For an adopted run, the last generation before the adoption.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_generation: Option<Generation>,
    /// Complete checkpoints from this generation onwards are valid, even if `checkpoints` does not
    /// list them.
    pub oldest_open_generation: Generation,
    /// The committed checkpoints, oldest first.
    pub checkpoints: Vec<CheckpointInfo>,
    /// Describes everything about the ranks' hosts that can affect bit-exact results, such as the
    /// CPU type.
    pub fingerprint: Option<String>,
    /// The run's code and packages.
    pub provenance: Provenance,
    /// The digests of its data channels.
    pub datasets: Vec<Dataset>,
    /// The finished model.
    pub model: Option<ModelArtifact>,
    /// The names of the secret variables with which the model would have been served.
    pub model_secrets: BTreeSet<String>,
}

impl StoredRun {
    /// The format that this release writes and reads.
    pub const FORMAT: u32 = 1;

    /// Returns the step of the last committed checkpoint.
    pub fn step(&self) -> Option<Step> {
        self.checkpoints.last().map(|checkpoint| checkpoint.step)
    }
}

/// Selects stored runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RunFilter {
    /// Every run.
    All,
    /// The runs with this name.
    Name(Name),
    /// The run with this id.
    Id(Name),
}

/// The runs in the store of which this cluster has no record.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StoredRuns {
    /// The runs, newest first.
    pub runs: Vec<StoredRun>,
    /// The number of older runs that were not read.
    #[serde(rename = "omitted")]
    pub omitted_count: usize,
    /// An error message for each description that cannot be read.
    #[serde(rename = "unreadable")]
    pub read_errors: Vec<String>,
    /// Whether the store has files under the requested name that come from an older release, which
    /// wrote no run descriptions.
    pub has_undescribed_files: bool,
}

/// Asks the leader to adopt a stored run. The client repeats the request until the adoption is done.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AdoptRequest {
    /// A random idempotency token, which stays the same when the request is repeated.
    pub token: String,
    /// The name of the stored run.
    pub name: Name,
    /// The id of the stored run.
    pub id: Name,
    /// The spec with which the run continues, including its secrets.
    pub spec: WorkloadSpec,
    /// Whether a command workload may continue on other data than it last ran with, and a job
    /// on data that its ranks cannot compare with its checkpoint.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_changed_data: bool,
    /// Whether to go without older checkpoints whose list is damaged or missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_lost_checkpoints: bool,
}

impl AdoptRequest {
    /// Builds a request to continue `run` with `spec`, unless its data or checkpoints are in doubt.
    pub fn new(token: String, run: &StoredRun, spec: WorkloadSpec) -> Self {
        Self {
            token,
            name: run.name.clone(),
            id: run.id.clone(),
            spec,
            allow_changed_data: false,
            allow_lost_checkpoints: false,
        }
    }
}

/// The progress of an adoption.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "stage", rename_all = "kebab-case")]
pub enum AdoptProgress {
    /// The leader reads the run's description.
    Reading,
    /// The leader watches the heartbeat of the run's original cluster, to see whether that cluster
    /// is still alive.
    Watching,
    /// The leader copies the checkpoint and the saved files.
    Copying {
        /// Bytes copied so far.
        bytes: u64,
        /// Bytes to copy.
        total: u64,
    },
    /// The run is queued.
    Done {
        /// The run's id in this cluster.
        id: Name,
        /// The last generation before the adoption.
        generation: Generation,
        /// The step of the checkpoint from which it continues.
        step: Option<Step>,
        /// Warnings, for example about a damaged checkpoint.
        warnings: Vec<String>,
    },
}
