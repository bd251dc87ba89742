//! The Cholesky factor of a covariance matrix, which grows row by row.

/// The lower triangular factor `L`.
#[derive(Default)]
pub struct Cholesky {
    rows: Vec<Vec<f64>>,
}

impl Cholesky {
    /// Adds a point, given its covariances with the earlier points and its variance. `variance`
    /// includes `noise`.
    pub fn push(&mut self, covariances: Vec<f64>, variance: f64, noise: f64) {
        let mut row = self.solve(covariances);
        // Only rounding errors can push the remaining variance below the noise.
        row.push((variance - dot(&row, &row)).max(noise).sqrt());
        self.rows.push(row);
    }

    /// Returns `L⁻¹ b`.
    pub fn solve(&self, mut b: Vec<f64>) -> Vec<f64> {
        for (i, row) in self.rows.iter().enumerate() {
            b[i] = (b[i] - dot(&row[..i], &b[..i])) / row[i];
        }
        b
    }

    /// Returns `L⁻ᵀ b`.
    pub fn solve_transposed(&self, mut b: Vec<f64>) -> Vec<f64> {
        for (i, row) in self.rows.iter().enumerate().rev() {
            b[i] /= row[i];
            let solved = b[i];
            b[..i].iter_mut().zip(row).for_each(|(b, entry)| *b -= entry * solved);
        }
        b
    }

    /// Returns the lower triangle of the inverse covariance matrix.
    pub fn inverse(&self) -> Vec<Vec<f64>> {
        let size = self.rows.len();
        // Each column of `L⁻¹`, from the diagonal down.
        let column = |j: usize| {
            let mut column = Vec::with_capacity(size - j);
            for (i, row) in self.rows.iter().enumerate().skip(j) {
                column.push((f64::from(i == j) - dot(&row[j..i], &column)) / row[i]);
            }
            column
        };
        let columns: Vec<_> = (0..size).map(column).collect();

        let row = |i: usize| (0..=i).map(|j| dot(&columns[i], &columns[j][i - j..])).collect();
        (0..size).map(row).collect()
    }
}

/// Returns the dot product. Four independent sums let the compiler use SIMD instructions.
pub fn dot(a: &[f64], b: &[f64]) -> f64 {
    let (a, a_rest) = a.as_chunks::<4>();
    let (b, b_rest) = b.as_chunks::<4>();
    let mut sums = [0.0; 4];
    for (a, b) in a.iter().zip(b) {
        sums = std::array::from_fn(|lane| sums[lane] + a[lane] * b[lane]);
    }
    a_rest.iter().zip(b_rest).map(|(a, b)| a * b).chain(sums).sum()
}
