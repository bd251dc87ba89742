//! Tests `cluster checkpoint`, including the deletion of unused files. The exit code is 9 for a
//! damaged checkpoint, 3 for a missing checkpoint and 2 for a usage error.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::common::{
    RunningProcess, cluster_up, eventually, invoke_cli, json_lines, new_scratch_dir, run, submit,
    submit_local, write_small_job,
};

/// Returns the folder of a checkpoint that the small job saved in its first generation (before any
/// restart).
fn checkpoint_dir(dir: &Path, step: u64) -> PathBuf {
    dir.join(format!("store/jobs/small/checkpoints/{step:012}-g1"))
}

/// Trains the small job in the folder `run` until it has saved three checkpoints, then starts a
/// cluster there.
fn start_with_checkpoints(folder: &Path) -> (PathBuf, RunningProcess) {
    let dir = folder.join("run");
    let overrides = ["stop.max_steps=15", "resources.ranks=2"];
    run(&mut submit_local(&write_small_job(folder, ""), &dir, &overrides)).expect_code(0);
    let cluster = cluster_up(&dir, &[]);
    (dir, cluster)
}

#[test]
fn a_damaged_or_missing_checkpoint_does_not_hide_the_others() {
    let folder = &*new_scratch_dir();
    let (dir, _cluster) = start_with_checkpoints(folder);
    invoke_cli(&dir, &["checkpoint", "verify", "small"]).expect_code(0);
    std::fs::remove_file(checkpoint_dir(&dir, 5).join("manifest.json")).expect("removed");
    std::fs::write(checkpoint_dir(&dir, 10).join("manifest.json"), "{").expect("written");

    let verify_output = invoke_cli(&dir, &["checkpoint", "verify", "small"]).expect_code(9);
    let verdicts: Vec<&str> =
        verify_output.stdout.lines().filter(|line| line.starts_with("step ")).collect();
    for (verdict, expected) in
        verdicts.iter().zip(["step 5: DAMAGED", "step 10: DAMAGED", "step 15: ok"])
    {
        assert!(verdict.starts_with(expected), "{verify_output:?}");
    }
    assert_eq!(verdicts.len(), 3, "{verify_output:?}");
    assert!(
        verify_output.stdout.contains("000000000005-g1/manifest.json` is not in"),
        "{verify_output:?}"
    );
    assert!(
        verify_output.stderr.contains("job `small` has 2 damaged checkpoints"),
        "{verify_output:?}"
    );

    let verify_output =
        invoke_cli(&dir, &["checkpoint", "verify", "small", "--json"]).expect_code(9);
    let reports: Vec<serde_json::Value> = json_lines(&verify_output.stdout);
    let verdicts: Vec<(Option<u64>, Option<bool>)> = reports
        .iter()
        .map(|line| (line["step"].as_u64(), line["report"]["ok"].as_bool()))
        .collect();
    let expected = [(Some(5), Some(false)), (Some(10), Some(false)), (Some(15), Some(true))];
    assert_eq!(verdicts, [&expected[..], &[(None, None)]].concat(), "and the error: {reports:?}");
    assert_eq!(reports[3]["class"], "corrupt", "{reports:?}");

    // The manifest of step 5 is missing, and that of step 10 is damaged.
    let weights = folder.join("weights.safetensors");
    let weights = weights.to_str().expect("UTF-8");
    let export = |step: &str, output_path: &str| {
        invoke_cli(&dir, &["checkpoint", "export", "small", "--step", step, "-o", output_path])
    };
    export("5", weights).expect_code(3);
    export("10", weights).expect_code(9);
    export("7", weights).expect_code(3);
    invoke_cli(&dir, &["checkpoint", "diff", "small", "--from", "5"]).expect_code(3);
    invoke_cli(&dir, &["checkpoint", "diff", "small", "--from", "10"]).expect_code(9);
    assert!(!Path::new(weights).exists(), "nothing half-written");

    let existing_dir = folder.to_str().expect("UTF-8");
    let rejection = export("15", existing_dir).expect_code(2);
    assert!(rejection.stderr.contains("is a folder, expected a file"), "{rejection:?}");
    let rejection = export("15", &format!("{existing_dir}/no/such/w")).expect_code(2);
    assert!(rejection.stderr.contains("there is no folder `"), "{rejection:?}");
    assert!(!folder.join("no").exists(), "nothing was made");
    export("15", weights).expect_code(0);

    // If the whole store is missing, perhaps because it is not mounted, there is only one error.
    std::fs::rename(dir.join("store"), dir.join("elsewhere")).expect("renamed");
    for command in [
        &["checkpoint", "verify", "small"][..],
        &["checkpoint", "diff", "small"],
        &["checkpoint", "gc", "small"],
        &["checkpoint", "export", "small", "-o", weights],
    ] {
        let missing_store_error = invoke_cli(&dir, command).expect_code(3);
        assert!(
            missing_store_error.stderr.contains("store` does not exist"),
            "{missing_store_error:?}"
        );
    }
    std::fs::rename(dir.join("elsewhere"), dir.join("store")).expect("renamed");
}

/// Returns every file in the small job's checkpoints.
fn list_checkpoint_files(dir: &Path) -> BTreeSet<PathBuf> {
    let entries = |folder: &Path| std::fs::read_dir(folder).expect("a folder").flatten();
    let folders = entries(&dir.join("store/jobs/small/checkpoints"));
    folders.flat_map(|folder| entries(&folder.path())).map(|file| file.path()).collect()
}

#[test]
fn gc_lists_and_deletes_unreferenced_files_after_the_job_finishes() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &[]);
    let job = write_small_job(folder, "[resources]\nranks = 2\n");
    let mut job_follower = submit(&job, &dir, &["stop.max_steps=1000000"]);
    job_follower.wait_for("a checkpoint", |event| event["event"] == "checkpoint");

    let rejection = invoke_cli(&dir, &["checkpoint", "gc", "small", "--delete"]).expect_code(4);
    assert!(
        rejection.stderr.contains("its unused files can be deleted after it has finished"),
        "{rejection:?}"
    );
    invoke_cli(&dir, &["stop", "small"]).expect_code(0);
    job_follower.finish().expect_code(8);

    let gc = |extra_args: &[&str]| {
        invoke_cli(&dir, &[&["checkpoint", "gc", "small"], extra_args].concat())
    };
    // Deletion is still rejected until all ranks have exited.
    eventually("all ranks have ended", || {
        let gc_output = gc(&["--delete"]);
        assert!([0, 4].contains(&gc_output.code), "{gc_output:?}");
        (gc_output.code == 0).then_some(())
    });

    let referenced_files = list_checkpoint_files(&dir);
    assert!(referenced_files.len() >= 3, "a manifest and two shards: {referenced_files:?}");
    let manifest =
        referenced_files.iter().find(|file| file.ends_with("manifest.json")).expect("there");
    let orphan = manifest.with_file_name("rank-00001-0123456789abcdef.safetensors");
    std::fs::write(&orphan, [7; 2048]).expect("written");

    let dry_run_output = gc(&[]).expect_code(0).stdout;
    assert!(
        dry_run_output.contains("/rank-00001-0123456789abcdef.safetensors"),
        "{dry_run_output}"
    );
    assert!(dry_run_output.contains("--delete would delete 1 file (2.0 KiB)"), "{dry_run_output}");
    assert!(orphan.exists(), "only shown");

    let gc_output = gc(&["--delete", "--json"]).expect_code(0);
    assert_eq!(gc_output.stdout.lines().count(), 1, "{gc_output:?}");
    let report = gc_output.last_json();
    assert_eq!((&report["bytes"], &report["deleted"]), (&2048.into(), &true.into()));
    assert_eq!(list_checkpoint_files(&dir), referenced_files, "only the unused file is deleted");
    assert_eq!(gc(&[]).expect_code(0).stdout.trim(), "no unused files");
    invoke_cli(&dir, &["checkpoint", "verify", "small"]).expect_code(0);
}
