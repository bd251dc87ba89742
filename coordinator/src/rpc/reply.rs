//! Looks up records and encodes them for gRPC responses.

use api::protocol::command::Recorded;
use api::protocol::query::Listed;
use api::records::Workload;
use api::spec::Spec;
use coordinator_core::{RecordKey, Records, Versioned};
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use tonic::Status;

use crate::rpc::status::refused;

/// Wraps a record for a response, without deserializing its JSON.
pub(crate) fn recorded(found: &Versioned) -> Result<Recorded<&RawValue>, Status> {
    let record = serde_json::from_slice(&found.json)
        .map_err(|error| Status::internal(format!("a record is not valid JSON: {error}")))?;
    Ok(Recorded { version: found.version, record })
}

/// Like [`to_recorded`], but also includes the record's kind.
pub(crate) fn listed<'a>(
    key: &RecordKey,
    found: &'a Versioned,
) -> Result<Listed<&'a RawValue>, Status> {
    let Recorded { version, record } = recorded(found)?;
    Ok(Listed { kind: key.kind.clone(), version, record, is_discarded: false })
}

/// Encodes a response as JSON.
pub(crate) fn to_json<T: Serialize>(answer: &T) -> Result<Vec<u8>, Status> {
    serde_json::to_vec(answer)
        .map_err(|error| Status::internal(format!("cannot encode an answer: {error}")))
}

/// Returns the key of the record with this name or id.
pub(crate) fn find(records: &Records, kind: &str, text: &str) -> Result<RecordKey, Status> {
    coordinator_core::find(records, kind, text).map_err(refused)
}

/// Returns the record with this key.
pub(crate) fn get(records: &Records, key: &RecordKey) -> Result<Versioned, Status> {
    let records = records.clone();
    let found = records.get(&key.kind, &key.id);
    records.sound().map_err(|fault| refused(fault.into()))?;
    let gone = || Status::not_found(format!("{} `{}` was deleted meanwhile", key.kind, key.id));
    found.ok_or_else(gone)
}

/// Finds a workload of any kind, and returns its key, record and record version. If several match,
/// prefers one that has not ended.
pub(crate) fn find_any(
    records: &Records,
    text: &str,
) -> Result<(RecordKey, Workload<IgnoredAny>, u64), Status> {
    let read = |kind: &&str| {
        // Clone the records, so that archive errors are tracked separately for each kind.
        let records = &records.clone();
        let key = find(records, kind, text)?;
        let read = records.read::<Workload<IgnoredAny>>(&key.kind, &key.id);
        let read = read.map_err(|error| Status::internal(error.to_string()))?;
        let (version, record) = read.ok_or_else(|| Status::not_found("it was deleted"))?;
        Ok((key, record, version))
    };

    let mut found: Vec<Result<_, Status>> = Spec::KINDS.iter().map(read).collect();
    found.sort_by_key(|found| match found {
        Ok((_, record, _)) if !record.status.phase.is_terminal() => 0,
        Err(status) if status.code() != tonic::Code::NotFound => 1,
        Ok(_) => 2,
        Err(_) => 3,
    });
    found.into_iter().next().unwrap_or_else(|| Err(Status::not_found("there are no workloads")))
}
