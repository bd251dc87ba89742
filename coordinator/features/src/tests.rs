//! Tests the feature store with successive leaders that share one object store.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::config::StoreSection;
use coordinator_core::{RecordKey, RecordWrite, Records, Transaction};
use parquet::file::reader::SerializedFileReader;
use parquet::record::RowAccessor;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use serde_json::{Value, json};
use store::Store;
use store::objects::ObjectClient;
use tokio_util::sync::CancellationToken;

use crate::{FeatureGroups, FeatureStoreConfig, FeatureStoreError};

struct TestLeader {
    groups: FeatureGroups,
    term_ended: CancellationToken,
}

impl Drop for TestLeader {
    fn drop(&mut self) {
        self.term_ended.cancel();
    }
}

impl TestLeader {
    /// Starts a leader with one feature group, `g`, whose desired state is `desired`. `has_peers`
    /// enables read leases.
    fn new(folder: &Path, has_peers: bool, desired: &str) -> Self {
        let features = json!([
            { "name": "id", "type": "integer" },
            { "name": "time", "type": "float" },
            { "name": "n", "type": "integer" },
            { "name": "a \"b\"", "type": "string", "collection": "list" },
        ]);
        let spec = json!({ "identifier": "id", "event_time": "time", "features": features, "offline": "s3://b" });
        let status = json!({ "offline_uri": "s3://b/data" });
        let record =
            json!({ "id": "g", "name": "g", "desired": desired, "spec": spec, "status": status });

        let key = RecordKey::new("feature-group", "g");
        let json = record.to_string().into_bytes();
        let mut records = Records::default();
        records.apply(
            1,
            &Transaction { writes: vec![RecordWrite::Put { key, json }], ..Transaction::default() },
        );

        let uri = format!("file://{}", folder.display());
        let section = StoreSection { uri, ..StoreSection::default() };
        let options = FeatureStoreConfig {
            store: Store::open(&section, &section.uri).expect("a store"),
            objects: ObjectClient::from_config(&section),
            folder: folder.to_owned(),
            valkey: None,
            has_peers,
        };

        let records = Arc::new(records);
        let term_ended = CancellationToken::new();
        let groups =
            FeatureGroups::new(Arc::new(options), move || Arc::clone(&records), term_ended.clone());
        Self { groups, term_ended }
    }

    async fn send(&self, request: Value) -> Result<Value, FeatureStoreError> {
        let request = serde_json::from_value(request).expect("a request");
        Ok(serde_json::from_str(&self.groups.handle_request("g", request).await?).expect("JSON"))
    }

    async fn write(&self, writes: Value) -> Result<Value, FeatureStoreError> {
        self.send(json!({ "write": writes })).await
    }

    async fn read(&self, id: u64) -> Result<Value, FeatureStoreError> {
        let read = json!({ "read": { "ids": [id.to_string()], "features": [] } });
        Ok(self.send(read).await?[0].clone())
    }

    async fn flush(&self) {
        let flush = || self.send(json!({ "flush": { "through": null } }));
        while !flush().await.expect("flushed")["through"].is_null() {}
    }
}

fn list_files(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { list_files(&path) } else { vec![path] }).collect()
}

/// Returns the id and `n` of every offline row, ordered by `api_invocation_time`.
fn offline_rows(folder: &Path) -> Vec<(i64, Option<i64>)> {
    let mut rows = Vec::new();
    for path in list_files(&folder.join("buckets/b")) {
        for row in SerializedFileReader::new(File::open(path).expect("a file")).expect("Parquet") {
            let row = row.expect("a row");
            // Columns: 0 is `id`, 2 is `n`, 5 is `api_invocation_time` and 6 is `is_deleted`.
            assert_eq!(row.get_bool(6).expect("is_deleted"), row.get_long(2).is_err());
            let time = row.get_timestamp_micros(5).expect("a time");
            rows.push((time, row.get_long(0).expect("an id"), row.get_long(2).ok()));
        }
    }

    rows.sort_unstable();
    rows.into_iter().map(|(_, id, n)| (id, n)).collect()
}

#[tokio::test]
async fn records_that_a_stream_repeats_are_written_once() {
    let folder = tempfile::tempdir().expect("a folder");
    let batch = |name: &str, numbers: &[i64]| {
        let put = Vec::from_iter(numbers.iter().map(|n| json!({ "id": 1, "time": 1_000, "n": n })));
        let positions = Vec::from_iter(numbers.iter().map(i64::to_string));
        json!({ "put": put, "stream": { "name": name, "positions": positions } })
    };

    let leader = TestLeader::new(folder.path(), false, "running");
    leader.write(batch("a", &[1, 2])).await.expect("written");
    leader.flush().await;
    leader.write(batch("b", &[1])).await.expect("written");
    assert!(leader.write(batch("b", &[3, 2])).await.is_err());
    drop(leader);

    // The next leader finds one position in the checkpoint, and the other in a later step.
    let mut leader = TestLeader::new(folder.path(), false, "running");
    while let Err(FeatureStoreError::SessionLost(_)) = leader.read(0).await {
        leader = TestLeader::new(folder.path(), false, "running");
    }
    for writes in [batch("a", &[2, 3]), batch("a", &[1]), batch("b", &[1, 4])] {
        leader.write(writes).await.expect("written");
    }
    leader.flush().await;
    assert_eq!(offline_rows(folder.path()), [1, 2, 1, 3, 4].map(|n| (1, Some(n))));
}

#[tokio::test]
async fn both_stores_match_a_reference_model_across_random_failovers() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut rng = ChaCha8Rng::seed_from_u64(39);
    let mut random_below = |end: u64| rng.next_u64() % end;
    let mut leader = TestLeader::new(folder.path(), false, "running");
    // Maps each id to its event time and `n`. A soft-deleted record has no `n`.
    let mut expected_online = BTreeMap::<u64, (u64, Option<i64>)>::new();
    let mut expected_offline = Vec::new();

    for iteration in 0..300 {
        let id = random_below(40);
        let time = (iteration / 20 + random_below(4)) * 1_000;
        let n = i64::MAX - iteration as i64;
        let current_time = expected_online.get(&id).map(|(time, _)| *time);
        let mut writes = json!({ "key": iteration.to_string() });
        if random_below(5) > 0 {
            writes["put"] =
                json!([{ "id": id, "time": time, "n": n, "a \"b\"": ["x".repeat(200)] }]);
            expected_offline.push((id as i64, Some(n)));
            if current_time <= Some(time) {
                expected_online.insert(id, (time, Some(n)));
            }
        } else {
            let hard = random_below(2) == 0 && current_time < Some(time);
            writes["delete"] =
                json!([{ "id": id.to_string(), "event_time": time.to_string(), "hard": hard }]);
            expected_offline.push((id as i64, None));
            if hard {
                expected_online.remove(&id);
            } else if current_time < Some(time) {
                expected_online.insert(id, (time, None));
            }
        }

        let response = leader.write(writes.clone()).await.expect("written");
        if random_below(8) == 0 {
            leader.flush().await;
        }

        if random_below(15) == 0 {
            // The old leader's checkpoint may be half written, and the client may have missed the
            // response.
            tokio::time::sleep(std::time::Duration::from_millis(random_below(10))).await;
            leader = TestLeader::new(folder.path(), false, "running");
            while let Err(FeatureStoreError::SessionLost(_)) = leader.read(0).await {
                leader = TestLeader::new(folder.path(), false, "running");
            }
            assert_eq!(leader.write(writes).await, Ok(response));
        }

        let id = random_below(40);
        let record = leader.read(id).await.expect("read");
        assert_eq!(
            record["values"]["n"].as_i64(),
            expected_online.get(&id).and_then(|(_, n)| *n),
            "{iteration}"
        );
    }

    drop(leader);
    TestLeader::new(folder.path(), false, "deleted").groups.erase("g").await.expect("erased");
    assert_eq!(offline_rows(folder.path()), expected_offline);
    assert_eq!(list_files(&folder.path().join("features")), Vec::<PathBuf>::new());
}

#[tokio::test]
async fn the_last_flush_of_a_deleted_group_leaves_no_write_in_progress() {
    let folder = tempfile::tempdir().expect("a folder");
    let leader = TestLeader::new(folder.path(), false, "running");
    leader.write(json!({ "put": [{ "id": 1, "time": 1, "n": 1 }] })).await.expect("written");
    drop(leader);

    let leader = TestLeader::new(folder.path(), false, "deleted");
    leader.groups.flush_remaining("g").await.expect("flushed");

    // The checkpoint is the flusher's last write. An unfinished object has `#` in its name.
    let files = list_files(&folder.path().join("features"));
    let paths = Vec::from_iter(files.iter().map(|path| path.to_string_lossy()));
    assert!(paths.iter().any(|path| path.contains("/checkpoints/")), "{paths:?}");
    assert!(!paths.iter().any(|path| path.contains('#')), "{paths:?}");
}

#[tokio::test]
async fn a_leader_that_was_replaced_neither_reads_nor_writes() {
    let folder = tempfile::tempdir().expect("a folder");
    let put = |n: i64| json!({ "put": [{ "id": 1, "time": 1, "n": n }] });
    let leaders = [(); 3].map(|()| TestLeader::new(folder.path(), true, "running"));

    leaders[0].write(put(0)).await.expect("written");
    leaders[1].write(put(1)).await.expect("written");
    assert!(matches!(leaders[0].read(1).await, Err(FeatureStoreError::SessionLost(_))));

    leaders[0].term_ended.cancel();
    leaders[2].write(put(2)).await.expect("written");
    leaders[2].flush().await;
    assert!(matches!(leaders[1].write(put(3)).await, Err(FeatureStoreError::SessionLost(_))));
    assert_eq!(offline_rows(folder.path()), [0, 1, 2].map(|n| (1, Some(n))));
}

#[tokio::test]
async fn writes_are_atomic_and_errors_name_the_row() {
    let folder = tempfile::tempdir().expect("a folder");
    let leader = TestLeader::new(folder.path(), false, "running");
    let now = api::now_ms() / 1_000;
    let valid_row = json!({ "id": 2, "time": 5, "n": 2 });
    let initial_write =
        json!({ "put": [{ "id": "01", "time": now, "n": 1 }], "ttl_seconds": 1_000 });
    leader.write(initial_write).await.expect("written");

    for (mut writes, expected) in [
        (json!({ "put": [valid_row, { "id": 3 }] }), "row 8: the event time `time` is missing"),
        (
            json!({ "put": [valid_row, { "id": 3, "time": 1, "n": "1,5" }] }),
            "row 8: feature `n`: found \"1,5\"",
        ),
        (
            json!({ "put": [{ "id": 3, "time": 1, "m": null }] }),
            "row 7: feature group `g` has no feature \"m\"",
        ),
        (json!({ "put": [valid_row, 5] }), "row 8: cannot read the record"),
        (json!({ "put": [valid_row], "update": [{ "id": 3 }] }), "row 8: there is no record \"3\""),
        (
            json!({ "put": [valid_row], "update": [{ "id": 1, "time": 1 }] }),
            "row 8: record \"1\" has a later",
        ),
        (
            json!({ "delete": [{ "id": "1", "event_time": now.to_string(), "hard": true }] }),
            "row 7: record \"1\" was not",
        ),
    ] {
        writes["first_row"] = json!(7);
        let error = leader.write(writes).await.expect_err(expected).to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    assert_eq!(leader.read(2).await, Ok(Value::Null));

    let update =
        json!({ "update": [{ "id": 1, "time": now + 1, "a \"b\"": [] }], "only": "online" });
    leader.write(update).await.expect("written");
    let values = json!({ "id": 1, "time": (now + 1) as f64, "n": 1, "a \"b\"": [] });
    assert_eq!(
        leader.read(1).await,
        Ok(json!({ "values": values, "expires_ms": (now + 1_001) * 1_000 }))
    );

    leader.write(json!({ "put": [valid_row], "only": "offline" })).await.expect("written");
    assert_eq!(leader.read(2).await, Ok(Value::Null));

    // The TTL counts from the event time, so this record has already expired.
    leader
        .write(json!({ "put": [valid_row], "only": "online", "ttl_seconds": 1 }))
        .await
        .expect("written");
    assert_eq!(leader.read(2).await, Ok(Value::Null));

    leader.flush().await;
    assert_eq!(offline_rows(folder.path()), [(1, Some(1)), (2, Some(2))]);
    let hour = folder.path().join("buckets/b/data/year=1970/month=01/day=01/hour=00");
    assert!(list_files(&hour)[0].to_string_lossy().contains("/19700101T000005Z_"));
}

#[tokio::test]
async fn a_damaged_or_missing_step_is_never_skipped() {
    let folder = tempfile::tempdir().expect("a folder");
    let leader = TestLeader::new(folder.path(), false, "running");
    for id in [1, 2] {
        leader.write(json!({ "put": [{ "id": id, "time": 1 }] })).await.expect("written");
    }

    let step = folder.path().join("features/g-0/steps/0000000000000002");
    let mut bytes = fs::read(&step).expect("a step");
    bytes[60] ^= 1;
    fs::write(&step, bytes).expect("changed");

    // The step is damaged in the first iteration and missing in the second.
    for _ in 0..2 {
        let result = TestLeader::new(folder.path(), false, "running").read(2).await;
        assert!(
            matches!(&result, Err(FeatureStoreError::Broken(message)) if message.contains("0002")),
            "{result:?}"
        );
        let _ = fs::remove_file(&step);
    }
}
