//! One Python that starts a copy of itself for each model. `python/cohort/serving/many.py` describes the messages.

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

use crate::container::Around;
use crate::error::ServeError;
use crate::handlers;

/// Tells `handler.py` to start a process for each model.
const MANY_VARIABLE: &str = "COHORT_MANY";
/// The length of an order. A path has at most as many bytes, and the kernel passes them in one piece.
const ORDER_BYTES: usize = 4_096;

/// The parent of the models' processes.
pub(super) struct Forks {
    orders: UnixStream,
    pub(super) id: u32,
    /// The variables of the endpoint. Built-in models have no process that could inherit them.
    pub(super) environment: BTreeMap<String, String>,
}

/// The process of a model. It ends when this is dropped.
pub(super) struct Process {
    pub(super) id: u32,
    stop: CancellationToken,
    _stops: DropGuard,
    end: Shared<BoxFuture<'static, String>>,
}

impl Forks {
    /// Returns when it has imported the usual libraries.
    pub(super) async fn start(
        exec: &ExecPlan,
        environment: BTreeMap<String, String>,
        around: &Around,
    ) -> Result<Self, ServeError> {
        // Each model has two sockets, and the usual limit is 1,024.
        if let Ok((_, most)) = getrlimit(Resource::RLIMIT_NOFILE) {
            let _ = setrlimit(Resource::RLIMIT_NOFILE, most, most);
        }
        let variables = vec![(MANY_VARIABLE, "1".to_owned())];
        let mut orders = handlers::spawn(exec, 0, variables, &around.failed)
            .map_err(|error| ServeError::Server(format!("cannot start Python: {error}")))?;
        if handlers::send_modules(&mut orders).await.is_ok()
            && let Ok(id) = orders.read_u32_le().await
        {
            return Ok(Self { orders, id, environment });
        }
        // Whoever waits for the process knows how it has ended.
        std::future::pending().await
    }

    /// Starts the process for the model in a folder. Returns the socket for its requests, too.
    pub(super) async fn fork(&self, folder: &Path) -> io::Result<(Process, UnixStream)> {
        let ((requests, their_requests), (leash, their_leash)) = (pair()?, pair()?);
        let mut order = folder.as_os_str().as_bytes().to_vec();
        order.resize(ORDER_BYTES, 0);
        let theirs = [their_requests.as_raw_fd(), their_leash.as_raw_fd()];
        let send = || {
            let (order, attached) = ([IoSlice::new(&order)], [ControlMessage::ScmRights(&theirs)]);
            let flags = MsgFlags::MSG_NOSIGNAL;
            Ok(sendmsg::<()>(self.orders.as_raw_fd(), &order, &attached, flags, None)?)
        };
        self.orders.async_io(Interest::WRITABLE, send).await?;
        drop((their_requests, their_leash));
        let (lines, mut leash) = leash.into_split();
        let mut lines = BufReader::new(lines).lines();
        let id = lines.next_line().await?.and_then(|line| line.parse().ok());
        let id = id.ok_or_else(|| io::Error::other("the log says why"))?;
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let end = tokio::spawn(async move {
            let line = match stopped.run_until_cancelled(lines.next_line()).await {
                Some(line) => line,
                None => {
                    let _ = leash.shutdown().await;
                    lines.next_line().await
                }
            };
            describe(line.ok().flatten().and_then(|line| line.parse().ok()))
        });
        let end = end.map(Result::unwrap_or_default).boxed().shared();
        Ok((Process { id, _stops: stop.clone().drop_guard(), stop, end }, requests))
    }
}

/// Our end of a connection, and that for Python.
fn pair() -> io::Result<(UnixStream, StdStream)> {
    let (ours, theirs) = StdStream::pair()?;
    ours.set_nonblocking(true)?;
    Ok((UnixStream::from_std(ours)?, theirs))
}

/// `code`: an exit code, or the negative number of a signal.
fn describe(code: Option<i32>) -> String {
    match (code, code.and_then(|code| Signal::try_from(-code).ok())) {
        (_, Some(signal)) => format!("its process has ended ({signal})"),
        (Some(code), None) => format!("its process has ended (exit code {code})"),
        (None, None) => "its process has ended".to_owned(),
    }
}

impl Process {
    /// Waits for its end, and says how it has ended.
    pub(super) async fn ended(&self) -> String {
        self.end.clone().await
    }

    /// Ends it. Then its memory has returned.
    pub(super) async fn kill(&self) -> String {
        self.stop.cancel();
        self.ended().await
    }
}
