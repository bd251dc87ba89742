//! Streams that survive the loss of the coordinator that serves them: they continue with another
//! one and repeat nothing.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use api::pb;
use api::pb::cluster_client::ClusterClient as Rpc;
use api::protocol::events::JobEvent;
use api::protocol::query::{Changes, Watch};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::coordinators::Coordinators;
use crate::error::{ClientError, Result, is_retryable};

/// A job's log lines.
pub type LineStream = ReceiverStream<Result<pb::LogLine>>;
/// A job's events.
pub type EventStream = ReceiverStream<Result<JobEvent>>;
/// The changes of records.
pub type ChangeStream<T> = ReceiverStream<Result<Changes<T>>>;

/// Items read ahead of the caller.
const AHEAD_MAX: usize = 64;
/// Events remembered to recognise repeated ones: more than a coordinator keeps.
const REMEMBERED_MAX: usize = 2048;
/// A stream fails after so many reconnections without a new item in between.
const BARREN_MAX: u32 = 5;
/// How long a stream that broke off waits for a majority of the coordinators.
const MAJORITY_WAIT: Duration = Duration::from_secs(20);
/// How often it looks for one.
const MAJORITY_POLL: Duration = Duration::from_secs(1);

/// `tells_starts`: whether the reply that says where a tail begins is passed on.
pub(crate) async fn follow_lines(
    coordinators: Coordinators,
    request: pb::LogsRequest,
    tells_starts: bool,
) -> Result<LineStream> {
    // The number of the next line of each generation and rank.
    let mut next = HashMap::new();
    let is_new = move |line: &pb::LogLine, again: &mut pb::LogsRequest, _| {
        if again.tail.take().is_some() {
            // On a new connection the tail would begin later, and lines would be lost.
            again.starts.extend(&line.starts);
            return tells_starts;
        }
        let next = next.entry((line.generation, line.rank)).or_insert(0);
        let is_new = line.sequence >= *next;
        *next = line.sequence.saturating_add(1).max(*next);
        is_new
    };
    let open = async |mut rpc: Rpc<_>, request| rpc.logs(request).await;
    follow(coordinators, request, open, is_new, Ok).await
}

pub(crate) async fn follow_events(
    coordinators: Coordinators,
    request: pb::WatchRequest,
) -> Result<EventStream> {
    // Events have no number, so they are compared by their hashes. Only a new connection repeats
    // events; equal ones on the same connection have both happened.
    let (hasher, mut hashes) = (RandomState::new(), VecDeque::new());
    let is_new = move |event: &pb::JobEvent, _: &mut _, has_reconnected: bool| {
        let hash = hasher.hash_one(&event.json);
        let is_known = hashes.contains(&hash);
        if !is_known {
            hashes.push_back(hash);
            hashes.drain(..hashes.len().saturating_sub(REMEMBERED_MAX));
        }
        !is_known || !has_reconnected
    };
    let open = async |mut rpc: Rpc<_>, request| rpc.watch(request).await;
    let parse = |event: pb::JobEvent| {
        let parsed = serde_json::from_slice(&event.json);
        parsed.map_err(|error| ClientError::Protocol(format!("an event: {error}")))
    };
    follow(coordinators, request, open, is_new, parse).await
}

pub(crate) async fn follow_changes<T: DeserializeOwned + Send + 'static>(
    coordinators: Coordinators,
    Watch { kinds, id, after }: Watch,
) -> Result<ChangeStream<T>> {
    let is_new = |reply: &pb::ChangesReply, request: &mut pb::ChangesRequest, _| {
        request.after = reply.version;
        true
    };
    let open = async |mut rpc: Rpc<_>, request| rpc.changes(request).await;
    let parse = |reply: pb::ChangesReply| {
        let changes = reply.changes_json.iter().map(|json| serde_json::from_slice(json));
        let changes = changes.collect::<Result<_, _>>();
        let changes =
            changes.map_err(|error| ClientError::Protocol(format!("a change: {error}")))?;
        Ok(Changes { changes, version: reply.version })
    };
    follow(coordinators, pb::ChangesRequest { kinds, id, after }, open, is_new, parse).await
}

/// Opens a stream, and again when its coordinator is lost. `is_new` decides whether an item is
/// passed on; it may change the request, and is told whether the stream has been opened again.
async fn follow<Q, W, T, F, Fut>(
    coordinators: Coordinators,
    mut request: Q,
    open: F,
    mut is_new: impl FnMut(&W, &mut Q, bool) -> bool + Send + 'static,
    convert: fn(W) -> Result<T>,
) -> Result<ReceiverStream<Result<T>>>
where
    Q: Clone + Send + Sync + 'static,
    W: Send + 'static,
    T: Send + 'static,
    F: Fn(Rpc<Channel>, Request<Q>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Response<Streaming<W>>, Status>> + Send,
{
    let (sink, items) = mpsc::channel(AHEAD_MAX);
    let mut stream = coordinators.call(request.clone(), &open).await?;
    tokio::spawn(async move {
        let pass_on = async {
            let (mut has_reconnected, mut barren) = (false, 0);
            loop {
                match stream.message().await {
                    Ok(Some(item)) if is_new(&item, &mut request, has_reconnected) => {
                        barren = 0;
                        if sink.send(convert(item)).await.is_err() {
                            return Ok(());
                        }
                    }
                    Ok(Some(_)) => {}
                    Ok(None) => return Ok(()),
                    Err(status) if !is_lost(&status) => return Err(ClientError::new(&[], &status)),
                    Err(status) if barren == BARREN_MAX => {
                        return Err(ClientError::Unavailable(format!(
                            "the connection broke {BARREN_MAX} times in a row: {}",
                            status.message()
                        )));
                    }
                    Err(_) => {
                        (has_reconnected, barren) = (true, barren + 1);
                        let until = Instant::now() + MAJORITY_WAIT;
                        stream = loop {
                            match coordinators.call(request.clone(), &open).await {
                                Err(ClientError::NoMajority(_)) if Instant::now() < until => {
                                    sleep(MAJORITY_POLL).await;
                                }
                                opened => break opened?,
                            }
                        };
                    }
                }
            }
        };
        let ended = tokio::select! {
            () = sink.closed() => return,
            ended = pass_on => ended,
        };
        if let Err(error) = ended {
            // The reader may have left.
            let _ = sink.send(Err(error)).await;
        }
    });
    Ok(ReceiverStream::new(items))
}

/// A broken connection can also show as an internal error.
fn is_lost(status: &Status) -> bool {
    is_retryable(status) || status.code() == Code::Internal
}
