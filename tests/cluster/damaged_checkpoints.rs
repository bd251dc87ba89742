//! Tests recovery when a file of the newest checkpoint is damaged or missing. The job must fall
//! back to the previous checkpoint and produce the same weights, on any mesh (parallelism layout).
//!
//! The suffix `_in_more_rounds` marks a slow test, which belongs to the test suite's second tier.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{
    flip_a_byte, invoke_cli_json, new_scratch_dir, run, submit_local, train_reference_digest,
    weights_digest, write_small_job,
};

/// With a constant learning rate, extending a finished job gives the same weights as one longer
/// run.
const BASE_OVERRIDES: [&str; 3] = [
    "checkpoint.every_steps=2",
    "hyperparameters.schedule=constant",
    "hyperparameters.warmup_steps=0",
];
const EXTENDED_STEPS: &str = "stop.max_steps=6";

fn list_sorted(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).expect("a folder");
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

/// Corrupts, and separately removes, each file of the newest checkpoint, and checks that the job
/// recovers each time.
fn assert_falls_back(ranks: usize, mesh: &[&str]) {
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "");
    let ranks_override = format!("resources.ranks={ranks}");
    let overrides = |steps: &'static str| {
        [&BASE_OVERRIDES[..], mesh, &[ranks_override.as_str(), steps]].concat()
    };
    let expected = train_reference_digest(&job, folder, &overrides(EXTENDED_STEPS));

    let intact_cluster_dir = folder.join("whole");
    let damaged_cluster_dir = folder.join("copy");
    run(&mut submit_local(&job, &intact_cluster_dir, &overrides("stop.max_steps=4")))
        .expect_code(0);
    let newest_checkpoint = list_sorted(&intact_cluster_dir.join("store/jobs/small/checkpoints"))
        .pop()
        .expect("a checkpoint");
    let checkpoint_files = list_sorted(&newest_checkpoint);
    assert_eq!(
        checkpoint_files.len(),
        ranks + 1,
        "a manifest and a shard of each rank: {checkpoint_files:?}"
    );

    for (file, is_missing) in checkpoint_files.iter().flat_map(|file| [(file, false), (file, true)])
    {
        run(Command::new("cp").arg("-a").arg(&intact_cluster_dir).arg(&damaged_cluster_dir))
            .expect_code(0);
        let path =
            damaged_cluster_dir.join(file.strip_prefix(&intact_cluster_dir).expect("below it"));
        match is_missing {
            true => fs::remove_file(&path).expect("removed"),
            false => flip_a_byte(&path),
        }

        let case = format!("{ranks} ranks, {mesh:?}, `{}`, missing: {is_missing}", path.display());
        let output = invoke_cli_json(
            &damaged_cluster_dir,
            &["resume", "small", "--local", "--set", EXTENDED_STEPS],
        );
        assert_eq!(output.code, 0, "{case}: {output:?}");
        assert_eq!(weights_digest(&output), expected, "{case}");

        let history = output.last_json()["history"].to_string();
        let fallback_count = history.matches("falling back to the checkpoint at step 2").count();
        // In a small model, a rank may own no tensors. Its shard has only a header and is not
        // needed to resume.
        let is_empty = fs::metadata(file).expect("it is there").len() == 16;
        assert!(fallback_count == 1 || (fallback_count == 0 && is_empty), "{case}: {history}");
        fs::remove_dir_all(&damaged_cluster_dir).expect("removed");
    }
}

#[test]
fn data_parallel_ranks_fall_back_from_any_damaged_file_in_more_rounds() {
    assert_falls_back(1, &[]);
    assert_falls_back(3, &[]);
    assert_falls_back(2, &["parallel.zero=1"]);
    // All five ranks must fall back, although only some read a given shard.
    assert_falls_back(5, &["parallel.zero=1"]);
    assert_falls_back(3, &["parallel.zero=2"]);
    assert_falls_back(3, &["parallel.zero=3", "parallel.copies=false"]);
}

#[test]
fn model_parallel_ranks_fall_back_from_any_damaged_file_in_more_rounds() {
    assert_falls_back(2, &["parallel.pipeline=2", "parallel.copies=false"]);
    assert_falls_back(2, &["parallel.tensor=2", "parallel.copies=false"]);
    assert_falls_back(4, &["parallel.pipeline=2"]);
    assert_falls_back(4, &["parallel.pipeline=2", "parallel.tensor=2"]);
    assert_falls_back(4, &["parallel.pipeline=2", "parallel.zero=3"]);
    assert_falls_back(4, &["parallel.tensor=2", "parallel.zero=1"]);
}
