//! Tests scripts that use MLflow inside a job: credentials, autologging, artifacts and logged
//! models.

use crate::common::{
    build_cli_command, cluster_up, eventually, invoke_cli, new_scratch_dir, repo_path, run,
};
use crate::sagemaker::{find_python, run_client_script};

#[test]
fn a_script_logs_to_the_mlflow_run_of_its_job() {
    let Some(python) = find_python("COHORT_TEST_MLFLOW") else { return };
    let folder = new_scratch_dir();
    let scripts = repo_path("tests/cluster/mlflow_programs");
    let dir = folder.join("cluster");
    let _cluster_process = cluster_up(&dir, &[]);
    let run_job = |flags: &str, program: &[&str]| {
        let mut job_command = build_cli_command(&dir, &flags.split(' ').collect::<Vec<_>>());
        run(job_command.current_dir(&scripts).arg("--").args(program)).expect_code(0).stdout
    };

    // The short timeout stops MLflow from loading each model in a subprocess to infer its
    // requirements.
    let flags =
        "run --name fit --experiment iris --retries 1 -e MLFLOW_REQUIREMENTS_INFERENCE_TIMEOUT=1";
    run_job(flags, &[python.to_str().expect("UTF-8"), "train.py"]);

    run(build_cli_command(&dir, &["download", "fit"]).current_dir(&*folder)).expect_code(0);
    let read_artifact = |path| std::fs::read_to_string(folder.join("fit/artifacts").join(path));
    assert_eq!(read_artifact("notes/é ?a=1%.html").expect("downloaded"), "<script>");
    assert_eq!(read_artifact("large.txt").expect("downloaded").len(), 20_000_000);
    assert!(invoke_cli(&dir, &["logs", "second"]).stderr.contains("ran outside the cluster"));

    let check_script = scripts.join("check.py");
    let check_output =
        run_client_script(&python, &dir, &[check_script.to_str().expect("UTF-8")]).expect_code(0);
    assert!(
        !invoke_cli(&dir, &["get", "command", "fit"]).expect_code(0).stdout.contains("cohort-7b")
    );

    let model_id = check_output.stdout.lines().last().expect("the id of a model");
    for (kind, id, store_prefix) in
        [("command", "fit", "jobs"), ("logged-model", model_id, "logged-models")]
    {
        let artifacts_dir = dir.join(format!("store/{store_prefix}/{id}/artifacts"));
        assert!(artifacts_dir.exists());
        invoke_cli(&dir, &["delete", "--kind", kind, id]).expect_code(0);
        eventually("its files are deleted", || (!artifacts_dir.exists()).then_some(()));
    }

    let opt_out_output = run_job(
        "run -e MLFLOW_TRACKING_URI=",
        &["sh", "-c", "echo \"[$MLFLOW_TRACKING_URI$MLFLOW_TRACKING_TOKEN]\""],
    );
    assert!(opt_out_output.contains("[]"), "{opt_out_output}");

    let no_proxy_hosts =
        run_job("run -e HTTP_PROXY=unused -e no_proxy= -e NO_PROXY=a", &["printenv", "no_proxy"]);
    assert!(no_proxy_hosts.contains("a,127.0.0.1"), "{no_proxy_hosts}");

    let mut env_command = build_cli_command(&dir, &["env"]);
    env_command.env("MLFLOW_TRACKING_URI", "file:mine").env_remove("MLFLOW_TRACKING_TOKEN");
    assert!(
        run(&mut env_command).expect_code(0).stderr.contains("replaces your MLFLOW_TRACKING_URI")
    );
}
