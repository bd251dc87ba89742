//! One series, from a record of a file or a request.

use chrono::{DateTime, NaiveDate, NaiveDateTime};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

const LARGEST: f64 = 1e30;
const FIELDS: [&str; 4] = ["start", "target", "cat", "dynamic_feat"];
const SETTINGS: [&str; 4] = ["configuration", "num_samples", "output_types", "quantiles"];

/// A series, or a stretch of it.
#[derive(Clone, Debug)]
pub(super) struct Series {
    pub start: NaiveDateTime,
    pub cat: Vec<u32>,
    /// The length of the whole target.
    pub length: usize,
    /// 1 and the number of dynamic features.
    pub width: usize,
    /// The index of the first of the rows.
    pub first: usize,
    /// For each time the target, or NaN, and then the dynamic features. These can reach beyond the target.
    pub rows: Vec<f32>,
}

/// The fields that the job has asked not to read.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Ignored {
    pub cat: bool,
    pub dynamic_feat: bool,
}

impl Series {
    pub fn parse(record: &Map<String, Value>, ignored: Ignored) -> Result<Self, String> {
        let field = |name: &str| record.get(name).filter(|value| !value.is_null());
        let start = field("start").ok_or("`start` is missing")?;
        let start = start.as_str().and_then(time).ok_or_else(|| {
            format!("`start` is {}, expected a time such as \"2024-01-31 23:00:00\"", shown(start))
        })?;
        let target = numbers("target", field("target").ok_or("`target` is missing")?)?;
        let cat = field("cat").filter(|_| !ignored.cat).map_or(Ok(Vec::new()), categories)?;
        let features = match field("dynamic_feat").filter(|_| !ignored.dynamic_feat) {
            Some(Value::Array(features)) if features.iter().all(Value::is_array) => &features[..],
            Some(_) => return Err("`dynamic_feat` is not a list of lists of numbers".into()),
            None => &[],
        };
        let features = features.iter().map(|feature| numbers("dynamic_feat", feature));
        let features = features.collect::<Result<Vec<_>, _>>()?;
        if features.iter().flatten().any(|value| value.is_nan()) {
            return Err("`dynamic_feat` has a missing value; only `target` may have them".into());
        }
        let (length, width) = (target.len(), 1 + features.len());
        let times = features.first().map_or(length, Vec::len);
        if let Some(other) = features.iter().find(|feature| feature.len() != times) {
            let other = other.len();
            return Err(format!(
                "`dynamic_feat` has lists of {times} and {other} values, expected one length"
            ));
        }
        if times < length {
            return Err(format!(
                "`dynamic_feat` has lists of {times} values, fewer than `target` ({length})"
            ));
        }
        let mut rows = vec![f32::NAN; times * width];
        for (column, values) in [&target].into_iter().chain(&features).enumerate() {
            rows.chunks_exact_mut(width).zip(values).for_each(|(row, value)| row[column] = *value);
        }
        Ok(Self { start, cat, length, width, first: 0, rows })
    }

    /// The target and the dynamic features at an index, if this stretch has it.
    #[inline(always)]
    pub fn row(&self, index: i64) -> Option<&[f32]> {
        let at = usize::try_from(index - self.first as i64).ok()?;
        self.rows.get(at * self.width..(at + 1) * self.width)
    }

    /// NaN if it is missing.
    #[inline(always)]
    pub fn target(&self, index: i64) -> f32 {
        self.row(index).map_or(f32::NAN, |row| row[0])
    }

    /// The values of the target that are not missing.
    pub fn observed(&self) -> impl Iterator<Item = f32> {
        self.rows.iter().step_by(self.width).copied().filter(|value| !value.is_nan())
    }
}

/// The keys of a record that are not read.
pub(super) fn other_keys(record: &Map<String, Value>) -> impl Iterator<Item = &String> {
    record.keys().filter(|key| !FIELDS.contains(&key.as_str()))
}

/// What is wrong with such a key, if it was meant to have an effect. Others, such as `item_id`, are the user's own.
pub(super) fn mistake(key: &str, record: &Map<String, Value>) -> Option<String> {
    let stem = |key: &str| {
        key.to_lowercase().replace(['_', '-', ' '], "").trim_end_matches('s').to_owned()
    };
    let found = stem(key);
    let is_meant = |name: &&str| match *name {
        "dynamic_feat" => found.starts_with("dyn") || found.starts_with("featdyn"),
        "configuration" => found.starts_with("config"),
        _ => found == stem(name),
    };
    let key = data::excerpt(key);
    if SETTINGS.iter().any(is_meant) {
        return Some(format!(
            "`{key}` has no effect in a series: settings belong in `configuration`, beside `instances`"
        ));
    }
    let meant = FIELDS.into_iter().find(is_meant).filter(|name| !record.contains_key(*name))?;
    Some(format!("the field `{key}` is unknown; did you mean `{meant}`?"))
}

/// Reads a JSON object. Python writes a missing value as a bare `NaN`, which JSON does not have.
pub(super) fn object(text: &[u8]) -> Result<Map<String, Value>, String> {
    let value = serde_json::from_slice(text).or_else(|_| {
        let text = String::from_utf8_lossy(text).replace("\"NaN\"", "NaN").replace("NaN", "null");
        serde_json::from_str(&text)
    });
    match value.map_err(|error| format!("it is not JSON: {error}"))? {
        Value::Object(record) => Ok(record),
        _ => Err("it is not a JSON object".into()),
    }
}

/// A user's value, for a message.
pub(super) fn shown(value: &Value) -> String {
    format!("`{}`", data::excerpt(&value.to_string()))
}

/// The time on the clock: a time zone is left out.
fn time(text: &str) -> Option<NaiveDateTime> {
    let text = text.trim().replacen(' ', "T", 1);
    let day = |text: &str| text.parse::<NaiveDate>().ok().map(NaiveDateTime::from);
    (text.parse().ok())
        .or_else(|| day(&text))
        .or_else(|| DateTime::parse_from_rfc3339(&text).ok().map(|time| time.naive_local()))
        .or_else(|| format!("{text}:00").parse().ok())
        .or_else(|| day(&format!("{text}-01")))
}

fn numbers(name: &str, list: &Value) -> Result<Vec<f32>, String> {
    let refuse = || format!("`{name}` is {}, expected a list of numbers", shown(list));
    let number = |value: &Value| {
        let number = match value {
            Value::Null => Some(f64::NAN),
            Value::Bool(value) => Some(f64::from(*value)),
            Value::String(text) => text.trim().parse().ok(),
            _ => value.as_f64(),
        };
        let number = number.filter(|number| number.is_nan() || number.abs() <= LARGEST);
        number.map(|number| number as f32).ok_or_else(|| {
            format!("`{name}` holds {}, expected a number within ±{LARGEST:e}", shown(value))
        })
    };
    list.as_array().ok_or_else(refuse)?.iter().map(number).collect()
}

/// One number stands for a list of one.
fn categories(cat: &Value) -> Result<Vec<u32>, String> {
    let category = |value: &Value| {
        let number = value.as_f64().filter(|number| f64::from(*number as u32) == *number);
        number
            .map(|number| number as u32)
            .ok_or_else(|| format!("`cat` holds {}, expected a whole number from 0", shown(value)))
    };
    cat.as_array().map_or(std::slice::from_ref(cat), Vec::as_slice).iter().map(category).collect()
}
