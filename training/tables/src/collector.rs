//! Merges parsed chunks in file order. Collects the rows, their digest, and the statistics needed
//! to fit preprocessing.
//!
//! A column's *slot* is its index among the numeric columns or among the categorical columns.

use std::collections::{BTreeMap, HashMap};

use data::{ChannelFindings, excerpt};
use serde::{Deserialize, Serialize, Serializer};
use table_reader::spelling::find_variants;

use crate::chunk::ParsedChunk;
use crate::columns::ColumnKind;
use crate::packed::{PackedRow, PackedValues};
use crate::plan::{ParsePlan, ReadPurpose};
use crate::progress::ProgressCounter;
use crate::store::{self, RowStore};

/// A column with more distinct strings is dropped, unless the job lists it as categorical.
pub(crate) const MAX_INFERRED_CATEGORIES: usize = 1000;
/// The limit on classes, and on the categories of a column that the job lists as categorical.
pub(crate) const MAX_CATEGORIES: usize = 1_000_000;
/// Wider tables store no column means, and fill empty cells with 0.
pub(crate) const MAX_MEAN_COLUMNS: usize = 10_000;
const MAX_REQUEST_ROWS: u64 = 10_000_000;
/// The code for all values that do not fit in a full dictionary.
pub(crate) const OVERFLOW_CODE: u32 = u32::MAX;

/// Returns the size limit of [`RowCollector::dictionaries`] number `index`.
pub(crate) fn dictionary_limit(is_inferred_category: &[bool], index: usize) -> usize {
    let is_inferred = index > 0 && is_inferred_category.get(index - 1) == Some(&true);
    if is_inferred { MAX_INFERRED_CATEGORIES } else { MAX_CATEGORIES }
}

/// A column's distinct strings, numbered in order of first appearance.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CategoryDictionary {
    #[serde(serialize_with = "serialize_sorted")]
    codes: HashMap<String, u32>,
    /// The number of rows with each code.
    pub(crate) row_counts: Vec<u64>,
    pub(crate) is_full: bool,
}

/// Two ranks may store the same summary at once, so its bytes must not depend on the hash order.
fn serialize_sorted<S: Serializer>(
    codes: &HashMap<String, u32>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    BTreeMap::from_iter(codes).serialize(serializer)
}

impl CategoryDictionary {
    fn intern(&mut self, text: &str, limit: usize) -> u32 {
        if let Some(code) = self.codes.get(text) {
            return *code;
        }
        if self.row_counts.len() == limit {
            self.is_full = true;
            return OVERFLOW_CODE;
        }

        self.codes.insert(text.to_owned(), self.row_counts.len() as u32);
        self.row_counts.push(0);
        self.row_counts.len() as u32 - 1
    }

    /// Adds the strings of later rows. Returns the new code for each of `other`'s codes.
    pub(crate) fn merge(&mut self, other: &Self, limit: usize) -> Vec<u32> {
        self.is_full |= other.is_full;
        let codes = other.values().into_iter().zip(&other.row_counts).map(|(text, rows)| {
            let code = self.intern(text, limit);
            if let Some(total) = self.row_counts.get_mut(code as usize) {
                *total += rows;
            }
            code
        });
        codes.collect()
    }

    /// Returns the values, omitting those that are rare spellings of another value. The reader may
    /// have missed such spellings, because it looks only at the first rows.
    pub(crate) fn canonical_values(
        &self,
        column: &str,
        findings: &mut ChannelFindings,
    ) -> Vec<&str> {
        let counts: Vec<_> =
            self.values().into_iter().zip(self.row_counts.iter().copied()).collect();
        let merges = if counts.len() <= MAX_INFERRED_CATEGORIES {
            find_variants(&counts)
        } else {
            Vec::new()
        };
        for (rare, canonical) in &merges {
            let [rare, canonical] = [rare, canonical].map(|index| excerpt(counts[*index].0));
            findings.note_file(
                &format!("other spellings in {column}"),
                &format!("`{rare}` is read as `{canonical}`"),
            );
        }

        let canonical =
            (0..counts.len()).filter(|index| merges.iter().all(|(rare, _)| rare != index));
        canonical.map(|index| counts[index].0).collect()
    }

    /// Returns the values, indexed by code.
    pub(crate) fn values(&self) -> Vec<&str> {
        let mut values = vec![""; self.row_counts.len()];
        self.codes.iter().for_each(|(text, code)| values[*code as usize] = text);
        values
    }
}

#[derive(Default)]
pub(crate) struct RowCollector {
    pub(crate) store: RowStore,
    pub(crate) hasher: blake3::Hasher,
    pub(crate) findings: ChannelFindings,
    /// The class dictionary, followed by one per categorical column.
    pub(crate) dictionaries: Vec<CategoryDictionary>,
    /// For each categorical slot, whether it is limited to [`MAX_INFERRED_CATEGORIES`].
    pub(crate) is_inferred_category: Vec<bool>,
    /// The location at which each class first occurs, for a limited number of classes.
    pub(crate) class_locations: Vec<String>,
    /// The number of empty cells per numeric slot. Like `sums`, this covers only usable rows.
    pub(crate) missing_counts: BTreeMap<usize, u64>,
    pub(crate) sums: Vec<f64>,
    /// The number of rows read, including unusable ones.
    pub(crate) rows_seen: u64,
    pub(crate) nonzeros: u64,
    pub(crate) labelled_rows: u64,
    /// Whether the file's layout was inferred from its first rows only. If so, any bad row triggers
    /// a full scan.
    pub(crate) is_layout_tentative: bool,
    pub(crate) declared_features: Option<usize>,
    pub(crate) required_features: usize,
    /// The file being read.
    pub(crate) file: String,
    /// What positions count in this file, such as "line".
    pub(crate) position_unit: &'static str,
    /// The position at which the next chunk starts.
    pub(crate) position: u64,
    /// Advances with each chunk of a streamed table.
    pub(crate) progress: Option<ProgressCounter>,
}

impl RowCollector {
    /// Starts a file whose first chunk is at `position`.
    pub(crate) fn start_file(&mut self, file: &str, position_unit: &'static str, position: u64) {
        self.file = file.into();
        self.position_unit = position_unit;
        self.position = position;
    }

    /// Finishes a file. `rows_before` is the value that `rows_seen` had at its start.
    pub(crate) fn finish_file(&mut self, rows_before: u64) {
        match self.rows_seen > rows_before {
            true => self.findings.count_used_file(),
            false => self.findings.record_skipped_file("holds no rows", &self.file),
        }
    }

    /// Appends a parsed chunk. Errors include the file name.
    pub(crate) fn add_chunk(
        &mut self,
        plan: &ParsePlan<'_>,
        mut chunk: ParsedChunk,
    ) -> Result<(), String> {
        if let Some(progress) = &self.progress {
            progress.advance();
        }

        let file = self.file.clone();
        let position_unit = self.position_unit;
        let chunk_start = self.position;
        let locate = |position: u64| format!("{file} {position_unit} {}", chunk_start + position);

        let is_strict = plan.purpose == ReadPurpose::Request || self.is_layout_tentative;
        let row_error = chunk.row_errors.first().filter(|_| is_strict);
        if let Some((position, reason)) = chunk.file_error.as_ref().or(row_error) {
            return Err(format!("{}: {reason}", locate(*position)));
        }
        if let (Some(expected), Some(actual)) = (self.declared_features, chunk.declared_features)
            && expected != actual
        {
            let location = locate(chunk.row_positions.first().copied().unwrap_or(0));
            return Err(format!(
                "{location}: has {actual} features, expected {expected} as in the previous rows"
            ));
        }

        for (position, reason) in &chunk.row_errors {
            self.findings.record_unusable_sample(reason, locate(*position));
        }
        for (note, position) in &chunk.notes {
            self.findings.note_file(note, &locate(*position));
        }

        self.store.codes_per_row = plan.count_columns(ColumnKind::Category);
        self.recode(plan, &mut chunk);
        self.accumulate_sums(plan, &chunk.bytes);
        self.hasher.update(&chunk.bytes);
        self.store
            .spool
            .append(&chunk.bytes)
            .map_err(|error| store::spool_error_message(&error))?;

        self.rows_seen += (chunk.row_positions.len() + chunk.row_errors.len()) as u64;
        self.nonzeros += chunk.nonzeros;
        self.labelled_rows += chunk.labelled_rows;
        self.declared_features = self.declared_features.or(chunk.declared_features);
        self.required_features = self.required_features.max(chunk.required_features);
        self.position += chunk.position_count;

        if plan.purpose == ReadPurpose::Request && self.rows_seen > MAX_REQUEST_ROWS {
            return Err(format!("the request has more than {MAX_REQUEST_ROWS} rows: send fewer"));
        }
        Ok(())
    }

    /// Counts the rows, and replaces chunk-local category codes with table-wide ones.
    fn recode(&mut self, plan: &ParsePlan<'_>, chunk: &mut ParsedChunk) {
        self.dictionaries.resize_with(chunk.dictionaries.len(), CategoryDictionary::default);
        let mut code_maps: Vec<_> =
            chunk.dictionaries.iter().map(|it| vec![None; it.entries.len()]).collect();
        let mut rest = &mut chunk.bytes[..];
        // Dictionary 0 belongs to the label, so skip it unless the label is a class.
        let first_column = usize::from(!plan.has_classes());

        for position in &chunk.row_positions {
            let mut remaining = &*rest;
            PackedRow::read_next(&mut remaining, self.store.codes_per_row);
            let size = rest.len() - remaining.len();
            self.store.register_row(size);
            let row = rest.split_off_mut(..size).expect("a whole row");

            // Skip the row's header word. The label and the category codes follow it.
            let words = &mut row.as_chunks_mut::<4>().0[1..];
            for column in first_column..chunk.dictionaries.len() {
                let local_code = u32::from_le_bytes(words[column]) as usize;
                let dictionary = &mut self.dictionaries[column];
                let code = *code_maps[column][local_code].get_or_insert_with(|| {
                    let limit = dictionary_limit(&self.is_inferred_category, column);
                    dictionary.intern(&chunk.dictionaries[column].entries[local_code].text, limit)
                });
                dictionary
                    .row_counts
                    .get_mut(code as usize)
                    .into_iter()
                    .for_each(|rows| *rows += 1);
                if column == 0
                    && code as usize == self.class_locations.len()
                    && (code as usize) < MAX_INFERRED_CATEGORIES
                {
                    let location = format!(
                        "{} {} {}",
                        self.file,
                        self.position_unit,
                        self.position + position
                    );
                    self.class_locations.push(location);
                }
                words[column] = code.to_le_bytes();
            }
        }
    }

    /// Sums the columns row by row, so that the means do not depend on chunk boundaries.
    fn accumulate_sums(&mut self, plan: &ParsePlan<'_>, mut bytes: &[u8]) {
        if plan.is_training() {
            self.sums.resize(MAX_MEAN_COLUMNS, 0.0);
        }

        let sums = &mut self.sums[..];
        let missing_counts = &mut self.missing_counts;
        ops::vectorized!(while !bytes.is_empty() {
            let row = PackedRow::read_next(&mut bytes, self.store.codes_per_row);
            match (row.keys, row.values) {
                (None, PackedValues::Bytes(values)) => {
                    for (sum, value) in sums.iter_mut().zip(values) {
                        *sum += f64::from(*value);
                    }
                }
                _ => row.for_each_value(|key, value| match sums.get_mut(key) {
                    _ if value.is_nan() => *missing_counts.entry(key).or_default() += 1,
                    Some(sum) => *sum += f64::from(value),
                    None => {}
                }),
            }
        });
    }
}
