//! Low-dimensional sketches of points, from which a matrix product gives lower bounds on their
//! distances.
//!
//! A high-dimensional point's sketch holds its coordinates along the data's principal axes, and the
//! norm of the residual. By the Cauchy–Schwarz inequality, the inner product of two sketches is at
//! least that of their points.

use ops::{Addend, Matrix, RightOperand, add_scaled, dot, product, vectorized};
use rayon::prelude::*;

use crate::geometry::{orthonormalize, rounding_error_bound, transpose};

/// The dimension of a reduced sketch.
pub(super) const SKETCH_WIDTH: usize = 128;
/// The mean and axes are estimated from at most this many points.
const MAX_FIT_POINTS: usize = 2048;
const POINTS_PER_BLOCK: usize = 96;

pub(super) struct Sketcher {
    /// Subtracted from every point.
    mean: Vec<f32>,
    /// The principal axes, as columns. If empty, a sketch is the whole point.
    axes: Vec<f32>,
}

impl Sketcher {
    /// Fits a sketcher to `points`. Subtracting the mean preserves distances, but not inner
    /// products.
    pub fn new(
        points: &[f32],
        width: usize,
        subtracts_mean: bool,
        reduces_dimensions: bool,
    ) -> Self {
        let stride = (points.len() / width).div_ceil(MAX_FIT_POINTS);
        let mut rows = points.chunks(width).step_by(stride).collect::<Vec<_>>().concat();
        let count = rows.len() / width;
        let mut mean = vec![0.0; width];
        if subtracts_mean {
            rows.chunks(width).for_each(|row| add_scaled(&mut mean, 1.0 / count as f32, row));
            rows.chunks_mut(width).for_each(|row| add_scaled(row, -1.0, &mean));
        }
        if !reduces_dimensions {
            return Self { mean, axes: Vec::new() };
        }

        // Any orthonormal axes give valid bounds. A few rounds of power iteration make them tight.
        // There are `SKETCH_WIDTH - 1` axes, because a sketch's last value is the residual norm.
        let initial_axes = rows.chunks(width).step_by(count / SKETCH_WIDTH).take(SKETCH_WIDTH - 1);
        let mut axes = initial_axes.collect::<Vec<_>>().concat();
        let rows = Matrix::dense(&rows, width);
        orthonormalize(&mut axes, width, 0..SKETCH_WIDTH - 1);
        for _ in 0..3 {
            let coordinates = product(&rows, &Matrix::dense(&axes, width).transposed(), None);
            axes =
                product(&Matrix::dense(&coordinates, SKETCH_WIDTH - 1).transposed(), &rows, None);
            orthonormalize(&mut axes, width, 0..SKETCH_WIDTH - 1);
        }

        Self { mean, axes: transpose(&axes, width) }
    }

    /// Returns a sketch's dimension.
    pub fn width(&self) -> usize {
        if self.axes.is_empty() { self.mean.len() } else { SKETCH_WIDTH }
    }

    pub fn sketch_points(&self, points: &[f32]) -> Vec<f32> {
        let width = self.mean.len();
        let subtract_mean = |points: &[f32]| {
            let mut points = points.to_vec();
            vectorized!(points.chunks_mut(width).for_each(|row| add_scaled(row, -1.0, &self.mean)));
            points
        };
        if self.axes.is_empty() {
            return subtract_mean(points);
        }

        let axes = RightOperand::prepacked(Matrix::dense(&self.axes, SKETCH_WIDTH - 1));
        let mut sketches = vec![0.0; points.len() / width * SKETCH_WIDTH];
        let blocks = sketches
            .par_chunks_mut(POINTS_PER_BLOCK * SKETCH_WIDTH)
            .zip(points.par_chunks(POINTS_PER_BLOCK * width));
        blocks.for_each(|(sketches, points)| {
            let points = subtract_mean(points);
            let coordinates =
                sketches.chunks_mut(SKETCH_WIDTH).map(|sketch| &mut sketch[..SKETCH_WIDTH - 1]);
            let left = Matrix::dense(&points, width);
            axes.multiply(&left, Addend::Zero, &mut coordinates.collect::<Vec<_>>());
            vectorized!(for (sketch, point) in
                sketches.chunks_mut(SKETCH_WIDTH).zip(points.chunks(width))
            {
                // Round up, so that the residual is never underestimated.
                let residual =
                    dot(point, point) * (1.0 + rounding_error_bound(width)) - dot(sketch, sketch);
                sketch[SKETCH_WIDTH - 1] = residual.max(0.0).sqrt();
            });
        });
        sketches
    }
}
