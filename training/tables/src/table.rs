//! A table that was read, and its rows as dense or sparse features.

use std::ops::Range;

use api_job::data_report::ChannelReport;
use data::DataError;

use crate::collected::{Collected, TEXTS_MAX};
use crate::packed::{Row, Values};
use crate::preparation::Preparation;
use crate::store::{self, Store};

/// Most values of dense rows that are read at once.
const DENSE_VALUES_MAX: u64 = 1 << 28;
/// The feature of a category that training did not have.
pub(crate) const NO_FEATURE: u32 = u32::MAX;

/// Some rows of a table.
#[derive(Clone, Debug)]
pub enum Pick<'a> {
    /// Consecutive ones.
    Range(Range<u64>),
    /// Any, in this order.
    List(&'a [u64]),
}

impl From<Range<u64>> for Pick<'_> {
    fn from(range: Range<u64>) -> Self {
        Self::Range(range)
    }
}

impl<'a, List: AsRef<[u64]> + ?Sized> From<&'a List> for Pick<'a> {
    fn from(list: &'a List) -> Self {
        Self::List(list.as_ref())
    }
}

impl Pick<'_> {
    fn count(&self) -> usize {
        match self {
            Self::Range(range) => range.end.saturating_sub(range.start) as usize,
            Self::List(list) => list.len(),
        }
    }
}

/// Rows with all their features.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Dense {
    /// The number of rows.
    pub rows: usize,
    /// The number of values in each.
    pub features: usize,
    /// Row by row.
    pub values: Vec<f32>,
    /// For each row a number, the index of a class, or NaN without a label.
    pub labels: Vec<f32>,
}

impl Dense {
    /// The values of a row.
    #[inline(always)]
    pub fn row(&self, at: usize) -> &[f32] {
        &self.values[at * self.features..][..self.features]
    }
}

/// Rows with their features that are not 0.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sparse {
    /// The number of rows.
    pub rows: usize,
    /// The number of features, which all keys are below.
    pub features: usize,
    /// Where each row begins in `keys` and `values`, and where the last one ends.
    pub starts: Vec<usize>,
    /// They ascend within a row.
    pub keys: Vec<u32>,
    /// One for each key.
    pub values: Vec<f32>,
    /// As [`Dense::labels`].
    pub labels: Vec<f32>,
}

impl Sparse {
    /// The keys and values of a row.
    #[inline(always)]
    pub fn row(&self, at: usize) -> (&[u32], &[f32]) {
        let range = self.starts[at]..self.starts[at + 1];
        (&self.keys[range.clone()], &self.values[range])
    }
}

/// Packed rows, and what their codes stand for.
#[derive(Debug)]
pub(crate) struct Rows {
    pub(crate) store: Store,
    /// The feature of each code, for each column of categories.
    pub(crate) features: Vec<Vec<u32>>,
    /// The index of each class, by its code. Empty if labels are numbers.
    pub(crate) classes: Vec<u32>,
    has_gaps: bool,
}

impl Rows {
    /// Takes the rows that were found. A dictionary of training that is full belongs to a column that is left out.
    pub(crate) fn new(found: &mut Collected, preparation: &Preparation, classes: Vec<u32>) -> Self {
        let (mut known, mut first) = (preparation.categories.iter(), preparation.numbers);
        let has_all = found.dictionaries.len() == preparation.categories.len() + 1;
        let features = found.dictionaries[1..].iter().map(|dictionary| {
            let Some(known) = (has_all || !dictionary.is_full).then(|| known.next()).flatten()
            else {
                return Vec::new();
            };
            // Earlier releases have ignored the case of short texts, too.
            let earlier = |text: &str| {
                let is_earlier = preparation.layout.is_none() && known.texts().len() <= TEXTS_MAX;
                let all = known.texts().iter().enumerate().take_while(|_| is_earlier);
                let mut alike = all.filter(|(_, it)| it.to_lowercase() == text.to_lowercase());
                alike.next().filter(|_| alike.next().is_none()).map(|(at, _)| at)
            };
            let feature = |text: &str| {
                let at = known.find(text).or_else(|| (text.len() <= 8).then(|| earlier(text))?);
                at.map_or(NO_FEATURE, |at| (first + at) as u32)
            };
            let features = dictionary.texts().into_iter().map(feature).collect();
            first += known.texts().len();
            features
        });
        let (features, has_gaps) = (features.collect(), !found.gaps.is_empty());
        Self { store: std::mem::take(&mut found.store), features, classes, has_gaps }
    }

    #[inline(always)]
    fn each(&self, pick: Pick<'_>, mut each: impl FnMut(Row<'_>)) -> Result<(), String> {
        let (range, list) = match pick {
            Pick::Range(range) => (Some(range), &[][..]),
            Pick::List(list) => (None, list),
        };
        self.store.prefetch(list);
        let runs = list.chunk_by(|a, b| a + 1 == *b).map(|run| run[0]..run[0] + run.len() as u64);
        let mut buffer = Vec::new();
        for rows in range.into_iter().chain(runs) {
            let read = self.store.read(rows, &mut buffer, &mut each);
            read.map_err(|error| store::failed(&error))?;
        }
        Ok(())
    }

    #[inline(always)]
    fn label(&self, row: &Row<'_>) -> f32 {
        self.classes
            .get(row.label as usize)
            .map_or(f32::from_bits(row.label), |index| *index as f32)
    }

    /// The features of a row's categories, ascending.
    #[inline(always)]
    fn categories(&self, row: &Row<'_>) -> impl Iterator<Item = u32> {
        let codes = row.codes.iter().zip(&self.features);
        let features = codes.filter_map(|(code, all)| all.get(u32::from_le_bytes(*code) as usize));
        features.copied().filter(|feature| *feature != NO_FEATURE)
    }

    pub(crate) fn dense(
        &self,
        preparation: &Preparation,
        pick: Pick<'_>,
        into: &mut Dense,
    ) -> Result<(), String> {
        let (rows, features) = (pick.count(), preparation.features());
        if (rows as u64).saturating_mul(features as u64) > DENSE_VALUES_MAX {
            return Err(format!(
                "{rows} rows of {features} features are too many to hold at once: use fewer rows at a time, \
                 or fewer features"
            ));
        }
        (into.rows, into.features) = (rows, features);
        into.labels.clear();
        into.values.resize(rows * features, 0.0);
        let mut outputs = into.values.chunks_exact_mut(features);
        ops::vectorized!(self.each(
            pick,
            #[inline(always)]
            |row| {
                let output = outputs.next().expect("room for each row");
                match (row.keys, row.values) {
                    (None, Values::Bytes(values)) => {
                        for (feature, value) in output.iter_mut().zip(values) {
                            *feature = f32::from(*value);
                        }
                        output[values.len()..].fill(0.0);
                    }
                    (None, Values::Floats(values)) => {
                        let (filled, rest) = output.split_at_mut(values.len());
                        for (feature, value) in filled.iter_mut().zip(values) {
                            *feature = f32::from_le_bytes(*value);
                        }
                        rest.fill(0.0);
                    }
                    (Some(_), _) => {
                        output.fill(0.0);
                        row.numbers(|key, value| output[key] = value);
                    }
                }
                if self.has_gaps && matches!(row.values, Values::Floats(_)) {
                    let numbers = output[..preparation.numbers].iter_mut().enumerate();
                    numbers.for_each(|(key, value)| *value = filled(preparation, key, *value));
                }
                self.categories(&row).for_each(|feature| output[feature as usize] = 1.0);
                into.labels.push(self.label(&row));
            }
        ))
    }

    pub(crate) fn sparse(
        &self,
        preparation: &Preparation,
        pick: Pick<'_>,
        into: &mut Sparse,
    ) -> Result<(), String> {
        let rows = pick.count();
        (into.rows, into.features) = (rows, preparation.features());
        let Sparse { starts, keys, values, labels, .. } = into;
        starts.clear();
        keys.clear();
        values.clear();
        labels.clear();
        starts.reserve(rows + 1);
        labels.reserve(rows);
        keys.reserve(rows * (self.features.len() + 8));
        values.reserve(rows * (self.features.len() + 8));
        starts.push(0);
        self.each(pick, |row| {
            row.numbers(|key, value| {
                let value = filled(preparation, key, value);
                if value != 0.0 {
                    keys.push(key as u32);
                    values.push(value);
                }
            });
            keys.extend(self.categories(&row));
            values.resize(keys.len(), 1.0);
            starts.push(keys.len());
            labels.push(self.label(&row));
        })
    }
}

/// The value, or the mean of its column if the cell is empty.
#[inline(always)]
fn filled(preparation: &Preparation, key: usize, value: f32) -> f32 {
    if value.is_nan() { preparation.means.get(key).copied().unwrap_or(0.0) } else { value }
}

/// The rows of a channel: at least one, and all values are finite. Any thread may read them.
#[derive(Debug)]
pub struct Table {
    pub(crate) rows: Rows,
    pub(crate) preparation: Preparation,
    pub(crate) report: ChannelReport,
    pub(crate) digest: String,
    pub(crate) nonzeros: u64,
    pub(crate) has_labels: bool,
    pub(crate) class_rows: Vec<u64>,
}

impl Table {
    /// How its cells become features.
    pub fn preparation(&self) -> &Preparation {
        &self.preparation
    }

    /// The number of rows.
    pub fn rows(&self) -> u64 {
        self.rows.store.rows
    }

    /// The number of features.
    pub fn features(&self) -> usize {
        self.preparation.features()
    }

    /// About how many values of all rows are not 0: empty cells count.
    pub fn nonzeros(&self) -> u64 {
        self.nonzeros
    }

    /// Whether fewer than one in 16 values are not 0, whatever the format was.
    pub fn is_sparse(&self) -> bool {
        u128::from(self.nonzeros) * 16 < u128::from(self.rows()) * self.features() as u128
    }

    /// Whether rows have labels.
    pub fn has_labels(&self) -> bool {
        self.has_labels
    }

    /// The number of rows of each class.
    pub fn class_rows(&self) -> &[u64] {
        &self.class_rows
    }

    /// What was found.
    pub fn report(&self) -> ChannelReport {
        self.report.clone()
    }

    /// Stands for the features and labels of all rows, in their order.
    pub fn digest(&self) -> &str {
        &self.digest
    }

    /// Reads rows, given as a range or as a list.
    pub fn dense<'a>(&self, rows: impl Into<Pick<'a>>) -> Result<Dense, DataError> {
        let mut dense = Dense::default();
        self.dense_into(rows, &mut dense).map(|()| dense)
    }

    /// Reads rows, given as a range or as a list.
    pub fn sparse<'a>(&self, rows: impl Into<Pick<'a>>) -> Result<Sparse, DataError> {
        let mut sparse = Sparse::default();
        self.sparse_into(rows, &mut sparse).map(|()| sparse)
    }

    /// As [`Table::dense`], into buffers that were used before.
    pub fn dense_into<'a>(
        &self,
        rows: impl Into<Pick<'a>>,
        into: &mut Dense,
    ) -> Result<(), DataError> {
        self.rows.dense(&self.preparation, rows.into(), into).map_err(DataError::Mismatch)
    }

    /// As [`Table::sparse`], into buffers that were used before.
    pub fn sparse_into<'a>(
        &self,
        rows: impl Into<Pick<'a>>,
        into: &mut Sparse,
    ) -> Result<(), DataError> {
        self.rows.sparse(&self.preparation, rows.into(), into).map_err(DataError::Mismatch)
    }
}
