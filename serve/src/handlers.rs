//! Python processes that answer requests with the functions of a user's `inference.py` (`handler.py`, which describes the
//! messages). Requests that wait at the same time go to one of them together.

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
use gateway::{HeldBody, Intake};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use crate::container::{ATTRIBUTES, Around, Payload, header_text};
use crate::error::ServeError;
use crate::metrics::Metrics;
use crate::program;
use crate::queue::Refusal;
use crate::remarks::{NOTES, UNKNOWN};
use crate::server::refuse_queue;

/// Names the descriptor of the socket to this process.
pub(crate) const SOCKET: &str = "COHORT_SOCKET";
/// Longest head of a message.
const HEAD_BYTES_MAX: u32 = 16 << 20;
/// The parts by which a handler can be ahead of its caller. Each has at most 1 MiB.
const PARTS_AHEAD: usize = 16;
/// The signals after a part, and after a body that was still being read.
const GO_ON: u8 = b'+';
const GIVE_UP: u8 = b'-';

type Socket = BufReader<UnixStream>;

/// Processes that have loaded a model. They end when this is dropped.
pub(crate) struct Handlers {
    asks: mpsc::Sender<Ask>,
    count: usize,
    /// Whether the model finds its columns by the names in a header.
    pub(crate) reads_header: bool,
    /// Whether it answers `/v1/embeddings`.
    pub(crate) embeds: bool,
}

/// A request on its way to an answer.
struct Ask {
    head: AskHead,
    body: Payload,
    reply: oneshot::Sender<Response>,
}

/// What a handler needs to know besides the body.
#[derive(Default, Serialize)]
struct AskHead {
    content_type: String,
    accept: String,
    attributes: String,
    /// One of Triton's paths.
    route: String,
    bytes: u64,
    /// A signal follows the body.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_streamed: bool,
    /// It asks for the model's layout, and has no body.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_layout: bool,
}

#[derive(Deserialize)]
struct ReplyHead {
    status: u16,
    content_type: String,
    attributes: Option<String>,
    /// The values of these two headers.
    notes: Option<String>,
    unknown_categories: Option<String>,
    /// The length of the body; absent: not known yet.
    bytes: Option<u64>,
    /// The body comes in parts, after those of the other replies.
    #[serde(default)]
    has_parts: bool,
}

/// The head of a message about an answer that comes in parts.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Part {
    /// So many bytes follow.
    Bytes(usize),
    /// There are no more; if there is a text, because of this error.
    End(Option<String>),
}

/// The first message of a handler.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Hello {
    /// How many requests it takes at once.
    Batch(usize),
    /// The same for a model that reads the header of a table.
    Table(usize),
    /// The same for one that computes embeddings.
    Embedder(usize),
    /// Why it cannot load the model.
    Error(String),
}

impl Handlers {
    /// Starts `count` processes, and waits until all have loaded the model.
    pub(crate) async fn start(
        exec: &ExecPlan,
        count: usize,
        around: &Around,
    ) -> Result<Self, ServeError> {
        let started = (0..count).map(|number| spawn(exec, number, Vec::new(), &around.failed));
        let started = started.collect::<io::Result<Vec<_>>>();
        let mut sockets =
            started.map_err(|error| ServeError::Server(format!("cannot start Python: {error}")))?;
        let is_greeted = try_join_all(sockets.iter_mut().map(send_modules)).await.is_ok();
        if is_greeted && let Some(handlers) = Self::of(sockets, around).await? {
            return Ok(handlers);
        }
        // Whoever waits for the process knows how it has ended.
        std::future::pending().await
    }

    /// Waits until the processes at these sockets have loaded the model. `None`: one has ended without a word.
    pub(crate) async fn of(
        sockets: Vec<UnixStream>,
        around: &Around,
    ) -> Result<Option<Self>, ServeError> {
        let load = |socket: UnixStream| async move {
            let mut socket = BufReader::new(socket);
            match read_head(&mut socket).await {
                Ok(kind @ (Hello::Batch(batch) | Hello::Table(batch) | Hello::Embedder(batch))) => {
                    Ok((socket, batch.max(1), kind))
                }
                Ok(Hello::Error(error)) => Err(Some(ServeError::Handler(error))),
                Err(_) => Err(None),
            }
        };
        // Any of them may be the first to fail.
        let loaded = match try_join_all(sockets.into_iter().map(load)).await {
            Ok(loaded) => loaded,
            Err(error) => return error.map_or(Ok(None), Err),
        };
        let (asks, waiting) = mpsc::channel(around.section.queue_max.max(1) as usize);
        let (waiting, count) = (Arc::new(Mutex::new(waiting)), loaded.len());
        let reads_header = loaded.iter().any(|(.., kind)| matches!(kind, Hello::Table(_)));
        let embeds = loaded.iter().any(|(.., kind)| matches!(kind, Hello::Embedder(_)));
        for (socket, batch, _) in loaded {
            let (waiting, metrics) = (Arc::clone(&waiting), Arc::clone(&around.metrics));
            // After an error, the process has ended or will end.
            tokio::spawn(async move { feed(socket, &waiting, batch, &metrics).await });
        }
        Ok(Some(Self { asks, count, reads_header, embeds }))
    }

    /// The answer to a request. `None`: the process has ended.
    pub(crate) async fn ask(&self, headers: &HeaderMap, body: Payload) -> Option<Response> {
        let (bytes, is_streamed) = match &body {
            Payload::Held(held) => (held.bytes.len() as u64, false),
            Payload::Streamed(_, bytes) => (*bytes, true),
        };
        let [content_type, accept, attributes] =
            [header::CONTENT_TYPE, header::ACCEPT, ATTRIBUTES].map(|it| header_text(headers, it));
        let (route, is_layout) = (header_text(headers, crate::triton::ROUTE), false);
        let head =
            AskHead { content_type, accept, attributes, route, bytes, is_streamed, is_layout };
        let (reply, answer) = oneshot::channel();
        match self.asks.try_send(Ask { head, body, reply }) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => return Some(refuse_queue(Refusal::Full)),
            Err(mpsc::error::TrySendError::Closed(_)) => return None,
        }
        answer.await.ok()
    }

    /// The model's layout, if it has one.
    pub(crate) async fn layout(&self) -> Option<Value> {
        let (head, (reply, answer)) =
            (AskHead { is_layout: true, ..AskHead::default() }, oneshot::channel());
        let body = Payload::Held(HeldBody { bytes: Vec::new(), share: Intake::no_share() });
        self.asks.send(Ask { head, body, reply }).await.ok()?;
        let answer = answer.await.ok().filter(|answer| answer.status().is_success())?;
        serde_json::from_slice(&to_bytes(answer.into_body(), usize::MAX).await.ok()?).ok()
    }

    /// The number of processes.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// The requests that wait.
    pub(crate) fn depth(&self) -> usize {
        self.asks.max_capacity() - self.asks.capacity()
    }
}

/// Starts a process with more variables, and returns the socket to it. `failed` is told why it has ended.
pub(crate) fn spawn(
    exec: &ExecPlan,
    number: usize,
    mut variables: Vec<(&'static str, String)>,
    failed: &mpsc::Sender<ServeError>,
) -> io::Result<UnixStream> {
    let (ours, theirs) = StdStream::pair()?;
    ours.set_nonblocking(true)?;
    // The process inherits it.
    fcntl(&theirs, FcntlArg::F_SETFD(FdFlag::empty()))?;
    let mut exec = exec.clone();
    if exec.module_name() != Some(python::hub::ENGINE) {
        exec.argv = ["python3", "-u", "-c", python::script("handler.py")].map(String::from).into();
    }
    // They must not share these folders.
    if let Some(opt_ml) = &mut exec.opt_ml {
        opt_ml.folder += &format!("/{number}");
        opt_ml.changes += &format!("/{number}");
    }
    variables.push((SOCKET, theirs.as_raw_fd().to_string()));
    let wait = program::run(exec, variables, failed.clone());
    // The process ends with the thread that has started it, so this thread waits.
    std::thread::Builder::new().name(format!("handler-{number}")).spawn(move || {
        let _theirs = theirs;
        wait();
    })?;
    UnixStream::from_std(ours)
}

/// Sends a new process the sources of the package that it imports.
pub(crate) async fn send_modules(socket: &mut UnixStream) -> io::Result<()> {
    let modules: BTreeMap<&str, &str> = python::below("").collect();
    socket.write_all(&message(&modules)?).await
}

/// A message without its bodies.
pub(crate) fn message(head: &impl Serialize) -> io::Result<Vec<u8>> {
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
    if length > HEAD_BYTES_MAX {
        return Err(io::Error::other("the head of a message is too long"));
    }
    Ok(serde_json::from_slice(&read(socket, length as usize).await?)?)
}

async fn read(socket: &mut (impl AsyncRead + Unpin), bytes: usize) -> io::Result<Vec<u8>> {
    let mut body = vec![0; bytes];
    socket.read_exact(&mut body).await?;
    Ok(body)
}

/// Sends what waits to one process, and passes the answers on. It never waits for more requests: while the process
/// computes, the next ones arrive.
async fn feed(
    mut socket: Socket,
    asks: &Mutex<mpsc::Receiver<Ask>>,
    batch: usize,
    metrics: &Metrics,
) -> io::Result<()> {
    loop {
        let mut group = Vec::new();
        if asks.lock().await.recv_many(&mut group, batch).await == 0 {
            return Ok(());
        }
        // Their callers have left.
        group.retain(|ask| !ask.reply.is_closed());
        let large: Vec<Ask> = group.extract_if(.., |ask| ask.head.is_streamed).collect();
        for group in [group].into_iter().chain(large.into_iter().map(|ask| vec![ask])) {
            if !group.is_empty() {
                metrics.batch(group.len());
                exchange(&mut socket, group).await?;
            }
        }
    }
}

/// Sends requests, and passes their answers on.
async fn exchange(socket: &mut Socket, group: Vec<Ask>) -> io::Result<()> {
    let mut message = message(&group.iter().map(|ask| &ask.head).collect::<Vec<_>>())?;
    let mut waiting = Vec::with_capacity(group.len());
    for Ask { body, reply, .. } in group {
        match body {
            Payload::Held(held) => {
                message.extend(held.bytes);
                waiting.push((reply, Some(held.share)));
            }
            Payload::Streamed(body, bytes) => {
                socket.write_all(&std::mem::take(&mut message)).await?;
                upload(socket, body, bytes).await?;
                waiting.push((reply, None));
            }
        }
    }
    socket.write_all(&message).await?;
    drop(message);
    let heads: Vec<ReplyHead> = read_head(socket).await?;
    let (mut streams, is_alone) = (Vec::new(), waiting.len() == 1);
    for ((reply, _share), head) in waiting.into_iter().zip(heads) {
        let body = if head.has_parts {
            // No answer must wait until another is read: the next container may read them in the other order.
            let own = head.bytes.filter(|_| !is_alone).map_or(0, |bytes| (bytes >> 20) as usize);
            let (parts, body) = mpsc::channel(PARTS_AHEAD + own);
            streams.push(parts);
            // The end must not look like that of a whole answer if the process ends.
            Body::from_stream(whole(ReceiverStream::new(body)))
        } else {
            read(socket, head.bytes.unwrap_or(0) as usize).await?.into()
        };
        // It does not matter if the caller has left.
        let _ = reply.send(head.into_response(body));
    }
    for parts in streams {
        pass_parts(socket, &parts).await?;
    }
    Ok(())
}

/// Writes a body as it arrives. If it breaks off, zeros take the place of the rest, and the handler ignores it.
async fn upload(socket: &mut Socket, body: Body, bytes: u64) -> io::Result<()> {
    let (mut chunks, mut left) = (body.into_data_stream(), bytes);
    while left > 0
        && let Some(Ok(chunk)) = chunks.next().await
        && chunk.len() as u64 <= left
    {
        socket.write_all(&chunk).await?;
        left -= chunk.len() as u64;
    }
    tokio::io::copy(&mut tokio::io::repeat(0).take(left), socket).await?;
    socket.write_u8(if left == 0 { GO_ON } else { GIVE_UP }).await
}

/// A part of an answer, its good end (`None`), or why it has broken off.
type Passed = Result<Option<Bytes>, String>;

/// Passes the parts of an answer on, until it ends or its caller leaves.
async fn pass_parts(socket: &mut Socket, parts: &mpsc::Sender<Passed>) -> io::Result<()> {
    loop {
        match read_head(socket).await? {
            Part::Bytes(bytes) => {
                let part = read(socket, bytes).await?;
                let is_read = parts.send(Ok(Some(part.into()))).await.is_ok();
                socket.write_u8(if is_read { GO_ON } else { GIVE_UP }).await?;
            }
            Part::End(error) => {
                let _ = parts.send(error.map_or(Ok(None), Err)).await;
                return Ok(());
            }
        }
    }
}

/// The parts of an answer, with an error if they stop before their end.
fn whole(passed: ReceiverStream<Passed>) -> impl futures::Stream<Item = Result<Bytes, String>> {
    let lost = futures::stream::iter([Err("the process of the model has ended".to_owned())]);
    tokio_stream::StreamExt::map_while(passed.chain(lost), Result::transpose)
}

impl ReplyHead {
    fn into_response(self, body: Body) -> Response {
        let mut response = Response::new(body);
        *response.status_mut() =
            StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let texts = [
            (header::CONTENT_TYPE, Some(self.content_type)),
            (ATTRIBUTES, self.attributes),
            (NOTES, self.notes),
            (UNKNOWN, self.unknown_categories),
        ];
        for (name, text) in texts {
            if let Some(value) = text.and_then(|text| HeaderValue::try_from(text).ok()) {
                response.headers_mut().insert(name, value);
            }
        }
        if let Some(bytes) = self.bytes.filter(|_| self.has_parts) {
            response.headers_mut().insert(header::CONTENT_LENGTH, bytes.into());
        }
        response
    }
}
