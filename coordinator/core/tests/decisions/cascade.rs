//! Tests the cascading deletion of a parent record that has many archived runs.

use api::protocol::command::{ApplyRequest, Command};
use coordinator_core::LeaderInput;
use serde_json::json;

use crate::support::LeaderHarness;

const RUN_COUNT: usize = 140;

fn advance_time(harness: &mut LeaderHarness, ms: u64) {
    harness.now = harness.now.plus(ms);
    harness.feed(LeaderInput::Tick, None);
}

#[test]
fn archived_runs_leave_leader_memory_and_are_deleted_in_batches() {
    let mut harness = LeaderHarness::new();
    let name = || "often".to_owned();
    let run = json!({ "name": name(), "argv": ["a"], "ranks": 1 });
    let spec = json!({ "run": run, "cron": "@hourly", "time_zone": "UTC" });
    let apply = ApplyRequest::new("schedule", name().parse().expect("a name"), spec);
    harness.feed(Command::Apply(apply).into(), None);

    for _ in 0..RUN_COUNT {
        advance_time(&mut harness, 3_600_000);
        harness.feed(Command::Stop { kind: "command".into(), name: name() }.into(), None);
    }
    // Run the archiver until the runs have been archived and evicted from Raft.
    for _ in 0..3 {
        harness.step_archiver().map(|input| harness.feed(input, None));
    }

    // `list` includes archived records, whereas `count` covers only Raft.
    let count_runs = |harness: &LeaderHarness| harness.records.list("command", "").count();
    assert_eq!((count_runs(&harness), harness.records.count("command")), (RUN_COUNT, 0));
    assert!(!format!("{:?}", harness.leader).contains("often-"), "{:?}", harness.leader);

    let delete = Command::Delete { kind: "schedule".into(), name: name(), when_unused: false };
    harness.feed(delete.into(), None);
    // Only the first batch of runs is deleted so far.
    assert!((1..RUN_COUNT).contains(&count_runs(&harness)), "{} are left", count_runs(&harness));
    assert!(harness.records.get("schedule", &name()).is_some());

    advance_time(&mut harness, 200);
    assert_eq!((count_runs(&harness), harness.records.get("schedule", &name())), (0, None));
}
