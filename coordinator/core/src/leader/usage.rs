//! Tracks the resource usage of running workloads, by project and by worker.
//!
//! The leader updates these totals whenever it writes a workload, so that placement need not scan
//! all running workloads. Workloads that are about to finish are not counted.

use std::collections::BTreeMap;

use api::ids::Name;
use api::queue::Quota;
use api::resources::GrantedResources;

use super::free_resources::{self, FreeResources};
use super::index::Workload;
use super::shares::ResourceAmount;

/// The key by which a project's usage is grouped. The quota treats all workloads in a class alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PriorityClass {
    priority: i32,
    pub(super) is_preemptible: bool,
}

#[derive(Debug, Default, PartialEq)]
struct ClassUsage {
    workload_count: u32,
    current_usage: ResourceAmount,
    /// The usage if elastic jobs shrank to their minimum size.
    min_usage: ResourceAmount,
}

/// A workload that started while another was ahead of it in the queue.
#[derive(Debug, PartialEq)]
struct Overtaker {
    project: String,
    class: PriorityClass,
    current_usage: ResourceAmount,
    min_usage: ResourceAmount,
}

/// A task's workload id, its granted resources, and whether it is small enough for one of the slots
/// that a worker sets aside for endpoints.
type TaskAllocation = (Name, GrantedResources, bool);

#[derive(Debug, Default, PartialEq)]
pub(super) struct UsageTracker {
    projects: BTreeMap<String, BTreeMap<PriorityClass, ClassUsage>>,
    /// Each list is sorted by workload id, so that every leader gets the same floating-point
    /// rounding.
    workers: BTreeMap<Name, Vec<TaskAllocation>>,
    /// Keyed by the hash that identifies the overtaken workload (`Workload::digest`), then by the
    /// overtaker's id.
    overtakers: BTreeMap<u64, BTreeMap<Name, Overtaker>>,
}

impl Workload {
    /// Returns whether the workload counts towards usage.
    pub(super) fn holds_resources(&self) -> bool {
        self.is_placed() && !self.is_finishing()
    }

    fn priority_class(&self) -> PriorityClass {
        PriorityClass { priority: self.priority(), is_preemptible: self.is_preemptible() }
    }

    fn min_usage(&self) -> ResourceAmount {
        if self.is_process_group() { self.min_demand() } else { self.resource_usage() }
    }
}

/// Applies `change` to an entry, and removes the entry if `change` returns true.
fn update_or_remove<K: Ord, V: Default>(
    map: &mut BTreeMap<K, V>,
    key: K,
    change: impl Fn(&mut V) -> bool,
) {
    let mut value = map.remove(&key).unwrap_or_default();
    if !change(&mut value) {
        map.insert(key, value);
    }
}

impl UsageTracker {
    pub(super) fn new<'a>(workloads: impl Iterator<Item = &'a Workload>) -> Self {
        let mut usage = Self::default();
        workloads.for_each(|workload| usage.replace(None, workload));
        usage
    }

    /// Updates the totals for a new version of a workload. `previous` is the version that was last
    /// counted.
    pub(super) fn replace(&mut self, previous: Option<&Workload>, workload: &Workload) {
        if let Some(previous) = previous.filter(|it| it.holds_resources()) {
            self.remove(previous);
        }
        if workload.holds_resources() {
            self.add(workload);
        }
    }

    fn add(&mut self, workload: &Workload) {
        let classes = self.projects.entry(workload.project().to_owned()).or_default();
        let total = classes.entry(workload.priority_class()).or_default();
        let current_usage = workload.resource_usage();
        let min_usage = workload.min_usage();
        total.workload_count += 1;
        (total.current_usage, total.min_usage) =
            (total.current_usage + current_usage, total.min_usage + min_usage);

        let id = &workload.id;
        let request = workload.resource_request();
        for placement in workload.active_placements() {
            let allocations = self.workers.entry(placement.worker.clone()).or_default();
            let index = allocations.partition_point(|(other_id, ..)| other_id <= id);
            allocations.insert(
                index,
                (
                    id.clone(),
                    free_resources::granted_resources(request, placement),
                    request.prefers_endpoint_slot,
                ),
            );
        }

        for digest in &workload.status.overtaken_workloads {
            let project = workload.project().to_owned();
            let class = workload.priority_class();
            let overtakers = self.overtakers.entry(*digest).or_default();
            overtakers.insert(id.clone(), Overtaker { project, class, current_usage, min_usage });
        }
    }

    fn remove(&mut self, workload: &Workload) {
        update_or_remove(&mut self.projects, workload.project().to_owned(), |classes| {
            update_or_remove(classes, workload.priority_class(), |total| {
                total.workload_count = total.workload_count.saturating_sub(1);
                total.current_usage = total.current_usage - workload.resource_usage();
                total.min_usage = total.min_usage - workload.min_usage();
                total.workload_count == 0
            });
            classes.is_empty()
        });

        for placement in workload.active_placements() {
            update_or_remove(&mut self.workers, placement.worker.clone(), |allocations| {
                allocations.retain(|(other_id, ..)| *other_id != workload.id);
                allocations.is_empty()
            });
        }

        for digest in &workload.status.overtaken_workloads {
            update_or_remove(&mut self.overtakers, *digest, |overtakers| {
                overtakers.remove(&workload.id);
                overtakers.is_empty()
            });
        }
    }

    /// Subtracts the allocations of the worker's tasks from `resources`.
    pub(super) fn subtract_allocations(&self, worker: &Name, resources: &mut FreeResources) {
        for (_, grant, prefers_endpoint_slot) in self.workers.get(worker).into_iter().flatten() {
            resources.allocate(grant, *prefers_endpoint_slot);
        }
    }

    pub(super) fn task_count_on(&self, worker: &Name) -> usize {
        self.workers.get(worker).map_or(0, Vec::len)
    }

    /// Returns the projects that have running workloads.
    pub(super) fn projects(&self) -> impl Iterator<Item = &str> {
        self.projects.keys().map(String::as_str)
    }

    fn classes(&self, project: &str) -> impl Iterator<Item = (&PriorityClass, &ClassUsage)> {
        self.projects.get(project).into_iter().flatten()
    }

    /// Returns the number of running workloads in a project.
    pub(super) fn running_count(&self, project: &str) -> u32 {
        self.classes(project).map(|(_, total)| total.workload_count).sum()
    }

    /// Returns whether any running workload has a priority below `priority`.
    pub(super) fn has_priority_below(&self, priority: i32) -> bool {
        let mut lowest_classes = self.projects.values().filter_map(|classes| classes.keys().next());
        lowest_classes.any(|class| class.priority < priority)
    }

    /// Returns whether any running workload started while `workload` was ahead of it in the queue.
    pub(super) fn is_overtaken(&self, workload: &Workload) -> bool {
        self.overtakers.contains_key(&workload.digest())
    }

    /// Returns the project's total usage in the classes that `includes_class` selects.
    pub(super) fn project_usage(
        &self,
        project: &str,
        includes_class: impl Fn(PriorityClass) -> bool,
    ) -> ResourceAmount {
        self.classes(project)
            .filter(|(class, _)| includes_class(**class))
            .map(|(_, it)| it.current_usage)
            .sum()
    }

    /// Returns the resources that `workload` cannot reclaim from other workloads in its project.
    pub(super) fn unreclaimable_usage(&self, workload: &Workload, quota: Quota) -> ResourceAmount {
        let project = workload.project();
        let priority = workload.priority();
        // If the project cannot borrow beyond its quota, count elastic jobs at their minimum size.
        // Otherwise a single elastic job would fill the quota for as long as it runs.
        let assume_min_size = !quota.may_borrow();
        let protected_classes = self.classes(project);
        let protected_classes = protected_classes
            .filter(|(class, _)| !class.is_preemptible || class.priority >= priority);

        // Preemptible workloads of equal priority lose their protection if they overtook `workload`
        // in the queue.
        let overtakers =
            self.overtakers.get(&workload.digest()).into_iter().flat_map(BTreeMap::values);
        let same_class = PriorityClass { priority, is_preemptible: true };
        let preemptible_overtakers =
            overtakers.filter(|it| it.project == project && it.class == same_class);

        protected_classes
            .map(|(_, it)| if assume_min_size { it.min_usage } else { it.current_usage })
            .sum::<ResourceAmount>()
            - preemptible_overtakers
                .map(|it| if assume_min_size { it.min_usage } else { it.current_usage })
                .sum::<ResourceAmount>()
    }

    /// Returns the usage that counts against the quota, or `None` if the workload may borrow beyond
    /// the quota.
    pub(super) fn usage_against_quota(
        &self,
        workload: &Workload,
        quota: Quota,
    ) -> Option<ResourceAmount> {
        // If the project may borrow, only its non-preemptible workloads are bound by the quota.
        let includes_class = |class: PriorityClass| !quota.may_borrow() || !class.is_preemptible;
        includes_class(workload.priority_class())
            .then(|| self.project_usage(workload.project(), includes_class))
    }

    /// Returns how many more tasks the quota allows the workload.
    pub(super) fn task_allowance(&self, workload: &Workload, quota: Quota) -> u32 {
        self.usage_against_quota(workload, quota)
            .map_or(u32::MAX, |used| workload.demand_per_task().count_fitting(quota, used))
    }

    /// Returns the maximum number of GPUs for each of `task_count` new tasks.
    pub(super) fn gpus_allowed(&self, workload: &Workload, quota: Quota, task_count: u32) -> u32 {
        let usage_against_quota = self.usage_against_quota(workload, quota);
        let one_gpu_per_task = ResourceAmount::from_counts(0, task_count);
        usage_against_quota.map_or(u32::MAX, |used| one_gpu_per_task.count_fitting(quota, used))
    }
}
