//! The commands of the README and of the tutorials work, and print what the pages show. `tutorials.py` has the rules.

use std::process::Command;

use crate::common::network::own_network;
use crate::common::{cluster, repository};
use crate::main_job::s3::seaweedfs_folder;

fn follow(page: &str) {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }
    let (program, mut reader) = (cluster(), Command::new("python3"));
    for (name, value) in program.get_envs() {
        match value {
            Some(value) => reader.env(name, value),
            None => reader.env_remove(name),
        };
    }
    reader.arg(repository("tests/cluster/tutorials.py")).arg(program.get_program());
    // The script has a time limit for each block.
    let ended = reader.arg(repository(page)).status().expect("Python starts");
    assert!(ended.success(), "{page}: {ended}");
}

#[test]
fn the_readme() {
    follow("README.md");
}

#[test]
fn training_on_several_hosts() {
    // The page uses fixed ports.
    let Some(_network) = own_network() else { return };
    if seaweedfs_folder().is_some() {
        follow("docs/tutorials/multi-host.md");
    }
}

#[test]
fn a_table() {
    follow("docs/tutorials/table.md");
}

#[test]
fn a_script_for_pytorch() {
    follow("docs/tutorials/pytorch.md");
}

#[test]
fn a_language_model() {
    follow("docs/tutorials/language-model.md");
}
