//! The properties that a search names, such as `Metrics.loss.Min`. They are checked against the service model, so that a
//! wrong name is an error and not an empty answer.

use api::document::nearest;
use serde_json::Value;

use crate::error::{ApiError, Result};
use crate::model::{Form, form};

/// The members that are read from the store, or need further queries.
const COSTLY: [&str; 8] = [
    "Min",
    "Max",
    "Avg",
    "StdDev",
    "Count",
    "TimeStamp",
    "OutputArtifacts",
    "TrialComponentSummaries",
];
/// The names whose case does not count, besides those of resources.
const NAMES: [&str; 5] =
    ["ExperimentName", "ModelCardName", "TrialName", "TrialComponentName", "TrainingJobName"];

/// One step into a document. It is taken in every element of a list.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// To a member of a structure.
    Member(&'static str),
    /// To an entry of a map.
    Entry(String),
    /// To the elements in which this member has this value.
    Where(&'static str, String),
}

/// How values are compared.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Type {
    Text,
    /// A text whose case does not count.
    Name,
    Number,
    Time,
    /// As numbers if both are numbers, otherwise as texts.
    Mixed,
}

#[derive(Clone, Debug)]
pub(super) struct Property {
    pub(super) steps: Vec<Step>,
    pub(super) kind: Type,
}

impl Property {
    /// `root`: the shape of the documents.
    pub(super) fn new(root: &'static str, name: &str) -> Result<Self> {
        let mut rest = name.strip_prefix(root).and_then(|it| it.strip_prefix('.')).unwrap_or(name);
        let (mut shape, mut steps) = (root, Vec::new());
        let kind = loop {
            match (form(shape), steps.last()) {
                (Form::List(inner), last) => {
                    shape = inner;
                    if rest.is_empty() || member(inner, rest).is_some() {
                        continue;
                    }
                    if matches!(last, Some(Step::Member("Tags" | "Parameters"))) {
                        steps.push(Step::Where("Key", rest.to_owned()));
                        rest = "Value";
                    } else if last == Some(&Step::Member("Metrics")) {
                        let (metric, statistic) = split(inner, rest).unwrap_or((rest, "Last"));
                        steps.push(Step::Where("MetricName", metric.to_owned()));
                        rest = statistic;
                    }
                }
                (Form::Map(_) | Form::Structure(_), _) if rest.is_empty() => break Type::Mixed,
                (Form::Map(inner), _) => {
                    let (key, after) = split(inner, rest).unwrap_or((rest, ""));
                    steps.push(Step::Entry(key.to_owned()));
                    (shape, rest) = (inner, after);
                }
                (Form::Structure(members), _) => {
                    let (first, after) = rest.split_once('.').unwrap_or((rest, ""));
                    if (shape, first) == ("TrainingJob", "Metrics") && !after.is_empty() {
                        steps.push(Step::Member("FinalMetricDataList"));
                        steps.push(Step::Where("MetricName", after.to_owned()));
                        (shape, rest) = ("MetricData", "Value");
                        continue;
                    }
                    let names: Vec<&str> = members.iter().map(|(name, _)| *name).collect();
                    let found = member(shape, first).ok_or_else(|| unknown(name, first, &names))?;
                    steps.push(Step::Member(found.0));
                    (shape, rest) = (found.1, after);
                }
                _ if !rest.is_empty() => return Err(unknown(name, rest, &[])),
                (Form::Number, _) => break Type::Number,
                (Form::Time, _) => break Type::Time,
                (_, Some(Step::Entry(_))) => break Type::Mixed,
                (_, Some(Step::Member(last))) if NAMES.contains(last) || last.ends_with("Arn") => {
                    break Type::Name;
                }
                _ => break Type::Text,
            }
        };
        Ok(Self { steps, kind })
    }

    pub(super) fn is(&self, members: &[&'static str]) -> bool {
        self.steps.iter().cloned().eq(members.iter().copied().map(Step::Member))
    }

    /// Whether only a completed document has it.
    pub(super) fn is_costly(&self) -> bool {
        let is_costly = |step: &Step| matches!(step, Step::Member(name) if COSTLY.contains(name));
        self.steps.iter().any(is_costly)
            || (self.steps.first() == Some(&Step::Member("Metrics"))
                && !matches!(self.steps.last(), Some(Step::Member("Last" | "MetricName"))))
    }

    /// What a document has there. The elements of lists count one by one.
    pub(super) fn elements<'a>(&self, document: &'a Value) -> Vec<&'a Value> {
        let each =
            |value: &'a Value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        self.steps.iter().fold(vec![document], |found, step| {
            let next = found.into_iter().filter_map(|value| match step {
                Step::Member(name) => value.get(name),
                Step::Entry(key) => value.get(key),
                Step::Where(member, wanted) => Some(value).filter(|it| it[member] == **wanted),
            });
            next.flat_map(each).filter(|value| !value.is_null()).collect()
        })
    }

    /// The texts, numbers and truth values in its elements.
    pub(super) fn values<'a>(&self, document: &'a Value) -> Vec<&'a Value> {
        let (mut open, mut values) = (self.elements(document), Vec::new());
        while let Some(value) = open.pop() {
            match value {
                Value::Object(members) => open.extend(members.values()),
                Value::Array(elements) => open.extend(elements),
                Value::Null => {}
                value => values.push(value),
            }
        }
        values
    }
}

/// The name and the shape of a member.
fn member(shape: &str, name: &str) -> Option<(&'static str, &'static str)> {
    let Form::Structure(members) = form(shape) else { return None };
    members.into_iter().find(|(known, _)| *known == name)
}

/// Cuts a member of the shape from the end of a key, which can have dots itself.
fn split<'a>(shape: &str, path: &'a str) -> Option<(&'a str, &'a str)> {
    path.rsplit_once('.').filter(|(_, last)| member(shape, last).is_some())
}

fn unknown(property: &str, part: &str, known: &[&str]) -> ApiError {
    let hint = match nearest(part, known) {
        Some(near) => format!("did you mean `{near}`?"),
        None if known.is_empty() => "expected nothing more".to_owned(),
        None => format!("expected one of {}", known.join(", ")),
    };
    ApiError::validation(format!("Unknown property `{property}` at `{part}`: {hint}"))
}
