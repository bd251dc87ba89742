//! The values by which records are filtered and sorted: one cell for each field of a record.

use std::cmp::Ordering;

use serde_json::Value;

use crate::kinds::{Envelope, Row};
use crate::rights::{NO_PROJECT, is_shared};

/// Strings are sorted by this many leading bytes, which keeps cursors short.
const KEY_BYTES_MAX: usize = 256;

/// A value in sortable form. Numbers sort first, then strings, then NaN.
#[derive(Clone, Debug, PartialEq)]
pub enum Key {
    /// A whole number.
    Integer(i64),
    /// A number that `Integer` cannot hold.
    Real(f64),
    /// The leading bytes of a string.
    Text(String),
    /// Not a number, which sorts last.
    NaN,
}

impl Key {
    /// Returns the key for a number.
    pub fn number(value: f64) -> Self {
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
        let number = text.parse().map(Self::Integer).or_else(|_| text.parse().map(Self::number));
        number.unwrap_or_else(|_| Self::text(text))
    }

    fn text(string: &str) -> Self {
        Self::Text(string[..string.floor_char_boundary(KEY_BYTES_MAX)].to_owned())
    }

    /// Formats the key. Numbers round-trip through [`CellKey::parse`].
    pub fn written(&self) -> String {
        match self {
            Self::Integer(value) => value.to_string(),
            Self::Real(value) => format!("{value:?}"),
            Self::Text(text) => text.clone(),
            Self::NaN => "NaN".to_owned(),
        }
    }

    /// Compares two keys in list order.
    pub fn compare(&self, other: &Self) -> Ordering {
        let rank = |key: &Self| match *key {
            Self::Integer(value) => (0, value as f64),
            Self::Real(value) => (0, value),
            Self::Text(_) => (1, 0.0),
            Self::NaN => (2, 0.0),
        };
        match (self, other, rank(self), rank(other)) {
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
    pub key: Key,
    /// The original string, if the key does not preserve it. This keeps the tags `1.1` and `1.10`
    /// distinct.
    pub text: Option<String>,
}

impl Cell {
    /// Converts a JSON value to a cell. Returns `None` for `null`.
    pub fn of(field: &str, value: &Value) -> Option<Self> {
        let key = match value {
            Value::Null => return None,
            Value::Number(number) if field == "name" || field.starts_with("hyperparameters.") => {
                return Some(Self::text(field, &number.to_string()));
            }
            Value::Number(number) => match number.as_i64() {
                Some(value) => Key::Integer(value),
                None => Key::number(number.as_f64()?),
            },
            Value::String(text) => return Some(Self::text(field, text)),
            other => return Some(Self::text(field, &other.to_string())),
        };
        Some(Self { key, text: None })
    }

    fn text(field: &str, original: &str) -> Self {
        let key = if field == "name" { Key::text(&natural(original)) } else { Key::parse(original) };
        let is_repeated = match &key {
            // A key of nearly the maximum length could also come from a longer string.
            Key::Text(key) => key == original && original.len() + 4 <= KEY_BYTES_MAX,
            _ => field.starts_with("metrics."),
        };
        Self { key, text: (!is_repeated).then(|| original.to_owned()) }
    }

    /// Prepares the cell for an equality test: `text` is set if the string must also match. For
    /// hyperparameters, `1e-3` equals `0.001`.
    pub fn compared(self, field: &str) -> Self {
        // Many long integers, such as seeds, round to the same float.
        let is_integer =
            |text: &str| text.trim_start_matches('-').bytes().all(|it| it.is_ascii_digit());
        let is_rounded =
            matches!(self.key, Key::Real(_)) && self.text.as_deref().is_some_and(is_integer);
        let is_number = !matches!(self.key, Key::Text(_))
            && !is_rounded
            && (field.starts_with("hyperparameters.") || field.starts_with("metrics."));

        let text = (!is_number).then(|| self.text.unwrap_or_else(|| self.key.written()));
        Self { key: self.key, text }
    }

    /// Returns the value as it was in the row. Hyperparameters are strings.
    pub fn into_value(self) -> Value {
        match (self.text, self.key) {
            (Some(text), _) | (None, Key::Text(text)) => text.into(),
            (None, Key::Integer(value)) => value.into(),
            (None, Key::Real(value)) if value.is_finite() => value.into(),
            (None, key) => key.written().into(),
        }
    }
}

/// Returns a key that sorts `a-2` before `a-10`, by prefixing each number with its length.
fn natural(name: &str) -> String {
    let (mut key, mut rest) = (String::new(), name);
    while let Some(at) = rest.find(|letter: char| letter.is_ascii_digit()) {
        let after = rest[at..].trim_start_matches(|letter: char| letter.is_ascii_digit());
        let digits = rest[at..rest.len() - after.len()].trim_start_matches('0');
        key.push_str(&rest[..at]);
        key.extend(['0', char::from(b'0' + digits.len().min(70) as u8)]);
        key.push_str(digits);
        rest = after;
    }
    key + rest
}

/// Returns a record's cells with their field names. `created` has no cell, because it is stored
/// alongside every cell.
pub fn cells(kind: &str, id: &str, record: &Envelope, row: Row) -> Vec<(String, Cell)> {
    let runs =
        ["title", "algorithm", "program"].iter().filter_map(|it| row.columns.get(*it)?.as_str());
    let searched: Vec<&str> = [id, &row.reason].into_iter().chain(runs).collect();
    let searched = searched.join("\n").to_lowercase();

    let (state, parent) = (row.phase.to_string(), record.parent.as_ref().map(ToString::to_string));
    let texts = [
        ("kind", Some(kind)),
        ("id", Some(id)),
        ("name", Some(record.name.as_str())),
        ("user", Some(record.owner.as_str())),
        ("project", Some(if is_shared(kind, id) { NO_PROJECT } else { record.project() })),
        ("parent", parent.as_deref()),
        ("state", Some(state.as_str())),
        ("reason", Some(row.reason.as_str())),
        ("text", Some(searched.as_str())),
    ];

    let mut cells = Vec::with_capacity(texts.len() + 1 + record.tags.len() + row.columns.len());
    for (field, text) in texts {
        cells.extend(text.map(|text| (field.to_owned(), Cell::text(field, text))));
    }

    let time = |ms: u64| Cell { key: Key::Integer(ms.cast_signed()), text: None };
    cells.extend(row.ended_ms.map(|ms| ("ended".to_owned(), time(ms))));
    for (name, text) in &record.tags {
        cells.push((format!("tags.{name}"), Cell::text("tags.", text)));
    }
    for (field, value) in row.columns {
        cells.extend(Cell::of(&field, &value).map(|cell| (field, cell)));
    }

    cells
}
