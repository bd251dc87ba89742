//! Warm restarts: forks a Python program from a *fork server* that has already imported its libraries
//! (`python/cohort/warm`).
//!
//! Every process starts normally, and its `sitecustomize` connects to the worker and sends these lines:
//!
//! ```text
//! start PROGRAM  the response is `cold [REASON]`, or `fork ADDRESS PID SECRET MODE` naming a fork server
//! warm PID       after `fork`: this fork is now the program; the response is `go`
//! stale          after `fork`: the server does not match this process, which starts cold
//! record PROGRAM LAUNCH IMPORTS PYTHON   how a cold process was started, and its imports so far
//! ban PROGRAM HEX                        an import that must not be preloaded
//! ```
//!
//! `PROGRAM` is a number that tells a command's Python programs apart, such as torchrun and its
//! script. Each has its own server.
//!
//! After `warm`, the original process is only a proxy that mirrors the fork's exit. In the mode
//! `join`, it joins the fork's process group, which the worker signals from then on. In the mode
//! `relay`, it stays where its parent expects it, and forwards signals.

mod server;
mod standby;

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::random::random_hex;
use api::spec::command::COLD_VARIABLE;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::server::ForkServers;
use self::server::{ProgramId, ServerEndpoint, ServerLaunchSpec, ServerLease};
pub(crate) use self::standby::StandbyRole;
use crate::exec::ExecPlan;
use crate::exec::warm::{SERVER_VARIABLE, STANDBY_MODE, WARM_VARIABLE};
use crate::host::cgroup::TaskGroup;
use crate::host::procfs::{AdoptedChild, ProcessStat, descendants};
use crate::tasks::process::{LaunchSpec, SpawnedProcess, Spawner};
use crate::tasks::run_folder::RunFolders;
use crate::tasks::strays::RankRecord;

/// Lines can be long, because a `record` message includes the process's environment.
const MAX_LINE_BYTES: u64 = 1 << 20;
/// How long a process may take to fetch its data and be forked. Its output is not read during this
/// time.
const FORK_TIMEOUT: Duration = Duration::from_secs(30);
/// How often to check whether the process exited before forking.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Keeps the task that serves a process's warm-start messages alive.
pub(crate) type ListenerGuard = Option<AbortOnDropHandle<()>>;

/// A fork whose proxy is waiting for `go`. Without that line, the proxy starts cold.
struct PendingFork {
    proxy: PeerConnection,
    pid: u32,
    start_ticks: u64,
}

/// Starts a task's process, warm if possible. A standby calls `report_ready` once its fork
/// servers have finished their imports.
pub(crate) async fn spawn(
    spawner: &Spawner,
    servers: &ForkServers,
    folders: &RunFolders,
    mut launch: LaunchSpec,
    role: StandbyRole,
    report_ready: impl FnOnce() + Send + 'static,
    kill_request: watch::Receiver<Option<String>>,
) -> io::Result<(SpawnedProcess, ListenerGuard)> {
    let mut offer = offer_warm_start(&mut launch);
    let is_standby = role == StandbyRole::Standby;
    if is_standby {
        let plan = serde_json::from_slice(&launch.input)?;
        // A standby must not contact the running processes.
        let mut plan = ExecPlan { mpi: None, network: None, ..plan };
        set_variable(&mut launch, &mut plan, WARM_VARIABLE, STANDBY_MODE.into());
        offer = offer.map(|(listener, _)| (listener, plan));
    }
    let Some((listener, mut plan)) = offer else {
        return Ok((spawner.spawn(launch).await?, None));
    };

    let task = launch.task.clone();
    let cgroup = launch.cgroup.clone();
    let folder = folders.folder_for_overlays(&task.workload).join("warm");
    let launch_spec = ServerLaunchSpec::new(spawner.clone(), &launch, plan.clone(), folder);
    let lease = Arc::new(servers.acquire(&task, launch_spec));
    if has_own_mounts(&plan) {
        set_variable(&mut launch, &mut plan, SERVER_VARIABLE, lease.running_server());
    }

    let mut process = spawner.spawn(launch).await?;
    // Other commands may print a lot before Python starts, so their output must be read meanwhile.
    let starts_python_at_once = !is_standby && !has_own_mounts(&plan) && runs_python(&plan.argv);
    if starts_python_at_once
        && lease.has_ready_server()
        && let Some(mut fork) = wait_for_fork(&listener, process.pid, &lease, kill_request).await
        && let Ok(record) =
            RankRecord::for_child(&task, fork.pid, process.guard.0.descendants.clone())
    {
        adopt_fork(&mut process, fork.pid, fork.start_ticks, record, &cgroup)?;
        // A failed write means that the process has exited, and its task finishes normally.
        let _ = fork.proxy.send_line("go").await;
    }

    let main_pid = process.pid;
    let store = folders.stores.for_task(&task);
    let listener_task = tokio::spawn(async move {
        tokio::select! {
            () = serve_processes(listener, main_pid, &lease, cgroup) => {}
            never = role.run(&store, &lease, report_ready) => match never {},
        }
    });
    Ok((process, Some(AbortOnDropHandle::new(listener_task))))
}

/// Waits until the task's main process has been forked. Returns `None` if it starts cold.
async fn wait_for_fork(
    listener: &UnixListener,
    pid: u32,
    lease: &ServerLease,
    mut kill_request: watch::Receiver<Option<String>>,
) -> Option<PendingFork> {
    let fork = async {
        let mut peer = PeerConnection::accept(listener, |peer| peer == pid).await.ok()?;
        let (_, program) = peer.read_message().await.ok()?;
        request_fork(peer, &program, "join", lease).await
    };
    let process_exit = async {
        while ProcessStat::read(pid.cast_signed()).is_some_and(|stat| stat.is_alive()) {
            sleep(EXIT_POLL_INTERVAL).await;
        }
    };

    tokio::select! {
        fork = timeout(FORK_TIMEOUT, fork) => fork.ok().flatten(),
        () = process_exit => None,
        _ = async { kill_request.wait_for(Option::is_some).await.is_ok() } => None,
    }
}

/// Gives a user program the address for requesting a warm start, or the reason why it must start
/// cold.
fn offer_warm_start(launch: &mut LaunchSpec) -> Option<(UnixListener, ExecPlan)> {
    let mut plan: ExecPlan = serde_json::from_slice(&launch.input).ok()?;
    let environments = [&launch.environment, &plan.environment];
    let is_disabled =
        environments.iter().filter_map(|it| it.get(COLD_VARIABLE)).any(|it| it != "0");
    if is_disabled || plan.module.is_some() || plan.model.is_some() || plan.has_engine {
        return None;
    }

    if let Some(reason) = cold_start_reason(&plan) {
        // Generation 1 is the first start, which is always cold and needs no explanation.
        if launch.task.generation.0 > 1 {
            set_variable(launch, &mut plan, WARM_VARIABLE, format!("cold {reason}"));
        }
        return None;
    }

    let (listener, address) = bind_abstract_socket().ok()?;
    set_variable(launch, &mut plan, WARM_VARIABLE, format!("ask {address} {}", std::process::id()));
    Some((listener, plan))
}

/// Returns the reason why a fork cannot replace this command's processes, if any.
fn cold_start_reason(plan: &ExecPlan) -> Option<&'static str> {
    // Images and SageMaker's toolkits reach the script through entry points of their own.
    let may_run_python =
        has_own_mounts(plan) || runs_python(&plan.argv) || runs_torchrun(&plan.argv);

    if plan.container.is_some() && plan.python.is_some() {
        Some("each start installs its requirements in the image")
    } else if plan.opt_ml.as_ref().is_some_and(|opt_ml| opt_ml.processing.is_some()) {
        Some("it is a processing job")
    } else if plan.network.is_some() {
        Some("each start has its own network")
    } else if !plan.streaming.channels.is_empty() || plan.streaming.server.is_some() {
        Some("each start has its own mount of the streamed data")
    } else if plan.working_overlay.is_some() {
        Some("each start has its own working folder; --shared-folder allows a warm start")
    } else if !may_run_python || plan.mpi.is_some() || plan.notebook.is_some() {
        Some("the command is not `python SCRIPT`, `python -m MODULE` or `torchrun`")
    } else {
        None
    }
}

/// Returns whether each process mounts an image or an `/opt/ml` of its own.
fn has_own_mounts(plan: &ExecPlan) -> bool {
    plan.container.is_some() || plan.opt_ml.is_some()
}

fn runs_torchrun(argv: &[String]) -> bool {
    argv.first().is_some_and(|path| path.rsplit('/').next() == Some("torchrun"))
}

/// Returns whether `argv` starts a Python interpreter that loads `sitecustomize` and runs the
/// program itself or through torchrun.
fn runs_python(argv: &[String]) -> bool {
    let mut args = argv.iter().map(String::as_str);
    let version_suffix =
        args.next().and_then(|path| path.rsplit('/').next()?.strip_prefix("python"));
    if !version_suffix
        .is_some_and(|version| version.chars().all(|it| it.is_ascii_digit() || it == '.'))
    {
        return false;
    }

    while let Some(arg) = args.next() {
        let Some(options) = arg.strip_prefix('-') else { return true };
        // Skip Python's harmless flags without a value. `-W` and `-X` take a value.
        match options.trim_start_matches(|it| "bBOPqsu".contains(it)).split_at_checked(1) {
            None if !options.is_empty() => {}
            Some(("W" | "X", "")) => _ = args.next(),
            Some(("W" | "X", _)) => {}
            Some(("m", module)) => {
                let module = if module.is_empty() { args.next() } else { Some(module) };
                let launchers = ["accelerate.", "deepspeed."];
                return module
                    .is_some_and(|it| !launchers.iter().any(|prefix| it.starts_with(prefix)));
            }
            _ => return false,
        }
    }
    false
}

/// Sets a variable for `cluster exec` and for the program.
fn set_variable(launch: &mut LaunchSpec, plan: &mut ExecPlan, name: &str, value: String) {
    if let Some(container) = &mut plan.container {
        container.environment.insert(name.into(), value.clone());
    }
    match plan.confinement {
        Some(_) => plan.environment.insert(name.into(), value),
        None => launch.environment.insert(name.into(), value),
    };

    // Cannot fail, because all keys are strings.
    launch.input = serde_json::to_vec(plan).unwrap_or_default();
}

/// Responds to `start`: directs the process to its fork server, or tells it to start cold.
async fn request_fork(
    mut peer: PeerConnection,
    program: &str,
    mode: &str,
    lease: &ServerLease,
) -> Option<PendingFork> {
    let program: ProgramId = program.parse().ok()?;
    let endpoint = match lease.ready_endpoint(program) {
        Ok(endpoint) => endpoint,
        Err(reason) => {
            peer.send_line(&format!("cold {reason}")).await.ok()?;
            return None;
        }
    };

    let ServerEndpoint { address, pid: server_pid, secret, .. } = &endpoint;
    peer.send_line(&format!("fork {address} {server_pid} {secret} {mode}")).await.ok()?;
    let (command, payload) = peer.read_message().await.ok()?;
    if command == "stale" {
        lease.invalidate(program, &endpoint);
    }

    // The worker will signal this process group, so verify that it came from the server. The server
    // forks twice, so the program must be its grandchild.
    let pid: u32 = payload.parse().ok()?;
    let fork_stat =
        ProcessStat::read(pid.cast_signed()).filter(|stat| stat.group == pid.cast_signed())?;
    let parent_stat = ProcessStat::read(fork_stat.parent)
        .filter(|stat| stat.parent == server_pid.cast_signed())?;
    let is_server = ProcessStat::read(parent_stat.parent)?.start_ticks == endpoint.start_ticks;
    is_server.then_some(PendingFork { proxy: peer, pid, start_ticks: fork_stat.start_ticks })
}

/// Makes the fork the process that the worker limits, monitors and signals.
fn adopt_fork(
    process: &mut SpawnedProcess,
    pid: u32,
    start_ticks: u64,
    record: RankRecord,
    cgroup: &TaskGroup,
) -> io::Result<()> {
    cgroup.add_process_tree(pid)?;
    let process_group = &process.guard.0;
    process_group.redirect_signals_to(pid, start_ticks);
    process.pid = pid;
    process.record = record;
    Ok(())
}

/// Handles messages from a task's running processes, which reconnect for each line.
async fn serve_processes(
    listener: UnixListener,
    main_pid: u32,
    lease: &Arc<ServerLease>,
    cgroup: TaskGroup,
) {
    let is_in_task = |pid: u32| {
        pid == main_pid
            || descendants(main_pid.cast_signed()).iter().any(|it| it.0 == pid.cast_signed())
    };
    let mut starts = JoinSet::new();

    while let Ok(mut peer) = PeerConnection::accept(&listener, is_in_task).await {
        while starts.try_join_next().is_some() {}

        let message = timeout(FORK_TIMEOUT, peer.read_message()).await;
        let Ok(Ok((command, payload))) = message else { continue };
        match command.as_str() {
            "start" => {
                starts.spawn(start_behind_relay(peer, payload, Arc::clone(lease), cgroup.clone()));
            }
            "record" => lease.record(Some(peer.pid), &payload),
            "ban" => lease.ban(&payload),
            _ => {}
        }
    }
}

/// Starts a fork in the mode `relay`. While its proxy lives, it is measured as the proxy's child.
async fn start_behind_relay(
    peer: PeerConnection,
    program: String,
    lease: Arc<ServerLease>,
    cgroup: TaskGroup,
) {
    let Some(mut fork) = request_fork(peer, &program, "relay", &lease).await else { return };
    let _adopted = AdoptedChild::new(fork.proxy.pid.cast_signed(), fork.pid.cast_signed());

    if cgroup.add_process_tree(fork.pid).is_ok() && fork.proxy.send_line("go").await.is_ok() {
        // The proxy sends nothing more, so this returns when it exits.
        let _ = fork.proxy.read_message().await;
    }
}

/// Binds a socket to a new abstract address, and returns both.
fn bind_abstract_socket() -> io::Result<(UnixListener, String)> {
    let address = format!("cohort-warm-{}", random_hex::<16>().map_err(io::Error::other)?);
    let listener =
        std::os::unix::net::UnixListener::bind_addr(&SocketAddr::from_abstract_name(&address)?)?;
    listener.set_nonblocking(true)?;
    Ok((UnixListener::from_std(listener)?, address))
}

/// A line-based connection to a Python process.
struct PeerConnection {
    pid: u32,
    stream: BufReader<UnixStream>,
    /// The partial line received so far.
    line: Vec<u8>,
}

impl PeerConnection {
    /// Accepts a connection from an expected PID. Others are dropped, because any process can
    /// connect to an abstract address.
    async fn accept(
        listener: &UnixListener,
        is_expected: impl Fn(u32) -> bool,
    ) -> io::Result<Self> {
        loop {
            let (stream, _) = listener.accept().await?;
            let pid = stream.peer_cred().ok().and_then(|peer| peer.pid()).map(i32::cast_unsigned);
            if let Some(pid) = pid.filter(|pid| is_expected(*pid)) {
                return Ok(Self { pid, stream: BufReader::new(stream), line: Vec::new() });
            }
        }
    }

    /// Reads a line and splits it into its first word and the rest. Cancel-safe.
    async fn read_message(&mut self) -> io::Result<(String, String)> {
        let remaining_bytes = MAX_LINE_BYTES.saturating_sub(self.line.len() as u64);
        (&mut self.stream).take(remaining_bytes).read_until(b'\n', &mut self.line).await?;
        let line = String::from_utf8_lossy(&std::mem::take(&mut self.line)).into_owned();
        let line = line.strip_suffix('\n').ok_or(io::ErrorKind::UnexpectedEof)?;
        let (command, payload) = line.split_once(' ').unwrap_or((line, ""));
        Ok((command.to_owned(), payload.to_owned()))
    }

    async fn send_line(&mut self, line: &str) -> io::Result<()> {
        self.stream.get_mut().write_all(format!("{line}\n").as_bytes()).await
    }
}
