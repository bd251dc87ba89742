//! Translates the Raft snapshot and log of release ffd6ef9 (data folder format 1) to the current
//! format, and checks that records can be read.
//!
//! Each coordinator translates its own data folder, and their snapshots may be at different log
//! entries. Invariant: the resulting records and versions do not depend on where the snapshot was
//! taken. To ensure this, a translated record is computed only from legacy records, and its version
//! is the highest of their versions.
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
use api::schema::HyperparameterValue as Setting;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::kinds::RecordOf;
use crate::kinds::model::Model;
use crate::migrate::migrate;
use crate::records::{RecordError, Records, TransactionOutcome, VersionedRecord};
use crate::retired_keys::remove_retired_keys;
use crate::transaction::{
    DecodeError, RecordKey, RecordWrite, Transaction, decode_from, expect_end, expect_version,
};

/// First byte of the transactions and snapshots of ffd6ef9.
const LEGACY_VERSION: u8 = 1;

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
pub fn check_records_readable(records: &Records) -> Result<(), RecordError> {
    fn parse_all<T: DeserializeOwned>(records: &Records, kind: &str) -> Result<(), RecordError> {
        records
            .list_live(kind, "")
            .try_for_each(|(key, _)| records.read::<T>(kind, &key.id).map(drop))
    }

    let (_, records) = &migrate(records)?;
    parse_all::<JobRecord>(records, KIND_JOB)?;
    parse_all::<ReplicasRecord>(records, KIND_REPLICAS)?;
    parse_all::<Workload<CommandSpec>>(records, KIND_COMMAND)?;
    parse_all::<CheckpointRecord>(records, KIND_CHECKPOINT)?;
    parse_all::<RecordOf<Model>>(records, KIND_MODEL)?;
    parse_all::<NameRecord>(records, KIND_NAME)?;
    parse_all::<DrainRecord>(records, KIND_DRAIN)
}

/// The records in the format of release ffd6ef9, as of one log entry.
#[derive(Clone, Debug, Default)]
pub struct LegacyRecords(Records);

/// Records in the current format.
type TranslatedRecords = BTreeMap<RecordKey, VersionedRecord>;

impl LegacyRecords {
    /// Reads an uncompressed snapshot of ffd6ef9.
    ///
    /// # Errors
    /// If it is damaged or has another version.
    pub fn restore(mut bytes: &[u8]) -> Result<Self, DecodeError> {
        const DATA_NAME: &str = "snapshot of the records";
        let rest = &mut bytes;
        expect_version(rest, DATA_NAME, LEGACY_VERSION..=LEGACY_VERSION)?;
        let (applied_index, record_count, segment_count): (u64, u64, u64) =
            decode_from(rest, DATA_NAME)?;

        let mut records = Records::empty_at(applied_index);
        for _ in 0..record_count {
            let (key, version) = decode_from(rest, DATA_NAME)?;
            let json: Vec<u8> = decode_from(rest, DATA_NAME)?;
            records.insert(key, VersionedRecord { version, json: json.into() });
        }

        // The remembered request ids decide whether a later entry is a repeated request, which
        // changes nothing.
        for _ in 0..segment_count {
            let segment: BTreeMap<String, TransactionOutcome> = decode_from(rest, DATA_NAME)?;
            records.push_request_segment(
                segment.into_iter().map(|(id, outcome)| (id, (outcome, None))).collect(),
            );
        }

        expect_end(rest, DATA_NAME)?;
        Ok(Self(records))
    }

    /// Returns all records in the current format.
    ///
    /// # Errors
    /// If a record is damaged.
    pub fn translate(&self) -> Result<Records, RecordError> {
        let keys = self.0.entries().map(|(key, _)| key.clone()).collect();
        let mut records = Records::empty_at(self.0.applied_index());
        for (key, record) in translate_keys(&self.0, &keys)? {
            records.insert(key, record);
        }
        Ok(records)
    }

    /// Returns whether release ffd6ef9 wrote this log entry.
    pub fn is_legacy_entry(entry: &[u8]) -> bool {
        entry.first() == Some(&LEGACY_VERSION)
    }

    /// Applies the log entry at `index`, and returns the transaction that does the same to the translated records.
    ///
    /// # Errors
    /// If the entry or one of its records is damaged.
    pub fn apply(&mut self, index: u64, mut entry: &[u8]) -> Result<Transaction, UpgradeError> {
        const DATA_NAME: &str = "transaction";
        expect_version(&mut entry, DATA_NAME, LEGACY_VERSION..=LEGACY_VERSION)?;
        let (request_id, preconditions, writes) = decode_from(&mut entry, DATA_NAME)?;
        expect_end(entry, DATA_NAME)?;
        let legacy_transaction = Transaction { request_id, subject: None, preconditions, writes };

        let keys = affected_keys(&self.0, &legacy_transaction.writes)?;
        let before = translate_keys(&self.0, &keys)?;
        self.0.apply(index, &legacy_transaction);
        let after = translate_keys(&self.0, &keys)?;

        let deleted_keys = before.into_keys().filter(|key| !after.contains_key(key));
        let mut writes: Vec<RecordWrite> =
            deleted_keys.map(|key| RecordWrite::Delete { key }).collect();
        let updated_records = after.into_iter().filter(|(_, record)| record.version == index);
        writes.extend(
            updated_records
                .map(|(key, record)| RecordWrite::Put { key, json: record.json.to_vec() }),
        );
        Ok(Transaction { writes, ..Transaction::default() })
    }
}

/// Returns the keys of the legacy records whose translation may change with these writes. Release
/// ffd6ef9 never deleted a job or a model.
fn affected_keys(
    legacy: &Records,
    writes: &[RecordWrite],
) -> Result<BTreeSet<RecordKey>, RecordError> {
    let mut keys: BTreeSet<RecordKey> = writes.iter().map(|write| write.key().clone()).collect();
    for RecordKey { kind, id } in writes.iter().map(RecordWrite::key) {
        // An endpoint's translation depends on the job with the same name and on the model that it
        // serves. A job's translation depends on its model.
        if kind == KIND_JOB {
            keys.insert(RecordKey::new(KIND_ENDPOINT, id));
        } else if kind == KIND_MODEL {
            keys.insert(RecordKey::new(KIND_JOB, id));
            for (key, _) in legacy.list_live(KIND_ENDPOINT, "") {
                let endpoint = legacy.read::<LegacyEndpoint>(KIND_ENDPOINT, &key.id)?;
                if endpoint.is_some_and(|(_, endpoint)| endpoint.spec.model.name.as_str() == id) {
                    keys.insert(key.clone());
                }
            }
        }
    }
    Ok(keys)
}

/// Translates the legacy records with these keys.
fn translate_keys(
    legacy: &Records,
    keys: &BTreeSet<RecordKey>,
) -> Result<TranslatedRecords, RecordError> {
    let mut translated = TranslatedRecords::new();
    for key in keys {
        let Some(stored_record) = legacy.get_live(&key.kind, &key.id) else { continue };
        let result = match key.kind.as_str() {
            KIND_JOB => translate_job(legacy, stored_record, &mut translated),
            KIND_ENDPOINT => translate_endpoint(legacy, stored_record, &mut translated),
            KIND_MODEL => translate_model(stored_record).and_then(|model| {
                insert_record(
                    &mut translated,
                    KIND_MODEL,
                    model.id().to_string(),
                    stored_record.version,
                    &model,
                )
            }),
            // Checkpoints and drains have not changed.
            _ => {
                translated.insert(key.clone(), stored_record.clone());
                Ok(())
            }
        };
        result.map_err(|source| RecordError {
            key: key.clone(),
            version: stored_record.version,
            source,
        })?;
    }
    Ok(translated)
}

fn insert_record(
    translated: &mut TranslatedRecords,
    kind: &str,
    id: String,
    version: u64,
    record: &impl Serialize,
) -> serde_json::Result<()> {
    let json = serde_json::to_vec(record)?.into();
    translated.insert(RecordKey::new(kind, id), VersionedRecord { version, json });
    Ok(())
}

/// Returns a record's version, or 0 if the record does not exist.
fn record_version(legacy: &Records, kind: &str, name: &Name) -> u64 {
    legacy.get_live(kind, name.as_str()).map_or(0, |stored_record| stored_record.version)
}

#[derive(Deserialize)]
struct LegacyJob {
    spec: Value,
    status: JobStatus,
}

/// Translates a job. Its name stays its id, because its checkpoints and logs are stored under it.
fn translate_job(
    legacy: &Records,
    stored_record: &VersionedRecord,
    translated: &mut TranslatedRecords,
) -> serde_json::Result<()> {
    let LegacyJob { mut spec, status } = serde_json::from_slice(&stored_record.json)?;
    remove_retired_keys(&mut spec);

    let mut job = JobRecord::new(api::json::convert(&spec)?, status);
    for (name, value) in added_hyperparameters(&job.spec.algorithm) {
        job.spec.hyperparameters.insert(name.into(), value);
    }
    // `peak_ranks` determines how many ranks' logs are listed, so assume the maximum.
    job.status.peak_ranks = job.spec.resources.ranks.max();
    job.status.model_version = job.status.model.as_ref().map(|_| 1);
    insert_record(translated, KIND_JOB, job.id.to_string(), stored_record.version, &job)?;

    let model_record_version = record_version(legacy, KIND_MODEL, &job.name);
    let name_record =
        NameRecord { newest_id: job.id.to_string(), versions: u32::from(model_record_version > 0) };
    insert_record(
        translated,
        KIND_NAME,
        format!("{KIND_JOB}/{}", job.name),
        stored_record.version.max(model_record_version),
        &name_record,
    )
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

/// Translates a model. The legacy format had one model per name, which becomes version 1.
fn translate_model(stored_record: &VersionedRecord) -> serde_json::Result<ModelRecord> {
    let mut model: Map<String, Value> = serde_json::from_slice(&stored_record.json)?;
    model.insert("version".into(), 1.into());
    api::json::convert(&model)
}

#[derive(Deserialize)]
struct LegacyEndpoint {
    spec: ReplicasSpec,
    status: Value,
}

/// Translates an endpoint. A legacy endpoint had one replica, and looked up its model at each
/// start.
fn translate_endpoint(
    legacy: &Records,
    stored_record: &VersionedRecord,
    translated: &mut TranslatedRecords,
) -> serde_json::Result<()> {
    let LegacyEndpoint { mut spec, status } = serde_json::from_slice(&stored_record.json)?;
    let address = Option::<SocketAddr>::deserialize(&status["address"])?;
    let mut status: JobStatus = api::json::convert(&status)?;

    spec.model = ModelId { version: Some(1), ..spec.model };
    let served_model = legacy.get_live(KIND_MODEL, spec.model.name.as_str());
    status.model = served_model.map(translate_model).transpose()?.map(|model| model.fact);
    status.gang.iter_mut().for_each(|placement| placement.model = Some(spec.model.clone()));
    status.replicas.extend(address.map(|address| (Rank(0), address)));
    status.started_ms = address.map(|_| status.submitted_ms);
    status.peak_ranks = 1;

    // A job and an endpoint could share a name, but ids must differ. A timestamp is a safe suffix,
    // because no leader's id counter gets that high.
    let name = spec.name.clone();
    let job_record_version = record_version(legacy, KIND_JOB, &name);
    let id = if job_record_version > 0 {
        name.with_number_suffix(status.submitted_ms)
    } else {
        name.clone()
    };
    let version = stored_record
        .version
        .max(job_record_version)
        .max(served_model.map_or(0, |model| model.version));

    let name_record = NameRecord { newest_id: id.to_string(), versions: 0 };
    insert_record(translated, KIND_NAME, format!("{KIND_ENDPOINT}/{name}"), version, &name_record)?;
    let record = Workload::from_parts(id, name, spec, status);
    insert_record(translated, KIND_ENDPOINT, record.id.to_string(), version, &record)
}

#[cfg(test)]
mod tests;
