//! Chooses which workloads to preempt or shrink to make room for another.
//!
//! Within a project, a workload yields to any workload that has a higher priority, or that it
//! overtook in the queue.
//!
//! A workload is *guaranteed* if it is within its project's quota, and *borrowing* otherwise. A
//! borrowing workload yields by the same rules to other projects too, and also to any guaranteed
//! workload.
//!
//! Elastic jobs release ranks first. Nothing is preempted unless doing so frees enough resources.
//!
//! A preemption is stored in the record, so it continues under a new leader. The workload saves its
//! state, as it does when its worker is drained, and returns to the queue. Preemption does not
//! count as a failure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::ids::{Name, TaskId};
use api::queue::Quota;
use api::records::Phase;

use super::Leader;
use super::free_resources::{self, FreeResources, FreeResourcesByWorker, TaskCapacityFn};
use super::index::Workload;
use super::shares::RunningWorkload;
use super::usage::UsageTracker;
use super::workers::Worker;
use crate::draft::DecisionBuilder;

/// A workload that does not fit and needs others to release resources.
#[derive(Clone, Copy)]
pub(super) struct PreemptionRequest<'a> {
    pub(super) workload: &'a Workload,
    pub(super) is_guaranteed: bool,
    pub(super) quota: Quota,
}

/// A workload chosen for preemption, and the reason.
pub(super) struct PreemptionVictim {
    workload: Workload,
    reason: String,
}

/// Returns how `other` is referred to in `viewer`'s messages. Workload names are never revealed to
/// other projects.
pub(super) fn display_name_for(other: &Workload, viewer: &Workload) -> String {
    match other.project() == viewer.project() {
        true => format!("`{}`", other.name),
        false => "a workload of another project".into(),
    }
}

impl PreemptionRequest<'_> {
    /// Returns false if a cheap check shows that this workload cannot preempt any other.
    pub(super) fn may_preempt_any(&self, usage: &UsageTracker) -> bool {
        self.is_guaranteed
            || usage.has_priority_below(self.workload.priority())
            || usage.is_overtaken(self.workload)
    }

    fn may_preempt(&self, running: &RunningWorkload<'_>) -> bool {
        let other = running.workload;
        let must_yield = running.workload.yields_to(self.workload);
        match (other.project() == self.workload.project(), running.is_guaranteed) {
            (true, _) => must_yield,
            (false, true) => must_yield && self.is_guaranteed && other.has_overtaken(self.workload),
            (false, false) => must_yield || self.is_guaranteed && other.is_preemptible(),
        }
    }

    /// Finds a minimal set of workloads whose preemption would make this one fit, and returns one
    /// of them.
    ///
    /// `free_by_worker` includes the resources of workloads that are already stopping.
    /// `count_fitting` returns how many of this workload's tasks a worker can take.
    pub(super) fn find_victim(
        &self,
        usage: &UsageTracker,
        holders: &[RunningWorkload<'_>],
        free_by_worker: &FreeResourcesByWorker,
        count_fitting: TaskCapacityFn<'_>,
    ) -> Option<PreemptionVictim> {
        let Self { workload, quota, .. } = *self;
        let mut candidates: Vec<&RunningWorkload<'_>> =
            holders.iter().filter(|it| self.may_preempt(it)).collect();
        if candidates.is_empty() {
            return None;
        }

        // All else being equal, preempt the newest workloads, which have the least work to lose.
        candidates.sort_by_cached_key(|RunningWorkload { workload: candidate, .. }| {
            let started_ms = candidate.status.running_since_ms.unwrap_or(u64::MAX);
            (
                !candidate.has_overtaken(workload),
                candidate.priority(),
                Reverse((started_ms, candidate.status.submitted_ms)),
            )
        });

        let min_tasks = workload.task_count_range().0;
        let per_task_usage = workload.demand_per_task();
        let mut free_by_worker = free_by_worker.clone();
        let mut quota_usage = usage.usage_against_quota(workload, quota);
        let mut available_tasks =
            free_resources::total_task_capacity(&free_by_worker, count_fitting);
        // Simulates preempting a workload, or undoing that, and returns whether the request then
        // fits.
        let mut simulate_and_check_fit = |running: &RunningWorkload<'_>, is_preempted: bool| {
            let adjust_resources =
                if is_preempted { FreeResources::release } else { FreeResources::allocate };
            available_tasks = free_resources::adjust_for_workload(
                &mut free_by_worker,
                running.workload,
                adjust_resources,
                count_fitting,
                available_tasks,
            );
            if !quota.may_borrow() && running.workload.project() == workload.project() {
                quota_usage = quota_usage.map(|quota_usage| {
                    if is_preempted {
                        quota_usage - running.usage
                    } else {
                        quota_usage + running.usage
                    }
                });
            }
            available_tasks >= min_tasks
                && quota_usage.is_none_or(|quota_usage| {
                    per_task_usage.count_fitting(quota, quota_usage) >= min_tasks
                })
        };

        // Preempt candidates until the request fits, then restore those that turn out not to be
        // needed.
        let last_index =
            candidates.iter().position(|running| simulate_and_check_fit(running, true))?;
        let mut victim = candidates[last_index];
        for running in candidates[..last_index].iter().rev() {
            if !simulate_and_check_fit(running, false) {
                simulate_and_check_fit(running, true);
                victim = running;
            }
        }

        let other = victim.workload;
        let reason = match other.yields_to(workload) {
            true if other.priority() < workload.priority() => "has a higher priority",
            true => "was first in line",
            false => "is within its quota",
        };
        let reason = format!("preempted for {}, which {reason}", display_name_for(workload, other));
        Some(PreemptionVictim { workload: other.clone(), reason })
    }
}

impl Leader {
    pub(super) fn preempt(
        &mut self,
        draft: &mut DecisionBuilder,
        PreemptionVictim { workload, reason }: PreemptionVictim,
    ) {
        draft.publish_note(&workload.id, workload.generation(), None, reason.clone());
        self.update_status(draft, &workload, |status| {
            status.reason = format!("{reason}; {}", workload.describe_shutdown());
            status.preemption_reason = Some(reason);
            status.preemptions = status.preemptions.saturating_add(1);
        });
    }

    /// Makes room for another replica of a running endpoint. Returns whether a workload was
    /// preempted.
    pub(super) fn preempt_for_replica(
        &mut self,
        draft: &mut DecisionBuilder,
        endpoint: &Workload,
    ) -> bool {
        if self.can_skip_fair_share(endpoint.priority()) {
            return false;
        }

        let usage = self.scheduler.usage();
        let quota = self.scheduler.quota(endpoint.project());
        let free_by_worker = self.projected_free_resources();
        let resource_request = endpoint.resource_request();
        let count_fitting =
            |_: &Name, resources: &FreeResources| resources.task_capacity(resource_request);
        if free_resources::total_task_capacity(&free_by_worker, &count_fitting) > 0
            && usage.task_allowance(endpoint, quota) > 0
        {
            return false;
        }

        let is_guaranteed = endpoint
            .demand_per_task()
            .is_guaranteed(quota, usage.unreclaimable_usage(endpoint, quota));
        let request = PreemptionRequest { workload: endpoint, is_guaranteed, quota };
        let Some(victim) =
            request.find_victim(usage, &self.running_workloads(), &free_by_worker, &count_fitting)
        else {
            return false;
        };
        self.preempt(draft, victim);
        true
    }

    /// Returns how many ranks each elastic job must release to cover `missing_tasks`, or `None` if
    /// they have too few to spare. Slots that are about to be freed anyway count towards the total.
    pub(super) fn plan_rank_reclaim<'a>(
        &self,
        request: PreemptionRequest<'_>,
        holders: impl Fn() -> &'a [RunningWorkload<'a>],
        missing_tasks: u32,
        same_project_only: bool,
    ) -> Option<BTreeMap<Name, u32>> {
        let project = request.workload.project();
        let hosts = &request.workload.resource_request().hosts;
        let can_release_ranks = |job: &Workload| {
            let has_no_higher_priority = job.priority() <= request.workload.priority();
            let is_guaranteed_holder = |running: &RunningWorkload<'_>| {
                running.is_guaranteed && running.workload.id == job.id
            };
            let is_borrowing = || !holders().iter().any(is_guaranteed_holder);
            let excluded_workers = &request.workload.resource_request().excluded_workers;
            let placements =
                job.gang().iter().filter(|placement| !excluded_workers.contains(&placement.worker));
            let mut workers = placements.filter_map(|it| self.workers.get(&it.worker));
            let accepts_any_worker = hosts.matches_any_host()
                && !self.scheduler.is_strict()
                && excluded_workers.is_empty();
            (accepts_any_worker
                || workers.any(|it| {
                    hosts.allows(&it.resources) && self.worker_can_run(it, request.workload)
                }))
                && match job.project() == project {
                    true => has_no_higher_priority,
                    false => {
                        !same_project_only
                            && (has_no_higher_priority || request.is_guaranteed)
                            && is_borrowing()
                    }
                }
        };

        let running_workloads =
            self.index.above_min_size().filter(|workload| workload.phase() == Phase::Running);
        let surplus =
            running_workloads.filter(|workload| workload.is_process_group()).filter_map(|job| {
                let ranks = (job.gang().len() as u32).saturating_sub(job.task_count_range().0);
                (ranks > 0 && !job.is_finishing() && can_release_ranks(job))
                    .then_some((&job.id, ranks))
            });
        let surplus: Vec<(&Name, u32)> = surplus.collect();
        if surplus.is_empty() {
            return None;
        }

        let count_exiting_tasks = |(name, worker): (&Name, &Worker)| {
            let is_placed = |task: &TaskId| {
                let workload = self.index.get(&task.workload);
                workload.is_some_and(|workload| workload.placement_of(name, task).is_some())
            };
            worker.tasks.keys().filter(|task| !is_placed(task)).count() as u32
        };
        let mut missing_tasks =
            missing_tasks.saturating_sub(self.workers.iter().map(count_exiting_tasks).sum());

        let mut ranks_to_release = BTreeMap::new();
        for (id, ranks) in surplus {
            if missing_tasks > 0 {
                ranks_to_release.insert(id.clone(), ranks.min(missing_tasks));
                missing_tasks = missing_tasks.saturating_sub(ranks);
            }
        }
        (missing_tasks == 0).then_some(ranks_to_release)
    }
}
