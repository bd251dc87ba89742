//! Tests stack dumps, which come from the rank itself, or from the kernel if the rank does not
//! respond.

use std::fs;

use api::TaskId;
use api::diagnosis::stacks::StackDump;
use api::protocol::session::{CoordinatorMessage, WorkerMessage};

use crate::harness::{MockSession, TestHost, task};

/// Rank 0 reports the stack of its only thread. Rank 1 reads no orders.
const RANK_SCRIPT: &str = r#"
[ $RANK != 1 ] || exec sleep 100000
while read -r order; do
  case "$order" in
    *'"order":"stacks"'*) say '{"report":"stacks","threads":[['$$',[{"function":"a::works"}]]],"absent":""}' ;;
  esac
done
"#;

async fn request_stacks(
    session: &mut MockSession,
    task_id: &TaskId,
    should_store: bool,
) -> Result<StackDump, String> {
    let order = CoordinatorMessage::Stacks {
        request: 3,
        task: task_id.clone(),
        save_to_store: should_store,
    };
    session.send_order(order).await;
    let WorkerMessage::Stacks { request: 3, task, dump, missing_reason } =
        session.next_message().await
    else {
        panic!("expected the answer to 3")
    };
    assert_eq!(task, *task_id);
    dump.map(|dump| *dump).ok_or(missing_reason)
}

#[tokio::test]
async fn stacks_come_from_the_rank_or_else_from_the_kernel() {
    let host = TestHost::new(RANK_SCRIPT);
    let (_coordinator, worker, mut session) = host.start_connected().await;
    let responsive_rank = task(1, 0);
    let unresponsive_rank = task(1, 1);

    let pid = session.run_task(&responsive_rank).await;
    let stacks = request_stacks(&mut session, &responsive_rank, false).await.expect("it runs");
    assert_eq!((stacks.pid, stacks.missing_reason.as_str()), (pid as u32, ""));
    assert_eq!(
        (stacks.generation, stacks.rank),
        (responsive_rank.generation, responsive_rank.rank)
    );
    assert_eq!(stacks.threads[0].frames[0].function, "a::works");
    assert!(stacks.summary().is_some_and(|text| text.ends_with("was in a::works")), "{stacks:?}");

    let pid = session.run_task(&unresponsive_rank).await;
    let stacks = request_stacks(&mut session, &unresponsive_rank, true).await.expect("it runs");
    assert_eq!(
        (stacks.pid, stacks.missing_reason.as_str()),
        (pid as u32, "it did not respond within 2 s")
    );
    assert_eq!((stacks.threads.len(), stacks.threads[0].state.as_str()), (1, "sleeping"));
    assert!(stacks.threads[0].frames.is_empty());

    let error = request_stacks(&mut session, &task(9, 0), true).await.expect_err("it is not here");
    assert!(error.contains("it is not on its worker"), "{error}");

    for rank in [&responsive_rank, &unresponsive_rank] {
        session.kill(rank, "enough").await;
        session.expect_exited(rank).await;
    }
    worker.stop_cleanly(&session).await;

    let path = |rank| host.store().join(format!("jobs/digits/flight/g1/r{rank}.stacks.json"));
    let stored_stacks: StackDump =
        serde_json::from_slice(&fs::read(path(1)).expect("kept")).expect("a dump");
    assert_eq!(stored_stacks, stacks);
    assert!(!path(0).exists(), "nobody asked to keep it");
}
