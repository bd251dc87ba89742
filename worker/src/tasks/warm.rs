//! Warm restarts: forks a Python program from a *fork server* that has already imported its libraries
//! (`python/cohort/warm`).
//!
//! Every process starts normally, and its `sitecustomize` connects to the worker and sends these lines:
//!
//! ```text
//! start       the response is `cold [REASON]`, or `fork ADDRESS PID SECRET` naming a fork server
//! warm PID    after `fork`: this fork is now the program; the response is `go`
//! stale       after `fork`: the server does not match this process, which starts cold
//! record HEX  the imports of a cold process so far
//! ban HEX     an import that must not be preloaded
//! ```
//!
//! After `warm`, the original process is only a proxy: it joins the fork's process group and
//! mirrors its exit.

mod server;

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use api::random::random_hex;
use api::spec::command::COLD_VARIABLE;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::server::ForkServers;
use self::server::{ServerEndpoint, ServerLaunchSpec, ServerLease};
use crate::exec::ExecPlan;
use crate::host::cgroup::TaskGroup;
use crate::host::procfs::ProcessStat;
use crate::tasks::process::{LaunchSpec, SpawnedProcess, Spawner};
use crate::tasks::strays::RankRecord;

/// Selects the mode of `sitecustomize`: `ask ADDRESS`, `serve ADDRESS` or `cold REASON`.
const WARM_VARIABLE: &str = "COHORT_WARM";
/// Lines can be long, because a `record` message includes the process's environment.
const MAX_LINE_BYTES: u64 = 1 << 20;
/// How long a process may take to fetch its data and be forked. Its output is not read during this
/// time.
const FORK_TIMEOUT: Duration = Duration::from_secs(30);
/// How often to check whether the process exited before forking.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Keeps the task that serves a process's warm-start messages alive.
pub(crate) type ListenerGuard = Option<AbortOnDropHandle<()>>;

/// Starts a task's process, warm if possible. `folder` is the command's run folder.
pub(crate) async fn spawn(
    spawner: &Spawner,
    servers: &ForkServers,
    mut launch: LaunchSpec,
    folder: &Path,
    mut kill_request: watch::Receiver<Option<String>>,
) -> io::Result<(SpawnedProcess, ListenerGuard)> {
    let Some((listener, plan)) = offer_warm_start(&mut launch) else {
        return Ok((spawner.spawn(launch).await?, None));
    };

    let task = launch.task.clone();
    let cgroup = launch.cgroup.clone();
    // Forks belong to their tasks and outlive the server.
    let server_launch = LaunchSpec { owns_descendants: false, ..launch.clone() };
    let server = servers.acquire(
        &task,
        ServerLaunchSpec::new(spawner.clone(), &server_launch, plan, &folder.join("warm")),
    );

    let mut process = spawner.spawn(launch).await?;
    if let Some(endpoint) = server.ready_endpoint() {
        let pid = process.pid.cast_signed();
        let process_exit = async {
            while ProcessStat::read(pid).is_some_and(|stat| stat.is_alive()) {
                sleep(EXIT_POLL_INTERVAL).await;
            }
        };
        let fork_result = tokio::select! {
            fork_result = timeout(FORK_TIMEOUT, request_fork(&listener, process.pid, &endpoint, &server)) => {
                fork_result.ok().and_then(Result::ok).flatten()
            }
            () = process_exit => None,
            _ = async { kill_request.wait_for(Option::is_some).await.is_ok() } => None,
        };

        // Unless it receives `go`, the process starts cold.
        if let Some((mut peer, pid, start_ticks)) = fork_result
            && let Ok(record) =
                RankRecord::for_child(&task, pid, process.guard.0.descendants.clone())
        {
            adopt_fork(&mut process, pid, start_ticks, record, &cgroup)?;
            // A failed write means that the process has exited, and its task finishes normally.
            let _ = peer.send_line("go").await;
        }
    }

    let listener_task = tokio::spawn(serve_process(listener, process.pid, server));
    Ok((process, Some(AbortOnDropHandle::new(listener_task))))
}

/// Gives a user program the address for requesting a warm start, or the reason why it must start
/// cold.
fn offer_warm_start(launch: &mut LaunchSpec) -> Option<(UnixListener, ExecPlan)> {
    let mut plan: ExecPlan = serde_json::from_slice(&launch.input).ok()?;
    let environments = [&launch.environment, &plan.environment];
    let is_disabled =
        environments.iter().filter_map(|it| it.get(COLD_VARIABLE)).any(|it| it != "0");
    if is_disabled || plan.module.is_some() || plan.model.is_some() {
        return None;
    }

    if let Some(reason) = cold_start_reason(&plan) {
        // Generation 1 is the first start, which is always cold and needs no explanation.
        if launch.task.generation.0 > 1 {
            set_warm_variable(launch, &mut plan, format!("cold {reason}"));
        }
        return None;
    }

    let (listener, address) = bind_abstract_socket().ok()?;
    set_warm_variable(launch, &mut plan, format!("ask {address}"));
    Some((listener, plan))
}

/// Returns the reason why a fork cannot replace this process, if any.
fn cold_start_reason(plan: &ExecPlan) -> Option<&'static str> {
    if plan.container.is_some() {
        Some("each start has its own copy of the image")
    } else if plan.opt_ml.is_some() {
        Some("each start has its own /opt/ml")
    } else if plan.network.is_some() {
        Some("each start has its own network")
    } else if !plan.streaming.channels.is_empty() {
        Some("each start has its own mount of the streamed data")
    } else if plan.working_overlay.is_some() {
        Some("each start has its own working folder; --shared-folder allows a warm start")
    } else if !runs_python(&plan.argv) {
        Some("the command is not `python SCRIPT` or `python -m MODULE`, or it is a launcher")
    } else {
        None
    }
}

/// Returns whether `argv` starts a Python interpreter that loads `sitecustomize` and runs the
/// program without a launcher.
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
                let launchers = ["torch.distributed.", "accelerate.", "deepspeed."];
                return module
                    .is_some_and(|it| !launchers.iter().any(|prefix| it.starts_with(prefix)));
            }
            _ => return false,
        }
    }
    false
}

/// Sets [`WARM_VARIABLE`] in the program's environment.
fn set_warm_variable(launch: &mut LaunchSpec, plan: &mut ExecPlan, value: String) {
    if let Some(container) = &mut plan.container {
        container.environment.insert(WARM_VARIABLE.into(), value.clone());
    }
    match plan.confinement {
        Some(_) => plan.environment.insert(WARM_VARIABLE.into(), value),
        None => launch.environment.insert(WARM_VARIABLE.into(), value),
    };

    // Cannot fail, because all keys are strings.
    launch.input = serde_json::to_vec(plan).unwrap_or_default();
}

/// Directs a process to the fork server. Returns the connection, and the fork's PID and
/// `start_ticks`.
async fn request_fork(
    listener: &UnixListener,
    pid: u32,
    endpoint: &ServerEndpoint,
    server: &ServerLease,
) -> io::Result<Option<(PeerConnection, u32, u64)>> {
    let mut peer = PeerConnection::accept(listener, pid).await?;
    peer.read_message().await?;
    peer.send_line(&format!("fork {} {} {}", endpoint.address, endpoint.pid, endpoint.secret))
        .await?;
    let (command, payload) = peer.read_message().await?;
    if command == "stale" {
        server.invalidate(endpoint);
    }

    // The worker will signal this process group, so verify that it came from the server. The server
    // forks twice, so the program must be its grandchild.
    let verify_fork = |pid: u32| {
        let fork_stat =
            ProcessStat::read(pid.cast_signed()).filter(|stat| stat.group == pid.cast_signed())?;
        let parent_stat = ProcessStat::read(fork_stat.parent)
            .filter(|stat| stat.parent == endpoint.pid.cast_signed())?;
        let is_server = ProcessStat::read(parent_stat.parent)?.start_ticks == endpoint.start_ticks;
        is_server.then_some((peer, pid, fork_stat.start_ticks))
    };
    Ok(payload.parse().ok().and_then(verify_fork))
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

/// Handles messages from a running process, which reconnects for each line.
async fn serve_process(listener: UnixListener, pid: u32, server: ServerLease) {
    while let Ok(mut peer) = PeerConnection::accept(&listener, pid).await {
        let Ok((command, payload)) = peer.read_message().await else { continue };
        match command.as_str() {
            "start" => drop(peer.send_line(&format!("cold {}", server.cold_start_reason())).await),
            "record" => server.record(payload),
            "ban" => server.ban(payload),
            _ => {}
        }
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
    stream: BufReader<UnixStream>,
    /// The partial line received so far.
    line: Vec<u8>,
}

impl PeerConnection {
    /// Accepts a connection from `pid`. Others are dropped, because any process can connect to an
    /// abstract address.
    async fn accept(listener: &UnixListener, pid: u32) -> io::Result<Self> {
        loop {
            let (stream, _) = listener.accept().await?;
            if stream.peer_cred().is_ok_and(|peer| peer.pid() == Some(pid.cast_signed())) {
                return Ok(Self { stream: BufReader::new(stream), line: Vec::new() });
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
