//! Deterministic data parallelism: which microbatches a rank computes, and how their sums are
//! combined.
//!
//! Microbatches are grouped into a fixed number of *lanes*. Within a lane, microbatches are added
//! one after another. The lanes are then summed in one fixed binary tree. A rank computes whole
//! lanes, so the order of additions, and thus the rounding, does not depend on the number of ranks.

use std::ops::Range;

use api::job::BatchConfig;
use collective::{CollectiveError, Communicator, LaneFold, LaneTree, ReduceOp};

use super::mesh::Mesh;

/// The lanes of a job and this rank's share of them.
#[derive(Debug)]
pub struct LanePlan {
    tree: LaneTree,
    assigned_lanes: Vec<AssignedLane>,
    microbatches_per_lane: u32,
    microbatch_size: u32,
}

/// A lane that a rank computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AssignedLane {
    /// The lane's index.
    pub lane: u32,
    /// The number of lanes that this rank computes before this one.
    pub round: u32,
    /// Whether the result is used. Ranks that gather weights from each other must all compute the
    /// same number of lanes, so a rank with none left repeats one and discards the result.
    pub contributes: bool,
}

impl LanePlan {
    /// Assigns lanes to the rank at `data_rank` in its data-parallel group: a contiguous range, or
    /// every n-th lane if gradients are sharded.
    pub fn new(batch: &BatchConfig, mesh: &Mesh, data_rank: u32) -> Self {
        let tree = LaneTree::new(batch.lanes.get());
        let assigned_lanes = if mesh.zero_stage < 2 {
            let local_lanes = tree.lanes_of(data_rank, mesh.data_size);
            let assign = |(round, lane)| AssignedLane { lane, round, contributes: true };
            (0..).zip(local_lanes).map(assign).collect()
        } else {
            let assign = |round: u32| {
                let lane = round * mesh.data_size + data_rank;
                let contributes = lane < tree.lanes();
                AssignedLane { lane: lane.min(tree.lanes() - 1), round, contributes }
            };
            (0..tree.lanes().div_ceil(mesh.data_size)).map(assign).collect()
        };

        Self {
            tree,
            assigned_lanes,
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
