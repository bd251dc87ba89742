//! Tests programs that use `cohort-burn`. The cases are in `burn/cases.py`, and the programs are
//! that crate's examples, which `cargo test --workspace` builds.

use std::path::Path;
use std::process::Command;

use crate::common::moto::{self, MockS3Server};
use crate::common::{binary_under_test, new_scratch_dir, repo_path, run};

fn run_case(name: &str, folder: &Path) {
    let examples = Path::new(env!("CARGO_BIN_EXE_cluster")).with_file_name("examples");
    let mut command = Command::new("python3");
    command.arg(repo_path("tests/cluster/burn/cases.py")).arg(name);
    run(command.arg(binary_under_test()).arg(examples).current_dir(folder)).expect_code(0);
}

#[test]
fn a_new_cluster_resumes_from_the_bucket_alone() {
    let Some(server) = MockS3Server::start() else { return };
    let folder = new_scratch_dir();
    server.create_bucket("store");
    moto::write_s3_config(&folder, &server.address, "store");
    run_case("lost_cluster", &folder);
}

#[test]
fn three_ranks_match_one_despite_kills() {
    run_case("kills", &new_scratch_dir());
}

#[test]
fn elastic_ranks_survive_a_notice_and_a_stop() {
    run_case("elastic", &new_scratch_dir());
}

#[test]
fn the_example_trains_and_is_deployed() {
    run_case("example", &new_scratch_dir());
}

#[test]
fn mismatches_fail_with_one_line() {
    run_case("bad_input", &new_scratch_dir());
}

#[test]
fn a_checkpoint_of_format_1_resumes() {
    run_case("format_1", &new_scratch_dir());
}
