//! The queue through which the services send inputs to the leader while this coordinator leads.
//!
//! Every term has its own queue. When the term ends, all callers still waiting for a response get
//! an error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api::audit::AuditEvent;
use api::caller::Caller;
use api::diagnosis::profile::ProfileRequest;
use api::protocol::command::Command;
use api::protocol::session::{CURRENT_LEVEL, WorkerHello, WorkerMessage};
use api::queue::QueueView;
use api::records::WorkerView;
use api::spec::serving::RequestLoad;
use api::spending::{IdleResource, SpendingQuery};
use api::{Generation, Name, Rank};
use coordinator_core::capacity::CapabilityReport;
use coordinator_core::members::RaftMembership;
use coordinator_core::records::ArchiveUpdate;
use coordinator_core::{LeaderInput, Millis, RecordKey, RecordWrite, SessionId, TaskLocation};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::journal::MetricsJournal;
use crate::leader::shared_store::descriptions::RunDescriptionWriter;
use crate::leader::shared_store::progress::AdoptionTracker;
use crate::leader::watch::JobFeeds;
use crate::queues::reporters::QueueReportTracker;
use crate::rpc::session_handle::SessionHandle;
use crate::rpc::status::{leadership_lost, mark_busy};

/// Callers wait while the leader's input queue is full.
pub(crate) const INPUT_QUEUE_CAPACITY: usize = 1024;
/// How long a caller waits for its request to be committed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for workers to upload metric points. After that, the reader gets the stored
/// points, with a notice if they are stale.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// A message in the leader's input queue.
pub(crate) enum LeaderLoopEvent {
    /// A client request.
    Client(Box<ClientRequest>),
    /// A worker has connected. Its token and cluster id are already checked.
    WorkerConnected {
        session: SessionId,
        hello: Box<WorkerHello>,
        sequence: u64,
        handle: SessionHandle,
    },
    /// A message from a worker.
    Message { session: SessionId, sequence: u64, message: Box<WorkerMessage> },
    /// A worker has disconnected.
    WorkerDisconnected { session: SessionId },
    /// An input for the leader's state machine in `coordinator_core`, such as the result of an
    /// *effect* (I/O that the state machine requested).
    Core(LeaderInput),
    /// The result of reserving a workload name in an object store that other clusters may share.
    ClaimResult { name: Name, is_granted: bool },
    /// Changes the record archive. Replies after the commit.
    Archive { step: ArchiveUpdate, reply: oneshot::Sender<()> },
    /// Assigns a store folder to the metrics journal. Replies after the commit.
    AssignJournalFolder { reply: oneshot::Sender<()> },
    /// Updates the audit log's records and adds events. Replies once all earlier transactions are
    /// committed.
    Audit { writes: Vec<RecordWrite>, events: Vec<AuditEvent>, reply: oneshot::Sender<()> },
    /// Removes the markers of finished deletions. Replies after the commit.
    RemoveDeletionMarkers { markers: Vec<RecordKey>, reply: oneshot::Sender<()> },
    /// Applies the next step of a membership change. Replies after the commit, or with `false` if
    /// another change came first.
    ChangeMembers { next: RaftMembership, reply: oneshot::Sender<bool> },
    /// Replaces the signing key record. Replies after the commit, or with `false` if the record no
    /// longer equals `expected`.
    ReplaceKeys { expected: Option<Arc<[u8]>>, next: Vec<u8>, reply: oneshot::Sender<bool> },
    /// Lists the workers.
    ListWorkers { include_departed: bool, reply: oneshot::Sender<Vec<WorkerView>> },
    /// Lists the sessions of the workers that run a workload.
    ListSessions {
        workload: Name,
        generation: Generation,
        reply: oneshot::Sender<Vec<SessionHandle>>,
    },
    /// Returns the leader's time, and the idle endpoints and notebooks.
    ListIdle { request: SpendingQuery, reply: oneshot::Sender<(Millis, Vec<IdleResource>)> },
    /// Lists the queued workloads and why they wait.
    ListQueue { reply: oneshot::Sender<QueueView> },
    /// Lists the capabilities that workloads need and workers lack.
    ListCapabilities { reply: oneshot::Sender<CapabilityReport> },
    /// Sends a query to a job's ranks, and returns their tasks and workers.
    QueryRanks {
        job: Name,
        generation: Generation,
        /// Matches the ranks' responses to this query.
        query_id: u64,
        query: RankQuery,
        reply: oneshot::Sender<Vec<TaskLocation>>,
    },
}

/// A diagnostic query for a job's ranks. The responses are never recorded.
#[derive(Clone, Debug)]
pub(crate) enum RankQuery {
    /// Requests each rank's flight log (its most recent operations), with at most `max_entries`
    /// entries.
    FlightLog { max_entries: u32 },
    /// Requests the stack traces of all ranks, or of one rank.
    Stacks { only_rank: Option<Rank>, keep: bool },
    /// Passes a request of `cluster profile` to some ranks.
    Profile { ranks: BTreeSet<Rank>, request: ProfileRequest },
}

impl RankQuery {
    /// Returns whether the query is for this rank.
    pub(crate) fn is_for(&self, rank: Rank) -> bool {
        match self {
            Self::FlightLog { .. } => true,
            Self::Stacks { only_rank, .. } => only_rank.is_none_or(|only_rank| only_rank == rank),
            Self::Profile { ranks, .. } => ranks.contains(&rank),
        }
    }

    /// Returns the session over which the query reaches a task, if there is one. A worker of an
    /// earlier release would end its session on an order that it does not know.
    pub(crate) fn session_to(&self, location: &TaskLocation) -> Option<SessionId> {
        let is_unknown_order =
            matches!(self, Self::Profile { .. }) && location.worker_level < CURRENT_LEVEL;
        location.session.filter(|_| !is_unknown_order)
    }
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
pub(crate) struct LeaderHandle {
    pub(crate) inputs: mpsc::Sender<LeaderLoopEvent>,
    pub(crate) feeds: Arc<JobFeeds>,
    pub(crate) journal: Arc<MetricsJournal>,
    pub(crate) features: Arc<features::FeatureGroups>,
    pub(crate) reporters: Arc<QueueReportTracker>,
    pub(crate) descriptions: Arc<RunDescriptionWriter>,
    pub(crate) adoptions: Arc<AdoptionTracker>,
    /// Cancelled when the term ends.
    pub(crate) term_ended: CancellationToken,
}

/// Holds the current term's handle, or `None` if this coordinator is not the leader.
pub(crate) type LeaderHandleWatch = watch::Receiver<Option<LeaderHandle>>;

impl LeaderHandle {
    /// Sends a request to the leader. Returns the JSON response after the commit.
    pub(crate) async fn request(
        &self,
        caller: Caller,
        command: Command,
        request_id: String,
    ) -> Result<Vec<u8>, Status> {
        let build_request = |reply| Box::new(ClientRequest { caller, command, request_id, reply });
        self.send_and_wait(|reply| LeaderLoopEvent::Client(build_request(reply))).await?
    }

    /// Reports the request load of serving workloads to the leader.
    pub(crate) async fn report_demand(
        &self,
        source: String,
        demands: BTreeMap<Name, RequestLoad>,
    ) -> Result<(), Status> {
        let input = LeaderLoopEvent::Core(LeaderInput::Demand { source, demands });
        self.inputs.send(input).await.map_err(|_| leadership_lost())
    }

    /// Tells the leader that an autoscaler can add workers during the next `valid_for_ms`.
    pub(crate) async fn announce_pool(
        &self,
        valid_for_ms: u64,
    ) -> Result<CapabilityReport, Status> {
        let input = LeaderLoopEvent::Core(LeaderInput::PoolAnnounced { valid_for_ms });
        self.inputs.send(input).await.map_err(|_| leadership_lost())?;
        self.send_and_wait(|reply| LeaderLoopEvent::ListCapabilities { reply }).await
    }

    /// Sends an effect's result to the leader. If the term has ended, the next leader repeats the
    /// effect.
    pub(crate) async fn report_effect_result(&self, input: LeaderInput) {
        let _ = self.inputs.send(LeaderLoopEvent::Core(input)).await;
    }

    /// Sends the result of a name claim to the leader. If the term has ended, the next leader
    /// claims again.
    pub(crate) async fn report_claim_result(&self, name: Name, is_granted: bool) {
        let _ = self.inputs.send(LeaderLoopEvent::ClaimResult { name, is_granted }).await;
    }

    /// Assigns a store folder to the metrics journal and waits for the commit.
    pub(crate) async fn assign_journal_folder(&self) -> Result<(), Status> {
        self.send_and_wait(|reply| LeaderLoopEvent::AssignJournalFolder { reply }).await
    }

    /// Updates the audit log and waits for the commit.
    pub(crate) async fn update_audit_log(
        &self,
        writes: Vec<RecordWrite>,
        events: Vec<AuditEvent>,
    ) -> Result<(), Status> {
        self.send_and_wait(|reply| LeaderLoopEvent::Audit { writes, events, reply }).await
    }

    /// Commits new signing keys. Returns `false` if their record no longer equals `expected`.
    pub(crate) async fn replace_keys(
        &self,
        expected: Option<Arc<[u8]>>,
        next: Vec<u8>,
    ) -> Result<bool, Status> {
        self.send_and_wait(|reply| LeaderLoopEvent::ReplaceKeys { expected, next, reply }).await
    }

    /// Removes deletion markers and waits for the commit.
    pub(crate) async fn remove_deletion_markers(
        &self,
        markers: Vec<RecordKey>,
    ) -> Result<(), Status> {
        self.send_and_wait(|reply| LeaderLoopEvent::RemoveDeletionMarkers { markers, reply }).await
    }

    /// Commits a new set of coordinators. Returns `false` if `next` is based on an outdated
    /// membership.
    pub(crate) async fn change_members(&self, next: RaftMembership) -> Result<bool, Status> {
        self.send_and_wait(|reply| LeaderLoopEvent::ChangeMembers { next, reply }).await
    }

    /// Lists the workers. `include_departed` adds those that are lost or have left.
    pub(crate) async fn list_workers(
        &self,
        include_departed: bool,
    ) -> Result<Vec<WorkerView>, Status> {
        self.send_and_wait(|reply| LeaderLoopEvent::ListWorkers { include_departed, reply }).await
    }

    /// Makes the workers upload the metric points they have buffered for a workload's idle
    /// replicas.
    pub(crate) async fn upload_points(&self, id: Name, generation: Generation) {
        let upload_all = async {
            let workload = id.clone();
            let sessions = self.send_and_wait(|reply| LeaderLoopEvent::ListSessions {
                workload,
                generation,
                reply,
            });
            let sessions = sessions.await.unwrap_or_default().into_iter();
            let uploads: Vec<_> =
                sessions.map(|session| session.request_upload(id.clone())).collect();
            futures::future::join_all(uploads).await;
        };
        let _ = tokio::time::timeout(UPLOAD_TIMEOUT, upload_all).await;
    }

    /// Returns the leader's time, and the idle endpoints and notebooks.
    pub(crate) async fn list_idle(
        &self,
        request: SpendingQuery,
    ) -> Result<(Millis, Vec<IdleResource>), Status> {
        self.send_and_wait(|reply| LeaderLoopEvent::ListIdle { request, reply }).await
    }

    /// Returns the queued workloads and why they wait.
    pub(crate) async fn list_queue(&self) -> Result<QueueView, Status> {
        self.send_and_wait(|reply| LeaderLoopEvent::ListQueue { reply }).await
    }

    /// Sends a query to a job's ranks. Returns their tasks and workers.
    pub(crate) async fn query_ranks(
        &self,
        job: Name,
        generation: Generation,
        query_id: u64,
        query: RankQuery,
    ) -> Result<Vec<TaskLocation>, Status> {
        self.send_and_wait(|reply| LeaderLoopEvent::QueryRanks {
            job,
            generation,
            query_id,
            query,
            reply,
        })
        .await
    }

    async fn send_and_wait<T>(
        &self,
        build_input: impl FnOnce(oneshot::Sender<T>) -> LeaderLoopEvent,
    ) -> Result<T, Status> {
        let (reply, response_rx) = oneshot::channel();
        let round_trip = async {
            self.inputs.send(build_input(reply)).await.map_err(|_| leadership_lost())?;
            response_rx.await.map_err(|_| leadership_lost())
        };

        tokio::time::timeout(RESPONSE_TIMEOUT, round_trip).await.unwrap_or_else(|_| {
            let timeout_secs = RESPONSE_TIMEOUT.as_secs();
            Err(mark_busy(Status::unavailable(format!(
                "the leader did not respond within {timeout_secs} s: try again with the same request id"
            ))))
        })
    }
}
