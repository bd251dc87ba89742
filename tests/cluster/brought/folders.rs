//! The folders of programs behave as in a container, and what they save there arrives.

use std::fs;

use crate::common::{ask, command, eventually, repository, run, scratch, up_with_slots};
use crate::sagemaker::{client, python};

/// Fails once, just after it has replaced its checkpoint. Then it leaves a model that is partly elsewhere.
const PROGRAM: &str = r#"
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
fn links_and_deletions_survive_a_restart_and_delete_frees_the_worker() {
    let folder = &*scratch();
    let dir = folder.join("c");
    let up = up_with_slots(&dir, 1, &[]);
    let store = format!("STORE={}", dir.join("store").display());
    let args =
        ["run", "--name", "mine", "--retries", "1", "--env", &store, "--", "sh", "-c", PROGRAM];
    run(command(&dir, &args).current_dir(folder)).expect_code(0);
    let logs = ask(&dir, &["logs", "mine"]).expect_code(0);
    let logs = logs.stdout + &logs.stderr;
    assert!(logs.contains("found last step-2 step-2"), "{logs}");
    assert!(logs.contains("CLUSTER_MODEL_DIR is emptied for this start"), "{logs}");
    assert!(logs.contains("/pipe` is not saved: it is a socket, a named pipe"), "{logs}");
    let to = folder.join("model");
    let export = ["export", "mine", "--format", "files", "--output", to.to_str().expect("UTF-8")];
    ask(&dir, &export).expect_code(0);
    assert!(!to.join("weights").is_symlink());
    assert_eq!(fs::read_to_string(to.join("weights/last")).expect("exported"), "2\n");

    let copy = dir.join("worker-w1/runs/mine");
    assert!(copy.join("saved/checkpoints/step-2").exists());
    ask(&dir, &["delete", "mine"]).expect_code(0);
    eventually("the worker's copy is deleted", || (!copy.exists()).then_some(()));
    // As if the worker had been away when it was deleted.
    up.stop();
    fs::create_dir_all(copy.join("saved")).expect("created");
    let _up = up_with_slots(&dir, 1, &[]);
    eventually("the copy is deleted again", || (!copy.exists()).then_some(()));
}

#[test]
fn each_instance_of_a_job_has_real_folders() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 2, &[]);
    let script = repository("tests/cluster/brought/folders.py");
    client(&python, &dir, &[script.to_str().expect("UTF-8")]).expect_code(0);
}
