//! Exact nearest-neighbour search that skips most distance computations.
//!
//! A *sketch* is a possibly lower-dimensional version of a point that gives a lower bound on its
//! distances. A k-d tree partitions the sketches into leaves. A query skips leaves whose bounding
//! box is too far away. In the others, a matrix product computes the lower bounds, and only points
//! with a small enough bound are compared exactly. The result equals a brute-force search,
//! regardless of the tree, the sketches and the other queries.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use ops::{Addend, Matrix, RightOperand, dot, prefetch, vectorized};
use rayon::prelude::*;

use super::sketch::{SKETCH_WIDTH, Sketcher};
use crate::geometry::{minimum, rounding_error_bound, squared_distance, transpose};

const LEAF_SIZE: usize = 256;
/// Number of queries that share each pass over the leaves.
const QUERY_BATCH_SIZE: usize = 512;

/// A point's distance and index, packed into one integer that sorts by distance and then by index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Neighbour(u64);

impl Neighbour {
    #[inline(always)]
    fn new(distance: f32, point: u32) -> Self {
        // Adding 0 turns −0 into 0.
        let bits = if distance.is_nan() { f32::INFINITY } else { distance + 0.0 }.to_bits();
        // Map the float's bits to an unsigned integer with the same ordering.
        let key = if bits >> 31 == 1 { !bits } else { bits | 1 << 31 };
        Self(u64::from(key) << 32 | u64::from(point))
    }

    /// Returns the squared Euclidean distance, or the negative inner product.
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

struct KdLeaf {
    points: Vec<u32>,
    /// The sketches, times −2 for distances and −1 for inner products.
    columns: Vec<f32>,
    /// Each point's constant term in the lower bound.
    bias: Vec<f32>,
    /// `low` and `high` are the corners of the sketches' bounding box.
    low: Vec<f32>,
    high: Vec<f32>,
    /// The largest squared norm among the sketches.
    max_squared_norm: f32,
}

/// Routes a query to a leaf with nearby points.
enum KdTree {
    Leaf(usize),
    Split { axis: usize, threshold: f32, children: Box<[KdTree; 2]> },
}

impl KdTree {
    /// Reorders `points` so that each run of [`LEAF_SIZE`] forms a leaf. Leaves are numbered from
    /// `first_leaf`.
    fn new(points: &mut [u32], first_leaf: usize, sketches: &[f32], width: usize) -> Self {
        if points.len() <= LEAF_SIZE {
            return Self::Leaf(first_leaf);
        }

        let value = |point: u32, axis: usize| sketches[point as usize * width + axis];
        let spread = |axis: usize| {
            let sampled_values =
                points.iter().step_by(points.len() / 64).take(64).map(|&it| value(it, axis));
            let mean = sampled_values.clone().sum::<f32>() / 64.0;
            sampled_values.map(|value| (value - mean) * (value - mean)).sum::<f32>()
        };
        let spreads = (0..width).map(|axis| (spread(axis), axis));
        let axis = spreads.max_by(|a, b| a.0.total_cmp(&b.0)).map_or(0, |widest| widest.1);

        let left_leaves = points.len().div_ceil(LEAF_SIZE) / 2;
        let order = |a: &u32, b: &u32| value(*a, axis).total_cmp(&value(*b, axis));
        let threshold =
            value(*points.select_nth_unstable_by(left_leaves * LEAF_SIZE, order).1, axis);
        let (below, above) = points.split_at_mut(left_leaves * LEAF_SIZE);
        let children = rayon::join(
            || Self::new(below, first_leaf, sketches, width),
            || Self::new(above, first_leaf + left_leaves, sketches, width),
        );
        Self::Split { axis, threshold, children: Box::new(children.into()) }
    }

    fn find_leaf(&self, sketch: &[f32]) -> usize {
        match self {
            Self::Leaf(leaf) => *leaf,
            Self::Split { axis, threshold: position, children: sides } => {
                sides[usize::from(sketch[*axis] >= *position)].find_leaf(sketch)
            }
        }
    }
}

/// The search state for one query.
struct QueryState<'a> {
    point: &'a [f32],
    sketch: &'a [f32],
    /// The sketch's squared norm.
    squared_norm: f32,
    /// The leaf to which the k-d tree routes the query.
    home_leaf: usize,
    /// The nearest points so far.
    nearest: BinaryHeap<Neighbour>,
    /// No point farther away can be among the nearest.
    max_distance: f32,
    /// Points awaiting an exact comparison, with their lower bounds.
    candidates: Vec<Reverse<Neighbour>>,
    comparisons: usize,
}

/// A searchable set of points.
pub(super) struct NeighbourIndex {
    pub points: Vec<f32>,
    pub width: usize,
    /// If false, the point with the largest inner product is the nearest.
    is_euclidean: bool,
    /// Lowers the bounds to allow for rounding, as a fraction of the sketches' squared norms.
    rounding_slack: f32,
    sketcher: Sketcher,
    tree: KdTree,
    leaves: Vec<KdLeaf>,
}

impl NeighbourIndex {
    /// Builds an index over one or more points, tuned for searches of about `k` neighbours.
    pub fn new(points: Vec<f32>, width: usize, is_euclidean: bool, k: usize) -> Self {
        let count = points.len() / width;
        let reduces_dimensions = width >= 2 * SKETCH_WIDTH && count >= 16 * SKETCH_WIDTH;
        let index = Self::build(points, width, is_euclidean, reduces_dimensions);
        if !reduces_dimensions {
            return index;
        }

        // Run 16 test queries to see whether reduced sketches pay off. Their bounds are looser, so
        // more points need an exact comparison, and each comparison costs as much as 20 points in a
        // matrix product. If there are too many, rebuild without reduction.
        let probes = index.points.chunks(width).step_by(count / 16).take(16);
        let (_, comparisons) = index.search_batch(&probes.collect::<Vec<_>>().concat(), k + 1);
        match comparisons / 16 > count / 20 + 2 * k {
            true => Self::build(index.points, width, is_euclidean, false),
            false => index,
        }
    }

    fn build(points: Vec<f32>, width: usize, is_euclidean: bool, reduces_dimensions: bool) -> Self {
        let sketcher = Sketcher::new(&points, width, is_euclidean, reduces_dimensions);
        let sketches = sketcher.sketch_points(&points);
        let sketch_width = sketcher.width();
        let mut order: Vec<u32> = (0..(points.len() / width) as u32).collect();
        let tree = KdTree::new(&mut order, 0, &sketches, sketch_width);

        let rounding_slack =
            rounding_error_bound(width) * if reduces_dimensions { 4.0 } else { 2.0 };
        let (factor, norm_weight) =
            if is_euclidean { (-2.0, 1.0 - rounding_slack) } else { (-1.0, -rounding_slack) };
        let build_leaf = |points: &[u32]| {
            let rows: Vec<_> = points
                .iter()
                .map(|&position| &sketches[position as usize * sketch_width..][..sketch_width])
                .collect();
            let squared_norms: Vec<f32> = rows.iter().map(|row| dot(row, row)).collect();
            let mut columns = transpose(&rows.concat(), sketch_width);
            let low = columns.chunks(points.len()).map(minimum).collect();
            let high = columns.chunks(points.len()).map(ops::maximum).collect();
            columns.iter_mut().for_each(|value| *value *= factor);
            let bias =
                squared_norms.iter().map(|squared_norm| norm_weight * squared_norm).collect();
            KdLeaf {
                points: points.into(),
                columns,
                bias,
                low,
                high,
                max_squared_norm: ops::maximum(&squared_norms),
            }
        };

        let leaves = order.par_chunks(LEAF_SIZE).map(build_leaf).collect();
        Self { points, width, is_euclidean, rounding_slack, sketcher, tree, leaves }
    }

    /// Returns whether all squared norms are within the range of f32.
    pub fn is_finite(&self) -> bool {
        self.leaves.iter().all(|leaf| {
            leaf.bias.iter().all(|it| it.is_finite()) && leaf.max_squared_norm < f32::MAX / 8.0
        })
    }

    /// Returns the `k` nearest points for each query, nearest first, with ties going to the lower
    /// index. The index must have at least `k` points. Returns `None` if a query's values overflow.
    pub fn search(&self, queries: &[f32], k: usize) -> Option<Vec<Neighbour>> {
        let count = queries.len() / self.width;
        let size = count.div_ceil(count.div_ceil(QUERY_BATCH_SIZE).max(1)).max(1);
        let groups = queries.par_chunks(size * self.width).map(|it| self.search_batch(it, k).0);
        let neighbours = groups.collect::<Vec<_>>().concat();

        let is_finite = neighbours.iter().all(|neighbour| neighbour.distance().is_finite());
        (neighbours.len() == count * k && is_finite).then_some(neighbours)
    }

    /// Searches one batch of queries. Also returns the number of exact comparisons.
    fn search_batch(&self, points: &[f32], k: usize) -> (Vec<Neighbour>, usize) {
        let sketches = self.sketcher.sketch_points(points);
        let sketch_width = self.sketcher.width();
        let pairs = points.chunks(self.width).zip(sketches.chunks(sketch_width));
        let queries = pairs.map(|(point, sketch)| QueryState {
            point,
            sketch,
            squared_norm: dot(sketch, sketch),
            home_leaf: self.tree.find_leaf(sketch),
            nearest: BinaryHeap::with_capacity(k + 1),
            max_distance: f32::INFINITY,
            candidates: Vec::new(),
            comparisons: 0,
        });
        let mut queries: Vec<_> =
            queries.filter(|query| query.squared_norm < f32::MAX / 8.0).collect();

        let mut active_sketches = Vec::new();
        let mut bounds = vec![0.0; queries.len() * LEAF_SIZE];
        // Search each query's home leaf first, to get an initial `max_distance`.
        for is_home_pass in [true, false] {
            for (leaf_index, leaf) in self.leaves.iter().enumerate() {
                let mut active_queries = Vec::new();
                active_sketches.clear();
                vectorized!(for query in &mut queries {
                    if (query.home_leaf == leaf_index) == is_home_pass
                        && self.may_reach(query, leaf)
                    {
                        active_sketches.extend_from_slice(query.sketch);
                        active_queries.push(query);
                    }
                });
                if active_queries.is_empty() {
                    continue;
                }

                let count = leaf.points.len();
                let mut out: Vec<_> = bounds.chunks_mut(count).take(active_queries.len()).collect();
                let right = RightOperand::new(Matrix::dense(&leaf.columns, count));
                right.multiply(
                    &Matrix::dense(&active_sketches, sketch_width),
                    Addend::Bias(&leaf.bias),
                    &mut out,
                );
                vectorized!(for (query, bounds) in active_queries.into_iter().zip(out) {
                    self.collect_candidates(query, leaf, bounds);
                    if query.candidates.len() >= k.max(LEAF_SIZE) {
                        self.evaluate_candidates(query, k);
                    }
                });
            }
            vectorized!(for query in &mut queries {
                self.evaluate_candidates(query, k);
            });
        }

        let comparisons = queries.iter().map(|query| query.comparisons).sum();
        (
            queries.into_iter().flat_map(|query| query.nearest.into_sorted_vec()).collect(),
            comparisons,
        )
    }

    /// Returns whether a leaf's bounding box may be within the query's `max_distance`.
    #[inline(always)]
    fn may_reach(&self, query: &QueryState<'_>, leaf: &KdLeaf) -> bool {
        // The first 64 axes account for nearly all of the distance to the box.
        let sides = query.sketch.iter().zip(&leaf.low).zip(&leaf.high).take(64);
        let mut gaps = [0.0; 64];
        for (gap, ((&value, &low), &high)) in gaps.iter_mut().zip(sides) {
            let outside = if low - value > value - high { low - value } else { value - high };
            *gap = if outside > 0.0 { outside } else { 0.0 };
        }

        !self.is_euclidean
            || dot(&gaps, &gaps)
                <= query.max_distance
                    + self.rounding_slack * (query.squared_norm + leaf.max_squared_norm)
    }

    /// Queues the points whose lower bound is within the query's `max_distance`. `bounds` exclude
    /// the query's own term.
    #[inline(always)]
    fn collect_candidates(&self, query: &mut QueryState<'_>, leaf: &KdLeaf, bounds: &[f32]) {
        let query_term = query.squared_norm * (f32::from(self.is_euclidean) - self.rounding_slack);
        let max_distance = query.max_distance - query_term;
        for (bounds, points) in bounds.chunks(32).zip(leaf.points.chunks(32)) {
            if bounds.iter().fold(false, |any, &bound| any | (bound <= max_distance)) {
                for (&bound, &point) in bounds.iter().zip(points) {
                    if bound <= max_distance {
                        query.candidates.push(Reverse(Neighbour::new(bound + query_term, point)));
                    }
                }
            }
        }
    }

    /// Computes exact distances to the candidates, lowest bound first, until the bounds exceed
    /// `max_distance`.
    #[inline(always)]
    fn evaluate_candidates(&self, query: &mut QueryState<'_>, k: usize) {
        let row = |point: Neighbour| &self.points[point.point() * self.width..][..self.width];
        let mut candidates = BinaryHeap::from(std::mem::take(&mut query.candidates));
        while let Some(Reverse(next)) =
            candidates.pop().filter(|it| it.0.distance() <= query.max_distance)
        {
            if let Some(upcoming) = candidates.peek() {
                // The CPU's hardware prefetcher loads the rest of the row.
                prefetch(&row(upcoming.0)[..self.width.min(128)]);
            }

            let exact_distance = match self.is_euclidean {
                true => squared_distance(query.point, row(next)),
                false => -dot(query.point, row(next)),
            };
            query.comparisons += 1;
            if exact_distance <= query.max_distance {
                query.nearest.push(Neighbour::new(exact_distance, next.point() as u32));
                if query.nearest.len() > k {
                    query.nearest.pop();
                }
                if let Some(farthest) = query.nearest.peek().filter(|_| query.nearest.len() == k) {
                    query.max_distance = farthest.distance();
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
    use crate::random::SeededRng;

    #[test]
    fn search_matches_brute_force() {
        // Each case is (points, width, intrinsic dimensions, mean, whether sketches are reduced).
        let cases = [
            (1, 1, 1, 0.0, false),
            (700, 2, 2, 0.0, false),
            (3000, 3, 3, 1e6, false),
            (900, 70, 9, 50.0, false),
            (2100, 260, 6, 0.0, true),
            (2100, 400, 400, 0.0, false),
        ];
        for (seed, (count, width, intrinsic_dimensions, mean, is_reduced)) in (0..).zip(cases) {
            let mut rng = SeededRng::new(seed, "test", &[]);
            let mut points = Vec::new();
            for _ in 0..count + 30 {
                // Integer coordinates produce many ties.
                let coordinates: Vec<f32> =
                    (0..intrinsic_dimensions).map(|_| rng.below(9) as f32 - 4.0).collect();
                points.extend(
                    (0..width).map(|position| mean + coordinates[position % intrinsic_dimensions]),
                );
            }
            let queries = points[(count - 1) * width..].to_vec();
            points.truncate(count * width);

            for is_euclidean in [true, false] {
                let index = NeighbourIndex::new(points.clone(), width, is_euclidean, 5);
                assert_eq!(index.sketcher.width() < width, is_reduced, "{seed}");
                let brute_force = |query: &[f32]| {
                    let distance_to = |it| {
                        if is_euclidean { squared_distance(query, it) } else { -dot(query, it) }
                    };
                    let mut ranked: Vec<_> =
                        points.chunks(width).map(distance_to).zip(0..).collect();
                    ranked.sort_by(|a, b| a.partial_cmp(b).unwrap());
                    ranked
                };
                let rankings: Vec<Vec<(f32, usize)>> =
                    queries.chunks(width).map(brute_force).collect();

                for k in [1, 7, 300].map(|k| count.min(k)) {
                    let neighbours = index.search(&queries, k).unwrap().into_iter();
                    let expected = rankings.iter().flat_map(|ranking| ranking[..k].iter().copied());
                    assert!(
                        neighbours.map(|it| (it.distance(), it.point())).eq(expected),
                        "{seed} {k}"
                    );
                }
                assert_eq!(index.search(&vec![1e30; width], 1), None);
            }
        }
    }
}
