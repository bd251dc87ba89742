//! Regroups a gang (the processes of a job) without a restart: decides which processes stay and
//! keep their state, which join and which leave. Each new membership is a generation. A spare is a
//! process started in advance so that it can join as a rank.
//!
//! A failure breaks the process group: its members are notified at once, and the lost step is
//! recomputed. A planned resize (growing, or dropping a departing worker's ranks) loses nothing:
//! the ranks pause and leave their group together between two steps. In both cases the ranks agree
//! among themselves on the newest state (`trainer::recovery`). This module only decides which
//! processes become ranks, and `resize.rs` decides when to resize.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{Name, Rank, Secret};
use api::protocol::session::{ExitCause, Regroup};
use api::queue::WaitCause;
use api::records::{GenerationFailure, InitialRank, Phase, Placement, WaitReason};
use api::units::TimeSpan;

use super::Leader;
use super::engine::accumulate_running_time;
use super::free_resources::{self, lowest_unused};
use super::gang::{Gang, RegroupReason, SpareProcess};
use super::index::{Job, Workload};
use super::policy::describe_workers;
use super::replica_groups::{build_grouped_gang, whole_groups};
use super::train::time_budget_used_ms;
use crate::decision::Millis;
use crate::draft::DecisionBuilder;
use crate::text::format_count;

/// How long a gang below its minimum size waits for a slot before it saves its state and the job is
/// queued. This is long enough for a restarted worker to return.
const FREE_SLOT_WAIT_MS: u64 = 10_000;
/// How long a new replica group waits for the slots of the group that it replaces. Without them, it
/// might be split across hosts.
const GROUP_EXIT_WAIT_MS: u64 = 5_000;

impl SpareProcess {
    pub(super) fn to_placement(&self) -> Placement {
        let started_as = InitialRank { generation: self.task.generation, rank: self.task.rank };
        let placement = Placement::new(self.task.rank, self.worker.clone(), self.local_rank);
        let address = self.group_address.filter(|_| self.group_position == 0);
        Placement { started_as: Some(started_as), address, ..placement }
    }
}

/// Members of a gang that can be ranks of the next generation.
#[derive(Default)]
pub(super) struct SurvivingRanks {
    /// Each placement includes the generation and rank that its process was started with.
    pub(super) placements: Vec<Placement>,
    /// Number of members that hold the job's state.
    pub(super) state_holders: usize,
}

/// Builds a gang from `processes` plus new processes on free slots, up to `world_size`, and numbers
/// the ranks worker by worker. New processes go to the gang's workers first, then to the workers
/// with the most free slots.
pub(super) fn build_next_gang(
    processes: &[Placement],
    free_slots: &BTreeMap<Name, u32>,
    world_size: usize,
) -> Vec<Placement> {
    // Per worker: (the existing processes, the number of new processes).
    let mut ranks_by_worker: BTreeMap<&Name, (Vec<&Placement>, u32)> = BTreeMap::new();
    for process in processes.iter().take(world_size) {
        ranks_by_worker.entry(&process.worker).or_default().0.push(process);
    }

    let mut missing_count = world_size.saturating_sub(processes.len());
    let mut candidate_workers: Vec<(&Name, u32)> =
        free_slots.iter().map(|(name, slots)| (name, *slots)).collect();
    candidate_workers.sort_by_key(|(name, slots)| {
        (!ranks_by_worker.contains_key(name), std::cmp::Reverse(*slots), (*name).clone())
    });

    for (worker, slots) in candidate_workers {
        let slots_to_use = missing_count.min(slots as usize);
        if slots_to_use > 0 {
            ranks_by_worker.entry(worker).or_default().1 += slots_to_use as u32;
            missing_count -= slots_to_use;
        }
    }

    let mut gang: Vec<Placement> = Vec::new();
    for (worker, (mut survivors, new_count)) in ranks_by_worker {
        survivors.sort_by_key(|process| process.local_rank);
        let mut used_local_ranks: BTreeSet<u32> =
            survivors.iter().map(|process| process.local_rank).collect();
        gang.extend(survivors.into_iter().cloned());
        for _ in 0..new_count {
            let local_rank = lowest_unused(&used_local_ranks);
            used_local_ranks.insert(local_rank);
            gang.push(Placement::new(Rank(0), worker.clone(), local_rank));
        }
    }

    gang.iter_mut().zip(0..).for_each(|(placement, rank)| placement.rank = Rank(rank));
    gang
}

impl Job<'_> {
    /// Builds the next gang from `processes` and new processes on free slots.
    pub(super) fn build_gang(
        &self,
        processes: &[Placement],
        free_slots: &BTreeMap<Name, u32>,
        world_size: usize,
    ) -> Vec<Placement> {
        match self.group_size() {
            1 => build_next_gang(processes, free_slots, world_size),
            group_size => build_grouped_gang(processes, free_slots, world_size, group_size),
        }
    }
}

impl Leader {
    /// Returns the gang members whose process is alive and whose worker is not leaving. Only
    /// whole replica groups count.
    pub(super) fn surviving_ranks(
        &self,
        job: Job<'_>,
        excluded_rank: Option<Rank>,
    ) -> SurvivingRanks {
        let mut members = SurvivingRanks::default();
        let Some(gang) = self.gangs.get(&job.id) else { return members };
        let exited_ranks: BTreeSet<Rank> = gang
            .terminated_ranks()
            .chain(job.status.completed_ranks.iter().copied())
            .chain(excluded_rank)
            .collect();

        for placement in job.gang() {
            if !exited_ranks.contains(&placement.rank)
                && !gang.is_leaving(placement.rank)
                && self.workers.task(&job, placement).is_some_and(|task| !task.kill_sent)
            {
                let started_as = InitialRank { generation: job.generation(), rank: placement.rank };
                let started_as = placement.started_as.or(Some(started_as));
                members.placements.push(Placement { started_as, ..placement.clone() });
            }
        }

        members.placements = whole_groups(&members.placements, job.group_size());
        members.state_holders = self.state_holders(job, &members.placements).len();
        members
    }

    /// Returns the members whose whole replica group holds the job's state.
    fn state_holders(&self, job: Job<'_>, members: &[Placement]) -> Vec<Placement> {
        let mut holders = members.to_vec();
        holders.retain(|placement| {
            self.workers.task(&job, placement).is_some_and(|task| task.holds_state)
        });
        whole_groups(&holders, job.group_size())
    }

    /// Returns a worker of the gang that has not connected to this leader yet. Its ranks may still
    /// be alive.
    pub(super) fn find_unconnected_worker(&self, job: Job<'_>, now: Millis) -> Option<Name> {
        let is_unconnected = |placement: &&Placement| {
            !self.workers.contains(&placement.worker) && !self.workers.is_past_grace(now)
        };
        job.gang().iter().find(is_unconnected).map(|placement| placement.worker.clone())
    }

    /// Returns how many more ranks fit on each worker.
    pub(super) fn free_slots_per_worker(&self, job: &Workload) -> BTreeMap<Name, u32> {
        free_resources::task_capacity_by_worker(&self.free_resources(), job.resource_request())
    }

    /// Returns the live spares on healthy workers that are not leaving, with the ready spares
    /// first. A replica group is usable or ready only if all its processes are.
    pub(super) fn usable_spares(&self, job: &Name) -> Vec<SpareProcess> {
        let is_usable = |spare: &SpareProcess| {
            let worker = self.workers.get(&spare.worker);
            let worker = worker.filter(|worker| !worker.is_leaving && worker.health.is_healthy());
            worker.is_some_and(|worker| worker.tasks.contains_key(&spare.task))
        };

        let spares = self.gangs.get(job).map(|gang| gang.spares.as_slice()).unwrap_or_default();
        let group_size = self.index.get(job).map_or(1, Workload::group_size);
        let mut live_spares: Vec<SpareProcess> = Vec::new();
        for group in spares.chunks(group_size).filter(|group| group.iter().all(is_usable)) {
            let is_ready = group.iter().all(|spare| spare.is_ready);
            live_spares
                .extend(group.iter().map(|spare| SpareProcess { is_ready, ..spare.clone() }));
        }

        live_spares.sort_by_key(|spare| !spare.is_ready);
        live_spares
    }

    /// Continues the job from the state in its members' memory. Returns false if no member holds
    /// the state, in which case a new gang must start from the last checkpoint.
    pub(super) fn regroup_job(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        cause: RegroupReason,
    ) -> bool {
        let now = self.now;
        let job_id = job.id.clone();

        // If the group breaks a second time while all ranks are alive, one of them is unreachable.
        if let RegroupReason::Failed(GenerationFailure {
            cause: ExitCause::GroupBroken { .. }, ..
        }) = &cause
            && job.status.failures > 0
            && let Some(blamed_rank) = self.gangs.get(&job_id).and_then(Gang::most_blamed_rank)
            && let Some(placement) =
                job.gang().iter().find(|placement| placement.rank == blamed_rank)
            && let Some(gang) = self.gangs.get_mut(&job_id)
        {
            // Treat the rank as exited to free its slot.
            let reason = "the other ranks lost the connection to it twice".to_owned();
            gang.record_exit(blamed_rank, &placement.worker, ExitCause::Killed { reason }, now);
        }

        if let Some(unconnected_worker) = self.find_unconnected_worker(job, now) {
            draft.explain_wait(
                &job_id,
                &format!("waiting for `{unconnected_worker}` to connect to the new leader"),
            );
            return true;
        }

        let SurvivingRanks { placements: mut members, state_holders } =
            self.surviving_ranks(job, None);
        if state_holders == 0 {
            return false;
        }

        let group_lost_at = self.dissolve_broken_groups(job, &members);
        if job.status.stop_requested {
            // Only the ranks that hold the state are needed to save it.
            members = self.state_holders(job, &members);
        }

        let min_ranks = job.task_count_range().0 as usize;
        let max_ranks = job.task_count_range().1 as usize;
        let mut free_slots = self.free_slots_per_worker(&job);
        if let Some(gang) = self.gangs.get(&job_id) {
            free_slots.retain(|worker, _| gang.excluded_workers.is_compatible(worker));
        }

        let since_group_loss_ms = group_lost_at.map_or(u64::MAX, |lost_at| now.since(lost_at));
        if since_group_loss_ms < GROUP_EXIT_WAIT_MS && self.is_dissolving_group(job) {
            free_slots.clear();
        }

        let spares = self.usable_spares(&job_id);
        let ready_spares = spares.iter().filter(|spare| spare.is_ready).count();
        let available_ranks = members.len() + ready_spares;
        let total_free_slots: usize = free_slots.values().map(|slots| *slots as usize).sum();

        let since_failure_ms = match &cause {
            RegroupReason::Failed(failure) => now.since(Millis(failure.time_ms)),
            _ => since_group_loss_ms,
        };
        let replacement_wait_ms = job.recovery().wait_for_replacement.as_millis();
        let previous_size = job.gang().len();

        let next_size = if job.status.stop_requested {
            members.len()
        } else if available_ranks >= min_ranks {
            if available_ranks < previous_size.min(max_ranks)
                && since_failure_ms < replacement_wait_ms
            {
                self.reconcile_spares(draft, &job, previous_size.min(max_ranks) - members.len());
                if !draft.has_writes() {
                    let remaining_summary =
                        format!("{available_ranks} of {previous_size} ranks are left");
                    self.record_wait_reason(
                        draft,
                        job,
                        &format!("waiting for a replacement: {remaining_summary}"),
                    );
                }
                return true;
            }
            available_ranks.min(max_ranks)
        } else if members.len() + spares.len() + total_free_slots >= min_ranks {
            min_ranks
        } else if since_failure_ms < replacement_wait_ms.max(FREE_SLOT_WAIT_MS) {
            let remaining_summary =
                format!("{} ranks are left, at least {min_ranks} are needed", members.len());
            self.record_wait_reason(
                draft,
                job,
                &format!("waiting for a free slot: {remaining_summary}"),
            );
            return true;
        } else {
            members.len()
        };

        let missing_count = next_size.saturating_sub(members.len());
        members.extend(spares.iter().take(missing_count).map(SpareProcess::to_placement));
        let mut gang = job.build_gang(&members, &free_slots, next_size);
        free_resources::assign_gpus(&mut self.free_resources(), &mut gang, job.resource_request());
        self.start_next_generation(draft, job, gang, cause);
        true
    }

    /// Records what a broken gang is waiting for, unless the status already says so.
    fn record_wait_reason(&mut self, draft: &mut DecisionBuilder, job: Job<'_>, text: &str) {
        let outcomes = self.gangs.get(&job.id).into_iter().flat_map(|gang| &gang.outcomes);
        // A survivor may report the broken group before the lost rank's exit is known.
        let first_outcome =
            outcomes.min_by_key(|outcome| outcome.has_lost_group || outcome.exit.is_none());
        let loss_prefix = first_outcome
            .map_or(String::new(), |outcome| format!("rank {} was lost; ", outcome.rank.0));
        let reason = format!("{loss_prefix}{text}");
        if job.status.reason == reason {
            return draft.explain_wait(&job.id, text);
        }

        // If no rank was lost, the gang may later continue unchanged. Store the reason in `wait` as
        // well, so that it is cleared when that happens.
        let wait = loss_prefix
            .is_empty()
            .then(|| WaitReason { cause: WaitCause::Capacity, reason: reason.clone() });
        self.update_status(draft, &job, |status| (status.reason, status.wait) = (reason, wait));
    }

    /// Records the next generation and notifies all its ranks.
    pub(super) fn start_next_generation(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        mut gang: Vec<Placement>,
        cause: RegroupReason,
    ) {
        let now = self.now;
        let job_id = job.id.clone();
        let generation = job.generation().next();

        // A process keeps its devices for life.
        for placement in gang.iter_mut().filter(|placement| placement.started_as.is_some()) {
            let worker = self.workers.get(&placement.worker);
            let task = worker.and_then(|w| w.tasks.get(&placement.task(&job_id, generation)));
            placement.gpus =
                task.map(|task| task.granted_resources.gpus.clone()).unwrap_or_default();
        }
        self.assign_addresses(&job, &mut gang);

        let cause_description = match &cause {
            RegroupReason::Failed(failure) => job.describe_failure(failure),
            RegroupReason::Broken(text) | RegroupReason::Reshape(text) => text.clone(),
        };
        let new_count = gang.iter().filter(|placement| placement.started_as.is_none()).count();
        let reason = format!(
            "{cause_description}; training continues on {} with {}{}",
            describe_workers(&gang),
            format_count(gang.len(), "rank"),
            if new_count > 0 { format!(", {new_count} of them new") } else { String::new() }
        );

        let mut new_gang = Gang::new(generation, Some(now)).with_workers(&gang);
        let failures = match &cause {
            RegroupReason::Failed(failure) => self.failure_count_including(job, failure),
            _ => job.status.failures,
        };

        if let Some(previous_gang) = self.gangs.get_mut(&job_id) {
            new_gang.incident_started_at = match &cause {
                RegroupReason::Failed(failure) if failures > job.status.failures => {
                    Some(Millis(failure.time_ms))
                }
                _ => previous_gang.incident_started_at.filter(|_| job.phase() == Phase::Starting),
            };
            let has_joined = |spare: &SpareProcess| {
                gang.iter().any(|placement| placement.task(&job_id, generation) == spare.task)
            };
            new_gang.progress_monitor = previous_gang.progress_monitor.for_next_generation();
            new_gang.excluded_workers = std::mem::take(&mut previous_gang.excluded_workers);
            new_gang.spares = std::mem::take(&mut previous_gang.spares);
            new_gang.spares.retain(|spare| !has_joined(spare));
        }

        self.forget_generation_secret(draft, &job);
        let mut record = self.record_with_current_usage(&job);
        if job.phase() == Phase::Running && !matches!(cause, RegroupReason::Reshape(_)) {
            self.account_for_lost_work(&mut record.status, &job_id);
        }

        let previous_gang = self.gangs.begin_generation(job_id.clone(), new_gang);
        let status = &mut record.status;
        if let RegroupReason::Failed(failure) = &cause {
            status.add_failure(failure);
        }

        // Also record ranks that died at the same time or could not join.
        let is_independent_failure = |failure: &GenerationFailure| match failure.cause {
            ExitCause::Signal { .. } | ExitCause::OutOfMemory { .. } => {
                !matches!(cause, RegroupReason::Reshape(_))
            }
            ExitCause::Code { .. } | ExitCause::NotStarted { .. } => {
                matches!(cause, RegroupReason::Broken(_))
            }
            _ => false,
        };
        for failure in previous_gang.iter().flat_map(Gang::failures).filter(is_independent_failure)
        {
            status.add_failure(&failure);
        }

        accumulate_running_time(status, now);
        status.restarts += 1;
        status.regroups += 1;
        status.spares_started = 0;
        status.generation = generation;
        status.phase = Phase::Starting;
        status.reason = reason.clone();
        status.gang = gang;
        status.completed_ranks.clear();
        // Output left behind by an exited process of a command does not count as a result.
        status.model = None;
        if let RegroupReason::Failed(failure) = cause {
            if failures > status.failures {
                status.first_cause = Some(failure);
            }
            status.failures = failures;
        }

        let updated_workload = self.write_workload(draft, record);
        draft.publish_note(&job_id, generation, None, reason);
        for placement in updated_workload.gang() {
            match (placement.started_as, updated_workload.as_job()) {
                (Some(_), Some(updated_job)) => {
                    self.order_regroup(draft, updated_job, placement, &cause_description)
                }
                _ => self.start_placed_task(draft, &updated_workload, placement),
            }
        }
    }

    /// Sends a running process its rank in the current generation.
    pub(super) fn order_regroup(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        placement: &Placement,
        reason: &str,
    ) {
        let order = Regroup {
            generation: job.generation(),
            rank: placement.rank,
            world_size: job.gang().len() as u32,
            restore: job.status.checkpoint.clone(),
            secret: Secret::new(""),
            elapsed: TimeSpan::millis(time_budget_used_ms(&job.status)),
            reason: reason.to_owned(),
        };
        self.workers.regroup_task(draft, &placement.worker, &job.task_id(placement), order);
    }
}

#[cfg(test)]
mod tests {
    use api::Generation;

    use super::*;

    fn running_process(worker: &str, generation: u64, rank: u32, local_rank: u32) -> Placement {
        let started_as = Some(InitialRank { generation: Generation(generation), rank: Rank(rank) });
        let placement = Placement::new(Rank(rank), worker.parse().expect("a name"), local_rank);
        Placement { started_as, ..placement }
    }

    /// Formats each rank as `RANK:WORKER#LOCAL_RANK`. A surviving process also gets
    /// `=GENERATION/RANK`, as it was started.
    fn describe_next_gang(
        processes: &[Placement],
        free_slots: &[(&str, u32)],
        world_size: usize,
    ) -> String {
        let free_slots =
            free_slots.iter().map(|(name, slots)| (name.parse().expect("a name"), *slots));
        let gang = build_next_gang(processes, &free_slots.collect(), world_size);
        let descriptions = gang.iter().map(|placement| {
            let origin = placement.started_as.map(|s| format!("={}/{}", s.generation, s.rank));
            let origin = origin.unwrap_or_default();
            format!("{}:{}#{}{origin}", placement.rank, placement.worker, placement.local_rank)
        });
        descriptions.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn survivors_keep_their_device_and_ranks_are_ordered_by_worker() {
        let survivors = [running_process("w2", 1, 2, 0), running_process("w1", 1, 1, 1)];
        assert_eq!(describe_next_gang(&survivors, &[], 2), "r0:w1#1=g1/r1 r1:w2#0=g1/r2");

        // The gang's workers are preferred, and the new rank takes the lost rank's device on w1.
        let free_slots = [("w0", 4), ("w1", 1)];
        assert_eq!(
            describe_next_gang(&survivors, &free_slots, 3),
            "r0:w1#1=g1/r1 r1:w1#0 r2:w2#0=g1/r2"
        );
        assert_eq!(
            describe_next_gang(&survivors, &free_slots, 4),
            "r0:w0#0 r1:w1#1=g1/r1 r2:w1#0 r3:w2#0=g1/r2"
        );
        assert_eq!(describe_next_gang(&survivors, &free_slots, 1), "r0:w2#0=g1/r2");
    }
}
