//! A scheduling cycle: works out what each queued workload can do now, given the workloads ahead of
//! it.
//!
//! A cycle does not modify the leader, so scheduling and `cluster queue` share it and report the
//! same reasons.
//!
//! A *head* is a blocked workload that is first in the queue for its hosts. Workloads behind it may
//! backfill (see `backfill.rs`). A *gang* is a workload's tasks, which are placed together, and
//! each placement is a new *generation*.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use api::ids::{Generation, Name, Rank, TaskId};
use api::queue::WaitCause;
use api::records::Placement;
use api::resources::InstanceSize;
use api::spec::WorkloadSpec;
use api::units::TimeSpan;

use super::Leader;
use super::backfill::{Occupancy, QueueHead};
use super::engine_nodes::spread_nodes;
use super::free_resources::{self, FreeResources, FreeResourcesByWorker, place_gang};
use super::index::Workload;
use super::preempt::{PreemptionRequest, PreemptionVictim};
use super::queue::{ClusterCapacity, QueuedWorkload, TaskFitCache};
use super::replica_groups::build_grouped_gang;
use super::resource_request::ResourceRequest;
use super::shares::{RunningWorkload, describe_quota_wait};
use super::usage::UsageTracker;
use crate::decision::Millis;
use crate::text::format_count;

/// How long a restarting workload may block the queue while its old tasks exit. They are being
/// killed, which normally takes seconds. The limit keeps an unkillable process from stalling the
/// cluster.
const MAX_CLEANUP_BLOCK_MS: u64 = 30_000;
/// How many workloads behind a head are considered for backfill. The queue may hold thousands.
const MAX_BACKFILL_CANDIDATES: usize = 256;
/// Limit on queue heads, each of which waits for a different set of hosts.
const MAX_QUEUE_HEADS: usize = 8;
/// Limit on unsuccessful searches for a workload to preempt. Each search scans all running
/// workloads.
const MAX_FAILED_VICTIM_SEARCHES: usize = 8;
/// How many workloads may be waiting for their preemptions at the same time.
const MAX_CONCURRENT_PREEMPTORS: usize = 64;

/// The next action for a queued workload.
pub(super) enum SchedulingAction {
    /// Start with these placements. The set holds the digests of the workloads being overtaken.
    Start(Vec<Placement>, BTreeSet<u64>),
    Preempt(PreemptionVictim),
    Wait(WaitReason),
    /// Wait because a workload further up the queue is waiting.
    WaitBehindOthers,
}

/// Why a queued workload is not placed.
pub(super) struct WaitReason {
    pub(super) cause: WaitCause,
    pub(super) message: String,
    /// Whether all workloads behind this one must wait too.
    blocks_queue: bool,
    /// Whether the message is stored in the workload's status as well as logged.
    pub(super) is_recorded: bool,
    /// Whether tasks from the workload's previous generation remain.
    pub(super) has_leftover_tasks: bool,
}

impl WaitReason {
    /// Creates a reason for a wait that should be over soon.
    fn transient(message: String) -> Self {
        Self { cause: WaitCause::Soon, is_recorded: false, ..Self::for_slots(message) }
    }

    fn for_slots(message: String) -> Self {
        let cause = WaitCause::Capacity;
        Self { cause, message, blocks_queue: true, is_recorded: true, has_leftover_tasks: false }
    }
}

pub(super) struct SchedulingCycle<'a> {
    leader: &'a Leader,
    /// `None` if there are no quotas and no workload can preempt another.
    usage: Option<&'a UsageTracker>,
    resource_holders: OnceCell<Vec<RunningWorkload<'a>>>,
    /// The resources currently free on each worker.
    pub(super) free_now: FreeResourcesByWorker,
    fit_cache: TaskFitCache,
    /// The resources that will be free once stopping workloads have exited, minus reservations.
    free_soon: OnceCell<FreeResourcesByWorker>,
    has_reservations: bool,
    pub(super) heads: Vec<QueueHead<'a>>,
    /// The workload that must not be overtaken, if any.
    queue_blocker: Option<&'a Workload>,
    /// How many ranks each elastic job must release.
    pub(super) ranks_to_release: BTreeMap<Name, u32>,
    backfill_candidate_count: usize,
    failed_search_count: usize,
    pub(super) capacity: ClusterCapacity,
}

impl<'a> SchedulingCycle<'a> {
    pub(super) fn new(leader: &'a Leader, usage: Option<&'a UsageTracker>) -> Self {
        let (
            free_soon,
            has_reservations,
            heads,
            queue_blocker,
            ranks_to_release,
            backfill_candidate_count,
            failed_search_count,
        ) = Default::default();
        Self {
            leader,
            usage,
            resource_holders: OnceCell::new(),
            free_now: leader.free_resources(),
            fit_cache: TaskFitCache::default(),
            free_soon,
            has_reservations,
            heads,
            queue_blocker,
            ranks_to_release,
            backfill_candidate_count,
            failed_search_count,
            capacity: ClusterCapacity::default(),
        }
    }

    /// Returns the workload that `workload` is waiting behind.
    pub(super) fn blocking_workload(&self, workload: &Workload) -> Option<&'a Workload> {
        let request = workload.resource_request();
        let competing_head =
            self.heads.iter().find(|head| head.competes_with(&self.free_now, request));
        competing_head
            .map(|head| head.workload)
            .or(self.queue_blocker)
            .or(Some(self.heads.first()?.workload))
    }

    /// Decides the action for the next eligible queue entry.
    pub(super) fn next_action(
        &mut self,
        entry: &QueuedWorkload<'a>,
        now: Millis,
    ) -> SchedulingAction {
        // Endpoint slots and regular slots have separate queues.
        let is_in_same_queue = |queue_blocker: &Workload| {
            self.leader.takes_endpoint_slots(queue_blocker)
                == self.leader.takes_endpoint_slots(entry.workload)
        };
        if self.queue_blocker.is_some_and(is_in_same_queue)
            || self.backfill_candidate_count >= MAX_BACKFILL_CANDIDATES
        {
            return SchedulingAction::WaitBehindOthers;
        }

        let is_behind = !self.heads.is_empty() || self.queue_blocker.is_some();
        self.backfill_candidate_count += usize::from(is_behind);
        match self.try_to_start(entry, now) {
            SchedulingAction::Wait(wait_reason) if wait_reason.blocks_queue && is_behind => {
                SchedulingAction::WaitBehindOthers
            }
            SchedulingAction::Wait(wait_reason) if wait_reason.blocks_queue => {
                self.queue_blocker = Some(entry.workload);
                SchedulingAction::Wait(wait_reason)
            }
            action => action,
        }
    }

    fn free_soon(&self) -> &FreeResourcesByWorker {
        self.free_soon.get_or_init(|| self.leader.projected_free_resources())
    }

    /// Returns how many tasks may be placed on a worker. If `occupancy` is `None`, queue heads are
    /// ignored.
    fn max_tasks_on_worker(
        &self,
        worker: &Name,
        resources: &FreeResources,
        request: &ResourceRequest,
        occupancy: Option<Occupancy>,
    ) -> u32 {
        let heads = self.heads.iter().filter_map(|head| Some((head, occupancy?)));
        heads.fold(resources.task_capacity(request), |limit, (head, occupancy)| match limit {
            0 => 0,
            _ => limit.min(head.backfill_limit(self.leader, worker, resources, request, occupancy)),
        })
    }

    /// Returns how many tasks may be placed on each worker right now, omitting full workers.
    fn max_tasks_by_worker(
        &self,
        request: &ResourceRequest,
        occupancy: Option<Occupancy>,
    ) -> BTreeMap<Name, u32> {
        let unreserved_tasks = |name: &Name| match self.has_reservations {
            true => {
                self.free_soon().get(name).map_or(0, |resources| resources.task_capacity(request))
            }
            false => u32::MAX,
        };
        let task_limits = self.free_now.iter().map(|(worker, resources)| {
            (
                worker,
                self.max_tasks_on_worker(worker, resources, request, occupancy)
                    .min(unreserved_tasks(worker)),
            )
        });
        task_limits
            .filter(|(_, tasks)| *tasks > 0)
            .map(|(name, tasks)| (name.clone(), tasks))
            .collect()
    }

    fn try_to_start(&mut self, entry: &QueuedWorkload<'a>, now: Millis) -> SchedulingAction {
        let leader = self.leader;
        let workload = entry.workload;
        let request = workload.resource_request();
        let min_tasks = workload.task_count_range().0;
        let available_tasks = self.fit_cache.count_fitting_tasks(request, self.free_now.values());
        let is_first_for_hosts =
            !self.heads.iter().any(|head| head.competes_with(&self.free_now, request));
        let outranks_running_work =
            |usage: &UsageTracker| usage.has_priority_below(workload.priority());
        let may_preempt = is_first_for_hosts
            || entry.is_guaranteed()
            || self.usage.is_some_and(outranks_running_work);

        // Backfilling would give the workload fewer of its preferred GPUs than waiting for its
        // turn.
        let prefers_more_gpus =
            || workload.preferred_instance_size().is_some_and(|size| size.gpus > request.gpus);
        if !is_first_for_hosts
            && (available_tasks < min_tasks && !may_preempt || prefers_more_gpus())
        {
            return SchedulingAction::WaitBehindOthers;
        }

        if let Some(wait_reason) = leader.not_ready_reason(workload, now) {
            return SchedulingAction::Wait(wait_reason);
        }

        // A workload within its guaranteed quota may start ahead of the head, but must yield to it
        // later.
        let may_bypass_heads = entry.is_guaranteed() && workload.is_preemptible();
        let is_backfill_enabled = leader.scheduler.has_quotas();
        let occupancy =
            if is_backfill_enabled { workload.occupancy(now) } else { Occupancy::Indefinite };
        let occupancy = (!is_first_for_hosts && !may_bypass_heads).then_some(occupancy);
        let quota = leader.scheduler.quota(workload.project());
        let quota_limit =
            self.usage.map_or(u32::MAX, |usage| usage.task_allowance(workload, quota));
        if available_tasks.min(quota_limit) >= min_tasks
            && let Some(action) = self.try_place(entry, request.clone(), occupancy, quota_limit)
        {
            return action;
        }

        if let Some(wait_reason) = self.unschedulable_reason(workload, now) {
            return SchedulingAction::Wait(wait_reason);
        }

        // From here on, do not count resources that are only free until a head's reserved start.
        // Otherwise others could be preempted for this workload, which would then be preempted for
        // the head.
        let occupancy = occupancy.map(|_| Occupancy::Indefinite);
        if self.usage.is_some()
            && quota_limit >= min_tasks
            && self.try_reserve(request, min_tasks, occupancy)
        {
            let message = "waiting for other workloads to save their state and exit".to_owned();
            let wait_reason = WaitReason {
                is_recorded: true,
                blocks_queue: false,
                ..WaitReason::transient(message)
            };
            return SchedulingAction::Wait(wait_reason);
        }

        let describe_shortage = || {
            let total = leader.task_capacity_if_empty(request);
            let worker_count = format_count(self.free_now.len(), "worker");
            let reserved_note = if self.has_reservations && available_tasks >= min_tasks {
                ", but reserved for other workloads"
            } else {
                ""
            };
            let failed_setup = workload.describe_failed_setup();
            let capability_note = leader.describe_missing_capability(workload);
            format!(
                "{}, {available_tasks} of {total} free on {worker_count}{reserved_note}\
                 {capability_note}{failed_setup}",
                leader.describe_requirements(workload)
            )
        };
        let build_wait_reason = || match quota_limit < min_tasks {
            true => WaitReason {
                cause: WaitCause::Quota,
                ..WaitReason::for_slots(describe_quota_wait(workload, quota))
            },
            false => WaitReason::for_slots(describe_shortage()),
        };

        // Try to shrink elastic jobs before preempting anything.
        let preemption =
            PreemptionRequest { workload, is_guaranteed: entry.is_guaranteed(), quota };
        let missing_tasks = min_tasks.saturating_sub(available_tasks.min(quota_limit));
        let resource_holders =
            || self.resource_holders.get_or_init(|| leader.running_workloads()).as_slice();
        let reclaim_ranks = || {
            leader.plan_rank_reclaim(
                preemption,
                resource_holders,
                missing_tasks,
                quota_limit < min_tasks,
            )
        };
        if let Some(ranks_to_release) =
            (is_first_for_hosts && missing_tasks > 0).then(reclaim_ranks).flatten()
        {
            let wait_reason = build_wait_reason();
            self.ranks_to_release = ranks_to_release;
            return SchedulingAction::Wait(wait_reason);
        }

        let preemptors = leader.scheduler.reservations();
        let can_preempt_now =
            preemptors.len() < MAX_CONCURRENT_PREEMPTORS || preemptors.contains(&workload.id);
        let should_search = self.usage.is_some()
            && may_preempt
            && self.failed_search_count < MAX_FAILED_VICTIM_SEARCHES;
        let count_fitting = |name: &Name, resources: &FreeResources| {
            self.max_tasks_on_worker(name, resources, request, occupancy)
        };
        if should_search
            && preemption.may_preempt_any(leader.scheduler.usage())
            && let Some(victim) = preemption.find_victim(
                leader.scheduler.usage(),
                resource_holders(),
                self.free_soon(),
                &count_fitting,
            )
        {
            if can_preempt_now {
                return SchedulingAction::Preempt(victim);
            }
            // This workload may preempt once the earlier preemptors have started.
            return SchedulingAction::Wait(WaitReason::transient(
                "waiting for other preemptions to finish".into(),
            ));
        }

        let is_head =
            is_first_for_hosts && quota_limit >= min_tasks && self.heads.len() < MAX_QUEUE_HEADS;
        // Without backfill, a workload that could use every worker blocks the whole queue.
        let blocks_queue = !is_backfill_enabled
            && request.hosts.matches_any_host()
            && request.excluded_workers.is_empty()
            && !leader.has_dedicated_workers()
            && leader.workers.values().filter(|it| !it.is_lost).all(|it| {
                it.feature_level >= request.min_worker_level && leader.has_capabilities(it, request)
            });
        let wait_reason = (is_head || quota_limit < min_tasks)
            .then(|| WaitReason { blocks_queue, ..build_wait_reason() });
        self.failed_search_count += usize::from(should_search);
        self.heads.extend(is_head.then(|| QueueHead::new(workload)));
        wait_reason.map_or(SchedulingAction::WaitBehindOthers, SchedulingAction::Wait)
    }

    /// Places a workload on currently free resources, with at most `quota_limit` tasks.
    fn try_place(
        &self,
        entry: &QueuedWorkload<'a>,
        mut request: ResourceRequest,
        occupancy: Option<Occupancy>,
        quota_limit: u32,
    ) -> Option<SchedulingAction> {
        let workload = entry.workload;
        let task_limits = self.max_tasks_by_worker(&request, occupancy);
        let (min_tasks, max_tasks) = workload.task_count_range();
        // Place only an endpoint's minimum now. Its remaining replicas are added one at a time,
        // each on the worker with the fewest replicas.
        let max_tasks =
            if matches!(workload.spec, WorkloadSpec::Replicas(_)) { min_tasks } else { max_tasks };
        let tasks = max_tasks.min(quota_limit).min(task_limits.values().sum()).max(min_tasks);
        let tasks = workload.largest_size_up_to(tasks);
        let mut gang = place_gang(&task_limits, tasks)?;

        if workload.program().is_some_and(|program| program.engine.is_some()) {
            // One node can use all cores of its host, so more hosts help more than more nodes.
            gang = place_gang(&spread_nodes(&task_limits, tasks), tasks)?;
        } else if workload.group_size() > 1 {
            gang = build_grouped_gang(&[], &task_limits, gang.len(), workload.group_size());
        } else if let Some(warm_gang) =
            self.leader.place_on_warm_workers(workload, &task_limits, tasks)
        {
            gang = warm_gang;
        }

        if let Some(size) = workload.preferred_instance_size() {
            let quota = self.leader.scheduler.quota(workload.project());
            let gpus = self.usage.map_or(u32::MAX, |it| it.gpus_allowed(workload, quota, tasks));
            let size = InstanceSize { gpus: size.gpus.min(gpus), ..size };
            let task_limits_for =
                |request: &ResourceRequest| self.max_tasks_by_worker(request, occupancy);
            if let Some((placements, gpus)) = free_resources::place_closest_to_instance_type(
                &self.free_now,
                &task_limits_for,
                &request,
                &size,
                tasks,
            ) {
                gang = placements;
                request.gpus = gpus;
            }
        }

        let gang_workers =
            gang.iter().filter_map(|placement| self.free_now.get_key_value(&placement.worker));
        let mut gang_resources: FreeResourcesByWorker =
            gang_workers.map(|(name, resources)| (name.clone(), resources.clone())).collect();
        free_resources::assign_gpus(&mut gang_resources, &mut gang, &request);

        let heads = self.heads.iter().filter(|head| head.competes_with(&gang_resources, &request));
        let overtaken = heads.map(|head| head.workload).chain(entry.queued_behind);
        let must_yield = workload.is_preemptible() && self.leader.scheduler.has_quotas();
        Some(SchedulingAction::Start(
            gang,
            overtaken.filter(|_| must_yield).map(Workload::digest).collect(),
        ))
    }

    /// Reserves resources for a workload if it will fit once stopping workloads have exited.
    /// Returns whether it did.
    fn try_reserve(
        &mut self,
        request: &ResourceRequest,
        min_tasks: u32,
        occupancy: Option<Occupancy>,
    ) -> bool {
        if self.free_soon.get().is_none() && !self.leader.may_have_free_slot_soon() {
            return false;
        }

        let all_limits = self.free_soon().iter().map(|(worker, resources)| {
            (worker, self.max_tasks_on_worker(worker, resources, request, occupancy))
        });
        let task_limits =
            all_limits.filter(|(_, tasks)| *tasks > 0).map(|(name, tasks)| (name.clone(), tasks));
        let gang = place_gang(&task_limits.collect(), min_tasks);
        let (Some(mut gang), Some(free_soon)) = (gang, self.free_soon.get_mut()) else {
            return false;
        };

        free_resources::assign_gpus(free_soon, &mut gang, request);
        self.has_reservations = true;
        true
    }
}

impl Leader {
    /// Returns a description such as "needs 2 slots with 1 GPU".
    pub(super) fn describe_requirements(&self, workload: &Workload) -> String {
        let min_tasks = workload.task_count_range().0;
        let slots = self.describe_slots(workload, min_tasks);
        match &workload.spec {
            WorkloadSpec::Command(spec) if min_tasks > spec.ranks.min() => {
                format!("needs {slots} to keep its global batch")
            }
            _ => format!("needs {slots}"),
        }
    }

    /// Returns why a workload cannot start yet, regardless of free resources.
    pub(super) fn not_ready_reason(&self, workload: &Workload, now: Millis) -> Option<WaitReason> {
        // A worker that was declared lost may reconnect with a task from an abandoned generation.
        // Such a task is already being killed.
        let first_task_id =
            TaskId { workload: workload.id.clone(), generation: Generation(0), rank: Rank(0) };
        let leftover_message = self.workers.iter().find_map(|(worker, state)| {
            let (task, _) = state.tasks.range(&first_task_id..).next()?;
            let message = || format!("waiting for rank {} on `{worker}` to exit", task.rank.0);
            (task.workload == workload.id).then(message)
        });

        if !workload.gang().is_empty() || leftover_message.is_some() {
            let gang = self.gangs.get(&workload.id);
            let is_searching_checkpoints =
                gang.is_some_and(|gang| gang.checkpoint_search_started_at.is_some());
            let cleanup_started_at =
                gang.and_then(|gang| gang.awaiting_cleanup_since).unwrap_or(now);
            let message = leftover_message.unwrap_or_else(|| match is_searching_checkpoints {
                true => "searching the store for unrecorded checkpoints".into(),
                false => "waiting for its last tasks to exit".into(),
            });

            // A preempted workload must not block the queue to hold on to its resources.
            let blocks_queue = now.since(cleanup_started_at) < MAX_CLEANUP_BLOCK_MS
                && workload.status.preemption_reason.is_none();
            return Some(WaitReason {
                blocks_queue,
                has_leftover_tasks: true,
                ..WaitReason::transient(message)
            });
        }

        let backoff = TimeSpan::millis(workload.active_backoff_ms(now)?);
        let message = format!("it starts again {backoff} after its last failure");
        Some(WaitReason { blocks_queue: false, ..WaitReason::transient(message) })
    }
}

impl SchedulingCycle<'_> {
    /// Returns a wait reason if the workload would not fit even after others finish, or is waiting
    /// for a host check.
    pub(super) fn unschedulable_reason(
        &mut self,
        workload: &Workload,
        now: Millis,
    ) -> Option<WaitReason> {
        let leader = self.leader;
        let host_check_wait =
            leader.workers.find_health_blocked_worker().map(|(worker, failure)| match failure {
                None => WaitReason::transient(format!(
                    "waiting for the check of the host of `{worker}`"
                )),
                Some(reason) => {
                    WaitReason::for_slots(format!("waiting for slots: `{worker}` {reason}"))
                }
            });

        if self.free_now.is_empty() {
            let message = "no worker is attached".to_owned();
            let no_workers = WaitReason {
                is_recorded: leader.workers.is_past_grace(now),
                ..WaitReason::for_slots(message)
            };
            return Some(host_check_wait.unwrap_or(no_workers));
        }

        if self.capacity.could_run(leader, workload) {
            return host_check_wait.filter(|wait_reason| wait_reason.cause == WaitCause::Soon);
        }

        let request = workload.resource_request();
        let min_tasks = workload.task_count_range().0;
        let lacks_capability = !leader.describe_missing_capability(workload).is_empty();
        let reason = match leader.task_capacity_if_empty(request) {
            // The restriction's note gives the remedy.
            0 if lacks_capability => "but no worker can run it".into(),
            total if lacks_capability && min_tasks > total => {
                format!("but the workers that can run it have only {total}")
            }
            0 if !request.hosts.matches_any_host() => {
                "but the cluster has none: check `cluster workers`, or add workers".into()
            }
            total if min_tasks > total => format!("but the cluster has only {total}: add workers"),
            total if leader.takes_endpoint_slots(workload) => format!(
                "but endpoints and notebooks use {} of the cluster's {total}, and the other slots \
                 are reserved for jobs: stop one, or start `cluster up` with more --workers or \
                 with --slots",
                total - leader.task_capacity_excluding_endpoints(request)
            ),
            total => format!(
                "but endpoints use {} of the cluster's {total}: stop an endpoint or add workers",
                total - leader.task_capacity_excluding_endpoints(request)
            ),
        };

        let requirements = leader.describe_requirements(workload);
        let restriction_note = leader.describe_worker_restriction(workload);
        let failed_setup = workload.describe_failed_setup();
        let message = format!(
            "{requirements}, {reason}{restriction_note}{failed_setup}; other \
             workloads may run first"
        );
        // Right after an election, workers may still be reconnecting, so the cluster looks smaller
        // than it is.
        let blocks_queue = !leader.workers.is_past_grace(now);
        Some(WaitReason {
            blocks_queue,
            ..host_check_wait.unwrap_or_else(|| WaitReason::for_slots(message))
        })
    }
}
