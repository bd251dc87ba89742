//! Tests with three coordinators: any of them serves requests, and losing the leader does not
//! disturb a running job.

use crate::support::{
    CoordinatorGroup, FIRST_GENERATION, FakeWorker, checkpoint, hello, job_spec, name,
    step_metrics, task_views, with_timeout,
};
use api::protocol::events::JobEvent;
use api::protocol::session::{CoordinatorMessage, RankReport, WorkerMessage};
use api::records::Phase;
use api::{ExitClass, NodeId};
use client::CoordinatorState;
use tokio_stream::StreamExt as _;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_forwards_every_call_to_the_leader() {
    let mut group = CoordinatorGroup::start(3).await;
    let leader = group.leader().await;
    let follower = *group.coordinators.keys().find(|node| **node != leader).expect("a follower");
    let client = group.client_for(&[group.address(follower)]).await;
    let status = client.status().await.expect("answers itself");
    assert_eq!((status.leader, status.coordinators.len()), (Some(NodeId(leader)), 3));
    assert_eq!(
        status.to_string(),
        "3 of 3 coordinators respond, a majority: the cluster is available"
    );

    // A worker is redirected to the leader.
    let result = FakeWorker::attach(group.address(follower), hello("w1", 1, Vec::new())).await;
    let redirect = result.err().expect("a follower takes no worker");
    assert_eq!(redirect.code(), Code::FailedPrecondition);
    let leader_hint = redirect.metadata().get(api::protocol::connect::LEADER_KEY).expect("a hint");
    assert_eq!(leader_hint.to_str().expect("text"), group.address(leader).to_string());
    let addresses = group.addresses();
    let mut worker = FakeWorker::attach_to_leader(&addresses, hello("w1", 1, Vec::new())).await;

    let job = name("a");
    client.submit(&job_spec("a", 1)).await.expect("accepted");
    let mut events = client.watch(&job).await.expect("watches");
    // Follow the logs of all ranks.
    let mut lines = client.logs(&job, None, true).await.expect("follows");
    let (tasks, _) = worker.run_gang(1).await;
    assert_eq!(client.workers().await.expect("lists").len(), 1);
    assert_eq!(client.jobs().await.expect("lists").len(), 1);

    let sequence = worker.send_logs(&tasks[0], 0, &["hello"]).await;
    worker.wait_for_ack(sequence).await;
    let line = with_timeout("a line", lines.next()).await.expect("one").expect("a line");
    assert_eq!(line.text, "hello");

    worker.finish_job(&tasks).await;
    let mut phases = Vec::new();
    while let Some(event) = with_timeout("an event", events.next()).await {
        if let JobEvent::Status(status) = event.expect("an event") {
            phases.push(status.phase);
        }
    }
    assert_eq!(phases.last(), Some(&Phase::Succeeded), "{phases:?}");
    assert!(with_timeout("the end", lines.next()).await.is_none());
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_loss_neither_restarts_ranks_nor_repeats_stream_items() {
    let mut group = CoordinatorGroup::start(3).await;
    let addresses = group.addresses();
    let client = group.client().await;
    let mut worker = FakeWorker::attach_to_leader(&addresses, hello("w1", 2, Vec::new())).await;
    let job = name("a");
    client.submit(&job_spec("a", 2)).await.expect("accepted");
    let (tasks, _) = worker.run_gang(2).await;

    let mut events = client.watch(&job).await.expect("watches");
    let tail = Some(1);
    let follow = true;
    let request = api::pb::LogsRequest { job: job.to_string(), tail, follow, ..Default::default() };
    let mut lines = client.read_logs(request).await.expect("follows");

    let sequence = worker.send_logs(&tasks[0], 0, &["before"]).await;
    worker.report(&tasks[0], RankReport::Step(step_metrics(1))).await;
    let checkpoint_info = checkpoint(&tasks[0], 50);
    let checkpoint_sequence =
        worker.report(&tasks[0], RankReport::Checkpoint(checkpoint_info)).await;
    worker.wait_for_ack(sequence.max(checkpoint_sequence)).await;
    let line = with_timeout("a line", lines.next()).await.expect("one").expect("a line");
    assert_eq!(line.text, "before");

    let leader = group.leader().await;
    group.stop(leader).await;
    let session_error = loop {
        match worker.next_order().await {
            Ok(CoordinatorMessage::Deliver { .. }) => {}
            Ok(other) => panic!("unexpected {other:?}"),
            Err(status) => break status,
        }
    };
    assert_ne!(session_error.code(), Code::Unauthenticated, "{session_error}");

    // Like a real worker whose process has not restarted, reconnect, list the running tasks, and
    // resend unacknowledged messages.
    let mut worker =
        FakeWorker::attach_to_leader(&addresses, hello("w1", 2, task_views(&tasks))).await;
    assert_ne!(group.leader().await, leader);

    worker.send_logs(&tasks[0], 0, &["before", "after", "last"]).await;
    worker.report(&tasks[0], RankReport::Step(step_metrics(2))).await;
    let sequence = worker.send(WorkerMessage::Heartbeat).await;
    worker.wait_for_ack(sequence).await;
    let line = with_timeout("a line", lines.next()).await.expect("one").expect("a line");
    assert_eq!((line.sequence, line.text.as_str()), (1, "after"), "a line was repeated or lost");

    worker.finish_job(&tasks).await;
    for order in worker.buffered_orders() {
        let is_start = matches!(order, CoordinatorMessage::Start { .. });
        assert!(!is_start, "the new leader started a rank again: {order:?}");
    }

    let mut steps = Vec::new();
    let mut last_status = None;
    while let Some(event) = with_timeout("an event", events.next()).await {
        match event.expect("an event") {
            JobEvent::Step(metrics) => steps.push(metrics.step.0),
            JobEvent::Status(status) => last_status = Some(status),
            _ => {}
        }
    }

    let last_status = last_status.expect("a status");
    assert_eq!((last_status.phase, last_status.generation), (Phase::Succeeded, FIRST_GENERATION));
    assert_eq!(steps, [1, 2], "steps were lost or repeated");
    assert_eq!(client.checkpoints(&job).await.expect("lists").len(), 1);
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_majority_error_lists_the_unreachable_coordinators() {
    let mut group = CoordinatorGroup::start(3).await;
    let leader = group.leader().await;
    let followers: Vec<u64> =
        group.coordinators.keys().copied().filter(|node| *node != leader).collect();
    let survivor = group.address(followers[0]);
    let addresses = group.addresses();
    group.stop(leader).await;
    group.stop(followers[1]).await;

    let client = group.client_for(&addresses).await;
    let error = with_timeout("an answer", client.jobs()).await.expect_err("no majority");
    assert_eq!(error.exit_class(), ExitClass::Unavailable, "{error}");
    let text = error.to_string();
    let expected =
        "no majority: 1 of 3 coordinators are reachable, 2 are needed; start the others: ";
    assert!(text.starts_with(expected), "{text}");
    assert!(
        text.contains(
            &group.config.coordinator.members[followers[1] as usize - 1].address.to_string()
        ),
        "{text}"
    );

    // The only reachable coordinator reports the state of all three.
    let status = group.client_for(&[survivor]).await.status().await.expect("answers");
    let down_coordinators = status
        .coordinators
        .iter()
        .filter(|coordinator| coordinator.state == CoordinatorState::Down);
    assert_eq!((status.leader, down_coordinators.count()), (None, 2), "{status:?}");
    assert_eq!(status.to_string(), "1 of 3 coordinators respond, no majority: start the others");
    group.stop_all().await;
}
