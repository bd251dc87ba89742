//! [`ReconcileView`]: everything that a record kind may read while it admits or reconciles a
//! record.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use api::ids::Name;
use api::records::KIND_MODEL;
use api::spec::Spec;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;

use super::demand::Demands;
use super::kind::{Envelope, Row};
use crate::decision::Millis;
use crate::full_name;
use crate::records::{RecordError, Records};
use crate::spent::Spent;
use crate::transaction::RecordKey;

/// Measurements reported by a child. They live only in the leader's memory, for a few minutes.
#[derive(Clone, Debug, PartialEq)]
pub struct Observation {
    /// When the leader received the measurements.
    pub time: Millis,
    /// The id of the child.
    pub child: String,
    /// The measurements, keyed by name.
    pub values: BTreeMap<String, f64>,
}

/// A background task that the leader has started.
#[derive(Clone, Debug)]
pub(crate) struct Started {
    pub(crate) ticket: u64,
    pub(crate) result: Option<Result<Value, String>>,
}

/// The leader's in-memory state for one record. A new leader rediscovers the children, and starts
/// with everything else empty.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    pub(crate) children: BTreeSet<RecordKey>,
    /// The children that were written since the record's last plan.
    pub(crate) changed: BTreeSet<RecordKey>,
    /// The started tasks, keyed by name.
    pub(crate) tasks: BTreeMap<String, Started>,
    pub(crate) observations: VecDeque<Observation>,
    /// The request load, keyed by replica workload name.
    pub(crate) demands: BTreeMap<Name, Demands>,
}

/// Read access to the project's other records, the time, and the leader's in-memory state. The view
/// tracks what is read, so that the leader can reconcile the record again when any of it changes.
#[derive(Debug)]
pub struct View<'a> {
    /// The time of the decision.
    pub now: Millis,
    /// When this leader took over. It has no observations from before then.
    pub since: Millis,
    /// Why the leader has just refused the actions of a plan for this record.
    pub refusal: Option<String>,
    /// The sender of the request being admitted. Empty if unknown.
    pub user: String,
    /// The store's URI.
    pub(crate) store: &'a str,
    /// The project's spending. Only set for project records.
    pub(crate) spent: Spent,
    records: &'a Records,
    memory: &'a Memory,
    /// The keys read so far. An empty id stands for all records of the kind.
    pub(crate) read: RefCell<BTreeSet<RecordKey>>,
    /// Set if a record could not be read, in which case the decision must be discarded.
    pub(crate) fault: RefCell<Option<RecordError>>,
}

impl<'a> View<'a> {
    pub(crate) fn new(
        records: &'a Records,
        memory: &'a Memory,
        since: Millis,
        now: Millis,
    ) -> Self {
        Self {
            now,
            since,
            refusal: None,
            user: String::new(),
            store: "",
            spent: Spent::default(),
            records,
            memory,
            read: RefCell::default(),
            fault: RefCell::default(),
        }
    }

    /// Looks up a record by id, or by its name within the project.
    pub fn get<T: DeserializeOwned>(&self, kind: &str, id: &str) -> Option<T> {
        let read = |id: &str| {
            self.read.borrow_mut().insert(RecordKey::new(kind, id));
            self.parse(kind, id)
        };

        // The ids of models and workloads are not names.
        let is_named = kind != KIND_MODEL && !Spec::KINDS.contains(&kind);
        read(id).or_else(|| {
            read(&full_name::other(kind, id, self.records.only_project().filter(|_| is_named)?)?)
        })
    }

    /// Returns the envelope and list row of a record of any kind.
    pub fn row(&self, key: &RecordKey) -> Option<(Envelope, Row)> {
        let record: Box<RawValue> = self.get(&key.kind, &key.id)?;
        super::named(&key.kind)?.listed(record.get().as_bytes()).ok()
    }

    /// Returns all records of a kind whose ids begin with `id_prefix`.
    pub fn list<T: DeserializeOwned>(&self, kind: &str, id_prefix: &str) -> Vec<T> {
        self.read.borrow_mut().insert(RecordKey::new(kind, ""));
        self.records
            .list(kind, id_prefix)
            .filter_map(|(key, _)| self.parse(kind, &key.id))
            .collect()
    }

    /// Returns all records of a kind that are in Raft, which includes all that have not ended.
    pub fn live<T: DeserializeOwned>(&self, kind: &str) -> Vec<T> {
        self.read.borrow_mut().insert(RecordKey::new(kind, ""));
        self.records.live(kind, "").filter_map(|(key, _)| self.parse(kind, &key.id)).collect()
    }

    /// Returns the record's children of a kind. A child that has ended is returned at least once.
    pub fn children<T: DeserializeOwned>(&self, kind: &str) -> Vec<T> {
        let children = self.memory.children.iter().filter(|child| child.kind == kind);
        children.filter_map(|child| self.parse(kind, &child.id)).collect()
    }

    /// Returns the children written since the last plan, or all children under a new leader. Meant
    /// for kinds with too many children to read each time.
    pub fn changed(&self) -> impl Iterator<Item = &RecordKey> {
        self.memory.changed.iter()
    }

    /// Returns the raw result of a finished task from the last plan. Kinds read it through the
    /// task's type.
    pub(super) fn result(&self, task: &str) -> Option<&Result<Value, String>> {
        self.memory.tasks.get(task)?.result.as_ref()
    }

    /// Returns the names of the last plan's tasks, both running and finished.
    pub fn tasks(&self) -> impl Iterator<Item = &str> {
        self.memory.tasks.keys().map(String::as_str)
    }

    /// Returns whether `key` is a child, whose changes trigger a reconcile even if it is not read.
    pub fn is_child(&self, key: &RecordKey) -> bool {
        self.memory.children.contains(key)
    }

    /// Returns the names of the tasks that are still running.
    pub fn running(&self) -> impl Iterator<Item = &str> {
        let tasks = self.memory.tasks.iter();
        tasks.filter(|(_, task)| task.result.is_none()).map(|(name, _)| name.as_str())
    }

    /// Returns the children's recent measurements, oldest first.
    pub fn observations(&self) -> impl Iterator<Item = &Observation> {
        self.memory.observations.iter()
    }

    /// Returns the request load of the replica workload with this name.
    pub fn demand(&self, workload: &Name) -> &'a Demands {
        static NONE: Demands = Demands::NONE;
        self.memory.demands.get(workload).unwrap_or(&NONE)
    }

    /// Returns the records for untracked reads, whose later changes trigger no reconcile.
    pub fn records(&self) -> &Records {
        self.records
    }

    fn parse<T: DeserializeOwned>(&self, kind: &str, id: &str) -> Option<T> {
        let read = self.records.read(kind, id);
        read.map_err(|error| self.fault.replace(Some(error))).ok()?.map(|(_, record)| record)
    }
}
