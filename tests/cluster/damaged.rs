//! Whichever file of the newest checkpoint is damaged or missing, a job on any mesh goes on from the one before, and gives
//! the same weights.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{
    ask_json, flip_a_byte, run, scratch, small_job, submit_local, undisturbed_digest,
    weights_digest,
};

/// With a constant learning rate, a job that is trained further equals a longer one.
const JOB: [&str; 3] = [
    "checkpoint.every_steps=2",
    "hyperparameters.schedule=constant",
    "hyperparameters.warmup_steps=0",
];
const FURTHER: &str = "stop.max_steps=6";

fn sorted(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).expect("a folder");
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

/// Damages and removes in turn each file whose name begins with `files`.
fn goes_back(ranks: usize, mesh: &[&str], files: &str) {
    let folder = &*scratch();
    let (job, size) = (small_job(folder, ""), format!("resources.ranks={ranks}"));
    let sets = |steps: &'static str| [&JOB[..], mesh, &[size.as_str(), steps]].concat();
    let expected = undisturbed_digest(&job, folder, &sets(FURTHER));
    let (whole, dir) = (folder.join("whole"), folder.join("copy"));
    run(&mut submit_local(&job, &whole, &sets("stop.max_steps=4"))).expect_code(0);
    let newest = sorted(&whole.join("store/jobs/small/checkpoints")).pop().expect("a checkpoint");
    let mut all = sorted(&newest);
    assert_eq!(all.len(), ranks + 1, "a manifest and a shard of each rank: {all:?}");
    all.retain(|path| path.file_name().is_some_and(|it| it.to_string_lossy().starts_with(files)));
    assert!(!all.is_empty(), "no file begins with `{files}`");
    for (file, is_missing) in all.iter().flat_map(|file| [(file, false), (file, true)]) {
        run(Command::new("cp").arg("-a").arg(&whole).arg(&dir)).expect_code(0);
        let path = dir.join(file.strip_prefix(&whole).expect("below it"));
        match is_missing {
            true => fs::remove_file(&path).expect("removed"),
            false => flip_a_byte(&path),
        }
        let case = format!("{ranks} ranks, {mesh:?}, `{}`, missing: {is_missing}", path.display());
        let ended = ask_json(&dir, &["resume", "small", "--local", "--set", FURTHER]);
        assert_eq!(ended.code, 0, "{case}: {ended:?}");
        assert_eq!(weights_digest(&ended), expected, "{case}");
        let history = ended.last_json()["history"].to_string();
        let back = history.matches("going back to the checkpoint at step 2").count();
        // A rank of a small model can own no tensor. Nobody needs its shard, which has only a header.
        let is_empty = fs::metadata(file).expect("it is there").len() == 16;
        assert!(back == 1 || (back == 0 && is_empty), "{case}: {history}");
        fs::remove_dir_all(&dir).expect("removed");
    }
}

#[test]
fn five_ranks_go_back_although_only_some_read_the_damaged_shard() {
    goes_back(5, &["parallel.zero=1"], "rank-00002");
}

#[test]
fn ranks_that_divide_the_data_go_back_from_any_file_in_more_rounds() {
    goes_back(1, &[], "");
    goes_back(3, &[], "");
    goes_back(2, &["parallel.zero=1"], "");
    goes_back(5, &["parallel.zero=1"], "");
    goes_back(3, &["parallel.zero=2"], "");
    goes_back(3, &["parallel.zero=3", "parallel.copies=false"], "");
}

#[test]
fn ranks_that_divide_the_model_go_back_from_any_file_in_more_rounds() {
    goes_back(2, &["parallel.pipeline=2", "parallel.copies=false"], "");
    goes_back(2, &["parallel.tensor=2", "parallel.copies=false"], "");
    goes_back(4, &["parallel.pipeline=2"], "");
    goes_back(4, &["parallel.pipeline=2", "parallel.tensor=2"], "");
    goes_back(4, &["parallel.pipeline=2", "parallel.zero=3"], "");
    goes_back(4, &["parallel.tensor=2", "parallel.zero=1"], "");
}
