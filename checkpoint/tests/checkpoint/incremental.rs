//! Incremental checkpoints: tensors that have not changed are not written again, and shards that
//! another checkpoint refers to are not deleted.

use std::sync::Arc;

use crate::support::failing::{FailurePlan, InjectedFailure};
use crate::support::{TrainingState, job_name, manifest_info, restore, runtime, saver_options};
use api::job::Compression;
use api::protocol::events::CheckpointInfo;
use api::{Generation, Step};
use checkpoint::{
    CheckpointReader, CheckpointSaver, RetainedManifest, SaveError, ShardReferences,
    delete_checkpoint, delete_orphans, find_complete, find_orphans, list_checkpoints, verify,
};
use object_store::memory::InMemory;
use store::{Store, keys};

fn in_memory_store() -> Store {
    Store::with_inner(Arc::new(InMemory::new()), "memory")
}

fn incremental_saver(store: &Store, compression: Compression) -> CheckpointSaver {
    let options =
        checkpoint::SaverOptions { incremental: true, ..saver_options(0, 1, compression) };
    CheckpointSaver::with_store(store.clone(), options).expect("starts")
}

fn save(
    saver: &mut CheckpointSaver,
    state: &TrainingState,
    step: u64,
) -> Result<CheckpointInfo, SaveError> {
    saver.stage(Step(step), &state.tensor_refs())?;
    let shard = saver.wait_shard(Step(step))?;
    saver.commit(Step(step), vec![shard], manifest_info());
    saver.wait_committed(Step(step))
}

/// Builds a state with one tensor per `(length, fill value)` pair.
fn constant_state(tensors: &[(usize, f32)]) -> TrainingState {
    let tensor = |(index, (length, value)): (usize, &(usize, f32))| {
        (format!("model.t{index}"), vec![*length], vec![*value; *length])
    };
    TrainingState(tensors.iter().enumerate().map(tensor).collect())
}

#[test]
fn after_an_error_only_missing_manifests_are_read_again() {
    let inner = Arc::new(InMemory::new());
    let reliable_store = Store::with_inner(inner.clone(), "memory");
    let mut saver = incremental_saver(&reliable_store, Compression::None);
    let records: Vec<CheckpointInfo> = (1..=12)
        .map(|step| save(&mut saver, &constant_state(&[(10, 1.0)]), step).expect("saves"))
        .collect();
    let retained: Vec<RetainedManifest<'_>> = records.iter().map(retained_manifest).collect();

    // Only call 6 fails.
    let plan = FailurePlan::new(InjectedFailure::Expired, 6, false);
    let failing_store = plan.wrap_store(inner);
    let mut references = ShardReferences::default();
    let runtime = runtime();

    runtime.block_on(references.read(&failing_store, &retained)).expect_err("refused once");
    runtime.block_on(references.read(&failing_store, &retained)).expect("all are read");
    assert_eq!(plan.calls(), retained.len() + 1);
    let first = CheckpointReader::with_store(reliable_store, &records[0]).expect("opens");
    assert!(references.contains(&first.manifest().shards[0].key));
}

fn reused_shard_keys(store: &Store, record: &CheckpointInfo) -> Vec<String> {
    let reader = CheckpointReader::with_store(store.clone(), record).expect("opens");
    reader.manifest().referenced_keys().into_iter().map(str::to_owned).collect()
}

#[test]
fn unchanged_tensors_are_not_written_again() {
    for compression in [Compression::None, Compression::Zstd] {
        let store = in_memory_store();
        let mut saver = incremental_saver(&store, compression);
        let frozen_elements = 100_000;
        // Random values, which do not compress well.
        let mut model_state = TrainingState::new(5, frozen_elements);
        let first = save(&mut saver, &model_state, 1).expect("saves");
        assert_eq!(reused_shard_keys(&store, &first), Vec::<String>::new());

        for step in 2..5 {
            // Change one element of a small tensor. Each tensor is (name, shape, data).
            model_state.0[1].2[0] += 1.0;
            let record = save(&mut saver, &model_state, step).expect("saves");
            assert!(record.bytes < first.bytes / 20, "{} of {}", record.bytes, first.bytes);
            assert_eq!(reused_shard_keys(&store, &record).len(), 1, "{step}");
            assert_eq!(
                restore(&store, &record, &model_state).as_ref(),
                Ok(&model_state),
                "{compression:?} {step}"
            );
            let report = runtime().block_on(verify(&store, &record.manifest_key, None));
            let report = report.expect("verifies");
            assert!(report.ok && report.shards == 2, "{report:?}");
        }

        // Everything changes, so there are no references any more.
        model_state
            .0
            .iter_mut()
            .for_each(|(_, _, data)| data.iter_mut().for_each(|value| *value += 1.0));
        let last = save(&mut saver, &model_state, 9).expect("saves");
        assert_eq!(reused_shard_keys(&store, &last), Vec::<String>::new());
        let complete = runtime().block_on(find_complete(&store, &job_name(), None)).expect("lists");
        assert_eq!(complete.len(), 5);
        assert_eq!(complete.last(), Some(&last));
    }
}

#[test]
fn restored_job_reuses_shards_of_its_base_checkpoint() {
    let store = in_memory_store();
    let model_state = constant_state(&[(50_000, 1.0), (8, 2.0)]);
    let first =
        save(&mut incremental_saver(&store, Compression::None), &model_state, 1).expect("saves");

    let reader = CheckpointReader::with_store(store.clone(), &first).expect("opens");

    let mut next_options = saver_options(0, 1, Compression::None);
    next_options.generation = Generation(4);
    next_options.incremental = true;
    let mut next_saver = CheckpointSaver::with_store(store.clone(), next_options).expect("starts");
    next_saver.set_base_checkpoint(reader.manifest());

    let second = save(&mut next_saver, &model_state, 2).expect("saves");
    assert_eq!(reused_shard_keys(&store, &second).len(), 1);
    assert_eq!(restore(&store, &second, &model_state).as_ref(), Ok(&model_state));
}

#[test]
fn mostly_outdated_shard_is_not_reused() {
    let store = in_memory_store();
    let mut saver = incremental_saver(&store, Compression::None);
    // A shard is reused only if at least half of it is unchanged. Step 2 leaves 49 % unchanged, and
    // step 3 leaves 51 %.
    let first = constant_state(&[(51, 1.0), (49, 1.0)]);
    save(&mut saver, &first, 1).expect("saves");

    let second = constant_state(&[(51, 2.0), (49, 1.0)]);
    let record = save(&mut saver, &second, 2).expect("saves");
    assert_eq!(reused_shard_keys(&store, &record), Vec::<String>::new());

    let third = constant_state(&[(51, 2.0), (49, 3.0)]);
    let record = save(&mut saver, &third, 3).expect("saves");
    assert_eq!(reused_shard_keys(&store, &record).len(), 1);
    assert_eq!(restore(&store, &record, &third).as_ref(), Ok(&third));
}

#[test]
fn manifest_reuses_only_shards_of_the_previous_checkpoint() {
    let store = in_memory_store();
    let mut saver = incremental_saver(&store, Compression::None);
    let model_state = constant_state(&[(500, 1.0)]);
    saver.stage(Step(1), &model_state.tensor_refs()).expect("stages");
    saver.wait_shard(Step(1)).expect("written");

    // Step 1 is never committed, so its shard could be deleted although step 2 needs it.
    let error = save(&mut saver, &model_state, 2).expect_err("refused");
    assert!(
        error.to_string().contains("which the previous checkpoint does not contain"),
        "{error}"
    );
    let complete = runtime().block_on(find_complete(&store, &job_name(), None)).expect("lists");
    assert_eq!(complete, []);
}

#[test]
fn missing_or_corrupt_reused_shard_is_detected() {
    let store = in_memory_store();
    let mut saver = incremental_saver(&store, Compression::None);
    let model_state = constant_state(&[(5000, 1.0), (8, 2.0)]);
    save(&mut saver, &model_state, 1).expect("saves");
    let record = save(&mut saver, &model_state, 2).expect("saves");

    let key = reused_shard_keys(&store, &record).remove(0);

    let runtime = runtime();
    let bytes = runtime.block_on(store.get(&key)).expect("reads");
    let mut corrupted = bytes.to_vec();
    corrupted[bytes.len() / 2] ^= 1;
    runtime.block_on(store.put(&key, corrupted.into())).expect("writes");

    let report = runtime.block_on(verify(&store, &record.manifest_key, None)).expect("verifies");
    assert!(!report.ok && report.problems[0].contains(&key), "{report:?}");
    assert!(restore(&store, &record, &model_state).is_err());

    runtime.block_on(store.delete(&key)).expect("deletes");
    let complete = runtime.block_on(find_complete(&store, &job_name(), None)).expect("lists");
    assert_eq!(complete, [], "both need the missing shard");
}

/// Tries every way that three tensors can change over three steps, retaining one or two
/// checkpoints. After each deletion the retained checkpoints must be complete, and retaining none
/// must empty the store.
#[test]
fn shards_reused_by_a_retained_checkpoint_are_not_deleted() {
    let runtime = runtime();
    let lengths = [60, 30, 10];
    let mut reuse_count = 0;
    // Each octal digit of `changes` is a bit mask of the tensors that change in one of the steps 2
    // to 4.
    for changes in 0..8u32.pow(3) {
        let retention = 1 + changes as usize % 2;
        let store = in_memory_store();
        let mut saver = incremental_saver(&store, Compression::None);
        let mut values = [0.0f32; 3];
        let mut retained: Vec<(CheckpointInfo, TrainingState)> = Vec::new();

        for step in 1..=4u64 {
            for (tensor, value) in values.iter_mut().enumerate() {
                let mask = changes / 8u32.pow((step as u32).saturating_sub(2)) % 8;
                *value += if step > 1 && mask & (1 << tensor) != 0 { 1.0 } else { 0.0 };
            }

            let model_state = constant_state(&[0, 1, 2].map(|i| (lengths[i], values[i])));
            let record = save(&mut saver, &model_state, step).expect("saves");
            reuse_count += reused_shard_keys(&store, &record).len();
            retained.push((record, model_state));
            retained.drain(..retained.len().saturating_sub(retention));

            collect_garbage(&runtime, &store, &retained);
            for (record, model_state) in &retained {
                let restored_state = restore(&store, record, model_state);
                assert_eq!(
                    restored_state.as_ref(),
                    Ok(model_state),
                    "changes {changes:o}, step {step}"
                );
            }
            let complete =
                runtime.block_on(find_complete(&store, &job_name(), None)).expect("lists");
            assert_eq!(complete.len(), retained.len(), "changes {changes:o}, step {step}");
        }

        collect_garbage(&runtime, &store, &[]);
        let leftovers = runtime.block_on(store.list("")).expect("lists");
        assert_eq!(leftovers, [], "changes {changes:o}");
    }
    assert!(reuse_count > 500, "only {reuse_count} shards were referred to");
}

fn retained_manifest(record: &CheckpointInfo) -> RetainedManifest<'_> {
    RetainedManifest { manifest_key: &record.manifest_key, digest: Some(&record.manifest_digest) }
}

/// Deletes all checkpoints except the retained ones, as the coordinator leader does.
fn collect_garbage(
    runtime: &tokio::runtime::Runtime,
    store: &Store,
    retained: &[(CheckpointInfo, TrainingState)],
) {
    runtime.block_on(async {
        let retained: Vec<RetainedManifest<'_>> =
            retained.iter().map(|(record, _)| retained_manifest(record)).collect();
        let mut references = ShardReferences::default();
        references.read(store, &retained).await.expect("reads");
        for stored in list_checkpoints(store, &job_name()).await.expect("lists").into_iter().rev() {
            if !retained.iter().any(|manifest| manifest.manifest_key == stored.manifest_key) {
                delete_checkpoint(store, &stored.manifest_key, &references).await.expect("deletes");
            }
        }
    });
}

#[test]
fn a_checkpoint_without_references_can_be_read_by_the_previous_release() {
    let store = in_memory_store();
    let mut saver = incremental_saver(&store, Compression::None);
    let model_state = constant_state(&[(50, 1.0), (8, 2.0)]);
    save(&mut saver, &model_state, 1).expect("saves");
    save(&mut saver, &model_state, 2).expect("saves");

    let version = |step| {
        let key = keys::manifest(&job_name(), Step(step), Generation(3));
        let bytes = runtime().block_on(store.get(&key)).expect("reads");
        let manifest: serde_json::Value = serde_json::from_slice(&bytes).expect("parses");
        manifest["version"].clone()
    };
    // Only a manifest that reuses shards needs format version 3.
    assert_eq!((version(1), version(2)), (2.into(), 3.into()));
}

#[test]
fn orphans_are_in_no_manifest_and_have_no_writer() {
    let store = in_memory_store();
    let mut saver = incremental_saver(&store, Compression::None);
    let model_state = constant_state(&[(500, 1.0), (8, 2.0)]);
    let first = save(&mut saver, &model_state, 1).expect("saves");
    let second = save(&mut saver, &model_state, 2).expect("saves");

    // Delete the first checkpoint, except for the shard that the second references. Step 3 is never
    // committed.
    let runtime = runtime();
    let mut shard_references = ShardReferences::default();
    runtime.block_on(shard_references.read(&store, &[retained_manifest(&second)])).expect("reads");
    runtime
        .block_on(delete_checkpoint(&store, &first.manifest_key, &shard_references))
        .expect("deletes");
    saver.stage(Step(3), &constant_state(&[(500, 9.0), (8, 9.0)]).tensor_refs()).expect("stages");
    let uncommitted_key = saver.wait_shard(Step(3)).expect("written").key;

    // Neither object is an orphan yet. The shard belongs to generation 4 (the job's next launch),
    // which may still write its manifest. The log belongs to no checkpoint.
    let in_progress_key = keys::shard(&job_name(), Step(4), Generation(4), api::Rank(0), "ab");
    runtime.block_on(store.put(&in_progress_key, "shard".into())).expect("writes");
    runtime.block_on(store.put("jobs/digits/logs/g3/r0/0", "line".into())).expect("writes");

    // The model of generation 2 is recorded.
    let models = [2, 3, 4].map(|generation| keys::model(&job_name(), Generation(generation)));
    for model in &models {
        runtime.block_on(store.put(&format!("{model}/model.json"), "{}".into())).expect("writes");
    }
    let recorded_models = [models[0].clone()].into();

    let find_orphans_through = |last_finished| {
        runtime.block_on(find_orphans(
            &store,
            &job_name(),
            Generation(last_finished),
            &recorded_models,
        ))
    };
    let orphan_keys = |orphans: &[store::ObjectInfo]| {
        orphans.iter().map(|orphan| orphan.key.clone()).collect::<Vec<_>>()
    };

    assert_eq!(orphan_keys(&find_orphans_through(2).expect("lists")), Vec::<String>::new());
    let orphans = find_orphans_through(3).expect("lists");
    assert_eq!(orphan_keys(&orphans), [uncommitted_key, format!("{}/model.json", models[1])]);
    runtime.block_on(delete_orphans(&store, &orphans)).expect("deletes");
    assert_eq!(
        orphan_keys(&find_orphans_through(4).expect("lists")),
        [in_progress_key, format!("{}/model.json", models[2])]
    );
    assert_eq!(restore(&store, &second, &model_state).as_ref(), Ok(&model_state));

    // An unreadable manifest is an error, because the shards it needs are unknown.
    let manifest = keys::manifest(&job_name(), Step(2), Generation(3));
    runtime.block_on(store.put(&manifest, "no manifest".into())).expect("writes");
    assert!(find_orphans_through(3).is_err());
}
