//! Runs the commands in the README and the tutorials, and compares their output with the pages. See
//! `tutorials.py` for the matching rules.

use std::process::Command;

use crate::common::network::enter_network_namespace;
use crate::common::{cluster_binary, repo_path};
use crate::main_job::s3::seaweedfs_folder;

fn run_tutorial(page: &str) {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }

    let cluster_command = cluster_binary();
    let mut runner = Command::new("python3");
    for (name, value) in cluster_command.get_envs() {
        match value {
            Some(value) => runner.env(name, value),
            None => runner.env_remove(name),
        };
    }
    runner.arg(repo_path("tests/cluster/tutorials.py")).arg(cluster_command.get_program());

    // No timeout is needed here, because the script has one for each code block.
    let exit_status = runner.arg(repo_path(page)).status().expect("Python starts");
    assert!(exit_status.success(), "{page}: {exit_status}");
}

#[test]
fn readme_commands_work() {
    run_tutorial("README.md");
}

#[test]
fn multi_host_tutorial_works() {
    // The page uses fixed ports.
    let Some(_network) = enter_network_namespace() else { return };
    if seaweedfs_folder().is_some() {
        run_tutorial("docs/tutorials/multi-host.md");
    }
}

#[test]
fn table_tutorial_works() {
    run_tutorial("docs/tutorials/table.md");
}

#[test]
fn pytorch_tutorial_works() {
    run_tutorial("docs/tutorials/pytorch.md");
}

#[test]
fn language_model_tutorial_works() {
    run_tutorial("docs/tutorials/language-model.md");
}
