//! Schedules a hierarchical reduce-scatter that adds in the order of a [`LaneTree`].
//!
//! On every host, one rank is the *relay* for each shard. In the first stage, a host's ranks send
//! their partial sums to the relays, which add as much of the tree as the host holds. In the second
//! stage, the relays send these sums to the shards' owners, which add the rest. A relay has the same
//! index on its host as the owner, so a rank talks only to its host and its rail.
//!
//! A schedule addresses scratch memory in *slots*. A slot holds one shard, or the same piece of
//! each shard if long buffers are reduced piece by piece.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::checks::invalid_call;
use crate::error::CollectiveResult;
use crate::sums::combine::ReductionPlan;
use crate::sums::lane_tree::{LaneTree, Subtree};

/// The ranks of a group, by host.
pub(crate) struct HostLayout {
    /// The ranks of each host, in ascending order.
    pub hosts: Vec<Vec<usize>>,
    /// Each rank's index on its host.
    local_ranks: Vec<usize>,
}

impl HostLayout {
    pub(crate) fn new(host_ids: &[u32]) -> Self {
        let mut ranks_by_host: BTreeMap<u32, Vec<usize>> = BTreeMap::new();
        let mut local_ranks = Vec::new();
        for (rank, host_id) in host_ids.iter().enumerate() {
            let host = ranks_by_host.entry(*host_id).or_default();
            local_ranks.push(host.len());
            host.push(rank);
        }
        Self { hosts: ranks_by_host.into_values().collect(), local_ranks }
    }

    /// Returns, for each rank of `host`, the shards that it relays. These include its own.
    pub(crate) fn relayed_shards(&self, host: &[usize]) -> Vec<Vec<usize>> {
        let mut shards = vec![Vec::new(); host.len()];
        for (owner, local_rank) in self.local_ranks.iter().enumerate() {
            shards[local_rank % host.len()].push(owner);
        }
        shards
    }
}

/// Returns the largest subtrees that the ranks of `host` can sum among themselves.
pub(crate) fn host_subtrees(
    tree: &LaneTree,
    subtrees_by_rank: &[Vec<Subtree>],
    host: &[usize],
) -> Vec<Subtree> {
    tree.merge_subtrees(host.iter().flat_map(|rank| &subtrees_by_rank[*rank]))
}

/// A message to or from `peer`, which may be this rank. Messages between two ranks keep their order.
pub(crate) struct Message {
    pub peer: usize,
    pub slots: Range<usize>,
}

/// A sum of consecutive rows of equal length, which replaces the first row.
pub(crate) struct RowSum {
    /// The slots of the first row.
    pub first_row: Range<usize>,
    /// See [`ReductionPlan::additions`].
    pub additions: Vec<(usize, usize)>,
}

/// Concurrent messages, followed by sums of what was received.
pub(crate) struct Stage {
    pub sends: Vec<Message>,
    pub receives: Vec<Message>,
    pub sums: Vec<RowSum>,
}

/// One rank's part of a reduce-scatter.
pub(crate) struct ScatterSchedule {
    /// The first slots hold the rank's partial sums, each with its shards in this order. That makes
    /// the shards for one relay a single message.
    pub shard_order: Vec<usize>,
    pub stages: Vec<Stage>,
    pub slot_count: usize,
}

impl ScatterSchedule {
    /// # Errors
    /// If the subtrees are not disjoint nodes of `tree`, in lane order on each rank.
    pub(crate) fn new(
        tree: &LaneTree,
        subtrees_by_rank: &[Vec<Subtree>],
        host_ids: &[u32],
        rank: usize,
    ) -> CollectiveResult<Self> {
        let world_size = host_ids.len();
        check_subtrees(tree, subtrees_by_rank, world_size)?;

        let layout = HostLayout::new(host_ids);
        let local_rank = layout.local_ranks[rank];
        let host =
            layout.hosts.iter().find(|host| host.contains(&rank)).expect("a rank has a host");
        let shards_by_relay = layout.relayed_shards(host);
        let relayed_shards = &shards_by_relay[local_rank];
        let mut schedule =
            Self { shard_order: shards_by_relay.concat(), stages: Vec::new(), slot_count: 0 };

        let mut sends = Vec::new();
        for _ in &subtrees_by_rank[rank] {
            for (&peer, shards) in host.iter().zip(&shards_by_relay) {
                sends.push(Message { peer, slots: schedule.allocate(shards.len()) });
            }
        }
        let mut senders = BTreeMap::new();
        for &peer in host {
            senders.extend(subtrees_by_rank[peer].iter().map(|subtree| (*subtree, peer)));
        }
        schedule.push_stage(tree, sends, &senders, relayed_shards.len());
        if layout.hosts.len() == 1 {
            return Ok(schedule);
        }

        let mut sends = Vec::new();
        for host_sum in &schedule.stages[0].sums {
            for (&peer, slot) in relayed_shards.iter().zip(host_sum.first_row.clone()) {
                sends.push(Message { peer, slots: slot..slot + 1 });
            }
        }
        let mut senders = BTreeMap::new();
        for host in &layout.hosts {
            let relay = host[local_rank % host.len()];
            let subtrees = host_subtrees(tree, subtrees_by_rank, host);
            senders.extend(subtrees.into_iter().map(|subtree| (subtree, relay)));
        }
        schedule.push_stage(tree, sends, &senders, 1);
        Ok(schedule)
    }

    /// Returns the slots of this rank's results: one for each of the group's largest subtrees.
    pub(crate) fn result_slots(&self) -> Vec<usize> {
        let final_sums = self.stages.last().into_iter().flat_map(|stage| &stage.sums);
        final_sums.map(|sum| sum.first_row.start).collect()
    }

    fn allocate(&mut self, slots: usize) -> Range<usize> {
        self.slot_count += slots;
        self.slot_count - slots..self.slot_count
    }

    /// Adds a stage that receives one row for each subtree in `senders`, and sums all siblings.
    fn push_stage(
        &mut self,
        tree: &LaneTree,
        sends: Vec<Message>,
        senders: &BTreeMap<Subtree, usize>,
        slots_per_row: usize,
    ) {
        let mut stage = Stage { sends, receives: Vec::new(), sums: Vec::new() };
        let mut rows = senders.iter().peekable();

        for root in tree.merge_subtrees(senders.keys()) {
            let first_row = self.slot_count..self.slot_count + slots_per_row;
            let mut parts = Vec::new();
            while let Some((&part, &peer)) = rows.next_if(|(part, _)| part.start < root.end()) {
                parts.push(part);
                stage.receives.push(Message { peer, slots: self.allocate(slots_per_row) });
            }

            let plan = ReductionPlan::new(root, &parts).expect("the root consists of these parts");
            stage.sums.push(RowSum { first_row, additions: plan.additions() });
        }
        self.stages.push(stage);
    }
}

/// Checks that the subtrees are disjoint nodes of `tree`, in lane order on each rank.
pub(crate) fn check_subtrees(
    tree: &LaneTree,
    subtrees_by_rank: &[Vec<Subtree>],
    world_size: usize,
) -> CollectiveResult<()> {
    let mut subtrees = subtrees_by_rank.concat();
    subtrees.sort_unstable();

    let is_node = |node: &Subtree| tree.owned_subtrees(node.start..node.end()) == [*node];
    let is_valid = subtrees_by_rank.len() == world_size
        && subtrees_by_rank.iter().all(|owned| owned.is_sorted())
        && subtrees.iter().all(is_node)
        && subtrees.is_sorted_by(|left, right| left.end() <= right.start);
    if is_valid {
        return Ok(());
    }

    let message = format!(
        "found {subtrees_by_rank:?}, expected disjoint subtrees of {} lanes, in lane order, for \
         {world_size} ranks",
        tree.lanes()
    );
    invalid_call("scatter_lanes", message)
}

/// Checks that a rank passes `expected_count` partial sums of `expected_len` elements.
pub(crate) fn check_partial_lens(
    lens: &[usize],
    expected_count: usize,
    expected_len: usize,
) -> CollectiveResult<()> {
    if lens.len() == expected_count && lens.iter().all(|len| *len == expected_len) {
        return Ok(());
    }

    let message =
        format!("partial sums of {lens:?} elements, expected {expected_count} of {expected_len}");
    invalid_call("scatter_lanes", message)
}

#[cfg(test)]
mod tests;
