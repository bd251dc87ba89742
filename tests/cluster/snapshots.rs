//! Tests sharded PyTorch loops at notices and after lost workers. The scenarios are in `snapshots/`.

use std::process::Command;

use crate::common::{new_scratch_dir, repo_path, run};

fn run_scenario(name: &str) {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: sharded PyTorch: COHORT_TEST_PYTHON is not set");
    };

    let folder = &*new_scratch_dir();
    let mut command = Command::new(python);
    command.arg(repo_path("tests/cluster/snapshots/scenarios.py"));
    command.args([env!("CARGO_BIN_EXE_cluster"), name]);
    run(command.current_dir(folder)).expect_code(0);
}

#[test]
fn fsdp_loses_no_step_at_a_notice_or_a_stop() {
    run_scenario("fsdp_notice");
}

#[test]
fn hsdp_under_torchrun_loses_no_step_at_a_notice() {
    run_scenario("hsdp_notice");
}

#[test]
fn tensor_parallelism_with_dcp_loses_no_step_at_a_notice() {
    run_scenario("tensor_parallel_notice");
}

#[test]
fn a_killed_worker_is_restored_over_tls_without_the_store() {
    run_scenario("killed_worker");
}

#[test]
fn the_store_is_used_if_a_shard_is_in_no_workers_memory() {
    run_scenario("incomplete_snapshot");
}

#[test]
fn a_resume_warns_about_a_snapshot_that_was_not_uploaded() {
    run_scenario("stop_during_restart");
}

#[test]
fn unusual_state_resumes_exactly() {
    run_scenario("unusual_state");
}
