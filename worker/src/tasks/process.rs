//! Spawns a task's process and waits for it to exit.
//!
//! Each task has its own process group. A task that uses the control protocol gets one end of a
//! socket pair as its standard input. All processes are spawned from a single thread that lives as
//! long as the worker, because ranks ask the kernel to kill them when their spawning thread exits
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
use crate::host::procfs::ProcessStat;
use crate::tasks::descendants::DescendantTracker;
use crate::tasks::strays::RankRecord;

/// Requests that can wait for the spawner thread. Each takes about a millisecond.
const SPAWN_QUEUE_CAPACITY: usize = 64;

/// Describes a process to spawn.
#[derive(Clone)]
pub(crate) struct LaunchSpec {
    pub(crate) task: TaskId,
    pub(crate) program: PathBuf,
    pub(crate) arguments: Vec<String>,
    /// The working directory. If `None`, the worker's is inherited.
    pub(crate) folder: Option<PathBuf>,
    pub(crate) environment: BTreeMap<String, String>,
    /// Variables of the worker that the process does not inherit.
    pub(crate) removed_variables: Vec<&'static str>,
    /// Whether its standard input is a control socket.
    pub(crate) has_control_socket: bool,
    /// The contents of standard input, if there is no control socket.
    pub(crate) input: Vec<u8>,
    /// The cgroups that limit the process.
    pub(crate) cgroup: TaskGroup,
    /// Whether to kill all descendants on exit, even those outside the process group.
    pub(crate) owns_descendants: bool,
}

/// A process that has just been started.
pub(crate) struct SpawnedProcess {
    pub(crate) pid: u32,
    pub(crate) record: RankRecord,
    pub(crate) guard: KillOnDrop,
    /// The worker's end of the control socket.
    pub(crate) control: Option<UnixStream>,
    pub(crate) stdout: ChildStdout,
    pub(crate) stderr: ChildStderr,
    /// Receives the exit status once the rest of the process group has been killed.
    pub(crate) exit_status: oneshot::Receiver<ExitStatus>,
    /// Fires afterwards, once the remaining descendants have exited.
    pub(crate) descendants_killed: oneshot::Receiver<()>,
}

type SpawnRequest = (LaunchSpec, oneshot::Sender<io::Result<SpawnedProcess>>);

/// A handle to the spawner thread, which exits when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Spawner {
    requests: mpsc::Sender<SpawnRequest>,
}

impl Spawner {
    pub(crate) fn start() -> io::Result<Self> {
        let (requests, mut inbox) = mpsc::channel::<SpawnRequest>(SPAWN_QUEUE_CAPACITY);
        std::thread::Builder::new().name("worker-spawn".into()).spawn(move || {
            while let Some((launch, reply)) = inbox.blocking_recv() {
                // If nobody waits for the process any more, it is dropped here, which kills it.
                drop(reply.send(spawn_process(&launch)));
            }
        })?;
        Ok(Self { requests })
    }

    pub(crate) async fn spawn(&self, launch: LaunchSpec) -> io::Result<SpawnedProcess> {
        let (reply, response) = oneshot::channel();
        let spawner_gone = || io::Error::other("the thread that starts processes has exited");
        self.requests.send((launch, reply)).await.map_err(|_| spawner_gone())?;
        response.await.map_err(|_| spawner_gone())?
    }
}

fn spawn_process(launch: &LaunchSpec) -> io::Result<SpawnedProcess> {
    let (control, input) = if launch.has_control_socket {
        let (control, child_socket) = UnixStream::pair()?;
        control.set_nonblocking(true)?;
        (Some(control), Stdio::from(OwnedFd::from(child_socket)))
    } else {
        (None, stdin_from_bytes(&launch.input)?)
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

    for name in &launch.removed_variables {
        command.env_remove(name);
    }
    let is_set =
        |name: &str| launch.environment.contains_key(name) || std::env::var_os(name).is_some();
    command.envs(&launch.environment).envs(api::offline::child_env(is_set));

    launch.cgroup.confine_command(&mut command)?;
    let descendants = match launch.owns_descendants {
        true => DescendantTracker::track(&mut command, &launch.environment)?,
        false => DescendantTracker::default(),
    };

    let mut child = command.spawn().map_err(|error| {
        io::Error::new(error.kind(), format!("{}: {error}", launch.program.display()))
    })?;
    // Close the worker's copy of the child's socket, which would otherwise prevent end of stream.
    drop(command);
    let pipes = child.stdout.take().zip(child.stderr.take());
    let (stdout, stderr) = pipes.ok_or_else(|| io::Error::other("the child has no pipes"))?;

    let pid = child.id();
    let group = ProcessGroup { descendants: descendants.clone(), ..ProcessGroup::new(pid) };
    // Do this before the thread below reaps the process, after which its PID may be reused.
    let record = RankRecord::for_child(&launch.task, pid, descendants);
    let cgroup_result = launch.cgroup.add_process_tree(pid);

    let (sender, exit_status) = oneshot::channel();
    let (report_killed, descendants_killed) = oneshot::channel();
    let waiter_group = group.clone();
    std::thread::Builder::new()
        .name(format!("wait-{pid}"))
        .spawn(move || {
            // The receiver may have been dropped.
            let _ = sender.send(waiter_group.wait(child));
            waiter_group.descendants.kill();
            let _ = report_killed.send(());

            // As PID 1 in a container, the worker inherits the task's orphaned processes and must
            // reap them.
            let reap_orphan =
                || waitid(Id::PGid(Pid::from_raw(pid.cast_signed())), WaitPidFlag::WEXITED);
            while std::process::id() == 1 && reap_orphan().is_ok() {}
        })
        .inspect_err(|_| group.kill())?;

    let record = cgroup_result.and(record).inspect_err(|_| group.kill())?;
    Ok(SpawnedProcess {
        pid,
        record,
        guard: KillOnDrop(group),
        control,
        stdout,
        stderr,
        exit_status,
        descendants_killed,
    })
}

/// Returns a standard input that yields `bytes`.
pub(crate) fn stdin_from_bytes(bytes: &[u8]) -> io::Result<Stdio> {
    if bytes.is_empty() {
        return Ok(Stdio::null());
    }

    // Use a memfd: the data may contain secrets, and a pipe would limit its size.
    let mut file = File::from(memfd_create("input", MFdFlags::MFD_CLOEXEC)?);
    file.set_permissions(Permissions::from_mode(0o600))?;
    file.write_all(bytes)?;
    file.rewind()?;
    Ok(file.into())
}

/// A task's process group.
#[derive(Clone)]
pub(crate) struct ProcessGroup {
    /// `None` once the process has been reaped and its PID may be reused.
    pid: Arc<Mutex<Option<Pid>>>,
    /// The group that the main process moved to, as its leader's PID and `start_ticks`.
    redirect_target: Arc<OnceLock<(Pid, u64)>>,
    /// All processes of the task, also those that have left the group.
    pub(crate) descendants: DescendantTracker,
}

impl ProcessGroup {
    fn new(pid: u32) -> Self {
        let pid = i32::try_from(pid).ok().map(Pid::from_raw);
        Self {
            pid: Arc::new(Mutex::new(pid)),
            redirect_target: Arc::default(),
            descendants: DescendantTracker::default(),
        }
    }

    /// Sends SIGKILL to the group, unless the main process has exited.
    pub(crate) fn kill(&self) {
        self.signal(&lock(&self.pid), Signal::SIGKILL);
    }

    /// Sends SIGTERM to the group, unless the main process has exited.
    pub(crate) fn terminate(&self) {
        self.signal(&lock(&self.pid), Signal::SIGTERM);
    }

    /// Sends SIGSTOP to the group, unless the main process has exited.
    pub(crate) fn suspend(&self) {
        self.signal(&lock(&self.pid), Signal::SIGSTOP);
    }

    /// Directs future signals to `group`, which the main process is moving to.
    pub(crate) fn redirect_signals_to(&self, group: u32, start_ticks: u64) {
        self.redirect_target.get_or_init(|| (Pid::from_raw(group.cast_signed()), start_ticks));
    }

    /// Signals the group. The caller must hold the lock on `main_pid`.
    fn signal(&self, main_pid: &Option<Pid>, signal: Signal) {
        let Some(main_pid) = *main_pid else { return };
        let Some(&(group, start_ticks)) = self.redirect_target.get() else {
            return signal_group(main_pid, signal);
        };

        // The followed group's leader is not the worker's child, so its PID may have been reused.
        let is_same_group = match ProcessStat::read(group.as_raw()) {
            Some(leader) => leader.start_ticks == start_ticks,
            None => ProcessStat::read(main_pid.as_raw())
                .is_some_and(|stat| stat.group == group.as_raw()),
        };
        if is_same_group {
            signal_group(group, signal);
        }

        if signal == Signal::SIGKILL {
            // The main process may not have moved yet.
            signal_group(main_pid, signal);
        }
    }

    /// Waits for the main process to exit, and kills the rest of the group before reaping it, so
    /// that the group ID cannot be reused in between.
    fn wait(&self, mut child: Child) -> ExitStatus {
        let pid = Pid::from_raw(child.id().cast_signed());
        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        while waitid(Id::Pid(pid), flags) == Err(Errno::EINTR) {}

        let mut pid_guard = lock(&self.pid);
        self.signal(&pid_guard, Signal::SIGKILL);
        let status = child.wait();
        *pid_guard = None;

        status.unwrap_or_else(|error| {
            // Something else in this process has reaped the child.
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
pub(crate) struct KillOnDrop(pub(crate) ProcessGroup);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_target_is_not_signalled_after_pid_reuse() {
        let sleeper = || Command::new("sleep").arg("600").process_group(0).spawn().expect("starts");
        // An offset of 1 simulates PID reuse. `other` then survives the kill, and dies from the
        // later SIGTERM.
        for (ticks_offset, expected) in [(0, Signal::SIGKILL), (1, Signal::SIGTERM)] {
            let main_child = sleeper();
            let mut other = sleeper();
            let start_ticks =
                ProcessStat::read(other.id().cast_signed()).expect("runs").start_ticks;
            let group = ProcessGroup::new(main_child.id());
            group.redirect_signals_to(other.id(), start_ticks - ticks_offset);

            group.kill();
            assert_eq!(group.wait(main_child).signal(), Some(Signal::SIGKILL as i32));
            ProcessGroup::new(other.id()).terminate();
            assert_eq!(other.wait().expect("ends").signal(), Some(expected as i32));
        }
    }
}
