//! Tests data that come from other systems: Delta and Iceberg tables, Athena and Kinesis.
//! `data_sources.py` has the scenarios and their assertions.

use std::process::Command;

use crate::common::{binary_under_test, new_scratch_dir, repo_path, run};
use crate::sagemaker::find_python;
use crate::streaming::can_mount_fuse;

fn run_scenario(scenario: &str) {
    let Some(python) = find_python("COHORT_TEST_SOURCES") else { return };
    let folder = new_scratch_dir();

    let mut command = Command::new(python);
    command.arg(repo_path("tests/cluster/data_sources.py"));
    run(command.arg(binary_under_test()).arg(&*folder).arg(scenario)).expect_code(0);
}

#[test]
fn a_flow_joins_delta_iceberg_and_athena() {
    run_scenario("flow");
}

#[test]
fn a_stream_consumer_that_is_killed_ten_times_loses_no_event() {
    run_scenario("killed_consumer");
}

#[test]
fn a_stream_consumer_continues_its_predecessor_under_strict_roles() {
    run_scenario("continued_consumer");
}

#[test]
fn offline_queries_fetch_only_the_files_of_their_times() {
    if !can_mount_fuse() {
        return eprintln!("SKIPPED: this test needs root and /dev/fuse");
    }
    run_scenario("offline_store");
}
