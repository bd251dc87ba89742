//! Tests a cluster with so many workloads that the leader reconciles all of them only on ticks.

use api::protocol::command::Command;
use api::protocol::session::{CoordinatorMessage, TaskView, WorkerHello};
use coordinator_core::{Effect, Input, SessionId};
use serde_json::json;

use crate::support::{Shell, hello};

/// Feeds an input, and returns the start and kill orders sent to workers.
fn orders(shell: &mut Shell, input: Input) -> Vec<String> {
    let effects = shell.feed(input, None).into_iter().flat_map(|step| step.decision.effects);
    let order = |effect| match effect {
        Effect::Send { message: CoordinatorMessage::Start { task, .. }, .. } => {
            Some(format!("start {}", task.workload))
        }
        Effect::Send { message: CoordinatorMessage::Kill { task, .. }, .. } => {
            Some(format!("kill {}", task.workload))
        }
        _ => None,
    };
    effects.filter_map(order).collect()
}

#[test]
fn a_hello_settles_its_own_tasks_and_the_queue_and_a_tick_the_rest() {
    let mut shell = Shell::new();
    let attach = |session, hello| Input::WorkerHello { session: SessionId(session), hello };
    shell.feed(attach(1, hello("w1", 70)), None);

    for number in 0..71 {
        let spec = json!({ "name": format!("c{number}"), "argv": ["a"], "ranks": 1 });
        let spec = serde_json::from_value(spec).expect("a command");
        shell.feed(Command::Submit { owner: String::new(), spec }.into(), None);
    }
    assert!(shell.leader.is_large());
    assert_eq!(orders(&mut shell, attach(2, hello("w2", 1))), ["start c70"]);

    // The worker has lost the start order, and runs another task.
    let task = json!({ "workload": "unknown", "generation": 1, "rank": 0 });
    let view = serde_json::from_value::<TaskView>(json!({ "task": task, "has_peers": false }));
    let again = WorkerHello { tasks: vec![view.expect("a task")], ..hello("w2", 1) };
    assert_eq!(orders(&mut shell, attach(3, again)), ["kill unknown"]);
    assert_eq!(orders(&mut shell, Input::Tick), ["start c70"]);
}

#[test]
fn one_tick_starts_all_that_can_run_behind_the_front_of_the_queue() {
    // With more than 1,024 queued workloads, the waiting reasons of those ahead are recorded later.
    [70, 1_100].into_iter().for_each(starts_behind_the_front);
}

fn starts_behind_the_front(queued: u32) {
    let mut shell = Shell::new();
    shell.now = shell.now.plus(60_000);
    shell.feed(Input::WorkerHello { session: SessionId(1), hello: hello("w1", 3) }, None);

    for number in 0..queued {
        let ranks = if (20..23).contains(&number) { 1 } else { 4 };
        let spec = json!({ "name": format!("c{number}"), "argv": ["a"], "ranks": ranks });
        let spec = serde_json::from_value(spec).expect("a command");
        shell.now = shell.now.plus(1);
        assert!(
            orders(&mut shell, Command::Submit { owner: String::new(), spec }.into()).is_empty()
        );
    }

    assert!(shell.leader.is_large());
    assert_eq!(orders(&mut shell, Input::Tick), ["start c20", "start c21", "start c22"]);
}
