//! Test helpers that run Raft nodes in this process, connected by real gRPC over loopback.

#![allow(dead_code, reason = "each test binary uses its part")]

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::config::{CoordinatorMember, CoordinatorSection, TlsSection};
use api::units::TimeSpan;
use api::{NodeId, Secret};
use coordinator::{ProposeError, RaftHandle, RaftNode, RaftOptions, RaftStartError, RaftStatus};
use coordinator_core::{Precondition, RecordKey, RecordWrite, Transaction, TransactionOutcome};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::support::with_timeout;

/// Returns a transaction that creates a *counter*: a trivial test record that holds `number`. The
/// request id is derived from the number.
pub fn create_counter(number: u64) -> Transaction {
    let key = counter_key(number);
    Transaction {
        request_id: format!("request-{number}"),
        preconditions: vec![Precondition::Absent(key.clone())],
        writes: vec![RecordWrite::Put { key, json: number.to_string().into_bytes() }],
        subject: None,
    }
}

/// Adds what a peer says about itself when it connects. The folder identity is arbitrary.
pub fn add_peer_metadata(metadata: &mut MetadataMap) {
    metadata.insert("cohort-raft-folder", 5.into());
    metadata.insert_bin("cohort-raft-sender-bin", MetadataValue::from_bytes(br#"{"changes":0}"#));
}

pub fn counter_key(number: u64) -> RecordKey {
    RecordKey { kind: "counter".into(), id: format!("{number:08}") }
}

/// Returns the counters in a node's records.
pub fn counters(handle: &RaftHandle) -> Vec<u64> {
    let number = |id: &str| id.parse().expect("a counter's id is a number");
    handle.records().list("counter", "").map(|(key, _)| number(&key.id)).collect()
}

/// Returns the options for a one-node group that keeps its log in `dir`.
pub fn single_node_options(dir: &Path) -> RaftOptions {
    let section = CoordinatorSection {
        election_timeout: TimeSpan::millis(500),
        heartbeat_interval: TimeSpan::millis(50),
        snapshot_entries: 16,
        ..CoordinatorSection::default()
    };
    RaftOptions {
        section,
        dir: dir.to_owned(),
        cluster_id: "test".into(),
        seed: 7,
        tls: TlsSection::default(),
        keys: store::SigningKeys::from_token(Secret::new("right-token")),
    }
}

/// Waits until a node's status satisfies `predicate`.
pub async fn wait_for_status(
    handle: &RaftHandle,
    description: &str,
    predicate: impl FnMut(&RaftStatus) -> bool,
) -> RaftStatus {
    let mut status = handle.watch_status();
    with_timeout(description, status.wait_for(predicate)).await.expect("the handle lives").clone()
}

/// Waits until a node has applied an entry.
pub async fn wait_for_applied(handle: &RaftHandle, index: u64) {
    let mut watch = handle.watch_applied();
    with_timeout("apply", watch.wait_for(|applied| *applied >= index))
        .await
        .expect("the handle lives");
}

/// One running node with its server.
pub struct RunningNode {
    pub handle: RaftHandle,
    shutdown: oneshot::Sender<()>,
    server: JoinHandle<()>,
}

/// A raft group whose nodes can be stopped and started.
pub struct RaftTestGroup {
    root: tempfile::TempDir,
    pub members: Vec<CoordinatorMember>,
    pub nodes: Vec<Option<RunningNode>>,
    pub snapshot_entries: u64,
}

impl RaftTestGroup {
    /// Starts `count` nodes on free ports.
    pub async fn start(count: usize, snapshot_entries: u64) -> Self {
        Self::start_some(count, &(0..count).collect::<Vec<_>>(), snapshot_entries).await
    }

    /// Creates a group of `count` nodes, but starts only those in `started_indexes`.
    pub async fn start_some(
        count: usize,
        started_indexes: &[usize],
        snapshot_entries: u64,
    ) -> Self {
        let root = tempfile::tempdir().expect("a folder");
        let mut listeners = Vec::new();
        let mut members = Vec::new();
        for index in 0..count {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            let address = listener.local_addr().expect("bound");
            members.push(CoordinatorMember {
                node: NodeId(index as u64 + 1),
                address: address.into(),
            });
            listeners.push(listener);
        }

        let nodes = (0..count).map(|_| None).collect();
        let mut group = Self { root, members, nodes, snapshot_entries };
        let listeners = listeners.into_iter().enumerate();
        for (index, listener) in listeners.filter(|(index, _)| started_indexes.contains(index)) {
            group.start_on(index, listener).expect("starts");
        }
        group
    }

    pub fn dir(&self, index: usize) -> PathBuf {
        self.root.path().join(format!("n{}", index + 1))
    }

    pub fn options(&self, index: usize) -> RaftOptions {
        let mut options = single_node_options(&self.dir(index));
        options.section.node = self.members[index].node;
        options.section.members = self.members.clone();
        options.section.snapshot_entries = self.snapshot_entries;
        options
    }

    fn start_on(&mut self, index: usize, listener: TcpListener) -> Result<(), RaftStartError> {
        let (handle, service) = RaftNode::start(self.options(index))?;
        let (shutdown, shutdown_rx) = oneshot::channel::<()>();
        let server = tonic::transport::Server::builder()
            .add_service(service.into_server())
            .serve_with_incoming_shutdown(TcpListenerStream::new(listener), async {
                let _ = shutdown_rx.await;
            });
        let server =
            tokio::spawn(async { server.await.expect("serves until it is asked to stop") });

        self.nodes[index] = Some(RunningNode { handle, shutdown, server });
        Ok(())
    }

    /// Starts a stopped node on its old address and folder.
    pub async fn restart(&mut self, index: usize) {
        let address: SocketAddr = self.members[index].address.resolve().expect("an address");
        let listener = TcpListener::bind(address).await.expect("its port is free again");
        self.start_on(index, listener).expect("starts again");
    }

    /// Stops a node; its folder and port are free afterwards.
    pub async fn stop(&mut self, index: usize) {
        let node = self.nodes[index].take().expect("it runs");
        with_timeout("stop", node.handle.stop()).await;
        let _ = node.shutdown.send(());
        with_timeout("server stop", node.server).await.expect("the server ends well");
    }

    pub fn handle(&self, index: usize) -> &RaftHandle {
        &self.nodes[index].as_ref().expect("it runs").handle
    }

    pub fn running_nodes(&self) -> impl Iterator<Item = (usize, &RaftHandle)> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(index, node)| node.as_ref().map(|node| (index, &node.handle)))
    }

    /// Waits until one of the running nodes leads; returns its index.
    pub async fn leader(&self) -> usize {
        let waits = self.running_nodes().map(|(index, handle)| {
            let mut status = handle.watch_status();
            Box::pin(async move {
                status.wait_for(|status| status.is_leader).await.expect("the handle lives");
                index
            })
        });
        with_timeout("an election", futures::future::select_all(waits)).await.0
    }

    /// Proposes on the current leader, retrying with the same request id until there is an outcome.
    pub async fn commit(&self, transaction: Transaction) -> TransactionOutcome {
        with_timeout("a commit", async {
            loop {
                let leader = self.leader().await;
                let timeout = Duration::from_secs(5);
                match self.handle(leader).propose(transaction.clone(), timeout).await {
                    Ok(outcome) => return outcome,
                    Err(ProposeError::NotLeader { .. } | ProposeError::Timeout) => {
                        tokio::task::yield_now().await;
                    }
                    Err(error) => panic!("unexpected: {error}"),
                }
            }
        })
        .await
    }

    /// Waits until every running node has caught up, asserts that their records are equal, and
    /// returns the counters.
    pub async fn wait_for_convergence(&self) -> Vec<u64> {
        let leader = self.leader().await;
        let index = self.handle(leader).status().commit_index;
        for (_, handle) in self.running_nodes() {
            wait_for_applied(handle, index).await;
        }

        let expected = self.handle(leader).records();
        for (node, handle) in self.running_nodes() {
            assert_eq!(handle.records().snapshot(), expected.snapshot(), "node {node} differs");
        }
        counters(self.handle(leader))
    }

    /// Stops every running node.
    pub async fn stop_all(mut self) {
        for index in 0..self.nodes.len() {
            if self.nodes[index].is_some() {
                self.stop(index).await;
            }
        }
    }
}
