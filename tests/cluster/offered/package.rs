//! Checks that the Python packages `cohort` and `cohort.torch` keep every name in `__all__`, with
//! its parameters and members.

use std::process::Command;

use super::list;
use crate::common::{repo_path, run};

#[test]
fn no_function_or_parameter_of_the_python_package_disappears() {
    let script = repo_path("tests/cluster/offered/package.py");
    let output = run(Command::new("python3").arg(script).arg(repo_path("python/cohort")));
    list::assert_items_match(
        "python",
        &output.expect_code(0).stdout.lines().map(str::to_owned).collect(),
    );
}
