//! Parses search property paths such as `Metrics.loss.Min`. Paths are validated against the service
//! model, so a typo causes an error instead of an empty result.

use api::document::closest_name;
use serde_json::Value;

use crate::error::{ApiError, Result};
use crate::model::{ShapeLayout, shape_layout};

/// The fields that need store reads or extra queries.
const EXPENSIVE_FIELDS: [&str; 8] = [
    "Min",
    "Max",
    "Avg",
    "StdDev",
    "Count",
    "TimeStamp",
    "OutputArtifacts",
    "TrialComponentSummaries",
];
/// The fields, in addition to ARNs, that are compared case-insensitively.
const CASE_INSENSITIVE_FIELDS: [&str; 5] =
    ["ExperimentName", "ModelCardName", "TrialName", "TrialComponentName", "TrainingJobName"];

/// A step in a property path. On a list, the step applies to every element.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum PathStep {
    /// Selects a structure member.
    Member(&'static str),
    /// Selects a map entry.
    Entry(String),
    /// Selects the elements whose given member has the given value.
    Where(&'static str, String),
}

/// Determines how values are compared.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ValueType {
    Text,
    /// A case-insensitive string.
    Name,
    Number,
    Time,
    /// Compared as numbers if both values are numeric, otherwise as strings.
    Mixed,
}

#[derive(Clone, Debug)]
pub(super) struct Property {
    pub(super) steps: Vec<PathStep>,
    pub(super) kind: ValueType,
}

impl Property {
    /// Parses the property path `name`. `root_shape` is the shape (data type) of the searched
    /// documents in the service model.
    pub(super) fn new(root_shape: &'static str, name: &str) -> Result<Self> {
        let mut rest =
            name.strip_prefix(root_shape).and_then(|it| it.strip_prefix('.')).unwrap_or(name);
        let mut shape = root_shape;
        let mut steps = Vec::new();

        let kind = loop {
            match (shape_layout(shape), steps.last()) {
                (ShapeLayout::List(inner), last) => {
                    shape = inner;
                    if rest.is_empty() || find_member(inner, rest).is_some() {
                        continue;
                    }

                    // Expand the shorthands `Tags.KEY`, `Parameters.KEY` and
                    // `Metrics.NAME[.STATISTIC]`, which select a list element by name.
                    if matches!(last, Some(PathStep::Member("Tags" | "Parameters"))) {
                        steps.push(PathStep::Where("Key", rest.to_owned()));
                        rest = "Value";
                    } else if last == Some(&PathStep::Member("Metrics")) {
                        let (metric, statistic) =
                            split_trailing_member(inner, rest).unwrap_or((rest, "Last"));
                        steps.push(PathStep::Where("MetricName", metric.to_owned()));
                        rest = statistic;
                    }
                }
                (ShapeLayout::Map(_) | ShapeLayout::Structure(_), _) if rest.is_empty() => {
                    break ValueType::Mixed;
                }
                (ShapeLayout::Map(inner), _) => {
                    let (key, remainder) = split_trailing_member(inner, rest).unwrap_or((rest, ""));
                    steps.push(PathStep::Entry(key.to_owned()));
                    shape = inner;
                    rest = remainder;
                }
                (ShapeLayout::Structure(members), _) => {
                    let (segment, remainder) = rest.split_once('.').unwrap_or((rest, ""));
                    if (shape, segment) == ("TrainingJob", "Metrics") && !remainder.is_empty() {
                        steps.push(PathStep::Member("FinalMetricDataList"));
                        steps.push(PathStep::Where("MetricName", remainder.to_owned()));
                        shape = "MetricData";
                        rest = "Value";
                        continue;
                    }

                    let names: Vec<&str> = members.iter().map(|(name, _)| *name).collect();
                    let field = find_member(shape, segment)
                        .ok_or_else(|| unknown_property(name, segment, &names))?;
                    steps.push(PathStep::Member(field.0));
                    shape = field.1;
                    rest = remainder;
                }
                _ if !rest.is_empty() => return Err(unknown_property(name, rest, &[])),
                (ShapeLayout::Number, _) => break ValueType::Number,
                (ShapeLayout::Time, _) => break ValueType::Time,
                (_, Some(PathStep::Entry(_))) => break ValueType::Mixed,
                (_, Some(PathStep::Member(last)))
                    if CASE_INSENSITIVE_FIELDS.contains(last) || last.ends_with("Arn") =>
                {
                    break ValueType::Name;
                }
                _ => break ValueType::Text,
            }
        };

        Ok(Self { steps, kind })
    }

    pub(super) fn has_path(&self, members: &[&'static str]) -> bool {
        self.steps.iter().cloned().eq(members.iter().copied().map(PathStep::Member))
    }

    /// Returns whether the property is present only after the expensive fields are loaded.
    pub(super) fn is_expensive(&self) -> bool {
        let is_expensive = |step: &PathStep| matches!(step, PathStep::Member(name) if EXPENSIVE_FIELDS.contains(name));
        self.steps.iter().any(is_expensive)
            || (self.steps.first() == Some(&PathStep::Member("Metrics"))
                && !matches!(self.steps.last(), Some(PathStep::Member("Last" | "MetricName"))))
    }

    /// Returns the values at this path, with lists flattened.
    pub(super) fn elements<'a>(&self, document: &'a Value) -> Vec<&'a Value> {
        let flatten_list =
            |value: &'a Value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        self.steps.iter().fold(vec![document], |current_values, step| {
            let next_values = current_values.into_iter().filter_map(|value| match step {
                PathStep::Member(name) => value.get(name),
                PathStep::Entry(key) => value.get(key),
                PathStep::Where(member, expected) => {
                    Some(value).filter(|it| it[member] == **expected)
                }
            });
            next_values.flat_map(flatten_list).filter(|value| !value.is_null()).collect()
        })
    }

    /// Returns every string, number and boolean at or below this path.
    pub(super) fn scalar_values<'a>(&self, document: &'a Value) -> Vec<&'a Value> {
        let mut stack = self.elements(document);
        let mut values = Vec::new();
        while let Some(value) = stack.pop() {
            match value {
                Value::Object(members) => stack.extend(members.values()),
                Value::Array(elements) => stack.extend(elements),
                Value::Null => {}
                value => values.push(value),
            }
        }
        values
    }
}

/// Returns the name and shape of a structure member.
fn find_member(shape: &str, name: &str) -> Option<(&'static str, &'static str)> {
    let ShapeLayout::Structure(members) = shape_layout(shape) else { return None };
    members.into_iter().find(|(member_name, _)| *member_name == name)
}

/// Splits `KEY.MEMBER`, where `MEMBER` belongs to `shape` and `KEY` may contain dots.
fn split_trailing_member<'a>(shape: &str, path: &'a str) -> Option<(&'a str, &'a str)> {
    path.rsplit_once('.').filter(|(_, last)| find_member(shape, last).is_some())
}

fn unknown_property(property: &str, part: &str, valid_names: &[&str]) -> ApiError {
    let hint = match closest_name(part, valid_names) {
        Some(suggestion) => format!("did you mean `{suggestion}`?"),
        None if valid_names.is_empty() => "expected the property path to end here".to_owned(),
        None => format!("expected one of {}", valid_names.join(", ")),
    };
    ApiError::validation(format!("Unknown property `{property}` at `{part}`: {hint}"))
}
