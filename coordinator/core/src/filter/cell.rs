//! The values by which records are filtered and sorted: one cell for each field of a record.

use std::cmp::Ordering;

use serde_json::Value;

use crate::kinds::{Envelope, Row};
use crate::rights::{NO_PROJECT, is_shared};

/// Texts are sorted by so many bytes. It keeps cursors short.
const KEY_BYTES_MAX: usize = 256;

/// A value as it is sorted: in the order of the variants, numbers together.
#[derive(Clone, Debug, PartialEq)]
pub enum Key {
    /// A whole number.
    Integer(i64),
    /// Never a value that `Integer` can hold.
    Real(f64),
    /// The beginning of a text.
    Text(String),
    /// It comes last.
    NaN,
}

impl Key {
    /// The key of any number.
    pub fn number(value: f64) -> Self {
        match value {
            _ if value.is_nan() => Self::NaN,
            _ if value.fract() == 0.0 && value.abs() < i64::MAX as f64 => {
                Self::Integer(value as i64)
            }
            _ => Self::Real(value),
        }
    }

    /// A text that is a number counts as this number.
    pub fn parse(text: &str) -> Self {
        let number = text.parse().map(Self::Integer).or_else(|_| text.parse().map(Self::number));
        number.unwrap_or_else(|_| Self::text(text))
    }

    fn text(text: &str) -> Self {
        Self::Text(text[..text.floor_char_boundary(KEY_BYTES_MAX)].to_owned())
    }

    /// Numbers are written so that [`Key::parse`] reads them back.
    pub fn written(&self) -> String {
        match self {
            Self::Integer(value) => value.to_string(),
            Self::Real(value) => format!("{value:?}"),
            Self::Text(text) => text.clone(),
            Self::NaN => "NaN".to_owned(),
        }
    }

    /// The order of lists.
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
    /// How it is sorted.
    pub key: Key,
    /// The text, if the key does not repeat it. With it, the tags `1.1` and `1.10` are different.
    pub text: Option<String>,
}

impl Cell {
    /// `None` for `null`.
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

    fn text(field: &str, text: &str) -> Self {
        let key = if field == "name" { Key::text(&natural(text)) } else { Key::parse(text) };
        let is_repeated = match &key {
            // A key of nearly the full length may also be that of a longer text.
            Key::Text(key) => key == text && text.len() + 4 <= KEY_BYTES_MAX,
            _ => field.starts_with("metrics."),
        };
        Self { key, text: (!is_repeated).then(|| text.to_owned()) }
    }

    /// For a test of equality: it has a text if that must be equal, too. Among hyperparameters, `1e-3` equals `0.001`.
    pub fn compared(self, field: &str) -> Self {
        // A float is the same for many long integers, such as seeds.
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

    /// The value as the row had it. Hyperparameters are texts.
    pub fn into_value(self) -> Value {
        match (self.text, self.key) {
            (Some(text), _) | (None, Key::Text(text)) => text.into(),
            (None, Key::Integer(value)) => value.into(),
            (None, Key::Real(value)) if value.is_finite() => value.into(),
            (None, key) => key.written().into(),
        }
    }
}

/// A text that sorts `a-2` before `a-10`: each number gets its length in front.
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

/// The cells of a record by their fields. `created` has none, because it is stored with every cell.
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
