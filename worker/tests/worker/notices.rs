//! Announcements of cloud providers, drained workers and suspended ranks.

use std::fs;
use std::time::{Duration, SystemTime};

use api::config::NoticeSource;
use api::protocol::session::{
    CoordinatorMessage, ExitCause, LeaveScope, RankReport, TaskEvent, WorkerMessage,
};
use api::units::Span;
use chrono::{DateTime, Utc};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use worker::WorkerOptions;

use crate::fake::{Fake, azure_event};
use crate::harness::{Attachment, Host, is_alive, task};
use crate::tasks::OBEY;

fn watch(options: &mut WorkerOptions, fake: &Fake, source: NoticeSource) {
    let notices = &mut options.config.worker.notices;
    notices.sources = vec![source];
    notices.endpoint.clone_from(&fake.endpoint);
    notices.interval = Span::millis(10);
}

/// The time in so many seconds, in the format of the providers.
fn soon(seconds: u64) -> DateTime<Utc> {
    (SystemTime::now() + Duration::from_secs(seconds)).into()
}

/// Expects a message that the worker leaves. Returns the scope, the cause and the time left in
/// milliseconds.
async fn leaving(session: &mut Attachment) -> (LeaveScope, String, Option<u64>) {
    match session.news().await {
        WorkerMessage::Leaving { scope, cause, deadline_ms } => (scope, cause, deadline_ms),
        other => panic!("expected a leave, found {other:?}"),
    }
}

async fn has_stopped(session: &mut Attachment) {
    let (_, event) = session.fact().await;
    assert!(
        matches!(event, TaskEvent::Report { report: RankReport::Stopped { .. }, .. }),
        "{event:?}"
    );
}

#[tokio::test]
async fn an_interruption_is_said_with_its_cause_and_ends_the_worker() {
    let host = Host::new(OBEY);
    let fake = Fake::start().await;
    let (_coordinator, worker, mut session) =
        host.attached_with(|options| watch(options, &fake, NoticeSource::Aws)).await;
    let rank = task(1, 0);
    session.run_listening(&rank).await;

    let at = soon(120);
    let action = format!(r#"{{"action": "terminate", "time": "{}"}}"#, at.format("%FT%TZ"));
    fake.tell(|told| told.action = Some(action));
    let (scope, cause, left) = leaving(&mut session).await;
    assert_eq!(scope, LeaveScope::Ends);
    assert_eq!(cause, format!("AWS reclaims it at {}", at.format("%TZ")));
    assert!(left.is_some_and(|left| (1..=120_000).contains(&left)), "{left:?}");
    has_stopped(&mut session).await;
    assert_eq!(session.exited(&rank).await, ExitCause::Completed);
    worker.ends_well(&session).await;
}

#[tokio::test]
async fn a_rank_that_overstays_is_killed_before_the_deadline() {
    // The rank reads no orders and does not end when its socket is closed.
    let host = Host::new("exec sleep 100000\n");
    let notice = host.folder.path().join("notice");
    let configure = |options: &mut WorkerOptions| {
        let worker = &mut options.config.worker;
        // This is much longer than the time until the deadline.
        worker.stop_timeout = Span::seconds(3_600);
        worker.notices.sources = vec![NoticeSource::File];
        worker.notices.file.clone_from(&notice);
        worker.notices.interval = Span::millis(10);
    };
    let (_coordinator, worker, mut session) = host.attached_with(configure).await;
    let rank = task(1, 0);
    let pid = session.run(&rank).await;

    let begin = SystemTime::now();
    fs::write(&notice, r#"{"deadline_seconds": 2, "reason": "the rack moves"}"#).expect("writes");
    let (scope, cause, left) = leaving(&mut session).await;
    assert_eq!((scope, cause.as_str()), (LeaveScope::Ends, "the rack moves"));
    assert!(left.is_some_and(|left| left <= 2_000), "{left:?}");
    let reason = "it did not stop in time".to_owned();
    assert_eq!(session.exited(&rank).await, ExitCause::Killed { reason });
    assert!(begin.elapsed().expect("time goes on") >= Duration::from_secs(1), "it got its time");
    assert!(!is_alive(pid));
    worker.ends_well(&session).await;
}

#[tokio::test]
async fn an_event_is_acknowledged_once_the_worker_has_left() {
    let host = Host::new(OBEY);
    let mut fake = Fake::start().await;
    let (_coordinator, worker, mut session) =
        host.attached_with(|options| watch(options, &fake, NoticeSource::Azure)).await;
    let rank = task(1, 0);
    session.run_listening(&rank).await;
    let at = soon(600).format("%a, %d %b %Y %T GMT").to_string();
    fake.tell(|told| told.events = azure_event("e7", "Redeploy", r#"["vm_1"]"#, &at));
    let (scope, cause, _) = leaving(&mut session).await;
    assert_eq!(scope, LeaveScope::Ends);
    assert!(cause.starts_with("Azure moves it to another host at "), "{cause}");
    has_stopped(&mut session).await;
    session.exited(&rank).await;
    worker.ends_well(&session).await;
    let posted = fake.asked("POST /metadata/scheduledevents").await;
    assert!(posted.contains("e7"), "{posted}");
}

#[tokio::test]
async fn a_host_at_risk_is_avoided_for_as_long_as_it_is() {
    let host = Host::new(OBEY);
    let fake = Fake::start().await;
    let (_coordinator, worker, mut session) =
        host.attached_with(|options| watch(options, &fake, NoticeSource::Aws)).await;
    let rank = task(1, 0);
    session.run_listening(&rank).await;
    let notice = r#"{"noticeTime": "2020-10-27T08:22:00Z"}"#;
    fake.tell(|told| told.rebalance = Some(notice.into()));
    let (scope, cause, left) = leaving(&mut session).await;
    assert_eq!((scope, left), (LeaveScope::Avoided, None));
    assert_eq!(cause, "AWS recommends since 08:22:00Z to rebalance");
    // Running tasks continue, and the leader can still start others.
    session.nudge(&rank).await;
    let other = task(1, 1);
    session.run_listening(&other).await;
    fake.tell(|told| told.rebalance = None);
    assert_eq!(session.news().await, WorkerMessage::Staying);
    worker.shut_down();
    assert_eq!(leaving(&mut session).await.0, LeaveScope::Ends);
    worker.ends_well(&session).await;
}

#[tokio::test]
async fn a_drained_worker_stays_and_takes_nothing_until_it_is_undrained() {
    let host = Host::new(OBEY);
    let (mut coordinator, worker, mut session) = host.attached().await;
    let rank = task(1, 0);
    session.run_listening(&rank).await;
    let reason = "drained by a user".to_owned();
    let deadline = Some(Span::seconds(60));
    session.order(CoordinatorMessage::Drain { deadline, reason: reason.clone() }).await;
    let (scope, cause, left) = leaving(&mut session).await;
    assert_eq!((scope, cause), (LeaveScope::Drains, reason.clone()));
    assert!(left.is_some_and(|left| left <= 60_000), "{left:?}");
    has_stopped(&mut session).await;
    assert_eq!(session.exited(&rank).await, ExitCause::Completed);
    let refused = task(2, 0);
    session.start(&refused).await;
    assert_eq!(session.exited(&refused).await, ExitCause::NotStarted { reason });
    session.acknowledge(session.last).await;

    // The next leader gets this message first.
    drop(session);
    let mut session = coordinator.welcomed().await;
    assert_eq!(leaving(&mut session).await.0, LeaveScope::Drains);
    session.order(CoordinatorMessage::Undrain).await;
    assert_eq!(session.news().await, WorkerMessage::Staying);
    let next = task(3, 0);
    session.run_listening(&next).await;
    // The worker is not drained any more, but it answers again.
    session.order(CoordinatorMessage::Undrain).await;
    assert_eq!(session.news().await, WorkerMessage::Staying);
    worker.shut_down();
    assert_eq!(leaving(&mut session).await.0, LeaveScope::Ends);
    has_stopped(&mut session).await;
    session.exited(&next).await;
    worker.ends_well(&session).await;
}

#[tokio::test]
async fn a_rank_that_is_stopped_by_a_signal_is_killed_and_says_so() {
    let host = Host::new(OBEY);
    let configure = |options: &mut WorkerOptions| {
        options.config.worker.stopped_rank_timeout = Span::millis(200);
    };
    let (_coordinator, _worker, mut session) = host.attached_with(configure).await;
    let (stopped, other) = (task(1, 0), task(1, 1));
    for rank in [&stopped, &other] {
        session.start(rank).await;
    }
    let mut pid = None;
    while pid.is_none() {
        if let (who, TaskEvent::Started { pid: found, .. }) = session.fact().await
            && who == stopped
        {
            pid = Some(found as i32);
        }
    }
    let pid = pid.expect("it runs");
    kill(Pid::from_raw(pid), Signal::SIGSTOP).expect("it runs");
    let cause = loop {
        if let (who, TaskEvent::Exited { cause, .. }) = session.fact().await {
            assert_eq!(who, stopped, "the other one runs");
            break cause;
        }
    };
    let reason = format!("its process {pid} was stopped by a signal for 200 ms");
    assert_eq!(cause, ExitCause::Killed { reason });
    assert!(!is_alive(pid));
}
