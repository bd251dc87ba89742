//! Rows, dense or sparse, relative to a point near their mean.
//!
//! Sums of squares and products in f32 lose the spread of a feature whose mean is large, such as a year. So the mean is
//! subtracted first.

use std::ops::Range;

use ops::{Factor, Matrix, Plus, add_scaled, dot, vectorized};
use tables::{Dense, Pick, Preparation, Refusal, Request, Sparse, Table};

use super::{distance, sample};
use crate::error::LearnError;

/// The point that is subtracted from all rows.
pub(crate) struct Origin {
    pub values: Vec<f32>,
    /// Whether rows are read as sparse ones.
    pub is_sparse: bool,
    /// Where `values` is not 0.
    keys: Vec<u32>,
}

impl Origin {
    pub fn new(values: Vec<f32>, is_sparse: bool) -> Self {
        let keys = (0..).zip(&values).filter(|(_, value)| **value != 0.0).map(|(key, _)| key);
        Self { keys: keys.collect(), values, is_sparse }
    }

    /// Leaves the rows of a table as they are.
    pub fn zero(table: &Table) -> Self {
        Self::new(vec![0.0; table.features()], table.is_sparse())
    }

    /// The mean of some rows. Sparse rows stay sparse: a feature that is mostly 0 is not moved, and its mean is below
    /// its standard deviation anyway.
    pub fn near_mean(table: &Table) -> Result<Self, LearnError> {
        let (picked, mut sums) = (sample(table, 256, 0), vec![(0, 0.0); table.features()]);
        let rows = table.sparse(&picked[..])?;
        for (&key, &value) in rows.keys.iter().zip(&rows.values) {
            let (count, sum) = &mut sums[key as usize];
            (*count, *sum) = (*count + 1, *sum + f64::from(value));
        }
        let mean = |(count, sum): (usize, f64)| match 2 * count > rows.rows || !table.is_sparse() {
            true => (sum / rows.rows as f64) as f32,
            false => 0.0,
        };
        Ok(Self::new(sums.into_iter().map(mean).collect(), table.is_sparse()))
    }

    /// The number of rows in a block that fits into the L2 cache.
    pub fn block_rows(&self) -> usize {
        if self.is_sparse { 192 } else { (160_000 / self.values.len() / 48).clamp(1, 4) * 48 }
    }

    /// About the number of values in a row of a table.
    pub fn row_size(&self, table: &Table) -> usize {
        match self.is_sparse {
            true => (table.nonzeros() / table.rows()) as usize + self.keys.len() + 1,
            false => self.values.len(),
        }
    }

    /// Reads rows of a table.
    pub fn read<'a>(&self, table: &Table, rows: impl Into<Pick<'a>>) -> Result<Block, LearnError> {
        Ok(match self.is_sparse {
            true => self.sparse(table.sparse(rows)?),
            false => self.dense(table.dense(rows)?),
        })
    }

    /// Reads the rows of a request.
    pub fn parse(&self, how: &Preparation, request: &Request<'_>) -> Result<Block, Refusal> {
        Ok(match self.is_sparse {
            true => self.sparse(how.sparse(request)?),
            false => self.dense(how.dense(request)?),
        })
    }

    fn dense(&self, mut rows: Dense) -> Block {
        vectorized!(for row in rows.values.chunks_exact_mut(rows.features) {
            add_scaled(row, -1.0, &self.values);
        });
        Block::Dense(rows)
    }

    fn sparse(&self, rows: Sparse) -> Block {
        if self.keys.is_empty() {
            return Block::Sparse(rows);
        }
        let (mut starts, mut moved) = (vec![0], (Vec::new(), Vec::new()));
        for (keys, values) in (0..rows.rows).map(|at| rows.row(at)) {
            let shifted = |key: u32, value: f32| (key, value - self.values[key as usize]);
            let mut own = keys.iter().copied().zip(values.iter().copied()).peekable();
            for &key in &self.keys {
                moved.extend(std::iter::from_fn(|| own.next_if(|entry| entry.0 < key)));
                let value = own.next_if(|entry| entry.0 == key).map_or(0.0, |entry| entry.1);
                moved.extend([shifted(key, value)]);
            }
            moved.extend(own);
            starts.push(moved.0.len());
        }
        Block::Sparse(Sparse { starts, keys: moved.0, values: moved.1, ..rows })
    }
}

/// A matrix with a row for each feature, by which blocks are multiplied.
pub(crate) struct Map<'a> {
    values: &'a [f32],
    width: usize,
    /// Only for dense blocks.
    packed: Option<Factor<'a>>,
}

impl<'a> Map<'a> {
    /// For the blocks of an origin.
    pub fn new(values: &'a [f32], width: usize, origin: &Origin) -> Self {
        let packed = (!origin.is_sparse).then(|| Factor::kept(Matrix::dense(values, width)));
        Self { values, width, packed }
    }

    /// The product of a block and this matrix, with `bias` added to every row.
    pub fn of(&self, block: &Block, bias: &[f32]) -> Vec<f32> {
        let (width, mut out) = (self.width, bias.repeat(block.rows()));
        match block {
            Block::Dense(rows) => self.packed.as_ref().expect("a map for dense rows").multiply(
                &Matrix::dense(&rows.values, rows.features),
                Plus::Output,
                &mut out.chunks_mut(width).collect::<Vec<_>>(),
            ),
            Block::Sparse(rows) => {
                vectorized!(for (at, out) in out.chunks_mut(width).enumerate() {
                    for (key, value) in entries(rows, at) {
                        add_scaled(out, value, &self.values[key * width..][..width]);
                    }
                })
            }
        }
        out
    }
}

#[inline(always)]
fn entries(rows: &Sparse, at: usize) -> impl Iterator<Item = (usize, f32)> {
    let (keys, values) = rows.row(at);
    keys.iter().zip(values).map(|(&key, &value)| (key as usize, value))
}

/// Some rows, at least one, minus the origin.
pub(crate) enum Block {
    Dense(Dense),
    Sparse(Sparse),
}

impl Block {
    #[inline(always)]
    pub fn rows(&self) -> usize {
        match self {
            Self::Dense(rows) => rows.rows,
            Self::Sparse(rows) => rows.rows,
        }
    }

    pub fn labels(&mut self) -> &mut [f32] {
        match self {
            Self::Dense(rows) => &mut rows.labels,
            Self::Sparse(rows) => &mut rows.labels,
        }
    }

    /// A copy of some rows, without labels.
    pub fn part(&self, range: Range<usize>) -> Self {
        let (rows, labels) = (range.len(), Vec::new());
        match self {
            Self::Dense(all) => {
                let values = all.values[range.start * all.features..][..rows * all.features].into();
                Self::Dense(Dense { rows, features: all.features, values, labels })
            }
            Self::Sparse(all) => {
                let own = all.starts[range.start]..all.starts[range.end];
                let starts = all.starts[range.start..=range.end].iter().map(|at| at - own.start);
                Self::Sparse(Sparse {
                    rows,
                    features: all.features,
                    starts: starts.collect(),
                    keys: all.keys[own.clone()].into(),
                    values: all.values[own].into(),
                    labels,
                })
            }
        }
    }

    /// Adds a row to a point.
    #[inline(always)]
    pub fn add_row(&self, at: usize, point: &mut [f32]) {
        match self {
            Self::Dense(rows) => add_scaled(point, 1.0, rows.row(at)),
            Self::Sparse(rows) => entries(rows, at).for_each(|(key, value)| point[key] += value),
        }
    }

    /// The squared length of a row.
    #[inline(always)]
    pub fn square(&self, at: usize) -> f32 {
        let values = match self {
            Self::Dense(rows) => rows.row(at),
            Self::Sparse(rows) => rows.row(at).1,
        };
        dot(values, values)
    }

    /// The squared distance of a row from a point, whose squared length is `square`.
    #[inline(always)]
    pub fn distance(&self, at: usize, point: &[f32], square: f64) -> f32 {
        match self {
            Self::Dense(rows) => distance(rows.row(at), point),
            Self::Sparse(rows) => {
                let (mut elsewhere, mut here) = (square, 0.0);
                for (key, value) in entries(rows, at) {
                    let (value, other) = (f64::from(value), f64::from(point[key]));
                    elsewhere -= other * other;
                    here += (value - other) * (value - other);
                }
                (here + elsewhere.max(0.0)) as f32
            }
        }
    }

    /// Adds `blockᵀ · right` to `out`, which has a row for each feature.
    pub fn add_product(&self, right: &[f32], out: &mut [f32]) {
        let width = right.len() / self.rows();
        match self {
            Self::Dense(rows) => Factor::new(Matrix::dense(right, width)).multiply(
                &Matrix::dense(&rows.values, rows.features).transposed(),
                Plus::Output,
                &mut out.chunks_mut(width).collect::<Vec<_>>(),
            ),
            Self::Sparse(rows) => vectorized!(for (at, right) in right.chunks(width).enumerate() {
                for (key, value) in entries(rows, at) {
                    add_scaled(&mut out[key * width..][..width], value, right);
                }
            }),
        }
    }

    /// Adds `blockᵀ · block` to the lower triangle of `out`. The rest of `out` is left with any values.
    pub fn add_scatter(&self, out: &mut [f32]) {
        const STRIP: usize = 64;
        match self {
            Self::Dense(Dense { rows, features, values, .. }) => {
                let right = Matrix::dense(values, *features);
                let left = right.clone().transposed();
                for first in (0..*features).step_by(STRIP) {
                    let columns = first..(first + STRIP).min(*features);
                    let below = out.chunks_mut(*features).skip(first);
                    Factor::new(right.part(0..*rows, columns.clone())).multiply(
                        &left.part(first..*features, 0..*rows),
                        Plus::Output,
                        &mut below.map(|row| &mut row[columns.clone()]).collect::<Vec<_>>(),
                    );
                }
            }
            Self::Sparse(rows) => {
                for at in 0..rows.rows {
                    for (count, (key, value)) in entries(rows, at).enumerate() {
                        let out = &mut out[key * rows.features..];
                        let earlier = entries(rows, at).take(count + 1);
                        earlier.for_each(|(key, other)| out[key] += value * other);
                    }
                }
            }
        }
    }
}
