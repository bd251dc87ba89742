//! The audit's mirror of all records, rebuilt from the committed transactions. The mirror never
//! archives anything.

use std::collections::BTreeMap;
use std::rc::Rc;

use api::ids::Name;
use api::records::{AnyRecord, Phase};
use api::spec::Spec;
use coordinator_core::kinds::{self, KINDS, publish};
use coordinator_core::{RecordKey, Records, Transaction, Write};
use serde_json::Value;

use crate::support::Decoded;

/// One version of a record.
#[derive(Debug)]
pub struct Known {
    pub key: RecordKey,
    pub parent: Option<RecordKey>,
    /// For a workload, this holds only the metadata; the spec and status are in `workload`.
    pub record: AnyRecord,
    pub workload: Option<Decoded>,
    /// The phase as listings show it.
    pub phase: Phase,
    pub has_ended: bool,
    /// The number of the transaction that created the record. A later record may reuse the key.
    pub born: u64,
    /// How many times the record was resumed after it had ended.
    pub resumes: u32,
}

impl Known {
    pub fn tag(&self, name: &str) -> &str {
        self.record.tags.get(name).map_or("", String::as_str)
    }

    /// Returns whether this is a workload that has not ended, and so cannot be deleted yet.
    pub fn runs(&self) -> bool {
        self.workload.is_some() && !self.has_ended
    }

    pub fn is_child_of(&self, parent: &RecordKey) -> bool {
        self.parent.as_ref() == Some(parent)
    }

    fn new(key: &RecordKey, json: &[u8], workload: Option<&Decoded>) -> Self {
        let (record, phase, has_ended): (AnyRecord, _, _) = match workload {
            Some(it) => {
                let record = AnyRecord {
                    project: it.project.clone(),
                    tags: it.tags.clone(),
                    parent: it.parent.clone(),
                    ..AnyRecord::of(key.id.clone(), it.name.clone(), Value::Null, Value::Null)
                };
                let phase = publish::phase(it.spec.outputs(), &it.status);
                (record, phase, phase.is_terminal())
            }
            None => {
                let row = kinds::named(&key.kind).expect("a kind").row(json).expect("a row");
                (serde_json::from_slice(json).expect("a record"), row.phase, row.ended_ms.is_some())
            }
        };

        let (key, parent) = (key.clone(), record.parent.as_ref().map(RecordKey::from));
        let workload = workload.cloned();
        Self { key, parent, record, workload, phase, has_ended, born: 0, resumes: 0 }
    }
}

pub struct Change {
    pub before: Option<Rc<Known>>,
    pub after: Option<Rc<Known>>,
}

#[derive(Default)]
pub struct Book {
    records: BTreeMap<RecordKey, Rc<Known>>,
    transactions: u64,
}

impl Book {
    pub fn follow(&mut self, transaction: &Transaction, workloads: &[Decoded]) -> Vec<Change> {
        self.transactions += 1;
        let writes = transaction.writes.iter().filter(|it| !matches!(it, Write::Evict { .. }));
        let writes = writes.filter(|write| kinds::named(&write.key().kind).is_some());
        // If a record is written several times, the last write counts.
        let last: BTreeMap<_, _> = writes.map(|write| (write.key(), write)).collect();

        let change = |(key, write): (&RecordKey, &Write)| {
            let before = self.records.remove(key);
            let json = if let Write::Put { json, .. } = write { json.as_slice() } else { &[] };
            let after = (!json.is_empty()).then(|| {
                let is_it = |it: &&Decoded| it.spec.kind() == key.kind && it.id.as_str() == key.id;
                let new = Known::new(key, json, workloads.iter().find(is_it));
                let (born, resumes) = before.as_ref().map_or((self.transactions, 0), |it| {
                    (it.born, it.resumes + u32::from(it.has_ended && !new.has_ended))
                });
                Rc::new(Known { born, resumes, ..new })
            });
            self.records.extend(after.clone().map(|after| (key.clone(), after)));
            Change { before, after }
        };
        last.into_iter().map(change).collect()
    }

    pub fn get(&self, key: &RecordKey) -> Option<&Known> {
        self.records.get(key).map(Rc::as_ref)
    }

    pub fn all(&self) -> impl Iterator<Item = &Known> {
        self.records.values().map(Rc::as_ref)
    }

    pub fn of_kind(&self, kind: &str) -> impl Iterator<Item = &Known> {
        let later = self.records.range(RecordKey::new(kind, "")..).map(|(_, it)| it.as_ref());
        later.take_while(move |it| it.key.kind == kind)
    }

    pub fn children(&self, parent: &RecordKey) -> impl Iterator<Item = &Known> {
        self.all().filter(move |it| it.is_child_of(parent))
    }

    pub fn parent(&self, child: &Known) -> Option<&Known> {
        self.get(child.parent.as_ref()?)
    }

    pub fn workload(&self, id: &Name) -> Option<&Decoded> {
        let found =
            Spec::KINDS.iter().find_map(|kind| self.get(&RecordKey::new(*kind, id.as_str())));
        found?.workload.as_ref()
    }

    /// Returns whether any record that has not ended needs this model version's files.
    pub fn is_used(&self, model: &Known) -> bool {
        let is_it = |id: &api::ids::ModelId| id.to_string() == model.key.id;
        self.all().filter(|it| !it.has_ended).any(|it| match (&it.workload, it.key.kind.as_str()) {
            (Some(workload), _) => {
                let mut served = workload.status.gang.iter().filter_map(|it| it.model.as_ref());
                served.any(is_it)
                    || matches!(&workload.spec, Spec::Replicas(it) if is_it(&it.model))
            }
            (None, "transform" | "optimization") => {
                it.resumes == 0 && it.record.spec["model"] == model.key.id
            }
            _ => false,
        })
    }

    /// Asserts that Raft and the archive together hold exactly the mirrored records.
    pub fn check_same(&self, records: &Records) {
        for kind in KINDS.iter().map(|kind| kind.name()) {
            let found: Vec<RecordKey> = records.list(kind, "").map(|(key, _)| key).collect();
            assert!(self.of_kind(kind).map(|it| &it.key).eq(&found), "other records: `{found:?}`");
        }
    }
}
