//! Sends messages to the peers: one task and one stream per peer, which reconnects after an error.
//!
//! Messages can be lost, in which case raft-rs is notified and resends them. Each stream presents
//! the cluster token and this node's folder identity.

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

use super::TOKEN_RETIRED;
use super::handle::{RaftHandle, Shared};
use super::options::RaftOptions;
use super::outbox::Outbox;
use super::service::{FOLDER_KEY, FRAME_BYTES_MAX, SENDER_KEY, Sender};
use crate::rpc::token::is_retired;

const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// A stream that lasts this long resets the backoff.
const HEALTHY: Duration = Duration::from_secs(1);

/// How long a starting coordinator waits for its peers to check its token.
const CHECK_WAIT: Duration = Duration::from_secs(1);

/// Returns whether any peer rejects `token` as retired, by opening an empty stream to each. A
/// coordinator that was down cannot know this from its own records.
pub(crate) async fn is_token_retired(config: &ClusterConfig, token: &Secret) -> bool {
    let mut asked = Vec::new();
    for member in &config.coordinator.members {
        if member.node == config.coordinator.node {
            continue;
        }
        asked.push(timeout(CHECK_WAIT, async move {
            let endpoint = endpoint(&member.address, &config.tls).ok()?;
            let mut client = RaftClient::new(endpoint.connect().await.ok()?);
            let mut request = Request::new(futures::stream::empty::<RaftFrame>());
            request.metadata_mut().insert(TOKEN_KEY, token_metadata(token)?);
            client.step(request).await.err()
        }));
    }

    let answers = join_all(asked).await;
    answers.iter().flatten().flatten().any(is_retired)
}

/// The connections to all peers. Each opens with the first message, and ends when it is dropped.
pub(super) struct Transport {
    own: Arc<Own>,
    runtime: tokio::runtime::Handle,
    peers: BTreeMap<u64, (Arc<Outbox>, AbortOnDropHandle<()>)>,
}

/// The details of this node that every peer connection needs.
struct Own {
    options: RaftOptions,
    shared: Arc<Shared>,
    /// This node's folder identity.
    identity: u64,
}

impl Transport {
    pub(super) fn new(
        options: RaftOptions,
        shared: Arc<Shared>,
        identity: u64,
        runtime: tokio::runtime::Handle,
    ) -> Self {
        Self { own: Arc::new(Own { options, shared, identity }), runtime, peers: BTreeMap::new() }
    }

    /// Returns a peer's outbox, and starts its sender task on first use.
    pub(super) fn outbox(&mut self, to: u64) -> &Outbox {
        let (outbox, _) = self.peers.entry(to).or_insert_with(|| {
            let (own, outbox) = (Arc::clone(&self.own), Arc::new(Outbox::default()));
            let from = own.options.section.node;
            let peer = Peer { from, to: NodeId(to), outbox: Arc::clone(&outbox), own };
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
struct Peer {
    from: NodeId,
    to: NodeId,
    outbox: Arc<Outbox>,
    own: Arc<Own>,
}

impl Peer {
    /// Sends until the task is aborted.
    async fn run(self) {
        let mut pause = RETRY_MIN;
        // Log a repeated failure only once, because a peer may be down for days.
        let mut last_failure = String::new();
        let mut refusals = 0;

        loop {
            self.outbox.filled().await;
            let started = Instant::now();
            let status = match self.stream(refusals).await {
                Ok(()) => Status::unavailable("the peer ended the stream"),
                Err(status) => status,
            };

            refusals = if status.code() == Code::Unauthenticated { refusals + 1 } else { 0 };
            if status.code() == Code::DataLoss {
                self.outbox.refuse_folder(status.message().to_owned());
            }
            if status.code() == Code::PermissionDenied {
                return self.outbox.note_removal();
            }

            self.outbox.clear();
            if started.elapsed() >= HEALTHY {
                pause = RETRY_MIN;
                last_failure.clear();
            }

            let failure = format!("{:?}: {}", status.code(), status.message());
            if failure != last_failure {
                tracing::warn!(node = %self.from, peer = %self.to, %failure, "cannot reach another coordinator");
                last_failure = failure;
            }

            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(RETRY_MAX);
        }
    }

    /// Sends messages until the connection fails. The result is `Ok` only if the peer closes the stream.
    async fn stream(&self, refusals: usize) -> Result<(), Status> {
        let Own { options, shared, identity } = &*self.own;
        // The address, its DNS entry and the certificates may all have changed since the last
        // attempt.
        let address = shared.address(self.to);
        let address = address.ok_or_else(|| Status::unavailable("its address is not known"))?;
        let endpoint =
            endpoint(&address, &options.tls).map_err(|e| Status::from_error(e.into()))?;
        let channel = endpoint.connect().await.map_err(|e| Status::from_error(e.into()))?;
        let mut client = RaftClient::new(channel).max_encoding_message_size(FRAME_BYTES_MAX);

        // Try each token in turn. A peer that was down during a renewal knows only an older one,
        // and learns the new one from this stream.
        let tokens = options.keys.tokens();
        let shown = tokens.get(refusals % tokens.len().max(1));
        let token = shown
            .and_then(token_metadata)
            .ok_or_else(|| Status::internal("the cluster token cannot be sent"))?;

        let mut request = Request::new(self.frames());
        request.metadata_mut().insert(TOKEN_KEY, token);
        request.metadata_mut().insert(FOLDER_KEY, (*identity).into());
        let sender = serde_json::to_vec(&Sender::of(shared, self.from)).unwrap_or_default();
        request.metadata_mut().insert_bin(SENDER_KEY, MetadataValue::from_bytes(&sender));

        let ended = client.step(request).await;
        // Even our newest token is retired: this node missed the whole renewal, and no peer can
        // send it the new token.
        if ended.as_ref().is_err_and(is_retired) && shown == options.keys.tokens().first() {
            RaftHandle::new(Arc::clone(shared)).fail(TOKEN_RETIRED.to_owned());
        }
        ended.map(drop)
    }

    fn frames(&self) -> impl futures::Stream<Item = RaftFrame> + Send + 'static {
        let outbox = Arc::clone(&self.outbox);
        let empty = RaftFrame {
            from: self.from.0,
            to: self.to.0,
            message: Vec::new(),
            cluster_id: self.own.options.cluster_id.clone(),
        };
        futures::stream::unfold((outbox, empty), |(outbox, empty)| async move {
            let message = outbox.pop().await;
            let frame = RaftFrame { message, ..empty.clone() };
            Some((frame, (outbox, empty)))
        })
    }
}
