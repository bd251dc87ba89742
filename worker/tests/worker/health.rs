//! Tests host health checks: the worker's responses, and what it reports after a failed check.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use api::protocol::session::{CoordinatorMessage, WorkerMessage};

use crate::harness::{MockSession, TestHost};

/// Replaces the rank script, even while the old one is running.
fn replace_program(host: &TestHost, script: &str) {
    let temp_path = host.folder.path().join("next");
    fs::write(&temp_path, format!("#!/bin/sh\n{script}\n")).expect("writes");
    fs::set_permissions(&temp_path, fs::Permissions::from_mode(0o755)).expect("executable");
    fs::rename(temp_path, host.folder.path().join("program")).expect("renames");
}

async fn run_health_check(session: &mut MockSession, request_id: u64) -> Vec<String> {
    let reason = "it was lost".to_owned();
    session.send_order(CoordinatorMessage::Check { request: request_id, reason }).await;
    match session.next_non_heartbeat().await {
        WorkerMessage::Checked { request, failures } => {
            assert_eq!(request, request_id);
            failures
        }
        other => panic!("expected the answer to a check, found {other:?}"),
    }
}

#[tokio::test]
async fn failed_check_is_reported_to_every_leader_until_a_check_passes() {
    let host = TestHost::new("");
    replace_program(&host, "[ \"$1\" = self-test ] || exit 92\necho 'memory: word 3'\nexit 1");
    let (mut coordinator, worker, mut session) = host.start_connected().await;
    assert_eq!(session.hello.unhealthy_reason, None);
    assert_eq!(run_health_check(&mut session, 7).await, ["the self-test: memory: word 3"]);

    drop(session);
    let mut session = coordinator.accept_and_welcome().await;
    let reported_failure = session.hello.unhealthy_reason.as_deref();
    assert_eq!(reported_failure, Some("it failed its last check: the self-test: memory: word 3"));
    replace_program(&host, "exit 0");
    assert!(run_health_check(&mut session, 8).await.is_empty());

    drop(session);
    let session = coordinator.accept_and_welcome().await;
    assert_eq!(session.hello.unhealthy_reason, None);
    drop(session);
    worker.shut_down();
    worker.join().await.expect("ends well");
}
