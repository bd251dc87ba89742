//! The tensor-parallel group: the ranks across which a model's matrices are sharded.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use crate::flat::FlatBuffer;

type AllReduceFn = dyn FnMut(FlatBuffer) -> FlatBuffer + Send;

/// A rank's index in its tensor-parallel group, and its connection to the other ranks. All ranks in
/// the group run the same passes, so they all-reduce the same tensors in the same order.
#[derive(Clone)]
pub struct TensorGroup {
    rank_index: usize,
    rank_count: usize,
    all_reduce: Arc<Mutex<AllReduceFn>>,
}

impl TensorGroup {
    /// Creates a group with only one rank.
    pub fn single_rank() -> Self {
        // Rank 0 of 1, whose all-reduce returns its input.
        Self::new(0, 1, |values| values)
    }

    /// Creates the group as seen from one rank. `all_reduce` sums the values of all ranks and must
    /// return bit-identical results on each. It cannot return an error, so if communication fails,
    /// the code that supplied it must abandon the pass.
    pub fn new(
        rank_index: usize,
        rank_count: usize,
        all_reduce: impl FnMut(FlatBuffer) -> FlatBuffer + Send + 'static,
    ) -> Self {
        Self { rank_index, rank_count, all_reduce: Arc::new(Mutex::new(all_reduce)) }
    }

    /// Returns this rank's zero-based index in the group.
    pub fn rank_index(&self) -> usize {
        self.rank_index
    }

    /// Returns the number of ranks in the group.
    pub fn rank_count(&self) -> usize {
        self.rank_count
    }

    /// Returns the local index of a row or class, if this rank owns it. Each rank owns
    /// `items_per_rank` consecutive items.
    pub fn local_index(&self, index: usize, items_per_rank: usize) -> Option<usize> {
        index
            .checked_sub(self.rank_index * items_per_rank)
            .filter(|offset| *offset < items_per_rank)
    }

    /// Concatenates the values of all ranks. Every rank must pass the same number of values.
    pub fn all_gather(&self, local_values: &[f32]) -> Vec<f32> {
        let mut padded_values = vec![0.0; self.rank_count * local_values.len()];
        padded_values[self.rank_index * local_values.len()..][..local_values.len()]
            .copy_from_slice(local_values);
        // The other ranks contribute zeros to this range, so the sum is exact.
        self.all_reduce(padded_values.into()).read().into_owned()
    }

    /// Sums the values of all ranks.
    pub fn all_reduce(&self, values: FlatBuffer) -> FlatBuffer {
        let mut all_reduce = self.all_reduce.lock().unwrap_or_else(PoisonError::into_inner);
        (*all_reduce)(values)
    }
}

impl fmt::Debug for TensorGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rank {} of {} in a tensor group", self.rank_index, self.rank_count)
    }
}
