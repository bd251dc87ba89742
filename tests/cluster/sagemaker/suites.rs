//! Runs boto3 test scripts in suites. The scripts of a suite share one cluster and one Python
//! process, so they must leave the cluster running and use different resource names.

use super::{build_client_command, cluster_up_for_sdk, find_python};
use crate::common::host::lacks_user_namespaces;
use crate::common::{RunningProcess, binary_under_test, new_scratch_dir, repo_path};

/// Runs scripts from this folder in order. The scripts contain the assertions.
fn run_suite(scripts: &[&str]) {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let temp_dir = new_scratch_dir();
    let cluster_dir = temp_dir.join("c");
    let _cluster = cluster_up_for_sdk(&cluster_dir, 2);

    let runner = repo_path("tests/cluster/sagemaker/run_suite.py");
    let runner_args = [runner.to_str().expect("UTF-8"), &scripts.join(",")];
    let mut command = build_client_command(&python, &cluster_dir, &runner_args);
    command.arg(binary_under_test()).arg("--dir").arg(&cluster_dir);

    let mut suite_process = RunningProcess::start(&mut command);
    for &script in scripts {
        suite_process.wait_for(script, |event| event["passed"] == script);
    }
    suite_process.finish().expect_code(0);
}

#[test]
fn buckets_model_packages_labeling_jobs_and_manifests_behave_as_on_aws() {
    run_suite(&["buckets", "registry", "labeling", "manifests", "lineage_entities"]);
}

#[test]
fn endpoints_match_across_boto3_and_cli_and_support_multiple_containers() {
    run_suite(&["endpoints", "containers"]);
}

#[test]
fn jobs_receive_data_report_interruptions_and_match_across_frontends() {
    if lacks_user_namespaces() {
        return;
    }

    run_suite(&["fronts", "channels", "jobs", "tuning", "lineage"]);
}
