//! Translates a log of release ffd6ef9 that has every record kind, starting from every possible
//! snapshot.

use api::records::Phase;
use serde_json::json;

use super::*;
use crate::find;
use crate::transaction::{Precondition, encode_into};

const PHASES: [&str; 7] =
    ["queued", "starting", "running", "stopping", "failed", "stopped", "succeeded"];

fn write(kind: &str, id: &str, record: &Value) -> Write {
    Write::Put { key: RecordKey::new(kind, id), json: record.to_string().into_bytes() }
}

fn fact(generation: u32) -> Value {
    let key = format!("jobs/gpt/model/g{generation}");
    json!({ "key": key, "sha256": "ab", "bytes": 9, "step": 10, "metrics": {} })
}

fn job(name: &str, phase: &str) -> Write {
    let spec = json!({
        "name": name, "algorithm": "transformer", "hyperparameters": { "layers": 2 },
        "resources": { "ranks": { "min": 1, "max": 4 } }, "tags": { "team": "a" },
        "parallel": { "reduction": "fast", "determinism": "strict" },
        "recovery": { "max_failures": 7, "join_behind_above": "1GiB" },
    });
    let cause = json!({ "cause": "signal", "signal": 9, "message": "" });
    let status = json!({
        "phase": phase, "generation": 2, "gang": [{ "rank": 0, "worker": "w1", "local_rank": 0 }],
        "model": (phase == "succeeded").then(|| fact(2)),
        "first_cause": { "generation": 1, "rank": 0, "worker": "w1", "cause": cause, "time_ms": 5 },
    });
    write(KIND_JOB, name, &json!({ "spec": spec, "status": status }))
}

fn model(generation: u32) -> Write {
    let fact = fact(generation);
    let record = json!({ "name": "gpt", "job": "gpt", "algorithm": "transformer", "fact": fact, "created_ms": 7 });
    write(KIND_MODEL, "gpt", &record)
}

fn endpoint(name: &str, phase: &str, submitted_ms: u64) -> Write {
    let status = json!({
        "phase": phase, "generation": 3, "gang": [{ "rank": 0, "worker": "w1", "local_rank": 0 }],
        "address": (phase == "running").then_some("127.0.0.1:80"), "submitted_ms": submitted_ms,
    });
    let spec = json!({ "name": name, "model": "gpt", "listen": "127.0.0.1:0" });
    write(KIND_ENDPOINT, name, &json!({ "spec": spec, "status": status }))
}

fn entry(request: &str, preconditions: Vec<Precondition>, writes: Vec<Write>) -> Vec<u8> {
    let mut bytes = vec![FORMER_VERSION];
    encode_into(&(request, preconditions, writes), &mut bytes);
    bytes
}

fn history() -> Vec<Vec<u8>> {
    let plain = |write| entry("", vec![], vec![write]);
    let fact = json!({ "step": 5, "generation": 1, "manifest_key": "k", "manifest_digest": "d", "bytes": 1 });
    let checkpoint = json!({ "job": "gpt", "fact": fact, "committed_ms": 6 });

    let mut log = vec![entry("first", vec![], vec![job("gpt", "queued")]), plain(model(1))];
    log.extend(PHASES.map(|phase| plain(job("gpt", phase))));
    log.extend(PHASES.map(|phase| plain(endpoint("later", phase, 1_000))));
    log.extend([
        plain(write(KIND_CHECKPOINT, "gpt/000000000005", &checkpoint)),
        plain(write(KIND_DRAIN, "w1", &json!({ "incarnation": 1, "drains": true }))),
        plain(write(KIND_DRAIN, "w2", &json!({ "incarnation": 1, "drains": true }))),
        plain(Write::Delete { key: RecordKey::new(KIND_DRAIN, "w2") }),
        plain(endpoint("reader", "running", 2_000)),
        // An endpoint with the name of a job, deployed twice; and a job with the name of an endpoint.
        plain(endpoint("gpt", "stopped", 3_000)),
        plain(endpoint("gpt", "running", 4_000)),
        plain(job("later", "running")),
        plain(model(2)),
        // A repeated request and a conflict change nothing.
        entry("first", vec![], vec![job("gpt", "queued")]),
        entry("", vec![Precondition::Absent(RecordKey::new(KIND_JOB, "gpt"))], vec![model(3)]),
    ]);
    log
}

/// Returns the records after the whole log, for a coordinator whose snapshot covers the first
/// `snapshot_index` entries.
fn upgraded(cut: usize) -> Records {
    let (log, mut former) = (history(), FormerRecords::default());
    let mut entries = (1..).zip(&log);
    for (index, entry) in entries.by_ref().take(cut) {
        former.apply(index, entry).expect("valid");
    }

    let mut records = former.translate().expect("valid");
    for (index, entry) in entries {
        records.apply(index, &former.apply(index, entry).expect("valid"));
        check(&records).expect("readable");
        assert_eq!(records, former.translate().expect("valid"), "after entry {index}");
    }
    records
}

fn read<T: DeserializeOwned>(records: &Records, kind: &str, name: &str) -> T {
    let key = find(records, kind, name).expect("found");
    records.read(kind, &key.id).expect("readable").expect("present").1
}

#[test]
fn the_records_do_not_depend_on_the_place_of_the_snapshot() {
    let expected = upgraded(0).snapshot();
    for cut in 1..=history().len() {
        assert_eq!(upgraded(cut).snapshot(), expected, "snapshot at entry {cut}");
    }
}

#[test]
fn a_job_keeps_its_settings_and_its_model_becomes_version_1() {
    let records = upgraded(0);
    let job: JobRecord = read(&records, KIND_JOB, "gpt");
    assert_eq!((job.id.as_str(), job.status.phase), ("gpt", Phase::Succeeded));
    assert_eq!((job.spec.recovery.max_failures, job.tags["team"].as_str()), (7, "a"));
    assert_eq!(job.spec.hyperparameters["family"], Setting::Text("gpt2".into()));
    assert_eq!((job.status.ranks_most, job.status.model_version), (4, Some(1)));

    assert_eq!(read::<ModelRecord>(&records, KIND_MODEL, "gpt").id().to_string(), "gpt:1");
    let versions = |name| read::<NameRecord>(&records, KIND_NAME, name).versions;
    assert_eq!((versions("job/gpt"), versions("job/later")), (1, 0));
    assert_eq!((records.count(KIND_CHECKPOINT), records.count(KIND_DRAIN)), (1, 1));
}

#[test]
fn an_endpoint_gets_its_model_and_an_id_that_no_job_has() {
    let (_, records) = migrate(&upgraded(0)).expect("valid");
    let endpoint = |name| read::<ReplicasRecord>(&records, KIND_REPLICAS, name);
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
fn a_snapshot_remembers_requests_and_no_cut_of_it_is_accepted() {
    let Write::Put { key, json } = job("gpt", "stopped") else { unreachable!() };
    let requests = BTreeMap::from([("first", Outcome::Committed)]);
    let mut bytes = vec![FORMER_VERSION];
    encode_into(&((9_u64, 1_u64, 1_u64), key, 8_u64, json, requests), &mut bytes);

    let mut former = FormerRecords::restore(&bytes).expect("valid");
    let records = former.translate().expect("valid");
    assert_eq!(records.get(KIND_JOB, "gpt").map(|job| job.version), Some(8));
    assert_eq!(former.apply(10, &history()[0]).expect("valid"), Transaction::default());
    assert!((0..bytes.len()).all(|length| FormerRecords::restore(&bytes[..length]).is_err()));
}

#[test]
fn a_damaged_record_is_an_error_that_names_it() {
    for kind in [KIND_JOB, KIND_ENDPOINT, KIND_MODEL] {
        let writes = vec![write(kind, "odd", &json!({ "spec": 1, "status": 2 }))];
        let error = FormerRecords::default().apply(1, &entry("", vec![], writes.clone()));
        let expected = format!("cannot read record `{kind}/odd`");
        assert!(error.expect_err("damaged").to_string().starts_with(&expected));

        let mut records = Records::default();
        records.apply(1, &Transaction { writes, ..Transaction::default() });
        assert!(check(&records).expect_err("damaged").to_string().starts_with(&expected));
    }
}
