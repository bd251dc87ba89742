//! Stores without the guarantees that checkpoints need, and interrupted deletions.

use std::cell::Cell;
use std::sync::Arc;

use crate::support::failing::{Failure, Plan};
use crate::support::{State, job, options, restore, runtime, save};
use api::job::Compression;
use checkpoint::{References, Saver, delete_checkpoint, find_complete, list_checkpoints};
use object_store::memory::InMemory;
use store::{Store, StoreError};

#[test]
fn compressed_shards_are_uploaded_in_parts_too() {
    let state = State::new(7, 60_000_000);
    let store = Store::with_inner(Arc::new(InMemory::new()), "memory");
    let fact = save(&store, &state, 1, 1, Compression::Zstd).expect("saves");
    assert!(fact.bytes > 40 << 20, "{} bytes are not three parts", fact.bytes);
    assert_eq!(restore(&store, &fact, &state).expect("restores"), state);
}

#[test]
fn a_second_writer_of_a_generation_finds_the_finished_model() {
    let store = Plan::new(Failure::None, 0, false).store(Arc::new(InMemory::new()));
    let saver = || Saver::with_store(store.clone(), options(0, 1, Compression::None)).expect("up");

    saver().check_model_absent().expect("the store is empty");
    let (folder, ..) =
        saver().put_model(&[("a", &[1])], |_| Some(vec![1.0]), b"{}").expect("writes");

    let refused = saver().check_model_absent();
    assert!(matches!(refused, Err(checkpoint::SaveError::ModelExists(found)) if found == folder));
}

#[test]
fn a_model_is_read_again_if_its_upload_is_repeated() {
    let write = |plan: &Plan| {
        let (store, reads) = (plan.store(Arc::new(InMemory::new())), Cell::new(0));
        let mut saver =
            Saver::with_store(store.clone(), options(0, 1, Compression::None)).expect("up");
        let read = |index| {
            reads.set(reads.get() + 1);
            Some(vec![index as f32; 5_000_000])
        };
        let written = saver.put_model(&[("a", &[5_000_000]), ("b", &[5_000_000])], read, b"{}");
        let (key, sha256, bytes) = written.expect("writes");
        let file =
            runtime().block_on(store.get(&format!("{key}/model.safetensors"))).expect("there");
        assert_eq!(file.len() as u64, bytes);
        (reads.get(), (sha256, file))
    };
    let honest = Plan::new(Failure::None, 0, false);
    let (once, expected) = write(&honest);
    // The last part. Then the upload is completed, the descriptor written, and the file read.
    let (again, found) = write(&Plan::new(Failure::SlowDown, honest.calls() - 4, false));
    assert!(again > once && found == expected, "{once} reads, then {again}");
}

#[test]
fn a_store_where_two_writers_can_create_an_object_is_refused() {
    for (failure, part) in [
        (Failure::CreateReplaces, "12 of 12 writers"),
        (Failure::CreateIsNotAtomic, "writers that created one object at once"),
        (Failure::CreateIsRefused, "only if absent"),
    ] {
        let store = Plan::new(failure, 0, true).store(Arc::new(InMemory::new()));
        let error = runtime().block_on(store.probe()).expect_err("refused");
        assert!(matches!(error, StoreError::Unsafe { .. }), "{error}");
        assert!(error.to_string().contains(part), "{error}");
        assert!(!error.is_retryable());
        let left = runtime().block_on(store.list("probe"));
        assert_eq!(left, Ok(vec![]), "the probe left something");
    }
    let honest = Store::with_inner(Arc::new(InMemory::new()), "memory");
    runtime().block_on(honest.probe()).expect("accepted");
}

#[test]
fn an_interrupted_deletion_leaves_no_manifest_without_its_shards() {
    let state = State::new(9, 4000);
    let (runtime, none) = (runtime(), References::default());
    let mut interrupted = 0;
    for (failure, stays) in
        [(Failure::SlowDown, false), (Failure::TimeOut, false), (Failure::SlowDown, true)]
    {
        for at in 0.. {
            let inner = Arc::new(InMemory::new());
            let honest = Store::with_inner(inner.clone(), "memory");
            let fact = save(&honest, &state, 1, 3, Compression::None).expect("saved");
            let plan = Plan::new(failure, at, stays);
            let failing = plan.store(inner);
            runtime.block_on(async {
                let deleted = delete_checkpoint(&failing, &fact.manifest_key, &none).await;
                let found = list_checkpoints(&honest, &job()).await.expect("lists");
                let complete = find_complete(&honest, &job(), None).await.expect("lists").len();
                let manifests = found.iter().filter(|found| found.is_complete).count();
                assert_eq!(manifests, complete, "{plan:?}: a manifest lacks a shard");
                interrupted += usize::from(found.len() > complete);
                // What is left is listed and can be deleted.
                assert!(deleted.is_err() || found.is_empty(), "{plan:?}: {found:?}");
                for found in found {
                    let deleted = delete_checkpoint(&honest, &found.manifest_key, &none).await;
                    deleted.expect("deletes");
                }
                assert_eq!(honest.list("").await, Ok(vec![]), "{plan:?}");
            });
            if plan.calls() <= at {
                break;
            }
        }
    }
    assert!(interrupted > 0, "no deletion was interrupted between manifest and shards");
}
