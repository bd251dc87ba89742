//! Validates and evaluates filter conditions. The index applies them to lists, and triggers apply
//! them to single records. A *cell* is the value of one field of a record.

mod cell;
mod error;

use std::cmp::Ordering;
use std::collections::BTreeMap;

use api::document::nearest;
use api::protocol::query::{Condition, FIELDS, Operator, has_field};
use api::units::Span;
use serde_json::Value;

pub use self::cell::{Cell, Key, cells};
pub use self::error::FilterError;
use crate::kinds::{self, AnyKind, KINDS};
use crate::transaction::RecordKey;

const CONDITIONS_MAX: usize = 32;
/// Maximum number of values across all conditions of a filter.
pub const VALUES_MAX: usize = 4_000;
const STATES: [&str; 7] =
    ["queued", "starting", "running", "stopping", "stopped", "succeeded", "failed"];
const APPROVALS: [&str; 3] = ["pending", "approved", "rejected"];
/// The field prefixes that a bare name may belong to.
pub const NAMED: [&str; 2] = ["metrics.", "hyperparameters."];
/// Like metrics, these fields never hold a string.
const NUMBERS: [&str; 4] = ["cost", "duration", "model_version", "ranks"];
/// The smallest number accepted as a timestamp, which is in 1973. A smaller one may be meant as a
/// year.
const TIME_MIN: i64 = 100_000_000_000;
const DAY_MS: i64 = 86_400_000;

/// A requirement on a cell's value.
#[derive(Clone, Debug)]
pub enum Predicate {
    /// Present, with any value.
    Present,
    /// Present and not NaN.
    Sortable,
    /// Equal to one of these cells. A cell without `text` equals every cell with the same key.
    OneOf(Vec<Cell>),
    /// One of these integers. There may be any number of them.
    Among(Vec<i64>),
    /// `<`, `<=`, `>` or `>=`. Numbers are compared only with numbers, and strings with strings.
    Compares(&'static str, Key),
    /// Within this inclusive range.
    Between(i64, i64),
    /// A string that contains this substring.
    Contains(String),
}

/// A validated condition on one field.
#[derive(Clone, Debug)]
pub struct Test {
    /// The field, such as `state`.
    pub field: String,
    /// The requirement on the field's cell.
    pub predicate: Predicate,
    /// Whether the record must instead have no matching cell.
    pub is_negated: bool,
}

impl Test {
    /// Validates a condition. The error is a message for the user.
    pub fn new(condition: &Condition) -> Result<Self, FilterError> {
        test(condition)
    }

    /// Returns whether a record with this cell in the field passes the filter.
    pub fn holds(&self, cell: Option<&Cell>) -> bool {
        cell.is_some_and(|cell| self.predicate.holds(cell)) != self.is_negated
    }
}

impl Predicate {
    fn holds(&self, Cell { key, text }: &Cell) -> bool {
        let integer = if let Key::Integer(number) = key { Some(number) } else { None };
        match self {
            Self::Present => true,
            Self::Sortable => *key != Key::NaN,
            Self::OneOf(cells) => cells.iter().any(|other| {
                other.key == *key && (text.is_none() || other.text.is_none() || other.text == *text)
            }),
            Self::Among(numbers) => integer.is_some_and(|number| numbers.contains(number)),
            Self::Compares(sign, bound) => {
                let is_text = |key: &Key| matches!(key, Key::Text(_));
                let has_order = *key != Key::NaN && is_text(key) == is_text(bound);
                has_order
                    && match key.compare(bound) {
                        Ordering::Less => sign.starts_with('<'),
                        Ordering::Equal => sign.ends_with('='),
                        Ordering::Greater => sign.starts_with('>'),
                    }
            }
            Self::Between(first, last) => integer.is_some_and(|it| (first..=last).contains(&it)),
            Self::Contains(part) => match (text, key) {
                (Some(text), _) | (None, Key::Text(text)) => text.contains(part.as_str()),
                _ => false,
            },
        }
    }
}

/// Returns the record kinds with these names.
pub fn kinds_named(names: &[String]) -> Result<Vec<&'static dyn AnyKind>, FilterError> {
    let all: Vec<&str> = KINDS.iter().map(|kind| kind.name()).collect();
    match names.iter().find(|name| kinds::named(name).is_none()) {
        Some(name) => Err(FilterError::UnknownKind { name: shown(name), known: all }),
        None if names.is_empty() => Err(FilterError::NoKind { known: all }),
        None => Ok(KINDS
            .iter()
            .copied()
            .filter(|it| names.iter().any(|name| name == it.name()))
            .collect()),
    }
}

/// Returns the fields that records of these kinds can have.
pub fn fields_of(kinds: &[&'static dyn AnyKind]) -> Vec<&'static str> {
    let mut known: Vec<&str> = FIELDS.to_vec();
    for column in kinds.iter().flat_map(|kind| kind.columns()) {
        known.extend((!known.contains(column)).then_some(column));
    }
    known
}

/// Returns all cells of a record, keyed by field, or `None` if it cannot be parsed.
pub fn of_record(key: &RecordKey, json: &[u8]) -> Option<BTreeMap<String, Cell>> {
    let (envelope, row) = kinds::named(&key.kind)?.listed(json).ok()?;
    let created = Cell { key: Key::Integer(row.created_ms.cast_signed()), text: None };
    let others = cells(&key.kind, &key.id, &envelope, row).into_iter();
    // As in the index, the first cell for a field wins.
    Some([("created".to_owned(), created)].into_iter().chain(others).rev().collect())
}

/// Checks that a filter is small enough. The error is a message for the user.
pub fn check_size(filter: &[Condition]) -> Result<(), FilterError> {
    let count = |one: &Condition| one.value.as_array().map_or(1, Vec::len);
    let (conditions, values) = (filter.len(), filter.iter().map(count).sum::<usize>());
    if conditions > CONDITIONS_MAX || values > VALUES_MAX {
        return Err(FilterError::TooLarge { conditions, values });
    }
    Ok(())
}

/// Returns whether the bytes are UTF-8 and contain `substring`. This lives here because the search
/// is ten times slower in a crate optimised for size.
#[inline(never)]
pub fn contains(text: &[u8], part: &str) -> bool {
    str::from_utf8(text).is_ok_and(|text| text.contains(part))
}

/// Truncates and escapes user input for an error message.
pub fn shown(text: &str) -> String {
    text.chars().take(80).flat_map(char::escape_debug).collect()
}

/// Checks that a field is among those from [`filterable_fields`]. The error is a message for the
/// user.
pub fn check_field(field: &str, known: &[&str]) -> Result<(), FilterError> {
    if has_field(known, field) {
        Ok(())
    } else {
        let known = known.iter().copied().map(str::to_owned).collect();
        Err(FilterError::UnknownField { field: field.to_owned(), known })
    }
}

fn unknown_field(field: &str, known: &[&str]) -> String {
    let field = shown(field);
    let (groups, plain): (Vec<&str>, Vec<&str>) = known.iter().partition(|it| it.ends_with('.'));

    // Suggest `metrics.loss` for `metric.loss`, but not `cost` for `loss`.
    let (start, name) = field.split_at(field.find('.').map_or(field.len(), |at| at + 1));
    let start =
        if start.starts_with("param") && !name.is_empty() { "hyperparameters." } else { start };
    let near = nearest(start, if start.ends_with('.') { &groups } else { &plain });
    let near = near
        .filter(|near| near.get(..1).is_some_and(|first| start.to_lowercase().starts_with(first)));

    let hints: Vec<String> = match near {
        Some(near) => vec![format!("`{near}{name}`")],
        None => NAMED
            .iter()
            .filter(|it| known.contains(it))
            .map(|it| format!("`{it}{field}`"))
            .collect(),
    };
    let hint = (!hints.is_empty()).then(|| format!("; did you mean {}?", hints.join(" or ")));

    let valid =
        known.iter().map(|it| format!("{it}{}", if it.ends_with('.') { "NAME" } else { "" }));
    format!(
        "unknown field `{field}`{} (valid: {})",
        hint.unwrap_or_default(),
        Vec::from_iter(valid).join(", ")
    )
}

fn test(Condition { field, operator, value, .. }: &Condition) -> Result<Test, FilterError> {
    let wrong = |expected: &'static str| {
        let found = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        FilterError::InvalidComparison { field: shown(field), value: shown(&found), expected }
    };

    if field == "discarded" {
        let is_set = match value.as_str().map_or(value.as_bool(), |text| text.parse().ok()) {
            _ if !matches!(operator, Operator::Equal | Operator::NotEqual) => None,
            said => said.or(value.is_null().then_some(false)),
        };
        let is_set = is_set.ok_or_else(|| wrong("= true or = false"))?;
        let is_negated = is_set != (*operator == Operator::Equal);
        return Ok(Test { field: field.clone(), predicate: Predicate::Present, is_negated });
    }

    let is_number = field.starts_with("metrics.") || NUMBERS.contains(&field.as_str());
    let cell = |value: &Value| {
        let cell = Cell::of(field, value).filter(|_| !value.is_array() && !value.is_object());
        let cell = cell.ok_or_else(|| wrong("a number or a text"))?;
        match (field.as_str(), &cell.key) {
            ("created" | "ended", Key::Integer(TIME_MIN..)) => Ok(cell),
            ("created" | "ended", key) if value.is_string() => match time(&key.written()) {
                Some(ms) => Ok(Cell { key: Key::Integer(ms), text: None }),
                None => Err(wrong("a time such as 2026-01-31 or 2026-01-31T12:00Z")),
            },
            ("state", key) if !STATES.contains(&key.written().as_str()) => {
                Err(FilterError::UnknownState { value: shown(&key.written()) })
            }
            ("approval", key) if !APPROVALS.contains(&key.written().as_str()) => {
                Err(FilterError::UnknownApproval { value: shown(&key.written()) })
            }
            ("duration", key) => match milliseconds(&key.written()) {
                Some(ms) => Ok(Cell { key: Key::number(ms), text: None }),
                None => Err(wrong("seconds, or a time such as 250ms, 30s, 10m or 1.5h")),
            },
            (_, Key::Text(_)) if is_number => Err(wrong("a number")),
            _ => Ok(cell),
        }
    };

    let equal = |value: &Value| cell(value).map(|cell| cell.compared(field));
    let compares = |sign| match cell(value)?.key {
        Key::NaN => Err(wrong("a number; only = and != find NaN")),
        key => Ok(Predicate::Compares(sign, key)),
    };
    let day = |value: &Value| {
        let is_day = |text: &&str| text.len() == 10 && ["created", "ended"].contains(&&**field);
        time(value.as_str().filter(is_day)?).map(|first| (first, first + DAY_MS - 1))
    };

    let predicate = match (operator, value, day(value)) {
        (Operator::Equal | Operator::NotEqual, _, Some((first, last))) => {
            Predicate::Between(first, last)
        }
        (Operator::LessOrEqual, _, Some((_, last))) => {
            Predicate::Compares("<=", Key::Integer(last))
        }
        (Operator::Greater, _, Some((_, last))) => Predicate::Compares(">", Key::Integer(last)),
        (_, Value::Array(values), _) if values.iter().any(|value| day(value).is_some()) => {
            return Err(wrong("one day with =, or the first and the last with >= and <="));
        }
        (Operator::Equal | Operator::NotEqual, Value::Null, _) => Predicate::Present,
        (Operator::Equal | Operator::NotEqual, ..) => Predicate::OneOf(vec![equal(value)?]),
        (Operator::In | Operator::NotIn, Value::Array(values), _) => {
            Predicate::OneOf(values.iter().map(equal).collect::<Result<_, _>>()?)
        }
        (Operator::In | Operator::NotIn, ..) => return Err(wrong("a list")),
        (Operator::Less, ..) => compares("<")?,
        (Operator::LessOrEqual, ..) => compares("<=")?,
        (Operator::Greater, ..) => compares(">")?,
        (Operator::GreaterOrEqual, ..) => compares(">=")?,
        (Operator::Contains, ..) if NUMBERS.contains(&field.as_str()) => {
            return Err(wrong("=, < or >, because it is a number"));
        }
        (Operator::Contains, Value::String(part), _) => match field.as_str() {
            _ if part.is_empty() => Predicate::Present,
            "text" => Predicate::Contains(part.to_lowercase()),
            _ => Predicate::Contains(part.clone()),
        },
        (Operator::Contains, ..) => return Err(wrong("a text")),
    };

    let is_negated = matches!(operator, Operator::NotEqual | Operator::NotIn) != value.is_null();
    Ok(Test { field: field.clone(), predicate, is_negated })
}

/// Parses a duration into milliseconds. A number without a unit means seconds, as in the console's
/// CSV.
fn milliseconds(text: &str) -> Option<f64> {
    let number = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit = Some(&text[number.len()..]).filter(|unit| !unit.is_empty()).unwrap_or("s");
    let unit = format!("1{unit}").parse::<Span>().ok()?.as_millis() as f64;
    // Round, because in floating point 1.001 times 1,000 is not quite 1,001.
    Some((number.trim().parse::<f64>().ok()? * unit * 1e3).round() / 1e3)
        .filter(|ms| ms.is_finite())
}

/// Parses a time into milliseconds since the Unix epoch. A time without an offset is UTC.
fn time(text: &str) -> Option<i64> {
    // Require a dash, or `20260131` would be parsed as the start of that day.
    let text = Some(text).filter(|text| text.contains('-'))?;
    let in_utc = || jiff::tz::Offset::UTC.to_timestamp(text.parse().ok()?).ok();
    text.parse::<jiff::Timestamp>().ok().or_else(in_utc).map(jiff::Timestamp::as_millisecond)
}
