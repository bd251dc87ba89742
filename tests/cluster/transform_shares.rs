//! Tests that the instances of a transform fetch only their shares, and write the same output as
//! one instance. `transform_shares.py` has the scenarios and their assertions.

use std::process::Command;

use crate::common::{binary_under_test, new_scratch_dir, repo_path, run};
use crate::sagemaker::find_python;

fn run_scenario(scenario: &str) {
    let Some(python) = find_python("COHORT_TEST_TABLES") else { return };
    let folder = new_scratch_dir();
    let mut command = Command::new(python);
    command.arg(repo_path("tests/cluster/transform_shares.py"));
    run(command.arg(binary_under_test()).arg(&*folder).arg(scenario)).expect_code(0);
}

#[test]
fn four_hosts_fetch_the_input_about_once() {
    run_scenario("fetched_bytes");
}

#[test]
fn awkward_files_give_the_output_of_one_instance() {
    run_scenario("awkward_files");
}

#[test]
fn errors_name_the_true_line_and_a_resume_skips_saved_pieces() {
    run_scenario("errors_and_resume");
}
