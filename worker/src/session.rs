//! Maintains the connection to the leading coordinator. The worker sends heartbeats and the
//! messages queued in its ledger (its record of tasks and unacknowledged reports), and receives
//! commands.
//!
//! If the connection is lost, running tasks continue, and the worker looks for the leader again. A
//! message stays in the ledger until the leader has acknowledged it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::config::TlsSection;
use api::pb::worker_session_client::WorkerSessionClient;
use api::pb::{CoordinatorFrame, WorkerFrame};
use api::protocol::connect::{
    LEADER_KEY, LazyConnection, REVOKED_KEY, STORE_MARK_KEY, TOKEN_KEY, endpoint, token_metadata,
};
use api::protocol::members::AddressBook;
use api::protocol::session::{
    CoordinatorMessage, MAX_MESSAGE_BYTES, OLDEST_LEVEL, WorkerHello, WorkerMessage,
};
use api::{Address, NodeId};
use store::WorkerKey;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tracing::{debug, error, info, warn};

use crate::credentials::WorkerCredentials;
use crate::error::WorkerError;
use crate::host::diagnostics::HostInspector;
use crate::host::store_check::StoreCheck;
use crate::offload::OffloadHost;
use crate::snapshots::Snapshots;
use crate::tasks::ledger::{Ledger, encode_frame};
use crate::tasks::run_folder::{RunFolders, clean_up_deleted, upload_queued};
use crate::tasks::warm::ForkServers;
use crate::tracking::MlflowProxy;

/// The timeout for a coordinator's response to the hello message.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);
/// The first delay after all coordinators have failed.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
/// Must be much shorter than the time that a new leader waits for its workers.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// A warning is logged once no coordinator has responded for this long.
const DISCONNECT_WARNING_DELAY: Duration = Duration::from_secs(5);
/// If a leader acknowledges nothing for this long, it is hung or has lost its quorum, and the
/// worker looks for another leader.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The keepalive settings must be short, so that the worker finds a new leader while that leader is
/// still waiting for its workers.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// How many times in a row to follow a hint about the leader before a pause. During an election,
/// coordinators may name each other.
const MAX_LEADER_HINTS: u32 = 3;
/// Messages that can wait for the connection.
const FRAME_QUEUE_CAPACITY: usize = 64;
/// Shortest heartbeat interval that is accepted from a coordinator.
const MIN_HEARTBEAT: Duration = Duration::from_millis(10);
/// The maximum overhead that a frame adds to its message.
const ENVELOPE_BYTES: usize = 64 << 10;

/// How often to check whether the host has passed its health checks.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The unhealthy reason of a host that cannot see the store.
const WAITING_FOR_STORE_REASON: &str = "it waits for the cluster's store";

/// A connection that the leader has accepted.
struct LeaderConnection {
    leader: NodeId,
    channel: Channel,
    inbound: Streaming<CoordinatorFrame>,
    heartbeat: Duration,
}

/// The settings of a session.
pub(crate) struct SessionOptions {
    pub(crate) snapshots: Arc<Snapshots>,
    /// The first message of each connection. The current tasks are added when it is sent.
    pub(crate) hello: WorkerHello,
    pub(crate) credentials: WorkerCredentials,
    /// The coordinators.
    pub(crate) coordinators: AddressBook,
    pub(crate) tls: TlsSection,
    /// Runs the leader's offloaded tasks.
    pub(crate) host: OffloadHost,
}

/// How a connection ended.
enum DisconnectReason {
    /// The worker is shutting down.
    Stopped,
    /// Another coordinator is the leader.
    Redirected(Address),
    /// The coordinator rejected this worker.
    Denied(String),
    /// The leader does not recognize this worker's identity.
    Revoked(String),
    /// The leader has this compatibility level, which is too low.
    OutdatedLeader(u32),
    /// The worker's token, key or certificate was replaced.
    CredentialsRenewed,
    /// The store is no longer mounted, which can only be reported in a new hello.
    StoreUnmounted,
    /// Anything else. Another attempt may succeed.
    Lost(String),
}

pub(crate) struct Session {
    options: SessionOptions,
    inspector: HostInspector,
    store_check: StoreCheck,
    ledger: Arc<Ledger>,
    folders: Arc<RunFolders>,
    fork_servers: Arc<ForkServers>,
    mlflow_proxy: MlflowProxy,
    commands: mpsc::Sender<CoordinatorMessage>,
    /// Whether a coordinator has ever accepted this worker.
    ever_connected: bool,
    /// When contact with the coordinators was lost, and whether a warning has been logged.
    disconnected_since: Option<(Instant, bool)>,
}

impl Session {
    pub(crate) fn new(
        options: SessionOptions,
        inspector: HostInspector,
        ledger: Arc<Ledger>,
        folders: Arc<RunFolders>,
        fork_servers: Arc<ForkServers>,
        mlflow_proxy: MlflowProxy,
        commands: mpsc::Sender<CoordinatorMessage>,
    ) -> Self {
        Self {
            options,
            inspector,
            store_check: StoreCheck::new(folders.stores.clone()),
            ledger,
            folders,
            fork_servers,
            mlflow_proxy,
            commands,
            ever_connected: false,
            disconnected_since: None,
        }
    }

    pub(crate) fn store_check(&self) -> StoreCheck {
        self.store_check.clone()
    }

    /// Keeps the worker connected until `stop`. Fails only if the cluster rejects the worker, or
    /// its first leader is too old.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), WorkerError> {
        let mut backoff = MIN_BACKOFF;
        let mut next_index = 0;
        let mut leader_hint = None;
        let mut hint_count = 0;
        let mut attempts = 0;
        loop {
            let coordinators = self.options.coordinators.addresses();
            let address = leader_hint.take().unwrap_or_else(|| {
                next_index += 1;
                attempts += 1;
                coordinators[(next_index - 1) % coordinators.len()].clone()
            });

            let mut was_accepted = false;
            let disconnect = tokio::select! {
                () = stop.cancelled() => return Ok(()),
                disconnect = self.run_connection(&address, &mut was_accepted, &stop) => disconnect,
            };
            if was_accepted {
                // Still pause briefly, in case this coordinator closes every connection right away.
                backoff = MIN_BACKOFF;
                hint_count = 0;
                attempts = coordinators.len();
            }

            match disconnect {
                DisconnectReason::Stopped => return Ok(()),
                DisconnectReason::Revoked(reason) => return Err(WorkerError::Identity { reason }),
                DisconnectReason::CredentialsRenewed => {
                    info!(
                        "reconnecting, because the worker's token, key or certificate was replaced"
                    );
                    leader_hint = Some(address);
                    continue;
                }
                DisconnectReason::StoreUnmounted => {
                    leader_hint = Some(address);
                    continue;
                }
                DisconnectReason::Denied(reason) if !self.ever_connected => {
                    return Err(match WorkerKey::parse(self.options.credentials.secret.reveal()) {
                        Some(_) => WorkerError::Identity { reason },
                        None => WorkerError::Denied { reason },
                    });
                }
                DisconnectReason::Denied(reason) => {
                    // Keep trying: this coordinator may be the only misconfigured one, and giving
                    // up would stop the tasks.
                    error!(%address, reason, "refused by a coordinator; tasks continue");
                }
                DisconnectReason::OutdatedLeader(level) => {
                    let refusal = WorkerError::OutdatedLeader { level };
                    if !self.ever_connected {
                        return Err(refusal);
                    }
                    error!(%address, "{refusal}; tasks continue");
                }
                DisconnectReason::Redirected(leader) if hint_count < MAX_LEADER_HINTS => {
                    debug!(%address, %leader, "the coordinator reports another coordinator as leader");
                    leader_hint = Some(leader);
                    hint_count += 1;
                    continue;
                }
                DisconnectReason::Redirected(_) => hint_count = 0,
                DisconnectReason::Lost(reason) => {
                    // A change of the leader takes only a moment and needs no warning.
                    let (since, has_warned) =
                        self.disconnected_since.get_or_insert((Instant::now(), false));
                    if !*has_warned && since.elapsed() >= DISCONNECT_WARNING_DELAY {
                        let text = match self.ever_connected {
                            true => "no connection to the leader; tasks continue",
                            false => "waiting for a coordinator: no connection to the leader",
                        };
                        warn!(%address, reason, "{text}");
                        *has_warned = true;
                    } else {
                        debug!(%address, reason, "no connection to the leader");
                    }
                }
            }

            if attempts >= coordinators.len() {
                tokio::select! {
                    () = stop.cancelled() => return Ok(()),
                    () = sleep(backoff) => {}
                }
                // Keep the backoff short at first, so that it does not outlast an election.
                if self
                    .disconnected_since
                    .is_none_or(|(since, _)| since.elapsed() >= DISCONNECT_WARNING_DELAY)
                {
                    backoff = (backoff * 2).min(MAX_BACKOFF);
                }
                attempts = 0;
                hint_count = 0;
            }
        }
    }

    async fn run_connection(
        &mut self,
        address: &Address,
        was_accepted: &mut bool,
        stop: &CancellationToken,
    ) -> DisconnectReason {
        self.options.credentials.reload_if_changed();
        let secret = &self.options.credentials.secret;
        self.options.hello.token = secret.clone();
        self.options.host.token = secret.clone();

        let (frames, outbound) = mpsc::channel(FRAME_QUEUE_CAPACITY);
        let connect_result =
            timeout(WELCOME_TIMEOUT, self.connect(address, &frames, outbound)).await;
        let timeout_error = || {
            DisconnectReason::Lost(format!("no response within {} s", WELCOME_TIMEOUT.as_secs()))
        };
        self.ledger.set_connected(matches!(connect_result, Ok(Ok(_))));
        if !matches!(connect_result, Ok(Ok(_))) {
            self.mlflow_proxy.leader.send_replace(None);
        }

        let LeaderConnection { leader, channel, inbound, heartbeat } = match connect_result {
            Ok(Ok(connection)) => connection,
            Ok(Err(disconnect)) => return disconnect,
            Err(_) => return timeout_error(),
        };

        *was_accepted = true;
        self.ever_connected = true;
        self.disconnected_since = None;
        let folders = Arc::clone(&self.folders);
        let token = self.options.hello.token.clone();
        let upload_loop =
            upload_queued(folders.clone(), self.ledger.clone(), channel.clone(), token.clone());
        let _upload_task = AbortOnDropHandle::new(tokio::spawn(upload_loop));

        let fork_servers = Arc::clone(&self.fork_servers);
        let snapshots = Arc::clone(&self.options.snapshots);
        let cleanup_loop = clean_up_deleted(folders, channel, token, move |command| {
            fork_servers.stop_server(command);
            snapshots.release(command);
        });
        let _cleanup_task = AbortOnDropHandle::new(tokio::spawn(cleanup_loop));
        let _announce_task = self.announce_ready(leader, address.clone());

        let store_check = self.store_check();
        let disconnect = tokio::select! {
            disconnect = self.exchange_messages(inbound, frames, heartbeat, stop) => disconnect,
            problem = store_check.wait_until_unmounted() => {
                warn!("waiting for the store: {problem}");
                DisconnectReason::StoreUnmounted
            }
        };

        self.mlflow_proxy.leader.send_replace(None);
        self.ledger.set_connected(false);
        disconnect
    }

    /// Logs that the worker is ready as soon as it is healthy.
    fn announce_ready(&self, leader: NodeId, address: Address) -> AbortOnDropHandle<()> {
        let name = self.options.hello.name.clone();
        let ledger = Arc::clone(&self.ledger);
        AbortOnDropHandle::new(tokio::spawn(async move {
            while ledger.unhealthy_reason().is_some() {
                sleep(READY_POLL_INTERVAL).await;
            }
            info!(target: "status", "worker `{name}` is ready: connected to coordinator {} at {address}", leader.0);
        }))
    }

    /// Marks the host unhealthy if it cannot see the leader's store marker. The leader then
    /// requests checks until it can.
    async fn verify_store(&self, marker: Option<String>) {
        if let Err(problem) = self.store_check.expect_marker(marker).await {
            warn!("waiting for the store: {problem}");
        }
        if !self.store_check.has_passed() {
            self.ledger.set_unhealthy(Some(WAITING_FOR_STORE_REASON.into()));
        }
    }

    /// Connects, verifies the store, sends the hello and waits for the welcome.
    async fn connect(
        &self,
        address: &Address,
        frames: &mpsc::Sender<WorkerFrame>,
        outbound: mpsc::Receiver<WorkerFrame>,
    ) -> Result<LeaderConnection, DisconnectReason> {
        let connection_lost =
            |error: &dyn std::error::Error| DisconnectReason::Lost(format_error_chain(error));
        let channel = endpoint(address, &self.options.tls)
            .map_err(|error| connection_lost(&error))?
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .connect()
            .await
            .map_err(|error| connection_lost(&error))?;

        let mut request = Request::new(ReceiverStream::new(outbound));
        if let Some(token) = token_metadata(&self.options.hello.token) {
            request.metadata_mut().insert(TOKEN_KEY, token);
        }
        let response = WorkerSessionClient::new(channel.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES + ENVELOPE_BYTES)
            .attach(request)
            .await
            .map_err(classify_status)?;

        // Connect the proxy before verifying the store, because short-lived store credentials are
        // fetched through it.
        self.mlflow_proxy.leader.send_replace(LazyConnection::new(address, &self.options.tls).ok());
        let marker =
            response.metadata().get(STORE_MARK_KEY).and_then(|marker| marker.to_str().ok());
        let marker = marker.map(str::to_owned);
        let mut inbound = response.into_inner();
        self.verify_store(marker).await;

        let (sequence, tasks) = self.ledger.begin_session();
        let unhealthy = self.ledger.unhealthy_reason();
        let uploading_tasks = self.ledger.saving_tasks();
        let hello = WorkerHello {
            tasks,
            unhealthy_reason: unhealthy,
            uploading_tasks,
            ..self.options.hello.clone()
        };
        let hello_frame = encode_frame(sequence, &WorkerMessage::Hello(Box::new(hello)));
        frames.send(hello_frame).await.map_err(|error| connection_lost(&error))?;

        loop {
            let frame = inbound.message().await.map_err(classify_status)?;
            let Some(frame) = frame else {
                return Err(DisconnectReason::Lost("the coordinator closed the stream".into()));
            };
            self.update_coordinators(&frame);
            if frame.json.is_empty() {
                continue;
            }
            return match decode(&frame)? {
                CoordinatorMessage::Welcome { .. } if frame.level < OLDEST_LEVEL => {
                    Err(DisconnectReason::OutdatedLeader(frame.level))
                }
                CoordinatorMessage::Welcome { node, heartbeat } => {
                    info!(%node, %address, "connected to the leader");
                    let heartbeat = heartbeat.0.max(MIN_HEARTBEAT);
                    Ok(LeaderConnection { leader: node, channel, inbound, heartbeat })
                }
                _ => Err(DisconnectReason::Lost("its first message has the wrong type".into())),
            };
        }
    }

    fn update_coordinators(&self, frame: &CoordinatorFrame) {
        let addresses: Vec<Address> = frame.coordinators.iter().flat_map(|it| it.parse()).collect();
        if !addresses.is_empty() {
            self.options.coordinators.save_members(frame.changes, &addresses);
        }
    }

    async fn exchange_messages(
        &mut self,
        mut inbound: Streaming<CoordinatorFrame>,
        frames: mpsc::Sender<WorkerFrame>,
        heartbeat: Duration,
        stop: &CancellationToken,
    ) -> DisconnectReason {
        let mut changes = self.ledger.subscribe();
        let mut heartbeat_timer = interval(heartbeat);
        heartbeat_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_ack_at = Instant::now();
        // Offloaded tasks are aborted with the connection, and the leader then reschedules them.
        let mut offloads = JoinSet::new();
        let mut offload_handles = BTreeMap::new();

        loop {
            let has_unsent = self.ledger.has_unsent();
            tokio::select! {
                () = stop.cancelled() => return DisconnectReason::Stopped,
                received = inbound.message() => {
                    let frame = match received {
                        Ok(Some(frame)) => frame,
                        Ok(None) => return DisconnectReason::Lost("the coordinator closed the stream".into()),
                        Err(status) => return classify_status(status),
                    };

                    last_ack_at = Instant::now();
                    self.ledger.acknowledge(frame.acknowledged);
                    self.update_coordinators(&frame);
                    if !frame.examine.is_empty() {
                        let (key, ledger) = (frame.examine.clone(), Arc::clone(&self.ledger));
                        tokio::spawn(self.inspector.clone().report_facts(key, ledger));
                    }
                    if frame.json.is_empty() {
                        continue;
                    }
                    match decode(&frame) {
                        Ok(CoordinatorMessage::Offload { request, task: Some(task) }) => {
                            let coordinators = self.options.coordinators.addresses();
                            let mut host = OffloadHost { coordinators, ..self.options.host.clone() };
                            host.store.mark = self.folders.stores.marker();
                            let run = async move { (request, host.run(*task).await) };
                            offload_handles.insert(request, offloads.spawn(run));
                        }
                        Ok(CoordinatorMessage::Offload { request, task: None }) => {
                            if let Some(run) = offload_handles.remove(&request) {
                                run.abort();
                            }
                        }
                        Ok(message) => if self.commands.send(message).await.is_err() {
                            return DisconnectReason::Stopped;
                        },
                        Err(disconnect) => return disconnect,
                    }
                }
                Some(joined) = offloads.join_next() => if let Ok((request, outcome)) = joined {
                    offload_handles.remove(&request);
                    self.ledger.queue_response(&WorkerMessage::Offloaded { request, outcome });
                },
                permit = frames.reserve(), if has_unsent => match permit {
                    Ok(permit) => {
                        if !self.ledger.awaits_acknowledgement() {
                            last_ack_at = Instant::now();
                        }
                        if let Some(frame) = self.ledger.next_frame() {
                            permit.send(frame);
                        }
                    }
                    Err(_) => return DisconnectReason::Lost("the connection was lost".into()),
                },
                changed = changes.changed(), if !has_unsent => {
                    if changed.is_err() {
                        return DisconnectReason::Stopped;
                    }
                }
                _ = heartbeat_timer.tick() => {
                    if self.options.credentials.reload_if_changed() {
                        return DisconnectReason::CredentialsRenewed;
                    }
                    let awaits_ack = self.ledger.awaits_acknowledgement();
                    if awaits_ack && last_ack_at.elapsed() > ACKNOWLEDGE_TIMEOUT {
                        let seconds = ACKNOWLEDGE_TIMEOUT.as_secs();
                        return DisconnectReason::Lost(format!("it has not acknowledged anything for {seconds} s"));
                    }
                    // If the queue is full, skip the heartbeat. The queued messages already show
                    // that the worker is alive.
                    if let Ok(permit) = frames.try_reserve() {
                        permit.send(self.ledger.heartbeat());
                    }
                }
            }
        }
    }
}

fn decode(frame: &CoordinatorFrame) -> Result<CoordinatorMessage, DisconnectReason> {
    serde_json::from_slice(&frame.json).map_err(|error| {
        // Retry: this coordinator may run a different version, while another matches this worker's.
        DisconnectReason::Lost(format!("cannot read a message from the coordinator: {error}"))
    })
}

fn classify_status(status: Status) -> DisconnectReason {
    let leader = || status.metadata().get(LEADER_KEY)?.to_str().ok()?.parse().ok();
    match status.code() {
        _ if status.metadata().contains_key(REVOKED_KEY) => {
            DisconnectReason::Revoked(status.message().to_owned())
        }
        Code::Unauthenticated | Code::PermissionDenied => {
            DisconnectReason::Denied(status.message().to_owned())
        }
        Code::FailedPrecondition => match leader() {
            Some(address) => DisconnectReason::Redirected(address),
            None => DisconnectReason::Lost(format!("it knows of no leader: {}", status.message())),
        },
        code => DisconnectReason::Lost(format!("{code}: {}", status.message())),
    }
}

/// Formats an error with its causes. Without them, a connection error only says `transport error`.
fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}
