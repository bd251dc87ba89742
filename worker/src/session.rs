//! The connection to the leading coordinator. The worker sends heartbeats and the messages of its
//! ledger, and receives orders.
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
    LEADER_KEY, Link, REVOKED_KEY, STORE_MARK_KEY, TOKEN_KEY, endpoint, token_metadata,
};
use api::protocol::members::AddressBook;
use api::protocol::session::{CoordinatorMessage, MESSAGE_BYTES_MAX, WorkerHello, WorkerMessage};
use api::{Address, NodeId};
use store::{SigningKeys, WorkerKey, task_secrets};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tracing::{debug, error, info, warn};

use crate::credentials::Credentials;
use crate::error::WorkerError;
use crate::host::examine::Examiner;
use crate::host::store_check::StoreCheck;
use crate::offload::Host;
use crate::tasks::ledger::{Ledger, frame};
use crate::tasks::run_folder::{RunFolders, free_deleted, upload_queued};
use crate::tasks::warm::Servers;
use crate::tracking::Relay;

/// Time limit for a coordinator's answer to the first message.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(10);
/// First pause after all coordinators have failed.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Longest pause. It must be much shorter than the time for which a new leader waits for its
/// workers.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// There is a warning when no coordinator has answered for this long.
const AWAY_WARNING: Duration = Duration::from_secs(5);
/// A leader that acknowledges nothing for this long hangs or has lost its majority. The worker
/// looks for another one.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the connection is checked, and the time limit for the answer. Both must be short, so
/// that the worker finds the next leader while that waits for its workers.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(3));
/// How many times in a row to follow a hint about the leader before a pause. During an election,
/// coordinators may name each other.
const HINTS_MAX: u32 = 3;
/// Messages that can wait for the connection.
const FRAME_QUEUE: usize = 64;
/// Shortest heartbeat interval that is accepted from a coordinator.
const HEARTBEAT_MIN: Duration = Duration::from_millis(10);
/// Largest difference between the size of a frame and that of its message.
const ENVELOPE_BYTES: usize = 64 << 10;

/// How often to look whether a host has passed its checks.
const READY_POLL: Duration = Duration::from_millis(100);
/// Why a host must be checked that does not see the store.
const WAITS_FOR_STORE: &str = "it waits for the cluster's store";

/// A connection that the leader has accepted.
struct Welcomed {
    leader: NodeId,
    channel: Channel,
    inbound: Streaming<CoordinatorFrame>,
    heartbeat: Duration,
}

/// The settings of a session.
pub(crate) struct SessionOptions {
    /// The first message of each connection. The present tasks are added.
    pub(crate) hello: WorkerHello,
    pub(crate) credentials: Credentials,
    /// The coordinators.
    pub(crate) coordinators: AddressBook,
    pub(crate) tls: TlsSection,
    /// Runs the heavy tasks of the leader.
    pub(crate) host: Host,
}

/// How a connection ended.
enum Ended {
    /// The worker stops.
    Stopped,
    /// Another coordinator is the leader.
    Elsewhere(Address),
    /// The coordinator refuses this worker.
    Denied(String),
    /// The leader does not know its identity.
    Revoked(String),
    /// It has another token, key or certificate to show.
    Renewed,
    /// Its store is no longer mounted, which only a new hello can tell the leader.
    Unmounted,
    /// Anything else. Another attempt may succeed.
    Lost(String),
}

pub(crate) struct Session {
    options: SessionOptions,
    examiner: Examiner,
    store_check: StoreCheck,
    ledger: Arc<Ledger>,
    folders: Arc<RunFolders>,
    warm: Arc<Servers>,
    relay: Relay,
    orders: mpsc::Sender<CoordinatorMessage>,
    /// Whether a coordinator has ever accepted this worker.
    was_welcome: bool,
    /// Since when no coordinator has answered, and whether there was a warning.
    away: Option<(Instant, bool)>,
}

impl Session {
    pub(crate) fn new(
        options: SessionOptions,
        examiner: Examiner,
        ledger: Arc<Ledger>,
        folders: Arc<RunFolders>,
        warm: Arc<Servers>,
        relay: Relay,
        orders: mpsc::Sender<CoordinatorMessage>,
    ) -> Self {
        Self {
            options,
            examiner,
            store_check: StoreCheck::new(folders.stores.clone()),
            ledger,
            folders,
            warm,
            relay,
            orders,
            was_welcome: false,
            away: None,
        }
    }

    pub(crate) fn store_check(&self) -> StoreCheck {
        self.store_check.clone()
    }

    /// Keeps the worker connected until `stop`. Fails only if the cluster refuses the worker.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), WorkerError> {
        let mut backoff = BACKOFF_MIN;
        let (mut next, mut hint, mut hints, mut tried) = (0, None, 0, 0);
        loop {
            let coordinators = self.options.coordinators.addresses();
            let address = hint.take().unwrap_or_else(|| {
                next += 1;
                tried += 1;
                coordinators[(next - 1) % coordinators.len()].clone()
            });
            let mut welcomed = false;
            let ended = tokio::select! {
                () = stop.cancelled() => return Ok(()),
                ended = self.attach(&address, &mut welcomed, &stop) => ended,
            };
            if welcomed {
                // There is still a short pause, because this coordinator may close every connection
                // soon.
                (backoff, hints, tried) = (BACKOFF_MIN, 0, coordinators.len());
            }
            match ended {
                Ended::Stopped => return Ok(()),
                Ended::Revoked(reason) => return Err(WorkerError::Identity { reason }),
                Ended::Renewed => {
                    info!("connecting again, because its token, key or certificate was replaced");
                    hint = Some(address);
                    continue;
                }
                Ended::Unmounted => {
                    hint = Some(address);
                    continue;
                }
                Ended::Denied(reason) if !self.was_welcome => {
                    return Err(match WorkerKey::parse(self.options.credentials.secret.reveal()) {
                        Some(_) => WorkerError::Identity { reason },
                        None => WorkerError::Denied { reason },
                    });
                }
                Ended::Denied(reason) => {
                    // Perhaps only this coordinator has a wrong file. The tasks must not end
                    // because of it.
                    error!(%address, reason, "refused by a coordinator; tasks continue");
                }
                Ended::Elsewhere(leader) if hints < HINTS_MAX => {
                    debug!(%address, %leader, "the coordinator names another one as leader");
                    (hint, hints) = (Some(leader), hints + 1);
                    continue;
                }
                Ended::Elsewhere(_) => hints = 0,
                Ended::Lost(reason) => {
                    // A change of the leader takes only a moment and needs no warning.
                    let (since, said) = self.away.get_or_insert((Instant::now(), false));
                    if !*said && since.elapsed() >= AWAY_WARNING {
                        let text = match self.was_welcome {
                            true => "no connection to the leader; tasks continue",
                            false => "waiting for a coordinator: no connection to the leader",
                        };
                        warn!(%address, reason, "{text}");
                        *said = true;
                    } else {
                        debug!(%address, reason, "no connection to the leader");
                    }
                }
            }
            if tried >= coordinators.len() {
                tokio::select! {
                    () = stop.cancelled() => return Ok(()),
                    () = sleep(backoff) => {}
                }
                // A long pause must not outlast an election.
                if self.away.is_none_or(|(since, _)| since.elapsed() >= AWAY_WARNING) {
                    backoff = (backoff * 2).min(BACKOFF_MAX);
                }
                (tried, hints) = (0, 0);
            }
        }
    }

    async fn attach(
        &mut self,
        address: &Address,
        welcomed: &mut bool,
        stop: &CancellationToken,
    ) -> Ended {
        self.options.credentials.follow();
        let secret = &self.options.credentials.secret;
        (self.options.hello.token, self.options.host.token) = (secret.clone(), secret.clone());
        let (frames, outbound) = mpsc::channel(FRAME_QUEUE);
        let opened = timeout(WELCOME_TIMEOUT, self.open(address, &frames, outbound)).await;
        let late = || Ended::Lost(format!("no answer within {} s", WELCOME_TIMEOUT.as_secs()));
        self.ledger.attached(matches!(opened, Ok(Ok(_))));
        if !matches!(opened, Ok(Ok(_))) {
            self.relay.leader.send_replace(None);
        }
        let Welcomed { leader, channel, inbound, heartbeat } = match opened {
            Ok(Ok(opened)) => opened,
            Ok(Err(ended)) => return ended,
            Err(_) => return late(),
        };
        (*welcomed, self.was_welcome, self.away) = (true, true, None);
        let (folders, token) = (Arc::clone(&self.folders), self.options.hello.token.clone());
        let uploading =
            upload_queued(folders.clone(), self.ledger.clone(), channel.clone(), token.clone());
        let _uploading = AbortOnDropHandle::new(tokio::spawn(uploading));
        let warm = Arc::clone(&self.warm);
        let freeing = free_deleted(folders, channel, token, move |command| warm.end(command));
        let _freeing = AbortOnDropHandle::new(tokio::spawn(freeing));
        let _announcing = self.announce_ready(leader, address.clone());

        let store_check = self.store_check();
        let ended = tokio::select! {
            ended = self.converse(inbound, frames, heartbeat, stop) => ended,
            problem = store_check.unmounted() => {
                warn!("waiting for the store: {problem}");
                Ended::Unmounted
            }
        };
        self.relay.leader.send_replace(None);
        self.ledger.attached(false);
        ended
    }

    /// Says that the worker is ready, as soon as no check keeps work from it.
    fn announce_ready(&self, leader: NodeId, address: Address) -> AbortOnDropHandle<()> {
        let name = self.options.hello.name.clone();
        let ledger = Arc::clone(&self.ledger);
        AbortOnDropHandle::new(tokio::spawn(async move {
            while ledger.unhealthy().is_some() {
                sleep(READY_POLL).await;
            }
            info!(target: "status", "worker `{name}` is ready: connected to coordinator {} at {address}", leader.0);
        }))
    }

    /// Unless this host sees the store with the leader's mark, the leader will ask for checks until it does.
    async fn verify_store(&self, mark: Option<String>) {
        if let Err(problem) = self.store_check.expect_mark(mark).await {
            warn!("waiting for the store: {problem}");
        }
        if !self.store_check.has_passed() {
            self.ledger.set_unhealthy(Some(WAITS_FOR_STORE.into()));
        }
    }

    /// Connects, verifies the store, sends the first message and waits for the answer.
    async fn open(
        &self,
        address: &Address,
        frames: &mpsc::Sender<WorkerFrame>,
        outbound: mpsc::Receiver<WorkerFrame>,
    ) -> Result<Welcomed, Ended> {
        let lost = |error: &dyn std::error::Error| Ended::Lost(chain(error));
        let channel = endpoint(address, &self.options.tls)
            .map_err(|error| lost(&error))?
            .http2_keep_alive_interval(KEEPALIVE.0)
            .keep_alive_timeout(KEEPALIVE.1)
            .connect()
            .await
            .map_err(|error| lost(&error))?;
        let mut request = Request::new(ReceiverStream::new(outbound));
        if let Some(token) = token_metadata(&self.options.hello.token) {
            request.metadata_mut().insert(TOKEN_KEY, token);
        }
        let response = WorkerSessionClient::new(channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX + ENVELOPE_BYTES)
            .attach(request)
            .await
            .map_err(refused)?;

        // Short-lived keys for the store come through the relay.
        self.relay.leader.send_replace(Link::new(address, &self.options.tls).ok());
        let mark = response.metadata().get(STORE_MARK_KEY).and_then(|mark| mark.to_str().ok());
        let mark = mark.map(str::to_owned);
        let mut inbound = response.into_inner();
        self.verify_store(mark).await;

        let (sequence, tasks) = self.ledger.begin_session();
        let (unhealthy, saving) = (self.ledger.unhealthy(), self.ledger.saving());
        let hello = WorkerHello { tasks, unhealthy, saving, ..self.options.hello.clone() };
        let first = frame(sequence, &WorkerMessage::Hello(Box::new(hello)));
        frames.send(first).await.map_err(|error| lost(&error))?;
        loop {
            let frame = inbound.message().await.map_err(refused)?;
            let Some(frame) = frame else {
                return Err(Ended::Lost("the coordinator closed the stream".into()));
            };
            self.note_members(&frame);
            if frame.json.is_empty() {
                continue;
            }
            return match decode(&frame)? {
                CoordinatorMessage::Welcome { node, heartbeat } => {
                    info!(%node, %address, "connected to the leader");
                    self.ledger.set_leader_is_current(frame.reads_merged_logs);
                    let heartbeat = heartbeat.0.max(HEARTBEAT_MIN);
                    Ok(Welcomed { leader: node, channel, inbound, heartbeat })
                }
                _ => Err(Ended::Lost("its first message has the wrong type".into())),
            };
        }
    }

    fn note_members(&self, frame: &CoordinatorFrame) {
        let present: Vec<Address> = frame.coordinators.iter().flat_map(|it| it.parse()).collect();
        if !present.is_empty() {
            self.options.coordinators.note(frame.changes, &present);
        }
    }

    /// A leader of an earlier release sends no secrets. It accepts only workers that have the token.
    fn with_secrets(&self, mut message: CoordinatorMessage) -> CoordinatorMessage {
        if let CoordinatorMessage::Start { task, assignment, tenant, secrets, .. } = &mut message
            && secrets.is_none()
        {
            let keys = SigningKeys::of_token(self.options.credentials.secret.clone());
            let project = tenant.as_ref().map(|it| it.project.as_str());
            *secrets = Some(Box::new(task_secrets(&keys, task, assignment, 0, project, "")));
        }
        message
    }

    async fn converse(
        &mut self,
        mut inbound: Streaming<CoordinatorFrame>,
        frames: mpsc::Sender<WorkerFrame>,
        heartbeat: Duration,
        stop: &CancellationToken,
    ) -> Ended {
        let mut changes = self.ledger.subscribe();
        let mut beats = interval(heartbeat);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut acknowledged = Instant::now();
        // They end with the session: the leader then places them anew.
        let (mut offloads, mut by_request) = (JoinSet::new(), BTreeMap::new());
        loop {
            let has_unsent = self.ledger.has_unsent();
            tokio::select! {
                () = stop.cancelled() => return Ended::Stopped,
                received = inbound.message() => {
                    let frame = match received {
                        Ok(Some(frame)) => frame,
                        Ok(None) => return Ended::Lost("the coordinator closed the stream".into()),
                        Err(status) => return refused(status),
                    };
                    acknowledged = Instant::now();
                    self.ledger.acknowledge(frame.acknowledged);
                    self.note_members(&frame);
                    if !frame.examine.is_empty() {
                        let (key, ledger) = (frame.examine.clone(), Arc::clone(&self.ledger));
                        tokio::spawn(self.examiner.clone().answer(key, ledger));
                    }
                    if frame.json.is_empty() {
                        continue;
                    }
                    match decode(&frame) {
                        Ok(CoordinatorMessage::Offload { request, task: Some(task) }) => {
                            let coordinators = self.options.coordinators.addresses();
                            let mut host = Host { coordinators, ..self.options.host.clone() };
                            host.store.mark = self.folders.stores.mark();
                            let run = async move { (request, host.run(*task).await) };
                            by_request.insert(request, offloads.spawn(run));
                        }
                        Ok(CoordinatorMessage::Offload { request, task: None }) => {
                            if let Some(run) = by_request.remove(&request) {
                                run.abort();
                            }
                        }
                        Ok(message) => if self.orders.send(self.with_secrets(message)).await.is_err() {
                            return Ended::Stopped;
                        },
                        Err(ended) => return ended,
                    }
                }
                Some(ended) = offloads.join_next() => if let Ok((request, outcome)) = ended {
                    by_request.remove(&request);
                    self.ledger.answer(&WorkerMessage::Offloaded { request, outcome });
                },
                permit = frames.reserve(), if has_unsent => match permit {
                    Ok(permit) => {
                        if !self.ledger.awaits_acknowledgement() {
                            acknowledged = Instant::now();
                        }
                        if let Some(frame) = self.ledger.next_frame() {
                            permit.send(frame);
                        }
                    }
                    Err(_) => return Ended::Lost("the connection is gone".into()),
                },
                changed = changes.changed(), if !has_unsent => {
                    if changed.is_err() {
                        return Ended::Stopped;
                    }
                }
                _ = beats.tick() => {
                    if self.options.credentials.follow() {
                        return Ended::Renewed;
                    }
                    let waits = self.ledger.awaits_acknowledgement();
                    if waits && acknowledged.elapsed() > ACKNOWLEDGE_TIMEOUT {
                        let seconds = ACKNOWLEDGE_TIMEOUT.as_secs();
                        return Ended::Lost(format!("it has acknowledged nothing for {seconds} s"));
                    }
                    // If the queue is full, its messages replace the heartbeat.
                    if let Ok(permit) = frames.try_reserve() {
                        permit.send(self.ledger.heartbeat());
                    }
                }
            }
        }
    }
}

fn decode(frame: &CoordinatorFrame) -> Result<CoordinatorMessage, Ended> {
    serde_json::from_slice(&frame.json).map_err(|error| {
        // The coordinator may have another version. Another one may have the same version as this
        // worker.
        Ended::Lost(format!("cannot read a message of the coordinator: {error}"))
    })
}

fn refused(status: Status) -> Ended {
    let leader = || status.metadata().get(LEADER_KEY)?.to_str().ok()?.parse().ok();
    match status.code() {
        _ if status.metadata().contains_key(REVOKED_KEY) => {
            Ended::Revoked(status.message().to_owned())
        }
        Code::Unauthenticated | Code::PermissionDenied => {
            Ended::Denied(status.message().to_owned())
        }
        Code::FailedPrecondition => match leader() {
            Some(address) => Ended::Elsewhere(address),
            None => Ended::Lost(format!("it knows no leader: {}", status.message())),
        },
        code => Ended::Lost(format!("{code}: {}", status.message())),
    }
}

/// An error with its causes. The message of a connection error is otherwise only `transport error`.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let next = cause.to_string();
        if !text.contains(&next) {
            text.push_str(": ");
            text.push_str(&next);
        }
        source = cause.source();
    }
    text
}
