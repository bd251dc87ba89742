//! Tests in-place recovery: when a rank dies, the other ranks keep their processes and state, and
//! the result is bit-identical.
//!
//! A gang is the set of a job's ranks. Each change to it starts a new generation, and counts as a
//! regroup if the survivors keep running.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::common::lease::{SHORT_LEASE, set_lease};
use crate::common::{
    RunningProcess, cluster_up_with_slots, eventually, fetch_job_status, flip_a_byte, free_ports,
    invoke_cli, invoke_cli_json, new_scratch_dir, repo_path, roles, run, submit, submit_local,
    train_reference_digest, wait_for_workers, weights_digest, write_small_job,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

/// The job files and overrides of two short jobs. Neither saves an intermediate checkpoint, so a
/// new rank can only get its state from its peers.
const TRANSFORMER_JOB: (&str, &[&str]) = (
    "examples/rust-lm/job.toml",
    &[
        "hyperparameters.width=32",
        "hyperparameters.heads=2",
        "hyperparameters.sequence_length=32",
        "stop.max_steps=120",
        "checkpoint.every_steps=0",
        "evaluate.every_steps=50",
        "batch.global=16",
        "recovery.max_failures=10",
    ],
);
const CLASSIFIER_JOB: (&str, &[&str]) = (
    "examples/digits/job.toml",
    &[
        "stop.max_steps=60",
        "checkpoint.every_steps=0",
        "evaluate.every_steps=20",
        "recovery.max_failures=10",
    ],
);

fn start_job(
    (job, overrides): (&str, &[&str]),
    folder: &Path,
    extra_overrides: &[&str],
) -> RunningProcess {
    let overrides: Vec<&str> = overrides.iter().chain(extra_overrides).copied().collect();
    RunningProcess::start(&mut submit_local(&repo_path(job), folder, &overrides))
}

/// Runs the job on one rank without failures. Returns the weights digest, and a JSON pair of the
/// metrics and the sample ledger (the record of which samples were used).
fn run_baseline(job: (&str, &[&str])) -> (String, Value) {
    let folder = &*new_scratch_dir();
    let output = start_job(job, folder, &["resources.ranks=1"]).finish().expect_code(0);
    let final_status = output.last_json();
    assert!(final_status["samples"]["epochs_verified"].is_u64(), "{final_status}");
    (weights_digest(&output), json!([final_status["metrics"], final_status["samples"]]))
}

fn is_generation_running(event: &Value, generation: u64) -> bool {
    event["event"] == "status"
        && event["phase"] == "running"
        && event["generation"].as_u64() >= Some(generation)
}

/// Waits until there are `count` ranks, and returns their PIDs.
fn wait_for_rank_pids(parent_process: &RunningProcess, count: usize) -> Vec<Pid> {
    eventually("the ranks", || {
        let ranks = parent_process.ranks();
        (ranks.len() == count).then(|| ranks.into_iter().map(|(_, pid)| pid).collect())
    })
}

#[test]
fn surviving_ranks_keep_running_and_the_weights_are_identical() {
    for job in [TRANSFORMER_JOB, CLASSIFIER_JOB] {
        let (expected_digest, expected_metrics) = run_baseline(job);
        let folder = &*new_scratch_dir();
        let mut job_process = start_job(job, folder, &["resources.ranks=3"]);

        let mut generation = 1;
        let mut step = 3;
        // Kill every rank in turn. Rank 0 is special, because it sends reports and writes
        // checkpoints.
        for victim in [0, 2, 1] {
            job_process.wait_for_step(step);
            let pids_before = wait_for_rank_pids(&job_process, 3);
            kill(pids_before[victim], Signal::SIGKILL).expect("it runs");
            generation += 1;

            let status = job_process
                .wait_for("the next generation", |event| is_generation_running(event, generation));
            assert_eq!(status["generation"], generation, "one for each death: {status}");
            assert_eq!(status["regroups"], generation - 1, "in place: {status}");
            assert_eq!(status["first_cause"]["cause"]["signal"], 9, "{status}");

            let pids_after = wait_for_rank_pids(&job_process, 3);
            let survivor_count = pids_before.iter().filter(|pid| pids_after.contains(pid)).count();
            assert_eq!(survivor_count, 2, "{pids_before:?} became {pids_after:?}");
            step = status["furthest"].as_u64().expect("a step") + 3;
        }

        let output = job_process.finish().expect_code(0);
        let final_status = output.last_json();
        assert_eq!(weights_digest(&output), expected_digest, "{}", job.0);
        let actual_metrics = json!([final_status["metrics"], final_status["samples"]]);
        assert_eq!(actual_metrics, expected_metrics, "metrics and the sample ledger are handed on");
    }
}

#[test]
fn a_job_survives_two_simultaneous_crashes_and_a_third_during_recovery() {
    let (expected_digest, _) = run_baseline(TRANSFORMER_JOB);
    let folder = &*new_scratch_dir();
    let mut job_process = start_job(TRANSFORMER_JOB, folder, &["resources.ranks=4"]);
    job_process.wait_for_step(5);

    let pids_before = wait_for_rank_pids(&job_process, 4);
    kill(pids_before[0], Signal::SIGKILL).expect("it runs");
    kill(pids_before[3], Signal::SIGKILL).expect("it runs");

    // Another rank dies during the recovery.
    job_process.wait_for("the next generation", |event| {
        event["event"] == "status" && event["generation"].as_u64() >= Some(2)
    });
    kill(pids_before[1], Signal::SIGKILL).expect("it runs");

    let output = job_process.finish().expect_code(0);
    let final_status = output.last_json();
    assert_eq!(
        final_status["restarts"], final_status["regroups"],
        "always in place: {final_status}"
    );
    assert_eq!(weights_digest(&output), expected_digest);
}

#[test]
fn a_suspended_rank_is_detected_reported_and_replaced() {
    let (expected_digest, _) = run_baseline(TRANSFORMER_JOB);
    let folder = &*new_scratch_dir();
    let mut job_process = start_job(TRANSFORMER_JOB, folder, &["resources.ranks=2"]);
    job_process.wait_for_step(5);

    let pids_before = wait_for_rank_pids(&job_process, 2);
    kill(pids_before[1], Signal::SIGSTOP).expect("it runs");
    let status =
        job_process.wait_for("the next generation", |event| is_generation_running(event, 2));
    let cause = status["first_cause"]["cause"]["reason"].as_str().unwrap_or_default();
    let expected_cause = format!("its process {} was stopped by a signal", pids_before[1]);
    assert!(cause.contains(&expected_cause), "{status}");
    assert_eq!(status["regroups"], 1, "{status}");

    let output = job_process.finish().expect_code(0);
    assert_eq!(weights_digest(&output), expected_digest);

    // The history shows how long each part took, and why.
    let final_status = output.last_json();
    let goodput = &final_status["goodput"];
    assert!(goodput["steps"].as_u64() >= Some(100), "{goodput}");
    assert!(goodput["useful_ms"].as_u64() > Some(0) && goodput["lost_ms"].as_u64() > Some(0));
    let history = final_status["history"].as_array().expect("a list");
    let mentions_cause =
        |entry: &Value| entry["text"].as_str().is_some_and(|text| text.contains(&expected_cause));
    assert!(history.iter().any(mentions_cause), "{history:#?}");

    // The suspended rank's stack dump is stored with the flight recorder logs.
    let stacks_path = folder.join("store/jobs/rust-lm/flight/g1/r1.stacks.json");
    let dump: Value =
        serde_json::from_slice(&std::fs::read(&stacks_path).expect("kept")).expect("JSON");
    assert_eq!(dump["pid"], pids_before[1].as_raw(), "{dump}");
    // `absent` says why the dump has no stack frames.
    assert!(
        dump["absent"].as_str().is_some_and(|reason| reason.contains(&expected_cause)),
        "{dump}"
    );
    assert_eq!(dump["threads"][0]["state"], "stopped by a signal", "{dump}");
}

#[test]
fn a_drained_rank_hands_its_work_over_and_no_step_is_lost() {
    let folder = &*new_scratch_dir();
    let extra_toml = "[resources]\nranks = 2\n[recovery]\nmax_failures = 0\n";
    let job = write_small_job(folder, extra_toml);
    // There is no checkpoint before the end, so the new rank can only get its state from the other.
    let overrides = ["stop.max_steps=300", "checkpoint.every_steps=0"];
    let expected_digest = train_reference_digest(&job, folder, &overrides);

    let dir = folder.join("cluster");
    let _cluster_process = cluster_up_with_slots(&dir, 1, &["--workers", "3"]);
    wait_for_workers(&dir, 3);
    let mut job_process = submit(&job, &dir, &overrides);
    job_process.wait_for_step(30);

    let initial_status = fetch_job_status(&dir, "small");
    let worker = |rank: usize| initial_status["gang"][rank]["worker"].as_str().expect("a worker");
    let drained_worker = worker(1);
    let remaining_worker = worker(0);
    assert_ne!(drained_worker, remaining_worker, "one slot each: {initial_status}");

    invoke_cli(&dir, &["drain", drained_worker, "--deadline", "1m"]).expect_code(0);
    let status =
        job_process.wait_for("the next generation", |event| is_generation_running(event, 2));
    let gang = status["gang"].as_array().expect("a gang");
    let workers: Vec<&str> =
        gang.iter().filter_map(|placement| placement["worker"].as_str()).collect();
    assert_eq!(workers.len(), 2, "{status}");
    assert!(workers.contains(&remaining_worker) && !workers.contains(&drained_worker), "{status}");
    assert_eq!((&status["regroups"], &status["restarts"]), (&1.into(), &1.into()), "{status}");
    job_process.finish().expect_code(0);

    let status = fetch_job_status(&dir, "small");
    assert_eq!(status["model"]["sha256"], expected_digest.as_str(), "{status}");
    assert_eq!((&status["failures"], &status["first_cause"]), (&0.into(), &Value::Null));
    let goodput = &status["goodput"];
    assert_eq!(goodput["steps_redone"], 0, "{goodput}");
    assert_eq!(goodput["lost_ms"], 0, "{goodput}");
    assert_eq!(goodput["steps"], 300, "each step once: {goodput}");

    let cause = format!("`{drained_worker}` is draining: drained by a user");
    let history = status["history"].as_array().expect("a history");
    let mentions_cause =
        |entry: &Value| entry["text"].as_str().is_some_and(|text| text.contains(&cause));
    assert!(history.iter().any(mentions_cause), "{history:#?}");
    let text = invoke_cli(&dir, &["job", "small"]).stdout;
    assert!(text.contains(&cause), "{text}");
    assert!(text.contains("300 steps, 0 of them computed again"), "{text}");
}

#[test]
fn an_elastic_gang_shrinks_at_once_and_grows_again() {
    // Two ranks keep training while the third restarts. Use enough steps for it to rejoin before
    // they finish.
    let overrides = [TRANSFORMER_JOB.1, &["stop.max_steps=300"]].concat();
    let job = (TRANSFORMER_JOB.0, &overrides[..]);
    let (expected_digest, _) = run_baseline(job);
    let folder = &*new_scratch_dir();
    let elastic_ranks = ["resources.ranks={ min = 1, max = 3 }"];
    let mut job_process = start_job(job, folder, &elastic_ranks);
    job_process.wait_for_step(5);

    let pids_before = wait_for_rank_pids(&job_process, 3);
    kill(pids_before[1], Signal::SIGKILL).expect("it runs");
    let status = job_process.wait_for("fewer ranks", |event| is_generation_running(event, 2));
    assert_eq!(status["gang"].as_array().map(Vec::len), Some(2), "{status}");

    let status = job_process.wait_for("three again", |event| {
        is_generation_running(event, 3) && event["gang"].as_array().map(Vec::len) == Some(3)
    });
    assert_eq!(status["failures"], 0, "adding a rank is not a failure: {status}");

    let output = job_process.finish().expect_code(0);
    assert_eq!(weights_digest(&output), expected_digest);
}

#[test]
fn repeated_failures_without_progress_fail_the_job() {
    let folder = &*new_scratch_dir();
    let overrides = ["resources.ranks=2", "recovery.max_failures=2", "stop.max_steps=100000"];
    let mut job_process = start_job(TRANSFORMER_JOB, folder, &overrides);
    job_process.wait_for_step(5);

    // Kill each replacement rank before it can complete a step.
    let mut generation = 1;
    let mut killed_pids = Vec::new();
    loop {
        let victim = eventually("a new rank", || {
            let ranks = job_process.ranks();
            ranks.iter().map(|(_, pid)| *pid).rfind(|pid| !killed_pids.contains(pid))
        });
        // Choosing the last rank leaves rank 0 running, so that it keeps the training state.
        kill(victim, Signal::SIGKILL).expect("it runs");
        killed_pids.push(victim);
        generation += 1;

        let status = job_process.wait_for("the next state", |event| {
            event["event"] == "status"
                && (event["phase"] == "failed" || event["generation"].as_u64() >= Some(generation))
        });
        if status["phase"] == "failed" {
            let reason = status["reason"].as_str().unwrap_or_default();
            assert!(reason.contains("3 failures without progress beyond step "), "{reason}");
            assert!(reason.contains("killed by signal 9"), "{reason}");
            break;
        }
        assert!(generation < 50, "{status}");
    }

    let output = job_process.finish();
    assert_ne!(output.code, 0, "{output:?}");
}

#[test]
fn the_logs_include_the_output_of_a_promoted_spare() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let cluster_process = cluster_up_with_slots(&dir, 3, &["--workers", "1"]);
    let extra_toml = "[resources]\nranks = 2\n[recovery]\nspares = 1\n";
    let mut job_process =
        submit(&write_small_job(folder, extra_toml), &dir, &["stop.max_steps=400"]);

    let mut step = 5;
    let mut original_pids: Vec<Pid> = Vec::new();
    // A spare is a standby process that replaces a lost rank. Kill the original ranks one by one,
    // until the first spare is the rank that reports the steps.
    for generation in [2, 3] {
        job_process.wait_for_step(step);
        let ranks = wait_for_rank_pids(&cluster_process, 3);
        if original_pids.is_empty() {
            original_pids = ranks[..2].to_vec();
        }
        kill(original_pids.remove(0), Signal::SIGKILL).expect("it runs");
        let status =
            job_process.wait_for("the next", |event| is_generation_running(event, generation));
        step = status["furthest"].as_u64().expect("a step") + 3;
    }
    job_process.finish().expect_code(0);

    let logs = invoke_cli_json(&dir, &["logs", "small"]).expect_code(0);
    let lines = logs.stdout.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let spare_lines = lines.filter(|line| line["rank"].as_u64() >= Some(2));
    let messages: Vec<String> =
        spare_lines.map(|line| line["text"].as_str().unwrap_or_default().to_owned()).collect();
    assert!(messages.iter().any(|text| text.starts_with("step 400/400 loss")), "{}", logs.stdout);
}

#[test]
fn invalid_rank_bounds_are_rejected() {
    for (setting, expected_error) in [
        ("resources.ranks={ min = 3, max = 2 }", "resources.ranks.min = 3 is more than"),
        ("resources.ranks={ min = 1, max = 9 }", "resources.ranks = 9 is too high for batch.lanes"),
        ("resources.ranks={ min = 0, max = 2 }", "expected a number of ranks of at least 1"),
        ("resources.ranks=-1", "expected a number of ranks of at least 1"),
    ] {
        let folder = &*new_scratch_dir();
        let job = repo_path(TRANSFORMER_JOB.0);
        let output = run(&mut submit_local(&job, folder, &[setting])).expect_code(2);
        assert!(output.stderr.contains(expected_error), "{setting}: {}", output.stderr);
    }
}

#[test]
fn a_job_falls_back_from_corrupt_checkpoints_to_an_older_one() {
    let folder = &*new_scratch_dir();
    let overrides = ["checkpoint.every_steps=20", "checkpoint.keep=3", "stop.max_steps=200"];
    let job = write_small_job(folder, "");
    let expected_digest = train_reference_digest(&job, folder, &overrides);

    let dir = folder.join("run");
    let mut job_process = RunningProcess::start(&mut submit_local(&job, &dir, &overrides));
    job_process.wait_for_checkpoint(60);
    job_process.kill_all();

    let checkpoints_dir = dir.join("store/jobs/small/checkpoints");
    let mut checkpoints: Vec<PathBuf> = std::fs::read_dir(&checkpoints_dir)
        .expect("checkpoints")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.join("manifest.json").exists())
        .collect();
    checkpoints.sort();

    // Corrupt the latest checkpoint, and delete a shard of the previous one.
    let [.., previous_checkpoint, latest_checkpoint] = &checkpoints[..] else {
        panic!("two checkpoints: {checkpoints:?}")
    };
    let find_shard = |path: &Path| {
        let files = std::fs::read_dir(path).expect("files");
        let mut files = files.map(|entry| entry.expect("an entry").path());
        files
            .find(|path| path.extension().is_some_and(|extension| extension == "safetensors"))
            .expect("a shard")
    };
    flip_a_byte(&find_shard(latest_checkpoint));
    std::fs::remove_file(find_shard(previous_checkpoint)).expect("removed");

    let _cluster_process = cluster_up_with_slots(&dir, 1, &[]);
    let final_status = eventually("the job has ended", || {
        let status = fetch_job_status(&dir, "small");
        ["succeeded", "failed"].contains(&status["phase"].as_str()?).then_some(status)
    });

    let history = final_status["history"].to_string();
    assert_eq!(history.matches("falling back to the checkpoint at step").count(), 2, "{history}");
    assert!(history.contains("is damaged") && history.contains("is not in"), "{history}");
    assert_eq!(final_status["model"]["sha256"], expected_digest, "{final_status}");
}

#[test]
fn a_paused_coordinator_does_not_expire_its_workers() {
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "[resources]\nranks = 2\n[recovery]\nmax_failures = 0\n");
    let overrides = ["stop.max_steps=1000", "checkpoint.every_steps=0"];
    roles::create_certificates(folder);
    let ports = free_ports(1);
    let config = roles::write_config(folder, "n1", 1, ("127.0.0.1", &ports), "");
    set_lease(&config, SHORT_LEASE);
    let coordinator = roles::start_coordinator(&config);
    let _workers = ["w1", "w2"].map(|name| roles::start_worker(folder, name, 1, &ports));
    wait_for_workers(&config, 2);

    let mut job_process = submit(&job, &config, &overrides);
    job_process.wait_for_step(30);

    coordinator.signal(Signal::SIGSTOP);
    // The pause must be longer than a worker lease.
    std::thread::sleep(Duration::from_secs(4));
    coordinator.signal(Signal::SIGCONT);

    let job = fetch_job_status(&config, "small");
    assert_eq!(job["phase"], "running", "it must neither have ended nor restarted: {job}");
    job_process.finish().expect_code(0);
    let job = fetch_job_status(&config, "small");
    assert_eq!((&job["restarts"], &job["failures"]), (&0.into(), &0.into()), "{job}");
}
