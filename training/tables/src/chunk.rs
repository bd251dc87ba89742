//! Builds the packed rows of one chunk, the part of a file that a single thread parses. Every
//! format's reader feeds its cells and vectors to this builder.
//!
//! A column's *slot* is its index among the numeric columns or among the categorical columns.

use std::collections::HashMap;

use data::{canonical_label, excerpt};

use crate::cell::{NOT_FINITE_MESSAGE, NumericCell};
use crate::columns::{CellRole, ColumnKind};
use crate::options::MAX_FEATURES;
use crate::packed::pack_row;
use crate::plan::{ParsePlan, ReadPurpose};

/// Categories and labels are truncated to this many characters.
const MAX_CATEGORY_CHARS: usize = 256;

/// A distinct value of a categorical or class column.
pub(crate) struct CategoryEntry {
    /// The normalized value; empty if it is missing.
    pub(crate) text: String,
    raw: Box<[u8]>,
}

/// The distinct values of one column, with codes local to the chunk.
#[derive(Default)]
pub(crate) struct ChunkDictionary {
    codes: HashMap<Box<[u8]>, u32>,
    /// Codes indexed by a cheap hash, which saves the hash map lookup for most cells.
    code_cache: Vec<u32>,
    pub(crate) entries: Vec<CategoryEntry>,
}

impl ChunkDictionary {
    /// Returns the code of a cell seen earlier in the chunk.
    #[inline]
    fn find(&mut self, raw: &[u8]) -> Option<u32> {
        let sampled_bytes = [raw.first(), raw.get(raw.len() / 2), raw.last()];
        let hash = sampled_bytes
            .into_iter()
            .flatten()
            .fold(raw.len(), |hash, byte| hash * 31 + usize::from(*byte));

        self.code_cache.resize(256, 0);
        let cached_code = &mut self.code_cache[hash % 256];
        if self.entries.get(*cached_code as usize).is_none_or(|it| *it.raw != *raw) {
            *cached_code = *self.codes.get(raw)?;
        }
        Some(*cached_code)
    }

    /// Assigns a code to the new cell `raw`, whose value is `text`.
    fn insert(&mut self, raw: &[u8], text: &str) -> u32 {
        let words = text.split_whitespace().flat_map(|word| [' '].into_iter().chain(word.chars()));
        let text = words.skip(1).take(MAX_CATEGORY_CHARS).collect();
        let code = self.entries.len() as u32;
        self.entries.push(CategoryEntry { text, raw: raw.into() });
        self.codes.insert(raw.into(), code);
        code
    }
}

/// The result of parsing a chunk. Positions are 0-based line or record numbers within the chunk.
#[derive(Default)]
pub(crate) struct ParsedChunk {
    /// Packed rows, whose codes refer to `dictionaries`.
    pub(crate) bytes: Vec<u8>,
    pub(crate) row_positions: Vec<u64>,
    /// The number of lines or records, including those without a row.
    pub(crate) position_count: u64,
    /// The class dictionary, followed by one per categorical column.
    pub(crate) dictionaries: Vec<ChunkDictionary>,
    pub(crate) nonzeros: u64,
    pub(crate) labelled_rows: u64,
    /// The feature count that the vectors declare, if any.
    pub(crate) declared_features: Option<usize>,
    /// The largest key (feature index) in any sparse vector, plus one.
    pub(crate) required_features: usize,
    /// Notes on how rows were handled, with their positions.
    pub(crate) notes: Vec<(&'static str, u64)>,
    /// Rows that cannot be used.
    pub(crate) row_errors: Vec<(u64, String)>,
    /// An error that makes the whole file unusable.
    pub(crate) file_error: Option<(u64, String)>,
}

/// A chunk that is being parsed.
pub(crate) struct ChunkBuilder<'a> {
    pub(crate) plan: &'a ParsePlan<'a>,
    pub(crate) parsed: ParsedChunk,
    /// A reusable buffer for a normalized cell.
    pub(crate) scratch: String,
    /// The numbers of the current row: by slot, or one for each key.
    pub(crate) values: Vec<f32>,
    pub(crate) keys: Vec<u32>,
    codes: Vec<u32>,
    /// The current row's class code, or the bits of its `f32` label.
    label: Option<u32>,
    row_error: Option<String>,
    /// Whether there are no categorical columns.
    is_all_numeric: bool,
}

impl<'a> ChunkBuilder<'a> {
    pub(crate) fn new(plan: &'a ParsePlan<'a>) -> Self {
        let categories = plan.count_columns(ColumnKind::Category);
        let dictionaries = (0..=categories).map(|_| ChunkDictionary::default()).collect();
        Self {
            plan,
            parsed: ParsedChunk { dictionaries, ..ParsedChunk::default() },
            scratch: String::new(),
            values: Vec::new(),
            keys: Vec::new(),
            codes: vec![0; categories],
            label: None,
            row_error: None,
            is_all_numeric: categories == 0,
        }
    }

    /// Starts a row of cells. The caller must then set every slot.
    pub(crate) fn start_cell_row(&mut self) {
        self.values.resize(self.plan.numeric_count.unwrap_or(0), 0.0);
    }

    /// Starts a row that is a vector.
    pub(crate) fn start_vector_row(&mut self) {
        self.values.clear();
        self.keys.clear();
    }

    /// Marks the current row as unusable. Only the first reason is retained.
    pub(crate) fn reject_row(&mut self, reason: impl FnOnce() -> String) {
        self.row_error.get_or_insert_with(reason);
    }

    /// Marks the current row as unusable, replacing any earlier reason with this root cause.
    pub(crate) fn override_row_error(&mut self, reason: String) {
        self.row_error = Some(reason);
    }

    /// Marks the file as unusable.
    pub(crate) fn reject_file(&mut self, position: u64, reason: String) {
        self.parsed.file_error.get_or_insert((position, reason));
    }

    /// Stores a cell according to its role. As a category or class, `1.0` equals `1`.
    pub(crate) fn set_cell(&mut self, role: CellRole, text: &[u8]) {
        match role {
            CellRole::Skip => {}
            CellRole::Label if !self.plan.has_classes() => self.set_label(text),
            CellRole::Number(slot) => self.values[slot as usize] = self.parse_number(slot, text),
            _ if self.try_set_known_category(role, text) => {}
            _ => match str::from_utf8(text) {
                Ok(value) => {
                    self.set_new_category(role, text, &canonical_label(value).unwrap_or_default())
                }
                Err(_) => self.reject_row(|| "a category or a class is not UTF-8".into()),
            },
        }
    }

    /// Stores a category or class if the same bytes occurred earlier in the chunk. Returns whether
    /// they did.
    #[inline]
    pub(crate) fn try_set_known_category(&mut self, role: CellRole, raw: &[u8]) -> bool {
        let index = if let CellRole::Category(slot) = role { slot as usize + 1 } else { 0 };
        self.parsed.dictionaries[index].find(raw).map(|code| self.set_code(index, code)).is_some()
    }

    /// Stores a category or class that is new to this chunk.
    pub(crate) fn set_new_category(&mut self, role: CellRole, raw: &[u8], text: &str) {
        let index = if let CellRole::Category(slot) = role { slot as usize + 1 } else { 0 };
        let legacy_value = self.plan.is_legacy_model.then(|| {
            let number = Some(text.replace(',', ".")).filter(|it| it.parse::<f64>().is_ok());
            canonical_label(number.as_deref().unwrap_or(text)).unwrap_or_default().into_owned()
        });

        let code =
            self.parsed.dictionaries[index].insert(raw, legacy_value.as_deref().unwrap_or(text));
        self.set_code(index, code);
    }

    #[inline]
    fn set_code(&mut self, index: usize, code: u32) {
        match index.checked_sub(1) {
            Some(slot) => self.codes[slot] = code,
            None => {
                let is_present =
                    !self.parsed.dictionaries[0].entries[code as usize].text.is_empty();
                self.label = is_present.then_some(code);
            }
        }
    }

    /// Returns advice for a string found in a numeric column.
    pub(crate) fn non_numeric_hint(&self) -> &'static str {
        match self.plan.is_training() && self.plan.count_columns(ColumnKind::Number) > 0 {
            true => " (a text column belongs in `categorical_columns` or `ignored_columns`)",
            false => "",
        }
    }

    /// Parses a numeric cell. Returns NaN if it is empty or invalid.
    #[inline]
    pub(crate) fn parse_number(&mut self, slot: u32, text: &[u8]) -> f32 {
        match NumericCell::parse(text) {
            NumericCell::Number(value) => value,
            other => self.handle_non_number(slot, other, text),
        }
    }

    fn handle_non_number(&mut self, slot: u32, cell: NumericCell, text: &[u8]) -> f32 {
        let plan = self.plan;
        let (problem, advice) = match cell {
            NumericCell::Empty => return f32::NAN,
            NumericCell::Infinite => (NOT_FINITE_MESSAGE, ""),
            _ => ("is not a number", self.non_numeric_hint()),
        };

        let name = || plan.describe_column(ColumnKind::Number, slot as usize);
        self.reject_row(|| format!("{}: `{}` {problem}{advice}", name(), cell_excerpt(text)));
        f32::NAN
    }

    /// Validates `values` read from a binary format. Any NaN counts as an empty cell.
    pub(crate) fn check_values(&mut self) {
        if self.values.iter().fold(true, |all, value| all & value.is_finite()) {
            return;
        }

        for index in 0..self.values.len() {
            let slot = self.keys.get(index).copied().unwrap_or(index as u32);
            let value = self.values[index];
            if !value.is_finite() {
                self.values[index] = self.parse_number(slot, value.to_string().as_bytes());
            }
        }
    }

    pub(crate) fn has_label(&self) -> bool {
        self.label.is_some()
    }

    /// Converts a sparse key to `u32`, rejecting the row if it is too large.
    #[inline]
    pub(crate) fn check_key(&mut self, key: u64) -> u32 {
        u32::try_from(key).unwrap_or_else(|_| {
            self.reject_row(|| {
                format!("has feature {key}, expected at most {MAX_FEATURES} features")
            });
            0
        })
    }

    pub(crate) fn set_label(&mut self, text: &[u8]) {
        if self.plan.purpose == ReadPurpose::Request {
            return;
        }
        if self.plan.has_classes() {
            return self.set_cell(CellRole::Label, text);
        }

        let problem = match NumericCell::parse(text) {
            NumericCell::Number(value) => return self.label = Some(value.to_bits()),
            NumericCell::Empty => return,
            _ if !self.plan.needs_label() => return self.label = Some(f32::NAN.to_bits()),
            NumericCell::Infinite => NOT_FINITE_MESSAGE,
            NumericCell::Text => "is not a number, which a regression needs",
        };
        self.reject_row(|| format!("the label `{}` {problem}", cell_excerpt(text)));
    }

    /// Stores a numeric feature or regression label. `value` must be finite, or NaN if it is
    /// missing.
    #[inline(always)]
    pub(crate) fn set_number(&mut self, role: CellRole, value: f32) {
        match role {
            // Use one canonical NaN, because the value's bits go into the table's digest. Likewise,
            // adding 0 turns -0 into 0.
            CellRole::Number(slot) if value.is_nan() => self.values[slot as usize] = f32::NAN,
            CellRole::Number(slot) => self.values[slot as usize] = value + 0.0,
            _ => self.label = (!value.is_nan()).then(|| (value + 0.0).to_bits()),
        }
    }

    /// Finishes a row of cells, or a rejected row.
    #[inline(always)]
    pub(crate) fn finish_row(&mut self, position: u64) {
        self.store_row(position, false);
    }

    /// Returns whether a dense vector's values must be parsed as cells.
    pub(crate) fn needs_cell_parsing(&self, length: usize) -> bool {
        let has_columns = self.plan.columns.as_ref().is_some_and(|it| !it.list.is_empty());
        !self.is_all_numeric || (has_columns && self.plan.numeric_count != Some(length))
    }

    /// Finishes a dense vector by matching its cells to the training columns.
    pub(crate) fn finish_row_from_cells(&mut self, position: u64, cells: &[impl AsRef<[u8]>]) {
        match self.plan.roles_by_position(cells.len(), Some(0)) {
            Ok(roles) => {
                self.start_cell_row();
                for (role, cell) in roles.into_iter().zip(cells.iter().map(AsRef::as_ref)) {
                    match (role, str::from_utf8(cell)) {
                        (CellRole::Category(_), _) if self.try_set_known_category(role, cell) => {}
                        (CellRole::Category(_), Ok(text)) => {
                            self.set_new_category(role, cell, text)
                        }
                        _ => self.set_cell(role, cell),
                    }
                }
                self.finish_row(position);
            }
            Err(reason) => self.reject_file(position, reason),
        }
    }

    /// Finishes the dense vector in `values`.
    pub(crate) fn finish_dense_row(&mut self, position: u64) {
        if self.needs_cell_parsing(self.values.len()) {
            let cells: Vec<String> = self.values.iter().map(f32::to_string).collect();
            return self.finish_row_from_cells(position, &cells);
        }
        self.check_declared_length(position, self.values.len() as u64);
        ops::vectorized!(self.store_row(position, false));
    }

    /// Finishes the sparse vector in `keys` and `values`. `length` is its declared length, if any.
    pub(crate) fn finish_sparse_row(&mut self, position: u64, length: Option<u64>) {
        if !self.is_all_numeric {
            return self
                .reject_file(position, "is sparse, but the training data had categories".into());
        }
        length.into_iter().for_each(|length| self.check_declared_length(position, length));
        if self.keys.len() != self.values.len() {
            self.override_row_error(format!(
                "{} keys for {} values",
                self.keys.len(),
                self.values.len()
            ));
            return self.finish_row(position);
        }

        let is_ordered = self.keys.is_sorted_by(|a, b| a < b);
        let required_length = self.keys.iter().max().map_or(0, |key| *key as usize + 1);
        if !is_ordered || self.values.contains(&0.0) {
            let mut pairs: Vec<_> = self.keys.drain(..).zip(self.values.drain(..)).collect();
            pairs.sort_unstable_by_key(|(key, _)| *key);
            if let Some(duplicate) = pairs.windows(2).find(|pair| pair[0].0 == pair[1].0) {
                self.reject_row(|| format!("feature {} occurs twice", duplicate[0].0));
            }
            (self.keys, self.values) = pairs.into_iter().filter(|(_, value)| *value != 0.0).unzip();
        }

        let known_length = self.plan.numeric_count.or(self.parsed.declared_features);
        if required_length > known_length.unwrap_or(MAX_FEATURES) {
            let key = required_length - 1;
            let count = known_length.unwrap_or(MAX_FEATURES);
            let reason = format!("has feature {key}, expected 0 to {}", count.max(1) - 1);
            match known_length {
                Some(_) if length.is_none() => {
                    self.reject_row(|| format!("{reason}: train with a larger `feature_dim`"));
                }
                _ => return self.reject_file(position, reason),
            }
        } else if self.row_error.is_none() {
            self.parsed.required_features = self.parsed.required_features.max(required_length);
        }

        self.store_row(position, true);
    }

    fn check_declared_length(&mut self, position: u64, length: u64) {
        let expected = match (self.plan.numeric_count, self.parsed.declared_features) {
            (Some(feature_count), _) | (_, Some(feature_count))
                if feature_count as u64 == length =>
            {
                None
            }
            (Some(feature_count), _)
                if self.plan.is_training() && self.plan.options.feature_dim.is_some() =>
            {
                Some(format!("but `feature_dim` is {feature_count}: correct or remove it"))
            }
            (Some(feature_count), _) => Some(format!("expected {feature_count} as in training")),
            (_, Some(feature_count)) => {
                Some(format!("expected {feature_count} as in the previous rows"))
            }
            _ if (1..=MAX_FEATURES as u64).contains(&length) => None,
            _ => Some(format!("expected 1 to {MAX_FEATURES}")),
        };

        match expected {
            None => self.parsed.declared_features = Some(length as usize),
            Some(expected) => {
                self.reject_file(position, format!("has {length} features, {expected}"))
            }
        }
    }

    #[inline(always)]
    fn store_row(&mut self, position: u64, has_keys: bool) {
        let label = self.label.take();
        if label.is_none() && self.plan.needs_label() {
            self.reject_row(|| "the label is missing".into());
        }

        let parsed = &mut self.parsed;
        if let Some(reason) = self.row_error.take() {
            return parsed.row_errors.push((position, reason));
        }

        parsed.labelled_rows += u64::from(label.is_some());
        let label = label.unwrap_or(f32::NAN.to_bits());
        let keys = has_keys.then_some(&self.keys[..]);
        parsed.nonzeros +=
            pack_row(&mut parsed.bytes, label, &self.codes, keys, &self.values) as u64;
        parsed.row_positions.push(position);
    }

    /// Returns the parsed chunk, which spans `position_count` lines or records.
    pub(crate) fn finish(self, position_count: u64) -> ParsedChunk {
        ParsedChunk { position_count, ..self.parsed }
    }
}

/// Shortens a cell for use in a message.
pub(crate) fn cell_excerpt(text: &[u8]) -> String {
    excerpt(String::from_utf8_lossy(text).trim())
}
