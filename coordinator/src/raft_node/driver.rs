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
use coordinator_core::members::Members;
use coordinator_core::{DecodeError, Outcome, Records, Transaction};
use protobuf::Message as _;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{RawNode, SnapshotStatus, StateRole};
use tokio::sync::oneshot;

use super::folder::FolderError;
use super::handle::{Input, Proposal, ProposeError, RaftStatus, Shared};
use super::options::RaftOptions;
use super::outbox::Outgoing;
use super::probes::Probes;
use super::snapshot;
use super::storage::{Batch, LogStore, Position};
use super::transport::Transport;
use super::{entry, group};

/// The maximum number of inputs that share one disk write.
const INPUTS_PER_TURN: usize = 256;
/// The size limit for combining several proposals into one message.
const PROPOSED_BYTES_MAX: usize = 1 << 20;
/// At this size, the log's older half is replaced by a snapshot, even if it has few entries.
const LOG_BYTES_MAX: u64 = 64 << 20;
/// A snapshot triggered by log size needs at least this many new entries.
const SNAPSHOT_WORTH: u64 = 16;

/// Why the node cannot continue.
#[derive(Debug, thiserror::Error)]
pub(super) enum Fatal {
    /// The disk failed.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// raft-rs failed.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// A committed entry cannot be read.
    #[error("log entry {index}: {cause}")]
    Entry { index: u64, cause: DecodeError },
    /// A peer knows that this node is no longer a member.
    #[error("it was removed")]
    Removed,
    /// According to the records, this node's newest token was retired.
    #[error("{}", super::TOKEN_RETIRED)]
    RetiredToken,
    /// A committed entry contains an unreadable membership change.
    #[error("log entry {index} changes the members: run the version of `cluster` that wrote it")]
    MembershipChange { index: u64 },
    /// A snapshot cannot be read, although it was valid when it was received.
    #[error("snapshot at entry {index}: {cause}")]
    Snapshot { index: u64, cause: snapshot::SnapshotError },
    /// This node has lost log entries that it once acknowledged.
    #[error(
        "the leader knows that {node} had log entry {expected}, but its log ends with {found}: its \
         folder was lost or restored from an old copy. Its earlier votes may be missing, so it must not \
         be used with its old id"
    )]
    LostLog { node: NodeId, expected: u64, found: u64 },
    /// A peer knows this node under a different folder identity.
    #[error(
        "{message}: the folder of {node} was lost or replaced. Its earlier votes are missing, so it must \
         not be used with its old id. Restore the old folder"
    )]
    LostFolder { node: NodeId, message: String },
}

/// A proposal that is in the log but not applied yet.
struct Pending {
    term: u64,
    proposal: Proposal,
}

/// A proposal's result, held back until the new records are visible.
struct Answer {
    reply: oneshot::Sender<Result<Outcome, ProposeError>>,
    result: Result<Outcome, ProposeError>,
}

/// The components from which a driver is built.
pub(super) struct DriverParts {
    pub(super) options: RaftOptions,
    pub(super) raw: RawNode<LogStore>,
    pub(super) shared: Arc<Shared>,
    pub(super) transport: Transport,
    pub(super) inputs: Receiver<Input>,
}

/// The state of the Raft thread.
pub(super) struct Driver {
    parts: DriverParts,
    applied: Position,
    /// Unapplied proposals by log index.
    pending: BTreeMap<u64, Pending>,
    answers: Vec<Answer>,
    probes: Probes,
    /// Records of a received snapshot that is not applied yet.
    received: Option<(Position, Records)>,
    /// The log index at which a failed snapshot is retried.
    snapshot_retry: u64,
    /// Whether the members or signing keys have changed since the last snapshot.
    needs_snapshot: bool,
    /// Whether the members have changed since they were last published.
    has_regrouped: bool,
    /// The number of the latest leadership check that was passed to raft-rs.
    asked: u64,
    /// The number of the latest leadership check that raft-rs has confirmed.
    confirmed: u64,
    /// The version of the record from which the keys were last loaded.
    keys_version: u64,
}

impl Driver {
    pub(super) fn new(parts: DriverParts) -> Self {
        let applied = parts.raw.store().snapshot_position();
        Self {
            parts,
            applied,
            pending: BTreeMap::new(),
            answers: Vec::new(),
            probes: Probes::default(),
            received: None,
            snapshot_retry: 0,
            needs_snapshot: false,
            has_regrouped: false,
            asked: 0,
            confirmed: 0,
            keys_version: 0,
        }
    }

    /// Reloads the signing keys if their record has changed, and returns whether it has.
    pub(super) fn load_keys(&mut self) -> Result<bool, Fatal> {
        let shared = &self.parts.shared;
        let records = shared.records.read().unwrap_or_else(PoisonError::into_inner);
        let stored = super::stored_keys(&records).filter(|it| it.version != self.keys_version);
        let Some(stored) = stored else { return Ok(false) };
        if shared.keys.are_retired_by(&stored.json) {
            return Err(Fatal::RetiredToken);
        }

        self.keys_version = stored.version;
        if !shared.keys.load(&stored.json) {
            tracing::error!("{}", super::KEYS_LOCKED);
        }
        Ok(true)
    }

    /// Runs until a stop is requested.
    pub(super) fn run(mut self) -> Result<(), Fatal> {
        // The log may contain a newer membership than the snapshot.
        self.settle()?;
        if self.parts.raw.store().conf_state().voters == [self.parts.options.section.node.0] {
            // No other node can win, so there is no reason to wait for an election timeout.
            self.parts.raw.campaign()?;
            self.settle()?;
        }

        let interval = self.parts.options.section.heartbeat_interval.0;
        let mut next_tick = Instant::now() + interval;
        while !self.parts.shared.stopping.load(Ordering::Acquire) {
            self.take_inputs(next_tick.saturating_duration_since(Instant::now()))?;
            self.take_reports()?;
            self.take_requests();

            let now = Instant::now();
            if now >= next_tick {
                self.fix_election_timeout();
                self.parts.raw.tick();
                self.probes.tick();
                self.ask_whether_removed();
                // After a pause (slow disk, stopped process) there is only one tick. Several would look
                // like a lost leader before its messages are read.
                next_tick = (next_tick + interval).max(now + interval / 2);
            }
            self.settle()?;
        }

        self.parts.raw.mut_store().flush()?;
        Ok(())
    }

    /// Waits up to `timeout` for an input, then handles a batch of queued inputs.
    fn take_inputs(&mut self, patience: Duration) -> Result<(), Fatal> {
        // An error is always a timeout, because `shared` contains a sender.
        let mut next = self.parts.inputs.recv_timeout(patience).ok();
        let mut proposals = Vec::new();
        let mut taken = 0;
        while let Some(input) = next {
            match input {
                Input::Message { identity, message, _room } => self.step(identity, *message)?,
                Input::Propose(proposal) => proposals.push(proposal),
                Input::Wake => {}
            }
            taken += 1;
            next = if taken < INPUTS_PER_TURN { self.parts.inputs.try_recv().ok() } else { None };
        }

        self.propose(proposals)
    }

    /// Passes pending leadership checks and leadership transfers to raft-rs.
    fn take_requests(&mut self) {
        let DriverParts { raw, shared, .. } = &mut self.parts;
        shared.is_woken.store(false, Ordering::SeqCst);
        let asked = shared.asked.load(Ordering::SeqCst);
        let successor = shared.successor.swap(raft::INVALID_ID, Ordering::SeqCst);
        if raw.raft.state != StateRole::Leader || self.applied.term != raw.raft.term {
            return;
        }

        if asked > self.asked {
            self.asked = asked;
            raw.read_index(asked.to_le_bytes().to_vec());
        }
        if successor != raft::INVALID_ID {
            raw.transfer_leader(successor);
        }
    }

    /// Makes a non-voter ask its peers whether it was removed, since it starts no elections and
    /// would otherwise never find out. The node stops only once a peer has stored the removal,
    /// because until then the others may need its vote.
    fn ask_whether_removed(&mut self) {
        if self.parts.raw.raft.promotable() {
            return;
        }
        let others = self.parts.shared.members.borrow().others(self.parts.options.section.node);
        for peer in others {
            let question = Outgoing { bytes: Vec::new(), is_snapshot: false };
            self.parts.transport.outbox(peer.0).push(question);
        }
    }

    /// Passes a peer's message to raft-rs.
    fn step(&mut self, identity: u64, message: Message) -> Result<(), Fatal> {
        if !self.know_peer(message.from, identity)? {
            return Ok(());
        }

        // Either message shows that the group has a working leader, because a leader without a
        // majority soon steps down.
        if matches!(
            message.get_msg_type(),
            MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse
        ) {
            *lock(&self.parts.shared.led) = Instant::now();
        }

        match message.get_msg_type() {
            MessageType::MsgHeartbeat => self.check_log(&message)?,
            MessageType::MsgSnapshot => {
                if let Err(cause) = self.receive_snapshot(&message) {
                    tracing::error!(from = %NodeId(message.from), %cause, "refused a snapshot");
                    return Ok(());
                }
            }
            _ if self.probes.repeats(&self.parts.raw.raft, &message) => return Ok(()),
            _ => {}
        }

        match self.parts.raw.step(message) {
            Ok(()) => Ok(()),
            Err(raft::Error::StepPeerNotFound | raft::Error::ProposalDropped) => Ok(()),
            Err(cause) => Err(cause.into()),
        }
    }

    /// Returns whether a peer's folder identity matches the stored one, and stores it on first
    /// contact. The gRPC service checks this too, but the stored identity may have changed since.
    fn know_peer(&mut self, peer: u64, identity: u64) -> Result<bool, Fatal> {
        match self.parts.raw.store().peers().get(&peer) {
            Some(known) => Ok(*known == identity),
            None => {
                self.parts.raw.mut_store().remember_peer(peer, identity)?;
                lock(&self.parts.shared.identities).insert(peer, identity);
                Ok(true)
            }
        }
    }

    /// Fails if a heartbeat commits entries that this node lacks. The leader only sends a commit
    /// index that this node has acknowledged, so that means lost data, on which raft-rs would
    /// panic.
    fn check_log(&self, message: &Message) -> Result<(), Fatal> {
        let raft = &self.parts.raw.raft;
        let found = raft.raft_log.last_index();
        if message.term >= raft.term && message.commit > found {
            let node = self.parts.options.section.node;
            return Err(Fatal::LostLog { node, expected: message.commit, found });
        }
        Ok(())
    }

    /// Reads a snapshot before raft-rs gets it, so that an invalid one can still be refused.
    fn receive_snapshot(&mut self, message: &Message) -> Result<(), String> {
        let snapshot = message.get_snapshot();
        let metadata = snapshot.get_metadata();
        let records = snapshot::unpack(snapshot.get_data()).map_err(|cause| cause.to_string())?;
        self.received = Some((Position { index: metadata.index, term: metadata.term }, records));
        Ok(())
    }

    /// Reports to raft-rs which messages were delivered or lost.
    fn take_reports(&mut self) -> Result<(), Fatal> {
        for (peer, outbox) in self.parts.transport.outboxes() {
            let reports = outbox.reports();
            if reports.is_removed {
                return Err(Fatal::Removed);
            }
            if let Some(message) = reports.folder_refused {
                return Err(Fatal::LostFolder { node: self.parts.options.section.node, message });
            }

            if reports.unreachable {
                self.parts.raw.report_unreachable(peer);
            }
            if reports.snapshot_lost {
                self.parts.raw.report_snapshot(peer, SnapshotStatus::Failure);
            } else if reports.snapshot_sent {
                self.parts.raw.report_snapshot(peer, SnapshotStatus::Finish);
            }
        }
        Ok(())
    }

    /// Appends proposals to the log in batches, if this node is the leader. Proposals are never
    /// forwarded to another leader, because they are based on this node's records.
    fn propose(&mut self, mut proposals: Vec<Proposal>) -> Result<(), Fatal> {
        while !proposals.is_empty() {
            let raft = &self.parts.raw.raft;
            if raft.state != StateRole::Leader {
                let leader = known(raft.leader_id);
                proposals.drain(..).for_each(|p| self.answers.push(not_leader(p, leader)));
                break;
            }
            let rest = proposals.split_off(batch_length(&proposals));
            self.propose_batch(std::mem::replace(&mut proposals, rest))?;
        }
        Ok(())
    }

    fn propose_batch(&mut self, mut batch: Vec<Proposal>) -> Result<(), Fatal> {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.parts.options.section.node.0;
        let entry = |proposal: &mut Proposal| {
            entry::entry(std::mem::take(&mut proposal.data), proposal.regroups)
        };
        message.set_entries(batch.iter_mut().map(entry).collect::<Vec<_>>().into());

        let raw = &mut self.parts.raw;
        match raw.step(message) {
            Ok(()) => {}
            Err(raft::Error::ProposalDropped) => {
                // Too many proposals are uncommitted, because no majority responds. Nothing was
                // written.
                let leader = known(raw.raft.leader_id);
                self.answers.extend(batch.into_iter().map(|p| not_leader(p, leader)));
                return Ok(());
            }
            Err(cause) => return Err(cause.into()),
        }

        let (term, last) = (raw.raft.term, raw.raft.raft_log.last_index());
        let first = last + 1 - batch.len() as u64;
        let pending = batch.into_iter().map(|proposal| Pending { term, proposal });
        self.pending.extend((first..).zip(pending));
        Ok(())
    }

    /// Handles all pending raft-rs work, then publishes the resulting state.
    fn settle(&mut self) -> Result<(), Fatal> {
        while self.parts.raw.has_ready() {
            self.handle_ready()?;
        }

        // Discard a received snapshot that raft-rs did not use.
        self.received = None;

        // Snapshot new keys, so that after a restart they are loaded before any request is served.
        let is_newer = self.applied.index > self.parts.raw.store().snapshot_position().index;
        self.needs_snapshot |= self.load_keys()? && is_newer;
        self.compact()?;
        self.publish();
        Ok(())
    }

    fn handle_ready(&mut self) -> Result<(), Fatal> {
        let mut ready = self.parts.raw.ready();
        self.send(ready.take_messages());
        // Confirmations are published only after all committed entries are applied.
        for read in ready.take_read_states() {
            let ticket = <[u8; 8]>::try_from(read.request_ctx).map_or(0, u64::from_le_bytes);
            self.confirmed = self.confirmed.max(ticket);
        }

        let snapshot = (!ready.snapshot().is_empty()).then(|| ready.snapshot().clone());
        let batch = Batch {
            snapshot: snapshot.as_ref(),
            entries: ready.entries(),
            hard_state: ready.hs(),
            must_sync: ready.must_sync(),
        };
        self.parts.raw.mut_store().persist(&batch)?;
        if let Some(snapshot) = &snapshot {
            self.apply_snapshot(snapshot)?;
        }
        self.apply(&ready.take_committed_entries())?;
        self.send(ready.take_persisted_messages());

        let mut light = self.parts.raw.advance(ready);
        if let Some(commit) = light.commit_index() {
            self.parts.raw.mut_store().note_commit(commit);
        }
        self.send(light.take_messages());
        self.apply(&light.take_committed_entries())?;
        self.parts.raw.advance_apply();
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let outbox = self.parts.transport.outbox(message.to);
            match message.write_to_bytes() {
                Ok(bytes) => {
                    let is_snapshot = message.get_msg_type() == MessageType::MsgSnapshot;
                    outbox.push(Outgoing { bytes, is_snapshot });
                }
                // raft-rs resends the message.
                Err(cause) => tracing::error!(%cause, "cannot encode a Raft message"),
            }
        }
    }

    fn apply_snapshot(&mut self, snapshot: &raft::eraftpb::Snapshot) -> Result<(), Fatal> {
        let metadata = snapshot.get_metadata();
        let position = Position { index: metadata.index, term: metadata.term };
        let records = match self.received.take() {
            Some((received, records)) if received == position => records,
            _ => snapshot::unpack(snapshot.get_data())
                .map_err(|cause| Fatal::Snapshot { index: position.index, cause })?,
        };

        *lock(&self.parts.shared.journal) = super::journal::Journal::after(records.applied());
        *self.records_mut() = Arc::new(records);
        (self.applied, self.has_regrouped) = (position, true);
        tracing::info!(node = %self.parts.options.section.node, index = position.index, "received a snapshot");
        Ok(())
    }

    /// Applies committed entries. Readers see the records after all of them are applied.
    fn apply(&mut self, entries: &[Entry]) -> Result<(), Fatal> {
        let Some(last) = entries.last() else { return Ok(()) };
        let mut transactions = Vec::with_capacity(entries.len());
        for entry in entries {
            let (index, payload) = (entry.index, entry::payload(entry));
            let decoded = (!payload.is_empty()).then(|| Transaction::decode(payload));
            transactions.push(decoded.transpose().map_err(|cause| Fatal::Entry { index, cause })?);
        }

        let mut outcomes = Vec::with_capacity(entries.len());
        {
            let mut slot = self.records_mut();
            let records = Arc::make_mut(&mut slot);
            for (entry, transaction) in entries.iter().zip(&transactions) {
                outcomes.push(transaction.as_ref().map(|t| records.apply(entry.index, t)));
                if let (Some(transaction), Some(Some(Outcome::Committed))) =
                    (transaction, outcomes.last())
                {
                    lock(&self.parts.shared.journal).push(entry.index, &transaction.writes);
                }
            }
        }

        self.applied = Position { index: last.index, term: last.term };
        for (entry, outcome) in entries.iter().zip(outcomes) {
            if entry.get_entry_type() != EntryType::EntryNormal
                && outcome == Some(Outcome::Committed)
            {
                let members = Members::of(&self.records_mut());
                let members = members.ok_or(Fatal::MembershipChange { index: entry.index })?;
                group::adopt(&mut self.parts.raw, &members)?;
                (self.needs_snapshot, self.has_regrouped) = (true, true);
            }

            let Some(pending) = self.pending.remove(&entry.index) else { continue };
            let result = match outcome {
                Some(outcome) if entry.term == pending.term => Ok(outcome),
                // Another leader's entry has replaced the proposal.
                _ => Err(ProposeError::NotLeader { leader: known(self.parts.raw.raft.leader_id) }),
            };
            self.answers.push(Answer { reply: pending.proposal.reply, result });
        }
        Ok(())
    }

    fn records_mut(&self) -> std::sync::RwLockWriteGuard<'_, Arc<Records>> {
        self.parts.shared.records.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the older half of a long log with a snapshot. A membership change also needs a new
    /// snapshot, because raft-rs rejects one that does not list its receiver.
    fn compact(&mut self) -> Result<(), Fatal> {
        let store = self.parts.raw.store();
        let keep = self.parts.options.section.snapshot_entries / 2;
        let truncated = store.first() - 1;
        let in_log = self.applied.index - truncated;
        let since_snapshot = self.applied.index - store.snapshot_position().index;
        let long = in_log >= self.parts.options.section.snapshot_entries && since_snapshot > 0;
        let heavy = store.log_bytes() >= LOG_BYTES_MAX && since_snapshot >= SNAPSHOT_WORTH;
        if !(long || heavy || self.needs_snapshot) || self.applied.index < self.snapshot_retry {
            return Ok(());
        }

        let records = Arc::clone(&self.records_mut());
        let data = match snapshot::pack(&records) {
            Ok(data) => data,
            Err(cause) => {
                // Nothing is lost, but the log grows.
                tracing::error!(%cause, "cannot create a snapshot, so the Raft log grows");
                self.snapshot_retry =
                    self.applied.index + self.parts.options.section.snapshot_entries;
                return Ok(());
            }
        };
        drop(records);

        let keep = if long || heavy { keep.min(in_log / 2) } else { in_log };
        let keep_from = self.applied.index - keep + 1;
        self.needs_snapshot = false;
        self.parts.raw.mut_store().compact(self.applied, &data, keep_from)?;
        tracing::debug!(index = self.applied.index, bytes = data.len(), "created a snapshot");
        Ok(())
    }

    /// Publishes the status and the applied index, then replies to proposals.
    fn publish(&mut self) {
        if std::mem::take(&mut self.has_regrouped) {
            let configured = &self.parts.options.section.members;
            let members = group::view(&self.records_mut(), self.parts.raw.store(), configured);
            members.removed.iter().for_each(|peer| self.parts.transport.close(*peer));
            self.parts.shared.members.send_replace(members);
        }

        let raft = &self.parts.raw.raft;
        let leads = raft.state == StateRole::Leader;
        let is_current = known(raft.leader_id).is_some()
            && (self.applied.term, self.applied.index) == (raft.term, raft.raft_log.last_index());
        let status = RaftStatus {
            has_caught_up: is_current || self.parts.shared.status.borrow().has_caught_up,
            node: self.parts.options.section.node,
            leader: known(raft.leader_id),
            term: raft.term,
            is_leader: leads && self.applied.term == raft.term,
            commit_index: raft.raft_log.committed,
            applied_index: self.applied.index,
            first_index: self.parts.raw.store().first(),
            voters: self.parts.raw.store().conf_state().voters.len(),
        };
        self.end_pending(leads.then_some(raft.term));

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
        for (sender, new) in
            [(&shared.applied, self.applied.index), (&shared.confirmed, self.confirmed)]
        {
            sender.send_if_modified(|it| std::mem::replace(it, new) != new);
        }

        for answer in self.answers.drain(..) {
            // The caller may have given up.
            let _ = answer.reply.send(answer.result);
        }
    }

    /// Fails the proposals from earlier terms. This node cannot know whether the next leader will
    /// commit or replace them.
    fn end_pending(&mut self, leading_term: Option<u64>) {
        let over = |pending: &Pending| Some(pending.term) != leading_term;
        for (_, pending) in self.pending.extract_if(.., |_, pending| over(pending)) {
            let result = Err(ProposeError::Timeout);
            self.answers.push(Answer { reply: pending.proposal.reply, result });
        }
    }

    /// Replaces the random election timeout of raft-rs by one that depends only on the seed, the node and the
    /// term. It changes with every term, so that two nodes do not have the same timeout again and again.
    fn fix_election_timeout(&mut self) {
        let options = &self.parts.options;
        let raft = &mut self.parts.raw.raft;
        let ticks = raft.election_timeout();
        let timeout = election_timeout(options.seed, options.section.node, raft.term, ticks);
        raft.set_randomized_election_timeout(timeout);
    }
}

/// Returns a pseudo-random timeout in `ticks..2 * ticks`.
fn election_timeout(seed: u64, node: NodeId, term: u64, ticks: usize) -> usize {
    let draw = mix(mix(seed ^ mix(node.0)) ^ term);
    ticks + (draw % ticks as u64) as usize
}

/// The output function of SplitMix64 (Steele, Lea, Flood 2014).
fn mix(seed: u64) -> u64 {
    let z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// raft-rs uses 0 for an unknown leader.
fn known(leader: u64) -> Option<NodeId> {
    (leader != raft::INVALID_ID).then_some(NodeId(leader))
}

fn not_leader(proposal: Proposal, leader: Option<NodeId>) -> Answer {
    Answer { reply: proposal.reply, result: Err(ProposeError::NotLeader { leader }) }
}

/// Returns how many proposals go into the next message: as many as fit, but at least one.
fn batch_length(proposals: &[Proposal]) -> usize {
    let mut bytes = 0_usize;
    let fits = |proposal: &&Proposal| {
        bytes = bytes.saturating_add(proposal.data.len());
        bytes <= PROPOSED_BYTES_MAX
    };
    proposals.iter().take_while(fits).count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeouts_are_repeatable_in_range_and_rarely_tie() {
        let mut ties = 0;
        for term in 0..1000 {
            let draw = |node| election_timeout(42, NodeId(node), term, 10);
            assert_eq!(draw(1), draw(1));
            assert!((1..=3).all(|node| (10..20).contains(&draw(node))), "term {term}");
            ties += usize::from(draw(1) == draw(2));
        }

        // One in ten, as for independent draws.
        assert!((50..150).contains(&ties), "{ties} ties in 1000 terms");
    }
}
