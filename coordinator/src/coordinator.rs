//! Starts, runs and stops one coordinator.

use std::fmt;
use std::io::{ErrorKind, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::Secret;
use api::config::{ClusterConfig, ConfigError};
use api::random::random_u64;
use api::units::TimeSpan;
use coordinator_core::LeaderOptions;
use gateway::GatewayOptions;
use store::{SigningKeys, Store};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::FillArchiveError;
use crate::archive::{ArchiveLoader, Archiver, SegmentStore, fill_archive};
use crate::audit::{AuditLog, AuditRecorder};
use crate::coordinator_error::CoordinatorError;
use crate::flight::FlightLogCollector;
use crate::http::{HttpFrontend, HttpUrl};
use crate::index::RecordIndex;
use crate::leader::commands::JobValidator;
use crate::leader::gc::GarbageCollector;
use crate::leader::leader_loop::LeaderLoop;
use crate::leader::leadership::LeaderHandleWatch;
use crate::leader::term::TermOptions;
use crate::logs::log_stream::LogSources;
use crate::prometheus::MetricsCollector;
use crate::queues::EndpointQueues;
use crate::raft_node::{
    RaftFolderError, RaftHandle, RaftNode, RaftOptions, RaftService, RaftStartError, RaftStatus,
    is_token_retired,
};
use crate::readiness::log_readiness;
use crate::rpc::forward::LeaderForwarder;
use crate::rpc::peers::{PeerClients, no_majority_error};
use crate::rpc::server::{GrpcServices, reject_all_requests};
use crate::rpc::token::TokenCheck;
use crate::task_handlers::TaskHandlers;

/// Number of heartbeats that a worker sends during `worker_lease`.
const HEARTBEATS_PER_LEASE: u32 = 3;
/// How long open connections get to close when the coordinator stops.
const CONNECTION_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long deletions of old checkpoints get to finish when the coordinator stops.
const GC_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// The inputs needed to start a coordinator.
pub struct CoordinatorOptions {
    /// The configuration.
    pub config: ClusterConfig,
    /// The signing keys, initially just the cluster token. The coordinator keeps them current, and
    /// shares them with its frontends and handlers.
    pub keys: SigningKeys,
    /// Checks a job against its algorithm's schema. The caller supplies this, because this crate
    /// does not know the algorithms.
    pub validate_job: JobValidator,
    /// An already bound listener. With `None`, the coordinator listens on the configured address.
    pub listener: Option<TcpListener>,
    /// Whether the coordinator may delete unreferenced files and start the work that records
    /// request. `false` makes it read-only.
    pub is_active: bool,
    /// The services on the HTTP port other than the model endpoints.
    pub frontends: gateway::Frontends,
    /// The handlers for slow tasks that records can request.
    pub handlers: TaskHandlers,
}

/// Checks for free disk space by writing and deleting a small file.
fn check_disk_space(folder: &Path) -> Result<(), CoordinatorError> {
    let path = folder.join("raft").join("room");
    let write_result = std::fs::File::create(&path).and_then(|mut file| {
        file.write_all(&vec![0; MIN_FREE_BYTES])?;
        file.sync_all()
    });
    let _ = std::fs::remove_file(&path);
    write_result.map_err(|cause| {
        let source = RaftFolderError::Io { action: "write to", path, cause }.into();
        CoordinatorError::Raft { dir: folder.to_owned(), source: Box::new(source) }
    })
}

/// The free disk space that a coordinator needs to continue.
const MIN_FREE_BYTES: usize = 1 << 20;
/// How often a coordinator with a full disk checks for free space.
const DISK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The entry point for starting, running and restoring a coordinator.
#[derive(Debug)]
pub struct Coordinator;

impl Coordinator {
    /// Runs a coordinator until `shutdown`. While its disk is full, the coordinator cannot take
    /// part in Raft. It steps down, rejects requests with the reason, and resumes when space is
    /// available.
    ///
    /// # Errors
    /// If it cannot start, or if Raft or the server end with an error.
    pub async fn run(
        options: CoordinatorOptions,
        shutdown: CancellationToken,
    ) -> Result<(), CoordinatorError> {
        let CoordinatorOptions {
            config,
            keys,
            validate_job,
            listener,
            is_active,
            frontends,
            handlers,
        } = options;
        config.validate()?;

        // Before opening any port, ask the other coordinators whether the token has been retired.
        // Coordinators with a pre-bound listener skip this, because they start together and would
        // wait for each other's response.
        if listener.is_none() && is_token_retired(&config, &keys.current_token()).await {
            return Err(CoordinatorError::RetiredToken);
        }

        // Bind once and clone the listener for each restart, so that the gRPC port stays open while
        // the disk is full. The HTTP port is reused too.
        let (listener, address) = bind(&config, listener)?;
        let clone_listener = || {
            let listen_error =
                |source| CoordinatorError::Listen { address: address.into(), source };
            listener.try_clone().map_err(listen_error)
        };
        let start = |http: &mut Option<HttpFrontend>| {
            let listener = Some(clone_listener()?);
            let config = config.clone();
            let keys = keys.clone();
            let validate_job = validate_job.clone();
            let frontends = frontends.clone();
            let handlers = handlers.clone();
            let options = CoordinatorOptions {
                config,
                keys,
                validate_job,
                listener,
                is_active,
                frontends,
                handlers,
            };
            Self::start_reusing_http(options, http)
        };

        let dir = &config.cluster.dir;
        let node = config.coordinator.node;
        let mut handle = start(&mut None)?;
        loop {
            let exit_result = tokio::select! {
                () = shutdown.cancelled() => return handle.stop().await,
                exit_result = handle.wait_for_exit() => exit_result,
            };
            let Err(mut last_error) = exit_result else { return Ok(()) };

            let mut http = handle.http.take();
            let message = format!(
                "the disk of coordinator {node} is full: free some space in `{}` and it will resume",
                dir.display()
            );
            let mut rejecting_server = None;
            handle = loop {
                if !last_error.is_disk_full() {
                    return Err(last_error);
                }
                if rejecting_server.is_none() {
                    error!(error = %last_error, "{message}");
                    rejecting_server = Some(reject_all_requests(
                        &config,
                        clone_listener()?,
                        no_majority_error(message.clone()),
                    )?);
                }

                tokio::select! {
                    () = shutdown.cancelled() => return Ok(()),
                    () = tokio::time::sleep(DISK_POLL_INTERVAL) => {}
                }
                // Test with a real write before restarting. Opening the Raft log often succeeds
                // even if there is no space for the next entry.
                if let Err(error) = check_disk_space(dir) {
                    last_error = error;
                    continue;
                }

                if let Some(rejecting_server) = rejecting_server.take() {
                    rejecting_server.abort();
                    // An aborted task returns an error, which is expected.
                    let _ = rejecting_server.await;
                }
                match start(&mut http) {
                    Ok(new_handle) => break new_handle,
                    Err(error) => last_error = error,
                }
            };
        }
    }

    /// Starts a coordinator in the background. The coordinator is listening when this returns. Must
    /// be called inside a tokio runtime.
    ///
    /// # Errors
    /// If the configuration, the address, the store or the Raft folder cannot be used.
    pub fn start(options: CoordinatorOptions) -> Result<CoordinatorHandle, CoordinatorError> {
        Self::start_reusing_http(options, &mut None)
    }

    /// Fills a stopped single-coordinator cluster's archive with finished records, for benchmarks.
    /// `lines` use the archive segment format. Returns the number of records.
    ///
    /// # Errors
    /// If a line is wrong, the store or Raft fail, or the cluster has archived records already.
    pub async fn fill_archive(
        config: &ClusterConfig,
        lines: impl std::io::Read,
    ) -> Result<u64, FillArchiveError> {
        if config.coordinator.members.len() > 1 {
            return Err(FillArchiveError::SeveralCoordinators);
        }

        let store = Store::open(&config.store, &config.store_uri())?;
        let (raft, _) = start_raft(config, &SigningKeys::from_token(Secret::new("unused")))?;
        let result = fill_archive(&raft, store, lines).await;
        raft.stop().await;
        result
    }

    /// Creates a coordinator's Raft folder from the records in a backup. `term` is the Raft term in
    /// which the backup was made.
    ///
    /// # Errors
    /// If the folder exists already, or cannot be written.
    pub fn restore(
        config: &ClusterConfig,
        records: coordinator_core::Records,
        term: u64,
        restore_marker: &coordinator_core::restored::RestoreMarker,
        token_id: &str,
    ) -> Result<(), CoordinatorError> {
        let options = raft_options(config, &SigningKeys::from_token(Secret::new("unused")))?;
        crate::raft_node::restore(&options, records, term, restore_marker, token_id).map_err(
            |error| CoordinatorError::Raft { dir: options.dir, source: Box::new(error.into()) },
        )
    }

    /// Starts a coordinator. If `http` holds the HTTP port of a coordinator that has ended, the new
    /// one takes it over.
    fn start_reusing_http(
        options: CoordinatorOptions,
        http: &mut Option<HttpFrontend>,
    ) -> Result<CoordinatorHandle, CoordinatorError> {
        let CoordinatorOptions {
            config,
            keys,
            validate_job,
            listener,
            is_active,
            frontends,
            handlers,
        } = options;
        config.validate()?;
        let token = keys.current_token();
        if token.reveal().is_empty() || api::protocol::connect::token_metadata(&token).is_none() {
            return Err(CoordinatorError::Token);
        }

        api::protocol::tls::install_crypto_provider();
        let (listener, address) = bind(&config, listener)?;
        let uri = config.store_uri();
        let store_error =
            |error| CoordinatorError::Store { uri: uri.clone(), source: Box::new(error) };
        let store = Store::open(&config.store, &uri).map_err(store_error)?;
        let queues = EndpointQueues::new(&config).map_err(store_error)?;
        let features = crate::features::feature_store_config(&config, store.clone())?;

        let (raft, raft_service) = start_raft(&config, &keys)?;
        let folder = config.cluster.dir.join("raft").join(config.coordinator.node.to_string());
        let index = RecordIndex::open(&folder, &config.cluster.id)
            .map_err(|error| CoordinatorError::Serve(error.to_string()))?;

        let shutdown = CancellationToken::new();
        if is_active {
            let token_file_task =
                crate::token_file::sync_token_file(keys.clone(), config.cluster.token_file.clone());
            tokio::spawn(shutdown.clone().run_until_cancelled_owned(token_file_task));
        }

        // Holds a handle to the leader loop while this coordinator leads, and `None` otherwise.
        let (leader_handle_sender, leaderships) = watch::channel(None);
        let node = config.coordinator.node;
        let loader = ArchiveLoader::new(index.clone(), SegmentStore(store.clone()));
        raft.attach_archive(loader.clone());
        let loader_task = Arc::clone(&loader).run(raft.clone(), is_active, shutdown.clone());
        let archive_after = config.coordinator.archive_after.0;
        let archiver = Archiver { raft: raft.clone(), loader, archive_after };

        let gc = {
            let raft = raft.clone();
            GarbageCollector::new(store.clone(), move || raft.records())
        };
        let flight_logs =
            Arc::new(FlightLogCollector { store: store.clone(), queries: Arc::default() });
        let audit = frontends.audit.clone();
        let audit_log = AuditLog::new(store.clone(), raft.clone(), is_active);

        let term_options = TermOptions {
            store_policy_dialect: (!config.store.s3.role.is_empty())
                .then(|| store::sts::PolicyDialect::from_config(&config.store.s3)),
            store_uri: config.store_uri(),
            audit: audit.clone(),
            audit_log: audit_log.clone(),
            leader: leader_options(&config, is_active),
            node,
            raft: raft.clone(),
            gc: gc.clone(),
            archiver,
            is_active,
            flight_logs: Arc::clone(&flight_logs),
            handlers: handlers.clone(),
            http: HttpUrl::default(),
        };
        let mut leader_loop = LeaderLoop {
            options: term_options,
            queues: queues.clone(),
            store: config.store_section(),
            features,
            leadership_tx: leader_handle_sender,
        };

        let peers = PeerClients::new(&config, raft.clone());
        let frontend_routes = frontends.path_routes.clone();
        let http = match http.take() {
            Some(http) => {
                http.switch_raft(raft.clone());
                http
            }
            None => {
                let gateway_options = GatewayOptions {
                    listen: config.http.listen,
                    tls: config.tls.clone(),
                    keys: keys.clone(),
                    http: config.http.clone(),
                    serve: config.serve.clone(),
                    frontends,
                    metrics: gateway::MetricsCollector::default(),
                };
                HttpFrontend::open(gateway_options, raft.clone(), &queues, config.store_section())
            }
        };

        let metrics_source = MetricsCollector {
            raft: raft.clone(),
            leaderships: leaderships.clone(),
            index: index.clone(),
        };
        leader_loop.options.http = HttpUrl {
            listen: Arc::clone(&http.address),
            grpc_address: config.own_address().cloned(),
        };
        http.metrics.set_source(move || metrics_source.clone().collect());

        let peers = Arc::new(peers);
        let forwarder = LeaderForwarder {
            leaderships: leaderships.clone(),
            peers: Arc::clone(&peers),
            raft: raft.clone(),
        };
        let audit_recorder = AuditRecorder::new(audit.clone(), forwarder.clone());
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(audit_recorder.clone().run()));
        http.features.set_forwarder(forwarder.clone());
        let queue_report_task = crate::queues::reports::run_reporter(forwarder.clone());
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(queue_report_task));
        http.connect(forwarder, shutdown.clone());

        let services = GrpcServices {
            audit,
            audit_log,
            audit_recorder: audit_recorder.clone(),
            http: Arc::clone(&http.address),
            http_state: (http.gate.clone(), Arc::clone(&http.routes)),
            frontend_routes: frontend_routes.layer(axum::Extension(http.gate.clone())),
            cluster_id: config.cluster.id.clone(),
            token_check: TokenCheck::new(keys),
            index,
            gc: gc.clone(),
            validate: validate_job,
            handlers,
            leaderships: leaderships.clone(),
            peers,
            logs: LogSources { store, window: Arc::default(), raft: raft.clone() },
            flight_logs,
            raft: raft_service,
        };
        let server = services.serve(&config, listener, shutdown.clone())?;
        info!(%node, %address, "the coordinator is listening");

        let readiness = log_readiness(raft.watch_status(), config.coordinator.clone(), address);
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(readiness));
        tokio::spawn(loader_task);

        let tasks = CoordinatorTasks {
            leader_loop: tokio::spawn(leader_loop.run(shutdown.clone())),
            gc,
            server,
            raft: raft.clone(),
            shutdown: shutdown.clone(),
        };
        let supervisor = Some(tokio::spawn(tasks.supervise()));
        Ok(CoordinatorHandle {
            address,
            raft,
            leaderships,
            shutdown,
            audit_recorder,
            http: Some(http),
            supervisor,
        })
    }
}

/// A running coordinator. Dropping it stops the coordinator without waiting.
pub struct CoordinatorHandle {
    address: SocketAddr,
    raft: RaftHandle,
    leaderships: LeaderHandleWatch,
    shutdown: CancellationToken,
    audit_recorder: AuditRecorder,
    /// `None` once the coordinator has stopped.
    http: Option<HttpFrontend>,
    /// `None` once the task has been joined.
    supervisor: Option<SupervisorTask>,
}

/// The task that supervises all others.
type SupervisorTask = JoinHandle<Result<(), CoordinatorError>>;

impl CoordinatorHandle {
    /// Returns the address on which the coordinator listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns this coordinator's view of the Raft group.
    pub fn status(&self) -> RaftStatus {
        self.raft.status()
    }

    /// Returns the records that this coordinator has applied.
    pub fn records(&self) -> Arc<coordinator_core::Records> {
        self.raft.records()
    }

    /// Returns whether this coordinator leads and accepts requests.
    pub fn is_leading(&self) -> bool {
        self.leaderships.borrow().is_some()
    }

    /// Waits until this coordinator leads or knows the leader, so that requests are answered.
    ///
    /// # Errors
    /// Fails if the coordinator stops first.
    pub async fn wait_until_ready(&mut self) -> Result<(), CoordinatorError> {
        let mut status = self.raft.watch_status();
        let mut leaderships = self.leaderships.clone();
        loop {
            let is_leading = leaderships.borrow_and_update().is_some();
            let (leader, node) = {
                let status = status.borrow_and_update();
                (status.leader, status.node)
            };

            if is_leading || leader.is_some_and(|leader| leader != node) {
                return Ok(());
            }
            tokio::select! {
                _ = status.changed() => {}
                Ok(()) = leaderships.changed() => {}
                exit_result = join_supervisor(&mut self.supervisor) => {
                    exit_result?;
                    return Err(CoordinatorError::Serve("it was stopped".into()));
                }
            }
        }
    }

    /// Waits until the coordinator ends.
    ///
    /// # Errors
    /// Returns the error with which the coordinator ended.
    pub async fn wait_for_exit(&mut self) -> Result<(), CoordinatorError> {
        join_supervisor(&mut self.supervisor).await
    }

    /// Stops the coordinator, and notifies workers and clients to use another one.
    ///
    /// # Errors
    /// If it had already ended with an error.
    pub async fn stop(&mut self) -> Result<(), CoordinatorError> {
        if !self.shutdown.is_cancelled() {
            self.audit_recorder.flush().await;
        }
        self.shutdown.cancel();
        self.http = None;
        join_supervisor(&mut self.supervisor).await
    }
}

impl Drop for CoordinatorHandle {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

impl fmt::Debug for CoordinatorHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CoordinatorHandle").field("address", &self.address).finish_non_exhaustive()
    }
}

/// Waits for the supervisor task, and returns at once if it was already joined.
async fn join_supervisor(supervisor: &mut Option<SupervisorTask>) -> Result<(), CoordinatorError> {
    let Some(task) = supervisor else { return Ok(()) };
    let exit_result = task.await;
    *supervisor = None;
    exit_result.unwrap_or_else(|panic| Err(CoordinatorError::Serve(panic.to_string())))
}

/// The running tasks of a coordinator.
struct CoordinatorTasks {
    leader_loop: JoinHandle<()>,
    gc: GarbageCollector,
    server: JoinHandle<()>,
    raft: RaftHandle,
    shutdown: CancellationToken,
}

impl CoordinatorTasks {
    /// Waits until one of the tasks ends, then ends the others in order.
    async fn supervise(mut self) -> Result<(), CoordinatorError> {
        let mut server_ended = false;
        let result = tokio::select! {
            biased;
            // Check this first, because the server also ends on shutdown, and that is not an error.
            () = self.shutdown.cancelled() => Ok(()),
            exit_result = &mut self.server => {
                server_ended = true;
                let error = exit_result.err().map_or("without an error".into(), |panic| panic.to_string());
                Err(CoordinatorError::Serve(error))
            }
            reason = self.raft.stopped() => {
                let node = self.raft.status().node;
                if reason == crate::StopReason::Removed {
                    warn!("coordinator {node} {reason} and is exiting; its folder is no longer needed");
                    Ok(())
                } else {
                    Err(CoordinatorError::RaftStopped { node, reason })
                }
            }
        };

        self.shutdown.cancel();
        // Stop the leader loop first, so that workers and clients are notified before their
        // connections close.
        if self.leader_loop.await.is_err() {
            warn!("the leader loop panicked");
        }
        // Stop Raft next, so that the other coordinators elect a new leader soon.
        tokio::join!(self.raft.stop(), self.gc.finish(GC_SHUTDOWN_TIMEOUT));
        if !server_ended
            && tokio::time::timeout(CONNECTION_DRAIN_TIMEOUT, &mut self.server).await.is_err()
        {
            self.server.abort();
        }
        result
    }
}

fn bind(
    config: &ClusterConfig,
    listener: Option<TcpListener>,
) -> Result<(TcpListener, SocketAddr), CoordinatorError> {
    // The configuration is valid, so this node is a member.
    let configured_address = config.own_address().ok_or_else(|| {
        ConfigError::InvalidValue("coordinator.node is missing from coordinator.members".into())
    })?;
    let listen_error = |source: std::io::Error| match source.kind() {
        ErrorKind::AddrInUse => CoordinatorError::PortInUse { address: configured_address.clone() },
        _ => CoordinatorError::Listen { address: configured_address.clone(), source },
    };

    let listener = match listener {
        Some(listener) => listener,
        None => configured_address.listen().map_err(listen_error)?,
    };
    listener.set_nonblocking(true).map_err(listen_error)?;
    let address = listener.local_addr().map_err(listen_error)?;
    config.check_listener("coordinator.members", address.ip())?;
    Ok((listener, address))
}

fn start_raft(
    config: &ClusterConfig,
    keys: &SigningKeys,
) -> Result<(RaftHandle, RaftService), CoordinatorError> {
    let options = raft_options(config, keys)?;
    let dir = options.dir.clone();
    RaftNode::start(options).map_err(|error| match error {
        RaftStartError::RetiredToken => CoordinatorError::RetiredToken,
        error => CoordinatorError::Raft { dir, source: Box::new(error) },
    })
}

fn raft_options(
    config: &ClusterConfig,
    keys: &SigningKeys,
) -> Result<RaftOptions, CoordinatorError> {
    let section = &config.coordinator;
    Ok(RaftOptions {
        section: section.clone(),
        dir: config.cluster.dir.join("raft").join(section.node.to_string()),
        cluster_id: config.cluster.id.clone(),
        seed: random_u64()?,
        tls: config.tls.clone(),
        keys: keys.clone(),
    })
}

fn leader_options(config: &ClusterConfig, is_active: bool) -> LeaderOptions {
    let lease = config.coordinator.worker_lease.0;
    LeaderOptions {
        lease_ms: config.coordinator.worker_lease.as_millis(),
        grace_ms: config.coordinator.grace_period.as_millis(),
        should_reconcile: is_active,
        store_uri: config.store_uri(),
        refuse_ignored_protections: config.coordinator.refuse_ignored_protections,
        cluster_id: config.cluster.id.clone(),
        heartbeat: TimeSpan(lease / HEARTBEATS_PER_LEASE),
        retention_ms: Some(config.coordinator.retention.as_millis()).filter(|ms| *ms > 0),
    }
}
