//! One leader term. For each input, the core makes a decision, its transaction is committed, and
//! its effects are executed.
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

use coordinator_core::members::Members;
use coordinator_core::{
    Decision, Input, Leader, Millis, Outcome, RecordKey, Records, SessionId, TaskPlace, Transaction,
};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use tonic::Status;
use tracing::{info, warn};

use self::lag::{AWAY, Lag};
use crate::archive::Archiver;
use crate::audit::{Appender, Attempt, AuditLog};
use crate::flight::FlightLogCollector;
use crate::leader::epoch::tie;
use crate::leader::gc::{GarbageCollector, note_of};
use crate::leader::leadership::{ClientRequest, LeaderInput, LeaderQuestion, Leadership};
use crate::leader::secrets::GangSecrets;
use crate::leader::shared_store::descriptions::{changed_runs, deletion_for};
use crate::leader::tasks::Tasks;
use crate::raft_node::{Applied, PROPOSALS_MAX, ProposeError, RaftHandle, RaftStatus};
use crate::rpc::identity;
use crate::rpc::reply::{get, listed, to_json};
use crate::rpc::session_handle::SessionHandle;
use crate::rpc::status::{KIND_REFUSAL, refused, remember, remembered};
use crate::task_handlers::TaskHandlers;

/// Inputs wait once this many transactions are uncommitted. A single disk write can commit many.
const UNDER_WAY_MAX: usize = 64;
/// Keeps ticks from starving inputs. Remaining work continues after the next input.
const TICKS_AT_ONCE: usize = 64;
/// After this many transactions, the term switches back to Raft's copy of the records. The next
/// change to each kind then copies that kind's map.
const SHARE_AFTER: u64 = 250;
// Each tick after an input may add one transaction, and the worker roster may add two.
const _: () = assert!(UNDER_WAY_MAX + TICKS_AT_ONCE + 2 < PROPOSALS_MAX);

/// Why a leader term ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TermEnded {
    #[error("another coordinator leads now")]
    NotLeader,
    #[error("a second coordinator has joined")]
    Joined,
    #[error("another leader has written `{key}`: expected {expected}, found {found}")]
    Conflict { key: String, expected: String, found: String },
    #[error("a decision could not be recorded: {0}")]
    Unencodable(ProposeError),
    #[error("{0}")]
    Unreadable(String),
    #[error(transparent)]
    Misled(#[from] coordinator_core::Unavailable),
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
struct Clock {
    began: Instant,
    began_ms: u64,
}

impl Clock {
    fn start() -> Self {
        Self { began: Instant::now(), began_ms: api::now_ms() }
    }

    fn now(&self) -> Millis {
        Millis(self.began_ms + self.began.elapsed().as_millis() as u64)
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
    pub(crate) audit: api::audit::Sink,
    pub(crate) audit_log: AuditLog,
    /// Whether tasks get short-lived keys for the store.
    pub(crate) issues_keys: bool,
    /// The URL at which user programs reach this coordinator's HTTP port.
    pub(crate) http: crate::http::HttpUrl,
}

type Then = Box<dyn FnOnce(&mut Term) -> Result<(), TermEnded> + Send>;

/// A transaction that is proposed but not yet committed.
struct UnderWay {
    since: Instant,
    applied: oneshot::Receiver<Applied>,
    then: Vec<Then>,
}

/// A term of this coordinator as leader.
pub(crate) struct Term {
    leader: Leader,
    clock: Clock,
    sessions: BTreeMap<SessionId, SessionHandle>,
    secrets: GangSecrets,
    tasks: Tasks,
    status: watch::Receiver<RaftStatus>,
    raft_term: u64,
    /// The records with all decisions applied, including uncommitted ones.
    records: Records,
    /// The uncommitted transactions, in log order.
    under_way: VecDeque<UnderWay>,
    transactions: u64,
    /// The transaction count when `records` was last taken from Raft.
    shared_at: u64,
    appender: Appender,
    /// The audit entry for the command that is being decided.
    attempt: Option<Attempt>,
    lag: Lag,
    last_reason: String,
    options: TermOptions,
    /// The handle through which effects send their results back to this term.
    leadership: Leadership,
    /// This term's unique name, used as the prefix of its transactions' request ids.
    epoch: String,
}

impl Term {
    /// Waits for the next commit and runs its callbacks. Fails if leadership is lost.
    pub(crate) async fn settle(&mut self) -> Result<(), TermEnded> {
        let term = self.raft_term;
        let first = self.under_way.front_mut();
        let applied = async {
            match first {
                Some(first) => (&mut first.applied).await,
                None => std::future::pending().await,
            }
        };
        let applied = tokio::select! {
            biased;
            lost = self.status.wait_for(|now| !now.is_leader || now.term != term) => {
                return Err(if lost.is_ok() { TermEnded::NotLeader } else { TermEnded::RaftStopped });
            }
            applied = applied => applied,
        };

        let outcome = applied.unwrap_or(Err(ProposeError::Stopped))?;
        let Some(done) = self.under_way.pop_front() else { return Ok(()) };
        committed(outcome)?;
        done.then.into_iter().try_for_each(|callback| callback(self))
    }

    /// Returns whether the term can take another input. It cannot while a commit is slow or too
    /// many are pending.
    pub(crate) fn has_room(&self) -> bool {
        self.under_way.len() < UNDER_WAY_MAX
            && self.under_way.front().is_none_or(|first| first.since.elapsed() < AWAY)
    }

    /// Runs `callback` once all decisions so far are committed.
    fn then(
        &mut self,
        act: impl FnOnce(&mut Self) -> Result<(), TermEnded> + Send + 'static,
    ) -> Result<(), TermEnded> {
        match self.under_way.back_mut() {
            Some(last) => {
                last.then.push(Box::new(act));
                Ok(())
            }
            None => act(self),
        }
    }

    /// Sends a response once all decisions so far are committed. The caller may be gone by then.
    fn reply<T: Send + 'static>(
        &mut self,
        reply: oneshot::Sender<T>,
        answer: T,
    ) -> Result<(), TermEnded> {
        self.then(move |_| {
            let _ = reply.send(answer);
            Ok(())
        })
    }

    /// Updates the lag estimate after polling the input queue, which still holds `queue_len`
    /// inputs.
    pub(crate) fn reads(&mut self, waiting: usize) {
        self.lag.reads(self.clock.now(), waiting);
    }

    /// Handles one input, then ticks until nothing is left to commit.
    pub(crate) fn act(&mut self, input: LeaderInput) -> Result<(), TermEnded> {
        let has_written = match input {
            LeaderInput::Client(request) => self.answer(*request)?,
            LeaderInput::Attach { session, hello, sequence, handle } => {
                // The worker's identity may have been revoked since it connected.
                if let Err(status) = identity::label(handle.claim.as_ref(), &self.records) {
                    handle.close(status);
                    return Ok(());
                }
                self.sessions.insert(session, handle);
                let hello = Input::WorkerHello { session, hello: *hello };
                self.decide_and_acknowledge(hello, session, sequence)?
            }
            LeaderInput::Message { session, sequence, message } => {
                if !self.sessions.contains_key(&session) {
                    return Ok(());
                }
                let message = Input::WorkerMessage { session, message: *message };
                self.decide_and_acknowledge(message, session, sequence)?
            }
            LeaderInput::Detached { session } => {
                self.sessions.remove(&session);
                self.decide(Input::WorkerDetached { session }, None)?.has_written
            }
            LeaderInput::Core(input) => self.decide(input, None)?.has_written,
            LeaderInput::Claimed { name, is_granted } => {
                self.leader.answer_claim(name, is_granted);
                return self.repeat(Input::Committed);
            }
            LeaderInput::Ranks { job, generation, request, question, reply } => {
                let mut places = self.leader.places(&job, generation);
                if let LeaderQuestion::Stacks { only: Some(only), .. } = question {
                    places.retain(|place| place.rank == only);
                }
                let asked = places.clone();
                self.then(move |term| term.ask_ranks(&asked, request, question))?;
                return self.reply(reply, places);
            }
            LeaderInput::Sessions { workload, generation, reply } => {
                let places = self.leader.places(&workload, generation);
                let sessions = self.sessions.iter().filter(|(session, _)| {
                    places.iter().any(|place| place.session == Some(**session))
                });
                let _ = reply.send(sessions.map(|(_, handle)| handle.clone()).collect());
                return Ok(());
            }
            LeaderInput::Archive { step, reply } => {
                self.decide(Input::Archive(step), None)?;
                return self.reply(reply, ());
            }
            LeaderInput::NameJournal { reply } => {
                if let Some(transaction) = crate::journal::name_folder(&self.records) {
                    self.commit(transaction, None)?;
                }
                return self.reply(reply, ());
            }
            LeaderInput::Queue { reply } => {
                return self.reply(reply, self.leader.queue(self.clock.now()));
            }
            LeaderInput::Audit { mut writes, events, reply } => {
                writes.extend(self.appender.append(&self.records, &events));
                if !writes.is_empty() {
                    self.commit(Transaction { writes, ..Transaction::default() }, None)?;
                }
                return self.reply(reply, ());
            }
            LeaderInput::Forget { notes, reply } => {
                let writes = notes.into_iter().map(|key| coordinator_core::Write::Delete { key });
                self.commit(
                    Transaction { writes: writes.collect(), ..Transaction::default() },
                    None,
                )?;
                return self.reply(reply, ());
            }
            LeaderInput::Idle { request, reply } => {
                let now = self.clock.now();
                let idle = self.leader.idle(&request, now);
                return self.reply(reply, (now, idle));
            }
            LeaderInput::Keys { former, next, reply } => {
                let stored = crate::raft_node::stored_keys(&self.records);
                let is_next = stored.map(|it| &it.json) == former.as_ref();
                if is_next {
                    self.commit(crate::raft_node::store_keys(next), None)?;
                }
                return self.reply(reply, is_next);
            }
            LeaderInput::Members { next, reply } => {
                let is_next =
                    next.changes == Members::of(&self.records).map_or(0, |it| it.changes) + 1;
                if is_next {
                    self.commit(next.transaction(), None)?;
                }
                return self.reply(reply, is_next);
            }
            LeaderInput::Workers { all, reply } => {
                let list = if all { Leader::all_workers } else { Leader::workers };
                let mut workers = list(&self.leader, self.clock.now());
                let claims = self.sessions.values().filter_map(|it| it.claim.as_ref());
                let own: BTreeSet<_> = claims.map(|claim| &claim.worker).collect();
                workers.iter_mut().for_each(|it| it.has_identity = own.contains(&it.name));
                return self.reply(reply, workers);
            }
        };

        match has_written {
            true if self.leader.is_large() => self.repeat(Input::Committed),
            true => self.tick(),
            false => Ok(()),
        }
    }

    fn ask_ranks(
        &mut self,
        places: &[TaskPlace],
        request: u64,
        question: LeaderQuestion,
    ) -> Result<(), TermEnded> {
        for place in places {
            let Some(session) = place.session else { continue };
            let task = place.task.clone();
            let message = match question {
                LeaderQuestion::Flight { entries } => {
                    let order = RankOrder::Flight { request, entries };
                    CoordinatorMessage::Deliver { task, order }
                }
                LeaderQuestion::Stacks { keep, .. } => {
                    CoordinatorMessage::Stacks { request, task, keep }
                }
            };
            self.send(session, message)?;
        }
        Ok(())
    }

    /// Lets the core make its time-based decisions, until nothing is left to commit.
    pub(crate) fn tick(&mut self) -> Result<(), TermEnded> {
        self.share_records();
        self.repeat(Input::Tick)
    }

    /// Replaces the term's records with Raft's identical ones. Otherwise both would keep their own
    /// copy of everything that the term writes.
    fn share_records(&mut self) {
        if self.under_way.is_empty() && self.transactions - self.shared_at >= SHARE_AFTER {
            let records = self.options.raft.records();
            if records.applied() == self.records.applied() {
                (self.records, self.shared_at) = (Records::clone(&records), self.transactions);
            }
        }
    }

    fn repeat(&mut self, mut input: Input) -> Result<(), TermEnded> {
        for _ in 0..TICKS_AT_ONCE {
            if !self.decide(input, None)?.has_written {
                break;
            }
            input = Input::Committed;
        }
        Ok(())
    }

    fn decide_and_acknowledge(
        &mut self,
        input: Input,
        session: SessionId,
        sequence: u64,
    ) -> Result<bool, TermEnded> {
        let decided = self.decide(input, None)?;
        self.then(move |term| {
            if let Some(handle) = term.sessions.get(&session) {
                handle.acknowledge(sequence);
            }
            Ok(())
        })?;
        Ok(decided.has_written)
    }

    /// Handles a client request. Returns whether the core's decision produced a transaction.
    fn answer(&mut self, request: ClientRequest) -> Result<bool, TermEnded> {
        let ClientRequest { caller, command, request_id, reply } = request;
        let is_new = self.records.outcome(&request_id).is_none();
        if is_new && let Err(status) = self.appender.check(&self.records, &command) {
            return self.reply(reply, Err(status)).map(|()| false);
        }

        if let Command::RecordAudit { events } = &command {
            if is_new {
                let writes = self.appender.append(&self.records, events);
                self.commit(Transaction { writes, ..Transaction::default() }, Some(request_id))?;
            }
            return self.reply(reply, to_json(&())).map(|()| false);
        }

        self.attempt = Attempt::of(&caller, &command).filter(|_| is_new);
        let is_deletion = matches!(command, Command::Delete { .. } | Command::ForgetWorker { .. });
        let can_revoke = identity::can_revoke(&command);
        let mut has_written = false;
        // A repeated request skips the decision, and gets the record from its first attempt.
        if self.records.outcome(&request_id).is_none() {
            let decided =
                self.decide(Input::Command { caller, command }, Some(request_id.clone()))?;
            if let Some(Err(refusal)) = decided.reply {
                let status = refused(refusal);
                // Record the refusal, because a delayed duplicate of the request could otherwise
                // succeed later.
                if let Some(refusal) = remember(&status).filter(|_| !decided.has_written) {
                    self.commit(refusal, Some(request_id))?;
                }
                self.reply(reply, Err(status))?;
                return Ok(decided.has_written);
            }
            has_written = decided.has_written;
        }

        if can_revoke {
            self.then(|term| {
                term.close_revoked();
                Ok(())
            })?;
        }

        let answer = match (self.records.outcome(&request_id), self.records.subject(&request_id)) {
            (_, Some(key)) if key.kind == KIND_REFUSAL => Err(remembered(key)),
            (Some(Outcome::Committed), Some(key)) if is_deletion => to_json(&key.id),
            (Some(Outcome::Committed), Some(key)) => self.describe(key),
            _ => {
                Err(Status::aborted("the request met a conflict: repeat it with a new request id"))
            }
        };
        self.reply(reply, answer)?;
        Ok(has_written)
    }

    /// Returns the current state of a record or worker as JSON.
    fn describe(&self, key: &RecordKey) -> Result<Vec<u8>, Status> {
        let gone = || Status::not_found(format!("{} `{}` was deleted meanwhile", key.kind, key.id));
        if key.kind == KIND_WORKER {
            let mut workers = self.leader.workers(self.clock.now()).into_iter();
            return to_json(&workers.find(|view| view.name.as_str() == key.id).ok_or_else(gone)?);
        }
        to_json(&listed(key, &get(&self.records, key)?)?)
    }

    fn decide(&mut self, input: Input, request_id: Option<String>) -> Result<Decided, TermEnded> {
        let now = self.clock.now();
        if let Some(milliseconds) = self.lag.take(now) {
            warn!("the coordinator paused for {milliseconds} ms (slow disk or busy processor)");
            // The decision can be ignored: this input only extends leases and other deadlines.
            self.leader.decide(&self.records, now, Input::WasAway { milliseconds });
        }

        let changes_workers = match input {
            // In a large cluster, thousands arrive at once, so the next tick records them together.
            Input::WorkerHello { .. } | Input::WorkerDetached { .. } => !self.leader.is_large(),
            Input::Tick | Input::WorkerMessage { message: WorkerMessage::Leaving { .. }, .. } => {
                true
            }
            _ => false,
        };

        let decision = self.leader.decide(&self.records, now, input);
        if let Some(fault) = self.leader.misled() {
            return Err(fault.clone().into());
        }
        self.start_claims();

        let Decision { mut transaction, mut effects, reply, reason } = decision;
        let description_deletions: Vec<_> =
            effects.iter().filter_map(|effect| deletion_for(&self.records, effect)).collect();
        effects.extend(description_deletions);

        match (self.attempt.take(), &reply, &mut transaction) {
            (Some(attempt), Some(Err(refusal)), _) => {
                attempt.refused(&self.records, &self.options.audit, refusal);
            }
            (Some(attempt), _, Some(transaction)) => {
                let event = attempt.accepted(&self.records, transaction);
                transaction.writes.extend(self.appender.append(&self.records, &[event]));
            }
            _ => {}
        }
        if let Some(reason) = reason {
            self.log_reason(reason);
        }

        let has_written = transaction.is_some();
        if let Some(mut transaction) = transaction {
            transaction.writes.extend(effects.iter().filter_map(note_of));
            self.commit(transaction, request_id)?;
        }
        if effects.iter().any(effects::starts_queue)
            && let Some(transaction) = crate::journal::name_folder(&self.records)
        {
            self.commit(transaction, None)?;
        }

        if !effects.is_empty() {
            let version = self.records.applied();
            self.then(move |term| {
                effects.into_iter().try_for_each(|effect| term.carry_out(effect, version))
            })?;
        }

        if changes_workers && let Some(transaction) = self.leader.call_roll(now) {
            self.commit(transaction, None)?;
        }
        Ok(Decided { has_written, reply })
    }

    /// Logs a decision's reason, unless it repeats the previous one.
    fn log_reason(&mut self, reason: String) {
        if reason != self.last_reason {
            info!("{reason}");
            self.last_reason = reason;
        }
    }

    /// Applies a transaction to the term's records and proposes it to Raft.
    fn commit(
        &mut self,
        mut transaction: Transaction,
        request_id: Option<String>,
    ) -> Result<(), TermEnded> {
        self.transactions += 1;
        let own = || format!("{}-{}", self.epoch, self.transactions);
        transaction.request_id = request_id.unwrap_or_else(own);
        tie(&self.records, &mut transaction);

        let index = self.records.applied() + 1;
        committed(self.records.apply(index, &transaction))?;
        let applied = self.options.raft.begin(&transaction)?;
        let since = Instant::now();
        self.under_way.push_back(UnderWay { since, applied, then: Vec::new() });

        let runs = changed_runs(&transaction.writes);
        if runs.is_empty() || !self.options.is_active {
            return Ok(());
        }
        self.then(move |term| {
            term.leadership.descriptions.mark_changed(runs);
            Ok(())
        })
    }
}

struct Decided {
    /// Whether the decision produced a transaction.
    has_written: bool,
    reply: Option<Result<RecordKey, coordinator_core::Refusal>>,
}

/// Ends the term on a conflict. The leader is the only writer, so a conflict means a bug or another
/// leader.
fn committed(outcome: Outcome) -> Result<(), TermEnded> {
    match outcome {
        Outcome::Committed => Ok(()),
        Outcome::Conflict { key, expected, found } => {
            Err(TermEnded::Conflict { key: key.to_string(), expected, found })
        }
    }
}
