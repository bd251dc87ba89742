//! The fixed binary tree that defines the order in which a job's lanes are summed.
//!
//! A lane is a fixed slice of the global batch. The tree depends only on the number of lanes, so
//! the summation order is independent of the number of ranks. The tree is not stored: each node is
//! a `(start, len)` range of lanes, from which its children are computed.

use std::fmt;
use std::ops::Range;

/// A node of a [`LaneTree`]: the lanes `start .. start + len`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subtree {
    /// The first lane.
    pub start: u32,
    /// The number of lanes, which is never 0 in a tree.
    pub len: u32,
}

impl Subtree {
    /// Returns the exclusive end of the lane range.
    pub fn end(self) -> u32 {
        self.start + self.len
    }

    /// Returns the node's two children, or `None` for a single lane.
    ///
    /// The left child's length is the largest power of two below `len`.
    pub fn children(self) -> Option<(Self, Self)> {
        if self.len < 2 {
            return None;
        }

        let left_len = 1 << (self.len - 1).ilog2();
        Some((
            Self { start: self.start, len: left_len },
            Self { start: self.start + left_len, len: self.len - left_len },
        ))
    }
}

impl fmt::Display for Subtree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..{}", self.start, self.end())
    }
}

/// The tree over lanes `0 .. lanes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneTree {
    lanes: u32,
}

impl LaneTree {
    /// Creates a tree with `lanes` leaves.
    ///
    /// # Panics
    /// If there are no lanes.
    pub fn new(lanes: u32) -> Self {
        assert!(lanes > 0, "a job has at least one lane");
        Self { lanes }
    }

    /// Returns the number of lanes.
    pub fn lanes(&self) -> u32 {
        self.lanes
    }

    /// Returns the node that covers all lanes.
    pub fn root(&self) -> Subtree {
        Subtree { start: 0, len: self.lanes }
    }

    /// Returns the contiguous range of lanes that a rank owns. In an uneven split, the first ranks
    /// own one extra lane. If there are more ranks than lanes, some own none.
    ///
    /// # Panics
    /// If `rank` is not below `world_size`.
    pub fn lanes_of(&self, rank: u32, world_size: u32) -> Range<u32> {
        assert!(rank < world_size, "lanes belong to a rank below the world size");
        let lanes_per_rank = self.lanes / world_size;
        let remainder = self.lanes % world_size;
        let first_lane = |rank: u32| lanes_per_rank * rank + remainder.min(rank);
        first_lane(rank)..first_lane(rank + 1)
    }

    /// Returns the largest subtrees inside `lanes`, in lane order. There are at most two per tree
    /// level. Lanes outside the tree are ignored.
    pub fn owned_subtrees(&self, lanes: Range<u32>) -> Vec<Subtree> {
        let mut subtrees = Vec::new();
        collect_subtrees(self.root(), &lanes, &mut subtrees);
        subtrees
    }

    /// Returns the [`LaneTree::owned_subtrees`] of each rank.
    pub fn subtrees_by_rank(&self, world_size: u32) -> Vec<Vec<Subtree>> {
        let subtrees_for_rank = |rank| self.owned_subtrees(self.lanes_of(rank, world_size));
        (0..world_size).map(subtrees_for_rank).collect()
    }

    /// Returns the largest subtrees that can be summed from the disjoint `parts`, in lane order.
    pub fn merge_subtrees<'a>(&self, parts: impl IntoIterator<Item = &'a Subtree>) -> Vec<Subtree> {
        let mut parts: Vec<Subtree> = parts.into_iter().copied().collect();
        parts.sort_unstable();

        let runs = parts.chunk_by(|left, right| left.end() == right.start);
        runs.flat_map(|run| self.owned_subtrees(run[0].start..run[run.len() - 1].end())).collect()
    }

    /// Returns the parent of `left` and `right`, if they are siblings in this tree.
    pub(crate) fn parent_of(&self, left: Subtree, right: Subtree) -> Option<Subtree> {
        let mut node = self.root();
        loop {
            let (left_child, right_child) = node.children()?;
            if (left_child, right_child) == (left, right) {
                return Some(node);
            }
            node = if left.start < right_child.start { left_child } else { right_child };
        }
    }
}

fn collect_subtrees(node: Subtree, lanes: &Range<u32>, subtrees: &mut Vec<Subtree>) {
    if lanes.start <= node.start && node.end() <= lanes.end {
        subtrees.push(node);
    } else if lanes.start < node.end()
        && node.start < lanes.end
        && let Some((left, right)) = node.children()
    {
        collect_subtrees(left, lanes, subtrees);
        collect_subtrees(right, lanes, subtrees);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_owned_subtrees(lanes: u32, lane_range: Range<u32>) -> String {
        let subtrees = LaneTree::new(lanes).owned_subtrees(lane_range);
        subtrees.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn owned_subtrees_are_maximal() {
        for (lanes, lane_range, expected) in [
            (8, 0..8, "0..8"),
            (8, 0..3, "0..2 2..3"),
            (8, 3..6, "3..4 4..6"),
            (8, 1..7, "1..2 2..4 4..6 6..7"),
            (6, 0..6, "0..6"),
            (6, 4..6, "4..6"),
            (6, 3..6, "3..4 4..6"),
            (7, 4..7, "4..7"),
            (5, 2..5, "2..4 4..5"),
            (1, 0..1, "0..1"),
            (8, 4..4, ""),
        ] {
            assert_eq!(
                format_owned_subtrees(lanes, lane_range.clone()),
                expected,
                "lanes {lanes}, run {lane_range:?}"
            );
        }
    }

    #[test]
    fn ranks_own_all_lanes_and_each_owns_few_subtrees() {
        for lanes in 1..=40 {
            let tree = LaneTree::new(lanes);
            let max_subtrees = 2 * (lanes.ilog2() as usize + 1);
            for world in 1..=lanes + 3 {
                let mut next_lane = 0;
                for rank in 0..world {
                    let lane_range = tree.lanes_of(rank, world);
                    assert_eq!(lane_range.start, next_lane);
                    next_lane = lane_range.end;

                    let subtrees = tree.owned_subtrees(lane_range.clone());
                    assert_eq!(
                        subtrees.iter().map(|s| s.len).sum::<u32>(),
                        lane_range.len() as u32
                    );
                    assert!(
                        subtrees.len() <= max_subtrees,
                        "{} of at most {max_subtrees}",
                        subtrees.len()
                    );
                }
                assert_eq!(next_lane, lanes);
            }
        }
    }

    #[test]
    fn only_siblings_have_a_parent() {
        let tree = LaneTree::new(6);
        let node = |start, len| Subtree { start, len };
        assert_eq!(tree.parent_of(node(0, 4), node(4, 2)), Some(node(0, 6)));
        assert_eq!(tree.parent_of(node(2, 1), node(3, 1)), Some(node(2, 2)));
        assert_eq!(tree.parent_of(node(1, 1), node(2, 1)), None);
        assert_eq!(tree.parent_of(node(3, 1), node(4, 2)), None);
    }
}
