//! Tests flight logs (a rank's most recent operations): those sent on request, and the final log of
//! a failing rank.

use std::fs;

use api::diagnosis::flight::FlightLog;
use api::protocol::session::{ExitCause, RankOrder, TaskEvent, WorkerMessage};

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;

use crate::harness::{TestHost, task};

/// Rank 0 responds to requests, rank 1 reads no orders, and rank 2 sends its final log and fails.
const RANK_SCRIPT: &str = r#"
[ $RANK != 1 ] || exec sleep 100000
flight() { say '{"report":"flight","request":'"$1"',"log":{"generation":'$COHORT_GENERATION',"rank":'$RANK',"tag":"step 3"'"$2"'}}'; }
if [ $RANK = 2 ]; then flight 0 ',"ending":"lost r1"'; exit 1; fi
while read -r order; do
  case "$order" in
    *'"order":"flight"'*) flight "$(echo "$order" | sed 's/.*"request":\([0-9]*\).*/\1/')" ;;
  esac
done
"#;

fn flight_request(request: u64) -> RankOrder {
    RankOrder::Flight { request, entries: 10 }
}

#[tokio::test]
async fn flight_requests_are_forwarded_and_final_logs_are_stored() {
    let host = TestHost::new(RANK_SCRIPT);
    let (_coordinator, worker, mut session) = host.start_connected().await;
    let responsive_rank = task(1, 0);
    let unresponsive_rank = task(1, 1);
    let failing_rank = task(1, 2);

    session.run_task(&responsive_rank).await;
    session.deliver(&responsive_rank, flight_request(5)).await;
    let WorkerMessage::Flight { request: 5, task: responder, log: Some(log), .. } =
        session.next_message().await
    else {
        panic!("expected the answer to 5")
    };
    assert_eq!((responder, log.tag.as_str()), (responsive_rank.clone(), "step 3"));

    // A task that is not on this worker has no log. This is not reported as an exit.
    let unknown = task(9, 0);
    session.deliver(&unknown, flight_request(6)).await;
    let response = session.next_message().await;
    assert!(
        matches!(&response, WorkerMessage::Flight { request: 6, log: None, .. }),
        "{response:?}"
    );

    // A rank that reads no orders does not respond, and is not killed for that.
    let pid = session.run_task(&unresponsive_rank).await;
    for request in 10..2_000 {
        session.deliver(&unresponsive_rank, flight_request(request)).await;
    }
    session.deliver(&responsive_rank, flight_request(7)).await;
    assert!(matches!(session.next_message().await, WorkerMessage::Flight { request: 7, .. }));

    // The worker reports when a rank is suspended.
    let process = Pid::from_raw(pid);
    kill(process, Signal::SIGSTOP).expect("it runs");
    // The signal takes a moment to suspend the process.
    let wait_flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WNOWAIT;
    waitid(Id::Pid(process), wait_flags).expect("it is a child of this process");
    session.deliver(&unresponsive_rank, flight_request(8)).await;
    let WorkerMessage::Flight { request: 8, log: None, missing_reason, .. } =
        session.next_message().await
    else {
        panic!("expected the answer to 8")
    };
    assert!(missing_reason.contains(&format!("`kill -CONT {pid}`")), "{missing_reason}");

    // Both ranks are killed, but only the responsive one sends its final log first.
    for rank in [&responsive_rank, &unresponsive_rank] {
        session.kill(rank, "enough").await;
        let cause = ExitCause::Killed { reason: "enough".into() };
        assert_eq!(session.expect_exited(rank).await, cause);
    }

    session.run_task(&failing_rank).await;
    let (_, event) = session.next_task_event().await;
    assert!(matches!(event, TaskEvent::Exited { cause: ExitCause::Code { .. }, .. }), "{event:?}");
    worker.stop_cleanly(&session).await;

    let stored_log = |rank: u32| -> Option<FlightLog> {
        let path = host.store().join(format!("jobs/digits/flight/g1/r{rank}.json"));
        Some(serde_json::from_slice(&fs::read(path).ok()?).expect("a log"))
    };
    let exit_reason = |rank| stored_log(rank).and_then(|log| log.exit_reason);
    assert_eq!(exit_reason(0).as_deref(), Some("killed: enough"));
    assert_eq!(stored_log(1), None);
    assert_eq!(exit_reason(2).as_deref(), Some("lost r1"));
}
