//! Tests experiments, runs and search in the MLflow-compatible API with the official client.

use crate::common::{cluster_up, new_scratch_dir, repo_path, submit, write_small_job};
use crate::sagemaker::{find_python, run_client_script};

#[test]
fn mlflow_client_logs_searches_and_gets_errors_for_invalid_requests() {
    let Some(python) = find_python("COHORT_TEST_MLFLOW") else { return };
    let folder = new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &[]);
    submit(&write_small_job(&folder, ""), &dir, &["stop.max_steps=1"]).finish().expect_code(0);
    let script = repo_path("tests/cluster/tracking_api.py");
    run_client_script(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
}
