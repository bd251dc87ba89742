//! The Raft thread: feeds messages, proposals and ticks to raft-rs, and performs the I/O that
//! raft-rs requests.
//!
//! Each `Ready` must be handled in this order:
//! 1. Send the messages that need not wait for the disk.
//! 2. Write the snapshot, entries and hard state in one transaction, and sync.
//! 3. Apply the committed entries.
//! 4. Send the remaining messages.
//! 5. Advance.
//!
//! A proposal gets its reply only after the new records and status are visible.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use api::NodeId;
use api::lock;
use coordinator_core::members::RaftMembership;
use coordinator_core::{Records, Transaction, TransactionOutcome};
use protobuf::Message as _;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{RawNode, SnapshotStatus, StateRole};
use tokio::sync::oneshot;

use super::election::election_timeout;
use super::fatal_error::FatalError;
use super::handle::{Proposal, ProposeError, RaftInput, RaftStatus, SharedRaftState};
use super::options::RaftOptions;
use super::outbox::OutgoingMessage;
use super::probes::ProbeThrottle;
use super::snapshot;
use super::storage::{LogPosition, LogStore, WriteBatch};
use super::transport::Transport;
use super::{entry, membership};

/// The maximum number of inputs that share one disk write.
const MAX_INPUTS_PER_BATCH: usize = 256;
/// The size limit for combining several proposals into one message.
const MAX_PROPOSAL_BATCH_BYTES: usize = 1 << 20;
/// At this size, the log's older half is replaced by a snapshot, even if it has few entries.
const MAX_LOG_BYTES: u64 = 64 << 20;
/// A snapshot triggered by log size needs at least this many new entries.
const MIN_ENTRIES_PER_SNAPSHOT: u64 = 16;

/// A proposal that is in the log but not applied yet.
struct PendingProposal {
    term: u64,
    proposal: Proposal,
}

/// A proposal's result, held back until the new records are visible.
struct ProposalReply {
    reply: oneshot::Sender<Result<TransactionOutcome, ProposeError>>,
    result: Result<TransactionOutcome, ProposeError>,
}

/// The components from which a driver is built.
pub(super) struct DriverParts {
    pub(super) options: RaftOptions,
    pub(super) raw_node: RawNode<LogStore>,
    pub(super) shared: Arc<SharedRaftState>,
    pub(super) transport: Transport,
    pub(super) inputs: Receiver<RaftInput>,
}

/// The state of the Raft thread.
pub(super) struct RaftDriver {
    parts: DriverParts,
    applied: LogPosition,
    /// Unapplied proposals by log index.
    pending: BTreeMap<u64, PendingProposal>,
    replies: Vec<ProposalReply>,
    probes: ProbeThrottle,
    /// Records of a received snapshot that is not applied yet.
    received_snapshot: Option<(LogPosition, Records)>,
    /// The log index at which a failed snapshot is retried.
    snapshot_retry_index: u64,
    /// Whether the members or signing keys have changed since the last snapshot.
    needs_snapshot: bool,
    /// Whether the members have changed since they were last published.
    members_changed: bool,
    /// The number of the latest leadership check that was passed to raft-rs.
    requested_check: u64,
    /// The number of the latest leadership check that raft-rs has confirmed.
    confirmed_check: u64,
    /// The version of the record from which the keys were last loaded.
    keys_version: u64,
}

impl RaftDriver {
    pub(super) fn new(parts: DriverParts) -> Self {
        let applied = parts.raw_node.store().snapshot_position();
        Self {
            parts,
            applied,
            pending: BTreeMap::new(),
            replies: Vec::new(),
            probes: ProbeThrottle::default(),
            received_snapshot: None,
            snapshot_retry_index: 0,
            needs_snapshot: false,
            members_changed: false,
            requested_check: 0,
            confirmed_check: 0,
            keys_version: 0,
        }
    }

    /// Reloads the signing keys if their record has changed, and returns whether it has.
    pub(super) fn load_keys(&mut self) -> Result<bool, FatalError> {
        let shared = &self.parts.shared;
        let records = shared.records.read().unwrap_or_else(PoisonError::into_inner);
        let keys_record = super::keys_record(&records).filter(|it| it.version != self.keys_version);
        let Some(keys_record) = keys_record else { return Ok(false) };
        if shared.keys.are_retired_by(&keys_record.json) {
            return Err(FatalError::RetiredToken);
        }

        self.keys_version = keys_record.version;
        if !shared.keys.load(&keys_record.json) {
            tracing::error!("{}", super::KEYS_LOCKED_MESSAGE);
        }
        Ok(true)
    }

    /// Runs until a stop is requested.
    pub(super) fn run(mut self) -> Result<(), FatalError> {
        // The log may contain a newer membership than the snapshot.
        self.process_ready_and_publish()?;
        if self.parts.raw_node.store().conf_state().voters == [self.parts.options.section.node.0] {
            // No other node can win, so there is no reason to wait for an election timeout.
            self.parts.raw_node.campaign()?;
            self.process_ready_and_publish()?;
        }

        let interval = self.parts.options.section.heartbeat_interval.0;
        let mut next_tick = Instant::now() + interval;
        while !self.parts.shared.stopping.load(Ordering::Acquire) {
            self.process_inputs(next_tick.saturating_duration_since(Instant::now()))?;
            self.process_delivery_reports()?;
            self.process_leadership_requests();

            let now = Instant::now();
            if now >= next_tick {
                self.set_seeded_election_timeout();
                self.parts.raw_node.tick();
                self.probes.tick();
                self.probe_for_removal();
                // Tick only once after a pause (slow disk, stopped process). Catching up on the
                // missed ticks would trigger an election before the leader's queued messages are
                // read.
                next_tick = (next_tick + interval).max(now + interval / 2);
            }
            self.process_ready_and_publish()?;
        }

        self.parts.raw_node.mut_store().flush()?;
        Ok(())
    }

    /// Waits up to `timeout` for an input, then handles a batch of queued inputs.
    fn process_inputs(&mut self, timeout: Duration) -> Result<(), FatalError> {
        // An error is always a timeout, because `shared` contains a sender.
        let mut next = self.parts.inputs.recv_timeout(timeout).ok();
        let mut proposals = Vec::new();
        let mut input_count = 0;
        while let Some(input) = next {
            match input {
                RaftInput::Message { identity, message, _permit } => {
                    self.step(identity, *message)?
                }
                RaftInput::Propose(proposal) => proposals.push(proposal),
                RaftInput::Wake => {}
            }
            input_count += 1;
            next = if input_count < MAX_INPUTS_PER_BATCH {
                self.parts.inputs.try_recv().ok()
            } else {
                None
            };
        }

        self.propose(proposals)
    }

    /// Passes pending leadership checks and leadership transfers to raft-rs.
    fn process_leadership_requests(&mut self) {
        let DriverParts { raw_node, shared, .. } = &mut self.parts;
        shared.is_wake_pending.store(false, Ordering::SeqCst);
        let requested_check = shared.requested_check.load(Ordering::SeqCst);
        let successor = shared.successor.swap(raft::INVALID_ID, Ordering::SeqCst);
        if raw_node.raft.state != StateRole::Leader || self.applied.term != raw_node.raft.term {
            return;
        }

        if requested_check > self.requested_check {
            self.requested_check = requested_check;
            raw_node.read_index(requested_check.to_le_bytes().to_vec());
        }
        if successor != raft::INVALID_ID {
            raw_node.transfer_leader(successor);
        }
    }

    /// If this node is not a voter, asks its peers whether it was removed. A non-voter starts no
    /// elections, so it would otherwise never find out. A removed node stops only once a peer has
    /// stored the removal, because until then the others may need its vote.
    fn probe_for_removal(&mut self) {
        if self.parts.raw_node.raft.promotable() {
            return;
        }
        let peers = self.parts.shared.members.borrow().peer_ids(self.parts.options.section.node);
        for peer in peers {
            let probe = OutgoingMessage { bytes: Vec::new(), is_snapshot: false };
            self.parts.transport.outbox(peer.0).push(probe);
        }
    }

    /// Passes a peer's message to raft-rs.
    fn step(&mut self, identity: u64, message: Message) -> Result<(), FatalError> {
        if !self.check_peer_identity(message.from, identity)? {
            return Ok(());
        }

        // Either message shows that the group has a working leader, because a leader without a
        // majority soon steps down.
        if matches!(
            message.get_msg_type(),
            MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse
        ) {
            *lock(&self.parts.shared.last_leader_contact) = Instant::now();
        }

        match message.get_msg_type() {
            MessageType::MsgHeartbeat => self.check_for_lost_entries(&message)?,
            MessageType::MsgSnapshot => {
                if let Err(cause) = self.receive_snapshot(&message) {
                    tracing::error!(from = %NodeId(message.from), %cause, "refused a snapshot");
                    return Ok(());
                }
            }
            _ if self.probes.is_repeated_response(&self.parts.raw_node.raft, &message) => {
                return Ok(());
            }
            _ => {}
        }

        match self.parts.raw_node.step(message) {
            Ok(()) => Ok(()),
            Err(raft::Error::StepPeerNotFound | raft::Error::ProposalDropped) => Ok(()),
            Err(cause) => Err(cause.into()),
        }
    }

    /// Returns whether a peer's folder identity matches the stored one, and stores it on first
    /// contact. The gRPC service checks this too, but the stored identity may have changed since.
    fn check_peer_identity(&mut self, peer: u64, identity: u64) -> Result<bool, FatalError> {
        match self.parts.raw_node.store().peers().get(&peer) {
            Some(stored_identity) => Ok(*stored_identity == identity),
            None => {
                self.parts.raw_node.mut_store().store_peer_identity(peer, identity)?;
                lock(&self.parts.shared.peer_identities).insert(peer, identity);
                Ok(true)
            }
        }
    }

    /// Fails if a heartbeat commits entries that this node lacks. The leader only sends a commit
    /// index that this node has acknowledged, so the node must have lost data. raft-rs would panic
    /// on such a heartbeat.
    fn check_for_lost_entries(&self, message: &Message) -> Result<(), FatalError> {
        let raft = &self.parts.raw_node.raft;
        let last_index = raft.raft_log.last_index();
        if message.term >= raft.term && message.commit > last_index {
            let node = self.parts.options.section.node;
            return Err(FatalError::LostLog { node, expected: message.commit, found: last_index });
        }
        Ok(())
    }

    /// Reads a snapshot before raft-rs gets it, so that an invalid one can still be rejected.
    fn receive_snapshot(&mut self, message: &Message) -> Result<(), String> {
        let snapshot = message.get_snapshot();
        let metadata = snapshot.get_metadata();
        let records = snapshot::unpack(snapshot.get_data()).map_err(|cause| cause.to_string())?;
        self.received_snapshot =
            Some((LogPosition { index: metadata.index, term: metadata.term }, records));
        Ok(())
    }

    /// Reports to raft-rs which messages were delivered or lost.
    fn process_delivery_reports(&mut self) -> Result<(), FatalError> {
        for (peer, outbox) in self.parts.transport.outboxes() {
            let reports = outbox.take_reports();
            if reports.is_removed {
                return Err(FatalError::Removed);
            }
            if let Some(message) = reports.folder_rejection {
                return Err(FatalError::LostFolder {
                    node: self.parts.options.section.node,
                    message,
                });
            }

            if reports.unreachable {
                self.parts.raw_node.report_unreachable(peer);
            }
            if reports.snapshot_lost {
                self.parts.raw_node.report_snapshot(peer, SnapshotStatus::Failure);
            } else if reports.snapshot_sent {
                self.parts.raw_node.report_snapshot(peer, SnapshotStatus::Finish);
            }
        }
        Ok(())
    }

    /// Appends proposals to the log in batches, if this node is the leader. Proposals are never
    /// forwarded to another leader, because they are based on this node's records.
    fn propose(&mut self, mut proposals: Vec<Proposal>) -> Result<(), FatalError> {
        while !proposals.is_empty() {
            let raft = &self.parts.raw_node.raft;
            if raft.state != StateRole::Leader {
                let leader = known_leader(raft.leader_id);
                proposals
                    .drain(..)
                    .for_each(|proposal| self.replies.push(not_leader_reply(proposal, leader)));
                break;
            }
            let rest = proposals.split_off(batch_length(&proposals));
            self.propose_batch(std::mem::replace(&mut proposals, rest))?;
        }
        Ok(())
    }

    fn propose_batch(&mut self, mut batch: Vec<Proposal>) -> Result<(), FatalError> {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.parts.options.section.node.0;
        let entry = |proposal: &mut Proposal| {
            entry::new_entry(std::mem::take(&mut proposal.data), proposal.changes_members)
        };
        message.set_entries(batch.iter_mut().map(entry).collect::<Vec<_>>().into());

        let raw_node = &mut self.parts.raw_node;
        match raw_node.step(message) {
            Ok(()) => {}
            Err(raft::Error::ProposalDropped) => {
                // Too many proposals are uncommitted, because no majority responds. Nothing was
                // written.
                let leader = known_leader(raw_node.raft.leader_id);
                self.replies
                    .extend(batch.into_iter().map(|proposal| not_leader_reply(proposal, leader)));
                return Ok(());
            }
            Err(cause) => return Err(cause.into()),
        }

        let term = raw_node.raft.term;
        let last_index = raw_node.raft.raft_log.last_index();
        let first_index = last_index + 1 - batch.len() as u64;
        let pending = batch.into_iter().map(|proposal| PendingProposal { term, proposal });
        self.pending.extend((first_index..).zip(pending));
        Ok(())
    }

    /// Handles all pending raft-rs work, then publishes the resulting state.
    fn process_ready_and_publish(&mut self) -> Result<(), FatalError> {
        while self.parts.raw_node.has_ready() {
            self.handle_ready()?;
        }

        // Discard a received snapshot that raft-rs did not use.
        self.received_snapshot = None;

        // Snapshot new keys, so that after a restart they are loaded before any request is served.
        let has_entries_since_snapshot =
            self.applied.index > self.parts.raw_node.store().snapshot_position().index;
        self.needs_snapshot |= self.load_keys()? && has_entries_since_snapshot;
        self.compact()?;
        self.publish();
        Ok(())
    }

    fn handle_ready(&mut self) -> Result<(), FatalError> {
        let mut ready = self.parts.raw_node.ready();
        self.send(ready.take_messages());
        // Confirmations are published only after all committed entries are applied.
        for read in ready.take_read_states() {
            let check_number = <[u8; 8]>::try_from(read.request_ctx).map_or(0, u64::from_le_bytes);
            self.confirmed_check = self.confirmed_check.max(check_number);
        }

        let snapshot = (!ready.snapshot().is_empty()).then(|| ready.snapshot().clone());
        let batch = WriteBatch {
            snapshot: snapshot.as_ref(),
            entries: ready.entries(),
            hard_state: ready.hs(),
            must_sync: ready.must_sync(),
        };
        self.parts.raw_node.mut_store().persist(&batch)?;
        if let Some(snapshot) = &snapshot {
            self.apply_snapshot(snapshot)?;
        }
        self.apply(&ready.take_committed_entries())?;
        self.send(ready.take_persisted_messages());

        let mut light_ready = self.parts.raw_node.advance(ready);
        if let Some(commit) = light_ready.commit_index() {
            self.parts.raw_node.mut_store().advance_commit_index(commit);
        }
        self.send(light_ready.take_messages());
        self.apply(&light_ready.take_committed_entries())?;
        self.parts.raw_node.advance_apply();
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let outbox = self.parts.transport.outbox(message.to);
            match message.write_to_bytes() {
                Ok(bytes) => {
                    let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
                    outbox.push(OutgoingMessage { bytes, is_snapshot });
                }
                // raft-rs resends the message.
                Err(cause) => tracing::error!(%cause, "cannot encode a Raft message"),
            }
        }
    }

    fn apply_snapshot(&mut self, snapshot: &raft::eraftpb::Snapshot) -> Result<(), FatalError> {
        let metadata = snapshot.get_metadata();
        let position = LogPosition { index: metadata.index, term: metadata.term };
        let records = match self.received_snapshot.take() {
            Some((received_position, records)) if received_position == position => records,
            _ => snapshot::unpack(snapshot.get_data())
                .map_err(|cause| FatalError::Snapshot { index: position.index, cause })?,
        };

        *lock(&self.parts.shared.change_log) =
            super::change_log::ChangeLog::starting_after(records.applied_index());
        *self.records_mut() = Arc::new(records);
        self.applied = position;
        self.members_changed = true;
        tracing::info!(node = %self.parts.options.section.node, index = position.index, "received a snapshot");
        Ok(())
    }

    /// Applies committed entries. Readers see the records after all of them are applied.
    fn apply(&mut self, entries: &[Entry]) -> Result<(), FatalError> {
        let Some(last_entry) = entries.last() else { return Ok(()) };
        let mut transactions = Vec::with_capacity(entries.len());
        for entry in entries {
            let index = entry.index;
            let payload = entry::payload(entry);
            let decoded = (!payload.is_empty()).then(|| Transaction::decode(payload));
            transactions
                .push(decoded.transpose().map_err(|cause| FatalError::Entry { index, cause })?);
        }

        let mut outcomes = Vec::with_capacity(entries.len());
        {
            let mut records_guard = self.records_mut();
            let records = Arc::make_mut(&mut records_guard);
            for (entry, transaction) in entries.iter().zip(&transactions) {
                outcomes.push(transaction.as_ref().map(|t| records.apply(entry.index, t)));
                if let (Some(transaction), Some(Some(TransactionOutcome::Committed))) =
                    (transaction, outcomes.last())
                {
                    lock(&self.parts.shared.change_log).push(entry.index, &transaction.writes);
                }
            }
        }

        self.applied = LogPosition { index: last_entry.index, term: last_entry.term };
        for (entry, outcome) in entries.iter().zip(outcomes) {
            if entry.get_entry_type() != EntryType::EntryNormal
                && outcome == Some(TransactionOutcome::Committed)
            {
                let members = RaftMembership::from_records(&self.records_mut());
                let members = members.ok_or(FatalError::MembershipChange { index: entry.index })?;
                membership::apply_membership(&mut self.parts.raw_node, &members)?;
                self.needs_snapshot = true;
                self.members_changed = true;
            }

            let Some(pending) = self.pending.remove(&entry.index) else { continue };
            let result = match outcome {
                Some(outcome) if entry.term == pending.term => Ok(outcome),
                // Another leader's entry has replaced the proposal.
                _ => Err(ProposeError::NotLeader {
                    leader: known_leader(self.parts.raw_node.raft.leader_id),
                }),
            };
            self.replies.push(ProposalReply { reply: pending.proposal.reply, result });
        }
        Ok(())
    }

    fn records_mut(&self) -> std::sync::RwLockWriteGuard<'_, Arc<Records>> {
        self.parts.shared.records.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the older half of a long log with a snapshot. A membership change also needs a new
    /// snapshot, because a new member would reject a snapshot that does not list it.
    fn compact(&mut self) -> Result<(), FatalError> {
        let store = self.parts.raw_node.store();
        let entries_to_keep = self.parts.options.section.snapshot_entries / 2;
        let truncated_index = store.first_entry_index() - 1;
        let applied_entries = self.applied.index - truncated_index;
        let since_snapshot = self.applied.index - store.snapshot_position().index;
        let has_many_entries =
            applied_entries >= self.parts.options.section.snapshot_entries && since_snapshot > 0;
        let has_many_bytes =
            store.log_bytes() >= MAX_LOG_BYTES && since_snapshot >= MIN_ENTRIES_PER_SNAPSHOT;
        if !(has_many_entries || has_many_bytes || self.needs_snapshot)
            || self.applied.index < self.snapshot_retry_index
        {
            return Ok(());
        }

        let records = Arc::clone(&self.records_mut());
        let data = match snapshot::pack(&records) {
            Ok(data) => data,
            Err(cause) => {
                // Nothing is lost, but the log grows.
                tracing::error!(%cause, "cannot create a snapshot, so the Raft log keeps growing");
                self.snapshot_retry_index =
                    self.applied.index + self.parts.options.section.snapshot_entries;
                return Ok(());
            }
        };
        drop(records);

        let entries_to_keep = if has_many_entries || has_many_bytes {
            entries_to_keep.min(applied_entries / 2)
        } else {
            applied_entries
        };
        let keep_from = self.applied.index - entries_to_keep + 1;
        self.needs_snapshot = false;
        self.parts.raw_node.mut_store().compact(self.applied, &data, keep_from)?;
        tracing::debug!(index = self.applied.index, bytes = data.len(), "created a snapshot");
        Ok(())
    }

    /// Publishes the status and the applied index, then replies to proposals.
    fn publish(&mut self) {
        if std::mem::take(&mut self.members_changed) {
            let configured_members = &self.parts.options.section.members;
            let members = membership::current_members(
                &self.records_mut(),
                self.parts.raw_node.store(),
                configured_members,
            );
            members.removed_ids.iter().for_each(|peer| self.parts.transport.close(*peer));
            self.parts.shared.members.send_replace(members);
        }

        let raft = &self.parts.raw_node.raft;
        let is_raft_leader = raft.state == StateRole::Leader;
        let is_up_to_date = known_leader(raft.leader_id).is_some()
            && (self.applied.term, self.applied.index) == (raft.term, raft.raft_log.last_index());
        let status = RaftStatus {
            has_caught_up: is_up_to_date || self.parts.shared.status.borrow().has_caught_up,
            node: self.parts.options.section.node,
            leader: known_leader(raft.leader_id),
            term: raft.term,
            is_leader: is_raft_leader && self.applied.term == raft.term,
            commit_index: raft.raft_log.committed,
            applied_index: self.applied.index,
            first_index: self.parts.raw_node.store().first_entry_index(),
            voters: self.parts.raw_node.store().conf_state().voters.len(),
        };
        self.fail_stale_proposals(is_raft_leader.then_some(raft.term));

        let shared = &self.parts.shared;
        shared.status.send_if_modified(|published| {
            let changed = *published != status;
            if published.leader != status.leader {
                let leader = status.leader.map(|leader| leader.to_string()).unwrap_or_default();
                tracing::info!(node = %status.node, term = status.term, %leader, "new leader");
            }
            *published = status;
            changed
        });
        for (sender, value) in [
            (&shared.applied_index, self.applied.index),
            (&shared.confirmed_check, self.confirmed_check),
        ] {
            sender.send_if_modified(|it| std::mem::replace(it, value) != value);
        }

        for queued_reply in self.replies.drain(..) {
            // The caller may have given up.
            let _ = queued_reply.reply.send(queued_reply.result);
        }
    }

    /// Fails the proposals from earlier terms. This node cannot know whether the next leader will
    /// commit or replace them.
    fn fail_stale_proposals(&mut self, leading_term: Option<u64>) {
        let is_stale = |pending: &PendingProposal| Some(pending.term) != leading_term;
        for (_, pending) in self.pending.extract_if(.., |_, pending| is_stale(pending)) {
            let result = Err(ProposeError::Timeout);
            self.replies.push(ProposalReply { reply: pending.proposal.reply, result });
        }
    }

    /// Replaces the random election timeout of raft-rs with a deterministic value, derived from the
    /// seed, the node and the term. Including the term keeps two nodes from tying in every
    /// election.
    fn set_seeded_election_timeout(&mut self) {
        let options = &self.parts.options;
        let raft = &mut self.parts.raw_node.raft;
        let ticks = raft.election_timeout();
        let timeout = election_timeout(options.seed, options.section.node, raft.term, ticks);
        raft.set_randomized_election_timeout(timeout);
    }
}

/// raft-rs uses 0 for an unknown leader.
fn known_leader(leader: u64) -> Option<NodeId> {
    (leader != raft::INVALID_ID).then_some(NodeId(leader))
}

fn not_leader_reply(proposal: Proposal, leader: Option<NodeId>) -> ProposalReply {
    ProposalReply { reply: proposal.reply, result: Err(ProposeError::NotLeader { leader }) }
}

/// Returns how many proposals go into the next message: as many as fit, but at least one.
fn batch_length(proposals: &[Proposal]) -> usize {
    let mut bytes = 0_usize;
    let fits = |proposal: &&Proposal| {
        bytes = bytes.saturating_add(proposal.data.len());
        bytes <= MAX_PROPOSAL_BATCH_BYTES
    };
    proposals.iter().take_while(fits).count().max(1)
}
