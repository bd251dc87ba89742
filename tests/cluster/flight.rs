//! Tests `cluster flight`, which reads each rank's flight recorder (its log of recent collectives).
//! While a job hangs, the command identifies the rank that the others are waiting for. After a
//! failure it shows what the surviving ranks were doing.

use std::path::Path;

use crate::common::{
    KEEP_STOPPED_RANKS, RunningProcess, cluster_up, cluster_up_with_config, eventually, invoke_cli,
    new_scratch_dir, submit, write_small_job,
};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

/// Overrides that keep the job running until the test stops it.
const RUN_FOREVER: [&str; 2] = ["stop.max_steps=1000000", "checkpoint.every_steps=1000000"];

/// Submits a job that is not restarted after a failure, and follows it.
fn submit_and_follow(folder: &Path, dir: &Path, ranks: u32) -> RunningProcess {
    // The suspended rank must not count as a hang during the test.
    let recovery = "[recovery]\nmax_failures = 0\nhang_min = \"0s\"\n";
    let extra_toml = format!("[resources]\nranks = {ranks}\n{recovery}");
    submit(&write_small_job(folder, &extra_toml), dir, &RUN_FOREVER)
}

fn findings_of_kind<'a>(report: &'a Value, kind: &str) -> Vec<&'a Value> {
    let all_findings = report["findings"].as_array().expect("a list");
    all_findings.iter().filter(|finding| finding["finding"] == kind).collect()
}

#[test]
fn flight_identifies_a_frozen_rank_and_shows_survivor_logs_after_a_kill() {
    let folder = &*new_scratch_dir();
    let (cluster, dir) = cluster_up_with_config(folder, KEEP_STOPPED_RANKS, 2);
    invoke_cli(&dir, &["flight", "small"]).expect_code(3);
    let mut job_events = submit_and_follow(folder, &dir, 2);
    job_events.wait_for_step(3);

    // All ranks are running and responsive.
    let report = invoke_cli(&dir, &["flight", "small", "--json"]).expect_code(0).last_json();
    for rank in [0, 1] {
        let rank_report = &report["ranks"][rank];
        assert_eq!(rank_report["source"], "live", "{report}");
        assert!(rank_report["log"]["recorded"].as_u64() > Some(3), "{report}");
        assert_eq!(rank_report["log"]["groups"][0]["name"], "data", "{report}");
        let tag = rank_report["log"]["tag"].as_str().expect("a tag");
        assert!(tag.contains("step"), "{tag}");
    }
    assert!(findings_of_kind(&report, "silent").is_empty(), "{report}");

    let table = invoke_cli(&dir, &["flight", "small", "--rank", "1"]).expect_code(0).stdout;
    assert!(table.contains("all-reduce f32"), "{table}");
    invoke_cli(&dir, &["flight", "small", "--rank", "2"]).expect_code(3);
    invoke_cli(&dir, &["flight", "small", "--generation", "9"]).expect_code(2);

    // Suspend rank 1. Rank 0 blocks on it, but still responds.
    let ranks = cluster.ranks();
    let pid_of =
        |rank: u32| ranks.iter().find(|(candidate, _)| *candidate == rank).expect("it runs").1;
    kill(pid_of(1), Signal::SIGSTOP).expect("it runs");
    let report = eventually("rank 0 waits", || {
        let report = invoke_cli(&dir, &["flight", "small", "--json"]).expect_code(0).last_json();
        // The rank may still respond for a moment after the signal.
        let has_both_findings =
            ["waiting", "silent"].iter().all(|kind| !findings_of_kind(&report, kind).is_empty());
        has_both_findings.then_some(report)
    });
    assert_eq!(findings_of_kind(&report, "silent")[0]["rank"], 1, "{report}");
    let waiting_finding = findings_of_kind(&report, "waiting")[0];
    assert_eq!(waiting_finding["ranks"], serde_json::json!([0]), "{report}");
    assert_eq!(waiting_finding["behind"][0]["rank"], 1, "{report}");

    let text = invoke_cli(&dir, &["flight", "small"]).expect_code(0).stdout;
    assert!(text.contains("rank 1 has no flight log: its process "), "{text}");
    assert!(text.contains("is stopped by a signal"), "{text}");
    assert!(text.contains("group `data`: rank 0 has waited in #"), "{text}");

    // Killing rank 1 fails the job. Rank 0's log is saved to the store.
    kill(pid_of(1), Signal::SIGKILL).expect("it runs");
    job_events.finish().expect_code(7);
    let report = eventually("the survivor's log", || {
        let output = invoke_cli(&dir, &["flight", "small", "--json"]);
        (output.code == 0).then(|| output.last_json())
    });
    assert_eq!(report["phase"], "failed", "{report}");
    assert_eq!(report["ranks"][0]["source"], "kept", "{report}");
    assert!(!report["ranks"][0]["log"]["ending"].is_null(), "{report}");
    let silent_finding = findings_of_kind(&report, "silent")[0];
    assert_eq!(silent_finding["rank"], 1, "{report}");
    assert!(silent_finding["why"].as_str().is_some_and(|why| why.contains("SIGKILL")), "{report}");
    assert!(!findings_of_kind(&report, "waiting").is_empty(), "{report}");
    let stored_log = dir.join("store/jobs/small/flight/g1/r0.json");
    assert!(stored_log.exists(), "{}", stored_log.display());
}

#[test]
fn flight_reports_an_error_for_queued_and_unknown_jobs() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &["--workers", "1"]);

    // This job never runs, because it has more ranks than there are slots.
    let mut job_events = submit_and_follow(folder, &dir, 8);
    job_events.wait_for("queued", |event| event["phase"] == "queued");
    let output = invoke_cli(&dir, &["flight", "small"]).expect_code(4);
    assert!(output.stderr.contains("job `small` has not run yet"), "{output:?}");

    let output = invoke_cli(&dir, &["flight", "smal"]).expect_code(3);
    assert!(output.stderr.contains("did you mean `small`?"), "{output:?}");
}
