//! Which rank has which partials of a tree, and how all of them are combined into one sum.

use api_job::Rank;

use crate::call::ReduceOp;
use crate::sums::combine::Plan;
use crate::sums::element::Element;
use crate::sums::lane_tree::{LaneTree, Subtree};

/// Elements that are copied at a time when a sum replaces one of its own partials: the copy stays
/// in the first-level cache.
const BLOCK: usize = 1024;
/// Most partials that are listed without an allocation.
const FEW_PARTS: usize = 16;

/// The partials of all ranks of a group.
#[derive(Debug)]
pub(crate) struct Combination {
    tree: LaneTree,
    /// Number of partials of each rank.
    pub counts: Vec<usize>,
    /// By rank: the number of partials of all lower ranks, without those of this rank.
    pub before: Vec<usize>,
    /// Number of partials of all other ranks.
    pub foreign: usize,
    plan: Plan,
    own: Rank,
}

impl Combination {
    pub(crate) fn new(tree: &LaneTree, own: Rank, world: u32) -> Self {
        Self::of(tree, own, tree.owned_by_ranks(world))
    }

    /// The partials of members that have these nodes, in lane order; `own` is this process among
    /// them.
    pub(crate) fn of(tree: &LaneTree, own: Rank, nodes: Vec<Vec<Subtree>>) -> Self {
        let counts: Vec<usize> = nodes.iter().map(Vec::len).collect();
        let mut foreign = 0;
        let mut before = Vec::with_capacity(counts.len());
        for (rank, count) in counts.iter().enumerate() {
            before.push(foreign);
            foreign += if rank == own.0 as usize { 0 } else { *count };
        }
        let nodes = nodes.concat();
        let plan = Plan::new(tree.root(), &nodes).expect("together the ranks own all lanes");
        Self { tree: *tree, counts, before, foreign, plan, own }
    }

    /// Whether it is the combination for this tree.
    pub(crate) fn is_of(&self, tree: &LaneTree) -> bool {
        self.tree == *tree
    }

    /// Combines this rank's partials with those of the others into `output`; `others` has them one
    /// after another in rank order. An average is divided by `count`.
    pub(crate) fn run<T: Element>(
        &self,
        own: &[&[T]],
        others: &[T],
        output: &mut [T],
        op: ReduceOp,
        count: u32,
    ) {
        let mut few: [&[T]; FEW_PARTS] = [&[]; FEW_PARTS];
        let mut many = Vec::new();
        let parts = list(&mut few, &mut many, own.len() + self.foreign);
        let len = output.len();
        let split = self.before[self.own.0 as usize];
        for (index, part) in parts.iter_mut().enumerate() {
            *part = match index.checked_sub(split) {
                Some(index) if index < own.len() => own[index],
                after => {
                    let other = after.map_or(index, |_| index - own.len());
                    &others[other * len..][..len]
                }
            };
        }
        self.plan.run(parts, output, op, count);
    }

    /// The same if this rank's only partial is `output` itself.
    pub(crate) fn run_in_place<T: Element>(
        &self,
        others: &[T],
        output: &mut [T],
        op: ReduceOp,
        count: u32,
    ) {
        let len = output.len();
        let own = self.before[self.own.0 as usize];
        let mut copy = [T::zeroed(); BLOCK];
        for (index, block) in output.chunks_mut(BLOCK).enumerate() {
            let copy = &mut copy[..block.len()];
            copy.copy_from_slice(block);
            let mut few: [&[T]; FEW_PARTS] = [&[]; FEW_PARTS];
            let mut many = Vec::new();
            let parts = list(&mut few, &mut many, 1 + self.foreign);
            for (part, slot) in parts.iter_mut().enumerate() {
                let other = if part < own { part } else { part.wrapping_sub(1) };
                *slot = if part == own {
                    copy
                } else {
                    &others[other * len + index * BLOCK..][..block.len()]
                };
            }
            self.plan.run(parts, block, op, count);
        }
    }
}

/// A list of that many partials, in `few` if it is long enough.
fn list<'b, 'a, T>(
    few: &'b mut [&'a [T]; FEW_PARTS],
    many: &'b mut Vec<&'a [T]>,
    parts: usize,
) -> &'b mut [&'a [T]] {
    if parts <= FEW_PARTS {
        return &mut few[..parts];
    }
    many.resize(parts, &[]);
    many.as_mut_slice()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_place_gives_the_same_bits() {
        let (tree, len) = (LaneTree::new(5), 3 * BLOCK + 7);
        let parts: Vec<Vec<f32>> = (0..5)
            .map(|part| (0..len).map(|i| (i as f32 + 0.3) * 10f32.powi(part * 3 - 6)).collect())
            .collect();
        for rank in 0..5 {
            let combination = Combination::new(&tree, Rank(rank), 5);
            let own = parts[rank as usize].as_slice();
            let others: Vec<Vec<f32>> =
                parts.iter().filter(|part| part.as_slice() != own).cloned().collect();
            let others = others.concat();
            let mut output = vec![0.0; len];
            combination.run(&[own], &others, &mut output, ReduceOp::Avg, 5);
            let mut buffer = own.to_vec();
            combination.run_in_place(&others, &mut buffer, ReduceOp::Avg, 5);
            assert!(output.iter().zip(&buffer).all(|(a, b)| a.to_bits() == b.to_bits()));
        }
    }
}
