//! Sends messages to the peers: one task and one stream per peer, which reconnects after an error.
//!
//! Messages can be lost, in which case raft-rs is notified and resends them. Each stream presents
//! the cluster token and this node's *folder identity*, a random number that changes if its data
//! folder is replaced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::config::ClusterConfig;
use api::pb::RaftFrame;
use api::pb::raft_client::RaftClient;
use api::protocol::connect::{TOKEN_KEY, endpoint, token_metadata};
use api::{NodeId, Secret};
use futures::future::join_all;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use super::TOKEN_RETIRED_MESSAGE;
use super::handle::{RaftHandle, SharedRaftState};
use super::options::RaftOptions;
use super::outbox::Outbox;
use super::service::{FOLDER_IDENTITY_KEY, MAX_FRAME_BYTES, SENDER_KEY, SenderInfo};
use crate::rpc::token::is_retired;

const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// A stream that lasts this long resets the backoff.
const HEALTHY_STREAM_DURATION: Duration = Duration::from_secs(1);

/// How long a starting coordinator waits for its peers to check its token.
const TOKEN_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether any peer rejects `token` as retired, by opening an empty stream to each. A
/// coordinator that was down when the token was retired cannot tell from its own records.
pub(crate) async fn is_token_retired(config: &ClusterConfig, token: &Secret) -> bool {
    let mut checks = Vec::new();
    for member in &config.coordinator.members {
        if member.node == config.coordinator.node {
            continue;
        }
        checks.push(timeout(TOKEN_CHECK_TIMEOUT, async move {
            let endpoint = endpoint(&member.address, &config.tls).ok()?;
            let mut client = RaftClient::new(endpoint.connect().await.ok()?);
            let mut request = Request::new(futures::stream::empty::<RaftFrame>());
            request.metadata_mut().insert(TOKEN_KEY, token_metadata(token)?);
            client.step(request).await.err()
        }));
    }

    let responses = join_all(checks).await;
    responses.iter().flatten().flatten().any(is_retired)
}

/// The connections to all peers. Each opens with the first message, and ends when it is dropped.
pub(super) struct Transport {
    local_node: Arc<LocalNode>,
    runtime: tokio::runtime::Handle,
    peers: BTreeMap<u64, (Arc<Outbox>, AbortOnDropHandle<()>)>,
}

/// The details of this node that every peer connection needs.
struct LocalNode {
    options: RaftOptions,
    shared: Arc<SharedRaftState>,
    /// This node's folder identity.
    identity: u64,
}

impl Transport {
    pub(super) fn new(
        options: RaftOptions,
        shared: Arc<SharedRaftState>,
        folder_identity: u64,
        runtime: tokio::runtime::Handle,
    ) -> Self {
        Self {
            local_node: Arc::new(LocalNode { options, shared, identity: folder_identity }),
            runtime,
            peers: BTreeMap::new(),
        }
    }

    /// Returns a peer's outbox, and starts its sender task on first use.
    pub(super) fn outbox(&mut self, to: u64) -> &Outbox {
        let (outbox, _) = self.peers.entry(to).or_insert_with(|| {
            let local_node = Arc::clone(&self.local_node);
            let outbox = Arc::new(Outbox::default());
            let from = local_node.options.section.node;
            let peer = PeerSender { from, to: NodeId(to), outbox: Arc::clone(&outbox), local_node };
            (outbox, AbortOnDropHandle::new(self.runtime.spawn(peer.run())))
        });
        outbox
    }

    pub(super) fn outboxes(&self) -> impl Iterator<Item = (u64, &Outbox)> {
        self.peers.iter().map(|(peer, (outbox, _))| (*peer, &**outbox))
    }

    pub(super) fn close(&mut self, peer: NodeId) {
        self.peers.remove(&peer.0);
    }
}

/// Sends the messages in one peer's outbox.
struct PeerSender {
    from: NodeId,
    to: NodeId,
    outbox: Arc<Outbox>,
    local_node: Arc<LocalNode>,
}

impl PeerSender {
    /// Sends until the task is aborted.
    async fn run(self) {
        let mut backoff = MIN_BACKOFF;
        // Log a repeated failure only once, because a peer may be down for days.
        let mut last_failure = String::new();
        let mut auth_failures = 0;

        loop {
            self.outbox.wait_for_message().await;
            let started_at = Instant::now();
            let status = match self.run_stream(auth_failures).await {
                Ok(()) => Status::unavailable("the peer ended the stream"),
                Err(status) => status,
            };

            auth_failures =
                if status.code() == Code::Unauthenticated { auth_failures + 1 } else { 0 };
            if status.code() == Code::DataLoss {
                self.outbox.report_folder_rejection(status.message().to_owned());
            }
            if status.code() == Code::PermissionDenied {
                return self.outbox.report_removal();
            }

            self.outbox.clear();
            if started_at.elapsed() >= HEALTHY_STREAM_DURATION {
                backoff = MIN_BACKOFF;
                last_failure.clear();
            }

            let failure = format!("{:?}: {}", status.code(), status.message());
            if failure != last_failure {
                tracing::warn!(node = %self.from, peer = %self.to, %failure, "cannot reach another coordinator");
                last_failure = failure;
            }

            tokio::time::sleep(backoff).await;
            backoff = (2 * backoff).min(MAX_BACKOFF);
        }
    }

    /// Sends messages until the connection fails. The result is `Ok` only if the peer closes the stream.
    async fn run_stream(&self, auth_failures: usize) -> Result<(), Status> {
        let LocalNode { options, shared, identity: folder_identity } = &*self.local_node;
        // The address, its DNS entry and the certificates may all have changed since the last
        // attempt.
        let address = shared.address(self.to);
        let address = address.ok_or_else(|| Status::unavailable("its address is not known"))?;
        let endpoint =
            endpoint(&address, &options.tls).map_err(|e| Status::from_error(e.into()))?;
        let channel = endpoint.connect().await.map_err(|e| Status::from_error(e.into()))?;
        let mut client = RaftClient::new(channel).max_encoding_message_size(MAX_FRAME_BYTES);

        // Try the next token after each authentication failure. A peer that was down during a token
        // renewal accepts only an older token, and then learns the new token from this stream.
        let tokens = options.keys.accepted_tokens();
        let selected_token = tokens.get(auth_failures % tokens.len().max(1));
        let token = selected_token
            .and_then(token_metadata)
            .ok_or_else(|| Status::internal("the cluster token cannot be sent"))?;

        let mut request = Request::new(self.frames());
        request.metadata_mut().insert(TOKEN_KEY, token);
        request.metadata_mut().insert(FOLDER_IDENTITY_KEY, (*folder_identity).into());
        let sender =
            serde_json::to_vec(&SenderInfo::from_state(shared, self.from)).unwrap_or_default();
        request.metadata_mut().insert_bin(SENDER_KEY, MetadataValue::from_bytes(&sender));

        let result = client.step(request).await;
        // Even our newest token is retired: this node missed the whole renewal, and no peer can
        // send it the new token.
        if result.as_ref().is_err_and(is_retired)
            && selected_token == options.keys.accepted_tokens().first()
        {
            RaftHandle::new(Arc::clone(shared)).fail(TOKEN_RETIRED_MESSAGE.to_owned());
        }
        result.map(drop)
    }

    fn frames(&self) -> impl futures::Stream<Item = RaftFrame> + Send + 'static {
        let outbox = Arc::clone(&self.outbox);
        let template = RaftFrame {
            from: self.from.0,
            to: self.to.0,
            message: Vec::new(),
            cluster_id: self.local_node.options.cluster_id.clone(),
        };
        futures::stream::unfold((outbox, template), |(outbox, template)| async move {
            let message = outbox.pop().await;
            let frame = RaftFrame { message, ..template.clone() };
            Some((frame, (outbox, template)))
        })
    }
}
