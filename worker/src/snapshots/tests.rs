//! Tests the exchange of shards between workers on loopback, and the cache's eviction.

use std::net::Ipv4Addr;

use api::config::ClusterConfig;
use api::{Generation, Step};

use super::cache::{BLOCK_BYTES, RETAINED_SNAPSHOTS, Shard, ShardCache};
use super::*;

/// Room for four shards of two blocks.
const MEMORY: ByteSize = ByteSize(8 * BLOCK_BYTES as u64);

fn command_name() -> Name {
    "gpt".parse().expect("a name")
}

fn shard_id(step: u64, index: u32) -> ShardId {
    let snapshot =
        SnapshotId { generation: Generation(1), step: Step(step), writer: 7, shard_count: 8 };
    ShardId { snapshot, index }
}

struct TestWorker {
    snapshots: Arc<Snapshots>,
    address: SocketAddr,
    _server: AbortOnDropHandle<()>,
}

impl TestWorker {
    async fn start() -> Self {
        let data_plane = DataPlane::from_config(&ClusterConfig::default());
        let (snapshots, _server) = Snapshots::start(&data_plane, 0, MEMORY).await.expect("listens");
        Self { address: snapshots.address.expect("an address"), snapshots, _server }
    }

    fn join(&self, peer: SocketAddr, epoch: u64, secret: &str) -> Arc<CommandSnapshots> {
        let peers = SnapshotPeers { epoch, neighbor: Some(peer), holders: vec![peer] };
        self.snapshots.register(&command_name(), &peers, &Secret::new(secret));
        self.snapshots.command(&command_name()).expect("registered")
    }
}

/// Saves a block of ones and a block of twos.
fn keep(command: &CommandSnapshots, id: ShardId) -> io::Result<()> {
    let source = [vec![1_u8; BLOCK_BYTES], vec![2; BLOCK_BYTES]].concat();
    command.keep(id, &source, 2)
}

#[tokio::test]
async fn a_new_worker_gets_a_lost_workers_shard_from_the_neighbor() {
    let lost = TestWorker::start().await;
    let neighbor = TestWorker::start().await;
    let id = shard_id(4, 0);
    neighbor.join(lost.address, 1, "secret");
    let saver = lost.join(neighbor.address, 1, "secret");
    keep(&saver, id).expect("kept");
    assert_eq!(saver.replicate(id).await.expect("sent"), Some(neighbor.address));

    let replacement = TestWorker::start().await;
    let loader = replacement.join(neighbor.address, 1, "secret");
    assert_eq!(loader.list().await[&neighbor.address], [id]);

    let mut block = vec![0; BLOCK_BYTES];
    loader.read(id, neighbor.address, vec![1], &mut block).await.expect("a remote read");
    assert_eq!(block, vec![2; BLOCK_BYTES]);
    loader.read(id, neighbor.address, vec![2], &mut block).await.expect_err("no such block");
    loader.read(id, lost.address, vec![1], &mut block).await.expect_err("not a peer");

    loader.fetch(id, &[neighbor.address]).await.expect("fetched");
    loader.read(id, replacement.address, vec![0], &mut block).await.expect("a local read");
    assert_eq!(block, vec![1; BLOCK_BYTES]);
}

#[tokio::test]
async fn another_secret_or_epoch_is_refused() {
    let holder = TestWorker::start().await;
    let other = TestWorker::start().await;
    let id = shard_id(4, 0);
    keep(&holder.join(other.address, 1, "secret"), id).expect("kept");

    for (epoch, secret) in [(1, "wrong"), (2, "secret")] {
        let command = other.join(holder.address, epoch, secret);
        let error = command.fetch(id, &[holder.address]).await.expect_err("refused");
        assert!(error.to_string().contains("different secrets"), "{error}");
    }

    let resumed = holder.join(other.address, 2, "secret");
    assert!(lock(&resumed.cache).list().is_empty());
}

#[tokio::test]
async fn a_resume_warns_once_about_a_snapshot_that_was_not_uploaded() {
    let worker = TestWorker::start().await;
    let start = |epoch| worker.join(worker.address, epoch, "secret");
    let warning = |uploaded| worker.snapshots.take_resume_warning(&command_name(), Step(uploaded));

    keep(&start(1), shard_id(8, 0)).expect("kept");
    start(1);
    assert_eq!(warning(4), None, "a restart keeps the snapshot");

    worker.snapshots.release(&command_name());
    start(2);
    assert!(warning(4).expect("a warning").contains("step 8 was only in memory"));
    assert_eq!(warning(4), None);

    keep(&start(2), shard_id(12, 0)).expect("kept");
    start(3);
    assert_eq!(warning(12), None, "the last step was uploaded");
}

#[tokio::test]
async fn a_damaged_copy_is_refused_and_replaced() {
    let first = TestWorker::start().await;
    let second = TestWorker::start().await;
    let damaged = first.join(second.address, 1, "secret");
    let intact = second.join(first.address, 1, "secret");
    let id = shard_id(4, 0);
    let buffer = lock(&damaged.cache).reserve(id, 2).expect("room");
    lock(&damaged.cache).insert(id, Shard { buffer, checksums: vec![1, 2] });

    let mut block = vec![0; BLOCK_BYTES];
    for command in [&damaged, &intact] {
        command.fetch(id, &[first.address]).await.expect_err("damaged");
        command.read(id, first.address, vec![0], &mut block).await.expect_err("damaged");
    }

    keep(&intact, id).expect("kept");
    damaged.fetch(id, &[first.address, second.address]).await.expect("replaced");
    damaged.read(id, first.address, vec![0], &mut block).await.expect("intact");
}

#[tokio::test]
async fn a_silent_worker_is_left_out_of_the_listing() {
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("listens");
    let worker = TestWorker::start().await;
    let command = worker.join(silent.local_addr().expect("an address"), 1, "secret");
    assert_eq!(Vec::from_iter(command.list().await.into_keys()), [worker.address]);
}

#[tokio::test]
async fn memory_is_limited_and_freed() {
    let worker = TestWorker::start().await;
    let command = worker.join(worker.address, 1, "secret");
    for index in 0..4 {
        keep(&command, shard_id(4, index)).expect("kept");
    }
    let error = keep(&command, shard_id(4, 4)).expect_err("full");
    assert!(error.to_string().contains("worker.snapshot_memory"), "{error}");

    worker.snapshots.release(&command_name());
    keep(&command, shard_id(4, 4)).expect("freed");

    worker.snapshots.expire(Instant::now() + SHARD_LIFETIME);
    assert_eq!(lock(&command.cache).list().len(), 1, "a running command keeps its shards");

    drop(command);
    worker.snapshots.expire(Instant::now() + SHARD_LIFETIME * 2);
    let command = worker.snapshots.command(&command_name()).expect("registered");
    assert!(lock(&command.cache).list().is_empty());
}

#[test]
fn any_order_of_saves_keeps_the_last_used_snapshots_within_the_budget() {
    let mut cache = ShardCache::new(MemoryBudget::new(MEMORY));
    let mut used_steps = Vec::new();
    for seed in 0_u32..500 {
        let [step, index, size, _] = crc32c::crc32c(&seed.to_le_bytes()).to_le_bytes();
        let id = shard_id(u64::from(step % 5), u32::from(index % 2));
        if cache.get(id).is_ok() {
            cache.touch(id.snapshot);
        } else {
            let buffer = cache.reserve(id, usize::from(1 + size % 2)).expect("room");
            cache.insert(id, Shard { buffer, checksums: Vec::new() });
        }

        used_steps.retain(|step| *step != id.snapshot.step);
        used_steps.push(id.snapshot.step);
        let mut kept_steps = Vec::from_iter(cache.list().iter().map(|id| id.snapshot.step));
        kept_steps.dedup();
        let first_kept = used_steps.len().saturating_sub(RETAINED_SNAPSHOTS);
        assert_eq!(kept_steps, used_steps[first_kept..], "seed {seed}");
    }
}
