//! The inputs and outputs of the leader's pure decision core. The behaviour is in `leader.rs`.
//!
//! The *shell* is the code around the core that does all I/O: it feeds in inputs, commits
//! transactions and runs effects. A *generation* is one numbered set of a job's ranks. A *heavy*
//! task is background work that runs in its own process.

use std::collections::BTreeMap;
use std::fmt;

use api::caller::Caller;
use api::ids::{Generation, Name, Rank, Step};
use api::protocol::command::Command;
use api::protocol::events::{CheckpointInfo, JobEvent};
use api::protocol::session::{CoordinatorMessage, WorkerHello, WorkerMessage};
use api::spec::serving::RequestLoad;
use api::units::TimeSpan;
use serde_json::Value;

use crate::records::{ArchiveUnavailable, ArchiveUpdate};
use crate::transaction::{RecordKey, Transaction};

/// Milliseconds since the Unix epoch, on the leader's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Millis(pub u64);

impl Millis {
    /// Returns the time that is `milliseconds` later.
    pub fn plus(self, milliseconds: u64) -> Self {
        Self(self.0.saturating_add(milliseconds))
    }

    /// Returns the milliseconds since `earlier`, or 0 if the clock went backwards.
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// One worker's session stream, numbered by the shell; never used twice by one leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{}", self.0)
    }
}

/// The leader's settings.
#[derive(Clone, Debug)]
pub struct LeaderOptions {
    /// Time without a message from a worker after which its tasks count as lost.
    pub lease_ms: u64,
    /// Time that a new leader waits for the workers named in the records to reconnect.
    pub grace_ms: u64,
    /// The cluster's id. Workers of another cluster are rejected.
    pub cluster_id: String,
    /// How often a worker must send a message.
    pub heartbeat: TimeSpan,
    /// Time after which ended workloads are deleted with everything they own. `None` keeps them
    /// forever.
    pub retention_ms: Option<u64>,
    /// False while the records of a stopped cluster are only read: no schedule fires, and no task starts.
    pub should_reconcile: bool,
    /// The store's URI.
    pub store_uri: String,
    /// Whether to reject a user's workload that asks for a protection that it does not get.
    pub refuse_ignored_protections: bool,
}

/// Something the leader has to react to.
#[derive(Clone, Debug)]
pub enum LeaderInput {
    /// The leader read no messages for a while, because a commit was slow or the process was
    /// paused. Messages sent during the pause arrive after this input.
    WasPaused {
        /// The length of the pause.
        milliseconds: u64,
    },
    /// A client requests a change. Read-only commands are rejected, because the shell serves them.
    Command {
        /// The sender, whom the shell has authenticated.
        caller: Caller,
        /// The request.
        command: Command,
    },
    /// A worker opened a session; the shell has checked its token.
    WorkerHello {
        /// The new session.
        session: SessionId,
        /// The worker's identity and running tasks.
        hello: WorkerHello,
    },
    /// A worker sent a message on its session.
    WorkerMessage {
        /// The worker's session.
        session: SessionId,
        /// The message.
        message: WorkerMessage,
    },
    /// A session ended.
    WorkerDetached {
        /// The ended session.
        session: SessionId,
    },
    /// The checkpoints that an ended generation left in the store, in response to
    /// [`Effect::Adopt`].
    Adopted {
        /// The job.
        job: Name,
        /// The generation whose checkpoints were listed.
        generation: Generation,
        /// The complete manifests of that generation found in the store; none when the store could
        /// not be read.
        checkpoints: Vec<CheckpointInfo>,
    },
    /// The result of [`Effect::Diagnose`].
    Diagnosed {
        /// The job.
        job: Name,
        /// The generation that was diagnosed.
        generation: Generation,
        /// The rank that the others wait for, if there is one.
        suspect: Option<Rank>,
        /// A human-readable summary of the flight logs (each rank's recent collective calls).
        text: String,
    },
    /// A heavy task is ready for an attempt. The leader responds with [`Effect::PlaceTask`] or
    /// [`Effect::CancelTask`].
    TaskReady {
        /// The task's id.
        ticket: u64,
        /// The workers that can run it.
        workers: EligibleWorkers,
        /// Whether this is the first attempt under this leader, or a retry.
        attempt: TaskAttempt,
    },
    /// The result of [`Effect::StartTask`].
    TaskEnded {
        /// The task's id.
        ticket: u64,
        /// The task's output, or why it failed permanently.
        result: Result<Value, String>,
    },
    /// A gateway or a request queue reports its current load for serving replicas, which may be
    /// zero.
    Demand {
        /// The reporter. Reports from different sources are summed.
        source: String,
        /// The load, keyed by workload name.
        demands: BTreeMap<Name, RequestLoad>,
    },
    /// An autoscaler can add workers.
    PoolAnnounced {
        /// How long that holds unless it is announced again.
        valid_for_ms: u64,
    },
    /// Records move to the archive.
    Archive(ArchiveUpdate),
    /// Time has passed.
    Tick,
    /// The last input led to a transaction: there may be more to do.
    Committed,
}

impl From<Command> for LeaderInput {
    fn from(command: Command) -> Self {
        Self::Command { caller: Caller::with_cluster_token(""), command }
    }
}

/// Slow work that a record needs. It must be idempotent.
#[derive(Clone, Debug, PartialEq)]
pub struct BackgroundTask {
    /// A name that is unique among the record's tasks. Different work needs a different name.
    pub name: String,
    /// The type of work, phrased to complete the sentence "cannot …".
    pub work_type: &'static str,
    /// Determines the process in which the task runs.
    pub weight: TaskWeight,
    /// The task's input.
    pub input: Value,
    /// The URIs and paths that the input refers to.
    pub addresses: Vec<api::spec::address::SpecAddress>,
    /// The project to which the task is confined, if role-based access control is enabled.
    pub tenant: Option<Box<api::protocol::tenant::Tenant>>,
}

/// Determines the process in which a task runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskWeight {
    /// Runs in the leader's process.
    Light,
    /// Runs in its own process. A record has at most one such task at a time.
    Heavy,
    /// Like `Heavy`, and sends requests to the leader's HTTP port.
    HeavyWithHttp,
}

/// The workers that can run a heavy task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EligibleWorkers {
    /// Every worker.
    All,
    /// The workers on this host.
    OnHost(String),
    /// No worker.
    None,
}

/// An attempt at a heavy task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskAttempt {
    /// The first attempt under this leader.
    First,
    /// The previous attempt reported a temporary error.
    AfterError,
    /// The previous attempt was interrupted, for this reason.
    AfterLoss(String),
}

/// Where the process of a heavy task is started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskPlacement {
    /// By the worker with this session, on this host.
    Worker(SessionId, String),
    /// By the leader's coordinator.
    Coordinator,
    /// Nowhere yet: ask again soon.
    Later,
}

/// The leader's response to one input.
#[derive(Clone, Debug, Default)]
pub struct Decision {
    /// The transaction to commit. Its request id is empty: the shell fills in the client's, or a
    /// fresh one.
    pub transaction: Option<Transaction>,
    /// The effects to run in order after the commit, or at once if there is no transaction. If the
    /// commit fails, the shell discards both the effects and the [`crate::Leader`].
    pub effects: Vec<Effect>,
    /// For a client's input, the record to return after the commit, or the rejection. Workers have
    /// no record, so after a drain or undrain the key only names the worker.
    pub reply: Option<Result<RecordKey, Rejection>>,
    /// Why this was decided, for the log.
    pub reason: Option<String>,
}

/// Why a client's request was rejected. The message says what was found, what was expected and what
/// to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// There is no such job, model or endpoint.
    #[error("{0}")]
    NotFound(String),
    /// A record of this name exists.
    #[error("{0}")]
    Exists(String),
    /// The current state does not allow the request.
    #[error("{0}")]
    Conflict(String),
    /// The request itself is wrong.
    #[error("{0}")]
    Invalid(String),
    /// The caller may not do this.
    #[error(transparent)]
    Denied(#[from] AccessDenied),
    /// A temporary failure: the same request may succeed later.
    #[error(transparent)]
    Unavailable(#[from] ArchiveUnavailable),
}

/// Something for the shell to do outside the records.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send a message to a worker. `Assignment::Train` carries an empty secret, which the shell
    /// fills in. The shell generates one secret per job and generation on first use, and keeps it
    /// in memory.
    Send {
        /// The worker's session.
        session: SessionId,
        /// The message to send.
        message: CoordinatorMessage,
    },
    /// End a session.
    CloseSession {
        /// The session to end.
        session: SessionId,
        /// The reason, for the worker's log.
        reason: String,
    },
    /// Notify the clients that follow the workload. Every recorded state is published.
    Publish {
        /// The workload.
        job: Name,
        /// The event to publish.
        event: JobEvent,
    },
    /// List the complete manifests that this generation left in the store, and respond with
    /// [`LeaderInput::Adopted`].
    Adopt {
        /// The job.
        job: Name,
        /// The generation that ended.
        generation: Generation,
        /// Only checkpoints after this step are of interest.
        after: Option<Step>,
    },
    /// Compare the flight logs of hanging ranks, and respond with [`LeaderInput::Diagnosed`].
    Diagnose {
        /// The job.
        job: Name,
        /// The generation that hangs.
        generation: Generation,
    },
    /// List the job's checkpoints in the store and delete those that [`crate::CheckpointRetention`]
    /// no longer retains. The retention is read after the commit. May be done late, twice, or in
    /// part.
    CollectGarbage {
        /// The job.
        job: Name,
        /// A generation with no running ranks, whose incomplete checkpoints may be deleted.
        ended_generation: Option<Generation>,
    },
    /// Delete the stored files of a workload, or of one of its models. May be done late or twice.
    Delete {
        /// The record that is removed.
        owner: RecordKey,
        /// The workload.
        workload: Name,
        /// The key of the single model to delete. With `None`, checkpoints, logs and everything
        /// else except models are deleted.
        model: Option<String>,
    },
    /// Do slow work in the background, and respond with [`LeaderInput::TaskEnded`].
    StartTask {
        /// The task's id, which one leader never uses twice.
        ticket: u64,
        /// The record that needs it.
        owner: RecordKey,
        /// The work.
        task: BackgroundTask,
    },
    /// The response to [`LeaderInput::TaskReady`].
    PlaceTask {
        /// The task's id.
        ticket: u64,
        /// Where this attempt runs.
        placement: TaskPlacement,
    },
    /// The work is no longer needed.
    CancelTask {
        /// The task's id.
        ticket: u64,
    },
    /// The generation is over: forget its secret.
    ForgetSecret {
        /// The job.
        job: Name,
        /// The generation that ended.
        generation: Generation,
    },
}

/// An authentication or authorization failure.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct AccessDenied {
    /// The message for the user.
    pub message: String,
    /// Whether the credentials are invalid. Otherwise the caller lacks a role.
    pub is_unauthenticated: bool,
}

impl AccessDenied {
    pub(crate) fn unauthenticated(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_unauthenticated: true }
    }

    pub(crate) fn forbidden(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_unauthenticated: false }
    }
}
