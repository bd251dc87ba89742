//! Looks up records and encodes them for gRPC responses.

use api::protocol::command::RecordWithVersion;
use api::protocol::query::ListedRecord;
use api::records::Workload;
use api::spec::WorkloadSpec;
use coordinator_core::{RecordKey, Records, VersionedRecord};
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use tonic::Status;

use crate::rpc::status::rejection_status;

/// Wraps a record for a response, without deserializing its JSON.
pub(crate) fn to_versioned_record(
    entry: &VersionedRecord,
) -> Result<RecordWithVersion<&RawValue>, Status> {
    let record = serde_json::from_slice(&entry.json)
        .map_err(|error| Status::internal(format!("a record is not valid JSON: {error}")))?;
    Ok(RecordWithVersion { version: entry.version, record })
}

/// Like [`to_versioned_record`], but also includes the record's kind.
pub(crate) fn to_listed_record<'a>(
    key: &RecordKey,
    entry: &'a VersionedRecord,
) -> Result<ListedRecord<&'a RawValue>, Status> {
    let RecordWithVersion { version, record } = to_versioned_record(entry)?;
    Ok(ListedRecord { kind: key.kind.clone(), version, record, is_discarded: false })
}

/// Encodes a response as JSON.
pub(crate) fn to_json<T: Serialize>(response: &T) -> Result<Vec<u8>, Status> {
    serde_json::to_vec(response)
        .map_err(|error| Status::internal(format!("cannot encode a response: {error}")))
}

/// Returns the key of the record with this name or id.
pub(crate) fn find_key(
    records: &Records,
    kind: &str,
    name_or_id: &str,
) -> Result<RecordKey, Status> {
    coordinator_core::find_record(records, kind, name_or_id).map_err(rejection_status)
}

/// Returns the record with this key.
pub(crate) fn get_record(records: &Records, key: &RecordKey) -> Result<VersionedRecord, Status> {
    // Use a clone, so that the check below reports only archive read errors from this lookup.
    let records = records.clone();
    let entry = records.get(&key.kind, &key.id);
    records.check_archive_reads().map_err(|error| rejection_status(error.into()))?;
    let deleted_error =
        || Status::not_found(format!("{} `{}` was deleted in the meantime", key.kind, key.id));
    entry.ok_or_else(deleted_error)
}

/// Finds a workload of any kind, and returns its key, record and record version. If several match,
/// prefers one that has not ended.
pub(crate) fn find_workload(
    records: &Records,
    name_or_id: &str,
) -> Result<(RecordKey, Workload<IgnoredAny>, u64), Status> {
    let read_workload = |kind: &&str| {
        // A clone starts without archive read errors, so a failed read for one kind does not fail
        // the other kinds.
        let records = &records.clone();
        let key = find_key(records, kind, name_or_id)?;
        let result = records.read::<Workload<IgnoredAny>>(&key.kind, &key.id);
        let entry = result.map_err(|error| Status::internal(error.to_string()))?;
        let (version, record) = entry.ok_or_else(|| Status::not_found("it was deleted"))?;
        Ok((key, record, version))
    };

    let mut candidates: Vec<Result<_, Status>> =
        WorkloadSpec::KINDS.iter().map(read_workload).collect();
    // The lowest key wins. A lookup error outranks an ended workload, because it may hide a running
    // one.
    candidates.sort_by_key(|candidate| match candidate {
        Ok((_, record, _)) if !record.status.phase.is_terminal() => 0,
        Err(status) if status.code() != tonic::Code::NotFound => 1,
        Ok(_) => 2,
        Err(_) => 3,
    });
    candidates
        .into_iter()
        .next()
        .unwrap_or_else(|| Err(Status::not_found("there are no workloads")))
}
