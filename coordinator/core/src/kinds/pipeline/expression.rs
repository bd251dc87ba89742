//! Pipeline expressions: values that are only known at run time. They use SageMaker's syntax and
//! can appear anywhere in JSON:
//!
//! - `{"Get": "Parameters.NAME"}`, `"Steps.STEP.PATH"`, `"Execution.NAME"` or `"Item"`
//! - `{"Std:Join": {"On": "/", "Values": […]}}` joins values into a string.
//! - `{"Std:JsonGet": {"S3Uri": URI, "Path": "a.b[0]"}}` reads a JSON file. `PropertyFile` means
//!   the same as `S3Uri`.
//! - `{"Std:Address": {"Folder": "/home/me", "Values": […]}}` is a Cohort extension that joins the
//!   values into an absolute URI. If the first value is a list, it yields one URI per element.
//!
//! A result is never searched for further expressions.

use std::cell::Cell;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use api::document::unknown;
use api::json_path::{JsonPath, Step as Part, follow};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::PipelineRun;
use super::definition::{Condition, Operator};
use super::graph::element;
use super::record::StepStatus;
use crate::kinds::RecordOf;
use crate::text::quoted;

/// The variables that hold the name of the step's own record.
pub(super) const OWN_NAME: [&str; 3] = ["StepRecordName", "TrainingJobName", "ProcessingJobName"];
/// The variable that holds an output URI unique to this attempt of the step.
pub const OWN_OUTPUT: &str = "StepOutput";
/// The variables that every run has.
pub(super) const VARIABLES: [&str; 5] =
    ["PipelineName", "PipelineExecutionId", "StartDateTime", "CurrentDateTime", "Tags"];

/// Maximum total output of the expressions in one value. This is far more than a record can hold.
const RESOLVED_BYTES_MAX: usize = 16 << 20;

/// The first segment of a `Get` path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "see the module")]
pub enum Root {
    Parameters,
    Steps,
    Execution,
    Item,
}

/// A parsed `Get` expression.
#[derive(Clone, Debug, PartialEq)]
pub struct Get {
    /// The first segment of the path.
    pub root: Root,
    /// The parameter, step or variable; empty for an item.
    pub name: String,
    /// The remaining path into the value.
    pub path: Vec<Part>,
}

impl Get {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let named = |part: Option<Part>| match part {
            Some(Part::Name(name)) => Some(name),
            _ => None,
        };

        let mut parts = text.parse::<JsonPath>()?.steps().to_vec().into_iter();
        let root = match named(parts.next()).as_deref() {
            Some("Parameters") => Some(Root::Parameters),
            Some("Steps") => Some(Root::Steps),
            Some("Execution") => Some(Root::Execution),
            Some("Item") => Some(Root::Item),
            _ => None,
        };

        let name = if root == Some(Root::Item) { Some(String::new()) } else { named(parts.next()) };
        let (root, name) = root.zip(name).ok_or_else(|| {
            format!("{}: expected Parameters.NAME, Steps.NAME.… or Execution.NAME", quoted(text))
        })?;
        Ok(Self { root, name, path: parts.collect() })
    }
}

/// Builds an expression that reads a value.
pub fn get(path: &str) -> Value {
    json!({ "Get": path })
}

/// Builds an expression that concatenates values into a string.
pub fn join(values: Vec<Value>) -> Value {
    json!({ "Std:Join": { "On": "", "Values": values } })
}

/// Builds an expression that concatenates values into a URI. A relative path starts in `folder`.
pub fn address(folder: &str, values: Vec<Value>) -> Value {
    json!({ "Std:Address": { "Folder": folder, "Values": values } })
}

/// Builds an expression that reads a value from a JSON file.
pub fn json_get(address: Value, path: &str) -> Value {
    json!({ "Std:JsonGet": { "S3Uri": address, "Path": path } })
}

pub(super) enum Expression<'a> {
    Get(Get),
    Join(&'a str, &'a [Value]),
    JsonGet(&'a Value, &'a str),
    Address(&'a str, &'a [Value]),
}

impl<'a> Expression<'a> {
    /// Parses a value as an expression. Returns `None` for plain JSON, which may still contain
    /// expressions.
    pub(super) fn of(value: &'a Value) -> Result<Option<Self>, String> {
        let only = value.as_object().filter(|members| members.len() == 1);
        let Some((name, inner)) = only.and_then(|members| members.iter().next()) else {
            return Ok(None);
        };

        let (found, expected) = match name.as_str() {
            "Get" => (inner.as_str().map(Get::parse).transpose()?.map(Self::Get), "a text"),
            "Std:Join" => {
                let on = inner.get("On").map_or(Some(""), Value::as_str);
                let both = on.zip(inner["Values"].as_array());
                (both.map(|(on, values)| Self::Join(on, values)), "a text `On` and a list `Values`")
            }
            "Std:Address" => {
                let both = inner["Folder"].as_str().zip(inner["Values"].as_array());
                (
                    both.map(|(folder, values)| Self::Address(folder, values)),
                    "`Folder` and `Values`",
                )
            }
            "Std:JsonGet" => {
                let path = inner["Path"].as_str();
                path.map(str::parse::<JsonPath>).transpose()?;
                let both = inner.get("PropertyFile").or(inner.get("S3Uri")).zip(path);
                let found = both.map(|(address, path)| Self::JsonGet(address, path));
                (found, "`Path`, and `PropertyFile` or `S3Uri`")
            }
            _ if name.starts_with("Std:") => {
                return Err(unknown("function", name, &["Std:Join", "Std:JsonGet"]));
            }
            _ => return Ok(None),
        };

        found.map(Some).ok_or_else(|| format!("`{name}` has {}, expected {expected}", shown(inner)))
    }
}

/// Returns whether the value itself is an expression, even a malformed one.
pub fn is_expression(value: &Value) -> bool {
    !matches!(Expression::of(value), Ok(None))
}

/// Returns all `Get` expressions in a value.
///
/// # Errors
/// Fails if an expression is malformed.
pub fn references(value: &Value) -> Result<Vec<Get>, String> {
    let (mut found, mut todo) = (Vec::new(), vec![value]);
    while let Some(value) = todo.pop() {
        match (Expression::of(value)?, value) {
            (Some(Expression::Get(get)), _) => found.push(get),
            (_, Value::Object(members)) => todo.extend(members.values().rev()),
            (_, Value::Array(elements)) => todo.extend(elements.iter().rev()),
            _ => {}
        }
    }
    Ok(found)
}

/// The location of a value in a JSON file: the input of
/// [`READ_PROPERTY_TASK`](super::cache::READ_PROPERTY_TASK).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InFile {
    /// The URI of the file.
    #[serde(serialize_with = "api::spec::address::read")]
    pub uri: String,
    /// The JSON path to the value.
    pub path: String,
}

/// Why an expression could not be resolved.
#[derive(Clone, Debug, PartialEq)]
pub enum Unresolved {
    /// This value must be read from its file first.
    Needs(InFile),
    /// The expression can never be resolved, for this reason.
    Wrong(String),
}

impl From<String> for Unresolved {
    fn from(text: String) -> Self {
        Self::Wrong(text)
    }
}

/// The values that all steps of a run can read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Context {
    /// `Parameters.NAME`.
    pub parameters: BTreeMap<String, Value>,
    /// `Execution.NAME`.
    pub variables: BTreeMap<String, Value>,
}

impl Context {
    /// Builds the context from a run and its pipeline's `variables`.
    pub fn of(
        run: &RecordOf<PipelineRun>,
        variables: &BTreeMap<String, String>,
        now_ms: u64,
    ) -> Self {
        let time = |ms: u64| {
            let time = jiff::Timestamp::from_millisecond(ms as i64).unwrap_or_default();
            json!(format!("{time:.3}"))
        };

        let values = [
            json!(run.spec.pipeline),
            json!(run.id),
            time(run.created_ms),
            time(now_ms),
            json!(run.tags),
        ];

        let more =
            variables.iter().map(|(name, it)| (name.clone(), json!(it.replace("{id}", &run.id))));
        let variables = VARIABLES.map(str::to_owned).into_iter().zip(values).chain(more).collect();
        Self { parameters: run.spec.parameters.clone(), variables }
    }

    /// Returns a scope with no step results or files.
    pub fn scope(&self) -> Scope<'_> {
        static NONE: BTreeMap<String, StepStatus> = BTreeMap::new();
        Scope { context: self, steps: &NONE, item: None, name: "", output: "", read: &|_| None }
    }
}

/// The values that one step's expressions can read.
pub struct Scope<'a> {
    /// The run's parameters and variables.
    pub context: &'a Context,
    /// The statuses of earlier steps.
    pub steps: &'a BTreeMap<String, StepStatus>,
    /// The list element, for an `each` step.
    pub item: Option<&'a Value>,
    /// The name of the step's record.
    pub name: &'a str,
    /// The step's output URI.
    pub output: &'a str,
    /// Returns a value from a file, or `None` if it has not been read yet.
    pub read: &'a dyn Fn(&InFile) -> Option<Result<Value, String>>,
}

impl Scope<'_> {
    /// Returns the JSON with every expression replaced by its value.
    ///
    /// # Errors
    /// See [`ResolveError`].
    pub fn resolve(&self, value: &Value) -> Result<Value, Unresolved> {
        self.resolve_within(value, &Cell::new(RESOLVED_BYTES_MAX))
    }

    /// Resolves `value`, subtracting the size of each expression's output from `byte_budget`.
    fn resolve_within(&self, value: &Value, left: &Cell<usize>) -> Result<Value, Unresolved> {
        let resolve = |value: &Value| self.resolve_within(value, left);
        let all = |values: &[Value]| values.iter().map(resolve).collect::<Result<Vec<_>, _>>();
        let spend = |bytes: usize| {
            left.get().checked_sub(bytes).map(|rest| left.set(rest)).ok_or_else(|| {
                let most = RESOLVED_BYTES_MAX >> 20;
                format!("its expressions give more than {most} MiB: pass large values in files")
            })
        };
        let counted = |value: Value| spend(value.to_string().len()).map(|()| value);

        Ok(match (Expression::of(value)?, value) {
            (Some(Expression::Get(get)), _) => counted(self.get(&get)?)?,
            (Some(Expression::Join(on, values)), _) => {
                let texts = Vec::from_iter(all(values)?.iter().map(text));
                spend(texts.iter().map(|text| text.len() + on.len()).sum())?;
                texts.join(on).into()
            }
            (Some(Expression::Address(folder, values)), _) => {
                let values = all(values)?;
                let rest: String = values.iter().skip(1).map(text).collect();
                let absolute = |first: &Value| match text(first) + &rest {
                    whole if let Err(problem) = spend(folder.len() + whole.len()) => Err(problem),
                    empty if empty.is_empty() => Err("an address is empty".to_owned()),
                    uri if uri.contains("://") => Ok(json!(uri)),
                    path if path.starts_with('/') => Ok(json!(format!("file://{path}"))),
                    path => Ok(json!(format!("file://{folder}/{path}"))),
                };
                match values.first().unwrap_or(&json!("")) {
                    Value::Array(list) => list.iter().map(absolute).collect::<Result<_, _>>()?,
                    first => absolute(first)?,
                }
            }
            (Some(Expression::JsonGet(address, path)), _) => {
                let file = InFile { uri: text(&resolve(address)?), path: path.to_owned() };
                counted((self.read)(&file).ok_or(Unresolved::Needs(file))??)?
            }
            (None, Value::Array(elements)) => all(elements)?.into(),
            (None, Value::Object(members)) => {
                let member = |(name, it): (&String, _)| Ok((name.clone(), resolve(it)?));
                Value::Object(members.iter().map(member).collect::<Result<_, Unresolved>>()?)
            }
            (None, plain) => plain.clone(),
        })
    }

    fn get(&self, Get { root, name, path }: &Get) -> Result<Value, String> {
        let at = |what: &str, value: Option<&Value>| {
            let value = value.ok_or_else(|| format!("{what} has no value"))?;
            follow(path, value).cloned().map_err(|problem| format!("in {what}, {problem}"))
        };
        let of_step = |name: &str| {
            let status = self.steps.get(name).filter(|status| status.state.is_success());
            at(&format!("the result of step `{name}`"), status.map(|status| &status.properties))
        };

        match root {
            Root::Parameters => {
                at(&format!("parameter `{name}`"), self.context.parameters.get(name))
            }
            Root::Item => at("its item", self.item),
            Root::Execution if OWN_NAME.contains(&name.as_str()) => Ok(self.name.into()),
            Root::Execution if name == OWN_OUTPUT => Ok(self.output.into()),
            Root::Execution => at(&format!("the run's `{name}`"), self.context.variables.get(name)),
            Root::Steps => match self.steps.get(name).and_then(StepStatus::list) {
                Some(list) => (0..list.len()).map(|index| of_step(&element(name, index))).collect(),
                None => of_step(name),
            },
        }
    }

    /// Returns whether a condition holds, and the condition formatted with its resolved values.
    pub(super) fn test(&self, condition: &Condition) -> Result<(bool, String), Unresolved> {
        Ok(match condition {
            Condition::Compare(left, operator, right) => {
                let (left, right) = (self.resolve(left)?, self.resolve(right)?);
                let sign = text(&json!(operator));
                let told = format!("{} {sign} {}", shown(&left), shown(&right));
                (operator.holds(&left, &right)?, told)
            }
            Condition::In(value, list) => {
                let (value, list) = (self.resolve(value)?, self.resolve(list)?);
                let wrong = || format!("found {} after `in`, expected a list", shown(&list));
                let all = list.as_array().ok_or_else(wrong)?.iter();
                // A list may mix types, but a value that fits none of them must not choose a branch.
                let holds = (all.map(|other| Operator::Equal.holds(&value, other)))
                    .max_by_key(|found| found.as_ref().ok().copied())
                    .unwrap_or(Ok(false))?;
                (holds, format!("{} in {}", shown(&value), shown(&list)))
            }
            Condition::Not(inner) => {
                let (holds, told) = self.test(inner)?;
                (!holds, format!("not ({told})"))
            }
            Condition::Or(any) => {
                let (outcomes, told) = self.test_all(any)?;
                (outcomes.contains(&true), format!("({})", told.join(" or ")))
            }
        })
    }

    pub(super) fn test_all(
        &self,
        all: &[Condition],
    ) -> Result<(Vec<bool>, Vec<String>), Unresolved> {
        all.iter().map(|condition| self.test(condition)).collect()
    }
}

impl Operator {
    /// Applies the operator. Incomparable values are an error, so that no branch is taken by
    /// mistake.
    pub(super) fn holds(self, left: &Value, right: &Value) -> Result<bool, String> {
        let whole = |value: &Value| value.as_i64().or_else(|| value.as_str()?.parse().ok());
        let truth = |value: &Value| text(value).to_lowercase().parse::<bool>().ok();
        let is_equality = self == Self::Equal;

        let order = match (left, right) {
            (Value::String(left), Value::String(right)) if is_equality => Some(left.cmp(right)),
            (Value::Bool(_), _) | (_, Value::Bool(_)) if is_equality => {
                truth(left).zip(truth(right)).map(|(left, right)| left.cmp(&right))
            }
            (Value::Array(_), Value::Array(_)) if is_equality => return Ok(left == right),
            _ => match whole(left).zip(whole(right)) {
                Some((left, right)) => Some(left.cmp(&right)),
                None => number(left).zip(number(right)).and_then(|(a, b)| a.partial_cmp(&b)),
            },
        };
        let order: Ordering = order.ok_or_else(|| {
            let expected = if is_equality { "values of the same type" } else { "numbers" };
            format!("cannot compare {} with {}: expected {expected}", shown(left), shown(right))
        })?;

        Ok(match self {
            Self::Equal => order.is_eq(),
            Self::Greater => order.is_gt(),
            Self::GreaterOrEqual => order.is_ge(),
            Self::Less => order.is_lt(),
            Self::LessOrEqual => order.is_le(),
        })
    }
}

/// Reads a finite number from a JSON number or numeric string.
pub(super) fn number(value: &Value) -> Option<f64> {
    let number = value.as_f64().or_else(|| value.as_str()?.trim().parse().ok());
    number.filter(|number| number.is_finite())
}

/// Returns a string unchanged, and any other value as JSON.
pub fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Formats a value as truncated JSON for a message.
pub(super) fn shown(value: &Value) -> String {
    let json = value.to_string();
    let start = &json[..json.floor_char_boundary(80)];
    format!("{start}{}", if start.len() < json.len() { "…" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_cannot_multiply_their_values() {
        let (long, many) = ("a".repeat(1 << 18), |value: Value| vec![value; 50_000]);
        let context =
            Context { parameters: [("long".into(), json!(long))].into(), ..Context::default() };

        for value in [
            json!({ "Std:Join": { "On": long, "Values": many(json!(1)) } }),
            json!(many(get("Parameters.long"))),
            address("/", vec![json!(many(json!(1))), json!(long)]),
            // Each level doubles the backslashes.
            (0..30).fold(json!("\\".repeat(1 << 20)), |inner, _| join(vec![json!([inner])])),
        ] {
            let Err(Unresolved::Wrong(problem)) = context.scope().resolve(&value) else { panic!() };
            assert!(problem.contains("more than 16 MiB"), "{problem}");
        }
    }
}
