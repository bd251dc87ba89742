//! Tests checkpoints on S3, against a real server (moto) if one is available, and against a mock
//! that rejects, throttles and interrupts requests.
//!
//! Set `COHORT_MOTO_ADDRESS=host:port` to use a running `moto_server`. `benches/compatibility/stores.py` runs the
//! real-server tests against other services.

use std::time::{Duration, Instant};

use crate::support::server::{
    Behaviour, MockS3Server, create_moto_bucket, real_store_config, s3_config, unique_name,
};
use crate::support::{TrainingState, job_name, restore, runtime, save, saver_options};
use api::job::Compression;
use bytes::Bytes;
use checkpoint::CheckpointSaver;
use futures::future::join_all;
use store::{BucketReader, Store, StoreError, keys};

#[test]
fn checkpoints_round_trip_through_a_real_server() {
    let runtime = runtime();
    let Some((store_config, uri)) = real_store_config(&runtime, "round-trip") else { return };
    let store = Store::open(&store_config, &format!("{uri}/some/prefix")).expect("opens");
    runtime.block_on(store.probe()).expect("it can hold checkpoints");
    assert_eq!(runtime.block_on(store.list("")), Ok(vec![]), "the probe left something");

    // The arguments are a seed and an approximate element count.
    let state = TrainingState::new(11, 200_000);
    let mut records = Vec::new();
    for (step, world_size, compression) in
        [(1, 1, Compression::None), (2, 3, Compression::Zstd), (3, 2, Compression::None)]
    {
        let record = save(&store, &state, step, world_size, compression).expect("saves");
        assert_eq!(restore(&store, &record, &state).as_ref(), Ok(&state));
        records.push(record);
    }

    let dir = tempfile::tempdir().expect("a folder");
    runtime.block_on(async {
        assert_eq!(checkpoint::find_complete(&store, &job_name(), None).await, Ok(records.clone()));
        let mut exports = Vec::new();
        for record in &records {
            let digest = Some(record.manifest_digest.as_str());
            let report = checkpoint::verify(&store, &record.manifest_key, digest).await;
            assert!(report.expect("verifies").ok);
            let export_path = dir.path().join("weights.safetensors");
            exports.push(
                checkpoint::export_weights(&store, record, &export_path)
                    .await
                    .expect("exports")
                    .sha256,
            );
        }
        exports.dedup();
        assert_eq!(exports.len(), 1, "exports differ");

        let no_references = checkpoint::ShardReferences::default();
        let result =
            checkpoint::delete_checkpoint(&store, &records[0].manifest_key, &no_references).await;
        result.expect("deletes");
        assert_eq!(
            checkpoint::find_complete(&store, &job_name(), None).await,
            Ok(records[1..].to_vec())
        );
        let verify_result = checkpoint::verify(&store, &records[0].manifest_key, None).await;
        assert!(verify_result.expect_err("gone").is_not_found());
        let leftovers = store
            .list(&keys::checkpoint(&job_name(), records[0].step, records[0].generation))
            .await;
        assert_eq!(leftovers, Ok(vec![]), "shards are left");
    });

    // Keys do not contain the store's prefix.
    let unprefixed_store = Store::open(&store_config, &uri).expect("opens");
    let objects = runtime.block_on(unprefixed_store.list("some/prefix/jobs")).expect("lists");
    assert!(objects.iter().any(|o| o.key == format!("some/prefix/{}", records[1].manifest_key)));

    // Restoring reports a corrupted shard.
    let checkpoint_objects =
        runtime.block_on(store.list(&keys::checkpoints(&job_name()))).expect("lists");
    let shard = checkpoint_objects.into_iter().find(|o| o.key.ends_with(".zst")).expect("a shard");
    let mut bytes = runtime.block_on(store.get(&shard.key)).expect("reads").to_vec();
    bytes[shard.bytes as usize / 2] ^= 1;
    runtime.block_on(store.put(&shard.key, bytes.into())).expect("writes");
    let message = restore(&store, &records[1], &state).expect_err("damaged").to_string();
    assert!(
        message.contains(&shard.key) && message.contains("not those that were written"),
        "{message}"
    );
}

#[test]
fn a_large_model_is_uploaded_in_parts_and_downloaded() {
    let runtime = runtime();
    let Some((store_config, uri)) = real_store_config(&runtime, "parts") else { return };
    let uri = format!("{uri}/p");
    let store = Store::open(&store_config, &uri).expect("opens");
    let (bucket, root) = store::buckets::split_uri(&uri).expect("an address");

    let data: Vec<f32> = (0..12_000_000).map(|i| i as f32).collect();
    let tensors = [("w", &[12_000_000][..]), ("x", &[3]), ("a", &[5])];
    let read_tensor = |index: usize| Some(data[..tensors[index].1[0]].to_vec());
    let mut saver =
        CheckpointSaver::with_store(store.clone(), saver_options(0, 1, Compression::None))
            .expect("up");

    let read_with_missing_tensor = |index| read_tensor(index).filter(|_| index != 1);
    saver.put_model(&tensors, read_with_missing_tensor, b"{}").expect_err("a tensor is missing");
    let (key, _, bytes) = saver.put_model(&tensors, read_tensor, b"{\"a\":1}").expect("writes");
    assert!(bytes > 32 << 20, "{bytes} bytes go in one request");

    let dir = tempfile::tempdir().expect("a folder");
    let bucket = BucketReader::open(&store_config, bucket).expect("opens");
    let download = |key: &str| {
        runtime.block_on(bucket.download(key, dir.path(), &mut |_| ())).expect("copies")
    };
    let local_path = download(&format!("{root}/{key}"));
    let weights = std::fs::read(local_path.join("model.safetensors")).expect("there");
    let weights = safetensors::SafeTensors::deserialize(&weights).expect("a safetensors file");
    assert!(weights.tensor("w").expect("there").data() == bytemuck::cast_slice::<_, u8>(&data));

    // A trailing slash makes no difference.
    assert_eq!(local_path, download(&format!("{root}/{key}/")));
    let descriptor_path = download(&format!("{root}/{key}/model.json"));
    assert_eq!(descriptor_path.file_name().expect("a name"), "model.json");
    assert_eq!(std::fs::read_to_string(descriptor_path).expect("there"), "{\"a\":1}");
}

#[test]
fn only_one_of_sixteen_writers_creates_an_object_on_a_real_server() {
    let runtime = runtime();
    let Some((store_config, uri)) = real_store_config(&runtime, "race") else { return };
    let store = Store::open(&store_config, &uri).expect("opens");

    for round in 0..5 {
        let key = format!("race/{round}");
        let bodies: Vec<Bytes> = (0..16).map(|i| Bytes::from(format!("writer {i}"))).collect();
        let writes = bodies.iter().map(|body| store.put_if_absent(&key, body.clone()));
        let outcomes = runtime.block_on(join_all(writes));

        let winners: Vec<usize> = (0..16).filter(|i| outcomes[*i] == Ok(true)).collect();
        assert_eq!(winners.len(), 1, "{outcomes:?}");
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        assert_eq!(runtime.block_on(store.get(&key)).expect("reads"), bodies[winners[0]]);
    }
}

#[test]
fn missing_bucket_error_names_the_bucket() {
    let runtime = runtime();
    let Some(store_config) = create_moto_bucket(&runtime, &unique_name("present")) else { return };
    let store = Store::open(&store_config, "s3://no-such-bucket-here/prefix").expect("opens");

    let error = runtime.block_on(store.probe()).expect_err("no bucket");
    assert!(matches!(error, StoreError::NoBucket(_)), "{error:?}");
    let message = error.to_string();
    assert!(message.contains("bucket `no-such-bucket-here` at `http://"), "{message}");
    assert!(message.contains("create the bucket") && !error.is_retryable(), "{message}");
    assert!(runtime.block_on(store.list("x")).is_err());
}

#[test]
fn wrong_credentials_are_a_clear_error_without_retries() {
    let runtime = runtime();
    for (status, code) in [
        (403, "InvalidAccessKeyId"),
        (403, "SignatureDoesNotMatch"),
        (403, "AccessDenied"),
        (401, "Unauthorized"),
        (400, "ExpiredToken"),
    ] {
        let server = MockS3Server::start(&runtime, &[], Behaviour::ReturnError(status, code));
        let store = server.store();
        let error = runtime.block_on(store.probe()).expect_err("refused");
        assert!(matches!(error, StoreError::Denied { .. }), "{error:?}");
        assert!(!error.is_retryable() && error.has_no_side_effects());

        let message = error.to_string();
        let location = format!("bucket `bucket` at `{}` ({code})", server.endpoint);
        assert!(message.starts_with(&format!("credentials refused for {location}")), "{message}");
        assert!(
            message.contains("AWS_ACCESS_KEY_ID") && message.contains("[store.s3]"),
            "{message}"
        );
        for secret in ["key-of-the-test", "secret-of-the-test"] {
            assert!(!message.contains(secret) && !format!("{error:?}{store:?}").contains(secret));
        }

        // The probe starts by racing 12 writers to create one object. Expect at most one request
        // from each, and no retries.
        assert!(server.request_count() <= 12, "{} requests", server.request_count());
        let error =
            save(&store, &TrainingState::new(1, 4000), 1, 1, Compression::None).expect_err("no");
        assert!(!error.is_retryable() && error.to_string() == message, "{error}");
    }
}

#[test]
fn throttled_requests_are_retried() {
    let runtime = runtime();
    let slow_down = Behaviour::ReturnError(503, "SlowDown");
    let server = MockS3Server::start(&runtime, &[slow_down; 4], Behaviour::Serve);
    let store = server.store();

    runtime.block_on(async {
        store.put("a", "content".into()).await.expect("written in the end");
        assert_eq!(server.request_count(), 5);
        assert_eq!(store.get("a").await.expect("reads"), "content");
        // The last argument is the expected size of the object.
        assert_eq!(store.get_range("a", 2..5, 7).await.expect("reads"), "nte");
        assert_eq!(store.size("a").await, Ok(7));
    });

    let state = TrainingState::new(12, 20_000);
    server.enqueue(&[slow_down, Behaviour::Serve, slow_down]);
    let record = save(&store, &state, 1, 1, Compression::Zstd).expect("saves");
    server.enqueue(&[slow_down, slow_down, Behaviour::Serve, slow_down]);
    assert_eq!(restore(&store, &record, &state), Ok(state));
}

#[test]
fn a_store_that_stays_busy_is_reported_within_a_minute() {
    let runtime = runtime();
    let server = MockS3Server::start(&runtime, &[], Behaviour::ReturnError(503, "SlowDown"));
    let started_at = Instant::now();
    let error = runtime.block_on(server.store().get("a")).expect_err("busy");

    assert!(error.is_retryable(), "{error:?}");
    assert!(error.to_string().contains("status 503 (SlowDown)"), "{error}");
    assert!(started_at.elapsed() < Duration::from_secs(60), "{:?}", started_at.elapsed());
    assert_eq!(server.request_count(), 9, "one request and eight retries");
}

#[test]
fn writer_recognises_its_object_after_a_lost_response() {
    let runtime = runtime();
    let server = MockS3Server::start(&runtime, &[Behaviour::DropConnection; 2], Behaviour::Serve);
    let store = server.store();
    runtime.block_on(async {
        assert_eq!(store.put_if_absent("m", "mine, nonce 1".into()).await, Ok(true));
        assert_eq!(store.put_if_absent("m", "yours, nonce 2".into()).await, Ok(false));
        assert_eq!(store.get("m").await.expect("reads"), "mine, nonce 1");
    });
    assert!(server.request_count() >= 4);
}

#[test]
fn other_server_errors_are_explained() {
    let runtime = runtime();
    let probe_error = |status, code| {
        let server = MockS3Server::start(&runtime, &[], Behaviour::ReturnError(status, code));
        runtime.block_on(server.store().probe()).expect_err("refused")
    };

    let error = probe_error(501, "NotImplemented");
    assert!(matches!(error, StoreError::Unsafe { .. }), "{error:?}");
    let error = probe_error(400, "OutOfRangeInput");
    assert!(error.to_string().contains("refuses every write"), "{error}");
    let error = probe_error(400, "AuthorizationHeaderMalformed");
    assert!(error.to_string().contains("`region`"), "{error}");
    let error = probe_error(301, "PermanentRedirect");
    assert!(error.to_string().contains("`region`"), "{error}");
    let error = probe_error(400, "PathStyleRequestNotAllowed");
    assert!(error.to_string().contains("`addressing_style = \"virtual\"`"), "{error}");
    let error = probe_error(400, "Client sent an HTTP request to an HTTPS server.");
    assert!(error.to_string().contains("`endpoint` with https://"), "{error}");
    let error = probe_error(404, "ResourceNotFound");
    assert!(error.to_string().contains("correct the uri or the `endpoint`"), "{error}");
    let error = probe_error(404, "NoSuchBucket");
    assert!(matches!(error, StoreError::NoBucket(_)), "{error:?}");
}

#[test]
fn unreachable_server_gives_a_clear_error() {
    let runtime = runtime();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("binds");
    let endpoint = format!("http://{}", listener.local_addr().expect("bound"));
    drop(listener);

    let store = Store::open(&s3_config(&endpoint), "s3://bucket").expect("opens");

    let started_at = Instant::now();
    let error = runtime.block_on(store.get("a")).expect_err("nobody there");

    assert!(error.is_retryable() && error.has_no_side_effects(), "{error:?}");
    let message = error.to_string();
    assert!(message.contains(&endpoint) && message.contains("refused"), "{message}");
    assert!(started_at.elapsed() < Duration::from_secs(60), "{:?}", started_at.elapsed());
}
