//! Tests how the worker finds the leader, reconnects, and handles rejection.

use api::protocol::session::{ExitCause, OLDEST_LEVEL, WorkerMessage};
use api::units::TimeSpan;
use worker::WorkerError;

use crate::harness::{MockCoordinator, TOKEN, TestHost, TestWorker, is_alive, send_sigkill, task};

#[tokio::test]
async fn resumed_session_resends_exactly_the_unacknowledged_messages() {
    // Rank N reports port 700N at startup and port 800N after each order. It runs until it is
    // killed.
    let host = TestHost::new("listen 700$RANK\nwhile read -r order; do listen 800$RANK; done\n");
    let (mut coordinator, _worker, mut session) = host.start_connected().await;
    let first = task(1, 0);
    let second = task(1, 1);
    let first_pid = session.run_until_listening(&first).await;
    let second_pid = session.run_task(&second).await;

    // Acknowledge the first rank's events and the second rank's start, but not the second rank's
    // address.
    let acknowledged = session.last_sequence;
    session.expect_listening(&second).await;
    session.acknowledge(acknowledged).await;
    // A response to the next order proves that the worker has read the acknowledgement.
    session.unblock_rank(&first).await;
    assert_eq!(session.expect_listening(&first).await.port(), 8000);
    let incarnation = session.hello.incarnation;
    drop(session);

    let mut session = coordinator.accept_session().await;
    assert_eq!(session.hello.incarnation, incarnation);
    let inventory: Vec<_> = session
        .hello
        .tasks
        .iter()
        .map(|view| (view.task.clone(), view.address.map(|a| a.port()), view.has_peers))
        .collect();
    assert_eq!(inventory, [(first.clone(), Some(8000), true), (second.clone(), Some(7001), false)]);

    // A rank exits before the coordinator accepts the worker.
    send_sigkill(second_pid);
    session.welcome(TimeSpan::seconds(3600)).await;
    assert_eq!(session.expect_listening(&second).await.port(), 7001);
    assert_eq!(session.expect_listening(&first).await.port(), 8000);
    let cause = ExitCause::Signal { signal: 9, message: String::new() };
    assert_eq!(session.expect_exited(&second).await, cause);
    assert!(is_alive(first_pid), "a rank does not notice that the control plane was away");

    // Without an acknowledgement, the next connection gets the same messages. The exited rank is
    // still listed, so that the leader learns the cause.
    drop(session);
    let mut session = coordinator.accept_and_welcome().await;
    assert_eq!(session.hello.tasks.len(), 2);
    assert_eq!(session.expect_listening(&second).await.port(), 7001);
    assert_eq!(session.expect_listening(&first).await.port(), 8000);
    session.expect_exited(&second).await;

    session.acknowledge(session.last_sequence).await;
    session.unblock_rank(&first).await;
    session.expect_listening(&first).await;
    drop(session);
    let mut session = coordinator.accept_and_welcome().await;
    assert_eq!(session.hello.tasks.len(), 1);
    session.expect_listening(&first).await;
    assert!(is_alive(first_pid));
}

#[tokio::test]
async fn follower_redirects_the_worker_to_the_leader() {
    let host = TestHost::new("");
    let mut leader = MockCoordinator::leader().await;
    let follower = MockCoordinator::follower(leader.address).await;
    let _worker = host.start_worker(&[follower.address]);
    let mut session = leader.accept_session().await;
    session.welcome(TimeSpan::millis(20)).await;
    for _ in 0..3 {
        assert_eq!(session.next_message().await, WorkerMessage::Heartbeat);
    }
}

#[tokio::test]
async fn the_next_coordinator_is_tried_when_one_is_gone() {
    let host = TestHost::new("");
    let dead_address = MockCoordinator::leader().await.address;
    let mut leader = MockCoordinator::leader().await;
    let _worker = host.start_worker(&[dead_address, leader.address]);
    leader.accept_and_welcome().await;
}

#[tokio::test]
async fn wrong_token_stops_the_worker_with_a_clear_message() {
    let host = TestHost::new("");
    let coordinator = MockCoordinator::leader().await;
    let mut options = host.options(&[coordinator.address]);
    options.token = api::Secret::new("another-token");

    let error = TestWorker::start(options).join().await.expect_err("refused");
    let message = error.to_string();
    assert!(matches!(error, WorkerError::Denied { .. }), "{message}");
    assert!(
        message.contains("the cluster token is not ours") && message.contains("cluster.token_file")
    );
    assert!(!message.contains("another-token") && !message.contains(TOKEN), "{message}");
}

#[tokio::test]
async fn leader_below_the_oldest_level_stops_the_worker_with_a_clear_message() {
    let host = TestHost::new("");
    let mut coordinator = MockCoordinator::leader().await;
    let worker = TestWorker::start(host.options(&[coordinator.address]));

    let mut session = coordinator.accept_session().await;
    session.level = OLDEST_LEVEL - 1;
    session.welcome(TimeSpan::seconds(3600)).await;

    assert_eq!(
        worker.join().await.expect_err("too old").to_string(),
        "the leader's release is too old (compatibility level 7, expected at least 8): stop all \
         coordinators, and start them with this `cluster` program"
    );
}

#[tokio::test]
async fn leader_of_the_oldest_level_is_accepted() {
    let host = TestHost::new("listen 7000\nwhile read -r order; do :; done\n");
    let mut coordinator = MockCoordinator::leader().await;
    let _worker = TestWorker::start(host.options(&[coordinator.address]));

    let mut session = coordinator.accept_session().await;
    session.level = OLDEST_LEVEL;
    session.welcome(TimeSpan::seconds(3600)).await;
    session.run_until_listening(&task(1, 0)).await;
}

#[tokio::test]
async fn invalid_options_are_rejected() {
    let host = TestHost::new("");
    let message =
        TestWorker::start(host.options(&[])).join().await.expect_err("refused").to_string();
    assert!(message.contains("no coordinator address"), "{message}");

    let mut options = host.options(&["127.0.0.1:1".parse().expect("an address")]);
    options.slots = 0;
    let message = TestWorker::start(options).join().await.expect_err("refused").to_string();
    assert!(message.contains("at least 1 slot"), "{message}");
}
