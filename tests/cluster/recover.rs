//! Tests `cluster run --recover` with unmodified Hugging Face Trainer and Lightning programs, which
//! are in `recover/programs.py`.

use std::process::Command;

use crate::common::{
    self, cluster_up_with_slots, eventually, new_scratch_dir, repo_path, spawn_cli,
};

fn test_python() -> Option<String> {
    let python = std::env::var("COHORT_TEST_PYTHON").ok();
    if python.is_none() {
        eprintln!("SKIPPED: Trainer and Lightning: COHORT_TEST_PYTHON is not set");
    }
    python
}

fn script_path(name: &str) -> String {
    repo_path("tests/cluster/recover").join(name).display().to_string()
}

/// Runs a file of cases through `cluster run --recover`, which installs the recovery hooks.
fn run_recovery_cases(file: &str, library: &str, expected_output: &str) {
    let Some(python) = test_python() else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let cluster_process = cluster_up_with_slots(&dir, 1, &[]);

    let script = script_path(file);
    let results_dir = folder.display().to_string();
    let run_args = ["run", "--recover", "--cold", "--env", "OMP_NUM_THREADS=1", "--", &python];
    let job_output =
        common::invoke_cli(&dir, &[&run_args[..], &[&script, &results_dir, library]].concat());
    assert!(job_output.expect_code(0).stdout.contains(expected_output));
    cluster_process.stop();
}

#[test]
fn interrupted_trainer_runs_match_the_baseline() {
    run_recovery_cases("cases.py", "trainer", "passed: early_stopping_keeps_its_count");
}

#[test]
fn interrupted_lightning_runs_match_the_baseline() {
    run_recovery_cases("cases.py", "lightning", "passed: early_stopping_keeps_its_count");
}

#[test]
fn trainer_keeps_or_names_the_state_of_the_script() {
    run_recovery_cases("state_cases.py", "trainer", "all cases passed");
}

#[test]
fn trainer_survives_notices_with_shards_hangs_and_late_collectives() {
    run_recovery_cases("distributed_cases.py", "trainer", "all cases passed");
}

#[test]
fn lightning_keeps_or_names_the_state_of_the_script() {
    run_recovery_cases("state_cases.py", "lightning", "all cases passed");
}

#[test]
fn lightning_survives_notices_with_shards_hangs_and_late_collectives() {
    run_recovery_cases("distributed_cases.py", "lightning", "all cases passed");
}

#[test]
fn after_a_hang_and_a_drain_training_continues_on_a_size_that_fits() {
    let Some(python) = test_python() else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let cluster_process = cluster_up_with_slots(&dir, 1, &["--workers", "3"]);

    let mut scenario = Command::new(&python);
    scenario.arg(script_path("elastic.py")).arg(env!("CARGO_BIN_EXE_cluster")).arg(folder);
    let status = scenario.env("COHORT_DIR", &dir).status().expect("Python starts");
    assert!(status.success(), "{status}");
    cluster_process.stop();
}

#[test]
fn with_two_hosts_training_survives_kills_and_a_stop_and_continues_on_one() {
    let Some(python) = test_python() else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let cluster_process = cluster_up_with_slots(&dir, 1, &["--workers", "2"]);

    let script = script_path("programs.py");
    let results_dir = folder.join("results").display().to_string();
    // For each library, maps a forward pass to [rank, fault to inject].
    let faults = r#"{"trainer": {"forward 2": [0, "kill"]},
        "lightning": {"forward 3": [1, "kill"], "forward 8": [0, "stop"]}}"#;
    let run_args = ["run", "--name", "a", "--recover", "--ranks", "1..2", "--", &python];
    let mut job_process =
        spawn_cli(&dir, &[&run_args[..], &[&script, &results_dir, faults]].concat());
    eventually("both kills are survived", || {
        (folder.join("results/lightning/forward 8").exists() || !job_process.is_running())
            .then_some(())
    });

    common::invoke_cli(&dir, &["stop", "a"]).expect_code(0);
    let stopped_run = job_process.finish();
    let output = format!("{}{}", stopped_run.stdout, stopped_run.stderr);
    assert!(stopped_run.code != 0 && !output.contains("Traceback"), "{output}");
    assert!(output.contains("--recover: saved step 2 after"), "{output}");

    common::invoke_cli(&dir, &["drain", "w2"]).expect_code(0);
    let resumed_run = common::invoke_cli(&dir, &["resume", "a", "--attach"]).expect_code(0);
    let expected_message =
        "keeps the global batch of 4 on 1 process: gradient accumulation is 2 instead of 1";
    assert!(
        format!("{}{}", resumed_run.stdout, resumed_run.stderr).contains(expected_message),
        "{resumed_run:?}"
    );

    cluster_process.stop();
    common::run(Command::new(&python).args([&script, &results_dir])).expect_code(0);
}

#[test]
fn recover_warns_when_the_program_has_no_trainer() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let cluster_process = cluster_up_with_slots(&dir, 2, &[]);

    let subprocess_script = "import subprocess, sys; subprocess.run([sys.executable, '-c', ''])";
    let run_args = ["run", "--recover", "--ranks", "2", "--", "python3", "-c", subprocess_script];
    let job_output = common::invoke_cli(&dir, &run_args).expect_code(0);
    let output = format!("{}{}", job_output.stdout, job_output.stderr);
    assert_eq!(output.matches("--recover has no effect").count(), 1, "{output}");
    cluster_process.stop();
}
