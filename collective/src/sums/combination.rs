//! Tracks which rank holds which partial sums ("partials") of a reduction tree, and combines them
//! into one sum.

use api_job::Rank;

use crate::call::ReduceOp;
use crate::sums::combine::ReductionPlan;
use crate::sums::element::Element;
use crate::sums::lane_tree::{LaneTree, Subtree};

/// The number of elements copied at a time in an in-place sum, small enough to stay in the L1
/// cache.
const BLOCK_LEN: usize = 1024;
/// Lists of up to this many partials need no heap allocation.
const MAX_INLINE_PARTS: usize = 16;

/// Combines the partials of all ranks in a group.
#[derive(Debug)]
pub(crate) struct PartialCombiner {
    tree: LaneTree,
    /// The number of partials on each rank.
    pub partial_counts: Vec<usize>,
    /// For each rank, the index of its first partial in the list of remote partials.
    pub remote_offsets: Vec<usize>,
    /// The total number of partials on the other ranks.
    pub remote_count: usize,
    plan: ReductionPlan,
    local_rank: Rank,
}

impl PartialCombiner {
    pub(crate) fn new(tree: &LaneTree, local_rank: Rank, world_size: u32) -> Self {
        Self::from_nodes(tree, local_rank, tree.subtrees_by_rank(world_size))
    }

    /// Creates a combiner from the subtrees that each member owns, in left-to-right order.
    /// `local_rank` is this process's index among the members.
    pub(crate) fn from_nodes(
        tree: &LaneTree,
        local_rank: Rank,
        subtrees_by_member: Vec<Vec<Subtree>>,
    ) -> Self {
        let partial_counts: Vec<usize> = subtrees_by_member.iter().map(Vec::len).collect();
        let mut remote_count = 0;
        let mut remote_offsets = Vec::with_capacity(partial_counts.len());
        for (rank, count) in partial_counts.iter().enumerate() {
            remote_offsets.push(remote_count);
            remote_count += if rank == local_rank.0 as usize { 0 } else { *count };
        }

        let all_subtrees = subtrees_by_member.concat();
        let plan = ReductionPlan::new(tree.root(), &all_subtrees)
            .expect("together the ranks own all lanes");
        Self { tree: *tree, partial_counts, remote_offsets, remote_count, plan, local_rank }
    }

    /// Returns whether the combiner was built for `tree`.
    pub(crate) fn matches_tree(&self, tree: &LaneTree) -> bool {
        self.tree == *tree
    }

    /// Combines the local and remote partials into `output`. `remote_partials` is concatenated in
    /// rank order. An average is divided by `avg_divisor`.
    pub(crate) fn combine<T: Element>(
        &self,
        local_partials: &[&[T]],
        remote_partials: &[T],
        output: &mut [T],
        op: ReduceOp,
        avg_divisor: u32,
    ) {
        let mut inline_parts: [&[T]; MAX_INLINE_PARTS] = [&[]; MAX_INLINE_PARTS];
        let mut heap_parts = Vec::new();
        let parts = allocate_part_list(
            &mut inline_parts,
            &mut heap_parts,
            local_partials.len() + self.remote_count,
        );

        let len = output.len();
        let local_start = self.remote_offsets[self.local_rank.0 as usize];
        // List all partials in rank order, by inserting the local ones at `local_start`.
        for (index, part) in parts.iter_mut().enumerate() {
            *part = match index.checked_sub(local_start) {
                Some(index) if index < local_partials.len() => local_partials[index],
                offset_from_local => {
                    let remote_index =
                        offset_from_local.map_or(index, |_| index - local_partials.len());
                    &remote_partials[remote_index * len..][..len]
                }
            };
        }

        self.plan.run(parts, output, op, avg_divisor);
    }

    /// Works like `combine`, when this rank's only partial is `output` itself.
    pub(crate) fn combine_in_place<T: Element>(
        &self,
        remote_partials: &[T],
        output: &mut [T],
        op: ReduceOp,
        avg_divisor: u32,
    ) {
        let len = output.len();
        let local_index = self.remote_offsets[self.local_rank.0 as usize];
        let mut local_copy = [T::zeroed(); BLOCK_LEN];

        for (block_index, block) in output.chunks_mut(BLOCK_LEN).enumerate() {
            let local_copy = &mut local_copy[..block.len()];
            local_copy.copy_from_slice(block);

            let mut inline_parts: [&[T]; MAX_INLINE_PARTS] = [&[]; MAX_INLINE_PARTS];
            let mut heap_parts = Vec::new();
            let parts =
                allocate_part_list(&mut inline_parts, &mut heap_parts, 1 + self.remote_count);
            for (part_index, slot) in parts.iter_mut().enumerate() {
                let remote_index =
                    if part_index < local_index { part_index } else { part_index.wrapping_sub(1) };
                *slot = if part_index == local_index {
                    local_copy
                } else {
                    &remote_partials[remote_index * len + block_index * BLOCK_LEN..][..block.len()]
                };
            }

            self.plan.run(parts, block, op, avg_divisor);
        }
    }
}

/// Returns storage for `part_count` partials, using `inline_parts` if they fit.
fn allocate_part_list<'b, 'a, T>(
    inline_parts: &'b mut [&'a [T]; MAX_INLINE_PARTS],
    heap_parts: &'b mut Vec<&'a [T]>,
    part_count: usize,
) -> &'b mut [&'a [T]] {
    if part_count <= MAX_INLINE_PARTS {
        return &mut inline_parts[..part_count];
    }
    heap_parts.resize(part_count, &[]);
    heap_parts.as_mut_slice()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_place_result_is_bit_identical() {
        let tree = LaneTree::new(5);
        let len = 3 * BLOCK_LEN + 7;
        let parts: Vec<Vec<f32>> = (0..5)
            .map(|part| (0..len).map(|i| (i as f32 + 0.3) * 10f32.powi(part * 3 - 6)).collect())
            .collect();

        for rank in 0..5 {
            let combiner = PartialCombiner::new(&tree, Rank(rank), 5);
            let local_partial = parts[rank as usize].as_slice();
            let remote_partials: Vec<Vec<f32>> =
                parts.iter().filter(|part| part.as_slice() != local_partial).cloned().collect();
            let remote_partials = remote_partials.concat();

            let mut output = vec![0.0; len];
            combiner.combine(&[local_partial], &remote_partials, &mut output, ReduceOp::Avg, 5);
            let mut buffer = local_partial.to_vec();
            combiner.combine_in_place(&remote_partials, &mut buffer, ReduceOp::Avg, 5);
            assert!(output.iter().zip(&buffer).all(|(a, b)| a.to_bits() == b.to_bits()));
        }
    }
}
