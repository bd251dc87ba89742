//! Checkpoints on S3: with a real server (moto) if there is one, and with a test server that refuses,
//! throttles and interrupts requests.
//!
//! `COHORT_MOTO_ADDRESS=host:port` names a running `moto_server`. `benches/stores.py` runs the tests for a real server
//! on other services.

use std::time::{Duration, Instant};

use crate::support::server::{Behaviour, Server, moto, real, section, unique};
use crate::support::{State, job, options, restore, runtime, save};
use api::job::Compression;
use bytes::Bytes;
use checkpoint::Saver;
use futures::future::join_all;
use store::{Bucket, Store, StoreError, keys};

#[test]
fn checkpoints_round_trip_through_a_real_server() {
    let runtime = runtime();
    let Some((section, uri)) = real(&runtime, "round-trip") else { return };
    let store = Store::open(&section, &format!("{uri}/some/prefix")).expect("opens");
    runtime.block_on(store.probe()).expect("it can hold checkpoints");
    assert_eq!(runtime.block_on(store.list("")), Ok(vec![]), "the probe left something");

    let state = State::new(11, 200_000);
    let mut facts = Vec::new();
    for (step, world_size, compression) in
        [(1, 1, Compression::None), (2, 3, Compression::Zstd), (3, 2, Compression::None)]
    {
        let fact = save(&store, &state, step, world_size, compression).expect("saves");
        assert_eq!(restore(&store, &fact, &state).as_ref(), Ok(&state));
        facts.push(fact);
    }
    let folder = tempfile::tempdir().expect("a folder");
    runtime.block_on(async {
        assert_eq!(checkpoint::find_complete(&store, &job(), None).await, Ok(facts.clone()));
        let mut exports = Vec::new();
        for fact in &facts {
            let digest = Some(fact.manifest_digest.as_str());
            let report = checkpoint::verify(&store, &fact.manifest_key, digest).await;
            assert!(report.expect("verifies").ok);
            let to = folder.path().join("weights.safetensors");
            exports.push(checkpoint::export(&store, fact, &to).await.expect("exports").sha256);
        }
        exports.dedup();
        assert_eq!(exports.len(), 1, "exports differ");

        let none = checkpoint::References::default();
        let deleted = checkpoint::delete_checkpoint(&store, &facts[0].manifest_key, &none).await;
        deleted.expect("deletes");
        assert_eq!(checkpoint::find_complete(&store, &job(), None).await, Ok(facts[1..].to_vec()));
        let gone = checkpoint::verify(&store, &facts[0].manifest_key, None).await;
        assert!(gone.expect_err("gone").is_not_found());
        let rest = store.list(&keys::checkpoint(&job(), facts[0].step, facts[0].generation)).await;
        assert_eq!(rest, Ok(vec![]), "shards are left");
    });
    // Keys do not contain the store's prefix.
    let whole = Store::open(&section, &uri).expect("opens");
    let all = runtime.block_on(whole.list("some/prefix/jobs")).expect("lists");
    assert!(all.iter().any(|o| o.key == format!("some/prefix/{}", facts[1].manifest_key)));

    // A damaged shard.
    let shard = runtime.block_on(store.list(&keys::checkpoints(&job()))).expect("lists");
    let shard = shard.into_iter().find(|o| o.key.ends_with(".zst")).expect("a shard");
    let mut bytes = runtime.block_on(store.get(&shard.key)).expect("reads").to_vec();
    bytes[shard.bytes as usize / 2] ^= 1;
    runtime.block_on(store.put(&shard.key, bytes.into())).expect("writes");
    let text = restore(&store, &facts[1], &state).expect_err("damaged").to_string();
    assert!(text.contains(&shard.key) && text.contains("not those that were written"), "{text}");
}

#[test]
fn a_large_model_is_uploaded_in_parts_and_downloaded() {
    let runtime = runtime();
    let Some((section, uri)) = real(&runtime, "parts") else { return };
    let uri = format!("{uri}/p");
    let store = Store::open(&section, &uri).expect("opens");
    let (bucket, root) = store::buckets::split(&uri).expect("an address");
    let data: Vec<f32> = (0..12_000_000).map(|i| i as f32).collect();
    let tensors = [("w", &[12_000_000][..]), ("x", &[3]), ("a", &[5])];
    let read = |index: usize| Some(data[..tensors[index].1[0]].to_vec());
    let mut saver = Saver::with_store(store.clone(), options(0, 1, Compression::None)).expect("up");
    let without_the_last = |index| read(index).filter(|_| index != 1);
    saver.put_model(&tensors, without_the_last, b"{}").expect_err("a tensor is missing");
    let (key, _, bytes) = saver.put_model(&tensors, read, b"{\"a\":1}").expect("writes");
    assert!(bytes > 32 << 20, "{bytes} bytes go in one request");
    let folder = tempfile::tempdir().expect("a folder");
    let bucket = Bucket::open(&section, bucket).expect("opens");
    let copy = |key: &str| {
        runtime.block_on(bucket.download(key, folder.path(), &mut |_| ())).expect("copies")
    };
    let copied = copy(&format!("{root}/{key}"));
    let weights = std::fs::read(copied.join("model.safetensors")).expect("there");
    let weights = safetensors::SafeTensors::deserialize(&weights).expect("a safetensors file");
    assert!(weights.tensor("w").expect("there").data() == bytemuck::cast_slice::<_, u8>(&data));
    // A slash at the end makes no difference.
    assert_eq!(copied, copy(&format!("{root}/{key}/")));
    let model = copy(&format!("{root}/{key}/model.json"));
    assert_eq!(model.file_name().expect("a name"), "model.json");
    assert_eq!(std::fs::read_to_string(model).expect("there"), "{\"a\":1}");
}

#[test]
fn only_one_of_sixteen_writers_creates_an_object_on_a_real_server() {
    let runtime = runtime();
    let Some((section, uri)) = real(&runtime, "race") else { return };
    let store = Store::open(&section, &uri).expect("opens");
    for round in 0..5 {
        let key = format!("race/{round}");
        let bodies: Vec<Bytes> = (0..16).map(|i| Bytes::from(format!("writer {i}"))).collect();
        let writes = bodies.iter().map(|body| store.put_if_absent(&key, body.clone()));
        let outcomes = runtime.block_on(join_all(writes));
        let won: Vec<usize> = (0..16).filter(|i| outcomes[*i] == Ok(true)).collect();
        assert_eq!(won.len(), 1, "{outcomes:?}");
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        assert_eq!(runtime.block_on(store.get(&key)).expect("reads"), bodies[won[0]]);
    }
}

#[test]
fn a_missing_bucket_is_named() {
    let runtime = runtime();
    let Some(section) = moto(&runtime, &unique("present")) else { return };
    let store = Store::open(&section, "s3://no-such-bucket-here/prefix").expect("opens");
    let error = runtime.block_on(store.probe()).expect_err("no bucket");
    assert!(matches!(error, StoreError::NoBucket(_)), "{error:?}");
    let text = error.to_string();
    assert!(text.contains("bucket `no-such-bucket-here` at `http://"), "{text}");
    assert!(text.contains("create the bucket") && !error.is_retryable(), "{text}");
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
        let server = Server::start(&runtime, &[], Behaviour::Answer(status, code));
        let store = server.store();
        let error = runtime.block_on(store.probe()).expect_err("refused");
        assert!(matches!(error, StoreError::Denied { .. }), "{error:?}");
        assert!(!error.is_retryable() && error.has_no_side_effects());
        let text = error.to_string();
        let place = format!("bucket `bucket` at `{}` ({code})", server.endpoint);
        assert!(text.starts_with(&format!("credentials refused for {place}")), "{text}");
        assert!(text.contains("AWS_ACCESS_KEY_ID") && text.contains("[store.s3]"), "{text}");
        for secret in ["key-of-the-test", "secret-of-the-test"] {
            assert!(!text.contains(secret) && !format!("{error:?}{store:?}").contains(secret));
        }
        // One request per writer of the first race, and no retries.
        assert!(server.requests() <= 12, "{} requests", server.requests());
        let error = save(&store, &State::new(1, 4000), 1, 1, Compression::None).expect_err("no");
        assert!(!error.is_retryable() && error.to_string() == text, "{error}");
    }
}

#[test]
fn throttled_requests_are_repeated() {
    let runtime = runtime();
    let slow = Behaviour::Answer(503, "SlowDown");
    let server = Server::start(&runtime, &[slow; 4], Behaviour::Work);
    let store = server.store();
    runtime.block_on(async {
        store.put("a", "content".into()).await.expect("written in the end");
        assert_eq!(server.requests(), 5);
        assert_eq!(store.get("a").await.expect("reads"), "content");
        assert_eq!(store.get_range("a", 2..5, 7).await.expect("reads"), "nte");
        assert_eq!(store.size("a").await, Ok(7));
    });
    let state = State::new(12, 20_000);
    server.expect(&[slow, Behaviour::Work, slow]);
    let fact = save(&store, &state, 1, 1, Compression::Zstd).expect("saves");
    server.expect(&[slow, slow, Behaviour::Work, slow]);
    assert_eq!(restore(&store, &fact, &state), Ok(state));
}

#[test]
fn a_store_that_stays_busy_is_reported_within_a_minute() {
    let runtime = runtime();
    let server = Server::start(&runtime, &[], Behaviour::Answer(503, "SlowDown"));
    let begun = Instant::now();
    let error = runtime.block_on(server.store().get("a")).expect_err("busy");
    assert!(error.is_retryable(), "{error:?}");
    assert!(error.to_string().contains("status 503 (SlowDown)"), "{error}");
    assert!(begun.elapsed() < Duration::from_secs(60), "{:?}", begun.elapsed());
    assert_eq!(server.requests(), 9, "one request and eight retries");
}

#[test]
fn a_writer_recognises_its_object_when_the_answer_was_lost() {
    let runtime = runtime();
    let server = Server::start(&runtime, &[Behaviour::BreakOff; 2], Behaviour::Work);
    let store = server.store();
    runtime.block_on(async {
        assert_eq!(store.put_if_absent("m", "mine, nonce 1".into()).await, Ok(true));
        assert_eq!(store.put_if_absent("m", "yours, nonce 2".into()).await, Ok(false));
        assert_eq!(store.get("m").await.expect("reads"), "mine, nonce 1");
    });
    assert!(server.requests() >= 4);
}

#[test]
fn other_errors_of_the_server_are_explained() {
    let runtime = runtime();
    let ask = |status, code| {
        let server = Server::start(&runtime, &[], Behaviour::Answer(status, code));
        runtime.block_on(server.store().probe()).expect_err("refused")
    };
    let error = ask(501, "NotImplemented");
    assert!(matches!(error, StoreError::Unsafe { .. }), "{error:?}");
    let error = ask(400, "OutOfRangeInput");
    assert!(error.to_string().contains("refuses every write"), "{error}");
    let error = ask(400, "AuthorizationHeaderMalformed");
    assert!(error.to_string().contains("`region`"), "{error}");
    let error = ask(301, "PermanentRedirect");
    assert!(error.to_string().contains("`region`"), "{error}");
    let error = ask(400, "PathStyleRequestNotAllowed");
    assert!(error.to_string().contains("`addressing_style = \"virtual\"`"), "{error}");
    let error = ask(400, "Client sent an HTTP request to an HTTPS server.");
    assert!(error.to_string().contains("`endpoint` with https://"), "{error}");
    let error = ask(404, "ResourceNotFound");
    assert!(error.to_string().contains("correct the uri or the `endpoint`"), "{error}");
    let error = ask(404, "NoSuchBucket");
    assert!(matches!(error, StoreError::NoBucket(_)), "{error:?}");
}

#[test]
fn a_server_that_does_not_run_is_a_clear_error() {
    let runtime = runtime();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("binds");
    let endpoint = format!("http://{}", listener.local_addr().expect("bound"));
    drop(listener);
    let store = Store::open(&section(&endpoint), "s3://bucket").expect("opens");
    let begun = Instant::now();
    let error = runtime.block_on(store.get("a")).expect_err("nobody there");
    assert!(error.is_retryable() && error.has_no_side_effects(), "{error:?}");
    let text = error.to_string();
    assert!(text.contains(&endpoint) && text.contains("refused"), "{text}");
    assert!(begun.elapsed() < Duration::from_secs(60), "{:?}", begun.elapsed());
}
