//! Keeps a command that runs on Spark or Ray going while its nodes come and go.
//!
//! Process 0 is the engine's *head*, and runs the user's program. The engine recomputes the work of
//! any other node, so a lost node is dropped from the gang and replaced within the same generation.
//! Everything else, including the loss of the head, is handled as for any command.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use api::ids::{Name, Rank};
use api::protocol::session::ExitCause;
use api::records::{GenerationFailure, Phase, Placement};
use api::spec::command::CommandSpec;

use super::Leader;
use super::free_resources;
use super::gang::{Gang, is_external_cause};
use super::index::Workload;
use crate::draft::DecisionBuilder;
use crate::text::format_count;

const HEAD: Rank = Rank(0);

/// Divides `count` nodes evenly among the workers, within each worker's free slots.
pub(super) fn spread_nodes(free_slots: &BTreeMap<Name, u32>, count: u32) -> BTreeMap<Name, u32> {
    let mut nodes_by_worker = BTreeMap::<Name, u32>::new();
    for _ in 0..count {
        let nodes_on = |worker: &Name| nodes_by_worker.get(worker).copied().unwrap_or(0);
        let candidates = free_slots.iter().filter(|(worker, slots)| nodes_on(worker) < **slots);
        let emptiest =
            candidates.min_by_key(|(worker, slots)| (nodes_on(worker), Reverse(**slots)));

        if let Some((worker, _)) = emptiest {
            *nodes_by_worker.entry(worker.clone()).or_default() += 1;
        }
    }
    nodes_by_worker
}

fn has_head_finished(command: &Workload, gang: &Gang) -> bool {
    command.status.completed_ranks.contains(&HEAD) || gang.completed_ranks().any(|it| it == HEAD)
}

/// Returns whether a node is gone for a reason that says nothing about the program.
fn is_node_lost(command: &Workload, gang: &Gang, rank: Rank) -> bool {
    match gang.exit_cause(rank) {
        Some(ExitCause::Completed) => !has_head_finished(command, gang),
        // A node that is still installing its packages does not survive the order to stop.
        Some(ExitCause::Signal { .. } | ExitCause::Killed { .. }) if gang.is_stop_ordered => true,
        Some(cause) if is_external_cause(cause) => true,
        _ => gang.is_leaving(rank),
    }
}

impl Leader {
    /// Removes lost nodes and those on leaving workers from the gang. Returns whether it did.
    pub(super) fn drop_lost_nodes(
        &mut self,
        draft: &mut DecisionBuilder,
        command: &Workload,
        spec: &CommandSpec,
    ) -> bool {
        let Some(gang) = self.gangs.get(&command.id) else { return false };
        let has_lost_head = (gang.exit_cause(HEAD).is_some() || gang.is_leaving(HEAD))
            && !has_head_finished(command, gang);
        let is_preempted = command.status.preemption_reason.is_some();
        if !spec.survives_lost_nodes() || has_lost_head || is_preempted {
            return false;
        }

        let is_lost = |placement: &&Placement| {
            placement.rank != HEAD
                && !command.status.completed_ranks.contains(&placement.rank)
                && is_node_lost(command, gang, placement.rank)
        };
        let lost_nodes: Vec<&Placement> = command.gang().iter().filter(is_lost).collect();
        let Some(first_lost) = lost_nodes.first() else { return false };
        let lost_ranks: BTreeSet<Rank> = lost_nodes.iter().map(|it| it.rank).collect();

        let is_of_lost_node = |failure: &GenerationFailure| {
            !gang.is_stop_ordered && failure.rank.is_some_and(|rank| lost_ranks.contains(&rank))
        };
        let failures: Vec<GenerationFailure> = gang.failures().filter(is_of_lost_node).collect();
        let cause = match failures.first() {
            Some(failure) => command.describe_failure(failure),
            None if gang.is_leaving(first_lost.rank) => {
                self.workers.describe_departure(&first_lost.worker)
            }
            None => format!("process {} on `{}` has ended", first_lost.rank.0, first_lost.worker),
        };
        let remaining = format_count(command.gang().len() - lost_ranks.len(), "node");
        let reason = format!("{cause}; the engine continues with {remaining}");

        if !gang.is_stop_ordered {
            draft.publish_note(&command.id, command.generation(), None, reason.clone());
        }
        if let Some(gang) = self.gangs.get_mut(&command.id) {
            gang.remove_ranks(&lost_ranks);
        }
        self.update_status(draft, command, |status| {
            status.gang.retain(|placement| !lost_ranks.contains(&placement.rank));
            failures.iter().for_each(|failure| status.add_failure(failure));
            status.reason = reason;
        });
        true
    }

    /// Stops the other nodes once the program has finished, and until then replaces missing ones.
    pub(super) fn maintain_nodes(
        &mut self,
        draft: &mut DecisionBuilder,
        command: &Workload,
        spec: &CommandSpec,
    ) {
        if self.gangs.get(&command.id).is_some_and(|gang| has_head_finished(command, gang)) {
            return self.send_stop_with_reason(draft, command, "the program has finished");
        }

        let is_short_of_nodes = command.gang().len() < spec.ranks.min() as usize;
        if is_short_of_nodes
            && spec.accepts_new_nodes()
            && command.phase() == Phase::Running
            && !command.is_backing_off_after_losses(self.now)
            && !self.has_waiting_workloads()
            && self.task_allowance(command) > 0
        {
            self.add_node(draft, command);
        }
    }

    /// Starts one more node, on the worker that has the fewest.
    fn add_node(&mut self, draft: &mut DecisionBuilder, command: &Workload) {
        let local_ranks_on = |worker: &Name| -> BTreeSet<u32> {
            let placements = command.gang().iter().filter(|it| it.worker == *worker);
            placements.map(|placement| placement.local_rank).collect()
        };
        let free_slots = self.free_slots_per_worker(command);
        let candidates = free_slots.iter().filter(|(_, slots)| **slots > 0).map(|(name, _)| name);
        let Some(worker) = candidates.min_by_key(|name| local_ranks_on(name).len()) else { return };

        // A number is never reused, because messages of a lost node may still arrive.
        let rank = Rank(command.status.peak_ranks);
        let used_local_ranks = local_ranks_on(worker);
        let local_rank = (0..).find(|it| !used_local_ranks.contains(it)).unwrap_or_default();
        let mut added = [Placement::new(rank, worker.clone(), local_rank)];
        let request = command.resource_request();
        free_resources::assign_gpus(&mut self.free_resources(), &mut added, request);
        self.assign_addresses(command, &mut added);

        let [placement] = added;
        let mut record = self.record_with_current_usage(command);
        record.status.gang.push(placement.clone());
        record.status.reason = format!("process {} on `{worker}` replaces a lost node", rank.0);

        let command = self.write_workload(draft, record);
        draft.publish_note(&command.id, command.generation(), None, command.status.reason.clone());
        self.start_placed_task(draft, &command, &placement);
    }
}
