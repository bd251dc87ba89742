//! What the caller knows about a table.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::excerpt;
use crate::layout::{Inputs, Type};
use crate::number::plain;
use crate::source::Format;

/// What becomes of a row with another number of cells than the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ragged {
    /// An error.
    #[default]
    Refuse,
    /// It is left out, with a note.
    Skip,
    /// A short one gets empty cells, with a note. A long one is an error.
    Fill,
}

/// Whatever is not set is found in the data.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// Only JSON needs it: a text that does not look like JSON is then refused.
    pub format: Option<Format>,
    /// A label such as `cp1252`.
    pub encoding: Option<String>,
    /// One character, or `tab`.
    pub separator: Option<String>,
    /// The decimal mark.
    pub decimal: Option<char>,
    /// As for `strptime`.
    pub date_format: Option<String>,
    /// The name of a workbook's sheet.
    pub sheet: Option<String>,
    /// Whether the first row has names.
    pub header: Option<bool>,
    /// The number of lines above the table.
    pub skip: Option<usize>,
    /// Only so many rows are read.
    pub limit: Option<u64>,
    /// More words for a missing value, in any column.
    pub missing: Vec<String>,
    /// Declared types, by name, or by position as in `_c0`.
    pub types: BTreeMap<String, Type>,
    /// The declared type of all other columns.
    pub rest: Option<Type>,
    /// Names by which a header is recognised.
    pub names: Vec<String>,
    /// The table gets this model's names and types.
    pub like: Option<Inputs>,
    /// With `like`: the model gets only these cells of a row, in this order.
    pub only: Option<Vec<usize>>,
    /// Every record needs an answer, so rows of empty cells stay.
    pub is_request: bool,
    /// With `is_request`: the records come from a saved file, so totals and empty rows at its end are skipped.
    pub is_file: bool,
    /// The text is clean, and nothing in it is guessed or skipped.
    pub is_exact: bool,
    /// For rows with another number of cells.
    pub ragged: Ragged,
    /// No cell is an error, and no column is needed. A mixed column is text, but its cells of the usual type are clean.
    pub is_lenient: bool,
    /// A cell that does not fit its declared type is missing, and is counted.
    pub drops_misfits: bool,
    /// These are errors: `1.234` if only a guess says what it is for a model with decimal commas, and a fraction of JSON
    /// in a column that is declared as text.
    pub asks: bool,
    /// Rare spellings of a category become the usual one.
    pub merges: bool,
    /// The rules of flows in format 4: amounts and errors are text, Parquet's texts are no dates, folders are no columns.
    pub is_earlier: bool,
}

impl Options {
    /// Takes the format, `charset`, `header` and `exact` from a content type.
    pub fn read_content_type(&mut self, content_type: &str) {
        let mut parts = content_type.split(';');
        let essence = parts.next().unwrap_or_default().to_ascii_lowercase();
        self.format = self.format.or(essence.contains("json").then_some(Format::Json));
        for (key, value) in parts.filter_map(|pair| pair.split_once('=')) {
            match (&*key.trim().to_ascii_lowercase(), value.trim().trim_matches('"')) {
                ("charset", name) => self.encoding = Some(name.into()),
                ("header", word @ ("present" | "absent")) => self.header = Some(word == "present"),
                ("exact", "1") => self.is_exact = true,
                _ => {}
            }
        }
    }

    pub(crate) fn separator(&self) -> Result<Option<u8>, String> {
        match self.separator.as_deref().map(str::as_bytes) {
            _ if self.is_exact => Ok(Some(b',')),
            None | Some([]) => Ok(None),
            Some(b"\\t" | b"tab") => Ok(Some(b'\t')),
            Some([byte]) if !b"\"\r\n".contains(byte) => Ok(Some(*byte)),
            Some(other) => {
                let found = excerpt(&String::from_utf8_lossy(other));
                Err(format!("the separator is `{found}`: expected one character, such as `;`"))
            }
        }
    }

    /// Whether a cell is one of the user's words. Among numbers, -99 is also -99.0.
    #[inline]
    pub(crate) fn is_missing(&self, text: &str, is_text: bool) -> bool {
        // `1.000` need not mean 1.
        let value =
            |it: &str| plain(it.as_bytes()).filter(|it| it.1 != 3).and(it.parse::<f64>().ok());
        let is_equal = |word: &str| {
            !is_text && value(word).is_some_and(|it| value(&text.replace(',', ".")) == Some(it))
        };
        self.missing.iter().any(|word| word == text || is_equal(word))
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        if let Some(format) = self.date_format.as_ref().filter(|it| !it.contains('%')) {
            let found = excerpt(format);
            return Err(format!("`date_format` is `{found}`: expected one such as %d/%m/%Y"));
        }
        match (self.decimal, &self.like) {
            (Some(mark), _) if !".,".contains(mark) => {
                Err(format!("`decimal` is `{mark}`: expected `.` or `,`"))
            }
            (_, Some(like)) if !like.is_whole() => Err("the model's layout is damaged".into()),
            _ => self.separator().map(drop),
        }
    }
}
