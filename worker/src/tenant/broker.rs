//! The broker of a confined rank or replica: a fork of that process that retains the worker's
//! permissions. The broker opens the parts of the store that the task may use (`store::broker`),
//! and starts a replica's programs.
//!
//! For each request, the confined process sends a new socket and the request's files over the
//! shared socket. It then writes the request as JSON to the new socket. The response is one byte,
//! optionally with a file, followed by JSON.

#![allow(unsafe_code, reason = "a process can only be copied with `fork`")]

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;

use api::config::StoreSection;
use api::exec::ExecPlan;
use api::protocol::session::MAX_MESSAGE_BYTES;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, raise};
use nix::unistd::{ForkResult, dup2_stdin, fork};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use store::broker::{BrokerRequest, BrokerResponse, BrokerServer, TaskPermissions};

use crate::descriptors::{receive, send};
use crate::tasks::process::stdin_from_bytes;

/// The variables that a replica may set to a number. The first holds a file descriptor that the
/// program inherits.
const NUMERIC_VARIABLES: [&str; 2] = ["COHORT_SOCKET", "COHORT_MANY"];

/// The confined process's end of the shared socket.
static BROKER_SOCKET: OnceLock<UnixStream> = OnceLock::new();

/// An errno and its error message.
type WireError = (Option<i32>, String);

/// Defines what a broker may do for its confined process.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BrokerConfig {
    pub(super) store: StoreSection,
    #[serde(rename = "rights")]
    pub(super) permissions: TaskPermissions,
    /// The path of the `cluster` binary.
    #[serde(rename = "program")]
    pub(super) binary_path: PathBuf,
    /// The `cluster exec` plans for a replica's programs.
    pub(super) plans: Vec<ExecPlan>,
}

impl BrokerConfig {
    /// Forks the broker and connects this process to it. The process must be single-threaded.
    pub(super) fn start(&self) -> io::Result<()> {
        let (client_socket, broker_socket) = UnixStream::pair()?;
        // SAFETY: there is no other thread that could hold a lock, and the child exits without
        // returning.
        if let ForkResult::Child = unsafe { fork() }? {
            drop(client_socket);
            let result = self.serve(&broker_socket);
            let result =
                result.inspect_err(|error| eprintln!("error: the broker is exiting: {error}"));
            std::process::exit(result.is_err().into());
        }

        BROKER_SOCKET.get_or_init(|| client_socket);
        store::broker::install(send_request, &self.store.uri);
        api::protocol::tls::set_file_reader(store::broker::read_config_file);
        Ok(())
    }

    /// Serves requests until the confined process exits.
    fn serve(&self, socket: &UnixStream) -> io::Result<()> {
        // Release the inherited control socket, so that the worker notices when the confined
        // process closes it.
        dup2_stdin(File::open("/dev/null")?)?;
        let server = Arc::new(BrokerServer::new(self.store.clone(), self.permissions.clone())?);
        let programs = Arc::new((self.binary_path.clone(), self.plans.clone()));

        while let (1.., files) = receive(socket, &mut [0])? {
            let mut files = files.into_iter();
            let Some(request_socket) = files.next() else { continue };
            let server = Arc::clone(&server);
            let programs = Arc::clone(&programs);
            let handler = move |request| match request {
                BrokerRequest::Start { exec, variables } => {
                    let (binary_path, plans) = &*programs;
                    start_program(binary_path, plans, &exec, variables, files)
                }
                request => server.handle_request(request),
            };
            let stream = UnixStream::from(OwnedFd::from(request_socket));
            // If the thread cannot be spawned, the socket closes and the request fails.
            drop(
                thread::Builder::new()
                    .name("broker".into())
                    .spawn(move || handle_request(&stream, handler)),
            );
        }
        Ok(())
    }
}

fn handle_request(
    mut stream: &UnixStream,
    handler: impl FnOnce(BrokerRequest) -> io::Result<BrokerResponse>,
) -> io::Result<()> {
    let mut request = Vec::new();
    stream.take(MAX_MESSAGE_BYTES as u64).read_to_end(&mut request)?;

    let (result, file): (Result<Value, WireError>, _) =
        match handler(serde_json::from_slice(&request)?) {
            Ok(BrokerResponse { value, file }) => (Ok(value), file),
            Err(error) => (Err((errno_of(&error), error.to_string())), None),
        };

    send(stream, file.as_ref().map(File::as_raw_fd).as_slice())?;
    stream.write_all(&serde_json::to_vec(&result)?)
}

/// Returns an error's errno. Falls back to its kind, which is all that libraries preserve when they
/// add a path.
fn errno_of(error: &io::Error) -> Option<i32> {
    let common_errnos = [Errno::EACCES, Errno::ENOENT, Errno::EEXIST, Errno::ENOSPC, Errno::EDQUOT];
    let has_same_kind = |errno: &Errno| io::Error::from(*errno).kind() == error.kind();
    error
        .raw_os_error()
        .or_else(|| common_errnos.into_iter().find(has_same_kind).map(|it| it as i32))
}

fn send_request(request: &BrokerRequest, files: &[RawFd]) -> io::Result<BrokerResponse> {
    let broker_gone_error =
        || io::Error::new(ErrorKind::BrokenPipe, "the broker of this task does not respond");
    let (mut client_socket, broker_socket) = UnixStream::pair()?;
    send(
        BROKER_SOCKET.get().ok_or_else(broker_gone_error)?,
        &[&[broker_socket.as_raw_fd()][..], files].concat(),
    )
    .inspect_err(die_if_broker_exited)?;
    drop(broker_socket);

    client_socket.write_all(&serde_json::to_vec(request)?)?;
    client_socket.shutdown(Shutdown::Write)?;

    let (1.., mut files) = receive(&client_socket, &mut [0])? else {
        return Err(broker_gone_error());
    };
    let mut response = Vec::new();
    client_socket.read_to_end(&mut response)?;
    match serde_json::from_slice::<Result<Value, WireError>>(&response)? {
        Ok(value) => Ok(BrokerResponse { value, file: files.pop() }),
        Err((errno, message)) => {
            let kind = errno.map(|errno| io::Error::from_raw_os_error(errno).kind());
            Err(io::Error::new(kind.unwrap_or(ErrorKind::Other), message))
        }
    }
}

/// Kills this process if the error on the shared socket means that its broker has exited, for
/// example at the hands of the OOM killer. No broker can be started again, so the process would
/// wait for its store for ever. A killed task, however, is replaced.
fn die_if_broker_exited(error: &io::Error) {
    if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) {
        eprintln!("error: the broker of this task has exited, so the task must be replaced");
        let _ = raise(Signal::SIGKILL);
    }
}

/// Starts `cluster exec` with one of the worker's plans.
///
/// `files` yields stdout and stderr, then the replica's pipe if `requested_plan` has one, then the
/// socket if `variables` includes one.
fn start_program(
    binary_path: &Path,
    plans: &[ExecPlan],
    requested_plan: &ExecPlan,
    variables: Vec<(String, String)>,
    mut files: impl Iterator<Item = File>,
) -> io::Result<BrokerResponse> {
    let unplanned_error = || io::Error::other("the worker has not planned this program");
    let matches_request =
        |plan: &&ExecPlan| plan.label == requested_plan.label && plan.model == requested_plan.model;
    let mut plan = plans.iter().find(matches_request).ok_or_else(unplanned_error)?.clone();

    // A replica may change only these fields. That is safe because they take effect after
    // `cluster exec` has switched to the project's user.
    plan.argv.clone_from(&requested_plan.argv);
    plan.opt_ml.clone_from(&requested_plan.opt_ml);
    plan.replica.clone_from(&requested_plan.replica);

    let mut command = Command::new(binary_path);
    let mut inherited_files = Vec::new();
    let mut next_file = || files.next().ok_or_else(unplanned_error);
    command.arg("exec").stdout(next_file()?).stderr(next_file()?);

    let mut inherit_next_file = || {
        let file = next_file()?;
        let fd = file.as_raw_fd();
        inherited_files.push(file);
        Ok::<_, io::Error>(fd)
    };
    if let Some(replica) = &mut plan.replica {
        replica.pipe = inherit_next_file()?;
    }

    for (name, value) in variables {
        let number = match NUMERIC_VARIABLES
            .iter()
            .position(|allowed_name| *allowed_name == name)
            .ok_or_else(unplanned_error)?
        {
            // Index 0 is `COHORT_SOCKET`.
            0 => inherit_next_file()?,
            _ => value.parse().map_err(|_| unplanned_error())?,
        };
        command.env(name, number.to_string());
    }

    command.envs(api::offline::child_env(|_| true));
    command.stdin(stdin_from_bytes(&serde_json::to_vec(&plan)?)?);

    let clear_cloexec = move || -> io::Result<()> {
        for file in &inherited_files {
            fcntl(file, FcntlArg::F_SETFD(FdFlag::empty()))?;
        }
        Ok(())
    };
    // SAFETY: between `fork` and `exec`, the closure only makes system calls.
    unsafe { command.pre_exec(clear_cloexec) };

    let (status_reader, mut status_writer) = io::pipe()?;
    let (pid_sender, pid_receiver) = mpsc::channel();
    // The program is killed when the thread that spawned it exits, so it needs a dedicated thread.
    thread::Builder::new().name("program".into()).spawn(move || {
        let child = command.spawn();
        drop(command);
        let mut child = match child {
            Ok(child) => child,
            Err(error) => return drop(pid_sender.send(Err(error))),
        };
        drop(pid_sender.send(Ok(child.id())));
        drop(child.wait().and_then(|status| write!(status_writer, "{status}")));
    })?;

    let pid = pid_receiver.recv().map_err(io::Error::other)??;
    Ok(BrokerResponse { value: pid.into(), file: Some(OwnedFd::from(status_reader).into()) })
}
