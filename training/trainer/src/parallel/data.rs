//! Deterministic data parallelism: which microbatches a rank computes, and how their sums are
//! combined.
//!
//! Microbatches are grouped into a fixed number of *lanes*. Within a lane, microbatches are added
//! one after another. The lanes are then summed in one fixed binary tree. A rank computes whole
//! lanes, so the order of additions, and thus the rounding, does not depend on the number of ranks.
//!
//! Each shard group computes a contiguous range of lanes, in *rounds*. The lanes of a round share
//! one gradient exchange.

use std::ops::Range;

use api::job::BatchConfig;
use collective::{CollectiveError, Communicator, LaneFold, LaneTree, ReduceOp, Subtree};
use planner::LaneRounds;

use super::mesh::Mesh;

/// The lanes of a job and this rank's share of them.
#[derive(Debug)]
pub struct LanePlan {
    tree: LaneTree,
    assigned_lanes: Vec<AssignedLane>,
    /// For each round, the subtrees of lanes that each rank of the shard group computes.
    round_subtrees: Vec<Vec<Vec<Subtree>>>,
    microbatches_per_lane: u32,
    microbatch_size: u32,
}

/// A lane that a rank computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AssignedLane {
    /// The lane's index.
    pub lane: u32,
    /// The round that the lane belongs to.
    pub round: u32,
    /// Whether this is the rank's last lane in the round.
    pub ends_round: bool,
    /// Whether the result is used. Ranks that gather weights from each other must all compute the
    /// same number of lanes, so a rank with none left repeats one and discards the result.
    pub contributes: bool,
}

/// The lanes whose gradient a backward pass completes: one, or a stack that is a subtree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompletedLanes {
    /// The last of the lanes.
    pub last: AssignedLane,
    /// The number of lanes.
    pub count: u32,
}

impl CompletedLanes {
    /// Returns the lanes' node in the summation tree.
    pub fn subtree(self) -> Subtree {
        Subtree { start: self.last.lane + 1 - self.count, len: self.count }
    }
}

impl From<AssignedLane> for CompletedLanes {
    fn from(last: AssignedLane) -> Self {
        Self { last, count: 1 }
    }
}

impl LanePlan {
    /// Assigns lanes to the rank at `data_rank` in its data-parallel group.
    pub fn new(batch: &BatchConfig, mesh: &Mesh, data_rank: u32) -> Self {
        let tree = LaneTree::new(batch.lanes.get());
        let max_lanes = tree.lanes().div_ceil(mesh.data_size) as usize;
        let keeps_whole_gradients = mesh.keeps_whole_gradients();
        let rounds = if keeps_whole_gradients {
            LaneRounds { lanes_per_round: max_lanes, is_blockwise: false }
        } else {
            mesh.rounds
        };

        let shards = mesh.shards();
        let replica_lanes = tree.lanes_of(data_rank / shards, mesh.data_size / shards);
        let mut own_lanes: Vec<u32> = Vec::new();
        let mut round_subtrees: Vec<Vec<Vec<Subtree>>> = Vec::new();
        for round in 0..max_lanes.div_ceil(rounds.lanes_per_round) as u32 {
            let lanes_by_shard = rounds.lanes_by_shard(replica_lanes.clone(), shards, round);
            own_lanes.extend(lanes_by_shard[(data_rank % shards) as usize].clone());
            let subtrees = lanes_by_shard.into_iter().map(|lanes| tree.owned_subtrees(lanes));
            round_subtrees.push(subtrees.collect());
        }

        // Lanes are spread evenly, so a rank lacks at most one, in the last round.
        let contributing_lanes = own_lanes.len();
        if !keeps_whole_gradients && contributing_lanes < max_lanes {
            let repeated_lane = (0..tree.lanes()).rfind(|lane| !own_lanes.contains(lane));
            own_lanes.extend(repeated_lane);
        }

        let assign = |(index, &lane): (usize, &u32)| AssignedLane {
            lane,
            round: (index / rounds.lanes_per_round) as u32,
            ends_round: (index + 1).is_multiple_of(rounds.lanes_per_round)
                || index + 1 == own_lanes.len(),
            contributes: index < contributing_lanes,
        };
        Self {
            tree,
            assigned_lanes: own_lanes.iter().enumerate().map(assign).collect(),
            round_subtrees,
            microbatches_per_lane: batch.microbatches_per_lane(),
            microbatch_size: batch.microbatch_size(),
        }
    }

    /// Returns the fixed summation tree over all lanes.
    pub fn tree(&self) -> &LaneTree {
        &self.tree
    }

    /// Returns the lanes that this rank computes, in order.
    pub fn assigned_lanes(&self) -> &[AssignedLane] {
        &self.assigned_lanes
    }

    /// Returns the subtrees of lanes that each rank of the shard group computes in a round.
    pub fn round_subtrees(&self, round: u32) -> &[Vec<Subtree>] {
        &self.round_subtrees[round as usize]
    }

    /// Returns a lane's microbatches, numbered across the whole step.
    pub fn microbatches(&self, lane: u32) -> Range<u64> {
        let per_lane = u64::from(self.microbatches_per_lane);
        u64::from(lane) * per_lane..(u64::from(lane) + 1) * per_lane
    }

    /// Returns a microbatch's offset from the step's first sample, and its sample count.
    pub fn samples(&self, microbatch: u64) -> (u64, u64) {
        let size = u64::from(self.microbatch_size);
        (microbatch * size, size)
    }

    /// Returns a lane's range when `total` items are split evenly across the lanes.
    pub fn item_range(&self, lane: u32, total: u64) -> Range<u64> {
        let boundary = |index: u32| u64::from(index) * total / u64::from(self.tree.lanes());
        boundary(lane)..boundary(lane + 1)
    }

    /// Sums per-lane values across all ranks in tree order, and returns the result on every rank.
    /// `local_sums` holds `width` values for each of this rank's lanes.
    pub fn reduce(
        &self,
        communicator: &mut dyn Communicator,
        local_sums: &[(u32, Vec<f64>)],
        width: usize,
    ) -> Result<Vec<f64>, CollectiveError> {
        let mut all_sums = vec![0.0; width * self.tree.lanes() as usize];
        for (lane, sums) in local_sums {
            all_sums[*lane as usize * width..][..width].copy_from_slice(sums);
        }

        // Exactly one rank has nonzero values for each lane, so this all-reduce introduces no
        // rounding.
        communicator.all_reduce(all_sums.as_mut_slice().into(), ReduceOp::Sum)?;

        let mut fold = LaneFold::new(self.tree, |sums: &mut Vec<f64>, values| {
            sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value);
        });
        for (lane, sums) in (0..).zip(all_sums.chunks_exact(width)) {
            fold.push(lane, sums.to_vec());
        }
        Ok(fold.finish().pop().map(|(_, sums)| sums).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;

    #[test]
    fn single_lane_rounds_deal_lanes_as_earlier_releases_do() {
        let lanes = NonZeroU32::new(8).expect("not 0");
        let batch = BatchConfig { global: lanes, lanes, ..Default::default() };
        let lanes_of = |data_rank| {
            let plan = LanePlan::new(&batch, &Mesh::data_parallel(3, 2), data_rank);
            Vec::from_iter(plan.assigned_lanes.iter().map(|assigned| assigned.lane))
        };
        assert_eq!([0, 1, 2].map(lanes_of), [[0, 3, 6], [1, 4, 7], [2, 5, 7]]);
    }

    #[test]
    fn every_lane_counts_once() {
        let lanes = NonZeroU32::new(8).expect("not 0");
        let batch = BatchConfig { global: lanes, lanes, ..Default::default() };
        for zero in 0..=3 {
            for data in 1..=8 {
                let mesh = Mesh::data_parallel(data, zero);
                let assigned_lanes = (0..data).flat_map(|data_rank| {
                    LanePlan::new(&batch, &mesh, data_rank).assigned_lanes.clone()
                });
                let mut contributing_lanes: Vec<u32> = assigned_lanes
                    .filter(|assigned| assigned.contributes)
                    .map(|assigned| assigned.lane)
                    .collect();
                contributing_lanes.sort_unstable();
                assert_eq!(contributing_lanes, (0..8).collect::<Vec<u32>>(), "{mesh:?}");
            }
        }
    }
}
