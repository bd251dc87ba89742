//! Accumulates a rank's finished lanes into subtree sums while the next lane is computed. A lane is
//! a fixed slice of the global batch. Lanes are the leaves of a binary tree that fixes the
//! summation order.
//!
//! The fold holds one buffer per unfinished subtree (at most one per tree level) and performs only
//! the additions that the tree defines. A lane is never added to an initial zero, because
//! `0.0 + -0.0` would lose the sign bit.

use crate::sums::lane_tree::{LaneTree, Subtree};

/// Adds lanes, which are pushed in order, into the largest possible subtrees.
///
/// ```
/// # use collective::{LaneFold, LaneTree, Subtree};
/// let mut fold = LaneFold::new(LaneTree::new(4), |sum, value| *sum += value);
/// for lane in 0..3 {
///     fold.push(lane, f64::from(lane));
/// }
/// let parts = fold.finish();
/// assert_eq!(parts[0], (Subtree { start: 0, len: 2 }, 1.0));
/// assert_eq!(parts[1], (Subtree { start: 2, len: 1 }, 2.0));
/// ```
#[derive(Clone, Debug)]
pub struct LaneFold<T> {
    tree: LaneTree,
    pending_subtrees: Vec<(Subtree, T)>,
    add: fn(&mut T, T),
}

impl<T> LaneFold<T> {
    /// Creates an empty fold over a job's tree. Start by pushing this rank's first lane.
    pub fn new(tree: LaneTree, add: fn(&mut T, T)) -> Self {
        Self { tree, pending_subtrees: Vec::new(), add }
    }

    /// Adds the finished sum of a lane.
    ///
    /// # Panics
    /// If the lane is not in the tree, or does not follow the last one.
    pub fn push(&mut self, lane: u32, values: T) {
        self.push_subtree(Subtree { start: lane, len: 1 }, values);
    }

    /// Adds the finished sum of a node of the tree.
    ///
    /// # Panics
    /// If its lanes are not in the tree, or do not follow the last one.
    pub fn push_subtree(&mut self, subtree: Subtree, values: T) {
        assert!(subtree.end() <= self.tree.lanes(), "lane is out of range for the tree");
        if let Some((last, _)) = self.pending_subtrees.last() {
            assert_eq!(last.end(), subtree.start, "lanes are pushed in order");
        }
        self.pending_subtrees.push((subtree, values));
        self.fold_siblings();
    }

    /// Returns the sum that includes the last pushed lane, if there is one.
    pub fn last_sum_mut(&mut self) -> Option<&mut T> {
        self.pending_subtrees.last_mut().map(|(_, sum)| sum)
    }

    /// Returns the sums of the largest subtrees formed by the pushed lanes, in lane order, and
    /// empties the fold.
    pub fn finish(&mut self) -> Vec<(Subtree, T)> {
        std::mem::take(&mut self.pending_subtrees)
    }

    fn fold_siblings(&mut self) {
        while let [.., (left, _), (right, _)] = self.pending_subtrees.as_slice()
            && let Some(parent) = self.tree.parent_of(*left, *right)
            && let Some((_, addend)) = self.pending_subtrees.pop()
            && let Some((node, sum)) = self.pending_subtrees.last_mut()
        {
            *node = parent;
            (self.add)(sum, addend);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sums a subtree by direct recursion.
    fn reference_sum(node: Subtree, values: &[f32]) -> f32 {
        match node.children() {
            Some((left, right)) => reference_sum(left, values) + reference_sum(right, values),
            None => values[node.start as usize],
        }
    }

    #[test]
    fn fold_returns_owned_subtrees_with_bit_exact_sums() {
        // The magnitudes differ widely, so a different summation order would round differently.
        let values: Vec<f32> =
            (0..23).map(|i| (1.0 + i as f32 * 0.37) * 10f32.powi(i % 7 - 3)).collect();

        for lanes in 1..=23u32 {
            let tree = LaneTree::new(lanes);
            for world in 1..=lanes {
                for rank in 0..world {
                    let lane_range = tree.lanes_of(rank, world);
                    let mut fold = LaneFold::new(tree, |sum, value| *sum += value);
                    for lane in lane_range.clone() {
                        fold.push(lane, values[lane as usize]);
                    }

                    let parts = fold.finish();
                    let nodes: Vec<_> = parts.iter().map(|(node, _)| *node).collect();
                    assert_eq!(nodes, tree.owned_subtrees(lane_range));
                    for (node, sum) in parts {
                        let expected = reference_sum(node, &values);
                        assert_eq!(sum.to_bits(), expected.to_bits(), "{node} of {lanes}");
                    }
                }
            }
        }
    }

    #[test]
    #[should_panic(expected = "lanes are pushed in order")]
    fn out_of_order_lane_panics() {
        let mut fold = LaneFold::new(LaneTree::new(4), |_, ()| {});
        fold.push(0, ());
        fold.push(2, ());
    }
}
