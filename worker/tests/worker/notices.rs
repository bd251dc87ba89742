//! Tests cloud providers' interruption notices, drained workers and suspended ranks.

use std::fs;
use std::time::{Duration, SystemTime};

use api::config::NoticeSource;
use api::protocol::session::{
    CoordinatorMessage, ExitCause, LeaveScope, RankReport, TaskEvent, WorkerMessage,
};
use api::units::TimeSpan;
use chrono::{DateTime, Utc};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use worker::WorkerOptions;

use crate::fake::{MockMetadataServer, azure_event};
use crate::harness::{MockSession, TestHost, is_alive, task};
use crate::tasks::COOPERATIVE_RANK;

fn configure_notices(
    options: &mut WorkerOptions,
    metadata_service: &MockMetadataServer,
    source: NoticeSource,
) {
    let notices = &mut options.config.worker.notices;
    notices.sources = vec![source];
    notices.endpoint.clone_from(&metadata_service.endpoint);
    notices.interval = TimeSpan::millis(10);
}

fn seconds_from_now(seconds: u64) -> DateTime<Utc> {
    (SystemTime::now() + Duration::from_secs(seconds)).into()
}

/// Expects a `Leaving` message. Returns its scope, its cause and the remaining time in
/// milliseconds.
async fn expect_leaving(session: &mut MockSession) -> (LeaveScope, String, Option<u64>) {
    match session.next_non_heartbeat().await {
        WorkerMessage::Leaving { scope, cause, deadline_ms } => (scope, cause, deadline_ms),
        other => panic!("expected a leave, found {other:?}"),
    }
}

async fn expect_stopped(session: &mut MockSession) {
    let (_, event) = session.next_task_event().await;
    assert!(
        matches!(event, TaskEvent::Report { report: RankReport::Stopped { .. }, .. }),
        "{event:?}"
    );
}

#[tokio::test]
async fn interruption_is_reported_with_its_cause_and_stops_the_worker() {
    let host = TestHost::new(COOPERATIVE_RANK);
    let metadata_service = MockMetadataServer::start().await;
    let (_coordinator, worker, mut session) = host
        .start_connected_with(|options| {
            configure_notices(options, &metadata_service, NoticeSource::Aws)
        })
        .await;
    let rank = task(1, 0);
    session.run_until_listening(&rank).await;

    let event_time = seconds_from_now(120);
    let action = format!(r#"{{"action": "terminate", "time": "{}"}}"#, event_time.format("%FT%TZ"));
    metadata_service.update_state(|state| state.action = Some(action));
    let (scope, cause, remaining_ms) = expect_leaving(&mut session).await;
    assert_eq!(scope, LeaveScope::Exit);
    assert_eq!(cause, format!("AWS reclaims it at {}", event_time.format("%TZ")));
    assert!(
        remaining_ms.is_some_and(|remaining_ms| (1..=120_000).contains(&remaining_ms)),
        "{remaining_ms:?}"
    );

    expect_stopped(&mut session).await;
    assert_eq!(session.expect_exited(&rank).await, ExitCause::Completed);
    worker.expect_clean_exit(&session).await;
}

#[tokio::test]
async fn rank_that_ignores_stop_is_killed_before_the_deadline() {
    // The rank reads no orders and does not exit when its socket is closed.
    let host = TestHost::new("exec sleep 100000\n");
    let notice_file = host.folder.path().join("notice");
    let configure = |options: &mut WorkerOptions| {
        let worker = &mut options.config.worker;
        // This is much longer than the time until the deadline.
        worker.stop_timeout = TimeSpan::seconds(3_600);
        worker.notices.sources = vec![NoticeSource::File];
        worker.notices.file.clone_from(&notice_file);
        worker.notices.interval = TimeSpan::millis(10);
    };
    let (_coordinator, worker, mut session) = host.start_connected_with(configure).await;
    let rank = task(1, 0);
    let pid = session.run_task(&rank).await;

    let started_at = SystemTime::now();
    fs::write(&notice_file, r#"{"deadline_seconds": 2, "reason": "the rack moves"}"#)
        .expect("writes");
    let (scope, cause, remaining_ms) = expect_leaving(&mut session).await;
    assert_eq!((scope, cause.as_str()), (LeaveScope::Exit, "the rack moves"));
    assert!(remaining_ms.is_some_and(|remaining_ms| remaining_ms <= 2_000), "{remaining_ms:?}");

    let reason = "it did not stop in time".to_owned();
    assert_eq!(session.expect_exited(&rank).await, ExitCause::Killed { reason });
    assert!(
        started_at.elapsed().expect("time goes on") >= Duration::from_secs(1),
        "it got its time"
    );
    assert!(!is_alive(pid));
    worker.expect_clean_exit(&session).await;
}

#[tokio::test]
async fn an_event_is_acknowledged_once_the_worker_has_left() {
    let host = TestHost::new(COOPERATIVE_RANK);
    let mut metadata_service = MockMetadataServer::start().await;
    let (_coordinator, worker, mut session) = host
        .start_connected_with(|options| {
            configure_notices(options, &metadata_service, NoticeSource::Azure)
        })
        .await;
    let rank = task(1, 0);
    session.run_until_listening(&rank).await;

    let event_time = seconds_from_now(600).format("%a, %d %b %Y %T GMT").to_string();
    metadata_service.update_state(|state| {
        state.events = azure_event("e7", "Redeploy", r#"["vm_1"]"#, &event_time)
    });
    let (scope, cause, _) = expect_leaving(&mut session).await;
    assert_eq!(scope, LeaveScope::Exit);
    assert!(cause.starts_with("Azure moves it to another host at "), "{cause}");

    expect_stopped(&mut session).await;
    session.expect_exited(&rank).await;
    worker.expect_clean_exit(&session).await;
    let request_body = metadata_service.wait_for_request("POST /metadata/scheduledevents").await;
    assert!(request_body.contains("e7"), "{request_body}");
}

#[tokio::test]
async fn host_is_avoided_while_at_risk() {
    let host = TestHost::new(COOPERATIVE_RANK);
    let metadata_service = MockMetadataServer::start().await;
    let (_coordinator, worker, mut session) = host
        .start_connected_with(|options| {
            configure_notices(options, &metadata_service, NoticeSource::Aws)
        })
        .await;
    let rank = task(1, 0);
    session.run_until_listening(&rank).await;

    let notice = r#"{"noticeTime": "2020-10-27T08:22:00Z"}"#;
    metadata_service.update_state(|state| state.rebalance = Some(notice.into()));
    let (scope, cause, remaining_ms) = expect_leaving(&mut session).await;
    assert_eq!((scope, remaining_ms), (LeaveScope::Cordon, None));
    assert_eq!(cause, "AWS has been recommending since 08:22:00Z to rebalance");

    // Running tasks continue, and the leader can still start others.
    session.unblock_rank(&rank).await;
    let other = task(1, 1);
    session.run_until_listening(&other).await;

    metadata_service.update_state(|state| state.rebalance = None);
    assert_eq!(session.next_non_heartbeat().await, WorkerMessage::Staying);
    worker.shut_down();
    assert_eq!(expect_leaving(&mut session).await.0, LeaveScope::Exit);
    worker.expect_clean_exit(&session).await;
}

#[tokio::test]
async fn drained_worker_rejects_tasks_until_undrained() {
    let host = TestHost::new(COOPERATIVE_RANK);
    let (mut coordinator, worker, mut session) = host.start_connected().await;
    let rank = task(1, 0);
    session.run_until_listening(&rank).await;

    let reason = "drained by a user".to_owned();
    let deadline = Some(TimeSpan::seconds(60));
    session.send_order(CoordinatorMessage::Drain { deadline, reason: reason.clone() }).await;
    let (scope, cause, remaining_ms) = expect_leaving(&mut session).await;
    assert_eq!((scope, cause), (LeaveScope::Drain, reason.clone()));
    assert!(remaining_ms.is_some_and(|remaining_ms| remaining_ms <= 60_000), "{remaining_ms:?}");
    expect_stopped(&mut session).await;
    assert_eq!(session.expect_exited(&rank).await, ExitCause::Completed);

    let rejected_task = task(2, 0);
    session.start(&rejected_task).await;
    assert_eq!(session.expect_exited(&rejected_task).await, ExitCause::not_started(reason));
    session.acknowledge(session.last_sequence).await;

    // After a reconnect, the worker first tells the new leader that it is draining.
    drop(session);
    let mut session = coordinator.accept_and_welcome().await;
    assert_eq!(expect_leaving(&mut session).await.0, LeaveScope::Drain);
    session.send_order(CoordinatorMessage::Undrain).await;
    assert_eq!(session.next_non_heartbeat().await, WorkerMessage::Staying);
    let next = task(3, 0);
    session.run_until_listening(&next).await;

    // The worker confirms a repeated undrain, too.
    session.send_order(CoordinatorMessage::Undrain).await;
    assert_eq!(session.next_non_heartbeat().await, WorkerMessage::Staying);

    worker.shut_down();
    assert_eq!(expect_leaving(&mut session).await.0, LeaveScope::Exit);
    expect_stopped(&mut session).await;
    session.expect_exited(&next).await;
    worker.expect_clean_exit(&session).await;
}

#[tokio::test]
async fn suspended_rank_is_killed_with_a_reason() {
    let host = TestHost::new(COOPERATIVE_RANK);
    let configure = |options: &mut WorkerOptions| {
        options.config.worker.stopped_rank_timeout = TimeSpan::millis(200);
    };
    let (_coordinator, _worker, mut session) = host.start_connected_with(configure).await;
    let suspended_rank = task(1, 0);
    let other = task(1, 1);
    for rank in [&suspended_rank, &other] {
        session.start(rank).await;
    }

    let mut pid = None;
    while pid.is_none() {
        if let (sender, TaskEvent::Started { pid: started_pid, .. }) =
            session.next_task_event().await
            && sender == suspended_rank
        {
            pid = Some(started_pid as i32);
        }
    }
    let pid = pid.expect("it runs");

    kill(Pid::from_raw(pid), Signal::SIGSTOP).expect("it runs");
    let cause = loop {
        if let (sender, TaskEvent::Exited { cause, .. }) = session.next_task_event().await {
            assert_eq!(sender, suspended_rank, "the other one runs");
            break cause;
        }
    };
    let reason = format!("its process {pid} was stopped by a signal for 200 ms");
    assert_eq!(cause, ExitCause::Killed { reason });
    assert!(!is_alive(pid));
}
