//! Encrypted checkpoints and models: everything works as without encryption, the store contains no
//! plaintext, and a wrong key is a clear error.

use std::sync::Arc;

use crate::support::failing::{FailurePlan, InjectedFailure};
use crate::support::{
    TrainingState, job_name, manifest_info, restore, runtime, save, saver_options,
};
use api::config::{EncryptionSection, StoreSection};
use api::job::Compression;
use api::{Generation, Step};
use bytes::Bytes;
use checkpoint::{
    CheckpointReader, CheckpointSaver, Dtype, PieceTarget, ReadOptions, RetainedManifest,
    SaveError, ShardReferences, Slice, diff, export_weights, find_complete, verify,
};
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use store::{ObjectInfo, Store, StoreError, StoreKey, keys};

fn test_key(byte: u8) -> StoreKey {
    StoreKey::from_bytes([byte; 32])
}

/// Returns two handles to one store, without and with an encryption key.
fn in_memory_stores() -> (Store, Store) {
    let inner = Arc::new(InMemory::new());
    let plain_store = Store::with_inner(inner.clone(), "memory");
    (plain_store.clone(), plain_store.with_encryption(&test_key(1)))
}

/// Reads an object without decrypting it.
async fn read_ciphertext(plain_store: &Store, object: &ObjectInfo) -> Bytes {
    plain_store.get_range(&object.key, 0..object.bytes, object.bytes).await.expect("reads")
}

#[test]
fn encrypted_checkpoints_are_restored_verified_compared_and_exported() {
    let folder = tempfile::tempdir().expect("a folder");
    let key_file = folder.path().join("key");
    std::fs::write(&key_file, "5a".repeat(32)).expect("written");
    let encryption = EncryptionSection { key_file, ..EncryptionSection::default() };
    let store_config = StoreSection { encryption, ..StoreSection::default() };

    for compression in [Compression::None, Compression::Zstd] {
        let root = folder.path().join(format!("{compression:?}"));
        let uri = format!("file://{}", root.display());
        let store = Store::open(&store_config, &uri).expect("opens");
        // `TrainingState::new` takes a seed and a size. At 36 MB, the upload takes several
        // requests.
        let state = TrainingState::new(5, 12_000_000);
        // Save step 1 with one rank.
        let record = save(&store, &state, 1, 1, compression).expect("saves");
        assert_eq!(restore(&store, &record, &state).as_ref(), Ok(&state));

        let mut modified_state = state.clone();
        // Each tensor is (name, shape, data). Change one element of the second tensor.
        modified_state.0[1].2[0] += 1.0;
        let second = save(&store, &modified_state, 2, 1, compression).expect("saves");

        let runtime = runtime();
        runtime.block_on(async {
            let report = verify(&store, &record.manifest_key, Some(&record.manifest_digest)).await;
            assert!(report.as_ref().is_ok_and(|report| report.ok), "{report:?}");
            let report = diff(&store, &record, &second).await.expect("compares");
            assert_eq!(report.differing.len(), 1, "{report:?}");
            let complete_checkpoints =
                find_complete(&store, &job_name(), None).await.expect("lists");
            assert_eq!(complete_checkpoints, [record.clone(), second.clone()]);
            let export_path = folder.path().join("exported.safetensors");
            export_weights(&store, &record, &export_path).await.expect("exports");
        });
    }
}

#[test]
fn the_store_contains_no_plaintext_of_checkpoints_and_models() {
    let (plain_store, encrypted_store) = in_memory_stores();
    let secret_state =
        TrainingState(vec![("model.secret-layer".into(), vec![40_000], vec![1234.5; 40_000])]);
    save(&encrypted_store, &secret_state, 1, 1, Compression::None).expect("saves");
    let mut saver = CheckpointSaver::with_store(
        encrypted_store.clone(),
        saver_options(0, 1, Compression::None),
    )
    .expect("s");
    let (model_folder, ..) = saver
        .put_model(
            &[("secret-layer", &[40_000])],
            |_| Some(secret_state.0[0].2.clone()),
            br#"{"secret-layer": 1}"#,
        )
        .expect("writes");

    let runtime = runtime();
    let needles = [&b"secret-layer"[..], &1234.5f32.to_le_bytes().repeat(3)];
    let objects = runtime.block_on(plain_store.list("jobs")).expect("lists");
    assert_eq!(objects.len(), 4, "{objects:?}");
    for object in &objects {
        let plaintext_size = runtime.block_on(encrypted_store.size(&object.key)).expect("there");
        assert!(plaintext_size < object.bytes, "{} is not encrypted", object.key);
        let bytes = runtime.block_on(read_ciphertext(&plain_store, object));
        for needle in needles {
            let has_plaintext = bytes.windows(needle.len()).any(|window| window == needle);
            assert!(!has_plaintext, "{} holds what it should hide", object.key);
        }
    }

    let descriptor = runtime
        .block_on(encrypted_store.get(&format!("{model_folder}/{}", keys::MODEL_DESCRIPTOR)));
    assert_eq!(descriptor.expect("reads"), r#"{"secret-layer": 1}"#);

    // Other objects are not encrypted.
    let unencrypted_key = "packages/0.txt";
    runtime.block_on(encrypted_store.put(unencrypted_key, Bytes::from("a line"))).expect("writes");
    assert_eq!(runtime.block_on(plain_store.get(unencrypted_key)).expect("reads"), "a line");
}

#[test]
fn any_range_of_an_object_can_be_read() {
    let (_, encrypted_store) = in_memory_stores();
    let runtime = runtime();
    let shard_key = keys::shard(&job_name(), Step(1), Generation(1), api::Rank(0), "ab");
    // Objects are encrypted in segments of this size.
    let segment_bytes = 64u64 << 10;
    for length in [
        0,
        1,
        segment_bytes - 1,
        segment_bytes,
        segment_bytes + 1,
        3 * segment_bytes,
        3 * segment_bytes + 7,
    ] {
        let content: Bytes = (0..length).map(|i| (i * 31 % 251) as u8).collect();
        runtime.block_on(encrypted_store.put(&shard_key, content.clone())).expect("writes");
        assert_eq!(
            runtime.block_on(encrypted_store.get(&shard_key)).expect("reads"),
            content,
            "{length}"
        );
        assert_eq!(runtime.block_on(encrypted_store.size(&shard_key)), Ok(length));

        let edges =
            [0, 1, segment_bytes - 1, segment_bytes, segment_bytes + 1, 2 * segment_bytes, length];
        for start in edges.into_iter().filter(|start| *start < length) {
            for end in edges.into_iter().chain([length - 1]).filter(|end| *end <= length) {
                if start < end {
                    let actual =
                        runtime.block_on(encrypted_store.get_range(&shard_key, start..end, length));
                    let expected = content.slice(start as usize..end as usize);
                    assert_eq!(actual, Ok(expected), "{start}..{end} of {length}");
                }
            }
        }
    }
}

#[test]
fn tensor_slices_can_be_read_from_encrypted_shards() {
    let (_, encrypted_store) = in_memory_stores();
    let state = TrainingState::new(9, 200_000);
    let record = save(&encrypted_store, &state, 1, 2, Compression::None).expect("saves");

    let mut reader = CheckpointReader::with_store(encrypted_store, &record).expect("opens");
    let (name, shape, data) = &state.0[2];
    let shape: Vec<u64> = shape.iter().map(|extent| *extent as u64).collect();
    let slice = Slice::along_dimension(&shape, 0, 100..200);
    let mut out = vec![0u8; slice.elements() as usize * 4];
    let target = PieceTarget { name, dtype: Dtype::F32, shape, slice, out: &mut out };
    reader.read(&mut [target], &ReadOptions::for_rank(api::Rank(0))).expect("reads");
    // Each row has two elements.
    let expected: Vec<u8> = data[200..400].iter().flat_map(|value| value.to_le_bytes()).collect();
    assert_eq!(out, expected);
}

#[test]
fn wrong_or_missing_key_gives_a_clear_error() {
    let (plain_store, encrypted_store) = in_memory_stores();
    let wrong_key_store = plain_store.clone().with_encryption(&test_key(2));
    let state = TrainingState::new(3, 4000);
    let record = save(&encrypted_store, &state, 1, 1, Compression::None).expect("saves");

    let runtime = runtime();
    let correct_key_id = test_key(1).id();
    let wrong_key_id = test_key(2).id();
    for (store, expected_fragments) in [
        (&plain_store, ["no key is configured", ""]),
        (&wrong_key_store, [&*correct_key_id, &*wrong_key_id]),
    ] {
        let mut messages = vec![
            restore(store, &record, &state).expect_err("refused").to_string(),
            runtime.block_on(store.probe()).expect_err("refused").to_string(),
            runtime
                .block_on(find_complete(store, &job_name(), None))
                .expect_err("refused")
                .to_string(),
            runtime
                .block_on(verify(store, &record.manifest_key, None))
                .expect_err("refused")
                .to_string(),
        ];
        match save(store, &state, 2, 1, Compression::None) {
            Err(SaveError::Store(error @ StoreError::Encryption { .. })) => {
                assert!(!error.is_retryable());
                messages.push(error.to_string());
            }
            result => panic!("expected a refusal before anything is written: {result:?}"),
        }

        for message in messages {
            assert!(expected_fragments.iter().all(|part| message.contains(part)), "{message}");
            assert!(message.contains("[store.encryption]"), "{message}");
            // The keys themselves must not appear in the message.
            assert!(!message.contains("01010101") && !message.contains("02020202"), "{message}");
        }
    }

    runtime.block_on(encrypted_store.probe()).expect("the key it was encrypted under");
    assert_eq!(restore(&encrypted_store, &record, &state).as_ref(), Ok(&state));
}

#[test]
fn store_with_unencrypted_jobs_is_rejected() {
    let (plain_store, encrypted_store) = in_memory_stores();
    let state = TrainingState::new(3, 4000);
    let record = save(&plain_store, &state, 1, 1, Compression::None).expect("saves");
    let message = runtime().block_on(encrypted_store.probe()).expect_err("refused").to_string();
    assert!(message.contains("jobs that are not encrypted"), "{message}");
    let message = restore(&encrypted_store, &record, &state).expect_err("refused").to_string();
    assert!(message.contains("it is not encrypted, but the store uses encryption"), "{message}");
}

#[test]
fn tampering_is_detected() {
    let (plain_store, encrypted_store) = in_memory_stores();
    let state = TrainingState::new(3, 60_000);
    let record = save(&encrypted_store, &state, 1, 2, Compression::None).expect("saves");
    let runtime = runtime();
    let objects =
        runtime.block_on(plain_store.list(&keys::checkpoints(&job_name()))).expect("lists");
    let assert_detected = |description: &str| {
        let is_detected =
            match runtime.block_on(verify(&encrypted_store, &record.manifest_key, None)) {
                Ok(report) => !report.ok,
                // The changed byte was part of the key's id.
                Err(error) => error.is_encryption_key_error(),
            };
        assert!(is_detected, "{description}");
    };

    for object in &objects {
        let original = runtime.block_on(read_ciphertext(&plain_store, object)).to_vec();
        for offset in [8, 20, 50, 60, original.len() / 2, original.len() - 1] {
            let mut corrupted = original.clone();
            corrupted[offset] ^= 0x10;
            runtime.block_on(plain_store.put(&object.key, corrupted.into())).expect("writes");
            assert_detected(&format!("byte {offset} of {}", object.key));
        }

        let truncated = Bytes::from(original.clone()).slice(..original.len() - 1);
        runtime.block_on(plain_store.put(&object.key, truncated)).expect("writes");
        assert_detected("the last byte is gone");
        runtime.block_on(plain_store.put(&object.key, original.into())).expect("writes");
    }

    // Swap in another rank's shard. An object can be decrypted only under its own name.
    let shards: Vec<_> = objects.iter().filter(|o| o.key.ends_with(".safetensors")).collect();
    let first = runtime.block_on(read_ciphertext(&plain_store, shards[0]));
    let second = runtime.block_on(read_ciphertext(&plain_store, shards[1]));
    runtime.block_on(plain_store.put(&shards[0].key, second)).expect("writes");
    assert_detected("another shard in its place");

    runtime.block_on(plain_store.put(&shards[0].key, first)).expect("writes");
    let report =
        runtime.block_on(verify(&encrypted_store, &record.manifest_key, None)).expect("verifies");
    assert!(report.ok, "{report:?}");
}

#[test]
fn a_damaged_manifest_does_not_affect_other_checkpoints() {
    let (plain_store, encrypted_store) = in_memory_stores();
    let state = TrainingState::new(3, 4000);
    let records = [1, 2]
        .map(|step| save(&encrypted_store, &state, step, 1, Compression::None).expect("saves"));
    let manifests = records.each_ref().map(|record| record.manifest_key.as_str());

    runtime().block_on(async {
        let objects = plain_store.list(&keys::checkpoints(&job_name())).await.expect("lists");
        let object = objects.iter().find(|object| object.key == manifests[0]).expect("there");
        let mut corrupted = read_ciphertext(&plain_store, object).await.to_vec();
        *corrupted.last_mut().expect("bytes") ^= 1;
        plain_store.put(&object.key, corrupted.into()).await.expect("writes");

        let report = verify(&encrypted_store, manifests[0], None).await.expect("a report");
        assert!(!report.ok && report.problems[0].contains("is damaged"), "{report:?}");
        let complete_checkpoints =
            find_complete(&encrypted_store, &job_name(), None).await.expect("lists");
        assert_eq!(complete_checkpoints, records[1..]);

        let mut references = ShardReferences::default();
        references
            .read(&encrypted_store, &manifests.iter().map(|key| (*key).into()).collect::<Vec<_>>())
            .await
            .expect("it was not recorded, so it is ignored");

        let digest = Some(records[0].manifest_digest.as_str());
        let recorded = RetainedManifest { manifest_key: manifests[0], digest };
        let error =
            references.read(&encrypted_store, &[recorded]).await.expect_err("it is damaged");
        assert!(matches!(error, StoreError::Corrupt { .. }), "{error}");
    });
}

#[test]
fn the_key_is_checked_once_per_process_and_in_the_background() {
    let plan = FailurePlan::new(InjectedFailure::None, 0, false);
    let store = plan.wrap_store(Arc::new(InMemory::new())).with_encryption(&test_key(1));
    let state = TrainingState::new(3, 4000);
    save(&store, &state, 1, 1, Compression::None).expect("saves");
    let first_save_calls = plan.calls();
    save(&store, &state, 2, 2, Compression::None).expect("saves");
    let calls_per_shard = 2;
    // Only the first save makes the three calls that check and record the key. The second save has
    // two ranks, and so writes one more shard.
    assert_eq!(plan.calls() - first_save_calls, first_save_calls - 3 + calls_per_shard);

    // Creating a saver sends no request, so a rank can join a job during a store outage. This plan
    // fails every call, starting with call 0.
    let throttling_plan = FailurePlan::new(InjectedFailure::SlowDown, 0, true);
    let store = throttling_plan.wrap_store(Arc::new(InMemory::new())).with_encryption(&test_key(1));
    let mut saver =
        CheckpointSaver::with_store(store, saver_options(0, 1, Compression::None)).expect("starts");
    assert_eq!(throttling_plan.calls(), 0);
    saver.stage(Step(1), &state.tensor_refs()).expect("stages");
    let error = saver.wait_shard(Step(1)).expect_err("nothing can be written");
    assert!(error.is_retryable(), "{error}");
}

#[test]
fn checkpoints_are_saved_although_the_key_cannot_be_checked() {
    let folder = tempfile::tempdir().expect("a folder");
    // A symlink to itself makes reading the file fail.
    std::os::unix::fs::symlink("encryption.json", folder.path().join("encryption.json"))
        .expect("made");
    let inner = LocalFileSystem::new_with_prefix(folder.path()).expect("a folder");
    let store = Store::with_inner(Arc::new(inner), "a folder");
    let error = runtime().block_on(store.check_encryption_key()).expect_err("unreadable");
    assert!(error.is_retryable(), "{error}");

    let state = TrainingState::new(3, 4000);
    let record = save(&store, &state, 1, 1, Compression::None).expect("saves");
    assert_eq!(restore(&store, &record, &state).as_ref(), Ok(&state));
}

#[test]
fn unknown_key_marker_version_is_rejected() {
    let (plain_store, encrypted_store) = in_memory_stores();
    let key_marker = format!("{{\"version\": 3, \"key_id\": \"{}\"}}", test_key(1).id());
    let runtime = runtime();
    runtime.block_on(plain_store.put("encryption.json", Bytes::from(key_marker))).expect("writes");
    let message =
        runtime.block_on(encrypted_store.check_encryption_key()).expect_err("refused").to_string();
    assert!(message.contains("version 3, but this release supports versions 1 to 2"), "{message}");
}

#[test]
fn a_range_after_the_end_is_an_error() {
    let (_, encrypted_store) = in_memory_stores();
    let shard_key = keys::shard(&job_name(), Step(1), Generation(1), api::Rank(0), "ab");
    let runtime = runtime();
    runtime
        .block_on(encrypted_store.put(&shard_key, Bytes::from_static(b"short")))
        .expect("writes");
    let result = runtime.block_on(encrypted_store.get_range(&shard_key, 10..20, 30));
    assert!(matches!(result, Err(StoreError::Corrupt { .. })), "{result:?}");
}

#[test]
fn reused_shards_are_decrypted_with_the_same_key() {
    let (_, encrypted_store) = in_memory_stores();
    let options =
        checkpoint::SaverOptions { incremental: true, ..saver_options(0, 1, Compression::None) };
    let mut saver = CheckpointSaver::with_store(encrypted_store.clone(), options).expect("starts");
    let mut state = TrainingState::new(4, 50_000);

    for step in 1..3 {
        // Change one element of the second tensor.
        state.0[1].2[0] += 1.0;
        saver.stage(Step(step), &state.tensor_refs()).expect("stages");
        let shard = saver.wait_shard(Step(step)).expect("written");
        assert_eq!(shard.reused_shards.len(), usize::from(step == 2));
        saver.commit(Step(step), vec![shard], manifest_info());
        let record = saver.wait_committed(Step(step)).expect("committed");
        assert_eq!(restore(&encrypted_store, &record, &state).as_ref(), Ok(&state));
    }
}
