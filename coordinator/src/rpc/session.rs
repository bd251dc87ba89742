//! Worker sessions: one bidirectional stream between each worker and the leader. The leader's
//! messages are called *orders*.
//!
//! A frame is acknowledged once all its consequences are committed. Neither side can exhaust the
//! other's memory: frames wait for capacity in the leader's queue, and a worker that does not read
//! its orders loses its session. The worker then reconnects and reports its running tasks.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use api::Secret;
use api::caller::{Caller, Frontend};
use api::pb::worker_session_server::WorkerSession;
use api::pb::{CoordinatorFrame, WorkerFrame};
use api::protocol::command::Command;
use api::protocol::connect::STORE_MARK_KEY;
use api::protocol::session::{
    CURRENT_LEVEL, CoordinatorMessage, OLDEST_LEVEL, WorkerHello, WorkerMessage,
};
use coordinator_core::SessionId;
use coordinator_core::members::RaftMembership;
use futures::stream::{self, Stream};
use tokio::sync::{broadcast, mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Response, Status, Streaming};
use tracing::{debug, info, warn};

use crate::flight::{RankQueries, RankResponse};
use crate::leader::leadership::{LeaderHandle, LeaderHandleWatch, LeaderLoopEvent};
use crate::logs::LogWindow;
use crate::rpc::hosts::HostInspector;
use crate::rpc::identity::WorkerClaim;
use crate::rpc::peers::PeerClients;
use crate::rpc::session_handle::{AckTracker, OUTBOX_CAPACITY, SessionCloser, SessionHandle};
use crate::rpc::status::{leadership_lost, not_leader_error};
use crate::rpc::token::{TokenCheck, token_error};

/// How long to wait for a worker's first message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// With a single coordinator, how long a connecting worker waits for the term to start.
const TERM_START_TIMEOUT: Duration = Duration::from_secs(2);
/// Log lines also count as a heartbeat, at most this often. A worker's real heartbeats can queue up
/// behind its log lines, and the leader does not see log lines, so a busy worker would otherwise
/// look dead.
const LOG_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// Implements the `WorkerSession` gRPC service.
#[derive(Clone)]
pub(crate) struct SessionService {
    pub(crate) cluster_id: String,
    pub(crate) token_check: TokenCheck,
    pub(crate) leaderships: LeaderHandleWatch,
    pub(crate) peers: Arc<PeerClients>,
    pub(crate) log_window: Arc<LogWindow>,
    pub(crate) rank_queries: Arc<RankQueries>,
    pub(crate) hosts: Arc<HostInspector>,
    pub(crate) next_session: Arc<AtomicU64>,
}

type FrameStream = Pin<Box<dyn Stream<Item = Result<CoordinatorFrame, Status>> + Send>>;

#[tonic::async_trait]
impl WorkerSession for SessionService {
    type AttachStream = FrameStream;

    async fn attach(
        &self,
        request: Request<Streaming<WorkerFrame>>,
    ) -> Result<Response<FrameStream>, Status> {
        let mut leaderships = self.leaderships.clone();
        // The only coordinator of a cluster is certain to become leader soon, so wait for that. A
        // rejection would make the worker back off.
        if self.peers.raft.members().members.len() == 1 {
            let _ = tokio::time::timeout(TERM_START_TIMEOUT, leaderships.wait_for(Option::is_some))
                .await;
        }
        let leadership = leaderships.borrow().clone();
        let Some(leadership) = leadership else {
            return Err(not_leader_error(self.peers.leader_address().as_ref()));
        };

        let members = self.peers.raft.watch_members();
        let probe_requests = self.hosts.probe_requests.subscribe();
        let (mut handle, writer) = open_session(&leadership.term_ended, members, probe_requests);

        // Verify the worker's own credentials (its *claim*) only on the leader, because a follower
        // may not know the worker yet.
        handle.claim = WorkerClaim::from_request(&request);
        if let Some(claim) = &handle.claim {
            let identity = claim.verify(&self.peers.raft.records())?;
            if let Some(command) = claim.finish_renewal_command(identity) {
                tokio::spawn(finish_renewal(leadership.clone(), command));
            }
        }

        let session = SessionId(self.next_session.fetch_add(1, Ordering::Relaxed));
        let reader = SessionReader { session, service: self.clone(), leadership, handle };
        tokio::spawn(reader.run(request.into_inner()));

        // Respond without waiting for the hello. The response names a marker object, and the worker
        // first looks for that object to check that it uses the cluster's store.
        let frames: FrameStream = Box::pin(stream::unfold(writer, SessionWriter::next_frame));
        let mut response = Response::new(frames);
        let marker = self.hosts.store_marker_key(&self.peers.raft.records());
        if let Some(marker) = marker.and_then(|marker| marker.parse().ok()) {
            response.metadata_mut().insert(STORE_MARK_KEY, marker);
        }
        Ok(response)
    }
}

/// Commits a change to a worker's identity.
async fn commit_identity_change(leadership: &LeaderHandle, command: Command) -> Result<(), Status> {
    let caller = Caller::with_cluster_token("").with_source(Frontend::Cluster, None);
    leadership.request(caller, command, store::nonce()).await.map(drop)
}

async fn finish_renewal(leadership: LeaderHandle, command: Command) {
    if let Err(status) = commit_identity_change(&leadership, command).await {
        warn!(
            why = status.message(),
            "the previous key of a worker stays valid until it reconnects"
        );
    }
}

/// Creates a session, which closes at the latest when the term ends.
fn open_session(
    term_ended: &CancellationToken,
    mut members: watch::Receiver<RaftMembership>,
    probe_requests: broadcast::Receiver<String>,
) -> (SessionHandle, SessionWriter) {
    // Send the coordinators' addresses only if they have ever changed. The worker knows the initial
    // ones from its cluster.toml.
    if members.borrow().change_count > 0 {
        members.mark_changed();
    }

    let (outbox, messages) = mpsc::channel(OUTBOX_CAPACITY);
    let (acknowledgements, acknowledged) = AckTracker::new();
    let closer = SessionCloser::new(term_ended);
    let _guard = closer.token.clone().drop_guard();
    let handle = SessionHandle {
        outbox,
        acknowledgements,
        closer: closer.clone(),
        offloads: Arc::default(),
        uploads: Arc::default(),
        claim: None,
    };
    (
        handle,
        SessionWriter {
            messages,
            acknowledged_rx: acknowledged,
            members,
            probe_requests,
            is_finished: false,
            _guard,
            closer,
        },
    )
}

/// Sends orders and acknowledgements to the worker.
struct SessionWriter {
    messages: mpsc::Receiver<CoordinatorMessage>,
    acknowledged_rx: watch::Receiver<u64>,
    members: watch::Receiver<RaftMembership>,
    /// The probe keys broadcast by [`HostInspector`].
    probe_requests: broadcast::Receiver<String>,
    closer: SessionCloser,
    is_finished: bool,
    /// Ends the reader when the connection is closed.
    _guard: DropGuard,
}

impl SessionWriter {
    async fn next_frame(mut self) -> Option<(Result<CoordinatorFrame, Status>, Self)> {
        if self.is_finished {
            return None;
        }

        let mut members_changed = false;
        let mut probe_key = String::new();
        // Empty JSON means a frame without an order. `None` means that the session has closed.
        let json = tokio::select! {
            biased;
            Ok(()) = self.members.changed() => {
                members_changed = true;
                Some(Ok(Vec::new()))
            }
            // Orders from before the end of the session are still sent.
            Some(message) = self.messages.recv() => Some(serde_json::to_vec(&message)),
            () = self.closer.token.cancelled() => None,
            Ok(key) = self.probe_requests.recv() => {
                probe_key = key;
                Some(Ok(Vec::new()))
            }
            Ok(()) = self.acknowledged_rx.changed() => Some(Ok(Vec::new())),
            else => None,
        };

        let frame = match json {
            Some(Ok(json)) => {
                let acknowledged = *self.acknowledged_rx.borrow_and_update();
                let mut frame = CoordinatorFrame {
                    acknowledged,
                    json,
                    examine: probe_key,
                    reads_merged_logs: true,
                    level: CURRENT_LEVEL,
                    ..CoordinatorFrame::default()
                };
                if members_changed {
                    let members = self.members.borrow();
                    frame.coordinators =
                        members.members.iter().map(|it| it.address.to_string()).collect();
                    frame.changes = members.change_count;
                }
                Ok(frame)
            }
            Some(Err(error)) => Err(Status::internal(format!("cannot encode a command: {error}"))),
            None => Err(self.closer.status()),
        };

        self.is_finished = frame.is_err();
        Some((frame, self))
    }
}

/// Reads a worker's frames in order, and forwards them to the leader.
struct SessionReader {
    session: SessionId,
    service: SessionService,
    leadership: LeaderHandle,
    handle: SessionHandle,
}

impl SessionReader {
    async fn run(self, mut frames: Streaming<WorkerFrame>) {
        match self.accept_hello(&mut frames).await {
            Ok((worker, hello_sequence)) => {
                let result = self.read_frames(&mut frames, hello_sequence).await;
                let why = result.as_ref().err().map_or("closed by the worker", Status::message);
                info!(session = self.session.0, %worker, why, "a worker has disconnected");
                self.handle.close(result.err().unwrap_or_else(|| Status::cancelled("closed")));
                let disconnect_input =
                    LeaderLoopEvent::WorkerDisconnected { session: self.session };
                // An error means that this coordinator no longer leads.
                let _ = self.leadership.inputs.send(disconnect_input).await;
            }
            Err(status) => {
                warn!(session = self.session.0, why = status.message(), "refused a worker");
                self.handle.close(status);
            }
        }
    }

    /// Reads the first frame, which must be a hello with the right cluster id and token. Returns the name of
    /// the worker and the sequence number of the frame.
    async fn accept_hello(
        &self,
        frames: &mut Streaming<WorkerFrame>,
    ) -> Result<(String, u64), Status> {
        let first_frame = tokio::select! {
            first_frame = tokio::time::timeout(HELLO_TIMEOUT, frames.message()) => first_frame,
            () = self.handle.closer.token.cancelled() => return Err(self.handle.closer.status()),
        };
        let first_frame = first_frame.map_err(|_| {
            let timeout_secs = HELLO_TIMEOUT.as_secs();
            Status::deadline_exceeded(format!("the worker sent no hello within {timeout_secs} s"))
        })??;
        let frame =
            first_frame.ok_or_else(|| Status::invalid_argument("the worker sent no hello"))?;
        let (sequence, message) = parse_frame(&frame)?;
        let WorkerMessage::Hello(mut hello) = message else {
            return Err(Status::invalid_argument("the first message of a session must be a hello"));
        };

        self.validate_hello(&hello)?;
        if self.handle.claim.is_none() {
            let TokenCheck { keys, workers } = &self.service.token_check;
            workers.register(keys, self.session.0, self.handle.closer.clone(), &hello);
        }

        if let Some(claim) = &self.handle.claim {
            let identity = claim.verify(&self.service.peers.raft.records())?;
            if let Some(command) = claim.pin_to_project(identity, &hello.isolation)? {
                // `Unavailable` makes the worker retry.
                let result = commit_identity_change(&self.leadership, command).await;
                result.map_err(|status| Status::unavailable(status.message().to_owned()))?;
            }
        }

        // Keep the secret out of the leader's state.
        hello.token = Secret::new("");
        // Background tasks that the leader offloads need the cluster token, which a worker with its
        // own credentials lacks.
        hello.supports_offloads &= self.handle.claim.is_none();

        let worker = hello.name.to_string();
        let task_count = hello.tasks.len();
        info!(session = self.session.0, %worker, tasks = task_count, "a worker has connected");
        self.handle.acknowledgements.mark_forwarded(sequence);
        let session = self.session;
        let handle = self.handle.clone();
        self.send_to_leader(LeaderLoopEvent::WorkerConnected { session, hello, sequence, handle })
            .await?;
        Ok((worker, sequence))
    }

    fn validate_hello(&self, hello: &WorkerHello) -> Result<(), Status> {
        let SessionService { token_check, cluster_id, .. } = &self.service;
        if let Some(WorkerClaim { worker, .. }) =
            self.handle.claim.as_ref().filter(|it| it.worker != hello.name)
        {
            return Err(Status::permission_denied(format!(
                "it is named `{}`, but uses the key of worker `{worker}`: each worker needs its own key",
                hello.name
            )));
        }
        if self.handle.claim.is_none() && !token_check.accepts(hello.token.reveal().as_bytes()) {
            return Err(token_error("the worker has a wrong cluster token"));
        }
        if hello.cluster_id != *cluster_id {
            return Err(Status::permission_denied(format!(
                "the worker belongs to cluster `{}`, but the coordinator belongs to \
                 `{cluster_id}`: check `cluster.id`",
                hello.cluster_id.chars().take(80).collect::<String>(),
            )));
        }
        if hello.level < OLDEST_LEVEL {
            return Err(Status::permission_denied(format!(
                "the worker's release is too old (compatibility level {}, expected at least \
                 {OLDEST_LEVEL}): restart it with the same `cluster` program as the coordinators",
                hello.level
            )));
        }
        Ok(())
    }

    async fn read_frames(
        &self,
        frames: &mut Streaming<WorkerFrame>,
        hello_sequence: u64,
    ) -> Result<(), Status> {
        let mut last_sequence = hello_sequence;
        let mut last_heartbeat_at = Instant::now();
        loop {
            let frame = tokio::select! {
                frame = frames.message() => frame?,
                () = self.handle.closer.token.cancelled() => {
                    return Err(self.handle.closer.status());
                }
            };
            let Some(frame) = frame else { return Ok(()) };
            let (sequence, mut message) = parse_frame(&frame)?;
            if let Some(claim) = &self.handle.claim {
                claim.filter_message(&mut message, &self.service.peers.raft.records());
            }

            if sequence <= last_sequence {
                return Err(Status::invalid_argument(format!(
                    "frame {sequence} came after frame {last_sequence}: the numbers must increase"
                )));
            }
            last_sequence = sequence;

            let is_heartbeat_due = matches!(message, WorkerMessage::Logs { .. })
                && last_heartbeat_at.elapsed() >= LOG_HEARTBEAT_INTERVAL;
            self.handle_message(sequence, message).await?;
            if is_heartbeat_due {
                self.handle_message(sequence, WorkerMessage::Heartbeat).await?;
                last_heartbeat_at = Instant::now();
            }
        }
    }

    async fn handle_message(&self, sequence: u64, message: WorkerMessage) -> Result<(), Status> {
        match message {
            WorkerMessage::Logs { task, lines } => {
                debug!(%task, lines = lines.len(), "log lines");
                self.service.log_window.push(&task, lines);
                self.handle.acknowledgements.mark_logged(sequence);
                Ok(())
            }
            // Query responses are not recorded, so they are not acknowledged.
            WorkerMessage::Flight { request, task, log, missing_reason } => {
                self.service.rank_queries.deliver_response(
                    request,
                    &task,
                    log.map(RankResponse::Flight).ok_or(missing_reason),
                );
                Ok(())
            }
            WorkerMessage::Profile { request, task, response } => {
                let response = Ok(RankResponse::Profile(response));
                self.service.rank_queries.deliver_response(request, &task, response);
                Ok(())
            }
            WorkerMessage::Stacks { request, task, dump, missing_reason } => {
                self.service.rank_queries.deliver_response(
                    request,
                    &task,
                    dump.map(RankResponse::Stacks).ok_or(missing_reason),
                );
                Ok(())
            }
            WorkerMessage::Offloaded { request, outcome } => {
                self.handle.complete_offload(request, outcome);
                Ok(())
            }
            WorkerMessage::Examined { key, time_ms, facts } => {
                self.service.hosts.submit_report(&key, time_ms, *facts);
                Ok(())
            }
            WorkerMessage::Uploaded { request } => {
                self.handle.complete_upload(request);
                Ok(())
            }
            WorkerMessage::Hello(_) => {
                Err(Status::invalid_argument("the worker sent a second hello in one session"))
            }
            message => {
                self.handle.acknowledgements.mark_forwarded(sequence);
                let session = self.session;
                let message = Box::new(message);
                self.send_to_leader(LeaderLoopEvent::Message { session, sequence, message }).await
            }
        }
    }

    async fn send_to_leader(&self, input: LeaderLoopEvent) -> Result<(), Status> {
        tokio::select! {
            result = self.leadership.inputs.send(input) => result.map_err(|_| leadership_lost()),
            () = self.handle.closer.token.cancelled() => Err(self.handle.closer.status()),
        }
    }
}

fn parse_frame(frame: &WorkerFrame) -> Result<(u64, WorkerMessage), Status> {
    let message = serde_json::from_slice(&frame.json).map_err(|error| {
        Status::invalid_argument(format!(
            "frame {} is not a message that this version supports: {error}",
            frame.sequence
        ))
    })?;
    Ok((frame.sequence, message))
}

#[cfg(test)]
mod tests {
    use api::NodeId;
    use api::units::TimeSpan;

    use super::*;

    fn test_session() -> (SessionHandle, SessionWriter) {
        let members = watch::channel(RaftMembership::default()).1;
        open_session(&CancellationToken::new(), members, broadcast::channel(1).1)
    }

    fn order(node: u64) -> CoordinatorMessage {
        CoordinatorMessage::Welcome { node: NodeId(node), heartbeat: TimeSpan::seconds(1) }
    }

    #[tokio::test]
    async fn orders_and_acknowledgements_become_frames_until_the_session_closes() {
        let (handle, writer) = test_session();
        handle.acknowledge(3);
        handle.send(order(1));
        let (frame, writer) = writer.next_frame().await.expect("a frame");
        let frame = frame.expect("an order");
        assert_eq!(frame.acknowledged, 3);
        let parsed = serde_json::from_slice::<CoordinatorMessage>(&frame.json).expect("parses");
        assert_eq!(parsed, order(1));

        // An older acknowledgement is ignored.
        handle.acknowledge(2);
        handle.acknowledge(5);
        let (frame, writer) = writer.next_frame().await.expect("a frame");
        let frame = frame.expect("an acknowledgement");
        assert_eq!((frame.acknowledged, frame.json.len()), (5, 0));

        // Queued orders are still sent, and the first close reason wins.
        handle.send(order(2));
        handle.close(Status::aborted("superseded"));
        handle.close(Status::aborted("later"));
        let (frame, writer) = writer.next_frame().await.expect("a frame");
        assert!(frame.is_ok());
        let (frame, writer) = writer.next_frame().await.expect("the reason");
        assert_eq!(frame.expect_err("closed").message(), "superseded");
        assert!(writer.next_frame().await.is_none());
    }

    #[tokio::test]
    async fn session_closes_when_the_outbox_overflows() {
        let (handle, mut writer) = test_session();
        for _ in 0..OUTBOX_CAPACITY {
            handle.send(order(1));
        }
        assert!(!writer.closer.token.is_cancelled());

        handle.send(order(1));
        assert!(writer.closer.token.is_cancelled());

        for _ in 0..OUTBOX_CAPACITY {
            let (frame, next_writer) = writer.next_frame().await.expect("a frame");
            assert!(frame.is_ok());
            writer = next_writer;
        }
        let (frame, _) = writer.next_frame().await.expect("the reason");
        assert_eq!(frame.expect_err("closed").code(), tonic::Code::ResourceExhausted);
    }
}
