//! Projects rows onto their plane of greatest variance, for 2D charts.

use ops::{add_scaled, dot, vectorized};

use crate::random::SeededRng;

/// A few iterations suffice, because a chart does not need exact axes.
const POWER_ITERATIONS: usize = 8;
/// The axes are fitted to at most this many rows.
const MAX_FIT_ROWS: usize = 400;

/// The mean of a set of rows, and approximations of their first two principal components.
pub(crate) struct PlaneProjection {
    mean: Vec<f32>,
    axes: [Vec<f32>; 2],
}

impl PlaneProjection {
    /// Fits the projection to a row-major matrix with `width` columns. Data with one or two columns
    /// retains its coordinates.
    pub(crate) fn fit(rows: &[f32], width: usize) -> Self {
        let mut mean = vec![0.0; width];
        if width <= 2 {
            let axes =
                [0, 1].map(|axis| (0..width).map(|index| f32::from(index == axis)).collect());
            return Self { mean, axes };
        }

        let stride = (rows.len() / width).div_ceil(MAX_FIT_ROWS).max(1);
        let mut rows = rows.chunks_exact(width).step_by(stride).collect::<Vec<_>>().concat();
        let row_weight = width as f32 / rows.len() as f32;
        let mut rng = SeededRng::new(0, "plane", &[]);
        let mut axes =
            [0, 1].map(|_| (0..width).map(|_| rng.uniform() as f32 - 0.5).collect::<Vec<_>>());

        vectorized!({
            rows.chunks_exact(width).for_each(|row| add_scaled(&mut mean, row_weight, row));
            rows.chunks_exact_mut(width).for_each(|row| add_scaled(row, -1.0, &mean));
            // Rescale, because an iteration squares the values and `normalize` squares them again.
            // Very large or small values would leave the range of f32.
            let max_magnitude =
                rows.iter().fold(f32::MIN_POSITIVE, |max, value| max.max(value.abs()));
            rows.iter_mut().for_each(|value| *value /= max_magnitude);

            for _ in 0..POWER_ITERATIONS {
                for axis in &mut axes {
                    let mut next = vec![0.0; width];
                    for row in rows.chunks_exact(width) {
                        add_scaled(&mut next, dot(row, axis), row);
                    }
                    *axis = next;
                }
                let [first, second] = &mut axes;
                normalize(first);
                // Orthogonalize twice, because the axes can be almost parallel.
                for _ in 0..2 {
                    let overlap = dot(first, second);
                    add_scaled(second, -overlap, first);
                    normalize(second);
                }
            }
        });

        Self { mean, axes }
    }

    /// Returns each row's 2D coordinates.
    pub(crate) fn project(&self, rows: &[f32]) -> Vec<[f32; 2]> {
        let project_row = |row: &[f32]| {
            let mut row = row.to_vec();
            vectorized!({
                add_scaled(&mut row, -1.0, &self.mean);
                [dot(&row, &self.axes[0]), dot(&row, &self.axes[1])]
            })
        };
        rows.chunks_exact(self.mean.len()).map(project_row).collect()
    }
}

/// Scales a vector to length 1, unless it is zero.
#[inline(always)]
pub(crate) fn normalize(vector: &mut [f32]) {
    let length = dot(vector, vector).sqrt();
    if length > 0.0 {
        vector.iter_mut().for_each(|value| *value /= length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_in_a_plane_keep_their_distances() {
        let row = |index: u8| [f32::from(index % 5), f32::from(index / 5)];
        let rows = (0..15).map(row).flat_map(|[x, y]| [0.6 * x, 7.0, y, 0.8 * x]);
        let rows: Vec<f32> = rows.collect();
        let points = PlaneProjection::fit(&rows, 4).project(&rows);
        let length = (points[14][0] - points[0][0]).hypot(points[14][1] - points[0][1]);
        assert!((length - 20_f32.sqrt()).abs() < 1e-4, "{length}");
        assert_eq!(PlaneProjection::fit(&[3.0; 8], 4).project(&[3.0; 4]), [[0.0; 2]]);
    }
}
