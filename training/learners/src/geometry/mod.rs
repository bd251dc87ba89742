//! Table access and vector arithmetic shared by K-Means, PCA and k-NN.

mod block;

use std::ops::Range;

use api_job::data_report::ChannelReport;
use api_job::schema::{ChannelSchema, channel};
use ops::{add_scaled, dot, vectorized};
use tables::{Table, TargetKind};

pub(crate) use self::block::{LinearMap, Origin, RowBlock};
use crate::error::LearnError;
use crate::job::JobContext;
use crate::plane::normalize;
use crate::random::{RandomPermutation, SeededRng};

/// Limits centres, components and projections to 256 MiB, because every lane (parallel share of a
/// step) has a copy.
pub(crate) const MAX_MATRIX_ELEMENTS: usize = 1 << 26;
/// The size limit of the sample in a scatter plot.
pub(crate) const MAX_PLOTTED_ROWS: usize = 1000;

/// Returns the schemas of the `train` and `test` channels.
pub(crate) fn train_and_test_channels(train_description: &str) -> Vec<ChannelSchema> {
    vec![
        channel("train", tables::CONTENT_TYPES, train_description),
        channel("test", tables::CONTENT_TYPES, "Rows on which the model is evaluated."),
    ]
}

/// A job's training table and optional test table.
pub(crate) struct JobTables {
    pub train: Table,
    pub test: Option<Table>,
}

impl JobTables {
    pub fn open(job: &JobContext<'_>, target: TargetKind) -> Result<Self, LearnError> {
        let train = job.open_train_table(target)?;
        let test = job.open_held_out_table("test", &train)?;
        Ok(Self { train, test })
    }

    /// Returns each table with its channel name.
    pub fn by_channel(&self) -> impl Iterator<Item = (&'static str, &Table)> {
        [("train", &self.train)].into_iter().chain(self.test.iter().map(|test| ("test", test)))
    }

    pub fn reports(&self) -> Vec<ChannelReport> {
        self.by_channel().map(|(_, table)| table.report()).collect()
    }

    /// Makes the rows of the final chart readable on every rank.
    pub fn replicate_plotted_rows(&self) -> Result<(), LearnError> {
        let (_, table) = self.table_to_plot();
        Ok(table.replicate(&sample_rows(table, MAX_PLOTTED_ROWS, 0))?)
    }

    /// Returns the test table if there is one, or else the training table, with its channel name.
    pub fn table_to_plot(&self) -> (&'static str, &Table) {
        self.test.as_ref().map_or(("train", &self.train), |test| ("test", test))
    }
}

/// Returns up to `max_rows` random row indices, in ascending order. A smaller sample with the same
/// seed is a subset.
pub(crate) fn sample_rows(table: &Table, max_rows: usize, seed: u64) -> Vec<u64> {
    if max_rows as u64 >= table.rows() {
        return (0..table.rows()).collect();
    }

    let mut rows = RandomPermutation::new(seed, u64::MAX, table.rows()).items(0..max_rows as u64);
    rows.sort_unstable();
    rows
}

/// Splits `range` into chunks of at most `size`.
pub(crate) fn split_range(range: Range<u64>, size: usize) -> impl Iterator<Item = Range<u64>> {
    range.clone().step_by(size).map(move |start| start..range.end.min(start + size as u64))
}

/// Rejects a matrix with more than [`MAX_MATRIX_ELEMENTS`] elements. `setting` names the setting
/// that determines its row `count`.
pub(crate) fn check_matrix_size(
    setting: &str,
    count: usize,
    features: usize,
) -> Result<(), LearnError> {
    let max_count = MAX_MATRIX_ELEMENTS / features.max(1);
    if (1..=max_count).contains(&count) {
        return Ok(());
    }
    Err(format!("{setting} is {count}, expected 1 to {max_count} for {features} features").into())
}

/// Returns the error message for values whose squares overflow f32.
pub(crate) fn overflow_message() -> String {
    "the values are too large: their squares exceed 3e38; scale the features down".into()
}

/// Returns the squared Euclidean distance. Computing it from differences avoids cancellation.
#[inline(always)]
pub(crate) fn squared_distance(a: &[f32], b: &[f32]) -> f32 {
    let ((a, a_rest), (b, b_rest)) = (a.as_chunks::<32>(), b[..a.len()].as_chunks::<32>());
    let mut sum = 0.0;
    if !a.is_empty() {
        let mut sums = [0.0_f32; 32];
        for (a, b) in a.iter().zip(b) {
            for index in 0..32 {
                sums[index] += (a[index] - b[index]) * (a[index] - b[index]);
            }
        }
        // `black_box` forces the sums to be stored. Otherwise the reduction below stops the
        // compiler from vectorizing the loop above.
        let sums = std::hint::black_box(sums);
        for index in 0..8 {
            sum += (sums[index] + sums[index + 8]) + (sums[index + 16] + sums[index + 24]);
        }
    }

    for (a, b) in a_rest.iter().zip(b_rest) {
        sum += (a - b) * (a - b);
    }
    sum
}

/// Bounds the rounding error of computing `|a|² + |b|² − 2 a·b` with a matrix product, relative to
/// `|a|² + |b|²`.
pub(crate) fn rounding_error_bound(width: usize) -> f32 {
    // The product accumulates at most 384 terms before it starts a new partial sum.
    (width.min(384) + width / 384 + 16) as f32 * 2.0 * f32::EPSILON
}

/// Returns the smallest non-NaN value, or infinity if there is none.
#[inline(always)]
pub(crate) fn minimum(values: &[f32]) -> f32 {
    let smaller = |min: f32, value: f32| if value < min { value } else { min };
    let (chunks, rest) = values.as_chunks::<8>();
    let mut minima = [f32::INFINITY; 8];
    for chunk in chunks {
        for index in 0..8 {
            minima[index] = smaller(minima[index], chunk[index]);
        }
    }
    minima.iter().chain(rest).copied().fold(f32::INFINITY, smaller)
}

/// Transposes a row-major matrix with `width` columns.
pub(crate) fn transpose(rows: &[f32], width: usize) -> Vec<f32> {
    let count = rows.len() / width;
    let mut columns = vec![0.0; rows.len()];
    for (band, rows) in rows.chunks(16 * width).enumerate() {
        for (index, column) in columns.chunks_exact_mut(count).enumerate() {
            let pairs = column[16 * band..].iter_mut().zip(rows.chunks_exact(width));
            pairs.for_each(|(value, row)| *value = row[index]);
        }
    }
    columns
}

/// Makes the rows in `row_range` orthonormal to each other and to all earlier rows, using
/// Gram–Schmidt. A linearly dependent row is replaced by a random one. There must be at most
/// `width` rows.
pub(crate) fn orthonormalize(rows: &mut [f32], width: usize, row_range: Range<usize>) {
    for index in row_range {
        let (earlier_rows, rest) = rows.split_at_mut(index * width);
        let row = &mut rest[..width];
        let mut rng = SeededRng::new(0, "basis", &[index as u64]);
        let max_magnitude = row.iter().fold(f32::MIN_POSITIVE, |max, value| max.max(value.abs()));
        row.iter_mut().for_each(|value| *value /= max_magnitude);

        vectorized!(for round in 0..32 {
            normalize(row);
            for other in earlier_rows.chunks_exact(width) {
                add_scaled(row, -dot(row, other), other);
            }
            let residual = dot(row, row);
            // If much of the row's norm remains, rounding errors are negligible and no further
            // round is needed.
            if residual > 0.25 {
                break;
            } else if round % 2 == 1 || residual < 1e-30 {
                // The residual was only rounding noise, so the row is linearly dependent.
                row.fill_with(|| rng.uniform() as f32 - 0.5);
            }
        });
        normalize(row);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orthonormalize_handles_linearly_dependent_rows() {
        for seed in 0..200 {
            let mut rng = SeededRng::new(seed, "test", &[]);
            let width = 1 + seed as usize % 9;
            let scale = [1.0, 1e30, 1e-30, 0.0][seed as usize % 4];
            let mut rows: Vec<f32> =
                (0..width * width).map(|_| scale * rng.below(2) as f32).collect();
            orthonormalize(&mut rows, width, 0..width);

            for (i, a) in rows.chunks(width).enumerate() {
                for (j, b) in rows.chunks(width).enumerate() {
                    assert!((dot(a, b) - f32::from(i == j)).abs() < 1e-6, "{seed}: {rows:?}");
                }
            }
        }
    }
}
