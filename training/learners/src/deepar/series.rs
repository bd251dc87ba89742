//! Parses one time series from a record in a file or request.

use chrono::{DateTime, NaiveDate, NaiveDateTime};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

const MAX_MAGNITUDE: f64 = 1e30;
const SERIES_FIELDS: [&str; 4] = ["start", "target", "cat", "dynamic_feat"];
const INFERENCE_SETTINGS: [&str; 4] = ["configuration", "num_samples", "output_types", "quantiles"];

/// A time series, or a contiguous slice of one.
#[derive(Clone, Debug)]
pub(super) struct TimeSeries {
    pub start: NaiveDateTime,
    /// The value of each categorical feature.
    pub cat: Vec<u32>,
    /// The length of the full target, even for a slice.
    pub length: usize,
    /// Values per row: one for the target, plus the dynamic features.
    pub width: usize,
    /// The time index of the first row in `rows`.
    pub first_index: usize,
    /// For each time step, the target (NaN if missing) and then the dynamic features, which can
    /// extend past the target's end.
    pub rows: Vec<f32>,
}

/// The optional fields that the job is configured to ignore.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct IgnoredFields {
    pub cat: bool,
    pub dynamic_feat: bool,
}

impl TimeSeries {
    pub fn parse(record: &Map<String, Value>, ignored: IgnoredFields) -> Result<Self, String> {
        let field = |name: &str| record.get(name).filter(|value| !value.is_null());
        let start = field("start").ok_or("`start` is missing")?;
        let start = start.as_str().and_then(parse_timestamp).ok_or_else(|| {
            format!(
                "`start` is {}, expected a time such as \"2024-01-31 23:00:00\"",
                quote_value(start)
            )
        })?;
        let target = parse_numbers("target", field("target").ok_or("`target` is missing")?)?;
        let cat = field("cat").filter(|_| !ignored.cat).map_or(Ok(Vec::new()), parse_categories)?;

        let features = match field("dynamic_feat").filter(|_| !ignored.dynamic_feat) {
            Some(Value::Array(features)) if features.iter().all(Value::is_array) => &features[..],
            Some(_) => return Err("`dynamic_feat` is not a list of lists of numbers".into()),
            None => &[],
        };
        let features = features.iter().map(|feature| parse_numbers("dynamic_feat", feature));
        let features = features.collect::<Result<Vec<_>, _>>()?;
        if features.iter().flatten().any(|value| value.is_nan()) {
            return Err("`dynamic_feat` has a missing value; only `target` may have them".into());
        }

        let length = target.len();
        let width = 1 + features.len();
        let time_steps = features.first().map_or(length, Vec::len);
        if let Some(mismatched) = features.iter().find(|feature| feature.len() != time_steps) {
            let other_length = mismatched.len();
            return Err(format!(
                "`dynamic_feat` has lists of {time_steps} and {other_length} values, expected equal lengths"
            ));
        }
        if time_steps < length {
            return Err(format!(
                "`dynamic_feat` has lists of {time_steps} values, fewer than `target` ({length})"
            ));
        }

        let mut rows = vec![f32::NAN; time_steps * width];
        for (column, values) in [&target].into_iter().chain(&features).enumerate() {
            rows.chunks_exact_mut(width).zip(values).for_each(|(row, value)| row[column] = *value);
        }
        Ok(Self { start, cat, length, width, first_index: 0, rows })
    }

    /// Returns the target and dynamic features at `index`, if this slice contains it.
    #[inline(always)]
    pub fn row(&self, index: i64) -> Option<&[f32]> {
        let offset = usize::try_from(index - self.first_index as i64).ok()?;
        self.rows.get(offset * self.width..(offset + 1) * self.width)
    }

    /// Returns the target at `index`, or NaN if it is missing.
    #[inline(always)]
    pub fn target(&self, index: i64) -> f32 {
        self.row(index).map_or(f32::NAN, |row| row[0])
    }

    /// Returns the target values that are not missing.
    pub fn observed_values(&self) -> impl Iterator<Item = f32> {
        self.rows.iter().step_by(self.width).copied().filter(|value| !value.is_nan())
    }
}

/// Returns the record's keys that are not series fields.
pub(super) fn unknown_keys(record: &Map<String, Value>) -> impl Iterator<Item = &String> {
    record.keys().filter(|key| !SERIES_FIELDS.contains(&key.as_str()))
}

/// Returns a message if an unknown key looks like a misspelled field or a misplaced setting. Other
/// keys, such as `item_id`, are allowed.
pub(super) fn diagnose_unknown_key(key: &str, record: &Map<String, Value>) -> Option<String> {
    let stem = |key: &str| {
        key.to_lowercase().replace(['_', '-', ' '], "").trim_end_matches('s').to_owned()
    };
    let key_stem = stem(key);
    let resembles = |name: &&str| match *name {
        "dynamic_feat" => key_stem.starts_with("dyn") || key_stem.starts_with("featdyn"),
        "configuration" => key_stem.starts_with("config"),
        _ => key_stem == stem(name),
    };

    let key = data::excerpt(key);
    if INFERENCE_SETTINGS.iter().any(resembles) {
        return Some(format!(
            "`{key}` has no effect in a series: settings belong in `configuration`, next to `instances`"
        ));
    }
    let intended_field =
        SERIES_FIELDS.into_iter().find(resembles).filter(|name| !record.contains_key(*name))?;
    Some(format!("the field `{key}` is unknown; did you mean `{intended_field}`?"))
}

/// Parses a JSON object, also accepting the bare `NaN` that Python writes for missing values.
pub(super) fn parse_json_object(text: &[u8]) -> Result<Map<String, Value>, String> {
    let value = serde_json::from_slice(text).or_else(|_| {
        let text = String::from_utf8_lossy(text).replace("\"NaN\"", "NaN").replace("NaN", "null");
        serde_json::from_str(&text)
    });
    match value.map_err(|error| format!("it is not JSON: {error}"))? {
        Value::Object(record) => Ok(record),
        _ => Err("it is not a JSON object".into()),
    }
}

/// Formats a user-supplied value for an error message.
pub(super) fn quote_value(value: &Value) -> String {
    format!("`{}`", data::excerpt(&value.to_string()))
}

/// Parses a wall-clock time, ignoring any time zone.
fn parse_timestamp(text: &str) -> Option<NaiveDateTime> {
    let text = text.trim().replacen(' ', "T", 1);
    let parse_date = |text: &str| text.parse::<NaiveDate>().ok().map(NaiveDateTime::from);
    (text.parse().ok())
        .or_else(|| parse_date(&text))
        .or_else(|| DateTime::parse_from_rfc3339(&text).ok().map(|time| time.naive_local()))
        .or_else(|| format!("{text}:00").parse().ok())
        .or_else(|| parse_date(&format!("{text}-01")))
}

fn parse_numbers(name: &str, list: &Value) -> Result<Vec<f32>, String> {
    let not_a_list = || format!("`{name}` is {}, expected a list of numbers", quote_value(list));
    let parse_number = |value: &Value| {
        let number = match value {
            Value::Null => Some(f64::NAN),
            Value::Bool(value) => Some(f64::from(*value)),
            Value::String(text) => text.trim().parse().ok(),
            _ => value.as_f64(),
        };
        let number = number.filter(|number| number.is_nan() || number.abs() <= MAX_MAGNITUDE);
        number.map(|number| number as f32).ok_or_else(|| {
            format!(
                "`{name}` contains {}, expected a number within ±{MAX_MAGNITUDE:e}",
                quote_value(value)
            )
        })
    };
    list.as_array().ok_or_else(not_a_list)?.iter().map(parse_number).collect()
}

/// Parses `cat`. A single number is treated as a one-element list.
fn parse_categories(cat: &Value) -> Result<Vec<u32>, String> {
    let category = |value: &Value| {
        let number = value.as_f64().filter(|number| f64::from(*number as u32) == *number);
        number.map(|number| number as u32).ok_or_else(|| {
            format!("`cat` holds {}, expected a whole number from 0", quote_value(value))
        })
    };
    cat.as_array().map_or(std::slice::from_ref(cat), Vec::as_slice).iter().map(category).collect()
}
