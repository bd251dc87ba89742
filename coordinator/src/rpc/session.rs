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
use api::caller::{Caller, Front};
use api::pb::worker_session_server::WorkerSession;
use api::pb::{CoordinatorFrame, WorkerFrame};
use api::protocol::command::Command;
use api::protocol::connect::STORE_MARK_KEY;
use api::protocol::session::{CoordinatorMessage, WorkerHello, WorkerMessage};
use coordinator_core::SessionId;
use coordinator_core::members::Members;
use futures::stream::{self, Stream};
use tokio::sync::{broadcast, mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Response, Status, Streaming};
use tracing::{debug, info, warn};

use crate::flight::{Answer, Questions};
use crate::leader::leadership::{LeaderInput, Leadership, Leaderships};
use crate::logs::LogWindow;
use crate::rpc::hosts::Hosts;
use crate::rpc::identity::Claim;
use crate::rpc::peers::Peers;
use crate::rpc::session_handle::{Acknowledgements, Closing, OUTBOX_MAX, SessionHandle};
use crate::rpc::status::{leadership_lost, not_leading};
use crate::rpc::token::{TokenCheck, refused};

/// How long to wait for a worker's first message.
const HELLO_WAIT: Duration = Duration::from_secs(10);
/// With a single coordinator, how long a connecting worker waits for the term to start.
const TERM_WAIT: Duration = Duration::from_secs(2);
/// Log lines count as a heartbeat this often, because they bypass the leader and real heartbeats
/// can queue up behind them.
const LINES_HEARTBEAT: Duration = Duration::from_millis(100);

/// Implements the `WorkerSession` gRPC service.
#[derive(Clone)]
pub(crate) struct SessionService {
    pub(crate) cluster_id: String,
    pub(crate) token: TokenCheck,
    pub(crate) leaderships: Leaderships,
    pub(crate) peers: Arc<Peers>,
    pub(crate) window: Arc<LogWindow>,
    pub(crate) questions: Arc<Questions>,
    pub(crate) hosts: Arc<Hosts>,
    pub(crate) next_session: Arc<AtomicU64>,
}

type Frames = Pin<Box<dyn Stream<Item = Result<CoordinatorFrame, Status>> + Send>>;

#[tonic::async_trait]
impl WorkerSession for SessionService {
    type AttachStream = Frames;

    async fn attach(
        &self,
        request: Request<Streaming<WorkerFrame>>,
    ) -> Result<Response<Frames>, Status> {
        let mut leaderships = self.leaderships.clone();
        // A single coordinator is about to become leader, and a refusal would make the worker back
        // off.
        if self.peers.raft.members().seats.len() == 1 {
            let _ = tokio::time::timeout(TERM_WAIT, leaderships.wait_for(Option::is_some)).await;
        }
        let leadership = leaderships.borrow().clone();
        let Some(leadership) = leadership else {
            return Err(not_leading(self.peers.leader_address().as_ref()));
        };

        let (members, examine) =
            (self.peers.raft.watch_members(), self.hosts.questions.subscribe());
        let (mut handle, writer) = open_session(&leadership.over, members, examine);

        // Verify the claim only on the leader, because a follower may not know the worker yet.
        handle.claim = Claim::of(&request);
        if let Some(claim) = &handle.claim {
            let found = claim.check(&self.peers.raft.records())?;
            if let Some(command) = claim.end_renewal(found) {
                tokio::spawn(end_renewal(leadership.clone(), command));
            }
        }

        let session = SessionId(self.next_session.fetch_add(1, Ordering::Relaxed));
        let reader = Reader { session, service: self.clone(), leadership, handle };
        tokio::spawn(reader.run(request.into_inner()));

        // Respond without waiting for the hello, because the worker needs the marker to check its
        // store first.
        let frames: Frames = Box::pin(stream::unfold(writer, Writer::next));
        let mut response = Response::new(frames);
        let mark = self.hosts.store_mark(&self.peers.raft.records());
        if let Some(mark) = mark.and_then(|mark| mark.parse().ok()) {
            response.metadata_mut().insert(STORE_MARK_KEY, mark);
        }
        Ok(response)
    }
}

/// Commits a change to a worker's identity.
async fn record(leadership: &Leadership, command: Command) -> Result<(), Status> {
    let caller = Caller::token("").at(Front::Cluster, None);
    leadership.request(caller, command, store::nonce()).await.map(drop)
}

async fn end_renewal(leadership: Leadership, command: Command) {
    if let Err(status) = record(&leadership, command).await {
        warn!(why = status.message(), "the former key of a worker holds until it connects again");
    }
}

/// Creates a session, which closes at the latest when the term ends.
fn open_session(
    over: &CancellationToken,
    mut members: watch::Receiver<Members>,
    examine: broadcast::Receiver<String>,
) -> (SessionHandle, Writer) {
    // The worker already knows the initial members from its cluster.toml.
    if members.borrow().changes > 0 {
        members.mark_changed();
    }

    let (outbox, messages) = mpsc::channel(OUTBOX_MAX);
    let (acknowledgements, acknowledged) = Acknowledgements::new();
    let closing = Closing::new(over);
    let _guard = closing.token.clone().drop_guard();
    let handle = SessionHandle {
        outbox,
        acknowledgements,
        closing: closing.clone(),
        offloads: Arc::default(),
        uploads: Some(Arc::default()),
        claim: None,
    };
    (handle, Writer { messages, acknowledged, members, examine, ended: false, _guard, closing })
}

/// Sends orders and acknowledgements to the worker.
struct Writer {
    messages: mpsc::Receiver<CoordinatorMessage>,
    acknowledged: watch::Receiver<u64>,
    members: watch::Receiver<Members>,
    /// The probe keys broadcast by [`HostInspector`].
    examine: broadcast::Receiver<String>,
    closing: Closing,
    ended: bool,
    /// Ends the reader when the connection is closed.
    _guard: DropGuard,
}

impl Writer {
    async fn next(mut self) -> Option<(Result<CoordinatorFrame, Status>, Self)> {
        if self.ended {
            return None;
        }

        let (mut are_news, mut examine) = (false, String::new());
        let json = tokio::select! {
            biased;
            Ok(()) = self.members.changed() => {
                are_news = true;
                Some(Ok(Vec::new()))
            }
            // Orders from before the end of the session are still sent.
            Some(message) = self.messages.recv() => Some(serde_json::to_vec(&message)),
            () = self.closing.token.cancelled() => None,
            Ok(key) = self.examine.recv() => {
                examine = key;
                Some(Ok(Vec::new()))
            }
            Ok(()) = self.acknowledged.changed() => Some(Ok(Vec::new())),
            else => None,
        };

        let frame = match json {
            Some(Ok(json)) => {
                let acknowledged = *self.acknowledged.borrow_and_update();
                let mut frame = CoordinatorFrame {
                    acknowledged,
                    json,
                    examine,
                    reads_merged_logs: true,
                    ..CoordinatorFrame::default()
                };
                if are_news {
                    let members = self.members.borrow();
                    frame.coordinators =
                        members.seats.iter().map(|it| it.address.to_string()).collect();
                    frame.changes = members.changes;
                }
                Ok(frame)
            }
            Some(Err(error)) => Err(Status::internal(format!("cannot encode an order: {error}"))),
            None => Err(self.closing.status()),
        };

        self.ended = frame.is_err();
        Some((frame, self))
    }
}

/// Reads a worker's frames in order, and forwards them to the leader.
struct Reader {
    session: SessionId,
    service: SessionService,
    leadership: Leadership,
    handle: SessionHandle,
}

impl Reader {
    async fn run(self, mut frames: Streaming<WorkerFrame>) {
        match self.attach(&mut frames).await {
            Ok((worker, hello)) => {
                let ended = self.read(&mut frames, hello).await;
                let why = ended.as_ref().err().map_or("closed by the worker", Status::message);
                info!(session = self.session.0, %worker, why, "a worker has disconnected");
                self.handle.close(ended.err().unwrap_or_else(|| Status::cancelled("closed")));
                let detached = LeaderInput::Detached { session: self.session };
                // An error means that this coordinator no longer leads.
                let _ = self.leadership.inputs.send(detached).await;
            }
            Err(status) => {
                warn!(session = self.session.0, why = status.message(), "refused a worker");
                self.handle.close(status);
            }
        }
    }

    /// Reads the first frame, which must be a hello with the right cluster id and token. Returns the name of
    /// the worker and the sequence number of the frame.
    async fn attach(&self, frames: &mut Streaming<WorkerFrame>) -> Result<(String, u64), Status> {
        let first = tokio::select! {
            first = tokio::time::timeout(HELLO_WAIT, frames.message()) => first,
            () = self.handle.closing.token.cancelled() => return Err(self.handle.closing.status()),
        };
        let first = first.map_err(|_| {
            let wait = HELLO_WAIT.as_secs();
            Status::deadline_exceeded(format!("the worker sent no hello within {wait} s"))
        })??;
        let frame = first.ok_or_else(|| Status::invalid_argument("the worker sent no hello"))?;
        let (sequence, message) = parse(&frame)?;
        let WorkerMessage::Hello(mut hello) = message else {
            return Err(Status::invalid_argument("the first message of a session must be a hello"));
        };

        self.check(&hello)?;
        if self.handle.claim.is_none() {
            let TokenCheck { keys, workers } = &self.service.token;
            workers.admit(keys, self.session.0, self.handle.closing.clone(), &hello)?;
        }

        if let Some(claim) = &self.handle.claim {
            let found = claim.check(&self.service.peers.raft.records())?;
            if let Some(command) = claim.bind(found, &hello.isolation)? {
                // `Unavailable` makes the worker retry.
                let bound = record(&self.leadership, command).await;
                bound.map_err(|status| Status::unavailable(status.message().to_owned()))?;
            }
        }

        // Keep the secret out of the leader's state.
        hello.token = Secret::new("");
        // Heavy tasks need the token.
        hello.takes_offloads &= self.handle.claim.is_none();

        let (worker, tasks) = (hello.name.to_string(), hello.tasks.len());
        info!(session = self.session.0, %worker, tasks, "a worker has connected");
        self.handle.acknowledgements.forwarded(sequence);
        let (session, mut handle) = (self.session, self.handle.clone());
        handle.uploads.take_if(|_| !hello.holds_points);
        self.hand_over(LeaderInput::Attach { session, hello, sequence, handle }).await?;
        Ok((worker, sequence))
    }

    fn check(&self, hello: &WorkerHello) -> Result<(), Status> {
        let SessionService { token, cluster_id, .. } = &self.service;
        if let Some(Claim { worker, .. }) =
            self.handle.claim.as_ref().filter(|it| it.worker != hello.name)
        {
            return Err(Status::permission_denied(format!(
                "it has the name `{}`, but the key of worker `{worker}`: each worker needs its own",
                hello.name
            )));
        }
        if self.handle.claim.is_none() && !token.accepts(hello.token.reveal().as_bytes()) {
            return Err(refused("the worker has a wrong cluster token"));
        }
        if hello.cluster_id != *cluster_id {
            return Err(Status::permission_denied(format!(
                "the worker belongs to cluster `{}`, but the coordinator to `{cluster_id}`: check \
                 `cluster.id`",
                hello.cluster_id.chars().take(80).collect::<String>(),
            )));
        }
        Ok(())
    }

    async fn read(&self, frames: &mut Streaming<WorkerFrame>, hello: u64) -> Result<(), Status> {
        let (mut last, mut heard) = (hello, Instant::now());
        loop {
            let frame = tokio::select! {
                frame = frames.message() => frame?,
                () = self.handle.closing.token.cancelled() => {
                    return Err(self.handle.closing.status());
                }
            };
            let Some(frame) = frame else { return Ok(()) };
            let (sequence, mut message) = parse(&frame)?;
            if let Some(claim) = &self.handle.claim {
                claim.confine(&mut message, &self.service.peers.raft.records());
            }

            if sequence <= last {
                return Err(Status::invalid_argument(format!(
                    "frame {sequence} came after frame {last}: the numbers must increase"
                )));
            }
            last = sequence;

            let is_due =
                matches!(message, WorkerMessage::Logs { .. }) && heard.elapsed() >= LINES_HEARTBEAT;
            self.act(sequence, message).await?;
            if is_due {
                self.act(sequence, WorkerMessage::Heartbeat).await?;
                heard = Instant::now();
            }
        }
    }

    async fn act(&self, sequence: u64, message: WorkerMessage) -> Result<(), Status> {
        match message {
            WorkerMessage::Logs { task, lines } => {
                debug!(%task, lines = lines.len(), "log lines");
                self.service.window.push(&task, lines);
                self.handle.acknowledgements.logged(sequence);
                Ok(())
            }
            // Query responses are not recorded, so they are not acknowledged.
            WorkerMessage::Flight { request, task, log, why } => {
                self.service.questions.answer(request, &task, log.map(Answer::Flight).ok_or(why));
                Ok(())
            }
            WorkerMessage::Stacks { request, task, dump, why } => {
                self.service.questions.answer(request, &task, dump.map(Answer::Stacks).ok_or(why));
                Ok(())
            }
            WorkerMessage::Offloaded { request, outcome } => {
                self.handle.offloaded(request, outcome);
                Ok(())
            }
            WorkerMessage::Examined { key, time_ms, facts } => {
                self.service.hosts.answer(&key, time_ms, *facts);
                Ok(())
            }
            WorkerMessage::Uploaded { request } => {
                self.handle.uploaded(request);
                Ok(())
            }
            WorkerMessage::Hello(_) => {
                Err(Status::invalid_argument("the worker sent a second hello in one session"))
            }
            message => {
                self.handle.acknowledgements.forwarded(sequence);
                let (session, message) = (self.session, Box::new(message));
                self.hand_over(LeaderInput::Message { session, sequence, message }).await
            }
        }
    }

    async fn hand_over(&self, input: LeaderInput) -> Result<(), Status> {
        tokio::select! {
            sent = self.leadership.inputs.send(input) => sent.map_err(|_| leadership_lost()),
            () = self.handle.closing.token.cancelled() => Err(self.handle.closing.status()),
        }
    }
}

fn parse(frame: &WorkerFrame) -> Result<(u64, WorkerMessage), Status> {
    let message = serde_json::from_slice(&frame.json).map_err(|error| {
        Status::invalid_argument(format!(
            "frame {} is not a message that this version knows: {error}",
            frame.sequence
        ))
    })?;
    Ok((frame.sequence, message))
}

#[cfg(test)]
mod tests {
    use api::NodeId;
    use api::units::Span;

    use super::*;

    fn session() -> (SessionHandle, Writer) {
        let members = watch::channel(Members::default()).1;
        open_session(&CancellationToken::new(), members, broadcast::channel(1).1)
    }

    fn order(node: u64) -> CoordinatorMessage {
        CoordinatorMessage::Welcome { node: NodeId(node), heartbeat: Span::seconds(1) }
    }

    #[tokio::test]
    async fn orders_and_acknowledgements_become_frames_until_the_session_closes() {
        let (handle, writer) = session();
        handle.acknowledge(3);
        handle.send(order(1));
        let (frame, writer) = writer.next().await.expect("a frame");
        let frame = frame.expect("an order");
        assert_eq!(frame.acknowledged, 3);
        let parsed = serde_json::from_slice::<CoordinatorMessage>(&frame.json).expect("parses");
        assert_eq!(parsed, order(1));

        // An older acknowledgement is ignored.
        handle.acknowledge(2);
        handle.acknowledge(5);
        let (frame, writer) = writer.next().await.expect("a frame");
        let frame = frame.expect("an acknowledgement");
        assert_eq!((frame.acknowledged, frame.json.len()), (5, 0));

        // Queued orders are still sent, and the first close reason wins.
        handle.send(order(2));
        handle.close(Status::aborted("superseded"));
        handle.close(Status::aborted("later"));
        let (frame, writer) = writer.next().await.expect("a frame");
        assert!(frame.is_ok());
        let (frame, writer) = writer.next().await.expect("the reason");
        assert_eq!(frame.expect_err("closed").message(), "superseded");
        assert!(writer.next().await.is_none());
    }

    #[tokio::test]
    async fn a_worker_that_takes_no_orders_loses_its_session() {
        let (handle, mut writer) = session();
        for _ in 0..OUTBOX_MAX {
            handle.send(order(1));
        }
        assert!(!writer.closing.token.is_cancelled());

        handle.send(order(1));
        assert!(writer.closing.token.is_cancelled());

        for _ in 0..OUTBOX_MAX {
            let (frame, next) = writer.next().await.expect("a frame");
            assert!(frame.is_ok());
            writer = next;
        }
        let (frame, _) = writer.next().await.expect("the reason");
        assert_eq!(frame.expect_err("closed").code(), tonic::Code::ResourceExhausted);
    }
}
