//! Gathers the shards of a model block from the ranks of a shard group.
//!
//! Shards travel as 32-bit *words*. A word holds one f32 value or two bf16 values, so a block with
//! both types needs only one exchange. While a block is in use, the block that followed it in the
//! previous step is prefetched. All ranks in the group request the same blocks in the same order.

use std::collections::BTreeSet;
use std::ops::Range;

use algorithms::{ParamEntry, ParamTable};
use burn::tensor::Tensor;
use collective::CollectiveError;
use ops::{Device, FlatBuffer};

use super::mesh::{Mesh, shard_edges};
use super::peers::{Exchange, PeerGroup, PendingExchange};
use super::pieces::{FlatSegments, padded_shard_len, strip_padding};

/// Returns whether a transformer uses a parameter only in matrix products, which round it to the
/// job's precision. Block 0 owns the embedding tables, whose lookups do not round.
pub fn is_matmul_weight(entry: &ParamEntry) -> bool {
    entry.spec.shape.len() > 1 && entry.block > 0
}

/// Maps a model's parameters to words, and the words to shards.
#[derive(Debug, PartialEq, Eq)]
pub struct GatherLayout {
    /// For each parameter, whether it travels in bf16.
    is_packed: Vec<bool>,
    /// The first word of each parameter, followed by the total number of words.
    first_words: Vec<usize>,
    /// For each block, the boundaries of its shards in words.
    word_edges: Vec<Vec<usize>>,
    /// For each block, this rank's shard as a range of the flat buffer.
    own_ranges: Vec<Range<usize>>,
}

impl GatherLayout {
    /// Creates a rank's layout. `allows_bf16` selects the parameters that may be rounded.
    pub fn new(
        table: &ParamTable,
        mesh: &Mesh,
        rank: u32,
        allows_bf16: impl Fn(&ParamEntry) -> bool,
    ) -> Self {
        // Shards split a parameter only at even offsets, so an even length leaves no half words.
        // A quantised matrix already consists of words.
        let can_pack = |entry: &ParamEntry| {
            allows_bf16(entry)
                && entry.range.len().is_multiple_of(2)
                && entry.spec.quantisation.is_none()
        };
        let is_packed: Vec<bool> = table.entries.iter().map(can_pack).collect();
        let word_count = |index: usize, len: usize| if is_packed[index] { len / 2 } else { len };

        let mut first_words: Vec<usize> = vec![0];
        for (index, entry) in table.entries.iter().enumerate() {
            first_words.push(first_words[index] + word_count(index, entry.range.len()));
        }
        let word_at = |element: usize| {
            let index = table.entries.partition_point(|entry| entry.range.end <= element);
            let offset = table.entries.get(index).map(|entry| element - entry.range.start);
            first_words[index] + offset.map_or(0, |offset| word_count(index, offset))
        };

        let shard = mesh.shard(rank) as usize;
        let mut word_edges = Vec::new();
        let mut own_ranges = Vec::new();
        for block in 0..table.blocks.len() {
            let edges = shard_edges(table, block, mesh.shards());
            own_ranges.push(edges[shard]..edges[shard + 1]);
            word_edges.push(Vec::from_iter(edges.into_iter().map(word_at)));
        }
        Self { is_packed, first_words, word_edges, own_ranges }
    }

    /// Returns the number of words that each rank sends to gather a block.
    pub fn shard_words(&self, block: usize) -> usize {
        padded_shard_len(&self.word_edges[block])
    }

    /// Returns whether any parameter that a block owns travels in bf16.
    pub fn packs_block(&self, table: &ParamTable, block: usize) -> bool {
        self.is_packed[table.block_entries(block)].contains(&true)
    }

    /// Returns the parts of this rank's shard of a block, each as a parameter's index and a range
    /// of the flat buffer.
    pub fn own_slices(&self, table: &ParamTable, block: usize) -> Vec<(usize, Range<usize>)> {
        let own_range = &self.own_ranges[block];
        let overlap = |index: usize| {
            let range = &table.entries[index].range;
            (index, range.start.max(own_range.start)..range.end.min(own_range.end))
        };
        table.block_entries(block).map(overlap).filter(|(_, range)| !range.is_empty()).collect()
    }

    /// Converts the values of [`Self::own_slices`] to the padded words that this rank sends.
    pub fn pack_shard(
        &self,
        block: usize,
        slices: impl IntoIterator<Item = (usize, FlatBuffer)>,
        device: &Device,
    ) -> FlatBuffer {
        let to_words = |(index, values): (usize, FlatBuffer)| {
            if self.is_packed[index] { values.pack_bf16() } else { values }
        };
        let mut parts: Vec<FlatBuffer> = slices.into_iter().map(to_words).collect();

        let len: usize = parts.iter().map(FlatBuffer::len).sum();
        parts.push(FlatBuffer::zeros(padded_shard_len(&self.word_edges[block]) - len, device));
        FlatBuffer::concat(parts)
    }

    /// Builds the tensors that a block uses. `owned_words` returns all words that a given block
    /// owns. It is also called for the owners of tied parameters.
    ///
    /// # Errors
    /// If `owned_words` fails.
    pub fn block_tensors(
        &self,
        table: &ParamTable,
        block: usize,
        mut owned_words: impl FnMut(usize) -> Result<FlatBuffer, CollectiveError>,
    ) -> Result<Vec<Tensor<1>>, CollectiveError> {
        let mut segments = FlatSegments::default();
        for owner in owner_blocks(table, block) {
            segments.extend(FlatSegments::new(self.word_edges[owner][0], [owned_words(owner)?]));
        }

        let tensor = |&index: &usize| {
            let entry = &table.entries[index];
            let words = segments.get(self.first_words[index]..self.first_words[index + 1]);
            let values = if self.is_packed[index] {
                words.unpack_bf16()
            } else if !words.is_on_device() && self.packs_block(table, entry.block) {
                // The CPU unpacks into new memory. A view would keep the packed words alive too.
                words.deep_copy()
            } else {
                words
            };
            entry.to_tensor(values)
        };
        Ok(table.blocks[block].iter().map(tensor).collect())
    }
}

/// Returns the blocks that own the parameters which `block` uses.
pub fn owner_blocks(table: &ParamTable, block: usize) -> BTreeSet<usize> {
    table.blocks[block].iter().map(|&entry| table.entries[entry].block).collect()
}

/// Gathers blocks, one ahead of their use.
#[derive(Default)]
pub struct BlockGatherer {
    /// A block that is being gathered before it is needed.
    prefetch: Option<(usize, PendingExchange)>,
    /// The blocks that were gathered in this step, in order.
    order: Vec<usize>,
    /// The previous step's order, which predicts what to prefetch.
    previous_order: Vec<usize>,
}

impl BlockGatherer {
    /// Makes this step's order the prediction for the next step.
    pub fn finish_step(&mut self) {
        self.prefetch = None;
        self.previous_order = std::mem::take(&mut self.order);
    }

    /// Returns all words that a block owns. `packed_shard` returns this rank's
    /// [`GatherLayout::pack_shard`] for a given block.
    ///
    /// # Errors
    /// If communication with a peer fails.
    pub fn gather(
        &mut self,
        block: usize,
        layout: &GatherLayout,
        peers: &PeerGroup,
        packed_shard: impl Fn(usize) -> FlatBuffer,
    ) -> Result<FlatBuffer, CollectiveError> {
        let start = |block| peers.start_exchange(Exchange::Gather, vec![packed_shard(block)]);
        let current = match self.prefetch.take() {
            Some((prefetched_block, pending)) if prefetched_block == block => pending,
            _ => start(block)?,
        };

        self.order.push(block);
        if let Some(next) = self.previous_order.get(self.order.len()).copied() {
            self.prefetch = Some((next, start(next)?));
        }

        Ok(strip_padding(FlatBuffer::concat(current.wait()?.0), &layout.word_edges[block]))
    }
}

#[cfg(test)]
mod tests {
    use algorithms::{Init, ParamSpec};

    use super::*;

    #[test]
    fn only_matmul_weights_are_rounded() {
        let spec = |name: &str, shape: &[usize]| ParamSpec {
            shape: shape.to_vec(),
            ..ParamSpec::vector(name.into(), 0, Init::Normal { std: 1.0 })
        };
        let embedding = spec("embedding", &[50, 100]);
        let layer = vec![spec("norm", &[7]), spec("matrix", &[130, 130]), spec("odd", &[3, 3])];
        let table = ParamTable::new([vec![embedding.clone()], layer, vec![embedding]]);
        let values = FlatBuffer::from(table.initial_buffer(1));

        for ranks in 2..=4 {
            let mesh = Mesh::data_parallel(ranks, 3);
            let layout_of = |rank| GatherLayout::new(&table, &mesh, rank, is_matmul_weight);
            let layouts: Vec<GatherLayout> = (0..ranks).map(layout_of).collect();
            let gather = |block: usize| {
                let shards = layouts.iter().map(|layout| {
                    let slices = layout.own_slices(&table, block).into_iter();
                    let slices = slices.map(|(index, range)| (index, values.view(range)));
                    layout.pack_shard(block, slices, &Device::Cpu)
                });
                strip_padding(FlatBuffer::concat(shards), &layouts[0].word_edges[block])
            };
            assert_eq!(gather(1).len(), 7 + 130 * 65 + 9);

            for (block, entries) in table.blocks.iter().enumerate() {
                let tensors = layouts[0].block_tensors(&table, block, |owner| Ok(gather(owner)));
                for (&index, tensor) in entries.iter().zip(tensors.expect("gathered")) {
                    let entry = &table.entries[index];
                    let mut expected = values.view(entry.range.clone());
                    if entry.spec.name == "matrix" {
                        expected = expected.round_to_bf16(&Device::Cpu);
                    }
                    assert_eq!(FlatBuffer::from(tensor).read(), expected.read());
                }
            }
        }
    }
}
