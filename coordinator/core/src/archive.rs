//! Selects the records that may be archived from Raft to the object store. Archiving takes three
//! steps:
//!
//! First, the records are written to the store as a file called a segment, which nobody reads yet.
//!
//! Second, [`CommitSegments`](crate::records::ArchiveUpdate::CommitSegments) adds the segment to
//! the archive head, the list of committed segments. Every coordinator loads the segment into its
//! index.
//!
//! Third, [`Evict`](crate::records::ArchiveUpdate::Evict) removes the records from Raft, unless
//! they have changed meanwhile.
//!
//! If the leader is lost between steps, the records are still in Raft, and the next leader starts
//! over.

use std::collections::{BTreeMap, BTreeSet};

use api::records::{DesiredState, KIND_CHECKPOINT, KIND_NAME, Record};
use api::spec::WorkloadSpec;
use serde::de::IgnoredAny;

use crate::kinds;
use crate::records::{Records, VersionedRecord};
use crate::spending::KIND_USAGE;
use crate::transaction::{MAX_TRANSACTION_BYTES, RecordKey};

/// A job's checkpoint records stay in Raft if they exceed this size, because resuming the job
/// writes them back in one transaction.
const MAX_CHECKPOINT_RECORD_BYTES: usize = MAX_TRANSACTION_BYTES / 4;

/// Returns the records that were last written at or before `version` and may be archived. These are
/// ended records, records whose kind (record type) is archived when idle, the checkpoints of
/// archivable jobs, unused names, usage records, and tombstones.
///
/// This parses every record in Raft, so do not call it from the leader's loop.
pub fn archivable_records(records: &Records, version: u64) -> Vec<(RecordKey, VersionedRecord)> {
    let mut candidates = Vec::new();
    let mut retained_jobs = BTreeSet::new();
    let mut retained_names = BTreeSet::new();
    let mut checkpoint_bytes = BTreeMap::<&str, usize>::new();

    for (key, entry) in records.entries() {
        let is_old = entry.version <= version;
        let is_archivable = match kinds::by_name(&key.kind) {
            _ if entry.is_tombstone() => true,
            Some(kind) => {
                let record = serde_json::from_slice::<Record<IgnoredAny, IgnoredAny>>(&entry.json);
                // A record stays in Raft while it is being deleted, or if its parent's kind retains
                // it.
                let is_inactive =
                    record.as_ref().is_ok_and(|it| it.desired_state != DesiredState::Deleted)
                        && !record.as_ref().is_ok_and(|it| {
                            kinds::parent_hooks(it.parent.as_ref()).preserves_child_command
                        })
                        && (kind.is_archived_when_idle()
                            || kind.row(&entry.json).is_ok_and(|row| row.ended_ms.is_some()));
                // A workload that stays in Raft keeps its checkpoints and its name there too.
                if !(is_inactive && is_old) && WorkloadSpec::KINDS.contains(&kind.name()) {
                    retained_jobs.insert(key.id.as_str());
                    retained_names.extend(record.map(|record| record.name.to_string()));
                }
                is_inactive
            }
            None if key.kind == KIND_CHECKPOINT => {
                *checkpoint_bytes.entry(checkpoint_job_id(key)).or_default() +=
                    entry.json.len() + key.id.len();
                true
            }
            None => key.kind == KIND_NAME || key.kind == KIND_USAGE,
        };
        candidates.extend((is_archivable && is_old).then_some((key, entry)));
    }

    let oversized_jobs =
        checkpoint_bytes.iter().filter(|(_, bytes)| **bytes > MAX_CHECKPOINT_RECORD_BYTES);
    retained_jobs.extend(oversized_jobs.map(|(job, _)| *job));
    let must_stay = |key: &RecordKey| match key.kind.as_str() {
        KIND_CHECKPOINT => retained_jobs.contains(checkpoint_job_id(key)),
        KIND_NAME => key.id.split_once('/').is_some_and(|(_, name)| retained_names.contains(name)),
        _ => false,
    };

    let to_archive =
        candidates.into_iter().filter(|(key, entry)| entry.is_tombstone() || !must_stay(key));
    to_archive.map(|(key, entry)| (key.clone(), entry.clone())).collect()
}

/// Returns the id of the job that a checkpoint belongs to.
pub(crate) fn checkpoint_job_id(checkpoint: &RecordKey) -> &str {
    checkpoint.id.split('/').next().unwrap_or_default()
}
