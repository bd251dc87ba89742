//! Lays out a model's parameters in one flat buffer.
//!
//! Gradient reduction, clipping, optimizer updates and checkpointing all work on flat memory. Only
//! the forward pass needs tensors.

use std::ops::Range;

use burn::tensor::Tensor;

use crate::block::{Model, ParamSpec};
use crate::init::initial_values;

/// A parameter's position in the flat buffers.
#[derive(Clone, Debug, PartialEq)]
pub struct ParamEntry {
    /// The parameter's name, shape, initializer and weight decay setting.
    pub spec: ParamSpec,
    /// The range that the parameter, or this rank's shard of it, occupies in every flat buffer.
    /// For a quantised matrix, it counts words.
    pub range: Range<usize>,
    /// The first block that uses the parameter. The backward pass runs in reverse, so the gradient
    /// is complete once this block's backward pass finishes.
    pub block: usize,
    /// The number of ranks across which the parameter is sharded.
    pub ranks: usize,
}

/// A model's parameters, ordered by block and then by their position within the block.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ParamTable {
    /// The parameters in buffer order, with no gaps between them.
    pub entries: Vec<ParamEntry>,
    /// For each block, the indices into `entries` of its parameters, in the order the block takes
    /// them.
    pub blocks: Vec<Vec<usize>>,
    /// The total number of elements.
    pub len: usize,
    /// The table of frozen weights, if any. They are not stored in the flat buffers.
    pub frozen: Option<Box<ParamTable>>,
}

impl ParamTable {
    /// Builds the table for a model's trainable and frozen parameters.
    pub fn from_model(model: &Model) -> Self {
        let frozen = Self::new(model.blocks.iter().map(|block| block.frozen.clone()));
        let frozen = (frozen.len > 0).then(|| frozen.into());
        Self { frozen, ..Self::new(model.blocks.iter().map(|block| block.params.clone())) }
    }

    /// Builds a table from each block's parameters. Parameters with the same name are shared
    /// between blocks.
    pub fn new(blocks: impl IntoIterator<Item = Vec<ParamSpec>>) -> Self {
        let mut table = Self::default();
        for (block, params) in blocks.into_iter().enumerate() {
            let mut entry_indices = Vec::with_capacity(params.len());
            for spec in params {
                // A repeated name refers to a parameter of an earlier block.
                let existing_index =
                    table.entries.iter().position(|entry| entry.spec.name == spec.name);
                entry_indices.push(existing_index.unwrap_or(table.entries.len()));
                if existing_index.is_none() {
                    let range = table.len..table.len + spec.stored_len(1);
                    table.len = range.end;
                    table.entries.push(ParamEntry { spec, range, block, ranks: 1 });
                }
            }
            table.blocks.push(entry_indices);
        }
        table
    }

    /// Returns the number of elements that a block uses, including shared and frozen ones.
    pub fn block_size(&self, block: usize) -> usize {
        let entries = self.blocks[block].iter().map(|&entry| &self.entries[entry]);
        let lengths = entries.map(|entry| entry.spec.element_count() / entry.ranks);
        lengths.chain(self.frozen.as_ref().map(|frozen| frozen.block_size(block))).sum()
    }

    /// Returns the indices of the entries that `block` is the first to use.
    pub fn block_entries(&self, block: usize) -> Range<usize> {
        let first_entry_of = |block| self.entries.partition_point(|entry| entry.block < block);
        first_entry_of(block)..first_entry_of(block + 1)
    }

    /// Returns the buffer range of the entries that `block` is the first to use.
    pub fn block_range(&self, block: usize) -> Range<usize> {
        let owned_entries = &self.entries[self.block_entries(block)];
        owned_entries
            .first()
            .zip(owned_entries.last())
            .map_or(0..0, |(first, last)| first.range.start..last.range.end)
    }

    /// Returns a new model's flat buffer, which depends only on the seed and the parameter names.
    pub fn initial_buffer(&self, seed: u64) -> Vec<f32> {
        self.entries.iter().flat_map(|entry| entry.initial_shard(seed, 0)).collect()
    }

    /// Groups per-entry tensors into the list that each block uses.
    pub(crate) fn group_by_block(&self, tensors: &[Tensor<1>]) -> Vec<Vec<Tensor<1>>> {
        let block_tensors =
            |block: &Vec<usize>| block.iter().map(|&entry| tensors[entry].clone()).collect();
        self.blocks.iter().map(block_tensors).collect()
    }
}

impl ParamEntry {
    /// Returns the initial values of the shard held by `tensor_rank` in its tensor-parallel group.
    pub fn initial_shard(&self, seed: u64, tensor_rank: usize) -> Vec<f32> {
        self.initial_range(seed, tensor_rank, 0..self.range.len())
    }

    /// Returns a range of [`Self::initial_shard`], without generating the rest.
    pub(crate) fn initial_range(
        &self,
        seed: u64,
        tensor_rank: usize,
        range: Range<usize>,
    ) -> Vec<f32> {
        initial_values(seed, &self.spec, &self.element_runs(tensor_rank, range))
    }

    /// Returns the ranges of the flattened full tensor that make up a range of a rank's shard.
    pub(crate) fn element_runs(
        &self,
        tensor_rank: usize,
        range: Range<usize>,
    ) -> Vec<Range<usize>> {
        let mut runs = Vec::new();
        let mut offset = 0;
        for run in self.element_ranges(tensor_rank) {
            let overlap = relative_overlap(&range, offset, run.len());
            offset += run.len();
            if !overlap.is_empty() {
                runs.push(run.start + overlap.start..run.start + overlap.end);
            }
        }
        runs
    }
}

/// Returns the part of `range` within the `length` elements at `offset`, counted from `offset`.
pub(crate) fn relative_overlap(range: &Range<usize>, offset: usize, length: usize) -> Range<usize> {
    range.start.saturating_sub(offset).min(length)..range.end.saturating_sub(offset).min(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::{Init, Sharding};

    #[test]
    fn every_initial_range_equals_that_part_of_the_full_tensor() {
        let shardings = [Sharding::Replicated, Sharding::Rows, Sharding::Columns(vec![6, 2, 2])];
        for init in [Init::Ones, Init::Uniform { bound: 0.5 }, Init::Normal { std: 2.0 }] {
            let vector = ParamSpec::vector("weight".into(), 0, init);
            for sharding in shardings.clone() {
                let spec = ParamSpec { shape: vec![6, 10], sharding, ..vector.clone() };
                let table = ParamTable::new([vec![spec]]);
                let full_tensor = table.initial_buffer(7);

                let entry = &table.sharded(2).entries[0];
                let shard = entry.extract_shard(&full_tensor, 1);
                for end in 0..=shard.len() {
                    for start in 0..=end {
                        assert_eq!(entry.initial_range(7, 1, start..end), shard[start..end]);
                    }
                }
            }
        }
    }

    impl ParamEntry {
        /// Extracts a rank's shard from the full parameter.
        pub(crate) fn extract_shard(&self, full_tensor: &[f32], tensor_rank: usize) -> Vec<f32> {
            let runs = self.element_ranges(tensor_rank);
            runs.flat_map(|run| full_tensor[run].iter().copied()).collect()
        }
    }

    impl ParamTable {
        /// Copies a flat buffer into the tensors of each block.
        pub(crate) fn tensors(&self, values: &[f32]) -> Vec<Vec<Tensor<1>>> {
            let tensor =
                |entry: &ParamEntry| entry.to_tensor(values[entry.range.clone()].to_vec().into());
            self.group_by_block(&self.entries.iter().map(tensor).collect::<Vec<_>>())
        }
    }
}
