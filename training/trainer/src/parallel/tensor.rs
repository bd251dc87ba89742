//! Tensor parallelism: connects the ranks that shard each matrix of a layer.
//!
//! Each rank computes its share of the attention heads and MLP features. The blocks themselves
//! specify what must be summed across ranks; see [`TensorGroup`].

use std::sync::{Arc, Mutex};

use api::lock;
use collective::CollectiveError;
use ops::{FlatBuffer, TensorGroup};

use super::peers::{Exchange, PeerGroup};

/// A rank's tensor group, which may consist of this rank only.
pub struct TensorParallelGroup {
    /// The handle that model blocks use.
    pub group: TensorGroup,
    /// The first all-reduce error. The pass continues with invalid values until this is checked.
    failure: Arc<Mutex<Option<CollectiveError>>>,
}

impl TensorParallelGroup {
    /// Creates the group from this rank's index and the group size.
    pub fn new(peers: Option<PeerGroup>, rank_index: usize, rank_count: usize) -> Self {
        let failure: Arc<Mutex<Option<CollectiveError>>> = Arc::default();
        let Some(peers) = peers else {
            return Self { group: TensorGroup::single_rank(), failure };
        };

        let first_failure = Arc::clone(&failure);
        let group = TensorGroup::new(rank_index, rank_count, move |values| {
            let len = values.len();
            peers.run(Exchange::Sum, vec![values]).map(FlatBuffer::concat).unwrap_or_else(|error| {
                lock(&first_failure).get_or_insert(error);
                FlatBuffer::zeros(len, &peers.device)
            })
        });
        Self { group, failure }
    }

    /// Returns an error if the group broke since the last check, which invalidates everything
    /// computed since.
    pub fn check(&self) -> Result<(), CollectiveError> {
        let failure = lock(&self.failure).take();
        failure.map_or(Ok(()), Err)
    }
}
