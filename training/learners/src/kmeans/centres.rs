//! Finds each row's nearest K-Means centre.

use ops::vectorized;

use crate::geometry::{LinearMap, Origin, RowBlock, minimum, rounding_error_bound, transpose};

/// The centres, relative to the data's origin (a point near its mean), with precomputed values for
/// searching.
pub(super) struct Centres {
    pub rows: Vec<f32>,
    features: usize,
    /// −2 times the centres, as columns.
    columns: Vec<f32>,
    squared_norms: Vec<f64>,
}

impl Centres {
    pub fn new(rows: Vec<f32>, features: usize) -> Self {
        let mut columns = transpose(&rows, features);
        columns.iter_mut().for_each(|value| *value *= -2.0);
        let squared_norm = |row: &[f32]| row.iter().map(|&it| f64::from(it) * f64::from(it)).sum();
        Self {
            squared_norms: rows.chunks(features).map(squared_norm).collect(),
            rows,
            features,
            columns,
        }
    }

    /// Prepares a search over row blocks that are centred on `origin`.
    pub fn search(&self, origin: &Origin) -> CentreSearch<'_> {
        let bias: Vec<f32> =
            self.squared_norms.iter().map(|&squared_norm| squared_norm as f32).collect();
        let map = LinearMap::new(&self.columns, bias.len(), origin);
        let relative_error = rounding_error_bound(self.features);
        CentreSearch { centres: self, map, bias, relative_error }
    }
}

/// Estimates all squared distances with one matrix product, and recomputes exactly those that
/// rounding leaves in doubt.
pub(super) struct CentreSearch<'a> {
    centres: &'a Centres,
    map: LinearMap<'a>,
    /// The centres' squared norms. With this bias, `map` gives the *score*
    /// `|centre|² - 2 row·centre`, which is the squared distance minus `|row|²`.
    bias: Vec<f32>,
    relative_error: f32,
}

impl CentreSearch<'_> {
    #[inline(always)]
    fn exact_distance(&self, block: &RowBlock, row: usize, centre: usize) -> f32 {
        let Centres { rows, features, squared_norms, .. } = self.centres;
        block.squared_distance_to(
            row,
            &rows[centre * features..][..*features],
            squared_norms[centre],
        )
    }

    /// Returns each row's nearest centre (the first, on ties) and squared distance. The distance is
    /// not finite on overflow.
    pub fn nearest(&self, block: &RowBlock) -> Vec<(usize, f32)> {
        let scores = self.map.apply(block, &self.bias);
        let mut assignments = Vec::new();
        vectorized!(for (row, scores) in scores.chunks(self.bias.len()).enumerate() {
            let min_score = minimum(scores);
            let best_guess = scores.iter().position(|&score| score == min_score).unwrap_or(0);
            let mut best = (self.exact_distance(block, row, best_guess), best_guess);

            // Recheck every centre whose score is within rounding error of the minimum. That error
            // grows with the squared norms of the row and the centre, which the term in parentheses
            // roughly bounds.
            let limit =
                min_score + 4.0 * self.relative_error * (self.bias[best_guess] + 2.0 * best.0);
            for (centre, &score) in scores.iter().enumerate() {
                if score <= limit && centre != best_guess {
                    let candidate = (self.exact_distance(block, row, centre), centre);
                    best = if candidate < best { candidate } else { best };
                }
            }
            assignments.push((best.1, if min_score.is_finite() { best.0 } else { f32::INFINITY }));
        });
        assignments
    }

    /// Returns each row's squared distances to all centres, accurate to a few percent.
    pub fn distances(&self, block: &RowBlock) -> Vec<f32> {
        let mut scores = self.map.apply(block, &self.bias);
        vectorized!(for (row, scores) in scores.chunks_mut(self.bias.len()).enumerate() {
            let squared_norm = block.squared_norm(row);
            for (centre, score) in scores.iter_mut().enumerate() {
                *score += squared_norm;
                // Cancellation makes a distance this small unreliable.
                if *score <= 16.0 * self.relative_error * squared_norm {
                    *score = self.exact_distance(block, row, centre);
                }
            }
        });
        scores
    }
}
