//! A loaded table, whose rows can be read as dense or sparse features.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use api_job::data_report::ChannelReport;
use data::DataError;

use crate::collector::{MAX_INFERRED_CATEGORIES, RowCollector};
use crate::packed::{PackedRow, PackedValues};
use crate::partitions::PartitionedRows;
use crate::preprocessor::Preprocessor;
use crate::store::{self, RowStore};

/// The maximum number of values in one dense read.
const MAX_DENSE_VALUES: u64 = 1 << 28;
/// The feature index for a category not seen in training.
pub(crate) const NO_FEATURE: u32 = u32::MAX;

/// The rows to read from a table.
#[derive(Clone, Debug)]
pub enum RowSelection<'a> {
    /// Consecutive rows.
    Range(Range<u64>),
    /// Arbitrary rows, in this order.
    List(&'a [u64]),
}

impl From<Range<u64>> for RowSelection<'_> {
    fn from(range: Range<u64>) -> Self {
        Self::Range(range)
    }
}

impl<'a, List: AsRef<[u64]> + ?Sized> From<&'a List> for RowSelection<'a> {
    fn from(list: &'a List) -> Self {
        Self::List(list.as_ref())
    }
}

impl RowSelection<'_> {
    fn count(&self) -> usize {
        match self {
            Self::Range(range) => range.end.saturating_sub(range.start) as usize,
            Self::List(list) => list.len(),
        }
    }
}

/// A batch of rows as a dense matrix.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DenseRows {
    /// The number of rows.
    pub rows: usize,
    /// The number of values per row.
    pub features: usize,
    /// The values, in row-major order.
    pub values: Vec<f32>,
    /// Each row's target value or class index, or NaN if it has no label.
    pub labels: Vec<f32>,
}

impl DenseRows {
    /// Returns the values of a row.
    #[inline(always)]
    pub fn row(&self, index: usize) -> &[f32] {
        &self.values[index * self.features..][..self.features]
    }
}

/// A batch of rows in compressed sparse row (CSR) form.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SparseRows {
    /// The number of rows.
    pub rows: usize,
    /// The number of features. Every key is less than this.
    pub features: usize,
    /// Where each row begins in `keys` and `values`, and where the last one ends.
    pub row_offsets: Vec<usize>,
    /// Feature indices, ascending within each row.
    pub keys: Vec<u32>,
    /// The value for each key.
    pub values: Vec<f32>,
    /// See [`DenseRows::labels`].
    pub labels: Vec<f32>,
}

impl SparseRows {
    /// Returns the keys and values of a row.
    #[inline(always)]
    pub fn row(&self, index: usize) -> (&[u32], &[f32]) {
        let range = self.row_offsets[index]..self.row_offsets[index + 1];
        (&self.keys[range.clone()], &self.values[range])
    }
}

/// Packed rows, with the tables that decode their category and class codes.
#[derive(Debug)]
pub(crate) struct EncodedRows {
    pub(crate) store: RowStore,
    /// The rows of a streamed table. `store` then only counts them.
    pub(crate) partitions: Option<Arc<PartitionedRows>>,
    /// Maps codes to feature indices, for each categorical column.
    pub(crate) code_features: Vec<Vec<u32>>,
    /// The index of each class, by its code. Empty if labels are numbers.
    pub(crate) classes: Vec<u32>,
    has_missing_values: bool,
}

impl EncodedRows {
    /// Takes the rows out of the collector. In training data, a column whose dictionary has
    /// `is_full` set was dropped by the preprocessor, and gets no features.
    pub(crate) fn new(
        collector: &mut RowCollector,
        preprocessor: &Preprocessor,
        classes: Vec<u32>,
    ) -> Self {
        let mut vocabularies = preprocessor.categories.iter();
        let mut first_feature = preprocessor.numbers;
        let uses_all_columns = collector.dictionaries.len() == preprocessor.categories.len() + 1;
        let features = collector.dictionaries[1..].iter().map(|dictionary| {
            let Some(vocabulary) =
                (uses_all_columns || !dictionary.is_full).then(|| vocabularies.next()).flatten()
            else {
                return Vec::new();
            };

            // Legacy models, which have no stored layout, ignore case even for short categories.
            // `vocabulary.find` does not, so this lookup is the fallback.
            let legacy_lookup = |text: &str| {
                let is_legacy_model = preprocessor.layout.is_none()
                    && vocabulary.values().len() <= MAX_INFERRED_CATEGORIES;
                let candidates =
                    vocabulary.values().iter().enumerate().take_while(|_| is_legacy_model);
                let mut matching =
                    candidates.filter(|(_, it)| it.to_lowercase() == text.to_lowercase());
                matching.next().filter(|_| matching.next().is_none()).map(|(index, _)| index)
            };

            let feature = |text: &str| {
                let index = vocabulary
                    .find(text)
                    .or_else(|| (text.len() <= 8).then(|| legacy_lookup(text))?);
                index.map_or(NO_FEATURE, |index| (first_feature + index) as u32)
            };
            let features = dictionary.values().into_iter().map(feature).collect();
            first_feature += vocabulary.values().len();
            features
        });

        let features = features.collect();
        let has_missing_values = !collector.missing_counts.is_empty();
        Self {
            store: std::mem::take(&mut collector.store),
            partitions: None,
            code_features: features,
            classes,
            has_missing_values,
        }
    }

    #[inline(always)]
    fn for_each_row(
        &self,
        selection: RowSelection<'_>,
        mut visit_row: impl FnMut(PackedRow<'_>),
    ) -> Result<(), String> {
        let (range, list) = match selection {
            RowSelection::Range(range) => (Some(range), &[][..]),
            RowSelection::List(list) => (None, list),
        };
        self.store.prefetch(list);

        let runs = list.chunk_by(|a, b| a + 1 == *b).map(|run| run[0]..run[0] + run.len() as u64);
        let mut buffer = Vec::new();
        let mut codes = Vec::new();
        let visit_row = &mut visit_row;
        for rows in range.into_iter().chain(runs) {
            if let Some(partitions) = &self.partitions {
                partitions.read(rows, &mut buffer, &mut codes, &mut *visit_row)?;
                continue;
            }

            // Passing the `&mut` itself would add a call that is not always inlined.
            let result = self.store.read(
                rows,
                &mut buffer,
                #[inline(always)]
                |row| (*visit_row)(row),
            );
            result.map_err(|error| store::spool_error_message(&error))?;
        }
        Ok(())
    }

    #[inline(always)]
    fn label(&self, row: &PackedRow<'_>) -> f32 {
        self.classes
            .get(row.label as usize)
            .map_or(f32::from_bits(row.label), |index| *index as f32)
    }

    /// Returns the one-hot feature indices of a row's categories, ascending.
    #[inline(always)]
    fn category_features(&self, row: &PackedRow<'_>) -> impl Iterator<Item = u32> {
        let codes = row.codes.iter().zip(&self.code_features);
        let features = codes
            .filter_map(|(code, feature_map)| feature_map.get(u32::from_le_bytes(*code) as usize));
        features.copied().filter(|feature| *feature != NO_FEATURE)
    }

    pub(crate) fn read_dense(
        &self,
        preprocessor: &Preprocessor,
        selection: RowSelection<'_>,
        batch: &mut DenseRows,
    ) -> Result<(), String> {
        let rows = selection.count();
        let features = preprocessor.features();
        if (rows as u64).saturating_mul(features as u64) > MAX_DENSE_VALUES {
            return Err(format!(
                "{rows} rows of {features} features are too many to hold in memory: use fewer \
                 rows at a time, or fewer features"
            ));
        }

        batch.rows = rows;
        batch.features = features;
        batch.labels.clear();
        batch.values.resize(rows * features, 0.0);
        let mut outputs = batch.values.chunks_exact_mut(features);
        ops::vectorized!(self.for_each_row(
            selection,
            #[inline(always)]
            |row| {
                let output = outputs.next().expect("room for each row");
                match (row.keys, row.values) {
                    (None, PackedValues::Bytes(values)) => {
                        for (feature, value) in output.iter_mut().zip(values) {
                            *feature = f32::from(*value);
                        }
                        output[values.len()..].fill(0.0);
                    }
                    (None, PackedValues::Floats(values)) => {
                        let (stored_part, rest) = output.split_at_mut(values.len());
                        for (feature, value) in stored_part.iter_mut().zip(values) {
                            *feature = f32::from_le_bytes(*value);
                        }
                        rest.fill(0.0);
                    }
                    (Some(_), _) => {
                        output.fill(0.0);
                        row.for_each_value(|key, value| output[key] = value);
                    }
                }
                if self.has_missing_values && matches!(row.values, PackedValues::Floats(_)) {
                    let numbers = output[..preprocessor.numbers].iter_mut().enumerate();
                    numbers.for_each(|(key, value)| *value = impute(preprocessor, key, *value));
                }
                self.category_features(&row).for_each(|feature| output[feature as usize] = 1.0);
                batch.labels.push(self.label(&row));
            }
        ))
    }

    pub(crate) fn read_sparse(
        &self,
        preprocessor: &Preprocessor,
        selection: RowSelection<'_>,
        batch: &mut SparseRows,
    ) -> Result<(), String> {
        let rows = selection.count();
        batch.rows = rows;
        batch.features = preprocessor.features();
        let SparseRows { row_offsets, keys, values, labels, .. } = batch;
        row_offsets.clear();
        keys.clear();
        values.clear();
        labels.clear();

        row_offsets.reserve(rows + 1);
        labels.reserve(rows);
        keys.reserve(rows * (self.code_features.len() + 8));
        values.reserve(rows * (self.code_features.len() + 8));

        row_offsets.push(0);
        self.for_each_row(selection, |row| {
            row.for_each_value(|key, value| {
                let value = impute(preprocessor, key, value);
                if value != 0.0 {
                    keys.push(key as u32);
                    values.push(value);
                }
            });
            keys.extend(self.category_features(&row));
            values.resize(keys.len(), 1.0);
            row_offsets.push(keys.len());
            labels.push(self.label(&row));
        })
    }
}

/// Returns the value, or the column mean if the cell is empty.
#[inline(always)]
fn impute(preprocessor: &Preprocessor, key: usize, value: f32) -> f32 {
    if value.is_nan() { preprocessor.means.get(key).copied().unwrap_or(0.0) } else { value }
}

/// The rows of a channel. A table is never empty, holds only finite values, and can be read from
/// any thread.
///
/// A streamed table has one *partition* of consecutive rows per lane. A process can read only the
/// partitions that it has [loaded](Table::load_partitions), and [replicated](Table::replicate) rows.
#[derive(Debug)]
pub struct Table {
    pub(crate) rows: EncodedRows,
    pub(crate) preprocessor: Preprocessor,
    pub(crate) report: ChannelReport,
    pub(crate) digest: String,
    pub(crate) nonzeros: u64,
    pub(crate) has_labels: bool,
    pub(crate) class_rows: Vec<u64>,
    pub(crate) partition_rows: Vec<u64>,
}

impl Table {
    /// Returns the mapping from cells to features.
    pub fn preprocessor(&self) -> &Preprocessor {
        &self.preprocessor
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> u64 {
        self.rows.store.rows
    }

    /// Returns whether the rows are divided among the ranks.
    pub fn is_streamed(&self) -> bool {
        self.rows.partitions.is_some()
    }

    /// Returns the number of rows in each partition. A table that is not streamed has just one.
    pub fn partition_rows(&self) -> &[u64] {
        &self.partition_rows
    }

    /// Fetches and parses those partitions of `lanes` that this process does not have yet.
    /// Returns `false` if one takes longer than `timeout`. It then keeps loading in the background,
    /// and the caller must call again.
    pub fn load_partitions(&self, lanes: Range<u32>, timeout: Duration) -> Result<bool, DataError> {
        let Some(partitions) = &self.rows.partitions else { return Ok(true) };
        partitions.load_in_background(lanes, timeout)
    }

    /// Returns a number that grows while partitions are being fetched or parsed.
    pub fn load_progress(&self) -> u64 {
        self.rows.partitions.as_ref().map_or(0, |partitions| partitions.reader.progress.get())
    }

    /// Makes `rows` readable on every rank. All ranks must make the same calls, before training.
    pub fn replicate(&self, rows: &[u64]) -> Result<(), DataError> {
        self.rows.partitions.as_ref().map_or(Ok(()), |partitions| partitions.replicate(rows))
    }

    /// Returns the number of features.
    pub fn features(&self) -> usize {
        self.preprocessor.features()
    }

    /// Returns the approximate number of nonzero values. Empty cells count as nonzero.
    pub fn nonzeros(&self) -> u64 {
        self.nonzeros
    }

    /// Returns whether fewer than one in 16 values is nonzero, regardless of the input format.
    pub fn is_sparse(&self) -> bool {
        u128::from(self.nonzeros) * 16 < u128::from(self.rows()) * self.features() as u128
    }

    /// Returns whether the rows have labels.
    pub fn has_labels(&self) -> bool {
        self.has_labels
    }

    /// Returns the number of rows in each class.
    pub fn class_rows(&self) -> &[u64] {
        &self.class_rows
    }

    /// Returns the report on how the data was read.
    pub fn report(&self) -> ChannelReport {
        self.report.clone()
    }

    /// Returns the report, for an algorithm to add its own findings.
    pub fn report_mut(&mut self) -> &mut ChannelReport {
        &mut self.report
    }

    /// Returns a hash of the features and labels of all rows, in order.
    pub fn digest(&self) -> &str {
        &self.digest
    }

    /// Reads a range or list of rows in dense form.
    pub fn read_dense<'a>(
        &self,
        rows: impl Into<RowSelection<'a>>,
    ) -> Result<DenseRows, DataError> {
        let mut dense = DenseRows::default();
        self.read_dense_into(rows, &mut dense).map(|()| dense)
    }

    /// Reads a range or list of rows in sparse form.
    pub fn read_sparse<'a>(
        &self,
        rows: impl Into<RowSelection<'a>>,
    ) -> Result<SparseRows, DataError> {
        let mut sparse = SparseRows::default();
        self.read_sparse_into(rows, &mut sparse).map(|()| sparse)
    }

    /// Reads rows like [`Table::read_dense`], reusing the buffers of `batch`.
    pub fn read_dense_into<'a>(
        &self,
        rows: impl Into<RowSelection<'a>>,
        batch: &mut DenseRows,
    ) -> Result<(), DataError> {
        self.rows.read_dense(&self.preprocessor, rows.into(), batch).map_err(DataError::Mismatch)
    }

    /// Reads rows like [`Table::read_sparse`], reusing the buffers of `batch`.
    pub fn read_sparse_into<'a>(
        &self,
        rows: impl Into<RowSelection<'a>>,
        batch: &mut SparseRows,
    ) -> Result<(), DataError> {
        self.rows.read_sparse(&self.preprocessor, rows.into(), batch).map_err(DataError::Mismatch)
    }
}
