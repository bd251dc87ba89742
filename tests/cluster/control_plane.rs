//! Tests coordinators and workers as separate processes. A job loses no progress when the leader
//! dies or a worker shuts down gracefully.

use std::path::Path;

use crate::common::{
    CommandOutput, RunningProcess, cluster_up, eventually, fetch_job_status, free_ports,
    invoke_cli_json, new_scratch_dir, roles, spawn_cli, submit, train_reference_digest,
    wait_for_workers, write_small_job,
};
use nix::sys::signal::Signal;
use serde_json::Value;

fn write_config(folder: &Path, name: &str, node: usize, ports: &[u16]) -> std::path::PathBuf {
    roles::write_config(folder, name, node, ("127.0.0.1", ports), "")
}

/// Starts a worker with one slot.
fn start_worker(folder: &Path, name: &str, ports: &[u16]) -> RunningProcess {
    roles::start_worker(folder, name, 1, ports)
}

/// No periodic checkpoint is ever due, so the job can resume only from the checkpoint taken at the
/// interruption.
const INTERRUPTION_OVERRIDES: [&str; 2] = ["stop.max_steps=300", "checkpoint.every_steps=1000"];

/// Writes a job that allows no failures, because an interruption must not count as a failure.
fn write_interruptible_job(folder: &Path) -> std::path::PathBuf {
    write_small_job(folder, "[resources]\nranks = 2\n[recovery]\nmax_failures = 0\n")
}

/// Asserts that the job from [`write_interruptible_job`] restarted once and produced the same
/// weights as an uninterrupted run.
fn assert_matches_uninterrupted_run(folder: &Path, cluster_path: &Path) {
    let status = fetch_job_status(cluster_path, "small");
    assert_eq!(status["phase"], "succeeded", "{status}");
    assert_eq!((&status["failures"], &status["restarts"]), (&0.into(), &1.into()), "{status}");
    assert_eq!(status["first_cause"], Value::Null, "{status}");
    let expected =
        train_reference_digest(&write_interruptible_job(folder), folder, &INTERRUPTION_OVERRIDES);
    assert_eq!(status["model"]["sha256"], expected.as_str(), "{status}");
}

#[test]
fn the_cluster_avoids_huge_pages_but_user_processes_may_use_them() {
    let folder = &*new_scratch_dir();
    let cluster = cluster_up(folder, &[]);
    let maps = std::fs::read_to_string(format!("/proc/{}/smaps", cluster.pid())).expect("it runs");
    // `hg` marks a mapping for which the process has requested huge pages.
    let requests_huge_pages = |line: &str| line.starts_with("VmFlags:") && line.contains(" hg");
    assert!(!maps.lines().any(requests_huge_pages), "{maps}");

    let test_process_status = std::fs::read_to_string("/proc/self/status").expect("it runs");
    let thp_setting = test_process_status
        .lines()
        .find(|line| line.starts_with("THP_enabled:"))
        .unwrap_or_default();
    let job_process_status = crate::common::invoke_cli_line(folder, "run -- cat /proc/self/status")
        .expect_code(0)
        .stdout;
    assert!(job_process_status.contains(thp_setting), "{job_process_status}");
}

/// Returns the steps that rank 0 logged in one generation. Each restart begins a new generation.
fn steps_in_logs(logs: &CommandOutput, generation: u64) -> Vec<u64> {
    let lines = logs.stdout.lines().map(|l| serde_json::from_str::<Value>(l).expect("JSON"));
    let parse_step = |line: Value| {
        assert_ne!(line["stream"], "gap", "no line is lost: {line}");
        let text = line["text"].as_str().filter(|_| line["generation"] == generation)?;
        text.strip_prefix("step ").filter(|t| t.contains(" loss "))?.split('/').next()?.parse().ok()
    };
    lines.filter_map(parse_step).collect()
}

#[test]
fn a_job_resumes_after_a_graceful_worker_restart() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = free_ports(1);
    let client_config = write_config(folder, "c1", 1, &ports);
    let coordinator = roles::start_coordinator(&client_config);
    let first_worker = start_worker(folder, "w1", &ports);
    let second_worker = start_worker(folder, "w2", &ports);
    wait_for_workers(&client_config, 2);

    let mut job_follower =
        submit(&write_interruptible_job(folder), &client_config, &INTERRUPTION_OVERRIDES);
    job_follower.wait_for_step(30);
    second_worker.signal(Signal::SIGTERM);
    let exit_output = second_worker.finish().expect_code(0);
    assert!(!exit_output.stderr.contains("no coordinator accepted"), "{exit_output:?}");

    let queued_event = job_follower.wait_for("the job waits", |event| {
        event["event"] == "status" && event["phase"] == "queued" && event["generation"] == 1
    });
    let checkpoint_step = queued_event["checkpoint"]["step"].as_u64().expect("the state was saved");
    assert!(checkpoint_step >= 30, "{queued_event}");
    assert!(
        queued_event["reason"].as_str().is_some_and(|r| r.contains("`w2` left")),
        "{queued_event}"
    );

    let second_worker = start_worker(folder, "w2", &ports);
    let next_step = job_follower.wait_for("a step", |event| event["event"] == "step");
    assert_eq!(next_step["step"].as_u64(), Some(checkpoint_step + 1), "{next_step}");
    job_follower.finish().expect_code(0);
    assert_matches_uninterrupted_run(folder, &client_config);
    [first_worker, second_worker, coordinator].into_iter().for_each(RunningProcess::stop);
}

#[test]
fn a_job_resumes_automatically_after_a_single_process_cluster_restarts() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let cluster = cluster_up(&dir, &[]);
    let mut job_follower = submit(&write_interruptible_job(folder), &dir, &INTERRUPTION_OVERRIDES);
    job_follower.wait_for_step(30);

    cluster.signal(Signal::SIGINT);
    let exit_output = cluster.finish().expect_code(0);
    assert!(
        !exit_output.stderr.contains("no coordinator accepted"),
        "it waited for nothing: {exit_output:?}"
    );
    job_follower.kill();

    let restarted_cluster = cluster_up(&dir, &[]);
    spawn_cli(&dir, &["follow", "small"])
        .wait_for("the end", |event| event["event"] == "status" && event["phase"] == "succeeded");
    assert_matches_uninterrupted_run(folder, &dir);

    // The second generation repeats no step.
    let logs = invoke_cli_json(&dir, &["logs", "small", "--rank", "0"]).expect_code(0);
    let steps = steps_in_logs(&logs, 2);
    assert!(steps.len() > 2 && steps.iter().all(|step| *step > 30), "{logs:?}");

    let unknown_rank_error =
        invoke_cli_json(&dir, &["logs", "small", "--rank", "99"]).expect_code(3);
    assert!(
        unknown_rank_error.stderr.contains("`small` has no rank 99: "),
        "{unknown_rank_error:?}"
    );
    restarted_cluster.signal(Signal::SIGINT);
    restarted_cluster.finish().expect_code(0);
}

/// Returns the node number of the current leader, if there is one.
fn find_leader(cluster_path: &Path) -> Option<usize> {
    let status = invoke_cli_json(cluster_path, &["status"]);
    let leader = (status.code == 0).then(|| status.last_json()["leader"].as_u64())?;
    leader.map(|node| node as usize)
}

#[test]
fn leader_failure_does_not_interrupt_training() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = free_ports(3);
    let write_node_config = |node| write_config(folder, &format!("c{node}"), node, &ports);
    let mut coordinators = [1, 2, 3].map(|node| roles::start_coordinator(&write_node_config(node)));
    let client_config = folder.join("c1.toml");
    let _workers = ["w1", "w2"].map(|name| start_worker(folder, name, &ports));
    let first_leader = eventually("a leader", || find_leader(&client_config));
    wait_for_workers(&client_config, 2);

    // The leader must die while the job runs.
    let job = write_small_job(folder, "[resources]\nranks = 2\n");
    let overrides = ["stop.max_steps=600", "checkpoint.every_steps=20"];
    let mut job_follower = submit(&job, &client_config, &overrides);
    job_follower.wait_for_step(30);
    coordinators[first_leader - 1].kill();

    eventually("another leader", || {
        find_leader(&client_config).filter(|node| *node != first_leader)
    });
    let listing = invoke_cli_json(&client_config, &["jobs"]).expect_code(0);
    let job: Value = serde_json::from_str(&listing.stdout).expect("one job");
    assert_eq!(job["spec"]["name"], "small", "the new leader knows the job: {job}");

    let output = job_follower.finish().expect_code(0);
    let result = output.last_json();
    assert_eq!(result["state"], "succeeded", "{result}");
    assert_eq!(result["generation"], 1, "no restart: {result}");
    assert_eq!(result["restarts"], 0, "{result}");

    // Rank 0 logs every 30th step. Without a restart, each of these steps appears once and in
    // order.
    let logs = invoke_cli_json(&client_config, &["logs", "small", "--rank", "0"]).expect_code(0);
    assert_eq!(steps_in_logs(&logs, 1), (1..=20).map(|n| n * 30).collect::<Vec<_>>(), "{logs:?}");
}

#[test]
fn commands_work_with_a_frozen_leader_and_report_a_lost_majority() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = free_ports(3);
    let write_node_config = |node| write_config(folder, &format!("c{node}"), node, &ports);
    let mut coordinators = [1, 2, 3].map(|node| roles::start_coordinator(&write_node_config(node)));
    let client_config = folder.join("c1.toml");
    let run_cli = |command: &str| invoke_cli_json(&client_config, &[command]);

    let first_leader = eventually("a leader", || find_leader(&client_config));
    coordinators[first_leader - 1].signal(Signal::SIGSTOP);
    run_cli("jobs").expect_code(0);
    let status = run_cli("status").expect_code(0).last_json();
    assert_eq!(status["coordinators"][first_leader - 1]["state"], "down", "{status}");
    assert_eq!(status["has_majority"], true, "{status}");

    let second_leader = eventually("another leader", || find_leader(&client_config));
    coordinators[second_leader - 1].kill();
    let rejection = run_cli("jobs").expect_code(5);
    assert!(
        rejection.stderr.contains("no majority: 1 of 3 coordinators are reachable"),
        "{rejection:?}"
    );
    let status = run_cli("status").expect_code(0).last_json();
    assert_eq!(
        status["summary"], "1 of 3 coordinators respond, no majority: start the others",
        "{status}"
    );

    coordinators[first_leader - 1].signal(Signal::SIGCONT);
    eventually("a majority again", || (run_cli("jobs").code == 0).then_some(()));
}

#[test]
fn drain_migrates_the_job_and_undrain_restores_the_worker() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let cluster = cluster_up(&dir, &["--workers", "2"]);
    let run_cli = |args: &[&str]| invoke_cli_json(&dir, args);
    let worker_state = |name: &str| {
        let listing = run_cli(&["workers"]).expect_code(0).stdout;
        let workers =
            listing.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        let matching_worker = workers.into_iter().find(|worker| worker["name"] == name);
        matching_worker.map(|worker| worker["state"].as_str().unwrap_or_default().to_owned())
    };

    wait_for_workers(&dir, 2);
    let unknown_worker_error = run_cli(&["drain", "w9"]).expect_code(3);
    assert!(
        unknown_worker_error.stderr.contains("no worker `w9`: there are w1, w2"),
        "{unknown_worker_error:?}"
    );

    let mut job_follower = submit(&write_interruptible_job(folder), &dir, &INTERRUPTION_OVERRIDES);
    job_follower.wait_for_step(30);
    // `gang` lists the worker of each rank.
    let placements = &fetch_job_status(&dir, "small")["gang"];
    let host = placements[0]["worker"].as_str().expect("a worker").to_owned();

    let drain_result = run_cli(&["drain", &host, "--deadline", "1m"]).expect_code(0).last_json();
    assert_eq!(drain_result["state"], "draining", "{drain_result}");
    eventually("it is drained", || (worker_state(&host)? == "drained").then_some(()));
    job_follower.finish().expect_code(0);
    assert_eq!(worker_state(&host).as_deref(), Some("drained"), "it stays drained until `undrain`");
    assert_matches_uninterrupted_run(folder, &dir);

    run_cli(&["undrain", &host]).expect_code(0);
    eventually("it takes tasks", || (worker_state(&host)? == "attached").then_some(()));
    cluster.stop();
}

#[test]
fn a_job_that_exceeds_max_wait_stops_and_reports_the_missing_resources() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &[]);
    let job = write_small_job(folder, "[resources]\nranks = 4\n");
    submit(&job, &dir, &["stop.max_wait=1s"]).finish().expect_code(8);

    let status = fetch_job_status(&dir, "small");
    assert_eq!(status["phase"], "stopped", "{status}");
    let reason = status["reason"].as_str().expect("a reason");
    assert!(reason.starts_with("waited ") && reason.contains("stop.max_wait = 1s"), "{reason}");
    assert!(reason.contains("needs 4 slots, 2 slots free on 1 worker"), "{reason}");
    assert!(reason.ends_with("`cluster resume small` queues it again"), "{reason}");
    invoke_cli_json(&dir, &["resume", "small"]).expect_code(0);
}
