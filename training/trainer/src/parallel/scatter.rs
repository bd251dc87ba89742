//! Reduces gradients so that each rank gets only its shard of the sum (ZeRO).
//!
//! A block's gradient is summed in up to three steps:
//! 1. A rank adds up its own lanes (fixed groups of microbatches) of a round.
//! 2. The shard group sums the round, and each rank adds its shard to that of the earlier rounds.
//! 3. After the last round, the ranks that hold the same shard in different groups sum it.
//!
//! Each step performs only additions of the fixed lane tree, as in `(0 + 1) + (2 + 3)`, so the
//! result is bitwise identical to that of a single rank.

use std::collections::VecDeque;
use std::time::Duration;

use algorithms::ParamTable;
use api::job::GradientPrecision;
use collective::{CollectiveError, LaneTree, Protocol, Subtree};
use ops::FlatBuffer;

use super::data::{CompletedLanes, LanePlan};
use super::gradients::GradientReducer;
use super::groups::DataGroups;
use super::mesh::{Mesh, shard_edges};
use super::peers::{Exchange, PendingExchange};
use super::pieces::{FlatSegments, padded_shard_len};
use super::precision::GradientFold;

/// Limits the exchanges that overlap with the backward pass, because each holds a block's whole
/// gradient.
const MAX_IN_FLIGHT: usize = 2;

/// Accumulates this rank's shard of one step's gradients.
pub struct ShardedGradients {
    tree: LaneTree,
    protocol: Protocol,
    precision: GradientPrecision,
    /// This rank's index in its shard group.
    shard: usize,
    blocks: Vec<BlockGradient>,
    /// The rounds in flight, oldest first.
    pending_rounds: VecDeque<PendingRound>,
    /// The total duration of the finished exchanges.
    exchange_time: Duration,
}

/// The partial sums of one block's gradient.
struct BlockGradient {
    /// The boundaries of the shards in the flat buffer.
    edges: Vec<usize>,
    /// This rank's lanes in the current round.
    own_lanes: GradientFold<FlatSegments>,
    /// This rank's shard of the finished rounds.
    shard_sums: GradientFold<FlatBuffer>,
    /// The sum across the shard groups, once it has started.
    replica_sum: Option<PendingExchange>,
}

/// One round of one block, which the shard group is summing.
struct PendingRound {
    block: usize,
    /// The subtrees of lanes that the round covers.
    subtrees: Vec<Subtree>,
    /// `None` if the shard group has no lanes left. The round still takes its place in the queue,
    /// so that all groups start their sums across groups at the same point of the step.
    exchange: Option<PendingExchange>,
    is_last: bool,
}

impl ShardedGradients {
    pub fn new(table: &ParamTable, tree: LaneTree, mesh: &Mesh, rank: u32) -> Self {
        let block_gradient = |block| BlockGradient {
            edges: shard_edges(table, block, mesh.shards()),
            own_lanes: GradientFold::new(tree, mesh.gradient_precision),
            shard_sums: GradientFold::new(tree, mesh.gradient_precision),
            replica_sum: None,
        };
        Self {
            tree,
            protocol: mesh.protocol,
            precision: mesh.gradient_precision,
            shard: mesh.shard(rank) as usize,
            blocks: (0..table.blocks.len()).map(block_gradient).collect(),
            pending_rounds: VecDeque::new(),
            exchange_time: Duration::ZERO,
        }
    }

    /// Accumulates the results of the oldest rounds until at most `max_in_flight` remain.
    fn drain_rounds(
        &mut self,
        max_in_flight: usize,
        groups: DataGroups<'_>,
    ) -> Result<(), CollectiveError> {
        let excess = self.pending_rounds.len().saturating_sub(max_in_flight);
        for round in self.pending_rounds.drain(..excess) {
            let block = &mut self.blocks[round.block];
            let shard_len = block.edges[self.shard + 1] - block.edges[self.shard];

            if let Some(exchange) = round.exchange {
                let (received, exchange_time) = exchange.wait()?;
                self.exchange_time += exchange_time;
                match self.protocol {
                    Protocol::Flat => block.add_lanes(&round.subtrees, &received[0], shard_len),
                    Protocol::Hierarchical => block.add_sums(&round.subtrees, received, shard_len),
                }
            }

            if let Some(replicas) = groups.replicas
                && round.is_last
                && shard_len > 0
            {
                let (subtrees, sums): (Vec<_>, Vec<_>) =
                    block.shard_sums.finish().into_iter().unzip();
                let exchange = Exchange::SumLanes(self.tree, subtrees);
                block.replica_sum =
                    Some(replicas.start_gradient_exchange(exchange, sums, self.precision)?);
            }
        }
        Ok(())
    }
}

impl BlockGradient {
    /// Adds one padded shard for each of `subtrees`.
    fn add_sums(&mut self, subtrees: &[Subtree], sums: Vec<FlatBuffer>, shard_len: usize) {
        for (&subtree, padded_sum) in subtrees.iter().zip(sums) {
            // On a GPU, a view would keep the sums of the other subtrees alive.
            let needs_copy = subtrees.len() > 1 && padded_sum.is_on_device();
            let sum = padded_sum.view(0..shard_len);
            self.shard_sums.push(subtree, if needs_copy { sum.deep_copy() } else { sum });
        }
    }

    /// Adds the result of an all-to-all, which has one padded shard for each lane of `subtrees`.
    fn add_lanes(&mut self, subtrees: &[Subtree], received: &FlatBuffer, shard_len: usize) {
        let lanes = subtrees.iter().flat_map(|subtree| subtree.start..subtree.end());
        let end = subtrees.last().map_or(0, |subtree| subtree.end());
        for (lane, start) in lanes.zip((0..).step_by(padded_shard_len(&self.edges))) {
            let shard = received.view(start..start + shard_len);
            // The fold adds lanes in pairs, so it holds lane 2k until lane 2k + 1 arrives. A view
            // would keep the whole receive buffer alive meanwhile, so copy the shard. A GPU needs
            // no copy if the next lane is in this buffer too, because it sums both into new memory.
            let needs_copy = lane.is_multiple_of(2) && (lane + 1 == end || !shard.is_on_device());
            let leaf = Subtree { start: lane, len: 1 };
            self.shard_sums.push(leaf, if needs_copy { shard.deep_copy() } else { shard });
        }
    }
}

impl GradientReducer for ShardedGradients {
    /// Adds the lanes to their round. After the round's last lane, starts the exchange.
    fn push(
        &mut self,
        block: usize,
        gradient: FlatSegments,
        completed: CompletedLanes,
        lanes: &LanePlan,
        groups: DataGroups<'_>,
    ) -> Result<(), CollectiveError> {
        let BlockGradient { edges, own_lanes, .. } = &mut self.blocks[block];
        let padded_len = padded_shard_len(edges);
        if padded_len == 0 {
            return Ok(());
        }

        let assigned_lane = completed.last;
        let device = &groups.peers.device;
        let subtrees_by_rank = lanes.round_subtrees(assigned_lane.round);
        let own_subtrees = &subtrees_by_rank[self.shard];
        // A rank without lanes must still pass a buffer to the exchange, which ignores its values.
        if assigned_lane.contributes || own_subtrees.is_empty() {
            own_lanes.push(completed.subtree(), gradient);
        }
        if !assigned_lane.ends_round {
            return Ok(());
        }

        let sums = own_lanes.finish().into_iter();
        let outgoing =
            Vec::from_iter(sums.map(|(_, sum)| sum.pad_shards(edges, padded_len, device)));
        let operation = match self.protocol {
            Protocol::Flat => Exchange::AllToAll,
            Protocol::Hierarchical => Exchange::ScatterLanes(self.tree, subtrees_by_rank.to_vec()),
        };
        let subtrees = self.tree.merge_subtrees(subtrees_by_rank.iter().flatten());
        let exchange = if subtrees.is_empty() {
            None
        } else {
            Some(groups.peers.start_gradient_exchange(operation, outgoing, self.precision)?)
        };

        let is_last = lanes.assigned_lanes().last() == Some(&assigned_lane);
        self.pending_rounds.push_back(PendingRound { block, subtrees, exchange, is_last });
        self.drain_rounds(MAX_IN_FLIGHT, groups)
    }

    fn collect(
        &mut self,
        groups: DataGroups<'_>,
    ) -> Result<(FlatSegments, Duration), CollectiveError> {
        self.drain_rounds(0, groups)?;

        let mut gradients = FlatSegments::default();
        for block in &mut self.blocks {
            let total = match block.replica_sum.take() {
                Some(exchange) => {
                    let (mut sums, exchange_time) = exchange.wait()?;
                    self.exchange_time += exchange_time;
                    sums.pop()
                }
                None => block.shard_sums.finish().pop().map(|(_, sum)| sum),
            };
            gradients.extend(FlatSegments::new(block.edges[self.shard], total));
        }
        Ok((gradients, std::mem::take(&mut self.exchange_time)))
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use algorithms::{Init, ParamSpec};
    use api::job::{BatchConfig, ParallelConfig};
    use ops::Device;
    use planner::LaneRounds;

    use super::*;
    use crate::parallel::ProcessGroups;
    use crate::testing::run_ranks;

    /// Sums values whose magnitudes differ widely, so that any other order rounds differently.
    fn tree_sum(node: Subtree, element: usize) -> f32 {
        match node.children() {
            Some((left, right)) => tree_sum(left, element) + tree_sum(right, element),
            None => {
                (element as f32 + 0.37) * [1.1, -310.7, 0.013, 47.3, 290.9][node.start as usize % 5]
            }
        }
    }

    fn check_sums(ranks: u32, shards: u32, zero: u8, protocol: Protocol, lanes_per_round: usize) {
        let block = |len: usize| vec![ParamSpec::vector(len.to_string(), len, Init::Zeros)];
        let table = ParamTable::new([block(4100), Vec::new(), block(7)]);
        let shard_group = NonZeroU32::new(shards);
        let parallel = ParallelConfig { zero, shard_group, ..Default::default() };
        let mut mesh = Mesh::new(&parallel, &table, ranks).expect("fits");
        mesh.protocol = protocol;
        mesh.rounds = LaneRounds { lanes_per_round, is_blockwise: true };

        run_ranks(ranks, |rank, world| {
            let mut all_groups = ProcessGroups::new(world, &mesh, &table, &Device::Cpu, None, drop)
                .expect("connects");
            let (groups, ..) = all_groups.split_mut();

            for lanes in [5, 8, 9].into_iter().filter_map(NonZeroU32::new) {
                let batch = BatchConfig { global: lanes, lanes, ..Default::default() };
                let plan = LanePlan::new(&batch, &mesh, rank.0);
                let mut reducer = ShardedGradients::new(&table, *plan.tree(), &mesh, rank.0);
                for &assigned in plan.assigned_lanes() {
                    for block in (0..table.blocks.len()).rev() {
                        let range = table.block_range(block);
                        let leaf = Subtree { start: assigned.lane, len: 1 };
                        let values = Vec::from_iter(range.clone().map(|i| tree_sum(leaf, i)));
                        let gradient = FlatSegments::new(range.start, [FlatBuffer::from(values)]);
                        reducer
                            .push(block, gradient, assigned.into(), &plan, groups)
                            .expect("sent");
                    }
                }

                let (sums, _) = reducer.collect(groups).expect("summed");
                for range in mesh.layout(&table, rank.0).ranges() {
                    let expected = range.clone().map(|i| tree_sum(plan.tree().root(), i));
                    let actual = sums.get(range.clone()).read().into_owned();
                    assert!(expected.eq(actual), "{lanes} lanes on {mesh:?}");
                }
            }
            all_groups.world.lock().barrier().expect("all ranks finish");
        });
    }

    #[test]
    fn rounds_of_any_size_sum_in_tree_order() {
        check_sums(3, 3, 2, Protocol::Flat, 1);
        check_sums(3, 3, 1, Protocol::Hierarchical, 1);
        check_sums(3, 3, 2, Protocol::Hierarchical, 2);
    }

    #[test]
    fn shard_groups_sum_in_tree_order() {
        check_sums(4, 2, 1, Protocol::Hierarchical, 1);
        check_sums(4, 2, 3, Protocol::Hierarchical, 2);
    }
}
