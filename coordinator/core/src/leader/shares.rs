//! Computes the projects' resource usage and what their quotas allow.
//!
//! A running workload is *guaranteed* if it fits in its project's quota together with the project's
//! workloads that rank ahead of it. All others *borrow*. This is not persisted, but derived from
//! the quotas and the placements.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::iter::Sum;
use std::ops::{Add, Sub};

use api::queue::{QueueOptions, Quota};
use api::records::{Phase, Placement};
use api::spec::WorkloadSpec;

use super::Leader;
use super::index::Workload;

/// CPUs are counted in thousandths of a core, so that sums are exact.
const MILLICORES_PER_CORE: u64 = 1_000;

/// CPUs and GPUs, as counted against a quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ResourceAmount {
    /// CPU amount in millicores.
    pub(super) cpus: u64,
    pub(super) gpus: u64,
}

impl Add for ResourceAmount {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        let cpus = self.cpus;
        let gpus = self.gpus;
        Self { cpus: cpus.saturating_add(other.cpus), gpus: gpus.saturating_add(other.gpus) }
    }
}

impl Sub for ResourceAmount {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        let cpus = self.cpus;
        let gpus = self.gpus;
        Self { cpus: cpus.saturating_sub(other.cpus), gpus: gpus.saturating_sub(other.gpus) }
    }
}

impl Sum for ResourceAmount {
    fn sum<I: Iterator<Item = Self>>(amounts: I) -> Self {
        amounts.fold(Self::default(), Add::add)
    }
}

impl ResourceAmount {
    /// Returns the resources that `quota` guarantees.
    pub(super) fn from_quota(quota: Quota) -> Self {
        Self::from_counts(quota.cpus.unwrap_or(0), quota.gpus.unwrap_or(0))
    }

    pub(super) fn from_counts(cores: u32, gpus: u32) -> Self {
        Self { cpus: u64::from(cores) * MILLICORES_PER_CORE, gpus: gpus.into() }
    }

    pub(super) fn cores(self) -> f64 {
        self.cpus as f64 / MILLICORES_PER_CORE as f64
    }

    fn times(self, tasks: u32) -> Self {
        let tasks = u64::from(tasks);
        Self { cpus: self.cpus.saturating_mul(tasks), gpus: self.gpus.saturating_mul(tasks) }
    }

    /// Returns how many times this amount fits in the quota on top of `used`.
    pub(super) fn count_fitting(self, quota: Quota, used: Self) -> u32 {
        let remaining = Self::from_quota(quota) - used;
        let cpus = quota.cpus.and(remaining.cpus.checked_div(self.cpus));
        let gpus = quota.gpus.and(remaining.gpus.checked_div(self.gpus));
        let max_count = cpus.into_iter().chain(gpus).min();
        max_count.and_then(|max_count| u32::try_from(max_count).ok()).unwrap_or(u32::MAX)
    }

    /// Returns whether the quota guarantees this amount on top of `used`. A CPU-only quota
    /// guarantees no GPUs.
    pub(super) fn is_guaranteed(self, quota: Quota, used: Self) -> bool {
        let relevant_limit = if self.gpus > 0 { quota.gpus } else { quota.cpus };
        relevant_limit.is_some() && self.count_fitting(quota, used) > 0
    }
}

impl Workload {
    pub(super) fn queue_options(&self) -> Option<&QueueOptions> {
        match &self.spec {
            WorkloadSpec::Job(spec) => Some(&spec.queue),
            WorkloadSpec::Replicas(_) => None,
            WorkloadSpec::Command(spec) => Some(&spec.queue),
        }
    }

    pub(super) fn priority(&self) -> i32 {
        self.queue_options().map_or(0, |queue| queue.priority)
    }

    /// Returns whether the workload may be preempted. Apps and endpoints never are, because clients
    /// are connected to them.
    pub(super) fn is_preemptible(&self) -> bool {
        self.queue_options().is_some_and(|queue| queue.preemptible)
            && !matches!(&self.spec, WorkloadSpec::Command(spec) if spec.app)
    }

    /// Returns what one task counts against the quota. A task that specifies no CPUs counts as one
    /// core.
    pub(super) fn demand_per_task(&self) -> ResourceAmount {
        let threads = match &self.spec {
            WorkloadSpec::Job(spec) => Some(spec.resources.threads_per_rank.get()),
            WorkloadSpec::Replicas(spec) => spec.serving.threads,
            WorkloadSpec::Command(_) => None,
        };

        let request = self.resource_request();
        let cores = request.cpus.or(threads.map(f64::from)).unwrap_or(1.0);
        ResourceAmount {
            cpus: ((cores * MILLICORES_PER_CORE as f64).round() as u64).max(1),
            gpus: request.gpus.into(),
        }
    }

    /// Returns the minimum resources that the workload needs to start.
    pub(super) fn min_demand(&self) -> ResourceAmount {
        self.demand_per_task().times(self.task_count_range().0)
    }

    /// Returns whether the workload needs more than the whole quota, which means that the quota was
    /// lowered after submission.
    pub(super) fn exceeds_entire_quota(&self, quota: Quota) -> bool {
        self.min_demand().count_fitting(quota, ResourceAmount::default()) == 0
    }

    /// Returns the placements whose tasks have not completed.
    pub(super) fn active_placements(&self) -> impl Iterator<Item = &Placement> {
        self.gang()
            .iter()
            .filter(|placement| !self.status.completed_ranks.contains(&placement.rank))
    }

    /// Returns what the active placements count against the quota.
    pub(super) fn resource_usage(&self) -> ResourceAmount {
        let cpus = self.demand_per_task().cpus;
        self.active_placements()
            .map(|placement| ResourceAmount { cpus, gpus: placement.gpus.len() as u64 })
            .sum()
    }

    /// Returns whether the workload's tasks are about to exit.
    pub(super) fn is_finishing(&self) -> bool {
        let status = &self.status;
        !matches!(status.phase, Phase::Starting | Phase::Running)
            || status.preemption_reason.is_some()
            || status.stop_requested
            || self.as_job().is_some_and(|job| job.has_finished_training())
    }

    /// Returns whether this workload started while `other` was ahead of it in the queue.
    pub(super) fn has_overtaken(&self, other: &Self) -> bool {
        self.status.overtaken_workloads.contains(&other.digest())
    }

    /// Returns whether priority and queue order allow `other` to preempt this workload.
    pub(super) fn yields_to(&self, other: &Self) -> bool {
        let own_priority = self.priority();
        let other_priority = other.priority();
        (own_priority < other_priority
            || own_priority == other_priority && self.has_overtaken(other))
            && self.is_preemptible()
    }
}

/// A running workload that is not about to finish.
#[derive(Debug)]
pub(super) struct RunningWorkload<'a> {
    pub(super) workload: &'a Workload,
    pub(super) usage: ResourceAmount,
    pub(super) is_guaranteed: bool,
}

/// Explains why the quota blocks a workload. The message omits the current usage, because it is
/// stored in the record, which would otherwise be rewritten on every change.
pub(super) fn describe_quota_wait(workload: &Workload, quota: Quota) -> String {
    let quota = Quota { cpus: quota.cpus, gpus: quota.gpus, ..Quota::default() };
    let explanation = match workload.is_preemptible() {
        _ if workload.exceeds_entire_quota(quota) => {
            "it needs more than the entire quota, and cannot start unless an administrator raises it"
        }
        true => "the project does not borrow",
        false => "it cannot be preempted, so it cannot borrow",
    };
    format!("waiting for the quota of project `{}` ({quota}): {explanation}", workload.project())
}

impl Leader {
    /// Returns whether a workload of this priority can neither preempt others nor exceed a quota,
    /// whatever is running.
    pub(super) fn can_skip_fair_share(&self, priority: i32) -> bool {
        priority <= 0 && !self.index.has_preemption_candidates() && !self.scheduler.has_quotas()
    }

    /// Returns all running workloads, grouped by project.
    pub(super) fn running_workloads(&self) -> Vec<RunningWorkload<'_>> {
        let mut projects: BTreeMap<&str, Vec<RunningWorkload<'_>>> = BTreeMap::new();
        for workload in self.index.placed().filter(|workload| workload.holds_resources()) {
            let entry = RunningWorkload {
                workload,
                usage: workload.resource_usage(),
                is_guaranteed: false,
            };
            projects.entry(workload.project()).or_default().push(entry);
        }

        for (project, entries) in &mut projects {
            let quota = self.scheduler.quota(project);
            let mut used = ResourceAmount::default();
            if quota.cpus.or(quota.gpus).is_none() {
                continue;
            }

            entries.sort_by_cached_key(|RunningWorkload { workload: candidate, .. }| {
                (
                    candidate.is_preemptible(),
                    Reverse(candidate.priority()),
                    candidate.status.submitted_ms,
                )
            });
            for entry in entries {
                entry.is_guaranteed = entry.usage.is_guaranteed(quota, used);
                if entry.is_guaranteed {
                    used = used + entry.usage;
                }
            }
        }

        projects.into_values().flatten().collect()
    }

    /// Returns how many more tasks the quota allows a running workload. Other workloads' spares
    /// (standby processes) count as used, because they may become ranks.
    pub(super) fn task_allowance(&self, workload: &Workload) -> u32 {
        let quota = self.scheduler.quota(workload.project());
        if quota.is_empty() || quota.may_borrow() && workload.is_preemptible() {
            return u32::MAX;
        }

        let other_workloads = self.index.placed().filter(|other| {
            other.project() == workload.project()
                && other.id != workload.id
                && other.holds_resources()
        });
        let spare_usage = other_workloads.filter_map(|other| {
            Some(other.demand_per_task().times(self.gangs.get(&other.id)?.spares.len() as u32))
        });

        let used = self.scheduler.usage().usage_against_quota(workload, quota).unwrap_or_default();
        workload.demand_per_task().count_fitting(quota, spare_usage.fold(used, Add::add))
    }
}
