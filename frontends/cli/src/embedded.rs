//! Runs a cluster in this process: coordinators, workers, and a folder as the object store. It uses
//! the same code and protocols as a cluster of several hosts. Ranks run as separate processes.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::config::{ClusterConfig, Member, TlsSection};
use api::protocol::app::PORT_FILE_VARIABLE;
use api::protocol::data_plane::DataPlane;
use api::units::Span;
use api::{ExitClass, Name, NodeId};
use client::ClusterClient;
use coordinator::{Coordinator, CoordinatorOptions};
use nix::fcntl::{Flock, FlockArg};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use worker::{Worker, WorkerOptions};

use crate::args::Global;
use crate::certificates::{Authority, ensure_token, make_private_folder, write_private};
use crate::context::{Access, CLIENT_FILE, LOCK_FILE};
use crate::error::{CliError, Context, Result};
use crate::processes::own_program;
use crate::signals::Signals;
use crate::task_handlers::validate_job;
use crate::{fronts, waiting};

/// This file exists from when the cluster is asked to stop until it has stopped.
pub const STOPPING_FILE: &str = "stopping";
/// A process holds a lock on this file while it uses the cluster's records.
const RECORDS_LOCK_FILE: &str = "records.lock";
/// How often to check whether a lock is free.
const LOCK_INTERVAL: Duration = Duration::from_millis(20);
/// Attempts to lock the cluster. One is not enough, because `is_running` holds the lock briefly.
const LOCK_ATTEMPTS: u32 = 10;
/// Attempts to lock the records, for about a minute.
const RECORDS_ATTEMPTS: u32 = 3_000;

/// The distance from a coordinator's port to its HTTP port, as from 7070 to 7080.
const HTTP_OFFSET: u16 = 10;

/// Extra time for a shutdown, after the time that ranks have to stop. In this time, workers kill
/// the remaining ranks and report the last events and log lines.
const STOP_MARGIN: Duration = Duration::from_secs(30);

/// The size and settings of an embedded cluster.
pub struct EmbeddedOptions {
    /// The cluster's folder: raft logs, certificates, token, store.
    pub dir: PathBuf,
    /// The settings. Addresses, certificates and folders in them are replaced.
    pub config: ClusterConfig,
    /// The file with the settings, if any.
    pub config_file: Option<PathBuf>,
    /// The number of coordinators: 1, 3 or 5.
    pub coordinators: u32,
    /// The number of workers.
    pub workers: u32,
    /// Number of ranks that each worker can run at once.
    pub slots: u32,
    /// Number of small replicas that each worker can run in addition to its `slots`.
    pub endpoint_slots: u32,
    /// Port of the first coordinator. 0 chooses free ports.
    pub port: u16,
    /// Whether the cluster starts only so that its records can be read.
    pub is_reader: bool,
    /// Whether the cluster stops when one command's work is done.
    pub is_temporary: bool,
}

impl EmbeddedOptions {
    /// Returns options for one coordinator and one worker on free ports, for a single job or
    /// command.
    pub fn local(global: &Global, dir: PathBuf, config: ClusterConfig, slots: u32) -> Self {
        let config_file = global.config.clone();
        Self {
            dir,
            config,
            config_file,
            coordinators: 1,
            workers: 1,
            slots,
            endpoint_slots: 0,
            port: 0,
            is_reader: false,
            is_temporary: true,
        }
    }

    /// Returns options that start only a stopped cluster's coordinators, to read its records.
    pub fn reader(dir: PathBuf, access: &Access) -> Result<Self> {
        let config_file = access.config.clone();
        let config = config_file.as_deref().map(crate::context::read_config).transpose()?;
        let coordinators = access.coordinators.len() as u32;
        for node in 1..=coordinators {
            let log = dir.join(format!("raft/n{node}/raft.redb"));
            if !log.exists() {
                let text =
                    format!("the records of coordinator {node} are missing: `{}`", log.display());
                return Err(CliError::new(ExitClass::Corrupt, text));
            }
        }

        let mut config = config.unwrap_or_default();
        // Reading must not change anything: the jobs of lost workers stay as they are, and nothing expires.
        config.coordinator.grace_period = Span::seconds(24 * 3600);
        config.coordinator.retention = Span::seconds(0);
        Ok(Self {
            dir,
            config,
            config_file,
            coordinators,
            workers: 0,
            slots: 0,
            endpoint_slots: 0,
            port: 0,
            is_reader: true,
            is_temporary: true,
        })
    }
}

/// A cluster that is running inside this process.
pub struct Embedded {
    /// How clients reach the cluster.
    pub access: Access,
    /// The cluster's effective settings.
    pub config: ClusterConfig,
    workers: Parts,
    coordinators: Parts,
    _locks: Vec<Flock<File>>,
}

/// The tasks that run either all coordinators or all workers, which stop together.
struct Parts {
    running: JoinSet<Result<()>>,
    shutdown: CancellationToken,
}

impl Parts {
    fn new() -> Self {
        Self { running: JoinSet::new(), shutdown: CancellationToken::new() }
    }

    /// Waits until a node fails, ignoring nodes that exit without an error.
    async fn failed(&mut self) -> CliError {
        loop {
            match self.running.join_next().await {
                Some(Ok(Ok(()))) => {}
                Some(Ok(Err(error))) => return error,
                Some(Err(panic)) => {
                    return CliError::internal(format!("a coordinator or worker crashed: {panic}"));
                }
                None => std::future::pending().await,
            }
        }
    }

    /// Stops all nodes and waits for them to exit. Returns the first error.
    async fn stop(mut self, what: &str, limit: Duration) -> Result<()> {
        self.shutdown.cancel();
        let mut first = Ok(());
        let drained = tokio::time::timeout(limit, async {
            while let Some(ended) = self.running.join_next().await {
                if let (Ok(Err(error)), true) = (ended, first.is_ok()) {
                    first = Err(error);
                }
            }
        });

        if drained.await.is_err() {
            return Err(CliError::internal(format!("{what} did not stop within {limit:?}")));
        }
        first
    }
}

impl Embedded {
    /// Starts the cluster. Binds the ports and locks the folder before it writes any file, so that
    /// a failed start does not damage a cluster that already runs there.
    pub async fn start(options: EmbeddedOptions) -> Result<Self> {
        let dir = absolute(&options.dir)?;
        if std::env::var_os(PORT_FILE_VARIABLE)
            .is_some_and(|it| Path::new(&it).parent() == Some(&*dir))
        {
            let text =
                format!("this notebook reaches its cluster through the folder `{}`", dir.display());
            return Err(CliError::usage(text)
                .with_hint("for another cluster, choose another folder with --dir"));
        }

        if options.config_file.is_none()
            && !options.is_reader
            && !api::outside::is_offline()
            && ClusterConfig::load(Path::new("cluster.toml")).is_ok_and(|it| it.cluster.offline)
        {
            eprintln!(
                "warning: this cluster is not offline, because ./cluster.toml only counts with `--config cluster.toml`"
            );
        }
        if !options.is_reader {
            warn_about_unused_tls(&options.config.tls, &dir, options.is_temporary);
        }

        let listeners = bind(options.coordinators, options.port)?;
        make_private_folder(&dir)?;
        let locks = lock(&dir, options.is_reader).await?;
        // Check the format before touching the store and the workers' folders, which a newer
        // release may also have changed.
        for node in 1..=options.coordinators {
            coordinator::check_format(&dir.join(format!("raft/n{node}")))
                .map_err(|error| CliError::new(ExitClass::Usage, error.to_string()))?;
        }
        // A killed process leaves this file behind.
        let _ = std::fs::remove_file(dir.join(STOPPING_FILE));

        let mut config = options.config;
        config.cluster.dir = dir.clone();
        config.cluster.token_file = dir.join("token");
        ensure_token(&config.cluster.token_file)?;

        let authority = Authority::open(&dir.join("tls"))?;
        let listen = config.http.listen.ip();
        let reached = if listen.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { listen };
        let names = Vec::from_iter((!listen.is_loopback()).then(|| reached.to_string()));
        config.tls = authority.issue("host", &names)?;

        config.store.uri = config.store_uri();
        probe_store(&config).await?;
        probe_data_plane(&config)?;

        config.coordinator.members = members(&listeners)?;
        if options.port == 0 {
            config.http.listen.set_port(0);
        } else if config.http.listen == ClusterConfig::default().http.listen {
            config.http.listen.set_port(options.port.checked_add(HTTP_OFFSET).unwrap_or(0));
        }

        let access = Access {
            coordinators: config.coordinator.addresses(),
            tls: authority.issue("client", &[])?,
            token_file: config.cluster.token_file.clone(),
            store_uri: config.store.uri.clone(),
            config: options.config_file.as_deref().map(absolute).transpose()?,
            pid: std::process::id(),
            ..Access::default()
        };

        let mut embedded = Self {
            access,
            config,
            workers: Parts::new(),
            coordinators: Parts::new(),
            _locks: locks,
        };
        embedded.start_coordinators(listeners, options.is_reader)?;
        embedded.start_workers(
            options.workers,
            options.slots,
            options.endpoint_slots,
            options.is_temporary,
        )?;

        if !options.is_reader {
            let document = serde_json::to_vec_pretty(&embedded.access)
                .or_internal("cannot describe the cluster")?;
            write_private(&dir.join(CLIENT_FILE), &document)?;
        }
        Ok(embedded)
    }

    fn start_coordinators(&mut self, listeners: Vec<TcpListener>, is_reader: bool) -> Result<()> {
        let token = self.access.token()?;
        for (index, listener) in listeners.into_iter().enumerate() {
            let mut config = self.config.clone();
            config.coordinator.node = NodeId(index as u64 + 1);
            // Each coordinator has its own HTTP port.
            let port = config.http.listen.port();
            if port > 0 {
                config.http.listen.set_port(port.saturating_add(index as u16));
            }
            if config.http.apps_port > 0 {
                config.http.apps_port = config.http.apps_port.saturating_add(index as u16);
            }

            let keys = store::SigningKeys::of_token(token.clone());
            let (fronts, handlers) = match is_reader {
                true => Default::default(),
                false => fronts::start(&config, &self.access.coordinators, &keys)?,
            };
            let options = CoordinatorOptions {
                fronts,
                handlers,
                config,
                keys,
                validate: Arc::new(validate_job),
                listener: Some(listener),
                is_active: !is_reader,
            };

            let shutdown = self.coordinators.shutdown.clone();
            let run = async move { Ok(Coordinator::run(options, shutdown).await?) };
            self.coordinators.running.spawn(run);
        }
        Ok(())
    }

    fn start_workers(
        &mut self,
        workers: u32,
        slots: u32,
        endpoint_slots: u32,
        is_temporary: bool,
    ) -> Result<()> {
        let program = own_program()?;
        for index in 1..=workers {
            let name: Name = format!("w{index}").parse()?;
            let options = WorkerOptions {
                version: env!("COHORT_VERSION").to_owned(),
                config: self.config.clone(),
                dir: self.config.cluster.dir.join(format!("worker-{name}")),
                name,
                slots,
                endpoint_slots,
                coordinators: self.access.coordinators.clone(),
                token: self.access.token()?,
                program: program.clone(),
                config_file: self.access.config.clone(),
                is_temporary,
            };
            let shutdown = self.workers.shutdown.clone();
            let run = async move { Ok(Worker::run(options, shutdown).await?) };
            self.workers.running.spawn(run);
        }
        Ok(())
    }

    /// Starts a cluster, runs `work` and stops the cluster. `work` prints its own result, so that
    /// the result is visible even if the cluster does not stop cleanly.
    pub async fn run<T>(
        options: EmbeddedOptions,
        signals: &mut Signals,
        work: impl AsyncFnOnce(Access, ClusterClient, &mut Signals) -> Result<T>,
    ) -> Result<T> {
        let mut embedded = signals.or_exit(Self::start(options)).await?;
        let access = embedded.access.clone();

        let worked = async {
            let client = access.connect().await?;
            work(access, client, signals).await
        };
        let ended = tokio::select! {
            ended = worked => ended,
            error = embedded.failed() => Err(error),
        };

        let stopped = signals.or_exit(embedded.stop()).await;
        ended.and_then(|done| stopped.map(|()| done))
    }

    /// Waits until a coordinator or worker fails.
    pub async fn failed(&mut self) -> CliError {
        tokio::select! {
            error = self.workers.failed() => error,
            error = self.coordinators.failed() => error,
        }
    }

    /// Stops the cluster and returns the first error. The workers stop first, so that the
    /// coordinators can record the last checkpoints. Jobs continue from these when the cluster runs
    /// again.
    pub async fn stop(self) -> Result<()> {
        let limit = self.config.worker.stop_timeout.0 + STOP_MARGIN;
        let stopping = self.config.cluster.dir.join(STOPPING_FILE);
        // A full disk must not keep the cluster from stopping.
        let _ = File::create(&stopping);

        let workers = self.workers.stop("the workers", limit).await;
        coordinator::finish_publishing(STOP_MARGIN).await;
        let coordinators = self.coordinators.stop("the coordinators", STOP_MARGIN).await;
        let _ = std::fs::remove_file(stopping);
        workers.and(coordinators)
    }
}

/// Locks a cluster's folder for this process. The kernel releases the locks when the process ends,
/// even after a crash. A read-only cluster locks only the records, and other processes wait for it
/// to finish.
async fn lock(dir: &Path, is_reader: bool) -> Result<Vec<Flock<File>>> {
    let running = match is_reader {
        true => None,
        false => Some(
            wait_for_lock(dir, LOCK_FILE, LOCK_ATTEMPTS).await?.ok_or_else(|| already_runs(dir))?,
        ),
    };

    // A read-only cluster tries only once. Its caller then checks whether the real cluster has
    // started.
    let attempts = if is_reader { 1 } else { RECORDS_ATTEMPTS };
    let locking = wait_for_lock(dir, RECORDS_LOCK_FILE, attempts);
    let records =
        waiting::announce("another command that reads this cluster's records", locking).await?;
    let records = records.ok_or_else(|| {
        let text = format!("another command reads the records in `{}`", dir.display());
        CliError::new(ExitClass::Conflict, text).with_hint("try again when it has ended")
    })?;
    Ok(running.into_iter().chain([records]).collect())
}

/// Takes the lock, or returns `None` if another process still holds it after `attempts` tries.
async fn wait_for_lock(dir: &Path, name: &str, attempts: u32) -> Result<Option<Flock<File>>> {
    for _ in 0..attempts {
        if let Some(lock) = try_lock(dir, name)? {
            return Ok(Some(lock));
        }
        tokio::time::sleep(LOCK_INTERVAL).await;
    }
    Ok(None)
}

/// Takes the lock, or returns `None` if another process holds it.
fn try_lock(dir: &Path, name: &str) -> Result<Option<Flock<File>>> {
    let path = dir.join(name);
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.or_usage(format!("cannot open `{}`", path.display()))?;
    match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(Some(lock)),
        Err((_, nix::errno::Errno::EWOULDBLOCK)) => Ok(None),
        Err((_, error)) => {
            Err(CliError::internal(format!("cannot lock `{}`: {error}", path.display())))
        }
    }
}

fn already_runs(dir: &Path) -> CliError {
    let holder = Access::read(dir).map_or(String::new(), |a| format!(" (process {})", a.pid));
    let text = format!("a cluster is already running in `{}`{holder}", dir.display());
    CliError::new(ExitClass::Conflict, text)
        .with_hint("use that cluster without --local, or choose another folder with --dir")
}

/// Returns an error if the store cannot be used for checkpoints.
pub async fn probe_store(config: &ClusterConfig) -> Result<()> {
    let store = store::Store::open(&config.store, &config.store_uri())?;
    Ok(store.probe().await?)
}

/// Describes each file of `[tls]` that cannot be opened.
pub fn unreadable_tls_files(tls: &TlsSection) -> Vec<String> {
    let mut problems = Vec::new();
    for (key, path) in [("ca", &tls.ca), ("certificate", &tls.certificate), ("key", &tls.key)] {
        if !path.as_os_str().is_empty()
            && let Err(error) = File::open(path)
        {
            problems.push(format!("tls.{key} `{}`: {error}", path.display()));
        }
    }
    problems
}

/// Warns that `[tls]` is ignored, because an embedded cluster issues its own certificates. Missing
/// files are not an error, because earlier releases started anyway.
fn warn_about_unused_tls(tls: &TlsSection, dir: &Path, is_temporary: bool) {
    let own_folder = dir.join("tls");
    let is_own = std::path::absolute(&tls.ca).is_ok_and(|ca| ca.starts_with(&own_folder));
    if !tls.is_enabled() || is_own {
        return;
    }

    let problems = unreadable_tls_files(tls);
    for problem in &problems {
        eprintln!("warning: {problem}");
    }
    if !is_temporary || !problems.is_empty() {
        eprintln!(
            "warning: [tls] is only for `cluster coordinator` and `cluster worker`; this cluster uses its own certificates in `{}`",
            own_folder.display()
        );
    }
}

/// Returns an error if ranks could not use the certificates and addresses.
pub fn probe_data_plane(config: &ClusterConfig) -> Result<()> {
    trainer::tcp_options(&DataPlane::of(config))?;
    Ok(())
}

fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).or_usage(format!("cannot use `{}`", path.display()))
}

fn bind(coordinators: u32, port: u16) -> Result<Vec<TcpListener>> {
    if ![1, 3, 5].contains(&coordinators) {
        let text = format!("--coordinators {coordinators}: expected 1, 3 or 5");
        return Err(CliError::usage(text)
            .with_hint("an even number tolerates no more failures than the next smaller odd one"));
    }

    (0..coordinators)
        .map(|index| {
            let wanted = if port == 0 { Some(0) } else { port.checked_add(index as u16) };
            let wanted = wanted.ok_or_else(|| {
                let last = u16::MAX - (coordinators as u16 - 1);
                CliError::usage(format!(
                    "--port {port}: expected at most {last}, as each of the {coordinators} \
                     coordinators needs a port"
                ))
            })?;

            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, wanted));
            let listener = TcpListener::bind(address).map_err(|error| {
                let text = format!("cannot listen on {address}: {error}");
                CliError::new(ExitClass::Unavailable, text).with_hint(
                    "another cluster may be running: stop it, or choose another port with --port",
                )
            })?;
            listener.set_nonblocking(true).or_internal(format!("cannot use {address}"))?;
            Ok(listener)
        })
        .collect()
}

fn members(listeners: &[TcpListener]) -> Result<Vec<Member>> {
    let member = |(node, listener): (u64, &TcpListener)| {
        let address = listener.local_addr().or_internal("a listener has no address")?;
        Ok(Member { node: NodeId(node), address: address.into() })
    };
    (1..).zip(listeners).map(member).collect()
}
