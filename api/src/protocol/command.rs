//! The requests of clients. A client can send them to any coordinator; the leader executes them.
//!
//! A coordinator refuses fields that it does not know. They come from a newer client, and ignoring them
//! would do something else than what the user asked for.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::ids::{Generation, Name, NodeId};
use crate::protocol::events::ModelFact;
use crate::protocol::query::Query;
use crate::protocol::stored::{AdoptRequest, RunFilter, StoredRun};
use crate::spec::Spec;
use crate::spec::serving::Demand;
use crate::tracking::{ExperimentEdit, Log, Measured};
use crate::units::Span;

/// Largest command: a job file can have 1 MiB, and the rest is small.
pub const COMMAND_BYTES_MAX: usize = (1 << 20) + (64 << 10);
/// Largest answer: all records of a large cluster.
pub const REPLY_BYTES_MAX: usize = 64 << 20;

/// A request of a client. A request that changes something can be repeated with the same request id.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Command {
    /// Runs a workload, or changes a running endpoint. The answer is its record.
    Submit {
        /// The user, from clients of the releases up to 2e51e9c. Later ones name it beside every command.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        owner: String,
        /// The workload.
        spec: Spec,
    },
    /// Creates or changes a record that is no workload. The answer is the record.
    Apply(Apply),
    /// Creates a run outside the cluster, or adds to what is known about any run. The answer is its record.
    Log(Log),
    /// Records the last values of logged metrics, unless later ones are recorded. The answer is one of the records.
    Measure {
        /// By the ids of the runs and the names of the metrics. Runs that were deleted are left out.
        runs: BTreeMap<String, BTreeMap<String, Measured>>,
    },
    /// Creates or changes an experiment. The answer is its record.
    Experiment(ExperimentEdit),
    /// Changes the tags of any record. The answer is the record.
    Tag {
        /// Its kind.
        kind: String,
        /// Its name or id.
        name: String,
        /// Tags that are added or replaced.
        set: BTreeMap<String, String>,
        /// The names of tags that are removed.
        remove: Vec<String>,
    },
    /// Stops a record and its children; a job writes a checkpoint first. The answer is its record.
    Stop {
        /// Its kind.
        kind: String,
        /// Its name or id.
        name: String,
    },
    /// Puts a job or command that has ended back into the queue. It continues from its last checkpoint. The answer is
    /// its record.
    Resume {
        /// Its name or id.
        name: String,
        /// The job with new settings. A job that has succeeded only continues with it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        spec: Option<Spec>,
    },
    /// Lists runs of other clusters. The answer is a [`StoredRuns`](super::stored::StoredRuns).
    StoredRuns {
        /// Which runs.
        filter: RunFilter,
    },
    /// Continues a run of another cluster. The answer is an [`AdoptProgress`](super::stored::AdoptProgress).
    Adopt(Box<AdoptRequest>),
    /// Queues an adopted run whose files are copied. Only the leader itself sends this. The answer is the record.
    QueueAdopted {
        /// The run, with the id and the checkpoints of the copy.
        run: Box<StoredRun>,
    },
    /// Deletes a workload that has ended, with its checkpoints and logs, or another record with its children, which are
    /// stopped first. The answer is the id of the record.
    Delete {
        /// The kind of the record.
        kind: String,
        /// Its name or id.
        name: String,
        /// A model that an endpoint uses is not refused: it loses its name at once, and its files when that has ended.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        when_unused: bool,
    },
    /// Records files in the store as the next version of a model. The answer is its record.
    Register {
        /// The model's name.
        name: Name,
        /// Its algorithm; empty: a program serves it.
        #[serde(default)]
        algorithm: String,
        /// Its files, and how they are served.
        fact: Box<ModelFact>,
    },
    /// Moves the tasks of a worker away and gives it no new ones. The answer is the worker.
    Drain {
        /// The worker.
        worker: Name,
        /// Time that its tasks have to save their state; absent: `worker.stop_timeout` of the worker.
        deadline: Option<Span>,
        /// The request is refused if the worker has a task.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        if_idle: bool,
    },
    /// Lets a drained worker take tasks again. The answer is the worker.
    Undrain {
        /// The worker.
        worker: Name,
    },
    /// Says how many requests there are for replicas. The leader keeps it in memory for some seconds. The answer is `null`.
    Demand {
        /// Who has them. What different sources say is added up.
        source: String,
        /// By the names of the workloads.
        demands: BTreeMap<Name, Demand>,
    },
    /// Says in which queues a coordinator has stored asynchronous requests since it last said so. The answer is `null`.
    Queued {
        /// The coordinator.
        node: NodeId,
        /// The folders of the queues in the store; an empty one stands for all.
        folders: BTreeSet<String>,
    },
    /// Reads one record. The answer is a [`Listed`](crate::protocol::query::Listed).
    Get {
        /// One of `api::records::KIND_…`.
        kind: String,
        /// Its name or id.
        id: String,
    },
    /// Reads all records of one kind, in order of their ids.
    List {
        /// One of `api::records::KIND_…`.
        kind: String,
        /// Only records whose id starts with this text.
        id_prefix: String,
    },
    /// Reads one page of a list. The answer is a [`Page`](crate::protocol::query::Page).
    Query(Query),
    /// Asks what the caller may do. The answer is a `Rights` of `coordinator/core`.
    Whoami,
    /// Encrypts a secret of a command or a webhook, for a caller without the cluster's token. The answer is a text.
    Seal {
        /// The name for which it can be decrypted.
        name: String,
        /// The secret.
        value: crate::ids::Secret,
    },
    /// Lists, renews or retires tokens or signing keys. The answer is an [`Answer`](super::renewal::Answer).
    Renewal {
        /// Which of the two.
        subject: super::renewal::Subject,
        /// What is done.
        step: super::renewal::Step,
    },
    /// Reads or verifies a part of the audit log. The answer is a [`Page`](crate::audit::Page).
    Audit {
        /// Which part.
        request: crate::audit::Request,
    },
    /// Adds what a coordinator has seen to the audit log. The answer is `null`.
    #[serde(rename = "witness")]
    RecordAudit {
        /// Changes that were no commands, and refusals.
        events: Vec<crate::audit::Event>,
    },
    /// Asks what was spent. The answer is a [`Report`](crate::spending::Report).
    Cost {
        /// When, and by whom.
        #[serde(default)]
        request: crate::spending::Request,
    },
    /// Asks what rules for old runs and models would do. The answer is a list of [`Item`](crate::cleanup::Item)s.
    Cleanup {
        /// Empty: those of the projects.
        #[serde(default)]
        rules: crate::cleanup::Rules,
    },
    /// Lists the workers.
    Workers,
    /// Lists the workers, with those that are lost or have left.
    AllWorkers,
    /// Takes a worker that is lost or has left off that list. The answer is its name.
    ForgetWorker {
        /// The worker.
        worker: Name,
    },
    /// Says what waits and why. The answer is a [`QueueView`](crate::queue::QueueView).
    Queue,
    /// Reads the last collective operations of a job's ranks.
    Flight {
        /// The name or id of the job.
        job: String,
        /// Absent: the current generation, or the newest one with saved flight logs.
        generation: Option<Generation>,
        /// True: also read the stacks of the ranks' threads now. False: only those that were saved when
        /// a rank was replaced.
        stacks: bool,
    },
}

impl Command {
    /// Its name in logs and request ids.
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
            Self::Queue => "queue",
            Self::Flight { .. } => "flight",
        }
    }
}

/// Creates or changes a record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Apply {
    /// Its kind.
    pub kind: String,
    /// Its name.
    pub name: Name,
    /// The request is refused if the record is not as expected.
    #[serde(default)]
    pub expected: Expected,
    /// Tags that are added or replaced.
    #[serde(default)]
    pub tags: BTreeMap<String, String>,
    /// Its whole specification.
    pub spec: Value,
}

impl Apply {
    /// Creates the record, or replaces its specification.
    pub fn new(kind: &str, name: Name, spec: Value) -> Self {
        Self { kind: kind.to_owned(), name, expected: Expected::Any, tags: BTreeMap::new(), spec }
    }
}

/// What a client knows about the record that it applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Expected {
    /// Nothing.
    #[default]
    Any,
    /// There is none.
    Absent,
    /// It has this revision.
    Revision(u64),
}

/// A record in an answer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Recorded<T> {
    /// Grows with every write of the record.
    pub version: u64,
    /// The document.
    pub record: T,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_reads_back_and_an_unknown_field_is_refused() {
        let command = Command::Drain {
            worker: "w1".parse().expect("a name"),
            deadline: Some(Span::seconds(90)),
            if_idle: false,
        };
        let json = serde_json::to_string(&command).expect("JSON");
        assert_eq!(json, r#"{"command":"drain","worker":"w1","deadline":"90s"}"#);
        assert_eq!(serde_json::from_str::<Command>(&json).expect("reads"), command);
        let newer = json.replace("deadline", "deadlines");
        let refused = serde_json::from_str::<Command>(&newer).expect_err("an unknown field");
        assert!(refused.to_string().contains("unknown field `deadlines`"), "{refused}");
    }
}
