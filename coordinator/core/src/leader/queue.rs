//! Orders the workload queue. A project borrows when it uses resources beyond its quota. The
//! criteria are:
//!
//! 1. Workloads for which others are being preempted.
//! 2. Workloads that their project's quota guarantees.
//! 3. Higher priority.
//! 4. The project that has borrowed least relative to its weight.
//! 5. Earlier submission.
//!
//! Under rule 4, once a project's workload has reached the head of the queue, it stays that
//! project's *turn*. Otherwise a large workload could lose its place whenever a small workload
//! finishes and the shares change.

use std::cell::OnceCell;
use std::cmp::Reverse;

use api::queue::WaitCause;
use api::records::KIND_REPLICAS;

use super::Leader;
use super::free_resources::FreeResources;
use super::index::Workload;
use super::resource_request::ResourceRequest;
use super::shares::{ResourceAmount, describe_quota_wait};
use super::usage::UsageTracker;
use crate::decision::Millis;

/// Limit on the distinct resource requests in a `TaskFitCache`. A typical queue has few.
const MAX_CACHED_REQUESTS: usize = 32;

/// How a queued workload relates to its project's quota and budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuotaStatus<'a> {
    Guaranteed,
    Borrowing,
    /// The workload would have to borrow, but is not allowed to.
    OverQuota,
    /// The budget blocks the workload, for the given reason.
    OverBudget(&'a str),
}

/// A workload in the queue.
#[derive(Debug)]
pub(super) struct QueuedWorkload<'a> {
    pub(super) workload: &'a Workload,
    pub(super) quota_status: QuotaStatus<'a>,
    /// The project's first startable workload, if it is ahead of this one.
    pub(super) queued_behind: Option<&'a Workload>,
    /// How much the project borrows if all earlier entries run, relative to its weight.
    borrowed_share: u64,
}

impl QueuedWorkload<'_> {
    pub(super) fn is_guaranteed(&self) -> bool {
        self.quota_status == QuotaStatus::Guaranteed
    }

    /// Returns whether the workload may not start, regardless of free resources.
    pub(super) fn is_blocked(&self) -> bool {
        matches!(self.quota_status, QuotaStatus::OverQuota | QuotaStatus::OverBudget(_))
    }

    /// Returns why the workload is blocked.
    pub(super) fn blocking_reason(&self, leader: &Leader) -> (WaitCause, String) {
        match self.quota_status {
            QuotaStatus::OverBudget(reason) => {
                (WaitCause::Budget, format!("waiting for the budget: {reason}"))
            }
            _ => (
                WaitCause::Quota,
                describe_quota_wait(self.workload, leader.scheduler.quota(self.workload.project())),
            ),
        }
    }
}

/// Caches how many tasks fit per resource request. Valid only while the free resources do not
/// change.
#[derive(Default)]
pub(super) struct TaskFitCache(Vec<(ResourceRequest, u32)>);

impl TaskFitCache {
    pub(super) fn count_fitting_tasks<'a>(
        &mut self,
        request: &ResourceRequest,
        free_resources: impl Iterator<Item = &'a FreeResources>,
    ) -> u32 {
        let cached_count = self
            .0
            .iter()
            .find(|(cached_request, _)| cached_request == request)
            .map(|(_, task_count)| *task_count);
        cached_count.unwrap_or_else(|| {
            let task_count = free_resources
                .map(|resources| resources.task_capacity(request))
                .fold(0, u32::saturating_add);
            self.0.truncate(MAX_CACHED_REQUESTS);
            self.0.push((request.clone(), task_count));
            task_count
        })
    }
}

/// The cluster's resources, excluding those used by endpoints.
#[derive(Default)]
pub(super) struct ClusterCapacity {
    first_worker: OnceCell<Option<FreeResources>>,
    all_workers: OnceCell<Vec<FreeResources>>,
    fit_cache: TaskFitCache,
}

impl ClusterCapacity {
    /// Returns whether the workload could run once the other workloads have finished.
    pub(super) fn could_run(&mut self, leader: &Leader, workload: &Workload) -> bool {
        let request = workload.resource_request();
        let min_tasks = workload.task_count_range().0;
        // Fast path: most workloads fit on the first worker.
        let first_worker =
            self.first_worker.get_or_init(|| leader.resources_excluding_endpoints().next());
        let all_workers =
            || self.all_workers.get_or_init(|| leader.resources_excluding_endpoints().collect());
        first_worker.as_ref().is_some_and(|resources| min_tasks <= resources.task_capacity(request))
            || min_tasks <= self.fit_cache.count_fitting_tasks(request, all_workers().iter())
    }
}

impl Leader {
    /// Returns the current resource usage, if it affects the order or eligibility of queued
    /// workloads. Returns `None` if the queue is a plain FIFO (one project, no priorities), so that
    /// the leader can skip that work.
    pub(super) fn usage_for_queue(&self) -> Option<&UsageTracker> {
        let mut queue_heads = self.index.project_queues().filter_map(|(_, mut queue)| queue.next());
        let is_simple_fifo =
            queue_heads.next().is_none_or(|head| self.can_skip_fair_share(head.priority()))
                && queue_heads.next().is_none();
        (!is_simple_fifo).then(|| self.scheduler.usage())
    }

    /// Returns the first `max_per_project` workloads of each project, in scheduling order.
    pub(super) fn ordered_queue(
        &self,
        usage: Option<&UsageTracker>,
        capacity: &mut ClusterCapacity,
        max_per_project: usize,
        now: Millis,
    ) -> Vec<QueuedWorkload<'_>> {
        let mut entries = Vec::new();
        let live_workers = self.workers.values().filter(|worker| !worker.is_lost);
        // Start at 1 to avoid dividing by zero later.
        let cluster_size = live_workers.fold(ResourceAmount::from_counts(1, 1), |sum, worker| {
            sum + ResourceAmount::from_counts(worker.slots, worker.resources.gpus.len() as u32)
        });

        for (project, queue) in self.index.project_queues() {
            let project_start = entries.len();
            let budget_hold = self.scheduler.budget_hold(project);
            entries.extend(queue.take(max_per_project).map(|workload| {
                // A workload is new if it has not run since it was submitted or resumed.
                let is_new = workload.status.elapsed_ms == workload.status.elapsed_at_resume_ms
                    && workload.spec.kind() != KIND_REPLICAS;
                let quota_status = budget_hold
                    .filter(|_| is_new)
                    .map_or(QuotaStatus::Borrowing, QuotaStatus::OverBudget);
                QueuedWorkload { workload, quota_status, queued_behind: None, borrowed_share: 0 }
            }));

            if let Some(usage) = usage {
                let could_start = |workload: &Workload| {
                    workload.gang().is_empty()
                        && workload.active_backoff_ms(now).is_none()
                        && capacity.could_run(self, workload)
                };
                self.apply_project_quota(
                    project,
                    &mut entries[project_start..],
                    usage,
                    cluster_size,
                    could_start,
                );
            }
        }

        let has_reservation =
            |entry: &QueuedWorkload<'_>| self.scheduler.reservations().contains(&entry.workload.id);
        // If the limit has cut off a workload with a reservation, use the whole queue.
        if max_per_project < usize::MAX
            && entries.iter().filter(|entry| has_reservation(entry)).count()
                < self.scheduler.reservations().len()
        {
            return self.ordered_queue(usage, capacity, usize::MAX, now);
        }

        if usage.is_some() || !self.scheduler.reservations().is_empty() {
            entries.sort_by_cached_key(|entry| {
                let QueuedWorkload { workload, borrowed_share, .. } = entry;
                let tier = (!has_reservation(entry), !entry.is_guaranteed());
                (tier, Reverse(workload.priority()), *borrowed_share, workload.status.submitted_ms)
            });
        }
        entries
    }

    /// Computes the quota status and borrowed share of a project's entries. Entries that could not
    /// start consume no quota.
    fn apply_project_quota(
        &self,
        project: &str,
        entries: &mut [QueuedWorkload<'_>],
        usage: &UsageTracker,
        cluster_size: ResourceAmount,
        mut could_start: impl FnMut(&Workload) -> bool,
    ) {
        let quota = self.scheduler.quota(project);
        let weight = quota.weight.map_or(1, |weight| u64::from(weight.get()));

        // Running totals over the entries visited so far.
        let mut non_preemptible = usage.project_usage(project, |class| !class.is_preemptible);
        let mut queued_within_quota = ResourceAmount::default();
        let mut queued_allowed = ResourceAmount::default();
        let mut first_startable = None;
        let mut borrowed_share = 0_u64;

        for entry in entries.iter_mut().filter(|entry| !entry.is_blocked()) {
            let workload = entry.workload;
            let demand = entry.workload.min_demand();
            let retained_usage = usage.unreclaimable_usage(workload, quota);
            let fits_quota = demand.count_fitting(quota, retained_usage + queued_within_quota) > 0;
            let is_allowed = match quota.may_borrow() {
                true => {
                    workload.is_preemptible() || demand.count_fitting(quota, non_preemptible) > 0
                }
                false => fits_quota,
            };

            if !is_allowed {
                entry.quota_status = QuotaStatus::OverQuota;
            } else if demand.is_guaranteed(quota, retained_usage + queued_within_quota) {
                entry.quota_status = QuotaStatus::Guaranteed;
            }

            let borrowed_amount =
                retained_usage + queued_allowed - ResourceAmount::from_quota(quota);
            let (borrowed_units, total_units) = match demand.gpus {
                0 => (borrowed_amount.cpus, cluster_size.cpus),
                _ => (borrowed_amount.gpus, cluster_size.gpus),
            };
            if first_startable.is_some() || !self.scheduler.has_turn(project) {
                // The share never decreases, which preserves the order within the project. It is
                // scaled to an integer and is at least 1, because 0 is reserved for the project
                // whose turn it is.
                borrowed_share = borrowed_share.max(
                    (1.0 + borrowed_units as f64 / total_units as f64 / weight as f64 * 1e12)
                        as u64,
                );
            }
            entry.borrowed_share = borrowed_share;
            entry.queued_behind = first_startable;

            // A non-preemptible workload cannot borrow even if its project may. The quota that it
            // waits for could be held by an endpoint, which never finishes, so it must not block
            // others.
            let holds_place_in_queue =
                is_allowed || !quota.may_borrow() && !workload.exceeds_entire_quota(quota);
            if holds_place_in_queue && could_start(workload) {
                first_startable.get_or_insert(workload);
                let demand_if =
                    |condition: bool| if condition { demand } else { ResourceAmount::default() };
                queued_within_quota = queued_within_quota + demand_if(fits_quota);
                queued_allowed = queued_allowed + demand_if(is_allowed);
                non_preemptible =
                    non_preemptible + demand_if(is_allowed && !workload.is_preemptible());
            }
        }
    }
}
