//! The projection of rows to the plane in which they spread most, for pictures.

use ops::{add_scaled, dot, vectorized};

use crate::random::Random;

/// Rounds of the power method. A picture does not need exact axes.
const ROUNDS: usize = 8;
/// The axes are fitted to at most this many rows.
const ROWS_MAX: usize = 400;

/// The mean of some rows, and about their first two principal components.
pub(crate) struct Plane {
    mean: Vec<f32>,
    axes: [Vec<f32>; 2],
}

impl Plane {
    /// For rows of `width` values, one after another. Rows of one or two values keep their coordinates.
    pub(crate) fn fit(rows: &[f32], width: usize) -> Self {
        let mut mean = vec![0.0; width];
        if width <= 2 {
            let axes = [0, 1].map(|axis| (0..width).map(|at| f32::from(at == axis)).collect());
            return Self { mean, axes };
        }
        let every = (rows.len() / width).div_ceil(ROWS_MAX).max(1);
        let mut rows = rows.chunks_exact(width).step_by(every).collect::<Vec<_>>().concat();
        let share = width as f32 / rows.len() as f32;
        let mut random = Random::new(0, "plane", &[]);
        let mut axes =
            [0, 1].map(|_| (0..width).map(|_| random.unit() as f32 - 0.5).collect::<Vec<_>>());
        vectorized!({
            rows.chunks_exact(width).for_each(|row| add_scaled(&mut mean, share, row));
            rows.chunks_exact_mut(width).for_each(|row| add_scaled(row, -1.0, &mean));
            // Fourth powers of large or small values would leave the range of f32.
            let largest = rows.iter().fold(f32::MIN_POSITIVE, |most, value| most.max(value.abs()));
            rows.iter_mut().for_each(|value| *value /= largest);
            for _ in 0..ROUNDS {
                for axis in &mut axes {
                    let mut next = vec![0.0; width];
                    for row in rows.chunks_exact(width) {
                        add_scaled(&mut next, dot(row, axis), row);
                    }
                    *axis = next;
                }
                let [first, second] = &mut axes;
                normalize(first);
                // Twice, because the two can be almost parallel.
                for _ in 0..2 {
                    let along = dot(first, second);
                    add_scaled(second, -along, first);
                    normalize(second);
                }
            }
        });
        Self { mean, axes }
    }

    /// Where each of some rows lies in the plane.
    pub(crate) fn places(&self, rows: &[f32]) -> Vec<[f32; 2]> {
        let place = |row: &[f32]| {
            let mut row = row.to_vec();
            vectorized!({
                add_scaled(&mut row, -1.0, &self.mean);
                [dot(&row, &self.axes[0]), dot(&row, &self.axes[1])]
            })
        };
        rows.chunks_exact(self.mean.len()).map(place).collect()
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
        let row = |at: u8| [f32::from(at % 5), f32::from(at / 5)];
        let rows = (0..15).map(row).flat_map(|[x, y]| [0.6 * x, 7.0, y, 0.8 * x]);
        let rows: Vec<f32> = rows.collect();
        let places = Plane::fit(&rows, 4).places(&rows);
        let length = (places[14][0] - places[0][0]).hypot(places[14][1] - places[0][1]);
        assert!((length - 20_f32.sqrt()).abs() < 1e-4, "{length}");
        assert_eq!(Plane::fit(&[3.0; 8], 4).places(&[3.0; 4]), [[0.0; 2]]);
    }
}
