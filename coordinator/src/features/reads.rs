//! Batches small feature reads on a follower, so that all pending reads go to the leader in one
//! request.
//!
//! A read never joins a batch that is already in flight. The leader's lookup therefore happens
//! after the read arrived, and the result is as fresh as without batching.

use std::collections::HashMap;
use std::error::Error as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::pb::cluster_client::ClusterClient;
use api::{NodeId, lock, pb};
use coordinator_core::kinds::feature_group::{FeatureStoreRequest, MAX_READ_IDS};
use serde_json::value::RawValue;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use crate::rpc::forward::LeaderForwarder;
use crate::rpc::peers::FORWARD_TIMEOUT;

/// A read of more ids gains nothing from sharing a call.
const MAX_IDS_PER_SMALL_READ: usize = 32;
/// Each queue uses one stream, and a connection has a limited number of streams.
const MAX_QUEUES: usize = 64;
/// A queue is closed after this long without a read.
const QUEUE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How many times to yield so that another read can arrive. A timer would wait a whole millisecond.
const MAX_YIELDS: usize = 3;

/// A feature group's name and the features to read. Each has its own queue, so a group that is
/// still loading does not delay the others.
type QueueKey = (String, Vec<String>);
type ReadResult = Result<Vec<u8>, Status>;

struct PendingRead {
    ids: Vec<String>,
    reply: oneshot::Sender<ReadResult>,
}

pub(super) struct ReadBatcher {
    pub(super) forwarder: LeaderForwarder,
    /// The queues, each with a task that sends its reads.
    queues: Mutex<HashMap<QueueKey, mpsc::Sender<PendingRead>>>,
}

impl ReadBatcher {
    pub(super) fn new(forwarder: LeaderForwarder) -> Self {
        Self { forwarder, queues: Mutex::default() }
    }

    /// Adds a request to its queue. If this returns `None`, or the receiver gets no result, the
    /// caller must send the request unbatched.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        group: &str,
        request: &FeatureStoreRequest,
    ) -> Option<oneshot::Receiver<ReadResult>> {
        let FeatureStoreRequest::Read { ids, features } = request else { return None };
        // There is nothing to batch if this coordinator is the leader.
        if !(1..=MAX_IDS_PER_SMALL_READ).contains(&ids.len())
            || self.forwarder.leaderships.borrow().is_some()
        {
            return None;
        }

        let queue_key = (group.to_owned(), features.clone());
        let (reply, response) = oneshot::channel();
        let read = PendingRead { ids: ids.clone(), reply };
        let mut queues = lock(&self.queues);
        if queues.len() >= MAX_QUEUES && !queues.contains_key(&queue_key) {
            return None;
        }

        let queue = queues.entry(queue_key).or_insert_with_key(|queue_key| {
            let (queue, receiver) = mpsc::channel(MAX_READ_IDS);
            tokio::spawn(Arc::clone(self).run_queue(queue_key.clone(), receiver));
            queue
        });
        queue.try_send(read).ok().map(|()| response)
    }

    /// Sends one queue's batches to the leader, one at a time.
    async fn run_queue(
        self: Arc<Self>,
        queue_key: QueueKey,
        mut receiver: mpsc::Receiver<PendingRead>,
    ) {
        let mut connection = LeaderStream::default();
        let (group, features) = &queue_key;
        let group = group.as_str();
        let forwarder = &self.forwarder;
        loop {
            let Ok(Some(first)) = timeout(QUEUE_IDLE_TIMEOUT, receiver.recv()).await else {
                let mut queues = lock(&self.queues);
                if receiver.is_empty() {
                    queues.remove(&queue_key);
                    return;
                }
                continue;
            };

            let reads = collect_batch(first, &mut receiver).await;
            let ids = reads.iter().flat_map(|read| read.ids.iter().cloned()).collect();
            let request =
                tonic::Request::new(FeatureStoreRequest::Read { ids, features: features.clone() });
            let handle_locally =
                |leadership, request| super::handle_on_leader(leadership, group, request);
            let connection = &mut connection;
            let forward_to_leader = move |rpc, request: tonic::Request<FeatureStoreRequest>| async move {
                connection.set_leader(forwarder.raft.status().leader);
                connection
                    .call(rpc, request.map(|request| super::encode_request(group, &request)))
                    .await
            };

            match forwarder.route_to_leader(request, handle_locally, forward_to_leader).await {
                Ok(response) => distribute_records(&response.get_ref().json, reads),
                // An invalid id must not fail the other reads. Dropping the replies makes each
                // caller retry alone.
                Err(status) if status.code() == Code::InvalidArgument => {}
                Err(status) => {
                    for read in reads {
                        let _ = read.reply.send(Err(status.clone()));
                    }
                }
            }
        }
    }
}

/// Collects the queued reads into a batch, yielding briefly so that concurrent requests can join
/// it.
async fn collect_batch(
    first: PendingRead,
    receiver: &mut mpsc::Receiver<PendingRead>,
) -> Vec<PendingRead> {
    let mut id_count = first.ids.len();
    let mut reads = vec![first];
    while id_count + MAX_IDS_PER_SMALL_READ <= MAX_READ_IDS {
        for _ in 0..MAX_YIELDS {
            if receiver.is_empty() {
                tokio::task::yield_now().await;
            }
        }
        let Ok(read) = receiver.try_recv() else { break };
        id_count += read.ids.len();
        reads.push(read);
    }
    reads
}

/// Sends each read its slice of the batch's records.
fn distribute_records(json: &[u8], reads: Vec<PendingRead>) {
    let Ok(records) = serde_json::from_slice::<Vec<&RawValue>>(json) else { return };
    let mut rest = records.as_slice();
    for PendingRead { ids, reply } in reads {
        let Some(read_records) = rest.split_off(..ids.len()) else { return };
        let Ok(json) = serde_json::to_vec(read_records) else { return };
        // The caller may have gone away.
        let _ = reply.send(Ok(json));
    }
}

/// A stream to the leader. A message on a stream costs much less than a separate call.
#[derive(Default)]
struct LeaderStream {
    leader: Option<NodeId>,
    stream: Option<(mpsc::UnboundedSender<pb::FeaturesRequest>, Streaming<pb::ExecuteReply>)>,
}

impl LeaderStream {
    fn set_leader(&mut self, leader: Option<NodeId>) {
        if self.leader != leader {
            *self = Self { leader, ..Self::default() };
        }
    }

    async fn call(
        &mut self,
        mut rpc: ClusterClient<Channel>,
        request: tonic::Request<pb::FeaturesRequest>,
    ) -> Result<Response<pb::ExecuteReply>, Status> {
        let response = timeout(FORWARD_TIMEOUT, self.exchange(&mut rpc, &request)).await;
        match response.map_err(|_| Status::unavailable("the leader does not respond: try again"))? {
            Ok(Some(reply)) => Ok(Response::new(reply)),
            // The error came from the leader, not from the transport.
            Err(status) if status.source().is_none() => Err(status),
            // The stream has ended or broken. A plain call reconnects.
            Ok(None) | Err(_) => rpc.features(request).await,
        }
    }

    /// Sends one request and waits for its reply. The stream is kept only once the reply has
    /// arrived, so that a late reply is never mistaken for the next read's.
    async fn exchange(
        &mut self,
        rpc: &mut ClusterClient<Channel>,
        request: &tonic::Request<pb::FeaturesRequest>,
    ) -> Result<Option<pb::ExecuteReply>, Status> {
        // If sending fails, the reply stream reports the reason.
        let send = |sender: &mpsc::UnboundedSender<_>| drop(sender.send(request.get_ref().clone()));
        let (sender, mut replies) = match self.stream.take() {
            Some((sender, replies)) => {
                send(&sender);
                (sender, replies)
            }
            None => {
                let (sender, messages) = mpsc::unbounded_channel();
                send(&sender);
                let mut open_request = tonic::Request::new(UnboundedReceiverStream::new(messages));
                *open_request.metadata_mut() = request.metadata().clone();
                (sender, rpc.read_features(open_request).await?.into_inner())
            }
        };

        let reply = replies.message().await?;
        self.stream = reply.is_some().then_some((sender, replies));
        Ok(reply)
    }
}
