//! Tests stores that lack the guarantees that checkpoints need, and interrupted deletions.

use std::cell::Cell;
use std::sync::Arc;

use crate::support::failing::{FailurePlan, InjectedFailure};
use crate::support::{TrainingState, job_name, restore, runtime, save, saver_options};
use api::job::Compression;
use checkpoint::{
    CheckpointSaver, ShardReferences, delete_checkpoint, find_complete, list_checkpoints,
};
use object_store::memory::InMemory;
use store::{Store, StoreError};

#[test]
fn compressed_shards_are_uploaded_in_parts_too() {
    // The arguments are a seed and a size.
    let state = TrainingState::new(7, 60_000_000);
    let store = Store::with_inner(Arc::new(InMemory::new()), "memory");
    // Save step 1 with one rank.
    let record = save(&store, &state, 1, 1, Compression::Zstd).expect("saves");
    assert!(record.bytes > 40 << 20, "{} bytes are not three parts", record.bytes);
    assert_eq!(restore(&store, &record, &state).expect("restores"), state);
}

#[test]
fn a_second_writer_of_a_generation_finds_the_finished_model() {
    // A plan takes the failure, the index of the first failing call, and whether later calls fail
    // too.
    let store =
        FailurePlan::new(InjectedFailure::None, 0, false).wrap_store(Arc::new(InMemory::new()));
    let new_saver = || {
        CheckpointSaver::with_store(store.clone(), saver_options(0, 1, Compression::None))
            .expect("up")
    };

    new_saver().check_model_absent().expect("the store is empty");
    let (folder, ..) =
        new_saver().put_model(&[("a", &[1])], |_| Some(vec![1.0]), b"{}").expect("writes");

    let result = new_saver().check_model_absent();
    assert!(
        matches!(result, Err(checkpoint::SaveError::ModelExists(existing)) if existing == folder)
    );
}

#[test]
fn model_is_reread_when_its_upload_is_retried() {
    let upload_model = |plan: &FailurePlan| {
        let store = plan.wrap_store(Arc::new(InMemory::new()));
        let reads = Cell::new(0);
        let mut saver =
            CheckpointSaver::with_store(store.clone(), saver_options(0, 1, Compression::None))
                .expect("up");
        let read_tensor = |index| {
            reads.set(reads.get() + 1);
            Some(vec![index as f32; 5_000_000])
        };
        let result =
            saver.put_model(&[("a", &[5_000_000]), ("b", &[5_000_000])], read_tensor, b"{}");
        let (key, sha256, bytes) = result.expect("writes");

        let file =
            runtime().block_on(store.get(&format!("{key}/model.safetensors"))).expect("there");
        assert_eq!(file.len() as u64, bytes);
        (reads.get(), (sha256, file))
    };

    let no_failures = FailurePlan::new(InjectedFailure::None, 0, false);
    let (baseline_reads, expected) = upload_model(&no_failures);
    // Fail the last part. Three calls follow it: completing the upload, writing the descriptor and
    // reading the file.
    let (retry_reads, actual) =
        upload_model(&FailurePlan::new(InjectedFailure::SlowDown, no_failures.calls() - 4, false));
    assert!(
        retry_reads > baseline_reads && actual == expected,
        "{baseline_reads} reads, then {retry_reads}"
    );
}

#[test]
fn store_without_atomic_create_is_rejected() {
    for (failure, expected_message) in [
        (InjectedFailure::CreateReplaces, "12 of 12 writers"),
        (InjectedFailure::CreateIsNotAtomic, "writers that created the same object concurrently"),
        (InjectedFailure::CreateUnsupported, "only if absent"),
    ] {
        let store = FailurePlan::new(failure, 0, true).wrap_store(Arc::new(InMemory::new()));
        let error = runtime().block_on(store.probe()).expect_err("refused");
        assert!(matches!(error, StoreError::Unsafe { .. }), "{error}");
        assert!(error.to_string().contains(expected_message), "{error}");
        assert!(!error.is_retryable());
        let leftovers = runtime().block_on(store.list("probe"));
        assert_eq!(leftovers, Ok(vec![]), "the probe left something");
    }

    let reliable_store = Store::with_inner(Arc::new(InMemory::new()), "memory");
    runtime().block_on(reliable_store.probe()).expect("accepted");
}

#[test]
fn an_interrupted_deletion_leaves_no_manifest_without_its_shards() {
    let state = TrainingState::new(9, 4000);
    let runtime = runtime();
    let no_references = ShardReferences::default();
    let mut interrupted_count = 0;
    for (failure, is_persistent) in [
        (InjectedFailure::SlowDown, false),
        (InjectedFailure::TimeOut, false),
        (InjectedFailure::SlowDown, true),
    ] {
        for failing_call in 0.. {
            let inner = Arc::new(InMemory::new());
            let reliable_store = Store::with_inner(inner.clone(), "memory");
            let record = save(&reliable_store, &state, 1, 3, Compression::None).expect("saved");
            let plan = FailurePlan::new(failure, failing_call, is_persistent);
            let failing_store = plan.wrap_store(inner);

            runtime.block_on(async {
                let result =
                    delete_checkpoint(&failing_store, &record.manifest_key, &no_references).await;
                let checkpoints =
                    list_checkpoints(&reliable_store, &job_name()).await.expect("lists");
                let complete_count =
                    find_complete(&reliable_store, &job_name(), None).await.expect("lists").len();
                let manifest_count = checkpoints
                    .iter()
                    .filter(|stored_checkpoint| stored_checkpoint.is_complete)
                    .count();
                assert_eq!(manifest_count, complete_count, "{plan:?}: a manifest lacks a shard");
                interrupted_count += usize::from(checkpoints.len() > complete_count);

                // Any leftovers are listed and can be deleted.
                assert!(result.is_err() || checkpoints.is_empty(), "{plan:?}: {checkpoints:?}");
                for stored_checkpoint in checkpoints {
                    let result = delete_checkpoint(
                        &reliable_store,
                        &stored_checkpoint.manifest_key,
                        &no_references,
                    )
                    .await;
                    result.expect("deletes");
                }
                assert_eq!(reliable_store.list("").await, Ok(vec![]), "{plan:?}");
            });
            // The deletion finished before the failing call, so every call has been tested.
            if plan.calls() <= failing_call {
                break;
            }
        }
    }

    assert!(interrupted_count > 0, "no deletion was interrupted between manifest and shards");
}
