//! A random cut tree (Guha, Mishra, Roy and Schrijvers, 2016), with point insertion and deletion.
//!
//! A cut picks a feature with probability proportional to its range, and a uniform position in that
//! range. After insertions and deletions, the tree is distributed as if it had been grown from its
//! current points.

use ops::{sum_pairs_by, vectorized};

use crate::random::SeededRng;

/// Points are zero-padded to a multiple of this many values, which fill one vector register.
pub(super) const SIMD_WIDTH: usize = 8;
/// The parent of the root.
pub(super) const NO_PARENT: u32 = u32::MAX;

/// An axis-aligned split. Points with `point[feature] <= value` go left.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Cut {
    pub feature: u32,
    pub value: f32,
}

impl Cut {
    /// Draws a cut that separates the corners `low` and `high`, which must differ.
    pub fn random(low: &[f32], high: &[f32], rng: &mut SeededRng) -> Self {
        let ranges = low.iter().zip(high).map(|(low, high)| f64::from(*high) - f64::from(*low));
        let mut remaining = rng.uniform() * ranges.clone().sum::<f64>();
        let mut cut = Self::default();
        for (index, range) in ranges.enumerate().filter(|(_, range)| *range > 0.0) {
            let value = ((f64::from(low[index]) + remaining) as f32).min(high[index].next_down());
            cut = Self { feature: index as u32, value };
            if remaining < range {
                break;
            }
            remaining -= range;
        }
        cut
    }

    /// Returns 0 if `point` goes left, or 1 if it goes right.
    #[inline(always)]
    pub fn side(self, point: &[f32]) -> usize {
        usize::from(point[self.feature as usize] > self.value)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TreeNode {
    pub cut: Cut,
    pub children: [u32; 2],
    pub parent: u32,
    /// The sum of the bounding box's side lengths.
    pub span: f32,
    /// The number of copies of a leaf's point. 0 for inner nodes.
    pub copies: u32,
}

pub(super) struct RandomCutTree {
    /// Values per point, including padding.
    pub width: usize,
    pub root: u32,
    pub nodes: Vec<TreeNode>,
    /// The low and high corners of each node's bounding box. For a leaf, both equal its point.
    pub boxes: Vec<f32>,
    /// The leaf that holds each sampled point.
    pub sample_leaves: Vec<u32>,
    free_nodes: Vec<u32>,
}

impl RandomCutTree {
    /// Grows a tree from one or more padded points. `choose_cut` receives each box's corners, in
    /// pre-order. Returns `None` if it gives no cut, or a cut that does not split the box.
    pub fn grow(
        points: &[f32],
        width: usize,
        mut choose_cut: impl FnMut(&[f32], &[f32]) -> Option<Cut>,
    ) -> Option<Self> {
        let mut order: Vec<&[f32]> = points.chunks_exact(width).collect();
        let nodes = Vec::new();
        let boxes = Vec::with_capacity(4 * points.len());
        let mut tree =
            Self { width, root: 0, nodes, boxes, sample_leaves: vec![], free_nodes: vec![] };

        let mut pending = vec![(&mut order[..], NO_PARENT, 0)];
        while let Some((points, parent, side)) = pending.pop() {
            let node = tree.allocate_node(points[0]);
            tree.attach(node, parent, side);
            vectorized!(points.iter().for_each(|point| tree.extend_box(node, point)));
            tree.update_span(node);
            if tree.nodes[node as usize].span == 0.0 {
                tree.nodes[node as usize].copies = points.len() as u32;
                tree.sample_leaves.extend(points.iter().map(|_| node));
                continue;
            }

            let (low, high) = tree.corners(node);
            let cut = choose_cut(low, high)
                .filter(|cut| (cut.feature as usize) < width && cut.side(low) < cut.side(high))?;
            tree.nodes[node as usize].cut = cut;

            let mut left_count = 0;
            for index in 0..points.len() {
                points.swap(left_count, index);
                left_count += 1 - cut.side(points[left_count]);
            }
            let (left, right) = points.split_at_mut(left_count);
            pending.extend([(right, node, 1), (left, node, 0)]);
        }
        Some(tree)
    }

    /// Adds a point to the sample.
    pub fn insert(&mut self, point: &[f32], rng: &mut SeededRng) {
        let mut node = self.root;
        let leaf = loop {
            let TreeNode { cut, children, parent, copies, .. } = self.nodes[node as usize];
            let (low, high) = self.corners(node);
            if point.iter().zip(low.iter().zip(high)).any(|(x, (low, high))| x < low || x > high) {
                let extended_low: Vec<f32> =
                    low.iter().zip(point).map(|(a, b)| a.min(*b)).collect();
                let extended_high: Vec<f32> =
                    high.iter().zip(point).map(|(a, b)| a.max(*b)).collect();
                let new_cut = Cut::random(&extended_low, &extended_high, rng);
                // If the whole old box is on one side of the new cut, the cut isolates the point.
                if new_cut.side(low) == new_cut.side(high) {
                    let branch = self.allocate_node(&extended_low);
                    let leaf = self.allocate_node(point);
                    self.extend_box(branch, &extended_high);
                    self.update_span(branch);
                    self.nodes[branch as usize].cut = new_cut;
                    self.attach(branch, parent, self.side_of(node));
                    self.attach(leaf, branch, new_cut.side(point));
                    self.attach(node, branch, 1 - new_cut.side(point));
                    break leaf;
                }
                self.extend_box(node, point);
                self.update_span(node);
            } else if copies > 0 {
                break node;
            }
            node = children[cut.side(point)];
        };

        self.nodes[leaf as usize].copies += 1;
        self.sample_leaves.push(leaf);
    }

    /// Removes sample `index`, which must not be the only point.
    pub fn delete(&mut self, index: usize) {
        let leaf = self.sample_leaves.swap_remove(index);
        self.nodes[leaf as usize].copies -= 1;
        let TreeNode { parent: branch, copies: 0, .. } = self.nodes[leaf as usize] else { return };

        let TreeNode { children, parent: mut node, .. } = self.nodes[branch as usize];
        self.attach(children[1 - self.side_of(leaf)], node, self.side_of(branch));
        self.free_nodes.extend([leaf, branch]);

        // Shrink each ancestor's box to fit its children.
        while node != NO_PARENT {
            let TreeNode { children, parent, .. } = self.nodes[node as usize];
            let [node_offset, left_offset, right_offset] =
                [node, children[0], children[1]].map(|it| self.box_offset(it));
            for low in 0..self.width {
                let boxes = &mut self.boxes;
                let high = self.width + low;
                boxes[node_offset + low] = boxes[left_offset + low].min(boxes[right_offset + low]);
                boxes[node_offset + high] =
                    boxes[left_offset + high].max(boxes[right_offset + high]);
            }
            self.update_span(node);
            node = parent;
        }
    }

    #[inline(always)]
    pub fn corners(&self, node: u32) -> (&[f32], &[f32]) {
        self.boxes[self.box_offset(node)..][..2 * self.width].split_at(self.width)
    }

    #[inline(always)]
    fn box_offset(&self, node: u32) -> usize {
        node as usize * 2 * self.width
    }

    /// Allocates a node whose bounding box is the single `point`.
    fn allocate_node(&mut self, point: &[f32]) -> u32 {
        let node = self.free_nodes.pop().unwrap_or_else(|| {
            self.nodes.push(TreeNode::default());
            self.boxes.resize(self.nodes.len() * 2 * self.width, 0.0);
            self.nodes.len() as u32 - 1
        });
        self.nodes[node as usize] = TreeNode::default();

        let offset = self.box_offset(node);
        let corners = self.boxes[offset..].chunks_exact_mut(self.width).take(2);
        corners.for_each(|corner| corner.copy_from_slice(point));
        node
    }

    fn attach(&mut self, node: u32, parent: u32, side: usize) {
        self.nodes[node as usize].parent = parent;
        match parent {
            NO_PARENT => self.root = node,
            _ => self.nodes[parent as usize].children[side] = node,
        }
    }

    fn side_of(&self, node: u32) -> usize {
        let parent = self.nodes.get(self.nodes[node as usize].parent as usize);
        usize::from(parent.is_some_and(|parent| parent.children[1] == node))
    }

    #[inline(always)]
    fn extend_box(&mut self, node: u32, point: &[f32]) {
        let offset = self.box_offset(node);
        let (low, high) = self.boxes[offset..][..2 * self.width].split_at_mut(self.width);
        let corners = low
            .as_chunks_mut::<SIMD_WIDTH>()
            .0
            .iter_mut()
            .zip(high.as_chunks_mut::<SIMD_WIDTH>().0);
        for ((low, high), point) in corners.zip(point.as_chunks::<SIMD_WIDTH>().0) {
            for index in 0..SIMD_WIDTH {
                low[index] = if point[index] < low[index] { point[index] } else { low[index] };
                high[index] = if point[index] > high[index] { point[index] } else { high[index] };
            }
        }
    }

    fn update_span(&mut self, node: u32) {
        let (low, high) = self.corners(node);
        self.nodes[node as usize].span = sum_pairs_by(low, high, |low, high| high - low);
    }
}
