//! Validates and evaluates filter conditions. The search index applies them to lists of records,
//! and event triggers apply them to single records. A *cell* is the value of one field of a record,
//! and a *kind* is a record type.

mod cell;
mod error;

use std::cmp::Ordering;
use std::collections::BTreeMap;

use api::document::closest_name;
use api::protocol::query::{COMMON_FIELDS, Condition, Operator, has_field};
use api::units::TimeSpan;
use serde_json::Value;

pub use self::cell::{Cell, CellKey, build_cells};
pub use self::error::FilterError;
use crate::kinds::{self, AnyKind, KINDS};
use crate::transaction::RecordKey;

const MAX_CONDITIONS: usize = 32;
/// Maximum number of values across all conditions of a filter.
pub const MAX_VALUES: usize = 4_000;
const STATES: [&str; 7] =
    ["queued", "starting", "running", "stopping", "stopped", "succeeded", "failed"];
const APPROVALS: [&str; 3] = ["pending", "approved", "rejected"];
/// The prefixes that a user may have left out of a field name, as in `loss` for `metrics.loss`.
pub const BARE_NAME_PREFIXES: [&str; 2] = ["metrics.", "hyperparameters."];
/// Like metrics, these fields never hold a string.
const NUMERIC_FIELDS: [&str; 4] = ["cost", "duration", "model_version", "ranks"];
/// The smallest number accepted as a timestamp, which is in 1973. A smaller one may be meant as a
/// year.
const MIN_TIMESTAMP_MS: i64 = 100_000_000_000;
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
    InIntegers(Vec<i64>),
    /// `<`, `<=`, `>` or `>=`. Numbers are compared only with numbers, and strings with strings.
    Comparison(&'static str, CellKey),
    /// Within this inclusive range.
    Between(i64, i64),
    /// A string that contains this substring.
    Contains(String),
}

/// A validated condition on one field.
#[derive(Clone, Debug)]
pub struct FieldFilter {
    /// The field, such as `state`.
    pub field: String,
    /// The requirement on the field's cell.
    pub predicate: Predicate,
    /// Whether the record must instead have no matching cell.
    pub is_negated: bool,
}

impl FieldFilter {
    /// Validates a condition. The error is a message for the user.
    pub fn new(condition: &Condition) -> Result<Self, FilterError> {
        compile_condition(condition)
    }

    /// Returns whether a record with this cell in the field passes the filter.
    pub fn matches(&self, cell: Option<&Cell>) -> bool {
        cell.is_some_and(|cell| self.predicate.matches(cell)) != self.is_negated
    }
}

impl Predicate {
    fn matches(&self, Cell { key, text }: &Cell) -> bool {
        let integer = if let CellKey::Integer(number) = key { Some(number) } else { None };
        match self {
            Self::Present => true,
            Self::Sortable => *key != CellKey::NaN,
            Self::OneOf(cells) => cells.iter().any(|other| {
                other.key == *key && (text.is_none() || other.text.is_none() || other.text == *text)
            }),
            Self::InIntegers(numbers) => integer.is_some_and(|number| numbers.contains(number)),
            Self::Comparison(symbol, bound) => {
                let is_text = |key: &CellKey| matches!(key, CellKey::Text(_));
                let has_order = *key != CellKey::NaN && is_text(key) == is_text(bound);
                has_order
                    && match key.compare(bound) {
                        Ordering::Less => symbol.starts_with('<'),
                        Ordering::Equal => symbol.ends_with('='),
                        Ordering::Greater => symbol.starts_with('>'),
                    }
            }
            Self::Between(first, last) => integer.is_some_and(|it| (first..=last).contains(&it)),
            Self::Contains(substring) => match (text, key) {
                (Some(text), _) | (None, CellKey::Text(text)) => text.contains(substring.as_str()),
                _ => false,
            },
        }
    }
}

/// Returns the record kinds with these names.
pub fn resolve_kinds(names: &[String]) -> Result<Vec<&'static dyn AnyKind>, FilterError> {
    let kind_names: Vec<&str> = KINDS.iter().map(|kind| kind.name()).collect();
    match names.iter().find(|name| kinds::by_name(name).is_none()) {
        Some(name) => {
            Err(FilterError::UnknownKind { name: sanitize_for_error(name), known: kind_names })
        }
        None if names.is_empty() => Err(FilterError::NoKind { known: kind_names }),
        None => Ok(KINDS
            .iter()
            .copied()
            .filter(|it| names.iter().any(|name| name == it.name()))
            .collect()),
    }
}

/// Returns the fields that records of these kinds can have.
pub fn filterable_fields(kinds: &[&'static dyn AnyKind]) -> Vec<&'static str> {
    let mut known_fields: Vec<&str> = COMMON_FIELDS.to_vec();
    for column in kinds.iter().flat_map(|kind| kind.columns()) {
        known_fields.extend((!known_fields.contains(column)).then_some(column));
    }
    known_fields
}

/// Returns all cells of a record, keyed by field, or `None` if it cannot be parsed.
pub fn record_cells(key: &RecordKey, json: &[u8]) -> Option<BTreeMap<String, Cell>> {
    let (envelope, row) = kinds::by_name(&key.kind)?.envelope_and_row(json).ok()?;
    let created = Cell { key: CellKey::Integer(row.created_ms.cast_signed()), text: None };
    let other_cells = build_cells(&key.kind, &key.id, &envelope, row).into_iter();
    // As in the index, the first cell for a field wins.
    Some([("created".to_owned(), created)].into_iter().chain(other_cells).rev().collect())
}

/// Checks that a filter is small enough. The error is a message for the user.
pub fn check_size(filter: &[Condition]) -> Result<(), FilterError> {
    let value_count = |condition: &Condition| condition.value.as_array().map_or(1, Vec::len);
    let conditions = filter.len();
    let values = filter.iter().map(value_count).sum::<usize>();
    if conditions > MAX_CONDITIONS || values > MAX_VALUES {
        return Err(FilterError::TooLarge { conditions, values });
    }
    Ok(())
}

/// Returns whether the bytes are UTF-8 and contain `substring`. This function lives in this crate,
/// and is never inlined, because the search is ten times slower when compiled in a crate that is
/// optimised for size.
#[inline(never)]
pub fn contains(text: &[u8], substring: &str) -> bool {
    str::from_utf8(text).is_ok_and(|text| text.contains(substring))
}

/// Truncates and escapes user input for an error message.
pub fn sanitize_for_error(text: &str) -> String {
    text.chars().take(80).flat_map(char::escape_debug).collect()
}

/// Checks that a field is among those from [`filterable_fields`]. The error is a message for the
/// user.
pub fn check_field(field: &str, known_fields: &[&str]) -> Result<(), FilterError> {
    if has_field(known_fields, field) {
        Ok(())
    } else {
        let known_fields = known_fields.iter().copied().map(str::to_owned).collect();
        Err(FilterError::UnknownField { field: field.to_owned(), known: known_fields })
    }
}

fn unknown_field_error(field: &str, known_fields: &[&str]) -> String {
    let field = sanitize_for_error(field);
    let (prefixes, plain_fields): (Vec<&str>, Vec<&str>) =
        known_fields.iter().partition(|it| it.ends_with('.'));

    // A suggestion must start with the same letter: suggest `metrics.loss` for `metric.loss`, but
    // not `cost` for `loss`.
    let (prefix, name) =
        field.split_at(field.find('.').map_or(field.len(), |dot_index| dot_index + 1));
    let prefix =
        if prefix.starts_with("param") && !name.is_empty() { "hyperparameters." } else { prefix };
    let suggestion =
        closest_name(prefix, if prefix.ends_with('.') { &prefixes } else { &plain_fields });
    let suggestion = suggestion.filter(|suggestion| {
        suggestion.get(..1).is_some_and(|first| prefix.to_lowercase().starts_with(first))
    });

    let hints: Vec<String> = match suggestion {
        Some(suggestion) => vec![format!("`{suggestion}{name}`")],
        None => BARE_NAME_PREFIXES
            .iter()
            .filter(|it| known_fields.contains(it))
            .map(|it| format!("`{it}{field}`"))
            .collect(),
    };
    let hint = (!hints.is_empty()).then(|| format!("; did you mean {}?", hints.join(" or ")));

    let valid_fields = known_fields
        .iter()
        .map(|it| format!("{it}{}", if it.ends_with('.') { "NAME" } else { "" }));
    format!(
        "unknown field `{field}`{} (valid: {})",
        hint.unwrap_or_default(),
        Vec::from_iter(valid_fields).join(", ")
    )
}

fn compile_condition(
    Condition { field, operator, value, .. }: &Condition,
) -> Result<FieldFilter, FilterError> {
    let mismatch_error = |expected: &'static str| {
        let actual = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        FilterError::InvalidComparison {
            field: sanitize_for_error(field),
            value: sanitize_for_error(&actual),
            expected,
        }
    };

    // This flag counts as true when its cell is present, so the condition tests for presence.
    if field == "discarded" {
        let is_set = match value.as_str().map_or(value.as_bool(), |text| text.parse().ok()) {
            _ if !matches!(operator, Operator::Equal | Operator::NotEqual) => None,
            parsed => parsed.or(value.is_null().then_some(false)),
        };
        let is_set = is_set.ok_or_else(|| mismatch_error("= true or = false"))?;
        let is_negated = is_set != (*operator == Operator::Equal);
        return Ok(FieldFilter { field: field.clone(), predicate: Predicate::Present, is_negated });
    }

    let is_number = field.starts_with("metrics.") || NUMERIC_FIELDS.contains(&field.as_str());
    let to_cell = |value: &Value| {
        let cell =
            Cell::from_json(field, value).filter(|_| !value.is_array() && !value.is_object());
        let cell = cell.ok_or_else(|| mismatch_error("a number or a string"))?;
        match (field.as_str(), &cell.key) {
            ("created" | "ended", CellKey::Integer(MIN_TIMESTAMP_MS..)) => Ok(cell),
            ("created" | "ended", key) if value.is_string() => {
                match parse_timestamp_ms(&key.to_text()) {
                    Some(ms) => Ok(Cell { key: CellKey::Integer(ms), text: None }),
                    None => Err(mismatch_error("a time such as 2026-01-31 or 2026-01-31T12:00Z")),
                }
            }
            ("state", key) if !STATES.contains(&key.to_text().as_str()) => {
                Err(FilterError::UnknownState { value: sanitize_for_error(&key.to_text()) })
            }
            ("approval", key) if !APPROVALS.contains(&key.to_text().as_str()) => {
                Err(FilterError::UnknownApproval { value: sanitize_for_error(&key.to_text()) })
            }
            ("duration", key) => match parse_duration_ms(&key.to_text()) {
                Some(ms) => Ok(Cell { key: CellKey::from_number(ms), text: None }),
                None => Err(mismatch_error("seconds, or a time such as 250ms, 30s, 10m or 1.5h")),
            },
            (_, CellKey::Text(_)) if is_number => Err(mismatch_error("a number")),
            _ => Ok(cell),
        }
    };

    let equality_cell = |value: &Value| to_cell(value).map(|cell| cell.for_equality(field));
    let comparison = |symbol| match to_cell(value)?.key {
        CellKey::NaN => Err(mismatch_error("a number; only = and != find NaN")),
        key => Ok(Predicate::Comparison(symbol, key)),
    };
    // A date without a time, such as `2026-01-31` (10 characters), stands for the whole day.
    let day_range = |value: &Value| {
        let is_day = |text: &&str| text.len() == 10 && ["created", "ended"].contains(&&**field);
        parse_timestamp_ms(value.as_str().filter(is_day)?).map(|first| (first, first + DAY_MS - 1))
    };

    let predicate = match (operator, value, day_range(value)) {
        (Operator::Equal | Operator::NotEqual, _, Some((first, last))) => {
            Predicate::Between(first, last)
        }
        (Operator::LessOrEqual, _, Some((_, last))) => {
            Predicate::Comparison("<=", CellKey::Integer(last))
        }
        (Operator::Greater, _, Some((_, last))) => {
            Predicate::Comparison(">", CellKey::Integer(last))
        }
        (_, Value::Array(values), _) if values.iter().any(|value| day_range(value).is_some()) => {
            return Err(mismatch_error("one day with =, or a date range with >= and <="));
        }
        (Operator::Equal | Operator::NotEqual, Value::Null, _) => Predicate::Present,
        (Operator::Equal | Operator::NotEqual, ..) => Predicate::OneOf(vec![equality_cell(value)?]),
        (Operator::In | Operator::NotIn, Value::Array(values), _) => {
            Predicate::OneOf(values.iter().map(equality_cell).collect::<Result<_, _>>()?)
        }
        (Operator::In | Operator::NotIn, ..) => return Err(mismatch_error("a list")),
        (Operator::Less, ..) => comparison("<")?,
        (Operator::LessOrEqual, ..) => comparison("<=")?,
        (Operator::Greater, ..) => comparison(">")?,
        (Operator::GreaterOrEqual, ..) => comparison(">=")?,
        (Operator::Contains, ..) if NUMERIC_FIELDS.contains(&field.as_str()) => {
            return Err(mismatch_error("=, < or >, because it is a number"));
        }
        (Operator::Contains, Value::String(substring), _) => match field.as_str() {
            _ if substring.is_empty() => Predicate::Present,
            "text" => Predicate::Contains(substring.to_lowercase()),
            _ => Predicate::Contains(substring.clone()),
        },
        (Operator::Contains, ..) => return Err(mismatch_error("a string")),
    };

    // `= null` means "not present", so a null value flips the negation.
    let is_negated = matches!(operator, Operator::NotEqual | Operator::NotIn) != value.is_null();
    Ok(FieldFilter { field: field.clone(), predicate, is_negated })
}

/// Parses a duration into milliseconds. A number without a unit means seconds, as in the console's
/// CSV.
fn parse_duration_ms(text: &str) -> Option<f64> {
    let number = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit = Some(&text[number.len()..]).filter(|unit| !unit.is_empty()).unwrap_or("s");
    let unit = format!("1{unit}").parse::<TimeSpan>().ok()?.as_millis() as f64;
    // Round, because in floating point 1.001 times 1,000 is not quite 1,001.
    Some((number.trim().parse::<f64>().ok()? * unit * 1e3).round() / 1e3)
        .filter(|ms| ms.is_finite())
}

/// Parses a time into milliseconds since the Unix epoch. A time without an offset is UTC.
fn parse_timestamp_ms(text: &str) -> Option<i64> {
    // Require a dash, or `20260131` would be parsed as the start of that day.
    let text = Some(text).filter(|text| text.contains('-'))?;
    let in_utc = || jiff::tz::Offset::UTC.to_timestamp(text.parse().ok()?).ok();
    text.parse::<jiff::Timestamp>().ok().or_else(in_utc).map(jiff::Timestamp::as_millisecond)
}
