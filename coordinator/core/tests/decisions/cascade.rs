//! Tests the cascading deletion of a parent record that has many archived runs.

use api::protocol::command::{Apply, Command};
use coordinator_core::Input;
use serde_json::json;

use crate::support::Shell;

const RUNS: usize = 140;

fn tick(shell: &mut Shell, ms: u64) {
    shell.now = shell.now.plus(ms);
    shell.feed(Input::Tick, None);
}

#[test]
fn archived_runs_are_forgotten_by_the_leader_and_deleted_in_portions() {
    let (mut shell, name) = (Shell::new(), || "often".to_owned());
    let run = json!({ "name": name(), "argv": ["a"], "ranks": 1 });
    let spec = json!({ "run": run, "cron": "@hourly", "time_zone": "UTC" });
    let apply = Apply::new("schedule", name().parse().expect("a name"), spec);
    shell.feed(Command::Apply(apply).into(), None);

    for _ in 0..RUNS {
        tick(&mut shell, 3_600_000);
        shell.feed(Command::Stop { kind: "command".into(), name: name() }.into(), None);
    }
    for _ in 0..3 {
        shell.archive().map(|input| shell.feed(input, None));
    }

    let runs = |shell: &Shell| shell.records.list("command", "").count();
    assert_eq!((runs(&shell), shell.records.count("command")), (RUNS, 0));
    assert!(!format!("{:?}", shell.leader).contains("often-"), "{:?}", shell.leader);

    let delete = Command::Delete { kind: "schedule".into(), name: name(), when_unused: false };
    shell.feed(delete.into(), None);
    assert!((1..RUNS).contains(&runs(&shell)), "{} are left", runs(&shell));
    assert!(shell.records.get("schedule", &name()).is_some());

    tick(&mut shell, 200);
    assert_eq!((runs(&shell), shell.records.get("schedule", &name())), (0, None));
}
