//! Connections to the other coordinators, to forward calls. Raft has its own connections.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use api::config::{ClusterConfig, TlsSection};
use api::lock;
use api::pb::cluster_client::ClusterClient;
use api::protocol::command::MAX_REPLY_BYTES;
use api::protocol::connect::{LazyConnection, NO_MAJORITY_KEY, TOKEN_KEY, token_metadata};
use api::{Address, NodeId, pb};
use coordinator_core::members::RaftMember;
use futures::future::join_all;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::raft_node::RaftHandle;

/// Marks a forwarded call, so that it is not forwarded again.
pub(crate) const FORWARDED_KEY: &str = "cohort-forwarded";
/// Longer than the leader's own timeout, so that the leader's error reaches the client.
pub(crate) const FORWARD_TIMEOUT: Duration = Duration::from_secs(12);
/// A coordinator that takes longer to report its status counts as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A pool of gRPC connections to the other coordinators.
pub(crate) struct PeerClients {
    pub(crate) node: NodeId,
    pub(crate) cluster_id: String,
    pub(crate) tls: TlsSection,
    pub(crate) raft: RaftHandle,
    connections: Mutex<HashMap<Address, LazyConnection>>,
}

impl PeerClients {
    /// Creates the pool. Connections are opened on first use.
    pub(crate) fn new(config: &ClusterConfig, raft: RaftHandle) -> Self {
        let node = config.coordinator.node;
        let cluster_id = config.cluster.id.clone();
        Self { node, cluster_id, tls: config.tls.clone(), raft, connections: Mutex::default() }
    }

    /// Returns the leader's address, unless the leader is unknown or is this coordinator.
    pub(crate) fn leader_address(&self) -> Option<Address> {
        let leader = self.raft.status().leader.filter(|leader| *leader != self.node)?;
        self.raft.address(leader)
    }

    /// Returns a client for another coordinator, reusing an existing connection.
    pub(crate) fn client(&self, node: NodeId) -> Result<ClusterClient<Channel>, Status> {
        let unknown_address_error =
            || Status::unavailable(format!("the address of {node} is not known: try again"));
        self.client_at(self.raft.address(node).ok_or_else(unknown_address_error)?)
    }

    fn client_at(&self, address: Address) -> Result<ClusterClient<Channel>, Status> {
        let mut connections = lock(&self.connections);
        let connection = match connections.get(&address) {
            Some(connection) => connection.clone(),
            None => {
                let connection = LazyConnection::new(&address, &self.tls).map_err(|error| {
                    Status::unavailable(format!(
                        "cannot reach the coordinator at {address}: {error}"
                    ))
                })?;
                connections.entry(address).or_insert(connection).clone()
            }
        };

        Ok(ClusterClient::new(connection.channel()).max_decoding_message_size(MAX_REPLY_BYTES))
    }

    /// Builds a request with the cluster token and the forwarding header.
    pub(crate) fn forwarded_request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(FORWARD_TIMEOUT);
        if let Some(token) = token_metadata(&self.raft.keys().current_token()) {
            request.metadata_mut().insert(TOKEN_KEY, token);
        }
        request.metadata_mut().insert(FORWARDED_KEY, MetadataValue::from_static("1"));
        request
    }

    /// Returns the coordinators that currently respond, including this one.
    pub(crate) async fn reachable_nodes(&self) -> Vec<NodeId> {
        let probes = self.raft.members().members.into_iter().map(
            |RaftMember { node, address, .. }| async move {
                let is_reachable =
                    node == self.node || self.probe(node, address, PROBE_TIMEOUT).await.is_some();
                is_reachable.then_some(node)
            },
        );
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns a coordinator's status, if it responds in time and has the expected node and cluster
    /// ids.
    pub(crate) async fn probe(
        &self,
        node: NodeId,
        address: Address,
        timeout: Duration,
    ) -> Option<pb::StatusReply> {
        let mut rpc = self.client_at(address).ok()?;
        let status_call = rpc.status(self.forwarded_request(pb::StatusRequest::default()));
        let reply = tokio::time::timeout(timeout, status_call).await.ok()?.ok()?.into_inner();
        (reply.node == node.0 && reply.cluster_id == self.cluster_id).then_some(reply)
    }

    /// Fails if no majority is reachable. The error lists the coordinators to start.
    pub(crate) async fn check_majority(&self) -> Result<(), Status> {
        let members = self.raft.members();
        let reachable_nodes = self.reachable_nodes().await;
        if members.members.is_empty() {
            let message =
                format!("coordinator {} is waiting for `cluster coordinator add`", self.node);
            return Err(Status::unavailable(message));
        }

        let unreachable_voters: Vec<_> =
            members.voters().filter(|it| !reachable_nodes.contains(&it.node)).collect();
        let voter_count = members.voters().count();
        let reachable_count = voter_count - unreachable_voters.len();
        let quorum = voter_count / 2 + 1;
        if reachable_count >= quorum {
            return Ok(());
        }

        let unreachable_voters: Vec<String> = unreachable_voters
            .iter()
            .map(|member| format!("{} at {}", member.node, member.address))
            .collect();
        Err(no_majority_error(format!(
            "no majority: {reachable_count} of {voter_count} coordinators are reachable, {quorum} \
             are needed; start the others: {}",
            unreachable_voters.join(", ")
        )))
    }
}

/// Returns an error that makes the client try other coordinators, and show `message` if none can
/// help.
pub(crate) fn no_majority_error(message: String) -> Status {
    let mut status = Status::unavailable(message);
    status.metadata_mut().insert(NO_MAJORITY_KEY, MetadataValue::from_static("1"));
    status
}
