//! Tests commands whose program is a compiled binary, and models that name their own server. The
//! cases are in `binaries.py`.

use std::process::Command;

use crate::common::{new_scratch_dir, repo_path, run};

fn run_case(name: &str) {
    let folder = &*new_scratch_dir();
    let mut python = Command::new("python3");
    python.arg(repo_path("tests/cluster/binaries.py"));
    python.args([env!("CARGO_BIN_EXE_cluster"), name]);
    run(python.current_dir(folder)).expect_code(0);
}

#[test]
fn a_binary_is_sent_without_the_rest_of_its_folder() {
    run_case("upload");
}

#[test]
fn a_rebuild_does_not_affect_a_run_or_its_resumption_from_the_store() {
    run_case("rebuild");
}

#[test]
fn a_binary_that_cannot_start_is_explained() {
    run_case("cannot_start");
}

#[test]
fn a_model_is_served_by_the_server_that_it_names() {
    run_case("model_server");
}

#[test]
fn the_burn_example_depends_on_the_given_repository() {
    run_case("example");
}
