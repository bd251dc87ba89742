//! A model that a program of the user serves: Python functions, or a server of its own.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use api::exec::{ExecPlan, Replica};
use api::lock;
use api::spec::command::PING_VARIABLE;
use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use futures::future::BoxFuture;
use gateway::{CONTAINER_HEADER, FAULT_HEADER, refuse};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot};

use crate::container::{Around, Container, Payload, Preferences};
use crate::error::ServeError;
use crate::handlers::{Handlers, SOCKET};
use crate::openai::models::Models;
use crate::proxy::Proxy;
use crate::server::{CHAT_PATH, COMPLETIONS_PATH, EMBEDDINGS_PATH};

/// The number of processes that answer requests, as for SageMaker's containers.
const WORKERS_VARIABLE: &str = "SAGEMAKER_MODEL_SERVER_WORKERS";
/// Tells a handler that a request is one of OpenAI's API.
const EMBEDDINGS_TYPE: HeaderValue = HeaderValue::from_static("application/x-openai-embeddings");
/// How long it may take to notice that a program has ended.
const ENDING: Duration = Duration::from_secs(2);
/// How long the last lines of a program may take to reach the log. Its children can keep the pipe open.
const LAST_LINES: Duration = Duration::from_millis(200);
/// A longer line of a container is divided.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// The programs that the broker has started. This process cannot see the broker, nor find them as its children.
pub(crate) static BROKERED: Mutex<Vec<u32>> = Mutex::new(Vec::new());

/// A program that is ready.
pub(crate) enum Program {
    Handlers(Handlers),
    Http(Proxy),
}

/// The number in a variable of a program. `exec`: what `cluster exec` reads.
pub(crate) fn number(exec: &ExecPlan, name: &str) -> Option<u64> {
    exec.environment.get(name).cloned().or(std::env::var(name).ok())?.parse().ok()
}

/// Whether a program answers HTTP requests itself.
pub(crate) fn is_server(exec: &ExecPlan) -> bool {
    let is_ours = python::hub::is_module(exec.module_name());
    exec.container.is_some() || (!exec.argv.is_empty() && !is_ours)
}

impl Program {
    /// Starts it, and waits until it is ready. `exec`: what `cluster exec` reads.
    pub(crate) async fn start(mut exec: ExecPlan, around: &Around) -> Result<Self, ServeError> {
        let unusable = |error: io::Error| ServeError::Server(format!("a pipe: {error}"));
        let (theirs, mut started) = pipe::pipe().map_err(unusable)?;
        // `cluster exec` inherits it.
        fcntl(&theirs, FcntlArg::F_SETFD(FdFlag::empty()))
            .map_err(|error| unusable(error.into()))?;
        let is_server = is_server(&exec);
        exec.replica = Some(Replica { pipe: theirs.as_raw_fd(), is_server });
        let seconds = number(&exec, PING_VARIABLE);
        let (tell_port, port) = oneshot::channel();
        // The time for the model, the image and the packages does not count.
        let overdue = async {
            let _ = tell_port.send(started.read_u16().await);
            match seconds {
                Some(seconds) => tokio::time::sleep(Duration::from_secs(seconds)).await,
                None => std::future::pending().await,
            }
        };
        let mut problem = "the model is still being loaded".to_owned();
        let ready = async {
            if !is_server {
                let workers = number(&exec, WORKERS_VARIABLE).unwrap_or(1).max(1);
                return Handlers::start(&exec, workers as usize, around).await.map(Self::Handlers);
            }
            if around.serving.batch_max.is_some() {
                eprintln!("cluster: the program is a server, so --batch-max has no effect on it");
            }
            std::thread::spawn(run(exec, Vec::new(), around.failed.clone()));
            let port = port.await.map_err(io::Error::other).flatten();
            let proxy = Proxy::new(port.map_err(unusable)?);
            proxy.wait(seconds.is_some(), &mut problem).await;
            Ok(Self::Http(proxy))
        };
        tokio::select! {
            ready = ready => return ready,
            () = overdue => {}
        }
        Err(ServeError::Unhealthy { seconds: seconds.unwrap_or_default(), problem })
    }
}

impl Container for Program {
    fn answer(&self, mut head: Parts, body: Payload) -> BoxFuture<'_, Response> {
        match self {
            Self::Handlers(handlers) => Box::pin(async move {
                if head.uri.path() == EMBEDDINGS_PATH {
                    head.headers.insert(header::CONTENT_TYPE, EMBEDDINGS_TYPE);
                }
                match handlers.ask(&head.headers, body).await {
                    Some(answer) => answer,
                    // The process has ended, and so does this one.
                    None => std::future::pending().await,
                }
            }),
            Self::Http(proxy) => Box::pin(forward(proxy, head, body)),
        }
    }

    fn preferences(&self) -> BoxFuture<'_, Preferences> {
        Box::pin(async move {
            match self {
                Self::Http(proxy) => Preferences::of_container(&proxy.execution_parameters().await),
                // The next request waits when a process has answered.
                Self::Handlers(handlers) => Preferences {
                    concurrency: Some(2 * handlers.count() as u32),
                    reads_header: handlers.reads_header,
                    ..Preferences::default()
                },
            }
        })
    }

    fn layout(&self) -> BoxFuture<'_, Option<Value>> {
        Box::pin(async move {
            match self {
                Self::Handlers(handlers) => handlers.layout().await,
                Self::Http(_) => None,
            }
        })
    }

    fn models(&self, path: &str) -> Option<Models> {
        let embeds = matches!(self, Self::Handlers(handlers) if handlers.embeds);
        (embeds && ![CHAT_PATH, COMPLETIONS_PATH].contains(&path)).then(|| Models::one(None, false))
    }

    fn depth(&self) -> usize {
        match self {
            Self::Handlers(handlers) => handlers.depth(),
            Self::Http(_) => 0,
        }
    }
}

/// Passes a request to a server, and its answer back as it arrives.
pub(crate) async fn forward(proxy: &Proxy, mut head: Parts, body: Payload) -> Response {
    let (bytes, body, _share) = match body {
        Payload::Held(held) => (held.bytes.len() as u64, Body::from(held.bytes), Some(held.share)),
        Payload::Streamed(body, bytes) => (bytes, body, None),
    };
    // The body is decompressed, or the answer of another container.
    gateway::drop_hop_headers(&mut head.headers);
    head.headers.remove(header::CONTENT_ENCODING);
    head.headers.insert(header::CONTENT_LENGTH, bytes.into());
    match proxy.send(Request::from_parts(head, body)).await {
        Ok(mut answer) => {
            for own in [FAULT_HEADER, CONTAINER_HEADER] {
                answer.headers_mut().remove(own);
            }
            answer
        }
        Err(error) => {
            // If the program has ended, this process ends before.
            tokio::time::sleep(ENDING).await;
            refuse(StatusCode::BAD_GATEWAY, &format!("the program has not answered: {error}"))
        }
    }
}

/// Runs `cluster exec` until it ends, and says how.
pub(crate) fn run(
    exec: ExecPlan,
    variables: Vec<(&'static str, String)>,
    failed: mpsc::Sender<ServeError>,
) -> impl FnOnce() {
    move || {
        let ended = || {
            if store::broker::is_installed() {
                return run_by_broker(&exec, variables);
            }
            // With a confinement, it sets them itself when it no longer has the rights of the worker.
            let own = exec.confinement.is_none().then_some(&exec.environment);
            let own = own.into_iter().flatten();
            let mut command = Command::new(std::env::current_exe()?);
            command.arg("exec").envs(own).envs(variables).stdin(Stdio::piped());
            // `cluster exec` adds the switches of telemetry.
            command.envs(api::outside::variables(|_| true));
            let (copying, copied) = std::sync::mpsc::channel::<()>();
            let mut out: Box<dyn Write + Send> = Box::new(io::stdout());
            if exec.is_standalone {
                // The standard output is for the answer, and Ctrl-C for this process, which lets requests finish.
                out = Box::new(io::stderr());
                command.stdout(io::stderr()).process_group(0);
            }
            if let Some(label) = exec.label.as_deref() {
                command.stdout(labelled(label, out, copying.clone())?);
                command.stderr(labelled(label, io::stderr(), copying.clone())?);
            }
            let mut child = command.spawn()?;
            drop((command, copying));
            if let Some(mut input) = child.stdin.take() {
                input.write_all(&serde_json::to_vec(&exec)?)?;
            }
            let status = child.wait();
            let _ = copied.recv_timeout(LAST_LINES);
            status.map(|status| status.to_string())
        };
        let text = match ended() {
            Ok(status) => format!("it has ended ({status}); its logs say more"),
            Err(error) => format!("it cannot be started: {error}"),
        };
        // Nobody is there any more if the server has stopped.
        let _ = failed.blocking_send(ServeError::Program(text));
    }
}

/// The same in a confined replica, which has no right to start a program in its own view of the files.
fn run_by_broker(exec: &ExecPlan, variables: Vec<(&'static str, String)>) -> io::Result<String> {
    let (copying, copied) = std::sync::mpsc::channel::<()>();
    let pipes = match exec.label.as_deref() {
        Some(label) => vec![
            labelled(label, io::stdout(), copying.clone())?,
            labelled(label, io::stderr(), copying.clone())?,
        ],
        None => Vec::new(),
    };
    let mut files = Vec::from_iter(pipes.iter().map(AsRawFd::as_raw_fd));
    if files.is_empty() {
        files.extend([io::stdout().as_raw_fd(), io::stderr().as_raw_fd()]);
    }
    files.extend(exec.replica.as_ref().map(|replica| replica.pipe));
    let socket = variables.iter().find(|(name, _)| *name == SOCKET);
    files.extend(socket.and_then(|(_, number)| number.parse::<RawFd>().ok()));
    let variables = variables.into_iter().map(|(name, it)| (name.to_owned(), it)).collect();
    let request = store::broker::Request::Start { exec: Box::new(exec.clone()), variables };
    let started = store::broker::ask(&request, &files)?;
    drop((pipes, copying));
    lock(&BROKERED).extend(started.value.as_u64().map(|id| id as u32));
    let status = started.file.map(io::read_to_string).transpose()?;
    let _ = copied.recv_timeout(LAST_LINES);
    Ok(status.unwrap_or_default())
}

/// A pipe whose lines go to `log` behind a label. `open` is dropped after the last one.
fn labelled(
    label: &str,
    mut log: impl Write + Send + 'static,
    open: impl Send + 'static,
) -> io::Result<io::PipeWriter> {
    let (reader, writer) = io::pipe()?;
    let mut line = format!("[{label}] ").into_bytes();
    std::thread::Builder::new().name("output".into()).spawn(move || {
        let (mut reader, start, _open) = (BufReader::new(reader), line.len(), open);
        while let Ok(1..) = reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
            if !line.ends_with(b"\n") {
                line.push(b'\n');
            }
            // The program must go on, also without a log.
            let _ = log.write_all(&line);
            line.truncate(start);
        }
    })?;
    Ok(writer)
}
