//! Computes the gradient norm in an order that is independent of the rank count: sums over fixed
//! 4,096-element blocks of each tensor, combined in a fixed binary tree. The result is bitwise
//! reproducible.

use std::collections::HashMap;
use std::ops::Range;

use algorithms::ParamTable;
use collective::{LaneFold, LaneTree, Subtree};
use ops::FlatBuffer;
use rayon::prelude::*;

use crate::parallel::{Mesh, StateLayout, shard_norm_edges};

/// Elements of one block.
pub const NORM_BLOCK: usize = 4096;

/// A rank's sum of squared gradients for each norm block, with 0 for blocks that it does not hold.
/// Ranks hold only whole blocks, so the sums from different shards can be added.
pub struct BlockSums(PendingSums);

enum PendingSums {
    Blocks {
        sums: Vec<f64>,
        /// The blocks whose norms are computed on the GPU.
        gpu_blocks: Vec<Range<usize>>,
        gpu_norms: FlatBuffer,
    },
    /// A GPU that has all blocks also adds the lowest levels of their tree, because it would idle
    /// while the host did. [`norm`] gives the same bits for these sums as for the blocks'.
    Subtrees(FlatBuffer),
}

impl BlockSums {
    /// Computes the sums for a gradient with one buffer per parameter slice. Each tensor-parallel
    /// rank has its own blocks, and replicated parameters count only on the first one.
    pub fn new(
        table: &ParamTable,
        layout: &StateLayout,
        gradient: &[FlatBuffer],
        mesh: &Mesh,
    ) -> Self {
        let gpu = gradient.iter().find_map(FlatBuffer::gpu_buffer).map(cuda::Buffer::gpu);
        if let Some(gpu) = gpu.filter(|_| !mesh.is_sharded()) {
            let norms = ops::gpu::block_norms(gpu, gradient, NORM_BLOCK);
            return Self(PendingSums::Subtrees(ops::gpu::square_sums(gpu, norms)));
        }

        let mut first_block_of = HashMap::with_capacity(table.entries.len());
        let mut blocks = 0;
        for entry in &table.entries {
            first_block_of.insert(entry.range.start, blocks);
            blocks += entry.range.len().div_ceil(NORM_BLOCK);
        }

        let mut sums = vec![0.0; blocks * mesh.tensor_size as usize];
        let mut gpu_blocks = Vec::new();
        let mut gpu_gradients = Vec::new();
        let parts = layout.param_slices(table).zip(gradient);
        for (part, gradient) in parts.filter(|(part, _)| layout.is_first_holder(part.entry)) {
            let first = blocks * layout.tensor_rank as usize
                + first_block_of[&part.entry.range.start]
                + part.param_range.start / NORM_BLOCK;
            let block_range = first..first + gradient.len().div_ceil(NORM_BLOCK);
            if gpu.is_some() {
                gpu_blocks.push(block_range);
                gpu_gradients.push(gradient.clone());
            } else {
                let block_sums: Vec<f64> =
                    gradient.read().par_chunks(NORM_BLOCK).map(block_sum).collect();
                sums[block_range].copy_from_slice(&block_sums);
            }
        }

        let gpu_norms = gpu
            .map(|gpu| ops::gpu::block_norms(gpu, &gpu_gradients, NORM_BLOCK))
            .unwrap_or_default();
        Self(PendingSums::Blocks { sums, gpu_blocks, gpu_norms })
    }

    /// Returns the buffer that must be downloaded and passed to [`Self::finish`].
    pub fn pending_download(&self) -> FlatBuffer {
        match &self.0 {
            PendingSums::Blocks { gpu_norms, .. } => gpu_norms.clone(),
            PendingSums::Subtrees(sums) => sums.clone(),
        }
    }

    /// Returns all sums, including those downloaded from the GPU. If the state is sharded, there is
    /// one for each block.
    pub fn finish(self, downloaded: &[f32]) -> Vec<f64> {
        assert_eq!(downloaded.len(), self.pending_download().len(), "all values are downloaded");
        let PendingSums::Blocks { mut sums, gpu_blocks, .. } = self.0 else {
            return downloaded
                .as_chunks::<2>()
                .0
                .iter()
                .copied()
                .map(bytemuck::cast::<[f32; 2], f64>)
                .collect();
        };
        for (block, norm) in gpu_blocks.into_iter().flatten().zip(downloaded) {
            sums[block] = f64::from(*norm) * f64::from(*norm);
        }
        sums
    }
}

/// Cuts the tree over all [`BlockSums`] into subtrees that each lie within one shard. Ranks then
/// exchange one sum per subtree instead of one per block, of which a 70B model has 17 million.
pub struct NormSubtrees {
    /// Has the shape of [`tree_sum`], with the blocks as its leaves.
    tree: LaneTree,
    /// All subtrees in order, each with whether this rank holds it.
    subtrees: Vec<(Subtree, bool)>,
}

impl NormSubtrees {
    pub fn new(table: &ParamTable, mesh: &Mesh, rank: u32) -> Self {
        let own_chunks = mesh.chunks_of(mesh.data_rank_and_stage(rank).1);
        let mut shards: Vec<(Range<u32>, bool)> = Vec::new();
        let mut end: u32 = 0;
        for tensor_rank in 0..mesh.tensor_size {
            for model_block in 0..table.blocks.len() {
                let computes_block = tensor_rank == mesh.tensor_rank(rank)
                    && own_chunks.iter().any(|chunk| chunk.contains(&model_block));
                let edges = shard_norm_edges(table, model_block, mesh.shards());
                for (shard, edge) in (0u32..).zip(edges.windows(2)) {
                    let start = end;
                    end += (edge[1] - edge[0]) as u32;
                    shards.push((start..end, computes_block && shard == mesh.shard(rank)));
                }
            }
        }

        let tree = LaneTree::new(end.max(1));
        let subtrees = shards.into_iter().flat_map(|(blocks, is_held)| {
            tree.owned_subtrees(blocks).into_iter().map(move |subtree| (subtree, is_held))
        });
        Self { tree, subtrees: subtrees.collect() }
    }

    /// Returns the sum of each subtree, with 0 for those that this rank does not hold.
    pub fn own_sums(&self, block_sums: &[f64]) -> Vec<f64> {
        let sum = |&(subtree, is_held): &(Subtree, bool)| {
            let blocks = subtree.start as usize..subtree.end() as usize;
            if is_held { tree_sum(&block_sums[blocks]) } else { 0.0 }
        };
        self.subtrees.iter().map(sum).collect()
    }

    /// Returns the gradient's L2 norm from the sums of all subtrees.
    pub fn norm(&self, subtree_sums: &[f64]) -> f64 {
        let mut fold = LaneFold::new(self.tree, |total: &mut f64, sum| *total += sum);
        for (&(subtree, _), &sum) in self.subtrees.iter().zip(subtree_sums) {
            fold.push_subtree(subtree, sum);
        }
        fold.finish().pop().map_or(0.0, |(_, total)| total.sqrt())
    }
}

/// Returns a gradient's L2 norm from its [`BlockSums`].
pub fn norm(block_sums: &[f64]) -> f64 {
    tree_sum(block_sums).sqrt()
}

/// Sums the squares in eight accumulators, so that the compiler can vectorize without reordering.
fn block_sum(block: &[f32]) -> f64 {
    let mut accumulators = [0f64; 8];
    let (chunks, tail) = block.as_chunks::<8>();
    for chunk in chunks {
        for (sum, value) in accumulators.iter_mut().zip(chunk) {
            *sum += f64::from(*value) * f64::from(*value);
        }
    }
    for (sum, value) in accumulators.iter_mut().zip(tail) {
        *sum += f64::from(*value) * f64::from(*value);
    }
    tree_sum(&accumulators)
}

/// Sums recursively, splitting at the largest power of two below the length.
fn tree_sum(sums: &[f64]) -> f64 {
    match sums {
        [] => 0.0,
        [one] => *one,
        // The same tree without the recursion, because the GPU idles while the host adds.
        [a, b, c, d, e, f, g, h] => ((a + b) + (c + d)) + ((e + f) + (g + h)),
        _ => {
            let (left, right) = sums.split_at(sums.len().next_power_of_two() / 2);
            tree_sum(left) + tree_sum(right)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use algorithms::{Init, ParamSpec};
    use api::job::ParallelConfig;

    use super::*;

    #[test]
    fn subtrees_give_the_same_norm_as_blocks() {
        let block = |len: usize| vec![ParamSpec::vector(len.to_string(), len, Init::Zeros)];
        let table = ParamTable::new([block(37 * NORM_BLOCK), Vec::new(), block(5), block(9000)]);
        let two = NonZeroU32::new(2).expect("not 0");
        let parallel = ParallelConfig { zero: 3, tensor: two, pipeline: two, ..Default::default() };
        let block_sums: Vec<f64> = (0..2 * (37 + 1 + 3)).map(|i| 1.7f64.powi(i % 23)).collect();

        for ranks in [4, 12, 20] {
            let mesh = Mesh::new(&parallel, &table, ranks).expect("fits");
            let subtrees_of = |rank| NormSubtrees::new(&table, &mesh, rank);
            let mut totals = subtrees_of(0).own_sums(&block_sums);
            for rank in 1..ranks {
                let sums = subtrees_of(rank).own_sums(&block_sums);
                totals.iter_mut().zip(sums).for_each(|(total, sum)| *total += sum);
            }
            assert!(totals.len() < block_sums.len());
            assert_eq!(subtrees_of(0).norm(&totals), norm(&block_sums));
        }
    }

    #[test]
    fn a_gpu_adds_the_lowest_levels_in_the_order_of_the_tree() {
        let gpu = cuda::testing::mock_gpu();
        for len in [1, 3, 256, 257, 1500] {
            let norms: Vec<f32> = (0..len).map(|i: i32| 1.7f32.powi(i % 23)).collect();
            let squares: Vec<f64> = norms.iter().map(|&it| f64::from(it) * f64::from(it)).collect();

            let sums = BlockSums(PendingSums::Subtrees(ops::gpu::square_sums(gpu, norms.into())));
            let downloaded = sums.pending_download().read().into_owned();
            assert_eq!(tree_sum(&sums.finish(&downloaded)), tree_sum(&squares), "{len} blocks");
        }
    }

    #[test]
    fn the_tree_adds_everything_once() {
        for len in [0, 1, 2, 3, 5, 8, 1000] {
            let sums: Vec<f64> = (0..len).map(f64::from).collect();
            assert_eq!(tree_sum(&sums), f64::from(len * (len - 1).max(0) / 2));
        }

        let block: Vec<f32> = (0..4096).map(|i| (i % 7) as f32).collect();
        let exact: f64 = block.iter().map(|v| f64::from(v * v)).sum();
        assert_eq!(block_sum(&block), exact);
    }
}
