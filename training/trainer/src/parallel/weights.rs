//! Provides the weight tensors of each model block, such as a layer. Where possible, they are views
//! of the training state.
//!
//! If the weights are sharded across a data-parallel group, a block is gathered when a pass needs
//! it, and the block that followed it in the previous step is prefetched. All ranks in the group
//! request the same blocks in the same order.

use std::collections::{BTreeSet, HashMap};

use algorithms::ParamTable;
use burn::tensor::Tensor;
use collective::CollectiveError;
use ops::FlatBuffer;

use super::mesh::{Mesh, shard_edges};
use super::peers::{Exchange, PeerGroup, PendingExchange};
use super::pieces::{FlatSegments, padded_shard_len, strip_padding};
use crate::state::TrainState;

/// Gathers and caches weights during a step.
pub struct BlockWeights {
    /// The boundaries of each block's shards in the flat parameter buffer.
    edges: Vec<Vec<usize>>,
    /// Which shard this rank holds.
    shard: usize,
    /// Whether gathered weights stay until the step ends.
    caches_gathered: bool,
    /// Keyed by block.
    cached_tensors: HashMap<usize, Vec<Tensor<1>>>,
    /// The parameters received from other ranks, keyed by owning block.
    received_params: HashMap<usize, FlatBuffer>,
    /// A block that is being gathered before it is needed.
    prefetch: Option<(usize, PendingExchange)>,
    /// The blocks that were gathered in this step, in order.
    gather_order: Vec<usize>,
    /// The previous step's order, which predicts what to prefetch.
    previous_gather_order: Vec<usize>,
}

/// The inputs from which weights are assembled.
pub struct WeightSource<'a> {
    pub table: &'a ParamTable,
    pub state: &'a TrainState,
    /// The data-parallel group.
    pub peers: &'a PeerGroup,
}

impl BlockWeights {
    pub fn new(mesh: &Mesh, table: &ParamTable, rank: u32) -> Self {
        let edges = |block| shard_edges(table, block, mesh.shards());
        Self {
            edges: (0..table.blocks.len()).map(edges).collect(),
            shard: (mesh.data_rank_and_stage(rank).0 % mesh.shards()) as usize,
            caches_gathered: mesh.zero_stage < 3,
            cached_tensors: HashMap::new(),
            received_params: HashMap::new(),
            prefetch: None,
            gather_order: Vec::new(),
            previous_gather_order: Vec::new(),
        }
    }

    /// Drops all cached weights at the end of a step, because they are about to change.
    pub fn clear(&mut self) {
        self.cached_tensors.clear();
        self.received_params.clear();
        self.prefetch = None;
        self.previous_gather_order = std::mem::take(&mut self.gather_order);
    }

    /// Stores tied parameters received from the stage that owns `block`.
    pub fn insert_tied(&mut self, block: usize, values: FlatBuffer) {
        self.received_params.insert(block, values);
    }

    /// Returns the parameters that a block owns, as one flat buffer.
    ///
    /// # Errors
    /// If communication with a peer fails.
    pub fn flat_params(
        &mut self,
        block: usize,
        source: &WeightSource<'_>,
    ) -> Result<FlatBuffer, CollectiveError> {
        if let Some(received_params) = self.received_params.get(&block) {
            return Ok(received_params.clone());
        }
        // Two boundaries mean a single shard, so this rank holds the whole block.
        if self.edges[block].len() == 2 {
            return Ok(self.local_shard(block, source.state));
        }

        let gathered = self.gather(block, source)?;
        self.received_params.extend(self.caches_gathered.then(|| (block, gathered.clone())));
        Ok(gathered)
    }

    /// Returns a block's parameter tensors.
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

        let entries = source.table.blocks[block].iter().map(|entry| &source.table.entries[*entry]);
        let mut segments = FlatSegments::default();
        for owner in entries.clone().map(|entry| entry.block).collect::<BTreeSet<_>>() {
            segments.extend(FlatSegments::new(
                self.edges[owner][0],
                [self.flat_params(owner, source)?],
            ));
        }

        let tensors: Vec<_> =
            entries.map(|entry| entry.to_tensor(segments.get(entry.range.clone()))).collect();
        self.cached_tensors.extend(self.caches_gathered.then(|| (block, tensors.clone())));
        Ok(tensors)
    }

    /// Returns this rank's shard of a block, which may be empty.
    fn local_shard(&self, block: usize, state: &TrainState) -> FlatBuffer {
        let edges = &self.edges[block][self.shard..];
        state.values.view(state.layout.local_range(&(edges[0]..edges[1])).unwrap_or_default())
    }

    fn gather(
        &mut self,
        block: usize,
        source: &WeightSource<'_>,
    ) -> Result<FlatBuffer, CollectiveError> {
        let current = match self.prefetch.take() {
            Some((prefetched_block, pending)) if prefetched_block == block => pending,
            _ => self.start_gather(block, source)?,
        };

        self.gather_order.push(block);
        if let Some(next) = self.previous_gather_order.get(self.gather_order.len()).copied() {
            self.prefetch = Some((next, self.start_gather(next, source)?));
        }

        Ok(strip_padding(FlatBuffer::concat(current.wait()?.0), &self.edges[block]))
    }

    fn start_gather(
        &self,
        block: usize,
        source: &WeightSource<'_>,
    ) -> Result<PendingExchange, CollectiveError> {
        let local_shard = self.local_shard(block, source.state);
        let zeros = FlatBuffer::zeros(
            padded_shard_len(&self.edges[block]) - local_shard.len(),
            &source.peers.device,
        );
        source
            .peers
            .start_exchange(Exchange::Gather, vec![FlatBuffer::concat([local_shard, zeros])])
    }
}
