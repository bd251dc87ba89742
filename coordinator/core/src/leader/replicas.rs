//! Scales and updates the replicas of one endpoint variant.
//!
//! The replicas form the workload's gang (its set of processes) but are independent: a replica that
//! exits is replaced on its own, and a replica with an old model retires as soon as a new one
//! accepts requests. `kinds/endpoint/reconcile.rs` decides what happens if the new model fails.
//!
//! An *unconfirmed* replica has an address in the record, but this leader has not heard from its
//! worker, so it may be dead.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use api::ids::{Name, Rank};
use api::ignored::IgnoredSetting;
use api::protocol::events::ModelArtifact;
use api::queue::WaitCause;
use api::records::{
    GenerationFailure, InitialRank, Phase, Placement, ReplicasSpec, SetupAttempts, WaitReason,
};
use api::spec::WorkloadSpec;
use api::spec::command::PING_VARIABLE;

use super::Leader;
use super::engine::accumulate_running_time;
use super::free_resources::{self, FreeResourcesByWorker, lowest_unused};
use super::gang::TaskOutcome;
use super::idle::IDLE_REASON;
use super::index::Workload;
use super::presence::unobserved_exit_cause;
use super::shares::describe_quota_wait;
use super::unconfirmed::describe_unconfirmed;
use super::workers::Worker;
use crate::draft::DecisionBuilder;
use crate::transaction::RecordKey;

/// If a replica fails after it has accepted requests for this long, earlier failures do not count.
const STABLE_UPTIME_MS: u64 = 1_000;

/// The parts of a replica's state that determine the next rollout step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReplicaSummary {
    rank: Rank,
    /// Whether the replica has the model that the endpoint should serve now.
    has_current_model: bool,
    /// Whether the replica accepts requests.
    is_ready: bool,
}

/// One step in scaling or updating an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RolloutStep {
    Nothing,
    /// Start one more replica.
    Start,
    /// Let this replica finish its requests and exit.
    Retire(Rank),
}

/// Returns the next step towards `target_count` replicas of the current model. `summaries` excludes
/// replicas that are leaving. A new replica becomes ready before an old one is retired.
fn next_rollout_step(summaries: &[ReplicaSummary], target_count: usize) -> RolloutStep {
    let outdated_replicas: Vec<&ReplicaSummary> =
        summaries.iter().filter(|replica| !replica.has_current_model).collect();
    let ready_count = summaries.iter().filter(|replica| replica.is_ready).count();
    let up_to_date_count = summaries.len() - outdated_replicas.len();

    if let Some(unready_replica) =
        outdated_replicas.iter().find(|old_replica| !old_replica.is_ready)
    {
        return RolloutStep::Retire(unready_replica.rank);
    }
    if let Some(old_replica) = outdated_replicas.first().filter(|_| ready_count > target_count) {
        return RolloutStep::Retire(old_replica.rank);
    }
    if up_to_date_count > target_count {
        return summaries
            .last()
            .map_or(RolloutStep::Nothing, |last| RolloutStep::Retire(last.rank));
    }

    let max_count = target_count + usize::from(!outdated_replicas.is_empty());
    if up_to_date_count < target_count && summaries.len() < max_count {
        RolloutStep::Start
    } else {
        RolloutStep::Nothing
    }
}

impl Leader {
    /// Replaces the spec of an endpoint that has not terminated.
    pub(super) fn update_replicas_spec(
        &mut self,
        draft: &mut DecisionBuilder,
        endpoint: &Workload,
        spec: ReplicasSpec,
        mut model: Option<ModelArtifact>,
        ignored_settings: Vec<IgnoredSetting>,
    ) -> RecordKey {
        let mut record = self.record_with_current_usage(endpoint);
        record.ignored_settings = ignored_settings;
        let status = &mut record.status;
        let is_same_model = matches!(&endpoint.spec, WorkloadSpec::Replicas(previous_spec) if previous_spec.model == spec.model);
        if !is_same_model {
            status.setup = SetupAttempts::default();
        }

        let serves_new_model = |placement: &Placement| {
            spec.matches_placement(placement) && status.replicas.contains_key(&placement.rank)
        };
        if !is_same_model && status.failures > 0 && status.gang.iter().any(serves_new_model) {
            // This is a rollback to a model that is still being served. Keep the failure count,
            // which older clients use to detect the failed deployment.
            status.reason = format!("rolled back to model `{}`", spec.model);
        } else {
            status.failures = 0;
            if !is_same_model {
                status.reason = format!("switching to model `{}`", spec.model);
            } else if status.phase == Phase::Running {
                status.reason = describe_unconfirmed(endpoint, &status.unconfirmed_replicas)
                    .unwrap_or_else(|| describe_readiness(&status.replicas, &spec));
            }
        }

        if let Some((previous_model, model)) =
            status.model.as_ref().zip(model.as_mut()).filter(|_| is_same_model)
        {
            crate::kinds::image::copy_image_digests(previous_model, model);
        }
        status.model = model;
        record.spec = WorkloadSpec::Replicas(spec);
        self.write_workload(draft, record).key()
    }

    /// Advances a placed endpoint by one step.
    pub(super) fn advance_replicas(
        &mut self,
        draft: &mut DecisionBuilder,
        endpoint: &Workload,
        spec: &ReplicasSpec,
    ) {
        let now = self.now;
        let mut presence = self.locate_tasks(endpoint, now);
        let slowest_placement = self.slowest_starting_rank(endpoint, &presence);
        let Some(gang) = self.gangs.get_mut(&endpoint.id) else { return };

        if !gang.is_placed_by_this_leader() && endpoint.phase() == Phase::Starting {
            // The previous leader's start order may have been lost, which is not a replica failure.
            for placement in &presence.missing {
                gang.mark_leaving(placement.rank, &placement.worker);
            }
        }
        presence.record_exits(gang, &unobserved_exit_cause(), now);

        let all_ready = endpoint.status.replicas.len() == endpoint.gang().len();
        if let Some(placement) = slowest_placement.filter(|_| !all_ready) {
            let timeout_override =
                endpoint.program().and_then(|program| program.environment.get(PING_VARIABLE));
            let extra_seconds = timeout_override
                .and_then(|extra_seconds| extra_seconds.parse::<u64>().ok())
                .unwrap_or(0);
            gang.fail_if_start_timed_out(&placement, now, extra_seconds.saturating_mul(1000));
        }

        let exits: Vec<TaskOutcome> = gang
            .outcomes
            .iter()
            .filter(|replica_exit| replica_exit.exit.is_some())
            .cloned()
            .collect();
        if !exits.is_empty() {
            return self.remove_exited_replicas(draft, endpoint, spec, &exits);
        }

        // Resend stop orders that were lost when a worker's connection closed. A departing worker
        // stops its replicas itself.
        for placement in &presence.present {
            if self.gangs.get(&endpoint.id).is_some_and(|gang| gang.is_leaving(placement.rank))
                && self
                    .workers
                    .task(endpoint, placement)
                    .is_some_and(|task| !task.stop_sent && !task.kill_sent)
                && self.workers.get(&placement.worker).is_some_and(|worker| !worker.is_leaving)
            {
                self.retire_replica(draft, endpoint, placement.rank);
            }
        }

        let ready_address = |placement: &Placement| {
            let task =
                self.workers.task(endpoint, placement).filter(|t| !t.stop_sent && !t.kill_sent)?;
            Some((placement.rank, task.address?))
        };
        let mut ready_addresses: BTreeMap<Rank, SocketAddr> =
            presence.present.iter().filter_map(ready_address).collect();

        // Replicas keep serving while their workers reconnect to a new leader, so keep their
        // addresses. This does not apply to a read-only leader (`should_reconcile` is false), to
        // which workers never connect.
        let unconnected_placements = presence
            .disconnected
            .iter()
            .filter(|it| self.options.should_reconcile && !self.workers.contains(&it.worker));
        ready_addresses.extend(
            unconnected_placements
                .filter_map(|it| endpoint.status.replicas.get_key_value(&it.rank)),
        );

        if let Some(gang) = self.gangs.get_mut(&endpoint.id) {
            gang.ready_since.retain(|rank, _| ready_addresses.contains_key(rank));
            for rank in ready_addresses.keys() {
                gang.ready_since.entry(*rank).or_insert(now);
            }
        }

        let mut unconfirmed = self.unconfirmed_replicas(endpoint);
        unconfirmed.retain(|rank| ready_addresses.contains_key(rank));
        if ready_addresses != endpoint.status.replicas
            || unconfirmed != endpoint.status.unconfirmed_replicas
        {
            return self.update_status(draft, endpoint, |status| {
                if !ready_addresses.is_empty() {
                    status.phase = Phase::Running;
                    status.started_ms.get_or_insert(now.0);
                    status.running_since_ms.get_or_insert(now.0);
                }
                status.reason = describe_unconfirmed(endpoint, &unconfirmed)
                    .unwrap_or_else(|| describe_readiness(&ready_addresses, spec));
                status.unconfirmed_replicas = unconfirmed;
                status.replicas = ready_addresses;
            });
        }

        // Resend start orders that were lost when a worker's connection closed.
        for placement in &presence.unstarted {
            self.start_placed_task(draft, endpoint, placement);
        }

        self.scale_replicas(draft, endpoint, spec);
        self.flush_requests_if_due(draft, endpoint, spec);
    }

    /// Removes exited replicas from the record. An exit that was not requested counts as a failure.
    fn remove_exited_replicas(
        &mut self,
        draft: &mut DecisionBuilder,
        endpoint: &Workload,
        spec: &ReplicasSpec,
        exits: &[TaskOutcome],
    ) {
        let now = self.now;
        let relocation = self.decide_relocation(endpoint);
        let has_failed_setup = self.has_failed_setup(endpoint);
        let Some(gang) = self.gangs.get_mut(&endpoint.id) else { return };

        let is_relocating = |replica_exit: &TaskOutcome| {
            relocation.is_some() && gang.failed_setups.contains_key(&replica_exit.rank)
        };
        let first_failure = exits
            .iter()
            .find(|replica_exit| {
                !gang.is_leaving(replica_exit.rank) && !is_relocating(replica_exit)
            })
            .map(|replica_exit| GenerationFailure {
                generation: endpoint.generation(),
                rank: Some(replica_exit.rank),
                worker: replica_exit.worker.clone(),
                cause: replica_exit.cause(),
                time_ms: replica_exit.observed_at.0,
            });

        let ready_since =
            first_failure.as_ref().and_then(|failure| gang.ready_since.get(&failure.rank?));
        let was_stable = ready_since.is_some_and(|since| now.since(*since) >= STABLE_UPTIME_MS);

        let exited_ranks: BTreeSet<Rank> =
            exits.iter().map(|replica_exit| replica_exit.rank).collect();
        gang.remove_ranks(&exited_ranks);
        let mut remaining_replicas = endpoint.status.replicas.clone();
        remaining_replicas.retain(|rank, _| !exited_ranks.contains(rank));
        let all_exited =
            endpoint.gang().iter().all(|placement| exited_ranks.contains(&placement.rank));

        let description = match &first_failure {
            Some(failure) => endpoint.describe_failure(failure),
            None => format!("the replica on `{}` has stopped", exits[0].worker),
        };
        let is_fatal = first_failure.as_ref().is_some_and(|failure| !failure.cause.is_retryable());
        let (phase, reason) = match (remaining_replicas.is_empty(), &first_failure) {
            (false, None) => (endpoint.phase(), describe_readiness(&remaining_replicas, spec)),
            (false, Some(_)) => {
                (endpoint.phase(), format!("{description}; the other replicas keep running"))
            }
            (true, _) if all_exited && spec.replicas() == 0 => (Phase::Running, IDLE_REASON.into()),
            (true, _) if is_fatal => {
                (Phase::Failed, format!("{description}: retrying would fail the same way"))
            }
            (true, _) if all_exited => (Phase::Queued, format!("{description}; starting again")),
            (true, _) => (endpoint.phase(), description),
        };

        self.update_status(draft, endpoint, |status| {
            status.reason = reason;
            if let Some(relocation) = &relocation {
                relocation.record(status);
                if first_failure.is_none() {
                    status.reason.clone_from(&relocation.reason);
                }
            } else if has_failed_setup {
                status.setup = SetupAttempts::default();
            }
            status.gang.retain(|placement| !exited_ranks.contains(&placement.rank));
            status.replicas = remaining_replicas;
            status.phase = phase;
            if first_failure.is_some() {
                status.failures = if was_stable { 1 } else { status.failures.saturating_add(1) };
                status.first_cause = first_failure;
            }
            if phase != Phase::Running || all_exited {
                accumulate_running_time(status, now);
            }
            status.ended_ms = phase.is_terminal().then_some(now.0);
        });
    }

    /// Moves the endpoint one step towards its target replica count and current model.
    fn scale_replicas(
        &mut self,
        draft: &mut DecisionBuilder,
        endpoint: &Workload,
        spec: &ReplicasSpec,
    ) {
        let Some(gang) = self.gangs.get(&endpoint.id) else { return };
        let is_staying = |placement: &&Placement| !gang.is_leaving(placement.rank);
        let summaries: Vec<ReplicaSummary> = endpoint
            .gang()
            .iter()
            .filter(is_staying)
            .map(|placement| ReplicaSummary {
                rank: placement.rank,
                has_current_model: spec.matches_placement(placement),
                // Never retire a replica in favor of one that this leader has not heard from.
                is_ready: endpoint.status.replicas.contains_key(&placement.rank)
                    && self.workers.task(endpoint, placement).is_some(),
            })
            .collect();

        let all_ready =
            summaries.iter().filter(|replica| replica.is_ready).count() == endpoint.gang().len();
        let old_replica = summaries.iter().find(|replica| !replica.has_current_model);
        let replica_to_replace = old_replica.filter(|_| {
            !gang.has_retired_replica && summaries.iter().any(|replica| replica.has_current_model)
        });

        match next_rollout_step(&summaries, spec.replicas() as usize) {
            // If the project is over its quota, retire an old replica before starting the next new
            // one, so that the update does not change the replica count.
            RolloutStep::Start
                if replica_to_replace.is_some() && self.scheduler.exceeds_quota(endpoint) =>
            {
                if let Some(old_replica) = replica_to_replace.filter(|_| all_ready) {
                    self.retire_replica(draft, endpoint, old_replica.rank);
                }
            }
            RolloutStep::Start if endpoint.active_backoff_ms(self.now).is_none() => {
                // Missing replicas take precedence over queued workloads. The temporary extra
                // replica of an update does not.
                let is_below_target = summaries.len() < spec.replicas() as usize;
                let is_within_quota = !is_below_target || self.task_allowance(endpoint) > 0;
                let chosen_worker =
                    if is_within_quota && (is_below_target || !self.has_waiting_workloads()) {
                        self.choose_replica_worker(endpoint, spec)
                    } else {
                        None
                    };
                match chosen_worker {
                    Some(worker) => self.add_replica(draft, endpoint, spec, worker),
                    // Once queued, the endpoint reports what it lacks, and elastic jobs shrink to
                    // make room.
                    None if endpoint.gang().is_empty() => {
                        self.update_status(draft, endpoint, |status| {
                            status.phase = Phase::Queued;
                            status.reason = "it needs a replica".into();
                        })
                    }
                    None if is_below_target && self.preempt_for_replica(draft, endpoint) => {}
                    None if all_ready
                        && !is_within_quota
                        && summaries.iter().all(|it| it.has_current_model) =>
                    {
                        let reason =
                            describe_quota_wait(endpoint, self.scheduler.quota(endpoint.project()));
                        let reason = format!("a new replica {reason}");
                        if endpoint.status.reason != reason {
                            self.update_status(draft, endpoint, |status| status.reason = reason);
                        }
                    }
                    None if all_ready => self.share_slot(draft, endpoint, spec),
                    None => {}
                }
            }
            // Unconfirmed replicas may be dead, so they cannot take over from a live one.
            RolloutStep::Retire(rank) if is_needed_until_confirmed(endpoint, spec, rank) => {}
            RolloutStep::Retire(rank) => self.retire_replica(draft, endpoint, rank),
            RolloutStep::Nothing | RolloutStep::Start => {}
        }
    }

    /// Lets a new replica share the slot of an outdated replica when no slot is free.
    ///
    /// The outdated replica must exit before another slot is shared, even if replicas are missing.
    /// Otherwise the worker would be left with more replicas than slots.
    fn share_slot(
        &mut self,
        draft: &mut DecisionBuilder,
        endpoint: &Workload,
        spec: &ReplicasSpec,
    ) {
        let (new_replicas, outdated_replicas): (Vec<_>, Vec<_>) =
            endpoint.gang().iter().partition(|placement| spec.matches_placement(placement));
        let worker_of = |placement: &Placement| self.workers.get(&placement.worker);
        let is_oversubscribed = |worker: &Worker| {
            let uses_endpoint_slots = self.uses_endpoint_slot_on(worker, &endpoint.id);
            let slots =
                if uses_endpoint_slots { worker.resources.endpoint_slots } else { worker.slots };
            let competing_tasks = worker.tasks.iter().filter(|(id, task)| {
                !task.stop_sent
                    && self.uses_endpoint_slot_on(worker, &id.workload) == uses_endpoint_slots
            });
            competing_tasks.count() > slots as usize
        };
        let is_sharing_slot = |old_replica: &Placement| {
            worker_of(old_replica).is_some_and(is_oversubscribed)
                && new_replicas.iter().any(|new_replica| new_replica.worker == old_replica.worker)
        };

        let free_resources = self.free_resources();
        let is_worker_suitable = |old_replica: &Placement| {
            !endpoint.resource_request().excluded_workers.contains(&old_replica.worker)
                && select_replica_gpus(&old_replica.worker, &free_resources, endpoint, spec).len()
                    >= spec.gpus.unwrap_or(0) as usize
                && worker_of(old_replica).is_none_or(|worker| {
                    spec.serving.hosts.allows(&worker.resources)
                        && self.worker_can_run(worker, endpoint)
                })
        };

        if let Some(old_replica) =
            outdated_replicas.iter().find(|old_replica| is_sharing_slot(old_replica))
        {
            self.retire_replica(draft, endpoint, old_replica.rank);
        } else if let Some(old_replica) = outdated_replicas.iter().find(|old_replica| {
            worker_of(old_replica).is_some_and(Worker::accepts_tasks)
                && is_worker_suitable(old_replica)
        }) {
            self.add_replica(draft, endpoint, spec, old_replica.worker.clone());
        } else if (outdated_replicas.is_empty() && endpoint.resource_request().gpus > 0)
            || !outdated_replicas.iter().all(|old_replica| is_worker_suitable(old_replica))
        {
            let reason = format!(
                "a new replica is waiting for a free slot{}{}",
                free_resources::describe_request(endpoint.resource_request()),
                self.describe_missing_capability(endpoint)
            );
            if endpoint.status.reason != reason {
                let wait = WaitReason { cause: WaitCause::Capacity, reason };
                self.update_status(draft, endpoint, |status| status.wait_for(wait));
            }
        }
    }

    /// Chooses a worker with a free slot for a new replica. Prefers the worker that offers most of
    /// the desired GPUs, then the fewest replicas of this endpoint on its host, then the fewest on
    /// the worker itself.
    fn choose_replica_worker(&self, endpoint: &Workload, spec: &ReplicasSpec) -> Option<Name> {
        let free_resources = self.free_resources();
        let free_slots =
            free_resources::task_capacity_by_worker(&free_resources, endpoint.resource_request());
        let candidates = free_slots.iter().filter(|(_, slots)| **slots > 0);
        let best = candidates.min_by_key(|&(name, slots)| {
            let replicas_on_worker =
                endpoint.gang().iter().filter(|placement| placement.worker == *name).count();
            let is_too_small = endpoint.preferred_instance_size().is_some_and(|size| {
                free_resources[name].instance_capacity(&size) as usize <= replicas_on_worker
            });
            let host = |worker: &Name| self.workers.get(worker).map(|worker| &worker.host);
            let replicas_on_host =
                endpoint.gang().iter().filter(|it| host(&it.worker) == host(name)).count();
            let gpus = select_replica_gpus(name, &free_resources, endpoint, spec).len();
            (Reverse(gpus), is_too_small, replicas_on_host, replicas_on_worker, Reverse(*slots))
        });
        best.map(|(name, _)| name.clone())
    }

    fn add_replica(
        &mut self,
        draft: &mut DecisionBuilder,
        endpoint: &Workload,
        spec: &ReplicasSpec,
        worker: Name,
    ) {
        let previous_generation = endpoint.generation();
        let generation = endpoint.generation().next();
        let ranks: BTreeSet<u32> =
            endpoint.gang().iter().map(|placement| placement.rank.0).collect();
        let mut placement = Placement::new(Rank(lowest_unused(&ranks)), worker, 0);
        spec.apply_to_placement(&mut placement);
        placement.gpus =
            select_replica_gpus(&placement.worker, &self.free_resources(), endpoint, spec);

        if endpoint.gang().iter().all(|other| spec.matches_placement(other)) {
            let allowed_gpus = self.scheduler.usage().gpus_allowed(
                endpoint,
                self.scheduler.quota(endpoint.project()),
                1,
            );
            placement.gpus.truncate(allowed_gpus.max(endpoint.resource_request().gpus) as usize);
        }

        if let Some(gang) = self.gangs.get_mut(&endpoint.id) {
            gang.generation = generation;
            gang.placed_at = Some(self.now);
            gang.has_retired_replica = false;
        }

        let mut record = self.record_with_current_usage(endpoint);
        let status = &mut record.status;
        status.generation = generation;
        status.reason = format!("a replica of `{}` starts on `{}`", spec.model, placement.worker);
        for other in &mut status.gang {
            other
                .started_as
                .get_or_insert(InitialRank { generation: previous_generation, rank: other.rank });
        }
        status.gang.push(placement.clone());

        let endpoint = self.write_workload(draft, record);
        self.start_placed_task(draft, &endpoint, &placement);
    }

    /// Asks a replica to finish its requests and exit.
    fn retire_replica(&mut self, draft: &mut DecisionBuilder, endpoint: &Workload, rank: Rank) {
        let Some(placement) = endpoint.gang().iter().find(|placement| placement.rank == rank)
        else {
            return;
        };
        let task = endpoint.task_id(placement);
        let reason = "its endpoint no longer needs it";
        if self.workers.stop_task(draft, &placement.worker, &task, reason) {
            draft.explain_inaction(format!("{task} is asked to stop: {reason}"));
            if let Some(gang) = self.gangs.get_mut(&endpoint.id) {
                gang.mark_leaving(rank, &placement.worker);
                gang.has_retired_replica = true;
            }
        }
    }
}

/// Returns whether retiring `rank` would leave too few replicas if the unconfirmed ones turn out to
/// be dead.
fn is_needed_until_confirmed(endpoint: &Workload, spec: &ReplicasSpec, rank: Rank) -> bool {
    let status = &endpoint.status;
    !status.unconfirmed_replicas.is_empty()
        && status.replicas.contains_key(&rank)
        && status.ready_replicas().count() <= spec.replicas() as usize
}

/// Selects a new replica's GPUs on `worker`: free GPUs first, then those of outdated replicas.
/// Without the latter, a model update would leave the endpoint without GPUs.
fn select_replica_gpus(
    worker: &Name,
    free_resources: &FreeResourcesByWorker,
    endpoint: &Workload,
    spec: &ReplicasSpec,
) -> Vec<u32> {
    let gpus_in_use = |has_current_model: bool| -> BTreeSet<u32> {
        let local_placements =
            endpoint.gang().iter().filter(|placement| placement.worker == *worker);
        let local_placements = local_placements
            .filter(|placement| spec.matches_placement(placement) == has_current_model);
        local_placements.flat_map(|placement| placement.gpus.iter().copied()).collect()
    };

    let resources = free_resources.get(worker);
    let hosts = &spec.serving.hosts;
    let free_gpus: BTreeSet<u32> =
        resources.into_iter().flat_map(|resources| resources.matching_gpus(hosts)).collect();
    // The GPUs that only outdated replicas use.
    let mut reusable_gpus = &(&gpus_in_use(false) - &gpus_in_use(true)) - &free_gpus;
    reusable_gpus.retain(|id| resources.is_none_or(|resources| resources.gpu_matches(*id, hosts)));

    let gpu_count = endpoint
        .resource_request()
        .gpus
        .max(endpoint.preferred_instance_size().map_or(0, |size| size.gpus));
    free_gpus.into_iter().chain(reusable_gpus).take(gpu_count as usize).collect()
}

/// Returns a status line such as "2 of 3 replicas accept requests".
fn describe_readiness(ready_addresses: &BTreeMap<Rank, SocketAddr>, spec: &ReplicasSpec) -> String {
    match (ready_addresses.iter().next(), spec.replicas()) {
        (Some((_, address)), 1) if ready_addresses.len() == 1 => format!("listening on {address}"),
        (None, 0) => IDLE_REASON.into(),
        (Some(_), 0) => "it needs no replica now".into(),
        (_, target_count) => {
            format!("{} of {target_count} replicas are accepting requests", ready_addresses.len())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses one word per replica: "Cr" is current and ready, "o" is old and not ready.
    fn parse_summaries(text: &str) -> Vec<ReplicaSummary> {
        let summaries = text.split_whitespace().zip(0..).map(|(word, rank)| ReplicaSummary {
            rank: Rank(rank),
            has_current_model: word.starts_with('C'),
            is_ready: word.ends_with('r'),
        });
        summaries.collect()
    }

    #[test]
    fn replicas_are_replaced_one_at_a_time_without_downtime() {
        let cases = [
            ("", 1, RolloutStep::Start),
            ("Cr", 1, RolloutStep::Nothing),
            ("Cr", 3, RolloutStep::Start),
            ("Cr Cr Cr", 2, RolloutStep::Retire(Rank(2))),
            // On a model update, the new replica starts first.
            ("or", 1, RolloutStep::Start),
            ("or C", 1, RolloutStep::Nothing),
            ("or Cr", 1, RolloutStep::Retire(Rank(0))),
            ("or or Cr", 2, RolloutStep::Retire(Rank(0))),
            ("or Cr", 2, RolloutStep::Start),
            // An old replica that never became ready is retired at once.
            ("o Cr", 1, RolloutStep::Retire(Rank(0))),
        ];

        for (replicas, target_count, expected) in cases {
            let actual = next_rollout_step(&parse_summaries(replicas), target_count);
            assert_eq!(actual, expected, "`{replicas}` of {target_count}");
        }
    }
}
