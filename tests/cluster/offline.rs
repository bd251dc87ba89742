//! Tests that Cohort contacts no external host unless configured to. The scripts run in a
//! loopback-only network namespace, and count the attempts to connect elsewhere.

use std::process::Command;

use crate::common::host::lacks_user_namespaces;
use crate::common::{CommandOutput, new_scratch_dir, repo_path, run};
use crate::sagemaker::find_python;

/// Runs a script with the `cluster` binary and `arguments`. Returns `None` if the host does not
/// allow user namespaces.
fn run_isolated(script: &str, arguments: &[&str]) -> Option<CommandOutput> {
    if lacks_user_namespaces() {
        return None;
    }

    let mut command = Command::new("python3");
    command.arg("-B").arg(repo_path(script)).arg(env!("CARGO_BIN_EXE_cluster"));
    Some(run(command.args(arguments)).expect_code(0))
}

/// Runs a test case of `offline.py`, which makes its own assertions.
fn run_offline_case(case: &[&str]) {
    let folder = new_scratch_dir();
    run_isolated("tests/cluster/offline.py", &[&[folder.to_str().expect("UTF-8")], case].concat());
}

#[test]
fn an_offline_cluster_rejects_unconfigured_hosts() {
    run_offline_case(&["refusals"]);
}

#[test]
fn a_command_warns_about_unknown_and_misspelled_buckets() {
    run_offline_case(&["notices"]);
}

#[test]
fn no_sdk_version_contacts_aws_for_the_role_or_telemetry() {
    for variable in ["COHORT_TEST_SAGEMAKER", "COHORT_TEST_SAGEMAKER3"] {
        let Some(python) = find_python(variable) else { return };
        run_offline_case(&["sdk", python.to_str().expect("UTF-8")]);
    }
}

#[test]
fn the_examples_run_with_only_loopback_and_a_folder_of_packages() {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }
    let Some(output) = run_isolated("benches/compatibility/offline.py", &[]) else { return };
    assert!(output.stdout.contains("\nchurn: 0."), "{output:?}");
    assert!(output.stdout.ends_with("attempts to reach another address: 0"), "{output:?}");
}
