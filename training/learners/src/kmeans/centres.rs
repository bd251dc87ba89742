//! Finds the nearest centre of rows.

use ops::vectorized;

use crate::geometry::{Block, Map, Origin, minimum, rounding, transposed};

/// Points relative to the origin, in the forms that a search needs.
pub(super) struct Centres {
    pub rows: Vec<f32>,
    features: usize,
    /// −2 times the centres, as columns.
    columns: Vec<f32>,
    squares: Vec<f64>,
}

impl Centres {
    pub fn new(rows: Vec<f32>, features: usize) -> Self {
        let mut columns = transposed(&rows, features);
        columns.iter_mut().for_each(|value| *value *= -2.0);
        let square = |row: &[f32]| row.iter().map(|&it| f64::from(it) * f64::from(it)).sum();
        Self { squares: rows.chunks(features).map(square).collect(), rows, features, columns }
    }

    /// For the blocks of an origin.
    pub fn search(&self, origin: &Origin) -> Search<'_> {
        let bias: Vec<f32> = self.squares.iter().map(|&square| square as f32).collect();
        let (map, error) = (Map::new(&self.columns, bias.len(), origin), rounding(self.features));
        Search { centres: self, map, bias, error }
    }
}

/// A matrix product estimates all squared distances. Those that its rounding leaves in doubt are computed again.
pub(super) struct Search<'a> {
    centres: &'a Centres,
    map: Map<'a>,
    bias: Vec<f32>,
    error: f32,
}

impl Search<'_> {
    #[inline(always)]
    fn exact(&self, block: &Block, row: usize, centre: usize) -> f32 {
        let Centres { rows, features, squares, .. } = self.centres;
        block.distance(row, &rows[centre * features..][..*features], squares[centre])
    }

    /// For each row, the first of its nearest centres and the squared distance. This is not finite if values are too large.
    pub fn nearest(&self, block: &Block) -> Vec<(usize, f32)> {
        let (scores, mut found) = (self.map.of(block, &self.bias), Vec::new());
        vectorized!(for (row, scores) in scores.chunks(self.bias.len()).enumerate() {
            let least = minimum(scores);
            let first = scores.iter().position(|&score| score == least).unwrap_or(0);
            let mut best = (self.exact(block, row, first), first);
            // The row and every centre that may be nearer are about this long, or shorter.
            let limit = least + 4.0 * self.error * (self.bias[first] + 2.0 * best.0);
            for (centre, &score) in scores.iter().enumerate() {
                if score <= limit && centre != first {
                    let other = (self.exact(block, row, centre), centre);
                    best = if other < best { other } else { best };
                }
            }
            found.push((best.1, if least.is_finite() { best.0 } else { f32::INFINITY }));
        });
        found
    }

    /// For each row, its squared distances from all centres, within a few per cent.
    pub fn distances(&self, block: &Block) -> Vec<f32> {
        let mut scores = self.map.of(block, &self.bias);
        vectorized!(for (row, scores) in scores.chunks_mut(self.bias.len()).enumerate() {
            let square = block.square(row);
            for (centre, score) in scores.iter_mut().enumerate() {
                *score += square;
                if *score <= 16.0 * self.error * square {
                    *score = self.exact(block, row, centre);
                }
            }
        });
        scores
    }
}
