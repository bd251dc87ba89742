//! Tests with three coordinators: any of them serves requests, and losing the leader does not
//! disturb a running job.

use crate::support::{
    FakeWorker, GENERATION, Group, checkpoint, guard, hello, inventory, metrics, name, spec,
};
use api::protocol::events::JobEvent;
use api::protocol::session::{CoordinatorMessage, RankReport, WorkerMessage};
use api::records::Phase;
use api::{ExitClass, NodeId};
use client::CoordinatorState;
use tokio_stream::StreamExt as _;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_passes_every_call_on_to_the_leader() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    let follower = *group.coordinators.keys().find(|node| **node != leader).expect("a follower");
    let client = group.client_of(&[group.address(follower)]).await;
    let status = client.status().await.expect("answers itself");
    assert_eq!((status.leader, status.coordinators.len()), (Some(NodeId(leader)), 3));
    assert_eq!(status.to_string(), "3 of 3 coordinators answer, a majority: the cluster works");

    // A worker is redirected to the leader.
    let sent_on = FakeWorker::attach(group.address(follower), hello("w1", 1, Vec::new())).await;
    let sent_on = sent_on.err().expect("a follower takes no worker");
    assert_eq!(sent_on.code(), Code::FailedPrecondition);
    let hint = sent_on.metadata().get(api::protocol::connect::LEADER_KEY).expect("a hint");
    assert_eq!(hint.to_str().expect("text"), group.address(leader).to_string());
    let addresses = group.addresses();
    let mut worker = FakeWorker::attach_anywhere(&addresses, hello("w1", 1, Vec::new())).await;

    let job = name("a");
    client.submit(&spec("a", 1)).await.expect("accepted");
    let mut events = client.watch(&job).await.expect("watches");
    let mut lines = client.logs(&job, None, true).await.expect("follows");
    let (tasks, _) = worker.run_gang(1).await;
    assert_eq!(client.workers().await.expect("lists").len(), 1);
    assert_eq!(client.jobs().await.expect("lists").len(), 1);

    let sequence = worker.log(&tasks[0], 0, &["hello"]).await;
    worker.acknowledged(sequence).await;
    let line = guard("a line", lines.next()).await.expect("one").expect("a line");
    assert_eq!(line.text, "hello");

    worker.finish(&tasks).await;
    let mut phases = Vec::new();
    while let Some(event) = guard("an event", events.next()).await {
        if let JobEvent::Status(status) = event.expect("an event") {
            phases.push(status.phase);
        }
    }
    assert_eq!(phases.last(), Some(&Phase::Succeeded), "{phases:?}");
    assert!(guard("the end", lines.next()).await.is_none());
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn losing_the_leader_starts_no_rank_again_and_no_stream_repeats() {
    let mut group = Group::start(3).await;
    let addresses = group.addresses();
    let client = group.client().await;
    let mut worker = FakeWorker::attach_anywhere(&addresses, hello("w1", 2, Vec::new())).await;
    let job = name("a");
    client.submit(&spec("a", 2)).await.expect("accepted");
    let (tasks, _) = worker.run_gang(2).await;

    let mut events = client.watch(&job).await.expect("watches");
    let (tail, follow) = (Some(1), true);
    let request = api::pb::LogsRequest { job: job.to_string(), tail, follow, ..Default::default() };
    let mut lines = client.read_logs(request).await.expect("follows");

    let sequence = worker.log(&tasks[0], 0, &["before"]).await;
    worker.report(&tasks[0], RankReport::Step(metrics(1))).await;
    let fact = checkpoint(&tasks[0], 50);
    let committed = worker.report(&tasks[0], RankReport::Checkpoint(fact)).await;
    worker.acknowledged(sequence.max(committed)).await;
    let line = guard("a line", lines.next()).await.expect("one").expect("a line");
    assert_eq!(line.text, "before");

    let leader = group.leader().await;
    group.stop(leader).await;
    let lost = loop {
        match worker.order().await {
            Ok(CoordinatorMessage::Deliver { .. }) => {}
            Ok(other) => panic!("unexpected {other:?}"),
            Err(status) => break status,
        }
    };
    assert_ne!(lost.code(), Code::Unauthenticated, "{lost}");

    // Like a real worker, reconnect with the same incarnation, list the running tasks, and resend
    // unacknowledged messages.
    let mut worker =
        FakeWorker::attach_anywhere(&addresses, hello("w1", 2, inventory(&tasks))).await;
    assert_ne!(group.leader().await, leader);

    worker.log(&tasks[0], 0, &["before", "after", "last"]).await;
    worker.report(&tasks[0], RankReport::Step(metrics(2))).await;
    let sequence = worker.say(WorkerMessage::Heartbeat).await;
    worker.acknowledged(sequence).await;
    let line = guard("a line", lines.next()).await.expect("one").expect("a line");
    assert_eq!((line.sequence, line.text.as_str()), (1, "after"), "a line was repeated or lost");

    worker.finish(&tasks).await;
    for order in worker.early() {
        let is_start = matches!(order, CoordinatorMessage::Start { .. });
        assert!(!is_start, "the new leader started a rank again: {order:?}");
    }

    let (mut steps, mut last) = (Vec::new(), None);
    while let Some(event) = guard("an event", events.next()).await {
        match event.expect("an event") {
            JobEvent::Step(metrics) => steps.push(metrics.step.0),
            JobEvent::Status(status) => last = Some(status),
            _ => {}
        }
    }

    let last = last.expect("a status");
    assert_eq!((last.phase, last.generation), (Phase::Succeeded, GENERATION));
    assert_eq!(steps, [1, 2], "steps were lost or repeated");
    assert_eq!(client.checkpoints(&job).await.expect("lists").len(), 1);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_the_message_says_who_is_missing() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    let others: Vec<u64> =
        group.coordinators.keys().copied().filter(|node| *node != leader).collect();
    let (survivor, addresses) = (group.address(others[0]), group.addresses());
    group.stop(leader).await;
    group.stop(others[1]).await;

    let client = group.client_of(&addresses).await;
    let error = guard("an answer", client.jobs()).await.expect_err("no majority");
    assert_eq!(error.exit_class(), ExitClass::Unavailable, "{error}");
    let text = error.to_string();
    let expected = "no majority: 1 of 3 coordinators answer, 2 are needed; start the others: ";
    assert!(text.starts_with(expected), "{text}");
    assert!(
        text.contains(
            &group.config.coordinator.members[others[1] as usize - 1].address.to_string()
        ),
        "{text}"
    );

    // The only reachable coordinator reports the state of all three.
    let status = group.client_of(&[survivor]).await.status().await.expect("answers");
    let down = status.coordinators.iter().filter(|one| one.state == CoordinatorState::Down);
    assert_eq!((status.leader, down.count()), (None, 2), "{status:?}");
    assert_eq!(status.to_string(), "1 of 3 coordinators answer, no majority: start the others");
    group.stop_all().await;
}
