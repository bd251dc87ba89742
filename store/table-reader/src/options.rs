//! Options for reading a table.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::excerpt;
use crate::layout::{ColumnType, ModelInputs};
use crate::number::plain_digit_counts;
use crate::source::TableFormat;

/// How to handle a row with a different number of cells from the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RaggedRows {
    /// Fail with an error.
    #[default]
    #[serde(rename = "refuse")]
    Reject,
    /// Skip the row, with a note.
    Skip,
    /// Pad a short row with empty cells, with a note. A long row is an error.
    Fill,
}

/// Options for reading a table. Anything unset is detected from the data.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReadOptions {
    /// The file format. Only JSON has an effect: input that does not look like JSON is then
    /// rejected.
    pub format: Option<TableFormat>,
    /// An encoding label such as `cp1252`. A byte order mark overrides it. The default is UTF-8.
    pub encoding: Option<String>,
    /// A single character, or `tab`.
    pub separator: Option<String>,
    /// The decimal mark.
    pub decimal: Option<char>,
    /// A `strptime` pattern.
    pub date_format: Option<String>,
    /// The name of a workbook's sheet.
    pub sheet: Option<String>,
    /// Whether the first row has names.
    pub header: Option<bool>,
    /// The files are a later share of a table, so a row of only strings is a header only if it has
    /// known names.
    pub continues_table: bool,
    /// The number of lines above the table.
    #[serde(rename = "skip")]
    pub skip_lines: Option<usize>,
    /// The maximum number of rows to read.
    pub limit: Option<u64>,
    /// Additional strings that denote a missing value, in any column.
    #[serde(rename = "missing")]
    pub missing_markers: Vec<String>,
    /// Declared types, by name, or by position as in `_c0`.
    pub types: BTreeMap<String, ColumnType>,
    /// The declared type of all other columns.
    #[serde(rename = "rest")]
    pub default_type: Option<ColumnType>,
    /// Names by which a header is recognised.
    #[serde(rename = "names")]
    pub header_names: Vec<String>,
    /// A trained model's inputs. The table is read with their column names and types.
    #[serde(rename = "like")]
    pub model: Option<ModelInputs>,
    /// The indices of the cells in each row that are passed to `model`, in order.
    #[serde(rename = "only")]
    pub selected_cells: Option<Vec<usize>>,
    /// Whether the table is a prediction request. Every row then needs a prediction, so rows of
    /// empty cells are retained.
    pub is_request: bool,
    /// With `is_request`: the records come from a saved file, so totals and empty rows at its end are skipped.
    pub is_file: bool,
    /// The text is already normalized, so nothing is guessed or skipped.
    pub is_exact: bool,
    /// The handling of rows with the wrong number of cells.
    pub ragged: RaggedRows,
    /// Accept any cell, and require no column. A mixed column becomes text, but cells of its
    /// majority type are still normalized.
    pub is_lenient: bool,
    /// Treat cells that do not fit their declared type as missing, and count them.
    #[serde(rename = "drops_misfits")]
    pub drops_invalid_cells: bool,
    /// Fail rather than guess in two cases: an ambiguous `1.234` for a model trained on decimal
    /// commas, and a fractional JSON number in a column declared as text.
    #[serde(rename = "asks")]
    pub rejects_ambiguity: bool,
    /// Replace rare spellings of a category with the common one.
    #[serde(rename = "merges")]
    pub merges_spellings: bool,
    /// Read the first of several sheets, formulas that were never computed, and a last row of means
    /// or of wrong totals, as earlier releases did.
    pub keeps_doubtful_data: bool,
    /// Use the rules of data flows in format version 4: amounts and spreadsheet errors are text,
    /// Parquet strings are never dates, and folder names are not columns.
    #[serde(rename = "is_earlier")]
    pub uses_legacy_rules: bool,
}

impl ReadOptions {
    /// Takes the format, `charset`, `sheet`, `header`, `doubtful` and `exact` from a content type.
    pub fn apply_content_type(&mut self, content_type: &str) {
        let media_type = content_type.split(';').next().unwrap_or_default().to_ascii_lowercase();
        self.format = self.format.or(media_type.contains("json").then_some(TableFormat::Json));

        for (key, value) in content_type_parameters(content_type) {
            match (&*key.to_ascii_lowercase(), value) {
                ("charset", name) => self.encoding = Some(name.into()),
                ("header", word @ ("present" | "absent")) => self.header = Some(word == "present"),
                ("sheet", name) => self.sheet = Some(name.into()),
                ("doubtful", "keep") => self.keeps_doubtful_data = true,
                ("exact", "1") => self.is_exact = true,
                _ => {}
            }
        }
    }

    pub(crate) fn may_keep_doubtful_data(&self) -> bool {
        self.keeps_doubtful_data || self.uses_legacy_rules
    }

    /// Adds the missing markers and the date format with which the model was trained.
    pub(crate) fn with_model_defaults(&self) -> Self {
        let mut options = self.clone();
        options
            .missing_markers
            .extend(options.model.iter().flat_map(|it| it.layout.missing_markers.clone()));
        let model_date_format =
            options.model.iter().flat_map(|it| &it.layout.columns).find_map(|it| {
                it.date_format
                    .clone()
                    .filter(|it| !it.contains("%d/%m/%Y") && !it.contains("%m/%d/%Y"))
            });
        options.date_format = options.date_format.or(model_date_format);
        options
    }

    pub(crate) fn separator_byte(&self) -> Result<Option<u8>, String> {
        match self.separator.as_deref().map(str::as_bytes) {
            _ if self.is_exact => Ok(Some(b',')),
            None | Some([]) => Ok(None),
            Some(b"\\t" | b"tab") => Ok(Some(b'\t')),
            Some([byte]) if !b"\"\r\n".contains(byte) => Ok(Some(*byte)),
            Some(other) => {
                let actual = excerpt(&String::from_utf8_lossy(other));
                Err(format!("the separator is `{actual}`: expected one character, such as `;`"))
            }
        }
    }

    /// Returns whether a cell is one of the user's missing markers. In numeric columns, -99 also
    /// matches -99.0.
    #[inline]
    pub(crate) fn is_missing_marker(&self, text: &str, is_text: bool) -> bool {
        // Exclude numbers with exactly three decimals: `1.000` may mean one thousand.
        let numeric_value = |it: &str| {
            plain_digit_counts(it.as_bytes()).filter(|it| it.1 != 3).and(it.parse::<f64>().ok())
        };
        let is_numerically_equal = |word: &str| {
            !is_text
                && numeric_value(word)
                    .is_some_and(|it| numeric_value(&text.replace(',', ".")) == Some(it))
        };
        self.missing_markers.iter().any(|word| word == text || is_numerically_equal(word))
    }

    pub(crate) fn validate(&self) -> Result<(), String> {
        if let Some(format) = self.date_format.as_ref().filter(|it| !it.contains('%')) {
            let actual = excerpt(format);
            return Err(format!("`date_format` is `{actual}`: expected a format such as %d/%m/%Y"));
        }

        match (self.decimal, &self.model) {
            (Some(mark), _) if !".,".contains(mark) => {
                Err(format!("`decimal` is `{mark}`: expected `.` or `,`"))
            }
            (_, Some(model)) if !model.has_valid_indices() => {
                Err("the model's layout is damaged".into())
            }
            _ => self.separator_byte().map(drop),
        }
    }
}

/// Returns the value of a content type's parameter, such as `charset`.
pub fn content_type_parameter<'a>(content_type: &'a str, name: &str) -> Option<&'a str> {
    let mut parameters = content_type_parameters(content_type);
    parameters.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

fn content_type_parameters(content_type: &str) -> impl Iterator<Item = (&str, &str)> {
    let pairs = content_type.split(';').skip(1).filter_map(|pair| pair.split_once('='));
    pairs.map(|(key, value)| (key.trim(), value.trim().trim_matches('"')))
}
