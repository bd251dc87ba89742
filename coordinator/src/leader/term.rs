//! One leader term. For each input, the *core* (the state machine in `coordinator_core`) makes a
//! decision. A decision consists of a transaction, which is committed through Raft, and *effects*,
//! such as messages to workers, which are executed afterwards.
//!
//! Commits are pipelined: the next input is decided against records that already include earlier,
//! uncommitted transactions. Invariants:
//! - Effects, responses and acknowledgements wait until their own transaction and all earlier ones
//!   are committed, and keep the order of the decisions.
//! - If a transaction is not committed as expected, the term ends, and no later decision has any
//!   effect.

mod begin;
mod effects;
mod lag;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use api::protocol::command::Command;
use api::protocol::session::{CoordinatorMessage, RankOrder, WorkerMessage};
use api::random::RandomError;
use api::records::KIND_WORKER;

use coordinator_core::members::RaftMembership;
use coordinator_core::{
    Decision, Leader, LeaderInput, Millis, RecordKey, Records, SessionId, TaskLocation,
    Transaction, TransactionOutcome,
};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use tonic::Status;
use tracing::{info, warn};

use self::lag::{InputLag, PAUSE_THRESHOLD};
use crate::archive::Archiver;
use crate::audit::{AuditAppender, AuditLog, AuditedCommand};
use crate::flight::FlightLogCollector;
use crate::leader::epoch::add_fencing_preconditions;
use crate::leader::gc::{GarbageCollector, deletion_marker_write};
use crate::leader::leadership::{ClientRequest, LeaderHandle, LeaderLoopEvent, RankQuery};
use crate::leader::secrets::GangSecrets;
use crate::leader::shared_store::descriptions::{changed_runs, description_deletion_for};
use crate::leader::tasks::TaskRunner;
use crate::raft_node::{MAX_PROPOSALS, ProposeError, ProposeResult, RaftHandle, RaftStatus};
use crate::rpc::identity;
use crate::rpc::reply::{get_record, to_json, to_listed_record};
use crate::rpc::session_handle::SessionHandle;
use crate::rpc::status::{
    KIND_REJECTION, recorded_rejection, rejection_status, rejection_transaction,
};
use crate::task_handlers::TaskHandlers;

/// Inputs wait once this many transactions are uncommitted. A single disk write can commit many.
const MAX_PENDING_COMMITS: usize = 64;
/// Keeps ticks from starving inputs. Remaining work continues after the next input.
const MAX_CONSECUTIVE_TICKS: usize = 64;
/// After this many transactions, the term drops its own copy of the records and shares Raft's
/// again. This has a cost: the records are copy-on-write, so the next changes copy the chunks that
/// they touch.
const REUSE_RECORDS_INTERVAL: u64 = 250;
// Each tick after an input may add one transaction, and updating the recorded worker list may add
// two.
const _: () = assert!(MAX_PENDING_COMMITS + MAX_CONSECUTIVE_TICKS + 2 < MAX_PROPOSALS);

/// Why a leader term ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TermEnded {
    #[error("another coordinator is now the leader")]
    NotLeader,
    #[error("a second coordinator has joined")]
    PeerJoined,
    #[error("another leader has written `{key}`: expected {expected}, found {found}")]
    Conflict { key: String, expected: String, found: String },
    #[error("a decision could not be recorded: {0}")]
    Unencodable(ProposeError),
    #[error("{0}")]
    UnreadableRecord(String),
    #[error(transparent)]
    ArchiveUnavailable(#[from] coordinator_core::ArchiveUnavailable),
    #[error("`store.uri` has changed, and the new store cannot be used: {0}")]
    Store(String),
    #[error("Raft has stopped")]
    RaftStopped,
    #[error(transparent)]
    Random(#[from] RandomError),
}

impl From<ProposeError> for TermEnded {
    fn from(error: ProposeError) -> Self {
        match error {
            // A proposal without a deadline only times out when this node no longer leads.
            ProposeError::NotLeader { .. } | ProposeError::Timeout => Self::NotLeader,
            ProposeError::Stopped => Self::RaftStopped,
            ProposeError::TooLarge { .. } => Self::Unencodable(error),
        }
    }
}

/// Unix time in milliseconds that never goes backwards during a term.
struct TermClock {
    started_at: Instant,
    started_ms: u64,
}

impl TermClock {
    fn start() -> Self {
        Self { started_at: Instant::now(), started_ms: api::now_ms() }
    }

    fn now(&self) -> Millis {
        Millis(self.started_ms + self.started_at.elapsed().as_millis() as u64)
    }
}

/// The settings and services shared by all terms.
#[derive(Clone)]
pub(crate) struct TermOptions {
    pub(crate) leader: coordinator_core::LeaderOptions,
    pub(crate) node: api::NodeId,
    pub(crate) raft: RaftHandle,
    pub(crate) gc: GarbageCollector,
    pub(crate) archiver: Archiver,
    /// Whether the leader runs background maintenance, such as catching up on garbage collection.
    pub(crate) is_active: bool,
    pub(crate) flight_logs: Arc<FlightLogCollector>,
    pub(crate) handlers: TaskHandlers,
    pub(crate) audit: api::audit::AuditSink,
    pub(crate) audit_log: AuditLog,
    /// Set if tasks get short-lived keys for the store.
    pub(crate) store_policy_dialect: Option<store::sts::PolicyDialect>,
    pub(crate) store_uri: String,
    /// The URL at which user programs reach this coordinator's HTTP port.
    pub(crate) http: crate::http::HttpUrl,
}

type CommitCallback = Box<dyn FnOnce(&mut LeaderTerm) -> Result<(), TermEnded> + Send>;

/// A transaction that is proposed but not yet committed.
struct PendingCommit {
    proposed_at: Instant,
    result_rx: oneshot::Receiver<ProposeResult>,
    callbacks: Vec<CommitCallback>,
}

/// A term of this coordinator as leader.
pub(crate) struct LeaderTerm {
    leader: Leader,
    clock: TermClock,
    sessions: BTreeMap<SessionId, SessionHandle>,
    secrets: GangSecrets,
    tasks: TaskRunner,
    status: watch::Receiver<RaftStatus>,
    raft_term: u64,
    /// The records with all decisions applied, including uncommitted ones.
    records: Records,
    /// The uncommitted transactions, in log order.
    pending_commits: VecDeque<PendingCommit>,
    transaction_count: u64,
    /// The transaction count when `records` was last taken from Raft.
    transaction_count_at_reuse: u64,
    audit_appender: AuditAppender,
    /// The audit entry for the command that is being decided.
    audited_command: Option<AuditedCommand>,
    lag: InputLag,
    last_logged_reason: String,
    options: TermOptions,
    /// The handle through which effects send their results back to this term.
    leadership: LeaderHandle,
    /// This term's unique name, used as the prefix of its transactions' request ids.
    epoch: String,
}

impl LeaderTerm {
    /// Waits for the next commit and runs its callbacks. Fails if leadership is lost.
    pub(crate) async fn await_next_commit(&mut self) -> Result<(), TermEnded> {
        let term = self.raft_term;
        let oldest_commit = self.pending_commits.front_mut();
        let next_commit = async {
            match oldest_commit {
                Some(oldest_commit) => (&mut oldest_commit.result_rx).await,
                None => std::future::pending().await,
            }
        };
        let commit_result = tokio::select! {
            biased;
            status_change = self.status.wait_for(|status| !status.is_leader || status.term != term) => {
                return Err(if status_change.is_ok() { TermEnded::NotLeader } else { TermEnded::RaftStopped });
            }
            commit_result = next_commit => commit_result,
        };

        let outcome = commit_result.unwrap_or(Err(ProposeError::Stopped))?;
        let Some(finished_commit) = self.pending_commits.pop_front() else { return Ok(()) };
        ensure_committed(outcome)?;
        finished_commit.callbacks.into_iter().try_for_each(|callback| callback(self))
    }

    /// Returns whether the term can take another input. It cannot while a commit is slow or too
    /// many are pending.
    pub(crate) fn has_capacity(&self) -> bool {
        self.pending_commits.len() < MAX_PENDING_COMMITS
            && self
                .pending_commits
                .front()
                .is_none_or(|oldest_commit| oldest_commit.proposed_at.elapsed() < PAUSE_THRESHOLD)
    }

    /// Runs `callback` once all decisions so far are committed.
    fn after_commit(
        &mut self,
        callback: impl FnOnce(&mut Self) -> Result<(), TermEnded> + Send + 'static,
    ) -> Result<(), TermEnded> {
        match self.pending_commits.back_mut() {
            Some(newest_commit) => {
                newest_commit.callbacks.push(Box::new(callback));
                Ok(())
            }
            None => callback(self),
        }
    }

    /// Sends a response once all decisions so far are committed. The caller may be gone by then.
    fn reply_after_commit<T: Send + 'static>(
        &mut self,
        reply: oneshot::Sender<T>,
        response: T,
    ) -> Result<(), TermEnded> {
        self.after_commit(move |_| {
            let _ = reply.send(response);
            Ok(())
        })
    }

    /// Updates the lag estimate after polling the input queue, which still holds `queue_len`
    /// inputs.
    pub(crate) fn record_queue_poll(&mut self, queue_len: usize) {
        self.lag.record_queue_poll(self.clock.now(), queue_len);
    }

    /// Handles one input, then ticks until nothing is left to commit.
    pub(crate) fn handle_input(&mut self, input: LeaderLoopEvent) -> Result<(), TermEnded> {
        let has_written = match input {
            LeaderLoopEvent::Client(request) => self.handle_client_request(*request)?,
            LeaderLoopEvent::WorkerConnected { session, hello, sequence, handle } => {
                // The worker's identity may have been revoked since it connected.
                if let Err(status) = identity::verified_label(handle.claim.as_ref(), &self.records)
                {
                    handle.close(status);
                    return Ok(());
                }
                self.sessions.insert(session, handle);
                let hello = LeaderInput::WorkerHello { session, hello: *hello };
                self.decide_and_acknowledge(hello, session, sequence)?
            }
            LeaderLoopEvent::Message { session, sequence, message } => {
                if !self.sessions.contains_key(&session) {
                    return Ok(());
                }
                let message = LeaderInput::WorkerMessage { session, message: *message };
                self.decide_and_acknowledge(message, session, sequence)?
            }
            LeaderLoopEvent::WorkerDisconnected { session } => {
                self.sessions.remove(&session);
                self.decide(LeaderInput::WorkerDetached { session }, None)?.has_written
            }
            LeaderLoopEvent::Core(input) => self.decide(input, None)?.has_written,
            LeaderLoopEvent::ClaimResult { name, is_granted } => {
                self.leader.record_claim_result(name, is_granted);
                return self.decide_until_idle(LeaderInput::Committed);
            }
            LeaderLoopEvent::QueryRanks { job, generation, query_id, query, reply } => {
                let mut placements = self.leader.task_locations(&job, generation);
                placements.retain(|placement| query.is_for(placement.rank));
                let query_targets = placements.clone();
                self.after_commit(move |term| term.query_ranks(&query_targets, query_id, &query))?;
                return self.reply_after_commit(reply, placements);
            }
            LeaderLoopEvent::ListSessions { workload, generation, reply } => {
                let placements = self.leader.task_locations(&workload, generation);
                let sessions = self.sessions.iter().filter(|(session, _)| {
                    placements.iter().any(|placement| placement.session == Some(**session))
                });
                let _ = reply.send(sessions.map(|(_, handle)| handle.clone()).collect());
                return Ok(());
            }
            LeaderLoopEvent::Archive { step, reply } => {
                self.decide(LeaderInput::Archive(step), None)?;
                return self.reply_after_commit(reply, ());
            }
            LeaderLoopEvent::AssignJournalFolder { reply } => {
                if let Some(transaction) = crate::journal::assign_folder(&self.records) {
                    self.apply_and_propose(transaction, None)?;
                }
                return self.reply_after_commit(reply, ());
            }
            LeaderLoopEvent::ListCapabilities { reply } => {
                return self.reply_after_commit(reply, self.leader.capability_report());
            }
            LeaderLoopEvent::ListQueue { reply } => {
                return self.reply_after_commit(reply, self.leader.queue_view(self.clock.now()));
            }
            LeaderLoopEvent::Audit { mut writes, events, reply } => {
                writes.extend(self.audit_appender.append(&self.records, &events));
                if !writes.is_empty() {
                    self.apply_and_propose(Transaction { writes, ..Transaction::default() }, None)?;
                }
                return self.reply_after_commit(reply, ());
            }
            LeaderLoopEvent::RemoveDeletionMarkers { markers, reply } => {
                let writes =
                    markers.into_iter().map(|key| coordinator_core::RecordWrite::Delete { key });
                self.apply_and_propose(
                    Transaction { writes: writes.collect(), ..Transaction::default() },
                    None,
                )?;
                return self.reply_after_commit(reply, ());
            }
            LeaderLoopEvent::ListIdle { request, reply } => {
                let now = self.clock.now();
                let idle = self.leader.find_idle_resources(&request, now);
                return self.reply_after_commit(reply, (now, idle));
            }
            LeaderLoopEvent::ReplaceKeys { expected, next, reply } => {
                let current_keys = crate::raft_node::keys_record(&self.records);
                let is_up_to_date = current_keys.map(|it| &it.json) == expected.as_ref();
                if is_up_to_date {
                    self.apply_and_propose(crate::raft_node::replace_keys_transaction(next), None)?;
                }
                return self.reply_after_commit(reply, is_up_to_date);
            }
            LeaderLoopEvent::ChangeMembers { next, reply } => {
                let is_up_to_date = next.change_count
                    == RaftMembership::from_records(&self.records).map_or(0, |it| it.change_count)
                        + 1;
                if is_up_to_date {
                    self.apply_and_propose(next.to_transaction(), None)?;
                }
                return self.reply_after_commit(reply, is_up_to_date);
            }
            LeaderLoopEvent::ListWorkers { include_departed: include_gone, reply } => {
                let list_workers = if include_gone { Leader::all_workers } else { Leader::workers };
                let mut workers = list_workers(&self.leader, self.clock.now());
                let claims = self.sessions.values().filter_map(|it| it.claim.as_ref());
                let identified_workers: BTreeSet<_> = claims.map(|claim| &claim.worker).collect();
                workers
                    .iter_mut()
                    .for_each(|it| it.has_identity = identified_workers.contains(&it.name));
                return self.reply_after_commit(reply, workers);
            }
        };

        match has_written {
            true if self.leader.has_many_workloads() => {
                self.decide_until_idle(LeaderInput::Committed)
            }
            true => self.tick(),
            false => Ok(()),
        }
    }

    fn query_ranks(
        &mut self,
        placements: &[TaskLocation],
        query_id: u64,
        query: &RankQuery,
    ) -> Result<(), TermEnded> {
        for placement in placements {
            let Some(session) = query.session_to(placement) else { continue };
            let task = placement.task.clone();
            let message = match *query {
                RankQuery::FlightLog { max_entries } => {
                    let order = RankOrder::Flight { request: query_id, entries: max_entries };
                    CoordinatorMessage::Deliver { task, order }
                }
                RankQuery::Stacks { keep: save_to_store, .. } => {
                    CoordinatorMessage::Stacks { request: query_id, task, save_to_store }
                }
                RankQuery::Profile { request: profile, .. } => {
                    let order = RankOrder::Profile { request: query_id, profile };
                    CoordinatorMessage::Deliver { task, order }
                }
            };
            self.send_to_worker(session, message)?;
        }
        Ok(())
    }

    /// Lets the core make its time-based decisions, until nothing is left to commit.
    pub(crate) fn tick(&mut self) -> Result<(), TermEnded> {
        self.reuse_raft_records();
        self.decide_until_idle(LeaderInput::Tick)
    }

    /// Replaces the term's records with Raft's identical ones. Otherwise both would keep their own
    /// copy of everything that the term writes.
    fn reuse_raft_records(&mut self) {
        if self.pending_commits.is_empty()
            && self.transaction_count - self.transaction_count_at_reuse >= REUSE_RECORDS_INTERVAL
        {
            let records = self.options.raft.records();
            if records.applied_index() == self.records.applied_index() {
                (self.records, self.transaction_count_at_reuse) =
                    (Records::clone(&records), self.transaction_count);
            }
        }
    }

    fn decide_until_idle(&mut self, mut input: LeaderInput) -> Result<(), TermEnded> {
        for _ in 0..MAX_CONSECUTIVE_TICKS {
            if !self.decide(input, None)?.has_written {
                break;
            }
            input = LeaderInput::Committed;
        }
        Ok(())
    }

    fn decide_and_acknowledge(
        &mut self,
        input: LeaderInput,
        session: SessionId,
        sequence: u64,
    ) -> Result<bool, TermEnded> {
        let summary = self.decide(input, None)?;
        self.after_commit(move |term| {
            if let Some(handle) = term.sessions.get(&session) {
                handle.acknowledge(sequence);
            }
            Ok(())
        })?;
        Ok(summary.has_written)
    }

    /// Handles a client request. Returns whether the core's decision produced a transaction.
    fn handle_client_request(&mut self, request: ClientRequest) -> Result<bool, TermEnded> {
        let ClientRequest { caller, command, request_id, reply } = request;
        let is_new = self.records.request_outcome(&request_id).is_none();
        if is_new && let Err(status) = self.audit_appender.check_backlog(&self.records, &command) {
            return self.reply_after_commit(reply, Err(status)).map(|()| false);
        }

        if let Command::RecordAudit { events } = &command {
            if is_new {
                let writes = self.audit_appender.append(&self.records, events);
                self.apply_and_propose(
                    Transaction { writes, ..Transaction::default() },
                    Some(request_id),
                )?;
            }
            return self.reply_after_commit(reply, to_json(&())).map(|()| false);
        }

        self.audited_command = AuditedCommand::capture(&caller, &command).filter(|_| is_new);
        let is_deletion = matches!(command, Command::Delete { .. } | Command::ForgetWorker { .. });
        let may_revoke_worker_identity = identity::can_revoke(&command);
        let mut has_written = false;
        // A repeated request skips the decision, and gets the record from its first attempt.
        if self.records.request_outcome(&request_id).is_none() {
            let summary =
                self.decide(LeaderInput::Command { caller, command }, Some(request_id.clone()))?;
            if let Some(Err(rejection)) = summary.reply {
                let status = rejection_status(rejection);
                // Record the rejection, because a delayed duplicate of the request could otherwise
                // succeed later.
                if let Some(transaction) =
                    rejection_transaction(&status).filter(|_| !summary.has_written)
                {
                    self.apply_and_propose(transaction, Some(request_id))?;
                }
                self.reply_after_commit(reply, Err(status))?;
                return Ok(summary.has_written);
            }
            has_written = summary.has_written;
        }

        if may_revoke_worker_identity {
            self.after_commit(|term| {
                term.close_revoked_sessions();
                Ok(())
            })?;
        }

        let response = match (
            self.records.request_outcome(&request_id),
            self.records.request_subject(&request_id),
        ) {
            (_, Some(key)) if key.kind == KIND_REJECTION => Err(recorded_rejection(key)),
            (Some(TransactionOutcome::Committed), Some(key)) if is_deletion => to_json(&key.id),
            (Some(TransactionOutcome::Committed), Some(key)) => self.current_state_json(key),
            _ => Err(Status::aborted("the request hit a conflict: retry with a new request id")),
        };
        self.reply_after_commit(reply, response)?;
        Ok(has_written)
    }

    /// Returns the current state of a record or worker as JSON.
    fn current_state_json(&self, key: &RecordKey) -> Result<Vec<u8>, Status> {
        let deleted_error =
            || Status::not_found(format!("{} `{}` was deleted in the meantime", key.kind, key.id));
        if key.kind == KIND_WORKER {
            let mut workers = self.leader.workers(self.clock.now()).into_iter();
            return to_json(
                &workers.find(|view| view.name.as_str() == key.id).ok_or_else(deleted_error)?,
            );
        }
        to_json(&to_listed_record(key, &get_record(&self.records, key)?)?)
    }

    /// Passes one input to the core, proposes the resulting transaction, and schedules the effects.
    /// Only client requests have a `request_id`.
    fn decide(
        &mut self,
        input: LeaderInput,
        request_id: Option<String>,
    ) -> Result<DecisionSummary, TermEnded> {
        let now = self.clock.now();
        if let Some(milliseconds) = self.lag.take_pause(now) {
            warn!("the coordinator paused for {milliseconds} ms (slow disk or busy CPU)");
            // The decision can be ignored: this input only extends leases and other deadlines.
            self.leader.decide(&self.records, now, LeaderInput::WasPaused { milliseconds });
        }

        let changes_workers = match input {
            // In a large cluster, thousands of workers connect or disconnect at once, so the next
            // tick records them together.
            LeaderInput::WorkerHello { .. } | LeaderInput::WorkerDetached { .. } => {
                !self.leader.has_many_workloads()
            }
            LeaderInput::Tick
            | LeaderInput::WorkerMessage { message: WorkerMessage::Leaving { .. }, .. } => true,
            _ => false,
        };

        let decision = self.leader.decide(&self.records, now, input);
        if let Some(error) = self.leader.archive_error() {
            return Err(error.clone().into());
        }
        self.start_name_claims();

        let Decision { mut transaction, mut effects, reply, reason } = decision;
        let description_deletions: Vec<_> = effects
            .iter()
            .filter_map(|effect| description_deletion_for(&self.records, effect))
            .collect();
        effects.extend(description_deletions);

        match (self.audited_command.take(), &reply, &mut transaction) {
            (Some(audited_command), Some(Err(rejection)), _) => {
                audited_command.log_rejection(&self.records, &self.options.audit, rejection);
            }
            (Some(audited_command), _, Some(transaction)) => {
                let event = audited_command.into_accepted_event(&self.records, transaction);
                transaction.writes.extend(self.audit_appender.append(&self.records, &[event]));
            }
            _ => {}
        }
        if let Some(reason) = reason {
            self.log_reason(reason);
        }

        let has_written = transaction.is_some();
        if let Some(mut transaction) = transaction {
            transaction.writes.extend(effects.iter().filter_map(deletion_marker_write));
            self.apply_and_propose(transaction, request_id)?;
        }
        if effects.iter().any(effects::starts_async_replica)
            && let Some(transaction) = crate::journal::assign_folder(&self.records)
        {
            self.apply_and_propose(transaction, None)?;
        }

        if !effects.is_empty() {
            let version = self.records.applied_index();
            self.after_commit(move |term| {
                effects.into_iter().try_for_each(|effect| term.execute_effect(effect, version))
            })?;
        }

        if changes_workers && let Some(transaction) = self.leader.update_roster(now) {
            self.apply_and_propose(transaction, None)?;
        }
        Ok(DecisionSummary { has_written, reply })
    }

    /// Logs a decision's reason, unless it repeats the previous one.
    fn log_reason(&mut self, reason: String) {
        if reason != self.last_logged_reason {
            info!("{reason}");
            self.last_logged_reason = reason;
        }
    }

    /// Applies a transaction to the term's records and proposes it to Raft.
    fn apply_and_propose(
        &mut self,
        mut transaction: Transaction,
        request_id: Option<String>,
    ) -> Result<(), TermEnded> {
        self.transaction_count += 1;
        let generate_id = || format!("{}-{}", self.epoch, self.transaction_count);
        transaction.request_id = request_id.unwrap_or_else(generate_id);
        add_fencing_preconditions(&self.records, &mut transaction);

        let index = self.records.applied_index() + 1;
        ensure_committed(self.records.apply(index, &transaction))?;
        let result_rx = self.options.raft.start_proposal(&transaction)?;
        let proposed_at = Instant::now();
        self.pending_commits.push_back(PendingCommit {
            proposed_at,
            result_rx,
            callbacks: Vec::new(),
        });

        let runs = changed_runs(&transaction.writes);
        if runs.is_empty() || !self.options.is_active {
            return Ok(());
        }
        self.after_commit(move |term| {
            term.leadership.descriptions.mark_changed(runs);
            Ok(())
        })
    }
}

struct DecisionSummary {
    /// Whether the decision produced a transaction.
    has_written: bool,
    reply: Option<Result<RecordKey, coordinator_core::Rejection>>,
}

/// Ends the term on a conflict. The leader is the only writer, so a conflict means a bug or another
/// leader.
fn ensure_committed(outcome: TransactionOutcome) -> Result<(), TermEnded> {
    match outcome {
        TransactionOutcome::Committed => Ok(()),
        TransactionOutcome::Conflict { key, expected, found } => {
            Err(TermEnded::Conflict { key: key.to_string(), expected, found })
        }
    }
}
