//! Read-only queries that combine the worker registry with the placements of workloads.

use std::collections::BTreeMap;

use api::ids::{Generation, Name, Rank, TaskId};
use api::records::{Placement, WorkerView};

use super::Leader;
use super::index::Workload;
use super::workers::Worker;
use crate::decision::{Millis, SessionId};

/// Where a task runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskPlace {
    /// The rank or replica.
    pub rank: Rank,
    /// Its task.
    pub task: TaskId,
    /// Its worker.
    pub worker: Name,
    /// The worker's host.
    pub host: String,
    /// The worker's session, while there is one.
    pub session: Option<SessionId>,
}

impl Leader {
    /// Places of current gangs whose tasks are not on their workers yet.
    pub(super) fn unstarted(&self) -> impl Iterator<Item = (&Workload, &Placement)> {
        let starting = self.scheduler.starting().filter_map(|id| self.index.get(id));
        starting.filter(|workload| workload.phase().is_active()).flat_map(move |workload| {
            let places = workload.gang().iter().map(move |place| (workload, place));
            places.filter(move |(workload, place)| {
                self.workers.task(workload, place).is_none()
                    && !self.gangs.has_ended(workload, place.rank)
            })
        })
    }

    /// Whether a worker has a task, or the place for one.
    pub(super) fn has_work(&self, name: &Name) -> bool {
        self.workers.get(name).is_some_and(|worker| !worker.tasks.is_empty())
            || self.index.active().any(|it| it.gang().iter().any(|place| place.worker == *name))
    }

    /// Where the tasks of one generation of a workload run, by rank.
    pub fn places(&self, workload: &Name, generation: Generation) -> Vec<TaskPlace> {
        let mut places = Vec::new();
        let current =
            self.index.get(workload).filter(|workload| workload.generation() == generation);
        for (name, worker) in self.workers.iter() {
            let rank_of = |task: &TaskId| match current {
                Some(workload) => workload.place_of(name, task).map(|place| place.rank),
                None => (task.generation == generation).then_some(task.rank),
            };
            let own = worker.tasks.keys().filter(|task| task.workload == *workload);
            places.extend(own.filter_map(|task| {
                Some(TaskPlace {
                    rank: rank_of(task)?,
                    task: task.clone(),
                    worker: name.clone(),
                    host: worker.host.clone(),
                    session: worker.session,
                })
            }));
        }
        places.sort_by_key(|place| place.rank);
        places
    }

    /// The workers as the leader sees them, by name.
    pub fn workers(&self, now: Millis) -> Vec<WorkerView> {
        let mut used: BTreeMap<&Name, u32> = BTreeMap::new();
        for (workload, place) in self.unstarted() {
            let worker = self.workers.get(&place.worker);
            let is_apart = worker.is_some_and(|it| self.has_endpoint_slot(it, &workload.id));
            *used.entry(&place.worker).or_default() += u32::from(!is_apart);
        }
        let view = |(name, worker): (&Name, &Worker)| {
            let unstarted = used.get(name).map_or(0, |used| *used);
            let in_slots =
                worker.tasks.keys().filter(|id| !self.has_endpoint_slot(worker, &id.workload));
            self.workers.view_of(name, worker, unstarted + in_slots.count() as u32, now)
        };
        self.workers.iter().map(view).collect()
    }

    /// [`Leader::workers`] with those that are lost or have left, and those for which a new leader waits.
    pub fn all_workers(&self, now: Millis) -> Vec<WorkerView> {
        self.workers.merge_with_roster(self.workers(now))
    }
}
