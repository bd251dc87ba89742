//! Tests the members of SageMaker's requests that choose a model's data, instances and isolation.

use super::{IGNORE_PROTECTIONS, find_python, run_boto3_scripts, run_client_script};
use crate::common::host::lacks_user_namespaces;
use crate::common::{cluster_up_with_slots, moto, new_scratch_dir, repo_path};

#[test]
fn variants_and_components_follow_the_isolation_of_their_configuration() {
    if lacks_user_namespaces() {
        return;
    }
    run_boto3_scripts("endpoint_isolation");
}

#[test]
fn jobs_apply_instance_preferences_shuffling_and_mlflow_names() {
    run_boto3_scripts("job_settings");
}

#[test]
fn model_data_must_have_its_etag_and_may_be_one_file() {
    run_boto3_scripts("model_data");
}

#[test]
fn model_data_must_have_its_etag_in_an_s3_store() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let Some(server) = moto::MockS3Server::start() else { return };
    server.create_bucket("store");

    let temp_dir = new_scratch_dir();
    let cluster_dir = temp_dir.join("c");
    let config = moto::write_s3_config(&temp_dir, &server.address, "store");
    let settings = std::fs::read_to_string(&config).expect("read");
    std::fs::write(&config, format!("{IGNORE_PROTECTIONS}{settings}")).expect("written");
    let script = repo_path("tests/cluster/sagemaker/model_data.py");
    let [config, script] = [&config, &script].map(|path| path.to_str().expect("UTF-8"));

    let _cluster = cluster_up_with_slots(&cluster_dir, 2, &["--config", config]);
    run_client_script(&python, &cluster_dir, &[script]).expect_code(0);
}
