//! Backfill scheduling: which resources a workload may use while the head of the queue is blocked.
//!
//! Without quotas, it may use only hosts that the head has not requested. With quotas, it may use:
//!
//! - Resources that the head can never use, whichever workloads finish first: other hosts, or the
//!   CPUs left over on its GPU hosts.
//! - Resources that the head does not need before its reserved start time, which assumes that
//!   running workloads reach their time limits.
//!
//! Running workloads may finish early, which moves the head's start forward. A workload that relies
//! on the reserved start time must therefore be preemptible, and is preempted as soon as that would
//! let the head start.

use std::cell::OnceCell;

use api::ids::Name;

use super::Leader;
use super::free_resources::{self, FreeResources, FreeResourcesByWorker, place_gang};
use super::index::Workload;
use super::resource_request::ResourceRequest;
use crate::decision::Millis;

/// Allows for a workload's startup and final checkpoint, which its time limit does not include.
const TIME_LIMIT_MARGIN_MS: u64 = 120_000;

/// A workload that is first in the queue for its hosts but does not fit yet.
pub(super) struct QueueHead<'a> {
    pub(super) workload: &'a Workload,
    request: &'a ResourceRequest,
    /// The latest time at which the workload can start, and the resources left over once it does.
    /// `None` if too few running workloads have a time limit.
    reservation: OnceCell<Option<(Millis, FreeResourcesByWorker)>>,
}

/// How long a backfilled workload would hold its resources.
#[derive(Clone, Copy)]
pub(super) enum Occupancy {
    /// The workload holds its resources for as long as it runs.
    Indefinite,
    /// The workload can be preempted, and finishes by the given time if it has a time limit.
    PreemptibleUntil(Option<Millis>),
}

impl Workload {
    /// Returns how long this workload would hold its resources if it started now.
    pub(super) fn occupancy(&self, now: Millis) -> Occupancy {
        match self.is_preemptible() {
            true => Occupancy::PreemptibleUntil(
                self.latest_finish_time(now).map(|deadline| deadline.plus(TIME_LIMIT_MARGIN_MS)),
            ),
            false => Occupancy::Indefinite,
        }
    }
}

impl<'a> QueueHead<'a> {
    pub(super) fn new(workload: &'a Workload) -> Self {
        Self { workload, request: workload.resource_request(), reservation: OnceCell::new() }
    }

    /// Returns whether this head and `request` could both run on the same host, in the same kind of
    /// slot (regular, or reserved for endpoints).
    pub(super) fn competes_with(
        &self,
        free_by_worker: &FreeResourcesByWorker,
        request: &ResourceRequest,
    ) -> bool {
        let shared_workers =
            free_by_worker.values().filter(|it| it.use_same_slot_kind(self.request, request));
        shared_workers
            .map(FreeResources::without_tasks)
            .any(|it| it.task_capacity(self.request) > 0 && it.task_capacity(request) > 0)
    }

    /// Returns how many tasks of another workload may start on a worker without delaying this head.
    pub(super) fn backfill_limit(
        &self,
        leader: &Leader,
        worker: &Name,
        resources: &FreeResources,
        request: &ResourceRequest,
        occupancy: Occupancy,
    ) -> u32 {
        let max_head_tasks = resources
            .without_tasks()
            .task_capacity(self.request)
            .min(self.workload.task_count_range().1);
        let tasks_fitting_beside_head =
            resources.after_reserving(self.request, max_head_tasks).task_capacity(request);

        let Occupancy::PreemptibleUntil(deadline) = occupancy else {
            return tasks_fitting_beside_head;
        };
        match self.reservation.get_or_init(|| self.compute_reservation(leader)) {
            Some((start_time, _)) if deadline.is_some_and(|deadline| deadline <= *start_time) => {
                u32::MAX
            }
            Some((_, free_at_start)) => tasks_fitting_beside_head.max(
                free_at_start.get(worker).map_or(0, |resources| resources.task_capacity(request)),
            ),
            None => tasks_fitting_beside_head,
        }
    }

    /// Simulates running workloads finishing at their time limits until this head fits.
    fn compute_reservation(&self, leader: &Leader) -> Option<(Millis, FreeResourcesByWorker)> {
        let running_workloads = leader.index.placed().filter(|other| !other.is_finishing());
        let mut deadlines: Vec<(Millis, &Workload)> = running_workloads
            .filter_map(|other| Some((other.latest_finish_time(leader.now)?, other)))
            .collect();
        deadlines.sort_by_key(|(deadline, _)| *deadline);

        let mut free_by_worker = leader.projected_free_resources();
        let min_tasks = self.workload.task_count_range().0;
        let count_fitting =
            |_: &Name, resources: &FreeResources| resources.task_capacity(self.request);
        let mut available_tasks =
            free_resources::total_task_capacity(&free_by_worker, &count_fitting);
        let mut start_time = leader.now;
        let mut deadlines = deadlines.into_iter();
        while available_tasks < min_tasks {
            let (deadline, other) = deadlines.next()?;
            start_time = deadline;
            available_tasks = free_resources::adjust_for_workload(
                &mut free_by_worker,
                other,
                FreeResources::release,
                &count_fitting,
                available_tasks,
            );
        }

        let mut gang = place_gang(
            &free_resources::task_capacity_by_worker(&free_by_worker, self.request),
            min_tasks,
        )?;
        free_resources::assign_gpus(&mut free_by_worker, &mut gang, self.request);
        Some((start_time, free_by_worker))
    }
}
