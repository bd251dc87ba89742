//! Blocks of dense or sparse rows, centred on an *origin* near their mean.
//!
//! In f32, sums of squares and products lose the variance of a feature with a large mean, such as a
//! year. Subtracting the origin first avoids that.

use std::ops::Range;

use ops::{Addend, Matrix, RightOperand, add_scaled, dot, vectorized};
use tables::{
    DenseRows, InferenceError, InferenceRequest, Preprocessor, RowSelection, SparseRows, Table,
};

use super::{sample_rows, squared_distance};
use crate::error::LearnError;

/// The point that is subtracted from all rows.
pub(crate) struct Origin {
    pub values: Vec<f32>,
    /// Whether rows are read in sparse form.
    pub is_sparse: bool,
    /// The indices at which `values` is nonzero.
    nonzero_keys: Vec<u32>,
}

impl Origin {
    pub fn new(values: Vec<f32>, is_sparse: bool) -> Self {
        let keys = (0..).zip(&values).filter(|(_, value)| **value != 0.0).map(|(key, _)| key);
        Self { nonzero_keys: keys.collect(), values, is_sparse }
    }

    /// Creates an origin that leaves rows unchanged.
    pub fn zero(table: &Table) -> Self {
        Self::new(vec![0.0; table.features()], table.is_sparse())
    }

    /// Estimates the mean from a sample. To preserve sparsity, features that are mostly 0 are not
    /// shifted. This costs little precision, because such a feature's mean is below its standard
    /// deviation.
    pub fn near_mean(table: &Table) -> Result<Self, LearnError> {
        let sampled_rows = sample_rows(table, 256, 0);
        table.replicate(&sampled_rows)?;

        let mut sums = vec![(0, 0.0); table.features()];
        let rows = table.read_sparse(&sampled_rows[..])?;
        for (&key, &value) in rows.keys.iter().zip(&rows.values) {
            let (count, sum) = &mut sums[key as usize];
            *count += 1;
            *sum += f64::from(value);
        }

        let mean = |(count, sum): (usize, f64)| match 2 * count > rows.rows || !table.is_sparse() {
            true => (sum / rows.rows as f64) as f32,
            false => 0.0,
        };
        Ok(Self::new(sums.into_iter().map(mean).collect(), table.is_sparse()))
    }

    /// Returns how many rows make a block that fits in the L2 cache.
    pub fn block_rows(&self) -> usize {
        if self.is_sparse { 192 } else { (160_000 / self.values.len() / 48).clamp(1, 4) * 48 }
    }

    /// Estimates the number of stored values in a centred row.
    pub fn row_size(&self, table: &Table) -> usize {
        match self.is_sparse {
            true => (table.nonzeros() / table.rows()) as usize + self.nonzero_keys.len() + 1,
            false => self.values.len(),
        }
    }

    /// Reads and centres rows of a table.
    pub fn read<'a>(
        &self,
        table: &Table,
        rows: impl Into<RowSelection<'a>>,
    ) -> Result<RowBlock, LearnError> {
        Ok(match self.is_sparse {
            true => self.centre_sparse(table.read_sparse(rows)?),
            false => self.centre_dense(table.read_dense(rows)?),
        })
    }

    /// Parses and centres the rows of a request.
    pub fn parse_request(
        &self,
        preparation: &Preprocessor,
        request: &InferenceRequest<'_>,
    ) -> Result<RowBlock, InferenceError> {
        Ok(match self.is_sparse {
            true => self.centre_sparse(preparation.parse_sparse(request)?),
            false => self.centre_dense(preparation.parse_dense(request)?),
        })
    }

    fn centre_dense(&self, mut rows: DenseRows) -> RowBlock {
        vectorized!(for row in rows.values.chunks_exact_mut(rows.features) {
            add_scaled(row, -1.0, &self.values);
        });
        RowBlock::Dense(rows)
    }

    fn centre_sparse(&self, rows: SparseRows) -> RowBlock {
        if self.nonzero_keys.is_empty() {
            return RowBlock::Sparse(rows);
        }

        let mut row_offsets = vec![0];
        let mut centred_entries = (Vec::new(), Vec::new());
        for (keys, values) in (0..rows.rows).map(|row_index| rows.row(row_index)) {
            let centre_entry = |key: u32, value: f32| (key, value - self.values[key as usize]);
            let mut row_entries = keys.iter().copied().zip(values.iter().copied()).peekable();
            for &key in &self.nonzero_keys {
                centred_entries
                    .extend(std::iter::from_fn(|| row_entries.next_if(|entry| entry.0 < key)));
                let value =
                    row_entries.next_if(|entry| entry.0 == key).map_or(0.0, |entry| entry.1);
                centred_entries.extend([centre_entry(key, value)]);
            }
            centred_entries.extend(row_entries);
            row_offsets.push(centred_entries.0.len());
        }

        RowBlock::Sparse(SparseRows {
            row_offsets,
            keys: centred_entries.0,
            values: centred_entries.1,
            ..rows
        })
    }
}

/// A matrix with one row per feature, by which row blocks are multiplied.
pub(crate) struct LinearMap<'a> {
    values: &'a [f32],
    width: usize,
    /// The matrix packed for dense products. `None` for sparse blocks.
    packed: Option<RightOperand<'a>>,
}

impl<'a> LinearMap<'a> {
    /// Prepares the matrix for the kind of block (dense or sparse) that `origin` produces.
    pub fn new(values: &'a [f32], width: usize, origin: &Origin) -> Self {
        let packed =
            (!origin.is_sparse).then(|| RightOperand::prepacked(Matrix::dense(values, width)));
        Self { values, width, packed }
    }

    /// Returns `block * self`, with `bias` added to every row.
    pub fn apply(&self, block: &RowBlock, bias: &[f32]) -> Vec<f32> {
        let width = self.width;
        let mut out = bias.repeat(block.rows());
        match block {
            RowBlock::Dense(rows) => self.packed.as_ref().expect("a map for dense rows").multiply(
                &Matrix::dense(&rows.values, rows.features),
                Addend::ExistingOutput,
                &mut out.chunks_mut(width).collect::<Vec<_>>(),
            ),
            RowBlock::Sparse(rows) => {
                vectorized!(for (row_index, out) in out.chunks_mut(width).enumerate() {
                    for (key, value) in sparse_entries(rows, row_index) {
                        add_scaled(out, value, &self.values[key * width..][..width]);
                    }
                })
            }
        }
        out
    }
}

#[inline(always)]
fn sparse_entries(rows: &SparseRows, row_index: usize) -> impl Iterator<Item = (usize, f32)> {
    let (keys, values) = rows.row(row_index);
    keys.iter().zip(values).map(|(&key, &value)| (key as usize, value))
}

/// One or more rows with the origin subtracted.
pub(crate) enum RowBlock {
    Dense(DenseRows),
    Sparse(SparseRows),
}

impl RowBlock {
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

    /// Copies the rows in `range`, without labels.
    pub fn slice_rows(&self, range: Range<usize>) -> Self {
        let rows = range.len();
        let labels = Vec::new();
        match self {
            Self::Dense(source) => {
                let values =
                    source.values[range.start * source.features..][..rows * source.features].into();
                Self::Dense(DenseRows { rows, features: source.features, values, labels })
            }
            Self::Sparse(source) => {
                let entry_range = source.row_offsets[range.start]..source.row_offsets[range.end];
                let row_offsets = source.row_offsets[range.start..=range.end]
                    .iter()
                    .map(|start| start - entry_range.start);
                Self::Sparse(SparseRows {
                    rows,
                    features: source.features,
                    row_offsets: row_offsets.collect(),
                    keys: source.keys[entry_range.clone()].into(),
                    values: source.values[entry_range].into(),
                    labels,
                })
            }
        }
    }

    /// Adds a row to a point.
    #[inline(always)]
    pub fn add_row(&self, row_index: usize, point: &mut [f32]) {
        match self {
            Self::Dense(rows) => add_scaled(point, 1.0, rows.row(row_index)),
            Self::Sparse(rows) => {
                sparse_entries(rows, row_index).for_each(|(key, value)| point[key] += value)
            }
        }
    }

    /// Returns a row's squared norm.
    #[inline(always)]
    pub fn squared_norm(&self, row_index: usize) -> f32 {
        let values = match self {
            Self::Dense(rows) => rows.row(row_index),
            Self::Sparse(rows) => rows.row(row_index).1,
        };
        dot(values, values)
    }

    /// Returns a row's squared distance from `point`, whose own squared norm is `squared_norm`.
    #[inline(always)]
    pub fn squared_distance_to(&self, row_index: usize, point: &[f32], squared_norm: f64) -> f32 {
        match self {
            Self::Dense(rows) => squared_distance(rows.row(row_index), point),
            Self::Sparse(rows) => {
                // Start as if the row were all zeros, then correct the terms of its nonzero
                // entries.
                let mut zero_entry_sum = squared_norm;
                let mut nonzero_entry_sum = 0.0;
                for (key, value) in sparse_entries(rows, row_index) {
                    let value = f64::from(value);
                    let other = f64::from(point[key]);
                    zero_entry_sum -= other * other;
                    nonzero_entry_sum += (value - other) * (value - other);
                }
                (nonzero_entry_sum + zero_entry_sum.max(0.0)) as f32
            }
        }
    }

    /// Adds `blockᵀ · right` to `out`, which has a row for each feature.
    pub fn add_transposed_product(&self, right: &[f32], out: &mut [f32]) {
        let width = right.len() / self.rows();
        match self {
            Self::Dense(rows) => RightOperand::new(Matrix::dense(right, width)).multiply(
                &Matrix::dense(&rows.values, rows.features).transposed(),
                Addend::ExistingOutput,
                &mut out.chunks_mut(width).collect::<Vec<_>>(),
            ),
            Self::Sparse(rows) => {
                vectorized!(for (row_index, right) in right.chunks(width).enumerate() {
                    for (key, value) in sparse_entries(rows, row_index) {
                        add_scaled(&mut out[key * width..][..width], value, right);
                    }
                })
            }
        }
    }

    /// Adds `blockᵀ · block` to the lower triangle of `out`. The upper triangle is left
    /// unspecified.
    pub fn add_scatter_matrix(&self, out: &mut [f32]) {
        const STRIP_WIDTH: usize = 64;
        match self {
            Self::Dense(DenseRows { rows, features, values, .. }) => {
                let right = Matrix::dense(values, *features);
                let left = right.clone().transposed();
                for first in (0..*features).step_by(STRIP_WIDTH) {
                    let columns = first..(first + STRIP_WIDTH).min(*features);
                    let lower_rows = out.chunks_mut(*features).skip(first);
                    RightOperand::new(right.submatrix(0..*rows, columns.clone())).multiply(
                        &left.submatrix(first..*features, 0..*rows),
                        Addend::ExistingOutput,
                        &mut lower_rows.map(|row| &mut row[columns.clone()]).collect::<Vec<_>>(),
                    );
                }
            }
            Self::Sparse(rows) => {
                for row_index in 0..rows.rows {
                    for (count, (key, value)) in sparse_entries(rows, row_index).enumerate() {
                        let out = &mut out[key * rows.features..];
                        let earlier_entries = sparse_entries(rows, row_index).take(count + 1);
                        earlier_entries.for_each(|(key, other)| out[key] += value * other);
                    }
                }
            }
        }
    }
}
