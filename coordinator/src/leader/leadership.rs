//! The queue through which the services send inputs to the leader while this coordinator leads.
//!
//! Every term has its own queue. When the term ends, all callers still waiting for a response get
//! an error.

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

/// Callers wait while the leader's input queue is full.
pub(crate) const INPUTS_MAX: usize = 1024;
/// How long a caller waits for its request to be committed.
const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// How long to wait for workers to upload metric points. After that, the reader gets the stored
/// points, with a notice if they are stale.
const UPLOAD_WAIT: Duration = Duration::from_secs(3);

/// A message in the leader's input queue.
pub(crate) enum LeaderInput {
    /// A client request.
    Client(Box<ClientRequest>),
    /// A worker has connected. Its token and cluster id are already checked.
    Attach { session: SessionId, hello: Box<WorkerHello>, sequence: u64, handle: SessionHandle },
    /// A message from a worker.
    Message { session: SessionId, sequence: u64, message: Box<WorkerMessage> },
    /// A worker has disconnected.
    Detached { session: SessionId },
    /// An input for the decision core, such as the result of an effect.
    Core(Input),
    /// The result of claiming a name in the store.
    Claimed { name: Name, is_granted: bool },
    /// Changes the record archive. Replies after the commit.
    Archive { step: Archiving, reply: oneshot::Sender<()> },
    /// Assigns a store folder to the journal. Replies after the commit.
    NameJournal { reply: oneshot::Sender<()> },
    /// Updates the audit log's records and adds events. Replies once all earlier transactions are
    /// committed.
    Audit { writes: Vec<Write>, events: Vec<Event>, reply: oneshot::Sender<()> },
    /// Removes the markers of finished deletions. Replies after the commit.
    Forget { notes: Vec<RecordKey>, reply: oneshot::Sender<()> },
    /// Applies the next step of a membership change. Replies after the commit, or with `false` if
    /// another change came first.
    Members { next: Members, reply: oneshot::Sender<bool> },
    /// Replaces the signing key record. Replies after the commit, or with `false` if the record no
    /// longer equals `expected`.
    Keys { former: Option<Arc<[u8]>>, next: Vec<u8>, reply: oneshot::Sender<bool> },
    /// Lists the workers.
    Workers { all: bool, reply: oneshot::Sender<Vec<WorkerView>> },
    /// Lists the sessions of the workers that run a workload.
    Sessions { workload: Name, generation: Generation, reply: oneshot::Sender<Vec<SessionHandle>> },
    /// Returns the leader's time, and the idle endpoints and notebooks.
    Idle { request: Request, reply: oneshot::Sender<(Millis, Vec<Idle>)> },
    /// Lists the queued workloads and why they wait.
    Queue { reply: oneshot::Sender<QueueView> },
    /// Sends a query to a job's ranks, and returns their tasks and workers.
    Ranks {
        job: Name,
        generation: Generation,
        /// Matches the ranks' responses to this query.
        request: u64,
        question: LeaderQuestion,
        reply: oneshot::Sender<Vec<TaskPlace>>,
    },
}

/// A diagnostic query for a job's ranks. The responses are never recorded.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LeaderQuestion {
    /// Requests each rank's flight log, with at most `max_entries` operations.
    Flight { entries: u32 },
    /// Requests the stack traces of all ranks, or of one rank.
    Stacks { only: Option<Rank>, keep: bool },
}

/// A client's command, with the channel for the response.
pub(crate) struct ClientRequest {
    pub(crate) caller: Caller,
    pub(crate) command: Command,
    /// A request with a repeated id gets a response, but is not executed again.
    pub(crate) request_id: String,
    /// Receives the JSON response after the commit.
    pub(crate) reply: oneshot::Sender<Result<Vec<u8>, Status>>,
}

/// A handle to the leader, valid for one term.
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

/// Holds the current term's handle, or `None` if this coordinator is not the leader.
pub(crate) type Leaderships = watch::Receiver<Option<Leadership>>;

impl Leadership {
    /// Sends a request to the leader. Returns the JSON response after the commit.
    pub(crate) async fn request(
        &self,
        caller: Caller,
        command: Command,
        request_id: String,
    ) -> Result<Vec<u8>, Status> {
        let request = |reply| Box::new(ClientRequest { caller, command, request_id, reply });
        self.ask(|reply| LeaderInput::Client(request(reply))).await?
    }

    /// Reports the request load of serving workloads to the leader.
    pub(crate) async fn demand(
        &self,
        source: String,
        demands: BTreeMap<Name, Demand>,
    ) -> Result<(), Status> {
        let input = LeaderInput::Core(Input::Demand { source, demands });
        self.inputs.send(input).await.map_err(|_| leadership_lost())
    }

    /// Sends an effect's result to the leader. If the term has ended, the next leader repeats the
    /// effect.
    pub(crate) async fn tell(&self, input: Input) {
        let _ = self.inputs.send(LeaderInput::Core(input)).await;
    }

    /// Sends the result of a name claim to the leader. If the term has ended, the next leader
    /// claims again.
    pub(crate) async fn answer_claim(&self, name: Name, is_granted: bool) {
        let _ = self.inputs.send(LeaderInput::Claimed { name, is_granted }).await;
    }

    /// Returns when the journal has a folder.
    pub(crate) async fn name_journal(&self) -> Result<(), Status> {
        self.ask(|reply| LeaderInput::NameJournal { reply }).await
    }

    /// Updates the audit log and waits for the commit.
    pub(crate) async fn audit(&self, writes: Vec<Write>, events: Vec<Event>) -> Result<(), Status> {
        self.ask(|reply| LeaderInput::Audit { writes, events, reply }).await
    }

    /// Commits new signing keys. Returns `false` if their record no longer equals `expected`.
    pub(crate) async fn replace_keys(
        &self,
        former: Option<Arc<[u8]>>,
        next: Vec<u8>,
    ) -> Result<bool, Status> {
        self.ask(|reply| LeaderInput::Keys { former, next, reply }).await
    }

    /// Removes deletion markers and waits for the commit.
    pub(crate) async fn forget(&self, notes: Vec<RecordKey>) -> Result<(), Status> {
        self.ask(|reply| LeaderInput::Forget { notes, reply }).await
    }

    /// Commits a new set of coordinators. Returns `false` if `next` is based on an outdated
    /// membership.
    pub(crate) async fn regroup(&self, next: Members) -> Result<bool, Status> {
        self.ask(|reply| LeaderInput::Members { next, reply }).await
    }

    /// Lists the workers. `include_gone` adds those that are lost or have left.
    pub(crate) async fn workers(&self, all: bool) -> Result<Vec<WorkerView>, Status> {
        self.ask(|reply| LeaderInput::Workers { all, reply }).await
    }

    /// Makes the workers upload the metric points they have buffered for a workload's idle
    /// replicas.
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

    /// Returns the leader's time, and the idle endpoints and notebooks.
    pub(crate) async fn idle(&self, request: Request) -> Result<(Millis, Vec<Idle>), Status> {
        self.ask(|reply| LeaderInput::Idle { request, reply }).await
    }

    /// Returns the queued workloads and why they wait.
    pub(crate) async fn queue(&self) -> Result<QueueView, Status> {
        self.ask(|reply| LeaderInput::Queue { reply }).await
    }

    /// Sends a query to a job's ranks. Returns their tasks and workers.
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
