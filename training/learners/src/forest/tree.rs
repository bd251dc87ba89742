//! A random cut tree (Guha, Mishra, Roy and Schrijvers, 2016): growing it, and inserting and deleting points.
//!
//! A cut picks a feature in proportion to its range, and a place in that range. Insertion and deletion keep the distribution
//! of a tree that was grown from its present points.

use ops::{sum_of_pairs, vectorized};

use crate::random::Random;

/// Points are padded with zeros to a multiple of this many values, which fill a register.
pub(super) const PAD: usize = 8;
/// The parent of the root.
pub(super) const NONE: u32 = u32::MAX;

/// Points with at most `value` in `feature` go to the left.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Cut {
    pub feature: u32,
    pub value: f32,
}

impl Cut {
    /// A random cut that leaves the two corners of a box on different sides. They must differ.
    pub fn random(low: &[f32], high: &[f32], random: &mut Random) -> Self {
        let ranges = low.iter().zip(high).map(|(low, high)| f64::from(*high) - f64::from(*low));
        let (mut left, mut cut) = (random.unit() * ranges.clone().sum::<f64>(), Self::default());
        for (at, range) in ranges.enumerate().filter(|(_, range)| *range > 0.0) {
            let value = ((f64::from(low[at]) + left) as f32).min(high[at].next_down());
            cut = Self { feature: at as u32, value };
            if left < range {
                break;
            }
            left -= range;
        }
        cut
    }

    #[inline(always)]
    pub fn side(self, point: &[f32]) -> usize {
        usize::from(point[self.feature as usize] > self.value)
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Node {
    pub cut: Cut,
    pub children: [u32; 2],
    pub parent: u32,
    /// The sum of the ranges of its box.
    pub span: f32,
    /// The copies of a leaf's point; 0 for other nodes.
    pub copies: u32,
}

pub(super) struct Tree {
    /// The values of a point, with padding.
    pub width: usize,
    pub root: u32,
    pub nodes: Vec<Node>,
    /// The low and the high corner of each node's box. Both corners of a leaf are its point.
    pub boxes: Vec<f32>,
    /// The leaf of each point of the sample.
    pub sample: Vec<u32>,
    unused: Vec<u32>,
}

impl Tree {
    /// Grows a tree from padded points, of which there is at least one. `choose` gets the corners of each box, parents first
    /// and left before right. Fails if it has no cut, or one that does not divide the box.
    pub fn grow(
        points: &[f32],
        width: usize,
        mut choose: impl FnMut(&[f32], &[f32]) -> Option<Cut>,
    ) -> Option<Self> {
        let mut order: Vec<&[f32]> = points.chunks_exact(width).collect();
        let (nodes, boxes) = (Vec::new(), Vec::with_capacity(4 * points.len()));
        let mut tree = Self { width, root: 0, nodes, boxes, sample: vec![], unused: vec![] };
        let mut waiting = vec![(&mut order[..], NONE, 0)];
        while let Some((points, parent, side)) = waiting.pop() {
            let node = tree.add(points[0]);
            tree.attach(node, parent, side);
            vectorized!(points.iter().for_each(|point| tree.extend(node, point)));
            tree.measure(node);
            if tree.nodes[node as usize].span == 0.0 {
                tree.nodes[node as usize].copies = points.len() as u32;
                tree.sample.extend(points.iter().map(|_| node));
                continue;
            }
            let (low, high) = tree.corners(node);
            let cut = choose(low, high)
                .filter(|cut| (cut.feature as usize) < width && cut.side(low) < cut.side(high))?;
            tree.nodes[node as usize].cut = cut;
            let mut left = 0;
            for at in 0..points.len() {
                points.swap(left, at);
                left += 1 - cut.side(points[left]);
            }
            let (left, right) = points.split_at_mut(left);
            waiting.extend([(right, node, 1), (left, node, 0)]);
        }
        Some(tree)
    }

    /// Adds a point to the sample.
    pub fn insert(&mut self, point: &[f32], random: &mut Random) {
        let mut node = self.root;
        let leaf = loop {
            let Node { cut, children, parent, copies, .. } = self.nodes[node as usize];
            let (low, high) = self.corners(node);
            if point.iter().zip(low.iter().zip(high)).any(|(x, (low, high))| x < low || x > high) {
                let wide_low: Vec<f32> = low.iter().zip(point).map(|(a, b)| a.min(*b)).collect();
                let wide_high: Vec<f32> = high.iter().zip(point).map(|(a, b)| a.max(*b)).collect();
                let new = Cut::random(&wide_low, &wide_high, random);
                if new.side(low) == new.side(high) {
                    let (fork, leaf) = (self.add(&wide_low), self.add(point));
                    self.extend(fork, &wide_high);
                    self.measure(fork);
                    self.nodes[fork as usize].cut = new;
                    self.attach(fork, parent, self.side_of(node));
                    self.attach(leaf, fork, new.side(point));
                    self.attach(node, fork, 1 - new.side(point));
                    break leaf;
                }
                self.extend(node, point);
                self.measure(node);
            } else if copies > 0 {
                break node;
            }
            node = children[cut.side(point)];
        };
        self.nodes[leaf as usize].copies += 1;
        self.sample.push(leaf);
    }

    /// Removes a point of the sample, which must not be the only one.
    pub fn delete(&mut self, at: usize) {
        let leaf = self.sample.swap_remove(at);
        self.nodes[leaf as usize].copies -= 1;
        let Node { parent: fork, copies: 0, .. } = self.nodes[leaf as usize] else { return };
        let Node { children, parent: mut node, .. } = self.nodes[fork as usize];
        self.attach(children[1 - self.side_of(leaf)], node, self.side_of(fork));
        self.unused.extend([leaf, fork]);
        while node != NONE {
            let Node { children, parent, .. } = self.nodes[node as usize];
            let [own, left, right] = [node, children[0], children[1]].map(|it| self.place(it));
            for low in 0..self.width {
                let (boxes, high) = (&mut self.boxes, self.width + low);
                boxes[own + low] = boxes[left + low].min(boxes[right + low]);
                boxes[own + high] = boxes[left + high].max(boxes[right + high]);
            }
            self.measure(node);
            node = parent;
        }
    }

    #[inline(always)]
    pub fn corners(&self, node: u32) -> (&[f32], &[f32]) {
        self.boxes[self.place(node)..][..2 * self.width].split_at(self.width)
    }

    #[inline(always)]
    fn place(&self, node: u32) -> usize {
        node as usize * 2 * self.width
    }

    /// A node whose box is this point.
    fn add(&mut self, point: &[f32]) -> u32 {
        let node = self.unused.pop().unwrap_or_else(|| {
            self.nodes.push(Node::default());
            self.boxes.resize(self.nodes.len() * 2 * self.width, 0.0);
            self.nodes.len() as u32 - 1
        });
        self.nodes[node as usize] = Node::default();
        let place = self.place(node);
        let corners = self.boxes[place..].chunks_exact_mut(self.width).take(2);
        corners.for_each(|corner| corner.copy_from_slice(point));
        node
    }

    fn attach(&mut self, node: u32, parent: u32, side: usize) {
        self.nodes[node as usize].parent = parent;
        match parent {
            NONE => self.root = node,
            _ => self.nodes[parent as usize].children[side] = node,
        }
    }

    fn side_of(&self, node: u32) -> usize {
        let parent = self.nodes.get(self.nodes[node as usize].parent as usize);
        usize::from(parent.is_some_and(|parent| parent.children[1] == node))
    }

    #[inline(always)]
    fn extend(&mut self, node: u32, point: &[f32]) {
        let place = self.place(node);
        let (low, high) = self.boxes[place..][..2 * self.width].split_at_mut(self.width);
        let corners = low.as_chunks_mut::<PAD>().0.iter_mut().zip(high.as_chunks_mut::<PAD>().0);
        for ((low, high), point) in corners.zip(point.as_chunks::<PAD>().0) {
            for at in 0..PAD {
                low[at] = if point[at] < low[at] { point[at] } else { low[at] };
                high[at] = if point[at] > high[at] { point[at] } else { high[at] };
            }
        }
    }

    fn measure(&mut self, node: u32) {
        let (low, high) = self.corners(node);
        self.nodes[node as usize].span = sum_of_pairs(low, high, |low, high| high - low);
    }
}
