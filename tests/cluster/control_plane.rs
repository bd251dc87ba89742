//! Coordinators and workers as separate processes. A job loses nothing when the leader dies or when
//! a worker is asked to stop.

use std::path::Path;

use crate::common::{
    Finished, Running, ask_json, eventually, free_ports, roles, scratch, small_job, start, status,
    submit, undisturbed_digest, up, wait_for_workers,
};
use nix::sys::signal::Signal;
use serde_json::Value;

fn write_config(folder: &Path, name: &str, node: usize, ports: &[u16]) -> std::path::PathBuf {
    roles::write_config(folder, name, node, ("127.0.0.1", ports), "")
}

/// A worker with one slot.
fn start_worker(folder: &Path, name: &str, ports: &[u16]) -> Running {
    roles::start_worker(folder, name, 1, ports)
}

/// No checkpoint is due, so the job can only continue from one that was taken when it was
/// interrupted. An interruption must not count as a failure, as none is allowed.
const INTERRUPTED: [&str; 2] = ["stop.max_steps=300", "checkpoint.every_steps=1000"];

fn interrupted_job(folder: &Path) -> std::path::PathBuf {
    small_job(folder, "[resources]\nranks = 2\n[recovery]\nmax_failures = 0\n")
}

/// Fails unless the interruption has left no trace in the result of [`interrupted_job`].
fn assert_undisturbed(folder: &Path, at: &Path) {
    let status = status(at, "small");
    assert_eq!(status["phase"], "succeeded", "{status}");
    assert_eq!((&status["failures"], &status["restarts"]), (&0.into(), &1.into()), "{status}");
    assert_eq!(status["first_cause"], Value::Null, "{status}");
    let expected = undisturbed_digest(&interrupted_job(folder), folder, &INTERRUPTED);
    assert_eq!(status["model"]["sha256"], expected.as_str(), "{status}");
}

#[test]
fn a_cluster_avoids_huge_pages_and_its_programs_may_use_them() {
    let folder = &*scratch();
    let cluster = up(folder, &[]);
    let maps = std::fs::read_to_string(format!("/proc/{}/smaps", cluster.pid())).expect("it runs");
    let wants_them = |line: &str| line.starts_with("VmFlags:") && line.contains(" hg");
    assert!(!maps.lines().any(wants_them), "{maps}");
    let own = std::fs::read_to_string("/proc/self/status").expect("it runs");
    let own = own.lines().find(|line| line.starts_with("THP_enabled:")).unwrap_or_default();
    let seen =
        crate::common::ask_line(folder, "run -- cat /proc/self/status").expect_code(0).stdout;
    assert!(seen.contains(own), "{seen}");
}

/// The steps in the output of rank 0, in one generation.
fn steps_in_logs(logs: &Finished, generation: u64) -> Vec<u64> {
    let lines = logs.stdout.lines().map(|l| serde_json::from_str::<Value>(l).expect("JSON"));
    let step = |line: Value| {
        assert_ne!(line["stream"], "gap", "no line is lost: {line}");
        let text = line["text"].as_str().filter(|_| line["generation"] == generation)?;
        text.strip_prefix("step ").filter(|t| t.contains(" loss "))?.split('/').next()?.parse().ok()
    };
    lines.filter_map(step).collect()
}

#[test]
fn a_worker_is_stopped_politely_and_its_job_goes_on_when_it_is_back() {
    let folder = &*scratch();
    roles::make_certificates(folder);
    let ports = free_ports(1);
    let client = write_config(folder, "c1", 1, &ports);
    let coordinator = roles::start_coordinator(&client);
    let first = start_worker(folder, "w1", &ports);
    let second = start_worker(folder, "w2", &ports);
    wait_for_workers(&client, 2);

    let mut following = submit(&interrupted_job(folder), &client, &INTERRUPTED);
    following.wait_for_step(30);
    second.signal(Signal::SIGTERM);
    let left = second.finish().expect_code(0);
    assert!(!left.stderr.contains("no coordinator took"), "{left:?}");
    let waiting = following.wait_for("the job waits", |event| {
        event["event"] == "status" && event["phase"] == "queued" && event["generation"] == 1
    });
    let saved = waiting["checkpoint"]["step"].as_u64().expect("the state was saved");
    assert!(saved >= 30, "{waiting}");
    assert!(waiting["reason"].as_str().is_some_and(|r| r.contains("`w2` left")), "{waiting}");

    let second = start_worker(folder, "w2", &ports);
    let next = following.wait_for("a step", |event| event["event"] == "step");
    assert_eq!(next["step"].as_u64(), Some(saved + 1), "{next}");
    following.finish().expect_code(0);
    assert_undisturbed(folder, &client);
    [first, second, coordinator].into_iter().for_each(Running::stop);
}

#[test]
fn a_cluster_in_one_process_is_interrupted_and_its_job_goes_on_by_itself() {
    let folder = &*scratch();
    let dir = folder.join("c");
    let cut = up(&dir, &[]);
    let mut following = submit(&interrupted_job(folder), &dir, &INTERRUPTED);
    following.wait_for_step(30);
    cut.signal(Signal::SIGINT);
    let left = cut.finish().expect_code(0);
    assert!(!left.stderr.contains("no coordinator took"), "it waited for nothing: {left:?}");
    following.kill();

    let again = up(&dir, &[]);
    start(&dir, &["follow", "small"])
        .wait_for("the end", |event| event["event"] == "status" && event["phase"] == "succeeded");
    assert_undisturbed(folder, &dir);
    // The second generation repeats no step.
    let logs = ask_json(&dir, &["logs", "small", "--rank", "0"]).expect_code(0);
    let steps = steps_in_logs(&logs, 2);
    assert!(steps.len() > 2 && steps.iter().all(|step| *step > 30), "{logs:?}");
    let nobody = ask_json(&dir, &["logs", "small", "--rank", "99"]).expect_code(3);
    assert!(nobody.stderr.contains("`small` has no rank 99: "), "{nobody:?}");
    again.signal(Signal::SIGINT);
    again.finish().expect_code(0);
}

/// The number of the leading coordinator, if there is one.
fn leader(at: &Path) -> Option<usize> {
    let status = ask_json(at, &["status"]);
    let leader = (status.code == 0).then(|| status.last_json()["leader"].as_u64())?;
    leader.map(|node| node as usize)
}

#[test]
fn the_leader_dies_and_training_does_not_notice() {
    let folder = &*scratch();
    roles::make_certificates(folder);
    let ports = free_ports(3);
    let config = |node| write_config(folder, &format!("c{node}"), node, &ports);
    let mut coordinators = [1, 2, 3].map(|node| roles::start_coordinator(&config(node)));
    let client = folder.join("c1.toml");
    let _workers = ["w1", "w2"].map(|name| start_worker(folder, name, &ports));
    let first = eventually("a leader", || leader(&client));
    wait_for_workers(&client, 2);

    // The leader must die while the job runs.
    let job = small_job(folder, "[resources]\nranks = 2\n");
    let sets = ["stop.max_steps=600", "checkpoint.every_steps=20"];
    let mut following = submit(&job, &client, &sets);
    following.wait_for_step(30);
    coordinators[first - 1].kill();

    eventually("another leader", || leader(&client).filter(|node| *node != first));
    let listed = ask_json(&client, &["jobs"]).expect_code(0);
    let job: Value = serde_json::from_str(&listed.stdout).expect("one job");
    assert_eq!(job["spec"]["name"], "small", "the new leader knows the job: {job}");

    let finished = following.finish().expect_code(0);
    let last = finished.last_json();
    assert_eq!(last["state"], "succeeded", "{last}");
    assert_eq!(last["generation"], 1, "no restart: {last}");
    assert_eq!(last["restarts"], 0, "{last}");

    // There is one generation, with each step once and in order.
    let logs = ask_json(&client, &["logs", "small", "--rank", "0"]).expect_code(0);
    assert_eq!(steps_in_logs(&logs, 1), (1..=20).map(|n| n * 30).collect::<Vec<_>>(), "{logs:?}");
}

#[test]
fn a_frozen_leader_keeps_no_command_from_its_answer_and_a_lost_majority_is_told() {
    let folder = &*scratch();
    roles::make_certificates(folder);
    let ports = free_ports(3);
    let config = |node| write_config(folder, &format!("c{node}"), node, &ports);
    let mut coordinators = [1, 2, 3].map(|node| roles::start_coordinator(&config(node)));
    let client = folder.join("c1.toml");
    let ask = |command: &str| ask_json(&client, &[command]);
    let first = eventually("a leader", || leader(&client));
    coordinators[first - 1].signal(Signal::SIGSTOP);
    ask("jobs").expect_code(0);
    let status = ask("status").expect_code(0).last_json();
    assert_eq!(status["coordinators"][first - 1]["state"], "down", "{status}");
    assert_eq!(status["has_majority"], true, "{status}");

    let second = eventually("another leader", || leader(&client));
    coordinators[second - 1].kill();
    let refused = ask("jobs").expect_code(5);
    assert!(refused.stderr.contains("no majority: 1 of 3 coordinators answer"), "{refused:?}");
    let status = ask("status").expect_code(0).last_json();
    assert_eq!(
        status["summary"], "1 of 3 coordinators answer, no majority: start the others",
        "{status}"
    );
    coordinators[first - 1].signal(Signal::SIGCONT);
    eventually("a majority again", || (ask("jobs").code == 0).then_some(()));
}

#[test]
fn a_drained_worker_gives_its_job_away_and_takes_tasks_again() {
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let up = up(&dir, &["--workers", "2"]);
    let ask = |args: &[&str]| ask_json(&dir, args);
    let state = |name: &str| {
        let listed = ask(&["workers"]).expect_code(0).stdout;
        let all = listed.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        let found = all.into_iter().find(|worker| worker["name"] == name);
        found.map(|worker| worker["state"].as_str().unwrap_or_default().to_owned())
    };
    wait_for_workers(&dir, 2);
    let missing = ask(&["drain", "w9"]).expect_code(3);
    assert!(missing.stderr.contains("no worker `w9`: there are w1, w2"), "{missing:?}");

    let mut following = submit(&interrupted_job(folder), &dir, &INTERRUPTED);
    following.wait_for_step(30);
    let gang = &status(&dir, "small")["gang"];
    let host = gang[0]["worker"].as_str().expect("a worker").to_owned();
    let drained = ask(&["drain", &host, "--deadline", "1m"]).expect_code(0).last_json();
    assert_eq!(drained["state"], "draining", "{drained}");
    eventually("it is drained", || (state(&host)? == "drained").then_some(()));
    following.finish().expect_code(0);
    assert_eq!(state(&host).as_deref(), Some("drained"), "it stays drained until `undrain`");
    assert_undisturbed(folder, &dir);

    ask(&["undrain", &host]).expect_code(0);
    eventually("it takes tasks", || (state(&host)? == "attached").then_some(()));
    up.stop();
}

#[test]
fn a_job_that_waited_for_as_long_as_it_may_ends_and_says_what_it_lacked() {
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let _up = up(&dir, &[]);
    let job = small_job(folder, "[resources]\nranks = 4\n");
    submit(&job, &dir, &["stop.max_wait=1s"]).finish().expect_code(8);
    let status = status(&dir, "small");
    assert_eq!(status["phase"], "stopped", "{status}");
    let reason = status["reason"].as_str().expect("a reason");
    assert!(reason.starts_with("waited ") && reason.contains("stop.max_wait = 1s"), "{reason}");
    assert!(reason.contains("needs 4 slots, 2 slots free on 1 worker"), "{reason}");
    assert!(reason.ends_with("`cluster resume small` queues it again"), "{reason}");
    ask_json(&dir, &["resume", "small"]).expect_code(0);
}
