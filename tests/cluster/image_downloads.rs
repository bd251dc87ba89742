//! Tests image downloads from a registry that expires tokens, limits rates and cuts connections.
//! The cases are in `image_downloads.py`.

use std::process::Command;

use crate::common::host::lacks_user_namespaces;
use crate::common::{new_scratch_dir, repo_path, run};
use crate::containers::compile_test_binary;

#[test]
fn images_arrive_from_an_unreliable_registry() {
    if lacks_user_namespaces() {
        return;
    }

    let folder = &*new_scratch_dir();
    if !compile_test_binary(folder) {
        return eprintln!("SKIPPED: images: `cc -static` does not work here");
    }

    let mut python = Command::new("python3");
    python.arg(repo_path("tests/cluster/image_downloads.py"));
    python.arg(env!("CARGO_BIN_EXE_cluster")).arg(folder);
    run(&mut python).expect_code(0);
}
