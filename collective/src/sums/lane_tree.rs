//! The fixed binary tree over the lanes of a job.
//!
//! Pure arithmetic on `(start, len)`. The tree depends only on the number of lanes, so the order of
//! a sum does not depend on the ranks.

use std::fmt;
use std::ops::Range;

/// A node of a [`LaneTree`]: the lanes `start .. start + len`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Subtree {
    /// Its first lane.
    pub start: u32,
    /// Its number of lanes; never 0 in a tree.
    pub len: u32,
}

impl Subtree {
    /// The lane after its last.
    pub fn end(self) -> u32 {
        self.start + self.len
    }

    /// The two parts whose sum it is; none for a single lane.
    ///
    /// The left part has the largest power of two of lanes that leaves the right part at least one.
    pub fn children(self) -> Option<(Self, Self)> {
        if self.len < 2 {
            return None;
        }
        let left = 1 << (self.len - 1).ilog2();
        Some((
            Self { start: self.start, len: left },
            Self { start: self.start + left, len: self.len - left },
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
    /// The tree over so many lanes.
    ///
    /// # Panics
    /// If there are no lanes.
    pub fn new(lanes: u32) -> Self {
        assert!(lanes > 0, "a job has at least one lane");
        Self { lanes }
    }

    /// The number of lanes.
    pub fn lanes(&self) -> u32 {
        self.lanes
    }

    /// All lanes: the node whose sum is the result.
    pub fn root(&self) -> Subtree {
        Subtree { start: 0, len: self.lanes }
    }

    /// The lanes that a rank owns: a contiguous range. If they cannot be divided equally, the first ranks
    /// own one more. If there are more ranks than lanes, some own none.
    ///
    /// # Panics
    /// If `rank` is not below `world_size`.
    pub fn lanes_of(&self, rank: u32, world_size: u32) -> Range<u32> {
        assert!(rank < world_size, "lanes belong to a rank below the world size");
        let (each, more) = (self.lanes / world_size, self.lanes % world_size);
        let edge = |rank: u32| each * rank + more.min(rank);
        edge(rank)..edge(rank + 1)
    }

    /// The largest subtrees inside a range of lanes, in lane order; at most two per level of the
    /// tree. Lanes outside the tree are ignored.
    pub fn owned_subtrees(&self, lanes: Range<u32>) -> Vec<Subtree> {
        let mut owned = Vec::new();
        collect_owned(self.root(), &lanes, &mut owned);
        owned
    }

    /// The [`LaneTree::owned_subtrees`] of each rank.
    pub(crate) fn owned_by_ranks(&self, world_size: u32) -> Vec<Vec<Subtree>> {
        let owned = |rank| self.owned_subtrees(self.lanes_of(rank, world_size));
        (0..world_size).map(owned).collect()
    }

    /// The node whose children `left` and `right` are, if they are siblings in this tree.
    pub(crate) fn parent_of(&self, left: Subtree, right: Subtree) -> Option<Subtree> {
        let mut node = self.root();
        loop {
            let (a, b) = node.children()?;
            if (a, b) == (left, right) {
                return Some(node);
            }
            node = if left.start < b.start { a } else { b };
        }
    }
}

fn collect_owned(node: Subtree, lanes: &Range<u32>, owned: &mut Vec<Subtree>) {
    if lanes.start <= node.start && node.end() <= lanes.end {
        owned.push(node);
    } else if lanes.start < node.end()
        && node.start < lanes.end
        && let Some((left, right)) = node.children()
    {
        collect_owned(left, lanes, owned);
        collect_owned(right, lanes, owned);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(lanes: u32, run: Range<u32>) -> String {
        let owned = LaneTree::new(lanes).owned_subtrees(run);
        owned.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn owned_subtrees_are_maximal() {
        for (lanes, run, expected) in [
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
            assert_eq!(shown(lanes, run.clone()), expected, "lanes {lanes}, run {run:?}");
        }
    }

    #[test]
    fn ranks_own_all_lanes_and_each_owns_few_subtrees() {
        for lanes in 1..=40 {
            let tree = LaneTree::new(lanes);
            let bound = 2 * (lanes.ilog2() as usize + 1);
            for world in 1..=lanes + 3 {
                let mut next = 0;
                for rank in 0..world {
                    let run = tree.lanes_of(rank, world);
                    assert_eq!(run.start, next);
                    next = run.end;
                    let owned = tree.owned_subtrees(run.clone());
                    assert_eq!(owned.iter().map(|s| s.len).sum::<u32>(), run.len() as u32);
                    assert!(owned.len() <= bound, "{} of at most {bound}", owned.len());
                }
                assert_eq!(next, lanes);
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
