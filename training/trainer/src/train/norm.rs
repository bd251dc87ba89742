//! Computes the gradient norm in an order that is independent of the rank count: sums over fixed
//! 4,096-element blocks of each tensor, combined in a fixed binary tree. The result is bitwise
//! reproducible.

use std::collections::HashMap;
use std::ops::Range;

use algorithms::ParamTable;
use ops::FlatBuffer;
use rayon::prelude::*;

use crate::parallel::StateLayout;

/// Elements of one block.
pub const NORM_BLOCK: usize = 4096;

/// A rank's sum of squared gradients for each norm block, with 0 for blocks that it does not hold.
/// Ranks hold only whole blocks, so the sums from different shards can be added.
pub struct BlockSums {
    sums: Vec<f64>,
    /// The blocks whose norms are computed on the GPU.
    gpu_blocks: Vec<Range<usize>>,
    gpu_norms: FlatBuffer,
}

impl BlockSums {
    /// Computes the sums for a gradient with one buffer per parameter slice. Each tensor-parallel
    /// rank has its own blocks, and replicated parameters count only on the first one.
    pub fn new(
        table: &ParamTable,
        layout: &StateLayout,
        gradient: &[FlatBuffer],
        tensor_size: u32,
    ) -> Self {
        let mut first_block_of = HashMap::with_capacity(table.entries.len());
        let mut blocks = 0;
        for entry in &table.entries {
            first_block_of.insert(entry.range.start, blocks);
            blocks += entry.range.len().div_ceil(NORM_BLOCK);
        }

        let mut sums = vec![0.0; blocks * tensor_size as usize];
        let mut gpu_blocks = Vec::new();
        let mut gpu_gradients = Vec::new();
        let gpu = gradient.iter().find_map(FlatBuffer::gpu_buffer).map(cuda::Buffer::gpu);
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
        Self { sums, gpu_blocks, gpu_norms }
    }

    /// Returns the buffer that must be downloaded and passed to [`Self::finish`].
    pub fn pending_download(&self) -> FlatBuffer {
        self.gpu_norms.clone()
    }

    /// Returns the sums of all blocks, including those downloaded from the GPU.
    pub fn finish(mut self, downloaded: &[f32]) -> Vec<f64> {
        assert_eq!(downloaded.len(), self.gpu_norms.len(), "a norm for each block");
        for (block, norm) in self.gpu_blocks.into_iter().flatten().zip(downloaded) {
            self.sums[block] = f64::from(*norm) * f64::from(*norm);
        }
        self.sums
    }
}

/// Returns a gradient's L2 norm from its [`BlockSums`].
pub fn norm(block_sums: &[f64]) -> f64 {
    tree_sum(block_sums).sqrt()
}

/// Sums the squares in eight accumulators, so that the compiler can vectorize without reordering.
fn block_sum(block: &[f32]) -> f64 {
    let mut accumulators = [0f64; 8];
    let chunks = block.chunks_exact(8);
    let tail = chunks.remainder();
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
        _ => {
            let (left, right) = sums.split_at(sums.len().next_power_of_two() / 2);
            tree_sum(left) + tree_sum(right)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
