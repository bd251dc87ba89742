//! Connections to the other coordinators, to forward calls. Raft has its own connections.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use api::config::{Member, TlsSection};
use api::pb::cluster_client::ClusterClient;
use api::protocol::command::REPLY_BYTES_MAX;
use api::protocol::connect::{ConnectError, NO_MAJORITY_KEY, TOKEN_KEY, endpoint, token_metadata};
use api::{Address, NodeId, Secret, pb};
use futures::future::join_all;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::raft_node::RaftHandle;

/// Marks a forwarded call, so that it is not forwarded again.
pub(crate) const FORWARDED_KEY: &str = "cohort-forwarded";
/// Longest time until the leader answers a forwarded call. It is longer than the leader's own limit, so that
/// the leader's error arrives.
const FORWARD_WAIT: Duration = Duration::from_secs(12);
/// Longest time until a coordinator reports its status. Otherwise it counts as one that does not answer.
const PROBE_WAIT: Duration = Duration::from_secs(1);

/// The coordinators of the cluster.
pub(crate) struct Peers {
    pub(crate) node: NodeId,
    pub(crate) members: Vec<Member>,
    tls: TlsSection,
    token: MetadataValue<Ascii>,
    raft: RaftHandle,
    channels: Mutex<HashMap<NodeId, Channel>>,
}

impl Peers {
    /// Opens no connection yet. `None` if the token is not printable ASCII.
    pub(crate) fn new(
        node: NodeId,
        members: Vec<Member>,
        tls: TlsSection,
        token: &Secret,
        raft: RaftHandle,
    ) -> Option<Self> {
        let token = token_metadata(token)?;
        Some(Self { node, members, tls, token, raft, channels: Mutex::default() })
    }

    /// The address of a coordinator.
    pub(crate) fn address(&self, node: NodeId) -> Option<&Address> {
        self.members.iter().find(|member| member.node == node).map(|member| &member.address)
    }

    /// The address of the leader, if it is known and another coordinator.
    pub(crate) fn leader_address(&self) -> Option<&Address> {
        let leader = self.raft.status().leader.filter(|leader| *leader != self.node)?;
        self.address(leader)
    }

    /// A client for another coordinator. Its connection is used again.
    pub(crate) fn client(&self, node: NodeId) -> Result<ClusterClient<Channel>, Status> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let channel = match channels.get(&node) {
            Some(channel) => channel.clone(),
            None => {
                let channel = self.open(node).map_err(|error| {
                    Status::internal(format!("cannot reach coordinator {node}: {error}"))
                })?;
                channels.entry(node).or_insert(channel).clone()
            }
        };
        Ok(ClusterClient::new(channel).max_decoding_message_size(REPLY_BYTES_MAX))
    }

    fn open(&self, node: NodeId) -> Result<Channel, PeerError> {
        let address = self.address(node).ok_or(PeerError::NotAMember)?;
        Ok(endpoint(address, &self.tls)?.connect_lazy())
    }

    /// A call to forward.
    pub(crate) fn forwarded<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(FORWARD_WAIT);
        request.metadata_mut().insert(TOKEN_KEY, self.token.clone());
        request.metadata_mut().insert(FORWARDED_KEY, MetadataValue::from_static("1"));
        request
    }

    /// The coordinators that answer now, including this one.
    pub(crate) async fn answering(&self) -> Vec<NodeId> {
        let answers = self.members.iter().map(|member| async {
            let answers = member.node == self.node || self.probe(member.node).await;
            answers.then_some(member.node)
        });
        join_all(answers).await.into_iter().flatten().collect()
    }

    async fn probe(&self, node: NodeId) -> bool {
        let Ok(mut rpc) = self.client(node) else { return false };
        let asked = rpc.status(self.forwarded(pb::StatusRequest::default()));
        matches!(tokio::time::timeout(PROBE_WAIT, asked).await, Ok(Ok(_)))
    }

    /// Returns an error if no majority answers. It names the coordinators to start.
    pub(crate) async fn find_majority(&self) -> Result<(), Status> {
        let answering = self.answering().await;
        let (count, all) = (answering.len(), self.members.len());
        let needed = all / 2 + 1;
        if count >= needed {
            return Ok(());
        }
        let silent = self.members.iter().filter(|member| !answering.contains(&member.node));
        let silent: Vec<String> =
            silent.map(|member| format!("{} at {}", member.node, member.address)).collect();
        Err(no_majority(format!(
            "no majority: {count} of {all} coordinators answer, {needed} are needed; start the \
             others: {}",
            silent.join(", ")
        )))
    }
}

/// Tells the client that only another coordinator can help. If none does, it shows the text.
pub(crate) fn no_majority(text: String) -> Status {
    let mut status = Status::unavailable(text);
    status.metadata_mut().insert(NO_MAJORITY_KEY, MetadataValue::from_static("1"));
    status
}

/// Why there is no connection to a coordinator.
#[derive(Debug, thiserror::Error)]
enum PeerError {
    #[error("it is missing in coordinator.members")]
    NotAMember,
    #[error(transparent)]
    Connect(#[from] ConnectError),
}
