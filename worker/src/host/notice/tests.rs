//! Tests the notice sources against a mock metadata server, both healthy and failing.

use std::path::PathBuf;

use api::units::TimeSpan;

use super::fake::{MockMetadataServer, ServerBehavior, azure_event};
use super::*;

/// Short, because some tests wait for timeouts to expire.
const TIMING: PollTiming = PollTiming {
    interval: Duration::from_millis(10),
    response_timeout: Duration::from_millis(200),
    long_poll_timeout: Duration::from_secs(60),
};
const ACTION: &str = r#"{"action": "terminate", "time": "2017-09-18T08:22:00Z"}"#;
const REBALANCE: &str = r#"{"noticeTime": "2020-10-27T08:22:00Z"}"#;
const TOKEN_REQUEST: &str = "PUT /latest/api/token";
const ACTION_REQUEST: &str = "GET /latest/meta-data/spot/instance-action";
const PREEMPTED_REQUEST: &str = "GET /computeMetadata/v1/instance/preempted";
const EVENTS_REQUEST: &str = "GET /metadata/scheduledevents";

fn notices_config(server: &MockMetadataServer, source: NoticeSource) -> NoticesSection {
    NoticesSection {
        sources: vec![source],
        file: PathBuf::new(),
        file_next_to_config: None,
        endpoint: server.endpoint.clone(),
        interval: TimeSpan::millis(10),
        act_on_rebalance: false,
    }
}

async fn next_notice(notices: &mut NoticeWatcher) -> Option<ReclaimNotice> {
    let change = tokio::time::timeout(Duration::from_secs(60), notices.changed()).await;
    change.expect("a notice")
}

async fn next_cause(notices: &mut NoticeWatcher) -> String {
    next_notice(notices).await.expect("a notice").cause
}

#[tokio::test]
async fn aws_renews_expired_token() {
    let mut server = MockMetadataServer::start().await;
    let mut notices =
        NoticeWatcher::start_with_timing(&notices_config(&server, NoticeSource::Aws), TIMING);
    server.wait_for_request(TOKEN_REQUEST).await;
    for _ in 0..3 {
        server.wait_for_request(ACTION_REQUEST).await;
    }

    // A rejected token is replaced, and the request is repeated.
    server.update_state(|state| state.token = 1);
    server.wait_for_request(TOKEN_REQUEST).await;
    server.wait_for_request(ACTION_REQUEST).await;

    server.update_state(|state| (state.token, state.action) = (2, Some(ACTION.into())));
    assert_eq!(next_cause(&mut notices).await, "AWS reclaims it at 08:22:00Z");
}

#[tokio::test]
async fn rebalance_urgency_follows_config() {
    for (act_on_rebalance, urgency) in [(false, Urgency::Avoid), (true, Urgency::Leave)] {
        let server = MockMetadataServer::start().await;
        server.update_state(|state| state.rebalance = Some(REBALANCE.into()));
        let section =
            NoticesSection { act_on_rebalance, ..notices_config(&server, NoticeSource::Aws) };
        let mut notices = NoticeWatcher::start_with_timing(&section, TIMING);
        let notice = next_notice(&mut notices).await.expect("a notice");
        assert_eq!((notice.urgency, notice.deadline), (urgency, None));

        // An actual interruption takes precedence.
        server.update_state(|state| state.action = Some(ACTION.into()));
        let notice = next_notice(&mut notices).await.expect("a notice");
        assert_eq!((notice.urgency, notice.deadline.is_some()), (Urgency::Leave, true));
    }
}

#[tokio::test]
async fn gcp_reports_preemption_immediately() {
    let mut server = MockMetadataServer::start().await;
    let mut notices =
        NoticeWatcher::start_with_timing(&notices_config(&server, NoticeSource::Gcp), TIMING);
    let first = server.wait_for_request(PREEMPTED_REQUEST).await;
    assert!(first.contains("wait_for_change=true&timeout_sec=60&last_etag=0"), "{first}");

    // The second request is a long poll, which only returns early if the value changes.
    let second = server.wait_for_request(PREEMPTED_REQUEST).await;
    assert!(!second.contains("last_etag=0"), "{second}");

    server.update_state(|state| state.preempted = true);
    let notice = next_notice(&mut notices).await.expect("a notice");
    assert_eq!((notice.cause.as_str(), notice.urgency), ("GCP preempts it", Urgency::Leave));
    assert!(notice.time_left() <= Some(Duration::from_secs(30)), "{notice:?}");
}

#[tokio::test]
async fn gcp_reports_terminating_maintenance() {
    let server = MockMetadataServer::start().await;
    server.update_state(|state| state.maintenance = Some("MIGRATE_ON_HOST_MAINTENANCE".into()));
    let mut notices =
        NoticeWatcher::start_with_timing(&notices_config(&server, NoticeSource::Gcp), TIMING);
    server.update_state(|state| state.maintenance = Some("TERMINATE_ON_HOST_MAINTENANCE".into()));
    assert_eq!(next_cause(&mut notices).await, "GCP terminates it for host maintenance");
}

#[tokio::test]
async fn azure_reports_and_clears_events() {
    let mut server = MockMetadataServer::start().await;
    let mut notices =
        NoticeWatcher::start_with_timing(&notices_config(&server, NoticeSource::Azure), TIMING);
    server.wait_for_request(EVENTS_REQUEST).await;

    let not_before = "Mon, 19 Sep 2016 18:29:47 GMT";
    server.update_state(|state| {
        state.events = azure_event("e0", "Preempt", r#"["vm_2"]"#, not_before)
    });
    server.wait_for_request(EVENTS_REQUEST).await;
    server.update_state(|state| {
        state.events = azure_event("e1", "Freeze", r#"["vm_1"]"#, not_before)
    });
    let notice = next_notice(&mut notices).await.expect("a notice");
    assert_eq!(notice.urgency, Urgency::Avoid);

    server.update_state(|state| state.events = String::new());
    assert_eq!(next_notice(&mut notices).await, None, "it is over");

    server.update_state(|state| {
        state.events = azure_event("e2", "Preempt", r#"["vm_1"]"#, not_before)
    });
    assert_eq!(next_cause(&mut notices).await, "Azure evicts it at 18:29:47Z");

    notices.acknowledge_departure().await;
    let acknowledgement = server.wait_for_request("POST /metadata/scheduledevents").await;
    assert!(
        acknowledgement.contains(r#"{"StartRequests":[{"EventId":"e2"}]}"#),
        "{acknowledgement}"
    );
}

#[tokio::test]
async fn failing_server_is_polled_until_it_recovers() {
    for source in [NoticeSource::Aws, NoticeSource::Gcp, NoticeSource::Azure] {
        let request_prefix = match source {
            NoticeSource::Aws => "PUT /latest",
            NoticeSource::Gcp => "GET /computeMetadata",
            _ => "GET /metadata",
        };
        // `Hangs` is left out, because a first request can have a longer timeout than this test.
        for behavior in [ServerBehavior::Garbage, ServerBehavior::InternalError] {
            // Use a fresh server per case, so that requests from the previous case are not counted.
            let mut server = MockMetadataServer::start().await;
            server.update_state(|state| state.behavior = behavior);
            let mut notices =
                NoticeWatcher::start_with_timing(&notices_config(&server, source), TIMING);
            for _ in 0..3 {
                server.wait_for_request(request_prefix).await;
            }

            server.update_state(|state| {
                state.behavior = ServerBehavior::Normal;
                state.action = Some(ACTION.into());
                state.preempted = true;
                state.events = azure_event("e", "Preempt", r#"["vm_1"]"#, "");
            });
            next_notice(&mut notices).await.expect("a notice");
        }
    }
}

#[tokio::test]
async fn hung_request_times_out_and_is_retried() {
    let mut server = MockMetadataServer::start().await;
    server.update_state(|state| state.behavior = ServerBehavior::Hangs);
    let mut notices =
        NoticeWatcher::start_with_timing(&notices_config(&server, NoticeSource::Aws), TIMING);
    for _ in 0..3 {
        server.wait_for_request(TOKEN_REQUEST).await;
    }

    server.update_state(|state| {
        (state.behavior, state.action) = (ServerBehavior::Normal, Some(ACTION.into()))
    });
    assert_eq!(next_cause(&mut notices).await, "AWS reclaims it at 08:22:00Z");
}

#[tokio::test]
async fn unreachable_server_is_an_error() {
    let server = MockMetadataServer::start().await;
    let section = notices_config(&server, NoticeSource::Aws);
    drop(server);
    let mut aws = AwsPoller::new(&section.endpoint, TIMING, false);
    let error = aws.poll().await.expect_err("nobody is there").to_string();
    assert!(error.contains("cannot reach 127.0.0.1:"), "{error}");
}

#[test]
fn earliest_leave_notice_is_most_urgent() {
    let notice = |cause: &str, seconds: Option<u64>, urgency| ReclaimNotice {
        cause: cause.into(),
        deadline: seconds.map(|s| SystemTime::UNIX_EPOCH + Duration::from_secs(s)),
        urgency,
        azure_event_id: None,
    };
    let candidates = [
        notice("avoid", Some(1), Urgency::Avoid),
        notice("some time", None, Urgency::Leave),
        notice("late", Some(9), Urgency::Leave),
        notice("soon", Some(5), Urgency::Leave),
    ];

    assert_eq!(most_urgent(candidates).map(|n| n.cause).as_deref(), Some("soon"));
    assert_eq!(most_urgent([]), None);
}
