//! Anomaly scores, on the scale of Amazon's forests.
//!
//! A tree's score is the expected value of 1 / depth if the point were inserted. A point that the tree has already
//! scores less, the more copies it has. The forest's score is the mean, times log2(sample size + 1).
//!
//! Many points go through a tree together: each node divides a list of them, eight at a time. A list is the top of a stack,
//! so that whole registers can be written to its end. Each loop either decides or moves points, because a load would wait
//! for an earlier store whose address is not yet known.

use std::array::from_fn;

use ops::vectorized;

use super::registers::{Plain, Registers, sum};
use super::tree::{Cut, Node, PAD, Tree};

/// The scores of padded points. Give it a few thousand at a time, so that they stay in the cache.
pub(super) fn scores(trees: &[Tree], points: &[f32]) -> Vec<f32> {
    #[cfg(target_arch = "x86_64")]
    if let Some(avx2) = pulp::x86::V3::try_new() {
        return scores_with(avx2, trees, points);
    }
    scores_with(Plain, trees, points)
}

/// The same with a choice of instructions.
pub(super) fn scores_with(registers: impl Registers, trees: &[Tree], points: &[f32]) -> Vec<f32> {
    let width = trees[0].width;
    let (count, mut columns) = (points.len() / width, Vec::with_capacity(points.len()));
    (0..width).for_each(|feature| columns.extend(points[feature..].iter().step_by(width)));
    let stack = || Stack { points: vec![0; count + PAD], scores: vec![0; count + PAD], len: 0 };
    let (down, scored) = ([stack(), stack()], [stack(), stack()]);
    let (masks, gaps) = (vec![0; count.div_ceil(PAD)], vec![[0.0; PAD]; count + PAD]);
    let mut block = Block { registers, points, count, columns, down, scored, masks, gaps };
    let mut totals = vec![0.0; count];
    for tree in trees {
        block.down[0].points[..count].iter_mut().zip(0..).for_each(|(point, at)| *point = at);
        block.down[0].len = count;
        block.visit(tree, (tree.root, 0.0), 0, 0);
        let weight = libm::log2f(tree.sample.len() as f32 + 1.0) / trees.len() as f32;
        for Stack { points, scores, len } in &mut block.scored {
            for (point, score) in points.iter().zip(&*scores).take(std::mem::take(len)) {
                totals[*point as usize] += weight * f32::from_bits(*score);
            }
        }
    }
    totals
}

/// Numbers of points, and the bits of their scores. Beyond `len` there are numbers of other points.
struct Stack {
    points: Vec<u32>,
    scores: Vec<u32>,
    len: usize,
}

struct Block<'a, R> {
    registers: R,
    points: &'a [f32],
    count: usize,
    /// The same values, one feature after another.
    columns: Vec<f32>,
    /// Points on their way to a leaf. A cut keeps those on its left, and moves the others to the other stack.
    down: [Stack; 2],
    /// Points outside the box of the last node, and points whose score is final. Only the first can be separated further up.
    scored: [Stack; 2],
    /// For each register of a list, the points that move to the other stack.
    masks: Vec<u8>,
    gaps: Vec<[f32; PAD]>,
}

impl<R: Registers> Block<'_, R> {
    /// Takes the points from `start` on off a stack of `down`, and scores them below a node and at it.
    fn visit(&mut self, tree: &Tree, (at, depth): (u32, f32), stack: usize, start: usize) {
        let (node, first) = (&tree.nodes[at as usize], self.scored[0].len);
        let list = &self.down[stack].points[start..self.down[stack].len];
        if list.len() <= 1 {
            if let [point] = *list {
                vectorized!(self.score_alone(tree, (at, depth), point));
            }
            self.down[stack].len = start;
            return;
        }
        if node.copies == 0 {
            ops::prefetch(tree.corners(at).0);
            ops::prefetch(tree.corners(at).1);
            let right = self.down[1 - stack].len;
            vectorized!(self.divide(node.cut, stack, start));
            self.visit(tree, (node.children[0], depth + 1.0), stack, start);
            self.visit(tree, (node.children[1], depth + 1.0), 1 - stack, right);
        } else {
            let Stack { points, scores, len } = &mut self.scored[0];
            *len += list.len();
            points[first..*len].copy_from_slice(list);
            scores[first..*len].fill(0);
            self.down[stack].len = start;
        }
        if self.scored[0].len > first {
            // A constant width unrolls the loop over a point.
            vectorized!(match tree.width {
                PAD => self.separate(tree, (at, depth), PAD, first),
                16 => self.separate(tree, (at, depth), 16, first),
                width => self.separate(tree, (at, depth), width, first),
            });
        }
    }

    /// Moves the points right of the cut to the other stack.
    #[inline(always)]
    fn divide(&mut self, cut: Cut, stack: usize, start: usize) {
        let column = &self.columns[cut.feature as usize * self.count..][..self.count];
        let ([a, b], registers) = (&mut self.down, self.registers);
        let (own, other) = if stack == 0 { (a, b) } else { (b, a) };
        let masks = &mut self.masks[..(own.len - start).div_ceil(PAD)];
        for (mask, points) in masks.iter_mut().zip(own.points[start..].as_chunks::<PAD>().0) {
            *mask = registers.above(from_fn(|at| column[points[at] as usize]), cut.value);
        }
        let lists = [&mut own.points[..], &mut other.points[..]];
        [own.len, other.len] = split(registers, masks, lists, start, [own.len, other.len]);
    }

    /// Scores the outside points from `start` on at a node. Those inside its box are final.
    #[inline(always)]
    fn separate(&mut self, tree: &Tree, (at, depth): (u32, f32), width: usize, start: usize) {
        let corners = &tree.boxes[at as usize * 2 * width..][..2 * width];
        let ([own, other], registers) = (&mut self.scored, self.registers);
        let (rule, lens) = (Rule::new(tree, at, depth), [own.len, other.len]);
        for (gaps, point) in self.gaps.iter_mut().zip(&own.points[start..own.len]) {
            *gaps = registers.gaps(&self.points[*point as usize * width..][..width], corners);
        }
        let masks = &mut self.masks[..(own.len - start).div_ceil(PAD)];
        let scores = own.scores[start..].as_chunks_mut::<PAD>().0;
        for ((mask, gaps), scores) in masks.iter_mut().zip(self.gaps.as_chunks().0).zip(scores) {
            let gaps = registers.sums(*gaps);
            for at in 0..PAD {
                scores[at] = rule.score(f32::from_bits(scores[at]), gaps[at]).to_bits();
            }
            *mask = !registers.above(gaps, 0.0);
        }
        split(registers, masks, [&mut own.scores, &mut other.scores], start, lens);
        [own.len, other.len] =
            split(registers, masks, [&mut own.points, &mut other.points], start, lens);
    }

    /// Like [`Self::visit`], for one point. It needs no lists.
    #[inline(always)]
    fn score_alone(&mut self, tree: &Tree, (top, mut depth): (u32, f32), point: u32) {
        let (values, mut at) = (&self.points[point as usize * tree.width..][..tree.width], top);
        while let Node { copies: 0, cut, children, .. } = &tree.nodes[at as usize] {
            (at, depth) = (children[cut.side(values)], depth + 1.0);
        }
        let mut score = 0.0;
        let is_outside = loop {
            let corners = &tree.boxes[at as usize * 2 * tree.width..][..2 * tree.width];
            let gap = sum(self.registers.gaps(values, corners));
            score = Rule::new(tree, at, depth).score(score, gap);
            if at == top || gap == 0.0 {
                break gap > 0.0;
            }
            (at, depth) = (tree.nodes[at as usize].parent, depth - 1.0);
        };
        let Stack { points, scores, len } = &mut self.scored[usize::from(!is_outside)];
        (points[*len], scores[*len]) = (point, score.to_bits());
        *len += 1;
    }
}

/// Moves the values whose bits are set from the first list, from `start` on, to the end of the second. Returns the new
/// lengths.
#[inline(always)]
fn split(
    registers: impl Registers,
    masks: &[u8],
    [own, other]: [&mut [u32]; 2],
    start: usize,
    [end, mut moved]: [usize; 2],
) -> [usize; 2] {
    let mut kept = start;
    for (index, mask) in masks.iter().enumerate() {
        let at = start + index * PAD;
        let (values, all) = (own[at..at + PAD].as_chunks().0[0], (1_u32 << PAD.min(end - at)) - 1);
        let (stay, go) = (!mask & all as u8, mask & all as u8);
        own[kept..kept + PAD].copy_from_slice(&registers.select(values, stay));
        other[moved..moved + PAD].copy_from_slice(&registers.select(values, go));
        (kept, moved) = (kept + stay.count_ones() as usize, moved + go.count_ones() as usize);
    }
    [kept, moved]
}

/// How a node changes a point's score.
struct Rule {
    span: f32,
    /// The score of a point that a cut separates from the node's box.
    separated: f32,
    /// The score of a leaf's own point.
    known: f32,
}

impl Rule {
    #[inline(always)]
    fn new(tree: &Tree, at: u32, depth: f32) -> Self {
        let Node { span, copies, .. } = tree.nodes[at as usize];
        let damping = 1.0 - copies as f32 / (2 * tree.sample.len()) as f32;
        let levels = if copies < 2 { copies as f32 } else { libm::log2f(copies as f32 + 1.0) };
        Self { span, separated: 1.0 / (depth + 1.0), known: damping / (depth + levels) }
    }

    /// Weighs in the chance that a cut separates a point that would extend the box by `gap`.
    #[inline(always)]
    fn score(&self, below: f32, gap: f32) -> f32 {
        let score = below + gap / (gap + self.span) * (self.separated - below);
        if gap + self.span > 0.0 { score } else { self.known }
    }
}
