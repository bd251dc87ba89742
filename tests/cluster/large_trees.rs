//! Tests XGBoost and LightGBM on partitioned tables. `large_trees.py` has the scenarios and their
//! assertions.

use std::fs::File;
use std::process::Command;

use crate::common::{binary_under_test, new_scratch_dir, repo_path, run};
use crate::sagemaker::find_python;

fn run_scenario(scenario: &str) {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let Some(tables_python) = find_python("COHORT_TEST_TABLES") else { return };
    let folder = new_scratch_dir();

    let mut command = Command::new(python);
    command.arg(repo_path("tests/cluster/large_trees.py")).arg(binary_under_test());
    run(command.arg(&*folder).arg(scenario).arg(tables_python)).expect_code(0);
}

#[test]
fn partitioning_does_not_change_the_model() {
    run_scenario("same_models");
}

#[test]
fn sagemaker_jobs_partition_their_tables_and_resume_from_checkpoints() {
    run_scenario("sagemaker_jobs");
}

#[test]
fn each_host_fetches_only_its_share_of_a_large_table() {
    let can_mount = run(Command::new("unshare").args(["--mount", "true"])).code == 0;
    if !can_mount || File::open("/dev/fuse").is_err() {
        return eprintln!("SKIPPED: this test needs root and /dev/fuse");
    }
    run_scenario("fetched_bytes");
}
