//! Tests commands on Spark and Ray, and the flows and joins that Spark splits among hosts.
//! `data_engines.py` and `spark_processing.py` have the scenarios and their assertions.

use std::fs::File;
use std::process::Command;

use crate::common::{binary_under_test, new_scratch_dir, repo_path, run};
use crate::sagemaker::find_python;

/// Runs a scenario in its own mount namespace, with the Python that `variable` names.
fn run_script(variable: &str, script: &str, scenario: &str) {
    let Some(python) = find_python(variable) else { return };
    let can_mount = run(Command::new("unshare").args(["--mount", "true"])).code == 0;
    if !can_mount || File::open("/dev/fuse").is_err() {
        return eprintln!("SKIPPED: this test needs root and /dev/fuse");
    }

    let folder = new_scratch_dir();
    let mut command = Command::new("unshare");
    command.arg("--mount").arg(python).arg(repo_path("tests/cluster").join(script));
    run(command.arg(binary_under_test()).arg(&*folder).arg(scenario)).expect_code(0);
}

fn run_scenario(scenario: &str) {
    run_script("COHORT_TEST_ENGINES", "data_engines.py", scenario);
}

#[test]
fn spark_s_word_count_example_runs_offline() {
    run_scenario("spark_example");
}

#[test]
fn ray_s_tuning_example_runs_offline() {
    run_scenario("ray_example");
}

#[test]
fn spark_survives_a_lost_host_and_contacts_no_other() {
    run_scenario("spark");
}

#[test]
fn ray_survives_a_lost_host_and_contacts_no_other() {
    run_scenario("ray_engine");
}

#[test]
fn missing_java_or_memory_ends_with_one_clear_line() {
    run_scenario("bad_settings");
}

#[test]
fn a_failing_task_ends_with_one_clear_line() {
    run_scenario("failing_task");
}

#[test]
fn output_on_an_unshared_disk_ends_with_one_clear_line() {
    run_scenario("unshared_output");
}

#[test]
fn a_full_disk_ends_with_one_clear_line() {
    run_scenario("full_disk");
}

#[test]
fn another_project_cannot_submit_work_or_read_the_pages() {
    run_scenario("outsiders");
}

#[test]
fn a_flow_on_three_hosts_writes_the_same_files_despite_a_killed_executor() {
    run_scenario("partitioned_flow");
}

#[test]
fn a_point_in_time_join_on_two_hosts_writes_the_same_rows() {
    run_scenario("partitioned_join");
}

#[test]
fn the_sdk_s_spark_processors_run_as_jobs_and_as_a_pipeline_step() {
    run_script("COHORT_TEST_SAGEMAKER", "spark_processing.py", "processors");
}
