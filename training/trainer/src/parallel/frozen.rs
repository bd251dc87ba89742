//! Holds a rank's part of the weights that a job does not train, such as LoRA's base model.
//!
//! They are not in checkpoints or backups: after the mesh changes, each rank reads its new part
//! from the base model.

use std::collections::{BTreeMap, BTreeSet};

use algorithms::{AlgorithmError, FrozenWeights, NetworkProblem, ParamTable};
use burn::tensor::Tensor;
use collective::CollectiveError;
use ops::{Device, FlatBuffer};

use super::gather::{BlockGatherer, GatherLayout, is_matmul_weight, owner_blocks};
use super::mesh::Mesh;
use super::peers::PeerGroup;

/// A rank's frozen weights, either as whole blocks or as shards.
#[derive(Default)]
pub struct FrozenState {
    /// Empty if the weights are sharded.
    whole_blocks: FrozenWeights,
    shards: Option<FrozenShards>,
}

struct FrozenShards {
    layout: GatherLayout,
    tensor_rank: usize,
    /// The shard of each block, ready to be sent.
    packed: BTreeMap<usize, FlatBuffer>,
}

impl FrozenState {
    /// Loads the weights that a rank needs, and frees all others. Whole blocks are reused one by
    /// one, but shards only if none of them changes, because they may share an allocation.
    ///
    /// # Errors
    /// If the base model is damaged.
    pub fn load(
        &mut self,
        problem: &NetworkProblem,
        table: &ParamTable,
        mesh: &Mesh,
        rank: u32,
        device: &Device,
    ) -> Result<(), AlgorithmError> {
        let blocks = mesh.chunks_of(mesh.data_rank_and_stage(rank).1).into_iter().flatten();
        let tensor_rank = mesh.tensor_rank(rank) as usize;
        let Some(frozen_table) = table.frozen.as_deref().filter(|_| mesh.shards_frozen_weights())
        else {
            self.shards = None;
            return self.whole_blocks.load(problem, table, blocks, tensor_rank, device);
        };

        let layout = GatherLayout::new(frozen_table, mesh, rank, |entry| {
            FrozenWeights::is_rounded(entry, device)
                || (mesh.gathers_bf16 && is_matmul_weight(entry))
        });
        let needed_blocks: BTreeSet<usize> =
            blocks.flat_map(|block| owner_blocks(frozen_table, block)).collect();
        let is_loaded = self.shards.as_ref().is_some_and(|old| {
            old.layout == layout
                && old.tensor_rank == tensor_rank
                && old.packed.keys().eq(&needed_blocks)
        });
        if is_loaded {
            return Ok(());
        }

        // Free the old weights first, because both may not fit in memory.
        *self = Self::default();

        let packed = load_shards(&needed_blocks, &layout, device, |block| {
            let mut slices = Vec::new();
            for (index, range) in layout.own_slices(frozen_table, block) {
                let entry = &frozen_table.entries[index];
                let param_range = range.start - entry.range.start..range.end - entry.range.start;
                let mut values = problem.frozen_range(entry, tensor_rank, param_range, device)?;
                // Shards must have the same values as whole blocks.
                if FrozenWeights::is_rounded(entry, device) {
                    values = values.round_to_bf16(device).into_f32();
                }
                slices.push((index, values));
            }

            Ok(layout.pack_shard(block, slices, device))
        })?;

        self.shards = Some(FrozenShards { layout, tensor_rank, packed });
        Ok(())
    }

    /// Returns a block's frozen tensors followed by `trainable_tensors`.
    ///
    /// # Errors
    /// If communication with a peer fails.
    pub(super) fn prepend_to(
        &self,
        table: &ParamTable,
        block: usize,
        trainable_tensors: Vec<Tensor<1>>,
        gatherer: &mut BlockGatherer,
        peers: &PeerGroup,
    ) -> Result<Vec<Tensor<1>>, CollectiveError> {
        let (Some(shards), Some(frozen_table)) = (&self.shards, &table.frozen) else {
            return Ok(self.whole_blocks.prepend_to(table, block, trainable_tensors));
        };

        let mut tensors = shards.layout.block_tensors(frozen_table, block, |owner| {
            gatherer.gather(owner, &shards.layout, peers, |block| shards.packed[&block].clone())
        })?;
        tensors.extend(trainable_tensors);
        Ok(tensors)
    }
}

/// Reads the shard of each block into the memory of `device`.
fn load_shards(
    blocks: &BTreeSet<usize>,
    layout: &GatherLayout,
    device: &Device,
    read_shard: impl Fn(usize) -> Result<FlatBuffer, AlgorithmError>,
) -> Result<BTreeMap<usize, FlatBuffer>, AlgorithmError> {
    if device.gpu().is_some() {
        return blocks.iter().map(|&block| Ok((block, read_shard(block)?))).collect();
    }

    // On the CPU, the shards share one allocation, because the allocator would pad each of them.
    let total_words: usize = blocks.iter().map(|&block| layout.shard_words(block)).sum();
    let mut words: Vec<f32> = Vec::with_capacity(total_words);
    let mut ranges = Vec::new();
    for &block in blocks {
        let start = words.len();
        words.extend_from_slice(&read_shard(block)?.read());
        ranges.push((block, start..words.len()));
    }

    let words = FlatBuffer::from(words);
    Ok(ranges.into_iter().map(|(block, range)| (block, words.view(range))).collect())
}
