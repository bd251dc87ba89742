//! Data parallelism in lanes: which microbatches a rank computes, and how their sums become one.
//!
//! Microbatches are grouped into L fixed lanes. Within a lane they are added one after another; the
//! lanes are summed in one fixed binary tree. A rank computes whole lanes, so the bits do not depend
//! on the number of ranks.

use std::ops::Range;

use api::job::Batch;
use collective::{CollectiveError, Communicator, LaneFold, LaneTree, ReduceOp};

use super::mesh::Mesh;

/// The lanes of a job and this rank's share of them.
#[derive(Debug)]
pub struct Lanes {
    tree: LaneTree,
    turns: Vec<OwnLane>,
    microbatches_per_lane: u32,
    microbatch_size: u32,
}

/// A lane that a rank computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnLane {
    /// Which lane.
    pub lane: u32,
    /// How many this rank has computed before.
    pub round: u32,
    /// Whether the result counts. If ranks gather weights from each other, all compute the same number
    /// of lanes. A rank for which there is none left computes one again.
    pub counts: bool,
}

impl Lanes {
    /// The share of the rank at `place` in its data-parallel group: a contiguous run of lanes, or every
    /// n-th lane if the ranks divide the gradients.
    pub fn new(batch: &Batch, mesh: &Mesh, place: u32) -> Self {
        let tree = LaneTree::new(batch.lanes.get());
        let turns = if mesh.zero < 2 {
            let own = tree.lanes_of(place, mesh.data);
            let turn = |(round, lane)| OwnLane { lane, round, counts: true };
            (0..).zip(own).map(turn).collect()
        } else {
            let turn = |round: u32| {
                let lane = round * mesh.data + place;
                let counts = lane < tree.lanes();
                OwnLane { lane: lane.min(tree.lanes() - 1), round, counts }
            };
            (0..tree.lanes().div_ceil(mesh.data)).map(turn).collect()
        };
        Self {
            tree,
            turns,
            microbatches_per_lane: batch.microbatches_per_lane(),
            microbatch_size: batch.microbatch_size(),
        }
    }

    /// The fixed tree over all lanes.
    pub fn tree(&self) -> &LaneTree {
        &self.tree
    }

    /// The lanes that this rank computes, in order.
    pub fn turns(&self) -> &[OwnLane] {
        &self.turns
    }

    /// The microbatches of a lane, numbered over the whole step.
    pub fn microbatches(&self, lane: u32) -> Range<u64> {
        let per_lane = u64::from(self.microbatches_per_lane);
        u64::from(lane) * per_lane..(u64::from(lane) + 1) * per_lane
    }

    /// The samples of a microbatch: (offset from the step's first sample, count).
    pub fn samples(&self, microbatch: u64) -> (u64, u64) {
        let size = u64::from(self.microbatch_size);
        (microbatch * size, size)
    }

    /// The items of one lane when `total` items are divided among the lanes in contiguous runs.
    pub fn deal(&self, lane: u32, total: u64) -> Range<u64> {
        let edge = |l: u32| u64::from(l) * total / u64::from(self.tree.lanes());
        edge(lane)..edge(lane + 1)
    }

    /// Adds sums of lanes over all ranks, in the order of the tree; every rank gets the result. `own`
    /// holds the sums of this rank's lanes, `width` each.
    pub fn reduce(
        &self,
        communicator: &mut dyn Communicator,
        own: &[(u32, Vec<f64>)],
        width: usize,
    ) -> Result<Vec<f64>, CollectiveError> {
        let mut all = vec![0.0; width * self.tree.lanes() as usize];
        for (lane, sums) in own {
            all[*lane as usize * width..][..width].copy_from_slice(sums);
        }
        // One rank has the sums of a lane and the others have 0, so nothing is rounded here.
        communicator.all_reduce(all.as_mut_slice().into(), ReduceOp::Sum)?;
        let mut fold = LaneFold::new(self.tree, |sums: &mut Vec<f64>, values| {
            sums.iter_mut().zip(values).for_each(|(sum, value)| *sum += value);
        });
        for (lane, sums) in (0..).zip(all.chunks_exact(width)) {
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
        let batch = Batch { global: lanes, lanes, ..Default::default() };
        for zero in 0..=3 {
            for data in 1..=8 {
                let mesh = Mesh::of_data(data, zero);
                let turns = (0..data).flat_map(|p| Lanes::new(&batch, &mesh, p).turns.clone());
                let mut counted: Vec<u32> =
                    turns.filter(|turn| turn.counts).map(|turn| turn.lane).collect();
                counted.sort_unstable();
                assert_eq!(counted, (0..8).collect::<Vec<u32>>(), "{mesh:?}");
            }
        }
    }
}
