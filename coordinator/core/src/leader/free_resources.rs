//! Tracks the free slots, CPUs, memory and GPUs of workers, and places gangs (the tasks of a
//! workload) on them.
//!
//! Each task occupies one slot. A worker may also have endpoint slots, which are reserved for small
//! replicas and apps (such as notebooks).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::ids::{Name, Rank, TaskId};
use api::protocol::capabilities::CapabilitySet;
use api::protocol::tenant::{IsolationSupport, WORKER_LABEL};
use api::queue::HostSelector;
use api::records::Placement;
use api::resources::{GrantedResources, HostResources, InstanceSize};

use super::Leader;
use super::index::Workload;
use super::resource_request::ResourceRequest;
use super::workers::Worker;
use crate::text::format_count;

/// The free resources of one worker. Resources that the worker did not report are unlimited.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct FreeResources {
    slots: u32,
    cpus: f64,
    memory: u64,
    /// Free GPU ids, sorted.
    gpus: Vec<u32>,
    total_slots: u32,
    /// Number of small replicas and apps. During a model update they can outnumber the endpoint
    /// slots, and the excess uses regular slots.
    endpoint_slot_tasks: u32,
    host: Arc<HostResources>,
    /// `None` if the worker serves all projects.
    restriction: Option<Arc<IsolationSupport>>,
    /// The newest version of the workload format that the worker's release understands.
    feature_level: u32,
    missing_capabilities: CapabilitySet,
}

pub(super) type FreeResourcesByWorker = BTreeMap<Name, FreeResources>;

/// Computes how many tasks of a particular workload a worker may run.
pub(super) type TaskCapacityFn<'a> = &'a dyn Fn(&Name, &FreeResources) -> u32;

impl FreeResources {
    fn from_host(slots: u32, host: &Arc<HostResources>) -> Self {
        let mut gpus: Vec<u32> = host.gpus.iter().map(|gpu| gpu.id).collect();
        gpus.sort_unstable();
        Self {
            slots,
            cpus: if host.cpus == 0 { f64::INFINITY } else { f64::from(host.cpus) },
            memory: if host.memory.0 == 0 { u64::MAX } else { host.memory.0 },
            gpus,
            total_slots: slots,
            endpoint_slot_tasks: 0,
            host: Arc::clone(host),
            restriction: None,
            feature_level: 0,
            missing_capabilities: CapabilitySet::default(),
        }
    }

    /// Returns whether the two requests would use the same kind of slot on this worker.
    pub(super) fn use_same_slot_kind(
        &self,
        first: &ResourceRequest,
        second: &ResourceRequest,
    ) -> bool {
        self.host.endpoint_slots == 0 || first.prefers_endpoint_slot == second.prefers_endpoint_slot
    }

    /// Returns the resources that would be free if the worker had no tasks.
    pub(super) fn without_tasks(&self) -> Self {
        Self {
            restriction: self.restriction.clone(),
            feature_level: self.feature_level,
            missing_capabilities: self.missing_capabilities,
            ..Self::from_host(self.total_slots, &self.host)
        }
    }

    /// Returns how many tasks with this request fit.
    pub(super) fn task_capacity(&self, request: &ResourceRequest) -> u32 {
        let mut capacity = match request.prefers_endpoint_slot && self.host.endpoint_slots > 0 {
            true => self.host.endpoint_slots.saturating_sub(self.endpoint_slot_tasks),
            false => self.slots,
        };

        let restriction_and_project = self.restriction.as_ref().zip(request.project.as_ref());
        let is_project_excluded =
            restriction_and_project.is_some_and(|(it, project)| !it.serves_project(project));
        if capacity == 0
            || is_project_excluded
            || self.feature_level < request.min_worker_level
            || request.capabilities.intersects(self.missing_capabilities)
            || !request.hosts.allows(&self.host)
        {
            return 0;
        }

        let is_this_worker = |name: &Name| {
            self.host.labels.get(WORKER_LABEL).is_some_and(|label| label == name.as_str())
        };
        if request.excluded_workers.iter().any(is_this_worker) {
            return 0;
        }

        if let Some(cpus) = request.cpus {
            capacity = capacity.min((self.cpus / cpus) as u32);
        }
        if let Some(memory) = request.memory {
            capacity =
                capacity.min(u32::try_from(self.memory / memory.0.max(1)).unwrap_or(u32::MAX));
        }
        match request.gpus {
            0 => capacity,
            gpus => capacity.min(self.matching_gpus(&request.hosts).count() as u32 / gpus),
        }
    }

    /// Returns how many instances of `size` the free CPUs and memory allow. Instances do not
    /// reserve CPUs or memory.
    pub(super) fn instance_capacity(&self, size: &InstanceSize) -> u32 {
        let cpus = Some(f64::from(size.cpus.get()));
        let memory = Some(size.memory_needed());
        self.task_capacity(&ResourceRequest { cpus, memory, ..ResourceRequest::default() })
    }

    /// Returns the free GPUs of the kind that `hosts` requires.
    pub(super) fn matching_gpus(&self, hosts: &HostSelector) -> impl Iterator<Item = u32> {
        self.gpus.iter().copied().filter(move |id| self.gpu_matches(*id, hosts))
    }

    pub(super) fn gpu_matches(&self, id: u32, hosts: &HostSelector) -> bool {
        hosts.gpu_kind.is_none()
            || self.host.gpus.iter().any(|gpu| gpu.id == id && hosts.allows_gpu(gpu))
    }

    /// Returns what remains after reserving resources for `tasks` tasks, including every GPU that
    /// they could use.
    pub(super) fn after_reserving(&self, request: &ResourceRequest, tasks: u32) -> Self {
        let gpus = self.matching_gpus(&request.hosts).filter(|_| request.gpus > 0).collect();
        let grant = GrantedResources { cpus: request.cpus, memory: request.memory, gpus };
        let mut resources = self.clone();
        (0..tasks).for_each(|_| resources.allocate(&grant, request.prefers_endpoint_slot));
        resources
    }

    pub(super) fn allocate(&mut self, grant: &GrantedResources, prefers_endpoint_slot: bool) {
        if !prefers_endpoint_slot || self.endpoint_slot_tasks >= self.host.endpoint_slots {
            self.slots = self.slots.saturating_sub(1);
        }
        self.endpoint_slot_tasks += u32::from(prefers_endpoint_slot);
        self.cpus = (self.cpus - grant.cpus.unwrap_or(0.0)).max(0.0);
        self.memory = self.memory.saturating_sub(grant.memory.map_or(0, |memory| memory.0));
        self.gpus.retain(|id| !grant.gpus.contains(id));
    }

    pub(super) fn release(&mut self, grant: &GrantedResources, prefers_endpoint_slot: bool) {
        self.endpoint_slot_tasks =
            self.endpoint_slot_tasks.saturating_sub(u32::from(prefers_endpoint_slot));
        if !prefers_endpoint_slot || self.endpoint_slot_tasks >= self.host.endpoint_slots {
            self.slots = self.slots.saturating_add(1).min(self.total_slots);
        }

        self.cpus += grant.cpus.unwrap_or(0.0);
        self.memory = self.memory.saturating_add(grant.memory.map_or(0, |memory| memory.0));
        self.gpus.extend(&grant.gpus);
        self.gpus.sort_unstable();
        self.gpus.dedup();
    }
}

/// Returns the resources granted to a task on its worker.
pub(super) fn granted_resources(
    request: &ResourceRequest,
    placement: &Placement,
) -> GrantedResources {
    GrantedResources { cpus: request.cpus, memory: request.memory, gpus: placement.gpus.clone() }
}

/// Describes the requirements of each slot, such as " with 1 GPU".
pub(super) fn describe_request(request: &ResourceRequest) -> String {
    let cpus = request.cpus.map(|cpus| format!("{cpus} CPUs"));
    let memory = request.memory.map(|memory| memory.to_string());
    let gpus = (request.gpus > 0).then(|| format_count(request.gpus as usize, "GPU"));
    let parts: Vec<String> = [cpus, memory, gpus].into_iter().flatten().collect();
    let resources_clause = (!parts.is_empty()).then(|| format!(" with {}", parts.join(" and ")));
    let hosts_clause =
        (!request.hosts.matches_any_host()).then(|| format!(" on hosts with {}", request.hosts));
    resources_clause.into_iter().chain(hosts_clause).collect()
}

/// Returns how many tasks with this request fit on each worker.
pub(super) fn task_capacity_by_worker(
    free_resources: &FreeResourcesByWorker,
    request: &ResourceRequest,
) -> BTreeMap<Name, u32> {
    free_resources
        .iter()
        .map(|(name, resources)| (name.clone(), resources.task_capacity(request)))
        .collect()
}

/// Returns how many tasks fit on all workers combined.
pub(super) fn total_task_capacity(
    free_resources: &FreeResourcesByWorker,
    capacity_of: TaskCapacityFn<'_>,
) -> u32 {
    free_resources
        .iter()
        .map(|(name, resources)| capacity_of(name, resources))
        .fold(0, u32::saturating_add)
}

/// Applies `change` (allocate or release) for each task of `workload`. Takes the previous
/// [`total_task_capacity`] as `total` and returns the updated value.
pub(super) fn adjust_for_workload(
    free_resources: &mut FreeResourcesByWorker,
    workload: &Workload,
    change: fn(&mut FreeResources, &GrantedResources, bool),
    capacity_of: TaskCapacityFn<'_>,
    mut total: u32,
) -> u32 {
    let request = workload.resource_request();
    for placement in workload.active_placements() {
        if let Some(resources) = free_resources.get_mut(&placement.worker) {
            total = total.saturating_sub(capacity_of(&placement.worker, resources));
            change(
                resources,
                &granted_resources(request, placement),
                request.prefers_endpoint_slot,
            );
            total = total.saturating_add(capacity_of(&placement.worker, resources));
        }
    }
    total
}

/// Returns the placements that best match the gang's instance type and the GPU count per process,
/// or `None` if the gang does not fit. `free_slots_for` returns how many processes each worker may
/// run.
///
/// GPUs matter most, then CPUs and memory. All processes get the same number of GPUs, because they
/// could not work together otherwise.
pub(super) fn place_closest_to_instance_type(
    free_resources: &FreeResourcesByWorker,
    free_slots_for: &dyn Fn(&ResourceRequest) -> BTreeMap<Name, u32>,
    request: &ResourceRequest,
    size: &InstanceSize,
    ranks: u32,
) -> Option<(Vec<Placement>, u32)> {
    let max_gpus =
        free_resources.values().map(|resources| resources.gpus.len() as u32).max()?.min(size.gpus);
    (request.gpus..=max_gpus).rev().find_map(|gpus| {
        let free_slots = free_slots_for(&ResourceRequest { gpus, ..request.clone() });
        let full_size_slots = free_slots.iter().map(|(name, slots)| {
            (name.clone(), free_resources[name].instance_capacity(size).min(*slots))
        });
        let gang = place_gang(&full_size_slots.collect(), ranks)
            .or_else(|| place_gang(&free_slots, ranks))?;
        Some((gang, gpus))
    })
}

/// Assigns each new process the lowest-numbered free GPUs on its host.
pub(super) fn assign_gpus(
    free_resources: &mut FreeResourcesByWorker,
    gang: &mut [Placement],
    request: &ResourceRequest,
) {
    // A placement with `started_as` reuses a running process, which keeps its GPUs.
    for placement in gang.iter_mut().filter(|placement| placement.started_as.is_none()) {
        if let Some(resources) = free_resources.get_mut(&placement.worker) {
            placement.gpus =
                resources.matching_gpus(&request.hosts).take(request.gpus as usize).collect();
            resources
                .allocate(&granted_resources(request, placement), request.prefers_endpoint_slot);
        }
    }
}

impl Leader {
    /// Returns a worker's resources, ignoring its tasks.
    pub(super) fn worker_capacity(&self, worker: &Worker) -> FreeResources {
        let restriction = self.project_restriction(worker).cloned().map(Arc::new);
        FreeResources {
            restriction,
            feature_level: worker.feature_level,
            missing_capabilities: self.missing_capabilities(worker),
            ..FreeResources::from_host(worker.slots, &worker.resources)
        }
    }

    /// Returns whether the workload uses endpoint slots regardless of which worker runs it.
    pub(super) fn takes_endpoint_slots(&self, workload: &Workload) -> bool {
        workload.resource_request().prefers_endpoint_slot && self.all_have_endpoint_slots()
    }

    fn all_have_endpoint_slots(&self) -> bool {
        !self.workers.is_empty() && self.workers.values().all(|it| it.resources.endpoint_slots > 0)
    }

    /// Returns a description such as "2 slots with 1 GPU" or "1 endpoint slot".
    pub(super) fn describe_slots(&self, workload: &Workload, tasks: u32) -> String {
        let slot = if self.takes_endpoint_slots(workload) { "endpoint slot" } else { "slot" };
        format_count(tasks as usize, slot) + &describe_request(workload.resource_request())
    }

    /// Returns whether the workload's tasks use this worker's endpoint slots.
    pub(super) fn uses_endpoint_slot_on(&self, worker: &Worker, workload: &Name) -> bool {
        worker.resources.endpoint_slots > 0
            && self
                .index
                .get(workload)
                .is_some_and(|workload| workload.resource_request().prefers_endpoint_slot)
    }

    /// Returns the free resources of every worker that accepts tasks. Both running tasks and tasks
    /// that are placed but not yet started are subtracted.
    pub(super) fn free_resources(&self) -> FreeResourcesByWorker {
        let available_workers = self.workers.iter().filter(|(_, worker)| worker.accepts_tasks());
        let mut free_resources: FreeResourcesByWorker = available_workers
            .map(|(name, worker)| {
                let mut resources = self.worker_capacity(worker);
                for (id, task) in &worker.tasks {
                    resources.allocate(
                        &task.granted_resources,
                        self.uses_endpoint_slot_on(worker, &id.workload),
                    );
                }
                (name.clone(), resources)
            })
            .collect();

        for (workload, placement) in self.unstarted_placements() {
            if let Some(resources) = free_resources.get_mut(&placement.worker) {
                let request = workload.resource_request();
                resources.allocate(
                    &granted_resources(request, placement),
                    request.prefers_endpoint_slot,
                );
            }
        }
        free_resources
    }

    /// Returns the resources that will be free once stopping workloads and spares (standby
    /// processes) have exited.
    pub(super) fn projected_free_resources(&self) -> FreeResourcesByWorker {
        let available_workers = self.workers.iter().filter(|(_, worker)| worker.accepts_tasks());
        let projections = available_workers.map(|(name, worker)| {
            let mut resources = self.worker_capacity(worker);
            self.scheduler.usage().subtract_allocations(name, &mut resources);
            (name.clone(), resources)
        });
        projections.collect()
    }

    /// Returns whether other workloads leave enough resources on the placement's worker for all of
    /// this workload's tasks there.
    pub(super) fn placement_still_fits(&self, workload: &Workload, placement: &Placement) -> bool {
        let Some(worker) = self.workers.get(&placement.worker) else { return false };
        let mut resources = self.worker_capacity(worker);
        let request = workload.resource_request();
        for (id, task) in worker.tasks.iter().filter(|(id, _)| id.workload != workload.id) {
            resources.allocate(
                &task.granted_resources,
                self.uses_endpoint_slot_on(worker, &id.workload),
            );
        }

        let local_placements =
            workload.active_placements().filter(|it| it.worker == placement.worker);
        resources.task_capacity(request) as usize >= local_placements.count()
            && placement.gpus.iter().all(|gpu| resources.gpus.contains(gpu))
    }

    /// Checks cheaply whether [`Self::projected_free_resources`] could contain a free slot.
    pub(super) fn may_have_free_slot_soon(&self) -> bool {
        self.workers.iter().any(|(name, worker)| {
            worker.resources.endpoint_slots > 0
                || self.scheduler.usage().task_count_on(name) < worker.slots as usize
        })
    }

    /// Returns how many tasks with this request would fit if all workers were empty.
    pub(super) fn task_capacity_if_empty(&self, request: &ResourceRequest) -> u32 {
        self.expected_workers()
            .map(|worker| self.worker_capacity(worker).task_capacity(request))
            .sum()
    }

    /// Returns how many tasks with this request fit in [`Self::resources_excluding_endpoints`].
    pub(super) fn task_capacity_excluding_endpoints(&self, request: &ResourceRequest) -> u32 {
        self.resources_excluding_endpoints().map(|resources| resources.task_capacity(request)).sum()
    }

    /// Returns each worker's resources minus those of endpoints, which never finish on their own,
    /// and of apps in endpoint slots.
    pub(super) fn resources_excluding_endpoints(&self) -> impl Iterator<Item = FreeResources> {
        self.worker_resources_excluding_endpoints(self.expected_workers())
    }

    /// Returns the resources that endpoints and apps leave free on each of `workers`.
    pub(super) fn worker_resources_excluding_endpoints<'a>(
        &'a self,
        workers: impl Iterator<Item = &'a Worker>,
    ) -> impl Iterator<Item = FreeResources> {
        let has_endpoint_slots = self.all_have_endpoint_slots();
        let is_long_lived = move |task: &TaskId| {
            self.index.is_endpoint(&task.workload)
                || has_endpoint_slots
                    && self
                        .index
                        .get(&task.workload)
                        .is_some_and(|it| it.resource_request().prefers_endpoint_slot)
        };

        let free_on_worker = move |worker: &Worker| {
            let mut resources = self.worker_capacity(worker);
            for (id, task) in worker.tasks.iter().filter(|(id, _)| is_long_lived(id)) {
                resources.allocate(
                    &task.granted_resources,
                    self.uses_endpoint_slot_on(worker, &id.workload),
                );
            }
            resources
        };
        workers.map(free_on_worker)
    }

    /// Returns the usable workers, including those that are disconnected or in a health check and
    /// so expected back soon.
    fn expected_workers(&self) -> impl Iterator<Item = &Worker> {
        self.workers.values().filter(|it| !it.is_lost && !it.is_leaving && !it.health.has_failed())
    }
}

/// Returns the lowest number that is not in use.
pub(super) fn lowest_unused(used_numbers: &BTreeSet<u32>) -> u32 {
    (0..).find(|number| !used_numbers.contains(number)).unwrap_or(u32::MAX)
}

/// Places `ranks` on workers with free slots, or returns `None` if they do not all fit.
///
/// Among workers that can hold the whole gang, the one with the fewest free slots is chosen, to
/// limit fragmentation. Otherwise as few workers as possible are used. Ranks are numbered worker by
/// worker in name order, so that the reduction tree sums within a host first.
pub(super) fn place_gang(free_slots: &BTreeMap<Name, u32>, ranks: u32) -> Option<Vec<Placement>> {
    let best_single_worker =
        free_slots.iter().filter(|(_, slots)| **slots >= ranks).min_by_key(|(_, s)| **s);
    let mut allocations: Vec<(&Name, u32)> = Vec::new();
    if let Some((name, _)) = best_single_worker {
        allocations.push((name, ranks));
    } else {
        let mut candidates: Vec<_> = free_slots.iter().filter(|(_, slots)| **slots > 0).collect();
        candidates.sort_by_key(|(_, slots)| std::cmp::Reverse(**slots));
        let mut unplaced_ranks = ranks;
        for (name, slots) in candidates {
            let rank_count = unplaced_ranks.min(*slots);
            allocations.push((name, rank_count));
            unplaced_ranks -= rank_count;
            if unplaced_ranks == 0 {
                break;
            }
        }
        if unplaced_ranks > 0 {
            return None;
        }
    }

    allocations.sort();
    let workers =
        allocations.into_iter().flat_map(|(name, n)| std::iter::repeat_n(name, n as usize));
    let mut gang: Vec<Placement> = Vec::new();
    for (worker, rank) in workers.zip(0..) {
        let previous_on_worker = gang.last().filter(|last| last.worker == *worker);
        let local_rank = previous_on_worker.map_or(0, |last| last.local_rank + 1);
        let rank = Rank(rank);
        let worker = worker.clone();
        gang.push(Placement::new(rank, worker, local_rank));
    }
    Some(gang)
}

#[cfg(test)]
mod tests {
    use api::resources::GpuList;
    use api::units::ByteSize;

    use super::*;

    #[test]
    fn each_task_gets_exclusive_gpus() {
        let host =
            HostResources { cpus: 8, gpus: GpuList::Count(2).gpus(), ..HostResources::default() };
        let name: Name = "w1".parse().expect("a name");
        let mut resources = FreeResources::from_host(8, &host.into());
        let gpu_request = |gpus| ResourceRequest { gpus, ..ResourceRequest::default() };
        assert_eq!(
            (
                resources.task_capacity(&gpu_request(0)),
                resources.task_capacity(&gpu_request(1)),
                resources.task_capacity(&gpu_request(2))
            ),
            (8, 2, 1)
        );

        let placement = Placement::new(Rank(0), name.clone(), 0);
        let mut gang = vec![placement.clone(), placement];
        assign_gpus(&mut BTreeMap::from([(name, resources.clone())]), &mut gang, &gpu_request(1));
        assert_eq!([&gang[0].gpus, &gang[1].gpus], [&[0], &[1]]);

        resources.allocate(&granted_resources(&gpu_request(1), &gang[0]), false);
        assert_eq!((resources.task_capacity(&gpu_request(1)), resources.slots), (1, 7));
    }

    #[test]
    fn small_replicas_use_endpoint_slots_only_if_the_worker_has_them() {
        let small_request =
            ResourceRequest { prefers_endpoint_slot: true, ..ResourceRequest::default() };
        let empty_grant = GrantedResources::default();
        // (regular tasks that fit, small replicas that fit)
        let free_slots = |resources: &FreeResources| {
            (
                resources.task_capacity(&ResourceRequest::default()),
                resources.task_capacity(&small_request),
            )
        };
        let host = HostResources { endpoint_slots: 2, ..HostResources::default() };
        let mut resources = FreeResources::from_host(1, &host.into());
        assert_eq!(free_slots(&resources.after_reserving(&ResourceRequest::default(), 1)), (0, 2));

        // During a model update, the third replica uses a regular slot, so the worker would reject
        // a job.
        for expected in [(1, 1), (1, 0), (0, 0)] {
            resources.allocate(&empty_grant, true);
            assert_eq!(free_slots(&resources), expected);
        }

        for expected in [(1, 0), (1, 1), (1, 2)] {
            resources.release(&empty_grant, true);
            assert_eq!(free_slots(&resources), expected);
        }

        assert_eq!(
            free_slots(
                &FreeResources::from_host(2, &Arc::default()).after_reserving(&small_request, 1)
            ),
            (1, 1)
        );
    }

    #[test]
    fn memory_and_cpus_limit_task_capacity() {
        let host = HostResources { cpus: 4, memory: ByteSize(8 << 30), ..HostResources::default() };
        let resources = FreeResources::from_host(16, &host.into());
        let request = ResourceRequest { cpus: Some(1.5), ..ResourceRequest::default() };
        assert_eq!(resources.task_capacity(&request), 2);

        let memory = Some(ByteSize(3 << 30));
        assert_eq!(
            resources.task_capacity(&ResourceRequest { memory, ..ResourceRequest::default() }),
            2
        );

        // If the resources of a host are unknown, only its slots count.
        assert_eq!(FreeResources::from_host(16, &Arc::default()).task_capacity(&request), 16);
    }

    /// Places a gang and formats the result: "w1:2 w2:1" means two ranks on `w1`, then one on `w2`.
    fn describe_placement(free_slots: &[(&str, u32)], ranks: u32) -> Option<String> {
        let free_slots =
            free_slots.iter().map(|(name, slots)| (name.parse().expect("a name"), *slots));
        let gang = place_gang(&free_slots.collect(), ranks)?;
        assert!(gang.iter().zip(0..).all(|(placement, rank)| placement.rank == Rank(rank)));
        let by_worker = gang.chunk_by(|placement, next| placement.worker == next.worker);
        let parts: Vec<String> = by_worker
            .map(|placements| format!("{}:{}", placements[0].worker, placements.len()))
            .collect();
        Some(parts.join(" "))
    }

    #[test]
    fn gang_is_placed_atomically_on_fewest_workers_and_numbered_by_host() {
        // (free slots per worker, ranks to place, expected placement)
        type Case = (&'static [(&'static str, u32)], u32, Option<&'static str>);
        let cases: [Case; 7] = [
            (&[], 1, None),
            (&[("w1", 1), ("w2", 1)], 3, None),
            (&[("w1", 2), ("w2", 1)], 1, Some("w2:1")),
            (&[("w1", 2), ("w2", 2)], 2, Some("w1:2")),
            (&[("w1", 1), ("w2", 3)], 4, Some("w1:1 w2:3")),
            (&[("w1", 1), ("w2", 1), ("w3", 2)], 3, Some("w1:1 w3:2")),
            (&[("w1", 0), ("w2", 1), ("w3", 1)], 2, Some("w2:1 w3:1")),
        ];

        for (free_slots, ranks, expected) in cases {
            assert_eq!(
                describe_placement(free_slots, ranks).as_deref(),
                expected,
                "{ranks} ranks on {free_slots:?}"
            );
        }
    }
}
