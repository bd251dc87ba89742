//! What a kind may know when it decides about a record.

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

/// Numbers that a child has reported. They are only in the leader's memory, and only for some minutes.
#[derive(Clone, Debug, PartialEq)]
pub struct Observation {
    /// When the leader got them.
    pub time: Millis,
    /// The id of the child.
    pub child: String,
    /// The numbers, by their names.
    pub values: BTreeMap<String, f64>,
}

/// A task that was started.
#[derive(Clone, Debug)]
pub(crate) struct Started {
    pub(crate) ticket: u64,
    pub(crate) result: Option<Result<Value, String>>,
}

/// What the leader remembers about a record. A new leader finds the children again, and starts without the rest.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    pub(crate) children: BTreeSet<RecordKey>,
    /// The children that were written since its last plan.
    pub(crate) changed: BTreeSet<RecordKey>,
    /// By their names.
    pub(crate) tasks: BTreeMap<String, Started>,
    pub(crate) observations: VecDeque<Observation>,
    /// By the names of its workloads of replicas.
    pub(crate) demands: BTreeMap<Name, Demands>,
}

/// The other records of its project, the time, and what the leader remembers. It notes what is read, so that the leader can look at the
/// record again when that changes.
#[derive(Debug)]
pub struct View<'a> {
    /// The time of the decision.
    pub now: Millis,
    /// When the leader began to lead. It has no observations of the time before.
    pub since: Millis,
    /// Why the leader has just refused the actions of a plan for this record.
    pub refusal: Option<String>,
    /// Who has sent the request that is admitted; empty: not known.
    pub user: String,
    /// The address of the store.
    pub(crate) store: &'a str,
    /// For the record of a project: what it has spent.
    pub(crate) spent: Spent,
    records: &'a Records,
    memory: &'a Memory,
    /// An empty id stands for all records of the kind.
    pub(crate) read: RefCell<BTreeSet<RecordKey>>,
    /// A decision that has missed a record must not count.
    pub(crate) fault: RefCell<Option<RecordError>>,
}

impl<'a> View<'a> {
    pub(crate) fn new(
        records: &'a Records,
        memory: &'a Memory,
        since: Millis,
        now: Millis,
    ) -> Self {
        let (read, fault, spent) = Default::default();
        Self {
            now,
            since,
            refusal: None,
            user: String::new(),
            store: "",
            spent,
            records,
            memory,
            read,
            fault,
        }
    }

    /// A record by its id, or by the name that its project knows it by.
    pub fn get<T: DeserializeOwned>(&self, kind: &str, id: &str) -> Option<T> {
        let read = |id: &str| {
            self.read.borrow_mut().insert(RecordKey::new(kind, id));
            self.parse(kind, id)
        };
        // The ids of these are no names.
        let is_named = kind != KIND_MODEL && !Spec::KINDS.contains(&kind);
        read(id).or_else(|| {
            read(&full_name::other(kind, id, self.records.only_project().filter(|_| is_named)?)?)
        })
    }

    /// The envelope and the state of a record of any kind.
    pub fn row(&self, key: &RecordKey) -> Option<(Envelope, Row)> {
        let record: Box<RawValue> = self.get(&key.kind, &key.id)?;
        super::named(&key.kind)?.listed(record.get().as_bytes()).ok()
    }

    /// All records of a kind whose ids begin with `id_prefix`.
    pub fn list<T: DeserializeOwned>(&self, kind: &str, id_prefix: &str) -> Vec<T> {
        self.read.borrow_mut().insert(RecordKey::new(kind, ""));
        self.records
            .list(kind, id_prefix)
            .filter_map(|(key, _)| self.parse(kind, &key.id))
            .collect()
    }

    /// All records of a kind that are in Raft. All that have not ended are among them.
    pub fn live<T: DeserializeOwned>(&self, kind: &str) -> Vec<T> {
        self.read.borrow_mut().insert(RecordKey::new(kind, ""));
        self.records.live(kind, "").filter_map(|(key, _)| self.parse(kind, &key.id)).collect()
    }

    /// Its children of a kind. One that has ended is among them at least once.
    pub fn children<T: DeserializeOwned>(&self, kind: &str) -> Vec<T> {
        let children = self.memory.children.iter().filter(|child| child.kind == kind);
        children.filter_map(|child| self.parse(kind, &child.id)).collect()
    }

    /// The children that were written since its last plan, or all of them under a new leader. For kinds with too many
    /// to read each time.
    pub fn changed(&self) -> impl Iterator<Item = &RecordKey> {
        self.memory.changed.iter()
    }

    /// The result of a task of the last plan, if it has ended. Kinds read it through the type of the task.
    pub(super) fn result(&self, task: &str) -> Option<&Result<Value, String>> {
        self.memory.tasks.get(task)?.result.as_ref()
    }

    /// The names of the tasks of its last plan, whether they run or have ended.
    pub fn tasks(&self) -> impl Iterator<Item = &str> {
        self.memory.tasks.keys().map(String::as_str)
    }

    /// Whether it is told when this record changes, without reading it.
    pub fn is_child(&self, key: &RecordKey) -> bool {
        self.memory.children.contains(key)
    }

    /// The names of its tasks that run.
    pub fn running(&self) -> impl Iterator<Item = &str> {
        let tasks = self.memory.tasks.iter();
        tasks.filter(|(_, task)| task.result.is_none()).map(|(name, _)| name.as_str())
    }

    /// What its children have reported lately, the oldest first.
    pub fn observations(&self) -> impl Iterator<Item = &Observation> {
        self.memory.observations.iter()
    }

    /// The requests for its replicas with this name.
    pub fn demand(&self, workload: &Name) -> &'a Demands {
        static NONE: Demands = Demands::NONE;
        self.memory.demands.get(workload).unwrap_or(&NONE)
    }

    /// For checks that need no notice of later changes.
    pub fn records(&self) -> &Records {
        self.records
    }

    fn parse<T: DeserializeOwned>(&self, kind: &str, id: &str) -> Option<T> {
        let read = self.records.read(kind, id);
        read.map_err(|error| self.fault.replace(Some(error))).ok()?.map(|(_, record)| record)
    }
}
