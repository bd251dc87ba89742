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
use crate::document::nearest;

/// The longest path, in bytes.
const BYTES_MAX: usize = 1_024;
/// How many bytes larger than its document a selection may become by repeating values.
const REPEATED_BYTES_MAX: usize = 8 << 20;
const REPEATS: &str = "the path repeats more than 8 MiB of the data: select each value once";
/// The members by which SageMaker names the elements of lists, as in `Outputs['train']`.
const LIST_KEYS: [&str; 5] = ["OutputName", "InputName", "MetricName", "ChannelName", "Name"];

/// A path into a JSON document, or to columns of a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct JsonPath {
    text: String,
    steps: Vec<Step>,
}

/// One step of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// `.name` or `['name']`.
    Name(String),
    /// `[2]`, or `[-1]` for the last element.
    Index(i64),
    /// `['a','b']`.
    Names(Vec<String>),
    /// `[0,2:4,-1]` or `[1:]`.
    Parts(Vec<Part>),
    /// `.*` or `[*]`.
    All,
}

/// Selects elements of a list. Negative indices count from the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// A single element, which must exist.
    One(i64),
    /// A half-open range of elements.
    Range(Option<i64>, Option<i64>),
}

impl JsonPath {
    /// Returns the path's steps. A path without steps selects the whole document.
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    /// Returns the single value that the path names. In a list, a name matches the element with
    /// that `OutputName`, `MetricName` or similar key.
    ///
    /// # Errors
    /// The error says which step found nothing, and what is there instead.
    pub fn get<'a>(&self, document: &'a Value) -> Result<&'a Value, JsonPathError> {
        follow(&self.steps, document)
    }

    /// Returns the selected parts of a JSON string, preserving number literals and order. Several
    /// names yield an object, and other multi-value steps yield a list.
    ///
    /// # Errors
    /// Fails if the string is not JSON, or lacks something that the path names.
    pub fn select(&self, json: &str) -> Result<String, JsonPathError> {
        select(&self.steps, parse::<&RawValue>(json)?.get(), &mut { REPEATED_BYTES_MAX })
    }
}

/// Like [`JsonPath::get`], for a slice of a path's steps.
///
/// # Errors
/// See [`JsonPath::get`].
pub fn follow<'a>(steps: &[Step], document: &'a Value) -> Result<&'a Value, JsonPathError> {
    steps.iter().try_fold(document, |value, step| match (step, value) {
        (Step::Name(name), Value::Object(members)) => {
            members.get(name).ok_or_else(|| absent(name, members.keys().map(String::as_str)))
        }
        (Step::Name(name), Value::Array(elements)) => {
            let key = |element: &'a Value| LIST_KEYS.iter().find_map(|key| element[key].as_str());
            let found = elements.iter().find(|element| key(element) == Some(name));
            found.ok_or_else(|| absent(name, elements.iter().filter_map(key)))
        }
        (Step::Index(index), Value::Array(elements)) => {
            Ok(&elements[position(*index, elements.len())?])
        }
        (Step::Name(_) | Step::Index(_), _) => Err(step.misfit(&value.to_string())),
        _ => Err(JsonPathError::SeveralValues),
    })
}

/// Applies `steps` to a JSON string. `repeat_budget` is the number of extra bytes that repeated
/// values may still add, because every step can multiply the output.
fn select(steps: &[Step], json: &str, spare: &mut usize) -> Result<String, JsonPathError> {
    let Some((step, rest)) = steps.split_first() else { return Ok(json.to_owned()) };

    let mut each = |names: &[String], values: Vec<&str>| -> Result<Vec<String>, JsonPathError> {
        let texts = names.iter().map(String::as_str).chain(values.iter().copied());
        let bytes: usize = texts.map(|text| text.len() + 1).sum();
        *spare = spare
            .checked_sub(bytes.saturating_sub(json.len()))
            .ok_or(JsonPathError::TooManyRepeats)?;
        values.iter().map(|value| select(rest, value, spare)).collect()
    };
    let list = |values: Vec<String>| format!("[{}]", values.join(","));

    match (step, json.as_bytes().first()) {
        (Step::Name(name), Some(b'{')) => select(rest, member(&members(json)?, name)?, spare),
        (Step::Names(names), Some(b'{')) => {
            let all = members(json)?;
            let values = names.iter().map(|name| member(&all, name)).collect::<Result<_, _>>()?;
            let pair = |(name, value): (&String, _)| format!("{}:{value}", Value::from(&**name));
            let pairs = Vec::from_iter(names.iter().zip(each(names, values)?).map(pair));
            Ok(format!("{{{}}}", pairs.join(",")))
        }
        (Step::All, Some(b'{')) => {
            each(&[], members(json)?.into_iter().map(|(_, it)| it).collect()).map(list)
        }
        (Step::Index(_) | Step::Parts(_) | Step::All, Some(b'[')) => {
            let elements: Vec<&RawValue> = parse(json)?;
            let chosen = step.positions(elements.len())?.into_iter();
            let chosen: Vec<&str> = chosen.map(|at| elements[at].get()).collect();
            match step {
                Step::Index(_) => select(rest, chosen[0], spare),
                _ => each(&[], chosen).map(list),
            }
        }
        _ => Err(step.misfit(json)),
    }
}

/// Returns the name and raw JSON of each member of an object, in order.
///
/// # Errors
/// Fails if the string is not a JSON object.
pub fn members(json: &str) -> Result<Vec<(String, &str)>, JsonPathError> {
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

fn member<'a>(members: &[(String, &'a str)], name: &str) -> Result<&'a str, JsonPathError> {
    let found = members.iter().rfind(|(known, _)| known == name).map(|(_, value)| *value);
    found.ok_or_else(|| absent(name, members.iter().map(|(known, _)| known.as_str())))
}

fn parse<'a, T: Deserialize<'a>>(json: &'a str) -> Result<T, JsonPathError> {
    serde_json::from_str(json).map_err(JsonPathError::InvalidJson)
}

fn absent<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> JsonPathError {
    let known = known.take(1_000).map(str::to_owned).collect();
    JsonPathError::MissingMember { name: name.to_owned(), known }
}

/// Formats the message for a missing member, suggesting the closest known name.
fn describe_missing_member(name: &str, known: &[String]) -> String {
    let known: Vec<&str> = known.iter().map(String::as_str).collect();
    match nearest(name, &known) {
        Some(near) => format!("there is no `{name}`: did you mean `{near}`?"),
        None if known.is_empty() => format!("there is no `{name}`, and nothing else"),
        None if known.len() > 12 => {
            format!("there is no `{name}`, but {}, …", known[..12].join(", "))
        }
        None => format!("there is no `{name}`, only {}", known.join(", ")),
    }
}

fn position(index: i64, length: usize) -> Result<usize, JsonPathError> {
    let at = if index < 0 { index.saturating_add(length as i64) } else { index };
    let at = usize::try_from(at).ok().filter(|at| *at < length);
    at.ok_or(JsonPathError::IndexOutOfBounds { index, length })
}

impl Step {
    /// Returns the indices that this step selects from a list or row of this length.
    ///
    /// # Errors
    /// Fails if the step selects by name, an index is out of range, or too many values are
    /// repeated.
    pub fn positions(&self, length: usize) -> Result<Vec<usize>, JsonPathError> {
        let bound = |number: i64| {
            let at = if number < 0 { number.saturating_add(length as i64) } else { number };
            at.clamp(0, length as i64) as usize
        };

        match self {
            Self::Index(index) => Ok(vec![position(*index, length)?]),
            Self::All => Ok((0..length).collect()),
            Self::Parts(parts) => parts.iter().try_fold(Vec::new(), |mut all, part| {
                match *part {
                    Part::One(index) => all.push(position(index, length)?),
                    Part::Range(from, to) => {
                        all.extend(from.map_or(0, bound)..to.map_or(length, bound));
                    }
                }
                let is_small = all.len() <= length + REPEATED_BYTES_MAX / 2;
                if is_small { Ok(all) } else { Err(JsonPathError::TooManyRepeats) }
            }),
            Self::Name(_) | Self::Names(_) => Err(self.misfit("[")),
        }
    }

    fn misfit(&self, json: &str) -> JsonPathError {
        let found = match json.as_bytes().first() {
            Some(b'{') => "an object",
            Some(b'[') => "a list",
            Some(b'"') => "a text",
            Some(b'n') => "null",
            Some(b't' | b'f') => "a truth value",
            _ => "a number",
        };

        match self {
            Self::Name(name) => JsonPathError::ExpectedObject { found, name: name.clone() },
            Self::Names(names) => JsonPathError::ExpectedObject { found, name: names[0].clone() },
            _ => JsonPathError::ExpectedList { found },
        }
    }
}

impl FromStr for JsonPath {
    type Err = JsonPathError;

    fn from_str(text: &str) -> Result<Self, JsonPathError> {
        if text.len() > BYTES_MAX {
            return Err(JsonPathError::TooLong { bytes: text.len() });
        }

        let whole = match text.trim().strip_prefix('$') {
            Some(rest) => rest.to_owned(),
            None if text.trim().starts_with('[') => text.trim().to_owned(),
            None => format!(".{}", text.trim()),
        };

        let (mut rest, mut steps) = (whole.as_str(), Vec::new());
        while !rest.is_empty() {
            let (step, after) = step(rest).ok_or_else(|| JsonPathError::Syntax {
                path: text.to_owned(),
                rest: rest.to_owned(),
            })?;
            steps.push(step);
            rest = after;
        }

        Ok(Self { text: text.to_owned(), steps })
    }
}

/// Parses the first step of a path, and returns it with the remainder.
fn step(text: &str) -> Option<(Step, &str)> {
    let text = text.strip_prefix('.').filter(|rest| rest.starts_with('[')).unwrap_or(text);
    if let Some(rest) = text.strip_prefix('.') {
        let (name, rest) = rest.split_at(rest.find(['.', '[', ']']).unwrap_or(rest.len()));
        let step = if name == "*" { Step::All } else { Step::Name(name.to_owned()) };
        return (!name.is_empty()).then_some((step, rest));
    }

    let mut rest = text.strip_prefix('[')?.trim_start();
    let mut names = Vec::new();
    while let Some(quote) = rest.chars().next().filter(|first| matches!(first, '\'' | '"')) {
        let (name, after) = rest[1..].split_once(quote)?;
        names.push(name.to_owned());
        if let Some(after) = after.trim_start().strip_prefix(']') {
            let step = if names.len() == 1 { Step::Name(names.pop()?) } else { Step::Names(names) };
            return Some((step, after));
        }
        rest = after.trim_start().strip_prefix(',')?.trim_start();
    }

    let (inner, rest) = rest.split_once(']').filter(|_| names.is_empty())?;
    if inner.trim() == "*" {
        return Some((Step::All, rest));
    }

    let bound = |text: &str| match text.trim() {
        "" => Some(None),
        number => number.parse().ok().map(Some),
    };
    let part = |text: &str| match text.split_once(':') {
        Some((from, to)) => Some(Part::Range(bound(from)?, bound(to)?)),
        None => bound(text)?.map(Part::One),
    };

    let parts: Vec<Part> = inner.split(',').map(part).collect::<Option<_>>()?;
    Some((
        if let [Part::One(index)] = parts[..] { Step::Index(index) } else { Step::Parts(parts) },
        rest,
    ))
}

impl fmt::Display for JsonPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

api_job::written_as_text!(JsonPath);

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
        assert_eq!(get("Outputs[2]"), Err("there is no [2] among 2, counted from 0".into()));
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
    fn every_short_text_is_a_path_or_an_error() {
        for text in ["", "$..a", "$[?(@.a)]", "$[1", "$['a',0]", "$[1:2:3]", "$a", "a.", "$[]"] {
            assert!(text.parse::<JsonPath>().is_err(), "{text}");
        }

        let signs = ["$", ".", "[", "]", "'", ",", ":", "-1", "é", "*"];
        for number in 0..100_000_usize {
            let text: String = (0..5).map(|at| signs[number / 10_usize.pow(at) % 10]).collect();
            if let Ok(path) = text.parse::<JsonPath>() {
                let selected = path.select(r#"[{"é":[]},[0]]"#);
                assert!(selected.iter().all(|json| parse::<Value>(json).is_ok()), "{text}");
            }
        }
    }

    #[test]
    fn a_path_cannot_multiply_its_document() {
        let value = format!("\"{}\"", "a".repeat(1 << 16));
        let lists = format!("{}{value}{}", "[".repeat(40), "]".repeat(40));
        let objects = format!("{}{value}{}", "{\"a\":".repeat(40), "}".repeat(40));

        for (step, json) in [("[0,0]", &lists), ("[:,:]", &lists), ("['a','a']", &objects)] {
            assert_eq!(
                path(&step.repeat(40)).select(json).map_err(String::from),
                Err(REPEATS.into())
            );
        }

        assert_eq!(
            path("[0,0][:,:]").select("[[1]]").map_err(String::from).as_deref(),
            Ok("[[1,1],[1,1]]")
        );
        let ranges = path(&format!("[{}:]", ":,".repeat(500)));
        assert_eq!(ranges.steps()[0].positions(1 << 20).map_err(String::from), Err(REPEATS.into()));
    }
}
