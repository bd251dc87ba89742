//! Controls a Python process that forks a child for each model. `python/cohort/serving/many.py`
//! describes the wire protocol.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream as StdStream;
use std::path::Path;

use api::exec::ExecPlan;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::UnixStream;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::container::ReplicaContext;
use crate::error::ServeError;
use crate::handlers;

/// Tells `handler.py` to start a process for each model.
const MULTI_MODEL_VARIABLE: &str = "COHORT_MANY";
/// The fixed length of a fork request. Any path fits, and the kernel delivers this many bytes in
/// one piece.
const FORK_REQUEST_BYTES: usize = 4_096;

/// The parent of the models' processes.
pub(super) struct ForkServer {
    command_socket: UnixStream,
    pub(super) pid: u32,
    /// The endpoint's environment variables. Built-in models read them from here, because they run
    /// in this process and cannot inherit them from the fork server.
    pub(super) environment: BTreeMap<String, String>,
}

/// A model's process, killed on drop.
pub(super) struct ModelProcess {
    pub(super) pid: u32,
    stop: CancellationToken,
    _stop_on_drop: DropGuard,
    exit_reason: Shared<BoxFuture<'static, String>>,
}

impl ForkServer {
    /// Starts the server, and waits until it has imported the common libraries.
    pub(super) async fn start(
        exec: &ExecPlan,
        environment: BTreeMap<String, String>,
        context: &ReplicaContext,
    ) -> Result<Self, ServeError> {
        // Raise the limit on open files. Each model needs two sockets, and the usual limit is
        // 1,024.
        if let Ok((_, hard_limit)) = getrlimit(Resource::RLIMIT_NOFILE) {
            let _ = setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit);
        }

        let variables = vec![(MULTI_MODEL_VARIABLE, "1".to_owned())];
        let mut command_socket =
            handlers::spawn_handler(exec, 0, variables, &context.failure_sender)
                .map_err(|error| ServeError::Server(format!("cannot start Python: {error}")))?;
        if handlers::send_modules(&mut command_socket).await.is_ok()
            && let Ok(pid) = command_socket.read_u32_le().await
        {
            return Ok(Self { command_socket, pid, environment });
        }

        // The process has exited. The thread that waits for it sends the reason to
        // `failure_sender`, so do not return a less specific error here.
        std::future::pending().await
    }

    /// Starts the process for the model in a folder. Returns the socket for its requests, too.
    pub(super) async fn fork(&self, folder: &Path) -> io::Result<(ModelProcess, UnixStream)> {
        let (request_socket, child_request_socket) = socket_pair()?;
        let (control_socket, child_control_socket) = socket_pair()?;
        let mut fork_request = folder.as_os_str().as_bytes().to_vec();
        fork_request.resize(FORK_REQUEST_BYTES, 0);
        let child_fds = [child_request_socket.as_raw_fd(), child_control_socket.as_raw_fd()];

        let send = || {
            let fork_request = [IoSlice::new(&fork_request)];
            let ancillary_data = [ControlMessage::ScmRights(&child_fds)];
            let flags = MsgFlags::MSG_NOSIGNAL;
            Ok(sendmsg::<()>(
                self.command_socket.as_raw_fd(),
                &fork_request,
                &ancillary_data,
                flags,
                None,
            )?)
        };
        self.command_socket.async_io(Interest::WRITABLE, send).await?;
        drop((child_request_socket, child_control_socket));

        // The control socket carries two lines: the child's process id, and later its exit code.
        let (lines, mut control_socket) = control_socket.into_split();
        let mut lines = BufReader::new(lines).lines();
        let pid = lines.next_line().await?.and_then(|line| line.parse().ok());
        let pid = pid.ok_or_else(|| io::Error::other("the log says why"))?;

        let stop = CancellationToken::new();
        let task_stop = stop.clone();
        let exit_reason = tokio::spawn(async move {
            let line = match task_stop.run_until_cancelled(lines.next_line()).await {
                Some(line) => line,
                None => {
                    // Closing the control socket is the request to kill the child.
                    let _ = control_socket.shutdown().await;
                    lines.next_line().await
                }
            };
            describe_exit(line.ok().flatten().and_then(|line| line.parse().ok()))
        });

        let exit_reason = exit_reason.map(Result::unwrap_or_default).boxed().shared();
        Ok((
            ModelProcess { pid, _stop_on_drop: stop.clone().drop_guard(), stop, exit_reason },
            request_socket,
        ))
    }
}

/// Returns connected sockets for this process and for Python.
fn socket_pair() -> io::Result<(UnixStream, StdStream)> {
    let (parent_socket, child_socket) = StdStream::pair()?;
    parent_socket.set_nonblocking(true)?;
    Ok((UnixStream::from_std(parent_socket)?, child_socket))
}

/// Describes an exit. `code` is an exit code or a negated signal number.
fn describe_exit(code: Option<i32>) -> String {
    match (code, code.and_then(|code| Signal::try_from(-code).ok())) {
        (_, Some(signal)) => format!("its process was terminated ({signal})"),
        (Some(code), None) => format!("its process exited (exit code {code})"),
        (None, None) => "its process exited".to_owned(),
    }
}

impl ModelProcess {
    /// Waits for the process to exit, and describes how it did.
    pub(super) async fn wait_for_exit(&self) -> String {
        self.exit_reason.clone().await
    }

    /// Kills the process, and waits until its memory has been freed.
    pub(super) async fn kill(&self) -> String {
        self.stop.cancel();
        self.wait_for_exit().await
    }
}
