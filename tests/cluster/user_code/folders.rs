//! Tests that a job's folders behave as in a container, and that files saved there reach the store.

use std::fs;

use crate::common::host::lacks_user_namespaces;
use crate::common::{
    build_cli_command, cluster_up_with_slots, eventually, invoke_cli, list_files_under,
    new_scratch_dir, repo_path, run,
};
use crate::sagemaker::{find_python, run_client_script};

/// Fails once, just after replacing its checkpoint. The retry saves a model with a symlink to the
/// checkpoint folder.
const TRAINING_SCRIPT: &str = r#"
set -e
cd "$CLUSTER_CHECKPOINT_DIR"
if [ ! -e last ]; then
    echo 1 > step-1
    until grep -qs step-1 "$STORE"/jobs/mine/files/trees/g1/hosts/*; do sleep 0.2; done
    echo 2 > step-2
    ln -s "$PWD/step-2" last
    mkfifo pipe
    echo 1 > "$CLUSTER_MODEL_DIR/early"
    rm step-1
    exit 1
fi
echo found $(ls) $(readlink last)
rm -rf "$CLUSTER_MODEL_DIR"
mkdir "$CLUSTER_MODEL_DIR"
ln -s "$CLUSTER_CHECKPOINT_DIR" "$CLUSTER_MODEL_DIR/weights"
"#;

#[test]
fn symlinks_and_deletions_survive_a_restart_and_delete_cleans_up_the_worker() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let cluster = cluster_up_with_slots(&dir, 1, &[]);
    let store_variable = format!("STORE={}", dir.join("store").display());
    let args = [
        "run",
        "--name",
        "mine",
        "--retries",
        "1",
        "--env",
        &store_variable,
        "--",
        "sh",
        "-c",
        TRAINING_SCRIPT,
    ];
    run(build_cli_command(&dir, &args).current_dir(folder)).expect_code(0);

    let logs = invoke_cli(&dir, &["logs", "mine"]).expect_code(0);
    let logs = logs.stdout + &logs.stderr;
    assert!(logs.contains("found last step-2 step-2"), "{logs}");
    assert!(logs.contains("CLUSTER_MODEL_DIR is emptied for this start"), "{logs}");
    assert!(logs.contains("/pipe` is not saved: it is a socket, a named pipe"), "{logs}");

    let export_dir = folder.join("model");
    let export_args =
        ["export", "mine", "--format", "files", "--output", export_dir.to_str().expect("UTF-8")];
    invoke_cli(&dir, &export_args).expect_code(0);
    assert!(!export_dir.join("weights").is_symlink());
    assert_eq!(fs::read_to_string(export_dir.join("weights/last")).expect("exported"), "2\n");

    let worker_copy = dir.join("worker-w1/runs/mine");
    assert!(worker_copy.join("saved/checkpoints/step-2").exists());
    invoke_cli(&dir, &["delete", "mine"]).expect_code(0);
    eventually("the worker's copy is deleted", || (!worker_copy.exists()).then_some(()));

    // Simulate a worker that was offline when the job was deleted.
    cluster.stop();
    fs::create_dir_all(worker_copy.join("saved")).expect("created");
    let _cluster = cluster_up_with_slots(&dir, 1, &[]);
    eventually("the copy is deleted again", || (!worker_copy.exists()).then_some(()));
}

#[test]
fn an_unreadable_result_fails_the_run_but_the_rest_of_the_model_is_saved() {
    // The root user can read any file.
    if nix::unistd::geteuid().is_root() {
        return;
    }

    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = cluster_up_with_slots(&dir, 1, &[]);
    for (name, variable) in [("in-model", "CLUSTER_MODEL_DIR"), ("in-output", "CLUSTER_OUTPUT_DIR")]
    {
        let script = format!(
            "echo 1 > $CLUSTER_MODEL_DIR/weights; cd ${variable}; echo 2 > locked; chmod 0 locked"
        );
        let args = ["run", "--name", name, "--retries", "0", "--", "sh", "-c", &script];
        let failed_run = run(build_cli_command(&dir, &args).current_dir(folder));
        assert_ne!(failed_run.code, 0);
        let output = failed_run.stdout + &failed_run.stderr;
        assert!(output.contains("make it readable"), "{output}");

        let downloads = folder.join(format!("{name}-download"));
        fs::create_dir(&downloads).expect("created");
        run(build_cli_command(&dir, &["download", name]).current_dir(&downloads)).expect_code(0);
        let files = list_files_under(&downloads);
        assert!(files.iter().any(|it| it.ends_with("model-of-failed-run/weights")), "{files:?}");
    }
}

#[test]
fn each_instance_of_a_job_has_real_folders() {
    if lacks_user_namespaces() {
        return;
    }

    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let folder = new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = cluster_up_with_slots(&dir, 2, &[]);
    let script = repo_path("tests/cluster/user_code/folders.py");
    run_client_script(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
}
