//! Runs a user's `inference.py` in a pool of Python handler processes. Requests that are waiting at
//! the same time go to one process as a batch. `handler.py` describes the wire protocol.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream as StdStream;
use std::sync::Arc;

use api::exec::ExecPlan;
use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use futures::StreamExt;
use futures::future::try_join_all;
use gateway::{BodyReader, BufferedBody};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use crate::container::{CUSTOM_ATTRIBUTES_HEADER, Payload, ReplicaContext, join_header_values};
use crate::error::ServeError;
use crate::metrics::ServerMetrics;
use crate::program;
use crate::queue::InferenceError;
use crate::remarks::{NOTES_HEADER, UNKNOWN_CATEGORIES_HEADER};
use crate::server::queue_error_response;

/// The environment variable that gives a handler the file descriptor of its socket.
pub(crate) const SOCKET_VARIABLE: &str = "COHORT_SOCKET";
/// The maximum size of a message head: the JSON metadata that precedes the bodies.
const MAX_HEAD_BYTES: u32 = 16 << 20;
/// How many response chunks are buffered for a slow client. Each chunk is at most 1 MiB.
const CHUNK_BUFFER_SIZE: usize = 16;
/// One of these two signal bytes is sent to the handler after each response chunk, and after a
/// streamed request body.
const CONTINUE_SIGNAL: u8 = b'+';
const ABORT_SIGNAL: u8 = b'-';

type Socket = BufReader<UnixStream>;

/// Processes that have loaded a model. They exit when the pool is dropped.
pub(crate) struct HandlerPool {
    requests: mpsc::Sender<HandlerRequest>,
    process_count: usize,
    /// Whether the model finds its columns by the names in a table's header row.
    pub(crate) reads_header: bool,
    /// Whether the model serves `/v1/embeddings`.
    pub(crate) serves_embeddings: bool,
}

/// A queued request and the channel for its response.
struct HandlerRequest {
    head: RequestHead,
    body: Payload,
    reply: oneshot::Sender<Response>,
}

/// The request metadata sent to a handler before the body.
#[derive(Default, Serialize)]
struct RequestHead {
    content_type: String,
    accept: String,
    attributes: String,
    /// The Triton path, if the request used one.
    route: String,
    bytes: u64,
    /// Whether the body is forwarded as it arrives. If so, `CONTINUE_SIGNAL` or `ABORT_SIGNAL`
    /// follows it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_streamed: bool,
    /// Whether the request asks for the model's column layout. Such a request has no body.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_layout: bool,
}

#[derive(Deserialize)]
struct ReplyHead {
    status: u16,
    content_type: String,
    attributes: Option<String>,
    /// This field and the next become response headers.
    notes: Option<String>,
    unknown_categories: Option<String>,
    /// The body's length, if already known.
    bytes: Option<u64>,
    /// Whether the body comes in chunks, after the bodies of the other replies.
    #[serde(default)]
    #[serde(rename = "has_parts")]
    is_chunked: bool,
}

/// The head of a message in a chunked response.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum ChunkHead {
    /// A chunk of this length follows.
    Bytes(usize),
    /// The response is finished, with an error message if it failed.
    End(Option<String>),
}

/// The first message of a handler.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum HandlerHandshake {
    /// The model is ready, with this maximum batch size.
    Batch(usize),
    /// Like `Batch`, for a model that reads a table's header row.
    Table(usize),
    /// Like `Batch`, for an embedding model.
    Embedder(usize),
    /// The model failed to load.
    Error(String),
}

impl HandlerPool {
    /// Starts the processes, and waits until all have loaded the model.
    pub(crate) async fn start(
        exec: &ExecPlan,
        process_count: usize,
        context: &ReplicaContext,
    ) -> Result<Self, ServeError> {
        let spawn_results = (0..process_count)
            .map(|index| spawn_handler(exec, index, Vec::new(), &context.failure_sender));
        let spawn_results = spawn_results.collect::<io::Result<Vec<_>>>();
        let mut sockets = spawn_results
            .map_err(|error| ServeError::Server(format!("cannot start Python: {error}")))?;

        let modules_sent = try_join_all(sockets.iter_mut().map(send_modules)).await.is_ok();
        if modules_sent && let Some(handlers) = Self::from_sockets(sockets, context).await? {
            return Ok(handlers);
        }

        // A process has exited. The thread that waits for it sends the reason to `failure_sender`,
        // so do not return a less specific error here.
        std::future::pending().await
    }

    /// Waits until the processes behind these sockets have loaded the model. Returns `None` if one
    /// exits without a message.
    pub(crate) async fn from_sockets(
        sockets: Vec<UnixStream>,
        context: &ReplicaContext,
    ) -> Result<Option<Self>, ServeError> {
        let await_handshake = |socket: UnixStream| async move {
            let mut socket = BufReader::new(socket);
            match read_head(&mut socket).await {
                Ok(
                    handshake @ (HandlerHandshake::Batch(batch_size)
                    | HandlerHandshake::Table(batch_size)
                    | HandlerHandshake::Embedder(batch_size)),
                ) => Ok((socket, batch_size.max(1), handshake)),
                Ok(HandlerHandshake::Error(error)) => Err(Some(ServeError::Handler(error))),
                Err(_) => Err(None),
            }
        };

        // Wait concurrently, because any process may be the first to fail.
        let ready_handlers = match try_join_all(sockets.into_iter().map(await_handshake)).await {
            Ok(ready_handlers) => ready_handlers,
            Err(error) => return error.map_or(Ok(None), Err),
        };

        let (requests, receiver) = mpsc::channel(context.config.queue_max.max(1) as usize);
        let receiver = Arc::new(Mutex::new(receiver));
        let process_count = ready_handlers.len();
        let reads_header = ready_handlers
            .iter()
            .any(|(.., handshake)| matches!(handshake, HandlerHandshake::Table(_)));
        let serves_embeddings = ready_handlers
            .iter()
            .any(|(.., handshake)| matches!(handshake, HandlerHandshake::Embedder(_)));

        for (socket, batch_size, _) in ready_handlers {
            let receiver = Arc::clone(&receiver);
            let metrics = Arc::clone(&context.metrics);
            // An error means that the process has exited or is about to.
            tokio::spawn(
                async move { dispatch_batches(socket, &receiver, batch_size, &metrics).await },
            );
        }
        Ok(Some(Self { requests, process_count, reads_header, serves_embeddings }))
    }

    /// Sends a request to a handler. Returns `None` if the process has exited.
    pub(crate) async fn invoke(&self, headers: &HeaderMap, body: Payload) -> Option<Response> {
        let (bytes, is_streamed) = match &body {
            Payload::Buffered(buffered) => (buffered.bytes.len() as u64, false),
            Payload::Streamed(_, bytes) => (*bytes, true),
        };
        let [content_type, accept, attributes] =
            [header::CONTENT_TYPE, header::ACCEPT, CUSTOM_ATTRIBUTES_HEADER]
                .map(|it| join_header_values(headers, it));
        let route = join_header_values(headers, crate::triton::TRITON_ROUTE_HEADER);
        let is_layout = false;
        let head =
            RequestHead { content_type, accept, attributes, route, bytes, is_streamed, is_layout };

        let (reply, response) = oneshot::channel();
        match self.requests.try_send(HandlerRequest { head, body, reply }) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => {
                return Some(queue_error_response(InferenceError::QueueFull));
            }
            Err(mpsc::error::TrySendError::Closed(_)) => return None,
        }
        response.await.ok()
    }

    /// Returns the model's column layout, if it has one.
    pub(crate) async fn layout(&self) -> Option<Value> {
        let head = RequestHead { is_layout: true, ..RequestHead::default() };
        let (reply, response) = oneshot::channel();
        let body = Payload::Buffered(BufferedBody {
            bytes: Vec::new(),
            permit: BodyReader::empty_permit(),
        });
        self.requests.send(HandlerRequest { head, body, reply }).await.ok()?;

        let response = response.await.ok().filter(|response| response.status().is_success())?;
        serde_json::from_slice(&to_bytes(response.into_body(), usize::MAX).await.ok()?).ok()
    }

    pub(crate) fn process_count(&self) -> usize {
        self.process_count
    }

    /// Returns the number of waiting requests.
    pub(crate) fn queue_depth(&self) -> usize {
        self.requests.max_capacity() - self.requests.capacity()
    }
}

/// Starts a process with extra environment variables, and returns its socket. The exit reason goes
/// to `failure_sender`.
pub(crate) fn spawn_handler(
    exec: &ExecPlan,
    index: usize,
    mut variables: Vec<(&'static str, String)>,
    failure_sender: &mpsc::Sender<ServeError>,
) -> io::Result<UnixStream> {
    let (parent_socket, child_socket) = StdStream::pair()?;
    parent_socket.set_nonblocking(true)?;
    // Clear close-on-exec so that the child inherits the socket.
    fcntl(&child_socket, FcntlArg::F_SETFD(FdFlag::empty()))?;

    let mut exec = exec.clone();
    if exec.module_name() != Some(python::hub::ENGINE_MODULE) {
        exec.argv = ["python3", "-u", "-c", python::script("handler.py")].map(String::from).into();
    }
    // Each process needs its own folders.
    if let Some(opt_ml) = &mut exec.opt_ml {
        opt_ml.folder += &format!("/{index}");
        opt_ml.changes += &format!("/{index}");
    }

    variables.push((SOCKET_VARIABLE, child_socket.as_raw_fd().to_string()));
    let run_process = program::process_runner(exec, variables, failure_sender.clone());
    // The process dies with the thread that spawned it, so a dedicated thread waits for it.
    std::thread::Builder::new().name(format!("handler-{index}")).spawn(move || {
        let _child_socket = child_socket;
        run_process();
    })?;
    UnixStream::from_std(parent_socket)
}

/// Sends a new process the source files of Cohort's Python package, which the handler imports.
pub(crate) async fn send_modules(socket: &mut UnixStream) -> io::Result<()> {
    let modules: BTreeMap<&str, &str> = python::files_under("").collect();
    socket.write_all(&encode_message(&modules)?).await
}

/// Encodes a message head as length-prefixed JSON. The caller appends any bodies.
pub(crate) fn encode_message(head: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut message = vec![0; 4];
    serde_json::to_writer(&mut message, head)?;
    let length = u32::try_from(message.len() - 4).unwrap_or(u32::MAX);
    message[..4].copy_from_slice(&length.to_le_bytes());
    Ok(message)
}

/// Reads the head of a message.
pub(crate) async fn read_head<T: DeserializeOwned>(
    socket: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let length = socket.read_u32_le().await?;
    if length > MAX_HEAD_BYTES {
        return Err(io::Error::other("the message header is too long"));
    }
    Ok(serde_json::from_slice(&read_bytes(socket, length as usize).await?)?)
}

async fn read_bytes(socket: &mut (impl AsyncRead + Unpin), bytes: usize) -> io::Result<Vec<u8>> {
    let mut body = vec![0; bytes];
    socket.read_exact(&mut body).await?;
    Ok(body)
}

/// Sends queued requests to one process in batches. Never waits to fill a batch: the next requests
/// accumulate while the process computes.
async fn dispatch_batches(
    mut socket: Socket,
    requests: &Mutex<mpsc::Receiver<HandlerRequest>>,
    batch_size: usize,
    metrics: &ServerMetrics,
) -> io::Result<()> {
    loop {
        let mut batch = Vec::new();
        if requests.lock().await.recv_many(&mut batch, batch_size).await == 0 {
            return Ok(());
        }

        // Drop requests whose clients have disconnected.
        batch.retain(|request| !request.reply.is_closed());
        // Each request with a streamed body runs as a batch of its own.
        let streamed_requests: Vec<HandlerRequest> =
            batch.extract_if(.., |request| request.head.is_streamed).collect();
        for batch in
            [batch].into_iter().chain(streamed_requests.into_iter().map(|request| vec![request]))
        {
            if !batch.is_empty() {
                metrics.record_batch(batch.len());
                run_batch(&mut socket, batch).await?;
            }
        }
    }
}

/// Sends a batch of requests and forwards the responses.
async fn run_batch(socket: &mut Socket, batch: Vec<HandlerRequest>) -> io::Result<()> {
    let mut message =
        encode_message(&batch.iter().map(|request| &request.head).collect::<Vec<_>>())?;
    let mut pending_replies = Vec::with_capacity(batch.len());
    for HandlerRequest { body, reply, .. } in batch {
        match body {
            Payload::Buffered(buffered) => {
                message.extend(buffered.bytes);
                pending_replies.push((reply, Some(buffered.permit)));
            }
            Payload::Streamed(body, bytes) => {
                socket.write_all(&std::mem::take(&mut message)).await?;
                stream_request_body(socket, body, bytes).await?;
                pending_replies.push((reply, None));
            }
        }
    }
    socket.write_all(&message).await?;
    drop(message);

    let heads: Vec<ReplyHead> = read_head(socket).await?;
    let mut chunk_senders = Vec::new();
    let is_single_request = pending_replies.len() == 1;
    for ((reply, _memory_permit), head) in pending_replies.into_iter().zip(heads) {
        let body = if head.is_chunked {
            // In a batch, buffer each whole response, with one slot per MiB. The next container of
            // a chain may read the responses in a different order, so an unread response must not
            // block the others.
            let extra_capacity =
                head.bytes.filter(|_| !is_single_request).map_or(0, |bytes| (bytes >> 20) as usize);
            let (chunk_sender, body) = mpsc::channel(CHUNK_BUFFER_SIZE + extra_capacity);
            chunk_senders.push(chunk_sender);
            // If the process exits, the truncated response must not look complete.
            Body::from_stream(fail_if_truncated(ReceiverStream::new(body)))
        } else {
            read_bytes(socket, head.bytes.unwrap_or(0) as usize).await?.into()
        };
        // The client may have disconnected.
        let _ = reply.send(head.into_response(body));
    }

    for chunk_sender in chunk_senders {
        forward_chunks(socket, &chunk_sender).await?;
    }
    Ok(())
}

/// Writes a body as it arrives. A truncated body is padded with zeros, and the handler is told to
/// discard it.
async fn stream_request_body(socket: &mut Socket, body: Body, bytes: u64) -> io::Result<()> {
    let mut chunks = body.into_data_stream();
    let mut remaining_bytes = bytes;
    while remaining_bytes > 0
        && let Some(Ok(chunk)) = chunks.next().await
        && chunk.len() as u64 <= remaining_bytes
    {
        socket.write_all(&chunk).await?;
        remaining_bytes -= chunk.len() as u64;
    }

    tokio::io::copy(&mut tokio::io::repeat(0).take(remaining_bytes), socket).await?;
    socket.write_u8(if remaining_bytes == 0 { CONTINUE_SIGNAL } else { ABORT_SIGNAL }).await
}

/// A response chunk, the normal end (`None`), or the error that cut the response short.
type ChunkResult = Result<Option<Bytes>, String>;

/// Forwards a response's chunks until it finishes or its client disconnects.
async fn forward_chunks(
    socket: &mut Socket,
    chunk_sender: &mpsc::Sender<ChunkResult>,
) -> io::Result<()> {
    loop {
        match read_head(socket).await? {
            ChunkHead::Bytes(bytes) => {
                let chunk = read_bytes(socket, bytes).await?;
                let is_delivered = chunk_sender.send(Ok(Some(chunk.into()))).await.is_ok();
                socket.write_u8(if is_delivered { CONTINUE_SIGNAL } else { ABORT_SIGNAL }).await?;
            }
            ChunkHead::End(error) => {
                let _ = chunk_sender.send(error.map_or(Ok(None), Err)).await;
                return Ok(());
            }
        }
    }
}

/// Yields the chunks, followed by an error if they stop before the end marker.
fn fail_if_truncated(
    chunks: ReceiverStream<ChunkResult>,
) -> impl futures::Stream<Item = Result<Bytes, String>> {
    let truncation_error = futures::stream::iter([Err("the model process exited".to_owned())]);
    tokio_stream::StreamExt::map_while(chunks.chain(truncation_error), Result::transpose)
}

impl ReplyHead {
    fn into_response(self, body: Body) -> Response {
        let mut response = Response::new(body);
        *response.status_mut() =
            StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);

        let header_values = [
            (header::CONTENT_TYPE, Some(self.content_type)),
            (CUSTOM_ATTRIBUTES_HEADER, self.attributes),
            (NOTES_HEADER, self.notes),
            (UNKNOWN_CATEGORIES_HEADER, self.unknown_categories),
        ];
        for (name, text) in header_values {
            if let Some(value) = text.and_then(|text| HeaderValue::try_from(text).ok()) {
                response.headers_mut().insert(name, value);
            }
        }
        if let Some(bytes) = self.bytes.filter(|_| self.is_chunked) {
            response.headers_mut().insert(header::CONTENT_LENGTH, bytes.into());
        }

        response
    }
}
