//! Cohort calls no outside host unasked. The scripts run in a network that has only loopback, and count the attempts to leave it.

use std::process::Command;

use crate::common::{Finished, repository, run, scratch};
use crate::sagemaker::python;

/// Runs a script with the program and these arguments. `None`: the host allows no network of its own.
fn isolated(script: &str, arguments: &[&str]) -> Option<Finished> {
    let mut command = Command::new("python3");
    command.arg("-B").arg(repository(script)).arg(env!("CARGO_BIN_EXE_cluster"));
    let ended = run(command.args(arguments));
    if ended.stderr.starts_with("unshare: ") {
        eprintln!("SKIPPED: a network with only loopback: {}", ended.stderr);
        return None;
    }
    Some(ended.expect_code(0))
}

/// Runs a case of `offline.py`, which checks the answers itself.
fn check(case: &[&str]) {
    let folder = scratch();
    isolated("tests/cluster/offline.py", &[&[folder.to_str().expect("UTF-8")], case].concat());
}

#[test]
fn an_offline_cluster_refuses_hosts_that_nobody_has_named() {
    check(&["refusals"]);
}

#[test]
fn a_command_tells_of_an_unknown_bucket_and_of_a_near_miss() {
    check(&["notices"]);
}

#[test]
fn no_version_of_the_sdk_asks_aws_for_the_role_or_reports_to_it() {
    for variable in ["COHORT_TEST_SAGEMAKER", "COHORT_TEST_SAGEMAKER3"] {
        let Some(python) = python(variable) else { return };
        check(&["sdk", python.to_str().expect("UTF-8")]);
    }
}

#[test]
fn the_examples_run_with_only_loopback_and_a_folder_of_packages() {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }
    let Some(ended) = isolated("benches/offline.py", &[]) else { return };
    assert!(ended.stdout.contains("\nchurn: 0."), "{ended:?}");
    assert!(ended.stdout.ends_with("attempts to reach another address: 0"), "{ended:?}");
}
