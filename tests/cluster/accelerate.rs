//! Tests `cohort.torch.resume` for Accelerate loops. The cases are in `accelerate_loops/`.

use std::process::Command;

use crate::common::{cluster_up_with_slots, new_scratch_dir, repo_path};
use crate::sagemaker::find_python;

fn run_scenario(name: &str) {
    let Some(python) = find_python("COHORT_TEST_PYTHON") else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let cluster_process = cluster_up_with_slots(&dir, 1, &["--workers", "2"]);

    let mut scenario = Command::new(python);
    scenario.arg(repo_path("tests/cluster/accelerate_loops/scenarios.py"));
    scenario.args([env!("CARGO_BIN_EXE_cluster"), name]);
    let status = scenario.current_dir(folder).env("COHORT_DIR", &dir).status().expect("it starts");
    assert!(status.success(), "{status}");
    cluster_process.stop();
}

#[test]
fn a_loop_resumed_at_any_step_equals_an_undisturbed_one() {
    run_scenario("every_step");
}

#[test]
fn a_loop_survives_a_kill_and_loses_no_step_at_a_stop() {
    run_scenario("kill_and_stop");
}
