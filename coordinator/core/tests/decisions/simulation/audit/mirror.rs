//! The audit's mirror of all records, rebuilt from the committed transactions. The mirror never
//! archives anything.

use std::collections::BTreeMap;
use std::rc::Rc;

use api::ids::Name;
use api::records::{AnyRecord, Phase};
use api::spec::WorkloadSpec;
use coordinator_core::kinds::{self, KINDS, publish};
use coordinator_core::{RecordKey, RecordWrite, Records, Transaction};
use serde_json::Value;

use crate::support::DecodedWorkload;

/// A single version of a record.
#[derive(Debug)]
pub struct MirroredRecord {
    pub key: RecordKey,
    pub parent: Option<RecordKey>,
    /// For a workload, this holds only the metadata; the spec and status are in `workload`.
    pub record: AnyRecord,
    pub workload: Option<DecodedWorkload>,
    /// The phase as listings show it.
    pub phase: Phase,
    pub has_ended: bool,
    /// The number of the transaction that created the record. This distinguishes it from a later
    /// record with the same key.
    pub created_in_transaction: u64,
    /// How many times the record was resumed after it had ended.
    pub resume_count: u32,
}

impl MirroredRecord {
    pub fn tag(&self, name: &str) -> &str {
        self.record.tags.get(name).map_or("", String::as_str)
    }

    /// Returns whether this is a workload that has not ended, and so cannot be deleted yet.
    pub fn is_active_workload(&self) -> bool {
        self.workload.is_some() && !self.has_ended
    }

    pub fn is_child_of(&self, parent: &RecordKey) -> bool {
        self.parent.as_ref() == Some(parent)
    }

    fn new(key: &RecordKey, json: &[u8], workload: Option<&DecodedWorkload>) -> Self {
        let (record, phase, has_ended): (AnyRecord, _, _) = match workload {
            Some(decoded) => {
                let record = AnyRecord {
                    project: decoded.project.clone(),
                    tags: decoded.tags.clone(),
                    parent: decoded.parent.clone(),
                    ..AnyRecord::from_parts(
                        key.id.clone(),
                        decoded.name.clone(),
                        Value::Null,
                        Value::Null,
                    )
                };
                let phase = publish::effective_phase(decoded.spec.outputs(), &decoded.status);
                (record, phase, phase.is_terminal())
            }
            None => {
                let row = kinds::by_name(&key.kind).expect("a kind").row(json).expect("a row");
                (serde_json::from_slice(json).expect("a record"), row.phase, row.ended_ms.is_some())
            }
        };

        let key = key.clone();
        let parent = record.parent.as_ref().map(RecordKey::from);
        let workload = workload.cloned();
        Self {
            key,
            parent,
            record,
            workload,
            phase,
            has_ended,
            created_in_transaction: 0,
            resume_count: 0,
        }
    }
}

pub struct RecordChange {
    pub before: Option<Rc<MirroredRecord>>,
    pub after: Option<Rc<MirroredRecord>>,
}

#[derive(Default)]
pub struct RecordMirror {
    records: BTreeMap<RecordKey, Rc<MirroredRecord>>,
    transaction_count: u64,
}

impl RecordMirror {
    pub fn apply_transaction(
        &mut self,
        transaction: &Transaction,
        workloads: &[DecodedWorkload],
    ) -> Vec<RecordChange> {
        self.transaction_count += 1;
        let writes =
            transaction.writes.iter().filter(|it| !matches!(it, RecordWrite::Evict { .. }));
        let writes = writes.filter(|write| kinds::by_name(&write.key().kind).is_some());
        // If a record is written several times, the last write counts.
        let last_writes: BTreeMap<_, _> = writes.map(|write| (write.key(), write)).collect();

        let apply_write = |(key, write): (&RecordKey, &RecordWrite)| {
            let before = self.records.remove(key);
            let json =
                if let RecordWrite::Put { json, .. } = write { json.as_slice() } else { &[] };
            let after = (!json.is_empty()).then(|| {
                let has_this_key =
                    |it: &&DecodedWorkload| it.spec.kind() == key.kind && it.id.as_str() == key.id;
                let updated_record =
                    MirroredRecord::new(key, json, workloads.iter().find(has_this_key));
                let (created_in_transaction, resume_count) =
                    before.as_ref().map_or((self.transaction_count, 0), |previous| {
                        (
                            previous.created_in_transaction,
                            previous.resume_count
                                + u32::from(previous.has_ended && !updated_record.has_ended),
                        )
                    });
                Rc::new(MirroredRecord { created_in_transaction, resume_count, ..updated_record })
            });
            self.records.extend(after.clone().map(|after| (key.clone(), after)));
            RecordChange { before, after }
        };
        last_writes.into_iter().map(apply_write).collect()
    }

    pub fn get(&self, key: &RecordKey) -> Option<&MirroredRecord> {
        self.records.get(key).map(Rc::as_ref)
    }

    pub fn all(&self) -> impl Iterator<Item = &MirroredRecord> {
        self.records.values().map(Rc::as_ref)
    }

    pub fn of_kind(&self, kind: &str) -> impl Iterator<Item = &MirroredRecord> {
        let from_kind_start =
            self.records.range(RecordKey::new(kind, "")..).map(|(_, it)| it.as_ref());
        from_kind_start.take_while(move |it| it.key.kind == kind)
    }

    pub fn children(&self, parent: &RecordKey) -> impl Iterator<Item = &MirroredRecord> {
        self.all().filter(move |it| it.is_child_of(parent))
    }

    pub fn parent(&self, child: &MirroredRecord) -> Option<&MirroredRecord> {
        self.get(child.parent.as_ref()?)
    }

    pub fn workload(&self, id: &Name) -> Option<&DecodedWorkload> {
        let record = WorkloadSpec::KINDS
            .iter()
            .find_map(|kind| self.get(&RecordKey::new(*kind, id.as_str())));
        record?.workload.as_ref()
    }

    /// Returns whether any record that has not ended needs this model version's files.
    pub fn is_model_in_use(&self, model: &MirroredRecord) -> bool {
        let is_this_model = |id: &api::ids::ModelId| id.to_string() == model.key.id;
        self.all().filter(|it| !it.has_ended).any(|it| match (&it.workload, it.key.kind.as_str()) {
            (Some(workload), _) => {
                let mut served_models = workload.status.gang.iter().filter_map(|it| it.model.as_ref());
                served_models.any(is_this_model)
                    || matches!(&workload.spec, WorkloadSpec::Replicas(it) if is_this_model(&it.model))
            }
            (None, "transform" | "optimization") => {
                it.resume_count == 0 && it.record.spec["model"] == model.key.id
            }
            _ => false,
        })
    }

    /// Asserts that Raft and the archive together hold exactly the mirrored records.
    pub fn assert_matches(&self, records: &Records) {
        for kind in KINDS.iter().map(|kind| kind.name()) {
            let actual_keys: Vec<RecordKey> = records.list(kind, "").map(|(key, _)| key).collect();
            assert!(
                self.of_kind(kind).map(|it| &it.key).eq(&actual_keys),
                "other records: `{actual_keys:?}`"
            );
        }
    }
}
