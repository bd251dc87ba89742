//! Tensor parallelism: the connection between ranks that divide each matrix of a layer.
//!
//! Every rank computes its heads and its features of the perceptrons. The blocks themselves say what
//! has to be added up over the ranks, see [`TensorGroup`].

use std::sync::{Arc, Mutex};

use api::lock;
use collective::CollectiveError;
use ops::{Flat, TensorGroup};

use super::peers::{Exchange, Peers};

/// A rank's tensor group, which may consist of this rank only.
pub struct Matrices {
    /// For the blocks.
    pub group: TensorGroup,
    /// Why a tensor could not be added up. The pass then goes on with wrong numbers until it is checked.
    failure: Arc<Mutex<Option<CollectiveError>>>,
}

impl Matrices {
    /// The group of a rank with this place among so many.
    pub fn new(peers: Option<Peers>, rank: (usize, usize)) -> Self {
        let failure: Arc<Mutex<Option<CollectiveError>>> = Arc::default();
        let Some(peers) = peers else {
            return Self { group: TensorGroup::alone(), failure };
        };
        let first = Arc::clone(&failure);
        let group = TensorGroup::new(rank, move |values| {
            let len = values.len();
            peers.run(Exchange::Sum, vec![values]).map(Flat::joined).unwrap_or_else(|error| {
                lock(&first).get_or_insert(error);
                Flat::zeros(len, &peers.device)
            })
        });
        Self { group, failure }
    }

    /// An error if what was computed since the last check is wrong because the group broke.
    pub fn check(&self) -> Result<(), CollectiveError> {
        let failure = lock(&self.failure).take();
        failure.map_or(Ok(()), Err)
    }
}
