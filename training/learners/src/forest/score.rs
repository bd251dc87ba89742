//! Computes anomaly scores, on the same scale as Amazon's Random Cut Forest.
//!
//! A tree's score is the expected 1 / depth of the point if it were inserted. A point that is
//! already in the tree scores lower the more copies it has. The forest's score is the mean over
//! trees, times log2(sample size + 1).
//!
//! Points traverse a tree in batches. Each node partitions a list of points, eight at a time. The
//! list is always at the top of a stack, so writing a whole register past its end overwrites no
//! live data.
//!
//! Masks are computed in one loop and points are moved in another. In a single loop, a load would
//! stall on an earlier store whose address is not yet known.

use std::array::from_fn;

use ops::vectorized;

use super::simd::{ScalarOps, SimdOps, horizontal_sum};
use super::tree::{Cut, RandomCutTree, SIMD_WIDTH, TreeNode};

/// Scores padded points. Pass a few thousand at a time, so that they stay in cache.
pub(super) fn score_points(trees: &[RandomCutTree], points: &[f32]) -> Vec<f32> {
    #[cfg(target_arch = "x86_64")]
    if let Some(avx2) = pulp::x86::V3::try_new() {
        return score_points_with(avx2, trees, points);
    }
    score_points_with(ScalarOps, trees, points)
}

/// Scores padded points with the given instruction set.
pub(super) fn score_points_with(
    simd: impl SimdOps,
    trees: &[RandomCutTree],
    points: &[f32],
) -> Vec<f32> {
    let width = trees[0].width;
    let count = points.len() / width;
    let mut columns = Vec::with_capacity(points.len());
    (0..width).for_each(|feature| columns.extend(points[feature..].iter().step_by(width)));

    let new_stack = || PointStack {
        points: vec![0; count + SIMD_WIDTH],
        scores: vec![0; count + SIMD_WIDTH],
        len: 0,
    };
    let descending = [new_stack(), new_stack()];
    let scored = [new_stack(), new_stack()];
    let masks = vec![0; count.div_ceil(SIMD_WIDTH)];
    let gaps = vec![[0.0; SIMD_WIDTH]; count + SIMD_WIDTH];
    let mut scorer = BatchScorer { simd, points, count, columns, descending, scored, masks, gaps };

    let mut totals = vec![0.0; count];
    for tree in trees {
        scorer.descending[0].points[..count]
            .iter_mut()
            .zip(0..)
            .for_each(|(point, index)| *point = index);
        scorer.descending[0].len = count;
        scorer.visit(tree, tree.root, 0.0, 0, 0);

        let weight = libm::log2f(tree.sample_leaves.len() as f32 + 1.0) / trees.len() as f32;
        for PointStack { points, scores, len } in &mut scorer.scored {
            for (point, score) in points.iter().zip(&*scores).take(std::mem::take(len)) {
                totals[*point as usize] += weight * f32::from_bits(*score);
            }
        }
    }
    totals
}

/// Point indices and their bit-cast scores. Entries beyond `len` are stale, but still valid
/// indices.
struct PointStack {
    points: Vec<u32>,
    scores: Vec<u32>,
    len: usize,
}

struct BatchScorer<'a, R> {
    simd: R,
    points: &'a [f32],
    count: usize,
    /// `points` in column-major order.
    columns: Vec<f32>,
    /// Points descending to a leaf. At a cut, left points stay on their stack and right points move
    /// to the other.
    descending: [PointStack; 2],
    /// Stack 0 holds points outside the last node's box, which an ancestor may still separate.
    /// Stack 1 holds points whose score is final.
    scored: [PointStack; 2],
    /// For each group of eight points, the ones that move to the other stack.
    masks: Vec<u8>,
    /// How far each point lies outside the current node's bounding box, as eight partial sums.
    gaps: Vec<[f32; SIMD_WIDTH]>,
}

impl<R: SimdOps> BatchScorer<'_, R> {
    /// Pops the points from `start` onward off `descending[stack]`, and scores them in the node's
    /// subtree.
    fn visit(
        &mut self,
        tree: &RandomCutTree,
        node_id: u32,
        depth: f32,
        stack: usize,
        start: usize,
    ) {
        let node = &tree.nodes[node_id as usize];
        let scored_start = self.scored[0].len;
        let point_ids = &self.descending[stack].points[start..self.descending[stack].len];
        if point_ids.len() <= 1 {
            if let [point] = *point_ids {
                vectorized!(self.score_single_point(tree, node_id, depth, point));
            }
            self.descending[stack].len = start;
            return;
        }

        // Only leaves hold copies of a point, so 0 means an inner node.
        if node.copies == 0 {
            ops::prefetch(tree.corners(node_id).0);
            ops::prefetch(tree.corners(node_id).1);
            let right_start = self.descending[1 - stack].len;
            vectorized!(self.partition_by_cut(node.cut, stack, start));
            self.visit(tree, node.children[0], depth + 1.0, stack, start);
            self.visit(tree, node.children[1], depth + 1.0, 1 - stack, right_start);
        } else {
            let PointStack { points, scores, len } = &mut self.scored[0];
            *len += point_ids.len();
            points[scored_start..*len].copy_from_slice(point_ids);
            scores[scored_start..*len].fill(0);
            self.descending[stack].len = start;
        }

        if self.scored[0].len > scored_start {
            // Constant widths let the compiler unroll the per-point loop.
            vectorized!(match tree.width {
                SIMD_WIDTH => self.score_at_node(tree, node_id, depth, SIMD_WIDTH, scored_start),
                16 => self.score_at_node(tree, node_id, depth, 16, scored_start),
                width => self.score_at_node(tree, node_id, depth, width, scored_start),
            });
        }
    }

    /// Moves the points to the right of `cut` to the other stack.
    #[inline(always)]
    fn partition_by_cut(&mut self, cut: Cut, stack: usize, start: usize) {
        let column = &self.columns[cut.feature as usize * self.count..][..self.count];
        let [a, b] = &mut self.descending;
        let simd = self.simd;
        let (source, destination) = if stack == 0 { (a, b) } else { (b, a) };
        let masks = &mut self.masks[..(source.len - start).div_ceil(SIMD_WIDTH)];
        for (mask, points) in
            masks.iter_mut().zip(source.points[start..].as_chunks::<SIMD_WIDTH>().0)
        {
            *mask = simd.greater_mask(from_fn(|index| column[points[index] as usize]), cut.value);
        }

        let lists = [&mut source.points[..], &mut destination.points[..]];
        [source.len, destination.len] =
            move_masked(simd, masks, lists, start, [source.len, destination.len]);
    }

    /// Updates the scores of the outside points from `start` onward. Points inside this node's box
    /// become final.
    #[inline(always)]
    fn score_at_node(
        &mut self,
        tree: &RandomCutTree,
        node_id: u32,
        depth: f32,
        width: usize,
        start: usize,
    ) {
        let corners = &tree.boxes[node_id as usize * 2 * width..][..2 * width];
        let [source, destination] = &mut self.scored;
        let simd = self.simd;
        let node_scorer = NodeScorer::new(tree, node_id, depth);
        let lens = [source.len, destination.len];
        for (gaps, point) in self.gaps.iter_mut().zip(&source.points[start..source.len]) {
            *gaps = simd.box_extension(&self.points[*point as usize * width..][..width], corners);
        }

        let masks = &mut self.masks[..(source.len - start).div_ceil(SIMD_WIDTH)];
        let scores = source.scores[start..].as_chunks_mut::<SIMD_WIDTH>().0;
        for ((mask, gaps), scores) in masks.iter_mut().zip(self.gaps.as_chunks().0).zip(scores) {
            let gaps = simd.row_sums(*gaps);
            for index in 0..SIMD_WIDTH {
                scores[index] =
                    node_scorer.score(f32::from_bits(scores[index]), gaps[index]).to_bits();
            }
            *mask = !simd.greater_mask(gaps, 0.0);
        }

        move_masked(simd, masks, [&mut source.scores, &mut destination.scores], start, lens);
        [source.len, destination.len] =
            move_masked(simd, masks, [&mut source.points, &mut destination.points], start, lens);
    }

    /// Works like [`Self::visit`] for a single point, without the lists.
    #[inline(always)]
    fn score_single_point(
        &mut self,
        tree: &RandomCutTree,
        subtree_root: u32,
        mut depth: f32,
        point: u32,
    ) {
        let values = &self.points[point as usize * tree.width..][..tree.width];
        let mut node_id = subtree_root;
        while let TreeNode { copies: 0, cut, children, .. } = &tree.nodes[node_id as usize] {
            node_id = children[cut.side(values)];
            depth += 1.0;
        }

        let mut score = 0.0;
        let is_outside = loop {
            let corners = &tree.boxes[node_id as usize * 2 * tree.width..][..2 * tree.width];
            let gap = horizontal_sum(self.simd.box_extension(values, corners));
            score = NodeScorer::new(tree, node_id, depth).score(score, gap);
            if node_id == subtree_root || gap == 0.0 {
                break gap > 0.0;
            }
            node_id = tree.nodes[node_id as usize].parent;
            depth -= 1.0;
        };

        let PointStack { points, scores, len } = &mut self.scored[usize::from(!is_outside)];
        (points[*len], scores[*len]) = (point, score.to_bits());
        *len += 1;
    }
}

/// Moves the masked values of `source[start..end]` to the end of `destination`. Returns both new
/// lengths.
#[inline(always)]
fn move_masked(
    simd: impl SimdOps,
    masks: &[u8],
    [source, destination]: [&mut [u32]; 2],
    start: usize,
    [end, mut destination_len]: [usize; 2],
) -> [usize; 2] {
    let mut source_len = start;
    for (index, mask) in masks.iter().enumerate() {
        let offset = start + index * SIMD_WIDTH;
        let values = source[offset..offset + SIMD_WIDTH].as_chunks().0[0];
        let valid_mask = (1_u32 << SIMD_WIDTH.min(end - offset)) - 1;
        let stay_mask = !mask & valid_mask as u8;
        let move_mask = mask & valid_mask as u8;
        source[source_len..source_len + SIMD_WIDTH]
            .copy_from_slice(&simd.compress(values, stay_mask));
        destination[destination_len..destination_len + SIMD_WIDTH]
            .copy_from_slice(&simd.compress(values, move_mask));
        source_len += stay_mask.count_ones() as usize;
        destination_len += move_mask.count_ones() as usize;
    }
    [source_len, destination_len]
}

/// Computes one node's effect on a point's score.
struct NodeScorer {
    /// The sum of the side lengths of the node's bounding box.
    span: f32,
    /// The score of a point that a cut separates from the node's box.
    separated_score: f32,
    /// The score of a point equal to the one in this leaf.
    duplicate_score: f32,
}

impl NodeScorer {
    #[inline(always)]
    fn new(tree: &RandomCutTree, node_id: u32, depth: f32) -> Self {
        let TreeNode { span, copies, .. } = tree.nodes[node_id as usize];
        let damping = 1.0 - copies as f32 / (2 * tree.sample_leaves.len()) as f32;
        let levels = if copies < 2 { copies as f32 } else { libm::log2f(copies as f32 + 1.0) };
        Self {
            span,
            separated_score: 1.0 / (depth + 1.0),
            duplicate_score: damping / (depth + levels),
        }
    }

    /// Interpolates between `child_score` and `separated_score`, by the probability that a random
    /// cut separates the point from the box. `gap` is how far the point lies outside the box.
    #[inline(always)]
    fn score(&self, child_score: f32, gap: f32) -> f32 {
        let score = child_score + gap / (gap + self.span) * (self.separated_score - child_score);
        if gap + self.span > 0.0 { score } else { self.duplicate_score }
    }
}
