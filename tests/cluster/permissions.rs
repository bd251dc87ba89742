//! Checks the permissions of each role. `permissions.txt` is the permission table, and `permissions.py` sends
//! a request for each row, using botocore's signing and grpcio.

use std::process::Command;

use crate::common::{
    cluster_binary, cluster_up_with_config, new_scratch_dir, repo_path, run, write_small_job,
};
use crate::sagemaker::find_python;

#[test]
fn every_command_operation_and_route_obeys_the_roles() {
    let Some(python) = find_python("COHORT_TEST_RIGHTS") else { return };
    let folder = new_scratch_dir();
    write_small_job(&folder, "");
    // The test's endpoint never gets a replica, so requests should not wait for one.
    let config = "[coordinator]\nrefuse_ignored_protections = false\n[http]\nwait = \"1ms\"\n";
    let _cluster_process = cluster_up_with_config(&folder, config, 2);

    let mut script_command = Command::new(python);
    script_command
        .arg(repo_path("tests/cluster/permissions/permissions.py"))
        .arg(cluster_binary().get_program());
    script_command
        .arg(&*folder)
        .args(coordinator_core::kinds::KINDS.iter().map(|kind| kind.name()));
    run(&mut script_command).expect_code(0);
}
