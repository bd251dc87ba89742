//! Runs a cluster in this process: coordinators, workers, and a folder as the object store. It uses
//! the same code and protocols as a cluster of several hosts. Ranks run as separate processes.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::config::{ClusterConfig, CoordinatorMember, TlsSection};
use api::protocol::app::PORT_FILE_VARIABLE;
use api::protocol::data_plane::DataPlane;
use api::units::TimeSpan;
use api::{ExitClass, Name, NodeId};
use client::ClusterClient;
use coordinator::{Coordinator, CoordinatorOptions};
use store::LockFile;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use worker::{Worker, WorkerOptions};

use crate::args::GlobalArgs;
use crate::certificates::{
    CertificateAuthority, create_private_folder, ensure_token, write_private,
};
use crate::context::{CLIENT_FILE, ClusterAccess, LOCK_FILE, STARTING_LOCK_FILE};
use crate::error::{CliError, ErrorContext, Result};
use crate::processes::current_binary;
use crate::signals::Signals;
use crate::task_handlers::validate_job;
use crate::{frontends, python_package, slow_cluster};

/// This file exists from when the cluster is asked to stop until it has stopped.
pub const STOPPING_FILE: &str = "stopping";
/// A process holds a lock on this file while it uses the cluster's records.
const RECORDS_LOCK_FILE: &str = "records.lock";
/// How often to check whether a lock is free.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Attempts to lock the cluster. One is not enough, because `is_running` holds the lock briefly.
const LOCK_ATTEMPTS: u32 = 10;
/// What a process waits for while another one holds the lock on the records.
pub const OTHER_READER: &str = "another command that reads this cluster's records";

/// The distance from a coordinator's port to its HTTP port, as from 7070 to 7080.
const HTTP_PORT_OFFSET: u16 = 10;

/// Extra time for a shutdown, after the time that ranks have to stop. In this time, workers kill
/// the remaining ranks and report the last events and log lines.
const STOP_MARGIN: Duration = Duration::from_secs(30);

/// How long a failing node may take from closing its port to returning its error.
const NODE_EXIT_TIMEOUT: Duration = Duration::from_secs(3);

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
    pub is_read_only: bool,
    /// Whether the cluster stops when one command's work is done.
    pub is_temporary: bool,
}

impl EmbeddedOptions {
    /// Returns options for one coordinator and one worker on free ports, for a single job or
    /// command.
    pub fn local(global: &GlobalArgs, dir: PathBuf, config: ClusterConfig, slots: u32) -> Self {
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
            is_read_only: false,
            is_temporary: true,
        }
    }

    /// Returns options that start only a stopped cluster's coordinators, to read its records.
    pub fn read_only(dir: PathBuf, access: &ClusterAccess) -> Result<Self> {
        let config_file = access.config.clone();
        let config = config_file.as_deref().map(crate::context::read_config).transpose()?;
        let coordinators = access.coordinators.len() as u32;
        for node in 1..=coordinators {
            let log = dir.join(format!("raft/n{node}/raft.redb"));
            if !log.exists() {
                let message =
                    format!("the records of coordinator {node} are missing: `{}`", log.display());
                return Err(CliError::new(ExitClass::Corrupt, message));
            }
        }

        let mut config = config.unwrap_or_default();
        // Reading must not change anything. A long grace period keeps the jobs of the absent
        // workers as they are, and a retention of 0 disables expiry.
        config.coordinator.grace_period = TimeSpan::seconds(24 * 3600);
        config.coordinator.retention = TimeSpan::seconds(0);
        Ok(Self {
            dir,
            config,
            config_file,
            coordinators,
            workers: 0,
            slots: 0,
            endpoint_slots: 0,
            port: 0,
            is_read_only: true,
            is_temporary: true,
        })
    }
}

/// A cluster that is running inside this process.
pub struct EmbeddedCluster {
    /// How clients reach the cluster.
    pub access: ClusterAccess,
    /// The cluster's effective settings.
    pub config: ClusterConfig,
    workers: NodeGroup,
    coordinators: NodeGroup,
    _locks: Vec<LockFile>,
}

/// The tasks that run either all coordinators or all workers, which stop together.
struct NodeGroup {
    tasks: JoinSet<Result<()>>,
    shutdown: CancellationToken,
}

impl NodeGroup {
    fn new() -> Self {
        Self { tasks: JoinSet::new(), shutdown: CancellationToken::new() }
    }

    /// Waits until a node fails, ignoring nodes that exit without an error.
    async fn wait_for_failure(&mut self) -> CliError {
        loop {
            match self.tasks.join_next().await {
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
    async fn stop(mut self, description: &str, timeout: Duration) -> Result<()> {
        self.shutdown.cancel();
        let mut first_error = Ok(());
        let join_all = tokio::time::timeout(timeout, async {
            while let Some(result) = self.tasks.join_next().await {
                if let (Ok(Err(error)), true) = (result, first_error.is_ok()) {
                    first_error = Err(error);
                }
            }
        });

        if join_all.await.is_err() {
            return Err(CliError::internal(format!(
                "{description} did not stop within {timeout:?}"
            )));
        }
        first_error
    }
}

impl EmbeddedCluster {
    /// Starts the cluster. Binds the ports and locks the folder before it writes any file, so that
    /// a failed start does not damage a cluster that already runs there.
    pub async fn start(options: EmbeddedOptions) -> Result<Self> {
        let dir = absolute_path(&options.dir)?;
        // Inside a notebook, refuse to take over the folder that connects it to its own cluster.
        if std::env::var_os(PORT_FILE_VARIABLE)
            .is_some_and(|it| Path::new(&it).parent() == Some(&*dir))
        {
            let message =
                format!("this notebook reaches its cluster through the folder `{}`", dir.display());
            return Err(CliError::usage(message)
                .with_hint("for another cluster, choose another folder with --dir"));
        }

        if !options.is_read_only {
            warn_about_unused_tls(&options.config.tls, &dir, options.is_temporary);
        }

        let listeners = bind_listeners(options.coordinators, options.port)?;
        create_private_folder(&dir)?;
        let FolderLocks { locks, starting_lock } =
            lock_cluster_folder(&dir, options.is_read_only).await?;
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

        let authority = CertificateAuthority::open(&dir.join("tls"))?;
        let listen_ip = config.http.listen.ip();
        let reachable_ip =
            if listen_ip.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { listen_ip };
        let certificate_names =
            Vec::from_iter((!listen_ip.is_loopback()).then(|| reachable_ip.to_string()));
        config.tls = authority.issue("host", &certificate_names)?;

        config.store.uri = config.store_uri();
        probe_store(&config).await?;
        probe_data_plane(&config)?;

        config.coordinator.members = raft_members(&listeners)?;
        if options.port == 0 {
            config.http.listen.set_port(0);
        } else if config.http.listen == ClusterConfig::default().http.listen {
            config.http.listen.set_port(options.port.checked_add(HTTP_PORT_OFFSET).unwrap_or(0));
        }

        let access = ClusterAccess {
            coordinators: config.coordinator.addresses(),
            tls: authority.issue("client", &[])?,
            token_file: config.cluster.token_file.clone(),
            store_uri: config.store.uri.clone(),
            config: options.config_file.as_deref().map(absolute_path).transpose()?,
            pid: std::process::id(),
            ..ClusterAccess::default()
        };

        let mut cluster = Self {
            access,
            config,
            workers: NodeGroup::new(),
            coordinators: NodeGroup::new(),
            _locks: locks,
        };
        cluster.start_coordinators(listeners, options.is_read_only)?;
        cluster.start_workers(
            options.workers,
            options.slots,
            options.endpoint_slots,
            options.is_temporary,
        )?;

        if !options.is_read_only {
            let document = serde_json::to_vec_pretty(&cluster.access)
                .or_internal("cannot describe the cluster")?;
            write_private(&dir.join(CLIENT_FILE), &document)?;
            python_package::refresh_if_unpacked();
        }
        drop(starting_lock);
        Ok(cluster)
    }

    fn start_coordinators(
        &mut self,
        listeners: Vec<TcpListener>,
        is_read_only: bool,
    ) -> Result<()> {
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

            let keys = store::SigningKeys::from_token(token.clone());
            let (frontends, handlers) = match is_read_only {
                true => Default::default(),
                false => frontends::build_frontends(&config, &self.access.coordinators, &keys)?,
            };
            let options = CoordinatorOptions {
                frontends,
                handlers,
                config,
                keys,
                validate_job: Arc::new(validate_job),
                listener: Some(listener),
                is_active: !is_read_only,
            };

            let shutdown = self.coordinators.shutdown.clone();
            let run = async move {
                // Opening a large Raft log blocks the thread, which must not stop this process's
                // timers and signals.
                let mut run = Box::pin(Coordinator::run(options, shutdown));
                let result = std::future::poll_fn(|context| {
                    tokio::task::block_in_place(|| run.as_mut().poll(context))
                });
                Ok(result.await?)
            };
            self.coordinators.tasks.spawn(run);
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
        let binary = current_binary()?;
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
                binary_path: binary.clone(),
                config_file: self.access.config.clone(),
                is_temporary,
            };
            let shutdown = self.workers.shutdown.clone();
            let run = async move { Ok(Worker::run(options, shutdown).await?) };
            self.workers.tasks.spawn(run);
        }
        Ok(())
    }

    /// Starts a cluster, runs `work` and stops the cluster. `work` prints its own result, so that
    /// the result is visible even if the cluster does not stop cleanly.
    pub async fn run<T>(
        options: EmbeddedOptions,
        signals: &mut Signals,
        work: impl AsyncFnOnce(ClusterAccess, ClusterClient, &mut Signals) -> Result<T>,
    ) -> Result<T> {
        let mut cluster = signals.or_exit(Self::start(options)).await?;
        let access = cluster.access.clone();

        let work_future = async {
            let client = access.connect().await?;
            work(access, client, signals).await
        };
        let result = cluster.supervise(work_future).await;

        let stop_result = signals.or_exit(cluster.stop()).await;
        result.and_then(|value| stop_result.map(|()| value))
    }

    /// Runs `work`, unless a coordinator or worker fails first. If `work` only loses its
    /// connection to a failing node, returns the error of that node.
    pub async fn supervise<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let result = tokio::select! {
            result = work => result,
            error = self.wait_for_failure() => return Err(error),
        };

        match result {
            Err(error) if error.class() == ExitClass::Unavailable => {
                let cause = tokio::time::timeout(NODE_EXIT_TIMEOUT, self.wait_for_failure()).await;
                Err(cause.unwrap_or(error))
            }
            result => result,
        }
    }

    /// Waits until a coordinator or worker fails.
    pub async fn wait_for_failure(&mut self) -> CliError {
        tokio::select! {
            error = self.workers.wait_for_failure() => error,
            error = self.coordinators.wait_for_failure() => error,
        }
    }

    /// Stops the cluster and returns the first error. The workers stop first, so that the
    /// coordinators can record the last checkpoints. Jobs continue from these when the cluster runs
    /// again.
    pub async fn stop(self) -> Result<()> {
        let timeout = self.config.worker.stop_timeout.0 + STOP_MARGIN;
        let stopping_file = self.config.cluster.dir.join(STOPPING_FILE);
        // A full disk must not keep the cluster from stopping.
        let _ = File::create(&stopping_file);

        let workers_result = self.workers.stop("the workers", timeout).await;
        coordinator::finish_publishing(STOP_MARGIN).await;
        let coordinators_result = self.coordinators.stop("the coordinators", STOP_MARGIN).await;
        let _ = std::fs::remove_file(stopping_file);
        workers_result.and(coordinators_result)
    }
}

/// The locks on a cluster's folder. The kernel releases them when the process ends, even after a
/// crash.
struct FolderLocks {
    /// The locks to hold until the cluster has stopped.
    locks: Vec<LockFile>,
    /// Makes other commands wait until the folder has this cluster's addresses.
    starting_lock: Option<StartingLock>,
}

/// The lock on [`STARTING_LOCK_FILE`]. Dropping it deletes the file, so that a failed start leaves
/// the folder as it was.
struct StartingLock {
    path: PathBuf,
    _lock: LockFile,
}

impl StartingLock {
    /// The caller must hold the lock on [`LOCK_FILE`].
    async fn acquire(dir: &Path) -> Result<Option<Self>> {
        let Some(lock) = wait_for_lock(dir, STARTING_LOCK_FILE, LOCK_ATTEMPTS).await? else {
            return Ok(None);
        };

        // `cluster down` needs the process id to stop a cluster that hangs while starting.
        let path = dir.join(STARTING_LOCK_FILE);
        std::fs::write(&path, std::process::id().to_string())
            .or_usage(format!("cannot write `{}`", path.display()))?;
        Ok(Some(Self { path, _lock: lock }))
    }
}

impl Drop for StartingLock {
    fn drop(&mut self) {
        // A leftover file is harmless, because only its lock counts.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Locks a cluster's folder for this process. A read-only cluster locks only the records, and other
/// processes wait for it to finish.
async fn lock_cluster_folder(dir: &Path, is_read_only: bool) -> Result<FolderLocks> {
    if is_read_only {
        // Try only once, because the lock holder may be the real cluster, which has just started.
        // The caller checks for that.
        let records_lock = wait_for_records_lock(dir, Duration::ZERO).await?;
        slow_cluster::note_records_locked();
        return Ok(FolderLocks { locks: vec![records_lock], starting_lock: None });
    }

    let cluster_lock = wait_for_lock(dir, LOCK_FILE, LOCK_ATTEMPTS).await?;
    let cluster_lock = cluster_lock.ok_or_else(|| already_running_error(dir))?;
    let starting_lock = StartingLock::acquire(dir).await?;
    let records_lock = wait_for_records_lock(dir, slow_cluster::timeout()?).await?;
    Ok(FolderLocks { locks: vec![cluster_lock, records_lock], starting_lock })
}

async fn wait_for_records_lock(dir: &Path, timeout: Duration) -> Result<LockFile> {
    let started_at = Instant::now();
    loop {
        if let Some(lock) = try_lock(dir, RECORDS_LOCK_FILE)? {
            return Ok(lock);
        }
        if started_at.elapsed() >= timeout {
            let message = format!("another command is reading the records in `{}`", dir.display());
            return Err(CliError::new(ExitClass::Conflict, message)
                .with_hint("try again when it has finished"));
        }

        slow_cluster::report_wait(OTHER_READER, started_at.elapsed());
        tokio::time::sleep(LOCK_POLL_INTERVAL).await;
    }
}

/// Takes the lock, or returns `None` if another process still holds it after `attempts` tries.
async fn wait_for_lock(dir: &Path, name: &str, attempts: u32) -> Result<Option<LockFile>> {
    for _ in 0..attempts {
        if let Some(lock) = try_lock(dir, name)? {
            return Ok(Some(lock));
        }
        tokio::time::sleep(LOCK_POLL_INTERVAL).await;
    }
    Ok(None)
}

/// Takes the lock, or returns `None` if another process holds it.
fn try_lock(dir: &Path, name: &str) -> Result<Option<LockFile>> {
    let path = dir.join(name);
    let lock = LockFile::open(&path).or_usage(format!("cannot open `{}`", path.display()))?;
    let is_locked = lock.try_lock().or_internal(format!("cannot lock `{}`", path.display()))?;
    Ok(is_locked.then_some(lock))
}

fn already_running_error(dir: &Path) -> CliError {
    let holder =
        ClusterAccess::read(dir).map_or(String::new(), |a| format!(" (process {})", a.pid));
    let message = format!("a cluster is already running in `{}`{holder}", dir.display());
    CliError::new(ExitClass::Conflict, message)
        .with_hint("use the running cluster (omit --local when you submit), or choose another folder with --dir")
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
    let generated_tls_dir = dir.join("tls");
    let uses_generated_certificates =
        std::path::absolute(&tls.ca).is_ok_and(|ca| ca.starts_with(&generated_tls_dir));
    if !tls.is_enabled() || uses_generated_certificates {
        return;
    }

    let problems = unreadable_tls_files(tls);
    for problem in &problems {
        eprintln!("warning: {problem}");
    }
    if !is_temporary || !problems.is_empty() {
        eprintln!(
            "warning: [tls] is only for `cluster coordinator` and `cluster worker`; this cluster uses its own certificates in `{}`",
            generated_tls_dir.display()
        );
    }
}

/// Returns an error if ranks could not use the certificates and addresses.
pub fn probe_data_plane(config: &ClusterConfig) -> Result<()> {
    trainer::tcp_options(&DataPlane::from_config(config))?;
    Ok(())
}

fn absolute_path(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).or_usage(format!("cannot use `{}`", path.display()))
}

fn bind_listeners(coordinators: u32, port: u16) -> Result<Vec<TcpListener>> {
    if ![1, 3, 5].contains(&coordinators) {
        let message = format!("--coordinators {coordinators}: expected 1, 3 or 5");
        return Err(CliError::usage(message)
            .with_hint("an even number tolerates no more failures than the next smaller odd one"));
    }

    (0..coordinators)
        .map(|index| {
            let listen_port = if port == 0 { Some(0) } else { port.checked_add(index as u16) };
            let listen_port = listen_port.ok_or_else(|| {
                let max_port = u16::MAX - (coordinators as u16 - 1);
                CliError::usage(format!(
                    "--port {port}: expected at most {max_port}, as each of the {coordinators} \
                     coordinators needs a port"
                ))
            })?;

            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, listen_port));
            let listener = TcpListener::bind(address).map_err(|error| {
                let message = format!("cannot listen on {address}: {error}");
                CliError::new(ExitClass::Unavailable, message).with_hint(
                    "another cluster may be running: stop it, or choose another port with --port",
                )
            })?;
            listener.set_nonblocking(true).or_internal(format!("cannot use {address}"))?;
            Ok(listener)
        })
        .collect()
}

fn raft_members(listeners: &[TcpListener]) -> Result<Vec<CoordinatorMember>> {
    let member = |(node, listener): (u64, &TcpListener)| {
        let address = listener.local_addr().or_internal("a listener has no address")?;
        Ok(CoordinatorMember { node: NodeId(node), address: address.into() })
    };
    (1..).zip(listeners).map(member).collect()
}
