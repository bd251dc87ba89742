//! Moves records between Raft and the archive in the object store, and deletes expired records.
//!
//! Archiving has two steps: a batch of records is written to archive segments, and is later evicted
//! from Raft. A *name record* maps a name to its newest id.
//!
//! Invariant: an active workload's checkpoint records, name records and served model stay in Raft,
//! so the workload keeps running while the archive is unreadable.

use std::collections::BTreeSet;

use api::records::{KIND_CHECKPOINT, KIND_JOB, KIND_MODEL};
use api::spec::WorkloadSpec;

use super::Leader;
use crate::archive::checkpoint_job_id;
use crate::draft::DecisionBuilder;
use crate::names;
use crate::records::{ARCHIVE_HEAD_ID, ArchiveHead, ArchiveUpdate, KIND_ARCHIVE, Records};
use crate::transaction::{RecordKey, RecordWrite};

impl Leader {
    pub(super) fn apply_archive_step(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        step: ArchiveUpdate,
    ) {
        let head = match step {
            ArchiveUpdate::CommitSegments { head, batch } => {
                // A record deleted while its segment was being written would reappear from the
                // archive. Hide it with a tombstone (an empty JSON document).
                let deleted_keys =
                    batch.into_iter().filter(|it| records.entry(&it.kind, &it.id).is_none());
                deleted_keys
                    .for_each(|key| draft.write(RecordWrite::Put { key, json: Vec::new() }));
                head
            }
            ArchiveUpdate::Evict(candidates) => {
                self.reconcile_tracker.prune_readers(records);
                let evicted_count = self.evict_archived_records(draft, records, candidates);
                if evicted_count == 0
                    && records.archive_head().evicted_through == records.archive_head().last_batch()
                {
                    return;
                }

                draft.explain_decision(format!("moved {evicted_count} records to the archive"));
                ArchiveHead {
                    evicted_through: records.archive_head().last_batch(),
                    ..ArchiveHead::clone(records.archive_head())
                }
            }
        };

        draft.put(RecordKey::new(KIND_ARCHIVE, ARCHIVE_HEAD_ID), &head);
    }

    /// Removes from Raft the archived records that are unchanged and no longer required. Each
    /// candidate is a key and its archived version. Returns how many were removed.
    fn evict_archived_records(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        mut candidates: Vec<(RecordKey, u64)>,
    ) -> usize {
        let live_workloads = || self.index.live();
        let required_keys: BTreeSet<RecordKey> =
            live_workloads().flat_map(|it| required_record_keys(&it.spec)).collect();
        let live_ids: BTreeSet<&str> = live_workloads().map(|it| it.id.as_str()).collect();

        candidates.retain(|(key, version)| {
            let is_needed = required_keys.contains(key)
                || key.kind == KIND_CHECKPOINT && live_ids.contains(checkpoint_job_id(key));
            let entry = records.entry(&key.kind, &key.id);
            entry.is_some_and(|it| it.version == *version && (it.is_tombstone() || !is_needed))
        });

        let initial_count = candidates.len();
        let mut evicted_workloads = BTreeSet::new();
        // Repeat until nothing changes, because evicting children can make their parent evictable.
        loop {
            let remaining_count = candidates.len();
            for (key, _) in
                candidates.extract_if(.., |(key, _)| self.reconcile_tracker.try_untrack(key))
            {
                evicted_workloads.extend(
                    WorkloadSpec::KINDS.contains(&key.kind.as_str()).then(|| key.id.clone()),
                );
                draft.write(RecordWrite::Evict { key });
            }
            if candidates.len() == remaining_count {
                self.retention.on_workloads_archived(&evicted_workloads);
                return initial_count - remaining_count;
            }
        }
    }

    /// Deletes at most one workload whose retention period has passed.
    pub(super) fn expire_records(&mut self, draft: &mut DecisionBuilder, records: &Records) {
        if let Some(workload) = self.retention.pop_expired(records, self.now) {
            self.delete_workload(draft, records, &workload);
        }
    }
}

/// Returns the key of the model that a workload serves, if any.
pub(super) fn served_model_key(spec: &WorkloadSpec) -> Option<RecordKey> {
    let WorkloadSpec::Replicas(spec) = spec else { return None };
    Some(RecordKey::new(KIND_MODEL, spec.model.to_string()))
}

/// Returns the records that an active workload needs, apart from its checkpoints. Every kind of
/// workload needs the `KIND_JOB` name record, because that record also stores the model version
/// counter for the name.
pub(super) fn required_record_keys(spec: &WorkloadSpec) -> impl Iterator<Item = RecordKey> + use<> {
    let name_keys =
        [spec.kind(), KIND_JOB].map(|kind| names::name_record_key(kind, spec.name().as_str()));
    name_keys.into_iter().chain(served_model_key(spec))
}

/// Writes back to Raft any of the given records that exist only in the archive.
pub(super) fn restore_from_archive(
    draft: &mut DecisionBuilder,
    records: &Records,
    keys: impl IntoIterator<Item = RecordKey>,
) {
    for key in keys {
        // `entry` reads only the Raft state, while `get` also reads the archive.
        if records.entry(&key.kind, &key.id).is_none()
            && let Some(entry) = records.get(&key.kind, &key.id)
            && !draft.has_written(&key)
        {
            draft.write(RecordWrite::Put { key, json: entry.json.to_vec() });
        }
    }
}
