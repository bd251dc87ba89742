//! Deterministic data parallelism for learners.
//!
//! Each step's work is split into a fixed number of *lanes*, whose results are either summed or
//! gathered. Each rank computes some of the lanes, using all its threads. As long as a lane's
//! result depends only on its index, the combined result is bit-identical for any number of ranks
//! and threads.

use std::ops::{AddAssign, Range};

use api_job::Rank;
use bytemuck::Pod;
use collective::{Buffer, BufferMut, Communicator, LaneFold, LaneTree, PartialSum, ReduceOp};
use rayon::prelude::*;

use crate::error::LearnError;

/// One fixed share of a step's work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lane {
    /// The lane's zero-based index.
    pub index: u32,
    /// The number of lanes.
    pub count: u32,
}

impl Lane {
    /// Returns this lane's slice of `items`, which can be empty.
    pub fn share(self, items: Range<u64>) -> Range<u64> {
        let len = items.end - items.start;
        let boundary = |lane: u32| items.start + u64::from(lane) * len / u64::from(self.count);
        boundary(self.index)..boundary(self.index + 1)
    }

    /// Returns this lane's items at the given `positions` of a pass over all items, which are stored
    /// in consecutive partitions of `partition_rows` items. The lanes share a single partition.
    /// Otherwise each lane has its own, and advances through it in proportion to its size.
    pub(crate) fn partitioned_share(
        self,
        partition_rows: &[u64],
        positions: Range<u64>,
    ) -> Range<u64> {
        if partition_rows.len() == 1 {
            return self.share(positions);
        }

        let index = self.index as usize;
        let first_item: u64 = partition_rows[..index].iter().sum();
        let boundary = |count| {
            first_item
                + apportion(count, partition_rows).nth(index).expect("a partition for each lane")
        };
        boundary(positions.start)..boundary(positions.end)
    }

    /// Returns the index of the partition that this lane reads.
    pub(crate) fn partition(self, partition_rows: &[u64]) -> usize {
        if partition_rows.len() == 1 { 0 } else { self.index as usize }
    }
}

/// Divides `count` in proportion to `sizes`. The shares add up to `count`, and none of them shrinks
/// when `count` grows.
pub(crate) fn apportion(mut count: u64, sizes: &[u64]) -> impl Iterator<Item = u64> {
    let mut remaining_size: u64 = sizes.iter().sum();
    sizes.iter().map(move |&size| {
        let share =
            (u128::from(count) * u128::from(size) / u128::from(remaining_size.max(1))) as u64;
        count -= share;
        remaining_size -= size;
        share
    })
}

/// Runs a job's lanes across ranks and combines their results.
pub struct LaneExecutor<'a> {
    /// Fixes the order in which the lanes' results are added.
    tree: LaneTree,
    /// `None` if this is the only rank.
    group: Option<&'a mut dyn Communicator>,
}

impl<'a> LaneExecutor<'a> {
    /// Distributes the lanes over the ranks in `group`.
    pub fn new(lanes: u32, group: &'a mut dyn Communicator) -> Self {
        Self { tree: LaneTree::new(lanes), group: Some(group).filter(|it| it.world_size() > 1) }
    }

    /// Runs all lanes in this process.
    pub fn single_rank(lanes: u32) -> Self {
        Self { tree: LaneTree::new(lanes), group: None }
    }

    /// Returns the total number of lanes.
    pub fn count(&self) -> u32 {
        self.tree.lanes()
    }

    /// Gives each lane a zeroed buffer of `width` elements to accumulate into, and returns the sum
    /// over all lanes.
    pub fn sum<T: Pod + AddAssign + Send + Sync>(
        &mut self,
        width: usize,
        accumulate: impl Fn(Lane, &mut [T]) -> Result<(), LearnError> + Sync,
    ) -> Result<Vec<T>, LearnError>
    where
        for<'b> Buffer<'b>: From<&'b [T]>,
        for<'b> BufferMut<'b>: From<&'b mut [T]>,
    {
        let local_sums = self.run_local_lanes(|lane| {
            let mut sums = vec![T::zeroed(); width];
            accumulate(lane, &mut sums).map(|()| sums)
        })?;

        let mut fold = LaneFold::new(self.tree, |sums: &mut Vec<T>, other| {
            ops::vectorized!(sums.iter_mut().zip(&other).for_each(|(sum, value)| *sum += *value));
        });
        self.local_lanes().zip(local_sums).for_each(|(lane, sums)| fold.push(lane, sums));
        let mut subtrees = fold.finish();
        let Some(group) = self.group.as_mut().filter(|_| width > 0) else {
            return Ok(subtrees.pop().map(|(_, sums)| sums).unwrap_or_default());
        };

        let partials = subtrees.iter();
        let partials: Vec<_> = partials
            .map(|(subtree, sums)| PartialSum { subtree: *subtree, data: Buffer::from(&sums[..]) })
            .collect();
        let mut total = vec![T::zeroed(); width];
        group.reduce_lanes(&self.tree, &partials, BufferMut::from(&mut total[..]))?;
        Ok(total)
    }

    /// Has each lane compute a list of any length, such as the matrix rows that it updates. Returns
    /// all lists in lane order.
    pub fn gather<T: Pod + Send>(
        &mut self,
        compute_list: impl Fn(Lane) -> Result<Vec<T>, LearnError> + Sync,
    ) -> Result<Vec<Vec<T>>, LearnError> {
        let local_lists = self.run_local_lanes(compute_list)?;
        let local_range = self.local_lanes();
        let count = self.count() as usize;
        let Some(group) = &mut self.group else { return Ok(local_lists) };

        // Exchange the lengths first, so that every rank can allocate the lists that it receives.
        let mut lists = vec![Vec::new(); count];
        let mut lengths = vec![0_i64; count];
        for (lane, list) in local_range.zip(local_lists) {
            lengths[lane as usize] = list.len() as i64;
            lists[lane as usize] = list;
        }
        group.all_reduce(lengths.as_mut_slice().into(), ReduceOp::Sum)?;

        for rank in 0..group.world_size() {
            for lane in self.tree.lanes_of(rank, group.world_size()).map(|lane| lane as usize) {
                lists[lane].resize(lengths[lane] as usize, T::zeroed());
                if !lists[lane].is_empty() {
                    let bytes: &mut [u8] = bytemuck::cast_slice_mut(&mut lists[lane]);
                    group.broadcast(bytes.into(), Rank(rank))?;
                }
            }
        }
        Ok(lists)
    }

    /// Returns the lanes that this rank computes.
    pub fn local_lanes(&self) -> Range<u32> {
        let lanes_of_rank =
            |group: &&mut dyn Communicator| self.tree.lanes_of(group.rank().0, group.world_size());
        self.group.as_ref().map_or(0..self.count(), lanes_of_rank)
    }

    /// Runs this rank's lanes in parallel. If any fail, returns the error of the first in lane
    /// order.
    fn run_local_lanes<R: Send>(
        &self,
        work: impl Fn(Lane) -> Result<R, LearnError> + Sync,
    ) -> Result<Vec<R>, LearnError> {
        let count = self.count();
        let lanes = self.local_lanes().into_par_iter().with_max_len(1);
        let results: Vec<_> = lanes.map(|index| work(Lane { index, count })).collect();
        results.into_iter().collect()
    }
}
