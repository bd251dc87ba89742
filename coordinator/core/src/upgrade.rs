//! Translates the snapshot and the log of release ffd6ef9 (folder format 1), and checks that records can be read.
//!
//! Each coordinator translates its own folder, and their snapshots are at different log entries.
//! Invariant: translating the records after entry `i` gives exactly the same records, versions
//! included, as translating an earlier snapshot and applying the translated entries up to `i`. A
//! translated record therefore depends only on legacy records, and takes the highest of their
//! versions.
//!
//! Request ids are dropped: clients of that release cannot talk to this one, so they cannot repeat a request.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use api::ids::{ModelId, Name, Rank};
use api::records::{
    CheckpointRecord, DrainRecord, JobRecord, JobStatus, KIND_CHECKPOINT, KIND_DRAIN,
    KIND_ENDPOINT, KIND_JOB, KIND_MODEL, KIND_NAME, KIND_REPLICAS, ModelRecord, NameRecord,
    ReplicasRecord, ReplicasSpec, Workload,
};
use api::schema::Value as Setting;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::kinds::RecordOf;
use crate::kinds::model::Model;
use crate::migrate::migrate;
use crate::records::{Outcome, RecordError, Records, Versioned};
use crate::transaction::{
    DecodeError, RecordKey, Transaction, Write, decode_from, expect_end, expect_version,
};

/// First byte of the transactions and snapshots of ffd6ef9.
const FORMER_VERSION: u8 = 1;

/// Stored data that this release cannot read.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    /// A transaction or snapshot cannot be decoded.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// A record cannot be parsed.
    #[error(transparent)]
    Record(#[from] RecordError),
}

/// Checks that every record whose schema the coordinator knows can be parsed.
///
/// # Errors
/// Fails on the first record that cannot be parsed.
pub fn check(records: &Records) -> Result<(), RecordError> {
    fn all<T: DeserializeOwned>(records: &Records, kind: &str) -> Result<(), RecordError> {
        records.live(kind, "").try_for_each(|(key, _)| records.read::<T>(kind, &key.id).map(drop))
    }

    let (_, records) = &migrate(records)?;
    all::<JobRecord>(records, KIND_JOB)?;
    all::<ReplicasRecord>(records, KIND_REPLICAS)?;
    all::<Workload<CommandSpec>>(records, KIND_COMMAND)?;
    all::<CheckpointRecord>(records, KIND_CHECKPOINT)?;
    all::<RecordOf<Model>>(records, KIND_MODEL)?;
    all::<NameRecord>(records, KIND_NAME)?;
    all::<DrainRecord>(records, KIND_DRAIN)
}

/// The records in the format of release ffd6ef9, as of one log entry.
#[derive(Clone, Debug, Default)]
pub struct FormerRecords(Records);

/// Records in the current format.
type Translated = BTreeMap<RecordKey, Versioned>;

impl FormerRecords {
    /// Reads an uncompressed snapshot of ffd6ef9.
    ///
    /// # Errors
    /// If it is damaged or has another version.
    pub fn restore(mut bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "snapshot of the records";
        let rest = &mut bytes;
        expect_version(rest, WHAT, FORMER_VERSION..=FORMER_VERSION)?;
        let (applied, count, segments): (u64, u64, u64) = decode_from(rest, WHAT)?;

        let mut records = Records::after(applied);
        for _ in 0..count {
            let (key, version) = decode_from(rest, WHAT)?;
            let json: Vec<u8> = decode_from(rest, WHAT)?;
            records.insert(key, Versioned { version, json: json.into() });
        }

        // The remembered request ids decide whether a later entry is a repeated request, which
        // changes nothing.
        for _ in 0..segments {
            let segment: BTreeMap<String, Outcome> = decode_from(rest, WHAT)?;
            records.push_requests(segment.into_iter().map(|(id, was)| (id, (was, None))).collect());
        }

        expect_end(rest, WHAT)?;
        Ok(Self(records))
    }

    /// Returns all records in the current format.
    ///
    /// # Errors
    /// If a record is damaged.
    pub fn translate(&self) -> Result<Records, RecordError> {
        let keys = self.0.entries().map(|(key, _)| key.clone()).collect();
        let mut records = Records::after(self.0.applied());
        for (key, record) in translate(&self.0, &keys)? {
            records.insert(key, record);
        }
        Ok(records)
    }

    /// Returns whether release ffd6ef9 wrote this log entry.
    pub fn wrote(entry: &[u8]) -> bool {
        entry.first() == Some(&FORMER_VERSION)
    }

    /// Applies the log entry at `index`, and returns the transaction that does the same to the translated records.
    ///
    /// # Errors
    /// If the entry or one of its records is damaged.
    pub fn apply(&mut self, index: u64, mut entry: &[u8]) -> Result<Transaction, UpgradeError> {
        const WHAT: &str = "transaction";
        expect_version(&mut entry, WHAT, FORMER_VERSION..=FORMER_VERSION)?;
        let (request_id, preconditions, writes) = decode_from(&mut entry, WHAT)?;
        expect_end(entry, WHAT)?;
        let former = Transaction { request_id, subject: None, preconditions, writes };

        let keys = affected(&self.0, &former.writes)?;
        let before = translate(&self.0, &keys)?;
        self.0.apply(index, &former);
        let after = translate(&self.0, &keys)?;

        let gone = before.into_keys().filter(|key| !after.contains_key(key));
        let mut writes: Vec<Write> = gone.map(|key| Write::Delete { key }).collect();
        let written = after.into_iter().filter(|(_, record)| record.version == index);
        writes.extend(written.map(|(key, record)| Write::Put { key, json: record.json.to_vec() }));
        Ok(Transaction { writes, ..Transaction::default() })
    }
}

/// Returns the keys of the legacy records whose translation may change with these writes. Release
/// ffd6ef9 never deleted a job or a model.
fn affected(former: &Records, writes: &[Write]) -> Result<BTreeSet<RecordKey>, RecordError> {
    let mut keys: BTreeSet<RecordKey> = writes.iter().map(|write| write.key().clone()).collect();
    for RecordKey { kind, id } in writes.iter().map(Write::key) {
        if kind == KIND_JOB {
            keys.insert(RecordKey::new(KIND_ENDPOINT, id));
        } else if kind == KIND_MODEL {
            keys.insert(RecordKey::new(KIND_JOB, id));
            for (key, _) in former.live(KIND_ENDPOINT, "") {
                let endpoint = former.read::<FormerEndpoint>(KIND_ENDPOINT, &key.id)?;
                if endpoint.is_some_and(|(_, endpoint)| endpoint.spec.model.name.as_str() == id) {
                    keys.insert(key.clone());
                }
            }
        }
    }
    Ok(keys)
}

/// Translates the legacy records with these keys.
fn translate(former: &Records, keys: &BTreeSet<RecordKey>) -> Result<Translated, RecordError> {
    let mut translated = Translated::new();
    for key in keys {
        let Some(found) = former.get_live(&key.kind, &key.id) else { continue };
        let done = match key.kind.as_str() {
            KIND_JOB => job(former, found, &mut translated),
            KIND_ENDPOINT => endpoint(former, found, &mut translated),
            KIND_MODEL => model(found).and_then(|model| {
                put(&mut translated, KIND_MODEL, model.id().to_string(), found.version, &model)
            }),
            // Checkpoints and drains have not changed.
            _ => {
                translated.insert(key.clone(), found.clone());
                Ok(())
            }
        };
        done.map_err(|source| RecordError { key: key.clone(), version: found.version, source })?;
    }
    Ok(translated)
}

fn put(
    translated: &mut Translated,
    kind: &str,
    id: String,
    version: u64,
    record: &impl Serialize,
) -> serde_json::Result<()> {
    let json = serde_json::to_vec(record)?.into();
    translated.insert(RecordKey::new(kind, id), Versioned { version, json });
    Ok(())
}

/// Returns a record's version, or 0 if the record does not exist.
fn version(former: &Records, kind: &str, name: &Name) -> u64 {
    former.get_live(kind, name.as_str()).map_or(0, |found| found.version)
}

#[derive(Deserialize)]
struct FormerJob {
    spec: Value,
    status: JobStatus,
}

/// A job keeps its name as its id, because its checkpoints and logs are stored under it.
fn job(former: &Records, found: &Versioned, translated: &mut Translated) -> serde_json::Result<()> {
    let FormerJob { mut spec, status } = serde_json::from_slice(&found.json)?;
    for (section, key) in [("parallel", "reduction"), ("recovery", "join_behind_above")] {
        if let Some(section) = spec.get_mut(section).and_then(Value::as_object_mut) {
            section.remove(key);
        }
    }

    let mut job = JobRecord::new(api::json::convert(&spec)?, status);
    for (name, value) in added_hyperparameters(&job.spec.algorithm) {
        job.spec.hyperparameters.insert(name.into(), value);
    }
    // Logs are listed for this many ranks.
    job.status.ranks_most = job.spec.resources.ranks.max();
    job.status.model_version = job.status.model.as_ref().map(|_| 1);
    put(translated, KIND_JOB, job.id.to_string(), found.version, &job)?;

    let model = version(former, KIND_MODEL, &job.name);
    let name = NameRecord { newest: job.id.to_string(), versions: u32::from(model > 0) };
    put(translated, KIND_NAME, format!("{KIND_JOB}/{}", job.name), found.version.max(model), &name)
}

/// Returns the hyperparameters that `algorithm` has gained since release ffd6ef9, with the values
/// that reproduce that release's model.
fn added_hyperparameters(algorithm: &str) -> Vec<(&'static str, Setting)> {
    match algorithm {
        "image-classification" => vec![("image_size", Setting::Integer(0))],
        "transformer" => vec![
            ("family", Setting::Text("gpt2".into())),
            ("key_value_heads", Setting::Integer(0)),
            ("mlp_width", Setting::Integer(0)),
            ("tied", Setting::Bool(false)),
        ],
        _ => Vec::new(),
    }
}

/// The legacy format had one model per name, which becomes version 1.
fn model(found: &Versioned) -> serde_json::Result<ModelRecord> {
    let mut model: Map<String, Value> = serde_json::from_slice(&found.json)?;
    model.insert("version".into(), 1.into());
    api::json::convert(&model)
}

#[derive(Deserialize)]
struct FormerEndpoint {
    spec: ReplicasSpec,
    status: Value,
}

/// A legacy endpoint had one replica, and looked up its model at each start.
fn endpoint(
    former: &Records,
    found: &Versioned,
    translated: &mut Translated,
) -> serde_json::Result<()> {
    let FormerEndpoint { mut spec, status } = serde_json::from_slice(&found.json)?;
    let address = Option::<SocketAddr>::deserialize(&status["address"])?;
    let mut status: JobStatus = api::json::convert(&status)?;

    spec.model = ModelId { version: Some(1), ..spec.model };
    let served = former.get_live(KIND_MODEL, spec.model.name.as_str());
    status.model = served.map(model).transpose()?.map(|model| model.fact);
    status.gang.iter_mut().for_each(|place| place.model = Some(spec.model.clone()));
    status.replicas.extend(address.map(|address| (Rank(0), address)));
    status.started_ms = address.map(|_| status.submitted_ms);
    status.ranks_most = 1;

    // A job and an endpoint could share a name, but ids must differ. A timestamp is a safe suffix,
    // because no leader's id counter gets that high.
    let name = spec.name.clone();
    let job = version(former, KIND_JOB, &name);
    let id = if job > 0 { name.numbered(status.submitted_ms) } else { name.clone() };
    let version = found.version.max(job).max(served.map_or(0, |model| model.version));

    let newest = NameRecord { newest: id.to_string(), versions: 0 };
    put(translated, KIND_NAME, format!("{KIND_ENDPOINT}/{name}"), version, &newest)?;
    let record = Workload::of(id, name, spec, status);
    put(translated, KIND_ENDPOINT, record.id.to_string(), version, &record)
}

#[cfg(test)]
mod tests;
