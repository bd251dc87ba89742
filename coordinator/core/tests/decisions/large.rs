//! Tests a cluster with so many workloads that the leader reconciles all of them only on ticks.

use api::protocol::command::Command;
use api::protocol::session::{CoordinatorMessage, TaskView, WorkerHello};
use coordinator_core::{Effect, LeaderInput, SessionId};
use serde_json::json;

use crate::support::{LeaderHarness, worker_hello};

/// Feeds an input, and returns the start and kill orders sent to workers.
fn collect_orders(harness: &mut LeaderHarness, input: LeaderInput) -> Vec<String> {
    let effects = harness.feed(input, None).into_iter().flat_map(|step| step.decision.effects);
    let format_order = |effect| match effect {
        Effect::Send { message: CoordinatorMessage::Start { task, .. }, .. } => {
            Some(format!("start {}", task.workload))
        }
        Effect::Send { message: CoordinatorMessage::Kill { task, .. }, .. } => {
            Some(format!("kill {}", task.workload))
        }
        _ => None,
    };
    effects.filter_map(format_order).collect()
}

#[test]
fn hello_reconciles_reported_tasks_and_the_queue_and_tick_does_the_rest() {
    let mut harness = LeaderHarness::new();
    let attach = |session, hello| LeaderInput::WorkerHello { session: SessionId(session), hello };
    // `w1` has 70 slots, so the last of the 71 workloads has to wait for `w2`.
    harness.feed(attach(1, worker_hello("w1", 70)), None);

    for number in 0..71 {
        let spec = json!({ "name": format!("c{number}"), "argv": ["a"], "ranks": 1 });
        let spec = serde_json::from_value(spec).expect("a command");
        harness.feed(Command::Submit { spec }.into(), None);
    }
    assert!(harness.leader.has_many_workloads());
    assert_eq!(collect_orders(&mut harness, attach(2, worker_hello("w2", 1))), ["start c70"]);

    // The worker reconnects without `c70`, as if the start order was lost, and reports an unknown
    // task.
    let task = json!({ "workload": "unknown", "generation": 1, "rank": 0 });
    let view = serde_json::from_value::<TaskView>(json!({ "task": task, "has_peers": false }));
    let second_hello = WorkerHello { tasks: vec![view.expect("a task")], ..worker_hello("w2", 1) };
    assert_eq!(collect_orders(&mut harness, attach(3, second_hello)), ["kill unknown"]);
    assert_eq!(collect_orders(&mut harness, LeaderInput::Tick), ["start c70"]);
}

#[test]
fn one_tick_backfills_every_runnable_workload() {
    // Also test more than 1,024 queued workloads. The leader then defers recording why the
    // workloads ahead in the queue are waiting.
    [70, 1_100].into_iter().for_each(assert_backfills);
}

fn assert_backfills(queue_length: u32) {
    let mut harness = LeaderHarness::new();
    harness.now = harness.now.plus(60_000);
    harness.feed(
        LeaderInput::WorkerHello { session: SessionId(1), hello: worker_hello("w1", 3) },
        None,
    );

    for number in 0..queue_length {
        // Only the three single-rank workloads fit into the worker's 3 slots.
        let ranks = if (20..23).contains(&number) { 1 } else { 4 };
        let spec = json!({ "name": format!("c{number}"), "argv": ["a"], "ranks": ranks });
        let spec = serde_json::from_value(spec).expect("a command");
        harness.now = harness.now.plus(1);
        assert!(collect_orders(&mut harness, Command::Submit { spec }.into()).is_empty());
    }

    assert!(harness.leader.has_many_workloads());
    assert_eq!(
        collect_orders(&mut harness, LeaderInput::Tick),
        ["start c20", "start c21", "start c22"]
    );
}
