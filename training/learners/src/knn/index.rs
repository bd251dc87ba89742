//! Finds the nearest points exactly, without computing most distances.
//!
//! A k-d tree divides the sketches of the points into leaves. A query skips the leaves whose box is too far away. In the
//! others, a matrix product bounds all distances from below, and only points whose bound is small enough are compared with
//! the query. So the result is that of comparing all points, whatever the tree, the sketches and the other queries are.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use ops::{Factor, Matrix, Plus, dot, prefetch, vectorized};
use rayon::prelude::*;

use super::sketch::{SHORT, Sketcher};
use crate::geometry::{distance, minimum, rounding, transposed};

/// Points in a leaf.
const LEAF: usize = 256;
/// Queries that share the passes over the leaves.
const GROUP: usize = 512;

/// A point's distance and number, in one word that orders them by both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Neighbour(u64);

impl Neighbour {
    #[inline(always)]
    fn new(distance: f32, point: u32) -> Self {
        // Adding 0 turns −0 into 0.
        let bits = if distance.is_nan() { f32::INFINITY } else { distance + 0.0 }.to_bits();
        let key = if bits >> 31 == 1 { !bits } else { bits | 1 << 31 };
        Self(u64::from(key) << 32 | u64::from(point))
    }

    /// The squared Euclidean distance, or the negative inner product.
    #[inline(always)]
    pub fn distance(self) -> f32 {
        let key = (self.0 >> 32) as u32;
        f32::from_bits(if key >> 31 == 1 { key ^ 1 << 31 } else { !key })
    }

    #[inline(always)]
    pub fn point(self) -> usize {
        self.0 as u32 as usize
    }
}

struct Leaf {
    points: Vec<u32>,
    /// The sketches, times −2 for distances and −1 for inner products.
    columns: Vec<f32>,
    /// Each point's part of the bound.
    bias: Vec<f32>,
    /// The corners of the box around the sketches.
    low: Vec<f32>,
    high: Vec<f32>,
    /// The squared length of the longest sketch.
    longest: f32,
}

/// Leads a query to a leaf with near points.
enum Tree {
    Leaf(usize),
    Split { axis: usize, at: f32, sides: Box<[Tree; 2]> },
}

impl Tree {
    /// Orders `points` so that each [`LEAF`] of them is a leaf. The first has the number `first`.
    fn new(points: &mut [u32], first: usize, sketches: &[f32], width: usize) -> Self {
        if points.len() <= LEAF {
            return Self::Leaf(first);
        }
        let value = |point: u32, axis: usize| sketches[point as usize * width + axis];
        let spread = |axis: usize| {
            let some = points.iter().step_by(points.len() / 64).take(64).map(|&it| value(it, axis));
            let mean = some.clone().sum::<f32>() / 64.0;
            some.map(|value| (value - mean) * (value - mean)).sum::<f32>()
        };
        let spreads = (0..width).map(|axis| (spread(axis), axis));
        let axis = spreads.max_by(|a, b| a.0.total_cmp(&b.0)).map_or(0, |widest| widest.1);
        let leaves = points.len().div_ceil(LEAF) / 2;
        let order = |a: &u32, b: &u32| value(*a, axis).total_cmp(&value(*b, axis));
        let at = value(*points.select_nth_unstable_by(leaves * LEAF, order).1, axis);
        let (below, above) = points.split_at_mut(leaves * LEAF);
        let sides = rayon::join(
            || Self::new(below, first, sketches, width),
            || Self::new(above, first + leaves, sketches, width),
        );
        Self::Split { axis, at, sides: Box::new(sides.into()) }
    }

    fn home(&self, sketch: &[f32]) -> usize {
        match self {
            Self::Leaf(leaf) => *leaf,
            Self::Split { axis, at, sides } => {
                sides[usize::from(sketch[*axis] >= *at)].home(sketch)
            }
        }
    }
}

/// The search for one query.
struct Query<'a> {
    point: &'a [f32],
    sketch: &'a [f32],
    /// The squared length of the sketch.
    square: f32,
    home: usize,
    /// The nearest points so far.
    nearest: BinaryHeap<Neighbour>,
    /// No point farther away can be among the nearest.
    limit: f32,
    /// Points with their bounds, which are not compared yet.
    candidates: Vec<Reverse<Neighbour>>,
    compared: usize,
}

/// Points that can be searched.
pub(super) struct Index {
    pub points: Vec<f32>,
    pub width: usize,
    /// Otherwise the point with the largest inner product is nearest.
    is_euclidean: bool,
    /// How much bounds are lowered for rounding, as a share of the squared lengths of the sketches.
    slack: f32,
    sketcher: Sketcher,
    tree: Tree,
    leaves: Vec<Leaf>,
}

impl Index {
    /// For searches of about `k` neighbours among at least one point.
    pub fn new(points: Vec<f32>, width: usize, is_euclidean: bool, k: usize) -> Self {
        let count = points.len() / width;
        let shortens = width >= 2 * SHORT && count >= 16 * SHORT;
        let index = Self::build(points, width, is_euclidean, shortens);
        if !shortens {
            return index;
        }
        // A comparison costs as much as 20 points in a matrix product. Points that fill all their dimensions need too many.
        let probes = index.points.chunks(width).step_by(count / 16).take(16);
        let (_, compared) = index.search_group(&probes.collect::<Vec<_>>().concat(), k + 1);
        match compared / 16 > count / 20 + 2 * k {
            true => Self::build(index.points, width, is_euclidean, false),
            false => index,
        }
    }

    fn build(points: Vec<f32>, width: usize, is_euclidean: bool, shortens: bool) -> Self {
        let sketcher = Sketcher::new(&points, width, is_euclidean, shortens);
        let (sketches, short) = (sketcher.sketches(&points), sketcher.width());
        let mut order: Vec<u32> = (0..(points.len() / width) as u32).collect();
        let tree = Tree::new(&mut order, 0, &sketches, short);
        let slack = rounding(width) * if shortens { 4.0 } else { 2.0 };
        let (factor, share) = if is_euclidean { (-2.0, 1.0 - slack) } else { (-1.0, -slack) };
        let leaf = |points: &[u32]| {
            let rows: Vec<_> =
                points.iter().map(|&at| &sketches[at as usize * short..][..short]).collect();
            let squares: Vec<f32> = rows.iter().map(|row| dot(row, row)).collect();
            let mut columns = transposed(&rows.concat(), short);
            let low = columns.chunks(points.len()).map(minimum).collect();
            let high = columns.chunks(points.len()).map(ops::maximum).collect();
            columns.iter_mut().for_each(|value| *value *= factor);
            let bias = squares.iter().map(|square| share * square).collect();
            Leaf {
                points: points.into(),
                columns,
                bias,
                low,
                high,
                longest: ops::maximum(&squares),
            }
        };
        let leaves = order.par_chunks(LEAF).map(leaf).collect();
        Self { points, width, is_euclidean, slack, sketcher, tree, leaves }
    }

    /// Whether all squares stay within the range of f32.
    pub fn is_finite(&self) -> bool {
        self.leaves
            .iter()
            .all(|leaf| leaf.bias.iter().all(|it| it.is_finite()) && leaf.longest < f32::MAX / 8.0)
    }

    /// The `k` nearest points of each query, nearest first; of equally near ones, the earlier. There must be `k` points.
    /// Returns nothing if the values of a query are too large.
    pub fn search(&self, queries: &[f32], k: usize) -> Option<Vec<Neighbour>> {
        let count = queries.len() / self.width;
        let size = count.div_ceil(count.div_ceil(GROUP).max(1)).max(1);
        let groups = queries.par_chunks(size * self.width).map(|it| self.search_group(it, k).0);
        let found = groups.collect::<Vec<_>>().concat();
        let is_finite = found.iter().all(|neighbour| neighbour.distance().is_finite());
        (found.len() == count * k && is_finite).then_some(found)
    }

    /// Also returns the number of comparisons.
    fn search_group(&self, points: &[f32], k: usize) -> (Vec<Neighbour>, usize) {
        let (sketches, short) = (self.sketcher.sketches(points), self.sketcher.width());
        let pairs = points.chunks(self.width).zip(sketches.chunks(short));
        let queries = pairs.map(|(point, sketch)| Query {
            point,
            sketch,
            square: dot(sketch, sketch),
            home: self.tree.home(sketch),
            nearest: BinaryHeap::with_capacity(k + 1),
            limit: f32::INFINITY,
            candidates: Vec::new(),
            compared: 0,
        });
        let mut queries: Vec<_> = queries.filter(|query| query.square < f32::MAX / 8.0).collect();
        let (mut left, mut bounds) = (Vec::new(), vec![0.0; queries.len() * LEAF]);
        // A query's own leaf comes first, and gives it a limit.
        for is_first in [true, false] {
            for (number, leaf) in self.leaves.iter().enumerate() {
                let mut asking = Vec::new();
                left.clear();
                vectorized!(for query in &mut queries {
                    if (query.home == number) == is_first && self.may_reach(query, leaf) {
                        left.extend_from_slice(query.sketch);
                        asking.push(query);
                    }
                });
                if asking.is_empty() {
                    continue;
                }
                let count = leaf.points.len();
                let mut out: Vec<_> = bounds.chunks_mut(count).take(asking.len()).collect();
                let right = Factor::new(Matrix::dense(&leaf.columns, count));
                right.multiply(&Matrix::dense(&left, short), Plus::Bias(&leaf.bias), &mut out);
                vectorized!(for (query, bounds) in asking.into_iter().zip(out) {
                    self.collect(query, leaf, bounds);
                    if query.candidates.len() >= k.max(LEAF) {
                        self.compare(query, k);
                    }
                });
            }
            vectorized!(for query in &mut queries {
                self.compare(query, k);
            });
        }
        let compared = queries.iter().map(|query| query.compared).sum();
        (queries.into_iter().flat_map(|query| query.nearest.into_sorted_vec()).collect(), compared)
    }

    /// Whether the box of a leaf is within a query's limit.
    #[inline(always)]
    fn may_reach(&self, query: &Query<'_>, leaf: &Leaf) -> bool {
        // The first axes have nearly all of the gap.
        let sides = query.sketch.iter().zip(&leaf.low).zip(&leaf.high).take(64);
        let mut gaps = [0.0; 64];
        for (gap, ((&value, &low), &high)) in gaps.iter_mut().zip(sides) {
            let outside = if low - value > value - high { low - value } else { value - high };
            *gap = if outside > 0.0 { outside } else { 0.0 };
        }
        !self.is_euclidean
            || dot(&gaps, &gaps) <= query.limit + self.slack * (query.square + leaf.longest)
    }

    /// Notes the points whose bound is within a query's limit. `bounds` lack the query's part.
    #[inline(always)]
    fn collect(&self, query: &mut Query<'_>, leaf: &Leaf, bounds: &[f32]) {
        let own = query.square * (f32::from(self.is_euclidean) - self.slack);
        let limit = query.limit - own;
        for (bounds, points) in bounds.chunks(32).zip(leaf.points.chunks(32)) {
            if bounds.iter().fold(false, |any, &bound| any | (bound <= limit)) {
                for (&bound, &point) in bounds.iter().zip(points) {
                    if bound <= limit {
                        query.candidates.push(Reverse(Neighbour::new(bound + own, point)));
                    }
                }
            }
        }
    }

    /// Compares a query with its candidates, the most promising first, until their bounds pass its limit.
    #[inline(always)]
    fn compare(&self, query: &mut Query<'_>, k: usize) {
        let row = |point: Neighbour| &self.points[point.point() * self.width..][..self.width];
        let mut candidates = BinaryHeap::from(std::mem::take(&mut query.candidates));
        while let Some(Reverse(next)) = candidates.pop().filter(|it| it.0.distance() <= query.limit)
        {
            if let Some(later) = candidates.peek() {
                // The processor follows with the rest by itself.
                prefetch(&row(later.0)[..self.width.min(128)]);
            }
            let found = match self.is_euclidean {
                true => distance(query.point, row(next)),
                false => -dot(query.point, row(next)),
            };
            query.compared += 1;
            if found <= query.limit {
                query.nearest.push(Neighbour::new(found, next.point() as u32));
                if query.nearest.len() > k {
                    query.nearest.pop();
                }
                if let Some(last) = query.nearest.peek().filter(|_| query.nearest.len() == k) {
                    query.limit = last.distance();
                }
            }
        }
        candidates.clear();
        query.candidates = candidates.into_vec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    #[test]
    fn the_neighbours_are_those_of_comparing_all_points() {
        // Points, width, the dimensions that they fill, their mean, and whether sketches are short.
        let cases = [
            (1, 1, 1, 0.0, false),
            (700, 2, 2, 0.0, false),
            (3000, 3, 3, 1e6, false),
            (900, 70, 9, 50.0, false),
            (2100, 260, 6, 0.0, true),
            (2100, 400, 400, 0.0, false),
        ];
        for (seed, (count, width, filled, mean, is_short)) in (0..).zip(cases) {
            let mut random = Random::new(seed, "test", &[]);
            let mut points = Vec::new();
            for _ in 0..count + 30 {
                // Whole numbers give many ties.
                let free: Vec<f32> = (0..filled).map(|_| random.below(9) as f32 - 4.0).collect();
                points.extend((0..width).map(|at| mean + free[at % filled]));
            }
            let queries = points[(count - 1) * width..].to_vec();
            points.truncate(count * width);
            for is_euclidean in [true, false] {
                let index = Index::new(points.clone(), width, is_euclidean, 5);
                assert_eq!(index.sketcher.width() < width, is_short, "{seed}");
                let all = |query: &[f32]| {
                    let away =
                        |it| if is_euclidean { distance(query, it) } else { -dot(query, it) };
                    let mut all: Vec<_> = points.chunks(width).map(away).zip(0..).collect();
                    all.sort_by(|a, b| a.partial_cmp(b).unwrap());
                    all
                };
                let all: Vec<Vec<(f32, usize)>> = queries.chunks(width).map(all).collect();
                for k in [1, 7, 300].map(|k| count.min(k)) {
                    let found = index.search(&queries, k).unwrap().into_iter();
                    let expected = all.iter().flat_map(|all| all[..k].iter().copied());
                    assert!(found.map(|it| (it.distance(), it.point())).eq(expected), "{seed} {k}");
                }
                assert_eq!(index.search(&vec![1e30; width], 1), None);
            }
        }
    }
}
