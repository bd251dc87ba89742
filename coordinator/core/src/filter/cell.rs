//! The values by which records are filtered and sorted: one cell for each field of a record.

use std::cmp::Ordering;

use serde_json::Value;

use crate::kinds::{Envelope, ListRow};
use crate::permissions::{NO_PROJECT, is_shared_across_projects};

/// Strings are sorted by this many leading bytes, which keeps pagination cursors short.
const MAX_KEY_BYTES: usize = 256;

/// A value in sortable form. Numbers sort first, then strings, then NaN.
#[derive(Clone, Debug, PartialEq)]
pub enum CellKey {
    /// A whole number.
    Integer(i64),
    /// A number that `Integer` cannot hold.
    Real(f64),
    /// The leading bytes of a string.
    Text(String),
    /// Not a number, which sorts last.
    NaN,
}

impl CellKey {
    /// Returns the key for a number.
    pub fn from_number(value: f64) -> Self {
        match value {
            _ if value.is_nan() => Self::NaN,
            _ if value.fract() == 0.0 && value.abs() < i64::MAX as f64 => {
                Self::Integer(value as i64)
            }
            _ => Self::Real(value),
        }
    }

    /// Returns the key for a string. A numeric string counts as a number.
    pub fn parse(text: &str) -> Self {
        let number =
            text.parse().map(Self::Integer).or_else(|_| text.parse().map(Self::from_number));
        number.unwrap_or_else(|_| Self::from_text(text))
    }

    fn from_text(string: &str) -> Self {
        Self::Text(string[..string.floor_char_boundary(MAX_KEY_BYTES)].to_owned())
    }

    /// Formats the key. Numbers round-trip through [`CellKey::parse`].
    pub fn to_text(&self) -> String {
        match self {
            Self::Integer(value) => value.to_string(),
            Self::Real(value) => format!("{value:?}"),
            Self::Text(text) => text.clone(),
            Self::NaN => "NaN".to_owned(),
        }
    }

    /// Compares two keys in list order.
    pub fn compare(&self, other: &Self) -> Ordering {
        let type_and_number = |key: &Self| match *key {
            Self::Integer(value) => (0, value as f64),
            Self::Real(value) => (0, value),
            Self::Text(_) => (1, 0.0),
            Self::NaN => (2, 0.0),
        };
        match (self, other, type_and_number(self), type_and_number(other)) {
            (Self::Integer(a), Self::Integer(b), ..) => a.cmp(b),
            (Self::Text(a), Self::Text(b), ..) => a.cmp(b),
            (.., a, b) => a.partial_cmp(&b).unwrap_or(Ordering::Equal),
        }
    }
}

/// The value of one field, of a record or in a condition.
#[derive(Clone, Debug)]
pub struct Cell {
    /// The sort key.
    pub key: CellKey,
    /// The original string, if the key does not preserve it. This keeps the tags `1.1` and `1.10`
    /// distinct.
    pub text: Option<String>,
}

impl Cell {
    /// Converts a JSON value to a cell. Returns `None` for `null`.
    pub fn from_json(field: &str, value: &Value) -> Option<Self> {
        let key = match value {
            Value::Null => return None,
            Value::Number(number) if field == "name" || field.starts_with("hyperparameters.") => {
                return Some(Self::from_text(field, &number.to_string()));
            }
            Value::Number(number) => match number.as_i64() {
                Some(value) => CellKey::Integer(value),
                None => CellKey::from_number(number.as_f64()?),
            },
            Value::String(text) => return Some(Self::from_text(field, text)),
            other => return Some(Self::from_text(field, &other.to_string())),
        };
        Some(Self { key, text: None })
    }

    fn from_text(field: &str, original: &str) -> Self {
        let key = if field == "name" {
            CellKey::from_text(&natural_sort_key(original))
        } else {
            CellKey::parse(original)
        };
        let key_preserves_text = match &key {
            // Truncation stops at a character boundary, so a key within 4 bytes of the limit could
            // also come from a longer string.
            CellKey::Text(key) => key == original && original.len() + 4 <= MAX_KEY_BYTES,
            _ => field.starts_with("metrics."),
        };
        Self { key, text: (!key_preserves_text).then(|| original.to_owned()) }
    }

    /// Prepares the cell for an equality test: `text` is set if the string must also match. For
    /// hyperparameters, `1e-3` equals `0.001`.
    pub fn for_equality(self, field: &str) -> Self {
        // Long integers, such as seeds, can round to the same float, so they are compared as
        // strings.
        let is_integer =
            |text: &str| text.trim_start_matches('-').bytes().all(|it| it.is_ascii_digit());
        let is_rounded =
            matches!(self.key, CellKey::Real(_)) && self.text.as_deref().is_some_and(is_integer);
        let is_number = !matches!(self.key, CellKey::Text(_))
            && !is_rounded
            && (field.starts_with("hyperparameters.") || field.starts_with("metrics."));

        let text = (!is_number).then(|| self.text.unwrap_or_else(|| self.key.to_text()));
        Self { key: self.key, text }
    }

    /// Returns the value as it was in the row. Hyperparameters are strings.
    pub fn into_value(self) -> Value {
        match (self.text, self.key) {
            (Some(text), _) | (None, CellKey::Text(text)) => text.into(),
            (None, CellKey::Integer(value)) => value.into(),
            (None, CellKey::Real(value)) if value.is_finite() => value.into(),
            (None, key) => key.to_text().into(),
        }
    }
}

/// Returns a key that sorts `a-2` before `a-10`, by prefixing each number with its length.
fn natural_sort_key(name: &str) -> String {
    let mut key = String::new();
    let mut rest = name;
    while let Some(digits_start) = rest.find(|letter: char| letter.is_ascii_digit()) {
        let after_digits =
            rest[digits_start..].trim_start_matches(|letter: char| letter.is_ascii_digit());
        let digits = rest[digits_start..rest.len() - after_digits.len()].trim_start_matches('0');
        key.push_str(&rest[..digits_start]);
        // The `0` keeps the number sorting like a digit. The cap keeps the length character in
        // ASCII.
        key.extend(['0', char::from(b'0' + digits.len().min(70) as u8)]);
        key.push_str(digits);
        rest = after_digits;
    }
    key + rest
}

/// Returns a record's cells with their field names. `created` gets no cell, because the search
/// index stores the creation time alongside every cell.
pub fn build_cells(kind: &str, id: &str, record: &Envelope, row: ListRow) -> Vec<(String, Cell)> {
    let run_descriptions =
        ["title", "algorithm", "program"].iter().filter_map(|it| row.columns.get(*it)?.as_str());
    let search_parts: Vec<&str> = [id, &row.reason].into_iter().chain(run_descriptions).collect();
    let search_text = search_parts.join("\n").to_lowercase();

    let state = row.phase.to_string();
    let parent = record.parent.as_ref().map(ToString::to_string);
    let string_fields = [
        ("kind", Some(kind)),
        ("id", Some(id)),
        ("name", Some(record.name.as_str())),
        ("user", Some(record.owner.as_str())),
        (
            "project",
            Some(if is_shared_across_projects(kind, id) { NO_PROJECT } else { record.project() }),
        ),
        ("parent", parent.as_deref()),
        ("state", Some(state.as_str())),
        ("reason", Some(row.reason.as_str())),
        ("text", Some(search_text.as_str())),
    ];

    let mut cells =
        Vec::with_capacity(string_fields.len() + 1 + record.tags.len() + row.columns.len());
    for (field, text) in string_fields {
        cells.extend(text.map(|text| (field.to_owned(), Cell::from_text(field, text))));
    }

    let timestamp_cell = |ms: u64| Cell { key: CellKey::Integer(ms.cast_signed()), text: None };
    cells.extend(row.ended_ms.map(|ms| ("ended".to_owned(), timestamp_cell(ms))));
    for (name, text) in &record.tags {
        cells.push((format!("tags.{name}"), Cell::from_text("tags.", text)));
    }
    for (field, value) in row.columns {
        cells.extend(Cell::from_json(&field, &value).map(|cell| (field, cell)));
    }

    cells
}
