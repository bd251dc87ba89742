//! Tests upgrading Raft folders from the legacy release ffd6ef9, and rejecting records and entries
//! that this release cannot read.

use std::path::Path;

use api::pb::RaftFrame;
use api::pb::raft_client::RaftClient;
use coordinator::RaftNode;
use coordinator_core::{RecordKey, RecordWrite, Transaction, TransactionOutcome};
use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType, SnapshotMetadata};
use redb::{Database, TableDefinition};
use tonic::{Code, Request};

use crate::raft_support::{
    RaftTestGroup, add_peer_metadata, counter_key, create_counter, single_node_options,
};
use crate::support::with_timeout;

/// Encodes a transaction or snapshot in the ffd6ef9 format.
fn encode_legacy(value: impl bincode::Encode) -> Vec<u8> {
    // The first byte is the format version.
    bincode::encode_to_vec((1_u8, value), bincode::config::standard()).expect("encodes")
}

/// Returns an ffd6ef9 log entry that creates a counter.
fn legacy_entry(index: u64, term: u64, number: u64) -> Entry {
    let Transaction { request_id, preconditions, writes, .. } = create_counter(number);
    let data = encode_legacy((request_id, preconditions, writes)).into();
    Entry { index, term, data, ..Entry::default() }
}

/// Writes an ffd6ef9 Raft folder whose snapshot holds the counters up to `snapshot_index`.
fn write_legacy_folder(dir: &Path, node: u64, snapshot_index: u64, commit: u64, log: &[Entry]) {
    let encode = |message: &dyn protobuf::Message| message.write_to_bytes().expect("encodes");
    let members = ConfState { voters: vec![1, 2, 3], ..ConfState::default() };
    let mut metadata =
        SnapshotMetadata { index: snapshot_index, term: 1, ..SnapshotMetadata::default() };
    metadata.set_conf_state(members.clone());

    let truncated = log[0].index - 1;
    let mut rows = vec![
        ("format", 1_u64.to_le_bytes().to_vec()),
        ("node", node.to_le_bytes().to_vec()),
        ("identity", node.to_le_bytes().to_vec()),
        ("cluster_id", b"test".to_vec()),
        ("conf_state", encode(&members)),
        ("hard_state", encode(&HardState { term: 3, vote: 1, commit, ..HardState::default() })),
        ("truncated", [truncated, truncated.min(1)].map(u64::to_le_bytes).concat()),
    ];
    rows.extend((snapshot_index > 0).then(|| ("snapshot", encode(&metadata))));

    let mut encoded_records = encode_legacy((snapshot_index, snapshot_index, 0_u64));
    for number in 1..=snapshot_index {
        // `[1..]` drops the version byte, which appears only once per snapshot.
        encoded_records
            .extend(&encode_legacy((counter_key(number), number, number.to_string()))[1..]);
    }
    let snapshot_bytes =
        [vec![1], zstd::encode_all(&encoded_records[..], 0).expect("compresses")].concat();

    std::fs::create_dir_all(dir).expect("created");
    let database = Database::create(dir.join("raft.redb")).expect("created");
    let transaction = database.begin_write().expect("begins");
    let write = || -> Result<(), redb::Error> {
        let mut meta = transaction.open_table(TableDefinition::<&str, &[u8]>::new("meta"))?;
        rows.iter().try_for_each(|(key, value)| meta.insert(key, &value[..]).map(drop))?;
        let mut entries = transaction.open_table(TableDefinition::<u64, &[u8]>::new("log"))?;
        log.iter()
            .try_for_each(|entry| entries.insert(entry.index, &encode(entry)[..]).map(drop))?;
        transaction
            .open_table(TableDefinition::<u8, &[u8]>::new("snapshot"))?
            .insert(0, &snapshot_bytes[..])?;
        let mut peers = transaction.open_table(TableDefinition::<u64, u64>::new("peers"))?;
        Ok((1..=3).try_for_each(|peer| peers.insert(peer, peer).map(drop))?)
    };
    write().expect("written");
    transaction.commit().expect("written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgraded_folders_with_different_logs_converge() {
    // Start no nodes yet. The last argument is a snapshot interval that the test never reaches.
    let mut group = RaftTestGroup::start_some(3, &[], 100_000).await;
    let entry = |index| legacy_entry(index, if index > 8 { 3 } else { 1 }, index);
    let log: Vec<Entry> = (1..=12).map(entry).collect();

    // The numbers are the node id, the snapshot index and the commit index.
    write_legacy_folder(&group.dir(0), 1, 8, 12, &log[4..]);
    // Node 2 received an entry from an upgraded leader before its own upgrade.
    let upgraded_entry = Entry { data: create_counter(13).encode().into(), ..entry(13) };
    write_legacy_folder(&group.dir(1), 2, 6, 10, &[&log[2..], &[upgraded_entry]].concat());
    // Node 3 is behind both snapshots, and has an entry that was never committed.
    write_legacy_folder(&group.dir(2), 3, 0, 2, &[&log[..3], &[legacy_entry(4, 2, 99)]].concat());

    group.restart(1).await;
    group.restart(2).await;
    assert_eq!(group.commit(create_counter(14)).await, TransactionOutcome::Committed);
    group.restart(0).await;
    assert_eq!(group.wait_for_convergence().await, (1..=14).collect::<Vec<_>>());
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn legacy_entries_are_rejected_before_they_are_stored() {
    let group = RaftTestGroup::start_some(3, &[0], 100_000).await;
    let mut message = Message { from: 2, to: 1, term: 5, commit: 1, ..Message::default() };
    message.set_msg_type(MessageType::MsgAppend);
    message.entries.push(legacy_entry(1, 5, 1));
    let message = message.write_to_bytes().expect("encodes");
    let frame = RaftFrame { from: 2, to: 1, message, cluster_id: "test".into() };

    let mut request = Request::new(tokio_stream::once(frame));
    request
        .metadata_mut()
        .insert(api::protocol::connect::TOKEN_KEY, "right-token".parse().expect("ascii"));
    add_peer_metadata(request.metadata_mut());

    let address = format!("http://{}", group.members[0].address);
    let mut client = RaftClient::connect(address).await.expect("connects");
    let rejection = with_timeout("a refusal", client.step(request)).await.expect_err("accepted");
    assert_eq!(rejection.code(), Code::FailedPrecondition);
    assert!(rejection.message().contains("format 1, but n1 expects format 3"), "{rejection}");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_that_sends_no_sender_info_is_rejected_as_too_old() {
    let group = RaftTestGroup::start_some(3, &[0], 100_000).await;
    let frame = RaftFrame { from: 2, to: 1, message: Vec::new(), cluster_id: "test".into() };

    let mut request = Request::new(tokio_stream::once(frame));
    let metadata = request.metadata_mut();
    metadata.insert(api::protocol::connect::TOKEN_KEY, "right-token".parse().expect("ascii"));
    metadata.insert("cohort-raft-folder", 5.into());

    let address = format!("http://{}", group.members[0].address);
    let mut client = RaftClient::connect(address).await.expect("connects");
    let rejection = with_timeout("a refusal", client.step(request)).await.expect_err("accepted");
    assert_eq!(rejection.code(), Code::FailedPrecondition);
    assert!(rejection.message().contains("release is too old for n1"), "{rejection}");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn folder_with_an_unreadable_record_is_rejected_and_unchanged() {
    let key = RecordKey::new("job", "odd");
    let writes = vec![RecordWrite::Put { key, json: b"{}".to_vec() }];
    let mut group = RaftTestGroup::start(1, 100_000).await;
    group.commit(Transaction { writes: writes.clone(), ..Transaction::default() }).await;
    group.stop(0).await;

    let legacy_group = RaftTestGroup::start_some(3, &[], 100_000).await;
    let data = encode_legacy(("", Vec::<u8>::new(), writes)).into();
    write_legacy_folder(&legacy_group.dir(0), 1, 0, 1, &[Entry { data, ..legacy_entry(1, 1, 1) }]);

    for options in [single_node_options(&group.dir(0)), legacy_group.options(0)] {
        let file = options.dir.join("raft.redb");
        let original_bytes = std::fs::read(&file).expect("there");
        let error = RaftNode::start(options).map(drop).expect_err("started").to_string();
        assert!(error.contains("cannot read record `job/odd`"), "{error}");
        assert!(std::fs::read(&file).expect("there") == original_bytes);
    }
}
