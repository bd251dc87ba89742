//! Small reads at a coordinator that does not lead: all that wait go to the leader as one read.
//!
//! A read never joins one that is already on its way. So the leader looks it up after it has begun, and it is as fresh as
//! one that goes alone.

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
/// Each queue has a stream, of which a connection has only so many.
const QUEUES_MAX: usize = 64;
/// A queue ends after so long without a read.
const IDLE: Duration = Duration::from_secs(1);
/// Turns of the runtime in which another read can arrive. A timer would wait for a whole millisecond.
const YIELDS: usize = 3;

/// A group, and the features that are read. A group that is still loading delays no other.
type Wanted = (String, Vec<String>);
type Answer = Result<Vec<u8>, Status>;

struct Read {
    ids: Vec<String>,
    reply: oneshot::Sender<Answer>,
}

pub(super) struct Reads {
    pub(super) forwarder: Forwarder,
    /// Each has a task that sends its reads.
    queues: Mutex<HashMap<Wanted, mpsc::Sender<Read>>>,
}

impl Reads {
    pub(super) fn new(forwarder: Forwarder) -> Self {
        Self { forwarder, queues: Mutex::default() }
    }

    /// Adds a request to its queue. Without a receiver, or if that gets nothing, it must go alone.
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

    /// Sends one read after another.
    async fn send(self: Arc<Self>, wanted: Wanted, mut waiting: mpsc::Receiver<Read>) {
        let (mut link, group, forwarder) = (Link::default(), wanted.0.as_str(), &self.forwarder);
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
            let request = tonic::Request::new(Request::Read { ids, features: wanted.1.clone() });
            let here = |leadership, request| super::answer(leadership, group, request);
            let link = &mut link;
            let there = move |rpc, request: tonic::Request<Request>| async move {
                link.follow(forwarder.raft.status().leader);
                link.ask(rpc, request.map(|request| super::message(group, &request))).await
            };
            match forwarder.answer(request, here, there).await {
                Ok(answer) => share(&answer.get_ref().json, reads),
                // One wrong id must not fail the others.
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

/// The reads that wait, and those whose requests have already arrived.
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

/// Gives each read its part of a list of records.
fn share(json: &[u8], reads: Vec<Read>) {
    let Ok(records) = serde_json::from_slice::<Vec<&RawValue>>(json) else { return };
    let mut rest = records.as_slice();
    for Read { ids, reply } in reads {
        let Some(own) = rest.split_off(..ids.len()) else { return };
        let Ok(json) = serde_json::to_vec(own) else { return };
        // Its caller may have left.
        let _ = reply.send(Ok(json));
    }
}

/// A stream to the leader. A message in it costs much less than a call.
#[derive(Default)]
struct Link {
    leader: Option<NodeId>,
    stream: Option<(mpsc::UnboundedSender<pb::FeaturesRequest>, Streaming<pb::ExecuteReply>)>,
    /// The leader is of an earlier release.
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
                // The leader's own answer.
                Err(status) if status.source().is_none() => return Err(status),
                // The stream has ended or broken. A call connects again.
                Ok(None) | Err(_) => {}
            }
        }
        rpc.features(request).await
    }

    /// The stream is kept only after its reply, so that a late one is never taken for that of the next read.
    async fn exchange(
        &mut self,
        rpc: &mut ClusterClient<Channel>,
        request: &tonic::Request<pb::FeaturesRequest>,
    ) -> Result<Option<pb::ExecuteReply>, Status> {
        // If sending fails, the replies say why.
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
