//! [`ReconcileView`]: everything that a record kind (model, endpoint, ...) may read while it
//! validates or reconciles a record.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use api::ids::Name;
use api::records::KIND_MODEL;
use api::spec::WorkloadSpec;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;

use super::demand::DemandTracker;
use super::kind::{Envelope, ListRow};
use crate::daily_usage::ProjectSpending;
use crate::decision::Millis;
use crate::full_name;
use crate::records::{RecordError, Records};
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
pub(crate) struct StartedTask {
    /// The id with which the task's result is reported.
    pub(crate) ticket: u64,
    pub(crate) result: Option<Result<Value, String>>,
}

/// The leader's in-memory state for one record. A new leader rediscovers the children, and starts
/// with everything else empty.
#[derive(Debug, Default)]
pub(crate) struct ReconcileMemory {
    pub(crate) children: BTreeSet<RecordKey>,
    /// The children that were written since the record's last plan.
    pub(crate) changed_children: BTreeSet<RecordKey>,
    /// The started tasks, keyed by name.
    pub(crate) tasks: BTreeMap<String, StartedTask>,
    pub(crate) observations: VecDeque<Observation>,
    /// The request load, keyed by replica workload name.
    pub(crate) demands: BTreeMap<Name, DemandTracker>,
}

/// Read access to the project's other records, the time, and the leader's in-memory state. The view
/// tracks what is read, so that the leader can reconcile the record again when any of it changes.
#[derive(Debug)]
pub struct ReconcileView<'a> {
    /// The time of the decision.
    pub now: Millis,
    /// When this leader took over. It has no observations from before then.
    pub leader_since: Millis,
    /// Why the leader has just rejected the actions of a plan for this record.
    pub rejection: Option<String>,
    /// The sender of the request being admitted. Empty if unknown.
    pub user: String,
    /// The store's URI.
    pub(crate) store_uri: &'a str,
    /// The project's spending. Only set for project records.
    pub(crate) spending: ProjectSpending,
    records: &'a Records,
    memory: &'a ReconcileMemory,
    /// The keys read so far. An empty id stands for all records of the kind.
    pub(crate) read_keys: RefCell<BTreeSet<RecordKey>>,
    /// Set if a record could not be read, in which case the decision must be discarded.
    pub(crate) read_error: RefCell<Option<RecordError>>,
}

impl<'a> ReconcileView<'a> {
    pub(crate) fn new(
        records: &'a Records,
        memory: &'a ReconcileMemory,
        leader_since: Millis,
        now: Millis,
    ) -> Self {
        Self {
            now,
            leader_since,
            rejection: None,
            user: String::new(),
            store_uri: "",
            spending: ProjectSpending::default(),
            records,
            memory,
            read_keys: RefCell::default(),
            read_error: RefCell::default(),
        }
    }

    /// Looks up a record by id, or by its name within the project.
    pub fn get<T: DeserializeOwned>(&self, kind: &str, id: &str) -> Option<T> {
        let tracked_read = |id: &str| {
            self.read_keys.borrow_mut().insert(RecordKey::new(kind, id));
            self.read_untracked(kind, id)
        };

        // If the id is not found, retry with the project suffix added or removed. That applies only
        // to kinds whose ids are names, so not to models and workloads.
        let id_is_name = kind != KIND_MODEL && !WorkloadSpec::KINDS.contains(&kind);
        tracked_read(id).or_else(|| {
            tracked_read(&full_name::alternate_form(
                kind,
                id,
                self.records.scoped_project().filter(|_| id_is_name)?,
            )?)
        })
    }

    /// Returns the envelope (the metadata, without spec and status) and list row of a record of any
    /// kind.
    pub fn envelope_and_row(&self, key: &RecordKey) -> Option<(Envelope, ListRow)> {
        let record: Box<RawValue> = self.get(&key.kind, &key.id)?;
        super::by_name(&key.kind)?.envelope_and_row(record.get().as_bytes()).ok()
    }

    /// Returns all records of a kind whose ids begin with `id_prefix`.
    pub fn list<T: DeserializeOwned>(&self, kind: &str, id_prefix: &str) -> Vec<T> {
        self.read_keys.borrow_mut().insert(RecordKey::new(kind, ""));
        self.records
            .list(kind, id_prefix)
            .filter_map(|(key, _)| self.read_untracked(kind, &key.id))
            .collect()
    }

    /// Returns all records of a kind that are in Raft, which includes all that have not ended.
    pub fn list_live<T: DeserializeOwned>(&self, kind: &str) -> Vec<T> {
        self.read_keys.borrow_mut().insert(RecordKey::new(kind, ""));
        self.records
            .list_live(kind, "")
            .filter_map(|(key, _)| self.read_untracked(kind, &key.id))
            .collect()
    }

    /// Returns the record's children of a kind. An ended child may eventually be omitted, but is
    /// returned at least once.
    pub fn children<T: DeserializeOwned>(&self, kind: &str) -> Vec<T> {
        let children = self.memory.children.iter().filter(|child| child.kind == kind);
        children.filter_map(|child| self.read_untracked(kind, &child.id)).collect()
    }

    /// Returns the children written since the last plan, or all children under a new leader. Meant
    /// for kinds with too many children to read each time.
    pub fn changed_children(&self) -> impl Iterator<Item = &RecordKey> {
        self.memory.changed_children.iter()
    }

    /// Returns the raw result of a finished task from the last plan. Kinds read it through the
    /// task's type.
    pub(super) fn task_result(&self, task: &str) -> Option<&Result<Value, String>> {
        self.memory.tasks.get(task)?.result.as_ref()
    }

    /// Returns the names of the last plan's tasks, both running and finished.
    pub fn task_names(&self) -> impl Iterator<Item = &str> {
        self.memory.tasks.keys().map(String::as_str)
    }

    /// Returns whether `key` is a child, whose changes trigger a reconcile even if it is not read.
    pub fn is_child(&self, key: &RecordKey) -> bool {
        self.memory.children.contains(key)
    }

    /// Returns the names of the tasks that are still running.
    pub fn running_tasks(&self) -> impl Iterator<Item = &str> {
        let tasks = self.memory.tasks.iter();
        tasks.filter(|(_, task)| task.result.is_none()).map(|(name, _)| name.as_str())
    }

    /// Returns the children's recent measurements, oldest first.
    pub fn observations(&self) -> impl Iterator<Item = &Observation> {
        self.memory.observations.iter()
    }

    /// Returns the request load of the replica workload with this name.
    pub fn demand(&self, workload: &Name) -> &'a DemandTracker {
        static NO_DEMAND: DemandTracker = DemandTracker::EMPTY;
        self.memory.demands.get(workload).unwrap_or(&NO_DEMAND)
    }

    /// Returns the records for untracked reads, whose later changes trigger no reconcile.
    pub fn records(&self) -> &Records {
        self.records
    }

    fn read_untracked<T: DeserializeOwned>(&self, kind: &str, id: &str) -> Option<T> {
        let result = self.records.read(kind, id);
        result.map_err(|error| self.read_error.replace(Some(error))).ok()?.map(|(_, record)| record)
    }
}
