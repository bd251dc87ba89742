//! Translates a log of release ffd6ef9 that has every record kind, starting from every possible
//! snapshot.

use api::records::Phase;
use serde_json::json;

use super::*;
use crate::find_record;
use crate::transaction::{Precondition, encode_into};

const PHASES: [&str; 7] =
    ["queued", "starting", "running", "stopping", "failed", "stopped", "succeeded"];

fn put_record(kind: &str, id: &str, record: &Value) -> RecordWrite {
    RecordWrite::Put { key: RecordKey::new(kind, id), json: record.to_string().into_bytes() }
}

fn model_artifact(generation: u32) -> Value {
    let key = format!("jobs/gpt/model/g{generation}");
    json!({ "key": key, "sha256": "ab", "bytes": 9, "step": 10, "metrics": {} })
}

fn put_job(name: &str, phase: &str) -> RecordWrite {
    let spec = json!({
        "name": name, "algorithm": "transformer", "hyperparameters": { "layers": 2 },
        "resources": { "ranks": { "min": 1, "max": 4 } }, "tags": { "team": "a" },
        "parallel": { "reduction": "fast", "determinism": "strict" },
        "recovery": { "max_failures": 7, "join_behind_above": "1GiB" },
    });
    let cause = json!({ "cause": "signal", "signal": 9, "message": "" });
    let status = json!({
        "phase": phase, "generation": 2, "gang": [{ "rank": 0, "worker": "w1", "local_rank": 0 }],
        "model": (phase == "succeeded").then(|| model_artifact(2)),
        "first_cause": { "generation": 1, "rank": 0, "worker": "w1", "cause": cause, "time_ms": 5 },
    });
    put_record(KIND_JOB, name, &json!({ "spec": spec, "status": status }))
}

fn put_model(generation: u32) -> RecordWrite {
    let artifact = model_artifact(generation);
    let record = json!({ "name": "gpt", "job": "gpt", "algorithm": "transformer", "fact": artifact, "created_ms": 7 });
    put_record(KIND_MODEL, "gpt", &record)
}

fn put_endpoint(name: &str, phase: &str, submitted_ms: u64) -> RecordWrite {
    let status = json!({
        "phase": phase, "generation": 3, "gang": [{ "rank": 0, "worker": "w1", "local_rank": 0 }],
        "address": (phase == "running").then_some("127.0.0.1:80"), "submitted_ms": submitted_ms,
    });
    let spec = json!({ "name": name, "model": "gpt", "listen": "127.0.0.1:0" });
    put_record(KIND_ENDPOINT, name, &json!({ "spec": spec, "status": status }))
}

fn encode_entry(
    request_id: &str,
    preconditions: Vec<Precondition>,
    writes: Vec<RecordWrite>,
) -> Vec<u8> {
    let mut bytes = vec![LEGACY_VERSION];
    encode_into(&(request_id, preconditions, writes), &mut bytes);
    bytes
}

fn legacy_log() -> Vec<Vec<u8>> {
    let single_write = |write| encode_entry("", vec![], vec![write]);
    let checkpoint_info = json!({ "step": 5, "generation": 1, "manifest_key": "k", "manifest_digest": "d", "bytes": 1 });
    let checkpoint = json!({ "job": "gpt", "fact": checkpoint_info, "committed_ms": 6 });

    let mut log = vec![
        encode_entry("first", vec![], vec![put_job("gpt", "queued")]),
        single_write(put_model(1)),
    ];
    log.extend(PHASES.map(|phase| single_write(put_job("gpt", phase))));
    log.extend(PHASES.map(|phase| single_write(put_endpoint("later", phase, 1_000))));
    log.extend([
        single_write(put_record(KIND_CHECKPOINT, "gpt/000000000005", &checkpoint)),
        single_write(put_record(KIND_DRAIN, "w1", &json!({ "incarnation": 1, "drains": true }))),
        single_write(put_record(KIND_DRAIN, "w2", &json!({ "incarnation": 1, "drains": true }))),
        single_write(RecordWrite::Delete { key: RecordKey::new(KIND_DRAIN, "w2") }),
        single_write(put_endpoint("reader", "running", 2_000)),
        // An endpoint with the name of a job, deployed twice; and a job with the name of an endpoint.
        single_write(put_endpoint("gpt", "stopped", 3_000)),
        single_write(put_endpoint("gpt", "running", 4_000)),
        single_write(put_job("later", "running")),
        single_write(put_model(2)),
        // A repeated request and a conflict change nothing.
        encode_entry("first", vec![], vec![put_job("gpt", "queued")]),
        encode_entry(
            "",
            vec![Precondition::Absent(RecordKey::new(KIND_JOB, "gpt"))],
            vec![put_model(3)],
        ),
    ]);
    log
}

/// Returns the records after the whole log, for a coordinator whose snapshot covers the first
/// `snapshot_index` entries.
fn upgrade_from_snapshot(snapshot_index: usize) -> Records {
    let log = legacy_log();
    let mut legacy = LegacyRecords::default();
    let mut entries = (1..).zip(&log);
    for (index, entry) in entries.by_ref().take(snapshot_index) {
        legacy.apply(index, entry).expect("valid");
    }

    let mut records = legacy.translate().expect("valid");
    for (index, entry) in entries {
        records.apply(index, &legacy.apply(index, entry).expect("valid"));
        check_records_readable(&records).expect("readable");
        assert_eq!(records, legacy.translate().expect("valid"), "after entry {index}");
    }
    records
}

fn read_record<T: DeserializeOwned>(records: &Records, kind: &str, name: &str) -> T {
    let key = find_record(records, kind, name).expect("found");
    records.read(kind, &key.id).expect("readable").expect("present").1
}

#[test]
fn upgraded_records_do_not_depend_on_the_snapshot_index() {
    let expected = upgrade_from_snapshot(0).snapshot();
    for snapshot_index in 1..=legacy_log().len() {
        assert_eq!(
            upgrade_from_snapshot(snapshot_index).snapshot(),
            expected,
            "snapshot at entry {snapshot_index}"
        );
    }
}

#[test]
fn a_job_keeps_its_settings_and_its_model_becomes_version_1() {
    let records = upgrade_from_snapshot(0);
    let job: JobRecord = read_record(&records, KIND_JOB, "gpt");
    assert_eq!((job.id.as_str(), job.status.phase), ("gpt", Phase::Succeeded));
    assert_eq!((job.spec.recovery.max_failures, job.tags["team"].as_str()), (7, "a"));
    assert_eq!(job.spec.hyperparameters["family"], Setting::Text("gpt2".into()));
    assert_eq!((job.status.peak_ranks, job.status.model_version), (4, Some(1)));

    assert_eq!(read_record::<ModelRecord>(&records, KIND_MODEL, "gpt").id().to_string(), "gpt:1");
    let versions = |name| read_record::<NameRecord>(&records, KIND_NAME, name).versions;
    assert_eq!((versions("job/gpt"), versions("job/later")), (1, 0));
    assert_eq!((records.count(KIND_CHECKPOINT), records.count(KIND_DRAIN)), (1, 1));
}

#[test]
fn an_endpoint_gets_its_model_and_an_id_that_no_job_has() {
    let (_, records) = migrate(&upgrade_from_snapshot(0)).expect("valid");
    let endpoint = |name| read_record::<ReplicasRecord>(&records, KIND_REPLICAS, name);
    let ids = ["reader", "gpt", "later"].map(|name| endpoint(name).id.to_string());
    assert_eq!(ids, ["reader", "gpt-4000", "later-1000"]);
    assert_eq!(records.count(KIND_REPLICAS), 3);

    let Workload { spec, status, .. } = endpoint("reader");
    assert_eq!(spec.model.to_string(), "gpt:1");
    assert_eq!(status.gang[0].model, Some(spec.model));
    assert_eq!(status.model.expect("a model").key, "jobs/gpt/model/g2");
    assert_eq!(status.replicas[&Rank(0)].to_string(), "127.0.0.1:80");
}

#[test]
fn snapshot_keeps_request_ids_and_rejects_truncation() {
    let RecordWrite::Put { key, json } = put_job("gpt", "stopped") else { unreachable!() };
    let requests = BTreeMap::from([("first", TransactionOutcome::Committed)]);
    let mut bytes = vec![LEGACY_VERSION];
    // The header (applied index 9, one record, one request segment), the record at version 8, then
    // the segment.
    encode_into(&((9_u64, 1_u64, 1_u64), key, 8_u64, json, requests), &mut bytes);

    let mut legacy = LegacyRecords::restore(&bytes).expect("valid");
    let records = legacy.translate().expect("valid");
    assert_eq!(records.get(KIND_JOB, "gpt").map(|job| job.version), Some(8));
    // The log's first entry repeats the request id `first`, so it changes nothing.
    assert_eq!(legacy.apply(10, &legacy_log()[0]).expect("valid"), Transaction::default());
    assert!((0..bytes.len()).all(|length| LegacyRecords::restore(&bytes[..length]).is_err()));
}

#[test]
fn a_damaged_record_is_an_error_that_names_it() {
    for kind in [KIND_JOB, KIND_ENDPOINT, KIND_MODEL] {
        let writes = vec![put_record(kind, "odd", &json!({ "spec": 1, "status": 2 }))];
        let error = LegacyRecords::default().apply(1, &encode_entry("", vec![], writes.clone()));
        let expected = format!("cannot read record `{kind}/odd`");
        assert!(error.expect_err("damaged").to_string().starts_with(&expected));

        let mut records = Records::default();
        records.apply(1, &Transaction { writes, ..Transaction::default() });
        assert!(
            check_records_readable(&records)
                .expect_err("damaged")
                .to_string()
                .starts_with(&expected)
        );
    }
}
