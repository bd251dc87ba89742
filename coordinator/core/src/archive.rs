//! Selects the records that may be archived from Raft to the object store. Archiving takes three
//! steps:
//!
//! 1. The records are written to the store as a segment, which nobody reads until step 2.
//! 2. [`Record`](crate::records::Archiving::Record) names the segment in the head. Every coordinator loads it into its index.
//! 3. [`Evict`](crate::records::Archiving::Evict) removes those from Raft that have not changed meanwhile.
//!
//! If a leader is lost between the steps, the records are in Raft, and the next one begins again.

use std::collections::{BTreeMap, BTreeSet};

use api::records::{Desired, KIND_CHECKPOINT, KIND_NAME, Record};
use api::spec::Spec;
use serde::de::IgnoredAny;

use crate::kinds;
use crate::records::{Records, Versioned};
use crate::spending::KIND_USAGE;
use crate::transaction::{RecordKey, TRANSACTION_BYTES_MAX};

/// A job's checkpoint records stay in Raft if they exceed this size, because resuming the job
/// writes them back in one transaction.
const CHECKPOINTS_BYTES_MAX: usize = TRANSACTION_BYTES_MAX / 4;

/// Returns the records that were last written at or before `version` and may be archived: ended
/// records, records of kinds that are archived when idle, their checkpoints, unused names, and
/// tombstones.
///
/// This parses every record in Raft, so do not call it from the leader's loop.
pub fn ended(records: &Records, version: u64) -> Vec<(RecordKey, Versioned)> {
    let (mut ended, mut staying, mut names) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    let mut sizes = BTreeMap::<&str, usize>::new();

    for (key, found) in records.entries() {
        let is_old = found.version <= version;
        let may_leave = match kinds::named(&key.kind) {
            _ if found.is_tombstone() => true,
            Some(kind) => {
                let record = serde_json::from_slice::<Record<IgnoredAny, IgnoredAny>>(&found.json);
                let has_ended = record.as_ref().is_ok_and(|it| it.desired != Desired::Deleted)
                    && !record
                        .as_ref()
                        .is_ok_and(|it| kinds::parent_hooks(it.parent.as_ref()).keeps_command)
                    && (kind.is_archived_when_idle()
                        || kind.row(&found.json).is_ok_and(|row| row.ended_ms.is_some()));
                if !(has_ended && is_old) && Spec::KINDS.contains(&kind.name()) {
                    staying.insert(key.id.as_str());
                    names.extend(record.map(|record| record.name.to_string()));
                }
                has_ended
            }
            None if key.kind == KIND_CHECKPOINT => {
                *sizes.entry(job_of(key)).or_default() += found.json.len() + key.id.len();
                true
            }
            None => key.kind == KIND_NAME || key.kind == KIND_USAGE,
        };
        ended.extend((may_leave && is_old).then_some((key, found)));
    }

    let oversized = sizes.iter().filter(|(_, bytes)| **bytes > CHECKPOINTS_BYTES_MAX);
    staying.extend(oversized.map(|(job, _)| *job));
    let stays = |key: &RecordKey| match key.kind.as_str() {
        KIND_CHECKPOINT => staying.contains(job_of(key)),
        KIND_NAME => key.id.split_once('/').is_some_and(|(_, name)| names.contains(name)),
        _ => false,
    };

    let leaving = ended.into_iter().filter(|(key, found)| found.is_tombstone() || !stays(key));
    leaving.map(|(key, found)| (key.clone(), found.clone())).collect()
}

/// Returns the id of the job that a checkpoint belongs to.
pub(crate) fn job_of(checkpoint: &RecordKey) -> &str {
    checkpoint.id.split('/').next().unwrap_or_default()
}
