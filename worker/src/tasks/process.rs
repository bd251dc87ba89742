//! Starts the process of a task and waits for its end.
//!
//! Each task has its own process group. A task that uses the control protocol has one end of a
//! socket pair as its standard input. One thread, which lives as long as the worker, starts all
//! processes: ranks ask the kernel to kill them when the thread that started them ends
//! (`PR_SET_PDEATHSIG`).

use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io::{self, Seek, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, ChildStderr, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, OnceLock};

use api::TaskId;
use api::lock;
use nix::errno::Errno;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use tokio::sync::{mpsc, oneshot};
use tracing::warn;

use crate::host::cgroup::TaskGroup;
use crate::host::procfs::Stat;
use crate::tasks::descendants::Descendants;
use crate::tasks::strays::RankRecord;

/// Starts that can wait for that thread. Each takes about a millisecond.
const START_QUEUE: usize = 64;

/// What to start.
#[derive(Clone)]
pub(crate) struct Launch {
    pub(crate) task: TaskId,
    pub(crate) program: PathBuf,
    pub(crate) arguments: Vec<String>,
    /// The working directory. `None` for that of the worker.
    pub(crate) folder: Option<PathBuf>,
    pub(crate) environment: BTreeMap<String, String>,
    /// Variables of the worker that the process does not inherit.
    pub(crate) without: Vec<&'static str>,
    /// Whether its standard input is a control socket.
    pub(crate) is_controlled: bool,
    /// Otherwise, the content of its standard input.
    pub(crate) input: Vec<u8>,
    /// Its control groups.
    pub(crate) limits: TaskGroup,
    /// Whether all its descendants end with it, also those outside its process group.
    pub(crate) owns_descendants: bool,
}

/// A process that has just been started.
pub(crate) struct Started {
    pub(crate) pid: u32,
    pub(crate) record: RankRecord,
    pub(crate) guard: KillOnDrop,
    /// The worker's end of the control socket.
    pub(crate) control: Option<UnixStream>,
    pub(crate) stdout: ChildStdout,
    pub(crate) stderr: ChildStderr,
    /// Its exit status, sent when the other processes of its group have been killed, too.
    pub(crate) ended: oneshot::Receiver<ExitStatus>,
    /// Sent after that, when its other descendants have ended.
    pub(crate) descendants_killed: oneshot::Receiver<()>,
}

type Request = (Launch, oneshot::Sender<io::Result<Started>>);

/// Gives requests to the thread that starts processes. The thread ends when the last clone of this
/// is dropped.
#[derive(Clone)]
pub(crate) struct Spawner {
    requests: mpsc::Sender<Request>,
}

impl Spawner {
    pub(crate) fn start() -> io::Result<Self> {
        let (requests, mut inbox) = mpsc::channel::<Request>(START_QUEUE);
        std::thread::Builder::new().name("worker-spawn".into()).spawn(move || {
            while let Some((launch, reply)) = inbox.blocking_recv() {
                // If nobody waits for the process any more, it is dropped here, which kills it.
                drop(reply.send(start(&launch)));
            }
        })?;
        Ok(Self { requests })
    }

    pub(crate) async fn spawn(&self, launch: Launch) -> io::Result<Started> {
        let (reply, started) = oneshot::channel();
        let gone = || io::Error::other("the thread that starts processes has ended");
        self.requests.send((launch, reply)).await.map_err(|_| gone())?;
        started.await.map_err(|_| gone())?
    }
}

fn start(launch: &Launch) -> io::Result<Started> {
    let (control, input) = if launch.is_controlled {
        let (control, theirs) = UnixStream::pair()?;
        control.set_nonblocking(true)?;
        (Some(control), Stdio::from(OwnedFd::from(theirs)))
    } else {
        (None, input_of(&launch.input)?)
    };
    let mut command = Command::new(&launch.program);
    command
        .args(&launch.arguments)
        .stdin(input)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0);
    if let Some(folder) = &launch.folder {
        command.current_dir(folder);
    }
    for name in &launch.without {
        command.env_remove(name);
    }
    let has =
        |name: &str| launch.environment.contains_key(name) || std::env::var_os(name).is_some();
    command.envs(&launch.environment).envs(api::outside::variables(has));
    launch.limits.enclose(&mut command)?;
    let descendants = match launch.owns_descendants {
        true => Descendants::track(&mut command, &launch.environment)?,
        false => Descendants::default(),
    };
    let mut child = command.spawn().map_err(|error| {
        io::Error::new(error.kind(), format!("{}: {error}", launch.program.display()))
    })?;
    // This closes the worker's copy of the other end of the socket. The worker would not notice the
    // end of the stream while it is open.
    drop(command);
    let pipes = child.stdout.take().zip(child.stderr.take());
    let (stdout, stderr) = pipes.ok_or_else(|| io::Error::other("the child has no pipes"))?;
    let pid = child.id();
    let group = Group { descendants: descendants.clone(), ..Group::new(pid) };
    // These must happen before the thread below waits for the process, because its id may be used
    // again afterwards.
    let record = RankRecord::of(&launch.task, pid, descendants);
    let admitted = launch.limits.admit(pid);
    let (sender, ended) = oneshot::channel();
    let (report_killed, descendants_killed) = oneshot::channel();
    let waited = group.clone();
    std::thread::Builder::new()
        .name(format!("wait-{pid}"))
        .spawn(move || {
            // It does not matter if nobody waits for the status.
            let _ = sender.send(waited.wait(child));
            waited.descendants.kill();
            let _ = report_killed.send(());
            // As the first process of a container, the worker inherits what the task has left, such as its broker.
            let left = || waitid(Id::PGid(Pid::from_raw(pid.cast_signed())), WaitPidFlag::WEXITED);
            while std::process::id() == 1 && left().is_ok() {}
        })
        .inspect_err(|_| group.kill())?;
    let record = admitted.and(record).inspect_err(|_| group.kill())?;
    Ok(Started {
        pid,
        record,
        guard: KillOnDrop(group),
        control,
        stdout,
        stderr,
        ended,
        descendants_killed,
    })
}

/// A standard input from which a process can read some bytes.
pub(crate) fn input_of(text: &[u8]) -> io::Result<Stdio> {
    if text.is_empty() {
        return Ok(Stdio::null());
    }
    // In memory, because it may contain secrets, and without a limit, as a pipe has.
    let mut file = File::from(memfd_create("input", MFdFlags::MFD_CLOEXEC)?);
    file.set_permissions(Permissions::from_mode(0o600))?;
    file.write_all(text)?;
    file.rewind()?;
    Ok(file.into())
}

/// A task's process group.
#[derive(Clone)]
pub(crate) struct Group {
    /// `None` when the process has ended and its id may be used again.
    pid: Arc<Mutex<Option<Pid>>>,
    /// The leader of the group that it stands in for, and its `start_ticks`.
    followed: Arc<OnceLock<(Pid, u64)>>,
    /// All processes of the task, also those that have left the group.
    pub(crate) descendants: Descendants,
}

impl Group {
    fn new(pid: u32) -> Self {
        let pid = i32::try_from(pid).ok().map(Pid::from_raw);
        Self {
            pid: Arc::new(Mutex::new(pid)),
            followed: Arc::default(),
            descendants: Descendants::default(),
        }
    }

    /// Sends SIGKILL to all processes, unless the first one has ended.
    pub(crate) fn kill(&self) {
        self.signal(&lock(&self.pid), Signal::SIGKILL);
    }

    /// Sends SIGTERM to all processes, unless the first one has ended.
    pub(crate) fn terminate(&self) {
        self.signal(&lock(&self.pid), Signal::SIGTERM);
    }

    /// Sends SIGSTOP to all processes, unless the first one has ended.
    pub(crate) fn suspend(&self) {
        self.signal(&lock(&self.pid), Signal::SIGSTOP);
    }

    /// The first process moves to another group, which gets the signals from now on.
    pub(crate) fn follow(&self, group: u32, start_ticks: u64) {
        self.followed.get_or_init(|| (Pid::from_raw(group.cast_signed()), start_ticks));
    }

    /// `first`: the locked id.
    fn signal(&self, first: &Option<Pid>, signal: Signal) {
        let Some(first) = *first else { return };
        let Some(&(group, start_ticks)) = self.followed.get() else {
            return signal_group(first, signal);
        };
        // Its leader is no child of the worker, so another process may have its id by now.
        let is_same = match Stat::of(group.as_raw()) {
            Some(leader) => leader.start_ticks == start_ticks,
            None => Stat::of(first.as_raw()).is_some_and(|own| own.group == group.as_raw()),
        };
        if is_same {
            signal_group(group, signal);
        }
        if signal == Signal::SIGKILL {
            // It may not have moved yet.
            signal_group(first, signal);
        }
    }

    /// Waits for the end of the first process, and then kills the others. Only afterwards the
    /// kernel may use the id of the group again.
    fn wait(&self, mut child: Child) -> ExitStatus {
        let pid = Pid::from_raw(child.id().cast_signed());
        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        while waitid(Id::Pid(pid), flags) == Err(Errno::EINTR) {}
        let mut held = lock(&self.pid);
        self.signal(&held, Signal::SIGKILL);
        let status = child.wait();
        *held = None;
        status.unwrap_or_else(|error| {
            // Something else in this process has waited for it.
            warn!(?pid, %error, "the exit status of a task is unknown");
            ExitStatus::from_raw(Signal::SIGKILL as i32)
        })
    }
}

fn signal_group(pid: Pid, signal: Signal) {
    match killpg(pid, signal) {
        Ok(()) | Err(Errno::ESRCH) => {}
        Err(errno) => warn!(%pid, %errno, "cannot send a signal to the processes of a task"),
    }
}

/// Kills the group when dropped.
pub(crate) struct KillOnDrop(pub(crate) Group);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_followed_group_gets_no_signal_if_its_id_is_used_again() {
        let sleeper = || Command::new("sleep").arg("600").process_group(0).spawn().expect("starts");
        for (earlier, expected) in [(0, Signal::SIGKILL), (1, Signal::SIGTERM)] {
            let (first, mut other) = (sleeper(), sleeper());
            let start_ticks = Stat::of(other.id().cast_signed()).expect("runs").start_ticks;
            let group = Group::new(first.id());
            group.follow(other.id(), start_ticks - earlier);
            group.kill();
            assert_eq!(group.wait(first).signal(), Some(Signal::SIGKILL as i32));
            Group::new(other.id()).terminate();
            assert_eq!(other.wait().expect("ends").signal(), Some(expected as i32));
        }
    }
}
