//! Which records own which, and which of them the leader has to look at. All of it follows from the records, or may be
//! lost.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use api::ids::Name;
use api::records::{Desired, Record, Reference};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::claims::Claims;
use super::offload::Offloads;
use crate::decision::{Effect, Millis, Task};
use crate::draft::Draft;
use crate::kinds::demand::Demands;
use crate::kinds::view::{Memory, Observation, Started};
use crate::kinds::{self, KINDS};
use crate::records::Records;
use crate::transaction::{RecordKey, Write};

/// How long observations are kept.
const OBSERVED_MS: u64 = 120_000;

static NOTHING: Memory = Memory {
    children: BTreeSet::new(),
    changed: BTreeSet::new(),
    tasks: BTreeMap::new(),
    observations: VecDeque::new(),
    demands: BTreeMap::new(),
};

#[derive(Debug, Default)]
pub(super) struct Owners {
    memories: BTreeMap<RecordKey, Memory>,
    parents: BTreeMap<RecordKey, RecordKey>,
    /// Who has read a record since its last change. An empty id stands for all records of the kind.
    readers: BTreeMap<RecordKey, BTreeSet<RecordKey>>,
    /// The writes of this decision that concern no reader. Otherwise a new endpoint would make all others of its model due.
    pub(super) notes: Vec<RecordKey>,
    due: BTreeSet<RecordKey>,
    wakes: BTreeMap<RecordKey, Millis>,
    /// Those whose last plan did not count.
    stuck: BTreeSet<RecordKey>,
    /// The owners of the tasks that run.
    tickets: BTreeMap<u64, RecordKey>,
    last_ticket: u64,
    pub(super) offloads: Offloads,
    pub(super) claims: Claims,
}

impl Owners {
    /// Every record is due.
    pub(super) fn new(records: &Records) -> Self {
        let offloads = Offloads::new(records);
        let mut owners = Self { due: offloads.owners().collect(), offloads, ..Self::default() };
        for kind in KINDS {
            for (key, found) in records.live(kind.name(), "") {
                let record = serde_json::from_slice::<Record<IgnoredAny, IgnoredAny>>(&found.json);
                let is_deleted = record.as_ref().is_ok_and(|it| it.desired == Desired::Deleted);
                owners.link(key.clone(), record.ok().and_then(|record| record.parent).as_ref());
                owners.due.extend((kind.is_active() || is_deleted).then(|| key.clone()));
            }
        }
        owners
    }

    pub(super) fn link(&mut self, child: RecordKey, parent: Option<&Reference>) {
        let Some(parent) = parent.map(RecordKey::from) else { return };
        let memory = self.memories.entry(parent.clone()).or_default();
        memory.children.insert(child.clone());
        memory.changed.insert(child.clone());
        self.parents.insert(child, parent);
    }

    pub(super) fn memory(&self, key: &RecordKey) -> &Memory {
        self.memories.get(key).unwrap_or(&NOTHING)
    }

    /// Notes whom the writes of a decision concern.
    pub(super) fn written(&mut self, writes: &[Write]) {
        let mut notes = std::mem::take(&mut self.notes);
        for write in writes {
            let (Write::Put { key, .. } | Write::Delete { key }) = write else { continue };
            let Some(kind) = kinds::named(&key.kind) else { continue };
            if let Some(at) = notes.iter().position(|note| note == key) {
                notes.swap_remove(at);
            } else {
                for read in [key, &RecordKey::new(&key.kind, "")] {
                    self.due.extend(self.readers.remove(read).into_iter().flatten());
                }
            }
            self.due.extend(self.parents.get(key).cloned());
            // A record that is gone is looked at once more, so that its tasks end.
            self.due.extend(kind.is_active().then(|| key.clone()));
            if write.deletes() {
                self.unlink(key);
            }
        }
    }

    fn unlink(&mut self, key: &RecordKey) {
        let Some(parent) = self.parents.remove(key) else { return };
        let Some(memory) = self.memories.get_mut(&parent) else { return };
        memory.children.remove(key);
        if memory.children.is_empty() && memory.tasks.is_empty() {
            self.memories.remove(&parent);
        }
    }

    /// Forgets a record that has ended, if nothing is left to do for it and its parent has seen it.
    pub(super) fn release(&mut self, key: &RecordKey) -> bool {
        let is_busy = |key: &RecordKey| self.due.contains(key) || self.stuck.contains(key);
        let stays = is_busy(key)
            || self.wakes.contains_key(key)
            || self.memories.contains_key(key)
            || self.parents.get(key).is_some_and(is_busy);
        if !stays {
            self.unlink(key);
        }
        !stays
    }

    /// Forgets the readers that have left Raft. What they have read may never be written again.
    pub(super) fn forget_readers(&mut self, records: &Records) {
        self.readers.retain(|_, readers| {
            readers.retain(|reader| records.entry(&reader.kind, &reader.id).is_some());
            !readers.is_empty()
        });
    }

    /// Makes those due whose time has come.
    pub(super) fn wake(&mut self, now: Millis) {
        self.due.extend(self.wakes.extract_if(.., |_, time| *time <= now).map(|(key, _)| key));
    }

    /// Makes a record due whose kind is not active, because only few of its records need that.
    pub(super) fn look_at(&mut self, key: RecordKey) {
        self.due.insert(key);
    }

    pub(super) fn next_due(&mut self) -> Option<RecordKey> {
        self.due.pop_first()
    }

    /// Notes when a record is due again: when one of `read` changes, or at the time `wake`.
    pub(super) fn wait(
        &mut self,
        key: &RecordKey,
        read: BTreeSet<RecordKey>,
        wake: Option<Millis>,
    ) {
        self.stuck.remove(key);
        // A child makes its parent due anyway, and one that has ended would stay here for good.
        for read in read.into_iter().filter(|read| self.parents.get(read) != Some(key)) {
            self.readers.entry(read).or_default().insert(key.clone());
        }
        match wake {
            Some(time) => self.wakes.insert(key.clone(), time),
            None => self.wakes.remove(key),
        };
    }

    /// The same for a record whose plan did not count.
    pub(super) fn retry(&mut self, key: &RecordKey, read: BTreeSet<RecordKey>, wake: Millis) {
        self.wait(key, read, Some(wake));
        self.stuck.insert(key.clone());
    }

    /// A plan counts: starts and cancels tasks, so that the record has exactly these.
    pub(super) fn set_tasks(&mut self, draft: &mut Draft, key: &RecordKey, wanted: Vec<Task>) {
        self.offloads.retain(draft, key, &wanted);
        let memory = self.memories.entry(key.clone()).or_default();
        memory.changed.clear();
        let is_unwanted = |name: &String, _: &mut _| wanted.iter().all(|task| task.name != *name);
        for (_, Started { ticket, .. }) in memory.tasks.extract_if(.., is_unwanted) {
            if self.tickets.remove(&ticket).is_some() {
                draft.effect(Effect::CancelTask { ticket });
            }
        }
        for task in wanted {
            if !memory.tasks.contains_key(&task.name) {
                self.last_ticket += 1;
                let ticket = self.last_ticket;
                memory.tasks.insert(task.name.clone(), Started { ticket, result: None });
                self.tickets.insert(ticket, key.clone());
                draft.effect(Effect::StartTask { ticket, owner: key.clone(), task });
            }
        }
        if memory.children.is_empty() && memory.tasks.is_empty() {
            self.memories.remove(key);
        }
    }

    /// The owner and the name of a task that runs.
    pub(super) fn task(&self, ticket: u64) -> Option<(RecordKey, String)> {
        let owner = self.tickets.get(&ticket)?;
        let (name, _) = self.memory(owner).tasks.iter().find(|(_, it)| it.ticket == ticket)?;
        Some((owner.clone(), name.clone()))
    }

    pub(super) fn task_ended(&mut self, ticket: u64, result: Result<Value, String>) {
        let Some(key) = self.tickets.remove(&ticket) else { return };
        let mut tasks =
            self.memories.get_mut(&key).into_iter().flat_map(|it| it.tasks.values_mut());
        if let Some(task) = tasks.find(|task| task.ticket == ticket) {
            task.result = Some(result);
        }
        self.due.insert(key);
    }

    /// What its parent knows of the requests for the replicas with this name.
    pub(super) fn demands(&mut self, child: &RecordKey, name: &Name) -> Option<&mut Demands> {
        let memory = self.memories.get_mut(self.parents.get(child)?)?;
        Some(memory.demands.entry(name.clone()).or_default())
    }

    /// Keeps numbers that a child has reported for its parent, which sees them when it is due.
    pub(super) fn observe(
        &mut self,
        child: &RecordKey,
        time: Millis,
        values: BTreeMap<String, f64>,
    ) {
        let memory = self.parents.get(child).and_then(|parent| self.memories.get_mut(parent));
        let Some(Memory { observations, .. }) = memory else { return };
        while observations.pop_front_if(|old| time.since(old.time) > OBSERVED_MS).is_some() {}
        observations.push_back(Observation { time, child: child.id.clone(), values });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transaction::Transaction;

    #[test]
    fn a_reader_is_forgotten_when_it_has_left_raft() {
        let [staying, gone] = ["staying", "gone"].map(|id| RecordKey::new("pipeline-run", id));
        let [shared, own] = ["shared:1", "own:1"].map(|id| RecordKey::new("model", id));
        let (mut owners, mut records) = (Owners::default(), Records::default());
        let writes = vec![Write::Put { key: staying.clone(), json: b"{}".to_vec() }];
        records.apply(1, &Transaction { writes, ..Transaction::default() });
        owners.wait(&staying, [shared.clone()].into(), None);
        owners.wait(&gone, [shared.clone(), own].into(), None);
        owners.forget_readers(&records);
        assert_eq!(owners.readers, BTreeMap::from([(shared, BTreeSet::from([staying]))]));
    }
}
