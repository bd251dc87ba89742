//! The gradient's norm, summed in an order that does not depend on the ranks: sums over fixed
//! 4,096-element blocks of each tensor, added in one fixed binary tree. So the result always has
//! the same bits.

use std::collections::HashMap;
use std::ops::Range;

use algorithms::Table;
use ops::Flat;
use rayon::prelude::*;

use crate::parallel::Layout;

/// Elements of one block.
pub const NORM_BLOCK: usize = 4096;

/// The squares of a rank's gradient, summed over each block of the model; 0 for blocks that the rank does not hold. It
/// holds whole blocks only, so the sums of ranks that hold different ones can be added.
pub struct BlockSums {
    sums: Vec<f64>,
    /// The blocks that a GPU computes, and their norms.
    on_gpu: Vec<Range<usize>>,
    norms: Flat,
}

impl BlockSums {
    /// Of a gradient with one buffer per part. `tensor` ranks divide the matrices, and each has blocks of its own. What all
    /// of them have counts for the first one.
    pub fn new(table: &Table, layout: &Layout, gradient: &[Flat], tensor: u32) -> Self {
        let mut firsts = HashMap::with_capacity(table.entries.len());
        let mut blocks = 0;
        for entry in &table.entries {
            firsts.insert(entry.range.start, blocks);
            blocks += entry.range.len().div_ceil(NORM_BLOCK);
        }
        let (mut sums, mut on_gpu, mut left) =
            (vec![0.0; blocks * tensor as usize], Vec::new(), Vec::new());
        let gpu = gradient.iter().find_map(Flat::buffer).map(cuda::Buffer::gpu);
        let parts = layout.parts(table).zip(gradient);
        for (part, gradient) in parts.filter(|(part, _)| layout.is_first(part.entry)) {
            let first = blocks * layout.tensor as usize
                + firsts[&part.entry.range.start]
                + part.inside.start / NORM_BLOCK;
            let own = first..first + gradient.len().div_ceil(NORM_BLOCK);
            if gpu.is_some() {
                on_gpu.push(own);
                left.push(gradient.clone());
            } else {
                let found: Vec<f64> =
                    gradient.read().par_chunks(NORM_BLOCK).map(block_sum).collect();
                sums[own].copy_from_slice(&found);
            }
        }
        let norms =
            gpu.map(|gpu| ops::gpu::block_norms(gpu, &left, NORM_BLOCK)).unwrap_or_default();
        Self { sums, on_gpu, norms }
    }

    /// What has to be downloaded for [`Self::with`].
    pub fn pending(&self) -> Flat {
        self.norms.clone()
    }

    /// The sums of all blocks.
    pub fn with(mut self, downloaded: &[f32]) -> Vec<f64> {
        assert_eq!(downloaded.len(), self.norms.len(), "a norm for each block");
        for (block, norm) in self.on_gpu.into_iter().flatten().zip(downloaded) {
            self.sums[block] = f64::from(*norm) * f64::from(*norm);
        }
        self.sums
    }
}

/// The L2 norm of a gradient from its [`BlockSums`].
pub fn norm(block_sums: &[f64]) -> f64 {
    tree_sum(block_sums).sqrt()
}

/// Eight running sums, so that the compiler may use vector registers without reordering.
fn block_sum(block: &[f32]) -> f64 {
    let mut lanes = [0f64; 8];
    let chunks = block.chunks_exact(8);
    let tail = chunks.remainder();
    for chunk in chunks {
        for (sum, value) in lanes.iter_mut().zip(chunk) {
            *sum += f64::from(*value) * f64::from(*value);
        }
    }
    for (sum, value) in lanes.iter_mut().zip(tail) {
        *sum += f64::from(*value) * f64::from(*value);
    }
    tree_sum(&lanes)
}

/// Adds halves: split at the largest power of two below the length.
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
