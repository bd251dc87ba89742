//! Passes one table, in many formats, to every feature that reads tables. The scripts in `matrix/`
//! define the formats and the features.

use std::process::Command;

use crate::common::{cluster_up_with_slots, new_scratch_dir, repo_path};
use crate::sagemaker::find_python;

#[test]
fn every_table_format_gives_the_same_result_in_all_nine_readers() {
    let Some(python) = find_python("COHORT_TEST_TABLES") else { return };
    let folder = new_scratch_dir();
    let dir = folder.join("cluster");
    // Five slots fit three endpoints and two concurrent jobs.
    let _cluster_process = cluster_up_with_slots(&dir, 5, &[]);

    let script = repo_path("tests/cluster/matrix/ways.py");
    let mut command = Command::new(python);
    command.arg("-B").arg(script).arg(env!("CARGO_BIN_EXE_cluster")).arg(&dir);
    assert!(command.status().expect("Python starts").success(), "the output has the faults");
}
