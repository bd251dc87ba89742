//! A model's parameters in one flat buffer, with a table of where each of them is.
//!
//! Reducing, clipping, updating and checkpointing are passes over memory; only the forward pass
//! needs tensors.

use std::ops::Range;

use burn::tensor::Tensor;

use crate::block::{Model, ParamSpec};
use crate::init::initial_values;

/// One parameter's place in the flat buffers.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// Name, shape, initial values, weight decay.
    pub spec: ParamSpec,
    /// Its elements in every flat buffer: all, or those of this rank.
    pub range: Range<usize>,
    /// The first block that uses it. Its gradient is complete when that block's is.
    pub block: usize,
    /// Number of ranks that divide it among them.
    pub ranks: usize,
}

/// The parameters of a model in block order, then in the block's own order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Table {
    /// In flat order, without gaps.
    pub entries: Vec<Entry>,
    /// The entries that each block uses, in the block's own order.
    pub blocks: Vec<Vec<usize>>,
    /// Elements in all.
    pub len: usize,
    /// The table of the weights that are not trained, if there are any. They are in no flat buffer.
    pub frozen: Option<Box<Table>>,
}

impl Table {
    /// The table of a model.
    pub fn of(model: &Model) -> Self {
        let frozen = Self::new(model.blocks.iter().map(|block| block.frozen.clone()));
        let frozen = (frozen.len > 0).then(|| frozen.into());
        Self { frozen, ..Self::new(model.blocks.iter().map(|block| block.params.clone())) }
    }

    /// The table of blocks with these parameters. A block shares a parameter with an earlier one by
    /// naming it too.
    pub fn new(blocks: impl IntoIterator<Item = Vec<ParamSpec>>) -> Self {
        let mut table = Self::default();
        for (block, params) in blocks.into_iter().enumerate() {
            let mut uses = Vec::with_capacity(params.len());
            for spec in params {
                // Only a parameter of another block can be shared.
                let known = table.entries.iter().position(|entry| entry.spec.name == spec.name);
                uses.push(known.unwrap_or(table.entries.len()));
                if known.is_none() {
                    let range = table.len..table.len + spec.elements();
                    table.len = range.end;
                    table.entries.push(Entry { spec, range, block, ranks: 1 });
                }
            }
            table.blocks.push(uses);
        }
        table
    }

    /// The elements that a block computes with, also the shared and the frozen ones.
    pub fn size_of(&self, block: usize) -> usize {
        let own = self.blocks[block].iter().map(|&entry| self.entries[entry].range.len());
        own.chain(self.frozen.as_ref().map(|frozen| frozen.size_of(block))).sum()
    }

    /// The entries that a block is the first to use.
    pub fn entries_of(&self, block: usize) -> Range<usize> {
        let before = |block| self.entries.partition_point(|entry| entry.block < block);
        before(block)..before(block + 1)
    }

    /// The elements of these entries.
    pub fn range_of(&self, block: usize) -> Range<usize> {
        let own = &self.entries[self.entries_of(block)];
        own.first().zip(own.last()).map_or(0..0, |(first, last)| first.range.start..last.range.end)
    }

    /// The flat buffer of a new model: a pure function of (seed, parameter names).
    pub fn initial(&self, seed: u64) -> Vec<f32> {
        self.entries.iter().flat_map(|entry| entry.initial(seed, 0)).collect()
    }

    /// The tensors that each block uses, from those of all entries.
    pub(crate) fn by_block(&self, tensors: &[Tensor<1>]) -> Vec<Vec<Tensor<1>>> {
        let of_block =
            |block: &Vec<usize>| block.iter().map(|&entry| tensors[entry].clone()).collect();
        self.blocks.iter().map(of_block).collect()
    }
}

impl Entry {
    /// Its values in a new model, for the rank at `place` of its tensor group.
    pub fn initial(&self, seed: u64, place: usize) -> Vec<f32> {
        self.own(&initial_values(seed, &self.spec), place)
    }

    /// What a rank has of a whole parameter.
    pub(crate) fn own(&self, whole: &[f32], place: usize) -> Vec<f32> {
        self.runs(place).flat_map(|run| whole[run].iter().copied()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Table {
        /// Copies a flat buffer into the tensors of each block.
        pub(crate) fn tensors(&self, values: &[f32]) -> Vec<Vec<Tensor<1>>> {
            let tensor = |entry: &Entry| entry.tensor(values[entry.range.clone()].to_vec().into());
            self.by_block(&self.entries.iter().map(tensor).collect::<Vec<_>>())
        }
    }
}
