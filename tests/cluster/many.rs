//! Tests multi-model endpoints, which serve many models from one endpoint.

use std::process::Command;

use crate::common::host::lacks_user_namespaces;
use crate::common::{cluster_up_with_slots, new_scratch_dir, repo_path, submit, write_small_job};
use crate::sagemaker::{find_python, run_client_script};

#[test]
fn models_are_loaded_on_demand_and_unloaded_within_limits() {
    if lacks_user_namespaces() {
        return;
    }

    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let folder = &*new_scratch_dir();

    let server = folder.join("server");
    let source = repo_path("tests/cluster/sagemaker/many.c");
    let compile_status =
        Command::new("cc").args(["-static", "-o"]).arg(&server).arg(source).status();
    if !compile_status.is_ok_and(|status| status.success()) {
        return eprintln!("SKIPPED: many models: `cc -static` does not work here");
    }

    let dir = folder.join("c");
    let _cluster_process = cluster_up_with_slots(&dir, 4, &[]);
    submit(&write_small_job(folder, ""), &dir, &["stop.max_steps=1"]).finish().expect_code(0);

    let script = repo_path("tests/cluster/sagemaker/many.py");
    let [script, server, cluster_dir] =
        [&script, &server, &dir].map(|path| path.to_str().expect("UTF-8"));
    run_client_script(&python, &dir, &[script, env!("CARGO_BIN_EXE_cluster"), server, cluster_dir])
        .expect_code(0);
}
