//! Anomaly scores, on the scale of Amazon's forests.
//!
//! A tree's score is the expected value of 1 / depth if the point were inserted. A point that the tree has already
//! scores less, the more copies it has. The forest's score is the mean, times log2(sample size + 1).
//!
//! Many points go through a tree together: each node divides a list of them. The inner loops then have no branch to
//! mispredict, and no load that waits for the one before.

use ops::vectorized;

use super::tree::{Node, PAD, Tree};

/// The scores of padded points. Give it a few thousand at a time, so that they stay in the cache.
pub(super) fn scores(trees: &[Tree], points: &[f32]) -> Vec<f32> {
    let width = trees[0].width;
    let (count, mut columns) = (points.len() / width, Vec::with_capacity(points.len()));
    (0..width).for_each(|feature| columns.extend(points[feature..].iter().step_by(width)));
    let (mut totals, mut list) = (vec![0.0; count], Vec::new());
    let (spare, scores) = (vec![0; count], vec![0.0; count]);
    let mut block = Block { points, columns, spare, scores, gaps: Gaps::new() };
    for tree in trees {
        list.splice(.., 0..count as u32);
        block.scores.fill(0.0);
        block.visit(tree, tree.root, 0.0, &mut list);
        let weight = libm::log2f(tree.sample.len() as f32 + 1.0) / trees.len() as f32;
        vectorized!(ops::add_scaled(&mut totals, weight, &block.scores));
    }
    totals
}

struct Block<'a> {
    points: &'a [f32],
    /// The same values, one feature after another.
    columns: Vec<f32>,
    spare: Vec<u32>,
    /// The score of each point in the part of the tree that it has visited.
    scores: Vec<f32>,
    gaps: Gaps,
}

impl Block<'_> {
    /// Scores some points below a node and at it. Only those outside its box can be separated further up: moves them to the
    /// front of the list, and returns their number.
    fn visit(&mut self, tree: &Tree, at: u32, depth: f32, list: &mut [u32]) -> usize {
        let (node, mut count) = (&tree.nodes[at as usize], list.len());
        if count > 0 && node.copies == 0 {
            let middle = self.divide(node, list);
            let left = self.visit(tree, node.children[0], depth + 1.0, &mut list[..middle]);
            let right = self.visit(tree, node.children[1], depth + 1.0, &mut list[middle..]);
            list.copy_within(middle..middle + right, left);
            count = left + right;
        }
        if count == 0 {
            return 0;
        }
        // A constant width unrolls the loop over a point.
        vectorized!(match tree.width {
            PAD => self.separate(tree, (at, depth), PAD, &mut list[..count]),
            16 => self.separate(tree, (at, depth), 16, &mut list[..count]),
            width => self.separate(tree, (at, depth), width, &mut list[..count]),
        })
    }

    /// Moves the points left of the cut to the front, and returns their number.
    fn divide(&mut self, node: &Node, list: &mut [u32]) -> usize {
        let (count, cut) = (self.scores.len(), node.cut);
        let column = &self.columns[cut.feature as usize * count..][..count];
        let (spare, mut right) = (&mut self.spare[..list.len()], 0);
        for at in 0..list.len() {
            let point = list[at];
            (list[at - right], spare[right]) = (point, point);
            right += usize::from(column[point as usize] > cut.value);
        }
        let left = list.len() - right;
        list[left..].copy_from_slice(&spare[..right]);
        left
    }

    /// Weighs in the chance that a cut separates a point from the node's box.
    #[inline(always)]
    fn separate(
        &mut self,
        tree: &Tree,
        (at, depth): (u32, f32),
        width: usize,
        list: &mut [u32],
    ) -> usize {
        let (Node { span, copies, .. }, gaps) = (tree.nodes[at as usize], self.gaps);
        let corners = &tree.boxes[at as usize * 2 * width..][..2 * width];
        let (points, scores, separated) = (self.points, &mut self.scores[..], 1.0 / (depth + 1.0));
        let found = &mut self.spare[..list.len()];
        for (gap, point) in found.iter_mut().zip(&*list) {
            *gap = gaps.of(&points[*point as usize * width..][..width], corners).to_bits();
        }
        let mut outside = 0;
        for (at, gap) in found.iter().map(|gap| f32::from_bits(*gap)).enumerate() {
            let point = list[at];
            let score = &mut scores[point as usize];
            if gap + span > 0.0 {
                *score += gap / (gap + span) * (separated - *score);
            } else {
                let damping = 1.0 - copies as f32 / (2 * tree.sample.len()) as f32;
                *score = damping / (depth + libm::log2f(copies as f32 + 1.0));
            }
            list[outside] = point;
            outside += usize::from(gap > 0.0);
        }
        outside
    }
}

/// Measures by how much a point would extend the ranges of a box. The compiler does not vectorise this by itself.
#[derive(Clone, Copy)]
struct Gaps {
    #[cfg(target_arch = "x86_64")]
    simd: Option<pulp::x86::V3>,
}

impl Gaps {
    fn new() -> Self {
        Self {
            #[cfg(target_arch = "x86_64")]
            simd: pulp::x86::V3::try_new(),
        }
    }

    /// Both ways give the same bits.
    #[inline(always)]
    fn of(self, point: &[f32], corners: &[f32]) -> f32 {
        let (point, corners) = (point.as_chunks::<PAD>().0, corners.as_chunks::<PAD>().0);
        #[cfg(target_arch = "x86_64")]
        if let Some(simd) = self.simd {
            use pulp::{cast, f32x4};
            let (zero, avx, sse) = (cast([0.0_f32; PAD]), simd.avx, simd.sse);
            let mut sums = zero;
            for (at, &values) in point.iter().enumerate() {
                let below = avx._mm256_sub_ps(cast(corners[at]), cast(values));
                let above = avx._mm256_sub_ps(cast(values), cast(corners[point.len() + at]));
                sums = avx
                    ._mm256_add_ps(sums, avx._mm256_max_ps(avx._mm256_max_ps(below, above), zero));
            }
            let half = sse
                ._mm_add_ps(avx._mm256_castps256_ps128(sums), avx._mm256_extractf128_ps::<1>(sums));
            let f32x4(even, odd, ..) = cast(sse._mm_add_ps(half, sse._mm_movehl_ps(half, half)));
            return even + odd;
        }
        let mut sums = [0.0; PAD];
        for (at, values) in point.iter().enumerate() {
            let (low, high) = (corners[at], corners[point.len() + at]);
            for at in 0..PAD {
                sums[at] += (low[at] - values[at]).max(values[at] - high[at]).max(0.0);
            }
        }
        ((sums[0] + sums[4]) + (sums[2] + sums[6])) + ((sums[1] + sums[5]) + (sums[3] + sums[7]))
    }
}
