//! Who may do what. `rights.txt` is the table, and `rights.py` sends its rows with botocore's signatures and with grpcio.

use std::process::Command;

use crate::common::{cluster, repository, run, scratch, small_job, up_with_config};
use crate::sagemaker::python;

#[test]
fn every_command_operation_and_route_obeys_the_roles() {
    let Some(python) = python("COHORT_TEST_RIGHTS") else { return };
    let folder = scratch();
    small_job(&folder, "");
    // Its endpoint gets no replica.
    let _up = up_with_config(&folder, "[http]\nwait = \"1ms\"\n", 2);
    let mut test = Command::new(python);
    test.arg(repository("tests/cluster/offered/rights.py")).arg(cluster().get_program());
    test.arg(&*folder).args(coordinator_core::kinds::KINDS.iter().map(|kind| kind.name()));
    run(&mut test).expect_code(0);
}
