//! Tests checkpoints in a local directory: intact ones restore exactly, and corrupted ones are
//! rejected.

use std::fs;
use std::path::PathBuf;

use crate::support::{
    TrainingState, flip_bit, folder_store, job_name, restore, runtime, save, saver_options,
};
use api::config::StoreSection;
use api::job::Compression;
use api::{Generation, Step};
use checkpoint::{
    CheckpointReader, CheckpointSaver, Dtype, Manifest, RestoreError, SaveError, SharedMemoryPiece,
    Slice, StoredCheckpoint, TensorRef,
};
use store::{Store, StoreError, keys};

#[test]
fn checkpoints_of_any_number_of_ranks_are_restored() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = folder_store(&dir.path().join("made/when absent"));
    let runtime = runtime();
    // The arguments are a seed and a size.
    let state = TrainingState::new(1, 400_000);
    let mut exports = Vec::new();
    let mut step = 0;

    for compression in [Compression::None, Compression::Zstd] {
        for world_size in [1, 3, 16] {
            step += 1;
            let record = save(&store, &state, step, world_size, compression).expect("saves");
            // The test helpers always save as generation 3, the job's third launch.
            assert_eq!((record.step, record.generation), (Step(step), Generation(3)));
            assert_eq!(restore(&store, &record, &state).expect("restores"), state);

            let report = runtime.block_on(checkpoint::verify(
                &store,
                &record.manifest_key,
                Some(&record.manifest_digest),
            ));
            let report = report.expect("verifies");
            assert!(report.ok, "{report:?}");
            assert_eq!(report.shards, u64::from(world_size));
            assert_eq!((report.tensors, report.bytes), (state.0.len() as u64, record.bytes));

            let path = dir.path().join(format!("{step}.safetensors"));
            let report = runtime.block_on(checkpoint::export_weights(&store, &record, &path));
            let report = report.expect("exports");
            assert_eq!(report.bytes, fs::metadata(&path).expect("a file").len());
            exports.push((report.sha256, fs::read(&path).expect("a file")));
        }
    }

    exports.dedup();
    let [(sha256, bytes)] = &exports[..] else { panic!("exports differ") };

    // A finished job writes the same file as an export.
    let model: Vec<(String, TensorRef<'_>)> = state
        .tensor_refs()
        .into_iter()
        .filter_map(|t| Some((t.name.strip_prefix("model.")?.to_owned(), t)))
        .collect();
    let shapes: Vec<_> = model.iter().map(|(name, t)| (name.as_str(), t.shape)).collect();

    // Rank 0 in a world size of 1.
    let mut saver =
        CheckpointSaver::with_store(store.clone(), saver_options(0, 1, Compression::Zstd))
            .expect("up");
    let (key, model_sha256, size) = saver
        .put_model(&shapes, |index| Some(model[index].1.data.to_vec()), b"{}")
        .expect("writes");
    assert_eq!((&model_sha256, size), (sha256, bytes.len() as u64));
    assert_eq!(key, keys::model(&job_name(), Generation(3)));
    let weights = runtime.block_on(store.get(&format!("{key}/model.safetensors"))).expect("there");
    assert_eq!(&weights[..], &bytes[..]);
    assert_eq!(runtime.block_on(store.get(&format!("{key}/model.json"))).expect("there"), "{}");

    let complete = runtime.block_on(checkpoint::find_complete(&store, &job_name(), None));
    let steps: Vec<u64> = complete.expect("lists").iter().map(|record| record.step.0).collect();
    assert_eq!(steps, [1, 2, 3, 4, 5, 6]);
    let other_generation =
        runtime.block_on(checkpoint::find_complete(&store, &job_name(), Some(Generation(4))));
    assert_eq!(other_generation, Ok(vec![]));
}

#[test]
fn shards_of_the_same_state_have_the_same_bytes() {
    let state = TrainingState::new(2, 100_000);
    for compression in [Compression::None, Compression::Zstd] {
        let digests = || -> Vec<String> {
            let dir = tempfile::tempdir().expect("a folder");
            let store = folder_store(dir.path());
            let record = save(&store, &state, 5, 2, compression).expect("saves");
            let reader = CheckpointReader::with_store(store, &record).expect("opens");
            reader.manifest().shards.iter().map(|shard| shard.blake3.clone()).collect()
        };
        assert_eq!(digests(), digests());
    }
}

/// A saved checkpoint whose files a test can corrupt.
struct CheckpointFixture {
    store: Store,
    dir: tempfile::TempDir,
    state: TrainingState,
    record: api::protocol::events::CheckpointInfo,
}

impl CheckpointFixture {
    fn new(compression: Compression) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let store = folder_store(dir.path());
        let state = TrainingState::new(3, 20_000);
        // Save step 7 with two ranks.
        let record = save(&store, &state, 7, 2, compression).expect("saves");
        Self { store, dir, state, record }
    }

    fn manifest(&self) -> Manifest {
        let bytes = fs::read(self.path(&self.record.manifest_key)).expect("a manifest");
        serde_json::from_slice(&bytes).expect("a manifest")
    }

    fn path(&self, key: &str) -> PathBuf {
        self.dir.path().join(key)
    }

    fn second_shard(&self) -> (String, PathBuf) {
        let key = self.manifest().shards[1].key.clone();
        let path = self.path(&key);
        (key, path)
    }

    fn restore_error(&self) -> RestoreError {
        restore(&self.store, &self.record, &self.state).expect_err("refused")
    }

    /// Asserts that verification fails, and returns the problems it reports.
    fn verify_problems(&self) -> String {
        let digest = Some(self.record.manifest_digest.as_str());
        let report =
            runtime().block_on(checkpoint::verify(&self.store, &self.record.manifest_key, digest));
        let report = report.expect("verifies");
        assert!(!report.ok && !report.problems.is_empty());
        report.problems.join("; ")
    }
}

#[test]
fn any_changed_byte_is_rejected() {
    for compression in [Compression::None, Compression::Zstd] {
        let fixture = CheckpointFixture::new(compression);
        let (key, path) = fixture.second_shard();
        let length = fs::metadata(&path).expect("a file").len();

        for offset in [0, 9, length / 3, length - 1] {
            flip_bit(&path, offset);
            let error = fixture.restore_error();
            let message = error.to_string();
            assert!(!error.is_retryable());
            assert!(message.contains(&key) && message.contains("r1"), "{message}");
            assert!(message.contains("not those that were written"), "{message}");
            assert!(fixture.verify_problems().contains(&key));

            let export_path = fixture.path("out.safetensors");
            let export_result = runtime().block_on(checkpoint::export_weights(
                &fixture.store,
                &fixture.record,
                &export_path,
            ));
            assert!(export_result.is_err() && !export_path.exists(), "half an export");
            flip_bit(&path, offset);
        }
        assert_eq!(restore(&fixture.store, &fixture.record, &fixture.state), Ok(fixture.state));
    }
}

#[test]
fn truncated_extended_and_missing_shards_are_rejected() {
    let fixture = CheckpointFixture::new(Compression::None);
    let (key, path) = fixture.second_shard();
    let original_bytes = fs::read(&path).expect("a file");
    let complete_checkpoints =
        || runtime().block_on(checkpoint::find_complete(&fixture.store, &job_name(), None));
    assert_eq!(complete_checkpoints(), Ok(vec![fixture.record.clone()]));

    fs::write(&path, &original_bytes[..original_bytes.len() - 1]).expect("writes");
    let message = fixture.restore_error().to_string();
    assert!(message.contains(&key) && message.contains("expected"), "{message}");
    assert!(fixture.verify_problems().contains(&key));
    assert_eq!(complete_checkpoints(), Ok(vec![]));

    fs::write(&path, [&original_bytes[..], b"x"].concat()).expect("writes");
    assert!(fixture.restore_error().to_string().contains(&key));

    fs::remove_file(&path).expect("removes");
    let error = fixture.restore_error();
    assert!(matches!(error, RestoreError::Store(StoreError::NotFound { .. })), "{error}");
    assert!(error.to_string().contains(&key));
    assert!(fixture.verify_problems().contains(&key));
    assert_eq!(complete_checkpoints(), Ok(vec![]));
}

#[test]
fn modified_manifest_is_rejected() {
    let fixture = CheckpointFixture::new(Compression::None);
    let path = fixture.path(&fixture.record.manifest_key);
    let original_bytes = fs::read(&path).expect("a manifest");

    flip_bit(&path, original_bytes.len() as u64 / 2);
    let error = fixture.restore_error();
    assert!(matches!(error, RestoreError::NotRecorded { .. }), "{error}");
    assert!(fixture.verify_problems().contains("not the one that was recorded"));

    // An inconsistent manifest is rejected even if its digest matches the recorded one.
    let error_after_edit = |change: &dyn Fn(&mut Manifest)| {
        let mut manifest: Manifest = serde_json::from_slice(&original_bytes).expect("a manifest");
        change(&mut manifest);
        let bytes = serde_json::to_vec(&manifest).expect("bytes");
        fs::write(&path, &bytes).expect("writes");
        let mut record = fixture.record.clone();
        record.manifest_digest = blake3::hash(&bytes).to_hex().to_string();

        let error = restore(&fixture.store, &record, &fixture.state).expect_err("refused");
        let report =
            runtime().block_on(checkpoint::verify(&fixture.store, &record.manifest_key, None));
        assert!(!report.expect("verifies").ok, "verify accepted what restore refuses: {error}");
        error.to_string()
    };

    let message = error_after_edit(&|m| m.job = "other".parse().expect("a name"));
    assert!(message.contains("jobs/other/"), "{message}");
    let message = error_after_edit(&|m| m.version = 99);
    assert!(message.contains("version 99, expected at most 3"), "{message}");
    let message = error_after_edit(&|m| drop(m.shards.pop()));
    assert!(message.contains("1 shards for a world size of 2"), "{message}");
    let message = error_after_edit(&|m| m.shards.reverse());
    assert!(message.contains("belongs to r1"), "{message}");
    let message = error_after_edit(&|m| m.shards[0].bytes = u64::MAX);
    assert!(message.contains("sizes are invalid"), "{message}");
    let message = error_after_edit(&|m| m.shards[1].tensors[0].shape = vec![u64::MAX, 2]);
    assert!(message.contains("shape"), "{message}");
    let message = error_after_edit(&|m| m.shards[1].tensors[0].offset += 4);
    assert!(message.contains("one after another"), "{message}");
    let message = error_after_edit(&|m| m.shards[1].key = "jobs/digits/checkpoints/x".into());
    assert!(message.contains("does not lie in"), "{message}");
    let message = error_after_edit(&|m| {
        let duplicate = m.shards[0].clone();
        m.shards[1] = checkpoint::ShardEntry { rank: api::Rank(1), ..duplicate };
    });
    assert!(message.contains("the key of two shards"), "{message}");

    fs::write(&path, "{").expect("writes");
    assert!(fixture.verify_problems().contains("not a manifest"));
}

#[test]
fn a_decompression_bomb_is_stopped_at_the_declared_length() {
    let fixture = CheckpointFixture::new(Compression::Zstd);
    let (key, path) = fixture.second_shard();

    // Compress 1 GiB of zeros into a tiny shard, and give it an otherwise valid manifest.
    let bomb = zstd::stream::encode_all(std::io::Read::take(std::io::repeat(0), 1 << 30), 1);
    let bomb = bomb.expect("compresses");
    fs::write(&path, &bomb).expect("writes");

    let mut manifest = fixture.manifest();
    manifest.shards[1].stored_bytes = bomb.len() as u64;
    manifest.shards[1].blake3 = blake3::hash(&bomb).to_hex().to_string();
    let bytes = serde_json::to_vec(&manifest).expect("bytes");
    fs::write(fixture.path(&fixture.record.manifest_key), &bytes).expect("writes");
    let mut record = fixture.record.clone();
    record.manifest_digest = blake3::hash(&bytes).to_hex().to_string();

    let message =
        restore(&fixture.store, &record, &fixture.state).expect_err("refused").to_string();
    assert!(message.contains(&key), "{message}");
}

#[test]
fn tensors_must_match_the_model_exactly() {
    let fixture = CheckpointFixture::new(Compression::None);
    let error_for = |state: &TrainingState| {
        restore(&fixture.store, &fixture.record, state).expect_err("refused")
    };

    let mut extra_tensor = fixture.state.clone();
    // Each tensor is (name, shape, data).
    extra_tensor.0.push(("model.new".into(), vec![2], vec![0.0; 2]));
    assert!(error_for(&extra_tensor).to_string().contains("tensor `model.new` is in no shard"));

    let mut missing_tensor = fixture.state.clone();
    let (removed_name, ..) = missing_tensor.0.pop().expect("a tensor");
    assert!(
        error_for(&missing_tensor)
            .to_string()
            .contains(&format!("it contains tensor `{removed_name}`"))
    );

    let mut transposed = fixture.state.clone();
    transposed.0[0].1.reverse();
    let message = error_for(&transposed).to_string();
    assert!(message.contains("model.embed.weight") && message.contains("expected"), "{message}");

    let mut wrong_size = fixture.state.clone();
    wrong_size.0[1].1 = vec![8];
    assert!(matches!(error_for(&wrong_size), RestoreError::Target { .. }));

    let record = api::protocol::events::CheckpointInfo { step: Step(8), ..fixture.record.clone() };
    let error = restore(&fixture.store, &record, &fixture.state).expect_err("refused");
    assert!(matches!(error, RestoreError::NotRecorded { .. }), "{error}");
}

#[test]
fn saver_rejects_invalid_calls_and_stays_usable() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = folder_store(dir.path());
    let state = TrainingState::new(4, 4000);
    let mut saver =
        CheckpointSaver::with_store(store.clone(), saver_options(0, 1, Compression::None))
            .expect("up");

    assert_eq!(saver.wait_shard(Step(1)), Err(SaveError::UnknownStep(1)));
    assert_eq!(saver.wait_committed(Step(1)), Err(SaveError::UnknownStep(1)));
    let duplicates = [state.tensor_refs()[0], state.tensor_refs()[0]];
    assert!(matches!(saver.stage(Step(1), &duplicates), Err(SaveError::Format(_))));

    // Stage more steps than the saver holds in memory at once.
    for step in 1..=5 {
        saver.stage(Step(step), &state.tensor_refs()).expect("stages");
    }
    assert_eq!(
        saver.stage(Step(5), &state.tensor_refs()),
        Err(SaveError::StepOrder { step: 5, last: 5 })
    );

    let step_5_shard = saver.wait_shard(Step(5)).expect("written");
    saver.commit(Step(4), vec![], crate::support::manifest_info());
    let message = saver.wait_committed(Step(4)).expect_err("no shards").to_string();
    assert!(message.contains("0 shards for a world size of 1"), "{message}");

    // Committing fails if a shard is not in this store.
    let mut missing_shard = step_5_shard.clone();
    missing_shard.key = missing_shard.key.replace("rank-00000", "rank-00009");
    saver.commit(Step(5), vec![missing_shard], crate::support::manifest_info());
    let error = saver.wait_committed(Step(5)).expect_err("missing");
    assert!(error.to_string().contains("same store"), "{error}");

    saver.commit(Step(5), vec![step_5_shard.clone()], crate::support::manifest_info());
    let record = saver.wait_committed(Step(5)).expect("committed");

    // A second process of the same generation changes nothing.
    let mut second_saver =
        CheckpointSaver::with_store(store.clone(), saver_options(0, 1, Compression::None))
            .expect("up");
    second_saver.stage(Step(5), &state.tensor_refs()).expect("stages");
    let shard = second_saver.wait_shard(Step(5)).expect("written");
    assert_ne!(shard.key, step_5_shard.key, "a shard was overwritten");
    second_saver.commit(Step(5), vec![shard], crate::support::manifest_info());
    assert!(matches!(second_saver.wait_committed(Step(5)), Err(SaveError::Superseded(_))));
    assert_eq!(restore(&store, &record, &state), Ok(state.clone()));

    saver.finish().expect("all done");
}

#[test]
fn incomplete_checkpoints_are_listed_and_deleted() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = folder_store(dir.path());
    let state = TrainingState::new(4, 4000);
    let list =
        || runtime().block_on(checkpoint::list_checkpoints(&store, &job_name())).expect("lists");
    assert_eq!(list(), []);
    let records =
        [3, 5].map(|step| save(&store, &state, step, 2, Compression::None).expect("saved"));

    // Killed writers leave staging files and empty folders. `notes` is not a checkpoint.
    let checkpoints_dir = dir.path().join(keys::checkpoints(&job_name()));
    let interrupted_key = keys::manifest(&job_name(), Step(7), Generation(3));
    let staging_file = checkpoints_dir.join("000000000005-g3/rank-00000-ab.safetensors#1");
    fs::write(staging_file, "half").expect("written");
    fs::create_dir(checkpoints_dir.join("000000000007-g3")).expect("made");
    fs::create_dir(checkpoints_dir.join("notes")).expect("made");

    let stored_checkpoint = |step, manifest_key: &str, is_complete| StoredCheckpoint {
        step: Step(step),
        generation: Generation(3),
        manifest_key: manifest_key.to_owned(),
        is_complete,
    };
    let [first, second] = records.map(|record| record.manifest_key);
    let expected = [
        stored_checkpoint(3, &first, true),
        stored_checkpoint(5, &second, true),
        stored_checkpoint(7, &interrupted_key, false),
    ];
    assert_eq!(list(), expected);

    let delete = |key: &str| {
        let no_references = checkpoint::ShardReferences::default();
        runtime().block_on(checkpoint::delete_checkpoint(&store, key, &no_references))
    };
    assert!(matches!(delete("not/a/manifest"), Err(StoreError::Key { .. })));
    // The last key is deleted twice, which must not fail.
    for key in [&second, &interrupted_key, &interrupted_key] {
        delete(key).expect("deleted");
    }
    assert_eq!(list(), expected[..1]);

    let mut names: Vec<_> = fs::read_dir(&checkpoints_dir)
        .expect("a folder")
        .map(|entry| entry.expect("an entry").file_name())
        .collect();
    names.sort();
    assert_eq!(names, ["000000000003-g3", "notes"]);
}

#[test]
fn objects_are_put_listed_and_deleted() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = folder_store(dir.path());
    runtime().block_on(async {
        store.probe().await.expect("a folder can hold checkpoints");
        for (key, content) in
            [("data/a/1.csv", "one"), ("data/a/b/2.csv", "two"), ("data/ab", "no")]
        {
            store.put(key, content.into()).await.expect("writes");
        }
        let objects = store.list("data/a").await.expect("lists");
        let objects: Vec<(&str, u64)> = objects.iter().map(|o| (o.key.as_str(), o.bytes)).collect();
        assert_eq!(objects, [("data/a/1.csv", 3), ("data/a/b/2.csv", 3)]);
        assert_eq!(store.list("probe").await, Ok(vec![]), "the probe left something");
        assert_eq!(store.list("nowhere").await, Ok(vec![]));

        assert_eq!(store.put_if_absent("x", "mine".into()).await, Ok(true));
        assert_eq!(store.put_if_absent("x", "yours".into()).await, Ok(false));
        assert_eq!(store.put_if_absent("x", "mine".into()).await, Ok(true), "a repeated own write");
        // The last argument is the expected size of the object.
        assert_eq!(store.get_range("x", 1..3, 4).await.expect("reads"), "in");
        assert!(matches!(store.get_range("x", 1..9, 9).await, Err(StoreError::Corrupt { .. })));
        assert!(matches!(store.get_range("x", 7..9, 9).await, Err(StoreError::Corrupt { .. })));
        assert!(matches!(store.get_bounded("x", 3).await, Err(StoreError::TooLarge { .. })));
        assert!(matches!(store.get("../x").await, Err(StoreError::Key { .. })));
        store.delete("x").await.expect("deletes");
        store.delete("x").await.expect("deletes again");
        assert!(store.get("x").await.expect_err("gone").is_not_found());
    });
}

#[test]
fn invalid_uri_gives_a_clear_error() {
    let dir = tempfile::tempdir().expect("a folder");
    let file = dir.path().join("file");
    fs::write(&file, "").expect("writes");
    let below_file_uri = format!("file://{}", file.join("below").display());
    let file_uri = format!("file://{}", file.display());

    for (uri, expected_message) in [
        ("", "expected `file:///folder` or `s3://bucket/prefix`"),
        ("/tmp/x", "expected `file:///folder`"),
        ("file://relative", "absolute"),
        ("s3://", "no bucket"),
        (&file_uri, "expected a folder"),
        (&below_file_uri, "expected a folder"),
    ] {
        let error = Store::open(&StoreSection::default(), uri).expect_err("refused");
        assert!(error.to_string().contains(expected_message), "{uri}: {error}");
        assert!(!error.is_retryable());
    }
}

#[test]
fn a_shard_is_written_only_from_a_finished_copy() {
    let state = TrainingState::new(1, 4000);
    let mut pieces = Vec::new();
    let mut memory: Vec<u8> = Vec::new();
    for (name, shape, values) in &state.0 {
        let shape = Vec::from_iter(shape.iter().map(|extent| *extent as u64));
        let slice = Slice::whole(&shape);
        pieces.push(SharedMemoryPiece::new(name.clone(), Dtype::F32, shape, slice, memory.len()));
        memory.extend_from_slice(bytemuck::cast_slice(values));
    }

    for compression in [Compression::None, Compression::Zstd] {
        let dir = tempfile::tempdir().expect("a folder");
        let store = folder_store(dir.path());
        let mut saver =
            CheckpointSaver::with_store(store.clone(), saver_options(0, 1, compression))
                .expect("up");

        let failure = SaveError::Background("the GPU has failed".into());
        let failed_copy = Err::<Vec<u8>, _>(failure.clone());
        saver.stage_when_copied(Step(1), pieces.clone(), || failed_copy).expect("staged");
        assert_eq!(saver.wait_shard(Step(1)).err(), Some(failure));
        assert!(!dir.path().join(keys::checkpoints(&job_name())).exists());

        let (finish_copy, copy) = std::sync::mpsc::channel();
        let wait_for_copy = move || Ok(copy.recv().expect("sent"));
        saver.stage_when_copied(Step(2), pieces.clone(), wait_for_copy).expect("it does not wait");
        finish_copy.send(memory.clone()).expect("the saver waits");

        let shard = saver.wait_shard(Step(2)).expect("written");
        saver.commit(Step(2), vec![shard], crate::support::manifest_info());
        let record = saver.wait_committed(Step(2)).expect("committed");
        assert_eq!(restore(&store, &record, &state).expect("restores"), state);
    }
}
