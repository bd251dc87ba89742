//! What goes into a decision and what comes out of it. No behaviour: see `leader.rs`.

use std::collections::BTreeMap;
use std::fmt;

use api::caller::Caller;
use api::ids::{Generation, Name, Rank, Step};
use api::protocol::command::Command;
use api::protocol::events::{CheckpointFact, JobEvent};
use api::protocol::session::{CoordinatorMessage, WorkerHello, WorkerMessage};
use api::spec::serving::Demand;
use api::units::Span;
use serde_json::Value;

use crate::records::{Archiving, Unavailable};
use crate::transaction::{RecordKey, Transaction};

/// Milliseconds since the Unix epoch, on the leader's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Millis(pub u64);

impl Millis {
    /// This much later.
    pub fn plus(self, milliseconds: u64) -> Self {
        Self(self.0.saturating_add(milliseconds))
    }

    /// Milliseconds since `earlier`; 0 when the clock went backwards.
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

/// What a leader needs to know besides the records.
#[derive(Clone, Debug)]
pub struct LeaderOptions {
    /// Time without a message from a worker after which its tasks count as lost.
    pub lease_ms: u64,
    /// Time that a new leader waits for the workers that it only knows from records.
    pub grace_ms: u64,
    /// Workers of another cluster are refused.
    pub cluster_id: String,
    /// How often a worker is asked to send something.
    pub heartbeat: Span,
    /// Time after which workloads that have ended are deleted with what they own; absent: never.
    pub retention_ms: Option<u64>,
    /// False while the records of a stopped cluster are only read: no schedule fires, and no task starts.
    pub reconciles: bool,
    /// The address of the store.
    pub store_uri: String,
}

/// Something the leader has to react to.
#[derive(Clone, Debug)]
pub enum Input {
    /// The leader read no messages for a while, because a commit was slow or the process was paused.
    /// Messages of that time come after this.
    WasAway {
        /// Milliseconds.
        milliseconds: u64,
    },
    /// A client wants something changed. Commands that only read are refused: the shell answers them.
    Command {
        /// Who sends it. The shell has checked its secret.
        caller: Caller,
        /// The request.
        command: Command,
    },
    /// A worker opened a session; the shell has checked its token.
    WorkerHello {
        /// The new session.
        session: SessionId,
        /// Who it is and what it runs.
        hello: WorkerHello,
    },
    /// A worker said something on its session.
    WorkerMessage {
        /// Its session.
        session: SessionId,
        /// What it said.
        message: WorkerMessage,
    },
    /// A session ended.
    WorkerDetached {
        /// Which one.
        session: SessionId,
    },
    /// Answers [`Effect::Adopt`].
    Adopted {
        /// The job.
        job: Name,
        /// The generation that was looked for.
        generation: Generation,
        /// The complete manifests of that generation found in the store; none when the store could
        /// not be read.
        facts: Vec<CheckpointFact>,
    },
    /// Answers [`Effect::Diagnose`].
    Diagnosed {
        /// The job.
        job: Name,
        /// The generation that was looked at.
        generation: Generation,
        /// The rank that the others wait for, if there is one.
        suspect: Option<Rank>,
        /// What the flight logs say, in words.
        text: String,
    },
    /// A heavy task is ready for an attempt. The answer is [`Effect::PlaceTask`] or [`Effect::CancelTask`].
    TaskReady {
        /// The task.
        ticket: u64,
        /// The workers that can run it.
        workers: Eligible,
        /// Which attempt of this leader it is.
        attempt: Attempt,
    },
    /// Answers [`Effect::StartTask`].
    TaskEnded {
        /// The task.
        ticket: u64,
        /// Its result, or why it has failed for good.
        result: Result<Value, String>,
    },
    /// A gateway or a queue has requests for replicas, or no longer has any.
    Demand {
        /// Who. What different sources say is added up.
        source: String,
        /// By the names of the workloads.
        demands: BTreeMap<Name, Demand>,
    },
    /// Records move to the archive.
    Archive(Archiving),
    /// Time has passed.
    Tick,
    /// The last input led to a transaction: there may be more to do.
    Committed,
}

impl From<Command> for Input {
    fn from(command: Command) -> Self {
        Self::Command { caller: Caller::token(""), command }
    }
}

/// Slow work that a record needs. It must be harmless to repeat it.
#[derive(Clone, Debug, PartialEq)]
pub struct Task {
    /// Unique among the tasks of its record. Other work needs another name.
    pub name: String,
    /// What is done, as the end of "cannot …".
    pub work: &'static str,
    /// In which process it runs.
    pub weight: Weight,
    /// What the work needs to know.
    pub input: Value,
    /// The addresses in it.
    pub addresses: Vec<api::spec::address::Address>,
    /// The project to which it is confined, while roles are on.
    pub tenant: Option<Box<api::protocol::tenant::Tenant>>,
}

/// In which process a task runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Weight {
    /// In that of the leader.
    Light,
    /// In one of its own. A record has at most one such task at a time.
    Heavy,
    /// The same, and it sends requests to the leader's HTTP port.
    HeavyWithHttp,
}

/// The workers that can run a heavy task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Eligible {
    /// All of them.
    All,
    /// Those on this host.
    OnHost(String),
    /// None of them.
    None,
}

/// An attempt at a heavy task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// The first one of this leader.
    First,
    /// The last one has reported an error that may pass.
    AfterError,
    /// The last one was cut off, for this reason.
    AfterLoss(String),
}

/// Where the process of a heavy task is started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// By the worker with this session, on this host.
    Worker(SessionId, String),
    /// By the leader's coordinator.
    Coordinator,
    /// Nowhere yet: ask again soon.
    Later,
}

/// What is to be done about one input.
#[derive(Clone, Debug, Default)]
pub struct Decision {
    /// To be committed. Its request id is empty: the shell fills in the client's, or a fresh one.
    pub transaction: Option<Transaction>,
    /// To be run in order once the transaction has been committed, or at once when there is none.
    /// When it could not be committed, they are dropped and so is the [`crate::Leader`].
    pub effects: Vec<Effect>,
    /// For a client's input: the record to answer with after the commit, or why not. Workers are in
    /// no record of their own: after a drain or undrain the key only names the worker.
    pub reply: Option<Result<RecordKey, Refusal>>,
    /// Why this was decided, for the log.
    pub reason: Option<String>,
}

/// Why a client's request is not carried out: what was found, what was expected and what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// There is no such job, model or endpoint.
    #[error("{0}")]
    NotFound(String),
    /// A record of this name exists.
    #[error("{0}")]
    Exists(String),
    /// The state does not allow it.
    #[error("{0}")]
    Conflict(String),
    /// The request itself is wrong.
    #[error("{0}")]
    Invalid(String),
    /// The caller may not do this.
    #[error(transparent)]
    Denied(#[from] Denied),
    /// The same request may succeed later.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
}

/// Something for the shell to do outside the records.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Send to a worker. `Assignment::Train` carries an empty secret: the shell puts in the one it
    /// keeps in memory for (job, generation), drawing it at first use.
    Send {
        /// The worker's session.
        session: SessionId,
        /// What to send.
        message: CoordinatorMessage,
    },
    /// End a session.
    CloseSession {
        /// Which one.
        session: SessionId,
        /// Why, for the worker's log.
        reason: String,
    },
    /// Tell those who follow the workload. Every recorded state is published.
    Publish {
        /// The workload.
        job: Name,
        /// What happened.
        event: JobEvent,
    },
    /// List the complete manifests this generation left in the store, and answer with
    /// [`Input::Adopted`].
    Adopt {
        /// The job.
        job: Name,
        /// The generation that ended.
        generation: Generation,
        /// Only those after this step are of interest.
        after: Option<Step>,
    },
    /// Compare the flight logs of a gang that hangs, and answer with [`Input::Diagnosed`].
    Diagnose {
        /// The job.
        job: Name,
        /// The generation that hangs.
        generation: Generation,
    },
    /// List the job's checkpoints in the store and delete those that may go by
    /// [`crate::Retention`], read after the commit. May be done late, twice, or in part.
    CollectGarbage {
        /// The job.
        job: Name,
        /// A generation of which no rank runs any more: its incomplete checkpoints may be deleted.
        ended: Option<Generation>,
    },
    /// Delete what a workload, or one model of it, has in the store. May be done late or twice.
    Delete {
        /// The record that is removed.
        owner: RecordKey,
        /// The workload.
        workload: Name,
        /// The key of the only model to be deleted; absent: checkpoints, logs and all but models.
        model: Option<String>,
    },
    /// Do slow work beside the leader, and answer with [`Input::TaskEnded`].
    StartTask {
        /// Never used twice by one leader.
        ticket: u64,
        /// The record that needs it.
        owner: RecordKey,
        /// The work.
        task: Task,
    },
    /// Answers [`Input::TaskReady`].
    PlaceTask {
        /// The task.
        ticket: u64,
        /// Where this attempt runs.
        place: Place,
    },
    /// The work is no longer needed.
    CancelTask {
        /// The task.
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

/// Why a caller is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Denied {
    /// For the user.
    pub message: String,
    /// Its credentials do not hold. Otherwise it lacks a role.
    pub is_unknown: bool,
}

impl Denied {
    pub(crate) fn unknown(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_unknown: true }
    }

    pub(crate) fn because(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_unknown: false }
    }
}
