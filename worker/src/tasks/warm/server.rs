//! Starts, replaces and stops the fork server of each command (user workload) on this host. A fork
//! server preloads a program's Python imports, so that restarts are fast.
//!
//! A server starts like one of the command's processes, but without their resource limits. The
//! worker sends it `ADDRESS SECRET`, then a line with all *records* (imports to preload) and *bans*
//! (imports never to preload) whenever they change. The server responds with `busy`, `ready`,
//! `ban HEX` or `impossible REASON`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use api::random::random_hex;
use api::{Name, TaskId, lock};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::{PeerConnection, bind_abstract_socket, set_warm_variable};
use crate::exec::ExecPlan;
use crate::host::procfs::ProcessStat;
use crate::tasks::process::{LaunchSpec, Spawner};
use crate::tasks::run_folder::view::METRICS_FILE_VARIABLE;

/// The delay between the first large import and the server's start, so that short programs incur no
/// cost.
const START_DELAY: Duration = Duration::from_secs(5);
/// How long a server outlives its command's processes, which may have moved to other hosts. Exceeds
/// any restart backoff.
const MAX_IDLE_TIME: Duration = Duration::from_secs(90);
/// How many import records are retained. Each process has one.
const MAX_RECORDS: usize = 16;
/// Each ban requires a server restart.
const MAX_BANS: usize = 8;

const NOT_READY_REASON: &str = "its libraries are not imported yet on this host";
const SERVER_EXITED_REASON: &str = "the process with its preloaded libraries has exited";

/// All fork servers on a worker.
#[derive(Default)]
pub(crate) struct ForkServers(Mutex<BTreeMap<ServerKey, Arc<Mutex<ForkServer>>>>);

/// The command name and its project's user ID. The user matters because a server sees its
/// processes' secrets, and another project may reuse the name.
type ServerKey = (Name, Option<u32>);

struct ForkServer {
    state: ServerState,
    /// The task that owns the server process.
    supervisor: Option<AbortOnDropHandle<()>>,
    imports: watch::Sender<ImportRecords>,
    /// The number of the command's running processes.
    process_count: u32,
    /// When a process of the command last exited.
    last_exit_at: Option<Instant>,
}

enum ServerState {
    /// No server is running, for the given reason. The next import record starts one.
    NotRunning(&'static str),
    Importing,
    Ready(ServerEndpoint),
    /// The command cannot use a server, for the given reason.
    Unsupported(String),
}

/// The connection details of a ready server.
#[derive(Clone)]
pub(super) struct ServerEndpoint {
    pub(super) address: String,
    pub(super) pid: u32,
    /// Distinguishes the server from a later process with the same PID.
    pub(super) start_ticks: u64,
    /// Keeps the same user's other commands from using this server.
    pub(super) secret: String,
}

/// The imports reported by the processes. The strings are opaque to the worker; only Python parses
/// them.
#[derive(Default)]
struct ImportRecords {
    records: Vec<(TaskId, String)>,
    bans: Vec<String>,
}

/// Everything needed to start a server.
#[derive(Clone)]
pub(super) struct ServerLaunchSpec {
    spawner: Spawner,
    launch: LaunchSpec,
    plan: ExecPlan,
}

/// Held by each of the command's processes to keep the server alive.
pub(super) struct ServerLease {
    server: Arc<Mutex<ForkServer>>,
    task: TaskId,
    launch_spec: ServerLaunchSpec,
}

impl ForkServers {
    pub(super) fn acquire(&self, task: &TaskId, launch_spec: ServerLaunchSpec) -> ServerLease {
        let mut servers = lock(&self.0);
        servers.retain(|_, server| {
            lock(server).idle_time().is_none_or(|idle_time| idle_time < MAX_IDLE_TIME)
        });

        let user =
            launch_spec.plan.confinement.as_ref().and_then(|it| Some(it.jail.as_ref()?.user.id));
        let server = servers.entry((task.workload.clone(), user)).or_insert_with(|| {
            let state = ServerState::NotRunning(NOT_READY_REASON);
            let imports = watch::Sender::new(ImportRecords::default());
            Arc::new(Mutex::new(ForkServer {
                state,
                supervisor: None,
                imports,
                process_count: 0,
                last_exit_at: None,
            }))
        });

        lock(server).process_count += 1;
        ServerLease { server: Arc::clone(server), task: task.clone(), launch_spec }
    }

    /// Stops the server of a finished command.
    pub(crate) fn stop_server(&self, command: &Name) {
        // Keep a server that has processes: the command may have been resumed since the leader
        // reported it as finished.
        lock(&self.0).retain(|(name, _), server| name != command || lock(server).process_count > 0);
    }
}

impl ForkServer {
    fn idle_time(&self) -> Option<Duration> {
        self.last_exit_at
            .filter(|_| self.process_count == 0)
            .map(|last_exit_at| last_exit_at.elapsed())
    }

    /// Kills the server process. The next import record starts a new one.
    fn reset(&mut self, reason: &'static str) {
        self.state = ServerState::NotRunning(reason);
        self.supervisor = None;
        self.imports.send_modify(|imports| imports.records.clear());
    }

    /// Bans an import. Returns whether starting another server is still worthwhile.
    fn ban(&mut self, ban: String) -> bool {
        self.imports.send_modify(|imports| {
            imports.bans.retain(|other| *other != ban);
            imports.bans.push(ban);
        });

        let can_retry = self.imports.borrow().bans.len() <= MAX_BANS;
        if !can_retry {
            self.state = ServerState::Unsupported("its imports differ between starts".into());
        }
        can_retry
    }
}

impl ServerLaunchSpec {
    /// Derives the server's launch settings from a process's. The server stores its files in
    /// `folder`.
    pub(super) fn new(
        spawner: Spawner,
        launch: &LaunchSpec,
        plan: ExecPlan,
        folder: &Path,
    ) -> Self {
        let mut launch = LaunchSpec { cgroup: launch.cgroup.without_limits(), ..launch.clone() };
        let site = Some(folder.join("site"));
        let mut plan = ExecPlan {
            site_dir: site,
            needs_site: true,
            prepared_file: None,
            setup_token: None,
            client: None,
            saved_requirements: None,
            protected_data: None,
            ..plan
        };

        // The worker finds and kills a task's leftover descendants by this variable. Give the
        // server a different value, so that it survives the task.
        for variables in [&mut launch.environment, &mut plan.environment] {
            if let Some(file) = variables.get_mut(METRICS_FILE_VARIABLE) {
                *file = folder.join("unused").to_string_lossy().into_owned();
            }
        }

        // Pad the server's environment. Each fork overwrites that memory (shown in
        // `/proc/PID/environ`) with its own environment, which may be longer.
        launch.environment.insert("COHORT_WARM_ROOM".into(), " ".repeat(16 << 10));
        Self { spawner, launch, plan }
    }
}

impl ServerLease {
    pub(super) fn ready_endpoint(&self) -> Option<ServerEndpoint> {
        match &lock(&self.server).state {
            ServerState::Ready(endpoint) => Some(endpoint.clone()),
            _ => None,
        }
    }

    /// Returns why the process starts cold, or an empty string on the command's first start.
    pub(super) fn cold_start_reason(&self) -> String {
        match &lock(&self.server).state {
            _ if self.task.generation.0 <= 1 => String::new(),
            ServerState::NotRunning(reason) => (*reason).to_owned(),
            ServerState::Importing | ServerState::Ready(_) => NOT_READY_REASON.to_owned(),
            ServerState::Unsupported(reason) => reason.clone(),
        }
    }

    /// Discards a server that no longer matches the command's processes.
    pub(super) fn invalidate(&self, stale_endpoint: &ServerEndpoint) {
        let mut server = lock(&self.server);
        if matches!(&server.state, ServerState::Ready(endpoint) if endpoint.address == stale_endpoint.address)
        {
            server.reset(NOT_READY_REASON);
        }
    }

    pub(super) fn ban(&self, ban: String) {
        let mut server = lock(&self.server);
        if !matches!(server.state, ServerState::Unsupported(_)) {
            server.reset(NOT_READY_REASON);
            server.ban(ban);
        }
    }

    /// Records that the process imported a large library, and starts a server if there is none.
    pub(super) fn record(&self, record: String) {
        let mut server = lock(&self.server);
        server.imports.send_modify(|ImportRecords { records, .. }| {
            records.retain(|(task, _)| *task != self.task);
            records.push((self.task.clone(), record));
            if records.len() > MAX_RECORDS {
                records.remove(0);
            }
        });

        if matches!(server.state, ServerState::NotRunning(_)) {
            let weak_server = Arc::downgrade(&self.server);
            let imports = server.imports.subscribe();
            let supervisor =
                tokio::spawn(supervise_server(weak_server, self.launch_spec.clone(), imports));
            server.state = ServerState::Importing;
            server.supervisor = Some(AbortOnDropHandle::new(supervisor));
        }
    }
}

impl Drop for ServerLease {
    fn drop(&mut self) {
        let mut server = lock(&self.server);
        server.process_count -= 1;
        server.last_exit_at = Some(Instant::now());
    }
}

/// Runs and restarts the server until it is no longer needed or usable.
async fn supervise_server(
    server: Weak<Mutex<ForkServer>>,
    launch_spec: ServerLaunchSpec,
    mut imports: watch::Receiver<ImportRecords>,
) {
    sleep(START_DELAY).await;
    loop {
        let is_idle =
            |it: Arc<Mutex<ForkServer>>| lock(&it).idle_time().is_some_and(|it| it > MAX_IDLE_TIME);
        let idle_timeout = async {
            while !server.upgrade().is_none_or(is_idle) {
                sleep(START_DELAY).await;
            }
        };
        let last_message = tokio::select! {
            last_message = run_server(&server, launch_spec.clone(), &mut imports) => last_message.ok(),
            () = idle_timeout => None,
        };

        let Some(server) = server.upgrade() else { return };
        let mut server = lock(&server);
        match last_message {
            Some((word, ban)) if word == "ban" => {
                server.state = ServerState::Importing;
                if server.ban(ban) {
                    continue;
                }
            }
            Some((_, reason)) => {
                server.state = ServerState::Unsupported(reason.chars().take(500).collect())
            }
            None => server.reset(SERVER_EXITED_REASON),
        }
        return;
    }
}

/// Runs one server, and returns its last line.
async fn run_server(
    server: &Weak<Mutex<ForkServer>>,
    ServerLaunchSpec { spawner, mut launch, mut plan }: ServerLaunchSpec,
    imports: &mut watch::Receiver<ImportRecords>,
) -> io::Result<(String, String)> {
    let (listener, worker_address) = bind_abstract_socket()?;
    set_warm_variable(&mut launch, &mut plan, format!("serve {worker_address}"));
    let command = launch.task.workload.clone();

    // Dropping this handle kills the server.
    let mut process = spawner.spawn(launch).await?;
    let pid = process.pid;
    let start_ticks =
        ProcessStat::read(pid.cast_signed()).ok_or(io::ErrorKind::NotFound)?.start_ticks;
    let mut peer = tokio::select! {
        peer = PeerConnection::accept(&listener, pid) => peer?,
        _ = &mut process.exit_status => return Err(io::ErrorKind::UnexpectedEof.into()),
    };

    let random_token = || random_hex::<16>().map_err(io::Error::other);
    let endpoint = ServerEndpoint {
        address: format!("cohort-warm-{}", random_token()?),
        pid,
        start_ticks,
        secret: random_token()?,
    };
    peer.send_line(&format!("{} {}", endpoint.address, endpoint.secret)).await?;

    imports.mark_changed();
    loop {
        tokio::select! {
            biased;
            message = peer.read_message() => {
                let message = message?;
                let state = match message.0.as_str() {
                    "busy" => ServerState::Importing,
                    "ready" => ServerState::Ready(endpoint.clone()),
                    _ => return Ok(message),
                };
                debug!(%command, pid, state = message.0.as_str(), "warm restart server");
                if let Some(server) = server.upgrade() {
                    lock(&server).state = state;
                }
            }
            changed = imports.changed() => {
                changed.map_err(io::Error::other)?;
                let line = imports.borrow_and_update().to_line();
                // If the server has exited, its last line gives the reason.
                let _ = peer.send_line(&line).await;
            }
        }
    }
}

impl ImportRecords {
    fn to_line(&self) -> String {
        let entries = self.records.iter().map(|(_, record)| record).chain(&self.bans);
        Vec::from_iter(entries.map(String::as_str)).join(" ")
    }
}
