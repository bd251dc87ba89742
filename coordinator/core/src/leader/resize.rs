//! Resizes a running gang (the processes of a job) between two steps, or has it save its state and
//! stop if it cannot continue. `regroup.rs` then starts the next generation.

use std::collections::BTreeMap;

use api::ids::Rank;
use api::records::{InitialRank, Placement};

use super::Leader;
use super::gang::{RegroupReason, SpareProcess};
use super::index::Job;
use super::regroup::SurvivingRanks;
use crate::draft::DecisionBuilder;
use crate::text::format_count;

impl Leader {
    /// Orders the ranks of a preempted job to save its state and exit, and returns true if it did
    /// so. Paused ranks must form their next group first.
    fn stop_if_preempted(&mut self, draft: &mut DecisionBuilder, job: Job<'_>) -> bool {
        let Some(stop_reason) = job.status.preemption_reason.clone() else { return false };
        let is_paused =
            job.gang().iter().any(|it| self.workers.task(&job, it).is_some_and(|t| t.is_paused));
        let gang =
            self.gangs.get_mut(&job.id).filter(|gang| gang.pause_reason.is_none() && !is_paused);
        let Some(gang) = gang else { return false };

        gang.is_preempted = true;
        self.send_stop_with_reason(draft, &job, &stop_reason);
        true
    }

    /// Returns whether the remaining ranks can continue without a checkpoint.
    fn remaining_ranks_hold_full_state(
        &self,
        job: Job<'_>,
        remaining_placements: &[Placement],
    ) -> bool {
        let Some(spec) = job.spec else { return true };
        let mut hosts = Vec::new();
        let mut leaving_indices = Vec::new();
        for (index, placement) in job.gang().iter().enumerate() {
            hosts.push(
                self.workers.get(&placement.worker).map_or("", |worker| worker.host.as_str()),
            );
            if remaining_placements.iter().all(|other| other.rank != placement.rank) {
                leaving_indices.push(index);
            }
        }

        crate::redundancy::state_survives(&spec.parallel, &hosts, &leaving_indices)
    }

    /// Reconnects pausing ranks whose workers are all leaving, because paused ranks cannot save.
    /// Returns true once they have paused and the next generation is recorded.
    fn regroup_to_save(
        &mut self,
        draft: &mut DecisionBuilder,
        job: Job<'_>,
        reason: String,
    ) -> bool {
        if !self.workers.pause_ranks(draft, job, &reason) {
            return false;
        }

        let Some(gang) = self.gangs.get(&job.id) else { return false };
        let leaving_ranks = gang.leaving_ranks.clone();
        let generation = job.generation();
        let mut members = job.gang().to_vec();
        for member in &mut members {
            member.started_as.get_or_insert(InitialRank { generation, rank: member.rank });
        }

        self.start_next_generation(draft, job, members, RegroupReason::Reshape(reason));
        if let Some(gang) = self.gangs.get_mut(&job.id) {
            gang.leaving_ranks = leaving_ranks;
        }
        true
    }

    /// Resizes a complete, running gang: drops the ranks of departing workers and grows into free
    /// slots. Returns true if a decision was made.
    pub(super) fn resize_job(&mut self, draft: &mut DecisionBuilder, job: Job<'_>) -> bool {
        let job_id = job.id.clone();
        if self.stop_if_preempted(draft, job) {
            return false;
        }

        let Some(gang) = self.gangs.get(&job_id) else { return false };
        let leaving_worker = gang.leaving_worker().cloned();
        let min_ranks = job.task_count_range().0 as usize;
        let max_ranks = job.task_count_range().1 as usize;
        let previous_size = job.gang().len();
        if leaving_worker.is_none() && previous_size < min_ranks {
            let stop_reason = "too few ranks are left: saving the state until slots are available";
            self.send_stop_with_reason(draft, &job, stop_reason);
            return false;
        }

        let rank_to_replace = gang.straggler_to_replace.filter(|_| leaving_worker.is_none());
        let ranks_to_release = self.scheduler.ranks_to_release(&job_id);
        let SurvivingRanks { placements: mut members, state_holders } =
            self.surviving_ranks(job, rank_to_replace);
        let departure_reason =
            leaving_worker.map(|worker| self.workers.describe_departure(&worker));
        if let Some(departure_reason) = departure_reason.as_ref().filter(|_| state_holders == 0) {
            // New ranks could not get the state from anyone.
            let stop_reason = format!("{departure_reason}, and no other rank holds the state");
            if gang.pause_reason.is_some() {
                return self.regroup_to_save(draft, job, stop_reason);
            }
            self.send_stop_with_reason(draft, &job, &stop_reason);
            return false;
        }

        // If part of the state would leave with the worker, save a checkpoint instead of resizing.
        // This must be decided before the pause, because pausing ranks no longer accept an order to
        // save.
        if let Some(departure_reason) =
            departure_reason.as_ref().filter(|_| gang.pause_reason.is_none())
            && !self.remaining_ranks_hold_full_state(job, &members)
        {
            let stop_reason =
                format!("{departure_reason}, and the other ranks may be missing part of the state");
            self.send_stop_with_reason(draft, &job, &stop_reason);
            return false;
        }

        let spares = self.usable_spares(&job_id);
        let ready_spares = spares.iter().filter(|spare| spare.is_ready).count();
        let target_size = match &departure_reason {
            Some(_) => previous_size.max(min_ranks),
            None if rank_to_replace.is_some() => previous_size,
            None if ranks_to_release > 0 && self.has_waiting_workloads() => {
                previous_size - ranks_to_release.min(previous_size)
            }
            None if previous_size >= max_ranks => max_ranks,
            None if self.has_waiting_workloads() => previous_size,
            None => max_ranks.min(previous_size.saturating_add(self.task_allowance(&job) as usize)),
        };
        let target_size = job.round_down_to_groups(target_size);
        let available_ranks = (members.len() + ready_spares).min(target_size);

        self.reconcile_spares(draft, &job, target_size.saturating_sub(members.len()));
        if draft.has_writes() {
            return true;
        }

        let is_paused =
            |placement: &Placement| self.workers.task(&job, placement).is_some_and(|t| t.is_paused);
        let all_paused = job.gang().iter().all(is_paused);
        if let Some(gang) = self.gangs.get_mut(&job_id).filter(|_| all_paused) {
            // A previous leader paused the ranks, and its reason is unknown.
            gang.pause_reason.get_or_insert_with(|| {
                "another coordinator took over while the ranks were paused".into()
            });
        }

        let is_pausing = self.gangs.get(&job_id).is_some_and(|gang| gang.pause_reason.is_some());
        let resize_reason = match (departure_reason, rank_to_replace) {
            _ if is_pausing => String::new(),
            (Some(departure_reason), _) => {
                // More spares will be ready soon.
                if available_ranks < previous_size
                    && self.usable_spares(&job_id).len() > ready_spares
                {
                    return false;
                }
                if available_ranks < min_ranks {
                    let stop_reason =
                        format!("{departure_reason}, and no other worker can run its ranks");
                    self.send_stop_with_reason(draft, &job, &stop_reason);
                    return false;
                }
                departure_reason
            }
            (None, Some(_)) if available_ranks < previous_size => return false,
            (None, Some(Rank(rank))) => {
                format!("rank {rank} is replaced because it is slower than the others")
            }
            (None, None) if available_ranks > previous_size => {
                format!("{} joined", format_count(available_ranks - previous_size, "rank"))
            }
            (None, None) if available_ranks < previous_size && ranks_to_release > 0 => {
                format!("other jobs need {}", format_count(previous_size - available_ranks, "slot"))
            }
            (None, None) => return false,
        };

        let Some(gang) = self.gangs.get_mut(&job_id) else { return false };
        let reason = gang.pause_reason.get_or_insert(resize_reason).clone();
        if !self.workers.pause_ranks(draft, job, &reason) {
            return false;
        }

        // If a spare has exited during the pause, too few ranks may remain. The remaining ranks
        // still form a new group, which they need in order to save their state.
        let missing_count = available_ranks.saturating_sub(members.len());
        members.extend(spares.iter().take(missing_count).map(SpareProcess::to_placement));
        members.truncate(available_ranks.max(job.group_size()));
        let gang = job.build_gang(&members, &BTreeMap::new(), members.len());
        self.start_next_generation(draft, job, gang, RegroupReason::Reshape(reason));
        true
    }
}
