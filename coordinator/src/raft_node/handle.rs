//! The handle through which the coordinator proposes transactions and reads records, and the state
//! that it shares with the Raft thread.
//!
//! Invariant: the Raft thread never waits for a caller.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use api::config::CoordinatorMember;
use api::lock;
use api::{Address, NodeId};
use coordinator_core::kinds::team;
use coordinator_core::members::{KIND_MEMBERS, RaftMembership};
use coordinator_core::records::Archive;
use coordinator_core::transaction::MAX_TRANSACTION_BYTES;
use coordinator_core::{Records, Transaction, TransactionOutcome};
use raft::eraftpb::Message;
use store::SigningKeys;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, TryAcquireError, oneshot, watch};

use super::change_log::{ChangeBatch, ChangeLog};

/// The maximum number of uncommitted proposals.
pub(crate) const MAX_PROPOSALS: usize = 256;
/// The capacity for received messages, in units of [`MESSAGE_UNIT_BYTES`]. Fits two maximum-size
/// messages, or a few thousand ordinary ones.
pub(super) const MESSAGE_CAPACITY_UNITS: u32 = 2 * 4160;
/// Message sizes are rounded up to a multiple of this.
pub(super) const MESSAGE_UNIT_BYTES: usize = 16 << 10;
/// The capacity of the channel to the Raft thread. Fits everything that the two limits above allow,
/// so sending never blocks.
pub(super) const INPUT_CHANNEL_CAPACITY: usize =
    MAX_PROPOSALS + MESSAGE_CAPACITY_UNITS as usize + 16;

/// Stopping needs at most one disk write.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A message to the Raft thread.
pub(super) enum RaftInput {
    /// A message from a peer, already validated by [`super::service`].
    Message {
        /// The random number that identifies the sender's Raft data folder. It changes if the
        /// folder is replaced.
        identity: u64,
        /// The message.
        message: Box<Message>,
        /// Released when the message has been handled.
        _permit: OwnedSemaphorePermit,
    },
    /// A transaction to commit.
    Propose(Proposal),
    /// Makes the thread check `stopping`, `requested_check` and `successor`.
    Wake,
}

/// The result of a proposal.
pub(crate) type ProposeResult = Result<TransactionOutcome, ProposeError>;

/// A transaction to write into the log.
pub(super) struct Proposal {
    /// The encoded transaction.
    pub(super) data: Vec<u8>,
    /// Whether the transaction changes the group's membership.
    pub(super) changes_members: bool,
    /// Receives the result.
    pub(super) reply: oneshot::Sender<ProposeResult>,
    /// Released when the result is known.
    pub(super) _permit: OwnedSemaphorePermit,
}

/// Why a transaction has no known result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader. Nothing was written.
    #[error("this coordinator is not the leader{}", format_leader_hint(*leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The result is unknown: try again with the same request id.
    #[error(
        "no majority of the coordinators confirmed the transaction in time; it may still commit"
    )]
    Timeout,
    /// This node has stopped. Proposals that were not committed yet may still commit.
    #[error("this coordinator has stopped")]
    Stopped,
    /// The transaction exceeds the size limit. Nothing was written.
    #[error("the transaction has {found} bytes, expected at most {MAX_TRANSACTION_BYTES}")]
    TooLarge {
        /// The encoded size in bytes.
        found: usize,
    },
}

fn format_leader_hint(leader: Option<NodeId>) -> String {
    leader.map(|leader| format!(", but {leader} is")).unwrap_or_default()
}

/// The state of the Raft group, as far as this node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// This node.
    pub node: NodeId,
    /// The leader of `term`, if known.
    pub leader: Option<NodeId>,
    /// The current term.
    pub term: u64,
    /// Whether this node is the leader and its records are current, because it has applied an entry of
    /// its own term.
    pub is_leader: bool,
    /// Whether this node's records have been current at any time since it started. Until then, they
    /// may be very stale.
    pub has_caught_up: bool,
    /// The last entry that is known to be on the disks of a majority.
    pub commit_index: u64,
    /// The last entry that the records contain.
    pub applied_index: u64,
    /// The oldest entry in the log. Older ones are only in the snapshot.
    pub first_index: u64,
    /// The number of members that vote.
    pub voters: usize,
}

/// Why the Raft thread ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// [`RaftHandle::stop`] was called.
    Requested,
    /// The node is no longer a member.
    Removed,
    /// The node cannot continue, and the process must end with an error.
    Failed(String),
    /// The disk is full. The node can restart once space is freed.
    DiskFull(String),
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Requested => f.write_str("stopped on request"),
            Self::Removed => f.write_str("was removed from the cluster"),
            Self::Failed(cause) | Self::DiskFull(cause) => write!(f, "failed: {cause}"),
        }
    }
}

/// The state that the handles, the service and the Raft thread share.
pub(super) struct SharedRaftState {
    /// The latest records. The Raft thread holds the write lock for a whole batch of entries, so
    /// readers never see a partly applied batch. The records are copied only if a reader still
    /// holds the previous version.
    pub(super) records: RwLock<Arc<Records>>,
    /// The most recent writes, which are added here before they become visible in `records`.
    pub(super) change_log: Mutex<ChangeLog>,
    /// The records that were moved out of Raft.
    pub(super) archive: OnceLock<Arc<dyn Archive>>,
    /// See [`RaftHandle::watch_status`].
    pub(super) status: watch::Sender<RaftStatus>,
    /// See [`RaftHandle::watch_applied`].
    pub(super) applied_index: watch::Sender<u64>,
    /// See [`RaftHandle::watch_members`].
    pub(super) members: watch::Sender<RaftMembership>,
    /// See [`RaftHandle::keys`].
    pub(super) keys: SigningKeys,
    /// When this node last led or heard from a leader. Initially the start time.
    pub(super) last_leader_contact: Mutex<Instant>,
    /// See [`RaftHandle::is_cut_off`].
    pub(super) cut_off_after: Option<Duration>,
    /// The members in cluster.toml.
    pub(super) configured_members: Vec<CoordinatorMember>,
    /// The addresses that peers reported for themselves.
    pub(super) announced_addresses: Mutex<BTreeMap<NodeId, Address>>,
    /// The sequence number of the latest [`RaftHandle::confirm_leadership`] call.
    pub(super) requested_check: AtomicU64,
    /// The sequence number of the latest such call that a majority has confirmed.
    pub(super) confirmed_check: watch::Sender<u64>,
    /// The node to transfer leadership to, or 0 for none.
    pub(super) successor: AtomicU64,
    /// Whether a wake-up is already queued for the Raft thread.
    pub(super) is_wake_pending: AtomicBool,
    /// Set to make the Raft thread exit.
    pub(super) stopping: AtomicBool,
    /// The reason for the stop request, if it is a failure.
    pub(super) failure: OnceLock<String>,
    /// Why the thread ended.
    pub(super) stop_reason: watch::Sender<Option<StopReason>>,
    /// The stored folder identities of the peers.
    pub(super) peer_identities: Mutex<BTreeMap<u64, u64>>,
    /// The inputs of the Raft thread.
    pub(super) inputs: SyncSender<RaftInput>,
    /// Limits the number of uncommitted proposals.
    pub(super) proposal_permits: Arc<Semaphore>,
    /// Limits the size of received messages.
    pub(super) message_permits: Arc<Semaphore>,
}

impl SharedRaftState {
    fn configured_address(&self, node: NodeId) -> Option<Address> {
        self.configured_members.iter().find(|it| it.node == node).map(|it| it.address.clone())
    }

    /// Returns a node's address from the membership, cluster.toml or its own announcement, in that
    /// order.
    pub(super) fn address(&self, node: NodeId) -> Option<Address> {
        let member_address =
            self.members.borrow().member(node).map(|member| member.address.clone());
        member_address
            .or_else(|| self.configured_address(node))
            .or_else(|| lock(&self.announced_addresses).get(&node).cloned())
    }

    /// Wakes the Raft thread. Concurrent callers share one input, so that they cannot fill the
    /// channel.
    fn wake(&self) {
        if !self.is_wake_pending.swap(true, Ordering::SeqCst) {
            self.send(RaftInput::Wake);
        }
    }

    /// Sends an input to the Raft thread. Returns `false` if the thread has exited. The channel is
    /// never full, because every sender holds a permit.
    pub(super) fn send(&self, input: RaftInput) -> bool {
        self.inputs.try_send(input).is_ok()
    }

    /// Waits for capacity for a message of this size. Returns `None` once the thread has exited.
    pub(super) async fn acquire_message_permit(
        &self,
        bytes: usize,
    ) -> Option<OwnedSemaphorePermit> {
        let units = u32::try_from(bytes.div_ceil(MESSAGE_UNIT_BYTES)).unwrap_or(u32::MAX);
        let units = units.clamp(1, MESSAGE_CAPACITY_UNITS);
        Arc::clone(&self.message_permits).acquire_many_owned(units).await.ok()
    }

    /// Returns a peer's stored folder identity.
    pub(super) fn peer_identity(&self, peer: NodeId) -> Option<u64> {
        lock(&self.peer_identities).get(&peer.0).copied()
    }

    /// Waits until the thread has ended.
    pub(super) async fn stopped(&self) -> StopReason {
        let mut stop_rx = self.stop_reason.subscribe();
        match stop_rx.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or(StopReason::Requested),
            // Unreachable, because `self` owns the sender.
            Err(_) => StopReason::Requested,
        }
    }

    /// Notifies all callers that the Raft thread has exited.
    pub(super) fn mark_stopped(&self, reason: StopReason) {
        self.status.send_modify(|status| {
            status.is_leader = false;
            status.leader = None;
        });
        self.proposal_permits.close();
        self.message_permits.close();
        self.stop_reason.send_replace(Some(reason));
    }
}

/// The handle of a running Raft node; cheap to clone.
#[derive(Clone)]
pub struct RaftHandle {
    shared: Arc<SharedRaftState>,
}

impl RaftHandle {
    pub(super) fn new(shared: Arc<SharedRaftState>) -> Self {
        Self { shared }
    }

    /// Commits a transaction, and waits until it is applied on this node.
    ///
    /// A transaction with the request id of an earlier one changes nothing and returns the earlier result.
    ///
    /// # Errors
    /// See [`ProposeError`]. After `Timeout` and `Stopped`, the transaction may still commit.
    pub async fn propose(&self, transaction: Transaction, timeout: Duration) -> ProposeResult {
        let commit = async {
            let permit = Arc::clone(&self.shared.proposal_permits).acquire_owned().await;
            let permit = permit.map_err(|_| ProposeError::Stopped)?;
            let result = self.send_proposal(&transaction, permit)?.await;
            result.unwrap_or(Err(ProposeError::Stopped))
        };
        tokio::time::timeout(timeout, commit).await.unwrap_or(Err(ProposeError::Timeout))
    }

    /// Writes a transaction into the log without waiting for its commit. Transactions of one caller keep
    /// their order. The receiver gets the result as soon as the transaction is applied, or this node is no
    /// longer the leader.
    ///
    /// # Errors
    /// See [`RaftHandle::propose`]; `Timeout` also means that too many proposals are not committed yet.
    pub(crate) fn start_proposal(
        &self,
        transaction: &Transaction,
    ) -> Result<oneshot::Receiver<ProposeResult>, ProposeError> {
        let permit = Arc::clone(&self.shared.proposal_permits).try_acquire_owned();
        let permit = permit.map_err(|error| match error {
            TryAcquireError::Closed => ProposeError::Stopped,
            TryAcquireError::NoPermits => ProposeError::Timeout,
        })?;
        self.send_proposal(transaction, permit)
    }

    fn send_proposal(
        &self,
        transaction: &Transaction,
        permit: OwnedSemaphorePermit,
    ) -> Result<oneshot::Receiver<ProposeResult>, ProposeError> {
        let data = transaction.encode();
        if data.len() > MAX_TRANSACTION_BYTES {
            return Err(ProposeError::TooLarge { found: data.len() });
        }

        let (reply, result_rx) = oneshot::channel();
        let changes_members =
            transaction.writes.iter().any(|write| write.key().kind == KIND_MEMBERS);
        if !self.shared.send(RaftInput::Propose(Proposal {
            data,
            changes_members,
            reply,
            _permit: permit,
        })) {
            return Err(ProposeError::Stopped);
        }
        Ok(result_rx)
    }

    /// Waits until a majority has confirmed that this node is still the leader. The records then
    /// include every change committed before the call. Concurrent callers share one round of
    /// heartbeats.
    ///
    /// # Errors
    /// Returns `NotLeader` if this node does not lead. A leader without a majority steps down
    /// within two election timeouts.
    pub async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        let RaftStatus { is_leader, term, voters, .. } = self.status();
        if is_leader && voters == 1 {
            return Ok(());
        }

        let check_number = self.shared.requested_check.fetch_add(1, Ordering::SeqCst) + 1;
        self.shared.wake();

        let mut status = self.watch_status();
        let mut confirmed_check = self.shared.confirmed_check.subscribe();
        let is_confirmed = tokio::select! {
            biased;
            _ = status.wait_for(|current_status| !current_status.is_leader || current_status.term != term) => false,
            result = confirmed_check.wait_for(|confirmed_check| *confirmed_check >= check_number) => result.is_ok(),
        };

        match is_confirmed {
            true => Ok(()),
            false => Err(ProposeError::NotLeader { leader: self.status().leader }),
        }
    }

    /// Starts a leadership transfer to another member. Proposals are rejected during the transfer.
    pub(crate) fn transfer_leadership(&self, successor: NodeId) {
        self.shared.successor.store(successor.0, Ordering::SeqCst);
        self.shared.wake();
    }

    /// Returns the tokens and signing keys, which are at least as current as
    /// [`RaftHandle::status`].
    pub(crate) fn keys(&self) -> &SigningKeys {
        &self.shared.keys
    }

    /// Returns whether this node has been without a leader for longer than
    /// `coordinator.cut_off_after`.
    pub(crate) fn is_cut_off(&self) -> bool {
        let leaderless_for = lock(&self.shared.last_leader_contact).elapsed();
        let is_strict = || team::is_strict(&self.records());
        self.status().voters != 1
            && exceeds_leaderless_limit(leaderless_for, self.shared.cut_off_after, is_strict)
    }

    /// Returns the coordinators, as far as this node knows.
    pub fn members(&self) -> RaftMembership {
        self.shared.members.borrow().clone()
    }

    /// Subscribes to changes of [`RaftHandle::members`].
    pub fn watch_members(&self) -> watch::Receiver<RaftMembership> {
        self.shared.members.subscribe()
    }

    /// Returns the address at which a node can be reached.
    pub(crate) fn address(&self, node: NodeId) -> Option<Address> {
        self.shared.address(node)
    }

    /// Returns the address that the local cluster.toml lists for `node`.
    pub(crate) fn configured_address(&self, node: NodeId) -> Option<Address> {
        self.shared.configured_address(node)
    }

    /// Returns this node's latest records, which are guaranteed to be current only on the leader.
    /// See [`RaftStatus::is_leader`].
    pub fn records(&self) -> Arc<Records> {
        // A poisoned lock means that the Raft thread has panicked and stopped. Return its last
        // records.
        let records =
            Records::clone(&self.shared.records.read().unwrap_or_else(PoisonError::into_inner));
        Arc::new(match self.shared.archive.get() {
            Some(archive) => records.with_archive(Arc::clone(archive)),
            None => records,
        })
    }

    /// Returns the index of the last log entry reflected in [`RaftHandle::records`].
    pub(crate) fn records_index(&self) -> u64 {
        self.shared.records.read().unwrap_or_else(PoisonError::into_inner).applied_index()
    }

    /// Makes [`RaftHandle::records`] include archived records from now on.
    pub(crate) fn attach_archive(&self, archive: Arc<dyn Archive>) {
        self.shared.archive.get_or_init(|| archive);
    }

    /// Returns up to about `limit` record changes between two versions, or `None` if the change log
    /// no longer reaches back that far.
    pub(crate) fn changes_between(
        &self,
        after: u64,
        until: u64,
        limit: usize,
    ) -> Option<ChangeBatch> {
        let tail = lock(&self.shared.change_log).tail(after)?;
        tail.read(until, limit)
    }

    /// Returns the group's current state, as far as this node knows.
    pub fn status(&self) -> RaftStatus {
        self.shared.status.borrow().clone()
    }

    /// Subscribes to changes of [`RaftHandle::status`]. `is_leader` becomes false when the node
    /// stops.
    pub fn watch_status(&self) -> watch::Receiver<RaftStatus> {
        self.shared.status.subscribe()
    }

    /// Subscribes to the index of the last applied entry.
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.shared.applied_index.subscribe()
    }

    /// Waits until the node has stopped, and returns why. After a failure the process must end with an
    /// error.
    pub async fn stopped(&self) -> StopReason {
        self.shared.stopped().await
    }

    /// Stops the node, which then reports `cause` as its failure.
    pub(crate) fn fail(&self, cause: String) {
        self.shared.failure.get_or_init(|| cause);
        self.shared.stopping.store(true, Ordering::Release);
        self.shared.send(RaftInput::Wake);
    }

    /// Stops the node and waits until another process can use its folder, but not longer than
    /// `STOP_TIMEOUT`.
    pub async fn stop(&self) {
        self.shared.stopping.store(true, Ordering::Release);
        self.shared.send(RaftInput::Wake);
        if tokio::time::timeout(STOP_TIMEOUT, self.shared.stopped()).await.is_err() {
            tracing::warn!(
                "the Raft thread did not stop within {STOP_TIMEOUT:?}: is the disk responding?"
            );
        }
    }
}

impl fmt::Debug for RaftHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftHandle").field("status", &self.status()).finish_non_exhaustive()
    }
}

/// Returns whether a coordinator has been without a leader for so long that it must reject users'
/// API keys, because its records may be stale. A `limit` of zero disables the check. Earlier
/// releases had no limit, so for compatibility the default applies only when access roles are in
/// strict mode.
fn exceeds_leaderless_limit(
    leaderless_for: Duration,
    limit: Option<Duration>,
    is_strict: impl Fn() -> bool,
) -> bool {
    const STRICT_LIMIT: Duration = Duration::from_secs(300);
    match limit {
        Some(limit) => !limit.is_zero() && leaderless_for > limit,
        None => leaderless_for > STRICT_LIMIT && is_strict(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_leaderless_limit_applies_only_with_strict_roles() {
        // Times are in seconds. `expected` is the result without and with strict mode.
        for (leaderless_for, limit, expected) in [
            (299, None, [false, false]),
            (301, None, [false, true]),
            (4, Some(3), [true, true]),
            (301, Some(0), [false, false]),
        ] {
            let leaderless_for = Duration::from_secs(leaderless_for);
            let limit = limit.map(Duration::from_secs);
            assert_eq!(
                [false, true].map(|is_strict| exceeds_leaderless_limit(
                    leaderless_for,
                    limit,
                    || is_strict
                )),
                expected
            );
        }
    }
}
