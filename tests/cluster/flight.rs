//! `cluster flight` names the rank that the others wait for while a job hangs. After a failure it
//! shows what the other ranks were doing.

use std::path::Path;

use crate::common::{
    KEEP_STOPPED_RANKS, Running, ask, eventually, scratch, small_job, submit, up, up_with_config,
};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

/// The job must run until the test ends it.
const ENDLESS: [&str; 2] = ["stop.max_steps=1000000", "checkpoint.every_steps=1000000"];

/// Submits a job that is not restarted after a failure, and follows it.
fn follow_job(folder: &Path, dir: &Path, ranks: u32) -> Running {
    // The suspended rank must not count as a hang during the test.
    let recovery = "[recovery]\nmax_failures = 0\nhang_min = \"0s\"\n";
    let extra = format!("[resources]\nranks = {ranks}\n{recovery}");
    submit(&small_job(folder, &extra), dir, &ENDLESS)
}

fn findings<'a>(report: &'a Value, kind: &str) -> Vec<&'a Value> {
    let all = report["findings"].as_array().expect("a list");
    all.iter().filter(|finding| finding["finding"] == kind).collect()
}

#[test]
fn a_frozen_rank_is_named_and_the_survivors_of_a_killed_one_leave_their_logs() {
    let folder = &*scratch();
    let (up, dir) = up_with_config(folder, KEEP_STOPPED_RANKS, 2);
    ask(&dir, &["flight", "small"]).expect_code(3);
    let mut following = follow_job(folder, &dir, 2);
    following.wait_for_step(3);

    // All ranks run and answer.
    let report = ask(&dir, &["flight", "small", "--json"]).expect_code(0).last_json();
    for rank in [0, 1] {
        let flight = &report["ranks"][rank];
        assert_eq!(flight["source"], "live", "{report}");
        assert!(flight["log"]["recorded"].as_u64() > Some(3), "{report}");
        assert_eq!(flight["log"]["groups"][0]["name"], "data", "{report}");
        let tag = flight["log"]["tag"].as_str().expect("a tag");
        assert!(tag.contains("step"), "{tag}");
    }
    assert!(findings(&report, "silent").is_empty(), "{report}");
    let table = ask(&dir, &["flight", "small", "--rank", "1"]).expect_code(0).stdout;
    assert!(table.contains("all-reduce f32"), "{table}");
    ask(&dir, &["flight", "small", "--rank", "2"]).expect_code(3);
    ask(&dir, &["flight", "small", "--generation", "9"]).expect_code(2);

    // The other rank is suspended. Rank 0 waits for it, but still answers.
    let ranks = up.ranks();
    let pid = |rank: u32| ranks.iter().find(|(known, _)| *known == rank).expect("it runs").1;
    kill(pid(1), Signal::SIGSTOP).expect("it runs");
    let report = eventually("rank 0 waits", || {
        let report = ask(&dir, &["flight", "small", "--json"]).expect_code(0).last_json();
        // The rank may still answer for a moment after the signal.
        let found = ["waiting", "silent"].iter().all(|kind| !findings(&report, kind).is_empty());
        found.then_some(report)
    });
    assert_eq!(findings(&report, "silent")[0]["rank"], 1, "{report}");
    let waiting = findings(&report, "waiting")[0];
    assert_eq!(waiting["ranks"], serde_json::json!([0]), "{report}");
    assert_eq!(waiting["behind"][0]["rank"], 1, "{report}");
    let text = ask(&dir, &["flight", "small"]).expect_code(0).stdout;
    assert!(text.contains("rank 1 has no flight log: its process "), "{text}");
    assert!(text.contains("is stopped by a signal"), "{text}");
    assert!(text.contains("group `data`: rank 0 has waited in #"), "{text}");

    // One rank is killed, and the job fails. The log of the other one is in the store.
    kill(pid(1), Signal::SIGKILL).expect("it runs");
    following.finish().expect_code(7);
    let report = eventually("the survivor's log", || {
        let asked = ask(&dir, &["flight", "small", "--json"]);
        (asked.code == 0).then(|| asked.last_json())
    });
    assert_eq!(report["phase"], "failed", "{report}");
    assert_eq!(report["ranks"][0]["source"], "kept", "{report}");
    assert!(!report["ranks"][0]["log"]["ending"].is_null(), "{report}");
    let silent = findings(&report, "silent")[0];
    assert_eq!(silent["rank"], 1, "{report}");
    assert!(silent["why"].as_str().is_some_and(|why| why.contains("SIGKILL")), "{report}");
    assert!(!findings(&report, "waiting").is_empty(), "{report}");
    let kept = dir.join("store/jobs/small/flight/g1/r0.json");
    assert!(kept.exists(), "{}", kept.display());
}

#[test]
fn a_job_that_has_not_run_and_one_that_does_not_exist_say_so() {
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let _up = up(&dir, &["--workers", "1"]);
    // This job never runs, because it has more ranks than there are slots.
    let mut following = follow_job(folder, &dir, 8);
    following.wait_for("queued", |event| event["phase"] == "queued");
    let asked = ask(&dir, &["flight", "small"]).expect_code(4);
    assert!(asked.stderr.contains("job `small` has not run yet"), "{asked:?}");
    let asked = ask(&dir, &["flight", "smal"]).expect_code(3);
    assert!(asked.stderr.contains("did you mean `small`?"), "{asked:?}");
}
