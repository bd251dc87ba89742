//! Tests Raft groups: elections, replication, catching up, and rejecting unauthorized peers.
//!
//! The tests refer to nodes by index, so index 0 is the node `n1`.

use std::time::Duration;

use crate::raft_support::{
    RaftTestGroup, add_peer_metadata, counters, create_counter, single_node_options,
    wait_for_applied, wait_for_status,
};
use crate::support::with_timeout;
use api::pb::raft_client::RaftClient;
use api::pb::raft_server::{Raft, RaftServer};
use api::pb::{RaftAck, RaftFrame};
use api::units::TimeSpan;
use coordinator::{ProposeError, RaftNode, RaftStartError, StopReason};
use coordinator_core::{Transaction, TransactionOutcome};
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Code, Request, Response, Status, Streaming};

/// A snapshot interval, in log entries, that is large enough that no test creates a snapshot by
/// accident.
const NO_SNAPSHOTS: u64 = 100_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_replicate_and_followers_reject_proposals() {
    let group = RaftTestGroup::start(3, NO_SNAPSHOTS).await;
    for number in 1..=20 {
        assert_eq!(group.commit(create_counter(number)).await, TransactionOutcome::Committed);
    }
    assert_eq!(group.wait_for_convergence().await, (1..=20).collect::<Vec<_>>());

    // Repeating a request id returns the first outcome and writes nothing.
    let records_before = group.handle(group.leader().await).records();
    assert_eq!(group.commit(create_counter(7)).await, TransactionOutcome::Committed);

    // With a new request id, the precondition fails.
    let duplicate = Transaction { request_id: "other".into(), ..create_counter(7) };
    assert!(matches!(group.commit(duplicate).await, TransactionOutcome::Conflict { .. }));
    let records_after = group.handle(group.leader().await).records();
    assert_eq!(records_before.get("counter", "00000007"), records_after.get("counter", "00000007"));

    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    let follower_status = wait_for_status(group.handle(follower), "a leader is known", |status| {
        status.leader.is_some()
    })
    .await;
    let result = group.handle(follower).propose(create_counter(99), Duration::from_secs(5)).await;
    match result {
        Err(ProposeError::NotLeader { leader }) => assert_eq!(leader, follower_status.leader),
        other => panic!("a follower answered {other:?}"),
    }
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_takes_over_and_the_old_one_catches_up() {
    let mut group = RaftTestGroup::start(3, NO_SNAPSHOTS).await;
    for number in 1..=5 {
        group.commit(create_counter(number)).await;
    }

    let old_leader = group.leader().await;
    let term = group.handle(old_leader).status().term;
    group.stop(old_leader).await;
    for number in 6..=10 {
        group.commit(create_counter(number)).await;
    }

    let new_leader = group.leader().await;
    assert!(group.handle(new_leader).status().term > term);

    group.restart(old_leader).await;
    group.commit(create_counter(11)).await;
    assert_eq!(group.wait_for_convergence().await, (1..=11).collect::<Vec<_>>());
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_behind_the_compacted_log_catches_up_by_snapshot() {
    // Create a snapshot every 8 entries.
    let mut group = RaftTestGroup::start(3, 8).await;
    group.commit(create_counter(1)).await;
    group.wait_for_convergence().await;

    let lagging_node = (group.leader().await + 1) % 3;
    let applied_before_stop = group.handle(lagging_node).status().applied_index;
    group.stop(lagging_node).await;
    for number in 2..=60 {
        group.commit(create_counter(number)).await;
    }

    let leader = group.leader().await;
    let first_index = group.handle(leader).status().first_index;
    assert!(
        first_index > applied_before_stop + 1,
        "the leader still has entry {}: from {first_index} on",
        applied_before_stop + 1
    );

    group.restart(lagging_node).await;
    group.commit(create_counter(61)).await;
    assert_eq!(group.wait_for_convergence().await, (1..=61).collect::<Vec<_>>());

    // The node installed the snapshot, so the entries that it missed were never in its log.
    let status = group.handle(lagging_node).status();
    assert!(status.first_index > applied_before_stop + 1, "{status:?}");

    // The node is a full member again, and forms a majority with one other node.
    group.stop((0..3).find(|index| *index != lagging_node).expect("three nodes")).await;
    group.commit(create_counter(62)).await;
    assert_eq!(group.wait_for_convergence().await.len(), 62);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_a_majority_times_out_and_steps_down() {
    let mut group = RaftTestGroup::start(3, NO_SNAPSHOTS).await;
    group.commit(create_counter(1)).await;

    let leader = group.leader().await;
    for other in (0..3).filter(|index| *index != leader) {
        group.stop(other).await;
    }

    let handle = group.handle(leader).clone();
    let proposal = handle.propose(create_counter(2), Duration::from_millis(100));
    let result = with_timeout("a proposal without a majority", proposal).await;
    assert!(
        matches!(result, Err(ProposeError::Timeout | ProposeError::NotLeader { .. })),
        "{result:?}"
    );

    wait_for_status(&handle, "stepping down", |status| {
        !status.is_leader && status.leader.is_none()
    })
    .await;
    assert_eq!(
        handle.propose(create_counter(3), Duration::from_secs(5)).await,
        Err(ProposeError::NotLeader { leader: None })
    );
    assert_eq!(counters(&handle), [1]);

    // Once the majority is back, a retry resolves the unknown outcome.
    group.restart((leader + 1) % 3).await;
    assert_eq!(group.commit(create_counter(2)).await, TransactionOutcome::Committed);
    assert_eq!(group.wait_for_convergence().await, [1, 2]);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_lost_folder_stops_and_the_others_continue() {
    let mut group = RaftTestGroup::start(3, NO_SNAPSHOTS).await;
    group.commit(create_counter(1)).await;
    group.wait_for_convergence().await;

    // The follower has acknowledged an entry, so the leader has stored its folder identity (a
    // random number that changes if the data folder is replaced).
    let wiped_node = (group.leader().await + 1) % 3;
    group.stop(wiped_node).await;
    std::fs::remove_dir_all(group.dir(wiped_node)).expect("removable");
    group.restart(wiped_node).await;

    let reason = with_timeout("the wiped node stops", group.handle(wiped_node).stopped()).await;
    let StopReason::Failed(text) = reason else { panic!("stopped as if asked to") };
    assert!(text.contains("was lost") && text.contains("old id"), "{text}");
    let result_after_stop =
        group.handle(wiped_node).propose(create_counter(9), Duration::from_secs(5)).await;
    assert_eq!(result_after_stop, Err(ProposeError::Stopped));

    group.stop(wiped_node).await;
    group.commit(create_counter(2)).await;
    assert_eq!(group.wait_for_convergence().await, [1, 2]);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unauthorized_peers_are_rejected_before_decoding() {
    let group = RaftTestGroup::start(3, NO_SNAPSHOTS).await;
    group.commit(create_counter(1)).await;

    let address = format!("http://{}", group.members[0].address);
    let garbage = vec![0xff; 64];
    let frame = |from, cluster: &str, message: &[u8]| RaftFrame {
        from,
        to: 1,
        message: message.to_vec(),
        cluster_id: cluster.into(),
    };
    let cases = [
        (None, frame(2, "test", &garbage), Code::Unauthenticated, "no cluster token"),
        (
            Some("wrong-token"),
            frame(2, "test", &garbage),
            Code::Unauthenticated,
            "wrong cluster token",
        ),
        (Some("right-token"), frame(2, "else", &garbage), Code::FailedPrecondition, "`else`"),
        (Some("right-token"), frame(9, "test", &garbage), Code::FailedPrecondition, "n9"),
        (
            Some("right-token"),
            frame(1, "test", &garbage),
            Code::FailedPrecondition,
            "from n1 to n1",
        ),
        (Some("right-token"), frame(2, "test", &garbage), Code::DataLoss, "folder"),
    ];

    // The last case needs node 1 to have heard from node 2.
    group.wait_for_convergence().await;
    for (token, frame, code, text) in cases {
        let mut client = RaftClient::connect(address.clone()).await.expect("connects");
        let mut request = Request::new(tokio_stream::once(frame));
        if let Some(token) = token {
            let token = token.parse().expect("ascii");
            request.metadata_mut().insert(api::protocol::connect::TOKEN_KEY, token);
        }
        // The folder identity differs from node 2's real one.
        add_peer_metadata(request.metadata_mut());

        let rejection = with_timeout("a refusal", client.step(request)).await.expect_err("let in");
        assert_eq!(rejection.code(), code, "{rejection}");
        assert!(rejection.message().contains(text), "{rejection}");
        assert!(!rejection.message().contains("right-token"), "{rejection}");
    }

    group.commit(create_counter(2)).await;
    group.stop_all().await;
}

/// Sends messages to a node on behalf of n2, which must not be running.
async fn send_as_node_2(group: &RaftTestGroup, index: usize, messages: Vec<Message>) {
    let to = group.members[index].node.0;
    let frames = messages.into_iter().map(|mut message| {
        message.from = 2;
        message.to = to;
        let message = message.write_to_bytes().expect("encodes");
        RaftFrame { from: 2, to, message, cluster_id: "test".into() }
    });

    let mut request = Request::new(tokio_stream::iter(frames.collect::<Vec<_>>()));
    let token = "right-token".parse().expect("ascii");
    request.metadata_mut().insert(api::protocol::connect::TOKEN_KEY, token);
    // Any folder identity works, since the real n2 has never connected.
    add_peer_metadata(request.metadata_mut());

    let address = format!("http://{}", group.members[index].address);
    let mut client = RaftClient::connect(address).await.expect("connects");
    // Ignore the response. The tests check only the effect on the node.
    let _ = with_timeout("sending", client.step(request)).await;
}

fn message(kind: MessageType, term: u64) -> Message {
    let mut message = Message { term, ..Message::default() };
    message.set_msg_type(kind);
    message
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_stops_when_it_has_lost_acknowledged_entries() {
    let group = RaftTestGroup::start_some(3, &[0], NO_SNAPSHOTS).await;
    let heartbeat = Message { commit: 5, ..message(MessageType::MsgHeartbeat, 9) };
    send_as_node_2(&group, 0, vec![heartbeat]).await;
    let reason = with_timeout("the node stops", group.handle(0).stopped()).await;
    let StopReason::Failed(text) = reason else { panic!("stopped as if asked to") };
    assert!(text.contains("n1 had log entry 5") && text.contains("ends with 0"), "{text}");
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_panic_stops_the_node_and_unlocks_its_folder() {
    let mut group = RaftTestGroup::start_some(3, &[0], NO_SNAPSHOTS).await;
    let append = |term, entry: Entry| {
        let mut append = Message { commit: 1, ..message(MessageType::MsgAppend, term) };
        append.set_entries(vec![entry].into());
        append
    };

    let valid_append = append(8, Entry { term: 8, index: 1, ..Entry::default() });
    send_as_node_2(&group, 0, vec![valid_append]).await;
    wait_for_applied(group.handle(0), 1).await;

    // This message claims to follow entry 1, but overwrites it.
    let mut conflicting_append = append(9, Entry { term: 9, index: 1, ..Entry::default() });
    conflicting_append.index = 1;
    conflicting_append.log_term = 8;
    send_as_node_2(&group, 0, vec![conflicting_append]).await;

    let reason = with_timeout("the node stops", group.handle(0).stopped()).await;
    let StopReason::Failed(text) = reason else { panic!("stopped as if asked to") };
    assert!(text.contains("conflict with committed entry") && text.contains("n1"), "{text}");
    group.stop(0).await;

    // The node's earlier state survives.
    group.restart(0).await;
    wait_for_status(group.handle(0), "the committed entry", |status| status.term == 8).await;
    group.stop_all().await;
}

/// A mock peer that passes the messages it receives to the test.
struct RecordingPeer(mpsc::UnboundedSender<Message>);

#[tonic::async_trait]
impl Raft for RecordingPeer {
    async fn step(
        &self,
        request: Request<Streaming<RaftFrame>>,
    ) -> Result<Response<RaftAck>, Status> {
        let mut frames = request.into_inner();
        while let Some(frame) = frames.message().await? {
            let message = Message::parse_from_bytes(&frame.message).expect("raft's own");
            if self.0.send(message).is_err() {
                break;
            }
        }
        Ok(Response::new(RaftAck {}))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_lost_on_the_way_is_sent_again() {
    // This test acts as n2. The other nodes create a snapshot every 8 entries.
    let group = RaftTestGroup::start_some(3, &[0, 2], 8).await;
    for number in 1..=30 {
        group.commit(create_counter(number)).await;
    }
    let status = group.handle(group.leader().await).status();
    assert!(status.first_index > 2, "{status:?}");

    // n2 appears alive, so the leader sends it a snapshot, but every connection is dropped.
    // Leadership may change on a busy machine, so n2 always responds to the current leader.
    let listener =
        TcpListener::bind(group.members[1].address.to_string()).await.expect("a free port");
    let send_heartbeat_response = async || {
        let leader = group.leader().await;
        let term = group.handle(leader).status().term;
        let messages = vec![message(MessageType::MsgHeartbeatResponse, term)];
        send_as_node_2(&group, leader, messages).await;
    };

    for _ in 0..6 {
        send_heartbeat_response().await;
        drop(with_timeout("a connection", listener.accept()).await.expect("accepts"));
    }

    // From now on, n2 accepts connections.
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let server = tonic::transport::Server::builder()
        .add_service(RaftServer::new(RecordingPeer(sender)))
        .serve_with_incoming(TcpListenerStream::new(listener));
    let server = tokio::spawn(server);

    with_timeout("the snapshot", async {
        loop {
            send_heartbeat_response().await;
            let incoming = receiver.recv().await.expect("the server runs");
            match incoming.get_msg_type() {
                MessageType::MsgSnapshot => {
                    let metadata = incoming.get_snapshot().get_metadata();
                    assert!(metadata.index > 1, "{metadata:?}");
                    break;
                }
                // The leader believes that a lost snapshot was delivered, and sends the entries
                // after it. Reject them, as a node with an empty log would.
                MessageType::MsgAppend => {
                    let mut rejection = message(MessageType::MsgAppendResponse, incoming.term);
                    rejection.index = incoming.index;
                    rejection.reject = true;
                    send_as_node_2(&group, group.leader().await, vec![rejection]).await;
                }
                _ => {}
            }
        }
    })
    .await;

    server.abort();
    group.stop_all().await;
}

#[tokio::test]
async fn single_node_leads_immediately_and_survives_restarts() {
    let dir = tempfile::tempdir().expect("a folder");
    // A single node must not wait for the election timeout, so make it far longer than the test.
    let mut options = single_node_options(dir.path());
    options.section.election_timeout = TimeSpan::seconds(3600);
    options.section.heartbeat_interval = TimeSpan::seconds(600);

    let mut expected = Vec::new();
    for round in 0..4_u64 {
        let (handle, _service) = RaftNode::start(options.clone()).expect("starts");
        let status = wait_for_status(&handle, "leading", |status| status.is_leader).await;
        assert_eq!(counters(&handle), expected, "after {round} restarts: {status:?}");

        // A second node on the same folder must be rejected, because both would vote under the same
        // id.
        let error = RaftNode::start(options.clone()).expect_err("the folder is in use");
        assert!(matches!(error, RaftStartError::Folder(_)), "{error}");
        assert!(error.to_string().contains("in use by another process"), "{error}");

        // Concurrent proposals share appends and disk writes, and each gets its own result.
        let numbers: Vec<_> = (round * 25..(round + 1) * 25).collect();
        let proposals =
            numbers.iter().map(|n| handle.propose(create_counter(*n), Duration::from_secs(30)));
        let outcomes = with_timeout("commits", futures::future::join_all(proposals)).await;
        assert!(
            outcomes.iter().all(|outcome| *outcome == Ok(TransactionOutcome::Committed)),
            "{outcomes:?}"
        );
        expected.extend(numbers);
        assert_eq!(counters(&handle), expected);

        wait_for_applied(&handle, handle.status().commit_index).await;
        with_timeout("stop", handle.stop()).await;
        assert_eq!(handle.stopped().await, StopReason::Requested);
        let result_after_stop = handle.propose(create_counter(1000), Duration::from_secs(5)).await;
        assert_eq!(result_after_stop, Err(ProposeError::Stopped));
    }
}

#[tokio::test]
async fn a_folder_that_cannot_be_created_is_an_error() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("file");
    std::fs::write(&file, b"").expect("writable");
    let error = RaftNode::start(single_node_options(&file.join("below")))
        .expect_err("a file is not a folder");
    assert!(error.to_string().contains("cannot create"), "{error}");
}

#[tokio::test]
async fn oversized_transaction_is_rejected_before_logging() {
    let dir = tempfile::tempdir().expect("a folder");
    let (handle, _service) = RaftNode::start(single_node_options(dir.path())).expect("starts");
    wait_for_status(&handle, "leading", |status| status.is_leader).await;
    let status_before = handle.status();

    let mut oversized_transaction = create_counter(1);
    if let coordinator_core::RecordWrite::Put { json, .. } = &mut oversized_transaction.writes[0] {
        json.resize(5 << 20, b' ');
    }

    let error = handle
        .propose(oversized_transaction, Duration::from_secs(30))
        .await
        .expect_err("too large");
    assert!(matches!(error, ProposeError::TooLarge { .. }), "{error}");
    assert_eq!(handle.status(), status_before);
    handle.stop().await;
}
