//! Provides the weight tensors of each model block, such as a layer. Where possible, they are views
//! of the training state. Sharded weights are gathered when a pass needs them.

use std::collections::HashMap;
use std::ops::Range;

use algorithms::ParamTable;
use burn::tensor::Tensor;
use collective::CollectiveError;
use ops::FlatBuffer;

use super::frozen::FrozenState;
use super::gather::{BlockGatherer, GatherLayout, is_matmul_weight};
use super::mesh::Mesh;
use super::peers::PeerGroup;
use crate::state::TrainState;

/// Gathers and caches weights during a step.
pub struct BlockWeights {
    layout: GatherLayout,
    trained: TrainedParams,
    frozen_gatherer: BlockGatherer,
    /// Keyed by block.
    cached_tensors: HashMap<usize, Vec<Tensor<1>>>,
}

/// Fetches trained parameters from the state or from other ranks.
struct TrainedParams {
    is_sharded: bool,
    /// Whether gathered weights stay until the step ends.
    caches_gathered: bool,
    /// The parameters received from other ranks, keyed by owning block.
    received: HashMap<usize, FlatBuffer>,
    gatherer: BlockGatherer,
}

/// The inputs from which weights are assembled.
pub struct WeightSource<'a> {
    pub table: &'a ParamTable,
    pub state: &'a TrainState,
    pub frozen: &'a FrozenState,
    /// The shard group.
    pub peers: &'a PeerGroup,
}

impl BlockWeights {
    pub fn new(mesh: &Mesh, table: &ParamTable, rank: u32) -> Self {
        Self {
            layout: GatherLayout::new(table, mesh, rank, |entry| {
                mesh.gathers_bf16 && is_matmul_weight(entry)
            }),
            trained: TrainedParams {
                is_sharded: mesh.shards() > 1,
                caches_gathered: mesh.zero_stage < 3,
                received: HashMap::new(),
                gatherer: BlockGatherer::default(),
            },
            frozen_gatherer: BlockGatherer::default(),
            cached_tensors: HashMap::new(),
        }
    }

    /// Drops all cached weights at the end of a step, because they are about to change.
    pub fn clear(&mut self) {
        self.cached_tensors.clear();
        self.trained.received.clear();
        self.trained.gatherer.finish_step();
        self.frozen_gatherer.finish_step();
    }

    /// Stores the [`Self::flat_params`] received from the stage that owns a tied `block`.
    pub fn insert_tied(&mut self, block: usize, words: FlatBuffer) {
        self.trained.received.insert(block, words);
    }

    /// Returns the trained parameters that a block owns, as one buffer of words (see `gather.rs`).
    ///
    /// # Errors
    /// If communication with a peer fails.
    pub fn flat_params(
        &mut self,
        block: usize,
        source: &WeightSource<'_>,
    ) -> Result<FlatBuffer, CollectiveError> {
        self.trained.owned_words(block, &self.layout, source)
    }

    /// Returns a block's frozen tensors followed by its trained ones.
    ///
    /// # Errors
    /// If communication with a peer fails.
    pub fn block_tensors(
        &mut self,
        block: usize,
        source: &WeightSource<'_>,
    ) -> Result<Vec<Tensor<1>>, CollectiveError> {
        if let Some(cached_tensors) = self.cached_tensors.get(&block) {
            return Ok(cached_tensors.clone());
        }

        let WeightSource { table, frozen, peers, .. } = *source;
        let trained = self.layout.block_tensors(table, block, |owner| {
            self.trained.owned_words(owner, &self.layout, source)
        })?;
        let tensors = frozen.prepend_to(table, block, trained, &mut self.frozen_gatherer, peers)?;

        if self.trained.caches_gathered {
            self.cached_tensors.insert(block, tensors.clone());
        }
        Ok(tensors)
    }
}

impl TrainedParams {
    fn owned_words(
        &mut self,
        block: usize,
        layout: &GatherLayout,
        source: &WeightSource<'_>,
    ) -> Result<FlatBuffer, CollectiveError> {
        if let Some(words) = self.received.get(&block) {
            return Ok(words.clone());
        }

        let WeightSource { table, state, peers, .. } = *source;
        let own_values = |range: Range<usize>| {
            state.values.view(state.layout.local_range(&range).unwrap_or_default())
        };
        if !self.is_sharded {
            return Ok(own_values(table.block_range(block)));
        }

        let words = self.gatherer.gather(block, layout, peers, |block| {
            let slices = layout.own_slices(table, block).into_iter();
            let slices = slices.map(|(index, range)| (index, own_values(range)));
            layout.pack_shard(block, slices, &peers.device)
        })?;
        // Only tied embeddings are requested twice, and those are never packed.
        if self.caches_gathered && !layout.packs_block(table, block) {
            self.received.insert(block, words.clone());
        }
        Ok(words)
    }
}
