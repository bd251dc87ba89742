//! The two ways in which a step combines work: sums, and lists.
//!
//! The work is cut into a fixed number of lanes. A rank computes some of them, with all its threads. What a lane yields
//! must depend on nothing but its number, and then the result has the same bits for any number of ranks and threads.

use std::ops::{AddAssign, Range};

use api_job::Rank;
use bytemuck::Pod;
use collective::{Buffer, BufferMut, Communicator, LaneFold, LaneTree, Partial, ReduceOp};
use rayon::prelude::*;

use crate::error::LearnError;

/// One of the parts of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lane {
    /// Its number, from 0.
    pub index: u32,
    /// The number of lanes.
    pub count: u32,
}

impl Lane {
    /// Its part of some items. It can be empty.
    pub fn share(self, items: Range<u64>) -> Range<u64> {
        let len = items.end - items.start;
        let edge = |lane: u32| items.start + u64::from(lane) * len / u64::from(self.count);
        edge(self.index)..edge(self.index + 1)
    }
}

/// The lanes of a job, and the ranks that compute them.
pub struct Lanes<'a> {
    tree: LaneTree,
    /// Absent if this is the only rank.
    group: Option<&'a mut dyn Communicator>,
}

impl<'a> Lanes<'a> {
    /// Lanes that the ranks of a group share.
    pub fn new(lanes: u32, group: &'a mut dyn Communicator) -> Self {
        Self { tree: LaneTree::new(lanes), group: Some(group).filter(|it| it.world_size() > 1) }
    }

    /// Lanes that this process computes alone.
    pub fn alone(lanes: u32) -> Self {
        Self { tree: LaneTree::new(lanes), group: None }
    }

    /// The number of lanes.
    pub fn count(&self) -> u32 {
        self.tree.lanes()
    }

    /// Every lane adds to `width` zeros. Returns the total of all lanes.
    pub fn sum<T: Pod + AddAssign + Send + Sync>(
        &mut self,
        width: usize,
        add: impl Fn(Lane, &mut [T]) -> Result<(), LearnError> + Sync,
    ) -> Result<Vec<T>, LearnError>
    where
        for<'b> Buffer<'b>: From<&'b [T]>,
        for<'b> BufferMut<'b>: From<&'b mut [T]>,
    {
        let own = self.compute(|lane| {
            let mut sums = vec![T::zeroed(); width];
            add(lane, &mut sums).map(|()| sums)
        })?;
        let mut fold = LaneFold::new(self.tree, |sums: &mut Vec<T>, more| {
            ops::vectorized!(sums.iter_mut().zip(&more).for_each(|(sum, value)| *sum += *value));
        });
        self.own().zip(own).for_each(|(lane, sums)| fold.push(lane, sums));
        let mut subtrees = fold.finish();
        let Some(group) = self.group.as_mut().filter(|_| width > 0) else {
            return Ok(subtrees.pop().map(|(_, sums)| sums).unwrap_or_default());
        };
        let partials = subtrees.iter();
        let partials: Vec<_> = partials
            .map(|(subtree, sums)| Partial { subtree: *subtree, data: Buffer::from(&sums[..]) })
            .collect();
        let mut total = vec![T::zeroed(); width];
        group.reduce_lanes(&self.tree, &partials, BufferMut::from(&mut total[..]))?;
        Ok(total)
    }

    /// Every lane makes a list of any length, such as the rows of a large matrix that it changes. Returns all lists, in the
    /// order of the lanes.
    pub fn gather<T: Pod + Send>(
        &mut self,
        make: impl Fn(Lane) -> Result<Vec<T>, LearnError> + Sync,
    ) -> Result<Vec<Vec<T>>, LearnError> {
        let (made, own, count) = (self.compute(make)?, self.own(), self.count() as usize);
        let Some(group) = &mut self.group else { return Ok(made) };
        let (mut lists, mut lengths) = (vec![Vec::new(); count], vec![0_i64; count]);
        for (lane, list) in own.zip(made) {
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

    fn own(&self) -> Range<u32> {
        let of_rank =
            |group: &&mut dyn Communicator| self.tree.lanes_of(group.rank().0, group.world_size());
        self.group.as_ref().map_or(0..self.count(), of_rank)
    }

    /// The results of this rank's lanes, or the error of the first that has failed.
    fn compute<R: Send>(
        &self,
        work: impl Fn(Lane) -> Result<R, LearnError> + Sync,
    ) -> Result<Vec<R>, LearnError> {
        let count = self.count();
        let lanes = self.own().into_par_iter().with_max_len(1);
        let results: Vec<_> = lanes.map(|index| work(Lane { index, count })).collect();
        results.into_iter().collect()
    }
}
