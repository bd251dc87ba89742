//! Tests the cascading deletion of a parent record that has many archived runs.

use api::protocol::command::{ApplyRequest, Command};
use coordinator_core::LeaderInput;
use serde_json::json;

use crate::support::LeaderHarness;

const RUN_COUNT: usize = 140;

fn advance_time(shell: &mut LeaderHarness, ms: u64) {
    shell.now = shell.now.plus(ms);
    shell.feed(LeaderInput::Tick, None);
}

#[test]
fn archived_runs_leave_leader_memory_and_are_deleted_in_batches() {
    let mut shell = LeaderHarness::new();
    let name = || "often".to_owned();
    let run = json!({ "name": name(), "argv": ["a"], "ranks": 1 });
    let spec = json!({ "run": run, "cron": "@hourly", "time_zone": "UTC" });
    let apply = ApplyRequest::new("schedule", name().parse().expect("a name"), spec);
    shell.feed(Command::Apply(apply).into(), None);

    for _ in 0..RUN_COUNT {
        advance_time(&mut shell, 3_600_000);
        shell.feed(Command::Stop { kind: "command".into(), name: name() }.into(), None);
    }
    for _ in 0..3 {
        shell.step_archiver().map(|input| shell.feed(input, None));
    }

    let count_runs = |shell: &LeaderHarness| shell.records.list("command", "").count();
    assert_eq!((count_runs(&shell), shell.records.count("command")), (RUN_COUNT, 0));
    assert!(!format!("{:?}", shell.leader).contains("often-"), "{:?}", shell.leader);

    let delete = Command::Delete { kind: "schedule".into(), name: name(), when_unused: false };
    shell.feed(delete.into(), None);
    assert!((1..RUN_COUNT).contains(&count_runs(&shell)), "{} are left", count_runs(&shell));
    assert!(shell.records.get("schedule", &name()).is_some());

    advance_time(&mut shell, 200);
    assert_eq!((count_runs(&shell), shell.records.get("schedule", &name())), (0, None));
}
