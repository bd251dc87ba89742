//! What K-Means, PCA and k-NN share: their tables, and arithmetic on rows as points.

mod block;

use std::ops::Range;

use api_job::data_report::ChannelReport;
use api_job::schema::{ChannelSchema, channel};
use ops::{add_scaled, dot, vectorized};
use tables::{Table, Target};

pub(crate) use self::block::{Block, Map, Origin};
use crate::error::LearnError;
use crate::job::Job;
use crate::plane::normalize;
use crate::random::{Random, Shuffle};

/// Most numbers in centres, components or a projection: 256 MiB. Every lane has a copy.
pub(crate) const MATRIX_MAX: usize = 1 << 26;

/// The channels `train` and `test`.
pub(crate) fn channels(rows: &str) -> Vec<ChannelSchema> {
    vec![
        channel("train", tables::CONTENT_TYPES, rows),
        channel("test", tables::CONTENT_TYPES, "Rows on which the model is measured."),
    ]
}

/// The tables of a job.
pub(crate) struct Tables {
    pub train: Table,
    pub test: Option<Table>,
}

impl Tables {
    pub fn open(job: &Job<'_>, target: Target) -> Result<Self, LearnError> {
        let train = Table::open(&job.train()?, &job.settings()?, target)?;
        let test = job.channel("test").map(|it| Table::open_like(&it, train.preparation()));
        Ok(Self { test: test.transpose()?, train })
    }

    /// Each with the name of its channel.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, &Table)> {
        [("train", &self.train)].into_iter().chain(self.test.iter().map(|test| ("test", test)))
    }

    pub fn reports(&self) -> Vec<ChannelReport> {
        self.all().map(|(_, table)| table.report()).collect()
    }

    /// The table that pictures show, and its name.
    pub fn shown(&self) -> (&'static str, &Table) {
        self.test.as_ref().map_or(("train", &self.train), |test| ("test", test))
    }
}

/// At most `most` random rows of a table, in ascending order.
pub(crate) fn sample(table: &Table, most: usize, seed: u64) -> Vec<u64> {
    if most as u64 >= table.rows() {
        return (0..table.rows()).collect();
    }
    let mut rows = Shuffle::new(seed, u64::MAX, table.rows()).items(0..most as u64);
    rows.sort_unstable();
    rows
}

/// Cuts a range into parts of at most `size`.
pub(crate) fn pieces(all: Range<u64>, size: usize) -> impl Iterator<Item = Range<u64>> {
    all.clone().step_by(size).map(move |start| start..all.end.min(start + size as u64))
}

/// Refuses a matrix of more than [`MATRIX_MAX`] numbers. `setting` determines its `count` of rows.
pub(crate) fn check_size(setting: &str, count: usize, features: usize) -> Result<(), LearnError> {
    let most = MATRIX_MAX / features.max(1);
    if (1..=most).contains(&count) {
        return Ok(());
    }
    Err(format!("{setting} is {count}, expected 1 to {most} for {features} features").into())
}

/// The message for squares that f32 cannot hold.
pub(crate) fn too_large() -> String {
    "the values are too large: their squares exceed 3e38; scale the features down".into()
}

/// The squared Euclidean distance, from the differences, so without cancellation.
#[inline(always)]
pub(crate) fn distance(a: &[f32], b: &[f32]) -> f32 {
    let ((a, a_rest), (b, b_rest)) = (a.as_chunks::<32>(), b[..a.len()].as_chunks::<32>());
    let mut sum = 0.0;
    if !a.is_empty() {
        let mut sums = [0.0_f32; 32];
        for (a, b) in a.iter().zip(b) {
            for at in 0..32 {
                sums[at] += (a[at] - b[at]) * (a[at] - b[at]);
            }
        }
        // Without this store, the compiler keeps the loop above scalar for the sake of the one below.
        let sums = std::hint::black_box(sums);
        for at in 0..8 {
            sum += (sums[at] + sums[at + 8]) + (sums[at + 16] + sums[at + 24]);
        }
    }
    for (a, b) in a_rest.iter().zip(b_rest) {
        sum += (a - b) * (a - b);
    }
    sum
}

/// Bounds the rounding error of `|a|² + |b|² − 2 a·b` by a matrix product, as a share of `|a|² + |b|²`.
pub(crate) fn rounding(width: usize) -> f32 {
    // The product adds at most 384 terms before it begins a new sum.
    (width.min(384) + width / 384 + 16) as f32 * 2.0 * f32::EPSILON
}

/// The smallest value that is not NaN, or infinity.
#[inline(always)]
pub(crate) fn minimum(values: &[f32]) -> f32 {
    let smaller = |least: f32, value: f32| if value < least { value } else { least };
    let ((chunks, rest), mut least) = (values.as_chunks::<8>(), [f32::INFINITY; 8]);
    for chunk in chunks {
        for at in 0..8 {
            least[at] = smaller(least[at], chunk[at]);
        }
    }
    least.iter().chain(rest).copied().fold(f32::INFINITY, smaller)
}

/// The columns of rows of `width` values, one after another.
pub(crate) fn transposed(rows: &[f32], width: usize) -> Vec<f32> {
    let (count, mut columns) = (rows.len() / width, vec![0.0; rows.len()]);
    for (band, rows) in rows.chunks(16 * width).enumerate() {
        for (at, column) in columns.chunks_exact_mut(count).enumerate() {
            let pairs = column[16 * band..].iter_mut().zip(rows.chunks_exact(width));
            pairs.for_each(|(value, row)| *value = row[at]);
        }
    }
    columns
}

/// Makes the rows `which` orthonormal to each other and to all before them, by Gram–Schmidt. A row that depends on earlier
/// ones is replaced by a random one. There must be no more rows than `width`.
pub(crate) fn orthonormalize(rows: &mut [f32], width: usize, which: Range<usize>) {
    for at in which {
        let (earlier, rest) = rows.split_at_mut(at * width);
        let (row, mut random) = (&mut rest[..width], Random::new(0, "basis", &[at as u64]));
        let largest = row.iter().fold(f32::MIN_POSITIVE, |most, value| most.max(value.abs()));
        row.iter_mut().for_each(|value| *value /= largest);
        vectorized!(for round in 0..32 {
            normalize(row);
            for other in earlier.chunks_exact(width) {
                add_scaled(row, -dot(row, other), other);
            }
            let left = dot(row, row);
            // If little was removed, rounding has left no part along the earlier rows.
            if left > 0.25 {
                break;
            } else if round % 2 == 1 || left < 1e-30 {
                // What was left the first time was only rounding.
                row.fill_with(|| random.unit() as f32 - 0.5);
            }
        });
        normalize(row);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_become_orthonormal_also_if_they_depend_on_each_other() {
        for seed in 0..200 {
            let (mut random, width) = (Random::new(seed, "test", &[]), 1 + seed as usize % 9);
            let scale = [1.0, 1e30, 1e-30, 0.0][seed as usize % 4];
            let mut rows: Vec<f32> =
                (0..width * width).map(|_| scale * random.below(2) as f32).collect();
            orthonormalize(&mut rows, width, 0..width);
            for (i, a) in rows.chunks(width).enumerate() {
                for (j, b) in rows.chunks(width).enumerate() {
                    assert!((dot(a, b) - f32::from(i == j)).abs() < 1e-6, "{seed}: {rows:?}");
                }
            }
        }
    }
}
