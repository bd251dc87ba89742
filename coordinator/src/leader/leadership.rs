//! The queue through which the services send inputs to the leader while this coordinator leads.
//!
//! Every term has its own queue. When the term ends, all callers that still wait for an answer get an error.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::audit::Event;
use api::caller::Caller;
use api::protocol::command::Command;
use api::protocol::session::{WorkerHello, WorkerMessage};
use api::queue::QueueView;
use api::records::WorkerView;
use api::spec::serving::Demand;
use api::spending::{Idle, Request};
use api::{Generation, Name, Rank};
use coordinator_core::members::Members;
use coordinator_core::records::Archiving;
use coordinator_core::{Input, Millis, RecordKey, SessionId, TaskPlace, Write};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::journal::Journal;
use crate::leader::shared_store::descriptions::Descriptions;
use crate::leader::shared_store::progress::Adoptions;
use crate::leader::watch::Feeds;
use crate::queues::reporters::Reporters;
use crate::rpc::session_handle::SessionHandle;
use crate::rpc::status::leadership_lost;

/// Largest number of inputs that wait for the leader. If the queue is full, the callers wait.
pub(crate) const INPUTS_MAX: usize = 1024;
/// Longest time until a request is committed.
const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// Longest wait for workers to upload points. A reader then gets what the store has, and is told if that is old.
const UPLOAD_WAIT: Duration = Duration::from_secs(3);

/// An input of the leader.
pub(crate) enum LeaderInput {
    /// A request of a client.
    Client(Box<ClientRequest>),
    /// A worker has connected. Its token and cluster id are already checked.
    Attach { session: SessionId, hello: Box<WorkerHello>, sequence: u64, handle: SessionHandle },
    /// A message of a worker.
    Message { session: SessionId, sequence: u64, message: Box<WorkerMessage> },
    /// A worker has disconnected.
    Detached { session: SessionId },
    /// The result of an effect.
    Core(Input),
    /// The store's answer to the claim of a name.
    Claimed { name: Name, is_granted: bool },
    /// A change of the archive. The reply follows its commit.
    Archive { step: Archiving, reply: oneshot::Sender<()> },
    /// Gives the journal a folder. The reply follows its commit.
    NameJournal { reply: oneshot::Sender<()> },
    /// Changes the records of the audit log, and adds events. The reply follows the commit of all earlier transactions.
    Audit { writes: Vec<Write>, events: Vec<Event>, reply: oneshot::Sender<()> },
    /// Removes the notes of deletions that have ended. The reply follows the commit.
    Forget { notes: Vec<RecordKey>, reply: oneshot::Sender<()> },
    /// The next step of a change of the coordinators. The reply follows its commit; false: another step was faster.
    Members { next: Members, reply: oneshot::Sender<bool> },
    /// Replaces the record of the signing keys. The reply follows the commit; false: it was no longer `former`.
    Keys { former: Option<Arc<[u8]>>, next: Vec<u8>, reply: oneshot::Sender<bool> },
    /// Asks for the workers.
    Workers { all: bool, reply: oneshot::Sender<Vec<WorkerView>> },
    /// Asks for the sessions of the workers that run a workload.
    Sessions { workload: Name, generation: Generation, reply: oneshot::Sender<Vec<SessionHandle>> },
    /// Asks for the leader's time, and for what is idle.
    Idle { request: Request, reply: oneshot::Sender<(Millis, Vec<Idle>)> },
    /// Asks what waits and why.
    Queue { reply: oneshot::Sender<QueueView> },
    /// Sends a question to the ranks of a job, and returns their tasks and workers.
    Ranks {
        job: Name,
        generation: Generation,
        /// The number of the question.
        request: u64,
        question: LeaderQuestion,
        reply: oneshot::Sender<Vec<TaskPlace>>,
    },
}

/// A question to the ranks of a job. The answers are never recorded.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LeaderQuestion {
    /// Their flight logs, with at most this number of operations.
    Flight { entries: u32 },
    /// The stacks of all ranks or of one; `keep`: the workers also save them in the store.
    Stacks { only: Option<Rank>, keep: bool },
}

/// A request of a client.
pub(crate) struct ClientRequest {
    pub(crate) caller: Caller,
    pub(crate) command: Command,
    /// A request with the id of an earlier one is only answered again.
    pub(crate) request_id: String,
    /// Receives the answer as JSON, after the commit.
    pub(crate) reply: oneshot::Sender<Result<Vec<u8>, Status>>,
}

/// One term of this coordinator as leader.
#[derive(Clone)]
pub(crate) struct Leadership {
    pub(crate) inputs: mpsc::Sender<LeaderInput>,
    pub(crate) feeds: Arc<Feeds>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) features: Arc<features::Groups>,
    pub(crate) reporters: Arc<Reporters>,
    pub(crate) descriptions: Arc<Descriptions>,
    pub(crate) adoptions: Arc<Adoptions>,
    /// Cancelled when the term ends.
    pub(crate) over: CancellationToken,
}

/// The current term, if this coordinator leads.
pub(crate) type Leaderships = watch::Receiver<Option<Leadership>>;

impl Leadership {
    /// Sends a request to the leader. Returns the answer as JSON after the commit.
    pub(crate) async fn request(
        &self,
        caller: Caller,
        command: Command,
        request_id: String,
    ) -> Result<Vec<u8>, Status> {
        let request = |reply| Box::new(ClientRequest { caller, command, request_id, reply });
        self.ask(|reply| LeaderInput::Client(request(reply))).await?
    }

    /// Tells the leader how many requests there are for workloads of replicas.
    pub(crate) async fn demand(
        &self,
        source: String,
        demands: BTreeMap<Name, Demand>,
    ) -> Result<(), Status> {
        let input = LeaderInput::Core(Input::Demand { source, demands });
        self.inputs.send(input).await.map_err(|_| leadership_lost())
    }

    /// Gives the leader the result of an effect. If the term has ended, the next leader does it again.
    pub(crate) async fn tell(&self, input: Input) {
        let _ = self.inputs.send(LeaderInput::Core(input)).await;
    }

    /// Gives the leader the store's answer to a claim. If the term has ended, the next leader claims again.
    pub(crate) async fn answer_claim(&self, name: Name, is_granted: bool) {
        let _ = self.inputs.send(LeaderInput::Claimed { name, is_granted }).await;
    }

    /// Returns when the journal has a folder.
    pub(crate) async fn name_journal(&self) -> Result<(), Status> {
        self.ask(|reply| LeaderInput::NameJournal { reply }).await
    }

    /// Returns when this change of the audit log is committed.
    pub(crate) async fn audit(&self, writes: Vec<Write>, events: Vec<Event>) -> Result<(), Status> {
        self.ask(|reply| LeaderInput::Audit { writes, events, reply }).await
    }

    /// Commits other signing keys. False if their record is no longer `former`.
    pub(crate) async fn replace_keys(
        &self,
        former: Option<Arc<[u8]>>,
        next: Vec<u8>,
    ) -> Result<bool, Status> {
        self.ask(|reply| LeaderInput::Keys { former, next, reply }).await
    }

    /// Returns when these notes of deletions are removed.
    pub(crate) async fn forget(&self, notes: Vec<RecordKey>) -> Result<(), Status> {
        self.ask(|reply| LeaderInput::Forget { notes, reply }).await
    }

    /// Commits other coordinators. False if they were decided before the last change.
    pub(crate) async fn regroup(&self, next: Members) -> Result<bool, Status> {
        self.ask(|reply| LeaderInput::Members { next, reply }).await
    }

    /// The workers. `all`: also those that are lost or have left.
    pub(crate) async fn workers(&self, all: bool) -> Result<Vec<WorkerView>, Status> {
        self.ask(|reply| LeaderInput::Workers { all, reply }).await
    }

    /// Has the workers upload the points that they hold back for the idle replicas of a workload.
    pub(crate) async fn upload_points(&self, id: Name, generation: Generation) {
        let uploaded = async {
            let workload = id.clone();
            let sessions = self.ask(|reply| LeaderInput::Sessions { workload, generation, reply });
            let sessions = sessions.await.unwrap_or_default().into_iter();
            let uploads: Vec<_> = sessions.map(|session| session.upload(id.clone())).collect();
            futures::future::join_all(uploads).await;
        };
        let _ = tokio::time::timeout(UPLOAD_WAIT, uploaded).await;
    }

    /// The leader's time, and the endpoints and notebooks that are idle.
    pub(crate) async fn idle(&self, request: Request) -> Result<(Millis, Vec<Idle>), Status> {
        self.ask(|reply| LeaderInput::Idle { request, reply }).await
    }

    /// What waits and why.
    pub(crate) async fn queue(&self) -> Result<QueueView, Status> {
        self.ask(|reply| LeaderInput::Queue { reply }).await
    }

    /// Sends a question to ranks of a job. Returns their tasks and workers.
    pub(crate) async fn ask_ranks(
        &self,
        job: Name,
        generation: Generation,
        request: u64,
        question: LeaderQuestion,
    ) -> Result<Vec<TaskPlace>, Status> {
        self.ask(|reply| LeaderInput::Ranks { job, generation, request, question, reply }).await
    }

    async fn ask<T>(
        &self,
        input: impl FnOnce(oneshot::Sender<T>) -> LeaderInput,
    ) -> Result<T, Status> {
        let (reply, answer) = oneshot::channel();
        let asked = async {
            self.inputs.send(input(reply)).await.map_err(|_| leadership_lost())?;
            answer.await.map_err(|_| leadership_lost())
        };
        tokio::time::timeout(ANSWER_WAIT, asked).await.unwrap_or_else(|_| {
            let wait = ANSWER_WAIT.as_secs();
            Err(Status::unavailable(format!(
                "the leader did not answer within {wait} s: try again with the same request id"
            )))
        })
    }
}
