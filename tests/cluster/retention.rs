//! Tests checkpoint retention. After a job, the store holds only the latest checkpoints and those
//! kept permanently. All must be intact, even if a rank was killed.
//!
//! Checkpoints are identified by `(step, generation)`. The generation starts at 1 and increases
//! each time the ranks restart.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::common::{RunningProcess, new_scratch_dir, submit_local, write_small_job};
use api::config::{EncryptionSection, StoreSection};
use api::{Name, Step};
use checkpoint::{CheckpointReader, StoredCheckpoint};
use nix::sys::signal::{Signal, kill};
use serde_json::Value;
use store::Store;

/// The job writes forty checkpoints and keeps two.
const JOB_OVERRIDES: [&str; 4] =
    ["checkpoint.keep=2", "checkpoint.every_steps=5", "resources.ranks=2", "stop.max_steps=200"];

#[test]
fn a_clean_run_leaves_the_newest_checkpoints() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("run");
    let job_process = RunningProcess::start(&mut submit_local(
        &write_small_job(folder, ""),
        &dir,
        &JOB_OVERRIDES,
    ));
    let final_event = job_process.finish().expect_code(0).last_json();
    assert_eq!(
        (&final_event["state"], &final_event["restarts"]),
        (&"succeeded".into(), &0.into()),
        "{final_event}"
    );
    assert_retained_checkpoints(&dir, &[(195, 1), (200, 1)]);
}

#[test]
fn keep_every_steps_retains_checkpoints_permanently() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("run");
    let overrides = [&JOB_OVERRIDES[..], &["checkpoint.keep_every_steps=80"]].concat();
    let job_process =
        RunningProcess::start(&mut submit_local(&write_small_job(folder, ""), &dir, &overrides));
    job_process.finish().expect_code(0);
    assert_retained_checkpoints(&dir, &[(80, 1), (160, 1), (195, 1), (200, 1)]);
}

#[test]
fn keep_best_works_with_encrypted_incremental_checkpoints() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("run");
    let (config, store_config) = write_encryption_config(folder);
    let keep_best = "checkpoint.keep_best={ metric = \"train:loss\", mode = \"max\" }";
    let overrides = [&JOB_OVERRIDES[..], &[keep_best, "checkpoint.incremental=true"]].concat();

    let mut command = submit_local(&write_small_job(folder, ""), &dir, &overrides);
    let mut job_process = RunningProcess::start(command.arg("--config").arg(&config));
    job_process.wait_for_step(53);
    // Each entry is `(rank, pid)`.
    let ranks = job_process.ranks();
    kill(ranks[1].1, Signal::SIGKILL).expect("killed");

    let final_event = job_process.finish().expect_code(0).last_json();
    assert_eq!(
        (&final_event["state"], &final_event["restarts"]),
        (&"succeeded".into(), &1.into()),
        "{final_event}"
    );
    // `keep_best` with mode `max` retains step 5, because the first checkpoint has the largest
    // loss.
    assert_retained_checkpoints_in(&store_config, &dir, &[(5, 1), (195, 2), (200, 2)]);
}

#[test]
fn referenced_shards_survive_garbage_collection_and_can_be_restored() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("run");
    let (config, store_config) = write_encryption_config(folder);

    // Almost no weight changes at this learning rate, and SGD without momentum has no optimizer
    // state. Incremental checkpoints therefore reference earlier shards for the unchanged tensors.
    let frozen_weight_overrides = [
        "checkpoint.incremental=true",
        "hyperparameters.optimizer=\"sgd\"",
        "hyperparameters.momentum=0.0",
        "hyperparameters.learning_rate=0.00000001",
        "hyperparameters.warmup_steps=100000",
    ];
    let overrides = [&JOB_OVERRIDES[..], &frozen_weight_overrides].concat();

    let mut command = submit_local(&write_small_job(folder, ""), &dir, &overrides);
    let mut job_process = RunningProcess::start(command.arg("--config").arg(&config));
    let committed_step = job_process.wait_for_checkpoint(50);
    let lines_before_kill = job_process.lines_read().len();

    // Kill every rank, so that the state must be restored from the store.
    for (_, pid) in job_process.ranks() {
        kill(pid, Signal::SIGKILL).expect("killed");
    }
    let output = job_process.finish().expect_code(0);
    assert_eq!(output.last_json()["state"], "succeeded", "{output:?}");

    let later_lines = output.stdout.lines().skip(lines_before_kill);
    let later_events = later_lines.filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let steps = later_events.filter(|event| event["event"] == "step");
    let first_step = steps.filter_map(|event| event["step"].as_u64()).min();
    assert!(first_step > Some(committed_step), "it continues from a checkpoint: {first_step:?}");

    let store = open_store(&store_config, &dir);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let job: Name = "small".parse().expect("a name");
    let checkpoints =
        runtime.block_on(checkpoint::find_complete(&store, &job, None)).expect("lists");
    assert_eq!(checkpoints.iter().map(|summary| summary.step.0).collect::<Vec<_>>(), [195, 200]);

    let mut referenced_keys = BTreeSet::new();
    for summary in &checkpoints {
        let report = runtime.block_on(checkpoint::verify(&store, &summary.manifest_key, None));
        assert!(report.as_ref().is_ok_and(|report| report.ok), "{report:?}");
        let reader = CheckpointReader::with_store(store.clone(), summary).expect("opens");
        let references = reader.manifest().referenced_keys();
        assert!(!references.is_empty(), "step {}: all was written again", summary.step.0);
        referenced_keys.extend(reader.manifest().all_shards().into_iter().map(|shard| shard.key));
        referenced_keys.insert(summary.manifest_key.clone());
    }

    let objects = runtime.block_on(store.list(&store::keys::checkpoints(&job)));
    let objects: BTreeSet<String> =
        objects.expect("lists").into_iter().map(|object| object.key).collect();
    assert_eq!(objects, referenced_keys, "only the objects that the checkpoints need");
}

#[test]
fn a_killed_rank_leaves_nothing_behind() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("run");
    let mut job_process = RunningProcess::start(&mut submit_local(
        &write_small_job(folder, ""),
        &dir,
        &JOB_OVERRIDES,
    ));

    // Each kill may interrupt a checkpoint.
    for (kill_count, step) in [(1, 12), (2, 53)] {
        job_process.wait_for("the next generation", |event| {
            event["event"] == "status"
                && event["phase"] == "running"
                && event["restarts"] == kill_count - 1
        });
        job_process.wait_for_step(step);
        let ranks = job_process.ranks();
        assert_eq!(ranks.len(), 2, "{ranks:?}");
        kill(ranks[kill_count as usize - 1].1, Signal::SIGKILL).expect("killed");
    }

    let final_event = job_process.finish().expect_code(0).last_json();
    assert_eq!(
        (&final_event["state"], &final_event["restarts"]),
        (&"succeeded".into(), &2.into()),
        "{final_event}"
    );
    assert_retained_checkpoints(&dir, &[(195, 3), (200, 3)]);
}

/// Asserts that exactly the `expected` (step, generation) checkpoints remain, that they are intact,
/// and that there are no other folders.
fn assert_retained_checkpoints(dir: &Path, expected: &[(u64, u64)]) {
    assert_retained_checkpoints_in(&StoreSection::default(), dir, expected);
}

/// Writes a key and a cluster.toml for an encrypted store. Returns the config path and the matching
/// store settings.
fn write_encryption_config(folder: &Path) -> (PathBuf, StoreSection) {
    let key_file = folder.join("key");
    std::fs::write(&key_file, "5a".repeat(32)).expect("written");
    let config = folder.join("cluster.toml");
    let text = format!("[store.encryption]\nkey_file = \"{}\"\n", key_file.display());
    std::fs::write(&config, text).expect("written");

    let encryption = EncryptionSection { key_file, ..EncryptionSection::default() };
    (config, StoreSection { encryption, ..StoreSection::default() })
}

/// Opens the store of the cluster in `dir`.
fn open_store(store_config: &StoreSection, dir: &Path) -> Store {
    let root = std::fs::canonicalize(dir.join("store")).expect("a store");
    Store::open(store_config, &format!("file://{}", root.display())).expect("opens")
}

fn assert_retained_checkpoints_in(
    store_config: &StoreSection,
    dir: &Path,
    expected: &[(u64, u64)],
) {
    let job: Name = "small".parse().expect("a name");
    let root = dir.join("store");
    let store = open_store(store_config, dir);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");

    let checkpoints = runtime.block_on(checkpoint::list_checkpoints(&store, &job)).expect("lists");
    let step_and_generation = |stored: &StoredCheckpoint| (stored.step.0, stored.generation.0);
    assert_eq!(checkpoints.iter().map(step_and_generation).collect::<Vec<_>>(), expected);

    for StoredCheckpoint { step: Step(step), manifest_key, .. } in &checkpoints {
        let report = runtime.block_on(checkpoint::verify(&store, manifest_key, None));
        let report = report.expect("verifies");
        assert!(report.ok && report.tensors > 0, "step {step}: {report:?}");
    }

    let folders = std::fs::read_dir(root.join(store::keys::checkpoints(&job)));
    assert_eq!(folders.expect("a folder").count(), expected.len(), "and nothing else");
}
