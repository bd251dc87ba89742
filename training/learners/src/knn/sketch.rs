//! Short stand-ins for points, from which a matrix product bounds their distances from below.
//!
//! The sketch of a wide point holds its coordinates along the main axes of all points, and the length of the rest. The
//! inner product of two sketches is at least that of their points, by the Cauchy–Schwarz inequality.

use ops::{Factor, Matrix, Plus, add_scaled, dot, product, vectorized};
use rayon::prelude::*;

use crate::geometry::{orthonormalize, rounding, transposed};

/// Values in the sketch of a wide point.
pub(super) const SHORT: usize = 128;
/// The mean and the axes are found from at most this many points.
const FITTED: usize = 2048;
/// Points that are sketched at once.
const BLOCK: usize = 96;

pub(super) struct Sketcher {
    /// What is subtracted from all points.
    mean: Vec<f32>,
    /// As columns. Empty: a sketch is the whole point.
    axes: Vec<f32>,
}

impl Sketcher {
    /// Subtracting the mean, with `centres`, keeps distances but not inner products.
    pub fn new(points: &[f32], width: usize, centres: bool, shortens: bool) -> Self {
        let every = (points.len() / width).div_ceil(FITTED);
        let mut rows = points.chunks(width).step_by(every).collect::<Vec<_>>().concat();
        let (count, mut mean) = (rows.len() / width, vec![0.0; width]);
        if centres {
            rows.chunks(width).for_each(|row| add_scaled(&mut mean, 1.0 / count as f32, row));
            rows.chunks_mut(width).for_each(|row| add_scaled(row, -1.0, &mean));
        }
        if !shortens {
            return Self { mean, axes: Vec::new() };
        }
        // Any orthonormal axes give true bounds. A few rounds of the power method give tight ones.
        let first = rows.chunks(width).step_by(count / SHORT).take(SHORT - 1);
        let (mut axes, rows) = (first.collect::<Vec<_>>().concat(), Matrix::dense(&rows, width));
        orthonormalize(&mut axes, width, 0..SHORT - 1);
        for _ in 0..3 {
            let along = product(&rows, &Matrix::dense(&axes, width).transposed(), None);
            axes = product(&Matrix::dense(&along, SHORT - 1).transposed(), &rows, None);
            orthonormalize(&mut axes, width, 0..SHORT - 1);
        }
        Self { mean, axes: transposed(&axes, width) }
    }

    /// Values in a sketch.
    pub fn width(&self) -> usize {
        if self.axes.is_empty() { self.mean.len() } else { SHORT }
    }

    pub fn sketches(&self, points: &[f32]) -> Vec<f32> {
        let width = self.mean.len();
        let centred = |points: &[f32]| {
            let mut points = points.to_vec();
            vectorized!(points.chunks_mut(width).for_each(|row| add_scaled(row, -1.0, &self.mean)));
            points
        };
        if self.axes.is_empty() {
            return centred(points);
        }
        let axes = Factor::kept(Matrix::dense(&self.axes, SHORT - 1));
        let mut sketches = vec![0.0; points.len() / width * SHORT];
        let blocks = sketches.par_chunks_mut(BLOCK * SHORT).zip(points.par_chunks(BLOCK * width));
        blocks.for_each(|(sketches, points)| {
            let points = centred(points);
            let along = sketches.chunks_mut(SHORT).map(|sketch| &mut sketch[..SHORT - 1]);
            let left = Matrix::dense(&points, width);
            axes.multiply(&left, Plus::Nothing, &mut along.collect::<Vec<_>>());
            vectorized!(
                for (sketch, point) in sketches.chunks_mut(SHORT).zip(points.chunks(width)) {
                    // Rounding must not make the rest shorter than it is.
                    let rest = dot(point, point) * (1.0 + rounding(width)) - dot(sketch, sketch);
                    sketch[SHORT - 1] = rest.max(0.0).sqrt();
                }
            );
        });
        sketches
    }
}
