//! The broker of a confined rank or replica: a copy of that process which keeps the rights of the worker. It opens what
//! the task may use of the store (`store::broker`), and starts the programs of a replica.
//!
//! For each request, the process sends a new socket and the request's files through the one that both share. On the new one
//! it writes the request as JSON. The answer is one byte, perhaps with a file, and JSON.

#![allow(unsafe_code, reason = "a process can only be copied with `fork`")]

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;

use api::config::StoreSection;
use api::exec::ExecPlan;
use api::protocol::session::MESSAGE_BYTES_MAX;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::unistd::{ForkResult, dup2_stdin, fork};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use store::broker::{Desk, Reply, Request, Rights};

use crate::descriptors::{receive, send};
use crate::tasks::process::input_of;

/// The variables that a replica may set to a number. The first is that of a file which the program inherits.
const VARIABLES: [&str; 2] = ["COHORT_SOCKET", "COHORT_MANY"];

/// The confined process's end of the shared socket.
static SOCKET: OnceLock<UnixStream> = OnceLock::new();

/// The number of an error, and its text.
type Failure = (Option<i32>, String);

/// What a broker does for its process.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Duties {
    pub(super) store: StoreSection,
    pub(super) rights: Rights,
    /// The file of `cluster`.
    pub(super) program: PathBuf,
    /// The inputs of `cluster exec` for the programs of a replica.
    pub(super) plans: Vec<ExecPlan>,
}

impl Duties {
    /// Starts the broker, and makes this process use it. The process must have no other thread.
    pub(super) fn start(&self) -> io::Result<()> {
        let (ours, theirs) = UnixStream::pair()?;
        // SAFETY: no other thread could hold a lock, and the child ends without returning.
        if let ForkResult::Child = unsafe { fork() }? {
            drop(ours);
            let served = self.serve(&theirs);
            let served = served.inspect_err(|error| eprintln!("error: the broker ends: {error}"));
            std::process::exit(served.is_err().into());
        }
        SOCKET.get_or_init(|| ours);
        store::broker::install(ask, &self.store.uri);
        api::protocol::tls::read_with(store::broker::read_setting);
        Ok(())
    }

    /// Answers until the confined process has ended.
    fn serve(&self, socket: &UnixStream) -> io::Result<()> {
        // The worker must notice when that has closed its control socket.
        dup2_stdin(File::open("/dev/null")?)?;
        let desk = Arc::new(Desk::new(self.store.clone(), self.rights.clone())?);
        let programs = Arc::new((self.program.clone(), self.plans.clone()));
        while let (1.., files) = receive(socket, &mut [0])? {
            let mut files = files.into_iter();
            let Some(first) = files.next() else { continue };
            let (desk, programs) = (Arc::clone(&desk), Arc::clone(&programs));
            let work = move |request| match request {
                Request::Start { exec, variables } => start(&programs, &exec, variables, files),
                request => desk.answer(request),
            };
            let stream = UnixStream::from(OwnedFd::from(first));
            // If there is no thread, the request fails because its socket closes.
            drop(thread::Builder::new().name("broker".into()).spawn(move || answer(&stream, work)));
        }
        Ok(())
    }
}

fn answer(
    mut stream: &UnixStream,
    work: impl FnOnce(Request) -> io::Result<Reply>,
) -> io::Result<()> {
    let mut request = Vec::new();
    stream.take(MESSAGE_BYTES_MAX as u64).read_to_end(&mut request)?;
    let (result, file): (Result<Value, Failure>, _) = match work(serde_json::from_slice(&request)?)
    {
        Ok(Reply { value, file }) => (Ok(value), file),
        Err(error) => (Err((number_of(&error), error.to_string())), None),
    };
    send(stream, file.as_ref().map(File::as_raw_fd).as_slice())?;
    stream.write_all(&serde_json::to_vec(&result)?)
}

/// Libraries add a path to an error, and keep only its kind.
fn number_of(error: &io::Error) -> Option<i32> {
    let known = [Errno::EACCES, Errno::ENOENT, Errno::EEXIST, Errno::ENOSPC, Errno::EDQUOT];
    let is_same = |number: &Errno| io::Error::from(*number).kind() == error.kind();
    error.raw_os_error().or_else(|| known.into_iter().find(is_same).map(|it| it as i32))
}

fn ask(request: &Request, files: &[RawFd]) -> io::Result<Reply> {
    let gone = || io::Error::new(ErrorKind::BrokenPipe, "the broker of this task does not answer");
    let (mut ours, theirs) = UnixStream::pair()?;
    send(SOCKET.get().ok_or_else(gone)?, &[&[theirs.as_raw_fd()][..], files].concat())?;
    drop(theirs);
    ours.write_all(&serde_json::to_vec(request)?)?;
    ours.shutdown(Shutdown::Write)?;
    let (1.., mut files) = receive(&ours, &mut [0])? else { return Err(gone()) };
    let mut answer = Vec::new();
    ours.read_to_end(&mut answer)?;
    match serde_json::from_slice::<Result<Value, Failure>>(&answer)? {
        Ok(value) => Ok(Reply { value, file: files.pop() }),
        Err((number, text)) => {
            let kind = number.map(|number| io::Error::from_raw_os_error(number).kind());
            Err(io::Error::new(kind.unwrap_or(ErrorKind::Other), text))
        }
    }
}

/// Starts `cluster exec` with one of the worker's plans. `files`: its two outputs, the pipe of its replica if `asked` has
/// one, and its socket if the `variables` have one.
fn start(
    (program, plans): &(PathBuf, Vec<ExecPlan>),
    asked: &ExecPlan,
    variables: Vec<(String, String)>,
    mut files: impl Iterator<Item = File>,
) -> io::Result<Reply> {
    let wrong = || io::Error::other("the worker has not planned this program");
    let is_meant = |plan: &&ExecPlan| plan.label == asked.label && plan.model == asked.model;
    let mut plan = plans.iter().find(is_meant).ok_or_else(wrong)?.clone();

    // A replica may change only these fields. Only the project's user acts on them.
    plan.argv.clone_from(&asked.argv);
    plan.opt_ml.clone_from(&asked.opt_ml);
    plan.replica.clone_from(&asked.replica);

    let (mut command, mut inherited) = (Command::new(program), Vec::new());
    let mut next = || files.next().ok_or_else(wrong);
    command.arg("exec").stdout(next()?).stderr(next()?);
    let mut inherit = || {
        let file = next()?;
        let number = file.as_raw_fd();
        inherited.push(file);
        Ok::<_, io::Error>(number)
    };
    if let Some(replica) = &mut plan.replica {
        replica.pipe = inherit()?;
    }
    for (name, value) in variables {
        let number = match VARIABLES.iter().position(|known| *known == name).ok_or_else(wrong)? {
            0 => inherit()?,
            _ => value.parse().map_err(|_| wrong())?,
        };
        command.env(name, number.to_string());
    }
    command.envs(api::outside::variables(|_| true));
    command.stdin(input_of(&serde_json::to_vec(&plan)?)?);
    let pass_on = move || -> io::Result<()> {
        for file in &inherited {
            fcntl(file, FcntlArg::F_SETFD(FdFlag::empty()))?;
        }
        Ok(())
    };
    // SAFETY: between `fork` and `exec`, it only makes system calls.
    unsafe { command.pre_exec(pass_on) };
    let ((ended, mut tell), (started, id)) = (io::pipe()?, mpsc::channel());
    // The program ends with the thread that has started it.
    thread::Builder::new().name("program".into()).spawn(move || {
        let child = command.spawn();
        drop(command);
        let mut child = match child {
            Ok(child) => child,
            Err(error) => return drop(started.send(Err(error))),
        };
        drop(started.send(Ok(child.id())));
        drop(child.wait().and_then(|status| write!(tell, "{status}")));
    })?;
    let id = id.recv().map_err(io::Error::other)??;
    Ok(Reply { value: id.into(), file: Some(OwnedFd::from(ended).into()) })
}
