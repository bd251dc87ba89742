//! In-memory mocks of the archiver and the archive index.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use api::records::AnyRecord;
use coordinator_core::records::{
    Archive, ArchiveHead, ArchiveSegment, ArchiveUpdate, KIND_ARCHIVE,
};
use coordinator_core::{
    LeaderInput, RecordKey, RecordWrite, Records, Transaction, VersionedRecord, archive, kinds,
};

/// An index that loads every batch immediately.
#[derive(Debug, Default)]
pub struct MockArchiveIndex {
    records: Mutex<BTreeMap<RecordKey, VersionedRecord>>,
    pub is_down: AtomicBool,
}

impl MockArchiveIndex {
    fn select(
        &self,
        limit: usize,
        predicate: impl Fn(&RecordKey, &VersionedRecord) -> bool,
    ) -> Vec<(RecordKey, VersionedRecord)> {
        let records = self.records.lock().expect("not poisoned");
        let matches = records.iter().filter(|(key, stored_record)| predicate(key, stored_record));
        matches
            .take(limit)
            .map(|(key, stored_record)| (key.clone(), stored_record.clone()))
            .collect()
    }
}

impl Archive for MockArchiveIndex {
    fn check_loaded_through(&self, _: u64) -> Result<(), String> {
        match self.is_down.load(Ordering::Relaxed) {
            true => Err("the index is being built".into()),
            false => Ok(()),
        }
    }

    fn get(&self, kind: &str, id: &str) -> Result<Option<VersionedRecord>, String> {
        Ok(self.records.lock().expect("not poisoned").get(&RecordKey::new(kind, id)).cloned())
    }

    fn list(
        &self,
        kind: &str,
        prefix: &str,
        start_id: &str,
        limit: usize,
    ) -> Result<Vec<(RecordKey, VersionedRecord)>, String> {
        Ok(self.select(limit, |key, _| {
            key.kind == kind && key.id.starts_with(prefix) && *key.id >= *start_id
        }))
    }

    fn children(&self, parent: &RecordKey, limit: usize) -> Result<Vec<RecordKey>, String> {
        let children = self.select(limit, |_, stored_record| {
            let record = serde_json::from_slice::<AnyRecord>(&stored_record.json).ok();
            record
                .and_then(|record| record.parent)
                .is_some_and(|reference| RecordKey::from(&reference) == *parent)
        });
        Ok(children.into_iter().map(|(key, _)| key).collect())
    }

    fn experiment_members(&self, experiment: &str, limit: usize) -> Result<Vec<RecordKey>, String> {
        let members = self.select(limit, |key, stored_record| {
            let row = kinds::by_name(&key.kind).and_then(|kind| kind.row(&stored_record.json).ok());
            row.is_some_and(|row| row.columns.get("experiment").is_some_and(|id| id == experiment))
        });
        Ok(members.into_iter().map(|(key, _)| key).collect())
    }

    fn ended_before(
        &self,
        kind: &str,
        cutoff_ms: u64,
        limit: usize,
    ) -> Result<Vec<RecordKey>, String> {
        let end_time = |json: &[u8]| kinds::by_name(kind)?.row(json).ok()?.ended_ms;
        let mut expired_records = self.select(usize::MAX, |key, _| key.kind == kind);
        expired_records.retain(|(_, stored_record)| {
            end_time(&stored_record.json).is_some_and(|ended_ms| ended_ms < cutoff_ms)
        });
        Ok(expired_records.into_iter().take(limit).map(|(key, _)| key).collect())
    }
}

/// The state of the current leader's archiver.
#[derive(Debug, Default)]
pub enum MockArchiver {
    #[default]
    Idle,
    SegmentWritten(Vec<(RecordKey, VersionedRecord)>),
    SegmentRecorded(Vec<(RecordKey, u64)>),
}

impl MockArchiver {
    /// Runs the next of the three steps (write, record, evict), and returns the resulting input for
    /// the leader.
    pub fn step(&mut self, records: &Records, index: &MockArchiveIndex) -> Option<LeaderInput> {
        match std::mem::take(self) {
            Self::Idle => {
                *self = Self::SegmentWritten(archive::archivable_records(
                    records,
                    records.applied_index(),
                ));
                None
            }
            Self::SegmentWritten(batch) if batch.is_empty() => None,
            Self::SegmentWritten(batch) => {
                let mut head = ArchiveHead::clone(records.archive_head());
                let last_batch = head.last_batch() + 1;
                head.segments.push(ArchiveSegment {
                    last_batch,
                    nonce: Default::default(),
                    origin_nonce: Default::default(),
                    bytes: 0,
                    oldest_tombstone_ms: Default::default(),
                    moves: Default::default(),
                });
                head.kinds.extend(batch.iter().map(|(key, _)| key.kind.clone()));

                let mut indexed_records = index.records.lock().expect("not poisoned");
                indexed_records.extend(batch.iter().cloned());
                indexed_records.retain(|_, stored_record| !stored_record.is_tombstone());

                *self = Self::SegmentRecorded(
                    batch.iter().map(|(key, it)| (key.clone(), it.version)).collect(),
                );
                let batch = batch.into_iter().map(|(key, _)| key).collect();
                Some(LeaderInput::Archive(ArchiveUpdate::CommitSegments { head, batch }))
            }
            Self::SegmentRecorded(versions) => {
                Some(LeaderInput::Archive(ArchiveUpdate::Evict(versions)))
            }
        }
    }
}

/// Applies a transaction to `unarchived`, a copy of the records that is never archived. Asserts
/// that reading the copy gives the same results as reading `records`.
pub fn assert_archiving_is_transparent(
    records: &Records,
    unarchived: &mut Records,
    transaction: &Transaction,
) {
    let without_archiving = |write: &RecordWrite| match write {
        RecordWrite::Evict { .. } => None,
        _ if write.key().kind == KIND_ARCHIVE => None,
        _ if write.is_delete() => Some(RecordWrite::Delete { key: write.key().clone() }),
        _ => Some(write.clone()),
    };
    let writes = transaction.writes.iter().filter_map(without_archiving).collect();
    unarchived.apply(records.applied_index(), &Transaction { writes, ..Transaction::default() });

    let changes_archive = transaction.writes.iter().any(|write| write.key().kind == KIND_ARCHIVE);
    for kind in records.archive_head().kinds.iter().filter(|_| changes_archive) {
        assert!(
            records.list(kind, "").eq(unarchived.list(kind, "")),
            "the records of {kind} differ"
        );
    }

    for RecordKey { kind, id } in transaction.writes.iter().map(RecordWrite::key) {
        assert!(
            kind == KIND_ARCHIVE || records.get(kind, id) == unarchived.get(kind, id),
            "{kind}/{id}"
        );
    }
}
