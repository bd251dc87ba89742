//! One table in many forms, through every way in which the program reads tables. The folder `matrix` has both.

use std::process::Command;

use crate::common::{repository, scratch, up_with_slots};
use crate::sagemaker::python;

#[test]
fn each_form_of_a_table_gives_the_same_result_in_all_nine_ways() {
    let Some(python) = python("COHORT_TEST_TABLES") else { return };
    let folder = scratch();
    let dir = folder.join("cluster");
    // Three endpoints, and two jobs at a time.
    let _up = up_with_slots(&dir, 5, &[]);
    let script = repository("tests/cluster/matrix/ways.py");
    let mut command = Command::new(python);
    command.arg("-B").arg(script).arg(env!("CARGO_BIN_EXE_cluster")).arg(&dir);
    assert!(command.status().expect("Python starts").success(), "the output has the faults");
}
