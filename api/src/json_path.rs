//! The subset of JSONPath that SageMaker supports, for batch transform filters and pipeline step
//! properties: `$`, `.name`, `['a','b']`, `[0,-1]`, `[1:]` and `*`. The leading `$` is optional.

mod error;

use std::fmt;
use std::str::FromStr;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

pub use self::error::JsonPathError;
use crate::document::closest_name;

/// The longest path, in bytes.
const MAX_PATH_BYTES: usize = 1_024;
/// How many bytes larger than its document a selection may become by repeating values.
const MAX_REPEATED_BYTES: usize = 8 << 20;
const TOO_MANY_REPEATS: &str =
    "the path repeats more than 8 MiB of the data: select each value once";
/// The members by which SageMaker names the elements of lists, as in `Outputs['train']`.
const LIST_KEYS: [&str; 5] = ["OutputName", "InputName", "MetricName", "ChannelName", "Name"];

/// A path into a JSON document, or to columns of a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct JsonPath {
    text: String,
    steps: Vec<PathStep>,
}

/// One step of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathStep {
    /// `.name` or `['name']`.
    Name(String),
    /// `[2]`, or `[-1]` for the last element.
    Index(i64),
    /// `['a','b']`.
    Names(Vec<String>),
    /// `[0,2:4,-1]` or `[1:]`.
    Parts(Vec<IndexSelector>),
    /// `.*` or `[*]`.
    All,
}

/// Selects elements of a list. Negative indices count from the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexSelector {
    /// A single element, which must exist.
    One(i64),
    /// A half-open range of elements.
    Range(Option<i64>, Option<i64>),
}

impl JsonPath {
    /// Returns the path's steps. A path without steps selects the whole document.
    pub fn steps(&self) -> &[PathStep] {
        &self.steps
    }

    /// Returns the single value that the path names. In a list, a name matches the element with
    /// that `OutputName`, `MetricName` or similar key.
    ///
    /// # Errors
    /// The error says which step found nothing, and what is there instead.
    pub fn get<'a>(&self, document: &'a Value) -> Result<&'a Value, JsonPathError> {
        follow_steps(&self.steps, document)
    }

    /// Returns the selected parts of a JSON string, preserving number literals and order. Several
    /// names yield an object, and other multi-value steps yield a list.
    ///
    /// # Errors
    /// Fails if the string is not JSON, or lacks something that the path names.
    pub fn select(&self, json: &str) -> Result<String, JsonPathError> {
        // The braces make a mutable temporary copy of the constant.
        select_steps(&self.steps, parse::<&RawValue>(json)?.get(), &mut { MAX_REPEATED_BYTES })
    }
}

/// Like [`JsonPath::get`], for a slice of a path's steps.
///
/// # Errors
/// See [`JsonPath::get`].
pub fn follow_steps<'a>(
    steps: &[PathStep],
    document: &'a Value,
) -> Result<&'a Value, JsonPathError> {
    steps.iter().try_fold(document, |value, step| match (step, value) {
        (PathStep::Name(name), Value::Object(members)) => members
            .get(name)
            .ok_or_else(|| missing_name_error(name, members.keys().map(String::as_str))),
        (PathStep::Name(name), Value::Array(elements)) => {
            let key = |element: &'a Value| LIST_KEYS.iter().find_map(|key| element[key].as_str());
            let matching_element = elements.iter().find(|element| key(element) == Some(name));
            matching_element
                .ok_or_else(|| missing_name_error(name, elements.iter().filter_map(key)))
        }
        (PathStep::Index(index), Value::Array(elements)) => {
            Ok(&elements[resolve_index(*index, elements.len())?])
        }
        (PathStep::Name(_) | PathStep::Index(_), _) => {
            Err(step.type_mismatch_error(&value.to_string()))
        }
        _ => Err(JsonPathError::SeveralValues),
    })
}

/// Applies `steps` to a JSON string.
///
/// A step such as `[0,0]` duplicates values, so a path could grow the output exponentially.
/// `repeat_budget` is the number of bytes that duplicates may still add.
fn select_steps(
    steps: &[PathStep],
    json: &str,
    repeat_budget: &mut usize,
) -> Result<String, JsonPathError> {
    let Some((step, rest)) = steps.split_first() else { return Ok(json.to_owned()) };

    let mut select_in_each =
        |names: &[String], values: Vec<&str>| -> Result<Vec<String>, JsonPathError> {
            let texts = names.iter().map(String::as_str).chain(values.iter().copied());
            let bytes: usize = texts.map(|text| text.len() + 1).sum();
            *repeat_budget = repeat_budget
                .checked_sub(bytes.saturating_sub(json.len()))
                .ok_or(JsonPathError::TooManyRepeats)?;
            values.iter().map(|value| select_steps(rest, value, repeat_budget)).collect()
        };
    let to_json_array = |values: Vec<String>| format!("[{}]", values.join(","));

    match (step, json.as_bytes().first()) {
        (PathStep::Name(name), Some(b'{')) => {
            select_steps(rest, find_member(&object_members(json)?, name)?, repeat_budget)
        }
        (PathStep::Names(names), Some(b'{')) => {
            let fields = object_members(json)?;
            let values =
                names.iter().map(|name| find_member(&fields, name)).collect::<Result<_, _>>()?;
            let format_member =
                |(name, value): (&String, _)| format!("{}:{value}", Value::from(&**name));
            let pairs =
                Vec::from_iter(names.iter().zip(select_in_each(names, values)?).map(format_member));
            Ok(format!("{{{}}}", pairs.join(",")))
        }
        (PathStep::All, Some(b'{')) => {
            select_in_each(&[], object_members(json)?.into_iter().map(|(_, it)| it).collect())
                .map(to_json_array)
        }
        (PathStep::Index(_) | PathStep::Parts(_) | PathStep::All, Some(b'[')) => {
            let elements: Vec<&RawValue> = parse(json)?;
            let indices = step.positions(elements.len())?.into_iter();
            let selected_values: Vec<&str> = indices.map(|offset| elements[offset].get()).collect();
            match step {
                PathStep::Index(_) => select_steps(rest, selected_values[0], repeat_budget),
                _ => select_in_each(&[], selected_values).map(to_json_array),
            }
        }
        _ => Err(step.type_mismatch_error(json)),
    }
}

/// Returns the name and raw JSON of each member of an object, in order.
///
/// # Errors
/// Fails if the string is not a JSON object.
pub fn object_members(json: &str) -> Result<Vec<(String, &str)>, JsonPathError> {
    struct Members<'a>(Vec<(String, &'a str)>);

    impl<'de> Visitor<'de> for Members<'de> {
        type Value = Self;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
            while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
                self.0.push((name, value.get()));
            }
            Ok(self)
        }
    }

    impl<'de> Deserialize<'de> for Members<'de> {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            deserializer.deserialize_map(Self(Vec::new()))
        }
    }

    Ok(parse::<Members<'_>>(json)?.0)
}

fn find_member<'a>(members: &[(String, &'a str)], name: &str) -> Result<&'a str, JsonPathError> {
    let raw_value =
        members.iter().rfind(|(member_name, _)| member_name == name).map(|(_, value)| *value);
    raw_value.ok_or_else(|| {
        missing_name_error(name, members.iter().map(|(member_name, _)| member_name.as_str()))
    })
}

fn parse<'a, T: Deserialize<'a>>(json: &'a str) -> Result<T, JsonPathError> {
    serde_json::from_str(json).map_err(JsonPathError::InvalidJson)
}

fn missing_name_error<'a>(
    name: &str,
    available_names: impl Iterator<Item = &'a str>,
) -> JsonPathError {
    let available_names = available_names.take(1_000).map(str::to_owned).collect();
    JsonPathError::MissingMember { name: name.to_owned(), known: available_names }
}

/// Formats the message for a missing member, suggesting the closest known name.
fn describe_missing_member(name: &str, available_names: &[String]) -> String {
    let available_names: Vec<&str> = available_names.iter().map(String::as_str).collect();
    match closest_name(name, &available_names) {
        Some(suggestion) => format!("there is no `{name}`: did you mean `{suggestion}`?"),
        None if available_names.is_empty() => format!("there is no `{name}`: the object is empty"),
        None if available_names.len() > 12 => {
            format!("there is no `{name}`; available: {}, …", available_names[..12].join(", "))
        }
        None => format!("there is no `{name}`, only {}", available_names.join(", ")),
    }
}

fn resolve_index(index: i64, length: usize) -> Result<usize, JsonPathError> {
    let offset = if index < 0 { index.saturating_add(length as i64) } else { index };
    let offset = usize::try_from(offset).ok().filter(|offset| *offset < length);
    offset.ok_or(JsonPathError::IndexOutOfBounds { index, length })
}

impl PathStep {
    /// Returns the indices that this step selects from a list or row of this length.
    ///
    /// # Errors
    /// Fails if the step selects by name, an index is out of range, or too many values are
    /// repeated.
    pub fn positions(&self, length: usize) -> Result<Vec<usize>, JsonPathError> {
        let clamp_bound = |number: i64| {
            let offset = if number < 0 { number.saturating_add(length as i64) } else { number };
            offset.clamp(0, length as i64) as usize
        };

        match self {
            Self::Index(index) => Ok(vec![resolve_index(*index, length)?]),
            Self::All => Ok((0..length).collect()),
            Self::Parts(parts) => parts.iter().try_fold(Vec::new(), |mut indices, part| {
                match *part {
                    IndexSelector::One(index) => indices.push(resolve_index(index, length)?),
                    IndexSelector::Range(from, to) => {
                        indices.extend(from.map_or(0, clamp_bound)..to.map_or(length, clamp_bound));
                    }
                }
                // Each repeated element adds at least two bytes: one character and a comma.
                let is_within_limit = indices.len() <= length + MAX_REPEATED_BYTES / 2;
                if is_within_limit { Ok(indices) } else { Err(JsonPathError::TooManyRepeats) }
            }),
            // The error takes the value's type from its first character, and "[" means a list.
            Self::Name(_) | Self::Names(_) => Err(self.type_mismatch_error("[")),
        }
    }

    fn type_mismatch_error(&self, json: &str) -> JsonPathError {
        let actual_type = match json.as_bytes().first() {
            Some(b'{') => "an object",
            Some(b'[') => "a list",
            Some(b'"') => "a string",
            Some(b'n') => "null",
            Some(b't' | b'f') => "a boolean",
            _ => "a number",
        };

        match self {
            Self::Name(name) => {
                JsonPathError::ExpectedObject { found: actual_type, name: name.clone() }
            }
            Self::Names(names) => {
                JsonPathError::ExpectedObject { found: actual_type, name: names[0].clone() }
            }
            _ => JsonPathError::ExpectedList { found: actual_type },
        }
    }
}

impl FromStr for JsonPath {
    type Err = JsonPathError;

    fn from_str(text: &str) -> Result<Self, JsonPathError> {
        if text.len() > MAX_PATH_BYTES {
            return Err(JsonPathError::TooLong { bytes: text.len() });
        }

        let normalized = match text.trim().strip_prefix('$') {
            Some(rest) => rest.to_owned(),
            None if text.trim().starts_with('[') => text.trim().to_owned(),
            None => format!(".{}", text.trim()),
        };

        let mut rest = normalized.as_str();
        let mut steps = Vec::new();
        while !rest.is_empty() {
            let (step, remainder) = parse_step(rest).ok_or_else(|| JsonPathError::Syntax {
                path: text.to_owned(),
                rest: rest.to_owned(),
            })?;
            steps.push(step);
            rest = remainder;
        }

        Ok(Self { text: text.to_owned(), steps })
    }
}

/// Parses the first step of a path, and returns it with the remainder.
fn parse_step(text: &str) -> Option<(PathStep, &str)> {
    let text = text.strip_prefix('.').filter(|rest| rest.starts_with('[')).unwrap_or(text);
    if let Some(rest) = text.strip_prefix('.') {
        let (name, rest) = rest.split_at(rest.find(['.', '[', ']']).unwrap_or(rest.len()));
        let step = if name == "*" { PathStep::All } else { PathStep::Name(name.to_owned()) };
        return (!name.is_empty()).then_some((step, rest));
    }

    let mut rest = text.strip_prefix('[')?.trim_start();
    let mut names = Vec::new();
    while let Some(quote) = rest.chars().next().filter(|first| matches!(first, '\'' | '"')) {
        let (name, remainder) = rest[1..].split_once(quote)?;
        names.push(name.to_owned());
        if let Some(remainder) = remainder.trim_start().strip_prefix(']') {
            let step = if names.len() == 1 {
                PathStep::Name(names.pop()?)
            } else {
                PathStep::Names(names)
            };
            return Some((step, remainder));
        }
        rest = remainder.trim_start().strip_prefix(',')?.trim_start();
    }

    let (inner, rest) = rest.split_once(']').filter(|_| names.is_empty())?;
    if inner.trim() == "*" {
        return Some((PathStep::All, rest));
    }

    let parse_bound = |text: &str| match text.trim() {
        "" => Some(None),
        number => number.parse().ok().map(Some),
    };
    let parse_selector = |text: &str| match text.split_once(':') {
        Some((from, to)) => Some(IndexSelector::Range(parse_bound(from)?, parse_bound(to)?)),
        None => parse_bound(text)?.map(IndexSelector::One),
    };

    let parts: Vec<IndexSelector> = inner.split(',').map(parse_selector).collect::<Option<_>>()?;
    Some((
        if let [IndexSelector::One(index)] = parts[..] {
            PathStep::Index(index)
        } else {
            PathStep::Parts(parts)
        },
        rest,
    ))
}

impl fmt::Display for JsonPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

api_job::impl_string_conversions!(JsonPath);

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn path(text: &str) -> JsonPath {
        text.parse().expect("a path")
    }

    #[test]
    fn properties_are_found_in_objects_and_in_named_lists() {
        let document = json!({
            "Outputs": [{ "OutputName": "test" }, { "OutputName": "train", "S3Output": { "S3Uri": "s3://b" } }],
            "metrics": { "mse": { "value": 2.5 }, "a.b": [1, 2] },
        });
        let get = |text| path(text).get(&document).cloned().map_err(String::from);

        assert_eq!(get("Outputs['train'].S3Output.S3Uri"), Ok(json!("s3://b")));
        assert_eq!(get("$.metrics.mse.value"), Ok(json!(2.5)));
        assert_eq!(get("metrics[\"a.b\"][-1]"), Ok(json!(2)));
        assert_eq!(
            get("metrics.mse.valeu"),
            Err("there is no `valeu`: did you mean `value`?".into())
        );
        assert_eq!(
            get("Outputs[2]"),
            Err("there is no index [2] in a list of length 2, counted from 0".into())
        );
        assert!(get("Outputs[*]").is_err());
    }

    #[test]
    fn selections_keep_numbers_and_order() {
        let json =
            r#" {"z": 12345678901234567890123, "f": [1.10, 2, 3, 4], "o": [{"a": 1}, {"a": 2}]}"#;
        let select = |text| path(text).select(json).unwrap_or_else(String::from);

        assert_eq!(select("$['z', 'f']"), r#"{"z":12345678901234567890123,"f":[1.10, 2, 3, 4]}"#);
        assert_eq!(select("$.f[0,2:]"), "[1.10,3,4]");
        assert_eq!(select("$.f[:-3]"), "[1.10]");
        assert_eq!(select("$.f[-1]"), "4");
        assert_eq!(select("$.o[*].a"), "[1,2]");
        assert_eq!(select("$.z[0]"), "found a number, expected a list");
    }

    #[test]
    fn short_inputs_parse_or_fail_without_panicking() {
        for text in ["", "$..a", "$[?(@.a)]", "$[1", "$['a',0]", "$[1:2:3]", "$a", "a.", "$[]"] {
            assert!(text.parse::<JsonPath>().is_err(), "{text}");
        }

        let tokens = ["$", ".", "[", "]", "'", ",", ":", "-1", "é", "*"];
        // Try every sequence of five tokens: each decimal digit of `number` selects one token.
        for number in 0..100_000_usize {
            let text: String =
                (0..5).map(|offset| tokens[number / 10_usize.pow(offset) % 10]).collect();
            if let Ok(path) = text.parse::<JsonPath>() {
                let selected = path.select(r#"[{"é":[]},[0]]"#);
                assert!(selected.iter().all(|json| parse::<Value>(json).is_ok()), "{text}");
            }
        }
    }

    #[test]
    fn output_growth_from_repeated_values_is_limited() {
        let value = format!("\"{}\"", "a".repeat(1 << 16));
        let lists = format!("{}{value}{}", "[".repeat(40), "]".repeat(40));
        let objects = format!("{}{value}{}", "{\"a\":".repeat(40), "}".repeat(40));

        for (step, json) in [("[0,0]", &lists), ("[:,:]", &lists), ("['a','a']", &objects)] {
            assert_eq!(
                path(&step.repeat(40)).select(json).map_err(String::from),
                Err(TOO_MANY_REPEATS.into())
            );
        }

        assert_eq!(
            path("[0,0][:,:]").select("[[1]]").map_err(String::from).as_deref(),
            Ok("[[1,1],[1,1]]")
        );
        let ranges = path(&format!("[{}:]", ":,".repeat(500)));
        assert_eq!(
            ranges.steps()[0].positions(1 << 20).map_err(String::from),
            Err(TOO_MANY_REPEATS.into())
        );
    }
}
