//! Tests that every request member has a class, and that those without effect are reported.

use super::{find_python, run_boto3_scripts, run_client_script};
use crate::common::{cluster_up_with_slots, new_scratch_dir, repo_path};

#[test]
fn every_member_in_botocore_has_a_class() {
    run_boto3_scripts("members");
}

#[test]
fn members_without_effect_are_reported_in_records_and_logs() {
    run_boto3_scripts("ignored");
}

#[test]
fn a_cluster_refuses_the_protections_that_it_cannot_give() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let temp_dir = new_scratch_dir();
    let cluster_dir = temp_dir.join("c");
    let script = repo_path("tests/cluster/sagemaker/protections.py");
    let script = script.to_str().expect("UTF-8");

    let _cluster = cluster_up_with_slots(&cluster_dir, 2, &[]);
    run_client_script(&python, &cluster_dir, &[script]).expect_code(0);
}
