//! Gradients of which each rank of a data-parallel group keeps only its shard.
//!
//! The lanes are dealt to the ranks in turn. When a lane's gradient of a block is complete, every rank
//! sends each shard of it to the rank that keeps it. That rank adds the lanes in the order of the
//! tree, so the sum has the same bits as if one rank had computed all lanes.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use algorithms::Table;
use collective::{CollectiveError, LaneFold, LaneTree};
use ops::Flat;

use super::data::{Lanes, OwnLane};
use super::gradients::Gradients;
use super::mesh::shard_edges;
use super::peers::{Begun, Exchange, Peers};
use super::pieces::{Pieces, part_length};

/// Exchanges that may run behind the backward pass. Each holds the whole gradient of a block.
const EXCHANGES_MAX: usize = 2;

/// The gradients of a step.
pub struct Scatter {
    /// This rank's place in the group.
    place: usize,
    /// Of each block: the edges of its shards, and the sums of the own shard.
    blocks: Vec<(Vec<usize>, LaneFold<Flat>)>,
    /// Oldest first, each with its block and the lanes that it brings.
    exchanges: VecDeque<(usize, Range<u32>, Begun)>,
    /// How long the finished ones took.
    ran: Duration,
}

impl Scatter {
    pub fn new(table: &Table, tree: LaneTree, place: u32, shards: u32) -> Self {
        let block =
            |block| (shard_edges(table, block, shards), LaneFold::new(tree, Flat::accumulate));
        let blocks = (0..table.blocks.len()).map(block).collect();
        Self { place: place as usize, blocks, exchanges: VecDeque::new(), ran: Duration::ZERO }
    }

    /// Adds what the oldest exchanges bring, until only so many are left.
    fn receive(&mut self, left: usize) -> Result<(), CollectiveError> {
        for (block, lanes, work) in
            self.exchanges.drain(..self.exchanges.len().saturating_sub(left))
        {
            let ((incoming, ran), (edges, fold)) = (work.wait()?, &mut self.blocks[block]);
            self.ran += ran;
            let own = edges[self.place + 1] - edges[self.place];
            let end = lanes.end;
            for (lane, start) in lanes.zip((0..).step_by(part_length(edges))) {
                let shard = incoming[0].view(start..start + own);
                // An even lane waits for the next one, and must not keep the memory of all. If that one is here
                // too, a GPU adds both into new memory.
                let waits = lane % 2 == 0 && (lane + 1 == end || !shard.is_on_device());
                fold.push(lane, if waits { shard.copied() } else { shard });
            }
        }
        Ok(())
    }
}

impl Gradients for Scatter {
    /// Sends the lane's gradients to the ranks that keep them. Every rank of the group has one lane per
    /// round; lanes beyond the last do not count.
    fn push(
        &mut self,
        (block, gradient): (usize, Pieces),
        turn: OwnLane,
        lanes: &Lanes,
        peers: &Peers,
    ) -> Result<(), CollectiveError> {
        let (edges, _) = &self.blocks[block];
        let (outgoing, shards) =
            (gradient.padded(edges, part_length(edges), &peers.device), edges.len() as u32 - 1);
        drop(gradient);
        if !outgoing.is_empty() {
            let lanes = turn.round * shards..lanes.tree().lanes().min((turn.round + 1) * shards);
            self.exchanges.push_back((
                block,
                lanes,
                peers.begin(Exchange::AllToAll, vec![outgoing])?,
            ));
        }
        self.receive(EXCHANGES_MAX)
    }

    fn collect(&mut self) -> Result<(Pieces, Duration), CollectiveError> {
        self.receive(0)?;
        let mut all = Pieces::default();
        for (edges, fold) in &mut self.blocks {
            all.extend(Pieces::new(edges[self.place], fold.finish().pop().map(|(_, sums)| sums)));
        }
        Ok((all, std::mem::take(&mut self.ran)))
    }
}
