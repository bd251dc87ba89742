//! The gRPC service that receives Raft messages from peers.
//!
//! Invariant: a message is decoded only if its sender presents the cluster token, names this
//! cluster, and either is another member of the group or knows a newer membership than this node.
//!
//! A node whose data folder was lost no longer knows its votes. With its old id, it could help to
//! elect two leaders in one term. Each folder therefore has a random *identity*, which the peers
//! remember. They reject a node whose identity has changed, and that node stops.

use std::fmt;
use std::sync::{Arc, Once};

use api::lock;
use api::pb::raft_server::{Raft, RaftServer};
use api::pb::{RaftAck, RaftFrame};
use api::protocol::connect::TOKEN_KEY;
use api::{Address, NodeId};
use coordinator_core::transaction::{ENCODING_VERSION, SUPPORTED_VERSIONS};
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use serde::{Deserialize, Serialize};
use tonic::{Request, Response, Status, Streaming};

use super::entry::payload;
use super::handle::{MESSAGE_CAPACITY_UNITS, MESSAGE_UNIT_BYTES, RaftInput, SharedRaftState};
use super::options::RaftOptions;
use super::snapshot::MAX_SNAPSHOT_BYTES;
use crate::rpc::token::{TokenCheck, token_error};

/// gRPC metadata key of the sender's folder identity.
pub(super) const FOLDER_IDENTITY_KEY: &str = "cohort-raft-folder";
/// gRPC metadata key of the [`SenderInfo`].
pub(super) const SENDER_KEY: &str = "cohort-raft-sender-bin";
/// Large enough for a message with a snapshot.
pub(super) const MAX_FRAME_BYTES: usize = MAX_SNAPSHOT_BYTES + (1 << 20);

const _: () = assert!(
    MAX_FRAME_BYTES <= MESSAGE_CAPACITY_UNITS as usize * MESSAGE_UNIT_BYTES,
    "the largest message must fit into the message capacity, or it would wait forever"
);
const _: () = assert!(
    coordinator_core::transaction::MAX_TRANSACTION_BYTES < MAX_FRAME_BYTES / 2,
    "the largest transaction must fit into a message"
);

/// The information that a node sends about itself when it connects.
#[derive(Serialize, Deserialize)]
pub(super) struct SenderInfo {
    /// The sender's address, for a receiver that does not know it yet.
    address: Option<Address>,
    /// The number of membership changes that the sender knows of.
    changes: u64,
    /// The backup that the sender's cluster was restored from. `None` if the sender has just
    /// joined.
    origin: Option<String>,
}

impl SenderInfo {
    pub(super) fn from_state(shared: &SharedRaftState, node: NodeId) -> Self {
        let address = shared.address(node);
        let members = shared.members.borrow().clone();
        let origin = (!members.members.is_empty()).then_some(members.restored_from);
        Self { address, changes: members.change_count, origin }
    }
}

/// Receives Raft messages. Add it to a tonic server with [`RaftService::into_server`].
#[derive(Clone)]
pub struct RaftService {
    shared: Arc<SharedRaftState>,
    node: NodeId,
    cluster_id: Arc<str>,
    token_check: TokenCheck,
}

impl fmt::Debug for RaftService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftService").field("node", &self.node).finish_non_exhaustive()
    }
}

impl RaftService {
    pub(super) fn new(shared: Arc<SharedRaftState>, options: &RaftOptions) -> Self {
        Self {
            shared,
            node: options.section.node,
            cluster_id: options.cluster_id.as_str().into(),
            token_check: TokenCheck::new(options.keys.clone()),
        }
    }

    /// Returns a tonic service whose message size limit allows snapshots.
    pub fn into_server(self) -> RaftServer<Self> {
        RaftServer::new(self).max_decoding_message_size(MAX_FRAME_BYTES)
    }

    /// Validates a frame before its message is decoded. The folder identity is checked last. It
    /// also differs for a node of another cluster, which must not be told that it has lost its
    /// folder.
    fn check_envelope(
        &self,
        frame: &RaftFrame,
        folder_identity: u64,
        sender: &SenderInfo,
    ) -> Result<(), Status> {
        if frame.cluster_id != *self.cluster_id {
            return Err(Status::failed_precondition(format!(
                "this coordinator belongs to cluster `{}`, but the sender belongs to `{}`: check \
                 `cluster.id` and the addresses in `coordinator.members` on both",
                self.cluster_id, frame.cluster_id
            )));
        }

        let from = NodeId(frame.from);
        let members = self.shared.members.borrow();
        let has_no_membership_yet = members.members.is_empty();
        if !has_no_membership_yet
            && sender.origin.as_ref().is_some_and(|origin| *origin != members.restored_from)
        {
            return Err(Status::failed_precondition(format!(
                "{from} and {} were not restored from the same backup: run `cluster restore` for each coordinator",
                self.node
            )));
        }
        if members.removed_ids.contains(&from) {
            return Err(Status::permission_denied(format!("{from} was removed")));
        }

        let may_be_member = has_no_membership_yet
            || members.member(from).is_some()
            || sender.changes > members.change_count;
        drop(members);
        if frame.to != self.node.0
            || from == self.node
            || !(may_be_member || frame.message.is_empty())
        {
            return Err(Status::failed_precondition(format!(
                "{} received a message from {from} to {}: `coordinator.members` is not the same on both",
                self.node,
                NodeId(frame.to)
            )));
        }

        match self.shared.peer_identity(from) {
            Some(stored_identity) if stored_identity != folder_identity => {
                Err(Status::data_loss(format!(
                    "{} expected folder {stored_identity:016x} of {from}, but found folder {folder_identity:016x}",
                    self.node
                )))
            }
            _ => Ok(()),
        }
    }
}

/// Decodes the message in a validated frame.
fn decode_message(frame: &RaftFrame) -> Result<Message, Status> {
    let message = Message::parse_from_bytes(&frame.message)
        .map_err(|cause| Status::invalid_argument(format!("not a Raft message: {cause}")))?;
    if message.from != frame.from || message.to != frame.to || !is_peer_message_type(&message) {
        return Err(Status::invalid_argument(format!(
            "unexpected Raft message {:?} from {} to {}",
            message.get_msg_type(),
            NodeId(message.from),
            NodeId(message.to)
        )));
    }

    // Once stored, an entry that this release cannot read would stop the node at every start.
    let mut versions = message.entries.iter().filter_map(|entry| payload(entry).first());
    if let Some(version) = versions.find(|version| !SUPPORTED_VERSIONS.contains(version)) {
        let from = NodeId(message.from);
        let to = NodeId(message.to);
        let text = format!(
            "{from} sends log entries of format {version}, but {to} expects format {ENCODING_VERSION}: stop all coordinators, \
             and start them with the newer release of `cluster`"
        );
        // Log only once, because the leader keeps retrying.
        static LOGGED: Once = Once::new();
        LOGGED.call_once(|| tracing::error!("{text}"));
        return Err(Status::failed_precondition(text));
    }
    Ok(message)
}

/// Returns whether peers legitimately send this message type. Some other types make raft-rs panic
/// if they are malformed.
fn is_peer_message_type(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgAppend
            | MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgSnapshot
            | MessageType::MsgTimeoutNow
    )
}

#[tonic::async_trait]
impl Raft for RaftService {
    async fn step(
        &self,
        request: Request<Streaming<RaftFrame>>,
    ) -> Result<Response<RaftAck>, Status> {
        let peer_token =
            request.metadata().get(TOKEN_KEY).ok_or_else(|| token_error("no cluster token"))?;
        let peer_token = peer_token.as_bytes().to_vec();
        self.token_check.check(&peer_token)?;

        let folder_identity =
            request.metadata().get(FOLDER_IDENTITY_KEY).and_then(|value| value.to_str().ok());
        let folder_identity: u64 =
            folder_identity.and_then(|text| text.parse().ok()).ok_or_else(|| {
                Status::invalid_argument(format!("`{FOLDER_IDENTITY_KEY}` is not a number"))
            })?;
        let sender = request.metadata().get_bin(SENDER_KEY).and_then(|it| it.to_bytes().ok());
        let mut sender: SenderInfo =
            sender.and_then(|json| serde_json::from_slice(&json).ok()).ok_or_else(|| {
                Status::failed_precondition(format!(
                    "the sender's release is too old for {} (it sends no valid `{SENDER_KEY}`): \
                     stop all coordinators, and start them with the newer release of `cluster`",
                    self.node
                ))
            })?;

        let mut frames = request.into_inner();
        let stopped_error = || Status::unavailable("this coordinator has stopped");
        loop {
            let frame = tokio::select! {
                frame = frames.message() => frame?,
                // Open streams would delay the server's shutdown.
                _ = self.shared.stopped() => return Err(stopped_error()),
            };
            let Some(frame) = frame else { return Ok(Response::new(RaftAck {})) };

            // The token can be retired while the stream is open.
            self.token_check.check(&peer_token)?;
            self.check_envelope(&frame, folder_identity, &sender)?;
            // An empty frame only checks whether its sender was removed.
            if frame.message.is_empty() {
                continue;
            }

            if let Some(address) = sender.address.take() {
                lock(&self.shared.announced_addresses).insert(NodeId(frame.from), address);
            }
            let message = Box::new(decode_message(&frame)?);
            // If there is no capacity, only this peer has to wait.
            let permit = self
                .shared
                .acquire_message_permit(frame.message.len())
                .await
                .ok_or_else(stopped_error)?;
            let input = RaftInput::Message { identity: folder_identity, message, _permit: permit };
            if !self.shared.send(input) {
                return Err(stopped_error());
            }
        }
    }
}
