//! Streams that survive the loss of their coordinator: they reconnect to another one and skip
//! duplicate items.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use api::pb;
use api::pb::cluster_client::ClusterClient as Rpc;
use api::protocol::events::JobEvent;
use api::protocol::query::{ChangeBatch, RecordWatch};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::coordinators::CoordinatorPool;
use crate::error::{ClientError, Result, is_retryable};

/// A job's log lines.
pub type LineStream = ReceiverStream<Result<pb::LogLine>>;
/// A job's events.
pub type EventStream = ReceiverStream<Result<JobEvent>>;
/// A stream of record changes.
pub type ChangeStream<T> = ReceiverStream<Result<ChangeBatch<T>>>;

/// Items read ahead of the caller.
const READ_AHEAD_ITEMS: usize = 64;
/// How many events are remembered to detect duplicates. This exceeds the number that a coordinator
/// retains.
const MAX_REMEMBERED_EVENTS: usize = 2048;
/// A stream fails after this many consecutive reconnections without a new item.
const MAX_RECONNECTS: u32 = 5;
/// How long an interrupted stream waits for a majority of the coordinators.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(20);
/// How often to check for a majority.
const MAJORITY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Streams log lines. If the request asks only for the last lines (`tail`), the first reply holds
/// their start positions. That reply is forwarded only with `include_start_positions`.
pub(crate) async fn follow_lines(
    coordinators: CoordinatorPool,
    request: pb::LogsRequest,
    include_start_positions: bool,
) -> Result<LineStream> {
    // The next expected sequence number for each generation (restart) and rank.
    let mut next_sequences = HashMap::new();
    let should_forward = move |line: &pb::LogLine, retry_request: &mut pb::LogsRequest, _| {
        if retry_request.tail.take().is_some() {
            // Retry from these fixed positions. The log keeps growing, so requesting the last lines
            // again after a reconnection would skip some.
            retry_request.starts.extend(&line.starts);
            return include_start_positions;
        }

        let next_sequence = next_sequences.entry((line.generation, line.rank)).or_insert(0);
        let is_new = line.sequence >= *next_sequence;
        *next_sequence = line.sequence.saturating_add(1).max(*next_sequence);
        is_new
    };

    let open = async |mut rpc: Rpc<_>, request| rpc.logs(request).await;
    stream_with_reconnect(coordinators, request, open, should_forward, Ok).await
}

pub(crate) async fn follow_events(
    coordinators: CoordinatorPool,
    request: pb::WatchRequest,
) -> Result<EventStream> {
    // Events have no sequence number, so duplicates are detected by hash. Only a reconnection
    // repeats events: equal events on the same connection are distinct.
    let hasher = RandomState::new();
    let mut hashes = VecDeque::new();
    let should_forward = move |event: &pb::JobEvent, _: &mut _, has_reconnected: bool| {
        let hash = hasher.hash_one(&event.json);
        let is_known = hashes.contains(&hash);
        if !is_known {
            hashes.push_back(hash);
            hashes.drain(..hashes.len().saturating_sub(MAX_REMEMBERED_EVENTS));
        }
        !is_known || !has_reconnected
    };

    let open = async |mut rpc: Rpc<_>, request| rpc.watch(request).await;
    let parse = |event: pb::JobEvent| {
        let parsed = serde_json::from_slice(&event.json);
        parsed.map_err(|error| ClientError::Protocol(format!("an event: {error}")))
    };
    stream_with_reconnect(coordinators, request, open, should_forward, parse).await
}

pub(crate) async fn follow_changes<T: DeserializeOwned + Send + 'static>(
    coordinators: CoordinatorPool,
    RecordWatch { kinds, id, after }: RecordWatch,
) -> Result<ChangeStream<T>> {
    let should_forward = |reply: &pb::ChangesReply, request: &mut pb::ChangesRequest, _| {
        request.after = reply.version;
        true
    };

    let open = async |mut rpc: Rpc<_>, request| rpc.changes(request).await;
    let parse = |reply: pb::ChangesReply| {
        let changes = reply.changes_json.iter().map(|json| serde_json::from_slice(json));
        let changes = changes.collect::<Result<_, _>>();
        let changes =
            changes.map_err(|error| ClientError::Protocol(format!("a change: {error}")))?;
        Ok(ChangeBatch { changes, version: reply.version })
    };
    stream_with_reconnect(
        coordinators,
        pb::ChangesRequest { kinds, id, after },
        open,
        should_forward,
        parse,
    )
    .await
}

/// Opens a stream, and reopens it when its coordinator is lost. `should_forward` filters the items,
/// and may update the request for the next connection. Its last argument is whether the stream has
/// reconnected.
async fn stream_with_reconnect<Q, W, T, F, Fut>(
    coordinators: CoordinatorPool,
    mut request: Q,
    open: F,
    mut should_forward: impl FnMut(&W, &mut Q, bool) -> bool + Send + 'static,
    convert: fn(W) -> Result<T>,
) -> Result<ReceiverStream<Result<T>>>
where
    Q: Clone + Send + Sync + 'static,
    W: Send + 'static,
    T: Send + 'static,
    F: Fn(Rpc<Channel>, Request<Q>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Response<Streaming<W>>, Status>> + Send,
{
    let (sink, items) = mpsc::channel(READ_AHEAD_ITEMS);
    let mut stream = coordinators.call(request.clone(), &open).await?;

    tokio::spawn(async move {
        let forward_items = async {
            let mut has_reconnected = false;
            let mut reconnects_without_progress = 0;
            loop {
                match stream.message().await {
                    Ok(Some(item)) if should_forward(&item, &mut request, has_reconnected) => {
                        reconnects_without_progress = 0;
                        if sink.send(convert(item)).await.is_err() {
                            return Ok(());
                        }
                    }
                    Ok(Some(_)) => {}
                    Ok(None) => return Ok(()),
                    Err(status) if !is_connection_lost(&status) => {
                        return Err(ClientError::from_status(&[], &status));
                    }
                    Err(status) if reconnects_without_progress == MAX_RECONNECTS => {
                        return Err(ClientError::Unavailable(format!(
                            "the connection broke {MAX_RECONNECTS} times in a row: {}",
                            status.message()
                        )));
                    }
                    Err(_) => {
                        has_reconnected = true;
                        reconnects_without_progress += 1;
                        let deadline = Instant::now() + MAJORITY_TIMEOUT;
                        stream = loop {
                            match coordinators.call(request.clone(), &open).await {
                                Err(ClientError::NoMajority(_)) if Instant::now() < deadline => {
                                    sleep(MAJORITY_POLL_INTERVAL).await;
                                }
                                result => break result?,
                            }
                        };
                    }
                }
            }
        };

        let result = tokio::select! {
            () = sink.closed() => return,
            result = forward_items => result,
        };
        if let Err(error) = result {
            // The receiver may have been dropped.
            let _ = sink.send(Err(error)).await;
        }
    });
    Ok(ReceiverStream::new(items))
}

/// Returns whether the connection broke, which can also appear as an internal error.
fn is_connection_lost(status: &Status) -> bool {
    is_retryable(status) || status.code() == Code::Internal
}
