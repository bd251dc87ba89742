//! Sends messages to the peers: one task and one stream per peer, which reconnects after an error.
//!
//! Messages can be lost. raft-rs is told, and repeats them. The stream shows the cluster token and the
//! identity of this node's folder.

use std::sync::Arc;
use std::time::Duration;

use api::pb::RaftFrame;
use api::pb::raft_client::RaftClient;
use api::protocol::connect::TOKEN_KEY;
use api::{NodeId, Secret};
use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};

use super::outbox::Outbox;
use super::service::{FOLDER_KEY, FRAME_BYTES_MAX};

/// Pause after the first failure.
const RETRY_MIN: Duration = Duration::from_millis(50);
/// Longest pause between two attempts.
const RETRY_MAX: Duration = Duration::from_secs(1);
/// After a stream that lasted this long, the next pause is short again.
const HEALTHY: Duration = Duration::from_secs(1);

/// One peer, and what is needed to send messages to it.
pub(super) struct Peer {
    /// This node.
    pub(super) from: NodeId,
    /// The peer.
    pub(super) to: NodeId,
    /// Its address, with certificates.
    pub(super) endpoint: Endpoint,
    /// The messages to send.
    pub(super) outbox: Arc<Outbox>,
    /// The cluster token.
    pub(super) token: Secret,
    /// The name of the cluster.
    pub(super) cluster_id: String,
    /// The identity of this node's folder.
    pub(super) identity: u64,
}

impl Peer {
    /// Sends until the task is aborted.
    pub(super) async fn run(self) {
        let mut pause = RETRY_MIN;
        // The same failure is logged only once, because a peer may be down for days.
        let mut last_failure = String::new();
        loop {
            self.outbox.filled().await;
            let started = Instant::now();
            let status = match self.stream().await {
                Ok(()) => Status::unavailable("the peer ended the stream"),
                Err(status) => status,
            };
            if status.code() == Code::DataLoss {
                self.outbox.refuse_folder(status.message().to_owned());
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
    async fn stream(&self) -> Result<(), Status> {
        let channel = self.endpoint.connect().await.map_err(|e| Status::from_error(e.into()))?;
        let mut client = RaftClient::new(channel).max_encoding_message_size(FRAME_BYTES_MAX);
        let token = api::protocol::connect::token_metadata(&self.token)
            .ok_or_else(|| Status::internal("the cluster token cannot be sent"))?;
        let mut request = Request::new(self.frames());
        request.metadata_mut().insert(TOKEN_KEY, token);
        request.metadata_mut().insert(FOLDER_KEY, self.identity.into());
        client.step(request).await?;
        Ok(())
    }

    fn frames(&self) -> impl futures::Stream<Item = RaftFrame> + Send + 'static {
        let outbox = Arc::clone(&self.outbox);
        let empty = RaftFrame {
            from: self.from.0,
            to: self.to.0,
            message: Vec::new(),
            cluster_id: self.cluster_id.clone(),
        };
        futures::stream::unfold((outbox, empty), |(outbox, empty)| async move {
            let message = outbox.pop().await;
            let frame = RaftFrame { message, ..empty.clone() };
            Some((frame, (outbox, empty)))
        })
    }
}
