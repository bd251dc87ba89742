//! The worker's options, startup, main loop and shutdown.
//!
//! The task manager runs tasks on the leader's orders, and the *ledger* queues their reports for
//! the leader. A *notice* is a warning that the host may be reclaimed.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::config::ClusterConfig;
use api::protocol::capabilities::MissingCapability;
use api::protocol::data_plane::DataPlane;
use api::protocol::members::AddressBook;
use api::protocol::session::{Assignment, CoordinatorMessage, LeaveScope, WorkerHello};
use api::protocol::tenant::IsolationSupport;
use api::random::random_u64;
use api::resources::HostResources;
use api::units::ByteSize;
use api::{Address, Name, Secret};
use store::Store;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{error, info, warn};

use crate::credentials::WorkerCredentials;
use crate::error::WorkerError;
use crate::exec::CacheCleaner;
use crate::host::capabilities;
use crate::host::cgroup::ControlGroups;
use crate::host::diagnostics::HostInspector;
use crate::host::folder::WorkerFolder;
use crate::host::health::{GpuTest, HealthCheckRunner, HostCheck, LazyGpuTest};
use crate::host::leave::{LeaveReason, LeaveReasons, task_grace_period};
use crate::host::notice::{NoticeWatcher, ReclaimNotice, Urgency};
use crate::host::overlay_disk::OverlayScratch;
use crate::host::resources::{self, ResourceSources};
use crate::host::usage::GpuMeter;
use crate::offload::OffloadHost;
use crate::output::archive::OutputArchiver;
use crate::output::flight::DiagnosticsWriter;
use crate::output::spool::Spooler;
use crate::prometheus::WorkerMetrics;
use crate::session::{Session, SessionOptions};
use crate::snapshots::Snapshots;
use crate::stores::TaskStores;
use crate::tasks::agent::TaskManager;
use crate::tasks::app::ClusterAccess;
use crate::tasks::context::WorkerContext;
use crate::tasks::ledger::Ledger;
use crate::tasks::process::Spawner;
use crate::tasks::run_folder::{RunFolders, queue_leftover_uploads};
use crate::tasks::strays;
use crate::tasks::task::{STOP_TIMEOUT_REASON, store_config_for_ranks};
use crate::tenant::fences::ProjectFences;
use crate::tracking::MlflowProxy;

/// How many orders can be queued for the task manager, which handles each without blocking.
const ORDER_QUEUE_CAPACITY: usize = 256;
/// How long shutdown waits for the leader to acknowledge the final reports. If they are lost, the
/// leader learns that the tasks have exited when the worker's lease expires.
const FINAL_REPORTS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long shutdown waits for log uploads. The worker's next run uploads the rest.
const FINAL_LOGS_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to repeat the kill for tasks that have not exited.
const KILL_INTERVAL: Duration = Duration::from_secs(1);
/// After this many kills, the worker exits even if a task has not finished. That happens if its
/// process is stuck in the kernel or the store is down. The task's record stays on disk, and the
/// worker refuses to start again while the process exists.
const MAX_KILL_ATTEMPTS: u32 = 10;
/// The stop reason given to tasks at shutdown.
const STOP_REASON: &str = "the worker is shutting down";
/// Why a worker leaves after a signal. Appears in "`w2` is leaving: …".
const SIGNAL_LEAVE_CAUSE: &str = "its process was told to terminate";

/// The settings needed to run a worker.
pub struct WorkerOptions {
    /// The whole cluster.toml.
    pub config: ClusterConfig,
    /// The file that `config` was read from, which may contain keys.
    pub config_file: Option<PathBuf>,
    /// The worker's name, unique in the cluster.
    pub name: Name,
    /// How many tasks the worker can run at once. At least 1.
    pub slots: u32,
    /// How many small replicas the worker runs in addition; see [`HostResources::endpoint_slots`].
    pub endpoint_slots: u32,
    /// Coordinators to try in turn. Any of them knows the leader.
    pub coordinators: Vec<Address>,
    /// The cluster's token, or this worker's own key.
    pub token: Secret,
    /// The cluster binary, started as `rank` and `replica`.
    pub binary_path: PathBuf,
    /// The binary's version, recorded with each run.
    pub version: String,
    /// This worker's folder, which only one worker can use at a time.
    pub dir: PathBuf,
    /// Whether the worker lives for a single command, such as `submit --local`. If so, a broken GPU
    /// fails the tasks assigned to it, instead of taking the whole host out of service.
    pub is_temporary: bool,
}

/// Runs the cluster's tasks on one host.
pub struct Worker;

impl Worker {
    /// Runs until `shutdown` is cancelled, a notice announces that the host will be reclaimed, or
    /// the cluster rejects the worker. Then stops all tasks and waits for them to exit.
    pub async fn run(
        mut options: WorkerOptions,
        shutdown: CancellationToken,
    ) -> Result<(), WorkerError> {
        if options.coordinators.is_empty() {
            return Err(WorkerError::Options("no coordinator address is configured".into()));
        }
        if options.slots == 0 {
            return Err(WorkerError::Options("a worker needs at least 1 slot, found 0".into()));
        }
        let offline_check = options.config.worker.notices.check_offline();
        offline_check.map_err(|error| WorkerError::Options(error.to_string()))?;

        // Check the certificates now, because a later error would look like an unreachable cluster.
        for address in &options.coordinators {
            api::protocol::connect::endpoint(address, &options.config.tls)?;
        }

        // Make the path absolute, because programs receive paths inside it and have a different
        // working directory.
        options.dir = std::path::absolute(&options.dir)
            .map_err(|source| WorkerError::io("find", &options.dir, source))?;
        let mlflow_proxy = MlflowProxy::open().await.map_err(|error| {
            WorkerError::Options(format!("cannot open a port on 127.0.0.1 for MLflow: {error}"))
        })?;
        let access =
            ClusterAccess::new(&options).with_tunnel(mlflow_proxy.leader.subscribe()).await;
        let access = access.map_err(|error| {
            WorkerError::Options(format!("cannot open a port on 127.0.0.1 for programs: {error}"))
        })?;
        access.use_issuer(&options.token, &mut options.config.store.s3);

        let config = &options.config;
        if let Some(packages) = &config.worker.packages {
            crate::exec::set_package_folder(packages);
        }

        let folder = open_folder(options.dir.clone()).await?;
        let uri = config.store_uri();
        let store = Store::open(&config.store, &uri)?;
        let thread_error = |source| WorkerError::io("start a thread for", &options.dir, source);
        let spooler =
            Spooler::start(folder.logs_dir(), config.worker.log_bytes.0).map_err(thread_error)?;
        let store_config = store_config_for_ranks(config.store.clone(), uri);
        let stores = TaskStores::new(store.clone(), store_config.clone(), folder.logs_dir());
        let diagnostics_writer = DiagnosticsWriter::new(stores.clone());
        let archiver =
            OutputArchiver::start(stores.clone(), folder.logs_dir(), spooler.upload_ready.clone());
        let overlay_scratch = create_overlay_scratch(options.dir.clone()).await?;
        let folders = RunFolders::new(options.dir.join("runs"), stores, options.name.clone())
            .with_overlay_root(overlay_scratch.as_ref().map(|it| it.folder().to_owned()));
        let folders = Arc::new(folders);
        let _cleaner =
            CacheCleaner::start(&folders.cache("images"), &options.dir, config.worker.cache_size)
                .map_err(thread_error)?;

        crate::host::cgroup::claim_container_cgroup();
        let fences = ProjectFences::new(&config.worker, Arc::clone(&folders));
        let control_groups = open_control_groups(&folder).await?;
        let overlay_dir = folders.overlay_root().unwrap_or(&options.dir);
        // No other worker will ever join a temporary one, so its tasks fail instead of waiting.
        let missing_capabilities = if options.is_temporary {
            None
        } else {
            capabilities::probe_worker(&options.binary_path, &control_groups, overlay_dir).await
        };
        let inspector = HostInspector::new(
            &options,
            store,
            fences.isolation.clone(),
            missing_capabilities.clone(),
        );
        let ledger = Arc::new(Ledger::new());
        queue_leftover_uploads(&folders, &ledger);

        let detected_resources =
            resources::detect(&ResourceSources::from_host(), config.worker.gpus.as_ref()).await;
        let locked_memory = crate::LockedMemory::raise_limit();
        if let Some(warning) =
            locked_memory.warning().filter(|_| !detected_resources.gpus.is_empty())
            && !config.worker.data_ip().is_loopback()
        {
            tracing::warn!("{warning}");
        }
        let address = Some(config.worker.data_ip());
        let labels = config.worker.labels.clone();
        let resources = HostResources {
            address,
            labels,
            endpoint_slots: options.endpoint_slots,
            plaintext_data: config.worker.plaintext_data,
            ..detected_resources
        };

        let (snapshots, _snapshot_server) = start_snapshots(config, resources.memory).await;
        let session_config = session_options(
            &options,
            resources.clone(),
            fences.isolation.clone(),
            missing_capabilities.unwrap_or_default(),
            Arc::clone(&snapshots),
        )?;
        let (tested_by_health_checks, tested_on_first_use) = match options.is_temporary {
            true => (HostResources::default(), resources.clone()),
            false => (resources.clone(), HostResources::default()),
        };
        let gpu_test =
            GpuTest::new(options.binary_path.clone(), tested_by_health_checks, ledger.clone());

        let name = options.name.clone();
        let slots = options.slots;
        let metrics =
            WorkerMetrics { name, slots, resources: resources.clone(), ledger: ledger.clone() };
        let _metrics_server = metrics.expose(config, &options.token).await?;

        let fork_servers = Arc::default();
        let context = Arc::new(WorkerContext {
            version: options.version.clone(),
            resources,
            lazy_gpu_test: LazyGpuTest::new(options.binary_path.clone(), tested_on_first_use),
            control_groups,
            fences,
            stop_timeout: config.worker.stop_timeout.0,
            suspension_timeout: config.worker.stopped_rank_timeout.0,
            scratch_dir: options.dir.join("scratch"),
            binary_path: options.binary_path.clone(),
            data_plane: DataPlane::from_config(config),
            store: store_config,
            serve: config.serve.clone(),
            cluster_access: access,
            tracking_url: mlflow_proxy.url.clone(),
            tracking_secret: mlflow_proxy.secret.clone(),
            watched_tasks: mlflow_proxy.watched_tasks.clone(),
            fork_servers: Arc::clone(&fork_servers),
            snapshots: Arc::clone(&snapshots),
            spawner: Spawner::start().map_err(thread_error)?,
            ledger: ledger.clone(),
            spooler,
            gpu_meter: GpuMeter::new(ResourceSources::from_host().nvidia_smi),
            archive: archiver.clone(),
            diagnostics_writer: diagnostics_writer.clone(),
            folders: Arc::clone(&folders),
        });

        let task_manager =
            TaskManager::new(folder, options.slots + options.endpoint_slots, context);
        let (orders, inbox) = mpsc::channel(ORDER_QUEUE_CAPACITY);
        let session = Session::new(
            session_config,
            inspector,
            ledger.clone(),
            folders,
            fork_servers,
            mlflow_proxy,
            orders,
        );
        let store_check = session.store_check();
        let stop_timeout = config.worker.stop_timeout.0;
        let notices = NoticeWatcher::start(&config.worker.notices);

        info!(worker = %options.name, slots = options.slots, "worker starting");
        let leave_reasons = LeaveReasons::default();
        let address = config.worker.data_ip();
        let check = HostCheck::new(
            options.dir.clone(),
            address,
            options.binary_path.clone(),
            gpu_test,
            store_check,
        );
        let health_checks = HealthCheckRunner::new(check, ledger.clone());
        shutdown.run_until_cancelled(health_checks.check_gpus_at_startup()).await;

        let worker = RunningWorker {
            task_manager,
            snapshots,
            inbox,
            ledger,
            archive: archiver,
            diagnostics_writer,
            notices,
            leave_reasons,
            checks: health_checks,
            stop_timeout,
        };
        worker.run(session, shutdown).await
    }
}

/// Locks the worker's folder and cleans up after the previous run. Must come before any other use
/// of the folder.
async fn open_folder(dir: PathBuf) -> Result<WorkerFolder, WorkerError> {
    let path = dir.clone();
    let result = tokio::task::spawn_blocking(move || {
        let folder = WorkerFolder::open(&dir)?;
        strays::kill_stray_processes(&folder)?;
        Ok(folder)
    });
    let join_error = |error| WorkerError::io("open", path, std::io::Error::other(error));
    result.await.map_err(join_error)?
}

/// Creates a local folder for overlays, if the worker's own cannot hold their changes.
async fn create_overlay_scratch(dir: PathBuf) -> Result<Option<OverlayScratch>, WorkerError> {
    let result = tokio::task::spawn_blocking(move || OverlayScratch::create_if_needed(&dir)).await;
    result.map_err(|error| WorkerError::Bug(error.to_string()))?
}

/// Opens the worker's cgroups and deletes those left by the previous run.
async fn open_control_groups(folder: &WorkerFolder) -> Result<ControlGroups, WorkerError> {
    let folder_id = folder.unique_tag()?;
    let result = tokio::task::spawn_blocking(move || ControlGroups::open(&folder_id)).await;
    result.map_err(|error| WorkerError::Bug(error.to_string()))
}

/// Opens the port for snapshots. A failure is not fatal, because programs then save to the store.
async fn start_snapshots(
    config: &ClusterConfig,
    host_memory: ByteSize,
) -> (Arc<Snapshots>, Option<AbortOnDropHandle<()>>) {
    let memory = config.worker.snapshot_memory.unwrap_or(ByteSize(host_memory.0 / 4));
    if memory.0 == 0 {
        return (Arc::default(), None);
    }

    let port = config.worker.snapshot_port;
    match Snapshots::start(&DataPlane::from_config(config), port, memory).await {
        Ok((snapshots, server)) => (snapshots, Some(server)),
        Err(error) => {
            warn!(port, %error, "cannot open worker.snapshot_port, so no checkpoints are kept in memory");
            (Arc::default(), None)
        }
    }
}

fn session_options(
    options: &WorkerOptions,
    resources: HostResources,
    isolation: IsolationSupport,
    missing_capabilities: Vec<MissingCapability>,
    snapshots: Arc<Snapshots>,
) -> Result<SessionOptions, WorkerError> {
    let incarnation = random_u64().map_err(|error| WorkerError::Bug(error.to_string()))?;
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let hello = WorkerHello {
        cluster_id: options.config.cluster.id.clone(),
        token: options.token.clone(),
        name: options.name.clone(),
        host: host.trim().to_owned(),
        slots: options.slots,
        resources,
        price: options.config.worker.host_price(),
        unhealthy_reason: None,
        supports_offloads: true,
        buffers_metric_points: true,
        accepts_task_secrets: true,
        has_rank_sockets: true,
        level: api::protocol::session::CURRENT_LEVEL,
        snapshot_address: snapshots.address,
        isolation,
        missing_capabilities,
        uploading_tasks: Vec::new(),
        incarnation,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        tasks: Vec::new(),
    };

    let coordinators = AddressBook::new(&options.config.cluster.dir, &options.coordinators);
    let host = OffloadHost::new(
        &options.config,
        &options.dir,
        options.binary_path.clone(),
        options.token.clone(),
    );
    let credentials = WorkerCredentials::new(options.token.clone(), &options.config);
    Ok(SessionOptions {
        snapshots,
        hello,
        credentials,
        coordinators,
        host,
        tls: options.config.tls.clone(),
    })
}

/// The state of the worker's main loop.
struct RunningWorker {
    task_manager: TaskManager,
    snapshots: Arc<Snapshots>,
    inbox: mpsc::Receiver<CoordinatorMessage>,
    ledger: Arc<Ledger>,
    archive: OutputArchiver,
    diagnostics_writer: DiagnosticsWriter,
    notices: NoticeWatcher,
    leave_reasons: LeaveReasons,
    checks: HealthCheckRunner,
    stop_timeout: Duration,
}

impl RunningWorker {
    async fn run(
        mut self,
        session: Session,
        shutdown: CancellationToken,
    ) -> Result<(), WorkerError> {
        // Stops the session when this future returns or is dropped.
        let stop_session = CancellationToken::new();
        let _guard = stop_session.clone().drop_guard();
        let mut session = tokio::spawn(session.run(stop_session.clone()));

        let mut deadline = None;
        let mut kill_attempts = 0;
        let mut result = Ok(());
        loop {
            if deadline.is_some() && self.task_manager.is_idle() {
                break;
            }
            if kill_attempts > MAX_KILL_ATTEMPTS {
                error!(
                    "a task is not exiting: its process is stuck in the kernel, or its results \
                     are waiting for the store; this worker will upload them at its next start"
                );
                break;
            }

            let kill_at = deadline.unwrap_or_else(Instant::now);
            tokio::select! {
                Some(order) = self.inbox.recv() => self.handle_order(order),
                () = self.task_manager.wait_for_task_exit() => {}
                () = shutdown.cancelled(), if deadline.is_none() => {
                    info!("worker stopping");
                    deadline = Some(self.start_shutdown(SIGNAL_LEAVE_CAUSE, STOP_REASON, None));
                }
                notice = self.notices.changed(), if deadline.is_none() => {
                    deadline = self.handle_notice(notice);
                }
                () = sleep_until(kill_at), if deadline.is_some() => {
                    self.task_manager.kill_all(STOP_TIMEOUT_REASON);
                    kill_attempts += 1;
                    deadline = Some(Instant::now() + KILL_INTERVAL);
                }
                session_result = &mut session, if result.is_ok() => {
                    // The cluster rejected this worker, either at startup or because it was
                    // revoked.
                    result = match session_result {
                        Ok(Err(error)) => Err(error),
                        Ok(Ok(())) => Err(WorkerError::Bug("its session ended".into())),
                        Err(panic) => Err(WorkerError::Bug(panic.to_string())),
                    };
                    self.task_manager.kill_all("its worker was refused by the cluster");
                    self.task_manager.stop(STOP_REASON, self.stop_timeout);
                    deadline = Some(Instant::now() + self.stop_timeout);
                }
            }
        }

        let archiver = self.archive.clone();
        let diagnostics_writer = self.diagnostics_writer.clone();
        let flush_logs = async move {
            let uploads = async { tokio::join!(archiver.flush(true), diagnostics_writer.finish()) };
            if timeout(FINAL_LOGS_TIMEOUT, uploads).await.is_err() {
                warn!(
                    "the last log lines are not uploaded yet: they will be uploaded at the next start"
                );
            }
        };
        if result.is_ok() {
            tokio::join!(self.flush_final_reports(), flush_logs);
        } else {
            flush_logs.await;
        }

        stop_session.cancel();
        if result.is_ok() {
            // The session finishes immediately once cancelled.
            let _ = session.await;
            self.notices.acknowledge_departure().await;
        }
        result
    }

    /// Starts shutting down, and returns the deadline for the tasks to exit. `time_left` is the
    /// host's remaining lifetime, if known.
    fn start_shutdown(
        &mut self,
        leave_cause: &str,
        stop_reason: &str,
        time_left: Option<Duration>,
    ) -> Instant {
        let grace_period = task_grace_period(self.stop_timeout, time_left);
        let deadline = time_left.map(|time_left| Instant::now() + time_left);
        self.leave_reasons.shutdown =
            Some(LeaveReason { scope: LeaveScope::Exit, cause: leave_cause.to_owned(), deadline });

        // Notify the leader first, so that the task exits do not count as failures.
        self.ledger.set_leave_reason(self.leave_reasons.most_severe());
        self.task_manager.stop(stop_reason, grace_period);
        Instant::now() + grace_period
    }

    /// Handles a new notice, or the withdrawal of the previous one. Returns the deadline for the
    /// tasks to exit, if they must.
    fn handle_notice(&mut self, notice: Option<ReclaimNotice>) -> Option<Instant> {
        match notice {
            Some(notice) if notice.urgency == Urgency::Leave => {
                info!(target: "status", cause = notice.cause, "worker leaving");
                let reason = format!("the worker is leaving: {}", notice.cause);
                return Some(self.start_shutdown(&notice.cause, &reason, notice.time_left()));
            }
            notice => {
                self.leave_reasons.avoid = notice.map(|notice| LeaveReason {
                    scope: LeaveScope::Cordon,
                    deadline: notice.time_left().map(|time_left| Instant::now() + time_left),
                    cause: notice.cause,
                });
                self.ledger.set_leave_reason(self.leave_reasons.most_severe());
            }
        }
        None
    }

    fn handle_order(&mut self, order: CoordinatorMessage) {
        if let CoordinatorMessage::Start { task, assignment, secrets: Some(secrets), .. } = &order
            && let Assignment::Command(command) = &**assignment
            && let Some(peers) = &command.snapshots
        {
            self.snapshots.register(&task.workload, peers, &secrets.snapshots);
        }

        match order {
            // The worker is already shutting down, which takes precedence over draining.
            CoordinatorMessage::Drain { .. } | CoordinatorMessage::Undrain
                if self.leave_reasons.shutdown.is_some() =>
            {
                self.ledger.resend_leave_status();
            }
            CoordinatorMessage::Drain { deadline, reason } => {
                info!(target: "status", reason, "worker draining");
                let grace_period =
                    task_grace_period(self.stop_timeout, deadline.map(|span| span.0));
                let deadline = deadline.map(|span| Instant::now() + span.0);
                let cause = reason.clone();
                self.leave_reasons.drain =
                    Some(LeaveReason { scope: LeaveScope::Drain, cause, deadline });
                self.ledger.set_leave_reason(self.leave_reasons.most_severe());
                self.ledger.resend_leave_status();
                self.task_manager.stop(&reason, grace_period);
            }
            CoordinatorMessage::Undrain => {
                info!("worker is accepting tasks again");
                self.leave_reasons.drain = None;
                self.ledger.set_leave_reason(self.leave_reasons.most_severe());
                self.ledger.resend_leave_status();
                self.task_manager.reopen();
            }
            CoordinatorMessage::Check { request, reason } => {
                self.checks.start_check(request, &reason)
            }
            order => self.task_manager.handle_message(order),
        }
    }

    /// Waits a limited time for the leader to acknowledge all reports, while still handling orders.
    async fn flush_final_reports(&mut self) {
        let mut changes = self.ledger.subscribe();
        let deadline = Instant::now() + FINAL_REPORTS_TIMEOUT;
        while self.ledger.pending_fact_count() > 0 || self.ledger.awaits_leave_ack() {
            tokio::select! {
                changed = changes.changed() => if changed.is_err() {
                    return;
                },
                Some(order) = self.inbox.recv() => self.handle_order(order),
                () = sleep_until(deadline) => {
                    let facts = self.ledger.pending_fact_count();
                    return warn!(facts, "no coordinator accepted the last reports");
                }
            }
        }
    }
}
