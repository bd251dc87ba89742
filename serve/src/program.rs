//! Serves a model through user code: either Python handler functions or the user's own HTTP server.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use api::exec::{ExecPlan, ReplicaSettings};
use api::lock;
use api::spec::command::PING_VARIABLE;
use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use futures::future::BoxFuture;
use gateway::{CONTAINER_HEADER, REJECTION_HEADER, reject};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, oneshot};

use crate::container::{BatchPreferences, Container, Payload, ReplicaContext};
use crate::error::ServeError;
use crate::handlers::{HandlerPool, SOCKET_VARIABLE};
use crate::openai::models::ModelList;
use crate::proxy::ContainerClient;
use crate::server::{CHAT_PATH, COMPLETIONS_PATH, EMBEDDINGS_PATH};

/// Sets the number of handler processes, as in SageMaker's containers.
const WORKERS_VARIABLE: &str = "SAGEMAKER_MODEL_SERVER_WORKERS";
/// Marks a request to a handler as an OpenAI embeddings request.
const EMBEDDINGS_TYPE: HeaderValue = HeaderValue::from_static("application/x-openai-embeddings");
/// How long it can take to notice that the process has exited.
const EXIT_DETECTION_DELAY: Duration = Duration::from_secs(2);
/// How long to wait for an exited process's remaining output. Its children can hold the pipe open.
const LOG_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// Longer log lines are split.
const MAX_LINE_BYTES: u64 = 64 << 10;

/// Processes started by the broker, a helper that acts for this sandboxed replica. They are not
/// children of this process, and the broker is invisible to it.
pub(crate) static BROKERED_PIDS: Mutex<Vec<u32>> = Mutex::new(Vec::new());

/// User code that is ready for requests.
pub(crate) enum UserProgram {
    Handlers(HandlerPool),
    Http(ContainerClient),
}

/// Reads a numeric variable from `exec.environment`, or else from this process's environment.
pub(crate) fn numeric_variable(exec: &ExecPlan, name: &str) -> Option<u64> {
    exec.environment.get(name).cloned().or(std::env::var(name).ok())?.parse().ok()
}

/// Returns whether the program serves HTTP itself.
pub(crate) fn is_server(exec: &ExecPlan) -> bool {
    let is_built_in_module = python::hub::is_hub_module(exec.module_name());
    exec.container.is_some() || (!exec.argv.is_empty() && !is_built_in_module)
}

impl UserProgram {
    /// Starts the program through `cluster exec`, the launcher that sets up its environment, and
    /// waits until it is ready.
    pub(crate) async fn start(
        mut exec: ExecPlan,
        context: &ReplicaContext,
    ) -> Result<Self, ServeError> {
        let pipe_error = |error: io::Error| ServeError::Server(format!("a pipe: {error}"));
        let (child_pipe, mut startup_pipe) = pipe::pipe().map_err(pipe_error)?;
        // Clear close-on-exec so that `cluster exec` inherits the pipe.
        fcntl(&child_pipe, FcntlArg::F_SETFD(FdFlag::empty()))
            .map_err(|error| pipe_error(error.into()))?;

        let is_server = is_server(&exec);
        exec.replica = Some(ReplicaSettings { pipe: child_pipe.as_raw_fd(), is_server });

        let timeout_seconds = numeric_variable(&exec, PING_VARIABLE);
        let (port_sender, port) = oneshot::channel();
        // `cluster exec` writes the port to the pipe once it has fetched the model, image and
        // packages. The timeout starts only then.
        let startup_timeout = async {
            let mut message = startup_pipe.read_u16().await;
            while matches!(message, Ok(ReplicaSettings::IMAGE_PROGRESS)) {
                if let Some(progress_sender) = &context.progress_sender {
                    // If the channel is full, a report is pending anyway.
                    let _ = progress_sender.try_send("fetching the image".to_owned());
                }
                message = startup_pipe.read_u16().await;
            }

            let _ = port_sender.send(message);
            match timeout_seconds {
                Some(timeout_seconds) => {
                    tokio::time::sleep(Duration::from_secs(timeout_seconds)).await
                }
                None => std::future::pending().await,
            }
        };

        let mut problem = "the model is still being loaded".to_owned();
        let startup = async {
            if !is_server {
                let workers = numeric_variable(&exec, WORKERS_VARIABLE).unwrap_or(1).max(1);
                return HandlerPool::start(&exec, workers as usize, context)
                    .await
                    .map(Self::Handlers);
            }

            if context.serving.batch_max.is_some() {
                eprintln!("cluster: the program is a server, so --batch-max has no effect on it");
            }
            std::thread::spawn(process_runner(exec, Vec::new(), context.failure_sender.clone()));
            let port = port.await.map_err(io::Error::other).flatten();
            let client = ContainerClient::new(port.map_err(pipe_error)?);
            client.wait_until_healthy(timeout_seconds.is_some(), &mut problem).await;
            Ok(Self::Http(client))
        };

        tokio::select! {
            startup = startup => return startup,
            () = startup_timeout => {}
        }
        Err(ServeError::Unhealthy { seconds: timeout_seconds.unwrap_or_default(), problem })
    }
}

impl Container for UserProgram {
    fn invoke(&self, mut head: Parts, body: Payload) -> BoxFuture<'_, Response> {
        match self {
            Self::Handlers(handlers) => Box::pin(async move {
                if head.uri.path() == EMBEDDINGS_PATH {
                    head.headers.insert(header::CONTENT_TYPE, EMBEDDINGS_TYPE);
                }
                match handlers.invoke(&head.headers, body).await {
                    Some(response) => response,
                    // The handler has exited, so this process is about to exit too.
                    None => std::future::pending().await,
                }
            }),
            Self::Http(client) => Box::pin(forward(client, head, body)),
        }
    }

    fn batch_preferences(&self) -> BoxFuture<'_, BatchPreferences> {
        Box::pin(async move {
            match self {
                Self::Http(client) => BatchPreferences::from_execution_parameters(
                    &client.execution_parameters().await,
                ),
                // Two per process, so that the next request is already queued when one finishes.
                Self::Handlers(handlers) => BatchPreferences {
                    concurrency: Some(2 * handlers.process_count() as u32),
                    reads_header: handlers.reads_header,
                    ..BatchPreferences::default()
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

    fn openai_models(&self, path: &str) -> Option<ModelList> {
        let serves_embeddings =
            matches!(self, Self::Handlers(handlers) if handlers.serves_embeddings);
        // An embedding model lists no context length and no chat support.
        (serves_embeddings && ![CHAT_PATH, COMPLETIONS_PATH].contains(&path))
            .then(|| ModelList::single(None, false))
    }

    fn queue_depth(&self) -> usize {
        match self {
            Self::Handlers(handlers) => handlers.queue_depth(),
            Self::Http(_) => 0,
        }
    }
}

/// Forwards a request to a model server, and streams its response back.
pub(crate) async fn forward(client: &ContainerClient, mut head: Parts, body: Payload) -> Response {
    let (bytes, body, _memory_permit) = match body {
        Payload::Buffered(buffered) => {
            (buffered.bytes.len() as u64, Body::from(buffered.bytes), Some(buffered.permit))
        }
        Payload::Streamed(body, bytes) => (bytes, body, None),
    };

    // The original headers are stale: the body has been decompressed, or comes from another
    // container.
    gateway::drop_hop_headers(&mut head.headers);
    head.headers.remove(header::CONTENT_ENCODING);
    head.headers.insert(header::CONTENT_LENGTH, bytes.into());

    match client.send(Request::from_parts(head, body)).await {
        Ok(mut response) => {
            for reserved_header in [REJECTION_HEADER, CONTAINER_HEADER] {
                response.headers_mut().remove(reserved_header);
            }
            response
        }
        Err(error) => {
            // If the server has exited, this process exits during the sleep and sends no response.
            tokio::time::sleep(EXIT_DETECTION_DELAY).await;
            reject(StatusCode::BAD_GATEWAY, &format!("the program did not respond: {error}"))
        }
    }
}

/// Returns a blocking closure that runs `cluster exec` and reports how it exited.
pub(crate) fn process_runner(
    exec: ExecPlan,
    variables: Vec<(&'static str, String)>,
    failure_sender: mpsc::Sender<ServeError>,
) -> impl FnOnce() {
    move || {
        let run_to_exit = || {
            if store::broker::is_installed() {
                return run_via_broker(&exec, variables);
            }

            // For a sandboxed program, `cluster exec` sets the plan's variables itself, after it
            // has dropped the worker's permissions.
            let plan_variables = exec.confinement.is_none().then_some(&exec.environment);
            let plan_variables = plan_variables.into_iter().flatten();
            let mut command = Command::new(std::env::current_exe()?);
            command.arg("exec").envs(plan_variables).envs(variables).stdin(Stdio::piped());
            // `cluster exec` adds the telemetry variables.
            command.envs(api::offline::child_env(|_| true));

            let (log_guard, logs_drained) = std::sync::mpsc::channel::<()>();
            let mut output: Box<dyn Write + Send> = Box::new(io::stdout());
            if exec.is_standalone {
                // Send the program's output to stderr, because stdout is for the response. Give the
                // program its own process group, so that Ctrl-C reaches only this process, which
                // lets running requests finish.
                output = Box::new(io::stderr());
                command.stdout(io::stderr()).process_group(0);
            }
            if let Some(label) = exec.label.as_deref() {
                command.stdout(prefixed_log_pipe(label, output, log_guard.clone())?);
                command.stderr(prefixed_log_pipe(label, io::stderr(), log_guard.clone())?);
            }

            let mut child = command.spawn()?;
            drop((command, log_guard));
            if let Some(mut input) = child.stdin.take() {
                input.write_all(&serde_json::to_vec(&exec)?)?;
            }

            let status = child.wait();
            let _ = logs_drained.recv_timeout(LOG_DRAIN_TIMEOUT);
            status.map(|status| status.to_string())
        };

        let message = match run_to_exit() {
            Ok(status) => format!("it has ended ({status}); see its logs for details"),
            Err(error) => format!("it cannot be started: {error}"),
        };
        // The receiver is gone if the server has stopped.
        let _ = failure_sender.blocking_send(ServeError::Program(message));
    }
}

/// Asks the broker to start the program, because a sandboxed replica lacks the permission to set up
/// a separate file system view for it.
fn run_via_broker(exec: &ExecPlan, variables: Vec<(&'static str, String)>) -> io::Result<String> {
    let (log_guard, logs_drained) = std::sync::mpsc::channel::<()>();
    let pipes = match exec.label.as_deref() {
        Some(label) => vec![
            prefixed_log_pipe(label, io::stdout(), log_guard.clone())?,
            prefixed_log_pipe(label, io::stderr(), log_guard.clone())?,
        ],
        None => Vec::new(),
    };

    let mut descriptors = Vec::from_iter(pipes.iter().map(AsRawFd::as_raw_fd));
    if descriptors.is_empty() {
        descriptors.extend([io::stdout().as_raw_fd(), io::stderr().as_raw_fd()]);
    }
    descriptors.extend(exec.replica.as_ref().map(|replica| replica.pipe));
    let socket = variables.iter().find(|(name, _)| *name == SOCKET_VARIABLE);
    descriptors.extend(socket.and_then(|(_, descriptor)| descriptor.parse::<RawFd>().ok()));

    let variables = variables.into_iter().map(|(name, it)| (name.to_owned(), it)).collect();
    let request = store::broker::BrokerRequest::Start { exec: Box::new(exec.clone()), variables };
    let reply = store::broker::send_request(&request, &descriptors)?;
    drop((pipes, log_guard));
    lock(&BROKERED_PIDS).extend(reply.value.as_u64().map(|id| id as u32));

    let status = reply.file.map(io::read_to_string).transpose()?;
    let _ = logs_drained.recv_timeout(LOG_DRAIN_TIMEOUT);
    Ok(status.unwrap_or_default())
}

/// Creates a pipe whose lines go to `log`, prefixed with `label`. `guard` is dropped after the last
/// line.
fn prefixed_log_pipe(
    label: &str,
    mut log: impl Write + Send + 'static,
    guard: impl Send + 'static,
) -> io::Result<io::PipeWriter> {
    let (reader, writer) = io::pipe()?;
    let mut line = format!("[{label}] ").into_bytes();

    std::thread::Builder::new().name("output".into()).spawn(move || {
        let mut reader = BufReader::new(reader);
        let prefix_length = line.len();
        let _guard = guard;
        while let Ok(1..) = reader.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line) {
            if !line.ends_with(b"\n") {
                line.push(b'\n');
            }
            // Keep draining even if logging fails, so that the process never blocks.
            let _ = log.write_all(&line);
            line.truncate(prefix_length);
        }
    })?;
    Ok(writer)
}
