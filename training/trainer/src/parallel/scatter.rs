//! Reduces gradients so that each rank in a data-parallel group gets only its shard (ZeRO stage 2
//! and above).
//!
//! Lanes (fixed groups of microbatches) are assigned to the ranks round-robin. When a lane's
//! gradient for a block is complete, each shard is sent to its owner. The owner sums the lanes
//! pairwise in a fixed order, as in `(0 + 1) + (2 + 3)`, so the result is bitwise identical to that
//! of a single rank.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use algorithms::ParamTable;
use collective::{CollectiveError, LaneFold, LaneTree};
use ops::FlatBuffer;

use super::data::{AssignedLane, LanePlan};
use super::gradients::GradientReducer;
use super::mesh::shard_edges;
use super::peers::{Exchange, PeerGroup, PendingExchange};
use super::pieces::{FlatSegments, padded_shard_len};

/// Limits the exchanges that overlap with the backward pass, because each holds a block's whole
/// gradient.
const MAX_IN_FLIGHT: usize = 2;

/// Accumulates this rank's shard of one step's gradients.
pub struct ShardedGradients {
    /// This rank's index in the data-parallel group.
    data_rank: usize,
    /// For each block, its shard boundaries and the partial sums of this rank's shard.
    blocks: Vec<(Vec<usize>, LaneFold<FlatBuffer>)>,
    /// The exchanges in flight, oldest first, each with its block and the lanes that it delivers.
    exchanges: VecDeque<(usize, Range<u32>, PendingExchange)>,
    /// The total duration of the finished exchanges.
    exchange_time: Duration,
}

impl ShardedGradients {
    pub fn new(table: &ParamTable, tree: LaneTree, data_rank: u32, shards: u32) -> Self {
        let block = |block| {
            (shard_edges(table, block, shards), LaneFold::new(tree, FlatBuffer::accumulate))
        };
        let blocks = (0..table.blocks.len()).map(block).collect();
        Self {
            data_rank: data_rank as usize,
            blocks,
            exchanges: VecDeque::new(),
            exchange_time: Duration::ZERO,
        }
    }

    /// Accumulates the results of the oldest exchanges until at most `max_in_flight` remain.
    fn drain_exchanges(&mut self, max_in_flight: usize) -> Result<(), CollectiveError> {
        for (block, lanes, pending) in
            self.exchanges.drain(..self.exchanges.len().saturating_sub(max_in_flight))
        {
            let (incoming, exchange_time) = pending.wait()?;
            let (edges, fold) = &mut self.blocks[block];
            self.exchange_time += exchange_time;

            let shard_len = edges[self.data_rank + 1] - edges[self.data_rank];
            let end = lanes.end;
            for (lane, start) in lanes.zip((0..).step_by(padded_shard_len(edges))) {
                let shard = incoming[0].view(start..start + shard_len);
                // `fold` adds lanes in pairs, so it holds lane 2k until lane 2k + 1 arrives. A view
                // would keep the whole receive buffer alive meanwhile, so copy the shard. A GPU
                // needs no copy if the next lane is in this buffer too, because it sums both into
                // new memory.
                let needs_copy = lane % 2 == 0 && (lane + 1 == end || !shard.is_on_device());
                fold.push(lane, if needs_copy { shard.deep_copy() } else { shard });
            }
        }
        Ok(())
    }
}

impl GradientReducer for ShardedGradients {
    /// Sends each shard of the lane's gradients to its owner. Every rank sends one lane per round.
    /// In the last round, a rank with no lane left sends a duplicate, which the receivers ignore.
    fn push(
        &mut self,
        block: usize,
        gradient: FlatSegments,
        assigned_lane: AssignedLane,
        lanes: &LanePlan,
        peers: &PeerGroup,
    ) -> Result<(), CollectiveError> {
        let (edges, _) = &self.blocks[block];
        let outgoing = gradient.pad_shards(edges, padded_shard_len(edges), &peers.device);
        let shards = edges.len() as u32 - 1;
        drop(gradient);

        if !outgoing.is_empty() {
            let lanes = assigned_lane.round * shards
                ..lanes.tree().lanes().min((assigned_lane.round + 1) * shards);
            self.exchanges.push_back((
                block,
                lanes,
                peers.start_exchange(Exchange::AllToAll, vec![outgoing])?,
            ));
        }
        self.drain_exchanges(MAX_IN_FLIGHT)
    }

    fn collect(&mut self) -> Result<(FlatSegments, Duration), CollectiveError> {
        self.drain_exchanges(0)?;
        let mut gradients = FlatSegments::default();
        for (edges, fold) in &mut self.blocks {
            gradients.extend(FlatSegments::new(
                edges[self.data_rank],
                fold.finish().pop().map(|(_, sums)| sums),
            ));
        }
        Ok((gradients, std::mem::take(&mut self.exchange_time)))
    }
}
