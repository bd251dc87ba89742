//! Tests the upload of a sharded model's files.

use std::sync::Arc;
use std::time::Duration;

use api::job::Compression;
use api::weight_index::{ShardInfo, WeightIndex, shard_name};
use checkpoint::{CheckpointSaver, UploadEvent};
use object_store::memory::InMemory;
use sha2::{Digest, Sha256};

use crate::support::failing::{FailurePlan, InjectedFailure};
use crate::support::saver_options;

fn saver_with(plan: &FailurePlan) -> CheckpointSaver {
    let store = plan.wrap_store(Arc::new(InMemory::new()));
    CheckpointSaver::with_store(store, saver_options(0, 1, Compression::None)).expect("starts")
}

/// Uploads `chunks` as one file. Returns the result, and how many chunks were requested.
fn upload(saver: &CheckpointSaver, name: &str, chunks: &[Vec<u8>]) -> (ShardInfo, usize) {
    let bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
    let upload = saver.upload_model_shard(name, bytes, chunks.len());

    let mut request_count = 0;
    loop {
        match upload.next_event(Duration::MAX).expect("uploads").expect("an event") {
            UploadEvent::NeedsChunk(request) => {
                let chunk = chunks[request.index].clone();
                request.respond(chunk);
                request_count += 1;
            }
            UploadEvent::Stored(info) => return (info, request_count),
        }
    }
}

#[test]
fn a_retried_shard_requests_its_chunks_again() {
    // Together, these need a multipart upload.
    let chunks = [1_u8, 2, 3].map(|byte| vec![byte; 11 << 20]);
    let healthy = FailurePlan::new(InjectedFailure::None, 0, false);
    let (expected, _) = upload(&saver_with(&healthy), "shard", &chunks);

    let saver =
        saver_with(&FailurePlan::new(InjectedFailure::SlowDown, healthy.calls() - 2, false));
    let (info, request_count) = upload(&saver, "shard", &chunks);
    assert!(request_count > chunks.len());
    assert_eq!(info, expected);

    let (store, runtime) = saver.store_and_runtime();
    let key = format!("{}/shard", saver.model_folder());
    let stored = runtime.block_on(store.get(&key)).expect("reads");
    assert_eq!(api::hex(Sha256::digest(&stored)), info.sha256);
}

#[test]
fn a_model_exists_only_once_all_shards_do() {
    let saver = saver_with(&FailurePlan::new(InjectedFailure::None, 0, false));
    let names = [shard_name(0, 2), shard_name(1, 2)];
    let (info, _) = upload(&saver, &names[0], &[vec![1]]);
    let mut index = WeightIndex::default();
    index.metadata.shards.extend(names.clone().map(|name| (name, info.clone())));

    drop(saver.upload_model_shard(&names[1], 1, 1));
    saver.commit_sharded_model(&index, b"{}").expect_err("a shard is missing");
    saver.check_model_absent().expect("there is no model");

    upload(&saver, &names[1], &[vec![1]]);
    saver.commit_sharded_model(&index, b"{}").expect("commits");
    saver.check_model_absent().expect_err("there is a model");
}
