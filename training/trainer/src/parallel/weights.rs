//! The weights of the blocks, as tensors for a pass. They are views of the state if possible.
//!
//! If the ranks of a data-parallel group divide the weights among them, they gather a block when a
//! pass needs it. Meanwhile they gather the block that came next in the step before. All ranks of the
//! group ask for the same blocks in the same order.

use std::collections::{BTreeSet, HashMap};

use algorithms::Table;
use burn::tensor::Tensor;
use collective::CollectiveError;
use ops::Flat;

use super::mesh::{Mesh, shard_edges};
use super::peers::{Begun, Exchange, Peers};
use super::pieces::{Pieces, part_length, unpadded};
use crate::state::TrainState;

/// The weights, while a step needs them.
pub struct Weights {
    /// The edges of each block's shards.
    edges: Vec<Vec<usize>>,
    /// Which shard this rank holds.
    shard: usize,
    /// Whether gathered weights stay until the step ends.
    keeps: bool,
    /// The tensors of blocks.
    kept: HashMap<usize, Vec<Tensor<1>>>,
    /// The own parameters of blocks that have come from other ranks.
    received: HashMap<usize, Flat>,
    /// A block that is being gathered before it is needed.
    ahead: Option<(usize, Begun)>,
    /// The blocks that were gathered in this step, in order.
    asked: Vec<usize>,
    /// Those of the step before.
    before: Vec<usize>,
}

/// What weights are made of.
pub struct Source<'a> {
    pub table: &'a Table,
    pub state: &'a TrainState,
    /// The data-parallel group.
    pub peers: &'a Peers,
}

impl Weights {
    pub fn new(mesh: &Mesh, table: &Table, rank: u32) -> Self {
        let edges = |block| shard_edges(table, block, mesh.shards());
        Self {
            edges: (0..table.blocks.len()).map(edges).collect(),
            shard: (mesh.place(rank).0 % mesh.shards()) as usize,
            keeps: mesh.zero < 3,
            kept: HashMap::new(),
            received: HashMap::new(),
            ahead: None,
            asked: Vec::new(),
            before: Vec::new(),
        }
    }

    /// Ends a step: the weights are about to change.
    pub fn clear(&mut self) {
        self.kept.clear();
        self.received.clear();
        self.ahead = None;
        self.before = std::mem::take(&mut self.asked);
    }

    /// Takes the own parameters of a block of another stage, with which blocks of this one share them.
    pub fn borrow(&mut self, block: usize, values: Flat) {
        self.received.insert(block, values);
    }

    /// A block's own parameters, flat.
    ///
    /// # Errors
    /// If the group breaks.
    pub fn flat(&mut self, block: usize, source: &Source<'_>) -> Result<Flat, CollectiveError> {
        if let Some(received) = self.received.get(&block) {
            return Ok(received.clone());
        }
        if self.edges[block].len() == 2 {
            return Ok(self.own(block, source.state));
        }
        let gathered = self.gather(block, source)?;
        self.received.extend(self.keeps.then(|| (block, gathered.clone())));
        Ok(gathered)
    }

    /// The tensors of a block's parameters.
    ///
    /// # Errors
    /// If the group breaks.
    pub fn block(
        &mut self,
        block: usize,
        source: &Source<'_>,
    ) -> Result<Vec<Tensor<1>>, CollectiveError> {
        if let Some(kept) = self.kept.get(&block) {
            return Ok(kept.clone());
        }
        let entries = source.table.blocks[block].iter().map(|entry| &source.table.entries[*entry]);
        let mut pieces = Pieces::default();
        for owner in entries.clone().map(|entry| entry.block).collect::<BTreeSet<_>>() {
            pieces.extend(Pieces::new(self.edges[owner][0], [self.flat(owner, source)?]));
        }
        let tensors: Vec<_> =
            entries.map(|entry| entry.tensor(pieces.get(entry.range.clone()))).collect();
        self.kept.extend(self.keeps.then(|| (block, tensors.clone())));
        Ok(tensors)
    }

    /// This rank's shard of a block, which may be empty.
    fn own(&self, block: usize, state: &TrainState) -> Flat {
        let edges = &self.edges[block][self.shard..];
        state.values.view(state.layout.local(&(edges[0]..edges[1])).unwrap_or_default())
    }

    fn gather(&mut self, block: usize, source: &Source<'_>) -> Result<Flat, CollectiveError> {
        let now = match self.ahead.take() {
            Some((begun, work)) if begun == block => work,
            _ => self.begin(block, source)?,
        };
        self.asked.push(block);
        if let Some(next) = self.before.get(self.asked.len()).copied() {
            self.ahead = Some((next, self.begin(next, source)?));
        }
        Ok(unpadded(Flat::joined(now.wait()?.0), &self.edges[block]))
    }

    fn begin(&self, block: usize, source: &Source<'_>) -> Result<Begun, CollectiveError> {
        let own = self.own(block, source.state);
        let zeros = Flat::zeros(part_length(&self.edges[block]) - own.len(), &source.peers.device);
        source.peers.begin(Exchange::Gather, vec![Flat::joined([own, zeros])])
    }
}
