//! In-memory mocks of the archiver and the archive index.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use api::records::AnyRecord;
use coordinator_core::records::{Archive, Archiving, Head, KIND_ARCHIVE, Segment};
use coordinator_core::{Input, RecordKey, Records, Transaction, Versioned, Write, archive, kinds};

/// An index that loads every batch immediately.
#[derive(Debug, Default)]
pub struct Index {
    records: Mutex<BTreeMap<RecordKey, Versioned>>,
    pub is_down: AtomicBool,
}

impl Index {
    fn select(
        &self,
        limit: usize,
        is_wanted: impl Fn(&RecordKey, &Versioned) -> bool,
    ) -> Vec<(RecordKey, Versioned)> {
        let records = self.records.lock().expect("not poisoned");
        let wanted = records.iter().filter(|(key, found)| is_wanted(key, found));
        wanted.take(limit).map(|(key, found)| (key.clone(), found.clone())).collect()
    }
}

impl Archive for Index {
    fn has(&self, _: u64) -> Result<(), String> {
        match self.is_down.load(Ordering::Relaxed) {
            true => Err("the index is being built".into()),
            false => Ok(()),
        }
    }

    fn get(&self, kind: &str, id: &str) -> Result<Option<Versioned>, String> {
        Ok(self.records.lock().expect("not poisoned").get(&RecordKey::new(kind, id)).cloned())
    }

    fn list(
        &self,
        kind: &str,
        prefix: &str,
        from: &str,
        limit: usize,
    ) -> Result<Vec<(RecordKey, Versioned)>, String> {
        Ok(self.select(limit, |key, _| {
            key.kind == kind && key.id.starts_with(prefix) && *key.id >= *from
        }))
    }

    fn children(&self, parent: &RecordKey, limit: usize) -> Result<Vec<RecordKey>, String> {
        let children = self.select(limit, |_, found| {
            let record = serde_json::from_slice::<AnyRecord>(&found.json).ok();
            record.and_then(|record| record.parent).is_some_and(|reference| RecordKey::from(&reference) == *parent)
        });
        Ok(children.into_iter().map(|(key, _)| key).collect())
    }

    fn members(&self, experiment: &str, limit: usize) -> Result<Vec<RecordKey>, String> {
        let members = self.select(limit, |key, found| {
            let row = kinds::named(&key.kind).and_then(|kind| kind.row(&found.json).ok());
            row.is_some_and(|row| row.columns.get("experiment").is_some_and(|id| id == experiment))
        });
        Ok(members.into_iter().map(|(key, _)| key).collect())
    }

    fn ended_before(&self, kind: &str, ms: u64, limit: usize) -> Result<Vec<RecordKey>, String> {
        let ended = |json: &[u8]| kinds::named(kind)?.row(json).ok()?.ended_ms;
        let mut old = self.select(usize::MAX, |key, _| key.kind == kind);
        old.retain(|(_, found)| ended(&found.json).is_some_and(|ended| ended < ms));
        Ok(old.into_iter().take(limit).map(|(key, _)| key).collect())
    }
}

/// The state of the current leader's archiver.
#[derive(Debug, Default)]
pub enum Archiver {
    #[default]
    Idle,
    Written(Vec<(RecordKey, Versioned)>),
    Recorded(Vec<(RecordKey, u64)>),
}

impl Archiver {
    /// Runs the next of the three steps (write, record, evict), and returns the resulting input for
    /// the leader.
    pub fn step(&mut self, records: &Records, index: &Index) -> Option<Input> {
        match std::mem::take(self) {
            Self::Idle => {
                *self = Self::Written(archive::ended(records, records.applied()));
                None
            }
            Self::Written(batch) if batch.is_empty() => None,
            Self::Written(batch) => {
                let mut head = Head::clone(records.head());
                let last = head.last() + 1;
                head.segments.push(Segment {
                    last,
                    nonce: Default::default(),
                    mark: Default::default(),
                    bytes: 0,
                    deleted_ms: Default::default(),
                    moves: Default::default(),
                });
                head.kinds.extend(batch.iter().map(|(key, _)| key.kind.clone()));

                let mut loaded = index.records.lock().expect("not poisoned");
                loaded.extend(batch.iter().cloned());
                loaded.retain(|_, found| !found.is_tombstone());

                *self = Self::Recorded(
                    batch.iter().map(|(key, it)| (key.clone(), it.version)).collect(),
                );
                let batch = batch.into_iter().map(|(key, _)| key).collect();
                Some(Input::Archive(Archiving::Record { head, batch }))
            }
            Self::Recorded(versions) => Some(Input::Archive(Archiving::Evict(versions))),
        }
    }
}

/// Applies a transaction to records that are never archived, and checks that readers see no difference.
pub fn check_same(records: &Records, unarchived: &mut Records, transaction: &Transaction) {
    let plain = |write: &Write| match write {
        Write::Evict { .. } => None,
        _ if write.key().kind == KIND_ARCHIVE => None,
        _ if write.deletes() => Some(Write::Delete { key: write.key().clone() }),
        _ => Some(write.clone()),
    };
    let writes = transaction.writes.iter().filter_map(plain).collect();
    unarchived.apply(records.applied(), &Transaction { writes, ..Transaction::default() });

    let moves = transaction.writes.iter().any(|write| write.key().kind == KIND_ARCHIVE);
    for kind in records.head().kinds.iter().filter(|_| moves) {
        assert!(
            records.list(kind, "").eq(unarchived.list(kind, "")),
            "the records of {kind} differ"
        );
    }

    for RecordKey { kind, id } in transaction.writes.iter().map(Write::key) {
        assert!(
            kind == KIND_ARCHIVE || records.get(kind, id) == unarchived.get(kind, id),
            "{kind}/{id}"
        );
    }
}
