//! Client requests. A client can send them to any coordinator, and the leader executes them.
//!
//! A *record* is a JSON document in the cluster's state, and its *kind* is its type, such as `job`.
//! A *command workload* runs a user's own program, and is unrelated to the `Command` enum.
//!
//! A coordinator rejects unknown fields. They come from a newer client, and ignoring them would do
//! something other than what the user asked for.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::diagnosis::profile::ProfileRequest;
use crate::ids::{Generation, Name, NodeId, Rank};
use crate::ignored::IgnoredSettingsChange;
use crate::protocol::events::ModelArtifact;
use crate::protocol::query::Query;
use crate::protocol::stored::{AdoptRequest, RunFilter, StoredRun};
use crate::spec::WorkloadSpec;
use crate::spec::serving::RequestLoad;
use crate::tracking::{ExperimentEdit, Measurement, RunEdit};
use crate::units::TimeSpan;

/// Maximum size of a request: 1 MiB for a job file, plus 64 KiB for the other fields.
pub const MAX_COMMAND_BYTES: usize = (1 << 20) + (64 << 10);
/// Maximum size of a response, enough for all records of a large cluster.
pub const MAX_REPLY_BYTES: usize = 64 << 20;

/// A client request. A mutating request can safely be retried with the same request id.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Command {
    /// Runs a job or a command. Returns its record.
    Submit {
        /// The workload.
        spec: WorkloadSpec,
    },
    /// Creates or changes a record that is not a workload. Returns the record.
    Apply(ApplyRequest),
    /// Creates a run that executes outside the cluster, or logs more data to any run. Returns its
    /// record.
    Log(RunEdit),
    /// Records the latest values of logged metrics, unless newer values are already recorded.
    /// Returns the record of one of the runs.
    Measure {
        /// The values, keyed by run id and metric name. Deleted runs are skipped.
        runs: BTreeMap<String, BTreeMap<String, Measurement>>,
    },
    /// Creates or changes an experiment. Returns its record.
    Experiment(ExperimentEdit),
    /// Changes the tags of any record. Returns the record.
    Tag {
        /// The record's kind.
        kind: String,
        /// The record's name or id.
        name: String,
        /// Tags that are added or replaced.
        set: BTreeMap<String, String>,
        /// The names of tags that are removed.
        remove: Vec<String>,
    },
    /// Stops a record and its children. A job writes a checkpoint first. Returns the record.
    Stop {
        /// The record's kind.
        kind: String,
        /// The record's name or id.
        name: String,
    },
    /// Requeues a job or command workload that has ended, to continue from its last checkpoint.
    /// Returns its record.
    Resume {
        /// The workload's name or id.
        name: String,
        /// The job with new settings. Required to continue a job that has succeeded.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        spec: Option<WorkloadSpec>,
        /// Whether a command workload may continue on other data than it last ran with, and a job
        /// on data that its ranks cannot compare with its checkpoint.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        allow_changed_data: bool,
    },
    /// Lists the runs that other clusters have left in the object store. Returns
    /// [`StoredRuns`](super::stored::StoredRuns).
    StoredRuns {
        /// Which runs.
        filter: RunFilter,
    },
    /// Continues a run of another cluster. Returns an
    /// [`AdoptProgress`](super::stored::AdoptProgress).
    Adopt(Box<AdoptRequest>),
    /// Queues an adopted run once its files are copied. Only the leader itself sends this. Returns
    /// the record.
    QueueAdopted {
        /// The run. Its id and checkpoints refer to this cluster's copy of the files.
        run: Box<StoredRun>,
        /// As in [`Self::Resume`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        allow_changed_data: bool,
    },
    /// Deletes a record, and returns its id. A workload must have ended, and is deleted with its
    /// checkpoints and logs. Any other record is deleted with its children, which are stopped
    /// first.
    Delete {
        /// The kind of the record.
        kind: String,
        /// The record's name or id.
        name: String,
        /// Whether to allow deleting a model that an endpoint uses. The model's name is released at
        /// once. Its files are deleted when the endpoint has ended.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        when_unused: bool,
    },
    /// Registers files in the store as the next version of a model. Returns its record.
    Register {
        /// The model's name.
        name: Name,
        /// The model's algorithm. Empty if a program serves the model.
        #[serde(default)]
        algorithm: String,
        /// The model's files, and how they are served.
        fact: Box<ModelArtifact>,
    },
    /// Moves a worker's tasks elsewhere and gives it no new ones. Returns the worker.
    Drain {
        /// The worker.
        worker: Name,
        /// How long the tasks have to save their state. Defaults to the worker's
        /// `worker.stop_timeout`.
        deadline: Option<TimeSpan>,
        /// Whether to reject the request if the worker has a task.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        if_idle: bool,
    },
    /// Lets a drained worker take tasks again. Returns the worker.
    Undrain {
        /// The worker.
        worker: Name,
    },
    /// Reports the request load on replicas, which the leader keeps in memory for a few seconds.
    /// Returns `null`.
    Demand {
        /// The reporter. Reports from different sources are summed.
        source: String,
        /// The load, keyed by workload name.
        demands: BTreeMap<Name, RequestLoad>,
    },
    /// Reports the queues in which a coordinator has stored asynchronous requests since its last
    /// report. Returns `null`.
    Queued {
        /// The coordinator.
        node: NodeId,
        /// The folders of the queues in the store. An empty string means all queues.
        folders: BTreeSet<String>,
    },
    /// Reads one record. Returns a [`ListedRecord`](crate::protocol::query::ListedRecord).
    Get {
        /// One of `api::records::KIND_…`.
        kind: String,
        /// The record's name or id.
        id: String,
    },
    /// Reads all records of one kind, in order of their ids.
    List {
        /// One of `api::records::KIND_…`.
        kind: String,
        /// Only records whose id has this prefix are returned.
        id_prefix: String,
    },
    /// Reads one page of a list. Returns a [`QueryPage`](crate::protocol::query::QueryPage).
    Query(Query),
    /// Returns the caller's permissions, as defined in `coordinator/core`.
    Whoami,
    /// Encrypts a secret of a command workload or webhook, for a caller without the cluster token.
    /// Returns the ciphertext as a string.
    Seal {
        /// The name that the ciphertext is bound to. Decryption requires the same name.
        name: String,
        /// The secret.
        value: crate::ids::Secret,
    },
    /// Lists, renews or retires tokens or signing keys. Returns a
    /// [`RenewalResponse`](super::renewal::RenewalResponse).
    Renewal {
        /// Whether tokens or signing keys are meant.
        subject: super::renewal::SecretKind,
        /// The action to take.
        step: super::renewal::RenewalAction,
    },
    /// Reads or verifies part of the audit log. Returns an [`AuditPage`](crate::audit::AuditPage).
    Audit {
        /// Which part.
        request: crate::audit::AuditRequest,
    },
    /// Appends the events that a coordinator has seen to the audit log. Returns `null`.
    #[serde(rename = "witness")]
    RecordAudit {
        /// Refused requests, and changes that were not made through a `Command`.
        events: Vec<crate::audit::AuditEvent>,
    },
    /// Queries spending. Returns a [`SpendingReport`](crate::spending::SpendingReport).
    Cost {
        /// The period to report, and whose spending.
        #[serde(default)]
        request: crate::spending::SpendingQuery,
    },
    /// Previews the cleanup rules for old runs and models. Returns a list of
    /// [`CleanupCandidate`](crate::cleanup::CleanupCandidate)s.
    Cleanup {
        /// The rules to preview. If empty, each project's own rules are used.
        #[serde(default)]
        rules: crate::cleanup::CleanupRules,
    },
    /// Lists the workers.
    Workers,
    /// Lists the workers, including those that are lost or have left.
    AllWorkers,
    /// Removes a lost or departed worker from that list. Returns its name.
    ForgetWorker {
        /// The worker.
        worker: Name,
    },
    /// Tells the leader that an autoscaler can add workers, so that it queues work that none of
    /// the present workers can run. Returns which workers lack what waiting work needs, as defined
    /// in `coordinator/core`.
    AnnouncePool {
        /// How long the announcement holds unless it is repeated.
        valid_for: TimeSpan,
    },
    /// Lists the waiting workloads and their reasons. Returns a
    /// [`QueueView`](crate::queue::QueueView).
    Queue,
    /// Reads the flight logs of a job's ranks, which list their most recent collective operations.
    Flight {
        /// The name or id of the job.
        job: String,
        /// The generation (the job's restart counter). Defaults to the current generation, or the
        /// newest one with saved flight logs.
        generation: Option<Generation>,
        /// Whether to capture the ranks' thread stacks now. Otherwise only the stacks saved when a
        /// rank was replaced are returned.
        stacks: bool,
    },
    /// Makes ranks of a running job record their next steps, or reads that recording. Returns a
    /// [`ProfileProgress`](crate::diagnosis::profile::ProfileProgress).
    Profile {
        /// The name or id of the job.
        job: String,
        /// The generation from the first response. The request is rejected once the job has left it.
        generation: Option<Generation>,
        /// The ranks to ask. If empty, the job's first ranks are asked.
        ranks: BTreeSet<Rank>,
        /// The request to each rank.
        request: ProfileRequest,
    },
}

impl Command {
    /// Returns the command's name, as used in logs and request ids.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Submit { .. } => "submit",
            Self::Apply(_) => "apply",
            Self::Log(_) => "log",
            Self::Measure { .. } => "measure",
            Self::Experiment(_) => "experiment",
            Self::Tag { .. } => "tag",
            Self::Query(_) => "query",
            Self::Stop { .. } => "stop",
            Self::Resume { .. } => "resume",
            Self::StoredRuns { .. } => "stored-runs",
            Self::Adopt(_) | Self::QueueAdopted { .. } => "adopt",
            Self::Delete { .. } => "delete",
            Self::Register { .. } => "register",
            Self::Drain { .. } => "drain",
            Self::Undrain { .. } => "undrain",
            Self::Demand { .. } => "demand",
            Self::Queued { .. } => "queued",
            Self::Get { .. } => "get",
            Self::List { .. } => "list",
            Self::Whoami => "whoami",
            Self::Seal { .. } => "seal",
            Self::Renewal { .. } => "renewal",
            Self::Audit { .. } => "audit",
            Self::RecordAudit { .. } => "witness",
            Self::Cost { .. } => "cost",
            Self::Cleanup { .. } => "cleanup",
            Self::Workers => "workers",
            Self::AllWorkers => "all-workers",
            Self::ForgetWorker { .. } => "forget-worker",
            Self::AnnouncePool { .. } => "announce-pool",
            Self::Queue => "queue",
            Self::Flight { .. } => "flight",
            Self::Profile { .. } => "profile",
        }
    }
}

/// Creates or changes a record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApplyRequest {
    /// The record's kind.
    pub kind: String,
    /// The record's name.
    pub name: Name,
    /// The precondition. The request is rejected if the record does not meet it.
    #[serde(default)]
    pub expected: Precondition,
    /// Tags that are added or replaced.
    #[serde(default)]
    pub tags: BTreeMap<String, String>,
    /// How the record's list of ignored settings changes.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub ignored_settings: IgnoredSettingsChange,
    /// For a user: whether they may become the first member while roles are off. Their jobs can
    /// then read the cluster's token.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_roles: bool,
    /// The record's complete spec.
    pub spec: Value,
}

impl ApplyRequest {
    /// Builds a request that creates the record or replaces its spec.
    pub fn new(kind: &str, name: Name, spec: Value) -> Self {
        Self {
            kind: kind.to_owned(),
            name,
            expected: Precondition::Any,
            tags: BTreeMap::new(),
            ignored_settings: IgnoredSettingsChange::default(),
            without_roles: false,
            spec,
        }
    }
}

/// The state that a record must be in for an apply request to succeed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Precondition {
    /// No precondition.
    #[default]
    Any,
    /// The record must not exist.
    Absent,
    /// The record must have this revision.
    Revision(u64),
}

/// A record and its version, as returned in a response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RecordWithVersion<T> {
    /// Grows with every write of the record.
    pub version: u64,
    /// The document.
    pub record: T,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_round_trips_and_unknown_fields_are_rejected() {
        let command = Command::Drain {
            worker: "w1".parse().expect("a name"),
            deadline: Some(TimeSpan::seconds(90)),
            if_idle: false,
        };

        let json = serde_json::to_string(&command).expect("JSON");
        assert_eq!(json, r#"{"command":"drain","worker":"w1","deadline":"90s"}"#);
        assert_eq!(serde_json::from_str::<Command>(&json).expect("reads"), command);

        let with_unknown_field = json.replace("deadline", "deadlines");
        let error =
            serde_json::from_str::<Command>(&with_unknown_field).expect_err("an unknown field");
        assert!(error.to_string().contains("unknown field `deadlines`"), "{error}");
    }
}
