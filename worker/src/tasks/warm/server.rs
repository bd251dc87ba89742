//! Starts, replaces and stops the fork servers of each command (user workload) on this host. A fork
//! server preloads a program's Python imports, so that restarts are fast.
//!
//! A server starts like one of the command's processes, but without their resource limits. The
//! worker sends it `ADDRESS SECRET`, then a line with all *records* (imports to preload) and *bans*
//! (imports never to preload) whenever they change. The server responds with `busy`, `ready`,
//! `share RECORD` (for spare hosts), `ban HEX` or `impossible REASON`.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use api::random::random_hex;
use api::{Name, TaskId, lock};
use tokio::sync::{Mutex as AsyncMutex, watch};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::{PeerConnection, bind_abstract_socket, has_own_mounts, runs_python, set_variable};
use crate::exec::ExecPlan;
use crate::exec::warm::{SERVER_VARIABLE, WARM_VARIABLE};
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
/// Limits the memory of a command that runs many different programs.
const MAX_SERVERS: usize = 4;

const NOT_READY_REASON: &str = "its libraries are not imported yet on this host";
const SERVER_EXITED_REASON: &str = "the process with its preloaded libraries has exited";

/// All fork servers on a worker.
#[derive(Default)]
pub(crate) struct ForkServers(Mutex<BTreeMap<ServerKey, Arc<Mutex<CommandServers>>>>);

/// The command name and its project's user ID. The user matters because a server sees its
/// processes' secrets, and another project may reuse the name.
type ServerKey = (Name, Option<u32>);

/// Identifies one of a command's Python programs.
pub(super) type ProgramId = u32;

/// The fork servers of one command.
#[derive(Default)]
struct CommandServers {
    servers: BTreeMap<ProgramId, ForkServer>,
    /// Each server's imports, as a record that is valid on other hosts.
    portable_records: watch::Sender<BTreeMap<ProgramId, String>>,
    /// Held while a server starts, so that the next one finds its user namespace.
    start_lock: Arc<AsyncMutex<()>>,
    /// The number of the command's running processes.
    process_count: u32,
    /// When a process of the command last exited.
    last_exit_at: Option<Instant>,
}

struct ForkServer {
    state: ServerState,
    /// Set while the server process is connected.
    endpoint: Option<ServerEndpoint>,
    /// The task that owns the server process.
    supervisor: Option<AbortOnDropHandle<()>>,
    imports: watch::Sender<ImportRecords>,
}

enum ServerState {
    /// No server is running, for the given reason. The next import record starts one.
    NotRunning(&'static str),
    Importing,
    Ready,
    /// The command cannot use a server, for the given reason.
    Unsupported(String),
}

/// The connection details of a server.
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
    /// The records by PID. One from another host has no PID.
    records: Vec<(Option<u32>, String)>,
    bans: Vec<String>,
}

/// Everything needed to start a server.
#[derive(Clone)]
pub(super) struct ServerLaunchSpec {
    spawner: Spawner,
    launch: LaunchSpec,
    plan: ExecPlan,
    /// Holds the files of the command's servers.
    folder: PathBuf,
}

/// Held by each of the command's processes to keep the server alive.
pub(super) struct ServerLease {
    command: Arc<Mutex<CommandServers>>,
    pub(super) task: TaskId,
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
        let command = servers.entry((task.workload.clone(), user)).or_default();

        lock(command).process_count += 1;
        ServerLease { command: Arc::clone(command), task: task.clone(), launch_spec }
    }

    /// Stops the server of a finished command.
    pub(crate) fn stop_server(&self, command: &Name) {
        // Keep a server that has processes: the command may have been resumed since the leader
        // reported it as finished.
        lock(&self.0).retain(|(name, _), server| name != command || lock(server).process_count > 0);
    }
}

impl CommandServers {
    fn idle_time(&self) -> Option<Duration> {
        self.last_exit_at
            .filter(|_| self.process_count == 0)
            .map(|last_exit_at| last_exit_at.elapsed())
    }

    /// Returns the value of [`SERVER_VARIABLE`], which is empty if no server is running.
    fn running_server(&self) -> String {
        let endpoint = self.servers.values().find_map(|server| server.endpoint.as_ref());
        endpoint.map(|it| format!("{} {}", it.pid, it.start_ticks)).unwrap_or_default()
    }
}

impl ForkServer {
    fn new() -> Self {
        Self {
            state: ServerState::NotRunning(NOT_READY_REASON),
            endpoint: None,
            supervisor: None,
            imports: watch::Sender::default(),
        }
    }

    /// Kills the server process. The next import record starts a new one.
    fn reset(&mut self, reason: &'static str) {
        self.state = ServerState::NotRunning(reason);
        self.endpoint = None;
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
        folder: PathBuf,
    ) -> Self {
        // Forks belong to their tasks and outlive the server.
        let mut launch = LaunchSpec {
            cgroup: launch.cgroup.without_limits(),
            owns_descendants: false,
            ..launch.clone()
        };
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
        let image_variables = plan.container.as_mut().map(|container| &mut container.environment);
        let host_variables = [&mut launch.environment, &mut plan.environment];
        for variables in host_variables.into_iter().chain(image_variables) {
            if let Some(file) = variables.get_mut(METRICS_FILE_VARIABLE) {
                *file = folder.join("unused").to_string_lossy().into_owned();
            }
        }

        Self { spawner, launch, plan, folder }
    }

    /// Returns the settings for the server of one program, which `python` has run.
    fn for_program(&self, program: ProgramId, python: &str) -> Self {
        let mut spec = self.clone();
        let plan = &mut spec.plan;

        // The server starts with an empty program. Its `sitecustomize` then executes the recorded
        // command line, so nothing of the user's runs if that file is not loaded.
        let names_python = plan.container.is_none() && runs_python(&plan.argv);
        let python = plan.argv.first().filter(|_| names_python).map_or(python, String::as_str);
        plan.argv = vec![python.to_owned(), "-c".into(), "pass".into()];

        // The server's mounts serve only its imports. Each fork enters those of its own task.
        let folder = self.folder.join(program.to_string());
        if let Some(container) = &mut plan.container {
            container.overlay_folder = folder.join("image");
            container.image.should_refresh = false;
        }
        if let Some(opt_ml) = &mut plan.opt_ml {
            opt_ml.folder = self.folder.with_file_name(format!("warm-opt-ml-{program}"));
            opt_ml.changes_dir = folder.join("mounts");
        }
        spec
    }
}

impl ServerLease {
    pub(super) fn has_ready_server(&self) -> bool {
        lock(&self.command).servers.values().any(|it| matches!(it.state, ServerState::Ready))
    }

    pub(super) fn is_importing(&self) -> bool {
        lock(&self.command).servers.values().any(|it| matches!(it.state, ServerState::Importing))
    }

    pub(super) fn running_server(&self) -> String {
        lock(&self.command).running_server()
    }

    pub(super) fn subscribe_to_portable_records(
        &self,
    ) -> watch::Receiver<BTreeMap<ProgramId, String>> {
        lock(&self.command).portable_records.subscribe()
    }

    /// Returns a program's server, or the reason why the program starts cold. The reason is empty
    /// on the command's first start.
    pub(super) fn ready_endpoint(&self, program: ProgramId) -> Result<ServerEndpoint, String> {
        let command = lock(&self.command);
        let server = command.servers.get(&program);

        match server.map(|server| (&server.state, &server.endpoint)) {
            Some((ServerState::Ready, Some(endpoint))) => Ok(endpoint.clone()),
            _ if self.task.generation.0 <= 1 => Err(String::new()),
            Some((ServerState::NotRunning(reason), _)) => Err((*reason).to_owned()),
            Some((ServerState::Unsupported(reason), _)) => Err(reason.clone()),
            None if command.servers.len() >= MAX_SERVERS => {
                Err(format!("only the first {MAX_SERVERS} programs of a command are preloaded"))
            }
            _ => Err(NOT_READY_REASON.to_owned()),
        }
    }

    /// Discards a server that no longer matches the command's processes.
    pub(super) fn invalidate(&self, program: ProgramId, stale_endpoint: &ServerEndpoint) {
        if let Some(server) = lock(&self.command).servers.get_mut(&program)
            && server.endpoint.as_ref().is_some_and(|it| it.address == stale_endpoint.address)
        {
            server.reset(NOT_READY_REASON);
        }
    }

    /// Handles the arguments of a `ban` line.
    pub(super) fn ban(&self, arguments: &str) {
        if let Some((program, ban)) = arguments.split_once(' ')
            && let Ok(program) = program.parse::<ProgramId>()
            && let Some(server) = lock(&self.command).servers.get_mut(&program)
            && !matches!(server.state, ServerState::Unsupported(_))
        {
            server.reset(NOT_READY_REASON);
            server.ban(ban.to_owned());
        }
    }

    /// Handles the arguments of a `record` line, and starts a server if there is none. `pid` is
    /// `None` if the record comes from another host.
    pub(super) fn record(&self, pid: Option<u32>, arguments: &str) {
        let words = Vec::from_iter(arguments.splitn(4, ' '));
        let [program, recorded_launch, record, python] = words[..] else { return };
        let Ok(program) = program.parse::<ProgramId>() else { return };

        let mut command = lock(&self.command);
        if command.servers.len() >= MAX_SERVERS && !command.servers.contains_key(&program) {
            return;
        }

        let start_lock = Arc::clone(&command.start_lock);
        let server = command.servers.entry(program).or_insert_with(ForkServer::new);
        server.imports.send_modify(|ImportRecords { records, .. }| {
            records.retain(|(other_pid, _)| *other_pid != pid);
            records.push((pid, record.to_owned()));
            if records.len() > MAX_RECORDS {
                records.remove(0);
            }
        });

        if matches!(server.state, ServerState::NotRunning(_)) {
            let supervisor = ServerSupervisor {
                command: Arc::downgrade(&self.command),
                program,
                launch_spec: self.launch_spec.for_program(program, python),
                recorded_launch: recorded_launch.to_owned(),
                start_lock,
            };
            let delay = if pid.is_some() { START_DELAY } else { Duration::ZERO };
            let supervision = tokio::spawn(supervisor.run(delay, server.imports.subscribe()));
            server.state = ServerState::Importing;
            server.supervisor = Some(AbortOnDropHandle::new(supervision));
        }
    }
}

impl Drop for ServerLease {
    fn drop(&mut self) {
        let mut command = lock(&self.command);
        command.process_count -= 1;
        command.last_exit_at = Some(Instant::now());
    }
}

/// Owns the server process of one program.
struct ServerSupervisor {
    command: Weak<Mutex<CommandServers>>,
    program: ProgramId,
    launch_spec: ServerLaunchSpec,
    /// The program's command line and startup settings, which only Python parses.
    recorded_launch: String,
    start_lock: Arc<AsyncMutex<()>>,
}

impl ServerSupervisor {
    /// Returns `None` if the command has finished.
    fn with_command<T>(&self, action: impl FnOnce(&mut CommandServers) -> T) -> Option<T> {
        let command = self.command.upgrade()?;
        let mut command = lock(&command);
        Some(action(&mut command))
    }

    fn with_server<T>(&self, action: impl FnOnce(&mut ForkServer) -> T) -> Option<T> {
        self.with_command(|command| command.servers.get_mut(&self.program).map(action))?
    }

    /// Runs and restarts the server until it is no longer needed or usable.
    async fn run(self, delay: Duration, mut imports: watch::Receiver<ImportRecords>) {
        sleep(delay).await;
        loop {
            let last_message = tokio::select! {
                last_message = self.run_server(&mut imports) => last_message.ok(),
                () = self.wait_until_idle() => None,
            };

            let should_restart = self.with_server(|server| {
                server.endpoint = None;
                match last_message {
                    Some((word, ban)) if word == "ban" => {
                        server.state = ServerState::Importing;
                        return server.ban(ban);
                    }
                    Some((_, reason)) => {
                        server.state = ServerState::Unsupported(reason.chars().take(500).collect())
                    }
                    None => server.reset(SERVER_EXITED_REASON),
                }
                false
            });
            if should_restart != Some(true) {
                return;
            }
        }
    }

    async fn wait_until_idle(&self) {
        while let Some(idle_time) = self.with_command(|command| command.idle_time())
            && idle_time.is_none_or(|idle_time| idle_time <= MAX_IDLE_TIME)
        {
            sleep(START_DELAY).await;
        }
    }

    /// Runs one server, and returns its last line.
    async fn run_server(
        &self,
        imports: &mut watch::Receiver<ImportRecords>,
    ) -> io::Result<(String, String)> {
        let start_guard = self.start_lock.lock().await;
        let ServerLaunchSpec { spawner, mut launch, mut plan, .. } = self.launch_spec.clone();
        let command = launch.task.workload.clone();

        let (listener, worker_address) = bind_abstract_socket()?;
        let mode = format!("serve {worker_address} {}", self.recorded_launch);
        set_variable(&mut launch, &mut plan, WARM_VARIABLE, mode);
        if has_own_mounts(&plan) {
            let sibling = self.with_command(|command| command.running_server());
            set_variable(&mut launch, &mut plan, SERVER_VARIABLE, sibling.unwrap_or_default());
        }

        // Dropping this handle kills the server.
        let mut process = spawner.spawn(launch).await?;
        let pid = process.pid;
        let start_ticks =
            ProcessStat::read(pid.cast_signed()).ok_or(io::ErrorKind::NotFound)?.start_ticks;
        let mut peer = tokio::select! {
            peer = PeerConnection::accept(&listener, |peer| peer == pid) => peer?,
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
        self.with_server(|server| server.endpoint = Some(endpoint));
        drop(start_guard);

        imports.mark_changed();
        loop {
            tokio::select! {
                biased;
                message = peer.read_message() => {
                    let (word, payload) = message?;
                    debug!(%command, pid, state = word.as_str(), "warm restart server");
                    match word.as_str() {
                        "busy" => self.set_state(ServerState::Importing),
                        "ready" => self.set_state(ServerState::Ready),
                        "share" => self.share(payload),
                        _ => return Ok((word, payload)),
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

    fn set_state(&self, state: ServerState) {
        self.with_server(|server| server.state = state);
    }

    fn share(&self, record: String) {
        self.with_command(|command| {
            command.portable_records.send_modify(|records| {
                records.insert(self.program, record);
            });
        });
    }
}

impl ImportRecords {
    fn to_line(&self) -> String {
        let entries = self.records.iter().map(|(_, record)| record).chain(&self.bans);
        Vec::from_iter(entries.map(String::as_str)).join(" ")
    }
}
