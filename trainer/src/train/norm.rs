//! The gradient's norm, summed in an order that does not depend on the ranks: sums over fixed
//! 4,096-element blocks of each tensor, added in one fixed binary tree. So the result always has
//! the same bits.

use std::collections::HashMap;

use algorithms::Table;
use ops::{Flat, tensor_into_vec};
use rayon::prelude::*;

use crate::parallel::Layout;

/// Elements of one block.
pub const NORM_BLOCK: usize = 4096;

/// The squares of a rank's gradient (one buffer per part), summed over each block of the model; 0 for blocks that the rank
/// does not hold. It holds whole blocks only, so the sums of ranks that hold different ones can be added.
/// `tensor` ranks divide the matrices, and each has blocks of its own. What all of them have counts for
/// the first one.
pub fn block_sums(table: &Table, layout: &Layout, gradient: &[Flat], tensor: u32) -> Vec<f64> {
    let mut firsts = HashMap::with_capacity(table.entries.len());
    let mut blocks = 0;
    for entry in &table.entries {
        firsts.insert(entry.range.start, blocks);
        blocks += entry.range.len().div_ceil(NORM_BLOCK);
    }
    let mut sums = vec![0.0; blocks * tensor as usize];
    let parts = layout.parts(table).zip(gradient);
    for (part, gradient) in parts.filter(|(part, _)| layout.is_first(part.entry)) {
        let first = blocks * layout.tensor as usize
            + firsts[&part.entry.range.start]
            + part.inside.start / NORM_BLOCK;
        let found = match gradient.is_on_device() {
            true => block_sums_on_device(gradient),
            false => gradient.read().par_chunks(NORM_BLOCK).map(block_sum).collect(),
        };
        sums[first..][..found.len()].copy_from_slice(&found);
    }
    sums
}

/// The L2 norm of a gradient from its [`block_sums`].
pub fn norm(block_sums: &[f64]) -> f64 {
    tree_sum(block_sums).sqrt()
}

/// Adds halves of the blocks, because the order of a device's own sums may depend on the number of blocks.
fn block_sums_on_device(gradient: &Flat) -> Vec<f64> {
    let (blocks, values) = (gradient.len().div_ceil(NORM_BLOCK), gradient.clone().tensor());
    let zeros = Flat::zeros(blocks * NORM_BLOCK - gradient.len(), &values.device());
    let squares = Flat::joined([(values.clone() * values).into(), zeros]);
    let mut sums = squares.tensor().reshape([blocks, NORM_BLOCK]);
    while let half @ 1.. = sums.dims()[1] / 2 {
        sums = sums.clone().narrow(1, 0, half) + sums.narrow(1, half, half);
    }
    tensor_into_vec(sums).into_iter().map(f64::from).collect()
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
        let longer = [&block[..], &[3.0]].concat();
        assert_eq!(block_sums_on_device(&longer.into()), [exact, 9.0]);
    }
}
