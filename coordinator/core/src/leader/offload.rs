//! Chooses where heavy tasks run, and counts their attempts.
//!
//! Invariant: an attempt is committed before it begins, so a task that takes its leader down is not repeated for ever.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Leader;
use crate::decision::{Attempt, Effect, Eligible, Place, SessionId, Task};
use crate::draft::Draft;
use crate::records::Records;
use crate::transaction::RecordKey;

/// The kind of the records with [`Attempts`]. Users never see them.
const KIND: &str = "task-attempts";
/// A task fails when so many attempts were cut off.
const ATTEMPTS_MAX: u32 = 5;
/// So many changes of the leader do not count against a task on a worker, which hardly causes them.
const ELECTIONS_MAX: u32 = 50;

/// How often the heavy task of the record with this kind and id was begun.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Attempts {
    kind: String,
    id: String,
    task: String,
    count: u32,
    /// How many further ones a change of the leader has cut off.
    #[serde(default)]
    elections: u32,
    /// Whether the last one ran on a worker.
    #[serde(default)]
    on_worker: bool,
}

fn key(owner: &RecordKey) -> RecordKey {
    RecordKey::new(KIND, owner.to_string())
}

/// The heavy tasks that have begun.
#[derive(Debug, Default)]
pub(super) struct Offloads {
    /// By their owners.
    attempts: BTreeMap<RecordKey, Attempts>,
    /// The workers that run them, by their owners.
    sessions: BTreeMap<RecordKey, SessionId>,
}

impl Offloads {
    pub(super) fn new(records: &Records) -> Self {
        let all = records.live(KIND, "");
        let all = all.filter_map(|(_, it)| serde_json::from_slice::<Attempts>(&it.json).ok());
        let attempts = all.map(|it| (RecordKey::new(&it.kind, &it.id), it)).collect();
        Self { attempts, ..Self::default() }
    }

    pub(super) fn owners(&self) -> impl Iterator<Item = RecordKey> {
        self.attempts.keys().cloned()
    }

    /// Forgets the attempts of a task that its owner no longer wants.
    pub(super) fn retain(&mut self, draft: &mut Draft, owner: &RecordKey, wanted: &[Task]) {
        let is_unwanted = |it: &Attempts| wanted.iter().all(|task| task.name != it.task);
        if self.attempts.get(owner).is_some_and(is_unwanted) {
            self.attempts.remove(owner);
            self.sessions.remove(owner);
            draft.delete(key(owner));
        }
    }
}

impl Leader {
    /// Places the next attempt of a heavy task, or fails the task.
    pub(super) fn offload(
        &mut self,
        draft: &mut Draft,
        ticket: u64,
        workers: &Eligible,
        attempt: &Attempt,
    ) {
        let Some((owner, task)) = self.owners.task(ticket) else { return };
        self.owners.offloads.sessions.remove(&owner);
        let last = self.owners.offloads.attempts.get(&owner);
        let (former, elections) = last.map_or((0, 0), |it| (it.count, it.elections));
        let is_excused = *attempt == Attempt::First
            && last.is_some_and(|it| it.on_worker && it.elections < ELECTIONS_MAX);
        let count = former + u32::from(*attempt != Attempt::AfterError && !is_excused);
        if count > ATTEMPTS_MAX {
            let last = match attempt {
                Attempt::AfterLoss(why) => why,
                _ => "the leader changed",
            };
            let all = former + elections;
            let why = format!("gave up after {all} interrupted attempts; the last time, {last}");
            self.owners.task_ended(ticket, Err(why));
            return draft.effect(Effect::CancelTask { ticket });
        }
        let place = self.place_offload(workers);
        let offloads = &mut self.owners.offloads;
        if let Place::Worker(session, _) = &place {
            offloads.sessions.insert(owner.clone(), *session);
        }
        let RecordKey { kind, id } = owner.clone();
        let (elections, on_worker) =
            (elections + u32::from(is_excused), matches!(place, Place::Worker(..)));
        let attempts = Attempts { kind, id, task, count, elections, on_worker };
        if place != Place::Later && offloads.attempts.get(&owner) != Some(&attempts) {
            draft.put(key(&owner), &attempts);
            offloads.attempts.insert(owner, attempts);
        }
        draft.effect(Effect::PlaceTask { ticket, place });
    }

    /// The worker with the fewest heavy tasks, and then the most memory. Its slots do not matter.
    fn place_offload(&self, eligible: &Eligible) -> Place {
        let fit = self.workers.values().filter(|it| it.takes_offloads && it.takes_tasks());
        let fit = fit.filter(|worker| self.restriction(worker).is_none());
        let fit = fit.filter(|worker| match eligible {
            Eligible::All => true,
            Eligible::OnHost(host) => worker.host == *host,
            Eligible::None => false,
        });
        let busy = self.owners.offloads.sessions.values();
        let best = fit.min_by_key(|worker| {
            let tasks = busy.clone().filter(|it| Some(**it) == worker.session).count();
            (tasks, Reverse(worker.resources.memory))
        });
        // Workers need a moment to find a new leader.
        let is_early = self.workers.is_empty()
            && self.now.since(self.leadership.since()) < self.options.lease_ms;
        match best.and_then(|worker| Some((worker.session?, worker.host.clone()))) {
            Some((session, host)) => Place::Worker(session, host),
            None if is_early => Place::Later,
            None => Place::Coordinator,
        }
    }
}
