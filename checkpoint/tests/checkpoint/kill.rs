//! Every manifest has complete shards, even if the writer is killed at a random moment.
//!
//! The writer is a child process running this test binary. Set `COHORT_TEST_SEED` to repeat a run's
//! kill times.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use crate::support::{
    TrainingState, XorShiftRng, folder_store, job_name, manifest_info, runtime, saver_options,
};
use api::job::Compression;
use api::{Generation, Step};
use checkpoint::{
    CheckpointSaver, ShardReferences, delete_checkpoint, find_complete, list_checkpoints, verify,
};

const KILLS: u64 = 64;
const DIR_ENV_VAR: &str = "COHORT_TEST_KILL_FOLDER";
const GENERATION_ENV_VAR: &str = "COHORT_TEST_KILL_GENERATION";

/// Saves checkpoints until it is killed.
#[test]
#[ignore = "the process that `a_killed_writer_leaves_only_complete_checkpoints` kills"]
fn writer() {
    let (Ok(dir), Ok(generation)) = (std::env::var(DIR_ENV_VAR), std::env::var(GENERATION_ENV_VAR))
    else {
        return;
    };

    let generation: u64 = generation.parse().expect("a number");
    let compression =
        if generation.is_multiple_of(2) { Compression::Zstd } else { Compression::None };
    // Rank 0 in a world size of 1.
    let mut options = saver_options(0, 1, compression);
    options.generation = Generation(generation);
    let store = folder_store(Path::new(&dir));
    let mut saver = CheckpointSaver::with_store(store.clone(), options).expect("starts");
    let state = TrainingState::new(generation, 400_000);
    let runtime = runtime();
    let no_references = ShardReferences::default();

    println!("\nsaving");
    for step in 1..u64::MAX {
        saver.stage(Step(step), &state.tensor_refs()).expect("stages");
        let shard = saver.wait_shard(Step(step)).expect("written");
        saver.commit(Step(step), vec![shard], manifest_info());
        if step > 2 {
            let old_checkpoint = saver.wait_committed(Step(step - 2)).expect("committed");
            let deletion = delete_checkpoint(&store, &old_checkpoint.manifest_key, &no_references);
            runtime.block_on(deletion).expect("deletes");
        }
    }
}

#[test]
fn a_killed_writer_leaves_only_complete_checkpoints() {
    let clock_seed = SystemTime::UNIX_EPOCH.elapsed().expect("after 1970").as_nanos() as u64;
    let seed =
        std::env::var("COHORT_TEST_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or(clock_seed);
    println!("COHORT_TEST_SEED={seed}");
    // Xorshift needs a nonzero seed.
    let mut rng = XorShiftRng(seed | 1);

    let dir = tempfile::tempdir().expect("a folder");
    let store = folder_store(dir.path());
    let runtime = runtime();
    let job = job_name();
    let no_references = ShardReferences::default();
    let mut complete_count = 0;
    let mut interrupted = Vec::new();
    let mut slowdown = 1;

    // Each launch of the writer is a new generation, with its own checkpoint folders.
    for generation in 1..=KILLS {
        let mut writer = Command::new(std::env::current_exe().expect("this binary"))
            .args(["--exact", "kill::writer", "--ignored", "--nocapture"])
            .env(DIR_ENV_VAR, dir.path())
            .env(GENERATION_ENV_VAR, generation.to_string())
            .stdout(Stdio::piped())
            .spawn()
            .expect("starts");
        let output = BufReader::new(writer.stdout.take().expect("piped"));
        let started = output.lines().map_while(Result::ok).any(|line| line == "saving");
        assert!(started, "the writer ended early");

        // A save takes about 10 ms, and longer on a busy machine. The maximum delay grows by 3 ms
        // per launch, so that some saves complete even there. An emulated CPU needs more still.
        if generation > KILLS / 2 && complete_count == 0 {
            slowdown = (slowdown * 2).min(32);
        }
        std::thread::sleep(Duration::from_micros(rng.next() % (3_000 * generation * slowdown)));
        writer.kill().expect("killed");
        let status = writer.wait().expect("reaped");
        assert!(!status.success() && status.code().is_none(), "it ended by itself: {status}");

        let checkpoints = runtime.block_on(list_checkpoints(&store, &job)).expect("lists");
        let (complete, incomplete): (Vec<_>, Vec<_>) = checkpoints
            .into_iter()
            .filter(|stored| stored.generation == Generation(generation))
            .partition(|stored| stored.is_complete);
        for stored in &complete {
            let report = runtime.block_on(verify(&store, &stored.manifest_key, None));
            let report = report.expect("verifies");
            assert!(report.ok, "seed {seed}, generation {generation}: {report:?}");
        }

        let search = find_complete(&store, &job, Some(Generation(generation)));
        let found_count = runtime.block_on(search).expect("lists").len();
        assert_eq!(found_count, complete.len(), "seed {seed}, generation {generation}");
        complete_count += complete.len();
        interrupted.extend(incomplete);
    }

    println!("{complete_count} complete checkpoints, {} interrupted ones", interrupted.len());
    assert!(complete_count > 0 && !interrupted.is_empty(), "the kills had no effect: seed {seed}");

    // Deleting the interrupted checkpoints does not affect the complete ones.
    let complete_before = runtime.block_on(find_complete(&store, &job, None)).expect("lists");
    for stored in &interrupted {
        let deletion = delete_checkpoint(&store, &stored.manifest_key, &no_references);
        runtime.block_on(deletion).expect("deletes");
    }
    let remaining = runtime.block_on(list_checkpoints(&store, &job)).expect("lists");
    assert!(remaining.iter().all(|stored| stored.is_complete), "{remaining:?}");
    assert_eq!(runtime.block_on(find_complete(&store, &job, None)), Ok(complete_before.clone()));

    // The saver of the next generation removes the staging files of killed writers. Their names end
    // in `#N`.
    let staging_file = dir.path().join(format!("{}#9", complete_before[0].manifest_key));
    std::fs::write(&staging_file, "half").expect("written");
    let mut next_options = saver_options(0, 1, Compression::None);
    next_options.generation = Generation(KILLS + 1);
    drop(CheckpointSaver::with_store(store, next_options).expect("starts"));
    let staging_count =
        list_file_names(dir.path()).into_iter().filter(|name| name.contains('#')).count();
    assert_eq!(staging_count, 0, "staging files are left");
}

fn list_file_names(dir: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir).expect("lists").flatten() {
        if entry.path().is_dir() {
            names.extend(list_file_names(&entry.path()));
        } else {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    names
}
