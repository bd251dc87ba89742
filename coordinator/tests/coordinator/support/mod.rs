//! Test helpers: in-process coordinators, and a fake worker that speaks the real session protocol
//! over gRPC. The worker runs no tasks and sends only what the test scripts. The leader's messages
//! to it are called *orders*.

#![allow(dead_code, reason = "each test file uses a part")]

use std::collections::BTreeMap;
use std::future::Future;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::config::{ClusterConfig, CoordinatorMember, TlsSection};
use api::ids::{NodeId, Step};
use api::pb::worker_session_client::WorkerSessionClient;
use api::pb::{self, CoordinatorFrame, WorkerFrame};
use api::protocol::command::{ApplyRequest, Command};
use api::protocol::connect::{LEADER_KEY, TOKEN_KEY, endpoint, token_metadata};
use api::protocol::events::{CheckpointInfo, ModelArtifact, StepMetrics};
use api::protocol::session::{
    Assignment, CoordinatorMessage, ExitCause, LogLine, LogStream, RankOrder, RankReport,
    TaskEvent, TaskView, TrainAssignment, WorkerHello, WorkerMessage,
};
use api::resources::GrantedResources;
use api::units::TimeSpan;
use api::{Address, Generation, JobSpec, Name, Rank, Secret, TaskId};
use client::ClusterClient;
use coordinator::{Coordinator, CoordinatorHandle, CoordinatorOptions};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

pub const TOKEN: &str = "token-of-the-test-cluster";

/// Fails a test that hangs. The limit is generous, so a healthy run never reaches it.
pub async fn with_timeout<T>(description: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(Duration::from_secs(60), future).await {
        Ok(value) => value,
        Err(_) => panic!("timed out: {description}"),
    }
}

pub async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    with_timeout(description, async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

pub fn name(text: &str) -> Name {
    text.parse().expect("a name")
}

pub fn job_spec(job: &str, ranks: u32) -> JobSpec {
    let text = format!(
        "name = \"{job}\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 100\n\
         [resources]\nranks = {ranks}\n"
    );
    JobSpec::parse(&text, "job.toml", Path::new("/"), &[]).expect("a job")
}

/// A group of coordinators that run in this process.
pub struct CoordinatorGroup {
    pub dir: tempfile::TempDir,
    pub config: ClusterConfig,
    pub coordinators: BTreeMap<u64, CoordinatorHandle>,
}

impl CoordinatorGroup {
    /// Starts the coordinators and waits until they serve requests.
    pub async fn start(member_count: u64) -> Self {
        Self::start_with(member_count, |_| {}).await
    }

    pub async fn start_with(member_count: u64, configure: impl FnOnce(&mut ClusterConfig)) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let listeners: Vec<TcpListener> =
            (0..member_count).map(|_| TcpListener::bind("127.0.0.1:0").expect("a port")).collect();

        let mut config = ClusterConfig::default();
        config.cluster.dir = dir.path().to_owned();
        config.coordinator.members = listeners
            .iter()
            .zip(1..)
            .map(|(listener, node)| CoordinatorMember {
                node: NodeId(node),
                address: listener.local_addr().expect("bound").into(),
            })
            .collect();
        config.coordinator.election_timeout = TimeSpan::millis(400);
        config.coordinator.heartbeat_interval = TimeSpan::millis(40);
        // Use long leases, because none of these tests is about a worker that stops responding.
        config.coordinator.worker_lease = TimeSpan::seconds(60);
        config.coordinator.grace_period = TimeSpan::seconds(60);
        configure(&mut config);

        let mut group = Self { dir, config, coordinators: BTreeMap::new() };
        for (listener, node) in listeners.into_iter().zip(1..) {
            let options = group.options(node, Some(listener));
            let handle = Coordinator::start(options).expect("starts");
            group.coordinators.insert(node, handle);
        }

        for handle in group.coordinators.values_mut() {
            with_timeout("ready", handle.wait_until_ready()).await.expect("ready");
        }
        group
    }

    pub fn options(&self, node: u64, listener: Option<TcpListener>) -> CoordinatorOptions {
        let mut config = self.config.clone();
        config.coordinator.node = NodeId(node);
        CoordinatorOptions {
            config,
            keys: store::SigningKeys::from_token(Secret::new(TOKEN)),
            validate_job: Arc::new(|spec: &JobSpec| match spec.algorithm.as_str() {
                "transformer" => Ok(()),
                other => Err(format!("unknown algorithm `{other}`")),
            }),
            is_active: true,
            handlers: Default::default(),
            listener,
            frontends: Default::default(),
        }
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.config
            .coordinator
            .members
            .iter()
            .map(|member| member.address.resolve().expect("an address"))
            .collect()
    }

    /// Waits for a leader and returns its node id.
    pub async fn leader(&self) -> u64 {
        with_timeout("a leader", async {
            loop {
                let leader_entry = self.coordinators.iter().find(|(_, handle)| handle.is_leading());
                if let Some((node, _)) = leader_entry {
                    return *node;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await
    }

    pub fn address(&self, node: u64) -> SocketAddr {
        self.coordinators[&node].address()
    }

    pub async fn client(&self) -> ClusterClient {
        self.client_for(&self.addresses()).await
    }

    pub async fn client_for(&self, addresses: &[SocketAddr]) -> ClusterClient {
        let addresses: Vec<Address> = addresses.iter().copied().map(Into::into).collect();
        let connection = ClusterClient::connect(&addresses, &self.config.tls, Secret::new(TOKEN));
        with_timeout("connect", connection).await.expect("connects")
    }

    /// Stops a coordinator and drops its handle.
    pub async fn stop(&mut self, node: u64) {
        let mut handle = self.coordinators.remove(&node).expect("it runs");
        with_timeout("stop", handle.stop()).await.expect("stops");
    }

    /// Restarts a coordinator with its previous address and folder.
    pub async fn restart(&mut self, node: u64) {
        let mut handle = Coordinator::start(self.options(node, None)).expect("starts again");
        with_timeout("ready", handle.wait_until_ready()).await.expect("ready");
        self.coordinators.insert(node, handle);
    }

    pub async fn stop_all(&mut self) {
        let nodes: Vec<u64> = self.coordinators.keys().copied().collect();
        for node in nodes {
            self.stop(node).await;
        }
    }
}

/// Builds a worker's first message. `tasks` are the tasks that it is already running.
pub fn hello(worker: &str, slots: u32, tasks: Vec<TaskView>) -> WorkerHello {
    WorkerHello {
        supports_offloads: false,
        buffers_metric_points: true,
        accepts_task_secrets: true,
        has_rank_sockets: true,
        level: api::protocol::session::CURRENT_LEVEL,
        snapshot_address: None,
        isolation: api::protocol::tenant::IsolationSupport {
            can_confine: true,
            ..Default::default()
        },
        missing_capabilities: Vec::new(),
        uploading_tasks: Vec::new(),
        cluster_id: "cohort".into(),
        token: Secret::new(TOKEN),
        name: name(worker),
        host: "test-host".into(),
        slots,
        resources: Default::default(),
        price: Default::default(),
        unhealthy_reason: None,
        incarnation: 7,
        version: "0.1.0".into(),
        tasks,
    }
}

/// The worker's end of a session.
pub struct FakeWorker {
    frame_tx: mpsc::Sender<WorkerFrame>,
    inbound: Streaming<CoordinatorFrame>,
    sequence: u64,
    acknowledged: u64,
    /// Orders that arrived while waiting for an acknowledgement.
    buffered_orders: Vec<CoordinatorMessage>,
}

impl FakeWorker {
    /// Attaches to one coordinator and waits for the welcome.
    pub async fn attach(address: SocketAddr, hello: WorkerHello) -> Result<Self, Status> {
        Self::attach_with(address, TOKEN, hello, &ClusterConfig::default()).await
    }

    pub async fn attach_with(
        address: SocketAddr,
        token: &str,
        hello: WorkerHello,
        config: &ClusterConfig,
    ) -> Result<Self, Status> {
        let endpoint = endpoint(&address.into(), &config.tls).expect("an endpoint");
        let channel =
            endpoint.connect().await.map_err(|error| Status::unavailable(error.to_string()))?;

        let (frame_tx, outbound) = mpsc::channel(64);
        let mut request = Request::new(ReceiverStream::new(outbound));
        let token = token_metadata(&Secret::new(token)).expect("a token");
        request.metadata_mut().insert(TOKEN_KEY, token);
        let inbound = WorkerSessionClient::new(channel).attach(request).await?.into_inner();

        let mut worker =
            Self { frame_tx, inbound, sequence: 0, acknowledged: 0, buffered_orders: Vec::new() };
        worker.send(WorkerMessage::Hello(Box::new(hello))).await;
        match worker.next_order().await? {
            CoordinatorMessage::Welcome { .. } => Ok(worker),
            other => panic!("expected a welcome, got {other:?}"),
        }
    }

    /// Attaches to the leader like a real worker, by trying each address and following leader
    /// hints.
    pub async fn attach_to_leader(addresses: &[SocketAddr], hello: WorkerHello) -> Self {
        with_timeout("attach", async {
            loop {
                for address in addresses {
                    match Self::attach(*address, hello.clone()).await {
                        Ok(worker) => return worker,
                        Err(status) => {
                            let hint = status.metadata().get(LEADER_KEY);
                            let hint = hint.map(|hint| hint.to_str().expect("an address"));
                            if let Some(hint) = hint
                                && let Ok(worker) =
                                    Self::attach(hint.parse().expect("an address"), hello.clone())
                                        .await
                            {
                                return worker;
                            }
                        }
                    }
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await
    }

    /// Sends a message and returns its sequence number.
    pub async fn send(&mut self, message: WorkerMessage) -> u64 {
        let json = serde_json::to_vec(&message).expect("serialises");
        self.send_raw(json).await
    }

    pub async fn send_raw(&mut self, json: Vec<u8>) -> u64 {
        self.sequence += 1;
        let frame = WorkerFrame { sequence: self.sequence, json };
        // If the session is closed, the next read reports it.
        let _ = self.frame_tx.send(frame).await;
        self.sequence
    }

    pub async fn report(&mut self, task: &TaskId, report: RankReport) -> u64 {
        let event = TaskEvent::Report { generation: task.generation, report };
        self.send(WorkerMessage::Task { task: task.clone(), event }).await
    }

    pub async fn report_exit(&mut self, task: &TaskId, cause: ExitCause) -> u64 {
        let event = TaskEvent::Exited { cause, is_uploading: false, setup_failure: None };
        self.send(WorkerMessage::Task { task: task.clone(), event }).await
    }

    pub async fn send_logs(&mut self, task: &TaskId, first_sequence: u64, texts: &[&str]) -> u64 {
        let line = |(sequence, text): (u64, &&str)| LogLine {
            sequence,
            time_ms: 1_000 + sequence,
            stream: LogStream::Stdout,
            text: (*text).to_owned(),
        };
        let lines = (first_sequence..).zip(texts).map(line).collect();
        self.send(WorkerMessage::Logs { task: task.clone(), lines }).await
    }

    async fn read_frame(&mut self) -> Result<Option<CoordinatorMessage>, Status> {
        let frame = with_timeout("a frame", self.inbound.message()).await?;
        let frame = frame.ok_or_else(|| Status::cancelled("the session ended"))?;
        assert!(frame.acknowledged >= self.acknowledged, "acknowledgements went back");
        assert!(frame.acknowledged <= self.sequence, "acknowledged what was never said");
        self.acknowledged = frame.acknowledged;

        if frame.json.is_empty() {
            return Ok(None);
        }
        Ok(Some(serde_json::from_slice(&frame.json).expect("a message")))
    }

    /// Waits for the next order.
    pub async fn next_order(&mut self) -> Result<CoordinatorMessage, Status> {
        if !self.buffered_orders.is_empty() {
            return Ok(self.buffered_orders.remove(0));
        }

        loop {
            if let Some(message) = self.read_frame().await? {
                return Ok(message);
            }
        }
    }

    /// Waits until everything up to `sequence` is acknowledged.
    pub async fn wait_for_ack(&mut self, sequence: u64) {
        while self.acknowledged < sequence {
            if let Some(message) = self.read_frame().await.expect("the session lives") {
                self.buffered_orders.push(message);
            }
        }
    }

    /// Returns the orders that have arrived but have not been consumed.
    pub fn buffered_orders(&self) -> &[CoordinatorMessage] {
        &self.buffered_orders
    }

    /// Waits for the next order, which must start a rank.
    pub async fn expect_start(&mut self) -> (TaskId, TrainAssignment) {
        match self.next_order().await.expect("an order") {
            CoordinatorMessage::Start { task, assignment, .. } => match *assignment {
                Assignment::Train(assignment) => (task, assignment),
                other => panic!("expected a train task, got {other:?}"),
            },
            other => panic!("expected a start, got {other:?}"),
        }
    }

    /// Waits for the next order, which must be addressed to a running task.
    pub async fn expect_rank_order(&mut self) -> (TaskId, RankOrder) {
        match self.next_order().await.expect("an order") {
            CoordinatorMessage::Deliver { task, order } => (task, order),
            other => panic!("expected a delivery, got {other:?}"),
        }
    }

    /// Simulates the startup of all of a job's ranks (its *gang*) on this worker, until they are
    /// running. Returns the tasks in rank order, and the secret with which the ranks authenticate
    /// each other.
    pub async fn run_gang(&mut self, ranks: u32) -> (Vec<TaskId>, String) {
        let mut tasks = BTreeMap::new();
        let mut secrets = Vec::new();
        for _ in 0..ranks {
            let (task, assignment) = self.expect_start().await;
            assert_eq!(assignment.world_size, ranks);
            assert_eq!(assignment.rank, task.rank);
            secrets.push(assignment.secret.reveal().to_owned());
            tasks.insert(task.rank, task);
        }
        secrets.dedup();
        assert_eq!(secrets.len(), 1, "the ranks of a gang got different secrets");

        let tasks: Vec<TaskId> = tasks.into_values().collect();
        for task in &tasks {
            let event = TaskEvent::Started { pid: 1_000 + task.rank.0, is_set_up: false };
            self.send(WorkerMessage::Task { task: task.clone(), event }).await;
            let fingerprint = "cpu/test".to_owned();
            let address = rank_address(task.rank);
            self.report(task, RankReport::Listening { address, fingerprint }).await;
        }

        for _ in &tasks {
            let (task, order) = self.expect_rank_order().await;
            let RankOrder::Peers { addresses, .. } = order else {
                panic!("expected peers for {task}, got {order:?}")
            };
            let expected: Vec<_> = (0..ranks).map(|rank| rank_address(Rank(rank))).collect();
            assert_eq!(addresses, expected);
        }

        for task in &tasks {
            self.report(task, RankReport::Running { step: Step(0) }).await;
        }
        (tasks, secrets.remove(0))
    }

    /// Reports the finished model and the exit of every rank.
    pub async fn finish_job(&mut self, tasks: &[TaskId]) {
        self.report(&tasks[0], RankReport::Finished(model(&tasks[0]))).await;
        let mut last_sequence = 0;
        for task in tasks {
            last_sequence = self.report_exit(task, ExitCause::Completed).await;
        }
        self.wait_for_ack(last_sequence).await;
    }
}

pub fn rank_address(rank: Rank) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 40_000 + rank.0 as u16))
}

pub fn step_metrics(step: u64) -> StepMetrics {
    StepMetrics { step: Step(step), last_step: Step(100), ..StepMetrics::default() }
}

pub fn checkpoint(task: &TaskId, step: u64) -> CheckpointInfo {
    CheckpointInfo {
        step: Step(step),
        generation: task.generation,
        manifest_key: store::keys::manifest(&task.workload, Step(step), task.generation),
        manifest_digest: "ab".repeat(32),
        bytes: 1 << 20,
        ..CheckpointInfo::default()
    }
}

fn model(task: &TaskId) -> ModelArtifact {
    ModelArtifact {
        key: store::keys::model(&task.workload, task.generation),
        step: Step(100),
        ..ModelArtifact::default()
    }
}

pub fn task_views(tasks: &[TaskId]) -> Vec<TaskView> {
    let view = |task: &TaskId| TaskView {
        task: task.clone(),
        address: Some(rank_address(task.rank)),
        has_peers: true,
        generation: None,
        holds_state: false,
        awaits_regroup: false,
        resources: GrantedResources::default(),
    };
    tasks.iter().map(view).collect()
}

/// Returns whether any file under `folder` contains `needle`.
pub fn folder_contains(folder: &Path, needle: &[u8]) -> bool {
    std::fs::read_dir(folder).expect("a folder").any(|entry| {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            return folder_contains(&path, needle);
        }

        let bytes = match std::fs::read(&path) {
            // A running coordinator may have renamed the file since it was listed.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return false,
            result => result.expect("a file"),
        };
        bytes.windows(needle.len()).any(|window| window == needle)
    })
}

/// The generation of a job whose ranks have never been restarted.
pub const FIRST_GENERATION: Generation = Generation(1);

pub type RawClient = pb::cluster_client::ClusterClient<tonic::transport::Channel>;

/// Connects a plain gRPC client, which does not retry.
pub async fn connect_raw(address: SocketAddr) -> RawClient {
    let endpoint = endpoint(&address.into(), &TlsSection::default());
    let channel = endpoint.expect("an endpoint").connect().await.expect("connects");
    pb::cluster_client::ClusterClient::new(channel)
}

pub fn with_token<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let token = token_metadata(&Secret::new(TOKEN)).expect("a token");
    request.metadata_mut().insert(TOKEN_KEY, token);
    request
}

/// Deploys a model to an endpoint, as `cluster deploy` does.
pub async fn deploy(
    client: &ClusterClient,
    endpoint: &str,
    model: &str,
) -> Result<serde_json::Value, client::ClientError> {
    let edit = serde_json::json!({ "edit": { "deploy": { "model": model } } });
    let apply = ApplyRequest::new(api::records::KIND_ENDPOINT, name(endpoint), edit);
    client.execute(&Command::Apply(apply)).await
}

/// Builds an authenticated `Execute` request for a command.
pub fn execute_request(request_id: &str, command: &Command) -> Request<pb::ExecuteRequest> {
    let command_json = serde_json::to_vec(command).expect("serialises");
    with_token(pb::ExecuteRequest {
        request_id: request_id.to_owned(),
        command_json,
        user: Some(String::new()),
    })
}
