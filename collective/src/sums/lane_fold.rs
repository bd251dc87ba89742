//! Adds the finished lanes of a rank into subtrees, while the next lane is computed.
//!
//! Pure. It keeps one buffer per unfinished subtree (at most one per level of the tree) and makes
//! only the additions of the tree. A lane is never added to a zero, because `0.0 + -0.0` would
//! change a bit.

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
    open: Vec<(Subtree, T)>,
    add: fn(&mut T, T),
}

impl<T> LaneFold<T> {
    /// An empty fold over a job's tree. The first lane to push is the first that this rank owns.
    pub fn new(tree: LaneTree, add: fn(&mut T, T)) -> Self {
        Self { tree, open: Vec::new(), add }
    }

    /// Adds the finished sum of a lane.
    ///
    /// # Panics
    /// If the lane is not in the tree, or does not follow the last one.
    pub fn push(&mut self, lane: u32, values: T) {
        assert!(lane < self.tree.lanes(), "a lane of the tree");
        if let Some((last, _)) = self.open.last() {
            assert_eq!(last.end(), lane, "lanes are pushed in order");
        }
        self.open.push((Subtree { start: lane, len: 1 }, values));
        self.fold_siblings();
    }

    /// The sums of the largest subtrees that the pushed lanes make, in lane order; the fold is
    /// empty afterwards.
    pub fn finish(&mut self) -> Vec<(Subtree, T)> {
        std::mem::take(&mut self.open)
    }

    fn fold_siblings(&mut self) {
        while let [.., (left, _), (right, _)] = self.open.as_slice()
            && let Some(parent) = self.tree.parent_of(*left, *right)
            && let Some((_, addend)) = self.open.pop()
            && let Some((node, sums)) = self.open.last_mut()
        {
            *node = parent;
            (self.add)(sums, addend);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sum of a subtree as a formula.
    fn formula(node: Subtree, values: &[f32]) -> f32 {
        match node.children() {
            Some((left, right)) => formula(left, values) + formula(right, values),
            None => values[node.start as usize],
        }
    }

    #[test]
    fn a_fold_gives_the_owned_subtrees_with_the_bits_of_the_tree() {
        // Magnitudes far apart, so that another order gives other bits.
        let values: Vec<f32> =
            (0..23).map(|i| (1.0 + i as f32 * 0.37) * 10f32.powi(i % 7 - 3)).collect();
        for lanes in 1..=23u32 {
            let tree = LaneTree::new(lanes);
            for world in 1..=lanes {
                for rank in 0..world {
                    let run = tree.lanes_of(rank, world);
                    let mut fold = LaneFold::new(tree, |sum, value| *sum += value);
                    for lane in run.clone() {
                        fold.push(lane, values[lane as usize]);
                    }
                    let parts = fold.finish();
                    let nodes: Vec<_> = parts.iter().map(|(node, _)| *node).collect();
                    assert_eq!(nodes, tree.owned_subtrees(run));
                    for (node, sums) in parts {
                        let expected = formula(node, &values);
                        assert_eq!(sums.to_bits(), expected.to_bits(), "{node} of {lanes}");
                    }
                }
            }
        }
    }

    #[test]
    #[should_panic(expected = "lanes are pushed in order")]
    fn a_lane_out_of_order_is_refused() {
        let mut fold = LaneFold::new(LaneTree::new(4), |_, ()| {});
        fold.push(0, ());
        fold.push(2, ());
    }
}
