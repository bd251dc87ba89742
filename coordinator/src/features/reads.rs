//! Batches small feature reads on a follower: all pending reads go to the leader as one.
//!
//! A read never joins a batch that is already in flight. The leader therefore looks it up after the
//! read began, so the result is as fresh as that of an unbatched read.

use std::collections::HashMap;
use std::error::Error as _;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::pb::cluster_client::ClusterClient;
use api::{NodeId, lock, pb};
use coordinator_core::kinds::feature_group::{READ_IDS_MAX, Request};
use serde_json::value::RawValue;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use crate::rpc::forward::Forwarder;
use crate::rpc::peers::FORWARD_WAIT;

/// A read of more ids gains nothing from sharing a call.
const SMALL_IDS: usize = 32;
/// Each queue uses one stream, and a connection has a limited number of streams.
const QUEUES_MAX: usize = 64;
/// A queue is closed after this long without a read.
const IDLE: Duration = Duration::from_secs(1);
/// How many times to yield so that another read can arrive. A timer would wait a whole millisecond.
const YIELDS: usize = 3;

/// A group and the features to read. With separate queues, a group that is still loading delays no
/// other.
type Wanted = (String, Vec<String>);
type Answer = Result<Vec<u8>, Status>;

struct Read {
    ids: Vec<String>,
    reply: oneshot::Sender<Answer>,
}

pub(super) struct Reads {
    pub(super) forwarder: Forwarder,
    /// The queues, each with a task that sends its reads.
    queues: Mutex<HashMap<Wanted, mpsc::Sender<Read>>>,
}

impl Reads {
    pub(super) fn new(forwarder: Forwarder) -> Self {
        Self { forwarder, queues: Mutex::default() }
    }

    /// Adds a request to its queue. If this returns `None`, or the receiver gets no result, the
    /// caller must send the request by itself.
    pub(super) fn join(
        self: &Arc<Self>,
        group: &str,
        request: &Request,
    ) -> Option<oneshot::Receiver<Answer>> {
        let Request::Read { ids, features } = request else { return None };
        if !(1..=SMALL_IDS).contains(&ids.len()) || self.forwarder.leaderships.borrow().is_some() {
            return None;
        }

        let (wanted, (reply, answer)) = ((group.to_owned(), features.clone()), oneshot::channel());
        let read = Read { ids: ids.clone(), reply };
        let mut queues = lock(&self.queues);
        if queues.len() >= QUEUES_MAX && !queues.contains_key(&wanted) {
            return None;
        }

        let queue = queues.entry(wanted).or_insert_with_key(|wanted| {
            let (queue, waiting) = mpsc::channel(READ_IDS_MAX);
            tokio::spawn(Arc::clone(self).send(wanted.clone(), waiting));
            queue
        });
        queue.try_send(read).ok().map(|()| answer)
    }

    /// Sends one queue's batches to the leader, one at a time.
    async fn send(self: Arc<Self>, wanted: Wanted, mut waiting: mpsc::Receiver<Read>) {
        let mut link = Link::default();
        let (group, features) = &wanted;
        let group = group.as_str();
        let forwarder = &self.forwarder;
        loop {
            let Ok(Some(first)) = timeout(IDLE, waiting.recv()).await else {
                let mut queues = lock(&self.queues);
                if waiting.is_empty() {
                    queues.remove(&wanted);
                    return;
                }
                continue;
            };

            let reads = gather(first, &mut waiting).await;
            let ids = reads.iter().flat_map(|read| read.ids.iter().cloned()).collect();
            let request = tonic::Request::new(Request::Read { ids, features: features.clone() });
            let here = |leadership, request| super::answer(leadership, group, request);
            let link = &mut link;
            let there = move |rpc, request: tonic::Request<Request>| async move {
                link.follow(forwarder.raft.status().leader);
                link.ask(rpc, request.map(|request| super::message(group, &request))).await
            };

            match forwarder.answer(request, here, there).await {
                Ok(answer) => share(&answer.get_ref().json, reads),
                // One invalid id must not fail the other reads. Dropping the replies makes each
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

/// Collects the queued reads, including those whose requests have only just arrived.
async fn gather(first: Read, waiting: &mut mpsc::Receiver<Read>) -> Vec<Read> {
    let (mut ids, mut reads) = (first.ids.len(), vec![first]);
    while ids + SMALL_IDS <= READ_IDS_MAX {
        for _ in 0..YIELDS {
            if waiting.is_empty() {
                tokio::task::yield_now().await;
            }
        }
        let Ok(read) = waiting.try_recv() else { break };
        ids += read.ids.len();
        reads.push(read);
    }
    reads
}

/// Sends each read its slice of the batch's records.
fn share(json: &[u8], reads: Vec<Read>) {
    let Ok(records) = serde_json::from_slice::<Vec<&RawValue>>(json) else { return };
    let mut rest = records.as_slice();
    for Read { ids, reply } in reads {
        let Some(own) = rest.split_off(..ids.len()) else { return };
        let Ok(json) = serde_json::to_vec(own) else { return };
        // The caller may have gone away.
        let _ = reply.send(Ok(json));
    }
}

/// A stream to the leader. A message on a stream costs much less than a separate call.
#[derive(Default)]
struct Link {
    leader: Option<NodeId>,
    stream: Option<(mpsc::UnboundedSender<pb::FeaturesRequest>, Streaming<pb::ExecuteReply>)>,
    /// Whether the leader runs an earlier release that lacks the streaming call.
    has_no_streams: bool,
}

impl Link {
    fn follow(&mut self, leader: Option<NodeId>) {
        if self.leader != leader {
            *self = Self { leader, ..Self::default() };
        }
    }

    async fn ask(
        &mut self,
        mut rpc: ClusterClient<Channel>,
        request: tonic::Request<pb::FeaturesRequest>,
    ) -> Result<Response<pb::ExecuteReply>, Status> {
        if !self.has_no_streams {
            let answer = timeout(FORWARD_WAIT, self.exchange(&mut rpc, &request)).await;
            match answer
                .map_err(|_| Status::unavailable("the leader does not answer: try again"))?
            {
                Ok(Some(reply)) => return Ok(Response::new(reply)),
                Err(status) if status.code() == Code::Unimplemented => self.has_no_streams = true,
                // The error came from the leader, not from the transport.
                Err(status) if status.source().is_none() => return Err(status),
                // The stream has ended or broken. The plain call below reconnects.
                Ok(None) | Err(_) => {}
            }
        }

        rpc.features(request).await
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
                let mut opening = tonic::Request::new(UnboundedReceiverStream::new(messages));
                *opening.metadata_mut() = request.metadata().clone();
                (sender, rpc.read_features(opening).await?.into_inner())
            }
        };

        let reply = replies.message().await?;
        self.stream = reply.is_some().then_some((sender, replies));
        Ok(reply)
    }
}
