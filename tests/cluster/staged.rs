//! Tests staged checkpoints: a user script writes its checkpoint to shared memory, and the worker
//! uploads it. The scripts are in the `staged` folder.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::common::moto::{self, MockS3Server};
use crate::common::{
    CommandOutput, cluster_up_with_config, cluster_up_with_slots, eventually, fetch_job_status,
    free_ports, invoke_cli, invoke_cli_json, invoke_cli_ok, new_scratch_dir, repo_path, roles,
    wait_for_workers,
};
use crate::teams::login;

const PLAIN_PYTHON_SCRIPT: &str = include_str!("staged/plain.py");

/// Runs `argv` in the background. The job's name is the literal word `it`, which all helpers in
/// this file assume.
fn run_detached(cluster_path: &Path, options: &str, argv: &[&str]) {
    let line = format!("run -d --name it -e OMP_NUM_THREADS=1 {options} --");
    invoke_cli(cluster_path, &[&Vec::from_iter(line.split_whitespace()), argv].concat())
        .expect_code(0);
}

fn script_path(name: &str) -> String {
    repo_path(&format!("tests/cluster/staged/{name}.py")).display().to_string()
}

/// Waits until `text` appears at least `min_count` times in the log, and returns the log. Panics if
/// the job fails.
fn wait_for_log(cluster_path: &Path, text: &str, min_count: usize) -> String {
    eventually(text, || {
        let has_failed = fetch_job_status(cluster_path, "it")["phase"] == "failed";
        let CommandOutput { stdout, stderr, .. } = invoke_cli_ok(cluster_path, "logs it");
        let log = stdout + &stderr;
        assert!(!has_failed, "{log}");
        (log.matches(text).count() >= min_count).then_some(log)
    })
}

fn wait_for_phase(cluster_path: &Path, phase: &str) {
    eventually(phase, || {
        let status = fetch_job_status(cluster_path, "it");
        assert_ne!(
            status["phase"],
            "failed",
            "{status}\n{}",
            invoke_cli_ok(cluster_path, "logs it").stdout
        );
        (status["phase"] == phase).then_some(())
    });
}

/// Waits until the job has checkpoints for exactly these steps.
fn wait_for_checkpoints(cluster_path: &Path, steps: &[u64]) {
    let parse_step =
        |line: &str| serde_json::from_str::<Value>(line).ok()?["fact"]["step"].as_u64();
    eventually(&format!("the checkpoints {steps:?}"), || {
        // This call does not wait. It only panics early if the job has failed.
        wait_for_log(cluster_path, "", 0);
        let recorded_steps: Vec<u64> = invoke_cli_ok(cluster_path, "--json checkpoints it")
            .stdout
            .lines()
            .filter_map(parse_step)
            .collect();
        (recorded_steps == steps).then_some(())
    });
}

#[test]
fn two_workers_upload_shards_to_an_encrypted_bucket_with_access_control() {
    let Some(server) = MockS3Server::start() else { return };
    let folder = &*new_scratch_dir();
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("opened");
    server.create_bucket("staged");
    let config = moto::write_s3_config(folder, &server.address, "staged");
    let dir = folder.join("c");
    fs::write(folder.join("key"), "5a".repeat(32)).expect("written");
    let encryption_config = format!("[store.encryption]\nkey_file = '{}/key'\n", folder.display());
    fs::write(&config, fs::read_to_string(&config).expect("read") + &encryption_config)
        .expect("written");
    let config = config.to_str().expect("UTF-8");
    let _cluster = cluster_up_with_slots(&dir, 1, &["--workers", "2", "--config", config]);

    invoke_cli_ok(&dir, "user add ada --administrator");
    invoke_cli_ok(&dir, "project add vision");
    let [ann, eve] = ["ann", "eve"].map(|name| folder.join(name));
    for (name, role, home) in [("ann", " --role vision=member", &ann), ("eve", "", &eve)] {
        invoke_cli_ok(&dir, &format!("user add {name}{role} --without-roles"));
        let key = invoke_cli_ok(&dir, &format!("--json key create --user {name}")).last_json();
        login(&dir, home, &key["key"]).expect_code(0);
    }
    invoke_cli_ok(&dir, "roles on --strict=false");

    let options = "--project vision --ranks 2 --keep 1 --keep-best x:min";
    run_detached(&dir, options, &["python3", "-c", PLAIN_PYTHON_SCRIPT, "shards"]);
    wait_for_log(&dir, "all are saved", 2);
    wait_for_log(&dir, "step 2 is not saved, because step 3 already has a checkpoint", 1);
    invoke_cli_ok(&dir, "stop it");
    wait_for_phase(&dir, "stopped");

    wait_for_checkpoints(&ann, &[1, 3]);
    invoke_cli_json(&eve, &["checkpoints", "it"]).expect_code(6);
    let verify_output = invoke_cli_ok(&dir, "checkpoint verify it").stdout;
    assert_eq!(verify_output.matches("ok (2 shards, 1 tensor").count(), 2, "{verify_output}");
    let diff_output = invoke_cli_ok(&dir, "checkpoint diff it").stdout;
    assert!(diff_output.contains("524288 of 524288 elements"), "{diff_output}");

    invoke_cli_ok(&dir, &format!("checkpoint export it -o {}/weights", folder.display()));
    let weights = fs::read(folder.join("weights")).expect("exported");
    assert!(weights.ends_with(&[[30; 1 << 18], [31; 1 << 18]].concat()));

    invoke_cli_ok(&dir, "resume it");
    wait_for_log(&dir, "loaded step 3", 2);
    wait_for_phase(&dir, "succeeded");
}

#[test]
fn preempted_worker_uploads_the_staged_checkpoint_before_exiting() {
    let folder = &*new_scratch_dir();
    let ports = free_ports(1);
    roles::create_certificates(folder);
    let config = roles::write_config(folder, "c1", 1, ("127.0.0.1", &ports), "");
    let _coordinator = roles::start_coordinator(&config);
    let mut spot_worker = roles::start_worker(folder, "spot", 1, &ports);
    wait_for_workers(&config, 1);
    run_detached(&config, "", &["python3", "-c", PLAIN_PYTHON_SCRIPT, "notice"]);
    wait_for_log(&config, "ready", 1);

    // A file in place of the checkpoint directory makes uploads fail until the script has exited.
    let blocking_file = folder.join("store/jobs/it/checkpoints");
    fs::create_dir_all(folder.join("store/jobs/it")).expect("created");
    fs::write(&blocking_file, "").expect("written");

    let _other_worker = roles::start_worker(folder, "other", 1, &ports);
    spot_worker.signal(Signal::SIGTERM);
    eventually("the end of the program", || spot_worker.tasks().is_empty().then_some(()));
    assert!(spot_worker.is_running());

    fs::remove_file(blocking_file).expect("removed");
    spot_worker.finish().expect_code(0);
    wait_for_log(&config, "loaded step 7", 1);
}

#[test]
fn lost_checkpoint_of_a_crashed_process_is_reported() {
    let folder = &*new_scratch_dir();
    let (_cluster, dir) = cluster_up_with_config(folder, "[store]\npatience = '3s'\n", 1);
    let blocking_file = dir.join("store/jobs/it/checkpoints/000000000002-g1");
    run_detached(
        &dir,
        "--retries 0",
        &["python3", "-c", PLAIN_PYTHON_SCRIPT, "lost", blocking_file.to_str().expect("UTF-8")],
    );

    let final_status = eventually("the failure", || {
        Some(fetch_job_status(&dir, "it")).filter(|status| status["phase"] == "failed")
    });
    let expected_warning = "the checkpoint of step 2 is not saved: ";
    assert!(
        final_status["warning"].as_str().is_some_and(|it| it.starts_with(expected_warning)),
        "{final_status}"
    );
    assert_eq!(final_status["checkpoint"]["step"], 1);

    let CommandOutput { stdout, stderr, .. } = invoke_cli_ok(&dir, "logs it");
    let log = stdout + &stderr;
    assert!(
        log.contains(expected_warning) && log.contains("because 256 are already open"),
        "{log}"
    );
}

#[test]
fn pytorch_checkpoints_survive_store_failures_crashes_and_corruption() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: checkpoints of PyTorch: COHORT_TEST_PYTHON is not set");
    };

    let folder = &*new_scratch_dir();
    let (_cluster, dir) = cluster_up_with_config(folder, "[worker]\n", 1);
    let checkpoints_dir = dir.join("store/jobs/it/checkpoints");
    let crash_trigger = folder.join("crash");
    let paths = [&checkpoints_dir, &crash_trigger].map(|path| path.to_str().expect("UTF-8"));

    run_detached(&dir, "--memory 2GiB", &[&python, &script_path("whole"), paths[0], paths[1]]);
    wait_for_log(&dir, "cannot store the checkpoint of step 1, retrying: ", 1);
    fs::write(&crash_trigger, "").expect("written");
    eventually("the crash", || (fetch_job_status(&dir, "it")["phase"] != "running").then_some(()));
    fs::remove_file(&checkpoints_dir).expect("removed");

    wait_for_phase(&dir, "succeeded");
    let log = wait_for_log(&dir, "loaded step 15", 1);
    for line in [
        "loaded step 2",
        "the checkpoint of step 5 is damaged",
        "loaded step 4",
        "refused: a checkpoint needs 4.03 GiB of shared memory, but only 1.",
        "free within the memory limit of 2.0 GiB; raise --memory",
        "but this process's files are limited to 1.0 MiB; raise `ulimit -f`",
        "cannot save `sparse`: found a tensor with layout torch.sparse_coo",
    ] {
        assert!(log.contains(line), "{line}: {log}");
    }

    assert!(invoke_cli_ok(&dir, "checkpoint verify it --step 6").stdout.contains("step 6: ok"));
    let diff_output = invoke_cli_ok(&dir, "checkpoint diff it --from 4").stdout;
    for dtype in ["float8_e4m3fn ", "float8_e5m2fnuz ", "complex128 ", "int8 "] {
        let line = diff_output.lines().find(|line| line.contains(dtype)).unwrap_or_default();
        assert!(line.ends_with("2.000e0") || line.ends_with("4.000e0"), "{diff_output}");
    }
}

#[test]
fn pytorch_fsdp_resumes_with_a_different_world_size() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: checkpoints of FSDP2: COHORT_TEST_PYTHON is not set");
    };

    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let external_dir = folder.join("outside");
    let _cluster = cluster_up_with_slots(&dir, 1, &["--workers", "3"]);
    wait_for_workers(&dir, 3);
    invoke_cli_ok(&dir, "drain w3");

    run_detached(
        &dir,
        "--ranks 1..3",
        &[&python, &script_path("sharded"), external_dir.to_str().expect("UTF-8")],
    );
    for (steps, drain_commands) in
        [(&[2][..], &["undrain w3"][..]), (&[2, 4], &["drain w1", "drain w2"])]
    {
        wait_for_checkpoints(&dir, steps);
        invoke_cli_ok(&dir, "stop it");
        wait_for_phase(&dir, "stopped");
        drain_commands.iter().for_each(|command| drop(invoke_cli_ok(&dir, command)));
        invoke_cli_ok(&dir, "resume it");
    }

    wait_for_phase(&dir, "succeeded");
    let log = wait_for_log(&dir, "identical weights after [2, 3, 1] ranks", 1);
    for line in [
        "error: the ranks are saving the steps [0, 1], expected the same step on all ranks",
        "found a tensor with layout torch.sparse_coo",
        "step 6 is not saved again",
        "error: the checkpoint is from a different model: `model.0.bias` has the shape [7] in the checkpoint and [8] in the script",
        "a different model: it has no `model.9.bias`; restore the script",
        "because the state lacks them: `model.0.weight`, 3 in all",
    ] {
        assert!(log.contains(line), "{line}: {log}");
    }
    assert_eq!((log.matches("lacks them").count(), log.contains("Traceback")), (1, false), "{log}");

    let key =
        fetch_job_status(&dir, "it")["checkpoint"]["manifest_key"].as_str().map(str::to_owned);
    let files = fs::read_dir(dir.join("store").join(key.expect("a key")).with_file_name(""));
    assert_eq!(files.expect("listed").count(), 2, "one shard and the manifest");
    wait_for_checkpoints(&dir, &[2, 4, 6]);
    assert!(invoke_cli_ok(&dir, "checkpoint verify it").stdout.contains("step 4: ok (3 shards"));
}
