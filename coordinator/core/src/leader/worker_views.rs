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
pub struct TaskLocation {
    /// The rank or replica.
    pub rank: Rank,
    /// The task's id.
    pub task: TaskId,
    /// The worker that runs the task.
    pub worker: Name,
    /// The worker's host.
    pub host: String,
    /// The worker's session, while there is one.
    pub session: Option<SessionId>,
    /// The worker's compatibility level.
    pub worker_level: u32,
}

impl Leader {
    /// Returns the current placements whose tasks have not reached their workers yet.
    pub(super) fn unstarted_placements(&self) -> impl Iterator<Item = (&Workload, &Placement)> {
        let starting_workloads =
            self.scheduler.starting_workloads().filter_map(|id| self.index.get(id));
        starting_workloads.filter(|workload| workload.phase().is_active()).flat_map(
            move |workload| {
                let placements = workload.gang().iter().map(move |placement| (workload, placement));
                placements.filter(move |(workload, placement)| {
                    self.workers.task(workload, placement).is_none()
                        && !self.gangs.has_rank_exited(workload, placement.rank)
                })
            },
        )
    }

    /// Returns whether a worker has a task or a placement for one.
    pub(super) fn has_work(&self, name: &Name) -> bool {
        self.workers.get(name).is_some_and(|worker| !worker.tasks.is_empty())
            || self
                .index
                .active()
                .any(|it| it.gang().iter().any(|placement| placement.worker == *name))
    }

    /// Returns where the tasks of one generation (incarnation) of a workload run, sorted by rank.
    pub fn task_locations(&self, workload_id: &Name, generation: Generation) -> Vec<TaskLocation> {
        let mut locations = Vec::new();
        let current_workload =
            self.index.get(workload_id).filter(|workload| workload.generation() == generation);

        for (name, worker) in self.workers.iter() {
            let rank_of = |task: &TaskId| match current_workload {
                Some(workload) => workload.placement_of(name, task).map(|placement| placement.rank),
                None => (task.generation == generation).then_some(task.rank),
            };
            let workload_tasks = worker.tasks.keys().filter(|task| task.workload == *workload_id);
            locations.extend(workload_tasks.filter_map(|task| {
                Some(TaskLocation {
                    rank: rank_of(task)?,
                    task: task.clone(),
                    worker: name.clone(),
                    host: worker.host.clone(),
                    session: worker.session,
                    worker_level: worker.feature_level,
                })
            }));
        }

        locations.sort_by_key(|location| location.rank);
        locations
    }

    /// Returns the leader's view of the workers, sorted by name.
    pub fn workers(&self, now: Millis) -> Vec<WorkerView> {
        let mut reserved_slots: BTreeMap<&Name, u32> = BTreeMap::new();
        for (workload, placement) in self.unstarted_placements() {
            let worker = self.workers.get(&placement.worker);
            // Endpoint slots are separate from a worker's regular slots, and do not count as used.
            let uses_endpoint_slot =
                worker.is_some_and(|it| self.uses_endpoint_slot_on(it, &workload.id));
            *reserved_slots.entry(&placement.worker).or_default() += u32::from(!uses_endpoint_slot);
        }

        let build_view = |(name, worker): (&Name, &Worker)| {
            let unstarted_count = reserved_slots.get(name).map_or(0, |count| *count);
            let regular_tasks =
                worker.tasks.keys().filter(|id| !self.uses_endpoint_slot_on(worker, &id.workload));
            let used_slots = unstarted_count + regular_tasks.count() as u32;
            WorkerView {
                restriction: self.project_restriction(worker).cloned(),
                ..self.workers.build_view(name, worker, used_slots, now)
            }
        };
        self.workers.iter().map(build_view).collect()
    }

    /// Returns [`Leader::workers`] plus the workers that are lost, have left, or have yet to
    /// connect to a new leader.
    pub fn all_workers(&self, now: Millis) -> Vec<WorkerView> {
        self.workers.merge_with_roster(self.workers(now))
    }
}
