//! The test harness: a mock coordinator, a real worker, and shell scripts as ranks.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::config::ClusterConfig;
use api::job::JobSpec;
use api::pb::worker_session_server::{WorkerSession, WorkerSessionServer};
use api::pb::{CoordinatorFrame, WorkerFrame};
use api::protocol::connect::{LEADER_KEY, TOKEN_KEY};
use api::protocol::session::{
    Assignment, CURRENT_LEVEL, Collectives, CoordinatorMessage, ExitCause, LogLine, RankOrder,
    RankReport, TaskEvent, TrainAssignment, WorkerHello, WorkerMessage,
};
use api::resources::GrantedResources;
use api::units::TimeSpan;
use api::{Generation, NodeId, Rank, Secret, TaskId};
use store::{SigningKeys, build_task_secrets};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use worker::{Worker, WorkerError, WorkerOptions};

pub const TOKEN: &str = "a-cluster-token";
pub const GANG_SECRET: &str = "a-gang-secret";

/// Time limit for everything that a test waits for.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn with_timeout<T>(description: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TEST_TIMEOUT, future).await {
        Ok(value) => value,
        Err(_) => panic!("nothing within {} s: {description}", TEST_TIMEOUT.as_secs()),
    }
}

/// A coordinator on a free port.
pub struct MockCoordinator {
    pub address: SocketAddr,
    sessions: mpsc::Receiver<MockSession>,
    server: JoinHandle<()>,
}

struct MockSessionService {
    sessions: mpsc::Sender<MockSession>,
    /// The leader's address, if this coordinator is a follower.
    leader: Option<SocketAddr>,
}

#[tonic::async_trait]
impl WorkerSession for MockSessionService {
    type AttachStream = ReceiverStream<Result<CoordinatorFrame, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<WorkerFrame>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let token = request.metadata().get(TOKEN_KEY).cloned();
        let mut frames = request.into_inner();
        if token.is_none_or(|t| t != TOKEN) {
            return Err(Status::unauthenticated("the cluster token is not ours"));
        }
        if let Some(leader) = self.leader {
            let mut status = Status::failed_precondition("not the leader");
            let value = leader.to_string().parse().expect("an address is ASCII");
            status.metadata_mut().insert(LEADER_KEY, value);
            return Err(status);
        }

        let (orders, outbound) = mpsc::channel(64);
        let sessions = self.sessions.clone();
        // The worker sends its hello only after the headers of the response.
        tokio::spawn(async move {
            let Ok(Some(first)) = frames.message().await else { return };
            assert_eq!(first.sequence, 1, "sequences begin at 1 in each session");
            let WorkerMessage::Hello(hello) = parse_frame(&first) else {
                panic!("expected a hello")
            };
            assert_eq!(hello.token.reveal(), TOKEN);
            // Fails if the test is over.
            let _ = sessions
                .send(MockSession {
                    hello: *hello,
                    frames,
                    orders,
                    last_sequence: 1,
                    level: CURRENT_LEVEL,
                })
                .await;
        });
        Ok(Response::new(ReceiverStream::new(outbound)))
    }
}

fn parse_frame(frame: &WorkerFrame) -> WorkerMessage {
    serde_json::from_slice(&frame.json).expect("a worker's message parses")
}

impl MockCoordinator {
    pub async fn leader() -> Self {
        Self::start(None).await
    }

    pub async fn follower(leader: SocketAddr) -> Self {
        Self::start(Some(leader)).await
    }

    async fn start(leader: Option<SocketAddr>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        let (sender, sessions) = mpsc::channel(16);
        let service = WorkerSessionServer::new(MockSessionService { sessions: sender, leader });

        let server = tokio::spawn(async move {
            let incoming = TcpListenerStream::new(listener);
            let serving = tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(incoming);
            serving.await.expect("serves");
        });
        Self { address, sessions, server }
    }

    /// Waits for the next worker to connect, without responding to its hello.
    pub async fn accept_session(&mut self) -> MockSession {
        let session = with_timeout("no worker attaches", self.sessions.recv()).await;
        session.expect("the server runs")
    }

    /// Waits for the next worker and accepts it. There are no heartbeats during a test.
    pub async fn accept_and_welcome(&mut self) -> MockSession {
        let mut session = self.accept_session().await;
        session.welcome(TimeSpan::seconds(3600)).await;
        session
    }
}

impl Drop for MockCoordinator {
    fn drop(&mut self) {
        self.server.abort();
    }
}

/// The coordinator's side of a worker session. Closed when dropped.
pub struct MockSession {
    pub hello: WorkerHello,
    frames: Streaming<WorkerFrame>,
    orders: mpsc::Sender<Result<CoordinatorFrame, Status>>,
    /// The sequence number of the last message received.
    pub last_sequence: u64,
    /// The compatibility level that the coordinator reports.
    pub level: u32,
}

impl MockSession {
    pub async fn welcome(&mut self, heartbeat: TimeSpan) {
        self.send_order(CoordinatorMessage::Welcome { node: NodeId(1), heartbeat }).await;
    }

    pub async fn send_order(&self, message: CoordinatorMessage) {
        let json = serde_json::to_vec(&message).expect("serialises");
        let frame = CoordinatorFrame { json, level: self.level, ..CoordinatorFrame::default() };
        self.orders.send(Ok(frame)).await.expect("the session is open");
    }

    /// Starts a task and returns its process id.
    pub async fn run_task(&mut self, task: &TaskId) -> i32 {
        self.start(task).await;
        self.expect_started(task).await
    }

    /// Starts a task, waits for it to report its address, and returns its process id.
    pub async fn run_until_listening(&mut self, task: &TaskId) -> i32 {
        let pid = self.run_task(task).await;
        self.expect_listening(task).await;
        pid
    }

    pub async fn start(&self, task: &TaskId) {
        self.start_with(task, train_assignment(task), GrantedResources::default()).await;
    }

    pub async fn start_with(
        &self,
        task: &TaskId,
        assignment: Box<Assignment>,
        resources: GrantedResources,
    ) {
        let keys = SigningKeys::from_token(Secret::new(TOKEN));
        let secrets = build_task_secrets(&keys, task, &assignment, 0, None, "");
        let task = task.clone();
        self.send_order(CoordinatorMessage::Start {
            task,
            assignment,
            resources,
            tenant: None,
            secrets: Some(Box::new(secrets)),
            may_decline: false,
        })
        .await;
    }

    pub async fn kill(&self, task: &TaskId, reason: &str) {
        let task = task.clone();
        let reason = reason.to_owned();
        self.send_order(CoordinatorMessage::Kill { task, reason }).await;
    }

    pub async fn deliver(&self, task: &TaskId, order: RankOrder) {
        self.send_order(CoordinatorMessage::Deliver { task: task.clone(), order }).await;
    }

    /// Sends a harmless order to a rank that is waiting for one.
    pub async fn unblock_rank(&self, task: &TaskId) {
        self.deliver(
            task,
            RankOrder::Peers {
                generation: task.generation,
                addresses: Vec::new(),
                collectives: Collectives::Hierarchical,
            },
        )
        .await;
    }

    pub async fn acknowledge(&self, sequence: u64) {
        let frame = CoordinatorFrame { acknowledged: sequence, ..CoordinatorFrame::default() };
        self.orders.send(Ok(frame)).await.expect("the session is open");
    }

    /// Returns the next message, skipping provenance reports, which can arrive at any time.
    pub async fn next_message(&mut self) -> WorkerMessage {
        loop {
            match self.next_raw_message().await {
                WorkerMessage::Task {
                    event: TaskEvent::Report { report: RankReport::ProvenanceDetected { .. }, .. },
                    ..
                } => {}
                message => return message,
            }
        }
    }

    async fn next_raw_message(&mut self) -> WorkerMessage {
        let frame = with_timeout("no message from the worker", self.frames.message()).await;
        let frame = frame.expect("the session is open").expect("the session is open");
        assert_eq!(frame.sequence, self.last_sequence + 1, "sequences have no gaps");
        self.last_sequence = frame.sequence;
        parse_frame(&frame)
    }

    /// Returns the next message that is not a heartbeat.
    pub async fn next_non_heartbeat(&mut self) -> WorkerMessage {
        loop {
            match self.next_message().await {
                WorkerMessage::Heartbeat => {}
                message => return message,
            }
        }
    }

    /// Returns the next task event, skipping log output.
    pub async fn next_task_event(&mut self) -> (TaskId, TaskEvent) {
        loop {
            if let WorkerMessage::Task { task, event } = self.next_message().await {
                return (task, event);
            }
        }
    }

    /// Expects the start of this task. Returns its process id.
    pub async fn expect_started(&mut self, task: &TaskId) -> i32 {
        match self.next_task_event().await {
            (sender, TaskEvent::Started { pid, .. }) if sender == *task => pid as i32,
            other => panic!("expected {task} to start, found {other:?}"),
        }
    }

    /// Expects the exit of this task. Returns the cause.
    pub async fn expect_exited(&mut self, task: &TaskId) -> ExitCause {
        match self.next_task_event().await {
            (sender, TaskEvent::Exited { cause, .. }) if sender == *task => cause,
            other => panic!("expected {task} to exit, found {other:?}"),
        }
    }

    /// Expects this task to report its address, and returns it.
    pub async fn expect_listening(&mut self, task: &TaskId) -> SocketAddr {
        match self.next_task_event().await {
            (sender, TaskEvent::Report { report: RankReport::Listening { address, .. }, .. })
                if sender == *task =>
            {
                address
            }
            other => panic!("expected {task} to listen, found {other:?}"),
        }
    }

    /// Collects log lines until one satisfies `is_last`.
    pub async fn lines_until(&mut self, is_last: impl Fn(&LogLine) -> bool) -> Vec<LogLine> {
        let mut collected = Vec::new();
        loop {
            if let WorkerMessage::Logs { lines, .. } = self.next_message().await {
                collected.extend(lines);
                if collected.iter().any(&is_last) {
                    return collected;
                }
            }
        }
    }
}

/// Returns a task ID of the job `digits`. The generation counts how often the job's ranks have
/// formed a group.
pub fn task(generation: u64, rank: u32) -> TaskId {
    TaskId {
        workload: "digits".parse().expect("a name"),
        generation: Generation(generation),
        rank: Rank(rank),
    }
}

pub fn train_assignment(task: &TaskId) -> Box<Assignment> {
    let text = "name = \"digits\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 1\n";
    let spec = JobSpec::parse(text, "job.toml", Path::new("/"), &[]).expect("a job");
    Box::new(Assignment::Train(TrainAssignment {
        spec,
        generation: task.generation,
        rank: task.rank,
        world_size: 2,
        local_rank: task.rank.0,
        local_world_size: 2,
        restore: None,
        secret: Secret::new(GANG_SECRET),
        elapsed: TimeSpan::seconds(0),
        spare: false,
        prepared_folder: None,
        streamed_channels: Vec::new(),
        allow_unverified_data: false,
        first_file_digests: Default::default(),
        watch: Default::default(),
    }))
}

/// A temporary folder with the rank script, the worker's folder and an object store.
pub struct TestHost {
    pub folder: TempDir,
}

/// Prepended to each script. Waits for the assignment, then defines `say`, which sends a report,
/// and `listen`, which reports a port.
const PRELUDE: &str = r#"#!/bin/sh
read -r assignment || exit 90
case "$assignment" in '{"order":"assignment"'*) ;; *) exit 91 ;; esac
say() { echo "{\"generation\":$COHORT_GENERATION,\"report\":$1}" >&0; }
listen() { say '{"report":"listening","address":"127.0.0.1:'"$1"'","fingerprint":"f"}'; }
"#;

impl TestHost {
    /// Creates a host whose ranks run `script` after reading their assignment.
    pub fn new(script: &str) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let program = folder.path().join("program");
        fs::write(&program, format!("{PRELUDE}{script}")).expect("writes");
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("executable");
        Self { folder }
    }

    pub fn dir(&self) -> PathBuf {
        self.folder.path().join("worker")
    }

    pub fn store(&self) -> PathBuf {
        self.folder.path().join("store")
    }

    pub fn options(&self, coordinators: &[SocketAddr]) -> WorkerOptions {
        options(self.folder.path(), coordinators)
    }

    /// Starts a worker in this process.
    pub fn start_worker(&self, coordinators: &[SocketAddr]) -> TestWorker {
        TestWorker::start(self.options(coordinators))
    }

    /// Starts a coordinator and a worker that is connected to it.
    pub async fn start_connected(&self) -> (MockCoordinator, TestWorker, MockSession) {
        self.start_connected_with(|_| {}).await
    }

    /// Starts a coordinator and a connected worker, with options adjusted by `configure`.
    pub async fn start_connected_with(
        &self,
        configure: impl FnOnce(&mut WorkerOptions),
    ) -> (MockCoordinator, TestWorker, MockSession) {
        let mut coordinator = MockCoordinator::leader().await;
        let mut options = self.options(&[coordinator.address]);
        configure(&mut options);
        let worker = TestWorker::start(options);
        let session = coordinator.accept_and_welcome().await;
        (coordinator, worker, session)
    }
}

pub fn options(folder: &Path, coordinators: &[SocketAddr]) -> WorkerOptions {
    let mut config = ClusterConfig::default();
    let store = folder.join("store");
    fs::create_dir_all(&store).expect("creates");
    config.store.uri = format!("file://{}", store.display());
    config.worker.stop_timeout = TimeSpan::millis(300);
    // Some tests suspend a rank, and the worker must not kill it.
    config.worker.stopped_rank_timeout = TimeSpan::millis(0);

    WorkerOptions {
        version: String::new(),
        config,
        name: "w1".parse().expect("a name"),
        slots: 2,
        endpoint_slots: 0,
        coordinators: coordinators.iter().copied().map(Into::into).collect(),
        token: Secret::new(TOKEN),
        binary_path: folder.join("program"),
        config_file: None,
        dir: folder.join("worker"),
        is_temporary: false,
    }
}

/// A worker in this process.
pub struct TestWorker {
    shutdown: CancellationToken,
    worker: JoinHandle<Result<(), WorkerError>>,
}

impl TestWorker {
    pub fn start(options: WorkerOptions) -> Self {
        let shutdown = CancellationToken::new();
        let worker = tokio::spawn(Worker::run(options, shutdown.clone()));
        Self { shutdown, worker }
    }

    pub fn shut_down(&self) {
        self.shutdown.cancel();
    }

    /// Shuts down the worker and expects a clean exit.
    pub async fn stop_cleanly(self, session: &MockSession) {
        self.shut_down();
        self.expect_clean_exit(session).await;
    }

    /// Acknowledges all messages and expects the worker to exit cleanly.
    pub async fn expect_clean_exit(self, session: &MockSession) {
        session.acknowledge(session.last_sequence).await;
        self.join().await.expect("a clean end");
    }

    pub async fn join(self) -> Result<(), WorkerError> {
        with_timeout("the worker does not end", self.worker)
            .await
            .expect("the worker does not panic")
    }
}

/// Returns whether a process is running. Zombies do not count.
pub fn is_alive(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(')').and_then(|(_, rest)| rest.trim_start().chars().next());
    state.is_some_and(|state| state != 'Z' && state != 'X')
}

/// Waits for a process that is not a child of this one to exit.
pub async fn wait_for_exit(pid: i32) {
    with_timeout("a process does not end", async {
        while is_alive(pid) {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

pub fn send_sigkill(pid: i32) {
    use nix::sys::signal::{Signal, kill};
    kill(nix::unistd::Pid::from_raw(pid), Signal::SIGKILL).expect("the process is there");
}
