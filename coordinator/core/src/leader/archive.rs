//! Lets archived records leave Raft, brings them back, and deletes those that are too old.
//!
//! Invariant: the checkpoints, the name records and the served model of a workload that has not ended are in Raft. So it
//! continues while the archive cannot be read.

use std::collections::BTreeSet;

use api::records::{KIND_CHECKPOINT, KIND_JOB, KIND_MODEL};
use api::spec::Spec;

use super::Leader;
use crate::archive::job_of;
use crate::draft::Draft;
use crate::names;
use crate::records::{Archiving, HEAD, Head, KIND_ARCHIVE, Records};
use crate::transaction::{RecordKey, Write};

impl Leader {
    pub(super) fn archive(&mut self, draft: &mut Draft, records: &Records, step: Archiving) {
        let head = match step {
            Archiving::Record { head, batch } => {
                // These were deleted while the segment was written.
                let gone = batch.into_iter().filter(|it| records.entry(&it.kind, &it.id).is_none());
                gone.for_each(|key| draft.write(Write::Put { key, json: Vec::new() }));
                head
            }
            Archiving::Evict(archived) => {
                self.owners.forget_readers(records);
                let evicted = self.evict(draft, records, archived);
                if evicted == 0 && records.head().needed == records.head().last() {
                    return;
                }
                draft.decided(format!("moved {evicted} records to the archive"));
                Head { needed: records.head().last(), ..Head::clone(records.head()) }
            }
        };
        draft.put(RecordKey::new(KIND_ARCHIVE, HEAD), &head);
    }

    fn evict(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        mut archived: Vec<(RecordKey, u64)>,
    ) -> usize {
        let live = || self.index.live();
        let needed: BTreeSet<RecordKey> = live().flat_map(|it| needs(&it.spec)).collect();
        let jobs: BTreeSet<&str> = live().map(|it| it.id.as_str()).collect();
        archived.retain(|(key, version)| {
            let is_needed =
                needed.contains(key) || key.kind == KIND_CHECKPOINT && jobs.contains(job_of(key));
            let found = records.entry(&key.kind, &key.id);
            found.is_some_and(|it| it.version == *version && (it.is_tombstone() || !is_needed))
        });
        let (all, mut workloads) = (archived.len(), BTreeSet::new());
        // A parent can follow its children.
        loop {
            let before = archived.len();
            for (key, _) in archived.extract_if(.., |(key, _)| self.owners.release(key)) {
                workloads.extend(Spec::KINDS.contains(&key.kind.as_str()).then(|| key.id.clone()));
                draft.write(Write::Evict { key });
            }
            if archived.len() == before {
                self.retention.workloads_archived(&workloads);
                return all - before;
            }
        }
    }

    /// Deletes one workload whose record has been kept for long enough.
    pub(super) fn expire_records(&mut self, draft: &mut Draft, records: &Records) {
        if let Some(workload) = self.retention.pop_expired(records, self.now) {
            self.delete_workload(draft, records, &workload);
        }
    }
}

/// The model that a workload serves.
pub(super) fn served(spec: &Spec) -> Option<RecordKey> {
    let Spec::Replicas(spec) = spec else { return None };
    Some(RecordKey::new(KIND_MODEL, spec.model.to_string()))
}

/// What a workload needs while it has not ended, besides its checkpoints. Models of all kinds count under a job's name.
pub(super) fn needs(spec: &Spec) -> impl Iterator<Item = RecordKey> + use<> {
    let names = [spec.kind(), KIND_JOB].map(|kind| names::key(kind, spec.name().as_str()));
    names.into_iter().chain(served(spec))
}

/// Writes those of the records that are only in the archive to Raft again.
pub(super) fn fetch(
    draft: &mut Draft,
    records: &Records,
    keys: impl IntoIterator<Item = RecordKey>,
) {
    for key in keys {
        if records.entry(&key.kind, &key.id).is_none()
            && let Some(found) = records.get(&key.kind, &key.id)
            && !draft.has_written(&key)
        {
            draft.write(Write::Put { key, json: found.json.to_vec() });
        }
    }
}
