//! The ranks that divide the matrices of a model among them.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use crate::flat::Flat;

type Sum = dyn FnMut(Flat) -> Flat + Send;

/// A rank's place in its tensor group, and its connection to the others. All ranks of the group compute
/// the same passes, so they add up the same tensors in the same order.
#[derive(Clone)]
pub struct TensorGroup {
    place: usize,
    ranks: usize,
    sum: Arc<Mutex<Sum>>,
}

impl TensorGroup {
    /// A group of one rank.
    pub fn alone() -> Self {
        Self::new((0, 1), |values| values)
    }

    /// The group of a rank with this place among so many. `sum` adds up the values of all ranks, with the
    /// same bits on each. If it cannot, the host must abandon the pass.
    pub fn new(
        (place, ranks): (usize, usize),
        sum: impl FnMut(Flat) -> Flat + Send + 'static,
    ) -> Self {
        Self { place, ranks, sum: Arc::new(Mutex::new(sum)) }
    }

    /// This rank's place among them, from 0.
    pub fn place(&self) -> usize {
        self.place
    }

    /// Number of ranks.
    pub fn ranks(&self) -> usize {
        self.ranks
    }

    /// The local index of a row or class, if this rank has it. Every rank has `each` consecutive ones.
    pub fn own(&self, index: usize, each: usize) -> Option<usize> {
        index.checked_sub(self.place * each).filter(|own| *own < each)
    }

    /// The values of all ranks, one after another. All have equally many.
    pub fn gather(&self, own: &[f32]) -> Vec<f32> {
        let mut all = vec![0.0; self.ranks * own.len()];
        all[self.place * own.len()..][..own.len()].copy_from_slice(own);
        // The others have 0 there, so nothing is rounded.
        self.sum(all.into()).read().into_owned()
    }

    /// Adds up the values of all ranks.
    pub fn sum(&self, values: Flat) -> Flat {
        let mut sum = self.sum.lock().unwrap_or_else(PoisonError::into_inner);
        (*sum)(values)
    }
}

impl fmt::Debug for TensorGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rank {} of {} in a tensor group", self.place, self.ranks)
    }
}
