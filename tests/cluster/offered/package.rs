//! The names in `__all__` of the Python packages `cohort` and `cohort.torch`, with their parameters and members.

use std::process::Command;

use super::list;
use crate::common::{repository, run};

#[test]
fn no_function_or_parameter_of_the_python_package_disappears() {
    let script = repository("tests/cluster/offered/package.py");
    let found = run(Command::new("python3").arg(script).arg(repository("python/cohort")));
    list::compare("python", &found.expect_code(0).stdout.lines().map(str::to_owned).collect());
}
